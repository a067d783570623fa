//! The decision logic of the active node: it starts and promotes PostgreSQL, serves clients, hands over the role, and
//! resigns.

use hasup_base::mutation::Mutation;
use hasup_base::types::{BootTime, Generation, Lsn, NodeId};

use super::{PlanBuilder, end_active_role, end_superseded_role, wait_for_job};
use crate::condition::NodeCondition;
use crate::heartbeat::{ActiveNodeReport, PeerView};
use crate::persistent_state::DataState;
use crate::plan::{NodeWaitReason, Step};
use crate::quorum::majority_of_every;
use crate::record::DataMember;
use crate::record::{Assignment, ResignReason, SwitchoverGoal, SyncStandbySet};
use crate::site::SitePhase;
use crate::state::NodeState;
use crate::suitability::Suitability;
use crate::view::{AppliedAssignment, EffectiveSyncStandbyNames, NodeView, PostgresJob, SyncStandbyNames};
use crate::view::{HeldRole, ServicesView};

/// The planner for the node that the newest assignment names, as long as it has not resigned that generation.
pub(super) struct ActivePlanner<'a> {
    pub(super) view: &'a NodeView,
    pub(super) record: &'a AppliedAssignment,
    pub(super) a: &'a Assignment,
}

impl ActivePlanner<'_> {
    pub(super) fn decide(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        draft.recheck_at(self.record.applied_at + view.timing.promote_timeout);
        if let Some(services) = &view.services {
            self.decide_without_database(services, draft);
            return;
        }
        if !view.guard.is_present {
            // The guard may just not be connected yet, so conclude nothing and request no lease. If the guard is lost,
            // lease expiry ends the role.
            draft.state = NodeState::Promoting;
            draft.add_wait_reason(NodeWaitReason::Guard);
            return;
        }
        if let Some(former) = view.guard.armed.filter(|armed| *armed < self.a.promoted) {
            // This node was chosen again and needs a new promotion. The running primary belongs to a role that has
            // ended.
            end_superseded_role(view, former, Generation(self.a.promoted.0.saturating_sub(1)), draft);
            return;
        }
        let is_primary = view.guard.armed.is_some() && view.postgres.in_recovery == Some(false);
        let begun = view.resigning.clone().filter(|(generation, _)| *generation == self.a.generation);
        match begun.map(|(_, reason)| reason).or_else(|| self.reason_to_resign()) {
            Some(reason) => self.resign(reason, draft),
            None if view.job == Some(PostgresJob::StoppingCleanly) => {
                self.request_lease(draft);
                draft.state = NodeState::Demoting;
                draft.add_wait_reason(NodeWaitReason::PostgresExit);
            }
            None if is_primary => self.serve(draft),
            None => self.plan_promotion(draft),
        }
    }

    /// Returns why this node must resign the active role, or `None` if it can keep it (L7).
    fn reason_to_resign(&self) -> Option<ResignReason> {
        let view = self.view;
        let generation = self.a.generation;
        if self.a.site_phase().is_some_and(|phase| !matches!(phase, SitePhase::Writing | SitePhase::HandingOver)) {
            // The other site may be writing (L38).
            return Some(ResignReason::Superseded);
        }
        // The promotion timeout restarts while WAL replay makes progress: starting over, here or elsewhere, would take
        // longer.
        let moved_at = if view.is_stopping { BootTime(0) } else { view.postgres.replay_progress_at };
        let since = self.record.applied_at.max(moved_at);
        let is_late = view.now > since + view.timing.promote_timeout;
        let Some(armed) = view.guard.armed else {
            let had_primary = view.acted_under >= generation || self.a.promoted < generation;
            if had_primary {
                return Some(ResignReason::Restarted);
            }
            if self.is_lease_unobtainable() {
                return Some(ResignReason::LeaseOver);
            }
            let is_same_data =
                view.persistent.data == DataState::Intact && view.persistent.incarnation == self.a.incarnation;
            return (is_late || !is_same_data).then_some(ResignReason::PromotionFailed);
        };
        if !self.resigns_when_fenced() && (view.guard.has_fence_begun || !view.guard.has_processes) {
            return None;
        }
        if view.postgres.cleanly_stopped.is_some_and(|stopped| stopped.generation >= armed) {
            let is_switchover = self.is_site_handing_over()
                || view.goals.switchover.as_ref().is_some_and(|goal| self.a.covers_generation(goal.from));
            return Some(if is_switchover { ResignReason::Switchover } else { ResignReason::Stopping });
        }
        if view.job == Some(PostgresJob::StoppingCleanly) {
            // PostgreSQL is expected to exit during a clean shutdown, whose job reports the outcome.
            return (view.guard.has_fence_begun).then_some(ResignReason::LeaseOver);
        }
        if view.guard.has_postmaster_died || !view.guard.has_processes {
            // PostgreSQL also exits if it cannot write WAL, and would do so on every node with an equally full disk.
            let could_write = !view.conditions.iter().any(|trouble| trouble.stops_writes());
            return Some(match view.guard.has_fence_begun {
                true => ResignReason::LeaseOver,
                false if self.a.opened && view.guard.was_shut_down => ResignReason::PostgresShutDown,
                false if self.a.opened && could_write => ResignReason::PostgresCrashed,
                false => ResignReason::PostgresFailed,
            });
        }
        let is_over = view.now >= self.deadline().before(view.timing.fence_lead);
        if view.guard.has_fence_begun || is_over {
            return Some(ResignReason::LeaseOver);
        }
        let is_primary = view.postgres.in_recovery == Some(false);
        if self.resigns_without_cause(since) {
            return Some(ResignReason::PostgresFailed);
        }
        // A previous daemon may have promoted PostgreSQL, and this daemon may not know yet, for example because it
        // cannot connect.
        let may_be_primary = is_primary || view.postgres.in_recovery.is_none();
        let can_be_replaced = || {
            view.heartbeats.peers.values().any(|peer| {
                let is_data = peer.report.data.is_some_and(|data| data.is_intact);
                is_data && peer.report.is_fit && peer.is_fresh(view.now, &view.timing)
            })
        };
        // Small writes may still succeed in already allocated file space, while the writes that clients need fail.
        if is_primary && self.should_leave_failing_disk() {
            return Some(ResignReason::PostgresFailed);
        }
        if may_be_primary && view.postgres.stalled_for > view.timing.write_stall_limit && can_be_replaced() {
            return Some(ResignReason::PostgresFailed);
        }
        let is_wrong_timeline = is_primary && self.is_on_wrong_timeline();
        let waits_for_nobody = self.a.commit_sets.iter().all(|set| set.k == 0);
        let must_be_done = !may_be_primary || (waits_for_nobody && !self.a.opened);
        (is_wrong_timeline || (is_late && must_be_done)).then_some(ResignReason::PromotionFailed)
    }

    /// Returns whether this node's disk takes no writes or has lost the database, and another node could take over
    /// whose disk works.
    ///
    /// An orderly switchover (L34) needs writes, so the node resigns. All clients are stopped, so a successor that would
    /// serve some of them suffices, unless its data are damaged.
    fn should_leave_failing_disk(&self) -> bool {
        let view = self.view;
        let is_fresh = |peer: &PeerView| peer.is_fresh(view.now, &view.timing);
        let can_take_over = |peer: &PeerView| {
            let could_serve = Suitability::of_report(&peer.report, false) > Suitability::Damaged;
            could_serve && peer.report.has_writable_disk() && is_fresh(peer)
        };
        // This node may be unable to persist its resignation, so the other voters must have a majority without it.
        view.conditions.iter().any(|trouble| trouble.stops_writes() || *trouble == NodeCondition::DatabaseMissing)
            && majority_of_every(&self.a.voter_sets, |voter| view.heartbeats.peers.get(&voter).is_some_and(is_fresh))
            && view.heartbeats.peers.values().any(can_take_over)
    }

    /// Returns whether so many voters have revoked the generation that no majority can grant its lease. Only a new
    /// assignment can resolve that.
    fn is_lease_unobtainable(&self) -> bool {
        let view = self.view;
        let may_acknowledge = |voter| {
            let has_barred = |peer: &PeerView| peer.report.barred >= self.a.generation;
            voter == view.me || !view.heartbeats.peers.get(&voter).is_some_and(has_barred)
        };
        !majority_of_every(&self.a.voter_sets, may_acknowledge)
    }

    /// Returns whether a fence or PostgreSQL's exit ends the active role, so that the lease is no longer requested
    /// (L3). Always true unless a test enables a deliberate bug.
    fn resigns_when_fenced(&self) -> bool {
        !self.view.mutations.is_active(Mutation::AskWhileFenced)
    }

    /// Returns whether a primary whose role began at `since` resigns although nothing is wrong. Always false unless a
    /// test enables that deliberate bug.
    fn resigns_without_cause(&self, since: BootTime) -> bool {
        self.view.mutations.is_active(Mutation::ResignUnasked)
            && self.a.opened
            && self.view.now > since + std::time::Duration::from_secs(8)
    }

    /// Returns whether PostgreSQL is on another timeline than the one reserved for this role (L13).
    fn is_on_wrong_timeline(&self) -> bool {
        self.view.postgres.timeline.is_some_and(|timeline| timeline != self.a.timeline)
            && !self.view.mutations.is_active(Mutation::TimelinesCollide)
    }

    /// Returns the lease's expiry: the later of the guard's last known deadline and the lease from the latest
    /// heartbeats.
    fn deadline(&self) -> BootTime {
        let armed = self.view.guard.armed;
        let leased = self.view.heartbeats.lease.filter(|(generation, _)| Some(*generation) == armed);
        self.view.guard.deadline.max(leased.map_or(BootTime(0), |(_, end)| end))
    }

    /// Plans the resignation of the active role: complete the fence, create `standby.signal`, persist the resignation,
    /// and only then report it (L7).
    fn resign(&self, reason: ResignReason, draft: &mut PlanBuilder<'_>) {
        draft.state = NodeState::Demoting;
        draft.resigning = Some((self.a.generation, reason.clone()));
        end_active_role(self.view, self.a.generation, reason, draft);
    }

    /// Requests the lease, after persisting that this node acknowledges its own generation (L2, L3).
    fn request_lease(&self, draft: &mut PlanBuilder<'_>) {
        if self.view.persistent.acknowledged < self.a.generation {
            draft.add_step(Step::PersistAcknowledged { generation: self.a.generation });
        } else {
            draft.requested_lease = Some(self.a.generation);
        }
    }

    /// Returns the expiry of this generation's lease, or `None` if there is no lease or the fence is already due.
    fn usable_lease_expiry(&self) -> Option<BootTime> {
        let (generation, end) = self.view.heartbeats.lease?;
        let is_held = generation == self.a.generation && self.view.now < end.before(self.view.timing.fence_lead);
        is_held.then_some(end)
    }

    fn newest_sync_set(&self) -> SyncStandbySet {
        self.a.commit_sets.last().cloned().unwrap_or_else(SyncStandbySet::none)
    }

    /// Returns the desired `synchronous_standby_names`: the assignment's newest set. If that set requires no standby, a
    /// name that matches no standby blocks commits until the assignment is established (L15). The same name stands for
    /// a set that requires a standby and has none (L36).
    fn desired_sync_standby_names(&self) -> SyncStandbyNames {
        let newest = self.assigned_sync_set();
        match newest.k {
            0 if !self.a.opened => SyncStandbyNames::BlockAll,
            1.. if newest.members.is_empty() => SyncStandbyNames::BlockAll,
            _ => SyncStandbyNames::Set(newest),
        }
    }

    /// Returns the synchronous standby set to configure in PostgreSQL: the newest in the assignment. A set takes effect
    /// only after the assignment contains it (L18).
    fn assigned_sync_set(&self) -> SyncStandbySet {
        let mut newest = self.newest_sync_set();
        if self.view.mutations.is_active(Mutation::NamesBeforeRecord) && self.a.opened {
            newest.members = self.view.postgres.standbys.keys().copied().collect();
            newest.k = newest.k.min(u32::try_from(newest.members.len()).unwrap_or(0));
        }
        newest
    }

    /// Returns the expiry of the lease that allows a promotion. Without a lease there is no promotion (L15).
    fn promotion_lease_expiry(&self) -> Option<BootTime> {
        let view = self.view;
        self.usable_lease_expiry()
            .or_else(|| view.mutations.is_active(Mutation::PromoteWithoutLease).then(|| view.now + view.timing.lease))
    }

    /// Returns whether k standbys must hold the WAL up to the promotion before the assignment is established (L16).
    /// Always true unless a test enables a deliberate bug.
    fn must_replicate_promotion(&self) -> bool {
        !self.view.mutations.is_active(Mutation::OpenTooEarly)
    }

    fn plan_promotion(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let generation = self.a.generation;
        draft.state = NodeState::Promoting;
        self.request_lease(draft);
        if let Some(job) = view.running_job() {
            wait_for_job(job, draft);
            return;
        }
        if !view.guard.has_processes {
            draft.add_step(Step::StartPostgres);
            draft.add_wait_reason(NodeWaitReason::PostgresResponse);
            return;
        }
        if view.postgres.in_recovery.is_none() {
            draft.add_wait_reason(NodeWaitReason::PostgresResponse);
            return;
        }
        if view.postgres.follows.is_some() || view.postgres.has_receiver {
            draft.add_step(Step::StopWalReceiver { generation });
            return;
        }
        if view.is_probing_epoch {
            draft.add_wait_reason(NodeWaitReason::EpochProbe);
            return;
        }
        let names = self.desired_sync_standby_names();
        let has_names = view.postgres.names.as_ref().map(|in_effect| &in_effect.names) == Some(&names);
        let Some(deadline) = self.promotion_lease_expiry() else {
            // Set the names while the lease is still being granted. They have no effect on a standby.
            if !has_names && draft.requested_lease.is_some() && view.postgres.in_recovery == Some(true) {
                draft.add_step(Step::SetSyncStandbyNames { generation, names });
            }
            draft.add_wait_reason(NodeWaitReason::Lease { generation });
            return;
        };
        if view.guard.armed != Some(generation) {
            draft.add_step(Step::ArmGuard { generation, deadline });
        }
        if !has_names && !draft.add_step(Step::SetSyncStandbyNames { generation, names }) {
            return;
        }
        draft.add_step(Step::Promote { generation, timeline: self.a.timeline });
        draft.add_wait_reason(NodeWaitReason::Promotion { timeline: self.a.timeline });
        draft.active = Some(self.active_report(false));
    }

    fn serve(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let generation = self.a.generation;
        self.request_lease(draft);
        if !view.postgres.has_standby_signal {
            draft.add_step(Step::CreateStandbySignal);
        }
        if view.guard.armed < Some(generation) {
            match self.usable_lease_expiry() {
                Some(deadline) => {
                    draft.add_step(Step::ArmGuard { generation, deadline });
                }
                None => draft.add_wait_reason(NodeWaitReason::Lease { generation }),
            }
        }
        let names = self.desired_sync_standby_names();
        let in_effect = view.postgres.names.as_ref().map(|in_effect| &in_effect.names);
        // Only one long-running job runs at a time, and a handover that is ready takes precedence.
        let hands_over = self.can_hand_over();
        let may_probe = self.a.opened && !view.postgres.has_written && view.running_job().is_none() && !hands_over;
        if may_probe && in_effect.is_none() {
            // After a daemon restart, serve clients before a checkpoint confirms that the names are in effect.
            draft.add_step(Step::ProbeWrite { generation });
        }
        if in_effect != Some(&names) && !hands_over {
            draft.add_step(Step::SetSyncStandbyNames { generation, names });
        }
        let report = self.active_report(true);
        if !self.a.opened {
            draft.add_wait_reason(if report.may_open {
                NodeWaitReason::AssignmentEstablished
            } else {
                NodeWaitReason::StandbysHoldPromotion
            });
        }
        draft.active = Some(report);
        if may_probe && view.postgres.names.is_some() {
            draft.add_step(Step::ProbeWrite { generation });
        }
        let is_open = self.a.opened && view.postgres.has_written;
        draft.state = if is_open { NodeState::Active } else { NodeState::Promoting };
        let fence = self.deadline().before(view.timing.fence_lead);
        draft.recheck_at(fence);
        draft.serves_until = is_open.then_some(fence);
        self.hand_over(draft);
    }

    fn pending_switchover(&self) -> Option<&SwitchoverGoal> {
        let ordered = self.view.goals.switchover.as_ref().filter(|_| self.view.goals.pause.is_none());
        ordered.filter(|goal| self.a.covers_generation(goal.from))
    }

    fn is_site_handing_over(&self) -> bool {
        self.a.site_phase() == Some(SitePhase::HandingOver)
    }

    /// Returns whether a handover can start: a switchover is requested and its target is streaming, the writes move to
    /// the other site, or this node is shutting down anyway.
    fn can_hand_over(&self) -> bool {
        let standbys = &self.view.postgres.standbys;
        let streams = |node: NodeId| standbys.keys().any(|member| member.node == node);
        let is_ready = |goal: &SwitchoverGoal| goal.to.map_or(!standbys.is_empty(), streams);
        self.a.opened
            && (self.view.is_stopping || self.is_site_handing_over() || self.pending_switchover().is_some_and(is_ready))
    }

    /// Plans a checkpoint and then a clean shutdown of PostgreSQL if a switchover was requested or hasup is stopping.
    /// The lease is still renewed meanwhile.
    fn hand_over(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let generation = self.a.generation;
        if let Some(goal) = self.pending_switchover().filter(|_| self.a.opened) {
            draft.add_wait_reason(NodeWaitReason::Switchover(goal.clone()));
        }
        let can_hand_over = self.can_hand_over();
        // Once the handover has started, a standby that disappears briefly does not cancel it.
        let is_asked = self.a.opened && (view.is_stopping || self.pending_switchover().is_some());
        let has_begun = view.postgres.checkpointed_for == Some(generation)
            || view.running_job() == Some(&PostgresJob::Checkpointing);
        draft.is_handing_over = can_hand_over || is_asked && has_begun;
        if !can_hand_over {
            return;
        }
        if view.running_job().is_some() {
            // Keep serving clients until the shutdown can start.
            return;
        }
        if view.postgres.checkpointed_for == Some(generation) {
            draft.state = NodeState::Demoting;
            draft.serves_until = None;
            draft.add_step(Step::StopCleanly { generation });
        } else {
            draft.add_step(Step::PrepareSwitchover { generation });
        }
    }

    fn active_report(&self, is_primary: bool) -> ActiveNodeReport {
        let postgres = &self.view.postgres;
        let newest = self.newest_sync_set();
        let holders_of = |set: &SyncStandbySet, from: Lsn, is_past: bool| {
            let holds = |flushed: Lsn| if is_past { flushed > from } else { flushed >= from };
            let members =
                set.members.iter().filter(|member| postgres.standbys.get(member).is_some_and(|lsn| holds(*lsn)));
            members.count()
        };
        let names_are_set =
            postgres.names.as_ref().is_some_and(|in_effect| in_effect.names == self.desired_sync_standby_names());
        let holds_promotion = newest.k == 0
            || postgres.promoted_at.is_some_and(|lsn| holders_of(&newest, lsn, true) >= newest.k as usize)
            || !self.must_replicate_promotion();
        let is_settled = |in_effect: &EffectiveSyncStandbyNames| {
            in_effect.names == self.desired_sync_standby_names()
                && in_effect.names != SyncStandbyNames::BlockAll
                && holders_of(&newest, in_effect.since, false) >= newest.required_member_count()
        };
        ActiveNodeReport {
            generation: self.view.guard.armed.unwrap_or_default(),
            record: self.record.index,
            leased: self.view.heartbeats.lease.map_or(Generation(0), |(generation, _)| generation),
            is_primary,
            may_open: is_primary && names_are_set && holds_promotion,
            settled: postgres.names.as_ref().filter(|in_effect| is_settled(in_effect)).map(|_| newest.clone()),
            streaming: postgres.standbys.keys().copied().collect(),
        }
    }

    // ---- A cluster without a database (L31). ----

    /// Plans for an active node whose role rests on the lease alone.
    fn decide_without_database(&self, services: &ServicesView, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let generation = self.a.generation;
        if draft.held_role.is_some_and(|held| held.generation < self.a.promoted) {
            // This node was chosen again before its former role had ended.
            draft.state = NodeState::Demoting;
            let generation = Generation(self.a.promoted.0.saturating_sub(1));
            draft.add_step(Step::PersistResignation { generation, reason: ResignReason::Superseded });
            return;
        }
        draft.state = NodeState::Promoting;
        if view.minority.writes {
            draft.add_step(Step::EndMinorityServices);
            return;
        }
        if let (Some(held), Some((leased, end))) = (&mut draft.held_role, view.heartbeats.lease)
            && (held.generation..=generation).contains(&leased)
        {
            *held = HeldRole { generation: leased, deadline: held.deadline.max(end) };
        }
        let begun = view.resigning.clone().filter(|(resigning, _)| self.a.covers_generation(*resigning));
        let reason = begun.map(|(_, reason)| reason).or_else(|| match draft.held_role {
            Some(held) => self.reason_to_stop_serving(held, services),
            None => self.reason_not_to_serve(services),
        });
        if let Some(reason) = reason {
            draft.state = NodeState::Demoting;
            draft.resigning = Some((generation, reason.clone()));
            draft.add_step(Step::PersistResignation { generation, reason });
            return;
        }
        self.request_lease(draft);
        if let Some(held) = draft.held_role.or_else(|| self.take_role(services, draft)) {
            self.serve_without_database(held, services, draft);
        }
    }

    /// Returns whether an earlier daemon may have held the role of this assignment.
    fn is_inherited(&self) -> bool {
        self.view.acted_under >= self.a.generation || self.a.promoted < self.a.generation
    }

    /// Returns why a node that does not hold its assigned role yet must resign it.
    fn reason_not_to_serve(&self, services: &ServicesView) -> Option<ResignReason> {
        let view = self.view;
        // Services that start again get a new generation, which is their fencing token.
        let still_runs = services.running.is_some_and(|running| self.a.covers_generation(running))
            && view.persistent.resigned < self.a.promoted;
        let may_start_again = view.mutations.is_active(Mutation::KeepRoleWithoutServices);
        if self.is_inherited() && services.is_known && !still_runs && !may_start_again {
            return Some(ResignReason::ServicesStopped);
        }
        let is_late = view.now > self.record.applied_at + view.timing.promote_timeout;
        (is_late || self.is_lease_unobtainable()).then_some(ResignReason::LeaseOver)
    }

    /// Returns why a node must resign the role `held`.
    fn reason_to_stop_serving(&self, held: HeldRole, services: &ServicesView) -> Option<ResignReason> {
        let view = self.view;
        let stop = services.stop.filter(|stop| self.a.covers_generation(stop.generation));
        if stop.is_some_and(|stop| stop.is_done) {
            let is_switchover = self.pending_switchover().is_some() || !view.is_stopping;
            return Some(if is_switchover { ResignReason::Switchover } else { ResignReason::Stopping });
        }
        // A lease may be renewed just after `hasup root` has seen it expire.
        let has_root_ended = stop.is_none()
            && self.a.covers_generation(services.ended)
            && !view.mutations.is_active(Mutation::IgnoreEndedServices);
        if has_root_ended || view.now >= held.deadline.before(view.timing.fence_lead) {
            return Some(ResignReason::LeaseOver);
        }
        self.should_leave_failing_disk().then_some(ResignReason::DiskFailed)
    }

    /// Returns the role once this node may begin to hold it, and otherwise adds the reason for waiting.
    fn take_role(&self, services: &ServicesView, draft: &mut PlanBuilder<'_>) -> Option<HeldRole> {
        let generation = self.a.generation;
        if self.view.is_probing_epoch && !self.is_inherited() {
            draft.add_wait_reason(NodeWaitReason::EpochProbe);
            return None;
        }
        let deadline = self.promotion_lease_expiry().filter(|_| services.is_known || !self.is_inherited());
        if deadline.is_none() {
            draft.add_wait_reason(NodeWaitReason::Lease { generation });
        }
        deadline.map(|deadline| HeldRole { generation, deadline })
    }

    fn serve_without_database(&self, held: HeldRole, services: &ServicesView, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let follower = |(node, peer): (&NodeId, &PeerView)| {
            let follows = peer.is_recently_reachable(view.now) && peer.report.grants >= self.a.promoted;
            peer.report.data.filter(|_| follows).map(|data| DataMember { node: *node, incarnation: data.incarnation })
        };
        let report = ActiveNodeReport {
            generation: held.generation,
            record: self.record.index,
            leased: view.heartbeats.lease.map_or(Generation(0), |(generation, _)| generation),
            is_primary: true,
            may_open: true,
            settled: Some(SyncStandbySet::none()),
            streaming: view.heartbeats.peers.iter().filter_map(follower).collect(),
        };
        let has_successor =
            |goal: &SwitchoverGoal| report.streaming.iter().any(|it| goal.to.is_none_or(|to| to == it.node));
        let must_hand_over = view.is_stopping || self.pending_switchover().is_some_and(has_successor);
        let fence = held.deadline.before(view.timing.fence_lead);
        draft.recheck_at(fence);
        draft.held_role = Some(held);
        draft.active = Some(report);
        if !self.a.opened {
            draft.add_wait_reason(NodeWaitReason::AssignmentEstablished);
            return;
        }
        draft.state = NodeState::Active;
        draft.serves_until = Some(fence);
        if let Some(goal) = self.pending_switchover() {
            draft.add_wait_reason(NodeWaitReason::Switchover(goal.clone()));
        }
        // A stop that has begun is completed, even if the switchover is cancelled.
        let has_begun = services.stop.is_some_and(|stop| self.a.covers_generation(stop.generation));
        draft.is_handing_over = has_begun || must_hand_over;
        // After a renewal, `hasup root` holds the role under the new generation, which an earlier stop cannot end.
        if services.stop.is_some_and(|stop| stop.generation == self.a.generation) {
            draft.add_wait_reason(NodeWaitReason::ServicesStop);
        } else if draft.is_handing_over {
            draft.add_step(Step::StopServices { generation: self.a.generation });
        }
    }
}
