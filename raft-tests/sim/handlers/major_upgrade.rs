//! The simulated major upgrade (L35): the operator's commands, each data node's task, and the Raft leader's steps.

use std::time::Duration;

use hasup_base::types::{Lsn, NodeId};
use hasup_ha::assign::LeaderPlan;
use hasup_ha::operations::major_upgrade::{
    ConvertedDatabase, Findings, MajorUpgrade, NodeProgress, UpgradeOrder, UpgradePhase, UpgradeStep,
};
use hasup_ha::persistent_state::DataState;
use hasup_ha::view::ClusterView;

use super::{faults, operations, postgres, raft};
use crate::faults::FaultTrigger;
use crate::invariants;
use crate::operation_state::{OperationState, OperationWrite, StagedDatabase, UpgradeTask};
use crate::postgres::ServerState;
use crate::raft::{ClusterState, Command};
use crate::rng::Time;
use crate::wal::PrimaryInstance;
use crate::world::World;

/// The major version of the initial database.
const FIRST_VERSION: u32 = 15;
/// The amount of WAL that `pg_upgrade` writes.
const CONVERSION_WAL: u64 = 5;

/// Returns the record of an upgrade that an operator starts. `target` selects the node that is held back.
pub fn begin(world: &mut World, state: &ClusterState, target: usize) -> Option<MajorUpgrade> {
    let (assignment, _) = state.record.as_ref()?;
    let records = &state.operations;
    let previous = records.upgrade.as_ref();
    let from = previous.and_then(|upgrade| upgrade.committed.as_ref()).map_or(FIRST_VERSION, |it| it.major);
    let order = UpgradeOrder {
        from,
        to: from + 1,
        is_check: world.rng.chance(40),
        max_pause: Duration::from_secs(world.rng.pick(&[5, 10, 10, 10])),
        needs_backup: false,
        trusts_owners: false,
        source: assignment.node,
        promoted: assignment.promoted,
        system_identifier: records.system_identifier,
    };

    let data_nodes: Vec<NodeId> = operations::data_nodes(state).into_iter().collect();
    let standbys: Vec<NodeId> = data_nodes.iter().copied().filter(|node| *node != assignment.node).collect();
    let way_back = (standbys.len() >= 2 && world.rng.chance(850)).then(|| standbys[target % standbys.len()]);
    Some(MajorUpgrade::begin(previous, records.next_switch_id(), order, &data_nodes, way_back))
}

/// Returns the Raft leader's plan, or `None` if it has proposed the next step of `upgrade` instead.
pub fn plan_as_leader(
    world: &mut World,
    node: usize,
    state: &ClusterState,
    upgrade: &MajorUpgrade,
    view: &ClusterView,
) -> Option<LeaderPlan> {
    let daemon = world.nodes[node].daemon.as_ref()?;
    let peers = daemon.core.view().peers;
    let silence = |member: NodeId| match peers.get(&member) {
        _ if member == view.me => Duration::ZERO,
        Some(peer) => view.now.since(peer.proved_at),
        None => view.now.since(daemon.started_at),
    };
    let Some(step) = upgrade.next_step(view, silence) else {
        let plan = upgrade.assign(view);
        invariants::l35_major_upgrade::check_wait(world, node, view, &plan);
        return Some(plan);
    };

    let expected = (state.operations.clone(), state.goals.clone());
    let mut write = OperationWrite { node, new: expected.clone(), expected, assignment: None, starts: None };
    match step {
        UpgradeStep::Advance(upgrade) => write.new.0.upgrade = Some(upgrade),
        UpgradeStep::Commit { upgrade, system_identifier } => {
            write.new.0.upgrade = Some(upgrade);
            write.new.0.system_identifier = system_identifier;
            write.assignment = state.record.as_ref().map(|(_, index)| *index);
        }
    }
    raft::propose(world, Some(node), world.raft.term, Command::Operation(Box::new(write)));
    None
}

