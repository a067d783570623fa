//! Detects a standby that has received WAL and does not replay it, or is far behind with it.
//!
//! Positions alone cannot tell: replay also stands still before an incomplete record, and during a slow one. While it
//! does, the startup process is therefore inspected. A standby that keeps up costs no query.

use std::sync::Arc;
use std::time::Duration;

use hasup_api::problem::{Problem, ProblemCode};
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::{BootTime, Lsn};
use hasup_ha::condition::NodeCondition;
use hasup_postgres::config::required_settings;
use hasup_postgres::guard::PostgresProcess;
use hasup_postgres::startup_process::{ReplayWait, StartupProcess};
use hasup_postgres::wal::end::find_corrupt_record;
use hasup_postgres::{PgError, Postgres, PostgresCondition};
use parking_lot::Mutex;

use super::mark_if_outdated;
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::problem_source::ProblemSource;
use crate::database::server_log::{ServerLog, repeats_invalid_record};
use crate::database::tracker::PostgresStateTracker;
use crate::database::{PostgresObservation, SHORT_QUERY_TIMEOUT};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval until the first conclusive check, before which the node is not ready.
const FIRST_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The time without progress after which replay is stuck. The primary's write probe provides new WAL within 5 s.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for a recovery conflict. By default, PostgreSQL ends one after 30 s (`max_standby_streaming_delay`).
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(35);
/// The same for a pause for too low settings, which `replay_blockers` ends by a restart. It may wait 90 s for another
/// standby, and then for four slots of 20 s.
const LOW_SETTINGS_TIMEOUT: Duration = Duration::from_secs(200);
/// The same for a process that keeps running. The slowest records, such as the copy of a database, take minutes.
const SLOW_RECORD_TIMEOUT: Duration = Duration::from_secs(600);
/// The time within which a process that waits for WAL must wake up once more has arrived.
const WAKEUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The backlog from which a standby is far behind. Replay that has to read its pages from disk manages about 10 MB/s, so
/// the 20 s of a switchover's warm-up would leave a write gap of 10 s or more.
const LARGE_BACKLOG_BYTES: u64 = 300_000_000;
/// The backlog below which such a standby has caught up. The distance keeps the condition from flapping.
const CAUGHT_UP_BACKLOG_BYTES: u64 = 100_000_000;

/// The reason why replay is stuck.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    Paused,
    LowSettings,
    Conflict,
    Stopped { pid: u32 },
    Hung { pid: u32 },
    EndlessRecord { pid: u32 },
    CorruptRecord,
}

impl Cause {
    /// Returns the condition that the node reports for this cause.
    fn condition(self) -> NodeCondition {
        match self {
            Self::Paused | Self::Stopped { .. } => NodeCondition::ReplayInterrupted,
            Self::LowSettings
            | Self::Conflict
            | Self::Hung { .. }
            | Self::EndlessRecord { .. }
            | Self::CorruptRecord => NodeCondition::ReplayStuck,
        }
    }

    /// Returns the cause and its remedy, for the standby called `name`.
    fn describe(self, name: &str) -> String {
        match self {
            Self::Paused => format!("Replay was paused. Run `select pg_wal_replay_resume()` on {name}"),
            Self::LowSettings => format!(
                "A setting such as max_connections is lower than on the active node, and hasup could not restart \
                 PostgreSQL. End a pause of the cluster, and correct the settings that PostgreSQL on {name} refuses"
            ),
            Self::Conflict => format!(
                "Replay waits for clients' transactions. End the oldest ones in `pg_stat_activity` on {name}, or run \
                 `hasup postgres set max_standby_streaming_delay=30s`"
            ),
            Self::Stopped { pid } => {
                format!("PostgreSQL's startup process is stopped. Run `kill -CONT {pid}` on {name}")
            }
            Self::Hung { pid } => format!(
                "PostgreSQL's startup process hangs. Look for disk errors in `dmesg` on {name}. After `kill -KILL {pid}` \
                 there, hasup starts PostgreSQL again"
            ),
            Self::EndlessRecord { pid } => format!(
                "PostgreSQL's startup process ({pid}) has worked on one WAL record for over ten minutes. Read \
                 PostgreSQL's log on {name}. If this lasts, run `hasup nodes rebuild {name}`"
            ),
            Self::CorruptRecord => format!(
                "Replay keeps failing on a corrupt WAL record, which PostgreSQL's log names. Look for disk errors in \
                 `dmesg` on {name} and on the active node, then run `hasup nodes rebuild {name}`"
            ),
        }
    }
}

