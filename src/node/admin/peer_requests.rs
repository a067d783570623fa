//! The handlers for peer requests that concern the database, the links, recovery or the status.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hasup_api::response::ApiResponse;
use hasup_base::codec;
use hasup_base::sys::clock::boot_now;
use hasup_base::types::{NodeId, Timeline};
use hasup_consul::Consul;
use hasup_net::peer::frame::PAYLOAD_MAX;
use hasup_net::peer::join::{JoinRefusal, JoinRequest, declarations_hash};
use hasup_net::peer::{PeerRefusal, PeerRequest, PeerResponse};
use hasup_services::RootClient;
use hasup_store::tables::ReplicatedState;

use super::database_view::{query_local_activity, read_local_log};
use super::major_upgrade::report::query_local_version;
use super::restart::RollingRestarter;
use super::salvage::list_salvage_for_peer;
use super::site::service::SiteService;
use crate::backup::{self, BackupParts};
use crate::cluster::notice::PeerNotice;
use crate::cluster::peer_service::{PeerServiceExtension, peer_refusal_because};
use crate::cluster::{Cluster, member_name};
use crate::control::major_upgrade::check_roll_back;
use crate::database::LocalDatabase;
use crate::database::access_rules::predict_lockout;
use crate::database::cluster_settings::ClusterSettingsSync;
use crate::database::damage;
use crate::database::parts::DatabaseParts;
use crate::database::password::AppPasswordSync;
use crate::database::reachability::PostgresReachability;
use crate::database::tls::TlsSync;
use crate::database::user_slots::UserSlotSync;
use crate::links::LinkParts;
use crate::links::address_clients::AddressClients;
use crate::links::declared::DeclaredTomlComparer;
use crate::links::declared_health::DeclaredItemHealthMonitor;
use crate::links::files::MirrorProcessLink;
use crate::links::pool::{self, ConnectionPool};
use crate::links::removal_guard::RemovalGuard;
use crate::links::roles::{self, RoleService};
use crate::links::timers::read_local_timer_stamps;
use crate::notify;
use crate::recovery::auto_rejoin::check_cluster_has_excluded_nodes_data;
use crate::recovery::rejoin::grant_rejoin_token;
use crate::status::host_events::recent_log::read_recent_log_report;

/// Timeout for synchronizing user replication slots before a switchover.
const SLOT_SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// The free disk space that a joining node needs beyond the current database size, to catch up during its base backup.
const DISK_HEADROOM_BYTES: u64 = 256 << 20;

/// Passes the peer requests that the cluster group does not handle to the parts above it.
pub(crate) struct PeerDispatcher {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    cluster_settings: Arc<ClusterSettingsSync>,
    app_password: Arc<AppPasswordSync>,
    tls: Arc<TlsSync>,
    user_slots: Arc<UserSlotSync>,
    reachability: Arc<PostgresReachability>,
    consul: Consul,
    root: RootClient,
    declared_health: Arc<DeclaredItemHealthMonitor>,
    declarations: Arc<DeclaredTomlComparer>,
    mirror: Arc<MirrorProcessLink>,
    removal_guard: Arc<RemovalGuard>,
    address_clients: Arc<AddressClients>,
    backup: Arc<BackupParts>,
    pool: Arc<ConnectionPool>,
    roles: Arc<RoleService>,
    restarter: Arc<RollingRestarter>,
    site: SiteService,
}

