//! The status sentences on what a node failure would cost right now, and on whether commits are already waiting.

use std::collections::BTreeSet;

use hasup_api::status::NodeStatus;
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_ha::quorum::failure_tolerance;
use hasup_ha::record::{Assignment, SyncStandbySet};
use hasup_ha::state::NodeState;

/// Returns how many arbitrary nodes can fail now without stopping writes. `idle` are the standbys that are reachable
/// but not streaming.
pub(super) fn tolerated_failures(record: &Assignment, nodes: &[NodeStatus], idle: &[&NodeStatus]) -> usize {
    let data = nodes.iter().filter(|node| node.capabilities().holds_data).count();
    let lives = |id: NodeId| nodes.iter().any(|node| node.id == id && node.is_reachable);
    let follows = |id: NodeId| lives(id) && !idle.iter().any(|node| node.id == id && !node.is_spare);
    let drops_lost_standbys = nodes.iter().all(|node| Gate::DropLostStandbys.is_supported_by(&node.version));
    failure_tolerance(record, data, drops_lost_standbys, lives, follows)
}

/// Returns a message if commits are waiting because too few synchronous standbys are among the `streaming` ones.
pub(super) fn waiting_commits_message(
    record: &Assignment,
    nodes: &[NodeStatus],
    streaming: &BTreeSet<NodeId>,
) -> Option<String> {
    let active = nodes.iter().find(|node| node.id == record.node && node.state == Some(NodeState::Active))?;
    let holding = |set: &SyncStandbySet| set.members.iter().filter(|member| streaming.contains(&member.node)).count();
    let lacks = |set: &SyncStandbySet| (set.k as usize).saturating_sub(holding(set));
    let set = record.commit_sets.iter().find(|set| lacks(set) > 0 && !set.members.is_empty())?;
    let missing = nodes.iter().filter(|node| set.members.iter().any(|member| member.node == node.id));
    let missing: Vec<&NodeStatus> = missing.filter(|node| !streaming.contains(&node.id)).collect();
    let names = |nodes: &[&NodeStatus]| nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(" and ");
    let is_explained = |node: &&NodeStatus| node.is_reachable && node.postgres_failure.is_some();
    let explained: Vec<&NodeStatus> = missing.iter().copied().filter(is_explained).collect();
    let cure = match explained.is_empty() {
        true => "Check that they run and can reach its PostgreSQL port; `hasup status` on them shows more.".to_owned(),
        false => format!("The warnings say what is wrong on {}.", names(&explained)),
    };
    let (missing, active) = (names(&missing), &active.name);
    Some(format!("Writes wait, because commits need {} more of {missing} to stream from {active}. {cure}", lacks(set)))
}

