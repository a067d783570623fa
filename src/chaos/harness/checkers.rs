//! Checkers: pure functions that compare the cluster's guarantees with what its clients observed.
//!
//! A checker reports a violation only on proof. A request takes effect at some time between sending and response, so
//! two requests are ordered only if their intervals are disjoint. A checker without input never passes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hasup_base::types::Timeline;
use hasup_chaos_schedule::ExpectedWrites;
use serde::Serialize;

use super::journal::{Journal, RequestInterval, RowInsert, WriteOutcome};
use crate::report::run_verdict::Interval;

mod address_follows;
mod append_order;
mod backups_restore;
pub mod consul;
mod cycles;
mod declared_first;
pub mod evidence;
mod expected_lines;
mod features;
mod files_kept;
mod kv_linearizable;
mod lock_exclusive;
mod replicas_passive;
mod service_alone;
mod status_true;
mod successor_serves;
mod within_bound;

pub use address_follows::address_follows;
pub use append_order::{append_order, reads_in_order};
pub use backups_restore::{AbandonedHistory, Histories, RestoreOutcome, RestoredTime, backups_restore};
pub use declared_first::declared_first;
pub use expected_lines::expected_lines;
pub use features::{LoginAttempt, OperationRemains, access_rules_hold, edited_file_kept, operations_end, pool_rows};
pub use files_kept::{FinalMirroredDirContents, ReplicaContents, files_kept, lost_files};
pub use kv_linearizable::kv_linearizable;
pub use lock_exclusive::lock_exclusive;
pub use replicas_passive::{SyncNamesSamples, replicas_passive};
pub use service_alone::{Thaw, service_alone};
pub use status_true::{HealthSample, Notification, Outage, notified, status_true, write_outages};
pub use successor_serves::{ApplicationProbe, HostFault, successor_serves};
use within_bound::was_test_machine_overloaded;
pub use within_bound::{InjectedFault, UncheckedRoleMove, WriteGaps, unchecked_role_moves, within_bound};

/// The name and a one-line description of every checker.
pub const CHECKERS: &[(&str, &str)] = &[
    ("one_writer", "no two nodes acknowledged writes at the same time"),
    ("one_active_endpoint", "the role endpoints of two nodes never returned 200 at the same time"),
    ("kept_rows", "every acknowledged row is on every node, and the nodes agree on all other rows"),
    ("same_rows", "the nodes agree on every row; replaces `kept_rows` with `lossy`"),
    ("kept_aside", "the lost rows are in the WAL preserved for salvage; only with `aside`"),
    ("declared_first", "the history recorded asynchronous commits before any lost row was written; with `lossy`"),
    ("replicas_passive", "no replica was ever active or a synchronous standby; only with `replicas`"),
    ("within_bound", "after the active node was lost, writes resumed within the predicted time"),
    ("append_order", "the transactions of `lists` are serializable; not with `lossy`"),
    ("reads_in_order", "reads on each node see complete transactions in order and are monotonic; not with `lossy`"),
    ("kv_linearizable", "each key behaves as a linearizable register, except for stale reads"),
    ("lock_exclusive", "the lock never had two holders, and its fencing tokens increase"),
    ("service_alone", "an active-only service never ran on two hosts at once, except for 50 ms after a freeze"),
    (
        "address_follows",
        "the virtual IP address reached the new active node within the predicted write gap plus a second, and four \
         more if a switchover waits for files",
    ),
    ("files_kept", "every file confirmed by a majority is complete on the active node and on each equal replica"),
    (
        "successor_serves",
        "the role never went to a node that then failed its clients while another would have served them; with `break`",
    ),
    (
        "status_true",
        "`hasup check` failed once writes, a node or a pool were missing for 18 s, and passed after all repairs; with \
         features",
    ),
    ("notified", "each new active node was notified, and so was a node's absence of 25 s; with `notifications`"),
    ("backups_restore", "listed times restore exactly the rows of that time, up to the present; with `backups`"),
    ("access_rules_hold", "no node ever admitted a role that a rule rejects; with `access-rules`"),
    ("pool_rows", "rows that a pool acknowledged exist, and every pool works after the repairs; with `pool`"),
    ("edited_file_kept", "a confirmed file that is appended to stays on every node; with `file-edits`"),
    ("operations_end", "commands and operations ended, left no temporary server, and a switchover works afterwards"),
    ("expected_writes", "clients observed what the schedule's `silent`, `writes` and `steady` require"),
    ("rewound", "a diverged database was rewound, and none was rebuilt; only with `rewound`"),
    ("unmoved", "one node acknowledged every write and was active throughout; only with `unmoved`"),
    ("calm_role", "the active role moved only during or shortly after a fault"),
    ("recovered", "after all repairs, the cluster became healthy and accepted writes in time"),
    ("nothing_left", "no process, mount, namespace or cgroup of the run is left on the machine"),
    ("expected_lines", "the nodes logged no error or warning that the faults do not explain"),
    ("no_panic", "no daemon panicked or crashed"),
];

