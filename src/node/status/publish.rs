//! Builds the node's published status of itself and the cluster, in each round of the control loop.

mod delay;
mod failover_readiness;
mod failure_cost;
mod findings;
mod frequent_failovers;
mod major_upgrade;
mod obstacles;
mod problem_file;
mod restarts;
mod self_checks;
mod site;
mod streaming;
mod updates;
mod warnings;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hasup_api::backup::BackupStatus;
use hasup_api::operations::OperationStatus;
use hasup_api::pool::PoolStatus;
use hasup_api::problem::{Problem, ProblemCode, ProblemSeverity, messages_of};
use hasup_api::status::{
    CONSENSUS_CHECK, ClusterStatus, DeclaredItemStatus, MemberLinks, NodeProblemStatus, NodeStatus, PostgresStatus,
    RaftRole, SoftwareVersions, Status, duration_millis,
};
use hasup_api::updates::UpdatesStatus;
use hasup_api::verdict::list_problems;
use hasup_base::gate::Gate;
use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::types::{BootTime, Generation, Lsn, NodeId};
use hasup_ha::condition::NodeCondition;
use hasup_ha::guards::read_obstacle;
use hasup_ha::heartbeat::{NodeReport, PeerView};
use hasup_ha::operations::major_upgrade::MajorUpgrade;
use hasup_ha::plan::{NodePlan, NodeWaitReason};
use hasup_ha::quorum::majority_of_every;
use hasup_ha::readiness::Readiness;
use hasup_ha::record::{Assignment, Durability, Member};
use hasup_ha::state::NodeState;
use hasup_ha::timing::ProtocolTiming;
use hasup_ha::view::{MembershipStatus, NodeView, RecordedAddressStatus};
use hasup_postgres::PostgresCondition;
use hasup_services::{RootClient, RootStatus};
use hasup_store::raft::RaftStatus;
use hasup_store::tables::ReplicatedState;
use hasup_store::tables::agent_cluster::is_agent_cluster;
use hasup_store::tables::agent_cluster::is_retired;

use self::failure_cost::{describe_failure_cost, tolerated_failures, waiting_commits_message};
use self::findings::{Findings, Origin};
use self::frequent_failovers::{frequent_failover_warning, is_failover_waiting_for_operator};
use self::major_upgrade::unfinished_upgrade_warning;
use self::problem_file::ProblemFile;
use self::restarts::{Peer, RestartTracker};
use self::self_checks::{SelfCheckMonitor, SelfChecks};
use self::site::SiteMonitor;
use self::streaming::{RESTART_TIME, StreamingTracker, not_streaming_warning, replica_not_streaming_warning};
use self::warnings::{excluded_nodes_warning, member_warnings, pause_warning, software_warnings};
use self::zones::ZoneReport;
use super::checks::{HealthCheckLastPassTimes, HealthChecks};
use super::records::RecordMonitor;
use super::takeover::{TakeoverPhaseSample, TakeoverTimer};
use super::writes_blocked::{self, ExclusionCause};
use crate::backup::BackupParts;
use crate::backup::restored_cluster;
use crate::cluster::ca_rotation::ca_rotation_warning;
use crate::cluster::operations::latest_upgrade;
use crate::cluster::operations::registry::running_operations;
use crate::cluster::problem_source::{Observation, ProblemSource};
use crate::cluster::receivers;
use crate::cluster::tcp_heartbeat::observe_udp;
use crate::cluster::zones::zones_of;
use crate::cluster::{Cluster, member_name, pause_status, planned_switchover_info, with_member_names};
use crate::database::LocalDatabase;
use crate::database::access_rules::AccessRuleSync;
use crate::database::cluster_settings::ClusterSettingsSync;
use crate::database::minority_writes::MinorityWrites;
use crate::database::parts::DatabaseParts;
use crate::database::password::AppPasswordSync;
use crate::database::reachability::PostgresReachability;
use crate::database::tls::TlsSync;
use crate::database::user_slots::UserSlotSync;
use crate::links::consul::ConsulPorts;
use crate::links::declared::DeclaredTomlComparer;
use crate::links::declared_health::{DeclaredHealthSummary, DeclaredItemHealthMonitor, is_fault_of};
use crate::links::dsn::outdated_dsn_note;
use crate::links::mirror_status::MirrorStatusCache;
use crate::links::pool::ConnectionPool;
use crate::links::relay::LocalRelayPorts;
use crate::links::roles::drift;
use crate::links::{LinkParts, services};
use crate::recovery::RecoveryParts;
use crate::recovery::auto_rejoin::AutoRejoinBlocker;
use crate::recovery::epoch::{StartupEpochProbe, excluded_nodes, superseded_epoch_message};
use crate::recovery::lost_rotation::lost_rotation_warning;
use crate::recovery::overrule::overruled_epoch_warnings;
use crate::recovery::store_repair::StoreRepair;

/// The first entry of `warnings` on a node without a quorum. Its problem has the diagnosis of blocked writes instead.
const MINORITY_WARNING: &str =
    "MINORITY: this node cannot reach a majority of the voters, so it can change nothing in the cluster";

/// The inputs of one round of the control loop.
#[derive(Clone, Copy)]
struct Round<'a> {
    state: &'a ReplicatedState,
    view: &'a NodeView,
    plan: &'a NodePlan,
    upgrade: Option<&'a MajorUpgrade>,
}

impl Round<'_> {
    /// Returns whether this site has a receiver in place of an active node.
    fn has_receiver(self) -> bool {
        self.state.assignment.as_ref().is_some_and(|record| record.receives())
    }

    /// Returns the origin of the problems that `source` detects on the member `node`.
    fn origin(self, source: ProblemSource, node: NodeId) -> Origin {
        Origin { source, peer: (node != self.view.me).then_some(node) }
    }
}

/// The parts of the status that have their own lists of problems.
struct FeatureStatuses {
    backup: Option<BackupStatus>,
    is_receiver_failing: bool,
    updates: Option<UpdatesStatus>,
    pool: Option<PoolStatus>,
}

/// Builds the node's status from the parts of the node, and keeps what it needs from earlier rounds.
pub(crate) struct StatusPublisher {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    access_rules: Arc<AccessRuleSync>,
    cluster_settings: Arc<ClusterSettingsSync>,
    app_password: Arc<AppPasswordSync>,
    tls: Arc<TlsSync>,
    user_slots: Arc<UserSlotSync>,
    reachability: Arc<PostgresReachability>,
    minority_writes: Arc<MinorityWrites>,
    root: RootClient,
    consul_ports: Arc<ConsulPorts>,
    local_ports: Arc<LocalRelayPorts>,
    declared_health: Arc<DeclaredItemHealthMonitor>,
    declarations: Arc<DeclaredTomlComparer>,
    mirror_status: Arc<MirrorStatusCache>,
    backup: Arc<BackupParts>,
    pool: Arc<ConnectionPool>,
    store_repair: Arc<StoreRepair>,
    startup_probe: Arc<StartupEpochProbe>,
    auto_rejoin_blocker: Arc<AutoRejoinBlocker>,
    health_checks: HealthChecks,
    pub(crate) record_monitor: Arc<RecordMonitor>,
    started_at: BootTime,
    role_changes: u64,
    promoted: Option<Generation>,
    was_removed: bool,
    streaming: StreamingTracker,
    checks: HealthCheckLastPassTimes,
    blocked: writes_blocked::WritesBlockedDetector,
    takeover: TakeoverTimer,
    restarts: RestartTracker,
    self_checks: SelfCheckMonitor,
    site: SiteMonitor,
    /// The sources that had checked this node in the previous round, each with the time of its last check.
    previous_checks: Vec<(ProblemSource, BootTime)>,
    problem_file: ProblemFile,
    /// The Unix time at which each current problem was first seen, by its key.
    problems_since: BTreeMap<String, u64>,
    /// The latest generation for which all role-dependent services have started. It stays set if a service fails later,
    /// as that is no reason to turn clients away.
    ready: Option<Generation>,
}

