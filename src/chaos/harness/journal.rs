//! Client journals: what a test client observed, one line per request, and the write gaps derived from them.
//!
//! A journal is a text file that only the client process appends to and fsyncs. Verdicts rely on journals and the
//! nodes' tables, never on what hasup reports about itself. Timestamps are nanoseconds of the boot-time clock, so
//! journals from the same machine are comparable.
//!
//! ```text
//! row  <sent> <answered> <key> <node> <timeline|-> <ok|failed|unknown> [detail]
//! look <sent> <answered> <node> <writable|read_only|refused|unreachable> [detail]
//! poll <sent> <answered> <node> <HTTP status|-> [state and timeline of the node's PostgreSQL]
//! ```
//!
//! Other line types are described in [`consul`], [`lists`], [`served`], [`store`] and [`uploads`].

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use hasup_base::types::{BootTime, Timeline};
use serde::Serialize;

pub mod consul;
pub mod lists;
pub mod served;
pub mod store;
pub mod uploads;

pub use served::{AddressResponse, ServiceUptimeEntry};

/// The time interval from sending a request to its response. The request took effect, if at all, within it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct RequestInterval {
    /// When the request was sent.
    pub sent: BootTime,
    /// When the response arrived or the client gave up.
    pub answered: BootTime,
}

impl RequestInterval {
    /// Returns whether this interval ends before `later` starts. Only then is the order of two requests proven.
    #[must_use]
    pub fn is_before(&self, later: &Self) -> bool {
        self.answered < later.sent
    }
}

/// The outcome of a write, as far as the client can know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WriteOutcome {
    /// The write was acknowledged and must not be lost.
    Ok,
    /// The write definitely did not happen.
    Failed,
    /// The write was sent without a conclusive response, so it may or may not have happened.
    Unknown,
}

/// The result of probing whether a node accepts writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Writability {
    /// The node accepts writes.
    Writable,
    /// The node responds but is read-only.
    ReadOnly,
    /// PostgreSQL returned an error, or the connection was refused.
    Refused,
    /// The node did not respond in time.
    Unreachable,
}

/// A journal entry for one attempt to insert a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowInsert {
    pub span: RequestInterval,
    /// The row's unique key.
    pub key: String,
    /// The node that the insert was sent to.
    pub node: String,
    /// The timeline on which the node wrote the row. Only acknowledged rows have one.
    pub timeline: Option<Timeline>,
    pub outcome: WriteOutcome,
    /// The error message, if any.
    pub detail: String,
}

/// A journal entry for one probe of whether a node accepts writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WritabilityProbe {
    pub span: RequestInterval,
    pub node: String,
    pub result: Writability,
    /// The error message, if any.
    pub detail: String,
}

/// A journal entry for one request to a role endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoleEndpointPollEntry {
    pub span: RequestInterval,
    pub node: String,
    /// The HTTP status, or `None` if there was no response.
    pub status: Option<u16>,
    /// The state of the node's PostgreSQL, and its timeline if it has one, as given in the response.
    pub detail: String,
}

/// One line of a client journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JournalLine {
    /// A row insert.
    Row(RowInsert),
    /// A probe of whether a node accepts writes.
    Probe(WritabilityProbe),
    /// A request to a role endpoint.
    Poll(RoleEndpointPollEntry),
    /// A list-append transaction.
    Transaction(lists::ListTransaction),
    /// A read of the newest lists of the list-append workload on one node.
    Read(lists::ListsReadEntry),
    /// A request to the key-value store.
    Call(store::KvCall),
    /// An interval in which a lock was held.
    Hold(store::LockHold),
    /// An observation at one of Consul's agents.
    Agent(consul::AgentEntry),
    /// An interval in which the active-only service ran.
    Served(ServiceUptimeEntry),
    /// A probe of the virtual IP address that a node answered.
    AddressResponse(AddressResponse),
    /// An operation on an uploaded file.
    Upload(uploads::UploadEntry),
}

/// A journal line could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {number} of the journal is damaged (`{text}`): no verdict can be drawn from it. Run the schedule again")]
pub struct JournalError {
    /// The line number, starting at 1.
    pub number: usize,
    /// The text of the line, truncated.
    pub text: String,
}

