//! What members ask each other. New variants go to the end: the encoding counts them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_bytes as bytes;

use crate::config::SharedReport;
use crate::ha::record::Member;
use crate::ha::why::Account;
use crate::types::{
    BootId, ClusterGeneration, DaemonIncarnation, Generation, Lsn, NodeId, NodeName, Timeline, WalPosition,
};

/// The first thing a server says on a member's connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Welcome {
    /// The member may ask.
    Member {
        /// Who answers here.
        node: NodeId,
        /// Its version of hasup.
        version: String,
    },
    /// The certificate is of this cluster, but its node is no present member: it was removed, or replaced.
    ///
    /// From 0.11.0 on, a second frame with a [`PeerVerdict`] follows.
    NotAMember,
}

/// A node's report on its own epoch and on the membership of the node that asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerVerdict {
    /// The epoch of the responding node.
    pub epoch: ClusterGeneration,
    /// Whether the responding node has stopped, because its epoch is superseded or it was removed.
    pub has_stopped: bool,
    /// Whether the responding node has applied the removal of the asking node's id.
    pub is_asker_removed: bool,
}

/// A request and how long its sender waits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// Milliseconds after which nobody waits for the answer any more, so that work on it may stop.
    pub within_ms: u64,
    /// The request.
    pub request: PeerRequest,
}

