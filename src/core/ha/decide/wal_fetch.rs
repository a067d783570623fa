//! The WAL fetch of L12: if the standby with the most WAL cannot become active, an eligible node first streams that WAL
//! from it.
//!
//! The fetch needs no assignment and no command. Each node that has revoked the generation evaluates the reported WAL
//! positions as the leader does, and sees that the leader has no candidate. It streams from that standby until it has
//! as much WAL, stops its WAL receiver again, and reports its new position. The leader then finds an eligible node
//! among those with the most WAL.
//!
//! A standby also fetches from an eligible node whose obstacle makes it less suitable. The leader can do without such an
//! *optional* fetch, but may need the position that it withholds. It is therefore attempted once per generation, and
//! ends after `optional_fetch_timeout`.
//!
//! Why this is safe:
//! - *The revocation holds.* The source reported its position after revoking the generation, so its own WAL receiver
//!   has stopped. Nothing that the old active node writes afterwards reaches the source, or this node through it. This
//!   node connects only to the source. The key named in its old connection string stays deleted, because a fetch has
//!   its own key file.
//! - *The fetch acknowledges no commits.* A cascading standby does not forward its receivers' feedback to the active
//!   node. If the source becomes active meanwhile, the connection's name is not in `synchronous_standby_names`. The
//!   fetch's database role may therefore always log in, whereas the standbys' role may be locked out in the source's
//!   data by a primary that died during a change of synchronous standbys (L18).
//! - *Reported positions stay true.* Only one node creates each timeline (L13), so on one timeline the shorter WAL is a
//!   prefix of the longer. Across two timelines, the assignment records where the later one starts. A node fetches only
//!   if its WAL is a prefix of the source's. Its WAL only grows, so every earlier report remains a lower bound, and it
//!   reports no position during the fetch. The leader may have chosen the node by its earlier report, and a whole fetch
//!   may pass before that assignment is applied. The node then becomes active with more WAL than the assignment states.
//!   That loses no commit, and the assignment's start position is only ever used as a lower bound.
//! - *The fetch ends.* Its target position is fixed. The node aborts if it applies another assignment, loses contact
//!   with the source, sees the source's report change, or receives nothing for `fetch_timeout`. It then stops the
//!   receiver as for any revocation, reports its position, and waits before it retries. PostgreSQL is never promoted
//!   while a receiver exists. A fetch does not outlive the daemon: a new daemon stops a receiver that it cannot account
//!   for.

use std::collections::BTreeMap;

use hasup_base::mutation::Mutation;
use hasup_base::types::{NodeId, WalPosition};

use super::{PlanBuilder, can_become_active};
use crate::heartbeat::{NodeReport, PeerView};
use crate::persistent_state::DataState;
use crate::quorum::{PositionReport, covers_every_commit, majority_of_every, may_lack_commits};
use crate::readiness::Obstacle;
use crate::record::Assignment;
use crate::suitability::{Suitability, may_discard_extra_wal};
use crate::view::{NodeView, ReplicationSource};

/// A request to stream missing WAL from another standby before a failover.
pub(super) struct WalFetch {
    /// The standby to stream from.
    pub(super) from: NodeId,
    /// The WAL position at which the fetch is complete.
    pub(super) until: WalPosition,
    /// Whether the WAL receiver is already configured for this fetch.
    pub(super) is_in_progress: bool,
}

