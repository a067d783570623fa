//! The obstacles of a node in the form of the API. [`hasup_ha::readiness`] judges them.

use hasup_ha::condition::NodeCondition;
use hasup_ha::readiness::{Obstacle, ObstacleKind};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One reason why a node cannot do its job now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ObstacleStatus {
    pub code: ObstacleCode,
    pub kind: ObstacleCategory,
    /// A short phrase that follows the node's name, such as "has damaged data". Its wording may change.
    pub phrase: String,
}

impl From<Obstacle> for ObstacleStatus {
    fn from(obstacle: Obstacle) -> Self {
        Self { code: obstacle.into(), kind: obstacle.kind().into(), phrase: obstacle.phrase().to_owned() }
    }
}

/// The way in which an obstacle stands in the way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ObstacleCategory {
    /// The node's data are incomplete or damaged, so it is no copy to rely on.
    BadData,
    /// The node would fail its clients if it were active.
    ServesWrongly,
    /// The node cannot be used at all.
    Unusable,
    /// The node has not been checked yet, or too long ago.
    Unknown,
    /// A kind that only a later release knows.
    #[serde(other)]
    Other,
}

impl From<ObstacleKind> for ObstacleCategory {
    fn from(kind: ObstacleKind) -> Self {
        match kind {
            ObstacleKind::BadData => Self::BadData,
            ObstacleKind::ServesWrongly => Self::ServesWrongly,
            ObstacleKind::Unusable => Self::Unusable,
            ObstacleKind::Unknown => Self::Unknown,
        }
    }
}

/// The identity of an obstacle. A released code keeps its name and meaning, and later releases add codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ObstacleCode {
    Unreachable,
    PeerPortBlocked,
    DataIncomplete,
    CannotTakeOver,
    NotStreaming,
    RaftStoppedDiskFull,
    RaftStopped,
    DiskFull,
    DiskLow,
    DiskReadOnly,
    ClocksDiffer,
    DatabaseMissing,
    DatabaseForeign,
    PostgresUnreachable,
    PostgresNotAccepting,
    SettingsRejected,
    SoftwareMissing,
    ServicesBlocked,
    AccessRulesPending,
    ClientsRejected,
    LinkBroken,
    DataDamaged,
    ReplayStuck,
    FilesBehind,
    SettingsPending,
    PacketLoss,
    DatabaseReadOnly,
    ConnectionsExhausted,
    CollationMismatch,
    ReplayBehind,
    Unchecked,
    /// Replaces `data_incomplete` on a node that keeps the former major version of PostgreSQL.
    HeldBack,
    /// A code that only a later release knows.
    #[serde(other)]
    Other,
}

impl From<Obstacle> for ObstacleCode {
    fn from(obstacle: Obstacle) -> Self {
        match obstacle {
            Obstacle::Unreachable => Self::Unreachable,
            Obstacle::PeerPortBlocked => Self::PeerPortBlocked,
            Obstacle::DataIncomplete => Self::DataIncomplete,
            Obstacle::NotRunning => Self::CannotTakeOver,
            Obstacle::NotStreaming => Self::NotStreaming,
            Obstacle::Reported(condition) => condition.into(),
        }
    }
}

impl From<NodeCondition> for ObstacleCode {
    fn from(condition: NodeCondition) -> Self {
        match condition {
            NodeCondition::RaftStoppedDiskFull => Self::RaftStoppedDiskFull,
            NodeCondition::RaftStopped => Self::RaftStopped,
            NodeCondition::DiskFull => Self::DiskFull,
            NodeCondition::DiskLow => Self::DiskLow,
            NodeCondition::DiskReadOnly => Self::DiskReadOnly,
            NodeCondition::ClocksDiffer => Self::ClocksDiffer,
            NodeCondition::DatabaseMissing => Self::DatabaseMissing,
            NodeCondition::DatabaseForeign => Self::DatabaseForeign,
            NodeCondition::PostgresUnreached => Self::PostgresUnreachable,
            NodeCondition::PostgresShut => Self::PostgresNotAccepting,
            NodeCondition::SettingsRefused | NodeCondition::ClusterSettingRefused => Self::SettingsRejected,
            NodeCondition::ReadOnlyLocally => Self::DatabaseReadOnly,
            NodeCondition::ConnectionsExhausted => Self::ConnectionsExhausted,
            NodeCondition::PartsMissing => Self::SoftwareMissing,
            NodeCondition::ServicesBlocked => Self::ServicesBlocked,
            NodeCondition::AccessRulesPending => Self::AccessRulesPending,
            NodeCondition::ClientsRejected => Self::ClientsRejected,
            NodeCondition::LinkBroken => Self::LinkBroken,
            NodeCondition::PeerPortUnreached => Self::PeerPortBlocked,
            NodeCondition::DataDamaged => Self::DataDamaged,
            NodeCondition::ReplayStuck | NodeCondition::ReplayInterrupted => Self::ReplayStuck,
            NodeCondition::FilesBehind => Self::FilesBehind,
            NodeCondition::SettingsPending => Self::SettingsPending,
            NodeCondition::PacketLoss => Self::PacketLoss,
            NodeCondition::CollationsDiffer => Self::CollationMismatch,
            NodeCondition::ReplayBehind => Self::ReplayBehind,
            NodeCondition::Unchecked => Self::Unchecked,
        }
    }
}

/// Joins the phrases of `obstacles`, and omits a phrase that an earlier obstacle has too.
pub fn describe_obstacles(obstacles: &[ObstacleStatus]) -> String {
    let mut phrases = Vec::new();
    for obstacle in obstacles {
        if !phrases.contains(&obstacle.phrase.as_str()) {
            phrases.push(obstacle.phrase.as_str());
        }
    }
    phrases.join("; ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn manual_lists_each_code_under_its_kind() {
        let manual = include_str!("../../manual/monitoring.md");
        let observed = [
            Obstacle::Unreachable,
            Obstacle::PeerPortBlocked,
            Obstacle::DataIncomplete,
            Obstacle::NotRunning,
            Obstacle::NotStreaming,
        ];

        for obstacle in observed.into_iter().chain(NodeCondition::ALL.map(Obstacle::Reported)) {
            let json = serde_json::to_value(ObstacleStatus::from(obstacle)).unwrap();
            let start = format!("| `{}` |", json["kind"].as_str().unwrap());
            let code = format!("`{}`", json["code"].as_str().unwrap());
            assert!(manual.lines().any(|row| row.starts_with(&start) && row.contains(&code)), "{json}");
        }
    }

    #[test]
    fn obstacle_of_a_later_release_keeps_its_phrase() {
        let later = json!({"code": "fan_broken", "kind": "too_hot", "phrase": "overheats", "celsius": 99});
        let expected =
            ObstacleStatus { code: ObstacleCode::Other, kind: ObstacleCategory::Other, phrase: "overheats".to_owned() };
        assert_eq!(serde_json::from_value::<ObstacleStatus>(later).unwrap(), expected);
    }
}
