//! The age of a node's data, for reads with a limit on their lag.
//!
//! The active node's heartbeats carry a *mark*: its end of WAL, and how long ago it observed that. A standby is as fresh
//! as the newest mark that it has replayed. Nodes exchange only ages, and count each from an instant of their own clock
//! that precedes the heartbeat. Data can therefore look older than it is, but never newer, and a node that hears nothing
//! goes stale.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use hasup_base::types::{BootTime, NodeId, WalPosition};
use serde::{Deserialize, Serialize};

/// The number of marks that a lagging standby keeps. Beyond it, every second one is dropped, which costs only precision.
const PENDING_MARKS_MAX: usize = 1024;
/// The time for which a standby gets no new connections after it has exceeded the limit. Otherwise a standby whose lag is
/// near the limit would have its clients disconnected again and again.
const READMISSION_DELAY: Duration = Duration::from_secs(5);
/// The time that the standbys get to catch up after a lack of marks, as in a long failover. All readers reconnect then,
/// and would otherwise stay on the active node, which is fresh first.
const CATCH_UP_TIME: Duration = Duration::from_secs(2);

/// How current a node's data is, on the local clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Freshness {
    /// Readers on that node see every commit that was acknowledged before this instant.
    pub as_of: BootTime,
    /// The end of those commits in the WAL, if the node was the primary at that instant.
    pub mark: Option<WalPosition>,
}

/// A node's [`Freshness`] as its heartbeats carry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreshnessReport {
    /// The time from [`Freshness::as_of`] until the heartbeat was sent.
    pub age: Duration,
    pub mark: Option<WalPosition>,
}

impl Freshness {
    /// Returns the report for a heartbeat that is sent at `now`.
    pub fn report(self, now: BootTime) -> FreshnessReport {
        FreshnessReport { age: now.since(self.as_of), mark: self.mark }
    }

    /// Converts the report of a heartbeat that was sent after `proved_at`. Returns `None` if the data is older than the
    /// local clock, which starts with the machine.
    pub fn from_report(report: FreshnessReport, proved_at: BootTime) -> Option<Self> {
        let as_of = proved_at.before(report.age);
        (proved_at.since(as_of) == report.age).then_some(Self { as_of, mark: report.mark })
    }
}

/// Derives the freshness of this node's PostgreSQL from its observations and the marks of other nodes.
#[derive(Debug, Default)]
pub struct FreshnessTracker {
    /// The marks that are not replayed yet, oldest first.
    pending: VecDeque<(BootTime, WalPosition)>,
    own: Option<Freshness>,
}

impl FreshnessTracker {
    /// Returns this node's freshness, or `None` if it is unknown.
    pub fn current(&self) -> Option<Freshness> {
        self.own
    }

    /// Records that PostgreSQL has stopped or restarted. A standby may open again before the point that it had replayed.
    pub fn record_restart(&mut self) {
        self.own = None;
    }

    /// Records the flushed `end` of WAL of a primary, from an observation that started at `started_at`. The node must have
    /// held the lease after that, so that no other node can have acknowledged later commits.
    pub fn record_primary(&mut self, started_at: BootTime, end: WalPosition) {
        self.pending.clear();
        self.own = Some(Freshness { as_of: started_at, mark: Some(end) });
    }

    /// Records the freshness of another node. Only one with a mark has any effect.
    pub fn record_peer(&mut self, peer: Freshness) {
        let newest = self.pending.back().map(|(as_of, _)| *as_of).or(self.own.map(|own| own.as_of));
        let Some(mark) = peer.mark.filter(|_| newest < Some(peer.as_of)) else { return };

        if self.pending.len() == PENDING_MARKS_MAX {
            self.pending = self.pending.iter().copied().step_by(2).collect();
        }
        self.pending.push_back((peer.as_of, mark));
    }

    /// Records the position up to which a standby has replayed.
    pub fn record_replay(&mut self, replayed: WalPosition) {
        // A standby on another timeline may have a higher LSN without the mark's commits.
        let is_replayed = |mark: &WalPosition| mark.timeline == replayed.timeline && mark.lsn <= replayed.lsn;
        if let Some(newest) = self.pending.iter().rposition(|(_, mark)| is_replayed(mark)) {
            self.own = Some(Freshness { as_of: self.pending[newest].0, mark: None });
            self.pending.drain(..=newest);
        }
    }
}

/// The servers that get no new connections through a port with a limit on the lag.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadExclusions {
    pub standbys: BTreeSet<NodeId>,
    /// Whether readers wait for a standby instead of using the active node.
    pub spares_active: bool,
}

/// Decides which servers get new connections through a port with a limit on the lag.
#[derive(Debug, Default)]
pub struct ReadAdmission {
    /// The last time at which each standby exceeded the limit although it could have kept it.
    exceeded_at: BTreeMap<NodeId, BootTime>,
    /// The time since which there has always been a mark within the limit.
    has_marks_since: Option<BootTime>,
}