/// The parsed entries of one or more client journals, grouped by type.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Journal {
    /// Row inserts, sorted by response time.
    pub rows: Vec<RowInsert>,
    /// Writability probes, sorted by response time.
    pub probes: Vec<WritabilityProbe>,
    /// Requests to role endpoints, sorted by response time.
    pub polls: Vec<RoleEndpointPollEntry>,
    /// List-append transactions, sorted by response time.
    pub transactions: Vec<lists::ListTransaction>,
    /// Reads of the lists, sorted by response time.
    pub reads: Vec<lists::ListsReadEntry>,
    /// Requests to the key-value store, sorted by response time.
    pub calls: Vec<store::KvCall>,
    /// Intervals in which locks were held, sorted by end time.
    pub holds: Vec<store::LockHold>,
    /// Observations at Consul's agents, sorted by response time.
    pub agents: Vec<consul::AgentEntry>,
    /// Intervals in which the active-only service ran, sorted by end time.
    pub served: Vec<ServiceUptimeEntry>,
    /// Answered probes of the virtual IP address, sorted by response time.
    pub address_responses: Vec<AddressResponse>,
    /// Operations on uploaded files, sorted by completion time.
    pub uploads: Vec<uploads::UploadEntry>,
}

/// A write gap: an interval in which no write was acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteGap {
    /// The time of the last acknowledgement before the gap.
    pub from: BootTime,
    /// The time of the first acknowledgement after the gap.
    pub to: BootTime,
    /// Upper bound of the part of the write gap caused by the client itself: from the last rejection by the node that
    /// then accepted the write, to the acknowledgement. It includes the retry delay, the connection setup and the
    /// insert.
    pub client: Duration,
    /// The time from sending the row that ended the gap to its acknowledgement.
    pub commit: Duration,
}

impl WriteGap {
    /// Returns the duration of the write gap.
    #[must_use]
    pub fn length(&self) -> Duration {
        self.to.since(self.from)
    }
}

/// The times of the next step of a schedule, and of the next one that does not undo a fault.
#[derive(Debug, Clone, Copy)]
pub struct NextSteps {
    pub step: BootTime,
    pub fault: BootTime,
}

impl NextSteps {
    /// Finds them among the `later` steps, each given by its time and whether it is a fault.
    pub fn of(later: impl IntoIterator<Item = (BootTime, bool)>) -> Self {
        let (mut later, never) = (later.into_iter().peekable(), BootTime(u64::MAX));
        let step = later.peek().map_or(never, |(at, _)| *at);
        Self { step, fault: later.find(|(_, is_fault)| *is_fault).map_or(never, |(at, _)| at) }
    }
}

impl Journal {
    /// Parses the text of a journal. A last line without a line feed is ignored, because its client died while writing
    /// it.
    ///
    /// # Errors
    /// [`JournalError`] for the first malformed line.
    pub fn parse(text: &str) -> Result<Self, JournalError> {
        let mut journal = Self::default();
        journal.append(text)?;
        Ok(journal)
    }

