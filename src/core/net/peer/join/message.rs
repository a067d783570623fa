//! The messages of the join protocol: request, grant and refusal.

use std::collections::BTreeMap;
use std::fmt;

use hasup_base::types::{ByteSize, NodeId, NodeName};
use hasup_ha::record::MemberKind;
use serde::{Deserialize, Serialize};

use super::{ProbeKey, TokenProof};
use crate::tls::{ClusterSecret, NodeCredentials, NodePrivateKeys};

/// A node's request to become a cluster member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The join token that authorizes the request.
    pub token: TokenProof,
    pub name: NodeName,
    pub kind: MemberKind,
    /// The node's certificate signing request, in PEM.
    pub csr: String,
    /// The node's X25519 public key for heartbeats. A request with a known key is a retry by the same node.
    pub pulse_key: [u8; 32],
    /// `host:port` of the node's peer and heartbeat port. Members dial back to each address.
    pub peer_addresses: Vec<String>,
    /// `host:port` of the node's HTTP API.
    pub api_address: String,
    pub postgres_host: String,
    pub postgres_port: u16,
    /// Additional host names and addresses for the node's certificate.
    pub extra_names: Vec<String>,
    /// The node's hasup version.
    pub version: String,
    /// The node's PostgreSQL major version; `None` for a witness.
    pub postgres_major: Option<u32>,
    /// Free space in bytes on the file system that will hold the node's database.
    pub free_disk_bytes: u64,
    /// The key with which the node authenticates its responses to dial-back probes.
    pub probe_key: ProbeKey,
    /// The cluster options that the operator passed to the join and expects the cluster to have, as written.
    pub options: BTreeMap<String, String>,
}

impl JoinRequest {
    /// The key in [`Self::options`] for the node's own zone. The request is in format 1, so it cannot gain a field.
    pub const ZONE_KEY: &str = "zone";

    /// Returns every host that the node's certificate must be valid for.
    pub fn certificate_hosts(&self) -> Vec<String> {
        let mut hosts = self.peer_addresses.clone();
        hosts.extend([self.api_address.clone(), self.postgres_host.clone()]);
        hosts.extend(self.extra_names.iter().cloned());
        hosts
    }
}

/// The response to an accepted join request: the new member's id, certificate and cluster credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// The new member's permanent id.
    pub node_id: NodeId,
    pub cluster_id: String,
    pub cluster_name: String,
    /// The new member's certificate, in PEM.
    pub certificate: String,
    /// The CA certificates to trust, in PEM, newest first.
    pub ca_certificates: Vec<String>,
    pub cluster_secret: ClusterSecret,
    /// The current members, in the store's encoding.
    pub members: Vec<u8>,
}

impl JoinGrant {
    /// Combines the node's `keys` with the granted certificates and secret into its TLS credentials.
    pub fn trust(&self, keys: NodePrivateKeys) -> NodeCredentials {
        NodeCredentials {
            keys,
            certificate: self.certificate.clone(),
            ca_certificates: self.ca_certificates.clone(),
            cluster_secret: self.cluster_secret.clone(),
        }
    }
}

/// The transport protocol of a dial-back probe to a joining node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transport {
    /// TCP, which peer connections use.
    Tcp,
    /// UDP, which heartbeats use.
    Udp,
}

impl Transport {
    pub const BOTH: [Self; 2] = [Self::Tcp, Self::Udp];
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
        })
    }
}

/// An address of a joining node that did not respond to a dial-back probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreachableAddress {
    /// The address as given in the join request.
    pub address: String,
    pub transport: Transport,
    pub because: String,
}

impl fmt::Display for UnreachableAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ({})", self.transport, self.address, self.because)
    }
}

