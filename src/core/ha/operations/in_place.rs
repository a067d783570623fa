//! The record of an in-place restore (L33).
//!
//! Each data node prepares its own copy, which is a standby whose WAL ends at the requested time. One write to this
//! record commits the restore, and the cluster then [switches](super::data_switch) to those copies.

use std::collections::BTreeMap;
use std::time::Duration;

use hasup_base::types::{DataIncarnation, NodeId, WalPosition};
use serde::{Deserialize, Serialize};

use super::Operation;
use super::data_switch::{DataSwitch, INSTALL_TIMEOUT, SwitchFailover};
use crate::assign::{LeaderPlan, assign};
use crate::record::Assignment;
use crate::view::ClusterView;
use crate::why::IN_PLACE_RULE;

/// How long a node may be unreachable before the restore stops waiting for its copy. It allows for a daemon restart.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The latest in-place restore that was requested. `Plan` says how a node prepares its copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InPlaceRestore<Plan> {
    /// The time of the request in Unix seconds, or the next number after the previous restore's if that is higher.
    pub id: u64,
    /// The time to which the database goes back, in Unix milliseconds, or 0 if the plan has a point instead.
    pub at_ms: u64,
    pub plan: Plan,
    pub phase: RestorePhase,
    /// The data nodes that were reachable at the request, with the state of their copies.
    pub copies: BTreeMap<NodeId, CopyState>,
    /// The nodes that have given up their former database, each with the first incarnation of its data since.
    pub switched: BTreeMap<NodeId, DataIncarnation>,
    /// The id of the latest restore that was committed, which may be an earlier one, or 0. A node's data counts only
    /// once the node has switched for that restore.
    pub committed: u64,
    /// The backups that nodes could not restore, each with the one that was used instead.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The phases of an in-place restore, in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestorePhase {
    /// The nodes prepare their copies while the cluster serves.
    Preparing,
    /// The restore ended for the given reason, and the cluster continues with its former database.
    Abandoned(String),
    /// The restore is committed, and no node with restored data is known to be assigned yet.
    Switching,
    /// A node with restored data was assigned.
    Promoting,
    /// The restored database has accepted writes.
    Done,
}

/// The state of one node's copy of the restored database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// The backup is being copied. Holds the percentage done.
    Copying(u8),
    /// The archive is being replayed. Holds the number of WAL segments read.
    Replaying(u64),
    /// The copy is complete and durable. Holds the end of its WAL.
    Ready(WalPosition),
}

/// The progress of in-place restores on the node on which the cluster is recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoreSurvivor {
    /// The id of the latest restore for which the node has switched, or 0.
    pub completed: u64,
    /// The id of a committed restore for which the node is still going to switch.
    pub switches_to: Option<u64>,
}

/// The active node's decision about a restore that is being prepared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Wait,
    Commit,
    Abandon(&'static str),
}

/// Returns whether `copies` restored copies suffice to continue a cluster with `data_nodes` data nodes.
pub fn are_enough(copies: usize, data_nodes: usize) -> bool {
    copies > 0 && copies * 2 >= data_nodes
}

/// Decides whether the `copies` allow a commit. `absence` returns for how long a node has been unreachable.
pub fn judge_copies(
    copies: &BTreeMap<NodeId, CopyState>,
    data_nodes: usize,
    absence: impl Fn(NodeId) -> Option<Duration>,
) -> Verdict {
    let end = |copy: &CopyState| match copy {
        CopyState::Ready(end) => Some(*end),
        CopyState::Copying(_) | CopyState::Replaying(_) => None,
    };
    let ends: Vec<WalPosition> = copies.values().filter_map(end).collect();
    let awaited = || copies.iter().filter(|(node, _)| absence(**node).is_none_or(|time| time < ABSENCE_TIMEOUT));
    let reachable = copies.keys().filter(|node| absence(**node).is_none()).count();
    if ends.iter().any(|other| Some(other) != ends.first()) {
        Verdict::Abandon("the nodes' copies end at different WAL positions. Check that all nodes see the same target")
    } else if !are_enough(awaited().count(), data_nodes) {
        Verdict::Abandon("more than half of the data nodes are down")
    } else if awaited().all(|(_, copy)| end(copy).is_some()) && are_enough(reachable, data_nodes) {
        Verdict::Commit
    } else {
        Verdict::Wait
    }
}

