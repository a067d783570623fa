//! The running node: the control loop and the background tasks that do all I/O and waiting.
//!
//! ```text
//! heartbeats ─┐                        ┌─> lease intent to the heartbeats, immediately
//! guard      ─┼─> control_loop: view ──┼─> steps: act ──> PostgreSQL, guard, persistent state
//! store      ─┤        decide          └─> status: publish ──> API, command line, metrics
//! PostgreSQL ─┘
//!
//! on the Raft leader also:  view ──> assign ──> store          (cluster::leader)
//! from outside:  admin <── NodeHandle      cluster::peer_service <── peers
//! ```
//!
//! An event only wakes the control loop, which then observes everything again. Long-running work on PostgreSQL is a
//! single background job, so that heartbeats, revocations and fences never wait for a base backup or a checkpoint.
//!
//! The node consists of nine groups. Each imports only from the groups listed before it.
//!
//! | Group | Contents |
//! |---|---|
//! | `cluster` | identity, store, Raft, network, membership, leader work, peer service, certificates; no database |
//! | `database` | the local PostgreSQL and its guard; settings, passwords, replication slots, minority writes |
//! | `links` | Consul's API, the relay, the pool, services, mirrored directories; switchovers, connection strings |
//! | `backup` | the backup target, the WAL archive, backup runs and restores |
//! | `recovery` | recovery after quorum loss, epochs, rejoin, salvage, store repair |
//! | `status` | monitoring of the machine, health checks, the published status |
//! | `notify` | notifications by mail and webhook |
//! | `control` | the control loop and the execution of its steps |
//! | `admin` | the handlers for API requests, and for the peer requests that `cluster` does not handle |
//!
//! Each part of a group owns its state and keeps handles to the parts that it uses. [`Node::start`] creates the parts
//! and spawns their tasks. It also connects the three places where `cluster` calls upwards: the extension of the peer
//! service, planned switchovers in the leader task, and the listener for a new certificate.
//!
//! Deliberately absent: the HTTP API, which reaches the node through a [`NodeHandle`], the command line, and the work
//! before the node starts, which is the daemon's.

// Unit tests write fixtures and spawn processes freely; the bans apply to shipped code, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod admin;
mod backup;
mod cluster;
mod control;
mod database;
mod links;
mod notify;
mod recovery;
mod status;

#[cfg(test)]
mod format_tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hasup_api::credentials::ApiKeys;
use hasup_api::handle::NodeHandle;
use hasup_api::status::Status;
use hasup_base::config::{ConsulConfig, LocalPortsConfig};
use hasup_base::role::Role;
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::tasks::Tasks;
use hasup_base::types::{BootTime, ClusterEpoch, Generation, NodeId, NodeMode, NodeName, ZoneName};
use hasup_consul::ConsulSettings;
use hasup_data_dir::persistent_state::PersistentStateFile;
use hasup_ha::persistent_state::DataState;
use hasup_ha::record::MemberKind;
use hasup_ha::timing::ProtocolTiming;
use hasup_net::heartbeat::{HeartbeatConfig, HeartbeatService};
use hasup_net::peer::{DaemonRunId, MemberAddresses, PeerClient, PeerService};
use hasup_net::tls::{NodePrivateKeys, SecretKeyring, TlsContext};
use hasup_postgres::Postgres;
use hasup_postgres::guard::{DeadlineSender, GuardProgram};
use hasup_relay::RelaySpawnConfig;
use hasup_services::{LeaseDeadlineSender, RootClient};
use hasup_store::Store;
use hasup_store::raft::{Consensus, RaftLogMark, RaftTransport};
use hasup_store::tables::ReplicatedState;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use self::admin::ApiRequestDispatcher;
use self::admin::peer_requests::PeerDispatcher;
use self::admin::planned_switchover::SwitchoverScheduler;
use self::admin::restart::RollingRestarter;
use self::admin::updates::UpdateCoordinator;
use self::backup::BackupParts;
pub use self::backup::keys::{KeysBackupError, restore_commands};
pub use self::backup::restored_cluster::RestoredCluster;
use self::cluster::leader_link::PeerTransport;
pub use self::cluster::peer_service::FIRST_NODE_PRIORITY;
use self::cluster::peer_service::PeerRequestHandler;
pub use self::cluster::receivers::Receivers;
use self::cluster::secret::NodeSecret;
pub use self::cluster::site::messages::{
    Pairing, PairingGrant, PairingRequest, PairingResponse, SiteDescription, SiteNode,
};
use self::cluster::{Cluster, ClusterResources, LocalNode};
use self::control::act::StepExecutor;
use self::control::base_backup::BaseBackupClient;
use self::control::control_loop::ControlLoop;
use self::control::held_role::{HeldActiveRole, StartupHeartbeatHandover};
use self::control::rebuild::DatabaseRebuilder;
use self::database::guard_link::{GuardLink, GuardLinkConfig};
use self::database::parts::DatabaseParts;
pub use self::database::password::derive_initial_password;
pub use self::database::roles_record::RolesRecord;
use self::links::pool::ConnectionPool;
pub use self::links::pool::records::PoolSettings;
use self::links::relay::LocalRelayPorts;
pub use self::links::servers::ServerGroup;
use self::links::{LinkParts, LinkSettings};
use self::recovery::RecoveryParts;
pub use self::recovery::auto_rejoin::FailedRejoin;
pub use self::recovery::epoch::EpochProbeHandle;
use self::recovery::epoch::StartupEpochProbe;
pub use self::recovery::pending_restore::apply as apply_pending_restore;
pub use self::recovery::single_node::PendingRecovery;
pub use self::recovery::store_repair::PendingStoreRepair;
use self::status::checks::HealthChecks;
use self::status::disk::MachineMonitor;
use self::status::publish::StatusPublisher;
pub use self::status::starvation::StarvationMonitor;

