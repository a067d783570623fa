//! Checks whether other nodes can reach this node's PostgreSQL.
//!
//! A firewall may pass hasup's ports but not PostgreSQL's, or the advertised address may be wrong. Such a node works as
//! a standby, but no standby could follow it as the active node. The problem is reported, and among equal candidates
//! the node is made active last. If only some nodes fail to connect, they are at fault, and learn of that from this one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::{sleep_about, sleep_at_least};
use hasup_base::types::NodeId;
use hasup_ha::condition::NodeCondition;
use hasup_ha::record::Member;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::PostgresCondition;
use hasup_services::{AddressState, RootClient};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::LocalDatabase;
use super::guard_link::GuardLink;
use super::listeners::PostgresListenAddresses;
use crate::cluster::Cluster;
use crate::cluster::problem_source::{LastCheck, ProblemSource};

/// The interval for asking the other nodes to probe this node's PostgreSQL. Each probe costs a connection and a
/// PostgreSQL process.
const REMOTE_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The delay before the next probe after a node could not connect.
const REMOTE_PROBE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The interval for checking whether PostgreSQL responds, before the first probe.
const FIRST_PROBE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval at which this node checks that its own PostgreSQL is listening. With the second check, a closed port is
/// reported within the 5 s that the manual promises.
pub(crate) const LISTEN_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The delay before a second check confirms that PostgreSQL is not listening.
const LISTEN_CHECK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Timeout for a probe's TCP connection. The peer's response may take one second more.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of consecutive failed probes after which PostgreSQL counts as unreachable. A server flooded with
/// connections may delay a single one.
const REQUIRED_PROBE_FAILURES: u32 = 3;

/// Monitors whether clients and other nodes can connect to this node's PostgreSQL.
pub(crate) struct PostgresReachability {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    root: RootClient,
    /// Whether several consecutive probes by the other data nodes have failed to connect to this node's PostgreSQL.
    pub(crate) is_unreachable: AtomicBool,
    /// Whether the first probes of this daemon have not finished, or have failed too few times for a conclusion.
    pub(crate) is_undecided: AtomicBool,
    /// The last time that a peer could connect, that enough probes had failed, or that there was no peer to ask.
    pub(crate) last_probe: LastCheck,
    /// The last time that `listeners` was known for all declared addresses.
    pub(crate) last_listen_check: LastCheck,
    /// Whether this node's PostgreSQL runs but accepts no connections on the address given to clients.
    pub(crate) is_not_listening: AtomicBool,
    /// The addresses on which PostgreSQL listens.
    pub(crate) listeners: PostgresListenAddresses,
}

