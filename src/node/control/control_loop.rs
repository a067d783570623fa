//! The control loop: observe, decide, act and publish, repeatedly. Events wake it, and the plan sets its next deadline.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hasup_api::status::Status;
use hasup_base::gate::Gate;
use hasup_base::mutation::Mutations;
use hasup_base::role::{RoleKind, RoleState};
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_at_most;
use hasup_base::types::{Generation, NodeId, NodeName};
use hasup_consul::Consul;
use hasup_ha::decide::decide;
use hasup_ha::heartbeat::NodeReport;
use hasup_ha::persistent_state::DataState;
use hasup_ha::plan::{NodePlan, NodeWaitReason, Step};
use hasup_ha::quorum::majority_of_every;
use hasup_ha::record::Assignment;
use hasup_ha::replica::SourceChooser;
use hasup_ha::state::NodeState;
use hasup_ha::timing::ProtocolTiming;
use hasup_ha::view::{MembershipStatus, NodeView, PostgresJob, TimelineComparison};
use hasup_net::peer::PeerAddress;
use hasup_store::tables::{ReplicatedState, releases};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::act::StepExecutor;
use super::held_role::ActiveRoleFileWriter;
use super::status_reuse::{ReusableStatus, StatusInputs, renew_deadlines};
use super::step::replication_source;
use crate::cluster::errors::format_error_chain;
use crate::cluster::major_upgrade::HELD_BACK_STATE_NAME;
use crate::cluster::operations::latest_upgrade;
use crate::cluster::views::{AssignmentAndDivergenceTimes, nofailover_members, updating_candidate};
use crate::cluster::zones::zones_of;
use crate::cluster::{Cluster, SERVER_STATE_NAME, member_name, with_member_names};
use crate::database::LocalDatabase;
use crate::database::guard_link::GuardLink;
use crate::database::minority_writes::MinorityWrites;
use crate::database::parts::DatabaseParts;
use crate::links::LinkParts;
use crate::links::consul;
use crate::recovery::RecoveryParts;
use crate::recovery::epoch::StartupEpochProbe;
use crate::recovery::store_repair::StoreRepair;
use crate::status::disk::MachineMonitor;
use crate::status::publish;

/// The delay before the next round after a failed step. Without it, a repeating failure would flood the log and use up
/// the CPU.
const FAILED_STEP_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The time after the last state change during which PostgreSQL is polled every few milliseconds.
///
/// It is limited because crash recovery, a base backup or other nodes may take hours, and each poll of a server that
/// accepts no connections makes it fork a process.
const FAST_POLL_DURATION: Duration = Duration::from_secs(10);
/// The time that PostgreSQL gets to exit in an immediate stop before it is killed.
const SIGKILL_DELAY: Duration = Duration::from_millis(100);
/// Timeout for a stopping node to wait for its successor to become active.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a stopping node to wait for its successor if the voters have no majority without it. Once it is gone,
/// writes stop until it returns.
const SUCCESSOR_TIMEOUT_AS_NEEDED_VOTER: Duration = Duration::from_secs(10);
/// The delay before logging that the end of the WAL is unknown. That is normal for a few milliseconds after each change
/// of the upstream node.
const WAL_END_LOG_DELAY: Duration = Duration::from_millis(500);
/// The delay before a daemon that has just started logs that it reaches no majority. It cannot have received heartbeats
/// earlier.
const STARTUP_MINORITY_LOG_DELAY: Duration = Duration::from_secs(1);

/// Waits during shutdown until this node's active role has ended and, briefly, for a successor. Then stops any
/// PostgreSQL that still runs. If the role has not ended within `limit`, stops PostgreSQL immediately.
pub(crate) async fn wait_until_stopped(cluster: &Cluster, guard: &GuardLink, limit: Duration) {
    let mut deadline = Instant::now() + limit;
    // A guard that is not connected yet would count as gone, and its PostgreSQL would keep running.
    guard.wait_for_first_connection().await;
    let mut is_late = false;
    let mut guard_status = guard.watch();
    let mut plans = cluster.role.plan.subscribe();
    loop {
        let view = guard.view();
        if !view.is_present {
            // A guard that is shutting down together with this daemon exits once the role is resigned.
            wait_for_successor(cluster).await;
            return;
        }
        if view.armed.is_none() {
            // Wait before stopping PostgreSQL: if it runs as a standby again, the others may be waiting for its WAL
            // position.
            wait_for_successor(cluster).await;
            // Without the active role, PostgreSQL is a standby and can be shut down cleanly.
            if guard.view().has_processes
                && let Ok(client) = guard.client()
            {
                let left = deadline.saturating_duration_since(Instant::now());
                if let Err(error) = client.stop(hasup_postgres::guard::StopMode::Fast { limit: left }).await {
                    tracing::warn!(%error, "PostgreSQL was not shut down cleanly");
                }
            }
            return;
        }
        tokio::select! {
            _ = guard_status.changed() => {}
            _ = plans.changed() => {}
            () = tokio::time::sleep_until(deadline) => {
                let stop = hasup_postgres::guard::StopMode::Immediate { kill_after: SIGKILL_DELAY };
                let stopped = match guard.client() {
                    Ok(client) if !is_late => client.stop(stop).await.is_ok(),
                    Ok(_) | Err(_) => false,
                };
                if !stopped {
                    tracing::warn!("the active role could not be handed over in time; it ends with its lease");
                    return;
                }
                tracing::warn!("the active role could not be handed over; PostgreSQL is stopped immediately, so that \
                    another node can take over");
                (is_late, deadline) = (true, Instant::now() + SUCCESSOR_TIMEOUT);
            }
        }
    }
}

