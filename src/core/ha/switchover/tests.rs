//! Table tests of the start of a switchover and of its warm-up.

use std::time::Duration;

use NodeCondition::{
    ClientsRejected, ClusterSettingRefused, DataDamaged, DiskLow, LinkBroken, PartsMissing, RaftStopped,
    SettingsPending, SettingsRefused, Unchecked,
};
use Strictness::{Forced, Full, Restart, Urgent};
use SwitchoverDecision::{AlreadyActive, Refuse, Start, Wait};
use hasup_base::types::{DataIncarnation, Lsn, Timeline, WalPosition};

use super::warm_up::{CheckpointRound, goals_to_act_on};
use super::*;
use crate::guards::tests::standby_report;
use crate::heartbeat::ActiveNodeReport;
use crate::record::{AssignmentReason, DataMember, MemberKind, OperatorGoals, SwitchoverGoal};

/// The conditions of nodes 1 to 3.
type Conditions = [&'static [NodeCondition]; 3];

fn assignment() -> Assignment {
    Assignment {
        generation: Generation(2),
        node: NodeId(1),
        incarnation: DataIncarnation(1),
        promoted: Generation(2),
        timeline: Timeline(2),
        start: WalPosition { timeline: Timeline(1), lsn: Lsn(0) },
        why: AssignmentReason::Bootstrap,
        voter_sets: vec![[1, 2, 3].map(NodeId).into()],
        commit_sets: Vec::new(),
        opened: true,
        since_opened: Vec::new(),
        site: None,
    }
}

/// Returns a view in which node 1 is active, nodes 2 and 3 stream, and node 2 is preferred.
fn view_of(assignment: &Assignment, conditions: Conditions) -> SwitchoverView<'_> {
    let mut reports = conditions.map(standby_report);
    reports[0].active = Some(ActiveNodeReport {
        generation: Generation(2),
        record: 1,
        leased: Generation(2),
        is_primary: true,
        may_open: true,
        settled: None,
        streaming: [2, 3].map(|node| DataMember { node: NodeId(node), incarnation: DataIncarnation(1) }).into(),
    });
    let member = |(report, priority)| SwitchoverMember {
        capabilities: Capabilities::unmarked(MemberKind::Data),
        priority,
        report: Some(report),
        is_peer_port_blocked: false,
        items: DeclaredItems::Complete,
        lacks_slot_copy: false,
    };
    let members = (1..).map(NodeId).zip(reports.into_iter().zip([100, 99, 98]).map(member)).collect();
    SwitchoverView { assignment, members, updating: None, is_mirroring_stuck: false }
}

fn member<'a>(view: &'a mut SwitchoverView<'_>, node: u64) -> &'a mut SwitchoverMember {
    view.members.get_mut(&NodeId(node)).unwrap()
}

fn request(target: Option<u64>, strictness: Strictness) -> SwitchoverRequest {
    SwitchoverRequest { target: target.map(NodeId), strictness, awaits_preferred: false }
}

fn start(to: Option<u64>) -> SwitchoverDecision {
    Start { from: Generation(2), holder: Some(NodeId(1)), to: to.map(NodeId) }
}

fn reported(conditions: &[(u64, NodeCondition)]) -> Vec<(NodeId, Obstacle)> {
    conditions.iter().map(|(node, condition)| (NodeId(*node), Obstacle::Reported(*condition))).collect()
}

fn none_ready(conditions: &[(u64, NodeCondition)], alternative: Option<u64>) -> SwitchoverDecision {
    let alternative = alternative.map(NodeId);
    Wait(SwitchoverBlocker::NoneReady { lacking_items: Vec::new(), obstacles: reported(conditions), alternative })
}