/// Maximum number of findings that a verdict lists. All findings are counted.
const MAX_LISTED_FINDINGS: usize = 10;

/// The shortest time in which a node could lose the active role and regain it. Two 200 responses from one node within
/// this time belong to the same tenure. Leaving and returning takes two promotions of at least 0.1 s each (measured),
/// and this is half of that.
const MIN_ROLE_RETURN_TIME: Duration = Duration::from_millis(100);

/// The result of one checker: whether the guarantee held, and the violations found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verdict {
    /// The name of the checker.
    pub checker: &'static str,
    /// True if the guarantee held and the checker had enough input to verify it.
    pub ok: bool,
    /// Number of items that the checker examined.
    pub examined: usize,
    /// Number of violations found.
    pub violations: usize,
    /// Descriptions of the first violations, or the reason why the check was inconclusive.
    pub findings: Vec<String>,
}

impl Verdict {
    /// Creates the verdict of `checker`. `examined` is the number of items checked, `enough` is whether they suffice
    /// for a conclusion, and `all` describes every violation found.
    #[must_use]
    pub fn new(checker: &'static str, examined: usize, enough: bool, all: Vec<String>) -> Self {
        let violations = all.len();
        let mut findings: Vec<String> = all.into_iter().take(MAX_LISTED_FINDINGS).collect();
        if !enough {
            findings.push("nothing to judge: there was too little data, so this run proves nothing".to_owned());
        }
        Self { checker, ok: enough && violations == 0, examined, violations, findings }
    }

    /// Returns whether the checker passed, found violations or was inconclusive.
    #[must_use]
    pub fn outcome(&self) -> CheckerOutcome {
        CheckerOutcome::from_verdict_fields(self.ok, self.violations)
    }
}

/// The three possible outcomes of a checker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckerOutcome {
    /// The guarantee held.
    Passed,
    /// The guarantee was violated.
    Violated,
    /// The checker had too little input to decide.
    Inconclusive,
}

impl CheckerOutcome {
    /// Derives a checker's outcome from the `ok` flag and violation count that a report stores.
    #[must_use]
    pub fn from_verdict_fields(ok: bool, violations: usize) -> Self {
        match (ok, violations) {
            (true, _) => Self::Passed,
            (false, 0) => Self::Inconclusive,
            (false, _) => Self::Violated,
        }
    }

    /// Returns the checker outcome as text for reports.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passed => "kept",
            Self::Violated => "violated",
            Self::Inconclusive => "nothing to look at",
        }
    }
}

/// The row keys in the test table on one node.
pub type RowKeys = BTreeSet<String>;

