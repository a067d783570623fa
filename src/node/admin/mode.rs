//! Node modes: how the `mode` setting maps to the node's priority and `nofailover` mark, and when it is applied.
//!
//! Only priority and `nofailover` affect failover; a mode is a name for a combination of the two. The setting is
//! applied when it is new or has changed, not at every start, so that an operator's later changes persist.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::ActionResponse;
use hasup_base::sys::fs::write_durably;
use hasup_base::types::{NodeId, NodeMode};
use hasup_ha::record::{EventKind, Member};
use hasup_store::tables::{Command, ReplicatedState};
use tokio::time::sleep;

use crate::cluster::errors::{ApiResult, refusal_error};
use crate::cluster::{Cluster, find_member};
use crate::links::declared_health::SwitchoverRequirement;
use crate::links::switchover::SwitchoverCoordinator;

/// The delay before retrying to apply the `mode` setting after a transient error. A refusal is not retried.
const MODE_RETRY_DELAY: Duration = Duration::from_secs(3);

/// Returns the priority and the `nofailover` mark that `mode` implies for the member `me`.
///
/// # Errors
/// Fails if no node would be left that can become active automatically, or if the mode does not fit the member's kind.
fn failover_preferences_for_mode(mode: NodeMode, me: NodeId, state: &ReplicatedState) -> Result<(u32, bool), String> {
    let Some(own) = state.members.get(&me) else { return Err("This node is not a member".to_owned()) };
    let others = || state.members.values().map(|member| &**member).filter(|member: &&Member| member.id != me);
    match mode {
        _ if own.capabilities().is_replica() => {
            Err(format!("{0} is a replica. `hasup nodes set {0} replica=false` makes it a data node", own.name))
        }
        _ if !own.capabilities().holds_data => {
            Err(format!("{} is a witness and holds no data, so it cannot become active", own.name))
        }
        NodeMode::Witness => Err(format!(
            "{} holds data. A node becomes a witness only when it joins: remove it, then run `hasup join --mode \
             witness`",
            own.name
        )),
        NodeMode::Replica => Err(format!("{0} is a data node. Run `hasup nodes set {0} replica=true`", own.name)),
        NodeMode::Auto | NodeMode::Standby | NodeMode::HotStandby => Ok((own.priority, false)),
        NodeMode::Master => {
            let highest = others().map(|member| member.priority).max();
            Ok((own.priority.max(highest.map_or(0, |highest| highest.saturating_add(1))), false))
        }
        NodeMode::HotBackup => {
            if !others().any(|member| member.capabilities().may_become_active) {
                return Err(format!(
                    "No other node could become active by itself: without {}, writes would stop at the next failover",
                    own.name
                ));
            }
            Ok((own.priority, true))
        }
    }
}

fn applied_mode_path(data_dir: &Path) -> PathBuf {
    data_dir.join("mode")
}

/// Reads from the data directory the `mode` setting that was last applied on this node. Returns the default mode if
/// none is recorded.
fn read_applied_mode(data_dir: &Path) -> NodeMode {
    std::fs::read_to_string(applied_mode_path(data_dir)).ok().and_then(|text| text.parse().ok()).unwrap_or_default()
}

/// Sets this node's failover priority and `nofailover` mark from its configured `mode`, unless that mode was already
/// applied or it is no data node. Retries until the cluster accepts or refuses the change.
pub(crate) async fn apply_configured_mode(cluster: Arc<Cluster>, mode: NodeMode) {
    let data_dir = &cluster.local_node.data_dir;
    // The mode `replica` applies only to the join.
    if !cluster.local_node.holds_data() || mode == NodeMode::Replica || read_applied_mode(data_dir) == mode {
        return;
    }
    // A node that has just joined may not have applied its own membership yet.
    let mut states = cluster.store.records();
    if states.wait_for(|applied| applied.state.members.contains_key(&cluster.local_node.me)).await.is_err() {
        return;
    }
    loop {
        match apply_mode_preferences(&cluster, mode).await {
            Ok((_, priority, nofailover)) => {
                let name = &cluster.local_node.name;
                match mode {
                    NodeMode::Master => tracing::info!(
                        priority,
                        "mode = {mode}: this node is preferred among equally safe ones; `hasup switchover {name}` makes it active now"
                    ),
                    _ if nofailover => tracing::info!(
                        "mode = {mode}: this node does not become active by itself; `hasup nodes set {name} nofailover=false` changes that"
                    ),
                    _ => tracing::info!(priority, "mode = {mode}: this node may become active"),
                }
                let path = applied_mode_path(data_dir);
                let note = move || write_durably(&path, mode.to_string().as_bytes(), 0o600);
                if !matches!(tokio::task::spawn_blocking(note).await, Ok(Ok(()))) {
                    tracing::warn!(
                        "could not record that the node's mode was applied; the next start applies it again"
                    );
                }
                return;
            }
            Err(error) if error.code == ErrorCode::Refused => {
                tracing::warn!("mode = {mode} has no effect: {error}");
                return;
            }
            Err(error) => {
                tracing::debug!(%error, "could not apply the node's mode yet, retrying");
                sleep(MODE_RETRY_DELAY).await;
            }
        }
    }
}

/// Sets this node's priority and `nofailover` mark according to `mode`, and returns whether they have changed, and
/// their values. Does not move the active role.
async fn apply_mode_preferences(cluster: &Cluster, mode: NodeMode) -> Result<(bool, u32, bool), ApiError> {
    let state = cluster.store.read().await?;
    let (priority, nofailover) = failover_preferences_for_mode(mode, cluster.local_node.me, &state)
        .map_err(|why| refusal_error(format!("{why}. Nothing was changed")))?;
    let (changed, _) =
        store_failover_preferences(cluster, cluster.local_node.name.as_str(), Some(priority), Some(nofailover)).await?;
    Ok((changed, priority, nofailover))
}

