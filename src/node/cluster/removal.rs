//! Removal of cluster members. A data node that becomes a replica takes the same steps, except for the last.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::ActionResponse;
use hasup_base::gate::Gate;
use hasup_base::sys::clock::boot_now;
use hasup_base::types::{BootTime, NodeId};
use hasup_ha::capabilities::Capabilities;
use hasup_ha::condition::NodeCondition;
use hasup_ha::guards::quorum_obstacle;
use hasup_ha::operations::membership::{ReplicaView, TooFewReplicas, abandoned_removal, assignment_depends_on};
use hasup_ha::readiness::Obstacle;
use hasup_ha::record::{DecisionExplanation, EventKind, Member, MemberKind};
use hasup_store::tables::{Command, ReplicatedState, exclusion, releases};
use tokio::time::sleep;

use super::errors::{ApiResult, refusal_error};
use super::major_upgrade::{lost_way_back_note, require_not_held_back};
use super::operations::{removal_of, start_member_change};
use super::replicas::{FutureReplicas, is_replica, stays_as_replica};
use super::{Cluster, OPERATOR_REQUEST_RULE, STORE_WRITE_TIMEOUT, find_member, member_name};

/// Timeout for a member that is being removed to leave the voter sets and the synchronous standby sets.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay after which the Raft leader completes a removal whose command was interrupted.
const INTERRUPTED_REMOVAL_DELAY: Duration = Duration::from_secs(40);

/// The advice after a removal.
pub(crate) const ROTATION_ADVICE: &str =
    "A removed machine keeps its rights on the cluster until its disk is wiped. `hasup secret rotate` takes them away";

/// The reason why a member is removed, for the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RemovalCause {
    Operator,
    /// Autopilot cleans up a dead server of `hasup agent`.
    Autopilot,
    /// A server of `hasup agent` has lost its disk, and joins again.
    Replaced,
}

/// Returns whether the last step of a removal may be taken: the current assignment does not depend on `node`, and its
/// active node has all confirmed files (L31f). That node stays a member, so a failover after this check loses none.
pub(super) fn is_ready_for_removal(cluster: &Cluster, node: NodeId) -> bool {
    cluster.store.state().assignment.as_ref().is_none_or(|record| {
        !assignment_depends_on(&record.value, node)
            && (cluster.local_node.is_agent || *cluster.role.finished_takeover.lock() == Some(record.value.generation))
    })
}

/// Removes a member that is not active. It first leaves the voter sets and the synchronous standby sets, so that
/// nothing depends on it.
pub(crate) async fn remove_member(cluster: &Cluster, name: &str, cause: RemovalCause) -> ApiResult {
    // Only a quorum can confirm that a node is no member.
    let is_confirmed = cluster.store.state().member_named(name).is_none() && cluster.store.read().await.is_ok();
    let state = cluster.store.state();
    if let Some(excluded) = exclusion::rejoin_candidates(&state).find(|excluded| excluded.name.as_str() == name) {
        return remove_excluded_member(cluster, &state, excluded).await;
    }
    let Member { id, kind, .. } = *find_member(&state, name).map_err(|error| error.with_already_holds(is_confirmed))?;
    if is_active(&state, id) && state.members.len() == 1 {
        return Err(refusal_error(format!(
            "{name} is the only node of its cluster and was not removed. It has the only copy of the data. To \
                 delete the cluster with that data, run `hasup destroy --yes` there"
        )));
    }
    let (fact, rule) = match cause {
        RemovalCause::Operator => (format!("an operator asked to remove {name}"), OPERATOR_REQUEST_RULE),
        RemovalCause::Autopilot => (format!("{name} is dead, and enough other servers vote"), "cleanup_dead_servers"),
        RemovalCause::Replaced => (format!("a server with an empty disk has the name or address of {name}"), "L32"),
    };
    let way_back = lost_way_back_note(&state, id);
    let why =
        DecisionExplanation { facts: vec![fact + &way_back], rule: rule.to_owned(), step: format!("removes {name}") };
    leave_assignment(cluster, name, id, Departure::Removal).await?;

    // Changing those sets has created new generations.
    let generation =
        cluster.store.state().assignment.as_ref().map(|record| record.value.generation).unwrap_or_default();
    let event = cluster.new_history_event(EventKind::MemberRemoved, generation, why);
    match cluster.store.write(Command::RemoveMember { id }, Some(event), STORE_WRITE_TIMEOUT).await {
        // The Raft leader has already completed the removal.
        Err(_) if !cluster.store.state().members.contains_key(&id) => {}
        done => drop(done?),
    }
    // The member is gone, so a leftover goal is harmless. The Raft leader may also have dropped it first.
    if let Err(error) = cluster.update_cluster_goals(None, |goals| goals.without_membership_goals_for(id)).await {
        tracing::info!(%error, "{name} was removed, but its removal request could not be cleared");
    }
    // A replacement node is not in the clients' connection strings.
    let clients = match Capabilities::unmarked(kind).holds_data && cluster.local_node.has_database {
        true => {
            ". If a node with another address takes its place, clients find that one only by a new connection string: \
                 `hasup dsn` prints it"
        }
        false => "",
    };
    Ok(ActionResponse::response(format!(
        "{name} was removed from the cluster{way_back}. Run `hasup destroy --yes` there before it joins again{clients}. \
         {ROTATION_ADVICE}"
    )))
}

