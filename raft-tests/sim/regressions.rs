//! Schedules with a promise of their own, each played with many seeds of chance.

use hasup_core::ha::record::{Durability, MemberKind, Minority, Options};
use hasup_core::ha::rules::{Mutation, Rules};

use crate::clock::DRIFT_ALLOWED;
use crate::cores::lowest;
use crate::faults::{Armed, Fault, Schedule, Target, Trigger, Way};
use crate::rng::{MS, SECOND, Time};
use crate::run::play_schedule;
use crate::world::World;

fn three(faults: Vec<(Time, Fault)>) -> Schedule {
    Schedule {
        kinds: vec![MemberKind::Data; 3],
        members: 3,
        options: Options::default(),
        nofailover: None,
        faults,
        armed: Vec::new(),
        heal_at: 32 * SECOND,
        end: 60 * SECOND,
    }
}

fn holds(schedule: &Schedule, seeds: u64) {
    for seed in 0..seeds {
        let outcome = play_schedule(seed, schedule, Rules::default(), false);
        if outcome.violation.is_some() {
            let replay = play_schedule(seed, schedule, Rules::default(), true);
            let from = replay.trace.len().saturating_sub(60);
            panic!("chance {seed} breaks it: {:?}\n{}", outcome.violation, replay.trace[from..].join("\n"));
        }
    }
}

#[test]
fn a_fifth_of_all_datagrams_lost_for_an_hour_moves_nothing() {
    let mut schedule = three(vec![(2 * SECOND, Fault::Loss { per_mille: 200, lasts: 3_600 * SECOND })]);
    schedule.heal_at = 3_602 * SECOND;
    schedule.end = 3_605 * SECOND;
    for seed in 0..3 {
        let outcome = play_schedule(seed, &schedule, Rules::default(), false);
        assert_eq!(outcome.violation, None);
        assert_eq!(outcome.promotions, 1, "the role moved without need (chance {seed})");
    }
}

#[test]
fn a_daemon_killed_again_and_again_moves_nothing() {
    let kill = |at: Time| (at, Fault::Daemon { target: Target::Active, back: 400 * MS });
    let schedule = three((0..8).map(|round| kill((3 + 3 * round) * SECOND)).collect());
    for seed in 0..30 {
        let outcome = play_schedule(seed, &schedule, Rules::default(), false);
        assert_eq!(outcome.violation, None);
        assert_eq!(outcome.promotions, 1, "the role moved without need (chance {seed})");
    }
}

#[test]
fn standbys_that_all_diverged_do_not_stop_the_next_primary_for_ever() {
    let freeze = Fault::Freeze { target: Target::Active, lasts: 3_917 * MS, stops_clock: true };
    let cut = Fault::Isolate { target: Target::Active, way: Way::Both, lasts: 3_986 * MS };
    let kill = Fault::Postgres { target: Target::Active };
    holds(&three(vec![(2_020 * MS, freeze), (3_055 * MS, cut), (7_048 * MS, kill)]), 60);
}

/// Plays up to `end` with `minority=active`. From 5 s on, the active node is cut off for `active_lasts`, and the
/// standbys from each other for `standbys_last`.
fn partition(seed: u64, active_lasts: Time, standbys_last: Option<Time>, end: Time) -> World {
    let active = Fault::Isolate { target: Target::Active, way: Way::Both, lasts: active_lasts };
    let standbys = standbys_last.map(|lasts| Fault::Link {
        from: Target::Standby(0),
        to: Target::Standby(1),
        is_both: true,
        lasts,
    });
    let mut schedule = three(standbys.into_iter().chain([active]).map(|fault| (5 * SECOND, fault)).collect());
    schedule.options.minority.policy = Minority::Active;
    let mut world = World::new(&schedule, Rules::default(), seed, false);
    // No random stalls: they may keep the node from writing alone at all.
    world.is_steady = true;
    world.play(end);
    assert_eq!(world.violation, None, "seed {seed}");
    world
}

#[test]
fn minority_writes_stay_if_the_links_of_a_three_way_partition_return_one_after_another() {
    for seed in 0..40 {
        let world = partition(seed, 12 * SECOND + seed * 100 * MS, Some(12 * SECOND), 40 * SECOND);
        let alone = world.instances.iter().position(|instance| instance.alone_since.is_some()).unwrap();
        let acknowledged = world.instances[alone].acknowledged;
        assert!(world.nodes.iter().all(|node| node.pg.wal.holds(alone, acknowledged)), "seed {seed} lost them");
    }
}

