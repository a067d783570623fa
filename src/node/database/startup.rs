//! Detection of data that PostgreSQL cannot start from, and diagnosis of its exits.
//!
//! If a disk has lost writes that it had confirmed, only a new base backup helps: a former primary exits at every
//! start, and a standby may wait forever for its own WAL.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::clock::boot_now;
use hasup_base::types::{BootTime, Generation};
use hasup_postgres::config::access;
use hasup_postgres::{Postgres, PostgresCondition, replay_progress};

use super::PostgresFailureKind;
use super::failure::PostgresFailureTracker;
use super::server_log::{ServerLog, find_shutdown_request};
use super::settings::PostgresStartSettingsValidator;
use super::tracker::PostgresStateTracker;

/// The number of consecutive checks that must find the data damaged before it is rebuilt.
const REQUIRED_DAMAGE_CHECKS: u32 = 5;
/// The fatal errors of a server whose WAL is too damaged for recovery, whatever is fixed on the machine.
const DAMAGED_WAL_MESSAGES: [&str; 4] = [
    "could not locate a valid checkpoint record",
    "could not locate required checkpoint record",
    "could not find redo location",
    "WAL contains references to invalid pages",
];
/// The time after its start for which a standby may accept no connections before it is checked for missing WAL.
const STALLED_STARTUP_THRESHOLD: Duration = Duration::from_secs(5);
const STALLED_STARTUP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two starts of PostgreSQL. A server that exits sooner is restarted only after a delay.
const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// The last start of PostgreSQL by this daemon, and the count of checks that found its data damaged.
///
/// Only consecutive findings count: one clean check resets the count. The count survives a restart of PostgreSQL, as
/// each start may add one.
#[derive(Debug, Default)]
pub(super) struct PostgresStartupState {
    started_at: Option<BootTime>,
    /// The size of the server log at that start.
    server_log_start: u64,
    /// When the server log was last searched, or the startup process checked.
    searched_at: BootTime,
    signs_of_damage: u32,
}

/// The diagnosis of an unexpected exit of PostgreSQL.
pub(crate) struct ExitDiagnosis {
    /// The message for operators: why PostgreSQL exited, and the remedy.
    pub(crate) message: String,
    /// Whether hasup has repaired the cause, so that the next start can succeed.
    pub(crate) is_repaired: bool,
}

impl ExitDiagnosis {
    fn unrepaired(told: String) -> Self {
        Self { message: told, is_repaired: false }
    }
}

impl PostgresStartupState {
    /// Records that PostgreSQL is started at `now`.
    pub(super) fn record_start(&mut self, now: BootTime, server_log_start: u64) {
        let signs_of_damage = self.signs_of_damage;
        *self = Self { started_at: Some(now), server_log_start, searched_at: BootTime::default(), signs_of_damage };
    }

    pub(super) fn started_at(&self) -> Option<BootTime> {
        self.started_at
    }

    pub(super) fn server_log_start(&self) -> u64 {
        self.server_log_start
    }

    /// Returns whether the last search was more than `every` ago, and if so records `now` as the time of a new one.
    pub(super) fn claim_check_if_due(&mut self, now: BootTime, every: Duration) -> bool {
        let is_due = now.since(self.searched_at) > every;
        if is_due {
            self.searched_at = now;
        }
        is_due
    }

    #[cfg(test)]
    pub(super) fn reset_search_time(&mut self) {
        self.searched_at = BootTime::default();
    }

    /// Counts one check for damage. Returns `true`, and resets the count, if enough consecutive checks found damage and
    /// the primary to rebuild from is known (`is_settled`).
    fn count_damage(&mut self, is_damaged: bool, is_settled: bool) -> bool {
        self.signs_of_damage = if is_damaged { self.signs_of_damage + 1 } else { 0 };
        let is_lost = is_settled && self.signs_of_damage >= REQUIRED_DAMAGE_CHECKS;
        if is_lost {
            self.signs_of_damage = 0;
        }
        is_lost
    }
}

/// Records the starts of PostgreSQL, diagnoses its exits, and detects data that it cannot start from.
pub(crate) struct PostgresStartupMonitor {
    postgres: Arc<Postgres>,
    tracker: Arc<PostgresStateTracker>,
    server_log: Arc<ServerLog>,
    settings: Arc<PostgresStartSettingsValidator>,
    failures: Arc<PostgresFailureTracker>,
}