/// Returns the source and target position of the WAL fetch that this node should start or continue, if any. The node
/// must have revoked the generation of assignment `a`. Schedules the next check in `draft`.
pub(super) fn plan_wal_fetch(view: &NodeView, a: &Assignment, draft: &mut PlanBuilder<'_>) -> Option<WalFetch> {
    let look = WalFetchPlanner { view, a };
    let is_running =
        view.guard.has_processes && view.postgres.in_recovery == Some(true) && view.running_job().is_none();
    if !is_running || !look.may_fetch() || look.is_active_node_back() {
        return None;
    }
    // The former active node can be the source too, once it has resigned.
    let is_fetch = |it: &ReplicationSource| it.node != a.node || view.postgres.fetch_progress_at.is_some();
    let followed = view.postgres.follows.filter(|it| it.generation == a.generation && is_fetch(it));
    match followed {
        Some(followed) => {
            let until = look.position_to_fetch(followed.node)?;
            let mut ends_at = view.postgres.fetch_progress_at? + view.timing.fetch_timeout;
            if look.is_optional(until) {
                ends_at = ends_at.min(view.postgres.fetch_started_at? + view.timing.optional_fetch_timeout);
            }
            draft.recheck_at(ends_at);

            let has_all = view.postgres.position.is_some_and(|own| own >= until);
            (!has_all && view.now <= ends_at).then_some(WalFetch { from: followed.node, until, is_in_progress: true })
        }
        None => {
            if let Some(again_at) = view.postgres.fetch_ended_at.map(|at| at + view.timing.fetch_retry_delay)
                && again_at > view.now
            {
                draft.recheck_at(again_at);
                return None;
            }
            look.plan_new_fetch()
        }
    }
}

struct WalFetchPlanner<'a> {
    view: &'a NodeView,
    a: &'a Assignment,
}

