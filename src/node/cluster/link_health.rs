//! Turns the observations of the network between the members into this node's conditions and problems.
//!
//! A firewall may refuse new connections while established ones continue, which shows only after the next failover or
//! restart. Each node therefore keeps opening connections to the others' peer ports. The members exchange their
//! findings in the responses to the probes of [`super::link_check`], and [`super::link_blame`] names the node at fault.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::problem::{Problem, ProblemCode};
use hasup_base::gate::Gate;
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_about;
use hasup_base::types::{BootTime, NodeId};
use hasup_ha::condition::NodeCondition;
use hasup_net::peer::LinkFindings;
use hasup_store::tables::ReplicatedState;
use hasup_store::tables::releases::member_too_old_for;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::link_blame::{Direction, LinkMap, connects_to_nobody};
use super::link_check::probed_members;
use super::packet_loss::LossHistory;
use super::{Cluster, member_name};

/// The interval between the starts of two new connections to a member.
const CONNECT_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for a new connection. It covers one retransmission of a lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of consecutive new connections that must fail for a link to count as broken, which takes about 15 s.
const REQUIRED_CONNECT_FAILURES: u32 = 5;
/// The number of consecutive rounds, of a second each, after which a link counts as working. After a repair, the other
/// nodes have noticed it by then, and are not blamed for being the last to fail.
const REQUIRED_GOOD_ROUNDS: u32 = 6;
/// The number of rounds within which a broken or lossy link is found.
const DETECTION_ROUNDS: u32 = 20;
/// The age up to which a member's findings count. On a lossy link, TCP may deliver no response for many seconds.
const FINDINGS_MAX_AGE: Duration = Duration::from_secs(15);

/// This node's knowledge of its link with one member.
#[derive(Debug, Default)]
struct Link {
    /// The number of rounds for which this daemon has observed the link.
    rounds: u32,
    /// The number of consecutive new connections that have failed, and the latest error.
    connect_failures: Option<(u32, String)>,
    /// The number of consecutive rounds in which both the established and new connections worked.
    good_rounds: u32,
    loss: LossHistory,
    /// The member's own findings, and the time of their arrival.
    findings: Option<(BootTime, LinkFindings)>,
}

/// The result of the latest round.
#[derive(Debug, Default)]
struct Assessment {
    findings: LinkFindings,
    culprits: BTreeMap<Direction, NodeId>,
    conditions: BTreeSet<NodeCondition>,
    /// The details of the broken links that involve this node, by the node at fault.
    broken_link_problems: BTreeMap<NodeId, Problem>,
    lossy_link_problems: Vec<Problem>,
}

/// The health of this node's links with the other members.
#[derive(Debug, Default)]
pub(crate) struct LinkHealth {
    links: Mutex<BTreeMap<NodeId, Link>>,
    postgres_unreached_by: Mutex<Vec<NodeId>>,
    assessment: Mutex<Assessment>,
}

impl LinkHealth {
    /// Returns this node's findings, for the other members.
    pub(crate) fn findings(&self) -> LinkFindings {
        self.assessment.lock().findings.clone()
    }

    /// Returns the conditions of the network for which this node is at fault.
    pub(crate) fn conditions(&self) -> BTreeSet<NodeCondition> {
        self.assessment.lock().conditions.clone()
    }

    /// Returns the details of the broken links for which `node` is at fault, if they involve this node.
    pub(crate) fn broken_link_problem(&self, node: NodeId) -> Option<Problem> {
        self.assessment.lock().broken_link_problems.get(&node).cloned()
    }

    /// Returns a problem for each lossy link that no node's [`NodeCondition::PacketLoss`] explains.
    pub(crate) fn lossy_link_problems(&self) -> Vec<Problem> {
        self.assessment.lock().lossy_link_problems.clone()
    }

    /// Records the members that keep failing to connect to this node's PostgreSQL, although another member can.
    pub(crate) fn record_postgres_unreached_by(&self, nodes: Vec<NodeId>) {
        *self.postgres_unreached_by.lock() = nodes;
    }

    /// Returns whether each link has been observed for long enough to find a fault that it has had since the start.
    pub(super) fn is_conclusive(&self) -> bool {
        let is_decided = |link: &Link| {
            let looks_well = link.good_rounds >= REQUIRED_GOOD_ROUNDS && link.loss.is_flawless();
            looks_well || link.rounds >= DETECTION_ROUNDS
        };
        self.links.lock().values().all(is_decided)
    }

    pub(super) fn connects_to_nobody(&self) -> bool {
        connects_to_nobody(&self.assessment.lock().findings)
    }

    pub(super) fn record_findings_of(&self, node: NodeId, findings: LinkFindings) {
        self.links.lock().entry(node).or_default().findings = Some((boot_now(), findings));
    }