/// In a cluster without a database, waits during shutdown until this node has resigned any role that it was assigned
/// and, briefly, for a successor. After `limit`, the role ends with its lease.
pub(crate) async fn wait_until_role_handed_over(cluster: &Cluster, limit: Duration) {
    let deadline = Instant::now() + limit;
    let mut rounds = cluster.signals.rounds.subscribe();
    let has_role = || {
        let (state, resigned) = (cluster.store.state(), cluster.persistent_state.get().resigned);
        let is_assigned =
            state.assignment.as_ref().is_some_and(|it| it.node == cluster.local_node.me && it.generation > resigned);
        let plan = cluster.role.plan.borrow();
        plan.held_role.is_some() || is_assigned && matches!(plan.state, NodeState::Promoting | NodeState::Demoting)
    };
    while has_role() {
        if timeout_at(deadline, rounds.changed()).await.is_err() {
            if !cluster.local_node.is_agent {
                tracing::warn!("the active role could not be handed over in time; it ends with its lease");
            }
            return;
        }
    }
    wait_for_successor(cluster).await;
}

/// Waits until a successor has established the active role that this node resigned, so that an operator who stops the
/// active node leaves a healthy cluster.
///
/// If no node can take over, waits only until the resignation has reached the running peers, which would otherwise wait
/// for the lease to expire.
async fn wait_for_successor(cluster: &Cluster) {
    let resigned = cluster.persistent_state.get().resigned;
    let own = cluster.store.state().assignment.as_ref().map(|record| (record.value.node, record.value.generation));
    if own != Some((cluster.local_node.me, resigned)) {
        return;
    }
    let began = Instant::now();
    let timing = cluster.lease_timing();
    let mut rounds = cluster.signals.rounds.subscribe();
    loop {
        let (pulses, now) = (cluster.heartbeats.view(), boot_now());
        let others: Vec<_> = pulses.peers.values().filter(|peer| peer.is_fresh(now, &timing)).collect();
        let has_heard = |report: &NodeReport| report.barred >= resigned || report.record > resigned;
        let can_do_without =
            |record: &Assignment| majority_of_every(&record.voter_sets, |voter| voter != cluster.local_node.me);
        let is_over = match &cluster.store.state().assignment {
            // In a two-node cluster, the stopping node may be the only voter, without whose acknowledgements the next
            // lease expires.
            Some(record)
                if record.value.generation > resigned && record.value.opened && can_do_without(&record.value) =>
            {
                let active = member_name(record.value.node, &cluster.store.state());
                if !cluster.local_node.is_agent {
                    tracing::info!(active, generation = %record.value.generation, "the active role was handed over");
                }
                true
            }
            Some(record) if record.value.generation > resigned => false,
            _ if others.iter().any(|peer| peer.report.is_fit) => false,
            _ => others.is_empty() || others.iter().any(|peer| has_heard(&peer.report)),
        };
        let is_needed = others.iter().any(|peer| peer.report.is_fit)
            && cluster.store.state().assignment.as_ref().is_some_and(|record| !can_do_without(&record.value));
        let deadline = began + if is_needed { SUCCESSOR_TIMEOUT_AS_NEEDED_VOTER } else { SUCCESSOR_TIMEOUT };
        // The control loop runs a round after each change of the assignment or the heartbeats.
        if is_over || timeout_at(deadline, rounds.changed()).await.is_err() {
            return;
        }
    }
}

/// The maximum number of log lines remembered for deduplication while PostgreSQL keeps failing.
const MAX_REMEMBERED_FAILURE_LINES: usize = 100;

/// The control loop: the parts that it observes and drives, and what it remembers between rounds.
pub(crate) struct ControlLoop {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    minority_writes: Arc<MinorityWrites>,
    consul: Consul,
    store_repair: Arc<StoreRepair>,
    startup_probe: Arc<StartupEpochProbe>,
    machine: Arc<MachineMonitor>,
    held_role: Arc<ActiveRoleFileWriter>,
    executor: Arc<StepExecutor>,
    published: watch::Sender<Arc<Status>>,
    clock: AssignmentAndDivergenceTimes,
    source_chooser: SourceChooser,
    members_index: Option<u64>,
    /// The members that the store audit had isolated when the heartbeat peers were last updated.
    isolated: BTreeSet<NodeId>,
    /// The versions of the resolved names and of the address hints that were last passed to the peer client and the
    /// heartbeats.
    resolved: Option<(u64, u64)>,
    /// The most recently logged line about the node's state and wait reasons.
    logged: Option<String>,
    /// The line that a server of `hasup agent` has most recently logged in place of `logged`.
    logged_as_server: Option<String>,
    /// The lines logged since PostgreSQL began failing to start or rebuild, so that a retry loop logs each only once.
    logged_while_failing: BTreeSet<String>,
    /// Whether this daemon incarnation has ever promoted PostgreSQL.
    has_promoted: bool,
    /// When the node began waiting for the end of the WAL to become known.
    waiting_for_wal_end_since: Option<Instant>,
    /// When the state or the wait reasons last changed. [`FAST_POLL_DURATION`] counts from here.
    changed_at: Instant,
    /// The last failed step and its error, so that retries do not log it again.
    failed: Option<String>,
    publisher: publish::StatusPublisher,
    /// `None` if the next round must build the status, as after any event.
    reusable_status: Option<ReusableStatus>,
}

