//! The limits on replicas, and the record of the data nodes that are becoming one (L37).

use std::collections::BTreeSet;

use hasup_api::error::ApiError;
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_ha::replica::MAX_REPLICAS;
use hasup_store::tables::{ReplicatedState, StoredRecord, UnreadableRecord, releases};
use serde::{Deserialize, Serialize};

use super::errors::refusal_error;
use super::{Cluster, find_member};

/// The members whose removal ends with their becoming a replica. An entry counts only while its node is being removed.
/// Since 0.24.0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct FutureReplicas(pub(crate) BTreeSet<NodeId>);

impl StoredRecord for FutureReplicas {
    const NAME: &'static str = "future_replicas";
}

/// Returns whether the removal of `node` is meant to leave it a replica.
pub(crate) fn stays_as_replica(state: &ReplicatedState, node: NodeId) -> Result<bool, UnreadableRecord> {
    Ok(state.record::<FutureReplicas>()?.is_some_and(|record| record.0.contains(&node)))
}

/// Returns whether `node` is a member and a replica.
pub(crate) fn is_replica(state: &ReplicatedState, node: NodeId) -> bool {
    state.members.get(&node).is_some_and(|member| member.capabilities().is_replica())
}

/// Returns the id of the member `name`, if it is a delayed replica.
pub(crate) fn find_delayed_replica(state: &ReplicatedState, name: &str) -> Result<NodeId, ApiError> {
    let member = find_member(state, name)?;
    member.capabilities().is_delayed().then_some(member.id).ok_or_else(|| {
        refusal_error(format!("{name} is no delayed replica. Nothing was done. See `hasup manual replicas`"))
    })
}

/// Returns why the cluster can have no further replica, as a clause, or `None` if it can.
pub(crate) fn obstacle_to_another_replica(cluster: &Cluster, state: &ReplicatedState) -> Option<String> {
    let is_counted = |node: &&NodeId| is_replica(state, **node) && !state.goals.replacing.contains_key(node);
    if !cluster.local_node.has_database {
        Some("a cluster without a database has no replicas".to_owned())
    } else if let Some(old) = releases::member_too_old_for(state, Gate::Replicas) {
        Some(format!("{} runs hasup {}, which knows no replicas, so upgrade all nodes first", old.name, old.version))
    } else if state.members.keys().filter(is_counted).count() >= MAX_REPLICAS {
        Some(format!("the cluster has {MAX_REPLICAS} replicas, which is the limit"))
    } else {
        None
    }
}
