//! The rolling restart of PostgreSQL: its order, the steps that this node performs, and the report to the operator.

use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::ActionResponse;
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_ha::guards::restart_obstacle;
use hasup_ha::operations::Operation;
use hasup_ha::operations::restart::{RestartAction, RestartKind, RestartStep, RollingRestart, plan_restart};
use hasup_ha::record::{DecisionExplanation, EventKind, HistoryEvent, OperatorGoals, SwitchoverGoal};
use hasup_ha::state::NodeState;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::guard::StopMode;
use hasup_store::tables::releases::all_members_support;
use hasup_store::tables::{Command, ReplicatedState};
use tokio::time::{Instant, sleep, timeout};

use super::postgres::{describe_refusals, nodes_without_report};
use crate::cluster::errors::{ApiResult, format_error_chain, refusal_error};
use crate::cluster::operations::{
    blocking_operation, current_epoch, describe_operation, require_admission, running_restart, start_operation,
};
use crate::cluster::pause::require_not_paused;
use crate::cluster::replicas::is_replica;
use crate::cluster::site::has_receiver;
use crate::cluster::{Cluster, STORE_WRITE_TIMEOUT, member_name, with_member_names};
use crate::database::LocalDatabase;
use crate::database::cluster_settings::{ClusterSettingsSync, join_with_and};
use crate::database::guard_link::GuardLink;
use crate::database::parts::DatabaseParts;
use crate::links::LinkParts;
use crate::links::switchover::SwitchoverCoordinator;

/// Timeout for the clean shutdown of a standby's PostgreSQL. A killed server has more WAL to replay at its next start.
const STANDBY_STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a standby to stop, start and stream again.
const STANDBY_RESTART_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout for all standbys to be streaming before each step of a rolling restart.
const ALL_STREAMING_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a standby to replay the WAL record that permits lower settings. Its settings report may be 15 s old.
const SETTINGS_REPLAY_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for this node to be active or a standby before it restarts PostgreSQL.
const ROLE_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval for checking another node's step, and for retrying to record the result of this node's.
const STEP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RESTART: Operation = Operation::RollingRestart { is_at_active_node: false };

/// Orders rolling restarts, and performs this node's steps of them.
pub(crate) struct RollingRestarter {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    cluster_settings: Arc<ClusterSettingsSync>,
    switchovers: Arc<SwitchoverCoordinator>,
}

