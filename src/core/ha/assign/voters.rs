//! Changes of the Raft voters and of Raft leadership, the leader's two lowest-priority tasks (L22, L23, L27).

use std::collections::BTreeSet;

use hasup_base::mutation::Mutation;
use hasup_base::types::NodeId;

use super::{AssignmentChange, AssignmentWaitReason, LeaderPlan, LeaderPlanner, format_node_names};
use crate::heartbeat::{ActiveNodeReport, NodeReport};
use crate::quorum::majority_of;
use crate::record::{Assignment, AssignmentReason};
use crate::view::MemberView;

/// Returns the desired voter set: normally an odd number of nodes, preferring current voters (L23, L32).
fn desired_voters(planner: &LeaderPlanner<'_>, current: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let set = planner.a.commit_sets.last();
    let streaming = planner.reachable_active_report().map(|active| active.streaming).unwrap_or_default();
    // A node that lost its Raft log could vote twice in one term.
    let remembers = |node: NodeId| !planner.view.goals.without_log.contains(&node);
    let is_ready = |node: NodeId, member: &MemberView| {
        let is_counted = match planner.may_confirm(node, planner.a.node) && !planner.a.receives() {
            true => set.is_some_and(|set| set.members.iter().any(|data| data.node == node)),
            // A standby in the active node's zone is in no set (L36), and a receiver has none (L38).
            false => streaming.iter().any(|data| data.node == node),
        };
        // Without a database, the Raft log is all that a voter needs (L31).
        let holds_data = !planner.view.has_database
            || !member.capabilities().confirms_commits
            || node == planner.a.node
            || is_counted;
        let is_here = member.is_reachable && !planner.is_leaving(node) && remembers(node);
        member.capabilities().votes && planner.view.raft_caught_up.contains(&node) && holds_data && is_here
    };
    let stays =
        |node: &NodeId| planner.view.members.contains_key(node) && !planner.is_leaving(*node) && remembers(*node);
    let mut wanted: Vec<NodeId> = current.iter().copied().filter(stays).collect();
    let joiners =
        planner.view.members.iter().filter(|(node, member)| !current.contains(node) && is_ready(**node, member));
    wanted.extend(joiners.map(|(node, _)| *node));
    // The active node sorts first, even if it was a non-voter, so truncating to an odd number never drops it.
    // Unreachable nodes are dropped before reachable ones.
    wanted.sort_by_key(|node| (*node != planner.a.node, !current.contains(node), !is_reachable(planner, *node)));
    if wanted.len().is_multiple_of(2) && !planner.view.allows_even_voters {
        wanted.pop();
    }
    wanted.into_iter().collect()
}

pub(super) fn plan_voter_change_start(planner: &LeaderPlanner<'_>) -> Option<LeaderPlan> {
    let current = planner.a.voter_sets.last()?;
    let wanted = desired_voters(planner, current);
    if !uses_joint_phase(planner) && planner.view.raft_voters != [current.clone()] {
        let order = AssignmentChange::ChangeRaftVoters(current.clone());
        return Some(planner.plan_with_reason(
            order,
            "Raft's voters differ from those in the assignment",
            "L22",
            "Raft's voters change",
        ));
    }
    if wanted == *current || (current.contains(&planner.a.node) && !wanted.contains(&planner.a.node)) {
        return None;
    }
    if wanted.iter().filter(|node| is_reachable(planner, **node)).count() < majority_of(wanted.len()) {
        // The new voters could not grant a lease.
        return None;
    }
    let voter_sets =
        if uses_joint_phase(planner) { vec![current.clone(), wanted.clone()] } else { vec![wanted.clone()] };
    let order = planner
        .set_assignment(Assignment { voter_sets, ..planner.renewed_assignment(AssignmentReason::VotersChanged) });
    let fact = "the members that should vote have changed";
    Some(planner.plan_with_reason(
        order,
        fact,
        "L22",
        &format!("Raft's voters change from {} to {}", format_node_names(current), format_node_names(&wanted)),
    ))
}

/// Returns whether a change of voters passes through a joint phase, in which both sets must grant the lease (L22).
fn uses_joint_phase(planner: &LeaderPlanner<'_>) -> bool {
    !planner.view.mutations.is_active(Mutation::SingleVoterSet)
}

pub(super) fn plan_voter_change_completion(planner: &LeaderPlanner<'_>, active: &ActiveNodeReport) -> LeaderPlan {
    let Some(wanted) = planner.a.voter_sets.last() else { return LeaderPlan::default() };
    if let Some(back) = roll_back_change(planner, wanted) {
        return back;
    }
    if active.leased < planner.a.generation || active.generation < planner.a.generation {
        return LeaderPlan { waiting_on: vec![AssignmentWaitReason::RaftVoters], ..LeaderPlan::default() };
    }
    if planner.view.raft_voters != [wanted.clone()] {
        if !planner.view.has_leadership_transfer_failed
            && let Some(order) = plan_leadership_transfer_to_voter(planner, wanted)
        {
            return planner.plan_with_reason(
                order,
                "the Raft leader will no longer be a voter",
                "L22",
                "Raft leadership moves to another voter",
            );
        }
        let fact = format!(
            "majorities of the old and of the new voters have confirmed the lease of {}",
            planner.a.node.display_name()
        );
        return planner.plan_with_reason(
            AssignmentChange::ChangeRaftVoters(wanted.clone()),
            &fact,
            "L22",
            "Raft's voters change",
        );
    }
    let voter_sets = vec![wanted.clone()];
    let order = planner
        .set_assignment(Assignment { voter_sets, ..planner.renewed_assignment(AssignmentReason::VotersChanged) });
    planner.plan_with_reason(
        order,
        &format!("Raft's voters are {}", format_node_names(wanted)),
        "L22",
        "the change of the voters is complete",
    )
}

