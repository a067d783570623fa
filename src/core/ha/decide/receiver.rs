//! The decision logic of the receiver, the assigned node of a site that does not write (L38).
//!
//! It holds the lease, so that its loss is noticed, but PostgreSQL stays a standby and the guard is never armed. It
//! streams from the other site as a standby does from the active node, and this site's standbys stream from it.

use std::time::Duration;

use hasup_base::types::Generation;

use super::non_active::NonActivePlanner;
use super::{PlanBuilder, end_active_role, end_superseded_role};
use crate::heartbeat::{ActiveNodeReport, PeerView};
use crate::persistent_state::DataState;
use crate::plan::{NodeWaitReason, SiteWait, Step};
use crate::record::{Assignment, ResignReason, SwitchoverGoal, SyncStandbySet};
use crate::site::reaction::{has_complete_database, open_offer};
use crate::site::{Site, SitePhase};
use crate::state::NodeState;
use crate::view::{AppliedAssignment, NodeView, PostgresJob};

/// The interval for checking whether the WAL of an offer has arrived. No site writes meanwhile.
const OFFER_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct ReceiverPlanner<'a> {
    pub(super) view: &'a NodeView,
    pub(super) record: &'a AppliedAssignment,
    pub(super) a: &'a Assignment,
    pub(super) site: &'a Site,
}

impl ReceiverPlanner<'_> {
    pub(super) fn decide(&self, draft: &mut PlanBuilder<'_>) {
        let view = self.view;
        let generation = self.a.generation;
        let standby = NonActivePlanner { view, a: self.a };
        draft.state = standby.state();

        if !view.guard.is_present {
            draft.add_wait_reason(NodeWaitReason::Guard);
            return;
        }
        if let Some(armed) = view.guard.armed {
            end_superseded_role(view, armed, armed, draft);
            return;
        }
        if view.postgres.in_recovery == Some(false) && view.guard.has_processes {
            draft.state = NodeState::Demoting;
            draft.add_step(Step::Fence { generation });
            draft.add_wait_reason(NodeWaitReason::PostgresExit);
            return;
        }

        let begun = view.resigning.clone().filter(|(resigning, _)| *resigning == generation);
        if let Some(reason) = begun.map(|(_, reason)| reason).or_else(|| self.reason_to_resign()) {
            draft.resigning = Some((generation, reason.clone()));
            end_active_role(view, generation, reason, draft);
            return;
        }

        if view.persistent.acknowledged < generation {
            draft.add_step(Step::PersistAcknowledged { generation });
            return;
        }
        draft.requested_lease = Some(generation);
        draft.active = Some(self.report());
        self.explain_wait(draft);

        if self.site.follows_writer() {
            standby.replicate(draft);
        } else if self.site.phase != SitePhase::Following
            && (view.postgres.follows.is_some() || view.postgres.has_receiver)
        {
            draft.add_step(Step::StopWalReceiver { generation });
        } else if view.persistent.data != DataState::Empty {
            standby.keep_postgres_running(draft);
        }
    }

    /// Returns why this node must give up the role, or `None` if it keeps it. A restart or an expired lease is no
    /// reason, as two receivers do no harm.
    fn reason_to_resign(&self) -> Option<ResignReason> {
        let view = self.view;
        if self.site.phase == SitePhase::Writing {
            // The failover that follows promotes the node with the most WAL. Without a candidate, it would never end.
            return has_complete_database(view).then_some(ResignReason::Switchover);
        }
        // In the middle of a rebuild, this node's WAL would not count in that failover, which may have no other.
        let is_same_data = self.a.opened || view.persistent.incarnation == self.a.incarnation;
        if view.is_stopping && view.persistent.data == DataState::Intact && is_same_data {
            return Some(ResignReason::Stopping);
        }

        let has_target = |goal: &SwitchoverGoal| {
            view.postgres.standbys.keys().any(|standby| goal.to.is_none_or(|target| target == standby.node))
        };
        let goal = view.goals.switchover.as_ref().filter(|goal| self.a.covers_generation(goal.from));
        if self.a.opened && view.goals.pause.is_none() && goal.is_some_and(has_target) {
            return Some(ResignReason::Switchover);
        }

        let cannot_start =
            matches!(&view.job, Some(PostgresJob::Failed { work, .. }) if **work == PostgresJob::Starting);
        let is_broken = cannot_start || view.conditions.iter().any(|condition| condition.stops_writes());
        let can_take_over = |peer: &PeerView| {
            let is_running = peer.report.data.is_some_and(|data| data.position.is_some());
            peer.report.is_fit && is_running && peer.report.has_writable_disk() && peer.is_fresh(view.now, &view.timing)
        };
        let may_move = self.a.opened && view.goals.pause.is_none();
        (is_broken && may_move && view.heartbeats.peers.values().any(can_take_over))
            .then_some(ResignReason::PostgresFailed)
    }

    fn report(&self) -> ActiveNodeReport {
        let view = self.view;
        let leased = view.heartbeats.lease.map_or(Generation(0), |(generation, _)| generation);
        let is_on_timeline = view.postgres.position.is_some_and(|own| own.timeline == self.a.timeline);
        ActiveNodeReport {
            generation: leased,
            record: self.record.index,
            leased,
            is_primary: is_on_timeline && view.persistent.data == DataState::Intact,
            may_open: false,
            settled: Some(SyncStandbySet::none()),
            streaming: view.postgres.standbys.keys().copied().collect(),
        }
    }

    fn explain_wait(&self, draft: &mut PlanBuilder<'_>) {
        let wait = match self.site.phase {
            SitePhase::Following if open_offer(self.view, self.site).is_some() => {
                draft.recheck_at(self.view.now + OFFER_POLL_INTERVAL);
                SiteWait::OfferedWal
            }
            SitePhase::Following if self.site.follows_writer() => return,
            SitePhase::Following => SiteWait::Source,
            SitePhase::Writing | SitePhase::HandingOver | SitePhase::Resigned { .. } => SiteWait::Takeover,
            SitePhase::Asking => SiteWait::Confirmation,
            SitePhase::Conflict => SiteWait::Operator,
        };
        draft.add_wait_reason(NodeWaitReason::OtherSite(wait));
    }
}
