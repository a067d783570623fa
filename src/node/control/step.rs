//! The error type of steps, and the operations that several steps have in common.

use std::sync::Arc;
use std::time::Duration;

use hasup_base::types::{Generation, NodeId, Timeline};
use hasup_ha::condition::NodeCondition;
use hasup_ha::record::Member;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::guard::GuardError;
use hasup_postgres::{PgError, SourceServer, SslMode, TimelineHistory};

use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::site::messages::SiteCall;
use crate::cluster::site::poll::call_other_site;
use crate::database::cluster_settings::SettingsError;
use crate::database::guard_link::GuardLink;
use crate::database::parts::holds_other_clusters_database;
use crate::database::{LocalDatabase, SHORT_QUERY_TIMEOUT};
use crate::recovery::preservation::SalvagePreservationError;

/// Timeout for work that waits for a checkpoint of a busy database.
pub(crate) const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);

/// The failure of one step of the plan. The next round of the control loop decides again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    /// A request to the guard failed.
    #[error(transparent)]
    Guard(#[from] GuardError),
    /// An operation on PostgreSQL failed.
    #[error(transparent)]
    Postgres(#[from] PgError),
    /// The node's persistent state could not be written.
    #[error("save this node's promises to the cluster")]
    PersistentState(#[from] std::io::Error),
    /// This machine lacks something that PostgreSQL would need to start from a base backup.
    #[error("nothing is copied yet, as PostgreSQL could not start here afterwards: {0}. This continues by itself")]
    MissingRequirement(String),
    /// A new node does not have all of the cluster's PostgreSQL settings.
    #[error("nothing is copied yet: {}. This continues by itself", format_error_chain(.0))]
    Settings(SettingsError),
    /// The writes that only this node has could not be preserved yet.
    #[error(transparent)]
    Preservation(#[from] SalvagePreservationError),
    /// Any other failure, such as an unknown member or a stale generation.
    #[error("{0}")]
    Other(String),
}

/// Updates the node's persistent state on a blocking thread.
pub(crate) async fn update_persistent_state(
    cluster: &Cluster,
    change: impl FnOnce(&mut hasup_ha::persistent_state::PersistentState) + Send + 'static,
) -> Result<(), StepError> {
    let file = Arc::clone(&cluster.persistent_state);
    let written = tokio::task::spawn_blocking(move || file.update(change)).await;
    written.map_err(|error| StepError::Other(format!("save this node's promises to the cluster: {error}")))??;
    Ok(())
}

/// Fails if the data directory holds another cluster's database. That data is meaningless for this cluster and may
/// be needed elsewhere.
pub(crate) async fn reject_other_clusters_database(
    cluster: &Cluster,
    database: &LocalDatabase,
) -> Result<(), StepError> {
    match holds_other_clusters_database(cluster, database).await? {
        true => Err(StepError::Other(NodeCondition::DatabaseForeign.describe(cluster.local_node.name.as_str()))),
        false => Ok(()),
    }
}

fn require_member(cluster: &Cluster, node: NodeId) -> Result<Arc<Member>, StepError> {
    let member = cluster.store.state().members.get(&node).cloned();
    member.ok_or_else(|| {
        StepError::Other(format!("this node does not know the member {node}", node = node.display_name()))
    })
}

pub(crate) fn replication_source(cluster: &Cluster, node: NodeId) -> Result<SourceServer, StepError> {
    if node == NodeId::OTHER_SITE {
        let source =
            cluster.site.source_node().ok_or_else(|| StepError::Other("the other site has no primary".to_owned()))?;
        let host = source.postgres_host.trim_matches(['[', ']']).to_owned();
        return Ok(SourceServer {
            host,
            addresses: Vec::new(),
            port: source.postgres_port,
            ssl_mode: SslMode::OtherSite,
        });
    }
    let member = require_member(cluster, node)?;
    let host = member.postgres_host.trim_matches(['[', ']']).to_owned();
    let addresses = cluster.network.resolver.cached_ips(&host);
    Ok(SourceServer { host, addresses, port: member.postgres_port, ssl_mode: SslMode::VerifyCa })
}

/// Fetches the timeline history of the active node `node`, compares this node's WAL with it, and records the result.
/// Returns whether a comparison took place, not its result.
pub(crate) async fn fetch_and_compare_timeline_history(
    cluster: &Cluster,
    database: &LocalDatabase,
    guard: &GuardLink,
    node: NodeId,
    promoted: Generation,
) -> Result<bool, String> {
    let view = database.view(&guard.view(), guard.postgres_process());
    let record = cluster.store.state().assignment.as_ref().map(|record| (*record.value).clone());
    let (Some(own), Some(record)) = (view.position, record.filter(|record| record.promoted == promoted)) else {
        return Ok(false);
    };
    let compared = fetch_timeline_history(cluster, node, record.timeline).await.and_then(|text| {
        let history = TimelineHistory::parse(record.timeline, &text)?;
        database
            .history
            .compare_with_primary_history(promoted, own, &history)
            .map_err(|error| format_error_chain(&error))
    });
    compared.map(|()| true).map_err(|error| format!("compare the timeline histories: {error}"))
}

async fn fetch_timeline_history(cluster: &Cluster, node: NodeId, timeline: Timeline) -> Result<String, String> {
    if node == NodeId::OTHER_SITE {
        return call_other_site(cluster, &SiteCall::History(timeline), SHORT_QUERY_TIMEOUT)
            .await
            .map_err(|it| it.message);
    }
    let request = PeerRequest::TimelineHistory { timeline };
    match cluster.network.peers.call(node, MemberProtocol::Raft, request, SHORT_QUERY_TIMEOUT).await {
        Ok(PeerResponse::TimelineHistory { file: Some(bytes) }) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Ok(PeerResponse::TimelineHistory { file: None }) => Err("the active node has not been promoted yet".to_owned()),
        Ok(other) => Err(format!("the active node answered: {}", other.error_message())),
        Err(error) => Err(error.to_string()),
    }
}

pub(crate) async fn request_peer_checkpoint(
    cluster: &Cluster,
    node: NodeId,
    generation: Generation,
    limit: Duration,
) -> Result<(), StepError> {
    if node == NodeId::OTHER_SITE {
        let made = call_other_site(cluster, &SiteCall::Checkpoint, limit).await;
        return made.map_err(|error| StepError::Other(format!("the other site made no checkpoint: {}", error.message)));
    }
    let request = PeerRequest::Checkpoint { generation };
    match cluster.network.peers.call(node, MemberProtocol::Bulk, request, limit).await {
        Ok(PeerResponse::Checkpointed) => Ok(()),
        Ok(other) => Err(StepError::Other(format!(
            "{node} made no checkpoint: {}",
            other.error_message(),
            node = node.display_name()
        ))),
        Err(error) => Err(StepError::Other(error.to_string())),
    }
}
