//! The simulated operations: their admission, and each daemon's steps. All decisions are those of
//! [`hasup_ha::operations`], taken on the state that the node has applied.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use hasup_base::types::{BootId, ClusterEpoch, Generation, NodeId};
use hasup_ha::guards::Strictness;
use hasup_ha::heartbeat::NodeReport;
use hasup_ha::operations::ca_rotation::{CaRotation, RotationStep};
use hasup_ha::operations::in_place::{InPlaceRestore, are_enough};
use hasup_ha::operations::major_upgrade::MajorUpgrade;
use hasup_ha::operations::membership::{ReplicaView, abandoned_removal, is_rebuild_over, removal};
use hasup_ha::operations::restart::{RestartAction, RestartKind, RestartStep, RollingRestart, plan_restart};
use hasup_ha::operations::secret_rotation::{RotatedSecret, SecretRotation, SecretStep};
use hasup_ha::operations::update::{Requester, UpdatePurpose, UpdateStep};
use hasup_ha::operations::{Operation, admit, operations_in_goals};
use hasup_ha::record::{DataMember, MemberKind};
use hasup_ha::state::NodeState;

use super::{faults, in_place, major_upgrade, postgres, raft, switchover};
use crate::event::Event;
use crate::faults::{Fault, NodeSelector};
use crate::operation_state::{OperationKind, OperationState, OperationWrite};
use crate::raft::{ClusterState, Command};
use crate::rng::{MS, SECOND};
use crate::world::World;

const EPOCH: ClusterEpoch = ClusterEpoch(1);
/// The number of times that an operator repeats a command that did not start its operation, once a second.
const ORDER_TRIES: u32 = 12;

/// Returns the current heartbeat report of `member` as `node` knows it, or `None` if it is unreachable.
pub fn report_of(world: &World, node: usize, member: NodeId) -> Option<NodeReport> {
    let daemon = world.nodes[node].daemon.as_ref()?;
    if member == world.nodes[node].id {
        return Some(daemon.report.clone());
    }
    daemon
        .core
        .view()
        .peers
        .remove(&member)
        .filter(|it| it.is_recently_reachable(world.boot_time(node)))
        .map(|it| it.report)
}

/// Returns the generation under which `node` serves now.
pub fn served_generation(world: &World, node: usize) -> Option<Generation> {
    let daemon = world.nodes[node].daemon.as_ref()?;
    daemon.serves_until.filter(|until| *until > world.boot_time(node)).and(world.nodes[node].guard.armed)
}

pub fn data_nodes(state: &ClusterState) -> BTreeSet<NodeId> {
    state.members.iter().filter(|(_, info)| info.kind == MemberKind::Data).map(|(id, _)| *id).collect()
}

fn active_node(state: &ClusterState) -> Option<NodeId> {
    state.record.as_ref().map(|(assignment, _)| assignment.node)
}

/// Returns the operations that run according to `state`.
pub fn running(state: &ClusterState, is_reachable: impl Fn(NodeId) -> bool) -> Vec<Operation> {
    let (records, assignment) = (&state.operations, state.record.as_ref().map(|(it, _)| it));
    let recorded = [
        records
            .updates
            .lock
            .as_ref()
            .filter(|it| state.members.contains_key(&it.node))
            .map(|it| Operation::Update(it.node)),
        records.restart.as_ref().and_then(|it| it.operation(EPOCH, active_node(state))),
        records.restore.as_ref().and_then(InPlaceRestore::operation),
        records.upgrade.as_ref().and_then(MajorUpgrade::operation),
        records.secret.as_ref().and_then(|it| it.rotation.as_ref()).map(|_| Operation::SecretRotation),
        records.ca_rotation.as_ref().map(|_| Operation::CaRotation),
    ];
    let reachability = |member| state.members.contains_key(&member).then(|| is_reachable(member));
    recorded.into_iter().flatten().chain(operations_in_goals(&state.goals, assignment, reachability)).collect()
}

fn is_admitted(world: &World, node: usize, state: &ClusterState, request: Operation) -> bool {
    let running = running(state, |member| report_of(world, node, member).is_some());
    world.operations.ignores_conflicts || admit(&running, request).is_ok()
}

