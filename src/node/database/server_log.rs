//! Reading PostgreSQL's server log: why the server exited, the errors of its WAL receiver, and events that no query
//! reveals.
//!
//! Lines that clients have forged are removed if the [`LinePrefix`] allows it, and otherwise a note says so. Before hasup
//! acts on a line, it checks the claim elsewhere, or requires that no other line contradicts it
//! ([`ServerLog::has_exited_only_for`]).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use hasup_base::sys::clock::wall_now;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::sys::rotate::{LOG_BYTES_MAX, rotate};
use hasup_postgres::pages::SuspectPage;
use hasup_postgres::server_log::{LinePrefix, MAX_SUSPECT_PAGES, ServerLogReader, WalStreamRefusal, server_message};
use hasup_postgres::{Postgres, PostgresLayout};
use parking_lot::Mutex;

/// The maximum number of bytes read from the end of the server log.
const TAIL_BYTES: u64 = 16 << 10;
/// The number of bytes searched for an error of autovacuum. Close to a wraparound, every transaction logs a warning.
const LONG_TAIL_BYTES: u64 = 1 << 20;
/// The size of the longest log of one run of the server from which the cause of its exit is established. It takes about
/// 100,000 clients that are refused during a recovery to exceed it.
const RUN_BYTES_MAX: u64 = 16 << 20;
/// The interval for reading PostgreSQL's server log.
const SERVER_LOG_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of databases whose torn maps are remembered. Clients can write such lines too, with any OID.
const MAX_TORN_MAPS: usize = 1000;

/// PostgreSQL's server log, and the events found in it since the daemon started.
pub(crate) struct ServerLog {
    postgres: Arc<Postgres>,
    /// The number of commits whose wait for a standby was cancelled.
    cancelled_waits: AtomicU64,
    /// The WAL receivers that PostgreSQL has refused, by slot name.
    refused_receivers: Mutex<BTreeMap<String, WalStreamRefusal>>,
    /// The pages that PostgreSQL could not read, until they are examined.
    suspect_pages: Mutex<BTreeSet<SuspectPage>>,
    /// The time in Unix microseconds at which the latest line about a torn map was read, by the OID of its database.
    torn_maps: Mutex<BTreeMap<u32, u64>>,
    /// The time in Unix microseconds at which the latest line about any other invalid page was read.
    invalid_page_at: AtomicU64,
    /// Whether failed logins may be able to forge lines that are not recognized.
    is_forgeable: AtomicBool,
}

impl ServerLog {
    pub(super) fn new(postgres: Arc<Postgres>) -> Self {
        Self {
            postgres,
            cancelled_waits: AtomicU64::new(0),
            refused_receivers: Mutex::default(),
            suspect_pages: Mutex::default(),
            torn_maps: Mutex::default(),
            invalid_page_at: AtomicU64::new(0),
            is_forgeable: AtomicBool::new(false),
        }
    }

    /// Returns the size of the server log in bytes.
    pub(super) fn size(&self) -> u64 {
        std::fs::metadata(self.postgres.layout().log_file()).map_or(0, |metadata| metadata.len())
    }

    /// Returns the tail of the server log, starting no earlier than byte offset `from`.
    pub(super) fn tail(&self, from: u64) -> String {
        read_own_lines(self.postgres.layout(), from, TAIL_BYTES)
    }

    /// Returns why the server exited whose log starts at the byte offset `from`. The text is fit only for display.
    pub(super) fn exit_reason(&self, from: u64) -> Option<String> {
        let is_cut = self.size().saturating_sub(from) >= TAIL_BYTES;
        find_exit_reason(&self.tail(from), is_cut)
    }

    /// Returns whether the server whose log starts at the byte offset `from` has exited with an error that `is_cause`
    /// accepts, and the log allows no other explanation.
    ///
    /// Clients cannot remove the line with the real cause, so their lines can only turn the result to `false`. That
    /// also applies to a server that has run for long, whose next start then gives a short log.
    pub(super) fn has_exited_only_for(&self, from: u64, is_cause: impl Fn(&str) -> bool) -> bool {
        let is_complete = self.size().checked_sub(from).is_some_and(|bytes| bytes < RUN_BYTES_MAX);
        if !is_complete || !self.tail(from).lines().filter_map(possible_exit_cause).any(&is_cause) {
            return false;
        }

        let log = read_own_lines(self.postgres.layout(), from, RUN_BYTES_MAX);
        let mut causes = log.lines().filter_map(possible_exit_cause).peekable();
        causes.peek().is_some() && causes.all(is_cause)
    }