/// Turns a data node that is not active into a replica. It leaves the sets as in a removal, under the same guards.
pub(crate) async fn turn_into_replica(cluster: &Cluster, name: &str) -> Result<(), ApiError> {
    let id = find_member(&cluster.store.state(), name)?.id;
    leave_assignment(cluster, name, id, Departure::ToReplica).await?;
    keep_as_replica(cluster, id).await
}

/// Takes the last steps that make `node` a replica, unless they have been taken.
async fn keep_as_replica(cluster: &Cluster, node: NodeId) -> Result<(), ApiError> {
    let command = |state: &ReplicatedState| {
        let name = member_name(node, state);
        let before = find_member(state, &name)?;
        let is_changed = !before.capabilities().is_replica();
        if is_changed && !state.goals.removing.contains(&node) {
            return Err(refusal_error(format!("The change of {name} was cancelled. It stays a data node")));
        }

        let fact = is_changed.then(|| format!("an operator asked to make {name} a replica"));
        let step = format!("{name} becomes a replica");
        let event = cluster.setting_change_event(EventKind::MemberChanged, fact.into_iter().collect(), step);
        let member = Member { kind: MemberKind::Replica, ..before.clone() };
        Ok((Command::ChangeMember { expected: state.members_index, member }, event, ()))
    };
    cluster.write_if_changed(command).await?;
    cluster.update_cluster_goals(None, |goals| goals.without_removal(node)).await?;
    Ok(())
}

/// The end of a member that leaves the voter sets and the synchronous standby sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Departure {
    Removal,
    ToReplica,
}

fn is_active(state: &ReplicatedState, node: NodeId) -> bool {
    state.assignment.as_ref().is_some_and(|record| record.value.node == node)
}

