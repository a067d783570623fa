//! Regression tests for bugs that the simulator found in the decision logic, each reduced to the one wrong decision.

use hasup_base::types::{DataIncarnation, Generation, Lsn, NodeId, Timeline};
use hasup_ha::condition::NodeCondition;
use hasup_ha::persistent_state::DataState;
use hasup_ha::plan::{NodeWaitReason, Step};
use hasup_ha::record::{ResignReason, SyncStandbySet};
use hasup_ha::state::NodeState;
use hasup_ha::view::{PostgresJob, RecordedAddressStatus, ReplicationSource, SyncStandbyNames, TimelineComparison};

use crate::script::{Script, sync_set, wal_position};

/// Returns a script in which node 2 has just become active in generation 6 and the assignment is not established yet.
/// Nodes 1 and 3 acknowledge it.
fn script_after_promotion(name: &'static str) -> Script {
    let mut script = Script::new(name, 3);
    let prior = script.assignment.0.to_prior();
    script.assignment.0.generation = Generation(6);
    script.assignment.0.node = NodeId(2);
    script.assignment.0.promoted = Generation(6);
    script.assignment.0.timeline = Timeline(5);
    script.assignment.0.start = wal_position(4, 100);
    script.assignment.0.opened = false;
    script.assignment.0.since_opened = vec![prior];
    script.assignment.0.commit_sets = vec![sync_set(&[1, 3], 1)];
    script.assignment.1 = 12;
    script.make_primary(2, 6, 5, 100);
    script.node(2).postgres.standbys.clear();
    for node in [1, 2, 3] {
        script.node(node).persistent.acknowledged = Generation(6);
    }
    let one = script.node(1);
    one.persistent.resigned = Generation(5);
    one.guard.armed = None;
    one.postgres = hasup_ha::view::PostgresView {
        in_recovery: Some(true),
        has_standby_signal: true,
        position: Some(wal_position(4, 104)),
        ..Default::default()
    };
    script.stop_receiver(3);
    script
}

fn plans_step(script: &Script, node: u64, wanted: impl Fn(&Step) -> bool) -> bool {
    script.plans[&node].steps.iter().any(wanted)
}

#[test]
fn newly_assigned_node_is_not_suspected_for_lacking_an_earlier_lease() {
    let mut script = Script::new("", 3);
    script.wait(5_000);
    script.assignment.0.generation = Generation(6);
    script.assignment.0.promoted = Generation(6);
    script.assignment.0.node = NodeId(2);
    // The heartbeat state learns of the assignment only through the lease intent that this decision produces.
    script.tick(&[1, 2, 3]);
    script.tick(&[1, 2, 3]);
    for node in [1, 3] {
        assert_eq!(script.plans[&node].lease_intent.report.suspects, Generation(0), "node {node}");
        assert!(!plans_step(&script, node, |step| matches!(step, Step::PersistRevocation { .. })), "node {node}");
    }
}

#[test]
fn assigned_node_resigns_at_once_if_a_majority_revoked_its_generation() {
    let mut script = Script::new("", 3);
    script.assignment.0.generation = Generation(6);
    script.assignment.0.promoted = Generation(6);
    script.assignment.0.node = NodeId(2);
    script.assignment.0.start = wal_position(4, 100);
    for node in [1, 3] {
        script.node(node).persistent.barred = Generation(6);
    }
    script.node(1).guard.armed = None;
    script.tick(&[1, 2, 3]);
    script.tick(&[1, 2, 3]);
    let gives_up = |step: &Step| matches!(step, Step::PersistResignation { reason: ResignReason::LeaseOver, .. });
    assert!(plans_step(&script, 2, gives_up), "{:?}", script.plans[&2]);
}

