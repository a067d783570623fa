//! The status warnings about the cluster's members, each with a hint for the operator.

use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::status::{ExcludedNode, NodeStatus, PauseStatus};
use hasup_base::types::{ByteSize, NodeId};
use hasup_ha::condition::NodeCondition;
use hasup_ha::heartbeat::HeartbeatView;
use hasup_ha::record::Member;
use hasup_store::tables::ReplicatedState;
use hasup_store::tables::agent_cluster::is_agent_cluster;

use crate::cluster::replicas::stays_as_replica;
use crate::cluster::site::has_receiver;
use crate::cluster::zones::zones_of;
use crate::database::cluster_settings::join_with_and;

/// Returns the warnings about the cluster's members. `others` returns the names of the members that reach a node which
/// this node, called `me`, does not.
pub(super) fn member_warnings(
    state: &ReplicatedState,
    me: &str,
    majority: bool,
    nodes: &[NodeStatus],
    others: impl Fn(NodeId) -> Vec<String>,
) -> Vec<Problem> {
    let mut warnings = Vec::new();
    // The only voter keeps its quorum when it is cut off.
    let is_alone = majority && nodes.iter().all(|node| node.name == me || !node.is_reachable);
    let alone =
        if is_alone { format!(". {me} reaches no other node, and may itself be cut off") } else { String::new() };
    for node in nodes.iter().filter(|node| !node.is_reachable) {
        let kept = node.kept_log_bytes.filter(|bytes| *bytes > 0);
        let kept = kept
            .map(|bytes| format!(". A replication slot here keeps {} of WAL for it", ByteSize(bytes)))
            .unwrap_or_default();
        let others = others(node.id);
        if let Some(next) = state.goals.replacing.get(&node.id) {
            let next = next.and_then(|next| state.members.get(&next));
            let message = match next {
                Some(next) => format!("{} is lost; {} takes its place", node.name, next.name),
                None => format!(
                    "{0} is lost, and its place is kept: on the new machine, run `hasup join` with --node-name {0}{kept}",
                    node.name
                ),
            };
            warnings.push(Problem::new(ProblemCode::NodeBeingReplaced, message).on_node(&node.name));
            continue;
        }
        let cure = if !others.is_empty() {
            // The node is running, and the cluster may need it.
            format!(
                "{} can reach it, so it runs. Check the network between {me} and {}",
                others.join(" and "),
                node.name
            )
        } else if majority && is_agent_cluster(state) {
            "check that it runs, and the network to it. If it is lost for good, start an empty server in its place"
                .to_owned()
        } else if majority {
            format!(
                "check that it runs, and the network to it. If it is lost for good, run `hasup nodes replace {0}`, or `hasup nodes remove {0}` to do without it",
                node.name
            )
        } else {
            // A node without quorum may itself be the partitioned one, and cannot remove members.
            "check that it runs, and the network between the two".to_owned()
        };
        let spare = if node.capabilities().is_replica() {
            "it is a replica, so no vote and no write needs it; "
        } else if node.is_spare {
            "it is a spare, so no vote and no write needs it; "
        } else {
            ""
        };
        let from = if others.is_empty() { String::new() } else { format!(" from {me}") };
        let message = format!("{} is unreachable{from}: {spare}{cure}{alone}{kept}", node.name);
        warnings.push(Problem::new(ProblemCode::NodeUnreachable, message).on_node(&node.name));
    }
    // A replacement node is a member alongside the lost one for a while.
    let is_replaced = state.goals.replacing.values().any(Option::is_some);
    let count = voting_members(state).count();
    if count > 1 && count.is_multiple_of(2) && !is_replaced {
        let losses = match count / 2 - 1 {
            0 => "no failure".to_owned(),
            1 => "one failure".to_owned(),
            more => format!("{more} failures"),
        };
        let (members, more) =
            if is_agent_cluster(state) { ("servers", "server") } else { ("nodes", "node, or a witness") };
        let message = format!(
            "an even number of {members} has no advantage: {count} survive {losses}, as {} would. Add one more {more}",
            count - 1
        );
        warnings.push(Problem::new(ProblemCode::EvenNodeCount, message));
    }
    // L12: WAL that only a `nofailover` node holds is fetched from it, provided that an eligible node exists.
    let active = state.assignment.as_ref().map(|record| record.value.node);
    let has_database = |node: &&NodeStatus| node.capabilities().holds_data && node.held_back_on.is_none();
    let others = || nodes.iter().filter(has_database).filter(|node| Some(node.id) != active);
    if others().next().is_some() && others().all(|node| node.nofailover) {
        let cost = if has_receiver(state) { "this site stops following" } else { "writes stop" };
        let message = format!(
            "every node that could take over is marked nofailover. If the active node is lost, {cost} until it is back, \
             or until you remove a mark with `hasup nodes set NODE nofailover=false`"
        );
        warnings.push(Problem::new(ProblemCode::NoFailoverCandidate, message));
    }
    for (node, zone) in &zones_of(state).refused {
        let Some(name) = state.members.get(node).map(|member| member.name.as_str()) else { continue };
        let message = format!(
            "the setting zone = {zone} of {name} is not applied, because all writes would then wait for a second zone. If \
             the machine is in {zone} already, commits may be in one zone only. Add a data node in another zone, or correct \
             the setting and run `systemctl restart hasup` there"
        );
        warnings.push(Problem::new(ProblemCode::ZoneRefused, message).on_node(name));
    }
    for node in state.goals.removing.iter().filter_map(|node| state.members.get(node)) {
        let stays = stays_as_replica(state, node.id).unwrap_or(false);
        let message = format!("{} is {}", node.name, if stays { "becoming a replica" } else { "being removed" });
        warnings.push(Problem::new(ProblemCode::NodeBeingRemoved, message).on_node(&node.name));
    }
    // The warnings above already say that the cluster is not whole, and why.
    if warnings.is_empty() {
        warnings.extend(too_few_voters_warning(state));
    }
    warnings
}

