//! Scenarios of the switch to a restored database. Node 1 was active in generation 5, with WAL up to 900 on timeline 4.
//! The restored copies end at 100 on timeline 3.

use hasup_base::types::{BootTime, Generation, Lsn, Timeline};

use super::*;
use crate::assign::AssignmentChange;
use crate::decide::decide;
use crate::heartbeat::{HeartbeatView, NodeReport, PeerView};
use crate::operations::data_switch::SwitchRules;
use crate::persistent_state::{DataState, PersistentState};
use crate::plan::{NodePlan, Step};
use crate::record::{AssignmentReason, DataMember, Durability, MemberKind, OperatorGoals, SyncStandbySet};
use crate::timing::ProtocolTiming;
use crate::view::{AppliedAssignment, GuardView, MemberView, NodeView, PostgresView};

const NOW: BootTime = BootTime(1 << 40);
const FORMER_END: WalPosition = WalPosition { timeline: Timeline(4), lsn: Lsn(900) };
const RESTORED_END: WalPosition = WalPosition { timeline: Timeline(3), lsn: Lsn(100) };

fn committed_restore(switched: &[u64]) -> InPlaceRestore<()> {
    InPlaceRestore {
        id: 7,
        at_ms: 1,
        plan: (),
        phase: RestorePhase::Switching,
        copies: (1..=3).map(|node| (NodeId(node), CopyState::Ready(RESTORED_END))).collect(),
        switched: switched.iter().map(|node| (NodeId(*node), DataIncarnation(2))).collect(),
        committed: 7,
        warnings: Vec::new(),
    }
}

fn former_assignment() -> AppliedAssignment {
    let members = [2, 3].map(|node| DataMember { node: NodeId(node), incarnation: DataIncarnation(1) });
    let assignment = Assignment {
        generation: Generation(5),
        node: NodeId(1),
        incarnation: DataIncarnation(1),
        promoted: Generation(5),
        timeline: Timeline(4),
        start: WalPosition { timeline: Timeline(3), lsn: Lsn(500) },
        why: AssignmentReason::Bootstrap,
        voter_sets: vec![(1..=3).map(NodeId).collect()],
        commit_sets: vec![SyncStandbySet { members: members.into(), k: 1 }],
        opened: true,
        since_opened: Vec::new(),
        site: None,
    };
    AppliedAssignment { assignment, index: 10, applied_at: NOW }
}

/// Returns the view of a standby that has ended generation 5, with restored or with former data.
pub(in crate::operations) fn node_view(node: u64, is_restored: bool) -> NodeView {
    NodeView {
        now: NOW,
        me: NodeId(node),
        kind: MemberKind::Data,
        timing: ProtocolTiming::default(),
        mutations: Default::default(),
        record: Some(former_assignment()),
        goals: OperatorGoals::default(),
        persistent: PersistentState {
            acknowledged: Generation(5),
            barred: Generation(5),
            resigned: Generation(if node == 1 { 5 } else { 0 }),
            incarnation: DataIncarnation(1 + u64::from(is_restored)),
            data: DataState::Intact,
            ..PersistentState::default()
        },
        acted_under: Generation(0),
        resigning: None,
        lineage: None,
        diverged_at: BootTime(0),
        rebuilt_from: None,
        heartbeats: HeartbeatView::default(),
        guard: GuardView { is_present: true, has_processes: true, ..GuardView::default() },
        postgres: PostgresView {
            in_recovery: Some(true),
            has_standby_signal: true,
            position: Some(if is_restored { RESTORED_END } else { FORMER_END }),
            ..PostgresView::default()
        },
        job: None,
        is_stopping: false,
        superseded_by: None,
        is_probing_epoch: false,
        membership: Default::default(),
        is_store_in_repair: false,
        address_claim: Default::default(),
        nofailover_nodes: Default::default(),
        replica_source: None,
        other_site: None,
        updating_node: None,
        conditions: Default::default(),
        minority: Default::default(),
        services: None,
    }
}

/// Returns the report of a node that does not know of the restore, or has completed its switch.
fn report(node: u64, is_restored: bool) -> NodeReport {
    decide(&node_view(node, is_restored)).lease_intent.report
}