/// The delay before a requested daemon restart, so that the API response can be sent first.
const RESTART_RESPONSE_DELAY: Duration = Duration::from_millis(300);

/// The configuration and the opened resources from which a node is started.
pub struct NodeStartInputs {
    /// The error that kept the daemon from running before this start, if any.
    pub last_failure: Option<String>,
    /// This node's id.
    pub me: NodeId,
    pub name: NodeName,
    /// Whether this node holds data or is a witness.
    pub kind: MemberKind,
    /// Whether the cluster runs PostgreSQL.
    pub has_database: bool,
    /// The node mode configured in the local settings.
    pub mode: NodeMode,
    /// The zone configured in the local settings.
    pub zone: Option<ZoneName>,
    /// The delay configured in the local settings.
    pub delay: Option<std::time::Duration>,
    pub cluster_id: String,
    /// The cluster epoch that this node belongs to.
    pub cluster_generation: ClusterEpoch,
    pub keyring: SecretKeyring,
    pub keys: NodePrivateKeys,
    /// The directory that holds the node's own state.
    pub data_dir: PathBuf,
    /// The rate limit for a base backup to this node, in KiB per second.
    pub copy_rate_kib: Option<u32>,
    /// The configuration of the Consul-compatible API.
    pub consul: ConsulConfig,
    /// The settings of Consul's API if the node is a server of `hasup agent`, which serves that API itself.
    pub agent: Option<ConsulSettings>,
    /// The configuration of the local ports that relay to PostgreSQL.
    pub local: LocalPortsConfig,
    /// The relay program that serves the local ports.
    pub relay: RelaySpawnConfig,
    /// The directory with the sockets of `hasup root`.
    pub services_dir: PathBuf,
    /// The directory that holds `declared.toml`, if known.
    pub declared_dir: Option<PathBuf>,
    /// The parts that were started before the Raft store opened.
    pub early: EarlyNode,
    /// The repair of the store that is in progress, if any.
    pub store_repair: Option<PendingStoreRepair>,
    /// The node id of each member by name, as this node received them when it joined.
    pub initial_peers: BTreeMap<String, NodeId>,
    /// This node's advertised addresses.
    pub addresses: MemberAddresses,
    /// The host names and addresses that this node's certificate must cover, according to its settings.
    pub certificate_hosts: Vec<String>,
    pub peers: PeerClient,
    pub consensus: Consensus,
    pub postgres: Arc<Postgres>,
    pub tls: Arc<TlsContext>,
    /// The path of the cluster's CA certificate, for clients.
    pub ca_file: PathBuf,
    /// The path of the file with the password of the application's PostgreSQL role.
    pub password_file: PathBuf,
    pub tasks: Tasks,
}

/// The parts of a node that start before the Raft store opens: its persistent state, the heartbeats, and the link to
/// the guard whose deadline they extend.
pub struct EarlyNode {
    persistent_state: PersistentStateFile,
    heartbeats: HeartbeatService,
    start: DaemonRunId,
    guard: GuardLink,
    guard_task: BoxFuture<'static, ()>,
    root: RootClient,
    wake_control_loop: Arc<Notify>,
    heartbeat_changed: Arc<Notify>,
    /// Notified when heartbeats report a change, so that the relay's routes are updated.
    wake_relay: Arc<Notify>,
    heartbeat_handover: StartupHeartbeatHandover,
}