/// Orders the member `id`, which is called `name`, out of the sets, and waits until the last step may be taken.
async fn leave_assignment(cluster: &Cluster, name: &str, id: NodeId, departure: Departure) -> Result<(), ApiError> {
    let (change, changed) = match departure {
        Departure::Removal => ("removal", "removed"),
        Departure::ToReplica => ("change", "changed"),
    };
    let require_not_active = |state: &ReplicatedState| match is_active(state, id) {
        true => Err(refusal_error(format!(
            "{name} is active and was not {changed}. Run `hasup switchover` first, then repeat this"
        ))),
        false => Ok(()),
    };
    require_not_active(&cluster.store.state())?;
    record_departure(cluster, name, id, departure).await?;

    let ordered = |state: &ReplicatedState| {
        require_not_active(state)?;
        require_enough_remaining_replicas(cluster, state, id, &format!("Nothing was {changed}"))?;
        require_remaining_undamaged_database(cluster, state, id)?;
        if !is_replica(state, id) {
            require_remaining_quorum(cluster, state, id)?;
        }
        if departure == Departure::ToReplica {
            require_not_held_back(state, id, "it cannot become a replica")?;
        }
        Ok(state.goals.with_removal(id))
    };
    start_member_change(cluster, || removal_of(cluster, id), None, ordered).await?;

    // Wait until the Raft leader has taken the node out of the voter sets and the synchronous standby sets.
    let is_out = async {
        // This node may not have applied the order yet.
        let _unconfirmed = cluster.store.read().await;
        while cluster.store.state().goals.removing.contains(&id) && !is_ready_for_removal(cluster, id) {
            sleep(REMOVAL_POLL_INTERVAL).await;
        }
    };
    let waited = tokio::time::timeout(REMOVAL_TIMEOUT, is_out).await.is_ok();

    let is_cancelled = |state: &ReplicatedState| {
        let is_done = !state.members.contains_key(&id) || (departure == Departure::ToReplica && is_replica(state, id));
        !is_done && !state.goals.removing.contains(&id)
    };
    if is_cancelled(&cluster.store.state()) && is_cancelled(&*cluster.store.read().await?) {
        return Err(refusal_error(format!(
            "The {change} of {name} was cancelled. It stays a member. `hasup history` says why"
        )));
    }
    if !waited {
        return Err(ApiError::new(
            ErrorCode::Unknown,
            format!(
                "{name} is not {changed} yet, because the cluster still depends on it. The cluster continues the \
                 {change}. Look at `hasup status`, then run this command again"
            ),
        ));
    }
    Ok(())
}

/// Stores how the departure of `id` ends, so that the Raft leader can complete it. This precedes the order, and also
/// discards the entry of an earlier one.
async fn record_departure(cluster: &Cluster, name: &str, id: NodeId, departure: Departure) -> Result<(), ApiError> {
    let stays = departure == Departure::ToReplica;
    if !releases::all_members_support(&cluster.store.state(), Gate::Replicas) {
        return Ok(());
    }
    let state = cluster.store.read().await?;
    if stays_as_replica(&state, id)? == stays {
        return Ok(());
    }
    if stays && state.goals.removing.contains(&id) {
        return Err(refusal_error(format!("{name} is being removed. Nothing was changed")));
    }

    let change = |record: Option<FutureReplicas>| {
        let FutureReplicas(mut nodes) = record.unwrap_or_default();
        nodes.retain(|node| *node != id && state.members.contains_key(node));
        nodes.extend(stays.then_some(id));
        Ok(Some(FutureReplicas(nodes)))
    };
    cluster.update_record(change, None).await
}

/// Removes a machine that a recovery excluded, so that it can never rejoin.
async fn remove_excluded_member(cluster: &Cluster, state: &ReplicatedState, excluded: &Member) -> ApiResult {
    let name = &excluded.name;
    if !releases::all_members_support(state, Gate::Exclusions) {
        return Err(refusal_error(format!(
            "{name} was excluded by a recovery, and can only be removed once all members run hasup {}. Nothing was \
                 removed. Upgrade them first",
            Gate::Exclusions.release()
        )));
    }
    let facts = vec![format!("an operator asked to remove {name}, which a recovery had excluded")];
    let event = cluster.setting_change_event(EventKind::MemberRemoved, facts, format!("removes {name}"));
    cluster.store.write(Command::RemoveMember { id: excluded.id }, event, STORE_WRITE_TIMEOUT).await?;
    let risk = cluster.wording("Its database may hold rows", "It may hold files and keys");
    Ok(ActionResponse::response(format!(
        "{name} was removed from the cluster and can no longer rejoin. {risk} that the cluster lacks. \
             Run `hasup destroy --yes` there before it joins again. {ROTATION_ADVICE}"
    )))
}

