//! `hasup nodes replace`: a new machine takes over the name, priority and `nofailover` mark of a lost member.
//!
//! The lost member stays in the sets until its successor has caught up, so votes, commits and files are never held by
//! fewer nodes than before.
//!
//! 1. The request adds the lost member to `replacing`.
//! 2. A machine joins under its name, and the lost member is renamed.
//! 3. Once the successor holds the database and the Raft log, nothing depends on the lost member
//!    ([`fully_replaced_members`]).
//! 4. The lost member is removed.

use std::collections::BTreeSet;

use hasup_api::error::ApiError;
use hasup_api::response::ActionResponse;
use hasup_base::sys::clock::boot_now;
use hasup_base::types::{NodeId, NodeName};
use hasup_ha::heartbeat::{NodeReport, PeerView};
use hasup_ha::operations::Operation;
use hasup_ha::record::{DecisionExplanation, EventKind, Member, OperatorGoals};
use hasup_ha::view::ClusterView;
use hasup_net::peer::join::JoinRequest;
use hasup_net::tls::host_of;
use hasup_store::tables::{Command, ReplicatedState};

use super::errors::{ApiResult, refusal_error};
use super::major_upgrade::lost_way_back_note;
use super::operations::start_operation;
use super::removal::is_ready_for_removal;
use super::version::require_all_versions_support_rebuild;
use super::{Cluster, STORE_WRITE_TIMEOUT, find_member, member_name};

/// Returns the name that a lost member gets when its successor takes its name.
fn lost_member_name(name: &NodeName, node: NodeId) -> NodeName {
    let named = format!("{name}-lost-{node}").parse();
    named.or_else(|_| format!("lost-{node}").parse()).unwrap_or_else(|_| name.clone())
}

/// Returns the lost member that a joining node called `name` is to replace.
fn member_awaiting_replacement<'a>(name: &NodeName, state: &'a ReplicatedState) -> Option<&'a Member> {
    let kept = state.goals.value.replacing.iter().filter(|(_, next)| next.is_none());
    let mut members = kept.filter_map(|(lost, _)| state.members.get(lost));
    // An earlier join may have been interrupted after the lost member was renamed.
    let is_it = |member: &Member| member.name == *name || member.name == lost_member_name(name, member.id);
    members.find(|member| is_it(member)).map(AsRef::as_ref)
}

/// Returns the lost members whose replacements have caught up with the Raft log and, for data nodes, have an intact
/// database. Only then may the lost members leave the voter sets and the synchronous standby sets.
///
/// `report_of` returns a member's current heartbeat report, if it is reachable.
pub(crate) fn fully_replaced_members<'a>(
    state: &ReplicatedState,
    caught_up: &BTreeSet<NodeId>,
    report_of: impl Fn(NodeId) -> Option<&'a NodeReport>,
) -> BTreeSet<NodeId> {
    let is_there = |next: NodeId| {
        let Some(member) = state.members.get(&next).filter(|_| caught_up.contains(&next)) else { return false };
        let holds = |report: &NodeReport| report.data.is_some_and(|data| data.is_intact);
        report_of(next).is_some_and(|report| !member.capabilities().holds_database || holds(report))
    };
    let replacing = state.goals.value.replacing.iter();
    replacing.filter(|(_, next)| next.is_some_and(is_there)).map(|(lost, _)| *lost).collect()
}

