//! Runs the schedule files of `hasup chaos run` in the simulator, with the same parser and language but in virtual
//! time.
//!
//! The file specifies the faults, their targets and their times; a seed decides delays and ordering. A host holds one
//! node at a time: a host that is removed and joins again becomes a new node, as on real hosts. Even seeds have no
//! extreme delays, and only they must satisfy `writes` and `rewound`. All seeds must satisfy `silent` and every
//! invariant.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use hasup_base::mutation::Mutations;
use hasup_base::types::{Generation, NodeId};
use hasup_chaos_schedule::{
    AddressingMode, ChaosFault as Asked, DiskFault, ExpectedWrites, FaultTarget, NodeProcess, Schedule as File,
    ScheduleStep,
};
use hasup_ha::condition::NodeCondition;
use hasup_ha::options;
use hasup_ha::record::{ClusterOptions, MemberKind};

use crate::clock::MAX_TOLERATED_DRIFT_PPM;
use crate::event::Repair;
use crate::faults::{Fault, NEVER, NodeSelector, PartitionDirection, Schedule};
use crate::handlers;
use crate::handlers::control;
use crate::handlers::epochs;
use crate::handlers::faults;
use crate::hosts::{self, RoleHosts, SimHost};
use crate::invariants::{self, i10_writes_resume};
use crate::node::to_virtual_time;
use crate::parallel::find_lowest_seed;
use crate::rng::{MS, SECOND, Time};
use crate::run::RunOutcome;
use crate::world::World;

/// Timeout in virtual time for a new cluster to become healthy, or for a removal or recovery to finish.
const STEP_TIMEOUT: Time = 60 * SECOND;
/// The number of commits that a client cancels in one `cancel` step.
const CANCELLED_COMMITS: u64 = 50;
/// The memory limit in bytes below which a node's PostgreSQL is killed.
const MIN_MEMORY_BYTES: u64 = 100 << 20;
/// The virtual time between the last repair and the final checks of a run.
pub const SETTLE_TIME: Time = 28 * SECOND;

/// The state of one simulated run of a schedule file: its hosts in name order, and the world that models them.
struct ScheduleFileRun<'a> {
    file: &'a File,
    world: World,
    hosts: Vec<SimHost>,
    /// The index of the simulated node that the next joining host gets.
    next: usize,
    last: Option<usize>,
    /// The virtual time that corresponds to time 0 in the file.
    began: Time,
    /// The generation in which the primary was promoted, as of `began`.
    promoted_generation: Option<Generation>,
}

/// Returns whether the simulator can model `fault`. Other faults are skipped and reported.
fn is_modelled(fault: &Asked) -> bool {
    match fault {
        Asked::Crash
        | Asked::Boot
        | Asked::Cut
        | Asked::Heal
        | Asked::Oneway(_)
        | Asked::Loss(_)
        | Asked::Part(_)
        | Asked::Split(_)
        | Asked::Wire(_)
        | Asked::Pause
        | Asked::Resume
        | Asked::Kill(_)
        | Asked::Switchover
        | Asked::Restart
        | Asked::Upgrade
        | Asked::Mark(_)
        | Asked::Insert(_)
        | Asked::Remove
        | Asked::Join
        | Asked::Stop
        | Asked::Ring
        | Asked::Disk(_)
        | Asked::Starve(_)
        | Asked::Clock(_)
        | Asked::Drift(_)
        | Asked::Cancel
        | Asked::Expire
        | Asked::Readdress
        | Asked::Squeeze(_)
        | Asked::Recover
        | Asked::Rejoin => true,
        // Simulated clients are local to their nodes, and their number is fixed.
        Asked::Clients | Asked::Connections(_) => false,
        Asked::Agent(_) => false,
        // Operators' commands, snapshots and backup targets exist only on real hosts.
        Asked::Feature(_) => false,
        // The simulator has obstacles, but none of the files and interfaces that these steps break.
        Asked::Break(_) => false,
    }
}

