//! The injection and repair of faults in the simulator.

use hasup_ha::pause::Pause;
use hasup_ha::planned_switchover::PlannedSwitchover;

use super::control;
use super::epochs;
use super::non_members;
use super::postgres;
use super::raft;
use super::root;
use crate::clock::wall;
use crate::event::{Event, Repair};
use crate::faults::{Fault, FaultTrigger, NodeSelector, PartitionDirection};
use crate::node::SimGuard;
use crate::raft::{ClusterState, Command, MemberInfo};
use crate::rng::{MS, SECOND, Time};
use crate::world::World;

/// The number of rows that an `Insert` fault writes in one event.
const INSERT_BATCH_ROWS: u64 = 500;

/// Returns the index of the node that `target` currently refers to.
fn resolve_target(world: &World, target: NodeSelector) -> usize {
    let active = world.raft.newest().record.as_ref().map_or(0, |(record, _)| world.index_of(record.node));
    match target {
        NodeSelector::Active => active,
        NodeSelector::Leader => world.raft.leader.unwrap_or(active),
        NodeSelector::Standby(which) => {
            let mut others = world.nodes_at(world.entered_site);
            others.retain(|node| *node != active);
            if others.is_empty() { active } else { others[which % others.len()] }
        }
        NodeSelector::Node(node) => {
            let node = world.current_node_of(node.min(world.nodes.len() - 1));
            if world.site_of(node) == world.entered_site {
                return node;
            }
            let local = world.nodes_at(world.entered_site);
            local[node % local.len()]
        }
    }
}

/// Returns all nodes of the entered site, including those that a successor has replaced.
fn local_nodes(world: &World) -> Vec<usize> {
    (0..world.nodes.len()).filter(|node| world.site_of(*node) == world.entered_site).collect()
}

