//! What the obstacles of a node mean for planned work: a handover, a restart, an update or a removal.
//!
//! [`readiness`](crate::readiness) lists the obstacles, and these guards select the ones that count. Two rules keep
//! repairs possible. An obstacle never holds up the work that may cure it. An obstacle that the active node shares
//! does not count against a successor, because a handover then makes nothing worse.

use hasup_base::types::NodeId;

use crate::condition::NodeCondition;
use crate::quorum::majority_of;
use crate::readiness::{Obstacle, ObstacleKind, Readiness};

/// The obstacles that count against a successor, besides those that [rule out a takeover](rules_out_takeover).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strictness {
    /// All obstacles count.
    Full,
    /// The handover is part of a rolling restart, so a setting that waits for a restart does not count.
    Restart,
    /// A required service is down until the role has moved, so only critical obstacles count.
    Urgent,
    /// An operator has forced the handover, or a restart that applies a setting has found no ready standby. No further
    /// obstacle counts.
    Forced,
}

impl Strictness {
    fn counts(self, obstacle: Obstacle) -> bool {
        match self {
            Self::Full => true,
            Self::Restart => obstacle != Obstacle::Reported(NodeCondition::SettingsPending),
            Self::Urgent => is_critical(obstacle),
            Self::Forced => false,
        }
    }
}

/// Returns whether a node with `obstacle` could not take the active role, or would serve no client at all. Even a forced
/// switchover to it is pointless.
pub fn rules_out_takeover(obstacle: Obstacle) -> bool {
    use NodeCondition as C;
    condition_of(obstacle).is_none_or(|condition| {
        // Without Raft, a node never learns that it has the role.
        condition.is_raft_stopped()
            || matches!(
                condition,
                C::DiskReadOnly | C::DatabaseMissing | C::DatabaseForeign | C::AccessRulesPending | C::ClientsRejected
            )
    })
}

/// Returns the gravest obstacle that keeps `candidate` from taking over from `active`.
pub fn successor_obstacle(candidate: &Readiness, active: &Readiness, strictness: Strictness) -> Option<Obstacle> {
    let counts = |obstacle: &Obstacle| {
        rules_out_takeover(*obstacle) || (strictness.counts(*obstacle) && !is_shared(*obstacle, active))
    };
    candidate.obstacles().filter(counts).min_by_key(|obstacle| (!rules_out_takeover(*obstacle), is_unknown(*obstacle)))
}

/// Returns the obstacle for which the status must not promise that `standby` would replace `active` without harm.
///
/// A warning that both nodes have costs nothing in a failover. A critical or unknown obstacle counts even if shared.
pub fn failover_obstacle(standby: &Readiness, active: &Readiness) -> Option<Obstacle> {
    let counts = |obstacle: &Obstacle| is_critical(*obstacle) || is_unknown(*obstacle) || !is_shared(*obstacle, active);
    standby.obstacles().filter(counts).min_by_key(|obstacle| is_unknown(*obstacle))
}

/// Returns the obstacle for which the PostgreSQL of `standby` might not return from a restart.
pub fn restart_obstacle(standby: &Readiness, active: &Readiness) -> Option<Obstacle> {
    use NodeCondition as C;
    standby.obstacles().find(|obstacle| match condition_of(*obstacle) {
        Some(C::LinkBroken | C::ClocksDiffer | C::SettingsRefused) => !is_shared(*obstacle, active),
        Some(condition) => condition.is_raft_stopped() || condition == C::DiskReadOnly,
        None => *obstacle == Obstacle::PeerPortBlocked,
    })
}

/// Returns a critical condition of `node`, which keeps it from doing its part in the cluster.
pub fn critical_obstacle(node: &Readiness) -> Option<Obstacle> {
    node.obstacles().find(|obstacle| condition_of(*obstacle).is_some_and(NodeCondition::is_critical))
}

/// Returns the condition of the data node `remaining` for which no other node may be updated or rebooted.
///
/// A setting that waits for a restart does not count, as each reboot applies it. Neither do different collations, as
/// they end when the other nodes are updated too.
pub fn update_obstacle(remaining: &Readiness, active: &Readiness) -> Option<Obstacle> {
    let counts = |obstacle: &Obstacle| {
        condition_of(*obstacle).is_some_and(|condition| condition != NodeCondition::CollationsDiffer)
            && Strictness::Restart.counts(*obstacle)
            && !is_shared(*obstacle, active)
    };
    critical_obstacle(remaining)
        .or_else(|| remaining.obstacles().filter(counts).min_by_key(|obstacle| is_unknown(*obstacle)))
}

