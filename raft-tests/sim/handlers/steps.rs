//! The simulated execution of a plan's steps, each in phases between which a crash can occur.
//!
//! Steps run one after another. Long operations run in the daemon's single slot for a background job. Steps of an older
//! generation than the latest applied assignment are refused, except those that end a role.

use hasup_base::mutation::Mutation;
use hasup_base::types::{DataIncarnation, Generation, NodeId};
use hasup_ha::persistent_state::{DataState, PersistentState};
use hasup_ha::plan::Step;
use hasup_ha::view::{CleanStop, PostgresJob, ReplicationSource, SyncStandbyNames};

use super::control;
use super::faults;
use super::guard;
use super::minority_writes;
use super::postgres;
use super::raft;
use super::service_role::{self, RoleEnd};
use super::sites;
use super::streams;
use crate::event::Event;
use crate::faults::FaultTrigger;
use crate::node::{DiskWrite, JobProgress, RunningJob};
use crate::postgres::ServerState;
use crate::rng::{MS, Time};
use crate::world::World;

/// Timeout for the first write after a promotion to be acknowledged by the standbys. After it, other jobs can run.
const FIRST_WRITE_TIMEOUT: Time = 1_000 * MS;

/// The result of executing one phase of a plan step.
enum StepProgress {
    /// Run the step's next phase after this delay.
    After(Time),
    /// Run the same phase again after this delay.
    Repeat(Time),
    /// The step is complete; continue with the next one.
    Done,
    /// The step failed, and the rest of the plan is abandoned.
    Failed,
}

/// Executes the next phase of the current plan step of `node`.
pub fn run_step(world: &mut World, node: usize, token: u64) {
    let stalled = world.nodes[node].stalled_until;
    let epoch = world.nodes[node].daemon_epoch;
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    if daemon.step_token != token {
        return;
    }
    if world.now < stalled {
        let delay = stalled - world.now;
        world.schedule_after(delay, Event::Step { node, epoch, token });
        return;
    }
    let Some(acting) = &mut daemon.acting else { return };
    let Some(step) = acting.steps.front().cloned() else {
        control::idle_control_loop(world, node, MS);
        return;
    };
    let phase = acting.phase;
    acting.phase += 1;
    let since = acting.since;
    let next = if is_stale(world, node, &step) {
        world.add_trace(|| format!("node {} refuses {step:?}", node + 1));
        StepProgress::Failed
    } else {
        advance(world, node, &step, phase, world.now - since)
    };
    let now = world.now;
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    let Some(acting) = &mut daemon.acting else { return };
    let delay = match next {
        StepProgress::After(delay) => delay,
        StepProgress::Repeat(delay) => {
            acting.phase = phase;
            delay
        }
        StepProgress::Done => {
            acting.steps.pop_front();
            acting.phase = 0;
            acting.since = now;
            if acting.steps.is_empty() {
                daemon.has_pending_change = true;
                control::idle_control_loop(world, node, MS);
                return;
            }
            MS / 10
        }
        StepProgress::Failed => {
            daemon.has_pending_change = false;
            control::idle_control_loop(world, node, 10 * MS);
            return;
        }
    };
    world.schedule_after(delay, Event::Step { node, epoch, token });
}

