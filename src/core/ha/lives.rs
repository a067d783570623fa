//! Lives of the cluster (L26): when its last node may go on alone, and when a node that has begun asks whether another one has.

use std::collections::BTreeSet;
use std::time::Duration;

use super::durable::DataState;
use super::pulse::PulseView;
use super::quorum::majority_of_every;
use super::record::{Assignment, AssignmentReason, CommitSet};
use super::timing::Timing;
use crate::types::{BootTime, ClusterGeneration, DataIncarnation, Generation, Lsn, NodeId, Timeline, WalPosition};

/// How long a daemon that has begun asks whom it does not hear, before it has PostgreSQL take writes: a connection that is not refused takes a
/// second at its second try.
pub const ASK_FOR: Duration = Duration::from_secs(2);
/// So many timeline numbers are passed over: the members that are lost may have used the next ones, and archived log under them.
const TIMELINES_SPARED: u32 = 10;

/// Returns the members that `me` does not hear now.
pub fn silent(
    members: impl Iterator<Item = NodeId>,
    me: NodeId,
    pulses: &PulseView,
    now: BootTime,
    timing: &Timing,
) -> Vec<NodeId> {
    let is_heard = |node: &NodeId| pulses.peers.get(node).is_some_and(|peer| peer.is_fresh(now, timing));
    members.filter(|node| *node != me && !is_heard(node)).collect()
}

/// What is known on a node that is to go on alone.
#[derive(Debug, Clone)]
pub struct Survey<'a> {
    /// The present instant.
    pub now: BootTime,
    /// The node.
    pub me: NodeId,
    /// The life of the cluster that it belongs to.
    pub life: ClusterGeneration,
    /// The one that has ended that, if it has heard of one.
    pub ended_by: Option<ClusterGeneration>,
    /// The members.
    pub members: BTreeSet<NodeId>,
    /// Those whose majority decides.
    pub voter_sets: &'a [BTreeSet<NodeId>],
    /// Whom it hears, and what they say.
    pub pulses: &'a PulseView,
    /// What its data directory is good for; none on a witness.
    pub data: Option<DataState>,
    /// Where its log ends.
    pub position: Option<WalPosition>,
    /// Whether the operator overrides [`Obstacle::LeftBehind`].
    pub is_forced: bool,
}

/// Why the cluster does not go on with one node alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// It goes on without this one already.
    LeftBehind,
    /// A majority answers.
    Majority,
    /// This node's data is not whole.
    Incomplete,
    /// That one answers and has more of the data.
    Ahead(NodeId),
}

impl Survey<'_> {
    /// Returns whether `node` is heard, as far as people are told.
    pub fn is_heard(&self, node: NodeId) -> bool {
        node == self.me || self.pulses.peers.get(&node).is_some_and(|peer| peer.is_heard_lately(self.now))
    }

    /// Returns whether a higher epoch supersedes the node's own, so that other nodes may still be serving.
    pub fn is_outranked(&self) -> bool {
        self.ended_by.is_some_and(|newer| newer.life() > self.life.life())
    }

    /// Returns what keeps the node from going on alone, if anything does.
    pub fn obstacle(&self) -> Option<Obstacle> {
        if self.is_outranked() && !self.is_forced {
            return Some(Obstacle::LeftBehind);
        }
        // two that went on apart have both stopped: one of them goes on, whoever answers
        if self.ended_by.is_none() && majority_of_every(self.voter_sets, |node| self.is_heard(node)) {
            return Some(Obstacle::Majority);
        }
        if self.data.is_some_and(|data| data != DataState::Intact) {
            return Some(Obstacle::Incomplete);
        }
        let rank = |at: WalPosition| (at.timeline, at.lsn);
        let end = |node| self.pulses.peers.get(&node)?.report.data.filter(|data| data.is_intact)?.position;
        let mut answering = self.members.iter().copied().filter(|node| *node != self.me && self.is_heard(*node));
        answering.find(|node| end(*node).map(rank) > self.position.map(rank)).map(Obstacle::Ahead)
    }
}

/// Returns the timeline on which the database goes on in a new life, after `before`.
pub fn first_timeline(before: Option<&Assignment>) -> Timeline {
    Timeline(before.map_or(Timeline(1), |record| record.timeline).0 + TIMELINES_SPARED)
}

/// Returns the record that a new life begins with: `node` alone is active, after `before`. `heard` is the highest generation of the role that it
/// has ever heard of.
pub fn first_record(
    before: Option<&Assignment>,
    node: NodeId,
    heard: Generation,
    incarnation: DataIncarnation,
) -> Assignment {
    let timeline = before.map_or(Timeline(1), |record| record.timeline);
    let generation = before.map_or(Generation(0), |record| record.generation).max(heard).next();
    Assignment {
        generation,
        node,
        incarnation,
        promoted: generation,
        timeline: first_timeline(before),
        // nobody else can follow before it has compared its history, or copied the database
        start: WalPosition { timeline, lsn: Lsn(0) },
        why: AssignmentReason::Bootstrap,
        voter_sets: vec![[node].into()],
        commit_sets: vec![CommitSet::none()],
        opened: false,
        since_opened: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ha::pulse::{DataReport, PeerView, Report};

    #[test]
    fn a_node_goes_on_alone_only_where_nobody_else_could_go_on_better() {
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
            let report = Report { data: Some(data), ..Report::default() };
            PeerView { report, proved_at: now.before(Duration::from_secs(seconds_ago)) }
        };
        let members: BTreeSet<NodeId> = (1..=5).map(NodeId).collect();
        let voter_sets = [members.clone()];
        let first = ClusterGeneration(1);
        let obstacle_in = |life, ended_by, peers: &[(u64, PeerView)], data| {
            let peers = peers.iter().map(|(node, peer)| (NodeId(*node), peer.clone())).collect();
            let pulses = PulseView { peers, ..PulseView::default() };
            let (members, position) = (members.clone(), Some(at(50)));
            let (me, voter_sets, pulses) = (NodeId(1), &voter_sets[..], &pulses);
            let (data, is_forced) = (Some(data), false);
            Survey { now, me, life, ended_by, members, voter_sets, pulses, data, position, is_forced }.obstacle()
        };
        let obstacle = |peers: &[(u64, PeerView)], data| obstacle_in(first, None, peers, data);
        let (behind, ahead, lost) = (heard(40, 0), heard(60, 0), heard(60, 9));
        let intact = DataState::Intact;
        assert_eq!(obstacle(&[(2, behind.clone()), (3, lost)], intact), None);
        assert_eq!(obstacle(&[(2, ahead)], intact), Some(Obstacle::Ahead(NodeId(2))));
        let two = [(2, behind.clone()), (3, behind)];
        assert_eq!(obstacle(&two, intact), Some(Obstacle::Majority));
        assert_eq!(obstacle(&[], DataState::Rebuilding { until: None }), Some(Obstacle::Incomplete));
        let (here, there) = (first.recovered(3), first.recovered(7));
        assert_eq!(obstacle_in(first, Some(there), &[], intact), Some(Obstacle::LeftBehind));
        assert_eq!(
            obstacle_in(here, Some(there), &two, intact),
            None,
            "both went on apart, and a person says which stays"
        );
    }
}