impl StatusPublisher {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &DatabaseParts,
        links: &LinkParts,
        backup: &Arc<BackupParts>,
        recovery: &RecoveryParts,
        health_checks: HealthChecks,
    ) -> Self {
        let (problem_file, saved) = ProblemFile::open(&cluster.local_node.data_dir, cluster.local_node.name.as_str());
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            access_rules: Arc::clone(&database.access_rules),
            cluster_settings: Arc::clone(&database.cluster_settings),
            app_password: Arc::clone(&database.app_password),
            tls: Arc::clone(&database.tls),
            user_slots: Arc::clone(&database.user_slots),
            reachability: Arc::clone(&database.reachability),
            minority_writes: Arc::clone(&database.minority_writes),
            root: links.root.clone(),
            consul_ports: Arc::clone(&links.consul_ports),
            local_ports: Arc::clone(&links.local_ports),
            declared_health: Arc::clone(&links.declared_health),
            declarations: Arc::clone(&links.declarations),
            mirror_status: Arc::clone(&links.mirror_status),
            backup: Arc::clone(backup),
            pool: Arc::clone(&links.pool),
            store_repair: Arc::clone(&recovery.store_repair),
            startup_probe: Arc::clone(&recovery.startup_probe),
            auto_rejoin_blocker: Arc::clone(&recovery.auto_rejoin_blocker),
            health_checks,
            record_monitor: Arc::new(RecordMonitor::new()),
            started_at: boot_now(),
            role_changes: 0,
            promoted: None,
            was_removed: false,
            streaming: StreamingTracker::default(),
            checks: HealthCheckLastPassTimes::default(),
            blocked: writes_blocked::WritesBlockedDetector::default(),
            takeover: TakeoverTimer::default(),
            restarts: RestartTracker::new(cluster.local_node.name.as_str(), saved, boot_now()),
            self_checks: SelfCheckMonitor::default(),
            site: SiteMonitor::default(),
            previous_checks: Vec::new(),
            problem_file,
            problems_since: BTreeMap::new(),
            ready: None,
        }
    }

    /// Returns the task that saves the current problems for this node's next daemon.
    pub(crate) fn problem_writer(&self) -> impl Future<Output = ()> + use<> {
        self.problem_file.writer()
    }

    /// Builds the status for one round of the control loop.
    pub(crate) fn build_status(&mut self, state: &ReplicatedState, view: &NodeView, plan: &NodePlan) -> Status {
        // An unreadable record has its own warning.
        let upgrade = latest_upgrade(state).ok().flatten();
        let round = Round { state, view, plan, upgrade: upgrade.as_ref() };
        let is_stalled = self.database.failures.record_stall(view.postgres.stalled_for, view.timing.write_stall_limit);
        let mut findings = Findings::default();

        let mut leadership = self.cluster.consensus.leadership().borrow().clone();
        // Raft itself keeps naming a lost leader until another is elected.
        leadership.leader = self.cluster.store.leader_contact().leader;
        let mut nodes = self.member_statuses(round, &leadership);
        let mut declared = self.declared_health.declared_health_summary(state);
        self.collect_member_problems(round, &mut nodes, &mut declared, &mut findings);
        let divergence = self.observe_store(round, &mut nodes);

        let cluster = self.summarize_cluster(round, &nodes, &mut findings);
        let mut status = self.assemble_status(round, &leadership, cluster, nodes, &mut findings);
        status.declared = declared.items;
        self.collect_cluster_problems(round, &mut status, declared.notes, &mut findings);
        findings.add(self.site.observe(view.now, status.site.as_ref()));
        self.collect_network_problems(round, &status.nodes, &mut findings);
        self.collect_local_problems(round, &mut findings);
        self.collect_postgres_problems(round, &status.nodes, &mut findings);
        self.collect_overdue_checks(round, &status.nodes, &mut findings);

        let critical_divergence = divergence.problems.iter().find(|it| it.is_critical()).map(|it| it.message.clone());
        let problems = self.finish_warnings(round, &mut status, divergence, findings);
        let knows_cluster = status.cluster.majority && status.not_a_member.is_none();
        obstacles::judge_members(&self.cluster, view, plan, knows_cluster, &mut status.nodes);

        let facts = writes_blocked_inputs(&self.cluster, round, critical_divergence, is_stalled);
        status.writes_blocked = self.blocked.detect(&status, &facts);
        status.problems = self.list_and_date_problems(round, &status, problems);
        if round.has_receiver() {
            site::reword_status(&mut status);
        }
        status
    }

    /// Returns the status of each member, without its problems.
    fn member_statuses(&mut self, round: Round<'_>, leadership: &RaftStatus) -> Vec<NodeStatus> {
        let Round { state, view, plan, .. } = round;
        let active = state.assignment.as_ref().map(|record| record.value.node);
        let active_lsn = active.and_then(|node| reported_wal_end(&self.cluster, view, plan, node));

        let mut nodes: Vec<NodeStatus> = state
            .members
            .values()
            .map(|member| node_status(&self.cluster, &self.database, view, plan, leadership, member, active_lsn))
            .collect();
        for node in &mut nodes {
            node.held_back_on = round.upgrade.filter(|it| it.held_back() == Some(node.id)).map(|it| it.order.from);
        }

        for own in nodes.iter_mut().filter(|node| node.id == view.me) {
            own.checks = self.checks.evaluate(&self.health_checks, view, leadership, &state.options);
            own.checks.retain(|name, _| own.held_back_on.is_none() || !name.starts_with("postgres_"));
        }
        nodes
    }

    /// Collects the problems of the members' machines, PostgreSQL servers and declared items, and lists them in `nodes`.
    fn collect_member_problems(
        &self,
        round: Round<'_>,
        nodes: &mut [NodeStatus],
        declared: &mut DeclaredHealthSummary,
        findings: &mut Findings,
    ) {
        findings.observe(ProblemSource::DeclaredItems, Observation::new(declared.checked_at, []));
        for node in nodes.iter_mut() {
            node.postgres_failure = self.declared_health.postgres_failure(node.id);
            let of_items = declared.troubles.remove(&node.id).unwrap_or_default();
            let mut problems = self.problems_of_member(round, node, of_items);
            if node.capabilities().is_replica() && node.id != round.view.me {
                // No problem of a replica endangers writes or data.
                problems.iter_mut().for_each(|(_, problem)| problem.severity = ProblemSeverity::Warning);
            }
            node.troubles = problems.iter().map(|(_, problem)| trouble_status(problem)).collect();

            for (source, mut problem) in problems {
                if !node.is_reachable {
                    hide_behind_absence(&mut problem, node.id, round.view);
                }
                match source {
                    Some(source) => findings.add_from(round.origin(source, node.id), [problem]),
                    None => findings.add([problem]),
                }
            }
        }

        // An unreachable node is reported only as unreachable.
        declared.items.retain(|item| nodes.iter().any(|node| node.is_reachable && node.name == item.node));
    }

    /// Returns the problems of the member `node`, including the `declared` ones, each with its source.
    fn problems_of_member(
        &self,
        round: Round<'_>,
        node: &NodeStatus,
        declared: Vec<Problem>,
    ) -> Vec<(Option<ProblemSource>, Problem)> {
        let is_me = node.id == round.view.me;
        let report = latest_report(&self.cluster, round.view, round.plan, node.id);
        let conditions = report.iter().flat_map(|(report, _)| &report.troubles);
        // The problem of the broken link covers both directions.
        let conditions = conditions.filter(|it| **it != NodeCondition::PeerPortUnreached);
        // This node reports its own connections with their count.
        let conditions = conditions.filter(|it| !is_me || **it != NodeCondition::ConnectionsExhausted);

        // This node has the details of its own links.
        let broken_link = self.cluster.network.link_health.broken_link_problem(node.id);
        let has_details = is_me || broken_link.is_some();
        let conditions = conditions.filter(|it| !has_details || **it != NodeCondition::LinkBroken);
        let mut problems = machine_problems(node, conditions);
        problems.extend(broken_link.map(|it| (Some(ProblemSource::Links), it)));
        for (_, problem) in problems.iter_mut().filter(|_| is_me) {
            self.database.alarms.replay.add_cause(&node.name, problem);
            if problem.code == ProblemCode::DataDamaged
                && let Some(detailed) = self.database.damage.problem(&self.cluster)
            {
                *problem = detailed;
            }
        }
        if is_me && let Some(warning) = self.database.damage.unlocated_warning(&self.cluster) {
            problems.push((Some(ProblemSource::Postgres), warning));
        }

        let static_addresses = self.declared_health.static_addresses();
        let addresses: Vec<_> = static_addresses.iter().filter(|(of, _)| *of == node.id).map(|(_, ip)| *ip).collect();
        for problem in services::static_address_warnings(&node.name, &addresses).into_iter().chain(declared) {
            let is_of_listener = problem.code == ProblemCode::PostgresNotListening;
            let source = if is_of_listener { ProblemSource::ListenAddresses } else { ProblemSource::DeclaredItems };
            problems.push((Some(source), problem));
        }
        problems
    }

    /// Returns whether the members' replicated states differ. A critical difference is listed for this node in `nodes`.
    fn observe_store(&self, round: Round<'_>, nodes: &mut [NodeStatus]) -> Observation {
        let me = self.cluster.local_node.name.as_str();
        let audit = self.cluster.consensus.audit_findings().borrow().clone();
        let divergence = self.store_repair.store_divergence_problem(me, &audit, round.state);

        for own in nodes.iter_mut().filter(|node| node.id == round.view.me) {
            own.troubles.extend(divergence.iter().filter(|it| it.is_critical()).map(trouble_status));
        }
        Observation::new(audit.is_conclusive.then_some(round.view.now), divergence)
    }

    /// Returns the cluster part of the status, and collects the problems of the membership and of replication.
    fn summarize_cluster(&mut self, round: Round<'_>, nodes: &[NodeStatus], findings: &mut Findings) -> ClusterStatus {
        let Round { state, view, plan, .. } = round;
        let record = state.assignment.as_ref().map(|record| &record.value);
        let active = record.map(|record| record.node);
        let streaming = streaming_standby_ids(&self.cluster, view, plan);
        let idle = streaming.as_ref().map(|streaming| non_streaming_standbys(active, streaming, nodes));
        let election = self.cluster.consensus.timing().election_max;
        let readiness_of = |node| self.cluster.readiness_of(node);
        // No replica changes what the cluster survives.
        let voting: Vec<NodeStatus> = nodes.iter().filter(|node| node.capabilities().votes).cloned().collect();
        let mut cluster = cluster_status(state, view, &voting, idle.as_deref(), election, readiness_of);
        if let Some(record) = record.filter(|record| record.receives()) {
            let without_raft = nodes_with(view, NodeCondition::is_raft_stopped);
            let facts = site::ReceiverFacts {
                record,
                nodes: &voting,
                streaming: streaming.as_ref().filter(|_| !has_stale_assignment(view)),
                without_raft: &without_raft,
                ready_successors: failover_readiness::count_ready_successors(record, &voting, readiness_of),
            };
            site::set_failure_cost(&mut cluster, &facts);
        }
        zones::add_replicas(&mut cluster.zones, nodes);

        let me = self.cluster.local_node.name.as_str();
        let of_members = member_warnings(state, me, cluster.majority, nodes, |node| peers_reaching(node, state, view));
        findings.problems.splice(0..0, of_members);

        let replicas = || nodes.iter().filter(|node| node.capabilities().is_replica() && node.is_reachable);
        let streaming_replicas = replicas().filter(|node| node.is_following_replica()).map(|node| node.id);
        let streaming_members = streaming.iter().flat_map(|standbys| standbys.iter().copied().chain(active));
        self.streaming.observe(view.now, streaming_members.chain(streaming_replicas));
        let is_expected = |node: &&NodeStatus| node.delay.as_ref().is_none_or(|delay| !delay.stays_behind);
        let idle_replicas =
            replicas().filter(is_expected).filter(|node| !self.streaming.has_streamed_recently(node.id));
        findings.add(replicas().filter_map(|node| delay::delay_warning(&node.name, node.delay.as_ref()?, wall_now())));
        findings.add(idle_replicas.filter(|_| streaming.is_some()).map(replica_not_streaming_warning));

        let expected = idle.iter().flatten().filter(|node| node.held_back_on.is_none());
        let overdue: Vec<_> = expected.filter(|node| !self.streaming.has_streamed_recently(node.id)).collect();
        findings.add(overdue.iter().map(|node| not_streaming_warning(node, view.has_database())));

        let degraded = record.zip(streaming).filter(|_| cluster.majority && !overdue.is_empty());
        if let Some(message) =
            degraded.and_then(|(record, streaming)| waiting_commits_message(record, nodes, &streaming))
        {
            cluster.writes_wait = true;
            cluster.failure_cost = message;
        }
        cluster
    }

    /// Returns the states of backups, notifications, system updates and the pool, and collects their problems.
    fn feature_statuses(&self, round: Round<'_>, findings: &mut Findings) -> FeatureStatuses {
        let state = round.state;
        let backup = self.backup.health.status(state);
        findings.add(backup.iter().flat_map(|backup| backup.problems.clone()));

        let failing_receivers = receivers::failure_warnings(state);
        let is_receiver_failing = !failing_receivers.is_empty();
        findings.add(failing_receivers);

        let updates = updates::updates_status(state, round.view.me, wall_now().as_secs());
        findings.add(updates.iter().flat_map(|updates| updates.problems.clone()));

        let pool = self.pool.status(state);
        findings.add(pool.iter().flat_map(|pool| pool.problems.clone()));
        FeatureStatuses { backup, is_receiver_failing, updates, pool }
    }

    /// Returns the status without its problems, warnings, notes and declared items.
    fn assemble_status(
        &mut self,
        round: Round<'_>,
        leadership: &RaftStatus,
        cluster: ClusterStatus,
        nodes: Vec<NodeStatus>,
        findings: &mut Findings,
    ) -> Status {
        let Round { state, view, plan, .. } = round;
        let record = state.assignment.as_ref().map(|record| &record.value);
        let name_of = |node: NodeId| state.members.get(&node).map(|member| member.name.to_string());
        let lease = view.heartbeats.lease.filter(|_| view.guard.armed.is_some() || plan.held_role.is_some());
        let rejects_clients = self.access_rules.rejects_clients();
        let active_report = record.and_then(|record| latest_report(&self.cluster, view, plan, record.node));
        let active = active_report.map(|(report, _)| Readiness::of_report(report)).unwrap_or_default();
        let has_read_obstacle = read_obstacle(&Readiness::of_report(&plan.lease_intent.report), &active).is_some();
        let FeatureStatuses { backup, is_receiver_failing, updates, pool } = self.feature_statuses(round, findings);

        let root = self.root.status();
        self.follow_promotions(record.map(|record| record.promoted), round.has_receiver(), root.as_ref());
        let RootStatus { services, addresses, hooks, files, hindrances, wrong: mistakes, .. } =
            root.unwrap_or_default();

        Status {
            me: self.cluster.local_node.name.to_string(),
            published_at: boot_now(),
            stale_ms: None,
            not_a_member: self.exclusion_notice(state, &cluster),
            is_elsewhere: view.address_claim != RecordedAddressStatus::Confirmed,
            writes_blocked: None,
            problems: Vec::new(),
            state: plan.state,
            active: record.filter(|record| !record.receives()).and_then(|record| name_of(record.node)),
            active_ready: plan.serves_until.is_some() && !rejects_clients,
            active_until: plan.serves_until,
            lease_remaining_ms: lease.map(|(_, end)| duration_millis(end.since(view.now))),
            raft_leader: leadership.leader.and_then(name_of),
            waiting_on: self.wait_reasons(round),
            progress: self.database.measurements.progress(),
            excluded: excluded_nodes(state, &self.cluster.heartbeats, view.now),
            postgres: postgres_status(&self.database, view, rejects_clients, has_read_obstacle),
            versions: SoftwareVersions {
                hasup: env!("CARGO_PKG_VERSION").to_owned(),
                postgres: self.database.major_version().map(|major| major.to_string()),
            },
            certificate_days_left: Some(self.cluster.network.tls.facts().days_left(wall_now())),
            role_changes: self.role_changes,
            services_ready: self.are_services_ready(plan),
            written_alone: self.minority_writes.minority_transaction_count().filter(|_| view.has_database()),
            services,
            addresses,
            hooks,
            files,
            mirrored: self.mirror_status.directory_statuses(),
            backup,
            is_receiver_failing,
            updates,
            disks: self.health_checks.machine.disk_usage.borrow().clone(),
            pool,
            hindrances,
            mistakes,
            declared: Vec::new(),
            takeover: self
                .takeover
                .record_takeover_phases(TakeoverPhaseSample::from_round(view, plan), duration_millis(wall_now())),
            links: member_links(&self.cluster, view, plan, &nodes),
            operations: operation_statuses(state, cluster.majority),
            site: self.cluster.site.status(state),
            ca_pem: state.trust.as_ref().map(|trust| trust.value.ca_certificates.concat()).unwrap_or_default(),
            cluster,
            nodes,
        }
    }

    /// Counts the changes of the active role, and records when the services of the generation `promoted` have started.
    fn follow_promotions(&mut self, promoted: Option<Generation>, has_receiver: bool, root: Option<&RootStatus>) {
        if promoted != self.promoted {
            self.role_changes += u64::from(self.promoted.is_some() && !has_receiver);
            self.promoted = promoted;
        }
        if promoted.is_some_and(|promoted| services::are_services_ready(root, promoted.into())) {
            self.ready = promoted;
        }
    }

    fn are_services_ready(&self, plan: &NodePlan) -> bool {
        self.ready.is_some()
            && self.ready == self.promoted
            && !plan.is_handing_over
            && !self.cluster.role.is_stopping_services.load(std::sync::atomic::Ordering::Relaxed)
            && !self.declared_health.is_application_down()
    }

    /// Returns the reasons for which this node waits, also as the Raft leader.
    fn wait_reasons(&self, round: Round<'_>) -> Vec<String> {
        let Round { state, plan, .. } = round;
        let as_leader = self.cluster.role.leader_plan.borrow().waiting_on.clone();
        let mut reasons: Vec<String> = with_member_names(state, || {
            let of_leader = as_leader.iter().map(|wait| format!("{wait} (as Raft leader)"));
            plan.waiting_on.iter().map(ToString::to_string).chain(of_leader).collect()
        });

        let is_replaying = self.database.measurements.replay_progress().is_some();
        if is_replaying && !plan.waiting_on.contains(&NodeWaitReason::WalReplay) {
            // Every other wait comes after the replay.
            reasons.insert(0, NodeWaitReason::WalReplay.to_string());
        }
        if let PostgresCondition::LoginRejected { why } = &self.database.last_observation().facts {
            reasons.push(why.clone());
        }
        reasons
    }

    /// Returns the notice that this node is a clone, or was excluded by a recovery or removed.
    fn exclusion_notice(&mut self, state: &ReplicatedState, cluster: &ClusterStatus) -> Option<String> {
        let of_clone = self.cluster.network.clones.clone_warning_for(self.cluster.local_node.me);
        of_clone
            .or_else(|| superseded_epoch_message(&self.cluster, &self.auto_rejoin_blocker))
            .or_else(|| self.removal_notice(state, cluster))
    }

    /// Returns the notice that this node was removed, if its own store or the members say so. Logs it once.
    fn removal_notice(&mut self, state: &ReplicatedState, cluster: &ClusterStatus) -> Option<String> {
        // A node that reaches a majority is a member, whatever a single peer says.
        let is_trusted = cluster.majority && self.cluster.membership.current(state) == MembershipStatus::Disputed;
        let told = self
            .cluster
            .membership
            .own_removal_message(self.cluster.local_node.name.as_str(), state)
            .filter(|_| !is_trusted);
        let was_removed = std::mem::replace(&mut self.was_removed, told.is_some());
        let told = told?;
        if !was_removed {
            tracing::error!("{told}");
        }
        Some(told)
    }

    /// Collects the problems of the cluster as a whole and of its settings, and adds the notes to `status`.
    fn collect_cluster_problems(
        &self,
        round: Round<'_>,
        status: &mut Status,
        declared_notes: Vec<String>,
        findings: &mut Findings,
    ) {
        let Round { state, view, plan, .. } = round;
        let Status { me, cluster, nodes, excluded, operations, .. } = status;
        findings.add(excluded_nodes_warning(state, excluded));
        findings.add(cluster.paused.as_ref().map(|pause| pause_warning(pause, view.has_database())));
        findings.add(restored_cluster::warnings(state));
        findings.add(lost_rotation_warning(&self.cluster, state));

        // The warnings about a rotation of the CA and about a major upgrade have the texts of their notes.
        let upgrade = round.upgrade.and_then(|upgrade| unfinished_upgrade_warning(upgrade, state, nodes));
        let rotation = ca_rotation_warning(&self.cluster, state, wall_now().as_secs());
        let noted = operations.iter().filter(|it| rotation.is_none() || it.kind != "ca_rotation");
        let noted = noted.filter(|it| upgrade.is_none() || it.kind != "major_upgrade");
        cluster.notes.extend(noted.map(ToString::to_string));
        findings.add(rotation.into_iter().chain(upgrade));

        let knows_retained_wal = plan.state == NodeState::Active && self.database.measurements.retained_wal().is_some();
        cluster.notes.extend(nodes.iter().filter(|_| knows_retained_wal).filter_map(dropped_wal_note));
        findings.add(frequent_failover_warning(&self.cluster, state, view, plan, cluster));

        let (rejected, settings_notes) = self.cluster_settings.settings_warnings_and_notes(state);
        for node in nodes.iter() {
            let problems = rejected.iter().filter(|problem| problem.is_about(&node.name)).cloned();
            let observation = Observation::new(self.cluster_settings.reported_at(node.id), problems);
            findings.observe(round.origin(ProblemSource::SettingsReports, node.id), observation);
        }

        let overruled = overruled_epoch_warnings(state);
        cluster.overruled = messages_of(&overruled);
        findings.add(overruled);

        findings.observe(ProblemSource::MirroredFiles, self.mirror_status.observation());
        findings.observe(ProblemSource::Declarations, self.declarations.observation(state));
        let records = self.record_monitor.observation(&findings.problems);
        findings.observe(ProblemSource::Records, records);

        cluster.notes.extend(settings_notes);
        cluster.notes.extend(self.consul_ports.status_notes(me));
        cluster.notes.extend(self.local_ports.status_notes(me));
        cluster.notes.extend(self.pool.untested_pgbouncer_note());
        cluster.notes.extend(self.backup.target.untested_engine_note(me));
        cluster.notes.extend(declared_notes);
        cluster.notes.extend(drift::notes(state));
        cluster.notes.extend(outdated_dsn_note(state, wall_now()).filter(|_| !round.has_receiver()));
        cluster.notes.extend(self.database.untested_version_note(me));
        cluster.notes.extend(self.database.server_log.forgeable_prefix_note(me));
        cluster.notes.extend(self.database.warnings.reverted_settings_note().map(|note| format!("{me}: {note}")));
    }

    /// Collects the problems with the members' names, addresses, clocks and heartbeats.
    fn collect_network_problems(&self, round: Round<'_>, nodes: &[NodeStatus], findings: &mut Findings) {
        let Round { state, view, .. } = round;
        let network = &self.cluster.network;
        findings.observe(ProblemSource::HostNames, network.resolver.observation(view.now, view.me, state));
        findings.observe(ProblemSource::Clones, network.clones.observation(state, self.started_at, view.now));
        findings.observe(ProblemSource::StartupProbe, self.startup_probe.observation(view.now));
        findings.add(network.hints.warnings(state));

        // The probes of the links also compare the clocks.
        let offsets = network.clock_offsets.warnings(view.me, |node| member_name(node, state));
        let of_links = offsets.into_iter().chain(network.link_health.lossy_link_problems());
        findings.observe(ProblemSource::Links, network.broken_links.last_check.observation(of_links));

        for peer in nodes.iter().filter(|node| node.id != view.me) {
            let origin = round.origin(ProblemSource::UdpHeartbeats, peer.id);
            findings.observe(origin, observe_udp(&self.cluster, state, view, peer.id));
        }
    }

    /// Collects the problems that only this node knows about its machine and its role.
    fn collect_local_problems(&self, round: Round<'_>, findings: &mut Findings) {
        let Round { state, view, .. } = round;
        let me = self.cluster.local_node.name.as_str();
        let machine = &self.health_checks.machine;
        findings.observe(ProblemSource::Disks, machine.observe_disks());
        findings.observe(ProblemSource::Starvation, machine.starvation.observation(me, self.started_at, view.now));

        let stopped = services::manually_stopped_service_warnings(me, self.root.status().as_ref());
        findings.add_from(ProblemSource::DeclaredItems, stopped);
        findings.observe(ProblemSource::ServiceReadiness, self.cluster.role.services_check.observation([]));

        let budget = state.options.minority.budget;
        findings.add(self.minority_writes.minority_writes_warning(me, budget, view.has_database()));
    }

    /// Collects the problems that this node finds in its own PostgreSQL, and the software that its peers lack.
    fn collect_postgres_problems(&self, round: Round<'_>, nodes: &[NodeStatus], findings: &mut Findings) {
        let view = round.view;
        let me = self.cluster.local_node.name.as_str();
        let database = &self.database;
        findings.observe(ProblemSource::CommitSettings, database.warnings.observe_commit_settings());

        let local = [
            (ProblemSource::Postgres, database.warnings.observation()),
            (ProblemSource::AccessRules, self.access_rules.observation()),
            (ProblemSource::Password, self.app_password.observation()),
            (ProblemSource::PostgresTls, self.tls.observation()),
            (ProblemSource::ConnectionCount, database.measurements.observe_connections()),
        ];
        for (source, observation) in local {
            let problems = observation.problems.into_iter().map(|problem| attribute_to(me, problem)).collect();
            findings.observe(source, Observation { problems, ..observation });
        }
        findings.observe(ProblemSource::Limits, database.alarms.limits.observation());
        findings.add(database.foreign_timelines.warning().map(|problem| attribute_to(me, problem)));

        // The problems of these sources are listed with the members.
        let checked_at = database.failures.is_conclusive().then_some(view.now);
        findings.observe(ProblemSource::PostgresFailure, Observation::new(checked_at, []));
        let replay = Observation::new(database.alarms.replay.observed_at(), []);
        findings.observe(ProblemSource::Replay, Observation { is_outdated: replay.checked_at.is_none(), ..replay });
        findings.observe(ProblemSource::NewConnections, database.measurements.last_new_connection.observation([]));
        findings.observe(ProblemSource::PostgresPort, self.reachability.last_probe.observation([]));
        findings.observe(ProblemSource::ListenAddresses, self.reachability.last_listen_check.observation([]));

        for peer in nodes.iter().filter(|node| node.id != view.me) {
            let origin = round.origin(ProblemSource::Postgres, peer.id);
            findings.add_from(origin, software_warnings(peer, &view.heartbeats));
        }
        findings.observe(ProblemSource::UserSlots, self.user_slots.observation());
    }

    /// Collects a warning for each member whose checks of itself are overdue. All other sources must have reported.
    fn collect_overdue_checks(&mut self, round: Round<'_>, nodes: &[NodeStatus], findings: &mut Findings) {
        let Round { view, plan, .. } = round;
        let has_postgres = self.database.last_observation().live_facts().is_some();
        let mut outdated = std::mem::take(&mut findings.outdated);
        outdated.retain(|source| has_postgres || !source.needs_postgres());
        outdated.extend(self.cluster.check_rounds.stalled(view.now));
        outdated.sort_unstable();
        outdated.dedup();

        for node in nodes {
            let sources = if node.id == view.me { &outdated[..] } else { &[] };
            let report = latest_report(&self.cluster, view, plan, node.id);
            let is_unchecked = report.is_some_and(|(report, _)| report.troubles.contains(&NodeCondition::Unchecked));
            let checks = if !node.is_reachable {
                SelfChecks::Unreachable
            } else if is_unchecked || !sources.is_empty() {
                SelfChecks::Outdated(sources)
            } else {
                SelfChecks::Current
            };

            let observation = self.self_checks.observe(view.now, node.id, &node.name, checks);
            findings.observe(round.origin(ProblemSource::SelfChecks, node.id), observation);
        }
    }

    /// Completes the `findings` with the `divergence` of the store and with the problems that a restart hides. Lists them
    /// as the warnings of `status`, and returns them.
    fn finish_warnings(
        &mut self,
        round: Round<'_>,
        status: &mut Status,
        divergence: Observation,
        mut findings: Findings,
    ) -> Vec<Problem> {
        // A shutdown and a divergence come first: a member with a different state also looks unreachable.
        let others = std::mem::take(&mut findings.problems);
        let stopping = self.cluster.is_shutting_down().then(|| format!("hasup is stopping on {}", status.me));
        findings.add(stopping.map(|message| Problem::new(ProblemCode::NodeStopping, message).on_node(&status.me)));
        findings.observe(ProblemSource::StoreAudit, divergence);
        let minority_at = findings.problems.len();

        let hidden = self.problems_hidden_by_restarts(round, &findings, &mut status.nodes, &mut status.declared);
        if let Some(notice) = &status.not_a_member {
            // The other nodes are healthy, so warnings about them would mislead.
            findings.add([Problem::new(ProblemCode::NotAMember, notice)]);
            status.cluster.failure_cost = String::new();
        } else {
            findings.add(others.into_iter().chain(hidden));
        }

        let shown = findings.problems.iter().filter(|problem| problem.caused_by.is_none());
        status.cluster.warnings = shown.map(|problem| problem.message.clone()).collect();
        if !status.cluster.majority && status.not_a_member.is_none() {
            status.cluster.warnings.insert(minority_at, MINORITY_WARNING.to_owned());
        }
        findings.problems
    }

    /// Returns the problems that `findings` lacks only because a daemon has restarted, as warnings, and shows them in
    /// `nodes` and `declared`. Also passes on what the next daemon and the peers need for the same purpose.
    fn problems_hidden_by_restarts(
        &mut self,
        round: Round<'_>,
        findings: &Findings,
        nodes: &mut [NodeStatus],
        declared: &mut [DeclaredItemStatus],
    ) -> Vec<Problem> {
        let view = round.view;
        let peers =
            nodes.iter().filter(|node| node.id != view.me).map(|node| (node.id, self.peer(view, node))).collect();
        let (hidden, to_save) = self.restarts.observe(&restarts::Round { now: view.now, findings, peers });

        let me = self.cluster.local_node.name.as_str();
        let has_postgres = self.database.last_observation().live_facts().is_some();
        let is_unconfirmed = hidden.iter().any(|it| it.is_slowly_detected_obstacle_of(me, has_postgres));
        let machine = &self.health_checks.machine;
        machine.has_unconfirmed_obstacle.store(is_unconfirmed, std::sync::atomic::Ordering::Relaxed);

        // The parts of a stopping daemon no longer observe anything.
        if !self.cluster.is_shutting_down() {
            self.problem_file.replace(to_save);
        }
        // The heartbeats of this round contain the results of all checks that had finished by the previous one.
        self.declared_health.record_own_checks(std::mem::replace(&mut self.previous_checks, findings.own_checks()));

        for item in declared {
            item.is_ok &= !hidden.iter().any(|it| is_fault_of(&it.problem, item));
        }
        for node in nodes.iter_mut() {
            // A system update must wait for such a node, as it did before the restart.
            let critical = hidden.iter().map(|it| &it.problem).filter(|it| it.is_critical() && it.is_about(&node.name));
            node.troubles.extend(critical.map(trouble_status));
        }

        // As for an unreachable node, nothing is known about these problems now.
        let mut warnings = Vec::new();
        for tracked in hidden {
            let mut problem = Problem { severity: ProblemSeverity::Warning, ..tracked.problem };
            let peer = tracked.origin.and_then(|origin| origin.peer);
            if let Some(absent) = nodes.iter().find(|node| Some(node.id) == peer && !node.is_reachable) {
                hide_behind_absence(&mut problem, absent.id, view);
            }
            warnings.push(problem);
        }
        warnings
    }

    /// Returns the daemon of the other member `node`, and the checks that it has reported.
    fn peer<'a>(&self, view: &NodeView, node: &'a NodeStatus) -> Peer<'a> {
        let proved_at = view.heartbeats.peers.get(&node.id).map(|peer| peer.proved_at).unwrap_or_default();
        Peer {
            name: &node.name,
            daemon: self.cluster.heartbeats.daemon_of(node.id).filter(|_| node.is_reachable),
            checks: Gate::Readiness
                .is_supported_by(&node.version)
                .then(|| self.declared_health.checks_of(node.id, proved_at)),
        }
    }

    /// Returns all problems of `status`, given the `reported` ones, each with the time at which it was first seen.
    fn list_and_date_problems(&mut self, round: Round<'_>, status: &Status, reported: Vec<Problem>) -> Vec<Problem> {
        let mut problems = list_problems(status, reported);

        let is_active = round.state.assignment.as_ref().is_some_and(|record| record.value.node == round.view.me);
        if round.view.now.since(self.started_at) < RESTART_TIME && !is_active {
            // A standby that is still starting is a warning, because it does not stream, and not yet critical.
            let is_health_check = |it: &Problem| it.subject.name.as_deref() != Some(CONSENSUS_CHECK);
            problems.retain(|it| it.code != ProblemCode::CheckFailing || !is_health_check(it));
        }

        let before = std::mem::take(&mut self.problems_since);
        let now = wall_now().as_secs();
        for problem in &mut problems {
            let since = before.get(&problem.key()).copied().unwrap_or(now);
            self.problems_since.insert(problem.key(), since);
            problem.since = Some(since);
        }
        problems
    }
}

