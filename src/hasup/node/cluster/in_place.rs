//! The record of an in-place restore, and the rules by which the cluster switches to the restored database (L33).
//!
//! Each data node prepares its own copy, which is a standby whose WAL ends at the requested time. One write to this
//! record commits the restore. The switch is then a failover in which only those copies count, so leases, revocations
//! and the reservation of the new timeline work as in any other. The rules are pure, and act by narrowing the views
//! and plans of `hasup-ha`.

use std::collections::BTreeMap;
use std::time::Duration;

use hasup_backup::catalog::{RestorePlan, format_utc};
use hasup_base::types::{DataIncarnation, NodeId, WalPosition};
use hasup_ha::assign::{AssignmentChange, AssignmentWaitReason, LeaderPlan, assign};
use hasup_ha::heartbeat::DataReport;
use hasup_ha::persistent_state::DataState;
use hasup_ha::plan::{NodePlan, Step};
use hasup_ha::record::{Assignment, ResignReason, SwitchoverGoal, SyncStandbySet};
use hasup_ha::view::{ClusterView, MemberView, NodeView};
use hasup_ha::why::IN_PLACE_RULE;
use hasup_store::tables::{ReplicatedState, StoredRecord, UnreadableRecord};
use serde::{Deserialize, Serialize};

/// How long the leader waits for a reachable node to install its copy, so that it is a synchronous standby from the
/// start. Installing is a few renames, unless the former database must be copied to another file system.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The lowest incarnation under which incomplete data does not count as a node's first base backup.
const REJOINING_INCARNATION: DataIncarnation = DataIncarnation(2);

/// The latest in-place restore that was requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InPlaceRestore {
    /// The time of the request in Unix seconds, or the next number after the previous restore's if that is higher.
    pub(crate) id: u64,
    /// The time to which the database goes back, in Unix milliseconds, or 0 if the plan has a point instead.
    pub(crate) at_ms: u64,
    pub(crate) plan: RestorePlan,
    pub(crate) phase: RestorePhase,
    /// The data nodes that were reachable at the request, with the state of their copies.
    pub(crate) copies: BTreeMap<NodeId, CopyState>,
    /// The nodes that have given up their former database, each with the first incarnation of its data since.
    pub(crate) switched: BTreeMap<NodeId, DataIncarnation>,
    /// The id of the latest restore that was committed, which may be an earlier one, or 0. A node's data counts only
    /// once the node has switched for that restore.
    pub(crate) committed: u64,
    /// The backups that nodes could not restore, each with the one that was used instead.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
}

impl StoredRecord for InPlaceRestore {
    const NAME: &'static str = "in_place_restore";
}

/// The phases of an in-place restore, in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RestorePhase {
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
pub(crate) enum CopyState {
    /// The backup is being copied. Holds the percentage done.
    Copying(u8),
    /// The archive is being replayed. Holds the number of WAL segments read.
    Replaying(u64),
    /// The copy is complete and durable. Holds the end of its WAL.
    Ready(WalPosition),
}

/// The progress of in-place restores on the node on which the cluster is recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RestoreSurvivor {
    /// The id of the latest restore for which the node has switched, or 0.
    pub(crate) completed: u64,
    /// The id of a committed restore for which the node is still going to switch.
    pub(crate) switches_to: Option<u64>,
}

impl InPlaceRestore {
    /// Returns the record in `state`, or `None` if no restore was ever requested.
    pub(crate) fn of(state: &ReplicatedState) -> Result<Option<Self>, UnreadableRecord> {
        state.record()
    }

    /// Describes the time, the LSN or the restore point to which the database goes back.
    pub(crate) fn describe_stop(&self) -> String {
        self.plan.point.as_ref().map_or_else(|| format_utc(self.at_ms), ToString::to_string)
    }

