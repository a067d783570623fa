//! The control loop's model of the local PostgreSQL server.
//!
//! [`LocalDatabase`] observes PostgreSQL, builds the decision logic's view of it, and records the results of steps.
//! Each other topic is a part with its own struct, reached through a field of [`LocalDatabase`].
//!
//! State that both steps and observations modify is under a single lock, in [`tracker`]. Measurements, warnings and
//! caches do not need that ordering and have their own locks.

pub(crate) mod access_rules;
mod alarms;
pub(crate) mod cluster_settings;
pub(crate) mod collation_comparison;
mod commits;
pub(crate) mod copy_source;
pub(crate) mod damage;
pub(crate) mod delay;
mod failure;
pub(crate) mod freshness;
pub(crate) mod guard_link;
mod health;
pub(crate) mod history;
pub(crate) mod listeners;
mod long_job;
mod maintenance;
pub(crate) mod manual_promotion;
mod measurements;
pub(crate) mod minority_writes;
mod observation;
mod offline_wal_end;
pub(crate) mod parts;
pub(crate) mod password;
pub(crate) mod progress;
pub(crate) mod reachability;
mod replay;
pub(crate) mod replay_blockers;
mod requirements;
pub(crate) mod restored_copy;
mod role;
pub(crate) mod roles_record;
mod server_log;
mod settings;
pub(crate) mod site;
pub(crate) mod slot_incidents;
pub(crate) mod slots;
pub(crate) mod source;
mod startup;
mod timeline_limit;
pub(crate) mod tls;
mod tracker;
pub(crate) mod user_slots;
pub(crate) mod wal_senders;
mod warnings;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(crate) use failure::PostgresFailureKind;
use hasup_api::problem::untested_release_note;
use hasup_base::mutation::{Mutation, Mutations};
use hasup_base::sys::clock::boot_now;
use hasup_base::types::{BootTime, Generation, Lsn, NodeName, Timeline, WalPosition};
use hasup_ha::view::{CleanStop, EffectiveSyncStandbyNames, GuardView, PostgresJob, PostgresView, SyncStandbyNames};
use hasup_postgres::config::{access, sync_standby_names};
use hasup_postgres::guard::PostgresProcess;
use hasup_postgres::versions::NEWEST_TESTED_MAJOR;
use hasup_postgres::{
    PgError, Postgres, PostgresCondition, SyncStandbyNamesSetting as PostgresNames, observe, replay_progress,
};
pub(crate) use history::{ForkPoint, RebuildSource};
pub(crate) use long_job::RunningJob;
pub(crate) use measurements::InterruptedBaseBackup;
pub(crate) use observation::{PostgresObservation, parse_application_name};
pub(crate) use timeline_limit::RecordedData;
use tokio::sync::Notify;

use self::alarms::PostgresAlarms;
use self::damage::DamageRegister;
use self::failure::PostgresFailureTracker;
use self::health::WriteProbe;
use self::history::TimelineHistoryTracker;
use self::long_job::PostgresJobGate;
use self::maintenance::Maintenance;
use self::manual_promotion::ForeignTimelines;
use self::measurements::PostgresMeasurements;
use self::observation::{streaming_standbys, wal_end};
use self::offline_wal_end::OfflineWalEndReader;
use self::requirements::RequirementsChecker;
use self::restored_copy::SwitchJournalFile;
use self::server_log::ServerLog;
use self::settings::PostgresStartSettingsValidator;
use self::source::Upstream;
use self::startup::PostgresStartupMonitor;
use self::timeline_limit::{OutsidePromotion, TimelineLimit};
use self::tracker::PostgresStateTracker;
use self::warnings::PostgresWarnings;

/// Timeout for one observation of PostgreSQL.
const OBSERVATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for an observation of PostgreSQL after one got no response.
///
/// On a busy machine, connecting alone can exceed the usual timeout, and each abandoned observation needs a new
/// connection. Any relevant event interrupts the wait.
const OBSERVATION_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a short query to PostgreSQL.
pub(crate) const SHORT_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a query by a background task.
const SQL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a checkpoint that another node has requested.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);

