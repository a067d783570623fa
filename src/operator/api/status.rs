//! The types of a node's status of itself and the cluster. The control loop publishes it; the API, the command line and
//! the metrics read it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use hasup_base::types::{BootTime, ClusterEpoch, Generation, Lsn, NodeId, Timeline};
use hasup_files::DirectoryStatus;
use hasup_ha::capabilities::Capabilities;
use hasup_ha::record::{Durability, MemberKind};
use hasup_ha::state::NodeState;
use hasup_postgres::ConnectionUsage;
use hasup_services::{AddressStatus, HookStatus, PreflightFailure, ServiceStatus};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use utoipa::ToSchema;

use crate::backup::BackupStatus;
use crate::obstacles::{ObstacleCategory, ObstacleCode, ObstacleStatus, describe_obstacles};
use crate::operations::OperationStatus;
use crate::pool::PoolStatus;
use crate::problem::Problem;
use crate::progress::ProgressStatus;
use crate::schemas;
use crate::site::{SiteRole, SiteStatus};
use crate::takeover::TakeoverTimings;
use crate::updates::UpdatesStatus;
use crate::verdict::{prepend_problem, stale_status_problem};
use crate::writes_blocked::WritesBlocked;
use crate::zones::ZoneStatus;

/// The age at which a status is marked as stale. The control loop normally publishes several times a second.
const STALE_STATUS_AGE: Duration = Duration::from_secs(3);

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub fn duration_millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a Unix time in seconds as an RFC 3339 timestamp in UTC.
pub fn format_unix_time(second: u64) -> String {
    i64::try_from(second)
        .ok()
        .and_then(|second| OffsetDateTime::from_unix_timestamp(second).ok())
        .and_then(|moment| moment.format(&Rfc3339).ok())
        .unwrap_or_else(|| second.to_string())
}

