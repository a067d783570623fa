//! The admin group: dispatches API requests, which arrive through the [`NodeHandle`](hasup_api::handle::NodeHandle), and the peer
//! requests that the cluster group does not handle itself. Its submodules hold the handlers.

mod ca;
mod cancel;
mod database_view;
mod delay;
pub(crate) mod major_upgrade;
pub(super) mod mode;
mod pause;
pub(crate) mod peer_requests;
pub(crate) mod planned_switchover;
pub(crate) mod postgres;
mod postgres_tls;
mod rebuild;
mod replica;
pub(crate) mod restart;
mod salvage;
pub(crate) mod secret_rotation;
mod site;
mod terminated;
pub(crate) mod updates;
pub(super) mod zone;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hasup_api::credentials::{AclInfo, AgentInfo, AgentsInfo, CaBundle, JoinTokenInfo};
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::handle::QueuedApiRequest;
use hasup_api::history::EventInfo;
use hasup_api::postgres::DsnChoice;
use hasup_api::request::NodeRequest;
use hasup_api::response::{ActionResponse, ApiResponse, OptionsChange};
use hasup_base::config::Secret;
use hasup_base::sys::tasks::Tasks;
use hasup_consul::{AclMode, Consul};
use hasup_ha::options;
use hasup_ha::record::{Durability, EventKind, MinorityPolicy};
use hasup_net::peer::join::JoinTokenText;
use hasup_services::RootClient;
use hasup_store::UnconfirmedRead;
use hasup_store::tables::releases;
use hasup_store::tables::{Command, ReplicatedState};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use self::ca::import_ca;
use self::mode::change_node_mode;
use self::pause::{pause_cluster, resume_automatic_failover};
use self::planned_switchover::SwitchoverScheduler;
use self::postgres::PostgresAdmin;
use self::postgres_tls::TlsAdmin;
use self::rebuild::request_standby_rebuild;
use self::restart::RollingRestarter;
use self::salvage::{delete_salvage_entry, list_cluster_salvage, read_salvaged_rows};
use self::terminated::{find_terminated_members, remove_terminated_members};
use self::updates::UpdateCoordinator;
use super::backup::{self, BackupParts};
use super::cluster::ca::{create_join_token, decrypt_cluster_ca};
use super::cluster::errors::{ApiResult, refusal_error};
use super::cluster::lost_raft_log::evict_member_with_lost_raft_log;
use super::cluster::major_upgrade::require_not_held_back;
use super::cluster::removal::{RemovalCause, remove_member};
use super::cluster::replacement::mark_member_for_replacement;
use super::cluster::{Cluster, STORE_WRITE_TIMEOUT, member_name};
use super::database::LocalDatabase;
use super::database::damage::check::query_checks;
use super::database::parts::DatabaseParts;
use super::database::password::AppPasswordSync;
use super::links::LinkParts;
use super::links::declared::DeclaredTomlComparer;
use super::links::declared_health::{DeclaredItemHealthMonitor, SwitchoverRequirement};
use super::links::dsn::{build_dsn, choose_client, probe_active_virtual_address};
use super::links::files::MirrorProcessLink;
use super::links::pool::{self, ConnectionPool};
use super::links::relay::LocalRelayPorts;
use super::links::removal_guard::RemovalGuard;
use super::links::roles::RoleService;
use super::links::servers::ServerGroup;
use super::links::service_stop::append_service_kills;
use super::links::switchover::SwitchoverCoordinator;
use super::notify;
use super::recovery::RecoveryParts;
use super::recovery::auto_rejoin::AutoRejoinBlocker;
use super::recovery::epoch::respond_to_epoch_notice;
use super::recovery::overrule::EpochOverruler;
use super::recovery::rejoin::{FormerDatabaseAction, rejoin_recovered_cluster};
use super::recovery::single_node::{preview_recovery, request_single_node_recovery};
use super::recovery::store_repair::{self, StoreRepair};
use super::status::why::{explain_active_role, merge_node_logs};
use crate::cluster::ca_rotation::rotate_ca;
use crate::cluster::site::require_unpaired;
use crate::cluster::zones::{require_two_zones, wait_until_commits_span_zones};

