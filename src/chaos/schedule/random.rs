//! The generator of random chaos schedules. A seed yields the same schedule in every release.
//!
//! A schedule is a sequence of episodes separated by quiet periods. Each episode injects one fault, usually into a node
//! that holds a role at that time, and then undoes it. The fault lasts either about as long as a lease or far longer.
//! Some episodes overlap, so that a second fault hits a cluster that is still recovering from the first.

use std::time::Duration;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::link_fault::LinkFault;
use super::{ChaosFault, DiskFault, FaultTarget, NodeProcess, PacketDirection, Schedule, ScheduleStep};

mod features;
mod layout;
mod obstacles;

pub use features::schedule_with_features;
pub use layout::schedule_with_layout;
pub use obstacles::schedule_with_obstacles;

/// The fault-free period before the first fault, and between the last repair and the end of the schedule.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// The interval between each writer's rows with features or obstacles. It leaves CPU time for backups, pools and
/// rebuilds on a small machine.
const PACE: Duration = Duration::from_millis(25);
/// Minimum duration of a disk or CPU fault. Proving that such a fault took effect takes time.
const MACHINE_FAULT_MIN_DURATION: Duration = Duration::from_secs(3);
/// Minimum duration of connection exhaustion. A busy host takes seconds to accept all the connections.
const CONNECTION_FAULT_MIN_DURATION: Duration = Duration::from_secs(10);
/// The time within which PostgreSQL accepts connections again after any fault, even on a busy machine.
const POSTGRES_RECOVERY_TIME: Duration = Duration::from_secs(10);

/// A seeded pseudo-random number generator for chaos schedules.
pub struct ScheduleRng(Xoshiro256PlusPlus);

impl ScheduleRng {
    /// Creates a generator whose sequence depends only on `seed`, in every release.
    pub fn from_seed(seed: u64) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    /// Returns a random number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.0.next_u64() % (high - low + 1)
    }

    fn one_of<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        let index = self.between(0, choices.len().checked_sub(1)? as u64);
        choices.get(usize::try_from(index).ok()?).cloned()
    }

    /// Returns `true` with a probability of `share` percent.
    pub fn percent(&mut self, share: u64) -> bool {
        self.between(1, 100) <= share
    }

    /// Returns a random fault duration in whole milliseconds. Most are close to the lease duration; some are far
    /// longer.
    fn fault_duration(&mut self) -> Duration {
        let (low, high) = if self.percent(75) { (100, 5_000) } else { (5_000, 15_000) };
        Duration::from_millis(self.between(low, high))
    }

    fn victim(&mut self, hosts: &[&str]) -> FaultTarget {
        match self.between(0, 9) {
            0..=4 => FaultTarget::Active,
            5 => FaultTarget::Leader,
            6 => FaultTarget::Standby,
            _ => FaultTarget::Host(self.one_of(hosts).unwrap_or_default().to_owned()),
        }
    }
}

/// Generates the random schedule for `seed` with the given `duration`. Requires at least two `hosts`.
///
/// The holder of a role is only known at run time, so a step that finds no target is skipped ([`Schedule::lenient`]).
#[must_use]
pub fn schedule(seed: u64, duration: Duration, hosts: &[&str]) -> Schedule {
    generate(seed, duration, hosts, false)
}

/// Like [`schedule`], for a cluster without PostgreSQL. Faults that need a database are left out.
#[must_use]
pub fn schedule_without_postgres(seed: u64, duration: Duration, hosts: &[&str]) -> Schedule {
    generate(seed, duration, hosts, true)
}

