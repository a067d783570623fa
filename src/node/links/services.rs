//! The daemon's control of declared services: it reports the node's role to `hasup root`, which stops the services that
//! need the active role before that role ends.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hasup_api::problem::{Problem, ProblemCode};
use hasup_base::role::{RoleKind, RoleSince};
use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::sys::coalesced_sleep::wait_about;
use hasup_base::types::BootTime;
use hasup_base::types::{Generation, NodeName};
use hasup_ha::record::{Assignment, AssignmentReason, EventKind};
use hasup_ha::state::NodeState;
use hasup_services::{ActivationReason, ClusterInfo, RootClient, RootRequest, RootStatus};
use hasup_store::tables::ReplicatedState;
use hasup_store::tables::restore_hold::is_on_hold;
use tokio::time::{Instant, timeout};

use super::declared_health::DeclaredItemHealthMonitor;
use super::interrupted_jobs::JobsForHooksToResume;
use super::relay::LocalRelayPorts;
use super::timers::SystemdTimerHandover;
use crate::cluster::{Cluster, SERVICES_CHECK_INTERVAL, member_name};

/// Timeout for services to stop during a handover, while clients are still served. In an operator's switchover they
/// have stopped before, see [`super::service_stop`].
const SERVICE_STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval for checking the node's role if no event occurs.
const ROLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of failures after which a service is reported in the status and, if it is required, triggers a
/// switchover.
pub(crate) const SERVICE_FAILURE_THRESHOLD: u32 = 3;
/// The time after a service has caused a switchover during which its failure on another node causes no further one.
const SERVICE_SWITCHOVER_COOLDOWN: Duration = Duration::from_secs(3600);
/// The time for which a change of the node that serves reads must persist before the virtual IP addresses for reads
/// move.
const READ_TARGET_DEBOUNCE: Duration = Duration::from_secs(1);

/// Reports this node's role to `hasup root`.
pub(crate) struct RootProcessRoleReporter {
    cluster: Arc<Cluster>,
    root: RootClient,
    local_ports: Arc<LocalRelayPorts>,
    declared_health: Arc<DeclaredItemHealthMonitor>,
    /// The id of this node's last divergence from the cluster, which a rejoin or a store repair records.
    divergence_id: String,
}

