//! The local ports for PostgreSQL: the routing information that the daemon sends to the relay, and the ports' notes in
//! the status.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use hasup_base::config::{Address, Host, LocalPortsConfig};
use hasup_base::role::RoleSince;
use hasup_base::sys::clock::boot_now;
use hasup_base::types::{BootTime, Generation, Lsn, NodeId};
use hasup_ha::guards::read_obstacle;
use hasup_ha::heartbeat;
use hasup_ha::readiness::Readiness;
use hasup_ha::record::Assignment;
use hasup_ha::state::NodeState;
use hasup_ha::timing::ProtocolTiming;
use hasup_postgres::PostgresCondition;
use hasup_relay::{RelayInstructions, RelayPort, RelayReport, RelaySpawnConfig, RelayTunnels, UpstreamServer};
use hasup_store::tables::ReplicatedState;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::planned_outage::{WaitExtension, planned_outage};
use super::pool::records::PoolSettings;
use super::read_limit::ReadLimiter;
use crate::cluster::Cluster;
use crate::cluster::replicas::is_replica;
use crate::cluster::zones::zones_of;
use crate::database::LocalDatabase;
use crate::database::tls;

/// The maximum lag of a standby that receives read connections.
const MAX_READ_LAG_BYTES: u64 = 16 << 20;
/// The maximum age, beyond the lease, of the active node's reported WAL end for measuring the standbys' lag. A failover
/// takes less.
const MAX_WAL_END_REPORT_AGE: Duration = Duration::from_secs(10);
/// The maximum interval between updates of the relay's routes. Polling is needed because reports expire without an
/// event.
const ROUTE_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The same interval under the option `max_read_lag`, whose deadlines advance all the time.
const LIMITED_ROUTE_UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// The time that a newly started daemon looks for the active node before telling the relay that there is none. A relay
/// from before the restart may still know one.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Timeout for the relay to exit.
const RELAY_STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// PgBouncer's default port.
pub(super) const PGBOUNCER_PORT: u16 = 6432;

/// The servers over which the relay spreads reads.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReadRoute {
    pub(crate) servers: Vec<SocketAddr>,
    /// How often `servers` has changed since the daemon started.
    pub(crate) changes: u64,
}

/// The servers to which the relay can forward.
struct Routes {
    active: Option<UpstreamServer>,
    /// The standbys that can serve reads, apart from `max_read_lag`.
    standbys: BTreeMap<NodeId, UpstreamServer>,
    /// The generation of the latest primary.
    promoted: RoleSince,
    /// The servers of unreachable nodes.
    silent: Vec<SocketAddr>,
    /// The addresses of all servers.
    addresses: BTreeMap<NodeId, Vec<SocketAddr>>,
}

/// This node's local ports for PostgreSQL, and the link to the relay process that serves them.
pub(crate) struct LocalRelayPorts {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    config: LocalPortsConfig,
    ports: Vec<RelayPort>,
    has_ipv6: bool,
    tunnel_directory: PathBuf,
    orders: watch::Sender<Arc<RelayInstructions>>,
    report: watch::Receiver<Result<RelayReport, String>>,
    wait_extension: Mutex<WaitExtension>,
    read_route: Mutex<ReadRoute>,
    read_limiter: Mutex<ReadLimiter>,
    wal_end: Mutex<ActiveWalEnd>,
}