/// Checks that every acknowledged row is on every node, that the nodes agree about every row that was sent, and that no
/// row that definitely failed exists. `tables` must have been read after the journal.
#[must_use]
pub fn kept_rows(journal: &Journal, tables: &BTreeMap<String, RowKeys>) -> Verdict {
    let acknowledged: BTreeSet<&str> = journal.acknowledged().map(|row| row.key.as_str()).collect();
    let failed: BTreeSet<&str> = with_outcome(journal, WriteOutcome::Failed).map(|row| row.key.as_str()).collect();
    let mut findings = Vec::new();
    for key in journal.keys() {
        let (have, lack): (Vec<_>, Vec<_>) = tables.iter().partition(|(_, table)| table.contains(key));
        if acknowledged.contains(key) && !lack.is_empty() {
            findings.push(format!("row {key} was acknowledged and is missing on {}", join_node_names(&lack)));
        } else if failed.contains(key) && !have.is_empty() {
            findings.push(format!("row {key} failed for certain and is there on {}", join_node_names(&have)));
        } else if !have.is_empty() && !lack.is_empty() {
            findings.push(format!("row {key} is on {} and not on {}", join_node_names(&have), join_node_names(&lack)));
        }
    }
    Verdict::new("kept_rows", acknowledged.len(), !acknowledged.is_empty() && !tables.is_empty(), findings)
}

/// Checks that the nodes agree about every row that was sent, whatever its outcome. Used for runs whose durability
/// setting allows the loss of acknowledged rows.
#[must_use]
pub fn same_rows(journal: &Journal, tables: &BTreeMap<String, RowKeys>) -> Verdict {
    let mut findings = Vec::new();
    for key in journal.keys() {
        let (have, lack): (Vec<_>, Vec<_>) = tables.iter().partition(|(_, table)| table.contains(key));
        if !have.is_empty() && !lack.is_empty() {
            findings.push(format!("row {key} is on {} and not on {}", join_node_names(&have), join_node_names(&lack)));
        }
    }
    Verdict::new("same_rows", journal.rows.len(), !journal.rows.is_empty() && !tables.is_empty(), findings)
}

/// A time interval and the expected outcome of the transactions that completed in it.
pub type IntervalWriteExpectation = (RequestInterval, ExpectedWrites);

/// Checks that the writes in each interval match the schedule's expectation: none acknowledged (`silent`), at least one
/// (`writes`), or all acknowledged by one node (`steady`).
#[must_use]
pub fn expected_writes(journal: &Journal, stretches: &[IntervalWriteExpectation]) -> Verdict {
    let mut findings = Vec::new();
    for (stretch, expects) in stretches {
        let within = |row: &&RowInsert| row.span.answered >= stretch.sent && row.span.answered <= stretch.answered;
        let rows: Vec<&RowInsert> = journal.acknowledged().filter(within).collect();
        let place = format!("between {} and {}", stretch.sent, stretch.answered);
        match (expects, rows.first()) {
            (ExpectedWrites::Writes | ExpectedWrites::Steady, None) => {
                findings.push(format!("nothing was acknowledged {place}, and something should have been"));
            }
            (ExpectedWrites::Silent, Some(first)) => findings.push(format!(
                "{} rows were acknowledged {place}, and none should have been; the first was {} at {} by {}",
                rows.len(),
                first.key,
                first.span.answered,
                first.node
            )),
            (ExpectedWrites::Steady, Some(first)) => {
                let other = rows.iter().find(|row| row.node != first.node);
                findings.extend(other.map(|other| {
                    format!("{} and then {} acknowledged writes {place}, and one should have", first.node, other.node)
                }));
                let failed = journal.rows.iter().filter(within).filter(|row| row.outcome != WriteOutcome::Ok);
                findings.extend(failed.map(|row| {
                    format!("row {} failed at {} at {}: {}", row.key, row.node, row.span.answered, row.detail)
                }));
            }
            (ExpectedWrites::Writes, Some(_)) | (ExpectedWrites::Silent, None) => {}
        }
    }
    Verdict::new("expected_writes", stretches.len(), true, findings)
}

/// Builds the verdict on whether the cluster became healthy after all faults were healed. `nodes` is the number of
/// nodes, and `missing` describes what did not recover, if anything.
#[must_use]
pub fn recovered(nodes: usize, missing: Option<&String>) -> Verdict {
    Verdict::new("recovered", nodes, nodes > 0, missing.into_iter().cloned().collect())
}

