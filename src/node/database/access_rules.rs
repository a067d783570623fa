//! Keeps the newest cluster-wide `pg_hba.conf` rules that this node can obtain in force, and rejects clients otherwise.
//!
//! A starting daemon has a quorum confirm that its store is current, and uses its stored rules if there is no quorum.
//! The running server then validates the rules. From then on they are in memory, so a promotion or a restart of
//! PostgreSQL waits for nothing.
//!
//! libpq tries no other host after a rejection, so a restarting node should not open before it has the rules. Its first
//! start of PostgreSQL therefore waits briefly for them, and uses them at once if this node has validated them before.
//!
//! Former rules never stand in for newer ones that cannot be applied. The first matching rule decides, so any new rule
//! may be a restriction.

mod stored;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hasup_api::problem::{Problem, ProblemCode};
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::sys::optional;
use hasup_ha::condition::NodeCondition;
use hasup_ha::quorum::majority_of_every;
use hasup_postgres::config::access;
use hasup_postgres::layout::{exists, remove_file};
use hasup_postgres::{PgError, Postgres};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::stored::RuleSet;
use super::{LocalDatabase, SQL_TIMEOUT};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::problem_source::{LastCheck, Observation};

/// The interval for checking the files and the contact with a majority.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The interval for checking whether PostgreSQL has started or a peer has answered, while clients may be waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The timeout of the first linearizable read, and the delay after a failure to apply the rules.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout grows to this while reads fail despite a quorum, since a slow network or leader may need that long.
const MAX_READ_TIMEOUT: Duration = Duration::from_secs(8);
/// The interval for validating refused rules again. Each attempt reloads PostgreSQL.
const REFUSAL_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The time within which running peers answer a starting node, and within which a current store is confirmed.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of election timeouts for which a node that reaches its peers waits for a Raft leader.
const ELECTIONS_TO_WAIT: u32 = 15;
/// The time for which a running server may reject clients before that is critical. Exceeds [`CONTACT_TIMEOUT`].
const CRITICAL_AFTER: Duration = Duration::from_secs(4);

/// This node's knowledge of whether its store has the newest rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Freshness {
    /// A quorum may answer at any moment.
    Unconfirmed,
    /// A quorum is reachable, but this node has not caught up with it.
    Behind,
    Confirmed,
    /// No newer rules can be obtained.
    NoQuorum,
}

/// The reason why the newest rules are not in force.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("this node has not caught up with the cluster yet")]
    CatchingUp,
    #[error(
        "this node has no intact copy of them, and no quorum to obtain them from. Bring back a majority of the nodes, \
         or run `hasup recover` if they are lost"
    )]
    NoCopy,
    #[error("PostgreSQL has to validate them once it has started")]
    NoServer,
    #[error("PostgreSQL refuses {0}. Remove the rule with `hasup postgres access remove`, or fix what it needs")]
    Refused(String),
    #[error("could not apply them, retrying: {}", format_error_chain(.0))]
    Failed(PgError),
}

/// The result of the latest attempt to apply the rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AppliedRules {
    /// The Raft log index of the rules.
    pub(super) index: u64,
    /// The error with which PostgreSQL failed to take the rules.
    pub(super) refusal: Option<String>,
    warning: Option<String>,
}

/// Applies the cluster-wide rules on this node, and reports if clients are rejected.
pub(crate) struct AccessRuleSync {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    pub(super) applied: watch::Sender<AppliedRules>,
    /// The time since which a responding server has been rejecting clients.
    rejecting_since: Mutex<Option<Instant>>,
    /// The last time that the rules were found to be in force, or that a failure was reported.
    pub(crate) last_check: LastCheck,
}

