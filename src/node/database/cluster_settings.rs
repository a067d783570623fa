//! Cluster-wide PostgreSQL settings: applying them on this node, and reporting where nodes differ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::problem::{Problem, ProblemCode};
use hasup_base::config::{ClusterPostgresConfig, SharedReport};
use hasup_base::gate::Gate;
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::{BootTime, NodeId};
use hasup_ha::condition::NodeCondition;
use hasup_ha::persistent_state::DataState;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::config::{cluster_settings, required_settings};
use hasup_postgres::layout::exists;
use hasup_postgres::{HBA_RULES_KEY, PgError};
use hasup_store::UnconfirmedRead;
use hasup_store::tables::{ReplicatedState, releases};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::LocalDatabase;
use super::access_rules::AccessRuleSync;
use super::alarms::lagging_settings::lags_behind;
use super::guard_link::GuardLink;
use crate::cluster::errors::format_error_chain;
use crate::cluster::operations::running_restart;
use crate::cluster::problem_source::ProblemSource;
use crate::cluster::{Cluster, member_name};

/// The interval for collecting the nodes' settings reports. Polling is needed because operators edit files by hand.
const SETTINGS_REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// The delay before retrying to apply the cluster's settings after a failure, such as a full disk or a missing library.
const APPLY_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Timeout for a quorum to confirm that this node has the newest settings.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a node to apply a change of the cluster's PostgreSQL settings, after which the result is reported
/// without that node.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
const SQL_TIMEOUT: Duration = Duration::from_secs(3);

/// The cluster-wide settings change that this node last applied, and what PostgreSQL rejected of it.
#[derive(Debug, Clone, Default)]
struct AppliedSettings {
    /// The Raft log index of the change that is in this node's configuration files.
    index: u64,
    refused: BTreeMap<String, String>,
}

