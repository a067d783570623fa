//! The replication source: the node that this standby's WAL receiver may stream from, and a WAL fetch from another
//! standby (L12).

use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::clock::boot_now;
use hasup_base::sys::optional;
use hasup_base::types::{BootTime, Generation, Lsn, NodeId};
use hasup_ha::view::ReplicationSource;
use hasup_postgres::observe::ReplicationStatus;
use hasup_postgres::wal::removal;
use hasup_postgres::{PgError, Postgres, SourceServer};
use serde::{Deserialize, Serialize};

use super::failure::PostgresFailureTracker;
use super::server_log::{ServerLog, find_wal_receiver_error, is_removed_wal_error};
use super::tracker::PostgresStateTracker;
use super::{PostgresFailureKind, PostgresObservation, SQL_TIMEOUT};
use crate::cluster::errors::format_error_chain;

/// The time that PostgreSQL gets to reload its settings before a different `primary_conninfo` counts as changed outside
/// hasup.
const CONNINFO_RESTORE_DELAY: Duration = Duration::from_secs(1);
/// The interval for searching the server log for the reason why a standby is not streaming. The first search also waits
/// this long.
const SERVER_LOG_SEARCH_INTERVAL: Duration = Duration::from_secs(3);
/// The number of lines at the end of the server log that are searched for the error about removed WAL. An older error
/// may already be resolved.
const SERVER_LOG_LINES: usize = 12;
/// The time after which a standby that has not connected to its source counts as blocked in replay.
const REPLAY_BLOCKED_THRESHOLD: Duration = Duration::from_secs(1);

/// The persisted form of the replication source.
#[derive(Serialize, Deserialize)]
pub(crate) struct PersistedSource {
    node: NodeId,
    generation: Generation,
}

/// The node that the WAL receiver may stream from, and the WAL fetch in progress.
///
/// A new source is persisted first, then set here, and only then configured in PostgreSQL. Setting it ends any fetch
/// from the previous source.
#[derive(Debug, Default)]
pub(super) struct UpstreamState {
    followed: Option<ReplicationSource>,
    fetch: Option<WalFetch>,
    fetch_started_at: Option<BootTime>,
    fetch_ended_at: Option<BootTime>,
    /// Whether the WAL receiver is being stopped. PostgreSQL's settings differ from `followed` during that time.
    is_receiver_stopping: bool,
    /// When `primary_conninfo` was last restored.
    restored_at: BootTime,
    /// The size of the server log when the source was set. Earlier lines concern other sources.
    server_log_start: u64,
}

impl UpstreamState {
    /// Sets the replication source. `None` ends replication.
    fn set(&mut self, followed: Option<ReplicationSource>, server_log_start: u64) {
        self.followed = followed;
        self.server_log_start = server_log_start;
        self.is_receiver_stopping = false;
        if self.fetch.take().is_some() {
            self.fetch_ended_at = Some(boot_now());
        }
    }

    /// Resets everything but the times of the last fetch, when PostgreSQL is started.
    pub(super) fn reset(&mut self) {
        *self =
            Self { fetch_started_at: self.fetch_started_at, fetch_ended_at: self.fetch_ended_at, ..Self::default() };
    }

    pub(super) fn followed(&self) -> Option<ReplicationSource> {
        self.followed
    }

    pub(super) fn is_following(&self, node: NodeId) -> bool {
        self.followed.is_some_and(|followed| followed.node == node)
    }

    /// Returns when the running WAL fetch started or last received WAL.
    pub(super) fn last_fetch_progress_at(&self) -> Option<BootTime> {
        self.fetch.map(|fetch| fetch.last_progress_at)
    }

    pub(super) fn fetch_started_at(&self) -> Option<BootTime> {
        self.fetch_started_at
    }

    pub(super) fn fetch_ended_at(&self) -> Option<BootTime> {
        self.fetch_ended_at
    }

    /// Updates the running WAL fetch from `observation`. Returns whether it has received more WAL.
    pub(super) fn record_fetch_progress(&mut self, observation: &PostgresObservation) -> bool {
        self.fetch.as_mut().is_some_and(|fetch| fetch.record_observation(observation))
    }

