//! Applies schedule steps to simulated hosts and takes the measurements that show their effect.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use hasup_base::sys::clock::boot_now;
use hasup_base::types::BootTime;
use hasup_chaos_schedule::kinds::ScheduleStepKind;
use hasup_chaos_schedule::link_fault::PingBurst;
use hasup_chaos_schedule::{ChaosFault, FaultTarget, NodeProcess, ScheduleStep};
use tokio::time::sleep;

use super::consul;
use super::operator_actions;
use super::workloads;
use super::{AppliedStep, Testbed, breakage, features, ping};
use crate::checkers::evidence::FaultEvidence;
use crate::clients::connection_holder;
use crate::hosts::Host;
use crate::hosts::clocks;
use crate::hosts::disk;
use crate::hosts::faults;
use crate::hosts::measure;
use crate::node::{DaemonSupervisor, FirstStart};
use crate::testbed::cluster_setup::{write_for_node, write_node_file};
use crate::{process, whole_millis};

/// Timeout for a step's effect to show: killed processes gone, started ones running, a client answered, or a mark
/// replicated to another member.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a recovery to restore writes, and for a rejoining node to get its base backup.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval for polling whether a step's effect has shown.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The ping parameters for testing whether a host replies at its old and new IP address after a `readdress` step.
const ADDRESS_CHECK_PINGS: PingBurst = PingBurst { requests: 3, payload: 56, timeout_s: 1 };

/// The first part of a `crash` step, which hits all its hosts at once.
pub(super) struct PowerCut {
    pub(super) at: BootTime,
    /// The number of processes on each host before the cut. Afterwards they may exit, as their disk has failed.
    processes: BTreeMap<String, usize>,
}

/// Cuts off the links and disks of the hosts `names` before any process is killed, so that none sees another one fail.
pub(super) async fn cut_power(testbed: &mut Testbed, names: &[&str]) -> anyhow::Result<PowerCut> {
    let mut processes = BTreeMap::new();
    for name in names {
        wait_for_host_process_to_start(testbed, name, None).await?;
        let count = find_host(testbed, name)?.processes(&workloads::client_pids(testbed)).len();
        processes.insert((*name).to_owned(), count);
    }
    let at = boot_now();
    for name in names {
        measure_faults_before_step_ends_them(testbed, ScheduleStepKind::Crash, name)?;
        faults::cut_power(find_host(testbed, name)?)?;
    }
    Ok(PowerCut { at, processes })
}

/// Applies `step` to the host `name`. `others` are the hosts to partition it from. A `crash` step completes `power_cut`.
pub(super) async fn apply_step(
    testbed: &mut Testbed,
    step: &ScheduleStep,
    name: &str,
    others: &[String],
    power_cut: Option<&PowerCut>,
) -> anyhow::Result<()> {
    let were_open: Vec<bool> = testbed.applied_steps.iter().map(|applied| applied.is_open).collect();
    let result = apply_and_record_step(testbed, step, name, others, power_cut).await;
    if result.is_err() && !testbed.down.contains(name) {
        // The faults that the step was to end are still in effect. Only held connections end with their measurement.
        for (applied, was_open) in testbed.applied_steps.iter_mut().zip(were_open) {
            if was_open && !applied.is_open && applied.step.fault.kind() != ScheduleStepKind::Connections {
                (applied.is_open, applied.until) = (true, None);
            }
        }
    }
    result
}

