//! Cluster epochs in the simulator: `hasup recover`, `hasup rejoin`, and how nodes learn that the cluster was recovered
//! without them (L26).

use std::collections::BTreeSet;

use hasup_base::mutation::Mutation;
use hasup_base::types::{ClusterEpoch, DataIncarnation, NodeId};
use hasup_ha::epoch::EpochNotice;
use hasup_ha::persistent_state::{DataState, PersistentState};
use hasup_ha::record::{ClusterOptions, MemberKind, OperatorGoals};
use hasup_ha::recovery::{EPOCH_PROBE_DURATION, RecoveryView, assignment_after_recovery, unreachable_members};
use hasup_ha::view::MembershipStatus;

use super::control;
use super::faults;
use super::network;
use super::non_members;
use super::raft;
use crate::disk::SimDisk;
use crate::event::{Event, Repair};
use crate::faults::{Fault, NEVER, NodeSelector};
use crate::node::SimNode;
use crate::raft::{ClusterState, Command, MemberInfo, RaftModel, SimEpoch};
use crate::rng::{MS, SECOND};
use crate::wal::Wal;
use crate::world::World;

/// Returns whether the current cluster epoch has excluded `node`, and it has not rejoined.
pub fn is_excluded(world: &World, node: usize) -> bool {
    world.epochs[world.operator_epoch].excluded.contains(&node) && world.nodes[node].successor.is_none()
}

/// Returns whether the cluster epoch `life` is the current one or still has a node.
pub fn is_epoch_in_use(world: &World, life: usize) -> bool {
    life == world.operator_epoch
        || world.nodes.iter().any(|host| host.cluster_epoch == life && host.successor.is_none())
}

/// Simulates `hasup recover` on `node`. Returns the reason if the recovery is refused.
pub fn recover(world: &mut World, node: usize, is_forced: bool) -> Result<(), String> {
    let now = world.boot_time(node);
    let life = world.nodes[node].cluster_epoch;
    world.enter_epoch(life);
    let host = &world.nodes[node];
    let Some(daemon) = host.daemon.as_ref().filter(|_| host.frozen.is_none()) else {
        return Err("its daemon does not respond".to_owned());
    };
    let state = &world.raft.log[host.applied];
    if !state.members.contains_key(&host.id) || host.kind == MemberKind::Witness {
        return Err("it is not a member with data".to_owned());
    }
    if host.operations.switch_progress().1 {
        return Err("it is switching to prepared data".to_owned());
    }
    let own = world.epochs[life].generation;
    let survey = RecoveryView {
        now,
        me: host.id,
        epoch: own,
        superseded_by: daemon.superseded_by,
        members: state.members.keys().copied().collect(),
        voter_sets: state.record.as_ref().map_or(&[], |(record, _)| &record.voter_sets),
        heartbeats: &daemon.core.view(),
        data: Some(daemon.durable.data),
        position: daemon.report.data.and_then(|data| data.position),
        is_forced,
    };
    if let Some(obstacle) = survey.blocker() {
        return Err(format!("{obstacle:?}"));
    }
    if let Some(why) = world.disk_refuses(node) {
        return Err(why.describe("its disk"));
    }
    let runs = |member: &NodeId| {
        let other = world.index_of(*member);
        let is_running = world.nodes[other].daemon.as_ref().is_some_and(|daemon| daemon.superseded_by.is_none());
        let responds =
            world.nodes[other].frozen.is_none() && world.can_reach(node, other) && world.can_reach(other, node);
        !survey.is_reachable(*member) && is_running && responds
    };
    if !is_forced && (host.membership == MembershipStatus::Removed || state.members.keys().any(runs)) {
        return Err("it was removed, or a node that should be off runs".to_owned());
    }
    let (epochs, is_final) = (daemon.core.epochs().clone(), daemon.superseded_by.is_some());
    world.nodes[node].pending_recovery = Some((epochs.next_recovery_epoch(random_epoch_part(world)), is_final));
    control::kill_daemon(world, node);
    let delay = world.rng.millis(50, 600);
    world.schedule_after(delay, Event::DaemonStart { node });
    Ok(())
}

/// Returns the random part of a new epoch, which makes it unique.
pub fn random_epoch_part(world: &mut World) -> u32 {
    u32::try_from(world.rng.between(0, u64::from(u32::MAX))).unwrap_or(0)
}

