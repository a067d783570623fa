//! The links group: adapters between the node and Consul's API, the relay, services and mirrored directories, and the
//! switchovers and connection strings that depend on them.

pub(crate) mod address_clients;
mod client_agents;
pub(crate) mod consul;
pub(crate) mod declared;
pub(crate) mod declared_health;
pub(crate) mod dsn;
pub(crate) mod files;
pub(crate) mod handover;
pub(crate) mod interrupted_jobs;
pub(crate) mod mirror_status;
mod planned_outage;
pub(crate) mod pool;
mod read_limit;
pub(crate) mod relay;
pub(crate) mod removal_guard;
mod replica_backlog;
pub(crate) mod roles;
pub(crate) mod servers;
pub(crate) mod service_stop;
pub(crate) mod services;
pub(crate) mod switchover;
pub(crate) mod timers;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use hasup_base::config::ConsulConfig;
use hasup_consul::{Consul, ConsulSettings};
use hasup_services::RootClient;

use self::address_clients::AddressClients;
use self::consul::ConsulPorts;
use self::declared::DeclaredTomlComparer;
use self::declared_health::DeclaredItemHealthMonitor;
use self::files::MirrorProcessLink;
use self::handover::AutomaticHandover;
use self::mirror_status::MirrorStatusCache;
use self::pool::ConnectionPool;
use self::relay::LocalRelayPorts;
use self::removal_guard::RemovalGuard;
use self::roles::RoleService;
use self::service_stop::ServiceStopper;
use self::services::RootProcessRoleReporter;
use self::switchover::SwitchoverCoordinator;
use super::cluster::Cluster;
use super::cluster::link_check::{disconnected_members, has_broken_link, is_blocked_leader};
use super::database::parts::DatabaseParts;

/// The configuration from which the [`LinkParts`] are built.
pub(crate) struct LinkSettings<'a> {
    pub(crate) consul: &'a ConsulConfig,
    /// The settings of Consul's API if the node is a server of `hasup agent`.
    pub(crate) agent: Option<ConsulSettings>,
    /// The directory with the sockets of `hasup root`.
    pub(crate) services_dir: &'a Path,
    /// The directory that holds `declared.toml`, if known.
    pub(crate) declared_dir: Option<PathBuf>,
    /// The id of this node's last divergence from the cluster, for `hasup root`.
    pub(crate) divergence_id: String,
}

/// The parts of the links group. A part of a higher group keeps only the ones that it uses.
pub(crate) struct LinkParts {
    pub(crate) consul: Consul,
    pub(crate) consul_ports: Arc<ConsulPorts>,
    /// The link to `hasup root`, which runs the declared services.
    pub(crate) root: RootClient,
    pub(crate) address_clients: Arc<AddressClients>,
    pub(crate) local_ports: Arc<LocalRelayPorts>,
    pub(crate) pool: Arc<ConnectionPool>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) declared_health: Arc<DeclaredItemHealthMonitor>,
    pub(crate) declarations: Arc<DeclaredTomlComparer>,
    pub(crate) mirror: Arc<MirrorProcessLink>,
    pub(crate) mirror_status: Arc<MirrorStatusCache>,
    pub(crate) removal_guard: Arc<RemovalGuard>,
    pub(crate) switchovers: Arc<SwitchoverCoordinator>,
    pub(crate) handover: Arc<AutomaticHandover>,
    pub(crate) role_reporter: Arc<RootProcessRoleReporter>,
    pub(crate) service_stopper: Arc<ServiceStopper>,
}

impl LinkParts {
    /// Creates the parts of the links group. Starts no task.
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &DatabaseParts,
        root: RootClient,
        local_ports: LocalRelayPorts,
        settings: LinkSettings<'_>,
    ) -> Self {
        let consul = consul::build_consul_api(
            &cluster.local_node.name,
            settings.consul,
            settings.agent,
            cluster.store.clone(),
            Arc::clone(&cluster.silences),
            cluster.local_node.data_dir.clone(),
        );
        let observed = Arc::clone(cluster);
        hasup_consul::servers::set_broken_link_callback(&consul, Box::new(move || has_broken_link(&observed)));
        let observed = Arc::clone(cluster);
        hasup_consul::servers::set_blocked_leader_callback(&consul, Box::new(move || is_blocked_leader(&observed)));
        let observed = Arc::clone(cluster);
        let disconnected = Box::new(move || disconnected_members(&observed));
        hasup_consul::servers::set_disconnected_members_callback(&consul, disconnected);
        let consul_ports = Arc::new(ConsulPorts::new(cluster, &consul, settings.consul));
        let local_ports = Arc::new(local_ports);
        let pool = Arc::new(ConnectionPool::new(cluster, &database.local, &local_ports));
        let declared_health =
            Arc::new(DeclaredItemHealthMonitor::new(cluster, &database.local, &database.reachability, &root));
        let declarations = Arc::new(DeclaredTomlComparer::new(cluster, &root, &declared_health, settings.declared_dir));
        let mirror = Arc::new(MirrorProcessLink::new(cluster, &root, settings.services_dir));
        let mirror_status = Arc::new(MirrorStatusCache::new(cluster, &root, &declarations, &declared_health, &mirror));
        let removal_guard = Arc::new(RemovalGuard {
            cluster: Arc::clone(cluster),
            root: root.clone(),
            declarations: Arc::clone(&declarations),
            declared_health: Arc::clone(&declared_health),
            mirror: Arc::clone(&mirror),
        });
        let switchovers =
            Arc::new(SwitchoverCoordinator::new(cluster, &database.user_slots, &declared_health, &mirror_status));
        let handover = Arc::new(AutomaticHandover {
            cluster: Arc::clone(cluster),
            root: root.clone(),
            declared_health: Arc::clone(&declared_health),
            switchovers: Arc::clone(&switchovers),
        });
        let role_reporter = Arc::new(RootProcessRoleReporter::new(
            cluster,
            &root,
            &local_ports,
            &declared_health,
            settings.divergence_id,
        ));
        Self {
            address_clients: Arc::new(AddressClients::new(cluster, &root)),
            roles: Arc::new(RoleService::new(cluster, database, &pool)),
            service_stopper: Arc::new(ServiceStopper::new(cluster, &root)),
            consul,
            consul_ports,
            root,
            local_ports,
            pool,
            declared_health,
            declarations,
            mirror,
            mirror_status,
            removal_guard,
            switchovers,
            handover,
            role_reporter,
        }
    }
}