impl LocalRelayPorts {
    /// Returns the local ports, and the future that supervises their relay and must be run as a task.
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &Arc<LocalDatabase>,
        config: LocalPortsConfig,
        program: RelaySpawnConfig,
    ) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let has_ipv6 = has_ipv6();
        let ports = relay_listen_ports(&config, has_ipv6, false);
        // Without any port, a relay from before the restart has nothing left to do.
        let orders =
            watch::Sender::new(Arc::new(RelayInstructions { ends: ports.is_empty(), ..RelayInstructions::default() }));
        let (reports, report) = watch::channel(Ok(RelayReport::default()));
        let tunnel_directory = cluster.local_node.data_dir.join("tunnel");
        let mut told = orders.subscribe();
        let keeping = async move {
            if told.wait_for(|orders| orders.ends || !orders.ports.is_empty()).await.is_ok() {
                hasup_relay::supervise_relay(program, told, reports).await;
            }
        };
        (
            Self {
                cluster: Arc::clone(cluster),
                database: Arc::clone(database),
                config,
                has_ipv6,
                ports,
                tunnel_directory,
                orders,
                report,
                wait_extension: Mutex::default(),
                read_route: Mutex::default(),
                read_limiter: Mutex::default(),
                wal_end: Mutex::default(),
            },
            keeping,
        )
    }

    /// Returns the local address at which programs on this machine reach the active node's PostgreSQL.
    pub(crate) fn address(&self) -> Option<Address> {
        self.address_of(self.config.port)
    }

    /// Returns the local address at which programs on this machine reach a standby.
    pub(crate) fn address_for_reads(&self) -> Option<Address> {
        self.address_of(self.config.read_port)
    }

    fn address_of(&self, port: u16) -> Option<Address> {
        let host = self.config.listen.first().filter(|_| !self.config.conflicts.contains_key(&port))?;
        let host = if host.is_wildcard() { Host::Ip(Ipv4Addr::LOCALHOST.into()) } else { host.clone() };
        Some(Address { host, port })
    }

    /// Returns the loopback addresses at which the relay should listen for connections to the active node.
    pub(crate) fn loopback_addresses(&self) -> Vec<SocketAddr> {
        let for_writes = self.ports.iter().filter(|port| !port.is_for_reads);
        for_writes.filter_map(|port| loopback_address(&port.address)).collect()
    }

    /// Returns the loopback addresses at which the relay should listen for reads.
    pub(crate) fn loopback_addresses_for_reads(&self) -> Vec<SocketAddr> {
        let for_reads = self.ports.iter().filter(|port| port.is_for_reads);
        for_reads.filter_map(|port| loopback_address(&port.address)).collect()
    }

    /// Returns the directory of the sockets that the pools must use in place of the ports, if the servers may present
    /// certificates of the operator's CA.
    pub(crate) fn tunnel_directory(&self, state: &ReplicatedState) -> Option<PathBuf> {
        tls::has_server_ca(state).then(|| self.tunnel_directory.clone())
    }

    /// Returns the tunnels for the pools. They open before the pools need them, as the nodes change to passwords first.
    fn tunnels(&self) -> Option<RelayTunnels> {
        let state = self.cluster.store.state();
        if !tls::nodes_use_password(&state) {
            return None;
        }

        let loopback = [self.loopback_addresses(), self.loopback_addresses_for_reads()];
        Some(RelayTunnels {
            directory: self.tunnel_directory.clone(),
            ports: loopback.iter().filter_map(|addresses| addresses.first().copied()).collect(),
            cluster_ca_file: self.cluster.local_node.ca_file.clone(),
            fingerprints: tls::announced_fingerprints(&state),
        })
    }

    pub(crate) fn read_route(&self) -> ReadRoute {
        self.read_route.lock().clone()
    }

    /// Derives the route for reads from the latest instructions to the relay.
    fn update_read_route(&self) {
        let orders = Arc::clone(&self.orders.borrow());
        let servers = if orders.standbys.is_empty() { orders.active.as_slice() } else { orders.standbys.as_slice() };
        let has_near = servers.iter().any(|server| server.is_near);
        let preferred = servers.iter().filter(|server| server.is_near == has_near);
        let servers: Vec<SocketAddr> = preferred.flat_map(|server| server.addresses.clone()).collect();

        let mut route = self.read_route.lock();
        if route.servers != servers {
            *route = ReadRoute { servers, changes: route.changes + 1 };
        }
    }

    /// Returns whether the relay listens on one of the [`loopback_addresses`](Self::loopback_addresses).
    pub(crate) fn is_open(&self, address: SocketAddr) -> bool {
        let report = self.report.borrow();
        report.as_ref().is_ok_and(|report| report.open.iter().any(|open| loopback_address(open) == Some(address)))
    }

    /// Returns whether `address` is [open](Self::is_open) now, or reported so `within` that time.
    pub(crate) async fn wait_until_open(&self, address: SocketAddr, within: Duration) -> bool {
        let mut report = self.report.clone();
        let opened = async { while !self.is_open(address) && report.changed().await.is_ok() {} };
        timeout(within, opened).await.is_ok() && self.is_open(address)
    }

    /// Returns whether the relay has a route to a node that accepts writes.
    pub(crate) fn has_primary(&self) -> bool {
        self.orders.borrow().active.is_some()
    }

    /// Returns for how much longer than usual clients must be able to wait, because of a major upgrade.
    pub(crate) fn wait_extension(&self) -> Duration {
        let planned = planned_outage(&self.cluster.store.state());
        let has_primary = self.has_primary();
        self.wait_extension.lock().update(planned, has_primary, Instant::now())
    }

    /// Returns the generation in which the primary to which the relay has a route was promoted.
    pub(crate) fn primary_generation(&self) -> Option<RoleSince> {
        self.orders.borrow().active.as_ref().map(|server| server.promoted)
    }

    /// Returns the primary to which the relay has a route, if none of its addresses accepts a connection `within` that
    /// time.
    pub(crate) async fn unreachable_primary(&self, within: Duration) -> Option<UpstreamServer> {
        let mut orders = self.orders.subscribe();
        loop {
            let primary = orders.borrow().active.clone()?;
            let connect = |address: SocketAddr| async move {
                matches!(timeout(within, TcpStream::connect(address)).await, Ok(Ok(_)))
            };
            let attempts: FuturesUnordered<_> = primary.addresses.clone().into_iter().map(connect).collect();
            let has_changed = async { drop(orders.wait_for(|orders| orders.active.as_ref() != Some(&primary)).await) };
            tokio::select! {
                is_reachable = attempts.any(std::future::ready) => return (!is_reachable).then(|| primary.clone()),
                () = has_changed => {}
            }
        }
    }

    /// Waits until the relay has a route to a primary.
    pub(crate) async fn wait_for_primary(&self) {
        let mut orders = self.orders.subscribe();
        let _sender_is_alive = orders.wait_for(|orders| orders.active.is_some()).await;
    }

    /// Waits until the relay has a route to a primary that was promoted after `promoted`.
    pub(crate) async fn wait_for_primary_after(&self, promoted: Generation) {
        let is_newer = |server: &UpstreamServer| server.promoted > promoted.into();
        let mut orders = self.orders.subscribe();
        let _sender_is_alive = orders.wait_for(|orders| orders.active.as_ref().is_some_and(is_newer)).await;
    }

    /// Stops the relay, closing all its connections.
    pub(crate) async fn stop_relay(&self) {
        self.orders.send_modify(|orders| {
            *orders = Arc::new(RelayInstructions { ends: true, ..RelayInstructions::clone(orders) })
        });
        let mut report = self.report.clone();
        // The supervising task ends when the relay does.
        let ended = async { while report.changed().await.is_ok() {} };
        if timeout(RELAY_STOP_TIMEOUT, ended).await.is_err() {
            tracing::warn!("the relay for the local ports did not exit in time");
        }
    }

    /// Returns a status note for each local PostgreSQL port that is not open, for each standby that `max_read_lag`
    /// excludes, and if the relay has refused clients at its connection limit.
    pub(crate) fn status_notes(&self, node: &str) -> Vec<String> {
        let mut notes: Vec<String> = Vec::new();
        for (port, other) in self.config.conflicts.iter().filter(|_| !self.config.listen.is_empty()) {
            let key = if *port == self.config.port { "local.port" } else { "local.read_port" };
            notes.push(format!(
                "{node} has no local port {port} for the cluster's PostgreSQL, because {other} is {port} too. Set `{key}` to \
                 another port, or `local.listen = \"off\"` to do without"
            ));
        }
        notes.extend(self.read_limiter.lock().notes(node, &self.cluster.store.state()));
        match &*self.report.borrow() {
            Err(why) => notes.push(format!(
                "{node} has no local ports for the cluster's PostgreSQL: {why}. It tries again by itself"
            )),
            Ok(report) => {
                notes.extend(report.closed.iter().map(|(address, why)| {
                    format!(
                        "{node} does not serve the cluster's PostgreSQL at {address}: {why}. It takes the port once that has been \
                         free for a minute. `ss -ltnp` shows who has it. To use other ports, set `local.port` and \
                         `local.read_port`; to do without, set `local.listen = \"off\"`"
                    )
                }));
                if report.turned_away > 0 {
                    notes.push(format!(
                        "{node}: the local ports for PostgreSQL take {} connections at once, and have closed {} beyond that. \
                         {} are open now. Use a connection pool",
                        report.connections_max, report.turned_away, report.connections
                    ));
                }
            }
        }
        notes
    }

    /// Sends each change of the routing information to the relay. Runs until the node stops.
    pub(crate) async fn update_relay_routes(self: Arc<Self>, heard: Arc<Notify>) {
        let mut rounds = self.cluster.signals.rounds.subscribe();
        let mut records = self.cluster.consensus.records();
        let began = Instant::now();
        let (mut ports, mut checked_at) = (Vec::new(), None);
        loop {
            if checked_at.is_none_or(|at: Instant| at.elapsed() >= ROUTE_UPDATE_INTERVAL) {
                let has_pool = PoolSettings::of(&self.cluster.store.state()).is_some();
                ports =
                    relay_listen_ports(&self.config, self.has_ipv6, hasup_pool::program::may_start_elsewhere(has_pool));
                checked_at = Some(Instant::now());
            }
            let Routes { active, mut standbys, promoted, silent, addresses } = self.relay_routes(began.elapsed());
            let max_lag = self.cluster.store.state().options.max_read_lag;
            let freshness = self.cluster.heartbeats.freshness();
            let read_limit = self.read_limiter.lock().apply(max_lag, &freshness, &addresses, &mut standbys);

            let tunnels = self.tunnels();
            let wait_extension = self.wait_extension();
            let has_changed = self.orders.send_if_modified(|orders| {
                let is_known = active.is_some() || !orders.ports.is_empty() || began.elapsed() > STARTUP_GRACE_PERIOD;
                let ports = ports.clone();
                let new = RelayInstructions {
                    ports,
                    active,
                    standbys: standbys.into_values().collect(),
                    promoted,
                    silent,
                    tunnels,
                    wait_extension,
                    read_limit,
                    ..RelayInstructions::clone(orders)
                };
                let is_new = is_known && !orders.ends && **orders != new;
                if is_new {
                    *orders = Arc::new(new);
                }
                is_new
            });
            if has_changed {
                self.update_read_route();
            }
            let news = async {
                // A step may block the control loop, so also react to heartbeats and the store directly.
                tokio::select! {
                    changed = rounds.changed() => changed.is_ok(),
                    changed = records.changed() => changed.is_ok(),
                    () = heard.notified() => true,
                }
            };
            let interval = if max_lag.is_some() { LIMITED_ROUTE_UPDATE_INTERVAL } else { ROUTE_UPDATE_INTERVAL };
            if let Ok(false) = timeout(interval, news).await {
                return;
            }
        }
    }

    /// Returns the relay's routes. `listened` is how long this daemon has been receiving heartbeats.
    fn relay_routes(&self, listened: Duration) -> Routes {
        let (state, now) = (self.cluster.store.state(), boot_now());
        let plan = Arc::clone(&self.cluster.role.plan.borrow());
        let mut words: BTreeMap<NodeId, AgedReport> = self
            .cluster
            .heartbeats
            .view()
            .peers
            .into_iter()
            .map(|(node, peer)| (node, AgedReport { age: now.since(peer.proved_at), report: peer.report }))
            .collect();
        words.insert(
            self.cluster.local_node.me,
            AgedReport { report: plan.lease_intent.report.clone(), age: Duration::ZERO },
        );
        let record = state.assignment.as_ref().map(|record| &record.value);
        let lease = ProtocolTiming::from_options(&state.options).lease;
        let places: BTreeMap<NodeId, Vec<SocketAddr>> = state
            .members
            .values()
            .filter(|member| member.capabilities().serves_reads)
            .map(|member| {
                let bare = member.postgres_host.trim_matches(['[', ']']);
                let host = if bare.contains(':') { format!("[{bare}]") } else { bare.to_owned() };
                (
                    member.id,
                    self.cluster.network.resolver.to_socket_addrs(&[format!("{host}:{}", member.postgres_port)]),
                )
            })
            .collect();
        let zones = zones_of(&state);
        let own_zone = zones.of(self.cluster.local_node.me);
        let server = |node: &NodeId, promoted| UpstreamServer {
            addresses: places.get(node).cloned().unwrap_or_default(),
            promoted,
            is_here: *node == self.cluster.local_node.me,
            is_near: own_zone.is_some() && zones.of(*node) == own_zone,
        };
        // During minority writes, local programs are routed to this partitioned node.
        let is_alone =
            |record: &Assignment| record.node == self.cluster.local_node.me && plan.state == NodeState::ActiveMinority;
        let active = record.filter(|record| is_accepting_writes(record, &words, lease) || is_alone(record));
        // A converted standby lacks the pool's lookup function until it has followed the new primary.
        let is_upgrading = !self.wait_extension().is_zero();
        let is_on_timeline = |node: &NodeId| {
            let position = words.get(node).and_then(|word| word.report.data?.position);
            position.zip(record).is_some_and(|(position, record)| position.timeline == record.timeline)
        };
        let wal_end = record.and_then(|record| self.wal_end.lock().update(words.get(&record.node), lease, now));
        let standbys = places.keys().filter(|node| !is_upgrading || is_on_timeline(node)).filter(|node| {
            let is_shown = **node != self.cluster.local_node.me || self.is_replay_caught_up();
            is_shown && record.is_some_and(|record| should_get_reads(**node, record, &words, wal_end, lease))
        });
        let is_silent =
            |node: &NodeId| words.get(node).map_or(listened, |word| word.age) > lease + Duration::from_secs(1);
        let silent = places.iter().filter(|(node, _)| is_silent(node)).flat_map(|(_, sockets)| sockets.clone());
        Routes {
            active: active.map(|record| server(&record.node, record.promoted.into())),
            standbys: standbys.map(|node| (*node, server(node, RoleSince::default()))).collect(),
            promoted: record.map(|record| record.promoted.into()).unwrap_or_default(),
            silent: silent.collect(),
            addresses: places,
        }
    }

    /// Returns whether the virtual IP addresses for reads belong on this node. They belong on the nearly caught-up
    /// standby with the lowest node id, or on the active node if there is no such standby.
    pub(crate) fn should_hold_read_addresses(&self) -> bool {
        if !self.cluster.local_node.has_database {
            let state = self.cluster.store.state();
            let find = |wanted| {
                let is_in =
                    |node: &&NodeId| self.cluster.current_heartbeat_report(**node).is_some_and(|it| it.state == wanted);
                state.members.keys().find(is_in).copied()
            };
            return find(NodeState::Standby).or_else(|| find(NodeState::Active)) == Some(self.cluster.local_node.me);
        }
        let Routes { active, standbys, .. } = self.relay_routes(Duration::ZERO);
        let state = self.cluster.store.state();
        let standby = standbys.iter().find(|(node, _)| !is_replica(&state, **node)).map(|(_, server)| server);
        standby.or(active.as_ref()).is_some_and(|server| server.is_here)
    }

    /// Returns whether this node's standby has replayed nearly all the WAL that it has received.
    fn is_replay_caught_up(&self) -> bool {
        match &self.database.last_observation().facts {
            PostgresCondition::Live(live) => {
                let shown = live.replay_lsn.unwrap_or(Lsn(0));
                live.in_recovery && live.lsn.0.saturating_sub(shown.0) <= MAX_READ_LAG_BYTES
            }
            _ => false,
        }
    }
}

