//! Checks access rules, the pool, edits of a mirrored file, and the end of operations. Pure logic.

use std::collections::BTreeMap;

use hasup_base::types::BootTime;

use super::{RowKeys, Verdict};
use crate::journal::Journal;

/// A node's response to a login that a `reject` rule forbids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginAttempt {
    pub at: BootTime,
    pub node: String,
    pub is_admitted: bool,
}

/// The state of the cluster's operations after all repairs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperationRemains {
    /// Number of operations that were ordered and not refused.
    pub ordered: usize,
    /// The output of each command that crashed.
    pub crashed_commands: Vec<String>,
    /// The steps whose commands have not exited.
    pub running_commands: Vec<String>,
    /// The output of each restore that rolled the database back, although its command ended as if it had not.
    pub unannounced_restores: Vec<String>,
    /// Each operation that a node's status still lists, with that node.
    pub listed: Vec<(String, String)>,
    /// Each temporary server or directory that still exists, with its node.
    pub leftovers: Vec<(String, String)>,
    /// The reason why a final switchover did not move the role to the requested node.
    pub switchover_failure: Option<String>,
    /// The major version of PostgreSQL on each node, if a major upgrade was ordered.
    pub versions: BTreeMap<String, u32>,
    /// The major version that the cluster runs according to the commands, unless they leave that open.
    pub reported_version: Option<u32>,
}

/// Checks that no node admitted the rejected role. Each of the `servers`, nodes and pools, must have responded to an
/// attempt since the time given with it.
#[must_use]
pub fn access_rules_hold(attempts: &[LoginAttempt], servers: &[(String, BootTime)]) -> Verdict {
    let is_complete = servers.iter().all(|(name, since)| attempts.iter().any(|it| it.node == *name && it.at >= *since));
    let admitted = attempts.iter().filter(|attempt| attempt.is_admitted);
    let findings = admitted.map(|it| format!("{} admitted the rejected role at {}", it.node, it.at)).collect();
    Verdict::new("access_rules_hold", attempts.len(), is_complete, findings)
}

/// Checks that the `stored` rows include all that a pool acknowledged, and that each pool worked again after `healed`.
/// `journals` has the writer of each member's pool.
#[must_use]
pub fn pool_rows(journals: &BTreeMap<String, Journal>, stored: &RowKeys, healed: BootTime) -> Verdict {
    let mut findings = Vec::new();
    for (node, journal) in journals {
        let lost = journal.acknowledged().filter(|row| !stored.contains(&row.key));
        findings
            .extend(lost.map(|row| format!("row {} was acknowledged by the pool of {node} and is missing", row.key)));
        if !journal.acknowledged().any(|row| row.span.answered > healed) {
            findings.push(format!("the pool of {node} acknowledged no row after the repairs"));
        }
    }
    let examined = journals.values().map(|journal| journal.acknowledged().count()).sum();
    Verdict::new("pool_rows", examined, examined > 0, findings)
}

/// Checks that files to which `edits` lines were appended still start with their `confirmed` contents. `copies` describes
/// each file on each member, with its contents or `None` if it is missing.
#[must_use]
pub fn edited_file_kept(confirmed: &[u8], edits: usize, copies: &BTreeMap<String, Option<Vec<u8>>>) -> Verdict {
    let describe = |(file, copy): (&String, &Option<Vec<u8>>)| match copy {
        None => Some(format!("{file} is missing, although it was confirmed and only appended to")),
        Some(bytes) if bytes.starts_with(confirmed) => None,
        Some(_) => Some(format!("{file} has lost its confirmed contents")),
    };
    Verdict::new("edited_file_kept", edits, edits > 0, copies.iter().filter_map(describe).collect())
}

