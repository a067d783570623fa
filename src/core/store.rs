//! The handle through which every part uses the replicated tables: write a command, read, wait for a change.
//!
//! Any member serves it. A write goes to the member that leads Raft, wherever that is, and is applied once, however often it had to be
//! sent. Whoever holds a [`Store`] knows neither Raft nor the other members: the node fills in how the leader is reached ([`LeaderLink`]).

mod alone;
mod confirmed;
mod waiters;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

pub use self::alone::Alone;
use self::confirmed::Confirmations;
use self::waiters::Waiters;
use crate::ha::record::Event;
use crate::ha::rules::{Mutation, Rules};
use crate::raft::{Applied, Consensus, Leadership, ProposeError, Records};
use crate::sys::clock::wall_now;
use crate::tables::{Command, Failure, Found, Proposal, Refusal, Reply, State, Step, Watch};
use crate::types::NodeId;

/// How long one try at one leader may take before another is looked for.
const TRY_LIMIT: Duration = Duration::from_secs(2);
/// Between two tries while there is no leader: an election takes a few hundred milliseconds.
const TRY_AGAIN: Duration = Duration::from_millis(20);
/// How long a majority may take to confirm that a read is of the present, and how soon it is asked again.
const READ_LIMIT: Duration = Duration::from_secs(2);
const READ_AGAIN: Duration = Duration::from_millis(50);

/// A write that was not confirmed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The record has changed meanwhile; nothing was written.
    #[error("nothing was changed: {}", conflict(*current))]
    Conflict {
        /// The log index of its last change, 0 where it does not exist.
        current: u64,
    },
    /// The tables refuse it; nothing was written.
    #[error(transparent)]
    Refused(Refusal),
    /// No leader took it in time; nothing was written.
    #[error("no leader could be reached, so nothing was changed: this node may stand in a minority")]
    NoLeader,
    /// It was sent and not answered: it may still be written.
    #[error("it was sent to a leader that did not answer: it may have been done or not")]
    Unknown,
}

/// No majority confirmed in time that a read is of the present; nothing was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no leader confirmed that this is the present state")]
pub struct Unconfirmed;

fn conflict(current: u64) -> String {
    match current {
        0 => "it does not exist".to_owned(),
        index => format!("it was changed meanwhile, at index {index}"),
    }
}

/// What became of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transacted {
    /// All of it was done.
    Done {
        /// The log index that did it.
        index: u64,
        /// What it read, and the keys that it wrote where that was asked for; none where the first answer was lost and this has been
        /// forgotten.
        found: Option<Vec<Found>>,
    },
    /// Nothing was done, as these steps failed, by number from 0.
    Failed(Vec<(u32, Failure)>),
}

/// What became of a proposal that was sent to a leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It was applied, or refused by the tables.
    Replied(Reply),
    /// Certainly nothing was written.
    NotDone,
    /// It may be written, now or later.
    Unknown,
}

/// The way to another member that leads Raft.
pub trait LeaderLink: Send + Sync + 'static {
    /// Has `leader` propose `proposal`, within `limit`.
    fn propose<'a>(&'a self, leader: NodeId, proposal: &'a Proposal, limit: Duration) -> BoxFuture<'a, Outcome>;
    /// Asks `leader` up to which log index the tables must have been applied for a read of the present; none without its answer.
    fn read_index(&self, leader: NodeId, limit: Duration) -> BoxFuture<'_, Option<u64>>;
    /// Asks `leader` what only it can answer, in the encoding of the part that asks; none without an answer.
    fn ask(&self, leader: NodeId, question: Vec<u8>, limit: Duration) -> BoxFuture<'_, Option<Vec<u8>>>;
}

/// The replicated tables as every part uses them. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    consensus: Consensus,
    leader: Box<dyn LeaderLink>,
    waiters: Waiters,
    confirmations: Confirmations,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("me", &self.inner.consensus.me()).finish_non_exhaustive()
    }
}

/// Draws an id for a request: what bears it is applied once, however often it is sent.
pub fn request_id() -> u128 {
    uuid::Uuid::new_v4().as_u128()
}

