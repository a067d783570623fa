//! The check whether another node could take over if the active node failed now, and how soon.

use std::collections::BTreeSet;
use std::time::Duration;

use hasup_api::status::{CONSENSUS_CHECK, NodeStatus};
use hasup_base::types::NodeId;
use hasup_ha::condition::NodeCondition;
use hasup_ha::guards::{condition_of, failover_obstacle};
use hasup_ha::quorum::majority_of;
use hasup_ha::readiness::{Obstacle, Readiness};
use hasup_ha::record::Assignment;
use hasup_ha::state::NodeState;
use hasup_ha::suitability::Suitability;

use crate::database::cluster_settings::join_with_and;

/// Returns why no failover would happen although enough nodes are reachable, with the consequences, or `None` if it
/// would. `without_raft` are the nodes whose Raft has stopped, and `me` is the reporting node.
pub(super) fn failover_blocker(
    record: &Assignment,
    nodes: &[NodeStatus],
    without_raft: &BTreeSet<NodeId>,
    me: NodeId,
) -> Option<String> {
    let active = nodes.iter().find(|node| node.id == record.node && node.state == Some(NodeState::Active))?;
    let active = &active.name;
    let votes =
        |node: &NodeId| !without_raft.contains(node) && nodes.iter().any(|it| it.id == *node && it.is_reachable);
    let is_at_its_limit =
        |voters: &BTreeSet<NodeId>| voters.iter().filter(|node| votes(node)).count() <= majority_of(voters.len());
    if !without_raft.is_empty() && record.voter_sets.iter().any(is_at_its_limit) {
        let stopped = nodes.iter().filter(|node| without_raft.contains(&node.id)).map(|node| node.name.as_str());
        let stopped = stopped.collect::<Vec<_>>().join(" and ");
        return Some(format!(
            "HA is degraded: one more failure may stop writes, because Raft has stopped on {stopped}. The warnings say what to do."
        ));
    }
    // A node whose own Raft has stopped knows nothing about the leader.
    let own = nodes.iter().find(|node| node.id == me && !without_raft.contains(&me));
    let consensus = own.and_then(|own| own.checks.get(CONSENSUS_CHECK));
    if consensus.is_some_and(|check| !check.is_passing) {
        return Some(format!(
            "There is no Raft leader, so no other node can become active. Writes continue, but if {active} is lost, they stop until there \
             is a leader. Check that the nodes reach each other's peer port over TCP."
        ));
    }
    let mut others = nodes.iter().filter(|node| node.capabilities().holds_data && node.id != record.node);
    if !others.any(|node| node.is_reachable && !node.nofailover && node.held_back_on.is_none()) {
        return Some(format!(
            "If {active} is lost, writes stop until it is back, because no other node that is up may become active. \
             `hasup nodes set NODE nofailover=false` allows it."
        ));
    }
    None
}

/// Describes the risk if any reachable node is among `with_broken_link`, which cannot connect to every running member.
pub(super) fn describe_broken_links(nodes: &[NodeStatus], with_broken_link: &BTreeSet<NodeId>) -> Option<String> {
    let affected = nodes.iter().filter(|node| node.is_reachable && with_broken_link.contains(&node.id));
    let names: Vec<&str> = affected.map(|node| node.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "HA is degraded: one more failure may stop writes, because {} cannot connect to every other node. The \
             warnings say what to do.",
            join_with_and(&names)
        )
    })
}

/// Describes the risk if no standby is ready to take over, or if any could not run the services or lacks their files.
pub(super) fn describe_unready_standbys(
    record: &Assignment,
    nodes: &[NodeStatus],
    readiness_of: impl Fn(NodeId) -> Readiness,
) -> Option<String> {
    let is_standby = |node: &&NodeStatus| node.capabilities().holds_data && node.id != record.node && node.is_reachable;
    let current = nodes.iter().filter(|node| node.held_back_on.is_none());
    let standbys: Vec<_> = current.filter(is_standby).map(|node| (node, readiness_of(node.id))).collect();

    let stops_services =
        |obstacle| matches!(obstacle, Obstacle::Reported(NodeCondition::ServicesBlocked | NodeCondition::FilesBehind));
    if let Some((node, _)) = standbys.iter().find(|(_, readiness)| readiness.obstacles().any(stops_services)) {
        return Some(format!(
            "Losing the active node may stop the services, because {} is not ready to take over. `hasup services` and \
             `hasup files` there show why.",
            node.name
        ));
    }

    let active = readiness_of(record.node);
    let successors = standbys.iter().filter(|(node, _)| node.capabilities().may_become_active);
    let obstacles = successors.map(|(node, readiness)| Some((*node, failover_obstacle(readiness, &active)?)));
    let obstacles: Vec<(&NodeStatus, Obstacle)> = obstacles.collect::<Option<_>>()?;

    // If the standbys only fail to stream, the count of tolerated failures decides, as it allows for brief gaps.
    let is_reported = |obstacle: Obstacle| condition_of(obstacle).is_some();
    if !standbys.iter().any(|(_, it)| it.obstacles().any(is_reported)) || obstacles.is_empty() {
        return None;
    }
    let reasons: Vec<String> = obstacles.iter().map(|(node, it)| format!("{} {}", node.name, it.phrase())).collect();
    Some(format!(
        "HA is degraded: losing the active node may fail clients, because no standby is ready to take over: {}.",
        reasons.join(", ")
    ))
}