    /// Returns the record with which a recovery on `survivor` starts its epoch (L33 d). In no case can the restore
    /// undo a commit that is acknowledged after the recovery.
    pub(crate) fn after_recovery(mut self, survivor: RestoreSurvivor) -> Self {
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
    pub(crate) fn is_running(&self) -> bool {
        match self.phase {
            RestorePhase::Preparing | RestorePhase::Switching | RestorePhase::Promoting => true,
            RestorePhase::Abandoned(_) | RestorePhase::Done => false,
        }
    }

    /// Returns whether the restore is committed, and the restored database has not accepted writes yet.
    pub(crate) fn is_being_applied(&self) -> bool {
        matches!(self.phase, RestorePhase::Switching | RestorePhase::Promoting)
    }

    /// Returns whether `assignment` names data that this restore has replaced.
    pub(crate) fn replaces(&self, assignment: &Assignment) -> bool {
        self.phase == RestorePhase::Switching && !self.has_switched(assignment.node, assignment.incarnation)
    }

    fn has_switched(&self, node: NodeId, incarnation: DataIncarnation) -> bool {
        self.switched.get(&node).is_some_and(|first| incarnation >= *first)
    }

    /// Plans for the Raft leader while the restore [replaces](Self::replaces) the assignment: a failover to restored
    /// data, and nothing else.
    pub(crate) fn assign_restored_data(&self, view: &ClusterView) -> LeaderPlan {
        let mut view = view.clone();
        let Some(former) = view.record.as_mut().map(|record| &mut record.assignment) else {
            return LeaderPlan::default();
        };
        // An assignment in this form has acknowledged no commit, so the failover need not account for any (L11).
        (former.opened, former.commit_sets, former.since_opened) = (false, vec![SyncStandbySet::none()], Vec::new());
        view.goals.switchover = Some(SwitchoverGoal { from: former.generation, to: Some(former.node) });
        for (node, report) in view.members.iter_mut().filter_map(|(node, it)| Some((*node, it.report.as_mut()?))) {
            report.active = None;
            if let Some(data) = report.data.as_mut().filter(|data| !self.has_switched(node, data.incarnation)) {
                *data = DataReport { is_intact: false, position: None, stated: None, ..*data };
            }
        }
        let is_installing = |member: &MemberView| {
            member.is_reachable && member.report.as_ref().and_then(|report| report.data?.stated).is_none()
        };
        let awaited = self.copies.keys().find(|node| view.members.get(node).is_some_and(is_installing));
        if let Some(node) = awaited.filter(|_| view.resigned_for.max(view.active_unreachable_for) < INSTALL_TIMEOUT) {
            let waiting_on = vec![AssignmentWaitReason::CandidatePosition { node: *node }];
            return LeaderPlan { waiting_on, ..LeaderPlan::default() };
        }
        let mut plan = assign(&view);
        if matches!(plan.change, Some(AssignmentChange::SetAssignment { .. })) {
            plan.why.facts.insert(0, format!("the database was restored in place to {}", self.describe_stop()));
            plan.why.rule = IN_PLACE_RULE.to_owned();
        }
        plan
    }
}

/// The restrictions that an in-place restore puts on one round of a data node's control loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct SwitchRules {
    /// Whether the assignment names data that the restore has replaced.
    is_assignment_replaced: bool,
    /// Whether this node still has its former database, or is replacing it.
    has_former_data: bool,
    /// Whether the record cannot be decoded, so that any node's data may be former data.
    is_unknown: bool,
    /// Whether this node must replace its former database now.
    pub(crate) must_switch: bool,
}

impl SwitchRules {
    /// Returns the rules for a node that has completed the switch of restore `completed`, and may have begun another.
    pub(crate) fn new(restore: Option<&InPlaceRestore>, completed: u64, has_begun: bool, view: &NodeView) -> Self {
        let assignment = view.record.as_ref().map(|record| &record.assignment);
        let replaced = assignment.filter(|it| restore.is_some_and(|restore| restore.replaces(it)));
        let has_former_data = has_begun || restore.is_some_and(|restore| restore.committed > completed);
        // Until its generation ends here, the former primary may need this node for commits that salvage then keeps.
        let ended = view.persistent.barred.max(view.persistent.resigned);
        let is_needed = !has_begun && replaced.is_some_and(|it| ended < it.generation);
        Self {
            is_assignment_replaced: replaced.is_some(),
            has_former_data,
            is_unknown: false,
            must_switch: has_former_data && !is_needed,
        }
    }

    /// Returns the rules for a node that cannot decode the record. A primary keeps serving while it has its lease, but
    /// no data is promoted, replaced or connected to another source.
    pub(crate) fn for_unreadable_record() -> Self {
        Self { is_unknown: true, ..Self::default() }
    }

    /// Narrows `view`, so that a replaced active role ends and former data is neither started nor reported.
    pub(crate) fn restrict_view(self, view: &mut NodeView) {
        if self.is_unknown {
            view.minority.may_write = false;
            view.nofailover_nodes.insert(view.me);
        }
        if self.must_switch && view.persistent.data != DataState::Empty {
            view.persistent.data = DataState::Rebuilding { until: None };
            view.persistent.incarnation = view.persistent.incarnation.max(REJOINING_INCARNATION);
            view.postgres.position = None;
        }
        let Some(record) = view.record.as_ref().filter(|_| self.is_assignment_replaced) else { return };
        let (assignment, generation) = (&record.assignment, record.assignment.generation);
        // A restored copy ends in the middle of a timeline that has more WAL elsewhere, so it must neither write on
        // that timeline (L28) nor fetch from it (L12).
        view.minority.may_write = false;
        view.nofailover_nodes.insert(view.me);
        if assignment.node != view.me || view.persistent.resigned >= generation {
            return;
        }
        if assignment.opened && view.guard.armed.is_some() {
            // Hand over as in a switchover, but without waiting for a standby.
            view.is_stopping = true;
            view.goals.switchover = Some(SwitchoverGoal { from: generation, to: None });
        } else {
            view.resigning = Some((generation, ResignReason::Switchover));
        }
    }

    /// Drops the steps that would mix former and restored data, or overwrite former data before it is kept.
    pub(crate) fn restrict_plan(self, plan: &mut NodePlan) {
        if self.is_unknown {
            plan.steps.retain(|step| !matches!(step, Step::Promote { .. }));
        }
        let is_affected = self.is_assignment_replaced || self.has_former_data || self.is_unknown;
        let is_former_standby = self.has_former_data && !self.must_switch;
        plan.steps.retain(|step| {
            let rebuilds = matches!(step, Step::Rejoin { .. } | Step::CopyDatabase { .. } | Step::FetchWal { .. });
            let follows = matches!(step, Step::Follow(_) | Step::CheckLineage { .. });
            !(is_affected && (rebuilds || (follows && !is_former_standby)))
        });
    }
}

#[cfg(test)]
mod tests;
