//! Role endpoints for load balancers, compatible with those of Cloudify, AMP and Patroni.
//!
//! Only [`Role`](hasup_base::role::Role), read at response time, determines whether this node is active. A role that is
//! not renewed expires, so two nodes never both return 200.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Method, Response, StatusCode, header};
use axum::routing::{MethodFilter, MethodRouter, on};
use hasup_api::query::QueryParams;
use hasup_api::status::Status;
use hasup_base::config::Address;
use hasup_base::role::RoleState;
use hasup_base::sys::clock;
use hasup_base::types::BootTime;
use hasup_base::types::units::{parse_duration, parse_size_or_bytes};
use hasup_ha::state::NodeState;
use hasup_services::{ServiceState, ServiceStatus};
use serde_json::{Value, json};
use utoipa::PartialSchema;
use utoipa::openapi::path::{Operation, ParameterBuilder, ParameterIn};
use utoipa::openapi::{Content, HttpMethod, Object, Paths, Required, ResponseBuilder};

use super::Api;
use super::access::Access;
use super::openapi::BALANCER_TAG;
use super::retry_after::{has_no_active_node, retry_after};
use super::route_table::RouteTable;

/// Maximum age of the published status for `/liveness` to succeed. Equals the heartbeat interval of the node's checks.
const LIVENESS_MAX_STATUS_AGE: Duration = Duration::from_secs(15);
/// Maximum age of the active node's reported WAL position from which a non-streaming standby may compute its lag. This
/// plus the lease duration is longer than a failover.
const LAG_REPORT_MAX_AGE: Duration = Duration::from_secs(10);

/// A role endpoint that a load balancer can probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RoleEndpoint {
    /// Cloudify's `/api/v3.1/status`: 200 on the active node once its services have started, otherwise 400.
    Cloudify,
    /// AMP's `/v1/server/ha/state`.
    AmpState,
    /// AMP's `/v1/server/ha/states`.
    AmpStates,
    /// AMP's `/v1/server/ha/priority`.
    AmpPriority,
    /// Patroni's `/primary` and its aliases.
    Primary,
    /// Patroni's `/replica`.
    Replica,
    /// Patroni's `/synchronous`: a synchronous standby.
    Synchronous,
    /// Patroni's `/read-only-sync`: a synchronous standby or the active node.
    ReadOnlySynchronous,
    /// Patroni's `/asynchronous`: a standby that is not synchronous.
    Asynchronous,
    /// Patroni's `/read-only`.
    ReadOnly,
    /// Patroni's `/standby-leader`: the receiver of a site that follows another.
    StandbyLeader,
    /// Patroni's `/health`: PostgreSQL is running.
    Health,
    /// Patroni's `/liveness`: hasup is running.
    Liveness,
    /// Patroni's `/readiness`: this node can serve clients.
    Readiness,
}

/// Maps each URL path to its role endpoint.
const ROLE_ENDPOINT_PATHS: &[(&str, RoleEndpoint)] = &[
    ("/api/v3.1/status", RoleEndpoint::Cloudify),
    ("/v1/server/ha/state", RoleEndpoint::AmpState),
    ("/v1/server/ha/states", RoleEndpoint::AmpStates),
    ("/v1/server/ha/priority", RoleEndpoint::AmpPriority),
    ("/", RoleEndpoint::Primary),
    ("/primary", RoleEndpoint::Primary),
    ("/leader", RoleEndpoint::Primary),
    ("/master", RoleEndpoint::Primary),
    ("/read-write", RoleEndpoint::Primary),
    ("/replica", RoleEndpoint::Replica),
    ("/synchronous", RoleEndpoint::Synchronous),
    ("/sync", RoleEndpoint::Synchronous),
    // hasup always uses quorum commit, so quorum standbys and synchronous standbys are the same.
    ("/quorum", RoleEndpoint::Synchronous),
    ("/read-only-sync", RoleEndpoint::ReadOnlySynchronous),
    ("/read-only-synchronous", RoleEndpoint::ReadOnlySynchronous),
    ("/read-only-quorum", RoleEndpoint::ReadOnlySynchronous),
    ("/asynchronous", RoleEndpoint::Asynchronous),
    ("/async", RoleEndpoint::Asynchronous),
    ("/read-only", RoleEndpoint::ReadOnly),
    ("/standby-leader", RoleEndpoint::StandbyLeader),
    ("/standby_leader", RoleEndpoint::StandbyLeader),
    ("/health", RoleEndpoint::Health),
    ("/liveness", RoleEndpoint::Liveness),
    ("/readiness", RoleEndpoint::Readiness),
];