/// Returns the leader's view of nodes that have restored data as `restored` says, `waited` after node 1 resigned.
pub(in crate::operations) fn leader_view(restored: [bool; 3], waited: Duration) -> ClusterView {
    let member = |(node, is_restored)| {
        let report = Some(report(node, is_restored));
        let kind = MemberKind::Data;
        (
            NodeId(node),
            MemberView {
                kind,
                priority: 1,
                nofailover: false,
                is_leaving: false,
                report,
                is_reachable: true,
                ranks_obstacles: true,
            },
        )
    };
    ClusterView {
        now: NOW,
        me: NodeId(2),
        timing: ProtocolTiming::default(),
        mutations: Default::default(),
        record: Some(former_assignment()),
        goals: OperatorGoals::default(),
        members: (1..=3).zip(restored).map(member).collect(),
        durability: Durability::TwoNodes,
        zones: crate::zones::Zones::default(),
        raft_voters: vec![(1..=3).map(NodeId).collect()],
        raft_caught_up: (1..=3).map(NodeId).collect(),
        links: Default::default(),
        active_unreachable_for: Duration::ZERO,
        has_leadership_transfer_failed: false,
        resigned_for: waited,
        quorum_regained_for: None,
        role_changes: 0,
        role_moves: 0,
        role_changes_max: 6,
        minority: Default::default(),
        failed_promotion: BTreeMap::new(),
        final_position_since: BTreeMap::new(),
        updating_node: None,
        not_streaming_since: BTreeMap::new(),
        has_database: true,
        allows_even_voters: false,
        was_unattended: false,
    }
}

fn assigned(restore: &InPlaceRestore<()>, view: &ClusterView) -> Option<Assignment> {
    match restore.assign(view, "noon")?.change? {
        AssignmentChange::SetAssignment { assignment, .. } => Some(*assignment),
        other => panic!("{other:?}"),
    }
}

fn restricted_plan(restore: &InPlaceRestore<()>, completed: u64, mut view: NodeView) -> NodePlan {
    let rules = SwitchRules::new(Some(restore.switch()), None, completed, false, &view);
    rules.restrict_view(&mut view);
    let mut plan = decide(&view);
    rules.restrict_plan(&mut plan);
    plan
}

#[test]
fn former_data_is_never_assigned_although_it_has_more_wal() {
    assert_eq!(assigned(&committed_restore(&[]), &leader_view([false; 3], INSTALL_TIMEOUT)), None);
    let restore = committed_restore(&[3]);
    assert_eq!(assigned(&restore, &leader_view([false, false, true], Duration::ZERO)), None, "the others are awaited");
    let next = assigned(&restore, &leader_view([false, false, true], INSTALL_TIMEOUT)).unwrap();
    assert_eq!((next.node, next.start, next.timeline), (NodeId(3), RESTORED_END, Timeline(5)));
    assert_eq!(next.commit_sets[0].k, 1, "commits wait for a standby, even if it needs a base backup first");
    assert!(!restore.replaces(&next) && restore.replaces(&former_assignment().assignment));
}

#[test]
fn active_node_keeps_its_role_but_only_after_a_majority_has_ended_the_generation() {
    let (restore, mut view) = (committed_restore(&[1, 2, 3]), leader_view([true; 3], Duration::ZERO));
    assert_eq!(assigned(&restore, &view).map(|next| (next.node, next.generation)), Some((NodeId(1), Generation(6))));
    for node in [2, 3] {
        view.members.get_mut(&NodeId(node)).unwrap().report.as_mut().unwrap().barred = Generation(4);
    }
    assert_eq!(assigned(&restore, &view), None);
}

#[test]
fn node_that_was_down_during_the_restore_neither_starts_nor_reports_its_former_data() {
    let mut view = node_view(3, false);
    view.guard.has_processes = false;
    // A later request that was abandoned changes nothing about that.
    let restore = InPlaceRestore { id: 8, phase: RestorePhase::Abandoned(String::new()), ..committed_restore(&[]) };
    assert!(restricted_plan(&restore, 7, view.clone()).steps.contains(&Step::StartPostgres));
    let plan = restricted_plan(&restore, 0, view);
    assert_eq!((plan.steps, plan.lease_intent.report.data.map(|data| data.is_intact)), (Vec::new(), Some(false)));
}

