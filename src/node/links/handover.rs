//! The switchovers that the active node requests by itself: for a required service that is down, and for a lasting
//! obstacle that stops clients (L34).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hasup_api::status::duration_millis;
use hasup_base::gate::Gate;
use hasup_base::mutation::Mutations;
use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::sys::coalesced_sleep::wait_about;
use hasup_base::types::NodeId;
use hasup_ha::condition::NodeCondition;
use hasup_ha::handover::{HandoverDecision, HandoverPlanner, HandoverView};
use hasup_ha::operations::Operation;
use hasup_ha::readiness::Obstacle;
use hasup_ha::record::{DecisionExplanation, EventKind};
use hasup_services::{DeclarationKind, RootClient, RootStatus, ServiceState};
use hasup_store::tables::{ReplicatedState, releases};
use tokio::time::Instant;

use super::declared_health::{DeclaredItemHealthMonitor, FAULT_REPORT_DELAY, SwitchoverRequirement};
use super::services::{SERVICE_FAILURE_THRESHOLD, node_that_switched_over_for_service, required_service_rule_text};
use super::switchover::SwitchoverCoordinator;
use super::switchover::slot_copies::SlotCopies;
use crate::cluster::Cluster;
use crate::cluster::operations::require_admission;
use crate::cluster::views::updating_candidate;

/// The interval for checking this node if the status of `hasup root` does not change.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between two requests for a switchover.
const RETRY_DELAY: Duration = Duration::from_secs(10);
const HOUR_MS: u64 = 3_600_000;

/// The reason for a handover, as the history records it.
struct HandoverCause {
    fact: String,
    rule: String,
    /// The required service that is down, which is all that the successor must be able to run. `None` for an obstacle,
    /// which needs a ready successor.
    service: Option<String>,
}

/// Hands the active role over if this node fails its clients and another would not.
pub(crate) struct AutomaticHandover {
    pub(super) cluster: Arc<Cluster>,
    pub(super) root: RootClient,
    pub(super) declared_health: Arc<DeclaredItemHealthMonitor>,
    pub(super) switchovers: Arc<SwitchoverCoordinator>,
}

