//! The testbed of one chaos run: sets up hosts, nodes and clients, runs a schedule on them, and heals them.
//!
//! `inject` applies and measures faults. `judge` computes the verdicts, and `files` the one on mirrored files.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::types::BootTime;
use hasup_chaos_schedule::kinds::{MachineCapability, ScheduleStepKind};
use hasup_chaos_schedule::layout::Layout;
use hasup_chaos_schedule::{
    AddressingMode, ChaosFault, FaultTarget, NodeProcess, Schedule, ScheduleStep, TWO_ZONES_OPTION,
};
use nix::sys::signal::Signal;
use nix::unistd::chown;
use tokio::process::Child;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::consul::steps::OperationFailedError;
use self::sync_names::SyncNamesObserver;
use super::capabilities::MachineCapabilities;
use super::hosts::{Host, LeftoverScanner, VirtualNetwork, maintain_real_time_priorities};
use super::node::{DaemonSupervisor, NodeUnderTest, wait_until_settled};
use super::process;
use super::report::PassedOverStep;
use super::report::timeline::ScheduleStart;
use super::status::ObservedStatus;
use super::testbed::application::{Application, ApplicationCheckerProcess, ApplicationVerdict};
use super::testbed::cluster_setup::{ClientConnectionInfo, HEALTHY_TIMEOUT, form_cluster};
use crate::checkers::evidence::FaultEvidence;
use crate::hosts::disk;
use crate::hosts::etc;
use crate::hosts::faults;
use crate::hosts::root_dir;
use crate::report::run_verdict::SkippedStep;

pub mod application;
mod breakage;
pub mod cluster_setup;
pub(crate) mod consul;
mod features;
mod files;
mod inject;
pub(super) mod judge;
mod operator_actions;
mod ping;
mod salvaged_wal;
pub(crate) mod scratch;
mod services;
mod sync_names;
mod workloads;

pub(super) use judge::{add_leftover_verdict, print_verdicts};

/// The progress line printed when the schedule starts. It is needed because progress timestamps count from the start of
/// the command.
pub(super) const SCHEDULE_START_MESSAGE: &str = "the schedule begins: the times of its steps count from here";
/// Minimum time for which the clients keep running after the last fault, before the run is evaluated.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Timeout for a new cluster to report its failover limit. It does so once it would survive the loss of a node: soon
/// after the third node joins, but never with asynchronous commits.
const PREDICTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The simulated hosts, nodes and clients of one chaos run, and the faults injected so far.
pub(super) struct Testbed {
    dir: PathBuf,
    machine: MachineCapabilities,
    nodes: Vec<Arc<NodeUnderTest>>,
    supervisors: Vec<DaemonSupervisor>,
    layout: Layout,
    /// The hosts that join as replicas, unless a recovery has made them data nodes.
    replicas: BTreeSet<String>,
    /// The observer of the synchronous standby sets, while the clients of a run with replicas are running.
    sync_names: Option<SyncNamesObserver>,
    /// Background tasks that emulate systemd for as long as the hosts exist.
    _beside: JoinSet<()>,
    clients: Vec<Child>,
    /// The writers that schedule steps started. They exit when their rows are written.
    inserters: Vec<Child>,
    /// The clients that hold connections to a host, with the host's name.
    holders: Vec<(String, Child)>,
    /// The connection details of the database, if the cluster has formed and has one.
    way_in: Option<ClientConnectionInfo>,
    application: Application,
    /// Whether the cluster has PostgreSQL.
    has_database: bool,
    /// The state of a cluster of Consul's agents, once it has been started. `None` for every other kind of cluster.
    consul: Option<consul::AgentCluster>,
    /// Whether the run's test service runs on the active node and its test directory is mirrored.
    has_beacon: bool,
    /// Whether a virtual IP address leads to the test service.
    has_virtual_address: bool,
    /// The final verdict of the application's external program.
    application_verdict: Option<ApplicationVerdict>,
    /// The binary that an `upgrade` step installs.
    upgrade_to: PathBuf,
    applied_steps: Vec<AppliedStep>,
    passed_over: Vec<PassedOverStep>,
    skipped: Vec<SkippedStep>,
    /// When all faults were healed.
    healed: Option<BootTime>,
    /// When the cluster was healthy and writable again after the last fault, or what was missing. `None` if that was
    /// not checked.
    recovered: Option<Result<BootTime, String>>,
    lease_ms: u64,
    /// The maximum write gap that the cluster predicted just before the latest step that can force a failover. `None`
    /// if the cluster was degraded and made no prediction.
    predicted_gap: Option<Duration>,
    /// The node that was active just before the latest step that can force a failover.
    active: Option<String>,
    last: Option<String>,
    down: BTreeSet<String>,
    paused: BTreeSet<String>,
    /// Maps schedule times to real times.
    schedule_clock: ScheduleClock,
    features: features::FeatureRun,
    breakage: breakage::BreakageRun,
    /// The simulated hosts and their switch. This field is last, so that it is dropped after everything that runs on
    /// it.
    network: VirtualNetwork,
}

