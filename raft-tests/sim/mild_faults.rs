//! A simulator test of mild faults, each lasting a day, that must not cause a failover.

use hasup_base::mutation::Mutations;
use hasup_ha::record::{ClusterOptions, MemberKind};

use crate::faults::{Fault, NodeSelector, Schedule};
use crate::parallel::find_lowest_seed;
use crate::rng::{MS, SECOND, Time};
use crate::run::{RunOutcome, run_schedule};

const MINUTE: Time = 60 * SECOND;
const DAY: Time = 24 * 60 * MINUTE;
/// The virtual time at which the faults start, after the cluster has formed.
const FAULTS_START: Time = 10 * SECOND;

/// The kinds of mild fault that must cause no failover in a day. The last entry combines all the others.
const MILD_FAULTS: [&str; 5] = ["loss", "jitter", "a disk that stands", "a slow processor", "all of it"];

/// Returns the timed faults that inject `trouble` for one day.
fn faults_for_a_day(trouble: &str) -> Vec<(Time, Fault)> {
    let is = |name| trouble == name || trouble == "all of it";
    let mut faults = Vec::new();
    let per_mille = if is("loss") { 200 } else { 0 };
    let jitter = if is("jitter") { 200 * MS } else { 0 };
    if per_mille + jitter > 0 {
        // Affect the active node's packets first, then a standby's.
        let half = DAY / 2;
        faults.push((FAULTS_START, Fault::Flaky { target: NodeSelector::Active, per_mille, jitter, lasts: half }));
        faults.push((
            FAULTS_START + half,
            Fault::Flaky { target: NodeSelector::Standby(0), per_mille, jitter, lasts: half },
        ));
    }
    if is("a slow processor") {
        faults.push((FAULTS_START, Fault::Busy { target: NodeSelector::Active, late: 100 * MS, lasts: DAY }));
    }
    if is("a disk that stands") {
        faults.extend((1..DAY / MINUTE).map(|minute| {
            let target = NodeSelector::Node(usize::try_from(minute % 3).unwrap_or(0));
            (FAULTS_START + minute * MINUTE, Fault::DiskStall { target, lasts: 5 * SECOND })
        }));
    }
    faults.sort_by_key(|(at, _)| *at);
    faults
}

#[test]
#[ignore = "full"]
fn day_of_mild_faults_causes_no_failover() {
    let is_calm = |outcome: &RunOutcome| outcome.violation.is_none() && outcome.promotions == 1;
    let trouble = |day: u64| MILD_FAULTS[usize::try_from(day).expect("a few days")];
    let play = |day: u64| {
        let schedule = Schedule {
            kinds: vec![MemberKind::Data; 3],
            members: 3,
            options: ClusterOptions::default(),
            has_database: true,
            allows_even_voters: false,
            priorities: Vec::new(),
            nofailover: None,
            zones: Default::default(),
            faults: faults_for_a_day(trouble(day)),
            armed: Vec::new(),
            heal_at: FAULTS_START + DAY,
            end: FAULTS_START + DAY + 5 * SECOND,
        };
        Some(run_schedule(day, &schedule, Mutations::default(), false)).filter(|outcome| !is_calm(outcome))
    };
    if let Some((day, outcome)) = find_lowest_seed(u64::try_from(MILD_FAULTS.len()).expect("a few days"), play) {
        let RunOutcome { promotions, violation, .. } = outcome;
        panic!("needless failover (a day of {}, {promotions} promotions): {violation:?}", trouble(day));
    }
}