/// The place at which replay stands while more WAL has been received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StallPosition {
    postmaster: Option<PostgresProcess>,
    replayed: Lsn,
}

impl StallPosition {
    /// Returns `None` unless `observation` shows a standby with WAL to replay.
    fn of(observation: &PostgresObservation) -> Option<Self> {
        let live = observation.live_facts()?;
        let replayed = live.replay_lsn.filter(|_| live.replay_lsn < live.receive_lsn)?;
        Some(Self { postmaster: observation.process, replayed })
    }
}

/// A period in which replay has not advanced. Pure logic.
#[derive(Debug, Clone, Copy)]
struct Stall {
    position: StallPosition,
    since: BootTime,
    /// The time since which the process has waited neither for WAL nor for clients or an operator.
    working_since: BootTime,
    /// The startup process's last activity counter.
    activity: Option<u64>,
    /// The time since which the process has not run, and the WAL that had been received by then.
    idle_since: Option<(BootTime, Option<Lsn>)>,
    /// The time at which more WAL had arrived without waking the process.
    unread_since: Option<BootTime>,
    /// Whether a pause is due to too low settings. `None` until replay is seen paused.
    has_low_settings: Option<bool>,
    /// The size of the server log at the first inspection. Earlier lines may be about other positions.
    log_start: Option<u64>,
    /// Whether replay has been found to keep failing on a corrupt record.
    has_corrupt_record: bool,
    /// The cause, once the stall has lasted too long for it.
    cause: Option<Cause>,
}

impl Stall {
    fn new(position: StallPosition, since: BootTime) -> Self {
        Self {
            position,
            since,
            working_since: since,
            activity: None,
            idle_since: None,
            unread_since: None,
            has_low_settings: None,
            log_start: None,
            has_corrupt_record: false,
            cause: None,
        }
    }

    fn record(&mut self, process: &StartupProcess, now: BootTime) {
        if self.activity.replace(process.activity) == Some(process.activity) {
            let (_, received) = *self.idle_since.get_or_insert((now, process.received));
            if process.received > received {
                self.unread_since.get_or_insert(now);
            }
        } else {
            self.idle_since = None;
            self.unread_since = None;
        }

        if process.wait != ReplayWait::Other {
            self.working_since = now;
        }
        self.cause = self.judge(process, now);
    }

