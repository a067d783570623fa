//! The decision logic of a non-active node: it grants leases, replicates, detects failures, revokes generations,
//! reports its final WAL position, and rebuilds diverged data.

use std::time::Duration;

use hasup_base::mutation::Mutation;
use hasup_base::types::{BootTime, DataIncarnation, Generation, NodeId, WalPosition};

use super::{PlanBuilder, end_superseded_role, wait_for_job, wal_fetch};
use crate::heartbeat::{ActiveNodeReport, FinalWalPosition, PeerView};
use crate::persistent_state::DataState;
use crate::plan::{NodeWaitReason, SiteWait, Step};
use crate::quorum::majority_of_every;
use crate::record::{Assignment, DataMember, MinorityPolicy, ResignReason, SyncStandbySet};
use crate::state::NodeState;
use crate::timing::ProtocolTiming;
use crate::view::{MembershipStatus, NodeView, RecordedAddressStatus, ReplicationSource, TimelineComparison};

/// The interval at which the guard's deadline is extended during minority writes.
const MINORITY_EXTENSION_INTERVAL: Duration = Duration::from_millis(200);
/// A node's first data incarnation. A node whose data is incomplete in this incarnation is still joining, not
/// rejoining.
const FIRST_DATA_INCARNATION: DataIncarnation = DataIncarnation(1);

/// The planner for a node that the newest assignment does not name, or that has resigned the assigned generation.
pub(super) struct NonActivePlanner<'a> {
    pub(super) view: &'a NodeView,
    pub(super) a: &'a Assignment,
}

