//! The node's work as Raft leader: it observes the cluster, assigns the active role, and keeps Raft's membership in
//! step with the store's.
//!
//! Each change of the assignment is a compare-and-set that commits under this leadership. A deposed leader, or one that
//! decided on an outdated assignment, changes nothing, so no read index is needed beforehand.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hasup_base::gate::Gate;
use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::types::{Generation, NodeId};
use hasup_ha::assign::{AssignmentChange, AssignmentWaitReason, LeaderPlan, PassedOver, assign};
use hasup_ha::operations::in_place::RestorePhase;
use hasup_ha::operations::membership::is_rebuild_over;
use hasup_ha::placement::BlockedLeaderTransfers;
use hasup_ha::record::{
    Assignment, AssignmentReason, DataMember, DecisionExplanation, EventKind, HistoryEvent, OperatorGoals, ResignReason,
};
use hasup_ha::state::NodeState;
use hasup_store::raft::{LogReverted, ProposeError, RaftStatus};
use hasup_store::tables::{Command, CommandReply, Proposal, ReplicatedState, releases};

use super::event_details::{of_role_change, with_details};
use super::link_check::link_reports;
use super::lost_raft_log::readmit_members_with_lost_log;
use super::major_upgrade::proposal_for_upgrade;
use super::operations::{InPlaceRestore, describe_stop, latest_restore, latest_upgrade};
use super::pause::end_expired_pause;
use super::removal::finish_interrupted_removals;
use super::replacement::finish_member_replacements;
use super::views::{LeaderViewInputs, LeaderViewState};
use super::{Cluster, STORE_WRITE_TIMEOUT, member_name, with_member_names};

/// Timeout for one proposal by the Raft leader. Its outcome is then unknown until the next round observes it.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for waiting on a change of Raft's membership or on a leadership transfer. The change continues in the
/// background, so that it cannot delay a failover.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum interval between the leader's rounds while it is waiting for something.
const BUSY_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum interval between the leader's rounds when idle. Events and control loop rounds normally wake it sooner,
/// so this matters only if the control loop hangs.
const IDLE_ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two attempts to transfer Raft leadership. Overlapping transfers do not help.
const LEADERSHIP_TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(3);

