//! A cache of the members' resolved host names, refreshed in a background task.
//!
//! A DNS outage must neither block anything nor disconnect nodes that know each other: the name server may have been on
//! the machine that failed. The last result for a name stays valid until a lookup returns a different one. Persistent
//! failures are reported.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Error, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hasup_api::problem::{Problem, ProblemCode};
use hasup_base::config::{Address, Host};
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::wait_about;
use hasup_base::types::{BootTime, NodeId};
use hasup_ha::record::Member;
use hasup_store::tables::ReplicatedState;
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::Cluster;
use super::problem_source::{LastCheck, Observation, ProblemSource};

/// The interval for resolving the members' host names again.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for one DNS lookup. The names of members that joined meanwhile wait for the next round.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a name must fail to resolve before it is reported. It outlasts a restart of the name server.
const LOOKUP_FAILURE_WARNING_DELAY: Duration = Duration::from_secs(15);

/// The cache of the last known IP addresses of the members' host names.
#[derive(Debug, Default)]
pub(crate) struct MemberDnsCache {
    memory: Mutex<LookupResults>,
    last_check: LastCheck,
}

#[derive(Debug, Default)]
struct LookupResults {
    known: BTreeMap<String, Vec<IpAddr>>,
    /// For each name that does not resolve, the time of the first failure and the latest error.
    failing: BTreeMap<String, (BootTime, String)>,
    /// Incremented whenever a name resolves to different addresses.
    version: u64,
}

impl LookupResults {
    /// Records the result of a DNS lookup of `name`. Returns whether its cached IP addresses have changed.
    fn record_lookup(&mut self, now: BootTime, name: String, found: std::io::Result<Vec<IpAddr>>) -> bool {
        let mut found = match found {
            Ok(found) if found.is_empty() => return self.record_failure(now, name, "it has no address".to_owned()),
            Ok(found) => found,
            Err(error) => return self.record_failure(now, name, error.to_string()),
        };
        self.failing.remove(&name);
        // Name servers rotate the order of the addresses.
        found.sort();
        found.dedup();
        if self.known.get(&name) == Some(&found) {
            return false;
        }
        self.known.insert(name, found);
        self.version += 1;
        true
    }

    fn record_failure(&mut self, now: BootTime, name: String, why: String) -> bool {
        self.failing.entry(name).or_insert((now, String::new())).1 = why;
        false
    }
}

impl MemberDnsCache {
    /// Returns a counter that is incremented whenever a name resolves to different addresses.
    pub(crate) fn version(&self) -> u64 {
        self.memory.lock().version
    }

    /// Returns the cached IP addresses of a member's host name. Empty if `host` is itself an IP address.
    pub(crate) fn cached_ips(&self, host: &str) -> Vec<IpAddr> {
        let Ok(Host::Name(name)) = host.parse() else { return Vec::new() };
        self.memory.lock().known.get(&name).cloned().unwrap_or_default()
    }

    /// Converts `host:port` strings to socket addresses, using the cached results for names.
    pub(crate) fn to_socket_addrs(&self, addresses: &[String]) -> Vec<SocketAddr> {
        let memory = self.memory.lock();
        let mut sockets = Vec::new();
        for Address { host, port } in addresses.iter().filter_map(|address| Address::parse(address, 0).ok()) {
            match host {
                Host::Ip(ip) => sockets.push(SocketAddr::new(ip, port)),
                Host::Name(name) => {
                    sockets.extend(memory.known.get(&name).into_iter().flatten().map(|ip| SocketAddr::new(*ip, port)));
                }
            }
        }
        sockets
    }

    /// Returns `addresses`, followed by the cached socket addresses of their host names.
    pub(crate) fn append_cached_ip_addresses(&self, addresses: &[String]) -> Vec<String> {
        let known = self.to_socket_addrs(addresses).into_iter().map(|socket| socket.to_string());
        let known: Vec<String> = known.filter(|known| !addresses.contains(known)).collect();
        addresses.iter().cloned().chain(known).collect()
    }