/// Returns whether, as `node` sees it, the assignment is established and every other data node is a streaming standby.
fn do_all_stream(world: &World, node: usize, state: &ClusterState) -> bool {
    let Some((assignment, _)) = state.record.as_ref().filter(|(it, _)| it.opened) else { return false };
    let report = report_of(world, node, assignment.node).filter(|it| it.state == NodeState::Active);
    let Some(active) = report.and_then(|it| it.active) else { return false };
    let streams = |member: NodeId| {
        active.streaming.iter().any(|it| it.node == member)
            && report_of(world, node, member).is_some_and(|it| it.state == NodeState::Standby)
    };
    data_nodes(state).into_iter().all(|member| member == assignment.node || streams(member))
}

/// Proposes the `change` that `node` has decided on `state`, unless it changes nothing.
pub fn write(
    world: &mut World,
    node: usize,
    state: &ClusterState,
    starts: Option<OperationKind>,
    change: impl FnOnce(&mut OperationState),
) {
    let expected = (state.operations.clone(), state.goals.clone());
    let mut new = expected.clone();
    change(&mut new);
    if new != expected {
        let write = OperationWrite { node, expected, new, assignment: None, starts };
        raft::propose(world, None, 0, Command::Operation(Box::new(write)));
    }
}

/// Notes a committed step, and may crash its node or another one right after it.
pub fn on_step_committed(world: &mut World, write: &OperationWrite) {
    world.add_trace(|| format!("node {} writes {:?}", write.node + 1, write.new));
    world.operations.started.extend(write.starts);
    if write.new.0.latest_switch() != write.expected.0.latest_switch() {
        world.operations.undone.push((world.entered_epoch, write.new.0.undone_switches()));
    }
    major_upgrade::fire_triggers(world, write);

    let other = world.rng.between(0, world.nodes.len() as u64 - 1) as usize;
    let node = if world.rng.chance(700) { write.node } else { other };
    crash_by_chance(world, node);
}

/// Kills the daemon of `node` or cuts its power in a moment, with the run's chance of a crash after a step.
pub fn crash_by_chance(world: &mut World, node: usize) {
    if world.healed_at.is_none() && world.rng.chance(world.operations.crashes_per_mille) {
        let (target, lasts) = (NodeSelector::Node(node), world.rng.millis(80, 3_000));
        let fault =
            if world.rng.chance(500) { Fault::Daemon { target, back: lasts } } else { Fault::Power { target, lasts } };
        let delay = world.rng.millis(0, 30);
        world.schedule_after(delay, Event::Fault { fault });
    }
}

/// Handles an operator's command on `node`. The operator repeats it for a while, until it has started its operation.
pub fn order(world: &mut World, node: usize, kind: OperationKind, target: usize, tries: u32) {
    let state = Rc::clone(&world.raft.log[world.nodes[node].applied]);
    let mut next = (state.operations.clone(), state.goals.clone());
    let is_possible = world.nodes[node].daemon.is_some() && world.reaches_majority(node);
    if is_possible && start(world, node, kind, target, &state, &mut next).is_some() {
        write(world, node, &state, Some(kind), |new| *new = next);
    } else if tries < ORDER_TRIES && world.healed_at.is_none() {
        world.schedule_after(SECOND, Event::Order { node, kind, target, tries: tries + 1 });
    }
}

