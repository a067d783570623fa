//! The simulated in-place restore (L33): the nodes' copies, the active node's decisions, and each node's switch.

use std::rc::Rc;
use std::time::Duration;

use hasup_ha::assign::{LeaderPlan, assign};
use hasup_ha::operations::data_switch::SwitchRules;
use hasup_ha::operations::in_place::{CopyState, RestorePhase, Verdict, judge_copies};
use hasup_ha::persistent_state::DataState;
use hasup_ha::record::MemberKind;
use hasup_ha::view::{ClusterView, NodeView, PostgresJob};

use super::{operations, postgres, steps};
use crate::node::JobProgress;
use crate::operation_state::{OperationState, SwitchJournal};
use crate::postgres::ServerState;
use crate::raft::ClusterState;
use crate::rng::{MS, Time};
use crate::wal::Wal;
use crate::world::World;

/// Narrows the control loop's `view` by the rules of the restore, and starts the switch if it is due.
pub fn restrict_view(world: &mut World, node: usize, view: &mut NodeView) {
    let state = Rc::clone(&world.raft.log[world.nodes[node].applied]);
    let Some(restore) = state.operations.restore.as_ref().filter(|_| view.kind == MemberKind::Data) else { return };
    let (completed, has_begun) = world.nodes[node].operations.switch_progress();
    let rules = SwitchRules::new(Some(restore.switch()), None, completed, has_begun, view);
    rules.restrict_view(view);
    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.switch_rules = rules;
    }
    if rules.may_switch_now(view, has_begun) {
        steps::start_job(world, node, PostgresJob::Rebuilding, JobProgress::Switch { restore: restore.committed }, MS);
    }
}

/// Takes the next durable step of the switch of `node`. Returns the delay until the next one, or `None` at the end.
pub fn advance_switch(world: &mut World, node: usize, id: u64) -> Option<Time> {
    let delay = world.rng.millis(1, 60);
    let host = &mut world.nodes[node];
    let Some(journal) = host.operations.journal.filter(|journal| !journal.is_done) else {
        let incarnation = host.disk.durable.incarnation.next();
        let is_due = host.operations.switch_progress().0 < id;
        host.operations.journal =
            is_due.then_some(SwitchJournal { id, incarnation, is_done: false }).or(host.operations.journal);
        return is_due.then_some(delay);
    };
    let daemon = host.daemon.as_mut()?;
    let mut set_data = |data| {
        let writing = daemon.writing.as_mut().map(|write| &mut write.durable);
        for state in [&mut host.disk.durable, &mut daemon.durable].into_iter().chain(writing) {
            (state.incarnation, state.data) = (journal.incarnation, data);
        }
    };
    set_data(DataState::Rebuilding { until: None });
    if host.pg.run != ServerState::Stopped {
        postgres::kill(world, node, 5 * MS);
        return Some(delay);
    }
    if host.pg.wal != Wal::default() {
        host.salvaged_wal.push(std::mem::take(&mut host.pg.wal));
        return Some(delay);
    }
    if let Some((_, wal)) = host.operations.copy.take_if(|(of, _)| *of == journal.id) {
        (host.pg.insert, host.pg.wal) = (wal.end(), wal);
        set_data(DataState::Intact);
    }
    (host.pg.follows, host.pg.is_fetching, host.pg.partial_backup_position) = (None, false, None);
    (host.pg.has_standby_signal, host.pg.is_readable) = (true, true);
    (daemon.lineage, daemon.cleanly_stopped) = (None, None);
    host.operations.journal = Some(SwitchJournal { is_done: true, ..journal });
    world.add_trace(|| format!("node {} has switched for restore {}", node + 1, journal.id));
    operations::crash_by_chance(world, node);
    None
}

/// Returns the Raft leader's plan, or `None` if it must first record that restored data is assigned.
pub fn assign_during_restore(world: &mut World, node: usize, view: &ClusterView) -> Option<LeaderPlan> {
    let state = Rc::clone(&world.raft.log[world.nodes[node].applied]);
    let Some(restore) = &state.operations.restore else { return Some(assign(view)) };
    let plan = restore.assign(view, "a point");
    if plan.is_none() {
        let promoting = |(records, _): &mut OperationState| {
            records.restore.iter_mut().for_each(|it| it.phase = RestorePhase::Promoting)
        };
        operations::write(world, node, &state, None, promoting);
    }
    plan
}

/// Takes the next step of `node` in the restore, and applies its result to `next`.
pub fn take_step(world: &mut World, node: usize, state: &ClusterState, next: &mut OperationState) {
    let Some(restore) = next.0.restore.as_mut().filter(|restore| restore.is_running()) else { return };
    let (me, now, served) = (world.nodes[node].id, world.now, operations::served_generation(world, node));
    let (completed, has_begun) = world.nodes[node].operations.switch_progress();
    let is_switch_due = has_begun || restore.committed > completed;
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