    /// Returns whether the host names of the members other than `me` resolve.
    pub(crate) fn observation(&self, now: BootTime, me: NodeId, state: &ReplicatedState) -> Observation {
        self.last_check.observation(self.dns_failure_warnings(now, me, state))
    }

    /// Records a finished round of lookups as a check, unless a name has only just begun to fail.
    fn record_round(&self, now: BootTime) {
        if self.memory.lock().failing.values().all(|(since, _)| now.since(*since) >= LOOKUP_FAILURE_WARNING_DELAY) {
            self.last_check.record_at(now);
        }
    }

    /// Returns a warning for each member's host name that has persistently failed to resolve.
    fn dns_failure_warnings(&self, now: BootTime, me: NodeId, state: &ReplicatedState) -> Vec<Problem> {
        let memory = self.memory.lock();
        let mut problems = Vec::new();
        for member in state.members.values().filter(|member| member.id != me) {
            for name in host_names_of(member) {
                let Some((since, why)) = memory.failing.get(&name) else { continue };
                if now.since(*since) < LOOKUP_FAILURE_WARNING_DELAY {
                    continue;
                }
                let instead = match memory.known.get(&name) {
                    Some(known) => {
                        let known: Vec<String> = known.iter().map(ToString::to_string).collect();
                        format!("hasup uses its last known address meanwhile: {}", known.join(", "))
                    }
                    None => format!("{} cannot be reached by that name", member.name),
                };
                let message = format!(
                    "this machine cannot resolve {name}, the host name of {} ({why}); {instead}. Check with \
                     `getent hosts {name}`",
                    member.name
                );
                problems.push(Problem::new(ProblemCode::NameUnresolved, message).on_node(&member.name).named(name));
            }
        }
        problems
    }
}

/// Returns the host names under which a member is reached, excluding IP addresses.
fn host_names_of(member: &Member) -> BTreeSet<String> {
    let peers = member.peer_addresses.iter().filter_map(|address| Some(Address::parse(address, 0).ok()?.host));
    let hosts = peers.chain(member.postgres_host.parse::<Host>());
    hosts.filter_map(|host| if let Host::Name(name) = host { Some(name) } else { None }).collect()
}