/// Returns the running operations. Without a `majority`, their records may be outdated.
fn operation_statuses(state: &ReplicatedState, majority: bool) -> Vec<OperationStatus> {
    let mut operations = running_operations(state);
    for operation in operations.iter_mut().filter(|_| !majority) {
        operation.step = format!("when this node last had a quorum, {}", operation.step);
        operation.cancel = None;
    }
    operations
}

/// Collects the inputs that [`writes_blocked::WritesBlockedDetector`] needs besides the status.
fn writes_blocked_inputs<'a>(
    cluster: &Cluster,
    round: Round<'a>,
    divergence: Option<String>,
    is_stalled: bool,
) -> writes_blocked::BlockedWritesDiagnosisInputs<'a> {
    let Round { state, view, plan, upgrade } = round;
    let heard = view.heartbeats.peers.iter().filter(|(_, peer)| peer.is_recently_reachable(view.now));
    let reports = heard.map(|(node, peer)| (*node, &peer.report)).chain([(view.me, &plan.lease_intent.report)]);
    let exclusion = match view.superseded_by {
        _ if view.address_claim == RecordedAddressStatus::TakenByOriginal => ExclusionCause::Cloned,
        Some(_) if cluster.heartbeats.epochs(|epochs| epochs.is_overruled()) => ExclusionCause::Overruled,
        Some(newer) if newer.number() > cluster.local_node.cluster_generation.number() => ExclusionCause::Recovery,
        Some(_) => ExclusionCause::EpochConflict,
        None => ExclusionCause::Removed,
    };
    writes_blocked::BlockedWritesDiagnosisInputs {
        now: view.now,
        assignment: view.record.as_ref().map(|record| &record.assignment),
        reports: reports.collect(),
        exclusion,
        divergence,
        has_stale_assignment: has_stale_assignment(view),
        needs_operator: is_failover_waiting_for_operator(cluster, state, view, plan),
        is_stalled,
        is_agent: cluster.local_node.is_agent,
        peers_file_wait: cluster.role.peers_file_wait.lock().clone(),
        is_retired: is_retired(state),
        upgrade,
    }
}

