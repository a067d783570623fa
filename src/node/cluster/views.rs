//! Builds the input views of the decision logic (`ha`) from the latest state of the node's components.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hasup_base::gate::Gate;
use hasup_base::mutation::Mutations;
use hasup_base::types::{BootTime, Generation, NodeId};
use hasup_ha::heartbeat::{HeartbeatView, NodeReport};
use hasup_ha::links::LinkReports;
use hasup_ha::minority_writes::QuorumRegainTracker;
use hasup_ha::record::{EventKind, Member, ResignReason};
use hasup_ha::suitability::FinalPositionTimes;
use hasup_ha::timing::ProtocolTiming;
use hasup_ha::view::{AppliedAssignment, ClusterView, MemberView, TimelineComparison};
use hasup_store::raft::RaftStatus;
use hasup_store::tables::agent_cluster;
use hasup_store::tables::{ReplicatedState, StoredEvent};

use super::operations::updating_node;
use super::replacement::fully_replaced_members;

const HOUR_MS: u64 = 3_600_000;
/// Maximum number of events scanned when counting those of the last hour. Only an unhealthy cluster records more in an
/// hour.
const MAX_EVENTS_PER_HOUR: usize = 1000;

/// Remembers when this node applied the current generation of the assignment. Lease promises and timeouts run from that
/// instant.
#[derive(Debug, Default)]
pub(crate) struct AssignmentAndDivergenceTimes {
    seen: Option<(Generation, BootTime)>,
    diverged: Option<(Generation, BootTime)>,
}

impl AssignmentAndDivergenceTimes {
    /// Returns the latest assignment with the instant at which its generation was first seen. For a new generation,
    /// records `now` as that instant.
    pub(crate) fn applied_assignment(&mut self, state: &ReplicatedState, now: BootTime) -> Option<AppliedAssignment> {
        let versioned = state.assignment.as_ref()?;
        let generation = versioned.value.generation;
        let applied_at = match self.seen {
            Some((seen, at)) if seen == generation => at,
            _ => now,
        };
        self.seen = Some((generation, applied_at));
        Some(AppliedAssignment { assignment: (*versioned.value).clone(), index: versioned.index, applied_at })
    }

    /// Returns when this node's data was first seen to have diverged from the primary that `lineage` refers to, or
    /// `BootTime(0)` if it has not diverged.
    pub(crate) fn diverged_at(&mut self, lineage: Option<(Generation, TimelineComparison)>, now: BootTime) -> BootTime {
        let parted =
            lineage.filter(|(_, verdict)| *verdict == TimelineComparison::Diverged).map(|(promoted, _)| promoted);
        self.diverged = parted.map(|promoted| (promoted, now)).map(|found| match self.diverged {
            Some(known) if known.0 == found.0 => known,
            _ => found,
        });
        self.diverged.map_or(BootTime(0), |(_, at)| at)
    }
}

/// State that the Raft leader carries from one evaluation of the cluster to the next. Discarded when leadership is
/// lost.
#[derive(Debug, Default)]
pub(crate) struct LeaderViewState {
    clock: AssignmentAndDivergenceTimes,
    not_streaming_since: BTreeMap<NodeId, BootTime>,
    failed_promotion: BTreeMap<NodeId, (Generation, BootTime)>,
    resigned_seen: Option<(Generation, BootTime)>,
    final_positions: FinalPositionTimes,
}

impl LeaderViewState {
    /// Returns the leader's view of the cluster.
    pub(crate) fn view(&mut self, facts: LeaderViewInputs<'_>) -> ClusterView {
        let LeaderViewInputs {
            now,
            me,
            state,
            heartbeats: pulse,
            own_report,
            leadership,
            has_failed_to_hand_over,
            caught_up,
            links,
            quorum,
            has_database,
            was_unattended,
        } = facts;
        let timing = ProtocolTiming::from_options(&state.options);
        let record = self.clock.applied_assignment(state, now);
        let replaced = fully_replaced_members(state, &caught_up, |node| {
            let heard = pulse.peers.get(&node).filter(|peer| peer.is_fresh(now, &timing));
            if node == me { Some(own_report) } else { heard.map(|peer| &peer.report) }
        });
        let member_view = |member: &Member| {
            let heard = pulse.peers.get(&member.id);
            let is_me = member.id == me;
            MemberView {
                kind: member.kind,
                priority: member.priority,
                nofailover: member.nofailover,
                is_leaving: state.goals.removing.contains(&member.id) || replaced.contains(&member.id),
                report: if is_me { Some(own_report.clone()) } else { heard.map(|peer| peer.report.clone()) },
                is_reachable: is_me || heard.is_some_and(|peer| peer.is_fresh(now, &timing)),
                ranks_obstacles: member.supports(Gate::Readiness),
            }
        };
        let members: BTreeMap<NodeId, MemberView> =
            state.members.values().map(|member| (member.id, member_view(member))).collect();
        self.track_members(now, &timing, record.as_ref(), &members);
        let resigned_for = self.resigned_for(now, record.as_ref(), &members);
        let holder_unheard_for = self.active_unreachable_for(now, me, record.as_ref(), pulse);
        let generation = record.as_ref().map_or(Generation(0), |record| record.assignment.generation);
        ClusterView {
            now,
            me,
            mutations: Mutations::of_this_process(),
            goals: (*state.goals.value).clone(),
            durability: state.options.durability,
            zones: super::zones::zones_of(state),
            has_leadership_transfer_failed: has_failed_to_hand_over,
            resigned_for,
            quorum_regained_for: quorum.time_since_regained(now, timing.lease),
            role_changes: unhealthy_resignations_last_hour(state),
            role_moves: automatic_failovers_last_hour(state),
            role_changes_max: state.options.role_changes_per_hour,
            minority: state.options.minority.policy,
            active_unreachable_for: holder_unheard_for,
            raft_voters: leadership.voters.clone(),
            raft_caught_up: caught_up,
            links,
            failed_promotion: self.failed_promotion.iter().map(|(node, (_, until))| (*node, *until)).collect(),
            final_position_since: self.final_positions.observe(now, generation, &members),
            updating_node: updating_candidate(state),
            not_streaming_since: self.not_streaming_since.clone(),
            record,
            members,
            timing,
            has_database,
            was_unattended,
            allows_even_voters: agent_cluster::is_agent_cluster(state),
        }
    }