#[test]
fn obstacle_moves_the_choice_or_is_named() {
    let unusable = |condition| Wait(SwitchoverBlocker::NoneUsable(reported(&[(2, condition)])));
    let lacks_software = Refuse(SwitchoverBlocker::TargetLacksSoftware { target: NodeId(2), alternative: NodeId(3) });
    let both_impaired = none_ready(&[(2, DataDamaged), (3, DiskLow)], None);
    let rows: [(Conditions, Option<u64>, Strictness, SwitchoverDecision); 25] = [
        ([&[], &[], &[]], None, Full, start(None)),
        ([&[], &[], &[]], Some(1), Full, AlreadyActive(NodeId(1))),
        ([&[], &[DataDamaged], &[]], None, Full, start(Some(3))),
        ([&[], &[DataDamaged], &[]], None, Forced, start(Some(3))),
        ([&[], &[DataDamaged], &[]], Some(2), Full, none_ready(&[(2, DataDamaged)], Some(3))),
        ([&[], &[DataDamaged], &[]], Some(2), Forced, start(Some(2))),
        ([&[], &[DataDamaged], &[DiskLow]], None, Full, both_impaired),
        ([&[], &[DataDamaged], &[DiskLow]], None, Urgent, start(Some(3))),
        ([&[], &[DataDamaged], &[DiskLow]], None, Forced, start(Some(3))),
        ([&[], &[ClientsRejected], &[]], Some(2), Forced, unusable(ClientsRejected)),
        ([&[], &[RaftStopped], &[]], Some(2), Forced, unusable(RaftStopped)),
        ([&[], &[PartsMissing], &[]], Some(2), Forced, lacks_software),
        ([&[DiskLow], &[DiskLow], &[DiskLow]], None, Full, start(None)),
        ([&[PartsMissing], &[PartsMissing], &[PartsMissing]], Some(2), Full, start(Some(2))),
        ([&[LinkBroken], &[LinkBroken], &[]], None, Full, start(Some(3))),
        ([&[LinkBroken], &[LinkBroken], &[]], Some(2), Full, none_ready(&[(2, LinkBroken)], Some(3))),
        ([&[], &[SettingsPending], &[SettingsPending]], None, Restart, start(None)),
        ([&[], &[Unchecked], &[]], Some(2), Full, none_ready(&[(2, Unchecked)], Some(3))),
        ([&[], &[Unchecked], &[]], None, Full, start(Some(3))),
        ([&[Unchecked], &[Unchecked], &[Unchecked]], None, Full, start(None)),
        ([&[], &[ClusterSettingRefused], &[]], None, Full, start(Some(3))),
        ([&[ClusterSettingRefused], &[], &[]], None, Full, start(None)),
        ([&[ClusterSettingRefused], &[ClusterSettingRefused], &[ClusterSettingRefused]], None, Full, start(None)),
        ([&[ClusterSettingRefused], &[ClusterSettingRefused], &[ClusterSettingRefused]], None, Restart, start(None)),
        ([&[SettingsRefused], &[], &[]], None, Forced, Refuse(SwitchoverBlocker::ActiveSettingsRefused)),
    ];

    let assignment = assignment();
    for (conditions, target, strictness, expected) in rows {
        let decision = decide_switchover(&view_of(&assignment, conditions), request(target, strictness));
        assert_eq!(decision, expected, "{conditions:?}, to {target:?}, {strictness:?}");
    }
}

#[test]
fn missing_copy_of_a_logical_slot_moves_the_choice_or_is_named() {
    let missing = |nodes: &[u64], alternative: Option<u64>| {
        let nodes = nodes.iter().copied().map(NodeId).collect();
        Wait(SwitchoverBlocker::SlotCopiesMissing { nodes, alternative: alternative.map(NodeId) })
    };
    let rows: [(&[u64], Option<u64>, Strictness, SwitchoverDecision); 9] = [
        (&[2], None, Full, start(Some(3))),
        (&[3], None, Full, start(Some(2))),
        (&[2], None, Forced, start(Some(3))),
        (&[2], Some(2), Full, missing(&[2], Some(3))),
        (&[2], Some(2), Forced, start(Some(2))),
        (&[2, 3], Some(2), Full, missing(&[2], None)),
        (&[2, 3], None, Full, missing(&[2, 3], None)),
        (&[2, 3], None, Restart, missing(&[2, 3], None)),
        (&[2, 3], None, Urgent, start(None)),
    ];

    let assignment = assignment();
    for (lacking, target, strictness, expected) in rows {
        let mut view = view_of(&assignment, [&[], &[], &[]]);
        for node in lacking {
            member(&mut view, *node).lacks_slot_copy = true;
        }
        let decision = decide_switchover(&view, request(target, strictness));
        assert_eq!(decision, expected, "{lacking:?}, to {target:?}, {strictness:?}");
    }
}