#[test]
fn exactly_one_standby_is_rebuilt_if_all_diverged_before_the_assignment_is_established() {
    let mut script = script_after_promotion("");
    script.node(3).postgres.position = Some(wal_position(4, 103));
    for node in [1, 3] {
        script.node(node).lineage = Some((Generation(6), TimelineComparison::Diverged));
    }
    script.tick(&[1, 2, 3]);
    script.tick(&[1, 2, 3]);
    let rebuilds = |step: &Step| matches!(step, Step::Rejoin { .. });
    assert!(
        !plans_step(&script, 1, rebuilds) && !plans_step(&script, 3, rebuilds),
        "returning nodes are waited for briefly"
    );
    script.wait(2_500);
    script.renew_lease();
    script.tick(&[1, 2, 3]);
    script.tick(&[1, 2, 3]);
    assert!(!plans_step(&script, 1, rebuilds), "the node with more WAL keeps it");
    assert!(plans_step(&script, 3, rebuilds), "{:?}", script.plans[&3]);
}

#[test]
fn unestablished_assignment_adds_the_rebuilt_standby_in_a_second_sync_set() {
    let mut script = script_after_promotion("");
    script.node(3).persistent.incarnation = DataIncarnation(2);
    script.stream_from(3, 2, 5, 111);
    script.node(2).postgres.standbys = [(crate::script::data_member(3, 2), Lsn(111))].into();
    script.tick(&[1, 2, 3]);
    script.tick(&[1, 2, 3]);
    script.run_leader(3, &[1, 2, 3]);
    assert_eq!(script.assignment.0.commit_sets.len(), 2, "the old set stays until the new one is in effect");
    assert!(!script.assignment.0.opened);
    assert!(script.assignment.0.commit_sets[1].members.contains(&crate::script::data_member(3, 2)));
}

#[test]
fn interrupted_rebuild_restarts_before_the_assignment_is_established() {
    let mut script = script_after_promotion("");
    script.node(1).persistent.data = DataState::Rebuilding { until: None };
    script.tick(&[1, 2, 3]);
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::Rejoin { .. })), "{:?}", script.plans[&1]);
}

#[test]
fn no_rebuild_starts_while_the_source_is_unreachable() {
    let mut script = script_after_promotion("");
    script.assignment.0.opened = true;
    script.assignment.0.since_opened.clear();
    script.node(1).lineage = Some((Generation(6), TimelineComparison::Diverged));
    script.tick(&[1, 2, 3]);
    script.wait(1_000);
    script.tick(&[1, 3]);
    assert!(!plans_step(&script, 1, |step| matches!(step, Step::Rejoin { .. })));
    assert!(script.plans[&1].waiting_on.contains(&NodeWaitReason::RebuildSource { node: NodeId(2) }));
}

#[test]
fn unrequested_wal_is_checked_for_divergence_before_following() {
    let mut script = script_after_promotion("");
    script.tick(&[1, 2, 3]);
    script.tick(&[1, 2, 3]);
    script.node(1).lineage = Some((Generation(6), TimelineComparison::Unproven));
    script.node(1).postgres.follows = Some(ReplicationSource { node: NodeId(2), generation: Generation(6) });
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::StopWalReceiver { .. })), "{:?}", script.plans[&1]);
    script.node(1).postgres.follows = None;
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::CheckLineage { .. })), "{:?}", script.plans[&1]);
    assert!(!plans_step(&script, 1, |step| matches!(step, Step::Follow(_))), "{:?}", script.plans[&1]);
}

#[test]
fn rebuild_from_a_former_primary_checks_divergence_before_following_the_next() {
    let mut script = script_after_promotion("");
    script.node(1).persistent.data = DataState::Rebuilding { until: Some(Lsn(110)) };
    script.tick(&[1, 2, 3]);
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::CheckLineage { .. })), "{:?}", script.plans[&1]);
    script.node(1).lineage = Some((Generation(6), TimelineComparison::Diverged));
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::Rejoin { .. })), "{:?}", script.plans[&1]);
}

#[test]
fn node_ignores_an_assignment_older_than_one_it_acknowledged() {
    let mut script = Script::new("", 3);
    for node in [1, 2, 3] {
        script.node(node).persistent.acknowledged = Generation(6);
    }
    script.tick(&[1, 2, 3]);
    for node in [1, 2, 3] {
        let plan = &script.plans[&node];
        assert_eq!(
            (plan.lease_intent.requests, plan.lease_intent.grants, plan.steps.len()),
            (None, None, 0),
            "node {node}: {plan:?}"
        );
    }
}