impl Store {
    /// Returns the handle, and what wakes those who wait for a change: it has to run for as long as the handle is used.
    pub fn new(consensus: Consensus, leader: impl LeaderLink) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let states = consensus.state();
        let (confirmations, asked) = Confirmations::new();
        let waiters = Waiters::default();
        let store = Self { inner: Arc::new(Inner { consensus, leader: Box::new(leader), waiters, confirmations }) };
        let woken = store.clone();
        (store, async move {
            let confirm = asked.answer(|| woken.read_index(Instant::now() + READ_LIMIT));
            tokio::join!(woken.inner.waiters.wake(states), confirm);
        })
    }

    /// Returns the tables as this node has applied them: possibly old, never going back.
    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.inner.consensus.state().borrow().state)
    }

    /// Returns every new state as it is applied. For the few that look at everything: who waits for one thing uses [`wait`](Self::wait).
    pub fn states(&self) -> watch::Receiver<Arc<Applied>> {
        self.inner.consensus.state()
    }

    /// Returns the same, with news only of what the cluster decides by: no key of a client wakes who uses this.
    pub fn records(&self) -> Records {
        self.inner.consensus.records()
    }

    /// Returns the tables with every write in them that was acknowledged before.
    ///
    /// # Errors
    /// No majority confirmed it: this node may stand in a minority.
    pub async fn read(&self) -> Result<Arc<State>, Unconfirmed> {
        self.read_within(READ_LIMIT).await
    }

    /// As [`read`](Self::read), looking for a leader for so long.
    ///
    /// # Errors
    /// As there.
    pub async fn read_within(&self, limit: Duration) -> Result<Arc<State>, Unconfirmed> {
        if Rules::in_force().broken(Mutation::ReadWithoutLeader) {
            return Ok(self.state());
        }
        let until = Instant::now() + limit;
        let index = loop {
            if let Ok(Some(index)) = timeout_at(until, self.inner.confirmations.ask()).await {
                break index;
            }
            if Instant::now() >= until {
                return Err(Unconfirmed);
            }
            // the leadership may be changing hands
            sleep(READ_AGAIN).await;
        };
        let applied = self.inner.consensus.wait_applied(index, READ_LIMIT).await.map_err(|_| Unconfirmed)?;
        Ok(Arc::clone(&applied.state))
    }

    async fn read_index(&self, until: Instant) -> Option<u64> {
        let consensus = &self.inner.consensus;
        let leader = consensus.leadership().borrow().leader?;
        let left = until.saturating_duration_since(Instant::now());
        if leader == consensus.me() {
            return consensus.read_index(left).await.ok();
        }
        self.inner.leader.read_index(leader, left).await
    }

    /// Returns this node's tables once what `watch` names has changed after log index `since`, or `limit` has passed.
    ///
    /// Waiting costs next to nothing: a change wakes those alone who wait for it, however many there are.
    pub async fn wait(&self, watch: &Watch, since: u64, limit: Duration) -> Arc<State> {
        let deadline = Instant::now() + limit;
        loop {
            let waiter = self.inner.waiters.enter(watch);
            // from here on, no change is missed
            let woken = waiter.woken();
            let state = self.state();
            if state.changed_since(watch, since) || timeout_at(deadline, woken).await.is_err() {
                return self.state();
            }
        }
    }

    /// Writes `command` through the leader within `limit`, and returns the reply to it. `event` enters the history with it.
    ///
    /// Sent again under the same id where a try was lost, so it is applied once at the most. Dropping the future leaves open whether it is done.
    ///
    /// # Errors
    /// As [`WriteError`] says: nothing was written, or it is not known.
    pub async fn write(&self, command: Command, event: Option<Event>, limit: Duration) -> Result<Reply, WriteError> {
        let mut proposal = Proposal::new(request_id(), now_ms(), command);
        proposal.events.extend(event);
        let deadline = Instant::now() + limit;
        let mut may_be_done = false;
        loop {
            let until = deadline.min(Instant::now() + TRY_LIMIT);
            match timeout_at(until, self.write_once(&proposal)).await {
                Ok(Outcome::Replied(Reply::Conflict { current })) => return Err(WriteError::Conflict { current }),
                Ok(Outcome::Replied(Reply::Refused { reason })) => return Err(WriteError::Refused(reason)),
                Ok(Outcome::Replied(reply)) => return Ok(reply),
                Ok(Outcome::NotDone) => {}
                Ok(Outcome::Unknown) | Err(_) => may_be_done = true,
            }
            if Instant::now() + TRY_AGAIN >= deadline {
                return Err(if may_be_done { WriteError::Unknown } else { WriteError::NoLeader });
            }
            sleep(TRY_AGAIN).await;
        }
    }

    /// Writes what `change` makes of the present state, by compare-and-set and with its event, and returns what `change` gave beside
    /// them; makes it anew from the newer state where somebody was quicker. `limit` is for all of it.
    ///
    /// # Errors
    /// What `change` returns, and as [`write`](Self::write).
    pub async fn write_over<T, E: From<WriteError>>(
        &self,
        change: impl Fn(&State) -> Result<(Command, Option<Event>, T), E>,
        limit: Duration,
    ) -> Result<T, E> {
        over(self.states(), |command, event, left| self.write(command, event, left), change, limit).await
    }

    /// Takes `steps` through the leader within `limit`: all of them or none. With `reads`, the answer tells what became of the keys.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub async fn transact(&self, steps: Vec<Step>, reads: bool, limit: Duration) -> Result<Transacted, WriteError> {
        transacted(self.write(Command::Transact { steps, reads }, None, limit).await?)
    }

    /// Takes `steps` only while this node leads Raft itself: what a leader decides by its own clocks is never handed to the next one.
    ///
    /// # Errors
    /// As [`write`](Self::write); nothing is tried again.
    pub async fn transact_as_leader(&self, steps: Vec<Step>, limit: Duration) -> Result<Transacted, WriteError> {
        let proposal = Proposal::new(request_id(), now_ms(), Command::Transact { steps, reads: false });
        match self.propose_here(&proposal, limit).await {
            Outcome::Replied(reply) => transacted(reply),
            Outcome::NotDone => Err(WriteError::NoLeader),
            Outcome::Unknown => Err(WriteError::Unknown),
        }
    }

    /// Returns this node's number.
    pub fn me(&self) -> NodeId {
        self.inner.consensus.me()
    }

    /// Returns what this node knows of who leads Raft. Wakes with each change.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.consensus.leadership()
    }

    /// Returns how old what this node has applied may be: the time since it last heard from the leader. None where it never has.
    pub fn leader_heard_ago(&self) -> Option<Duration> {
        if self.leadership().borrow().is_leader {
            return self.inner.consensus.confirmed_ago();
        }
        self.inner.consensus.leader_heard_ago()
    }

    /// Hands the leadership over to voter `to`, if this node has it, and returns when that one leads.
    ///
    /// # Errors
    /// As for [`Consensus::transfer_leader`].
    pub async fn transfer_leader(&self, to: NodeId, limit: Duration) -> Result<(), ProposeError> {
        self.inner.consensus.transfer_leader(to, limit).await
    }

    /// Asks whoever leads Raft what only it can answer, on another member; none without an answer.
    pub async fn ask_leader(&self, question: Vec<u8>, limit: Duration) -> Option<Vec<u8>> {
        let leader = self.leadership().borrow().leader.filter(|leader| *leader != self.me())?;
        self.inner.leader.ask(leader, question, limit).await
    }

    async fn write_once(&self, proposal: &Proposal) -> Outcome {
        let consensus = &self.inner.consensus;
        let leadership = consensus.leadership().borrow().clone();
        match leadership.leader {
            Some(leader) if leader == consensus.me() => self.propose_here(proposal, TRY_LIMIT).await,
            Some(leader) => self.inner.leader.propose(leader, proposal, TRY_LIMIT).await,
            None => Outcome::NotDone,
        }
    }

    async fn propose_here(&self, proposal: &Proposal, limit: Duration) -> Outcome {
        match self.inner.consensus.propose(proposal.clone(), limit).await {
            Ok(reply) => Outcome::Replied(reply),
            Err(ProposeError::Unknown(_)) => Outcome::Unknown,
            Err(ProposeError::NotLeader { .. } | ProposeError::NotDone(_)) => Outcome::NotDone,
        }
    }
}

