//! Judges the readiness of each member for the status, from the view of one round of the control loop.

use hasup_api::obstacles::{ObstacleCode, ObstacleStatus};
use hasup_api::status::NodeStatus;
use hasup_base::types::NodeId;
use hasup_ha::plan::NodePlan;
use hasup_ha::readiness::{NodeObservations, Obstacle, Readiness};
use hasup_ha::view::NodeView;

use crate::cluster::{Cluster, link_check};

/// Sets the obstacles of the data nodes among `nodes`, from the same observations as [`Cluster::readiness_of`].
pub(super) fn judge_members(
    cluster: &Cluster,
    view: &NodeView,
    plan: &NodePlan,
    has_quorum: bool,
    nodes: &mut [NodeStatus],
) {
    let current_report = |node: NodeId| {
        if node == view.me {
            return Some(&plan.lease_intent.report);
        }
        let peer = view.heartbeats.peers.get(&node)?;
        peer.is_recently_reachable(view.now).then_some(&peer.report)
    };
    let active_node = view.record.as_ref().map(|record| record.assignment.node);
    let active_report = active_node.and_then(|node| current_report(node)?.active.as_ref());
    let blocked = link_check::blocked_members(cluster);

    for node in nodes.iter_mut().filter(|node| node.capabilities().holds_database) {
        let upstream = active_report.filter(|_| active_node != Some(node.id));
        let readiness = Readiness::judge(NodeObservations {
            report: current_report(node.id),
            is_streaming: upstream.map(|active| active.streaming.iter().any(|member| member.node == node.id)),
            is_peer_port_blocked: blocked.contains(&node.id),
        });

        // Without a quorum, this node cannot know how far the others have moved on, so it calls no node ready.
        let is_judged = has_quorum || !readiness.is_ready();
        let is_held_by_pause = view.goals.pause.is_some() && active_node != Some(node.id);
        let describe = |obstacle| status_of(obstacle, is_held_by_pause, node.held_back_on);
        node.obstacles = is_judged.then(|| readiness.obstacles().map(describe).collect());
    }
}

/// Returns `obstacle` in the form of the API. During a pause, every standby reports that it cannot become active.
fn status_of(obstacle: Obstacle, is_held_by_pause: bool, held_back_on: Option<u32>) -> ObstacleStatus {
    let status = ObstacleStatus::from(obstacle);
    if let Some(major) = held_back_on.filter(|_| obstacle == Obstacle::DataIncomplete) {
        let phrase = format!("is held back on PostgreSQL {major}");
        return ObstacleStatus { code: ObstacleCode::HeldBack, phrase, ..status };
    }
    if is_held_by_pause && obstacle == Obstacle::NotRunning {
        return ObstacleStatus { phrase: "does not take over during the pause".to_owned(), ..status };
    }
    status
}