/// The local PostgreSQL server and what the node knows about it. Shared by the control loop, its jobs and the peer
/// service.
pub(crate) struct LocalDatabase {
    pub(crate) postgres: Arc<Postgres>,
    /// When this daemon started to observe PostgreSQL.
    began_at: BootTime,
    tracker: Arc<PostgresStateTracker>,
    pub(crate) damage: DamageRegister,
    pub(crate) delay: delay::DelayedReplay,
    pub(crate) failures: Arc<PostgresFailureTracker>,
    pub(crate) server_log: Arc<ServerLog>,
    pub(crate) settings: Arc<PostgresStartSettingsValidator>,
    pub(crate) requirements: Arc<RequirementsChecker>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) foreign_timelines: Arc<ForeignTimelines>,
    pub(crate) timeline_limit: TimelineLimit,
    pub(crate) history: TimelineHistoryTracker,
    pub(crate) source: Upstream,
    pub(crate) startup: PostgresStartupMonitor,
    pub(crate) jobs: PostgresJobGate,
    /// Notified when the WAL receiver is stopped for a revocation.
    pub(crate) revocations: tokio::sync::Notify,
    pub(crate) write_probe: Arc<WriteProbe>,
    pub(crate) offline_wal_reader: Arc<OfflineWalEndReader>,
    pub(crate) measurements: Arc<PostgresMeasurements>,
    pub(crate) warnings: Arc<PostgresWarnings>,
    pub(crate) alarms: PostgresAlarms,
    pub(crate) switch_journal: SwitchJournalFile,
    /// Whether the next clean shutdown of this primary should apply lowered settings.
    lowers_settings_at_stop: AtomicBool,
    /// Whether PostgreSQL refused the cluster's access rules when it last validated them.
    pub(crate) refuses_access_rules: AtomicBool,
    /// Whether a start of PostgreSQL should wait for the access rules, because this daemon may be about to obtain them.
    pub(crate) awaits_access_rules: tokio::sync::watch::Sender<bool>,
}

