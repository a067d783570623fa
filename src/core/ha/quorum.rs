//! Quorum arithmetic: majorities of voters, and whether the reported WAL positions cover every acknowledged commit.

use std::collections::{BTreeMap, BTreeSet};

use hasup_base::types::{DataIncarnation, Generation, NodeId, WalPosition};

use super::record::{Assignment, DataMember, PriorAssignment, SyncStandbySet};

/// Returns the size of a majority of `total` nodes.
pub fn majority_of(total: usize) -> usize {
    total / 2 + 1
}

/// Returns whether `agrees` holds for a majority of every voter set. Returns `false` if there is no set or a set is
/// empty.
pub fn majority_of_every(sets: &[BTreeSet<NodeId>], mut agrees: impl FnMut(NodeId) -> bool) -> bool {
    !sets.is_empty()
        && sets.iter().all(|set| set.iter().filter(|node| agrees(**node)).count() >= majority_of(set.len()))
}

/// Returns how many more voters can fail at once with a quorum remaining. `lives` returns whether a node is reachable.
pub fn voter_failure_tolerance(record: &Assignment, lives: impl Fn(NodeId) -> bool) -> usize {
    let spare =
        |set: &BTreeSet<NodeId>| set.iter().filter(|node| lives(**node)).count().saturating_sub(majority_of(set.len()));
    record.voter_sets.iter().map(spare).min().unwrap_or_default()
}

/// Returns how many more nodes, whichever they are, can fail at once with writes still resuming automatically.
///
/// `data_nodes` is the number of members that hold data. `lives` returns whether a node is reachable, and `follows`
/// whether it replicates from the active node. `drops_lost_standbys` is whether every possible Raft leader takes lost
/// standbys out of a set that blocks commits (L18 e), which releases before 0.24.0 do not.
pub fn failure_tolerance(
    record: &Assignment,
    data_nodes: usize,
    drops_lost_standbys: bool,
    lives: impl Fn(NodeId) -> bool,
    follows: impl Fn(NodeId) -> bool,
) -> usize {
    let of_data = |set: &SyncStandbySet| {
        let (members, k) = (set.members.len(), set.k as usize);
        let following = set.members.iter().filter(|member| follows(member.node)).count();
        if set.allows_data_loss() {
            return (following + 1).saturating_sub(majority_of(members));
        }
        if k == 0 {
            return 0;
        }
        // If the active node is among the lost, enough of the rest must hold every commit (L11).
        let replaced = (following + k).saturating_sub(members);
        // Whichever node is then active needs standbys. With two data nodes, commits stop waiting for the only one.
        let needed = if drops_lost_standbys { 1 } else { k };
        if data_nodes <= 2 { replaced } else { replaced.min(following.saturating_sub(needed)) }
    };
    let voters = voter_failure_tolerance(record, lives);
    let data = record.commit_sets.iter().map(of_data).min().unwrap_or_default();
    voters.min(data)
}

/// A node's final WAL position, reported once it can no longer acknowledge commits of the generation being replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PositionReport {
    /// The node's data incarnation.
    pub incarnation: DataIncarnation,
    /// The node's end of WAL.
    pub position: WalPosition,
    /// The highest generation that the node has resigned.
    pub resigned: Generation,
}

/// A synchronous standby set of which too few members have reported their final WAL position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UncoveredSyncSet {
    /// The generation of the assignment that the set belongs to.
    pub generation: Generation,
    pub set: SyncStandbySet,
    /// The number of the set's members that have reported.
    pub reported: usize,
}

/// Checks that the reported WAL positions cover every acknowledged commit (L11), both of assignment `current` and of
/// the earlier ones that it has not yet retired.
///
/// # Errors
///
/// The first synchronous standby set with too few reports.
pub fn covers_every_commit(
    current: &Assignment,
    answers: &BTreeMap<NodeId, PositionReport>,
) -> Result<(), UncoveredSyncSet> {
    let mut chain: Vec<PriorAssignment> = current.since_opened.clone();
    chain.push(current.to_prior());
    for (index, record) in chain.iter().enumerate() {
        if !record.opened && record.commit_sets.iter().all(|set| set.k == 0) {
            // Until the assignment is established, commits wait for a name that matches no standby, so none was
            // acknowledged (L15).
            continue;
        }
        if chain[index..].iter().any(|later| report_covers(later, record, current, answers)) {
            continue;
        }
        for set in &record.commit_sets {
            let answered = set.members.iter().filter(|member| {
                answers.get(&member.node).is_some_and(|answer| answer.incarnation == member.incarnation)
            });
            let answered = answered.count();
            let enough = if set.allows_data_loss() {
                answered >= majority_of(set.members.len())
            } else {
                set.k > 0 && answered + set.k as usize > set.members.len()
            };
            if !enough {
                return Err(UncoveredSyncSet { generation: record.generation, set: set.clone(), reported: answered });
            }
        }
    }
    Ok(())
}

