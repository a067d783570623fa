//! The simulator's event loop and event handlers. Each submodule holds the handlers of one component, which
//! change the [`World`] and schedule their consequences as events. Components that affect each other immediately call
//! each other's handlers.

pub mod control;
mod data_switch;
pub mod epochs;
pub mod faults;
mod guard;
mod in_place;
mod major_upgrade;
mod minority_writes;
mod network;
mod non_members;
pub mod operations;
mod postgres;
mod raft;
mod root;
mod service_role;
pub mod sites;
mod steps;
mod streams;
pub mod switchover;

use crate::event::Event;
use crate::rng::Time;
use crate::world::World;

/// Runs events until the virtual time `end` or an invariant violation, and leaves the world in the current cluster
/// epoch.
pub fn run_until(world: &mut World, end: Time) {
    run_events(world, end);
    world.enter_epoch(world.operator_epoch);
}

fn run_events(world: &mut World, end: Time) {
    while world.violation.is_none() {
        let Some(event) = world.next_event(end) else { return };
        world.events += 1;
        let (node, kind) = (event.node(&world.streams), event.kind());
        if let Some(node) = node.filter(|node| world.nodes[*node].frozen.is_some()) {
            world.nodes[node].deferred.push(event);
            continue;
        }
        let life = event.cluster_epoch().or_else(|| node.map(|node| world.nodes[node].cluster_epoch));
        world.enter_epoch(life.unwrap_or(world.operator_epoch));
        handle_event(world, event);
        world.update_fingerprint([
            world.now,
            kind,
            world.raft.log.len() as u64,
            world.raft.term,
            world.acknowledgements,
        ]);
        if let Some(node) = node {
            let host = &world.nodes[node];
            let (pg, disk, guard) = (&host.pg, &host.disk.durable, &host.guard);
            let log = [node as u64, pg.run as u64, pg.wal.end(), pg.insert, host.applied as u64];
            let said = [disk.acknowledged.0, disk.barred.0, disk.resigned.0, guard.deadline.0, pg.epoch];
            world.update_fingerprint(log.into_iter().chain(said));
        }
    }
}