impl PostgresStartupMonitor {
    pub(super) fn new(
        postgres: Arc<Postgres>,
        tracker: Arc<PostgresStateTracker>,
        server_log: Arc<ServerLog>,
        settings: Arc<PostgresStartSettingsValidator>,
        failures: Arc<PostgresFailureTracker>,
    ) -> Self {
        Self { postgres, tracker, server_log, settings, failures }
    }

    /// Records that PostgreSQL is being started, and resets the state of the previous postmaster.
    pub(crate) fn record_postgres_start(&self) {
        let server_log_start = self.server_log.size();
        self.tracker.lock().reset_for_start(boot_now(), server_log_start);
        self.tracker.observer.wake();
    }

    /// Returns whether PostgreSQL was started less than [`MIN_RESTART_INTERVAL`] ago.
    pub(crate) fn was_started_just_now(&self) -> bool {
        self.tracker.lock().startup.started_at.is_some_and(|at| boot_now().since(at) < MIN_RESTART_INTERVAL)
    }

    /// Diagnoses why PostgreSQL has exited since its last start, and removes the cause if that is a missing tablespace
    /// directory or a refused access rule. Returns `None` if PostgreSQL was asked to shut down or logged no reason.
    pub(crate) fn diagnose_and_repair_exit(&self) -> Option<ExitDiagnosis> {
        let refused = self.settings.rejected_settings_messages();
        if !refused.is_empty() {
            return Some(ExitDiagnosis::unrepaired(format!(
                "PostgreSQL does not start, because it does not accept these settings: {}. Correct them, then restart hasup there",
                refused.join("; ")
            )));
        }
        // Before this daemon's first start of PostgreSQL, the log describes an earlier run of the server.
        self.tracker.lock().startup.started_at()?;
        let said = self.logged_exit_reason()?;
        let from = self.tracker.lock().startup.server_log_start();
        let is_certain = || self.server_log.has_exited_only_for(from, |cause| said.starts_with(cause));
        if said.starts_with("could not load") && said.contains("hba.conf") && is_certain() {
            // A file that a rule needs is gone. Without the rules, PostgreSQL can replicate, and validates them again.
            let is_repaired = access::reject_clients(&self.postgres).is_ok();
            let message = format!("PostgreSQL refused its access rules at the start: {said}");
            return Some(ExitDiagnosis { message, is_repaired });
        }
        let layout = self.postgres.layout();
        let is_outside =
            |folder: &&str| ![&layout.pgdata, &layout.data_dir].iter().any(|own| Path::new(folder).starts_with(own));
        let Some(folder) = missing_tablespace(&said).filter(is_outside).filter(|_| is_certain()) else {
            return Some(ExitDiagnosis::unrepaired(format!(
                "PostgreSQL has ended: {said}. Its log is {}",
                layout.log_file().display()
            )));
        };
        if !Path::new(folder).is_dir() {
            // The active node has the directory, and would wait for this standby forever.
            let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
            if let Err(error) = made {
                let user = &self.postgres.settings().local_user;
                return Some(ExitDiagnosis::unrepaired(format!(
                    "PostgreSQL does not start, because the directory {folder} of a tablespace is missing, and \
                     hasup could not create it ({error}). If it belongs on a disk of its own, mount that. Then run \
                     `install -d -o {user} -m 700 '{folder}'` there as root; hasup starts PostgreSQL by itself"
                )));
            }
            tracing::warn!(folder, "created the folder of a tablespace, which was missing on this node");
        }
        let told = format!("the directory {folder} of a tablespace was missing, and hasup has created it");
        Some(ExitDiagnosis { message: told, is_repaired: true })
    }

    /// Diagnoses PostgreSQL's last exit before it is restarted. Returns whether the cause persists. `promoted` is the
    /// generation under which the current primary was promoted.
    pub(crate) fn diagnose_and_record_previous_exit(&self, promoted: Option<Generation>) -> bool {
        let lasting = self.diagnose_and_repair_exit().filter(|end| !end.is_repaired);
        if let Some(end) = &lasting
            && self.failures.record_failure(PostgresFailureKind::Startup, &end.message)
        {
            tracing::info!("{}", end.message);
        }
        self.check_server_log_for_damage(promoted);
        lasting.is_some()
    }

    /// Checks whether the last start failed with an error that indicates damaged data, and counts the result.
    fn check_server_log_for_damage(&self, promoted: Option<Generation>) {
        let (was_started, from) = {
            let tracked = self.tracker.lock();
            (tracked.startup.started_at.is_some(), tracked.startup.server_log_start)
        };
        if was_started {
            self.count_damage(self.server_log.has_exited_only_for(from, is_damaged_wal_error), promoted);
        }
    }

