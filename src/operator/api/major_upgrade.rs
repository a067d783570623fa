//! The upgrade to another major version of PostgreSQL: its requests and its status.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The pause of writes that an upgrade may cause, unless the request names another.
pub const DEFAULT_MAX_PAUSE: Duration = Duration::from_secs(30);
/// The limits that a request may name. The shutdown and the start alone take seconds, and clients wait for all of it.
pub const MAX_PAUSE_RANGE: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(600);

/// A request about the major upgrade. The response to each is a [`MajorUpgradeStatus`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MajorUpgradeRequest {
    /// Report the latest upgrade or check.
    Status,
    /// Start an upgrade or a check. The response does not wait for it.
    Start(MajorUpgradeBody),
    /// Abort the upgrade or check, unless it is committed.
    Cancel,
    /// Give up the way back, so that the held-back node takes a base backup.
    Finish,
    /// Go back to the database of the held-back node.
    RollBack,
}

/// A request to upgrade PostgreSQL, or to check whether that would succeed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MajorUpgradeBody {
    /// The new major version.
    pub to: u32,
    /// Whether the nodes only rehearse the upgrade.
    #[serde(default)]
    pub check: bool,
    /// The longest pause of writes in milliseconds, from 5 seconds to 10 minutes. By default, 30 seconds.
    #[serde(default)]
    pub max_pause_ms: Option<u64>,
    /// Whether to convert all nodes without making a backup first.
    #[serde(default)]
    pub no_way_back: bool,
    /// Whether to go on although `pg_upgrade` would run code of ordinary roles as the superuser.
    #[serde(default)]
    pub trust_owners: bool,
}

/// The phase of a major upgrade. A roll-back passes through the last three again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MajorUpgradePhase {
    /// The nodes rehearse while the cluster serves.
    Preparing,
    /// A check has ended.
    Checked,
    /// PostgreSQL is stopped, and the nodes convert their databases.
    Converting,
    /// The upgrade has ended before its commit, and the former version continues.
    Aborted,
    /// The upgrade is committed, and the nodes put the converted database in place.
    Switching,
    /// The new primary starts.
    Promoting,
    /// The new primary has accepted writes.
    Done,
}

/// An obstacle or a warning, with all nodes that have reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpgradeFinding {
    /// Empty if the finding concerns the cluster.
    pub nodes: Vec<String>,
    pub text: String,
}

/// A node that needs a base backup because of an upgrade or a roll-back, and does not stream yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CatchingUpNode {
    pub node: String,
    /// Why the node makes no progress, as a phrase that follows its name.
    pub stalled: Option<String>,
}

/// The state of the latest major upgrade or check.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MajorUpgradeStatus {
    /// The major version that the cluster runs. `None` if the active node does not respond.
    pub current: Option<u32>,
    /// The number of the upgrade or check. A later one has a higher number. `None` if none was ever requested.
    pub id: Option<u64>,
    pub from: Option<u32>,
    pub to: Option<u32>,
    pub phase: Option<MajorUpgradePhase>,
    pub is_check: bool,
    /// The state in a clause. Its wording may change.
    pub detail: String,
    /// Why the upgrade was aborted, or why the latest roll-back has failed.
    pub reason: Option<String>,
    /// Whether a roll-back is requested, and neither committed nor failed.
    pub is_roll_back_pending: bool,
    /// Whether a roll-back is committed.
    pub is_rolled_back: bool,
    /// The node that is held back on the former version, or will be.
    pub way_back: Option<String>,
    /// Why a roll-back to that node is impossible now, as a phrase that follows its name.
    pub way_back_fault: Option<String>,
    /// Whether the way back is a backup that is made before the conversion.
    pub way_back_is_backup: bool,
    /// Whether the loss of another data node blocks commits while that node is held back.
    pub next_loss_blocks_commits: bool,
    /// The reasons why the upgrade cannot succeed.
    pub obstacles: Vec<UpgradeFinding>,
    /// The things that do not survive the upgrade.
    pub warnings: Vec<UpgradeFinding>,
    /// The pause of reads and writes that the rehearsal predicts, in milliseconds.
    pub expected_pause_ms: Option<u64>,
    pub max_pause_ms: Option<u64>,
    /// The number of data nodes that have the current database: the primary, and the standbys that stream from it.
    pub current_copies: usize,
    pub data_nodes: usize,
    pub catching_up: Vec<CatchingUpNode>,
    /// The approximate number of write transactions that a roll-back would discard, including hasup's own. `None` if
    /// no node is held back, or the active node does not respond.
    pub discarded_transactions: Option<u64>,
    /// Whether the planner's statistics of the converted database are complete.
    pub has_statistics: bool,
    /// Whether the responding node has no quorum, so that all of this may be outdated.
    pub is_outdated: bool,
    /// Whether the request has changed anything.
    pub changed: bool,
}

impl MajorUpgradeStatus {
    /// Returns whether the cluster takes further steps without an operator.
    pub fn is_running(&self) -> bool {
        use MajorUpgradePhase::{Converting, Preparing, Promoting, Switching};
        self.is_roll_back_pending || matches!(self.phase, Some(Preparing | Converting | Switching | Promoting))
    }

    /// Returns the node whose PostgreSQL is stopped on the former version, while the others run the new one.
    pub fn held_back(&self) -> Option<&str> {
        use MajorUpgradePhase::{Done, Promoting, Switching};
        self.way_back.as_deref().filter(|_| matches!(self.phase, Some(Switching | Promoting | Done)))
    }
}