/// A schedule step that was applied to a host, with its timing and measured effect.
struct AppliedStep {
    step: ScheduleStep,
    on: String,
    /// The hosts from which the step partitioned the target host.
    others: Vec<String>,
    /// The hosts in `others` that have been healed since.
    healed_others: BTreeSet<String>,
    /// The maximum write gap that the cluster predicted just before the step.
    predicted_gap: Option<Duration>,
    /// For a switchover, the node that gave up the active role.
    gave_up: Option<String>,
    /// When the step started.
    at: BootTime,
    /// When the fault was fully in effect.
    since: BootTime,
    /// When the fault was undone, or `None` if it was instantaneous or is still in effect.
    until: Option<BootTime>,
    /// Whether the final measurement of the step's effect is still to be taken.
    is_open: bool,
    /// The initial value of the counter that measures the fault, such as CPU ticks or daemon starts.
    initial_count: u64,
    /// The name of the client that the step started.
    client: Option<String>,
    /// The evidence of the step's effect that has been measured so far.
    proof: FaultEvidence,
}

/// Maps a schedule's times to the boot-time clock, allowing for delayed steps.
#[derive(Debug, Clone, Default)]
pub(super) struct ScheduleClock {
    pub(super) start: ScheduleStart,
    /// Each step's schedule time, with the delay that it added to itself and all later steps.
    pub(super) delays: Vec<(Duration, Duration)>,
}

impl ScheduleClock {
    pub(super) fn now() -> Self {
        Self { start: ScheduleStart { boot: boot_now(), wall: wall_now() }, delays: Vec::new() }
    }

    /// Converts a schedule time to the boot-time clock.
    pub(super) fn to_boot_time(&self, at: Duration) -> BootTime {
        let late = self.delays.iter().filter(|(step, _)| *step <= at).map(|(_, late)| *late).sum::<Duration>();
        self.start.boot + at + late
    }
}