#[test]
fn restored_copy_does_not_follow_a_former_primary_whose_generation_was_renewed() {
    let mut view = node_view(2, true);
    (view.persistent.barred, view.heartbeats.promise_end) = (Generation(4), NOW);
    let report = NodeReport { resigned: Generation(0), hears: [NodeId(2)].into(), ..report(1, false) };
    view.heartbeats.peers.insert(NodeId(1), PeerView { report, proved_at: NOW });
    let follows = |plan: NodePlan| plan.steps.iter().any(|step| matches!(step, Step::Follow(_)));
    assert!(follows(decide(&view)), "its WAL is a prefix of the former primary's");
    assert!(!follows(restricted_plan(&committed_restore(&[2]), 7, view)));
}

#[test]
fn recovery_completes_a_restore_only_if_it_is_committed_and_the_survivor_switches() {
    use RestorePhase::{Done, Preparing, Promoting, Switching};
    let abandoned = || RestorePhase::Abandoned("the cluster was recovered with `hasup recover`".to_owned());
    // Restore 3 was completed earlier.
    for ((phase, committed), (completed, switches_to), expected) in [
        ((Preparing, 0), (0, None), (abandoned(), 0)),
        ((Preparing, 3), (3, None), (abandoned(), 3)),
        ((Preparing, 3), (0, None), (abandoned(), 0)),
        ((Switching, 7), (3, None), (abandoned(), 3)),
        ((Switching, 7), (0, Some(3)), (abandoned(), 0)),
        ((Done, 7), (3, None), (abandoned(), 3)),
        ((Switching, 7), (3, Some(7)), (Switching, 7)),
        ((Done, 7), (3, Some(7)), (Switching, 7)),
        ((Switching, 7), (7, Some(7)), (Promoting, 7)),
        ((Promoting, 7), (7, None), (Promoting, 7)),
        ((Done, 7), (7, None), (Done, 7)),
    ] {
        let survivor = RestoreSurvivor { completed, switches_to };
        let after = InPlaceRestore { phase, committed, ..committed_restore(&[2]) }.after_recovery(survivor);
        assert_eq!(after.clone().after_recovery(survivor), after, "a second recovery changes nothing");
        assert_eq!((after.phase, after.committed), expected, "{survivor:?}");
    }
}

#[test]
fn unreadable_record_prevents_a_promotion_but_not_fencing() {
    let (generation, mut plan) = (Generation(5), decide(&node_view(1, false)));
    plan.steps = vec![Step::Fence { generation }, Step::Promote { generation, timeline: Timeline(5) }];
    SwitchRules::for_unreadable_record().restrict_plan(&mut plan);
    assert_eq!(plan.steps, [Step::Fence { generation }]);
}

#[test]
fn restore_is_committed_only_with_enough_equal_copies_on_reachable_nodes() {
    let ready = |lsn| CopyState::Ready(WalPosition { timeline: Timeline(2), lsn: Lsn(lsn) });
    let (busy, brief, long) = (CopyState::Replaying(1), Some(Duration::from_secs(1)), Some(ABSENCE_TIMEOUT));
    for (copies, absences, expected) in [
        ([ready(1); 3], [None; 3], "commit"),
        ([ready(1), ready(1), busy], [None; 3], "wait"),
        ([ready(1), ready(1), busy], [None, None, brief], "wait"),
        ([ready(1), ready(1), busy], [None, None, long], "commit"),
        ([ready(1); 3], [None, brief, brief], "wait"),
        ([ready(1); 3], [None, long, long], "abandon"),
        ([ready(1), ready(2), busy], [None; 3], "abandon"),
    ] {
        let absence = |node: NodeId| absences[usize::try_from(node.0).unwrap()];
        let verdict = match judge_copies(&(0..).map(NodeId).zip(copies).collect(), 3, absence) {
            Verdict::Wait => "wait",
            Verdict::Commit => "commit",
            Verdict::Abandon(_) => "abandon",
        };
        assert_eq!(verdict, expected, "{copies:?} {absences:?}");
    }
}
