//! The requests about roles that nodes send to each other, as JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::roles::RolesRequest;
use hasup_base::types::NodeId;
use hasup_ha::record::Member;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::PgError;
use hasup_roles::catalog::available_extensions;
use hasup_roles::execute::{applied_revisions, mark_applied};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::RoleService;
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::notice::PeerNotice;
use crate::cluster::operations::held_back_node;
use crate::cluster::{Cluster, with_member_names};

/// Timeout for a node to catch up with an order. Replay normally takes milliseconds.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for the response to any request but [`RolesPeerRequest::Handle`].
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
/// The subject of the order that shows whether the standbys keep up.
const PROBE_SUBJECT: &str = "replay probe";

/// A request about roles from another node. The response is a `Result` of the stated type and an [`ApiError`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RolesPeerRequest {
    /// Handle an operator's request as the active node. Answered with its response.
    Handle(RolesRequest),
    /// Answered with the default version of each extension that the node has.
    Extensions,
    /// Answered with `()` once the node has acted on the record's `revision`, and its database has the `orders`.
    Confirm { revision: u64, orders: Vec<(String, u64)> },
    /// Answered with the node's [`Sightings`](super::watch::Sightings).
    Sightings,
}

/// Sends `request` to another node. Fails with [`ErrorCode::Unreachable`] if there is no response within `limit`.
pub(super) async fn call<T: DeserializeOwned>(
    cluster: &Cluster,
    node: NodeId,
    request: &RolesPeerRequest,
    limit: Duration,
) -> Result<T, ApiError> {
    let failed = |why: String| ApiError::new(ErrorCode::Unreachable, why);
    let json = serde_json::to_string(request).and_then(|json| serde_json::to_vec(&PeerNotice::Roles(json)));
    let request = PeerRequest::Notice(json.map_err(|error| failed(error.to_string()))?);
    match cluster.network.peers.call(node, MemberProtocol::Bulk, request, limit).await {
        Ok(PeerResponse::Admin(json)) => serde_json::from_slice(&json).map_err(|error| failed(error.to_string()))?,
        Ok(other) => Err(failed(other.error_message())),
        Err(error) => Err(failed(with_member_names(&cluster.store.state(), || error.to_string()))),
    }
}

/// Sends `request` to each member that `is_asked` selects, including this node. Returns the results by their names.
pub(super) async fn ask_members<T: DeserializeOwned>(
    service: &RoleService,
    request: &RolesPeerRequest,
    is_asked: impl Fn(&Member) -> bool,
) -> BTreeMap<String, Result<T, ApiError>> {
    let cluster = &service.cluster;
    let ask = async |member: &Member| {
        let result = if member.id == cluster.local_node.me {
            let json = respond_locally(service, request).await;
            serde_json::from_slice(&json).unwrap_or_else(|error| Err(refusal_error(error.to_string())))
        } else if cluster.current_heartbeat_report(member.id).is_some() {
            call(cluster, member.id, request, RESPONSE_TIMEOUT).await
        } else {
            Err(ApiError::new(ErrorCode::Unreachable, "it is unreachable"))
        };
        (member.name.to_string(), result)
    };

    let state = cluster.store.state();
    let mut calls = Vec::new();
    for member in state.members.values() {
        if is_asked(member) {
            calls.push(ask(member));
        }
    }
    join_all(calls).await.into_iter().collect()
}

/// Waits until the members have acted on `revision` and have the `orders`. Returns the names of those that have not.
pub(super) async fn unconfirmed_members(
    service: &RoleService,
    revision: u64,
    orders: Vec<(String, u64)>,
) -> Vec<String> {
    let results = ask_members::<()>(service, &RolesPeerRequest::Confirm { revision, orders }, |_| true).await;
    results.into_iter().filter(|(_, result)| result.is_err()).map(|(name, _)| name).collect()
}

/// Records an empty order in the database, and returns the names of the data nodes that do not replay it in time.
pub(super) async fn lagging_data_nodes(service: &RoleService) -> Result<Vec<String>, PgError> {
    let applied = applied_revisions(&service.postgres).await?;
    let orders = vec![(PROBE_SUBJECT.to_owned(), applied.into_values().max().unwrap_or(0) + 1)];
    mark_applied(&service.postgres, &orders).await?;

    let request = RolesPeerRequest::Confirm { revision: 0, orders };
    let results = ask_members::<()>(service, &request, |member| member.capabilities().holds_data).await;
    Ok(results.into_iter().filter(|(_, result)| result.is_err()).map(|(name, _)| name).collect())
}

/// Handles a [`RolesPeerRequest`], and returns the encoded response.
pub(crate) async fn respond(service: &RoleService, request: &str) -> Vec<u8> {
    match serde_json::from_str(request) {
        Ok(RolesPeerRequest::Handle(request)) => encode(service.handle_as_active(request).await),
        Ok(request) => respond_locally(service, &request).await,
        Err(error) => encode::<()>(Err(refusal_error(format!("its release cannot read the request: {error}")))),
    }
}

async fn respond_locally(service: &RoleService, request: &RolesPeerRequest) -> Vec<u8> {
    match request {
        RolesPeerRequest::Handle(_) => encode::<()>(Err(refusal_error("only the active node handles this request"))),
        RolesPeerRequest::Extensions => encode(match available_extensions(&service.postgres).await {
            Ok(available) => Ok(BTreeMap::from_iter(available.into_iter().map(|(name, it)| (name, it.version)))),
            Err(error) => Err(refusal_error(format_error_chain(&error))),
        }),
        RolesPeerRequest::Confirm { revision, orders } => {
            let confirmed = timeout(CONFIRM_TIMEOUT, catch_up(service, *revision, orders)).await;
            encode(confirmed.map_err(|_| refusal_error("it has not caught up")))
        }
        RolesPeerRequest::Sightings => encode(service.watch.sightings()),
    }
}

async fn catch_up(service: &RoleService, revision: u64, orders: &[(String, u64)]) {
    service.watch.wait_until_settled(revision).await;
    let node = &service.cluster.local_node;
    let is_held_back = held_back_node(&service.cluster.store.state()) == Some(node.me);
    while node.holds_database() && !is_held_back && !orders.is_empty() {
        if let Ok(applied) = applied_revisions(&service.postgres).await
            && orders.iter().all(|(subject, revision)| applied.get(subject) >= Some(revision))
        {
            return;
        }
        sleep(REPLAY_POLL_INTERVAL).await;
    }
}

fn encode<T: Serialize>(response: Result<T, ApiError>) -> Vec<u8> {
    serde_json::to_vec(&response).expect("a response is representable as JSON")
}