fn now_ms() -> u64 {
    u64::try_from(wall_now().as_millis()).unwrap_or(u64::MAX)
}

fn transacted(reply: Reply) -> Result<Transacted, WriteError> {
    match reply {
        Reply::Done { index, found } => Ok(Transacted::Done { index, found }),
        Reply::Failed { failures } => Ok(Transacted::Failed(failures)),
        _ => Err(WriteError::Unknown),
    }
}

/// The rule of [`Store::write_over`]: `states` are what the node applies, `write` writes within the time that is left.
async fn over<T, E: From<WriteError>, W: Future<Output = Result<Reply, WriteError>>>(
    mut states: watch::Receiver<Arc<Applied>>,
    write: impl Fn(Command, Option<Event>, Duration) -> W,
    change: impl Fn(&State) -> Result<(Command, Option<Event>, T), E>,
    limit: Duration,
) -> Result<T, E> {
    let deadline = Instant::now() + limit;
    loop {
        let state = Arc::clone(&states.borrow().state);
        let (command, event, given) = change(&state)?;
        let error = match write(command, event, deadline - Instant::now()).await {
            Ok(_) => return Ok(given),
            Err(error) => error,
        };
        let WriteError::Conflict { current } = error else { return Err(error.into()) };
        // a node that stays behind has nothing newer to make it from
        let is_known = states.wait_for(|applied| applied.index >= current);
        if timeout_at(deadline, is_known).await.is_err() || Instant::now() >= deadline {
            return Err(error.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    const AMPLE: Duration = Duration::from_secs(60);
    const SHORT: Duration = Duration::from_millis(50);

    /// A state applied up to `index`, which it bears as its clock.
    fn applied(index: u64) -> Arc<Applied> {
        let mut state = State::new();
        state.clock_ms = index;
        Arc::new(Applied { state: Arc::new(state), index, term: 1 })
    }

    fn change(state: &State) -> Result<(Command, Option<Event>, u64), WriteError> {
        Ok((Command::RevokeToken { id: state.clock_ms.to_string() }, None, state.clock_ms))
    }

    const QUICKER: WriteError = WriteError::Conflict { current: 7 };

    #[tokio::test]
    async fn a_change_is_made_anew_from_the_state_in_which_somebody_was_quicker() {
        let (states, seen) = watch::channel(applied(5));
        let (tried, mut tries) = watch::channel(Vec::new());
        let write = async |command, _event, left| {
            assert!(left <= AMPLE);
            let Command::RevokeToken { id } = command else { panic!("{command:?}") };
            let is_first = tried.borrow().is_empty();
            tried.send_modify(|tried| tried.push(id));
            if is_first { Err(QUICKER) } else { Ok(Reply::Applied { index: 8 }) }
        };
        let others = async {
            tries.wait_for(|tried| !tried.is_empty()).await.unwrap();
            states.send_replace(applied(6));
            tokio::task::yield_now().await;
            assert_eq!(tried.borrow().len(), 1, "that is older than what it is to be made from");
            states.send_replace(applied(7));
        };
        let (given, ()) = tokio::join!(over(seen, write, change, AMPLE), others);
        assert_eq!(given, Ok(7), "what belongs to the change that was written");
        assert_eq!(*tried.borrow(), ["5", "7"]);
    }

    #[tokio::test]
    async fn the_limit_is_for_all_tries_together() {
        let stays_behind = watch::channel(applied(5));
        let tries = RefCell::new(Vec::new());
        let write = async |_command, _event, left: Duration| {
            tries.borrow_mut().push(left);
            tokio::time::sleep(SHORT / 5).await;
            Err::<Reply, _>(QUICKER)
        };
        let given = tokio::time::timeout(AMPLE, over(stays_behind.1, &write, change, SHORT)).await;
        assert_eq!(given.expect("it ends"), Err(QUICKER), "there is nothing newer");
        assert_eq!(tries.borrow().len(), 1);

        let follows = watch::channel(applied(7));
        let given = tokio::time::timeout(AMPLE, over(follows.1, &write, change, SHORT)).await;
        assert_eq!(given.expect("it ends"), Err(QUICKER), "others are always quicker");
        let left = tries.take().split_off(1);
        assert!(left.len() <= 5 && left.is_sorted_by(|before, after| before > after), "{left:?}");
    }

    #[tokio::test]
    async fn nothing_but_a_conflict_is_tried_again() {
        for error in [WriteError::NoLeader, WriteError::Unknown, WriteError::Refused(Refusal::OtherCluster)] {
            let (_states, seen) = watch::channel(applied(9));
            let tries = RefCell::new(0);
            let write = async |_command, _event, _left| {
                *tries.borrow_mut() += 1;
                Err(error.clone())
            };
            assert_eq!(over(seen, write, change, AMPLE).await, Err(error.clone()));
            assert_eq!(tries.take(), 1);
        }
        let (_states, seen) = watch::channel(applied(9));
        let refuses = |_: &State| Err::<(Command, Option<Event>, ()), _>(WriteError::Refused(Refusal::OtherCluster));
        let write = async |_command, _event, _left| panic!("there is nothing to write");
        assert_eq!(over(seen, write, refuses, AMPLE).await, Err(WriteError::Refused(Refusal::OtherCluster)));
    }
}