/// The reason why a node's files do not have all of the cluster's settings.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    #[error("this node does not know the cluster's newest settings yet")]
    Unconfirmed(#[from] UnconfirmedRead),
    #[error("could not apply the cluster's settings")]
    Failed(#[from] PgError),
    #[error("PostgreSQL on this node refuses the cluster's setting {name}: {why}")]
    Refused { name: String, why: String },
}

/// Applies the cluster's PostgreSQL settings on this node, and collects the nodes' reports about them.
pub(crate) struct ClusterSettingsSync {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    access_rules: Arc<AccessRuleSync>,
    guard: GuardLink,
    /// The last reason why the settings could not be derived from the machine, so that it is logged once.
    sizing_failure: Mutex<Option<String>>,
    applied: watch::Sender<AppliedSettings>,
    /// Held while the settings are applied, so that older ones cannot replace newer ones.
    applying: tokio::sync::Mutex<()>,
    /// Notified to validate the applied settings again.
    recheck: Notify,
    /// Whether a new node's first base backup has been checked with all settings.
    is_first_start_allowed: AtomicBool,
    /// This node's cached settings report, for peers that poll it.
    local_report: Mutex<Option<SharedReport>>,
    reports: Mutex<BTreeMap<NodeId, SharedReport>>,
    /// The time at which `reports` were requested.
    requested_at: Mutex<BootTime>,
    /// Whether this daemon has tried to apply the settings. An earlier report would lack those that PostgreSQL refuses.
    has_tried: watch::Sender<bool>,
}

impl ClusterSettingsSync {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &Arc<LocalDatabase>,
        access_rules: &Arc<AccessRuleSync>,
        guard: &GuardLink,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            access_rules: Arc::clone(access_rules),
            guard: guard.clone(),
            sizing_failure: Mutex::default(),
            applied: watch::Sender::default(),
            applying: tokio::sync::Mutex::default(),
            recheck: Notify::new(),
            is_first_start_allowed: AtomicBool::new(false),
            local_report: Mutex::default(),
            reports: Mutex::default(),
            requested_at: Mutex::default(),
            has_tried: watch::Sender::default(),
        }
    }

    /// Applies each change of the cluster-wide settings to this node's configuration files and server, and retries
    /// those that PostgreSQL refuses. Runs until the node stops.
    pub(crate) async fn apply_cluster_settings(self: Arc<Self>) {
        let mut records = self.cluster.store.records();
        let mut last_failure = None;
        let mut must_validate = false;
        loop {
            let index = self.cluster.store.state().postgres.index;
            let result = self.apply(must_validate).await;
            self.has_tried.send_replace(true);
            let failure = result.as_ref().err().map(|error| format_error_chain(error));
            if failure != last_failure
                && let Some(error) = &failure
            {
                tracing::info!(error, "the cluster's PostgreSQL settings are not all in effect here, retrying");
            }
            last_failure = failure;

            must_validate = tokio::select! {
                Ok(_) = records.wait_for(|applied| applied.state.postgres.index != index) => false,
                () = sleep(APPLY_RETRY_DELAY), if last_failure.is_some() => true,
                () = self.recheck.notified() => true,
            };
        }
    }

    /// Has the cluster-wide settings validated again, because PostgreSQL did not start. A library may have been removed.
    pub(crate) fn request_validation(&self) {
        self.recheck.notify_one();
    }

    /// Applies the newest settings, as confirmed by a quorum, for a database that this node is about to create or start.
    ///
    /// # Errors
    /// Fails only on a new node. Any other node continues with its last working values, as the cluster may depend on it.
    pub(crate) async fn configure_new_database(&self) -> Result<(), SettingsError> {
        let is_new = self.is_new_node();
        let configured = async {
            self.cluster.store.read_with_timeout(CONFIRMATION_TIMEOUT).await?;
            self.apply(is_new).await
        };
        match configured.await {
            Err(error) if !is_new => {
                tracing::info!(error = %format_error_chain(&error), "the database starts with its last working settings");
                Ok(())
            }
            result => result,
        }
    }

    /// Returns whether this is a new node that must pass [`Self::prepare_first_start`] before it starts PostgreSQL.
    pub(crate) fn must_prepare_first_start(&self) -> bool {
        !self.is_first_start_allowed.load(Ordering::Relaxed) && self.is_new_node()
    }

    /// Applies the newest settings after a new node's base backup. They may have changed meanwhile, and some can be
    /// validated only against a database.
    ///
    /// # Errors
    /// Fails unless all settings are in this node's files.
    pub(crate) async fn prepare_first_start(&self) -> Result<(), SettingsError> {
        self.configure_new_database().await?;
        self.is_first_start_allowed.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether this node has joined, and has never started PostgreSQL. Each start writes `hasup.conf`.
    fn is_new_node(&self) -> bool {
        self.cluster.persistent_state.get().data != DataState::Intact
            && matches!(exists(&self.database.postgres.layout().config_file()), Ok(false))
    }

    /// Applies the store's settings. Unless `must_validate` is set, those that are already applied are left alone.
    async fn apply(&self, must_validate: bool) -> Result<(), SettingsError> {
        let _alone = self.applying.lock().await;
        let postgres = &self.database.postgres;
        let mut wanted = self.cluster.store.state().postgres.clone();

        // After a crash or a repair, the store replays earlier settings, which must not replace the last working ones.
        let written = cluster_settings::written_index(postgres)?;
        if written.is_none_or(|written| written > wanted.index) {
            wanted = self.cluster.store.read_with_timeout(CONFIRMATION_TIMEOUT).await?.postgres.clone();
        }

        let before = self.applied.borrow().clone();
        let is_changed = before.index != wanted.index || written != Some(wanted.index);
        if is_changed || must_validate && wanted.index > 0 {
            let refused = cluster_settings::apply(postgres, &wanted.value, wanted.index, is_changed).await?;
            for (name, why) in refused.iter().filter(|(name, why)| before.refused.get(*name) != Some(*why)) {
                tracing::warn!("{}", rejected_setting_message(self.cluster.local_node.name.as_str(), name, why));
            }
            if is_changed || refused != before.refused {
                self.update_sizing().await;
                *self.local_report.lock() = None;
                self.applied.send_replace(AppliedSettings { index: wanted.index, refused });
                self.cluster.signals.wake_control_loop.notify_one();
            }
        }

        let first_refused = self.applied.borrow().refused.clone().pop_first();
        first_refused.map_or(Ok(()), |(name, why)| Err(SettingsError::Refused { name, why }))
    }

    /// Returns whether this daemon has tried to apply the settings. Until then, [`Self::condition`] misses a refusal.
    pub(crate) fn has_tried(&self) -> bool {
        *self.has_tried.borrow()
    }

    /// Returns the condition that this node's PostgreSQL refuses a setting of the cluster, if it does.
    pub(crate) fn condition(&self) -> Option<NodeCondition> {
        (!self.applied.borrow().refused.is_empty()).then_some(NodeCondition::ClusterSettingRefused)
    }

    /// Derives PostgreSQL's settings from this machine. After a failure, the former values stay.
    pub(crate) async fn update_sizing(&self) {
        let Some(guard) = self.guard.status() else { return };
        let updated = cluster_settings::apply_sizing(&self.database.postgres, guard.guard_pid).await;
        let failure = updated.err().map(|error| format_error_chain(&error));
        if std::mem::replace(&mut *self.sizing_failure.lock(), failure.clone()) != failure
            && let Some(error) = failure
            && self.database.postgres.layout().wal_dir().is_dir()
        {
            tracing::warn!(error, "could not size PostgreSQL for this machine, so it keeps its present sizes");
        }
    }

    /// Periodically collects the settings reports of all nodes for the status. Runs until the node stops.
    pub(crate) async fn poll_settings_reports(self: Arc<Self>) {
        loop {
            self.cluster.check_rounds.record(ProblemSource::SettingsReports);
            sleep_at_least(SETTINGS_REPORT_INTERVAL).await;
            if self.guard.postgres_process().is_some() {
                self.update_sizing().await;
            }
            *self.local_report.lock() = None;
            if releases::all_members_support(&self.cluster.store.state(), Gate::ClusterPostgresSettings) {
                self.compare_settings_reports().await;
            }
        }
    }

    /// Collects the settings reports, and records whether this node lacks a setting that another has in effect.
    async fn compare_settings_reports(&self) {
        let me = self.cluster.local_node.me;
        let postmaster = self.guard.postgres_process();
        let shared = self.cluster.store.state().postgres.clone();
        let mut reports = self.collect_settings_reports(0).await;
        if lags_behind(me, &shared.value, &reports) {
            // A cached report may be from before the change, and then looks as if the node had it in effect.
            reports = self.collect_settings_reports(shared.index).await;
        }

        // The nodes differ during every rolling restart, which is about to end that.
        let is_lagging = lags_behind(me, &shared.value, &reports);
        let is_restarting = matches!(running_restart(&self.cluster.store.state()), Ok(Some(_)));
        if reports.contains_key(&me) && !(is_lagging && is_restarting) {
            self.database.alarms.lagging_settings.record(postmaster.filter(|_| is_lagging));
        }
    }

    /// Waits until this node has applied the settings change at Raft log index `index`, then queries PostgreSQL for its
    /// settings report. With index 0, a cached report may be returned.
    ///
    /// # Errors
    /// Fails if the change is not applied in time or the local PostgreSQL does not respond.
    pub(crate) async fn query_local_settings_report(&self, index: u64) -> Result<SharedReport, PgError> {
        let (mut settings, mut rules) = (self.applied.subscribe(), self.access_rules.applied.subscribe());
        let mut has_tried = self.has_tried.subscribe();
        let applied = async {
            drop(has_tried.wait_for(|has_tried| *has_tried).await);
            drop(settings.wait_for(|applied| applied.index >= index).await);
            drop(rules.wait_for(|applied| applied.index >= index).await);
        };
        if timeout(APPLY_TIMEOUT, applied).await.is_err() {
            return Err(PgError::Timeout { what: "take the cluster's settings", limit: APPLY_TIMEOUT });
        }
        let known = self.local_report.lock().clone().filter(|_| index == 0);
        if let Some(known) = known {
            return Ok(known);
        }
        let postgres = &self.database.postgres;
        let pending = cluster_settings::pending_restart(postgres, SQL_TIMEOUT).await?;
        let mut report = SharedReport {
            lowered: required_settings::find_lowered(postgres, &pending).await?,
            pending,
            own: cluster_settings::node_local_settings(postgres, SQL_TIMEOUT).await?,
            refused: self.applied.borrow().refused.clone(),
        };
        report.refused.extend(rules.borrow().refusal.clone().map(|why| (HBA_RULES_KEY.to_owned(), why)));
        *self.local_report.lock() = Some(report.clone());
        Ok(report)
    }

    /// Collects the settings reports of all data nodes and replicas. Nodes that do not respond are omitted.
    pub(crate) async fn collect_settings_reports(&self, index: u64) -> BTreeMap<NodeId, SharedReport> {
        let state = self.cluster.store.state();
        let requested_at = boot_now();
        let nodes = state.members.values().filter(|member| self.cluster.is_database_expected(member)).map(|it| it.id);
        let asked = nodes.map(async |node| {
            if node == self.cluster.local_node.me {
                return Some((node, self.query_local_settings_report(index).await.ok()?));
            }
            let limit = APPLY_TIMEOUT + 2 * SQL_TIMEOUT;
            let request = PeerRequest::ClusterSettings { index };
            match self.cluster.network.peers.call(node, MemberProtocol::Bulk, request, limit).await {
                Ok(PeerResponse::ClusterSettings(report)) => Some((node, report)),
                Ok(_) | Err(_) => None,
            }
        });
        let found: BTreeMap<NodeId, SharedReport> = join_all(asked).await.into_iter().flatten().collect();
        self.reports.lock().clone_from(&found);
        *self.requested_at.lock() = requested_at;
        found
    }

    /// Returns the time at which the last report of `node` was requested, or `None` if the node did not respond.
    pub(crate) fn reported_at(&self, node: NodeId) -> Option<BootTime> {
        let requested_at = *self.requested_at.lock();
        self.reports.lock().contains_key(&node).then_some(requested_at)
    }

    /// Returns the warnings and the informational notes about the nodes' PostgreSQL settings, from the reports that
    /// were last collected.
    pub(crate) fn settings_warnings_and_notes(&self, state: &ReplicatedState) -> (Vec<Problem>, Vec<String>) {
        let is_lagging = |node: &&NodeId| {
            let report = self.cluster.current_heartbeat_report(**node);
            report.is_some_and(|report| report.troubles.contains(&NodeCondition::SettingsPending))
        };
        let lagging: BTreeSet<String> =
            state.members.keys().filter(is_lagging).map(|node| member_name(*node, state)).collect();

        let reports = self.reports.lock();
        let active = state.assignment.as_ref().and_then(|record| reports.get(&record.value.node));
        let named = reports.iter().map(|(node, report)| (member_name(*node, state), report));
        describe_settings_reports(&state.postgres, &named.collect(), active, &lagging)
    }

    /// Returns whether this node's last report showed settings that are lower than its WAL requires.
    pub(crate) fn has_lowered_settings(&self) -> bool {
        let reports = self.reports.lock();
        reports.get(&self.cluster.local_node.me).is_some_and(|report| !report.lowered.is_empty())
    }

    /// Discards this node's cached settings report, after its PostgreSQL has restarted.
    pub(crate) fn invalidate_settings_report(&self) {
        *self.local_report.lock() = None;
    }
}