impl PeerDispatcher {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &DatabaseParts,
        links: &LinkParts,
        backup: &Arc<BackupParts>,
        restarter: &Arc<RollingRestarter>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            cluster_settings: Arc::clone(&database.cluster_settings),
            app_password: Arc::clone(&database.app_password),
            tls: Arc::clone(&database.tls),
            user_slots: Arc::clone(&database.user_slots),
            reachability: Arc::clone(&database.reachability),
            consul: links.consul.clone(),
            root: links.root.clone(),
            declared_health: Arc::clone(&links.declared_health),
            declarations: Arc::clone(&links.declarations),
            mirror: Arc::clone(&links.mirror),
            removal_guard: Arc::clone(&links.removal_guard),
            address_clients: Arc::clone(&links.address_clients),
            backup: Arc::clone(backup),
            pool: Arc::clone(&links.pool),
            roles: Arc::clone(&links.roles),
            restarter: Arc::clone(restarter),
            site: SiteService::new(cluster, &database.local, &database.app_password, backup),
        }
    }

    async fn dispatch_upper_request(&self, from: NodeId, request: PeerRequest) -> Result<PeerResponse, PeerRefusal> {
        match request {
            PeerRequest::Backup(_) | PeerRequest::Files(_) | PeerRequest::Declared { with_text: true }
                if self.cluster.local_node.is_agent =>
            {
                Err(PeerRefusal::Unsupported)
            }
            PeerRequest::TimelineHistory { timeline } => self.timeline_history_response(timeline),
            PeerRequest::Checkpoint { generation } => {
                let current = self
                    .cluster
                    .store
                    .state()
                    .assignment
                    .as_ref()
                    .map(|record| record.value.generation)
                    .unwrap_or_default();
                if generation != current {
                    return Err(PeerRefusal::StaleGeneration { current });
                }
                // Before a switchover, also pick up slots that were created a moment ago.
                let slots = tokio::time::timeout(SLOT_SYNC_TIMEOUT, self.user_slots.sync_user_slots());
                let (made, _) = tokio::join!(self.database.checkpoint(), slots);
                made.map_err(peer_refusal_because)?;
                Ok(PeerResponse::Checkpointed)
            }
            PeerRequest::ReachPostgres => {
                let state = self.cluster.store.state();
                let member =
                    state.members.get(&from).ok_or_else(|| peer_refusal_because("the asking node is no member"))?;
                Ok(PeerResponse::ReachesPostgres(self.reachability.probe_postgres_port_of(member).await))
            }
            PeerRequest::Needs => {
                let needs =
                    self.database.requirements.query_base_backup_requirements().await.map_err(peer_refusal_because)?;
                Ok(PeerResponse::Needs(codec::encode(&needs)))
            }
            PeerRequest::ClusterSettings { index } => Ok(PeerResponse::ClusterSettings(
                self.cluster_settings.query_local_settings_report(index).await.map_err(peer_refusal_because)?,
            )),
            PeerRequest::RestartPostgres => {
                self.restarter.restart_local_postgres().await.map_err(peer_refusal_because)?;
                Ok(PeerResponse::PostgresRestarted)
            }
            PeerRequest::Consul(question) => Ok(PeerResponse::Consul(self.consul.handle_peer_request(&question).await)),
            PeerRequest::Files(question) => {
                let name = member_name(from, &self.cluster.store.state());
                Ok(PeerResponse::Files(
                    self.mirror
                        .forward_peer_request_to_mirror(&name, question, self.root.status())
                        .await
                        .map_err(peer_refusal_because)?,
                ))
            }
            PeerRequest::Declared { with_text } => {
                let text = self.declarations.read_local_declared_toml().await.map_err(peer_refusal_because)?;
                Ok(PeerResponse::Declared { hash: declarations_hash(text.as_bytes()), text: with_text.then_some(text) })
            }
            PeerRequest::TimerStamps => {
                let stamps = read_local_timer_stamps().await;
                Ok(PeerResponse::TimerStamps(stamps.map_err(|error| peer_refusal_because(error.to_string()))?))
            }
            PeerRequest::DeclaredThings => Ok(self.declared_health.report_for_peer()),
            PeerRequest::UserSlots { lacking } => {
                self.user_slots.record_slots_missing_on_standby(from, lacking);
                let slots = self.user_slots.inspect_and_report_user_slots().await.map_err(peer_refusal_because)?;
                Ok(PeerResponse::UserSlots(codec::encode(&slots)))
            }
            PeerRequest::LogicalSlots => {
                let slots = self.user_slots.list_synchronized_slots().await.map_err(peer_refusal_because)?;
                Ok(PeerResponse::UserSlots(codec::encode(&slots)))
            }
            PeerRequest::Return => {
                grant_rejoin_token(&self.cluster, &self.database, from, None).await.map_err(peer_refusal_because)
            }
            PeerRequest::SealedReturn { proof } => {
                grant_rejoin_token(&self.cluster, &self.database, from, Some(proof)).await.map_err(peer_refusal_because)
            }
            PeerRequest::HasAll(held) => {
                check_cluster_has_excluded_nodes_data(&self.cluster, &self.database, from, &held)
                    .await
                    .map_err(peer_refusal_because)
            }
            PeerRequest::LeftSlots => Ok(PeerResponse::LeftSlots(codec::encode(&self.user_slots.drained_slots()))),
            PeerRequest::Log { from_ms, until_ms, at_ms } => {
                Ok(PeerResponse::Log(read_recent_log_report(&self.cluster, from_ms, until_ms, at_ms).await))
            }
            PeerRequest::Salvage => {
                let found = list_salvage_for_peer(from, &self.cluster, &self.database, &self.root, &self.mirror)
                    .await
                    .map_err(peer_refusal_because)?;
                Ok(PeerResponse::Salvage(serde_json::to_vec(&found).unwrap_or_default()))
            }
            PeerRequest::IsFileSource => {
                self.removal_guard.check_own_takeover().await.map_err(peer_refusal_because)?;
                Ok(PeerResponse::Admin(Vec::new()))
            }
            PeerRequest::Backup(json) => Ok(PeerResponse::Admin(backup::peer::respond(&self.backup, &json).await)),
            PeerRequest::Notify(json) => Ok(PeerResponse::Admin(notify::requests::respond(&self.cluster, &json).await)),
            PeerRequest::Pool(json) => Ok(PeerResponse::Admin(pool::peer::respond(&self.pool, &json).await)),
            PeerRequest::Notice(json) => {
                match serde_json::from_slice::<PeerNotice>(&json)
                    .map_err(|error| peer_refusal_because(error.to_string()))?
                {
                    PeerNotice::MirrorStatuses { must_scan } => {
                        let files = self.mirror.query_local_process(must_scan).await.map_err(peer_refusal_because)?;
                        Ok(PeerResponse::Admin(serde_json::to_vec(&files).map_err(peer_refusal_because)?))
                    }
                    PeerNotice::Pages(json) => {
                        let request = serde_json::from_str(&json).map_err(peer_refusal_because)?;
                        Ok(PeerResponse::Admin(damage::peer::respond(&self.cluster, &self.database, request).await))
                    }
                    PeerNotice::Activity { with_texts } => {
                        let activity = query_local_activity(&self.cluster, &self.database, with_texts).await;
                        Ok(PeerResponse::Admin(serde_json::to_vec(&activity).map_err(peer_refusal_because)?))
                    }
                    PeerNotice::Replay(order) => {
                        let outcome = super::delay::follow_order(&self.cluster, &self.database, order).await;
                        Ok(PeerResponse::Admin(serde_json::to_vec(&outcome).map_err(peer_refusal_because)?))
                    }
                    PeerNotice::PreviewStop { from, until_ms } => {
                        let preview = super::delay::preview_for_replica(&self.database, from, until_ms).await;
                        Ok(PeerResponse::Admin(serde_json::to_vec(&preview).map_err(peer_refusal_because)?))
                    }
                    PeerNotice::ServerLog { from_ms } => {
                        let log = read_local_log(&self.cluster, &self.database, from_ms).await;
                        Ok(PeerResponse::Admin(serde_json::to_vec(&log).map_err(peer_refusal_because)?))
                    }
                    PeerNotice::PostgresTls(json) => {
                        let request = serde_json::from_str(&json).map_err(peer_refusal_because)?;
                        let result = self.tls.handle(&request).await;
                        Ok(PeerResponse::Admin(serde_json::to_vec(&result).map_err(peer_refusal_because)?))
                    }
                    PeerNotice::DatabaseVersion => {
                        let version = query_local_version(&self.database).await;
                        Ok(PeerResponse::Admin(serde_json::to_vec(&version).map_err(peer_refusal_because)?))
                    }
                    PeerNotice::StaleCollations => {
                        let findings = self.database.warnings.collations.own_findings();
                        Ok(PeerResponse::Admin(serde_json::to_vec(&findings).map_err(peer_refusal_because)?))
                    }
                    PeerNotice::Roles(json) => Ok(PeerResponse::Admin(roles::peer::respond(&self.roles, &json).await)),
                    PeerNotice::UpgradeBundle { id, offset } => {
                        let read =
                            move |layout: &_| Ok(hasup_upgrade::read_bundle(layout, id, offset, PAYLOAD_MAX / 2));
                        let chunk = self.database.postgres.run_blocking(read).await.map_err(peer_refusal_because)?;
                        Ok(PeerResponse::Admin(chunk.map_err(peer_refusal_because)?))
                    }
                    PeerNotice::RollBackCheck { major, bytes } => {
                        check_roll_back(&self.database, major, bytes).await.map_err(peer_refusal_because)?;
                        Ok(PeerResponse::Admin(Vec::new()))
                    }
                    PeerNotice::AddressClients(connections) => {
                        self.address_clients.record(from, connections);
                        Ok(PeerResponse::Admin(Vec::new()))
                    }
                    PeerNotice::ProposedAccessRules(rules) => {
                        let current = self.cluster.store.state().postgres.access.clone();
                        let why = predict_lockout(&self.database.postgres, &current, &rules).await;
                        let why = why.map_err(peer_refusal_because)?;
                        Ok(PeerResponse::Admin(why.unwrap_or_default().into_bytes()))
                    }
                }
            }
            PeerRequest::Admin(bytes) => {
                Ok(PeerResponse::Admin(self.app_password.handle_forwarded_password_change(&bytes).await?))
            }
            // The cluster group handles these requests and never passes them on.
            PeerRequest::Ping
            | PeerRequest::Raft(_)
            | PeerRequest::Audit(_)
            | PeerRequest::Propose(_)
            | PeerRequest::ReadIndex
            | PeerRequest::Renew { .. }
            | PeerRequest::Moved(_)
            | PeerRequest::DaemonStart
            | PeerRequest::Pulse(_)
            | PeerRequest::Verdict => Err(PeerRefusal::Unsupported),
        }
    }

    /// Responds with the history file of PostgreSQL's current timeline or an earlier one.
    fn timeline_history_response(&self, timeline: Timeline) -> Result<PeerResponse, PeerRefusal> {
        let file = self.database.read_timeline_history_file(timeline).map_err(peer_refusal_because)?;
        Ok(PeerResponse::TimelineHistory { file })
    }

    /// Checks that a joining node has the cluster's major version of PostgreSQL and enough space for the database.
    async fn validate_data_node(
        &self,
        request: &JoinRequest,
        state: &ReplicatedState,
        is_known: bool,
    ) -> Result<(), JoinRefusal> {
        let (major, bytes) = (self.database.major_version(), self.database.query_total_database_size().await);
        let is_active = state.assignment.as_ref().is_some_and(|record| record.value.node == self.cluster.local_node.me);
        // A witness has no PostgreSQL, and a starting one does not respond. If the active node's does not respond
        // either, no other node knows better.
        if (major.is_none() || bytes.is_none()) && !is_active && !is_known {
            return Err(self.redirect_to_active_node(state));
        }
        if let Some(cluster) = major.filter(|major| request.postgres_major != Some(*major)) {
            return Err(JoinRefusal::WrongPostgres { joiner: request.postgres_major, cluster });
        }
        let needed_bytes = bytes.unwrap_or(0) + DISK_HEADROOM_BYTES;
        if request.free_disk_bytes < needed_bytes {
            return Err(JoinRefusal::TooLittleDisk { free_bytes: request.free_disk_bytes, needed_bytes });
        }
        Ok(())
    }

    /// Redirects a joining node to the active node, because this node does not know the database's version or size.
    fn redirect_to_active_node(&self, state: &ReplicatedState) -> JoinRefusal {
        let (pulses, now) = (self.cluster.heartbeats.view(), boot_now());
        let is_heard = |node: &NodeId| pulses.peers.get(node).is_some_and(|peer| peer.is_recently_reachable(now));
        let active = state.assignment.as_ref().map(|record| record.value.node).filter(is_heard);
        match active.and_then(|node| state.members.get(&node)) {
            Some(active) => JoinRefusal::AskInstead { addresses: active.peer_addresses.clone() },
            None => JoinRefusal::NotNow {
                because: "there is no active node to ask for the size of the database".to_owned(),
            },
        }
    }
}