impl ControlLoop {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &DatabaseParts,
        links: &LinkParts,
        recovery: &RecoveryParts,
        machine: &Arc<MachineMonitor>,
        executor: StepExecutor,
        (publisher, published): (publish::StatusPublisher, watch::Sender<Arc<Status>>),
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            guard: database.guard.clone(),
            minority_writes: Arc::clone(&database.minority_writes),
            consul: links.consul.clone(),
            store_repair: Arc::clone(&recovery.store_repair),
            startup_probe: Arc::clone(&recovery.startup_probe),
            machine: Arc::clone(machine),
            held_role: Arc::new(ActiveRoleFileWriter::new(cluster)),
            executor: Arc::new(executor),
            published,
            clock: AssignmentAndDivergenceTimes::default(),
            source_chooser: SourceChooser::default(),
            members_index: None,
            resolved: None,
            isolated: BTreeSet::new(),
            logged: None,
            logged_as_server: None,
            logged_while_failing: BTreeSet::new(),
            has_promoted: false,
            waiting_for_wal_end_since: None,
            changed_at: Instant::now(),
            failed: None,
            publisher,
            reusable_status: None,
        }
    }

    /// Returns the recorder that writes this node's active role to disk, so that a restarted daemon can keep the lease.
    pub(crate) fn held_role_recorder(&self) -> Arc<ActiveRoleFileWriter> {
        Arc::clone(&self.held_role)
    }

    /// Runs the control loop until its task is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            self.run_round().await;
        }
    }

    /// Asks `node` in the background whether it has removed the WAL that this standby needs.
    fn spawn_wal_removal_check(&self, node: NodeId, promoted: Generation) {
        let Ok(server) = replication_source(&self.cluster, node) else { return };
        let database = Arc::clone(&self.database);
        let check = async move { database.source.check_wal_removal(node, promoted, &server).await };
        self.cluster.tasks.spawn("WAL removal check", check);
    }

    async fn run_round(&mut self) {
        let state = self.cluster.store.state();
        self.propagate_membership(&state);
        if let Some(record) = state.assignment.as_ref().filter(|_| self.cluster.local_node.has_database) {
            let heard = self.cluster.heartbeats.view().peers.remove(&record.value.node);
            let is_receiver = record.receives() && record.node == self.cluster.local_node.me;
            let origin = if is_receiver { NodeId::OTHER_SITE } else { record.node };
            // A major upgrade stops the primary on purpose, and the node that it holds back stays stopped.
            let is_stopped_for_upgrade = latest_upgrade(&state).ok().flatten().is_some_and(|upgrade| {
                upgrade.is_converting(&record.value)
                    || upgrade.switch().replaces(&record.value)
                    || upgrade.held_back() == Some(self.cluster.local_node.me)
            });
            let is_heard = match is_receiver {
                true => self.cluster.site.source_node().is_some(),
                false => !is_stopped_for_upgrade && heard.is_some_and(|peer| peer.is_recently_reachable(boot_now())),
            };
            // A delayed replica asks for WAL from its replay position, although it has that WAL on its disk.
            if !self.has_delayed_wal() && self.database.source.search_log_for_receiver_errors(origin, is_heard) {
                self.spawn_wal_removal_check(origin, record.promoted);
            }
            // A database that is being rebuilt may legitimately wait for WAL from its source.
            if self.cluster.persistent_state.get().data == DataState::Intact {
                self.database.startup.detect_stalled_startup(record.value.promoted);
            }
        }
        // Read the journal first, so that a switch that ends meanwhile does not make former data look restored.
        let switch_progress = self.database.switch_journal.progress();
        let mut view = self.build_node_view(&state);
        let switch_rules = self.executor.data_switcher.advance(&state, switch_progress, &mut view);
        if view.is_replica() {
            let is_replaying = self.has_delayed_wal() && !view.postgres.is_streaming;
            view.replica_source = self.source_chooser.choose(&view, &zones_of(&state), is_replaying);
        }
        self.cluster.role.quorum.lock().observe(&view);
        let mut plan = with_member_names(&state, || decide(&view));
        switch_rules.restrict_plan(&mut plan);
        if let Some(replica) =
            plan.lease_intent.report.replica.as_mut().filter(|_| self.cluster.local_node.is_delayed())
        {
            let stays_behind = plan.waiting_on.contains(&NodeWaitReason::RebuildOrder);
            replica.delay = Some(self.database.delay.report(&self.cluster, stays_behind));
        }
        if publish::has_stale_assignment(&view) {
            plan.replace_stale_wait_reasons();
        }
        // This must take effect before any step: a node that revokes a generation stops acknowledging it.
        self.cluster.heartbeats.set_lease_intent(plan.lease_intent.clone());
        plan.cancel_revocation_if_promised(view.heartbeats.promise_end, self.cluster.heartbeats.promise_end());
        self.log_state_change(&plan, &view, &state);
        super::site::record_round(&self.cluster, &self.consul, &self.executor.root, &state, &view, &plan);
        self.database
            .set_fast_polling(expects_postgres_change(&plan) && self.changed_at.elapsed() < FAST_POLL_DURATION);
        self.held_role.queue_held_role_for_write(&plan, &state);
        // Publish the role before the plan, so that a task woken by the plan sees the matching role.
        self.cluster.role.published.send_replace(self.current_role_state(&plan, &state));
        self.cluster.role.plan.send_replace(Arc::new(plan.clone()));
        // Publish before executing the steps, which a slow disk may delay.
        self.publish_status(&state, &view, &plan);
        self.cluster.signals.rounds.send_modify(|round| *round += 1);

        let mut has_failed = false;
        for step in plan.steps.clone() {
            tracing::debug!(?step, "step");
            if let Err(error) = self.executor.execute_step(step.clone()).await {
                let failed = with_member_names(&state, || format!("{step}: {}", format_error_chain(&error)));
                // On a disk that accepts no writes, a step can fail for hours.
                if self.failed.as_ref() != Some(&failed) {
                    tracing::info!("step failed, retrying: {failed}");
                }
                self.failed = Some(failed);
                has_failed = true;
                break;
            }
        }
        if !has_failed && !plan.steps.is_empty() {
            self.failed = None;
        }
        let pause = if has_failed {
            FAILED_STEP_RETRY_DELAY
        } else if plan.steps.iter().any(takes_effect_immediately) {
            // The step's effect changes the next decision, so start the next round now.
            return;
        } else {
            plan.next_check.since(boot_now())
        };
        if has_failed {
            sleep(pause).await;
            return;
        }
        tokio::select! {
            biased;
            () = self.cluster.signals.wake_control_loop.notified() => self.reusable_status = None,
            () = sleep_at_most(pause.max(Duration::from_millis(1))) => {}
        }
    }

    /// Publishes the status of this round. If nothing has happened, only the deadlines of the last one are renewed.
    fn publish_status(&mut self, state: &Arc<ReplicatedState>, view: &NodeView, plan: &NodePlan) {
        let inputs = StatusInputs::of_idle_round(view, plan);
        if let (Some(reusable), Some(inputs)) = (&self.reusable_status, &inputs)
            && reusable.applies_to(view.now, state, inputs)
        {
            self.published.send_modify(|status| renew_deadlines(Arc::make_mut(status), view, plan));
            return;
        }

        let status = self.publisher.build_status(state, view, plan);
        self.reusable_status = inputs.filter(|_| status.problems.is_empty()).map(|inputs| ReusableStatus {
            built_at: view.now,
            state: Arc::clone(state),
            inputs,
        });
        self.consul.set_managed_entries(consul::managed_catalog_entries(&status));
        self.cluster.role.writes_blocked.lock().clone_from(&status.writes_blocked);
        self.published.send_replace(Arc::new(status));
    }

    /// Returns whether this node is a delayed replica that may not have replayed all WAL on its disk.
    fn has_delayed_wal(&self) -> bool {
        let has_replayed_all =
            || self.database.last_observation().live_facts().is_some_and(|it| it.ran_out_of_local_wal);
        self.cluster.local_node.is_delayed() && !has_replayed_all()
    }

    fn build_node_view(&mut self, state: &ReplicatedState) -> NodeView {
        let now = boot_now();
        let kind = self.cluster.local_node.update_kind(state);
        // Read the job before its results. Otherwise a job that finishes in between would appear to have ended without
        // effect, like a failure.
        let job = self.database.jobs.current_job(now);
        let mut guard = self.guard.view();
        // A Raft leader of an older release would not understand this resignation reason.
        guard.was_shut_down &= releases::all_members_support(state, Gate::ShutdownReason);
        let mut postgres = self.database.view(&guard, self.guard.postgres_process());
        let pulse = self.cluster.heartbeats.view();
        // The source's former address may belong to another member by now, whose PostgreSQL serves a stream as well.
        let is_unseen = |source: NodeId| {
            let active = pulse.peers.get(&source).and_then(|peer| peer.report.active.as_ref());
            active.is_some_and(|active| {
                active.is_primary && !active.streaming.iter().any(|standby| standby.node == self.cluster.local_node.me)
            })
        };
        let is_doubted = |source| {
            let may_cascade = source == NodeId::OTHER_SITE || self.cluster.local_node.is_replica();
            !postgres.is_streaming || is_unseen(source) || may_cascade
        };
        let followed = postgres.follows.filter(|followed| is_doubted(followed.node));
        postgres.has_source_moved =
            followed.is_some_and(|followed| self.executor.has_outdated_upstream_address(followed));
        postgres.is_streaming &= !postgres.has_source_moved;
        let is_stopped_in_pause = state.goals.pause.is_some() && guard.is_present && !guard.has_processes;
        postgres.is_started_by_hand = is_stopped_in_pause && self.database.postgres.postmaster().is_some();
        let mut lineage = self.database.history.lineage();
        let durable = self.cluster.persistent_state.get();
        let record = state.assignment.as_ref().map(|record| &*record.value);
        // An assignment older than one that this node has followed does not know all timelines, and neither does a
        // database that is being rebuilt.
        let knows_all = |record: &&Assignment| {
            record.generation >= durable.acknowledged && durable.data == DataState::Intact && guard.armed.is_none()
        };
        let is_abandoned = self.database.foreign_timelines.has_abandoned_timelines();
        if let (Some(record), Some(end)) =
            (record.filter(|record| is_abandoned || knows_all(record)), postgres.position)
            && (is_abandoned
                || !self.database.foreign_timelines.is_cluster_timeline(end.timeline, record.timeline_limit()))
        {
            postgres.position = self.database.foreign_timelines.end_of_cluster_wal(end, record.timeline_limit());
            if lineage != Some((record.promoted, TimelineComparison::Diverged)) {
                // Otherwise an earlier result that the history matches would apply whenever the end of the WAL is
                // briefly unknown.
                self.database.history.clear_history_comparison();
                lineage = Some((record.promoted, TimelineComparison::Unproven));
            }
        }
        let (has_database, rules) = (self.cluster.local_node.has_database, state.options.minority);
        let minority = match has_database {
            true => self.minority_writes.view(rules, durable.resigned, self.guard.minority_write_status()),
            false => self.minority_writes.view_without_database(rules, durable.resigned),
        };
        let is_stopping = is_handover_requested(&self.cluster, &self.guard);
        NodeView {
            now,
            me: self.cluster.local_node.me,
            kind,
            replica_source: None,
            other_site: self.cluster.site.other_site(),
            timing: ProtocolTiming::from_options(&state.options),
            mutations: Mutations::of_this_process(),
            record: self.clock.applied_assignment(state, now),
            // A shutdown does not wait for a warm-up.
            goals: if is_stopping {
                (*state.goals.value).clone()
            } else {
                self.executor.warm_up.goals_to_act_on(state)
            },
            persistent: durable,
            acted_under: *self.executor.highest_primary_generation.lock(),
            resigning: self.cluster.role.plan.borrow().resigning.clone(),
            lineage,
            diverged_at: self.clock.diverged_at(lineage, now),
            rebuilt_from: self.database.history.rebuild_source_timeline(),
            heartbeats: self.cluster.heartbeats.view(),
            guard,
            postgres,
            job,
            is_stopping,
            superseded_by: self.cluster.heartbeats.superseding_epoch(),
            is_probing_epoch: self.startup_probe.may_be_superseded(state, now),
            membership: self.cluster.membership.current(state),
            is_store_in_repair: self.store_repair.is_in_progress(),
            address_claim: self.cluster.address_claim(state),
            nofailover_nodes: nofailover_members(state),
            updating_node: updating_candidate(state),
            conditions: self.machine.machine_conditions(),
            minority,
            services: (!has_database).then(|| self.executor.service_role.view(now)),
        }
    }

    /// Passes membership changes on to the heartbeats, the peer client and PostgreSQL's access rules.
    fn propagate_membership(&mut self, state: &ReplicatedState) {
        self.cluster.heartbeats.set_timing(ProtocolTiming::from_options(&state.options));
        self.cluster.heartbeats.distrust(self.cluster.distrusted_machines(state));
        let resolved = (self.cluster.network.resolver.version(), self.cluster.network.hints.version());
        let is_new = self.members_index != Some(state.members_index);
        let isolated = self.cluster.consensus.audit_findings().borrow().isolated.clone();
        if !is_new && self.resolved == Some(resolved) && self.isolated == isolated {
            return;
        }
        (self.resolved, self.isolated) = (Some(resolved), isolated);
        if !state.members.contains_key(&self.cluster.local_node.me) {
            // The store has not been replayed up to this node's admission, so the peers from the join still apply.
            return;
        }
        let others = || state.members.values().filter(|member| member.id != self.cluster.local_node.me);
        let addresses = others().map(|member| PeerAddress {
            id: member.id,
            name: member.name.clone(),
            addresses: self
                .cluster
                .network
                .resolver
                .append_cached_ip_addresses(&self.cluster.network.hints.addresses_of(member)),
        });
        self.cluster.network.peers.set_peers(addresses);
        if is_new {
            let names: BTreeSet<NodeName> = state.members.values().map(|member| member.name.clone()).collect();
            if self.cluster.local_node.has_database
                && let Err(error) = self.database.allow_replication_from_members(&names)
            {
                tracing::warn!(error = %format_error_chain(&error), "could not update pg_hba.conf and pg_ident.conf for the present members yet");
            } else {
                self.members_index = Some(state.members_index);
            }
        }
        self.cluster
            .heartbeats
            .set_members(&self.cluster.heartbeat_peers(state), &self.cluster.excluded_heartbeat_peers(state));
    }

    /// Returns whether the guard runs a primary that an earlier daemon incarnation promoted. It is already serving and
    /// only needs to be observed.
    fn has_inherited_primary(&self, view: &NodeView) -> bool {
        let is_opened = view.record.as_ref().is_some_and(|record| record.assignment.opened);
        is_opened && view.guard.armed.is_some() && view.guard.has_processes && !self.has_promoted
    }

    fn log_state_change(&mut self, plan: &NodePlan, view: &NodeView, state: &ReplicatedState) {
        self.has_promoted |= plan.steps.iter().any(|step| matches!(step, Step::Promote { .. }));
        let is_reading = plan.waiting_on.contains(&NodeWaitReason::WalReplay);
        self.waiting_for_wal_end_since =
            is_reading.then(|| self.waiting_for_wal_end_since.unwrap_or_else(Instant::now));
        let is_long = self.waiting_for_wal_end_since.is_some_and(|since| since.elapsed() >= WAL_END_LOG_DELAY);
        let is_stopping = *self.cluster.role.shutdown.borrow() == Some(true);
        let finds_primary = self.has_inherited_primary(view);
        let told = with_member_names(state, || match view.has_database() {
            true => describe_node_state(plan, is_long, is_stopping, finds_primary),
            false => Some(describe_node_state_without_database(plan)),
        });
        let Some(told) = told else { return };
        let has_begun = self.logged.is_none().then(|| self.changed_at.elapsed());
        // The publisher logs a removal, with advice.
        let is_disputed = plan.state == NodeState::Minority && view.membership == MembershipStatus::Disputed;
        let is_removed = is_disputed || view.membership == MembershipStatus::Removed;
        if is_removed || is_too_early_to_log(plan.state, has_begun) {
            return;
        }
        if !self.database.failures.has_unresolved_failure()
            || self.logged_while_failing.len() > MAX_REMEMBERED_FAILURE_LINES
        {
            self.logged_while_failing.clear();
        } else if !self.logged_while_failing.insert(told.clone()) {
            return;
        }
        if self.logged.as_ref() != Some(&told) {
            let is_suspicion =
                plan.waiting_on.iter().any(|wait| matches!(wait, NodeWaitReason::MajoritySuspects { .. }));
            let starts_in_vain =
                matches!(&view.job, Some(PostgresJob::Failed { work, .. }) if **work == PostgresJob::Starting);
            match plan.state {
                _ if self.cluster.local_node.is_agent => {
                    tracing::debug!("{told}");
                    self.log_server_state(plan, state);
                }
                NodeState::Failed => tracing::error!("{told}"),
                NodeState::Minority | NodeState::ActiveMinority | NodeState::Fenced => tracing::warn!("{told}"),
                _ if is_suspicion || starts_in_vain => tracing::warn!("{told}"),
                NodeState::Empty
                | NodeState::Joining
                | NodeState::Standby
                | NodeState::Promoting
                | NodeState::Active
                | NodeState::Demoting
                | NodeState::Rejoining
                | NodeState::Witness
                | NodeState::Paused => tracing::info!("{told}"),
            }
            self.logged = Some(told);
            self.changed_at = Instant::now();
        }
    }

    /// Logs the state of a server of `hasup agent`, unless only the active role has changed.
    fn log_server_state(&mut self, plan: &NodePlan, state: &ReplicatedState) {
        let line = with_member_names(state, || describe_server_state(plan));
        if self.logged_as_server.as_ref() == Some(&line) {
            return;
        }
        if plan.state == NodeState::Failed {
            tracing::error!("{line}");
        } else if matches!(plan.state, NodeState::Minority | NodeState::ActiveMinority) {
            tracing::warn!("{line}");
        } else {
            tracing::info!("{line}");
        }
        self.logged_as_server = Some(line);
    }

    /// Returns the role state to publish to the components that follow this node's role.
    fn current_role_state(&self, plan: &NodePlan, state: &ReplicatedState) -> RoleState {
        let Some(record) = state.assignment.as_ref().map(|record| &record.value) else { return RoleState::default() };
        let (generation, durable) = (record.generation, self.cluster.persistent_state.get());
        let is_over =
            record.node != self.cluster.local_node.me || durable.resigned >= generation || durable.barred >= generation;
        let standing = match plan.serves_until {
            _ if !self.cluster.local_node.holds_data() => RoleKind::Unknown,
            Some(_) if plan.is_handing_over => RoleKind::HandingOver,
            Some(_) => RoleKind::Active,
            None if plan.state == NodeState::ActiveMinority => RoleKind::MinorityWrites,
            None if is_over || record.receives() => RoleKind::Standby,
            // The active role is being acquired or is ending.
            None => RoleKind::Unknown,
        };
        let alone_until = (standing == RoleKind::MinorityWrites).then(|| self.minority_writes.deadline());
        let until = plan.serves_until.or(alone_until).unwrap_or_default();
        RoleState { generation, node: Some(record.node), kind: standing, until }
    }
}