/// Plans the rollback of a voter change if a new voter was lost before Raft added it.
///
/// Raft does not add a node that is not caught up, and the pending change blocks all other changes of the
/// assignment. Rolling back is safe because every lease so far has needed a majority of the former voters.
fn roll_back_change(planner: &LeaderPlanner<'_>, wanted: &BTreeSet<NodeId>) -> Option<LeaderPlan> {
    let before = planner.a.voter_sets.first().filter(|before| planner.view.raft_voters == [(*before).clone()])?;
    let is_lost = |node: &&NodeId| {
        !planner.view.raft_caught_up.contains(node) && (!is_reachable(planner, **node) || planner.is_leaving(**node))
    };
    let mut lost: BTreeSet<NodeId> = wanted.difference(before).filter(is_lost).copied().collect();
    let silent: BTreeSet<NodeId> = wanted.iter().filter(|node| !is_reachable(planner, **node)).copied().collect();
    if wanted.len() - silent.len() < majority_of(wanted.len()) {
        // The new voters could not grant a lease, although Raft may still consider them healthy.
        lost.extend(silent);
    }
    if lost.is_empty() {
        return None;
    }
    let voter_sets = vec![before.clone()];
    let order = planner
        .set_assignment(Assignment { voter_sets, ..planner.renewed_assignment(AssignmentReason::VotersChanged) });
    let fact = format!("{} was lost before it became a voter", format_node_names(&lost));
    Some(planner.plan_with_reason(order, &fact, "L22", "the voters stay as they were"))
}

/// Returns whether heartbeats currently pass in both directions between the leader and `node`.
fn is_reachable(planner: &LeaderPlanner<'_>, node: NodeId) -> bool {
    planner.view.members.get(&node).is_some_and(|member| member.is_reachable)
}

/// Returns a leadership transfer if the Raft leader is not in `voters`. The target is a remaining voter, preferably
/// a standby (L22, L27).
///
/// Raft lets a non-voter continue to lead, and a removed leader cannot take itself out of the group. If no current
/// voter can take over, or the transfer failed, the voters are changed first and leadership is transferred
/// afterwards.
pub(super) fn plan_leadership_transfer_to_voter(
    planner: &LeaderPlanner<'_>,
    voters: &BTreeSet<NodeId>,
) -> Option<AssignmentChange> {
    if voters.contains(&planner.view.me) {
        return None;
    }
    let is_able = |node: NodeId, member: &MemberView| {
        let votes = voters.contains(&node) && planner.view.raft_voters.iter().all(|set| set.contains(&node));
        votes && member.is_reachable && planner.view.raft_caught_up.contains(&node)
    };
    let able = planner.view.members.iter().filter(|(node, member)| is_able(**node, member)).map(|(node, _)| *node);
    able.min_by_key(|node| (is_cut_off(planner, *node), *node == planner.a.node))
        .map(AssignmentChange::TransferLeadership)
}

/// Returns whether `node` would lose its election, or give the leadership up again because a majority cannot connect to
/// it (L27 b). Always false if a test enables a deliberate bug.
fn is_cut_off(planner: &LeaderPlanner<'_>, node: NodeId) -> bool {
    let view = planner.view;
    // In a partial partition, the leader lacks the reports of some voters that are in contact with `node`.
    let heard = planner.report_of(node).map(|report| report.hears.clone()).unwrap_or_default();
    let is_blocked = view.links.is_blocked_presuming(&view.raft_voters, node, &heard);
    (is_blocked || view.links.lacks_quorum(&view.raft_voters, node))
        && !view.mutations.is_active(Mutation::TransferToBlockedVoter)
}

/// Plans a transfer of Raft leadership to another voter that can reach the active node, if the leader is the active
/// node or has lost contact with it. One failure must not take out both the leader and the active node (L27 a).
pub(super) fn plan_raft_leadership_transfer(planner: &LeaderPlanner<'_>) -> Option<LeaderPlan> {
    let voters = planner.a.voter_sets.last()?;
    let hears_holder = |report: &NodeReport| report.hears.contains(&planner.a.node);
    // If the active node has died, all nodes lose contact with it within one lease promise of each other, and an
    // election would only delay the failover.
    let timing = &planner.view.timing;
    let alone_is_deaf = planner.view.active_unreachable_for > timing.promise_duration() + timing.lease / 4;
    let fact = match planner.view.me == planner.a.node {
        true => "the Raft leader runs on the active node",
        false if alone_is_deaf => "the Raft leader has lost contact with the active node, another voter has not",
        false => return None,
    };
    let is_better = |node: NodeId, member: &MemberView, report: &NodeReport| {
        node != planner.view.me
            && node != planner.a.node
            && voters.contains(&node)
            && member.is_reachable
            && planner.view.raft_caught_up.contains(&node)
            && hears_holder(report)
            && report.suspects < planner.a.generation
            && !is_cut_off(planner, node)
    };
    let links = &planner.view.links;
    let raft_voters = &planner.view.raft_voters;
    let rank = |node: &NodeId| (!links.can_lead(raft_voters, *node), links.count_failing_voters(raft_voters, *node));
    let better = planner.reports().filter(|(node, member, report)| is_better(*node, member, report));
    better.map(|(node, ..)| node).min_by_key(rank).map(|node| {
        planner.plan_with_reason(
            AssignmentChange::TransferLeadership(node),
            fact,
            "L27",
            "Raft leadership moves to another voter",
        )
    })
}