/// Returns whether WAL that ends at `position` may lack acknowledged commits, judging by the reported positions (L12).
///
/// For a set that allows data loss, only commits acknowledged before that set took effect are considered.
pub fn may_lack_commits(
    current: &Assignment,
    answers: &BTreeMap<NodeId, PositionReport>,
    position: WalPosition,
) -> bool {
    if current.lacks_required_wal(position) {
        return true;
    }
    let rank = |position: WalPosition| (position.timeline, position.lsn);
    let mut chain: Vec<PriorAssignment> = current.since_opened.clone();
    chain.push(current.to_prior());
    chain.iter().enumerate().any(|(index, record)| {
        let is_void = !record.opened && record.commit_sets.iter().all(|set| set.k == 0);
        // The final position of a later active node is past every commit acknowledged under this assignment.
        let is_past = chain[index..].iter().any(|later| {
            report_covers(later, record, current, answers)
                && answers.get(&later.node).is_some_and(|answer| rank(answer.position) <= rank(position))
        });
        let may_lack = |set: &SyncStandbySet| {
            let answer_of = |member: &DataMember| {
                answers.get(&member.node).filter(|answer| answer.incarnation == member.incarnation)
            };
            // A node that has not reported may hold any amount of WAL.
            let ahead = set
                .members
                .iter()
                .filter(|member| answer_of(member).is_none_or(|answer| rank(answer.position) > rank(position)));
            ahead.count() >= set.required_member_count()
        };
        !is_void && !is_past && record.commit_sets.iter().any(may_lack)
    })
}

/// Returns whether a failover may lose commits that only the active node holds, as `durability=one_node` allows (L11).
pub fn may_lose_async_commits(current: &Assignment, answers: &BTreeMap<NodeId, PositionReport>) -> bool {
    current.opened
        && current.commit_sets.iter().any(SyncStandbySet::allows_data_loss)
        && !has_active_node_reported(&current.to_prior(), answers)
}

/// Returns whether the active node of `record` has itself resigned and reported its final WAL position, with the same
/// data incarnation.
fn has_active_node_reported(record: &PriorAssignment, answers: &BTreeMap<NodeId, PositionReport>) -> bool {
    answers
        .get(&record.node)
        .is_some_and(|answer| answer.incarnation == record.incarnation && answer.resigned >= record.generation)
}

/// Returns whether the active node of `later` has reported a position that is past every commit of `earlier`.
///
/// A node that was chosen for its WAL may find a corrupt record in it before its promotion. It then reports less than
/// it was chosen for, and only the synchronous standbys of the earlier assignments can tell what is missing.
fn report_covers(
    later: &PriorAssignment,
    earlier: &PriorAssignment,
    current: &Assignment,
    answers: &BTreeMap<NodeId, PositionReport>,
) -> bool {
    let has_lost_wal = later.generation == current.generation
        && answers.get(&current.node).is_some_and(|answer| answer.position < current.start);
    has_active_node_reported(later, answers) && (earlier.generation == later.generation || !has_lost_wal)
}

#[cfg(test)]
mod tests {
    use hasup_base::types::{Lsn, Timeline};

    use super::*;
    use crate::record::AssignmentReason;

