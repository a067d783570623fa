//! A data node's work in a major upgrade: it rehearses, converts its database or holds it back, and cleans up (L35).
//!
//! The task follows the record, into which it writes the node's progress. Deliberately absent: the decisions, which the
//! Raft leader makes, and the [switch](super::data_switch) to the converted database.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::error::ApiError;
use hasup_base::types::{Lsn, NodeId};
use hasup_ha::operations::major_upgrade::{
    ConvertedDatabase, Findings, MajorUpgrade, NodeProgress, SwitchAction, UpgradeOrder, UpgradePhase,
};
use hasup_ha::record::Durability;
use hasup_ha::record::Member;
use hasup_ha::view::PostgresJob;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::guard::StopMode;
use hasup_postgres::layout::{disk_usage_bytes, free_bytes};
use hasup_postgres::{PgError, PostgresLayout, PostgresPrograms, ProgramsError};
use hasup_store::tables::ReplicatedState;
use hasup_upgrade::{OwnerCode, Source, UpgradeError};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::step::StepError;
use crate::backup::{BackupParts, major_upgrade as backup};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::major_upgrade::{WayBackFault, upgrade_event};
use crate::cluster::notice::PeerNotice;
use crate::cluster::operations::latest_upgrade;
use crate::database::guard_link::GuardLink;
use crate::database::parts::DatabaseParts;
use crate::database::{LocalDatabase, SHORT_QUERY_TIMEOUT};

/// The interval for polling local conditions while writes are paused.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The time that a standby has to replay the shutdown checkpoint, before blocking sessions are terminated.
const REPLAY_PATIENCE: Duration = Duration::from_millis(200);
/// The time for which a standby's queries may keep failing while it waits for that checkpoint.
const QUERY_RETRY_TIME: Duration = Duration::from_secs(2);
/// The delay before a read or a write of the record is retried.
const STORE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay before work is retried that follows the upgrade.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The interval at which the node that is held back verifies its database.
const VERIFICATION_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for a request to another node. A chunk of the bundle has at most a megabyte.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The most findings of each kind, and their greatest length in characters. Those of five nodes must fit into the record.
const FINDINGS_MAX: usize = 20;
const FINDING_CHARS_MAX: usize = 1000;

/// A failure of this node's part, which aborts the upgrade.
#[derive(Debug, thiserror::Error)]
enum WorkError {
    #[error(transparent)]
    Upgrade(#[from] UpgradeError),
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(transparent)]
    Step(#[from] StepError),
    #[error("{}", .0.message)]
    Archive(ApiError),
    #[error("hasup was restarted there")]
    Restarted,
    #[error("PostgreSQL {major} is not installed (looked in {looked}). Install the package {package}")]
    NotInstalled { major: u32, looked: String, package: String },
    #[error("the conversion would have paused writes for more than {0:?}")]
    Overrun(Duration),
    #[error("no other node could copy its database, so all commits would wait for a standby. {0}")]
    NoStandby(String),
}

/// The work that the record asks of this node. A change cancels the former work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Work {
    None,
    /// Take part in the upgrade with this id, until it is committed or aborted.
    Upgrade(u64),
    /// Keep verifying the database that is held back.
    HoldBack,
    /// Verify that database for the roll-back with this id.
    RollBack(u64),
    /// Delete what the upgrade or roll-back with this id has left, and rebuild the statistics.
    Settle(u64),
}

impl Work {
    fn of(state: &ReplicatedState, me: NodeId) -> Self {
        // The status reports a record that cannot be read.
        let Ok(Some(upgrade)) = latest_upgrade(state) else { return Self::None };
        let roll_back = upgrade.roll_back.as_ref().filter(|it| it.progress == NodeProgress::Preparing);

        if upgrade.is_uncommitted() {
            if upgrade.nodes.contains_key(&me) { Self::Upgrade(upgrade.id) } else { Self::None }
        } else if upgrade.held_back() == Some(me) {
            roll_back.map_or(Self::HoldBack, |roll_back| Self::RollBack(roll_back.id))
        } else if upgrade.is_being_applied() {
            Self::None
        } else {
            Self::Settle(upgrade.id.max(upgrade.switch().id))
        }
    }
}

