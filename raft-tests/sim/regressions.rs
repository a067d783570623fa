//! Hand-written simulator schedules, each of which checks one guarantee with many seeds.

use hasup_base::mutation::{Mutation, Mutations};
use hasup_ha::condition::NodeCondition;
use hasup_ha::record::{ClusterOptions, Durability, MemberKind, MinorityPolicy};

use crate::clock::MAX_TOLERATED_DRIFT_PPM;
use crate::faults::{Fault, FaultTrigger, NodeSelector, PartitionDirection, Schedule, TriggeredFault};
use crate::handlers;
use crate::parallel::find_lowest_seed;
use crate::rng::{MS, SECOND, Time};
use crate::run::run_schedule;
use crate::world::World;

pub fn three_node_schedule(faults: Vec<(Time, Fault)>) -> Schedule {
    Schedule {
        kinds: vec![MemberKind::Data; 3],
        members: 3,
        options: ClusterOptions::default(),
        has_database: true,
        allows_even_voters: false,
        priorities: Vec::new(),
        nofailover: None,
        zones: Default::default(),
        faults,
        armed: Vec::new(),
        heal_at: 32 * SECOND,
        end: 60 * SECOND,
    }
}

fn assert_no_violation(schedule: &Schedule, seeds: u64) {
    for seed in 0..seeds {
        let outcome = run_schedule(seed, schedule, Mutations::default(), false);
        if outcome.violation.is_some() {
            let replay = run_schedule(seed, schedule, Mutations::default(), true);
            let from = replay.trace.len().saturating_sub(60);
            panic!("seed {seed} fails: {:?}\n{}", outcome.violation, replay.trace[from..].join("\n"));
        }
    }
}

#[test]
fn an_hour_of_20_percent_heartbeat_loss_causes_no_failover() {
    let mut schedule = three_node_schedule(vec![(2 * SECOND, Fault::Loss { per_mille: 200, lasts: 3_600 * SECOND })]);
    schedule.heal_at = 3_602 * SECOND;
    schedule.end = 3_605 * SECOND;
    for seed in 0..3 {
        let outcome = run_schedule(seed, &schedule, Mutations::default(), false);
        assert_eq!(outcome.violation, None);
        assert_eq!(outcome.promotions, 1, "needless failover (seed {seed})");
    }
}

#[test]
fn repeated_daemon_kills_cause_no_failover() {
    let kill = |at: Time| (at, Fault::Daemon { target: NodeSelector::Active, back: 400 * MS });
    let schedule = three_node_schedule((0..8).map(|round| kill((3 + 3 * round) * SECOND)).collect());
    for seed in 0..30 {
        let outcome = run_schedule(seed, &schedule, Mutations::default(), false);
        assert_eq!(outcome.violation, None);
        assert_eq!(outcome.promotions, 1, "needless failover (seed {seed})");
    }
}

#[test]
fn writes_resume_even_if_all_standbys_have_diverged() {
    let freeze = Fault::Freeze { target: NodeSelector::Active, lasts: 3_917 * MS, stops_clock: true };
    let cut = Fault::Isolate { target: NodeSelector::Active, way: PartitionDirection::Both, lasts: 3_986 * MS };
    let kill = Fault::Postgres { target: NodeSelector::Active };
    assert_no_violation(&three_node_schedule(vec![(2_020 * MS, freeze), (3_055 * MS, cut), (7_048 * MS, kill)]), 60);
}

/// Runs a three-node cluster with `minority=active` until `end`. From 5 s on, the active node is partitioned for
/// `active_lasts`, and the standbys from each other for `standbys_last`.
fn run_minority_partition(seed: u64, active_lasts: Time, standbys_last: Option<Time>, end: Time) -> World {
    let active = Fault::Isolate { target: NodeSelector::Active, way: PartitionDirection::Both, lasts: active_lasts };
    let standbys = standbys_last.map(|lasts| Fault::Link {
        from: NodeSelector::Standby(0),
        to: NodeSelector::Standby(1),
        is_both: true,
        lasts,
    });
    let mut schedule =
        three_node_schedule(standbys.into_iter().chain([active]).map(|fault| (5 * SECOND, fault)).collect());
    schedule.options.minority.policy = MinorityPolicy::Active;
    let mut world = World::new(&schedule, Mutations::default(), seed, false);
    // Disable random stalls, which could prevent minority writes altogether.
    world.is_steady = true;
    handlers::run_until(&mut world, end);
    assert_eq!(world.violation, None, "seed {seed}");
    world
}

