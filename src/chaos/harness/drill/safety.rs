//! Safety checks that decide whether a drill may run its next step. Pure logic.
//!
//! Each rule in the table checks one condition. Each risk that it finds states the problem and the remedy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hasup_base::types::ByteSize;
use serde::Serialize;

use super::window::{DailyTimeWindow, time_of_day};
use crate::status::{NodeView, ObservedStatus};

/// The cluster state and drill settings that the safety checks evaluate before a step.
#[derive(Debug, Clone)]
pub struct DrillSafetyInput {
    /// The cluster status, from the active node if it was reachable.
    pub view: ObservedStatus,
    /// The bytes of WAL that each standby has yet to replay, as measured by the drill's client. `None` if the standby
    /// did not respond.
    pub to_replay: BTreeMap<String, Option<u64>>,
    /// The node that was active at the drill's last check.
    pub active: String,
    /// Why the previous step missed the objective, if it did.
    pub missed: Option<String>,
    /// The maximum allowed lag of a standby, in bytes.
    pub lag_max: u64,
    /// Warnings that the operator has accepted.
    pub accepted: BTreeSet<String>,
    /// How many rows the operator allows to be lost.
    pub objective_loss: usize,
    /// Number of failure-induced role changes still allowed in this hour before the cluster waits for an operator.
    pub changes_left: u32,
    /// Whether the next step causes a failure-induced role change.
    pub counts_as_failure: bool,
    /// The daily time window in which drill steps may run, or `None` for any time.
    pub window: Option<DailyTimeWindow>,
    /// The current wall-clock time, since the Unix epoch.
    pub now: Duration,
}

/// A reason not to run the drill's next step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Risk {
    /// The name of the rule that found the risk.
    pub rule: &'static str,
    /// A description of the condition that makes the drill's next step unsafe.
    pub what: String,
    /// Advice for the operator on how to remove the risk.
    pub cure: String,
    /// Whether the risk may clear by itself within seconds.
    pub passes: bool,
}

type ProblemAndAdvice = Option<(String, String)>;

struct SafetyRule {
    name: &'static str,
    /// Whether this rule's risk may clear by itself within seconds, as it often does after a step.
    is_temporary: bool,
    find: fn(&DrillSafetyInput) -> ProblemAndAdvice,
}

const fn rule(name: &'static str, passes: bool, find: fn(&DrillSafetyInput) -> ProblemAndAdvice) -> SafetyRule {
    SafetyRule { name, is_temporary: passes, find }
}

/// All safety rules, the most informative first.
static RULES: &[SafetyRule] = &[
    rule("objective", false, check_objective),
    rule("window", false, check_time_window),
    rule("fresh", true, check_status_is_fresh),
    rule("majority", true, check_quorum),
    rule("role", false, check_role_unmoved),
    rule("active", true, check_active_node),
    rule("silent", true, check_nodes_reachable),
    rule("moving", true, check_no_change_in_progress),
    rule("lag", true, check_standby_lag),
    rule("losses", true, check_survives_node_loss),
    rule("durability", false, check_durability),
    rule("changes", false, check_role_change_budget),
    rule("warnings", true, check_new_warnings),
];

/// Returns all risks of running the next step. The step is safe if there are none.
#[must_use]
pub fn find_risks(situation: &DrillSafetyInput) -> Vec<Risk> {
    let found = RULES.iter().filter_map(|rule| {
        let (what, cure) = (rule.find)(situation)?;
        Some(Risk { rule: rule.name, what, cure, passes: rule.is_temporary })
    });
    found.collect()
}

fn problem(what: impl Into<String>, cure: impl Into<String>) -> ProblemAndAdvice {
    Some((what.into(), cure.into()))
}

fn check_objective(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let missed = situation.missed.as_ref()?;
    problem(
        missed,
        "see `hasup history` and the report for where the time went, before users are affected in the same way",
    )
}

fn check_time_window(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let window = situation.window.filter(|window| !window.contains(situation.now))?;
    let now = time_of_day(situation.now);
    problem(format!("it is {now} UTC, and steps may be taken from {window}"), "run the drill within that time")
}

fn check_status_is_fresh(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let (me, age) = (&situation.view.me, situation.view.stale_ms?);
    problem(
        format!("the status of {me} is {} s old, because its control loop hangs", age / 1000),
        format!("see the log of hasup on {me}"),
    )
}

fn check_quorum(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let (me, has_majority) = (&situation.view.me, situation.view.cluster.majority);
    let cure = "repair the unreachable nodes, or the network between them";
    if has_majority { None } else { problem(format!("{me} cannot reach a majority of the nodes"), cure) }
}

fn check_role_unmoved(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let (was, is) = (&situation.active, situation.view.active.as_ref()?);
    if was == is {
        return None;
    }
    problem(
        format!("{is} is active and {was} was: something other than the drill is moving the role"),
        "see `hasup history`, and wait until the current activity has finished",
    )
}