/// Starts a new cluster epoch with `node` as its only member, from the state that this node has applied.
pub fn start_epoch(world: &mut World, node: usize, generation: ClusterEpoch) {
    let is_outsider = world.is_outsider(node);
    world.outsiders.exist |= is_outsider;
    let host = &world.nodes[node];
    let state = &world.raft.log[host.applied];
    let PersistentState { acknowledged, barred, resigned, incarnation, .. } = host.disk.durable;
    let heard = acknowledged.max(barred).max(resigned);
    let before = state.record.as_ref().map(|(record, _)| record);
    let record = assignment_after_recovery(before, host.id, heard, incarnation);
    let others = state.members.keys().filter(|member| **member != host.id).map(|member| world.index_of(*member));
    let left = others.chain(world.epochs[world.entered_epoch].excluded.iter().copied()).collect();
    let begun = ClusterState {
        record: Some((record, 0)),
        goals: OperatorGoals::default(),
        members: state
            .members
            .iter()
            .filter(|(id, _)| **id == host.id)
            .map(|(id, info)| (*id, MemberInfo { nofailover: false, ..*info }))
            .collect(),
        options: ClusterOptions { durability: state.options.durability.for_single_node(), ..state.options.clone() },
        removed: state.removed.clone(),
        overruled: state.overruled.clone(),
        operations: state.operations.after_recovery(host.operations.switch_progress().0),
    };
    let group = RaftModel::new(begun, vec![[host.id].into()], world.raft.term + 1);
    let life = world.epochs.len();
    let mut clones = world.epochs[world.entered_epoch].clones.clone();
    clones.insert(host.id, node);
    world.epochs.push(SimEpoch {
        site: world.entered_site,
        generation,
        group: Some(group),
        excluded: left,
        parent: Some(world.entered_epoch),
        clones,
    });
    let host = &mut world.nodes[node];
    (host.cluster_epoch, host.applied, host.superseded_by, host.reached_since) = (life, 0, None, None);
    (host.is_nofailover, host.membership) = (false, MembershipStatus::Member);
    if !is_outsider {
        world.operator_epoch = life;
    }
    world.enter_epoch(life);
    world.add_trace(|| format!("node {} is recovered into epoch {generation:?}", node + 1));
    world.schedule_after(MS, Event::Raft { life });
    super::sites::on_recovered(world);
}

/// Simulates `hasup rejoin` on the excluded `node`: its machine joins the recovered cluster as a new node without
/// data. Returns the reason if that is refused.
pub fn rejoin(world: &mut World, node: usize) -> Result<(), String> {
    let host = &world.nodes[node];
    let own = world.epochs[host.cluster_epoch].generation;
    let Some(daemon) = host.daemon.as_ref().filter(|_| host.frozen.is_none()) else {
        return Err("its daemon does not respond".to_owned());
    };
    let Some(newer) = daemon.superseded_by.filter(|newer| newer.number() > own.number()) else {
        return Err("it was not excluded by a recovery".to_owned());
    };
    world.enter_epoch(host.cluster_epoch);
    let members = world.raft.log[world.nodes[node].applied].members.keys().map(|member| world.index_of(*member));
    let known = members.chain(world.epochs[world.entered_epoch].excluded.iter().copied());
    let others: Vec<usize> = known.filter(|other| *other != node).map(|other| world.current_node_of(other)).collect();
    let admits = |other: &usize| {
        let life = world.nodes[*other].cluster_epoch;
        let is_asked = world.nodes[*other].daemon.is_some() && world.nodes[*other].frozen.is_none();
        let passes = world.can_reach(node, *other) && world.can_reach(*other, node);
        is_asked && passes && world.epochs[life].generation >= newer && world.epochs[life].excluded.contains(&node)
    };
    let Some(asked) = others.into_iter().find(admits) else {
        return Err("no node of the recovered cluster is reachable".to_owned());
    };
    let life = world.nodes[asked].cluster_epoch;
    world.enter_epoch(life);
    if !world.raft.leader.is_some_and(|leader| world.reaches_majority(leader)) {
        return Err("the recovered cluster has no Raft leader to admit it".to_owned());
    }
    join_as_new_node(world, node, life);
    Ok(())
}