/// Returns `problem` of the local PostgreSQL with the node `me` in its subject and message.
fn attribute_to(me: &str, problem: Problem) -> Problem {
    Problem { message: format!("{me}: {}", problem.message), ..problem }.on_node(me)
}

/// Marks `problem` as a consequence of the absence of `node`. Nothing is known about it now, so it is neither shown nor
/// resolved.
fn hide_behind_absence(problem: &mut Problem, node: NodeId, view: &NodeView) {
    let is_replaced = view.goals.replacing.contains_key(&node);
    problem.severity = ProblemSeverity::Warning;
    problem.caused_by = Some(if is_replaced { ProblemCode::NodeBeingReplaced } else { ProblemCode::NodeUnreachable });
}

/// Returns the problems for the `conditions` that `node` has reported and for the failure of its PostgreSQL, each with
/// its source.
fn machine_problems<'a>(
    node: &NodeStatus,
    conditions: impl Iterator<Item = &'a NodeCondition>,
) -> Vec<(Option<ProblemSource>, Problem)> {
    let name = &node.name;
    let is_listed = |condition: &&NodeCondition| match condition {
        // Such a node protects commits like any other, so this is only a warning of the cluster.
        NodeCondition::PartsMissing | NodeCondition::CollationsDiffer => false,
        // The settings' reports have the names.
        NodeCondition::SettingsPending | NodeCondition::ClusterSettingRefused => false,
        // Its causes are reported instead.
        NodeCondition::ServicesBlocked | NodeCondition::FilesBehind => false,
        // It is reported only once it has lasted.
        NodeCondition::Unchecked => false,
        // The generic message only points to the reason.
        NodeCondition::SettingsRefused => node.postgres_failure.is_none(),
        _ => true,
    };
    let problem = |it: &NodeCondition| {
        (
            ProblemSource::of_condition(*it),
            Problem::from_condition(*it, name, super::disk::describe_condition(*it, name)),
        )
    };

    let failure = node.postgres_failure.as_ref().map(|why| {
        let problem = Problem::new(ProblemCode::PostgresFailed, format!("{name}: {why}")).on_node(name);
        (Some(ProblemSource::PostgresFailure), problem)
    });
    conditions.filter(is_listed).map(problem).chain(failure).collect()
}

