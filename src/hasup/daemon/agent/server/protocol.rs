//! The requests between servers on the LAN port. A connection carries one request and its response, as JSON in a frame.

use std::net::SocketAddr;

use anyhow::Context;
use hasup_base::config::Secret;
use hasup_base::types::NodeName;
use hasup_ha::formation::ServerStatus;
use hasup_net::lan::LanStream;
use hasup_net::peer::frame::{NON_MEMBER_PAYLOAD_MAX, append_frame, read_frame};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ServerRequest {
    /// Asks for the server's status.
    Hello {
        /// The LAN ports of the sender and of the servers that it trusts, as `host:port`.
        known: Vec<String>,
    },
    /// Asks a member for a join token.
    Admit {
        name: NodeName,
        /// The sender's server port.
        address: SocketAddr,
        /// The sender's public key for heartbeats, by which the member recognizes a repeated request.
        key: [u8; 32],
        /// The sender's name in the catalog, and its node ID. Since 0.18.0.
        #[serde(default)]
        node: Option<(String, String)>,
    },
    /// Tells a member where the sender is, and asks for the same. Since 0.18.0.
    Identify(MemberIdentity),
}

/// A member's claim about itself. Its certificate at `address` is the proof.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct MemberIdentity {
    pub(super) name: NodeName,
    /// The member's server port.
    pub(super) address: SocketAddr,
    /// The term and the index of the last entry in its Raft log.
    pub(super) log_end: Option<(u64, u64)>,
    /// Whether it was started with a `peers.json`.
    pub(super) awaits_recovery: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ServerResponse {
    Status {
        /// `None` while the server starts or stops as a member.
        status: Option<ServerStatus>,
        /// As in [`ServerRequest::Hello`].
        known: Vec<String>,
    },
    Admitted {
        #[serde(serialize_with = "Secret::serialize_exposed")]
        token: Secret,
        /// The member's server port.
        address: SocketAddr,
    },
    Identity(MemberIdentity),
    /// The request was refused for this reason.
    Refused(String),
}

pub(super) async fn send(stream: &mut LanStream, message: &impl Serialize) -> anyhow::Result<()> {
    let mut frame = Vec::new();
    append_frame(&mut frame, 0, &serde_json::to_vec(message)?);
    stream.write_all(&frame).await?;
    Ok(stream.flush().await?)
}

pub(super) async fn receive<T: DeserializeOwned>(stream: &mut LanStream) -> anyhow::Result<T> {
    let frame = read_frame(stream, NON_MEMBER_PAYLOAD_MAX).await?.context("the connection was closed")?;
    // The parser's own message could quote a token.
    serde_json::from_slice(&frame.payload).ok().context("the message is not valid; the hasup versions may differ")
}
