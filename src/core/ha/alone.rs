//! How long a node may write alone that reaches no majority (L28): one time for each role that it gave up, up to the limit.

use std::time::Duration;

use super::quorum::majority_of_every;
use super::record::{Budget, Minority, MinorityRules};
use super::view::{AloneView, NodeView};
use crate::types::{BootTime, Generation};

/// How long the guard lets it go on without another word.
const HOLD: Duration = Duration::from_millis(1500);
/// How long it may go on uncounted: a busy machine answers late.
const UNCOUNTED_MAX: Duration = Duration::from_secs(5);

/// The time in which a node writes alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Run {
    /// The role after which it was last begun; there is no other time after that one.
    after: Generation,
    /// When it began; none where it is over.
    since: Option<BootTime>,
    /// Whether PostgreSQL was started for it.
    has_started: bool,
    /// The number that the first transaction had.
    first: u64,
    /// How many there were.
    commits: u64,
    /// When they were last counted.
    counted_at: Option<BootTime>,
    /// Until when the guard lets it go on.
    until: BootTime,
}

impl Run {
    /// Returns what there is after a start of the daemon, which has noted the role after which it was last begun: none goes on.
    pub fn noted(after: Generation) -> Self {
        Self { after, ..Self::default() }
    }

    /// Begins the time after the role of `after`, which has to be noted durably before; `first` is the number of the next transaction.
    pub fn begin(&mut self, after: Generation, first: u64, now: BootTime) {
        *self = Self { after, since: Some(now), first, ..Self::default() };
    }

    /// Notes that PostgreSQL was started for it.
    pub fn start(&mut self) {
        self.has_started = true;
    }

    /// Ends it for good.
    pub fn end(&mut self) {
        self.since = None;
    }

    /// Returns whether it goes on.
    pub fn goes_on(&self) -> bool {
        self.since.is_some()
    }

    /// Takes the number that the next transaction will have.
    pub fn count(&mut self, next: u64, now: BootTime) {
        self.commits = next.saturating_sub(self.first).max(self.commits);
        self.counted_at = Some(now);
    }

    /// Returns since when PostgreSQL writes alone, if it does, and how many transactions there were.
    pub fn written(&self) -> Option<(BootTime, u64)> {
        self.since.filter(|_| self.has_started).map(|since| (since, self.commits))
    }

    /// Returns the role after which it was last begun.
    pub fn after(&self) -> Generation {
        self.after
    }

    /// Notes that the guard lets it go on until then.
    pub fn hold(&mut self, until: BootTime) {
        self.until = until;
    }

    /// Returns until when the guard lets it go on without another word.
    pub fn held_until(&self) -> BootTime {
        self.until
    }

    fn limit(&self, budget: Budget) -> Option<BootTime> {
        match budget {
            Budget::Time(time) => self.since.map(|since| since + time),
            Budget::Commits(_) => self.counted_at.map(|at| at + UNCOUNTED_MAX),
        }
    }

    /// Returns whether it may go on at `now`.
    pub fn is_within(&self, budget: Budget, now: BootTime) -> bool {
        let has_time = self.limit(budget).is_none_or(|end| now < end);
        self.since.is_some() && has_time && !matches!(budget, Budget::Commits(most) if self.commits >= most)
    }

    /// Returns what may be done after the role of `resigned`. The guard says whether it `knows` of writing alone, and whether PostgreSQL `writes`.
    pub fn view(
        &mut self,
        rules: MinorityRules,
        resigned: Generation,
        (knows, writes): (bool, bool),
        now: BootTime,
    ) -> AloneView {
        if self.has_started && !writes {
            // it has ended, by whatever
            self.since = None;
        }
        let may_go_on = if self.after == resigned { self.is_within(rules.budget, now) } else { true };
        AloneView { policy: rules.policy, may_write: rules.policy == Minority::Active && knows && may_go_on, writes }
    }

    /// Returns until when the guard lets PostgreSQL write without another word: never beyond the limit.
    pub fn hold_until(&self, budget: Budget, now: BootTime) -> BootTime {
        let until = now + HOLD;
        self.limit(budget).map_or(until, |end| end.min(until))
    }
}

/// Tracks when a node regained quorum after an outage that was long enough for minority writes to begin elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QuorumClock {
    /// When the node last had fresh heartbeats from a majority, or when the daemon started.
    last_quorum: Option<BootTime>,
    /// When the last outage ended.
    regained: Option<BootTime>,
}

impl QuorumClock {
    /// Records whether the node has quorum in `view`. Called in each round of the control loop.
    pub fn observe(&mut self, view: &NodeView) {
        let is_heard = |voter| {
            voter == view.me || view.pulse.peers.get(&voter).is_some_and(|peer| peer.is_fresh(view.now, &view.timing))
        };
        let has_quorum =
            view.record.as_ref().is_none_or(|record| majority_of_every(&record.assignment.voter_sets, is_heard));
        let last = *self.last_quorum.get_or_insert(view.now);
        if has_quorum {
            if view.now.since(last) > view.timing.lease {
                self.regained = Some(view.now);
            }
            self.last_quorum = Some(view.now);
        }
    }

    /// Returns how long ago the last outage ended: zero while it lasts, and `None` if there was none.
    pub fn regained_for(&self, now: BootTime, lease: Duration) -> Option<Duration> {
        if self.last_quorum.is_some_and(|last| now.since(last) > lease) {
            return Some(Duration::ZERO);
        }
        self.regained.map(|at| now.since(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(millis: u64) -> BootTime {
        BootTime::from_millis(millis)
    }

    #[test]
    fn a_role_that_was_given_up_has_one_time_of_writing_alone() {
        let rules = MinorityRules { policy: Minority::Active, budget: Budget::Commits(5) };
        let may =
            |run: &mut Run, resigned, writes| run.view(rules, Generation(resigned), (true, writes), at(10)).may_write;
        let mut run = Run::default();
        assert!(may(&mut run, 3, false));
        assert!(!run.view(MinorityRules::default(), Generation(3), (true, false), at(10)).may_write, "the default");
        assert!(!run.view(rules, Generation(3), (false, false), at(10)).may_write, "a guard of an earlier release");
        run.begin(Generation(3), 100, at(10));
        assert!(may(&mut run, 3, false), "it is being started");
        run.start();
        assert!(may(&mut run, 3, true));
        run.count(104, at(10));
        assert!(may(&mut run, 3, true));
        run.count(105, at(10));
        assert!(!may(&mut run, 3, true), "past its limit");
        assert!(!may(&mut run, 3, false) && !may(&mut run, 3, true), "it has ended");
        let mut after_restart = Run::noted(Generation(3));
        assert!(!may(&mut after_restart, 3, false) && may(&mut after_restart, 4, false));
    }

    #[test]
    fn the_guard_is_never_given_more_time_than_the_limit() {
        let mut run = Run::default();
        run.begin(Generation(3), 0, at(1000));
        assert_eq!(run.hold_until(Budget::Time(Duration::from_millis(300)), at(1000)), at(1300));
        assert_eq!(run.hold_until(Budget::Commits(1), at(1000)), at(1000) + HOLD);
        run.count(0, at(1));
        assert_eq!(run.hold_until(Budget::Commits(1), at(9000)), at(1) + UNCOUNTED_MAX, "uncounted transactions go on");
    }
}
