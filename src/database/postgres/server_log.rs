//! Tails PostgreSQL's server log for events that no query can report.
//!
//! PostgreSQL writes `%u` and `%d` of `log_line_prefix` unescaped, even if the login fails, and at their full length if
//! it refuses the startup packet. Anybody who reaches the port can then add any lines to the log, but cannot change or
//! remove one. No rule can tell such a line from a real one, so a line alone must never be the reason for a repair.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;

use hasup_base::sys::rotate::rotate;
use hasup_base::types::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

use crate::pages::SuspectPage;

/// Maximum number of bytes of the server log that are read at once. The rest is read by the next call.
const MAX_READ_BYTES: u64 = 1 << 20;
/// Maximum number of unreadable pages that are remembered until they are examined.
pub const MAX_SUSPECT_PAGES: usize = 64;
/// The lines for the `postgresql.conf` of a new database, with which the log names the user and the database of a
/// session. This is Debian's format.
pub(crate) const LINE_PREFIX_SETTING: &str =
    "\n# The log names the user and the database of each session.\nlog_line_prefix = '%m [%p] %q%u@%d '\n";
/// The greatest distance in bytes between a label in a user's name and the `@` after that name in the default line
/// prefix, if PostgreSQL has cut the name off after 63 bytes.
const NAME_REACH: usize = 65;

/// The reason why PostgreSQL refused to stream WAL to a receiver that uses a replication slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WalStreamRefusal {
    /// The receiver has WAL on `timeline` that is not in this server's history: the part after `fork`, or all of it.
    Ahead {
        timeline: Timeline,
        /// The LSN at which this server's history left the timeline.
        fork: Option<Lsn>,
    },
    /// The WAL that the receiver needs has been removed.
    WalRemoved,
}

/// Reads the lines that PostgreSQL appends to its server log after the reader is created.
#[derive(Debug)]
pub struct ServerLogReader {
    path: PathBuf,
    offset: u64,
    /// The start of an incomplete last line.
    partial_line: Vec<u8>,
    /// The refusal in the latest `ERROR` line. The slot name follows in a `STATEMENT` line.
    refusal: Option<WalStreamRefusal>,
    /// The refused WAL receivers, by slot name.
    refused: BTreeMap<String, WalStreamRefusal>,
    suspect_pages: BTreeSet<SuspectPage>,
    /// The OIDs of the databases with a torn free space map or visibility map.
    torn_maps: BTreeSet<u32>,
}

impl ServerLogReader {
    /// Creates a reader that skips the existing contents of the server log.
    pub fn at_end(path: PathBuf) -> Self {
        let at = std::fs::metadata(&path).map_or(0, |metadata| metadata.len());
        Self {
            path,
            offset: at,
            partial_line: Vec::new(),
            refusal: None,
            refused: BTreeMap::new(),
            suspect_pages: BTreeSet::new(),
            torn_maps: BTreeSet::new(),
        }
    }

    /// Returns how many commits had their wait for a synchronous standby cancelled since the last call. Such a commit
    /// may exist only on this node, although its client got a response. Terminated connections are not counted, as
    /// their clients know that the outcome is unknown.
    ///
    /// # Errors
    /// Fails if the server log cannot be read. A missing file is not an error.
    pub fn cancelled_waits(&mut self) -> io::Result<u64> {
        let bytes = self.read()?;
        self.partial_line.extend_from_slice(&bytes);
        let Some(end) = self.partial_line.iter().rposition(|byte| *byte == b'\n') else {
            // No relevant line is this long.
            if self.partial_line.len() as u64 > MAX_READ_BYTES {
                self.partial_line.clear();
            }
            return Ok(0);
        };
        let whole: Vec<u8> = self.partial_line.drain(..=end).collect();
        let text = String::from_utf8_lossy(&whole);
        for (start, line) in lines_with_offsets(&text) {
            self.record_refusal(line.trim_end_matches(['\r', '\n']), &text[start..]);
        }
        let room = MAX_SUSPECT_PAGES.saturating_sub(self.suspect_pages.len());
        self.suspect_pages.extend(text.lines().filter_map(SuspectPage::from_log_line).take(room));
        self.torn_maps.extend(text.lines().filter_map(SuspectPage::database_of_torn_map));
        Ok(text.lines().filter(|line| is_cancelled_wait(line)).count() as u64)
    }