/// Joins the machine of `node` to the cluster epoch `life` as a new node without data.
fn join_as_new_node(world: &mut World, node: usize, life: usize) {
    let new = world.nodes.len();
    let (kind, clock) = (world.nodes[node].kind, world.nodes[node].clock);
    let mut durable = PersistentState::default();
    if !world.has_database && kind == MemberKind::Data {
        // There is no base backup to wait for.
        (durable.data, durable.incarnation) = (DataState::Intact, DataIncarnation(1));
    }
    let mut host = SimNode::new(new, kind, true, clock, SimDisk::new(durable), Wal::default());
    host.cluster_epoch = life;
    world.nodes.push(host);
    world.network.join(node);
    world.epochs[life].excluded.remove(&node);
    faults::inject(world, Fault::Power { target: NodeSelector::Node(node), lasts: NEVER });
    world.nodes[node].successor = Some(new);
    let info = MemberInfo { kind, priority: 100, nofailover: false };
    world.enter_epoch(life);
    raft::propose(world, None, 0, Command::AddMember(NodeId(new as u64 + 1), info));
    world.schedule_after(300 * MS, Event::DaemonStart { node: new });
}

/// Simulates an operator's next step towards a single cluster after recoveries, and schedules the following one.
pub fn reunite_epochs(world: &mut World) {
    if world.outsiders.exist && !world.outsiders.is_chosen {
        if !non_members::choose_side(world) {
            world.schedule_after(700 * MS, Event::Heal { heal: Repair::Epochs });
        }
        return;
    }
    let present = world.operator_epoch;
    let is_of = |host: &SimNode| host.cluster_epoch == present && host.successor.is_none();
    let has_ended = |host: &SimNode| {
        host.membership == MembershipStatus::Member
            && host.daemon.as_ref().is_some_and(|daemon| daemon.superseded_by.is_some())
    };
    let survivors: Vec<usize> =
        (0..world.nodes.len()).filter(|node| is_of(&world.nodes[*node]) && has_ended(&world.nodes[*node])).collect();
    let told: Vec<(usize, Result<(), String>)> = if survivors.is_empty() {
        let is_out = |host: &SimNode| host.cluster_epoch != present && host.daemon.is_some();
        let out: Vec<usize> =
            world.nodes_at(world.entered_site).into_iter().filter(|node| is_out(&world.nodes[*node])).collect();
        if out.is_empty() {
            return;
        }
        out.into_iter().map(|node| (node, rejoin_current_epoch(world, node))).collect()
    } else if world.outsiders.is_chosen {
        return world.report_violation("I13", format!("the side that the operator chose has stopped: {survivors:?}"));
    } else {
        // Two nodes were recovered separately. Keep the data of the later one.
        let mut tried = Vec::new();
        for node in survivors {
            let done = recover(world, node, false);
            let is_done = done.is_ok();
            tried.push((node, done));
            if is_done {
                break;
            }
        }
        tried
    };
    for (node, why) in told.into_iter().filter_map(|(node, done)| Some((node, done.err()?))) {
        world.add_trace(|| format!("node {} has to wait: {why}", node + 1));
    }
    world.schedule_after(700 * MS, Event::Heal { heal: Repair::Epochs });
}

/// Rejoins `node` to the current cluster epoch. A node that this epoch has never known joins from scratch.
fn rejoin_current_epoch(world: &mut World, node: usize) -> Result<(), String> {
    let has_heard = world.nodes[node].daemon.as_ref().is_some_and(|daemon| daemon.superseded_by.is_some());
    if has_heard && !world.epochs[world.operator_epoch].excluded.contains(&node) {
        join_as_new_node(world, node, world.operator_epoch);
        return Ok(());
    }
    rejoin(world, node)
}

/// Acts on the decisions of a daemon's epoch logic, if there are new ones.
pub fn apply_epoch_decisions(world: &mut World, node: usize) {
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    let epochs = daemon.core.epochs();
    if std::mem::replace(&mut daemon.epoch_changes, epochs.change_count()) == epochs.change_count() {
        return;
    }
    let (epochs_to_overrule, superseded_by) = (epochs.epochs_to_overrule(), epochs.superseded_by());
    let is_changed = std::mem::replace(&mut daemon.superseded_by, superseded_by) != superseded_by;
    if superseded_by.is_none() {
        world.contested_at = Some(world.now);
    }
    for (epoch, _) in epochs_to_overrule {
        world.outsiders.exist = true;
        world.add_trace(|| format!("node {} proposes to overrule {epoch:?}", node + 1));
        raft::propose(world, None, 0, Command::Overrule(epoch));
    }
    if is_changed {
        world.add_trace(|| format!("node {} is superseded by {superseded_by:?}", node + 1));
        if superseded_by.is_some() {
            crate::invariants::i13_non_members_do_no_harm::check_superseded(world, node);
        }
        schedule_supersession_write(world, node);
        control::wake_control_loop(world, node);
    }
}

