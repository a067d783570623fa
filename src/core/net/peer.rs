//! The peer protocol: frames over mutual TLS 1.3 on one TCP port, and the handshake by which a node joins.
//!
//! ```text
//! frame.rs       length, request id, payload
//! message.rs     requests and responses between members
//! server.rs      accepts connections and authorizes requests; the service behind it is a trait
//! admission.rs   limits on unauthenticated clients: pending handshakes, join attempts
//! client.rs      calls a member by its node id; reports whether a failed request may have been executed
//! link.rs        one persistent connection to one member for one protocol
//! dial.rs        tries a member's addresses, the last working one first, and verifies the peer's identity
//! join/          token, request, grant, refusals; the reachability check of a joining node
//! site.rs        the messages between two paired clusters
//! ```
//!
//! ALPN selects the protocol of a connection before the certificate is examined: `hasup-raft/1` and `hasup-bulk/1` need
//! a cluster certificate that names a current member; `hasup-join/1` needs none and can only request to join, or carry the
//! encrypted messages of a paired cluster. With a certificate of a former member, even from a retired CA, a client learns that it is out.
//!
//! Design decisions:
//! - The server sends the first frame (a welcome). In TLS 1.3 a client learns of a rejected certificate only by
//!   reading, so
//!   without the welcome the outcome of a rejected request would be unknown. This costs one round trip per new
//!   connection.
//! - Membership is checked on each request, not only at the handshake, so a removed member is locked out at once.
//! - A request timeout does not close the connection, as ids match responses to requests. A framing error closes it.

mod admission;
pub mod client;
mod dial;
pub mod frame;
pub mod join;
mod link;
pub mod message;
pub mod server;
pub mod site;
#[cfg(test)]
mod tests;

use std::io;
use std::time::Duration;

pub use client::{NotSentReason, PeerAddress, PeerClient, PeerError};
pub use message::{
    DaemonRunId, DatabaseHistory, DeclaredFault, DeclaredResourceStatus, LinkFindings, MemberAddresses, PeerRefusal,
    PeerRequest, PeerResponse, PeerVerdict, PostgresListenStatus, StaleMemberState,
};
pub use server::{PeerService, serve};
use tokio::net::TcpStream;

/// The default port for peer connections (TCP) and heartbeats (UDP).
pub const DEFAULT_PORT: u16 = 7400;

/// `TCP_USER_TIMEOUT` of peer connections: how long sent bytes may stay unacknowledged before the connection counts as
/// dead.
///
/// Four retransmissions fit (0.2 s, 0.4 s, 0.8 s after the first), so 20 % packet loss rarely ends a connection. A
/// longer timeout would delay the switch to another address after a link failure.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns `target` with the default peer port appended if it has no port. IPv6 addresses get brackets.
pub fn with_default_port(target: &str) -> String {
    let has_port = match target.strip_prefix('[') {
        Some(rest) => rest.contains("]:"),
        None => target.matches(':').count() == 1,
    };
    match (has_port, target.starts_with('['), target.contains(':')) {
        (true, _, _) => target.to_owned(),
        (false, false, true) => format!("[{target}]:{DEFAULT_PORT}"),
        (false, _, _) => format!("{target}:{DEFAULT_PORT}"),
    }
}

/// Sets the socket options of a peer connection: `TCP_NODELAY`, and a user timeout and keepalive that detect a dead
/// peer early.
pub(crate) fn prepare_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = socket2::SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(2))
        .with_interval(Duration::from_secs(1))
        .with_retries(3);
    socket.set_tcp_keepalive(&keepalive)
}