    /// Returns and clears the refused WAL receivers found in the server log so far, by slot name.
    pub fn take_refused(&mut self) -> BTreeMap<String, WalStreamRefusal> {
        std::mem::take(&mut self.refused)
    }

    /// Returns and clears the pages that PostgreSQL could not read, as found in the server log so far.
    pub fn take_suspect_pages(&mut self) -> BTreeSet<SuspectPage> {
        std::mem::take(&mut self.suspect_pages)
    }

    /// Returns and clears the OIDs of the databases in which PostgreSQL has met a torn free space map or visibility map.
    pub fn take_torn_maps(&mut self) -> BTreeSet<u32> {
        std::mem::take(&mut self.torn_maps)
    }

    /// Reads one `line`, with which `rest_of_log` starts. The lines of an entry follow each other directly.
    fn record_refusal(&mut self, line: &str, rest_of_log: &str) {
        if let Some(said) = server_message(line, "ERROR:  ") {
            // The two lines of a refusal do not fit into one name, so an imitation starts in the user's name.
            let is_in_name = find_label(line).is_some_and(|label| has_separator_after(rest_of_log, label));
            self.refusal = parse_refusal(said).filter(|_| !is_in_name);
        } else if let (Some(WalStreamRefusal::Ahead { fork, .. }), Some(said)) =
            (&mut self.refusal, server_message(line, "DETAIL:  "))
        {
            *fork = said.trim_end_matches('.').rsplit(' ').next().and_then(|lsn| lsn.parse().ok());
        } else if let Some(said) = server_message(line, "STATEMENT:  ") {
            let slot = said.strip_prefix("START_REPLICATION SLOT \"").and_then(|rest| rest.split('"').next());
            self.refused.extend(slot.map(str::to_owned).zip(self.refusal.take()));
        } else if !line.contains("LOCATION:  ") {
            self.refusal = None;
        }
    }

    /// Rotates the server log if it exceeds `bytes_max` bytes. Returns the number of cancelled waits in the lines not
    /// yet read, as [`Self::cancelled_waits`] does.
    ///
    /// # Errors
    /// Fails if the log could not be rotated.
    pub fn rotate(&mut self, bytes_max: u64) -> io::Result<u64> {
        let path = self.path.clone();
        let mut count = Ok(0);
        if rotate(&path, bytes_max, || count = self.read_to_end())? {
            // Reset explicitly: the new file may reach the old length before the next read.
            self.offset = 0;
            self.partial_line.clear();
        }
        count
    }

    /// Reads to the end of the server log and returns the number of cancelled waits found.
    fn read_to_end(&mut self) -> io::Result<u64> {
        let mut count = 0;
        loop {
            let before = self.offset;
            count += self.cancelled_waits()?;
            if self.offset == before {
                return Ok(count);
            }
        }
    }

    fn read(&mut self) -> io::Result<Vec<u8>> {
        let mut file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            other => other?,
        };
        if file.metadata()?.len() < self.offset {
            // The file was truncated or replaced.
            self.offset = 0;
            self.partial_line.clear();
        }
        file.seek(SeekFrom::Start(self.offset))?;
        let mut bytes = Vec::new();
        self.offset += file.take(MAX_READ_BYTES).read_to_end(&mut bytes)? as u64;
        Ok(bytes)
    }
}