/// Returns whether `step` belongs to an older generation than the assignment that `node` has applied.
fn is_stale(world: &World, node: usize, step: &Step) -> bool {
    let generation = match step {
        Step::ArmGuard { generation, .. }
        | Step::SetSyncStandbyNames { generation, .. }
        | Step::Promote { generation, .. }
        | Step::PrepareSwitchover { generation }
        | Step::StopServices { generation }
        | Step::ProbeWrite { generation }
        | Step::Rejoin { generation, .. }
        | Step::CopyDatabase { generation, .. }
        | Step::FetchWal { under: generation, .. }
        | Step::Follow(ReplicationSource { generation, .. }) => *generation,
        Step::PersistAcknowledged { .. }
        | Step::PersistLeaseDuration { .. }
        | Step::PersistRevocation { .. }
        | Step::StopWalReceiver { .. }
        | Step::PersistResignation { .. }
        | Step::Fence { .. }
        | Step::DisarmGuard { .. }
        | Step::CreateStandbySignal
        | Step::StartPostgres
        | Step::StartMinorityWrites { .. }
        | Step::ExtendMinorityWrites
        | Step::CheckLineage { .. }
        | Step::PersistIntact
        | Step::StartMinorityServices { .. }
        | Step::ExtendMinorityServices
        | Step::EndMinorityServices
        | Step::ChangeSite(_)
        | Step::StopCleanly { .. } => return false,
    };
    let daemon = world.nodes[node].daemon.as_ref();
    let newest = daemon.and_then(|daemon| daemon.record.as_ref()).map(|record| record.assignment.generation);
    newest.is_some_and(|newest| newest > generation) && !world.is_mutated(Mutation::AcceptStale)
}

fn disk_delay(world: &mut World, node: usize) -> Time {
    let write = if world.nodes[node].disk.is_slow(world.now) {
        world.rng.millis(50, 1_500)
    } else {
        world.rng.micros(200, 6_000)
    };
    world.disk_stalled_for(node) + write
}

/// Simulates writing a small file, which fails if the disk refuses writes.
fn write_file(world: &mut World, node: usize) -> StepProgress {
    if world.disk_refuses(node).is_some() { StepProgress::Failed } else { StepProgress::After(disk_delay(world, node)) }
}

/// Applies `change` to the persistent state in two phases: the first starts the write, and the second completes it.
fn persist(
    world: &mut World,
    node: usize,
    phase: u32,
    is_synced: bool,
    change: impl FnOnce(&mut PersistentState),
) -> StepProgress {
    if world.disk_refuses(node).is_some() {
        return StepProgress::Failed;
    }
    if phase == 0 && is_synced {
        let delay = disk_delay(world, node);
        let Some(daemon) = &mut world.nodes[node].daemon else { return StepProgress::Failed };
        let mut durable = daemon.durable.clone();
        change(&mut durable);
        daemon.writing = Some(DiskWrite { durable });
        return StepProgress::After(delay);
    }
    let host = &mut world.nodes[node];
    let Some(daemon) = &mut host.daemon else { return StepProgress::Failed };
    if is_synced {
        let Some(writing) = daemon.writing.take() else { return StepProgress::Failed };
        daemon.durable = writing.durable.clone();
        host.disk.durable = writing.durable;
    } else {
        change(&mut daemon.durable);
    }
    if world.raft.leader == Some(node) {
        raft::wake_leader(world, MS);
    }
    StepProgress::Done
}