fn data_nodes(state: &ReplicatedState) -> BTreeSet<NodeId> {
    state.members.values().filter(|it| it.capabilities().holds_data).map(|it| it.id).collect()
}

fn replica_view<'a>(state: &'a ReplicatedState, data_nodes: &'a BTreeSet<NodeId>) -> ReplicaView<'a> {
    ReplicaView {
        data_nodes,
        assignment: state.assignment.as_ref().map(|it| &*it.value),
        goals: &state.goals,
        durability: state.options.durability,
    }
}

/// Fails if `leaving` has the last database without known damage. A rebuild checks that when it chooses its source.
fn require_remaining_undamaged_database(
    cluster: &Cluster,
    state: &ReplicatedState,
    leaving: NodeId,
) -> Result<(), ApiError> {
    let data_nodes = data_nodes(state);
    let view = replica_view(state, &data_nodes);
    if !view.has_last_undamaged_database(leaving, |node| cluster.current_heartbeat_report(node)) {
        return Ok(());
    }

    let name = member_name(leaving, state);
    Err(refusal_error(format!(
        "{name} has the last database without known damage. Nothing was removed. Repair the other nodes first: `hasup \
         status` there shows how. To give up the data of {name}, stop hasup there and run `hasup nodes remove {name}`"
    )))
}

/// Fails if, without the database of `leaving`, fewer than two nodes or fewer than commits need would hold the
/// database, while another data node is unreachable, not streaming or has bad data. `undone` is the sentence that
/// tells the operator what was not done.
pub(crate) fn require_enough_remaining_replicas(
    cluster: &Cluster,
    state: &ReplicatedState,
    leaving: NodeId,
    undone: &str,
) -> Result<(), ApiError> {
    super::zones::require_another_confirming_standby(cluster, state, leaving, undone)?;

    let data_nodes = data_nodes(state);
    let view = replica_view(state, &data_nodes);
    let name = member_name(leaving, state);
    let checked = view.check_remaining_copies(leaving, |node| cluster.current_heartbeat_report(node));
    let (lacking, remaining, needed) = match checked {
        Ok(()) => return Ok(()),
        Err(TooFewReplicas::Missing { lacking, remaining, needed }) => (lacking, remaining, needed),
        Err(TooFewReplicas::Unreliable { node, condition }) => {
            let impaired = member_name(node, state);
            return Err(refusal_error(format!(
                "{impaired} {}. Without {name}, fewer than two nodes would hold a reliable copy of the data. {undone}. \
                 Repair {impaired} first: `hasup status` there shows how",
                Obstacle::Reported(condition).phrase()
            )));
        }
    };

    require_not_held_back(state, lacking, &format!("too few nodes would hold the database without {name}"))?;
    let lost = member_name(lacking, state);
    if !cluster.local_node.has_database {
        return Err(refusal_error(format!(
            "{lost} is unreachable. Without {name}, only one node would hold the data. {undone}. Wait until `hasup \
             status` shows {lost} as a standby, or remove {lost} if it is lost for good"
        )));
    }
    let left = match remaining {
        0 | 1 => "only one node would hold the database".to_owned(),
        some => {
            format!("only {some} nodes would hold the database, and writes would stop, because commits need {needed}")
        }
    };
    Err(refusal_error(format!(
        "{lost} is unreachable or does not stream. Without {name}, {left}. {undone}. Wait until `hasup status` \
             shows that {lost} streams, or remove {lost} if it is lost for good"
    )))
}