/// Returns whether it is too soon after the daemon's start to log `state`. `begun` is the daemon's uptime if it has
/// logged no state yet.
fn is_too_early_to_log(state: NodeState, begun: Option<Duration>) -> bool {
    state == NodeState::Minority && begun.is_some_and(|begun| begun < STARTUP_MINORITY_LOG_DELAY)
}

/// Describes the node's state for the log, with what it waits for or else what the state means.
///
/// A wait for the end of the WAL is mentioned only if `reads_for_long`; until then, returns `None` if it is the only
/// wait. With `finds_primary`, the text does not speak of a promotion.
fn describe_node_state(
    plan: &NodePlan,
    reads_for_long: bool,
    is_stopping: bool,
    finds_primary: bool,
) -> Option<String> {
    let state = match plan.state {
        NodeState::Promoting if finds_primary => "PostgreSQL already runs as the primary".to_owned(),
        NodeState::Rejoining if plan.waiting_on.contains(&NodeWaitReason::UpgradeFinish) => {
            HELD_BACK_STATE_NAME.to_owned()
        }
        other => other.to_string(),
    };
    let is_told = |wait: &&NodeWaitReason| **wait != NodeWaitReason::WalReplay || reads_for_long;
    let waiting_on: Vec<String> = plan.waiting_on.iter().filter(is_told).map(ToString::to_string).collect();
    if !waiting_on.is_empty() {
        return Some(format!("{state}, waiting for {}", waiting_on.join("; ")));
    }
    if !plan.waiting_on.is_empty() {
        return None;
    }
    let is_primary = plan.lease_intent.report.active.as_ref().is_some_and(|active| active.is_primary);
    let meaning = match plan.state {
        NodeState::Empty => "has no database yet",
        NodeState::Joining | NodeState::Rejoining if plan.steps.contains(&Step::PersistIntact) => {
            "the rebuilt database is complete"
        }
        NodeState::Joining => "about to copy the database",
        NodeState::Standby if is_stopping => "hasup is stopping, and PostgreSQL with it",
        NodeState::Standby if plan.lease_intent.requests.is_some() => {
            "runs PostgreSQL read-only, behind the other site"
        }
        NodeState::Standby => "runs PostgreSQL read-only, behind the active node",
        NodeState::Promoting if is_primary => "testing a first write",
        NodeState::Promoting => "starting PostgreSQL as the primary",
        NodeState::Active => "takes writes",
        NodeState::Demoting => "giving up the active role",
        NodeState::Rejoining => "the database has to be rewound or copied again",
        NodeState::Minority => "cannot reach a majority of the voters",
        NodeState::ActiveMinority => {
            "cannot reach a majority of the voters, and accepts writes that are not replicated"
        }
        NodeState::Fenced => "PostgreSQL was stopped because the lease ended",
        NodeState::Witness => "votes, and runs no PostgreSQL",
        NodeState::Paused => "PostgreSQL stays stopped until the end of the pause",
        NodeState::Failed => "needs an operator",
    };
    Some(format!("{state}: {meaning}"))
}

