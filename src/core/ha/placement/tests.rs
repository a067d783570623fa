//! Tests of the choice of a blocked leader's successor, and of the times at which the leader attempts the transfer.

use std::collections::{BTreeMap, BTreeSet};

use hasup_base::types::{DataIncarnation, Generation, Timeline, WalPosition};

use super::*;
use crate::links::LinkReports;
use crate::record::{Assignment, AssignmentReason, Durability, MemberKind, OperatorGoals, SyncStandbySet};
use crate::timing::ProtocolTiming;
use crate::view::AppliedAssignment;

/// Each reporting node with the nodes that it cannot connect to.
type Reports<'a> = &'a [(u64, &'a [u64])];

const BLOCKED: Reports<'static> = &[(1, &[2]), (2, &[]), (3, &[2])];

/// Returns the view of the leader 2, which receives no heartbeats. Node 1 is active, and nodes 1 to `count` vote.
fn leader_view(count: u64, reports: Reports<'_>) -> ClusterView {
    let voters: BTreeSet<NodeId> = (1..=count).map(NodeId).collect();
    let member = MemberView {
        kind: MemberKind::Data,
        priority: 1,
        nofailover: false,
        is_leaving: false,
        report: None,
        is_reachable: false,
        ranks_obstacles: true,
    };
    let assignment = Assignment {
        generation: Generation(1),
        node: NodeId(1),
        incarnation: DataIncarnation(1),
        promoted: Generation(1),
        timeline: Timeline(1),
        start: WalPosition::default(),
        why: AssignmentReason::Bootstrap,
        voter_sets: vec![voters.clone()],
        commit_sets: vec![SyncStandbySet::none()],
        opened: true,
        since_opened: Vec::new(),
        site: None,
    };
    let report = |(node, unreached): &(u64, &[u64])| (NodeId(*node), unreached.iter().copied().map(NodeId).collect());
    ClusterView {
        now: BootTime::default(),
        me: NodeId(2),
        timing: ProtocolTiming::default(),
        mutations: Default::default(),
        record: Some(AppliedAssignment { assignment, index: 1, applied_at: BootTime::default() }),
        goals: OperatorGoals::default(),
        members: voters.iter().map(|node| (*node, member.clone())).collect(),
        durability: Durability::TwoNodes,
        zones: crate::zones::Zones::default(),
        raft_voters: vec![voters.clone()],
        raft_caught_up: voters,
        links: LinkReports(reports.iter().map(report).collect()),
        active_unreachable_for: Duration::ZERO,
        has_leadership_transfer_failed: false,
        resigned_for: Duration::ZERO,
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
        allows_even_voters: true,
        was_unattended: false,
    }
}

/// Decides once a second for `seconds`, and returns the second and the target of each transfer. `change` adapts the view
/// to each second, and returns the term.
fn transfers(mut view: ClusterView, seconds: u64, change: impl Fn(u64, &mut ClusterView) -> u64) -> Vec<(u64, u64)> {
    let mut memory = BlockedLeaderTransfers::default();
    let transfer_at = |second: u64| {
        view.now = BootTime::from_millis(second * 1000);
        let term = change(second, &mut view);
        let Some(AssignmentChange::TransferLeadership(to)) = memory.amend(&view, term, LeaderPlan::default()).change
        else {
            return None;
        };
        Some((second, to.0))
    };
    (0..seconds).filter_map(transfer_at).collect()
}

fn successor(view: ClusterView) -> Option<u64> {
    transfers(view, 5, |_, _| 1).first().map(|(_, to)| *to)
}

#[test]
fn only_a_blocked_leader_transfers_and_only_to_a_voter_that_can_lead() {
    let cases: [(&str, u64, Reports<'_>, Option<u64>); 11] = [
        ("all links work", 3, &[(1, &[]), (2, &[]), (3, &[])], None),
        ("a standby is preferred", 3, BLOCKED, Some(3)),
        ("a majority still connects", 3, &[(1, &[]), (2, &[]), (3, &[1, 2])], None),
        ("no voter has reported a failure", 3, &[(2, &[])], None),
        ("the standby could not be elected", 3, &[(1, &[2]), (2, &[]), (3, &[1, 2])], Some(1)),
        ("the others cannot connect to each other", 3, &[(1, &[2, 3]), (2, &[]), (3, &[1, 2])], None),
        ("the third voter takes no part in Raft", 3, &[(2, &[]), (3, &[2])], None),
        ("the other voter needs the leader's vote", 2, &[(1, &[2]), (2, &[])], None),
        ("two of five cannot connect", 5, &[(1, &[2]), (2, &[]), (3, &[2]), (4, &[]), (5, &[])], None),
        ("two of five cannot connect, and one is down", 5, &[(1, &[2]), (2, &[]), (3, &[2]), (4, &[])], Some(3)),
        ("the best reached is preferred", 5, &[(1, &[2]), (2, &[]), (3, &[2]), (4, &[2]), (5, &[2, 3])], Some(4)),
    ];
    for (case, count, reports, expected) in cases {
        assert_eq!(successor(leader_view(count, reports)), expected, "{case}");
    }

    let mut lagging = leader_view(3, BLOCKED);
    lagging.raft_caught_up.remove(&NodeId(3));
    assert_eq!(successor(lagging), Some(1));

    let mut leaving = leader_view(3, BLOCKED);
    leaving.members.get_mut(&NodeId(3)).unwrap().is_leaving = true;
    assert_eq!(successor(leaving), Some(1));
}

#[test]
fn attempts_back_off_across_terms_and_start_over_after_a_quiet_time() {
    let blocked = leader_view(3, BLOCKED);
    let links = blocked.links.clone();
    let attempts = transfers(blocked, 510, |second, view| {
        view.links = if (120..500).contains(&second) { LinkReports::default() } else { links.clone() };
        if second < 7 { 1 } else { 2 }
    });
    let seconds: Vec<u64> = attempts.into_iter().map(|(second, _)| second).collect();
    assert_eq!(seconds, [3, 10, 20, 40, 80, 500, 505]);
}

#[test]
fn change_of_the_active_node_goes_first_but_not_forever() {
    let mut resigned = leader_view(3, BLOCKED);
    resigned.resigned_for = Duration::from_secs(1);
    assert_eq!(transfers(resigned, 16, |_, _| 1), [(15, 3)]);

    let promoting = transfers(leader_view(3, BLOCKED), 8, |second, view| {
        let assignment = &mut view.record.as_mut().unwrap().assignment;
        assignment.node = view.me;
        assignment.opened = second >= 6;
        1
    });
    assert_eq!(promoting, [(6, 1)]);

    let mut view = leader_view(3, BLOCKED);
    let mut memory = BlockedLeaderTransfers::default();
    let plan = LeaderPlan { change: Some(AssignmentChange::ClearSwitchover), ..LeaderPlan::default() };
    for second in [0, 60] {
        view.now = BootTime::from_millis(second * 1000);
        assert_eq!(memory.amend(&view, 1, plan.clone()), plan);
    }
}