/// Checks, from the rebuild events in `steps`, that at least one database was rewound and none needed a base backup.
#[must_use]
pub fn rewound(steps: &[String]) -> Verdict {
    let copies = steps.iter().filter(|step| !step.contains("rewound")).cloned().collect();
    Verdict::new("rewound", steps.len(), !steps.is_empty(), copies)
}

/// Checks that the active role did not move: one node wrote all acknowledged rows, on one timeline. Without a database
/// there are no timelines, and the service must have run for one generation instead.
#[must_use]
pub fn unmoved(journal: &Journal) -> Verdict {
    let mut reigns: BTreeMap<(&str, Option<Timeline>), usize> = BTreeMap::new();
    for row in journal.acknowledged() {
        *reigns.entry((row.node.as_str(), row.timeline)).or_default() += 1;
    }
    let told = |((node, timeline), rows): (&(&str, Option<Timeline>), &usize)| match timeline {
        Some(timeline) => format!("{node} acknowledged {rows} rows on timeline {timeline}"),
        None => format!("{node} acknowledged {rows} requests"),
    };
    let mut findings = if reigns.len() > 1 { reigns.iter().map(told).collect() } else { Vec::new() };
    let tenures: BTreeSet<(u64, &str)> = journal.served.iter().map(|it| (it.generation, it.node.as_str())).collect();
    if tenures.len() > 1 && reigns.keys().all(|(_, timeline)| timeline.is_none()) {
        findings.extend(
            tenures.iter().map(|(generation, node)| format!("the service ran on {node} in generation {generation}")),
        );
    }
    Verdict::new("unmoved", reigns.values().sum(), !reigns.is_empty(), findings)
}

/// Checks that the active role did not move during the fault-free intervals `calm`: in each, one node acknowledged all
/// writes of the client `outside`.
///
/// A move is excused if the journal of `all` clients shows that the machine was overloaded. Returns `None` if nothing
/// was written in these intervals.
#[must_use]
pub fn calm_role(all: &Journal, outside: &Journal, calm: &[Interval]) -> Option<Verdict> {
    let (mut examined, mut findings) = (0, Vec::new());
    for (from, until) in calm {
        let rows = outside.acknowledged().filter(|row| row.span.sent >= *from && row.span.answered <= *until);
        let mut last: Option<&RowInsert> = None;
        for row in rows {
            examined += 1;
            let was_busy = |last: &&RowInsert| {
                was_test_machine_overloaded(all, last.span.answered..=row.span.answered, &last.node)
            };
            if let Some(last) = last.filter(|last| last.node != row.node).filter(|last| !was_busy(last)) {
                findings.push(format!(
                    "the role moved from {} to {} between {} and {}, and nothing was broken then",
                    last.node, row.node, last.span.answered, row.span.answered
                ));
            }
            last = Some(row);
        }
    }
    (examined > 0).then(|| Verdict::new("calm_role", examined, true, findings))
}

/// Checks that at least `at_least` acknowledged rows were lost, and that each lost row is in `aside`, the keys found in
/// the salvaged WAL. An operator can then still recover what the durability setting allowed to be lost.
#[must_use]
pub fn kept_aside(
    journal: &Journal,
    tables: &BTreeMap<String, RowKeys>,
    aside: &BTreeSet<String>,
    at_least: usize,
) -> Verdict {
    let lost = lost_rows(journal, tables);
    let mut findings: Vec<String> = lost
        .difference(aside)
        .map(|key| format!("row {key} was acknowledged, is missing, and is not in the salvaged WAL"))
        .collect();
    if lost.len() < at_least {
        findings.insert(0, format!("{} acknowledged rows are missing, and {at_least} should have been", lost.len()));
    }
    Verdict::new("kept_aside", lost.len(), !tables.is_empty(), findings)
}