/// Describes for the operator what a node failure would cost right now.
///
/// `idle` are the standbys that are reachable but not streaming. `majority` is whether this node reaches a quorum,
/// without which it cannot know which node is active.
pub(super) fn describe_failure_cost(
    record: Option<&Assignment>,
    majority: bool,
    nodes: &[NodeStatus],
    idle: &[&NodeStatus],
) -> String {
    let set = record.and_then(|record| record.commit_sets.last());
    let is_one_missing = nodes.iter().any(|node| !node.is_reachable && !node.is_spare);
    let lives = |id: NodeId| nodes.iter().any(|node| node.id == id && node.is_reachable);
    let survived = record.map_or(0, |record| tolerated_failures(record, nodes, idle));
    let idle: Vec<_> = idle.iter().filter(|node| !node.is_spare).collect();
    let data = nodes.iter().filter(|node| node.capabilities().holds_data).count();
    let (losses, more) = match survived {
        0 => (String::new(), "HA is degraded: one more failure may stop writes".to_owned()),
        1 => ("Losing any one node".to_owned(), "HA is degraded, but writes survive one more failure".to_owned()),
        many => {
            (format!("Losing any {many} nodes"), format!("HA is degraded, but writes survive {many} more failures"))
        }
    };
    match (set, data) {
        _ if !majority && nodes.iter().any(|node| node.state == Some(NodeState::ActiveMinority)) => {
            "Writes are accepted without a majority, by one node alone. If the others have an active node, these \
             writes are later preserved for salvage.".to_owned()
        }
        _ if !majority => {
            "This node cannot reach a majority of the voters, so it does not know whether a node accepts writes. Ask another node.".to_owned()
        }
        (None, _) => "The cluster has no active node yet, so it serves no clients.".to_owned(),
        _ if is_active_node_checking_postgres(record, nodes) => {
            "The active node is checking its PostgreSQL. If only hasup was restarted there, writes continue meanwhile.".to_owned()
        }
        _ if !nodes.iter().any(|node| node.state == Some(NodeState::Active)) => {
            "No node accepts writes at present. What the cluster waits for is shown below, or by `hasup status` on the new active node.".to_owned()
        }
        (Some(_), 0 | 1) if record.is_some_and(|record| record.site.is_some()) => {
            "This site has one data node. Losing it stops writes until the other site is promoted, which loses the \
             commits that have not arrived there.".to_owned()
        }
        (Some(_), 0 | 1) => "This is the only node. Losing it stops writes, and loses all data that is not in a backup.".to_owned(),
        (Some(set), 2) if set.k > 0 && !set.members.iter().any(|member| lives(member.node)) => {
            "Writes wait, because the only standby is unreachable. If it is not back in time (`degrade_after` in \
             `hasup options list`), writes continue without it.".to_owned()
        }
        (Some(set), 2) if set.k == 0 && !set.allows_data_loss() && is_one_missing => {
            "Only the active node has the latest data. Losing it stops writes, and all changes since the standby was \
             lost exist nowhere else. Repair or replace the unreachable nodes.".to_owned()
        }
        (Some(_), 2) if nodes.len() == 2 => {
            "Losing the standby loses no data and delays writes for some seconds. Losing the active node stops writes \
             until it is back, because one node of two is not a majority. Add a third node.".to_owned()
        }
        (Some(_), _) if is_one_missing => format!("{more}. Repair or replace the unreachable nodes."),
        (Some(_), _) if let [NodeStatus { name, held_back_on: Some(major), .. }] = idle.as_slice() => {
            format!("{more}. {name} is held back on PostgreSQL {major}.")
        }
        (Some(_), _) if !idle.is_empty() => {
            let names: Vec<&str> = idle.iter().map(|node| node.name.as_str()).collect();
            let do_not = if names.len() == 1 { "does not" } else { "do not" };
            let names = names.join(" and ");
            format!("{more}. {names} {do_not} stream from the active node.")
        }
        (Some(set), _) if set.allows_data_loss() => {
            let window = "Losing the active node loses the last commits: some hundred milliseconds of them, or as much \
                as the standby lags behind, because commits do not wait for standbys (durability=one_node)";
            format!("{window}. Writes continue within seconds. The lost commits are saved when the node comes back.")
        }
        (Some(set), _) if set.k == 0 => {
            "Losing the active node stops writes until it is back, because commits do not wait for standbys and only \
             the active node has them all.".to_owned()
        }
        (Some(_), _) if survived == 0 => "Losing one node may stop writes until the present change of the cluster is complete.".to_owned(),
        (Some(set), _) if set.members.len() < set.k as usize + survived => format!(
            "{losses} loses no acknowledged commit; writes continue within seconds, or after `degrade_after` if too few \
             standbys remain."
        ),
        (Some(_), _) => format!("{losses} loses no acknowledged commit; writes continue within seconds."),
    }
}

/// Returns how many arbitrary nodes of a cluster without a database can fail now, with another one taking over.
pub(super) fn tolerated_failures_without_database(record: &Assignment, nodes: &[NodeStatus]) -> usize {
    let lives = |id: NodeId| nodes.iter().any(|node| node.id == id && node.is_reachable);
    let data = || nodes.iter().filter(|node| node.capabilities().holds_data);
    // A new active node must hear from half of the other data nodes, to find every confirmed file.
    let spare = data().filter(|node| node.is_reachable).count().saturating_sub(data().count().div_ceil(2));
    hasup_ha::quorum::voter_failure_tolerance(record, lives).min(spare)
}