#[test]
fn the_wait_for_minority_writes_is_bounded_and_does_not_delay_an_ordinary_failover() {
    // The active node stays away. The standbys either keep their quorum, or regain it at 11 s.
    for (standbys_last, deadline) in [(None, 11 * SECOND), (Some(6 * SECOND), 25 * SECOND)] {
        for seed in 0..10 {
            let world = partition(seed, 26 * SECOND, standbys_last, deadline);
            let first = world.instances[0].node;
            assert!(world.instances.iter().any(|instance| instance.node != first), "seed {seed}, {standbys_last:?}");
        }
    }
}

#[test]
fn a_rejoin_that_breaks_off_again_and_again_ends_well() {
    let off = |at: Time, lasts: Time| (at, Fault::Power { target: Target::Active, lasts });
    let first = (3 * SECOND, Fault::Isolate { target: Target::Active, way: Way::Both, lasts: 3 * SECOND });
    let mut faults = vec![first];
    faults.extend((0..6).map(|round| off(6_300 * MS + round * 3_700 * MS, 900 * MS)));
    holds(&three(faults), 60);
}

#[test]
fn roles_given_up_one_after_another_are_not_suspected_at_once() {
    let kill = |at: Time| (at, Fault::Postgres { target: Target::Active });
    let cut = (3 * SECOND, Fault::Isolate { target: Target::Active, way: Way::Both, lasts: 6 * SECOND });
    holds(&three(vec![cut, kill(9_500 * MS), kill(9_900 * MS), kill(11 * SECOND), kill(11_300 * MS)]), 60);
}

#[test]
fn a_guard_that_dies_between_arming_and_promotion_leaves_no_primary_without_one() {
    let mut schedule = three(vec![(3 * SECOND, Fault::Power { target: Target::Active, lasts: 9 * SECOND })]);
    let fault = Fault::Guard { target: Target::Active, back: 20 * MS };
    schedule.armed =
        vec![Armed { trigger: Trigger::Assigned, delay: (20 * MS, 80 * MS), fault, from: 2 * SECOND, times: 1 }];
    holds(&schedule, 100);
}

#[test]
fn a_standby_that_was_a_primary_waiting_for_nobody_acknowledges_nothing_too_early() {
    // with a witness the set shrinks to nobody; started again, PostgreSQL must not remember that
    let mut schedule = three(vec![
        (2_500 * MS, Fault::Power { target: Target::Standby(0), lasts: 14 * SECOND }),
        (15 * SECOND, Fault::Postgres { target: Target::Active }),
        (18 * SECOND, Fault::Postgres { target: Target::Active }),
        (24 * SECOND, Fault::Postgres { target: Target::Active }),
    ]);
    schedule.kinds[2] = MemberKind::Witness;
    holds(&schedule, 60);
}

#[test]
fn two_nodes_taken_out_at_once_leave_no_sender_with_the_old_names() {
    let remove = |which| Fault::Remove { target: Target::Standby(which) };
    // those who stay are far away, so that the ones who leave hold what they do not hold yet
    let far =
        |which| Fault::Slow { from: Target::Active, to: Target::Standby(which), extra: 70 * MS, lasts: 20 * SECOND };
    let mut schedule =
        three(vec![(4 * SECOND, far(2)), (4 * SECOND, far(3)), (5 * SECOND, remove(0)), (5_010 * MS, remove(1))]);
    schedule.kinds = vec![MemberKind::Data; 5];
    schedule.members = 5;
    holds(&schedule, 60);
}

#[test]
fn a_standby_that_is_copied_anew_by_order_takes_no_commit_along() {
    let rebuild = (4 * SECOND, Fault::Rebuild { target: Target::Standby(0) });
    for lost in [Target::Active, Target::Standby(0), Target::Standby(1)] {
        for after in [10 * MS, 80 * MS, 400 * MS, 3 * SECOND] {
            let fault = Fault::Power { target: lost, lasts: 7 * SECOND };
            holds(&three(vec![rebuild.clone(), (4 * SECOND + after, fault)]), 10);
        }
    }
}

