//! Random schedules in which operations overlap, with crashes after their steps. Every invariant must hold, and every
//! operation must end. Without a fault, operations must not block commits for longer than a switchover does.
//!
//! `HASUP_SIM_OPERATION_SEEDS=n` sets the number of schedules to run. `HASUP_SIM_OPERATION_SEED=n` runs one and prints
//! its trace.

use std::collections::BTreeSet;
use std::sync::Mutex;

use hasup_base::mutation::Mutations;
use hasup_ha::record::{ClusterOptions, MemberKind};

use crate::event::Event;
use crate::faults::{Fault, Schedule};
use crate::generate::random_fault;
use crate::handlers::{self, operations::running};
use crate::invariants;
use crate::operation_state::OperationKind;
use crate::parallel::find_lowest_seed;
use crate::rng::{Rng, SECOND, Time};
use crate::run::{RunOutcome, collect_outcomes, env_number};
use crate::world::World;

/// Ten schedules for each ordered pair of operations.
const DEFAULT_SEED_COUNT: u64 = 640;
const PAIRS: u64 = (OperationKind::ALL.len() * OperationKind::ALL.len()) as u64;
const HEAL_AT: Time = 20 * SECOND;
/// The time by which every operation must have ended.
const DEADLINE: Time = 120 * SECOND;
/// The longest pause of commits in a run without faults. A node's reboot takes longer.
const WRITE_GAP_MAX: Time = 4 * SECOND;

/// Creates the world of `seed`, which also selects the first two operations. Returns whether it has no faults.
fn create_world(seed: u64, is_traced: bool) -> (World, bool) {
    use MemberKind::Data;
    let mut rng = Rng::new(seed ^ 0x09E2_A710);
    let kinds = if rng.chance(150) { vec![Data; 5] } else { vec![Data; 3] };
    let (members, is_calm) = (kinds.len(), rng.chance(250));
    let faults = (0..if is_calm { 0 } else { rng.between(0, 2) })
        .map(|_| (rng.millis(3_000, 12_000), random_fault(&mut rng, members)));
    let faults: Vec<(Time, Fault)> = faults.collect();
    let schedule = Schedule {
        kinds,
        members,
        options: ClusterOptions::default(),
        has_database: true,
        allows_even_voters: false,
        priorities: Vec::new(),
        nofailover: None,
        zones: Default::default(),
        faults,
        armed: Vec::new(),
        heal_at: HEAL_AT,
        end: DEADLINE,
    };
    let mut world = World::new(&schedule, Mutations::default(), seed, is_traced);
    world.operations.has_warm_ups = true;
    world.operations.crashes_per_mille = if is_calm { 0 } else { rng.pick(&[150, 400, 1_000]) };
    (world.is_steady, world.acknowledged_at) = (is_calm, is_calm.then(Vec::new));
    let (all, pair) = (OperationKind::ALL, (seed % PAIRS) as usize);
    let third = rng.chance(300).then(|| rng.pick(&all));
    let mut at = rng.millis(3_000, 5_000);
    for kind in [all[pair / all.len()], all[pair % all.len()]].into_iter().chain(third) {
        let (node, target) = (rng.between(0, members as u64 - 1) as usize, rng.between(0, 3) as usize);
        world.schedule_after(at, Event::Order { node, kind, target, tries: 0 });
        at += if rng.chance(500) { rng.millis(0, 40) } else { rng.millis(40, 2_500) };
    }
    (0..members).for_each(|node| world.schedule_after(2 * SECOND, Event::OperationTimer { node }));
    (world, is_calm)
}

/// Describes the work that has not ended.
fn unfinished(world: &World) -> Option<String> {
    let state = world.raft.newest();
    let waits = |member| {
        let host = &world.nodes[world.index_of(member)];
        host.operations.reboot_wanted_in == Some(host.boots)
    };
    let (operations, waiting) = (running(state, |_| true), state.members.keys().copied().find(|member| waits(*member)));
    (!operations.is_empty() || waiting.is_some())
        .then(|| format!("{operations:?} never ended, and {waiting:?} waits for the lock"))
}

/// Returns the outcome of a run, and the operations that it has started.
fn run_seed(seed: u64, ignores_conflicts: bool, is_traced: bool) -> (RunOutcome, Vec<OperationKind>) {
    let (mut world, is_calm) = create_world(seed, is_traced);
    world.operations.ignores_conflicts = ignores_conflicts;
    // Crashes that were scheduled before the repair may last beyond it.
    let mut end = HEAL_AT + 4 * SECOND;
    loop {
        handlers::run_until(&mut world, end);
        let is_settled =
            unfinished(&world).is_none() && invariants::i10_writes_resume::health_problem(&world).is_none();
        if is_settled || world.violation.is_some() || end >= DEADLINE {
            break;
        }
        end += 2 * SECOND;
    }
    if let Some(what) = unfinished(&world) {
        world.report_violation("stuck", what);
    }
    // A reboot of one of two data nodes blocks commits, as `durability=two_nodes` demands.
    let has_spare = is_calm && world.raft.newest().members.len() > 2;
    let gaps = world.acknowledged_at.iter().flat_map(|times| times.windows(2));
    if let Some(gap) = gaps.filter(|_| has_spare).find(|pair| pair[1] - pair[0] > WRITE_GAP_MAX) {
        world.report_violation(
            "gap",
            format!("operations blocked commits from {} to {} ms", gap[0] / 1_000_000, gap[1] / 1_000_000),
        );
    }
    if world.violation.is_none() {
        invariants::on_run_end(&mut world);
    }
    let started = std::mem::take(&mut world.operations.started);
    (RunOutcome::from_world(seed, world), started)
}

#[test]
fn overlapping_operations_keep_every_invariant_and_end() {
    if let Some(seed) = env_number("HASUP_SIM_OPERATION_SEED") {
        let (outcome, _) = run_seed(seed, false, true);
        println!("{}", outcome.trace.join("\n"));
        return assert_eq!(outcome.violation, None);
    }
    let first = env_number("HASUP_SIM_FIRST").unwrap_or(0);
    let seeds = first..first + env_number("HASUP_SIM_OPERATION_SEEDS").unwrap_or(DEFAULT_SEED_COUNT);
    let pairs = Mutex::new(BTreeSet::new());
    let report = collect_outcomes(seeds, |seed| {
        let (outcome, started) = run_seed(seed, false, false);
        pairs.lock().unwrap().extend(started.windows(2).map(|pair| (pair[0], pair[1])));
        outcome
    });
    let pairs = pairs.into_inner().unwrap().len() as u64;
    println!("{report}{pairs} of {PAIRS} ordered pairs of operations have started");
    assert!(report.failures.is_empty(), "replay a seed with HASUP_SIM_OPERATION_SEED");
    assert!(pairs >= PAIRS - 4, "the schedules no longer start their operations");
}

#[test]
fn operations_without_admission_are_detected_as_stuck() {
    let pair = OperationKind::Rebuild as u64 * OperationKind::ALL.len() as u64 + OperationKind::Rebuild as u64;
    let stuck = |round| run_seed(round * PAIRS + pair, true, false).0.violation.filter(|it| it.rule == "stuck");
    assert!(find_lowest_seed(500, stuck).is_some());
}