/// Runs this node's conversion `work` with the timeout that `--max-pause` implies. The Raft leader enforces the same
/// limit, but its timer restarts after an election.
async fn within_pause<T>(
    order: &UpgradeOrder,
    work: impl Future<Output = Result<T, WorkError>>,
) -> Result<T, WorkError> {
    timeout(order.conversion_limit(), work).await.unwrap_or(Err(WorkError::Overrun(order.max_pause)))
}

/// Does this node's part in major upgrades.
pub(crate) struct UpgradeWorker {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    backup: Arc<BackupParts>,
    /// Held while staging directories are deleted, which goes on if the work is cancelled.
    cleaning: Arc<tokio::sync::Mutex<()>>,
}

impl UpgradeWorker {
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &DatabaseParts, backup: &Arc<BackupParts>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            guard: database.guard.clone(),
            backup: Arc::clone(backup),
            cleaning: Arc::default(),
        }
    }

    /// Follows the record. Runs until the node stops.
    pub(crate) async fn run(self) {
        let me = self.cluster.local_node.me;
        let mut records = self.cluster.store.records();
        while records.wait_for(|applied| Work::of(&applied.state, me) != Work::None).await.is_ok() {
            // The local store may be replaying old records, by which a converted database would be deleted.
            let Ok(state) = self.cluster.store.read().await else {
                sleep(STORE_RETRY_DELAY).await;
                continue;
            };
            let Ok(Some(upgrade)) = latest_upgrade(&state) else { continue };

            let work = Work::of(&state, me);
            let worked = async {
                match work {
                    Work::None => {}
                    Work::Upgrade(_) => self.take_part(&upgrade).await,
                    Work::HoldBack => self.hold_back(&upgrade).await,
                    Work::RollBack(id) => self.confirm_roll_back(&upgrade, id).await,
                    Work::Settle(_) => self.settle(&upgrade).await,
                }
                pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = async { drop(records.wait_for(|applied| Work::of(&applied.state, me) != work).await) } => {}
                () = worked => {}
            }
        }
    }

    // ---- Before the commit. ----

    async fn take_part(&self, upgrade: &MajorUpgrade) {
        let me = self.cluster.local_node.me;
        let source = match upgrade.nodes.get(&me) {
            Some(NodeProgress::Preparing) => self.prepare_and_report(upgrade).await,
            Some(NodeProgress::Prepared) => None,
            Some(NodeProgress::Ready(_) | NodeProgress::Failed(_)) | None => return,
        };

        let converted = match source {
            Some(source) => self.convert_source(upgrade, source).await.map(Some),
            None if me != upgrade.order.source => self.convert_standby(upgrade).await.map(|()| None),
            None => {
                // Obstacles end the upgrade before this phase.
                self.wait_for(|it| (it.phase == UpgradePhase::Converting).then_some(())).await;
                Err(WorkError::Restarted)
            }
        };

        let progress = match &converted {
            Ok(_) => NodeProgress::Ready(self.cluster.persistent_state.get().incarnation.next()),
            Err(error) => NodeProgress::Failed(shorten(format_error_chain(error))),
        };
        let converted = converted.ok().flatten();
        self.report(upgrade.id, |upgrade| {
            upgrade.converted = upgrade.converted.or(converted);
            upgrade.nodes.insert(me, progress.clone());
        })
        .await;
    }

    /// Checks this node and writes its findings. Returns the prepared conversion if this node is going to run it.
    async fn prepare_and_report(&self, upgrade: &MajorUpgrade) -> Option<Source> {
        let mut findings = Findings::default();
        let source = self.prepare(upgrade, &mut findings).await.unwrap_or_else(|error| {
            findings.obstacles.push(format_error_chain(&error));
            None
        });
        findings.obstacles = shorten_all(findings.obstacles);
        findings.warnings = shorten_all(findings.warnings);

        let me = self.cluster.local_node.me;
        self.report(upgrade.id, |upgrade| {
            upgrade.findings.insert(me, findings.clone());
            upgrade.nodes.insert(me, NodeProgress::Prepared);
        })
        .await;
        source
    }

    async fn prepare(&self, upgrade: &MajorUpgrade, findings: &mut Findings) -> Result<Option<Source>, WorkError> {
        let postgres = &self.database.postgres;
        let order = &upgrade.order;
        if self.has_pending_installation(upgrade) {
            findings.obstacles.push("This node has not completed the previous upgrade. See `hasup status`".to_owned());
            return Ok(None);
        }
        self.clean_up().await?;

        backup::check(&self.backup, order, findings).await;

        tracing::info!("rehearsing the upgrade to PostgreSQL {}", order.to);
        let programs = self.find_new_programs(order.to).await?;
        let owner_code = if order.trusts_owners { OwnerCode::Trust } else { OwnerCode::Refuse };
        let report = hasup_upgrade::check(postgres, &programs, upgrade.id, owner_code).await?;
        findings.obstacles.extend(report.obstacles);
        findings.warnings.extend(report.warnings);
        findings.conversion_time = report.conversion_time;
        if order.source == self.cluster.local_node.me {
            backup::prepare_source(&self.backup, order, findings).await;
            findings.warnings.extend(self.check_replicas(order.to).await);
        } else if self.is_true("report whether its replay is paused", "pg_catalog.pg_is_wal_replay_paused()").await? {
            let obstacle = "WAL replay is paused on this node. Run `SELECT pg_wal_replay_resume()` there";
            findings.obstacles.push(obstacle.to_owned());
        }

        if order.is_check || order.source != self.cluster.local_node.me || !findings.obstacles.is_empty() {
            return Ok(None);
        }
        Ok(Some(Source::prepare(postgres, &programs, upgrade.id, owner_code).await?))
    }

    /// Returns a warning for each replica that will not follow an upgrade to the version `major`.
    async fn check_replicas(&self, major: u32) -> Vec<String> {
        let state = self.cluster.store.state();
        let notice = PeerNotice::RollBackCheck { major, bytes: 0 };
        let check = async |member: &Member| {
            let name = &member.name;
            if member.capabilities().is_delayed() {
                return Some(format!("The delayed replica {name} stays behind until `hasup nodes rebuild {name}`"));
            }
            let error = self.ask(member.id, &notice).await.err()?;
            Some(format!("The replica {name} will serve no reads until it can run PostgreSQL {major}: {error}"))
        };
        let replicas = state.members.values().filter(|member| member.capabilities().is_replica());
        join_all(replicas.map(|member| check(member))).await.into_iter().flatten().collect()
    }

    /// Converts the database of the active node, once the control loop has stopped it and resigned.
    async fn convert_source(&self, upgrade: &MajorUpgrade, source: Source) -> Result<ConvertedDatabase, WorkError> {
        let postgres = &self.database.postgres;
        self.wait_for(|it| (it.phase == UpgradePhase::Converting).then_some(())).await;
        tracing::info!("stopping PostgreSQL for the upgrade");
        while !self.has_resigned_for(upgrade) {
            sleep(POLL_INTERVAL).await;
        }

        let checkpoint = postgres.shutdown_position().await?.position.lsn;
        tracing::info!(%checkpoint, "running pg_upgrade");
        let announced = self.report(upgrade.id, |upgrade| upgrade.checkpoint = Some(checkpoint));
        let converted = async { Ok::<_, WorkError>(source.convert(postgres).await?) };
        let archived = async {
            backup::archive_last_wal(&self.backup, &upgrade.order, checkpoint).await.map_err(WorkError::Archive)
        };
        let work = within_pause(&upgrade.order, async { tokio::try_join!(converted, archived) });
        let ((), result) = tokio::join!(announced, work);

        let (converted, ()) = result?;
        tracing::info!("the database is converted");
        Ok(ConvertedDatabase {
            system_identifier: converted.system_identifier,
            next_transaction: converted.next_transaction,
        })
    }

    /// Returns whether this node has resigned the role of the primary that `upgrade` converts.
    fn has_resigned_for(&self, upgrade: &MajorUpgrade) -> bool {
        let resigned = self.cluster.persistent_state.get().resigned;
        let state = self.cluster.store.state();
        state.assignment.as_ref().is_some_and(|it| it.promoted == upgrade.order.promoted && resigned >= it.generation)
    }

    /// Stops this standby at the source's shutdown checkpoint, and converts its database unless it is held back.
    async fn convert_standby(&self, upgrade: &MajorUpgrade) -> Result<(), WorkError> {
        let checkpoint = self.wait_for(|upgrade| upgrade.checkpoint).await;
        within_pause(&upgrade.order, self.convert_standby_at(upgrade, checkpoint)).await
    }

    async fn convert_standby_at(&self, upgrade: &MajorUpgrade, checkpoint: Lsn) -> Result<(), WorkError> {
        let postgres = &self.database.postgres;
        self.stop_at(checkpoint, upgrade.order.max_pause).await?;
        if upgrade.way_back == Some(self.cluster.local_node.me) {
            return Ok(hasup_upgrade::verify_stopped_at(postgres, checkpoint).await?);
        }

        self.wait_for(|upgrade| upgrade.converted).await;
        let fetch = |offset| async move {
            self.ask(upgrade.order.source, &PeerNotice::UpgradeBundle { id: upgrade.id, offset }).await
        };
        hasup_upgrade::convert_standby(postgres, upgrade.id, checkpoint, fetch).await?;
        tracing::info!("the database is converted");
        Ok(())
    }

    /// Stops PostgreSQL cleanly once it has replayed `checkpoint`. The control loop does not start it again.
    async fn stop_at(&self, checkpoint: Lsn, limit: Duration) -> Result<(), WorkError> {
        self.wait_for_replay(checkpoint).await?;

        // If the upgrade is aborted meanwhile, the job keeps the control loop from using the server.
        let _job = loop {
            match self.database.jobs.try_reserve_job_slot(PostgresJob::StoppingCleanly) {
                Some(job) => break job,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        let stopped = async { Ok::<_, StepError>(self.guard.client()?.stop(StopMode::Fast { limit }).await?) };
        stopped.await?;
        self.database.invalidate_observations();
        Ok(())
    }

    /// Waits until this standby has replayed `checkpoint`.
    async fn wait_for_replay(&self, checkpoint: Lsn) -> Result<(), PgError> {
        let condition = format!("pg_catalog.pg_last_wal_replay_lsn() > '{checkpoint}'");
        let started_at = Instant::now();
        let mut failing_since = None;
        loop {
            let polled = async {
                let is_replayed = self.is_true("report its replay position", &condition).await?;
                // The shutdown would end the sessions that block replay, and a pause of it, in any case.
                if !is_replayed && started_at.elapsed() > REPLAY_PATIENCE {
                    self.database.postgres.unblock_replay(SHORT_QUERY_TIMEOUT).await?;
                }
                Ok(is_replayed)
            };
            match polled.await {
                Ok(true) => return Ok(()),
                Ok(false) => failing_since = None,
                // The control loop is ending the WAL receiver meanwhile, and cannot tell a new session from a new receiver.
                Err(_) if failing_since.get_or_insert_with(Instant::now).elapsed() < QUERY_RETRY_TIME => {}
                Err(error) => return Err(error),
            }
            sleep(POLL_INTERVAL * 5).await;
        }
    }

    /// Returns whether the SQL `condition` holds on the local PostgreSQL.
    async fn is_true(&self, what: &'static str, condition: &str) -> Result<bool, PgError> {
        let rows = self.database.postgres.run_sql(what, &format!("select {condition}"), SHORT_QUERY_TIMEOUT).await?;
        Ok(rows.first().and_then(|row| row.first()?.as_deref()) == Some("t"))
    }

    /// Sends `notice` to `node`, and returns its response.
    async fn ask(&self, node: NodeId, notice: &PeerNotice) -> io::Result<Vec<u8>> {
        let request = PeerRequest::Notice(serde_json::to_vec(notice)?);
        match self.cluster.network.peers.call(node, MemberProtocol::Bulk, request, REQUEST_TIMEOUT).await {
            Ok(PeerResponse::Admin(response)) => Ok(response),
            Ok(other) => Err(io::Error::other(other.error_message())),
            Err(error) => Err(io::Error::other(error.to_string())),
        }
    }

    // ---- After the commit or the abort. ----

    /// Keeps the [`WayBackFault`] record current.
    async fn hold_back(&self, upgrade: &MajorUpgrade) {
        loop {
            let error = self.verify_way_back(upgrade).await.err();
            let fault =
                error.map(|error| WayBackFault { upgrade: upgrade.id, why: shorten(format_error_chain(&error)) });
            if self.cluster.store.state().record().is_ok_and(|recorded| recorded != fault)
                && let Err(error) = self.cluster.update_record(|_| Ok(fault.clone()), None).await
            {
                tracing::debug!(
                    error = error.message,
                    "could not record the state of the held-back database, retrying"
                );
            }
            sleep(VERIFICATION_INTERVAL).await;
        }
    }

    async fn verify_way_back(&self, upgrade: &MajorUpgrade) -> Result<(), WorkError> {
        self.find_programs(upgrade.order.from).await?;
        let checkpoint = upgrade.checkpoint.unwrap_or_default();
        Ok(hasup_upgrade::verify_stopped_at(&self.database.postgres, checkpoint).await?)
    }

    async fn confirm_roll_back(&self, upgrade: &MajorUpgrade, id: u64) {
        backup::archive_before_roll_back(&self.backup).await;
        let verified = async {
            self.verify_way_back(upgrade).await?;
            self.require_a_standby(upgrade.order.from).await
        };
        let progress = match verified.await {
            Ok(()) => NodeProgress::Ready(self.cluster.persistent_state.get().incarnation.next()),
            Err(error) => NodeProgress::Failed(shorten(format_error_chain(&error))),
        };
        self.update(upgrade.id, |upgrade| {
            let requested = upgrade.roll_back.iter_mut().filter(|it| it.progress == NodeProgress::Preparing);
            requested.filter(|roll_back| roll_back.id == id).for_each(|it| it.progress = progress.clone());
        })
        .await;
    }

    /// Fails if commits would wait for a standby after a roll-back, and no other node could copy this node's database.
    async fn require_a_standby(&self, major: u32) -> Result<(), WorkError> {
        let state = self.cluster.store.state();
        if state.options.durability == Durability::OneNode {
            return Ok(());
        }
        let measure = |layout: &PostgresLayout| Ok(disk_usage_bytes(&layout.pgdata));
        let notice = PeerNotice::RollBackCheck { major, bytes: self.database.postgres.run_blocking(measure).await? };

        let mut reasons = Vec::new();
        let me = self.cluster.local_node.me;
        let zones = crate::cluster::zones::zones_of(&state);
        let may_confirm = |node| node != me && zones.may_confirm(state.options.durability, node, me);
        for member in state.members.values().filter(|it| it.capabilities().confirms_commits && may_confirm(it.id)) {
            match self.ask(member.id, &notice).await {
                Ok(_) => return Ok(()),
                Err(error) => reasons.push(format!("{}: {error}", member.name)),
            }
        }
        if state.options.durability == Durability::TwoZones {
            reasons.push(
                "Only nodes in another zone count, unless you run `hasup options set durability=two_nodes`".into(),
            );
        }
        Err(WorkError::NoStandby(reasons.join(". ")))
    }

    async fn settle(&self, upgrade: &MajorUpgrade) {
        let cleaned = async {
            while self.has_pending_installation(upgrade) {
                sleep(STORE_RETRY_DELAY).await;
            }
            retry("could not delete the files of a major upgrade", async || self.clean_up().await).await;
        };
        tokio::join!(cleaned, self.rebuild_statistics(upgrade));
    }

    /// Returns whether this node still needs the converted database in its staging directory.
    fn has_pending_installation(&self, upgrade: &MajorUpgrade) -> bool {
        let (completed, has_begun) = self.database.switch_journal.progress();
        let me = self.cluster.local_node.me;
        let committed = upgrade.committed.as_ref();
        has_begun || committed.is_some_and(|it| it.id > completed && it.action(me) == SwitchAction::Install)
    }

    /// Rebuilds the planner's statistics if this node is or becomes active before another has done so.
    async fn rebuild_statistics(&self, upgrade: &MajorUpgrade) {
        let postgres = &self.database.postgres;
        let analyze = async || {
            drop(self.cluster.role.plan.subscribe().wait_for(|plan| plan.serves_until.is_some()).await);
            let outdated = hasup_upgrade::outdated_extensions(postgres).await?;
            Ok((hasup_upgrade::rebuild_statistics(postgres).await?, outdated))
        };
        let (failures, outdated) = tokio::select! {
            biased;
            () = self.wait_for(|it| (it.has_statistics || !it.is_upgraded()).then_some(())) => return,
            result = retry("could not rebuild the statistics after the major upgrade", analyze) => result,
        };

        let failed = failures.iter().map(|failure| format!("ANALYZE has failed for {failure}"));
        let updates = outdated.iter().map(|extension| format!("ALTER EXTENSION … UPDATE can update {extension}"));
        let step = match failures.len() {
            0 => format!("the statistics of PostgreSQL {} are complete", upgrade.order.to),
            count => format!("the statistics of PostgreSQL {} lack {count} of the tables", upgrade.order.to),
        };
        let event = upgrade_event(&self.cluster, step, shorten_all(failed.chain(updates).collect()));
        self.cluster.record_event(event, !failures.is_empty());
        self.update(upgrade.id, |upgrade| upgrade.has_statistics = true).await;
    }

    async fn clean_up(&self) -> Result<(), WorkError> {
        let cleaning = Arc::clone(&self.cleaning).lock_owned().await;
        let layout = self.database.postgres.layout().clone();
        let cleaned = spawn_blocking(move || {
            let _cleaning = cleaning;
            hasup_upgrade::clean_up(&layout)
        });
        Ok(cleaned.await.map_err(|error| StepError::Other(error.to_string()))??)
    }

    async fn find_new_programs(&self, major: u32) -> Result<PostgresPrograms, WorkError> {
        let postgres = Arc::clone(&self.database.postgres);
        match self.database.postgres.run_blocking(move |_| Ok(postgres.find_programs(major))).await? {
            Ok(programs) => Ok(programs),
            // The usual message says that the node cannot run its database.
            Err(ProgramsError::Missing { looked, package, .. }) => {
                Err(WorkError::NotInstalled { major, looked, package })
            }
            Err(other) => Err(PgError::from(other).into()),
        }
    }

    async fn find_programs(&self, major: u32) -> Result<PostgresPrograms, StepError> {
        super::data_switch::find_programs(&self.database, major).await
    }

    // ---- The record. ----

    /// Waits until `select` returns a value for the record. The work is cancelled if the record gets another id.
    async fn wait_for<T>(&self, select: impl Fn(&MajorUpgrade) -> Option<T>) -> T {
        let mut records = self.cluster.store.records();
        loop {
            let upgrade = latest_upgrade(&records.borrow_and_update().state);
            if let Some(value) = upgrade.ok().flatten().as_ref().and_then(&select) {
                return value;
            }
            if records.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    /// Like [`Self::update`], unless the upgrade has been committed or aborted.
    async fn report(&self, id: u64, change: impl Fn(&mut MajorUpgrade)) {
        self.update(id, |upgrade| {
            if upgrade.is_uncommitted() {
                change(upgrade);
            }
        })
        .await;
    }

    /// Changes the record of the upgrade `id`, and retries until that has succeeded.
    async fn update(&self, id: u64, change: impl Fn(&mut MajorUpgrade)) {
        let change = |mut stored: Option<MajorUpgrade>| {
            stored.iter_mut().filter(|upgrade| upgrade.id == id).for_each(&change);
            Ok(stored)
        };
        while self.cluster.update_record(&change, None).await.is_err() {
            sleep(STORE_RETRY_DELAY).await;
        }
    }
}

/// Fails unless this node could keep its database as salvage, and copy one of the version `major` that has `bytes`.
pub(crate) async fn check_roll_back(database: &LocalDatabase, major: u32, bytes: u64) -> Result<(), StepError> {
    super::data_switch::find_programs(database, major).await?;
    let free = database.postgres.run_blocking(|layout| free_bytes(&layout.pgdata)).await?;
    if free < bytes {
        return Err(StepError::Other(format!("it needs {} MiB of free space, and has {}", bytes >> 20, free >> 20)));
    }
    Ok(())
}

/// Repeats `work` until it succeeds, and logs each new failure after `what`.
async fn retry<T, F: Future<Output = Result<T, WorkError>>>(what: &str, work: impl Fn() -> F) -> T {
    let mut logged = None;
    loop {
        let error = match work().await {
            Ok(value) => return value,
            Err(error) => format_error_chain(&error),
        };
        if logged.as_ref() != Some(&error) {
            tracing::warn!(error, "{what}, retrying");
        }
        logged = Some(error);
        sleep(RETRY_DELAY).await;
    }
}

fn shorten(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(FINDING_CHARS_MAX) {
        text.replace_range(end.., "…");
    }
    text
}

fn shorten_all(findings: Vec<String>) -> Vec<String> {
    let omitted = findings.len().saturating_sub(FINDINGS_MAX);
    let remark = (omitted > 0).then(|| format!("{omitted} more are not shown"));
    findings.into_iter().take(FINDINGS_MAX).map(shorten).chain(remark).collect()
}