impl NonActivePlanner<'_> {
    pub(super) fn decide(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let generation = self.a.generation;
        let is_former = self.a.node == view.me;
        draft.state = self.state();
        self.update_suspicion(is_former, draft);
        if !view.has_database() {
            if self.plan_former_services(is_former, draft) {
                return;
            }
        } else if let Some(armed) = self.stale_armed_generation() {
            let ended = if is_former { generation } else { Generation(generation.0 - 1) };
            end_superseded_role(view, armed, ended, draft);
            // The remaining steps concern other nodes' WAL, and must wait until this node's own primary has stopped.
            if view.guard.has_processes || view.persistent.resigned < armed {
                return;
            }
        } else if is_former && self.plan_minority_writes(draft) {
            return;
        } else if view.postgres.in_recovery == Some(false) && view.guard.has_processes {
            draft.state = NodeState::Demoting;
            draft.add_step(Step::Fence { generation });
            draft.add_wait_reason(NodeWaitReason::PostgresExit);
            return;
        } else if let Some(generation) = self.unresigned_generation() {
            draft.add_step(Step::PersistResignation { generation, reason: ResignReason::Restarted });
        }
        if !is_former && !view.is_replica() && view.persistent.barred < generation && self.must_revoke() {
            draft.add_step(Step::PersistRevocation { generation });
            if self.revocation_stops_receiver() {
                self.stop_wal_receiver(generation, draft);
            }
            draft.grants = self.grant_after_revocation();
            return;
        }
        if view.has_database() && draft.state == NodeState::Minority && view.minority.policy == MinorityPolicy::Stop {
            let is_left = self.has_lost_quorum(draft);
            if is_left && view.guard.has_processes {
                draft.add_step(Step::Fence { generation });
            }
            if is_left || !view.guard.has_processes {
                draft.add_wait_reason(NodeWaitReason::Majority);
                return;
            }
        }
        let refuses = is_former || view.persistent.barred >= generation;
        if refuses {
            self.plan_after_revocation(draft);
        } else {
            self.grant_lease_and_replicate(draft);
        }
    }

    /// In a cluster without a database, plans the end of this node's former role (L31) and the services that may run
    /// without quorum afterwards (L28). Returns whether nothing else may be planned.
    fn plan_former_services(&self, is_former: bool, draft: &mut PlanBuilder<'_>) -> bool {
        let view = self.view;
        let generation = self.a.generation;
        if let Some(held) = draft.held_role {
            draft.state = NodeState::Demoting;
            let ended = held.generation.max(Generation(generation.0.saturating_sub(1)));
            draft.add_step(Step::PersistResignation { generation: ended, reason: ResignReason::Superseded });
            return true;
        }
        // A node that was assigned the role but never became active lacks the last active node's files.
        let was_active = is_former && self.a.last_established_node() == view.me;
        let may_run = was_active && self.may_write_in_minority() && self.is_isolated(draft);
        match (may_run, view.minority.writes) {
            (false, false) => return false,
            (false, true) => {
                draft.state = NodeState::Demoting;
                draft.add_step(Step::EndMinorityServices);
            }
            (true, false) => _ = draft.add_step(Step::StartMinorityServices { generation }),
            (true, true) => {
                draft.state = NodeState::ActiveMinority;
                draft.add_step(Step::ExtendMinorityServices);
                draft.recheck_at(view.now + MINORITY_EXTENSION_INTERVAL);
            }
        }
        draft.add_wait_reason(NodeWaitReason::NextAssignment { barred: generation });
        true
    }

    /// Returns whether this former active node may write without quorum (L28).
    fn may_write_in_minority(&self) -> bool {
        let view = self.view;
        self.has_minority_write_budget()
            && view.persistent.resigned >= self.a.generation
            && !view.is_stopping
            && !view.is_probing_epoch
            && self.is_member()
            && view.goals.pause.is_none()
            && self.a.site.is_none()
    }

    /// Returns the generation that the guard is still armed for. Its role must end, as this node is not active (L5).
    fn stale_armed_generation(&self) -> Option<Generation> {
        self.view.guard.armed.filter(|_| !self.view.mutations.is_active(Mutation::AcceptStale))
    }

    /// Returns whether a revocation stops the WAL receiver, so that no more WAL of that generation is accepted (L9).
    /// Always true unless a test enables a deliberate bug.
    fn revocation_stops_receiver(&self) -> bool {
        !self.view.mutations.is_active(Mutation::LeaveReceiverOpen)
    }

    /// Returns the lease that this node grants once it has revoked or resigned the generation. Always `None` (L2, L9),
    /// unless a test enables a deliberate bug.
    fn grant_after_revocation(&self) -> Option<(NodeId, Generation)> {
        let keeps_granting =
            self.view.mutations.is_active(Mutation::AcknowledgeAfterBar) && self.a.node != self.view.me;
        keeps_granting.then_some((self.a.node, self.a.generation))
    }

    /// Plans minority writes (L28) and returns whether they apply.
    ///
    /// They require that the cluster's policy allows them, that this node was the active node and has durably resigned,
    /// and that it has no quorum. They are ended by the same fence as any primary without the active role.
    fn plan_minority_writes(&self, draft: &mut PlanBuilder<'_>) -> bool {
        let view = self.view;
        let generation = self.a.generation;
        let may_write = self.may_write_in_minority() && view.guard.is_present;
        let is_isolated = self.is_isolated(draft);
        if !may_write || !is_isolated {
            return false;
        }
        if view.minority.writes {
            draft.state = NodeState::ActiveMinority;
            draft.add_step(Step::ExtendMinorityWrites);
            if view.postgres.in_recovery == Some(false) && !view.postgres.has_standby_signal {
                // PostgreSQL has started, so restore the signal: anyone who starts this database outside hasup must get
                // a standby.
                draft.add_step(Step::CreateStandbySignal);
            }
            draft.recheck_at(view.now + MINORITY_EXTENSION_INTERVAL);
        } else if let Some(job) = view.running_job() {
            wait_for_job(job, draft);
        } else if view.postgres.in_recovery == Some(true) && self.is_on_own_timeline() {
            draft.add_step(Step::StartMinorityWrites { generation });
        } else {
            // PostgreSQL starts as a standby first, and serves reads if minority writes never begin.
            return false;
        }
        draft.add_wait_reason(NodeWaitReason::NextAssignment { barred: generation });
        true
    }

    /// Returns whether the cluster's policy allows minority writes, and their budget is not used up (L28).
    fn has_minority_write_budget(&self) -> bool {
        self.view.minority.may_write
            || (self.view.minority.writes && self.view.mutations.is_active(Mutation::WriteBeyondLimit))
    }

    /// Returns whether this node is still a member. A removed node must not serve (L29).
    fn is_member(&self) -> bool {
        self.view.membership == MembershipStatus::Member || self.view.mutations.is_active(Mutation::ServeRemoved)
    }

    /// Returns whether this node is in a minority and has lost quorum. Minority writes end once it has quorum (L28).
    fn is_isolated(&self, draft: &mut PlanBuilder<'_>) -> bool {
        (draft.state == NodeState::Minority && self.has_lost_quorum(draft))
            || (self.view.minority.writes && self.view.mutations.is_active(Mutation::WriteOnWithMajority))
    }

    /// Returns whether this node's WAL ends on the timeline that was reserved for its active role.
    ///
    /// A node that resigned before its promotion is still on another node's timeline, which may hold more WAL. Writing
    /// there would create two histories with one timeline ID (L13).
    fn is_on_own_timeline(&self) -> bool {
        let is_own = |position: WalPosition| position.timeline == self.a.timeline;
        self.view.postgres.position.is_some_and(is_own)
            || self.view.mutations.is_active(Mutation::WriteOnOthersTimeline)
    }

    /// Returns whether this node has been without quorum for a whole lease promise since its daemon started.
    ///
    /// A few lost heartbeats do not count, nor does a new daemon that has not received any yet.
    fn has_lost_quorum(&self, draft: &mut PlanBuilder<'_>) -> bool {
        let (now, promise) = (self.view.now, self.view.timing.promise_duration());
        let since = self.assignment_applied_at() + promise;
        draft.recheck_at(since + Duration::from_millis(1));
        now > since && !self.reaches_majority(|peer| now.since(peer.proved_at) <= promise)
    }

    /// Returns the newest generation that this node's data was active under and never resigned, among the assignments
    /// that are not yet retired.
    ///
    /// This happens if the node lost power and learned of the next assignment before its guard was available. The
    /// node's WAL position counts for a generation only once it has resigned it (L7, L11).
    fn unresigned_generation(&self) -> Option<Generation> {
        let view = self.view;
        let own = self.a.since_opened.iter().filter(|record| {
            record.node == view.me
                && record.incarnation == view.persistent.incarnation
                && record.generation > view.persistent.resigned
        });
        let is_ended = view.guard.is_present
            && view.guard.armed.is_none()
            && (!view.guard.has_processes || view.postgres.in_recovery == Some(true))
            && view.postgres.has_standby_signal
            && view.persistent.data == DataState::Intact;
        own.map(|record| record.generation).max().filter(|_| is_ended)
    }

    pub(super) fn state(&self) -> NodeState {
        let view = self.view;
        if !view.holds_database() {
            return NodeState::Witness;
        }
        let hears_majority = self.reaches_majority(|peer| peer.is_recently_reachable(view.now));
        match view.persistent.data {
            DataState::Empty => NodeState::Joining,
            DataState::Rebuilding { .. } => self.state_during_rebuild(),
            DataState::Intact if !hears_majority => NodeState::Minority,
            DataState::Intact => NodeState::Standby,
        }
    }

    fn reaches_majority(&self, is_heard: impl Fn(&PeerView) -> bool) -> bool {
        let view = self.view;
        majority_of_every(&self.a.voter_sets, |voter| {
            voter == view.me || view.heartbeats.peers.get(&voter).is_some_and(&is_heard)
        })
    }

    /// Returns the node state during a rebuild: joining if the node has never had complete data, otherwise rejoining.
    fn state_during_rebuild(&self) -> NodeState {
        let is_first_life = self.view.persistent.data != DataState::Intact
            && self.view.persistent.incarnation <= FIRST_DATA_INCARNATION;
        if is_first_life { NodeState::Joining } else { NodeState::Rejoining }
    }

    /// Suspects the active node once the lease promise to it has expired. Suspicion can be withdrawn and has no side
    /// effects (L8).
    fn update_suspicion(&self, is_former: bool, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        if is_former || view.is_replica() {
            return;
        }
        let until = self.promise_end();
        draft.recheck_at(until + Duration::from_millis(1));
        if view.now > until {
            draft.suspects = self.a.generation;
            if view.persistent.barred < self.a.generation {
                draft.add_wait_reason(NodeWaitReason::MajoritySuspects { node: self.a.node });
            }
        }
    }

    /// Returns the time until which this node has promised to support no other active node.
    ///
    /// The heartbeat layer learns of a new assignment only from this decision, so the new assignment's grace period is
    /// added here. Otherwise a newly assigned node would be suspected for not having been active before.
    fn promise_end(&self) -> BootTime {
        if !self.is_bound_by_promise() {
            return BootTime(0);
        }
        self.view.heartbeats.promise_end.max(self.assignment_applied_at() + self.view.timing.promise_duration())
    }

    /// Returns whether this node honors its lease promise even while the active node is unreachable (L8). Always true
    /// unless a test enables a deliberate bug.
    fn is_bound_by_promise(&self) -> bool {
        let is_fresh = |peer: &PeerView| peer.is_fresh(self.view.now, &self.view.timing);
        !self.view.mutations.is_active(Mutation::SkipLeaseWait)
            || self.view.heartbeats.peers.get(&self.a.node).is_some_and(is_fresh)
    }

    /// Returns whether this node must now durably revoke the assigned generation (L8).
    fn must_revoke(&self) -> bool {
        let view = self.view;
        let generation = self.a.generation;
        let has_resigned = |node: NodeId| {
            node == self.a.node
                && view.heartbeats.peers.get(&node).is_some_and(|peer| peer.report.resigned >= generation)
        };
        if has_resigned(self.a.node) {
            return true;
        }
        // Always wait for this node's own promise to expire. The peers' reports may be older than their latest
        // promises, and a lease is only sure to lack a majority if nodes revoke after their promise has expired.
        if view.now <= self.promise_end() {
            return false;
        }
        majority_of_every(&self.a.voter_sets, |voter| {
            if voter == view.me {
                return true;
            }
            view.heartbeats.peers.get(&voter).is_some_and(|peer| {
                let suspects = peer.report.suspects >= generation && peer.is_fresh(view.now, &view.timing);
                voter != self.a.node && (suspects || peer.report.barred >= generation)
            })
        })
    }

    fn stop_wal_receiver(&self, generation: Generation, draft: &mut PlanBuilder<'_>) {
        if self.view.postgres.follows.is_some() || self.view.postgres.has_receiver {
            draft.add_step(Step::StopWalReceiver { generation });
        }
    }

    /// Plans for a node that has revoked or resigned the generation: it reports its final WAL position and accepts no
    /// WAL from that generation while it waits for a higher one (L9, L14).
    fn plan_after_revocation(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let under = view.persistent.barred.max(view.persistent.resigned);
        draft.add_wait_reason(NodeWaitReason::NextAssignment { barred: self.a.generation });
        draft.grants = self.grant_after_revocation();
        if !view.holds_database() || view.persistent.data == DataState::Empty || !view.has_database() {
            return;
        }
        let is_open = view.postgres.follows.is_some() || view.postgres.has_receiver;
        let fetch = wal_fetch::plan_wal_fetch(view, self.a, draft);
        if let Some(fetch) = &fetch {
            draft.add_wait_reason(NodeWaitReason::WalFetch { from: fetch.from });
            if !self.reports_only_received_wal() {
                draft.final_position = Some(FinalWalPosition { under, position: fetch.until });
            }
            if fetch.is_in_progress {
                // The position is reported again once the fetch has ended.
                return;
            }
        }
        if is_open && self.revocation_stops_receiver() {
            self.stop_wal_receiver(under, draft);
            if self.report_awaits_receiver_stop() {
                return;
            }
        }
        if let Some(fetch) = fetch.filter(|_| !is_open) {
            draft.add_step(Step::FetchWal { from: fetch.from, under: self.a.generation });
            return;
        }
        match view.postgres.position {
            Some(position) => draft.final_position = Some(FinalWalPosition { under, position }),
            // The end of WAL cannot be determined while PostgreSQL stays stopped.
            None if view.is_stopped_during_pause() => {}
            None => draft.add_wait_reason(NodeWaitReason::WalReplay),
        }
        self.keep_postgres_running(draft);
    }

    /// Returns whether this node reports only WAL that it has received, never the target of a WAL fetch (L12). Always
    /// true unless a test enables a deliberate bug.
    fn reports_only_received_wal(&self) -> bool {
        !self.view.mutations.is_active(Mutation::StateBeforeFetched)
    }

    /// Returns whether the final WAL position is withheld until the WAL receiver has stopped (L9). Always true unless a
    /// test enables a deliberate bug.
    fn report_awaits_receiver_stop(&self) -> bool {
        !self.view.mutations.is_active(Mutation::StateBeforeBar)
    }

    /// Returns whether a rewind or base backup is incomplete, so that PostgreSQL must not run on the data directory.
    fn is_copy_incomplete(&self) -> bool {
        self.view.persistent.data == DataState::Rebuilding { until: None }
    }

    /// Grants the lease to the active node and replicates from it.
    fn grant_lease_and_replicate(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let generation = self.a.generation;
        self.persist_lease_duration(draft);
        if view.persistent.acknowledged < generation {
            // Plan nothing else, so that the next decision can grant the lease without delay.
            draft.add_step(Step::PersistAcknowledged { generation });
            return;
        }
        draft.grants = (!view.is_replica()).then_some((self.a.node, generation));
        if view.holds_database() && view.has_database() {
            self.replicate(draft);
        }
    }

    /// Replicates from the active node or, on a receiver, from the other site.
    pub(super) fn replicate(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        if let Some(job) = view.running_job() {
            wait_for_job(job, draft);
            return;
        }
        if view.is_stopped_during_pause() {
            keep_stopped_during_pause(draft);
            return;
        }
        if view.is_replica() && self.has_source_of_newer_assignment() {
            // That source may already send a timeline that the stored assignment does not know, and which is no divergence.
            self.keep_postgres_running(draft);
            return;
        }
        if self.a.receives() && !self.has_live_primary() && view.persistent.data != DataState::Empty {
            // The source may be on another history for now, so a comparison with it would prove nothing (L38).
            self.keep_postgres_running(draft);
            if !view.postgres.is_streaming {
                draft.add_wait_reason(self.wait_for_source());
            }
            return;
        }
        match view.persistent.data {
            DataState::Empty => self.plan_base_backup(draft),
            DataState::Rebuilding { until: None } => self.plan_rebuild(draft),
            DataState::Rebuilding { until: Some(until) } => {
                self.follow_if_possible(draft);
                let is_past = view.postgres.position.is_some_and(|position| position.lsn >= until);
                if self.is_streaming_confirmed() && is_past {
                    draft.add_step(Step::PersistIntact);
                } else {
                    draft.add_wait_reason(NodeWaitReason::CaughtUp);
                }
            }
            DataState::Intact
                if view.goals.rebuilding.contains(&self.own_data_member()) && view.goals.pause.is_none() =>
            {
                self.plan_requested_rebuild(draft);
            }
            DataState::Intact => self.follow_if_possible(draft),
        }
    }

    /// Returns whether this node streams from a node that has applied a newer assignment.
    fn has_source_of_newer_assignment(&self) -> bool {
        let source = self.view.postgres.follows.and_then(|followed| self.view.heartbeats.peers.get(&followed.node));
        source.is_some_and(|peer| peer.report.record > self.a.generation)
    }

    /// Returns the node to stream from: the origin, or a standby that a replica has chosen.
    fn source(&self) -> NodeId {
        self.view.replica_source.unwrap_or_else(|| self.origin())
    }

    /// Returns the node whose history this one follows: the assigned node, or on a receiver the other site.
    fn origin(&self) -> NodeId {
        if self.is_receiver() { NodeId::OTHER_SITE } else { self.a.node }
    }

    /// Returns whether this node is the receiver. No other assigned node replicates.
    fn is_receiver(&self) -> bool {
        self.a.node == self.view.me
    }

    fn wait_for_source(&self) -> NodeWaitReason {
        match self.is_receiver() {
            true => NodeWaitReason::OtherSite(SiteWait::Source),
            false if self.a.receives() => NodeWaitReason::Receiver { node: self.a.node },
            false => NodeWaitReason::RebuildSource { node: self.a.node },
        }
    }

    /// Returns this node's ID with its current data incarnation.
    fn own_data_member(&self) -> DataMember {
        DataMember { node: self.view.me, incarnation: self.view.persistent.incarnation }
    }

    /// Plans a new base backup of intact data at an operator's request, once no commit can depend on the data, however
    /// long that takes (L19). The node keeps serving until then.
    fn plan_requested_rebuild(&self, draft: &mut PlanBuilder<'_>) {
        let own = self.own_data_member();
        let is_named = self.a.commit_sets.iter().any(|set| set.members.contains(&own));
        if self.a.opened && !is_named && self.has_live_primary() {
            draft.state = self.state_during_rebuild();
            draft.add_step(Step::CopyDatabase { from: self.origin(), generation: self.a.generation });
        } else {
            self.follow_if_possible(draft);
            draft.add_wait_reason(NodeWaitReason::SafeToRebuild);
        }
    }

    /// Keeps the persisted lease duration in line with the cluster options (L2).
    ///
    /// A longer lease is granted only after its duration is on disk. The persisted duration is lowered only when all
    /// outstanding promises expire no later than a restarted daemon would assume.
    fn persist_lease_duration(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let (wanted, known) = (view.timing.lease, view.persistent.lease_span);
        let is_over = || {
            view.heartbeats.max_grant_duration <= wanted
                && view.heartbeats.promise_end.since(view.now) <= ProtocolTiming::promise_for_lease(wanted)
        };
        if known < wanted || (known > wanted && is_over()) {
            draft.add_step(Step::PersistLeaseDuration { span: wanted });
        }
    }

    fn plan_base_backup(&self, draft: &mut PlanBuilder<'_>) {
        if !self.has_live_primary() {
            draft.add_wait_reason(self.wait_for_source());
        } else if self.a.opened || self.is_receiver() {
            draft.add_step(Step::CopyDatabase { from: self.origin(), generation: self.a.generation });
        } else {
            draft.add_wait_reason(NodeWaitReason::AssignmentEstablished);
        }
    }

    /// Plans a rewind or base backup of this node's diverged or incomplete data, once the cluster can do without that
    /// data (L19).
    ///
    /// That is the case if the active node has committed with other standbys since its promotion, so that no earlier
    /// assignment depends on this data. It is also the case if no other standby can replicate, so that the assignment
    /// would never be established. The data is kept while a synchronous standby set names it, because its WAL position
    /// would be needed if the active node were lost (L11).
    fn plan_rebuild(&self, draft: &mut PlanBuilder<'_>) {
        if self.view.keeps_delayed_data() {
            self.keep_postgres_running(draft);
            self.stop_wal_receiver(Generation(self.a.generation.0.saturating_sub(1)), draft);
            draft.add_wait_reason(NodeWaitReason::RebuildOrder);
            return;
        }
        draft.state = self.state_during_rebuild();
        let (is_paused, is_whole) = (self.view.goals.pause.is_some(), self.view.persistent.data == DataState::Intact);
        if is_paused && is_whole && self.a.opened {
            // Commits continue without this node, and an operator may have caused the divergence on purpose.
            draft.add_wait_reason(NodeWaitReason::RebuildAfterPause);
        } else if !self.has_live_primary() {
            draft.add_wait_reason(self.wait_for_source());
        } else if self.view.persistent.data != DataState::Intact
            || self.is_receiver()
            || (self.a.opened && !self.may_hold_needed_commits())
            || self.has_to_be_rebuilt()
        {
            draft.add_step(Step::Rejoin { from: self.origin(), generation: self.a.generation });
        } else {
            draft.add_wait_reason(NodeWaitReason::SafeToRebuild);
        }
    }

    /// Returns whether commits under this assignment may have relied on this node's current data incarnation.
    ///
    /// This expires after a timeout, because the leader may be unable to remove the node from the synchronous standby
    /// set, for example while its replacement is being removed from the cluster.
    fn may_hold_needed_commits(&self) -> bool {
        let view = self.view;
        let own = self.own_data_member();
        let is_in = self.a.commit_sets.iter().any(|set| set.required_member_count() > 0 && set.members.contains(&own));
        is_in && view.now < self.assignment_applied_at().max(view.diverged_at) + view.timing.sync_set_removal_timeout
    }

    /// Returns whether the active node currently reports that it is the primary of this assignment. No data is
    /// destroyed for a rebuild without a live source.
    fn has_live_primary(&self) -> bool {
        if self.is_receiver() {
            let other = self.view.other_site.filter(|other| other.is_fresh(self.view.now));
            return other.and_then(|other| other.report.source).is_some_and(|end| end.timeline == self.a.timeline);
        }
        self.view.heartbeats.peers.get(&self.a.node).is_some_and(|peer| {
            let is_primary = |active: &ActiveNodeReport| active.is_primary && active.generation >= self.a.promoted;
            peer.is_fresh(self.view.now, &self.view.timing) && peer.report.active.as_ref().is_some_and(is_primary)
        })
    }

    /// Returns whether this node must be rebuilt so that k synchronous standbys can replicate.
    ///
    /// That is the case if fewer than k reachable members can replicate as they are or after a rebuild in progress, and
    /// this node's data is the most expendable. Only as many nodes as necessary are rebuilt.
    fn has_to_be_rebuilt(&self) -> bool {
        let view = self.view;
        let Some(set) = self.a.commit_sets.last() else { return false };
        // Give returning nodes a short time to report.
        if set.k == 0 || view.is_replica() || view.now < self.assignment_applied_at() + view.timing.lease {
            return false;
        }
        let position = view.postgres.position;
        let others = self.view.heartbeats.peers.iter().filter(|(node, peer)| {
            // Once commits are acknowledged, a few lost heartbeats are no reason to destroy data that they may need.
            let is_heard = peer.is_fresh(view.now, &view.timing)
                || (self.a.opened && view.now.since(peer.proved_at) <= view.timing.lease);
            **node != self.a.node && is_heard && peer.report.data.is_some()
        });
        let stay = others.filter(|(node, peer)| {
            let waits =
                peer.report.state == NodeState::Rejoining && peer.report.data.is_some_and(|data| data.is_intact);
            let theirs = peer.report.data.and_then(|data| data.position);
            let is_member = set.members.iter().any(|member| member.node == **node);
            // Among nodes that wait for a rebuild, the one with less WAL goes first.
            is_member && (!waits || (theirs, **node) < (position, view.me))
        });
        stay.count() < set.k as usize
    }

    fn assignment_applied_at(&self) -> BootTime {
        self.view.record.as_ref().map_or(BootTime(0), |record| record.applied_at)
    }

    fn follow_if_possible(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let verdict = view.lineage.filter(|(promoted, _)| *promoted == self.a.promoted).map(|(_, verdict)| verdict);
        if verdict == Some(TimelineComparison::Diverged) {
            self.plan_rebuild(draft);
            return;
        }
        self.keep_postgres_running(draft);
        let is_unproven = verdict == Some(TimelineComparison::Unproven);
        if (view.postgres.has_receiver || view.postgres.follows.is_some()) && (!self.is_following() || is_unproven) {
            // WAL that still arrives from a former primary would move the position during the timeline comparison.
            draft.add_step(Step::StopWalReceiver { generation: Generation(self.a.generation.0.saturating_sub(1)) });
            return;
        }
        if is_unproven && view.postgres.position.is_some() {
            draft.add_step(Step::CheckLineage { node: self.origin(), promoted: self.a.promoted });
            return;
        }
        if self.is_following() && view.postgres.is_streaming {
            return;
        }
        // Keep streaming from the old address while that works. Use the new address once the connection is lost.
        if self.is_following() && view.postgres.has_source_moved {
            self.start_following(draft);
            return;
        }
        // Data rebuilt from this same primary may need to stream more WAL before its end of WAL is known. If it is on a
        // later timeline, it was promoted outside hasup before it had caught up, and can never stream.
        let was_promoted = view.persistent.data != DataState::Intact
            && view.postgres.position.is_some_and(|position| position.timeline > self.a.timeline);
        if verdict == Some(TimelineComparison::CanFollow) && !was_promoted {
            self.follow(draft);
            return;
        }
        let Some(position) = view.postgres.position else {
            // The active role may have moved during a base backup that took hours.
            let since = self.assignment_applied_at().max(view.postgres.rebuilt_at);
            let is_late = view.now > since + view.timing.rebuilt_position_timeout;
            match self.can_reach_consistency() {
                Some(true) if !is_late => self.follow(draft),
                Some(false) => self.plan_rebuild(draft),
                // PostgreSQL has had enough time to report its end of WAL.
                _ if view.persistent.data != DataState::Intact && is_late => self.plan_rebuild(draft),
                _ => draft.add_wait_reason(NodeWaitReason::WalReplay),
            }
            return;
        };
        if self.can_follow_from(position) {
            self.follow(draft);
        } else {
            draft.add_step(Step::CheckLineage { node: self.origin(), promoted: self.a.promoted });
        }
    }

    /// Returns whether the current primary has all the WAL that data rebuilt from an earlier primary needs to become
    /// consistent, or `None` if that is unknown.
    fn can_reach_consistency(&self) -> Option<bool> {
        let DataState::Rebuilding { until: Some(until) } = self.view.persistent.data else { return None };
        let timeline = self.view.rebuilt_from?;
        let needed = WalPosition { timeline, lsn: until };
        (timeline == self.a.timeline || timeline == self.a.start.timeline).then(|| self.can_follow_from(needed))
    }

    /// Returns whether WAL that ends at `position` is a prefix of the active node's. Shorter WAL on the same timeline
    /// always is, because only one node creates each timeline (L13).
    fn can_follow_from(&self, position: WalPosition) -> bool {
        position.timeline == self.a.timeline || self.a.is_before_promotion(position)
    }

    /// Returns whether the active node confirms that this node's current data incarnation is streaming. The WAL
    /// receiver reports streaming before it really is. No node lists a replica or a receiver, on whose data no commit relies.
    fn is_streaming_confirmed(&self) -> bool {
        let active = self.view.heartbeats.peers.get(&self.a.node).and_then(|peer| peer.report.active.as_ref());
        let is_listed = active.is_some_and(|active| active.streaming.contains(&self.own_data_member()));
        self.view.postgres.is_streaming && (is_listed || self.view.is_replica() || self.is_receiver())
    }

    fn is_following(&self) -> bool {
        let is_current = |followed: &ReplicationSource| {
            followed.node == self.source()
                && followed.generation >= self.a.promoted
                && followed.generation > self.view.persistent.barred
        };
        self.view.postgres.follows.as_ref().is_some_and(is_current)
    }

    fn follow(&self, draft: &mut PlanBuilder<'_>) {
        if !self.is_following() {
            self.start_following(draft);
        }
    }

    fn start_following(&self, draft: &mut PlanBuilder<'_>) {
        // A clone of a live machine would stream under the original's name and acknowledge commits in its place. If the
        // clone claims the same address, heartbeats reach only the original.
        let is_answered = |peer: &PeerView| peer.is_fresh(self.view.now, &self.view.timing);
        if self.view.address_claim == RecordedAddressStatus::Moved {
            draft.add_wait_reason(NodeWaitReason::AddressUpdate);
        } else if !self.is_receiver() && !self.view.heartbeats.peers.get(&self.source()).is_some_and(is_answered) {
            draft.add_wait_reason(NodeWaitReason::HeartbeatResponse { node: self.source() });
        } else {
            draft.add_step(Step::Follow(ReplicationSource { node: self.source(), generation: self.a.generation }));
        }
    }

    pub(super) fn keep_postgres_running(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        if let Some(job) = view.running_job() {
            wait_for_job(job, draft);
        } else if view.is_stopped_during_pause() {
            keep_stopped_during_pause(draft);
        } else if view.guard.is_present && !view.guard.has_processes && !view.is_stopping && !self.is_copy_incomplete()
        {
            if self.should_delay_start(draft) {
                return;
            }
            if !view.postgres.has_standby_signal {
                draft.add_step(Step::CreateStandbySignal);
            }
            draft.add_step(Step::StartPostgres);
        }
    }

    /// Returns whether a former primary delays its start until the next primary is up, provided that the new assignment
    /// can be established without it. Starting would slow down nodes that share a machine or a disk with it.
    ///
    /// After a clean shutdown this node's WAL position is known. Only standbys that were streaming then count, as
    /// others may be reachable but slow to acknowledge. After a crash the position is unknown, so all other synchronous
    /// standbys must be reachable to report their end of WAL (L11).
    fn should_delay_start(&self, draft: &mut PlanBuilder<'_>) -> bool {
        let view = self.view;
        let stopped = view.postgres.cleanly_stopped;
        let has_crashed = view.persistent.resign_reason.as_ref().is_some_and(ResignReason::is_unexpected_exit);
        let crashed = view.guard.ended_at.filter(|_| has_crashed).map(|at| (view.persistent.resigned, at));
        let Some((generation, at)) = stopped.map(|stopped| (stopped.generation, stopped.at)).or(crashed) else {
            return false;
        };
        let until = at + view.timing.former_primary_start_delay;
        let is_over = view.now >= until || (self.a.generation > generation && self.a.opened);
        let is_there = |member: &DataMember| {
            let peer = view.heartbeats.peers.get(&member.node);
            peer.is_some_and(|peer| {
                peer.is_fresh(view.now, &view.timing) && peer.report.data.is_some_and(|data| data.is_intact)
            })
        };
        let is_own = self.a.node == view.me;
        let suffice = |set: &SyncStandbySet| {
            let k = set.k as usize;
            let there = set.members.iter().filter(|member| is_there(member)).count();
            let is_known = match stopped {
                Some(stopped) => stopped.standbys > k,
                None => !is_own || there == set.members.len(),
            };
            // Under this node's own assignment, one of the synchronous standbys will become the active node.
            is_known && there >= k + usize::from(is_own)
        };
        if is_over || !self.a.commit_sets.last().is_some_and(suffice) {
            return false;
        }
        draft.recheck_at(until);
        true
    }
}

/// Reports that PostgreSQL stays stopped until the cluster pause ends.
fn keep_stopped_during_pause(draft: &mut PlanBuilder<'_>) {
    if draft.state == NodeState::Standby {
        draft.state = NodeState::Paused;
    }
    draft.add_wait_reason(NodeWaitReason::StoppedInPause);
}