impl AccessRuleSync {
    pub(super) fn new(cluster: &Arc<Cluster>, database: &Arc<LocalDatabase>) -> Self {
        access::inherit(&database.postgres);
        // Only a node with a local copy can have validated the rules before.
        let has_copy = exists(&database.postgres.layout().shared_access_file());
        database.awaits_access_rules.send_replace(has_copy.unwrap_or(false));
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            applied: watch::Sender::default(),
            rejecting_since: Mutex::default(),
            last_check: LastCheck::every(REFUSAL_RETRY_INTERVAL),
        }
    }

    /// Returns whether this node has a PostgreSQL that would reject all clients.
    pub(crate) fn rejects_clients(&self) -> bool {
        let node = &self.cluster.local_node;
        node.has_database && node.holds_database() && !access::admits_clients(&self.database.postgres)
    }

    /// Returns the condition to report to all nodes if PostgreSQL responds to hasup but rejects clients.
    pub(crate) fn condition(&self) -> Option<NodeCondition> {
        let is_rejecting = self.rejects_clients() && self.database.last_observation().live_facts().is_some();
        let mut since = self.rejecting_since.lock();
        *since = is_rejecting.then(|| since.unwrap_or_else(Instant::now));
        since.map(|since| match since.elapsed() < CRITICAL_AFTER {
            true => NodeCondition::AccessRulesPending,
            false => NodeCondition::ClientsRejected,
        })
    }

    /// Returns the warning that explains why the rules are not in force or not stored.
    pub(crate) fn observation(&self) -> Observation {
        let warning = self.applied.borrow().warning.clone();
        self.last_check.observation(warning.map(|it| Problem::new(ProblemCode::AccessRulesFailed, it)))
    }

    /// Keeps the rules in force. Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>, is_store_in_repair: impl Fn() -> bool + Send + Sync) {
        let (sender, receiver) = watch::channel(Freshness::Unconfirmed);
        tokio::join!(self.track_freshness(&sender), self.follow_store(receiver, &is_store_in_repair));
    }

    /// Has a quorum confirm the store at the start, and again after each loss of the majority.
    async fn track_freshness(&self, freshness: &watch::Sender<Freshness>) {
        let publish = |new| freshness.send_if_modified(|old| std::mem::replace(old, new) != new);
        loop {
            let (began, mut connected_since) = (Instant::now(), None::<Instant>);
            loop {
                let consensus = &self.cluster.consensus;
                let election = consensus.timing().election_max;
                let has_leader =
                    consensus.time_since_leader_message().is_some_and(|ago| ago < CONTACT_TIMEOUT + election);
                let has_majority = self.hears_majority();
                let failing_for = connected_since.map(|since| since.elapsed()).unwrap_or_default();
                let timeout = failing_for.clamp(RETRY_INTERVAL, MAX_READ_TIMEOUT);
                // A removed node must not keep connecting to its former leader.
                if (has_leader || has_majority) && self.cluster.store.read_with_timeout(timeout).await.is_ok() {
                    break;
                }
                connected_since = (has_leader && has_majority).then(|| connected_since.unwrap_or_else(Instant::now));
                let limit = if has_leader || has_majority { election * ELECTIONS_TO_WAIT } else { CONTACT_TIMEOUT };
                publish(match connected_since {
                    _ if self.cluster.raft_failure().is_some() => Freshness::NoQuorum,
                    Some(since) if since.elapsed() >= CONTACT_TIMEOUT => Freshness::Behind,
                    None if began.elapsed() >= limit => Freshness::NoQuorum,
                    Some(_) | None => Freshness::Unconfirmed,
                });
                sleep(POLL_INTERVAL).await;
            }
            publish(Freshness::Confirmed);
            sleep_at_least(CHECK_INTERVAL).await;
            while self.hears_majority() {
                sleep_at_least(CHECK_INTERVAL).await;
            }
        }
    }

    fn hears_majority(&self) -> bool {
        let is_heard = |node| self.cluster.current_heartbeat_report(node).is_some();
        self.cluster.store.state().assignment.as_ref().is_some_and(|it| majority_of_every(&it.voter_sets, is_heard))
    }

    async fn follow_store(&self, mut freshness: watch::Receiver<Freshness>, is_in_repair: &(impl Fn() -> bool + Sync)) {
        let postgres = &*self.database.postgres;
        let mut records = self.cluster.store.records();
        let mut applier = RuleApplier::load(&self.cluster, postgres);
        loop {
            // Read the store second, so that it is at least as new as the confirmation.
            let current = *freshness.borrow_and_update();
            let config = self.cluster.store.state().postgres.clone();
            let replicated = RuleSet { index: config.index, rules: config.access.clone() };
            let result = applier.apply(replicated, current, is_in_repair()).await;
            if !matches!(result, Err(Obstacle::CatchingUp)) {
                self.database.awaits_access_rules.send_replace(false);
            }
            self.publish(config.index, &result, applier.maintain_files().await);
            let retry = async {
                match result {
                    Err(Obstacle::NoServer) => {
                        while !access::can_validate(postgres) {
                            sleep(POLL_INTERVAL).await;
                        }
                    }
                    Err(Obstacle::Failed(_)) => sleep(RETRY_INTERVAL).await,
                    Err(Obstacle::Refused(_)) => sleep(REFUSAL_RETRY_INTERVAL).await,
                    Ok(()) | Err(Obstacle::CatchingUp | Obstacle::NoCopy) => sleep_at_least(CHECK_INTERVAL).await,
                }
            };
            tokio::select! {
                Ok(_) = records.wait_for(|applied| applied.state.postgres.index != config.index) => {}
                Ok(()) = freshness.changed() => {}
                () = retry => {}
            }
        }
    }

    fn publish(&self, index: u64, result: &Result<(), Obstacle>, files: Result<(), PgError>) {
        // While the rules cannot be validated, the last verdict stands.
        if let Ok(()) | Err(Obstacle::Refused(_)) = result {
            self.database.refuses_access_rules.store(result.is_err(), Ordering::Relaxed);
        }
        let (index, refusal, is_expected) = match result {
            Ok(()) | Err(Obstacle::NoServer) => (index, None, true),
            Err(Obstacle::Refused(why)) => (index, Some(why.clone()), false),
            Err(Obstacle::CatchingUp) => (0, None, self.condition() != Some(NodeCondition::ClientsRejected)),
            // A server that has just started has no socket yet.
            Err(Obstacle::Failed(_)) if self.rejects_clients() => {
                (0, None, self.condition() != Some(NodeCondition::ClientsRejected))
            }
            Err(Obstacle::NoCopy | Obstacle::Failed(_)) => (0, None, self.database.postgres.postmaster().is_none()),
        };
        let warning = match (result, files) {
            (Err(obstacle), _) if !is_expected => {
                Some(format!("the cluster's pg_hba.conf rules are not in force: {obstacle}"))
            }
            (_, Err(error)) => Some(format!(
                "could not update the files with the pg_hba.conf rules, retrying: {}",
                format_error_chain(&error)
            )),
            (_, Ok(())) => None,
        };
        let applied = AppliedRules { index, refusal, warning };
        let before = self.applied.send_replace(applied.clone());
        if result.is_ok() || !is_expected {
            self.last_check.record();
        }
        if let Some(text) = applied.warning.as_ref().or(applied.refusal.as_ref()).filter(|_| applied != before) {
            tracing::warn!(problem = text, "the access rules need attention");
        }
    }
}

