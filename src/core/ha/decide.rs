//! Each node's decision logic for following the assignment: `decide(&NodeView) -> NodePlan`.
//!
//! A node either holds the active role under the newest assignment (module `active`) or supports the node that does
//! (module `non_active`). At a site that does not write, the assigned node only receives WAL (module `receiver`). No
//! state is kept between calls: each call compares the observed state with the desired one.

mod active;
mod non_active;
mod receiver;
mod wal_fetch;

use std::collections::BTreeSet;

use hasup_base::mutation::Mutation;
use hasup_base::types::{BootTime, ClusterEpoch, Generation, NodeId};

use super::heartbeat::{ActiveNodeReport, DataReport, FinalWalPosition, LeaseIntent, NodeReport};
use super::persistent_state::DataState;
use super::plan::{NodePlan, NodeWaitReason, Step};
use super::record::ResignReason;
use super::replica::ReplicaReport;
use super::site::reaction::next_change;
use super::state::NodeState;
use super::view::HeldRole;
use super::view::{MembershipStatus, NodeView, PostgresJob, RecordedAddressStatus};

/// Decides what this node does next. Every view yields a plan.
pub fn decide(view: &NodeView) -> NodePlan {
    let mut draft = PlanBuilder::new(view);
    if let Some(why) = exclusion_reason(view) {
        plan_exclusion(view, why, &mut draft);
        if draft.steps.is_empty() && view.guard.has_processes {
            // Clients must not read stale data from an excluded node.
            draft.add_step(Step::Fence { generation: view.persistent.acknowledged });
        }
        return draft.finish();
    }
    if view.address_claim == RecordedAddressStatus::TakenByOriginal {
        plan_exclusion(view, NodeWaitReason::Cloned, &mut draft);
        let is_open = view.postgres.follows.is_some() || view.postgres.has_receiver;
        if draft.steps.is_empty() && is_open {
            // This clone streams under the original's name, so its acknowledgements would count as the original's.
            draft.add_step(Step::StopWalReceiver { generation: view.persistent.acknowledged });
        }
        return draft.finish();
    }
    if view.is_store_in_repair {
        plan_exclusion(view, NodeWaitReason::StoreRepair, &mut draft);
        draft.state = NodeState::Rejoining;
        if draft.steps.is_empty() && view.guard.has_processes {
            // The database may belong to the abandoned history, too.
            draft.add_step(Step::Fence { generation: view.persistent.acknowledged });
        }
        return draft.finish();
    }
    match &view.record {
        None => {
            draft.state = if !view.holds_database() { NodeState::Witness } else { NodeState::Empty };
            draft.add_wait_reason(NodeWaitReason::FirstAssignment);
        }
        Some(record) => {
            let is_holder =
                record.assignment.node == view.me && view.persistent.resigned < record.assignment.generation;
            if view.persistent.acknowledged > record.assignment.generation {
                // This node has acted on a newer assignment than its store holds, so the stored one must be ignored.
                draft.add_wait_reason(NodeWaitReason::StoreCatchUp { generation: view.persistent.acknowledged });
                return draft.finish();
            }

            let a = &record.assignment;
            match a.site.as_deref() {
                _ if !is_holder => non_active::NonActivePlanner { view, a }.decide(&mut draft),
                Some(site) if site.receives => receiver::ReceiverPlanner { view, record, a, site }.decide(&mut draft),
                Some(_) | None => active::ActivePlanner { view, record, a }.decide(&mut draft),
            }
            if let Some(change) = next_change(view) {
                // This comes first, so that a step that keeps failing cannot hold it up.
                draft.steps.insert(0, Step::ChangeSite(Box::new(change)));
            }
        }
    }
    draft.finish()
}

/// Returns why this node must not serve at all: it was removed (L29), or its epoch is superseded (L26).
fn exclusion_reason(view: &NodeView) -> Option<NodeWaitReason> {
    if is_removed(view) {
        return Some(NodeWaitReason::Removed);
    }
    let newer = superseding_epoch(view)?;
    Some(NodeWaitReason::EpochSuperseded { newer })
}

/// Returns whether this node has learned of its removal (L29).
fn is_removed(view: &NodeView) -> bool {
    view.membership == MembershipStatus::Removed && !view.mutations.is_active(Mutation::ServeRemoved)
}

/// Returns the newer epoch that this node has learned of, if any (L26).
fn superseding_epoch(view: &NodeView) -> Option<ClusterEpoch> {
    view.superseded_by.filter(|_| !view.mutations.is_active(Mutation::ServeLeftBehind))
}