/// Checks that every operation has ended, and has left nothing behind.
#[must_use]
pub fn operations_end(remains: &OperationRemains) -> Verdict {
    let commands = remains.running_commands.iter().map(|step| format!("the command of `{step}` has not exited"));
    let listed = remains.listed.iter().map(|(node, step)| format!("{node} still lists an operation: {step}"));
    let leftovers = remains.leftovers.iter().map(|(node, leftover)| format!("{node} still has {leftover}"));
    let switchover = remains.switchover_failure.iter().map(|why| format!("a final switchover failed: {why}"));
    let restores = remains.unannounced_restores.iter().map(|it| format!("the database was rolled back after: {it}"));
    let crashes = remains.crashed_commands.iter().map(|output| format!("a command crashed: {output}"));

    let expected = remains.reported_version.or(remains.versions.values().copied().max()).unwrap_or_default();
    let others = remains.versions.iter().filter(|(_, version)| **version != expected);
    let versions = others.map(|(node, version)| format!("{node} runs PostgreSQL {version} instead of {expected}"));

    let findings = commands.chain(crashes).chain(restores).chain(listed).chain(leftovers).chain(switchover);
    Verdict::new("operations_end", remains.ordered, remains.ordered > 0, findings.chain(versions).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_admitted_login_is_a_violation() {
        let attempt = |is_admitted| LoginAttempt { at: BootTime(0), node: "n2".to_owned(), is_admitted };
        let since = |name: &str, at| (name.to_owned(), BootTime(at));
        assert!(access_rules_hold(&[attempt(false)], &[since("n2", 0)]).ok);
        assert!(!access_rules_hold(&[attempt(false)], &[since("n2", 1)]).ok);
        assert!(!access_rules_hold(&[attempt(false)], &[since("n1", 0), since("n2", 0)]).ok);
        assert_eq!(access_rules_hold(&[attempt(false), attempt(true)], &[since("n2", 0)]).violations, 1);
    }

    #[test]
    fn pool_must_keep_its_rows_and_work_again() {
        let journal = Journal::parse("row 1 2 a n1 1 ok\nrow 3 4 b n1 - unknown\nrow 8 9 c n1 2 ok\n").unwrap();
        let journals = BTreeMap::from([("n1".to_owned(), journal)]);
        let findings = |keys: &str, healed| {
            pool_rows(&journals, &keys.chars().map(String::from).collect(), BootTime(healed)).findings
        };
        assert_eq!(findings("ac", 5), [""; 0]);
        assert_eq!(findings("bc", 5), ["row a was acknowledged by the pool of n1 and is missing"]);
        assert_eq!(findings("ac", 10), ["the pool of n1 acknowledged no row after the repairs"]);
    }

    #[test]
    fn edited_file_may_lose_edits_but_not_its_confirmed_contents() {
        let violations = |copy: Option<&[u8]>| {
            edited_file_kept(b"key\n", 5, &BTreeMap::from([("n1".to_owned(), copy.map(<[u8]>::to_vec))])).violations
        };
        assert_eq!([violations(Some(b"key\n")), violations(Some(b"key\nmore\n"))], [0, 0]);
        assert_eq!([violations(None), violations(Some(b"more\n"))], [1, 1]);
    }

    #[test]
    fn each_remainder_of_an_operation_is_a_violation() {
        assert!(operations_end(&OperationRemains { ordered: 1, ..OperationRemains::default() }).ok);
        let remains = OperationRemains {
            ordered: 1,
            crashed_commands: vec!["panicked".to_owned()],
            running_commands: vec!["at 1000ms order backup n1".to_owned()],
            unannounced_restores: vec!["Nothing was done".to_owned()],
            listed: vec![("n1".to_owned(), "n2 is being rebuilt".to_owned())],
            leftovers: vec![("n2".to_owned(), "2 PostgreSQL servers".to_owned())],
            switchover_failure: Some("n1 is active".to_owned()),
            versions: BTreeMap::from([("n1".to_owned(), 15), ("n2".to_owned(), 18)]),
            reported_version: Some(18),
        };
        assert_eq!(operations_end(&remains).violations, 7);
    }
}