impl Testbed {
    /// Creates the hosts that `schedule` and `application` need, without starting anything on them. The files in
    /// `hidden` appear empty on the hosts.
    pub(super) fn set_up(
        names: &[&str],
        dir: PathBuf,
        schedule: &Schedule,
        application: Application,
        machine: MachineCapabilities,
        hidden: &[PathBuf],
        tell: &dyn Fn(&str),
    ) -> anyhow::Result<Self> {
        let has_database = !schedule.no_postgres && !schedule.consul;
        let user = scratch::find_node_user(&dir, has_database)?;
        scratch::chown_to_root(&dir)?;
        for name in names {
            let own = dir.join(name);
            fs::create_dir(&own).with_context(|| format!("make {}", own.display()))?;
            chown(&own, Some(user.uid), Some(user.gid))
                .with_context(|| format!("give {} to {}", own.display(), user.name))?;
        }
        let mut lab = VirtualNetwork::set_up(names, &dir, schedule.addresses, &machine, hidden)?;
        if schedule.disks
            || (schedule.has_fault_kind(|kind| kind.is_disk_fault() || kind == ScheduleStepKind::Snapshot)
                && machine.lacks(&[MachineCapability::Disks]).is_none())
        {
            lab.attach_disks(&dir)?;
        }
        if schedule.has_fault_kind(ScheduleStepKind::is_resource_limit) {
            lab.create_limit_cgroups()?;
        }
        if schedule.has_fault_kind(|kind| kind == ScheduleStepKind::Clock)
            && machine.lacks(&[MachineCapability::Compiler]).is_none()
        {
            lab.enable_fake_wall_clocks()?;
        }
        root_dir::create_root_owned_dirs(&mut lab, &dir)?;
        let mut settings = application.settings()?;
        let features = features::FeatureRun::set_up(schedule, &lab, &dir, &user, &mut settings)?;
        let breakage = breakage::BreakageRun::set_up(schedule, &mut lab)?;
        let mirrored = application.mirrored_directories()?;
        lab.hosts.iter().try_for_each(|host| files::create_directories(host, &mirrored, &user))?;
        if application.declared.is_some() {
            etc::mount_etc_overlays(&lab)?;
            for host in &lab.hosts {
                etc::symlink_etc_config_file(host, &dir.join(format!("{}.toml", host.name)))?;
            }
        }
        // From here on, this thread's sockets and the clients that it starts are on the cluster's network, outside
        // every host.
        lab.enter_harness_namespace()?;
        tell(&format!("{} hosts, working in {}", names.len(), dir.display()));
        let program = application.consul_binary.clone().map_or_else(std::env::current_exe, Ok);
        let program = program.context("find this program")?;
        let lacks_services = machine.lacks(&[MachineCapability::Services]);
        if let Some(why) = lacks_services.filter(|_| !schedule.consul) {
            tell(&format!("service placement and mirrored files are not checked: {why}"));
        }
        let beacon = (lacks_services.is_none() && !schedule.consul).then_some(program.as_path());
        let has_beacon = beacon.is_some();
        let has_front = has_beacon && matches!(schedule.addresses, AddressingMode::Ipv4 | AddressingMode::Names);
        let root_key = files::generate_hasup_root_shared_key()?;
        let replicas: BTreeSet<String> =
            schedule.layout.replicas_among(names).iter().map(|name| (*name).to_owned()).collect();
        let nodes = lab
            .hosts
            .iter()
            .enumerate()
            .map(|(index, host)| {
                let mut settings = settings.clone();
                settings.extend(schedule.layout.zone_of(index).map(|zone| ("zone".to_owned(), zone.into())));
                if replicas.contains(&host.name) {
                    settings.insert("mode".to_owned(), "replica".into());
                }
                let own = dir.join(&host.name);
                // Each host has its own link to the binary, which an upgrade replaces.
                let place = dir.join(format!("{}.hasup", host.name));
                symlink(application.node_binary.as_ref().unwrap_or(&program), &place)
                    .with_context(|| format!("make {}", place.display()))?;
                Ok(Arc::new(NodeUnderTest {
                    name: host.name.clone(),
                    host: host.address.clone(),
                    binds: host.binds.clone(),
                    data_dir: own.join("d"),
                    // This is in the host's private `/run`.
                    run_dir: PathBuf::from("/run/hasup"),
                    config: dir.join(format!("{}.toml", host.name)),
                    log: dir.join(format!("{}.log", host.name)),
                    stdout_file: dir.join(format!("{}.out", host.name)),
                    peer_port: 7400,
                    api_port: 7401,
                    postgres_port: has_database.then_some(5432),
                    program: place,
                    prefix: host.command_prefix(),
                    root: host.root(),
                    declared: services::write_declarations_and_root_key(
                        host,
                        &application,
                        beacon,
                        has_front,
                        &breakage.declarations(),
                        &dir,
                        &root_key,
                    )?,
                    settings,
                }))
            })
            .collect::<anyhow::Result<_>>()?;
        let mut beside = JoinSet::new();
        beside.spawn(maintain_real_time_priorities(lab.networks()));
        Ok(Self {
            dir,
            machine,
            nodes,
            supervisors: Vec::new(),
            layout: schedule.layout.clone(),
            replicas,
            sync_names: None,
            _beside: beside,
            clients: Vec::new(),
            inserters: Vec::new(),
            holders: Vec::new(),
            way_in: None,
            application,
            has_database,
            consul: None,
            has_beacon,
            has_virtual_address: has_front,
            application_verdict: None,
            upgrade_to: program,
            applied_steps: Vec::new(),
            passed_over: Vec::new(),
            skipped: Vec::new(),
            healed: None,
            recovered: None,
            lease_ms: 0,
            predicted_gap: None,
            active: None,
            last: None,
            down: BTreeSet::new(),
            paused: BTreeSet::new(),
            schedule_clock: ScheduleClock::default(),
            features,
            breakage,
            network: lab,
        })
    }

