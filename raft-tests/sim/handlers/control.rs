//! The simulated control loop of a node: observe, decide, update the lease intent, and execute the plan's steps in
//! order.

use hasup_base::mutation::Mutation;
use hasup_base::types::{BootId, BootTime, Generation, Lsn};
use hasup_ha::decide::decide;
use hasup_ha::epoch::{EpochNotice, EpochOrigin};
use hasup_ha::heartbeat::HeartbeatState;
use hasup_ha::minority_writes::MinorityWritePeriod as RunAlone;
use hasup_ha::record::MemberKind;
use hasup_ha::timing::ProtocolTiming;
use hasup_ha::view::{EffectiveSyncStandbyNames, GuardView, NodeView, PostgresView};

use super::epochs;
use super::guard;
use super::minority_writes;
use super::network;
use super::postgres;
use super::raft;
use super::service_role;
use super::sites;
use crate::event::Event;
use crate::node::{PlanExecution, SimDaemon, incarnation_of};
use crate::postgres::ServerState;
use crate::rng::{MS, Time};
use crate::world::World;

/// The minimum interval between two observations of the control loop.
const MIN_OBSERVE_INTERVAL: Time = 4 * MS;

/// Notifies the control loop of `node` of a change, so that it observes the state again soon.
pub fn wake_control_loop(world: &mut World, node: usize) {
    let now = world.now;
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    if daemon.is_deciding || daemon.acting.is_some() {
        daemon.has_pending_change = true;
        return;
    }
    let delay = (daemon.observed_at + MIN_OBSERVE_INTERVAL).saturating_sub(now).max(MS / 5);
    schedule_observation(world, node, delay);
}

/// Schedules an observation after `delay`, unless an earlier one is scheduled.
fn schedule_observation(world: &mut World, node: usize, delay: Time) {
    let at = world.now + delay;
    let epoch = world.nodes[node].daemon_epoch;
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    if daemon.observe_at <= at {
        return;
    }
    daemon.observe_at = at;
    daemon.observe_token += 1;
    let token = daemon.observe_token;
    world.schedule_after(delay, Event::Observe { node, epoch, token });
}

/// Starts the daemon of `node`, unless it is already running or has no power.
pub fn start_daemon(world: &mut World, node: usize) {
    let host = &world.nodes[node];
    if !host.is_powered || host.daemon.is_some() {
        return;
    }
    if world.disk_refuses(node).is_some() {
        // The daemon cannot open its Raft log, and is restarted repeatedly.
        return world.schedule_after(500 * MS, Event::DaemonStart { node });
    }
    if let Some((generation, is_final)) = world.nodes[node].pending_recovery.take() {
        world.nodes[node].epoch_start = (!is_final).then(|| (world.nodes[node].boots, world.boot_time(node)));
        epochs::start_epoch(world, node, generation);
    }
    let host = &world.nodes[node];
    let epoch = host.daemon_epoch;
    let local = world.boot_time(node);
    let life = world.epochs[host.cluster_epoch].generation;
    let alone_after = if world.is_mutated(Mutation::ForgetWritingAlone) { Generation(0) } else { host.minority_after };
    let ended_by = host.superseded_by.filter(|newer| newer.supersedes(life));
    let mut boot = [0_u8; 16];
    boot[0] = u8::try_from(host.boots % 251).unwrap_or(0);
    let mut core = HeartbeatState::new(
        host.id,
        life,
        BootId(boot),
        incarnation_of(node, epoch),
        ProtocolTiming::default(),
        host.disk.durable.lease_span,
        local,
    );
    core.set_mutations(world.rules);
    if let Some(newer) = ended_by {
        core.receive_notice(local, EpochNotice::without_details(newer));
    }
    if let Some((_, at)) = host.epoch_start.filter(|(boot, _)| *boot == host.boots) {
        core.set_epoch_origin(local, EpochOrigin { node: host.id, age: local.since(at) });
    }
    let daemon = SimDaemon::new(core, host.disk.durable.clone(), local, ended_by, RunAlone::restore(alone_after));
    world.nodes[node].daemon = Some(daemon);
    if !world.nodes[node].guard.is_alive {
        world.schedule_after(0, Event::GuardRestarted { node });
    }
    if !world.has_database {
        service_role::connect(world, node);
    }
    let is_member = world.raft.newest().members.contains_key(&world.nodes[node].id);
    if is_member || world.raft.newest().removed.contains(&world.nodes[node].id) {
        raft::update_daemon_from_applied(world, node);
    }
    world.add_trace(|| format!("the daemon of node {} starts", node + 1));
    let delay = world.rng.micros(100, 3_000);
    world.schedule_after(delay, Event::HeartbeatTimer { node, epoch });
    schedule_observation(world, node, delay + MS);
    sites::start_timer(world, node);
}