/// Returns the ports on which the relay should listen.
fn relay_listen_ports(config: &LocalPortsConfig, has_ipv6: bool, has_pgbouncer: bool) -> Vec<RelayPort> {
    let is_there =
        |host: &&Host| has_ipv6 || **host != Host::Ip(Ipv6Addr::LOCALHOST.into()) || config.listen.len() == 1;
    let hosts = config.listen.iter().filter(is_there);
    let both = |host: &Host| {
        [(config.port, false), (config.read_port, true)].map(|(port, is_for_reads)| RelayPort {
            address: Address { host: host.clone(), port }.to_string(),
            is_for_reads,
            yields: has_pgbouncer && port == PGBOUNCER_PORT,
        })
    };
    let is_taken = |port: &RelayPort| config.conflicts.keys().any(|taken| port.address.ends_with(&format!(":{taken}")));
    hosts.flat_map(both).filter(|port| !is_taken(port)).collect()
}

/// Returns the loopback address that reaches a listener on `address`, if there is one.
fn loopback_address(address: &str) -> Option<SocketAddr> {
    let address: SocketAddr = address.replace("localhost:", "127.0.0.1:").parse().ok()?;
    match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Some((Ipv4Addr::LOCALHOST, address.port()).into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Some((Ipv6Addr::LOCALHOST, address.port()).into()),
        ip => ip.is_loopback().then_some(address),
    }
}

fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

/// A node's latest heartbeat report and its age.
struct AgedReport {
    report: heartbeat::NodeReport,
    age: Duration,
}

/// Returns whether the assigned node reports in a recent heartbeat that it accepts writes.
fn is_accepting_writes(record: &Assignment, words: &BTreeMap<NodeId, AgedReport>, lease: Duration) -> bool {
    words.get(&record.node).filter(|_| !record.receives()).is_some_and(|word| {
        word.age <= lease && word.report.state == NodeState::Active && !word.report.rejects_clients()
    })
}

/// The last end of WAL that an active node has reported, and the time of that report.
///
/// After a step has changed its PostgreSQL, a node reports no position until it has observed the server again. Without
/// this value, the standbys' lag would be unknown then, and reads would go to the primary as it stops for a switchover.
#[derive(Debug, Default)]
struct ActiveWalEnd(Option<(Lsn, BootTime)>);

impl ActiveWalEnd {
    /// Records the active node's `report`, and returns the end of WAL unless that is too old.
    fn update(&mut self, report: Option<&AgedReport>, lease: Duration, now: BootTime) -> Option<Lsn> {
        let reported = report.and_then(|aged| Some((aged.report.data?.position?.lsn, now.before(aged.age))));
        self.0 = reported.or(self.0);
        self.0.filter(|(_, at)| now.since(*at) <= lease + MAX_WAL_END_REPORT_AGE).map(|(end, _)| end)
    }
}

