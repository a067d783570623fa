//! Tests of zones: that `durability=two_zones` survives the loss of any zone (L36), and that the status predicts it.

use std::collections::BTreeMap;

use hasup_base::mutation::Mutations;
use hasup_base::types::{NodeId, ZoneName};
use hasup_ha::capabilities::Capabilities;
use hasup_ha::record::{ClusterOptions, Durability, MemberKind};
use hasup_ha::zones::{MemberFacts, ZoneLoss, ZoneView, Zones};

use crate::faults::{Fault, NodeSelector, Schedule};
use crate::generate::random_schedule;
use crate::handlers;
use crate::rng::{MS, Rng, SECOND, Time};
use crate::run::run_schedule;
use crate::world::World;

/// The zone of each node, as one letter. A capital letter is a witness.
const LAYOUTS: [&str; 9] = ["abc", "aab", "abb", "abC", "aabbc", "abbcc", "aabbC", "aaabb", "aaabc"];
/// The time at which a zone is lost. Every cluster has formed by then.
const LOSS_AT: Time = 8 * SECOND;
/// The end of all faults. It leaves time for a failover and two periods of `degrade_after`.
const HEAL_AT: Time = 40 * SECOND;

fn zone(letter: char) -> ZoneName {
    letter.to_string().parse().unwrap()
}

fn zones(layout: &str) -> Zones {
    Zones { members: (1..).map(NodeId).zip(layout.chars().map(zone)).collect(), ..Zones::default() }
}

fn schedule(layout: &str, durability: Durability, faults: Vec<(Time, Fault)>) -> Schedule {
    let kind = |letter: char| if letter.is_uppercase() { MemberKind::Witness } else { MemberKind::Data };
    Schedule {
        kinds: layout.chars().map(kind).collect(),
        members: layout.len(),
        options: ClusterOptions { durability, ..ClusterOptions::default() },
        has_database: true,
        allows_even_voters: false,
        priorities: Vec::new(),
        nofailover: None,
        zones: zones(layout),
        faults,
        armed: Vec::new(),
        heal_at: HEAL_AT,
        end: HEAL_AT + 30 * SECOND,
    }
}

/// Returns the loss of the zone `lost`. The links between zones are slow before, so that nearby standbys confirm first.
fn zone_loss(layout: &str, lost: &ZoneName) -> Vec<(Time, Fault)> {
    let nodes = || layout.chars().map(zone).enumerate();
    let mut faults = Vec::new();
    for (node, own) in nodes() {
        for (other, _) in nodes().filter(|(_, other)| *other != own) {
            let (from, to) = (NodeSelector::Node(node), NodeSelector::Node(other));
            faults.push((LOSS_AT - SECOND, Fault::Slow { from, to, extra: 100 * MS, lasts: SECOND }));
        }
        if own == *lost {
            faults.push((LOSS_AT, Fault::Power { target: NodeSelector::Node(node), lasts: HEAL_AT - LOSS_AT }));
        }
    }
    faults
}

/// Returns the status's prediction for a cluster whose members are all healthy.
fn predict(world: &World, lost: &ZoneName) -> ZoneLoss {
    let state = world.raft.newest();
    let facts = |kind| MemberFacts {
        capabilities: Capabilities::unmarked(kind),
        is_reachable: true,
        is_current: kind == MemberKind::Data,
        lacks_database: false,
        cannot_take_over: false,
    };
    let members: BTreeMap<_, _> = state.members.iter().map(|(node, info)| (*node, facts(info.kind))).collect();
    let (assignment, _) = state.record.as_ref().unwrap();
    let durability = state.options.durability;
    ZoneView { zones: &world.zones, assignment, durability, is_paused: false, members: &members }.loss_of(lost)
}

/// Returns whether a node outside the zone `lost` has the newest acknowledged commit.
fn has_newest_commit_outside(world: &World, lost: &ZoneName) -> bool {
    let instance = world.instances.len() - 1;
    let acknowledged = world.instances[instance].acknowledged;
    let mut others = world.nodes.iter().filter(|node| world.zones.of(node.id) != Some(lost));
    others.any(|node| node.pg.wal.holds(instance, acknowledged))
}

/// Loses one zone, and returns the prediction, whether commits were lost, and whether writes stayed blocked.
fn lose_zone(layout: &str, durability: Durability, lost: &ZoneName, seed: u64) -> (ZoneLoss, bool, bool) {
    let schedule = schedule(layout, durability, zone_loss(layout, lost));
    let mut world = World::new(&schedule, Mutations::default(), seed, false);
    world.is_steady = true;

    handlers::run_until(&mut world, LOSS_AT - 2 * SECOND);
    let predicted = predict(&world, lost);
    handlers::run_until(&mut world, LOSS_AT + MS);
    let has_lost_commits = !has_newest_commit_outside(&world, lost);
    handlers::run_until(&mut world, HEAL_AT - SECOND);
    let is_blocked = world.now - world.last_acknowledged > 2 * SECOND;

    // The zone returns, and the cluster must become whole again.
    handlers::run_until(&mut world, schedule.end);
    crate::invariants::on_run_end(&mut world);
    assert_eq!(world.violation, None, "{layout} without {lost}, {durability:?}, seed {seed}");
    (predicted, has_lost_commits, is_blocked)
}