fn check_active_node(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let view = &situation.view;
    let node = view.nodes.iter().find(|node| Some(&node.name) == view.active.as_ref());
    match node {
        Some(node) if node.state == "active" => None,
        Some(node) => problem(
            format!("{} was made active and is {}", node.name, node.state),
            "wait until `hasup status` shows it active",
        ),
        None => problem("no node is active", "see `hasup status` for what the cluster is waiting for"),
    }
}

fn check_nodes_reachable(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let silent = matching_node_names(&situation.view, |node| node.is_reachable == Some(false))?;
    problem(format!("unreachable: {silent}"), "repair it, or remove it and let another node join")
}

fn check_no_change_in_progress(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let view = &situation.view;
    let is_at_work = |node: &NodeView| {
        let is_settled = matches!(node.state.as_str(), "standby" | "witness" | "active");
        node.is_reachable != Some(false) && Some(&node.name) != view.active.as_ref() && !is_settled
    };
    if let Some(node) = view.nodes.iter().find(|node| is_at_work(node)) {
        return problem(
            format!("a change is under way: {} is {}", node.name, node.state),
            "wait until `hasup status` shows it as a standby",
        );
    }
    if view.raft_leader.is_none() {
        return problem("a change is under way: no node leads Raft", "wait until `hasup status` names a leader");
    }
    let first = view.waiting_on.first()?;
    problem(
        format!("a change is under way: {} waits for {first}", view.me),
        "wait until `hasup status` waits for nothing",
    )
}

fn check_standby_lag(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let view = &situation.view;
    let is_standby = |node: &&NodeView| node.is_data_node() && Some(&node.name) != view.active.as_ref();
    let behind = view.nodes.iter().filter(is_standby).find_map(|node| {
        let of_log = node.lag_bytes.map(|bytes| (bytes, "behind"));
        let of_replay =
            situation.to_replay.get(&node.name).copied().flatten().map(|bytes| (bytes, "behind with its replay"));
        match of_log.max(of_replay) {
            Some((bytes, how)) if bytes > situation.lag_max => {
                Some(format!("{} is {} {how}", node.name, ByteSize(bytes)))
            }
            Some(_) if situation.to_replay.get(&node.name) == Some(&None) => {
                Some(format!("{} refuses the drill's client, so its lag cannot be measured", node.name))
            }
            Some(_) => None,
            None => Some(format!("how far {} is behind is not known", node.name)),
        }
    })?;
    let cure = "wait until it has caught up, and find out what holds it up: its disk, its network, or a query on it";
    problem(format!("{behind}, and {} are allowed", ByteSize(situation.lag_max)), cure)
}

fn check_survives_node_loss(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let cluster = &situation.view.cluster;
    match cluster.losses_survived {
        Some(0) => problem(
            format!(
                "the loss of a node now would cost more than the drill: {}",
                cluster.failure_cost.trim_end_matches('.')
            ),
            "wait until `hasup status` says that losing any one node loses nothing",
        ),
        Some(_) => None,
        None => problem(
            format!("{} does not say what the loss of a node would cost", situation.view.me),
            "upgrade hasup there to the version of this command",
        ),
    }
}

fn check_durability(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let may_lose = situation.view.cluster.durability == "one_node" && situation.objective_loss == 0;
    let what = "commits wait for nobody (durability=one_node), so the loss of a node now would lose the last of them";
    let cure = "set the number of rows that may be lost with `--objective-loss`, or run `hasup options set \
         durability=two_nodes`";
    if may_lose { problem(what, cure) } else { None }
}

fn check_role_change_budget(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    if !situation.counts_as_failure || situation.changes_left > 1 {
        return None;
    }
    let what = "failures moved the active role so often in this hour that after this step the cluster might wait for an \
         operator";
    problem(what, "run that step an hour later, or raise `role_changes_per_hour` with `hasup options set`")
}

fn check_new_warnings(situation: &DrillSafetyInput) -> ProblemAndAdvice {
    let warnings = situation.view.cluster.warnings.iter();
    let new: Vec<&str> = warnings.filter(|text| !situation.accepted.contains(*text)).map(String::as_str).collect();
    if new.is_empty() {
        return None;
    }
    let cure = "follow the warning's advice; `--despite-warnings` accepts the warnings that exist when a drill starts";
    problem(format!("the cluster warns: {}", new.join("; ")), cure)
}

