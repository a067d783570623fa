//! The handlers of `hasup pool enable`, `disable` and `status`.

use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::pool::{DEFAULT_POOL_PORT, NodePoolStatus, PoolEnableBody, PoolRequest, PoolState, PoolStatus};
use hasup_api::response::{ActionResponse, ApiResponse};
use hasup_ha::record::{EventKind, Member};
use hasup_pool::program::may_start_elsewhere;
use hasup_store::tables::releases::all_members_run_at_least;
use tokio::time::{Instant, sleep};

use super::peer::{self, PoolPeerRequest, Readiness};
use super::provision::{SHARE_TIMEOUT, share_access_hash};
use super::records::{PoolReports, PoolSettings};
use super::supervisor::FRESH_STATUS_TIMEOUT;
use super::{ConnectionPool, build_status};
use crate::node::cluster::errors::{ApiResult, refusal_error};

/// Timeout for a node to check that it could run a pool.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for all pools to start or stop. The active node first visits every database.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The largest size that an operator may choose.
const SIZE_MAX: u32 = 10_000;

pub(crate) async fn handle(pool: &ConnectionPool, request: PoolRequest) -> ApiResult {
    if !pool.cluster.local_node.has_database {
        return Err(refusal_error("This cluster runs no PostgreSQL, so it has no connection pool"));
    }
    match request {
        PoolRequest::Status => Ok(ApiResponse::Pool(query_status(pool).await)),
        PoolRequest::Enable(body) => enable(pool, body).await,
        PoolRequest::Disable => disable(pool).await,
    }
}

async fn enable(pool: &ConnectionPool, body: PoolEnableBody) -> ApiResult {
    let settings =
        PoolSettings { port: body.port.unwrap_or(DEFAULT_POOL_PORT), size: body.size, is_forced: body.force };
    if settings.port < 1024 || settings.size.is_some_and(|size| !(1..=SIZE_MAX).contains(&size)) {
        let text = format!("The port must be at least 1024, and the size from 1 to {SIZE_MAX}. Nothing was changed");
        return Err(ApiError::new(ErrorCode::BadRequest, text));
    }
    pool.cluster.store.read().await?;
    let state = pool.cluster.store.state();
    if !all_members_run_at_least(&state, [0, 15, 0]) {
        return Err(refusal_error(
            "The pool needs hasup 0.15.0 on every node. Nothing was changed. Upgrade them first",
        ));
    }
    let checks = join_all(state.members.values().map(|member| check(pool, member, settings.port))).await;
    let (mut ready, mut problems, mut outdated) = (Vec::new(), Vec::new(), Vec::new());
    for (member, checked) in state.members.values().zip(checks) {
        match checked {
            Ok(readiness) => {
                if !readiness.version.supports_prepared_statements() {
                    outdated.push(member.name.to_string());
                }
                ready.push(readiness);
            }
            // That node starts its pool when it returns, or warns that it cannot.
            Err(error) if error.code == ErrorCode::Unreachable => {}
            Err(error) => problems.push(format!("{}: {}", member.name, error.message)),
        }
    }
    if !problems.is_empty() {
        return Err(refusal_error(format!("The pool cannot run. Nothing was changed.\n{}", problems.join("\n"))));
    }
    let Some(capacity) = ready.iter().find_map(|readiness| readiness.capacity) else {
        let text = "No active node responded. Nothing was changed. Try again once `hasup status` shows one";
        return Err(ApiError::new(ErrorCode::Unavailable, text));
    };
    if let Some(misfit) = settings.describe_misfit(capacity, &state) {
        return Err(refusal_error(format!("Nothing was changed: the pools {misfit}")));
    }
    let facts = vec![format!("port {}", settings.port)];
    let event = pool.cluster.setting_change_event(EventKind::OptionsChanged, facts, "the pool is enabled".to_owned());
    pool.cluster.update_record(|_| Ok(Some(settings.clone())), event).await?;
    tracing::info!(port = settings.port, "the pool was enabled");

    let nodes = wait_for_all(pool, PoolState::is_working).await;
    let is_late = |node: &&NodePoolStatus| !node.state.is_working() && node.state != PoolState::Unreachable;
    if let Some(node) = nodes.iter().find(is_late) {
        let why = node.problem.as_deref().unwrap_or("it is still starting");
        let text = format!(
            "The pool is enabled, but does not work on {} yet: {why}. hasup keeps trying. See `hasup pool status`",
            node.name
        );
        return Err(ApiError::new(ErrorCode::Unknown, text));
    }
    if let Some(problem) = PoolReports::of(&pool.cluster.store.state()).database_problem {
        return Err(ApiError::new(ErrorCode::Unknown, format!("The pool is enabled, but {problem}")));
    }
    let mut text = format!(
        "The pool runs on port {}, with {} connections per database and node. `hasup dsn --pool` prints its connection \
         string.\nSessions that use temporary tables, held cursors, advisory locks or LISTEN need `hasup dsn --local`.",
        settings.port,
        settings.effective_size(capacity, &state)
    );
    if !outdated.is_empty() {
        text += &format!(
            "\nDrivers must turn prepared statements off: PgBouncer is older than 1.21 on {}.",
            outdated.join(", ")
        );
    }
    text.extend(unreachable_notes(&nodes, "starts"));
    Ok(ActionResponse::response(text))
}