    /// Adds the lines of another client's journal, or further lines of the same one.
    ///
    /// # Errors
    /// [`JournalError`] for the first malformed line. The lines before it have been added.
    pub fn append(&mut self, text: &str) -> Result<(), JournalError> {
        let whole = text.rfind('\n').map_or("", |end| &text[..end]);
        for (index, line) in whole.lines().enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            match parse_line(line) {
                Some(JournalLine::Row(row)) => self.rows.push(row),
                Some(JournalLine::Probe(look)) => self.probes.push(look),
                Some(JournalLine::Poll(poll)) => self.polls.push(poll),
                Some(JournalLine::Transaction(transaction)) => self.transactions.push(transaction),
                Some(JournalLine::Read(read)) => self.reads.push(read),
                Some(JournalLine::Call(call)) => self.calls.push(call),
                Some(JournalLine::Hold(hold)) => self.holds.push(hold),
                Some(JournalLine::Agent(entry)) => self.agents.push(entry),
                Some(JournalLine::Served(served)) => self.served.push(served),
                Some(JournalLine::AddressResponse(met)) => self.address_responses.push(met),
                Some(JournalLine::Upload(upload)) => self.uploads.push(upload),
                None => {
                    return Err(JournalError { number: index + 1, text: line.chars().take(120).collect() });
                }
            }
        }
        self.rows.sort_by_key(|row| row.span.answered);
        self.probes.sort_by_key(|look| look.span.answered);
        self.polls.sort_by_key(|poll| poll.span.answered);
        self.transactions.sort_by_key(|transaction| transaction.span.answered);
        self.reads.sort_by_key(|read| read.span.answered);
        self.calls.sort_by_key(|call| call.span.answered);
        self.holds.sort_by_key(|hold| hold.span.answered);
        self.agents.sort_by_key(|entry| entry.span.answered);
        self.served.sort_by_key(|served| served.span.answered);
        self.address_responses.sort_by_key(|met| met.span.answered);
        self.uploads.sort_by_key(|upload| upload.span.answered);
        Ok(())
    }

    /// Returns the acknowledged rows in the order of their acknowledgement.
    pub fn acknowledged(&self) -> impl Iterator<Item = &RowInsert> {
        self.rows.iter().filter(|row| row.outcome == WriteOutcome::Ok)
    }

    /// Returns the nodes that acknowledged the last write before a step at `at`, and before the next step. That step may
    /// be a repair without which writes could not resume, so the search for a new writer goes on until the next fault.
    ///
    /// A switchover first waits for a failover that is under way. The node that `gave_up` its role may therefore have
    /// written only during the step.
    #[must_use]
    pub fn writers_around(
        &self,
        at: BootTime,
        next: NextSteps,
        gave_up: Option<&str>,
    ) -> (Option<String>, Option<String>) {
        let last = |until: BootTime| self.acknowledged().take_while(|row| row.span.answered < until).last();
        let [before, after, later] = [at, next.step, next.fault].map(|until| last(until).map(|row| row.node.clone()));
        let mut during = self.acknowledged().filter(|row| (at..next.step).contains(&row.span.answered));
        let before = during.find(|row| Some(row.node.as_str()) == gave_up).map(|row| row.node.clone()).or(before);
        let after = if after == before { later } else { after };
        (before, after)
    }

    /// Returns the name and the times of the successful responses of each of the clients `poller`, `lists`, `readers`,
    /// `kv` and `locks`.
    #[must_use]
    pub fn success_times(&self) -> [(&'static str, Vec<BootTime>); 5] {
        let transactions = self.transactions.iter().filter(|it| it.outcome == WriteOutcome::Ok);
        let calls = self.calls.iter().filter(|it| it.outcome == WriteOutcome::Ok);
        let active = self.polls.iter().filter(|it| it.status == Some(200));
        [
            ("poller", active.map(|it| it.span.answered).collect()),
            ("lists", transactions.map(|it| it.span.answered).collect()),
            ("readers", self.reads.iter().map(|it| it.span.answered).collect()),
            ("kv", calls.map(|it| it.span.answered).collect()),
            ("locks", self.holds.iter().map(|it| it.span.answered).collect()),
        ]
    }

    /// Returns the uploads that a node confirmed to be on disk on a majority, in order of confirmation.
    pub fn confirmed(&self) -> impl Iterator<Item = &uploads::UploadEntry> {
        self.uploads
            .iter()
            .filter(|it| it.operation == uploads::UploadOperation::Confirmed && it.outcome == WriteOutcome::Ok)
    }

    /// Returns the keys of every row that was ever sent.
    #[must_use]
    pub fn keys(&self) -> BTreeSet<&str> {
        self.rows.iter().map(|row| row.key.as_str()).collect()
    }

    /// Returns the number of rows with `outcome` whose response arrived at or after `since`.
    #[must_use]
    pub fn count(&self, outcome: WriteOutcome, since: BootTime) -> usize {
        self.rows.iter().filter(|row| row.outcome == outcome && row.span.answered >= since).count()
    }

    /// Returns the longest write gap that ends at or after `from` and starts at or before `until`, or `None` if no two
    /// acknowledgements enclose one.
    #[must_use]
    pub fn longest_write_gap(&self, from: BootTime, until: BootTime) -> Option<WriteGap> {
        self.consecutive_acknowledgements()
            .filter(|(before, after)| after.span.answered >= from && *before <= until)
            .max_by_key(|(before, after)| after.span.answered.since(*before))
            .map(|(before, after)| self.gap(before, after))
    }

    /// Returns all write gaps longer than `longer_than`, earliest first.
    #[must_use]
    pub fn gaps(&self, longer_than: Duration) -> Vec<WriteGap> {
        self.consecutive_acknowledgements()
            .filter(|(before, after)| after.span.answered.since(*before) > longer_than)
            .map(|(before, after)| self.gap(before, after))
            .collect()
    }

    /// Returns each acknowledged row with the time of the preceding acknowledgement.
    fn consecutive_acknowledgements(&self) -> impl Iterator<Item = (BootTime, &RowInsert)> {
        self.acknowledged().map(|row| row.span.answered).zip(self.acknowledged().skip(1))
    }

    fn gap(&self, before: BootTime, after: &RowInsert) -> WriteGap {
        let RequestInterval { sent, answered } = after.span;
        WriteGap { from: before, to: answered, client: self.client_share(before, after), commit: answered.since(sent) }
    }

    fn client_share(&self, before: BootTime, after: &RowInsert) -> Duration {
        // A failed insert also counts as a rejection by the node.
        let looks = self
            .probes
            .iter()
            .filter(|look| look.node == after.node && look.result != Writability::Writable)
            .map(|look| look.span.answered);
        let inserts = self
            .rows
            .iter()
            .filter(|row| row.node == after.node && row.outcome != WriteOutcome::Ok)
            .map(|row| row.span.answered);
        let refused = looks
            .chain(inserts)
            .filter(|at| *at >= before && *at <= after.span.answered)
            .max()
            .unwrap_or(after.span.sent);
        after.span.answered.since(refused.max(before))
    }
}