    /// Sets the binary that an `upgrade` step installs. The default is a copy of the current one.
    pub(super) fn upgrade_to(&mut self, program: PathBuf) {
        self.upgrade_to = program;
    }

    /// Returns the time from which the steps count, or zero before the schedule has begun.
    pub(super) fn schedule_start(&self) -> BootTime {
        self.schedule_clock.start.boot
    }

    /// Returns a scanner for everything that must be gone once the testbed is dropped.
    pub(super) fn leftover_scanner(&self) -> LeftoverScanner {
        LeftoverScanner::new(&self.network, &self.dir)
    }

    /// Forms the cluster, runs the schedule, heals all faults and waits until the cluster is healthy. `allowed` lists
    /// the fault kinds that may be skipped if the machine does not support them.
    ///
    /// # Errors
    /// Fails if the run could not be completed. A cluster that does not recover is not an error.
    pub(super) async fn run_schedule(
        &mut self,
        schedule: &Schedule,
        allowed: &[ScheduleStepKind],
        tell: &(dyn Fn(&str) + Sync),
    ) -> anyhow::Result<()> {
        if schedule.consul {
            return consul::run_schedule(self, schedule, allowed, tell).await;
        }
        let at_first = |node: &&Arc<NodeUnderTest>| schedule.form.is_empty() || schedule.form.contains(&node.name);
        let first: Vec<Arc<NodeUnderTest>> = self.nodes.iter().filter(at_first).map(Arc::clone).collect();
        form_cluster(&first, &schedule.start_options(), &self.dir, &mut self.supervisors, tell).await?;
        if schedule.needs_two_zones() {
            tell(&format!("hasup options set {TWO_ZONES_OPTION}"));
            first[0].run_command(&["options", "set", TWO_ZONES_OPTION], HEALTHY_TIMEOUT).await?;
        }
        if self.has_database {
            let way_in = self.way_in.insert(ClientConnectionInfo::fetch(&self.nodes, &self.dir).await?);
            self.sync_names = (!self.replicas.is_empty()).then(|| SyncNamesObserver::start(way_in));
        }
        if let Some(idle) = services::wait_until_services_match_roles(self).await? {
            anyhow::bail!("before the first fault: {idle}");
        }
        features::enable(self, tell).await?;
        breakage::start_application(self).await?;
        let mut outside = services::start_application_checker(self).await?;
        workloads::start_clients(self, schedule.pace)?;
        if let Some(missing) = workloads::wait_for_client_progress(self, Duration::ZERO).await? {
            anyhow::bail!("before the first fault: {missing}");
        }
        self.lease_ms = self.status_with_failover_limit(first.len()).await.cluster.lease_ms.unwrap_or_default();
        self.apply_steps_and_heal(schedule, allowed, &mut outside, tell).await?;
        self.recovered = Some(self.wait_for_recovery(tell).await?);
        if let Some(outside) = outside {
            self.application_verdict = Some(outside.stop().await?);
        }
        Ok(())
    }

