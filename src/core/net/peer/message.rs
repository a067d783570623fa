//! The requests and responses of the peer protocol. Add new variants at the end: the encoding uses their index.

use std::net::IpAddr;

use hasup_base::config::SharedReport;
use hasup_base::types::{
    BootId, ClusterEpoch, DaemonIncarnation, Generation, Lsn, NodeId, NodeName, Timeline, WalPosition,
};
use hasup_ha::record::Member;
use hasup_ha::why::NodeLogReport;
use serde::{Deserialize, Serialize};
use serde_bytes as bytes;

/// The first message that the peer server sends on a connection from a node with a cluster certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerWelcome {
    /// The client is a member and may send requests.
    Member {
        /// The server's node id.
        node: NodeId,
        /// The server's hasup version.
        version: String,
    },
    /// The certificate is from this cluster, but its node is not a current member: it was removed or replaced.
    ///
    /// Since 0.11.0, a second frame with a [`PeerVerdict`] follows.
    NotAMember,
}

/// A node's report on its own epoch and on the membership of the requesting node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerVerdict {
    /// The epoch of the responding node.
    pub epoch: ClusterEpoch,
    /// Whether the responding node has stopped, because its epoch is superseded or it was removed.
    pub has_stopped: bool,
    /// Whether the responding node has applied the removal of the requesting node's id.
    pub is_asker_removed: bool,
}

/// A peer request together with its sender's timeout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestEnvelope {
    /// Milliseconds after which the sender stops waiting, so that work on the request may be cancelled.
    pub within_ms: u64,
    pub request: PeerRequest,
}