/// A snapshot of one node's view of itself and the cluster, as `hasup status` shows it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    pub cluster: ClusterStatus,
    /// The name of the reporting node.
    pub me: String,
    /// The time of publication on this machine's boot-time clock. Its age shows whether the control loop is alive.
    #[schema(value_type = u64)]
    pub published_at: BootTime,
    /// The age of this status when it was served, in milliseconds. `None` if it is current. A hung control loop
    /// publishes nothing new.
    #[serde(default)]
    pub stale_ms: Option<u64>,
    /// The notice, with advice, that this node was removed or excluded, or is a clone. `None` on a member. If set, the
    /// data about other nodes is outdated.
    #[serde(default)]
    pub not_a_member: Option<String>,
    /// Whether this node's address differs from the recorded one. It may have just moved, or be a clone of a running
    /// machine.
    #[serde(default)]
    pub is_elsewhere: bool,
    /// The diagnosis and next step if this node has evidence that writes are blocked. Since 0.11.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes_blocked: Option<WritesBlocked>,
    /// Everything that needs an operator, worst first. Since 0.18.0.
    #[serde(default)]
    pub problems: Vec<Problem>,
    /// The state of the reporting node.
    #[schema(value_type = schemas::NodeState)]
    pub state: NodeState,
    /// The name of the active node, according to the latest applied assignment. `None` at a site that has a receiver
    /// instead.
    pub active: Option<String>,
    /// Whether this node accepts client writes. If so, the role endpoints return 200 until `active_until`.
    pub active_ready: bool,
    /// The time on this machine's boot-time clock at which `active_ready` expires unless it is published again.
    /// Never later than the start of the fence.
    #[schema(value_type = Option<u64>)]
    pub active_until: Option<BootTime>,
    /// The remaining lease at the time of publication, in milliseconds. Set only on the active node.
    pub lease_remaining_ms: Option<u64>,
    /// The name of the Raft leader.
    pub raft_leader: Option<String>,
    /// One sentence for each thing that the node is waiting for.
    pub waiting_on: Vec<String>,
    /// The progress of a running base backup or WAL replay, if any.
    #[serde(default)]
    pub progress: Option<ProgressStatus>,
    /// All members, ordered by node id.
    pub nodes: Vec<NodeStatus>,
    /// The machines that a recovery excluded and that may still rejoin. Since 0.11.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excluded: Vec<ExcludedNode>,
    pub postgres: PostgresStatus,
    pub versions: SoftwareVersions,
    /// The days until this node's certificate expires. Negative once it has.
    pub certificate_days_left: Option<i64>,
    /// The number of changes of the active role that this node has seen since it started.
    pub role_changes: u64,
    /// The declared services on this node.
    #[serde(default)]
    #[schema(value_type = Vec<schemas::ServiceStatus>)]
    pub services: Vec<ServiceStatus>,
    /// The state of the declared virtual addresses on this node.
    #[serde(default)]
    #[schema(value_type = Vec<schemas::AddressStatus>)]
    pub addresses: Vec<AddressStatus>,
    /// The hooks on this node, with the result of their last run.
    #[serde(default)]
    #[schema(value_type = Vec<schemas::HookStatus>)]
    pub hooks: Vec<HookStatus>,
    /// The state of the mirrored directories on this node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<schemas::DirectoryStatus>)]
    pub files: Vec<DirectoryStatus>,
    /// The state of the mirrored directories on all nodes, as far as this node knows. Served at `/metrics`.
    #[serde(skip)]
    pub mirrored: Vec<DirectoryStatus>,
    /// The declared items that could not run on this node, whether or not they should run now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<schemas::PreflightFailure>)]
    pub hindrances: Vec<PreflightFailure>,
    /// The errors in this node's `declared.toml`. Until they are fixed, the previous declarations apply.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mistakes: Vec<String>,
    /// The health of the declared items on all nodes, as far as this node knows. Served at `/metrics`.
    #[serde(skip)]
    pub declared: Vec<DeclaredItemStatus>,
    /// On the active node, whether the addresses, services and hooks of the active role have been started.
    #[serde(default)]
    pub services_ready: bool,
    /// During minority writes on this node, the number of transactions that no other node has. Since 0.10.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_alone: Option<u64>,
    /// The timings of this node's last takeover of the active role. `None` if there was none since the daemon started.
    #[serde(default)]
    pub takeover: Option<TakeoverTimings>,
    /// The state of the backups. `None` if they were never enabled. Since 0.14.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// Whether deliveries to a receiver of notifications fail. Served at `/metrics`.
    #[serde(skip)]
    pub is_receiver_failing: bool,
    /// The state of the lock for system updates and reboots. `None` if nothing uses it. Since 0.15.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub updates: Option<UpdatesStatus>,
    /// The space on this node's disks. Served at `/metrics`.
    #[serde(skip)]
    pub disks: Vec<DiskUsage>,
    /// The state of this node's connection pool. `None` if it is not enabled. Since 0.15.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolStatus>,
    /// The contacts and replication streams between the members. Shown in the web UI.
    #[serde(skip)]
    pub links: MemberLinks,
    /// The operations that are running. The cluster's notes describe them too. Empty without a quorum. Since 0.18.0.
    #[serde(default)]
    pub operations: Vec<OperationStatus>,
    /// The state of the pair of sites. `None` if the cluster is not paired. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<SiteStatus>,
    /// The cluster's CA certificates as PEM, newest first. Served at `/v1/ca`.
    #[serde(skip)]
    pub ca_pem: String,
}

/// The cluster-wide part of a node's status: identity, quorum, fault tolerance and warnings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// The random id that was generated when the cluster was created.
    pub id: String,
    pub name: String,
    /// The cluster epoch, which changes with each recovery.
    #[schema(value_type = u64)]
    pub cluster_generation: ClusterEpoch,
    /// The generation of the newest assignment.
    #[schema(value_type = u64)]
    pub generation: Generation,
    /// Whether this node reaches a majority of the voters.
    pub majority: bool,
    /// The durability level, which determines what a commit waits for.
    #[schema(value_type = schemas::Durability)]
    pub durability: Durability,
    /// The lease duration, in milliseconds.
    pub lease_ms: u64,
    /// The maximum time that writes would stop if the active node failed now, in milliseconds. `None` if no other node
    /// could take over.
    #[serde(default)]
    pub failover_limit_ms: Option<u64>,
    /// A description of what a node failure would cost right now.
    pub failure_cost: String,
    /// The number of arbitrary nodes that can fail at once while writes still resume automatically.
    #[serde(default)]
    pub losses_survived: usize,
    /// Whether commits are waiting because too few synchronous standbys are streaming. `failure_cost` has the details.
    #[serde(default)]
    pub writes_wait: bool,
    /// The messages of the problems that the parts of the node report, including consequences. `problems` has all.
    pub warnings: Vec<String>,
    /// The warnings about overruled recoveries whose machines may still accept writes. They are critical. Since 0.11.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overruled: Vec<String>,
    /// The origin and the hold of a cluster that was restored from a backup. Since 0.14.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<super::restored::RestoredStatus>,
    /// Informational messages that need no immediate action.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The planned switchover, if any.
    #[serde(default)]
    pub planned_switchover: Option<PlannedSwitchoverInfo>,
    /// The current pause of automatic failover, if any.
    #[serde(default)]
    pub paused: Option<PauseStatus>,
    /// Whether the cluster was started with `--no-postgres`. The fields about the database are then empty. Since
    /// 0.12.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_database: bool,
    /// Whether the members are servers of `hasup agent`. Since 0.18.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub consul_servers: bool,
    /// The zones of the members, and what the loss of each would cost. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<ZoneStatus>,
}

