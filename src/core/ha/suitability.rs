//! How well a node would serve as the active node, as a rank that follows from its [`Readiness`] (L12 e).
//!
//! The Raft leader's choice and the standbys' WAL fetch use the same rank, so they agree without exchanging a message.
//! A low rank never makes a node ineligible: some node must become active even if all have obstacles.

use std::collections::BTreeMap;

use hasup_base::types::{BootTime, Generation, NodeId};

use crate::condition::NodeCondition;
use crate::heartbeat::NodeReport;
use crate::readiness::{Obstacle, Readiness};
use crate::record::{Assignment, MinorityPolicy, SyncStandbySet};
use crate::view::MemberView;

/// The rank of a node's worst obstacle. Greater is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suitability {
    /// The node would accept no writes at all.
    CannotServe,
    /// The node would return errors or wrong results, and later copies would inherit the damage.
    Damaged,
    /// The node would fail some of its clients.
    Degraded,
    /// The node would serve all clients, but perhaps not for long.
    AtRisk,
    /// No obstacle is known to be the node's own, but it may have one.
    Unknown,
    Ready,
}

impl Suitability {
    /// Ranks a node by its `report`. A node that holds the update lock is about to be restarted.
    pub fn of_report(report: &NodeReport, is_updating: bool) -> Self {
        if report.replica.is_some() {
            return Self::CannotServe;
        }
        Self::of_obstacles(Readiness::of_report(report).obstacles(), is_updating)
    }

    /// Ranks a node by the worst of its `obstacles`.
    pub fn of_obstacles(obstacles: impl Iterator<Item = Obstacle>, is_updating: bool) -> Self {
        let of_update = is_updating.then_some(Self::AtRisk);
        obstacles.map(Self::of_obstacle).chain(of_update).min().unwrap_or(Self::Ready)
    }

    /// Ranks a node whose only obstacle is `obstacle`.
    pub fn of_obstacle(obstacle: Obstacle) -> Self {
        match obstacle {
            Obstacle::Unreachable | Obstacle::PeerPortBlocked | Obstacle::DataIncomplete | Obstacle::NotRunning => {
                Self::CannotServe
            }
            Obstacle::NotStreaming => Self::Degraded,
            Obstacle::Reported(condition) => Self::of_condition(condition),
        }
    }

    fn of_condition(condition: NodeCondition) -> Self {
        use NodeCondition as C;
        match condition {
            C::RaftStoppedDiskFull
            | C::RaftStopped
            | C::DiskFull
            | C::DiskReadOnly
            | C::DatabaseMissing
            | C::DatabaseForeign
            | C::PostgresUnreached
            | C::PeerPortUnreached
            | C::PostgresShut
            | C::ClientsRejected
            | C::ReadOnlyLocally
            | C::ReplayStuck => Self::CannotServe,
            C::DataDamaged => Self::Damaged,
            C::PartsMissing | C::ServicesBlocked | C::FilesBehind | C::PacketLoss | C::ConnectionsExhausted => {
                Self::Degraded
            }
            // Only some indexes are affected, and a reindex repairs them.
            C::CollationsDiffer => Self::Degraded,
            C::DiskLow | C::SettingsPending | C::SettingsRefused | C::ClusterSettingRefused => Self::AtRisk,
            // hasup resumes an interrupted replay, and the node serves all clients once it has caught up.
            C::ReplayInterrupted | C::ReplayBehind => Self::AtRisk,
            // A healthy node reports a wrong clock too, if the fault is at the other end. Pending access rules are
            // normal for a moment after each start.
            C::ClocksDiffer | C::AccessRulesPending | C::Unchecked => Self::Unknown,
            // A broken link must not even lose a tie. Standbys and clients connect to the active node, so a node that
            // cannot open connections still takes writes. As a standby it could not stream, and commits would wait for
            // it. A node to which the others cannot connect reports that as well.
            C::LinkBroken => Self::Ready,
        }
    }

    /// Returns whether a node of this rank should become active instead of one of rank `other` that has more WAL. An
    /// unknown rank justifies neither a WAL fetch nor a delay.
    pub fn displaces(self, other: Self) -> bool {
        other < Self::Unknown && self > other
    }
}

/// Returns whether a node with an obstacle may be passed over without fetching its WAL, provided that no synchronously
/// replicated commit is lost (L12 e).
///
/// Asynchronous commits and minority writes were acknowledged too, and an obstacle is no reason to discard them. An
/// assignment that is not established may have inherited such writes.
pub fn may_discard_extra_wal(assignment: &Assignment, minority: MinorityPolicy) -> bool {
    let is_asynchronous = assignment.commit_sets.iter().any(SyncStandbySet::allows_data_loss);
    assignment.opened && !is_asynchronous && minority != MinorityPolicy::Active
}

/// The Raft leader's record of when each member first reported its final WAL position for the current generation. The
/// wait for a WAL fetch from that member runs from then.
#[derive(Debug, Clone, Default)]
pub struct FinalPositionTimes {
    generation: Generation,
    since: BTreeMap<NodeId, BootTime>,
}

impl FinalPositionTimes {
    /// Records the reports in `members` for `generation`, and returns the time of each member's first one.
    pub fn observe(
        &mut self,
        now: BootTime,
        generation: Generation,
        members: &BTreeMap<NodeId, MemberView>,
    ) -> BTreeMap<NodeId, BootTime> {
        if self.generation != generation {
            *self = Self { generation, since: BTreeMap::new() };
        }

        for (node, member) in members {
            let stated = member.report.as_ref().and_then(|report| report.data?.stated);
            if stated.is_some_and(|stated| stated.under >= generation) {
                self.since.entry(*node).or_insert(now);
            }
        }
        self.since.clone()
    }
}