impl LocalDatabase {
    /// Creates the model of the local PostgreSQL, restoring its persisted state.
    pub(crate) fn new(
        postgres: Arc<Postgres>,
        control_loop_wakeup: Arc<Notify>,
        recorded: RecordedData,
    ) -> Result<Self, PgError> {
        let tracker = Arc::new(PostgresStateTracker::new(control_loop_wakeup));
        let failures = Arc::new(PostgresFailureTracker::new(Arc::clone(&tracker)));
        let server_log = Arc::new(ServerLog::new(Arc::clone(&postgres)));
        let settings = Arc::new(PostgresStartSettingsValidator::new(Arc::clone(&postgres)));
        let requirements = Arc::new(RequirementsChecker::new(Arc::clone(&postgres), Arc::clone(&tracker)));
        let maintenance = Arc::new(Maintenance::new(Arc::clone(&postgres), Arc::clone(&tracker)));
        let foreign_timelines = Arc::new(ForeignTimelines::new(Arc::clone(&postgres)));
        let history =
            TimelineHistoryTracker::new(Arc::clone(&postgres), Arc::clone(&tracker), Arc::clone(&foreign_timelines));
        let source =
            Upstream::new(Arc::clone(&postgres), Arc::clone(&tracker), Arc::clone(&server_log), Arc::clone(&failures));
        let startup = PostgresStartupMonitor::new(
            Arc::clone(&postgres),
            Arc::clone(&tracker),
            Arc::clone(&server_log),
            Arc::clone(&settings),
            Arc::clone(&failures),
        );
        let jobs = PostgresJobGate::new(Arc::clone(&tracker));
        let write_probe = Arc::new(WriteProbe::new(Arc::clone(&postgres), Arc::clone(&tracker)));
        let offline_wal_reader = Arc::new(OfflineWalEndReader::new(Arc::clone(&postgres), Arc::clone(&tracker)));
        let measurements = Arc::new(PostgresMeasurements::new(Arc::clone(&postgres), Arc::clone(&tracker)));
        let warnings = Arc::new(PostgresWarnings::new(
            Arc::clone(&postgres),
            Arc::clone(&tracker),
            Arc::clone(&settings),
            Arc::clone(&requirements),
            Arc::clone(&maintenance),
        ));
        let database = Self {
            alarms: PostgresAlarms::new(&postgres, &tracker, &server_log),
            switch_journal: SwitchJournalFile::load(Arc::clone(&postgres))?,
            damage: DamageRegister::load(postgres.layout()),
            delay: delay::DelayedReplay::load(Arc::clone(&postgres)),
            timeline_limit: TimelineLimit::new(Arc::clone(&postgres)),
            postgres,
            began_at: boot_now(),
            tracker,
            failures,
            server_log,
            settings,
            requirements,
            maintenance,
            foreign_timelines,
            history,
            source,
            startup,
            jobs,
            revocations: tokio::sync::Notify::new(),
            write_probe,
            offline_wal_reader,
            measurements,
            warnings,
            lowers_settings_at_stop: AtomicBool::new(false),
            refuses_access_rules: AtomicBool::new(false),
            awaits_access_rules: tokio::sync::watch::Sender::new(false),
        };
        database.migrate_standby_signal();
        database.source.load_replication_source();
        database.foreign_timelines.load_foreign_timeline();
        database.history.load_rebuild_source();
        let mut checked = database.record_outside_promotion(recorded).map(drop);
        if !database.is_following() {
            checked = checked.and_then(|()| database.timeline_limit.create_if_missing(recorded));
        }
        if let Err(error) = checked {
            // The node must start, and so vote, even with a full or failed disk. PostgreSQL waits for the check.
            tracing::warn!(%error, "could not check whether PostgreSQL was promoted while hasup was stopped");
        }
        Ok(database)
    }

    fn is_following(&self) -> bool {
        self.tracker.lock().source.followed().is_some()
    }

    /// Records durably whether the database was promoted without hasup. It must succeed before `standby.signal` is
    /// restored: the cluster may have given the same number to a timeline of its own, and the two then look alike (L13).
    ///
    /// Returns the timeline of a promotion that was not known yet.
    pub(crate) fn record_outside_promotion(&self, recorded: RecordedData) -> Result<Option<Timeline>, PgError> {
        let found = self.timeline_limit.find_outside_promotion(self.is_following(), recorded)?;
        let new = found.filter(|promotion| self.foreign_timelines.record_outside_promotion(*promotion));
        if new.is_some() {
            tracing::warn!("the standby mode of PostgreSQL was ended outside hasup, so the database needs a rebuild");
            self.history.clear_history_comparison();
        }
        self.foreign_timelines.save()?;
        Ok(match new {
            Some(OutsidePromotion::To(timeline)) => Some(timeline),
            Some(OutsidePromotion::Unknown) | None => None,
        })
    }

    /// Converts a `standby.signal` file left by an earlier release to the current form. PostgreSQL may run for months
    /// without a restart, and base backups would include the file.
    fn migrate_standby_signal(&self) {
        let is_file = std::fs::symlink_metadata(self.postgres.layout().standby_signal()).is_ok_and(|it| it.is_file());
        if is_file
            && hasup_postgres::rewind::pending_rewind(self.postgres.layout()).is_none()
            && let Err(error) = self.postgres.layout().put_standby_signal()
        {
            tracing::debug!(%error, "base backups of this node contain standby.signal");
        }
    }

