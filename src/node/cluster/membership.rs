//! This node's own membership (L29): it asks unreachable members whether it was removed, and records the answer
//! durably.
//!
//! A removed node receives no heartbeats, and would otherwise conclude that the other nodes are down.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::wait_about;
use hasup_base::sys::fs::write_durably;
use hasup_base::sys::optional;
use hasup_base::types::{ClusterEpoch, NodeId};
use hasup_data_dir::{LOST_RAFT_LOG_DIR, SALVAGED_STORE_PREFIX};
use hasup_ha::view::{MembershipStatus, RecordedAddressStatus};
use hasup_net::peer::{PeerClient, PeerError, PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_store::raft::ElectionBlock;
use hasup_store::tables::{ReplicatedState, exclusion};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Cluster, LocalNode, member_name};

/// The interval for checking whether this node was removed. It is shorter than the time after which a newly started
/// node may accept minority writes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for checking whether this node was removed while its removal is in progress: three heartbeat intervals.
const LEAVING_CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// Timeout for asking one member whether this node was removed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The peers' reports on whether this node was removed or is a clone, as stored in `membership.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipReports {
    /// The node and the epoch that the reports are about. They lapse if the machine rejoins or is recovered.
    node: NodeId,
    epoch: ClusterEpoch,
    /// The member that has shown this node's committed removal; the node itself if its own store has it.
    removed_by: Option<NodeId>,
    /// Whether a member has reported that this machine is a clone of the node.
    is_clone: bool,
}

/// Tracks whether this node was removed from the cluster or is a clone.
pub(crate) struct OwnMembership {
    me: NodeId,
    epoch: ClusterEpoch,
    is_agent: bool,
    path: PathBuf,
    peers: PeerClient,
    reports: Mutex<MembershipReports>,
    /// The reports as they were on disk at the start. Any task may change `reports` before the one that saves them runs.
    loaded: MembershipReports,
}

impl OwnMembership {
    /// Loads from `membership.json` whether peers have reported this node as removed or as a clone. If the file is
    /// unreadable, the peers are asked again.
    pub(crate) fn load(node: &LocalNode, peers: PeerClient) -> Self {
        let LocalNode { me, cluster_generation: epoch, is_agent, .. } = *node;
        let path = node.data_dir.join("membership.json");
        let stored = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<MembershipReports>(&bytes)?));
        if let Some(error) = stored.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(%error, path = %path.display(), "could not read whether this node was removed; asking the members");
        }
        let stored = stored.ok().filter(|reports| (reports.node, reports.epoch) == (me, epoch));
        let reports = stored.unwrap_or(MembershipReports { node: me, epoch, removed_by: None, is_clone: false });
        Self { me, epoch, is_agent, path, peers, reports: Mutex::new(reports.clone()), loaded: reports }
    }

    /// Returns the member that vouches for this node's removal, if it was removed.
    ///
    /// A peer counts only if it is in this node's epoch and has applied both the join and the removal of this node id.
    fn removed_by(&self, state: &ReplicatedState) -> Option<NodeId> {
        let mut reports = self.reports.lock();
        if reports.removed_by.is_none() {
            let mut verdicts = self.peers.verdicts().into_iter();
            let peer = verdicts.find(|(_, verdict)| verdict.is_asker_removed && verdict.epoch == self.epoch);
            reports.removed_by =
                peer.map(|(peer, _)| peer).or_else(|| exclusion::is_removed(state, self.me).then_some(self.me));
        }
        reports.removed_by
    }

    /// Returns whether this node is a member, was removed, or has its membership disputed by a peer.
    pub(crate) fn current(&self, state: &ReplicatedState) -> MembershipStatus {
        match self.removed_by(state) {
            Some(_) => MembershipStatus::Removed,
            None if self.peers.membership_denied_by().is_empty() => MembershipStatus::Member,
            None => MembershipStatus::Disputed,
        }
    }

    /// Returns whether a member has reported this machine as a clone, now or before a restart.
    pub(crate) fn is_clone(&self) -> bool {
        self.reports.lock().is_clone
    }

    /// Returns the message for operators if this node, called `name`, was removed or a member does not know it.
    pub(crate) fn own_removal_message(&self, name: &str, state: &ReplicatedState) -> Option<String> {
        let stale = format!(
            "What is shown here about other nodes is out of date. To join again, {}",
            join_as_new_advice(self.is_agent)
        );
        if self.is_agent && self.removed_by(state).is_some() {
            return Some(format!("{name} has left its cluster, or was removed from it"));
        }
        if let Some(by) = self.removed_by(state) {
            let source =
                if by == self.me { String::new() } else { format!(" (reported by {})", member_name(by, state)) };
            let stopped = match state.members.values().any(|member| member.runs_postgres()) {
                true => "PostgreSQL is stopped here, and its data directory is kept",
                false => "Its services are stopped, and its files are kept",
            };
            return Some(format!(
                "{name} is no longer a member of this cluster: it was removed or replaced{source}. {stopped}. {stale}"
            ));
        }
        let peers: Vec<String> =
            self.peers.membership_denied_by().into_iter().map(|peer| member_name(peer, state)).collect();
        (!peers.is_empty()).then(|| {
            format!(
                "{name} is no longer a member of this cluster according to {}, but its removal is not confirmed. It accepts \
                 no writes. Run `hasup status` on another node to see whether it was removed or replaced. {stale}",
                peers.join(" and ")
            )
        })
    }

    async fn save(&self, reports: &MembershipReports) -> io::Result<()> {
        let (path, bytes) = (self.path.clone(), serde_json::to_vec(reports)?);
        tokio::task::spawn_blocking(move || write_durably(&path, &bytes, 0o600)).await?
    }

    /// Pings `member`, so that the peer client records its refusal if this node was removed.
    async fn probe_member(&self, member: NodeId) {
        // A connection from before the removal is closed at the first request, and the second one is refused.
        for _ in 0..2 {
            let response = self.peers.call(member, MemberProtocol::Raft, PeerRequest::Ping, REQUEST_TIMEOUT).await;
            if !matches!(response, Err(PeerError::Unknown { .. })) {
                break;
            }
        }
    }
}

