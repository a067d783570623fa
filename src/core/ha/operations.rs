//! The operations that operators order, and the table of which may start while another one runs.
//!
//! Failover, fencing, the switchover of a shutdown and `hasup recover` are no operations, and never wait for one. An
//! admitted operation still has to pass its own guards, such as the one for enough copies of the data.

pub mod ca_rotation;
pub mod data_switch;
pub mod in_place;
pub mod major_upgrade;
pub mod membership;
pub mod restart;
pub mod secret_rotation;
pub mod update;

use hasup_base::types::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::record::{Assignment, OperatorGoals, StoredRecord};

impl StoredRecord for ca_rotation::CaRotation {
    const NAME: &'static str = "ca.rotation";
}

impl<Plan: Serialize + DeserializeOwned> StoredRecord for in_place::InPlaceRestore<Plan> {
    const NAME: &'static str = "in_place_restore";
}

impl StoredRecord for major_upgrade::MajorUpgrade {
    const NAME: &'static str = "major_upgrade";
}

impl StoredRecord for restart::RollingRestart {
    const NAME: &'static str = "rolling_restart";
}

impl StoredRecord for secret_rotation::RotatedSecret {
    const NAME: &'static str = "cluster_secret";
}

impl StoredRecord for update::UpdateRecord {
    const NAME: &'static str = "updates";
}

/// An operation that is running or requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Switchover,
    RollingRestart {
        /// Whether it has reached the active node, so that a switchover is part of it.
        is_at_active_node: bool,
    },
    /// A rebuild whose base backup has not started. From then on, the node counts as lacking the data.
    Rebuild(NodeId),
    /// The removal of a reachable member.
    Removal(NodeId),
    /// The removal of an unreachable member.
    LostNodeRemoval(NodeId),
    /// The node holds the update lock.
    Update(NodeId),
    InPlaceRestore {
        /// Whether it can no longer be cancelled. It may then need the repair of a node to finish.
        is_committed: bool,
    },
    CaRotation,
    /// The replacement of the cluster secret, which includes a rotation of the CA.
    SecretRotation,
    MajorUpgrade {
        /// Whether it can no longer be cancelled. It may then need the repair of a node to finish.
        is_committed: bool,
        /// The node that keeps the former version until the upgrade is finished.
        held_back: Option<NodeId>,
    },
}

impl Operation {
    /// Returns the node that this operation concerns, or `None` if it concerns the whole cluster.
    pub fn node(self) -> Option<NodeId> {
        match self {
            Self::Rebuild(node) | Self::Removal(node) | Self::LostNodeRemoval(node) | Self::Update(node) => Some(node),
            Self::Switchover
            | Self::RollingRestart { .. }
            | Self::InPlaceRestore { .. }
            | Self::CaRotation
            | Self::SecretRotation
            | Self::MajorUpgrade { .. } => None,
        }
    }

    /// Returns whether this operation, while it runs, keeps `request` from starting.
    fn blocks(self, request: Self) -> bool {
        use Operation::{
            CaRotation, InPlaceRestore, LostNodeRemoval, MajorUpgrade, Rebuild, Removal, RollingRestart,
            SecretRotation, Switchover, Update,
        };
        match (self, request) {
            // A new CA's key must be encrypted with the new secret from the start.
            (CaRotation | SecretRotation, SecretRotation) | (SecretRotation, CaRotation) => true,
            // A rotation stops nothing, and may last for weeks.
            (CaRotation | SecretRotation, _) | (_, CaRotation | SecretRotation) => false,
            // A dead node can always be removed.
            (_, LostNodeRemoval(_)) => false,
            // A rebuild would delete the way back.
            (MajorUpgrade { is_committed, held_back }, Rebuild(node)) => !is_committed || held_back == Some(node),
            (MajorUpgrade { is_committed, .. }, Switchover | Removal(_)) => !is_committed,
            (MajorUpgrade { .. }, _) | (_, MajorUpgrade { .. }) => true,
            (RollingRestart { is_at_active_node }, Switchover) => !is_at_active_node,
            (RollingRestart { .. }, _) | (_, RollingRestart { .. }) => true,
            // A switchover chooses among the nodes that are ready, and a repair may be what it waits for.
            (_, Switchover) | (Switchover, Rebuild(_) | Removal(_) | InPlaceRestore { .. }) => false,
            (LostNodeRemoval(_), Rebuild(_) | Removal(_) | InPlaceRestore { .. }) | (Removal(_), Removal(_)) => false,
            // One node at a time may be unavailable.
            (Update(busy), Update(node) | Rebuild(node) | Removal(node))
            | (Rebuild(busy), Rebuild(node) | Removal(node)) => busy != node,
            (InPlaceRestore { is_committed }, Rebuild(_) | Removal(_)) => !is_committed,
            (Removal(_), Rebuild(_))
            | (Switchover | Rebuild(_) | Removal(_) | LostNodeRemoval(_) | InPlaceRestore { .. }, Update(_))
            | (Rebuild(_) | Removal(_) | Update(_) | InPlaceRestore { .. }, InPlaceRestore { .. }) => true,
        }
    }
}

/// Returns the running operations whose record is the operators' `goals`.
///
/// `reachability` returns whether a member is reachable, or `None` for a node that is no member.
pub fn operations_in_goals(
    goals: &OperatorGoals,
    assignment: Option<&Assignment>,
    reachability: impl Fn(NodeId) -> Option<bool>,
) -> Vec<Operation> {
    let removals = goals.removing.iter().filter_map(|node| Some(membership::removal(*node, reachability(*node)?)));
    let rebuilds = goals.rebuilding.iter().filter(|data| reachability(data.node).is_some());
    // The Raft leader drops the goal of a switchover only after the role has moved.
    let switchover =
        goals.switchover.iter().filter(|goal| assignment.is_some_and(|it| it.covers_generation(goal.from)));
    removals
        .chain(rebuilds.map(|data| Operation::Rebuild(data.node)))
        .chain(switchover.map(|_| Operation::Switchover))
        .collect()
}

/// Decides whether `request` may start.
///
/// # Errors
/// Returns the first of the `running` operations that it must wait for.
pub fn admit(running: &[Operation], request: Operation) -> Result<(), Operation> {
    running.iter().find(|running| running.blocks(request)).map_or(Ok(()), |running| Err(*running))
}