/// An error that prevents a node from starting.
#[derive(Debug, thiserror::Error)]
pub enum NodeStartError {
    /// The file with the node's persistent state cannot be opened.
    #[error("open the file with this node's lease promises; without it, the node does not take part")]
    PersistentState(#[source] std::io::Error),
    /// The Raft log ends before the position that this node had already recorded.
    #[error(
        "this node's Raft log is incomplete: it ends at term {} and committed entry {}, but had reached term {} and \
         entry {}. Part of it is missing, or it is an older copy. The node did not start, because it could vote \
         twice. Restore the missing files. If they are lost, run `hasup repair` here: the node gets the log of the \
         others, and keeps its data",
        found.term, found.committed, once.term, once.committed
    )]
    RaftLogIncomplete {
        /// The term and committed index that the Raft log on disk has now.
        found: RaftLogMark,
        /// The term and committed index that this node had recorded for its Raft log earlier.
        once: RaftLogMark,
    },
    /// A file by which the node knows or finds out that a recovery excluded it cannot be read.
    #[error(
        "{0}. The node did not start, because the cluster may have been recovered without it. Make the file readable. \
         If it is damaged, make sure that this machine reaches the running members, then delete it and start hasup"
    )]
    EpochState(std::io::Error),
    /// The file that identifies the node's last diverged history cannot be read.
    #[error(
        "{0}. The node did not start, because it could mistake diverged mirrored files for the cluster's. Make the \
         file readable. If it is damaged, write today's date into it"
    )]
    DivergenceId(std::io::Error),
    /// The journal of the node's latest in-place restore cannot be read.
    #[error(
        "it is unknown whether this node's database is the one that was restored in place, so the node did not start. \
         Make the journal readable. If it is damaged, delete it: the node then keeps its database as salvage, and \
         needs a base backup from another node"
    )]
    SwitchJournal(#[source] hasup_postgres::PgError),
    /// The UDP port for heartbeats cannot be bound.
    #[error(
        "open the UDP port for heartbeats; without it, the node does not take part. Is another hasup running here?"
    )]
    HeartbeatPort(#[source] std::io::Error),
    /// The socket for extending the guard's deadline cannot be opened.
    #[error("prepare to extend the guard's deadline")]
    Guard(#[from] hasup_postgres::guard::GuardError),
}

/// Returns the default lease and heartbeat timing, for use until the cluster's options are known.
pub fn default_protocol_timing() -> ProtocolTiming {
    ProtocolTiming::default()
}

/// A running hasup node, with handles to its API, its replicated store and its role.
pub struct Node {
    cluster: Arc<Cluster>,
    guard: GuardLink,
    root: RootClient,
    local_ports: Arc<LocalRelayPorts>,
    pool: Arc<ConnectionPool>,
    startup_probe: Arc<StartupEpochProbe>,
    peer_service: Arc<dyn PeerService>,
    handle: NodeHandle,
    role: Role,
    servers: ServerGroup,
}

impl Node {
    /// Starts the parts of the node that do not need the Raft store. From here on, a node that still runs its primary,
    /// or its services if there is no database, keeps the active role while the store opens.
    ///
    /// `guard` is the program to start the guard with, or `None` if a service manager starts it.
    ///
    /// # Errors
    ///
    /// Fails if the persistent state cannot be read or the heartbeat port cannot be bound.
    pub fn start_early(
        node: &hasup_base::config::NodeConfig,
        guard: Option<GuardProgram>,
        config: HeartbeatConfig,
        tasks: &Tasks,
    ) -> Result<EarlyNode, NodeStartError> {
        let (data_dir, services_dir) = (node.data_dir.as_path(), node.services_dir.as_path());
        let persistent_state =
            PersistentStateFile::open(&data_dir.join("promises")).map_err(NodeStartError::PersistentState)?;
        let wake_control_loop = Arc::new(Notify::new());
        let link_config = GuardLinkConfig { data_dir: data_dir.to_owned(), program: guard };
        let (guard, guard_task) = GuardLink::new(link_config);
        let deadlines = node.has_database.then(|| DeadlineSender::open(data_dir)).transpose()?;
        let (root, root_task) = RootClient::new(services_dir);
        tasks.spawn("services link", root_task);
        let services = LeaseDeadlineSender::new(services_dir);
        let extended = guard.clone();
        let on_lease = move |generation: Generation, end: BootTime| {
            extended.record_deadline_extension(generation, end);
            // A guard that cannot be reached fences on its own. The next extension reaches its successor.
            let _ = deadlines.as_ref().map(|deadlines| deadlines.extend(generation, end));
            services.renew(generation, end);
        };
        let promised = persistent_state.get().lease_span;
        let heartbeat_changed = Arc::new(Notify::new());
        let wake_relay = Arc::new(Notify::new());
        let (of_loop, of_leader, of_relay) =
            (Arc::clone(&wake_control_loop), Arc::clone(&heartbeat_changed), Arc::clone(&wake_relay));
        let on_change = move || {
            of_loop.notify_one();
            of_leader.notify_one();
            of_relay.notify_one();
        };
        let start = DaemonRunId { boot: config.boot, incarnation: config.incarnation };
        let origin = recovery::single_node::EpochStart::origin(data_dir, config.me, config.cluster_generation);
        let heartbeats =
            HeartbeatService::start(config, promised, on_lease, on_change).map_err(NodeStartError::HeartbeatPort)?;
        if let Some(origin) = origin {
            heartbeats.set_epoch_origin(origin);
        }
        let heartbeat_handover = StartupHeartbeatHandover::default();
        if let Some(held) = HeldActiveRole::read(data_dir) {
            let held = control::held_role::keep_lease_during_startup(
                heartbeats.clone(),
                held,
                persistent_state.get(),
                data_dir.to_owned(),
                (!node.has_database).then(|| root.clone()),
                heartbeat_handover.clone(),
            );
            tasks.spawn("held role", held);
        }
        let guard_task = Box::pin(guard_task);
        Ok(EarlyNode {
            persistent_state,
            heartbeats,
            start,
            guard,
            guard_task,
            root,
            wake_control_loop,
            heartbeat_changed,
            wake_relay,
            heartbeat_handover,
        })
    }

    /// Starts the rest of the node, which runs until its tasks are drained.
    ///
    /// # Errors
    ///
    /// Fails if the Raft log ends before the position that this node had recorded, or a state file is unreadable.
    pub fn start(parts: NodeStartInputs) -> Result<Self, NodeStartError> {
        let early = parts.early;
        let (found, once) = (parts.consensus.persisted_term_and_commit(), early.persistent_state.raft_log_mark());
        if !found.covers(once) {
            return Err(NodeStartError::RaftLogIncomplete { found, once });
        }
        let (store, store_task) = Store::new(parts.consensus.clone(), PeerTransport { peers: parts.peers.clone() });
        let (published_role, role) = Role::new();
        let local_node = LocalNode {
            me: parts.me,
            name: parts.name,
            kind: parking_lot::Mutex::new(parts.kind),
            delay: parts.delay,
            has_database: parts.has_database,
            is_agent: parts.agent.is_some(),
            cluster_id: parts.cluster_id,
            cluster_generation: parts.cluster_generation,
            ca_file: parts.ca_file,
            data_dir: parts.data_dir,
            initial_peers: parts.initial_peers,
            addresses: parts.addresses,
            certificate_hosts: parts.certificate_hosts,
            start: early.start,
            started_at: boot_now(),
        };
        local_node.update_kind(&store.state());
        let resources = ClusterResources {
            secret: NodeSecret::new(&local_node.data_dir, parts.keyring, parts.keys),
            consensus: parts.consensus,
            store,
            heartbeats: early.heartbeats,
            persistent_state: early.persistent_state,
            peers: parts.peers,
            tls: parts.tls,
            published_role,
            wake_control_loop: early.wake_control_loop,
            heartbeat_changed: early.heartbeat_changed,
            tasks: parts.tasks.clone(),
        };

        // The groups, from the lowest to the highest.
        let cluster = Arc::new(Cluster::new(local_node, resources));
        let root = early.root;
        let database =
            DatabaseParts::new(&cluster, parts.postgres, early.guard, &root, &parts.services_dir, parts.password_file)
                .map_err(NodeStartError::SwitchJournal)?;
        let (local_ports, relay_task) = LocalRelayPorts::new(&cluster, &database.local, parts.local, parts.relay);
        let link_settings = LinkSettings {
            consul: &parts.consul,
            agent: parts.agent,
            services_dir: &parts.services_dir,
            declared_dir: parts.declared_dir,
            divergence_id: hasup_data_dir::rejoin::read_divergence_id(&cluster.local_node.data_dir)
                .map_err(NodeStartError::DivergenceId)?,
        };
        let links = LinkParts::new(&cluster, &database, root, local_ports, link_settings);
        let backup = BackupParts::new(&cluster, &database, &role, &links);
        let recovery = RecoveryParts::new(&cluster, &database.local, &links.root, parts.store_repair)
            .map_err(NodeStartError::EpochState)?;
        let machine = Arc::new(MachineMonitor::new(
            &cluster,
            &database.local,
            &database.reachability,
            &database.access_rules,
            &database.cluster_settings,
        ));

        let mut starting = Status::starting(cluster.local_node.name.to_string());
        starting.cluster.no_database = !parts.has_database;
        let (published, status) = watch::channel(Arc::new(starting));
        let base_backup = BaseBackupClient::new(&backup, parts.copy_rate_kib);
        let rebuilder = Arc::new(DatabaseRebuilder::new(&cluster, &database, base_backup));
        let executor = StepExecutor::new(&cluster, &database, &links, &rebuilder);
        let warm_up = Arc::clone(&executor.warm_up);
        let health_checks = HealthChecks::new(&cluster, &database, &links, &machine);
        let publisher = StatusPublisher::new(&cluster, &database, &links, &backup, &recovery, health_checks);
        let (record_monitor, problem_writer) = (Arc::clone(&publisher.record_monitor), publisher.problem_writer());
        let control_loop =
            ControlLoop::new(&cluster, &database, &links, &recovery, &machine, executor, (publisher, published));
        let held_role = control_loop.held_role_recorder();

        let planner = Arc::new(SwitchoverScheduler::new(&cluster, &links.mirror_status, &links.switchovers));
        let restarter = Arc::new(RollingRestarter::new(&cluster, &database, &links));
        let updates = Arc::new(UpdateCoordinator::new(&cluster, &links.switchovers, &status));
        let api = Arc::new(ApiRequestDispatcher::new(
            &cluster,
            &database,
            &links,
            &backup,
            &recovery,
            &planner,
            (&restarter, &updates),
        ));
        let extension = Box::new(PeerDispatcher::new(&cluster, &database, &links, &backup, &restarter));
        let peer_service = Arc::new(PeerRequestHandler { cluster: Arc::clone(&cluster), extension });
        let (handle, requests) = NodeHandle::new(status.clone(), 1024);
        let (freshness, current_as_of) = watch::channel(None);
        let handle = handle.with_freshness(current_as_of);

        let tasks = &parts.tasks;
        // This must happen before the control loop's first decision.
        recovery::epoch::restore_epoch_state(&cluster).map_err(NodeStartError::EpochState)?;
        early.heartbeat_handover.hand_over_to_control_loop();
        tasks.spawn("store waiters", store_task);
        tasks.spawn(
            "precedence",
            cluster::sched_priority::prioritize_heartbeat_threads(cluster.heartbeats.thread_ids()),
        );

        status::host_events::spawn_host_event_tasks(&cluster, &machine, parts.last_failure, tasks);
        if parts.has_database {
            tasks.spawn("guard link", early.guard_task);
            tasks.spawn("relay", relay_task);
            tasks.spawn("local ports", Arc::clone(&links.local_ports).update_relay_routes(early.wake_relay));
            spawn_database_tasks(&cluster, &database, &recovery);
            tasks.spawn(
                "freshness",
                database::freshness::track_freshness(Arc::clone(&cluster), Arc::clone(&database.local), freshness),
            );
            links.pool.spawn_tasks(tasks);
            links.roles.spawn_tasks(tasks);
            tasks
                .spawn("major upgrade", control::major_upgrade::UpgradeWorker::new(&cluster, &database, &backup).run());
        }
        tasks.spawn("mirrored files", Arc::clone(&links.mirror_status).monitor_mirrored_directories());
        tasks.spawn("consul", links.consul.clone().run_background_tasks());
        tasks.spawn("services", Arc::clone(&links.role_reporter).report_role_to_root_process());
        tasks.spawn("service kills", Arc::clone(&links.service_stopper).record_kills_in_history());
        tasks.spawn("switchover warm-up", warm_up.run());
        tasks.spawn("service health", Arc::clone(&links.role_reporter).monitor_ability_to_run_services());
        tasks.spawn("handover", Arc::clone(&links.handover).hand_over_when_failing());
        tasks.spawn("files", Arc::clone(&links.mirror).maintain_mirror_connection());
        tasks.spawn("removal guard", Arc::clone(&links.removal_guard).monitor_pending_removals());
        tasks.spawn("address clients", Arc::clone(&links.address_clients).reset_and_share_connections());
        tasks.spawn("declarations", Arc::clone(&links.declarations).poll_declaration_hashes());
        tasks.spawn("declared health", Arc::clone(&links.declared_health).poll_declared_health());
        links.consul_ports.spawn_consul_listeners(parts.consul, tasks);

        // Any agent may be able to become a server, and must not make the others write files or run programs.
        if !cluster.local_node.is_agent {
            backup.spawn_tasks(tasks);
        }
        tasks.spawn("notifications", notify::run(Arc::clone(&cluster), status));
        tasks.spawn("control loop", control_loop.run());
        let advance_planned_switchover = move |state: Arc<ReplicatedState>| {
            let planner = Arc::clone(&planner);
            async move { planner.advance_planned_switchover(&state).await }
        };
        tasks.spawn("leader", cluster::leader::run_raft_leader_loop(Arc::clone(&cluster), advance_planned_switchover));
        api.spawn_operation_tasks(tasks);
        tasks.spawn("admin", api.serve_api_requests(requests));
        tasks.spawn("mode", admin::mode::apply_configured_mode(Arc::clone(&cluster), parts.mode));
        tasks.spawn("zone", admin::zone::apply_configured_zone(Arc::clone(&cluster), parts.zone.clone()));
        tasks.spawn("wake on store", cluster::wake_on_store_change(Arc::clone(&cluster)));

        tasks.spawn(
            "records",
            record_monitor.run(Arc::clone(&cluster), &[status::records::check::<notify::queue::SharedQueue>]),
        );
        tasks.spawn("problem file", problem_writer);
        tasks.spawn("disk", Arc::clone(&machine).monitor_disks());
        tasks.spawn("held role", held_role.persist_held_role());
        tasks.spawn("tcp heartbeats", cluster::tcp_heartbeat::run_tcp_heartbeats(Arc::clone(&cluster)));
        tasks.spawn("link check", cluster::link_check::probe_links(Arc::clone(&cluster)));
        tasks.spawn("own membership", cluster::membership::monitor_own_membership(Arc::clone(&cluster)));
        tasks.spawn("epoch context", recovery.overruler.clone().keep_epoch_context_updated());
        tasks.spawn("overrule epochs", recovery.overruler.clone().run(cluster.signals.rounds.subscribe()));
        tasks.spawn("epoch notices", recovery::epoch::notify_excluded_nodes(Arc::clone(&cluster)));
        tasks.spawn("superseded epoch", recovery::epoch::persist_superseding_notice(Arc::clone(&cluster)));
        tasks.spawn(
            "auto rejoin",
            recovery::auto_rejoin::run_auto_rejoin(
                Arc::clone(&cluster),
                Arc::clone(&database.local),
                database.guard.clone(),
                Arc::clone(&recovery.auto_rejoin_blocker),
            ),
        );
        tasks.spawn("addresses for the next start", Arc::clone(&recovery.startup_probe).persist_virtual_addresses());
        tasks.spawn("first elections", Arc::clone(&recovery.startup_probe).allow_elections_after_epoch_probe());
        tasks.spawn("addresses", cluster::address_change::report_own_address_changes(Arc::clone(&cluster)));
        tasks.spawn("address hints", Arc::clone(&cluster.network.hints).expire());
        tasks.spawn("version", cluster::version::maintain_version_and_wire_format(Arc::clone(&cluster)));
        tasks.spawn("raft log reversion", cluster::leader::report_raft_log_reversions(Arc::clone(&cluster)));
        tasks.spawn("resolver", cluster::resolver::refresh_member_dns_cache(Arc::clone(&cluster)));
        tasks.spawn("store audit", cluster.consensus.clone().audit());
        tasks.spawn("store repair", Arc::clone(&recovery.store_repair).run_store_repair());
        tasks.spawn("log mark", cluster::persistent_state::persist_raft_log_mark_periodically(Arc::clone(&cluster)));
        let postgres = Arc::clone(&database.local.postgres);
        let update_copies = Arc::new(move || postgres.update_servers_ca_file().map_err(std::io::Error::other));
        tasks.spawn("CA rotation", cluster::ca_rotation::run_ca_rotation(Arc::clone(&cluster), update_copies));
        let local = Arc::clone(&database.local);
        let reload_postgres = Arc::new(move || {
            if let Err(error) = local.postgres.update_servers_ca_file() {
                tracing::warn!(%error, "the CA file that `hasup dsn` names is outdated until PostgreSQL restarts");
            }
            local.postgres.reload();
        });
        tasks.spawn(
            "certificates",
            cluster::certificate::run_certificate_renewal(Arc::clone(&cluster), reload_postgres),
        );

        Ok(Self {
            servers: ServerGroup::new(&cluster, &links.switchovers, &links.consul),
            cluster,
            guard: database.guard,
            root: links.root,
            local_ports: links.local_ports,
            pool: links.pool,
            startup_probe: recovery.startup_probe,
            peer_service,
            handle,
            role,
        })
    }

    /// Returns the round counter of the control loop. If the counter stops advancing, the loop is hung.
    pub fn subscribe_to_control_loop_rounds(&self) -> watch::Receiver<u64> {
        self.cluster.signals.rounds.subscribe()
    }

    /// Returns the handle through which the API reads the node's status and sends it requests.
    pub fn handle(&self) -> NodeHandle {
        self.handle.clone()
    }

    /// Returns the credentials of the API port, which change with the cluster secret.
    pub fn api_keys(&self) -> watch::Receiver<ApiKeys> {
        self.cluster.secret.api_keys()
    }

    /// Writes `api.token` and `metrics.token`.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write_api_token_files(&self) -> std::io::Result<()> {
        self.cluster.secret.write_token_files()
    }

    /// Returns the handle with which a server of `hasup agent` changes the membership.
    pub fn servers(&self) -> ServerGroup {
        self.servers.clone()
    }

    /// Returns the handle to the replicated store.
    pub fn store(&self) -> Store {
        self.cluster.store.clone()
    }

    /// Returns the handle that reports which node is active.
    pub fn role(&self) -> Role {
        self.role.clone()
    }

    /// Returns the service that handles requests from other nodes.
    pub fn peer_service(&self) -> Arc<dyn PeerService> {
        Arc::clone(&self.peer_service)
    }

    /// Returns a Raft transport that sends its messages through `peers`.
    pub fn raft_transport(peers: PeerClient) -> Arc<dyn RaftTransport> {
        Arc::new(PeerTransport { peers })
    }

    /// Waits until shutdown is requested. Returns `true` if the node must hand over the active role first.
    pub async fn wait_for_shutdown_request(&self) -> bool {
        let mut shutdown = self.cluster.role.shutdown.subscribe();
        let asked = shutdown.wait_for(Option::is_some).await.map(|asked| *asked);
        asked.ok().flatten().unwrap_or(false)
    }

    /// Waits until the daemon must restart in-process to carry out a request. The guard and PostgreSQL keep running.
    pub async fn wait_for_restart_request(&self) {
        self.cluster.signals.restart_requested.notified().await;
        // The client is waiting for the response, which the restart would drop.
        sleep(RESTART_RESPONSE_DELAY).await;
    }

    /// Returns the interface for sending and receiving epoch notices.
    pub fn epoch_probe_handle(&self) -> EpochProbeHandle {
        EpochProbeHandle::new(&self.cluster, &self.root, &self.startup_probe)
    }

    /// Wakes the task that reloads the TLS certificates from disk, which otherwise runs once a minute. Does not wait
    /// for the reload.
    pub fn reload_certificates(&self) {
        self.cluster.network.reload_certificates.notify_one();
    }

    /// Requests that `hasup root` reload the service declarations.
    pub async fn reload_service_declarations(&self) {
        if self.root.status().is_some()
            && let Err(why) = self.root.request(hasup_services::RootRequest::Reload {}).await
        {
            tracing::warn!(why, "could not reload the service declarations");
        }
    }

    /// Hands over the active role, if this node holds it, and stops PostgreSQL, waiting at most `limit`. Afterwards,
    /// the node is not eligible to become active.
    pub async fn hand_over(&self, limit: Duration) {
        self.cluster.role.shutdown.send_replace(Some(true));
        self.cluster.signals.wake_control_loop.notify_one();
        match self.cluster.local_node.has_database {
            true => control::control_loop::wait_until_stopped(&self.cluster, &self.guard, limit).await,
            false => control::control_loop::wait_until_role_handed_over(&self.cluster, limit).await,
        }
    }

    /// Returns whether this node is a server of `hasup agent`.
    pub fn is_consul_server(&self) -> bool {
        self.cluster.local_node.is_agent
    }

    /// Asks the guard to exit, and waits briefly for that. The guard first stops any remaining PostgreSQL. No new guard
    /// is started.
    pub async fn stop_guard(&self) {
        self.guard.shut_down_guard().await;
    }

    /// Stops the pool and the relay, which closes the local PostgreSQL ports and all their connections.
    pub async fn stop_relay(&self) {
        self.pool.shut_down().await;
        self.local_ports.stop_relay().await;
    }

    /// Returns whether this node has been removed from the cluster or is being removed, according to its local replica
    /// of the store.
    pub fn is_removed_from_cluster(&self) -> bool {
        let (state, me) = (self.cluster.store.state(), self.cluster.local_node.me);
        // Node ids are never reused, so an id that was assigned and has no member was removed.
        state.goals.removing.contains(&me) || (!state.members.contains_key(&me) && me < state.next_node_id)
    }

    /// Records that this daemon has finished starting and serves all its ports.
    pub fn record_startup_complete(&self) {
        control::held_role::reset_startup_role_hold_timer(&self.cluster.local_node.data_dir);
    }

    /// Persists the position of the Raft log and records that the coming exit is a clean shutdown. Waits for the disk.
    pub async fn record_clean_shutdown(&self) {
        cluster::persistent_state::persist_raft_log_mark(&self.cluster).await;
        status::host_events::remove_alive_marker(&self.cluster).await;
    }

    /// Stops the heartbeats. This is the last step of shutdown before Raft stops.
    pub fn stop_heartbeats(&self) {
        self.cluster.role.is_exiting.store(true, Ordering::Relaxed);
        self.cluster.signals.wake_control_loop.notify_one();
        self.cluster.heartbeats.stop();
    }

    /// Durably changes the node's data state from empty to intact, under a new data incarnation. Called once, for a
    /// newly initialized database, or for a new member of a cluster without one.
    ///
    /// # Errors
    ///
    /// Fails if the persistent state cannot be read or written.
    pub fn mark_new_database_intact(data_dir: &std::path::Path) -> std::io::Result<()> {
        let facts = PersistentStateFile::open(&data_dir.join("promises"))?;
        facts.update(|facts| {
            if facts.data == DataState::Empty {
                facts.incarnation = facts.incarnation.next();
                facts.data = DataState::Intact;
            }
        })
    }
}