    /// Returns the last [`LONG_TAIL_BYTES`] of the server log.
    pub(super) async fn long_tail(&self) -> String {
        let layout = self.postgres.layout().clone();
        tokio::task::spawn_blocking(move || read_own_lines(&layout, 0, LONG_TAIL_BYTES)).await.unwrap_or_default()
    }

    /// Returns the WAL receivers that PostgreSQL has refused, by slot name, after forgetting the slots for which
    /// `is_refused` returns `false`.
    pub(crate) fn refused_receivers(&self, is_refused: impl Fn(&str) -> bool) -> BTreeMap<String, WalStreamRefusal> {
        let mut known = self.refused_receivers.lock();
        known.retain(|slot, _| is_refused(slot));
        known.clone()
    }

    /// Returns and clears the pages that PostgreSQL could not read.
    pub(super) fn take_suspect_pages(&self) -> BTreeSet<SuspectPage> {
        std::mem::take(&mut self.suspect_pages.lock())
    }

    /// Returns whether the server log has named a torn free space map or visibility map in the database with the OID
    /// `database` since `at_micros`, in Unix microseconds, and no other invalid page. A client may be able to add the
    /// former line, but cannot remove the latter.
    pub(super) fn has_only_torn_maps_since(&self, database: u32, at_micros: u64) -> bool {
        self.torn_maps.lock().get(&database).is_some_and(|read_at| *read_at >= at_micros)
            && self.invalid_page_at.load(Ordering::Relaxed) < at_micros
    }

    fn add_invalid_pages(&self, databases_with_torn_maps: BTreeSet<u32>, has_other_page: bool) {
        let now = u64::try_from(wall_now().as_micros()).unwrap_or(u64::MAX);
        if has_other_page {
            self.invalid_page_at.store(now, Ordering::Relaxed);
        }

        let mut known = self.torn_maps.lock();
        if known.len() >= MAX_TORN_MAPS {
            known.clear();
        }
        known.extend(databases_with_torn_maps.into_iter().take(MAX_TORN_MAPS).map(|database| (database, now)));
    }

    /// Returns a note if failed logins can falsify what this node, `me`, knows only from the server log.
    pub(crate) fn forgeable_prefix_note(&self, me: &str) -> Option<String> {
        self.is_forgeable.load(Ordering::Relaxed).then(|| {
            format!(
                "{me}: a failed login can add lines to PostgreSQL's log, as log_line_prefix allows that or cannot be \
                 read. The errors that hasup quotes from the log, the count of cancelled waits and warnings about \
                 refused slots are therefore unverified. See \"PostgreSQL's log\" in `hasup manual monitoring` for a \
                 safe prefix"
            )
        })
    }

    fn add_suspect_pages(&self, pages: BTreeSet<SuspectPage>) {
        let mut known = self.suspect_pages.lock();
        let room = MAX_SUSPECT_PAGES.saturating_sub(known.len());
        known.extend(pages.into_iter().take(room));
    }

    /// Returns the number of commits whose wait for a standby was cancelled since the daemon started.
    pub(crate) fn cancelled_waits(&self) -> u64 {
        self.cancelled_waits.load(Ordering::Relaxed)
    }