#[test]
fn receiver_of_a_former_primary_is_stopped_before_the_divergence_check() {
    let mut script = script_after_promotion("");
    script.stream_from(3, 1, 4, 99);
    script.node(3).postgres.follows =
        Some(hasup_ha::view::ReplicationSource { node: NodeId(1), generation: Generation(5) });
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 3, |step| matches!(step, Step::StopWalReceiver { .. })));
    assert!(!plans_step(&script, 3, |step| matches!(step, Step::Follow(_))), "{:?}", script.plans[&3]);
}

#[test]
fn pending_removal_of_the_active_node_changes_nothing() {
    let mut script = Script::new("", 3);
    script.goals.removing = [NodeId(1)].into();
    script.tick(&[1, 2, 3]);
    script.run_leader(2, &[1, 2, 3]);
    assert_eq!(script.assignment.1, 10, "neither sets nor voters change for it");
}

#[test]
fn failed_job_delays_only_its_own_retry() {
    let mut script = Script::new("", 3);
    let retry_at = script.time() + std::time::Duration::from_secs(1);
    let one = script.node(1);
    one.postgres.names = None;
    one.postgres.has_written = false;
    let failed = |work| Some(PostgresJob::Failed { work: Box::new(work), error: "it hung".to_owned(), retry_at });
    one.job = failed(PostgresJob::ProbingWrite);
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::SetSyncStandbyNames { .. })), "{:?}", script.plans[&1]);
    assert!(!plans_step(&script, 1, |step| matches!(step, Step::ProbeWrite { .. })));
    script.node(1).job = failed(PostgresJob::SettingSyncStandbyNames);
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::ProbeWrite { .. })), "{:?}", script.plans[&1]);
    // A standby whose divergence check failed still starts PostgreSQL.
    let mut script = script_after_promotion("");
    let one = script.node(1);
    one.guard.has_processes = false;
    one.postgres.position = None;
    one.job = failed(PostgresJob::CheckingLineage);
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::StartPostgres)), "{:?}", script.plans[&1]);
}

#[test]
fn primary_armed_before_daemon_start_is_kept_despite_failing_connections() {
    let mut script = Script::new("", 3);
    script.node(1).postgres = hasup_ha::view::PostgresView { has_standby_signal: true, ..Default::default() };
    script.wait(60_000);
    script.renew_lease();
    script.tick(&[1, 2, 3]);
    assert!(!plans_step(&script, 1, |step| matches!(step, Step::Fence { .. } | Step::PersistResignation { .. })));
    assert_eq!(script.plans[&1].lease_intent.requests, Some(Generation(5)), "{:?}", script.plans[&1]);
    // A primary that does not respond at all is fenced, since others can take over.
    script.node(1).postgres.stalled_for = std::time::Duration::from_secs(31);
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::Fence { .. })), "{:?}", script.plans[&1]);
}

#[test]
fn primary_with_a_full_disk_resigns_only_if_another_node_has_space() {
    let mut script = Script::new("", 3);
    let gives_up = |script: &mut Script| {
        script.renew_lease();
        script.tick(&[1, 2, 3]);
        script.tick(&[1, 2, 3]);
        plans_step(script, 1, |step| matches!(step, Step::Fence { .. }))
    };
    script.node(2).conditions = [NodeCondition::DiskLow].into();
    script.node(3).conditions = [NodeCondition::RaftStoppedDiskFull, NodeCondition::DiskFull].into();
    assert!(!gives_up(&mut script), "{:?}", script.plans[&1]);
    script.node(1).conditions = [NodeCondition::DiskFull].into();
    assert!(!gives_up(&mut script), "no other node has more space: {:?}", script.plans[&1]);
    script.node(1).conditions = [NodeCondition::DiskLow].into();
    script.node(2).conditions.clear();
    assert!(!gives_up(&mut script), "it still takes writes: {:?}", script.plans[&1]);
    script.node(1).conditions = [NodeCondition::DiskFull].into();
    assert!(gives_up(&mut script), "{:?}", script.plans[&1]);
}