/// Applies the start of an operation to `next`, or returns `None` if it is refused.
fn start(
    world: &mut World,
    node: usize,
    kind: OperationKind,
    target: usize,
    state: &ClusterState,
    (records, goals): &mut OperationState,
) -> Option<()> {
    let ((assignment, _), data_nodes, me) = (state.record.as_ref()?, data_nodes(state), world.nodes[node].id);
    let standbys: Vec<NodeId> = data_nodes.iter().copied().filter(|it| *it != assignment.node).collect();
    let standby = standbys.get(target % standbys.len().max(1)).copied();
    let report = |member| report_of(world, node, member);
    let replicas = ReplicaView {
        data_nodes: &data_nodes,
        assignment: Some(assignment),
        goals: &state.goals,
        durability: state.options.durability,
    };
    let request = match kind {
        OperationKind::Switchover => {
            let is_updating = |node: &NodeId| records.updates.lock_of(*node).is_some();
            let to = standby.filter(|it| target.is_multiple_of(2) && !is_updating(it));
            let strictness = if target == 3 { Strictness::Forced } else { Strictness::Full };
            goals.switchover = Some(switchover::decide_goal(world, node, state, to, strictness)?);
            Operation::Switchover
        }
        OperationKind::RollingRestart => {
            let due: Vec<NodeId> = data_nodes.iter().copied().collect();
            records.restart = Some(RollingRestart {
                id: records.restart.as_ref().map_or(1, |earlier| earlier.id + 1),
                epoch: EPOCH,
                ordered_on: me,
                steps: plan_restart(assignment.node, &due, None, true),
                finished: 0,
                restarted: Vec::new(),
                is_cancelled: false,
                failure: None,
            });
            (standby.is_some() && due.iter().all(|it| report(*it).is_some()))
                .then_some(Operation::RollingRestart { is_at_active_node: false })?
        }
        OperationKind::Rebuild => {
            let data = report(standby?)?.data.filter(|data| data.is_intact)?;
            replicas.check_remaining_copies(standby?, report).ok()?;
            goals.rebuilding.insert(DataMember { node: standby?, incarnation: data.incarnation });
            Operation::Rebuild(standby?)
        }
        // The cluster keeps two data nodes, so that each operation remains possible.
        OperationKind::Removal => {
            replicas
                .check_remaining_copies(standby?, report)
                .ok()
                .filter(|()| data_nodes.len() > 2 + goals.removing.len())?;
            goals.removing.insert(standby?);
            removal(standby?, report(standby?).is_some())
        }
        OperationKind::Update => {
            world.nodes[node].operations.reboot_wanted_in = Some(world.nodes[node].boots);
            return Some(());
        }
        OperationKind::InPlaceRestore => {
            let has_data = |member: &NodeId| report(*member).and_then(|it| it.data).is_some_and(|it| it.is_intact);
            let present: Vec<NodeId> = data_nodes.iter().copied().filter(has_data).collect();
            // The archive has only WAL that the active node has acknowledged.
            let primary = &world.nodes[world.index_of(assignment.node)].pg;
            let plan = primary.wal.prefix(primary.acknowledged.saturating_sub(target as u64 * 25).max(10));
            let is_of_version = plan.system_identifier(&world.instances) == Some(records.system_identifier);
            let has_plan = primary.is_source() && assignment.opened && is_of_version;
            let is_possible = has_plan && are_enough(present.len(), data_nodes.len());
            let id = records.next_switch_id();
            records.restore = Some(InPlaceRestore::begin(records.restore.as_ref(), id, 0, plan, &present));
            is_possible.then_some(Operation::InPlaceRestore { is_committed: false })?
        }
        OperationKind::MajorUpgrade => {
            records.upgrade = Some(major_upgrade::begin(world, state, target)?);
            do_all_stream(world, node, state)
                .then_some(Operation::MajorUpgrade { is_committed: false, held_back: None })?
        }
        OperationKind::CancelUpgrade => {
            records.upgrade =
                Some(records.upgrade.as_ref().filter(|it| it.is_uncommitted())?.aborted("it was cancelled"));
            return Some(());
        }
        OperationKind::FinishUpgrade => {
            records.upgrade = Some(records.upgrade.as_ref().filter(|it| it.held_back().is_some())?.finished()?);
            return Some(());
        }
        OperationKind::RollBack => {
            records.upgrade = Some(records.upgrade.as_ref()?.with_roll_back(records.next_switch_id())?);
            return Some(());
        }
        OperationKind::CaRotation => {
            let rotation = new_ca_rotation(world, &records.trusted_cas());
            records.ca_rotation.get_or_insert(rotation);
            Operation::CaRotation
        }
        OperationKind::SecretRotation => {
            let old_ca = records.trusted_cas().swap_remove(0);
            let rotation =
                Some(SecretRotation { using: BTreeSet::new(), is_reencrypted: false, old_ca, overlap_seconds: 0 });
            records.secret = Some(RotatedSecret {
                id: world.now.to_string(),
                sealed: BTreeMap::new(),
                former: Vec::new(),
                exposed_cas: BTreeSet::new(),
                rotation,
            });
            Operation::SecretRotation
        }
    };
    is_admitted(world, node, state, request).then_some(())
}

fn new_ca_rotation(world: &World, trusted: &[String]) -> CaRotation {
    CaRotation {
        old_certificate: trusted[0].clone(),
        new_certificate: world.now.to_string(),
        new_sealed_key: Vec::new(),
        overlap_ends_at: world.now / SECOND + 2,
        trusting: BTreeSet::new(),
        renewed: BTreeSet::new(),
    }
}

