//! Tails PostgreSQL's server log for events that no query can report.
//!
//! Under some [line prefixes](LinePrefix), anybody who reaches the port can add lines to the log, but cannot change or
//! remove one. A line alone must therefore never be the reason for a repair, or for hiding a problem.

mod line_prefix;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use hasup_base::sys::rotate::rotate;
use hasup_base::types::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

pub use self::line_prefix::LinePrefix;
use self::line_prefix::{has_marked_line, marked_entries};
use crate::PostgresLayout;
use crate::pages::SuspectPage;

/// Maximum number of bytes of the server log that are read at once. The rest is read by the next call.
const MAX_READ_BYTES: u64 = 1 << 20;
/// Maximum number of unreadable pages that are remembered until they are examined.
pub const MAX_SUSPECT_PAGES: usize = 64;
/// The labels that PostgreSQL puts between the prefix and the text of a line.
const LABELS: [&str; 15] = [
    "DEBUG",
    "LOG",
    "INFO",
    "NOTICE",
    "WARNING",
    "ERROR",
    "FATAL",
    "PANIC",
    "DETAIL",
    "HINT",
    "QUERY",
    "CONTEXT",
    "LOCATION",
    "STATEMENT",
    "BACKTRACE",
];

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
    layout: PostgresLayout,
    offset: u64,
    /// The prefix in the configuration files when the log last grew.
    prefix: LinePrefix,
    /// Whether PostgreSQL has written a line with the marker of that prefix.
    is_marker_in_use: bool,
    /// Whether the configuration files were unreadable when the log last grew.
    is_prefix_unknown: bool,
    /// The start of an incomplete last line.
    partial_line: Vec<u8>,
    /// The refusal in the latest `ERROR` line. The slot name follows in a `STATEMENT` line.
    refusal: Option<WalStreamRefusal>,
    /// The refused WAL receivers, by slot name.
    refused: BTreeMap<String, WalStreamRefusal>,
    suspect_pages: BTreeSet<SuspectPage>,
    /// The OIDs of the databases with a torn free space map or visibility map.
    torn_maps: BTreeSet<u32>,
    /// Whether a line has named an invalid page of a table or an index.
    has_invalid_page: bool,
}