/// Returns a description of each statement in `file` that the simulator cannot model.
pub fn unmodelled_statements(file: &File) -> Vec<String> {
    // Name every field, so that a new statement must be either modelled or reported here.
    let File {
        steps,
        end: _,
        expectations: _,
        options: _,
        form: _,
        addresses,
        disks,
        // The models have few writers anyway.
        pace: _,
        lossy: _,
        aside,
        rewound: _,
        unmoved: _,
        lenient: _,
        no_postgres,
        consul,
        features,
        layout,
    } = file;
    let lacking = steps.iter().filter(|step| !is_modelled(&step.fault)).map(|step| step.fault.kind().spec().keyword);
    let lacking: BTreeSet<&str> = lacking.collect();
    let mut left_out: Vec<String> =
        lacking.iter().map(|word| format!("`{word}`: the simulator does not model it")).collect();
    if !features.is_empty() {
        left_out.push("`features`: the simulator does not model them".to_owned());
    }
    if layout.zones.is_some() || layout.replicas > 0 {
        left_out.push("`zones` and `replicas`: a schedule file is simulated without them".to_owned());
    }
    if *no_postgres {
        left_out.push("`no-postgres`: a schedule file is simulated with a database".to_owned());
    }
    if *consul {
        left_out.push("`consul`: the simulator does not model Consul's agents".to_owned());
    }
    if *disks {
        left_out.push("`disks`: a model's disk loses what was not synced anyway".to_owned());
    }
    match addresses {
        AddressingMode::Ipv4 => {}
        AddressingMode::Ipv6 | AddressingMode::Names | AddressingMode::Translated => {
            left_out.push("`addresses`: the models know each other by number".to_owned())
        }
    }
    if aside.is_some() {
        left_out.push("`aside`: the simulator does not model salvaged WAL".to_owned());
    }
    left_out
}

/// Runs the schedule `file` in the simulator, with randomness from `seed`.
pub fn play(seed: u64, file: &File, rules: Mutations, is_traced: bool) -> RunOutcome {
    let mut range = ScheduleFileRun::new(seed, file, rules, is_traced);
    if let Err(why) = range.play() {
        range.world.report_violation("schedule", why);
    }
    RunOutcome::from_world(seed, range.world)
}

impl<'a> ScheduleFileRun<'a> {
    fn new(seed: u64, file: &'a File, rules: Mutations, is_traced: bool) -> Self {
        let hosts = hosts::from_schedule(file);
        let members = hosts.iter().filter(|host| host.node.is_some()).count();
        let joins = file.steps.iter().filter(|step| step.fault == Asked::Join).map(|step| match step.target {
            FaultTarget::Active
            | FaultTarget::Standby
            | FaultTarget::Leader
            | FaultTarget::Last
            | FaultTarget::Host(_) => 1,
            FaultTarget::Standbys | FaultTarget::Down | FaultTarget::All | FaultTarget::ZoneOf(_) => hosts.len(),
        });
        let plan = Schedule {
            kinds: vec![MemberKind::Data; members + joins.sum::<usize>()],
            members,
            options: ClusterOptions::default(),
            has_database: true,
            allows_even_voters: false,
            priorities: Vec::new(),
            nofailover: None,
            zones: Default::default(),
            faults: Vec::new(),
            armed: Vec::new(),
            heal_at: NEVER,
            end: NEVER,
        };
        let changed = options::parse_option_changes(&file.start_options())
            .and_then(|changes| options::apply_option_changes(&plan.options, &changes));
        let (options, wrong) = match changed {
            Ok(options) => (options, None),
            Err(why) => (ClusterOptions::default(), Some(why.to_string())),
        };
        let mut world = World::new(&Schedule { options, ..plan }, rules, seed, is_traced);
        if let Some(why) = wrong {
            world.report_violation("schedule", why);
        }
        world.is_steady = seed.is_multiple_of(2);
        world.is_lossy = file.lossy;
        world.acknowledged_at = Some(Vec::new());
        Self { file, world, hosts, next: members, last: None, began: 0, promoted_generation: None }
    }

