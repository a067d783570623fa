//! The events in the simulator's queue.

use std::cmp::Ordering;

use hasup_ha::heartbeat::Heartbeat;
use hasup_ha::view::NodeView;

use crate::faults::Fault;
use crate::operation_state::OperationKind;
use crate::pair::{SiteAction, SiteMessage, SiteSelector};
use crate::postgres::ReplicationStream;
use crate::raft::Proposal;
use crate::rng::Time;

/// A simulator event. An event for a daemon, guard or PostgreSQL process carries that process's start counter in
/// `epoch`, and is ignored after the process restarts.
#[derive(Clone)]
pub enum Event {
    /// A heartbeat datagram arrives.
    Datagram { to: usize, from: usize, datagram: Box<Heartbeat> },
    /// A node's heartbeat timer fires.
    HeartbeatTimer { node: usize, epoch: u64 },
    /// The control loop observes the node's state.
    Observe { node: usize, epoch: u64, token: u64 },
    /// The control loop decides on the view that it observed.
    Decide { node: usize, epoch: u64, view: Box<NodeView> },
    /// The step that the control loop is executing advances.
    Step { node: usize, epoch: u64, token: u64 },
    /// A background job advances.
    Job { node: usize, epoch: u64, job: u64 },
    /// The guard's fence timer fires.
    GuardTimer { node: usize, epoch: u64 },
    /// The guard checks whether PostgreSQL may still accept minority writes.
    MinorityTimer { node: usize, epoch: u64 },
    /// A restarted guard is running.
    GuardRestarted { node: usize },
    /// `hasup root` checks its deadline, and starts or stops its services. Only the latest `token` is valid.
    RootTimer { node: usize, token: u64 },
    /// A restarted `hasup root` is running.
    RootRestarted { node: usize },
    /// A daemon sends its pending requests to `hasup root`.
    RootRequests { node: usize, epoch: u64 },
    /// A daemon starts.
    DaemonStart { node: usize },
    /// PostgreSQL has exited.
    PostgresDead { node: usize, epoch: u64 },
    /// PostgreSQL accepts connections.
    PostgresUp { node: usize, epoch: u64 },
    /// PostgreSQL has replayed all of its local WAL.
    Replayed { node: usize, epoch: u64 },
    /// A promotion completes.
    Promoted { node: usize, epoch: u64 },
    /// A client writes.
    Write { node: usize, epoch: u64 },
    /// The primary flushes its WAL to disk.
    Flush { node: usize, epoch: u64 },
    /// The checkpointer rereads `synchronous_standby_names`.
    CheckpointerReloadsSyncNames { node: usize, epoch: u64 },
    /// A WAL sender rereads `synchronous_standby_names`.
    SenderReloadsSyncNames { stream: usize },
    /// A standby tries to connect.
    Connect { node: usize, epoch: u64 },
    /// A WAL receiver has exited.
    ReceiverGone { node: usize, epoch: u64 },
    /// Streamed WAL reaches a standby's disk.
    Wal { stream: usize, upto: u64, tries: u32 },
    /// A standby's flush acknowledgement reaches the primary.
    Flushed { stream: usize, lsn: u64, tries: u32 },
    /// A WAL sender notices that its receiver is gone.
    SenderGone { stream: usize, tries: u32 },
    /// A WAL receiver notices that its sender is gone.
    ReceiverNotices { stream: usize, tries: u32 },
    /// The Raft group of a cluster epoch checks its leader and its lagging followers.
    Raft { life: usize },
    /// A Raft proposal is committed or rejected.
    Commit { proposal: Box<Proposal> },
    /// A node applies committed Raft entries of a cluster epoch.
    Apply { node: usize, life: usize, upto: usize },
    /// The Raft leader of a cluster epoch requests a read index.
    LeaderRead { life: usize },
    /// The Raft leader runs the assignment logic on the state that it read.
    LeaderAssign { node: usize, life: usize, term: u64, read: usize },
    /// A daemon asks a peer's API for its cluster epoch, and reports its own.
    EpochProbe { from: usize, to: usize },
    /// A node has durably recorded that the cluster was recovered without it.
    SupersessionPersisted { node: usize, epoch: u64 },
    /// An operator orders an operation on `node`. `target` selects among the nodes that it can concern.
    Order { node: usize, kind: OperationKind, target: usize, tries: u32 },
    /// A node's daemon, if it runs, takes its next step in each operation.
    OperationTimer { node: usize },
    /// A daemon sends its periodic report to the other site.
    SiteTimer { node: usize, epoch: u64 },
    /// A message from the other site arrives.
    SiteMessage { to: usize, message: Box<SiteMessage> },
    /// A fault or an operator's command starts at one of two sites.
    SiteAction { site: SiteSelector, action: Box<SiteAction> },
    /// A fault starts.
    Fault { fault: Fault },
    /// A fault ends.
    Heal { heal: Repair },
    /// The attacker replays an old heartbeat.
    Replay,
    /// The attacker sends a false acknowledgement that is authenticated with a node's keys.
    Forge,
}

