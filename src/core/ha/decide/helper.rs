//! Everybody else: acknowledges, follows, suspects, bars, states its position, and is rebuilt where its data has parted.

use std::time::Duration;

use super::{Draft, end_former_role, fetch, wait_for_job};
use crate::ha::durable::DataState;
use crate::ha::plan::{Step, WaitingOn};
use crate::ha::pulse::{ActiveReport, PeerView, StatedPosition};
use crate::ha::quorum::majority_of_every;
use crate::ha::record::{Assignment, CommitSet, DataMember, MemberKind, Minority, ResignReason};
use crate::ha::rules::Mutation;
use crate::ha::state::NodeState;
use crate::ha::timing::Timing;
use crate::ha::view::{Followed, Lineage, Membership, NodeView, Place};
use crate::types::{BootTime, DataIncarnation, Generation, NodeId, WalPosition};

/// How often who writes alone is allowed another moment.
const ALONE_AGAIN: Duration = Duration::from_millis(200);
/// The first life of a node's data: what is made of it before it has been whole is what the node joined for.
const FIRST_LIFE: DataIncarnation = DataIncarnation(1);

/// A node that the newest record does not name, or that has resigned what it named it for.
pub(super) struct Helper<'a> {
    pub(super) view: &'a NodeView,
    pub(super) a: &'a Assignment,
}

