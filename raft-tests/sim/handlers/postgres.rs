//! The event handlers of the simulated PostgreSQL: start, exit, promotion, writes and configuration reloads.

use hasup_ha::condition::NodeCondition;
use hasup_ha::view::SyncStandbyNames;

use super::control;
use super::minority_writes;
use super::streams;
use crate::event::Event;
use crate::postgres::ServerState;
use crate::rng::{MS, Time};
use crate::wal::PrimaryInstance;
use crate::world::World;

/// Starts PostgreSQL on `node`.
pub fn start(world: &mut World, node: usize) {
    let delay = if world.is_unusually_slow(30) { world.rng.millis(500, 4_000) } else { world.rng.millis(20, 150) };
    let pg = &mut world.nodes[node].pg;
    if pg.run != ServerState::Stopped {
        return;
    }
    pg.run = ServerState::Starting;
    pg.is_replayed = false;
    pg.receiver_started = false;
    pg.is_crashing = false;
    pg.is_shut_down = false;
    pg.starts += 1;
    // PostgreSQL starts with a synchronous standby name that no standby has. Its commits therefore wait from the
    // moment of promotion, however late the checkpointer reloads the names that are set before it.
    pg.sync_names = SyncStandbyNames::BlockAll;
    pg.is_sync_names_loaded = true;
    pg.commits_wait = true;
    pg.admits_standbys = true;
    let back = world.rng.between(0, 40);
    let pg = &mut world.nodes[node].pg;
    pg.replay = pg.wal.end().saturating_sub(back);
    let epoch = pg.epoch;
    let delay = delay + world.disk_stalled_for(node);
    world.schedule_after(delay, Event::PostgresUp { node, epoch });
}

/// Completes the start of PostgreSQL on `node`, which then accepts connections.
pub fn on_up(world: &mut World, node: usize) {
    if world.disk_refuses(node).is_some() {
        return on_exit(world, node);
    }
    if world.nodes[node].pg.accepts_minority_writes {
        return minority_writes::on_postgres_up(world, node);
    }
    let pg = &mut world.nodes[node].pg;
    if !pg.has_standby_signal {
        world.report_violation("I6", format!("PostgreSQL of node {} came up writable by itself", node + 1));
        return;
    }
    pg.run = ServerState::Standby;
    let epoch = pg.epoch;
    let delay = if world.is_unusually_slow(60) { world.rng.millis(300, 3_000) } else { world.rng.millis(1, 60) };
    world.schedule_after(delay, Event::Replayed { node, epoch });
    control::wake_control_loop(world, node);
}

/// Records that PostgreSQL on `node` has replayed all local WAL, so that its WAL receiver may start.
pub fn on_replayed(world: &mut World, node: usize) {
    let pg = &mut world.nodes[node].pg;
    pg.is_replayed = true;
    pg.replay = pg.wal.end();
    streams::schedule_connect(world, node, MS);
    control::wake_control_loop(world, node);
}

/// Schedules the exit of PostgreSQL on `node` after `delay`.
pub fn kill(world: &mut World, node: usize, delay: Time) {
    let pg = &world.nodes[node].pg;
    if pg.run != ServerState::Stopped {
        let epoch = pg.epoch;
        world.schedule_after(delay, Event::PostgresDead { node, epoch });
    }
}

/// Handles the exit of PostgreSQL on `node`. WAL that was not flushed is lost.
pub fn on_exit(world: &mut World, node: usize) {
    let is_readable = world.rng.chance(700);
    let at = world.boot_time(node);
    let World { nodes, streams, .. } = world;
    let host = &mut nodes[node];
    if host.pg.run == ServerState::Stopped {
        return;
    }
    host.pg.run = ServerState::Stopped;
    host.pg.ended_at = Some(at);
    host.pg.epoch += 1;
    host.pg.insert = host.pg.wal.end();
    host.pg.receiver = None;
    host.pg.is_connecting = false;
    host.pg.is_stopping = false;
    host.pg.is_flushing = false;
    host.pg.accepts_minority_writes = false;
    host.guard.minority_deadline = None;
    host.pg.is_readable = is_readable;
    if host.pg.is_crashing && host.guard.is_alive && host.guard.armed.is_some() {
        host.guard.has_postmaster_died = true;
    }
    if let Some(daemon) = &mut host.daemon {
        daemon.names = None;
        daemon.has_written = false;
        daemon.checkpointed_for = None;
    }
    let mut notices = Vec::new();
    for (index, stream) in streams.iter_mut().enumerate() {
        if stream.primary == node && stream.sender {
            stream.sender = false;
            notices.push(Event::ReceiverNotices { stream: index, tries: 0 });
        }
        if stream.standby == node && stream.receiver {
            stream.receiver = false;
            notices.push(Event::SenderGone { stream: index, tries: 0 });
        }
    }
    for notice in notices {
        let delay = world.rng.micros(200, 3_000);
        world.schedule_after(delay, notice);
    }
    world.add_trace(|| format!("PostgreSQL of node {} is gone", node + 1));
    control::wake_control_loop(world, node);
}

/// Crashes PostgreSQL on `node` because it cannot write its WAL.
fn panic_on_write(world: &mut World, node: usize) {
    world.nodes[node].pg.is_crashing = true;
    on_exit(world, node);
}