fn handle_event(world: &mut World, event: Event) {
    match event {
        Event::Datagram { to, from, datagram } => network::receive(world, to, from, *datagram),
        Event::HeartbeatTimer { node, epoch } if is_current_daemon(world, node, epoch) => {
            network::send_heartbeats(world, node)
        }
        Event::Observe { node, epoch, token } if is_current_daemon(world, node, epoch) => {
            control::observe(world, node, token)
        }
        Event::Decide { node, epoch, view } if is_current_daemon(world, node, epoch) => {
            control::decide_plan(world, node, *view)
        }
        Event::Step { node, epoch, token } if is_current_daemon(world, node, epoch) => {
            steps::run_step(world, node, token)
        }
        Event::Job { node, epoch, job } if is_current_daemon(world, node, epoch) => {
            steps::advance_job(world, node, job)
        }
        Event::GuardTimer { node, epoch } => guard::on_timer(world, node, epoch),
        Event::MinorityTimer { node, epoch } if is_current_postgres(world, node, epoch) => {
            minority_writes::on_timer(world, node)
        }
        Event::GuardRestarted { node } => guard::restart(world, node),
        Event::RootTimer { node, token } => root::on_timer(world, node, token),
        Event::RootRestarted { node } => root::restart(world, node),
        Event::RootRequests { node, epoch } if is_current_daemon(world, node, epoch) => {
            service_role::send_requests(world, node)
        }
        Event::DaemonStart { node } => control::start_daemon(world, node),
        Event::PostgresDead { node, epoch } if is_current_postgres(world, node, epoch) => {
            postgres::on_exit(world, node)
        }
        Event::PostgresUp { node, epoch } if is_current_postgres(world, node, epoch) => postgres::on_up(world, node),
        Event::Replayed { node, epoch } if is_current_postgres(world, node, epoch) => {
            postgres::on_replayed(world, node)
        }
        Event::Promoted { node, epoch } if is_current_postgres(world, node, epoch) => {
            postgres::on_promoted(world, node)
        }
        Event::Write { node, epoch } if is_current_postgres(world, node, epoch) => postgres::write(world, node),
        Event::Flush { node, epoch } if is_current_postgres(world, node, epoch) => postgres::flush(world, node),
        Event::CheckpointerReloadsSyncNames { node, epoch } if is_current_postgres(world, node, epoch) => {
            postgres::on_checkpointer_reload(world, node)
        }
        Event::SenderReloadsSyncNames { stream } => streams::on_sender_reload(world, stream),
        Event::Connect { node, epoch } if is_current_postgres(world, node, epoch) => streams::connect(world, node),
        Event::ReceiverGone { node, epoch } if is_current_postgres(world, node, epoch) => {
            if let Some(stream) = world.nodes[node].pg.receiver {
                streams::stop_receiver(world, stream);
            }
        }
        Event::Wal { stream, upto, tries } => streams::wal_arrives(world, stream, upto, tries),
        Event::Flushed { stream, lsn, tries } => streams::flushed_arrives(world, stream, lsn, tries),
        Event::SenderGone { stream, tries } => streams::detect_peer_exit(world, stream, true, tries),
        Event::ReceiverNotices { stream, tries } => streams::detect_peer_exit(world, stream, false, tries),
        Event::Raft { .. } => raft::tick(world),
        Event::Commit { proposal } => raft::commit(world, *proposal),
        // The node has been recovered into another epoch meanwhile, which has another log.
        Event::Apply { life, .. } | Event::LeaderAssign { life, .. } if life != world.entered_epoch => {}
        Event::Apply { node, upto, .. } => raft::apply(world, node, upto),
        Event::LeaderRead { .. } => raft::request_read_index(world),
        Event::LeaderAssign { node, term, read, .. } => raft::leader_assign(world, node, term, read),
        Event::Order { node, kind, target, tries } => operations::order(world, node, kind, target, tries),
        Event::OperationTimer { node } => operations::take_steps(world, node),
        Event::SiteTimer { node, epoch } if is_current_daemon(world, node, epoch) => sites::on_timer(world, node),
        Event::SiteMessage { to, message } => sites::receive(world, to, message),
        Event::SiteAction { site, action } => sites::act(world, site, *action),
        Event::Fault { fault } => faults::inject(world, fault),
        Event::Heal { heal } => faults::heal(world, heal),
        Event::EpochProbe { from, to } => epochs::exchange_epoch_notices(world, from, to),
        Event::SupersessionPersisted { node, epoch } if is_current_daemon(world, node, epoch) => {
            epochs::persist_supersession(world, node)
        }
        Event::Replay => network::replay(world),
        Event::Forge => network::forge(world),
        // The event belongs to a process that has since exited.
        Event::HeartbeatTimer { .. }
        | Event::Observe { .. }
        | Event::Decide { .. }
        | Event::Step { .. }
        | Event::Job { .. }
        | Event::MinorityTimer { .. }
        | Event::RootRequests { .. }
        | Event::SiteTimer { .. }
        | Event::SupersessionPersisted { .. }
        | Event::PostgresDead { .. }
        | Event::PostgresUp { .. }
        | Event::Replayed { .. }
        | Event::Promoted { .. }
        | Event::Write { .. }
        | Event::Flush { .. }
        | Event::CheckpointerReloadsSyncNames { .. }
        | Event::Connect { .. }
        | Event::ReceiverGone { .. } => {}
    }
}

fn is_current_daemon(world: &World, node: usize, epoch: u64) -> bool {
    world.nodes[node].daemon.is_some() && world.nodes[node].daemon_epoch == epoch
}

fn is_current_postgres(world: &World, node: usize, epoch: u64) -> bool {
    world.nodes[node].pg.epoch == epoch
}
