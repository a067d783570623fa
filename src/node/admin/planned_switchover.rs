//! Planned switchovers: an operator stores one for a future time, and the node that is Raft leader at that time starts
//! it.

use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::ActionResponse;
use hasup_api::status::format_unix_time;
use hasup_base::sys::clock::wall_now;
use hasup_base::types::Generation;
use hasup_ha::heartbeat::NodeReport;
use hasup_ha::operations::Operation;
use hasup_ha::planned_switchover::{
    PlannedSwitchover, PlannedSwitchoverStatus, SWITCHOVER_DELAY_MAX, SWITCHOVER_LEAD_TIME_MAX,
};
use hasup_ha::record::{DecisionExplanation, EventKind, HistoryEvent, OperatorGoals, ResignReason, SwitchoverGoal};
use hasup_ha::state::NodeState;
use hasup_store::tables::{Command, ReplicatedState};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::cluster::errors::{ApiResult, refusal_error};
use crate::cluster::operations::require_admission;
use crate::cluster::{
    Cluster, LEADER_WRITE_TIMEOUT, OPERATOR_REQUEST_RULE, STORE_WRITE_TIMEOUT, member_name, planned_switchover_info,
};
use crate::links::declared_health::SwitchoverRequirement;
use crate::links::files::held_deletion_message;
use crate::links::mirror_status::MirrorStatusCache;
use crate::links::switchover::slot_copies::SlotCopies;
use crate::links::switchover::{
    SwitchoverCoordinator, SwitchoverReadiness, has_switchover_candidate, resolve_switchover_target,
};

const SLOT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time before a planned switchover from which the logical slots are polled, so that it starts on time.
const SLOT_POLL_LEAD_TIME: Duration = Duration::from_secs(5);

/// Stores, cancels and starts planned switchovers.
pub(crate) struct SwitchoverScheduler {
    cluster: Arc<Cluster>,
    mirror_status: Arc<MirrorStatusCache>,
    switchovers: Arc<SwitchoverCoordinator>,
    /// The result of the latest poll of the logical slots, or `None` while they are not polled.
    slot_copies: Mutex<Option<SlotCopies>>,
}