#[test]
fn minority_writes_stay_if_the_links_of_a_three_way_partition_return_one_after_another() {
    for seed in 0..40 {
        let world = run_minority_partition(seed, 12 * SECOND + seed * 100 * MS, Some(12 * SECOND), 40 * SECOND);
        let alone = world.instances.iter().position(|instance| instance.minority_since.is_some()).unwrap();
        let acknowledged = world.instances[alone].acknowledged;
        assert!(world.nodes.iter().all(|node| node.pg.wal.holds(alone, acknowledged)), "seed {seed} lost them");
    }
}

#[test]
fn the_wait_for_minority_writes_is_bounded_and_does_not_delay_an_ordinary_failover() {
    // The active node stays away. The standbys either keep their quorum, or regain it at 11 s.
    for (standbys_last, deadline) in [(None, 11 * SECOND), (Some(6 * SECOND), 25 * SECOND)] {
        for seed in 0..10 {
            let world = run_minority_partition(seed, 26 * SECOND, standbys_last, deadline);
            let first = world.instances[0].node;
            assert!(world.instances.iter().any(|instance| instance.node != first), "seed {seed}, {standbys_last:?}");
        }
    }
}

#[test]
fn repeatedly_interrupted_rejoin_completes() {
    let off = |at: Time, lasts: Time| (at, Fault::Power { target: NodeSelector::Active, lasts });
    let first =
        (3 * SECOND, Fault::Isolate { target: NodeSelector::Active, way: PartitionDirection::Both, lasts: 3 * SECOND });
    let mut faults = vec![first];
    faults.extend((0..6).map(|round| off(6_300 * MS + round * 3_700 * MS, 900 * MS)));
    assert_no_violation(&three_node_schedule(faults), 60);
}

#[test]
fn successive_resignations_do_not_make_the_next_node_suspected_at_once() {
    let kill = |at: Time| (at, Fault::Postgres { target: NodeSelector::Active });
    let cut =
        (3 * SECOND, Fault::Isolate { target: NodeSelector::Active, way: PartitionDirection::Both, lasts: 6 * SECOND });
    assert_no_violation(
        &three_node_schedule(vec![cut, kill(9_500 * MS), kill(9_900 * MS), kill(11 * SECOND), kill(11_300 * MS)]),
        60,
    );
}

#[test]
fn guard_death_between_arming_and_promotion_leaves_no_unguarded_primary() {
    let mut schedule =
        three_node_schedule(vec![(3 * SECOND, Fault::Power { target: NodeSelector::Active, lasts: 9 * SECOND })]);
    let fault = Fault::Guard { target: NodeSelector::Active, back: 20 * MS };
    schedule.armed = vec![TriggeredFault {
        trigger: FaultTrigger::Assigned,
        delay: (20 * MS, 80 * MS),
        fault,
        from: 2 * SECOND,
        times: 1,
    }];
    assert_no_violation(&schedule, 100);
}

#[test]
fn former_asynchronous_primary_acknowledges_no_commit_early_after_restart() {
    // With a witness, the synchronous standby set becomes empty. PostgreSQL must not keep that setting across a
    // restart.
    let mut schedule = three_node_schedule(vec![
        (2_500 * MS, Fault::Power { target: NodeSelector::Standby(0), lasts: 14 * SECOND }),
        (15 * SECOND, Fault::Postgres { target: NodeSelector::Active }),
        (18 * SECOND, Fault::Postgres { target: NodeSelector::Active }),
        (24 * SECOND, Fault::Postgres { target: NodeSelector::Active }),
    ]);
    schedule.kinds[2] = MemberKind::Witness;
    assert_no_violation(&schedule, 60);
}