/// Parses an error message that refuses a WAL receiver, such as `requested starting point 0/5000000 on timeline 2 is
/// not in this server's history`.
fn parse_refusal(said: &str) -> Option<WalStreamRefusal> {
    if said.starts_with("requested WAL segment ") && said.ends_with(" has already been removed") {
        return Some(WalStreamRefusal::WalRemoved);
    }
    let asked = said.strip_prefix("requested ")?.strip_suffix(" is not in this server's history")?;
    let (_, timeline) = asked.rsplit_once("timeline ")?;
    Some(WalStreamRefusal::Ahead { timeline: Timeline(timeline.parse().ok()?), fork: None })
}

/// Returns whether `line` reports a cancelled synchronous commit wait, such as `2026-01-01 12:00:00.000 UTC [42]
/// WARNING:  canceling wait for synchronous replication due to user request`.
fn is_cancelled_wait(line: &str) -> bool {
    server_message(line, "WARNING:  ") == Some("canceling wait for synchronous replication due to user request")
}

/// Returns the server's own message after `label`, such as `FATAL:  `, in a server log line. Client-supplied text,
/// which follows `STATEMENT:` or is in lines that start with a tab, does not match.
pub fn server_message<'a>(line: &'a str, label: &str) -> Option<&'a str> {
    let (before, said) = line.split_once(label)?;
    let is_own =
        !before.starts_with('\t') && !["STATEMENT:", "LOG:", "ERROR:"].iter().any(|word| before.contains(word));
    // With `log_error_verbosity = verbose`, the five-character SQLSTATE comes first.
    let said = said.split_at_checked(7).filter(|(code, _)| code.ends_with(": ")).map_or(said, |(_, said)| said);
    is_own.then_some(said)
}

/// Returns the lines of `text`, each with its line break and its offset in bytes.
fn lines_with_offsets(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.split_inclusive('\n').scan(0, |next, line| Some((std::mem::replace(next, *next + line.len()), line)))
}

/// Returns the offset of the first label in `line`, such as `FATAL:  `.
fn find_label(line: &str) -> Option<usize> {
    let (before, _) = line.split_once(":  ")?;
    Some(before.trim_end_matches(|c: char| c.is_ascii_uppercase()).len())
}

