//! `hasup postgres activity` and `hasup logs --postgres`: each data node reports on its own PostgreSQL, and the node
//! that receives the request asks it.

mod log;

use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::activity::DatabaseActivity;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::history::ClusterLogs;
use hasup_api::response::ApiResponse;
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::activity::{query_sessions, query_sizes, query_statements};
use hasup_store::tables::releases::all_members_support;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::timeout;

pub(super) use self::log::read_local_log;
use crate::cluster::errors::{ApiResult, format_error_chain, refusal_error};
use crate::cluster::major_upgrade::require_not_held_back;
use crate::cluster::notice::PeerNotice;
use crate::cluster::{Cluster, find_member, member_name, with_member_names};
use crate::database::LocalDatabase;
use crate::status::why::merge_node_logs;

/// Timeout for a view to get its turn.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the statistics of statements. A standby may have to look for the extension in every database.
const STATEMENTS_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for another node's response. It is below the request's own, so that the error names that node.
const PEER_TIMEOUT: Duration = Duration::from_secs(25);

/// Lets one view run at a time. Views connect as the superuser, and must leave the reserved connections to the control
/// loop however many pages are open.
static VIEW_TURN: Semaphore = Semaphore::const_new(1);

/// Reports the activity of the database on the node `name`, or on the active node.
pub(super) async fn report_activity(
    cluster: &Cluster,
    database: &LocalDatabase,
    name: Option<&str>,
    with_texts: bool,
) -> ApiResult {
    let state = cluster.store.state();
    let member = match name {
        Some(name) => find_member(&state, name)?,
        None => {
            let active = state.assignment.as_ref().and_then(|record| state.members.get(&record.value.node));
            &**active
                .ok_or_else(|| unavailable("No node is active. Name the node whose database to show".to_owned()))?
        }
    };
    if !member.capabilities().holds_database {
        return Err(refusal_error(format!("{} is a witness and holds no database. Name a data node", member.name)));
    }
    require_not_held_back(&state, member.id, "it has no activity to show")?;

    let activity = if member.id == cluster.local_node.me {
        query_local_activity(cluster, database, with_texts).await?
    } else {
        ask_peer(cluster, member.id, &PeerNotice::Activity { with_texts }).await?
    };
    Ok(ApiResponse::Activity(Box::new(activity)))
}

/// Queries the activity of this node's database. A part that fails is replaced with its error.
pub(super) async fn query_local_activity(
    cluster: &Cluster,
    database: &LocalDatabase,
    with_texts: bool,
) -> Result<DatabaseActivity, ApiError> {
    let name = cluster.local_node.name.as_str();
    let postgres = &*database.postgres;
    let _turn = timeout(TURN_TIMEOUT, VIEW_TURN.acquire())
        .await
        .map_err(|_| unavailable(format!("{name} is busy with other views of its database. Try again")))?;

    let mut activity: DatabaseActivity = query_sessions(postgres, with_texts).await.map_err(|error| {
        let cause = format_error_chain(&error);
        unavailable(format!("The database on {name} cannot be shown: {cause}. Look at `hasup status`"))
    })?;
    activity.node = name.to_owned();

    match query_sizes(postgres).await {
        Ok(sizes) => {
            for summary in &mut activity.databases {
                summary.size_bytes = sizes.get(&summary.name).copied().flatten();
            }
        }
        Err(error) => activity.sizes_error = Some(format_error_chain(&error)),
    }

    match timeout(STATEMENTS_TIMEOUT, query_statements(postgres, activity.is_standby, with_texts)).await {
        Ok(Ok(statements)) => activity.statements = statements,
        Ok(Err(error)) => activity.statements_error = Some(format_error_chain(&error)),
        Err(_) => activity.statements_error = Some("PostgreSQL did not report its statements in time".to_owned()),
    }

    activity.shorten_statements();
    Ok(activity)
}

/// Returns the logs of hasup and of PostgreSQL on all nodes from `since` (Unix seconds) on, merged by time.
pub(super) async fn merge_logs_with_postgres(cluster: &Cluster, database: &LocalDatabase, since: u64) -> ApiResult {
    let state = cluster.store.state();
    let from_ms = since.saturating_mul(1000);
    let data_nodes: Vec<NodeId> =
        state.members.values().filter(|member| member.capabilities().holds_database).map(|member| member.id).collect();

    let fetches = data_nodes.into_iter().map(|node| fetch_log(cluster, database, node, from_ms));
    let (mut merged, logs) = tokio::join!(merge_node_logs(cluster, since), join_all(fetches));
    for log in logs {
        match log {
            Ok(log) => {
                merged.lines.extend(log.lines);
                merged.missing.extend(log.missing);
            }
            Err(error) => merged.missing.push(format!("PostgreSQL's log is missing: {}", error.message)),
        }
    }

    merged.lines.sort_by_key(|entry| entry.line.at_ms);
    Ok(ApiResponse::Logs(merged))
}

async fn fetch_log(
    cluster: &Cluster,
    database: &LocalDatabase,
    node: NodeId,
    from_ms: u64,
) -> Result<ClusterLogs, ApiError> {
    if node == cluster.local_node.me {
        read_local_log(cluster, database, from_ms).await
    } else {
        ask_peer(cluster, node, &PeerNotice::ServerLog { from_ms }).await
    }
}

/// Sends `request` to the other node `node`, which responds with a `Result` in JSON.
async fn ask_peer<T: DeserializeOwned>(cluster: &Cluster, node: NodeId, request: &PeerNotice) -> Result<T, ApiError> {
    ask_peer_within(cluster, node, request, PEER_TIMEOUT).await
}

pub(super) async fn ask_peer_within<T: DeserializeOwned>(
    cluster: &Cluster,
    node: NodeId,
    request: &PeerNotice,
    limit: Duration,
) -> Result<T, ApiError> {
    let state = cluster.store.state();
    let name = member_name(node, &state);
    if !all_members_support(&state, Gate::DatabaseService) {
        return Err(refusal_error(format!(
            "{name} cannot be asked while a member runs an earlier release of hasup. Upgrade all nodes, or run the \
             command on {name}"
        )));
    }

    let failure = |why: String| ApiError::new(ErrorCode::Unavailable, format!("{name} did not respond: {why}"));
    let json = serde_json::to_vec(request).map_err(|error| failure(error.to_string()))?;
    match cluster.network.peers.call(node, MemberProtocol::Bulk, PeerRequest::Notice(json), limit).await {
        Ok(PeerResponse::Admin(json)) => {
            serde_json::from_slice::<Result<T, ApiError>>(&json).map_err(|error| failure(error.to_string()))?
        }
        Ok(other) => Err(failure(other.error_message())),
        Err(error) => Err(failure(with_member_names(&state, || format_error_chain(&error)))),
    }
}

fn unavailable(message: String) -> ApiError {
    ApiError::new(ErrorCode::Unavailable, message)
}
