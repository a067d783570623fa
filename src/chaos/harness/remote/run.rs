//! Runs a chaos schedule against an operator's existing cluster, on the machines of an inventory, with the same checks
//! as a local `hasup chaos run`.
//!
//! Steps are skipped and reported if they would delete the operator's data, need a client on each host, or depend on
//! the local testbed's mechanisms.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, IsTerminal, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use hasup_base::sys::clock::boot_now;
use hasup_base::types::BootTime;
use hasup_chaos_schedule::kinds::ScheduleStepKind;
use hasup_chaos_schedule::{AddressingMode, ChaosFault, FaultTarget, PacketDirection, Schedule, ScheduleStep};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};

use super::agent;
use super::agent::{AgentResult, run_shell};
use super::client::LiveClusterTestClient;
use super::inventory::{Inventory, InventoryMachine};
use super::operator::{CommandDeclinedError, HasupCommandRunner, require_database};
use crate::checkers::evidence::FaultEvidence;
use crate::checkers::{
    RowKeys, expected_writes, kept_rows, lost_rows, one_active_endpoint, one_writer, recovered, same_rows, unmoved,
};
use crate::journal::{Journal, NextSteps, RequestInterval, WriteOutcome};
use crate::report::run_verdict::{
    ClientThroughput, RunVerdict, RunVerdictInput, SkippedStep, Throughput, assess_run, fault_free_intervals,
};
use crate::report::timeline::RunTimeline;
use crate::report::{FaultRecord, PassedOverStep, RunRecord, RunReport};
use crate::run::{RunPlan, create_work_dir, discard_work_dir, print_progress, save_report_or_remove_dir};
use crate::status::ObservedStatus;
use crate::testbed::cluster_setup::HEALTHY_TIMEOUT;
use crate::testbed::{SCHEDULE_START_MESSAGE, ScheduleClock, describe_switchover};
use crate::{fractional_millis, whole_millis};

/// The time for which the client writes undisturbed before the first fault and after the last.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// The time after the end of the schedule at which each machine undoes its faults by itself, in case the harness has
/// died.
const FAULT_EXPIRY_MARGIN: Duration = Duration::from_secs(30);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(70);

/// A chaos run against an existing cluster: its machines, the client, and the faults injected so far.
pub(crate) struct InventoryChaosRun {
    operator: HasupCommandRunner,
    machines: BTreeMap<String, InventoryMachine>,
    guest: LiveClusterTestClient,
    ports: Vec<String>,
    lease_ms: u64,
    began: ScheduleClock,
    /// The time at which faults expire by themselves.
    fault_expiry: BootTime,
    inflicted: Vec<AppliedStep>,
    passed_over: Vec<PassedOverStep>,
    skipped: Vec<SkippedStep>,
    down: BTreeSet<String>,
    last: Option<String>,
    healed: Option<BootTime>,
    /// Whether all faults have been undone.
    is_healed: bool,
    recovered: Option<Result<BootTime, String>>,
}

/// A schedule step that was applied to a node, with its timing and measured effect.
struct AppliedStep {
    step: ScheduleStep,
    on: String,
    other: Option<String>,
    at: BootTime,
    until: Option<BootTime>,
    is_open: bool,
    proof: FaultEvidence,
}

/// Requires the operator to confirm the target cluster, by `named` or by typing its name on a terminal.
///
/// # Errors
/// [`CommandDeclinedError::Refused`] if the name is missing or does not match.
pub(crate) fn confirm_target_cluster(inventory: &Inventory, named: Option<&str>) -> anyhow::Result<()> {
    let cluster = &inventory.cluster;
    let typed = match named {
        Some(named) => named.to_owned(),
        None if std::io::stdin().is_terminal() => {
            let question = format!("This disrupts the cluster {cluster} and its users. Type its name to continue: ");
            // Ask on standard error, because standard output may be reserved for JSON.
            let _ = std::io::stderr().write_all(question.as_bytes());
            let mut line = String::new();
            std::io::stdin().lock().read_line(&mut line).context("read the answer")?;
            line.trim().to_owned()
        }
        None => String::new(),
    };
    if typed == *cluster {
        return Ok(());
    }
    bail!(CommandDeclinedError::Refused(format!(
        "this disrupts the cluster {cluster} and was not confirmed. Nothing was done. Use `--cluster {cluster}` to \
         confirm"
    )))
}