/// Fires the fault triggers that correspond to a committed `write` of the upgrade's record.
pub fn fire_triggers(world: &mut World, write: &OperationWrite) {
    let (Some(old), Some(new)) = (&write.expected.0.upgrade, &write.new.0.upgrade) else { return };
    let is_ready = |progress: &&NodeProgress| matches!(progress, NodeProgress::Ready(_));
    let trigger = if new.committed != old.committed {
        FaultTrigger::VersionSwitched
    } else if new.phase == UpgradePhase::Converting && old.phase != new.phase {
        FaultTrigger::ConversionStarts
    } else if new.nodes.values().filter(is_ready).count() > old.nodes.values().filter(is_ready).count() {
        FaultTrigger::NodeConverted
    } else {
        return;
    };
    faults::fire_trigger(world, trigger, write.node);
}

/// Takes the next step of the task of `node`, and applies its progress to `next`.
pub fn take_step(world: &mut World, node: usize, state: &ClusterState, next: &mut OperationState) {
    let Some(upgrade) = &mut next.0.upgrade else { return };
    let me = world.nodes[node].id;
    let Some(daemon) = &world.nodes[node].daemon else { return };
    let mut task = daemon.operations.upgrade.filter(|task| task.id == upgrade.id).unwrap_or_default();
    task.id = upgrade.id;

    let before = upgrade.clone();
    match upgrade.nodes.get(&me) {
        Some(_) if !upgrade.is_uncommitted() => verify_way_back(world, node, upgrade),
        Some(NodeProgress::Preparing) => prepare(world, node, &mut task, upgrade),
        Some(NodeProgress::Prepared) if upgrade.phase == UpgradePhase::Converting => {
            let result = match upgrade.order.source == me {
                true => convert_source(world, node, state, &mut task, upgrade),
                false => convert_standby(world, node, &mut task, upgrade),
            };
            upgrade.nodes.extend(result.map(|progress| (me, progress)));
        }
        Some(NodeProgress::Prepared | NodeProgress::Ready(_) | NodeProgress::Failed(_)) | None => {}
    }

    // The task repeats a write that it could not send.
    if !world.reaches_majority(node) {
        *upgrade = before;
    }
    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.operations.upgrade = Some(task);
    }
}

/// Returns whether the work that ends at `until` is done. Starts it if `until` is not set.
fn is_work_done(world: &mut World, until: &mut Option<Time>, longest_ms: u64) -> bool {
    let longest_ms = if world.is_unusually_slow(100) { 3 * longest_ms } else { longest_ms };
    *until.get_or_insert_with(|| world.now + world.rng.millis(0, longest_ms)) <= world.now
}

fn prepare(world: &mut World, node: usize, task: &mut UpgradeTask, upgrade: &mut MajorUpgrade) {
    if is_work_done(world, &mut task.prepared_at, 500) {
        let me = world.nodes[node].id;
        upgrade.findings.insert(me, Findings { conversion_time: Duration::from_secs(1), ..Findings::default() });
        upgrade.nodes.insert(me, NodeProgress::Prepared);
    }
}