    fn record_connect(&self, node: NodeId, error: Option<String>) {
        let mut links = self.links.lock();
        let link = links.entry(node).or_default();
        let count = link.connect_failures.as_ref().map_or(0, |(count, _)| *count);
        link.connect_failures = error.map(|error| (count.saturating_add(1), error));
    }
}

/// The results of one round of probes over the established connections.
pub(super) struct ProbeRound {
    pub(super) responded: BTreeSet<NodeId>,
    /// The members whose probes have been failing for long, each with a description of the latest error.
    pub(super) errors: BTreeMap<NodeId, String>,
}

/// Updates this node's findings, conditions and problems after a round of probes.
pub(super) fn assess_links(cluster: &Cluster, state: &ReplicatedState, mut round: ProbeRound) {
    let me = cluster.local_node.me;
    let health = &cluster.network.link_health;
    let peers = probed_members(cluster, state);
    let reports: BTreeMap<_, _> =
        peers.filter_map(|node| Some((node, cluster.current_heartbeat_report(node)?))).collect();
    let reachable: BTreeSet<NodeId> = reports.keys().copied().collect();
    let map = update_links(cluster, state, &reachable, &mut round);

    let loses_packets = map.loses_packets(me, &reachable);
    let is_lossy_node = |node: NodeId| match reports.get(&node) {
        Some(report) => report.troubles.contains(&NodeCondition::PacketLoss),
        None => node == me && loses_packets,
    };
    let lossy_links = map.lossy_links().into_iter();
    let unexplained = lossy_links.filter(|(first, second)| !is_lossy_node(*first) && !is_lossy_node(*second));
    let lossy_link_problems = unexplained.map(|link| lossy_link_problem(link, state)).collect();

    let previous = health.assessment.lock().culprits.clone();
    let mut culprits = map.blame_broken_links(&previous);
    // Heavy packet loss also stalls connections, which is neither a second fault nor one of the other end.
    culprits.retain(|direction, _| !is_lossy_node(direction.from) && !is_lossy_node(direction.to));
    if member_too_old_for(state, Gate::Readiness).is_some() {
        // An older member reports no findings, and would never take the blame.
        culprits = culprits.into_keys().map(|direction| (direction, direction.from)).collect();
    }

    let unreached_postgres = if loses_packets { Vec::new() } else { map.postgres_unreached_by(me) };
    let is_link_broken = culprits.values().any(|culprit| *culprit == me) || !unreached_postgres.is_empty();
    let is_unreached = culprits.iter().any(|(direction, culprit)| direction.to == me && *culprit == me);
    let raised = [
        (NodeCondition::LinkBroken, is_link_broken),
        (NodeCondition::PeerPortUnreached, is_unreached),
        (NodeCondition::PacketLoss, loses_packets),
    ];
    let conditions: BTreeSet<_> = raised.into_iter().filter_map(|(it, is_raised)| is_raised.then_some(it)).collect();

    // An unreachable member is reported as such.
    round.errors.retain(|node, _| reachable.contains(node));
    let details = BrokenLinkDetails { me, state, culprits: &culprits, errors: &round.errors, unreached_postgres };
    let broken_link_problems = state.members.keys().filter_map(|node| Some((*node, details.problem_of(*node)?)));
    let broken_link_problems = broken_link_problems.collect();

    let findings = map.0.get(&me).cloned().unwrap_or_default();
    let mut assessment = health.assessment.lock();
    if assessment.conditions != conditions {
        cluster.signals.wake_control_loop.notify_one();
    }
    *assessment = Assessment { findings, culprits, conditions, broken_link_problems, lossy_link_problems };
}

/// Records `round` in each link, and adds the errors of new connections to it. Returns all current findings.
fn update_links(
    cluster: &Cluster,
    state: &ReplicatedState,
    reachable: &BTreeSet<NodeId>,
    round: &mut ProbeRound,
) -> LinkMap {
    let me = cluster.local_node.me;
    let health = &cluster.network.link_health;
    let now = boot_now();
    let mut map = LinkMap::default();
    let mut own = LinkFindings::default();
    own.postgres_unreached_by.clone_from(&health.postgres_unreached_by.lock());

    let mut links = health.links.lock();
    links.retain(|node, _| probed_members(cluster, state).any(|probed| probed == *node));
    for node in probed_members(cluster, state) {
        let link = links.entry(node).or_default();
        let works = round.responded.contains(&node) && link.connect_failures.is_none();
        link.rounds = link.rounds.saturating_add(1);
        link.good_rounds = if works { link.good_rounds.saturating_add(1) } else { 0 };
        link.loss.record(cluster.heartbeats.datagram_counts(node));

        if let Some((count, error)) = &link.connect_failures
            && *count >= REQUIRED_CONNECT_FAILURES
            && reachable.contains(&node)
        {
            let description = format!("{}: new connections fail: {error}", member_name(node, state));
            round.errors.entry(node).or_insert(description);
        }
        own.working.extend((link.good_rounds >= REQUIRED_GOOD_ROUNDS).then_some(node));
        own.lossy.extend(link.loss.is_lossy().then_some(node));

        if let Some((received_at, findings)) = &link.findings
            && now.since(*received_at) <= FINDINGS_MAX_AGE
        {
            map.0.insert(node, findings.clone());
        }
    }

    own.broken = round.errors.keys().copied().collect();
    map.0.insert(me, own);
    map
}