impl WalFetchPlanner<'_> {
    /// Chooses the source of a new fetch if, as far as this node knows, the leader has all the reports it needs but no
    /// candidate as good as this node.
    fn plan_new_fetch(&self) -> Option<WalFetch> {
        let view = self.view;
        let own = self.a.counted_position(view.postgres.position?);
        let sources = self.peers().filter_map(|(node, _)| Some((node, self.position_to_fetch(node)?)));
        let (from, until) = sources.max_by_key(|(node, at)| (*at, std::cmp::Reverse(*node)))?;

        let is_optional = self.is_optional(until);
        let applied_at = view.record.as_ref().map(|record| record.applied_at);
        if is_optional && view.postgres.fetch_started_at >= applied_at {
            return None;
        }

        let answers = self.position_reports();
        let needs_wal = may_lack_commits(self.a, &answers, own)
            || (is_optional && !may_discard_extra_wal(self.a, view.minority.policy));
        let is_stuck = self.has_majority_revoked() && covers_every_commit(self.a, &answers).is_ok() && needs_wal;
        if !is_stuck && self.fetch_awaits_revocation() {
            return None;
        }

        // The good candidate with the most WAL fetches, because it has the least to transfer.
        let is_furthest = |(node, peer): (NodeId, &PeerView)| {
            // A node that is already fetching reports no final position, but still reports its current one.
            let position = peer.report.data.filter(|data| data.is_intact).and_then(|data| data.position);
            let is_ahead = position.is_some_and(|position| self.a.counted_position(position) > own);
            !(is_ahead && self.is_good_candidate(node, peer))
        };
        let may_start = self.peers().all(is_furthest) && self.a.is_wal_prefix(own, until);
        may_start.then_some(WalFetch { from, until, is_in_progress: false })
    }

    /// Returns the peers' final WAL positions, and this node's current one.
    fn position_reports(&self) -> BTreeMap<NodeId, PositionReport> {
        let view = self.view;
        let own = view.postgres.position.map(|position| PositionReport {
            incarnation: view.persistent.incarnation,
            position: self.a.counted_position(position),
            resigned: view.persistent.resigned,
        });
        self.peers().filter_map(|it| self.position_report_of(it)).chain(own.map(|own| (view.me, own))).collect()
    }

    /// Returns the final WAL position of `node` if it is reachable but no good candidate, and no good candidate has as
    /// much WAL.
    fn position_to_fetch(&self, node: NodeId) -> Option<WalPosition> {
        let peer = self.view.heartbeats.peers.get(&node)?;
        let until = self.final_position_in(&peer.report)?;
        let can_be_chosen = |(other, peer): (NodeId, &PeerView)| {
            self.is_good_candidate(other, peer) && self.final_position_in(&peer.report).is_some_and(|at| at >= until)
        };
        let is_source = peer.is_fresh(self.view.now, &self.view.timing) && !self.is_good_candidate(node, peer);
        (is_source && !self.peers().any(can_be_chosen)).then_some(until)
    }

    /// Returns whether the leader could choose a peer that this node displaces, without a fetch up to `until`.
    fn is_optional(&self, until: WalPosition) -> bool {
        let answers = self.position_reports();
        self.peers().any(|(node, peer)| {
            let suffices = |answer: &PositionReport| {
                answer.position >= until || !may_lack_commits(self.a, &answers, answer.position)
            };
            self.is_eligible(node, peer) && self.displaces(node, peer) && answers.get(&node).is_some_and(suffices)
        })
    }

    /// Returns whether a peer is eligible, and has no obstacle for which this node should become active instead.
    fn is_good_candidate(&self, node: NodeId, peer: &PeerView) -> bool {
        self.is_eligible(node, peer) && !self.displaces(node, peer)
    }

    /// Returns whether the leader would choose this node over a peer because of the peer's obstacles (L12 e).
    fn displaces(&self, node: NodeId, peer: &PeerView) -> bool {
        let view = self.view;
        let goal = view.goals.switchover.as_ref().filter(|goal| self.a.covers_generation(goal.from));
        let is_requested = goal.is_some_and(|goal| goal.to == Some(node));
        let is_unwanted = view.me == self.a.node || view.goals.removing.contains(&view.me);
        if is_requested || is_unwanted || view.mutations.is_active(Mutation::IgnoreObstacles) {
            return false;
        }

        let own_obstacles = view.conditions.iter().copied().map(Obstacle::Reported);
        let own = Suitability::of_obstacles(own_obstacles, view.updating_node == Some(view.me));
        own.displaces(Suitability::of_report(&peer.report, view.updating_node == Some(node)))
    }

    fn peers(&self) -> impl Iterator<Item = (NodeId, &PeerView)> {
        self.view.heartbeats.peers.iter().map(|(node, peer)| (*node, peer))
    }

    /// Returns whether this node may fetch WAL: its data is intact, and it could become active afterwards (L12).
    fn may_fetch(&self) -> bool {
        let view = self.view;
        view.persistent.data == DataState::Intact
            && can_become_active(view)
            && !view.nofailover_nodes.contains(&view.me)
            && !view.mutations.is_active(Mutation::NeverFetch)
    }

    /// Returns whether WAL is fetched only from a node that has revoked the generation, and only once the failover is
    /// stuck (L12). Always true unless a test enables a deliberate bug.
    fn fetch_awaits_revocation(&self) -> bool {
        !self.view.mutations.is_active(Mutation::FetchFromUnbarred)
    }

    /// Returns the final WAL position that a node reported after revoking the current generation, as the leader
    /// counts it (L38).
    fn final_position_in(&self, report: &NodeReport) -> Option<WalPosition> {
        let data = report.data.filter(|data| data.is_intact)?;
        if !self.fetch_awaits_revocation() {
            return data.position;
        }
        let stated = data.stated.filter(|stated| stated.under >= self.a.generation)?;
        Some(self.a.counted_position(stated.position))
    }

    fn position_report_of(&self, (node, peer): (NodeId, &PeerView)) -> Option<(NodeId, PositionReport)> {
        let position = self.final_position_in(&peer.report)?;
        let incarnation = peer.report.data?.incarnation;
        Some((node, PositionReport { incarnation, position, resigned: peer.report.resigned }))
    }

    /// Returns whether a peer could become active if it were among the nodes with the most WAL.
    fn is_eligible(&self, node: NodeId, peer: &PeerView) -> bool {
        let is_here = peer.is_fresh(self.view.now, &self.view.timing);
        is_here && peer.report.is_fit && !self.view.nofailover_nodes.contains(&node)
    }

    fn has_majority_revoked(&self) -> bool {
        let (view, generation) = (self.view, self.a.generation);
        majority_of_every(&self.a.voter_sets, |voter| {
            let said = |report: &NodeReport| {
                report.barred >= generation || (voter == self.a.node && report.resigned >= generation)
            };
            voter == view.me || view.heartbeats.peers.get(&voter).is_some_and(|peer| said(&peer.report))
        })
    }

    /// Returns whether the active node is reachable and has not resigned. It will then either continue under a renewed
    /// generation or resign.
    fn is_active_node_back(&self) -> bool {
        self.view.heartbeats.peers.get(&self.a.node).is_some_and(|peer| {
            peer.is_fresh(self.view.now, &self.view.timing) && peer.report.resigned < self.a.generation
        })
    }
}