fn may_succeed(node: &NodeStatus, record: &Assignment) -> bool {
    node.capabilities().may_become_active && node.id != record.node && node.is_reachable && node.held_back_on.is_none()
}

/// Returns the number of standbys that may become active and report no obstacle to that. The cluster survives at most
/// as many failures, as the active node and the best standbys may be the ones that fail.
pub(super) fn count_ready_successors(
    record: &Assignment,
    nodes: &[NodeStatus],
    readiness_of: impl Fn(NodeId) -> Readiness,
) -> usize {
    let active = readiness_of(record.node);
    let is_successor = |node: &&NodeStatus| may_succeed(node, record);
    // As above, the count of tolerated failures already allows for standbys that do not stream.
    let is_ready =
        |node: &&NodeStatus| failover_obstacle(&readiness_of(node.id), &active).and_then(condition_of).is_none();
    nodes.iter().filter(is_successor).filter(is_ready).count()
}

/// Describes a cluster that has the voters and copies for more failures, but only `ready` successors.
pub(super) fn describe_few_successors(ready: usize) -> String {
    let (failures, standbys) = match ready {
        1 => ("one failure".to_owned(), "one standby is".to_owned()),
        many => (format!("{many} failures"), format!("{many} standbys are")),
    };
    format!(
        "The cluster survives only {failures}, because only {standbys} ready to take over. `hasup nodes` shows why."
    )
}

/// Returns whether a failover might wait for one standby to fetch the WAL of another that has an obstacle (L12 f).
/// `updating` is the holder of the update lock.
pub(super) fn may_wait_for_fetch(
    record: &Assignment,
    nodes: &[NodeStatus],
    updating: Option<NodeId>,
    readiness_of: impl Fn(NodeId) -> Readiness,
) -> bool {
    let is_successor = |node: &&NodeStatus| may_succeed(node, record);
    let rank_of = |node: &NodeStatus| {
        // A standby that does not stream has less WAL than the others, so no node fetches from it.
        let readiness = readiness_of(node.id);
        let reported = readiness.obstacles().filter(|obstacle| condition_of(*obstacle).is_some());
        Suitability::of_obstacles(reported, updating == Some(node.id))
    };

    let ranks: BTreeSet<Suitability> = nodes.iter().filter(is_successor).map(rank_of).collect();
    ranks.last().zip(ranks.first()).is_some_and(|(best, worst)| best.displaces(*worst))
}

