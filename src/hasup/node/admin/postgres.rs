//! API requests for PostgreSQL on all nodes: cluster-wide settings, `pg_hba.conf` rules, and rolling restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_base::config::{ClusterPostgresConfig, ClusterPostgresConfigError, SharedReport};
use hasup_base::types::NodeId;
use hasup_ha::record::{DecisionExplanation, EventKind, MemberKind, OperatorGoals, SwitchoverGoal};
use hasup_ha::state::NodeState;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::config::access;
use hasup_postgres::config::cluster_settings;
use hasup_postgres::guard::StopMode;
use hasup_postgres::slots::logical_sync;
use hasup_postgres::{HBA_RULES_KEY, PgError};
use hasup_store::tables::{Command, ReplicatedState, releases};
use tokio::time::{Instant, sleep, timeout};

use crate::api::error::{ApiError, ErrorCode};
use crate::api::postgres::PostgresConfigInfo;
use crate::api::response::{ActionResponse, ApiResponse};
use crate::node::cluster::errors::{ApiResult, format_error_chain, refusal_error};
use crate::node::cluster::notice::PeerNotice;
use crate::node::cluster::pause::require_not_paused;
use crate::node::cluster::update_lock::{updating_node, updating_node_refusal};
use crate::node::cluster::{Cluster, STORE_WRITE_TIMEOUT, member_name};
use crate::node::database::LocalDatabase;
use crate::node::database::cluster_settings::{
    ClusterSettingsSync, LOWERING_COST_NOTE, join_with_and, rejected_setting_message,
};
use crate::node::database::guard_link::GuardLink;
use crate::node::database::parts::DatabaseParts;
use crate::node::database::user_slots::UserSlotSync;
use crate::node::links::LinkParts;
use crate::node::links::declared_health::SwitchoverRequirement;
use crate::node::links::pool::{self, ConnectionPool};
use crate::node::links::switchover::SwitchoverCoordinator;

const SQL_TIMEOUT: Duration = Duration::from_secs(5);
/// The first release that supports changing `wal_level`.
const FIRST_RELEASE_WITH_WAL_LEVEL: [u32; 3] = [0, 9, 0];
/// Timeout for the clean shutdown of a standby's PostgreSQL. A killed server has more WAL to replay at its next start.
const STANDBY_STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a standby to stop, start and stream again.
const STANDBY_RESTART_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout for all standbys to be streaming before each step of a rolling restart.
const ALL_STREAMING_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a standby to replay the WAL record that permits lower settings. Its settings report may be 15 s old.
const SETTINGS_REPLAY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl From<ClusterPostgresConfigError> for ApiError {
    fn from(error: ClusterPostgresConfigError) -> Self {
        Self::new(ErrorCode::BadRequest, error.to_string())
    }
}

fn validation_unavailable_error(error: &PgError) -> ApiError {
    let text = format!(
        "This node's PostgreSQL could not check the change: {}. Nothing was changed. Try again on another node with a database",
        format_error_chain(error)
    );
    ApiError::new(ErrorCode::Unavailable, text)
}

fn node_names<'a>(state: &ReplicatedState, nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<String> {
    nodes.into_iter().map(|node| member_name(*node, state)).collect()
}

/// Returns the names of the data nodes that sent no settings report.
fn nodes_without_report(state: &ReplicatedState, reports: &BTreeMap<NodeId, SharedReport>) -> Vec<String> {
    let data = state.members.values().filter(|member| member.kind == MemberKind::Data);
    data.filter(|member| !reports.contains_key(&member.id)).map(|member| member.name.to_string()).collect()
}

fn build_postgres_info(
    state: &ReplicatedState,
    reports: &BTreeMap<NodeId, SharedReport>,
    message: Option<String>,
) -> PostgresConfigInfo {
    PostgresConfigInfo {
        message,
        settings: state.postgres.settings.clone(),
        access: state.postgres.access.clone(),
        nodes: reports.iter().map(|(node, report)| (member_name(*node, state), report.clone())).collect(),
        unreachable: if reports.is_empty() { Vec::new() } else { nodes_without_report(state, reports) },
    }
}