/// Describes the state of a node without a database for the log, with what it waits for or else what the state means.
fn describe_node_state_without_database(plan: &NodePlan) -> String {
    let (state, waiting_on) = (plan.state, plan.waiting_on.iter().map(ToString::to_string).collect::<Vec<_>>());
    if !waiting_on.is_empty() {
        return format!("{state}, waiting for {}", waiting_on.join("; "));
    }
    let meaning = match state {
        NodeState::Empty | NodeState::Joining | NodeState::Rejoining => "reading the state of the cluster",
        NodeState::Standby | NodeState::Paused => "ready to take over",
        NodeState::Promoting => "taking the active role",
        NodeState::Active => "holds the lease",
        NodeState::Demoting | NodeState::Fenced => "giving up the active role",
        NodeState::Minority => "cannot reach a majority of the voters",
        NodeState::ActiveMinority => "cannot reach a majority of the voters, and runs services alone",
        NodeState::Witness => "votes, and never becomes active",
        NodeState::Failed => "needs an operator",
    };
    format!("{state}: {meaning}")
}

/// Describes the state of a server of `hasup agent` for the log. It leaves out the active role, which Consul's clients
/// never see.
fn describe_server_state(plan: &NodePlan) -> String {
    let (state, meaning) = match plan.state {
        NodeState::Empty | NodeState::Joining | NodeState::Rejoining => {
            (plan.state.as_str(), "reading the state of the cluster")
        }
        NodeState::Standby
        | NodeState::Paused
        | NodeState::Promoting
        | NodeState::Active
        | NodeState::Demoting
        | NodeState::Fenced
        | NodeState::Witness => (SERVER_STATE_NAME, "takes part in the cluster"),
        NodeState::Minority | NodeState::ActiveMinority => {
            (NodeState::Minority.as_str(), "cannot reach a majority of the voters")
        }
        NodeState::Failed => (plan.state.as_str(), "needs an operator"),
    };

    let concerns_membership = |wait: &&NodeWaitReason| {
        matches!(
            wait,
            NodeWaitReason::FirstAssignment
                | NodeWaitReason::EpochSuperseded { .. }
                | NodeWaitReason::Removed
                | NodeWaitReason::StoreRepair
                | NodeWaitReason::StoreCatchUp { .. }
                | NodeWaitReason::Cloned
                | NodeWaitReason::AddressUpdate
        )
    };
    let waits: Vec<String> = plan.waiting_on.iter().filter(concerns_membership).map(ToString::to_string).collect();
    if waits.is_empty() { format!("{state}: {meaning}") } else { format!("{state}, waiting for {}", waits.join("; ")) }
}