fn advance(world: &mut World, node: usize, step: &Step, phase: u32, spent: Time) -> StepProgress {
    match step {
        Step::ChangeSite(change) => {
            sites::propose_change(world, node, change);
            StepProgress::Done
        }
        Step::StopServices { generation } => {
            service_role::begin_stop(world, node, *generation);
            StepProgress::Done
        }
        Step::StartMinorityServices { .. } if phase == 0 => write_file(world, node),
        Step::StartMinorityServices { generation } => {
            service_role::start_minority_period(world, node, *generation);
            StepProgress::Done
        }
        Step::ExtendMinorityServices => {
            service_role::extend_minority_period(world, node);
            // The control loop does not observe again at once after this step.
            if phase == 0 { StepProgress::After(50 * MS) } else { StepProgress::Done }
        }
        Step::EndMinorityServices => match service_role::end_minority_period(world, node, spent) {
            RoleEnd::Pending => StepProgress::After(2 * MS),
            RoleEnd::Complete | RoleEnd::Failed => StepProgress::Done,
        },
        Step::PersistAcknowledged { generation } => persist(world, node, phase, true, |durable| {
            durable.acknowledged = durable.acknowledged.max(*generation);
        }),
        Step::PersistLeaseDuration { span } => persist(world, node, phase, true, |durable| durable.lease_span = *span),
        Step::PersistRevocation { generation } => {
            let is_synced = !world.is_mutated(Mutation::BarNotDurable);
            let next =
                persist(world, node, phase, is_synced, |durable| durable.barred = durable.barred.max(*generation));
            if matches!(next, StepProgress::Done) {
                faults::fire_trigger(world, FaultTrigger::Revoked, node);
            }
            next
        }
        Step::PersistResignation { generation, reason } => {
            if phase == 0 && !world.has_database {
                match service_role::kill_active_services(world, node, *generation, spent) {
                    RoleEnd::Complete => {}
                    RoleEnd::Pending => return StepProgress::Repeat(2 * MS),
                    RoleEnd::Failed => return StepProgress::Failed,
                }
            }
            let is_synced = !world.is_mutated(Mutation::ResignationNotDurable);
            persist(world, node, phase, is_synced, |durable| {
                durable.resigned = durable.resigned.max(*generation);
                durable.resign_reason = Some(reason.clone());
            })
        }
        Step::PersistIntact => persist(world, node, phase, true, |durable| durable.data = DataState::Intact),
        Step::StopWalReceiver { .. } => stop_wal_receiver(world, node, phase, spent),
        Step::Fence { .. } => {
            if phase == 0 {
                if let Some(daemon) = &mut world.nodes[node].daemon {
                    daemon.alone.cancel_pending_start();
                }
                let delay = world.rng.millis(1, 30);
                postgres::kill(world, node, delay);
            }
            if world.nodes[node].pg.run == ServerState::Stopped {
                StepProgress::Done
            } else {
                StepProgress::After(3 * MS)
            }
        }
        Step::DisarmGuard { generation } => {
            let guard = &mut world.nodes[node].guard;
            if guard.armed == Some(*generation) {
                guard.armed = None;
                guard.has_fence_begun = false;
                guard.has_postmaster_died = false;
            }
            StepProgress::Done
        }
        Step::CreateStandbySignal => {
            if phase == 0 {
                return write_file(world, node);
            }
            world.nodes[node].pg.has_standby_signal = true;
            StepProgress::Done
        }
        Step::StartMinorityWrites { generation } => {
            start_job(
                world,
                node,
                PostgresJob::Starting,
                JobProgress::StartMinorityWrites { after: *generation, phase: 0 },
                MS,
            );
            StepProgress::Done
        }
        Step::ExtendMinorityWrites => {
            minority_writes::extend(world, node);
            StepProgress::Done
        }
        Step::StartPostgres => {
            if !world.nodes[node].guard.is_alive || world.nodes[node].pg.run != ServerState::Stopped {
                return StepProgress::Failed;
            }
            // Starting PostgreSQL always creates `standby.signal`.
            world.nodes[node].pg.has_standby_signal = true;
            postgres::start(world, node);
            start_job(world, node, PostgresJob::Starting, JobProgress::Start, 5 * MS);
            StepProgress::Done
        }
        Step::Follow(followed) => follow(world, node, phase, *followed),
        Step::FetchWal { from, under } => {
            fetch(world, node, phase, ReplicationSource { node: *from, generation: *under })
        }
        Step::CheckLineage { node: active, promoted } => {
            let Some(active) = sites::resolve_source(world, node, *active) else { return StepProgress::Failed };
            let work = JobProgress::Lineage { node: active, promoted: *promoted };
            let delay = world.rng.millis(5, 60);
            start_job(world, node, PostgresJob::CheckingLineage, work, delay);
            StepProgress::Done
        }
        Step::Rejoin { from, .. } | Step::CopyDatabase { from, .. } => {
            let Some(from) = sites::resolve_source(world, node, *from) else { return StepProgress::Failed };
            let is_source = sites::can_copy_from(world, node, from) && world.has_same_database(node, from);
            if phase == 0 && !(world.can_reach(node, from) && world.can_reach(from, node) && is_source) {
                // Destroy no data while the source is unavailable.
                delay_retry(world, node, PostgresJob::Rebuilding, "the active node cannot be copied from");
                return StepProgress::Failed;
            }
            if let (0, Step::Rejoin { from, .. }) = (phase, step) {
                sites::begin_rebuild(world, node, *from);
            }
            if phase < 2 {
                let rebuilt = |durable: &mut PersistentState| {
                    let is_new = durable.data != DataState::Rebuilding { until: None };
                    durable.data = DataState::Rebuilding { until: None };
                    durable.incarnation = DataIncarnation(durable.incarnation.0 + u64::from(is_new));
                };
                return match persist(world, node, phase, true, rebuilt) {
                    StepProgress::Done => StepProgress::After(MS),
                    other => other,
                };
            }
            let work = JobProgress::Rebuild { from, copy: None };
            if start_job(world, node, PostgresJob::Rebuilding, work, 30 * MS) {
                let is_copy = matches!(step, Step::CopyDatabase { .. });
                world.rebuilt.copies += u32::from(is_copy);
                world.rebuilt.rewinds += u32::from(!is_copy);
                minority_writes::preserve_diverged_wal(world, node, from);
                postgres::kill(world, node, 10 * MS);
            }
            StepProgress::Done
        }
        Step::ArmGuard { generation, deadline } => {
            let host = &mut world.nodes[node];
            let guard = &mut host.guard;
            if !guard.is_alive
                || guard.has_fence_begun
                || guard.armed > Some(*generation)
                || guard.minority_deadline.is_some()
            {
                return StepProgress::Failed;
            }
            let former = guard.deadline;
            // Another generation's lease may be shorter, because other voters have acknowledged it.
            guard.deadline = if guard.armed == Some(*generation) { former.max(*deadline) } else { *deadline };
            guard.armed = Some(*generation);
            guard.has_timer &= guard.deadline >= former;
            if let Some(daemon) = &mut host.daemon {
                daemon.acted_under = daemon.acted_under.max(*generation);
            }
            world.add_trace(|| format!("node {} arms its guard for generation {generation}", node + 1));
            guard::extend_deadline(world, node);
            crate::invariants::on_lease(world, node);
            guard::schedule_fence(world, node);
            StepProgress::Done
        }
        Step::SetSyncStandbyNames { names, .. } if world.nodes[node].pg.run == ServerState::Primary => {
            start_job(
                world,
                node,
                PostgresJob::SettingSyncStandbyNames,
                JobProgress::SetSyncStandbyNames { names: names.clone(), phase: 0 },
                MS,
            );
            StepProgress::Done
        }
        Step::SetSyncStandbyNames { names, .. } => set_sync_standby_names(world, node, phase, names),
        Step::Promote { generation, timeline } => {
            let delay = if world.is_unusually_slow(20) {
                world.rng.millis(1_000, 12_000)
            } else if world.rng.chance(100) {
                world.rng.millis(100, 600)
            } else {
                world.rng.millis(15, 60)
            };
            // Promotion goes through the guard, which refuses a generation that it is not armed for.
            if world.nodes[node].guard.armed != Some(*generation) && !world.is_mutated(Mutation::PromoteWithoutLease) {
                return StepProgress::Failed;
            }
            let pg = &mut world.nodes[node].pg;
            if pg.run != ServerState::Standby {
                return if matches!(pg.run, ServerState::Promoting | ServerState::Primary) {
                    StepProgress::Done
                } else {
                    StepProgress::Failed
                };
            }
            if world.pair.is_some() && pg.history_files >= timeline.0 {
                // The other site may have sent the history of a timeline that the assignment did not know.
                delay_retry(world, node, PostgresJob::Promoting, "this node already has the reserved timeline");
                return StepProgress::Failed;
            }
            pg.run = ServerState::Promoting;
            pg.promoting_to = timeline.0;
            pg.promoted = *generation;
            let epoch = pg.epoch;
            crate::invariants::on_promoting(world, node, *generation);
            let delay = delay + world.disk_stalled_for(node);
            world.schedule_after(delay, Event::Promoted { node, epoch });
            StepProgress::Done
        }
        Step::PrepareSwitchover { generation } => {
            if phase == 0 {
                return StepProgress::After(world.rng.millis(10, 200));
            }
            if let Some(daemon) = &mut world.nodes[node].daemon {
                daemon.checkpointed_for = Some(*generation);
            }
            StepProgress::Done
        }
        Step::StopCleanly { generation } => {
            if !world.nodes[node].pg.is_primary() {
                return StepProgress::Failed;
            }
            let work = JobProgress::StopCleanly { generation: *generation, since: world.now };
            if start_job(world, node, PostgresJob::StoppingCleanly, work, 10 * MS) {
                world.nodes[node].pg.is_stopping = true;
            }
            StepProgress::Done
        }
        Step::ProbeWrite { .. } => {
            let pg = &world.nodes[node].pg;
            if !pg.is_primary() || pg.is_stopping {
                return StepProgress::Failed;
            }
            let lsn = postgres::insert_commit(world, node);
            start_job(
                world,
                node,
                PostgresJob::ProbingWrite,
                JobProgress::ProbeWrite { lsn, since: world.now },
                5 * MS,
            );
            StepProgress::Done
        }
    }
}

