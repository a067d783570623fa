//! The control loop's findings that the other site of a pair gets to know.

use hasup_base::types::{NodeId, WalPosition};
use hasup_consul::Consul;
use hasup_ha::heartbeat::NodeReport;
use hasup_ha::plan::NodePlan;
use hasup_ha::quorum::majority_of;
use hasup_ha::record::Assignment;
use hasup_ha::site::source_position;
use hasup_ha::view::NodeView;
use hasup_services::RootClient;
use hasup_store::tables::ReplicatedState;

use crate::backup::records::BackupSettings;
use crate::cluster::{Cluster, member_name};

/// Records what this round has found for the link to the other site.
pub(super) fn record_round(
    cluster: &Cluster,
    consul: &Consul,
    root: &RootClient,
    state: &ReplicatedState,
    view: &NodeView,
    plan: &NodePlan,
) {
    cluster.site.lease_sighting.lock().observe(view);
    let Some(assignment) = view.record.as_ref().map(|record| &record.assignment) else { return };
    let Some(site) = assignment.site.as_deref() else { return };

    let report_of = |node: NodeId| match view.heartbeats.peers.get(&node) {
        _ if node == view.me => Some(&plan.lease_intent.report),
        peer => peer.filter(|peer| peer.is_recently_reachable(view.now)).map(|peer| &peer.report),
    };
    // On any other timeline, WAL may have diverged from the writer's.
    let position_of =
        |node| report_of(node)?.data?.position.filter(|position| position.timeline == assignment.timeline);
    let data_nodes = || state.members.values().filter(|member| member.capabilities().holds_data).map(|it| it.id);

    let received = position_of(assignment.node).filter(|_| !site.receives || site.follows_writer());
    if let Some(received) = received.filter(|_| site.follows_writer()) {
        cluster.site.record_received(received);
    }
    let mut positions: Vec<WalPosition> = data_nodes().filter_map(position_of).collect();
    positions.sort_unstable_by(|a, b| b.cmp(a));

    let obstacle = match report_of(assignment.node) {
        _ if !site.receives => None,
        Some(receiver) => find_obstacle(cluster, state, assignment, receiver),
        None => Some("its receiver is unreachable".to_owned()),
    };
    let mut local = cluster.site.local.lock();
    local.source = source_position(view, plan);
    local.received = received;
    // If the receiver is lost, the standby with the most WAL continues.
    local.needs_wal_from = positions.get(1).or(positions.first()).copied().filter(|_| site.follows_writer());
    local.obstacle = obstacle;
    local.has_backups = matches!(BackupSettings::enabled_in(state), Ok(Some(_)));
    local.has_services = consul.has_registered_service();
    local.has_mirrored_files = root.status().is_some_and(|status| !status.files.is_empty());
}

/// Returns why the nodes of this site, which follows, could not take over and accept writes.
fn find_obstacle(
    cluster: &Cluster,
    state: &ReplicatedState,
    assignment: &Assignment,
    receiver: &NodeReport,
) -> Option<String> {
    let name = member_name(assignment.node, state);
    let Some(active) = receiver.active.as_ref().filter(|active| active.is_primary && assignment.opened) else {
        return Some(format!("its receiver {name} does not have the current database yet"));
    };
    let is_reachable = |node| node == cluster.local_node.me || cluster.current_heartbeat_report(node).is_some();
    if !hasup_ha::quorum::majority_of_every(&assignment.voter_sets, is_reachable) {
        return Some("it has no quorum".to_owned());
    }
    if state.goals.pause.is_some() {
        return Some("it is paused".to_owned());
    }

    let data_nodes = || state.members.values().filter(|member| member.capabilities().holds_data);
    let has_wal = |node| node == assignment.node || active.streaming.iter().any(|standby| standby.node == node);
    let holders = data_nodes().filter(|member| has_wal(member.id)).count();
    // With two data nodes, commits do without a lost standby (L24).
    if data_nodes().count() > 2 && holders < majority_of(data_nodes().count()) {
        return Some(format!("too few of its standbys stream from {name} to confirm commits"));
    }

    let mut candidates = data_nodes().filter(|member| has_wal(member.id) && !member.nofailover).peekable();
    let Some(first) = candidates.peek().map(|member| member.id) else {
        return Some("all of its running nodes are marked nofailover".to_owned());
    };
    let obstacle_of = |node| cluster.readiness_of(node).known_obstacles().next();
    if candidates.any(|member| obstacle_of(member.id).is_none()) {
        return None;
    }
    obstacle_of(first)
        .map(|it| format!("none of its nodes is ready; of {}, {}", member_name(first, state), it.phrase()))
}