/// Returns the keys of the acknowledged rows that are missing on at least one node.
#[must_use]
pub fn lost_rows(journal: &Journal, tables: &BTreeMap<String, RowKeys>) -> BTreeSet<String> {
    let lost = journal.acknowledged().filter(|row| tables.values().any(|table| !table.contains(&row.key)));
    lost.map(|row| row.key.clone()).collect()
}

/// Checks that no two nodes acknowledged writes during the same period.
///
/// Each acknowledged row names its timeline, and only one node may create a timeline. There are two violations: a
/// timeline that two nodes wrote to, and a row on an older timeline that was sent after a row on a newer one was
/// acknowledged.
#[must_use]
pub fn one_writer(journal: &Journal) -> Verdict {
    let mut findings = Vec::new();
    let mut examined = 0;
    let mut makers: BTreeMap<Timeline, &str> = BTreeMap::new();
    // The first acknowledgement on each timeline. Nothing sent after it may be acknowledged on an older timeline.
    let mut first_answer: BTreeMap<Timeline, &RowInsert> = BTreeMap::new();
    for row in journal.acknowledged() {
        let Some(timeline) = row.timeline else {
            findings.push(format!("row {} was acknowledged without naming its timeline", row.key));
            continue;
        };
        examined += 1;
        let maker = *makers.entry(timeline).or_insert(row.node.as_str());
        if maker != row.node {
            findings.push(format!("timeline {timeline} was written by {maker} and by {} (row {})", row.node, row.key));
        }
        first_answer.entry(timeline).or_insert(row);
    }
    for row in journal.acknowledged() {
        let Some(timeline) = row.timeline else { continue };
        let newer = first_answer.range(timeline.next()..).find(|(_, first)| first.span.is_before(&row.span));
        if let Some((newer, first)) = newer {
            findings.push(format!(
                "{} acknowledged row {} on timeline {timeline}, sent {} ms after {} had acknowledged row {} on timeline {newer}",
                row.node,
                row.key,
                row.span.sent.since(first.span.answered).as_millis(),
                first.node,
                first.key,
            ));
        }
    }
    Verdict::new("one_writer", examined, examined > 0, findings)
}

/// Checks that the role endpoints of two nodes never returned 200 at the same time.
///
/// A violation is a 200 from one node that lies entirely within an unbroken series of 200s from another, spaced too
/// closely for the role to have left and returned. Nodes are polled concurrently, so comparing only two consecutive
/// responses is not enough.
#[must_use]
pub fn one_active_endpoint(journal: &Journal) -> Verdict {
    let mut by_node: BTreeMap<&str, Vec<(RequestInterval, bool)>> = BTreeMap::new();
    for poll in &journal.polls {
        by_node.entry(&poll.node).or_default().push((poll.span, poll.status == Some(200)));
    }
    for polls in by_node.values_mut() {
        polls.sort_by_key(|(span, _)| span.sent);
    }
    let mut findings = Vec::new();
    let mut seen_active = false;
    for (holder, polls) in &by_node {
        seen_active |= polls.iter().any(|(_, active)| *active);
        let is_held = |(before, was_active): &(RequestInterval, bool), (after, is_active): &(RequestInterval, bool)| {
            *was_active && *is_active && after.answered.since(before.sent) <= MIN_ROLE_RETURN_TIME
        };
        for held in polls.chunk_by(is_held).filter(|held| held[0].1) {
            let ((before, _), (after, _)) = (held[0], held[held.len() - 1]);
            for (other, others) in by_node.iter().filter(|(name, _)| *name != holder) {
                let from = others.partition_point(|(span, _)| span.sent <= before.answered);
                let mut between = others[from..].iter().take_while(|(span, _)| span.sent < after.sent);
                if let Some((span, _)) = between.find(|(span, active)| *active && span.is_before(&after)) {
                    findings.push(format!("{other} answered 200 while {holder} did, at {}", span.sent));
                }
            }
        }
    }
    Verdict::new("one_active_endpoint", journal.polls.len(), seen_active, findings)
}