impl Helper<'_> {
    pub(super) fn decide(&self, draft: &mut Draft<'_>) {
        let view = self.view;
        let generation = self.a.generation;
        let is_former = self.a.node == view.me;
        draft.state = self.state();
        self.suspect(is_former, draft);
        let keeps_stale = view.rules.broken(Mutation::AcceptStale);
        if let Some(armed) = view.guard.armed.filter(|_| !keeps_stale) {
            let ended = if is_former { generation } else { Generation(generation.0 - 1) };
            end_former_role(view, armed, ended, draft);
            // what follows is about the log of others: it waits until this node's own primary is gone
            if view.guard.has_processes || view.durable.resigned < armed {
                return;
            }
        } else if is_former && self.writes_alone(draft) {
            return;
        } else if view.postgres.in_recovery == Some(false) && view.guard.has_processes {
            draft.state = NodeState::Demoting;
            draft.step(Step::Fence { generation });
            draft.wait(WaitingOn::PostgresGone);
            return;
        } else if let Some(generation) = self.unresigned() {
            draft.step(Step::PersistResignation { generation, reason: ResignReason::Restarted });
        }
        if !is_former && view.durable.barred < generation && self.must_bar() {
            draft.step(Step::PersistBar { generation });
            if !view.rules.broken(Mutation::LeaveReceiverOpen) {
                self.cut_receiver(generation, draft);
            }
            if view.rules.broken(Mutation::AcknowledgeAfterBar) {
                draft.grants = Some((self.a.node, generation));
            }
            return;
        }
        if draft.state == NodeState::Minority && view.alone.policy == Minority::Stop {
            let is_left = self.is_left(draft);
            if is_left && view.guard.has_processes {
                draft.step(Step::Fence { generation });
            }
            if is_left || !view.guard.has_processes {
                draft.wait(WaitingOn::Majority);
                return;
            }
        }
        let refuses = is_former || view.durable.barred >= generation;
        if refuses {
            self.stand_by_under_bar(draft);
        } else {
            self.help(draft);
        }
    }

    /// Takes writes that no other node has, where the cluster's policy is that: this node was the active one, has given that up for good, and hears
    /// no majority (L28). Returns whether it does. What ends it is what ends any primary without a role.
    fn writes_alone(&self, draft: &mut Draft<'_>) -> bool {
        let view = self.view;
        let generation = self.a.generation;
        let is_unlimited = view.alone.writes && view.rules.broken(Mutation::WriteBeyondLimit);
        let may_write = (view.alone.may_write || is_unlimited)
            && view.durable.resigned >= generation
            && view.guard.is_present
            && !view.is_stopping
            && !view.may_be_left
            && (view.membership == Membership::Member || view.rules.broken(Mutation::ServeRemoved))
            && view.goals.pause.is_none();
        let is_mutated = view.alone.writes && view.rules.broken(Mutation::WriteOnWithMajority);
        let is_alone = draft.state == NodeState::Minority && self.is_left(draft);
        if !may_write || !(is_alone || is_mutated) {
            return false;
        }
        if view.alone.writes {
            draft.state = NodeState::ActiveMinority;
            draft.step(Step::WriteOn);
            if view.postgres.in_recovery == Some(false) && !view.postgres.has_standby_signal {
                // it was read: whoever starts this database past hasup gets a standby
                draft.step(Step::PutStandbySignal);
            }
            draft.look_at(view.now + ALONE_AGAIN);
        } else if let Some(job) = view.busy() {
            wait_for_job(job, draft);
        } else if view.postgres.in_recovery == Some(true) && self.is_on_own_timeline() {
            draft.step(Step::WriteAlone { generation });
        } else {
            // it is started as a standby first, and serves reads if no more comes of it
            return false;
        }
        draft.wait(WaitingOn::NextAssignment { barred: generation });
        true
    }

    /// Whether this node's log ends on the timeline that was made for its role. One that resigned before its promotion is still on another node's,
    /// which may have more log on it: two histories under one number would pass for one (L13).
    fn is_on_own_timeline(&self) -> bool {
        let is_own = |position: WalPosition| position.timeline == self.a.timeline;
        self.view.postgres.position.is_some_and(is_own) || self.view.rules.broken(Mutation::WriteOnOthersTimeline)
    }

    /// Whether this node has heard no majority for as long as a promise lasts, since its daemon began: a few lost pulses are no minority, nor is a
    /// daemon that hears nobody yet.
    fn is_left(&self, draft: &mut Draft<'_>) -> bool {
        let (now, promise) = (self.view.now, self.view.timing.promise());
        let since = self.record_applied_at() + promise;
        draft.look_at(since + Duration::from_millis(1));
        now > since && !self.hears_majority(|peer| now.since(peer.proved_at) <= promise)
    }

    /// The newest role that this node's data had, by the records that are not retired yet, and that was never given up: this node lost its
    /// power, and heard of the next record before it had its guard. Only a role that is resigned lets this node answer for it (L7, L11).
    fn unresigned(&self) -> Option<Generation> {
        let view = self.view;
        let own = self.a.since_opened.iter().filter(|record| {
            record.node == view.me
                && record.incarnation == view.durable.incarnation
                && record.generation > view.durable.resigned
        });
        let is_ended = view.guard.is_present
            && view.guard.armed.is_none()
            && (!view.guard.has_processes || view.postgres.in_recovery == Some(true))
            && view.postgres.has_standby_signal
            && view.durable.data == DataState::Intact;
        own.map(|record| record.generation).max().filter(|_| is_ended)
    }

    fn state(&self) -> NodeState {
        let view = self.view;
        if view.kind == MemberKind::Witness {
            return NodeState::Witness;
        }
        let hears_majority = self.hears_majority(|peer| peer.is_heard_lately(view.now));
        match view.durable.data {
            DataState::Empty => NodeState::Joining,
            DataState::Rebuilding { .. } => self.rebuilding(),
            DataState::Intact if !hears_majority => NodeState::Minority,
            DataState::Intact => NodeState::Standby,
        }
    }

    fn hears_majority(&self, is_heard: impl Fn(&PeerView) -> bool) -> bool {
        let view = self.view;
        majority_of_every(&self.a.voter_sets, |voter| {
            voter == view.me || view.pulse.peers.get(&voter).is_some_and(&is_heard)
        })
    }

    /// What a node is whose data is being made: one that never had any is still joining.
    fn rebuilding(&self) -> NodeState {
        let is_first_life = self.view.durable.data != DataState::Intact && self.view.durable.incarnation <= FIRST_LIFE;
        if is_first_life { NodeState::Joining } else { NodeState::Rejoining }
    }

    /// Suspicion is revocable and costs nothing: the promise to the active node has ended (L8).
    fn suspect(&self, is_former: bool, draft: &mut Draft<'_>) {
        let view = self.view;
        if is_former {
            return;
        }
        let until = self.promise_end();
        draft.look_at(until + Duration::from_millis(1));
        if view.now > until {
            draft.suspects = self.a.generation;
            if view.durable.barred < self.a.generation {
                draft.wait(WaitingOn::MajoritySuspects { node: self.a.node });
            }
        }
    }

    /// Until when this node promised to support nobody else. The pulses learn of a new record only with the stance that follows from
    /// this very decision, so its own grace is counted here, too: nobody is suspected for not having been active before.
    fn promise_end(&self) -> BootTime {
        let is_heard = |peer: &PeerView| peer.is_fresh(self.view.now, &self.view.timing);
        if self.view.rules.broken(Mutation::SkipLeaseWait)
            && !self.view.pulse.peers.get(&self.a.node).is_some_and(is_heard)
        {
            return BootTime(0);
        }
        self.view.pulse.promise_end.max(self.record_applied_at() + self.view.timing.promise())
    }

    /// Whether the time has come to refuse the generation durably (L8).
    fn must_bar(&self) -> bool {
        let view = self.view;
        let generation = self.a.generation;
        let has_resigned = |node: NodeId| {
            node == self.a.node && view.pulse.peers.get(&node).is_some_and(|peer| peer.report.resigned >= generation)
        };
        if has_resigned(self.a.node) {
            return true;
        }
        // whoever has promised waits, whatever the others say: what they said of themselves may be older than what they promised since, and
        // only bars of those whose promise is over leave no majority to a lease
        if view.now <= self.promise_end() {
            return false;
        }
        majority_of_every(&self.a.voter_sets, |voter| {
            if voter == view.me {
                return true;
            }
            view.pulse.peers.get(&voter).is_some_and(|peer| {
                let suspects = peer.report.suspects >= generation && peer.is_fresh(view.now, &view.timing);
                voter != self.a.node && (suspects || peer.report.barred >= generation)
            })
        })
    }

    fn cut_receiver(&self, generation: Generation, draft: &mut Draft<'_>) {
        if self.view.postgres.follows.is_some() || self.view.postgres.has_receiver {
            draft.step(Step::CutReceiver { generation });
        }
    }

    /// Holds still: what this node has is stated, and nothing is added until a higher generation is assigned (L9, L14).
    fn stand_by_under_bar(&self, draft: &mut Draft<'_>) {
        let view = self.view;
        let under = view.durable.barred.max(view.durable.resigned);
        draft.wait(WaitingOn::NextAssignment { barred: self.a.generation });
        if view.rules.broken(Mutation::AcknowledgeAfterBar) && self.a.node != view.me {
            draft.grants = Some((self.a.node, self.a.generation));
        }
        if view.kind == MemberKind::Witness || view.durable.data == DataState::Empty {
            return;
        }
        let is_open = view.postgres.follows.is_some() || view.postgres.has_receiver;
        let fetch = fetch::wanted(view, self.a, draft);
        if let Some(fetch) = &fetch {
            draft.wait(WaitingOn::Fetch { from: fetch.from });
            if view.rules.broken(Mutation::StateBeforeFetched) {
                draft.stated = Some(StatedPosition { under, position: fetch.until });
            }
            if fetch.is_under_way {
                // what this node holds is stated once that stands still again
                return;
            }
        }
        if is_open && !view.rules.broken(Mutation::LeaveReceiverOpen) {
            self.cut_receiver(under, draft);
            if !view.rules.broken(Mutation::StateBeforeBar) {
                return;
            }
        }
        if let Some(fetch) = fetch.filter(|_| !is_open) {
            draft.step(Step::Fetch { from: fetch.from, under: self.a.generation });
            return;
        }
        match view.postgres.position {
            Some(position) => draft.stated = Some(StatedPosition { under, position }),
            // nobody reads it to its end while it is stopped
            None if view.is_left_alone() => {}
            None => draft.wait(WaitingOn::LogEnd),
        }
        self.keep_running(draft);
    }

    /// Whether the data directory is only partly that of its source: nothing runs on it.
    fn is_half_made(&self) -> bool {
        self.view.durable.data == DataState::Rebuilding { until: None }
    }

    /// Acknowledges the active node and follows it.
    fn help(&self, draft: &mut Draft<'_>) {
        let view = self.view;
        let generation = self.a.generation;
        self.remember_span(draft);
        if view.durable.acknowledged < generation {
            // nothing else holds up the acknowledgement, which the next look gives
            draft.step(Step::PersistAcknowledged { generation });
            return;
        }
        draft.grants = Some((self.a.node, generation));
        if view.kind == MemberKind::Witness {
            return;
        }
        if let Some(job) = view.busy() {
            wait_for_job(job, draft);
            return;
        }
        if view.is_left_alone() {
            leave_alone(draft);
            return;
        }
        match view.durable.data {
            DataState::Empty => self.copy(draft),
            DataState::Rebuilding { until: None } => self.rejoin(draft),
            DataState::Rebuilding { until: Some(until) } => {
                self.follow_if_possible(draft);
                let is_past = view.postgres.position.is_some_and(|position| position.lsn >= until);
                if self.is_seen_streaming() && is_past {
                    draft.step(Step::PersistIntact);
                } else {
                    draft.wait(WaitingOn::CaughtUp);
                }
            }
            DataState::Intact if view.goals.rebuilding.contains(&self.own_data()) && view.goals.pause.is_none() => {
                self.rebuild_as_ordered(draft);
            }
            DataState::Intact => self.follow_if_possible(draft),
        }
    }

    /// The present life of this node's data.
    fn own_data(&self) -> DataMember {
        DataMember { node: self.view.me, incarnation: self.view.durable.incarnation }
    }

    /// Copies data anew that looks sound, as an operator has ordered: once no commit can have waited for it, however long that takes (L19).
    /// Until then this node serves on.
    fn rebuild_as_ordered(&self, draft: &mut Draft<'_>) {
        let own = self.own_data();
        let is_named = self.a.commit_sets.iter().any(|set| set.members.contains(&own));
        if self.a.opened && !is_named && self.has_live_primary() {
            draft.state = self.rebuilding();
            draft.step(Step::CopyDatabase { from: self.a.node, generation: self.a.generation });
        } else {
            self.follow_if_possible(draft);
            draft.wait(WaitingOn::SafeToRebuild);
        }
    }

    /// Leases as long as the options say are acknowledged once that is on disk; it is taken back from there only when all that was
    /// promised ends no later than a new start would believe (L2).
    fn remember_span(&self, draft: &mut Draft<'_>) {
        let view = self.view;
        let (wanted, known) = (view.timing.lease, view.durable.lease_span);
        let is_over =
            || view.pulse.grants_span <= wanted && view.pulse.promise_end.since(view.now) <= Timing::promise_of(wanted);
        if known < wanted || (known > wanted && is_over()) {
            draft.step(Step::PersistLeaseSpan { span: wanted });
        }
    }

    fn copy(&self, draft: &mut Draft<'_>) {
        if !self.has_live_primary() {
            draft.wait(WaitingOn::Source { node: self.a.node });
        } else if self.a.opened {
            draft.step(Step::CopyDatabase { from: self.a.node, generation: self.a.generation });
        } else {
            draft.wait(WaitingOn::Opened);
        }
    }

    /// Rebuilds this node's data, when the cluster can do without what it holds: the active node has committed under this
    /// promotion with others, so that no record before counts on this node's data any more; or nobody else can follow, so that the
    /// record would never be opened (L19). While a commit set names this data, it is kept: were the active node lost, its answer would be
    /// needed (L11).
    fn rejoin(&self, draft: &mut Draft<'_>) {
        draft.state = self.rebuilding();
        let (is_paused, is_whole) = (self.view.goals.pause.is_some(), self.view.durable.data == DataState::Intact);
        if is_paused && is_whole && self.a.opened {
            // commits go on without it, and somebody may have meant it
            draft.wait(WaitingOn::RebuildAfterPause);
        } else if !self.has_live_primary() {
            draft.wait(WaitingOn::Source { node: self.a.node });
        } else if self.view.durable.data != DataState::Intact
            || (self.a.opened && !self.is_counted_on())
            || self.has_to_be_rebuilt()
        {
            draft.step(Step::Rejoin { from: self.a.node, generation: self.a.generation });
        } else {
            draft.wait(WaitingOn::SafeToRebuild);
        }
    }

    /// Whether commits of this record may have waited for the present life of this node's data. The leader may be unable to take it out, as
    /// where a standby that it would count on instead is being removed, so that is not waited for without end.
    fn is_counted_on(&self) -> bool {
        let view = self.view;
        let own = self.own_data();
        let is_in = self.a.commit_sets.iter().any(|set| set.needed() > 0 && set.members.contains(&own));
        is_in && view.now < self.record_applied_at().max(view.parted_at) + view.timing.keep_limit
    }

    /// Whether the active node is heard now as the primary of this record: nothing is destroyed for a source that is not there.
    fn has_live_primary(&self) -> bool {
        self.view.pulse.peers.get(&self.a.node).is_some_and(|peer| {
            let is_primary = |active: &ActiveReport| active.is_primary && active.generation >= self.a.promoted;
            peer.is_fresh(self.view.now, &self.view.timing) && peer.report.active.as_ref().is_some_and(is_primary)
        })
    }

    /// Whether fewer than k members in reach can follow without a rebuild, or after one that already goes on, and this node is
    /// the one whose data is missed least: only as many are rebuilt as it takes.
    fn has_to_be_rebuilt(&self) -> bool {
        let view = self.view;
        let Some(set) = self.a.commit_sets.last() else { return false };
        // those who are on their way back are waited for a little
        if set.k == 0 || view.now < self.record_applied_at() + view.timing.lease {
            return false;
        }
        let position = view.postgres.position;
        let others = self.view.pulse.peers.iter().filter(|(node, peer)| {
            // once commits are acknowledged, a few lost pulses are no reason to destroy what they may need
            let is_heard = peer.is_fresh(view.now, &view.timing)
                || (self.a.opened && view.now.since(peer.proved_at) <= view.timing.lease);
            **node != self.a.node && is_heard && peer.report.data.is_some()
        });
        let stay = others.filter(|(node, peer)| {
            let waits =
                peer.report.state == NodeState::Rejoining && peer.report.data.is_some_and(|data| data.is_intact);
            let theirs = peer.report.data.and_then(|data| data.position);
            let is_member = set.members.iter().any(|member| member.node == **node);
            // who waits like this node goes first if it has less log
            is_member && (!waits || (theirs, **node) < (position, view.me))
        });
        stay.count() < set.k as usize
    }

    fn record_applied_at(&self) -> BootTime {
        self.view.record.as_ref().map_or(BootTime(0), |record| record.applied_at)
    }

    fn follow_if_possible(&self, draft: &mut Draft<'_>) {
        let view = self.view;
        let verdict = view.lineage.filter(|(promoted, _)| *promoted == self.a.promoted).map(|(_, verdict)| verdict);
        if verdict == Some(Lineage::Diverged) {
            self.rejoin(draft);
            return;
        }
        self.keep_running(draft);
        let is_unproven = verdict == Some(Lineage::Unproven);
        if (view.postgres.has_receiver || view.postgres.follows.is_some()) && (!self.is_following() || is_unproven) {
            // what still arrives from a former primary would move the position under the judgement
            draft.step(Step::CutReceiver { generation: Generation(self.a.generation.0.saturating_sub(1)) });
            return;
        }
        if is_unproven && view.postgres.position.is_some() {
            draft.step(Step::CheckLineage { node: self.a.node, promoted: self.a.promoted });
            return;
        }
        if self.is_following() && view.postgres.is_streaming {
            return;
        }
        // a stream goes on at the former place for as long as it is served there; one that is lost is sought at the new one
        if self.is_following() && view.postgres.has_source_moved {
            self.follow_anew(draft);
            return;
        }
        // what was rebuilt from this very primary may say where its log ends only once it has streamed some more
        if verdict == Some(Lineage::Follows) {
            self.follow(draft);
            return;
        }
        let Some(position) = view.postgres.position else {
            // a copy may have been made for hours while the role moved
            let since = self.record_applied_at().max(view.postgres.rebuilt_at);
            let is_late = view.now > since + view.timing.rebuilt_limit;
            match self.can_be_made_whole() {
                Some(true) if !is_late => self.follow(draft),
                Some(false) => self.rejoin(draft),
                // it has had time enough to say where its log ends
                _ if view.durable.data != DataState::Intact && is_late => self.rejoin(draft),
                _ => draft.wait(WaitingOn::LogEnd),
            }
            return;
        };
        if self.can_follow_from(position) {
            self.follow(draft);
        } else {
            draft.step(Step::CheckLineage { node: self.a.node, promoted: self.a.promoted });
        }
    }

    /// Whether data that was rebuilt from a primary that is gone since, and is not whole without log of its timeline up to some
    /// position, finds all of that in the present primary's log; none where that is not known.
    fn can_be_made_whole(&self) -> Option<bool> {
        let DataState::Rebuilding { until: Some(until) } = self.view.durable.data else { return None };
        let timeline = self.view.rebuilt_from?;
        let needed = WalPosition { timeline, lsn: until };
        (timeline == self.a.timeline || timeline == self.a.start.timeline).then(|| self.can_follow_from(needed))
    }

    /// A log on a timeline is a prefix of every longer one on it, as each timeline has one maker (L13).
    fn can_follow_from(&self, position: WalPosition) -> bool {
        position.timeline == self.a.timeline
            || (position.timeline == self.a.start.timeline && position.lsn <= self.a.start.lsn)
    }

    /// Whether the active node itself says that this node streams in this life of its data: a receiver says so before it does.
    fn is_seen_streaming(&self) -> bool {
        let me = self.own_data();
        self.view.postgres.is_streaming
            && self
                .view
                .pulse
                .peers
                .get(&self.a.node)
                .is_some_and(|peer| peer.report.active.as_ref().is_some_and(|active| active.streaming.contains(&me)))
    }

    fn is_following(&self) -> bool {
        let is_current = |followed: &Followed| {
            followed.node == self.a.node
                && followed.generation >= self.a.promoted
                && followed.generation > self.view.durable.barred
        };
        self.view.postgres.follows.as_ref().is_some_and(is_current)
    }

    fn follow(&self, draft: &mut Draft<'_>) {
        if !self.is_following() {
            self.follow_anew(draft);
        }
    }

    fn follow_anew(&self, draft: &mut Draft<'_>) {
        // the copy of a machine that lives would stream under its name, and confirm commits in its stead; where it says to be at the same
        // place, pulses go to the other one alone
        let is_answered = |peer: &PeerView| peer.is_fresh(self.view.now, &self.view.timing);
        if self.view.place == Place::Moved {
            draft.wait(WaitingOn::Place);
        } else if !self.view.pulse.peers.get(&self.a.node).is_some_and(is_answered) {
            draft.wait(WaitingOn::Answer { node: self.a.node });
        } else {
            draft.step(Step::Follow(Followed { node: self.a.node, generation: self.a.generation }));
        }
    }

    fn keep_running(&self, draft: &mut Draft<'_>) {
        let view = self.view;
        if let Some(job) = view.busy() {
            wait_for_job(job, draft);
        } else if view.is_left_alone() {
            leave_alone(draft);
        } else if view.guard.is_present && !view.guard.has_processes && !view.is_stopping && !self.is_half_made() {
            if self.makes_way(draft) {
                return;
            }
            if !view.postgres.has_standby_signal {
                draft.step(Step::PutStandbySignal);
            }
            draft.step(Step::StartPostgres);
        }
    }

    /// Whether the start of a former primary waits for those that bring up the next one, where they can open it without this node: its start
    /// would only slow them down where they share a machine or a disk.
    ///
    /// After a stop in order its position is known. Who did not stream then is heard, perhaps, and yet confirms nothing soon. After a crash
    /// it is not known, so all others that commits may have waited for have to be there to tell where the log ends (L11).
    fn makes_way(&self, draft: &mut Draft<'_>) -> bool {
        let view = self.view;
        let stopped = view.postgres.cleanly_stopped;
        let has_crashed = view.durable.resign_reason.as_ref().is_some_and(ResignReason::is_unexpected_exit);
        let crashed = view.guard.ended_at.filter(|_| has_crashed).map(|at| (view.durable.resigned, at));
        let Some((generation, at)) = stopped.map(|stopped| (stopped.generation, stopped.at)).or(crashed) else {
            return false;
        };
        let until = at + view.timing.make_way;
        let is_over = view.now >= until || (self.a.generation > generation && self.a.opened);
        let is_there = |member: &DataMember| {
            let peer = view.pulse.peers.get(&member.node);
            peer.is_some_and(|peer| {
                peer.is_fresh(view.now, &view.timing) && peer.report.data.is_some_and(|data| data.is_intact)
            })
        };
        let is_own = self.a.node == view.me;
        let suffice = |set: &CommitSet| {
            let k = set.k as usize;
            let there = set.members.iter().filter(|member| is_there(member)).count();
            let is_known = match stopped {
                Some(stopped) => stopped.standbys > k,
                None => !is_own || there == set.members.len(),
            };
            // of those that commits wait for under this node's own record, one becomes active
            is_known && there >= k + usize::from(is_own)
        };
        if is_over || !self.a.commit_sets.last().is_some_and(suffice) {
            return false;
        }
        draft.look_at(until);
        true
    }
}

/// Says that PostgreSQL stays stopped until a pause is over.
fn leave_alone(draft: &mut Draft<'_>) {
    if draft.state == NodeState::Standby {
        draft.state = NodeState::Paused;
    }
    draft.wait(WaitingOn::StoppedInPause);
}
