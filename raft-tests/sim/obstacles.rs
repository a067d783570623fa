//! Tests of the effect of obstacles on a failover (L12 e) and on the active node (L34). Random schedules include
//! obstacles too, and `invariants` checks each choice.

use hasup_base::mutation::{Mutation, Mutations};
use hasup_ha::condition::NodeCondition;
use hasup_ha::handover::{HandoverDecision, HandoverPlanner, HandoverView};
use hasup_ha::readiness::Readiness;
use hasup_ha::record::{ClusterOptions, Durability, MemberKind};

use crate::event::Event;
use crate::faults::{Fault, FaultTrigger, NodeSelector, Schedule, TriggeredFault};
use crate::handlers::run_until;
use crate::rng::{MS, SECOND, Time};
use crate::world::World;

const SEEDS: u64 = 10;
/// The time of the first fault, at which every cluster has formed.
const FIRST_FAULT: Time = 6 * SECOND;
/// The time at which node 0, which is active at first, loses power.
const LOSS: Time = FIRST_FAULT + 2 * SECOND;
const HEAL_AT: Time = 200 * SECOND;

fn world_with(durability: Durability, faults: Vec<(Time, Fault)>, mutations: Mutations, seed: u64) -> World {
    let schedule = Schedule {
        kinds: vec![MemberKind::Data; 3],
        members: 3,
        options: ClusterOptions { durability, ..ClusterOptions::default() },
        has_database: true,
        allows_even_voters: false,
        priorities: vec![100, 90, 80],
        nofailover: None,
        zones: Default::default(),
        faults,
        armed: Vec::new(),
        heal_at: HEAL_AT,
        end: HEAL_AT,
    };
    let mut world = World::new(&schedule, mutations, seed, false);
    world.is_steady = true;
    world
}

fn obstacle(node: usize, condition: NodeCondition) -> (Time, Fault) {
    (FIRST_FAULT, Fault::Obstacle { target: NodeSelector::Node(node), condition, lasts: HEAL_AT })
}

/// Returns the loss of the active node at a time when node 1 has more WAL than node 2.
fn loss_with_first_standby_ahead() -> Vec<(Time, Fault)> {
    let from = NodeSelector::Node(0);
    let slow = Fault::Slow { from, to: NodeSelector::Node(2), extra: 400 * MS, lasts: HEAL_AT };
    vec![(FIRST_FAULT, slow), (LOSS, Fault::Power { target: from, lasts: HEAL_AT })]
}

fn active_node(world: &World) -> usize {
    world.raft.newest().record.as_ref().map_or(0, |(assignment, _)| world.index_of(assignment.node))
}

fn is_writing(world: &World) -> bool {
    world.now - world.last_acknowledged < SECOND
}

#[test]
fn most_suitable_standby_takes_over_with_all_wal() {
    use NodeCondition::{DataDamaged, DiskLow, PartsMissing, ReplayStuck, SettingsPending, Unchecked};
    // Columns: the obstacle of the standby that is ahead, that of the other, and the next active node.
    let rows = [
        (DataDamaged, None, 2),
        (DiskLow, None, 2),
        (ReplayStuck, Some(SettingsPending), 2),
        (PartsMissing, Some(Unchecked), 2),
        (DataDamaged, Some(DataDamaged), 1),
        (DiskLow, Some(DataDamaged), 1),
        (Unchecked, None, 1),
    ];
    for (ahead, behind, expected) in rows {
        for seed in 0..SEEDS {
            let mut faults = loss_with_first_standby_ahead();
            faults.push(obstacle(1, ahead));
            faults.extend(behind.map(|condition| obstacle(2, condition)));
            let durability = if seed % 2 == 0 { Durability::TwoNodes } else { Durability::OneNode };
            let mut world = world_with(durability, faults, Mutations::default(), seed);

            run_until(&mut world, LOSS + SECOND);
            let most_wal = world.position_of(1);
            run_until(&mut world, LOSS + 6 * SECOND);

            let case = format!("{ahead:?}, {behind:?}, seed {seed}");
            assert_eq!(world.violation, None, "{case}");
            assert_eq!((active_node(&world), is_writing(&world)), (expected, true), "{case}");
            assert_eq!(world.raft.newest().record.as_ref().map(|(it, _)| it.start), most_wal, "{case}");
        }
    }
}

#[test]
fn choice_that_ignores_obstacles_is_detected() {
    let mut faults = loss_with_first_standby_ahead();
    faults.push(obstacle(1, NodeCondition::DataDamaged));
    let mut world = world_with(Durability::TwoNodes, faults, Mutations::with_mutation(Mutation::IgnoreObstacles), 0);
    run_until(&mut world, LOSS + 6 * SECOND);
    assert_eq!(world.violation.map(|violation| violation.rule), Some("L12"));
}