/// Describes for the operator what effect the `changed` settings have on each node.
fn describe_settings_outcome(
    state: &ReplicatedState,
    reports: &BTreeMap<NodeId, SharedReport>,
    changed: &BTreeSet<String>,
) -> String {
    let mut told = Vec::new();
    let on = |is_so: &dyn Fn(&SharedReport) -> bool| {
        let nodes = reports.iter().filter(|(_, report)| is_so(report)).map(|(node, _)| node);
        node_names(state, nodes)
    };
    for name in changed {
        let Some(value) = state.postgres.settings.get(name) else {
            let pending = on(&|report| report.pending.contains(name));
            told.push(match pending.as_slice() {
                [] => format!("{name} has its default again"),
                pending => {
                    format!("{name} has its default again on {} after `hasup postgres restart`", join_with_and(pending))
                }
            });
            continue;
        };
        let what = format!("{name} = {value}");
        let is_pending = |report: &SharedReport| report.pending.contains(name);
        let is_refused = |report: &SharedReport| report.refused.contains_key(name);
        let is_own = |report: &SharedReport| report.own.contains_key(name);
        let in_effect = on(&|report| !is_pending(report) && !is_refused(report) && !is_own(report));
        if !in_effect.is_empty() {
            told.push(format!("{what}: in effect on {}", join_with_and(&in_effect)));
        }
        let pending = on(&|report| is_pending(report) && !is_refused(report));
        if !pending.is_empty() {
            told.push(format!("{what}: takes effect on {} after `hasup postgres restart`", join_with_and(&pending)));
            if reports.values().any(|report| report.lowered.contains(name)) {
                told.push(format!("{name} becomes lower with that restart: {LOWERING_COST_NOTE}"));
            }
        }
        for (node, report) in reports {
            let node = member_name(*node, state);
            if let Some(why) = report.refused.get(name) {
                told.push(format!("{what}: refused by PostgreSQL on {node}: {why}"));
            }
            if let Some(own) = report.own.get(name) {
                told.push(format!("{what}: {node} keeps {}, set by {}", own.value, own.place));
            }
        }
    }
    let absent = nodes_without_report(state, reports);
    if !absent.is_empty() {
        told.push(format!("{} will take the change later: no answer yet", join_with_and(&absent)));
    }
    told.join("\n")
}

/// Changes the cluster's PostgreSQL settings and `pg_hba.conf` rules, and restarts PostgreSQL on the nodes.
pub(crate) struct PostgresAdmin {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    cluster_settings: Arc<ClusterSettingsSync>,
    user_slots: Arc<UserSlotSync>,
    switchovers: Arc<SwitchoverCoordinator>,
    pool: Arc<ConnectionPool>,
}

