//! API requests for PostgreSQL on all nodes: cluster-wide settings and `pg_hba.conf` rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::postgres::PostgresConfigInfo;
use hasup_api::response::ApiResponse;
use hasup_base::config::{ClusterPostgresConfig, ClusterPostgresConfigError, RaisableLimit, SharedReport};
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_ha::record::EventKind;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::config::cluster_settings;
use hasup_postgres::slots::logical_sync;
use hasup_postgres::{HBA_RULES_KEY, PgError};
use hasup_roles::logins::{login_names, rule_misses_logins};
use hasup_store::tables::{Command, ReplicatedState, releases};

use crate::cluster::errors::{ApiResult, format_error_chain, refusal_error};
use crate::cluster::notice::PeerNotice;
use crate::cluster::operations::held_back_node;
use crate::cluster::{Cluster, STORE_WRITE_TIMEOUT, member_name};
use crate::database::LocalDatabase;
use crate::database::access_rules::validate_rule_change;
use crate::database::cluster_settings::{
    ClusterSettingsSync, LOWERING_COST_NOTE, join_with_and, rejected_setting_message,
};
use crate::database::parts::DatabaseParts;
use crate::database::roles_record::RolesRecord;
use crate::database::user_slots::UserSlotSync;
use crate::links::LinkParts;
use crate::links::pool::{self, ConnectionPool};

const SQL_TIMEOUT: Duration = Duration::from_secs(5);

fn validation_unavailable_error(error: &PgError) -> ApiError {
    let text = format!(
        "This node's PostgreSQL could not check the change: {}. Nothing was changed. Try again on another node with a database",
        format_error_chain(error)
    );
    ApiError::new(ErrorCode::Unavailable, text)
}

/// Refuses an access rule that is meant for a rotated role, and would not apply to the logins that its clients use.
fn refuse_rule_that_misses_logins(record: &RolesRecord, rule: &str) -> Result<(), ApiError> {
    let rule = rule.replace('"', "").replace(", ", ",");
    let field = |at: usize| rule.split_whitespace().nth(at).unwrap_or_default().split(',').collect::<Vec<_>>();
    let Some(role) = record.rotated().into_keys().find(|role| rule_misses_logins(role, &field(1), &field(2))) else {
        return Ok(());
    };
    Err(refusal_error(format!(
        "The clients of {role} log in under other names, to which this rule would not apply. Nothing was changed. Name \
         the database, and all three users: {role},{}",
        login_names(&role).join(",")
    )))
}

fn node_names<'a>(state: &ReplicatedState, nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<String> {
    nodes.into_iter().map(|node| member_name(*node, state)).collect()
}

/// Returns the names of the data nodes that sent no settings report, although their PostgreSQL should run.
pub(super) fn nodes_without_report(state: &ReplicatedState, reports: &BTreeMap<NodeId, SharedReport>) -> Vec<String> {
    let held_back = held_back_node(state);
    let data = state.members.values().filter(|member| member.capabilities().holds_data && Some(member.id) != held_back);
    data.filter(|member| !reports.contains_key(&member.id)).map(|member| member.name.to_string()).collect()
}

/// Describes each setting that a node refuses. Each description begins with a line break.
pub(super) fn describe_refusals(state: &ReplicatedState, reports: &BTreeMap<NodeId, SharedReport>) -> String {
    let mut text = String::new();
    for (node, report) in reports {
        for (name, why) in &report.refused {
            text += &format!("\n{}", rejected_setting_message(&member_name(*node, state), name, why));
        }
    }
    text
}