/// The contacts and replication streams between the members, as far as the reporting node knows them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberLinks {
    /// For each reachable member, the peers with which it reports to exchange heartbeats in both directions.
    pub contacts: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// The members whose heartbeats arrive at the reporting node without confirming any of its own.
    pub one_way: BTreeSet<NodeId>,
    /// The standbys that stream from the active node, according to a fresh report from it.
    pub streaming: BTreeSet<NodeId>,
}

/// The space on the file system of one of a node's directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskUsage {
    pub path: String,
    pub size_bytes: u64,
    /// The space that hasup's user can still use.
    pub free_bytes: u64,
}

/// A former member that a recovery excluded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExcludedNode {
    /// The name that the node had as a member.
    pub name: String,
    /// The address of its peer port at the time of the recovery.
    pub address: String,
    /// Whether hasup is running there again. The node then rejoins automatically or waits for `hasup rejoin`.
    pub is_reachable: bool,
    /// The version of hasup that it ran at the time of the recovery.
    pub version: String,
}

/// A pause of automatic failover, as shown in the status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PauseStatus {
    /// The start of the pause, in Unix seconds.
    pub since: u64,
    /// The name of the node on which the pause was requested.
    pub by: String,
    /// The time at which the pause ends automatically, in Unix seconds. `None` if an operator must end it.
    pub until: Option<u64>,
}

impl fmt::Display for PauseStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "paused since {} by an order on {}", format_unix_time(self.since), self.by)?;
        match self.until {
            Some(until) => write!(f, ", until {}", format_unix_time(until)),
            None => f.write_str(", without an end"),
        }
    }
}

/// A switchover that is planned for a future time, as shown in the status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedSwitchoverInfo {
    /// The planned time, in Unix seconds.
    pub at: u64,
    /// The name of the node that will hand over the active role.
    pub from: String,
    /// The name of the target node, or `None` for any eligible one.
    pub to: Option<String>,
}

impl fmt::Display for PlannedSwitchoverInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let to = self.to.as_deref().unwrap_or("the best standby");
        write!(f, "switchover from {} to {to} at {}", self.from, format_unix_time(self.at))
    }
}

/// A member's role in the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RaftRole {
    Leader,
    /// A voting member that is not the leader.
    Follower,
    /// A member that replicates the Raft log without voting.
    Learner,
    /// The role is currently not known.
    Unknown,
}

impl RaftRole {
    /// Returns the role's name as `nodes list` prints it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::Unknown => "unknown",
        }
    }
}

