//! Schedules for a cluster of Consul's agents: the operations on an agent, the steps that such a cluster supports, and
//! its random schedules.
//!
//! The first [`SERVERS`] hosts run servers, and the others run client agents.

use std::time::Duration;

use hasup_base::types::text::PROBLEMS_MAX;

use super::kinds::ScheduleStepKind;
use super::link_fault::LinkFault;
use super::random::ScheduleRng;
use super::{
    AddressingMode, ChaosFault, DiskFault, ExpectedWrites, FaultTarget, NodeProcess, PacketDirection, Schedule,
    ScheduleStep,
};

/// Number of servers in the cluster.
pub const SERVERS: usize = 3;
/// Default number of hosts: the servers and two client agents.
pub const DEFAULT_HOSTS: u8 = 5;
/// The fault-free period before the first fault, and between the last repair and the end of the schedule.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

/// An operator's action on one of Consul's agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentOperation {
    /// The agent leaves the cluster, and its machine is switched off.
    Leave,
    /// The machine is destroyed. An empty one boots in its place.
    Replace,
    /// The agent reloads a changed configuration.
    Reload,
    /// The gossip key is rotated through the agent.
    Rekey,
}

impl AgentOperation {
    /// Returns the kind of the step that applies this operation.
    #[must_use]
    pub fn kind(self) -> ScheduleStepKind {
        match self {
            Self::Leave => ScheduleStepKind::AgentLeave,
            Self::Replace => ScheduleStepKind::AgentReplace,
            Self::Reload => ScheduleStepKind::AgentReload,
            Self::Rekey => ScheduleStepKind::AgentRekey,
        }
    }
}

/// Returns whether a schedule's text has the statement `consul`, which changes the default number of hosts.
#[must_use]
pub fn is_requested_by(text: &str) -> bool {
    text.lines().any(|line| line.split('#').next().unwrap_or_default().trim() == "consul")
}

/// Returns whether a cluster of Consul's agents supports `fault`.
fn is_supported(fault: &ChaosFault) -> bool {
    matches!(
        fault,
        ChaosFault::Crash
            | ChaosFault::Boot
            | ChaosFault::Cut
            | ChaosFault::Heal
            | ChaosFault::Oneway(_)
            | ChaosFault::Loss(_)
            | ChaosFault::Part(_)
            | ChaosFault::Split(_)
            | ChaosFault::Ring
            | ChaosFault::Wire(_)
            | ChaosFault::Pause
            | ChaosFault::Resume
            | ChaosFault::Kill(NodeProcess::Daemon)
            | ChaosFault::Restart
            | ChaosFault::Stop
            | ChaosFault::Upgrade
            | ChaosFault::Readdress
            | ChaosFault::Disk(_)
            | ChaosFault::Starve(_)
            | ChaosFault::Squeeze(_)
            | ChaosFault::Agent(_)
    )
}

/// Returns an error message for each step or statement that does not fit the schedule's `consul` statement, or the lack
/// of one.
#[must_use]
pub fn find_misfits(schedule: &Schedule) -> Vec<String> {
    if !schedule.consul {
        let steps = schedule.steps.iter().filter(|step| matches!(step.fault, ChaosFault::Agent(_)));
        let message = |step| format!("`{step}` needs a cluster of Consul's agents: add the statement `consul`");
        return steps.take(PROBLEMS_MAX).map(message).collect();
    }
    let steps = schedule.steps.iter().filter(|step| !is_supported(&step.fault)).map(ToString::to_string);
    let statements = [
        ("form", !schedule.form.is_empty()),
        ("zones", schedule.layout.zones.is_some()),
        ("replicas", schedule.layout.replicas > 0),
        ("addresses ipv6", schedule.addresses == AddressingMode::Ipv6),
        ("addresses translated", schedule.addresses == AddressingMode::Translated),
        ("no-postgres", schedule.no_postgres),
        ("steady", schedule.expectations.iter().any(|interval| interval.expects == ExpectedWrites::Steady)),
        ("features", !schedule.features.is_empty()),
        ("lossy", schedule.lossy),
        ("aside", schedule.aside.is_some()),
        ("rewound", schedule.rewound),
        ("unmoved", schedule.unmoved),
    ];
    let statements = statements.into_iter().filter(|(_, is_used)| *is_used).map(|(word, _)| word.to_owned());
    let message = |text| format!("`{text}` does not apply to a cluster of Consul's agents: remove it");
    steps.chain(statements).take(PROBLEMS_MAX).map(message).collect()
}