impl RollingRestarter {
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &DatabaseParts, links: &LinkParts) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            guard: database.guard.clone(),
            cluster_settings: Arc::clone(&database.cluster_settings),
            switchovers: Arc::clone(&links.switchovers),
        }
    }

    /// Orders a restart of PostgreSQL on the nodes that have pending settings, or on `all`, and waits for its end.
    pub(super) async fn order(&self, all: bool) -> ApiResult {
        let state = self.cluster.store.read().await?;
        let Some(active) = state.assignment.as_ref().map(|record| record.value.node) else {
            return Err(refusal_error("The cluster has no active node yet. Nothing was done"));
        };
        require_not_paused(&state)?;
        require_admission(&self.cluster, &state, RESTART)?;
        let reports = self.cluster_settings.collect_settings_reports(state.postgres.index).await;
        if let [first, ..] = nodes_without_report(&state, &reports).as_slice() {
            return Err(refusal_error(format!(
                "{first} does not answer, so no PostgreSQL was restarted: one more that is away could stop writes. Look at \
                 `hasup status`, and try again when all nodes are up"
            )));
        }
        let of_active = reports.get(&active);
        // Standbys can lower these settings only after the primary has. That of a receiver is at the other site.
        let has_receiver = has_receiver(&state);
        let lowers = !has_receiver && of_active.is_some_and(|report| !report.lowered.is_empty());
        let needs = |node: &NodeId| {
            let awaits_primary = has_receiver || lowers && *node != active;
            let is_due = |name: &str| !awaits_primary || !reports[node].lowered.iter().any(|it| it == name);
            let is_meant = all && (!lowers || *node == active);
            is_meant
                || reports.get(node).is_some_and(|report| report.settings_applied_by_restart(of_active).any(is_due))
        };
        let waiting: Vec<NodeId> = reports.keys().copied().filter(|node| needs(node)).collect();
        if waiting.is_empty() && has_receiver && of_active.is_some_and(|report| !report.lowered.is_empty()) {
            return Ok(ActionResponse::unchanged(
                "The lowered settings can take effect here only after a restart at the writing site. Run `hasup postgres \
                 restart` there first",
            ));
        }
        if waiting.is_empty() {
            return Ok(ActionResponse::unchanged(format!(
                "No setting waits for a restart. `--all` restarts PostgreSQL on all nodes in any case{}",
                describe_refusals(&state, &reports)
            )));
        }
        if !has_receiver && reports.keys().all(|node| *node == active || is_replica(&state, *node)) {
            return Err(refusal_error(format!(
                "{} is the only data node, so nobody can take over while its PostgreSQL restarts. Nothing was done. Run \
                 `systemctl stop hasup`, then `systemctl start hasup` there; clients are disconnected for some seconds",
                member_name(active, &state)
            )));
        }
        let standbys: Vec<NodeId> = reports.keys().copied().filter(|node| *node != active).collect();
        // The restart that applies a setting may be the repair, so no obstacle holds it up.
        if reports.values().all(|report| report.settings_applied_by_restart(of_active).next().is_none()) {
            self.require_standbys_to_return(&state, active, &standbys)?;
        }

        let mut restart = RollingRestart {
            id: state.record::<RollingRestart>()?.map_or(0, |earlier| earlier.id) + 1,
            epoch: current_epoch(&state),
            ordered_on: self.cluster.local_node.me,
            steps: plan_restart(active, &waiting, lowers.then_some(&standbys), all),
            finished: 0,
            restarted: Vec::new(),
            is_cancelled: false,
            failure: None,
        };
        if all_members_support(&state, Gate::Operations) {
            self.record_order(&restart).await?;
            restart = self.wait_for_end(restart.id).await?;
        } else {
            // A member of an earlier release would not perform its step, so this request performs all.
            while let Some(step) = restart.step(restart.epoch) {
                restart.finish_step(self.perform_step(step, None).await.map_err(|error| error.message));
            }
        }
        // Refresh the reports, so that the status stops asking for a restart.
        let reports = self.cluster_settings.collect_settings_reports(state.postgres.index).await;
        describe_end(&restart, active, &self.cluster.store.state(), &describe_refusals(&state, &reports))
    }

    /// Fails if one of the `standbys` has an obstacle for which its PostgreSQL might not stream again after a restart.
    fn require_standbys_to_return(
        &self,
        state: &ReplicatedState,
        active: NodeId,
        standbys: &[NodeId],
    ) -> Result<(), ApiError> {
        let of_active = self.cluster.readiness_of(active);
        let obstacle_of =
            |node: &NodeId| Some((*node, restart_obstacle(&self.cluster.readiness_of(*node), &of_active)?));
        let Some((node, obstacle)) = standbys.iter().filter(|node| !is_replica(state, **node)).find_map(obstacle_of)
        else {
            return Ok(());
        };

        let name = member_name(node, state);
        Err(refusal_error(format!(
            "{name} {}, so its PostgreSQL might not come back from a restart. No PostgreSQL was restarted. Repair that \
             first: `hasup status` on {name} shows more",
            obstacle.phrase()
        )))
    }

    /// Starts `restart`, unless another one has been ordered since it was planned.
    async fn record_order(&self, restart: &RollingRestart) -> Result<(), ApiError> {
        let fact = format!("an operator ordered it on {}", self.cluster.local_node.name);
        let start =
            |state: &ReplicatedState| match state.record::<RollingRestart>()?.is_none_or(|it| it.id < restart.id) {
                true => Ok(Command::set_record(state, Some(restart))),
                false => Err(refusal_error("Another rolling restart has just run. Nothing was done. Try again")),
            };
        start_operation(&self.cluster, RESTART, self.event(fact, "a rolling restart of PostgreSQL begins"), start).await
    }

    fn event(&self, fact: String, step: &str) -> Option<HistoryEvent> {
        self.cluster.setting_change_event(EventKind::MemberChanged, vec![fact], step.to_owned())
    }

    /// Waits until the restart `id` has ended, and returns its record.
    async fn wait_for_end(&self, id: u64) -> Result<RollingRestart, ApiError> {
        let unknown = |why: &str| {
            ApiError::new(ErrorCode::Unknown, format!("{why}. `hasup history` shows how the rolling restart ended"))
        };
        while !self.cluster.store.is_leader_lost() {
            let state = self.cluster.store.state();
            match state.record::<RollingRestart>()? {
                Some(later) if later.id > id => return Err(unknown("Another restart has begun")),
                Some(it) if it.id == id && it.step(current_epoch(&state)).is_none() => return Ok(it),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
        Err(unknown("This node has lost the quorum, but the restart may continue. Restore the quorum"))
    }

    /// Drops the steps of the running restart that have not begun.
    pub(super) async fn cancel(&self) -> ApiResult {
        let state = self.cluster.store.read().await?;
        let Some((running, _)) = running_restart(&state)? else {
            return Err(refusal_error("No rolling restart is running. Nothing was changed").with_already_holds(true));
        };
        let message = "The rolling restart ends after its current step. `hasup status` shows it until then";
        if running.is_cancelled {
            return Ok(ActionResponse::unchanged(message));
        }
        let cancel = |stored: Option<RollingRestart>| match stored {
            Some(mut record) if record.id == running.id => {
                record.cancel();
                Ok(Some(record))
            }
            _ => Err(refusal_error("That rolling restart has ended. Nothing was changed")),
        };
        let fact = format!("an operator cancelled it on {}", self.cluster.local_node.name);
        self.cluster.update_record(cancel, self.event(fact, "the rolling restart ends after its current step")).await?;
        Ok(ActionResponse::response(message))
    }

    /// Performs this node's steps, and ends a restart whose step is overdue. Runs until the node stops.
    pub(crate) async fn follow_record(self: Arc<Self>) {
        let (mut records, mut seen) = (self.cluster.store.records(), None::<(RollingRestart, Instant)>);
        loop {
            let state = Arc::clone(&records.borrow_and_update().state);
            // The status reports a record that cannot be read.
            let Ok(Some((restart, step))) = running_restart(&state) else {
                if records.changed().await.is_err() {
                    sleep(STEP_CHECK_INTERVAL).await;
                }
                continue;
            };
            seen.take_if(|(earlier, _)| !restart.is_at_step_of(earlier));
            let age = seen.get_or_insert_with(|| (restart.clone(), Instant::now())).1.elapsed();
            let is_leader = self.cluster.store.member_progress().is_some();
            if step.node == self.cluster.local_node.me && self.is_step_current(&restart).await.unwrap_or(false) {
                let result = self.perform_step(step, Some(&restart)).await;
                self.record_result(&restart, result.map_err(|error| error.message)).await;
            } else if is_leader
                && RestartStep::is_overdue(age, self.cluster.current_heartbeat_report(step.node).is_some())
            {
                let name = member_name(step.node, &state);
                self.record_result(
                    &restart,
                    Err(format!("{name} did not finish its step. Look at `hasup status` there")),
                )
                .await;
            } else if let Ok(Err(_)) = timeout(STEP_CHECK_INTERVAL, records.changed()).await {
                sleep(STEP_CHECK_INTERVAL).await;
            }
        }
    }

    /// Returns whether a quorum confirms that `restart` is still at its step.
    async fn is_step_current(&self, restart: &RollingRestart) -> Result<bool, ApiError> {
        let running = running_restart(&*self.cluster.store.read().await?)?;
        Ok(running.is_some_and(|(now, _)| now.is_at_step_of(restart)))
    }

    /// Records the result of the current step of `restart`. Retries until the record has left that step.
    async fn record_result(&self, restart: &RollingRestart, result: Result<bool, String>) {
        // A stopping node repeats its step when it is back.
        while self.cluster.is_shutting_down() && result.is_err() {
            sleep(STEP_CHECK_INTERVAL).await;
        }
        let command = |state: &ReplicatedState| {
            let Some((mut now, _)) = running_restart(state)?.filter(|(now, _)| now.is_at_step_of(restart)) else {
                return Err(refusal_error("The step has ended"));
            };
            now.finish_step(result.clone());
            let event = match &now.failure {
                Some(why) => self.event(why.clone(), "the rolling restart has failed"),
                None if now.step(now.epoch).is_none() => {
                    self.event(describe_restarted(&now, state), "the rolling restart has ended")
                }
                None => None,
            };
            Ok((Command::set_record(state, Some(&now)), event, ()))
        };
        while let Err(error) = self.cluster.store.read_modify_write(command, STORE_WRITE_TIMEOUT).await {
            if error.code == ErrorCode::Refused {
                return;
            }
            tracing::info!(%error, "could not record a step of the rolling restart yet, retrying");
            sleep(STEP_CHECK_INTERVAL).await;
        }
    }

    /// Performs `step` of the `recorded` restart, or of one without a record. Returns whether PostgreSQL was restarted.
    async fn perform_step(&self, step: RestartStep, recorded: Option<&RollingRestart>) -> Result<bool, ApiError> {
        self.wait_until_all_standbys_stream().await?;
        if let RestartKind::StandbyAfterLowering { is_forced } = step.kind {
            let index = self.cluster.store.state().postgres.index;
            if !self.standby_needs_restart_after_lowering(step.node, index).await && !is_forced {
                return Ok(false);
            }
        }
        let state = self.cluster.store.read().await?;
        match recorded {
            Some(restart) if running_restart(&state)?.is_some_and(|(now, _)| now.is_at_step_of(restart)) => {}
            Some(_) => return Err(refusal_error("The step has ended")),
            None => {
                if let Some(other) = blocking_operation(&self.cluster, &state, RESTART)? {
                    return Err(refusal_error(format!(
                        "Meanwhile, {}. Wait for its end",
                        describe_operation(other, &state)
                    )));
                }
            }
        }
        let name = member_name(step.node, &state);
        let action = match step.action(state.assignment.as_ref().map(|record| record.node)) {
            // A switchover does not restart a receiver's PostgreSQL. It restarts like any standby's, and keeps its role.
            _ if has_receiver(&state) => RestartAction::Perform(RestartKind::Standby),
            action => action,
        };
        match action {
            RestartAction::Perform(RestartKind::Switchover) => {
                let reports = self.cluster_settings.collect_settings_reports(state.postgres.index).await;
                let of_active = reports.get(&step.node);
                let applies_setting =
                    of_active.is_some_and(|report| report.settings_applied_by_restart(of_active).next().is_some());
                self.switchovers.perform_switchover_for_restart(applies_setting).await?;
                // The switchover may return on a heartbeat, before this replica has the new assignment.
                self.cluster.store.read().await?;
            }
            RestartAction::Perform(_) => match self.restart_postgres_on_node(step.node, &name).await {
                // The result does not list the replica, and its settings stay pending in the status.
                Err(error) if is_replica(&state, step.node) => {
                    tracing::warn!("{}", error.message);
                    return Ok(false);
                }
                restarted => restarted?,
            },
            RestartAction::AwaitStreaming => {}
            RestartAction::Fail => return Err(refusal_error("The active role has moved. Wait until all nodes stream")),
        }
        self.wait_until_all_standbys_stream().await?;
        Ok(true)
    }

    /// Waits briefly until a standby has replayed the primary's lowered settings. Returns whether the standby has
    /// settings that need a restart.
    async fn standby_needs_restart_after_lowering(&self, standby: NodeId, index: u64) -> bool {
        let limit = Instant::now() + SETTINGS_REPLAY_TIMEOUT;
        loop {
            let reports = self.cluster_settings.collect_settings_reports(index).await;
            match reports.get(&standby) {
                Some(report) if report.lowered.is_empty() => return !report.pending.is_empty(),
                // A setting local to that node may be lower still.
                _ if Instant::now() >= limit => return false,
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until every standby streams, so that synchronous commits can continue while one of them restarts.
    async fn wait_until_all_standbys_stream(&self) -> Result<(), ApiError> {
        let limit = Instant::now() + ALL_STREAMING_TIMEOUT;
        loop {
            let missing = self.non_streaming_nodes();
            if missing.is_empty() {
                return Ok(());
            }
            if Instant::now() >= limit {
                return Err(refusal_error(format!(
                    "{} does not stream from the {}. `hasup status` there shows why; wait until it does",
                    join_with_and(missing),
                    if has_receiver(&self.cluster.store.state()) { "receiver" } else { "active node" }
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the names of the data nodes that are neither active nor known to stream from the active node.
    fn non_streaming_nodes(&self) -> Vec<String> {
        let state = self.cluster.store.state();
        let Some(record) = state.assignment.as_ref().map(|record| &record.value) else {
            return vec!["no node".to_owned()];
        };
        let heartbeats = self.cluster.heartbeats.view();
        let report = if record.node == self.cluster.local_node.me {
            Some(self.cluster.role.plan.borrow().lease_intent.report.clone())
        } else {
            heartbeats.peers.get(&record.node).map(|peer| peer.report.clone())
        };
        let expected = if record.receives() { NodeState::Standby } else { NodeState::Active };
        let active = report.filter(|report| report.state == expected).and_then(|report| report.active);
        let Some(active) = active.filter(|_| record.opened) else { return vec![member_name(record.node, &state)] };
        let streams = |node: NodeId| node == record.node || active.streaming.iter().any(|member| member.node == node);
        let data = state.members.values().filter(|member| member.capabilities().holds_data);
        data.filter(|member| !streams(member.id)).map(|member| member.name.to_string()).collect()
    }

    async fn restart_postgres_on_node(&self, node: NodeId, name: &str) -> Result<(), ApiError> {
        let restarted = if node == self.cluster.local_node.me {
            self.restart_local_postgres().await
        } else {
            let request = PeerRequest::RestartPostgres;
            match self.cluster.network.peers.call(node, MemberProtocol::Bulk, request, STANDBY_RESTART_TIMEOUT).await {
                Ok(PeerResponse::PostgresRestarted) => Ok(()),
                Ok(other) => Err(other.error_message()),
                Err(error) => Err(with_member_names(&self.cluster.store.state(), || format_error_chain(&error))),
            }
        };
        restarted.map_err(|why| {
            refusal_error(format!("PostgreSQL on {name} did not restart ({why}). `hasup status` on {name} shows more"))
        })
    }

    /// Restarts this node's PostgreSQL and waits until it is back in its role. On the active node, lowered settings
    /// take effect and the node stays active.
    ///
    /// # Errors
    /// Fails if this node is neither active nor a standby, or if PostgreSQL does not come back in time.
    pub(crate) async fn restart_local_postgres(&self) -> Result<(), String> {
        // During a pause, PostgreSQL would stay stopped.
        require_not_paused(&self.cluster.store.state()).map_err(|error| error.to_string())?;
        // A daemon that has just started needs a moment to find its role.
        let (own_state, limit) = (|| self.cluster.role.plan.borrow().state, Instant::now() + ROLE_TIMEOUT);
        while !matches!(own_state(), NodeState::Active | NodeState::Standby) && Instant::now() < limit {
            sleep(POLL_INTERVAL).await;
        }
        let state = own_state();
        let restarted = match state {
            NodeState::Active => self.restart_local_primary().await,
            NodeState::Standby => self.restart_local_standby().await,
            other => Err(format!("it is {other} now")),
        };
        self.cluster_settings.invalidate_settings_report();
        restarted
    }

    /// Restarts the local primary through a switchover to itself: after the shutdown it has more WAL than the others
    /// and is chosen again.
    async fn restart_local_primary(&self) -> Result<(), String> {
        let from =
            self.cluster.store.state().assignment.as_ref().map(|record| record.value.generation).unwrap_or_default();
        let why = DecisionExplanation {
            facts: vec![
                "an operator lowered settings of which standbys need as much as the active node has".to_owned(),
            ],
            rule: "an operator's order".to_owned(),
            step: format!("{} restarts its PostgreSQL and stays active", self.cluster.local_node.name),
        };
        let event = self.cluster.new_history_event(EventKind::SwitchoverOrdered, from, why);
        let goal = SwitchoverGoal { from, to: None };
        let ordered = |goals: &OperatorGoals| OperatorGoals { switchover: Some(goal.clone()), ..goals.clone() };
        let handed_over = async {
            let _lowering = self.database.lower_settings_at_stop();
            self.cluster.update_cluster_goals(Some(event), ordered).await?;
            self.switchovers.wait_for_handover(from).await
        };
        let (node, _) = handed_over.await.map_err(|error: ApiError| error.to_string())?;
        if node != self.cluster.local_node.me {
            let name = member_name(node, &self.cluster.store.state());
            return Err(format!("{name} became active instead, with the settings as they were"));
        }
        Ok(())
    }

    /// Restarts the local standby and waits until it streams again.
    async fn restart_local_standby(&self) -> Result<(), String> {
        let before = self.guard.postgres_process();
        let guard = self.guard.client().map_err(|error| format_error_chain(&error))?;
        guard.stop(StopMode::Fast { limit: STANDBY_STOP_TIMEOUT }).await.map_err(|error| format_error_chain(&error))?;
        self.database.invalidate_observations();
        let assignment = self.cluster.store.state().assignment.clone();
        let is_receiver = assignment.is_some_and(|it| it.receives() && it.node == self.cluster.local_node.me);
        let is_back = async {
            // No commit waits for a replica, and a delayed one streams only after its delay. The source of a receiver may
            // be down.
            let works = || {
                let observation = self.database.last_observation();
                let responds = observation.live_facts().is_some() && observation.process != before;
                observation.is_streaming() || (responds && (self.cluster.local_node.is_replica() || is_receiver))
            };
            while self.guard.postgres_process() == before || !works() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let limit = STANDBY_RESTART_TIMEOUT.saturating_sub(STANDBY_STOP_TIMEOUT + Duration::from_secs(5));
        timeout(limit, is_back).await.map_err(|_| "it does not stream again yet".to_owned())
    }
}

/// Describes on which nodes `restart` has restarted PostgreSQL.
fn describe_restarted(restart: &RollingRestart, state: &ReplicatedState) -> String {
    match restart.restarted.as_slice() {
        [] => "No PostgreSQL was restarted".to_owned(),
        nodes => {
            format!("PostgreSQL was restarted on {}", join_with_and(nodes.iter().map(|node| member_name(*node, state))))
        }
    }
}

/// Returns the response to the order of `restart`, which has ended. `active` was the active node at the order.
/// `refusals` is appended to a successful outcome.
fn describe_end(restart: &RollingRestart, active: NodeId, state: &ReplicatedState, refusals: &str) -> ApiResult {
    let restarted = describe_restarted(restart, state);
    if let Some(why) = &restart.failure {
        return Err(refusal_error(format!(
            "{restarted}, and the restart then failed. {why}. Then run the command again: it continues with the others"
        )));
    }
    if restart.is_cancelled || restart.finished < restart.steps.len() {
        return Err(refusal_error(format!(
            "{restarted}, and the restart was then cancelled. Run the command again to restart the others"
        )));
    }
    let outcome = match state.assignment.as_ref().map(|record| record.node) {
        _ if has_receiver(state) => restarted,
        Some(now) if now != active => format!("{restarted}. {} is active now", member_name(now, state)),
        Some(_) if restart.restarted.contains(&active) => {
            format!("{restarted}. {} is still active", member_name(active, state))
        }
        _ => restarted,
    };
    Ok(ActionResponse::response(outcome + refusals))
}