/// Advances the conversion on the source, and returns its result once there is one.
fn convert_source(
    world: &mut World,
    node: usize,
    state: &ClusterState,
    task: &mut UpgradeTask,
    upgrade: &mut MajorUpgrade,
) -> Option<NodeProgress> {
    let (assignment, _) = state.record.as_ref()?;
    let host = &world.nodes[node];
    if task.stopped_at.is_none() {
        if !upgrade.is_converting(assignment) {
            return None;
        } else if task.prepared_at.is_none() {
            return Some(NodeProgress::Failed("its daemon has restarted".to_owned()));
        } else if host.disk.durable.resigned < assignment.generation {
            return None;
        } else if !host.pg.is_shut_down {
            return Some(NodeProgress::Failed("its shutdown was not clean".to_owned()));
        }
        task.stopped_at = Some((host.pg.wal.end(), host.pg.starts));
    }

    let (checkpoint, former_starts) = task.stopped_at?;
    if upgrade.checkpoint.is_none() {
        upgrade.checkpoint = Some(Lsn(checkpoint));
        return None;
    }
    if !is_work_done(world, &mut task.converted_at, 1_500) {
        return None;
    }

    if world.nodes[node].operations.converted.as_ref().is_none_or(|staged| staged.upgrade != upgrade.id) {
        world.instances.push(PrimaryInstance {
            timeline: 1,
            cluster_epoch: world.entered_epoch,
            generation: 0,
            node,
            minority_since: None,
            start: world.nodes[node].pg.wal.prefix(checkpoint),
            acknowledged: 0,
        });
        stage(world, node, upgrade.id, world.instances.len() - 1, former_starts);
    }

    let host = &world.nodes[node];
    let system_identifier = host.operations.converted.as_ref()?.wal.system_identifier(&world.instances)?;
    upgrade.converted = Some(ConvertedDatabase { system_identifier, next_transaction: checkpoint });
    Some(NodeProgress::Ready(host.disk.durable.incarnation.next()))
}

/// Advances the conversion on a standby, and returns its result once there is one.
fn convert_standby(
    world: &mut World,
    node: usize,
    task: &mut UpgradeTask,
    upgrade: &MajorUpgrade,
) -> Option<NodeProgress> {
    let checkpoint = upgrade.checkpoint?.0;
    if task.stopped_at.is_none() {
        let pg = &world.nodes[node].pg;
        if pg.run != ServerState::Stopped {
            if pg.run != ServerState::Standby || !pg.is_replayed || pg.wal.end() < checkpoint {
                return None;
            }
            postgres::on_exit(world, node);
            world.nodes[node].pg.is_shut_down = true;
        }

        let host = &world.nodes[node];
        let is_at_checkpoint = host.pg.wal.end() == checkpoint && host.disk.durable.data == DataState::Intact;
        if !host.pg.is_shut_down || !is_at_checkpoint {
            return Some(NodeProgress::Failed("it has not stopped at the checkpoint".to_owned()));
        }
        task.stopped_at = Some((checkpoint, host.pg.starts));
    }

    if upgrade.way_back != Some(world.nodes[node].id) {
        let source = world.index_of(upgrade.order.source);
        let conversion = upgrade.converted?.system_identifier as usize;
        let has_bundle =
            task.converted_at.is_some() || (world.can_connect(node, source) && world.is_daemon_responsive(source));
        if !has_bundle || !is_work_done(world, &mut task.converted_at, 700) {
            return None;
        }
        stage(world, node, upgrade.id, conversion, task.stopped_at?.1);
    }
    Some(NodeProgress::Ready(world.nodes[node].disk.durable.incarnation.next()))
}

/// Stores the database that the instance `conversion` has produced in the staging directory of `node`.
fn stage(world: &mut World, node: usize, upgrade: u64, conversion: usize, former_starts: u64) {
    let mut wal = world.instances[conversion].start.clone();
    wal.stretches.push((conversion, wal.end() + CONVERSION_WAL));
    world.nodes[node].operations.converted = Some(StagedDatabase { upgrade, wal, former_starts });
}

/// Lets the node that is held back answer a request to roll back.
fn verify_way_back(world: &World, node: usize, upgrade: &mut MajorUpgrade) {
    let host = &world.nodes[node];
    let is_held_back = upgrade.held_back() == Some(host.id);
    let Some(roll_back) = upgrade.roll_back.as_mut().filter(|_| is_held_back) else { return };
    if roll_back.progress == NodeProgress::Preparing {
        roll_back.progress = match host.pg.is_shut_down && Some(Lsn(host.pg.wal.end())) == upgrade.checkpoint {
            true => NodeProgress::Ready(host.disk.durable.incarnation.next()),
            false => NodeProgress::Failed("its database has changed".to_owned()),
        };
    }
}
