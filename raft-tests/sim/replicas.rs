//! Tests of replicas (L37): they follow a standby, find a new source by themselves, and affect no writer.

use hasup_base::mutation::Mutations;
use hasup_base::types::NodeId;
use hasup_ha::record::MemberKind;
use hasup_ha::zones::Zones;

use crate::faults::{Fault, NodeSelector, Schedule};
use crate::generate::random_schedule;
use crate::handlers;
use crate::regressions::three_node_schedule;
use crate::rng::{MS, Rng, SECOND, Time};
use crate::run::run_schedule;
use crate::world::World;

/// The index of the replica beside three data nodes.
const REPLICA: usize = 3;
/// A time at which the replica has joined and streams.
const SETTLED_AT: Time = 8 * SECOND;

fn add_replica(schedule: &mut Schedule, joins_at: Time) -> NodeSelector {
    let node = schedule.kinds.len();
    schedule.kinds.push(MemberKind::Replica);
    schedule.faults.push((joins_at, Fault::Join { node }));
    NodeSelector::Node(node)
}

/// Returns three data nodes and a replica in the `zones` that the letters name, as they are at [`SETTLED_AT`].
fn settled_world(zones: &str, faults: Vec<(Time, Fault)>) -> World {
    let mut schedule = Schedule { heal_at: 60 * SECOND, end: 90 * SECOND, ..three_node_schedule(faults) };
    add_replica(&mut schedule, 2 * SECOND);
    let members = (1..).map(NodeId).zip(zones.chars().map(|letter| letter.to_string().parse().unwrap())).collect();
    schedule.zones = Zones { members, ..Zones::default() };

    let mut world = World::new(&schedule, Mutations::default(), 0, false);
    world.is_steady = true;
    handlers::run_until(&mut world, SETTLED_AT);
    world
}

/// Returns the index of the node that the replica streams from.
fn source(world: &World) -> Option<usize> {
    world.nodes[REPLICA].pg.receiver.map(|stream| world.streams[stream].primary)
}

fn loss(at: Time, node: usize) -> (Time, Fault) {
    (at, Fault::Power { target: NodeSelector::Node(node), lasts: 10 * SECOND })
}

#[test]
fn source_is_in_the_own_zone_if_possible_and_then_a_standby() {
    for (zones, expected) in [("abcc", 2), ("abcb", 1), ("abca", 0), ("abaa", 2), ("aabd", 1), ("", 1)] {
        assert_eq!(source(&settled_world(zones, Vec::new())), Some(expected), "{zones}");
    }
}

#[test]
fn replica_survives_the_loss_of_its_source_and_a_failover_without_a_new_copy() {
    let mut world = settled_world("", vec![loss(SETTLED_AT + SECOND, 1), loss(SETTLED_AT + 20 * SECOND, 0)]);
    let incarnation = world.nodes[REPLICA].disk.durable.incarnation;

    handlers::run_until(&mut world, SETTLED_AT + 4 * SECOND);
    assert_eq!(source(&world), Some(2));
    handlers::run_until(&mut world, SETTLED_AT + 25 * SECOND);
    assert!(source(&world).is_some_and(|node| node != 0));
    assert_eq!(world.nodes[REPLICA].disk.durable.incarnation, incarnation);
    assert_eq!(world.violation, None);
}

#[test]
fn loss_and_return_of_a_replica_change_nothing_in_the_assignment() {
    let mut world = settled_world("abca", vec![loss(SETTLED_AT + SECOND, REPLICA)]);
    let assignment = world.raft.newest().record.clone();

    for tenth in 0..300 {
        handlers::run_until(&mut world, SETTLED_AT + tenth * 100 * MS);
        assert!(world.now - world.last_acknowledged < 300 * MS, "writes have paused at {}", world.now);
    }
    assert_eq!(world.raft.newest().record, assignment);
    assert_eq!(source(&world), Some(0));
}

/// Runs the general random schedules with two replicas, one of which prefers the first active node as its source.
/// With odd seeds, the other is a delayed one.
fn run_random_schedules(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut schedule = random_schedule(seed);
        let mut rng = Rng::new(seed);
        for _ in 0..2 {
            let target = add_replica(&mut schedule, rng.millis(500, 6_000));
            let power_loss = Fault::Power { target, lasts: rng.millis(100, 4_000) };
            schedule.faults.push((rng.millis(7_000, 25_000), power_loss));
        }
        if seed % 2 == 1 {
            let first = schedule.kinds.len() - 2;
            schedule.kinds[first] = MemberKind::DelayedReplica;
        }
        let near = [1, schedule.kinds.len() as u64].map(|node| (NodeId(node), "a".parse().unwrap()));
        schedule.zones = Zones { members: near.into(), ..Zones::default() };
        assert_eq!(run_schedule(seed, &schedule, Mutations::default(), false).violation, None, "seed {seed}");
    }
}

#[test]
fn replicas_break_no_invariant_and_catch_up_after_random_faults() {
    run_random_schedules(0..100);
}

#[test]
#[ignore = "full"]
fn replicas_break_no_invariant_and_catch_up_after_many_random_faults() {
    run_random_schedules(100..4_000);
}