/// The status of one cluster member, as the reporting node knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeStatus {
    #[schema(value_type = u64)]
    pub id: NodeId,
    pub name: String,
    /// The address of the peer port, as `host:port`.
    pub address: String,
    /// The address of the API, as `host:port`.
    pub api_address: String,
    /// The address at which clients reach PostgreSQL, as `host:port`.
    pub postgres_address: String,
    /// Whether the member is a data node, a witness or a replica.
    #[schema(value_type = schemas::MemberKind)]
    pub kind: MemberKind,
    /// The member's state. `None` (`unknown` in JSON) while it is unreachable.
    #[serde(with = "state_word")]
    #[schema(schema_with = state_word::schema, required)]
    pub state: Option<NodeState>,
    /// Whether the member's heartbeats arrive. If not, its state is unknown and the other fields show the last known
    /// values.
    pub is_reachable: bool,
    /// The age of the member's last heartbeat, in milliseconds. `None` if none was received.
    pub heard_ms_ago: Option<u64>,
    pub raft: RaftRole,
    /// Whether the cluster is equally redundant without this member: it is neither a voter nor a synchronous standby.
    #[serde(default)]
    pub is_spare: bool,
    /// Whether the member is a synchronous standby that commits may wait for.
    #[serde(default)]
    pub is_waited_for: bool,
    /// Breaks ties among equally safe promotion candidates; higher wins.
    pub priority: u32,
    /// Whether the member is never made active automatically.
    pub nofailover: bool,
    /// The timeline of the member's last WAL record.
    #[schema(value_type = Option<u32>)]
    pub timeline: Option<Timeline>,
    /// The end of the member's WAL on disk.
    #[schema(value_type = Option<String>)]
    pub lsn: Option<Lsn>,
    /// The member's lag behind the active node, in bytes. `None` if unknown.
    pub lag_bytes: Option<u64>,
    /// The lag of the member's replay, which is what readers see, in bytes. A standby may have received WAL that it has
    /// not replayed yet. `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay_lag_bytes: Option<u64>,
    /// The bytes of WAL that the member's slot retains on the reporting node. `None` if there is no slot.
    #[serde(default)]
    pub kept_log_bytes: Option<u64>,
    /// The member's version of hasup.
    pub version: String,
    /// The member's health checks, by name.
    pub checks: BTreeMap<String, CheckStatus>,
    /// The problems of the member's machine, according to its last report.
    #[serde(default)]
    pub troubles: Vec<NodeProblemStatus>,
    /// The reason why the member's PostgreSQL persistently fails to run or replicate. Also listed in `troubles`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres_failure: Option<String>,
    /// The reasons why the member cannot do its job now. An empty list means that it is ready. `None` if it was not
    /// judged: it is a witness, or the reporting node runs an earlier release, or has no quorum and sees no obstacle.
    /// Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacles: Option<Vec<ObstacleStatus>>,
    /// The former major version of PostgreSQL, if the member is held back on it after an upgrade. Its `state` is then
    /// `rejoining`, but its PostgreSQL stays stopped until the upgrade is finished or rolled back. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_back_on: Option<u32>,
    /// The member's zone, if it has one. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The name of the node from which a replica streams. `None` if it does not, and for other members. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub streams_from: Option<String>,
    /// The replay of a reachable delayed replica. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<super::replica::DelayStatus>,
}

impl NodeStatus {
    /// Returns whether the member was judged and has no obstacle.
    pub fn is_ready(&self) -> bool {
        self.obstacles.as_ref().is_some_and(Vec::is_empty)
    }

    /// Returns "ready", "unknown" or the member's obstacles. `None` for a witness, and for an active node without
    /// obstacles, as neither is expected to take over.
    pub fn describe_readiness(&self) -> Option<String> {
        match self.obstacles.as_deref() {
            Some(obstacles @ [_, ..]) => Some(describe_obstacles(obstacles)),
            _ if !self.capabilities().holds_database || self.state == Some(NodeState::Active) => None,
            Some([]) => Some("ready".to_owned()),
            None => Some("unknown".to_owned()),
        }
    }

    pub fn capabilities(&self) -> Capabilities {
        Capabilities::of(self.kind, self.nofailover)
    }

    /// Returns whether the member is a replica that streams, or that first has delayed WAL to replay.
    pub fn is_following_replica(&self) -> bool {
        self.streams_from.is_some() || self.delay.as_ref().is_some_and(|it| it.has_wal_to_replay && !it.stays_behind)
    }

    /// Returns the obstacle for which the member's data are no copy to rely on. A standby that only does not stream, as
    /// just after a switchover, still has good data.
    pub fn bad_data(&self) -> Option<&ObstacleStatus> {
        let mut obstacles = self.obstacles.iter().flatten();
        obstacles.find(|it| it.kind == ObstacleCategory::BadData && it.code != ObstacleCode::NotStreaming)
    }

    /// Returns the member's state or unreachability as a phrase that completes "NODE was made active and".
    pub fn describe_inactive_state(&self) -> String {
        match self.state {
            Some(state) => format!("is {}", state.as_str()),
            None if self.heard_ms_ago.is_some() => "is unreachable".to_owned(),
            None => "has not answered yet".to_owned(),
        }
    }