impl PostgresReachability {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &Arc<LocalDatabase>,
        guard: &GuardLink,
        root: &RootClient,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            guard: guard.clone(),
            root: root.clone(),
            is_unreachable: AtomicBool::default(),
            is_undecided: AtomicBool::new(true),
            last_probe: LastCheck::default(),
            last_listen_check: LastCheck::default(),
            is_not_listening: AtomicBool::default(),
            listeners: PostgresListenAddresses::default(),
        }
    }

    /// Periodically asks the other data nodes whether they can reach this node's PostgreSQL. Runs until the node stops.
    pub(crate) async fn monitor_postgres_reachability(self: Arc<Self>) {
        while !self.is_postgres_responding() {
            sleep_at_least(FIRST_PROBE_POLL_INTERVAL).await;
        }

        let mut failures = 0;
        let mut lone_failures = BTreeMap::new();
        loop {
            self.cluster.check_rounds.record(ProblemSource::PostgresPort);
            let responses = if self.is_postgres_responding() { self.request_peer_probes().await } else { Vec::new() };

            lone_failures = count_lone_failures(&lone_failures, &responses);
            let failing = lone_failures.iter().filter(|(_, count)| **count >= REQUIRED_PROBE_FAILURES);
            self.cluster.network.link_health.record_postgres_unreached_by(failing.map(|(node, _)| *node).collect());

            // A node that fails on its own proves nothing while the one that could connect is away.
            let others = responses.iter().filter(|(node, _)| !lone_failures.contains_key(node));
            let answers: Vec<bool> = others.map(|(_, reaches)| *reaches).collect();
            failures = count_probe_failures(failures, &answers);
            let is_unreached = failures >= REQUIRED_PROBE_FAILURES;
            if self.is_unreachable.swap(is_unreached, Ordering::Relaxed) != is_unreached {
                match is_unreached {
                    true => {
                        tracing::error!(
                            "{}",
                            NodeCondition::PostgresUnreached.describe(self.cluster.local_node.name.as_str())
                        )
                    }
                    false => tracing::info!("other nodes can reach this node's PostgreSQL again"),
                }
                self.cluster.signals.wake_control_loop.notify_one();
            }

            let is_alone = self.cluster.other_data_node_names(&self.cluster.store.state()).is_empty();
            if answers.contains(&true) || is_unreached || is_alone {
                self.last_probe.record();
            }
            // Peers that do not answer must not keep this node from being ready.
            if failures == 0 || is_unreached || answers.is_empty() {
                self.is_undecided.store(false, Ordering::Relaxed);
            }

            let is_settled = failures == 0 && lone_failures.is_empty() && self.last_probe.is_current(boot_now());
            sleep_at_least(if is_settled { REMOTE_PROBE_INTERVAL } else { REMOTE_PROBE_RETRY_DELAY }).await;
        }
    }

    /// Periodically checks that this node's running PostgreSQL accepts connections on the addresses given to clients.
    /// Runs until the node stops.
    pub(crate) async fn monitor_postgres_listening(self: Arc<Self>) {
        loop {
            self.cluster.check_rounds.record(ProblemSource::ListenAddresses);
            sleep_about(LISTEN_CHECK_INTERVAL).await;
            let own = self.cluster.store.state().members.get(&self.cluster.local_node.me).cloned();
            if let Some(own) = own.filter(|_| self.guard.postgres_process().is_some()) {
                let has_addresses = self.root.status().is_some_and(|status| !status.addresses.is_empty());
                if !has_addresses {
                    self.last_listen_check.record();
                } else if self.is_postgres_responding() {
                    match self.listeners.refresh(own.postgres_port) {
                        Ok(()) => self.last_listen_check.record(),
                        Err(error) => {
                            tracing::debug!(%error, "could not read at which addresses PostgreSQL listens, retrying");
                        }
                    }
                }

                let mut listens = self.postgres_listens_on_all_addresses(&own).await;
                if !listens {
                    // PostgreSQL may just be starting.
                    sleep(LISTEN_CHECK_RETRY_DELAY).await;
                    listens = self.postgres_listens_on_all_addresses(&own).await;
                }
                self.is_not_listening.store(!listens, Ordering::Relaxed);
            }
        }
    }

    /// Returns whether PostgreSQL responds locally. If it does not, remote probes are meaningless.
    fn is_postgres_responding(&self) -> bool {
        matches!(self.database.last_observation().facts, PostgresCondition::Live(_))
    }

    async fn request_peer_probes(&self) -> Vec<(NodeId, bool)> {
        let state = self.cluster.store.state();
        let others = state
            .members
            .values()
            .filter(|member| member.id != self.cluster.local_node.me && member.capabilities().holds_data);
        let limit = CONNECT_TIMEOUT + Duration::from_secs(1);
        let asked = others.map(|member| {
            // Use the bulk connection, so that no heartbeat waits for this call.
            let call =
                self.cluster.network.peers.call(member.id, MemberProtocol::Bulk, PeerRequest::ReachPostgres, limit);
            async move {
                match call.await {
                    Ok(PeerResponse::ReachesPostgres(reaches)) => Some((member.id, reaches)),
                    Ok(_) | Err(_) => None,
                }
            }
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Returns whether this node's PostgreSQL accepts connections on its own address and on each declared address that
    /// is assigned here.
    async fn postgres_listens_on_all_addresses(&self, own: &Member) -> bool {
        let declared = self.root.status().map(|status| status.addresses).unwrap_or_default();
        let here = declared.iter().filter(|address| address.state == AddressState::Here);
        let tries = here.map(|address| TcpStream::connect(SocketAddr::new(address.ip, own.postgres_port)));
        let tries: Vec<_> = tries.map(|tried| timeout(CONNECT_TIMEOUT, tried)).collect();
        // Only a refused connection counts: an address that is just being removed is not a fault.
        let is_refused = |tried: &Result<std::io::Result<TcpStream>, _>| matches!(tried, Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused);
        !join_all(tries).await.iter().any(is_refused) && self.probe_postgres_port_of(own).await
    }

    /// Tries to open a TCP connection to the PostgreSQL port of `member`, at the addresses that standbys use for
    /// replication. Returns whether that succeeded.
    pub(crate) async fn probe_postgres_port_of(&self, member: &Member) -> bool {
        let (host, port) = (member.postgres_host.trim_matches(['[', ']']), member.postgres_port);
        let known = self.cluster.network.resolver.cached_ips(host);
        if known.is_empty() {
            return matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await, Ok(Ok(_)));
        }
        // One working address suffices, as a standby tries each in turn.
        let tries = known.iter().map(|ip| timeout(CONNECT_TIMEOUT, TcpStream::connect(SocketAddr::new(*ip, port))));
        join_all(tries).await.iter().any(|tried| matches!(tried, Ok(Ok(_))))
    }
}

/// Returns the new count of consecutive failed probes. One successful peer resets it, and a round without responses
/// leaves it unchanged.
fn count_probe_failures(failures: u32, answers: &[bool]) -> u32 {
    match (answers.contains(&true), answers.is_empty()) {
        (true, _) => 0,
        (false, true) => failures,
        (false, false) => failures.saturating_add(1),
    }
}

/// Returns the new count of consecutive failed probes of each node that fails although another one connects. A node
/// that responds alone keeps its count.
fn count_lone_failures(before: &BTreeMap<NodeId, u32>, responses: &[(NodeId, bool)]) -> BTreeMap<NodeId, u32> {
    let is_reached = responses.iter().any(|(_, reaches)| *reaches);
    let failed = responses.iter().filter(|(_, reaches)| !reaches).map(|(node, _)| *node);
    let count_of = |node: NodeId| match before.get(&node).copied() {
        count if is_reached => Some(count.unwrap_or(0).saturating_add(1)),
        count => count.filter(|_| responses.len() == 1),
    };
    failed.filter_map(|node| Some((node, count_of(node)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_blamed_only_for_failures_that_another_does_not_share() {
        let before = BTreeMap::from([(NodeId(3), 2)]);
        let count_after = |responses: &[(u64, bool)]| {
            let responses: Vec<_> = responses.iter().map(|(node, reaches)| (NodeId(*node), *reaches)).collect();
            count_lone_failures(&before, &responses)
                .into_iter()
                .map(|(node, count)| (node.0, count))
                .collect::<Vec<_>>()
        };
        assert_eq!(count_after(&[(2, true), (3, false)]), [(3, 3)]);
        assert_eq!(count_after(&[(3, false)]), [(3, 2)]);
        for responses in [&[(2, false), (3, false)][..], &[(2, true), (3, true)], &[(2, false)]] {
            assert!(count_after(responses).is_empty(), "{responses:?}");
        }
    }

    #[test]
    fn failed_probes_count_until_one_peer_succeeds() {
        let rounds: [&[bool]; 6] = [&[false], &[], &[false, false], &[true, false], &[], &[false]];
        let counted = rounds.iter().scan(0, |failures, answers| {
            *failures = count_probe_failures(*failures, answers);
            Some(*failures)
        });
        assert_eq!(counted.collect::<Vec<_>>(), [1, 1, 2, 0, 0, 1]);
    }
}