    /// Runs the file to its end. Returns an error if a step cannot be executed.
    fn play(&mut self) -> Result<(), String> {
        self.play_until(STEP_TIMEOUT, "the new cluster is not healthy", |range| {
            let (record, leader) = (&range.world.raft.newest().record, range.world.raft.leader);
            let active = record.as_ref().map(|(record, _)| range.world.index_of(record.node));
            let is_alone = range.world.raft.newest().members.len() < 3;
            i10_writes_resume::health_problem(&range.world).is_none()
                && (is_alone || leader.is_some_and(|node| active != Some(node)))
        })?;
        self.began = self.world.now;
        self.promoted_generation = self.promoted_generation();
        self.world.add_trace(|| "the schedule begins".to_owned());
        let file = self.file;
        for step in &file.steps {
            let end = self.world.now.max(self.began + to_virtual_time(step.at));
            handlers::run_until(&mut self.world, end);
            if self.world.violation.is_some() {
                return Ok(());
            }
            if !is_modelled(&step.fault) {
                self.world.add_trace(|| format!("skipped, because the simulator does not model it: {step}"));
                // `last` refers to this step's victim even though the step is skipped.
                self.last = self.victims(&step.target).ok().and_then(|hosts| hosts.last().copied()).or(self.last);
                continue;
            }
            if let Err(why) = self.apply_step(step) {
                if !file.lenient {
                    return Err(format!("{step}: {why}"));
                }
                self.world.add_trace(|| format!("skipped: {step}: {why}"));
            }
        }
        let end = self.world.now.max(self.began + to_virtual_time(file.end));
        handlers::run_until(&mut self.world, end);
        if self.world.violation.is_some() {
            return Ok(());
        }
        faults::heal(&mut self.world, Repair::All);
        let end = self.world.now + SETTLE_TIME;
        handlers::run_until(&mut self.world, end);
        self.check_expectations();
        Ok(())
    }

    /// Checks the final invariants and the file's expectations, unless the run has already violated a rule.
    fn check_expectations(&mut self) {
        if self.world.violation.is_some() {
            return;
        }
        invariants::on_run_end(&mut self.world);
        let acknowledged = self.world.acknowledged_at.take().unwrap_or_default();
        for stretch in &self.file.expectations {
            let (from, until) =
                (self.began + to_virtual_time(stretch.from), self.began + to_virtual_time(stretch.until));
            let first = acknowledged.iter().find(|at| (from..=until).contains(*at));
            let told = |at: Time| (at.saturating_sub(self.began)) as f64 / 1e9;
            let (from, until) = (told(from), told(until));
            match first {
                Some(at) if stretch.expects == ExpectedWrites::Silent => {
                    let what =
                        format!("a write was acknowledged at {:.3} s, between {from} s and {until} s", told(*at));
                    self.world.report_violation("silent", what);
                }
                None if stretch.expects != ExpectedWrites::Silent && self.world.is_steady => {
                    self.world
                        .report_violation("writes", format!("none was acknowledged between {from} s and {until} s"));
                }
                Some(_) | None => {}
            }
        }
        if self.file.unmoved && self.world.is_steady && self.promoted_generation() != self.promoted_generation {
            self.world.report_violation(
                "unmoved",
                format!("{:?} became {:?}", self.promoted_generation, self.promoted_generation()),
            );
        }
        let rebuilt = self.world.rebuilt;
        if self.file.rewound && self.world.is_steady && (rebuilt.rewinds == 0 || rebuilt.copies > 0) {
            self.world.report_violation("rewound", format!("{rebuilt:?}"));
        }
    }