/// Returns the obstacle for which queries may fail or miss rows on `standby` but not on `active`, so that it gets no reads.
///
/// Stuck replay does not count: the standby still answers correctly, and readers have their own limits on its lag. A
/// standby that accepts no connections gets no reads in any case.
pub fn read_obstacle(standby: &Readiness, active: &Readiness) -> Option<Obstacle> {
    standby.obstacles().find(|obstacle| {
        let fails_queries = matches!(
            condition_of(*obstacle),
            Some(NodeCondition::DataDamaged | NodeCondition::PartsMissing | NodeCondition::CollationsDiffer)
        );
        let serves_nobody = condition_of(*obstacle) == Some(NodeCondition::PostgresShut);
        serves_nobody || (fails_queries && !is_shared(*obstacle, active))
    })
}

/// Returns the obstacle for which the data of `node` are no copy to rely on.
pub fn copy_obstacle(node: &Readiness) -> Option<Obstacle> {
    node.obstacles().find(|obstacle| *obstacle == Obstacle::Unreachable || obstacle.kind() == ObstacleKind::BadData)
}

/// Returns a node among the `remaining` voters whose obstacle could cost the quorum once `leaving` is removed.
///
/// A report does not say which port a broken link concerns, so a link to PostgreSQL's port counts too. Such a link
/// endangers the replication between the remaining nodes instead of their quorum.
pub fn quorum_obstacle(leaving: &Readiness, remaining: &[(NodeId, Readiness)]) -> Option<(NodeId, Obstacle)> {
    let link_broken = Obstacle::Reported(NodeCondition::LinkBroken);
    let stops_voting = |obstacle: &Obstacle| {
        *obstacle == Obstacle::PeerPortBlocked || condition_of(*obstacle).is_some_and(NodeCondition::is_raft_stopped)
    };

    // The removal of a node that does not vote anyway makes nothing worse, and a single node needs no links.
    let is_lost = leaving.obstacles().any(|obstacle| obstacle == Obstacle::Unreachable || stops_voting(&obstacle));
    if is_lost || remaining.len() < 2 {
        return None;
    }

    // A report does not say which link is broken. If the leaving node has one too, the link may leave with it.
    let counts =
        |obstacle: &Obstacle| stops_voting(obstacle) || (*obstacle == link_broken && !is_shared(link_broken, leaving));
    let impaired: Vec<_> =
        remaining.iter().filter_map(|(node, readiness)| Some((*node, readiness.obstacles().find(counts)?))).collect();
    let has_quorum = remaining.len() - impaired.len() >= majority_of(remaining.len());
    impaired.first().copied().filter(|_| !has_quorum)
}

/// Returns whether `other` has `obstacle` too, or a worse form of it.
pub(crate) fn is_shared(obstacle: Obstacle, other: &Readiness) -> bool {
    let is_disk_low = obstacle == Obstacle::Reported(NodeCondition::DiskLow);
    other
        .obstacles()
        .any(|own| own == obstacle || (is_disk_low && condition_of(own).is_some_and(NodeCondition::is_disk_problem)))
}

/// Returns whether `obstacle` has already stopped something that the node needs to do.
pub(crate) fn is_critical(obstacle: Obstacle) -> bool {
    condition_of(obstacle).is_none_or(NodeCondition::is_critical)
}

/// Returns the condition behind `obstacle`, or `None` if the other nodes have observed the obstacle.
pub fn condition_of(obstacle: Obstacle) -> Option<NodeCondition> {
    if let Obstacle::Reported(condition) = obstacle { Some(condition) } else { None }
}

fn is_unknown(obstacle: Obstacle) -> bool {
    obstacle.kind() == ObstacleKind::Unknown
}

#[cfg(test)]
pub(crate) mod tests {
    use NodeCondition::{
        ClientsRejected, ClusterSettingRefused, CollationsDiffer, DataDamaged, DiskFull, DiskLow, LinkBroken,
        PartsMissing, PostgresShut, RaftStopped, ReadOnlyLocally, ReplayStuck, SettingsPending, Unchecked,
    };
    use hasup_base::types::DataIncarnation;

    use super::*;
    use crate::heartbeat::{DataReport, NodeReport};
    use crate::readiness::NodeObservations;
    use crate::state::NodeState;

    type Conditions = &'static [NodeCondition];

    /// Returns the report of a standby that has nothing but `conditions`.
    pub(crate) fn standby_report(conditions: &[NodeCondition]) -> NodeReport {
        let data = DataReport {
            incarnation: DataIncarnation(1),
            is_intact: true,
            position: None,
            stated: None,
            replayed: None,
        };
        NodeReport {
            state: NodeState::Standby,
            data: Some(data),
            is_fit: true,
            troubles: conditions.iter().copied().collect(),
            ..NodeReport::default()
        }
    }

    fn having(conditions: &[NodeCondition]) -> Readiness {
        Readiness::of_report(&standby_report(conditions))
    }

    fn with_blocked_port() -> Readiness {
        let report = standby_report(&[]);
        Readiness::judge(NodeObservations {
            report: Some(&report),
            is_peer_port_blocked: true,
            ..NodeObservations::default()
        })
    }