/// Fails if the voters that remain without `leaving` might not form a quorum, as their links or their Raft fail.
fn require_remaining_quorum(cluster: &Cluster, state: &ReplicatedState, leaving: NodeId) -> Result<(), ApiError> {
    let stays = |member: &Member| {
        member.id != leaving && member.capabilities().votes && !state.goals.removing.contains(&member.id)
    };
    let remaining = state.members.values().filter(|member| stays(member));
    let remaining: Vec<_> = remaining.map(|member| (member.id, cluster.readiness_of(member.id))).collect();
    let Some((node, obstacle)) = quorum_obstacle(&cluster.readiness_of(leaving), &remaining) else { return Ok(()) };

    let name = member_name(leaving, state);
    let impaired = member_name(node, state);
    // Only the node with the broken link knows where that link leads, and which port it concerns.
    if obstacle == Obstacle::Reported(NodeCondition::LinkBroken) {
        let risk = cluster.wording(
            "lose the quorum if that concerns the peer port, or be unable to replicate if it concerns PostgreSQL's port",
            "lose the quorum",
        );
        return Err(refusal_error(format!(
            "{impaired} {}. Without {name}, the other nodes could {risk}. Nothing was removed. Repair that first: \
             `hasup status` on {impaired} shows more. If it only fails to reach {name}, run this command on {impaired}",
            obstacle.phrase()
        )));
    }
    Err(refusal_error(format!(
        "{impaired} {}. Without {name}, the other nodes could lose the quorum, and writes would stop. Nothing was \
         removed. Repair that first: `hasup status` on {impaired} shows more",
        obstacle.phrase()
    )))
}

/// On the Raft leader, completes removals whose command was interrupted, and cancels that of the active node. `since`
/// records when each was first seen with only its last step missing.
pub(crate) async fn finish_interrupted_removals(
    cluster: &Cluster,
    state: &ReplicatedState,
    since: &mut BTreeMap<NodeId, BootTime>,
) {
    if let Some(node) = abandoned_removal(&state.goals, state.assignment.as_ref().map(|it| &*it.value)) {
        let name = member_name(node, state);
        let (facts, step) = (vec![format!("{name} has become active")], format!("the removal of {name} is cancelled"));
        let event = cluster.setting_change_event(EventKind::MemberChanged, facts, step);
        let command = Command::set_goals(Some(state.goals.index), state.goals.without_removal(node));
        if let Err(error) = cluster.store.write(command, event, STORE_WRITE_TIMEOUT).await {
            tracing::info!(%error, "could not cancel the removal of {name} yet, retrying");
        }
    }
    let now = boot_now();
    let is_out = |id: &NodeId| {
        let record = state.assignment.as_ref();
        state.members.contains_key(id) && record.is_none_or(|record| !assignment_depends_on(&record.value, *id))
    };
    since.retain(|id, _| state.goals.value.removing.contains(id) && is_out(id));
    for id in state.goals.value.removing.iter().copied().filter(is_out) {
        if now.since(*since.entry(id).or_insert(now)) < INTERRUPTED_REMOVAL_DELAY || !is_ready_for_removal(cluster, id)
        {
            continue;
        }
        let name = member_name(id, state);
        // The status reports an unreadable record.
        let Ok(stays) = stays_as_replica(state, id) else { continue };
        if stays {
            if let Err(error) = keep_as_replica(cluster, id).await {
                tracing::info!(%error, "{name} could not become a replica yet, retrying");
            }
            since.remove(&id);
            continue;
        }

        let why = DecisionExplanation {
            facts: vec![format!("an operator asked to remove {name}, and the command was interrupted")],
            rule: "an operator's order".to_owned(),
            step: format!("removes {name}"),
        };
        let generation = state.assignment.as_ref().map(|record| record.value.generation).unwrap_or_default();
        let event = cluster.new_history_event(EventKind::MemberRemoved, generation, why);
        match cluster.store.write(Command::RemoveMember { id }, Some(event), STORE_WRITE_TIMEOUT).await {
            Ok(_) => tracing::info!("{name} was removed from the cluster, as ordered"),
            Err(error) => tracing::info!(%error, "{name} could not be removed yet, retrying"),
        }
        since.remove(&id);
    }
}
