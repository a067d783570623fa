//! The operations on the cluster's members.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::{Method, Uri};
use axum::response::Response;
use axum::routing::post;
use hasup_api::bodies::{NodeBody, RebuildBody, ShutdownBody, TerminatedBody};
use hasup_api::error::ApiError;
use hasup_api::members::UnreachableMembers;
use hasup_api::query::QueryParams;
use hasup_api::replica::ReplayBody;
use hasup_api::request::{DEFAULT_TERMINATED_THRESHOLD, NodeRequest};
use hasup_api::response::ActionResponse;
use utoipa::OpenApi;
use utoipa_axum::routes;

use crate::errors::not_found;
use crate::extract::{JsonBody, NodeClient, OptionalJsonBody, ResourceName, query_number};
use crate::openapi::{ADMIN_SOCKET_TAG, INTERNAL_TAG};
use crate::route_table::RouteTable;

pub(super) fn register(table: &mut RouteTable) {
    table.add(routes!(update_node));
    table.add(routes!(remove_node));
    table.add((Vec::new(), NodeActions::openapi().paths, post(perform_node_action)));
    table.add(routes!(report_moved_nodes));
    table.add(routes!(list_terminated_nodes));
    table.add(routes!(remove_terminated_nodes));
    table.add(routes!(leave));
    table.add(routes!(shut_down));
    table.add(routes!(order_replay));
}

/// Holds a delayed replica, advances it to a time, or resumes its replay.
#[utoipa::path(
    post,
    path = "/v1/replay",
    request_body = inline(ReplayBody),
    responses((status = OK, body = ActionResponse))
)]
async fn order_replay(node: NodeClient, JsonBody(body): JsonBody<ReplayBody>) -> Response {
    node.respond(NodeRequest::Replay(body)).await
}

/// Changes a node's priority, `nofailover` mark or zone, or turns it into a replica and back.
#[utoipa::path(
    patch,
    path = "/v1/nodes/{name}",
    params(("name" = String, Path, description = "The node's name.")),
    request_body = NodeBody,
    responses((status = OK, body = ActionResponse))
)]
async fn update_node(
    node: NodeClient,
    name: Result<ResourceName, ApiError>,
    JsonBody(body): JsonBody<NodeBody>,
) -> Result<Response, ApiError> {
    let NodeBody { priority, nofailover, zone, replica } = body;
    Ok(node.respond(NodeRequest::NodesSet { name: name?.0, priority, nofailover, zone, replica }).await)
}

/// Removes a node that is not active.
#[utoipa::path(
    delete,
    path = "/v1/nodes/{name}",
    params(("name" = String, Path, description = "The node's name.")),
    responses((status = OK, body = ActionResponse))
)]
async fn remove_node(node: NodeClient, ResourceName(name): ResourceName) -> Response {
    node.respond(NodeRequest::NodesRemove { name }).await
}

/// The operations of [`perform_node_action`].
#[derive(OpenApi)]
#[openapi(paths(rebuild_node, rebuild_node_from, replace_node, cancel_node_operation, report_lost_log))]
struct NodeActions;

/// Selects the handler for `POST /v1/nodes/{name}/…`. The name may contain slashes, and axum can match such a parameter
/// only at the end of a path.
async fn perform_node_action(
    node: NodeClient,
    method: Method,
    uri: Uri,
    body: Result<JsonBody<RebuildBody>, ApiError>,
) -> Result<Response, ApiError> {
    Ok(match ResourceName::encoded(&uri).rsplit_once('/') {
        Some((name, "rebuild")) => rebuild_node(node, ResourceName::decode(name)?).await,
        Some((name, "rebuild-from")) => rebuild_node_from(node, ResourceName::decode(name)?, body?).await,
        Some((name, "replace")) => replace_node(node, ResourceName::decode(name)?).await,
        Some((name, "cancel")) => cancel_node_operation(node, ResourceName::decode(name)?).await,
        Some((name, "log-lost")) => report_lost_log(node, ResourceName::decode(name)?).await,
        _ => return Err(not_found(method, uri).await),
    })
}

/// Starts to rebuild a standby from a new base backup.
#[utoipa::path(
    post,
    path = "/v1/nodes/{name}/rebuild",
    params(("name" = String, Path, description = "The node's name.")),
    responses((status = OK, body = ActionResponse))
)]
async fn rebuild_node(node: NodeClient, ResourceName(name): ResourceName) -> Response {
    node.respond(NodeRequest::NodesRebuild { name, from: None }).await
}

