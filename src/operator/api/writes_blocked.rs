//! The reason why writes are blocked and the operator's next step, as shown in the status.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The reason why writes are blocked. The variant names are part of the JSON output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WritesBlockedReason {
    /// This node was removed or replaced.
    Removed,
    /// The cluster was recovered without this node.
    ExcludedByRecovery,
    /// This node and another one were recovered separately.
    EpochConflict,
    /// This node is a clone of a machine that is still a member.
    Cloned,
    /// The cluster has had no active node so far, or this node has not received the latest assignment.
    Starting,
    /// This node's replicated state differs from that of other members.
    StoreDiverged,
    /// This node reaches no majority of the voters.
    NoQuorum,
    /// This node has a new address, and no quorum to record it.
    AddressChanged,
    /// No node is active, and a pause prevents a failover.
    Paused,
    /// The active role was given up more often than `role_changes_per_hour` allows.
    FailoverLimit,
    /// No node is active, and there is no Raft leader to choose one.
    NoRaftLeader,
    /// PostgreSQL cannot run on any reachable node.
    PostgresDown,
    /// The latest commits may exist only on nodes that do not answer.
    CommitsUnavailable,
    /// Every node that could take over is marked `nofailover`.
    NoCandidate,
    /// A failover or switchover is in progress.
    Failover,
    /// The primary waits for synchronous standbys that do not stream.
    NoSynchronousStandby,
    /// The primary cannot write to its disk or hangs, and no other node has taken over.
    PrimaryStalled,
    /// In a cluster without a database, the services of the active node wait for files that may be missing.
    FilesUnavailable,
    /// The servers of `hasup agent` have handed their data back to Consul.
    HandedBack,
    /// The database is being converted to another major version of PostgreSQL, or rolled back to the former one.
    MajorUpgrade,
    /// The writes are moving from one site to the other.
    SiteSwitchover,
    /// A site switchover has lasted much longer than it should.
    SiteSwitchoverStuck,
    /// This site waits for the other to confirm that it has not taken over.
    SiteUnconfirmed,
    /// Both sites were promoted by force.
    SiteConflict,
    /// Each site follows the other.
    NoWritingSite,
    /// A reason that only a later release knows.
    #[serde(other)]
    Unknown,
}

impl WritesBlockedReason {
    /// Returns whether writes are blocked only on this node, because it has left the cluster or was excluded from it.
    pub fn is_outside_cluster(self) -> bool {
        matches!(self, Self::Removed | Self::ExcludedByRecovery | Self::EpochConflict | Self::Cloned)
    }

    /// Returns whether this node cannot know the current state of the cluster.
    pub fn is_isolated(self) -> bool {
        self.is_outside_cluster() || matches!(self, Self::NoQuorum | Self::AddressChanged)
    }
}

/// The diagnosis of blocked writes. The texts name each node, as they may be read on another machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WritesBlocked {
    /// The machine-readable reason.
    pub reason: WritesBlockedReason,
    /// A sentence stating that writes are blocked, and why.
    pub summary: String,
    /// The operator's next step, with the commands to run.
    pub next: String,
}

impl fmt::Display for WritesBlocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\nNext: {}", self.summary, self.next)
    }
}