fn matching_node_names(view: &ObservedStatus, which: impl Fn(&NodeView) -> bool) -> Option<String> {
    let names: Vec<&str> = view.nodes.iter().filter(|node| which(node)).map(|node| node.name.as_str()).collect();
    if names.is_empty() { None } else { Some(names.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a healthy cluster in which a drill is safe.
    fn healthy_cluster() -> DrillSafetyInput {
        let node = |name: &str, state: &str, lag: u64| NodeView {
            name: name.into(),
            state: state.into(),
            kind: "data".into(),
            lag_bytes: Some(lag),
            is_reachable: Some(true),
            ..NodeView::default()
        };
        let mut view = ObservedStatus {
            active: Some("db1".into()),
            raft_leader: Some("db2".into()),
            me: "db1".into(),
            nodes: vec![node("db1", "active", 0), node("db2", "standby", 900), node("db3", "standby", 0)],
            ..ObservedStatus::default()
        };
        view.cluster.majority = true;
        view.cluster.losses_survived = Some(1);
        view.cluster.durability = "two_nodes".into();
        DrillSafetyInput {
            view,
            to_replay: BTreeMap::from([("db2".into(), Some(900)), ("db3".into(), Some(0))]),
            active: "db1".into(),
            missed: None,
            lag_max: 16 << 20,
            accepted: BTreeSet::new(),
            objective_loss: 0,
            changes_left: 6,
            counts_as_failure: false,
            window: None,
            now: Duration::from_secs(12 * 3600),
        }
    }

    /// A test case: a change to the healthy cluster, the rules that must fire, and text that the first risk must
    /// contain.
    type Case = (fn(&mut DrillSafetyInput), &'static [&'static str], &'static str);

    const CASES: &[Case] = &[
        (|_| {}, &[], ""),
        (|it| it.missed = Some("no write for 3 s".into()), &["objective"], "no write for 3 s"),
        (
            |it| it.window = "22:00-04:00".parse().ok(),
            &["window"],
            "it is 12:00 UTC, and steps may be taken from 22:00",
        ),
        (|it| it.window = "11:00-13:00".parse().ok(), &[], ""),
        (|it| it.view.stale_ms = Some(9000), &["fresh"], "is 9 s old"),
        (|it| it.view.cluster.majority = false, &["majority"], "db1 cannot reach a majority"),
        (|it| it.active = "db3".into(), &["role"], "db1 is active and db3 was"),
        (|it| it.view.active = None, &["active"], "no node is active"),
        (|it| it.view.nodes[0].state = "promoting".into(), &["active"], "db1 was made active and is promoting"),
        (|it| it.view.nodes[2].is_reachable = Some(false), &["silent"], "unreachable: db3"),
        (|it| it.view.nodes[2].state = "rejoining".into(), &["moving"], "db3 is rejoining"),
        (|it| it.view.raft_leader = None, &["moving"], "no node leads Raft"),
        (|it| it.view.waiting_on = vec!["a lease".into()], &["moving"], "db1 waits for a lease"),
        (|it| it.view.nodes[1].lag_bytes = Some(32 << 20), &["lag"], "db2 is 32 MB behind, and 16 MB are allowed"),
        (|it| it.view.nodes[1].lag_bytes = None, &[], ""),
        (|it| it.to_replay.extend([("db3".into(), Some(17 << 20))]), &["lag"], "db3 is 17 MB behind with its replay"),
        (|it| it.to_replay.extend([("db3".into(), None)]), &["lag"], "refuses the drill's client"),
        (
            |it| {
                it.to_replay.clear();
                it.view.nodes[1].lag_bytes = None;
            },
            &["lag"],
            "how far db2 is behind is not known",
        ),
        (|it| it.view.cluster.losses_survived = Some(0), &["losses"], "would cost more than the drill"),
        (|it| it.view.cluster.losses_survived = None, &["losses"], "does not say"),
        (|it| it.view.cluster.durability = "one_node".into(), &["durability"], "commits wait for nobody"),
        (|it| (it.view.cluster.durability, it.objective_loss) = ("one_node".into(), 5), &[], ""),
        (|it| (it.changes_left, it.counts_as_failure) = (1, true), &["changes"], "wait for an operator"),
        (|it| it.changes_left = 1, &[], ""),
        (|it| it.view.cluster.warnings = vec!["disk full".into()], &["warnings"], "the cluster warns: disk full"),
        (
            |it| {
                it.view.cluster.warnings = vec!["old".into()];
                it.accepted = BTreeSet::from(["old".into()]);
            },
            &[],
            "",
        ),
        (
            |it| {
                it.view.nodes[2].is_reachable = Some(false);
                it.view.cluster.losses_survived = Some(0);
            },
            &["silent", "losses"],
            "unreachable: db3",
        ),
    ];

    #[test]
    fn each_rule_detects_its_risk_and_healthy_cluster_has_none() {
        let mut hit = BTreeSet::new();
        for (index, (change, rules, words)) in CASES.iter().enumerate() {
            let mut situation = healthy_cluster();
            change(&mut situation);
            let risks = find_risks(&situation);
            let named: Vec<&str> = risks.iter().map(|risk| risk.rule).collect();
            assert_eq!(named, *rules, "case {index}: {risks:?}");
            assert!(risks.is_empty() || risks[0].what.contains(words), "case {index}: {risks:?}");
            assert!(risks.iter().all(|risk| !risk.cure.is_empty()));
            hit.extend(named);
        }
        let all: BTreeSet<&str> = RULES.iter().map(|rule| rule.name).collect();
        assert_eq!(hit, all, "every rule is hit");
    }
}
