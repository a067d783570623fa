//! The choice of the node from which a base backup is taken.
//!
//! The source is the active node, so that a copy is never worse than the data that clients use. Damage on a standby can
//! stay unknown for a week. A standby serves only if an operator names it, or if the active node is damaged or fails.

use hasup_api::page_check::{DamageKind, NodePageCheck};
use hasup_base::types::NodeId;
use hasup_ha::condition::NodeCondition;
use hasup_ha::readiness::{Obstacle, ObstacleKind};
use hasup_ha::record::DataMember;
use hasup_store::tables::StoredRecord;
use serde::{Deserialize, Serialize};

use super::LocalDatabase;
use super::damage::is_damaged;
use super::damage::peer::{PageRequest, call_any, find_short_files};
use crate::cluster::{Cluster, member_name};

/// The store's record of the sources that operators have named with `hasup nodes rebuild --from`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct NamedSources(Vec<NamedSource>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NamedSource {
    /// The data that the rebuild replaces.
    replaced: DataMember,
    source: NodeId,
}

impl StoredRecord for NamedSources {
    const NAME: &'static str = "rebuild_sources";
}

impl NamedSources {
    /// Returns the source for the rebuild that creates the data `new`.
    pub(crate) fn source_of(&self, new: DataMember) -> Option<NodeId> {
        let creates = |named: &&NamedSource| {
            named.replaced.node == new.node && named.replaced.incarnation.next() == new.incarnation
        };
        self.0.iter().find(creates).map(|named| named.source)
    }

    /// Sets or removes the source for the rebuild of `replaced`.
    pub(crate) fn with(mut self, replaced: DataMember, source: Option<NodeId>) -> Self {
        self.0.retain(|named| named.replaced.node != replaced.node);
        self.0.extend(source.map(|source| NamedSource { replaced, source }));
        self
    }
}

/// Returns the first known obstacle that keeps `node` from being the source of a copy.
pub(crate) fn obstacle_as_source(cluster: &Cluster, node: NodeId) -> Option<Obstacle> {
    // A node that streams can be copied, even if it may not become active.
    cluster.readiness_of(node).known_obstacles().find(|obstacle| *obstacle != Obstacle::NotRunning)
}

/// Returns why a base backup of `node` would fail, with the remedy, if that node is known to have an invalid page.
pub(crate) async fn describe_invalid_page(cluster: &Cluster, database: &LocalDatabase, node: NodeId) -> Option<String> {
    if !is_damaged(cluster, node) {
        return None;
    }
    let request = PageRequest::Status { starts_check: false };
    let check: NodePageCheck = call_any(cluster, database, node, &request).await.ok()?;
    let damage = check.damage.iter().find(|damage| damage.kind == DamageKind::InvalidPage)?;

    let name = member_name(node, &cluster.store.state());
    Some(format!(
        "A base backup of {name} would fail, as {damage}. Repair that on {name} first: run REINDEX for an index, or \
         restore, truncate or drop the table"
    ))
}

/// Returns whether `obstacle` casts doubt on a node's database. Mirrored files are no part of a base backup.
pub(crate) fn is_bad_database(obstacle: Obstacle) -> bool {
    obstacle.kind() == ObstacleKind::BadData && obstacle != Obstacle::Reported(NodeCondition::FilesBehind)
}

/// Returns a standby other than `target` whose files are shown to be complete. It may have an obstacle that concerns
/// only its clients, as the alternative is a copy of damaged data or none.
pub(crate) async fn find_sound_standby(
    cluster: &Cluster,
    database: &LocalDatabase,
    active: NodeId,
    target: NodeId,
) -> Option<NodeId> {
    let state = cluster.store.state();
    let data_nodes = state.members.values().filter(|member| member.capabilities().holds_data);
    let standbys: Vec<_> = data_nodes.map(|member| member.id).filter(|node| ![active, target].contains(node)).collect();

    for node in standbys {
        if is_sound_standby(cluster, database, node).await {
            return Some(node);
        }
    }
    None
}

/// Returns whether the standby `node` has no obstacle that affects a copy, and its files are shown to be complete.
pub(crate) async fn is_sound_standby(cluster: &Cluster, database: &LocalDatabase, node: NodeId) -> bool {
    let affects_copy =
        |it: Obstacle| is_bad_database(it) || it.kind() == ObstacleKind::Unusable && it != Obstacle::NotRunning;
    if cluster.readiness_of(node).known_obstacles().any(affects_copy) {
        return false;
    }

    match find_short_files(cluster, database, node).await {
        // A node that finds damage now reports it.
        Ok(damage) => damage.is_empty(),
        Err(error) => {
            tracing::info!(%error, "{} is not copied, as it is unchecked", member_name(node, &cluster.store.state()));
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_of_a_node_that_lacks_mirrored_files_is_healthy() {
        let conditions = [NodeCondition::FilesBehind, NodeCondition::DataDamaged];
        assert_eq!(conditions.map(Obstacle::Reported).map(is_bad_database), [false, true]);
    }
}