#[test]
fn removing_two_nodes_at_once_leaves_no_wal_sender_with_stale_standby_names() {
    let remove = |which| Fault::Remove { target: NodeSelector::Standby(which) };
    // The remaining standbys are slow, so the departing ones hold WAL that they lack.
    let far = |which| Fault::Slow {
        from: NodeSelector::Active,
        to: NodeSelector::Standby(which),
        extra: 70 * MS,
        lasts: 20 * SECOND,
    };
    let mut schedule = three_node_schedule(vec![
        (4 * SECOND, far(2)),
        (4 * SECOND, far(3)),
        (5 * SECOND, remove(0)),
        (5_010 * MS, remove(1)),
    ]);
    schedule.kinds = vec![MemberKind::Data; 5];
    schedule.members = 5;
    assert_no_violation(&schedule, 60);
}

#[test]
fn requested_rebuild_of_a_standby_loses_no_commit() {
    let rebuild = (4 * SECOND, Fault::Rebuild { target: NodeSelector::Standby(0) });
    for lost in [NodeSelector::Active, NodeSelector::Standby(0), NodeSelector::Standby(1)] {
        for after in [10 * MS, 80 * MS, 400 * MS, 3 * SECOND] {
            let fault = Fault::Power { target: lost, lasts: 7 * SECOND };
            assert_no_violation(&three_node_schedule(vec![rebuild.clone(), (4 * SECOND + after, fault)]), 10);
        }
    }
}

#[test]
fn leases_never_overlap_when_their_duration_changes() {
    let set = |at: Time, thousandths| (at, Fault::Multiplier { thousandths });
    let cut = |at: Time| {
        (at, Fault::Isolate { target: NodeSelector::Active, way: PartitionDirection::Both, lasts: 9 * SECOND })
    };
    let late = |which| (4 * SECOND, Fault::SlowApply { target: NodeSelector::Standby(which), lasts: 2_500 * MS });
    // The peers shorten the lease while the active node still holds a long one and is then partitioned.
    assert_no_violation(&three_node_schedule(vec![set(3 * SECOND, 3_000), set(8 * SECOND, 500), cut(8_030 * MS)]), 40);
    // The active node lengthens the lease before its peers have applied the change.
    assert_no_violation(&three_node_schedule(vec![late(0), late(1), set(5 * SECOND, 4_000), cut(6 * SECOND)]), 40);
    // A restarted peer must remember its lease promise.
    let restart = |which, at| (at, Fault::Daemon { target: NodeSelector::Standby(which), back: 100 * MS });
    let restarts = [restart(0, 8_050 * MS), restart(1, 8_060 * MS)];
    let mut faults = vec![set(3 * SECOND, 4_000), set(8 * SECOND, 500), cut(8_030 * MS)];
    faults.extend(restarts);
    assert_no_violation(&three_node_schedule(faults), 40);
}

#[test]
fn blocked_first_write_yields_to_a_change_of_the_synchronous_standbys() {
    // The synchronous standby is down and has left the set, and the daemon restarts with standby names that no node
    // satisfies.
    let mut schedule = three_node_schedule(vec![
        (4 * SECOND, Fault::Power { target: NodeSelector::Standby(0), lasts: 14 * SECOND }),
        (20 * SECOND, Fault::Power { target: NodeSelector::Standby(0), lasts: 9 * SECOND }),
    ]);
    schedule.kinds[2] = MemberKind::Witness;
    let fault = Fault::Daemon { target: NodeSelector::Active, back: 150 * MS };
    schedule.armed = vec![TriggeredFault {
        trigger: FaultTrigger::SetsChange,
        delay: (0, 5 * MS),
        fault,
        from: 10 * SECOND,
        times: 3,
    }];
    assert_no_violation(&schedule, 60);
}