/// The ready standby loses its PostgreSQL in each of its fetches.
#[test]
fn writes_resume_on_the_impaired_standby_if_the_fetch_fails() {
    let run = |mutations: Mutations, seed: u64| {
        let mut faults = loss_with_first_standby_ahead();
        faults.push(obstacle(1, NodeCondition::DataDamaged));
        let mut world = world_with(Durability::TwoNodes, faults, mutations, seed);
        world.armed.push(TriggeredFault {
            trigger: FaultTrigger::Fetches,
            delay: (0, 0),
            fault: Fault::Postgres { target: NodeSelector::Node(2) },
            from: 0,
            times: u32::MAX,
        });
        run_until(&mut world, LOSS + 11 * SECOND);
        assert_eq!(world.violation, None, "seed {seed}");
        (active_node(&world), is_writing(&world))
    };
    for seed in 0..SEEDS {
        assert_eq!(run(Mutations::default(), seed), (1, true), "seed {seed}");
    }
    assert_eq!(run(Mutations::with_mutation(Mutation::AwaitFetchForever), 0), (0, false));
}

/// Lets each node decide on a handover once a second for 150 s, after `change` has set the obstacles. Returns the nodes
/// that were active, in order.
fn play_handovers(mutations: Mutations, change: impl Fn(&mut World)) -> Vec<usize> {
    let mut world = world_with(Durability::TwoNodes, Vec::new(), mutations, 1);
    let mut planners = vec![HandoverPlanner::default(); world.nodes.len()];
    let mut handovers = 0;
    let mut active_nodes = Vec::new();

    for second in 6..156 {
        run_until(&mut world, second * SECOND);
        change(&mut world);
        active_nodes.push(active_node(&world));

        for (node, planner) in planners.iter_mut().enumerate() {
            let daemon = world.nodes[node].daemon.as_ref().expect("no fault stops a daemon");
            let peers = daemon.core.view().peers;
            let ready = peers.iter().filter(|(_, peer)| Readiness::of_report(&peer.report).is_ready());
            let decision = planner.decide(&HandoverView {
                now: world.boot_time(node),
                me: world.nodes[node].id,
                assignment: &daemon.record.as_ref().expect("the cluster has formed").assignment,
                is_serving: daemon.serves_until.is_some() && daemon.goals.switchover.is_none(),
                conditions: &daemon.report.troubles,
                is_address_blocked: false,
                ready_nodes: ready.map(|(peer, _)| *peer).collect(),
                recent_handovers: handovers,
                role_changes_max: 6,
                mutations,
            });
            if matches!(decision, Some(HandoverDecision::HandOver(_))) {
                handovers += 1;
                world.schedule_after(0, Event::Fault { fault: Fault::Switchover { to: None } });
            }
        }
    }

    assert_eq!(world.violation, None);
    active_nodes.dedup();
    active_nodes
}

fn set_obstacles(world: &mut World, conditions: [Option<NodeCondition>; 3]) {
    for (host, condition) in world.nodes.iter_mut().zip(conditions) {
        host.obstacles = condition.map(|condition| (condition, HEAL_AT)).into_iter().collect();
    }
}

#[test]
fn active_node_hands_over_only_for_an_obstacle_that_stops_clients_and_only_to_a_ready_node() {
    use NodeCondition::{DataDamaged, DiskLow, PacketLoss, PartsMissing, ServicesBlocked, Unchecked};
    let rows: [(_, &[usize]); 7] = [
        ([Some(PacketLoss), None, None], &[0, 1]),
        ([Some(PartsMissing), Some(DiskLow), None], &[0, 2]),
        ([Some(PacketLoss), Some(DiskLow), Some(Unchecked)], &[0]),
        ([Some(PartsMissing); 3], &[0]),
        ([Some(DataDamaged), None, None], &[0]),
        ([Some(DiskLow), None, None], &[0]),
        // No address is blocked.
        ([Some(ServicesBlocked), None, None], &[0]),
    ];
    for (conditions, expected) in rows {
        let active_nodes = play_handovers(Mutations::default(), |world| set_obstacles(world, conditions));
        assert_eq!(active_nodes, expected, "{conditions:?}");
    }
}

#[test]
fn brief_obstacles_move_nothing() {
    let flapping = |world: &mut World| {
        let is_failing = !(world.now / SECOND).is_multiple_of(15);
        set_obstacles(world, [is_failing.then_some(NodeCondition::PacketLoss), None, None]);
    };
    assert_eq!(play_handovers(Mutations::default(), flapping), [0]);
}

#[test]
fn forced_switchover_to_a_node_with_an_obstacle_is_not_undone() {
    let forced = |world: &mut World| {
        set_obstacles(world, [None, None, Some(NodeCondition::PacketLoss)]);
        if world.now == 10 * SECOND {
            let fault = Fault::Switchover { to: Some(NodeSelector::Node(2)) };
            world.schedule_after(0, Event::Fault { fault });
        }
    };
    assert_eq!(play_handovers(Mutations::default(), forced), [0, 2]);
}

#[test]
fn obstacle_that_follows_the_role_moves_it_twice() {
    let following = |world: &mut World| {
        let active = active_node(world);
        set_obstacles(world, [0, 1, 2].map(|node| (node == active).then_some(NodeCondition::PacketLoss)));
    };
    assert_eq!(play_handovers(Mutations::default(), following).len(), 3);
    assert!(play_handovers(Mutations::with_mutation(Mutation::HandOverWithoutLimit), following).len() > 3);
}
