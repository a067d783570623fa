//! Whether a node can do its job now. Every guard and every choice of a node uses this one judgement.
//!
//! A node reports what it has observed about itself as [`NodeCondition`]s in its heartbeats. [`Readiness::judge`]
//! combines them with what the others see of it. A member of an earlier release reports fewer conditions, and never
//! [`NodeCondition::Unchecked`], so nothing new holds up an upgrade.

use std::collections::BTreeSet;

use crate::condition::NodeCondition;
use crate::heartbeat::NodeReport;

/// The way in which an [`Obstacle`] stands in the way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObstacleKind {
    /// The node's data are incomplete or damaged, so it is no copy to rely on.
    BadData,
    /// The node would fail its clients if it were active.
    ServesWrongly,
    /// The node cannot be used at all.
    Unusable,
    /// The node has not been checked yet, or too long ago.
    Unknown,
}

/// One reason why a node cannot do its job now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// The node's heartbeats do not arrive.
    Unreachable,
    /// The node's heartbeats arrive, but connections to its peer port fail.
    PeerPortBlocked,
    /// The node has no complete database, or is about to replace it.
    DataIncomplete,
    /// The node reports that it cannot become active, because its PostgreSQL does not run, hasup is stopping, or the
    /// cluster is paused.
    NotRunning,
    /// The active node does not list the node as a standby that has caught up.
    NotStreaming,
    /// The node has observed this condition about itself.
    Reported(NodeCondition),
}

impl Obstacle {
    /// Returns the obstacle that a node's own `condition` is. A blocked port is the same obstacle whoever observes it.
    fn of_condition(condition: NodeCondition) -> Self {
        if condition == NodeCondition::PeerPortUnreached { Self::PeerPortBlocked } else { Self::Reported(condition) }
    }

    pub fn kind(self) -> ObstacleKind {
        match self {
            Self::Unreachable | Self::PeerPortBlocked | Self::NotRunning => ObstacleKind::Unusable,
            Self::DataIncomplete | Self::NotStreaming => ObstacleKind::BadData,
            Self::Reported(condition) => kind_of(condition),
        }
    }

    /// Returns a short phrase that follows the node's name, such as "has damaged data".
    pub fn phrase(self) -> &'static str {
        match self {
            Self::Unreachable => "is unreachable",
            Self::PeerPortBlocked => "cannot be reached over TCP on its peer port",
            Self::DataIncomplete => "has no complete copy of the data",
            Self::NotRunning => "is not ready to take over",
            Self::NotStreaming => "does not stream from the active node",
            Self::Reported(condition) => phrase_of(condition),
        }
    }
}

fn kind_of(condition: NodeCondition) -> ObstacleKind {
    use NodeCondition as C;
    match condition {
        C::DatabaseMissing
        | C::DatabaseForeign
        | C::DataDamaged
        | C::ReplayStuck
        | C::ReplayInterrupted
        | C::FilesBehind => ObstacleKind::BadData,
        C::DiskFull
        | C::DiskLow
        | C::DiskReadOnly
        | C::SettingsRefused
        | C::ClusterSettingRefused
        | C::SettingsPending
        | C::PartsMissing
        | C::ServicesBlocked
        | C::AccessRulesPending
        | C::ReadOnlyLocally
        | C::ConnectionsExhausted
        | C::CollationsDiffer
        | C::ReplayBehind
        | C::ClientsRejected => ObstacleKind::ServesWrongly,
        C::RaftStoppedDiskFull
        | C::RaftStopped
        | C::ClocksDiffer
        | C::PostgresUnreached
        | C::PostgresShut
        | C::LinkBroken
        | C::PeerPortUnreached
        | C::PacketLoss => ObstacleKind::Unusable,
        C::Unchecked => ObstacleKind::Unknown,
    }
}

fn phrase_of(condition: NodeCondition) -> &'static str {
    match condition {
        NodeCondition::RaftStoppedDiskFull | NodeCondition::DiskFull => "has a full disk",
        NodeCondition::RaftStopped => "has a stopped Raft",
        NodeCondition::DiskLow => "has a nearly full disk",
        NodeCondition::DiskReadOnly => "has a disk that takes no writes",
        NodeCondition::ClocksDiffer => "refuses certificates because of a wrong clock",
        NodeCondition::DatabaseMissing => "has no database",
        NodeCondition::DatabaseForeign => "has the database of another cluster",
        NodeCondition::PostgresUnreached => "has a PostgreSQL that no other node reaches",
        NodeCondition::PostgresShut => "accepts no new connections",
        NodeCondition::SettingsRefused => "has settings that PostgreSQL refuses",
        NodeCondition::ClusterSettingRefused => "refuses a setting of the cluster",
        NodeCondition::ReadOnlyLocally => "is read-only by a local setting",
        NodeCondition::ConnectionsExhausted => "has no connection left for clients",
        NodeCondition::PartsMissing => "lacks a locale, library or program",
        NodeCondition::ServicesBlocked => "cannot run a declared service or address",
        NodeCondition::AccessRulesPending | NodeCondition::ClientsRejected => "admits no clients",
        NodeCondition::LinkBroken => "cannot connect to another node",
        NodeCondition::PeerPortUnreached => Obstacle::PeerPortBlocked.phrase(),
        NodeCondition::DataDamaged => "has damaged data",
        NodeCondition::ReplayStuck | NodeCondition::ReplayInterrupted => "does not replay its WAL",
        NodeCondition::CollationsDiffer => "has another version of glibc or ICU",
        NodeCondition::ReplayBehind => "is far behind with its WAL replay",
        NodeCondition::FilesBehind => "lacks mirrored files",
        NodeCondition::SettingsPending => "needs a restart for a changed setting",
        NodeCondition::PacketLoss => "loses packets",
        NodeCondition::Unchecked => "has not been checked yet",
    }
}