async fn apply_and_record_step(
    testbed: &mut Testbed,
    step: &ScheduleStep,
    name: &str,
    others: &[String],
    power_cut: Option<&PowerCut>,
) -> anyhow::Result<()> {
    match &step.fault {
        ChaosFault::Kill(_) if testbed.consul.is_some() => {}
        ChaosFault::Kill(part) => wait_for_host_process_to_start(testbed, name, Some(*part)).await?,
        ChaosFault::Pause => wait_for_host_process_to_start(testbed, name, None).await?,
        _ => {}
    }
    let at = power_cut.map_or_else(boot_now, |cut| cut.at);
    measure_faults_before_step_ends_them(testbed, step.fault.kind(), name)?;
    let (mut counted, mut client) = (0, None);
    let clients = workloads::client_pids(testbed);
    let host = find_host(testbed, name)?;
    let proof = match &step.fault {
        ChaosFault::Agent(operation) => consul::steps::operate(testbed, *operation, name).await?,
        ChaosFault::Kill(_) if testbed.consul.is_some() => consul::steps::kill(testbed, name).await?,
        ChaosFault::Stop if testbed.consul.is_some() => consul::steps::stop(testbed, name).await?,
        ChaosFault::Readdress if testbed.consul.is_some() => consul::steps::readdress(testbed, name).await?,
        ChaosFault::Crash => {
            let processes_before = power_cut.and_then(|cut| cut.processes.get(name)).copied().unwrap_or_default();
            testbed.supervisor(name)?.disable_restarts();
            faults::crash(host, &clients)?;
            let processes_after = host.processes(&clients).len();
            let carrier = measure::has_carrier(host)?;
            testbed.paused.remove(name);
            testbed.down.insert(name.to_owned());
            FaultEvidence::Power { processes_before, processes_after, carrier, answers: 0 }
        }
        ChaosFault::Boot => {
            testbed.heal(name)?;
            let host = find_host(testbed, name)?;
            faults::restore_link(host)?;
            let carrier = measure::has_carrier(host)?;
            let supervisor = testbed.supervisor(name)?;
            counted = u64::from(supervisor.daemon_state().starts);
            supervisor.enable_restarts();
            testbed.down.remove(name);
            FaultEvidence::Boot { carrier, starts: 0 }
        }
        ChaosFault::Cut => {
            let carrier_before = measure::has_carrier(host)?;
            faults::cut_link(host)?;
            FaultEvidence::Cable { carrier_before, carrier: measure::has_carrier(host)?, answers: 0 }
        }
        ChaosFault::Heal => {
            testbed.heal(name)?;
            heal_partitions_from(testbed, name)?;
            let host = find_host(testbed, name)?;
            let has_power = !testbed.down.contains(name);
            FaultEvidence::Healed {
                carrier: measure::has_carrier(host)?,
                rules: measure::packet_counters(host)?.rules,
                has_power,
            }
        }
        ChaosFault::Oneway(direction) => {
            faults::drop_packets_in_one_direction(host, *direction)?;
            FaultEvidence::Dropped(measure::packet_counters(host)?)
        }
        ChaosFault::Loss(percent) => {
            faults::set_packet_loss(host, *percent)?;
            FaultEvidence::Dropped(measure::packet_counters(host)?)
        }
        ChaosFault::Part(_) | ChaosFault::Split(_) | ChaosFault::Ring => {
            let others: Vec<_> = others.iter().filter_map(|other| testbed.network.host(other)).collect();
            faults::partition_from(host, &others)?;
            // A client agent talks to only one server. If the probe fails, the evidence says that nothing was dropped.
            if let Some(other) = others.first().filter(|_| testbed.consul.is_some()) {
                let _sent = faults::send_probe(host, other);
            }
            FaultEvidence::Dropped(measure::packet_counters(host)?)
        }
        ChaosFault::Clients => {
            faults::partition_from_clients(host)?;
            FaultEvidence::Dropped(measure::packet_counters(host)?)
        }
        ChaosFault::Wire(wire) => {
            let before = ping::ping_burst(&host.address, wire.burst()).await?;
            faults::impair_link(host, wire)?;
            counted = measure::impaired_packet_count(host)?;
            let meanwhile = ping::ping_burst(&host.address, wire.burst()).await?;
            FaultEvidence::Slowed {
                before,
                meanwhile,
                packets: measure::impaired_packet_count(host)?.saturating_sub(counted),
            }
        }
        ChaosFault::Pause => {
            faults::pause(host, &clients)?;
            counted = measure::cpu_ticks(host, &clients);
            let processes = host.processes(&clients).len();
            let frozen = measure::is_frozen(host, &clients);
            testbed.paused.insert(name.to_owned());
            FaultEvidence::Frozen { processes, frozen, cpu_ticks: 0, frozen_ms: 0, answers: 0 }
        }
        ChaosFault::Resume => {
            faults::resume(host)?;
            let frozen = measure::is_frozen(host, &clients);
            testbed.paused.remove(name);
            FaultEvidence::Thawed { frozen }
        }
        ChaosFault::Kill(part) => {
            // Kill only the component itself, not its children.
            let pids = process::component_pids(&process::scan(), &host.processes(&clients), *part);
            if pids.is_empty() {
                bail!("{name} runs no {part} to kill");
            }
            let (left, took) = process::kill_and_wait(&pids, EFFECT_TIMEOUT).await;
            FaultEvidence::Killed { pids, left, gone_ms: whole_millis(took) }
        }
        ChaosFault::Switchover => {
            switch_over(testbed, &step.target, name).await?;
            FaultEvidence::Moved { writer_before: None, writer_after: None }
        }
        ChaosFault::Restart => operator_actions::restart(testbed, name).await?,
        ChaosFault::Stop => operator_actions::stop(testbed, name).await?,
        ChaosFault::Cancel => {
            client = Some(workloads::start_commit_cancelling_client(testbed, name)?);
            FaultEvidence::Cancelled { rows: 0 }
        }
        ChaosFault::Upgrade => operator_actions::upgrade(testbed, name).await?,
        ChaosFault::Expire => operator_actions::expire_certificate(testbed, name).await?,
        ChaosFault::Readdress => readdress(testbed, name).await?,
        ChaosFault::Mark(is_set) => set_nofailover(testbed, name, *is_set).await?,
        ChaosFault::Insert(rows) => {
            client = Some(workloads::start_row_insert_client(testbed, *rows, name)?);
            FaultEvidence::Sent { rows: 0 }
        }
        ChaosFault::Remove => {
            let processes_before = host.processes(&clients).len();
            let folder = remove_node(testbed, name).await?;
            let host = find_host(testbed, name)?;
            let processes_after = host.processes(&clients).len();
            FaultEvidence::Gone { processes_before, processes_after, folder: folder.try_exists().unwrap_or(true) }
        }
        ChaosFault::Join => {
            join_node(testbed, name).await?;
            join_evidence(testbed)
        }
        ChaosFault::Recover => {
            recover_as_single_node(testbed, name).await?;
            testbed.replicas.remove(name);
            FaultEvidence::Alone { writes_after_ms: None }
        }
        ChaosFault::Rejoin => {
            let node = &testbed.supervisor(name)?.node;
            let own = node.status().await.unwrap_or_default();
            // A node that had no data that the cluster lacks has already rejoined automatically.
            let is_back = own.nodes.iter().any(|node| node.name == name && own.me == name && node.state != "failed");
            if !is_back {
                node.run_command(&["rejoin"], RECOVERY_TIMEOUT).await?;
            }
            join_evidence(testbed)
        }
        ChaosFault::Disk(fault) => {
            let (before, meanwhile) = disk::inject_fault(host, *fault)?;
            FaultEvidence::Disk { before, meanwhile }
        }
        ChaosFault::Starve(percent) => {
            counted = host.limits.cpu_throttle_count();
            host.limits.limit_cpu(Some(*percent))?;
            FaultEvidence::Limited { times: 0 }
        }
        ChaosFault::Squeeze(bytes) => {
            counted = host.limits.memory_limit_hits_and_oom_kills();
            host.limits.limit_memory(Some(*bytes))?;
            FaultEvidence::Limited { times: 0 }
        }
        ChaosFault::Connections(number) => {
            let journal = workloads::start_connection_holder(testbed, *number, name)?;
            if !holder_got_response(testbed, &journal).await {
                testbed.holders.retain(|(on, _)| on != name);
                bail!("{name}'s PostgreSQL answers no client");
            }
            client = Some(journal);
            FaultEvidence::Held { held: 0, refused: 0 }
        }
        ChaosFault::Clock(ahead_ms) => {
            clocks::set_wall_clock(host, *ahead_ms)?;
            measure_clocks(testbed, name)?
        }
        ChaosFault::Drift(ppm) => {
            clocks::set_boot_clock_drift(host, *ppm)?;
            measure_clocks(testbed, name)?
        }
        ChaosFault::Break(part) => breakage::inject(testbed, *part, name).await?,
        ChaosFault::Feature(feature_step) => features::apply_step(testbed, step, *feature_step, name).await?,
    };
    testbed.applied_steps.push(AppliedStep {
        step: step.clone(),
        on: name.to_owned(),
        others: others.to_vec(),
        healed_others: BTreeSet::new(),
        predicted_gap: testbed.predicted_gap,
        gave_up: switchover_source(step, name, testbed.active.as_deref()).map(str::to_owned),
        at,
        since: boot_now(),
        until: None,
        is_open: true,
        initial_count: counted,
        client,
        proof,
    });
    Ok(())
}

