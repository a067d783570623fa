//! Finds the members that run, but to whose peer port this node cannot connect.
//!
//! Heartbeats travel over UDP, so they do not show whether Raft's TCP connections work. Nor do they fail on a third
//! node when only the link between two others is cut. Either way, the next failure of a node may cost the quorum.
//!
//! The response to a probe names the members to which the responder cannot connect. A Raft leader whose own port is
//! blocked thus learns of that over its outgoing connections, even if it receives no heartbeats (L27).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_about;
use hasup_base::types::{BootTime, NodeId};
use hasup_ha::condition::NodeCondition;
use hasup_ha::links::LinkReports;
use hasup_net::peer::{NotSentReason, PeerError, PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_store::leader_contact::contact_timeout;
use hasup_store::tables::ReplicatedState;
use parking_lot::Mutex;

use super::clock_offsets::{proven_offset_ms, wall_ms};
use super::link_health::{ProbeRound, assess_links, probe_new_connections};
use super::problem_source::{LastCheck, ProblemSource};
use super::{Cluster, with_member_names};

/// The interval between the starts of two probes, and the timeout of each. It is short enough that a blocked leader is
/// replaced while the followers still hold their clients' requests.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive failed probes from which a link is reported as broken.
const REQUIRED_FAILURES: u32 = 15;
/// The age up to which a member's report on its links counts. It outlasts one failed probe.
const REPORT_MAX_AGE: Duration = Duration::from_secs(3);

/// The result of one probe of a member.
#[derive(Debug, Clone)]
enum Probe {
    Responded,
    Failed(PeerError),
    /// No node receives the member's heartbeats, which is reported as such.
    Absent,
}

/// The failed probes of a member since its last response.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    /// The number of probes without a response, including those while the member was absent.
    unanswered: u32,
    /// The error of the latest probe, or `None` while the member is absent.
    latest: Option<PeerError>,
}

/// The results of this node's probes.
#[derive(Debug, Default)]
pub(crate) struct BrokenLinks {
    /// The members whose probes fail.
    failing: Mutex<BTreeMap<NodeId, Failures>>,
    /// The time of each member's last response, and the members to which it could not connect then.
    reports: Mutex<BTreeMap<NodeId, (BootTime, BTreeSet<NodeId>)>>,
    /// The start of the last round of probes that left no link in doubt.
    pub(crate) last_check: LastCheck,
}

impl BrokenLinks {
    /// Records one probe of each other member. An absence keeps the count, as a member's restart repairs no link.
    fn record(&self, probes: impl IntoIterator<Item = (NodeId, Probe)>) {
        let mut failing = self.failing.lock();
        let mut before = std::mem::take(&mut *failing);
        for (node, probe) in probes {
            let Failures { count, unanswered, .. } = before.remove(&node).unwrap_or_default();
            let unanswered = unanswered.saturating_add(1);
            match probe {
                Probe::Responded => None,
                Probe::Failed(error) => {
                    failing.insert(node, Failures { count: count.saturating_add(1), unanswered, latest: Some(error) })
                }
                Probe::Absent => failing.insert(node, Failures { count, unanswered, latest: None }),
            };
        }
    }

    /// Returns whether each member has responded, or has failed or been absent for long enough to be sure of it.
    fn is_conclusive(&self) -> bool {
        let streak = |it: &Failures| if it.latest.is_some() { it.count } else { it.unanswered };
        self.failing.lock().values().all(|failures| streak(failures) >= REQUIRED_FAILURES)
    }

    /// Returns the members that have not responded to the probes of the last `span`, whether or not they run.
    fn unanswered_for(&self, span: Duration) -> BTreeSet<NodeId> {
        let failing = self.failing.lock();
        let lasting = failing.iter().filter(|(_, failures)| PROBE_INTERVAL * failures.unanswered >= span);
        lasting.map(|(node, _)| *node).collect()
    }

    /// Returns the members to which this node cannot connect although they run, each with the latest error.
    pub(crate) fn current(&self) -> BTreeMap<NodeId, PeerError> {
        let failing = self.failing.lock();
        let lasting = failing.iter().filter(|(_, failures)| failures.count >= REQUIRED_FAILURES);
        lasting.filter_map(|(node, failures)| Some((*node, failures.latest.clone()?))).collect()
    }
}

/// Returns the members to which this node has been unable to connect for as long as it takes to doubt a Raft leader.
pub(crate) fn unreached_members(cluster: &Cluster) -> BTreeSet<NodeId> {
    cluster.network.broken_links.unanswered_for(contact_timeout(cluster.store.timing()))
}