pub(crate) fn rejected_setting_message(node: &str, name: &str, why: &str) -> String {
    if name == HBA_RULES_KEY {
        return format!(
            "PostgreSQL on {node} refuses a pg_hba.conf rule of the cluster, so the newest rules are not in force there: {why}. \
             Remove the rule with `hasup postgres access remove`, or fix what it needs on {node}"
        );
    }
    format!(
        "PostgreSQL on {node} refuses the cluster's setting {name} and keeps its last working value: {why}. The node \
         tries again by itself, and `hasup postgres set` changes the setting"
    )
}

/// The note for operators on the cost of lowering a setting that must be at least as high on standbys as on the
/// primary.
pub(crate) const LOWERING_COST_NOTE: &str = "writes pause for about two seconds meanwhile";

/// Returns the problem that `node` lacks a setting that another node has in effect. `report` is its last known report.
fn lagging_settings_problem(node: &str, report: Option<&SharedReport>) -> Problem {
    let names = report.map(|report| join_with_and(&report.pending)).filter(|names| !names.is_empty());
    let message = format!(
        "PostgreSQL on {node} still runs with the earlier value of {}. Another node already has a new value, so clients \
         that depend on it fail on {node}. Run `hasup postgres restart`",
        names.as_deref().unwrap_or("a setting")
    );
    Problem::from_condition(NodeCondition::SettingsPending, node, message).named("pending_restart")
}

