//! The status of the latest major upgrade: its record, with what the heartbeats and the active node add.

use std::time::Duration;

use hasup_api::error::ApiError;
use hasup_api::major_upgrade::{CatchingUpNode, MajorUpgradePhase, MajorUpgradeStatus, UpgradeFinding};
use hasup_api::status::duration_millis;
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_ha::condition::NodeCondition;
use hasup_ha::operations::major_upgrade::{Findings, MajorUpgrade, NodeProgress, UpgradePhase};
use hasup_ha::readiness::{Obstacle, ObstacleKind};
use hasup_ha::record::Member;
use hasup_ha::state::NodeState;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_store::tables::ReplicatedState;
use serde::{Deserialize, Serialize};

use crate::cluster::major_upgrade::{blocks_commits_after_loss, describe_upgrade, way_back_fault};
use crate::cluster::notice::PeerNotice;
use crate::cluster::operations::latest_upgrade;
use crate::cluster::{Cluster, member_name};
use crate::database::LocalDatabase;
use crate::database::minority_writes::{NEXT_XID_QUERY, TRANSACTION_COUNT_TIMEOUT};

/// Timeout for the active node's response, which includes one query.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// A data node's response to [`PeerNotice::DatabaseVersion`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DatabaseVersion {
    pub(super) major: u32,
    /// The ID that the next write transaction gets, if PostgreSQL responds.
    next_transaction: Option<u64>,
}

/// Returns the version of this node's database, or `None` if the node has none.
pub(crate) async fn query_local_version(database: &LocalDatabase) -> Option<DatabaseVersion> {
    let major = database.major_version()?;
    let rows = database.postgres.run_sql("count transactions", NEXT_XID_QUERY, TRANSACTION_COUNT_TIMEOUT).await;
    let next_transaction = rows.into_iter().flatten().flatten().flatten().next().and_then(|id| id.parse().ok());
    Some(DatabaseVersion { major, next_transaction })
}

/// Returns the version of the active node's database, or `None` if that node does not respond.
pub(super) async fn ask_active_node(
    cluster: &Cluster,
    database: &LocalDatabase,
    state: &ReplicatedState,
) -> Option<DatabaseVersion> {
    let active = state.assignment.as_ref()?.node;
    if active == cluster.local_node.me {
        return query_local_version(database).await;
    }
    if !state.members.get(&active)?.supports(Gate::MajorUpgrade) {
        return None;
    }

    cluster.current_heartbeat_report(active)?;
    let request = PeerRequest::Notice(serde_json::to_vec(&PeerNotice::DatabaseVersion).ok()?);
    match cluster.network.peers.call(active, MemberProtocol::Bulk, request, PEER_TIMEOUT).await {
        Ok(PeerResponse::Admin(json)) => serde_json::from_slice(&json).ok()?,
        _ => None,
    }
}

pub(super) fn data_nodes(state: &ReplicatedState) -> Vec<&Member> {
    state.members.values().map(|member| &**member).filter(|member| member.capabilities().holds_data).collect()
}

/// Returns why the data node `node` does not count as a current copy of the database.
pub(super) fn copy_obstacle(cluster: &Cluster, node: NodeId) -> Option<Obstacle> {
    let of_files = Obstacle::Reported(NodeCondition::FilesBehind);
    let concerns_database = |it: &Obstacle| it.kind() == ObstacleKind::BadData && *it != of_files;
    cluster.readiness_of(node).known_obstacles().find(|it| *it == Obstacle::Unreachable || concerns_database(it))
}

/// Returns why the latest roll-back of `upgrade` has failed, if it has.
fn roll_back_failure(upgrade: &MajorUpgrade) -> Option<&str> {
    match &upgrade.roll_back.as_ref()?.progress {
        NodeProgress::Failed(why) => Some(why),
        NodeProgress::Preparing | NodeProgress::Prepared | NodeProgress::Ready(_) => None,
    }
}

pub(super) fn is_roll_back_pending(upgrade: &MajorUpgrade) -> bool {
    upgrade.roll_back.is_some() && roll_back_failure(upgrade).is_none()
}