#[test]
fn a_lease_that_is_made_shorter_or_longer_never_overlaps_the_next() {
    let set = |at: Time, thousandths| (at, Fault::Multiplier { thousandths });
    let cut = |at: Time| (at, Fault::Isolate { target: Target::Active, way: Way::Both, lasts: 9 * SECOND });
    let late = |which| (4 * SECOND, Fault::SlowApply { target: Target::Standby(which), lasts: 2_500 * MS });
    // shorter at the peers while the active node still holds a long one, and its link goes
    holds(&three(vec![set(3 * SECOND, 3_000), set(8 * SECOND, 500), cut(8_030 * MS)]), 40);
    // longer at the active node before its peers have heard of it
    holds(&three(vec![late(0), late(1), set(5 * SECOND, 4_000), cut(6 * SECOND)]), 40);
    // a peer that starts anew promised what it has to remember
    let restart = |which, at| (at, Fault::Daemon { target: Target::Standby(which), back: 100 * MS });
    let restarts = [restart(0, 8_050 * MS), restart(1, 8_060 * MS)];
    let mut faults = vec![set(3 * SECOND, 4_000), set(8 * SECOND, 500), cut(8_030 * MS)];
    faults.extend(restarts);
    holds(&three(faults), 40);
}

#[test]
fn a_first_write_that_cannot_come_through_gives_way_to_the_names_that_would_let_it() {
    // the standby that commits wait for is gone, its place in the set too, and the daemon starts with names that nobody meets
    let mut schedule = three(vec![
        (4 * SECOND, Fault::Power { target: Target::Standby(0), lasts: 14 * SECOND }),
        (20 * SECOND, Fault::Power { target: Target::Standby(0), lasts: 9 * SECOND }),
    ]);
    schedule.kinds[2] = MemberKind::Witness;
    let fault = Fault::Daemon { target: Target::Active, back: 150 * MS };
    schedule.armed =
        vec![Armed { trigger: Trigger::SetsChange, delay: (0, 5 * MS), fault, from: 10 * SECOND, times: 3 }];
    holds(&schedule, 60);
}

/// Returns whether another node than the first was promoted. The first may have been lost while its own promotion still took its time.
fn is_replaced(seed: u64, schedule: &Schedule) -> bool {
    let trace = play_schedule(seed, schedule, Rules::default(), true).trace;
    let promoted = |line: &&String| line.contains(" promoted under generation ");
    trace.iter().filter(promoted).any(|line| !line.contains(" generation 1,"))
}

#[test]
fn where_commits_wait_for_nobody_by_order_a_silent_active_node_is_replaced_all_the_same() {
    let way = |way| vec![(4 * SECOND, Fault::Isolate { target: Target::Active, way, lasts: 9 * SECOND })];
    for faults in
        [way(Way::Both), way(Way::Out), vec![(4 * SECOND, Fault::Power { target: Target::Active, lasts: 9 * SECOND })]]
    {
        let mut schedule = three(faults);
        schedule.options.durability = Durability::OneNode;
        holds(&schedule, 30);
        for seed in 0..30 {
            assert!(is_replaced(seed, &schedule), "chance {seed}");
        }
    }
}

#[test]
fn the_furthest_that_may_not_become_active_does_not_hold_up_one_that_lacks_nothing() {
    // five nodes, two copies beside the primary's: what the one alone holds was never acknowledged
    let slow =
        |which| Fault::Slow { from: Target::Active, to: Target::Standby(which), extra: 60 * MS, lasts: 20 * SECOND };
    let cut = (9 * SECOND, Fault::Isolate { target: Target::Active, way: Way::Both, lasts: 12 * SECOND });
    let mut schedule = three((1..4).map(|which| (4 * SECOND, slow(which))).chain([cut]).collect());
    schedule.kinds = vec![MemberKind::Data; 5];
    schedule.members = 5;
    schedule.nofailover = Some(1);
    holds(&schedule, 30);
    for seed in 0..30 {
        assert!(is_replaced(seed, &schedule), "chance {seed}");
    }
}

/// Node 3 may not become active and holds what node 2 lacks, of which commits waited for one; then node 1 is lost for good.
fn kept_back_ahead(fault: Fault) -> Schedule {
    let far = Fault::Slow { from: Target::Active, to: Target::Standby(0), extra: 900 * MS, lasts: 20 * SECOND };
    let lost = Fault::Power { target: Target::Active, lasts: 90 * SECOND };
    let mut schedule = three(vec![(5 * SECOND, far), (5 * SECOND, fault), (8 * SECOND, lost)]);
    // nothing is repaired: writes have to flow at the end all the same
    (schedule.heal_at, schedule.end) = (90 * SECOND, 36 * SECOND);
    schedule
}

