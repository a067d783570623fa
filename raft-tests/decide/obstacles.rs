//! Tests of L12 e: how obstacles rank failover candidates, and when a more suitable node fetches WAL.

use hasup_base::types::{Generation, NodeId};
use hasup_ha::condition::NodeCondition::{
    self, CollationsDiffer, DataDamaged, DiskLow, LinkBroken, PartsMissing, PeerPortUnreached, ReplayInterrupted,
    ReplayStuck, SettingsPending, Unchecked,
};
use hasup_ha::links::LinkReports;
use hasup_ha::plan::Step;
use hasup_ha::record::{MinorityPolicy, ResignReason, SwitchoverGoal};
use hasup_ha::view::ReplicationSource;

use crate::script::{Script, sync_set, wal_position};

/// Returns a script in which node 1 is unreachable, and the others have revoked its generation with WAL up to `lsns`.
fn script_after_loss(name: &'static str, lsns: &[u64]) -> Script {
    let mut script = Script::new(name, 1 + lsns.len() as u64);
    script.wait(5_000);
    for (node, lsn) in (2..).zip(lsns) {
        script.node(node).persistent.barred = Generation(5);
        script.stop_receiver(node);
        script.node(node).postgres.position = Some(wal_position(4, *lsn));
    }
    script
}

/// Returns a script in which node 2 has more WAL than node 3, and damaged data.
fn script_with_damaged_node_ahead(name: &'static str) -> Script {
    let mut script = script_after_loss(name, &[105, 99]);
    script.node(2).conditions = [DataDamaged].into();
    script
}

fn start_fetch(script: &mut Script) {
    let now = script.time();
    let postgres = &mut script.node(3).postgres;
    postgres.follows = Some(ReplicationSource { node: NodeId(2), generation: Generation(5) });
    postgres.has_receiver = true;
    postgres.fetch_started_at = Some(now);
    postgres.fetch_progress_at = Some(now);
}

/// Lets the standbys and the leader decide. Returns the assigned node, which is still 1 if the leader waits, and the
/// nodes that start a fetch.
fn outcome(script: &mut Script) -> (u64, Vec<u64>) {
    let standbys: Vec<u64> = script.nodes.keys().copied().skip(1).collect();
    script.tick(&standbys);
    script.tick(&standbys);
    script.run_leader(2, &standbys);
    let fetches = |node: &u64| script.plans[node].steps.iter().any(|step| matches!(step, Step::FetchWal { .. }));
    (script.assignment.0.node.0, standbys.into_iter().filter(fetches).collect())
}

#[test]
fn ready_node_fetches_the_wal_of_a_damaged_one_and_takes_over() {
    let mut script = script_with_damaged_node_ahead("obstacle_fetch");
    script.narrate("node 2 has more WAL than node 3, and damaged data");
    script.tick(&[2, 3]);
    script.run_leader(2, &[2, 3]);
    script.tick(&[2, 3]);

    start_fetch(&mut script);
    script.node(3).postgres.position = Some(wal_position(4, 105));
    script.narrate("node 3 has received all of it");
    script.tick(&[2, 3]);

    script.stop_receiver(3);
    script.narrate("its receiver has stopped");
    script.tick(&[2, 3]);
    script.run_leader(2, &[2, 3]);
    script.assert_matches_golden();
}

#[test]
fn damaged_node_takes_over_if_the_fetch_takes_too_long() {
    let mut script = script_with_damaged_node_ahead("obstacle_slow_fetch");
    script.narrate("node 2 has more WAL than node 3, and damaged data");
    script.tick(&[2, 3]);
    script.run_leader(2, &[2, 3]);
    script.tick(&[2, 3]);
    start_fetch(&mut script);

    for millis in [4_900, 200] {
        script.wait(millis);
        let now = script.time();
        script.node(3).postgres.fetch_progress_at = Some(now);
        script.narrate("the fetch still makes progress");
        script.tick(&[2, 3]);
    }

    script.stop_receiver(3);
    script.narrate("the receiver has stopped, and node 3 does not try again");
    script.tick(&[2, 3]);
    script.run_leader(2, &[2, 3]);
    script.assert_matches_golden();
}

#[test]
fn worst_obstacle_decides_the_tie_and_the_fetch() {
    type Conditions = &'static [NodeCondition];
    // Columns: the obstacles of nodes 2 and 3, the winner of a tie, and whether node 3 fetches if it has less WAL.
    let rows: [(Conditions, Conditions, u64, bool); 15] = [
        (&[], &[], 2, false),
        (&[SettingsPending], &[], 3, true),
        (&[Unchecked], &[], 3, false),
        (&[LinkBroken], &[], 2, false),
        (&[LinkBroken, PeerPortUnreached], &[], 3, true),
        (&[DiskLow], &[Unchecked], 3, true),
        (&[DiskLow], &[SettingsPending], 2, false),
        (&[DiskLow, PartsMissing], &[DiskLow], 3, true),
        (&[DataDamaged], &[PartsMissing, DiskLow], 3, true),
        (&[ReplayStuck], &[DataDamaged], 3, true),
        (&[SettingsPending], &[ReplayStuck], 2, false),
        (&[DataDamaged], &[ReplayInterrupted], 3, true),
        (&[ReplayStuck], &[ReplayInterrupted], 3, true),
        (&[ReplayInterrupted], &[], 3, true),
        (&[CollationsDiffer], &[DiskLow], 3, true),
    ];
    for (second, third, winner, fetches) in rows {
        let play = |lsns: &[u64]| {
            let mut script = script_after_loss("", lsns);
            script.node(2).conditions = second.iter().copied().collect();
            script.node(3).conditions = third.iter().copied().collect();
            outcome(&mut script)
        };
        assert_eq!(play(&[105, 105]), (winner, vec![]), "{second:?}, {third:?}");
        assert_eq!(play(&[105, 99]), if fetches { (1, vec![3]) } else { (2, vec![]) }, "{second:?}, {third:?}");
    }
}