/// A repair that ends one fault or all faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repair {
    /// A machine regains power, and its daemon starts.
    Power { node: usize },
    /// A frozen machine resumes.
    Thaw { node: usize },
    /// An operator clears a node's `nofailover` flag.
    Nofailover { node: usize },
    /// A node's clocks are correct again, except for their natural drift.
    Clocks { node: usize },
    /// One direction of a link works again.
    Link { from: usize, to: usize },
    /// A node's packets stop being lost or delayed.
    Flaky { node: usize },
    /// An operator ends a pause.
    Pause,
    /// An operator takes the next step in reuniting the machines that a recovery has split into several epochs.
    Epochs,
    /// All faults end.
    All,
}

impl Event {
    /// Returns the node that must be running for this event to happen. The event is deferred while that node is frozen.
    pub fn node(&self, streams: &[ReplicationStream]) -> Option<usize> {
        match self {
            Self::Datagram { to, .. } | Self::SiteMessage { to, .. } => Some(*to),
            Self::HeartbeatTimer { node, .. }
            | Self::Observe { node, .. }
            | Self::Decide { node, .. }
            | Self::Step { node, .. }
            | Self::Job { node, .. }
            | Self::GuardTimer { node, .. }
            | Self::MinorityTimer { node, .. }
            | Self::GuardRestarted { node }
            | Self::RootTimer { node, .. }
            | Self::RootRestarted { node }
            | Self::RootRequests { node, .. }
            | Self::DaemonStart { node }
            | Self::PostgresDead { node, .. }
            | Self::PostgresUp { node, .. }
            | Self::Replayed { node, .. }
            | Self::Promoted { node, .. }
            | Self::Write { node, .. }
            | Self::Flush { node, .. }
            | Self::CheckpointerReloadsSyncNames { node, .. }
            | Self::Connect { node, .. }
            | Self::ReceiverGone { node, .. }
            | Self::EpochProbe { to: node, .. }
            | Self::SupersessionPersisted { node, .. }
            | Self::Order { node, .. }
            | Self::OperationTimer { node }
            | Self::SiteTimer { node, .. }
            | Self::Apply { node, .. }
            | Self::LeaderAssign { node, .. } => Some(*node),
            Self::Wal { stream, .. } | Self::ReceiverNotices { stream, .. } => Some(streams[*stream].standby),
            Self::Flushed { stream, .. }
            | Self::SenderGone { stream, .. }
            | Self::SenderReloadsSyncNames { stream } => Some(streams[*stream].primary),
            Self::Raft { .. }
            | Self::Commit { .. }
            | Self::LeaderRead { .. }
            | Self::SiteAction { .. }
            | Self::Fault { .. }
            | Self::Heal { .. }
            | Self::Replay
            | Self::Forge => None,
        }
    }

    /// Returns the index of the cluster epoch of an event that belongs to a Raft group rather than to one node.
    pub fn cluster_epoch(&self) -> Option<usize> {
        match self {
            Self::Raft { life } | Self::LeaderRead { life } => Some(*life),
            Self::Commit { proposal } => Some(proposal.cluster_epoch),
            _ => None,
        }
    }

    /// Returns a number that identifies the event's variant in the run's fingerprint.
    pub fn kind(&self) -> u64 {
        match self {
            Self::Datagram { .. } => 1,
            Self::HeartbeatTimer { .. } => 2,
            Self::Observe { .. } => 3,
            Self::Decide { .. } => 4,
            Self::Step { .. } => 5,
            Self::Job { .. } => 6,
            Self::GuardTimer { .. } => 7,
            Self::GuardRestarted { .. } => 8,
            Self::DaemonStart { .. } => 9,
            Self::PostgresDead { .. } => 10,
            Self::PostgresUp { .. } => 11,
            Self::Replayed { .. } => 12,
            Self::Promoted { .. } => 13,
            Self::Write { .. } => 14,
            Self::Flush { .. } => 15,
            Self::CheckpointerReloadsSyncNames { .. } => 16,
            Self::Connect { .. } => 17,
            Self::ReceiverGone { .. } => 18,
            Self::Wal { .. } => 19,
            Self::Flushed { .. } => 20,
            Self::SenderGone { .. } => 21,
            Self::ReceiverNotices { .. } => 22,
            Self::Raft { .. } => 23,
            Self::Commit { .. } => 24,
            Self::Apply { .. } => 25,
            Self::LeaderRead { .. } => 26,
            Self::LeaderAssign { .. } => 27,
            Self::Fault { .. } => 28,
            Self::Heal { .. } => 29,
            Self::Replay => 30,
            Self::SenderReloadsSyncNames { .. } => 31,
            Self::Forge => 32,
            Self::EpochProbe { .. } => 33,
            Self::SupersessionPersisted { .. } => 34,
            Self::MinorityTimer { .. } => 35,
            Self::RootTimer { .. } => 36,
            Self::RootRestarted { .. } => 37,
            Self::RootRequests { .. } => 38,
            Self::Order { .. } => 39,
            Self::OperationTimer { .. } => 40,
            Self::SiteTimer { .. } => 41,
            Self::SiteMessage { .. } => 42,
            Self::SiteAction { .. } => 43,
        }
    }
}

/// An event in the queue with its virtual time. Events with equal times run in the order in which they were scheduled.
pub struct ScheduledEvent {
    /// The virtual time at which the event is due.
    pub at: Time,
    /// The sequence number that breaks ties between equal times.
    pub number: u64,
    /// The site at which the event was scheduled, and to which a fault or a repair therefore applies.
    pub site: usize,
    pub event: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    /// Orders the earliest event as the greatest, because `BinaryHeap` is a max-heap.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}