    /// Observes PostgreSQL continuously until the node stops. `process` returns the postmaster that the guard runs.
    pub(crate) async fn run_postgres_observation_loop(
        self: Arc<Self>,
        process: impl Fn() -> Option<PostgresProcess> + Send + Sync + 'static,
    ) {
        loop {
            let began = boot_now();
            let running = process();
            let was_silent = matches!(self.last_observation().facts, PostgresCondition::Unresponsive { .. });
            let facts = match running {
                // PostgreSQL accepts no connections now, and each attempt would only slow the shutdown.
                Some(_) if self.tracker.lock().job.is_running(&PostgresJob::StoppingCleanly) => {
                    PostgresCondition::NotReady
                }
                Some(_) if was_silent && !self.tracker.observer.is_fast_polling() => tokio::select! {
                    facts = observe::condition_with_fallback(&self.postgres, OBSERVATION_RETRY_TIMEOUT) => facts,
                    () = self.tracker.observer.wait_for_wakeup() => continue,
                },
                Some(_) => observe::condition(&self.postgres, OBSERVATION_TIMEOUT).await,
                None => PostgresCondition::Stopped,
            };
            self.process_observation(PostgresObservation { started_at: began, process: running, facts });
            let is_promoting = self.tracker.lock().job.is_running(&PostgresJob::Promoting);
            if is_promoting {
                self.record_replay_cpu_time();
            }
            // A promotion observes PostgreSQL itself, and wakes this task when it finishes.
            self.tracker.observer.wait_until_next_poll(self.tracker.observer.is_fast_polling() && !is_promoting).await;
        }
    }

    /// Records the CPU time that WAL replay has used. It shows progress even while a single WAL record takes long.
    fn record_replay_cpu_time(&self) {
        if let Some(ticks) = replay_progress::recovery_cpu_ticks(&self.postgres) {
            self.tracker.lock().replay.record_cpu_ticks(ticks, boot_now());
        }
    }

    /// Updates the tracked state from an observation of PostgreSQL, restores a changed `primary_conninfo`, and wakes
    /// the control loop if the observation shows a change.
    fn process_observation(&self, observation: PostgresObservation) {
        let mut locked = self.tracker.lock();
        let tracked = &mut *locked;
        tracked.health.record_observation(&observation);
        let (mut is_news, mut must_restore_source) = (false, false);
        if let Some(live) = observation.live_facts() {
            if let Some(process) = observation.process {
                let in_recovery = tracked.role.record_recovery_state(process, live.in_recovery);
                tracked.replay.record_position(live.replay_lsn, observation.started_at);
                if !in_recovery && tracked.role.promoted_timeline() != Some(live.timeline) {
                    tracked.role.record_inherited_primary(self.timeline_switch_point(live.timeline));
                    tracked.health.record_inherited_primary(observation.started_at);
                }
            }
            is_news = tracked.source.record_fetch_progress(&observation);
            if tracked.job.is_idle() && tracked.is_current(&observation) {
                tracked.commits.check_sync_names(live);
                must_restore_source = live.in_recovery
                    && tracked.source.needs_conninfo_restore(live, observation.started_at, tracked.changed_at);
            }
        }
        let changed_at = tracked.changed_at;
        // Never hold two locks at once: the observer has its own.
        drop(locked);
        if must_restore_source {
            self.source.restore_primary_conninfo();
        }
        if self.tracker.observer.publish(observation, changed_at) || is_news {
            self.tracker.wake_control_loop();
        }
    }

    /// Sets whether PostgreSQL is polled every few milliseconds (`true`) or at the slower idle interval.
    pub(crate) fn set_fast_polling(&self, is_hot: bool) {
        self.tracker.observer.set_fast_polling(is_hot);
    }

    /// Records that a step has changed PostgreSQL, which invalidates the observations that started earlier.
    pub(crate) fn invalidate_observations(&self) {
        self.tracker.invalidate_observations();
    }

    pub(crate) fn last_observation(&self) -> Arc<PostgresObservation> {
        self.tracker.last_observation()
    }