/// Starts to rebuild a standby from a base backup of a named node.
#[utoipa::path(
    post,
    path = "/v1/nodes/{name}/rebuild-from",
    params(("name" = String, Path, description = "The node's name.")),
    request_body = inline(RebuildBody),
    responses((status = OK, body = ActionResponse))
)]
async fn rebuild_node_from(
    node: NodeClient,
    ResourceName(name): ResourceName,
    JsonBody(body): JsonBody<RebuildBody>,
) -> Response {
    node.respond(NodeRequest::NodesRebuild { name, from: Some(body.from) }).await
}

/// Marks a lost node for replacement by another machine that joins under its name.
#[utoipa::path(
    post,
    path = "/v1/nodes/{name}/replace",
    params(("name" = String, Path, description = "The node's name.")),
    responses((status = OK, body = ActionResponse))
)]
async fn replace_node(node: NodeClient, ResourceName(name): ResourceName) -> Response {
    node.respond(NodeRequest::NodesReplace { name }).await
}

/// Cancels the removal, the rebuild or the replacement of a node, if it has not taken effect yet.
#[utoipa::path(
    post,
    path = "/v1/nodes/{name}/cancel",
    params(("name" = String, Path, description = "The node's name.")),
    responses((status = OK, body = ActionResponse))
)]
async fn cancel_node_operation(node: NodeClient, ResourceName(name): ResourceName) -> Response {
    node.respond(NodeRequest::NodesCancel { name }).await
}

/// Removes a node that has lost its Raft log from the Raft group, so that it may start a new log.
#[utoipa::path(
    post,
    path = "/v1/nodes/{name}/log-lost",
    tag = INTERNAL_TAG,
    params(("name" = String, Path, description = "The node's name.")),
    responses((status = OK, body = ActionResponse))
)]
async fn report_lost_log(node: NodeClient, ResourceName(name): ResourceName) -> Response {
    node.respond(NodeRequest::LogLost { name }).await
}

/// Gives the receiving node the new peer addresses of members whose machines have moved, by node name.
#[utoipa::path(
    post,
    path = "/v1/moved",
    tag = ADMIN_SOCKET_TAG,
    request_body = BTreeMap<String, String>,
    responses((status = OK, body = ActionResponse))
)]
async fn report_moved_nodes(node: NodeClient, JsonBody(body): JsonBody<BTreeMap<String, String>>) -> Response {
    node.respond(NodeRequest::NodesMoved { addresses: body }).await
}

/// Lists the members that are permanently gone.
#[utoipa::path(
    get,
    path = "/v1/terminated",
    params(("silent_seconds" = Option<u64>, Query, description = "The minimum downtime. One hour by default.")),
    responses((status = OK, body = UnreachableMembers))
)]
async fn list_terminated_nodes(node: NodeClient, query: QueryParams) -> Result<Response, ApiError> {
    let silent_for = query_number(&query, "silent_seconds")?.map_or(DEFAULT_TERMINATED_THRESHOLD, Duration::from_secs);
    Ok(node.respond(NodeRequest::TerminatedList { silent_for }).await)
}

/// Removes the members that are permanently gone.
#[utoipa::path(
    delete,
    path = "/v1/terminated",
    request_body = Option<TerminatedBody>,
    responses((status = OK, body = ActionResponse))
)]
async fn remove_terminated_nodes(
    node: NodeClient,
    OptionalJsonBody(body): OptionalJsonBody<TerminatedBody>,
) -> Response {
    let silent_for = body.silent_seconds.map_or(DEFAULT_TERMINATED_THRESHOLD, Duration::from_secs);
    node.respond(NodeRequest::TerminatedRemove { silent_for, only: body.nodes }).await
}

/// Removes the receiving node from the cluster.
#[utoipa::path(post, path = "/v1/leave", responses((status = OK, body = ActionResponse)))]
async fn leave(node: NodeClient) -> Response {
    node.respond(NodeRequest::Leave).await
}

/// Shuts the receiving node's daemon down cleanly.
#[utoipa::path(
    post,
    path = "/v1/shutdown",
    request_body = ShutdownBody,
    responses((status = OK, body = ActionResponse))
)]
async fn shut_down(node: NodeClient, JsonBody(body): JsonBody<ShutdownBody>) -> Response {
    node.respond(NodeRequest::Shutdown { handover: body.handover }).await
}