/// Returns warnings and notes about the nodes' settings. `active` is the active node's report. The `lagging` nodes have
/// reported [`NodeCondition::SettingsPending`], so their pending restart is a warning instead of a note.
///
/// The texts omit the values, because monitoring reads them and a value may contain a password.
fn describe_settings_reports(
    shared: &ClusterPostgresConfig,
    reports: &BTreeMap<String, &SharedReport>,
    active: Option<&SharedReport>,
    lagging: &BTreeSet<String>,
) -> (Vec<Problem>, Vec<String>) {
    let refused = reports.iter().flat_map(|(node, report)| report.refused.iter().map(move |it| (node, it)));
    let warnings = refused.map(|(node, (name, why))| {
        Problem::new(ProblemCode::SettingsRejected, rejected_setting_message(node, name, why)).on_node(node).named(name)
    });
    let warnings =
        warnings.chain(lagging.iter().map(|node| lagging_settings_problem(node, reports.get(node).copied())));

    let mut notes = Vec::new();
    let noted = || reports.iter().filter(|(node, _)| !lagging.contains(*node));
    let pending: BTreeSet<&str> = noted().flat_map(|(_, report)| report.settings_applied_by_restart(active)).collect();
    if !pending.is_empty() {
        let waits = |report: &SharedReport| report.settings_applied_by_restart(active).next().is_some();
        let waiting = noted().filter(|(_, report)| waits(report)).map(|(node, _)| node.as_str());
        let is_lowered = active.is_some_and(|active| !active.lowered.is_empty());
        let cost = if is_lowered { format!("; {LOWERING_COST_NOTE}") } else { String::new() };
        notes.push(format!(
            "PostgreSQL on {} has to restart before changes of {} take effect: `hasup postgres restart`{cost}",
            join_with_and(waiting),
            join_with_and(pending)
        ));
    }
    let names: BTreeSet<&String> = reports.values().flat_map(|report| report.own.keys()).collect();
    for name in names {
        let on = |is_of_node: bool| {
            let has = move |report: &SharedReport| report.own.get(name).is_some_and(|own| own.is_of_node == is_of_node);
            reports.iter().filter(move |(_, report)| has(report)).map(|(node, _)| node.as_str())
        };
        let is_shared = shared.settings.contains_key(name);
        if is_shared && on(true).next().is_some() {
            notes.push(format!(
                "{name} is set in the node file of {}, which takes precedence there",
                join_with_and(on(true))
            ));
        }
        if is_shared {
            let place_on = |node: &str| reports[node].own[name].place.as_str();
            let (altered, in_file): (Vec<&str>, Vec<&str>) =
                on(false).partition(|node| place_on(node) == "ALTER SYSTEM");
            if !altered.is_empty() {
                notes.push(format!(
                    "ALTER SYSTEM has set {name} on {}, which takes precedence there over the cluster's value. \
                     `ALTER SYSTEM RESET {name}` removes it",
                    join_with_and(altered)
                ));
            }
            notes.extend(in_file.into_iter().map(|node| {
                format!(
                    "{name} is set in {} on {node}, which takes precedence there over the cluster's value. Remove that \
                     line, then run `select pg_reload_conf()` there",
                    place_on(node)
                )
            }));
        } else if differs_between_nodes(name, reports) {
            let set = reports.iter().filter_map(|(node, report)| {
                let own = report.own.get(name).filter(|own| !own.is_of_node)?;
                Some(format!("on {node} by {}", own.place))
            });
            notes.push(format!(
                "{name} is not the same on all nodes: it is set {}. `hasup postgres set` sets it for all",
                join_with_and(set)
            ));
        }
    }
    (warnings.collect(), notes)
}

