//! Selection of the next active node: whose WAL position to wait for, and which candidate wins (L12).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use hasup_base::mutation::Mutation;
use hasup_base::types::{BootTime, Lsn, NodeId, WalPosition};

use super::obstacles::{is_peer_port_blocked, prefer_suitable_node, suitability_of};
use super::{AssignmentWaitReason, LeaderPlanner};
use crate::heartbeat::NodeReport;
use crate::quorum::{PositionReport, may_lack_commits};
use crate::record::{MinorityPolicy, ResignReason};
use crate::state::NodeState;
use crate::suitability::Suitability;
use crate::view::MemberView;

/// The tie-breakers between failover candidates with equal WAL, in order of importance. Greater is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CandidatePreference {
    has_not_failed: bool,
    is_not_leaving: bool,
    /// Whether a switchover requests the candidate. An operator who forces one has accepted its obstacles.
    is_switchover_target: bool,
    /// Whether the candidate may have changed files without quorum, in a cluster without a database. They are kept if
    /// it becomes active again (L31).
    may_have_minority_files: bool,
    /// False for the node that has just resigned because it could not serve, whatever it reports now.
    has_not_given_up: bool,
    /// The rank of the candidate's known obstacles. A node is chosen even if all have some.
    suitability: Suitability,
    /// Whether the candidate differs from the node that has just lost the active role.
    is_other_node: bool,
    /// Whether the candidate is known to have no obstacle.
    is_ready: bool,
    priority: u32,
}

/// Returns a node whose final WAL position the leader waits for, although all acknowledged commits are already
/// accounted for.
///
/// After a clean resignation the leader waits for the requested target or any live standby, or else the role would
/// return to the node that resigned. It also gives a preferred candidate time to report, or else the first node to
/// report would win regardless of priorities.
pub(super) fn awaited_position_report(
    planner: &LeaderPlanner<'_>,
    answers: &BTreeMap<NodeId, PositionReport>,
) -> Option<NodeId> {
    let lone = || match planner.view.has_database {
        true => awaited_minority_writer(planner, answers).or_else(|| awaited_after_partition(planner, answers)),
        false => awaited_minority_files(planner, answers),
    };
    awaited_handover_target(planner, answers).or_else(|| awaited_preferred_standby(planner, answers)).or_else(lone)
}

/// Returns the former active node if it is reachable again and is still ending possible minority writes (L28).
///
/// That node then has the most WAL. If another node were chosen first, the minority writes would leave the
/// cluster's history and need salvage.
fn awaited_minority_writer(planner: &LeaderPlanner<'_>, answers: &BTreeMap<NodeId, PositionReport>) -> Option<NodeId> {
    let report = planner.report_of(planner.a.node).filter(|report| report.resigned >= planner.a.generation)?;
    let was_cut_off =
        report.state == NodeState::ActiveMinority || report.resign_reason == Some(ResignReason::LeaseOver);
    let is_back =
        planner.view.members.get(&planner.a.node)?.is_reachable && report.data.is_some_and(|data| data.is_intact);
    let is_awaited =
        !answers.contains_key(&planner.a.node) && planner.view.resigned_for <= planner.view.timing.promote_timeout;
    (planner.view.minority == MinorityPolicy::Active && was_cut_off && is_back && is_awaited).then_some(planner.a.node)
}

/// Returns the former active node if the failover should wait for its WAL position because the leader has only just
/// regained quorum and minority writes are allowed. The node need not be reachable yet.
///
/// Network links do not all return at once, and two standbys need only a few heartbeats to replace the node and its
/// minority writes (L28).
fn awaited_after_partition(planner: &LeaderPlanner<'_>, answers: &BTreeMap<NodeId, PositionReport>) -> Option<NodeId> {
    let is_recent = has_just_regained_quorum(planner);
    let is_awaited = planner.view.members.contains_key(&planner.a.node) && !answers.contains_key(&planner.a.node);
    (planner.view.minority == MinorityPolicy::Active && is_recent && is_awaited).then_some(planner.a.node)
}

fn has_just_regained_quorum(planner: &LeaderPlanner<'_>) -> bool {
    planner.view.quorum_regained_for.is_some_and(|since| since <= planner.view.timing.promote_timeout)
}

/// Returns the last active node of a cluster without a database if it may have changed files without quorum, and may
/// be about to become eligible again (L31).
///
/// No WAL position keeps another node from being chosen, so the node is awaited until it has stopped its services and
/// heartbeats pass in both directions.
fn awaited_minority_files(planner: &LeaderPlanner<'_>, answers: &BTreeMap<NodeId, PositionReport>) -> Option<NodeId> {
    let (view, node) = (planner.view, planner.a.last_established_node());
    let is_reachable = view.members.get(&node)?.is_reachable;
    let is_ready = is_reachable && answers.contains_key(&node);
    let is_returning = node == planner.a.node
        && planner.has_active_node_resigned()
        && may_have_minority_files(planner, node)
        && (is_reachable || view.active_unreachable_for <= view.timing.report_max_age)
        && view.resigned_for <= view.timing.promote_timeout;
    let is_awaited = !is_ready && (is_returning || has_just_regained_quorum(planner));
    (view.minority == MinorityPolicy::Active && is_awaited).then_some(node)
}