/// Returns whether `node` is a standby that has replayed the WAL nearly up to `wal_end`, and can answer queries. A
/// site's receiver is such a standby too.
fn should_get_reads(
    node: NodeId,
    record: &Assignment,
    words: &BTreeMap<NodeId, AgedReport>,
    wal_end: Option<Lsn>,
    lease: Duration,
) -> bool {
    let Some(AgedReport { report, .. }) = words.get(&node).filter(|word| word.age <= lease) else { return false };
    // A former primary reports its end of WAL while it restarts, but a replay position only once it answers queries.
    let Some((replayed, wal_end)) = report.data.and_then(|data| data.replayed).zip(wal_end) else { return false };

    let readiness = |node: NodeId| words.get(&node).map(|it| Readiness::of_report(&it.report)).unwrap_or_default();
    (node != record.node || record.receives())
        && report.state == NodeState::Standby
        && !report.rejects_clients()
        && read_obstacle(&readiness(node), &readiness(record.node)).is_none()
        && wal_end.0.saturating_sub(replayed.0) <= MAX_READ_LAG_BYTES
}

#[cfg(test)]
mod tests {
    use hasup_base::types::{DataIncarnation, Generation, Timeline, WalPosition};
    use hasup_ha::condition::NodeCondition;
    use hasup_ha::heartbeat::DataReport;
    use hasup_ha::record::{AssignmentReason, SyncStandbySet};