fn trouble_status(problem: &Problem) -> NodeProblemStatus {
    NodeProblemStatus { text: problem.message.clone(), is_critical: problem.is_critical() }
}

/// Returns the names of the peers that report to reach `node`.
fn peers_reaching(node: NodeId, state: &ReplicatedState, view: &NodeView) -> Vec<String> {
    let reaches = |peer: &PeerView| peer.is_fresh(view.now, &view.timing) && peer.report.hears.contains(&node);
    view.heartbeats.peers.iter().filter(|(_, peer)| reaches(peer)).map(|(peer, _)| member_name(*peer, state)).collect()
}

/// Returns the latest heartbeat report of a node, which may be this one, and its age.
fn latest_report<'a>(
    cluster: &Cluster,
    view: &'a NodeView,
    plan: &'a NodePlan,
    node: NodeId,
) -> Option<(&'a NodeReport, Duration)> {
    if node == cluster.local_node.me {
        return Some((&plan.lease_intent.report, Duration::ZERO));
    }
    view.heartbeats.peers.get(&node).map(|peer| (&peer.report, view.now.since(peer.proved_at)))
}

/// Returns the standbys that are streaming according to the active node or the receiver, or `None` without a fresh
/// report from it.
fn streaming_standby_ids(cluster: &Cluster, view: &NodeView, plan: &NodePlan) -> Option<BTreeSet<NodeId>> {
    let assignment = &view.record.as_ref()?.assignment;
    let (report, age) = latest_report(cluster, view, plan, assignment.node)?;
    let is_new = (report.state == NodeState::Active || assignment.receives()) && age <= view.timing.report_max_age;
    let active = report.active.as_ref().filter(|_| is_new)?;
    Some(active.streaming.iter().map(|member| member.node).collect())
}

