//! The control protocol between daemon and relay: one JSON object per line.
//!
//! The two sides may be from adjacent releases, so unknown fields are ignored and missing ones take their defaults.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use hasup_base::role::RoleSince;
use hasup_base::types::BootTime;
use serde::{Deserialize, Serialize};

/// The complete desired state that the daemon sends to the relay: ports and servers. Each message replaces the previous
/// one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RelayInstructions {
    /// The ports to listen on.
    pub ports: Vec<RelayPort>,
    /// The server that accepts writes, or `None` during a failover or switchover.
    pub active: Option<UpstreamServer>,
    /// The standbys whose replication lag is low enough to serve the read port.
    pub standbys: Vec<UpstreamServer>,
    /// The generation in which the newest primary was promoted. Connections to primaries of earlier generations are
    /// reset.
    pub promoted: RoleSince,
    /// Servers whose node has sent no heartbeat for a while. If a connection probe to one fails, its connections are
    /// reset.
    pub silent: Vec<SocketAddr>,
    /// Whether another relay is taking over. This one then closes its ports and exits after its last connection.
    pub leaves: bool,
    /// Whether the relay must exit now, closing all connections.
    pub ends: bool,
    /// The sockets for the pools, if the servers may present certificates of the operator's CA.
    pub tunnels: Option<RelayTunnels>,
    /// The time for which clients wait for a server beyond the usual timeout, because an outage is planned.
    pub wait_extension: Duration,
    /// The limit on the age of the data behind the ports for reads, if there is one.
    pub read_limit: Option<ReadLimit>,
}

/// A limit on the age of the data that connections for reads may see.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReadLimit {
    pub max_lag: Duration,
    /// For each server, an instant before which its readers see every acknowledged commit.
    pub current_as_of: BTreeMap<SocketAddr, BootTime>,
    /// Whether new connections wait for a standby instead of using the active node.
    pub spares_active: bool,
}

impl ReadLimit {
    /// Returns whether the data of the server at `address` is known to be within the limit at `now`.
    pub(crate) fn admits(&self, address: SocketAddr, now: BootTime) -> bool {
        self.current_as_of.get(&address).is_some_and(|as_of| now.since(*as_of) < self.max_lag)
    }
}

/// Unix sockets that lead to the relay's ports over TLS, and only to this cluster's servers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RelayTunnels {
    /// The directory of the sockets. Each has the name that PostgreSQL gives to the socket of its port.
    pub directory: PathBuf,
    /// The relay's ports that get a socket.
    pub ports: Vec<SocketAddr>,
    /// The file with the cluster's CA, all of whose certificates are accepted.
    pub cluster_ca_file: PathBuf,
    /// The [fingerprints](crate::certificate_fingerprint) of the other certificates that are accepted.
    pub fingerprints: BTreeSet<String>,
}

/// A local address on which the relay listens, and the kind of server to which it forwards.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RelayPort {
    /// The address as `host:port`.
    pub address: String,
    /// Whether the port forwards to a standby instead of the active node.
    pub is_for_reads: bool,
    /// Whether a program that has not started yet may need the port. If so, the relay binds it only after it has been
    /// free for a while.
    pub yields: bool,
}

/// A PostgreSQL server to which the relay can forward connections.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UpstreamServer {
    /// The server's addresses, in the order in which to try them.
    pub addresses: Vec<SocketAddr>,
    /// The generation in which the server was promoted, or 0 for a standby.
    pub promoted: RoleSince,
    /// Whether the server runs on this machine.
    pub is_here: bool,
    /// Whether the server is in this node's zone, and therefore preferred for reads.
    pub is_near: bool,
}

/// The status that a relay sends to the daemon, on connecting and after each change.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RelayReport {
    /// The relay's hasup version.
    pub version: String,
    /// The addresses on which the relay listens.
    pub open: Vec<String>,
    /// The addresses that the relay cannot bind, each with the reason.
    pub closed: BTreeMap<String, String>,
    /// Whether another relay has taken over the ports.
    pub is_leaving: bool,
    /// The number of client connections that the relay has open.
    pub connections: usize,
    /// The maximum number of concurrent client connections.
    pub connections_max: usize,
    /// The number of client connections that were rejected at the connection limit since the relay started.
    pub turned_away: u64,
}