    /// Returns whether `primary_conninfo` must be restored, because `live`, observed at `began`, shows a different
    /// source than the one set.
    ///
    /// Returns `true` only once PostgreSQL has had time to reload its settings, both since the last restore and since
    /// the last step at `changed_at`.
    pub(super) fn needs_conninfo_restore(
        &mut self,
        live: &ReplicationStatus,
        began: BootTime,
        changed_at: BootTime,
    ) -> bool {
        let Some(followed) = self.followed.filter(|_| !self.is_receiver_stopping) else { return false };
        let is_due = live.follows_generation != Some(followed.generation)
            && began.since(self.restored_at.max(changed_at)) >= CONNINFO_RESTORE_DELAY;
        if is_due {
            self.restored_at = began;
        }
        is_due
    }
}

/// The progress of a WAL fetch from another standby. It is not persisted: a restarted daemon stops the WAL receiver
/// first.
#[derive(Debug, Clone, Copy)]
struct WalFetch {
    from: ReplicationSource,
    /// When the fetch started or last received WAL.
    last_progress_at: BootTime,
    /// The end of this node's WAL at that time, once known.
    end: Option<Lsn>,
    has_received_wal: bool,
}

impl WalFetch {
    /// Updates the fetch from `observation`. Returns whether it shows more WAL than the previous one.
    fn record_observation(&mut self, observation: &PostgresObservation) -> bool {
        let Some(live) = observation.live_facts() else { return false };
        if self.end >= Some(live.lsn) {
            return false;
        }
        // The first position is where the fetch started.
        let has_moved = self.end.replace(live.lsn).is_some();
        if has_moved {
            self.last_progress_at = observation.started_at;
            self.has_received_wal = true;
        }
        has_moved
    }
}

/// Sets and persists the replication source of this standby, and diagnoses why it does not stream.
pub(crate) struct Upstream {
    postgres: Arc<Postgres>,
    tracker: Arc<PostgresStateTracker>,
    server_log: Arc<ServerLog>,
    failures: Arc<PostgresFailureTracker>,
    /// Held while the source is asked whether it has removed WAL.
    removal_check: tokio::sync::Mutex<()>,
}

impl Upstream {
    pub(super) fn new(
        postgres: Arc<Postgres>,
        tracker: Arc<PostgresStateTracker>,
        server_log: Arc<ServerLog>,
        failures: Arc<PostgresFailureTracker>,
    ) -> Self {
        Self { postgres, tracker, server_log, failures, removal_check: tokio::sync::Mutex::default() }
    }

    /// Loads the replication source that an earlier daemon incarnation persisted.
    pub(super) fn load_replication_source(&self) {
        let persisted = optional::read_json(self.replication_source_path()).unwrap_or_else(|error| {
            tracing::warn!(%error, "the source of the WAL receiver is unknown, so the receiver is restarted");
            // A receiver may be running (L9). No assignment has this source, so the control loop stops it.
            Some(PersistedSource { node: NodeId(0), generation: Generation(0) })
        });
        let followed =
            persisted.as_ref().map(|file| ReplicationSource { node: file.node, generation: file.generation });
        // Earlier lines of the server log may concern another source. PostgreSQL repeats those that still apply.
        let server_log_start = self.server_log.size();
        self.tracker.lock().source.set(followed, server_log_start);
    }

    fn replication_source_path(&self) -> std::path::PathBuf {
        self.postgres.layout().config_dir().join("follows.json")
    }

    /// Sets the node that the WAL receiver may stream from, on disk first and then in memory.
    pub(crate) fn set_replication_source(&self, followed: Option<ReplicationSource>) -> Result<(), PgError> {
        if let Some(ReplicationSource { node, generation }) = followed {
            let file = PersistedSource { node, generation };
            let bytes = serde_json::to_vec(&file).unwrap_or_default();
            self.postgres.layout().write(&self.replication_source_path(), &bytes)?;
        } else {
            hasup_postgres::layout::remove_file(&self.replication_source_path())?;
        }
        let server_log_start = self.server_log.size();
        let mut tracked = self.tracker.lock();
        tracked.source.set(followed, server_log_start);
        tracked.role.clear_offline_wal_end();
        // Earlier observations do not reflect the new source. PostgreSQL is reconfigured only after this.
        tracked.changed_at = boot_now();
        Ok(())
    }