impl<Plan> InPlaceRestore<Plan> {
    /// Returns the record of a restore that the nodes `present` start to prepare at the Unix time `now`.
    pub fn begin(previous: Option<&Self>, now: u64, at_ms: u64, plan: Plan, present: &[NodeId]) -> Self {
        Self {
            id: now.max(previous.map_or(1, |previous| previous.id + 1)),
            at_ms,
            plan,
            phase: RestorePhase::Preparing,
            copies: present.iter().map(|node| (*node, CopyState::Copying(0))).collect(),
            switched: BTreeMap::new(),
            committed: previous.map_or(0, |previous| previous.committed),
            warnings: Vec::new(),
        }
    }

    /// Commits the restore, which must be in the phase of preparing.
    pub fn commit(&mut self) {
        (self.phase, self.committed) = (RestorePhase::Switching, self.id);
    }

    /// Returns this restore as an operation while it runs.
    pub fn operation(&self) -> Option<Operation> {
        self.is_running().then(|| Operation::InPlaceRestore { is_committed: self.is_being_applied() })
    }

    /// Returns the record with which a recovery on `survivor` starts its epoch (L33 d). In no case can the restore
    /// undo a commit that is acknowledged after the recovery.
    #[must_use]
    pub fn after_recovery(mut self, survivor: RestoreSurvivor) -> Self {
        let abandoned = RestorePhase::Abandoned("the cluster was recovered with `hasup recover`".to_owned());
        if self.committed <= survivor.completed {
            self.phase = match self.phase {
                RestorePhase::Preparing => abandoned,
                // The recovery assigns the survivor's data, which is the restored one.
                RestorePhase::Switching => RestorePhase::Promoting,
                phase @ (RestorePhase::Abandoned(_) | RestorePhase::Promoting | RestorePhase::Done) => phase,
            };
        } else if survivor.switches_to == Some(self.committed) {
            // The recovery assigns former data, so the switch starts over, however far the lost nodes had come.
            (self.phase, self.switched) = (RestorePhase::Switching, BTreeMap::new());
        } else {
            (self.phase, self.committed) = (abandoned, survivor.completed);
        }
        self
    }

    /// Returns whether the restore has neither finished nor been abandoned.
    pub fn is_running(&self) -> bool {
        match self.phase {
            RestorePhase::Preparing | RestorePhase::Switching | RestorePhase::Promoting => true,
            RestorePhase::Abandoned(_) | RestorePhase::Done => false,
        }
    }

    /// Returns whether the restore is committed, and the restored database has not accepted writes yet.
    pub fn is_being_applied(&self) -> bool {
        matches!(self.phase, RestorePhase::Switching | RestorePhase::Promoting)
    }

    /// Returns the latest committed restore as a switch to prepared data.
    pub fn switch(&self) -> DataSwitch<'_> {
        let switched = (self.phase == RestorePhase::Switching).then_some(&self.switched);
        DataSwitch { id: self.committed, switched }
    }

    /// Returns whether `assignment` names data that this restore has replaced.
    pub fn replaces(&self, assignment: &Assignment) -> bool {
        self.switch().replaces(assignment)
    }

    /// Plans for the Raft leader. `stop` describes the point to which the database goes back.
    ///
    /// Returns `None` if the phase must first become [`RestorePhase::Promoting`]. That comes before any other change, or a
    /// later assignment could be taken for a replaced one.
    pub fn assign(&self, view: &ClusterView, stop: &str) -> Option<LeaderPlan> {
        if self.phase != RestorePhase::Switching {
            return Some(assign(view));
        }
        let former = &view.record.as_ref().filter(|it| self.replaces(&it.assignment))?.assignment;

        let failover = SwitchFailover {
            switched: &self.switched,
            awaited: self.copies.keys().copied().collect(),
            wait_limit: INSTALL_TIMEOUT,
            preferred: former.node,
            fact: format!("the database was restored in place to {stop}"),
            rule: IN_PLACE_RULE,
        };
        Some(failover.assign(view))
    }
}

#[cfg(test)]
pub(super) mod tests;