/// Checks that the schedule has no setup statement that cannot be applied to an existing cluster.
///
/// # Errors
/// [`CommandDeclinedError::Usage`] naming that statement.
pub(crate) fn check_schedule_fits_existing_cluster(schedule: &Schedule) -> Result<(), CommandDeclinedError> {
    let statement = match schedule {
        Schedule { options, .. } if !options.is_empty() => "option",
        Schedule { form, .. } if !form.is_empty() => "form",
        Schedule { layout, .. } if layout.zones.is_some() => "zones",
        Schedule { layout, .. } if layout.replicas > 0 => "replicas",
        Schedule { addresses: AddressingMode::Ipv6 | AddressingMode::Names | AddressingMode::Translated, .. } => {
            "addresses"
        }
        Schedule { no_postgres: true, .. } => "no-postgres",
        Schedule { consul: true, .. } => "consul",
        Schedule { features, .. } if !features.is_empty() => "features",
        Schedule { disks: true, .. } => "disks",
        Schedule { pace: Some(_), .. } => "pace",
        Schedule { aside: Some(_), .. } => "aside",
        Schedule { rewound: true, .. } => "rewound",
        _ => return Ok(()),
    };
    Err(CommandDeclinedError::Usage(format!(
        "`{statement}` applies only to a cluster that the run creates, and this cluster already exists. Nothing was \
         done. Remove the statement"
    )))
}

/// Runs the schedule of `plan` against the cluster of `inventory`, checks the results, and stores the report as a local
/// run does.
///
/// # Errors
/// [`CommandDeclinedError`] if nothing was done. Also fails if the run could not be evaluated or the report could not
/// be written.
pub(crate) async fn execute(plan: RunPlan, inventory: Inventory) -> anyhow::Result<RunRecord> {
    let RunPlan { schedule, json, .. } = plan;
    let (dir, keep) = create_work_dir(plan.report.as_deref())?;
    let started = Instant::now();
    let tell = move |line: &str| print_progress(json, &format!("{:7.1} s  {line}", started.elapsed().as_secs_f64()));
    let mut interrupted = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    let mut terminated = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut fleet = match InventoryChaosRun::connect(inventory, &dir).await {
        Ok(fleet) => fleet,
        Err(error) => {
            // Nothing was done, so there is nothing to report.
            discard_work_dir(&dir, keep);
            return Err(error);
        }
    };
    let result = tokio::select! {
        result = fleet.run_schedule(&schedule, &plan.allow_skip, &tell) => result,
        _ = interrupted.recv() => Err(anyhow::anyhow!("interrupted")),
        _ = terminated.recv() => Err(anyhow::anyhow!("interrupted")),
    };
    let (report, timeline) = fleet.finish(result, &schedule, &tell).await;
    let record = RunRecord {
        report,
        seed: plan.seed,
        duration_ms: plan.duration.map(whole_millis),
        hosts: u8::try_from(fleet.machines.len()).unwrap_or(u8::MAX),
        allow_skip: plan.allow_skip,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        schedule: schedule.to_string(),
        upgrade_to: None,
        application: plan.application,
        on_running_cluster: true,
        timeline,
    };
    save_report_or_remove_dir(&record, &dir, keep, &tell)?;
    Ok(record)
}

