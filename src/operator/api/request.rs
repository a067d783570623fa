//! The requests that a node accepts, independent of their HTTP encoding.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use hasup_base::config::Secret;
use hasup_base::types::NodeMode;
use hasup_store::tables::acl::AclMode;

use crate::backup::BackupRequest;
use crate::bodies::PostgresTlsBody;
use crate::kv::KeyRequest;
use crate::major_upgrade::MajorUpgradeRequest;
use crate::notify::NotifyRequest;
use crate::pool::PoolRequest;
use crate::postgres::DsnChoice;
use crate::recovery::AuthenticatedEpochNotice;
use crate::roles::RolesRequest;
use crate::site::SiteRequest;
use crate::updates::UpdatesRequest;

/// The default time for which a member must be unreachable to count as terminated. Restarts and repairs usually take
/// less.
pub const DEFAULT_TERMINATED_THRESHOLD: Duration = Duration::from_secs(3600);

/// An administrative or status request to a running node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeRequest {
    /// Perform a switchover to another node.
    Switchover {
        /// The target node, or `None` for any eligible one.
        to: Option<String>,
        /// Whether to proceed even if the active node's declared services could not run on the target.
        force: bool,
    },
    /// Plan a switchover for a future time, replacing any earlier plan.
    SwitchoverPlan {
        /// The target node, or `None` for any eligible one.
        to: Option<String>,
        /// The time of the switchover, in Unix seconds.
        at: u64,
    },
    /// Cancel the planned switchover.
    SwitchoverCancel,
    /// Pause automatic failover while an operator works manually.
    Pause {
        /// The duration of the pause, or `None` to pause until resumed.
        lasts: Option<Duration>,
    },
    /// End a pause.
    Resume,
    /// Make a node active even though no node has resigned cleanly.
    Promote {
        node: String,
        /// A request with `true` is refused, as hasup has no promotion that may lose acknowledged commits.
        force: bool,
    },
    /// Change a node's priority, `nofailover` mark, zone or kind. A field that is `None` stays unchanged.
    NodesSet {
        name: String,
        priority: Option<u32>,
        /// Whether the node is never made active automatically.
        nofailover: Option<bool>,
        /// The node's zone. An empty text removes it.
        zone: Option<String>,
        /// Whether the node is a replica instead of a data node.
        replica: Option<bool>,
    },
    /// Hold, advance or resume the replay of a delayed replica.
    Replay(super::replica::ReplayBody),
    /// Change the mode of the receiving node, with a switchover if the mode requires one.
    ModeSet { mode: NodeMode },
    /// Remove a node that is not active.
    NodesRemove { name: String },
    /// Rebuild a standby from a new base backup, even if its data looks intact. The response comes once the rebuild has
    /// started.
    NodesRebuild {
        name: String,
        /// The node to copy, or `None` to let hasup choose.
        from: Option<String>,
    },
    /// Mark a lost node for replacement by another machine that joins under its name.
    NodesReplace { name: String },
    /// Cancel the removal, the rebuild or the replacement of a member, if it has not taken effect yet.
    NodesCancel { name: String },
    /// Give the receiving node the new addresses of members whose machines have moved. Needs no quorum.
    NodesMoved {
        /// `host` or `host:port` of the peer port, by node name.
        addresses: BTreeMap<String, String>,
    },
    /// Remove a node that has lost its Raft log from the Raft group, so that it may start a new log.
    LogLost { name: String },
    /// Replace the receiving node's diverged replicated state with that of another member.
    RepairStore {
        /// The member whose state is kept.
        from: String,
    },
    /// List the members that are permanently gone.
    TerminatedList {
        /// The minimum time for which a member must have been unreachable.
        silent_for: Duration,
    },
    /// Remove the members that are permanently gone.
    TerminatedRemove {
        /// The minimum time for which a member must have been unreachable.
        silent_for: Duration,
        /// The members to remove. Empty means all terminated members.
        only: Vec<String>,
    },
    /// Remove the receiving node from the cluster.
    Leave,
    /// List the cluster's options.
    OptionsList,
    /// Change cluster options atomically.
    OptionsSet {
        /// The option names and their unparsed values.
        changes: BTreeMap<String, String>,
        /// Whether the response includes `changed`. Clients before 0.21.0 accept only strings in it.
        reports_change: bool,
    },
    /// List the cluster-wide PostgreSQL settings and `pg_hba.conf` rules.
    PostgresList,
    /// Change PostgreSQL settings on all nodes atomically.
    PostgresSet {
        /// The setting names and values. `None` removes the setting.
        changes: BTreeMap<String, Option<String>>,
    },
    /// Add a `pg_hba.conf` rule on all nodes.
    AccessAdd {
        /// The rule, in `pg_hba.conf` syntax.
        row: String,
        /// The rule's position, starting at 1, or `None` to append it.
        at: Option<usize>,
    },
    /// Remove a `pg_hba.conf` rule on all nodes.
    AccessRemove {
        /// The rule's number or its text.
        row: String,
    },
    /// Describe the operator's certificates for PostgreSQL and the pool.
    PostgresTlsShow,
    /// Replace the operator's certificates for PostgreSQL and the pool on all nodes.
    PostgresTlsSet(PostgresTlsBody),
    /// Perform a rolling restart of PostgreSQL.
    PostgresRestart {
        /// Whether to also restart nodes that have no pending settings.
        all: bool,
        /// Whether to cancel the running restart instead.
        cancel: bool,
    },
    /// Inspect, start or end an upgrade of PostgreSQL's major version.
    MajorUpgrade(MajorUpgradeRequest),
    /// Request a check of the pages on one data node, or on all. The response does not wait for it.
    PageCheckStart { node: Option<String> },
    /// Report the checks of pages on one data node, or on all.
    PageCheckStatus { node: Option<String> },
    /// Report the databases, sessions and costliest statements of one node's PostgreSQL.
    Activity {
        /// The node's name, or `None` for the active node.
        node: Option<String>,
        /// Whether to include the texts of statements, which can contain data and passwords.
        with_texts: bool,
    },
    /// Create a join token.
    TokenCreate {
        /// The token's validity period.
        ttl: Duration,
    },
    /// List the join tokens, without their secrets.
    TokenList,
    /// Revoke a join token.
    TokenRevoke {
        /// The public part of the token.
        id: String,
    },
    /// Get or set the ACL mode of the Consul API.
    Acl {
        /// The mode to set on all nodes, or `None` to keep the current one.
        mode: Option<AclMode>,
        /// Whether to create a new management token. The first one is created when a `mode` is first set.
        makes_token: bool,
    },
    /// List Consul's client agents, or change whether they may attach.
    Agents {
        /// Whether client agents may attach from now on, or `None` to change nothing.
        enabled: Option<bool>,
    },
    /// List the most recent history events, oldest first.
    History {
        /// The maximum number of events.
        limit: u32,
    },
    /// Explain why the active role is on its current node.
    Why {
        /// The time to explain, in Unix seconds, or `None` for now.
        at: Option<u64>,
    },
    /// Return the merged logs of all nodes.
    Logs {
        /// The start time, in Unix seconds.
        since: u64,
    },
    /// Return the merged logs of all nodes, including those of their PostgreSQL servers.
    LogsWithPostgres {
        /// The start time, in Unix seconds.
        since: u64,
    },
    /// List the salvaged data of all nodes: commits that the cluster continued without.
    Salvage,
    /// Return the rows of a salvage entry.
    SalvageRows {
        /// The entry's id, as listed by `Salvage`.
        id: String,
    },
    /// Delete a salvage entry.
    SalvageDrop {
        /// The entry's id, as listed by `Salvage`.
        id: String,
    },
    /// Export the cluster's CA with its private key, for a backup.
    CaExport,
    /// Replace the cluster's CA with a previously exported one.
    CaImport {
        /// The bundle that `CaExport` returned.
        bundle: Secret,
    },
    /// Start a rotation of the cluster's CA, or change the end of its overlap.
    CaRotate {
        /// The time from now for which clients that trust only the old CA keep working. Zero never starts a rotation.
        overlap: Option<Duration>,
    },
    /// Replace the cluster secret and the CA.
    SecretRotate {
        /// The time for which clients that trust only the old CA keep working.
        overlap: Duration,
    },
    /// Return the connection strings for PostgreSQL clients.
    Dsn,
    /// Return the connection strings for a certain role, database or purpose.
    DsnFor(DsnChoice),
    /// Apply or export roles and databases, or change the password of a role.
    Roles(RolesRequest),
    /// Set a new password for the application's role, on all nodes.
    PasswordSet {
        /// The password, or `None` to generate a random one.
        password: Option<Secret>,
    },
    /// Return a node's `declared.toml`.
    Declared {
        /// The node's name, or `None` for the active node.
        from: Option<String>,
    },
    /// Return the state of the mirrored directories on all nodes.
    Files,
    /// Wait until a majority of the nodes has a file or directory on disk.
    FilesWait {
        /// The absolute path on the active node.
        path: PathBuf,
        /// The timeout.
        within: Duration,
    },
    /// Preview the consequences of recovering the cluster on the receiving node alone.
    RecoveryPreview {
        /// Whether to evaluate the recovery as a forced one.
        force: bool,
    },
    /// Stop serving Consul's clients, and write the data of the cluster for Consul on each of its servers.
    ConsulRetire,
    /// Confirm that the machines of overruled recoveries are switched off.
    RecoverAcknowledge,
    /// Recover the cluster on the receiving node alone, because the other nodes are permanently lost.
    Recover {
        /// The nodes that the operator confirms to be switched off.
        off: Vec<String>,
        /// Whether to recover although the node was removed, is a clone or is superseded, or other nodes still run.
        force: bool,
    },
    /// Rejoin the cluster that was recovered without the receiving node.
    Rejoin {
        /// Whether to delete the node's former database instead of preserving it for salvage.
        drops_data: bool,
    },
    /// Exchange epoch notices: deliver the sender's, and return the receiving node's.
    ExchangeEpoch {
        /// The sender's epoch notice.
        word: Option<AuthenticatedEpochNotice>,
    },
    /// Inspect, configure or start backups.
    Backup(BackupRequest),
    /// List, add, remove or test the receivers of notifications.
    Notify(NotifyRequest),
    /// Use the lock for system updates and reboots.
    Updates(UpdatesRequest),
    /// Inspect, enable or disable the connection pool.
    Pool(PoolRequest),
    /// Change which site of a pair writes, or end the pairing.
    Site(SiteRequest),
    /// Shut the daemon down cleanly.
    Shutdown {
        /// Whether to hand over the active role first. Otherwise PostgreSQL keeps running under the guard.
        handover: bool,
    },
}

