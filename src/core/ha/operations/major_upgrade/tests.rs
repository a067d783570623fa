//! Scenarios of the upgrade 7 from PostgreSQL 15 to 18, and of its roll-back 9. Node 1 is the source and has resigned
//! generation 5, and node 3 is the way back. The simulator plays whole upgrades.

use super::*;
use crate::decide::decide;
use crate::heartbeat::NodeReport;
use crate::operations::data_switch::SwitchRules;
use crate::operations::in_place::tests::{leader_view, node_view};
use crate::pause::Pause;
use crate::plan::Step;
use crate::record::{DataMember, SyncStandbySet};

const FORMER_DATABASE: u64 = 1500;
const CONVERTED_DATABASE: u64 = 1800;
const READY: NodeProgress = NodeProgress::Ready(DataIncarnation(2));

/// Returns the leader's view just after the source has resigned for the conversion.
fn cluster() -> ClusterView {
    let mut view = leader_view([false; 3], Duration::ZERO);
    set_resign_reason(&mut view, ResignReason::Switchover);
    view
}

fn set_resign_reason(view: &mut ClusterView, reason: ResignReason) {
    view.members.get_mut(&NodeId(1)).unwrap().report.as_mut().unwrap().resign_reason = Some(reason);
}

/// Returns the upgrade once all nodes are ready for its commit.
fn converted() -> MajorUpgrade {
    let order = UpgradeOrder {
        from: 15,
        to: 18,
        is_check: false,
        max_pause: Duration::from_secs(30),
        needs_backup: false,
        trusts_owners: false,
        source: NodeId(1),
        promoted: Generation(5),
        system_identifier: FORMER_DATABASE,
    };
    let nodes = [1, 2, 3].map(NodeId);
    MajorUpgrade {
        phase: UpgradePhase::Converting,
        nodes: nodes.map(|node| (node, READY)).into(),
        checkpoint: Some(Lsn(900)),
        converted: Some(ConvertedDatabase { system_identifier: CONVERTED_DATABASE, next_transaction: 50 }),
        ..MajorUpgrade::begin(None, 7, order, &nodes, Some(NodeId(3)))
    }
}

fn commit(upgrade: &MajorUpgrade) -> MajorUpgrade {
    match upgrade.next_step(&cluster(), |_| Duration::ZERO) {
        Some(UpgradeStep::Commit { upgrade, .. }) => upgrade,
        other => panic!("{other:?} is no commit"),
    }
}

fn upgraded() -> MajorUpgrade {
    commit(&converted())
}

fn rolled_back() -> MajorUpgrade {
    commit(&MajorUpgrade { roll_back: Some(RollBack { id: 9, progress: READY }), ..upgraded() })
}

#[test]
fn upgrade_is_aborted_for_each_reason_although_all_nodes_are_ready() {
    /// Changes the record, the leader's view, and the seconds for which the nodes 1 to 3 have been silent.
    type Change = fn(&mut MajorUpgrade, &mut ClusterView, &mut [u64; 3]);
    let cases: [(Change, Option<&str>); 11] = [
        (|_, _, _| {}, None),
        (
            |it, _, _| drop(it.nodes.insert(NodeId(2), NodeProgress::Failed("no space".into()))),
            Some("failed: no space"),
        ),
        (|_, _, silence| *silence = [2, 5, 5], None),
        (|_, _, silence| *silence = [3, 0, 0], Some("is unreachable")),
        (|_, _, silence| *silence = [0, 0, 6], Some("is unreachable")),
        (|it, _, _| it.order.promoted = Generation(4), Some("has lost the active role")),
        (|_, view, _| set_resign_reason(view, ResignReason::PostgresCrashed), Some("has lost the active role")),
        (|_, view, _| drop(view.members.remove(&NodeId(2))), Some("joined or left")),
        (|_, view, _| view.goals.pause = Some(Pause { since: 0, by: NodeId(1), until: None }), Some("was paused")),
        (|_, view, _| view.resigned_for = Duration::from_secs(28), None),
        (|_, view, _| view.resigned_for = Duration::from_secs(29), Some("for more than 30s")),
    ];

    for (row, (change, expected)) in cases.into_iter().enumerate() {
        let mut upgrade = converted();
        let mut view = cluster();
        let mut silence = [0; 3];
        change(&mut upgrade, &mut view, &mut silence);

        let step = upgrade.next_step(&view, |node| Duration::from_secs(silence[usize::try_from(node.0).unwrap() - 1]));
        let is_expected = match (&step, expected) {
            (Some(UpgradeStep::Advance(MajorUpgrade { phase: UpgradePhase::Aborted(why), .. })), Some(expected)) => {
                why.contains(expected)
            }
            (step, expected) => matches!(step, Some(UpgradeStep::Commit { .. })) && expected.is_none(),
        };
        assert!(is_expected, "row {row}: {step:?}");
    }
}