/// A node's plan while it is being built.
struct PlanBuilder<'a> {
    view: &'a NodeView,
    state: NodeState,
    requested_lease: Option<Generation>,
    grants: Option<(NodeId, Generation)>,
    suspects: Generation,
    active: Option<ActiveNodeReport>,
    final_position: Option<FinalWalPosition>,
    steps: Vec<Step>,
    waiting_on: Vec<NodeWaitReason>,
    next_check: BootTime,
    serves_until: Option<BootTime>,
    is_handing_over: bool,
    resigning: Option<(Generation, ResignReason)>,
    held_role: Option<HeldRole>,
}

impl<'a> PlanBuilder<'a> {
    fn new(view: &'a NodeView) -> Self {
        Self {
            view,
            state: NodeState::Standby,
            requested_lease: None,
            grants: None,
            suspects: Generation(0),
            active: None,
            final_position: None,
            steps: Vec::new(),
            waiting_on: Vec::new(),
            next_check: view.now + view.timing.report_max_age,
            serves_until: None,
            is_handing_over: false,
            resigning: None,
            held_role: view
                .services
                .and_then(|services| services.held)
                .filter(|held| view.persistent.resigned < held.generation),
        }
    }

    /// Adds a step to the plan, unless the same job has just failed and is waiting for its retry. Returns whether the
    /// step was added.
    fn add_step(&mut self, step: Step) -> bool {
        if let Some(job @ PostgresJob::Failed { work, .. }) = &self.view.job
            && step.job().as_ref() == Some(&**work)
        {
            wait_for_job(job, self);
            return false;
        }
        self.steps.push(step);
        true
    }

    fn add_wait_reason(&mut self, what: NodeWaitReason) {
        self.waiting_on.push(what);
    }

    /// Schedules the next decision for no later than `when`, if that is in the future.
    fn recheck_at(&mut self, when: BootTime) {
        if when > self.view.now {
            self.next_check = self.next_check.min(when);
        }
    }

    fn finish(self) -> NodePlan {
        let view = self.view;
        let durable = &view.persistent;
        let holds_data = view.holds_database() && durable.data != DataState::Empty;
        let is_intact = self.has_intact_data();
        let reports_position = self.reports_position();
        let data = holds_data.then(|| DataReport {
            incarnation: durable.incarnation,
            is_intact,
            position: view.postgres.position.filter(|_| reports_position),
            stated: self.final_position.filter(|_| is_intact),
            replayed: view.postgres.replayed,
        });
        let report = NodeReport {
            state: self.state,
            record: view.record.as_ref().map_or(Generation(0), |record| record.assignment.generation),
            suspects: self.suspects,
            barred: durable.barred,
            resigned: durable.resigned,
            resign_reason: reported_resign_reason(view),
            data,
            active: self.active,
            // The heartbeat layer fills this in for each outgoing heartbeat.
            hears: BTreeSet::new(),
            grants: self.grants.map_or(Generation(0), |(_, generation)| generation),
            troubles: view.conditions.clone(),
            is_fit: is_intact && can_become_active(view) && reports_position,
            replica: view.is_replica().then(|| ReplicaReport {
                source: view.postgres.follows.filter(|_| view.postgres.is_streaming).map(|followed| followed.node),
                // No decision depends on it, and the control loop adds it.
                delay: None,
            }),
        };
        let stance = LeaseIntent {
            requests: self.requested_lease,
            requests_until: view.now + view.timing.request_stall_timeout,
            grants: self.grants,
            grants_until: view.now + view.timing.grant_stall_timeout,
            max_grant_duration: durable.lease_span.min(view.timing.lease),
            voter_sets: view.record.as_ref().map_or_else(Vec::new, |record| record.assignment.voter_sets.clone()),
            report,
        };
        NodePlan {
            state: self.state,
            lease_intent: stance,
            steps: self.steps,
            waiting_on: self.waiting_on,
            next_check: self.next_check,
            serves_until: self.serves_until,
            is_handing_over: self.is_handing_over,
            resigning: self.resigning,
            final_position: self.final_position.map(|stated| stated.position),
            held_role: self.held_role,
        }
    }

    /// Returns whether this node's data is intact. During a rebuild, no final WAL position is reported (L12, L19).
    fn has_intact_data(&self) -> bool {
        self.view.persistent.data == DataState::Intact || self.view.mutations.is_active(Mutation::RebuildingAnswers)
    }

    /// Returns whether this node reports its WAL position. Minority writes are not part of the cluster's history, so
    /// their position is reported only after they end (L28).
    fn reports_position(&self) -> bool {
        !self.view.minority.writes || self.view.mutations.is_active(Mutation::StateWhileAlone)
    }
}

