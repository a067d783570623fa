//! The generator of random schedules that mix faults with features and an operator's commands.
//!
//! Each seed uses only a random subset of the features, faults and operations (swarm testing). The chosen ones then
//! occur more often, and reach states that an even mix of all would rarely leave undisturbed.

use std::time::Duration;

use super::{PACE, QUIET_PERIOD, ScheduleRng};
use crate::features::{Feature, FeatureStep, LostObject, Operation};
use crate::{ChaosFault, DiskFault, FaultTarget, NodeProcess, PacketDirection, Schedule, ScheduleStep};

/// The operations that are drawn last, so that a seed has the same faults and times as in 0.19.0, which lacks them.
const SUBSTITUTES: [Operation; 2] = [Operation::Update, Operation::Restore];

/// A group of steps that belong together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Episode {
    /// A fault and its repair.
    Fault,
    /// An operation, which may be interrupted or overlap with another one or with a fault.
    Operation,
    /// An absence of one or two nodes that lasts long enough to be reported.
    Outage,
    /// A fault of the backup target.
    Target,
    /// A replacement of a node, or its removal and a join.
    Membership,
    /// A snapshot of all machines, and the return to it.
    Snapshot,
}

/// The state of the generator: the subsets that the seed has chosen, and the steps so far.
struct Generator<'a> {
    chance: ScheduleRng,
    hosts: &'a [&'a str],
    faults: Vec<ChaosFault>,
    operations: Vec<Operation>,
    steps: Vec<ScheduleStep>,
    /// The time at which the backup target is repaired.
    target_repaired: Duration,
}

/// Generates the random schedule with features for `seed`. Requires at least two `hosts`.
#[must_use]
pub fn schedule_with_features(seed: u64, duration: Duration, hosts: &[&str]) -> Schedule {
    let mut chance = ScheduleRng::from_seed(seed);
    let features = subset(&mut chance, &Feature::ALL, 70);
    let has_backups = features.contains(&Feature::Backups);
    // Few machines have two major versions of PostgreSQL.
    let is_possible = |operation: &Operation| {
        !operation.is_major_upgrade() && (has_backups || !FeatureStep::Order(*operation).needs_backups())
    };
    let (substitutes, operations): (Vec<_>, Vec<_>) =
        Operation::ALL.into_iter().filter(is_possible).partition(|it| SUBSTITUTES.contains(it));
    let mut episodes = vec![Episode::Outage, Episode::Membership, Episode::Snapshot];
    episodes.extend(has_backups.then_some(Episode::Target));
    let episodes = [subset(&mut chance, &episodes, 60), vec![Episode::Fault, Episode::Operation]].concat();
    let (faults, operations) = (subset(&mut chance, &all_faults(), 50), subset(&mut chance, &operations, 50));
    let mut generator =
        Generator { chance, hosts, faults, operations, steps: Vec::new(), target_repaired: Duration::ZERO };
    let (mut at, last) = (QUIET_PERIOD, duration.saturating_sub(QUIET_PERIOD));
    while at < last {
        let (count, target_repaired) = (generator.steps.len(), generator.target_repaired);
        let episode = generator.chance.one_of(&episodes).unwrap_or(Episode::Fault);
        let over = generator.add_episode(episode, at);
        if over.max(generator.target_repaired) <= last {
            at = over + generator.pause(500, 6_000);
        } else {
            // A shorter episode may still fit.
            generator.steps.truncate(count);
            generator.target_repaired = target_repaired;
            at += Duration::from_millis(200);
        }
    }
    let mut steps = generator.steps;
    steps.sort_by_key(|step| step.at);
    substitute_orders(&mut generator.chance, &mut steps, &substitutes);
    let features = features.into_iter().collect();
    Schedule { steps, end: duration, features, pace: Some(PACE), lenient: true, ..Schedule::default() }
}

/// Replaces a third of the ordered operations by a subset of `substitutes`, which may be empty.
fn substitute_orders(chance: &mut ScheduleRng, steps: &mut [ScheduleStep], substitutes: &[Operation]) {
    let chosen: Vec<Operation> = substitutes.iter().copied().filter(|_| chance.percent(50)).collect();
    for step in steps {
        if let ChaosFault::Feature(FeatureStep::Order(operation)) = &mut step.fault
            && chance.percent(33)
        {
            *operation = chance.one_of(&chosen).unwrap_or(*operation);
        }
    }
}

