//! Tracks whether this node is in contact with a Raft leader that has a quorum, and since when it has not been.
//!
//! Raft's own view is a memory: a follower keeps naming a dead leader, and a partitioned leader keeps naming itself. A
//! leader's messages are no proof either. It may be in a minority together with this node, or be unreachable from here,
//! and this node may be unable to apply what it receives. So contact needs a *confirmation*: a quorum's acknowledgement
//! on the leader, and a linearizable read on any other node. Neither counts while the quorum commits nothing.
//!
//! ```text
//! confirmation ──► the leader is known ──► unknown: requests are held ──► lost: requests fail
//!                            contact_timeout                  hold_timeout
//! ```

use std::time::Duration;

use hasup_base::sys::coalesced_sleep::sleep_about;
use hasup_base::types::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::raft::{Consensus, RaftTiming};

/// The age of the last confirmation at which a follower reads on its own, because no client has.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The time by which a probe may be early, so that it shares a wakeup with other timers.
const PROBE_LEAD: Duration = Duration::from_millis(128);
/// Delay between attempts while a confirmation is overdue.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The time after a confirmation for which the leader's messages count as contact. The next probe ends within it.
const CONFIRMATION_VALIDITY: Duration = Duration::from_secs(2);
/// The part of the hold timeout that does not depend on Raft's timers: a probe interval, and slack for slow disks.
const HOLD_TIMEOUT_BASE: Duration = Duration::from_secs(5);

/// Returns the time without contact after which a leader is no longer reported: 2.6 s by default.
pub fn contact_timeout(timing: RaftTiming) -> Duration {
    CONFIRMATION_VALIDITY + timing.election_max
}

/// Returns the time after the last confirmation for which requests wait for a leader: 6.5 s by default. It outlasts an
/// election, which begins within twice the maximum election timeout.
pub fn hold_timeout(timing: RaftTiming) -> Duration {
    HOLD_TIMEOUT_BASE + timing.election_max * 5 / 2
}

/// An observation of this node's contact with the Raft leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderContact {
    /// The leader, if it was recently confirmed to have a quorum and Raft runs on this node.
    pub leader: Option<NodeId>,
    /// The time since the last contact with such a leader or, on the leader, with a quorum. It is the staleness of this
    /// node's tables. `None` if there has been no contact since the node started.
    pub age: Option<Duration>,
}

impl LeaderContact {
    /// Returns whether this node's tables are known to be less stale than `bound`.
    pub fn is_within(self, bound: Duration) -> bool {
        self.age.is_some_and(|age| age < bound)
    }
}

#[derive(Default)]
struct ContactState {
    confirmed_at: Option<Instant>,
    is_lost: bool,
}

/// The owner of the confirmations.
pub(crate) struct ContactTracker {
    consensus: Consensus,
    started_at: Instant,
    /// Notifies only when `is_lost` changes, as every blocking query subscribes.
    state: watch::Sender<ContactState>,
}

impl ContactTracker {
    pub(crate) fn new(consensus: Consensus) -> Self {
        Self { consensus, started_at: Instant::now(), state: watch::Sender::default() }
    }

    /// Records that this node had everything that a quorum had committed at `at`.
    pub(crate) fn confirm(&self, at: Instant) {
        if self.consensus.commit_stall().is_some() {
            return;
        }
        let is_recent = at.elapsed() < hold_timeout(self.consensus.timing());
        self.state.send_if_modified(|state| {
            state.confirmed_at = state.confirmed_at.max(Some(at));
            is_recent && std::mem::take(&mut state.is_lost)
        });
    }

    /// Returns the leader that Raft names if Raft runs, and whether this node is the only voter.
    fn raft_view(&self) -> (Option<NodeId>, bool) {
        let (is_superseded, status) = (self.consensus.is_superseded(), self.consensus.leadership());
        let status = status.borrow();
        let is_only_voter = status.voters.iter().flatten().all(|voter| *voter == self.consensus.me());
        (status.leader.filter(|_| status.failed.is_none() && !is_superseded), is_only_voter)
    }

    fn confirmation_age(&self) -> Option<Duration> {
        self.state.borrow().confirmed_at.map(|at| at.elapsed())
    }

    /// Returns the current contact. On the leader, it first records the latest acknowledgement of a quorum.
    pub(crate) fn observe(&self) -> LeaderContact {
        let (leader, is_only_voter) = self.raft_view();
        if leader == Some(self.consensus.me()) {
            let age = if is_only_voter { Some(Duration::ZERO) } else { self.consensus.time_since_quorum_ack() };
            if let Some(at) = age.and_then(|age| Instant::now().checked_sub(age)) {
                self.confirm(at);
            }
        }
        let age = self.confirmation_age().map(|confirmed| match self.consensus.time_since_leader_message() {
            Some(message) if confirmed < CONFIRMATION_VALIDITY => message.min(confirmed),
            _ => confirmed,
        });
        let is_recent = age.is_some_and(|age| age < contact_timeout(self.consensus.timing()));
        LeaderContact { leader: leader.filter(|_| is_recent), age }
    }

    pub(crate) fn is_lost(&self) -> bool {
        if !self.state.borrow().is_lost {
            return false;
        }
        // This node may just have been elected.
        self.observe();
        self.state.borrow().is_lost
    }

    pub(crate) async fn wait_until_lost(&self) {
        if !self.is_lost() {
            // This cannot fail, as `self` owns the sender.
            let _ = self.state.subscribe().wait_for(|state| state.is_lost).await;
        }
    }

    /// Keeps the confirmation current, and declares the leader lost when it is too old. `probe` attempts one
    /// linearizable read.
    pub(crate) async fn run<F: Future<Output = ()>>(&self, probe: impl Fn() -> F) {
        tokio::join!(self.renew_confirmation(probe), self.detect_loss());
    }

    /// Returns the probe interval. It is longer only for the local store of a client agent, which rarely wakes up.
    fn interval(&self) -> Duration {
        PROBE_INTERVAL.max(self.consensus.timing().heartbeat)
    }

    /// Returns the time until the next probe, or `None` if it is due.
    fn time_until_probe(&self) -> Option<Duration> {
        let due_in = self.interval().saturating_sub(self.confirmation_age()?);
        (due_in > PROBE_LEAD).then_some(due_in)
    }

    async fn renew_confirmation<F: Future<Output = ()>>(&self, probe: impl Fn() -> F) {
        loop {
            self.observe();
            if let Some(due_in) = self.time_until_probe() {
                sleep_about(due_in).await;
                continue;
            }
            // A silent leader is not probed, or a removed node would connect to it forever.
            let hears_leader = self.consensus.time_since_leader_message().is_some_and(|age| age < PROBE_INTERVAL);
            if hears_leader && self.raft_view().0.is_some() {
                probe().await;
            }
            self.observe();
            if self.time_until_probe().is_none() {
                sleep(PROBE_RETRY_DELAY).await;
            }
        }
    }

    async fn detect_loss(&self) {
        loop {
            self.observe();
            let mut left = hold_timeout(self.consensus.timing());
            self.state.send_if_modified(|state| {
                left = left.saturating_sub(state.confirmed_at.unwrap_or(self.started_at).elapsed());
                left.is_zero() && !std::mem::replace(&mut state.is_lost, true)
            });
            // A new `raft_multiplier` may shorten the timeout during a long sleep.
            sleep(if left.is_zero() { self.interval() } else { left.min(self.interval() * 5) }).await;
        }
    }
}
