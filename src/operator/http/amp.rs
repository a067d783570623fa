//! AMP-compatible write endpoints: the paths and responses of Apache Brooklyn's REST API, `/v1/server/ha/…`.
//!
//! Each endpoint maps to a request of hasup's own API. As in AMP, the response contains the previous value.

use axum::Json;
use axum::extract::{FromRequest, Request, State};
use axum::response::{IntoResponse, Response};
use hasup_api::error::ApiError;
use hasup_api::error::bad_request;
use hasup_api::query::QueryParams;
use hasup_api::request::{DEFAULT_TERMINATED_THRESHOLD, NodeRequest};
use hasup_base::sys::clock::boot_now;
use serde_json::Value;
use utoipa_axum::routes;

use super::Api;
use super::balancer::own_amp_state;
use super::errors::error_with_retry_after;
use super::extract::{LimitedBody, NodeClient, parse_mode};
use super::openapi::BALANCER_TAG;
use super::route_table::RouteTable;

pub(super) fn register(table: &mut RouteTable) {
    table.add_plain(routes!(set_amp_state));
    table.add_plain(routes!(set_amp_priority));
    table.add_plain(routes!(clear_amp_states));
    table.add_plain(routes!(clear_amp_node_state));
}

/// Changes the receiving node's mode, and returns AMP's name for its previous state.
#[utoipa::path(
    post,
    path = "/v1/server/ha/state",
    tag = BALANCER_TAG,
    params(("mode" = Option<String>, Query, description = "The new mode. Required here, or in a form or JSON body.")),
    responses((status = OK, body = String, content_type = "application/json"))
)]
async fn set_amp_state(State(api): State<Api>, node: NodeClient, input: AmpInput) -> Result<Response, ApiError> {
    let mode = parse_mode(&input.parameter("mode")?)?;
    let previous = own_amp_state(&api.handle.status(), api.role.current().is_active_at(boot_now()));
    Ok(perform(&api, &node, NodeRequest::ModeSet { mode }, Json(previous)).await)
}

/// Changes the receiving node's priority, and returns the previous one.
#[utoipa::path(
    post,
    path = "/v1/server/ha/priority",
    tag = BALANCER_TAG,
    params(("priority" = Option<u32>, Query, description = "The priority. Required here, or in a form or JSON body.")),
    responses((status = OK, body = Option<u32>, content_type = "application/json"))
)]
async fn set_amp_priority(State(api): State<Api>, node: NodeClient, input: AmpInput) -> Result<Response, ApiError> {
    let text = input.parameter("priority")?;
    let priority = text
        .parse()
        .map_err(|_| bad_request(&format!("`{text}` is not a valid priority: use a non-negative integer")))?;
    let status = api.handle.status();
    let previous = status.node(&status.me).map(|node| node.priority);
    let request = NodeRequest::NodesSet {
        name: status.me.clone(),
        priority: Some(priority),
        nofailover: None,
        zone: None,
        replica: None,
    };
    Ok(perform(&api, &node, request, Json(previous)).await)
}

/// Removes the members that are permanently gone.
#[utoipa::path(post, path = "/v1/server/ha/states/clear", tag = BALANCER_TAG, responses((status = OK)))]
async fn clear_amp_states(State(api): State<Api>, node: NodeClient, _: AmpInput) -> Response {
    let request = NodeRequest::TerminatedRemove { silent_for: DEFAULT_TERMINATED_THRESHOLD, only: Vec::new() };
    perform(&api, &node, request, ()).await
}

/// Removes one member if it is permanently gone.
#[utoipa::path(
    post,
    path = "/v1/server/ha/states/clear/node",
    tag = BALANCER_TAG,
    params(("nodeId" = Option<String>, Query, description = "The name. Required here, or in a form or JSON body.")),
    responses((status = OK))
)]
async fn clear_amp_node_state(State(api): State<Api>, node: NodeClient, input: AmpInput) -> Result<Response, ApiError> {
    let only = vec![input.parameter("nodeId")?];
    Ok(perform(&api, &node, NodeRequest::TerminatedRemove { silent_for: DEFAULT_TERMINATED_THRESHOLD, only }, ()).await)
}

/// Sends `request` to the node, and responds with `on_success` instead of the node's response.
async fn perform(api: &Api, node: &NodeClient, request: NodeRequest, on_success: impl IntoResponse) -> Response {
    match node.request(request).await {
        Ok(_) => on_success.into_response(),
        Err(error) => error_with_retry_after(api, error),
    }
}

/// The query string and body of an AMP request. Either may contain its parameters.
struct AmpInput {
    query: String,
    body: LimitedBody,
}

impl FromRequest<Api> for AmpInput {
    type Rejection = ApiError;

    async fn from_request(request: Request, api: &Api) -> Result<Self, ApiError> {
        let query = request.uri().query().unwrap_or_default().to_owned();
        Ok(Self { query, body: LimitedBody::from_request(request, api).await? })
    }
}

impl AmpInput {
    fn parameter(&self, name: &str) -> Result<String, ApiError> {
        required_parameter(&self.query, &self.body.0, name)
    }
}