    /// Returns whether the member's state is one in which a receiver holds its role. It may still copy the database.
    pub fn can_receive(&self) -> bool {
        matches!(self.state, Some(NodeState::Standby | NodeState::Joining | NodeState::Rejoining))
    }

    /// Returns the member's state for operators, to whom a held-back member must not appear to be rejoining.
    pub fn describe_state(&self) -> String {
        match self.held_back_on {
            Some(major) if self.state == Some(NodeState::Rejoining) => format!("held back on {major}"),
            _ if self.capabilities().is_replica() && self.state == Some(NodeState::Standby) => {
                self.delay.as_ref().map_or_else(|| "replica".to_owned(), super::replica::DelayStatus::describe_state)
            }
            _ => self.state_name().to_owned(),
        }
    }

    /// Returns the name of the member's state, or `unknown` if it is unreachable.
    pub fn state_name(&self) -> &'static str {
        self.state.map_or(UNKNOWN_STATE_NAME, NodeState::as_str)
    }
}

/// The state name shown for an unreachable node.
const UNKNOWN_STATE_NAME: &str = "unknown";

mod state_word {
    use serde::de::IntoDeserializer;
    use serde::de::value::Error as WordError;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use utoipa::openapi::{Object, Type};

    use super::{NodeState, UNKNOWN_STATE_NAME};

    pub(super) fn schema() -> Object {
        let names = NodeState::ALL.into_iter().map(NodeState::as_str).chain([UNKNOWN_STATE_NAME]);
        let description = "The member's state, or `unknown` while it is unreachable.";
        Object::builder().schema_type(Type::String).enum_values(Some(names)).description(Some(description)).build()
    }

    pub(super) fn serialize<S: Serializer>(state: &Option<NodeState>, to: S) -> Result<S::Ok, S::Error> {
        match state {
            Some(state) => state.serialize(to),
            None => to.serialize_str(UNKNOWN_STATE_NAME),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<NodeState>, D::Error> {
        let word = String::deserialize(from)?;
        if word == UNKNOWN_STATE_NAME {
            return Ok(None);
        }
        let state: Result<_, WordError> = NodeState::deserialize(word.as_str().into_deserializer());
        state.map(Some).map_err(serde::de::Error::custom)
    }
}

/// A problem of a node's machine, as shown in the status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeProblemStatus {
    /// The message for the operator.
    pub text: String,
    /// Whether a function that the node is needed for has already stopped.
    pub is_critical: bool,
}

/// The health of one declared service, address, hook or mirrored directory on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredItemStatus {
    /// The node's name.
    pub node: String,
    /// `service`, `address`, `hook`, `files`, or `file` for the declarations themselves.
    pub kind: String,
    pub name: String,
    /// Whether the item is in its declared state, or has deviated only briefly.
    pub is_ok: bool,
}

/// The name of the health check for Raft. While it fails, the cluster can make no decisions.
pub const CONSENSUS_CHECK: &str = "consensus";
/// The name of the health check that heartbeats arrive from a majority of the voters.
pub const HEARTBEAT_CHECK: &str = "heartbeat";
/// The name of the health check for the node's disks. [`NodeProblemStatus`] gives the severity.
pub const DISK_SPACE_CHECK: &str = "disk_space";

/// The result of one of a node's built-in health checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckStatus {
    /// Whether the check passes, or an earlier pass is still within its TTL.
    pub is_passing: bool,
    /// A description of what the check observed.
    pub detail: String,
    /// The check's interval, in milliseconds.
    pub interval_ms: u64,
    /// The time for which an earlier pass is still shown, in milliseconds, if the option `check_fail_fast` is off.
    pub ttl_ms: u64,
    /// Whether a failure of the check ends the node's active role or keeps it from becoming active.
    pub moves_role: bool,
}

