//! The guards of `durability=two_zones`: they refuse changes after which no commit could reach a second zone.

use std::collections::BTreeSet;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_base::types::NodeId;
use hasup_ha::operations::membership::has_current_copy;
use hasup_ha::record::Durability;
use hasup_ha::zones::Zones;
use hasup_store::tables::{Command, ReplicatedState};
use tokio::time::{sleep, timeout};

use super::errors::refusal_error;
use super::{Cluster, member_name};

/// Timeout for the synchronous standbys to follow a change of the zones or of the durability.
const SET_CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the members' zones. If their record is unreadable, which the status reports, no member counts as being apart
/// from another, so `two_zones` blocks commits instead of weakening them.
pub(crate) fn zones_of(state: &ReplicatedState) -> Zones {
    state.record().ok().flatten().unwrap_or_default()
}

/// Returns the data nodes that are active or stream, and are not being removed.
fn current_data_nodes(cluster: &Cluster, state: &ReplicatedState) -> BTreeSet<NodeId> {
    let data_nodes = state.members.values().filter(|member| member.capabilities().confirms_commits);
    let staying = data_nodes.map(|member| member.id).filter(|node| !state.goals.removing.contains(node));
    staying.filter(|node| has_current_copy(&cluster.readiness_of(*node))).collect()
}

/// Fails unless commits could go on with `zones` under `durability=two_zones`.
pub(crate) fn require_two_zones(cluster: &Cluster, state: &ReplicatedState, zones: &Zones) -> Result<(), ApiError> {
    let mut data_nodes = state.members.values().filter(|member| member.capabilities().holds_data);
    if let Some(member) = data_nodes.find(|member| zones.of(member.id).is_none()) {
        return Err(refusal_error(format!(
            "durability=two_zones needs a zone on every data node, and {name} would have none. Nothing was changed. \
             `hasup nodes set {name} zone=NAME` sets one",
            name = member.name
        )));
    }

    if zones.span_two(current_data_nodes(cluster, state)) {
        return Ok(());
    }
    Err(refusal_error(
        "With durability=two_zones, all writes would wait, because no standby outside the active node's zone would be \
         streaming. Nothing was changed. Start or join a data node in another zone first",
    ))
}

/// Returns whether `durability=two_zones` is set, and commits wait because no second zone has a current copy.
pub(crate) fn lacks_second_zone(cluster: &Cluster, state: &ReplicatedState) -> bool {
    state.options.durability == Durability::TwoZones && !zones_of(state).span_two(current_data_nodes(cluster, state))
}

/// Returns whether `durability=two_zones` is set, and commits could not go on without the data node `node`.
pub(crate) fn commits_depend_on(cluster: &Cluster, state: &ReplicatedState, node: NodeId) -> bool {
    let holds_data = state.members.get(&node).is_some_and(|member| member.capabilities().holds_data);
    let others = || current_data_nodes(cluster, state).into_iter().filter(|other| *other != node);
    state.options.durability == Durability::TwoZones && holds_data && !zones_of(state).span_two(others())
}

/// Fails if the standby `leaving` is the last one that can confirm commits under `durability=two_zones`. `undone` is the
/// sentence that tells the operator what was not done.
pub(crate) fn require_another_confirming_standby(
    cluster: &Cluster,
    state: &ReplicatedState,
    leaving: NodeId,
    undone: &str,
) -> Result<(), ApiError> {
    let may_confirm = state.assignment.as_ref().is_some_and(|it| zones_of(state).are_apart(leaving, it.node));
    if !may_confirm || !commits_depend_on(cluster, state, leaving) {
        return Ok(());
    }

    // A base backup waits for an established assignment, which in turn waits for a standby in another zone.
    let can_join = state.assignment.as_ref().is_some_and(|assignment| assignment.opened);
    let advice = if can_join { "Add a data node in another zone first, or run" } else { "First run" };
    Err(refusal_error(format!(
        "Without {}, all writes would wait, because no other standby outside the active node's zone streams \
         (durability=two_zones). {undone}. {advice} `hasup options set durability=two_nodes`",
        member_name(leaving, state)
    )))
}

/// Waits until every commit is in two zones, if `durability=two_zones` is set. `has_changed` says whether the caller has
/// just changed that option or a zone.
pub(crate) async fn wait_until_commits_span_zones(cluster: &Cluster, has_changed: bool) -> Result<(), ApiError> {
    let waiting = async {
        loop {
            // This replica may not have applied the change yet.
            let state = cluster.store.read().await.ok()?;
            if state.options.durability != Durability::TwoZones {
                return Some(());
            }

            let zones = zones_of(&state);
            let in_effect = state.assignment.as_ref().filter(|assignment| {
                assignment.opened
                    && assignment.commit_sets.iter().all(|set| zones.is_satisfied_by(set, assignment.node))
            });
            if let Some(assignment) = in_effect {
                // The leader may have planned a set before the change. Writing the same assignment voids that plan.
                let command =
                    Command::SetAssignment { expected: assignment.index, assignment: (*assignment.value).clone() };
                if !has_changed || cluster.store.write(command, None, SET_CHANGE_TIMEOUT).await.is_ok() {
                    return Some(());
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(SET_CHANGE_TIMEOUT, waiting).await.ok().flatten().ok_or_else(|| {
        ApiError::new(
            ErrorCode::Unknown,
            "The change is stored, but it is not confirmed yet that every commit is in two zones. The cluster continues \
             the change. `hasup status` shows what the loss of each zone would cost",
        )
    })
}