/// Returns the reason for this node's last resignation that it reports to the others.
///
/// A node without a database that has run services without quorum since reports a lost lease, whatever made it resign.
/// The leader then prefers it, so that its files are kept (L31).
fn reported_resign_reason(view: &NodeView) -> Option<ResignReason> {
    match !view.has_database() && view.minority.has_begun {
        true => Some(ResignReason::LeaseOver),
        false => view.persistent.resign_reason.clone(),
    }
}

/// Returns whether this node can become active, as far as its local state and a cluster pause are concerned.
fn can_become_active(view: &NodeView) -> bool {
    let is_own = view.record.as_ref().is_none_or(|record| record.assignment.node == view.me);
    let may_have_role =
        !view.is_replica() && (view.goals.pause.is_none() || (is_own && !view.is_stopped_during_pause()));
    !view.is_stopping && !view.is_store_in_repair && (view.guard.is_present || !view.has_database()) && may_have_role
}

/// Plans for a node that must not take part in the cluster, such as a stale member (L26) or a clone.
///
/// The node neither requests nor grants leases, ends any active role, and waits for the reason given in `why`.
fn plan_exclusion(view: &NodeView, why: NodeWaitReason, draft: &mut PlanBuilder<'_>) {
    draft.state = NodeState::Failed;
    draft.add_wait_reason(why);
    if let Some(held) = draft.held_role {
        draft.add_step(Step::PersistResignation { generation: held.generation, reason: ResignReason::Superseded });
    } else if !view.has_database() && view.minority.writes {
        draft.add_step(Step::EndMinorityServices);
    }
    let may_be_primary = view.postgres.in_recovery == Some(false) && view.guard.has_processes;
    if let Some(armed) = view.guard.armed {
        end_superseded_role(view, armed, armed, draft);
        draft.state = NodeState::Failed;
    } else if may_be_primary {
        draft.add_step(Step::Fence { generation: view.persistent.acknowledged });
    }
}

/// Plans the next steps that end the active role of `generation`: fence PostgreSQL, create `standby.signal`, then
/// persist the resignation (L7).
fn end_active_role(view: &NodeView, generation: Generation, reason: ResignReason, draft: &mut PlanBuilder<'_>) {
    if !view.guard.is_present {
        draft.add_wait_reason(NodeWaitReason::Guard);
        return;
    }
    // Unless PostgreSQL reports that it is a standby, assume that it is a primary.
    let may_be_primary = view.guard.armed.is_some() || view.postgres.in_recovery != Some(true);
    if may_be_primary && view.guard.has_processes {
        draft.add_step(Step::Fence { generation });
        draft.add_wait_reason(NodeWaitReason::PostgresExit);
        return;
    }
    if !view.postgres.has_standby_signal {
        draft.add_step(Step::CreateStandbySignal);
    }
    draft.add_step(Step::PersistResignation { generation, reason });
}

/// Plans the end of the active role of generation `armed` after a newer assignment has appeared, without waiting for
/// the lease to expire (L5).
///
/// `ended` is the highest generation that the newer assignment proves to be over for this node.
fn end_superseded_role(view: &NodeView, armed: Generation, ended: Generation, draft: &mut PlanBuilder<'_>) {
    draft.state = NodeState::Demoting;
    if view.persistent.resigned >= armed && !view.guard.has_processes {
        draft.add_step(Step::DisarmGuard { generation: armed });
    } else {
        end_active_role(view, ended.max(armed), ResignReason::Superseded, draft);
    }
}

fn wait_for_job(job: &PostgresJob, draft: &mut PlanBuilder<'_>) {
    let what = match job {
        PostgresJob::Starting => "PostgreSQL to start".to_owned(),
        PostgresJob::StoppingCleanly => "PostgreSQL to stop".to_owned(),
        PostgresJob::Rebuilding => "the database to be rewound or copied again".to_owned(),
        PostgresJob::Rewinding => "the database to be rewound to the active node's history".to_owned(),
        PostgresJob::Copying { from } => format!("the database to be copied from {from}", from = from.display_name()),
        PostgresJob::CheckingLineage => "the comparison with the active node's timeline history".to_owned(),
        PostgresJob::Promoting => "PostgreSQL to be promoted".to_owned(),
        PostgresJob::SettingSyncStandbyNames => "the new synchronous standbys to take effect".to_owned(),
        PostgresJob::ProbingWrite => "a first synchronous write to succeed".to_owned(),
        PostgresJob::Checkpointing => "a checkpoint before the switchover".to_owned(),
        PostgresJob::Failed { error, retry_at, .. } => {
            draft.recheck_at(*retry_at);
            format!("the next attempt, after this error: {error}")
        }
    };
    draft.add_wait_reason(NodeWaitReason::Job(what));
}