impl ServerLogReader {
    /// Creates a reader that skips the existing contents of the server log.
    pub fn at_end(layout: &PostgresLayout) -> Self {
        Self {
            layout: layout.clone(),
            offset: std::fs::metadata(layout.log_file()).map_or(0, |metadata| metadata.len()),
            prefix: LinePrefix::configured(layout).unwrap_or_default(),
            is_marker_in_use: false,
            is_prefix_unknown: false,
            partial_line: Vec::new(),
            refusal: None,
            refused: BTreeMap::new(),
            suspect_pages: BTreeSet::new(),
            torn_maps: BTreeSet::new(),
            has_invalid_page: false,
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
        let text = self.remove_forged_lines(String::from_utf8_lossy(&whole).into_owned());
        for line in text.lines() {
            self.record_refusal(line);
        }
        for suspect in text.lines().filter_map(SuspectPage::from_log_line) {
            self.has_invalid_page |= suspect.block.is_some();
            if self.suspect_pages.len() < MAX_SUSPECT_PAGES {
                self.suspect_pages.insert(suspect);
            }
        }
        self.torn_maps.extend(text.lines().filter_map(SuspectPage::database_of_torn_map));
        Ok(text.lines().filter(|line| is_cancelled_wait(line)).count() as u64)
    }

    /// Returns `text` without the lines that lack the marker, once PostgreSQL writes one. A read can end within a forged
    /// entry, so a text without any marker proves nothing.
    fn remove_forged_lines(&mut self, text: String) -> String {
        let configured = LinePrefix::configured(&self.layout);
        self.is_prefix_unknown = configured.is_none();
        if let Some(prefix) = configured.filter(|prefix| *prefix != self.prefix) {
            self.prefix = prefix;
            self.is_marker_in_use = false;
        }
        let Some(marker) = self.prefix.marker() else { return text };
        self.is_marker_in_use |= has_marked_line(&text, marker);
        if self.is_marker_in_use { marked_entries(&text, marker) } else { text }
    }

    /// Returns whether failed logins may be able to forge lines, as the line prefix allows that or cannot be read.
    /// PostgreSQL logs each change of the prefix, so the result is current after the next read.
    pub fn is_forgeable(&self) -> bool {
        self.is_prefix_unknown || self.prefix.is_forgeable()
    }

    /// Returns and clears whether the server log has named an invalid page of a table or an index.
    pub fn take_has_invalid_page(&mut self) -> bool {
        std::mem::take(&mut self.has_invalid_page)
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

    /// Reads one `line`. The lines of an entry follow each other directly.
    fn record_refusal(&mut self, line: &str) {
        if let Some(said) = server_message(line, "ERROR:  ") {
            self.refusal = parse_refusal(said);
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
        let path = self.layout.log_file();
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
        let mut file = match File::open(self.layout.log_file()) {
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

/// Returns the server's own message after `label`, such as `FATAL:  `, in a server log line. Text after another
/// label, or in a line that starts with a tab, can come from a client and does not match.
pub fn server_message<'a>(line: &'a str, label: &str) -> Option<&'a str> {
    let (before, said) = line.split_once(label)?;
    let is_own = is_prefix(before);
    // With `log_error_verbosity = verbose`, the five-character SQLSTATE comes first.
    let said = said.split_at_checked(7).filter(|(code, _)| code.ends_with(": ")).map_or(said, |(_, said)| said);
    is_own.then_some(said)
}

/// Returns whether the `start` of a log line ends before the line's message, in which clients can place any text.
fn is_prefix(start: &str) -> bool {
    let has_label = start.match_indices(":  ").any(|(at, _)| LABELS.iter().any(|it| start[..at].ends_with(it)));
    !start.starts_with('\t') && !has_label
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const LINE: &str =
        "2026-01-01 12:00:00.000 UTC [42] WARNING:  canceling wait for synchronous replication due to user request\n";

    fn empty_log(data_dir: &std::path::Path) -> PostgresLayout {
        let layout = PostgresLayout::new(data_dir);
        std::fs::create_dir(layout.config_dir()).unwrap();
        std::fs::write(layout.log_file(), "").unwrap();
        layout
    }

    #[test]
    fn only_new_complete_server_messages_are_counted() {
        let folder = tempfile::tempdir().unwrap();
        let layout = empty_log(folder.path());
        let path = layout.log_file();
        let mut file = File::create(&path).unwrap();
        file.write_all(LINE.as_bytes()).unwrap();
        let mut reader = ServerLogReader::at_end(&layout);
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

    #[test]
    fn failed_login_cannot_imitate_the_events_of_a_session() {
        let folder = tempfile::tempdir().unwrap();
        let layout = empty_log(folder.path());
        std::fs::write(layout.config_file(), "log_line_prefix = '%m %u@%d #0123456789ab [%p] '\n").unwrap();
        let mut reader = ServerLogReader::at_end(&layout);
        let append = |text: &str| {
            File::options().append(true).open(layout.log_file()).unwrap().write_all(text.as_bytes()).unwrap();
        };
        let events = |prefix: &str, slot: &str| {
            [
                "ERROR:  requested timeline 3 is not in this server's history",
                &format!("STATEMENT:  START_REPLICATION SLOT \"{slot}\" 0/5000000"),
                "WARNING:  canceling wait for synchronous replication due to user request",
                "WARNING:  invalid page in block 0 of relation base/5/16384_fsm; zeroing out page",
            ]
            .map(|message| format!("{prefix}{message}\n"))
            .concat()
        };

        append(&events("now app@shop #0123456789ab [7] ", "real"));
        assert_eq!(reader.cancelled_waits().unwrap(), 1);
        assert_eq!(reader.take_torn_maps(), [5].into());

        // The first read ends within the user's name.
        append(&format!("now \n{}", events("now app@shop #ffffffffffff [7] ", "forged")));
        assert_eq!(reader.cancelled_waits().unwrap(), 0);
        append("@shop #0123456789ab [9] FATAL:  invalid value for parameter \"replication\": \"bogus\"\n");
        assert_eq!(reader.cancelled_waits().unwrap(), 0);
        assert_eq!(reader.take_refused().into_keys().collect::<Vec<_>>(), ["real"]);
        assert!(reader.take_torn_maps().is_empty());

        std::fs::write(layout.config_file(), "log_line_prefix = '%m [%p] '\n").unwrap();
        append(LINE);
        assert_eq!(reader.cancelled_waits().unwrap(), 1, "another prefix needs no marker");

        // PostgreSQL logs the statement that sets a prefix, and applies the prefix only at a reload.
        std::fs::write(layout.config_file(), "log_line_prefix = '%u #ba9876543210 '\n").unwrap();
        append(&format!("now [7] LOG:  statement: alter system set log_line_prefix = '%u #ba9876543210 '\n{LINE}"));
        assert_eq!(reader.cancelled_waits().unwrap(), 1, "a quoted marker hides no line");
        assert!(!reader.is_forgeable());

        std::fs::write(layout.config_file(), "include 'missing.conf'\n").unwrap();
        append(LINE);
        reader.cancelled_waits().unwrap();
        assert!(reader.is_forgeable(), "an unreadable prefix is not a safe one");
    }

    #[test]
    fn value_that_a_message_quotes_is_no_message() {
        let (_, warning) = LINE.trim_end().split_once("] ").unwrap();
        for label in LABELS {
            let line = format!("now [9] {label}:  invalid value for parameter \"replication\": \"{warning}");
            assert!(!is_cancelled_wait(&line), "{line}");
        }
        assert!(is_cancelled_wait(&format!("13:48:39 UTC:   {warning}")));
    }

    #[test]
    fn refused_wal_receiver_is_identified_by_its_slot() {
        let folder = tempfile::tempdir().unwrap();
        let layout = empty_log(folder.path());
        let path = layout.log_file();
        let mut reader = ServerLogReader::at_end(&layout);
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
        let layout = empty_log(folder.path());
        let path = layout.log_file();
        let mut file = File::options().create(true).append(true).open(&path).unwrap();
        let mut reader = ServerLogReader::at_end(&layout);
        let lines = 3 * usize::try_from(MAX_READ_BYTES).unwrap() / LINE.len();
        file.write_all(LINE.repeat(lines).as_bytes()).unwrap();
        assert_eq!(reader.rotate(1 << 20).unwrap(), lines as u64);
        file.write_all(LINE.repeat(lines / 2).as_bytes()).unwrap();
        assert_eq!(reader.rotate(10 << 20).unwrap(), 0, "it is short");
        assert_eq!(reader.read_to_end().unwrap(), (lines / 2) as u64);
    }
}