fn generate(seed: u64, duration: Duration, hosts: &[&str], no_postgres: bool) -> Schedule {
    let mut chance = ScheduleRng::from_seed(seed);
    let mut steps: Vec<ScheduleStep> = Vec::new();
    let mut at = QUIET_PERIOD;
    let last = duration.saturating_sub(QUIET_PERIOD);
    // The time at which all faults so far are undone, and the index of the step that heals the latest one.
    let mut free = QUIET_PERIOD;
    let mut healed_by: Option<usize> = None;
    while at < last {
        let mut hold = chance.fault_duration();
        let (fault, undoing) = if chance.percent(25) {
            let fault = random_machine_fault(&mut chance);
            hold = hold.max(if matches!(fault, ChaosFault::Connections(_)) {
                CONNECTION_FAULT_MIN_DURATION
            } else {
                MACHINE_FAULT_MIN_DURATION
            });
            (fault, Some((ChaosFault::Heal, FaultTarget::All)))
        } else {
            random_episode(&mut chance, hosts)
        };
        if no_postgres && fault.needs_database() {
            continue;
        }
        let victim = match &fault {
            // Target all nodes or all standbys only rarely, because the cluster makes no progress meanwhile.
            ChaosFault::Crash | ChaosFault::Cut | ChaosFault::Pause if chance.percent(10) => {
                if chance.percent(50) {
                    FaultTarget::All
                } else {
                    FaultTarget::Standbys
                }
            }
            ChaosFault::Switchover => FaultTarget::Active,
            _ => chance.victim(hosts),
        };
        let fault = match fault {
            // A host cannot be partitioned from itself.
            ChaosFault::Part(other) if other == victim => ChaosFault::Part(FaultTarget::Standby),
            fault => fault,
        };
        // These faults must not overlap with others. A clean shutdown or a start blocks on a hung disk, so the second
        // fault could not be proven. Clients that exhaust connections need CPU time and a running server.
        let takes_connections = matches!(fault, ChaosFault::Connections(_));
        let is_alone = takes_connections || fault == ChaosFault::Disk(DiskFault::Stuck);
        if is_alone {
            at = at.max(if takes_connections { free + POSTGRES_RECOVERY_TIME } else { free });
            if at >= last {
                break;
            }
        }
        steps.push(ScheduleStep { at, fault, target: victim });
        let mut over = at;
        if let Some((undoing, victim)) = undoing {
            over = (at + hold).min(last);
            let heals = undoing == ChaosFault::Heal;
            // `heal` undoes all faults, so postpone it until the last overlapping one ends.
            match healed_by.and_then(|index| steps.get_mut(index)).filter(|step| heals && step.at > at) {
                Some(heal) => {
                    over = over.max(heal.at);
                    heal.at = over;
                }
                None => {
                    healed_by = if heals { Some(steps.len()) } else { healed_by };
                    steps.push(ScheduleStep { at: over, fault: undoing, target: victim });
                }
            }
        }
        free = free.max(over);
        let quiet = Duration::from_millis(chance.between(500, 8_000));
        // Sometimes start the next episode in the middle of this one.
        at = if chance.percent(25) && !is_alone { at + halve_duration(hold) } else { over + quiet };
    }
    steps.sort_by_key(|step| step.at);
    Schedule { steps, end: duration, lenient: true, no_postgres, ..Schedule::default() }
}

/// Halves a duration, rounded to whole milliseconds as schedules are printed.
fn halve_duration(span: Duration) -> Duration {
    Duration::from_millis((super::whole_millis(span) / 2).max(1))
}

/// Returns a random disk, CPU or connection-exhaustion fault.
fn random_machine_fault(chance: &mut ScheduleRng) -> ChaosFault {
    match chance.between(0, 99) {
        0..=14 => ChaosFault::Disk(DiskFault::Full),
        15..=34 => ChaosFault::Disk(DiskFault::Stuck),
        35..=49 => ChaosFault::Disk(DiskFault::Readonly),
        50..=64 => ChaosFault::Disk(DiskFault::Slow),
        65..=84 => ChaosFault::Starve(u8::try_from(chance.between(3, 12)).unwrap_or(12)),
        _ => ChaosFault::Connections(chance.between(50, 300)),
    }
}

/// Returns a random fault and, if it must be undone, the step that undoes it with its target.
fn random_episode(chance: &mut ScheduleRng, hosts: &[&str]) -> (ChaosFault, Option<(ChaosFault, FaultTarget)>) {
    let heal = Some((ChaosFault::Heal, FaultTarget::All));
    match chance.between(0, 125) {
        0..=19 => (ChaosFault::Crash, Some((ChaosFault::Boot, FaultTarget::Down))),
        20..=34 => (ChaosFault::Cut, heal),
        35..=44 => {
            let direction = if chance.percent(50) { PacketDirection::In } else { PacketDirection::Out };
            (ChaosFault::Oneway(direction), heal)
        }
        45..=54 => (ChaosFault::Part(FaultTarget::Host(chance.one_of(hosts).unwrap_or_default().to_owned())), heal),
        55..=61 => (ChaosFault::Loss(u8::try_from(chance.between(2, 30)).unwrap_or(30)), heal),
        62..=76 => (ChaosFault::Pause, Some((ChaosFault::Resume, FaultTarget::All))),
        77..=91 => {
            let part = chance
                .one_of(&[NodeProcess::Daemon, NodeProcess::Guard, NodeProcess::Postgres])
                .unwrap_or(NodeProcess::Daemon);
            (ChaosFault::Kill(part), None)
        }
        92..=99 => (ChaosFault::Switchover, None),
        100..=107 => (ChaosFault::Wire(random_link_fault(chance)), heal),
        108..=111 => (ChaosFault::Clients, heal),
        112..=115 => (ChaosFault::Split(Vec::new()), heal),
        116..=121 => (ChaosFault::Restart, None),
        _ => (ChaosFault::Stop, Some((ChaosFault::Boot, FaultTarget::Down))),
    }
}