/// Returns whether a node was promoted under a later generation than the first. The first node may have been lost
/// before its own promotion completed.
fn has_failover(seed: u64, schedule: &Schedule) -> bool {
    let trace = run_schedule(seed, schedule, Mutations::default(), true).trace;
    let promoted = |line: &&String| line.contains(" promoted under generation ");
    trace.iter().filter(promoted).any(|line| !line.contains(" generation 1,"))
}

#[test]
fn unreachable_active_node_is_replaced_with_one_node_durability() {
    let way = |way| vec![(4 * SECOND, Fault::Isolate { target: NodeSelector::Active, way, lasts: 9 * SECOND })];
    for faults in [
        way(PartitionDirection::Both),
        way(PartitionDirection::Out),
        vec![(4 * SECOND, Fault::Power { target: NodeSelector::Active, lasts: 9 * SECOND })],
    ] {
        let mut schedule = three_node_schedule(faults);
        schedule.options.durability = Durability::OneNode;
        assert_no_violation(&schedule, 30);
        for seed in 0..30 {
            assert!(has_failover(seed, &schedule), "chance {seed}");
        }
    }
}

#[test]
fn most_advanced_nofailover_standby_does_not_block_one_that_has_every_commit() {
    // With five nodes, commits wait for two standbys, so WAL that only one standby holds was never acknowledged.
    let slow = |which| Fault::Slow {
        from: NodeSelector::Active,
        to: NodeSelector::Standby(which),
        extra: 60 * MS,
        lasts: 20 * SECOND,
    };
    let cut = (
        9 * SECOND,
        Fault::Isolate { target: NodeSelector::Active, way: PartitionDirection::Both, lasts: 12 * SECOND },
    );
    let mut schedule = three_node_schedule((1..4).map(|which| (4 * SECOND, slow(which))).chain([cut]).collect());
    schedule.kinds = vec![MemberKind::Data; 5];
    schedule.members = 5;
    schedule.nofailover = Some(1);
    assert_no_violation(&schedule, 30);
    for seed in 0..30 {
        assert!(has_failover(seed, &schedule), "chance {seed}");
    }
}

/// Returns a schedule in which `fault` makes node 3 ineligible while it holds acknowledged WAL that node 2 lacks, and
/// node 1 is then lost permanently.
fn ineligible_standby_ahead(fault: Fault) -> Schedule {
    let far =
        Fault::Slow { from: NodeSelector::Active, to: NodeSelector::Standby(0), extra: 900 * MS, lasts: 20 * SECOND };
    let lost = Fault::Power { target: NodeSelector::Active, lasts: 90 * SECOND };
    let mut schedule = three_node_schedule(vec![(5 * SECOND, far), (5 * SECOND, fault), (8 * SECOND, lost)]);
    // Nothing is repaired, but writes must resume by the end anyway.
    (schedule.heal_at, schedule.end) = (90 * SECOND, 36 * SECOND);
    schedule
}

#[test]
fn eligible_standby_fetches_missing_wal_from_an_ineligible_one() {
    let lasts = 80 * SECOND;
    let mark = Fault::Nofailover { target: NodeSelector::Standby(1), lasts };
    let unfit = Fault::Ineligible { target: NodeSelector::Standby(1), lasts };
    for schedule in [ineligible_standby_ahead(mark), ineligible_standby_ahead(unfit)] {
        assert_no_violation(&schedule, 60);
        // Without the fetch, writes stay blocked until an operator intervenes.
        let without = run_schedule(0, &schedule, Mutations::with_mutation(Mutation::NeverFetch), false);
        assert_eq!((without.promotions, without.violation.map(|violation| violation.rule)), (1, Some("I10")));
    }
}