    /// Applies each step of the schedule when it is due, and heals all faults at the schedule's end.
    async fn apply_steps_and_heal(
        &mut self,
        schedule: &Schedule,
        allowed: &[ScheduleStepKind],
        outside: &mut Option<ApplicationCheckerProcess>,
        tell: &(dyn Fn(&str) + Sync),
    ) -> anyhow::Result<()> {
        let mut start = Instant::now();
        self.schedule_clock = ScheduleClock::now();
        tell(SCHEDULE_START_MESSAGE);
        for step in &schedule.steps {
            let due = start + step.at;
            sleep_until(due).await;
            workloads::ensure_clients_running(self)?;
            outside.as_mut().map_or(Ok(()), ApplicationCheckerProcess::ensure_running)?;
            let kind = step.fault.kind();
            if let Some(why) = self.machine.lacks(kind.spec().needs) {
                tell(&format!("skipped: {step}: {why}"));
                let (step, why) = (step.to_string(), why.to_owned());
                self.skipped.push(SkippedStep { step, kind, why, allowed: allowed.contains(&kind) });
                continue;
            }
            let before = match step.fault.ends_active_role() {
                true => self.cluster_status().await.unwrap_or_default(),
                false => ObservedStatus::default(),
            };
            self.predicted_gap = before.cluster.failover_limit_ms.map(Duration::from_millis);
            self.active = before.active;
            let hosts = match self.resolve_targets(step).await.with_context(|| step.to_string()) {
                Err(why) if schedule.lenient => {
                    self.record_passed_over(step, None, &format!("{why:#}"), tell);
                    Vec::new()
                }
                hosts => hosts?,
            };
            let mut victims = Vec::new();
            for (host, others) in hosts {
                match inject::no_effect_reason(self, step, &host, &others) {
                    Some(why) if schedule.lenient => self.record_passed_over(step, Some(&host), &why, tell),
                    _ => victims.push((host, others)),
                }
            }
            // Finding the active node can be slow in a disrupted cluster. Shift later steps to keep their spacing.
            start += due.elapsed();
            self.schedule_clock.delays.push((step.at, due.elapsed()));
            let (began, mut power_cut) = (boot_now(), None);
            let is_hang_lifted = self.features.lift_hang_for(kind)?;
            if step.fault == ChaosFault::Crash {
                let names: Vec<&str> = victims.iter().map(|(host, _)| host.as_str()).collect();
                power_cut = Some(inject::cut_power(self, &names).await?);
            }
            for (host, others) in victims {
                let is_switchover = step.fault == ChaosFault::Switchover;
                tell(&if is_switchover || step.fault.is_cluster_wide() {
                    step.to_string()
                } else {
                    format!("{step}: {host}")
                });
                match inject::apply_step(self, step, &host, &others, power_cut.as_ref())
                    .await
                    .with_context(|| format!("{step}: {host}"))
                {
                    Err(why) if schedule.skips_failed_fault(&step.fault) && !why.is::<OperationFailedError>() => {
                        self.record_passed_over(step, Some(&host), &format!("{why:#}"), tell);
                        continue;
                    }
                    done => done?,
                }
                if is_switchover {
                    let now = self.supervisor(&host)?.node.status().await.unwrap_or_default().active;
                    tell(&describe_switchover(self.active.as_deref(), now.as_deref()));
                }
                if !step.fault.is_cluster_wide() {
                    self.last = Some(host);
                }
            }
            if is_hang_lifted {
                self.features.resume_hang()?;
            }
            if step.fault == ChaosFault::Heal {
                breakage::repair_healed(self, tell).await?;
            }
            // Also shift later steps by the time that this step took. A power cut counts as instantaneous.
            let took = power_cut.map_or_else(boot_now, |cut| cut.at).since(began);
            start += took;
            self.schedule_clock.delays.push((step.at + Duration::from_nanos(1), took));
        }
        sleep_until(start + schedule.end).await;
        tell("the faults are over: healing everything");
        self.healed = Some(boot_now());
        self.heal_all()
    }