/// Returns a random network link fault that is mild enough for the link to remain usable.
fn random_link_fault(chance: &mut ScheduleRng) -> LinkFault {
    match chance.between(0, 4) {
        0 | 1 => {
            let held = chance.between(1, 200);
            LinkFault::Delay(Duration::from_millis(held), Duration::from_millis(chance.between(0, held)))
        }
        2 => LinkFault::Reorder(Duration::from_millis(chance.between(5, 100))),
        3 => LinkFault::Duplicate(u8::try_from(chance.between(1, 30)).unwrap_or(30)),
        _ => LinkFault::Rate(u32::try_from(chance.between(256, 4096)).unwrap_or(4096)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTS: &[&str] = &["n1", "n2", "n3"];
    const LONG: Duration = Duration::from_secs(600);

    #[test]
    fn schedule_is_determined_by_seed() {
        let first = schedule(1, LONG, HOSTS);
        assert_eq!(first, schedule(1, LONG, HOSTS));
        assert_ne!(first, schedule(2, LONG, HOSTS));
        // Runs are replayed by seed. If this value changes, old seeds yield different schedules.
        let printed = first.steps[0].to_string();
        assert_eq!(printed, "at 3000ms oneway out leader");
    }

    #[test]
    fn random_schedule_round_trips() {
        for seed in 0..200 {
            let made = schedule(seed, LONG, HOSTS);
            assert_eq!(Schedule::parse(&made.to_string(), HOSTS), Ok(made), "seed {seed}");
        }
    }

    #[test]
    fn random_schedule_without_postgres_needs_no_database() {
        for seed in 0..200 {
            let made = schedule_without_postgres(seed, LONG, HOSTS);
            assert!(made.no_postgres && made.steps.len() > 40, "seed {seed}");
            assert_eq!(Schedule::parse(&made.to_string(), HOSTS), Ok(made), "seed {seed}");
        }
    }

    #[test]
    fn machine_faults_last_their_minimum_duration() {
        for seed in 0..50 {
            let made = schedule(seed, LONG, HOSTS);
            for (number, step) in made.steps.iter().enumerate() {
                let least = match step.fault {
                    ChaosFault::Connections(_) => CONNECTION_FAULT_MIN_DURATION,
                    ChaosFault::Disk(_) | ChaosFault::Starve(_) => MACHINE_FAULT_MIN_DURATION,
                    _ => continue,
                };
                let healed =
                    made.steps[number..].iter().find(|later| later.fault == ChaosFault::Heal && later.at > step.at);
                let for_ = healed.map(|heal| heal.at - step.at);
                // The end of the schedule may cut the last fault short.
                assert!(
                    for_ >= Some(least) || step.at + least > LONG.checked_sub(QUIET_PERIOD).unwrap(),
                    "seed {seed}: {step}: {for_:?}"
                );
            }
        }
    }

    #[test]
    fn connection_exhaustion_overlaps_no_other_fault() {
        for seed in 0..50 {
            let made = schedule(seed, LONG, HOSTS);
            let held =
                made.steps.iter().enumerate().filter(|(_, step)| matches!(step.fault, ChaosFault::Connections(_)));
            for (number, step) in held {
                let next = made.steps.get(number + 1);
                assert!(next.is_some_and(|next| next.fault == ChaosFault::Heal), "seed {seed}: {step}: {next:?}");
                let before = made.steps[..number]
                    .iter()
                    .rev()
                    .find(|step| matches!(step.fault, ChaosFault::Starve(_) | ChaosFault::Heal));
                assert!(
                    before.is_none_or(|before| before.fault == ChaosFault::Heal),
                    "seed {seed}: {step}: {before:?}"
                );
                let last = number.checked_sub(1).map_or(Duration::ZERO, |last| made.steps[last].at);
                assert!(
                    step.at >= last + POSTGRES_RECOVERY_TIME,
                    "seed {seed}: {step}: the previous step was at {last:?}"
                );
            }
        }
    }

    #[test]
    fn faults_are_undone_and_all_kinds_are_generated() {
        let mut kinds = std::collections::BTreeSet::new();
        for seed in 0..50 {
            let made = schedule(seed, LONG, HOSTS);
            assert!(made.steps.len() > 40, "seed {seed}: {}", made.steps.len());
            let last_of =
                |wanted: &dyn Fn(&ChaosFault) -> bool| made.steps.iter().rposition(|step| wanted(&step.fault));
            for (done, undone) in [
                (last_of(&|it| *it == ChaosFault::Crash), last_of(&|it| *it == ChaosFault::Boot)),
                (last_of(&|it| *it == ChaosFault::Cut), last_of(&|it| *it == ChaosFault::Heal)),
                (last_of(&|it| *it == ChaosFault::Pause), last_of(&|it| *it == ChaosFault::Resume)),
            ] {
                assert!(done < undone || done.is_none(), "seed {seed}");
            }
            let kind = |step: &ScheduleStep| step.to_string().split_whitespace().nth(2).unwrap_or_default().to_owned();
            kinds.extend(made.steps.iter().map(kind));
        }
        let expected = "boot clients connections crash cut delay disk duplicate heal kill loss oneway part pause rate reorder restart resume \
                        split starve stop switchover";
        assert_eq!(kinds, expected.split(' ').map(str::to_owned).collect());
    }
}