/// Performs the leader's work whenever this node is the Raft leader. Runs until the node stops.
///
/// `advance_planned_switchover` runs in each round that changes no assignment. The caller supplies it, because
/// only the groups above this one know whether a standby can take over.
pub(crate) async fn run_raft_leader_loop<F: Future<Output = ()>>(
    cluster: Arc<Cluster>,
    advance_planned_switchover: impl Fn(Arc<ReplicatedState>) -> F,
) {
    let mut rounds = cluster.signals.rounds.subscribe();
    let mut states = cluster.store.records();
    let mut leaderships = cluster.consensus.leadership();
    let mut memory = LeaderViewState::default();
    let started_at = boot_now();
    let mut transfer_after = started_at;
    let mut blocked_transfers = BlockedLeaderTransfers::default();
    let mut asked_under = None;
    let mut has_failed_to_hand_over = false;
    let mut leaving = BTreeMap::new();
    let mut look_within = IDLE_ROUND_INTERVAL;
    loop {
        tokio::select! {
            changed = rounds.changed() => if changed.is_err() { return },
            changed = states.changed() => if changed.is_err() { return },
            changed = leaderships.changed() => if changed.is_err() { return },
            () = cluster.signals.heartbeat_changed.notified() => {}
            () = tokio::time::sleep(look_within) => {}
        }
        rounds.mark_unchanged();
        let leadership = leaderships.borrow_and_update().clone();
        if !leadership.is_leader {
            memory = LeaderViewState::default();
            leaving.clear();
            has_failed_to_hand_over = false;
            cluster.role.leader_plan.send_replace(Arc::new(LeaderPlan::default()));
            look_within = IDLE_ROUND_INTERVAL;
            if leaderships.changed().await.is_err() {
                return;
            }
            leaderships.mark_changed();
            continue;
        }
        let applied = states.borrow_and_update().clone();
        let pulse = cluster.heartbeats.view();
        let own_report = cluster.role.plan.borrow().lease_intent.report.clone();
        let quorum = *cluster.role.quorum.lock();
        // A node whose store is being repaired does not campaign, and a leader that has transferred leadership to it
        // accepts no writes.
        let may_be_in_repair = |node: &NodeId| {
            let report = pulse.peers.get(node).map(|peer| &peer.report);
            report.is_some_and(|report| report.state == NodeState::Rejoining && report.grants == Generation(0))
        };
        let view = memory.view(LeaderViewInputs {
            quorum,
            has_database: cluster.local_node.has_database,
            was_unattended: cluster.site.lease_sighting.lock().was_unattended(boot_now()),
            now: boot_now(),
            me: cluster.local_node.me,
            state: &applied.state,
            heartbeats: &pulse,
            own_report: &own_report,
            leadership: &leadership,
            has_failed_to_hand_over,
            links: link_reports(&cluster),
            caught_up: applied
                .state
                .members
                .keys()
                .copied()
                .filter(|node| cluster.consensus.is_caught_up(*node) && !may_be_in_repair(node))
                .collect(),
        });
        let restore = latest_restore(&applied.state);
        let upgrade = latest_upgrade(&applied.state);
        let is_switch_unknown = restore.is_err() || upgrade.is_err();
        let restore = restore.ok().flatten().filter(|restore| restore.phase == RestorePhase::Switching);
        let upgrade = upgrade.ok().flatten().filter(|upgrade| upgrade.operation().is_some());

        let silence = |node: NodeId| match pulse.peers.get(&node) {
            _ if node == view.me => Duration::ZERO,
            Some(peer) => view.now.since(peer.proved_at),
            None => view.now.since(started_at),
        };
        if let Some(upgrade) = &upgrade
            && let Some(step) = with_member_names(&applied.state, || upgrade.next_step(&view, silence))
        {
            let (command, event) = proposal_for_upgrade(&cluster, &applied.state, upgrade, step);
            if let Err(error) = propose(&cluster, command, event).await {
                tracing::debug!(error, "could not record the next step of the major upgrade, retrying");
            }
            look_within = BUSY_ROUND_INTERVAL;
            continue;
        }

        // The history records the names that the members have now.
        let assigned = with_member_names(&applied.state, || match (&restore, &upgrade) {
            (Some(restore), _) => restore.assign(&view, &describe_stop(restore)),
            (None, Some(upgrade)) => Some(upgrade.assign(&view)),
            (None, None) => Some(assign(&view)),
        });
        let Some(mut assigned) = assigned else {
            let promoting = restore.map(|restore| InPlaceRestore { phase: RestorePhase::Promoting, ..restore });
            if let Err(error) = propose(&cluster, Command::set_record(&applied.state, promoting.as_ref()), None).await {
                tracing::info!(error, "could not record that the restored database is assigned, retrying");
            }
            look_within = BUSY_ROUND_INTERVAL;
            continue;
        };
        // Any candidate could hold data that a switch has replaced (L33). The status reports the unreadable record.
        assigned.change.take_if(|it| is_switch_unknown && matches!(it, AssignmentChange::SetAssignment { .. }));
        if let Some(AssignmentChange::TransferLeadership(_)) = assigned.change {
            if view.now < transfer_after {
                assigned.change = None;
            } else {
                transfer_after = view.now + LEADERSHIP_TRANSFER_RETRY_DELAY;
            }
        }
        let assigned = blocked_transfers.amend(&view, leadership.term, assigned);
        let generation = view.record.as_ref().map_or(Generation(0), |record| record.assignment.generation);
        let asks = assigned.waiting_on.iter().find(|wait| matches!(wait, AssignmentWaitReason::Operator { .. }));
        if let Some(wait) = asks.filter(|_| asked_under != Some(generation)) {
            asked_under = Some(generation);
            cluster.record_event(operator_needed_event(&cluster, generation, wait), true);
        }
        let is_quiet = assigned == LeaderPlan::default() && view.active_unreachable_for <= view.timing.report_max_age;
        look_within = if is_quiet { IDLE_ROUND_INTERVAL } else { BUSY_ROUND_INTERVAL };
        let order = assigned.change.clone();
        let why = assigned.why.clone();
        let passed_over = assigned.passed_over.clone();
        cluster.role.leader_plan.send_if_modified(|known| {
            let is_new = **known != assigned;
            *known = Arc::new(assigned);
            is_new
        });
        match order {
            Some(order) => {
                let is_transfer = matches!(order, AssignmentChange::TransferLeadership(_));
                let is_done = execute_assignment_change(&cluster, order, why, &passed_over, generation).await;
                has_failed_to_hand_over |= is_transfer && !is_done;
            }
            None => {
                advance_planned_switchover(Arc::clone(&applied.state)).await;
                end_expired_pause(&cluster, &applied.state).await;
                finish_interrupted_removals(&cluster, &applied.state, &mut leaving).await;
                drop_finished_rebuild_requests(&cluster, &applied.state).await;
                finish_member_replacements(&cluster, &applied.state, &view).await;
                let members = applied.state.members.keys().copied();
                let lost = &applied.state.goals.without_log;
                reconcile_raft_membership(
                    &cluster,
                    &leadership,
                    &members.filter(|node| !lost.contains(node)).collect(),
                )
                .await;
                readmit_members_with_lost_log(&cluster, &applied.state, &leadership).await;
            }
        }
    }
}

