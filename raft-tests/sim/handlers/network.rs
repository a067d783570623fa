//! The simulated datagrams between daemons: heartbeats, their replies, and the attacker's replays and forgeries.

use hasup_base::types::NodeId;
use hasup_ha::heartbeat::Heartbeat;

use super::control;
use super::epochs;
use super::guard;
use super::non_members;
use super::raft;
use crate::event::Event;
use crate::rng::MS;
use crate::world::World;

/// Sends datagrams from node `from`. They may be delayed, lost, duplicated or reordered.
pub fn send(world: &mut World, from: usize, datagrams: Vec<(NodeId, Heartbeat)>) {
    for (to, datagram) in datagrams {
        let to = world.index_of(to);
        crate::invariants::on_sent(world, from, &datagram);
        world.attacker.record(&mut world.rng, to, from, &datagram);
        let is_dropped = !world.can_reach(from, to) || world.network.link(from, to).drops_datagrams;
        if is_dropped || world.network.is_lost(&mut world.rng, from, to) {
            continue;
        }
        if world.rng.chance(4 + world.network.link(from, to).duplication) {
            let delay = world.network.delay(&mut world.rng, from, to) + world.rng.millis(0, 40);
            let datagram = Box::new(datagram.clone());
            world.schedule_after(delay, Event::Datagram { to, from, datagram });
        }
        let delay = world.network.delay(&mut world.rng, from, to);
        world.schedule_after(delay, Event::Datagram { to, from, datagram: Box::new(datagram) });
    }
}

/// Replays a recorded datagram to its original recipient, regardless of partitions.
pub fn replay(world: &mut World) {
    if let Some((to, from, datagram)) = world.attacker.pick_replay(&mut world.rng) {
        world.schedule_after(0, Event::Datagram { to, from, datagram: Box::new(datagram) });
    }
}

/// Sends a forged acknowledgement from the attacker.
pub fn forge(world: &mut World) {
    let Some((to, from, datagram, lie)) = world.attacker.forge() else { return };
    world.add_trace(|| format!("FORGED in the name of node {} for node {}: {lie:?}", from + 1, to + 1));
    world.schedule_after(0, Event::Datagram { to, from, datagram: Box::new(datagram) });
}

/// Delivers a datagram from node `from` to the daemon of node `to`.
pub fn receive(world: &mut World, to: usize, from: usize, datagram: Heartbeat) {
    let local = world.boot_time(to);
    let from_id = world.nodes[from].id;
    if !world.nodes[to].is_powered {
        return;
    }
    let Some(daemon) = &mut world.nodes[to].daemon else { return };
    let mut received = daemon.core.receive(local, from_id, datagram);
    daemon.core.align_round(local, from_id, &mut received);
    epochs::apply_epoch_decisions(world, to);
    if let Some(rebuttal) = received.rebuttal.filter(|_| world.can_reach(to, from)) {
        let delay = world.network.delay(&mut world.rng, to, from);
        world.schedule_after(delay, Event::Datagram { to: from, from: to, datagram: Box::new(rebuttal) });
    }
    guard::extend_deadline(world, to);
    for (_, reply) in &received.replies {
        crate::invariants::on_granted(world, to, from, reply);
    }
    send(world, to, received.replies);
    if received.wakes_control_loop {
        control::wake_control_loop(world, to);
        if world.raft.leader == Some(to) {
            raft::wake_leader(world, MS);
        }
    }
}

/// Sends the heartbeats of `node` that are due, and schedules the next round.
pub fn send_heartbeats(world: &mut World, node: usize) {
    let local = world.boot_time(node);
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    let round = daemon.core.tick(local);
    guard::extend_deadline(world, node);
    send(world, node, round);
    epochs::apply_epoch_decisions(world, node);
    non_members::ask_membership(world, node);
    if world.has_recovered() {
        epochs::send_epoch_notices(world, node);
    }
    let Some(daemon) = &world.nodes[node].daemon else { return };
    let next = daemon.core.next_tick();
    let delay = world.time_until(node, next).max(MS);
    let epoch = world.nodes[node].daemon_epoch;
    world.schedule_after(delay, Event::HeartbeatTimer { node, epoch });
}