fn with_outcome(journal: &Journal, outcome: WriteOutcome) -> impl Iterator<Item = &RowInsert> {
    journal.rows.iter().filter(move |row| row.outcome == outcome)
}

fn join_node_names(nodes: &[(&String, &RowKeys)]) -> String {
    nodes.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use hasup_base::types::BootTime;

    use super::*;

    fn journal(text: &str) -> Journal {
        Journal::parse(text).unwrap()
    }

    fn tables(nodes: &[(&str, &[&str])]) -> BTreeMap<String, RowKeys> {
        nodes
            .iter()
            .map(|(name, keys)| ((*name).to_owned(), keys.iter().map(|key| (*key).to_owned()).collect()))
            .collect()
    }

    const FAILOVER: &str =
        "row 1 2 a n1 1 ok\nrow 3 4 b n1 - unknown\nrow 5 6 c n1 - failed read-only\nrow 20 21 d n2 2 ok\n";

    #[test]
    fn clean_failover_passes() {
        let all = tables(&[("n1", &["a", "b", "d"]), ("n2", &["a", "b", "d"]), ("n3", &["a", "b", "d"])]);
        let verdict = kept_rows(&journal(FAILOVER), &all);
        assert_eq!((verdict.ok, verdict.examined, verdict.violations), (true, 2, 0), "{:?}", verdict.findings);
        assert!(one_writer(&journal(FAILOVER)).ok);
        assert!(lost_rows(&journal(FAILOVER), &all).is_empty());
    }

    #[test]
    fn acknowledged_row_missing_on_any_node_is_a_violation() {
        let all = tables(&[("n1", &["a", "d"]), ("n2", &["a", "d"]), ("n3", &["a"])]);
        let verdict = kept_rows(&journal(FAILOVER), &all);
        assert_eq!(verdict.findings, vec!["row d was acknowledged and is missing on n3"]);
        assert_eq!(lost_rows(&journal(FAILOVER), &all), BTreeSet::from(["d".to_owned()]));
    }

    #[test]
    fn disagreement_about_row_with_unknown_outcome_is_a_violation() {
        let verdict = kept_rows(&journal(FAILOVER), &tables(&[("n1", &["a", "b", "d"]), ("n2", &["a", "d"])]));
        assert_eq!(verdict.findings, vec!["row b is on n1 and not on n2"]);
    }

    #[test]
    fn presence_of_definitely_failed_row_is_a_violation() {
        let verdict = kept_rows(&journal(FAILOVER), &tables(&[("n1", &["a", "c", "d"]), ("n2", &["a", "c", "d"])]));
        assert_eq!(verdict.findings, vec!["row c failed for certain and is there on n1, n2"]);
    }

    #[test]
    fn checkers_do_not_pass_without_acknowledged_rows() {
        let verdict = kept_rows(&Journal::default(), &tables(&[("n1", &[])]));
        assert!(!verdict.ok && verdict.violations == 0);
        assert!(!one_writer(&Journal::default()).ok);
        assert!(!one_active_endpoint(&Journal::default()).ok);
        assert!(!kept_rows(&journal(FAILOVER), &BTreeMap::new()).ok);
    }

    #[test]
    fn old_primary_acknowledging_after_new_one_is_a_violation() {
        let verdict = one_writer(&journal("row 1 2 a n1 1 ok\nrow 20 21 d n2 2 ok\nrow 22 23 e n1 1 ok\n"));
        assert_eq!(verdict.violations, 1);
        assert!(verdict.findings[0].contains("n1 acknowledged row e on timeline 1"), "{:?}", verdict.findings);
    }

    #[test]
    fn overlapping_requests_are_not_ordered() {
        let verdict = one_writer(&journal("row 1 2 a n1 1 ok\nrow 18 30 e n1 1 ok\nrow 20 21 d n2 2 ok\n"));
        assert!(verdict.ok, "{:?}", verdict.findings);
    }

    #[test]
    fn two_writers_on_one_timeline_are_a_violation() {
        assert_eq!(one_writer(&journal("row 1 2 a n1 2 ok\nrow 5 6 d n2 2 ok\n")).violations, 1);
    }

    #[test]
    fn the_role_may_return_to_a_node_on_a_newer_timeline() {
        assert!(one_writer(&journal("row 1 2 a n1 1 ok\nrow 5 6 d n2 2 ok\nrow 8 9 e n1 3 ok\n")).ok);
    }

    #[test]
    fn same_rows_only_requires_nodes_to_agree() {
        let same = tables(&[("n1", &["a"]), ("n2", &["a"])]);
        assert!(same_rows(&journal(FAILOVER), &same).ok);
        assert_eq!(same_rows(&journal(FAILOVER), &tables(&[("n1", &["a"]), ("n2", &[])])).violations, 1);
    }

    #[test]
    fn concurrently_polled_endpoints_that_both_return_200_are_a_violation() {
        let polls = |until: u64| {
            let poll = |at: u64| {
                [("n1", at), ("n2", at)].map(|(node, at)| format!("poll {}000000 {}000000 {node} 200\n", at, at + 5))
            };
            let text: String = (0..until).flat_map(|number| poll(1_000 + number * 20)).collect();
            one_active_endpoint(&journal(&text)).violations
        };
        assert!(polls(1) == 0 && polls(5) > 0);
    }

    #[test]
    fn lost_rows_must_reach_expected_count_and_all_be_salvaged() {
        let gone = tables(&[("n1", &["d"]), ("n2", &["d"])]);
        let aside = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect::<BTreeSet<_>>();
        let verdict = kept_aside(&journal(FAILOVER), &gone, &aside(&["a", "other"]), 1);
        assert_eq!((verdict.ok, verdict.examined), (true, 1), "{:?}", verdict.findings);
        assert_eq!(kept_aside(&journal(FAILOVER), &gone, &aside(&["b"]), 1).violations, 1);
        assert_eq!(kept_aside(&journal(FAILOVER), &gone, &aside(&["a"]), 2).violations, 1);
        assert!(!kept_aside(&journal(FAILOVER), &BTreeMap::new(), &aside(&["a", "d"]), 0).ok);
    }

    #[test]
    fn checker_with_too_little_input_is_inconclusive() {
        assert_eq!(Verdict::new("one_writer", 3, true, Vec::new()).outcome(), CheckerOutcome::Passed);
        assert_eq!(Verdict::new("one_writer", 0, false, Vec::new()).outcome(), CheckerOutcome::Inconclusive);
        assert_eq!(
            Verdict::new("one_writer", 1, false, vec!["n1 and n2 wrote".to_owned()]).outcome(),
            CheckerOutcome::Violated
        );
    }

    #[test]
    fn cluster_that_does_not_recover_is_a_violation() {
        assert!(recovered(3, None).ok);
        assert_eq!(recovered(3, Some(&"n2 is joining".to_owned())).findings, ["n2 is joining"]);
        assert!(!recovered(0, None).ok);
    }

    #[test]
    fn expected_writes_checks_silent_writes_and_steady_intervals() {
        let within = |sent, answered| RequestInterval { sent: BootTime(sent), answered: BootTime(answered) };
        let of = |expects, stretches: &[RequestInterval]| {
            let all: Vec<_> = stretches.iter().map(|stretch| (*stretch, expects)).collect();
            expected_writes(&journal(FAILOVER), &all).findings
        };
        assert!(of(ExpectedWrites::Silent, &[within(3, 20)]).is_empty());
        assert!(of(ExpectedWrites::Writes, &[within(20, 30)]).is_empty());
        assert!(of(ExpectedWrites::Steady, &[within(1, 3), within(20, 30)]).is_empty());
        assert_eq!(of(ExpectedWrites::Silent, &[within(3, 21)]).len(), 1);
        assert_eq!(of(ExpectedWrites::Writes, &[within(22, 30)]).len(), 1);
        let found = of(ExpectedWrites::Steady, &[within(1, 30), within(22, 30)]);
        assert_eq!(found.len(), 4, "{found:?}");
        assert!(found[0].starts_with("n1 and then n2 acknowledged writes"), "{found:?}");
        assert!(found[2].starts_with("row c failed at n1") && found[2].ends_with("read-only"), "{found:?}");
    }

    #[test]
    fn rewound_fails_on_base_backup_or_no_rebuild() {
        assert!(rewound(&["the database of n1 was rewound to the active node's history".into()]).ok);
        assert!(!rewound(&["the database of n1 was copied from the active node".into()]).ok);
        assert!(!rewound(&[]).ok);
    }

    #[test]
    fn role_move_in_fault_free_interval_is_detected() {
        let row = |(node, at): (&str, u64)| format!("row {at} {at} k{at} {node} 1 ok\n");
        let rows = [("n1", 10), ("n1", 20), ("n2", 30), ("n2", 40)].map(row).concat();
        let judged = |from, until| calm_role(&journal(&rows), &journal(&rows), &[(BootTime(from), BootTime(until))]);
        assert!(judged(5, 25).is_some_and(|verdict| verdict.ok) && judged(25, 50).is_some_and(|verdict| verdict.ok));
        let moved = judged(15, 35).unwrap();
        assert!(!moved.ok && moved.findings[0].contains("moved from n1 to n2"), "{moved:?}");
        assert_eq!(judged(50, 60), None);
    }

    #[test]
    fn unmoved_fails_if_role_moved_or_returned() {
        let row = |at: u64, node: &str, timeline: u32| format!("row {at} {at} k{at} {node} {timeline} ok\n");
        let told = |rows: &[String]| unmoved(&journal(&rows.concat()));
        assert!(told(&[row(1, "n1", 1), row(2, "n1", 1)]).ok);
        assert_eq!(told(&[row(1, "n1", 1), row(2, "n2", 2)]).violations, 2);
        assert_eq!(told(&[row(1, "n1", 1), row(2, "n1", 2)]).findings[1], "n1 acknowledged 1 rows on timeline 2");
        assert_eq!(told(&[]).outcome(), CheckerOutcome::Inconclusive);
        let service = "row 1 1 k1 n1 - ok\nrow 4 4 k4 n1 - ok\nserved 1 2 n1 1\n";
        assert!(told(&[format!("{service}served 3 4 n1 1\n")]).ok);
        assert_eq!(told(&[format!("{service}served 3 4 n1 2\n")]).findings[1], "the service ran on n1 in generation 2");
    }

    fn polls(lines: &[(&str, u64, u64, u16)]) -> Journal {
        let text: String = lines
            .iter()
            .map(|(node, sent, answered, status)| {
                format!("poll {} {} {node} {status}\n", sent * 1_000_000, answered * 1_000_000)
            })
            .collect();
        journal(&text)
    }

    #[test]
    fn two_active_endpoints_at_once_are_a_violation() {
        let both = polls(&[("n1", 0, 1, 200), ("n2", 3, 5, 200), ("n1", 10, 11, 200)]);
        assert_eq!(one_active_endpoint(&both).violations, 1);
    }

    #[test]
    fn overlapping_or_distant_polls_are_no_violation() {
        let overlap = polls(&[("n1", 0, 4, 200), ("n2", 3, 5, 200), ("n1", 10, 11, 200)]);
        assert!(one_active_endpoint(&overlap).ok);
        let far = polls(&[("n1", 0, 1, 200), ("n2", 150, 151, 200), ("n1", 400, 401, 200)]);
        assert!(one_active_endpoint(&far).ok, "the role may have left and returned in between");
        let moved = polls(&[("n1", 0, 1, 200), ("n2", 3, 5, 503), ("n1", 10, 11, 503), ("n2", 12, 13, 200)]);
        assert!(one_active_endpoint(&moved).ok);
    }
}