/// Runs the control loop's observation of `node`, and schedules the decision on it.
pub fn observe(world: &mut World, node: usize, token: u64) {
    let now = world.now;
    let stalled = world.nodes[node].stalled_until;
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    if daemon.observe_token != token || daemon.acting.is_some() || daemon.is_deciding {
        return;
    }
    daemon.observe_at = Time::MAX;
    if now < stalled {
        schedule_observation(world, node, stalled - now);
        return;
    }
    daemon.is_deciding = true;
    daemon.has_pending_change = false;
    daemon.observed_at = now;
    daemon.core.set_timing(daemon.timing.clone());
    epochs::update_startup_probe(world, node);
    let alone = minority_writes::minority_view(world, node);
    let mut view = Box::new(NodeView { minority: alone, ..node_view(world, node) });
    super::data_switch::restrict_view(world, node, &mut view);
    if let Some(daemon) = &mut world.nodes[node].daemon {
        view.replica_source = daemon.source_chooser.choose(&view, &world.zones, false);
    }
    let epoch = world.nodes[node].daemon_epoch;
    let delay = if world.rng.chance(20) { world.rng.millis(5, 150) } else { world.rng.micros(200, 2_500) };
    world.schedule_after(delay, Event::Decide { node, epoch, view });
}

/// Runs the decision logic of `node` on the observed `view`, and starts executing the resulting plan.
pub fn decide_plan(world: &mut World, node: usize, view: NodeView) {
    let epoch = world.nodes[node].daemon_epoch;
    if world.now < world.nodes[node].stalled_until {
        let delay = world.nodes[node].stalled_until - world.now;
        world.schedule_after(delay, Event::Decide { node, epoch, view: Box::new(view) });
        return;
    }
    let mut plan = decide(&view);
    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.switch_rules.restrict_plan(&mut plan);
        daemon.resigning.clone_from(&plan.resigning);
        daemon.quorum.observe(&view);
    }
    let local = world.boot_time(node);
    let now = world.now;
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    daemon.is_deciding = false;
    daemon.report = plan.lease_intent.report.clone();
    daemon.serves_until = plan.serves_until;
    let round = daemon.core.set_lease_intent(local, plan.lease_intent.clone());
    plan.cancel_revocation_if_promised(view.heartbeats.promise_end, daemon.core.promise_end());
    if world.pair.is_some() {
        sites::publish(world, node, &view, &mut plan);
    }
    let has_steps = !plan.steps.is_empty();
    if world.trace.is_some() {
        let waits: Vec<String> = plan.waiting_on.iter().map(ToString::to_string).collect();
        let mut text = format!("node {} is {}", node + 1, plan.state);
        if has_steps {
            text += &format!(": {:?}", plan.steps);
        }
        if !waits.is_empty() {
            text += &format!(", waiting on {}", waits.join("; "));
        }
        if let Some(stated) = plan.final_position {
            text += &format!(", states {stated}");
        }
        if world.nodes[node].last_trace_line != text {
            world.nodes[node].last_trace_line.clone_from(&text);
            world.add_trace(|| text);
        }
    }
    if !world.has_database {
        service_role::publish(world, node, &view, &plan);
    }
    guard::extend_deadline(world, node);
    crate::invariants::on_decided(world, node);
    network::send(world, node, round);
    let look_again = world.time_until(node, plan.next_check).max(MS);
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    if has_steps {
        daemon.acting = Some(PlanExecution { steps: plan.steps.into(), phase: 0, since: now });
        daemon.step_token += 1;
        let token = daemon.step_token;
        world.schedule_after(0, Event::Step { node, epoch, token });
    } else {
        idle_control_loop(world, node, look_again);
    }
}

/// Idles the control loop until the next change, or for `look_again` at most.
pub fn idle_control_loop(world: &mut World, node: usize, look_again: Time) {
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    daemon.acting = None;
    if std::mem::take(&mut daemon.has_pending_change) {
        wake_control_loop(world, node);
    } else {
        schedule_observation(world, node, look_again);
    }
}