    #[test]
    fn failure_tolerance_holds_for_any_choice_of_lost_nodes() {
        let of = |voters: u64, followers: u64, k: u32| {
            let members =
                (2..2 + followers).map(|node| DataMember { node: NodeId(node), incarnation: DataIncarnation(1) });
            Assignment {
                voter_sets: vec![(1..=voters).map(NodeId).collect()],
                ..assignment_with_sets(vec![SyncStandbySet { members: members.collect(), k }], true)
            }
        };
        let survived = |voters: u64, followers: u64, k: u32, silent: &[u64]| {
            let lives = |node: NodeId| !silent.contains(&node.0);
            let data_nodes = usize::try_from(followers + 1).unwrap();
            failure_tolerance(&of(voters, followers, k), data_nodes, true, lives, lives)
        };
        assert_eq!(survived(1, 1, 1, &[]), 0, "two");
        assert_eq!(survived(3, 1, 1, &[]), 1, "two and a witness");
        assert_eq!((survived(3, 2, 1, &[]), survived(3, 2, 1, &[3])), (1, 0), "three");
        assert_eq!((survived(3, 3, 2, &[]), survived(3, 3, 2, &[4])), (1, 1), "three voters and a non-voter");
        assert_eq!((survived(5, 3, 2, &[]), survived(5, 3, 2, &[4])), (2, 1), "four and a witness");
        assert_eq!(failure_tolerance(&of(5, 3, 2), 4, false, |_| true, |_| true), 1, "beside an earlier release");
        assert_eq!(survived(5, 4, 2, &[]), 2, "five");
        assert_eq!((survived(5, 4, 2, &[5]), survived(5, 4, 2, &[4, 5])), (1, 0), "of five, some lost");
        assert_eq!((survived(3, 2, 0, &[]), survived(3, 2, 0, &[3])), (1, 0), "asynchronous commits");
    }

    fn at(lsn: u64) -> WalPosition {
        WalPosition { timeline: Timeline(2), lsn: Lsn(lsn) }
    }

    fn report_at(lsn: u64) -> PositionReport {
        PositionReport { incarnation: DataIncarnation(1), position: at(lsn), resigned: Generation(0) }
    }

    fn sync_set_of(nodes: &[u64], k: u32) -> SyncStandbySet {
        let member = |node: &u64| DataMember { node: NodeId(*node), incarnation: DataIncarnation(1) };
        SyncStandbySet { members: nodes.iter().map(member).collect(), k }
    }

    fn assignment_with_sets(sets: Vec<SyncStandbySet>, opened: bool) -> Assignment {
        Assignment {
            generation: Generation(5),
            node: NodeId(1),
            incarnation: DataIncarnation(1),
            promoted: Generation(5),
            timeline: Timeline(2),
            start: at(0),
            why: AssignmentReason::Bootstrap,
            voter_sets: vec![[1, 2, 3].map(NodeId).into()],
            commit_sets: sets,
            opened,
            since_opened: vec![],
            site: None,
        }
    }

    #[test]
    fn both_standbys_must_report_if_commits_wait_for_any_one_of_two() {
        let record = assignment_with_sets(vec![sync_set_of(&[2, 3], 1)], true);
        let one = BTreeMap::from([(NodeId(2), report_at(10))]);
        assert!(covers_every_commit(&record, &one).is_err());
        let both = BTreeMap::from([(NodeId(2), report_at(10)), (NodeId(3), report_at(9))]);
        assert_eq!(covers_every_commit(&record, &both), Ok(()));
    }

    #[test]
    fn report_of_resigned_primary_covers_its_assignment() {
        let record = assignment_with_sets(vec![sync_set_of(&[2, 3], 1)], true);
        let mut own = report_at(12);
        own.resigned = Generation(5);
        assert_eq!(covers_every_commit(&record, &BTreeMap::from([(NodeId(1), own)])), Ok(()));
        own.resigned = Generation(4);
        assert!(covers_every_commit(&record, &BTreeMap::from([(NodeId(1), own)])).is_err());
    }

    #[test]
    fn rebuilt_standby_does_not_count_for_its_former_incarnation() {
        let record = assignment_with_sets(vec![sync_set_of(&[2, 3], 1)], true);
        let mut rebuilt = report_at(10);
        rebuilt.incarnation = DataIncarnation(2);
        let answers = BTreeMap::from([(NodeId(2), report_at(10)), (NodeId(3), rebuilt)]);
        assert!(covers_every_commit(&record, &answers).is_err());
    }