fn lossy_link_problem((first, second): (NodeId, NodeId), state: &ReplicatedState) -> Problem {
    let first = member_name(first, state);
    let second = member_name(second, state);
    let message = format!(
        "the network between {first} and {second} loses many packets, so commits may be slow and heartbeats may fail. \
         Check the interfaces, cables and switches between them"
    );
    Problem::new(ProblemCode::PacketLoss, message).named(format!("{first} and {second}"))
}

/// The facts from which this node describes the broken links that involve it.
struct BrokenLinkDetails<'a> {
    me: NodeId,
    state: &'a ReplicatedState,
    culprits: &'a BTreeMap<Direction, NodeId>,
    /// The error for each reachable member to whose peer port this node cannot connect.
    errors: &'a BTreeMap<NodeId, String>,
    unreached_postgres: Vec<NodeId>,
}

impl BrokenLinkDetails<'_> {
    /// Describes the broken links for which `culprit` is at fault, or returns `None` if none involves this node.
    fn problem_of(&self, culprit: NodeId) -> Option<Problem> {
        const ADVICE: &str = "The next failure of a node may cost the quorum. Allow TCP to the peer port in both \
                              directions, and check the network's MTU";
        let me = member_name(self.me, self.state);
        let blamed = || self.culprits.iter().filter(|(_, node)| **node == culprit).map(|(direction, _)| *direction);
        let targets = blamed().filter(|it| it.from == self.me && self.errors.contains_key(&it.to));
        let targets: Vec<NodeId> = targets.map(|it| it.to).collect();
        let sources: Vec<NodeId> = blamed().filter(|it| it.to == self.me).map(|it| it.from).collect();

        let message = if !targets.is_empty() {
            let errors: Vec<&str> = targets.iter().map(|node| self.errors[node].as_str()).collect();
            format!(
                "{me} receives the heartbeats of {}, but cannot connect over TCP ({}). {ADVICE}",
                self.names(&targets),
                errors.join("; ")
            )
        } else if culprit == self.me && !sources.is_empty() {
            format!("{} cannot connect to the peer port of {me}. {ADVICE}", self.names(&sources))
        } else if culprit == self.me && !self.unreached_postgres.is_empty() {
            format!(
                "{me} cannot connect to PostgreSQL on {}, although another node can. {me} could not start to stream \
                 from there, so commits may wait after a failover or a restart. Allow TCP from {me} to PostgreSQL's port",
                self.names(&self.unreached_postgres)
            )
        } else {
            return None;
        };
        Some(Problem::new(ProblemCode::LinkBroken, message).on_node(member_name(culprit, self.state)))
    }

    fn names(&self, nodes: &[NodeId]) -> String {
        let names: Vec<String> = nodes.iter().map(|node| member_name(*node, self.state)).collect();
        names.join(" and ")
    }
}

/// Periodically opens a new connection to the peer port of each reachable member. Runs until the node stops.
pub(super) async fn probe_new_connections(cluster: &Cluster) {
    loop {
        let began = boot_now();
        let state = cluster.store.state();
        let others = probed_members(cluster, &state).filter_map(|node| state.members.get(&node));
        let reachable = others.filter(|member| cluster.current_heartbeat_report(member.id).is_some());
        let probes = reachable.map(async |member| {
            // A name that does not resolve is reported as such.
            let addresses = cluster.network.resolver.to_socket_addrs(&cluster.network.hints.addresses_of(member));
            cluster.network.link_health.record_connect(member.id, connect_error(&addresses).await);
        });
        join_all(probes).await;
        sleep_about(CONNECT_INTERVAL.saturating_sub(boot_now().since(began))).await;
    }
}

/// Connects to all `addresses`. Returns their errors if there are any addresses and none of them works.
async fn connect_error(addresses: &[SocketAddr]) -> Option<String> {
    let attempts =
        addresses.iter().map(async |address| match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => None,
            Ok(Err(error)) => Some(format!("{address}: {error}")),
            Err(_) => Some(format!("{address}: no answer within {CONNECT_TIMEOUT:?}")),
        });
    let errors: Vec<String> = join_all(attempts).await.into_iter().collect::<Option<_>>()?;
    (!errors.is_empty()).then(|| errors.join("; "))
}