impl InventoryChaosRun {
    /// Connects to the cluster of `inventory`, which must be healthy. If this fails, the cluster is unchanged. The
    /// client keeps its files in `dir`.
    pub(crate) async fn connect(inventory: Inventory, dir: &Path) -> anyhow::Result<Self> {
        let operator = HasupCommandRunner::new(inventory.connection_flags())?;
        let view = operator.status().await?;
        require_database(&view)?;
        inventory.check_matches_cluster(&view)?;
        if let Some(missing) = view.health_problem(view.nodes.len()) {
            bail!(CommandDeclinedError::Refused(format!(
                "the cluster is not whole before the first fault: {missing}. Nothing was done"
            )));
        }
        let told = operator.dsn(inventory.dsn_file.as_deref()).await?;
        let guest = LiveClusterTestClient::new(&view, &told, dir)?;
        guest.check_drill_schema_available(view.active.as_deref().unwrap_or_default()).await?;
        Ok(Self {
            ports: view.ports().iter().map(u16::to_string).collect(),
            lease_ms: view.cluster.lease_ms.unwrap_or_default(),
            operator,
            machines: inventory.nodes,
            guest,
            began: ScheduleClock::default(),
            fault_expiry: BootTime::default(),
            inflicted: Vec::new(),
            passed_over: Vec::new(),
            skipped: Vec::new(),
            down: BTreeSet::new(),
            last: None,
            healed: None,
            is_healed: false,
            recovered: None,
        })
    }

    /// Runs the schedule, heals all faults and waits until the cluster is healthy.
    ///
    /// # Errors
    /// Fails if the run could not be completed. A cluster that does not recover is not an error.
    pub(crate) async fn run_schedule(
        &mut self,
        schedule: &Schedule,
        allowed: &[ScheduleStepKind],
        tell: &(dyn Fn(&str) + Sync),
    ) -> anyhow::Result<()> {
        let active = self.operator.status().await?.active.context("no node is active")?;
        self.guest.start(&active).await?;
        sleep(SETTLE_TIME).await;
        let mut begin = Instant::now();
        self.began = ScheduleClock::now();
        tell(SCHEDULE_START_MESSAGE);
        self.fault_expiry = self.began.start.boot + schedule.end + FAULT_EXPIRY_MARGIN;
        for step in &schedule.steps {
            let due = begin + step.at;
            sleep_until(due).await;
            let kind = step.fault.kind();
            if let Some(why) = self.unsupported_reason(&step.fault) {
                tell(&format!("skipped: {step}: {why}"));
                self.skipped.push(SkippedStep { step: step.to_string(), kind, why, allowed: allowed.contains(&kind) });
                continue;
            }
            let victims = self.victims(&step.target).await;
            // Finding the active node can be slow in a disrupted cluster. Shift later steps to keep their spacing.
            begin += due.elapsed();
            self.began.delays.push((step.at, due.elapsed()));
            let began = Instant::now();
            let done = match victims {
                Ok(victims) => self.inject_step(step, victims, tell).await,
                Err(why) => Err(why),
            };
            // Also shift them by the time that the step itself took.
            begin += began.elapsed();
            self.began.delays.push((step.at + Duration::from_nanos(1), began.elapsed()));
            match done {
                Err(why) if schedule.lenient => {
                    let why = format!("{why:#}");
                    tell(&format!("passed over: {step}: {why}"));
                    self.passed_over.push(PassedOverStep { step: step.to_string(), on: None, why });
                }
                done => done.with_context(|| step.to_string())?,
            }
        }
        sleep_until(begin + schedule.end).await;
        tell("the faults are over: healing everything");
        self.heal_all().await?;
        self.recovered = Some(self.wait_for_recovery(tell).await?);
        Ok(())
    }