impl NodeRequest {
    /// Returns how long a client should wait for the response to this request.
    pub fn response_timeout(&self) -> Duration {
        match self {
            // Longer than the sum of the steps' timeouts, so that the node's own error arrives first.
            Self::Switchover { .. } | Self::Promote { .. } | Self::ModeSet { .. } => Duration::from_secs(320),
            Self::ConsulRetire | Self::SecretRotate { .. } => Duration::from_secs(90),
            Self::Shutdown { .. } => Duration::from_secs(60),
            Self::Leave | Self::Replay(_) => Duration::from_secs(90),
            Self::NodesRemove { .. } | Self::LogLost { .. } => Duration::from_secs(60),
            // The files of up to two sources are compared first.
            Self::NodesRebuild { .. } => Duration::from_secs(140),
            // The members are removed one after another.
            Self::TerminatedRemove { .. } => Duration::from_secs(300),
            Self::PostgresSet { .. } | Self::AccessAdd { .. } | Self::AccessRemove { .. } => Duration::from_secs(30),
            // Up to six steps on all nodes.
            Self::PostgresTlsSet(_) => Duration::from_secs(120),
            // Each site stops or promotes a node, and the other may take 20 s to answer.
            Self::Site(_) => Duration::from_secs(120),
            // A few seconds per node, but minutes if a server has much WAL to replay.
            Self::PostgresRestart { .. } => Duration::from_secs(1200),
            Self::PasswordSet { .. } => Duration::from_secs(40),
            // The request waits for the standbys, for its write, and twice for the active node.
            Self::MajorUpgrade(_) => Duration::from_secs(40),
            Self::NodesMoved { .. } => Duration::from_secs(20),
            Self::Activity { .. } | Self::LogsWithPostgres { .. } => Duration::from_secs(30),
            // Up to a million rows, or a whole database.
            Self::SalvageRows { .. } | Self::SalvageDrop { .. } => Duration::from_secs(300),
            Self::Backup(request) => request.response_timeout(),
            Self::Roles(request) => request.response_timeout(),
            Self::Notify(request) => request.response_timeout(),
            Self::Pool(request) => request.response_timeout(),
            Self::FilesWait { within, .. } => *within + Duration::from_secs(10),
            _ => Duration::from_secs(10),
        }
    }

