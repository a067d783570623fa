//! The simulated replication connections between PostgreSQL servers: admission, the flow of WAL, and how each end
//! notices that the other is gone.

use hasup_base::types::NodeId;
use hasup_ha::capabilities::Capabilities;
use hasup_ha::record::DataMember;

use super::control;
use super::postgres;
use super::sites;
use crate::event::Event;
use crate::postgres::{ReplicationStream, ServerState, sync_membership};
use crate::rng::Time;
use crate::world::World;

/// Simulates one WAL sender's reload of `synchronous_standby_names`.
pub fn on_sender_reload(world: &mut World, stream: usize) {
    let World { nodes, streams, .. } = world;
    let stream = &mut streams[stream];
    if stream.sender && !stream.forwards() && !stream.is_remote {
        (stream.counts, stream.k) = sync_membership(&nodes[stream.primary].pg.sync_names, &stream.member);
    }
}

/// Schedules a connection attempt of the WAL receiver of `node`.
pub fn schedule_connect(world: &mut World, node: usize, delay: Time) {
    let pg = &mut world.nodes[node].pg;
    if pg.run == ServerState::Standby && !pg.is_connecting && pg.receiver.is_none() && pg.follows.is_some() {
        pg.is_connecting = true;
        let epoch = pg.epoch;
        world.schedule_after(delay, Event::Connect { node, epoch });
    }
}

/// Connects the WAL receiver of `node` if the source admits it and its WAL is a prefix of the source's. Otherwise
/// schedules a retry.
pub fn connect(world: &mut World, node: usize) {
    world.nodes[node].pg.is_connecting = false;
    let pg = &world.nodes[node].pg;
    let Some(followed) = pg.follows else { return };
    if pg.run != ServerState::Standby || !pg.is_replayed || pg.receiver.is_some() {
        return;
    }
    let is_remote = followed.node == NodeId::OTHER_SITE;
    let primary = if is_remote { pg.remote_source } else { world.index_of(followed.node) };
    let is_reachable = world.can_reach(node, primary)
        && world.can_reach(primary, node)
        && !sites::is_wal_blocked(world, node, primary);
    let sender = &world.nodes[primary].pg;
    let has_slot = |stream: &ReplicationStream| stream.primary == primary && stream.standby == node && stream.sender;
    // A replica's connection is like that of a fetch: it may go to a standby, and no commit waits for it.
    let is_replica = Capabilities::unmarked(world.nodes[node].kind).is_replica();
    let is_fetch = pg.is_fetching || is_replica;
    let is_cascading = world.pair.is_some() && !is_fetch && sender.can_serve_fetch();
    let is_busy = !is_replica && !is_remote && world.streams_through_slots() && world.streams.iter().any(has_slot);
    let is_let_in = is_reachable
        && world.nodes[primary].frozen.is_none()
        && (sender.is_primary() || is_cascading || (is_fetch && sender.can_serve_fetch()))
        && sender.admits_standbys
        && !is_busy
        && world.has_same_database(node, primary)
        && pg.wal.is_prefix_of(&sender.wal);
    if !is_let_in {
        let delay = world.rng.millis(100, 300);
        schedule_connect(world, node, delay);
        return;
    }
    let member = DataMember { node: world.nodes[node].id, incarnation: world.nodes[node].disk.durable.incarnation };
    let (counts, k) =
        if is_fetch || is_cascading || is_remote { (false, 1) } else { sync_membership(&sender.sync_names, &member) };
    let stream = ReplicationStream {
        primary,
        primary_epoch: sender.epoch,
        standby: node,
        standby_epoch: pg.epoch,
        member,
        generation: followed.generation,
        is_fetch,
        is_cascading,
        is_remote,
        history: sender.wal.clone(),
        flushed: None,
        sent: pg.wal.end(),
        target: sender.wal.end(),
        is_busy: true,
        counts,
        k,
        sender: true,
        receiver: true,
    };
    let lsn = pg.wal.end();
    let index = world.streams.len();
    world.streams.push(stream);
    let history_files = sender.history_files;
    let pg = &mut world.nodes[node].pg;
    pg.history_files = pg.history_files.max(history_files);
    pg.receiver = Some(index);
    pg.receiver_started = true;
    crate::invariants::on_connected(world, index);
    let delay = world.network.tcp_delay(&mut world.rng, node, primary);
    world.schedule_after(delay, Event::Flushed { stream: index, lsn, tries: 0 });
    control::wake_control_loop(world, node);
}

/// Sends the WAL that the standby of `stream` does not have yet.
pub fn send_wal(world: &mut World, stream: usize) {
    let s = &world.streams[stream];
    let end = world.nodes[s.primary].pg.wal.end();
    if !s.sender || s.is_busy || s.sent >= end {
        return;
    }
    let (primary, standby) = (s.primary, s.standby);
    let log = world.network.wal_delay(primary, standby, end - world.streams[stream].sent);
    let delay = log + world.network.tcp_delay(&mut world.rng, primary, standby) + world.rng.micros(200, 1_500);
    let s = &mut world.streams[stream];
    if s.forwards() {
        // A standby that serves the stream may meanwhile have received the WAL of another primary.
        s.history.clone_from(&world.nodes[primary].pg.wal);
    }
    s.is_busy = true;
    s.sent = end;
    world.schedule_after(delay, Event::Wal { stream, upto: end, tries: 0 });
}