/// Validates a change of the cluster-wide rules from `current` to `wanted` with this node's PostgreSQL.
///
/// A node that already rejects clients checks only the added rules. Otherwise, neither of two refused rules could be
/// removed, and no `reject` rule could be added for the other nodes.
pub(crate) async fn validate_rule_change(
    postgres: &Postgres,
    current: &[String],
    wanted: &[String],
) -> Result<(), PgError> {
    let is_serving = access::admits_clients(postgres);
    let rules: Vec<String> = wanted.iter().filter(|rule| is_serving || !current.contains(rule)).cloned().collect();
    if rules.is_empty() && !is_serving {
        return Ok(());
    }
    access::validate(postgres, &rules, SQL_TIMEOUT).await
}

/// Returns PostgreSQL's error if it is running and refuses a change of the rules from `current` to `wanted`.
pub(crate) async fn predict_lockout(
    postgres: &Postgres,
    current: &[String],
    wanted: &[String],
) -> Result<Option<String>, PgError> {
    if !access::can_validate(postgres) {
        return Ok(None);
    }
    match validate_rule_change(postgres, current, wanted).await {
        Err(PgError::Refused(why)) => Ok(Some(why)),
        result => result.map(|()| None),
    }
}

/// Chooses the rules, passes them to PostgreSQL, and keeps their local copy.
struct RuleApplier<'a> {
    cluster: &'a Cluster,
    postgres: &'a Postgres,
    /// The identity of this membership, to which the local copy is bound.
    owner: String,
    /// The rules that were last in force on this node.
    last: Option<RuleSet>,
    /// The lines of the local copy, if it is readable. Without a checksum, they count only if the store agrees.
    unverified: Option<Vec<String>>,
    /// Whether a quorum has confirmed the store since the daemon started.
    has_caught_up: bool,
    /// Whether rules have been in force since the daemon started. If clients are rejected after that, PostgreSQL may
    /// have refused to start with those rules.
    has_admitted: bool,
}

impl<'a> RuleApplier<'a> {
    fn load(cluster: &'a Cluster, postgres: &'a Postgres) -> Self {
        let node = &cluster.local_node;
        let owner = format!("{} {} {}", node.cluster_id, node.cluster_generation.0, node.me.0);
        // Earlier releases write no file until there is a rule.
        let text = optional::read_to_string(postgres.layout().shared_access_file()).map(Option::unwrap_or_default);
        let text = text.inspect_err(|error| tracing::warn!(%error, "the access rules must be obtained again")).ok();
        let unverified: Option<Vec<_>> = text.as_ref().map(|text| text.lines().map(str::to_owned).collect());
        let inherited = unverified.clone().filter(|rules| access::are_in_force(postgres, rules));
        let verified = text.and_then(|text| RuleSet::decode(&text, &owner));
        let last = verified.or(inherited.map(|rules| RuleSet { index: 0, rules }));
        Self { cluster, postgres, owner, last, unverified, has_caught_up: false, has_admitted: false }
    }