/// Returns the parameter `name` from the query string, a form body or a JSON body.
fn required_parameter(query: &str, body: &[u8], name: &str) -> Result<String, ApiError> {
    let text = std::str::from_utf8(body).map_err(|_| bad_request("its body is not valid UTF-8"))?.trim();
    let in_body = || match text.starts_with('{') {
        true => match serde_json::from_str::<Value>(text).ok()?.get(name)? {
            Value::String(text) => Some(text.clone()),
            Value::Number(number) => Some(number.to_string()),
            _ => None,
        },
        false => QueryParams::parse(text).get(name).map(str::to_owned),
    };
    let found = QueryParams::parse(query).get(name).map(str::to_owned).or_else(in_body);
    found.ok_or_else(|| bad_request(&format!("`{name}` is missing: pass it in the query, a form or a JSON object")))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::Extension;
    use axum::body::Body;
    use axum::http::{Request, StatusCode};
    use hasup_api::error::ErrorCode;
    use hasup_api::handle::NodeHandle;
    use hasup_api::response::ActionResponse;
    use hasup_api::status::Status;
    use hasup_base::types::NodeMode;
    use http_body_util::BodyExt;
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;
    use tokio::sync::watch;

    use super::*;
    use crate::access::CallerOrigin;
    use crate::{ApiCredentials, fixture};

    const HA_STATE_PATH: &str = "/v1/server/ha/state";
    const HA_PRIORITY_PATH: &str = "/v1/server/ha/priority";
    const CLEAR_STATES_PATH: &str = "/v1/server/ha/states/clear";
    const CLEAR_NODE_STATE_PATH: &str = "/v1/server/ha/states/clear/node";

    #[test]
    fn parameter_is_read_from_query_form_or_json() {
        for (query, body) in [
            ("mode=MASTER", ""),
            ("", "mode=MASTER"),
            ("", "a=b&mode=MASTER\r\n"),
            ("", "{\"mode\":\"MASTER\"}"),
            ("mode=MASTER", "mode=AUTO"),
        ] {
            assert_eq!(required_parameter(query, body.as_bytes(), "mode").unwrap(), "MASTER", "{query} {body}");
        }
        assert_eq!(required_parameter("", b"{\"priority\": 7}", "priority").unwrap(), "7");
        for (query, body) in [("", &b""[..]), ("", b"{"), ("", b"{\"mode\":[]}"), ("", b"\xff"), ("Mode=AUTO", b"")] {
            assert_eq!(
                required_parameter(query, body, "mode").unwrap_err().code,
                ErrorCode::BadRequest,
                "{query} {body:?}"
            );
        }
    }

    #[tokio::test]
    async fn amp_changes_require_the_api_token_and_return_the_previous_value() {
        let (_published, status) = watch::channel(Arc::new(Status::starting("n1")));
        let (handle, mut queue) = NodeHandle::new(status, 8);
        let access = ApiCredentials::fixed(Some("all"), None);
        let (api, _folder) = fixture::api(handle, access).await;
        let service = TowerToHyperService::new(api.router().layer(Extension(CallerOrigin::Remote)));
        let asked = tokio::spawn(async move {
            let mut asked = Vec::new();
            while let Some(order) = queue.recv().await {
                asked.push(order.request);
                let _ = order.reply.send(Ok(ActionResponse::response("done")));
            }
            asked
        });
        let clear = |only: &[&str]| NodeRequest::TerminatedRemove {
            silent_for: DEFAULT_TERMINATED_THRESHOLD,
            only: only.iter().map(|name| (*name).to_owned()).collect(),
        };
        let rows = [
            (
                HA_STATE_PATH,
                "mode=HOT_STANDBY",
                "\"INITIALIZING\"",
                NodeRequest::ModeSet { mode: NodeMode::HotStandby },
            ),
            (
                HA_PRIORITY_PATH,
                "priority=5",
                "null",
                NodeRequest::NodesSet {
                    name: "n1".to_owned(),
                    priority: Some(5),
                    nofailover: None,
                    zone: None,
                    replica: None,
                },
            ),
            (CLEAR_STATES_PATH, "", "", clear(&[])),
            (CLEAR_NODE_STATE_PATH, "nodeId=n2", "", clear(&["n2"])),
        ];
        let call = async |path: &str, body: &str, token: &str| {
            let request = Request::post(path).header("Authorization", format!("Bearer {token}"));
            let answer = service.call(request.body(Body::from(body.to_owned())).unwrap()).await.unwrap();
            let code = answer.status();
            (code, String::from_utf8(answer.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap())
        };
        for (path, body, told, _) in &rows {
            assert_eq!(call(path, body, "wrong").await.0, StatusCode::UNAUTHORIZED, "{path}");
            assert_eq!(call(path, body, "all").await, (StatusCode::OK, (*told).to_owned()), "{path}");
        }
        for (path, body) in [
            (HA_STATE_PATH, "mode=LEADER"),
            (HA_STATE_PATH, ""),
            (HA_PRIORITY_PATH, "priority=-1"),
            (CLEAR_NODE_STATE_PATH, ""),
        ] {
            assert_eq!(call(path, body, "all").await.0, StatusCode::BAD_REQUEST, "{path} {body}");
        }
        drop((service, api));
        assert_eq!(asked.await.unwrap(), rows.map(|(.., request)| request));
    }
}