impl RoleEndpoint {
    /// Returns whether clients of this endpoint need the response body, not just the status code.
    fn needs_body(self) -> bool {
        matches!(self, Self::Cloudify | Self::AmpState | Self::AmpStates | Self::AmpPriority)
    }

    /// Returns whether clients use this endpoint to find the active node.
    fn locates_active_node(self) -> bool {
        matches!(self, Self::Cloudify | Self::AmpState | Self::AmpStates | Self::Primary)
    }

    /// Returns the endpoint's summary in the OpenAPI description.
    fn summary(self) -> &'static str {
        match self {
            Self::Cloudify => "Succeeds on the active node once its services have started.",
            Self::AmpState => "Returns AMP's name for the node's state.",
            Self::AmpStates => "Returns the states of all nodes in AMP's format.",
            Self::AmpPriority => "Returns the node's priority.",
            Self::Primary => "Succeeds on the active node.",
            Self::Replica => "Succeeds on a standby that serves reads.",
            Self::Synchronous => "Succeeds on a synchronous standby.",
            Self::ReadOnlySynchronous => "Succeeds on a synchronous standby and on the active node.",
            Self::Asynchronous => "Succeeds on a standby that is not synchronous.",
            Self::ReadOnly => "Succeeds on any node that serves reads.",
            Self::StandbyLeader => "Succeeds on the receiver of a site that follows another.",
            Self::Health => "Succeeds if PostgreSQL accepts connections.",
            Self::Liveness => "Succeeds if hasup's control loop is running.",
            Self::Readiness => "Succeeds on the active node and on a streaming standby.",
        }
    }

    /// Describes the endpoint at `path` for OpenAPI.
    fn describe(self, path: &str) -> Operation {
        let schema = match self {
            Self::AmpState => String::schema(),
            Self::AmpPriority => Option::<u32>::schema(),
            _ => Object::new().into(),
        };
        let response = |text: &str| {
            ResponseBuilder::new().description(text).content("application/json", Content::new(Some(schema.clone())))
        };
        let parameter = |name: &str, text: &str| {
            let parameter = ParameterBuilder::new().name(name).parameter_in(ParameterIn::Query);
            parameter.required(Required::False).description(Some(text)).schema(Some(String::schema()))
        };
        // Code generators do not tell this id from that of `/standby_leader`.
        let suffix = if path == "/standby-leader" { "_alias" } else { "" };
        let mut operation = Operation::builder()
            .operation_id(Some(format!("probe{}{suffix}", path.replace('/', "_"))))
            .tag(BALANCER_TAG)
            .summary(Some(self.summary()))
            .description(Some("`HEAD` and `OPTIONS` return the same status without a body."))
            .parameter(parameter("minority", "With `active`, a node that accepts minority writes counts as active."))
            .response("200", response("The request succeeded."));
        if matches!(self, Self::Replica | Self::Asynchronous | Self::ReadOnly) {
            operation = operation.parameter(parameter(
                "lag",
                "The maximum lag of a standby, as a size such as `16MB` or a time such as `5s`.",
            ));
        }
        match self {
            Self::AmpState | Self::AmpStates | Self::AmpPriority => operation,
            Self::Cloudify => operation
                .response("400", response("The node is not active, or its services have not started."))
                .response("401", response("Basic authentication is configured, and the credentials do not match.")),
            _ => operation.response("503", response("The condition does not hold on this node.")),
        }
        .build()
    }
}

pub(super) fn register(table: &mut RouteTable) {
    for (path, endpoint) in ROLE_ENDPOINT_PATHS {
        let mut paths = Paths::new();
        paths.add_path_operation(path, vec![HttpMethod::Get], endpoint.describe(path));
        table.add_plain((Vec::new(), paths, handlers(*endpoint, false))).allow(Access::Open);
    }
}

/// Returns the router for the plaintext listener, on which a response has a body only if clients need it.
pub(super) fn plaintext_router() -> Router<Api> {
    let add =
        |router: Router<Api>, (path, endpoint): &(&str, RoleEndpoint)| router.route(path, handlers(*endpoint, true));
    ROLE_ENDPOINT_PATHS.iter().fold(Router::new(), add)
}