/// A request from one cluster member to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Requests an immediate response, to test the connection.
    Ping,
    /// A Raft message, in the encoding of the raft module.
    Raft(#[serde(with = "bytes")] Vec<u8>),
    /// Asks the Raft leader to propose a command to the replicated store. In the store's encoding.
    Propose(#[serde(with = "bytes")] Vec<u8>),
    /// Asks the Raft leader for the log index that must be applied before a linearizable read.
    ReadIndex,
    /// Requests PostgreSQL's history file for a timeline.
    TimelineHistory { timeline: Timeline },
    /// Requests a PostgreSQL checkpoint, on the source of a rewind or on a standby before a switchover.
    Checkpoint {
        /// The generation that the requester considers current.
        generation: Generation,
    },
    /// Always refused: each node issues its own certificate, and a former member must not obtain one of a new CA.
    Renew {
        /// The certificate signing request, in PEM.
        csr: String,
    },
    /// An operator's request, forwarded to the node that can execute it. In the encoding of the node module.
    Admin(#[serde(with = "bytes")] Vec<u8>),
    /// Updates the addresses in the requesting node's member record. Idempotent.
    Moved(MemberAddresses),
    /// Requests the identity of the responding daemon process, to find out whether two addresses belong to one machine
    /// or to a machine and its clone.
    DaemonStart,
    /// A heartbeat, protected as it is over UDP, from a node whose UDP heartbeats get no response.
    Pulse(#[serde(with = "bytes")] Vec<u8>),
    /// Asks the peer to try to connect to the requesting node's PostgreSQL.
    ReachPostgres,
    /// Requests what the databases require of a machine, for a node that is about to take a base backup. Since 0.4.0.
    Needs,
    /// Requests the state of the cluster-wide PostgreSQL settings on the peer. Since 0.4.0.
    ClusterSettings {
        /// The Raft log index of the change that the peer must process before it responds; 0 for the current state.
        index: u64,
    },
    /// Restarts a standby's PostgreSQL; the response follows once it streams again. Since 0.4.0. Since 0.9.0, also
    /// restarts the active node's PostgreSQL to lower settings.
    RestartPostgres,
    /// A request of the Consul API to the Raft leader, in the Consul crate's encoding. Since 0.4.0.
    Consul(#[serde(with = "bytes")] Vec<u8>),
    /// Requests root's declarations on the peer. Since 0.5.0.
    Declared {
        /// Whether to return the text of the declarations as well as their hash.
        with_text: bool,
    },
    /// A request from the file mirroring process to its counterpart on the peer, encrypted and authenticated by root.
    /// Since 0.6.0.
    Files(#[serde(with = "bytes")] Vec<u8>),
    /// Requests the status of the peer's declared resources, and any problem that blocks its PostgreSQL. Since 0.8.0.
    DeclaredThings,
    /// Requests the user replication slots from the active node. Since 0.9.0.
    UserSlots {
        /// The logical slots that the requesting standby does not have yet.
        lacking: Vec<String>,
    },
    /// Requests a join token for the requesting node, which was excluded by a recovery. Since 0.9.0.
    Return,
    /// Requests the logical slots whose consumers had received all changes when the peer's PostgreSQL stopped. Since
    /// 0.9.0.
    LeftSlots,
    /// Requests entries of hasup's log on the peer. Times are in milliseconds since the Unix epoch, by the peer's
    /// clock. Since 0.9.0.
    Log {
        /// The start of the time range of the requested log entries.
        from_ms: u64,
        /// The end of the time range of the requested log entries.
        until_ms: u64,
        /// The time for which the node's state is requested.
        at_ms: u64,
    },
    /// Requests the list of data that the peer has preserved for salvage. Since 0.9.0.
    Salvage,
    /// Asks whether the cluster has all the data of the requesting node, which was excluded by a recovery. Since
    /// 0.10.0.
    HasAll(StaleMemberState),
    /// Requests the responding node's [`PeerVerdict`]. Since 0.11.0.
    Verdict,
    /// A comparison of the replicated state, in the encoding of the raft module; answered like `Raft`. Since 0.11.0.
    Audit(#[serde(with = "bytes")] Vec<u8>),
    /// Requests the last run times of the persistent systemd timers on the peer. Since 0.11.0.
    TimerStamps,
    /// Asks whether the peer is the source of all mirrored directories; answered like `Admin`. Since 0.12.0.
    IsFileSource,
    /// A request about backups, as JSON; answered like `Admin`. Since 0.14.0.
    Backup(#[serde(with = "bytes")] Vec<u8>),
    /// A request about notifications, as JSON; answered like `Admin`. Since 0.15.0.
    Notify(#[serde(with = "bytes")] Vec<u8>),
    /// A request about the connection pool, as JSON; answered like `Admin`. Since 0.15.0.
    Pool(#[serde(with = "bytes")] Vec<u8>),
    /// Information that shortens a wait but may be lost, as JSON; answered like `Admin`. Since 0.15.0.
    Notice(#[serde(with = "bytes")] Vec<u8>),
    /// Like [`Self::Return`], but for a sender whose CA may be retired. The token in the response is encrypted with the
    /// secret between the two nodes' heartbeat keys. Since 0.18.0.
    SealedReturn {
        /// A value that is derived from that secret.
        proof: [u8; 32],
    },
    /// Requests the logical slots that must outlast a switchover from a primary, or the complete copies of logical
    /// slots from a standby. Since 0.24.0.
    LogicalSlots,
}

impl PeerRequest {
    /// Returns whether a node that a recovery excluded may send this request. `is_authenticated` is false if its
    /// certificate is from a retired CA, with which any former member can pose as that node.
    pub fn is_open_to_excluded_node(&self, is_authenticated: bool) -> bool {
        matches!(self, Self::Pulse(_) | Self::Verdict | Self::HasAll(_) | Self::SealedReturn { .. })
            || (is_authenticated && *self == Self::Return)
    }
}

/// The epoch, Raft log position and database of a node that was excluded by a recovery. It runs neither PostgreSQL nor
/// Raft, so these do not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaleMemberState {
    /// The cluster epoch that the node belongs to.
    pub life: ClusterEpoch,
    /// Term and index of the last entry in the node's Raft log.
    pub log_end: (u64, u64),
    /// The node's database; `None` on a witness.
    pub database: Option<DatabaseHistory>,
}

/// The identity, WAL position and timeline history of a node's database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseHistory {
    /// PostgreSQL's system identifier of the database cluster.
    pub system_identifier: u64,
    /// The end of the database's WAL.
    pub position: WalPosition,
    /// The timelines before the current one, oldest first, each with its switch point.
    pub ancestors: Vec<(Timeline, Lsn)>,
}

/// Identifies one run of a daemon uniquely across all machines, even if one machine is a clone of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonRunId {
    pub boot: BootId,
    pub incarnation: DaemonIncarnation,
}

/// The network addresses that a member advertises for itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAddresses {
    /// `host:port` of the member's peer and heartbeat port.
    pub peer: Vec<String>,
    /// `host:port` of the member's HTTP API.
    pub api: String,
    pub postgres_host: String,
    pub postgres_port: u16,
}

impl MemberAddresses {
    /// Returns the addresses in the member record `member`.
    pub fn from_member(member: &Member) -> Self {
        Self {
            peer: member.peer_addresses.clone(),
            api: member.api_address.clone(),
            postgres_host: member.postgres_host.clone(),
            postgres_port: member.postgres_port,
        }
    }

    /// Returns a copy of `member` with these addresses.
    pub fn apply_to(self, member: &Member) -> Member {
        let Self { peer: peer_addresses, api: api_address, postgres_host, postgres_port } = self;
        Member { peer_addresses, api_address, postgres_host, postgres_port, ..member.clone() }
    }

    /// Returns every host that the node's certificate must be valid for.
    pub fn certificate_hosts(&self) -> Vec<String> {
        let mut hosts = self.peer.clone();
        hosts.extend([self.api.clone(), self.postgres_host.clone()]);
        hosts
    }
}

/// A member's lasting findings about its links with the other members, from which follows who is at fault.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkFindings {
    /// The members to whose peer port both established and new connections work.
    pub working: Vec<NodeId>,
    /// The running members to whose peer port established or new connections keep failing.
    pub broken: Vec<NodeId>,
    /// The members many of whose heartbeats do not arrive.
    pub lossy: Vec<NodeId>,
    /// The members that cannot connect to the reporting member's PostgreSQL, although another one can.
    pub postgres_unreached_by: Vec<NodeId>,
}

/// A member's response to a peer request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerResponse {
    /// The response to `Ping`.
    Pong {
        /// The id of the responding node.
        node: NodeId,
        name: NodeName,
        /// The responding node's hasup version.
        version: String,
        /// The responding node's wall clock, in Unix milliseconds. Since 0.24.0.
        #[serde(default)]
        wall_ms: Option<u64>,
        /// The members to which the responding node cannot connect. Since 0.24.0.
        #[serde(default)]
        unreached: Vec<NodeId>,
        /// The responding node's lasting findings about its links. Since 0.24.0.
        #[serde(default)]
        links: LinkFindings,
    },
    /// The response to a Raft message or an `Audit` request, in the encoding of the raft module.
    Raft(#[serde(with = "bytes")] Vec<u8>),
    /// The Raft leader's response to a proposed store command, in the store's encoding.
    Propose(#[serde(with = "bytes")] Vec<u8>),
    /// The response to `ReadIndex`.
    ReadIndex {
        /// The Raft log index that must be applied before the read.
        index: u64,
    },
    /// The response to `TimelineHistory`.
    TimelineHistory {
        /// The contents of the history file; `None` if the node has none for that timeline.
        file: Option<Vec<u8>>,
    },
    /// The response to `Checkpoint`, sent once the checkpoint is complete.
    Checkpointed,
    /// The response to `Renew`.
    Renewed {
        /// The new certificate, in PEM.
        certificate: String,
        /// The CA certificates to trust, in PEM, newest first.
        ca_certificates: Vec<String>,
    },
    /// The response to a forwarded operator request, in the encoding of the node module.
    Admin(#[serde(with = "bytes")] Vec<u8>),
    /// The response to any request that was not executed.
    Refused(PeerRefusal),
    /// The response to `Moved`, sent once the new addresses are stored.
    Moved,
    /// The response to `DaemonStart`: the id of the responding daemon's current run.
    DaemonStart(DaemonRunId),
    /// The response to `Pulse`: the reply heartbeats, protected as they are over UDP.
    Pulse(Vec<Vec<u8>>),
    /// The response to `ReachPostgres`: whether the connection succeeded.
    ReachesPostgres(bool),
    /// The response to `Needs`: what the databases require of a machine, in the encoding of the postgres module.
    Needs(#[serde(with = "bytes")] Vec<u8>),
    /// The response to `ClusterSettings`: the state of the cluster-wide PostgreSQL settings on the responding node.
    ClusterSettings(SharedReport),
    /// The response to `RestartPostgres`, sent once the peer's PostgreSQL has restarted.
    PostgresRestarted,
    /// The Raft leader's response to a forwarded Consul API request, in the Consul crate's encoding.
    Consul(#[serde(with = "bytes")] Vec<u8>),
    /// The response to `Declared`: the hash, and optionally the text, of root's declarations on the responding node.
    Declared {
        /// The hash of the declarations.
        hash: [u8; 32],
        /// The text of the declarations, if requested.
        text: Option<String>,
    },
    /// The encrypted response of the peer's file mirroring process to a `Files` request.
    Files(#[serde(with = "bytes")] Vec<u8>),
    /// The response to `DeclaredThings`: the status of the peer's declared resources and of its PostgreSQL.
    DeclaredThings {
        /// The status of each declared resource.
        things: Vec<DeclaredResourceStatus>,
        /// The declared addresses that are statically configured on the machine.
        fixed: Vec<IpAddr>,
        /// The reason why PostgreSQL is not running or not streaming on the node, if that persists. Since 0.9.0.
        #[serde(default)]
        postgres: Option<String>,
        /// Whether PostgreSQL listens at each declared address. Since 0.11.0.
        #[serde(default)]
        listening: Vec<PostgresListenStatus>,
        /// The names of the node's sources of problems that have checked since its daemon started, each with the age of
        /// the last check in milliseconds. Since 0.24.0.
        #[serde(default)]
        checked: Vec<(String, u64)>,
    },
    /// The response to `UserSlots` and `LogicalSlots`: user replication slots, in the encoding of the node module.
    UserSlots(#[serde(with = "bytes")] Vec<u8>),
    /// The response to `Return`: permission for a node that a recovery excluded to join again.
    MayReturn {
        /// A join token for the excluded node.
        token: String,
        /// The total size in bytes of the cluster's databases.
        bytes: u64,
    },
    /// The response to `LeftSlots`: the logical slots that were caught up when the peer's PostgreSQL stopped, in the
    /// encoding of the postgres module.
    LeftSlots(#[serde(with = "bytes")] Vec<u8>),
    /// The response to `Log`: entries of hasup's log on the responding node.
    Log(NodeLogReport),
    /// The response to `Salvage`: the list of data that the peer has preserved for salvage, as JSON.
    Salvage(#[serde(with = "bytes")] Vec<u8>),
    /// The confirmation that the cluster has all the data of the excluded node that sent `HasAll`. Contains the
    /// responding node's cluster epoch.
    HasAll(ClusterEpoch),
    /// The response to `Verdict`: the responding node's epoch, and whether it has removed the requesting node.
    Verdict(PeerVerdict),
    /// The response to `TimerStamps`: each timer's last run in microseconds since the Unix epoch, by unit name.
    TimerStamps(std::collections::BTreeMap<String, u64>),
}

/// The status on one node of a resource that root has declared, such as a service or a virtual IP address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredResourceStatus {
    /// The kind of the resource: `service`, `address`, `hook`, `files` or `file`. Later releases may add kinds.
    pub kind: String,
    pub name: String,
    /// The resource's current fault, if any.
    pub fault: Option<DeclaredFault>,
    /// The reason why the resource could not run on the node if it became active.
    pub hindrance: Option<String>,
}

/// The state of a node's PostgreSQL at one declared address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostgresListenStatus {
    /// The name under which the address is declared.
    pub name: String,
    pub ip: IpAddr,
    /// Whether PostgreSQL accepts connections at the address while the node has it.
    pub listens: bool,
    /// Whether the node has the address now.
    pub is_assigned: bool,
}

/// A fault of a declared resource, such as a service or a virtual IP address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredFault {
    /// The description of the resource's fault, in complete sentences.
    pub text: String,
    /// Whether the active node is unusable without the resource.
    pub is_critical: bool,
    /// The duration of the fault so far, in milliseconds.
    pub for_ms: u64,
}

impl PeerResponse {
    /// Returns the error message for a response that is not the expected one: the refusal's text, or a generic message.
    pub fn error_message(&self) -> String {
        match self {
            Self::Refused(refusal) => refusal.to_string(),
            Self::Pong { .. }
            | Self::Raft(_)
            | Self::Propose(_)
            | Self::ReadIndex { .. }
            | Self::TimelineHistory { .. }
            | Self::Checkpointed
            | Self::Renewed { .. }
            | Self::Admin(_)
            | Self::Moved
            | Self::DaemonStart(_)
            | Self::Pulse(_)
            | Self::ReachesPostgres(_)
            | Self::Needs(_)
            | Self::ClusterSettings(_)
            | Self::PostgresRestarted
            | Self::Consul(_)
            | Self::Declared { .. }
            | Self::DeclaredThings { .. }
            | Self::UserSlots(_)
            | Self::MayReturn { .. }
            | Self::LeftSlots(_)
            | Self::TimerStamps(_)
            | Self::Log(_)
            | Self::Salvage(_)
            | Self::HasAll(_)
            | Self::Verdict(_)
            | Self::Files(_) => "it sent an unexpected response".to_owned(),
        }
    }
}

/// The reason why a member refused a peer request. In every case, nothing was done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PeerRefusal {
    /// The request needs the Raft leader, and this node is not the leader.
    #[error("the node that was asked is not the Raft leader{}", leader.map(|id| format!("; {id} is", id = id.display_name())).unwrap_or_default())]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The request was made under a generation older than the current one.
    #[error("the request belongs to an older generation; the current one is {current}")]
    StaleGeneration { current: Generation },
    /// This hasup version does not support the request.
    #[error("the node that was asked runs an older hasup, which does not know this request. Upgrade it")]
    Unsupported,
    /// The response exceeds the maximum frame size.
    #[error("the response is too large ({bytes} bytes). Request less data")]
    AnswerTooLong {
        /// The size in bytes of the response that was too large to send.
        bytes: u64,
    },
    /// The node cannot execute the request at the moment.
    #[error("the node that was asked cannot do this: {because}")]
    Unable {
        /// The reason why the node cannot execute the request, as a clause of the error message.
        because: String,
    },
    /// Another machine runs as the requesting node at the address that the members know, so one of the two is a clone.
    #[error("{told}")]
    Copied {
        /// The message that tells the operator about the cloned machine.
        told: String,
    },
}

#[cfg(test)]
mod tests {
    use hasup_base::codec::{EncodingFormat, encode_as};

    use super::*;

    #[test]
    fn byte_payloads_keep_the_encoding_of_earlier_releases() {
        // Byte by byte, like a list of numbers.
        for format in [EncodingFormat::One, EncodingFormat::Two] {
            let message = encode_as(format, &PeerRequest::Raft(vec![7, 251, 0]));
            assert_eq!(message, encode_as(format, &(1u32, vec![7u8, 251, 0])));
        }
    }
}