impl PostgresAdmin {
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &DatabaseParts, links: &LinkParts) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            guard: database.guard.clone(),
            cluster_settings: Arc::clone(&database.cluster_settings),
            user_slots: Arc::clone(&database.user_slots),
            switchovers: Arc::clone(&links.switchovers),
            pool: Arc::clone(&links.pool),
        }
    }

    /// Changes PostgreSQL settings on all nodes. A setting without a value is reset.
    pub(super) async fn set_postgres_settings(&self, changes: &BTreeMap<String, Option<String>>) -> ApiResult {
        let set = |shared: &ClusterPostgresConfig| shared.with_settings(changes);
        let state = self.cluster.store.read().await?;
        let wanted = set(&state.postgres)?;
        self.check_wal_level_change(&state, &wanted).await?;
        let is_changed = |name: &String| changes.keys().any(|changed| changed.eq_ignore_ascii_case(name));
        let new = wanted.settings.into_iter().filter(|(name, _)| is_changed(name)).collect();
        let wrong = cluster_settings::find_rejected(&self.database.postgres, &new)
            .await
            .map_err(|error| validation_unavailable_error(&error))?;
        if !wrong.is_empty() {
            let told: Vec<String> = wrong.iter().map(|(name, why)| format!("{name}: {why}")).collect();
            let text = format!("PostgreSQL refuses this. Nothing was changed. {}", told.join("; "));
            return Err(ApiError::new(ErrorCode::BadRequest, text));
        }
        let names: BTreeSet<String> = changes.keys().map(|name| name.to_ascii_lowercase()).collect();
        let index = self.update_shared_postgres_config(set).await?;
        let reports = self.cluster_settings.collect_settings_reports(index).await;
        let state = self.cluster.store.state();
        Ok(ApiResponse::Postgres(build_postgres_info(
            &state,
            &reports,
            Some(describe_settings_outcome(&state, &reports, &names)),
        )))
    }

    /// Rejects a change of `wal_level` if a node's release does not support it, or if logical slots exist, with which
    /// PostgreSQL would not start at a lower level.
    async fn check_wal_level_change(
        &self,
        state: &ReplicatedState,
        wanted: &ClusterPostgresConfig,
    ) -> Result<(), ApiError> {
        if wanted.is_logical() == state.postgres.is_logical() {
            return Ok(());
        }
        if !releases::all_members_run_at_least(state, FIRST_RELEASE_WITH_WAL_LEVEL) {
            return Err(refusal_error(
                "Not all nodes run a version of hasup that can change wal_level. Nothing was changed. Upgrade hasup on all nodes first",
            ));
        }
        if wanted.is_logical().unwrap_or_else(|| logical_sync::defaults_to_logical_wal_level(&self.database.postgres)) {
            return Ok(());
        }
        let slots = self.user_slots.fetch_logical_slot_names().await.map_err(|why| {
            refusal_error(format!(
                "It is not known whether there are logical replication slots: {why}. Nothing was changed. Try again"
            ))
        })?;
        if slots.is_empty() {
            return Ok(());
        }
        Err(refusal_error(format!(
            "wal_level must stay `logical` while there are logical replication slots: {}. Nothing was changed. Drop them first, on the active \
             node, with `select pg_drop_replication_slot('{}')`",
            join_with_and(&slots),
            slots[0]
        )))
    }

    /// Adds a `pg_hba.conf` rule on all nodes, at position `at` or at the end.
    pub(super) async fn add_hba_rule(&self, row: &str, at: Option<usize>) -> ApiResult {
        self.change_hba_rules(|shared| shared.with_hba_rule(row, at)).await
    }

    /// Removes a `pg_hba.conf` rule, identified by its number or its text.
    pub(super) async fn remove_hba_rule(&self, row: &str) -> ApiResult {
        self.change_hba_rules(|shared| shared.without_hba_rule(row)).await
    }

    async fn change_hba_rules(
        &self,
        change: impl Fn(&ClusterPostgresConfig) -> Result<ClusterPostgresConfig, ClusterPostgresConfigError>,
    ) -> ApiResult {
        let wanted = change(&self.cluster.store.read().await?.postgres)?;
        match access::validate(&self.database.postgres, &wanted.access, SQL_TIMEOUT).await {
            Ok(()) => {}
            Err(PgError::Refused(why)) => {
                let text = format!("PostgreSQL refuses the access row. Nothing was changed. {why}");
                return Err(ApiError::new(ErrorCode::BadRequest, text));
            }
            Err(error) => return Err(validation_unavailable_error(&error)),
        }
        self.refuse_lockout(&wanted.access).await?;
        let index = self.update_shared_postgres_config(change).await?;
        let reports = self.cluster_settings.collect_settings_reports(index).await;
        let state = self.cluster.store.state();
        let refused = |report: &SharedReport| report.refused.get(HBA_RULES_KEY).cloned();
        let taken = reports.iter().filter(|(_, report)| refused(report).is_none()).map(|(node, _)| node);
        let mut told = match nodes_without_report(&state, &reports).as_slice() {
            [] => format!("The access rows are in effect on {}", join_with_and(node_names(&state, taken))),
            absent => {
                format!("The access rows are changed. {} will take them later: no answer yet", join_with_and(absent))
            }
        };
        for (node, report) in &reports {
            if let Some(why) = refused(report) {
                told += &format!("\n{}", rejected_setting_message(&member_name(*node, &state), HBA_RULES_KEY, &why));
            }
        }
        let late = pool::requests::apply_access_rules(&self.pool).await;
        if !late.is_empty() {
            told += &format!(
                "\nThe pool on {} may still use the former rules. See `hasup pool status`",
                join_with_and(&late)
            );
        }
        Ok(ApiResponse::Postgres(build_postgres_info(&state, &reports, Some(told))))
    }

    /// Refuses `rules` if another running node would have to reject all clients, because its PostgreSQL refuses them.
    async fn refuse_lockout(&self, rules: &[String]) -> Result<(), ApiError> {
        let (cluster, state) = (&self.cluster, self.cluster.store.state());
        let json = serde_json::to_vec(&PeerNotice::ProposedAccessRules(rules.to_vec()))
            .expect("strings are representable as JSON");
        let active = state.assignment.as_ref().map(|record| record.value.node);
        let mut calls = Vec::new();
        for member in state.members.values() {
            let node = member.id;
            // Earlier releases keep their former rules instead.
            let may_lock_out = member.kind == MemberKind::Data && member.runs_at_least([0, 16, 0]);
            if may_lock_out && node != cluster.local_node.me && cluster.current_heartbeat_report(node).is_some() {
                let request = PeerRequest::Notice(json.clone());
                calls.push(async move {
                    (node, cluster.network.peers.call(node, MemberProtocol::Bulk, request, SQL_TIMEOUT).await)
                });
            }
        }
        for (node, response) in join_all(calls).await {
            let name = member_name(node, &state);
            match response {
                Ok(PeerResponse::Admin(why)) if why.is_empty() => {}
                Ok(PeerResponse::Admin(why)) => {
                    let text = format!(
                        "PostgreSQL on {name} refuses {}. Nothing was changed, as {name} would admit no clients. \
                         Correct or remove that rule, or provide what it needs on {name}",
                        String::from_utf8_lossy(&why)
                    );
                    return Err(ApiError::new(ErrorCode::BadRequest, text));
                }
                Ok(_) | Err(_) if active == Some(node) => {
                    let text =
                        format!("The active node {name} could not check the rules. Nothing was changed. Try again");
                    return Err(ApiError::new(ErrorCode::Unavailable, text));
                }
                // A standby in trouble must not delay a `reject` rule.
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Applies `change` to the cluster-wide PostgreSQL configuration in the store. Returns the Raft log index of the
    /// change.
    async fn update_shared_postgres_config(
        &self,
        change: impl Fn(&ClusterPostgresConfig) -> Result<ClusterPostgresConfig, ClusterPostgresConfigError>,
    ) -> Result<u64, ApiError> {
        let command = |state: &ReplicatedState| {
            if !releases::supports_cluster_postgres_settings(state) {
                return Err(refusal_error(
                    "Not all nodes run a version of hasup that knows this command. Nothing was changed. Upgrade hasup on all nodes first",
                ));
            }
            let shared = change(&state.postgres)?;
            let step = "the cluster's PostgreSQL settings change".to_owned();
            let event = self.cluster.setting_change_event(
                EventKind::OptionsChanged,
                state.postgres.describe_changes_to(&shared),
                step,
            );
            Ok::<_, ApiError>((Command::SetSharedPostgres { expected: state.postgres.index, shared }, event, ()))
        };
        self.cluster.store.read_modify_write(command, STORE_WRITE_TIMEOUT).await?;
        // The state that this node has applied by now includes the change.
        Ok(self.cluster.store.read().await?.postgres.index)
    }

    /// Returns the cluster-wide PostgreSQL configuration and its state on each node.
    pub(super) async fn list_postgres_config(&self) -> ApiResult {
        let index = self.cluster.store.read().await?.postgres.index;
        let reports =
            if index == 0 { BTreeMap::new() } else { self.cluster_settings.collect_settings_reports(index).await };
        Ok(ApiResponse::Postgres(build_postgres_info(&self.cluster.store.state(), &reports, None)))
    }

    /// Performs a rolling restart of PostgreSQL on the nodes whose changed settings need a restart, or on all data
    /// nodes if `all` is set.
    ///
    /// Standbys restart first, because PostgreSQL requires settings to be raised there before the primary. The active
    /// node then switches over and returns as a standby. If settings were lowered that must be at least as high on
    /// standbys as on the primary, the active node restarts first and keeps its role.
    pub(super) async fn rolling_restart_postgres(&self, all: bool) -> ApiResult {
        let state = self.cluster.store.read().await?;
        let Some(active) = state.assignment.as_ref().map(|record| record.value.node) else {
            return Err(refusal_error("The cluster has no active node yet. Nothing was done"));
        };
        require_not_paused(&state)?;
        if let Some(node) = updating_node(&state)? {
            return Err(updating_node_refusal(&state, node));
        }
        let reports = self.cluster_settings.collect_settings_reports(state.postgres.index).await;
        if let [first, ..] = nodes_without_report(&state, &reports).as_slice() {
            return Err(refusal_error(format!(
                "{first} does not answer, so no PostgreSQL was restarted: one more that is away could stop writes. Look at \
                 `hasup status`, and try again when all nodes are up"
            )));
        }
        let of_active = reports.get(&active);
        // Standbys can lower these settings only after the active node has.
        let lowers = of_active.is_some_and(|report| !report.lowered.is_empty());
        let needs = |node: &NodeId| {
            let is_due = |name: &str| !lowers || *node == active || !reports[node].lowered.iter().any(|it| it == name);
            let is_meant = all && (!lowers || *node == active);
            is_meant
                || reports.get(node).is_some_and(|report| report.settings_applied_by_restart(of_active).any(is_due))
        };
        let waiting: Vec<NodeId> = reports.keys().copied().filter(|node| needs(node)).collect();
        if waiting.is_empty() {
            return Ok(ActionResponse::response(
                "No setting waits for a restart. `--all` restarts PostgreSQL on all nodes in any case",
            ));
        }
        if reports.len() == 1 {
            return Err(refusal_error(format!(
                "{} is the only node with a database, so nobody can take over while its PostgreSQL restarts. Nothing was done. Run \
                 `systemctl stop hasup`, then `systemctl start hasup` there; clients are disconnected for some seconds",
                member_name(active, &state)
            )));
        }
        let mut done = Vec::new();
        let failed = |done: &[String], error: &ApiError| {
            let so_far = if done.is_empty() {
                "No PostgreSQL".to_owned()
            } else {
                format!("Only PostgreSQL on {}", join_with_and(done))
            };
            let text =
                format!("{so_far} was restarted. {error}. Then run the command again: it continues with the others");
            ApiError::new(error.code, text)
        };
        for node in waiting.iter().copied().filter(|node| *node != active) {
            let name = member_name(node, &state);
            let restarted = async {
                self.wait_until_all_standbys_stream().await?;
                self.restart_postgres_on_node(node, &name).await
            };
            restarted.await.map_err(|error| failed(&done, &error))?;
            done.push(name);
        }
        let mut told = format!("PostgreSQL was restarted on {}", join_with_and(&done));
        let index = state.postgres.index;
        if lowers {
            self.restart_with_lowered_settings(active, all, &mut done).await.map_err(|error| failed(&done, &error))?;
            told = format!(
                "PostgreSQL was restarted on {}. {} is still active",
                join_with_and(&done),
                member_name(active, &state)
            );
        } else if waiting.contains(&active) {
            let moved = async {
                self.wait_until_all_standbys_stream().await?;
                self.require_no_update().await?;
                self.switchovers.perform_switchover(None, SwitchoverRequirement::All).await?;
                self.wait_until_all_standbys_stream().await
            };
            moved.await.map_err(|error| failed(&done, &error))?;
            done.push(member_name(active, &state));
            let now =
                self.cluster.store.state().assignment.as_ref().map(|record| member_name(record.value.node, &state));
            told = format!(
                "PostgreSQL was restarted on {}. {} is active now",
                join_with_and(&done),
                now.unwrap_or_default()
            );
        }
        // Refresh the reports, so that the status stops asking for a restart.
        self.cluster_settings.collect_settings_reports(index).await;
        Ok(ActionResponse::response(told))
    }

    /// Restarts the primary in place with lowered settings, then each standby with pending settings, or every standby
    /// if `all` is set. Appends the restarted nodes' names to `done`.
    async fn restart_with_lowered_settings(
        &self,
        active: NodeId,
        all: bool,
        done: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let state = self.cluster.store.state();
        self.wait_until_all_standbys_stream().await?;
        self.restart_postgres_on_node(active, &member_name(active, &state)).await?;
        done.push(member_name(active, &state));
        let standbys = state.members.values().filter(|member| member.kind == MemberKind::Data && member.id != active);
        for standby in standbys {
            self.wait_until_all_standbys_stream().await?;
            if !self.standby_needs_restart_after_lowering(standby.id, state.postgres.index).await && !all {
                continue;
            }
            self.restart_postgres_on_node(standby.id, standby.name.as_str()).await?;
            if !done.contains(&standby.name.to_string()) {
                done.push(standby.name.to_string());
            }
        }
        self.wait_until_all_standbys_stream().await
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
                    "{} does not stream from the active node. `hasup status` there shows why; wait until it does",
                    join_with_and(missing)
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
        let pulses = self.cluster.heartbeats.view();
        let report = if record.node == self.cluster.local_node.me {
            Some(self.cluster.role.plan.borrow().lease_intent.report.clone())
        } else {
            pulses.peers.get(&record.node).map(|peer| peer.report.clone())
        };
        let active = report.filter(|report| report.state == NodeState::Active).and_then(|report| report.active);
        let Some(active) = active.filter(|_| record.opened) else { return vec![member_name(record.node, &state)] };
        let streams = |node: NodeId| node == record.node || active.streaming.iter().any(|member| member.node == node);
        let data = state.members.values().filter(|member| member.kind == MemberKind::Data);
        data.filter(|member| !streams(member.id)).map(|member| member.name.to_string()).collect()
    }

    /// Refuses the next step of a rolling restart if a node has taken the update lock since the last one.
    async fn require_no_update(&self) -> Result<(), ApiError> {
        let state = self.cluster.store.read().await?;
        let Some(holder) = updating_node(&state)?.map(|node| member_name(node, &state)) else { return Ok(()) };
        Err(refusal_error(format!("{holder} has taken the update lock. Wait until `hasup updates` shows it as free")))
    }

    async fn restart_postgres_on_node(&self, node: NodeId, name: &str) -> Result<(), ApiError> {
        self.require_no_update().await?;
        let restarted = if node == self.cluster.local_node.me {
            self.restart_local_postgres().await
        } else {
            let request = PeerRequest::RestartPostgres;
            match self.cluster.network.peers.call(node, MemberProtocol::Bulk, request, STANDBY_RESTART_TIMEOUT).await {
                Ok(PeerResponse::PostgresRestarted) => Ok(()),
                Ok(other) => Err(other.error_message()),
                Err(error) => Err(format_error_chain(&error)),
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
        let state = self.cluster.role.plan.borrow().state;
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
        let is_back = async {
            while self.guard.postgres_process() == before || !self.database.last_observation().is_streaming() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let limit = STANDBY_RESTART_TIMEOUT.saturating_sub(STANDBY_STOP_TIMEOUT + Duration::from_secs(5));
        timeout(limit, is_back).await.map_err(|_| "it does not stream again yet".to_owned())
    }
}