/// Returns whether PostgreSQL's state is about to change, so that it should be polled every few milliseconds.
fn expects_postgres_change(plan: &NodePlan) -> bool {
    !matches!(plan.state, NodeState::Active | NodeState::Standby | NodeState::Witness | NodeState::Minority)
        || plan.waiting_on.iter().any(|waiting| {
            matches!(
                waiting,
                NodeWaitReason::WalReplay | NodeWaitReason::NextAssignment { .. } | NodeWaitReason::OtherSite(_)
            )
        })
        || !plan.steps.is_empty()
}

/// Returns whether a step has taken effect when it returns, so that the next round need not wait for an event.
fn takes_effect_immediately(step: &Step) -> bool {
    match step {
        Step::PersistAcknowledged { .. }
        | Step::PersistLeaseDuration { .. }
        | Step::PersistRevocation { .. }
        | Step::PersistResignation { .. }
        | Step::PersistIntact
        | Step::StopWalReceiver { .. }
        | Step::Fence { .. }
        | Step::DisarmGuard { .. }
        | Step::CreateStandbySignal
        | Step::FetchWal { .. }
        | Step::StartMinorityServices { .. }
        | Step::EndMinorityServices
        | Step::Follow(_) => true,
        Step::StartPostgres
        | Step::StartMinorityWrites { .. }
        | Step::ExtendMinorityWrites
        | Step::CheckLineage { .. }
        | Step::Rejoin { .. }
        | Step::CopyDatabase { .. }
        | Step::ArmGuard { .. }
        | Step::SetSyncStandbyNames { .. }
        | Step::Promote { .. }
        | Step::ProbeWrite { .. }
        | Step::PrepareSwitchover { .. }
        | Step::StopServices { .. }
        | Step::ExtendMinorityServices
        | Step::ChangeSite(_)
        | Step::StopCleanly { .. } => false,
    }
}