/// Injects `fault` into the simulation.
pub fn inject(world: &mut World, fault: Fault) {
    world.add_trace(|| format!("FAULT {fault:?}"));
    match fault {
        Fault::Power { target, lasts } => {
            let node = resolve_target(world, target);
            power_off(world, node, lasts);
        }
        Fault::PowerAll { lasts } => {
            for node in local_nodes(world) {
                let lasts = lasts + world.rng.millis(0, 1_500);
                power_off(world, node, lasts);
            }
        }
        Fault::Daemon { target, back } => {
            let node = resolve_target(world, target);
            control::kill_daemon(world, node);
            world.schedule_after(back, Event::DaemonStart { node });
        }
        Fault::Guard { target, back } if !world.has_database => root::kill(world, resolve_target(world, target), back),
        Fault::Guard { target, back } => {
            let node = resolve_target(world, target);
            let host = &mut world.nodes[node];
            if host.is_powered && host.guard.is_alive {
                host.guard = SimGuard { epoch: host.guard.epoch, ..SimGuard::default() };
                let delay = world.rng.millis(1, 30);
                postgres::kill(world, node, delay);
                world.schedule_after(back, Event::GuardRestarted { node });
                control::wake_control_loop(world, node);
            }
        }
        Fault::Postgres { target } => {
            let node = resolve_target(world, target);
            if world.nodes[node].frozen.is_none() {
                world.nodes[node].pg.is_crashing = true;
                postgres::on_exit(world, node);
            }
        }
        Fault::Freeze { target, lasts, stops_clock } => {
            let node = resolve_target(world, target);
            let now = world.now;
            let host = &mut world.nodes[node];
            if host.is_powered && host.frozen.is_none() {
                if stops_clock {
                    host.clock.stop(now);
                    host.has_unreliable_clock = true;
                }
                host.frozen = Some(crate::node::FreezeState { stops_clock });
                world.schedule_after(lasts, Event::Heal { heal: Repair::Thaw { node } });
            }
        }
        Fault::Stall { target, lasts } => {
            let node = resolve_target(world, target);
            let until = world.now + lasts;
            world.nodes[node].stalled_until = world.nodes[node].stalled_until.max(until);
        }
        Fault::Isolate { target, way, lasts } => {
            let node = resolve_target(world, target);
            for peer in (0..world.nodes.len()).filter(|peer| *peer != node) {
                if way != PartitionDirection::In {
                    cut_link(world, node, peer, lasts);
                }
                if way != PartitionDirection::Out {
                    cut_link(world, peer, node, lasts);
                }
            }
        }
        Fault::Link { from, to, is_both, lasts } => {
            let (from, to) = (resolve_target(world, from), resolve_target(world, to));
            if from != to {
                cut_link(world, from, to, lasts);
                if is_both {
                    cut_link(world, to, from, lasts);
                }
            }
        }
        Fault::Slow { from, to, extra, lasts } => {
            let (from, to) = (resolve_target(world, from), resolve_target(world, to));
            world.network.link_mut(from, to).extra = extra;
            world.schedule_after(lasts, Event::Heal { heal: Repair::Link { from, to } });
        }
        Fault::Split { target, with, lasts } => {
            let node = resolve_target(world, target);
            let is_here = |peer: usize| peer == node || with.contains(&peer);
            for from in 0..world.nodes.len() {
                for to in (0..world.nodes.len()).filter(|to| is_here(from) != is_here(*to)) {
                    cut_link(world, from, to, lasts);
                }
            }
        }
        Fault::Loss { per_mille, lasts } => {
            world.network.links_mut().for_each(|link| link.loss = per_mille);
            world.schedule_after(lasts, Event::Fault { fault: Fault::Loss { per_mille: 0, lasts: 60 * SECOND } });
        }
        Fault::Leader { to } => {
            let node = resolve_target(world, to);
            let is_voter = world.raft.voters.iter().all(|set| set.contains(&world.nodes[node].id));
            if is_voter && world.reaches_majority(node) {
                raft::make_leader(world, node);
            }
        }
        Fault::SlowCommit { lasts } => world.raft.slow_until = world.now + lasts,
        Fault::SlowApply { target, lasts } => {
            let node = resolve_target(world, target);
            world.nodes[node].slow_apply_until = world.now + lasts;
        }
        Fault::SlowDisk { target, lasts } => {
            let node = resolve_target(world, target);
            world.nodes[node].disk.slow_down(world.now + lasts);
        }
        Fault::DiskStall { target, lasts } => {
            let node = resolve_target(world, target);
            world.nodes[node].disk.stall(world.now, world.now + lasts);
        }
        Fault::DiskRefuses { target, why, lasts } => {
            let node = resolve_target(world, target);
            world.nodes[node].disk.refuse_writes(why, world.now.saturating_add(lasts));
        }
        Fault::Flaky { target, per_mille, jitter, lasts } => {
            let node = resolve_target(world, target);
            world.network.change_links_of(node, |link| (link.loss, link.jitter) = (per_mille, jitter));
            world.schedule_after(lasts, Event::Heal { heal: Repair::Flaky { node } });
        }
        Fault::Busy { target, late, lasts } => {
            world.busy = Some((resolve_target(world, target), late, world.now.saturating_add(lasts)));
        }
        Fault::Switchover { to } => {
            let to = to.map(|to| world.nodes[resolve_target(world, to)].id);
            raft::propose(world, None, 0, Command::Switchover(to));
        }
        Fault::Stop { target, lasts } => {
            let node = resolve_target(world, target);
            if let Some(daemon) = &mut world.nodes[node].daemon {
                daemon.is_stopping = true;
            }
            control::wake_control_loop(world, node);
            let off = world.rng.millis(1_500, 7_000);
            let power = Fault::Power { target: NodeSelector::Node(node), lasts };
            world.schedule_after(off, Event::Fault { fault: power });
        }
        Fault::Join { node } => {
            let info = MemberInfo { kind: world.nodes[node].kind, priority: 100, nofailover: false };
            world.nodes[node].cluster_epoch = world.operator_epoch;
            world.nodes[node].is_powered = true;
            world.nodes[node].guard.is_alive = true;
            raft::propose(world, None, 0, Command::AddMember(world.nodes[node].id, info));
            world.schedule_after(10 * MS, Event::DaemonStart { node });
        }
        Fault::Remove { target } => {
            let node = resolve_target(world, target);
            raft::propose(world, None, 0, Command::Remove(world.nodes[node].id));
        }
        Fault::Pause { lasts } => {
            let by = world.nodes[resolve_target(world, NodeSelector::Active)].id;
            let pause = Pause { since: wall(world.now, 0), by, until: None };
            raft::propose(world, None, 0, Command::Pause(Some(pause)));
            world.schedule_after(lasts, Event::Heal { heal: Repair::Pause });
        }
        Fault::Recover { target } => {
            let node = resolve_target(world, target);
            // A removal can take seconds to commit. Until then the node is a member, and its recovery counts (L26).
            world.outsiders.is_cluster_healthy &= world.is_outsider(node);
            if let Err(why) = epochs::recover(world, node, false) {
                world.add_trace(|| format!("node {} is not recovered: {why}", node + 1));
            }
        }
        Fault::Rejoin { target } => {
            let node = resolve_target(world, target);
            if let Err(why) = epochs::rejoin(world, node) {
                world.add_trace(|| format!("node {} does not rejoin: {why}", node + 1));
            }
        }
        Fault::Snapshot { target } => non_members::take_snapshot(world, resolve_target(world, target)),
        Fault::RecoverSnapshot { is_rollback, isolated_for } => {
            non_members::recover_snapshot(world, is_rollback, isolated_for)
        }
        Fault::ExpectHealthy => world.outsiders.is_cluster_healthy = true,
        Fault::Rebuild { target } => {
            let node = resolve_target(world, target);
            raft::propose(world, None, 0, Command::Rebuild(world.nodes[node].id));
        }
        Fault::Nofailover { target, lasts } => {
            let node = resolve_target(world, target);
            world.nodes[node].is_nofailover = true;
            raft::propose(world, None, 0, Command::Nofailover(world.nodes[node].id));
            world.schedule_after(lasts, Event::Heal { heal: Repair::Nofailover { node } });
        }
        Fault::Ineligible { target, lasts } => {
            let node = resolve_target(world, target);
            world.nodes[node].ineligible_until = world.now + lasts;
            control::wake_control_loop(world, node);
        }
        Fault::Obstacle { target, condition, lasts } => {
            let node = resolve_target(world, target);
            world.nodes[node].obstacles.insert(condition, world.now + lasts);
            control::wake_control_loop(world, node);
        }
        Fault::Insert { target, rows } => {
            let node = resolve_target(world, target);
            let is_open = world.nodes[node].pg.is_primary() && !world.nodes[node].pg.is_stopping;
            let batch = if is_open { rows.min(INSERT_BATCH_ROWS) } else { 0 };
            for _ in 0..batch {
                postgres::insert_commit(world, node);
            }
            if rows > batch {
                let delay = if is_open { world.rng.millis(2, 10) } else { world.rng.millis(20, 100) };
                let rest = Fault::Insert { target: NodeSelector::Node(node), rows: rows - batch };
                world.schedule_after(delay, Event::Fault { fault: rest });
            }
        }
        Fault::Durability { durability } => raft::propose(world, None, 0, Command::Durability(durability)),
        Fault::Multiplier { thousandths } => raft::propose(world, None, 0, Command::Multiplier(thousandths)),
        Fault::Replay { count } => {
            let mut delay = 0;
            for _ in 0..count {
                delay += world.rng.millis(1, 120);
                world.schedule_after(delay, Event::Replay);
            }
        }
        Fault::Forge { count } => {
            let mut delay = 0;
            for _ in 0..count {
                delay += world.attacker.next_delay();
                world.schedule_after(delay, Event::Forge);
            }
        }
        Fault::Drift { target, ppm } => {
            let node = resolve_target(world, target);
            world.nodes[node].force_drift(world.now, ppm);
        }
        Fault::Clock { target, ahead_ms } => {
            let node = resolve_target(world, target);
            world.nodes[node].clock.set_wall(ahead_ms);
        }
        Fault::Plan { to, after } => {
            let from = world.nodes[resolve_target(world, NodeSelector::Active)].id;
            let to = to.map(|to| world.nodes[resolve_target(world, to)].id).filter(|to| *to != from);
            let at = wall(world.now + after, 0);
            raft::propose(world, None, 0, Command::Plan(PlannedSwitchover { at, from, to }));
        }
    }
}

