//! The requests about the pool that nodes send to each other, as JSON.

use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_base::types::{Generation, NodeId};
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_pool::sizing::Capacity;
use hasup_pool::versions::Version;
use hasup_postgres::config::access;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{ConnectionPool, provision, rules};
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::{Cluster, with_member_names};

/// A request about the pool from another node. The response is a `Result` of the stated type and an [`ApiError`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PoolPeerRequest {
    /// Check that the node could run a pool on `port`. Answered with [`Readiness`].
    Check {
        port: u16,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_on_network: bool,
        /// The port of the pool for reads, if there is to be one. Since 0.24.0.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        read_port: Option<u16>,
    },
    /// Report the pool's state, once it reflects the store's latest settings. Answered with `NodePoolStatus`.
    Status,
    /// Pause until a node that was promoted after `promoted` accepts writes. Answered with `()` once the running
    /// transactions have finished, or their time is up.
    Pause { promoted: Generation },
    /// End that pause, as the handover did not begin. Answered with `()`.
    Resume { promoted: Generation },
    /// Store the hash of the primary's access rules now. Answered with `()`. Releases before 0.16.0 refuse it.
    ShareAccessHash,
    /// Confirm that the pool runs with the store's latest settings. Answered with a `bool`. Since 0.16.0.
    ConfirmCurrent,
}

/// The facts from a node that could run a pool.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Readiness {
    pub(super) version: Version,
    /// The primary's limits. Only the active node reports them.
    pub(super) capacity: Option<Capacity>,
    /// The node's access rules that a pool on the network cannot enforce, if that was asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) unenforceable: Vec<String>,
}

/// Sends `request` to another node. Fails with [`ErrorCode::Unreachable`] if there is no response within `limit`.
pub(super) async fn call<T: DeserializeOwned>(
    cluster: &Cluster,
    node: NodeId,
    request: &PoolPeerRequest,
    limit: Duration,
) -> Result<T, ApiError> {
    let failed = |why: String| ApiError::new(ErrorCode::Unreachable, why);
    let request = PeerRequest::Pool(serde_json::to_vec(request).map_err(|error| failed(error.to_string()))?);
    match cluster.network.peers.call(node, MemberProtocol::Bulk, request, limit).await {
        Ok(PeerResponse::Admin(json)) => serde_json::from_slice(&json).map_err(|error| failed(error.to_string()))?,
        Ok(other) => Err(failed(other.error_message())),
        Err(error) => Err(failed(with_member_names(&cluster.store.state(), || error.to_string()))),
    }
}

/// Handles a [`PoolPeerRequest`], and returns the encoded response.
pub(crate) async fn respond(pool: &ConnectionPool, request: &[u8]) -> Vec<u8> {
    match serde_json::from_slice(request) {
        Ok(PoolPeerRequest::Check { port, is_on_network, read_port }) => {
            encode(check_here(pool, port, read_port, is_on_network).await)
        }
        Ok(PoolPeerRequest::Status) => encode(Ok(pool.pools.fresh_status().await)),
        Ok(PoolPeerRequest::Pause { promoted }) => {
            pool.handover.pause_here(promoted).await;
            encode(Ok(()))
        }
        Ok(PoolPeerRequest::Resume { promoted }) => {
            pool.handover.resume_here(promoted);
            encode(Ok(()))
        }
        Ok(PoolPeerRequest::ShareAccessHash) => {
            encode(provision::share_access_hash(&pool.cluster, &pool.database.postgres).await)
        }
        Ok(PoolPeerRequest::ConfirmCurrent) => encode(Ok(pool.pools.confirm_current().await)),
        Err(error) => encode::<()>(Err(refusal_error(format!("its release cannot read the request: {error}")))),
    }
}

/// Checks that this node could run a pool on `port`, and one for reads on `read_port`.
pub(super) async fn check_here(
    pool: &ConnectionPool,
    port: u16,
    read_port: Option<u16>,
    is_on_network: bool,
) -> Result<Readiness, ApiError> {
    let version =
        pool.pools.writes.check(port, is_on_network).await.map_err(|problem| refusal_error(problem.to_string()))?;
    if let Some(port) = read_port {
        pool.pools.reads.check(port, is_on_network).await.map_err(|problem| refusal_error(problem.to_string()))?;
    }
    let mut capacity = None;
    if provision::is_active(&pool.cluster) {
        let postgres = &pool.database.postgres;
        let survey = provision::survey(postgres).await.map_err(|error| refusal_error(format_error_chain(&error)))?;
        provision::check_access(postgres, &survey).await.map_err(|error| {
            refusal_error(format!(
                "hasup must create a function in every database, but cannot log in: {}. Admit it with `hasup postgres \
                 access add local all postgres peer`",
                format_error_chain(&error)
            ))
        })?;
        capacity = Some(survey.capacity);
    }
    // Each node of an adopted cluster has its own `pg_hba.conf`, which counts once that node is active.
    let has_rules = is_on_network && access::admits_clients(&pool.database.postgres);
    let unenforceable =
        if has_rules { rules::translate_own(&pool.database.postgres)?.unenforceable } else { Vec::new() };
    Ok(Readiness { version, capacity, unenforceable })
}

fn encode<T: Serialize>(response: Result<T, ApiError>) -> Vec<u8> {
    serde_json::to_vec(&response).expect("a response is representable as JSON")
}