#[test]
fn what_one_holds_that_may_not_become_active_is_fetched_by_one_that_may() {
    let lasts = 80 * SECOND;
    let mark = Fault::KeptBack { target: Target::Standby(1), lasts };
    let unfit = Fault::Unfit { target: Target::Standby(1), lasts };
    for schedule in [kept_back_ahead(mark), kept_back_ahead(unfit)] {
        holds(&schedule, 60);
        // without that, nobody writes before a person comes
        let without = play_schedule(0, &schedule, Rules::without(Mutation::NeverFetch), false);
        assert_eq!((without.promotions, without.violation.map(|violation| violation.rule)), (1, Some("I10")));
    }
}

#[test]
fn a_fetch_that_is_broken_off_is_made_again_or_is_no_longer_needed() {
    let mark = Fault::KeptBack { target: Target::Standby(1), lasts: 80 * SECOND };
    let faults = [
        Fault::Daemon { target: Target::Node(1), back: 300 * MS },
        Fault::Postgres { target: Target::Node(1) },
        Fault::Postgres { target: Target::Node(2) },
        Fault::Daemon { target: Target::Node(2), back: 300 * MS },
        Fault::Power { target: Target::Node(1), lasts: SECOND },
        Fault::Power { target: Target::Node(2), lasts: SECOND },
        Fault::Link { from: Target::Node(2), to: Target::Node(1), is_both: true, lasts: SECOND },
        Fault::Stall { target: Target::Node(1), lasts: SECOND },
        Fault::KeptBack { target: Target::Node(1), lasts: 2 * SECOND },
    ];
    for fault in faults {
        let mut schedule = kept_back_ahead(mark.clone());
        schedule.armed =
            vec![Armed { trigger: Trigger::Fetches, delay: (0, 30 * MS), fault, from: 8 * SECOND, times: 1 }];
        holds(&schedule, 30);
    }
}

#[test]
fn a_change_of_names_that_is_taken_back_half_way_is_not_in_effect() {
    // one standby is away, so that the set in between is not reached, and the checkpointer reads its names only after the record
    // has gone back to those before
    let set = |at: Time, durability| (at, Fault::Durability { durability });
    let mut faults = vec![(2_900 * MS, Fault::Power { target: Target::Standby(0), lasts: 20 * SECOND })];
    for round in 0..8 {
        let at = 3 * SECOND + round * SECOND;
        faults.push(set(at, Durability::OneNode));
        faults.push(set(at + 80 * MS + round * 30 * MS, Durability::TwoNodes));
    }
    holds(&three(faults), 150);
}

#[test]
fn what_a_former_active_node_holds_that_may_not_be_active_again_is_fetched() {
    let far = Fault::Slow { from: Target::Active, to: Target::Standby(0), extra: 900 * MS, lasts: 20 * SECOND };
    let mark = Fault::KeptBack { target: Target::Active, lasts: 80 * SECOND };
    let lost = Fault::Power { target: Target::Standby(1), lasts: 90 * SECOND };
    let crash = Fault::Postgres { target: Target::Active };
    let mut schedule =
        three(vec![(5 * SECOND, far), (5 * SECOND, mark), (8 * SECOND, lost), (8 * SECOND + 50 * MS, crash)]);
    (schedule.heal_at, schedule.end) = (90 * SECOND, 36 * SECOND);
    holds(&schedule, 40);
}

#[test]
fn clocks_as_far_apart_as_leases_allow_for_make_no_two_of_them() {
    // the active node's runs slow, and fast those by which the others wait for its lease to end: the longer that is, the more it makes
    let apart = |ppm: i64| {
        let drift = |node, ppm| (0, Fault::Drift { target: Target::Node(node), ppm });
        let cut = Fault::Isolate { target: Target::Active, way: Way::Both, lasts: 12 * SECOND };
        let longer = Fault::Multiplier { thousandths: 4_000 };
        three(vec![drift(0, -ppm), drift(1, ppm), drift(2, ppm), (3 * SECOND, longer), (12 * SECOND, cut)])
    };
    holds(&apart(DRIFT_ALLOWED), 40);
    let too_far = apart(50_000);
    let two_leases = |seed| {
        let violation = play_schedule(seed, &too_far, Rules::default(), false).violation;
        violation.filter(|violation| violation.rule == "I3")
    };
    assert!(lowest(40, two_leases).is_some(), "clocks that run further apart do no harm either");
}