#[test]
fn only_a_preferred_standby_is_awaited_while_another_is_ready() {
    let assignment = assignment();
    let patient = SwitchoverRequest { awaits_preferred: true, ..request(None, Full) };

    let decision = decide_switchover(&view_of(&assignment, [&[], &[Unchecked], &[]]), patient);
    assert!(matches!(&decision, Wait(blocker) if blocker.awaits_check()), "{decision:?}");
    assert_eq!(decide_switchover(&view_of(&assignment, [&[], &[], &[Unchecked]]), patient), start(Some(2)));
}

#[test]
fn marks_locks_and_observations_limit_the_candidates() {
    use SwitchoverBlocker as B;
    type Change = fn(&mut SwitchoverView<'_>);

    fn mark(view: &mut SwitchoverView<'_>, nodes: &[u64]) {
        for node in nodes {
            member(view, *node).capabilities = Capabilities::of(MemberKind::Data, true);
        }
    }
    fn resign(view: &mut SwitchoverView<'_>) {
        member(view, 1).report.as_mut().unwrap().resigned = Generation(2);
        member(view, 2).report = Some(standby_report(&[DataDamaged]));
        member(view, 3).report = None;
    }

    let two = NodeId(2);
    let lacking = B::NoneReady { lacking_items: vec![two], obstacles: Vec::new(), alternative: Some(NodeId(3)) };
    let blocked = B::NoneUsable(vec![(two, Obstacle::PeerPortBlocked)]);
    let rows: [(Change, Option<u64>, SwitchoverDecision); 15] = [
        (|it| mark(it, &[2]), Some(2), Refuse(B::TargetMarked(two))),
        (|it| mark(it, &[1]), Some(1), AlreadyActive(NodeId(1))),
        (|it| mark(it, &[2, 3]), None, Refuse(B::AllMarked)),
        (|it| it.updating = Some(NodeId(2)), Some(2), Refuse(B::Updating(two))),
        (|it| it.updating = Some(NodeId(2)), None, start(None)),
        (|it| it.is_mirroring_stuck = true, None, Wait(B::MirroringStuck)),
        (|it| member(it, 1).report = None, None, Wait(B::ActiveUnreachable)),
        (|it| member(it, 2).report = None, None, start(None)),
        (|it| member(it, 2).report = None, Some(2), Refuse(B::NoneUsable(vec![(two, Obstacle::Unreachable)]))),
        (|it| member(it, 2).is_peer_port_blocked = true, None, start(Some(3))),
        (|it| member(it, 2).is_peer_port_blocked = true, Some(2), Wait(blocked)),
        (|it| member(it, 2).items = DeclaredItems::LacksOptional, None, start(Some(3))),
        (|it| member(it, 2).items = DeclaredItems::LacksRequired, Some(2), Wait(lacking)),
        (resign, Some(2), Start { from: Generation(2), holder: None, to: Some(two) }),
        (resign, Some(3), Wait(B::TargetUnfit(NodeId(3)))),
    ];

    let assignment = assignment();
    for (row, (change, target, expected)) in rows.into_iter().enumerate() {
        let mut view = view_of(&assignment, [&[], &[], &[]]);
        change(&mut view);
        assert_eq!(decide_switchover(&view, request(target, Full)), expected, "row {row}");
    }
}

#[test]
fn only_the_active_node_hides_a_goal_and_only_until_its_warm_up_has_ended() {
    let assignment = assignment();
    let goal = SwitchoverGoal { from: Generation(2), to: None };
    let other = SwitchoverGoal { to: Some(NodeId(3)), ..goal.clone() };
    let goals = OperatorGoals { switchover: Some(goal.clone()), ..OperatorGoals::default() };

    for (node, warmed_up, is_seen) in
        [(1, None, false), (1, Some(&other), false), (1, Some(&goal), true), (2, None, true)]
    {
        let seen = goals_to_act_on(NodeId(node), Some(&assignment), &goals, warmed_up);
        assert_eq!(seen.switchover.is_some(), is_seen, "node {node}, {warmed_up:?}");
    }
}

#[test]
fn checkpoints_are_repeated_until_they_are_quick_or_no_longer_get_quicker() {
    let rows = [
        (100, None, true, false),
        (900, None, false, true),
        (600, Some(900), false, true),
        (700, Some(900), false, false),
        (700, Some(900), true, true),
    ];

    for (took, previous, has_ended_sessions, is_repeated) in rows {
        let round =
            CheckpointRound { took: Duration::from_millis(took), previous: previous.map(Duration::from_millis) };
        assert_eq!(round.is_worth_repeating(has_ended_sessions), is_repeated, "{round:?}");
    }
}