impl AutomaticHandover {
    /// Watches for a reason to hand over, and requests the switchover. Runs until the node stops.
    pub(crate) async fn hand_over_when_failing(self: Arc<Self>) {
        let mut root_status = self.root.watch();
        let mut planner = HandoverPlanner::default();
        let mut logged_decision = None;
        let mut root_down_since = None;
        let mut requested_at: Option<Instant> = None;
        loop {
            let root = root_status.borrow_and_update().clone();
            let is_active = self.cluster.role.plan.borrow().serves_until.is_some();

            // A database serves its clients without `hasup root`, and a switchover would disconnect them.
            let needs_root = is_active && root.is_none() && !self.cluster.local_node.has_database;
            root_down_since = needs_root.then(|| root_down_since.unwrap_or_else(Instant::now));

            let of_service = match &root {
                Some(root) => self.failed_service(root),
                None => root_down_since.and_then(|since| self.service_without_root(since)),
            };
            let of_obstacle = self.lasting_obstacle(&mut planner, &mut logged_decision, root.is_some());

            let may_request = is_active && requested_at.is_none_or(|at| at.elapsed() > RETRY_DELAY);
            if let Some(cause) = of_service.or(of_obstacle).filter(|_| may_request) {
                self.request_switchover(cause).await;
                requested_at = Some(Instant::now());
            }

            // If the sender is gone, the node is stopping.
            if let Some(Err(_)) = wait_about(CHECK_INTERVAL, root_status.changed()).await {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns a required service that keeps failing here. It moves the role only once: if it also fails on the next
    /// node, the role stays there and database clients are not disturbed.
    fn failed_service(&self, root: &RootStatus) -> Option<HandoverCause> {
        let service = root.services.iter().find(|service| {
            let is_down = !matches!(service.state, ServiceState::Stopped | ServiceState::Running);
            service.required && service.failures >= SERVICE_FAILURE_THRESHOLD && is_down
        })?;
        let rule = required_service_rule_text(&service.name);
        let is_first = node_that_switched_over_for_service(&self.cluster.store.state(), &rule).is_none();
        is_first.then(|| self.service_cause(&service.name, service.failure.as_deref().unwrap_or("it ended"), rule))
    }

    /// Returns a required service that is down because `hasup root` has been since `down_since`. The service is not at
    /// fault, so it does not matter whether it has moved the role recently.
    fn service_without_root(&self, down_since: Instant) -> Option<HandoverCause> {
        let service =
            self.declared_health.required_active_service().filter(|_| down_since.elapsed() >= FAULT_REPORT_DELAY)?;
        let rule = format!("{} and needs hasup-root", required_service_rule_text(&service.name));
        Some(self.service_cause(&service.name, "hasup-root does not run", rule))
    }

    fn service_cause(&self, name: &str, why: &str, rule: String) -> HandoverCause {
        let fact = format!("service {name} cannot run on {}: {why}", self.cluster.local_node.name);
        HandoverCause { fact, rule, service: Some(name.to_owned()) }
    }

    /// Returns the obstacle for which `planner` decides to hand over. Logs a decision to keep the role, unless it is the
    /// same as `logged`.
    fn lasting_obstacle(
        &self,
        planner: &mut HandoverPlanner,
        logged: &mut Option<HandoverDecision>,
        has_root: bool,
    ) -> Option<HandoverCause> {
        let state = self.cluster.store.state();
        let plan = self.cluster.role.plan.borrow().clone();
        let conditions = &plan.lease_intent.report.troubles;
        let may_be_blocked = has_root && conditions.contains(&NodeCondition::ServicesBlocked);
        let blocked_address = may_be_blocked.then(|| self.blocked_address()).flatten();

        // A member of an older release does not report all of its obstacles.
        let may_move = state.goals.switchover.is_none()
            && state.goals.pause.is_none()
            && releases::all_members_support(&state, Gate::Readiness)
            && require_admission(&self.cluster, &state, Operation::Switchover).is_ok();
        let decision = planner.decide(&HandoverView {
            now: boot_now(),
            me: self.cluster.local_node.me,
            assignment: &state.assignment.as_ref()?.value,
            is_serving: plan.serves_until.is_some() && may_move,
            conditions,
            is_address_blocked: blocked_address.is_some(),
            ready_nodes: self.ready_nodes(&state),
            recent_handovers: if conditions.is_empty() { 0 } else { obstacle_handovers_last_hour(&state) },
            role_changes_max: state.options.role_changes_per_hour,
            mutations: Mutations::of_this_process(),
        });

        let describe = |condition: NodeCondition| {
            let fact = format!("{} {}", self.cluster.local_node.name, Obstacle::Reported(condition).phrase());
            match blocked_address.as_ref().filter(|_| condition == NodeCondition::ServicesBlocked) {
                Some(address) => format!("{fact} ({address})"),
                None => fact,
            }
        };
        let is_new = std::mem::replace(logged, decision) != decision;
        let (condition, because) = match decision? {
            HandoverDecision::HandOver(condition) => {
                return Some(HandoverCause { fact: describe(condition), rule: "L34".to_owned(), service: None });
            }
            HandoverDecision::NoSuccessor(condition) => (condition, "no other node is ready"),
            HandoverDecision::LimitReached(condition) => (condition, "obstacles may not move it again this hour"),
        };
        if is_new {
            tracing::warn!(because, "the role stays, although {}", describe(condition));
        }
        None
    }

    /// Describes a declared address of the active role that cannot work on this node, if there is one.
    fn blocked_address(&self) -> Option<String> {
        let items = self.declared_health.check_local_declared_items().into_iter();
        let mut addresses = items.filter(|item| item.kind == DeclarationKind::Address.as_str());
        addresses.find_map(|address| address.hindrance)
    }

    fn ready_nodes(&self, state: &ReplicatedState) -> BTreeSet<NodeId> {
        let updating = updating_candidate(state);
        let is_wanted = |node: &NodeId| {
            *node != self.cluster.local_node.me && Some(*node) != updating && !state.goals.removing.contains(node)
        };
        let candidates = state.members.values().filter(|member| member.capabilities().may_become_active);
        candidates
            .map(|member| member.id)
            .filter(|node| is_wanted(node) && self.cluster.readiness_of(*node).is_ready())
            .collect()
    }

    async fn request_switchover(&self, HandoverCause { fact, rule, service }: HandoverCause) {
        let kind = if service.is_some() { EventKind::ServiceFailed } else { EventKind::ObstacleHandover };
        let step = "the active node hands its role over".to_owned();
        let why = DecisionExplanation { facts: vec![fact.clone()], rule, step };
        let event = self.cluster.new_history_event(kind, self.cluster.current_generation(), why);

        // A required service is down until the role has moved, so its handover waits for no operation.
        let requested = match &service {
            Some(name) => {
                self.switchovers
                    .request_automatic_switchover(event, SwitchoverRequirement::Service(name), &SlotCopies::default())
                    .await
            }
            None => self.switchovers.request_admitted_switchover(event).await,
        };
        match requested {
            Ok(()) => tracing::error!("{fact}. The role moves to another node"),
            Err(error) => tracing::warn!(%error, "the role stays, although {fact}"),
        }
    }
}

/// Counts the handovers because of an obstacle that were requested within an hour of now. Their timestamps come from
/// clocks that may be ahead.
fn obstacle_handovers_last_hour(state: &ReplicatedState) -> u32 {
    let now_ms = duration_millis(wall_now());
    let events = state.events.iter().map(|stored| &stored.event);
    let recent =
        events.filter(|event| event.at_ms.abs_diff(now_ms) <= HOUR_MS && event.is(EventKind::ObstacleHandover));
    u32::try_from(recent.count()).unwrap_or(u32::MAX)
}