/// Flushes streamed WAL up to `upto` to the standby's disk, and sends the acknowledgement.
pub fn wal_arrives(world: &mut World, stream: usize, upto: u64, tries: u32) {
    let s = &world.streams[stream];
    let (primary, standby) = (s.primary, s.standby);
    if !s.receiver || world.nodes[standby].pg.epoch != s.standby_epoch {
        return;
    }
    if !world.can_reach(primary, standby) {
        retransmit(world, stream, tries, Event::Wal { stream, upto, tries: tries + 1 });
        return;
    }
    if world.disk_refuses(standby).is_some() {
        return stop_receiver(world, stream);
    }
    let stands = world.disk_stalled_for(standby);
    if stands > 0 {
        world.schedule_after(stands, Event::Wal { stream, upto, tries });
        return;
    }
    let mut wal = world.streams[stream].history.clone();
    if let Some(last) = wal.stretches.last_mut() {
        last.1 = last.1.max(upto);
    }
    let pg = &mut world.nodes[standby].pg;
    if upto > pg.wal.end() {
        pg.wal = wal.prefix(upto);
    }
    if world.streams[stream].is_fetch {
        let local = world.boot_time(standby);
        if let Some(daemon) = &mut world.nodes[standby].daemon {
            daemon.fetch_moved_at = Some(local);
        }
        control::wake_control_loop(world, standby);
    }
    crate::invariants::on_flushed(world, stream);
    for onward in 0..world.streams.len() {
        if world.streams[onward].forwards() && world.streams[onward].primary == standby {
            send_wal(world, onward);
        }
    }
    let delay = world.network.tcp_delay(&mut world.rng, standby, primary);
    world.schedule_after(delay, Event::Flushed { stream, lsn: upto, tries: 0 });
}

/// Delivers a standby's flush acknowledgement to its WAL sender, which may then acknowledge commits.
pub fn flushed_arrives(world: &mut World, stream: usize, lsn: u64, tries: u32) {
    let s = &world.streams[stream];
    let (primary, standby) = (s.primary, s.standby);
    if !s.sender || world.nodes[primary].pg.epoch != s.primary_epoch {
        return;
    }
    if !world.can_reach(standby, primary) {
        retransmit(world, stream, tries, Event::Flushed { stream, lsn, tries: tries + 1 });
        return;
    }
    let had_caught_up = s.has_caught_up();
    let s = &mut world.streams[stream];
    s.flushed = Some(s.flushed.unwrap_or(0).max(lsn));
    s.is_busy = false;
    let (counts, k, has_caught_up) = (s.counts, s.k as usize, s.has_caught_up());
    if counts {
        let mut held: Vec<u64> = world
            .streams
            .iter()
            .filter(|other| other.primary == primary && other.counts && other.has_caught_up())
            .filter_map(|other| other.flushed)
            .collect();
        held.sort_unstable_by(|a, b| b.cmp(a));
        if k > 0 && held.len() >= k {
            postgres::acknowledge_commits(world, primary, held[k - 1]);
        }
    }
    if !had_caught_up && has_caught_up {
        control::wake_control_loop(world, primary);
    }
    send_wal(world, stream);
}

/// Retransmits `event` as TCP would. After ten attempts, both ends close the connection.
fn retransmit(world: &mut World, stream: usize, tries: u32, event: Event) {
    if tries < 10 {
        let delay = world.rng.millis(100, 250);
        world.schedule_after(delay, event);
        return;
    }
    stop_sender(world, stream);
    stop_receiver(world, stream);
}

/// Stops the WAL sender of `stream`. Its receiver notices that later.
pub fn stop_sender(world: &mut World, stream: usize) {
    if std::mem::take(&mut world.streams[stream].sender) {
        let primary = world.streams[stream].primary;
        let delay = world.rng.micros(200, 3_000);
        world.schedule_after(delay, Event::ReceiverNotices { stream, tries: 0 });
        control::wake_control_loop(world, primary);
    }
}

/// Stops the WAL receiver of `stream`, and schedules its restart if allowed. Its sender notices that later.
pub fn stop_receiver(world: &mut World, stream: usize) {
    if std::mem::take(&mut world.streams[stream].receiver) {
        let standby = world.streams[stream].standby;
        let delay = world.rng.micros(200, 3_000);
        world.schedule_after(delay, Event::SenderGone { stream, tries: 0 });
        let pg = &mut world.nodes[standby].pg;
        if pg.receiver == Some(stream) {
            pg.receiver = None;
        }
        let delay = world.rng.millis(50, 200);
        schedule_connect(world, standby, delay);
        control::wake_control_loop(world, standby);
    }
}

/// Lets one end of `stream` notice that the other is gone: at once if packets get through, and otherwise after its
/// timeout.
pub fn detect_peer_exit(world: &mut World, stream: usize, is_sender: bool, tries: u32) {
    let s = &world.streams[stream];
    let (near, far) = if is_sender { (s.primary, s.standby) } else { (s.standby, s.primary) };
    if !world.can_reach(far, near) && tries < 6 {
        let event = if is_sender {
            Event::SenderGone { stream, tries: tries + 1 }
        } else {
            Event::ReceiverNotices { stream, tries: tries + 1 }
        };
        let delay = world.rng.millis(200, 350);
        world.schedule_after(delay, event);
    } else if is_sender {
        stop_sender(world, stream);
    } else {
        stop_receiver(world, stream);
    }
}
