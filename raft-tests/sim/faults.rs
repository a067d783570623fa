//! The simulator's faults, their targets, and the schedule that lists them.

use hasup_ha::condition::NodeCondition;
use hasup_ha::record::{ClusterOptions, Durability, MemberKind};

use crate::rng::Time;

/// The duration of a fault that lasts until an explicit repair.
pub const NEVER: Time = Time::MAX / 4;

/// The node that a fault affects, resolved at the time of injection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeSelector {
    /// The node that the latest assignment names.
    Active,
    /// The Raft leader.
    Leader,
    /// The n-th of the non-active nodes.
    Standby(usize),
    /// The node with this index.
    Node(usize),
}

/// The direction in which a node's packets are dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartitionDirection {
    /// Outgoing packets are dropped.
    Out,
    /// Incoming packets are dropped.
    In,
    /// Packets are dropped in both directions.
    Both,
}

/// A failure that the simulator injects, or an operator's action at an awkward time.
#[derive(Debug, Clone)]
pub enum Fault {
    /// A machine loses power for a while.
    Power { target: NodeSelector, lasts: Time },
    /// All machines lose power.
    PowerAll { lasts: Time },
    /// The daemon is killed and started again.
    Daemon { target: NodeSelector, back: Time },
    /// The guard is killed, and PostgreSQL dies with it. Without a database, this hits `hasup root` and its services.
    Guard { target: NodeSelector, back: Time },
    /// PostgreSQL dies.
    Postgres { target: NodeSelector },
    /// A machine freezes and later resumes, like a paused virtual machine.
    Freeze { target: NodeSelector, lasts: Time, stops_clock: bool },
    /// The control loop stalls, while the heartbeat thread keeps running.
    Stall { target: NodeSelector, lasts: Time },
    /// A node is partitioned from all others.
    Isolate { target: NodeSelector, way: PartitionDirection, lasts: Time },
    /// One link fails, in one direction or both.
    Link { from: NodeSelector, to: NodeSelector, is_both: bool, lasts: Time },
    /// One direction of a link gets slow.
    Slow { from: NodeSelector, to: NodeSelector, extra: Time, lasts: Time },
    /// The target and the nodes in `with` are partitioned from the rest.
    Split { target: NodeSelector, with: Vec<usize>, lasts: Time },
    /// All links lose heartbeat datagrams.
    Loss { per_mille: u64, lasts: Time },
    /// Another Raft leader is elected.
    Leader { to: NodeSelector },
    /// Raft commits become slow.
    SlowCommit { lasts: Time },
    /// A node applies Raft entries late.
    SlowApply { target: NodeSelector, lasts: Time },
    /// A node's disk is slow for small files.
    SlowDisk { target: NodeSelector, lasts: Time },
    /// A node's disk stalls: no write completes until the fault ends, and then all do.
    DiskStall { target: NodeSelector, lasts: Time },
    /// A node's disk refuses writes; `why` specifies whether it is full or read-only.
    DiskRefuses { target: NodeSelector, why: NodeCondition, lasts: Time },
    /// Packets from and to a node are lost, or delayed by up to `jitter`.
    Flaky { target: NodeSelector, per_mille: u64, jitter: Time, lasts: Time },
    /// A node's CPU is overloaded: all of its events are delayed by up to `late`.
    Busy { target: NodeSelector, late: Time, lasts: Time },
    /// An operator requests a switchover.
    Switchover { to: Option<NodeSelector> },
    /// An operator shuts a node down cleanly, and starts it later.
    Stop { target: NodeSelector, lasts: Time },
    /// A node joins.
    Join { node: usize },
    /// An operator removes a node from the cluster.
    Remove { target: NodeSelector },
    /// An operator runs `hasup recover` on a node, asserting that all others are permanently off (L26).
    Recover { target: NodeSelector },
    /// A snapshot of a node's disk is taken.
    Snapshot { target: NodeSelector },
    /// The snapshot is booted without a network and recovered: as a clone, or as a rollback of the machine that it was
    /// taken from.
    RecoverSnapshot { is_rollback: bool, isolated_for: Time },
    /// No fault: declares that the first epoch stays healthy throughout this schedule, so that it must never stop
    /// (I13).
    ExpectHealthy,
    /// An operator runs `hasup rejoin` on a node that a recovery has excluded.
    Rejoin { target: NodeSelector },
    /// An operator rebuilds a standby that looks healthy.
    Rebuild { target: NodeSelector },
    /// The attacker replays old heartbeats.
    Replay { count: u64 },
    /// The attacker sends false acknowledgements that are authenticated with a node's keys.
    Forge { count: u64 },
    /// A node's boot-time clock runs `ppm` parts per million faster than normal, or slower if negative.
    Drift { target: NodeSelector, ppm: i64 },
    /// A node's wall clock is set `ahead_ms` milliseconds ahead, or behind if negative.
    Clock { target: NodeSelector, ahead_ms: i64 },
    /// An operator plans a switchover for a future time.
    Plan { to: Option<NodeSelector>, after: Time },
    /// An operator pauses the cluster for the duration `lasts`.
    Pause { lasts: Time },
    /// An operator sets a node's `nofailover` flag, and clears it later.
    Nofailover { target: NodeSelector, lasts: Time },
    /// A node is ineligible for the active role for a while.
    Ineligible { target: NodeSelector, lasts: Time },
    /// A node reports an obstacle for a while. Its simulated processes are not affected.
    Obstacle { target: NodeSelector, condition: NodeCondition, lasts: Time },
    /// A local client inserts `rows` rows as fast as it can.
    Insert { target: NodeSelector, rows: u64 },
    /// An operator changes the `durability` option.
    Durability { durability: Durability },
    /// An operator changes the lease duration through `check_ttl_multiplier`.
    Multiplier { thousandths: u32 },
}