/// Returns the advice for joining the cluster as a new member, as a clause.
pub(crate) fn join_as_new_advice(is_agent: bool) -> &'static str {
    match is_agent {
        true => "stop this server, move `hasup/cluster` out of its data directory, and start it",
        false => "run `hasup destroy --yes` here, then `hasup join`",
    }
}

/// Returns whether this node's store has neither its admission nor its vote.
fn awaits_admission(cluster: &Cluster) -> bool {
    let me = cluster.local_node.me;
    me >= cluster.store.state().next_node_id
        && !cluster.consensus.leadership().borrow().voters.iter().any(|voters| voters.contains(&me))
}

/// Returns whether `data_dir` provably has no store that a repair or a rejoin has moved aside.
fn has_no_former_store(data_dir: &Path) -> bool {
    let is_former = |name: &str| name.starts_with(SALVAGED_STORE_PREFIX) || name == LOST_RAFT_LOG_DIR;
    optional::read_dir(data_dir).is_ok_and(|found| !found.iter().any(|it| is_former(&it.file_name().to_string_lossy())))
}

/// Asks `member` whether the cluster was recovered after this server of `hasup agent` joined. While it awaits its
/// admission, it lacks the keys to verify an epoch notice or to rejoin. It counts as removed if it has nothing to lose.
async fn probe_for_recovery(cluster: &Cluster, member: NodeId) {
    let own = &cluster.membership;
    let verdict = match own.peers.call(member, MemberProtocol::Raft, PeerRequest::Verdict, REQUEST_TIMEOUT).await {
        Ok(PeerResponse::Verdict(verdict)) => Some(verdict),
        _ => own.peers.verdicts().remove(&member),
    };
    let is_recovered = verdict.is_some_and(|it| it.epoch.number() > own.epoch.number() && !it.has_stopped);
    if is_recovered && awaits_admission(cluster) && has_no_former_store(&cluster.local_node.data_dir) {
        own.reports.lock().removed_by.get_or_insert(member);
    }
}

/// Tracks whether this node is still a member, and persists each change. Runs until the node stops.
pub(crate) async fn monitor_own_membership(cluster: Arc<Cluster>) {
    tokio::join!(ask_unreachable_members(&cluster), persist_membership_changes(&cluster));
}

async fn ask_unreachable_members(cluster: &Cluster) {
    let own = &cluster.membership;
    let mut states = cluster.store.records();
    loop {
        let state = cluster.store.state();
        let before = own.current(&state);
        if before == MembershipStatus::Removed {
            return;
        }
        let is_leaving = state.goals.removing.contains(&own.me);
        let interval = if is_leaving { LEAVING_CHECK_INTERVAL } else { CHECK_INTERVAL };
        let (heartbeats, now, disowned_by) =
            (cluster.heartbeats.view().peers, boot_now(), own.peers.membership_denied_by());
        let is_reachable =
            |node: &NodeId| heartbeats.get(node).is_some_and(|peer| now.since(peer.proved_at) < interval);
        // A node can be removed before its store has reached its admission. It knows only the peers from its join then.
        let members: Vec<NodeId> = match state.members.contains_key(&own.me) {
            true => state.members.keys().copied().collect(),
            false => cluster.local_node.initial_peers.values().copied().collect(),
        };
        let others = members.into_iter().filter(|node| *node != own.me);
        let asked = others.filter(|node| !is_reachable(node) || disowned_by.contains(node)).map(|node| async move {
            own.probe_member(node).await;
            if own.is_agent && awaits_admission(cluster) {
                probe_for_recovery(cluster, node).await;
            }
            // Wake the control loop now, without waiting for members that are down.
            if own.current(&cluster.store.state()) != before {
                cluster.signals.wake_control_loop.notify_one();
            }
        });
        join_all(asked).await;
        let starts_leaving = states.wait_for(|applied| !is_leaving && applied.state.goals.removing.contains(&own.me));
        if let Some(Err(_)) = wait_about(interval, starts_leaving).await {
            return;
        }
    }
}

async fn persist_membership_changes(cluster: &Cluster) {
    let own = &cluster.membership;
    let mut stored = own.loaded.clone();
    let mut rounds = cluster.signals.rounds.subscribe();
    loop {
        let state = cluster.store.state();
        if own.current(&state) == MembershipStatus::Removed {
            cluster.consensus.set_election_block(ElectionBlock::Removed, true);
        }
        match cluster.address_claim(&state) {
            RecordedAddressStatus::TakenByOriginal => own.reports.lock().is_clone = true,
            RecordedAddressStatus::Confirmed => own.reports.lock().is_clone = false,
            RecordedAddressStatus::Moved => {}
        }
        let reports = own.reports.lock().clone();
        if reports != stored {
            match own.save(&reports).await {
                Ok(()) => stored = reports,
                Err(error) => {
                    tracing::warn!(%error, "could not save that this node was removed or is a clone, retrying");
                    sleep(CHECK_INTERVAL).await;
                }
            }
        }
        if rounds.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_that_was_moved_aside_counts_as_data() {
        for (name, has_none) in [("raft", true), ("raft.lost", false), ("store-diverged-17", false)] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(dir.path().join(name)).unwrap();
            assert_eq!(has_no_former_store(dir.path()), has_none, "{name}");
        }
    }
}
