//! Recovery after quorum loss (L26): when a single node may be recovered, and when a new daemon probes for a recovery
//! elsewhere.

use std::collections::BTreeSet;
use std::time::Duration;

use hasup_base::types::{BootTime, ClusterEpoch, DataIncarnation, Generation, Lsn, NodeId, Timeline, WalPosition};

use super::heartbeat::HeartbeatView;
use super::persistent_state::DataState;
use super::quorum::majority_of_every;
use super::record::{Assignment, AssignmentReason, SyncStandbySet};
use super::timing::ProtocolTiming;

/// How long a newly started daemon probes unreachable members for their epoch before it lets PostgreSQL accept writes.
/// A lost connection attempt is retransmitted only after one second.
pub const EPOCH_PROBE_DURATION: Duration = Duration::from_secs(2);
/// The number of timeline IDs that a recovery skips. The lost members may have used the next IDs and archived WAL under
/// them.
const TIMELINES_SKIPPED_ON_RECOVERY: u32 = 10;

/// Returns the members from which `me` has no fresh heartbeat.
pub fn unreachable_members(
    members: impl Iterator<Item = NodeId>,
    me: NodeId,
    pulses: &HeartbeatView,
    now: BootTime,
    timing: &ProtocolTiming,
) -> Vec<NodeId> {
    let is_heard = |node: &NodeId| pulses.peers.get(node).is_some_and(|peer| peer.is_fresh(now, timing));
    members.filter(|node| *node != me && !is_heard(node)).collect()
}

/// The facts needed to decide whether a node may be recovered as a single-node cluster.
#[derive(Debug, Clone)]
pub struct RecoveryView<'a> {
    pub now: BootTime,
    /// The node to recover.
    pub me: NodeId,
    /// The cluster epoch that the node belongs to.
    pub epoch: ClusterEpoch,
    /// The epoch that supersedes the node's own, if it has learned of one.
    pub superseded_by: Option<ClusterEpoch>,
    pub members: BTreeSet<NodeId>,
    /// The voter sets whose majorities form a quorum.
    pub voter_sets: &'a [BTreeSet<NodeId>],
    /// The peers' latest heartbeats and reports.
    pub heartbeats: &'a HeartbeatView,
    /// The state of the node's data directory, or `None` on a witness.
    pub data: Option<DataState>,
    /// The node's end of WAL. `None` on a replica, so that any data node that responds is preferred (L37).
    pub position: Option<WalPosition>,
    /// Whether the operator overrides [`RecoveryBlocker::Superseded`].
    pub is_forced: bool,
}

/// The reason that a node cannot be recovered as a single-node cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryBlocker {
    /// The cluster was already recovered without this node.
    Superseded,
    /// A majority of the voters is reachable, so no recovery is needed.
    MajorityReachable,
    /// This node's data is incomplete.
    DataIncomplete,
    /// The given node is reachable and has more WAL.
    PeerAhead(NodeId),
}

impl RecoveryView<'_> {
    /// Returns whether `node` is this node or has responded to a heartbeat within about the last second.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        node == self.me || self.heartbeats.peers.get(&node).is_some_and(|peer| peer.is_recently_reachable(self.now))
    }

    /// Returns whether the node knows of an epoch with a higher recovery count than its own, in which other nodes may
    /// still be serving.
    pub fn knows_higher_epoch(&self) -> bool {
        self.superseded_by.is_some_and(|newer| newer.number() > self.epoch.number())
    }

    /// Returns the reason that the node cannot be recovered, if any.
    pub fn blocker(&self) -> Option<RecoveryBlocker> {
        if self.knows_higher_epoch() && !self.is_forced {
            return Some(RecoveryBlocker::Superseded);
        }
        // Two separately recovered nodes have both stopped. One of them must be recovered again, even if a majority is
        // reachable.
        if self.superseded_by.is_none() && majority_of_every(self.voter_sets, |node| self.is_reachable(node)) {
            return Some(RecoveryBlocker::MajorityReachable);
        }
        if self.data.is_some_and(|data| data != DataState::Intact) {
            return Some(RecoveryBlocker::DataIncomplete);
        }
        let rank = |at: WalPosition| (at.timeline, at.lsn);
        let end = |node| {
            let report = &self.heartbeats.peers.get(&node)?.report;
            report.data.filter(|data| data.is_intact && report.replica.is_none())?.position
        };
        let mut answering = self.members.iter().copied().filter(|node| *node != self.me && self.is_reachable(*node));
        answering.find(|node| end(*node).map(rank) > self.position.map(rank)).map(RecoveryBlocker::PeerAhead)
    }
}