fn awaited_handover_target(planner: &LeaderPlanner<'_>, answers: &BTreeMap<NodeId, PositionReport>) -> Option<NodeId> {
    let report = planner.report_of(planner.a.node).filter(|report| report.resigned >= planner.a.generation)?;
    let is_orderly = matches!(report.resign_reason, Some(ResignReason::Switchover | ResignReason::Stopping));
    if !is_orderly || planner.view.resigned_for > planner.view.timing.handover_timeout {
        return None;
    }
    let wished = planner.view.goals.switchover.as_ref().and_then(|goal| goal.to);
    let is_meant = |node: NodeId| wished.is_none_or(|wished| wished == node);
    let mut candidates = planner
        .reports()
        .filter(|(node, member, report)| is_possible_successor(planner, *node, member, report) && is_meant(*node))
        .peekable();
    let first = candidates.peek().map(|(node, ..)| *node);
    // If no target was requested, one report is enough.
    let has_stated = candidates.any(|(node, ..)| answers.contains_key(&node));
    first.filter(|_| !has_stated)
}

/// Returns a standby whose WAL position may still arrive and that, with equal WAL, would be preferred to all nodes
/// that have reported.
fn awaited_preferred_standby(
    planner: &LeaderPlanner<'_>,
    answers: &BTreeMap<NodeId, PositionReport>,
) -> Option<NodeId> {
    let timing = &planner.view.timing;
    let resigned = planner.report_of(planner.a.node).filter(|report| report.resigned >= planner.a.generation);
    let (asked_for, limit) = match resigned.map(|report| &report.resign_reason) {
        // In a planned handover, choosing the preferred node matters more than a few tenths of a second.
        Some(Some(ResignReason::Switchover | ResignReason::Stopping)) => {
            (planner.view.resigned_for, timing.position_report_timeout * 3)
        }
        Some(_) => (planner.view.resigned_for, timing.position_report_timeout),
        None => (
            planner.view.active_unreachable_for.saturating_sub(timing.promise_duration()),
            timing.position_report_timeout,
        ),
    };
    if asked_for > limit {
        return None;
    }
    let is_able = |node: NodeId| ineligibility_reason(planner, node).is_none();
    let best = answers.keys().filter(|node| is_able(**node)).map(|node| preference(planner, *node)).max();
    let is_on_its_way = |node: NodeId, member: &MemberView, report: &NodeReport| {
        // A standby that was not streaming when the role ended has less WAL.
        let is_behind = |since: &BootTime| planner.view.now.since(*since) > timing.lease;
        let has_all = !planner.view.not_streaming_since.get(&node).is_some_and(is_behind);
        !answers.contains_key(&node) && is_possible_successor(planner, node, member, report) && is_able(node) && has_all
    };
    let awaited = planner.reports().filter(|(node, member, report)| is_on_its_way(*node, member, report));
    let awaited = awaited.map(|(node, ..)| node).filter(|node| Some(preference(planner, *node)) > best);
    awaited.max_by_key(|node| preference(planner, *node))
}

fn is_possible_successor(planner: &LeaderPlanner<'_>, node: NodeId, member: &MemberView, report: &NodeReport) -> bool {
    let has_data = member.capabilities().holds_data && report.data.is_some_and(|data| data.is_intact);
    node != planner.a.node && member.is_reachable && has_data
}

pub(super) fn preference(planner: &LeaderPlanner<'_>, node: NodeId) -> CandidatePreference {
    let member = planner.view.members.get(&node);
    let wished = planner.view.goals.switchover.as_ref().filter(|goal| planner.a.covers_generation(goal.from));
    let has_failed = planner.view.failed_promotion.get(&node).is_some_and(|until| *until > planner.view.now);

    let resign_reason = planner.report_of(node).and_then(|report| report.resign_reason.as_ref());
    let has_given_up = node == planner.a.node
        && planner.has_active_node_resigned()
        && resign_reason.is_some_and(ResignReason::may_recur_on_next_node);

    let suitability =
        if is_peer_port_blocked(planner, node) { Suitability::CannotServe } else { suitability_of(planner, node) };
    CandidatePreference {
        has_not_failed: !has_failed,
        is_not_leaving: !member.is_some_and(|member| member.is_leaving),
        is_switchover_target: wished.is_some_and(|goal| goal.to.map_or(node != planner.a.node, |to| to == node)),
        may_have_minority_files: may_have_minority_files(planner, node),
        has_not_given_up: !has_given_up,
        suitability: suitability.min(Suitability::Unknown),
        is_other_node: node != planner.a.node || super::sites::is_role_changing(planner),
        is_ready: suitability == Suitability::Ready,
        priority: member.map_or(0, |member| member.priority),
    }
}