fn build_postgres_info(
    state: &ReplicatedState,
    reports: &BTreeMap<NodeId, SharedReport>,
    outcome: Option<(bool, String)>,
) -> PostgresConfigInfo {
    let (changed, message) = outcome.unzip();
    PostgresConfigInfo {
        message,
        changed,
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
            let pending = on(&|report| report.awaits_restart(name));
            told.push(match pending.as_slice() {
                [] => format!("{name} has its default again"),
                pending => {
                    format!("{name} has its default again on {} after `hasup postgres restart`", join_with_and(pending))
                }
            });
            continue;
        };
        let what = format!("{name} = {value}");
        let is_pending = |report: &SharedReport| report.awaits_restart(name);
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
                told.push(format!(
                    "{what}: refused by PostgreSQL on {node}, which keeps its last working value and tries again by itself: \
                     {why}"
                ));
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

/// Changes the cluster's PostgreSQL settings and `pg_hba.conf` rules.
pub(crate) struct PostgresAdmin {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    cluster_settings: Arc<ClusterSettingsSync>,
    user_slots: Arc<UserSlotSync>,
    pool: Arc<ConnectionPool>,
}

impl PostgresAdmin {
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &DatabaseParts, links: &LinkParts) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            cluster_settings: Arc::clone(&database.cluster_settings),
            user_slots: Arc::clone(&database.user_slots),
            pool: Arc::clone(&links.pool),
        }
    }

    /// Changes PostgreSQL settings on all nodes. A setting without a value is reset.
    pub(super) async fn set_postgres_settings(&self, changes: &BTreeMap<String, Option<String>>) -> ApiResult {
        let set = |shared: &ClusterPostgresConfig| shared.with_settings(changes);
        let state = self.cluster.store.read().await?;
        let wanted = set(&state.postgres)?;
        self.check_wal_level_change(&state, &wanted).await?;
        let raised = changes.iter().find_map(|(name, value)| value.as_ref().and(RaisableLimit::named(name)));
        if let Some(limit) = raised.filter(|_| !releases::all_members_support(&state, Gate::RaisedReplicationLimits)) {
            return Err(refusal_error(format!(
                "Not all nodes run a version of hasup that can raise {}. Nothing was changed. Upgrade hasup on all nodes first",
                limit.name
            )));
        }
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
        let (mut changed, index) = self.update_shared_postgres_config(set).await?;
        let mut reports = self.cluster_settings.collect_settings_reports(index).await;
        if !changed && reports.values().any(|report| names.iter().any(|name| report.refused.contains_key(name))) {
            // The operator may have removed the cause. Writing the configuration makes every node try again at once.
            let rewrite = |state: &ReplicatedState| {
                let (expected, shared) = (state.postgres.index, set(&state.postgres)?);
                Ok::<_, ApiError>((Command::SetSharedPostgres { expected, shared }, None, ()))
            };
            self.cluster.store.read_modify_write(rewrite, STORE_WRITE_TIMEOUT).await?;
            let index = self.cluster.store.read().await?.postgres.index;
            (changed, reports) = (true, self.cluster_settings.collect_settings_reports(index).await);
        }
        let state = self.cluster.store.state();
        let mut outcome = describe_settings_outcome(&state, &reports, &names);
        outcome.extend(pool::requests::advise_on_settings(&self.pool, &names).filter(|_| changed));
        Ok(ApiResponse::Postgres(build_postgres_info(&state, &reports, Some((changed, outcome)))))
    }

    /// Rejects a change of `wal_level` if a node's release does not support it, or if logical slots exist, with which
    /// PostgreSQL before version 19 would not start at a lower level.
    async fn check_wal_level_change(
        &self,
        state: &ReplicatedState,
        wanted: &ClusterPostgresConfig,
    ) -> Result<(), ApiError> {
        if wanted.is_logical() == state.postgres.is_logical() {
            return Ok(());
        }
        if !releases::all_members_support(state, Gate::WalLevel) {
            return Err(refusal_error(
                "Not all nodes run a version of hasup that can change wal_level. Nothing was changed. Upgrade hasup on all nodes first",
            ));
        }
        let postgres = &self.database.postgres;
        let is_logical = wanted.is_logical().unwrap_or_else(|| logical_sync::defaults_to_logical_wal_level(postgres));
        if is_logical || logical_sync::decodes_on_demand(postgres) {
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
        refuse_rule_that_misses_logins(&RolesRecord::of(&*self.cluster.store.read().await?)?, row)?;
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
        let current = self.cluster.store.read().await?.postgres.clone();
        let wanted = change(&current)?;
        match validate_rule_change(&self.database.postgres, &current.access, &wanted.access).await {
            Ok(()) => {}
            Err(PgError::Refused(why)) => {
                let text = format!("PostgreSQL refuses the access rule. Nothing was changed. {why}");
                return Err(ApiError::new(ErrorCode::BadRequest, text));
            }
            Err(error) => return Err(validation_unavailable_error(&error)),
        }
        pool::requests::refuse_unenforceable(&self.cluster.store.state(), &wanted.access)?;
        self.refuse_lockout(&wanted.access).await?;
        let (changed, index) = self.update_shared_postgres_config(change).await?;
        let reports = self.cluster_settings.collect_settings_reports(index).await;
        let state = self.cluster.store.state();
        let refused = |report: &SharedReport| report.refused.get(HBA_RULES_KEY).cloned();
        let taken = reports.iter().filter(|(_, report)| refused(report).is_none()).map(|(node, _)| node);
        let mut told = match nodes_without_report(&state, &reports).as_slice() {
            [] => format!("The access rules are in effect on {}", join_with_and(node_names(&state, taken))),
            absent => {
                format!("The access rules are changed. {} will take them later: no answer yet", join_with_and(absent))
            }
        };
        for (node, report) in &reports {
            if let Some(why) = refused(report) {
                told += &format!("\n{}", rejected_setting_message(&member_name(*node, &state), HBA_RULES_KEY, &why));
            }
        }
        told.extend(pool::requests::advise_on_rejections(&state, &state.postgres.access));
        let late = pool::requests::apply_access_rules(&self.pool).await;
        if !late.is_empty() {
            told += &format!(
                "\nThe pool on {} may still use the former rules. See `hasup pool status`",
                join_with_and(&late)
            );
        }
        Ok(ApiResponse::Postgres(build_postgres_info(&state, &reports, Some((changed, told)))))
    }

    /// Refuses `rules` if the PostgreSQL of another running node does, as that node would have to reject all clients.
    async fn refuse_lockout(&self, rules: &[String]) -> Result<(), ApiError> {
        let (cluster, state) = (&self.cluster, self.cluster.store.state());
        let json = serde_json::to_vec(&PeerNotice::ProposedAccessRules(rules.to_vec()))
            .expect("strings are representable as JSON");
        let active = state.assignment.as_ref().map(|record| record.value.node);
        let mut calls = Vec::new();
        for member in state.members.values() {
            let node = member.id;
            // Earlier releases cannot be asked.
            let may_lock_out = member.capabilities().holds_database && member.supports(Gate::AccessRuleCheck);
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

    /// Applies `change` to the cluster-wide PostgreSQL configuration in the store. Returns whether that had an
    /// effect, and the Raft log index of the configuration.
    async fn update_shared_postgres_config(
        &self,
        change: impl Fn(&ClusterPostgresConfig) -> Result<ClusterPostgresConfig, ClusterPostgresConfigError>,
    ) -> Result<(bool, u64), ApiError> {
        let command = |state: &ReplicatedState| {
            if !releases::all_members_support(state, Gate::ClusterPostgresSettings) {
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
        let (changed, ()) = self.cluster.write_if_changed(command).await?;
        // The state that this node has applied by now includes the change.
        Ok((changed, self.cluster.store.read().await?.postgres.index))
    }

    /// Returns the cluster-wide PostgreSQL configuration and its state on each node.
    pub(super) async fn list_postgres_config(&self) -> ApiResult {
        let state = self.cluster.store.read().await?;
        let reports = if releases::all_members_support(&state, Gate::ClusterPostgresSettings) {
            self.cluster_settings.collect_settings_reports(state.postgres.index).await
        } else {
            BTreeMap::new()
        };
        Ok(ApiResponse::Postgres(build_postgres_info(&self.cluster.store.state(), &reports, None)))
    }
}
