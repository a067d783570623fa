//! The switch of the cluster to prepared data, with which an in-place restore and a major upgrade end (L33, L35).
//!
//! One Raft write commits a switch. It is then a failover in which only the prepared data count, so leases, revocations
//! and the reservation of the new timeline work as in any other. The rules act by narrowing the views and plans of
//! [`assign`] and [`decide`](crate::decide).

use std::collections::BTreeMap;
use std::time::Duration;

use hasup_base::types::{DataIncarnation, NodeId};

use super::major_upgrade::{MajorUpgrade, UpgradeRestrictions};
use crate::assign::{AssignmentChange, AssignmentWaitReason, LeaderPlan, assign};
use crate::heartbeat::DataReport;
use crate::persistent_state::DataState;
use crate::plan::{NodePlan, NodeWaitReason, Step};
use crate::record::{Assignment, ResignReason, SwitchoverGoal, SyncStandbySet};
use crate::view::{ClusterView, MemberView, MembershipStatus, NodeView};

/// How long the leader waits for a reachable node to install its data, so that it is a synchronous standby from the
/// start. Installing is a few renames, unless the former database must be copied to another file system.
pub(super) const INSTALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The lowest incarnation under which incomplete data does not count as a node's first base backup.
const REJOINING_INCARNATION: DataIncarnation = DataIncarnation(2);

/// A committed switch to prepared data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataSwitch<'a> {
    /// The id, which is higher than that of any earlier switch of either kind, or 0 if there was none. A node's data
    /// counts only once the node has made this switch.
    pub id: u64,
    /// The first incarnation of the prepared data on each node, until such data is known to be assigned.
    pub switched: Option<&'a BTreeMap<NodeId, DataIncarnation>>,
}

impl DataSwitch<'_> {
    /// Returns whether `assignment` names data that this switch has replaced.
    pub fn replaces(self, assignment: &Assignment) -> bool {
        self.switched.is_some_and(|switched| !has_switched(switched, assignment.node, assignment.incarnation))
    }
}

fn has_switched(switched: &BTreeMap<NodeId, DataIncarnation>, node: NodeId, incarnation: DataIncarnation) -> bool {
    switched.get(&node).is_some_and(|first| incarnation >= *first)
}

/// Shows the Raft leader `member` as a data node whose data does not count, under at least `incarnation`.
///
/// This also applies if the leader has never heard from the member. It would otherwise take the cluster for a smaller
/// one, whose commits need not wait for a standby (L24).
pub(super) fn mark_incomplete(member: &mut MemberView, incarnation: DataIncarnation) {
    let report = member.report.get_or_insert_default();
    report.data = Some(DataReport {
        incarnation: report.data.map_or(incarnation, |data| data.incarnation.max(incarnation)),
        is_intact: false,
        position: None,
        stated: None,
        replayed: None,
    });
}

/// The Raft leader's failover to prepared data.
pub(super) struct SwitchFailover<'a> {
    /// The first incarnation of the prepared data on each node.
    pub(super) switched: &'a BTreeMap<NodeId, DataIncarnation>,
    /// The nodes whose WAL position is awaited while they are reachable.
    pub(super) awaited: Vec<NodeId>,
    /// The time after the end of the former role at which that wait ends.
    pub(super) wait_limit: Duration,
    /// The node that becomes active if it can.
    pub(super) preferred: NodeId,
    /// The fact and the rule that explain the new assignment.
    pub(super) fact: String,
    pub(super) rule: &'static str,
}