#[test]
fn reachable_standby_is_preferred_among_equal_ones() {
    let chosen = |unreached: Option<u64>| {
        let mut script = Script::new("", 3);
        script.tick(&[1, 2, 3]);
        if let Some(node) = unreached {
            script.node(node).conditions = [NodeCondition::PostgresUnreached].into();
        }
        script.wait(2_150);
        script.tick(&[2, 3]);
        script.tick(&[2, 3]);
        for node in [2, 3] {
            script.node(node).persistent.barred = Generation(5);
            script.stop_receiver(node);
        }
        script.tick(&[2, 3]);
        script.run_leader(3, &[2, 3]);
        script.assignment.0.node
    };
    assert_eq!((chosen(None), chosen(Some(2))), (NodeId(2), NodeId(3)));
}

#[test]
fn primary_with_a_read_only_disk_resigns_only_if_the_others_have_quorum() {
    let gives_up = |script: &mut Script, heard: &[u64]| {
        script.renew_lease();
        script.tick(heard);
        script.tick(heard);
        plans_step(script, 1, |step| matches!(step, Step::Fence { .. } | Step::PersistResignation { .. }))
    };
    let mut script = Script::new("", 3);
    script.node(1).conditions = [NodeCondition::DiskReadOnly].into();
    // Node 3 is gone. Node 2 has space and all the WAL, but cannot take over without a resignation that node 1 may be
    // unable to persist.
    script.wait(5_000);
    assert!(!gives_up(&mut script, &[1, 2]), "{:?}", script.plans[&1]);
    assert!(script.plans[&1].serves_until.is_some(), "connected clients keep reading: {:?}", script.plans[&1]);
    assert!(gives_up(&mut script, &[1, 2, 3]), "{:?}", script.plans[&1]);
}

#[test]
fn report_about_an_earlier_assignment_does_not_complete_a_sync_set_change() {
    let mut script = Script::new("", 3);
    script.tick(&[1, 2, 3]);
    // The set equals the one that node 1 last saw, but a different one was in effect in between.
    script.assignment.0.commit_sets = vec![sync_set(&[2], 1), sync_set(&[2, 3], 1)];
    script.assignment.1 += 2;
    script.run_leader(2, &[1, 2, 3]);
    assert_eq!(script.assignment.0.commit_sets.len(), 2, "the old set stays until node 1 reports on this assignment");
    script.tick(&[1, 2, 3]);
    script.run_leader(2, &[1, 2, 3]);
    assert_eq!(script.assignment.0.commit_sets.len(), 1);
}

#[test]
fn superseded_node_resigns_and_grants_no_lease() {
    let mut script = Script::new("", 3);
    for node in [1, 2] {
        script.node(node).superseded_by = Some(hasup_base::types::ClusterEpoch(2));
    }
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::Fence { .. })), "{:?}", script.plans[&1]);
    for node in [1, 2] {
        let stance = &script.plans[&node].lease_intent;
        assert_eq!(
            (stance.requests, stance.grants, stance.report.suspects),
            (None, None, Generation(0)),
            "node {node}"
        );
        assert_eq!(script.plans[&node].serves_until, None);
    }
}