/// Completes the promotion of PostgreSQL on `node` to a new timeline.
pub fn on_promoted(world: &mut World, node: usize) {
    let pg = &mut world.nodes[node].pg;
    if pg.run != ServerState::Promoting {
        return;
    }
    if world.disk_refuses(node).is_some() {
        return panic_on_write(world, node);
    }
    let pg = &mut world.nodes[node].pg;
    let own = pg.wal.position(&world.instances).timeline.0;
    let timeline = own.max(pg.history_files).max(pg.promoting_to.saturating_sub(1)) + 1;
    let start = pg.wal.clone();
    let instance = world.instances.len();
    pg.history_files = timeline;
    pg.promoted_at = start.end();
    pg.instance = instance;
    pg.wal.stretches.push((instance, start.end() + 1));
    pg.insert = start.end() + 1;
    pg.acknowledged = start.end() + 1;
    pg.run = ServerState::Primary;
    pg.has_standby_signal = false;
    pg.is_stopping = false;
    let (epoch, generation) = (pg.epoch, pg.promoted);
    let acknowledged = start.end() + 1;
    world.instances.push(PrimaryInstance {
        timeline,
        cluster_epoch: world.entered_epoch,
        generation: generation.0,
        node,
        minority_since: None,
        start,
        acknowledged,
    });
    world.add_trace(|| format!("node {} promoted under generation {generation}, timeline {timeline}", node + 1));
    for stream in 0..world.streams.len() {
        // WAL fetches and cascading streams from this node end, because it now writes another timeline.
        if world.streams[stream].primary == node && world.streams[stream].forwards() {
            streams::stop_sender(world, stream);
        }
    }
    world.operations.switch_of_instance.insert(instance, world.nodes[node].operations.switch_progress().0);
    crate::invariants::on_promoted(world, node, instance);
    let delay = world.rng.millis(1, 20);
    world.schedule_after(delay, Event::Write { node, epoch });
    control::wake_control_loop(world, node);
}

/// Simulates one client commit on `node`, and schedules the next.
pub fn write(world: &mut World, node: usize) {
    let pg = &mut world.nodes[node].pg;
    if pg.run != ServerState::Primary || pg.is_stopping {
        return;
    }
    let epoch = pg.epoch;
    insert_commit(world, node);
    let delay = world.rng.millis(20, 90);
    world.schedule_after(delay, Event::Write { node, epoch });
}

/// Appends one commit to the WAL of `node`, and returns its LSN.
pub fn insert_commit(world: &mut World, node: usize) -> u64 {
    let pg = &mut world.nodes[node].pg;
    pg.insert += 1;
    let (lsn, epoch, is_flushing) = (pg.insert, pg.epoch, pg.is_flushing);
    pg.is_flushing = true;
    if !is_flushing {
        let delay = world.disk_stalled_for(node) + world.rng.micros(300, 2_000);
        world.schedule_after(delay, Event::Flush { node, epoch });
    }
    lsn
}

/// Flushes the buffered WAL of `node` to disk, and sends it to the standbys.
pub fn flush(world: &mut World, node: usize) {
    let pg = &mut world.nodes[node].pg;
    pg.is_flushing = false;
    if pg.run != ServerState::Primary {
        return;
    }
    match world.disk_refuses(node) {
        // The current WAL segment still has space for some commits.
        Some(NodeCondition::DiskFull) if world.rng.chance(950) => {}
        Some(_) => return panic_on_write(world, node),
        None => {}
    }
    let pg = &mut world.nodes[node].pg;
    let insert = pg.insert;
    if let Some(last) = pg.wal.stretches.last_mut() {
        last.1 = insert;
    }
    if !pg.commits_wait {
        acknowledge_commits(world, node, insert);
    }
    for stream in 0..world.streams.len() {
        if world.streams[stream].primary == node {
            streams::send_wal(world, stream);
        }
    }
}

/// Acknowledges every commit up to `lsn` to its client.
pub fn acknowledge_commits(world: &mut World, node: usize, lsn: u64) {
    let pg = &mut world.nodes[node].pg;
    let upto = lsn.min(pg.wal.end());
    if pg.run != ServerState::Primary || upto <= pg.acknowledged {
        return;
    }
    pg.acknowledged = upto;
    let (instance, is_alone) = (pg.instance, pg.accepts_minority_writes);
    crate::invariants::on_served(world, node);
    if is_alone {
        world.instances[instance].acknowledged = upto;
        return crate::invariants::on_minority_write(world, node);
    }
    crate::invariants::l35_major_upgrade::check_durability(world, node, instance, upto);
    if !world.may_lose(instance) {
        crate::invariants::on_acknowledged(world, node, instance, upto);
        world.instances[instance].acknowledged = world.instances[instance].acknowledged.max(upto);
    }
    world.count_acknowledgement();
}

/// Sets `synchronous_standby_names` on `node`, and schedules its reload by each process with an independent delay.
pub fn reload_sync_names(world: &mut World, node: usize, names: &SyncStandbyNames) {
    let delay = if world.is_unusually_slow(50) { world.rng.millis(100, 2_500) } else { world.rng.millis(1, 25) };
    let pg = &mut world.nodes[node].pg;
    pg.sync_names = names.clone();
    pg.is_sync_names_loaded = false;
    let epoch = pg.epoch;
    world.schedule_after(delay, Event::CheckpointerReloadsSyncNames { node, epoch });
    for stream in 0..world.streams.len() {
        if world.streams[stream].primary == node && world.streams[stream].sender {
            let delay = if world.is_unusually_slow(50) { world.rng.millis(20, 1_500) } else { world.rng.millis(0, 10) };
            world.schedule_after(delay, Event::SenderReloadsSyncNames { stream });
        }
    }
}

/// Simulates the checkpointer's reload of `synchronous_standby_names`, which decides whether commits wait at all.
pub fn on_checkpointer_reload(world: &mut World, node: usize) {
    let pg = &mut world.nodes[node].pg;
    pg.is_sync_names_loaded = true;
    pg.commits_wait = !matches!(&pg.sync_names, SyncStandbyNames::Set(set) if set.k == 0);
    if !pg.commits_wait {
        let end = pg.wal.end();
        acknowledge_commits(world, node, end);
    }
}