    /// Undoes every fault that is still in effect.
    fn heal_all(&mut self) -> anyhow::Result<()> {
        let names: Vec<String> = self.nodes.iter().map(|node| node.name.clone()).collect();
        for name in &names {
            inject::take_final_fault_measurements(self, name, |open| open.spec().undone_by.is_some())?;
        }
        features::heal(self)?;
        for name in &names {
            self.heal(name)?;
            self.network.host(name).map_or(Ok(()), faults::resume)?;
        }
        self.paused.clear();
        for name in std::mem::take(&mut self.down) {
            self.network.host(&name).map_or(Ok(()), faults::restore_link)?;
            self.supervisor(&name)?.enable_restarts();
        }
        Ok(())
    }

    /// Undoes a host's faults, except power cuts and freezes. If its disk has failed, its processes are killed for the
    /// repair and restarted afterwards.
    fn heal(&mut self, name: &str) -> anyhow::Result<()> {
        let host = self.network.host(name).with_context(|| format!("no host {name}"))?;
        if self.down.contains(name) {
            return Ok(faults::clear(host)?);
        }
        if !disk::has_failed(host) {
            return Ok(faults::heal(host)?);
        }
        // Killing the processes also ends a freeze.
        inject::take_final_fault_measurements(self, name, |open| open == ScheduleStepKind::Pause)?;
        let clients = workloads::client_pids(self);
        let host = self.network.host(name).with_context(|| format!("no host {name}"))?;
        // A host that has not joined has no supervisor.
        let supervisor = self.supervisor(name).ok();
        supervisor.into_iter().for_each(DaemonSupervisor::disable_restarts);
        faults::kill(host, &clients)?;
        faults::heal(host)?;
        supervisor.into_iter().for_each(DaemonSupervisor::enable_restarts);
        self.paused.remove(name);
        Ok(())
    }

    /// Waits until the cluster is healthy and accepts writes. Returns when it became healthy, or what is missing.
    async fn wait_for_recovery(&mut self, tell: &(dyn Fn(&str) + Sync)) -> anyhow::Result<Result<BootTime, String>> {
        if let Err(failure) = breakage::finish_repairs(self, tell).await {
            return Ok(Err(format!("after the last fault, {failure:#}")));
        }
        if let Err(missing) = wait_until_settled(&self.supervisors, HEALTHY_TIMEOUT).await {
            return Ok(Err(format!("after the last fault, {missing:#}")));
        }
        features::finish_repairs(self, tell).await;
        tell("the cluster is whole again");
        let whole = boot_now();
        let idle = services::wait_until_services_match_roles(self).await?;
        Ok(match idle.or(workloads::wait_for_client_progress(self, SETTLE_TIME).await?) {
            Some(missing) => Err(format!("after the last fault, {missing}")),
            None => Ok(whole),
        })
    }

    fn record_passed_over(&mut self, step: &ScheduleStep, on: Option<&str>, why: &str, tell: &dyn Fn(&str)) {
        let why = why.strip_prefix(&format!("{step}: ")).unwrap_or(why);
        tell(&format!("passed over: {step}: {why}"));
        self.passed_over.push(PassedOverStep {
            step: step.to_string(),
            on: on.map(str::to_owned),
            why: why.to_owned(),
        });
    }

    fn supervisor(&self, name: &str) -> anyhow::Result<&DaemonSupervisor> {
        self.supervisors
            .iter()
            .find(|supervisor| supervisor.node.name == name)
            .with_context(|| format!("no host {name}"))
    }