    fn judge(&self, process: &StartupProcess, now: BootTime) -> Option<Cause> {
        let pid = process.pid;
        let after = |timeout: Duration, cause: Cause| (now.since(self.since) >= timeout).then_some(cause);
        if process.is_stopped {
            return after(STALL_TIMEOUT, Cause::Stopped { pid });
        }

        let ignores_wal = self.unread_since.is_some_and(|since| now.since(since) >= WAKEUP_TIMEOUT);
        let is_idle = self.idle_since.is_some_and(|(since, _)| now.since(since) >= STALL_TIMEOUT);
        let is_endless = now.since(self.working_since) >= SLOW_RECORD_TIMEOUT;
        match process.wait {
            ReplayWait::Paused if self.has_low_settings == Some(true) => {
                after(LOW_SETTINGS_TIMEOUT, Cause::LowSettings)
            }
            ReplayWait::Paused => after(STALL_TIMEOUT, Cause::Paused),
            ReplayWait::Conflict => after(CONFLICT_TIMEOUT, Cause::Conflict),
            // Between its attempts, the process waits as it does for the rest of an incomplete record.
            ReplayWait::Wal | ReplayWait::Other if self.has_corrupt_record => {
                after(STALL_TIMEOUT, Cause::CorruptRecord)
            }
            ReplayWait::Wal => after(STALL_TIMEOUT, Cause::Hung { pid }).filter(|_| ignores_wal),
            ReplayWait::Other if is_idle => Some(Cause::Hung { pid }),
            // A process in a conflict wakes up regularly, and then briefly announces no wait.
            ReplayWait::Other => self.cause.or(is_endless.then_some(Cause::EndlessRecord { pid })),
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct ReplayState {
    stall: Option<Stall>,
    is_far_behind: bool,
    observed_at: Option<BootTime>,
}

impl ReplayState {
    /// Records the number of `bytes` of WAL that are received but not replayed.
    fn record_backlog(&mut self, bytes: u64) {
        self.is_far_behind = bytes >= if self.is_far_behind { CAUGHT_UP_BACKLOG_BYTES } else { LARGE_BACKLOG_BYTES };
    }

    fn condition(&self) -> Option<NodeCondition> {
        let of_stall = self.stall.and_then(|stall| stall.cause).map(Cause::condition);
        of_stall.or(self.is_far_behind.then_some(NodeCondition::ReplayBehind))
    }
}

/// Watches this node's WAL replay.
pub(crate) struct ReplayMonitor {
    postgres: Arc<Postgres>,
    tracker: Arc<PostgresStateTracker>,
    server_log: Arc<ServerLog>,
    state: Mutex<ReplayState>,
}

impl ReplayMonitor {
    pub(super) fn new(postgres: Arc<Postgres>, tracker: Arc<PostgresStateTracker>, server_log: Arc<ServerLog>) -> Self {
        Self { postgres, tracker, server_log, state: Mutex::default() }
    }

    /// Checks periodically whether replay is stuck on this node. Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>, cluster: Arc<Cluster>) {
        loop {
            cluster.check_rounds.record(ProblemSource::Replay);
            sleep_at_least(if self.observed_at().is_some() { CHECK_INTERVAL } else { FIRST_CHECK_INTERVAL }).await;

            let before = self.cause();
            let condition_before = self.condition();
            if let Err(error) = self.check(cluster.local_node.is_delayed()).await {
                tracing::debug!(error = %format_error_chain(&error), "could not inspect WAL replay, retrying");
            }

            if self.cause() != before {
                if let Some(message) = self.describe(cluster.local_node.name.as_str()) {
                    tracing::warn!("{message}");
                } else {
                    tracing::info!("WAL replay is no longer stuck");
                }
            }
            if self.cause() != before || self.condition() != condition_before {
                self.tracker.wake_control_loop();
            }
        }
    }

    /// A replica that `is_delayed` has unreplayed WAL on purpose, and is judged by the time of its data instead.
    async fn check(&self, is_delayed: bool) -> Result<(), PgError> {
        let observation = self.tracker.last_observation();
        match observation.facts {
            PostgresCondition::Live(_) | PostgresCondition::Stopped | PostgresCondition::NotReady => {}
            // The position is unknown, so the last result stands and ages.
            PostgresCondition::Exhausted
            | PostgresCondition::Unresponsive { .. }
            | PostgresCondition::LoginRejected { .. } => return Ok(()),
        }

        let position = StallPosition::of(&observation).filter(|_| !is_delayed);
        let known = self.state.lock().stall;
        let stall = match known.filter(|stall| Some(stall.position) == position) {
            Some(stall) => self.inspect(stall).await?,
            None => position.map(|position| Stall::new(position, boot_now())),
        };

        let has_advanced = known.is_some_and(|known| Some(known.position) != position);
        let is_conclusive = has_advanced || stall.is_none_or(|stall| stall.cause.is_some());
        let backlog = observation.live_facts().and_then(|live| live.receive_lsn?.0.checked_sub(live.replay_lsn?.0));
        let mut state = self.state.lock();
        state.stall = stall;
        state.record_backlog(backlog.filter(|_| !is_delayed).unwrap_or(0));
        if is_conclusive && observation.live_facts().is_some() {
            state.observed_at = Some(observation.started_at);
        }
        Ok(())
    }

    /// Adds an observation of the startup process to `stall`. Returns `None` if recovery has ended.
    async fn inspect(&self, mut stall: Stall) -> Result<Option<Stall>, PgError> {
        let Some(process) = StartupProcess::inspect(&self.postgres, SHORT_QUERY_TIMEOUT).await? else {
            return Ok(None);
        };
        if process.wait == ReplayWait::Paused && stall.has_low_settings.is_none() {
            let too_low = required_settings::too_low_for_replay(&self.postgres, SHORT_QUERY_TIMEOUT).await?;
            stall.has_low_settings = Some(!too_low.is_empty());
        }

        let log_start = *stall.log_start.get_or_insert_with(|| self.server_log.size());
        // A process that waits for WAL has read all valid records, so the check of the WAL has no backlog to scan.
        if !stall.has_corrupt_record && process.wait == ReplayWait::Wal {
            stall.has_corrupt_record = self.fails_on_corrupt_record(log_start).await;
        }

        stall.record(&process, boot_now());
        Ok(Some(stall))
    }

    /// Returns whether the server log from the byte offset `log_start` on names a corrupt record, and the WAL has one.
    /// Clients can imitate the log, and the WAL alone may seem corrupt while the standby changes its timeline.
    async fn fails_on_corrupt_record(&self, log_start: u64) -> bool {
        repeats_invalid_record(&self.server_log.tail(log_start))
            && find_corrupt_record(&self.postgres, SHORT_QUERY_TIMEOUT)
                .await
                .inspect_err(|error| tracing::debug!(error = %format_error_chain(error), "could not check the WAL"))
                .is_ok_and(|position| position.is_some())
    }

    fn cause(&self) -> Option<Cause> {
        self.state.lock().stall?.cause
    }

    /// Returns the node's condition if its replay is stuck or far behind.
    pub(crate) fn condition(&self) -> Option<NodeCondition> {
        self.state.lock().condition()
    }

    /// Returns the cause and the remedy if replay is stuck on this node, which is called `name`.
    fn describe(&self, name: &str) -> Option<String> {
        let cause = self.cause()?.describe(name);
        Some(format!(
            "{name} has WAL that it does not replay, so it serves old data and may be unable to take over. {cause}"
        ))
    }

    /// Replaces the general message of `problem` if it is the stuck replay of this node, which is called `name`.
    pub(crate) fn add_cause(&self, name: &str, problem: &mut Problem) {
        if problem.code == ProblemCode::ReplayStuck
            && let Some(message) = self.describe(name)
        {
            problem.message = message;
            mark_if_outdated(&mut problem.message, self.observed_at());
        }
    }

    /// Returns when replay was last seen to keep up or to be stuck.
    pub(crate) fn observed_at(&self) -> Option<BootTime> {
        self.state.lock().observed_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::server_log::tests::{PREFIXES, failed_login};
    use crate::database::tests::test_database;

    const PID: u32 = 7;

    fn process(wait: ReplayWait, activity: u64, received: u64) -> StartupProcess {
        StartupProcess { pid: PID, wait, received: Some(Lsn(received)), is_stopped: false, activity }
    }

    /// Observes a stall once a second for 15 minutes. Returns each change of its cause with the second.
    fn causes(has_low_settings: bool, process_at: impl Fn(u64) -> StartupProcess) -> Vec<(u64, Option<Cause>)> {
        let mut stall = Stall::new(StallPosition { postmaster: None, replayed: Lsn(0) }, BootTime::from_millis(0));
        stall.has_low_settings = Some(has_low_settings);

        let mut changes = Vec::new();
        for second in 1..900 {
            let before = stall.cause;
            stall.record(&process_at(second), BootTime::from_millis(second * 1000));
            if stall.cause != before {
                changes.push((second, stall.cause));
            }
        }
        changes
    }

    #[test]
    fn each_cause_is_reported_after_its_timeout() {
        let paused = |second| process(ReplayWait::Paused, second, 1);
        assert_eq!(causes(false, paused), [(20, Some(Cause::Paused))]);
        assert_eq!(causes(true, paused), [(200, Some(Cause::LowSettings))]);

        let conflict =
            |second| process(if second % 9 == 0 { ReplayWait::Other } else { ReplayWait::Conflict }, second, 1);
        assert_eq!(causes(false, conflict), [(35, Some(Cause::Conflict))]);

        let stopped = |_| StartupProcess { is_stopped: true, ..process(ReplayWait::Wal, 1, 1) };
        assert_eq!(causes(false, stopped), [(20, Some(Cause::Stopped { pid: PID }))]);

        let hung = Some(Cause::Hung { pid: PID });
        assert_eq!(causes(false, |second| process(ReplayWait::Wal, 1, second / 5)), [(20, hung)]);
        assert_eq!(causes(false, |_| process(ReplayWait::Other, 1, 1)), [(22, hung)]);

        let busy = |second| process(ReplayWait::Other, second / 10, 1);
        assert_eq!(causes(false, busy), [(600, Some(Cause::EndlessRecord { pid: PID }))]);
    }

    #[test]
    fn corrupt_record_is_stuck_although_the_process_keeps_running() {
        let mut stall = Stall::new(StallPosition { postmaster: None, replayed: Lsn(0) }, BootTime::from_millis(0));
        stall.has_corrupt_record = true;

        for second in 1..60 {
            let wait = if second % 3 == 0 { ReplayWait::Other } else { ReplayWait::Wal };
            stall.record(&process(wait, second, 1), BootTime::from_millis(second * 1000));
            assert_eq!(stall.cause, (second >= 20).then_some(Cause::CorruptRecord), "after {second} s");
        }
    }

    #[test]
    fn large_backlog_is_reported_until_most_of_it_is_replayed() {
        let mut state = ReplayState::default();
        for (megabytes, is_behind) in [(0, false), (299, false), (300, true), (101, true), (99, false), (200, false)] {
            state.record_backlog(megabytes * 1_000_000);
            assert_eq!(state.condition(), is_behind.then_some(NodeCondition::ReplayBehind), "{megabytes} MB");
        }
    }

    #[test]
    fn incomplete_record_is_never_stuck() {
        assert_eq!(causes(false, |_| process(ReplayWait::Wal, 1, 1)), []);

        // Without a primary, the process keeps starting WAL receivers, and is sometimes seen between two waits.
        let retrying = |second| process(if second % 9 == 0 { ReplayWait::Other } else { ReplayWait::Wal }, second, 1);
        assert_eq!(causes(false, retrying), []);

        // Parts of a large record arrive once a minute. The process may be seen to wake up just before or after each.
        assert_eq!(causes(false, |second| process(ReplayWait::Wal, (second + 1) / 60, second / 60)), []);
        assert_eq!(causes(false, |second| process(ReplayWait::Wal, second / 60, (second + 1) / 60)), []);
    }

    #[tokio::test]
    async fn failed_logins_do_not_show_a_corrupt_record() {
        for (_, session_prefix) in PREFIXES {
            let folder = tempfile::tempdir().unwrap();
            let database = test_database(folder.path());
            let log = failed_login(session_prefix, "LOG:  invalid record length at 0/1\n").repeat(9);
            std::fs::write(database.postgres.layout().log_file(), log).unwrap();

            let monitor = ReplayMonitor::new(database.postgres, database.tracker, database.server_log);
            assert!(!monitor.fails_on_corrupt_record(0).await, "{session_prefix}");
        }
    }
}