    use super::*;

    fn aged_report(state: NodeState, lsn: u64, age_ms: u64) -> AgedReport {
        let position = Some(WalPosition { timeline: Timeline(1), lsn: Lsn(lsn) });
        let replayed = (state == NodeState::Standby).then_some(Lsn(lsn));
        let data = DataReport { incarnation: DataIncarnation(1), is_intact: true, position, stated: None, replayed };
        let report = heartbeat::NodeReport { state, data: Some(data), ..heartbeat::NodeReport::default() };
        AgedReport { report, age: Duration::from_millis(age_ms) }
    }

    #[test]
    fn writes_go_to_the_reported_active_node_and_reads_to_caught_up_standbys() {
        let record = Assignment {
            generation: Generation(2),
            node: NodeId(1),
            incarnation: DataIncarnation(1),
            promoted: Generation(2),
            timeline: Timeline(2),
            start: WalPosition { timeline: Timeline(1), lsn: Lsn(0) },
            why: AssignmentReason::Bootstrap,
            voter_sets: Vec::new(),
            commit_sets: vec![SyncStandbySet::none()],
            opened: true,
            since_opened: Vec::new(),
            site: None,
        };
        let lease = Duration::from_secs(2);
        let end = MAX_READ_LAG_BYTES + 100;
        let active = |word| is_accepting_writes(&record, &[(NodeId(1), word)].into(), lease);
        assert!(active(aged_report(NodeState::Active, end, 100)));
        assert!(!active(aged_report(NodeState::Active, end, 2001)), "its role may have ended since");
        assert!(!active(aged_report(NodeState::Promoting, end, 0)));

        let near = |first, second| {
            let wal_end = ActiveWalEnd::default().update(Some(&first), lease, BootTime::from_millis(60_000));
            should_get_reads(NodeId(2), &record, &[(NodeId(1), first), (NodeId(2), second)].into(), wal_end, lease)
        };
        let standby = |lsn| aged_report(NodeState::Standby, lsn, 0);
        assert!(near(aged_report(NodeState::Active, end, 0), standby(100)));
        assert!(near(aged_report(NodeState::Active, end, 9000), standby(100)), "reads go on in a failover");
        assert!(!near(aged_report(NodeState::Active, end, 0), standby(99)));
        let mut late = standby(end);
        late.report.data.as_mut().unwrap().replayed = Some(Lsn(99));
        assert!(
            !near(aged_report(NodeState::Active, end, 0), late),
            "the standby has received all WAL but replayed little"
        );
        let mut restarting = standby(end);
        restarting.report.data.as_mut().unwrap().replayed = None;
        assert!(!near(aged_report(NodeState::Active, end, 0), restarting), "the former primary accepts no logins yet");
        let mut damaged = standby(end);
        damaged.report.troubles.insert(NodeCondition::DataDamaged);
        assert!(!near(aged_report(NodeState::Active, end, 0), damaged));
        assert!(!near(aged_report(NodeState::Active, end, 13_000), standby(end)), "the standby's lag is unknown");
        assert!(!near(aged_report(NodeState::Active, end, 0), aged_report(NodeState::Rejoining, end, 0)));
        assert!(
            !should_get_reads(NodeId(1), &record, &[(NodeId(1), standby(end))].into(), Some(Lsn(end)), lease),
            "it is to become active"
        );
    }