/// Spawns the tasks that observe and maintain PostgreSQL. In a cluster without it, the database group stays idle.
fn spawn_database_tasks(cluster: &Arc<Cluster>, database: &DatabaseParts, recovery: &RecoveryParts) {
    let tasks = &cluster.tasks;
    let guard = database.guard.clone();
    tasks.spawn(
        "postgres watch",
        Arc::clone(&database.local).run_postgres_observation_loop(move || guard.postgres_process()),
    );
    tasks.spawn("write probe", Arc::clone(&database.local.write_probe).probe_writes());
    tasks.spawn("node settings", Arc::clone(&database.cluster_settings).poll_settings_reports());
    tasks.spawn(
        "postgres log",
        Arc::clone(&database.local.server_log).follow_server_log(cluster.local_node.data_dir.clone()),
    );
    tasks.spawn(
        "wake on guard",
        database::parts::reobserve_postgres_on_guard_change(Arc::clone(&database.local), database.guard.clone()),
    );
    tasks.spawn("password", Arc::clone(&database.app_password).maintain_password_files());
    tasks.spawn("postgres tls", Arc::clone(&database.tls).run());
    tasks.spawn("other site", cluster::site::poll::poll_other_site(Arc::clone(cluster)));
    tasks.spawn("site admission", database::site::maintain_admission(Arc::clone(cluster), Arc::clone(&database.local)));
    if cluster.local_node.holds_database() {
        tasks.spawn(
            "site configuration",
            database::site::follow_writer(
                Arc::clone(cluster),
                Arc::clone(&database.local),
                Arc::clone(&database.app_password),
            ),
        );
        tasks.spawn(
            "slots",
            database::slots::maintain_physical_slots(
                Arc::clone(cluster),
                Arc::clone(&database.local),
                Arc::clone(&database.user_slots),
            ),
        );
        tasks.spawn(
            "wal senders",
            database::wal_senders::keep_wal_senders_for_members(Arc::clone(cluster), Arc::clone(&database.local)),
        );
        tasks.spawn(
            "damage",
            database::damage::monitor::monitor_damage(Arc::clone(cluster), Arc::clone(&database.local)),
        );
        tasks.spawn(
            "damage file",
            database::damage::monitor::save_findings(Arc::clone(cluster), Arc::clone(&database.local)),
        );
        tasks.spawn(
            "page checks",
            database::damage::check::run_checks(Arc::clone(cluster), Arc::clone(&database.local)),
        );
        tasks.spawn("user slots", Arc::clone(&database.user_slots).run_user_slot_sync());
        tasks.spawn("reach", Arc::clone(&database.reachability).monitor_postgres_reachability());
        tasks.spawn("listening", Arc::clone(&database.reachability).monitor_postgres_listening());
        let repair = Arc::clone(&recovery.store_repair);
        tasks.spawn("access rules", Arc::clone(&database.access_rules).run(move || repair.is_in_progress()));
        tasks.spawn("cluster settings", Arc::clone(&database.cluster_settings).apply_cluster_settings());
        tasks.spawn("partial wal segments", Arc::clone(&database.local.maintenance).preserve_short_timeline_wal());
        tasks.spawn("sparse wal segments", Arc::clone(&database.local.maintenance).fill_sparse_wal_segments());
        tasks.spawn(
            "warnings",
            Arc::clone(&database.local.warnings).run_postgres_checks_and_repairs(Arc::clone(cluster)),
        );
        tasks.spawn("recovery", Arc::clone(&database.local.measurements).monitor_wal_replay_progress());
        tasks.spawn("connections", Arc::clone(&database.local.measurements).monitor_connection_usage());
        tasks.spawn(
            "paused replay",
            database::replay_blockers::restart_standby_on_low_settings(
                Arc::clone(cluster),
                Arc::clone(&database.local),
                database.guard.clone(),
            ),
        );
        tasks.spawn(
            "blocked replay",
            database::replay_blockers::unblock_replay(Arc::clone(cluster), Arc::clone(&database.local)),
        );
        tasks.spawn(
            "hung replay",
            database::replay_blockers::restart_standby_on_hung_replay(
                Arc::clone(cluster),
                Arc::clone(&database.local),
                database.guard.clone(),
            ),
        );
        tasks.spawn(
            "delayed replay",
            database::delay::DelayedReplay::run(
                Arc::clone(cluster),
                Arc::clone(&database.local),
                database.guard.clone(),
            ),
        );
        tasks.spawn("stuck replay", Arc::clone(&database.local.alarms.replay).run(Arc::clone(cluster)));
        tasks.spawn("limits", Arc::clone(&database.local.alarms.limits).run(Arc::clone(cluster)));
        tasks.spawn(
            "replay conflicts",
            database::replay_blockers::end_conflicts_after_revocations(
                Arc::clone(cluster),
                Arc::clone(&database.local),
            ),
        );
        tasks.spawn("wal end", Arc::clone(&database.local.offline_wal_reader).read_wal_end_offline());

        tasks.spawn(
            "unreplicated writes",
            recovery::unreplicated::track_unreplicated_writes(
                Arc::clone(cluster),
                Arc::clone(&database.local),
                database.guard.clone(),
                Arc::clone(&database.minority_writes),
            ),
        );
        tasks.spawn(
            "salvaged rows",
            control::rebuild::look_up_salvaged_row_keys(Arc::clone(cluster), Arc::clone(&database.local)),
        );
    }
}