    /// Advances the simulation until `condition` holds. Fails with `what` after `within`.
    fn play_until(&mut self, within: Time, what: &str, condition: impl Fn(&Self) -> bool) -> Result<(), String> {
        let end = self.world.now + within;
        while !condition(self) {
            if self.world.violation.is_some() {
                return Ok(());
            }
            if self.world.now > end {
                return Err(format!("{what} within {} s", within / SECOND));
            }
            let next_check = self.world.now + 20 * MS;
            handlers::run_until(&mut self.world, next_check);
        }
        Ok(())
    }

    /// Applies `step` to every host that it targets.
    fn apply_step(&mut self, step: &ScheduleStep) -> Result<(), String> {
        if step.target == FaultTarget::Leader {
            // On real hosts, the harness also waits for a leader.
            self.play_until(2 * SECOND, "nobody leads", |range| range.leader().is_some())?;
        }
        let victims = self.victims(&step.target)?;
        let names: Vec<&str> = victims.iter().map(|host| self.hosts[*host].name).collect();
        self.world.add_trace(|| format!("{step}: {}", names.join(", ")));
        for host in victims {
            self.apply_to_host(step, host)?;
            self.last = Some(host);
        }
        Ok(())
    }

    fn host_of(&self, node: usize) -> Option<usize> {
        self.hosts.iter().position(|host| host.node == Some(node))
    }

    fn active(&self) -> Option<usize> {
        let (record, _) = self.world.raft.newest().record.as_ref()?;
        self.host_of(self.world.index_of(record.node))
    }

    /// Returns the generation in which the current primary was promoted.
    fn promoted_generation(&self) -> Option<Generation> {
        self.world.raft.newest().record.as_ref().map(|(record, _)| record.promoted)
    }

    fn leader(&self) -> Option<usize> {
        let leader = self.world.raft.leader.filter(|leader| self.world.reaches_majority(*leader));
        leader.and_then(|leader| self.host_of(leader))
    }

    /// Returns the hosts that `victim` currently refers to.
    fn victims(&self, victim: &FaultTarget) -> Result<Vec<usize>, String> {
        hosts::victims(&self.hosts, victim, self.roles())
    }

    fn roles(&self) -> RoleHosts {
        RoleHosts { active: self.active(), leader: self.leader(), last: self.last }
    }