/// Periodically resolves the members' host names. Runs until the node stops.
pub(crate) async fn refresh_member_dns_cache(cluster: Arc<Cluster>) {
    let mut states = cluster.store.records();
    loop {
        cluster.check_rounds.record(ProblemSource::HostNames);
        let state = cluster.store.state();
        // Include this node's own names: the relay routes local programs to it.
        let names: BTreeSet<String> = state.members.values().flat_map(|member| host_names_of(member)).collect();
        {
            let mut memory = cluster.network.resolver.memory.lock();
            memory.known.retain(|name, _| names.contains(name));
            memory.failing.retain(|name, _| names.contains(name));
        }
        let mut lookups: FuturesUnordered<_> = names
            .into_iter()
            .map(|name| async move {
                let found = match timeout(LOOKUP_TIMEOUT, lookup_host((name.as_str(), 0))).await {
                    Ok(Ok(found)) => Ok(found.map(|socket| socket.ip()).collect()),
                    Ok(Err(error)) => Err(error),
                    Err(_) => Err(Error::new(ErrorKind::TimedOut, "no answer")),
                };
                (name, found)
            })
            .collect();
        // Apply each result as it arrives, so that a name whose server does not respond delays no other.
        while let Some((name, found)) = lookups.next().await {
            if cluster.network.resolver.memory.lock().record_lookup(boot_now(), name, found) {
                cluster.signals.wake_control_loop.notify_one();
            }
        }
        if state.members.contains_key(&cluster.local_node.me) {
            cluster.network.resolver.record_round(boot_now());
        }

        let index = state.members_index;
        let changed = states.wait_for(|applied| applied.state.members_index != index);
        if let Some(Err(_)) = wait_about(LOOKUP_INTERVAL, changed).await.map(|changed| changed.map(drop)) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use hasup_api::problem::messages_of;
    use hasup_ha::record::MemberKind;

    use super::*;

    #[test]
    fn cached_addresses_survive_a_dns_outage() {
        let resolver = MemberDnsCache::default();
        let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
        let learn = |found: std::io::Result<Vec<IpAddr>>| {
            resolver.memory.lock().record_lookup(BootTime(0), "db1.example".to_owned(), found)
        };
        let addresses = ["DB1.example:7400".to_owned(), "10.0.0.9:7400".to_owned(), "[fd00::1]:7400".to_owned()];
        assert_eq!(resolver.to_socket_addrs(&addresses).len(), 2);
        assert!(learn(Ok(vec![ip(2), ip(1)])));
        assert!(!learn(Ok(vec![ip(1), ip(2)])), "the same in another order");
        let version = resolver.version();
        assert!(!learn(Ok(Vec::new())));
        assert!(!learn(Err(std::io::Error::other("Temporary failure in name resolution"))));
        assert_eq!((resolver.version(), resolver.cached_ips("db1.example")), (version, vec![ip(1), ip(2)]));
        assert_eq!(
            resolver.append_cached_ip_addresses(&addresses),
            ["DB1.example:7400", "10.0.0.9:7400", "[fd00::1]:7400", "10.0.0.1:7400", "10.0.0.2:7400"]
        );
        assert_eq!(resolver.cached_ips("10.0.0.9"), Vec::<IpAddr>::new());
        assert!(learn(Ok(vec![ip(3)])));
        assert_eq!(resolver.cached_ips("db1.example"), [ip(3)]);
    }

    #[test]
    fn persistent_lookup_failure_is_reported_once_and_again_after_a_new_failure() {
        let member = |id: u64| Member {
            id: NodeId(id),
            name: format!("n{id}").parse().unwrap(),
            kind: MemberKind::Data,
            peer_addresses: vec![format!("db{id}.example:7400"), "10.0.0.9:7400".to_owned()],
            api_address: format!("api{id}.example:7401"),
            // This repeats the host name of the peer address.
            postgres_host: format!("db{id}.example"),
            postgres_port: 5432,
            pulse_key: [0; 32],
            priority: 100,
            nofailover: false,
            version: String::new(),
        };
        let members = [1, 2, 3].map(|id| (NodeId(id), Arc::new(member(id))));
        let mut state = ReplicatedState::default();
        state.members.extend(members);
        let resolver = MemberDnsCache::default();
        let at = |second: u64| BootTime::from_millis(1000 * second);
        let learn = |second: u64, host: &str, found: std::io::Result<Vec<IpAddr>>| {
            resolver.memory.lock().record_lookup(at(second), host.to_owned(), found);
        };
        let fail = |second: u64, host: &str| learn(second, host, Err(std::io::Error::other("no answer")));
        let told = |second: u64| messages_of(&resolver.dns_failure_warnings(at(second), NodeId(1), &state));

        for second in (100..=114).step_by(3) {
            fail(second, "db2.example");
            fail(second, "db1.example");
            assert_eq!(told(second), Vec::<String>::new(), "second {second}: it may be a restart");
        }
        let warnings = told(115);
        assert_eq!(warnings.len(), 1, "one name, and nothing of this node's own: {warnings:?}");
        let begin = "this machine cannot resolve db2.example, the host name of n2 (no answer); n2 cannot be reached by that name.";
        assert!(warnings[0].starts_with(begin), "{warnings:?}");
        fail(118, "db2.example");
        assert_eq!(told(118), warnings, "the same as long as it lasts");

        learn(121, "db2.example", Ok(vec![[10, 0, 0, 2].into()]));
        assert_eq!(told(121), Vec::<String>::new(), "it has healed");
        fail(124, "db2.example");
        assert_eq!(told(138), Vec::<String>::new(), "the time before does not count");
        let warnings = told(139);
        assert!(warnings[0].contains("hasup uses its last known address meanwhile: 10.0.0.2."), "{warnings:?}");
    }
}