#[test]
fn loss_of_any_zone_has_the_predicted_outcome_and_costs_no_commit_with_two_zones() {
    for layout in LAYOUTS {
        for lost in ['a', 'b', 'c'].into_iter().filter(|it| layout.to_lowercase().contains(*it)).map(zone) {
            for durability in [Durability::TwoZones, Durability::TwoNodes] {
                let outcomes = [0, 1, 2].map(|seed| lose_zone(layout, durability, &lost, seed));
                let case = format!("{layout} without {lost}, {durability:?}: {outcomes:?}");

                let (predicted, ..) = outcomes[0];
                assert_eq!(predicted.loses_commits, outcomes.iter().any(|(_, has_lost, _)| *has_lost), "{case}");
                assert!(outcomes.iter().all(|(_, _, is_blocked)| *is_blocked == predicted.blocks_writes), "{case}");
                assert!(!(predicted.loses_commits && durability == Durability::TwoZones), "{case}");
            }
        }
    }
}

#[test]
fn standby_that_is_lost_does_not_block_a_later_failover() {
    let loss = |at, node| (at, Fault::Power { target: NodeSelector::Node(node), lasts: HEAL_AT - at });
    let schedule = schedule("aabbC", Durability::TwoZones, vec![loss(LOSS_AT, 2), loss(LOSS_AT + 15 * SECOND, 0)]);
    let mut world = World::new(&schedule, Mutations::default(), 0, false);
    world.is_steady = true;

    handlers::run_until(&mut world, HEAL_AT - SECOND);
    assert!(world.now - world.last_acknowledged < SECOND);
    assert_eq!(world.violation, None);
}

/// The node's guards refuse this state, but two changes at the same time can reach it.
#[test]
fn commits_block_if_no_standby_is_in_another_zone() {
    let change = |at, durability| (at, Fault::Durability { durability });
    let faults = vec![change(LOSS_AT, Durability::TwoZones), change(LOSS_AT + 20 * SECOND, Durability::TwoNodes)];
    let mut world = World::new(&schedule("aaa", Durability::OneNode, faults), Mutations::default(), 0, false);
    world.is_steady = true;

    handlers::run_until(&mut world, LOSS_AT + 19 * SECOND);
    assert!((LOSS_AT..LOSS_AT + SECOND).contains(&world.last_acknowledged), "{}", world.last_acknowledged);
    handlers::run_until(&mut world, LOSS_AT + 23 * SECOND);
    assert!(world.now - world.last_acknowledged < SECOND);
    assert_eq!(world.violation, None);
}

#[test]
fn commit_within_one_zone_is_detected() {
    let schedule = schedule("aab", Durability::TwoNodes, zone_loss("aab", &zone('a')));
    let mut world = World::new(&schedule, Mutations::default(), 0, false);
    handlers::run_until(&mut world, LOSS_AT - 2 * SECOND);
    assert_eq!(world.violation, None);

    // Apply the check to a cluster that does not keep the rule.
    world.two_zones_since = Some(0);
    handlers::run_until(&mut world, LOSS_AT);
    assert!(format!("{:?}", world.violation).contains("L36"), "{:?}", world.violation);
}

#[test]
fn standby_in_the_zone_of_the_active_node_becomes_a_voter() {
    let mut schedule = schedule("abcaa", Durability::TwoZones, Vec::new());
    schedule.members = 3;
    schedule.faults = vec![(LOSS_AT, Fault::Join { node: 3 }), (LOSS_AT, Fault::Join { node: 4 })];
    // The check at the end of a run requires five voters.
    assert_eq!(run_schedule(0, &schedule, Mutations::default(), false).violation, None);
}

/// Runs the general random schedules under `two_zones`, without the requests that the node's guards would refuse.
fn run_random_schedules(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut schedule = random_schedule(seed);
        let layouts: &[&str] = match (schedule.members, schedule.kinds.len()) {
            (3, 3) => &["abc", "aab", "abb", "aba"],
            (3.., 5) => &["abcab", "abacc", "abaab", "abbbc"],
            _ => continue,
        };
        let layout = Rng::new(seed).pick(layouts);
        schedule.zones = zones(if schedule.kinds[2] == MemberKind::Witness { "abc" } else { layout });
        schedule.options.durability = Durability::TwoZones;

        let is_allowed =
            |fault: &Fault| !matches!(fault, Fault::Remove { .. } | Fault::Rebuild { .. } | Fault::Durability { .. });
        schedule.faults.retain(|(_, fault)| is_allowed(fault));
        schedule.armed.retain(|armed| is_allowed(&armed.fault));
        assert_eq!(run_schedule(seed, &schedule, Mutations::default(), false).violation, None, "seed {seed}, {layout}");
    }
}

#[test]
fn every_commit_is_in_two_zones_under_random_faults() {
    run_random_schedules(0..200);
}

#[test]
#[ignore = "full"]
fn every_commit_is_in_two_zones_under_many_random_faults() {
    run_random_schedules(200..5_000);
}