/// What is known about one data node.
#[derive(Debug, Clone, Copy, Default)]
pub struct NodeObservations<'a> {
    /// The node's current report, or `None` if it is unreachable.
    pub report: Option<&'a NodeReport>,
    /// Whether the active node lists the node as streaming. `None` for the active node itself, and if there is no
    /// such list, as during a failover.
    pub is_streaming: Option<bool>,
    /// Whether the observer's connections to the node's peer port fail.
    pub is_peer_port_blocked: bool,
}

/// The obstacles of one data node. A node without any is ready.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Readiness {
    obstacles: BTreeSet<Obstacle>,
}

impl Readiness {
    /// Lists the obstacles that follow from `observations`.
    pub fn judge(observations: NodeObservations<'_>) -> Self {
        let Some(report) = observations.report else {
            return Self { obstacles: [Obstacle::Unreachable].into() };
        };

        // A node without its data neither runs nor streams, so only the first of these obstacles is named.
        let of_replication = if !report.has_usable_data() {
            Some(Obstacle::DataIncomplete)
        } else if let Some(replica) = report.replica {
            // A replica's job is to serve reads, and the active node does not list it.
            (!replica.is_following()).then_some(Obstacle::NotStreaming)
        } else if observations.is_streaming == Some(false) {
            Some(Obstacle::NotStreaming)
        } else {
            (!report.is_fit).then_some(Obstacle::NotRunning)
        };

        let of_port = observations.is_peer_port_blocked.then_some(Obstacle::PeerPortBlocked);
        let reported = report.troubles.iter().copied().map(Obstacle::of_condition);
        Self { obstacles: reported.chain(of_replication).chain(of_port).collect() }
    }

    /// Lists the obstacles that follow from a node's own current `report`.
    pub fn of_report(report: &NodeReport) -> Self {
        Self::judge(NodeObservations { report: Some(report), ..NodeObservations::default() })
    }

    pub fn is_ready(&self) -> bool {
        self.obstacles.is_empty()
    }

    /// Returns all obstacles, including the unknown ones.
    pub fn obstacles(&self) -> impl Iterator<Item = Obstacle> {
        self.obstacles.iter().copied()
    }

    /// Returns the obstacles that were observed. Only these may cause a WAL fetch or move the active role.
    pub fn known_obstacles(&self) -> impl Iterator<Item = Obstacle> {
        self.obstacles().filter(|obstacle| obstacle.kind() != ObstacleKind::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use hasup_base::types::DataIncarnation;

    use super::*;
    use crate::heartbeat::DataReport;
    use crate::state::NodeState;

    fn healthy_report() -> NodeReport {
        let data = DataReport {
            incarnation: DataIncarnation(1),
            is_intact: true,
            position: None,
            stated: None,
            replayed: None,
        };
        NodeReport { state: NodeState::Standby, data: Some(data), is_fit: true, ..NodeReport::default() }
    }

    #[test]
    fn each_observation_becomes_its_obstacle() {
        let healthy = healthy_report();
        let rebuilding = NodeReport { state: NodeState::Rejoining, is_fit: false, ..healthy_report() };
        let stopping = NodeReport { is_fit: false, ..healthy_report() };
        let seen = |report, is_streaming| NodeObservations { report, is_streaming, is_peer_port_blocked: false };
        let rows = [
            (seen(Some(&healthy), Some(true)), None),
            (seen(Some(&healthy), None), None),
            (seen(None, Some(true)), Some(Obstacle::Unreachable)),
            (seen(Some(&healthy), Some(false)), Some(Obstacle::NotStreaming)),
            (seen(Some(&rebuilding), Some(false)), Some(Obstacle::DataIncomplete)),
            (seen(Some(&stopping), Some(true)), Some(Obstacle::NotRunning)),
            (
                NodeObservations { is_peer_port_blocked: true, ..seen(Some(&healthy), None) },
                Some(Obstacle::PeerPortBlocked),
            ),
        ];
        for (observations, expected) in rows {
            let obstacles: Vec<_> = Readiness::judge(observations).obstacles().collect();
            assert_eq!(obstacles, Vec::from_iter(expected), "{observations:?}");
        }
    }

    #[test]
    fn unchecked_node_is_not_ready_but_has_no_known_obstacle() {
        for condition in NodeCondition::ALL {
            let readiness = Readiness::of_report(&NodeReport { troubles: [condition].into(), ..healthy_report() });
            assert!(!readiness.is_ready(), "{condition:?}");
            assert_eq!(readiness.known_obstacles().count(), usize::from(condition != NodeCondition::Unchecked));
        }
    }
}