/// Describes what the loss of a server of `hasup agent` would cost, if the cluster can lose `survived` servers.
pub(super) fn describe_failure_cost_of_servers(survived: usize, majority: bool, nodes: &[NodeStatus]) -> String {
    match survived {
        _ if !majority => "This server cannot reach a majority of the servers. Ask another one.".to_owned(),
        _ if nodes.len() == 1 => {
            "This is the only server. Losing it loses all data that is not in a snapshot.".to_owned()
        }
        0 => "Losing one more server may stop all writes.".to_owned(),
        1 => "Losing any one server loses no data; writes continue within seconds.".to_owned(),
        many => format!("Losing any {many} servers loses no data; writes continue within seconds."),
    }
}

/// Describes for the operator of a cluster without a database what a node failure would cost right now.
pub(super) fn describe_failure_cost_without_database(
    record: Option<&Assignment>,
    majority: bool,
    nodes: &[NodeStatus],
) -> String {
    let is_any = |state| nodes.iter().any(|node| node.state == Some(state));
    let is_one_missing = nodes.iter().any(|node| !node.is_reachable && !node.is_spare);
    let text = match record.map_or(0, |record| tolerated_failures_without_database(record, nodes)) {
        _ if !majority && is_any(NodeState::ActiveMinority) => {
            "Services run without a majority, on one node alone. If the others have an active node, its files \
             win, and the changes made here are later preserved for salvage."
        }
        _ if !majority => {
            "This node cannot reach a majority of the voters, so it does not know whether a node is active. Ask \
             another node."
        }
        _ if !is_any(NodeState::Active) => "No node is active at present. What the cluster waits for is shown below.",
        _ if nodes.len() == 1 => {
            "This is the only node. Losing it stops the services, and loses all files and keys that are not in a \
             backup."
        }
        0 if is_one_missing => {
            "HA is degraded: one more failure may stop the services. Repair or replace the unreachable nodes."
        }
        0 if nodes.len() == 2 => {
            "Losing the active node stops the services until it is back, because one node of two is not a majority. \
             Add a third node."
        }
        0 => "Losing one node may stop the services until the present change of the cluster is complete.",
        _ if is_one_missing => {
            "HA is degraded, but the services survive another failure. Repair or replace the unreachable nodes."
        }
        1 => "Losing any one node loses no confirmed file and no key; services continue within seconds.",
        many => {
            return format!(
                "Losing any {many} nodes loses no confirmed file and no key; services continue within seconds."
            );
        }
    };
    text.to_owned()
}

/// Returns whether the active node has an established assignment but does not yet report that it accepts writes.
/// Usually its daemon has just restarted.
fn is_active_node_checking_postgres(record: Option<&Assignment>, nodes: &[NodeStatus]) -> bool {
    let active = record.filter(|record| record.opened).map(|record| record.node);
    nodes.iter().any(|node| Some(node.id) == active && node.state == Some(NodeState::Promoting))
}

#[cfg(test)]
mod tests {
    use hasup_base::types::{DataIncarnation, Generation, Lsn, Timeline, WalPosition};
    use hasup_ha::record::MemberKind;
    use hasup_ha::record::{AssignmentReason, DataMember};
    use hasup_store::tables::ReplicatedState;

    use super::*;
    use crate::status::publish::is_spare;
    use crate::status::publish::tests::standby_status;
    use crate::status::publish::warnings::member_warnings;

