//! The generator of random schedules for a cluster with zones or replicas.

use std::time::Duration;

use super::ScheduleRng;
use crate::layout::Layout;
use crate::{ChaosFault, FaultTarget, Schedule};

/// Generates the random schedule for `seed` on a cluster with `layout`.
///
/// It has the faults and times of [`schedule`](super::schedule), but some faults hit a replica or a whole zone instead.
#[must_use]
pub fn schedule_with_layout(seed: u64, duration: Duration, hosts: &[&str], layout: Layout) -> Schedule {
    let mut schedule = super::schedule(seed, duration, hosts);
    // The complement keeps these choices independent of those that made the steps.
    let mut chance = ScheduleRng::from_seed(!seed);

    for step in &mut schedule.steps {
        let has_one_victim = !matches!(step.target, FaultTarget::All | FaultTarget::Standbys | FaultTarget::Down);
        if !has_one_victim || matches!(step.fault, ChaosFault::Switchover | ChaosFault::Part(_)) {
            continue;
        }

        let is_outage =
            matches!(step.fault, ChaosFault::Crash | ChaosFault::Cut | ChaosFault::Pause | ChaosFault::Split(_));
        if layout.zones.is_some() && is_outage && chance.percent(50) {
            step.target = FaultTarget::ZoneOf(Box::new(step.target.clone()));
        } else if let Some(replica) = chance.one_of(layout.replicas_among(hosts)).filter(|_| chance.percent(20)) {
            step.target = FaultTarget::Host(replica.to_owned());
        }
    }
    Schedule { layout, ..schedule }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTS: &[&str] = &["n1", "n2", "n3", "n4"];
    const LONG: Duration = Duration::from_secs(1200);

    #[test]
    fn default_layout_changes_no_schedule() {
        for seed in 0..50 {
            let plain = crate::random::schedule(seed, LONG, HOSTS);
            assert_eq!(schedule_with_layout(seed, LONG, HOSTS, Layout::default()), plain, "seed {seed}");
        }
    }

    #[test]
    fn schedule_round_trips_and_hits_zones_and_replicas() {
        for seed in 0..50 {
            let made = schedule_with_layout(seed, LONG, HOSTS, Layout { zones: "2+1".parse().ok(), replicas: 1 });
            let text = made.to_string();
            assert!(text.contains(" crash zone:") && text.contains(" n4\n"), "seed {seed}");
            assert_eq!(Schedule::parse(&text, HOSTS), Ok(made), "seed {seed}");
        }
    }
}