    /// Checks, if a check is due, whether a standby without a replication source accepts no connections because it
    /// waits for more WAL. Its own WAL should suffice, so repeated findings mark the data for a new base backup.
    pub(crate) fn detect_stalled_startup(&self, promoted: Generation) {
        if !matches!(self.tracker.last_observation().facts, PostgresCondition::NotReady) {
            return;
        }
        let now = boot_now();
        {
            let mut tracked = self.tracker.lock();
            let is_due = tracked.source.followed().is_none()
                && !tracked.role.has_offline_wal_end()
                && tracked.job.is_idle()
                && tracked.startup.started_at.is_some_and(|at| now.since(at) > STALLED_STARTUP_THRESHOLD)
                && tracked.startup.claim_check_if_due(now, STALLED_STARTUP_CHECK_INTERVAL);
            if !is_due {
                return;
            }
        }
        self.count_damage(replay_progress::is_waiting_for_wal(&self.postgres), Some(promoted));
    }

    /// Counts one check for damage. Data that is repeatedly found damaged is treated as unrelated to the primary's
    /// (L19).
    fn count_damage(&self, is_damaged: bool, promoted: Option<Generation>) {
        let mut tracked = self.tracker.lock();
        let is_lost = tracked.startup.count_damage(is_damaged, promoted.is_some());
        let Some(promoted) = promoted.filter(|_| is_lost) else { return };
        tracked.history.mark_needs_base_backup(promoted);
        drop(tracked);
        tracing::warn!(
            "PostgreSQL cannot start from this node's data, as its WAL is damaged or missing. The database will be copied again as soon as the \
             cluster can do without this node's data. Check this node's disk"
        );
        self.tracker.wake_control_loop();
    }

    /// Returns the error, with detail and hint, with which PostgreSQL exited since its last start. `None` if it was
    /// asked to shut down or logged no reason.
    pub(crate) fn logged_exit_reason(&self) -> Option<String> {
        let from = self.tracker.lock().startup.server_log_start();
        self.server_log.exit_reason(from)
    }

    /// Returns the line with which PostgreSQL logged a smart or fast shutdown request since it last became ready.
    pub(crate) fn logged_shutdown_request(&self) -> Option<String> {
        let from = self.tracker.lock().startup.server_log_start();
        find_shutdown_request(&self.server_log.tail(from)).map(str::to_owned)
    }
}

/// Returns the missing tablespace directory that the error message `said` names, if any.
fn missing_tablespace(said: &str) -> Option<&str> {
    let (folder, rest) = said.strip_prefix("directory \"")?.split_once("\" does not exist")?;
    (rest.contains("tablespace") && folder.starts_with('/')).then_some(folder)
}