#[test]
fn damaged_node_takes_over_at_once_if_no_other_should_or_can() {
    type Change = fn(&mut Script);
    let cases: [(&str, Change); 5] = [
        ("an operator forced it", |script| {
            script.goals.switchover = Some(SwitchoverGoal { from: Generation(5), to: Some(NodeId(2)) });
        }),
        ("the other is marked nofailover", |script| script.nofailover = [NodeId(3)].into()),
        ("the other is being removed", |script| script.goals.removing = [NodeId(3)].into()),
        ("the other is stopping", |script| script.node(3).is_stopping = true),
        ("the other has diverged", |script| script.node(3).postgres.position = Some(wal_position(3, 91))),
    ];
    for (case, change) in cases {
        let mut script = script_with_damaged_node_ahead("");
        change(&mut script);
        assert_eq!(outcome(&mut script), (2, vec![]), "{case}");
    }
}

#[test]
fn leader_waits_for_an_earlier_release_only_if_that_would_fetch() {
    let rows = [(DataDamaged, false, 1), (DataDamaged, true, 2), (PartsMissing, true, 1)];
    for (condition, is_earlier, assigned) in rows {
        let mut script = script_after_loss("", &[105, 99]);
        script.node(2).conditions = [condition].into();
        script.earlier_releases.extend(is_earlier.then_some(NodeId(3)));

        // Node 3 starts no fetch, so it keeps reporting its position.
        let now = script.time();
        script.node(3).postgres.fetch_started_at = Some(now);
        assert_eq!(outcome(&mut script), (assigned, vec![]), "{condition:?}, {is_earlier}");
    }
}

#[test]
fn wal_of_a_damaged_node_is_left_behind_only_if_no_acknowledged_write_is_in_it() {
    let play = |change: fn(&mut Script)| {
        let mut script = script_after_loss("", &[105, 99, 99, 99]);
        script.node(2).conditions = [DataDamaged].into();
        change(&mut script);
        outcome(&mut script)
    };
    let fetch = (1, vec![3, 4, 5]);
    assert_eq!(play(|_| ()), (3, vec![]), "commits wait for two standbys");
    assert_eq!(play(|script| script.assignment.0.commit_sets = vec![sync_set(&[2, 3, 4, 5], 0)]), fetch);

    let with_minority_writes = |script: &mut Script| {
        script.nodes.values_mut().for_each(|view| view.minority.policy = MinorityPolicy::Active);
        script.minority = Some(MinorityPolicy::Active);
    };
    assert_eq!(play(with_minority_writes), fetch);
}

#[test]
fn node_with_the_update_lock_is_avoided() {
    let play = |lsns: &[u64]| {
        let mut script = script_after_loss("", lsns);
        script.nodes.values_mut().for_each(|view| view.updating_node = Some(NodeId(2)));
        outcome(&mut script)
    };
    assert_eq!(play(&[105, 105]), (3, vec![]));
    assert_eq!(play(&[105, 99]), (1, vec![3]));
}

#[test]
fn blocked_node_loses_against_the_node_that_reports_the_broken_link() {
    let mut script = script_after_loss("", &[105, 105]);
    script.node(3).conditions = [LinkBroken].into();
    script.links = LinkReports([(NodeId(2), [NodeId(1)].into()), (NodeId(3), [NodeId(1), NodeId(2)].into())].into());
    assert_eq!(outcome(&mut script), (3, vec![]));
}

#[test]
fn former_active_node_beats_a_damaged_standby_unless_it_could_not_serve() {
    for (reason, expected) in [(ResignReason::LeaseOver, 1), (ResignReason::PostgresFailed, 2)] {
        let mut script = script_after_loss("", &[105]);
        script.node(2).conditions = [DataDamaged].into();
        let standby = script.node(2).clone();
        let former = script.node(1);
        former.guard = standby.guard;
        former.postgres = standby.postgres;
        former.persistent.resigned = Generation(5);
        former.persistent.resign_reason = Some(reason);

        script.tick(&[1, 2]);
        script.tick(&[1, 2]);
        script.run_leader(2, &[1, 2]);
        assert_eq!((script.assignment.0.generation, script.assignment.0.node), (Generation(6), NodeId(expected)));
    }
}