    /// Returns why `fault` cannot be injected into this cluster, or `None` if it can.
    fn unsupported_reason(&self, fault: &ChaosFault) -> Option<String> {
        let without = |has: fn(&InventoryMachine) -> bool| {
            self.machines.iter().find(|(_, machine)| !has(machine)).map(|(name, _)| name)
        };
        match fault {
            ChaosFault::Remove | ChaosFault::Join | ChaosFault::Recover | ChaosFault::Rejoin => {
                Some("it would delete the data of a node that the run did not create".to_owned())
            }
            ChaosFault::Insert(_) | ChaosFault::Cancel => Some("the run has no client on a node's machine".to_owned()),
            ChaosFault::Split(_)
            | ChaosFault::Ring
            | ChaosFault::Clients
            | ChaosFault::Wire(_)
            | ChaosFault::Restart
            | ChaosFault::Stop
            | ChaosFault::Upgrade
            | ChaosFault::Expire
            | ChaosFault::Readdress
            | ChaosFault::Agent(_)
            | ChaosFault::Disk(_)
            | ChaosFault::Starve(_)
            | ChaosFault::Squeeze(_)
            | ChaosFault::Connections(_)
            | ChaosFault::Clock(_)
            | ChaosFault::Break(_)
            | ChaosFault::Feature(_)
            | ChaosFault::Drift(_) => Some("it is only supported on hosts that the run creates".to_owned()),
            ChaosFault::Crash | ChaosFault::Boot => without(|machine| machine.power_off.is_some())
                .map(|name| format!("the inventory has no power_off and power_on for {name}")),
            ChaosFault::Switchover | ChaosFault::Mark(_) => None,
            ChaosFault::Cut
            | ChaosFault::Heal
            | ChaosFault::Oneway(_)
            | ChaosFault::Loss(_)
            | ChaosFault::Part(_)
            | ChaosFault::Pause
            | ChaosFault::Resume
            | ChaosFault::Kill(_) => {
                without(|machine| machine.run.is_some()).map(|name| format!("the inventory has no `run` for {name}"))
            }
        }
    }

    async fn victims(&self, victim: &FaultTarget) -> anyhow::Result<Vec<String>> {
        let view = match victim {
            FaultTarget::Active | FaultTarget::Leader | FaultTarget::Standby | FaultTarget::Standbys => {
                self.operator.status().await.unwrap_or_default()
            }
            // Avoid the status request, which a frozen node would block.
            FaultTarget::Last
            | FaultTarget::Down
            | FaultTarget::All
            | FaultTarget::Host(_)
            | FaultTarget::ZoneOf(_) => ObservedStatus::default(),
        };
        let standbys = || {
            let up = |name: &&String| !self.down.contains(*name) && Some(*name) != view.active.as_ref();
            self.machines.keys().filter(up).cloned().collect::<Vec<_>>()
        };
        let found = match victim {
            FaultTarget::Active => view.active.clone().into_iter().collect(),
            FaultTarget::Leader => view.raft_leader.clone().into_iter().collect(),
            FaultTarget::Last => self.last.clone().into_iter().collect(),
            FaultTarget::Standby => standbys().into_iter().take(1).collect(),
            FaultTarget::Standbys => standbys(),
            FaultTarget::Down => self.down.iter().cloned().collect(),
            FaultTarget::All => self.machines.keys().cloned().collect(),
            FaultTarget::Host(name) => vec![name.clone()],
            FaultTarget::ZoneOf(_) => bail!("`{victim}` applies only to a cluster that the run creates"),
        };
        if found.is_empty() && *victim != FaultTarget::Down { bail!("nobody is {victim} now") } else { Ok(found) }
    }

    async fn other_victim(&self, victim: &FaultTarget, than: &str) -> anyhow::Result<Option<String>> {
        Ok(self.victims(victim).await?.into_iter().find(|name| name != than))
    }

    async fn inject_step(
        &mut self,
        step: &ScheduleStep,
        victims: Vec<String>,
        tell: &(dyn Fn(&str) + Sync),
    ) -> anyhow::Result<()> {
        for name in victims {
            let other = match &step.fault {
                // `standby` means the first standby, so the second host must be picked from all of them.
                ChaosFault::Part(FaultTarget::Standby) => self.other_victim(&FaultTarget::Standbys, &name).await?,
                ChaosFault::Part(other) => self.other_victim(other, &name).await?,
                _ => None,
            };
            let is_switchover = step.fault == ChaosFault::Switchover;
            tell(&if is_switchover { step.to_string() } else { format!("{step}: {name}") });
            let before = if is_switchover { self.operator.status().await.unwrap_or_default().active } else { None };
            let at = boot_now();
            let proof = self.apply_to_node(step, &name, other.as_deref()).await.with_context(|| name.clone())?;
            if is_switchover {
                let now = self.operator.status().await.unwrap_or_default().active;
                tell(&describe_switchover(before.as_deref(), now.as_deref()));
            }
            let is_open = step.fault.kind().spec().undone_by.is_some();
            self.inflicted.push(AppliedStep {
                step: step.clone(),
                on: name.clone(),
                other,
                at,
                until: None,
                is_open,
                proof,
            });
            self.last = Some(name);
        }
        Ok(())
    }