    /// Returns when PostgreSQL last responded to this daemon.
    pub(crate) fn last_response_at(&self) -> Option<BootTime> {
        self.tracker.lock().health.last_response_at()
    }

    /// Returns the decision logic's view of PostgreSQL. `process` is the postmaster that is running now.
    pub(crate) fn view(&self, guard: &GuardView, process: Option<PostgresProcess>) -> PostgresView {
        let observation = self.last_observation();
        let tracked = self.tracker.lock();
        let is_current = tracked.is_current(&observation) && observation.process == process;
        let live = observation.live_facts().filter(|_| is_current);
        let primary = live.filter(|live| !live.in_recovery);
        let follows = tracked.source.followed();
        let clean_stop = tracked.role.clean_stop().filter(|_| !guard.has_processes);
        let promoted_at = tracked.role.promoted_at(process);
        PostgresView {
            in_recovery: tracked.role.in_recovery(process),
            follows,
            // The control loop sets this by comparing with the member record.
            has_source_moved: false,
            // If no source is recorded, the WAL receiver was seen to exit before that. A `primary_conninfo` that hasup
            // did not write may start another one.
            has_receiver: match live {
                Some(live) => live.receiver.is_some() || (follows.is_none() && !live.is_primary_conninfo_empty),
                None => guard.has_processes && follows.is_some(),
            },
            is_streaming: is_current && observation.is_streaming(),
            position: live
                .and_then(|live| wal_end(live, follows.is_some()))
                .or(clean_stop.map(|(_, position)| position))
                .or_else(|| tracked.role.offline_wal_end(&observation)),
            replayed: live.filter(|live| live.in_recovery).and_then(|live| live.replay_lsn),
            fetch_progress_at: tracked.source.last_fetch_progress_at(),
            fetch_started_at: tracked.source.fetch_started_at(),
            fetch_ended_at: tracked.source.fetch_ended_at(),
            rebuilt_at: tracked.history.rebuilt_at().unwrap_or(self.began_at),
            replay_progress_at: tracked.replay.last_progress_at(),
            has_standby_signal: self.postgres.has_standby_signal(),
            timeline: primary.map(|live| live.timeline),
            promoted_at,
            names: tracked.commits.sync_names(promoted_at),
            standbys: live.map(streaming_standbys).unwrap_or_default(),
            stalled_for: match (promoted_at, tracked.role.in_recovery(process), guard.armed) {
                (Some(_), ..) => tracked.health.stalled_for(boot_now()),
                // PostgreSQL may have been promoted before this daemon started to observe it.
                (None, None, Some(_)) => boot_now().since(tracked.health.last_response_at().unwrap_or(self.began_at)),
                _ => Duration::ZERO,
            },
            current: primary.map(|live| live.lsn),
            has_written: tracked.commits.has_written(),
            checkpointed_for: tracked.commits.checkpointed_for(),
            cleanly_stopped: clean_stop.map(|(stop, _)| stop),
            // The control loop detects this.
            is_started_by_hand: false,
        }
    }

    // Results of steps.

    /// Marks `synchronous_standby_names` as unknown, because a new value is about to be set.
    pub(crate) fn clear_sync_standby_names(&self) {
        self.tracker.lock().commits.clear_sync_names();
    }

    /// Returns whether a checkpoint since the promotion has confirmed that this primary's commits wait for a standby.
    pub(crate) fn are_commits_synchronous(&self) -> bool {
        self.tracker.lock().commits.are_commits_synchronous()
    }

    /// Records the `synchronous_standby_names` that are now in effect.
    pub(crate) fn record_sync_standby_names(&self, names: EffectiveSyncStandbyNames) {
        let mut tracked = self.tracker.lock();
        tracked.commits.record_sync_names(names);
        // An observation that started earlier shows the previous value.
        tracked.changed_at = boot_now();
    }