    #[test]
    fn strictness_selects_the_obstacles_of_a_successor() {
        use Strictness::{Forced, Full, Restart, Urgent};
        let rows: [(Conditions, Conditions, &[Strictness]); 10] = [
            (&[], &[DataDamaged], &[]),
            (&[DataDamaged], &[], &[Full, Restart, Urgent]),
            (&[DataDamaged], &[DataDamaged], &[]),
            (&[PartsMissing], &[], &[Full, Restart]),
            (&[CollationsDiffer], &[], &[Full, Restart]),
            (&[SettingsPending], &[], &[Full]),
            (&[Unchecked], &[], &[Full, Restart]),
            (&[DiskLow], &[DiskFull], &[]),
            (&[RaftStopped], &[], &[Full, Restart, Urgent, Forced]),
            (&[ClientsRejected], &[ClientsRejected], &[Full, Restart, Urgent, Forced]),
        ];

        for (candidate, active, refusing) in rows {
            let refuses = |it: &Strictness| successor_obstacle(&having(candidate), &having(active), *it).is_some();
            let found: Vec<_> = [Full, Restart, Urgent, Forced].into_iter().filter(refuses).collect();
            assert_eq!(found, refusing, "{candidate:?} after {active:?}");
        }
    }

    #[test]
    fn each_kind_of_work_counts_its_own_obstacles() {
        // The columns say whether the standby fails for a promised failover, a restart, an update and as a copy.
        let rows: [(Conditions, Conditions, [bool; 4]); 16] = [
            (&[], &[], [false, false, false, false]),
            (&[DataDamaged], &[], [true, false, true, true]),
            (&[DataDamaged], &[DataDamaged], [true, false, true, true]),
            (&[ReplayStuck], &[], [true, false, true, true]),
            (&[PostgresShut], &[], [true, false, true, false]),
            (&[PartsMissing], &[], [true, false, true, false]),
            (&[CollationsDiffer], &[], [true, false, false, false]),
            (&[DiskLow], &[DiskLow], [false, false, false, false]),
            (&[SettingsPending], &[], [true, false, false, false]),
            (&[ClusterSettingRefused], &[], [true, false, true, false]),
            (&[ClusterSettingRefused], &[ClusterSettingRefused], [false, false, false, false]),
            (&[ReadOnlyLocally], &[], [true, false, true, false]),
            (&[ReadOnlyLocally], &[ReadOnlyLocally], [false, false, false, false]),
            (&[LinkBroken], &[], [true, true, true, false]),
            (&[Unchecked], &[], [true, false, true, false]),
            (&[Unchecked], &[Unchecked], [true, false, false, false]),
        ];

        for (of_standby, of_active, expected) in rows {
            let standby = having(of_standby);
            let active = having(of_active);
            let found = [
                failover_obstacle(&standby, &active),
                restart_obstacle(&standby, &active),
                update_obstacle(&standby, &active),
                copy_obstacle(&standby),
            ];
            assert_eq!(found.map(|it| it.is_some()), expected, "{of_standby:?} beside {of_active:?}");
        }
    }

    #[test]
    fn standby_gets_no_reads_if_only_its_queries_would_fail() {
        let rows: [(Conditions, Conditions, bool); 7] = [
            (&[DataDamaged], &[], true),
            (&[PostgresShut], &[PostgresShut], true),
            (&[PartsMissing], &[DataDamaged], true),
            (&[DataDamaged], &[DataDamaged], false),
            (&[CollationsDiffer], &[], true),
            (&[ReplayStuck], &[], false),
            (&[DiskLow, SettingsPending, Unchecked], &[], false),
        ];
        for (of_standby, of_active, expected) in rows {
            let obstacle = read_obstacle(&having(of_standby), &having(of_active));
            assert_eq!(obstacle.is_some(), expected, "{of_standby:?} beside {of_active:?}");
        }
    }

    #[test]
    fn removal_needs_a_connected_quorum_unless_its_node_is_the_cause() {
        let ready = || having(&[]);
        let broken = || having(&[LinkBroken]);
        let unreachable = Readiness::judge(NodeObservations::default());
        let rows = [
            (ready(), vec![ready(), ready()], None),
            (ready(), vec![broken(), broken()], Some(1)),
            (ready(), vec![ready(), having(&[RaftStopped])], Some(2)),
            (broken(), vec![broken(), with_blocked_port()], Some(2)),
            (broken(), vec![broken(), ready()], None),
            (with_blocked_port(), vec![broken(), broken()], None),
            (unreachable, vec![broken(), broken()], None),
            (ready(), vec![broken()], None),
            (ready(), vec![ready(), ready(), ready(), broken()], None),
        ];

        for (leaving, remaining, named) in rows {
            let remaining: Vec<_> = (1..).map(NodeId).zip(remaining).collect();
            let found = quorum_obstacle(&leaving, &remaining).map(|(node, _)| node.0);
            assert_eq!(found, named, "{leaving:?} leaves {remaining:?}");
        }
    }
}