    /// Follows the server log for cancelled synchronous commits and refused WAL receivers, which no query reveals. Also
    /// rotates that log and the guard's log in `data_dir`. Runs until the node stops.
    pub(crate) async fn follow_server_log(self: Arc<Self>, data_dir: PathBuf) {
        let mut log = ServerLogReader::at_end(self.postgres.layout());
        loop {
            // Use a blocking thread, as the disk may be slow.
            let guard_log = data_dir.join("guard.log");
            let look = move || {
                let count = log.cancelled_waits().and_then(|count| Ok(count + log.rotate(LOG_BYTES_MAX)?));
                (count.and_then(|count| rotate(&guard_log, LOG_BYTES_MAX, || ()).map(|_| count)), log)
            };
            let Ok((count, back)) = tokio::task::spawn_blocking(look).await else { return };
            log = back;
            self.refused_receivers.lock().extend(log.take_refused());
            self.add_suspect_pages(log.take_suspect_pages());
            self.add_invalid_pages(log.take_torn_maps(), log.take_has_invalid_page());
            self.is_forgeable.store(log.is_forgeable(), Ordering::Relaxed);
            match count {
                Ok(count) => drop(self.cancelled_waits.fetch_add(count, Ordering::Relaxed)),
                Err(error) => tracing::debug!(%error, "could not read or rotate PostgreSQL's log, retrying"),
            }
            sleep_at_least(SERVER_LOG_POLL_INTERVAL).await;
        }
    }
}

/// Returns the message in `line` if it can be the reason why the server has exited.
fn possible_exit_cause(line: &str) -> Option<&str> {
    /// The starts of common errors that end only a session. One that is missing here delays a repair until a start of
    /// the server passes without it.
    const SESSION_ERRORS: [&str; 9] = [
        NOT_READY_ERROR_PREFIX,
        "password authentication failed ",
        "no pg_hba.conf entry ",
        "pg_hba.conf rejects ",
        "role \"",
        "database \"",
        "sorry, too many clients ",
        "connection to client lost",
        "terminating ",
    ];

    let ends_server =
        |error: &&str| !SESSION_ERRORS.iter().any(|start| error.starts_with(start)) && !is_wal_receiver_error(error);
    // Signal 6 follows a PANIC, which has its own line.
    let is_from_outside = |said: &&str| {
        said.ends_with(" shutdown request")
            || said.split_once(") was terminated by signal ").is_some_and(|(_, signal)| !signal.starts_with("6:"))
    };
    server_message(line, "FATAL:  ")
        .filter(ends_server)
        .or_else(|| server_message(line, "PANIC:  "))
        .or_else(|| server_message(line, "LOG:  ").filter(is_from_outside))
}

/// Finds a request for a clean shutdown in a server log. Immediate shutdowns are left out: hasup fences with them.
pub(super) fn find_shutdown_request(text: &str) -> Option<&str> {
    const REQUESTS: [&str; 2] = ["received smart shutdown request", "received fast shutdown request"];
    let newest_first = text.lines().rev().filter_map(|line| server_message(line, "LOG:  "));
    let is_start = |said: &str| said.starts_with("database system is ready") || said.starts_with("starting PostgreSQL");
    newest_first.take_while(|said| !is_start(said)).find(|said| REQUESTS.contains(said))
}

/// The messages that the postmaster logs when it shuts down because one of its processes failed.
const CHILD_FAILURE_MESSAGES: [&str; 2] =
    ["terminating any other active server processes", "aborting startup due to startup process failure"];
/// The prefix of the errors for clients that connect during startup or shutdown.
const NOT_READY_ERROR_PREFIX: &str = "the database system is ";

/// Returns why a server exited, from its log since its start. The messages are in English, as hasup's databases log in
/// the C locale. `is_cut` says that the start of that log is missing.
fn find_exit_reason(text: &str, is_cut: bool) -> Option<String> {
    let lines: Vec<&str> = text.lines().collect();
    let is_said = |line: &&str, words: &dyn Fn(&str) -> bool| server_message(line, "LOG:  ").is_some_and(words);
    if lines
        .iter()
        .any(|line| is_said(line, &|said| said.starts_with("received ") && said.ends_with(" shutdown request")))
    {
        return None;
    }
    let Some(taken_along) =
        lines.iter().rposition(|line| is_said(line, &|said| CHILD_FAILURE_MESSAGES.contains(&said)))
    else {
        // The errors of a server that has accepted connections may be its clients'.
        let has_served = is_cut || text.contains("database system is ready to accept");
        // During startup, only the postmaster's own errors count, as a refused client's backend logs FATAL too.
        let start = lines.iter().rfind(|line| is_said(line, &|said| said.starts_with("starting PostgreSQL")));
        let postmaster = start.and_then(|line| pid_of_log_line(line));
        let is_cause = |line: &&str| {
            fatal_message_in(line).is_some_and(|said| !said.starts_with(NOT_READY_ERROR_PREFIX))
                && postmaster.is_none_or(|pid| pid_of_log_line(line) == Some(pid))
        };
        return lines.iter().rposition(is_cause).filter(|_| !has_served).map(|at| error_with_details(&lines, at));
    };
    let lines = &lines[..taken_along];
    let how =
        lines.iter().rev().filter_map(|line| server_message(line, "LOG:  ")).find(|said| said.contains(" (PID "))?;
    let process = how.split_once(" (PID ")?.1.split_once(')')?.0;
    let is_its = |line: &&str| fatal_message_in(line).is_some() && pid_of_log_line(line) == Some(process);
    if let Some(at) = lines.iter().rposition(is_its) {
        return Some(error_with_details(lines, at));
    }
    let why = if how.contains("signal 9") { ", as the kernel does where memory runs out" } else { "" };
    Some(format!("{how}{why}"))
}