    /// Applies a step to a node. If the step undoes a fault, that fault is measured first.
    async fn apply_to_node(
        &mut self,
        step: &ScheduleStep,
        name: &str,
        other: Option<&str>,
    ) -> anyhow::Result<FaultEvidence> {
        let machine = self.machines.get(name).with_context(|| format!("the inventory does not name {name}"))?.clone();
        let seconds = self.fault_expiry.since(boot_now()).as_secs().max(1);
        let cut = |more: &str| format!("cut --ports {} --seconds {seconds}{more}", self.ports.join(","));
        let rules = match &step.fault {
            ChaosFault::Cut => Some(cut("")),
            ChaosFault::Oneway(PacketDirection::In) => Some(cut(" --only in")),
            ChaosFault::Oneway(PacketDirection::Out) => Some(cut(" --only out")),
            ChaosFault::Loss(percent) => Some(cut(&format!(" --percent {percent}"))),
            ChaosFault::Part(_) => {
                let view = self.operator.status().await?;
                let other = other.context("no other node to partition from")?;
                let node =
                    view.nodes.iter().find(|node| node.name == other).with_context(|| format!("no node {other}"))?;
                let (host, _) = node.address.rsplit_once(':').context("its address has no port")?;
                Some(cut(&format!(" --peer {}", host.trim_matches(['[', ']']))))
            }
            _ => None,
        };
        if let Some(rules) = rules {
            // One packet filter rule at a time, as on the local testbed.
            self.end_faults(name, ScheduleStepKind::Heal).await?;
            agent::invoke(&machine, &rules).await?;
            return Ok(AgentResult::default().to_packet_drop_evidence());
        }
        Ok(match &step.fault {
            ChaosFault::Crash => {
                let processes_before = agent::invoke(&machine, "look").await.map_or(0, |done| done.pids.len());
                // Record this first, so that power is restored even if the run ends during the power-off.
                self.down.insert(name.to_owned());
                run_shell(machine.power_off.as_deref().context("no power_off")?).await?;
                let answers = agent::is_responsive(&machine).await;
                FaultEvidence::Power {
                    processes_before,
                    processes_after: usize::from(answers),
                    carrier: answers,
                    answers: 0,
                }
            }
            ChaosFault::Boot => {
                self.end_faults(name, ScheduleStepKind::Boot).await?;
                run_shell(machine.power_on.as_deref().context("no power_on")?).await?;
                self.down.remove(name);
                // This is filled in once the cluster is healthy, because a machine takes time to boot.
                FaultEvidence::Boot { carrier: false, starts: 0 }
            }
            ChaosFault::Heal => {
                self.end_faults(name, ScheduleStepKind::Heal).await?;
                FaultEvidence::Healed { carrier: true, rules: 0, has_power: !self.down.contains(name) }
            }
            ChaosFault::Pause => agent::invoke(&machine, &format!("pause --seconds {seconds}"))
                .await?
                .to_freeze_evidence(None, Duration::ZERO),
            ChaosFault::Resume => {
                self.end_faults(name, ScheduleStepKind::Resume).await?;
                // A second `resume` reports whether the processes were still frozen before it.
                FaultEvidence::Thawed { frozen: agent::invoke(&machine, "resume").await?.frozen }
            }
            ChaosFault::Kill(part) => agent::invoke(&machine, &format!("kill {part}")).await?.into_kill_evidence(),
            ChaosFault::Switchover => {
                let to = matches!(step.target, FaultTarget::Host(_)).then_some(["--to", name]);
                let words: Vec<&str> = std::iter::once("switchover").chain(to.into_iter().flatten()).collect();
                self.operator.run_command(&words, COMMAND_TIMEOUT).await?;
                FaultEvidence::Moved { writer_before: None, writer_after: None }
            }
            ChaosFault::Mark(is_set) => {
                self.end_faults(name, ScheduleStepKind::Unmark).await?;
                self.operator
                    .run_command(&["nodes", "set", name, &format!("nofailover={is_set}")], COMMAND_TIMEOUT)
                    .await?;
                let view = self.operator.status().await?;
                let node = view.nodes.iter().find(|node| node.name == name);
                FaultEvidence::Said { by: view.me.clone(), nofailover: node.and_then(|node| node.nofailover) }
            }
            fault => bail!("`{}` cannot be applied to a cluster that the run did not create", fault.kind()),
        })
    }

