//! Decides whether the cluster can spare a node for an update, and whether a node is healthy after one.
//!
//! [`hasup_ha::guards`] selects the obstacles that count. The status adds what no heartbeat carries, such as the pools.

use hasup_api::backup::InPlaceRestoreState;
use hasup_api::site::SiteRole;
use hasup_api::status::{NodeStatus, Status};
use hasup_base::types::NodeId;
use hasup_ha::condition::NodeCondition;
use hasup_ha::guards::{condition_of, critical_obstacle, update_obstacle};
use hasup_ha::operations::update::Obstacle;
use hasup_ha::readiness::{ObstacleKind, Readiness};
use hasup_ha::state::NodeState;

/// The replication lag up to which a standby counts as caught up. A busy one is never without lag.
const LAG_BYTES_MAX: u64 = 64 << 20;
/// The time for which a replica of a mirrored directory may lag. One that is written steadily is never equal.
const FILES_LAG_MS_MAX: u64 = 10_000;

/// Returns the reason why the cluster cannot spare the reporting node now. The node's own problems count only if
/// `needs_own_health` is set.
pub(super) fn cluster_obstacle(
    status: &Status,
    needs_own_health: bool,
    readiness_of: impl Fn(NodeId) -> Readiness,
) -> Option<Obstacle> {
    if status.cluster.paused.is_some() {
        return Some(Obstacle::problem("the cluster is paused"));
    }

    let counts = |node: &&NodeStatus| if node.name == status.me { needs_own_health } else { node.capabilities().votes };
    let nodes = status.nodes.iter().filter(counts);
    let nodes: Vec<(&NodeStatus, Readiness)> = nodes.map(|node| (node, readiness_of(node.id))).collect();
    if let Some(problem) = nodes.iter().find_map(|(node, readiness)| node_problem(status, node, readiness)) {
        return Some(Obstacle::problem(problem));
    }
    let mut conditions = nodes.iter().flat_map(|(_, readiness)| readiness.obstacles()).filter_map(condition_of);
    if conditions.any(|condition| condition == NodeCondition::LinkBroken) {
        return Some(Obstacle::problem("not all nodes can connect to each other, as `hasup status` shows"));
    }

    // While this node is away, the other data nodes must be able to take over. An update may cure its own warnings.
    let of_active = status.assigned_node().map(|node| readiness_of(node.id)).unwrap_or_default();
    let mut others = nodes.iter().filter(|(node, _)| node.name != status.me && node.capabilities().holds_data);
    if let Some((node, obstacle)) = others.find_map(|(node, it)| Some((node, update_obstacle(it, &of_active)?))) {
        let reason = format!("{} {}", node.name, obstacle.phrase());
        return Some(Obstacle { reason, is_routine: obstacle.kind() == ObstacleKind::Unknown });
    }

    if status.assigned().is_none() || (status.cluster.writes_wait && needs_own_health) {
        return Some(Obstacle::problem("writes are blocked"));
    }
    if let Some(site) = status.site.as_ref().filter(|it| !matches!(it.role, SiteRole::Writing | SiteRole::Following)) {
        let is_routine = matches!(site.role, SiteRole::TakingOver | SiteRole::HandingOver);
        return Some(Obstacle { reason: format!("this site is {}", site.role), is_routine });
    }
    let backup = status.backup.as_ref()?;
    let restore = backup.in_place_restore.as_ref().map(|restore| restore.state);
    if matches!(restore, Some(InPlaceRestoreState::Preparing | InPlaceRestoreState::Switching)) {
        return Some(Obstacle::routine("an in-place restore is running"));
    }
    backup.running.as_ref().filter(|run| run.node == status.me).map(|_| Obstacle::routine("a backup is running there"))
}

