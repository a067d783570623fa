//! The orders to a delayed replica, and its status. Since 0.24.0.

use hasup_backup::catalog::format_utc;
use hasup_base::types::units::format_seconds;
use hasup_ha::replica::{DelayReport, DelayState};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An order to a delayed replica. It lasts until the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplayOrder {
    /// Replay no further commit.
    Hold,
    /// Replay the commits up to this time, in Unix milliseconds, and then hold.
    AdvanceTo(u64),
    /// Replay each commit after the delay.
    Resume,
}

/// The body of a request that gives an order to a delayed replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplayBody {
    /// The replica's name.
    pub node: String,
    #[schema(inline)]
    pub order: ReplayOrder,
}

/// The replay of a delayed replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DelayStatus {
    /// The configured delay.
    pub seconds: u64,
    /// Whether an operator has stopped replay, or is advancing it to a time.
    pub is_held: bool,
    /// Whether replay has yet to reach the time of an advance.
    pub is_advancing: bool,
    /// The time of the last replayed commit, in Unix milliseconds.
    pub data_time_ms: Option<u64>,
    /// Whether the replica has WAL to replay. If its stream was interrupted, it connects again only after that.
    pub has_wal_to_replay: bool,
    /// Whether the replica can no longer follow the cluster, and keeps its data until an operator rebuilds it.
    pub stays_behind: bool,
}

impl From<DelayReport> for DelayStatus {
    fn from(DelayReport { seconds, state, data_time_ms, has_wal_to_replay, stays_behind }: DelayReport) -> Self {
        let (is_held, is_advancing) = (state != DelayState::Delaying, state == DelayState::Advancing);
        Self { seconds, is_held, is_advancing, data_time_ms, has_wal_to_replay, stays_behind }
    }
}

impl DelayStatus {
    /// Returns the replica's state in a few words, like `delayed 4 h`.
    pub fn describe_state(&self) -> String {
        match (self.is_advancing, self.is_held, self.stays_behind) {
            (true, ..) => "advancing".to_owned(),
            (.., true) => "left behind".to_owned(),
            (_, true, _) => "held".to_owned(),
            _ => format!("delayed {}", format_seconds(self.seconds)),
        }
    }

    /// Returns the time of the replica's data, or `an unknown time`.
    pub fn describe_data_time(&self) -> String {
        self.data_time_ms.map_or_else(|| "an unknown time".to_owned(), format_utc)
    }
}
