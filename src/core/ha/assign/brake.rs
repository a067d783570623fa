//! What holds the next assignment back where the role moves again and again.

use std::time::Duration;

use super::{AssignWait, Leader};
use crate::ha::pulse::Report;
use crate::ha::record::{Assignment, Goals, ResignReason};

/// So often within an hour the role moves at once after a crash: more often than a report that is run every few minutes can kill a server.
const CRASHES_AT_ONCE: u32 = 60;
/// After that, the next one waits so long. Each promotion makes a timeline, which PostgreSQL keeps for good: a server that crashed every few
/// seconds for days would fill the disk with their histories.
const CRASH_PAUSE: Duration = Duration::from_secs(20);

/// Returns whether the role stands still until a person orders who is to be active.
///
/// Nodes that live and give the role up again and again hand their trouble round: after `changes_max` such changes in an hour, the next
/// one is asked for. A dead node is replaced, and an order is carried out, however often. So is a node that served until its PostgreSQL
/// crashed, unless no such change at all is allowed. `holder` is what the record's node says, if it lives; `changes` counts the last hour's
/// assignments after a node gave the role up in trouble.
pub fn is_for_a_person(a: &Assignment, holder: Option<&Report>, goals: &Goals, changes: u32, changes_max: u32) -> bool {
    let counts = |reason: &ResignReason| reason.is_trouble() || (changes_max == 0 && reason.is_unexpected_exit());
    let has_given_up = holder
        .is_some_and(|report| report.resigned >= a.generation && report.resign_reason.as_ref().is_some_and(counts));
    let is_ordered = goals.switchover.as_ref().is_some_and(|goal| a.is_meant(goal.from));
    has_given_up && !is_ordered && changes >= changes_max
}

impl Leader<'_> {
    /// Returns what a change of the active node waits for that could be made now.
    pub(super) fn is_held_back(&self) -> Option<AssignWait> {
        let view = self.view;
        // a few pulses may be lost; who is silent for longer is dead
        let is_alive = view.holder_unheard_for <= view.timing.promise();
        let holder = self.report_of(self.a.node).filter(|_| is_alive);
        if is_for_a_person(self.a, holder, &view.goals, view.role_changes, view.role_changes_max) {
            return Some(AssignWait::Person { changes: view.role_changes });
        }
        let has_crashed = holder.is_some_and(|report| {
            report.resigned >= self.a.generation
                && report.resign_reason.as_ref().is_some_and(ResignReason::is_unexpected_exit)
        });
        let is_ordered = view.goals.switchover.as_ref().is_some_and(|goal| self.a.is_meant(goal.from));
        let is_often = view.role_moves >= CRASHES_AT_ONCE.max(view.role_changes_max);
        let is_paused = has_crashed && !is_ordered && is_often && view.resigned_for < CRASH_PAUSE;
        is_paused.then_some(AssignWait::CrashPause { moves: view.role_moves })
    }
}