/// Executes a change that the leader has decided on. Returns whether it is known to have succeeded.
async fn execute_assignment_change(
    cluster: &Cluster,
    order: AssignmentChange,
    why: DecisionExplanation,
    passed_over: &[PassedOver],
    generation: Generation,
) -> bool {
    let step = why.step.clone();
    let because = why.facts.join("; ");
    let is_odd = matches!(&order, AssignmentChange::SetAssignment { assignment, .. } if assignment.generation != generation && !assignment.why.is_routine());
    let is_assignment = matches!(order, AssignmentChange::SetAssignment { .. } | AssignmentChange::ClearSwitchover);
    let is_transfer = matches!(order, AssignmentChange::TransferLeadership(_));
    let done = match order {
        AssignmentChange::SetAssignment { expected, mut assignment } => {
            let kind = assignment_event_kind(&assignment, generation);
            let state = cluster.store.state();
            let mut event = cluster.new_history_event(kind, assignment.generation, why);
            if matches!(kind, EventKind::Assigned | EventKind::Reassigned | EventKind::SwitchedOver) {
                event = with_details(event, of_role_change(&assignment, passed_over, &state), &state);
            }

            // The event keeps the exact reason.
            if let AssignmentReason::Resigned { because, .. } = &mut assignment.why {
                let know_crashes = releases::all_members_support(&state, Gate::CrashReason);
                *because = because.clone().to_reason_known_by_all_members(know_crashes);
            }
            let command = Command::SetAssignment { expected, assignment: *assignment };
            propose(cluster, command, Some(event)).await
        }
        AssignmentChange::ClearSwitchover => {
            let goals = cluster.store.state().goals.clone();
            let rest = OperatorGoals { switchover: None, ..(*goals.value).clone() };
            let command = Command::set_goals(Some(goals.index), rest);
            propose(cluster, command, None).await
        }
        AssignmentChange::ChangeRaftVoters(voters) => cluster
            .consensus
            .change_voters(&voters, MEMBERSHIP_CHANGE_TIMEOUT)
            .await
            .map_err(|error| with_member_names(&cluster.store.state(), || error.to_string())),
        AssignmentChange::TransferLeadership(node) => {
            match cluster.consensus.transfer_leader(node, MEMBERSHIP_CHANGE_TIMEOUT).await {
                // A blocked node hears nothing from its successor. It only sees that it has been deposed.
                Err(ProposeError::Unknown(_)) if !cluster.consensus.leadership().borrow().is_leader => Ok(()),
                result => result.map_err(|error| with_member_names(&cluster.store.state(), || error.to_string())),
            }
        }
    };
    match &done {
        // Consul's clients never see the active role, which is also the reason for a transfer of leadership.
        Ok(()) if cluster.local_node.is_agent && is_transfer => tracing::info!("{step}"),
        _ if cluster.local_node.is_agent && (is_assignment || is_transfer) => tracing::debug!(because, ?done, "{step}"),
        Ok(()) if is_odd => tracing::warn!(because, "{step}"),
        Ok(()) => tracing::info!(because, "{step}"),
        // The next round decides again. Losing leadership is not an error.
        Err(error) => {
            tracing::info!(error, because, "step failed, retrying: {step}");
        }
    }
    done.is_ok()
}

/// Returns the kind of history event for a new assignment: a failover, a switchover, a renewal for the same node, or a
/// change within the generation.
fn assignment_event_kind(assignment: &Assignment, generation: Generation) -> EventKind {
    match &assignment.why {
        _ if assignment.generation == generation => EventKind::AssignmentChanged,
        AssignmentReason::Renewed | AssignmentReason::VotersChanged => EventKind::Renewed,
        AssignmentReason::Resigned { because: ResignReason::Switchover | ResignReason::Stopping, .. } => {
            EventKind::SwitchedOver
        }
        AssignmentReason::Resigned { because, .. } if because.may_recur_on_next_node() => EventKind::Reassigned,
        AssignmentReason::Bootstrap | AssignmentReason::Silent { .. } | AssignmentReason::Resigned { .. } => {
            EventKind::Assigned
        }
    }
}