/// Builds the decision logic's view of `node` from the simulated state.
fn node_view(world: &World, node: usize) -> NodeView {
    let host = &world.nodes[node];
    let daemon = host.daemon.as_ref().expect("only a running daemon observes");
    let pg = &host.pg;
    let is_witness = host.kind == MemberKind::Witness;
    let answers = matches!(pg.run, ServerState::Standby | ServerState::Promoting | ServerState::Primary);
    let has_source_moved = sites::has_source_moved(world, node);
    let has_standbys = pg.is_primary() || (answers && world.pair.is_some());
    let postgres = if is_witness || !world.has_database {
        PostgresView::default()
    } else {
        PostgresView {
            in_recovery: answers.then(|| pg.run != ServerState::Primary),
            follows: pg.follows,
            has_source_moved,
            has_receiver: pg.receiver.is_some(),
            is_streaming: !has_source_moved && pg.receiver.is_some_and(|stream| world.streams[stream].has_caught_up()),
            position: world.position_of(node),
            replayed: None,
            fetch_progress_at: daemon.fetch_moved_at.filter(|_| pg.is_fetching),
            fetch_started_at: daemon.fetch_started_at,
            fetch_ended_at: daemon.fetch_ended_at,
            // A base backup takes no time here, so only the assignment's age delays the node's report.
            rebuilt_at: BootTime(0),
            replay_progress_at: BootTime(0),
            has_standby_signal: pg.has_standby_signal,
            timeline: world.timeline_of(node),
            promoted_at: pg.is_primary().then_some(Lsn(pg.promoted_at)),
            names: daemon.names.clone().filter(|_| answers),
            standbys: if has_standbys { world.standbys_of(node) } else { Default::default() },
            current: pg.is_primary().then(|| Lsn(pg.wal.end())),
            has_written: daemon.has_written,
            stalled_for: std::time::Duration::from_nanos(match pg.is_primary() && world.disk_stalled_for(node) > 0 {
                true => world.now - host.disk.stalled_since(),
                false => 0,
            }),
            checkpointed_for: daemon.checkpointed_for,
            cleanly_stopped: daemon.cleanly_stopped.filter(|_| pg.run == ServerState::Stopped),
            is_started_by_hand: false,
        }
    };
    let applied = &world.epoch_log(host.cluster_epoch)[host.applied];
    let obstacles = host.obstacles.iter().filter(|(_, until)| world.now < **until).map(|(condition, _)| *condition);
    NodeView {
        services: (!world.has_database).then(|| service_role::view(world, node)),
        now: world.boot_time(node),
        me: host.id,
        kind: host.kind,
        replica_source: None,
        other_site: daemon.site.other,
        timing: daemon.timing.clone(),
        mutations: world.rules,
        record: daemon.record.clone(),
        goals: super::switchover::visible_goals(world, node),
        persistent: daemon.durable.clone(),
        acted_under: daemon.acted_under,
        resigning: daemon.resigning.clone(),
        lineage: daemon.lineage,
        diverged_at: daemon.lineage_checked_at,
        rebuilt_from: None,
        heartbeats: daemon.core.view(),
        guard: GuardView {
            is_present: host.guard.is_alive && world.has_database,
            armed: host.guard.armed,
            deadline: host.guard.deadline,
            has_fence_begun: host.guard.has_fence_begun,
            has_processes: pg.run != ServerState::Stopped,
            has_postmaster_died: host.guard.has_postmaster_died,
            ended_at: pg.ended_at.filter(|_| pg.run == ServerState::Stopped),
            was_shut_down: false,
        },
        postgres,
        job: daemon.running.as_ref().map(|running| running.job.clone()),
        // A node that is shutting down is ineligible for the active role, so this flag also models ineligibility.
        is_stopping: daemon.is_stopping || world.now < host.ineligible_until,
        superseded_by: daemon.superseded_by,
        is_probing_epoch: daemon.is_probing_epoch,
        membership: host.membership,
        is_store_in_repair: false,
        address_claim: Default::default(),
        nofailover_nodes: daemon.nofailover_members.clone(),
        updating_node: applied.operations.updates.lock.as_ref().map(|lock| lock.node),
        conditions: obstacles.chain(world.disk_refuses(node)).collect(),
        minority: Default::default(),
    }
}

/// Kills the daemon of `node`; its guard and PostgreSQL keep running. A disk write in progress may or may not
/// complete.
pub fn kill_daemon(world: &mut World, node: usize) {
    let is_written = world.rng.chance(500);
    let host = &mut world.nodes[node];
    let Some(daemon) = host.daemon.take() else { return };
    if let Some(writing) = daemon.writing
        && is_written
    {
        host.disk.durable = writing.durable;
    }
    host.daemon_epoch += 1;
    if host.pg.is_stopping {
        // The guard finishes the shutdown that the daemon started.
        let delay = crate::node::to_virtual_time(world.timing.clean_stop_timeout);
        postgres::kill(world, node, delay);
    }
    world.add_trace(|| format!("the daemon of node {} is gone", node + 1));
}

/// Records that the current `synchronous_standby_names` is in effect, and the WAL position at which that was seen.
pub fn record_sync_names_in_effect(world: &mut World, node: usize) {
    let pg = &world.nodes[node].pg;
    let names = EffectiveSyncStandbyNames { names: pg.sync_names.clone(), since: Lsn(pg.insert.max(pg.wal.end())) };
    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.names = Some(names);
    }
}
