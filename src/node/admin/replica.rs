//! Turns a data node into a replica, and a replica into a data node (L37).

use hasup_api::error::ApiError;
use hasup_ha::operations::membership::has_current_copy;
use hasup_ha::record::{Durability, EventKind, Member, MemberKind};
use hasup_store::tables::{Command, ReplicatedState};

use crate::cluster::errors::refusal_error;
use crate::cluster::removal::turn_into_replica;
use crate::cluster::replicas::obstacle_to_another_replica;
use crate::cluster::zones::zones_of;
use crate::cluster::{Cluster, find_member};

/// Makes the node `name` a replica or a data node. Returns whether that has changed it, and a sentence on the result.
pub(super) async fn set_replica(cluster: &Cluster, name: &str, is_replica: bool) -> Result<(bool, String), ApiError> {
    let state = cluster.store.read().await?;
    let capabilities = find_member(&state, name)?.capabilities();
    if !capabilities.holds_database {
        return Err(refusal_error(format!(
            "{name} is a witness and holds no database. Nothing was changed. Remove it, and let it join again"
        )));
    }
    if capabilities.is_delayed() {
        return Err(refusal_error(format!(
            "{name} is a delayed replica, and stays one. Nothing was changed. Remove it, and let it join without --delay"
        )));
    }
    if !is_replica {
        return turn_into_data_node(cluster, name).await;
    }

    let done = format!("{name} is a replica. It serves reads, and never votes, confirms commits or takes over");
    if capabilities.is_replica() {
        return Ok((false, done));
    }
    if let Some(obstacle) = obstacle_to_another_replica(cluster, &state) {
        return Err(refusal_error(format!("{name} cannot become a replica: {obstacle}. Nothing was changed")));
    }
    turn_into_replica(cluster, name).await?;
    Ok((true, done))
}

/// The Raft leader then treats the node like one that has just joined, and adds it to the sets once it streams.
async fn turn_into_data_node(cluster: &Cluster, name: &str) -> Result<(bool, String), ApiError> {
    let command = |state: &ReplicatedState| {
        let before = find_member(state, name)?;
        let is_changed = before.capabilities().is_replica();
        if is_changed {
            require_fit_as_data_node(cluster, state, before)?;
        }

        let fact = is_changed.then(|| format!("an operator asked to make the replica {name} a data node"));
        let step = format!("{name} becomes a data node");
        let event = cluster.setting_change_event(EventKind::MemberChanged, fact.into_iter().collect(), step);
        let member = Member { kind: MemberKind::Data, ..before.clone() };
        let done = format!("{name} is a data node. `hasup dsn` prints the connection string that includes it");
        Ok((Command::ChangeMember { expected: state.members_index, member }, event, done))
    };
    cluster.write_if_changed(command).await
}

fn require_fit_as_data_node(cluster: &Cluster, state: &ReplicatedState, replica: &Member) -> Result<(), ApiError> {
    let name = &replica.name;
    let refusal = |why: String, advice: String| Err(refusal_error(format!("{why}. Nothing was changed. {advice}")));
    if state.goals.removing.contains(&replica.id) {
        return refusal(
            format!("Another change of {name} is running"),
            "Wait until `hasup status` shows its end".into(),
        );
    }
    // The next failover would put it into the synchronous standby set.
    if !has_current_copy(&cluster.readiness_of(replica.id)) {
        let why = format!("{name} is unreachable or does not stream, so commits could have to wait for it");
        return refusal(why, format!("`hasup status` on {name} shows more"));
    }
    if state.options.durability == Durability::TwoZones && zones_of(state).of(replica.id).is_none() {
        let why = "With durability=two_zones, a data node needs a zone".to_owned();
        return refusal(why, format!("Run `hasup nodes set {name} zone=NAME` first"));
    }
    Ok(())
}