/// The maximum time for which the response to an API request is held back until the node's status shows the change.
const STATUS_UPDATE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of API requests handled concurrently. A switchover may wait for over a minute and must not block
/// a shutdown.
const MAX_CONCURRENT_REQUESTS: usize = 1024;

/// Fails unless a join token with this id exists. Revoking a mistyped id must not succeed, as the intended token would
/// stay valid.
fn require_join_token(state: &ReplicatedState, id: &str) -> Result<(), ApiError> {
    if state.tokens.contains_key(id) {
        return Ok(());
    }
    let ids: Vec<&str> = state.tokens.keys().map(AsRef::as_ref).collect();
    let known = if ids.is_empty() { "none".to_owned() } else { ids.join(", ") };
    let text = format!(
        "There is no join token {id}. Nothing was revoked. Valid ids, as in `hasup token list`: {known}. The id is the \
         part of a token between the first two hyphens"
    );
    // A whole token in place of its id may still be valid.
    Err(ApiError::new(ErrorCode::NotFound, text).with_already_holds(JoinTokenText::is_id(id)))
}

/// Returns whether `request` concerns PostgreSQL.
fn needs_database(request: &NodeRequest) -> bool {
    matches!(
        request,
        NodeRequest::Dsn
            | NodeRequest::DsnFor(_)
            | NodeRequest::Roles(_)
            | NodeRequest::PasswordSet { .. }
            | NodeRequest::NodesRebuild { .. }
            | NodeRequest::PageCheckStart { .. }
            | NodeRequest::PageCheckStatus { .. }
            | NodeRequest::Activity { .. }
            | NodeRequest::LogsWithPostgres { .. }
            | NodeRequest::PostgresList
            | NodeRequest::PostgresSet { .. }
            | NodeRequest::PostgresRestart { .. }
            | NodeRequest::MajorUpgrade(_)
            | NodeRequest::PostgresTlsShow
            | NodeRequest::PostgresTlsSet(_)
            | NodeRequest::AccessAdd { .. }
            | NodeRequest::AccessRemove { .. }
    )
}

/// Returns whether `request` moves a role or a member. Such a request is checked against the local replica and the
/// peers' heartbeats, so the advice in its refusal assumes a quorum.
fn changes_roles_or_members(request: &NodeRequest) -> bool {
    matches!(
        request,
        NodeRequest::Switchover { .. }
            | NodeRequest::SwitchoverPlan { .. }
            | NodeRequest::Promote { force: false, .. }
            | NodeRequest::ModeSet { .. }
            | NodeRequest::NodesRemove { .. }
            | NodeRequest::NodesRebuild { .. }
            | NodeRequest::NodesReplace { .. }
            | NodeRequest::Leave
    )
}

/// Returns whether `request` may move the active role, and so stop its services.
fn may_switch_over(request: &NodeRequest) -> bool {
    matches!(
        request,
        NodeRequest::Switchover { .. }
            | NodeRequest::Promote { .. }
            | NodeRequest::ModeSet { .. }
            | NodeRequest::PostgresRestart { .. }
    )
}

/// Passes each API request to the part of the node that handles it.
pub(crate) struct ApiRequestDispatcher {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    app_password: Arc<AppPasswordSync>,
    consul: Consul,
    root: RootClient,
    local_ports: Arc<LocalRelayPorts>,
    declared_health: Arc<DeclaredItemHealthMonitor>,
    declarations: Arc<DeclaredTomlComparer>,
    mirror: Arc<MirrorProcessLink>,
    removal_guard: Arc<RemovalGuard>,
    switchovers: Arc<SwitchoverCoordinator>,
    backup: Arc<BackupParts>,
    pool: Arc<ConnectionPool>,
    roles: Arc<RoleService>,
    store_repair: Arc<StoreRepair>,
    overruler: EpochOverruler,
    auto_rejoin_blocker: Arc<AutoRejoinBlocker>,
    planner: Arc<SwitchoverScheduler>,
    postgres_admin: PostgresAdmin,
    tls_admin: TlsAdmin,
    restarter: Arc<RollingRestarter>,
    updates: Arc<UpdateCoordinator>,
}