/// The status of the reporting node's PostgreSQL server.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct PostgresStatus {
    pub is_running: bool,
    /// Whether the server accepts new connections.
    pub is_accepting: bool,
    /// Whether only hasup and the local superuser may connect, because the cluster's access rules are not in force.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rejects_clients: bool,
    /// Whether queries may fail on this standby that would succeed on the active node. Used by the role endpoints.
    #[serde(skip)]
    pub has_read_obstacle: bool,
    /// Whether the server is a standby. `None` while it does not respond.
    pub is_in_recovery: Option<bool>,
    /// Whether the WAL receiver is streaming.
    pub is_streaming: bool,
    /// The numeric server version, such as 150004.
    pub server_version: Option<u32>,
    /// PostgreSQL's unique identifier of the database cluster.
    pub system_identifier: Option<u64>,
    #[schema(value_type = Option<u32>)]
    pub timeline: Option<Timeline>,
    /// The end of the WAL on disk.
    #[schema(value_type = Option<String>)]
    pub lsn: Option<Lsn>,
    /// On a standby, the end of the replayed WAL.
    #[schema(value_type = Option<String>)]
    pub replayed_lsn: Option<Lsn>,
    /// The names of the standbys that stream from this server.
    pub standbys: Vec<String>,
    /// The last observed value of `synchronous_standby_names`.
    pub synchronous_standby_names: Option<String>,
    /// The number of commits, since the daemon started, that returned to their clients although their wait for a
    /// standby was cancelled.
    pub cancelled_waits: u64,
    /// The roles and databases that set `synchronous_commit` below `on`, in the form that follows `ALTER`. `None`
    /// unless this is a primary that was checked.
    #[serde(default)]
    pub weak_commit_settings: Option<Vec<String>>,
    /// The connection counts. `None` while the server does not respond.
    #[serde(default)]
    #[schema(value_type = Option<schemas::ConnectionUsage>)]
    pub connections: Option<ConnectionUsage>,
    /// The problems found on the server, such as collations that differ from those that its indexes were built with.
    /// `None` before the first check.
    #[serde(default)]
    pub warnings: Option<Vec<String>>,
}

/// The health of a node, as `/v1/health` reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
pub struct NodeHealth {
    /// Whether the node reaches a majority of the voters.
    pub majority: bool,
    /// Whether the node reaches a majority, has not failed, and its control loop is running.
    pub ok: bool,
    #[schema(value_type = schemas::NodeState)]
    pub state: NodeState,
}

/// The versions of hasup and PostgreSQL on a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct SoftwareVersions {
    pub hasup: String,
    /// PostgreSQL's version, as it prints it.
    pub postgres: Option<String>,
}

impl Status {
    /// Returns the status of a node whose control loop has not run yet.
    pub fn starting(me: impl Into<String>) -> Self {
        Self {
            cluster: ClusterStatus::default(),
            me: me.into(),
            backup: None,
            is_receiver_failing: false,
            pool: None,
            published_at: BootTime::default(),
            stale_ms: None,
            not_a_member: None,
            is_elsewhere: false,
            writes_blocked: None,
            problems: Vec::new(),
            state: NodeState::Empty,
            active: None,
            active_ready: false,
            active_until: None,
            lease_remaining_ms: None,
            raft_leader: None,
            waiting_on: vec!["the node to start".to_owned()],
            progress: None,
            nodes: Vec::new(),
            excluded: Vec::new(),
            postgres: PostgresStatus::default(),
            versions: SoftwareVersions { hasup: env!("CARGO_PKG_VERSION").to_owned(), postgres: None },
            certificate_days_left: None,
            role_changes: 0,
            services: Vec::new(),
            addresses: Vec::new(),
            hooks: Vec::new(),
            files: Vec::new(),
            mirrored: Vec::new(),
            hindrances: Vec::new(),
            mistakes: Vec::new(),
            declared: Vec::new(),
            services_ready: true,
            written_alone: None,
            takeover: None,
            updates: None,
            disks: Vec::new(),
            links: MemberLinks::default(),
            operations: Vec::new(),
            site: None,
            ca_pem: String::new(),
        }
    }

    /// Returns whether this node counts as active at `now`: it was published as ready, and that has not expired.
    pub fn is_active_at(&self, now: BootTime) -> bool {
        self.active_ready && self.active_until.is_some_and(|until| now < until)
    }