fn parse_line(line: &str) -> Option<JournalLine> {
    let mut words = line.split(' ');
    let kind = words.next()?;
    let mut instant = || words.next()?.parse().ok().map(BootTime);
    let span = RequestInterval { sent: instant()?, answered: instant()? };
    if span.answered < span.sent {
        return None;
    }
    let mut word = || words.next().filter(|word| !word.is_empty()).map(str::to_owned);
    match kind {
        "row" => {
            let (key, node) = (word()?, word()?);
            let timeline = match word()?.as_str() {
                "-" => None,
                number => Some(Timeline(number.parse().ok()?)),
            };
            let outcome = WriteOutcome::parse(&word()?)?;
            Some(JournalLine::Row(RowInsert {
                span,
                key,
                node,
                timeline,
                outcome,
                detail: join_remaining_words(words),
            }))
        }
        "look" => {
            let node = word()?;
            let found = match word()?.as_str() {
                "writable" => Writability::Writable,
                "read_only" => Writability::ReadOnly,
                "refused" => Writability::Refused,
                "unreachable" => Writability::Unreachable,
                _ => return None,
            };
            Some(JournalLine::Probe(WritabilityProbe {
                span,
                node,
                result: found,
                detail: join_remaining_words(words),
            }))
        }
        "poll" => {
            let node = word()?;
            let status = match word()?.as_str() {
                "-" => None,
                number => Some(number.parse().ok()?),
            };
            Some(JournalLine::Poll(RoleEndpointPollEntry { span, node, status, detail: join_remaining_words(words) }))
        }
        "txn" => lists::parse_list_transaction_entry(span, &join_remaining_words(words)).map(JournalLine::Transaction),
        "read" => lists::parse_lists_read_entry(span, &join_remaining_words(words)).map(JournalLine::Read),
        "call" => store::parse_kv_request_entry(span, &join_remaining_words(words)).map(JournalLine::Call),
        "hold" => store::parse_lock_hold_entry(span, &join_remaining_words(words)).map(JournalLine::Hold),
        "agent" => consul::parse_agent_entry(span, &join_remaining_words(words)).map(JournalLine::Agent),
        "served" => served::parse_service_uptime_entry(span, &join_remaining_words(words)).map(JournalLine::Served),
        "met" => {
            served::parse_virtual_ip_probe_entry(span, &join_remaining_words(words)).map(JournalLine::AddressResponse)
        }
        "file" => uploads::parse_upload_entry(span, &join_remaining_words(words)).map(JournalLine::Upload),
        _ => None,
    }
}