/// Returns whether this node must hand over the active role, because the daemon was asked to or because the guard
/// is shutting down.
pub(super) fn is_handover_requested(cluster: &Cluster, guard: &GuardLink) -> bool {
    *cluster.role.shutdown.borrow() == Some(true) || guard.status().is_some_and(|status| status.is_ending)
}

#[cfg(test)]
mod tests {
    use hasup_base::types::Generation;
    use hasup_ha::heartbeat::ActiveNodeReport;

    use super::*;
    use crate::cluster::initial_node_plan;

    fn plan_with_state(state: NodeState, waiting_on: &[NodeWaitReason]) -> NodePlan {
        NodePlan { state, waiting_on: waiting_on.to_vec(), ..initial_node_plan() }
    }

    #[test]
    fn wait_for_the_wal_end_is_logged_only_if_it_lasts() {
        let next = NodeWaitReason::NextAssignment { barred: Generation(3) };
        let alone = plan_with_state(NodeState::Standby, &[NodeWaitReason::WalReplay]);
        let both = plan_with_state(NodeState::Standby, &[next.clone(), NodeWaitReason::WalReplay]);
        let before = plan_with_state(NodeState::Standby, &[next]);
        assert_eq!(describe_node_state(&alone, false, false, false), None);
        assert_eq!(describe_node_state(&both, false, false, false), describe_node_state(&before, false, false, false));
        for plan in [alone, both] {
            assert!(
                describe_node_state(&plan, true, false, false)
                    .unwrap()
                    .ends_with("PostgreSQL to replay all WAL that it has")
            );
        }
    }