impl RootProcessRoleReporter {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        root: &RootClient,
        local_ports: &Arc<LocalRelayPorts>,
        declared_health: &Arc<DeclaredItemHealthMonitor>,
        divergence_id: String,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            root: root.clone(),
            local_ports: Arc::clone(local_ports),
            declared_health: Arc::clone(declared_health),
            divergence_id,
        }
    }

    /// Returns the command to send to `hasup root` now, or `None` while the active role is being acquired or is ending.
    fn next_root_command(&self, status: &RootStatus, left: &JobsForHooksToResume) -> Option<RootRequest> {
        let role = *self.cluster.role.published.borrow();
        let state = self.cluster.store.state();
        // A data node that has become a replica must end the work of a standby, like a removed one.
        let is_removed = self.cluster.membership.current(&state) == hasup_ha::view::MembershipStatus::Removed;
        if status.supports_retire_request() && (is_removed || self.cluster.local_node.is_replica()) {
            return Some(RootRequest::Retire {});
        }
        if role.kind == RoleKind::Active
            && status.supports_patient_stop()
            && self.cluster.role.is_stopping_services.load(Ordering::Relaxed)
        {
            return Some(RootRequest::Leave { generation: role.generation, until: role.until, patient: true });
        }
        let record = &state.assignment.as_ref()?.value;
        let news = || {
            let mut news = self.cluster_state_for_root(&state, record, self.cluster.role.plan.borrow().state);
            news.jobs = left.names(&news);
            news
        };
        hasup_services::build_root_role_request(&role, news, status)
    }

    /// Returns the cluster state that is passed to `hasup root` with a role command.
    fn cluster_state_for_root(&self, state: &ReplicatedState, record: &Assignment, own: NodeState) -> ClusterInfo {
        let reason = match &record.why {
            AssignmentReason::Bootstrap => ActivationReason::Start,
            AssignmentReason::Resigned { because, .. } if because.is_requested() => ActivationReason::Switchover,
            // The same node stays active.
            AssignmentReason::VotersChanged | AssignmentReason::Renewed => ActivationReason::Start,
            AssignmentReason::Silent { .. } | AssignmentReason::Resigned { .. } => ActivationReason::Failover,
        };
        let is_minority = matches!(own, NodeState::Minority | NodeState::ActiveMinority);
        let members = state.members.values().map(|member| {
            let host = member.postgres_host.trim_matches(['[', ']']);
            let mut known = self.cluster.network.resolver.cached_ips(host);
            // Name servers change the order with each response.
            known.sort_unstable();
            (member.name.clone(), host.parse::<IpAddr>().map_or(known, |ip| vec![ip]))
        });
        // After this node has resigned, no node holds the role yet. A receiver never holds it.
        let is_taken = !record.receives() && (record.node != self.cluster.local_node.me || own == NodeState::Active);
        ClusterInfo {
            taken: if is_taken { record.promoted.into() } else { RoleSince::default() },
            reason,
            active: state
                .members
                .get(&record.node)
                .filter(|_| is_taken || own == NodeState::ActiveMinority)
                .map(|member| member.name.clone()),
            // The caller fills this in, after debouncing.
            reads: false,
            minority: is_minority,
            members: members.collect(),
            cluster: self.cluster.local_node.cluster_id.clone(),
            others: self.cluster.other_data_node_names(state),
            fixed: self.peer_static_addresses(state),
            jobs: Vec::new(),
            parted: self.divergence_id.clone(),
            last_runs: None,
            membership: (!self.cluster.local_node.has_database).then(|| membership_number(state)),
            on_hold: is_on_hold(state),
        }
    }

    /// Returns the declared addresses that are statically configured on other nodes, each with the node's name.
    fn peer_static_addresses(&self, state: &ReplicatedState) -> Vec<(NodeName, IpAddr)> {
        let fixed =
            self.declared_health.static_addresses().into_iter().filter(|(node, _)| *node != self.cluster.local_node.me);
        fixed.filter_map(|(node, ip)| Some((state.members.get(&node)?.name.clone(), ip))).collect()
    }

    /// Tells the other nodes while this one could not run the services or lacks their files, so that a failover or a
    /// shutdown prefers another.
    pub(crate) async fn monitor_ability_to_run_services(self: Arc<Self>) {
        let mut status = self.root.watch();
        loop {
            let has_root = status.borrow_and_update().is_some();
            let knows_declarations = has_root || self.declared_health.knows_declarations();
            let conditions = self.declared_health.check_conditions();
            if std::mem::replace(&mut *self.cluster.role.declared_conditions.lock(), conditions.clone()) != conditions {
                self.cluster.signals.wake_control_loop.notify_one();
            }
            if knows_declarations {
                self.cluster.role.services_check.record();
            }

            // If the sender is gone, the node is stopping.
            let interval = if knows_declarations { SERVICES_CHECK_INTERVAL } else { SERVICES_CHECK_INTERVAL / 10 };
            if let Some(Err(_)) = wait_about(interval, status.changed()).await {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Reports each change of the node's role to `hasup root`. Lease extensions come from the heartbeats instead, see
    /// [`crate::Node::start_early`].
    pub(crate) async fn report_role_to_root_process(self: Arc<Self>) {
        let mut plans = self.cluster.role.plan.subscribe();
        let mut status = self.root.watch();
        let mut told = None;
        let mut has_reads = DebouncedFlag::default();
        let mut left = JobsForHooksToResume::default();
        let mut timers = SystemdTimerHandover::default();
        loop {
            let now = status.borrow_and_update().clone();
            if now.as_ref().is_none_or(|root| root.on_hold && !is_on_hold(&self.cluster.store.state())) {
                // The next `hasup root` has not received any command, or this one has found an outdated hold marker.
                told = None;
            }
            let mut order = now.as_ref().and_then(|status| self.next_root_command(status, &left));
            if let Some(RootRequest::Active { news: Some(news), .. } | RootRequest::Standby { news: Some(news), .. }) =
                &mut order
            {
                news.reads = has_reads.update(self.local_ports.should_hold_read_addresses());
            }
            if let (Some(status), Some(RootRequest::Active { news: Some(news), .. })) = (&now, &mut order) {
                if !news.taken.is_known() {
                    // The plan that matches the role follows immediately.
                    order = None;
                } else if left.mark_interrupted_and_collect_jobs(&self.cluster, news, status).await
                    || timers.fetch_timer_runs_once_per_role(&self.cluster, news, status).await
                {
                    // The role may have ended in the meantime.
                    continue;
                } else {
                    news.last_runs = timers.last_runs(news, status);
                }
            }
            let kind = order.as_ref().map(without_deadline);
            if let Some(order) = order.filter(|_| kind != told) {
                match self.root.request(order).await {
                    Ok(()) => told = kind,
                    Err(why) => tracing::debug!(why, "hasup root did not take the role"),
                }
            }
            let changed = async {
                tokio::select! {
                    changed = plans.changed() => changed.is_ok(),
                    changed = status.changed() => {
                        // This node's published status depends on it.
                        self.cluster.signals.wake_control_loop.notify_one();
                        changed.is_ok()
                    }
                }
            };
            // If a sender is gone, the node is stopping.
            if timeout(ROLE_POLL_INTERVAL, changed).await == Ok(false) {
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Returns the number of joins and removals so far, which identifies the set of members. Node ids are never reused.
fn membership_number(state: &ReplicatedState) -> u64 {
    let joins = state.next_node_id.0.saturating_sub(1);
    joins + joins.saturating_sub(state.members.len() as u64)
}

/// Stops the services that need the active role, in their order, before PostgreSQL stops.
pub(crate) async fn stop_active_services(root: &RootClient, generation: Generation) {
    if let Err(why) = root.end_active_role(generation, SERVICE_STOP_TIMEOUT).await {
        tracing::warn!(why, "not all services of the active node have stopped cleanly");
    }
}

/// Waits until no service of the active role is left, or until the timeout.
/// [`RootProcessRoleReporter::report_role_to_root_process`] makes them stop.
pub(crate) async fn wait_for_active_services_to_stop(root: &RootClient) {
    let mut status = root.watch();
    let is_gone = |status: &Option<RootStatus>| {
        status.as_ref().is_none_or(|status| !status.supports_cluster_info() || !status.is_service_left)
    };
    // Services that take longer are stopped together with PostgreSQL.
    let _ = timeout(SERVICE_STOP_TIMEOUT, status.wait_for(is_gone)).await;
}

/// Kills all remaining services that need the active role.
///
/// # Errors
/// Fails if a service may be left and the lease is still valid. Once it has expired, another node takes over in any
/// case, and this node must follow.
pub(crate) async fn kill_active_services(
    root: &RootClient,
    generation: Generation,
    lease_end: impl FnOnce() -> BootTime,
) -> Result<(), String> {
    let ended = root.end_active_role(generation, Duration::ZERO).await;
    if boot_now() < lease_end() { ended } else { Ok(()) }
}

pub(crate) fn required_service_rule_text(service: &str) -> String {
    format!("service {service} is required")
}

/// Returns the name of the node that recently switched over because of the service that `rule` names, if any.
pub(crate) fn node_that_switched_over_for_service(state: &ReplicatedState, rule: &str) -> Option<String> {
    let now = u64::try_from(wall_now().as_millis()).unwrap_or(u64::MAX);
    let is_new =
        |at_ms: u64| now.saturating_sub(at_ms) < u64::try_from(SERVICE_SWITCHOVER_COOLDOWN.as_millis()).unwrap_or(0);
    let mut events = state.events.iter().map(|stored| &stored.event);
    let event =
        events.find(|event| event.is(EventKind::ServiceFailed) && event.why.rule == rule && is_new(event.at_ms));
    event.map(|event| member_name(event.by, state))
}

/// A debounced boolean, which changes only after the new value has persisted. Nodes' views of each other differ
/// briefly.
#[derive(Default)]
struct DebouncedFlag {
    value: bool,
    differs_since: Option<Instant>,
}

impl DebouncedFlag {
    fn update(&mut self, is_so: bool) -> bool {
        if is_so == self.value {
            self.differs_since = None;
        } else if self.differs_since.get_or_insert_with(Instant::now).elapsed() >= READ_TARGET_DEBOUNCE {
            *self = Self { value: is_so, differs_since: None };
        }
        self.value
    }
}

/// Returns `order` without its deadline, for detecting changes. The deadline is extended separately.
fn without_deadline(order: &RootRequest) -> RootRequest {
    let mut kind = order.clone();
    if let RootRequest::Active { until, .. } | RootRequest::Leave { until, .. } | RootRequest::Alone { until, .. } =
        &mut kind
    {
        *until = BootTime(0);
    }
    kind
}

/// Returns whether a new active node has started all its declared services, addresses, hooks and directories for the
/// role taken under `taken`. Always true without `hasup root`.
pub(crate) fn are_services_ready(status: Option<&RootStatus>, taken: RoleSince) -> bool {
    status.is_none_or(|status| {
        let has_none = status.services.is_empty()
            && status.addresses.is_empty()
            && status.hooks.is_empty()
            && status.files.is_empty();
        has_none || !status.supports_cluster_info() || status.ready == Some(taken)
    })
}

/// Returns a warning for each declared address that is statically configured on `node`.
pub(crate) fn static_address_warnings(node: &str, fixed: &[IpAddr]) -> Vec<Problem> {
    let problems = fixed.iter().map(|ip| {
        let message = format!(
            "{node} has the declared address {ip} by its own network configuration, so no node takes it, and it does not follow the \
             role. Remove it from that configuration, or from declared.toml"
        );
        Problem::new(ProblemCode::AddressStatic, message).on_node(node).named(ip).critical()
    });
    problems.collect()
}

/// Returns a warning for each service that root has stopped manually, for as long as it stays stopped.
pub(crate) fn manually_stopped_service_warnings(node: &str, status: Option<&RootStatus>) -> Vec<Problem> {
    let held = status.into_iter().flat_map(|status| &status.services).filter(|service| service.held);
    let problems = held.map(|service| {
        let name = &service.name;
        let message = format!(
            "service {name} on {node} was stopped by hand. `sudo hasup services start {name}` there lets it run again"
        );
        Problem::new(ProblemCode::ServiceStopped, message).on_node(node).named(name)
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use hasup_services::HookState;

    use super::*;

    #[test]
    fn node_is_ready_once_its_role_dependent_services_have_started() {
        let taken = RoleSince(4);
        let hook = hasup_services::HookStatus {
            name: "tell".to_owned(),
            on: "active".to_owned(),
            state: HookState::Idle,
            at_ms: None,
            took_ms: None,
            failure: None,
        };
        let status = |speaks, ready| RootStatus { speaks, ready, hooks: vec![hook.clone()], ..RootStatus::default() };
        assert!(
            are_services_ready(None, taken) && are_services_ready(Some(&RootStatus::default()), taken),
            "nothing is declared"
        );
        assert!(are_services_ready(Some(&status(0, None)), taken), "it cannot say");
        assert!(
            !are_services_ready(Some(&status(1, None)), taken)
                && !are_services_ready(Some(&status(1, Some(RoleSince(3)))), taken)
        );
        assert!(are_services_ready(Some(&status(1, Some(taken))), taken));
    }
}