/// The protocol event that sets off a triggered fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultTrigger {
    /// A node has revoked a generation but not yet reported it. The fault hits that node.
    Revoked,
    /// An assignment with a later generation was committed. The fault hits the assigned node.
    Assigned,
    /// A node started to fetch WAL from another standby.
    Fetches,
    /// An assignment became established.
    Established,
    /// A change of the voters started.
    VotersChange,
    /// A change of the synchronous standby sets started.
    SetsChange,
    /// A major upgrade began to stop the primary.
    ConversionStarts,
    /// A node reported that it is ready for the commit of a major upgrade.
    NodeConverted,
    /// A major upgrade or its roll-back was committed.
    VersionSwitched,
}

/// A fault that is injected when a protocol event occurs, rather than at a fixed time.
#[derive(Debug, Clone)]
pub struct TriggeredFault {
    pub trigger: FaultTrigger,
    /// The range of the random delay between the trigger and the fault.
    pub delay: (Time, Time),
    pub fault: Fault,
    /// The earliest virtual time at which the trigger counts.
    pub from: Time,
    /// The number of times that the fault can still fire.
    pub times: u32,
}

/// The plan of one simulator run: the cluster's machines and options, and the faults to inject.
#[derive(Debug, Clone)]
pub struct Schedule {
    /// The member kind of each machine. The first `members` of them form the initial cluster.
    pub kinds: Vec<MemberKind>,
    /// The number of initial members.
    pub members: usize,
    /// Whether the cluster runs PostgreSQL. Without it, the nodes run only services (L31).
    pub has_database: bool,
    /// Whether all members vote even if their number is even (L32).
    pub allows_even_voters: bool,
    /// The priorities of the first initial members. All others have 100.
    pub priorities: Vec<u32>,
    /// The initial cluster options.
    pub options: ClusterOptions,
    /// The node that starts with the `nofailover` flag, if any.
    pub nofailover: Option<usize>,
    /// The zone of each machine, by the id that it has or will get.
    pub zones: hasup_ha::zones::Zones,
    /// The faults that are injected at fixed virtual times.
    pub faults: Vec<(Time, Fault)>,
    /// The faults that protocol events trigger.
    pub armed: Vec<TriggeredFault>,
    /// The virtual time at which all faults are repaired.
    pub heal_at: Time,
    /// The virtual time at which the run ends.
    pub end: Time,
}