    #[test]
    fn both_sync_sets_of_a_change_must_be_covered() {
        let record = assignment_with_sets(vec![sync_set_of(&[2], 1), sync_set_of(&[2, 3], 1)], true);
        assert!(covers_every_commit(&record, &BTreeMap::from([(NodeId(2), report_at(1))])).is_err());
    }

    #[test]
    fn earlier_assignments_count_until_a_later_one_is_established() {
        let mut second = assignment_with_sets(vec![sync_set_of(&[1, 3], 1)], false);
        second.node = NodeId(2);
        second.since_opened = vec![PriorAssignment {
            generation: Generation(4),
            node: NodeId(1),
            incarnation: DataIncarnation(1),
            commit_sets: vec![sync_set_of(&[2, 3], 1)],
            opened: true,
        }];
        // Reports from nodes 1 and 3 cover the second assignment but not the first, whose commits may be on node 2
        // only.
        let answers = BTreeMap::from([(NodeId(1), report_at(10)), (NodeId(3), report_at(9))]);
        assert!(covers_every_commit(&second, &answers).is_err());
        let answers =
            BTreeMap::from([(NodeId(1), report_at(10)), (NodeId(3), report_at(9)), (NodeId(2), report_at(9))]);
        assert_eq!(covers_every_commit(&second, &answers), Ok(()));
    }

    #[test]
    fn wal_held_by_fewer_than_k_standbys_has_no_acknowledged_commits() {
        let record = assignment_with_sets(vec![sync_set_of(&[2, 3, 4, 5], 2)], true);
        let answers: BTreeMap<NodeId, PositionReport> =
            [(2, 12), (3, 10), (4, 10), (5, 9)].map(|(node, lsn)| (NodeId(node), report_at(lsn))).into();
        assert!(!may_lack_commits(&record, &answers, at(10)), "one alone is ahead");
        assert!(may_lack_commits(&record, &answers, at(9)));
        let mut three = answers;
        three.remove(&NodeId(5));
        assert!(
            may_lack_commits(&record, &three, at(10)),
            "the node that did not report may hold as much as the one ahead"
        );
    }

    #[test]
    fn one_node_durability_fails_over_with_a_majority_of_standbys() {
        let record = assignment_with_sets(vec![sync_set_of(&[2, 3], 0)], true);
        let one = BTreeMap::from([(NodeId(2), report_at(10))]);
        assert!(covers_every_commit(&record, &one).is_err());
        let both = BTreeMap::from([(NodeId(2), report_at(10)), (NodeId(3), report_at(9))]);
        assert_eq!(covers_every_commit(&record, &both), Ok(()));
        assert!(may_lose_async_commits(&record, &both));
        let mut own = report_at(12);
        own.resigned = Generation(5);
        assert!(!may_lose_async_commits(&record, &BTreeMap::from([(NodeId(1), own)])));
    }

    #[test]
    fn unestablished_assignment_without_sync_standbys_needs_no_reports() {
        assert_eq!(
            covers_every_commit(&assignment_with_sets(vec![SyncStandbySet::none()], false), &BTreeMap::new()),
            Ok(())
        );
        assert!(
            covers_every_commit(&assignment_with_sets(vec![SyncStandbySet::none()], true), &BTreeMap::new()).is_err()
        );
    }

    #[test]
    fn chosen_node_that_has_lost_wal_does_not_vouch_for_earlier_commits() {
        let earlier = Assignment {
            generation: Generation(4),
            node: NodeId(3),
            ..assignment_with_sets(vec![sync_set_of(&[1, 2], 1)], true)
        };
        let current = Assignment {
            start: at(100),
            since_opened: vec![earlier.to_prior()],
            ..assignment_with_sets(vec![sync_set_of(&[2, 3], 1)], false)
        };
        let resigned_at = |lsn| (NodeId(1), PositionReport { resigned: Generation(5), ..report_at(lsn) });

        assert!(covers_every_commit(&current, &[resigned_at(100)].into()).is_ok());
        assert!(covers_every_commit(&current, &[resigned_at(60)].into()).is_err());

        let answers = [resigned_at(60), (NodeId(2), report_at(100))].into();
        assert!(covers_every_commit(&current, &answers).is_ok());
        assert!(may_lack_commits(&current, &answers, at(60)));
        assert!(!may_lack_commits(&current, &answers, at(100)));
    }
}