    /// Records that the WAL receiver is about to be stopped.
    pub(crate) fn record_receiver_stopping(&self) {
        self.tracker.lock().source.is_receiver_stopping = true;
    }

    /// Records an attempt to start a WAL fetch. If it fails to start, it has the same retry delay as a fetch that
    /// received nothing.
    pub(crate) fn record_wal_fetch_attempt(&self) {
        let now = boot_now();
        let mut tracked = self.tracker.lock();
        tracked.source.fetch_started_at = Some(now);
        tracked.source.fetch_ended_at = Some(now);
    }

    /// Records that WAL is about to be fetched from a standby, on disk first and then in memory.
    pub(crate) fn record_wal_fetch_start(&self, from: ReplicationSource) -> Result<(), PgError> {
        // Take the position now: no WAL arrives before PostgreSQL is reconfigured, and all of it may arrive before the
        // next observation.
        let end = self.tracker.last_observation().live_facts().map(|live| live.lsn);
        self.set_replication_source(Some(from))?;
        self.tracker.lock().source.fetch =
            Some(WalFetch { from, last_progress_at: boot_now(), end, has_received_wal: false });
        Ok(())
    }

    /// Returns whether a WAL fetch from another standby is running.
    pub(super) fn is_fetching_wal(&self) -> bool {
        self.tracker.lock().source.fetch.is_some()
    }

    /// Returns the source of the running WAL fetch and the LSN reached, or `None` if it has received nothing.
    pub(crate) fn wal_fetch_source_and_end(&self) -> Option<(ReplicationSource, Lsn)> {
        let fetch = self.tracker.lock().source.fetch.filter(|fetch| fetch.has_received_wal)?;
        Some((fetch.from, fetch.end?))
    }

    /// Searches the server log, if a search is due, for the reason why this standby does not stream. Returns whether the
    /// log claims that the source has removed the WAL that it needs, which [`Self::check_wal_removal`] must confirm.
    ///
    /// Other errors of the WAL receiver are recorded as failures only if the active node is reachable (`is_heard`).
    pub(crate) fn search_log_for_receiver_errors(&self, active: NodeId, is_heard: bool) -> bool {
        if !is_heard {
            // The error only showed that the active node was going down.
            self.failures.clear_failure(PostgresFailureKind::Connection);
        }
        let now = boot_now();
        let is_streaming = self.tracker.last_observation().is_streaming();
        let from = {
            let mut tracked = self.tracker.lock();
            // WAL that is missing on the source of a fetch is no reason for a base backup.
            let is_due = tracked.source.is_following(active)
                && !is_streaming
                && tracked.job.is_idle()
                && now.since(tracked.changed_at) > SERVER_LOG_SEARCH_INTERVAL
                && tracked.startup.claim_check_if_due(now, SERVER_LOG_SEARCH_INTERVAL);
            if !is_due {
                return false;
            }
            tracked.source.server_log_start
        };

        let log = self.server_log.tail(from);
        let claims_removal = log.lines().rev().take(SERVER_LOG_LINES).any(is_removed_wal_error);
        if let Some(said) = find_wal_receiver_error(&log).filter(|_| is_heard && !claims_removal) {
            self.record_receiver_error(&said);
        }
        claims_removal
    }

    fn record_receiver_error(&self, error: &str) {
        let message = format!("PostgreSQL gets no WAL from the active node: {error}");
        self.failures.record_failure(PostgresFailureKind::Connection, &message);
    }