/// Marks a lost member for replacement by the next machine that joins under its name.
pub(crate) async fn mark_member_for_replacement(cluster: &Cluster, name: &str) -> ApiResult {
    let state = cluster.store.state();
    let Member { id, .. } = *find_member(&state, name)?;
    if state.assignment.as_ref().is_some_and(|record| record.value.node == id) {
        return Err(refusal_error(format!(
            "{name} is active. Nothing was done. If it is lost, wait until `hasup status` shows another active node, then \
                 repeat this"
        )));
    }
    let (pulses, now) = (cluster.heartbeats.view(), boot_now());
    let is_heard_by = |(node, peer): (&NodeId, &PeerView)| {
        (peer.is_recently_reachable(now) && peer.report.hears.contains(&id)).then(|| member_name(*node, &state))
    };
    let heard_by = match cluster.current_heartbeat_report(id) {
        Some(_) => Some(cluster.local_node.name.to_string()),
        None => pulses.peers.iter().find_map(is_heard_by),
    };
    if let Some(by) = heard_by {
        let rebuild = format!(" To rebuild its database, run `hasup nodes rebuild {name}`.");
        let rebuild = cluster.wording(&rebuild, "");
        return Err(refusal_error(format!(
            "{name} is not lost: {by} reaches it. Nothing was done.{rebuild} To put another machine in its place, stop \
             hasup on {name} first"
        )));
    }
    require_all_versions_support_rebuild(&state)?;
    let fact = format!("an operator ordered to replace {name}, which is lost");
    let step = format!("the place of {name} is kept for another machine");
    let event = cluster.setting_change_event(EventKind::MemberChanged, vec![fact], step);
    let keep = |state: &ReplicatedState| {
        let mut goals = OperatorGoals::clone(&state.goals);
        goals.replacing.entry(id).or_insert(None);
        Ok(Command::set_goals(Some(state.goals.index), goals))
    };
    start_operation(cluster, Operation::LostNodeRemoval(id), event, keep).await?;
    let part = cluster.wording("its part in votes and commits", "its vote");
    let way_back = lost_way_back_note(&state, id);
    Ok(ActionResponse::response(format!(
        "The place of {name} is kept for another machine: its name, its priority and {part}{way_back}"
    )))
}

/// Returns the lost member that the joining node is to replace, if any.
pub(crate) fn member_replaced_by_join<'a>(
    cluster: &Cluster,
    request: &JoinRequest,
    state: &'a ReplicatedState,
) -> Option<&'a Member> {
    let lost = member_awaiting_replacement(&request.name, state)?;
    let is_another = lost.pulse_key != request.pulse_key && lost.kind == request.kind;
    (is_another && cluster.current_heartbeat_report(lost.id).is_none()).then_some(lost)
}

/// Renames a lost member and releases its addresses for the joining node. The lost member is rejected if it comes
/// back.
///
/// # Errors
/// Fails if the store cannot be written.
pub(crate) async fn release_lost_member_identity(
    cluster: &Cluster,
    lost: &Member,
    request: &JoinRequest,
) -> Result<(), ApiError> {
    let name = lost_member_name(&request.name, lost.id);
    if lost.name == name {
        return Ok(());
    }
    let taken = request.certificate_hosts();
    let is_taken = |address: &str| taken.iter().any(|other| host_of(other) == host_of(address));
    let unless_taken = |address: &String| if is_taken(address) { String::new() } else { address.clone() };
    let mut pulse_key = [0; 32];
    pulse_key[..16].copy_from_slice(&hasup_store::request_id().to_le_bytes());
    pulse_key[16..].copy_from_slice(&hasup_store::request_id().to_le_bytes());
    let command = |state: &ReplicatedState| {
        let member = Member {
            name: name.clone(),
            peer_addresses: Vec::new(),
            api_address: unless_taken(&lost.api_address),
            postgres_host: unless_taken(&lost.postgres_host),
            pulse_key,
            ..lost.clone()
        };
        Ok::<_, ApiError>((Command::ChangeMember { expected: state.members_index, member }, None, ()))
    };
    cluster.store.read_modify_write(command, STORE_WRITE_TIMEOUT).await
}

/// Records that the newly joined member `next` replaces the lost member of that name, if there is one.
///
/// # Errors
/// Fails if the store cannot be written.
pub(crate) async fn record_replacement_member(
    cluster: &Cluster,
    name: &NodeName,
    next: NodeId,
) -> Result<(), ApiError> {
    let Some(lost) =
        member_awaiting_replacement(name, &cluster.store.state()).map(|member| member.id).filter(|lost| *lost != next)
    else {
        return Ok(());
    };
    let taken = |goals: &OperatorGoals| {
        let mut goals = goals.clone();
        goals.replacing.insert(lost, Some(next));
        goals
    };
    Ok(cluster.update_cluster_goals(None, taken).await?)
}