fn is_damaged_wal_error(error: &str) -> bool {
    DAMAGED_WAL_MESSAGES.iter().any(|words| error.starts_with(words))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write as _;

    use hasup_ha::view::TimelineComparison;
    use rand_xoshiro::Xoshiro256PlusPlus;
    use rand_xoshiro::rand_core::{Rng, SeedableRng};

    use super::super::server_log::tests::{PREFIXES, failed_login};
    use super::super::tests::test_database;
    use super::*;

    #[test]
    fn only_a_missing_tablespace_directory_is_recognized() {
        let said = "directory \"/mnt/fast\" does not exist. Create this directory for the tablespace before restarting the server";
        assert_eq!(missing_tablespace(said), Some("/mnt/fast"));
        assert_eq!(missing_tablespace("data directory \"/d\" has invalid permissions"), None);
        assert_eq!(missing_tablespace("directory \"/d\" does not exist"), None);
    }

    #[test]
    fn data_counts_as_lost_only_after_several_consecutive_failed_starts() {
        let folder = tempfile::tempdir().unwrap();
        let known = test_database(folder.path());
        let path = known.postgres.layout().log_file();
        let mut log = File::options().create(true).append(true).open(&path).unwrap();
        let mut ends = |said: &str| {
            known.startup.record_postgres_start();
            writeln!(log, "2026-12-01 10:00:00.000 UTC [7] {said}").unwrap();
            known.startup.check_server_log_for_damage(Some(Generation(3)));
            known.history.lineage()
        };
        let damaged = "PANIC:  could not locate a valid checkpoint record";
        for said in [damaged, damaged, damaged, damaged, "FATAL:  data directory \"/d\" has invalid permissions"] {
            assert_eq!(ends(said), None);
        }
        for _ in 1..REQUIRED_DAMAGE_CHECKS {
            assert_eq!(ends(damaged), None);
        }
        assert_eq!(ends(damaged), Some((Generation(3), TimelineComparison::Diverged)));
    }

    const MISSING_CHECKPOINT: &str = "PANIC:  could not locate a valid checkpoint record";
    const ABORTED: &str = "LOG:  startup process (PID 7) was terminated by signal 6: Aborted";
    const EXITED: &str = "LOG:  startup process (PID 7) exited with exit code 1";
    const GIVING_UP: &str = "LOG:  aborting startup due to startup process failure";

    /// The logs of failed starts, each with whether the WAL is damaged.
    const FAILED_STARTS: [(&[&str], bool); 7] = [
        (&["LOG:  invalid primary checkpoint record", MISSING_CHECKPOINT, ABORTED, GIVING_UP], true),
        (&["FATAL:  XX000: could not find redo location 0/28 referenced by checkpoint record", EXITED], true),
        (
            &[
                "FATAL:  could not connect to the primary server: Connection refused",
                "PANIC:  WAL contains references to invalid pages",
                ABORTED,
            ],
            true,
        ),
        (&["FATAL:  could not extend file \"base/5/7\": No space left on device", EXITED, GIVING_UP], false),
        (&["PANIC:  could not fsync file \"base/5/7\": Input/output error", ABORTED, GIVING_UP], false),
        (&["LOG:  startup process (PID 7) was terminated by signal 9: Killed", GIVING_UP], false),
        (&["LOG:  received immediate shutdown request"], false),
    ];

    /// Mixes the logs of failed starts with those of clients, while the prefix changes from line to line.
    #[test]
    fn logins_never_imitate_damaged_wal_and_ordinary_ones_never_hide_it() {
        let folder = tempfile::tempdir().unwrap();
        let database = test_database(folder.path());
        let imitations: Vec<&str> = FAILED_STARTS.iter().flat_map(|(lines, _)| lines.iter().copied()).collect();

        for seed in 0..2000 {
            let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
            let mut below = |limit: usize| usize::try_from(random.next_u32()).unwrap() % limit;
            let (lines, is_damaged) = FAILED_STARTS[below(FAILED_STARTS.len())];
            let mut entries: Vec<String> =
                lines.iter().map(|line| format!("{}{line}\n", PREFIXES[below(PREFIXES.len())].0)).collect();

            for _ in 0..below(6) {
                let (own_prefix, session_prefix) = PREFIXES[below(PREFIXES.len())];
                let entry = if is_damaged {
                    let refusals = ["the database system is starting up", "password authentication failed for user"];
                    format!("{session_prefix}FATAL:  {}\n", refusals[below(2)])
                } else {
                    let line = format!("{}{}", ["", own_prefix][below(2)], imitations[below(imitations.len())]);
                    failed_login(session_prefix, &line)
                };
                // A flood pushes the server's own lines out of the tail.
                let count = if !is_damaged && below(20) == 0 { 200 } else { 1 };
                entries.insert(below(entries.len() + 1), entry.repeat(count));
            }

            let path = database.postgres.layout().log_file();
            std::fs::write(&path, "").unwrap();
            database.startup.record_postgres_start();
            std::fs::write(&path, entries.concat()).unwrap();
            database.startup.check_server_log_for_damage(None);
            let signs = std::mem::take(&mut database.tracker.lock().startup.signs_of_damage);
            assert_eq!(signs == 1, is_damaged, "seed {seed}:\n{}", entries.concat());
        }
    }

    #[test]
    fn only_the_real_cause_of_an_exit_is_repaired() {
        for ((own_prefix, session_prefix), is_real) in PREFIXES[..3].iter().flat_map(|it| [(it, true), (it, false)]) {
            let folder = tempfile::tempdir().unwrap();
            let database = test_database(folder.path());
            let disk = tempfile::tempdir().unwrap();
            let tablespace = disk.path().join("fast");
            let missing = format!(
                "{own_prefix}FATAL:  directory \"{}\" does not exist\n\
                 {own_prefix}HINT:  Create this directory for the tablespace before restarting the server.\n",
                tablespace.display()
            );
            let other = format!("{own_prefix}FATAL:  out of memory\n{}", failed_login(session_prefix, &missing));
            let cause = if is_real { missing } else { other };

            database.startup.record_postgres_start();
            let log = format!("{cause}{own_prefix}{EXITED}\n{own_prefix}{GIVING_UP}\n");
            std::fs::write(database.postgres.layout().log_file(), log).unwrap();
            let diagnosis = database.startup.diagnose_and_repair_exit().unwrap();
            assert_eq!((diagnosis.is_repaired, tablespace.exists()), (is_real, is_real), "{session_prefix}");
        }
    }
}