fn member_links(cluster: &Cluster, view: &NodeView, plan: &NodePlan, nodes: &[NodeStatus]) -> MemberLinks {
    let reachable = nodes.iter().filter(|node| node.is_reachable);
    let me = cluster.local_node.me;
    // This node's own report gets its contacts only when it is sent.
    let own = reachable.clone().map(|node| node.id).filter(|node| *node != me).collect();
    let contacts = |node: &NodeStatus| Some((node.id, view.heartbeats.peers.get(&node.id)?.report.hears.clone()));
    let arrives = |node: &&NodeStatus| {
        view.heartbeats.arrived.get(&node.id).is_some_and(|at| view.now.since(*at) < view.timing.report_max_age)
    };
    MemberLinks {
        contacts: reachable.filter_map(contacts).chain([(me, own)]).collect(),
        one_way: nodes.iter().filter(|node| !node.is_reachable).filter(arrives).map(|node| node.id).collect(),
        streaming: streaming_standby_ids(cluster, view, plan).unwrap_or_default(),
    }
}

/// Returns the standbys of `active` that are reachable but not streaming.
fn non_streaming_standbys<'a>(
    active: Option<NodeId>,
    streaming: &BTreeSet<NodeId>,
    nodes: &'a [NodeStatus],
) -> Vec<&'a NodeStatus> {
    let is_idle = |node: &&NodeStatus| {
        node.capabilities().holds_data && node.is_reachable && Some(node.id) != active && !streaming.contains(&node.id)
    };
    nodes.iter().filter(is_idle).collect()
}