async fn propose(cluster: &Cluster, command: Command, event: Option<HistoryEvent>) -> Result<(), String> {
    let at_ms = u64::try_from(wall_now().as_millis()).unwrap_or(u64::MAX);
    let mut proposal = Proposal::new(hasup_store::request_id(), at_ms, command);
    proposal.events.extend(event);
    match cluster.consensus.propose(proposal, PROPOSAL_TIMEOUT).await {
        Ok(CommandReply::Conflict { current }) => Err(format!("the record was changed meanwhile, at index {current}")),
        Ok(CommandReply::Refused { reason }) => Err(reason.to_string()),
        Ok(
            CommandReply::Nothing
            | CommandReply::Applied { .. }
            | CommandReply::MemberAdded { .. }
            | CommandReply::Done { .. },
        ) => Ok(()),
        Ok(CommandReply::Failed { .. }) => Err("the record was not changed".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Adds new members to Raft as learners and removes former members, one change per call. A leader that is itself being
/// removed first transfers leadership in `assign`, and the next leader removes it.
async fn reconcile_raft_membership(cluster: &Cluster, leadership: &RaftStatus, members: &BTreeSet<NodeId>) {
    let voters: BTreeSet<NodeId> = leadership.voters.iter().flatten().copied().collect();
    let known: BTreeSet<NodeId> = voters.union(&leadership.learners).copied().collect();
    if let Some(node) = members.difference(&known).next() {
        match cluster.consensus.add_learner(*node, MEMBERSHIP_CHANGE_TIMEOUT).await {
            Ok(()) => {
                tracing::info!(node = member_name(*node, &cluster.store.state()), "a new member was added to Raft")
            }
            Err(error) => {
                tracing::info!(node = member_name(*node, &cluster.store.state()), %error, "could not add a member to Raft yet")
            }
        }
    } else if let Some(node) = leadership.learners.difference(members).find(|node| **node != cluster.local_node.me) {
        match cluster.consensus.remove(*node, MEMBERSHIP_CHANGE_TIMEOUT).await {
            Ok(()) => {
                tracing::info!(
                    node = member_name(*node, &cluster.store.state()),
                    "a removed member was taken out of Raft"
                )
            }
            Err(error) => {
                tracing::info!(node = member_name(*node, &cluster.store.state()), %error, "could not take a removed member out of Raft yet")
            }
        }
    }
}

/// On the Raft leader, drops rebuild requests for data incarnations that no longer exist or that belong to the
/// active node.
async fn drop_finished_rebuild_requests(cluster: &Cluster, state: &ReplicatedState) {
    let is_over = |data: &DataMember| {
        let now =
            cluster.current_heartbeat_report(data.node).and_then(|report| report.data).map(|data| data.incarnation);
        is_rebuild_over(*data, state.assignment.as_ref().map(|it| it.node), state.members.contains_key(&data.node), now)
    };
    if !state.goals.value.rebuilding.iter().any(is_over) {
        return;
    }
    let mut goals = (*state.goals.value).clone();
    goals.rebuilding.retain(|data| !is_over(data));
    let command = Command::set_goals(Some(state.goals.index), goals);
    if let Err(error) = cluster.store.write(command, None, STORE_WRITE_TIMEOUT).await {
        tracing::info!(%error, "could not drop a completed rebuild request yet, retrying");
    }
}

fn operator_needed_event(cluster: &Cluster, generation: Generation, wait: &AssignmentWaitReason) -> HistoryEvent {
    let why = DecisionExplanation {
        facts: vec!["the active role was given up too often within an hour".to_owned()],
        rule: "role_changes_per_hour".to_owned(),
        step: format!("no node is made active: the cluster waits for {wait}"),
    };
    cluster.new_history_event(EventKind::OperatorNeeded, generation, why)
}

fn raft_log_reversion_event(cluster: &Cluster, put_back: LogReverted) -> HistoryEvent {
    let state = cluster.store.state();
    let (name, LogReverted { confirmed, lacks, .. }) = (member_name(put_back.node, &state), put_back);
    let why = DecisionExplanation {
        facts: vec![
            format!(
                "{name} had confirmed the Raft log up to index {confirmed}, but now lacks it from index \
                    {lacks} on"
            ),
            "hasup brings the node up to date by itself. Until then, the failure of another machine can lose \
                 commits. Do not restore a member from a snapshot or backup of its machine: remove it from the cluster \
                 and let it join again"
                .to_owned(),
        ],
        rule: "a member must keep what it has confirmed".to_owned(),
        step: format!("the disk of {name} was restored to an earlier state; the node is brought up to date"),
    };
    let generation = state.assignment.as_ref().map(|record| record.value.generation).unwrap_or_default();
    cluster.new_history_event(EventKind::NodeDiskRestored, generation, why)
}

/// While this node is the Raft leader, records an event for each member whose disk was restored to an earlier state.
/// Runs until the node stops.
pub(crate) async fn report_raft_log_reversions(cluster: Arc<Cluster>) {
    loop {
        for put_back in cluster.consensus.wait_for_log_reversions().await {
            cluster.record_event(raft_log_reversion_event(&cluster, put_back), true);
        }
    }
}