    /// Ends the faults on a node that `undo` reverses, and completes their measurements.
    async fn end_faults(&mut self, name: &str, undo: ScheduleStepKind) -> anyhow::Result<()> {
        let machine = self.machines.get(name).with_context(|| format!("the inventory does not name {name}"))?;
        for open in self.inflicted.iter_mut().filter(|it| it.is_open && it.on == name) {
            if open.step.fault.kind().spec().undone_by != Some(undo) {
                continue;
            }
            let now = boot_now();
            match undo {
                ScheduleStepKind::Heal => open.proof = agent::invoke(machine, "heal").await?.to_packet_drop_evidence(),
                ScheduleStepKind::Resume => {
                    let done = agent::invoke(machine, "resume").await?;
                    open.proof = done.to_freeze_evidence(Some(&open.proof), now.since(open.at));
                }
                _ => {}
            }
            (open.is_open, open.until) = (false, Some(now));
        }
        Ok(())
    }

    /// Undoes all faults that are still in effect. A repeated call retries those that failed.
    pub(crate) async fn heal_all(&mut self) -> anyhow::Result<()> {
        self.healed.get_or_insert_with(boot_now);
        let open: Vec<(String, ScheduleStepKind)> = self
            .inflicted
            .iter()
            .filter(|it| it.is_open)
            .filter_map(|it| Some((it.on.clone(), it.step.fault.kind().spec().undone_by?)))
            .collect();
        let mut problems = Vec::new();
        for (name, undo) in open {
            let mut healed = self.end_faults(&name, undo).await;
            if undo == ScheduleStepKind::Unmark {
                let told =
                    self.operator.run_command(&["nodes", "set", &name, "nofailover=false"], COMMAND_TIMEOUT).await;
                healed = healed.and(told.map(drop).map_err(Into::into));
            }
            if let Err(problem) = healed {
                problems.push(format!("{name}: {problem:#}"));
            }
        }
        for name in self.down.clone() {
            let on = self.machines.get(&name).and_then(|machine| machine.power_on.clone()).unwrap_or_default();
            match run_shell(&on).await {
                Ok(_) => drop(self.down.remove(&name)),
                Err(problem) => problems.push(format!("{name} has no power; power it on manually: {problem:#}")),
            }
        }
        if !problems.is_empty() {
            bail!("not everything could be healed: {}", problems.join("; "));
        }
        self.is_healed = true;
        Ok(())
    }

    async fn wait_for_recovery(&mut self, tell: &(dyn Fn(&str) + Sync)) -> anyhow::Result<Result<BootTime, String>> {
        let deadline = Instant::now() + HEALTHY_TIMEOUT;
        loop {
            let missing = match self.operator.status().await {
                Ok(view) => view.health_problem(self.machines.len()),
                Err(error) => Some(format!("{error:#}")),
            };
            match missing {
                None => break,
                Some(missing) if Instant::now() > deadline => {
                    return Ok(Err(format!("after the last fault, {missing}")));
                }
                Some(_) => sleep(Duration::from_millis(500)).await,
            }
        }
        tell("the cluster is whole again");
        let whole = boot_now();
        for inflicted in self.inflicted.iter_mut().filter(|it| it.step.fault == ChaosFault::Boot) {
            let seen =
                agent::invoke(self.machines.get(&inflicted.on).context("a node without a machine")?, "look").await?;
            inflicted.proof = FaultEvidence::Boot { carrier: true, starts: seen.pids.len() as u64 };
        }
        sleep(SETTLE_TIME).await;
        let is_back = self.guest.wait_for_acknowledged_write(whole, HEALTHY_TIMEOUT).await?;
        Ok(if is_back { Ok(whole) } else { Err("after the last fault, no row was acknowledged".to_owned()) })
    }