    /// Returns whether the request is read-only, and therefore safe to retry.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Backup(request) => request.is_read_only(),
            Self::Roles(request) => request.is_read_only(),
            Self::Notify(request) => *request == NotifyRequest::List,
            Self::MajorUpgrade(request) => *request == MajorUpgradeRequest::Status,
            Self::Pool(request) => *request == PoolRequest::Status,
            Self::TerminatedList { .. }
            | Self::Acl { mode: None, makes_token: false }
            | Self::Agents { enabled: None }
            | Self::OptionsList
            | Self::PostgresList
            | Self::PostgresTlsShow
            | Self::PageCheckStatus { .. }
            | Self::TokenList
            | Self::History { .. }
            | Self::Why { .. }
            | Self::Logs { .. }
            | Self::LogsWithPostgres { .. }
            | Self::Activity { .. }
            | Self::Salvage
            | Self::SalvageRows { .. }
            | Self::CaExport
            | Self::Dsn
            | Self::DsnFor(_)
            | Self::Files
            | Self::FilesWait { .. }
            | Self::RecoveryPreview { .. }
            | Self::ExchangeEpoch { .. }
            | Self::Declared { .. } => true,
            Self::Switchover { .. }
            | Self::SwitchoverPlan { .. }
            | Self::SwitchoverCancel
            | Self::Pause { .. }
            | Self::Resume
            | Self::Promote { .. }
            | Self::NodesSet { .. }
            | Self::ModeSet { .. }
            | Self::NodesRemove { .. }
            | Self::NodesRebuild { .. }
            | Self::Replay(_)
            | Self::NodesReplace { .. }
            | Self::NodesCancel { .. }
            | Self::NodesMoved { .. }
            | Self::LogLost { .. }
            | Self::RepairStore { .. }
            | Self::TerminatedRemove { .. }
            | Self::Leave
            | Self::OptionsSet { .. }
            | Self::PostgresSet { .. }
            | Self::AccessAdd { .. }
            | Self::AccessRemove { .. }
            | Self::PostgresTlsSet(_)
            | Self::PostgresRestart { .. }
            | Self::PageCheckStart { .. }
            | Self::TokenCreate { .. }
            | Self::TokenRevoke { .. }
            | Self::Acl { .. }
            | Self::Agents { .. }
            | Self::CaImport { .. }
            | Self::CaRotate { .. }
            | Self::SecretRotate { .. }
            | Self::PasswordSet { .. }
            | Self::SalvageDrop { .. }
            | Self::Recover { .. }
            | Self::ConsulRetire
            | Self::RecoverAcknowledge
            | Self::Rejoin { .. }
            | Self::Updates(_)
            | Self::Site(_)
            | Self::Shutdown { .. } => false,
        }
    }
}

/// A request to hasup's HTTP API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApiRequest {
    /// A request to inspect or administer the node or the cluster.
    Node(NodeRequest),
    /// A request to the key-value store.
    Keys(KeyRequest),
}

impl ApiRequest {
    /// Returns how long a client should wait for the response to this request.
    pub fn response_timeout(&self) -> Duration {
        match self {
            Self::Node(request) => request.response_timeout(),
            Self::Keys(request) => request.response_timeout(),
        }
    }

    /// Returns whether the request is read-only, and therefore safe to retry.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Node(request) => request.is_read_only(),
            Self::Keys(request) => request.is_read_only(),
        }
    }
}

impl From<&NodeRequest> for ApiRequest {
    fn from(request: &NodeRequest) -> Self {
        Self::Node(request.clone())
    }
}

impl From<&KeyRequest> for ApiRequest {
    fn from(request: &KeyRequest) -> Self {
        Self::Keys(request.clone())
    }
}