/// Stops the WAL receiver (L9): first removes its credentials and `primary_conninfo`, then stops the process, which
/// may hang.
fn stop_wal_receiver(world: &mut World, node: usize, phase: u32, spent: Time) -> StepProgress {
    let limit = crate::node::to_virtual_time(world.timing.receiver_stop_timeout);
    match phase {
        0 => return write_file(world, node),
        1 => {
            let local = world.boot_time(node);
            let host = &mut world.nodes[node];
            host.pg.follows = None;
            if std::mem::take(&mut host.pg.is_fetching)
                && let Some(daemon) = &mut host.daemon
            {
                daemon.fetch_ended_at = Some(local);
            }
            return StepProgress::After(world.rng.micros(100, 2_000));
        }
        2 => {
            let delay = if world.is_unusually_slow(40) {
                limit + world.rng.millis(500, 3_000)
            } else if world.rng.chance(200) {
                world.rng.millis(20, 80)
            } else {
                world.rng.millis(1, 15)
            };
            let epoch = world.nodes[node].pg.epoch;
            world.schedule_after(delay, Event::ReceiverGone { node, epoch });
        }
        _ => {}
    }
    if world.nodes[node].pg.receiver.is_none() {
        return StepProgress::Done;
    }
    if spent > limit {
        postgres::kill(world, node, MS);
    }
    StepProgress::After(5 * MS)
}