/// Returns the status of the latest upgrade or check. Without a quorum, it comes from this node's replica.
pub(super) async fn report(cluster: &Cluster, database: &LocalDatabase) -> Result<MajorUpgradeStatus, ApiError> {
    let confirmed = cluster.store.read().await;
    let is_outdated = confirmed.is_err();
    let state = confirmed.unwrap_or_else(|_| cluster.store.state());
    let upgrade = latest_upgrade(&state)?;

    // While clients wait for the upgrade, the active node has other work, and the record has the answer.
    let running = upgrade.as_ref().filter(|it| it.is_uncommitted() || it.is_being_applied());
    let (current, next_transaction) = match running {
        Some(upgrade) if upgrade.is_upgraded() => (Some(upgrade.order.to), None),
        Some(upgrade) => (Some(upgrade.order.from), None),
        None => {
            let version = ask_active_node(cluster, database, &state).await;
            (version.map(|it| it.major), version.and_then(|it| it.next_transaction))
        }
    };

    let members = data_nodes(&state);
    let held_back = upgrade.as_ref().and_then(MajorUpgrade::held_back);
    let is_current = |member: &Member| Some(member.id) != held_back && copy_obstacle(cluster, member.id).is_none();
    let of_cluster = MajorUpgradeStatus {
        current,
        detail: "no upgrade was requested".to_owned(),
        current_copies: members.iter().filter(|member| is_current(member)).count(),
        data_nodes: members.len(),
        is_outdated,
        ..MajorUpgradeStatus::default()
    };
    let Some(upgrade) = upgrade else { return Ok(of_cluster) };

    let switch = upgrade.committed.as_ref().filter(|switch| switch.id >= upgrade.id);
    let needs_base_backup = |node: NodeId| switch.is_some_and(|switch| !switch.switched.contains_key(&node));
    let behind = members.iter().filter(|it| needs_base_backup(it.id) && Some(it.id) != held_back && !is_current(it));
    let catching_up = behind.map(|member| catching_up_node(cluster, member)).collect();

    let (phase, reason) = phase_and_reason(&upgrade);
    let mut obstacles = merge_findings(&upgrade, &state, |findings| &findings.obstacles);
    obstacles.extend(upgrade.overrun().map(|text| UpgradeFinding { nodes: Vec::new(), text }));
    let first_transaction = upgrade.converted.filter(|_| held_back.is_some()).map(|it| it.next_transaction);
    let is_reachable = held_back.is_some_and(|node| cluster.current_heartbeat_report(node).is_some());

    Ok(MajorUpgradeStatus {
        id: Some(upgrade.id),
        from: Some(upgrade.order.from),
        to: Some(upgrade.order.to),
        phase: Some(phase),
        is_check: upgrade.order.is_check,
        detail: describe_upgrade(&upgrade, &state),
        reason: reason.map(str::to_owned),
        is_roll_back_pending: is_roll_back_pending(&upgrade),
        is_rolled_back: upgrade.is_rolled_back(),
        way_back: upgrade.way_back.map(|node| member_name(node, &state)),
        way_back_fault: way_back_fault(&upgrade, &state, is_reachable),
        way_back_is_backup: upgrade.order.needs_backup,
        next_loss_blocks_commits: upgrade.way_back.is_some() && blocks_commits_after_loss(&state),
        obstacles,
        warnings: merge_findings(&upgrade, &state, |findings| &findings.warnings),
        expected_pause_ms: upgrade.expected_pause().map(duration_millis),
        max_pause_ms: Some(duration_millis(upgrade.order.max_pause)),
        catching_up,
        discarded_transactions: next_transaction.zip(first_transaction).map(|(next, first)| next.saturating_sub(first)),
        has_statistics: upgrade.has_statistics,
        ..of_cluster
    })
}

fn catching_up_node(cluster: &Cluster, member: &Member) -> CatchingUpNode {
    let stalled = match cluster.current_heartbeat_report(member.id) {
        None => Some(Obstacle::Unreachable.phrase()),
        Some(report) => (report.state == NodeState::Failed).then_some("has failed"),
    };
    CatchingUpNode { node: member.name.to_string(), stalled: stalled.map(str::to_owned) }
}

fn phase_and_reason(upgrade: &MajorUpgrade) -> (MajorUpgradePhase, Option<&str>) {
    let phase = match &upgrade.phase {
        UpgradePhase::Aborted(why) => return (MajorUpgradePhase::Aborted, Some(why)),
        UpgradePhase::Preparing => MajorUpgradePhase::Preparing,
        UpgradePhase::Checked => MajorUpgradePhase::Checked,
        UpgradePhase::Converting => MajorUpgradePhase::Converting,
        UpgradePhase::Switching => MajorUpgradePhase::Switching,
        UpgradePhase::Promoting => MajorUpgradePhase::Promoting,
        UpgradePhase::Done => MajorUpgradePhase::Done,
    };
    (phase, roll_back_failure(upgrade))
}

/// Lists each distinct text that `select` finds in the nodes' findings, with the nodes that have reported it.
fn merge_findings(
    upgrade: &MajorUpgrade,
    state: &ReplicatedState,
    select: impl Fn(&Findings) -> &[String],
) -> Vec<UpgradeFinding> {
    let mut merged: Vec<UpgradeFinding> = Vec::new();
    for (node, findings) in &upgrade.findings {
        let name = member_name(*node, state);
        for text in select(findings) {
            match merged.iter_mut().find(|known| known.text == *text) {
                Some(known) if known.nodes.contains(&name) => {}
                Some(known) => known.nodes.push(name.clone()),
                None => merged.push(UpgradeFinding { nodes: vec![name.clone()], text: text.clone() }),
            }
        }
    }
    merged
}