fn join_remaining_words(words: std::str::Split<'_, char>) -> String {
    words.collect::<Vec<_>>().join(" ")
}

impl WriteOutcome {
    fn parse(word: &str) -> Option<Self> {
        Some(match word {
            "ok" => Self::Ok,
            "failed" => Self::Failed,
            "unknown" => Self::Unknown,
            _ => return None,
        })
    }
}

impl fmt::Display for WriteOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ok => "ok",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        })
    }
}

impl fmt::Display for Writability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Writable => "writable",
            Self::ReadOnly => "read_only",
            Self::Refused => "refused",
            Self::Unreachable => "unreachable",
        })
    }
}

impl fmt::Display for JournalLine {
    /// Formats the entry as a journal line, without the line feed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Row(row) => {
                let timeline = row.timeline.map_or_else(|| "-".to_owned(), |timeline| timeline.to_string());
                let RowInsert { span, key, node, outcome, .. } = row;
                write!(f, "row {} {} {key} {node} {timeline} {outcome}", span.sent.0, span.answered.0)?;
                write_detail(f, &row.detail)
            }
            Self::Probe(WritabilityProbe { span, node, result: found, detail: text }) => {
                write!(f, "look {} {} {node} {found}", span.sent.0, span.answered.0)?;
                write_detail(f, text)
            }
            Self::Poll(RoleEndpointPollEntry { span, node, status, detail: text }) => {
                let status = status.map_or_else(|| "-".to_owned(), |status| status.to_string());
                write!(f, "poll {} {} {node} {status}", span.sent.0, span.answered.0)?;
                write_detail(f, text)
            }
            Self::Transaction(transaction) => transaction.fmt(f),
            Self::Read(read) => read.fmt(f),
            Self::Call(call) => call.fmt(f),
            Self::Hold(hold) => hold.fmt(f),
            Self::Agent(entry) => entry.fmt(f),
            Self::Served(served) => served.fmt(f),
            Self::AddressResponse(met) => met.fmt(f),
            Self::Upload(upload) => upload.fmt(f),
        }
    }
}