/// Returns whether the nodes have different values for a setting, ignoring values from node files.
fn differs_between_nodes(name: &str, reports: &BTreeMap<String, &SharedReport>) -> bool {
    let found = reports.values().map(|report| report.own.get(name));
    // The node file exists for machine-specific values.
    let values: Vec<_> = found.filter(|own| own.is_none_or(|own| !own.is_of_node)).collect();
    values.windows(2).any(|two| two[0].map(|own| &own.value) != two[1].map(|own| &own.value))
}

/// Joins words as `a, b and c`.
pub(crate) fn join_with_and<T: AsRef<str>>(words: impl IntoIterator<Item = T>) -> String {
    let words: Vec<T> = words.into_iter().collect();
    match words.split_last() {
        None => String::new(),
        Some((last, [])) => last.as_ref().to_owned(),
        Some((last, rest)) => {
            let rest: Vec<&str> = rest.iter().map(AsRef::as_ref).collect();
            format!("{} and {}", rest.join(", "), last.as_ref())
        }
    }
}

#[cfg(test)]
mod tests {
    use hasup_base::config::LocalPostgresSetting;

    use super::*;

    fn report_with_overrides(own: &[(&str, &str, bool)]) -> SharedReport {
        let own = own.iter().map(|(name, value, is_of_node)| {
            let place = "ALTER SYSTEM".to_owned();
            ((*name).to_owned(), LocalPostgresSetting { value: (*value).to_owned(), place, is_of_node: *is_of_node })
        });
        SharedReport { own: own.collect(), ..SharedReport::default() }
    }