/// Returns the members that may vote, which are all but the replicas.
fn voting_members(state: &ReplicatedState) -> impl Iterator<Item = &Member> {
    state.members.values().map(AsRef::as_ref).filter(|member| member.capabilities().votes)
}

/// Returns the warning that the cluster has enough members to survive a failure, but that too few of them vote so far.
fn too_few_voters_warning(state: &ReplicatedState) -> Option<Problem> {
    // While the voters change, a lease needs a majority of both the old and the new ones.
    let voters = state.assignment.as_ref()?.value.voter_sets.iter().min_by_key(|voters| voters.len())?;
    (voting_members(state).count() >= 3 && voters.len() < 3).then(|| {
        let others = voting_members(state).filter(|member| !voters.contains(&member.id));
        let message = format!(
            "{} cannot vote yet, so one failure can stop the cluster. If this lasts, run `hasup status` there",
            join_with_and(others.map(|member| member.name.as_str()))
        );
        Problem::new(ProblemCode::TooFewVoters, message)
    })
}

/// Returns the warning that a recovery has left too few members for a failover, until nodes have joined or an operator
/// has removed the `excluded` ones.
pub(super) fn excluded_nodes_warning(state: &ReplicatedState, excluded: &[ExcludedNode]) -> Option<Problem> {
    let cost = match voting_members(state).count() {
        _ if excluded.is_empty() => return None,
        1 => "Only one node has the data, and none can take over",
        2 => "Two nodes are too few for a failover",
        _ => return None,
    };
    let names = join_with_and(excluded.iter().map(|node| node.name.as_str()));
    let message = match is_agent_cluster(state) {
        true => format!(
            "a recovery has excluded {names}, and too few servers remain to survive a failure. Start those servers or \
             new ones. To do without one, run `consul force-leave NAME`"
        ),
        false => format!(
            "a recovery has excluded {names}. {cost}. Start those machines so that they rejoin, but only if they can \
             reach this node: otherwise they could accept writes together. Or run `hasup join` on new ones. \
             To do without one, run `hasup nodes remove NODE`"
        ),
    };
    Some(Problem::new(ProblemCode::NodesExcluded, message))
}

/// Returns the warning that the cluster is paused, so that the pause is not forgotten.
pub(super) fn pause_warning(pause: &PauseStatus, has_database: bool) -> Problem {
    let stays = if has_database { ", and PostgreSQL that was stopped by hand stays stopped" } else { "" };
    let message = format!("the cluster is {pause}: no other node becomes active{stays}. `hasup resume` ends the pause");
    Problem::new(ProblemCode::Paused, message)
}

/// Returns the warnings that the reachable peer `node` lacks software that a database uses, or has other collations. Each
/// node reports the details for itself.
pub(super) fn software_warnings(node: &NodeStatus, heartbeats: &HeartbeatView) -> Vec<Problem> {
    let Some(peer) = heartbeats.peers.get(&node.id).filter(|_| node.is_reachable) else { return Vec::new() };
    [NodeCondition::PartsMissing, NodeCondition::CollationsDiffer]
        .into_iter()
        .filter(|condition| peer.report.troubles.contains(condition))
        .map(|condition| Problem::from_condition(condition, &node.name, condition.describe(&node.name)))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hasup_api::problem::messages_of;
    use hasup_base::types::{DataIncarnation, Generation, NodeId, Timeline, WalPosition};
    use hasup_ha::record::{Assignment, AssignmentReason};
    use hasup_store::tables::Versioned;

    use super::*;
    use crate::cluster::tests::member;
    use crate::status::publish::tests::standby_status;

    #[test]
    fn too_few_voters_lasts_while_the_former_voter_is_needed() {
        let warns = |sets: &[&[u64]]| {
            let mut state = ReplicatedState::new();
            (1..=3).for_each(|id| _ = state.members.insert(NodeId(id), Arc::new(member(id, false))));
            let assignment = Assignment {
                generation: Generation(1),
                node: NodeId(1),
                timeline: Timeline(1),
                incarnation: DataIncarnation(1),
                promoted: Generation(1),
                start: WalPosition::default(),
                why: AssignmentReason::VotersChanged,
                voter_sets: sets.iter().map(|set| set.iter().copied().map(NodeId).collect()).collect(),
                commit_sets: Vec::new(),
                opened: true,
                since_opened: Vec::new(),
                site: None,
            };
            state.assignment = Some(Versioned { value: Arc::new(assignment), index: 1 });
            too_few_voters_warning(&state).is_some()
        };
        assert_eq!([warns(&[&[1]]), warns(&[&[1], &[1, 2, 3]]), warns(&[&[1, 2, 3]])], [true, true, false]);
    }

    #[test]
    fn removal_is_not_suggested_for_a_node_that_others_reach() {
        let mut nodes: Vec<NodeStatus> = (1..=3).map(standby_status).collect();
        nodes[0].is_reachable = false;
        let told = |by: &[&str]| {
            let others = |_| by.iter().map(|name| (*name).to_owned()).collect();
            messages_of(&member_warnings(&ReplicatedState::default(), "n3", true, &nodes, others)).concat()
        };
        assert!(told(&[]).contains("`hasup nodes remove n1`"), "{}", told(&[]));
        let reached = told(&["n2"]);
        assert!(
            reached.contains("n1 is unreachable from n3: n2 can reach it, so it runs. Check the network"),
            "{reached}"
        );
        assert!(!reached.contains("remove"), "{reached}");
    }
}
