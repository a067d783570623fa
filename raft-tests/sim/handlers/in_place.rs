//! The simulated in-place restore (L33): the nodes' copies, and the decisions of the active node and the Raft leader.

use std::time::Duration;

use hasup_ha::assign::LeaderPlan;
use hasup_ha::operations::in_place::{CopyState, InPlaceRestore, RestorePhase, Verdict, judge_copies};
use hasup_ha::view::ClusterView;

use super::operations;
use crate::operation_state::OperationState;
use crate::raft::ClusterState;
use crate::wal::Wal;
use crate::world::World;

/// Returns the Raft leader's plan, or `None` if it must first record that restored data is assigned.
pub fn plan_as_leader(
    world: &mut World,
    node: usize,
    state: &ClusterState,
    restore: &InPlaceRestore<Wal>,
    view: &ClusterView,
) -> Option<LeaderPlan> {
    let plan = restore.assign(view, "a point");
    if plan.is_none() {
        let promoting = |(records, _): &mut OperationState| {
            records.restore.iter_mut().for_each(|it| it.phase = RestorePhase::Promoting)
        };
        operations::write(world, node, state, None, promoting);
    }
    plan
}

/// Takes the next step of `node` in the restore, and applies its result to `next`.
pub fn take_step(world: &mut World, node: usize, state: &ClusterState, next: &mut OperationState) {
    let Some(restore) = next.0.restore.as_mut().filter(|restore| restore.is_running()) else { return };
    let (me, now, served) = (world.nodes[node].id, world.now, operations::served_generation(world, node));
    let (completed, has_begun) = world.nodes[node].operations.switch_progress();
    let is_switch_due = has_begun || state.operations.latest_switch() > completed;
    match restore.phase {
        RestorePhase::Preparing if restore.copies.get(&me) == Some(&CopyState::Copying(0)) => {
            if !is_switch_due && world.rng.chance(200) {
                world.nodes[node].operations.copy = Some((restore.id, restore.plan.clone()));
                restore.copies.insert(me, CopyState::Ready(restore.plan.position(&world.instances)));
            }
        }
        RestorePhase::Preparing if served.is_some() => {
            let is_absent = |other: &&_| operations::report_of(world, node, **other).is_none();
            let absent: Vec<_> = restore.copies.keys().filter(is_absent).copied().collect();
            let Some(daemon) = &mut world.nodes[node].daemon else { return };
            let since = &mut daemon.operations.unreachable_since;
            *since = absent.into_iter().map(|other| (other, since.get(&other).copied().unwrap_or(now))).collect();
            let absence = |other| since.get(&other).map(|since| Duration::from_nanos(now - since));
            match judge_copies(&restore.copies, operations::data_nodes(state).len(), absence) {
                Verdict::Wait => {}
                Verdict::Commit => restore.commit(),
                Verdict::Abandon(why) => restore.phase = RestorePhase::Abandoned(why.to_owned()),
            }
        }
        RestorePhase::Switching if !is_switch_due => {
            restore.switched.extend(world.nodes[node].operations.journal.map(|journal| (me, journal.incarnation)));
        }
        RestorePhase::Promoting if served.is_some() && served == state.record.as_ref().map(|(it, _)| it.generation) => {
            restore.phase = RestorePhase::Done;
        }
        RestorePhase::Preparing
        | RestorePhase::Switching
        | RestorePhase::Promoting
        | RestorePhase::Abandoned(_)
        | RestorePhase::Done => {}
    }
}