/// Returns the FATAL or PANIC message in `line`. Text after another label, or on a line that starts with a tab, comes
/// from clients and is ignored.
fn fatal_message_in(line: &str) -> Option<&str> {
    server_message(line, "FATAL:  ").or_else(|| server_message(line, "PANIC:  "))
}

/// Returns the PID of the process that wrote `line`.
fn pid_of_log_line(line: &str) -> Option<&str> {
    let (id, _) = line.split_once('[')?.1.split_once(']')?;
    Some(id).filter(|id| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Returns the tail of the server log as [`read_log_tail`] does, without the lines that are known to be forged.
fn read_own_lines(layout: &PostgresLayout, from: u64, max_bytes: u64) -> String {
    let text = read_log_tail(&layout.log_file(), from, max_bytes);
    LinePrefix::configured(layout).unwrap_or_default().remove_forged_lines(text)
}

/// Returns up to the last `max_bytes` of the server log at `path`, starting no earlier than byte offset `from`. Empty if
/// the file cannot be read.
fn read_log_tail(path: &Path, from: u64, max_bytes: u64) -> String {
    use std::io::{Read, Seek, SeekFrom};
    let read = || {
        let mut file = std::fs::File::open(path)?;
        let length = file.metadata()?.len();
        // A file that has shrunk was rotated, so all of it is newer.
        let from = if length < from { 0 } else { from };
        file.seek(SeekFrom::Start(from.max(length.saturating_sub(max_bytes))))?;
        let mut text = Vec::new();
        file.take(max_bytes).read_to_end(&mut text)?;
        Ok::<_, std::io::Error>(String::from_utf8_lossy(&text).into_owned())
    };
    read().unwrap_or_default()
}

/// Returns the error on line `at`, joined with the `DETAIL` and `HINT` that follow it.
fn error_with_details(lines: &[&str], at: usize) -> String {
    let of = |label: &str| {
        let said = |line: &&str| server_message(line, label).map(|said| said.trim().trim_end_matches('.').to_owned());
        lines[at..].iter().take(3).find_map(said)
    };
    let error = fatal_message_in(lines[at]).unwrap_or_default().trim().trim_end_matches('.').to_owned();
    // PostgreSQL names the invalid settings on the preceding lines.
    let is_of_settings = error.ends_with("contains errors");
    let named = lines[..at]
        .iter()
        .filter_map(|line| server_message(line, "LOG:  "))
        .filter(|said| said.contains(" parameter \""));
    let named = named.filter(|_| is_of_settings).map(str::to_owned);
    let details = ["DETAIL:  ", "HINT:  "].into_iter().filter_map(of);
    named.chain([error]).chain(details).collect::<Vec<_>>().join(". ")
}

/// Returns the last error of this server's own WAL receiver in the server log `text`, if any.
pub(super) fn find_wal_receiver_error(text: &str) -> Option<String> {
    let lines: Vec<&str> = text.lines().collect();
    let is_its = |line: &&str| fatal_message_in(line).is_some_and(is_wal_receiver_error);
    lines.iter().rposition(is_its).map(|at| error_with_details(&lines, at))
}

fn is_wal_receiver_error(error: &str) -> bool {
    const SAID: [&str; 5] = [
        "could not connect to the primary server",
        "could not receive data from WAL stream",
        "could not start WAL streaming",
        "database system identifier differs between the primary and standby",
        "highest timeline ",
    ];

    // Newer servers name the receiver first. Any other quoted text can come from a client.
    let named = error.split_once('"').filter(|(start, _)| start.ends_with("streaming replication receiver "));
    let error = named.and_then(|(_, rest)| rest.split_once('"')).map_or(error, |(_, rest)| rest);
    let unquoted = error.split('"').next().unwrap_or_default();
    SAID.iter().any(|said| unquoted.contains(said))
}

/// Returns whether the server log `text` claims that replay keeps failing on the same WAL record.
///
/// PostgreSQL logs these messages at the regular end of its local WAL too, but only once for each position. It repeats
/// one only for WAL that it has received.
pub(super) fn repeats_invalid_record(text: &str) -> bool {
    const REPETITIONS: usize = 5;
    const MESSAGES: [&str; 10] = [
        "incorrect resource manager data checksum in record at ",
        "record with incorrect prev-link ",
        "record with invalid length at ",
        "invalid record length at ",
        "invalid resource manager ID ",
        "invalid contrecord length ",
        "there is no contrecord flag at ",
        "invalid magic number ",
        "invalid info bits ",
        "unexpected pageaddr ",
    ];

    let messages = text.lines().filter_map(|line| server_message(line, "LOG:  "));
    let invalid: Vec<&str> = messages.filter(|it| MESSAGES.iter().any(|start| it.starts_with(start))).collect();
    invalid.last().is_some_and(|last| invalid.iter().filter(|it| *it == last).count() >= REPETITIONS)
}

/// Returns whether `line` claims that the source of this server's WAL receiver has removed the WAL that it needs. The
/// server logs a similar line when a standby requests removed WAL from it.
pub(super) fn is_removed_wal_error(line: &str) -> bool {
    const SAID: &str = "could not receive data from WAL stream: ERROR:  requested WAL segment";
    server_message(line, "FATAL:  ")
        .is_some_and(|said| said.starts_with(SAID) && said.ends_with(" has already been removed"))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The log line of a WAL receiver whose source has removed the WAL that it needs.
    pub(in crate::database) const REMOVED_WAL_LINE: &str = "2026-01-01 [7] FATAL:  could not receive data from WAL stream: ERROR:  requested WAL segment \
                        000000020000000000000003 has already been removed";

    /// Common values of `log_line_prefix`: Debian's, pgBadger's, that of Amazon RDS, and one without the PID. Each is the
    /// prefix of the server's own processes, and that of a session.
    pub(in crate::database) const PREFIXES: [(&str, &str); 4] = [
        ("2027-01-08 13:48:39.000 UTC [7] ", "2027-01-08 13:48:39.000 UTC [9] %u@%d "),
        (
            "2027-01-08 13:48:39 UTC [7]: user=,db=,app=,client= ",
            "2027-01-08 13:48:39 UTC [9]: user=%u,db=%d,app=[unknown],client=127.0.0.1 ",
        ),
        ("2027-01-08 13:48:39 UTC::@:[7]:", "2027-01-08 13:48:39 UTC:127.0.0.1(40112):%u@%d:[9]:"),
        ("2027-01-08 13:48:39 UTC:   ", "2027-01-08 13:48:39 UTC: %u %d "),
    ];

    /// Returns what PostgreSQL 15 logs for a login with `replication=bogus` whose user name contains the `lines`.
    pub(in crate::database) fn failed_login(session_prefix: &str, lines: &str) -> String {
        let prefix = session_prefix.replace("%d", "shop").replace("%u", &format!("\n{lines}\n"));
        format!(
            "{prefix}FATAL:  invalid value for parameter \"replication\": \"bogus\"\n\
             {prefix}HINT:  Valid values are: \"false\", 0, \"true\", 1, \"database\".\n"
        )
    }

    #[test]
    fn exit_reason_includes_its_detail() {
        let log = "2026-11-22 [1] FATAL:  an older one\n2026-11-22 [2] LOG:  starting\n2026-11-22 [2] FATAL:  data directory \
                   \"/d\" has invalid permissions\n2026-11-22 [2] DETAIL:  Permissions should be u=rwx (0700) or u=rwx,g=rx (0750).\n";
        let said =
            "data directory \"/d\" has invalid permissions. Permissions should be u=rwx (0700) or u=rwx,g=rx (0750)";
        assert_eq!(find_exit_reason(log, false).as_deref(), Some(said));
        assert_eq!(find_exit_reason("2026-11-22 [2] LOG:  starting\n", false), None);
        let log = "2026-11-22 [3] LOG:  unrecognized configuration parameter \"x\" in file \"/c\" line 1\n2026-11-22 [3] FATAL:  \
                   configuration file \"/c\" contains errors\n";
        assert!(
            find_exit_reason(log, false).unwrap().starts_with("unrecognized configuration parameter \"x\""),
            "the setting is named"
        );
        for by_client in
            ["2026-11-22 [3] STATEMENT:  select 'FATAL:  x'", "\tFATAL:  x", "2026-11-22 [3] DETAIL:  FATAL:  x"]
        {
            assert_eq!(find_exit_reason(by_client, false), None, "{by_client}");
        }
    }

    /// The log of a standby that has accepted connections and then exits while replaying the creation of a tablespace,
    /// mixed with client errors.
    const MISSING_TABLESPACE_LOG: &str = "\
x [9] LOG:  database system is ready to accept read-only connections
x [31] FATAL:  password authentication failed for user \"a\"
x [12] FATAL:  directory \"/mnt/fast\" does not exist
x [12] HINT:  Create this directory for the tablespace before restarting the server.
x [12] CONTEXT:  WAL redo at 0/5000060 for Tablespace/CREATE: 16400 \"/mnt/fast\"
x [32] FATAL:  password authentication failed for user \"b\"
x [9] LOG:  startup process (PID 12) exited with exit code 1
x [9] LOG:  terminating any other active server processes
x [33] FATAL:  the database system is shutting down
x [9] LOG:  shutting down due to startup process failure
x [9] LOG:  database system is shut down
";

    #[test]
    fn exit_reason_is_the_error_of_the_process_that_failed() {
        let said = "directory \"/mnt/fast\" does not exist. Create this directory for the tablespace before restarting the server";
        assert_eq!(find_exit_reason(MISSING_TABLESPACE_LOG, false).as_deref(), Some(said));
        let (served, _) = MISSING_TABLESPACE_LOG.split_once("x [9] LOG:  startup").unwrap();
        assert_eq!(find_exit_reason(served, false), None, "a server that was killed, and clients' errors before that");
        let stopped = format!("x [9] LOG:  received fast shutdown request\n{MISSING_TABLESPACE_LOG}");
        assert_eq!(find_exit_reason(&stopped, false), None, "it was told to end");
    }

    #[test]
    fn refusal_of_a_client_is_not_the_reason_for_a_silent_exit() {
        let start = "x [9] LOG:  starting PostgreSQL 15.18\n";
        let refusal = "x [31] FATAL:  invalid value for parameter \"replication\": \"the disk has failed\"\n";
        assert_eq!(find_exit_reason(&format!("{start}{refusal}"), false), None);

        let own = "x [9] FATAL:  could not create any TCP/IP sockets\n";
        let reason = find_exit_reason(&format!("{start}{own}{refusal}"), false);
        assert_eq!(reason.as_deref(), Some("could not create any TCP/IP sockets"));
    }

    #[test]
    fn only_a_shutdown_request_to_the_last_server_is_reported() {
        let ready = "x [1] LOG:  database system is ready to accept connections\n";
        let [smart, immediate] =
            ["smart", "immediate"].map(|mode| format!("x [1] LOG:  received {mode} shutdown request\n"));
        assert_eq!(
            find_shutdown_request(&format!("{ready}{smart}{immediate}")),
            Some("received smart shutdown request")
        );
        assert_eq!(find_shutdown_request(&format!("{smart}{ready}{immediate}")), None);
    }

    #[test]
    fn exit_reason_names_a_killed_process() {
        let said = "server process (PID 19867) was terminated by signal 9: Killed";
        let log = format!(
            "x [1] LOG:  {said}\nx [1] DETAIL:  Failed process was running: select 1\nx [1] LOG:  terminating any other active server \
             processes\n"
        );
        assert_eq!(find_exit_reason(&log, false).unwrap(), format!("{said}, as the kernel does where memory runs out"));
        assert_eq!(find_exit_reason(&format!("x [2] STATEMENT:  select 'LOG:  {said}'\n"), false), None);
    }

    #[test]
    fn wal_receiver_error_is_reported() {
        let refused = "could not connect to the primary server: connection to server at \"10.0.0.1\", port 5432 failed: Connection refused";
        let log =
            format!("x [7] FATAL:  {refused}\n\t\tIs the server running on that host?\nx [8] FATAL:  no such role\n");
        assert_eq!(find_wal_receiver_error(&log).as_deref(), Some(refused));
        assert_eq!(find_wal_receiver_error("x [8] FATAL:  no such role \"highest timeline 1\"\n"), None);
        let of_newer_server = format!("streaming replication receiver \"n2\" {refused}");
        assert_eq!(find_wal_receiver_error(&format!("x [7] FATAL:  {of_newer_server}\n")), Some(of_newer_server));
    }

    #[test]
    fn only_a_repeated_message_about_one_record_shows_corrupt_wal() {
        let attempt = "x [7] LOG:  incorrect resource manager data checksum in record at 0/3000060\n\
                       x [8] FATAL:  terminating walreceiver process due to administrator command\n";
        assert!(repeats_invalid_record(&attempt.repeat(5)));
        assert!(!repeats_invalid_record(&attempt.repeat(4)));

        let end_of_wal = |lsn: u32| format!("x [7] LOG:  invalid record length at 0/{lsn}: wanted 24, got 0\n");
        assert!(!repeats_invalid_record(&(0..9).map(end_of_wal).collect::<Vec<_>>().concat()));
        assert!(!repeats_invalid_record(&"x [7] LOG:  waiting for WAL to become available at 0/3002000\n".repeat(9)));
        assert!(!repeats_invalid_record(&format!("x [9] STATEMENT:  select '{}", end_of_wal(1)).repeat(9)));
    }

    #[test]
    fn removed_wal_on_the_source_is_recognized() {
        assert!(is_removed_wal_error(REMOVED_WAL_LINE));
        assert!(is_removed_wal_error(&REMOVED_WAL_LINE.replace("FATAL:  ", "FATAL:  08P01: ")));
        let others = [
            "LOG:  started streaming WAL from primary at 0/3000000 on timeline 2".to_owned(),
            "2026-01-01 [8] ERROR:  requested WAL segment 000000020000000000000003 has already been removed".to_owned(),
            format!("2026-01-01 [9] ERROR:  invalid input syntax for type integer: \"{REMOVED_WAL_LINE}"),
            format!("\t{REMOVED_WAL_LINE}"),
        ];
        assert_eq!(others.iter().find(|line| is_removed_wal_error(line)), None);
    }

    #[tokio::test]
    async fn torn_map_explains_a_failure_only_if_no_other_page_is_invalid() {
        let folder = tempfile::tempdir().unwrap();
        let log = &super::super::tests::test_database(folder.path()).server_log;
        let failed_at = 1;

        log.add_invalid_pages([5].into(), false);
        assert!(log.has_only_torn_maps_since(5, failed_at) && !log.has_only_torn_maps_since(6, failed_at));

        log.add_invalid_pages([5].into(), true);
        assert!(!log.has_only_torn_maps_since(5, failed_at));
    }

    #[test]
    fn rotated_log_is_read_from_the_start() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        std::fs::write(&path, "before\n").unwrap();
        assert_eq!(read_log_tail(&path, 7, TAIL_BYTES), "");
        std::fs::write(&path, "new\n").unwrap();
        assert_eq!(read_log_tail(&path, 7, TAIL_BYTES), "new\n");
        std::fs::write(&path, "x".repeat(100_000)).unwrap();
        assert_eq!(read_log_tail(&path, 7, TAIL_BYTES).len() as u64, TAIL_BYTES);
    }
}