#[test]
fn suspected_clone_does_not_follow_and_confirmed_clone_stays_passive() {
    let mut script = Script::new("", 3);
    let standby = script.node(2);
    let followed = standby.postgres.follows.take();
    (standby.address_claim, standby.postgres.is_streaming, standby.postgres.has_receiver) =
        (RecordedAddressStatus::Moved, false, false);
    script.tick(&[1, 2, 3]);
    assert!(!plans_step(&script, 2, |step| matches!(step, Step::Follow(_))), "{:?}", script.plans[&2]);
    assert_eq!(script.plans[&2].waiting_on, [NodeWaitReason::AddressUpdate]);
    // A clone that claims the original's address never gets the active node's replies, which go to the original.
    script.node(2).address_claim = RecordedAddressStatus::Confirmed;
    script.node(2).heartbeats.peers.clear();
    script.tick(&[2]);
    assert!(!plans_step(&script, 2, |step| matches!(step, Step::Follow(_))), "{:?}", script.plans[&2]);
    assert_eq!(script.plans[&2].waiting_on, [NodeWaitReason::HeartbeatResponse { node: NodeId(1) }]);
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 2, |step| matches!(step, Step::Follow(ReplicationSource { node: NodeId(1), .. }))));

    // Confirmed clones, of a standby and of the active node.
    let standby = script.node(2);
    (standby.address_claim, standby.postgres.follows, standby.postgres.has_receiver) =
        (RecordedAddressStatus::TakenByOriginal, followed, true);
    script.node(1).address_claim = RecordedAddressStatus::TakenByOriginal;
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 2, |step| matches!(step, Step::StopWalReceiver { .. })), "{:?}", script.plans[&2]);
    assert!(plans_step(&script, 1, |step| matches!(step, Step::Fence { .. })), "{:?}", script.plans[&1]);
    for node in [1, 2] {
        let (plan, stance) = (&script.plans[&node], &script.plans[&node].lease_intent);
        assert_eq!((stance.requests, stance.grants, plan.serves_until), (None, None, None), "node {node}");
        assert_eq!((plan.state, stance.report.suspects), (NodeState::Failed, Generation(0)), "node {node}");
    }
}

#[test]
fn standby_reconnects_to_the_active_nodes_new_address_once_streaming_stops() {
    let mut script = Script::new("", 3);
    let again =
        |step: &Step| matches!(step, Step::Follow(ReplicationSource { node: NodeId(1), generation: Generation(5) }));
    script.node(2).postgres.has_source_moved = true;
    script.tick(&[1, 2, 3]);
    assert!(!plans_step(&script, 2, again), "it still streams from the former address: {:?}", script.plans[&2]);
    script.node(2).postgres.is_streaming = false;
    script.tick(&[1, 2, 3]);
    assert!(plans_step(&script, 2, again), "{:?}", script.plans[&2]);
    script.node(2).postgres.has_source_moved = false;
    script.tick(&[1, 2, 3]);
    assert!(!plans_step(&script, 2, again), "it already uses the current address: {:?}", script.plans[&2]);
}

#[test]
fn wal_senders_are_kept_only_if_old_and_new_sync_names_can_safely_coexist() {
    let names = |nodes: &[u64], k: u32| SyncStandbyNames::Set(sync_set(nodes, k));
    assert!(names(&[2], 1).may_mix_with(&names(&[2, 3], 1)));
    assert!(
        names(&[], 0).may_mix_with(&names(&[2], 1)) && names(&[2, 3, 4], 2).may_mix_with(&SyncStandbyNames::BlockAll)
    );
    assert!(
        !names(&[2, 3], 1).may_mix_with(&names(&[2], 1)),
        "a sender with the old names could release commits for a removed member"
    );
    assert!(
        !names(&[2, 3, 4, 5], 2).may_mix_with(&names(&[2, 3], 1)),
        "a member of only the old set could satisfy the new k"
    );
    assert!(!names(&[2, 3], 1).may_mix_with(&names(&[2, 3, 4, 5], 2)));
}

/// Returns a script in which node 3 has an incomplete rebuild from node 1 that needs WAL up to `until`. Node 1 is gone,
/// and node 2 continues from position 100 of timeline 4.
fn script_with_rebuild_from_lost_primary(until: u64, from: Option<u32>) -> Script {
    let mut script = script_after_promotion("");
    script.stop_receiver(3);
    let three = script.node(3);
    three.persistent.incarnation = DataIncarnation(2);
    three.persistent.data = DataState::Rebuilding { until: Some(Lsn(until)) };
    three.lineage = Some((Generation(5), TimelineComparison::CanFollow));
    three.rebuilt_from = from.map(Timeline);
    three.postgres.position = None;
    script.node(2).heartbeats.peers.remove(&NodeId(1));
    script.node(3).heartbeats.peers.remove(&NodeId(1));
    script.tick(&[2, 3]);
    script.tick(&[2, 3]);
    script
}