impl ReadAdmission {
    /// Returns the exclusions at `now`. `standbys` are those that could serve reads without the limit `max_lag`.
    pub fn decide(
        &mut self,
        standbys: impl IntoIterator<Item = NodeId>,
        freshness: &BTreeMap<NodeId, Freshness>,
        max_lag: Duration,
        now: BootTime,
    ) -> ReadExclusions {
        let is_recent = |known: &Freshness| now.since(known.as_of) < max_lag;
        let has_marks = freshness.values().any(|known| known.mark.is_some() && is_recent(known));
        self.has_marks_since = has_marks.then(|| self.has_marks_since.unwrap_or(now));
        let is_catching_up = self.has_marks_since.is_some_and(|since| now.since(since) < CATCH_UP_TIME);

        self.exceeded_at.retain(|_, at| now.since(*at) < READMISSION_DELAY);
        let mut excluded = BTreeSet::new();
        for standby in standbys {
            let known = freshness.get(&standby);
            if has_marks && !is_catching_up && known.is_some_and(|known| !is_recent(known)) {
                self.exceeded_at.insert(standby, now);
            }
            if !known.is_some_and(is_recent) || self.exceeded_at.contains_key(&standby) {
                excluded.insert(standby);
            }
        }
        ReadExclusions { standbys: excluded, spares_active: is_catching_up }
    }
}

#[cfg(test)]
mod tests {
    use hasup_base::types::{Lsn, Timeline};

    use super::*;

    const fn at(millis: u64) -> BootTime {
        BootTime::from_millis(millis)
    }

    const fn position(timeline: u32, lsn: u64) -> WalPosition {
        WalPosition { timeline: Timeline(timeline), lsn: Lsn(lsn) }
    }

    fn mark(millis: u64, timeline: u32, lsn: u64) -> Freshness {
        Freshness { as_of: at(millis), mark: Some(position(timeline, lsn)) }
    }

    fn as_of(tracker: &FreshnessTracker) -> Option<BootTime> {
        tracker.current().map(|own| own.as_of)
    }

    #[test]
    fn standby_is_as_fresh_as_the_newest_mark_that_it_has_replayed() {
        let mut tracker = FreshnessTracker::default();
        for (millis, lsn) in [(1000, 10), (2000, 20), (3000, 20), (4000, 30)] {
            tracker.record_peer(mark(millis, 1, lsn));
        }

        for (lsn, expected) in [(9, None), (10, Some(1000)), (29, Some(3000)), (99, Some(4000))] {
            tracker.record_replay(position(1, lsn));
            assert_eq!(as_of(&tracker), expected.map(at), "{lsn}");
        }
        assert_eq!(tracker.current().unwrap().mark, None, "only a primary issues marks");
    }

    #[test]
    fn diverged_or_restarted_standby_is_not_fresh() {
        let mut tracker = FreshnessTracker::default();
        tracker.record_peer(mark(1000, 1, 10));
        tracker.record_peer(mark(2000, 2, 20));
        tracker.record_peer(Freshness { as_of: at(3000), mark: None });

        tracker.record_replay(position(1, 99));
        assert_eq!(as_of(&tracker), Some(at(1000)));

        tracker.record_restart();
        tracker.record_replay(position(2, 19));
        assert_eq!(as_of(&tracker), None);

        tracker.record_replay(position(2, 20));
        assert_eq!(as_of(&tracker), Some(at(2000)));
    }

    #[test]
    fn long_backlog_takes_bounded_memory_and_never_looks_fresher() {
        let mut tracker = FreshnessTracker::default();
        for step in 1..=100_000 {
            tracker.record_peer(mark(step, 1, step));
        }
        assert!(tracker.pending.len() <= PENDING_MARKS_MAX);

        for lsn in (1..100_000).step_by(997) {
            tracker.record_replay(position(1, lsn));
            assert!(as_of(&tracker).unwrap() <= at(lsn));
        }
        tracker.record_replay(position(1, 100_000));
        assert_eq!(as_of(&tracker), Some(at(100_000)));
    }

    #[test]
    fn report_moves_an_age_between_clocks() {
        let report = mark(500_000, 1, 10).report(at(560_000));

        assert_eq!(Freshness::from_report(report, at(61_000)), Some(mark(1000, 1, 10)));
        assert_eq!(Freshness::from_report(report, at(20_000)), None, "the data is older than this machine's uptime");
    }

    /// Plays `steps` under a limit of 2 s. Each has the time and the instants of the active node and of its standby.
    /// Returns for each whether the standby is excluded, and whether the active node is spared.
    fn play_admission<const N: usize>(steps: [(u64, u64, Option<u64>); N]) -> [(bool, bool); N] {
        let mut admission = ReadAdmission::default();
        steps.map(|(now, active, standby)| {
            let mut freshness = BTreeMap::from([(NodeId(1), mark(active, 1, 10))]);
            freshness.extend(standby.map(|as_of| (NodeId(2), Freshness { as_of: at(as_of), mark: None })));
            let exclusions = admission.decide([NodeId(2)], &freshness, Duration::from_secs(2), at(now));
            (!exclusions.standbys.is_empty(), exclusions.spares_active)
        })
    }

    #[test]
    fn standby_that_has_exceeded_the_limit_returns_after_a_delay() {
        let steps = [
            (0, 0, None),
            (2999, 2999, Some(1000)),
            (3000, 3000, Some(1000)),
            (7999, 7999, Some(7900)),
            (8000, 8000, Some(7900)),
        ];

        assert_eq!(play_admission(steps), [(true, true), (false, false), (true, false), (true, false), (false, false)]);
    }

    #[test]
    fn readers_return_to_the_standbys_after_a_failover_that_outlasts_the_limit() {
        let steps = [(0, 0, Some(0)), (5000, 2000, Some(2000)), (6000, 6000, Some(2000)), (6500, 6500, Some(6000))];

        assert_eq!(play_admission(steps), [(false, true), (true, false), (true, true), (false, true)]);
    }
}