/// Cuts one direction of a link for the duration `lasts`.
pub fn cut_link(world: &mut World, from: usize, to: usize, lasts: Time) {
    world.network.link_mut(from, to).is_cut = true;
    world.schedule_after(lasts, Event::Heal { heal: Repair::Link { from, to } });
}

/// Powers `node` off for the duration `lasts`. All of its volatile state is lost.
fn power_off(world: &mut World, node: usize, lasts: Time) {
    if !world.nodes[node].is_powered {
        return;
    }
    if world.nodes[node].frozen.is_some() {
        thaw(world, node);
        world.nodes[node].deferred.clear();
    }
    postgres::on_exit(world, node);
    control::kill_daemon(world, node);
    let host = &mut world.nodes[node];
    host.is_powered = false;
    host.pg.epoch += 1;
    host.guard = SimGuard { epoch: host.guard.epoch + 1, ..SimGuard::default() };
    host.root.power_off();
    host.stalled_until = 0;
    world.schedule_after(lasts, Event::Heal { heal: Repair::Power { node } });
}

fn thaw(world: &mut World, node: usize) {
    let now = world.now;
    let host = &mut world.nodes[node];
    let Some(frozen) = host.frozen.take() else { return };
    if frozen.stops_clock {
        host.clock.resume(now);
    }
    host.thawed_at = now;
    let deferred = std::mem::take(&mut host.deferred);
    let mut delay = 0;
    for event in deferred {
        delay += world.rng.micros(1, 150);
        // The guard or `hasup root` may resume later than the processes that it must kill.
        let extra = if matches!(event, Event::GuardTimer { .. } | Event::RootTimer { .. }) {
            world.rng.millis(0, 50)
        } else {
            0
        };
        world.schedule_after(delay + extra, event);
    }
}