#[test]
fn rebuilt_database_that_was_promoted_before_it_caught_up_is_compared_again() {
    for (timelines_ahead, is_compared) in [(0, false), (1, true)] {
        let mut script = script_with_rebuild_from_lost_primary(100, Some(4));
        let three = script.node(3);
        let assignment = three.record.clone().unwrap().assignment;
        three.lineage = Some((assignment.promoted, TimelineComparison::CanFollow));
        three.postgres.follows = Some(ReplicationSource { node: assignment.node, generation: assignment.generation });
        three.postgres.is_streaming = false;
        three.postgres.position = Some(wal_position(assignment.timeline.0 + timelines_ahead, 200));
        script.tick(&[2, 3]);
        let compares = plans_step(&script, 3, |step| matches!(step, Step::CheckLineage { .. }));
        assert_eq!(compares, is_compared, "{:?}", script.plans[&3]);
    }
}

#[test]
fn rebuild_from_a_lost_primary_waits_only_if_its_missing_wal_is_unknown() {
    let follows = |step: &Step| matches!(step, Step::Follow(followed) if followed.node == NodeId(2));
    let rebuilds = |step: &Step| matches!(step, Step::Rejoin { .. });
    let script = script_with_rebuild_from_lost_primary(100, Some(4));
    assert!(plans_step(&script, 3, follows), "node 2 holds all of it: {:?}", script.plans[&3].steps);
    let script = script_with_rebuild_from_lost_primary(101, Some(4));
    assert!(plans_step(&script, 3, rebuilds), "no node has the missing WAL: {:?}", script.plans[&3].steps);
    // The WAL may come from two different primaries.
    let script = script_with_rebuild_from_lost_primary(101, None);
    assert!(!plans_step(&script, 3, rebuilds) && !plans_step(&script, 3, follows), "{:?}", script.plans[&3].steps);
    let mut script = script_with_rebuild_from_lost_primary(101, Some(3));
    assert!(!plans_step(&script, 3, rebuilds) && !plans_step(&script, 3, follows), "{:?}", script.plans[&3].steps);
    script.wait(121_000);
    script.renew_lease();
    script.tick(&[2, 3]);
    script.tick(&[2, 3]);
    assert!(plans_step(&script, 3, rebuilds), "it has had time enough: {:?}", script.plans[&3].steps);
    // The role moved long before the base backup finished.
    script.node(3).postgres.rebuilt_at = script.time();
    script.tick(&[2, 3]);
    assert!(!plans_step(&script, 3, rebuilds), "it is only starting: {:?}", script.plans[&3].steps);
}

/// Node 2 has a lot of WAL to replay when it is chosen. Killing it for being slow would restart the replay from its
/// last restart point.
#[test]
fn promotion_does_not_time_out_while_replay_progresses() {
    let mut script = script_after_promotion("");
    script.tick(&[2, 3]);
    script.node(2).postgres.in_recovery = Some(true);
    let given_up = [true, true, false, false].map(|replays| {
        script.wait(8_000);
        let now = script.time();
        let two = script.node(2);
        two.postgres.replay_progress_at = if replays { now } else { two.postgres.replay_progress_at };
        script.renew_lease();
        script.tick(&[2, 3]);
        script.plans[&2].resigning.clone().map(|(_, reason)| reason)
    });
    assert_eq!(given_up, [None, None, None, Some(ResignReason::PromotionFailed)]);
}

/// One of two data nodes hands over the active role. If it is shutting down for good, commits must not wait for it.
#[test]
fn commits_wait_for_a_former_active_node_but_not_for_one_that_was_stopped() {
    for (reason, expected) in
        [(ResignReason::Switchover, sync_set(&[1], 1)), (ResignReason::Stopping, SyncStandbySet::none())]
    {
        let mut script = Script::new("", 2);
        script.node(1).postgres.in_recovery = None;
        script.node(1).guard.has_processes = false;
        script.node(1).guard.armed = None;
        script.node(1).persistent.resigned = Generation(5);
        script.node(1).persistent.resign_reason = Some(reason.clone());
        script.node(2).persistent.barred = Generation(5);
        script.stop_receiver(2);
        for _ in 0..2 {
            script.tick(&[1, 2]);
        }
        script.run_leader(2, &[1, 2]);
        assert_eq!(
            (script.assignment.0.node, script.assignment.0.commit_sets.last()),
            (NodeId(2), Some(&expected)),
            "{reason:?}"
        );
    }
}