fn handlers(endpoint: RoleEndpoint, is_plaintext: bool) -> MethodRouter<Api> {
    let handler = move |State(api): State<Api>, method: Method, headers: HeaderMap, query: QueryParams| async move {
        let has_body = method == Method::GET && (!is_plaintext || endpoint.needs_body());
        // Never request a password over plaintext.
        if !is_plaintext && endpoint == RoleEndpoint::Cloudify && !api.access.is_balancer_authorized(&headers) {
            return json_response(StatusCode::UNAUTHORIZED, &json!({"status": "unauthenticated"}), has_body);
        }
        // Read the role before the clock, so that its expiry is never compared with a time from before it was
        // granted.
        let (role, status) = (api.role.current(), api.handle.status());
        let now = clock::boot_now();
        let status = status.with_staleness_at(now);
        let is_active = is_active(&role, &status, &query, now);
        let (code, body) = answer(endpoint, &query, &status, is_active, api.handle.data_age(now), now);
        let mut response = json_response(code, &body, has_body);
        if endpoint.locates_active_node() && !is_active && has_no_active_node(&status) {
            response.headers_mut().insert(header::RETRY_AFTER, retry_after(&status));
        }
        response
    };
    on(MethodFilter::GET.or(MethodFilter::HEAD).or(MethodFilter::OPTIONS), handler)
}

/// Returns whether the load balancer should treat this node as active.
///
/// A node that accepts minority writes counts only if the query has `minority=active`: another node may be active, and
/// a balancer that reaches both would spread writes over two databases.
fn is_active(role: &RoleState, status: &Status, query: &QueryParams, now: BootTime) -> bool {
    let takes_writes =
        status.cluster.no_database || status.postgres.is_accepting && status.postgres.is_in_recovery == Some(false);
    let takes_alone = query.get("minority") == Some("active") && takes_writes && role.accepts_minority_writes_at(now);
    role.is_active_at(now) && !status.postgres.rejects_clients || takes_alone
}

/// Returns whether all services that the active node's clients need have started.
fn are_services_ready(status: &Status) -> bool {
    let is_to_come = |service: &ServiceStatus| matches!(service.state, ServiceState::Waiting | ServiceState::Starting);
    match status.state {
        NodeState::ActiveMinority => !status.services.iter().any(is_to_come),
        _ => status.services_ready,
    }
}

fn json_response(code: StatusCode, body: &Value, has_body: bool) -> Response<Body> {
    let body = if has_body { Body::from(body.to_string()) } else { Body::empty() };
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    headers.insert(header::CACHE_CONTROL, header::HeaderValue::from_static("no-store"));
    if code == StatusCode::UNAUTHORIZED {
        headers.insert(header::WWW_AUTHENTICATE, header::HeaderValue::from_static("Basic realm=\"hasup\""));
    }
    response
}