    /// Returns the status to serve at `now`: this one, or a copy that is marked as stale if the control loop has not
    /// published for a while.
    pub fn with_staleness_at(&self, now: BootTime) -> Cow<'_, Self> {
        let age = now.since(self.published_at);
        if self.published_at == BootTime::default() || age < STALE_STATUS_AGE {
            return Cow::Borrowed(self);
        }
        let mut stale = self.clone();
        prepend_problem(&mut stale, stale_status_problem(&self.me, duration_millis(age)));
        stale.stale_ms = Some(duration_millis(age));
        Cow::Owned(stale)
    }

    /// Returns the member named `name`.
    pub fn node(&self, name: &str) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// Returns the name of the receiver, which a site that does not write has in place of an active node.
    pub fn receiver(&self) -> Option<&str> {
        self.site.as_ref()?.receiver.as_deref()
    }

    /// Returns the name of the node from which the standbys stream: the active node, or the receiver.
    pub fn assigned(&self) -> Option<&str> {
        self.active.as_deref().or_else(|| self.receiver())
    }

    /// Returns the member that is the active node or the receiver.
    pub fn assigned_node(&self) -> Option<&NodeStatus> {
        self.node(self.assigned()?)
    }

    /// Returns "active node" or "receiver", whichever this cluster has.
    pub fn role_name(&self) -> &'static str {
        if self.receiver().is_some() { "receiver" } else { "active node" }
    }

    /// Returns the state of the pair if this cluster is the site that follows.
    pub fn following_site(&self) -> Option<&SiteStatus> {
        self.site.as_ref().filter(|site| site.role == SiteRole::Following)
    }

    /// Returns the state of `node` for operators, in which the receiver differs from the other standbys.
    pub fn describe_state_of(&self, node: &NodeStatus) -> String {
        match node.state {
            Some(NodeState::Standby) if self.receiver() == Some(&node.name) => "receiver".to_owned(),
            _ => node.describe_state(),
        }
    }

    /// Returns the members that may vote, which are all but the replicas.
    pub fn voting_nodes(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter(|node| node.capabilities().votes)
    }

    /// Returns the member that is held back on the former major version of PostgreSQL, and that version.
    pub fn held_back(&self) -> Option<(&NodeStatus, u32)> {
        self.nodes.iter().find_map(|node| Some((node, node.held_back_on?)))
    }

    /// Returns the former major version of PostgreSQL, if the reporting node is held back on it.
    pub fn held_back_on(&self) -> Option<u32> {
        self.node(&self.me)?.held_back_on
    }

    /// Returns the entries of `waiting_on` to show to an operator. A node without a quorum also waits for a majority to
    /// suspect the active node, but cannot reach one, so that wait would only distract from the lost quorum.
    pub fn shown_waits(&self) -> impl Iterator<Item = &String> {
        // Nodes of all releases send their waits only as text.
        self.waiting_on.iter().filter(|wait| self.cluster.majority || !wait.starts_with("a majority to lose contact"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readiness_expires_if_no_new_status_is_published() {
        let mut status = Status::starting("n1");
        status.active_ready = true;
        assert!(!status.is_active_at(BootTime(0)), "readiness without an expiry does not count");
        status.active_until = Some(BootTime::from_millis(10));
        assert!(status.is_active_at(BootTime::from_millis(9)));
        assert!(!status.is_active_at(BootTime::from_millis(10)));
    }

    #[test]
    fn status_of_a_hung_control_loop_is_marked_stale() {
        let mut status = Status::starting("n1");
        assert_eq!(
            status.with_staleness_at(BootTime::from_millis(60_000)).stale_ms,
            None,
            "the initial status is never stale"
        );
        status.published_at = BootTime::from_millis(1000);
        assert_eq!(status.with_staleness_at(BootTime::from_millis(3999)).stale_ms, None);
        let told = status.with_staleness_at(BootTime::from_millis(13_500));
        assert_eq!(told.stale_ms, Some(12_500));
        assert!(told.cluster.warnings[0].contains("has not updated its status for 12 s"), "{told:?}");
        assert!(told.problems[0].is_critical() && told.problems[0].message == told.cluster.warnings[0], "{told:?}");
    }

    #[test]
    fn json_contains_the_documented_keys() {
        let json = serde_json::to_value(Status::starting("n1")).unwrap();
        for key in ["cluster", "active", "raft_leader", "nodes"] {
            assert!(json.get(key).is_some(), "{key}");
        }
        for key in ["id", "name", "generation", "majority", "durability", "warnings"] {
            assert!(json["cluster"].get(key).is_some(), "cluster.{key}");
        }
    }
}