/// What one member asks another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Answer at once: the way there and back is what counts.
    Ping,
    /// A message of Raft, in the encoding of the raft module.
    Raft(#[serde(with = "bytes")] Vec<u8>),
    /// Propose this to the replicated store, as its leader; in the encoding of the store.
    Propose(#[serde(with = "bytes")] Vec<u8>),
    /// Say up to which log index the store must have been applied for a linearizable read; the leader answers.
    ReadIndex,
    /// Send PostgreSQL's history file of this timeline.
    TimelineHistory {
        /// Which timeline.
        timeline: Timeline,
    },
    /// Make a checkpoint under this generation: the source of a rewind, or a standby ahead of a switchover.
    Checkpoint {
        /// The generation that the asker believes in.
        generation: Generation,
    },
    /// Issue a new certificate for the asking node.
    Renew {
        /// Its signing request, PEM.
        csr: String,
    },
    /// A request of an operator, handed on to the node that can carry it out; in the encoding of the node.
    Admin(#[serde(with = "bytes")] Vec<u8>),
    /// The asking node is to be found here from now on: change its record. Asked again, it is no change.
    Moved(Addresses),
    /// Say which start of which daemon answers: two places may be one machine's, or that of a machine and of its copy.
    DaemonStart,
    /// A pulse, sealed as a datagram is: from a node whose datagrams are not answered.
    Pulse(#[serde(with = "bytes")] Vec<u8>),
    /// Try to connect to the asking node's PostgreSQL.
    ReachPostgres,
    /// Say what the databases use of a machine, to a node that is about to copy them. Only members from 0.4.0 on know it.
    Needs,
    /// Say what became of the cluster's PostgreSQL settings there. From 0.4.0 on.
    ClusterSettings {
        /// The log index of the change that is to be followed before; 0 for what is known now.
        index: u64,
    },
    /// Restart the PostgreSQL of a standby, and answer once it streams again. From 0.4.0 on. On the active node, with settings that are lower than
    /// before; from 0.9.0 on.
    RestartPostgres,
    /// What the part for Consul's clients asks the Raft leader, in its own encoding. From 0.4.0 on.
    Consul(#[serde(with = "bytes")] Vec<u8>),
    /// Tell what root has declared there. From 0.5.0 on.
    Declared {
        /// Whether the text is wanted, too.
        with_text: bool,
    },
    /// What the process for mirrored files asks the one there, sealed by root. From 0.6.0 on.
    Files(#[serde(with = "bytes")] Vec<u8>),
    /// Tell how what is declared is there, and what keeps its PostgreSQL from its work. From 0.8.0 on.
    DeclaredThings,
    /// Tell the replication slots that users have made, as the active node. From 0.9.0 on.
    UserSlots {
        /// Those for logical replication that the asking standby does not have yet.
        lacking: Vec<String>,
    },
    /// Give the asking node, which the cluster was recovered without, what admits it again. From 0.9.0 on.
    Return,
    /// Tell the slots for logical replication whose consumers had everything when PostgreSQL stopped there. From 0.9.0 on.
    LeftSlots,
    /// Tell what the log there has, by its wall clock in milliseconds since 1970. From 0.9.0 on.
    Log {
        /// From when.
        from_ms: u64,
        /// Up to when.
        until_ms: u64,
        /// Of which moment the state is wanted.
        at_ms: u64,
    },
    /// Tell what was put aside there. From 0.9.0 on.
    Salvage,
    /// Tell whether the cluster has all that the asking node holds, which it was recovered without. From 0.10.0 on.
    HasAll(Holdings),
    /// Report the responding node's [`PeerVerdict`]. From 0.11.0 on.
    Verdict,
    /// A comparison of the replicated state, in the encoding of the raft module; answered like `Raft`. From 0.11.0 on.
    Audit(#[serde(with = "bytes")] Vec<u8>),
    /// Report the last runs of the persistent systemd timers on that machine. From 0.11.0 on.
    TimerStamps,
}

/// What a node holds that was left behind: it runs neither PostgreSQL nor Raft any more, so none of it changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holdings {
    /// The life of the cluster that it belongs to.
    pub life: ClusterGeneration,
    /// Term and index of the last entry in its Raft log.
    pub log_end: (u64, u64),
    /// Its database; none on a witness.
    pub database: Option<HeldDatabase>,
}

/// Which database somebody holds, and how much of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldDatabase {
    /// Which one it is.
    pub system_identifier: u64,
    /// Where its log ends.
    pub position: WalPosition,
    /// The timelines before that one, oldest first, each with the position at which it was left.
    pub ancestors: Vec<(Timeline, Lsn)>,
}

/// Names one start of a daemon among all of all machines, also where one is a copy of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonStart {
    /// The machine's boot.
    pub boot: BootId,
    /// The daemon's start.
    pub incarnation: DaemonIncarnation,
}

/// Where a member is to be found, as it says itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// `host:port` of its peer and pulse port.
    pub peer: Vec<String>,
    /// `host:port` of its API.
    pub api: String,
    /// Host of its PostgreSQL.
    pub postgres_host: String,
    /// Port of its PostgreSQL.
    pub postgres_port: u16,
}

impl Addresses {
    /// Returns where `member` is to be found by its record.
    pub fn of(member: &Member) -> Self {
        Self {
            peer: member.peer_addresses.clone(),
            api: member.api_address.clone(),
            postgres_host: member.postgres_host.clone(),
            postgres_port: member.postgres_port,
        }
    }

    /// Returns `member` as it is once it is found here.
    pub fn moves(self, member: &Member) -> Member {
        let Self { peer: peer_addresses, api: api_address, postgres_host, postgres_port } = self;
        Member { peer_addresses, api_address, postgres_host, postgres_port, ..member.clone() }
    }

    /// Returns every host under which the node's certificate must hold.
    pub fn certificate_hosts(&self) -> Vec<String> {
        let mut hosts = self.peer.clone();
        hosts.extend([self.api.clone(), self.postgres_host.clone()]);
        hosts
    }
}

/// What a member answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerResponse {
    /// To `Ping`.
    Pong {
        /// The node that answers.
        node: NodeId,
        /// Its name.
        name: NodeName,
        /// Its version of hasup.
        version: String,
    },
    /// To `Raft`.
    Raft(#[serde(with = "bytes")] Vec<u8>),
    /// To `Propose`.
    Propose(#[serde(with = "bytes")] Vec<u8>),
    /// To `ReadIndex`.
    ReadIndex {
        /// The log index to wait for.
        index: u64,
    },
    /// To `TimelineHistory`.
    TimelineHistory {
        /// The file's content; absent where the node has none of that timeline.
        file: Option<Vec<u8>>,
    },
    /// To `Checkpoint`, once it is complete.
    Checkpointed,
    /// To `Renew`.
    Renewed {
        /// The new certificate, PEM.
        certificate: String,
        /// The authorities to accept, PEM, newest first.
        ca_certificates: Vec<String>,
    },
    /// To `Admin`.
    Admin(#[serde(with = "bytes")] Vec<u8>),
    /// To any: the request was not carried out.
    Refused(PeerRefusal),
    /// To `Moved`, once it is written.
    Moved,
    /// To `DaemonStart`.
    DaemonStart(DaemonStart),
    /// To `Pulse`: what there is to say to it, sealed likewise.
    Pulse(Vec<Vec<u8>>),
    /// To `ReachPostgres`: whether there was a connection.
    ReachesPostgres(bool),
    /// To `Needs`, in the encoding of the postgres module.
    Needs(#[serde(with = "bytes")] Vec<u8>),
    /// To `ClusterSettings`.
    ClusterSettings(SharedReport),
    /// To `RestartPostgres`.
    PostgresRestarted,
    /// To `Consul`.
    Consul(#[serde(with = "bytes")] Vec<u8>),
    /// To `Declared`.
    Declared {
        /// The hash of the text.
        hash: [u8; 32],
        /// The text, where it was asked for.
        text: Option<String>,
    },
    /// To `Files`.
    Files(#[serde(with = "bytes")] Vec<u8>),
    /// To `DeclaredThings`.
    DeclaredThings {
        /// Each of them.
        things: Vec<DeclaredThing>,
        /// The declared addresses that the machine has by itself.
        fixed: Vec<IpAddr>,
        /// Why PostgreSQL does not run or follow there, once that lasts. Since 0.9.0.
        #[serde(default)]
        postgres: Option<String>,
        /// Whether PostgreSQL listens at each declared address. Since 0.11.0.
        #[serde(default)]
        listening: Vec<PostgresAtAddress>,
    },
    /// To `UserSlots`, in the encoding of the node.
    UserSlots(#[serde(with = "bytes")] Vec<u8>),
    /// To `Return`.
    MayReturn {
        /// A join token.
        token: String,
        /// How large the databases are.
        bytes: u64,
    },
    /// To `LeftSlots`, in the encoding of the postgres module.
    LeftSlots(#[serde(with = "bytes")] Vec<u8>),
    /// To `Log`.
    Log(Account),
    /// To `Salvage`, as JSON.
    Salvage(#[serde(with = "bytes")] Vec<u8>),
    /// To `HasAll`: it has. The life of the cluster that the answering node belongs to.
    HasAll(ClusterGeneration),
    /// To `Verdict`.
    Verdict(PeerVerdict),
    /// To `TimerStamps`: microseconds since 1970 by unit name.
    TimerStamps(std::collections::BTreeMap<String, u64>),
}

/// Something that root has declared, as it is on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredThing {
    /// `service`, `address`, `hook`, `files` or `file`; later releases may know more.
    pub kind: String,
    /// Its name.
    pub name: String,
    /// What is wrong with it.
    pub fault: Option<DeclaredFault>,
    /// Why it could not run there if the node became active.
    pub hindrance: Option<String>,
}

/// The state of a node's PostgreSQL at one declared address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostgresAtAddress {
    /// The name under which the address is declared.
    pub name: String,
    /// The address.
    pub ip: IpAddr,
    /// Whether PostgreSQL accepts connections at the address while the node has it.
    pub listens: bool,
    /// Whether the node has the address now.
    pub is_assigned: bool,
}

/// What is wrong with something that is declared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredFault {
    /// One sentence, or more.
    pub text: String,
    /// Whether the active node is of no use without it.
    pub is_critical: bool,
    /// For how long this has lasted, in milliseconds.
    pub for_ms: u64,
}

impl PeerResponse {
    /// Returns why this is not what was asked for.
    pub fn why_not(&self) -> String {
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
            | Self::Files(_) => "it gave an unexpected answer".to_owned(),
        }
    }
}

/// Why a member did not do what it was asked. In each case nothing was done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PeerRefusal {
    /// Only the Raft leader can, and this node is not.
    #[error("the node that was asked is not the Raft leader{}", leader.map(|id| format!("; {id} is", id = id.called())).unwrap_or_default())]
    NotLeader {
        /// Who is, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// The request was decided under an older generation than the one in force.
    #[error("the request belongs to an older generation; the current one is {current}")]
    StaleGeneration {
        /// The one in force.
        current: Generation,
    },
    /// This version of hasup does not know the request.
    #[error("the node that was asked runs an older hasup, which does not know this request. Upgrade it")]
    Unsupported,
    /// The answer is longer than a frame.
    #[error("the answer is too large ({bytes} bytes). Ask for less")]
    AnswerTooLong {
        /// Its length.
        bytes: u64,
    },
    /// The node cannot do it now.
    #[error("the node that was asked cannot do this: {because}")]
    Unable {
        /// Why, as a clause.
        because: String,
    },
    /// Another machine runs as the asking node, where the members know that: one of the two is a copy.
    #[error("{told}")]
    Copied {
        /// What is the matter, for people.
        told: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{Format, encode_as};

    #[test]
    fn bytes_lie_in_a_message_as_earlier_releases_read_them() {
        // one by one, as a list of numbers is written
        for format in [Format::One, Format::Two] {
            let message = encode_as(format, &PeerRequest::Raft(vec![7, 251, 0]));
            assert_eq!(message, encode_as(format, &(1u32, vec![7u8, 251, 0])));
        }
    }
}