/// Computes the status code and body of a role endpoint from the node's last published status. Performs no I/O.
fn answer(
    question: RoleEndpoint,
    query: &QueryParams,
    status: &Status,
    is_active: bool,
    data_age: Option<Duration>,
    now: BootTime,
) -> (StatusCode, Value) {
    let lag = LagLimit::of(query);
    let is_within_limit = lag.is_met(status, data_age);
    let reads_as_standby = serves_as_standby(status);
    let or_503 = |is_so: bool| {
        let code = if is_so { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (code, patroni_body(status, is_active))
    };
    match question {
        // Admit clients only once the services that they need have started.
        RoleEndpoint::Cloudify if is_active && are_services_ready(status) => (StatusCode::OK, json!({"status": "OK"})),
        RoleEndpoint::Cloudify => (StatusCode::BAD_REQUEST, json!({"status": "Fail", "active": status.active})),
        RoleEndpoint::AmpState => (StatusCode::OK, json!(own_amp_state(status, is_active))),
        RoleEndpoint::AmpPriority => (StatusCode::OK, json!(status.node(&status.me).map(|node| node.priority))),
        RoleEndpoint::AmpStates => (StatusCode::OK, amp_states(status, is_active)),
        RoleEndpoint::Primary => or_503(is_active),
        RoleEndpoint::Replica => or_503(!is_active && reads_as_standby && is_within_limit),
        RoleEndpoint::Synchronous => or_503(!is_active && reads_as_standby && is_synchronous_standby(status)),
        RoleEndpoint::ReadOnlySynchronous => or_503(is_active || reads_as_standby && is_synchronous_standby(status)),
        RoleEndpoint::StandbyLeader => or_503(reads_as_standby && is_following_receiver(status)),
        RoleEndpoint::Asynchronous => {
            or_503(!is_active && reads_as_standby && !is_synchronous_standby(status) && is_within_limit)
        }
        RoleEndpoint::ReadOnly => {
            let can_read = status.postgres.is_accepting && !has_read_obstacle(status);
            let reads_cut_off = status.state == NodeState::Minority && can_read && status.not_a_member.is_none();
            // A lag in bytes is unknown without the other nodes, whereas the age of the data is not.
            let is_too_old = matches!(lag, LagLimit::Time(_)) && !is_within_limit;
            let writes_alone = is_active && status.state == NodeState::ActiveMinority;
            let reads_alone = (reads_cut_off || writes_alone) && !is_too_old;
            or_503(is_active && !writes_alone || reads_alone || reads_as_standby && is_within_limit)
        }
        RoleEndpoint::Health if status.cluster.no_database => or_503(is_running_without_database(status)),
        RoleEndpoint::Readiness if status.cluster.no_database => or_503(is_active || reads_as_standby),
        RoleEndpoint::Health => or_503(status.postgres.is_running && status.postgres.is_accepting),
        RoleEndpoint::Liveness => or_503(now.since(status.published_at) < LIVENESS_MAX_STATUS_AGE),
        RoleEndpoint::Readiness => or_503(is_active || reads_as_standby && status.postgres.is_streaming),
    }
}

/// Returns whether this node is a streaming member of the synchronous standby set.
fn is_synchronous_standby(status: &Status) -> bool {
    status.postgres.is_streaming && status.node(&status.me).is_some_and(|node| node.is_waited_for)
}

fn is_following_receiver(status: &Status) -> bool {
    status.following_site().is_some() && status.receiver() == Some(&status.me)
}

fn serves_as_standby(status: &Status) -> bool {
    let postgres = &status.postgres;
    matches!(status.state, NodeState::Standby | NodeState::Paused)
        // With a stale status, the reported lag would be stale too.
        && status.stale_ms.is_none()
        && !has_read_obstacle(status)
        && (status.cluster.no_database || postgres.is_accepting && postgres.is_in_recovery == Some(true))
}

fn has_read_obstacle(status: &Status) -> bool {
    status.postgres.has_read_obstacle || status.node(&status.me).is_some_and(|node| node.capabilities().is_delayed())
}

/// Returns whether a node without a database is a working member of its cluster.
fn is_running_without_database(status: &Status) -> bool {
    status.stale_ms.is_none() && !matches!(status.state, NodeState::Empty | NodeState::Failed)
}

/// The parameter `lag` of a role endpoint.
#[derive(Debug, Clone, Copy)]
enum LagLimit {
    Absent,
    Bytes(u64),
    Time(Duration),
    Invalid,
}

impl LagLimit {
    /// Parses a size as Patroni does, or else a time. So `5m` is a size, and `5min` a time.
    fn of(query: &QueryParams) -> Self {
        let Some(text) = query.get("lag") else { return Self::Absent };
        parse_size_or_bytes(text)
            .map(Self::Bytes)
            .or_else(|_| parse_duration(text).map(Self::Time))
            .unwrap_or(Self::Invalid)
    }

    fn is_met(self, status: &Status, data_age: Option<Duration>) -> bool {
        match self {
            Self::Absent => true,
            Self::Bytes(limit) => is_lag_within_bytes(status, limit),
            Self::Time(limit) => data_age.is_some_and(|age| age <= limit),
            Self::Invalid => false,
        }
    }
}

fn is_lag_within_bytes(status: &Status, limit: u64) -> bool {
    let active = status.assigned_node();
    // A standby that is partitioned only from the active node would otherwise compare itself with an outdated position.
    let told_within = LAG_REPORT_MAX_AGE + Duration::from_millis(status.cluster.lease_ms);
    let is_told = status.postgres.is_streaming
        || active.and_then(|node| node.heard_ms_ago).is_none_or(|ago| Duration::from_millis(ago) <= told_within);
    // WAL that is received but not yet replayed also counts as lag for readers.
    let (end, shown) = (status.postgres.lsn, status.postgres.replayed_lsn);
    let unread = end.zip(shown).map_or(0, |(end, shown)| end.0.saturating_sub(shown.0));
    let lag = status.node(&status.me).and_then(|node| node.lag_bytes);
    // The nodes' lag is measured against the receiver, which is itself behind the other site.
    let of_site = status.following_site().map_or(Some(0), |site| site.lag_bytes);
    is_told
        && lag.zip(of_site).is_some_and(|(lag, of_site)| lag.saturating_add(unread).saturating_add(of_site) <= limit)
}

/// Returns AMP's name for the state of the node that published `status`.
pub(super) fn own_amp_state(status: &Status, is_active: bool) -> &'static str {
    let is_backup = status.node(&status.me).is_some_and(|node| node.nofailover);
    amp_state(status.state, is_active, serves_as_standby(status), is_backup)
}