    /// Returns how long this leader has known that the assigned node has resigned.
    fn resigned_for(
        &mut self,
        now: BootTime,
        record: Option<&AppliedAssignment>,
        members: &BTreeMap<NodeId, MemberView>,
    ) -> Duration {
        let Some(a) = record.map(|record| &record.assignment) else { return Duration::ZERO };
        let report = members.get(&a.node).and_then(|member| member.report.as_ref());
        if report.is_none_or(|report| report.resigned < a.generation) {
            return Duration::ZERO;
        }
        let seen = self.resigned_seen.filter(|(generation, _)| *generation == a.generation);
        let (_, at) = *self.resigned_seen.insert(seen.unwrap_or((a.generation, now)));
        now.since(at)
    }

    /// Returns how long the active node has been unreachable from this leader, counted from its latest heartbeat or
    /// from when the assignment was applied, whichever is later.
    fn active_unreachable_for(
        &self,
        now: BootTime,
        me: NodeId,
        record: Option<&AppliedAssignment>,
        pulse: &HeartbeatView,
    ) -> Duration {
        let Some(record) = record.filter(|record| record.assignment.node != me) else { return Duration::ZERO };
        let heard = pulse.peers.get(&record.assignment.node).map(|peer| peer.proved_at);
        now.since(heard.unwrap_or_default().max(record.applied_at))
    }

    fn track_members(
        &mut self,
        now: BootTime,
        timing: &ProtocolTiming,
        record: Option<&AppliedAssignment>,
        members: &BTreeMap<NodeId, MemberView>,
    ) {
        let Some(record) = record else { return };
        let active = members.get(&record.assignment.node).filter(|member| member.is_reachable);
        if let Some(active) = active.and_then(|member| member.report.as_ref()?.active.as_ref()) {
            let streaming: BTreeSet<NodeId> = active.streaming.iter().map(|member| member.node).collect();
            // The active node does not stream, and must not count as absent right after it becomes a standby.
            let is_absent = |node: &NodeId| *node != record.assignment.node && !streaming.contains(node);
            self.not_streaming_since.retain(|node, _| is_absent(node) && members.contains_key(node));
            for node in members.keys().filter(|node| is_absent(node)) {
                self.not_streaming_since.entry(*node).or_insert(now);
            }
        }
        for (node, member) in members {
            let Some(report) = &member.report else { continue };
            if report.resign_reason == Some(ResignReason::PromotionFailed) {
                let known = self.failed_promotion.get(node).is_some_and(|(seen, _)| *seen >= report.resigned);
                if !known {
                    self.failed_promotion.insert(*node, (report.resigned, now + timing.failed_promotion_backoff));
                }
            }
        }
    }
}

/// Returns the node that holds the update lock. The lock only ranks the candidates, so an unreadable one must not delay
/// a failover. The status reports it.
pub(crate) fn updating_candidate(state: &ReplicatedState) -> Option<NodeId> {
    updating_node(state).ok().flatten()
}

/// Returns the members that an operator marked `nofailover`.
pub(crate) fn nofailover_members(state: &ReplicatedState) -> BTreeSet<NodeId> {
    state.members.values().filter(|member| member.nofailover).map(|member| member.id).collect()
}

/// Returns how often the active role moved in the last hour of the event history because an unhealthy node resigned.
pub(crate) fn unhealthy_resignations_last_hour(state: &ReplicatedState) -> u32 {
    count_events_last_hour(state, &[EventKind::Reassigned])
}

/// Returns how often the active role moved in the last hour of the event history without an operator's command.
pub(crate) fn automatic_failovers_last_hour(state: &ReplicatedState) -> u32 {
    count_events_last_hour(state, &[EventKind::Assigned, EventKind::Reassigned])
}

fn count_events_last_hour(state: &ReplicatedState, kinds: &[EventKind]) -> u32 {
    // Timestamps come from clocks that may differ or may have been briefly wrong.
    let is_recent = |stored: &&Arc<StoredEvent>| stored.event.at_ms.abs_diff(state.clock_ms) <= HOUR_MS;
    let newest_first = state.events.iter().rev().take(MAX_EVENTS_PER_HOUR);
    let counted = newest_first.filter(is_recent).filter(|stored| kinds.iter().any(|kind| stored.event.is(*kind)));
    u32::try_from(counted.count()).unwrap_or(u32::MAX)
}

/// The inputs from which the Raft leader builds its view of the cluster.
pub(crate) struct LeaderViewInputs<'a> {
    pub(crate) now: BootTime,
    pub(crate) me: NodeId,
    pub(crate) state: &'a ReplicatedState,
    pub(crate) heartbeats: &'a HeartbeatView,
    pub(crate) own_report: &'a NodeReport,
    pub(crate) leadership: &'a RaftStatus,
    pub(crate) has_failed_to_hand_over: bool,
    pub(crate) quorum: QuorumRegainTracker,
    pub(crate) caught_up: BTreeSet<NodeId>,
    pub(crate) links: LinkReports,
    pub(crate) has_database: bool,
    pub(crate) was_unattended: bool,
}