/// Applies a repair, which ends one fault or all of them.
pub fn heal(world: &mut World, repair: Repair) {
    match repair {
        Repair::Power { node } => {
            let host = &mut world.nodes[node];
            if host.is_powered || host.successor.is_some() {
                return;
            }
            host.is_powered = true;
            host.pg.ended_at = None;
            host.boots += 1;
            host.guard.is_alive = true;
            host.clock.boot(world.now, 3_000_000_000 + host.boots * 1_000);
            let delay = world.rng.millis(5, 300);
            world.schedule_after(delay, Event::DaemonStart { node });
        }
        Repair::Thaw { node } => thaw(world, node),
        Repair::Nofailover { node } => {
            if std::mem::take(&mut world.nodes[node].is_nofailover) {
                raft::propose(world, None, 0, Command::Nofailover(world.nodes[node].id));
            }
        }
        Repair::Clocks { node } => {
            world.nodes[node].force_drift(world.now, 0);
            world.nodes[node].clock.set_wall(0);
        }
        Repair::Pause => raft::propose(world, None, 0, Command::Pause(None)),
        Repair::Epochs => epochs::reunite_epochs(world),
        Repair::Link { from, to } => {
            let link = world.network.link_mut(from, to);
            (link.is_cut, link.extra) = (false, 0);
        }
        Repair::Flaky { node } => world.network.change_links_of(node, |link| (link.loss, link.jitter) = (0, 0)),
        Repair::All => {
            world.add_trace(|| "everything is repaired".to_owned());
            world.network.repair();
            world.raft.slow_until = 0;
            world.busy = None;
            world.armed.clear();
            if let Some(pair) = &mut world.pair {
                (pair.reports_delayed_until, pair.wal_blocked_until) = (0, 0);
            }
            for node in local_nodes(world) {
                heal(world, Repair::Thaw { node });
                heal(world, Repair::Nofailover { node });
                heal(world, Repair::Clocks { node });
                let is_member = world.raft.newest().members.contains_key(&world.nodes[node].id);
                let is_beside = world.outsiders.exist && world.nodes[node].successor.is_none();
                let is_rolled_back = world.nodes[node].successor.is_some();
                if (is_member && !is_rolled_back) || is_beside || epochs::is_excluded(world, node) {
                    heal(world, Repair::Power { node });
                }
                let host = &mut world.nodes[node];
                host.stalled_until = 0;
                host.ineligible_until = 0;
                host.slow_apply_until = 0;
                host.disk.repair();
                if let Some(daemon) = &mut host.daemon {
                    daemon.is_stopping = false;
                }
            }
            let first = world.raft.log[0].options.check_ttl_multiplier;
            if world.raft.newest().options.check_ttl_multiplier != first {
                raft::propose(world, None, 0, Command::Multiplier(first.thousandths));
            }
            raft::propose(world, None, 0, Command::Pause(None));
            world.healed_at = Some(world.now);
            if world.has_recovered() {
                world.schedule_after(0, Event::Heal { heal: Repair::Epochs });
            }
        }
    }
}

/// Schedules the triggered faults that wait for `trigger`, which has occurred on `node`.
pub fn fire_trigger(world: &mut World, trigger: FaultTrigger, node: usize) {
    let now = world.now;
    let mut due = Vec::new();
    for armed in &mut world.armed {
        if armed.trigger == trigger && armed.times > 0 && now >= armed.from {
            armed.times -= 1;
            due.push(armed.clone());
        }
    }
    for armed in due {
        let fault = match armed.fault {
            Fault::Daemon { back, .. } if trigger == FaultTrigger::Revoked => {
                Fault::Daemon { target: NodeSelector::Node(node), back }
            }
            other => other,
        };
        let delay = world.rng.between(armed.delay.0, armed.delay.1);
        world.triggered_faults.push((now + delay, fault.clone()));
        world.schedule_after(delay, Event::Fault { fault });
    }
}

/// Fires the fault triggers that correspond to a committed change of the assignment.
pub fn on_assignment_committed(world: &mut World, old: &ClusterState, new: &ClusterState) {
    let (Some((old, _)), Some((new, _))) = (&old.record, &new.record) else { return };
    let node = world.index_of(new.node);
    if new.promoted > old.promoted {
        fire_trigger(world, FaultTrigger::Assigned, node);
    }
    if new.opened && !old.opened {
        fire_trigger(world, FaultTrigger::Established, node);
    }
    if new.voter_sets != old.voter_sets && new.voter_sets.len() >= old.voter_sets.len() {
        fire_trigger(world, FaultTrigger::VotersChange, node);
    }
    if new.commit_sets.len() > old.commit_sets.len() {
        fire_trigger(world, FaultTrigger::SetsChange, node);
    }
}