    /// Applies `step` to one host. Returns an error for a fault that the simulator does not model.
    fn apply_to_host(&mut self, step: &ScheduleStep, host: usize) -> Result<(), String> {
        let node = self.hosts[host].node.ok_or_else(|| format!("no node is on {}", self.hosts[host].name));
        let target = NodeSelector::Node;
        let fault = match &step.fault {
            Asked::Crash => {
                self.hosts[host].is_down = true;
                Fault::Power { target: target(node?), lasts: NEVER }
            }
            Asked::Boot => {
                self.rewire(&step.fault, host)?;
                faults::heal(&mut self.world, Repair::Power { node: node? });
                return Ok(());
            }
            Asked::Heal => {
                if let Ok(node) = node {
                    faults::heal(&mut self.world, Repair::Clocks { node });
                }
                return self.rewire(&step.fault, host);
            }
            Asked::Cut
            | Asked::Oneway(_)
            | Asked::Loss(_)
            | Asked::Part(_)
            | Asked::Split(_)
            | Asked::Ring
            | Asked::Wire(_) => return self.rewire(&step.fault, host),
            Asked::Pause => Fault::Freeze { target: target(node?), lasts: NEVER, stops_clock: false },
            Asked::Resume => {
                faults::heal(&mut self.world, Repair::Thaw { node: node? });
                return Ok(());
            }
            // The supervisor waits 100 ms, and the daemon takes some time to start.
            Asked::Kill(NodeProcess::Daemon) => {
                Fault::Daemon { target: target(node?), back: self.world.rng.millis(120, 500) }
            }
            Asked::Kill(NodeProcess::Guard) => {
                Fault::Guard { target: target(node?), back: self.world.rng.millis(20, 300) }
            }
            Asked::Kill(NodeProcess::Postgres) => Fault::Postgres { target: target(node?) },
            Asked::Restart | Asked::Upgrade => {
                Fault::Daemon { target: target(node?), back: self.world.rng.millis(50, 500) }
            }
            Asked::Switchover => {
                let to = (step.target != FaultTarget::Active).then_some(target(node?));
                Fault::Switchover { to }
            }
            Asked::Mark(true) => Fault::Nofailover { target: target(node?), lasts: NEVER },
            Asked::Mark(false) => {
                faults::heal(&mut self.world, Repair::Nofailover { node: node? });
                return Ok(());
            }
            Asked::Insert(rows) => Fault::Insert { target: target(node?), rows: *rows },
            Asked::Clock(ahead_ms) => Fault::Clock { target: target(node?), ahead_ms: *ahead_ms },
            Asked::Drift(ppm) => {
                let node = node?;
                // A step may request more drift than leases tolerate.
                self.world.nodes[node].has_unreliable_clock |= ppm.abs() > MAX_TOLERATED_DRIFT_PPM;
                Fault::Drift { target: target(node), ppm: *ppm }
            }
            Asked::Disk(DiskFault::Stuck) => {
                Fault::DiskStall { target: target(node?), lasts: self.time_until_repair() }
            }
            Asked::Disk(DiskFault::Slow) => Fault::SlowDisk { target: target(node?), lasts: self.time_until_repair() },
            Asked::Disk(how @ (DiskFault::Full | DiskFault::Readonly)) => {
                let why = if *how == DiskFault::Full { NodeCondition::DiskFull } else { NodeCondition::DiskReadOnly };
                Fault::DiskRefuses { target: target(node?), why, lasts: self.time_until_repair() }
            }
            Asked::Starve(percent) => {
                let late = 5 * 100 * MS / u64::from(*percent).max(1);
                Fault::Busy { target: target(node?), late, lasts: self.time_until_repair() }
            }
            Asked::Stop => {
                self.stop(host, node?);
                return Ok(());
            }
            Asked::Remove => return self.remove(host, node?),
            Asked::Join => return self.join(host),
            // Cancelled commits produce WAL that no client waits for.
            Asked::Cancel => Fault::Insert { target: target(node?), rows: CANCELLED_COMMITS },
            // The node is back once the leader has issued a new certificate.
            Asked::Expire => Fault::Daemon { target: target(node?), back: self.world.rng.millis(500, 3_000) },
            Asked::Readdress => {
                let target = target(node?);
                // The node is unreachable until it has shut down cleanly and restarted at its new address.
                faults::inject(
                    &mut self.world,
                    Fault::Isolate { target, way: PartitionDirection::Both, lasts: 8 * SECOND },
                );
                Fault::Stop { target, lasts: self.world.rng.millis(500, 1_000) }
            }
            Asked::Squeeze(bytes) => {
                let target = target(node?);
                if *bytes < MIN_MEMORY_BYTES {
                    // The OOM killer picks the largest process.
                    faults::inject(&mut self.world, Fault::Postgres { target });
                }
                Fault::Busy { target, late: 200 * MS, lasts: self.time_until_repair() }
            }
            Asked::Recover => {
                let (node, before) = (node?, self.world.operator_epoch);
                epochs::recover(&mut self.world, node, false)?;
                return self.play_until(STEP_TIMEOUT, "the node is not recovered", |range| {
                    range.world.operator_epoch > before
                });
            }
            Asked::Rejoin => return self.rejoin(host, node?),
            Asked::Clients | Asked::Connections(_) | Asked::Agent(_) | Asked::Feature(_) | Asked::Break(_) => {
                return Err("the simulator does not model it".to_owned());
            }
        };
        faults::inject(&mut self.world, fault);
        Ok(())
    }