impl ApiRequestDispatcher {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &DatabaseParts,
        links: &LinkParts,
        backup: &Arc<BackupParts>,
        recovery: &RecoveryParts,
        planner: &Arc<SwitchoverScheduler>,
        (restarter, updates): (&Arc<RollingRestarter>, &Arc<UpdateCoordinator>),
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            app_password: Arc::clone(&database.app_password),
            consul: links.consul.clone(),
            root: links.root.clone(),
            local_ports: Arc::clone(&links.local_ports),
            declared_health: Arc::clone(&links.declared_health),
            declarations: Arc::clone(&links.declarations),
            mirror: Arc::clone(&links.mirror),
            removal_guard: Arc::clone(&links.removal_guard),
            switchovers: Arc::clone(&links.switchovers),
            backup: Arc::clone(backup),
            pool: Arc::clone(&links.pool),
            roles: Arc::clone(&links.roles),
            store_repair: Arc::clone(&recovery.store_repair),
            overruler: recovery.overruler.clone(),
            auto_rejoin_blocker: Arc::clone(&recovery.auto_rejoin_blocker),
            planner: Arc::clone(planner),
            postgres_admin: PostgresAdmin::new(cluster, database, links),
            tls_admin: TlsAdmin::new(cluster, database, links),
            restarter: Arc::clone(restarter),
            updates: Arc::clone(updates),
        }
    }

    /// Starts the tasks that carry out the steps of the operations which this group's handlers order.
    pub(crate) fn spawn_operation_tasks(&self, tasks: &Tasks) {
        let cluster = || Arc::clone(&self.cluster);
        tasks.spawn("rolling restart", Arc::clone(&self.restarter).follow_record());
        tasks.spawn("secret rotation", secret_rotation::follow_record(cluster(), Arc::clone(&self.app_password)));
        tasks.spawn("lost secret rotation", secret_rotation::repeat_lost_rotation(cluster()));
        tasks.spawn("planned switchover", Arc::clone(&self.planner).poll_slot_copies());
        tasks.spawn("update lock", Arc::clone(&self.updates).release_lock_when_healthy());
    }

    /// Handles queued API requests until the last handle is dropped. Each runs in its own task, so that a switchover
    /// blocks no other request.
    pub(crate) async fn serve_api_requests(self: Arc<Self>, mut orders: mpsc::Receiver<QueuedApiRequest>) {
        let mut running = JoinSet::new();
        loop {
            tokio::select! {
                order = orders.recv(), if running.len() < MAX_CONCURRENT_REQUESTS => {
                    let Some(QueuedApiRequest { request, mut reply }) = order else { return };
                    let dispatcher = Arc::clone(&self);
                    running.spawn(async move {
                        let limit = Instant::now() + request.response_timeout();
                        tokio::select! {
                            // The client is gone. A read stops here, but a write that was already sent still proceeds.
                            () = reply.closed() => {}
                            answer = dispatcher.handle_request_and_await_status(request, limit) => {
                                let _ = reply.send(answer);
                            }
                        }
                    });
                }
                Some(ended) = running.join_next() => {
                    if let Err(error) = ended && error.is_panic() {
                        std::panic::resume_unwind(error.into_panic());
                    }
                }
            }
        }
    }

    /// Returns whether this node is a member, and its status names a missing quorum as the cause of blocked writes.
    fn lacks_quorum(&self) -> bool {
        let reason = self.cluster.role.writes_blocked.lock().as_ref().map(|blocked| blocked.reason);
        reason.is_some_and(|reason| reason.is_isolated() && !reason.is_outside_cluster())
    }

    fn no_quorum_advice(&self) -> String {
        let name = self.cluster.local_node.name.as_str();
        let why = self.cluster.membership.own_removal_message(name, &self.cluster.store.state());
        why.unwrap_or_else(|| format!("{name} has no quorum. `hasup status` says what to do"))
    }

    fn no_quorum_error(&self) -> ApiError {
        ApiError::new(ErrorCode::NoMajority, format!("Nothing was done. {}", self.no_quorum_advice()))
    }

    /// Names the missing quorum in the error of a change, and keeps its code. `replaces_refusal` says whether a
    /// refusal's own advice cannot work without a quorum.
    fn explain_missing_quorum(&self, error: ApiError, replaces_refusal: bool) -> ApiError {
        let message = match error.code {
            ErrorCode::Refused if replaces_refusal => self.no_quorum_error().message,
            ErrorCode::Unknown | ErrorCode::Unavailable => format!("{}. {}", error.message, self.no_quorum_advice()),
            _ => return error,
        };
        ApiError { message, ..error }
    }

    /// Handles an API request. For a change that this node's status shows, delays the response until the status
    /// reflects it.
    async fn handle_request_and_await_status(&self, request: NodeRequest, limit: Instant) -> ApiResult {
        let is_shown = !request.is_read_only()
            && !matches!(
                request,
                NodeRequest::Shutdown { .. }
                    | NodeRequest::Recover { .. }
                    | NodeRequest::Rejoin { .. }
                    | NodeRequest::RepairStore { .. }
            );
        let late = || {
            let message =
                "The request did not finish in time. It may or may not have been carried out. Look at `hasup status`";
            ApiError::new(ErrorCode::Unknown, message)
        };
        // If the quorum is lost only during the request, a refusal may describe steps that were taken.
        let replaces_refusal = changes_roles_or_members(&request) && self.lacks_quorum();
        let stops_services = may_switch_over(&request);
        let last_event = self.cluster.store.state().events.iter().next_back().map_or(0, |stored| stored.id.index);
        let answer = timeout_at(limit, self.dispatch_api_request(request)).await.unwrap_or_else(|_| Err(late()));
        // That error advises a flag which only the commands for keys have.
        let answer =
            answer.map_err(|error| if error == UnconfirmedRead.into() { self.no_quorum_error() } else { error });
        let mut answer = match answer {
            Err(error) if is_shown && self.lacks_quorum() => Err(self.explain_missing_quorum(error, replaces_refusal)),
            answer => answer,
        };
        if is_shown && answer.is_ok() {
            // The request has succeeded even if the status is not updated in time.
            let _late = timeout(STATUS_UPDATE_TIMEOUT, self.wait_for_status_update()).await;
        }
        if stops_services
            && let Ok(ApiResponse::Done(ActionResponse { message, .. })) | Err(ApiError { message, .. }) = &mut answer
        {
            append_service_kills(message, &self.cluster.store.state(), last_event);
        }
        answer
    }

    /// Waits until this node has applied everything that the Raft leader has, and has published its status.
    async fn wait_for_status_update(&self) {
        if self.cluster.store.read().await.is_err() {
            return;
        }
        let mut rounds = self.cluster.signals.rounds.subscribe();
        // The current round may have started before the change was applied.
        for _ in 0..2 {
            self.cluster.signals.wake_control_loop.notify_one();
            if rounds.changed().await.is_err() {
                return;
            }
        }
    }

    async fn dispatch_api_request(&self, request: NodeRequest) -> ApiResult {
        if !self.cluster.local_node.has_database && needs_database(&request) {
            return Err(refusal_error(
                "This cluster was started with --no-postgres and has no database. Nothing was done",
            ));
        }
        if matches!(
            request,
            NodeRequest::NodesRemove { .. }
                | NodeRequest::NodesSet { replica: Some(true), .. }
                | NodeRequest::NodesReplace { .. }
                | NodeRequest::TerminatedRemove { .. }
                | NodeRequest::Leave
        ) {
            self.removal_guard.require_finished_takeover().await?;
        }
        if matches!(request, NodeRequest::PostgresSet { .. } | NodeRequest::AccessAdd { .. }) {
            let consequence = "only the other data nodes can check and make this change";
            require_not_held_back(&self.cluster.store.state(), self.cluster.local_node.me, consequence)?;
        }

        site::require_allowed(&self.cluster.store.state(), &request)?;

        match request {
            NodeRequest::Site(request) => site::handle(&self.cluster, &self.backup, request).await,
            NodeRequest::Switchover { to, force } => {
                self.switchovers
                    .perform_switchover(
                        to,
                        if force { SwitchoverRequirement::Nothing } else { SwitchoverRequirement::All },
                    )
                    .await
            }
            NodeRequest::SwitchoverPlan { to, at } => self.planner.schedule_switchover(to, at).await,
            NodeRequest::SwitchoverCancel => self.planner.cancel_switchover().await,
            NodeRequest::Promote { node, force } => self.handle_promote_request(node, force).await,
            NodeRequest::Pause { lasts } => pause_cluster(&self.cluster, lasts).await,
            NodeRequest::Resume => resume_automatic_failover(&self.cluster).await,
            NodeRequest::NodesSet { name, priority, nofailover, zone, replica } => {
                self.change_node(&name, priority, nofailover, zone.as_deref(), replica).await
            }
            NodeRequest::ModeSet { mode } => change_node_mode(&self.cluster, &self.switchovers, mode).await,
            NodeRequest::NodesRemove { name } => remove_member(&self.cluster, &name, RemovalCause::Operator).await,
            NodeRequest::NodesRebuild { name, from } => {
                request_standby_rebuild(&self.cluster, &self.database, &name, from.as_deref()).await
            }
            NodeRequest::PageCheckStart { node } => {
                query_checks(&self.cluster, &self.database, node.as_deref(), true).await
            }
            NodeRequest::PageCheckStatus { node } => {
                query_checks(&self.cluster, &self.database, node.as_deref(), false).await
            }
            NodeRequest::NodesReplace { name } => mark_member_for_replacement(&self.cluster, &name).await,
            NodeRequest::Replay(body) => delay::give_order(&self.cluster, &self.database, &body.node, body.order).await,
            NodeRequest::NodesCancel { name } => cancel::cancel_member_change(&self.cluster, &name).await,
            NodeRequest::NodesMoved { addresses } => {
                let (changed, message) = self.cluster.network.hints.set(&addresses).await?;
                Ok(ActionResponse::outcome(changed, message))
            }
            NodeRequest::LogLost { name } => evict_member_with_lost_raft_log(&self.cluster, &name).await,
            NodeRequest::RepairStore { from } => self.store_repair.repair_store_from(&from).await,
            NodeRequest::TerminatedList { silent_for } => {
                Ok(ApiResponse::Terminated(find_terminated_members(&self.cluster, silent_for)?))
            }
            NodeRequest::TerminatedRemove { silent_for, only } => {
                remove_terminated_members(&self.cluster, silent_for, &only).await
            }
            NodeRequest::Leave => {
                let name = self.cluster.local_node.name.to_string();
                remove_member(&self.cluster, &name, RemovalCause::Operator).await
            }
            NodeRequest::OptionsList => {
                Ok(ApiResponse::Options(self.list_options(&self.cluster.store.state().options)))
            }
            NodeRequest::OptionsSet { changes, reports_change } => {
                let change = self.set_cluster_options(&changes).await?;
                Ok(if reports_change {
                    ApiResponse::OptionsChanged(change)
                } else {
                    ApiResponse::Options(change.options)
                })
            }
            NodeRequest::PostgresList => self.postgres_admin.list_postgres_config().await,
            NodeRequest::PostgresSet { changes } => self.postgres_admin.set_postgres_settings(&changes).await,
            NodeRequest::AccessAdd { row, at } => self.postgres_admin.add_hba_rule(&row, at).await,
            NodeRequest::AccessRemove { row } => self.postgres_admin.remove_hba_rule(&row).await,
            NodeRequest::PostgresTlsShow => self.tls_admin.show().await,
            NodeRequest::PostgresTlsSet(body) => self.tls_admin.set(body).await,
            NodeRequest::PostgresRestart { cancel: true, .. } => self.restarter.cancel().await,
            NodeRequest::PostgresRestart { all, cancel: false } => self.restarter.order(all).await,
            NodeRequest::MajorUpgrade(request) => major_upgrade::handle(&self.cluster, &self.database, request).await,
            NodeRequest::TokenCreate { ttl } => create_join_token(&self.cluster, ttl).await,
            NodeRequest::TokenList => {
                let state = self.cluster.store.state();
                let info = |token: &hasup_ha::record::JoinToken| JoinTokenInfo {
                    id: token.id.clone(),
                    expires_at: token.expires_at,
                };
                Ok(ApiResponse::Tokens(state.tokens.values().map(|token| info(token)).collect()))
            }
            NodeRequest::TokenRevoke { id } => {
                let state = self.cluster.store.read().await?;
                require_join_token(&state, &id)?;
                self.cluster.store.write(Command::RevokeToken { id: id.clone() }, None, STORE_WRITE_TIMEOUT).await?;
                Ok(ActionResponse::response(format!("Join token {id} was revoked")))
            }
            NodeRequest::Agents { enabled } => self.configure_client_agents(enabled).await,
            NodeRequest::Acl { mode, makes_token } => self.configure_consul_acl(mode, makes_token).await,
            NodeRequest::Why { at } => explain_active_role(&self.cluster, at).await,
            NodeRequest::Logs { since } => Ok(ApiResponse::Logs(merge_node_logs(&self.cluster, since).await)),
            NodeRequest::LogsWithPostgres { since } => {
                database_view::merge_logs_with_postgres(&self.cluster, &self.database, since).await
            }
            NodeRequest::Activity { node, with_texts } => {
                database_view::report_activity(&self.cluster, &self.database, node.as_deref(), with_texts).await
            }
            NodeRequest::Salvage => list_cluster_salvage(&self.cluster, &self.database, &self.root, &self.mirror).await,
            NodeRequest::SalvageRows { id } if store_repair::parse_salvaged_store_timestamp(&id).is_some() => {
                self.store_repair.refuse_rows_of_salvaged_store(&id)
            }
            NodeRequest::SalvageDrop { id } if store_repair::parse_salvaged_store_timestamp(&id).is_some() => {
                self.store_repair.drop_salvaged_store(&id).await
            }
            NodeRequest::SalvageRows { id } => read_salvaged_rows(&self.cluster, &self.database, id).await,
            NodeRequest::SalvageDrop { id } => delete_salvage_entry(&self.cluster, &self.database, id).await,
            NodeRequest::History { limit } => Ok(ApiResponse::History(self.list_history_events(limit))),
            NodeRequest::CaExport => {
                let authority = decrypt_cluster_ca(&self.cluster)?;
                Ok(ApiResponse::Ca(CaBundle { bundle: Secret::new(authority.export().to_string()) }))
            }
            NodeRequest::CaImport { bundle } => import_ca(&self.cluster, &bundle).await,
            NodeRequest::CaRotate { overlap } => rotate_ca(&self.cluster, overlap).await,
            NodeRequest::SecretRotate { overlap } => secret_rotation::order(&self.cluster, overlap).await,
            NodeRequest::Dsn => self.describe_connection(&DsnChoice::default()).await,
            NodeRequest::DsnFor(choice) => self.describe_connection(&choice).await,
            NodeRequest::Roles(request) => self.roles.handle(request).await,
            NodeRequest::Declared { from } => self.declarations.fetch_declarations(from.as_deref()).await,
            NodeRequest::Files => self.mirror.list_mirrored_directories().await,
            NodeRequest::FilesWait { path, within } => self.mirror.wait_for_file_replication(path, within).await,
            NodeRequest::PasswordSet { password } => self.roles.set_application_password(password).await,
            NodeRequest::RecoveryPreview { force } => Ok(ApiResponse::Recovery(
                preview_recovery(&self.cluster, &self.database, &self.auto_rejoin_blocker, force).await?,
            )),
            NodeRequest::Recover { off, force } => {
                request_single_node_recovery(&self.cluster, &self.database, &self.auto_rejoin_blocker, &off, force)
                    .await
            }
            NodeRequest::ConsulRetire => {
                ServerGroup::new(&self.cluster, &self.switchovers, &self.consul).retire().await
            }
            NodeRequest::RecoverAcknowledge => {
                // An outdated replica may not know of the recovery.
                self.cluster.store.read().await?;
                Ok(match self.overruler.confirm_overruled_machines_off().await?.as_slice() {
                    [] => {
                        ActionResponse::unchanged("No overruled recovery waits for a confirmation. Nothing was changed")
                    }
                    machines => ActionResponse::response(format!("Recorded as switched off: {}", machines.join(", "))),
                })
            }
            NodeRequest::Rejoin { drops_data } => {
                rejoin_recovered_cluster(
                    &self.cluster,
                    &self.database,
                    &self.auto_rejoin_blocker,
                    if drops_data { FormerDatabaseAction::Delete } else { FormerDatabaseAction::Salvage },
                    |_| true,
                )
                .await
            }
            NodeRequest::Updates(request) => self.updates.handle(request).await,
            NodeRequest::ExchangeEpoch { word } => {
                Ok(ApiResponse::Life(respond_to_epoch_notice(&self.cluster, word.as_ref())))
            }
            NodeRequest::Pool(request) => pool::requests::handle(&self.pool, request).await,
            NodeRequest::Backup(request) => backup::requests::handle(&self.backup, request).await,
            NodeRequest::Notify(request) => notify::requests::handle(&self.cluster, request).await,
            NodeRequest::Shutdown { handover } => {
                self.cluster.role.shutdown.send_replace(Some(handover));
                Ok(ActionResponse::response("The node is stopping"))
            }
        }
    }

    async fn describe_connection(&self, choice: &DsnChoice) -> ApiResult {
        let client = choose_client(&self.cluster, &self.database, &self.app_password, choice).await?;
        // The address follows the active node, and no node's certificate names it.
        let address = if choice.read_only || choice.verify_full {
            None
        } else {
            probe_active_virtual_address(&self.cluster, &self.root, &self.declared_health).await
        };
        Ok(ApiResponse::Dsn(build_dsn(&self.cluster, &self.database, &self.local_ports, choice, client, address)))
    }

    async fn handle_promote_request(&self, node: String, force: bool) -> ApiResult {
        if force {
            return Err(refusal_error(
                "hasup has no forced promotion: it makes a node active by itself once a majority agrees and no \
                 acknowledged commit would be lost. Nothing was done. `hasup status` shows what the cluster waits for",
            ));
        }
        self.switchovers.perform_switchover(Some(node), SwitchoverRequirement::All).await
    }

    /// Changes the given marks of the node `name`. The changes that can be refused come first.
    async fn change_node(
        &self,
        name: &str,
        priority: Option<u32>,
        nofailover: Option<bool>,
        zone: Option<&str>,
        replica: Option<bool>,
    ) -> ApiResult {
        let mut outcomes = Vec::new();
        if let Some(zone) = zone {
            outcomes.push(zone::set_zone(&self.cluster, name, zone).await?);
        }
        if let Some(is_replica) = replica {
            outcomes.push(replica::set_replica(&self.cluster, name, is_replica).await?);
        }
        if priority.is_some() || nofailover.is_some() || outcomes.is_empty() {
            outcomes.push(mode::store_failover_preferences(&self.cluster, name, priority, nofailover).await?);
        }

        let (changes, messages): (Vec<bool>, Vec<String>) = outcomes.into_iter().unzip();
        Ok(ActionResponse::outcome(changes.contains(&true), messages.join(". ")))
    }

    async fn set_cluster_options(&self, changes: &BTreeMap<String, String>) -> Result<OptionsChange, ApiError> {
        if !self.cluster.local_node.has_database {
            options::require_options_without_database(changes)
                .map_err(|error| ApiError::new(ErrorCode::BadRequest, error.to_string()))?;
        }
        let command = |state: &ReplicatedState| {
            let changed = options::apply_option_changes(&state.options, changes)
                .map_err(|error| ApiError::new(ErrorCode::BadRequest, error.to_string()))?;
            if let Some(old) = releases::member_too_old_for_options(state, &changed) {
                let text = format!(
                    "{} runs hasup {}, which does not know all of these options. Nothing was changed. \
                     Upgrade all nodes first",
                    old.name, old.version
                );
                return Err(ApiError::new(ErrorCode::Refused, text));
            }
            if changed.minority.policy == MinorityPolicy::Active {
                require_unpaired(state, "The option minority=active")?;
            }
            if changed.durability == Durability::TwoZones && state.options.durability != Durability::TwoZones {
                require_two_zones(&self.cluster, state, &state.record()?.unwrap_or_default())?;
            }
            let differ = options::describe_option_changes(&state.options, &changed);
            let event = self.cluster.setting_change_event(
                EventKind::OptionsChanged,
                differ,
                "the cluster's options change".to_owned(),
            );
            let command = Command::set_options(Some(state.options.index), changed.clone());
            Ok::<_, ApiError>((command, event, changed))
        };
        let (changed, values) = self.cluster.write_if_changed(command).await?;
        if changes.contains_key("durability") && values.durability == Durability::TwoZones {
            wait_until_commits_span_zones(&self.cluster, changed).await?;
        }
        Ok(OptionsChange { changed, options: self.list_options(&values) })
    }

    fn list_options(&self, values: &hasup_ha::record::ClusterOptions) -> BTreeMap<String, String> {
        options::list_applicable_options(values, self.cluster.local_node.has_database)
    }

    fn list_history_events(&self, limit: u32) -> Vec<EventInfo> {
        let state = self.cluster.store.state();
        let skip = state.events.len().saturating_sub(limit as usize);
        let info = |stored: &hasup_store::tables::StoredEvent| EventInfo {
            id: stored.id.index,
            node: member_name(stored.event.by, &state),
            event: stored.event.clone(),
        };
        state.events.iter().skip(skip).map(|stored| info(stored)).collect()
    }

    /// Enables or disables Consul's client agents if `enabled` is given, and lists them.
    async fn configure_client_agents(&self, enabled: Option<bool>) -> ApiResult {
        let consul = &self.consul;
        if enabled.is_some() && consul.is_agent() {
            return Err(refusal_error(
                "Nothing was done: this cluster admits client agents by its `encrypt` setting".to_owned(),
            ));
        }
        if enabled.is_some() {
            let _reported_by_the_change = self.cluster.store.read().await;
        }
        let changed = enabled.map(|enabled| enabled != hasup_consul::client_agent_key(consul).is_some());
        let key = match enabled {
            Some(true) => Some(hasup_consul::enable_client_agents(consul).await.map_err(refusal_error)?),
            Some(false) => hasup_consul::disable_client_agents(consul).await.map(|()| None).map_err(refusal_error)?,
            None => None,
        };
        let agents = hasup_consul::list_client_agents(consul).into_iter().map(|agent| AgentInfo {
            name: agent.name,
            address: agent.address,
            status: agent.status.to_owned(),
            version: agent.version,
        });
        let enabled = consul.is_agent() || hasup_consul::client_agent_key(consul).is_some();
        Ok(ApiResponse::Agents(AgentsInfo { enabled, key, agents: agents.collect(), changed }))
    }

    /// Sets the Consul ACL mode if `mode` is given, and returns the mode in effect. Also returns a new management token
    /// if none existed or `makes_token` is set.
    async fn configure_consul_acl(&self, mode: Option<AclMode>, makes_token: bool) -> ApiResult {
        if mode.is_none() && !makes_token {
            let mode = self.consul.current_acl_mode();
            return Ok(ApiResponse::Acl(AclInfo { mode, management_token: None, changed: None }));
        }
        let _reported_by_the_change = self.cluster.store.read().await;
        let before = self.consul.current_acl_mode();
        let management_token = self.consul.set_acl_mode(mode, makes_token).await.map_err(refusal_error)?;
        let mode = self.consul.current_acl_mode();
        let changed = Some(mode != before || management_token.is_some());
        Ok(ApiResponse::Acl(AclInfo { mode, management_token, changed }))
    }
}
