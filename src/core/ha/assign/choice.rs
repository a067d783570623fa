//! Who becomes active next: whose word is waited for, and who is taken (L12).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{AssignWait, Leader};
use crate::ha::pulse::Report;
use crate::ha::quorum::{Answer, may_lack_commits};
use crate::ha::record::{Minority, ResignReason};
use crate::ha::rules::Mutation;
use crate::ha::state::NodeState;
use crate::ha::view::MemberView;
use crate::types::{BootTime, NodeId, WalPosition};

/// What decides among candidates with the same log, in this order; greater is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    has_not_failed: bool,
    stays: bool,
    is_wished: bool,
    /// Whether it is another node than the one that has just given the role up.
    is_another: bool,
    /// Never at the price of data, so that full disks everywhere keep nobody from being chosen.
    could_take_writes: bool,
    priority: u32,
}

impl Leader<'_> {
    /// Returns a standby whose position is waited for, although all data are accounted for already.
    ///
    /// After an orderly resignation the role would go back to where it was given up, so one living standby is waited for, or the one that was
    /// named. And who would be preferred among equals is given the time that an answer takes: else the first to answer would win, whatever
    /// the priorities are.
    pub(super) fn is_expected_to_state(&self, answers: &BTreeMap<NodeId, Answer>) -> Option<NodeId> {
        let lone = || self.may_have_written_alone(answers).or_else(|| self.may_return_from_partition(answers));
        self.is_needed_to_state(answers).or_else(|| self.is_preferred_to_state(answers)).or_else(lone)
    }

    /// Returns the former active node while it is heard again and ends what it may have written alone (L28). Its log is the furthest then: were
    /// another one chosen first, all of that would be put aside.
    fn may_have_written_alone(&self, answers: &BTreeMap<NodeId, Answer>) -> Option<NodeId> {
        let report = self.report_of(self.a.node).filter(|report| report.resigned >= self.a.generation)?;
        let was_cut_off =
            report.state == NodeState::ActiveMinority || report.resign_reason == Some(ResignReason::LeaseOver);
        let is_back =
            self.view.members.get(&self.a.node)?.passes_both_ways && report.data.is_some_and(|data| data.is_intact);
        let is_awaited =
            !answers.contains_key(&self.a.node) && self.view.resigned_for <= self.view.timing.promote_limit;
        (self.view.minority == Minority::Active && was_cut_off && is_back && is_awaited).then_some(self.a.node)
    }

    /// Returns the former active node for a while after all nodes were without quorum, even if it is not heard yet. Links do
    /// not return in the same instant, and two standbys need only a few heartbeats to replace it and its minority writes (L28).
    fn may_return_from_partition(&self, answers: &BTreeMap<NodeId, Answer>) -> Option<NodeId> {
        let is_recent = self.view.quorum_regained_for.is_some_and(|since| since <= self.view.timing.promote_limit);
        let is_awaited = self.view.members.contains_key(&self.a.node) && !answers.contains_key(&self.a.node);
        (self.view.minority == Minority::Active && is_recent && is_awaited).then_some(self.a.node)
    }

    fn is_needed_to_state(&self, answers: &BTreeMap<NodeId, Answer>) -> Option<NodeId> {
        let report = self.report_of(self.a.node).filter(|report| report.resigned >= self.a.generation)?;
        let is_orderly = matches!(report.resign_reason, Some(ResignReason::Switchover | ResignReason::Stopping));
        if !is_orderly || self.view.resigned_for > self.view.timing.hand_over_limit {
            return None;
        }
        let wished = self.view.goals.switchover.as_ref().and_then(|goal| goal.to);
        let is_meant = |node: NodeId| wished.is_none_or(|wished| wished == node);
        let mut candidates = self
            .reports()
            .filter(|(node, member, report)| self.may_follow(*node, member, report) && is_meant(*node))
            .peekable();
        let first = candidates.peek().map(|(node, ..)| *node);
        // one is enough where nobody is named
        let has_stated = candidates.any(|(node, ..)| answers.contains_key(&node));
        first.filter(|_| !has_stated)
    }

    /// Returns the standby that would be taken before all who have answered, were its log as long as theirs, while its answer may be on its way.
    fn is_preferred_to_state(&self, answers: &BTreeMap<NodeId, Answer>) -> Option<NodeId> {
        let timing = &self.view.timing;
        let resigned = self.report_of(self.a.node).filter(|report| report.resigned >= self.a.generation);
        let (asked_for, limit) = match resigned.map(|report| &report.resign_reason) {
            // where it was wished so, the wish counts for more than the last tenths of a second
            Some(Some(ResignReason::Switchover | ResignReason::Stopping)) => {
                (self.view.resigned_for, timing.answer_limit * 3)
            }
            Some(_) => (self.view.resigned_for, timing.answer_limit),
            None => (self.view.holder_unheard_for.saturating_sub(timing.promise()), timing.answer_limit),
        };
        if asked_for > limit {
            return None;
        }
        let is_able = |node: NodeId| self.unable(node).is_none();
        let best = answers.keys().filter(|node| is_able(**node)).map(|node| self.preference(*node)).max();
        let is_on_its_way = |node: NodeId, member: &MemberView, report: &Report| {
            // who did not stream when the role ended has less log
            let is_behind = |since: &BootTime| self.view.now.since(*since) > timing.lease;
            let has_all = !self.view.not_streaming_since.get(&node).is_some_and(is_behind);
            !answers.contains_key(&node) && self.may_follow(node, member, report) && is_able(node) && has_all
        };
        let awaited = self.reports().filter(|(node, member, report)| is_on_its_way(*node, member, report));
        let awaited = awaited.map(|(node, ..)| node).filter(|node| Some(self.preference(*node)) > best);
        awaited.max_by_key(|node| self.preference(*node))
    }

    fn may_follow(&self, node: NodeId, member: &MemberView, report: &Report) -> bool {
        node != self.a.node && member.passes_both_ways && report.data.is_some_and(|data| data.is_intact)
    }

    fn preference(&self, node: NodeId) -> Preference {
        let member = self.view.members.get(&node);
        let wished = self.view.goals.switchover.as_ref().filter(|goal| self.a.is_meant(goal.from));
        let has_failed = self.view.failed_promotion.get(&node).is_some_and(|until| *until > self.view.now);
        Preference {
            has_not_failed: !has_failed,
            stays: !member.is_some_and(|member| member.is_leaving),
            is_wished: wished.is_some_and(|goal| goal.to.map_or(node != self.a.node, |to| to == node)),
            is_another: node != self.a.node,
            could_take_writes: self.report_of(node).is_some_and(Report::could_take_writes),
            priority: member.map_or(0, |member| member.priority),
        }
    }

    /// L12: the most log wins; fitness, an ordered switchover and priority decide among equals only. Where none of those with the most
    /// can be assigned, one with less may be, if no acknowledged commit can be missing there.
    pub(super) fn choose(&self, answers: &BTreeMap<NodeId, Answer>) -> Result<NodeId, Option<AssignWait>> {
        let by_lsn_first = self.view.rules.broken(Mutation::RankLsnBeforeTimeline);
        let rank = |position: WalPosition| {
            let first = if by_lsn_first { 0 } else { position.timeline.0 };
            (first, position.lsn)
        };
        let best_of = |of: &dyn Fn(NodeId, &Answer) -> bool| {
            let counted = || answers.iter().filter(|(node, answer)| of(**node, answer));
            let most = counted().map(|(_, answer)| rank(answer.position)).max();
            counted()
                .filter(|(_, answer)| Some(rank(answer.position)) == most)
                .map(|(node, _)| *node)
                .collect::<Vec<NodeId>>()
        };
        let best = best_of(&|_, _| true);
        if best.is_empty() {
            return Err(None);
        }
        let is_able = |node: NodeId| self.unable(node).is_none();
        let mut able: Vec<NodeId> = best.iter().copied().filter(|node| is_able(*node)).collect();
        if able.is_empty() && best.iter().all(|node| self.is_lastingly_unable(*node)) {
            // the furthest of the able ones, where nothing that counts is missing there
            able = best_of(&|node, answer| is_able(node) && !may_lack_commits(self.a, answers, answer.position));
        }
        able.into_iter().max_by_key(|node| (self.preference(*node), Reverse(*node))).ok_or_else(|| {
            let node = best.first().copied()?;
            Some(AssignWait::Candidate { node, because: self.unable(node)? })
        })
    }

    /// Why a node may not be assigned now, if so.
    pub(super) fn unable(&self, node: NodeId) -> Option<String> {
        let member = self.view.members.get(&node)?;
        let is_fit = member.report.as_ref().is_some_and(|report| report.is_fit);
        if self.is_held_by_pause(node) {
            Some("the cluster is paused".to_owned())
        } else if !member.passes_both_ways {
            Some("its heartbeats do not pass in both directions".to_owned())
        } else if member.nofailover {
            Some("it is marked nofailover, or lacks something that a database uses (`hasup status` tells)".to_owned())
        } else if !is_fit {
            Some("it reports that it cannot become active; `hasup status` there shows why".to_owned())
        } else {
            None
        }
    }

    /// Whether a node cannot be assigned for a reason that does not pass by itself in a moment.
    fn is_lastingly_unable(&self, node: NodeId) -> bool {
        let Some(member) = self.view.members.get(&node) else { return true };
        let is_unfit = member.passes_both_ways && member.report.as_ref().is_some_and(|report| !report.is_fit);
        let timing = &self.view.timing;
        let is_late = self.view.holder_unheard_for > timing.promise() + timing.hand_over_limit;
        let is_lasting = member.nofailover || is_unfit || is_late || self.is_held_by_pause(node);
        self.unable(node).is_some() && is_lasting
    }

    /// Whether a pause keeps the role from a node: it stays with the one that has it, or had it last.
    fn is_held_by_pause(&self, node: NodeId) -> bool {
        self.view.goals.pause.is_some() && node != self.a.node
    }
}