impl PeerServiceExtension for PeerDispatcher {
    fn declarations_for_joiner(&self) -> BoxFuture<'_, Result<String, JoinRefusal>> {
        async move {
            // The joining node waits for five seconds, and must learn the reason before that.
            let fetched = self.declarations.fetch_declarations(None);
            match tokio::time::timeout(Duration::from_secs(3), fetched).await {
                Ok(Ok(ApiResponse::Declared(found))) => Ok(found.text),
                _ => Err(JoinRefusal::NotNow { because: "the active node did not send its declared.toml".to_owned() }),
            }
        }
        .boxed()
    }

    fn pair(&self, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        async move { self.site.respond_to_pairing(&request).await }.boxed()
    }

    fn respond_to_site(&self, sealed: Vec<u8>) -> BoxFuture<'_, Option<Vec<u8>>> {
        async move { self.site.respond(&sealed).await }.boxed()
    }

    fn handle(&self, from: NodeId, request: PeerRequest) -> BoxFuture<'_, Result<PeerResponse, PeerRefusal>> {
        self.dispatch_upper_request(from, request).boxed()
    }

    fn validate_join<'a>(
        &'a self,
        request: &'a JoinRequest,
        state: &'a ReplicatedState,
        is_known: bool,
    ) -> BoxFuture<'a, Result<(), JoinRefusal>> {
        self.validate_data_node(request, state, is_known).boxed()
    }
}