/// On the Raft leader, removes lost members that have been replaced, and drops replacement requests for members
/// that are back or gone.
pub(crate) async fn finish_member_replacements(cluster: &Cluster, state: &ReplicatedState, view: &ClusterView) {
    for (lost, next) in &state.goals.value.replacing {
        let is_over = match next {
            None => !state.members.contains_key(lost) || cluster.current_heartbeat_report(*lost).is_some(),
            Some(next) => !state.members.contains_key(lost) || !state.members.contains_key(next),
        };
        let is_out =
            view.members.get(lost).is_some_and(|member| member.is_leaving) && is_ready_for_removal(cluster, *lost);
        if is_over {
            tracing::info!(
                "the replacement of {} has ended: it is back, or it or its successor was removed",
                member_name(*lost, state)
            );
        } else if let Some(next) = next.filter(|_| is_out) {
            let (former, name) = (member_name(*lost, state), member_name(next, state));
            let why = DecisionExplanation {
                facts: vec![format!("{name} has taken its place, as an operator ordered")],
                rule: "an operator's order".to_owned(),
                step: format!("removes {former}"),
            };
            let generation = state.assignment.as_ref().map(|record| record.value.generation).unwrap_or_default();
            let event = cluster.new_history_event(EventKind::MemberRemoved, generation, why);
            match cluster.store.write(Command::RemoveMember { id: *lost }, Some(event), STORE_WRITE_TIMEOUT).await {
                Ok(_) => tracing::info!("{former} was removed, as {name} has taken its place"),
                Err(error) => {
                    tracing::info!(%error, "{former} could not be removed yet, retrying");
                    continue;
                }
            }
        } else {
            continue;
        }
        if let Err(error) = cluster.update_cluster_goals(None, |goals| goals.without_membership_goals_for(*lost)).await
        {
            tracing::info!(%error, "could not drop the replacement request for a lost node yet, retrying");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hasup_base::types::DataIncarnation;
    use hasup_ha::heartbeat::DataReport;
    use hasup_store::tables::Versioned;

    use super::super::tests::member;
    use super::*;

    #[test]
    fn lost_member_counts_until_its_successor_has_caught_up() {
        let mut state = ReplicatedState::default();
        for id in [1, 2, 3, 4] {
            state.members.insert(NodeId(id), Arc::new(member(id, false)));
        }
        let goals = OperatorGoals { replacing: [(NodeId(3), Some(NodeId(4)))].into(), ..OperatorGoals::default() };
        state.goals = Versioned { value: Arc::new(goals), index: 1 };
        let report = |is_intact| NodeReport {
            data: Some(DataReport {
                incarnation: DataIncarnation(1),
                is_intact,
                position: None,
                stated: None,
                replayed: None,
            }),
            ..NodeReport::default()
        };
        let of = |caught_up: &[u64], report: Option<&NodeReport>| {
            fully_replaced_members(&state, &caught_up.iter().copied().map(NodeId).collect(), |_| report)
        };
        let (whole, copied) = (report(true), report(false));
        assert_eq!(of(&[1, 2, 4], Some(&whole)), [NodeId(3)].into());
        assert_eq!(of(&[1, 2, 4], Some(&copied)), BTreeSet::new(), "it is being copied");
        assert_eq!(of(&[1, 2], Some(&whole)), BTreeSet::new(), "it lacks Raft's log");
        assert_eq!(of(&[1, 2, 4], None), BTreeSet::new(), "it is not heard");
    }

    #[test]
    fn replacement_is_found_by_name_after_an_interrupted_join() {
        let mut state = ReplicatedState::default();
        state.members.insert(NodeId(3), Arc::new(member(3, false)));
        let name: NodeName = "n3".parse().unwrap();
        assert!(member_awaiting_replacement(&name, &state).is_none(), "nobody has ordered it");
        let goals = OperatorGoals { replacing: [(NodeId(3), None)].into(), ..OperatorGoals::default() };
        state.goals = Versioned { value: Arc::new(goals), index: 1 };
        assert!(member_awaiting_replacement(&name, &state).is_some());
        assert!(member_awaiting_replacement(&"n4".parse().unwrap(), &state).is_none());
        let renamed = Member { name: lost_member_name(&name, NodeId(3)), ..member(3, false) };
        state.members.insert(NodeId(3), Arc::new(renamed));
        assert!(member_awaiting_replacement(&name, &state).is_some());
        let long: NodeName = "x".repeat(63).parse().unwrap();
        assert_eq!(lost_member_name(&long, NodeId(3)).as_str(), "lost-3");
    }
}