fn follow(world: &mut World, node: usize, phase: u32, followed: ReplicationSource) -> StepProgress {
    let barred = world.nodes[node].daemon.as_ref().map_or(Generation(0), |daemon| daemon.durable.barred);
    if followed.generation <= barred && !world.is_mutated(Mutation::AcceptStale) {
        return StepProgress::Failed;
    }
    receive_from(world, node, phase, followed, false)
}

fn fetch(world: &mut World, node: usize, phase: u32, followed: ReplicationSource) -> StepProgress {
    let local = world.boot_time(node);
    let Some(daemon) = &mut world.nodes[node].daemon else { return StepProgress::Failed };
    if daemon.durable.barred.max(daemon.durable.resigned) < followed.generation {
        return StepProgress::Failed;
    }
    daemon.fetch_moved_at = Some(local);
    daemon.fetch_started_at = Some(local);
    if phase == 1 {
        faults::fire_trigger(world, FaultTrigger::Fetches, node);
    }
    receive_from(world, node, phase, followed, true)
}

fn receive_from(
    world: &mut World,
    node: usize,
    phase: u32,
    followed: ReplicationSource,
    is_fetching: bool,
) -> StepProgress {
    if phase == 0 {
        return write_file(world, node);
    }
    if followed.node == NodeId::OTHER_SITE {
        let Some(source) = sites::resolve_source(world, node, followed.node) else { return StepProgress::Failed };
        world.nodes[node].pg.remote_source = source;
    }
    let pg = &mut world.nodes[node].pg;
    pg.follows = Some(followed);
    pg.is_fetching = is_fetching;
    if is_fetching {
        pg.fetch_starts.push((followed.generation, pg.wal.position(&world.instances)));
    }
    let epoch = pg.epoch;
    if pg.receiver.is_some() {
        // A changed setting eventually restarts the WAL receiver.
        let delay = if world.is_unusually_slow(50) { world.rng.millis(100, 2_000) } else { world.rng.millis(1, 20) };
        world.schedule_after(delay, Event::ReceiverGone { node, epoch });
    }
    let delay = world.rng.millis(1, 10);
    streams::schedule_connect(world, node, delay);
    StepProgress::Done
}