fn schedule_supersession_write(world: &mut World, node: usize) {
    let (delay, epoch) = (world.rng.micros(200, 6_000) + world.disk_stalled_for(node), world.nodes[node].daemon_epoch);
    world.schedule_after(delay, Event::SupersessionPersisted { node, epoch });
}

/// Records on the disk of `node` that its epoch is superseded. Retries later if the disk refuses writes.
pub fn persist_supersession(world: &mut World, node: usize) {
    if world.disk_refuses(node).is_some() {
        let epoch = world.nodes[node].daemon_epoch;
        return world.schedule_after(SECOND, Event::SupersessionPersisted { node, epoch });
    }
    let host = &mut world.nodes[node];
    host.superseded_by = host.daemon.as_ref().and_then(|daemon| daemon.superseded_by);
}

/// Ends the startup epoch probe of `node` once all members are reachable, or the unreachable ones have been queried
/// for long enough.
pub fn update_startup_probe(world: &mut World, node: usize) {
    let now = world.boot_time(node);
    let host = &world.nodes[node];
    let Some(daemon) = host.daemon.as_ref().filter(|daemon| daemon.is_probing_epoch) else { return };
    let members = world.raft.log[host.applied].members.keys().copied();
    let asks = !world.is_mutated(Mutation::BeginWithoutAsking)
        && now.since(daemon.started_at) < EPOCH_PROBE_DURATION
        && !unreachable_members(members, host.id, &daemon.core.view(), now, &daemon.timing).is_empty();
    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.is_probing_epoch = asks;
    }
}

/// Once a second, notifies the excluded nodes of this epoch, and exchanges epoch notices with them and with
/// unreachable members through the API.
pub fn send_epoch_notices(world: &mut World, node: usize) {
    let (now, local) = (world.now, world.boot_time(node));
    let host = &world.nodes[node];
    let Some(daemon) = host.daemon.as_ref().filter(|daemon| now >= daemon.probed_at + SECOND) else { return };
    let members = world.raft.log[host.applied].members.keys().copied();
    let silent = unreachable_members(members, host.id, &daemon.core.view(), local, &daemon.timing);
    let left: BTreeSet<usize> = world.epochs[host.cluster_epoch].excluded.clone();
    let ids: Vec<NodeId> = left.iter().map(|left| world.nodes[*left].id).collect();
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    daemon.probed_at = now;
    let told = ids.into_iter().map(|left| (left, daemon.core.heartbeat_for_excluded_member(local))).collect();
    network::send(world, node, told);
    let asked: Vec<usize> = silent.into_iter().map(|silent| world.index_of(silent)).chain(left).collect();
    for other in asked {
        let to = world.current_node_of(other);
        if world.can_reach(node, to) && world.can_reach(to, node) {
            let delay = world.network.tcp_delay(&mut world.rng, node, to);
            world.schedule_after(delay, Event::EpochProbe { from: node, to });
        }
    }
}

/// Simulates an API request from `from` to `to`, in which each learns of the newest epoch that the other knows.
pub fn exchange_epoch_notices(world: &mut World, from: usize, to: usize) {
    let newest =
        |world: &World, node: usize| Some(world.nodes[node].daemon.as_ref()?.core.newest_notice(world.boot_time(node)));
    let Some(request) = newest(world, from).filter(|_| world.can_reach(from, to) && world.can_reach(to, from)) else {
        return;
    };
    let rebuttal = deliver_notice(world, to, request);
    let Some(response) = rebuttal.or_else(|| newest(world, to)) else { return };
    if let Some(rebuttal) = deliver_notice(world, from, response) {
        deliver_notice(world, to, rebuttal);
    }
}

/// Delivers an epoch notice to the daemon of `node`, and returns its rebuttal, if any.
fn deliver_notice(world: &mut World, node: usize, notice: EpochNotice) -> Option<EpochNotice> {
    world.enter_epoch(world.nodes[node].cluster_epoch);
    let local = world.boot_time(node);
    let rebuttal = world.nodes[node].daemon.as_mut()?.core.receive_notice(local, notice);
    apply_epoch_decisions(world, node);
    rebuttal
}