/// Lets the daemon of `node` take its next step in one of the operations.
pub fn take_steps(world: &mut World, node: usize) {
    let interval = world.rng.millis(50, 250);
    world.schedule_after(interval, Event::OperationTimer { node });
    let state = Rc::clone(&world.raft.log[world.nodes[node].applied]);
    if world.nodes[node].daemon.is_none() || !state.members.contains_key(&world.nodes[node].id) {
        return;
    }
    switchover::advance_warm_up(world, node);
    let mut next = (state.operations.clone(), state.goals.clone());
    for step in
        [update, restart, in_place::take_step, major_upgrade::take_step, rotate_ca, rotate_secret, drop_ended_goals]
    {
        step(world, node, &state, &mut next);
        if (&next.0, &next.1) != (&state.operations, &state.goals) {
            let has_locked = next.0.updates.lock.is_some() && state.operations.updates.lock.is_none();
            return write(world, node, &state, has_locked.then_some(OperationKind::Update), |new| *new = next);
        }
    }
}

/// Returns whether a quorum would confirm that `node` has applied the latest state.
fn is_current(world: &World, node: usize) -> bool {
    world.nodes[node].applied == world.raft.log.len() - 1 && world.raft.leader.is_some() && world.reaches_majority(node)
}

fn restart(world: &mut World, node: usize, state: &ClusterState, (records, goals): &mut OperationState) {
    let Some((step, record)) = records.restart.as_mut().and_then(|it| Some((it.step(EPOCH)?, it))) else { return };
    let (now, is_ready) = (world.now, do_all_stream(world, node, state) && is_current(world, node));
    let (is_own, is_reachable) = (step.node == world.nodes[node].id, report_of(world, node, step.node).is_some());
    let is_streaming = world.nodes[node].pg.receiver.is_some();
    let handover = switchover::decide_goal(world, node, state, None, Strictness::Restart);
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    daemon.operations.restart_step.take_if(|(seen, ..)| *seen != (record.id, record.finished));
    let (_, since, has_acted) =
        daemon.operations.restart_step.get_or_insert(((record.id, record.finished), now, false));
    if world.raft.leader == Some(node) && RestartStep::is_overdue(Duration::from_nanos(now - *since), is_reachable) {
        return record.finish_step(Err("overdue".to_owned()));
    }
    if !is_own || !is_ready {
        return;
    }
    match step.action(active_node(state)) {
        RestartAction::Perform(RestartKind::Switchover) => {
            *has_acted = true;
            goals.switchover = handover.or(goals.switchover.take());
        }
        RestartAction::Perform(_) if !std::mem::replace(has_acted, true) => {
            postgres::on_exit(world, node);
            crash_by_chance(world, node);
        }
        RestartAction::Perform(_) | RestartAction::AwaitStreaming if is_streaming => record.finish_step(Ok(true)),
        RestartAction::Perform(_) | RestartAction::AwaitStreaming => {}
        RestartAction::Fail => record.finish_step(Err("the active role has moved".to_owned())),
    }
}

fn update(world: &mut World, node: usize, state: &ClusterState, (records, goals): &mut OperationState) {
    let (host, updates) = (&world.nodes[node], &mut records.updates);
    let by = Requester { node: host.id, boot: BootId(u128::from(host.boots).to_le_bytes()), now: world.now / SECOND };
    let (now, is_wanted) = (world.now, host.operations.reboot_wanted_in == Some(host.boots));
    updates.retain_members(|member| state.members.contains_key(&member));
    updates.note_boot(by);
    let (Some((assignment, _)), true) = (&state.record, is_wanted || updates.releasable_lock_of(by.node).is_some())
    else {
        return;
    };
    // Once the work has begun, the node may go down at any moment.
    let reboot = world.nodes[node].operations.reboot.filter(|(boot, _)| is_wanted && *boot == world.nodes[node].boots);
    if let Some((_, at)) = reboot {
        if at <= now {
            world.nodes[node].operations.reboot_wanted_in = None;
            faults::inject(world, Fault::Power { target: NodeSelector::Node(node), lasts: 6 * SECOND });
        }
        return;
    }
    let is_healthy = do_all_stream(world, node, state);
    let is_settled = state.goals.switchover.is_none() && assignment.voter_sets.len() == 1;
    if is_wanted
        && is_healthy
        && is_settled
        && is_current(world, node)
        && is_admitted(world, node, state, Operation::Update(by.node))
    {
        match updates.next_step(by, UpdatePurpose::Reboot, assignment.node == by.node) {
            UpdateStep::TakeLock => updates.take(by, UpdatePurpose::Reboot),
            UpdateStep::HandOver => {
                goals.switchover = switchover::decide_goal(world, node, state, None, Strictness::Full);
            }
            // In a cluster of two nodes, the only vote follows the active role a moment later.
            UpdateStep::Work if assignment.voter_sets[0].iter().eq([&by.node]) => {}
            UpdateStep::Work => {
                world.nodes[node].operations.reboot = Some((world.nodes[node].boots, now + world.rng.millis(0, 2_000)));
            }
        }
    } else if let Some(daemon) = world.nodes[node].daemon.as_mut().filter(|_| !is_wanted) {
        let since = &mut daemon.operations.healthy_since;
        *since = is_healthy.then(|| since.unwrap_or(now));
        updates.lock.take_if(|_| since.is_some_and(|since| now - since > 1_500 * MS));
    }
}