fn write_detail(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    if text.is_empty() {
        return Ok(());
    }
    write!(f, " {}", text.replace(['\n', '\r'], " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = "# format 1\n\
        row 100 110 w1.1 n1 1 ok\n\
        row 120 130 w1.2 n1 1 ok\n\
        row 140 150 w1.3 n1 - unknown connection closed\n\
        look 151 152 n2 read_only\n\
        look 160 170 n2 refused the database system is starting up\n\
        look 180 185 n2 writable\n\
        row 186 200 w1.4 n2 2 ok\n\
        row 205 210 w1.5 n2 2 ok\n\
        poll 300 301 n2 200\n\
        poll 300 350 n1 -\n\
        txn 400 410 n2 ok +7:31,7:1.31,8:\n\
        txn 400 411 n2 failed - not serializable\n\
        read 420 421 n3 1700 7:1.31,8:2\n\
        read 420 421 n3 1700 -\n\
        call 430 431 k1 n1 ok get -\n\
        call 430 432 k1 n1 unknown cas - 5 no answer\n\
        call 430 433 k1 n1 ok differs 5\n\
        call 430 434 k1 n1 failed put 6 no majority\n\
        call 430 435 k1 n1 ok stale 5\n\
        hold 440 450 l1 h1 17\n\
        served 00000000000000000460 00000000000000000470 n1 3\n\
        met 480 490 n1 3\n\
        file 500 510 u1.7 n1 written ok 12 00ff00ff00ff00ff\n\
        file 511 520 u1.7 n1 confirmed ok 12 00ff00ff00ff00ff n1,n3\n\
        file 521 530 u1.7 n1 named unknown 12 00ff00ff00ff00ff connection closed\n\
        file 531 540 u1.7 n1 removed failed 12 00ff00ff00ff00ff no such file\n";

    #[test]
    fn journal_lines_round_trip() {
        for line in SAMPLE.lines().filter(|line| !line.starts_with('#')) {
            assert_eq!(parse_line(line).map(|parsed| parsed.to_string()), Some(line.to_owned()));
        }
    }

    #[test]
    fn a_line_feed_in_an_error_cannot_forge_a_line() {
        let row = RowInsert {
            span: RequestInterval { sent: BootTime(1), answered: BootTime(2) },
            key: "k".into(),
            node: "n1".into(),
            timeline: None,
            outcome: WriteOutcome::Failed,
            detail: "bad\nrow 1 2 forged n1 1 ok".into(),
        };
        let text = format!("{}\n", JournalLine::Row(row));
        assert_eq!(Journal::parse(&text).map(|journal| journal.rows.len()), Ok(1));
    }

    #[test]
    fn new_writer_counts_after_a_repair_but_not_after_a_fault() {
        let journal = Journal::parse(SAMPLE).unwrap();
        let writers = |is_fault| {
            let (before, after) =
                journal.writers_around(BootTime(135), NextSteps::of([(BootTime(160), is_fault)]), None);
            [before.unwrap(), after.unwrap()]
        };
        assert_eq!(writers(false), ["n1", "n2"]);
        assert_eq!(writers(true), ["n1", "n1"]);
    }

    #[test]
    fn node_that_began_to_write_during_a_switchover_is_its_former_writer() {
        let journal = Journal::parse(SAMPLE).unwrap();
        let former =
            |gave_up| journal.writers_around(BootTime(135), NextSteps::of([(BootTime(1000), true)]), gave_up).0;
        assert_eq!([None, Some("n2"), Some("n3")].map(|node| former(node).unwrap()), ["n1", "n2", "n1"]);
    }

    #[test]
    fn gap_spans_consecutive_acknowledgements() {
        let journal = Journal::parse(SAMPLE).unwrap();
        let gap = journal.longest_write_gap(BootTime(135), BootTime(1000)).unwrap();
        assert_eq!((gap.from, gap.to), (BootTime(130), BootTime(200)));
        assert_eq!(gap.length(), Duration::from_nanos(70));
        assert_eq!(gap.client, Duration::from_nanos(30), "from the last refusal at n2 to the acknowledgement");
    }

    #[test]
    fn without_a_refusal_the_client_share_is_the_insert_alone() {
        let journal = Journal::parse(SAMPLE).unwrap();
        let gap = journal.longest_write_gap(BootTime(201), BootTime(1000)).unwrap();
        assert_eq!((gap.length(), gap.client), (Duration::from_nanos(10), Duration::from_nanos(5)));
    }

    #[test]
    fn gap_that_never_ended_is_not_returned() {
        let journal = Journal::parse(SAMPLE).unwrap();
        assert_eq!(journal.longest_write_gap(BootTime(211), BootTime(1000)), None);
    }

    #[test]
    fn torn_last_line_is_ignored_and_malformed_line_is_rejected() {
        let torn = "row 1 2 a n1 1 ok\nrow 3 4 b n1 1 o";
        assert_eq!(Journal::parse(torn).map(|journal| journal.rows.len()), Ok(1));
        for bad in [
            "row 1 2 a n1 1 maybe\n",
            "row 5 2 a n1 1 ok\n",
            "row x 2 a n1 1 ok\n",
            "what\n",
            "row 1 2 a n1\n",
            "txn 1 2 n1 ok 7\n",
            "txn 1 2 n1 ok\n",
            "read 1 2 n1 7:1\n",
            "call 1 2 k n1 ok cas 5\n",
            "hold 1 2 l h x\n",
            "served 1 2 n1\n",
            "file 1 2 u n1 made ok 12 00ff00ff00ff00ff\n",
            "file 1 2 u n1 written ok 12\n",
        ] {
            assert_eq!(Journal::parse(bad).map_err(|error| error.number), Err(1), "{bad}");
        }
    }

    #[test]
    fn rows_are_counted_by_outcome_since_an_instant() {
        let journal = Journal::parse(SAMPLE).unwrap();
        assert_eq!(journal.count(WriteOutcome::Ok, BootTime(0)), 4);
        assert_eq!(journal.count(WriteOutcome::Ok, BootTime(200)), 2);
        assert_eq!(journal.count(WriteOutcome::Unknown, BootTime(0)), 1);
    }
}