impl SwitchoverScheduler {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        mirror_status: &Arc<MirrorStatusCache>,
        switchovers: &Arc<SwitchoverCoordinator>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            mirror_status: Arc::clone(mirror_status),
            switchovers: Arc::clone(switchovers),
            slot_copies: Mutex::default(),
        }
    }

    /// Polls the logical slots and their copies while this node is the Raft leader and a planned switchover is due. The
    /// leader's loop also decides failovers, and so must not wait for these queries. Runs until the node stops.
    pub(crate) async fn poll_slot_copies(self: Arc<Self>) {
        let mut records = self.cluster.store.records();
        loop {
            let at = self.cluster.store.state().goals.planned.as_ref().map(|planned| planned.at);
            let is_near = at.is_some_and(|at| at <= (wall_now() + SLOT_POLL_LEAD_TIME).as_secs());
            let is_polled = is_near && self.cluster.store.member_progress().is_some();
            let slots = if is_polled { Some(self.switchovers.query_slot_copies().await) } else { None };
            *self.slot_copies.lock() = slots;

            if at.is_some() || records.wait_for(|applied| applied.state.goals.planned.is_some()).await.is_err() {
                sleep(SLOT_POLL_INTERVAL).await;
            }
        }
    }

    /// Plans a switchover for `at`, in Unix seconds. Replaces any previously planned switchover.
    pub(super) async fn schedule_switchover(&self, to: Option<String>, at: u64) -> ApiResult {
        let now = wall_now().as_secs();
        if at <= now || at - now > SWITCHOVER_LEAD_TIME_MAX.as_secs() {
            let message = format!(
                "A switchover can be planned up to {} days ahead, and {} is not within that: it is {} now. Nothing was changed",
                SWITCHOVER_LEAD_TIME_MAX.as_secs() / (24 * 3600),
                format_unix_time(at),
                format_unix_time(now)
            );
            return Err(ApiError::new(ErrorCode::BadRequest, message));
        }
        // The active role may have just moved.
        self.cluster.store.read().await?;
        let command = |state: &ReplicatedState| {
            let Some(record) = &state.assignment else {
                return Err(refusal_error("The cluster has no active node yet. Nothing was planned"));
            };
            let target = resolve_switchover_target(state, to.as_deref())?;
            if let Some(target) = target.filter(|target| target.id == record.node) {
                return Err(refusal_error(format!("{} is active already. Nothing was planned", target.name)));
            }
            if !has_switchover_candidate(&self.cluster, state, record.node, target.map(|target| target.id))? {
                return Err(refusal_error("There is no other node that could take over. Nothing was planned"));
            }
            let planned = PlannedSwitchover { at, from: record.node, to: target.map(|target| target.id) };
            let told = planned_switchover_info(&planned, state).to_string();
            let why = DecisionExplanation {
                facts: vec!["an operator planned a switchover".to_owned()],
                rule: OPERATOR_REQUEST_RULE.to_owned(),
                step: format!("the {told} is planned"),
            };
            let is_new = state.goals.planned.as_ref() != Some(&planned);
            let event =
                is_new.then(|| self.cluster.new_history_event(EventKind::SwitchoverPlanned, record.generation, why));
            let goals = OperatorGoals { planned: Some(planned), ..(*state.goals.value).clone() };
            Ok((Command::set_goals(Some(state.goals.index), goals), event, told))
        };
        let (changed, told) = self.cluster.write_if_changed(command).await?;
        Ok(ActionResponse::outcome(changed, format!("The {told} is planned. `hasup switchover --cancel` cancels it")))
    }

    /// Cancels a planned switchover, or a requested one that still waits for a standby. A switchover that is already
    /// stopping PostgreSQL continues.
    pub(super) async fn cancel_switchover(&self) -> ApiResult {
        // The switchover may have just been planned through another node.
        self.cluster.store.read().await?;
        let command = |state: &ReplicatedState| {
            let ordered =
                state.goals.switchover.as_ref().filter(|goal| self.is_generation_still_serving(state, goal.from));
            let told = match (&state.goals.planned, ordered) {
                (Some(planned), _) => planned_switchover_info(planned, state).to_string(),
                (None, Some(_)) => "switchover that was ordered".to_owned(),
                (None, None) => {
                    let is_running = state.goals.switchover.as_ref().is_some_and(|goal| {
                        state.assignment.as_ref().is_some_and(|it| it.covers_generation(goal.from) || !it.opened)
                    });
                    let error = refusal_error("No switchover is planned, or it has begun. Nothing was changed");
                    return Err(error.with_already_holds(!is_running));
                }
            };
            let (command, event) = self.build_drop_switchover_command(
                state,
                &told,
                "an operator cancelled it".to_owned(),
                OPERATOR_REQUEST_RULE,
            );
            Ok((command, Some(event), told))
        };
        let told = self.cluster.store.read_modify_write(command, STORE_WRITE_TIMEOUT).await?;
        Ok(ActionResponse::response(format!("The {told} is cancelled")))
    }

    /// Returns whether the assignment still covers generation `from`, and its active node has not started to stop
    /// PostgreSQL.
    fn is_generation_still_serving(&self, state: &ReplicatedState, from: Generation) -> bool {
        let Some(record) = state.assignment.as_ref().filter(|record| record.value.covers_generation(from)) else {
            return false;
        };
        let has_begun = |report: &NodeReport| {
            let has_stopped = report.resigned >= from && report.resign_reason == Some(ResignReason::Switchover);
            report.state == NodeState::Demoting || has_stopped
        };
        if record.value.node == self.cluster.local_node.me {
            return !has_begun(&self.cluster.role.plan.borrow().lease_intent.report);
        }
        let pulses = self.cluster.heartbeats.view();
        !pulses.peers.get(&record.value.node).is_some_and(|peer| has_begun(&peer.report))
    }

    /// On the Raft leader, starts the planned switchover once it is due and a standby is ready, or drops it if it is
    /// obsolete or too late.
    pub(crate) async fn advance_planned_switchover(&self, state: &ReplicatedState) {
        let (Some(planned), Some(record)) = (&state.goals.planned, &state.assignment) else { return };
        let due = planned.status_at(record.node, wall_now().as_secs());
        let told = planned_switchover_info(planned, state).to_string();
        let (command, event) = match due {
            PlannedSwitchoverStatus::Pending => return,
            PlannedSwitchoverStatus::Due => {
                let to = planned.to.map(|node| member_name(node, state));
                let Some(slots) = self.slot_copies.lock().clone() else { return };
                // A standby that is not ready now may be ready in the next round.
                let Ok(SwitchoverReadiness::Ready { from, holder, to }) =
                    self.switchovers.check_switchover_readiness(to.as_deref(), SwitchoverRequirement::All, &slots)
                else {
                    return;
                };
                if holder != Some(planned.from)
                    || require_admission(&self.cluster, state, Operation::Switchover).is_err()
                    || held_deletion_message(&self.mirror_status.statuses_for_switchover()).is_some()
                {
                    return;
                }
                let why = DecisionExplanation {
                    facts: vec![format!("the time of the {told} has come")],
                    rule: OPERATOR_REQUEST_RULE.to_owned(),
                    step: format!("the active node hands its role over and ends generation {from}"),
                };
                let switchover = Some(SwitchoverGoal { from, to });
                let goals = OperatorGoals { switchover, planned: None, ..(*state.goals.value).clone() };
                let event = self.cluster.new_history_event(EventKind::SwitchoverOrdered, from, why);
                (Command::set_goals(Some(state.goals.index), goals), event)
            }
            PlannedSwitchoverStatus::Void => {
                let fact = format!("{} is not active any more", member_name(planned.from, state));
                self.build_drop_switchover_command(
                    state,
                    &told,
                    fact,
                    "a planned switchover ends with the role of its active node",
                )
            }
            PlannedSwitchoverStatus::Missed => {
                let to = planned.to.map(|node| member_name(node, state));
                let slots = self.slot_copies.lock().clone().unwrap_or_default();
                let readiness = require_admission(&self.cluster, state, Operation::Switchover).and_then(|()| {
                    self.switchovers.check_switchover_readiness(to.as_deref(), SwitchoverRequirement::All, &slots)
                });
                let because = match readiness {
                    Ok(
                        SwitchoverReadiness::NotYet(why)
                        | SwitchoverReadiness::Unchecked(why)
                        | SwitchoverReadiness::AwaitsSlotCopy(why),
                    ) => why,
                    Err(refused) => refused.to_string(),
                    Ok(_) => held_deletion_message(&self.mirror_status.statuses_for_switchover())
                        .unwrap_or_else(|| "there was no majority, or no standby that could take over".to_owned()),
                };
                let fact = format!(
                    "it could not begin within {} minutes of the planned time: {because}",
                    SWITCHOVER_DELAY_MAX.as_secs() / 60
                );
                self.build_drop_switchover_command(state, &told, fact, "a planned switchover is not made up for later")
            }
        };
        let (because, step) = (event.why.facts.join("; "), event.why.step.clone());
        match self.cluster.store.write(command, Some(event), LEADER_WRITE_TIMEOUT).await {
            Ok(_) if due == PlannedSwitchoverStatus::Due => tracing::info!(because, "{step}"),
            Ok(_) => tracing::warn!(because, "{step}"),
            Err(error) => tracing::info!(%error, "step failed, retrying: {step}"),
        }
    }

    /// Returns the command that removes the planned or requested switchover from the cluster's goals, and the event
    /// that records the reason.
    fn build_drop_switchover_command(
        &self,
        state: &ReplicatedState,
        told: &str,
        fact: String,
        rule: &str,
    ) -> (Command, HistoryEvent) {
        let why =
            DecisionExplanation { facts: vec![fact], rule: rule.to_owned(), step: format!("the {told} is dropped") };
        let generation = state.assignment.as_ref().map(|record| record.generation).unwrap_or_default();
        let ordered = state.goals.switchover.clone().filter(|_| state.goals.planned.is_some());
        let goals = OperatorGoals { planned: None, switchover: ordered, ..(*state.goals.value).clone() };
        let event = self.cluster.new_history_event(EventKind::SwitchoverDropped, generation, why);
        (Command::set_goals(Some(state.goals.index), goals), event)
    }
}