    /// Puts the newest known rules in force, or else rejects clients.
    async fn apply(&mut self, replicated: RuleSet, freshness: Freshness, is_in_repair: bool) -> Result<(), Obstacle> {
        let was_open = access::admits_clients(self.postgres);
        self.has_caught_up |= freshness == Freshness::Confirmed;
        // The active node had caught up when it was assigned, and a slow store must not stop its writes.
        let is_active = self.cluster.role.plan.borrow().serves_until.is_some();
        let wanted = match freshness {
            Freshness::Confirmed => self.discard_abandoned_copy(&replicated).map(|()| replicated),
            Freshness::NoQuorum if is_in_repair => Err(Obstacle::NoCopy),
            Freshness::NoQuorum => self.newest_stored(replicated).ok_or(Obstacle::NoCopy),
            Freshness::Behind if !is_active => Err(Obstacle::CatchingUp),
            Freshness::Unconfirmed | Freshness::Behind => {
                // A server that already admits clients keeps doing so, and follows each change that arrives.
                let is_new = |set: &RuleSet| was_open && !access::are_in_force(self.postgres, &set.rules);
                Ok(self.newest_stored(replicated).filter(is_new).ok_or(Obstacle::CatchingUp)?)
            }
        };
        let result = match wanted {
            Ok(wanted) => self.enforce(&wanted).await,
            Err(obstacle) => Err(obstacle),
        };
        let is_open = result.is_ok();
        if is_open == was_open {
            return result;
        }
        // If the file cannot be written, `maintain_files` tries again.
        let written = if is_open { Ok(()) } else { access::reject_clients(self.postgres) };
        self.cluster.signals.wake_control_loop.notify_one();
        written.map_err(Obstacle::Failed).and(result)
    }

    /// Deletes a local copy that is ahead of the confirmed store, and so belongs to an abandoned history.
    fn discard_abandoned_copy(&mut self, confirmed: &RuleSet) -> Result<(), Obstacle> {
        if self.last.as_ref().is_some_and(|last| last.index > confirmed.index) {
            remove_file(&self.postgres.layout().shared_access_file()).map_err(Obstacle::Failed)?;
            self.last = None;
        }
        Ok(())
    }

    /// Returns the newer of the store's rules and the local copy, or `None` if this node may have known newer ones or
    /// has never caught up. A store can go back in time: a crash loses its commit index, and a repair empties it.
    fn newest_stored(&self, replicated: RuleSet) -> Option<RuleSet> {
        let state = self.cluster.store.state();
        let has_own_admission =
            self.cluster.local_node.me < state.next_node_id && state.postgres.index == replicated.index;
        match &self.last {
            _ if self.has_caught_up => Some(replicated),
            Some(last) if last.index > replicated.index => Some(last.clone()),
            Some(_) => has_own_admission.then_some(replicated),
            None => (has_own_admission && self.unverified.as_ref() == Some(&replicated.rules)).then_some(replicated),
        }
    }

    async fn enforce(&mut self, wanted: &RuleSet) -> Result<(), Obstacle> {
        // A server refuses to start with rules that have become invalid, and is then started without clients.
        let may_start_with_them = !self.has_admitted
            && self.last.as_ref().is_some_and(|last| last.rules == wanted.rules)
            && self.postgres.postmaster().is_none();
        if !may_start_with_them && !access::are_in_force(self.postgres, &wanted.rules) {
            if !access::can_validate(self.postgres) {
                return Err(Obstacle::NoServer);
            }
            access::validate(self.postgres, &wanted.rules, SQL_TIMEOUT).await.map_err(|error| match error {
                PgError::Refused(why) => Obstacle::Refused(why),
                _ if !access::can_validate(self.postgres) => Obstacle::NoServer,
                error => Obstacle::Failed(error),
            })?;
        }
        access::admit_clients(self.postgres, &wanted.rules).map_err(Obstacle::Failed)?;
        self.last = Some(wanted.clone());
        self.has_admitted = true;
        Ok(())
    }

    /// Writes the local copy and PostgreSQL's files if they are outdated, damaged or missing.
    async fn maintain_files(&self) -> Result<(), PgError> {
        let layout = self.postgres.layout();
        let save =
            |last: &RuleSet| layout.write_if_changed(&layout.shared_access_file(), last.encode(&self.owner).as_bytes());
        let saved = self.last.as_ref().map_or(Ok(()), save);
        access::refresh(self.postgres, SQL_TIMEOUT).await.and(saved)
    }
}
