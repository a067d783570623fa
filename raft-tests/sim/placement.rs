//! Schedules in which a firewall drops the connections to a node's peer port, while its own connections work (L27).

use hasup_base::mutation::{Mutation, Mutations};
use hasup_ha::record::{ClusterOptions, MemberKind};

use crate::faults::Schedule;
use crate::handlers::run_until;
use crate::rng::{SECOND, Time};
use crate::world::World;

const SEEDS: u64 = 5;
/// The time at which the firewall starts, when the cluster has settled.
const BLOCKED_AT: Time = 8 * SECOND;
/// The time by which the leadership has moved for good.
const SETTLED_AT: Time = BLOCKED_AT + 5 * SECOND;
const HEAL_AT: Time = BLOCKED_AT + 30 * SECOND;
/// The active node.
const ACTIVE: usize = 0;

/// A firewall, which is set up in a world whose Raft leader is the given node.
type Firewall = fn(&mut World, usize);

fn schedule(kinds: &[MemberKind], has_database: bool, allows_even_voters: bool) -> Schedule {
    Schedule {
        kinds: kinds.to_vec(),
        members: kinds.len(),
        options: ClusterOptions::default(),
        has_database,
        allows_even_voters,
        priorities: Vec::new(),
        nofailover: None,
        zones: Default::default(),
        faults: Vec::new(),
        armed: Vec::new(),
        heal_at: HEAL_AT,
        end: HEAL_AT + 10 * SECOND,
    }
}

fn block_tcp(world: &mut World, leader: usize) {
    for from in (0..world.nodes.len()).filter(|from| *from != leader) {
        world.network.link_mut(from, leader).refused_since = Some(world.now);
    }
}

fn block_tcp_and_udp(world: &mut World, leader: usize) {
    block_tcp(world, leader);
    for from in 0..world.nodes.len() {
        world.network.link_mut(from, leader).drops_datagrams = true;
    }
}

/// Lets the standbys accept connections only from the leader and the active node, which alone can then take over.
fn block_between_standbys(world: &mut World, leader: usize) {
    let count = world.nodes.len();
    for from in (0..count).filter(|from| ![leader, ACTIVE].contains(from)) {
        for to in (0..count).filter(|to| ![from, ACTIVE].contains(to)) {
            world.network.link_mut(from, to).refused_since = Some(world.now);
        }
    }
}

/// Blocks the leader with `firewall`, and returns its successor. Fails unless one transfer settles the leadership, and
/// the active node works on under the same assignment.
fn run(schedule: &Schedule, firewall: Firewall, mutations: Mutations, seed: u64) -> Result<usize, String> {
    let mut world = World::new(schedule, mutations, seed, false);
    world.is_steady = true;
    run_until(&mut world, BLOCKED_AT);
    let blocked = world.raft.leader.expect("a settled cluster has a leader");
    assert_ne!(blocked, ACTIVE, "seed {seed}");
    let term = world.raft.term;
    let generation = |world: &World| world.raft.newest().record.as_ref().map(|(record, _)| record.generation);
    let generation_before = generation(&world);

    firewall(&mut world, blocked);
    run_until(&mut world, SETTLED_AT);
    let successor = world.raft.leader.filter(|leader| *leader != blocked).ok_or("the blocked node still leads")?;
    world.trace = Some(Vec::new());
    run_until(&mut world, HEAL_AT - SECOND);
    if world.raft.term != term + 1 {
        return Err(format!("the leadership has moved {} times", world.raft.term - term));
    }
    // The model ignores a transfer that fails, but a real one costs an election.
    if let Some(attempt) = world.trace.take().into_iter().flatten().find(|line| line.contains("(L27;")) {
        return Err(attempt);
    }
    assert!(world.now - world.last_acknowledged < SECOND, "writes have stopped (seed {seed})");

    run_until(&mut world, schedule.end);
    assert_eq!(world.violation, None, "seed {seed}");
    assert_eq!(generation(&world), generation_before, "seed {seed}");
    assert_ne!(world.raft.leader, Some(ACTIVE), "the leader stays on the active node after the repair (seed {seed})");
    Ok(successor)
}

#[test]
fn blocked_leader_transfers_to_a_standby_in_every_kind_of_cluster() {
    use MemberKind::{Data, Witness};
    let schedules = [
        schedule(&[Data; 3], true, false),
        schedule(&[Data; 5], true, false),
        schedule(&[Data, Data, Witness], true, false),
        schedule(&[Data; 3], false, false),
        schedule(&[Data; 4], false, true),
    ];
    for schedule in &schedules {
        for firewall in [block_tcp as Firewall, block_tcp_and_udp] {
            for seed in 0..SEEDS {
                let successor = run(schedule, firewall, Mutations::default(), seed);
                assert!(successor.as_ref().is_ok_and(|node| *node != ACTIVE), "{successor:?}: {seed}, {schedule:?}");
            }
            let mutated = run(schedule, firewall, Mutations::with_mutation(Mutation::StayBlockedLeader), 0);
            assert_eq!(mutated, Err("the blocked node still leads".to_owned()));
        }
    }
}

#[test]
fn active_node_does_not_return_the_leadership_to_a_blocked_voter() {
    let schedule = schedule(&[MemberKind::Data; 5], true, false);
    for seed in 0..SEEDS {
        assert_eq!(run(&schedule, block_between_standbys, Mutations::default(), seed), Ok(ACTIVE), "seed {seed}");
    }
    let mutations = Mutations::with_mutation(Mutation::TransferToBlockedVoter);
    assert!((0..SEEDS).any(|seed| run(&schedule, block_between_standbys, mutations, seed).is_err()));
}
