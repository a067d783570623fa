//! What can go wrong, when, and on which node.

use hasup_core::ha::record::{Durability, MemberKind, Options};
use hasup_core::ha::trouble::Trouble;

use crate::rng::Time;

/// For a fault that nothing ends but a repair.
pub const NEVER: Time = Time::MAX / 4;

/// Whom a fault strikes, as of the moment it does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The node that the newest record names.
    Active,
    /// Raft's leader.
    Leader,
    /// The n-th of the others.
    Standby(usize),
    /// This one.
    Node(usize),
}

/// Which way a node is cut off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// Nothing it sends arrives.
    Out,
    /// Nothing arrives at it.
    In,
    /// Neither.
    Both,
}

/// One thing that goes wrong, or that an operator does at an awkward time.
#[derive(Debug, Clone)]
pub enum Fault {
    /// A machine loses power for a while.
    Power { target: Target, lasts: Time },
    /// All machines lose power.
    PowerAll { lasts: Time },
    /// The daemon is killed and started again.
    Daemon { target: Target, back: Time },
    /// The guard is killed: PostgreSQL dies with it.
    Guard { target: Target, back: Time },
    /// PostgreSQL dies.
    Postgres { target: Target },
    /// A guest stops and goes on later.
    Freeze { target: Target, lasts: Time, stops_clock: bool },
    /// The control loop stands still; the pulse thread does not.
    Stall { target: Target, lasts: Time },
    /// A node is cut off from all others.
    Isolate { target: Target, way: Way, lasts: Time },
    /// One link, one direction or both.
    Link { from: Target, to: Target, is_both: bool, lasts: Time },
    /// One direction of a link gets slow.
    Slow { from: Target, to: Target, extra: Time, lasts: Time },
    /// The target and this many others are cut off from the rest.
    Split { target: Target, with: Vec<usize>, lasts: Time },
    /// Datagrams get lost.
    Loss { per_mille: u64, lasts: Time },
    /// Another leader is elected.
    Leader { to: Target },
    /// Commits of the log get slow.
    SlowCommit { lasts: Time },
    /// A node applies late.
    SlowApply { target: Target, lasts: Time },
    /// A node's disk is slow for small files.
    SlowDisk { target: Target, lasts: Time },
    /// A node's disk finishes no write until this is over, and then all of them.
    DiskStands { target: Target, lasts: Time },
    /// A node's disk takes no write: `why` says whether it is full or read-only.
    DiskRefuses { target: Target, why: Trouble, lasts: Time },
    /// Packets from and to a node get lost, or late by up to `jitter`.
    Flaky { target: Target, per_mille: u64, jitter: Time, lasts: Time },
    /// A node's processor is slow: whatever happens there happens late by up to `late`.
    Busy { target: Target, late: Time, lasts: Time },
    /// An operator orders a switchover.
    Switchover { to: Option<Target> },
    /// An operator stops a node in order, and starts it later.
    Stop { target: Target, lasts: Time },
    /// A node joins.
    Join { node: usize },
    /// An operator takes a node out for good.
    Remove { target: Target },
    /// An operator has a node go on alone, saying that all others are off for good (L26).
    Recover { target: Target },
    /// A snapshot of a node's disk is taken.
    Snapshot { target: Target },
    /// The snapshot is booted without a network and recovered: as a clone, or as a rollback of the machine that it was taken from.
    RecoverSnapshot { is_rollback: bool, isolated_for: Time },
    /// No fault: declares that the first epoch stays healthy throughout this schedule, so that it must never stop (I13).
    ExpectHealthy,
    /// An operator has a node come back that the cluster has gone on without.
    Rejoin { target: Target },
    /// An operator has a standby copied anew that looks sound.
    Rebuild { target: Target },
    /// An attacker sends old datagrams again.
    Replay { count: u64 },
    /// Somebody who has the keys acknowledges what is not so.
    Forge { count: u64 },
    /// The boot-time clock of a node runs so many millionths faster than by itself; slower where negative.
    Drift { target: Target, ppm: i64 },
    /// The wall clock of a node is set so many milliseconds ahead; behind where negative.
    Clock { target: Target, ahead_ms: i64 },
    /// An operator plans a switchover for a moment to come.
    Plan { to: Option<Target>, after: Time },
    /// An operator pauses the cluster, for so long.
    Pause { lasts: Time },
    /// An operator marks a node never to be made active, and thinks better of it later.
    KeptBack { target: Target, lasts: Time },
    /// A node is not fit to become active for a while.
    Unfit { target: Target, lasts: Time },
    /// A client beside the node writes so many rows, as fast as it can.
    Insert { target: Target, rows: u64 },
    /// An operator changes what commits wait for.
    Durability { durability: Durability },
    /// An operator changes the length of the lease, for good or until he thinks better of it.
    Multiplier { thousandths: u32 },
}

/// What an armed fault waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// A node has barred and not yet reported: the node itself is struck.
    Barred,
    /// A record of a later generation was committed: its node is struck.
    Assigned,
    /// A node began to fetch log from another standby.
    Fetches,
    /// A record was opened.
    Opened,
    /// A change of voters began.
    VotersChange,
    /// A change of commit sets began.
    SetsChange,
}

/// A fault that waits for its moment.
#[derive(Debug, Clone)]
pub struct Armed {
    /// For what.
    pub trigger: Trigger,
    /// How long after it.
    pub delay: (Time, Time),
    /// What then.
    pub fault: Fault,
    /// Not before this.
    pub from: Time,
    /// How often still.
    pub times: u32,
}

/// A whole run's plan.
#[derive(Debug, Clone)]
pub struct Schedule {
    /// What each machine is, the first `members` of which begin as the cluster.
    pub kinds: Vec<MemberKind>,
    /// How many are members from the start.
    pub members: usize,
    /// What the cluster begins with.
    pub options: Options,
    /// Who is never made active by itself.
    pub nofailover: Option<usize>,
    /// What goes wrong, and when.
    pub faults: Vec<(Time, Fault)>,
    /// What goes wrong at its moment.
    pub armed: Vec<Armed>,
    /// When all is repaired.
    pub heal_at: Time,
    /// When the run ends.
    pub end: Time,
}