#[test]
fn interrupted_wal_fetch_is_retried_or_becomes_unnecessary() {
    let mark = Fault::Nofailover { target: NodeSelector::Standby(1), lasts: 80 * SECOND };
    let faults = [
        Fault::Daemon { target: NodeSelector::Node(1), back: 300 * MS },
        Fault::Postgres { target: NodeSelector::Node(1) },
        Fault::Postgres { target: NodeSelector::Node(2) },
        Fault::Daemon { target: NodeSelector::Node(2), back: 300 * MS },
        Fault::Power { target: NodeSelector::Node(1), lasts: SECOND },
        Fault::Power { target: NodeSelector::Node(2), lasts: SECOND },
        Fault::Link { from: NodeSelector::Node(2), to: NodeSelector::Node(1), is_both: true, lasts: SECOND },
        Fault::Stall { target: NodeSelector::Node(1), lasts: SECOND },
        Fault::Nofailover { target: NodeSelector::Node(1), lasts: 2 * SECOND },
    ];
    for fault in faults {
        let mut schedule = ineligible_standby_ahead(mark.clone());
        schedule.armed = vec![TriggeredFault {
            trigger: FaultTrigger::Fetches,
            delay: (0, 30 * MS),
            fault,
            from: 8 * SECOND,
            times: 1,
        }];
        assert_no_violation(&schedule, 30);
    }
}

#[test]
fn half_reverted_change_of_standby_names_is_not_considered_in_effect() {
    // One standby is down, so the intermediate set is never reached, and the checkpointer reloads its names only after
    // the assignment has reverted to the previous set.
    let set = |at: Time, durability| (at, Fault::Durability { durability });
    let mut faults = vec![(2_900 * MS, Fault::Power { target: NodeSelector::Standby(0), lasts: 20 * SECOND })];
    for round in 0..8 {
        let at = 3 * SECOND + round * SECOND;
        faults.push(set(at, Durability::OneNode));
        faults.push(set(at + 80 * MS + round * 30 * MS, Durability::TwoNodes));
    }
    assert_no_violation(&three_node_schedule(faults), 150);
}

#[test]
fn wal_of_an_ineligible_former_active_node_is_fetched() {
    let far =
        Fault::Slow { from: NodeSelector::Active, to: NodeSelector::Standby(0), extra: 900 * MS, lasts: 20 * SECOND };
    let mark = Fault::Nofailover { target: NodeSelector::Active, lasts: 80 * SECOND };
    let lost = Fault::Power { target: NodeSelector::Standby(1), lasts: 90 * SECOND };
    let crash = Fault::Postgres { target: NodeSelector::Active };
    let mut schedule = three_node_schedule(vec![
        (5 * SECOND, far),
        (5 * SECOND, mark),
        (8 * SECOND, lost),
        (8 * SECOND + 50 * MS, crash),
    ]);
    (schedule.heal_at, schedule.end) = (90 * SECOND, 36 * SECOND);
    assert_no_violation(&schedule, 40);
}

#[test]
fn leases_do_not_overlap_at_the_maximum_tolerated_clock_drift() {
    // The active node's clock runs slow, and those of the nodes that wait for its lease to expire run fast. A longer
    // lease increases the effect.
    let apart = |ppm: i64| {
        let drift = |node, ppm| (0, Fault::Drift { target: NodeSelector::Node(node), ppm });
        let cut = Fault::Isolate { target: NodeSelector::Active, way: PartitionDirection::Both, lasts: 12 * SECOND };
        let longer = Fault::Multiplier { thousandths: 4_000 };
        three_node_schedule(vec![
            drift(0, -ppm),
            drift(1, ppm),
            drift(2, ppm),
            (3 * SECOND, longer),
            (12 * SECOND, cut),
        ])
    };
    assert_no_violation(&apart(MAX_TOLERATED_DRIFT_PPM), 40);
    let too_far = apart(50_000);
    let two_leases = |seed| {
        let violation = run_schedule(seed, &too_far, Mutations::default(), false).violation;
        violation.filter(|violation| violation.rule == "I3")
    };
    assert!(find_lowest_seed(40, two_leases).is_some(), "no overlap was detected with excessive drift");
}