    /// Sets `synchronous_standby_names` on a standby that is about to be promoted, and verifies the value if the
    /// standby accepts connections.
    ///
    /// Otherwise the value is only written. That is safe: until the server has read it as a primary, its commits wait
    /// for a name that no standby has.
    pub(crate) async fn set_sync_names_on_standby(
        &self,
        names: &SyncStandbyNames,
        timeout: Duration,
    ) -> Result<(), PgError> {
        match sync_standby_names::set(&self.postgres, &to_postgres_sync_names(names), true, timeout).await {
            Err(error) if error.is_not_ready() && self.tracker.lock().role.has_offline_wal_end() => {
                sync_standby_names::write(&self.postgres, &to_postgres_sync_names(names))?;
                self.postgres.reload();
                Ok(())
            }
            done => done,
        }
    }

    /// Records that the postmaster `process` was promoted to `timeline`, without waiting for the next observation to
    /// show it.
    pub(crate) fn record_promotion(&self, process: Option<PostgresProcess>, timeline: Timeline) {
        let promotion = self.timeline_switch_point(timeline);
        self.tracker.lock().role.record_promotion(process, promotion);
        self.foreign_timelines.clear_foreign_timeline();
    }

    /// Returns `timeline` and the LSN at which it branched off its parent timeline.
    fn timeline_switch_point(&self, timeline: Timeline) -> Option<(Timeline, Lsn)> {
        let history = self.postgres.history(timeline).ok().flatten()?;
        history.ancestors.last().map(|(_, lsn)| (timeline, *lsn))
    }

    /// Records that a synchronously replicated write has succeeded.
    pub(crate) fn record_synchronous_write(&self) {
        let mut tracked = self.tracker.lock();
        tracked.commits.record_synchronous_write();
        tracked.health.record_write(boot_now());
    }

    /// Records that the checkpoint before the switchover of `generation` is done.
    pub(crate) fn record_switchover_checkpoint(&self, generation: Generation) {
        self.tracker.lock().commits.record_switchover_checkpoint(generation);
    }

    /// Makes the next switchover prepare again.
    pub(crate) fn forget_switchover_checkpoint(&self) {
        self.tracker.lock().commits.forget_switchover_checkpoint();
    }