    /// Returns the cluster status once it has a `failover_limit_ms`, or the latest status after [`PREDICTION_TIMEOUT`].
    /// A cluster of fewer than three `nodes` never has one.
    async fn status_with_failover_limit(&self, nodes: usize) -> ObservedStatus {
        let deadline = Instant::now() + PREDICTION_TIMEOUT;
        loop {
            let told = self.cluster_status().await.unwrap_or_default();
            if told.cluster.failover_limit_ms.is_some() || nodes < 3 || Instant::now() >= deadline {
                return told;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the cluster status from a node that has quorum, or else from any node.
    async fn cluster_status(&self) -> Option<ObservedStatus> {
        if self.consul.is_some() {
            let leader = consul::find_leader(self).await;
            return Some(ObservedStatus { active: leader.clone(), raft_leader: leader, ..ObservedStatus::default() });
        }
        let mut best = None;
        for node in &self.nodes {
            // A command on a frozen host would block until the host is resumed.
            if self.down.contains(&node.name) || self.paused.contains(&node.name) {
                continue;
            }
            match timeout(Duration::from_secs(2), node.status()).await {
                Ok(Ok(view)) if view.cluster.majority && view.active.is_some() => return Some(view),
                Ok(Ok(view)) => best = best.or(Some(view)),
                _ => {}
            }
        }
        best
    }

    /// Resolves a step's target hosts, each with the hosts that it is to be partitioned from.
    async fn resolve_targets(&self, step: &ScheduleStep) -> anyhow::Result<Vec<(String, Vec<String>)>> {
        let mut hosts = self.victims(&step.target).await?;
        if matches!(step.target, FaultTarget::All | FaultTarget::ZoneOf(_)) && step.fault.kind().targets_node() {
            hosts.retain(|name| self.supervisor(name).is_ok());
        }
        if step.fault.is_cluster_wide() {
            // The step is applied once, and recorded for the first host.
            hosts.truncate(1);
        }
        ensure!(!hosts.is_empty(), "nobody is {} now", step.target);
        match &step.fault {
            ChaosFault::Part(other) => self.partition_pairs(hosts, other).await,
            ChaosFault::Split(more) => {
                let mut side: BTreeSet<String> = hosts.into_iter().collect();
                for victim in more {
                    side.extend(self.victims(victim).await?);
                }
                let others = self.nodes.iter().map(|node| node.name.clone()).filter(|name| !side.contains(name));
                let others: Vec<String> = others.collect();
                ensure!(!others.is_empty(), "nobody is on the other side");
                Ok(side.into_iter().map(|host| (host, others.clone())).collect())
            }
            ChaosFault::Ring => {
                let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
                let parted = ring_partitions(&names, &hosts);
                ensure!(!parted.is_empty(), "each host is another's neighbour; a ring needs four, as by `--hosts 4`");
                Ok(parted)
            }
            _ => Ok(hosts.into_iter().map(|host| (host, Vec::new())).collect()),
        }
    }

    /// Pairs each of `hosts` with the host that `other` selects for it.
    async fn partition_pairs(
        &self,
        hosts: Vec<String>,
        other: &FaultTarget,
    ) -> anyhow::Result<Vec<(String, Vec<String>)>> {
        let mut pairs = Vec::new();
        for host in hosts {
            let others = match other {
                // If both hosts are `standby`, the second must be a different one.
                FaultTarget::Standby => {
                    self.victims(&FaultTarget::Standbys).await?.into_iter().filter(|it| *it != host).collect()
                }
                other => self.victims(other).await?,
            };
            let other = others.into_iter().next().context("there is no node to partition from")?;
            ensure!(other != host, "{host} cannot be partitioned from itself");
            pairs.push((host, vec![other]));
        }
        Ok(pairs)
    }

    async fn victims(&self, victim: &FaultTarget) -> anyhow::Result<Vec<String>> {
        let one = |name: Option<String>, what: &str| {
            name.map(|name| vec![name]).with_context(|| format!("nobody is {what} now"))
        };
        match victim {
            FaultTarget::Active => one(self.cluster_status().await.and_then(|view| view.active), "active"),
            FaultTarget::Leader => one(self.cluster_status().await.and_then(|view| view.raft_leader), "Raft leader"),
            FaultTarget::Standby => {
                let active = self.cluster_status().await.and_then(|view| view.active);
                let names = self.nodes.iter().map(|node| node.name.clone());
                let names = names.filter(|name| self.supervisor(name).is_ok() && !consul::is_client_agent(self, name));
                let mut up = names.filter(|name| !self.down.contains(name) && Some(name) != active.as_ref());
                one(up.next(), "a standby")
            }
            FaultTarget::Standbys => {
                let active = self.cluster_status().await.and_then(|view| view.active);
                let up = |name: &String| {
                    !self.down.contains(name) && Some(name) != active.as_ref() && !consul::is_client_agent(self, name)
                };
                Ok(self.supervisors.iter().map(|supervisor| supervisor.node.name.clone()).filter(up).collect())
            }
            FaultTarget::Down => Ok(self.down.iter().cloned().collect()),
            FaultTarget::Last => one(self.last.clone(), "the last victim: no step had one"),
            FaultTarget::All => Ok(self.nodes.iter().map(|node| node.name.clone()).collect()),
            FaultTarget::Host(name) => Ok(vec![name.clone()]),
            FaultTarget::ZoneOf(target) => {
                let named = Box::pin(self.victims(target)).await?;
                let hosts =
                    || self.nodes.iter().enumerate().map(|(index, node)| (&node.name, self.layout.zone_of(index)));
                let zones: BTreeSet<_> =
                    hosts().filter(|(name, _)| named.contains(name)).map(|(_, zone)| zone).collect();
                Ok(hosts().filter(|(_, zone)| zones.contains(zone)).map(|(name, _)| name.clone()).collect())
            }
        }
    }
}

/// Formats the progress line for a switchover from the active nodes before and after it.
pub(super) fn describe_switchover(before: Option<&str>, now: Option<&str>) -> String {
    match (before, now) {
        (Some(before), Some(now)) if before == now => format!("  {now} has the active role, as before"),
        (Some(before), Some(now)) => format!("  {before} gave up the active role, {now} has it"),
        (None, Some(now)) => format!("  {now} has the active role"),
        (_, None) => "  no node says yet who has the active role".to_owned(),
    }
}

/// Returns each of `hosts` with its non-neighbors in `ring`, from which it is to be partitioned. Each pair appears
/// once.
fn ring_partitions(ring: &[&str], hosts: &[String]) -> Vec<(String, Vec<String>)> {
    let mut parted: Vec<(String, Vec<String>)> = Vec::new();
    for (at, name) in ring.iter().enumerate().filter(|(_, name)| hosts.iter().any(|host| host == *name)) {
        let is_far = |other: &usize| (2..=ring.len().saturating_sub(2)).contains(&at.abs_diff(*other));
        let is_new =
            |other: &&str| !parted.iter().any(|(host, others)| host == other && others.iter().any(|it| it == name));
        let others = (0..ring.len()).filter(is_far).map(|other| ring[other]).filter(is_new).map(str::to_owned);
        let others: Vec<String> = others.collect();
        if !others.is_empty() {
            parted.push(((*name).to_owned(), others));
        }
    }
    parted
}

impl Drop for Testbed {
    fn drop(&mut self) {
        // Let the servers finish their logs before the hosts are torn down forcibly.
        let _ = self.network.hosts.iter().try_for_each(faults::unblock_processes);
        let clients = workloads::client_pids(self);
        let servers =
            |host: &Host| process::component_pids(&process::scan(), &host.processes(&clients), NodeProcess::Postgres);
        for supervisor in &self.supervisors {
            supervisor.disable_restarts();
            process::send_signal(supervisor.daemon_state().pid, Signal::SIGKILL);
        }
        for host in &self.network.hosts {
            process::send_signal(servers(host), Signal::SIGQUIT);
        }
        let deadline = boot_now() + Duration::from_secs(3);
        while self.network.hosts.iter().any(|host| !servers(host).is_empty()) && boot_now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ring_partitions;

    #[test]
    fn ring_partitions_each_non_adjacent_pair_once() {
        let told = |ring: &[&str], hosts: &[&str]| {
            let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
            let parted = ring_partitions(ring, &hosts);
            parted.into_iter().map(|(host, others)| format!("{host}:{}", others.join(","))).collect::<Vec<_>>()
        };
        let ring = ["n1", "n2", "n3", "n4", "n5"];
        assert_eq!(told(&ring, &ring), ["n1:n3,n4", "n2:n4,n5", "n3:n5"]);
        assert_eq!(told(&ring, &["n4"]), ["n4:n1,n2"]);
        assert_eq!(told(&ring[..4], &ring[..4]), ["n1:n3", "n2:n4"]);
        assert!(told(&ring[..3], &ring[..3]).is_empty());
    }
}