#[test]
fn a_wall_clock_that_is_set_moves_what_is_planned_and_nothing_else() {
    let hour = 3_600_000;
    let set = |ahead_ms| (0..3).map(move |node| (4 * SECOND, Fault::Clock { target: Target::Node(node), ahead_ms }));
    let plan = (5 * SECOND, Fault::Plan { to: None, after: 10 * SECOND });
    for seed in 0..3 {
        let play = |faults| {
            let outcome = play_schedule(seed, &three(faults), Rules::default(), false);
            assert_eq!(outcome.violation, None, "chance {seed}");
            (outcome.promotions, outcome.acknowledgements)
        };
        let undisturbed = play(Vec::new());
        assert_eq!(undisturbed.0, 1, "chance {seed}");
        assert_eq!([play(set(hour).collect()), play(set(-hour).collect())], [undisturbed; 2], "chance {seed}");
        assert!(play(vec![plan.clone()]).0 > 1, "it begins at its moment (chance {seed})");
        // an hour after its moment it would surprise whoever planned it
        assert_eq!(play(set(hour).chain([plan.clone()]).collect()).0, 1, "chance {seed}");
    }
}

#[test]
fn acknowledgements_that_are_lies_keep_no_lease() {
    let cut = (12 * SECOND, Fault::Isolate { target: Target::Active, way: Way::Both, lasts: 9 * SECOND });
    let lies = (12 * SECOND + 300 * MS, Fault::Forge { count: 20 });
    let (honest, forged) = (three(vec![cut.clone()]), three(vec![cut, lies]));
    holds(&forged, 40);
    let without = Rules::without(Mutation::CountForged);
    let broken = |schedule: &Schedule| lowest(40, |seed| play_schedule(seed, schedule, without, false).violation);
    assert_eq!(broken(&honest), None, "nobody lies");
    assert!(broken(&forged).is_some(), "lies that are believed do no harm either");
}

/// Aim: of two that both went on alone, as they could not reach each other, neither takes writes any longer once they can, until a person says whose
/// data are to stay. I11 watches over that.
#[test]
fn two_that_went_on_apart_both_stop_when_they_meet() {
    let off = Fault::Power { target: Target::Node(0), lasts: 60 * SECOND };
    let apart = Fault::Link { from: Target::Node(1), to: Target::Node(2), is_both: true, lasts: 12 * SECOND };
    let recover = |at: Time, node| (at * SECOND, Fault::Recover { target: Target::Node(node) });
    let faults = vec![(3 * SECOND, off), (3 * SECOND, apart), recover(6, 1), recover(7, 2)];
    let schedule = Schedule { end: 80 * SECOND, ..three(faults) };
    holds(&schedule, 40);
    let trace = play_schedule(0, &schedule, Rules::default(), true).trace;
    let first = |what: &str| trace.iter().position(|line| line.contains(what)).unwrap_or_else(|| panic!("no `{what}`"));
    let (met, repaired) = (first("is superseded by Some"), first("everything is repaired"));
    assert!(trace[..met].iter().filter(|line| line.contains("promoted under")).count() >= 3, "both went on");
    let since = trace[met..repaired].iter().filter(|line| line.contains("promoted under"));
    assert_eq!(since.collect::<Vec<_>>(), Vec::<&String>::new(), "both stay stopped");
}

/// Aim: in a pause, a node that was lost or fenced gets its role back, no other one gets it, and a PostgreSQL that has ended stays so. After it, all
/// goes on as ever.
#[test]
fn while_the_cluster_is_paused_the_role_stays_with_its_node() {
    let pause = (3 * SECOND, Fault::Pause { lasts: 22 * SECOND });
    let cut = Fault::Isolate { target: Target::Node(0), way: Way::Both, lasts: 4 * SECOND };
    let off = Fault::Power { target: Target::Node(0), lasts: 4 * SECOND };
    let kill = Fault::Postgres { target: Target::Node(0) };
    let schedule = three(vec![pause, (5 * SECOND, cut), (12 * SECOND, off), (20 * SECOND, kill)]);
    holds(&schedule, 40);
    for seed in 0..10 {
        let trace = play_schedule(seed, &schedule, Rules::default(), true).trace;
        let promoted: Vec<&str> = trace
            .iter()
            .filter_map(|line| line.split_once(" promoted under generation ")?.0.split(' ').next_back())
            .collect();
        let (before, after) = promoted.split_at(3);
        assert_eq!(before, ["1"; 3], "at its beginning, after the cut, after the loss of power (chance {seed})");
        assert!(matches!(after, ["2" | "3", ..]), "once the pause is over: {promoted:?} (chance {seed})");
    }
}