/// Gives a host a new IP address, and pings the old and the new one.
pub(super) async fn readdress(testbed: &mut Testbed, name: &str) -> anyhow::Result<FaultEvidence> {
    let (old, new) = testbed.network.assign_new_ip_address(name)?;
    let answers_by_old = ping::ping_burst(&old, ADDRESS_CHECK_PINGS).await?.answered;
    let answers_by_new = ping::ping_burst(&new, ADDRESS_CHECK_PINGS).await?.answered;
    Ok(FaultEvidence::Readdressed { old, new, answers_by_old, answers_by_new })
}

/// Returns the evidence of a `join` or `rejoin` step before it is measured.
fn join_evidence(testbed: &Testbed) -> FaultEvidence {
    if testbed.has_database { FaultEvidence::Came { servers: 0 } } else { FaultEvidence::Joined { is_member: false } }
}

/// Waits a few seconds at most until the node component `part`, or any process if it is `None`, runs on the host, which
/// may just have been started. Returns at once if the host is down. A timeout is not an error.
async fn wait_for_host_process_to_start(
    testbed: &Testbed,
    name: &str,
    part: Option<NodeProcess>,
) -> anyhow::Result<()> {
    let (clients, host, deadline) =
        (workloads::client_pids(testbed), find_host(testbed, name)?, boot_now() + EFFECT_TIMEOUT);
    let is_there = || {
        let own = host.processes(&clients);
        part.map_or(!own.is_empty(), |part| !process::component_pids(&process::scan(), &own, part).is_empty())
    };
    while !testbed.down.contains(name) && !is_there() && boot_now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns whether the connection-holding client with this `journal` got a connection or a refusal within the
/// timeout.
async fn holder_got_response(testbed: &Testbed, journal: &str) -> bool {
    let deadline = boot_now() + EFFECT_TIMEOUT;
    while connection_holder::read_peak_held_and_refused_counts(&testbed.dir.join(journal)) == (0, 0) {
        if boot_now() > deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

pub(super) fn find_host<'a>(testbed: &'a Testbed, name: &str) -> anyhow::Result<&'a Host> {
    testbed.network.host(name).with_context(|| format!("no host {name}"))
}

/// Takes the final measurements of the host's faults that a step of `kind` is about to end.
pub(super) fn measure_faults_before_step_ends_them(
    testbed: &mut Testbed,
    kind: ScheduleStepKind,
    name: &str,
) -> anyhow::Result<()> {
    take_final_fault_measurements(testbed, name, |open| match kind {
        // A boot also restores the link and removes every rule, but repairs nothing that a `break` step has broken.
        ScheduleStepKind::Boot => {
            matches!(open.spec().undone_by, Some(ScheduleStepKind::Boot | ScheduleStepKind::Heal))
                && !open.is_breakage()
        }
        // Killed processes no longer wait for the disk or the CPU.
        ScheduleStepKind::Crash
        | ScheduleStepKind::Stop
        | ScheduleStepKind::AgentLeave
        | ScheduleStepKind::AgentReplace
        | ScheduleStepKind::Remove => {
            matches!(
                open,
                ScheduleStepKind::Pause | ScheduleStepKind::Boot | ScheduleStepKind::Join | ScheduleStepKind::Rejoin
            ) || open.is_disk_fault()
                || open.is_resource_limit()
        }
        ScheduleStepKind::Oneway
        | ScheduleStepKind::Loss
        | ScheduleStepKind::Part
        | ScheduleStepKind::Split
        | ScheduleStepKind::Ring
        | ScheduleStepKind::Clients => open.is_packet_filter(),
        ScheduleStepKind::Heal | ScheduleStepKind::Resume | ScheduleStepKind::Unmark | ScheduleStepKind::Revert => {
            open.spec().undone_by == Some(kind)
        }
        ScheduleStepKind::TargetHang | ScheduleStepKind::TargetFull | ScheduleStepKind::TargetRepair => {
            open.spec().undone_by == Some(ScheduleStepKind::TargetRepair)
        }
        ScheduleStepKind::Delay | ScheduleStepKind::Reorder => {
            matches!(open, ScheduleStepKind::Delay | ScheduleStepKind::Reorder)
        }
        ScheduleStepKind::DiskFull
        | ScheduleStepKind::DiskStuck
        | ScheduleStepKind::DiskReadonly
        | ScheduleStepKind::DiskSlow => open.is_disk_fault(),
        ScheduleStepKind::Duplicate
        | ScheduleStepKind::Rate
        | ScheduleStepKind::Starve
        | ScheduleStepKind::Squeeze
        | ScheduleStepKind::Connections
        | ScheduleStepKind::Clock
        | ScheduleStepKind::Drift => open == kind,
        ScheduleStepKind::Cut
        | ScheduleStepKind::Pause
        | ScheduleStepKind::Kill
        | ScheduleStepKind::Switchover
        | ScheduleStepKind::Restart
        | ScheduleStepKind::Cancel
        | ScheduleStepKind::Upgrade
        | ScheduleStepKind::Expire
        | ScheduleStepKind::Readdress
        | ScheduleStepKind::AgentReload
        | ScheduleStepKind::AgentRekey
        | ScheduleStepKind::Mark
        | ScheduleStepKind::Insert
        | ScheduleStepKind::Join
        | ScheduleStepKind::Recover
        | ScheduleStepKind::Order
        | ScheduleStepKind::Interrupt
        | ScheduleStepKind::Await
        | ScheduleStepKind::Replace
        | ScheduleStepKind::Snapshot
        | ScheduleStepKind::TargetLose
        | ScheduleStepKind::BreakPage
        | ScheduleStepKind::BreakFile
        | ScheduleStepKind::BreakReplay
        | ScheduleStepKind::BreakLibrary
        | ScheduleStepKind::BreakMirror
        | ScheduleStepKind::BreakAddress
        | ScheduleStepKind::Rejoin => false,
    })
}

/// Ends the partitions of other hosts from the host `name`, so that healing works whichever side the original step
/// named.
fn heal_partitions_from(testbed: &mut Testbed, name: &str) -> anyhow::Result<()> {
    let mut over = Vec::new();
    for inflicted in
        testbed.applied_steps.iter_mut().filter(|it| it.is_open && it.others.iter().any(|other| other == name))
    {
        let host = |name: &str| testbed.network.host(name).with_context(|| format!("no host {name}"));
        faults::exempt_from_partition(host(&inflicted.on)?, host(name)?)?;
        inflicted.healed_others.insert(name.to_owned());
        if inflicted.others.iter().all(|other| inflicted.healed_others.contains(other)) {
            over.push(inflicted.on.clone());
        }
    }
    over.iter().try_for_each(|on| {
        take_final_fault_measurements(testbed, on, |open| {
            matches!(open, ScheduleStepKind::Part | ScheduleStepKind::Split | ScheduleStepKind::Ring)
        })
    })
}

/// Takes the final measurements of all faults that have not had theirs yet. Those that an aborted run has left in effect
/// are not undone, and get no end time.
pub(super) fn take_final_measurements_of_all_faults(testbed: &mut Testbed) -> anyhow::Result<()> {
    let names: Vec<String> = testbed.nodes.iter().map(|node| node.name.clone()).collect();
    let ends: Vec<_> = testbed.applied_steps.iter().map(|applied| applied.until).collect();
    let result = names.iter().try_for_each(|name| take_final_fault_measurements(testbed, name, |_| true));
    for (applied, until) in testbed.applied_steps.iter_mut().zip(ends) {
        applied.until = until;
    }
    result
}

/// Takes the final measurements of the host's faults whose kind `ends` accepts, and records their end. Undoing them is
/// left to the caller, except that a connection-holding client is stopped.
pub(super) fn take_final_fault_measurements(
    testbed: &mut Testbed,
    name: &str,
    ends: impl Fn(ScheduleStepKind) -> bool,
) -> anyhow::Result<()> {
    let clients = workloads::client_pids(testbed);
    let host = testbed.network.host(name).with_context(|| format!("no host {name}"))?;
    let starts =
        testbed.supervisor(name).map(|supervisor| u64::from(supervisor.daemon_state().starts)).unwrap_or_default();
    for inflicted in &mut testbed.applied_steps {
        let kind = inflicted.step.fault.kind();
        if inflicted.on != name || !inflicted.is_open {
            continue;
        }
        // A join is measured at each later step on the host, as PostgreSQL may be stopped for a rewind at any one.
        if let FaultEvidence::Came { servers: servers @ 0 } = &mut inflicted.proof {
            *servers =
                process::component_pids(&process::scan(), &host.processes(&clients), NodeProcess::Postgres).len();
        }
        if !ends(kind) {
            continue;
        }
        let now = boot_now();
        inflicted.is_open = false;
        inflicted.until = kind.spec().undone_by.map(|_| now);
        // A new member may still be copying the database.
        if kind == ScheduleStepKind::Join && matches!(inflicted.proof, FaultEvidence::Came { servers: 0 }) {
            inflicted.proof = FaultEvidence::Joined { is_member: false };
        }
        match &mut inflicted.proof {
            FaultEvidence::Cable { carrier, .. } => *carrier |= measure::has_carrier(host)?,
            FaultEvidence::Dropped(packets) => *packets = measure::packet_counters(host)?,
            FaultEvidence::Slowed { packets, .. } => {
                *packets = measure::impaired_packet_count(host)?.saturating_sub(inflicted.initial_count)
            }
            FaultEvidence::Frozen { frozen, cpu_ticks, frozen_ms, .. } => {
                *frozen &= measure::is_frozen(host, &clients);
                *cpu_ticks = measure::cpu_ticks(host, &clients).saturating_sub(inflicted.initial_count);
                *frozen_ms = whole_millis(now.since(inflicted.since));
            }
            FaultEvidence::Boot { starts: counted, .. } => *counted = starts.saturating_sub(inflicted.initial_count),
            FaultEvidence::Joined { is_member } => {
                let daemons = process::component_pids(&process::scan(), &host.processes(&clients), NodeProcess::Daemon);
                *is_member =
                    !daemons.is_empty() && testbed.nodes.iter().any(|node| node.name == name && node.has_identity());
            }
            FaultEvidence::Disk { meanwhile, .. } => meanwhile.extend(disk::probe(host)?),
            FaultEvidence::Limited { times } if kind == ScheduleStepKind::Starve => {
                *times = host.limits.cpu_throttle_count() - inflicted.initial_count
            }
            FaultEvidence::Limited { times } => {
                *times = host.limits.memory_limit_hits_and_oom_kills() - inflicted.initial_count
            }
            FaultEvidence::Held { held, refused } => {
                let client = inflicted.client.as_deref().unwrap_or_default();
                (*held, *refused) = connection_holder::read_peak_held_and_refused_counts(&testbed.dir.join(client));
                testbed.holders.retain(|(on, _)| on != name);
            }
            FaultEvidence::Clocks { last, .. } => {
                let node = testbed.nodes.iter().find(|node| node.name == name);
                *last = clocks::measure_clock_offsets(host, &node.with_context(|| format!("no host {name}"))?.program)?;
            }
            FaultEvidence::Power { .. }
            | FaultEvidence::Came { .. }
            | FaultEvidence::Healed { .. }
            | FaultEvidence::Thawed { .. }
            | FaultEvidence::Killed { .. }
            | FaultEvidence::Moved { .. }
            | FaultEvidence::Alone { .. }
            | FaultEvidence::Restarted { .. }
            | FaultEvidence::Stopped { .. }
            | FaultEvidence::Cancelled { .. }
            | FaultEvidence::Renewed { .. }
            | FaultEvidence::Readdressed { .. }
            | FaultEvidence::AgentExited { .. }
            | FaultEvidence::AgentReloaded { .. }
            | FaultEvidence::AgentsRekeyed { .. }
            | FaultEvidence::Said { .. }
            | FaultEvidence::Sent { .. }
            | FaultEvidence::Observed { .. }
            | FaultEvidence::Gone { .. } => {}
        }
    }
    Ok(())
}

/// Returns why a step would have no effect on the host, or `None` if it would have one.
pub(super) fn no_effect_reason(
    testbed: &Testbed,
    step: &ScheduleStep,
    name: &str,
    others: &[String],
) -> Option<String> {
    let is_out = |name: &str| {
        let cut = |inflicted: &AppliedStep| inflicted.is_open && inflicted.step.fault == ChaosFault::Cut;
        testbed.down.contains(name) || testbed.applied_steps.iter().any(|it| it.on == name && cut(it))
    };
    let kind = step.fault.kind();
    match kind {
        ScheduleStepKind::Boot if !testbed.down.contains(name) => Some(format!("{name} is up already")),
        ScheduleStepKind::Crash
        | ScheduleStepKind::Pause
        | ScheduleStepKind::Kill
        | ScheduleStepKind::Switchover
        | ScheduleStepKind::Restart
        | ScheduleStepKind::Stop
        | ScheduleStepKind::Cancel
        | ScheduleStepKind::Upgrade
        | ScheduleStepKind::Expire
        | ScheduleStepKind::Insert
        | ScheduleStepKind::Clock
        | ScheduleStepKind::Drift
            if testbed.down.contains(name) =>
        {
            Some(format!("{name} is down"))
        }
        ScheduleStepKind::Pause
        | ScheduleStepKind::Kill
        | ScheduleStepKind::Switchover
        | ScheduleStepKind::Restart
        | ScheduleStepKind::Stop
        | ScheduleStepKind::Upgrade
        | ScheduleStepKind::Expire
            if testbed.paused.contains(name) =>
        {
            Some(format!("{name} is frozen"))
        }
        ScheduleStepKind::Connections
        | ScheduleStepKind::DiskFull
        | ScheduleStepKind::DiskStuck
        | ScheduleStepKind::DiskReadonly
        | ScheduleStepKind::DiskSlow
        | ScheduleStepKind::Starve
        | ScheduleStepKind::Squeeze
            if testbed.down.contains(name) || testbed.paused.contains(name) =>
        {
            Some(format!("{name} is down or frozen"))
        }
        kind if kind.is_breakage() => breakage::no_effect_reason(testbed, kind, name),
        kind if kind.is_disk_fault() && find_host(testbed, name).is_ok_and(disk::has_failed) => {
            Some(format!("{name}'s disk takes no writes already"))
        }
        ScheduleStepKind::Cut
        | ScheduleStepKind::Oneway
        | ScheduleStepKind::Loss
        | ScheduleStepKind::Part
        | ScheduleStepKind::Split
        | ScheduleStepKind::Ring
        | ScheduleStepKind::Clients
        | ScheduleStepKind::Delay
        | ScheduleStepKind::Reorder
        | ScheduleStepKind::Duplicate
        | ScheduleStepKind::Rate
        | ScheduleStepKind::Readdress
            if is_out(name) =>
        {
            Some(format!("the network link of {name} is down"))
        }
        ScheduleStepKind::Delay
        | ScheduleStepKind::Reorder
        | ScheduleStepKind::Duplicate
        | ScheduleStepKind::Rate
        | ScheduleStepKind::Readdress
            if drops_pings(testbed, name) =>
        {
            Some(format!("packets of {name} are dropped, so nothing can be measured"))
        }
        ScheduleStepKind::Part if others.iter().any(|other| other == name) => {
            Some(format!("{name} cannot be partitioned from itself"))
        }
        ScheduleStepKind::Part | ScheduleStepKind::Split | ScheduleStepKind::Ring
            if others.iter().all(|other| is_out(other)) =>
        {
            Some(format!("the network link is down for {}", others.join(", ")))
        }
        _ => features::no_effect_reason(testbed, &step.fault, name),
    }
}

/// Returns whether pings to the host cannot succeed, because its packets are dropped in one or both directions.
fn drops_pings(testbed: &Testbed, name: &str) -> bool {
    let drops =
        |fault: &ChaosFault| matches!(fault, ChaosFault::Oneway(_) | ChaosFault::Loss(100) | ChaosFault::Clients);
    testbed.applied_steps.iter().any(|it| it.on == name && it.is_open && drops(&it.step.fault))
}

/// Takes the first measurement of a host's clocks after one of them was set.
fn measure_clocks(testbed: &Testbed, name: &str) -> anyhow::Result<FaultEvidence> {
    let node = testbed.nodes.iter().find(|node| node.name == name).with_context(|| format!("no host {name}"))?;
    let first = clocks::measure_clock_offsets(find_host(testbed, name)?, &node.program)?;
    Ok(FaultEvidence::Clocks { first, last: first })
}

/// Sets or clears a node's `nofailover` mark through another member, and reads it back from that member.
async fn set_nofailover(testbed: &Testbed, name: &str, is_set: bool) -> anyhow::Result<FaultEvidence> {
    let mark = format!("nofailover={is_set}");
    run_on_other_member(testbed, name, &["nodes", "set", name, &mark]).await?;
    let member = &reachable_member(testbed, name)?.node;
    let deadline = boot_now() + EFFECT_TIMEOUT;
    loop {
        let nodes = member.status().await.map(|view| view.nodes).unwrap_or_default();
        let nofailover = nodes.iter().find(|node| node.name == name).and_then(|node| node.nofailover);
        if nofailover == Some(is_set) || boot_now() > deadline {
            return Ok(FaultEvidence::Said { by: member.name.clone(), nofailover });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns a reachable member other than `except`.
pub(super) fn reachable_member<'a>(testbed: &'a Testbed, except: &str) -> anyhow::Result<&'a DaemonSupervisor> {
    let up = |supervisor: &&DaemonSupervisor| {
        let name = &supervisor.node.name;
        let is_cut = |it: &AppliedStep| it.is_open && it.on == *name && it.step.fault == ChaosFault::Cut;
        let is_out =
            testbed.down.contains(name) || testbed.paused.contains(name) || testbed.applied_steps.iter().any(is_cut);
        name != except && !is_out
    };
    testbed.supervisors.iter().find(up).context("no other node is up")
}

/// Runs a hasup command on a reachable member other than `except`.
async fn run_on_other_member(testbed: &Testbed, except: &str, words: &[&str]) -> anyhow::Result<serde_json::Value> {
    reachable_member(testbed, except)?.node.run_command(words, Duration::from_secs(60)).await
}

/// Removes a node from the cluster, deletes its data directory, and returns that directory's path.
async fn remove_node(testbed: &mut Testbed, name: &str) -> anyhow::Result<std::path::PathBuf> {
    let is_replacement = |it: &AppliedStep| it.on == name && it.step.fault.kind() == ScheduleStepKind::Replace;
    if testbed.applied_steps.iter().any(is_replacement) {
        // The lost node would stay a member, and no later step removes it.
        let members = reachable_member(testbed, name)?.node.status().await?.nodes;
        let lost = format!("{name}-lost-");
        anyhow::ensure!(!members.iter().any(|it| it.name.starts_with(&lost)), "{name} is still replacing a lost node");
    }
    run_on_other_member(testbed, name, &["nodes", "remove", name]).await?;
    let clients = workloads::client_pids(testbed);
    let host = testbed.network.host(name).with_context(|| format!("no host {name}"))?;
    let supervisor = testbed.supervisor(name)?;
    supervisor.disable_restarts();
    faults::kill(host, &clients)?;
    let folder = supervisor.node.local_path(&supervisor.node.data_dir);
    fs::remove_dir_all(&folder).with_context(|| format!("empty {}", folder.display()))?;
    testbed.supervisors.retain(|supervisor| supervisor.node.name != name);
    // The host is now an empty machine, ready for the next node.
    faults::restore_link(find_host(testbed, name)?)?;
    testbed.down.remove(name);
    testbed.paused.remove(name);
    Ok(folder)
}

async fn join_node(testbed: &mut Testbed, name: &str) -> anyhow::Result<()> {
    let told = run_on_other_member(testbed, name, &["token", "create"]).await?;
    let token = told.get("join_token").and_then(|token| token.as_str()).context("no token was told")?;
    let file = testbed.dir.join(format!("token-{name}"));
    let member = reachable_member(testbed, name)?.node.peer_address();
    let node = testbed.nodes.iter().find(|node| node.name == name).with_context(|| format!("no host {name}"))?;
    write_for_node(node, &file, &format!("{token}\n"))?;
    write_node_file(node)?;
    testbed.supervisors.push(DaemonSupervisor::start(Arc::clone(node), FirstStart::Join(member, file)));
    Ok(())
}

/// Recovers the host's node as a single-node cluster with `hasup recover`.
async fn recover_as_single_node(testbed: &Testbed, name: &str) -> anyhow::Result<()> {
    let others = testbed.supervisors.iter().map(|other| other.node.name.as_str()).filter(|other| *other != name);
    let off = others.collect::<Vec<_>>().join(",");
    testbed.supervisor(name)?.node.run_command(&["recover", "--off", &off], RECOVERY_TIMEOUT).await.map(|_| ())
}

async fn switch_over(testbed: &Testbed, victim: &FaultTarget, name: &str) -> anyhow::Result<()> {
    let words: Vec<&str> = match victim {
        FaultTarget::Active => vec!["switchover"],
        _ => vec!["switchover", "--to", name],
    };
    testbed.supervisor(name)?.node.run_command(&words, Duration::from_secs(60)).await.map(|_| ())
}

/// Returns the node that gives up the active role in a switchover to or from the host `name`. Returns `None` for other
/// steps, or if `active` is already the target.
fn switchover_source<'a>(step: &ScheduleStep, name: &str, active: Option<&'a str>) -> Option<&'a str> {
    active.filter(|active| {
        step.fault == ChaosFault::Switchover && (step.target == FaultTarget::Active || *active != name)
    })
}

#[cfg(test)]
mod tests {
    use hasup_chaos_schedule::Schedule;

    use super::switchover_source;

    #[test]
    fn switchover_takes_role_from_active_node_unless_it_is_the_target() {
        let told = |step: &str, name| {
            let schedule = Schedule::parse(&format!("at 1s {step}\nend 2s"), &["n1", "n2"]).unwrap();
            switchover_source(&schedule.steps[0], name, Some("n1"))
        };
        assert_eq!((told("switchover", "n1"), told("switchover n2", "n2")), (Some("n1"), Some("n1")));
        assert_eq!((told("switchover n1", "n1"), told("crash n1", "n1")), (None, None));
    }
}