/// Returns each of `choices` with a probability of `share` percent, and at least one.
fn subset<T: Clone>(chance: &mut ScheduleRng, choices: &[T], share: u64) -> Vec<T> {
    let chosen: Vec<T> = choices.iter().filter(|_| chance.percent(share)).cloned().collect();
    if chosen.is_empty() { chance.one_of(choices).into_iter().collect() } else { chosen }
}

fn all_faults() -> Vec<ChaosFault> {
    vec![
        ChaosFault::Crash,
        ChaosFault::Stop,
        ChaosFault::Cut,
        ChaosFault::Pause,
        ChaosFault::Restart,
        ChaosFault::Oneway(PacketDirection::In),
        ChaosFault::Oneway(PacketDirection::Out),
        ChaosFault::Part(FaultTarget::Standby),
        ChaosFault::Split(Vec::new()),
        ChaosFault::Kill(NodeProcess::Daemon),
        ChaosFault::Kill(NodeProcess::Guard),
        ChaosFault::Kill(NodeProcess::Postgres),
        ChaosFault::Disk(DiskFault::Full),
        ChaosFault::Disk(DiskFault::Readonly),
    ]
}

impl Generator<'_> {
    fn pause(&mut self, low_ms: u64, high_ms: u64) -> Duration {
        Duration::from_millis(self.chance.between(low_ms, high_ms))
    }

    fn add(&mut self, at: Duration, fault: ChaosFault, target: FaultTarget) -> Duration {
        self.steps.push(ScheduleStep { at, fault, target });
        at
    }

    fn add_cluster_wide(&mut self, at: Duration, step: FeatureStep) -> Duration {
        self.add(at, ChaosFault::Feature(step), FaultTarget::All)
    }

    /// Adds an episode that starts `at`, and returns the time from which the next one may start.
    fn add_episode(&mut self, episode: Episode, at: Duration) -> Duration {
        match episode {
            Episode::Fault => {
                let over = self.add_fault(at);
                if self.chance.percent(30) {
                    self.add_order(at + super::halve_duration(over - at));
                }
                over
            }
            Episode::Operation => {
                self.add_order(at);
                let soon = at + self.pause(20, 1_500);
                match self.chance.between(0, 3) {
                    0 => self.add_cluster_wide(soon, FeatureStep::Interrupt),
                    1 => self.add_order(soon),
                    2 => self.add_fault(soon),
                    _ => soon,
                }
            }
            Episode::Outage => self.add_outage(at),
            Episode::Target => self.add_target_fault(at),
            Episode::Membership => {
                if self.chance.percent(50) {
                    self.add(at, ChaosFault::Feature(FeatureStep::Replace), FaultTarget::Standby);
                } else {
                    self.add(at, ChaosFault::Remove, FaultTarget::Standby);
                    self.add(at + Duration::from_secs(1), ChaosFault::Join, FaultTarget::Last);
                }
                at + self.pause(4_000, 10_000)
            }
            Episode::Snapshot => {
                self.add_cluster_wide(at, FeatureStep::Snapshot);
                // Mostly long enough for WAL of the abandoned history to be archived.
                let revert = at + self.pause(10_000, 30_000);
                if self.chance.percent(50) {
                    self.add_order(at + Duration::from_secs(7));
                }
                self.add_cluster_wide(revert, FeatureStep::Revert) + Duration::from_secs(5)
            }
        }
    }

    /// Adds a fault and its repair, and returns the time of the repair.
    fn add_fault(&mut self, at: Duration) -> Duration {
        let fault = self.chance.one_of(&self.faults).unwrap_or(ChaosFault::Crash);
        let target = match fault {
            ChaosFault::Part(_) => FaultTarget::Active,
            _ => self.chance.victim(self.hosts),
        };
        let over = at + self.chance.fault_duration().max(super::MACHINE_FAULT_MIN_DURATION);
        self.add_fault_until(at, fault, target, over)
    }

    fn add_fault_until(&mut self, at: Duration, fault: ChaosFault, target: FaultTarget, over: Duration) -> Duration {
        let is_instantaneous = fault.kind().spec().undone_by.is_none();
        let (repair, repaired) = match fault {
            ChaosFault::Crash | ChaosFault::Stop => (ChaosFault::Boot, FaultTarget::Down),
            ChaosFault::Pause => (ChaosFault::Resume, FaultTarget::All),
            _ => (ChaosFault::Heal, FaultTarget::All),
        };
        self.add(at, fault, target);
        if is_instantaneous { at } else { self.add(over, repair, repaired) }
    }

    fn add_order(&mut self, at: Duration) -> Duration {
        let operation = self.chance.one_of(&self.operations).unwrap_or(Operation::Switchover);
        let is_on_active = operation != Operation::Rebuild && self.chance.percent(60);
        let target = if is_on_active { FaultTarget::Active } else { FaultTarget::Standby };
        self.add(at, ChaosFault::Feature(FeatureStep::Order(operation)), target)
    }

    fn add_outage(&mut self, at: Duration) -> Duration {
        let fault = if self.chance.percent(50) { ChaosFault::Crash } else { ChaosFault::Cut };
        let target = if self.chance.percent(25) { FaultTarget::Standbys } else { self.chance.victim(self.hosts) };
        let length = self.pause(20_000, 40_000);
        let over = self.add_fault_until(at, fault, target, at + length);
        let mut next = at + self.pause(4_000, 12_000);
        while next < over {
            next = self.add_order(next) + self.pause(4_000, 12_000);
        }
        over
    }

    /// Adds a fault of the backup target. Other episodes may start while it lasts.
    fn add_target_fault(&mut self, at: Duration) -> Duration {
        let choices = [
            FeatureStep::TargetHang,
            FeatureStep::TargetFull,
            FeatureStep::TargetLose(LostObject::Wal),
            FeatureStep::TargetLose(LostObject::Backup),
        ];
        let step = self.chance.one_of(&choices).unwrap_or(FeatureStep::TargetFull);
        if at > self.target_repaired {
            self.add_cluster_wide(at, step);
            if step.kind().spec().undone_by.is_some() {
                let length = self.pause(5_000, 30_000);
                self.target_repaired = self.add_cluster_wide(at + length, FeatureStep::TargetRepair);
            }
        }
        at
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const HOSTS: &[&str] = &["n1", "n2", "n3"];
    const LONG: Duration = Duration::from_secs(600);

    #[test]
    fn schedule_is_determined_by_seed_and_round_trips() {
        for (seed, duration) in (0..200).zip([LONG, Duration::from_secs(10)].into_iter().cycle()) {
            let made = schedule_with_features(seed, duration, HOSTS);
            assert!(made.uses_features() && !made.steps.is_empty(), "seed {seed}");
            assert_eq!(made, schedule_with_features(seed, duration, HOSTS));
            assert_eq!(Schedule::parse(&made.to_string(), HOSTS), Ok(made), "seed {seed}");
        }
    }

    #[test]
    fn every_fault_is_undone_before_the_end() {
        for seed in 0..200 {
            let steps = schedule_with_features(seed, LONG, HOSTS).steps;
            for (index, step) in steps.iter().enumerate() {
                let Some(repair) = step.fault.kind().spec().undone_by else { continue };
                assert!(steps[index..].iter().any(|later| later.fault.kind() == repair), "seed {seed}: {step}");
            }
        }
    }

    #[test]
    fn seeds_use_different_subsets_that_cover_every_feature_step() {
        let (mut features, mut kinds) = (BTreeSet::new(), BTreeSet::new());
        for seed in 0..100 {
            let made = schedule_with_features(seed, LONG, HOSTS);
            let is_feature_step = |step: &&ScheduleStep| matches!(step.fault, ChaosFault::Feature(_));
            kinds.extend(made.steps.iter().filter(is_feature_step).map(|step| step.fault.kind()));
            features.insert(made.features);
        }
        assert!(features.len() > 15 && features.contains(&BTreeSet::from(Feature::ALL)), "{features:?}");
        assert_eq!(kinds.len(), 9, "{kinds:?}");
    }
}