    /// Stops the client, removes its rows and computes the verdict. An aborted run is checked with the data available,
    /// and is never `ok`.
    pub(crate) async fn finish(
        &mut self,
        result: anyhow::Result<()>,
        schedule: &Schedule,
        tell: &(dyn Fn(&str) + Sync),
    ) -> (RunReport, RunTimeline) {
        let mut error = result.err().map(|error| format!("{error:#}"));
        if !self.is_healed
            && let Err(problem) = self.heal_all().await
        {
            error = Some(format!("{}; {problem:#}", error.unwrap_or_default()));
        }
        self.guest.stop().await;
        let journals =
            self.guest.read_writer_journal().and_then(|written| Ok((written, self.guest.read_merged_journal()?)));
        let (written, all) = journals.unwrap_or_else(|problem| {
            error.get_or_insert(format!("{problem:#}"));
            (Journal::default(), Journal::default())
        });
        let is_whole = error.is_none() && matches!(self.recovered, Some(Ok(_)));
        let tables = self.read_and_remove_rows(is_whole).await.unwrap_or_else(|problem| {
            error.get_or_insert(format!("{problem:#}"));
            BTreeMap::new()
        });
        let mut verdicts = vec![one_writer(&all), one_active_endpoint(&all)];
        if let Some(outcome) = &self.recovered {
            verdicts.push(recovered(self.machines.len(), outcome.as_ref().err()));
        }
        if !schedule.expectations.is_empty() && error.is_none() {
            let place = |at: Duration| self.began.to_boot_time(at);
            let spans = schedule.expectations.iter();
            let spans =
                spans.map(|it| (RequestInterval { sent: place(it.from), answered: place(it.until) }, it.expects));
            verdicts.push(expected_writes(&written, &spans.collect::<Vec<_>>()));
        }
        if schedule.unmoved {
            verdicts.push(unmoved(&all));
        }
        if is_whole {
            verdicts.push(if schedule.lossy { same_rows } else { kept_rows }(&written, &tables));
        }
        let faults = self.fault_records(&all, &written);
        let told: Vec<_> = faults.iter().map(|it| (format!("{}: {}", it.step, it.on), it.why_not.clone())).collect();
        let work = self.measure_throughput(&written);
        let judgement = assess_run(&RunVerdictInput {
            verdicts: &verdicts,
            faults: &told,
            has_steps: !schedule.steps.is_empty(),
            skipped: &self.skipped,
            throughput: &work,
            application_failure: None,
            error: error.as_deref(),
        });
        tell(&format!("verdict: {}", judgement.verdict.as_str()));
        judgement.why.iter().for_each(|why| tell(&format!("  {why}")));
        let since = whole_millis(self.began.start.wall);
        let mut history = self.operator.history().await;
        history.retain(|event| event.at_ms >= since);
        let gap = written.longest_write_gap(BootTime(0), BootTime(u64::MAX));
        let report = RunReport {
            no_database: false,
            consul: None,
            ok: judgement.verdict == RunVerdict::Ok,
            judgement,
            lease_ms: self.lease_ms,
            acknowledged: written.count(WriteOutcome::Ok, BootTime(0)),
            failed: written.count(WriteOutcome::Failed, BootTime(0)),
            unknown: written.count(WriteOutcome::Unknown, BootTime(0)),
            lost: lost_rows(&written, &tables).len(),
            rebuilds: history
                .iter()
                .filter(|event| event.kind == "rebuilt")
                .map(|event| event.why.step.clone())
                .collect(),
            longest_gap_ms: gap.map(|gap| fractional_millis(gap.length())),
            write_gaps: None,
            not_judged: Vec::new(),
            client_ms: gap.map(|gap| fractional_millis(gap.client)),
            work: work.first().and_then(|writer| writer.work),
            clients: work,
            double_active_ms: None,
            outside: None,
            faults,
            passed_over: std::mem::take(&mut self.passed_over),
            skipped: std::mem::take(&mut self.skipped),
            verdicts,
            error,
        };
        (report, RunTimeline::build(self.began.start, &all, &written, &history))
    }