    /// Asks `server`, the PostgreSQL of the node `active`, whether it has removed the WAL that this standby needs.
    ///
    /// If so, PostgreSQL would retry forever, so the data is marked for a new base backup, as if the histories were
    /// unrelated (L19).
    pub(crate) async fn check_wal_removal(&self, active: NodeId, promoted: Generation, server: &SourceServer) {
        let Ok(_checking) = self.removal_check.try_lock() else { return };
        let changed_at = self.tracker.lock().changed_at;
        let is_removed = removal::is_removed_by(&self.postgres, server, SQL_TIMEOUT).await;

        let mut tracked = self.tracker.lock();
        if tracked.changed_at != changed_at || !tracked.source.is_following(active) || !tracked.job.is_idle() {
            return;
        }
        if matches!(is_removed, Ok(true)) {
            tracked.history.mark_needs_base_backup(promoted);
        }
        drop(tracked);

        match is_removed {
            Ok(true) => {
                tracing::warn!(
                    "the active node no longer has the WAL that this standby needs; the database will be copied again"
                );
                self.tracker.wake_control_loop();
            }
            Ok(false) => self.record_receiver_error(
                "its log says that the WAL was removed there, but the files exist. Read PostgreSQL's log on both nodes",
            ),
            Err(error) => self.record_receiver_error(&format!(
                "its log says that the WAL was removed there, which could not be checked: {}",
                format_error_chain(&error)
            )),
        }
    }

    /// Returns whether this standby is configured to stream from `active` but has not connected, because it still has
    /// local WAL to replay.
    pub(crate) fn is_replay_blocked(&self, active: NodeId) -> bool {
        let observation = self.tracker.last_observation();
        let Some(live) = observation.live_facts() else { return false };
        let tracked = self.tracker.lock();
        tracked.source.is_following(active)
            && boot_now().since(tracked.changed_at) > REPLAY_BLOCKED_THRESHOLD
            && live.in_recovery
            && live.receiver.is_none()
            && !live.ran_out_of_local_wal
    }