/// The reason why a member refuses a join request. Nothing was changed on either side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRefusal {
    /// The cluster does not know the token.
    #[error(
        "the join token is not from this cluster, or was revoked. The node did not join. Create a new one on a member \
         with `hasup token create`"
    )]
    WrongToken,
    /// The token has expired.
    #[error(
        "the join token expired {expired_s_ago} s ago, by the clock of the member that was asked. The node did not \
         join. Create a new one on a member with `hasup token create`"
    )]
    ExpiredToken { expired_s_ago: u64 },
    /// Another member has the requested name.
    #[error(
        "the cluster already has a member called `{name}`. The node did not join. Choose another name with \
         --node-name. If that member is gone for good, as after `hasup destroy` on this machine, run \
         `hasup nodes remove {name}` on another member first"
    )]
    NameTaken { name: NodeName },
    /// Another member uses one of the node's addresses.
    #[error(
        "member `{member}` already uses the address {address}. The node did not join. Set this node's own address with \
         --host-ip or in its settings (`hasup config check` prints them). If that member is gone for good, as after \
         `hasup destroy` on this machine, run `hasup nodes remove {member}` on another member first"
    )]
    AddressTaken {
        address: String,
        /// The member that uses the address.
        member: NodeName,
    },
    /// The hasup versions of the joining node and the cluster are incompatible.
    #[error(
        "this node runs hasup {joiner}, the cluster runs {cluster}, and the two are not compatible. The node did not \
         join. Install hasup {cluster} here"
    )]
    WrongVersion { joiner: String, cluster: String },
    /// The PostgreSQL major versions differ, so replication is impossible.
    #[error(
        "{}, but the cluster runs PostgreSQL {cluster}, and replication needs the same major version. The node did not \
         join. Install PostgreSQL {cluster} here, and name no other version in `postgres.bin_dir`. Or join with --witness", joiner.map_or("this node has no PostgreSQL".into(), |major| format!("this node has PostgreSQL {major}"))
    )]
    WrongPostgres { joiner: Option<u32>, cluster: u32 },
    /// The member that received the request cannot reach the joining node.
    #[error(
        "member `{from}` cannot reach this node at {}. The node did not join. Allow TCP and UDP on that port in both \
         directions, or set the right address with --host-ip",
        format_addresses(addresses)
    )]
    Unreachable {
        /// The member that sent the probes.
        from: NodeName,
        addresses: Vec<UnreachableAddress>,
    },
    /// The joining node has too little free disk space for the database.
    #[error(
        "the disk has {} free for the database, but {} are needed. The node did not join. Free some space, or choose another disk \
         with --data-dir",
        ByteSize(*free_bytes),
        ByteSize(*needed_bytes)
    )]
    TooLittleDisk { free_bytes: u64, needed_bytes: u64 },
    /// Too many join attempts came from this address, or too many are in progress.
    #[error(
        "too many join attempts at once, or from this address. The node did not join. Try again in {retry_after_s} s"
    )]
    TooManyAttempts { retry_after_s: u64 },
    /// A redirect to another member, which the joining node follows automatically.
    #[error("another member must be asked: {}", addresses.join(", "))]
    AskInstead {
        /// `host:port` of that member's peer port.
        addresses: Vec<String>,
    },
    /// The cluster cannot add members at the moment.
    #[error(
        "the cluster cannot add a node now: {because}. The node did not join. Look at `hasup status` on a member, \
        then try again"
    )]
    NotNow {
        /// The reason why the cluster cannot add a node, as a clause of the error message.
        because: String,
    },
    /// The member cannot decode or use the request.
    #[error(
        "the member does not understand the join request of this node: {because}. The node did not join. Install \
        the same version of hasup on both"
    )]
    BadRequest {
        /// The defect of the join request, as a clause of the error message.
        because: String,
    },
    /// The options passed to the join differ from the cluster's.
    #[error(
        "the given options differ from the cluster's, and a join does not change them: {}. The node did not join. \
         Leave out --options; to change them for all nodes, run `hasup options set {}` on a member first",
        differing.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        differing.iter().map(OptionMismatch::requested_assignment).collect::<Vec<_>>().join(" ")
    )]
    OptionsDiffer { differing: Vec<OptionMismatch> },
    /// The cluster has `durability=two_zones`, and the joining data node has no zone. Since 0.24.0.
    #[error(
        "the cluster has durability=two_zones, so a data node needs a zone. The node did not join. Add --zone NAME"
    )]
    NeedsZone,
    /// The cluster can have no further replica. Since 0.24.0.
    #[error("this node cannot be a replica: {because}. The node did not join")]
    NoReplica { because: String },
}

/// A cluster option whose value differs from the one that the operator passed to a join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionMismatch {
    pub name: String,
    /// The option's value that the operator passed to the join.
    pub asked: String,
    /// The option's current value in the cluster.
    pub present: String,
}

impl OptionMismatch {
    fn requested_assignment(&self) -> String {
        format!("{}={}", self.name, self.asked)
    }
}

impl fmt::Display for OptionMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is {} in the cluster, but {} was given here", self.name, self.present, self.asked)
    }
}

impl JoinRefusal {
    /// Returns the stable code of the refusal, for JSON and logs.
    pub fn code(&self) -> &'static str {
        match self {
            Self::WrongToken => "wrong_token",
            Self::ExpiredToken { .. } => "expired_token",
            Self::NameTaken { .. } => "name_taken",
            Self::AddressTaken { .. } => "address_taken",
            Self::WrongVersion { .. } => "wrong_version",
            Self::WrongPostgres { .. } => "wrong_postgres",
            Self::Unreachable { .. } => "unreachable",
            Self::TooLittleDisk { .. } => "too_little_disk",
            Self::TooManyAttempts { .. } => "too_many_attempts",
            Self::AskInstead { .. } => "ask_instead",
            Self::NotNow { .. } => "not_now",
            Self::BadRequest { .. } => "bad_request",
            Self::OptionsDiffer { .. } => "options_differ",
            Self::NeedsZone => "needs_zone",
            Self::NoReplica { .. } => "no_replica",
        }
    }
}

fn format_addresses(addresses: &[UnreachableAddress]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