    /// Makes a clean shutdown of this primary apply lowered settings, until the result is dropped.
    pub(crate) fn lower_settings_at_stop(&self) -> LoweringRequest<'_> {
        self.lowers_settings_at_stop.store(true, Ordering::Relaxed);
        LoweringRequest(&self.lowers_settings_at_stop)
    }

    pub(crate) fn lowers_settings_at_stop(&self) -> bool {
        self.lowers_settings_at_stop.load(Ordering::Relaxed)
    }

    /// Records a clean shutdown, with the number of standbys that were streaming when it began.
    pub(crate) fn record_clean_stop(&self, generation: Generation, position: WalPosition, standbys: usize) {
        let stop = CleanStop { generation, at: boot_now(), standbys };
        self.tracker.lock().role.record_clean_stop(stop, position);
    }

    /// Discards all knowledge of the former database, after an in-place restore has replaced it.
    pub(crate) fn forget_replaced_data(&self) -> Result<(), PgError> {
        self.tracker.update_and_invalidate_observations(|tracked| tracked.role = role::PostgresRole::default());
        self.history.store_fork_point(None)?;
        // No primary was promoted under generation 0, so the next one's history is compared afresh.
        self.history.record_rebuild_source(RebuildSource { promoted: Generation(0), timeline: None })
    }

    // Requests from peers.

    /// Runs a checkpoint. A standby is asked only before a switchover, and first catches up with its replay.
    pub(crate) async fn checkpoint(&self) -> Result<(), PgError> {
        replay_blockers::finish_replay(self).await;
        hasup_postgres::switchover::checkpoint_without_recycling(&self.postgres, CHECKPOINT_TIMEOUT).await
    }

    /// Returns the contents of the history file of `timeline`, or `None` if it does not exist.
    pub(crate) fn read_timeline_history_file(&self, timeline: Timeline) -> Result<Option<Vec<u8>>, PgError> {
        let path =
            self.postgres.layout().wal_dir().join(hasup_postgres::wal::timeline_history::history_file_name(timeline));
        match std::fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(PgError::File { action: "read", path, source }),
        }
    }

    /// Returns PostgreSQL's major version, or `None` on a node without a database.
    pub(crate) fn major_version(&self) -> Option<u32> {
        Some(self.postgres.programs().major).filter(|major| *major > 0)
    }

    /// Returns a note if the PostgreSQL of this node, `me`, is newer than the tested versions.
    pub(crate) fn untested_version_note(&self, me: &str) -> Option<String> {
        let programs = self.postgres.programs();
        programs.is_untested().then(|| untested_release_note(me, "PostgreSQL", programs.major, NEWEST_TESTED_MAJOR))
    }

    /// Returns the total size of all databases in bytes, or `None` if PostgreSQL does not respond.
    pub(crate) async fn query_total_database_size(&self) -> Option<u64> {
        let sql = "select sum(pg_database_size(oid))::bigint from pg_database";
        let rows = self.postgres.run_sql("report its size", sql, SQL_TIMEOUT).await.ok()?;
        rows.into_iter().flatten().flatten().next()?.parse().ok()
    }

    /// Rewrites `pg_hba.conf` and `pg_ident.conf` so that exactly `members` may stream and rewind from this node,
    /// authenticated by their certificates, and reloads PostgreSQL.
    pub(crate) fn allow_replication_from_members(&self, members: &BTreeSet<NodeName>) -> Result<(), PgError> {
        access::set_members(&self.postgres, members)?;
        self.postgres.reload();
        Ok(())
    }
}

/// Converts `names` to the value for PostgreSQL's `synchronous_standby_names`.
pub(crate) fn to_postgres_sync_names(names: &SyncStandbyNames) -> PostgresNames {
    match names {
        SyncStandbyNames::Set(_) if Mutations::of_this_process().is_active(Mutation::CommitAlone) => {
            PostgresNames::Empty
        }
        SyncStandbyNames::Set(set) => PostgresNames::from_set(set),
        SyncStandbyNames::BlockAll => PostgresNames::BlockAll,
    }
}

/// A request to apply lowered settings when the primary stops. It ends with the command that made it, even an interrupted
/// one, because the node would otherwise win every later switchover by having more WAL than its standbys.
pub(crate) struct LoweringRequest<'a>(&'a AtomicBool);

impl Drop for LoweringRequest<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use hasup_postgres::{PostgresLayout, PostgresPrograms, PostgresSetup, SslPaths, StaticSettings};

    use super::*;

    /// Returns a `LocalDatabase` in `folder`, as a starting daemon would load it. No PostgreSQL runs.
    pub(crate) fn test_database(folder: &std::path::Path) -> LocalDatabase {
        test_database_with(folder, RecordedData::default())
    }

    pub(super) fn test_database_with(folder: &std::path::Path, recorded: RecordedData) -> LocalDatabase {
        let file = |name: &str| folder.join(name);
        let settings = StaticSettings {
            port: 1,
            listen_addresses: Vec::new(),
            logical: false,
            ssl: SslPaths { certificate: file("crt"), key: file("key"), ca: file("ca"), passfile: None },
            wal_keep_mib: 1,
            slot_keep_mib: 1,
            local_user: "nobody".to_owned(),
            extra: std::collections::BTreeMap::new(),
        };
        let layout = PostgresLayout::new(folder);
        layout.prepare().unwrap();
        let programs = PostgresPrograms { bin_dir: file("bin"), major: 15 };
        LocalDatabase::new(
            Arc::new(Postgres::new(PostgresSetup { layout, programs, settings })),
            Arc::default(),
            recorded,
        )
        .unwrap()
    }
}
