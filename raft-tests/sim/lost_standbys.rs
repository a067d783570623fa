//! Tests of L18 e to g, which say when a standby leaves the synchronous standby set. Each rule has a mutation that the
//! same schedule must detect.

use hasup_base::mutation::{Mutation, Mutations};
use hasup_ha::record::{ClusterOptions, MemberKind};

use crate::faults::{Fault, NodeSelector, PartitionDirection, Schedule};
use crate::handlers;
use crate::rng::{MS, Rng, SECOND, Time};
use crate::run::run_schedule;
use crate::world::World;

const SEEDS: u64 = 30;
/// The time of the first fault, at which every cluster has formed.
const FIRST_FAULT: Time = 6 * SECOND;
/// The end of all faults. It leaves time for a failover and several periods of `degrade_after`.
const HEAL_AT: Time = 60 * SECOND;

const FOUR_AND_A_WITNESS: [MemberKind; 5] =
    [MemberKind::Data, MemberKind::Data, MemberKind::Data, MemberKind::Data, MemberKind::Witness];

fn schedule(kinds: &[MemberKind], faults: Vec<(Time, Fault)>) -> Schedule {
    Schedule {
        kinds: kinds.to_vec(),
        members: kinds.len(),
        options: ClusterOptions::default(),
        has_database: true,
        allows_even_voters: false,
        priorities: Vec::new(),
        nofailover: None,
        zones: Default::default(),
        faults,
        armed: Vec::new(),
        heal_at: HEAL_AT,
        end: HEAL_AT + 30 * SECOND,
    }
}

/// Returns the power loss of the node with index `node`, from `at` until all faults end. Node 0 is active at first.
fn loss(at: Time, node: usize) -> (Time, Fault) {
    (at, Fault::Power { target: NodeSelector::Node(node), lasts: HEAL_AT - at })
}

/// Returns the world just before the faults of `schedule` end.
fn run_until_heal(schedule: &Schedule, mutations: Mutations, seed: u64) -> World {
    let mut world = World::new(schedule, mutations, seed, false);
    world.is_steady = true;
    handlers::run_until(&mut world, HEAL_AT - SECOND);
    world
}

/// Returns whether any assignment since the first fault has let commits wait for no standby.
fn has_waited_for_no_standby(world: &World) -> bool {
    let assignments = world.raft.log.iter().filter_map(|state| state.record.as_ref());
    let mut after_formation =
        assignments.skip_while(|(assignment, _)| assignment.voter_sets[0].len() < world.nodes.len());
    after_formation.any(|(assignment, _)| assignment.commit_sets.iter().any(|set| set.k == 0))
}

/// Returns the loss of two of the four data nodes, at once or up to 15 s apart.
fn two_losses(rng: &mut Rng) -> Vec<(Time, Fault)> {
    let (first, second) = rng.pick(&[(0, 1), (1, 0), (1, 2), (3, 0), (2, 3)]);
    let gap = if rng.chance(500) { 0 } else { rng.millis(0, 15_000) };
    vec![loss(FIRST_FAULT, first), loss(FIRST_FAULT + gap, second)]
}

#[test]
fn four_data_nodes_and_a_witness_write_again_after_losing_any_two_data_nodes() {
    let is_writing = |world: &World| world.now - world.last_acknowledged < 2 * SECOND;
    let mut is_mutation_detected = false;

    for seed in 0..SEEDS {
        let schedule = schedule(&FOUR_AND_A_WITNESS, two_losses(&mut Rng::new(seed)));
        let world = run_until_heal(&schedule, Mutations::default(), seed);
        assert_eq!(world.violation, None, "seed {seed}");
        assert!(is_writing(&world) && !has_waited_for_no_standby(&world), "seed {seed}: {:?}", schedule.faults);

        is_mutation_detected = is_mutation_detected
            || !is_writing(&run_until_heal(&schedule, Mutations::with_mutation(Mutation::KeepLostStandbys), seed));
    }
    assert!(is_mutation_detected);
}

/// A third fault hits around the time at which the set shrinks, and the lost nodes return with outdated data.
#[test]
fn no_commit_is_lost_if_another_fault_interrupts_the_shrinking_of_the_set() {
    for seed in 0..4 * SEEDS {
        let mut rng = Rng::new(seed);
        let mut faults = two_losses(&mut rng);
        let target = NodeSelector::Node(rng.pick(&[0, 1, 2, 3, 4]));
        let lasts = rng.millis(500, 20_000);
        let third = match rng.between(0, 3) {
            0 => Fault::Isolate { target, way: PartitionDirection::Both, lasts },
            1 => Fault::Postgres { target: NodeSelector::Active },
            2 => Fault::Power { target: NodeSelector::Active, lasts },
            _ => Fault::Freeze { target: NodeSelector::Active, lasts, stops_clock: true },
        };
        faults.push((FIRST_FAULT + rng.millis(9_500, 15_000), third));

        let outcome = run_schedule(seed, &schedule(&FOUR_AND_A_WITNESS, faults), Mutations::default(), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

/// Two witnesses keep the quorum although both standbys are lost.
#[test]
fn last_standby_stays_in_the_set() {
    let kinds = [MemberKind::Data, MemberKind::Data, MemberKind::Data, MemberKind::Witness, MemberKind::Witness];
    let schedule = schedule(&kinds, vec![loss(FIRST_FAULT, 1), loss(FIRST_FAULT, 2)]);
    for seed in 0..5 {
        assert!(!has_waited_for_no_standby(&run_until_heal(&schedule, Mutations::default(), seed)), "seed {seed}");
    }
    let mutated = run_until_heal(&schedule, Mutations::with_mutation(Mutation::DropLastStandby), 0);
    assert!(has_waited_for_no_standby(&mutated));
}

/// One standby is lost just after the guard has accepted the removal of the other, and before the leader acts on it.
#[test]
fn removal_waits_if_the_other_standby_is_lost_meanwhile() {
    let removal = (FIRST_FAULT + 3_000 * MS, Fault::Remove { target: NodeSelector::Node(2) });
    let schedule = schedule(&[MemberKind::Data; 3], vec![loss(FIRST_FAULT, 1), removal]);
    let mut is_mutation_detected = false;

    for seed in 0..SEEDS {
        let world = run_until_heal(&schedule, Mutations::default(), seed);
        assert!(!has_waited_for_no_standby(&world), "seed {seed}");
        assert_eq!(run_schedule(seed, &schedule, Mutations::default(), false).violation, None, "seed {seed}");

        let mutation = Mutations::with_mutation(Mutation::RemoveLastStandby);
        is_mutation_detected =
            is_mutation_detected || has_waited_for_no_standby(&run_until_heal(&schedule, mutation, seed));
    }
    assert!(is_mutation_detected);
}