/// Returns whether `node` is the last active node of a cluster without a database, and has lost its role in a way
/// after which it may have run services without quorum (L28).
fn may_have_minority_files(planner: &LeaderPlanner<'_>, node: NodeId) -> bool {
    let was_cut_off = |report: &NodeReport| {
        matches!(report.resign_reason, Some(ResignReason::LeaseOver | ResignReason::ServicesStopped))
    };
    !planner.view.has_database
        && planner.view.minority == MinorityPolicy::Active
        && node == planner.a.last_established_node()
        && planner.report_of(node).is_some_and(was_cut_off)
        && !planner.view.mutations.is_active(Mutation::IgnoreMinorityFiles)
}

/// Chooses the next active node (L12). The most WAL wins; a requested switchover, suitability and priority break
/// ties.
///
/// If no node with the most WAL is eligible, or all have an obstacle, a node with less may be chosen, provided that it
/// cannot lack an acknowledged commit.
pub(super) fn choose_active_node(
    planner: &LeaderPlanner<'_>,
    answers: &BTreeMap<NodeId, PositionReport>,
) -> Result<NodeId, Option<AssignmentWaitReason>> {
    let rank = |position: WalPosition| position_rank(planner, position);
    let best_of = |of: &dyn Fn(NodeId, &PositionReport) -> bool| {
        let counted = || answers.iter().filter(|(node, answer)| of(**node, answer));
        let most = counted().map(|(_, answer)| rank(answer.position)).max();
        counted()
            .filter(|(_, answer)| Some(rank(answer.position)) == most)
            .map(|(node, _)| *node)
            .collect::<Vec<NodeId>>()
    };
    let best = best_of(&|_, _| true);
    if best.is_empty() {
        return Err(None);
    }
    let is_able = |node: NodeId| ineligibility_reason(planner, node).is_none();
    let mut able: Vec<NodeId> = best.iter().copied().filter(|node| is_able(*node)).collect();
    if able.is_empty() && best.iter().all(|node| is_persistently_ineligible(planner, *node)) {
        // Fall back to the eligible nodes with the most WAL, if they cannot lack an acknowledged commit.
        able = best_of(&|node, answer| is_able(node) && !may_lack_commits(planner.a, answers, answer.position));
    }

    let chosen =
        able.iter().copied().max_by_key(|node| (preference(planner, *node), Reverse(*node))).ok_or_else(|| {
            let node = best.first().copied()?;
            let because = ineligibility_reason(planner, node)?;
            Some(match planner.view.has_database {
                true => AssignmentWaitReason::Candidate { node, because },
                false => AssignmentWaitReason::EligibleNode { node, because },
            })
        })?;
    prefer_suitable_node(planner, answers, &able, chosen).map_err(Some)
}

/// Returns the sort key of a WAL position: the timeline decides before the LSN (L12).
fn position_rank(planner: &LeaderPlanner<'_>, position: WalPosition) -> (u32, Lsn) {
    let ignores_timeline = planner.view.mutations.is_active(Mutation::RankLsnBeforeTimeline);
    (if ignores_timeline { 0 } else { position.timeline.0 }, position.lsn)
}

/// Returns why `node` cannot become active now, or `None` if it is eligible.
pub(super) fn ineligibility_reason(planner: &LeaderPlanner<'_>, node: NodeId) -> Option<String> {
    let member = planner.view.members.get(&node)?;
    let is_fit = member.report.as_ref().is_some_and(|report| report.is_fit);
    if is_blocked_by_pause(planner, node) {
        Some("the cluster is paused".to_owned())
    } else if !member.is_reachable {
        Some("its heartbeats do not pass in both directions".to_owned())
    } else if member.nofailover {
        Some("it is marked nofailover".to_owned())
    } else if !is_fit {
        Some("it reports that it cannot become active; `hasup status` there shows why".to_owned())
    } else {
        None
    }
}

/// Returns whether `node` is ineligible for the active role for a reason that is not transient.
fn is_persistently_ineligible(planner: &LeaderPlanner<'_>, node: NodeId) -> bool {
    let Some(member) = planner.view.members.get(&node) else { return true };
    let is_unfit = member.is_reachable && member.report.as_ref().is_some_and(|report| !report.is_fit);
    let timing = &planner.view.timing;
    let is_late = planner.view.active_unreachable_for > timing.promise_duration() + timing.handover_timeout;
    let is_lasting = member.nofailover || is_unfit || is_late || is_blocked_by_pause(planner, node);
    ineligibility_reason(planner, node).is_some() && is_lasting
}

/// Returns whether a cluster pause prevents `node` from becoming active. During a pause, the role stays with the
/// node that last held it.
fn is_blocked_by_pause(planner: &LeaderPlanner<'_>, node: NodeId) -> bool {
    planner.view.goals.pause.is_some() && node != planner.a.node
}