/// Changes this node's mode at an operator's request, with a switchover if needed: `master` takes the active role,
/// a standby mode hands it over.
pub(super) async fn change_node_mode(
    cluster: &Cluster,
    switchovers: &SwitchoverCoordinator,
    mode: NodeMode,
) -> ApiResult {
    let name = cluster.local_node.name.to_string();
    let state = cluster.store.read().await?;
    let before = find_member(&state, &name)?.clone();
    failover_preferences_for_mode(mode, cluster.local_node.me, &state)
        .map_err(|why| refusal_error(format!("{why}. Nothing was changed")))?;
    let is_active = state.assignment.as_ref().is_some_and(|record| record.value.node == cluster.local_node.me);
    let has_handed_over = match mode {
        NodeMode::Standby | NodeMode::HotStandby | NodeMode::HotBackup if is_active => {
            // Set the mark last, so that nothing has changed if no node takes over.
            switchovers.perform_switchover(None, SwitchoverRequirement::All).await?;
            true
        }
        NodeMode::Master if !is_active => {
            // Clear the mark first: a marked node is not chosen even on request.
            apply_mode_preferences(cluster, mode).await?;
            cluster.store.read().await?;
            if let Err(error) = switchovers.perform_switchover(Some(name.clone()), SwitchoverRequirement::All).await {
                if error.code == ErrorCode::Refused {
                    set_failover_preferences(cluster, &name, Some(before.priority), Some(before.nofailover)).await?;
                }
                return Err(error);
            }
            return Ok(ActionResponse::response(format!("{name} is active, and preferred among equally safe nodes")));
        }
        _ => false,
    };
    let (changed, priority, nofailover) = apply_mode_preferences(cluster, mode).await?;
    let message = match nofailover {
        true => format!("{name} is a standby and does not become active by itself"),
        false => format!("{name} may become active, with priority {priority}"),
    };
    Ok(ActionResponse::outcome(changed || has_handed_over, message))
}

async fn set_failover_preferences(
    cluster: &Cluster,
    name: &str,
    priority: Option<u32>,
    nofailover: Option<bool>,
) -> ApiResult {
    let (changed, message) = store_failover_preferences(cluster, name, priority, nofailover).await?;
    Ok(ActionResponse::outcome(changed, message))
}

/// Stores a member's priority and `nofailover` mark. Returns whether they have changed, and their description.
pub(super) async fn store_failover_preferences(
    cluster: &Cluster,
    name: &str,
    priority: Option<u32>,
    nofailover: Option<bool>,
) -> Result<(bool, String), ApiError> {
    let command = |state: &ReplicatedState| {
        let before = find_member(state, name)?;
        let mut member = before.clone();
        member.priority = priority.unwrap_or(member.priority);
        member.nofailover = nofailover.unwrap_or(member.nofailover);
        let told = |member: &Member| format!("priority {} and nofailover {}", member.priority, member.nofailover);
        let done = format!("{name} has {}", told(&member));
        let fact = (before != &member).then(|| format!("{done}, before it had {}", told(before)));
        let step = format!("the settings of {name} change");
        let event = cluster.setting_change_event(EventKind::MemberChanged, fact.into_iter().collect(), step);
        Ok::<_, ApiError>((Command::ChangeMember { expected: state.members_index, member }, event, done))
    };
    cluster.write_if_changed(command).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::member;
    use hasup_ha::record::MemberKind;

    #[test]
    fn mode_maps_to_priority_and_nofailover() {
        let mut state = ReplicatedState::default();
        for (id, priority, nofailover) in [(1, 100, false), (2, 99, true), (3, 98, false)] {
            state.members.insert(NodeId(id), Arc::new(Member { priority, ..member(id, nofailover) }));
        }
        let of = |state: &ReplicatedState, mode, me| failover_preferences_for_mode(mode, NodeId(me), state);
        assert_eq!(of(&state, NodeMode::Auto, 2), Ok((99, false)));
        assert_eq!(of(&state, NodeMode::Master, 2), Ok((101, false)));
        assert_eq!(of(&state, NodeMode::Master, 1), Ok((100, false)), "the node already has the highest priority");
        assert_eq!(of(&state, NodeMode::HotStandby, 3), Ok((98, false)), "it may be promoted");
        assert_eq!(of(&state, NodeMode::Standby, 2), Ok((99, false)));
        assert_eq!(of(&state, NodeMode::HotBackup, 3), Ok((98, true)));
        state.members.remove(&NodeId(1));
        assert!(of(&state, NodeMode::HotBackup, 3).unwrap_err().starts_with("No other node could become active"));
        assert!(of(&state, NodeMode::Witness, 3).unwrap_err().contains("only when it joins"));
        let witness = Member { kind: MemberKind::Witness, ..member(4, false) };
        state.members.insert(NodeId(4), Arc::new(witness));
        assert!(of(&state, NodeMode::HotBackup, 3).is_err(), "a witness takes no writes");
        assert!(of(&state, NodeMode::Master, 4).unwrap_err().contains("is a witness"));
    }

    #[test]
    fn applied_mode_survives_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read_applied_mode(folder.path()), NodeMode::Auto, "the default if no mode was ever applied");
        std::fs::write(applied_mode_path(folder.path()), NodeMode::HotStandby.to_string()).unwrap();
        assert_eq!(read_applied_mode(folder.path()), NodeMode::HotStandby);
    }
}