/// Returns this node's own report on its links and, on the Raft leader, those of the members that take part in Raft.
pub(crate) fn link_reports(cluster: &Cluster) -> LinkReports {
    let progress = cluster.store.member_progress().unwrap_or_default();
    let silence_max = cluster.store.timing().election_max * 2;
    let follows = |node: &NodeId| progress.get(node).is_some_and(|member| member.silence <= silence_max);

    let now = boot_now();
    let mut reports = BTreeMap::from([(cluster.local_node.me, unreached_members(cluster))]);
    for (node, (received_at, unreached)) in cluster.network.broken_links.reports.lock().iter() {
        if now.since(*received_at) <= REPORT_MAX_AGE && follows(node) {
            reports.insert(*node, unreached.clone());
        }
    }
    LinkReports(reports)
}

/// Returns, on the Raft leader, the members that cannot write to the store: those that respond neither to its probes nor to
/// Raft, and those that report that they cannot connect to it.
pub(crate) fn disconnected_members(cluster: &Cluster) -> BTreeSet<NodeId> {
    let me = cluster.local_node.me;
    let progress = cluster.store.member_progress().unwrap_or_default();
    let silence_max = contact_timeout(cluster.store.timing());
    let follows = |node: &NodeId| progress.get(node).is_some_and(|member| member.silence <= silence_max);

    let mut disconnected = unreached_members(cluster);
    disconnected.retain(|node| !follows(node));
    let reports = link_reports(cluster).0;
    disconnected.extend(reports.into_iter().filter(|(_, unreached)| unreached.contains(&me)).map(|(node, _)| node));
    disconnected
}

/// Returns whether this node is a Raft leader that a majority cannot connect to.
pub(crate) fn is_blocked_leader(cluster: &Cluster) -> bool {
    let voters = cluster.store.leadership().borrow().voters.clone();
    link_reports(cluster).is_blocked(&voters, cluster.local_node.me)
}

/// Returns whether this node, or a member whose heartbeats it receives, is at fault for a broken link.
pub(crate) fn has_broken_link(cluster: &Cluster) -> bool {
    let state = cluster.store.state();
    let nodes = probed_members(cluster, &state).chain([cluster.local_node.me]);
    let mut reports = nodes.filter_map(|node| cluster.current_heartbeat_report(node));
    reports.any(|report| report.troubles.contains(&NodeCondition::LinkBroken))
}

/// Returns the running members that accept no connections, as far as this node can tell. It is itself such a member if
/// its own connections work, those of another member do not, and no Raft leader contacts it. A node that can connect to
/// nobody learns nothing about the others from that.
pub(crate) fn blocked_members(cluster: &Cluster) -> BTreeSet<NodeId> {
    if cluster.network.link_health.connects_to_nobody() {
        return BTreeSet::new();
    }

    let mut blocked: BTreeSet<NodeId> = cluster.network.broken_links.current().into_keys().collect();
    if blocked.is_empty() && cluster.store.leader_contact().leader.is_none() && has_broken_link(cluster) {
        blocked.insert(cluster.local_node.me);
    }
    blocked
}

/// Returns the other members whose links with this node are probed. Only a replica probes its own links, so that a fault
/// of theirs never becomes an obstacle of another node (L37).
pub(super) fn probed_members(cluster: &Cluster, state: &ReplicatedState) -> impl Iterator<Item = NodeId> {
    let voting = state.members.values().filter(|member| member.capabilities().votes);
    voting.map(|member| member.id).filter(|node| *node != cluster.local_node.me)
}

fn describe_failure(error: &PeerError) -> String {
    match error {
        PeerError::NotSent { target, because } => format!("{}: {because}", target.display_name()),
        PeerError::Unknown { target, because } => format!("{}: {because}", target.display_name()),
    }
}

/// Periodically probes the established and new connections to each member that runs. Runs until the node stops.
pub(crate) async fn probe_links(cluster: Arc<Cluster>) {
    join(probe_raft_connections(&cluster), probe_new_connections(&cluster)).await;
}