/// Returns the reason why `node` does not do its part in the cluster. The text is stable while the problem lasts.
pub(super) fn node_problem(status: &Status, node: &NodeStatus, readiness: &Readiness) -> Option<String> {
    let name = &node.name;
    let is_active = status.active.as_ref() == Some(name);
    let expected = match node.capabilities().holds_database {
        false => NodeState::Witness,
        true if is_active => NodeState::Active,
        true => NodeState::Standby,
    };
    if node.state != Some(expected) {
        return Some(format!("{name} {}", node.describe_inactive_state()));
    }
    if let Some(obstacle) = critical_obstacle(readiness) {
        return Some(format!("{name} {}", obstacle.phrase()));
    }
    if node.postgres_failure.is_some() {
        return Some(format!("PostgreSQL fails on {name}, as `hasup status` shows"));
    }
    if let Some(item) = status.declared.iter().find(|item| item.node == *name && !item.is_ok) {
        return Some(format!("the declared {} {} has a problem on {name}", item.kind, item.name));
    }
    let mut pools = status.pool.iter().flat_map(|pools| &pools.nodes).filter(|pool| pool.name == *name);
    if pools.any(|pool| !pool.state.is_working() || pool.problem.is_some()) {
        return Some(format!("the pool on {name} has a problem"));
    }
    // An outage of the other site, from which a receiver streams, must not hold up this site's updates.
    if expected != NodeState::Standby || status.receiver() == Some(name) {
        return None;
    }
    if !status.links.streaming.contains(&node.id) && !node.is_following_replica() {
        return Some(format!("{name} does not replicate from the {}", status.role_name()));
    }
    if node.delay.is_none() && node.lag_bytes.max(node.replay_lag_bytes).is_some_and(|lag| lag > LAG_BYTES_MAX) {
        return Some(format!("{name} lags behind the {}", status.role_name()));
    }
    // Without an active node, a mirrored directory has no source.
    let mirrored = status.mirrored.iter().filter(|_| status.receiver().is_none());
    let mut replicas = mirrored.filter(|replica| replica.node == *name && !replica.equal);
    let stale = replicas.find(|replica| replica.unknown || replica.incomplete || replica.lag_ms > FILES_LAG_MS_MAX)?;
    Some(format!("the mirrored directory {} is not up to date on {name}", stale.name))
}

#[cfg(test)]
mod tests {
    use hasup_api::site::example_site;
    use hasup_ha::heartbeat::NodeReport;

    use super::*;
    use crate::status::publish::tests::standby_status;

    #[test]
    fn following_site_can_spare_a_node_while_its_standbys_stream_from_the_receiver() {
        let mut status = Status { site: Some(example_site(SiteRole::Following)), ..Status::starting("n1") };
        status.nodes = (1..=3).map(standby_status).collect();
        status.links.streaming = [NodeId(2), NodeId(3)].into();
        let reason = |status: &Status| {
            cluster_obstacle(status, true, |_| Readiness::of_report(&NodeReport::default())).map(|it| it.reason)
        };
        assert_eq!(reason(&status), None);

        status.links.streaming.remove(&NodeId(3));
        assert_eq!(reason(&status).as_deref(), Some("n3 does not replicate from the receiver"));
    }

    #[test]
    fn own_obstacle_never_postpones_a_reboot_but_that_of_another_node_does() {
        use NodeCondition::{DataDamaged, DiskLow, LinkBroken, PartsMissing, SettingsPending};
        let mut status = Status { active: Some("n2".to_owned()), ..Status::starting("n1") };
        status.nodes = (1..=3).map(standby_status).collect();
        status.nodes[1].state = Some(NodeState::Active);
        status.links.streaming = [NodeId(1), NodeId(3)].into();

        // The last column says whether an upgrade and a reboot of n1 wait.
        let rows: [(&[u64], NodeCondition, [bool; 2]); 8] = [
            (&[1], LinkBroken, [true, false]),
            (&[1, 3], LinkBroken, [true, true]),
            (&[1], DataDamaged, [true, false]),
            (&[3], DataDamaged, [true, true]),
            (&[1], PartsMissing, [false, false]),
            (&[3], PartsMissing, [true, true]),
            (&[1, 2, 3], DiskLow, [false, false]),
            (&[3], SettingsPending, [false, false]),
        ];
        for (affected, condition, expected) in rows {
            let readiness_of = |node: NodeId| {
                let troubles = affected.contains(&node.0).then_some(condition).into_iter().collect();
                Readiness::of_report(&NodeReport { troubles, ..NodeReport::default() })
            };
            let waits = [true, false].map(|own_health| cluster_obstacle(&status, own_health, readiness_of).is_some());
            assert_eq!(waits, expected, "{condition:?} on {affected:?}");
        }
    }
}