fn rotate_ca(world: &mut World, node: usize, state: &ClusterState, (records, _): &mut OperationState) {
    let (trusted, host) = (records.trusted_cas(), &mut world.nodes[node]);
    let Some(rotation) = &mut records.ca_rotation else { return };
    // A node trusts a new CA first, and renews its certificate in a later round.
    if host.operations.trusted != trusted {
        host.operations.trusted = trusted;
    } else if host.operations.issuer != trusted[0] {
        host.operations.issuer.clone_from(&trusted[0]);
    } else if trusted.contains(&rotation.new_certificate) && rotation.trusting.insert(host.id) {
    } else if !(rotation.is_new_ca_signing(&trusted) && rotation.renewed.insert(host.id))
        && world.raft.leader == Some(node)
    {
        let step = rotation.next_step(&trusted, &state.members.keys().copied().collect(), world.now / SECOND);
        records.trusted = rotation.trusted_after(&step, &trusted);
        records.ca_rotation.take_if(|_| step == RotationStep::DeleteRecord);
    }
    let hosts = || state.members.keys().map(|member| &world.nodes[world.index_of(*member)].operations);
    let is_accepted =
        |issuer: &String| hosts().all(|it| it.trusted.contains(issuer) || (it.trusted.is_empty() && issuer.is_empty()));
    if is_current(world, node) && !hosts().all(|it| is_accepted(&it.issuer)) {
        world.report_violation("CA", "a member rejects the certificate of another".to_owned());
    }
}

fn rotate_secret(world: &mut World, node: usize, state: &ClusterState, (records, _): &mut OperationState) {
    let (trusted, me) = (records.trusted_cas(), world.nodes[node].id);
    let Some(secret) = &mut records.secret else { return };
    let step = secret.next_step(&state.members.keys().copied().collect(), &trusted, records.ca_rotation.is_some());
    let Some(rotation) = &mut secret.rotation else { return };
    if (secret.sealed.contains_key(&me) && rotation.using.insert(me)) || world.raft.leader != Some(node) {
        return;
    }
    match step {
        None | Some(SecretStep::WaitFor(_) | SecretStep::WaitForCa) => {}
        Some(SecretStep::SealFor(members)) => secret.sealed.extend(members.into_iter().map(|it| (it, Vec::new()))),
        Some(SecretStep::Reencrypt) => rotation.is_reencrypted = true,
        Some(SecretStep::RotateCa) => records.ca_rotation = Some(new_ca_rotation(world, &trusted)),
        Some(SecretStep::Finish) => secret.rotation = None,
    }
}

fn drop_ended_goals(world: &mut World, node: usize, state: &ClusterState, (_, goals): &mut OperationState) {
    if world.raft.leader == Some(node) {
        if let Some(active) = abandoned_removal(goals, state.record.as_ref().map(|(it, _)| it)) {
            *goals = goals.without_removal(active);
        }
        let reported = |member| report_of(world, node, member).and_then(|it| it.data).map(|it| it.incarnation);
        goals.rebuilding.retain(|it| {
            !is_rebuild_over(*it, active_node(state), state.members.contains_key(&it.node), reported(it.node))
        });
    }
}