/// Changes `synchronous_standby_names` in phases (L18): disconnect the standbys if old and new values must not mix,
/// set, reload, verify in a new connection, admit standbys, and checkpoint. A standby needs no checkpoint, because
/// its commits have been set to wait since it started.
fn set_sync_standby_names(world: &mut World, node: usize, phase: u32, names: &SyncStandbyNames) -> StepProgress {
    let pg = &world.nodes[node].pg;
    if !matches!(pg.run, ServerState::Standby | ServerState::Promoting | ServerState::Primary) {
        return StepProgress::Failed;
    }
    let is_primary = pg.run == ServerState::Primary;
    match phase {
        0 if pg.sync_names == *names => StepProgress::After(MS),
        0 => {
            if is_primary && (!pg.sync_names.may_mix_with(names) || !pg.admits_standbys) {
                world.nodes[node].pg.admits_standbys = false;
                for stream in 0..world.streams.len() {
                    if world.streams[stream].primary == node {
                        streams::stop_sender(world, stream);
                    }
                }
            }
            StepProgress::After(world.rng.millis(1, 5))
        }
        1 => {
            if pg.sync_names != *names {
                // Neither the old nor the new value is in effect until all processes have reloaded it.
                if let Some(daemon) = &mut world.nodes[node].daemon {
                    daemon.names = None;
                }
                postgres::reload_sync_names(world, node, names);
            }
            StepProgress::After(world.rng.millis(1, 8))
        }
        2 => {
            // A new connection shows the value, so every WAL sender forked from now on has it.
            world.nodes[node].pg.admits_standbys = true;
            StepProgress::After(2 * MS)
        }
        _ if pg.is_sync_names_loaded || !is_primary => {
            control::record_sync_names_in_effect(world, node);
            StepProgress::Done
        }
        // The checkpoint can take very long.
        phase if phase > 60_000 => StepProgress::Failed,
        _ => StepProgress::After(5 * MS),
    }
}

// Background jobs.

/// Starts a background job if the job slot is free or holds only a failed job. Returns whether the job was started.
pub fn start_job(world: &mut World, node: usize, job: PostgresJob, work: JobProgress, delay: Time) -> bool {
    let running = world.nodes[node].daemon.as_ref().and_then(|daemon| daemon.running.as_ref());
    if running.is_some_and(|running| !matches!(running.job, PostgresJob::Failed { .. })) {
        return false;
    }
    world.jobs_started += 1;
    let number = world.jobs_started;
    let epoch = world.nodes[node].daemon_epoch;
    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.running = Some(RunningJob { job, work, number });
    }
    world.schedule_after(delay, Event::Job { node, epoch, job: number });
    true
}

fn end_job(world: &mut World, node: usize) {
    if let Some(daemon) = &mut world.nodes[node].daemon {
        daemon.running = None;
    }
    control::wake_control_loop(world, node);
}

/// Ends the running background job with an error.
fn fail_job(world: &mut World, node: usize, error: &str) {
    let Some(daemon) = &mut world.nodes[node].daemon else { return };
    let Some(running) = daemon.running.take() else { return };
    delay_retry(world, node, running.job, error);
}