async fn disable(pool: &ConnectionPool) -> ApiResult {
    pool.cluster.store.read().await?;
    if matches!(pool.cluster.store.state().record::<PoolSettings>(), Ok(None)) {
        return Ok(ActionResponse::response("The pool is not enabled"));
    }
    let facts = vec!["`hasup pool disable`".to_owned()];
    let event = pool.cluster.setting_change_event(EventKind::OptionsChanged, facts, "the pool is disabled".to_owned());
    pool.cluster.update_record(|_: Option<PoolSettings>| Ok(None), event).await?;
    tracing::info!("the pool was disabled");
    let nodes = wait_for_all(pool, |state| state == PoolState::Stopped).await;
    if let Some(node) = nodes.iter().find(|node| !matches!(node.state, PoolState::Stopped | PoolState::Unreachable)) {
        let why = node.problem.as_deref().unwrap_or("it is still stopping");
        let text = format!("The pool is disabled, but remains on {}: {why}. hasup keeps trying", node.name);
        return Err(ApiError::new(ErrorCode::Unknown, text));
    }
    let mut text = format!("The pool is disabled.{}", unreachable_notes(&nodes, "stops").concat());
    if may_start_elsewhere(false) {
        text += "\nOn every node, run `systemctl mask pgbouncer` or remove the package. Otherwise hasup leaves port 6432 \
                 to PgBouncer for a minute after each boot.";
    }
    Ok(ActionResponse::response(text))
}

/// Has all pools replace the server connections that PostgreSQL admitted under former rules. Returns the names of
/// the nodes that did not confirm it. Their pools follow on their own.
pub(crate) async fn apply_access_rules(pool: &ConnectionPool) -> Vec<String> {
    let (cluster, state) = (&pool.cluster, pool.cluster.store.state());
    if PoolSettings::of(&state).is_none() {
        return Vec::new();
    }
    let active = state.assignment.as_ref().map(|record| record.value.node);
    let shared = match active.filter(|node| *node != cluster.local_node.me) {
        Some(node) => peer::call::<()>(cluster, node, &PoolPeerRequest::ShareAccessHash, SHARE_TIMEOUT).await,
        None => share_access_hash(cluster, &pool.database.postgres).await,
    };
    let confirmed = join_all(state.members.values().map(|member| confirm_node(pool, member))).await;
    let unconfirmed = state.members.values().zip(confirmed).filter(|(_, is_current)| shared.is_err() || !is_current);
    unconfirmed.map(|(member, _)| member.name.to_string()).collect()
}

async fn confirm_node(pool: &ConnectionPool, member: &Member) -> bool {
    if member.id == pool.cluster.local_node.me {
        return pool.supervisor.confirm_current().await;
    }
    let limit = FRESH_STATUS_TIMEOUT + Duration::from_secs(1);
    peer::call(&pool.cluster, member.id, &PoolPeerRequest::ConfirmCurrent, limit).await.unwrap_or(false)
}

fn unreachable_notes(nodes: &[NodePoolStatus], verb: &str) -> Vec<String> {
    let unreachable = nodes.iter().filter(|node| node.state == PoolState::Unreachable);
    unreachable.map(|node| format!("\n{} is unreachable. Its pool {verb} when it returns.", node.name)).collect()
}

async fn check(pool: &ConnectionPool, member: &Member, port: u16) -> Result<Readiness, ApiError> {
    match member.id == pool.cluster.local_node.me {
        true => peer::check_here(pool, port).await,
        false => peer::call(&pool.cluster, member.id, &PoolPeerRequest::Check { port }, CHECK_TIMEOUT).await,
    }
}

/// Waits until the pool of every reachable node is in a wanted state, or the time is up. Returns the latest states.
async fn wait_for_all(pool: &ConnectionPool, is_wanted: impl Fn(PoolState) -> bool) -> Vec<NodePoolStatus> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    loop {
        let nodes = query_nodes(pool).await;
        let is_done = nodes.iter().all(|node| is_wanted(node.state) || node.state == PoolState::Unreachable);
        if is_done || Instant::now() > deadline {
            return nodes;
        }
        sleep(CHANGE_POLL_INTERVAL).await;
    }
}

async fn query_nodes(pool: &ConnectionPool) -> Vec<NodePoolStatus> {
    let state = pool.cluster.store.state();
    join_all(state.members.values().map(|member| query_node(pool, member))).await
}

async fn query_node(pool: &ConnectionPool, member: &Member) -> NodePoolStatus {
    if member.id == pool.cluster.local_node.me {
        return pool.supervisor.fresh_status().await;
    }
    let limit = FRESH_STATUS_TIMEOUT + Duration::from_secs(1);
    peer::call(&pool.cluster, member.id, &PoolPeerRequest::Status, limit).await.unwrap_or_else(|_| NodePoolStatus {
        name: member.name.to_string(),
        state: PoolState::Unreachable,
        problem: Some("the node does not respond".to_owned()),
        ..NodePoolStatus::default()
    })
}

async fn query_status(pool: &ConnectionPool) -> PoolStatus {
    let is_enabled = PoolSettings::of(&pool.cluster.store.state()).is_some();
    let nodes = if is_enabled { query_nodes(pool).await } else { Vec::new() };
    build_status(&pool.cluster.store.state(), nodes)
}