async fn probe_raft_connections(cluster: &Cluster) {
    loop {
        cluster.check_rounds.record(ProblemSource::Links);
        let (state, began) = (cluster.store.state(), boot_now());
        let others = probed_members(cluster, &state);
        let probes = join_all(others.map(async |node| (node, probe(cluster, &state, node).await))).await;
        let offsets = probes.iter().filter_map(|(node, (_, offset_ms))| Some((*node, (*offset_ms)?)));
        cluster.network.clock_offsets.replace(offsets.collect());

        let responded = probes.iter().filter(|(_, (probe, _))| matches!(probe, Probe::Responded));
        let responded = responded.map(|(node, _)| *node).collect();
        let probes = probes.into_iter().map(|(node, (probe, _))| (node, probe));
        cluster.network.broken_links.record(probes);
        cluster.network.broken_links.reports.lock().retain(|node, _| state.members.contains_key(node));

        let broken = cluster.network.broken_links.current();
        let errors =
            with_member_names(&state, || broken.iter().map(|(node, error)| (*node, describe_failure(error))).collect());
        assess_links(cluster, &state, ProbeRound { responded, errors });

        let is_conclusive = cluster.network.broken_links.is_conclusive() && cluster.network.link_health.is_conclusive();
        if state.members.contains_key(&cluster.local_node.me) && is_conclusive {
            cluster.network.broken_links.last_check.record_at(began);
        }
        sleep_about(PROBE_INTERVAL.saturating_sub(boot_now().since(began))).await;
    }
}

/// Probes `node`. Also returns the offset of its clock in milliseconds, if it has reported that.
async fn probe(cluster: &Cluster, state: &ReplicatedState, node: NodeId) -> (Probe, Option<i64>) {
    let peers = state.members.keys().filter(|peer| **peer != cluster.local_node.me);
    let mut reports = peers.filter_map(|peer| Some((*peer, cluster.current_heartbeat_report(*peer)?)));
    let is_heard = reports.any(|(peer, report)| peer == node || report.hears.contains(&node));
    if !is_heard && !exchanges_raft_messages(cluster, node) {
        return (Probe::Absent, None);
    }

    let sent_ms = wall_ms();
    match cluster.network.peers.call(node, MemberProtocol::Raft, PeerRequest::Ping, PROBE_INTERVAL).await {
        Ok(PeerResponse::Pong { wall_ms: peer_ms, unreached, links, .. }) => {
            cluster.network.link_health.record_findings_of(node, links);
            record_report(cluster, node, unreached.into_iter().collect());
            (Probe::Responded, peer_ms.map(|peer_ms| proven_offset_ms(sent_ms, peer_ms, wall_ms())))
        }
        Ok(_) | Err(PeerError::NotSent { because: NotSentReason::NotAMember, .. }) => (Probe::Responded, None),
        Err(error) if is_heard => (Probe::Failed(error), None),
        Err(_) => (Probe::Absent, None),
    }
}

/// Returns whether this node leads a quorum, or `node` is the leader whose messages it receives. A firewall that drops
/// a leader's heartbeats may still pass those.
fn exchanges_raft_messages(cluster: &Cluster, node: NodeId) -> bool {
    let leader = cluster.store.leadership().borrow().leader;
    let hears_leader = cluster.consensus.time_since_leader_message().is_some_and(|age| age < PROBE_INTERVAL);
    cluster.store.leader_contact().leader == Some(cluster.local_node.me) || leader == Some(node) && hears_leader
}

/// Stores the report of `node`, and wakes the Raft leader's task if the report has changed.
fn record_report(cluster: &Cluster, node: NodeId, unreached: BTreeSet<NodeId>) {
    let former = cluster.network.broken_links.reports.lock().insert(node, (boot_now(), unreached.clone()));
    if former.is_none_or(|(_, former)| former != unreached) {
        cluster.signals.heartbeat_changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_is_broken_from_lasting_failures_until_a_response() {
        let (links, node) = (BrokenLinks::default(), NodeId(2));
        let is_broken_after = |probe: &Probe| {
            links.record([(node, probe.clone())]);
            links.current().contains_key(&node)
        };
        let failed = Probe::Failed(PeerError::NotSent { target: node, because: NotSentReason::Deadline });
        for _ in 0..2 {
            assert!((1..REQUIRED_FAILURES).all(|_| !is_broken_after(&failed)));
            assert!(is_broken_after(&failed));
            assert!(!is_broken_after(&Probe::Absent), "the member is reported as unreachable");
            assert!(is_broken_after(&failed), "a restart repairs no link");
            assert!(!is_broken_after(&Probe::Responded));
        }
        assert!((0..REQUIRED_FAILURES).any(|_| is_broken_after(&failed)));
        links.record([]);
        assert!(links.current().is_empty(), "the member was removed");
    }
}