fn amp_state(state: NodeState, is_active: bool, reads_as_standby: bool, is_backup: bool) -> &'static str {
    match state {
        _ if is_active => "MASTER",
        NodeState::Empty | NodeState::Joining => "INITIALIZING",
        NodeState::Failed => "FAILED",
        _ if reads_as_standby && is_backup => "HOT_BACKUP",
        _ if reads_as_standby => "HOT_STANDBY",
        NodeState::Standby
        | NodeState::Promoting
        | NodeState::Active
        | NodeState::Demoting
        | NodeState::Rejoining
        | NodeState::Minority
        | NodeState::ActiveMinority
        | NodeState::Fenced
        | NodeState::Witness
        | NodeState::Paused => "STANDBY",
    }
}

fn amp_states(status: &Status, is_active: bool) -> Value {
    let wall_ms = u64::try_from(clock::wall_now().as_millis()).unwrap_or(u64::MAX);
    let nodes: serde_json::Map<_, _> = status
        .nodes
        .iter()
        .map(|node| {
            let is_me = node.name == status.me;
            let word = if is_me {
                own_amp_state(status, is_active)
            } else if let Some(state) = node.state.filter(|_| node.is_reachable) {
                let is_master = state == NodeState::Active && status.active.as_ref() == Some(&node.name);
                amp_state(
                    state,
                    is_master,
                    state == NodeState::Standby,
                    node.nofailover || node.capabilities().is_replica(),
                )
            } else {
                "FAILED"
            };
            let heard = node.heard_ms_ago.map(|age| wall_ms.saturating_sub(age));
            let remote = if is_me { Some(wall_ms) } else { heard };
            let body = json!({
                "nodeId": node.name,
                "nodeUri": format!("{}://{}/", url_scheme(&node.api_address), node.api_address),
                "status": word,
                "priority": node.priority,
                "localTimestamp": remote,
                "remoteTimestamp": remote,
            });
            (node.name.clone(), body)
        })
        .collect();
    json!({"planeId": status.cluster.id, "ownId": status.me, "masterId": status.active, "nodes": nodes, "links": {}})
}

/// Returns the URL scheme of an API address: `http` on loopback, otherwise `https`.
fn url_scheme(address: &str) -> &'static str {
    let is_loopback = Address::parse(address, 7401).is_ok_and(|address| address.host.is_loopback());
    if is_loopback { "http" } else { "https" }
}