/// Records that the job `work` failed, and delays its retry.
fn delay_retry(world: &mut World, node: usize, work: PostgresJob, error: &str) {
    let pause = world.rng.millis(200, 600);
    let retry_at = world.boot_time(node) + std::time::Duration::from_nanos(pause);
    let failed = PostgresJob::Failed { work: Box::new(work), error: error.to_owned(), retry_at };
    start_job(world, node, failed, JobProgress::Pause, pause);
    control::wake_control_loop(world, node);
}

/// Advances the background job `number` of `node`.
pub fn advance_job(world: &mut World, node: usize, number: u64) {
    let Some(daemon) = &world.nodes[node].daemon else { return };
    let Some(running) = daemon.running.as_ref().filter(|running| running.number == number) else { return };
    let epoch = world.nodes[node].daemon_epoch;
    let again = |delay: Time| (delay, Event::Job { node, epoch, job: number });
    let (delay, event) = match running.work.clone() {
        JobProgress::Pause => return end_job(world, node),
        JobProgress::Switch { id, action } => match super::data_switch::advance_switch(world, node, id, action) {
            Some(delay) => again(delay),
            None => return end_job(world, node),
        },
        JobProgress::Start => match world.nodes[node].pg.run {
            ServerState::Starting => again(5 * MS),
            _ => return end_job(world, node),
        },
        JobProgress::StartMinorityWrites { after, phase } => match minority_writes::start(world, node, after, phase) {
            Ok(Some(delay)) => {
                if let Some(running) = world.nodes[node].daemon.as_mut().and_then(|daemon| daemon.running.as_mut()) {
                    running.work = JobProgress::StartMinorityWrites { after, phase: phase + 1 };
                }
                again(delay)
            }
            Ok(None) => return end_job(world, node),
            Err(why) => {
                if let Some(daemon) = &mut world.nodes[node].daemon {
                    daemon.alone.end();
                }
                return fail_job(world, node, why);
            }
        },
        JobProgress::SetSyncStandbyNames { names, phase } => match set_sync_standby_names(world, node, phase, &names) {
            StepProgress::After(delay) | StepProgress::Repeat(delay) => {
                if let Some(running) = world.nodes[node].daemon.as_mut().and_then(|daemon| daemon.running.as_mut()) {
                    running.work = JobProgress::SetSyncStandbyNames { names, phase: phase + 1 };
                }
                again(delay)
            }
            StepProgress::Done => return end_job(world, node),
            StepProgress::Failed => return fail_job(world, node, "synchronous_standby_names is not in effect"),
        },
        JobProgress::ProbeWrite { lsn, since } => {
            let pg = &world.nodes[node].pg;
            if !pg.is_primary() || world.now - since > FIRST_WRITE_TIMEOUT {
                return fail_job(world, node, "no write came through");
            }
            if pg.acknowledged < lsn {
                again(5 * MS)
            } else {
                if let Some(daemon) = &mut world.nodes[node].daemon {
                    daemon.has_written = true;
                }
                return end_job(world, node);
            }
        }
        JobProgress::StopCleanly { generation, since } => {
            let pg = &world.nodes[node].pg;
            let end = pg.wal.end();
            let is_flushed = pg.insert == end;
            let all = world
                .streams
                .iter()
                .filter(|stream| stream.primary == node && stream.sender)
                .all(|stream| stream.flushed >= Some(end));
            if pg.run == ServerState::Stopped {
                return end_job(world, node);
            } else if is_flushed && all {
                let at = world.boot_time(node);
                let standbys =
                    world.streams.iter().filter(|it| it.primary == node && it.sender && !it.is_remote).count();
                if let Some(daemon) = &mut world.nodes[node].daemon {
                    daemon.cleanly_stopped = Some(CleanStop { generation, at, standbys });
                }
                postgres::on_exit(world, node);
                world.nodes[node].pg.is_shut_down = true;
                return end_job(world, node);
            } else if world.now - since > crate::node::to_virtual_time(world.timing.clean_stop_timeout) {
                postgres::kill(world, node, 5 * MS);
            }
            again(10 * MS)
        }
        JobProgress::Lineage { node: active, promoted } => {
            let pg = &world.nodes[active].pg;
            let reaches =
                world.can_reach(node, active) && world.can_reach(active, node) && world.nodes[active].frozen.is_none();
            let is_primary = pg.is_source() && pg.promoted == promoted && world.site_of(node) == world.site_of(active);
            let is_upstream = sites::returns_history(world, node, active, promoted);
            if !reaches || !(is_primary || is_upstream) || !world.has_same_database(node, active) {
                return fail_job(world, node, "the active node's history cannot be read");
            }
            let own = &world.nodes[node].pg.wal;
            // A history does not show how far its last timeline goes, and a receiver may be behind this node on it.
            let follows = own.is_prefix_of(&pg.wal) || (is_upstream && own.last() == pg.wal.last());
            let verdict = if follows {
                hasup_ha::view::TimelineComparison::CanFollow
            } else {
                hasup_ha::view::TimelineComparison::Diverged
            };
            let now = world.boot_time(node);
            if let Some(daemon) = &mut world.nodes[node].daemon {
                if daemon.lineage != Some((promoted, verdict)) {
                    daemon.lineage_checked_at = now;
                }
                daemon.lineage = Some((promoted, verdict));
            }
            return end_job(world, node);
        }
        JobProgress::Rebuild { from, copy } => {
            if world.nodes[node].pg.run != ServerState::Stopped {
                let (delay, event) = again(10 * MS);
                return world.schedule_after(delay, event);
            }
            let pg = &world.nodes[from].pg;
            let reaches =
                world.can_reach(node, from) && world.can_reach(from, node) && world.nodes[from].frozen.is_none();
            if !reaches || !sites::can_copy_from(world, node, from) || !world.has_same_database(node, from) {
                return fail_job(world, node, "the active node cannot be copied from");
            }
            if let Some(why) = world.disk_refuses(node) {
                return fail_job(world, node, &why.describe("the disk"));
            }
            match copy {
                None => {
                    let (start, epoch) = (pg.wal.end(), pg.epoch);
                    let seen = pg.wal.position(&world.instances);
                    let until = world.now + world.rng.millis(200, 2_500);
                    world.nodes[node].pg.partial_backup_position = Some(seen);
                    if world.pair.is_some() {
                        sites::discard_wal(world, node, from);
                    }
                    if let Some(running) = world.nodes[node].daemon.as_mut().and_then(|daemon| daemon.running.as_mut())
                    {
                        running.work = JobProgress::Rebuild { from, copy: Some((start, epoch, until)) };
                    }
                    again(50 * MS)
                }
                Some((_, epoch, _)) if pg.epoch != epoch => {
                    return fail_job(world, node, "the active node's PostgreSQL went away");
                }
                Some((start, _, until)) if world.now >= until => {
                    finish_base_backup(world, node, from, start);
                    return end_job(world, node);
                }
                Some(_) => again(100 * MS),
            }
        }
    };
    world.schedule_after(delay, event);
}

/// Completes a base backup. The node reports no WAL position until it has streamed past the current end of the
/// source's WAL.
fn finish_base_backup(world: &mut World, node: usize, from: usize, start: u64) {
    let source = &world.nodes[from].pg;
    let (wal, until, history_files) = (source.wal.prefix(start), source.wal.end(), source.history_files);
    let host = &mut world.nodes[node];
    host.pg.wal = wal;
    host.pg.insert = start;
    host.pg.partial_backup_position = None;
    host.pg.follows = None;
    host.pg.has_standby_signal = true;
    host.pg.is_readable = true;
    host.pg.history_files = host.pg.history_files.max(history_files);
    let data = DataState::Rebuilding { until: Some(hasup_base::types::Lsn(until)) };
    host.disk.durable.data = data;
    if let Some(daemon) = &mut host.daemon {
        daemon.durable.data = data;
        daemon.lineage = None;
    }
}
