//! Random schedules in which `hasup recover` runs on clones, on removed nodes and on disks rolled back to a snapshot
//! (I13).
//!
//! `HASUP_SIM_OUTSIDER_SEEDS=n` sets the number of schedules to run. `HASUP_SIM_OUTSIDER_SEED=n` runs one and prints
//! its trace.

use hasup_base::mutation::{Mutation, Mutations};
use hasup_ha::record::{ClusterOptions, MemberKind, MinorityPolicy};

use crate::faults::{Fault, NodeSelector, PartitionDirection, Schedule};
use crate::generate::random_fault;
use crate::parallel::find_lowest_seed;
use crate::rng::{Rng, SECOND, Time};
use crate::run::{RunOutcome, collect_outcomes, env_number, run_schedule};

const DEFAULT_SEED_COUNT: u64 = 100;

/// Generates the cluster layout and fault schedule of `seed`.
pub fn random_schedule(seed: u64) -> Schedule {
    use MemberKind::{Data, Witness};
    let mut rng = Rng::new(seed ^ 0xC107_E000);
    let kinds = match rng.between(0, 9) {
        0 => vec![Data; 5],
        1 => vec![Data, Data, Witness],
        _ => vec![Data; 3],
    };
    let members = kinds.len();
    let mut options = ClusterOptions::default();
    if rng.chance(300) {
        options.minority.policy = MinorityPolicy::Active;
    }
    let is_healthy = rng.chance(300);
    let faults =
        if is_healthy { faults_for_healthy_cluster(&mut rng) } else { faults_for_troubled_cluster(&mut rng, members) };
    Schedule {
        kinds,
        members,
        options,
        has_database: true,
        allows_even_voters: false,
        priorities: Vec::new(),
        nofailover: None,
        zones: Default::default(),
        faults,
        armed: Vec::new(),
        heal_at: 32 * SECOND,
        end: 85 * SECOND,
    }
}

/// Returns the faults by which a standby is powered off and removed at `at`, boots without a network, is recovered, and
/// is reconnected `isolated_for` later.
fn removed_and_recovered(rng: &mut Rng, node: usize, at: Time, isolated_for: Time) -> Vec<(Time, Fault)> {
    let target = NodeSelector::Node(node);
    let recovered = rng.millis(7_000, 9_000);
    vec![
        (at, Fault::Isolate { target, way: PartitionDirection::Both, lasts: recovered + SECOND + isolated_for }),
        (at, Fault::Power { target, lasts: 4 * SECOND }),
        (at + SECOND, Fault::Remove { target }),
        (at + recovered, Fault::Recover { target }),
    ]
}

/// Generates one recovery on a clone or removed node, while the cluster has nothing worse than a failover or a daemon
/// restart.
fn faults_for_healthy_cluster(rng: &mut Rng) -> Vec<(Time, Fault)> {
    let at = rng.millis(4_000, 7_000);
    let isolated_for = if rng.chance(200) { 0 } else { rng.millis(8_000, 14_000) };
    let (mut faults, recovered_at) = if rng.chance(400) {
        (removed_and_recovered(rng, 1, at, isolated_for), at + 9 * SECOND)
    } else {
        let snapshot = Fault::Snapshot { target: NodeSelector::Node(rng.between(0, 1) as usize) };
        let recovered_at = at + rng.millis(100, 5_000);
        (
            vec![(at, snapshot), (recovered_at, Fault::RecoverSnapshot { is_rollback: false, isolated_for })],
            recovered_at,
        )
    };
    faults.push((0, Fault::ExpectHealthy));
    if isolated_for > 0 {
        let trouble = rng.pick(&[0, 1, 2]);
        let trouble = match trouble {
            0 => Fault::Switchover { to: None },
            1 => Fault::Postgres { target: NodeSelector::Active },
            _ => Fault::Daemon { target: NodeSelector::Active, back: rng.millis(100, 1_500) },
        };
        faults.push((recovered_at + rng.millis(0, 2_000), trouble));
    }
    faults
}

/// Generates one or two recoveries on clones, removed nodes or rolled-back disks, or the reboot of a removed active
/// node, among random faults.
fn faults_for_troubled_cluster(rng: &mut Rng, members: usize) -> Vec<(Time, Fault)> {
    let mut faults = Vec::new();
    for _ in 0..rng.between(1, 2) {
        let (at, isolated_for) = (rng.millis(3_000, 12_000), if rng.chance(200) { 0 } else { rng.millis(500, 15_000) });
        let node = rng.between(0, members as u64 - 1) as usize;
        match rng.between(0, 9) {
            0..=1 => faults.extend(removed_and_recovered(rng, node, at, isolated_for)),
            2 => {
                let target = NodeSelector::Node(0);
                faults.push((at, Fault::Power { target, lasts: rng.millis(7_000, 12_000) }));
                faults.push((at + 4 * SECOND, Fault::Remove { target }));
            }
            kind => {
                let recovered_at = at + rng.millis(100, 8_000);
                faults.push((at, Fault::Snapshot { target: NodeSelector::Node(node) }));
                if rng.chance(300) {
                    // A real disaster: only the snapshot is left until the old machines return.
                    faults.push((recovered_at - 1, Fault::PowerAll { lasts: rng.millis(2_000, 10_000) }));
                }
                faults.push((recovered_at, Fault::RecoverSnapshot { is_rollback: kind > 6, isolated_for }));
            }
        }
    }
    for _ in 0..rng.between(0, 4) {
        // `members + 1` includes the first clone.
        faults.push((rng.millis(2_000, 29_000), random_fault(rng, members + 1)));
    }
    faults.extend(rng.chance(200).then(|| (rng.millis(10_000, 31_000), Fault::Replay { count: 40 })));
    faults
}

fn run_seed(seed: u64, rules: Mutations, is_traced: bool) -> RunOutcome {
    run_schedule(seed, &random_schedule(seed), rules, is_traced)
}

#[test]
fn clones_removals_and_rollbacks_leave_one_writer_and_lose_nothing() {
    if let Some(seed) = env_number("HASUP_SIM_OUTSIDER_SEED") {
        let outcome = run_seed(seed, Mutations::default(), true);
        println!("{}", outcome.trace.join("\n"));
        return assert_eq!(outcome.violation, None);
    }
    let first = env_number("HASUP_SIM_FIRST").unwrap_or(0);
    let seeds = first..first + env_number("HASUP_SIM_OUTSIDER_SEEDS").unwrap_or(DEFAULT_SEED_COUNT);
    let report = collect_outcomes(seeds, |seed| run_seed(seed, Mutations::default(), false));
    println!("{report}");
    assert!(report.failures.is_empty(), "replay a seed with HASUP_SIM_OUTSIDER_SEED");
}

/// The simulator detects the absence of two rules that release 0.10.0 lacks: overruling a recovery, and stopping a
/// removed node.
#[test]
#[ignore = "full"]
fn missing_overrule_or_a_serving_removed_node_is_detected() {
    for mutation in [Mutation::NeverOverrule, Mutation::ServeRemoved] {
        let broken = |seed| run_seed(seed, Mutations::with_mutation(mutation), false).violation;
        let found = find_lowest_seed(500, broken).map(|(_, violation)| violation.rule);
        assert!(matches!(found, Some("I12" | "I13")), "{mutation}: {found:?}");
    }
}

/// In these schedules, a node learns of a later epoch while it restarts PostgreSQL for minority writes.
#[test]
fn a_fence_cancels_minority_writes_that_are_starting() {
    for seed in [2621, 18860, 30253] {
        assert_eq!(run_seed(seed, Mutations::default(), false).violation, None, "seed {seed}");
    }
}