impl SwitchFailover<'_> {
    /// Plans the failover, and nothing else. The switch must [replace](DataSwitch::replaces) the assignment.
    pub(super) fn assign(self, view: &ClusterView) -> LeaderPlan {
        let mut view = view.clone();
        let Some(former) = view.record.as_mut().map(|record| &mut record.assignment) else {
            return LeaderPlan::default();
        };
        let standbys = former.commit_sets.iter().flat_map(|set| &set.members).map(|it| (it.node, it.incarnation));
        let recorded: BTreeMap<_, _> = standbys.chain([(former.node, former.incarnation)]).collect();

        // An assignment in this form has acknowledged no commit, so the failover need not account for any (L11).
        former.opened = false;
        former.commit_sets = vec![SyncStandbySet::none()];
        former.since_opened = Vec::new();
        view.goals.switchover = Some(SwitchoverGoal { from: former.generation, to: Some(self.preferred) });

        for (node, member) in &mut view.members {
            if let Some(report) = &mut member.report {
                report.active = None;
            }
            let reported = member.report.as_ref().and_then(|report| report.data).map(|data| data.incarnation);
            if reported.is_some_and(|incarnation| has_switched(self.switched, *node, incarnation)) {
                continue;
            }
            if let Some(incarnation) = self.switched.get(node).copied().or(reported).or(recorded.get(node).copied()) {
                mark_incomplete(member, incarnation);
            }
        }

        let is_installing = |member: &MemberView| {
            member.is_reachable && member.report.as_ref().and_then(|report| report.data?.stated).is_none()
        };
        let awaited = self.awaited.iter().find(|node| view.members.get(node).is_some_and(is_installing));
        if let Some(node) = awaited.filter(|_| view.resigned_for.max(view.active_unreachable_for) < self.wait_limit) {
            let waiting_on = vec![AssignmentWaitReason::CandidatePosition { node: *node }];
            return LeaderPlan { waiting_on, ..LeaderPlan::default() };
        }

        let mut plan = assign(&view);
        if matches!(plan.change, Some(AssignmentChange::SetAssignment { .. })) {
            plan.why.facts.insert(0, self.fact);
            plan.why.rule = self.rule.to_owned();
        }
        plan
    }
}

/// The restrictions that a switch to prepared data puts on one round of a data node's control loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SwitchRules {
    /// The id of the latest committed switch, or 0.
    id: u64,
    /// Whether the assignment names data that the switch has replaced.
    is_assignment_replaced: bool,
    /// Whether this node still has its former database, or is replacing it.
    has_former_data: bool,
    /// Whether a record cannot be decoded, so that any node's data may be former data.
    is_unknown: bool,
    /// Whether this node's former database must no longer run.
    must_switch: bool,
    /// Whether this node is a delayed replica that keeps its former database running (L37).
    stays_behind: bool,
    upgrade: UpgradeRestrictions,
}

impl SwitchRules {
    /// Returns the rules for a node that has completed the switch `completed`, and may have begun another.
    pub fn new(
        restore: Option<DataSwitch<'_>>,
        upgrade: Option<&MajorUpgrade>,
        completed: u64,
        has_begun: bool,
        view: &NodeView,
    ) -> Self {
        let switch = restore.into_iter().chain(upgrade.map(MajorUpgrade::switch)).max_by_key(|switch| switch.id);
        let assignment = view.record.as_ref().map(|record| &record.assignment);
        let replaced = assignment.filter(|it| switch.is_some_and(|switch| switch.replaces(it)));
        let id = switch.map_or(0, |switch| switch.id);
        let has_former_data = has_begun || id > completed;

        // Until its generation ends here, the former primary may need this node for commits that salvage then keeps.
        let ended = view.persistent.barred.max(view.persistent.resigned);
        let could_replicate = upgrade.is_none_or(|upgrade| upgrade.could_replicate(completed, id));
        let is_needed = !has_begun && could_replicate && replaced.is_some_and(|it| ended < it.generation);
        let stays_behind = has_former_data && !has_begun && view.keeps_delayed_data();

        Self {
            id,
            is_assignment_replaced: replaced.is_some(),
            has_former_data,
            is_unknown: false,
            must_switch: has_former_data && !is_needed && !stays_behind,
            stays_behind,
            upgrade: upgrade.map(|upgrade| upgrade.restrictions(id, view)).unwrap_or_default(),
        }
    }