fn patroni_body(status: &Status, is_active: bool) -> Value {
    let postgres = &status.postgres;
    if status.cluster.no_database {
        return json!({
        "state": if is_running_without_database(status) { "running" } else { "stopped" },
        "role": if is_active { "primary" } else { "replica" },
        "patroni": {"version": status.versions.hasup, "scope": status.cluster.name, "name": status.me},
        });
    }
    json!({
        "state": if postgres.is_running { "running" } else { "stopped" },
        "role": if is_active { "primary" } else { "replica" },
        "server_version": postgres.server_version,
        "timeline": postgres.timeline,
        "database_system_identifier": postgres.system_identifier.map(|id| id.to_string()),
        "patroni": {"version": status.versions.hasup, "scope": status.cluster.name, "name": status.me},
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use axum::http::Request;
    use hasup_api::handle::NodeHandle;
    use hasup_api::site::{SiteRole, SiteStatus, example_site};
    use hasup_api::status::{NodeStatus, RaftRole};
    use hasup_base::role::RoleKind;
    use hasup_base::types::NodeId;
    use hasup_ha::record::MemberKind;
    use http_body_util::BodyExt;
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;
    use tokio::sync::watch;

    use super::*;
    use crate::{ApiCredentials, fixture};

    /// Returns the status of a node in `state` whose PostgreSQL behaves as expected for that state.
    fn status_in_state(state: NodeState) -> Status {
        let mut status = Status::starting("n1");
        status.state = state;
        status.published_at = BootTime::from_millis(1000);
        let runs = !matches!(state, NodeState::Empty | NodeState::Joining | NodeState::Witness | NodeState::Failed);
        status.postgres.is_running = runs;
        status.postgres.is_accepting = runs;
        status.postgres.is_in_recovery =
            runs.then_some(!matches!(state, NodeState::Active | NodeState::ActiveMinority));
        status.postgres.is_streaming = state == NodeState::Standby;
        status
    }

    /// Computes an endpoint's response for a node whose active role, if it has one, expires at 2000 ms.
    fn answer(question: RoleEndpoint, query: &QueryParams, status: &Status, now: BootTime) -> (StatusCode, Value) {
        let standing = match status.state {
            NodeState::Active => RoleKind::Active,
            NodeState::ActiveMinority => RoleKind::MinorityWrites,
            _ => RoleKind::Standby,
        };
        let role = RoleState { kind: standing, until: BootTime::from_millis(2000), ..RoleState::default() };
        super::answer(question, query, status, is_active(&role, status, query, now), None, now)
    }

    #[test]
    fn receiver_is_a_replica_whose_lag_includes_that_of_its_site() {
        let mut status = status_in_state(NodeState::Standby);
        status.active = None;
        status.site = Some(SiteStatus { lag_bytes: Some(1 << 30), ..example_site(SiteRole::Following) });
        status.nodes = vec![NodeStatus { lag_bytes: Some(0), ..member(1, "", None) }];
        let succeeds = |endpoint| answer(endpoint, &QueryParams::default(), &status, BootTime(0)).0 == StatusCode::OK;

        assert!(succeeds(RoleEndpoint::StandbyLeader) && succeeds(RoleEndpoint::Replica));
        assert!(!succeeds(RoleEndpoint::Primary) && !succeeds(RoleEndpoint::Cloudify));
        assert!(!is_lag_within_bytes(&status, 1 << 29) && is_lag_within_bytes(&status, 1 << 31));
    }

    #[test]
    fn role_endpoints_return_expected_codes_in_every_node_state() {
        let now = BootTime::from_millis(1500);
        let mut table = String::new();
        for state in NodeState::ALL {
            let status = status_in_state(state);
            let answer = |question| answer(question, &QueryParams::default(), &status, now);
            let code = |question| answer(question).0.as_u16();
            let (_, amp) = answer(RoleEndpoint::AmpState);
            let columns = [
                RoleEndpoint::Cloudify,
                RoleEndpoint::Primary,
                RoleEndpoint::Replica,
                RoleEndpoint::ReadOnly,
                RoleEndpoint::Health,
                RoleEndpoint::Liveness,
                RoleEndpoint::Readiness,
            ];
            let codes: Vec<_> = columns.map(|question| code(question).to_string()).into();
            table += &format!("{state:<15} {} {amp}\n", codes.join(" "));
        }
        let expected = "\
empty           400 503 503 503 503 200 503 \"INITIALIZING\"
joining         400 503 503 503 503 200 503 \"INITIALIZING\"
standby         400 503 200 200 200 200 200 \"HOT_STANDBY\"
promoting       400 503 503 503 200 200 503 \"STANDBY\"
active          200 200 503 200 200 200 200 \"MASTER\"
demoting        400 503 503 503 200 200 503 \"STANDBY\"
rejoining       400 503 503 503 200 200 503 \"STANDBY\"
minority        400 503 503 200 200 200 503 \"STANDBY\"
active_minority 400 503 503 503 200 200 503 \"STANDBY\"
fenced          400 503 503 503 200 200 503 \"STANDBY\"
witness         400 503 503 503 503 200 503 \"STANDBY\"
paused          400 503 200 200 200 200 503 \"HOT_STANDBY\"
failed          400 503 503 503 503 200 503 \"FAILED\"
";
        assert_eq!(table, expected);
    }

    #[test]
    fn minority_writer_counts_as_active_only_if_the_query_opts_in() {
        let mut status = status_in_state(NodeState::ActiveMinority);
        let codes = |status: &Status, query: &str, ms| {
            let questions =
                [RoleEndpoint::Cloudify, RoleEndpoint::Primary, RoleEndpoint::ReadOnly, RoleEndpoint::Replica];
            questions.map(|question| {
                answer(question, &QueryParams::parse(query), status, BootTime::from_millis(ms)).0.as_u16()
            })
        };
        assert_eq!(codes(&status, "minority=active", 1999), [200, 200, 200, 503]);
        for query in ["", "minority", "minority=read_only"] {
            assert_eq!(codes(&status, query, 1999), [400, 503, 503, 503], "{query}");
        }
        assert_eq!(codes(&status, "minority=active", 2000), [400, 503, 503, 503], "its time is over");
        assert_eq!(codes(&status_in_state(NodeState::Minority), "minority=active", 1999), [400, 503, 200, 503]);
        status.postgres.is_in_recovery = Some(true);
        assert_eq!(codes(&status, "minority=active", 1999), [400, 503, 503, 503], "PostgreSQL is still in recovery");
    }

    #[tokio::test]
    async fn plaintext_listener_serves_only_role_endpoints_with_minimal_bodies() {
        let (_published, status) = watch::channel(Arc::new(status_in_state(NodeState::Standby)));
        let (handle, _queue) = NodeHandle::new(status, 1);
        let (api, _folder) = fixture::api(handle, ApiCredentials::fixed(None, None)).await;
        let service = TowerToHyperService::new(api.balancer_router());
        for (path, code, told) in [
            ("/primary", 503, ""),
            ("/health", 200, ""),
            ("/standby-leader", 503, ""),
            ("/api/v3.1/status", 400, r#"{"active":null,"status":"Fail"}"#),
            ("/v1/server/ha/state", 200, r#""STANDBY""#),
            ("/v1/server/ha/states", 200, r#"{"links":{},"masterId":null,"nodes":{},"ownId":"n1","planeId":""}"#),
            ("/v1/status", 404, ""),
            ("/v1/health", 404, ""),
            ("/v1/ca", 404, ""),
            ("/v1/kv/a", 404, ""),
            ("/metrics", 404, ""),
        ] {
            let request = Request::builder().uri(path).body(Body::empty()).unwrap();
            let answer = service.call(request).await.unwrap();
            assert_eq!(answer.status().as_u16(), code, "{path}");
            assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), told, "{path}");
        }
    }

    #[tokio::test]
    async fn active_node_endpoints_send_retry_after_while_no_node_is_active() {
        let mut standby = status_in_state(NodeState::Standby);
        standby.cluster.lease_ms = 2000;
        standby.active = Some("n2".to_owned());
        standby.nodes = vec![member(1, "10.0.0.1:7401", Some(0)), member(2, "10.0.0.2:7401", Some(0))];
        let (published, status) = watch::channel(Arc::new(standby.clone()));
        let (handle, _queue) = NodeHandle::new(status, 1);
        let (api, _folder) = fixture::api(handle, ApiCredentials::fixed(None, None)).await;
        for service in [api.balancer_router(), api.router()].map(TowerToHyperService::new) {
            for (state, told) in
                [(Some(NodeState::Active), None), (Some(NodeState::Promoting), Some("3")), (None, Some("3"))]
            {
                standby.nodes[1].state = state;
                published.send_replace(Arc::new(standby.clone()));
                for (method, path, told) in [
                    ("GET", "/primary", told),
                    ("HEAD", "/", told),
                    ("GET", "/api/v3.1/status", told),
                    ("OPTIONS", "/api/v3.1/status", told),
                    ("GET", "/v1/server/ha/state", told),
                    ("GET", "/replica", None),
                    ("GET", "/standby-leader", None),
                ] {
                    let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
                    let answer = service.call(request).await.unwrap();
                    let wait = answer.headers().get(header::RETRY_AFTER).map(|value| value.to_str().unwrap());
                    assert_eq!(wait, told, "{method} {path} while n2 is {state:?}");
                }
            }
        }
    }

    #[tokio::test]
    async fn node_in_minority_adds_header_to_every_response() {
        let (published, status) = watch::channel(Arc::new(status_in_state(NodeState::Standby)));
        let (handle, _queue) = NodeHandle::new(status, 1);
        let (api, _folder) = fixture::api(handle, ApiCredentials::fixed(None, None)).await;
        for (state, expected) in [
            (NodeState::Standby, None),
            (NodeState::Minority, Some("read_only")),
            (NodeState::ActiveMinority, Some("active")),
        ] {
            published.send_replace(Arc::new(status_in_state(state)));
            for (service, paths) in
                [(api.balancer_router(), ["/primary", "/"]), (api.router(), ["/v1/health", "/v1/nothing"])]
            {
                let service = TowerToHyperService::new(service);
                for path in paths {
                    let request = Request::builder().uri(path).body(Body::empty()).unwrap();
                    let answer = service.call(request).await.unwrap();
                    let said = answer.headers().get("hasup-minority").map(|value| value.to_str().unwrap());
                    assert_eq!(said, expected, "{path} {state}");
                }
            }
        }
    }

    fn member(id: u64, api_address: &str, heard_ms_ago: Option<u64>) -> NodeStatus {
        NodeStatus {
            id: NodeId(id),
            name: format!("n{id}"),
            address: String::new(),
            api_address: api_address.to_owned(),
            postgres_address: String::new(),
            kind: MemberKind::Data,
            state: Some(NodeState::Standby),
            is_reachable: true,
            heard_ms_ago,
            raft: RaftRole::Follower,
            is_spare: false,
            is_waited_for: true,
            priority: 100,
            nofailover: false,
            timeline: None,
            lsn: None,
            lag_bytes: None,
            replay_lag_bytes: None,
            kept_log_bytes: None,
            version: String::new(),
            checks: BTreeMap::new(),
            troubles: Vec::new(),
            postgres_failure: None,
            obstacles: None,
            held_back_on: None,
            zone: None,
            streams_from: None,
            delay: None,
        }
    }

    #[test]
    fn synchronous_endpoints_follow_the_synchronous_standby_set() {
        let codes = |status: &Status| {
            let code =
                |question| answer(question, &QueryParams::default(), status, BootTime::from_millis(1500)).0.as_u16();
            [
                RoleEndpoint::Synchronous,
                RoleEndpoint::ReadOnlySynchronous,
                RoleEndpoint::Asynchronous,
                RoleEndpoint::StandbyLeader,
            ]
            .map(code)
        };
        let mut status = status_in_state(NodeState::Standby);
        status.nodes = vec![member(1, "10.0.0.1:7401", Some(0))];
        assert_eq!(codes(&status), [200, 200, 503, 503]);
        status.nodes[0].is_waited_for = false;
        assert_eq!(codes(&status), [503, 503, 200, 503]);
        assert_eq!(codes(&status_in_state(NodeState::Active)), [503, 200, 503, 503]);
    }

    #[test]
    fn amp_states_lists_every_node_in_amp_format() {
        let mut status = status_in_state(NodeState::Active);
        status.active = Some("n1".to_owned());
        status.nodes = vec![member(1, "10.0.0.1:7401", Some(0)), member(2, "127.0.0.1:7401", Some(400))];
        let (code, told) =
            answer(RoleEndpoint::AmpStates, &QueryParams::default(), &status, BootTime::from_millis(1500));
        let own = told["nodes"]["n1"]["localTimestamp"].as_u64().unwrap();
        let expected = json!({
            "planeId": "",
            "ownId": "n1",
            "masterId": "n1",
            "nodes": {
                "n1": {
                    "nodeId": "n1", "nodeUri": "https://10.0.0.1:7401/", "status": "MASTER", "priority": 100,
                    "localTimestamp": own, "remoteTimestamp": own,
                },
                "n2": {
                    "nodeId": "n2", "nodeUri": "http://127.0.0.1:7401/", "status": "HOT_STANDBY", "priority": 100,
                    "localTimestamp": own - 400, "remoteTimestamp": own - 400,
                },
            },
            "links": {},
        });
        assert_eq!((code, told), (StatusCode::OK, expected));
        status.nodes[1].nofailover = true;
        assert_eq!(amp_states(&status, true)["nodes"]["n2"]["status"], "HOT_BACKUP");
    }

    #[test]
    fn expired_role_is_not_reported_as_active() {
        let status = status_in_state(NodeState::Active);
        for question in [RoleEndpoint::Cloudify, RoleEndpoint::Primary, RoleEndpoint::ReadOnly, RoleEndpoint::Readiness]
        {
            let at = |ms| answer(question, &QueryParams::default(), &status, BootTime::from_millis(ms)).0;
            assert_eq!(at(1999), StatusCode::OK, "{question:?}");
            assert_ne!(at(2000), StatusCode::OK, "{question:?}");
        }
        let late = answer(RoleEndpoint::Liveness, &QueryParams::default(), &status, BootTime::from_millis(16_000)).0;
        assert_eq!(late, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(amp_states(&status, false)["ownId"], "n1");
    }

    #[test]
    fn replica_with_unknown_lag_fails_any_lag_limit() {
        let status = status_in_state(NodeState::Standby);
        for lag in ["1MB", "10", "1h", "x", "9999999999999GB"] {
            let code =
                answer(RoleEndpoint::Replica, &QueryParams::parse(&format!("lag={lag}")), &status, BootTime(0)).0;
            assert_eq!(code, StatusCode::SERVICE_UNAVAILABLE, "the lag is unknown, so lag={lag} must fail");
        }
    }

    #[test]
    fn lag_in_time_is_compared_with_the_age_of_the_data() {
        let status = status_in_state(NodeState::Standby);
        let code = |lag: &str| {
            let query = QueryParams::parse(&format!("lag={lag}"));
            super::answer(RoleEndpoint::Replica, &query, &status, false, Some(Duration::from_secs(2)), BootTime(0)).0
        };

        for lag in ["2s", "2500ms", "2+s", "5min"] {
            assert_eq!(code(lag), StatusCode::OK, "{lag}");
        }
        for lag in ["1999ms", "0s", "5m", "5", "-5s", ""] {
            assert_eq!(code(lag), StatusCode::SERVICE_UNAVAILABLE, "{lag}");
        }
    }
}
