//! Whether the active node hands its role over because of an obstacle (L34).
//!
//! The handover is an ordinary switchover. It disconnects every client, so it needs an obstacle that already stops
//! clients and a successor that would serve them. An obstacle that rules out an orderly switchover, such as a full disk,
//! makes the node resign instead, see [`decide`](crate::decide).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hasup_base::mutation::{Mutation, Mutations};
use hasup_base::types::{BootTime, NodeId};

use crate::condition::NodeCondition;
use crate::record::{Assignment, AssignmentReason, ResignReason};

/// The number of handovers because of obstacles within an hour. With three nodes, the role has then been on each.
pub const MAX_HANDOVERS_PER_HOUR: u32 = 2;
/// The time for which an obstacle must last, and a successor must have been ready. It exceeds the 15 s after which a
/// fault is reported, so operators see the cause first.
const OBSTACLE_DELAY: Duration = Duration::from_secs(20);
/// The time for which a library or a locale must be missing. A standby may lack it too, and finds that out only in one
/// of its next checks of the databases, which are 15 s apart.
const MISSING_PARTS_DELAY: Duration = Duration::from_secs(45);

/// The observations from which a node decides on a handover.
#[derive(Debug, Clone)]
pub struct HandoverView<'a> {
    pub now: BootTime,
    pub me: NodeId,
    pub assignment: &'a Assignment,
    /// Whether this node serves as the active node, and no switchover is requested.
    pub is_serving: bool,
    /// The conditions that this node reports.
    pub conditions: &'a BTreeSet<NodeCondition>,
    /// Whether a declared address of the active role cannot work on this node.
    pub is_address_blocked: bool,
    /// The other members that may become active and have no obstacle.
    pub ready_nodes: BTreeSet<NodeId>,
    /// The number of handovers because of obstacles in the last hour.
    pub recent_handovers: u32,
    /// The cluster option `role_changes_per_hour`, which can only lower [`MAX_HANDOVERS_PER_HOUR`].
    pub role_changes_max: u32,
    /// The deliberate bug that a test has enabled, if any.
    pub mutations: Mutations,
}

/// The reaction of the active node to a lasting obstacle that stops clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandoverDecision {
    /// The node requests a switchover.
    HandOver(NodeCondition),
    /// The node keeps the role, because no other node is ready.
    NoSuccessor(NodeCondition),
    /// The node keeps the role, because obstacles have moved it too often.
    LimitReached(NodeCondition),
}

/// Remembers since when this node has had each obstacle and each other node has been ready.
#[derive(Debug, Clone, Default)]
pub struct HandoverPlanner {
    obstacle_since: BTreeMap<NodeCondition, BootTime>,
    ready_since: BTreeMap<NodeId, BootTime>,
    is_assigned: bool,
    /// The time at which a switchover gave this node its role. It reaches a node with an obstacle only if an operator
    /// insists, so the obstacles from before must not undo it.
    switched_over_at: Option<BootTime>,
}

impl HandoverPlanner {
    /// Records `view`, and returns this node's reaction if it is active and has a lasting obstacle that stops clients.
    /// Call it about once a second, in every role.
    pub fn decide(&mut self, view: &HandoverView<'_>) -> Option<HandoverDecision> {
        self.observe(view);
        if !self.is_assigned || !view.is_serving {
            return None;
        }

        let is_lasting = |(condition, since): &(&NodeCondition, &BootTime)| {
            let is_accepted = self.switched_over_at.is_some_and(|at| **since <= at);
            !is_accepted && delay_of(**condition, view).is_some_and(|delay| view.now.since(**since) >= delay)
        };
        let (condition, _) = self.obstacle_since.iter().find(is_lasting)?;

        let has_successor = self.ready_since.values().any(|since| view.now.since(*since) >= OBSTACLE_DELAY);
        Some(if !has_successor {
            HandoverDecision::NoSuccessor(*condition)
        } else if has_reached_limit(view) {
            HandoverDecision::LimitReached(*condition)
        } else {
            HandoverDecision::HandOver(*condition)
        })
    }

    fn observe(&mut self, view: &HandoverView<'_>) {
        let stops_clients =
            |condition: &NodeCondition| view.conditions.contains(condition) && delay_of(*condition, view).is_some();
        self.obstacle_since.retain(|condition, _| stops_clients(condition));
        for condition in view.conditions.iter().filter(|condition| stops_clients(condition)) {
            self.obstacle_since.entry(*condition).or_insert(view.now);
        }

        self.ready_since.retain(|node, _| view.ready_nodes.contains(node));
        for node in &view.ready_nodes {
            self.ready_since.entry(*node).or_insert(view.now);
        }

        let is_assigned = view.assignment.node == view.me;
        if is_assigned && !self.is_assigned {
            let is_switchover =
                matches!(view.assignment.why, AssignmentReason::Resigned { because: ResignReason::Switchover, .. });
            self.switched_over_at = is_switchover.then_some(view.now);
        }
        self.is_assigned = is_assigned;
    }
}

/// Returns how long `condition` must last before it moves the active role, or `None` if it never does.
fn delay_of(condition: NodeCondition, view: &HandoverView<'_>) -> Option<Duration> {
    use NodeCondition as C;
    match condition {
        C::PacketLoss | C::ClientsRejected => Some(OBSTACLE_DELAY),
        // Of the other declared items, only a required service moves the role, and only after it has failed.
        C::ServicesBlocked => view.is_address_blocked.then_some(OBSTACLE_DELAY),
        C::PartsMissing => Some(MISSING_PARTS_DELAY),
        // The standbys may have the same damage unnoticed, and an operator must choose the best copy.
        C::DataDamaged
        // An operator may have stopped the writes on purpose.
        | C::ReadOnlyLocally
        // The node resigns if these stop its writes.
        | C::DiskFull
        | C::DiskReadOnly
        | C::RaftStoppedDiskFull
        | C::DatabaseMissing
        | C::DatabaseForeign
        | C::PostgresShut
        // The clients would exhaust the connections of the next node too.
        | C::ConnectionsExhausted
        // These do not prove that clients are stopped.
        | C::RaftStopped
        | C::DiskLow
        | C::ClocksDiffer
        | C::PostgresUnreached
        | C::SettingsRefused
        | C::ClusterSettingRefused
        | C::SettingsPending
        | C::AccessRulesPending
        | C::LinkBroken
        | C::PeerPortUnreached
        | C::ReplayStuck
        | C::ReplayInterrupted
        | C::CollationsDiffer
        | C::ReplayBehind
        | C::FilesBehind
        | C::Unchecked => None,
    }
}

/// Returns whether obstacles have moved the role as often as they may. An obstacle that follows the role would
/// otherwise disconnect the clients again and again (L34).
fn has_reached_limit(view: &HandoverView<'_>) -> bool {
    view.recent_handovers >= MAX_HANDOVERS_PER_HOUR.min(view.role_changes_max)
        && !view.mutations.is_active(Mutation::HandOverWithoutLimit)
}