    #[test]
    fn end_of_wal_outlasts_reports_without_a_position_for_a_while() {
        let mut stopping = aged_report(NodeState::Active, 0, 0);
        stopping.report.data.as_mut().unwrap().position = None;
        let mut wal_end = ActiveWalEnd::default();
        let mut update = |report: &AgedReport, millis| {
            wal_end.update(Some(report), Duration::from_secs(1), BootTime::from_millis(millis))
        };

        assert_eq!(update(&stopping, 0), None);
        assert_eq!(update(&aged_report(NodeState::Active, 7, 100), 1100), Some(Lsn(7)));
        assert_eq!(update(&stopping, 12_000), Some(Lsn(7)));
        assert_eq!(update(&stopping, 12_001), None);
    }

    #[test]
    fn pgbouncer_has_priority_on_its_port_and_unavailable_addresses_are_skipped() {
        let listen = ["127.0.0.1", "::1"].map(|host| host.parse().unwrap()).to_vec();
        let mut config = LocalPortsConfig { listen, port: 6432, read_port: 6433, conflicts: BTreeMap::new() };
        let told = |config: &LocalPortsConfig, has_ipv6| {
            let ports = relay_listen_ports(config, has_ipv6, true).into_iter();
            ports.map(|port| (port.address, port.is_for_reads, port.yields)).collect::<Vec<_>>()
        };
        let port = |address: &str, is_for_reads, yields| (address.to_owned(), is_for_reads, yields);
        assert_eq!(told(&config, false), [port("127.0.0.1:6432", false, true), port("127.0.0.1:6433", true, false)]);
        assert_eq!(told(&config, true)[2..], [port("[::1]:6432", false, true), port("[::1]:6433", true, false)]);
        config.conflicts.insert(6432, "postgres.port");
        assert_eq!(told(&config, false), [port("127.0.0.1:6433", true, false)]);
    }
}