/// A busy machine can delay all heartbeats for a few tenths of a second, which must not make a load balancer drop its
/// standby.
#[test]
fn standby_reports_a_minority_only_after_sustained_heartbeat_loss() {
    let mut script = Script::new("", 3);
    let states = [900, 101].map(|silence| {
        script.wait(silence);
        script.tick(&[3]);
        script.plans[&3].state
    });
    assert_eq!(states, [NodeState::Standby, NodeState::Minority]);
}

/// Three of five voters suspect the active node, and a fourth has just renewed its lease promise. If it revoked
/// together with two others, a majority could still back the lease.
#[test]
fn voter_with_a_live_promise_does_not_revoke_even_if_others_suspect() {
    let mut script = Script::new("", 5);
    script.wait(2_150);
    script.tick(&[3, 4, 5]);
    let until = script.time() + std::time::Duration::from_millis(500);
    script.node(2).heartbeats.promise_end = until;
    for _ in 0..2 {
        script.tick(&[2, 3, 4, 5]);
    }
    let bars =
        |script: &Script, node: u64| plans_step(script, node, |step| matches!(step, Step::PersistRevocation { .. }));
    assert!((3..=5).all(|node| bars(&script, node)), "three suspect: {:?}", script.plans);
    assert!(!bars(&script, 2), "{:?}", script.plans[&2]);
    script.wait(501);
    script.tick(&[2, 3, 4, 5]);
    assert!(bars(&script, 2), "{:?}", script.plans[&2]);
}

/// Adds `node` with its initial base backup in progress, which may take hours.
fn join_with_backup_in_progress(script: &mut Script, node: u64) {
    script.join(node);
    let view = script.node(node);
    view.persistent.data = DataState::Rebuilding { until: None };
    view.guard.has_processes = false;
    view.postgres = hasup_ha::view::PostgresView::default();
}

/// The active node dies during a fourth node's initial base backup. The new primary's commits must not wait for that
/// backup to finish.
#[test]
fn commits_do_not_wait_for_a_node_that_never_had_the_data() {
    let mut script = Script::new("", 3);
    join_with_backup_in_progress(&mut script, 4);
    script.tick(&[1, 2, 3, 4]);
    script.wait(2_150);
    script.tick(&[2, 3, 4]);
    script.tick(&[2, 3, 4]);
    for node in [2, 3] {
        script.node(node).persistent.barred = Generation(5);
        script.stop_receiver(node);
    }
    script.node(3).postgres.position = Some(wal_position(4, 99));
    script.tick(&[2, 3, 4]);
    script.run_leader(3, &[2, 3, 4]);
    assert_eq!(
        (script.assignment.0.node, &script.assignment.0.commit_sets[..]),
        (NodeId(2), &[sync_set(&[1, 3], 1)][..])
    );
}

/// A two-node cluster continues without its standby after a while. A third node that is still taking its base backup
/// must not prevent that.
#[test]
fn node_taking_a_base_backup_does_not_keep_commits_waiting_for_a_lost_standby() {
    let shrinks = |third: fn(&mut Script)| {
        let mut script = Script::new("", 2);
        third(&mut script);
        script.not_streaming_since = [(NodeId(2), script.time())].into();
        script.node(1).postgres.standbys.clear();
        script.wait(60_000);
        script.renew_lease();
        for _ in 0..3 {
            script.tick(&[1, 3]);
            script.run_leader(1, &[1, 3]);
        }
        script.assignment.0.commit_sets.last().is_some_and(|set| set.k == 0)
    };
    assert!(shrinks(|script| join_with_backup_in_progress(script, 3)));
    assert!(!shrinks(|script| script.join(3)), "with three data nodes, commits must stay on two");
}