#[test]
fn wall_clock_steps_affect_only_planned_switchovers() {
    let hour = 3_600_000;
    let set =
        |ahead_ms| (0..3).map(move |node| (4 * SECOND, Fault::Clock { target: NodeSelector::Node(node), ahead_ms }));
    let plan = (5 * SECOND, Fault::Plan { to: None, after: 10 * SECOND });
    for seed in 0..3 {
        let play = |faults| {
            let outcome = run_schedule(seed, &three_node_schedule(faults), Mutations::default(), false);
            assert_eq!(outcome.violation, None, "chance {seed}");
            (outcome.promotions, outcome.acknowledgements)
        };
        let undisturbed = play(Vec::new());
        assert_eq!(undisturbed.0, 1, "chance {seed}");
        assert_eq!([play(set(hour).collect()), play(set(-hour).collect())], [undisturbed; 2], "chance {seed}");
        assert!(play(vec![plan.clone()]).0 > 1, "the switchover starts at its planned time (seed {seed})");
        // A switchover that is an hour overdue would surprise the operator, so it is dropped.
        assert_eq!(play(set(hour).chain([plan.clone()]).collect()).0, 1, "chance {seed}");
    }
}

#[test]
fn forged_acknowledgements_do_not_extend_a_lease() {
    let cut = (
        12 * SECOND,
        Fault::Isolate { target: NodeSelector::Active, way: PartitionDirection::Both, lasts: 9 * SECOND },
    );
    let lies = (12 * SECOND + 300 * MS, Fault::Forge { count: 20 });
    let (honest, forged) = (three_node_schedule(vec![cut.clone()]), three_node_schedule(vec![cut, lies]));
    assert_no_violation(&forged, 40);
    let without = Mutations::with_mutation(Mutation::CountForged);
    let broken =
        |schedule: &Schedule| find_lowest_seed(40, |seed| run_schedule(seed, schedule, without, false).violation);
    assert_eq!(broken(&honest), None, "nobody lies");
    assert!(broken(&forged).is_some(), "accepted forgeries caused no violation");
}

/// Two nodes that were recovered separately during a partition both stop accepting writes once they reach each other,
/// until an operator chooses one. I11 checks this.
#[test]
fn separately_recovered_nodes_both_stop_when_they_meet() {
    let off = Fault::Power { target: NodeSelector::Node(0), lasts: 60 * SECOND };
    let apart =
        Fault::Link { from: NodeSelector::Node(1), to: NodeSelector::Node(2), is_both: true, lasts: 12 * SECOND };
    let recover = |at: Time, node| (at * SECOND, Fault::Recover { target: NodeSelector::Node(node) });
    let faults = vec![(3 * SECOND, off), (3 * SECOND, apart), recover(6, 1), recover(7, 2)];
    let schedule = Schedule { end: 80 * SECOND, ..three_node_schedule(faults) };
    assert_no_violation(&schedule, 40);
    let trace = run_schedule(0, &schedule, Mutations::default(), true).trace;
    let first = |what: &str| trace.iter().position(|line| line.contains(what)).unwrap_or_else(|| panic!("no `{what}`"));
    let (met, repaired) = (first("is superseded by Some"), first("everything is repaired"));
    assert!(trace[..met].iter().filter(|line| line.contains("promoted under")).count() >= 3, "both went on");
    let since = trace[met..repaired].iter().filter(|line| line.contains("promoted under"));
    assert_eq!(since.collect::<Vec<_>>(), Vec::<&String>::new(), "both stay stopped");
}

/// The former active node returns with minority writes and an obstacle while the assignment of a standby is slow to
/// commit. That standby completes a fetch, and is promoted with more WAL than the assignment states.
#[test]
fn a_chosen_node_may_complete_a_fetch_before_its_assignment_commits() {
    let target = NodeSelector::Node(0);
    let mut schedule = three_node_schedule(vec![
        (3_800 * MS, Fault::Obstacle { target, condition: NodeCondition::ReplayStuck, lasts: 30 * SECOND }),
        (5_000 * MS, Fault::Isolate { target, way: PartitionDirection::Both, lasts: 2_800 * MS }),
        (6_450 * MS, Fault::SlowCommit { lasts: 2_400 * MS }),
    ]);
    schedule.options.minority.policy = MinorityPolicy::Active;
    assert_no_violation(&schedule, 20);

    let has_fetched_before_commit = |seed| {
        let mut world = World::new(&schedule, Mutations::default(), seed, false);
        let assignment = (6_000..12_000).find_map(|at| {
            handlers::run_until(&mut world, at * MS);
            let (assignment, _) = world.raft.newest().record.as_ref()?;
            (assignment.node.0 != 1).then(|| assignment.clone())
        });
        assignment.is_some_and(|assignment| {
            let chosen = &world.nodes[world.index_of(assignment.node)].pg;
            !chosen.is_fetching && chosen.wal.position(&world.instances) > assignment.start
        })
    };
    assert!((0..20).any(has_fetched_before_commit), "no fetch overtook the assignment");
}

