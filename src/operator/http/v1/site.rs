//! The operations on a pair of sites.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use hasup_api::bodies::SitePromoteBody;
use hasup_api::error::{ApiError, ErrorCode, bad_request};
use hasup_api::request::NodeRequest;
use hasup_api::response::ActionResponse;
use hasup_api::site::{SiteRequest, SiteStatus};
use utoipa_axum::routes;

use crate::Api;
use crate::access::Access;
use crate::extract::{JsonBody, NodeClient};
use crate::route_table::RouteTable;

pub(super) fn register(table: &mut RouteTable) {
    table.add(routes!(get_site)).allow(Access::Read);
    table.add(routes!(unpair_site));
    table.add(routes!(switch_site_over));
    table.add(routes!(promote_site));
    table.add(routes!(resume_site));
}

/// Returns the state of the pair of sites.
#[utoipa::path(
    get,
    path = "/v1/site",
    responses(
        (status = OK, body = SiteStatus),
        (status = NOT_FOUND, body = ApiError, description = "The cluster is not paired."),
    )
)]
async fn get_site(State(api): State<Api>) -> Result<Json<SiteStatus>, ApiError> {
    let site = api.handle.status().site.clone();
    site.map(Json).ok_or_else(|| ApiError::new(ErrorCode::NotFound, "This cluster is not paired with another site"))
}

/// Ends the pairing at the site that writes.
#[utoipa::path(delete, path = "/v1/site", responses((status = OK, body = ActionResponse)))]
async fn unpair_site(node: NodeClient) -> Response {
    node.respond(NodeRequest::Site(SiteRequest::Unpair)).await
}

/// Moves the writes to the site that follows, without loss.
#[utoipa::path(post, path = "/v1/site/switchover", responses((status = OK, body = ActionResponse)))]
async fn switch_site_over(node: NodeClient) -> Response {
    node.respond(NodeRequest::Site(SiteRequest::Switchover)).await
}

/// Makes this site the writer, although commits of the other site may be missing.
#[utoipa::path(
    post,
    path = "/v1/site/promote",
    request_body = SitePromoteBody,
    responses((status = OK, body = ActionResponse))
)]
async fn promote_site(node: NodeClient, JsonBody(body): JsonBody<SitePromoteBody>) -> Result<Response, ApiError> {
    if !body.accept_loss {
        return Err(bad_request(
            "A promotion of a site may lose commits, so `accept_loss` must be true. `/v1/site/switchover` loses none",
        ));
    }
    Ok(node.respond(NodeRequest::Site(SiteRequest::Promote)).await)
}

/// Lets this site write without the other site's confirmation.
#[utoipa::path(post, path = "/v1/site/resume", responses((status = OK, body = ActionResponse)))]
async fn resume_site(node: NodeClient) -> Response {
    node.respond(NodeRequest::Site(SiteRequest::Resume)).await
}