    /// Returns the time until the file's next repair, because the disk model needs a fault's duration in advance.
    fn time_until_repair(&self) -> Time {
        let now = self.world.now - self.began;
        let repairs = self.file.steps.iter().filter(|step| matches!(step.fault, Asked::Heal | Asked::Boot));
        let next = repairs.map(|step| to_virtual_time(step.at)).find(|at| *at > now);
        next.unwrap_or(to_virtual_time(self.file.end)).saturating_sub(now)
    }

    /// Shuts a host down as systemd does: hasup exits first, which takes one or two seconds.
    fn stop(&mut self, host: usize, node: usize) {
        if let Some(daemon) = &mut self.world.nodes[node].daemon {
            daemon.is_stopping = true;
        }
        control::wake_control_loop(&mut self.world, node);
        let off = self.world.now + self.world.rng.millis(1_000, 2_000);
        handlers::run_until(&mut self.world, off);
        faults::inject(&mut self.world, Fault::Power { target: NodeSelector::Node(node), lasts: NEVER });
        self.hosts[host].is_down = true;
    }

    fn remove(&mut self, host: usize, node: usize) -> Result<(), String> {
        if self.active() == Some(host) {
            return Err("the active node is not removed".to_owned());
        }
        faults::inject(&mut self.world, Fault::Remove { target: NodeSelector::Node(node) });
        let id = NodeId(node as u64 + 1);
        self.play_until(STEP_TIMEOUT, "the node is not removed", |range| {
            !range.world.raft.newest().members.contains_key(&id)
        })?;
        faults::inject(&mut self.world, Fault::Power { target: NodeSelector::Node(node), lasts: NEVER });
        self.hosts[host].node = None;
        Ok(())
    }

    fn join(&mut self, host: usize) -> Result<(), String> {
        if self.hosts[host].node.is_some() {
            return Err("a node is there already".to_owned());
        }
        self.hosts[host].node = Some(self.next);
        self.update_links();
        faults::inject(&mut self.world, Fault::Join { node: self.next });
        self.next += 1;
        Ok(())
    }

    fn rejoin(&mut self, host: usize, node: usize) -> Result<(), String> {
        epochs::rejoin(&mut self.world, node)?;
        self.hosts[host].node = Some(self.world.current_node_of(node));
        Ok(())
    }

    fn rewire(&mut self, fault: &Asked, host: usize) -> Result<(), String> {
        let roles = self.roles();
        hosts::apply_network_fault(&mut self.hosts, fault, host, roles)?;
        self.update_links();
        Ok(())
    }

    /// Updates the simulated network from the hosts' cables and switch rules.
    fn update_links(&mut self) {
        for (from, to, link) in hosts::links(&self.hosts) {
            *self.world.network.link_mut(from, to) = link;
        }
    }
}

/// Runs `file` with the first `seeds` seeds on all cores, and returns the outcome of the lowest one that violates a
/// rule.
pub fn first_failing_outcome(file: &File, seeds: u64, rules: Mutations) -> Option<RunOutcome> {
    find_lowest_seed(seeds, |seed| Some(play(seed, file, rules, false)).filter(|outcome| outcome.violation.is_some()))
        .map(|(_, outcome)| outcome)
}

/// Returns the paths of the schedule files that the cluster tests run on real hosts.
pub fn schedule_paths() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster/schedules");
    let mut paths: Vec<PathBuf> = std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(paths.len() > 10, "{} holds the schedules", folder.display());
    paths.sort();
    paths
}

/// Reads a schedule file.
pub fn read(path: &Path) -> File {
    let text = std::fs::read_to_string(path).unwrap_or_else(|why| panic!("{}: {why}", path.display()));
    File::parse(&text, &hosts::NAMES).unwrap_or_else(|why| panic!("{}: {why}", path.display()))
}