    fn notes_for_reports(shared: &ClusterPostgresConfig, reports: &[SharedReport]) -> String {
        let named = reports.iter().enumerate().map(|(at, report)| (format!("db{}", at + 1), report)).collect();
        describe_settings_reports(shared, &named, None, &BTreeSet::new()).1.join("\n")
    }

    #[test]
    fn differences_between_nodes_are_reported_without_values() {
        let none = ClusterPostgresConfig::default();
        let same = report_with_overrides(&[("work_mem", "secret", false)]);
        assert_eq!(notes_for_reports(&none, &[same.clone(), same.clone()]), "");
        let told = notes_for_reports(
            &none,
            &[same.clone(), report_with_overrides(&[]), report_with_overrides(&[("work_mem", "other", true)])],
        );
        assert!(told.contains("work_mem is not the same") && told.contains("on db1 by ALTER SYSTEM"), "{told}");
        assert!(!told.contains("secret") && !told.contains("db3"), "{told}");
        assert_eq!(
            notes_for_reports(&none, &[report_with_overrides(&[("work_mem", "1", true)]), report_with_overrides(&[])]),
            "",
            "the node file may differ"
        );

        let shared = ClusterPostgresConfig { settings: [("work_mem".to_owned(), "1".to_owned())].into(), ..none };
        let told = notes_for_reports(&shared, &[same.clone(), same, report_with_overrides(&[("work_mem", "1", true)])]);
        assert!(
            told.contains("node file of db3") && told.contains("ALTER SYSTEM has set work_mem on db1 and db2"),
            "{told}"
        );
    }

    #[test]
    fn pending_restarts_and_rejected_settings_are_reported() {
        let pending = SharedReport { pending: vec!["max_connections".to_owned()], ..SharedReport::default() };
        let refused = SharedReport { refused: [("x.y".to_owned(), "no such".to_owned())].into(), ..pending.clone() };
        let reports = BTreeMap::from([("a".to_owned(), &pending), ("b".to_owned(), &refused)]);
        let (warnings, notes) =
            describe_settings_reports(&ClusterPostgresConfig::default(), &reports, Some(&pending), &BTreeSet::new());
        assert!(warnings[0].message.contains("on b refuses the cluster's setting x.y"), "{warnings:?}");
        assert!(notes[0].contains("on a and b has to restart before changes of max_connections"), "{notes:?}");
        assert!(!notes[0].contains(LOWERING_COST_NOTE), "{notes:?}");
    }

    #[test]
    fn lowered_setting_is_pending_only_if_the_active_node_has_it_too() {
        let lowered = || vec!["max_connections".to_owned()];
        let lower = SharedReport { pending: lowered(), lowered: lowered(), ..SharedReport::default() };
        let as_before = SharedReport::default();
        let notes = |active: &SharedReport| {
            let reports = BTreeMap::from([("a".to_owned(), active), ("b".to_owned(), &lower)]);
            describe_settings_reports(&ClusterPostgresConfig::default(), &reports, Some(active), &BTreeSet::new())
                .1
                .join("\n")
        };
        assert!(notes(&lower).contains(LOWERING_COST_NOTE), "{}", notes(&lower));
        assert_eq!(notes(&as_before), "", "no restart of b would change anything");
    }
}