    /// Returns the rules for a node that cannot decode a record. A primary keeps serving while it has its lease, but no
    /// data is promoted, replaced or connected to another source.
    pub fn for_unreadable_record() -> Self {
        Self { is_unknown: true, ..Self::default() }
    }

    /// Returns the id of the latest committed switch, or 0.
    pub fn id(self) -> u64 {
        self.id
    }

    /// Returns whether the node must replace its former database, and can start now. `has_begun` says whether its journal
    /// has an unfinished switch.
    pub fn may_switch_now(self, view: &NodeView, has_begun: bool) -> bool {
        // A node that takes no part in the cluster leaves its data as it is. One that a recovery excluded finishes a
        // switch that it has begun, which would otherwise resume after its rejoin.
        let is_excluded = view.is_store_in_repair
            || (view.superseded_by.is_some() && !has_begun)
            || view.membership == MembershipStatus::Removed;
        // A primary is first ended by the control loop, which also resigns its role (L7).
        let is_stoppable = view.guard.is_present && view.guard.armed.is_none() && !view.minority.writes;
        self.must_switch && is_stoppable && !is_excluded && (has_begun || !self.upgrade.keeps_former_data)
    }

    /// Narrows `view`, so that a replaced active role ends and former data is neither started nor reported.
    pub fn restrict_view(self, view: &mut NodeView) {
        if self.must_switch && view.persistent.data != DataState::Empty {
            view.persistent.data = DataState::Rebuilding { until: None };
            view.persistent.incarnation = view.persistent.incarnation.max(REJOINING_INCARNATION);
            view.postgres.position = None;
        }

        // A restored copy ends in the middle of a timeline that has more WAL elsewhere, so it must neither write on that
        // timeline (L28) nor fetch from it (L12). A converted database shares its files with the former one.
        let ends_role = self.is_assignment_replaced || self.upgrade.is_converting;
        if ends_role || self.is_unknown {
            view.minority.may_write = false;
            view.nofailover_nodes.insert(view.me);
        }

        let Some(assignment) = view.record.as_ref().map(|record| &record.assignment).filter(|_| ends_role) else {
            return;
        };
        let generation = assignment.generation;
        if assignment.node != view.me || view.persistent.resigned >= generation {
            return;
        }
        if assignment.opened && view.guard.armed.is_some() {
            // Hand over as in a switchover, but without waiting for a standby.
            view.is_stopping = true;
            view.goals.switchover = Some(SwitchoverGoal { from: generation, to: None });
        } else if self.is_assignment_replaced {
            view.resigning = Some((generation, ResignReason::Switchover));
        }
    }

    /// Drops the steps that would mix former and prepared data, or overwrite former data before it is kept.
    pub fn restrict_plan(self, plan: &mut NodePlan) {
        if self.is_unknown {
            plan.steps.retain(|step| !matches!(step, Step::Promote { .. }));
        }
        if self.upgrade.stays_stopped {
            plan.steps.retain(|step| *step != Step::StartPostgres);
        }

        let is_affected = self.is_assignment_replaced || self.has_former_data || self.is_unknown;
        let is_former_standby = self.has_former_data && !self.must_switch && !self.stays_behind;
        plan.steps.retain(|step| {
            let rebuilds = matches!(step, Step::Rejoin { .. } | Step::CopyDatabase { .. } | Step::FetchWal { .. });
            let follows = matches!(step, Step::Follow(_) | Step::CheckLineage { .. });
            !((is_affected || self.upgrade.is_converting) && rebuilds || is_affected && follows && !is_former_standby)
        });

        if self.stays_behind {
            plan.waiting_on = vec![NodeWaitReason::RebuildOrder];
        } else if self.upgrade.is_way_back {
            plan.waiting_on = vec![NodeWaitReason::UpgradeFinish];
        }
    }
}