fn reported_wal_end(cluster: &Cluster, view: &NodeView, plan: &NodePlan, node: NodeId) -> Option<Lsn> {
    Some(latest_report(cluster, view, plan, node)?.0.data?.position?.lsn)
}

fn node_status(
    cluster: &Cluster,
    database: &LocalDatabase,
    view: &NodeView,
    plan: &NodePlan,
    leadership: &RaftStatus,
    member: &Member,
    active_lsn: Option<Lsn>,
) -> NodeStatus {
    let word = latest_report(cluster, view, plan, member.id);
    let is_reachable = member.id == cluster.local_node.me
        || view.heartbeats.peers.get(&member.id).is_some_and(|peer| peer.is_recently_reachable(view.now));
    let report = word.map(|(report, _)| report);
    // The state of an unreachable node is unknown.
    let state = report.filter(|_| is_reachable).map(|report| report.state);
    let position = report.and_then(|report| report.data).and_then(|data| data.position);
    let lsn = position.map(|position| position.lsn);
    let behind = |own: Option<Lsn>| active_lsn.zip(own).map(|(active, own)| active.0.saturating_sub(own.0));
    let voters = leadership.voters.iter().any(|set| set.contains(&member.id));
    let raft = if leadership.leader == Some(member.id) {
        RaftRole::Leader
    } else if voters {
        RaftRole::Follower
    } else if leadership.learners.contains(&member.id) {
        RaftRole::Learner
    } else {
        RaftRole::Unknown
    };
    NodeStatus {
        id: member.id,
        name: member.name.to_string(),
        address: member.peer_addresses.first().cloned().unwrap_or_default(),
        api_address: member.api_address.clone(),
        postgres_address: if view.has_database() {
            format!("{}:{}", member.postgres_host, member.postgres_port)
        } else {
            String::new()
        },
        kind: member.kind,
        state,
        is_reachable,
        heard_ms_ago: word.map(|(_, age)| duration_millis(age)),
        raft,
        is_spare: view.record.as_ref().is_some_and(|record| is_spare(&record.assignment, member.id)),
        is_waited_for: view.record.as_ref().is_some_and(|record| is_synchronous_standby(&record.assignment, member.id)),
        priority: member.priority,
        nofailover: member.nofailover,
        timeline: position.map(|position| position.timeline),
        lsn,
        kept_log_bytes: database.measurements.retained_wal().and_then(|kept| kept.get(&member.id).copied()),
        lag_bytes: behind(lsn),
        replay_lag_bytes: behind(report.and_then(|report| report.data).and_then(|data| data.replayed)),
        version: member.version.clone(),
        troubles: Vec::new(),
        postgres_failure: None,
        obstacles: None,
        held_back_on: None,
        streams_from: report
            .filter(|_| is_reachable)
            .and_then(|report| report.replica?.source)
            .map(|source| member_name(source, &cluster.store.state())),
        delay: report.filter(|_| is_reachable).and_then(|report| report.replica?.delay).map(Into::into),
        zone: zones_of(&cluster.store.state()).of(member.id).map(ToString::to_string),
        // A node knows only its own health checks.
        checks: BTreeMap::new(),
    }
}

/// Returns whether `node` is a spare: neither the active node, a voter nor a synchronous standby, in a cluster with at
/// least three voters. In a two-node cluster, the second node holds the only other replica, whether or not it votes.
fn is_spare(record: &Assignment, node: NodeId) -> bool {
    let has_vote = record.voter_sets.iter().any(|voters| voters.contains(&node));
    let is_needed = record.voter_sets.iter().any(|voters| voters.len() < 3);
    record.node != node && !has_vote && !is_synchronous_standby(record, node) && !is_needed
}

/// Returns whether `node` is a synchronous standby that commits may wait for.
fn is_synchronous_standby(record: &Assignment, node: NodeId) -> bool {
    record.commit_sets.iter().any(|set| set.k > 0 && set.members.iter().any(|member| member.node == node))
}

fn postgres_status(
    database: &LocalDatabase,
    view: &NodeView,
    rejects_clients: bool,
    has_read_obstacle: bool,
) -> PostgresStatus {
    let observation = database.last_observation();
    let live = match &observation.facts {
        PostgresCondition::Live(live) => Some(live),
        _ => None,
    };

    // A primary that accepts no connections fails its write probe, and resigns.
    let is_shut = live.is_some_and(|live| live.in_recovery) && database.measurements.refuses_new_connections();
    PostgresStatus {
        is_running: view.guard.has_processes,
        is_accepting: live.is_some() && !rejects_clients && !is_shut,
        rejects_clients,
        has_read_obstacle,
        is_in_recovery: view.postgres.in_recovery,
        is_streaming: view.postgres.is_streaming,
        server_version: database.major_version().map(|major| major * 10_000),
        system_identifier: live.map(|live| live.system_identifier),
        timeline: live.map(|live| live.timeline),
        lsn: live.map(|live| live.lsn),
        replayed_lsn: live.and_then(|live| live.replay_lsn),
        standbys: view.postgres.standbys.keys().map(ToString::to_string).collect(),
        synchronous_standby_names: live.map(|live| live.sync_names_shown.clone()),
        cancelled_waits: database.server_log.cancelled_waits(),
        weak_commit_settings: database.warnings.weak_commit_settings(),
        connections: database.measurements.connections(),
        warnings: database.warnings.cached_server_warnings(),
    }
}