/// Returns the timeline on which the database continues after a recovery. `before` is the last assignment of the old
/// epoch.
pub fn timeline_after_recovery(before: Option<&Assignment>) -> Timeline {
    Timeline(before.map_or(Timeline(1), |record| record.timeline).0 + TIMELINES_SKIPPED_ON_RECOVERY)
}

/// Returns the first assignment of a new cluster epoch, in which `node` is the active node and only voter.
///
/// `before` is the last assignment of the old epoch, and `heard` is the highest generation that the node has ever seen.
pub fn assignment_after_recovery(
    before: Option<&Assignment>,
    node: NodeId,
    heard: Generation,
    incarnation: DataIncarnation,
) -> Assignment {
    let timeline = before.map_or(Timeline(1), |record| record.timeline);
    let generation = before.map_or(Generation(0), |record| record.generation).max(heard).next();
    let site = before.and_then(|record| record.site.as_deref());
    let skipped = timeline_after_recovery(before);
    Assignment {
        generation,
        node,
        incarnation,
        promoted: generation,
        // At a paired site, the survivor is only a receiver at first (L38).
        timeline: if site.is_some() { timeline } else { skipped },
        // With LSN 0, no other node can replicate until it has compared timeline histories or taken a base backup.
        start: WalPosition { timeline, lsn: Lsn(0) },
        why: AssignmentReason::Bootstrap,
        voter_sets: vec![[node].into()],
        commit_sets: vec![SyncStandbySet::none()],
        opened: false,
        since_opened: Vec::new(),
        site: site.map(|site| Box::new(site.after_recovery(skipped))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::heartbeat::{DataReport, NodeReport, PeerView};

    #[test]
    fn recovery_is_refused_if_a_majority_or_a_better_node_is_reachable() {
        let now = BootTime::from_millis(60_000);
        let at = |lsn| WalPosition { timeline: Timeline(2), lsn: Lsn(lsn) };
        let heard = |lsn, seconds_ago| {
            let data = DataReport {
                incarnation: DataIncarnation(1),
                is_intact: true,
                position: Some(at(lsn)),
                stated: None,
                replayed: None,
            };
            let report = NodeReport { data: Some(data), ..NodeReport::default() };
            PeerView { report, proved_at: now.before(Duration::from_secs(seconds_ago)) }
        };
        let members: BTreeSet<NodeId> = (1..=5).map(NodeId).collect();
        let voter_sets = [members.clone()];
        let first = ClusterEpoch(1);
        let obstacle_in = |life, ended_by, peers: &[(u64, PeerView)], data| {
            let peers = peers.iter().map(|(node, peer)| (NodeId(*node), peer.clone())).collect();
            let pulses = HeartbeatView { peers, ..HeartbeatView::default() };
            let (members, position) = (members.clone(), Some(at(50)));
            let (me, voter_sets, pulses) = (NodeId(1), &voter_sets[..], &pulses);
            let (data, is_forced) = (Some(data), false);
            RecoveryView {
                now,
                me,
                epoch: life,
                superseded_by: ended_by,
                members,
                voter_sets,
                heartbeats: pulses,
                data,
                position,
                is_forced,
            }
            .blocker()
        };
        let obstacle = |peers: &[(u64, PeerView)], data| obstacle_in(first, None, peers, data);
        let (behind, ahead, lost) = (heard(40, 0), heard(60, 0), heard(60, 9));
        let intact = DataState::Intact;
        assert_eq!(obstacle(&[(2, behind.clone()), (3, lost)], intact), None);
        assert_eq!(obstacle(&[(2, ahead)], intact), Some(RecoveryBlocker::PeerAhead(NodeId(2))));
        let two = [(2, behind.clone()), (3, behind)];
        assert_eq!(obstacle(&two, intact), Some(RecoveryBlocker::MajorityReachable));
        assert_eq!(obstacle(&[], DataState::Rebuilding { until: None }), Some(RecoveryBlocker::DataIncomplete));
        let (here, there) = (first.after_recovery(3), first.after_recovery(7));
        assert_eq!(obstacle_in(first, Some(there), &[], intact), Some(RecoveryBlocker::Superseded));
        assert_eq!(
            obstacle_in(here, Some(there), &two, intact),
            None,
            "both were recovered separately, and an operator chooses which one continues"
        );
    }
}