    #[test]
    fn losing_a_spare_does_not_degrade_the_cluster() {
        let member = |node| DataMember { node: NodeId(node), incarnation: DataIncarnation(1) };
        let mut record = Assignment {
            generation: Generation(2),
            node: NodeId(1),
            incarnation: DataIncarnation(1),
            promoted: Generation(2),
            timeline: Timeline(2),
            start: WalPosition { timeline: Timeline(1), lsn: Lsn(0) },
            why: AssignmentReason::Bootstrap,
            voter_sets: vec![[1, 2, 3].map(NodeId).into()],
            commit_sets: vec![SyncStandbySet { members: [member(2), member(3)].into(), k: 1 }],
            opened: true,
            since_opened: Vec::new(),
            site: None,
        };
        let spares = |record: &Assignment| [1, 2, 3, 4].map(|node| is_spare(record, NodeId(node)));
        assert_eq!(spares(&record), [false, false, false, true]);

        let mut nodes: Vec<NodeStatus> = (1..=4).map(standby_status).collect();
        nodes[0].state = Some(NodeState::Active);
        (nodes[3].is_reachable, nodes[3].is_spare) = (false, true);
        let cost = |nodes: &[NodeStatus]| describe_failure_cost(Some(&record), true, nodes, &[]);
        assert!(cost(&nodes).starts_with("Losing any one node loses no acknowledged commit"), "{}", cost(&nodes));
        let told = member_warnings(&ReplicatedState::default(), "n1", true, &nodes, |_| Vec::new()).remove(0).message;
        assert!(told.contains("n4 is unreachable: it is a spare, "), "{told}");
        let heard_and_idle = [&nodes[3]];
        assert!(
            describe_failure_cost(Some(&record), false, &nodes, &[]).starts_with("This node cannot reach a majority")
        );
        assert!(describe_failure_cost(Some(&record), true, &nodes, &heard_and_idle).starts_with("Losing any one"));
        nodes[3].is_spare = false;
        assert!(cost(&nodes).starts_with("HA is degraded"), "{}", cost(&nodes));

        nodes[0].state = Some(NodeState::Promoting);
        assert!(cost(&nodes).contains("writes continue meanwhile"), "{}", cost(&nodes));

        nodes[0].state = Some(NodeState::Active);
        assert_eq!(waiting_commits_message(&record, &nodes, &[NodeId(3)].into()), None, "one of two is enough");
        let both = waiting_commits_message(&record, &nodes, &[NodeId(4)].into()).unwrap();
        assert!(both.starts_with("Writes wait, because commits need 1 more of n2 and n3 to stream from n1"), "{both}");
        nodes[2].postgres_failure = Some("a folder is missing".to_owned());
        let told = waiting_commits_message(&record, &nodes, &[NodeId(4)].into()).unwrap();
        assert!(told.ends_with("The warnings say what is wrong on n3."), "{told}");

        record.commit_sets.push(SyncStandbySet { members: [member(2), member(3), member(4)].into(), k: 2 });
        assert_eq!(spares(&record), [false; 4], "commits may wait for it");
        record.commit_sets.pop();
        record.voter_sets = vec![[NodeId(1)].into()];
        assert_eq!(spares(&record), [false; 4], "one vote alone is no redundancy");
    }

    #[test]
    fn remaining_node_of_two_reports_whether_it_writes_and_what_its_loss_would_cost() {
        let member = DataMember { node: NodeId(2), incarnation: DataIncarnation(1) };
        let mut nodes: Vec<NodeStatus> = (1..=2).map(standby_status).collect();
        nodes[0].state = Some(NodeState::Active);
        let mut record = Assignment {
            generation: Generation(2),
            node: NodeId(1),
            incarnation: DataIncarnation(1),
            promoted: Generation(2),
            timeline: Timeline(2),
            start: WalPosition { timeline: Timeline(1), lsn: Lsn(0) },
            why: AssignmentReason::Bootstrap,
            voter_sets: vec![[NodeId(1)].into()],
            commit_sets: vec![SyncStandbySet { members: [member].into(), k: 1 }],
            opened: true,
            since_opened: Vec::new(),
            site: None,
        };
        let cost = |record: &Assignment, nodes: &[NodeStatus]| describe_failure_cost(Some(record), true, nodes, &[]);
        assert!(cost(&record, &nodes).starts_with("Losing the standby loses no data"));
        nodes[1].is_reachable = false;
        assert!(cost(&record, &nodes).starts_with("Writes wait, because the only standby is unreachable"));
        record.commit_sets = vec![SyncStandbySet::none()];
        for witnesses in 0..2 {
            assert!(cost(&record, &nodes).starts_with("Only the active node has the latest data"), "{witnesses}");
            nodes.push(NodeStatus { kind: MemberKind::Witness, ..standby_status(3) });
        }
    }
}
