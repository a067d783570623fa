//! Replicas: members that serve reads, but never vote, confirm commits or become active (L37).
//!
//! A replica suspects, revokes and grants nothing, so neither its loss nor its view of the network can affect a writer.
//! It may therefore receive WAL that a failover then discards, and is rewound like any standby that has diverged.

use std::collections::BTreeMap;
use std::time::Duration;

use hasup_base::types::{BootTime, NodeId, WalPosition};
use serde::{Deserialize, Serialize};

use crate::heartbeat::NodeReport;
use crate::persistent_state::DataState;
use crate::readiness::{Obstacle, ObstacleKind, Readiness};
use crate::record::Assignment;
use crate::state::NodeState;
use crate::view::NodeView;
use crate::zones::Zones;

/// The greatest number of replicas. With four standbys and a base backup, they take all 16 WAL senders of the primary.
pub const MAX_REPLICAS: usize = 10;
/// The time without WAL from a standby after which a replica tries another source.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which such a standby is avoided. A firewall or missing WAL may be the cause, which only a try reveals.
const RETRY_DELAY: Duration = Duration::from_secs(300);

/// The part of a node's report that only a replica sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The node from which the replica streams, or `None` if it does not stream.
    pub source: Option<NodeId>,
    /// The replay of a delayed replica.
    pub delay: Option<DelayReport>,
}

impl ReplicaReport {
    /// Returns whether the replica streams, or has a reason not to: PostgreSQL connects to a source only once it has
    /// replayed the WAL on its disk, which takes a delayed replica as long as its delay.
    pub fn is_following(&self) -> bool {
        self.source.is_some() || self.delay.is_some_and(|delay| delay.has_wal_to_replay && !delay.stays_behind)
    }
}

/// The state of a delayed replica's replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DelayState {
    Delaying,
    Held,
    Advancing,
}

/// The part of a report that only a delayed replica sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayReport {
    /// The configured delay.
    pub seconds: u64,
    pub state: DelayState,
    /// The time of the last replayed commit, in Unix milliseconds.
    pub data_time_ms: Option<u64>,
    pub has_wal_to_replay: bool,
    /// Whether the replica would have to be rewound or copied again to follow the cluster.
    pub stays_behind: bool,
}

/// A replica's wait for WAL from one standby.
#[derive(Debug, Clone, Copy)]
struct Stall {
    source: NodeId,
    position: Option<WalPosition>,
    since: BootTime,
}

/// Chooses the node that a replica streams from.
#[derive(Debug, Clone, Default)]
pub struct SourceChooser {
    stall: Option<Stall>,
    avoided_until: BTreeMap<NodeId, BootTime>,
    /// When the followed node was last among the best sources.
    was_best_at: BootTime,
}

impl SourceChooser {
    /// Returns the source for the replica of `view`, or `None` for any other node. Call it in every round.
    ///
    /// A source in the replica's zone is best, as it spares the link between the zones. Then comes a standby, which
    /// spares the primary. The replica keeps its source unless there is a better one.
    ///
    /// A delayed replica is never rewound, so any standby is better than the primary, whose WAL a failover may discard.
    /// While it `is_replaying` its own WAL without a stream, it asks its source for nothing.
    pub fn choose(&mut self, view: &NodeView, zones: &Zones, is_replaying: bool) -> Option<NodeId> {
        let assignment = &view.record.as_ref().filter(|_| view.is_replica())?.assignment;
        let followed = view.postgres.follows.filter(|it| it.generation >= assignment.promoted).map(|it| it.node);
        let is_delayed = view.keeps_delayed_data();
        self.watch_progress(view, followed.filter(|node| *node != assignment.node && !is_replaying));

        // A new copy needs WAL that only the active node is sure to have.
        if view.persistent.data != DataState::Intact {
            return Some(assignment.node);
        }
        let Some(standbys) = streaming_standbys(view, assignment) else {
            return followed.or(Some(assignment.node));
        };

        let usable = standbys.into_iter().filter(|node| !self.avoided_until.contains_key(node));
        let mut best: Vec<NodeId> = usable.chain([assignment.node]).collect();
        let rank = |node: &NodeId| {
            let is_standby = *node != assignment.node;
            (is_delayed && is_standby, zones.of(*node) == zones.of(view.me), is_standby)
        };
        let best_rank = best.iter().map(rank).max();
        best.retain(|node| Some(rank(node)) == best_rank);

        if followed.is_none_or(|node| best.contains(&node)) {
            self.was_best_at = view.now;
        }
        // A standby reconnects to the primary with each change of the synchronous standbys. That is no reason to leave it.
        let still_works = |node: &NodeId| {
            let is_usable = *node != assignment.node && !self.avoided_until.contains_key(node);
            is_usable && view.postgres.is_streaming && current_report(view, *node).is_some()
        };
        if followed.as_ref().is_some_and(still_works) && view.now.since(self.was_best_at) < STALL_TIMEOUT {
            return followed;
        }

        // Replicas with consecutive ids spread over the standbys.
        let spread = usize::try_from(view.me.0).unwrap_or(0) % best.len();
        followed.filter(|node| best.contains(node)).or(best.get(spread).copied())
    }

    /// Avoids the followed `standby` once it has sent no WAL for too long, although there is some to send.
    fn watch_progress(&mut self, view: &NodeView, standby: Option<NodeId>) {
        self.avoided_until.retain(|_, until| *until > view.now);

        let position = view.postgres.position;
        let is_awaited = |source: &NodeId| {
            let theirs = current_report(view, *source).and_then(|report| report.data?.position);
            // A WAL receiver that its source keeps refusing reports streaming for a moment each time.
            !view.postgres.is_streaming || theirs > position
        };
        let Some(source) = standby.filter(is_awaited) else {
            self.stall = None;
            return;
        };

        let earlier = self.stall.filter(|stall| stall.source == source && stall.position == position);
        let stall = self.stall.insert(earlier.unwrap_or(Stall { source, position, since: view.now }));
        if view.now.since(stall.since) >= STALL_TIMEOUT {
            self.avoided_until.insert(source, view.now + RETRY_DELAY);
            self.stall = None;
        }
    }
}

fn current_report(view: &NodeView, node: NodeId) -> Option<&NodeReport> {
    view.heartbeats.peers.get(&node).filter(|peer| peer.is_recently_reachable(view.now)).map(|peer| &peer.report)
}

/// Returns the sound standbys that stream from the primary of `assignment`, and so share its history. Returns `None` if
/// that primary does not report them now.
fn streaming_standbys(view: &NodeView, assignment: &Assignment) -> Option<Vec<NodeId>> {
    let active = current_report(view, assignment.node)?.active.as_ref();
    let active = active.filter(|active| active.is_primary && active.generation >= assignment.promoted)?;

    let is_sound = |report: &NodeReport| {
        let has_bad_data = |obstacle: Obstacle| obstacle.kind() == ObstacleKind::BadData;
        let is_standby = report.state == NodeState::Standby && report.replica.is_none();
        is_standby && !Readiness::of_report(report).obstacles().any(has_bad_data)
    };
    let standbys = active.streaming.iter().map(|member| member.node);
    let staying = standbys.filter(|node| !view.goals.removing.contains(node));
    Some(staying.filter(|node| current_report(view, *node).is_some_and(is_sound)).collect())
}