    #[test]
    fn active_node_of_an_older_assignment_is_not_waited_for() {
        let former = NodeWaitReason::HeartbeatResponse { node: NodeId(1) };
        let mut plan = plan_with_state(NodeState::Standby, &[former, NodeWaitReason::WalReplay]);
        plan.replace_stale_wait_reasons();
        assert_eq!(plan.waiting_on, [NodeWaitReason::LatestAssignment, NodeWaitReason::WalReplay]);
        plan.waiting_on = vec![NodeWaitReason::WalReplay];
        plan.replace_stale_wait_reasons();
        assert_eq!(plan.waiting_on, [NodeWaitReason::WalReplay], "this wait concerns no other node");
    }

    #[test]
    fn starting_daemon_does_not_warn_of_a_minority_before_heartbeats_can_arrive() {
        let early = Some(STARTUP_MINORITY_LOG_DELAY / 2);
        assert!(is_too_early_to_log(NodeState::Minority, early));
        assert!(!is_too_early_to_log(NodeState::Minority, Some(STARTUP_MINORITY_LOG_DELAY)), "it lasts");
        assert!(!is_too_early_to_log(NodeState::Minority, None), "it had heard them");
        assert!(!is_too_early_to_log(NodeState::Standby, early));
    }

    #[test]
    fn state_description_says_what_the_node_is_doing() {
        let told = |plan: &NodePlan, is_stopping| describe_node_state(plan, false, is_stopping, false).unwrap();
        let standby = plan_with_state(NodeState::Standby, &[]);
        assert_eq!(told(&standby, false), "standby: runs PostgreSQL read-only, behind the active node");
        assert_eq!(told(&standby, true), "standby: hasup is stopping, and PostgreSQL with it");
        let mut promoting = plan_with_state(NodeState::Promoting, &[]);
        assert!(told(&promoting, false).contains("starting PostgreSQL as the primary"));
        promoting.lease_intent.report.active = Some(ActiveNodeReport {
            generation: Generation(3),
            record: 7,
            leased: Generation(3),
            is_primary: true,
            may_open: true,
            settled: None,
            streaming: BTreeSet::new(),
        });
        assert_eq!(told(&promoting, false), "promoting: testing a first write");
        let found = describe_node_state(&promoting, false, false, true).unwrap();
        assert_eq!(found, "PostgreSQL already runs as the primary: testing a first write", "after a daemon restart");
        let mut rejoining = plan_with_state(NodeState::Rejoining, &[]);
        assert!(told(&rejoining, false).contains("to be rewound or copied"));
        rejoining.steps = vec![Step::PersistIntact];
        assert_eq!(told(&rejoining, false), "rejoining: the rebuilt database is complete");
        rejoining.state = NodeState::Joining;
        assert_eq!(told(&rejoining, false), "joining: the rebuilt database is complete", "the copy is over");
    }

    #[test]
    fn consul_server_logs_nothing_about_the_active_role() {
        let line = |state, waits: &[NodeWaitReason]| describe_server_state(&plan_with_state(state, waits));
        let of_role = [NodeWaitReason::MajoritySuspects { node: NodeId(1) }, NodeWaitReason::AssignmentEstablished];
        for state in [NodeState::Standby, NodeState::Promoting, NodeState::Active, NodeState::Demoting] {
            assert_eq!(line(state, &of_role), "server: takes part in the cluster");
        }
        assert_eq!(line(NodeState::Minority, &of_role), "minority: cannot reach a majority of the voters");
        assert!(line(NodeState::Empty, &[NodeWaitReason::FirstAssignment]).ends_with("the cluster's first assignment"));
    }
}