/// Generates the random schedule for `seed` with the given `duration`. Requires at least [`SERVERS`] `hosts`.
///
/// Each episode injects one fault, or sometimes two, and undoes them. Faults last either about as long as an election,
/// or long enough to end sessions and their lock delay.
#[must_use]
pub fn random_schedule(seed: u64, duration: Duration, hosts: &[&str]) -> Schedule {
    let mut rng = ScheduleRng::from_seed(seed);
    let last = duration.saturating_sub(QUIET_PERIOD);
    let mut steps = Vec::new();
    let mut at = QUIET_PERIOD;
    while at < last {
        let (shortest_ms, longest_ms) = if rng.percent(60) { (3_000, 10_000) } else { (18_000, 35_000) };
        let length = Duration::from_millis(rng.between(shortest_ms, longest_ms));
        let mut episode = vec![random_step(&mut rng, at, hosts)];
        if rng.percent(20) && at + length / 2 + QUIET_PERIOD < last {
            let halfway = at + Duration::from_millis(super::whole_millis(length) / 2);
            episode.push(random_step(&mut rng, halfway, hosts));
        }
        let mut repairs: Vec<_> = episode.iter().filter_map(|step| repair_of(&step.fault)).collect();
        repairs.dedup();
        at = match repairs.is_empty() {
            true => episode.last().map_or(at, |step| step.at),
            false => (at + length).min(last),
        };
        steps.extend(episode);
        steps.extend(repairs.into_iter().map(|(fault, target)| ScheduleStep { at, fault, target }));
        at += Duration::from_millis(rng.between(2_000, 10_000));
    }
    let addresses = match steps.iter().any(|step| step.fault == ChaosFault::Readdress) {
        true => AddressingMode::Names,
        false => AddressingMode::Ipv4,
    };
    Schedule { steps, end: duration, addresses, consul: true, lenient: true, ..Schedule::default() }
}

/// Returns the step that undoes `fault` with its target, or `None` if the fault is instantaneous.
fn repair_of(fault: &ChaosFault) -> Option<(ChaosFault, FaultTarget)> {
    let undone_by = fault.kind().spec().undone_by?;
    let repairs = [
        (ChaosFault::Boot, FaultTarget::Down),
        (ChaosFault::Resume, FaultTarget::All),
        (ChaosFault::Heal, FaultTarget::All),
    ];
    repairs.into_iter().find(|(repair, _)| repair.kind() == undone_by)
}

fn random_step(rng: &mut ScheduleRng, at: Duration, hosts: &[&str]) -> ScheduleStep {
    let any_host = |rng: &mut ScheduleRng| {
        let index = usize::try_from(rng.between(0, hosts.len().saturating_sub(1) as u64)).unwrap_or_default();
        FaultTarget::Host(hosts.get(index).copied().unwrap_or_default().to_owned())
    };
    let mut target = match rng.between(0, 9) {
        0..=3 => FaultTarget::Leader,
        4 | 5 => FaultTarget::Standby,
        _ => any_host(rng),
    };
    let fault = match rng.between(0, 99) {
        0..=9 => ChaosFault::Crash,
        10..=17 => {
            // The cluster loses its quorum.
            target = if rng.percent(75) { FaultTarget::Standbys } else { FaultTarget::All };
            ChaosFault::Crash
        }
        18..=31 => ChaosFault::Cut,
        32..=37 => ChaosFault::Oneway(if rng.percent(50) { PacketDirection::In } else { PacketDirection::Out }),
        38..=42 => ChaosFault::Part(FaultTarget::Standby),
        43..=46 => ChaosFault::Loss(u8::try_from(rng.between(2, 30)).unwrap_or(30)),
        47..=49 => ChaosFault::Wire(LinkFault::Delay(Duration::from_millis(rng.between(10, 200)), Duration::ZERO)),
        50..=56 => ChaosFault::Pause,
        57..=61 => ChaosFault::Kill(NodeProcess::Daemon),
        62..=65 => ChaosFault::Restart,
        66..=68 => ChaosFault::Stop,
        69..=71 => ChaosFault::Disk(DiskFault::Full),
        72..=74 => ChaosFault::Disk(DiskFault::Stuck),
        75..=79 => ChaosFault::Readdress,
        80..=85 => ChaosFault::Agent(AgentOperation::Leave),
        86..=91 => ChaosFault::Agent(AgentOperation::Replace),
        92..=95 => ChaosFault::Agent(AgentOperation::Reload),
        _ => ChaosFault::Agent(AgentOperation::Rekey),
    };
    ScheduleStep { at, fault, target }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const HOSTS: &[&str] = &["n1", "n2", "n3", "n4", "n5"];

    #[test]
    fn random_schedules_round_trip_and_use_every_operation() {
        let mut kinds = BTreeSet::new();
        for seed in 0..100 {
            let schedule = random_schedule(seed, Duration::from_secs(600), HOSTS);
            kinds.extend(schedule.steps.iter().map(|step| step.fault.kind().spec().keyword));
            assert_eq!(Schedule::parse(&schedule.to_string(), HOSTS), Ok(schedule), "seed {seed}");
        }
        for keyword in ["agent leave", "agent replace", "agent reload", "agent rekey", "readdress", "boot", "resume"] {
            assert!(kinds.contains(keyword), "{keyword}");
        }
    }

    #[test]
    fn steps_must_fit_the_kind_of_cluster() {
        let problems = |text: &str| Schedule::parse(&format!("{text}\nend 9s"), HOSTS).unwrap_err().0;
        assert_eq!(
            problems("at 1s agent leave n1"),
            ["`at 1000ms agent leave n1` needs a cluster of Consul's agents: add the statement `consul`"]
        );
        assert_eq!(
            problems("consul\nlossy\nat 1s kill postgres n1"),
            [
                "`at 1000ms kill postgres n1` does not apply to a cluster of Consul's agents: remove it",
                "`lossy` does not apply to a cluster of Consul's agents: remove it"
            ]
        );
    }
}
