//! Checks that no replica was ever active or a synchronous standby. Pure logic.

use std::collections::{BTreeMap, BTreeSet};

use hasup_base::types::BootTime;

use super::Verdict;
use crate::journal::Journal;
use crate::status::NodeView;

/// Each value that `synchronous_standby_names` had on a node, by node and value, with the time at which it was first
/// read.
pub type SyncNamesSamples = BTreeMap<(String, String), BootTime>;

/// Checks that none of the `replicas` acknowledged a row, answered 200 at the primary's role endpoint, or was named in
/// a server's `synchronous_standby_names`. That setting uses ids, which are taken from `members`.
#[must_use]
pub fn replicas_passive(
    journal: &Journal,
    replicas: &BTreeSet<String>,
    members: &[NodeView],
    samples: &SyncNamesSamples,
) -> Verdict {
    let mut findings = Vec::new();
    for name in replicas {
        let row = journal.acknowledged().find(|row| row.node == *name);
        findings.extend(row.map(|row| format!("replica {name} acknowledged row {} at {}", row.key, row.span.answered)));

        let poll = journal.polls.iter().find(|poll| poll.node == *name && poll.status == Some(200));
        findings.extend(poll.map(|poll| format!("replica {name} answered as the active node at {}", poll.span.sent)));
    }

    // Unless some member is recognized in the setting, its names have a form that this checker does not know.
    let mut has_recognized_member = false;
    for ((node, setting), at) in samples {
        for member in members.iter().filter(|member| names_member(setting, member.id)) {
            has_recognized_member = true;
            if replicas.contains(&member.name) {
                let name = &member.name;
                findings.push(format!("replica {name} was a synchronous standby of {node} at {at}: {setting}"));
            }
        }
    }
    Verdict::new("replicas_passive", samples.len(), has_recognized_member, findings)
}

/// Returns whether a value of `synchronous_standby_names` matches the member `id`. Its WAL receiver is called `n4_i1`
/// on a standby, and `hasup_replica_n4` on a replica.
fn names_member(setting: &str, id: u64) -> bool {
    let word = format!("n{id}");
    setting.contains('*') || setting.split(|it: char| !it.is_ascii_alphanumeric()).any(|it| it == word)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::CheckerOutcome::{self, Inconclusive, Passed, Violated};

    /// Judges a cluster in which `n4` is a replica with the id 3.
    fn judge(journal: &str, setting: &str) -> CheckerOutcome {
        let members = [("n1", 1), ("n2", 4), ("n3", 31), ("n4", 3)];
        let members = members.map(|(name, id)| NodeView { name: name.to_owned(), id, ..NodeView::default() });
        let samples = SyncNamesSamples::from([(("n1".to_owned(), setting.to_owned()), BootTime(1))]);
        replicas_passive(&Journal::parse(journal).unwrap(), &["n4".to_owned()].into(), &members, &samples).outcome()
    }

    #[test]
    fn replica_must_not_be_active() {
        let passive = "row 1 2 a n1 1 ok\nrow 3 4 b n4 - failed read-only\npoll 1 2 n1 200\npoll 1 2 n4 503\n";
        let journals = [passive, "row 1 2 a n4 2 ok\n", "poll 1 2 n4 200\n"];
        assert_eq!(journals.map(|journal| judge(journal, r#"ANY 1 ("n4_i1")"#)), [Passed, Violated, Violated]);
    }

    #[test]
    fn replica_must_not_be_synchronous() {
        for (setting, expected) in [
            (r#"ANY 1 ("n4_i3","n31_i1")"#, Passed),
            (r#"ANY 1 ("n4_i1","n3_i1")"#, Violated),
            (r#"ANY 1 ("hasup_replica_n3")"#, Violated),
            ("*", Violated),
            (r#"ANY 1 ("standby4")"#, Inconclusive),
        ] {
            assert_eq!(judge("", setting), expected, "{setting}");
        }
    }
}
