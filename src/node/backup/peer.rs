//! The requests about backups that nodes send to each other, as JSON.

use std::time::Duration;

use hasup_api::backup::BackupEnableBody;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::restore_copy::{CopyPollBody, CopyStartBody};
use hasup_base::types::NodeId;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::records::BackupSettings;
use super::sql_sessions::SqlRequest;
use super::{BackupParts, copies, enable, probe};
use crate::cluster::{Cluster, member_name, with_member_names};

/// The time allowed for the network, in addition to the time for the work that a request asks for.
const TRANSIT_TIME: Duration = Duration::from_secs(2);

/// A request about backups from another node. The response is a `Result` of the stated type and an [`ApiError`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BackupPeerRequest {
    /// To the active node: enable backups. Answered with `BackupRequested`.
    Enable(Box<BackupEnableBody>),
    /// Check that the node can read `token` from the target of `settings`, and write there. Answered with `()`.
    CheckTarget { settings: Box<BackupSettings>, token: String },
    /// To the active node: archive all WAL within `limit`. Answered with `()`.
    Flush { limit: Duration },
    /// To the active node: report the progress of its backup. Answered with `Option<ProgressStatus>`.
    Progress,
    /// To the active node: run statements of a restore. Answered with `Option<TextRows>`.
    Sql(SqlRequest),
    /// List the target's backups for a witness. Answered with `BackupList`.
    List,
    /// To a delayed replica: start to restore from its database. Answered with `CopyState`.
    CopyStart(Box<CopyStartBody>),
    /// To a delayed replica: report the state of that restore. Answered with `CopyState`.
    CopyPoll(CopyPollBody),
}

/// Returns the active node, or `None` if that is this node.
pub(crate) fn other_active_node(cluster: &Cluster) -> Result<Option<NodeId>, ApiError> {
    let active = cluster.store.state().assignment.as_ref().map(|assignment| assignment.node);
    let active = active.ok_or_else(|| ApiError::new(ErrorCode::Unavailable, "No node is active. Nothing was done"))?;
    Ok(Some(active).filter(|active| *active != cluster.local_node.me))
}

/// Sends `request` to `node`, whose work may take `limit`.
pub(crate) async fn call<T: DeserializeOwned>(
    cluster: &Cluster,
    node: NodeId,
    request: &BackupPeerRequest,
    limit: Duration,
) -> Result<T, ApiError> {
    let failed = |why: String| {
        let name = member_name(node, &cluster.store.state());
        ApiError::new(ErrorCode::Unreachable, format!("{name} did not respond: {why}"))
    };
    let request = PeerRequest::Backup(serde_json::to_vec(request).map_err(|error| failed(error.to_string()))?);
    match cluster.network.peers.call(node, MemberProtocol::Bulk, request, limit + TRANSIT_TIME).await {
        Ok(PeerResponse::Admin(json)) => serde_json::from_slice(&json).map_err(|error| failed(error.to_string()))?,
        Ok(other) => Err(failed(other.error_message())),
        Err(error) => Err(failed(with_member_names(&cluster.store.state(), || error.to_string()))),
    }
}

/// Handles a [`BackupPeerRequest`], and returns the encoded response.
pub(crate) async fn respond(parts: &BackupParts, request: &[u8]) -> Vec<u8> {
    match serde_json::from_slice(request) {
        Ok(BackupPeerRequest::Enable(body)) => encode(enable::enable_here(parts, *body).await),
        Ok(BackupPeerRequest::CheckTarget { settings, token }) => {
            encode(probe::check_candidate(&parts.cluster, &parts.target, *settings, &token).await)
        }
        Ok(BackupPeerRequest::Flush { limit }) => encode(parts.archiver.flush_here(limit).await),
        Ok(BackupPeerRequest::Progress) => encode(Ok(parts.runner.progress())),
        Ok(BackupPeerRequest::Sql(request)) => encode(parts.sql_sessions.handle(request).await),
        Ok(BackupPeerRequest::List) => encode(super::requests::list_here(parts).await),
        Ok(BackupPeerRequest::CopyStart(body)) => encode(copies::start_here(parts, *body)),
        Ok(BackupPeerRequest::CopyPoll(body)) => encode(parts.copies.poll(&body)),
        Err(error) => {
            let text = format!(
                "{} runs an older release, and cannot read the request: {error}",
                parts.cluster.local_node.name
            );
            encode::<()>(Err(ApiError::new(ErrorCode::Refused, text)))
        }
    }
}

fn encode<T: Serialize>(response: Result<T, ApiError>) -> Vec<u8> {
    serde_json::to_vec(&response).expect("a response is representable as JSON")
}