    /// Reads the test rows on every node if the cluster is healthy (`is_whole`), and drops their schema in either case.
    async fn read_and_remove_rows(&self, is_whole: bool) -> anyhow::Result<BTreeMap<String, RowKeys>> {
        let view: ObservedStatus = self.operator.status().await?;
        let active = view.active.context("no node is active, so the rows of the run are left behind")?;
        let tables = if is_whole {
            self.guest.read_rows(&self.guest.nodes(), &active, HEALTHY_TIMEOUT).await
        } else {
            Ok(BTreeMap::new())
        };
        self.guest.clean_up(&active).await?;
        tables
    }

    /// Completes each fault's measurement with the client's observations, and determines whether the fault took effect.
    fn fault_records(&self, all: &Journal, written: &Journal) -> Vec<FaultRecord> {
        let record = |(index, inflicted): (usize, &AppliedStep)| {
            let later = self.inflicted[index + 1..].iter();
            let steps = NextSteps::of(later.map(|it| (it.at, !it.step.fault.kind().undoes_fault())));
            let (mut proof, next) = (inflicted.proof.clone(), steps.step);
            match &mut proof {
                FaultEvidence::Moved { writer_before, writer_after } => {
                    (*writer_before, *writer_after) = written.writers_around(inflicted.at, steps, None);
                }
                FaultEvidence::Power { answers, .. } | FaultEvidence::Frozen { answers, .. } => {
                    // A request sent just before a fault ends may get its response afterwards.
                    let (from, until) = (inflicted.at + SETTLE_TIME, inflicted.until.unwrap_or(next));
                    let within = |span: &RequestInterval| span.sent >= from && span.answered <= until;
                    let answered = all.polls.iter().filter(|poll| poll.node == inflicted.on && poll.status.is_some());
                    *answers = answered.filter(|poll| within(&poll.span)).count();
                }
                _ => {}
            }
            let why_not = super::agent::verify_fault_took_effect(&inflicted.step.fault, &proof).err();
            let ms = |at: BootTime| whole_millis(at.since(self.began.start.boot));
            FaultRecord {
                at_ms: ms(inflicted.at),
                until_ms: inflicted.until.map(ms),
                kind: inflicted.step.fault.kind(),
                on: inflicted.on.clone(),
                others: inflicted.other.iter().cloned().collect(),
                step: inflicted.step.to_string(),
                proof,
                bit: why_not.is_none(),
                why_not,
                at_ns: inflicted.at.0,
                write_gap_ms: written.longest_write_gap(inflicted.at, next).map(|gap| fractional_millis(gap.length())),
            }
        };
        self.inflicted.iter().enumerate().map(record).collect()
    }

    /// Measures the client's throughput before the first fault and in fault-free intervals.
    fn measure_throughput(&self, written: &Journal) -> Vec<ClientThroughput> {
        let first = self.inflicted.first().map_or(self.began.start.boot, |first| first.at);
        let end = written.rows.last().map_or(first, |row| row.span.answered);
        let settle = Duration::from_millis(self.lease_ms * 2) + SETTLE_TIME;
        let whole = self.recovered.as_ref().and_then(|outcome| outcome.as_ref().ok()).copied();
        let in_force: Vec<_> = self.inflicted.iter().map(|it| (it.at, it.until)).collect();
        let mut calm = fault_free_intervals(first, self.healed.unwrap_or(end), &in_force, settle);
        calm.extend(whole.map(|at| (at, end)).filter(|(at, end)| at < end));
        let answers: Vec<BootTime> = written.acknowledged().map(|row| row.span.answered).collect();
        vec![ClientThroughput { client: "w0", work: Throughput::measure(&answers, first, &calm) }]
    }
}
