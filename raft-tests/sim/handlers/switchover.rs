//! The simulated start of a switchover and its warm-up. All decisions are those of [`hasup_ha::switchover`].

use std::time::Duration;

use hasup_base::types::NodeId;
use hasup_ha::capabilities::Capabilities;
use hasup_ha::guards::Strictness;
use hasup_ha::record::{OperatorGoals, SwitchoverGoal};
use hasup_ha::switchover::warm_up::{CheckpointRound, WARM_UP_TIMEOUT, goals_to_act_on, has_successor, pending_goal};
use hasup_ha::switchover::{
    DeclaredItems, SwitchoverDecision, SwitchoverMember, SwitchoverRequest, SwitchoverView, decide_switchover,
};

use super::control::wake_control_loop;
use super::operations::report_of;
use crate::operation_state::WarmUp;
use crate::raft::ClusterState;
use crate::world::World;

/// Returns the goal that `node` would order for a switchover to `target`, or `None` if none can start now.
pub fn decide_goal(
    world: &World,
    node: usize,
    state: &ClusterState,
    target: Option<NodeId>,
    strictness: Strictness,
) -> Option<SwitchoverGoal> {
    let members = state.members.iter().map(|(id, info)| {
        let member = SwitchoverMember {
            capabilities: Capabilities::of(info.kind, info.nofailover),
            priority: info.priority,
            report: report_of(world, node, *id),
            is_peer_port_blocked: false,
            items: DeclaredItems::Complete,
            lacks_slot_copy: false,
        };
        (*id, member)
    });
    let view = SwitchoverView {
        assignment: &state.record.as_ref()?.0,
        members: members.collect(),
        updating: state.operations.updates.lock.as_ref().map(|lock| lock.node),
        is_mirroring_stuck: false,
    };

    match decide_switchover(&view, SwitchoverRequest { target, strictness, awaits_preferred: false }) {
        SwitchoverDecision::Start { from, to, .. } => Some(SwitchoverGoal { from, to }),
        SwitchoverDecision::AlreadyActive(_) | SwitchoverDecision::Wait(_) | SwitchoverDecision::Refuse(_) => None,
    }
}

/// Returns the goals that the control loop of `node` sees.
pub fn visible_goals(world: &World, node: usize) -> OperatorGoals {
    let host = &world.nodes[node];
    let Some(daemon) = &host.daemon else { return OperatorGoals::default() };
    if !world.operations.has_warm_ups {
        return daemon.goals.clone();
    }

    let assignment = daemon.record.as_ref().map(|record| &record.assignment);
    let ended = daemon.operations.warm_up.as_ref().filter(|warm_up| warm_up.round.is_none());
    goals_to_act_on(host.id, assignment, &daemon.goals, ended.map(|warm_up| &warm_up.goal))
}

/// Starts, continues or drops the warm-up of `node`. Its checkpoints take a random time.
pub fn advance_warm_up(world: &mut World, node: usize) {
    let now = world.now;
    let me = world.nodes[node].id;
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    let assignment = daemon.record.as_ref().map(|record| &record.assignment);
    let goal = pending_goal(me, assignment, &daemon.goals).cloned();
    let earlier = daemon.operations.warm_up.take().filter(|warm_up| Some(&warm_up.goal) == goal.as_ref());
    let Some(goal) = goal else { return };

    let streaming = daemon.report.active.iter().flat_map(|active| &active.streaming).map(|member| member.node);
    let can_begin = has_successor(&goal, streaming);
    let began = earlier.as_ref().map_or(now, |warm_up| warm_up.began);
    let is_cut_short = daemon.is_stopping || Duration::from_nanos(now - began) >= WARM_UP_TIMEOUT;

    let took = world.rng.millis(20, 900);
    let has_ended_sessions = can_begin && world.rng.chance(200);
    let next_round = |previous| (CheckpointRound { took: Duration::from_nanos(took), previous }, now + took);
    let round = match earlier.map(|warm_up| warm_up.round) {
        _ if is_cut_short => None,
        None => can_begin.then(|| next_round(None)),
        Some(Some((round, ends_at))) if ends_at <= now => {
            round.is_worth_repeating(has_ended_sessions).then(|| next_round(Some(round.took)))
        }
        Some(unchanged) => unchanged,
    };

    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.operations.warm_up = Some(WarmUp { goal, began, round });
    }
    if round.is_none() {
        wake_control_loop(world, node);
    }
}