/// Returns the time that the standby with the most received WAL left would take to replay it. The new active node
/// needs its own replay, and a standby's, before it accepts writes.
pub(super) fn replay_time(nodes: &[NodeStatus]) -> Duration {
    /// The speed of replay that has to read most pages from an SSD. It is several times higher from memory.
    const REPLAY_BYTES_PER_SECOND: u64 = 10_000_000;
    let backlog = |node: &NodeStatus| Some(node.replay_lag_bytes?.saturating_sub(node.lag_bytes?));
    let standbys = nodes.iter().filter(|node| node.is_reachable && !node.is_spare);
    // The rest of the limit already has a second for the promotion.
    Duration::from_secs(standbys.filter_map(backlog).max().unwrap_or(0) / REPLAY_BYTES_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use hasup_api::status::CheckStatus;
    use hasup_base::types::{DataIncarnation, Generation, Lsn, Timeline, WalPosition};
    use hasup_ha::heartbeat::{DataReport, NodeReport};
    use hasup_ha::record::{AssignmentReason, DataMember, SyncStandbySet};

    use super::*;
    use crate::status::publish::tests::standby_status;

    fn assignment() -> Assignment {
        let member = |node| DataMember { node: NodeId(node), incarnation: DataIncarnation(1) };
        Assignment {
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
        }
    }

    fn readiness_with(condition: Option<NodeCondition>) -> Readiness {
        let incarnation = DataIncarnation(1);
        let data = DataReport { incarnation, is_intact: true, position: None, stated: None, replayed: None };
        Readiness::of_report(&NodeReport {
            state: NodeState::Standby,
            data: Some(data),
            is_fit: true,
            troubles: condition.into_iter().collect(),
            ..NodeReport::default()
        })
    }

    #[test]
    fn status_promises_a_failover_only_with_a_ready_successor() {
        use NodeCondition::{DataDamaged, DiskLow, ReplayStuck, Unchecked};
        let mut nodes: Vec<NodeStatus> = (1..=3).map(standby_status).collect();
        let risk = |nodes: &[NodeStatus], conditions: [Option<NodeCondition>; 3]| {
            let readiness_of = |node: NodeId| readiness_with(conditions[usize::try_from(node.0 - 1).unwrap()]);
            describe_unready_standbys(&assignment(), nodes, readiness_of).unwrap_or_default()
        };

        assert_eq!(risk(&nodes, [None, Some(DataDamaged), None]), "");
        assert_eq!(risk(&nodes, [Some(DiskLow); 3]), "");
        assert!(risk(&nodes, [Some(Unchecked); 3]).contains("n2 has not been checked yet"));
        let both = risk(&nodes, [None, Some(DataDamaged), Some(ReplayStuck)]);
        assert!(both.ends_with("n2 has damaged data, n3 does not replay its WAL."), "{both}");

        nodes[2].nofailover = true;
        assert!(risk(&nodes, [None, Some(DataDamaged), None]).ends_with("take over: n2 has damaged data."));
    }

    #[test]
    fn failover_limit_allows_for_a_fetch_only_between_unequal_standbys() {
        use NodeCondition::{DataDamaged, DiskLow, Unchecked};
        let nodes: Vec<NodeStatus> = (1..=3).map(standby_status).collect();
        let rows = [
            ([Some(DataDamaged), None, None], None, false),
            ([None, Some(DataDamaged), None], None, true),
            ([None, Some(Unchecked), None], None, false),
            ([Some(DiskLow); 3], None, false),
            ([None; 3], Some(NodeId(3)), true),
        ];
        for (conditions, updating, expected) in rows {
            let readiness_of = |node: NodeId| readiness_with(conditions[usize::try_from(node.0 - 1).unwrap()]);
            assert_eq!(may_wait_for_fetch(&assignment(), &nodes, updating, readiness_of), expected, "{conditions:?}");
        }
    }

    #[test]
    fn impaired_and_marked_standbys_do_not_count_as_successors() {
        let mut nodes: Vec<NodeStatus> = (1..=5).map(standby_status).collect();
        let count = |nodes: &[NodeStatus], damaged: &[u64]| {
            let condition = |node: NodeId| damaged.contains(&node.0).then_some(NodeCondition::DataDamaged);
            count_ready_successors(&assignment(), nodes, |node| readiness_with(condition(node)))
        };
        assert_eq!(count(&nodes, &[]), 4);
        assert_eq!(count(&nodes, &[2, 3, 4]), 1);

        nodes[4].nofailover = true;
        assert_eq!(count(&nodes, &[2]), 2);
    }

    #[test]
    fn status_promises_no_failover_without_a_raft_leader_or_a_successor() {
        let record = assignment();
        let mut nodes: Vec<NodeStatus> = (1..=3).map(standby_status).collect();
        nodes[0].state = Some(NodeState::Active);
        let told = |nodes: &[NodeStatus], stopped: &[u64]| {
            let stopped = stopped.iter().copied().map(NodeId).collect();
            failover_blocker(&record, nodes, &stopped, NodeId(2)).unwrap_or_default()
        };
        assert_eq!(told(&nodes, &[]), "");
        assert!(told(&nodes, &[3]).contains("Raft has stopped on n3"));
        let no_leader = CheckStatus {
            is_passing: false,
            detail: "there is no Raft leader".to_owned(),
            interval_ms: 250,
            ttl_ms: 1000,
            moves_role: false,
        };
        nodes[1].checks.insert(CONSENSUS_CHECK.to_owned(), no_leader);
        let cost = told(&nodes, &[]);
        assert!(
            cost.contains("no other node can become active") && cost.contains("if n1 is lost, they stop"),
            "{cost}"
        );
        nodes[1].checks.clear();
        nodes[2].nofailover = true;
        assert_eq!(told(&nodes, &[]), "", "n2 takes over");
        nodes[1].nofailover = true;
        assert!(told(&nodes, &[]).contains("writes stop until it is back"));
    }
}