    /// Restores `primary_conninfo` on a standby whose PostgreSQL shows a different source than hasup configured.
    pub(super) fn restore_primary_conninfo(&self) {
        let done = self.postgres.undo_alter_system().and_then(|was_set| match was_set {
            true => {
                tracing::warn!("primary_conninfo was changed past hasup: this standby followed no node of the cluster, and commits may \
                    have waited for it. hasup set it back. Find out who uses ALTER SYSTEM");
                Ok(())
            }
            // The source was persisted, but a crash or a full disk kept it from reaching PostgreSQL's settings.
            false => {
                tracing::warn!("PostgreSQL does not follow the node that this standby was told to follow; it is told again");
                self.set_replication_source(None)?;
                self.tracker.invalidate_observations();
                Ok(())
            }
        });
        if let Err(error) = done {
            tracing::warn!(error = %format_error_chain(&error), "could not have this standby follow the active node again, retrying");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use hasup_postgres::{PostgresCondition, SslMode};

    use super::super::LocalDatabase;
    use super::super::server_log::tests::{PREFIXES, REMOVED_WAL_LINE, failed_login};
    use super::super::tests::test_database;
    use super::*;

    fn standby_observation(began: u64, lsn: Option<u64>) -> PostgresObservation {
        let facts = lsn.map_or(PostgresCondition::NotReady, |lsn| {
            let nothing = hasup_postgres::observe::ReplicationStatus {
                in_recovery: true,
                timeline: hasup_base::types::Timeline(1),
                lsn: Lsn(lsn),
                receive_lsn: None,
                replay_lsn: None,
                ran_out_of_local_wal: false,
                receiver: None,
                senders: Vec::new(),
                sync_names_shown: String::new(),
                is_primary_conninfo_empty: false,
                follows_generation: None,
                system_identifier: 1,
            };
            PostgresCondition::Live(Box::new(nothing))
        });
        PostgresObservation { started_at: BootTime(began), process: None, facts }
    }

    #[test]
    fn fetch_makes_progress_only_with_new_wal() {
        let from = ReplicationSource { node: NodeId(3), generation: Generation(1) };
        let mut fetch = WalFetch { from, last_progress_at: BootTime(1), end: None, has_received_wal: false };
        let moves = [
            (2, Some(100), false),
            (3, None, false),
            (4, Some(100), false),
            (5, Some(101), true),
            (6, Some(90), false),
        ];
        for (began, lsn, has_moved) in moves {
            assert_eq!(fetch.record_observation(&standby_observation(began, lsn)), has_moved, "at {began}");
        }
        assert_eq!(fetch.last_progress_at, BootTime(5));
    }

    /// Searches the server log again, and returns whether the source of generation 2 is claimed to lack WAL.
    fn detects_missing_wal(database: &LocalDatabase) -> bool {
        {
            let mut tracked = database.tracker.lock();
            tracked.changed_at = BootTime(0);
            tracked.startup.reset_search_time();
        }
        database.source.search_log_for_receiver_errors(NodeId(2), true)
    }

    #[test]
    fn connection_error_ends_when_the_active_node_is_unreachable() {
        let folder = tempfile::tempdir().unwrap();
        let database = test_database(folder.path());
        database.failures.record_failure(PostgresFailureKind::Connection, "no WAL");
        for is_heard in [true, false] {
            database.source.search_log_for_receiver_errors(NodeId(2), is_heard);
            assert_eq!(database.failures.has_unresolved_failure(), is_heard);
        }
    }

    #[test]
    fn fetch_is_reported_even_if_all_wal_arrives_between_two_observations() {
        let folder = tempfile::tempdir().unwrap();
        let database = test_database(folder.path());
        let from = ReplicationSource { node: NodeId(3), generation: Generation(1) };
        database.process_observation(standby_observation(1, Some(100)));
        database.source.record_wal_fetch_start(from).unwrap();
        assert_eq!(database.source.wal_fetch_source_and_end(), None);
        database.process_observation(standby_observation(2, Some(200)));
        assert_eq!(database.source.wal_fetch_source_and_end(), Some((from, Lsn(200))));
        database.source.set_replication_source(None).unwrap();
        assert_eq!(database.source.wal_fetch_source_and_end(), None);
        database.source.record_wal_fetch_start(from).unwrap();
        database.process_observation(standby_observation(3, Some(200)));
        assert_eq!(database.source.wal_fetch_source_and_end(), None, "it brought nothing");
    }

    #[test]
    fn wal_missing_on_a_fetch_source_does_not_cause_a_base_backup() {
        let folder = tempfile::tempdir().unwrap();
        let known = test_database(folder.path());
        let path = known.postgres.layout().log_file();
        let mut log = std::fs::File::options().create(true).append(true).open(&path).unwrap();
        known.source.record_wal_fetch_start(ReplicationSource { node: NodeId(3), generation: Generation(1) }).unwrap();
        writeln!(log, "{REMOVED_WAL_LINE}").unwrap();
        known.source.set_replication_source(None).unwrap();
        known
            .source
            .set_replication_source(Some(ReplicationSource { node: NodeId(2), generation: Generation(2) }))
            .unwrap();
        assert!(!detects_missing_wal(&known), "said by another");
        assert!(!detects_missing_wal(&test_database(folder.path())), "nor does it count after a daemon restart");
        writeln!(log, "{REMOVED_WAL_LINE}").unwrap();
        assert!(detects_missing_wal(&known));
    }

    #[tokio::test]
    async fn failed_login_does_not_cause_a_base_backup() {
        for (_, session_prefix) in PREFIXES {
            let folder = tempfile::tempdir().unwrap();
            let database = test_database(folder.path());
            let active = ReplicationSource { node: NodeId(2), generation: Generation(2) };
            database.source.set_replication_source(Some(active)).unwrap();
            let log = failed_login(session_prefix, REMOVED_WAL_LINE);
            std::fs::write(database.postgres.layout().log_file(), log).unwrap();

            // The node has no certificate, so it cannot ask the source.
            let server = SourceServer {
                host: "localhost".to_owned(),
                addresses: Vec::new(),
                port: 0,
                ssl_mode: SslMode::VerifyCa,
            };
            assert!(detects_missing_wal(&database));
            database.source.check_wal_removal(active.node, active.generation, &server).await;
            assert_eq!(database.history.lineage(), None, "{session_prefix}");
        }
    }
}