/// Builds the cluster part of the status. `idle` are the standbys that do not stream, or `None` if no active node reports
/// that, as during a promotion. `election` is Raft's maximum election timeout.
fn cluster_status(
    state: &ReplicatedState,
    view: &NodeView,
    nodes: &[NodeStatus],
    idle: Option<&[&NodeStatus]>,
    election: Duration,
    readiness_of: impl Fn(NodeId) -> Readiness,
) -> ClusterStatus {
    let record = view.record.as_ref().map(|record| &record.assignment);
    let is_heard = |node: NodeId| nodes.iter().any(|known| known.id == node && known.is_reachable);
    let majority = record.is_some_and(|record| majority_of_every(&record.voter_sets, is_heard));
    let identity = state.identity.as_ref().map(|identity| &identity.value);
    let is_behind = has_stale_assignment(view);
    let paused = state.goals.pause.as_ref().map(|pause| pause_status(pause, state));
    let acts = majority && !is_behind && paused.is_none();
    let survived = record.filter(|_| acts).map_or(0, |record| match view.has_database() {
        true => idle.map_or(0, |idle| tolerated_failures(record, nodes, idle)),
        false => failure_cost::tolerated_failures_without_database(record, nodes),
    });
    let hindrance = record.filter(|_| survived > 0);
    let hindrance = hindrance.and_then(|record| {
        failover_readiness::failover_blocker(record, nodes, &nodes_with(view, NodeCondition::is_raft_stopped), view.me)
            .or_else(|| {
                failover_readiness::describe_broken_links(
                    nodes,
                    &nodes_with(view, |it| it == NodeCondition::LinkBroken),
                )
            })
            .or_else(|| failover_readiness::describe_unready_standbys(record, nodes, &readiness_of))
    });
    let survived = if hindrance.is_some() { 0 } else { survived };

    let ready = record.map_or(0, |record| failover_readiness::count_ready_successors(record, nodes, &readiness_of));
    let lacks_successors = !is_agent_cluster(state) && (1..survived).contains(&ready);
    let (survived, hindrance) = if lacks_successors {
        (ready, Some(failover_readiness::describe_few_successors(ready)))
    } else {
        (survived, hindrance)
    };

    let zones = ZoneReport::new(state, record.filter(|_| majority && !is_behind), nodes, idle);
    let (survived, hindrance) = match zones.tolerance().filter(|_| state.options.durability == Durability::TwoZones) {
        Some((spare, why)) => (survived.min(spare), why.or(hindrance)),
        None => (survived, hindrance),
    };

    let may_fetch = record
        .filter(|_| view.has_database())
        .is_some_and(|record| failover_readiness::may_wait_for_fetch(record, nodes, view.updating_node, &readiness_of));
    let fetch_time = if may_fetch { view.timing.optional_fetch_timeout } else { Duration::ZERO };
    let failover_limit = view.timing.max_failover_time(election) + fetch_time + failover_readiness::replay_time(nodes);

    ClusterStatus {
        overruled: Vec::new(),
        restored: restored_cluster::status(state),
        no_database: !view.has_database(),
        consul_servers: is_agent_cluster(state),
        id: identity.map(|identity| identity.id.clone()).unwrap_or_default(),
        name: state.cluster_name(),
        cluster_generation: identity.map(|identity| identity.generation).unwrap_or_default(),
        generation: record.map(|record| record.generation).unwrap_or_default(),
        majority,
        durability: state.options.durability,
        lease_ms: duration_millis(view.timing.lease),
        failover_limit_ms: (survived > 0).then(|| duration_millis(failover_limit)),
        failure_cost: match hindrance {
            _ if is_behind => {
                "This node is still reading the latest changes of the cluster. Look again in a moment.".to_owned()
            }
            _ if majority && paused.is_some() && nodes.iter().any(|node| node.state == Some(NodeState::Active)) => {
                let what = if view.has_database() { "writes" } else { "the services" };
                format!(
                    "The cluster is paused: if the active node is lost, {what} stop until it is back or the pause ends."
                )
            }
            _ if is_agent_cluster(state) => failure_cost::describe_failure_cost_of_servers(survived, majority, nodes),
            Some(hindrance) => hindrance,
            None if !view.has_database() => {
                failure_cost::describe_failure_cost_without_database(record, majority, nodes)
            }
            None => describe_failure_cost(record, majority, nodes, idle.unwrap_or_default()),
        },
        losses_survived: survived,
        zones: zones.statuses(state, &readiness_of),
        writes_wait: false,
        notes: Vec::new(),
        warnings: Vec::new(),
        paused,
        planned_switchover: state.goals.planned.as_ref().map(|planned| planned_switchover_info(planned, state)),
    }
}

/// Returns whether a peer has a newer assignment than this node, whose idea of the active node may then be outdated.
pub(crate) fn has_stale_assignment(view: &NodeView) -> bool {
    let own = view.record.as_ref().map(|record| record.assignment.generation);
    own.is_some_and(|own| {
        view.heartbeats.peers.values().any(|peer| has_newer_assignment(peer, own, view.now, &view.timing))
    })
}

/// Returns the nodes that report a condition which `matches`.
fn nodes_with(view: &NodeView, matches: impl Fn(NodeCondition) -> bool) -> BTreeSet<NodeId> {
    let of_peers = view.heartbeats.peers.iter().map(|(node, peer)| (*node, &peer.report.troubles));
    let all = of_peers.chain([(view.me, &view.conditions)]);
    all.filter(|(_, troubles)| troubles.iter().any(|trouble| matches(*trouble))).map(|(node, _)| node).collect()
}

/// Returns whether a peer reports a newer assignment than `own`. A returning node learns that from heartbeats before it
/// has applied the missed Raft entries.
fn has_newer_assignment(peer: &PeerView, own: Generation, now: BootTime, timing: &ProtocolTiming) -> bool {
    peer.report.record > own && peer.is_fresh(now, timing)
}

/// On the active node, returns the note that WAL is no longer retained for an unreachable member. PostgreSQL drops all
/// of it at once.
fn dropped_wal_note(node: &NodeStatus) -> Option<String> {
    let is_given_up = node.capabilities().holds_database
        && !node.is_reachable
        && node.heard_ms_ago.is_some()
        && node.held_back_on.is_none()
        && node.lsn.is_some()
        && node.kept_log_bytes.is_none();
    let name = &node.name;
    is_given_up.then(|| {
        format!(
            "no WAL is kept for {name} here any more (it was unreachable for a day, or since before this node became active, or the WAL \
             outgrew max_slot_wal_keep_size). If {name} needs removed WAL when it is back, its database is copied again"
        )
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use hasup_ha::record::MemberKind;

    /// Returns the status of a streaming standby.
    pub(crate) fn standby_status(id: u64) -> NodeStatus {
        NodeStatus {
            held_back_on: None,
            zone: None,
            streams_from: None,
            delay: None,
            id: NodeId(id),
            name: format!("n{id}"),
            address: String::new(),
            api_address: String::new(),
            postgres_address: String::new(),
            kind: MemberKind::Data,
            state: Some(NodeState::Standby),
            is_reachable: true,
            heard_ms_ago: None,
            raft: RaftRole::Unknown,
            is_spare: false,
            is_waited_for: true,
            priority: 100,
            nofailover: false,
            timeline: None,
            lsn: None,
            lag_bytes: None,
            replay_lag_bytes: None,
            kept_log_bytes: None,
            version: String::new(),
            checks: BTreeMap::new(),
            troubles: Vec::new(),
            postgres_failure: None,
            obstacles: Some(Vec::new()),
        }
    }

    #[test]
    fn postgres_failure_replaces_the_pointer_to_it() {
        let mut node = standby_status(3);
        let messages = |node: &NodeStatus| -> Vec<String> {
            machine_problems(node, [NodeCondition::SettingsRefused].iter())
                .into_iter()
                .map(|(_, it)| it.message)
                .collect()
        };
        let idle = |node: &NodeStatus| not_streaming_warning(node, true).message;
        assert_eq!(messages(&node), [NodeCondition::SettingsRefused.describe("n3")]);
        assert!(idle(&node).contains("`hasup status` on n3"));
        node.postgres_failure = Some("PostgreSQL does not start".to_owned());
        assert_eq!(messages(&node), ["n3: PostgreSQL does not start"]);
        assert!(!idle(&node).contains("hasup status"), "{}", idle(&node));
    }

    #[test]
    fn only_a_fresh_report_of_a_newer_assignment_counts() {
        let timing = ProtocolTiming::default();
        let report = NodeReport { record: Generation(4), ..NodeReport::default() };
        let peer = PeerView { report, proved_at: BootTime::from_millis(1_000) };
        let knows = |own, at| has_newer_assignment(&peer, Generation(own), BootTime::from_millis(at), &timing);
        assert!(knows(3, 1_010));
        assert!(!knows(4, 1_010), "the same record");
        assert!(!knows(3, 60_000), "said long ago");
    }

    #[test]
    fn dropped_wal_is_noted_only_for_an_unreachable_data_node_with_data_and_no_slot() {
        let silent = NodeStatus {
            is_reachable: false,
            heard_ms_ago: Some(90_000_000),
            lsn: Some(Lsn(7)),
            kept_log_bytes: None,
            ..standby_status(2)
        };
        let told = dropped_wal_note(&silent).unwrap();
        assert!(
            told.starts_with("no WAL is kept for n2 here") && told.contains("its database is copied again"),
            "{told}"
        );
        let others = [
            ("it is heard", NodeStatus { is_reachable: true, ..silent.clone() }),
            ("it was never heard from here", NodeStatus { heard_ms_ago: None, ..silent.clone() }),
            ("it never had a database", NodeStatus { lsn: None, ..silent.clone() }),
            ("its slot exists but retains nothing yet", NodeStatus { kept_log_bytes: Some(0), ..silent.clone() }),
            ("it holds no database", NodeStatus { kind: MemberKind::Witness, ..silent }),
        ];
        for (why, node) in others {
            assert_eq!(dropped_wal_note(&node), None, "{why}");
        }
    }
}