fn has_separator_after(text: &str, offset: usize) -> bool {
    text.as_bytes()[offset..].iter().take(NAME_REACH).any(|byte| *byte == b'@')
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const LINE: &str =
        "2026-01-01 12:00:00.000 UTC [42] WARNING:  canceling wait for synchronous replication due to user request\n";

    #[test]
    fn only_new_complete_server_messages_are_counted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let mut file = File::create(&path).unwrap();
        file.write_all(LINE.as_bytes()).unwrap();
        let mut reader = ServerLogReader::at_end(path.clone());
        assert_eq!(reader.cancelled_waits().unwrap(), 0, "existing lines are not counted");
        let (begin, end) = LINE.split_at(60);
        file.write_all(begin.as_bytes()).unwrap();
        assert_eq!(reader.cancelled_waits().unwrap(), 0);
        file.write_all(format!("{end}\tDETAIL:  The transaction has already committed locally\n{LINE}").as_bytes())
            .unwrap();
        file.write_all(format!("x [1] STATEMENT:  select '{}'\n", LINE.trim_end()).as_bytes()).unwrap();
        assert_eq!(reader.cancelled_waits().unwrap(), 2);
        assert_eq!(reader.cancelled_waits().unwrap(), 0);
        std::fs::write(&path, LINE).unwrap();
        assert_eq!(reader.cancelled_waits().unwrap(), 1, "a log that was replaced is read from its beginning");
        std::fs::remove_file(&path).unwrap();
        assert_eq!(reader.cancelled_waits().unwrap(), 0);
    }

    const PREFIX: &str = "2026-01-01 12:00:00.000 UTC [42] ";

    /// Returns the entry of a failed login with these names.
    fn failed_login(user: &str, database: &str) -> String {
        assert!(user.len() <= 63 && database.len() <= 63, "PostgreSQL would cut off {user:?} or {database:?}");
        format!("{PREFIX}{user}@{database} FATAL:  the database system is starting up, and accepts no clients yet\n")
    }

    #[test]
    fn short_names_of_a_failed_login_cannot_imitate_the_events_of_a_session() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let mut reader = ServerLogReader::at_end(path.clone());

        let error = "ERROR:  requested timeline 3 is not in this server's history\n";
        let statement = |slot: &str| format!("STATEMENT:  START_REPLICATION SLOT \"{slot}\" 0/5000000\n");
        let log = [
            failed_login(error, &statement("in_one_login")),
            failed_login("a", error),
            failed_login("a", &statement("in_two_logins")),
            failed_login("a", "WARNING:  canceling wait for synchronous replication\n"),
            format!("{PREFIX}copy@[unknown] {error}{PREFIX}copy@[unknown] {}", statement("real")),
            LINE.replace("[42] ", "[42] app@shop "),
        ];
        std::fs::write(&path, log.concat()).unwrap();

        assert_eq!(reader.cancelled_waits().unwrap(), 1);
        assert_eq!(reader.take_refused().into_keys().collect::<Vec<_>>(), ["real"]);
    }

    #[test]
    fn refused_wal_receiver_is_identified_by_its_slot() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        std::fs::write(&path, "").unwrap();
        let mut reader = ServerLogReader::at_end(path.clone());
        let statement =
            |slot: &str| format!("x [1] STATEMENT:  START_REPLICATION SLOT \"{slot}\" 0/5000000 TIMELINE 2\n");
        let history = "is not in this server's history";
        let log = [
            format!("x [1] ERROR:  requested starting point 0/5000000 on timeline 2 {history}\n"),
            "x [1] DETAIL:  This server's history forked from timeline 2 at 0/4FFF0A8.\n".to_owned(),
            statement("a"),
            format!("x [1] ERROR:  requested timeline 3 {history}\n") + &statement("b"),
            "x [1] ERROR:  requested WAL segment 000000020000000000000003 has already been removed\n".to_owned(),
            statement("c"),
            "x [1] ERROR:  replication slot \"d\" is active for PID 7\n".to_owned() + &statement("d"),
            // A standby of the cluster, which uses no slot.
            format!(
                "x [1] ERROR:  requested timeline 3 {history}\nx [1] STATEMENT:  START_REPLICATION 0/5000000 TIMELINE 3\n"
            ),
            statement("e"),
        ];
        std::fs::write(&path, log.concat()).unwrap();
        assert_eq!(reader.cancelled_waits().unwrap(), 0);
        let ahead =
            |timeline, fork: Option<u64>| WalStreamRefusal::Ahead { timeline: Timeline(timeline), fork: fork.map(Lsn) };
        let found: Vec<_> = reader.take_refused().into_iter().collect();
        let of = |slot: &str, refused| (slot.to_owned(), refused);
        assert_eq!(
            found,
            [of("a", ahead(2, Some(0x4FF_F0A8))), of("b", ahead(3, None)), of("c", WalStreamRefusal::WalRemoved)]
        );
        assert!(reader.take_refused().is_empty());
    }

    #[test]
    fn no_line_goes_uncounted_when_the_log_is_rotated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let mut file = File::options().create(true).append(true).open(&path).unwrap();
        let mut reader = ServerLogReader::at_end(path);
        let lines = 3 * usize::try_from(MAX_READ_BYTES).unwrap() / LINE.len();
        file.write_all(LINE.repeat(lines).as_bytes()).unwrap();
        assert_eq!(reader.rotate(1 << 20).unwrap(), lines as u64);
        file.write_all(LINE.repeat(lines / 2).as_bytes()).unwrap();
        assert_eq!(reader.rotate(10 << 20).unwrap(), 0, "it is short");
        assert_eq!(reader.read_to_end().unwrap(), (lines / 2) as u64);
    }
}
