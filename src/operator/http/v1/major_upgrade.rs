//! The operations on the upgrade to another major version of PostgreSQL. None of them waits for the outcome.

use axum::response::Response;
use hasup_api::major_upgrade::{MajorUpgradeBody, MajorUpgradeRequest, MajorUpgradeStatus};
use hasup_api::request::NodeRequest;
use utoipa_axum::routes;

use crate::extract::{JsonBody, NodeClient};
use crate::route_table::RouteTable;

pub(super) fn register(table: &mut RouteTable) {
    table.add(routes!(get_major_upgrade));
    table.add(routes!(start_major_upgrade));
    table.add(routes!(cancel_major_upgrade));
    table.add(routes!(finish_major_upgrade));
    table.add(routes!(roll_back_major_upgrade));
}

/// Reports the latest upgrade of PostgreSQL's major version, or the latest check of one.
#[utoipa::path(get, path = "/v1/postgres/upgrade", responses((status = OK, body = MajorUpgradeStatus)))]
async fn get_major_upgrade(node: NodeClient) -> Response {
    node.respond(NodeRequest::MajorUpgrade(MajorUpgradeRequest::Status)).await
}

/// Starts an upgrade or a check, unless the same one is running. For a check, only this response names the way back
/// that would exist, or its absence as an obstacle.
#[utoipa::path(
    post,
    path = "/v1/postgres/upgrade",
    request_body = MajorUpgradeBody,
    responses((status = OK, body = MajorUpgradeStatus))
)]
async fn start_major_upgrade(node: NodeClient, JsonBody(body): JsonBody<MajorUpgradeBody>) -> Response {
    node.respond(NodeRequest::MajorUpgrade(MajorUpgradeRequest::Start(body))).await
}

/// Cancels the upgrade or check, unless it is committed.
#[utoipa::path(delete, path = "/v1/postgres/upgrade", responses((status = OK, body = MajorUpgradeStatus)))]
async fn cancel_major_upgrade(node: NodeClient) -> Response {
    node.respond(NodeRequest::MajorUpgrade(MajorUpgradeRequest::Cancel)).await
}

/// Gives up the way back. The held-back node deletes its database, and takes a base backup.
#[utoipa::path(post, path = "/v1/postgres/upgrade/finish", responses((status = OK, body = MajorUpgradeStatus)))]
async fn finish_major_upgrade(node: NodeClient) -> Response {
    node.respond(NodeRequest::MajorUpgrade(MajorUpgradeRequest::Finish)).await
}

/// Goes back to the database of the held-back node, which discards all writes since the upgrade.
#[utoipa::path(post, path = "/v1/postgres/upgrade/roll-back", responses((status = OK, body = MajorUpgradeStatus)))]
async fn roll_back_major_upgrade(node: NodeClient) -> Response {
    node.respond(NodeRequest::MajorUpgrade(MajorUpgradeRequest::RollBack)).await
}