/// Node 2 is recovered in a partition while the cluster removes it. It later has links only to nodes 4 and 5, which
/// joined without its knowledge and no longer know it. The epochs meet only once it reaches a node that it knows.
#[test]
fn epochs_do_not_meet_over_a_link_between_strangers() {
    let target = NodeSelector::Node(1);
    let cut_from = |node| Fault::Link { from: target, to: NodeSelector::Node(node), is_both: true, lasts: 14 * SECOND };
    let faults = vec![
        (3 * SECOND, Fault::Isolate { target, way: PartitionDirection::Both, lasts: 12 * SECOND }),
        (4 * SECOND, Fault::Join { node: 3 }),
        (4 * SECOND, Fault::Join { node: 4 }),
        (9 * SECOND, Fault::SlowCommit { lasts: 2 * SECOND }),
        (9_010 * MS, Fault::Remove { target }),
        (9_020 * MS, Fault::Recover { target }),
        (10 * SECOND, Fault::Power { target, lasts: 8 * SECOND }),
        (16 * SECOND, cut_from(0)),
        (16 * SECOND, cut_from(2)),
    ];
    let schedule = Schedule { kinds: vec![MemberKind::Data; 5], end: 85 * SECOND, ..three_node_schedule(faults) };
    assert_no_violation(&schedule, 10);

    let mut world = World::new(&schedule, Mutations::default(), 0, false);
    let has_stopped = |world: &World| world.nodes.iter().any(|host| host.superseded_by.is_some());
    handlers::run_until(&mut world, 29 * SECOND);
    assert!(world.epochs.len() == 2 && world.nodes[1].daemon.is_some() && world.has_reliable_link(1, 3));
    assert!(!has_stopped(&world), "the epochs met through strangers");
    handlers::run_until(&mut world, 38 * SECOND);
    assert!(has_stopped(&world), "the epochs did not meet");
}

/// While the cluster is paused, a node that was lost or fenced gets its role back, no other node gets it, and a
/// PostgreSQL that has exited stays down. Normal failover resumes after the pause.
#[test]
fn active_role_stays_on_its_node_while_the_cluster_is_paused() {
    let pause = (3 * SECOND, Fault::Pause { lasts: 22 * SECOND });
    let cut = Fault::Isolate { target: NodeSelector::Node(0), way: PartitionDirection::Both, lasts: 4 * SECOND };
    let off = Fault::Power { target: NodeSelector::Node(0), lasts: 4 * SECOND };
    let kill = Fault::Postgres { target: NodeSelector::Node(0) };
    let schedule = three_node_schedule(vec![pause, (5 * SECOND, cut), (12 * SECOND, off), (20 * SECOND, kill)]);
    assert_no_violation(&schedule, 40);
    for seed in 0..10 {
        let trace = run_schedule(seed, &schedule, Mutations::default(), true).trace;
        let promoted: Vec<&str> = trace
            .iter()
            .filter_map(|line| line.split_once(" promoted under generation ")?.0.split(' ').next_back())
            .collect();
        let (before, after) = promoted.split_at(3);
        assert_eq!(before, ["1"; 3], "at the start, after the partition, after the power loss (seed {seed})");
        assert!(matches!(after, ["2" | "3", ..]), "after the pause: {promoted:?} (seed {seed})");
    }
}