#[test]
fn primary_is_not_stopped_for_a_standby_that_is_behind_with_its_replay() {
    let prepared = (1..=3).map(|node| (NodeId(node), NodeProgress::Prepared)).collect();
    let upgrade = MajorUpgrade { phase: UpgradePhase::Preparing, nodes: prepared, ..converted() };
    let next_phase = |troubles: &[NodeCondition]| {
        let mut view = leader_view([false; 3], Duration::ZERO);
        let source = view.members.get_mut(&NodeId(1)).unwrap().report.as_mut().unwrap();
        source.resign_reason = None;
        source.active = Some(ActiveNodeReport {
            generation: Generation(5),
            record: 1,
            leased: Generation(5),
            is_primary: true,
            may_open: true,
            settled: None,
            streaming: [2, 3].map(|node| DataMember { node: NodeId(node), incarnation: DataIncarnation(1) }).into(),
        });
        view.members.get_mut(&NodeId(2)).unwrap().report.as_mut().unwrap().troubles.extend(troubles);

        match upgrade.next_step(&view, |_| Duration::ZERO) {
            Some(UpgradeStep::Advance(next)) => next.phase,
            other => panic!("{other:?}"),
        }
    };

    assert_eq!(next_phase(&[NodeCondition::DiskLow]), UpgradePhase::Converting);
    for condition in [NodeCondition::ReplayStuck, NodeCondition::ReplayInterrupted, NodeCondition::ReplayBehind] {
        let phase = next_phase(&[condition]);
        assert!(matches!(&phase, UpgradePhase::Aborted(why) if why.contains("replay")), "{phase:?}");
    }
}

#[test]
fn recovery_continues_with_the_version_of_the_survivor() {
    use UpgradePhase::{Done, Promoting};
    let aborted = || UpgradePhase::Aborted(String::new());

    // The record and the survivor's latest switch, then the new phase, switch, version and system identifier.
    let cases = [
        (converted(), 0, aborted(), None, None),
        (converted().aborted(""), 0, aborted(), None, None),
        (upgraded(), 0, aborted(), Some((0, 15)), Some(FORMER_DATABASE)),
        (upgraded().in_phase(Done), 4, aborted(), Some((4, 15)), Some(FORMER_DATABASE)),
        (upgraded(), 7, Promoting, Some((7, 18)), Some(CONVERTED_DATABASE)),
        (upgraded().in_phase(Done), 8, Done, Some((7, 18)), Some(CONVERTED_DATABASE)),
        (rolled_back(), 0, aborted(), Some((0, 15)), Some(FORMER_DATABASE)),
        (rolled_back(), 7, Promoting, Some((7, 18)), Some(CONVERTED_DATABASE)),
        (rolled_back(), 9, Promoting, Some((9, 15)), Some(FORMER_DATABASE)),
    ];

    for (row, (upgrade, completed, phase, switch, database)) in cases.into_iter().enumerate() {
        let (after, system_identifier) = upgrade.after_recovery(completed);
        let committed = after.committed.map(|committed| (committed.id, committed.major));
        let new_phase = if matches!(after.phase, UpgradePhase::Aborted(_)) { aborted() } else { after.phase };
        let expected = (phase, switch, database, None);
        assert_eq!((new_phase, committed, system_identifier, after.way_back), expected, "row {row}");
    }
}

#[test]
fn former_database_never_starts_on_a_node_that_has_missed_the_end_of_the_generation() {
    // The record, the node and its latest switch, and whether it may start its database as a standby.
    let cases = [
        (upgraded(), 2, 0, false),
        (upgraded(), 3, 0, false),
        (rolled_back(), 2, 0, false),
        (rolled_back(), 3, 0, false),
        (rolled_back(), 2, 7, true),
    ];

    for (row, (upgrade, node, completed, may_start)) in cases.into_iter().enumerate() {
        let mut view = node_view(node, false);
        view.persistent.barred = Generation(0);
        view.heartbeats.peers.insert(NodeId(1), PeerView { report: NodeReport::default(), proved_at: view.now });
        view.guard.has_processes = false;
        view.postgres.in_recovery = None;

        let rules = SwitchRules::new(None, Some(&upgrade), completed, false, &view);
        rules.restrict_view(&mut view);
        let mut plan = decide(&view);
        rules.restrict_plan(&mut plan);
        assert_eq!(plan.steps.contains(&Step::StartPostgres), may_start, "row {row}: {plan:?}");
    }
}

#[test]
fn commits_wait_for_a_standby_although_the_leader_has_never_heard_from_the_former_way_back() {
    // After the finish, node 3 is down and in no set. Node 1 has not reported its position.
    let member = |node| DataMember { node: NodeId(node), incarnation: DataIncarnation(1) };
    let mut view = cluster();
    view.record.as_mut().unwrap().assignment.commit_sets = vec![SyncStandbySet { members: [member(2)].into(), k: 1 }];
    view.members.get_mut(&NodeId(1)).unwrap().report.as_mut().unwrap().data.as_mut().unwrap().stated = None;
    view.members.entry(NodeId(3)).and_modify(|it| (it.report, it.is_reachable) = (None, false));

    let Some(AssignmentChange::SetAssignment { assignment, .. }) = assign(&view).change else { panic!("no failover") };
    assert_eq!(assignment.commit_sets, [SyncStandbySet { members: [member(1)].into(), k: 1 }]);
}
