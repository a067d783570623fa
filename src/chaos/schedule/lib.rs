//! The schedule of a chaos run: which fault is applied to which host, and when.
//!
//! This crate contains the [`Schedule`] type, its parser, the table of fault [`kinds`] and the generator of [`random`]
//! schedules. Applying faults and checking a run are deliberately absent: the chaos harness does both.
//!
//! A schedule has one statement per line, and `#` starts a comment. Times count from the moment that the cluster is
//! healthy and the writers are running.
//!
//! ```text
//! at 5s   crash active          # disconnect the host, then SIGKILL all its processes
//! at 12s  boot                  # boot the host that was crashed last
//! at 20s  cut n2
//! at 25s  heal n2               # `heal` without a host heals every host
//! at 30s  oneway in active      # drop packets to the host; `out` drops packets from it
//! at 32s  loss 20% n3
//! at 40s  pause active
//! at 45s  resume
//! at 50s  kill daemon active    # or postgres, guard
//! at 60s  switchover
//! at 62s  restart active        # restart only the daemon, cleanly; PostgreSQL keeps running
//! at 63s  stop active           # clean shutdown with a handover; `boot` starts the host again
//! at 64s  cancel active         # a client cancels commits while they wait for a standby
//! at 64s  upgrade n1            # install a copy of hasup, or the `--upgrade-to` binary, and restart the daemon
//! at 65s  expire n2             # expire the node's certificate
//! at 65s  part n1 active        # drop packets between the two; `heal n1` ends it
//! at 65s  split n1 n2           # these two reach only each other; clients reach all hosts
//! at 65s  ring                  # each host reaches only its two neighbors; needs four hosts
//! at 65s  clients active        # clients cannot reach the host, but members can
//! at 65s  mark n3               # set `nofailover` by command; `unmark` clears it
//! at 65s  insert 10000 active   # a client next to the host inserts this many rows in batches, at full speed
//! at 65s  delay 100ms+-50ms n2  # delay packets in both directions
//! at 65s  reorder 20ms n3       # reorder packets
//! at 65s  duplicate 5% n3       # duplicate packets
//! at 65s  rate 1MB/s n3         # limit the bandwidth; `heal` ends all of these
//! at 66s  remove standby        # remove the node by command, stop its daemon and empty its directories
//! at 68s  join last             # join as a new node, with a new token
//! at 69s  disk full active      # or stuck, readonly, slow; `heal` ends these and the following faults
//! at 69s  starve 5% n1          # limit the host to this share of one CPU
//! at 69s  squeeze 130MB n2      # limit the host's memory
//! at 69s  connections 200 n3    # this many clients hold or attempt a connection
//! at 69s  clock +1h n1          # offset the wall clock of the host's processes; `-` sets it back
//! at 69s  drift -2000ppm n2     # make the host's boot-time clock run slow
//! end 70s
//!
//! silent 6s 7s                  # no write may be acknowledged in this interval
//! writes 7s 9s                  # some write must be acknowledged
//! steady 7s 9s                  # exactly one node acknowledges writes, and no transaction may fail
//! option durability=one_node    # an option that the cluster starts with
//! form n1 n2                    # the cluster's initial hosts; all hosts by default
//! addresses ipv6                # how hosts address each other: ipv4 (default), ipv6, names or translated
//! disks                         # each host has its own disk, and a power loss discards unsynced data
//! pace 25ms                     # the interval between each writer's rows, for machines with few CPUs; default 5 ms
//! lossy                         # acknowledged rows may be lost, as the durability allows; the nodes must still agree
//! aside 10000                   # at least this many rows are lost, and each is in the WAL preserved for salvage
//! unmoved                       # the active role must not move
//! rewound                       # diverged databases are repaired without a base backup, and at least one is
//! lenient                       # skip a step that has no target host, instead of aborting the run
//! ```
//!
//! A schedule with [`features`] also has an operator's commands, snapshots and a backup target:
//!
//! ```text
//! features backups pool         # enable and check these features
//! at 5s   order restart active  # start `hasup postgres restart --all`, and do not wait for it
//! at 6s   interrupt             # press Ctrl-C
//! at 9s   target full           # fill the backup target
//! end 20s
//! ```
//!
//! A node can keep running and still be unable to serve as the active node:
//!
//! ```text
//! at 5s   break page standby    # or file, replay, library, mirror, address; `heal` repairs these
//! end 20s
//! ```
//!
//! A cluster can have [zones and replicas](layout):
//!
//! ```text
//! zones 2+1                     # n1 and n2 are in one zone, and n3 in another; sets `durability=two_zones`
//! replicas 1                    # the last host joins as a replica
//! at 5s   crash zone:active     # every host in the zone of the active node
//! end 20s
//! ```
//!
//! A cluster without a database has no `cancel`, `insert`, `connections` or `break`, and only its daemon can be
//! killed:
//!
//! ```text
//! no-postgres                   # the responses of the cluster's test service count as writes
//! at 5s   kill daemon active
//! end 10s
//! ```
//!
//! A cluster of [Consul's agents](consul) has four more steps:
//!
//! ```text
//! consul                        # three servers, and a client agent on each further host
//! at 5s   agent leave n4        # or replace, reload, rekey
//! end 10s
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use self::consul::AgentOperation;
use self::features::{Feature, FeatureStep};
use self::kinds::ScheduleStepKind;
use self::layout::Layout;
use self::link_fault::LinkFault;

pub mod consul;
pub mod features;
pub mod kinds;
pub mod layout;
pub mod link_fault;
mod parse;
pub mod random;
mod suggest;

pub use parse::{parse_percent, parse_schedule_duration, parse_write_interval};

/// The maximum number of hosts in a chaos run.
pub const HOSTS_MAX: u8 = 9;
/// The time within which hasup promises to notice that an obstacle of a node has begun or ended.
pub const DETECTION_TIME_MAX: Duration = Duration::from_secs(60);
/// The cluster option that effectively disables the rate limit on role changes in chaos runs.
const ROLE_CHANGE_LIMIT_OPTION: (&str, &str) = ("role_changes_per_hour", "1000");
const LEASE_OPTION: (&str, &str) = ("check_ttl_multiplier", "1");
/// The cluster option of a run with zones. One node cannot commit in two zones, so it is set after the joins.
pub const TWO_ZONES_OPTION: &str = "durability=two_zones";

/// Converts a duration to milliseconds with one decimal place, for printing measurements.
#[must_use]
pub fn fractional_millis(span: Duration) -> f64 {
    (span.as_secs_f64() * 10_000.0).round() / 10.0
}

/// Converts a duration to whole milliseconds, for the timestamps in a report.
#[must_use]
pub fn whole_millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// The keywords that select a step's target host, in addition to host names, each with its help text.
pub const TARGET_KEYWORDS: &[(&str, &str)] = &[
    ("active", "the host of the active node"),
    ("standby", "the first host by name that is up and not active; as the second host of `part`, a different one"),
    ("leader", "the host of the Raft leader"),
    ("last", "the host of the previous step"),
    ("standbys", "every host that is up and not active"),
    ("down", "every host that lost power or was stopped, and has not booted since"),
    ("all", "every host; a fault that targets a node skips hosts without one"),
    ("zone:active", "every host in the zone of the active node; any other host or keyword can follow `zone:`"),
];

/// The schedule statements other than `at`, each with its syntax and help text.
pub const STATEMENTS: &[(&str, &str)] = &[
    ("end TIME", "repair everything, wait until the cluster is healthy, and run the checkers; required"),
    ("silent TIME TIME", "no write may be acknowledged between these times"),
    ("writes TIME TIME", "some write must be acknowledged between these times"),
    ("steady TIME TIME", "exactly one node acknowledges writes, and no transaction fails"),
    ("option NAME=VALUE", "start the cluster with this option"),
    ("form HOST…", "form the cluster from these hosts; others can `join`"),
    (
        "zones NUMBER+NUMBER…",
        "the data nodes in each zone; sets `durability=two_zones`, unless an `option` sets another",
    ),
    ("replicas NUMBER", "the last hosts join as replicas, and go to the zones in turn"),
    ("addresses ipv4|ipv6|names|translated", "how hosts address each other; default `ipv4`"),
    ("no-postgres", "start a cluster without a database; the responses of its service count as writes"),
    ("consul", "start three of Consul's servers, and a client agent on each further host"),
    ("features NAME…", "enable and check `backups`, `pool`, `notifications`, `access-rules` or `file-edits`"),
    ("disks", "each host has its own disk; `crash` loses unsynced data"),
    ("pace TIME", "the interval between each writer's rows, `1ms` to `1s`; default `5ms`"),
    ("lossy", "acknowledged rows may be lost; the nodes must still agree"),
    ("aside NUMBER", "at least this many acknowledged rows are lost, and all are preserved for salvage"),
    ("rewound", "diverged databases are rewound, not rebuilt, and at least one is"),
    ("unmoved", "the active role must not move"),
    ("lenient", "continue if a step finds no host or is refused"),
];

/// The selector for the hosts to which a chaos step is applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultTarget {
    /// The host that is active when the step is due.
    Active,
    /// The first host, by name, that is up and not active when the step is due.
    Standby,
    /// The host of the Raft leader when the step is due.
    Leader,
    /// The host that the most recent step with a target was applied to.
    Last,
    /// Every host that is up and not active when the step is due.
    Standbys,
    /// Every host that is down when the step is due.
    Down,
    /// Every host.
    All,
    /// The host with this name.
    Host(String),
    /// Every host that shares a zone with a host of this target.
    ZoneOf(Box<FaultTarget>),
}

/// The direction in which packets are dropped, relative to the target host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketDirection {
    /// Packets to the host.
    In,
    /// Packets from the host.
    Out,
}

/// One of a node's processes, as the target of a `kill` step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeProcess {
    /// `hasup run`, `start` or `join`.
    Daemon,
    /// `hasup guard`.
    Guard,
    /// The postmaster.
    Postgres,
}

/// The kind of disk failure that a chaos step injects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// The disk has no free space.
    Full,
    /// All I/O on the disk hangs.
    Stuck,
    /// The disk is read-only.
    Readonly,
    /// The disk's write rate is throttled.
    Slow,
}

/// A fault that leaves a node running and streaming, but unable to serve as the active node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Breakage {
    /// A page of a table has an invalid checksum.
    Page,
    /// The file of a table has lost its end.
    File,
    /// The standby receives WAL and does not replay it.
    Replay,
    /// The library of an extension is missing.
    Library,
    /// The disk of a mirrored directory is full.
    Mirror,
    /// The interface of a declared address has no carrier.
    Address,
}

impl Breakage {
    pub const ALL: [Self; 6] = [Self::Page, Self::File, Self::Replay, Self::Library, Self::Mirror, Self::Address];

    /// Returns the kind of the step that injects this fault.
    #[must_use]
    pub fn kind(self) -> ScheduleStepKind {
        match self {
            Self::Page => ScheduleStepKind::BreakPage,
            Self::File => ScheduleStepKind::BreakFile,
            Self::Replay => ScheduleStepKind::BreakReplay,
            Self::Library => ScheduleStepKind::BreakLibrary,
            Self::Mirror => ScheduleStepKind::BreakMirror,
            Self::Address => ScheduleStepKind::BreakAddress,
        }
    }

    /// Returns whether the fault damages the database's files, which only a check of pages finds.
    #[must_use]
    pub fn is_damage(self) -> bool {
        matches!(self, Self::Page | Self::File)
    }

    /// Returns the time after the step within which all nodes must know of the fault. The step for damage includes the
    /// check of pages, so only its result still has to spread.
    #[must_use]
    pub fn detection_time(self) -> Duration {
        if self.is_damage() { Duration::from_secs(5) } else { DETECTION_TIME_MAX }
    }
}

/// The fault or action that a step of a chaos schedule applies to a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChaosFault {
    /// Simulates a power loss: disconnects the host, then kills all its processes.
    Crash,
    /// Starts the host again: reconnects it and starts the daemon as a supervisor would.
    Boot,
    /// Disconnects the host from the network.
    Cut,
    /// Reconnects the host and removes all packet, disk and resource faults.
    Heal,
    /// Drops the packets in one direction.
    Oneway(PacketDirection),
    /// Drops this percentage of packets in both directions.
    Loss(u8),
    /// Freezes all of the host's processes.
    Pause,
    /// Resumes all of the host's processes.
    Resume,
    /// Kills one process with SIGKILL. The host's supervisor restarts a killed daemon.
    Kill(NodeProcess),
    /// Requests a switchover, to the target host if one is named.
    Switchover,
    /// Restarts the daemon cleanly.
    Restart,
    /// Shuts the machine down cleanly.
    Stop,
    /// Makes a client cancel its commits while they wait for a standby.
    Cancel,
    /// Installs another binary and restarts the daemon.
    Upgrade,
    /// Expires the node's certificate and restarts the daemon.
    Expire,
    /// Drops the packets between the target host and this one.
    Part(FaultTarget),
    /// Partitions the target host and these hosts from all others.
    Split(Vec<FaultTarget>),
    /// Drops the packets between the target host and all hosts but its neighbors.
    Ring,
    /// Drops the packets between the target host and remote clients.
    Clients,
    /// Delays, reorders, duplicates or throttles packets, in addition to the link's existing faults.
    Wire(LinkFault),
    /// Sets or clears the node's `nofailover` mark by command.
    Mark(bool),
    /// Inserts this many rows from a client next to the host, which tries no other host.
    Insert(u64),
    /// Removes the node by command, then stops it and deletes its data.
    Remove,
    /// Joins the host as a new node.
    Join,
    /// Recovers the node as a single-node cluster, declaring all others permanently down.
    Recover,
    /// Rejoins, by command, a node that another node's recovery has excluded.
    Rejoin,
    /// Applies an operation to one of Consul's agents.
    Agent(AgentOperation),
    /// Gives the machine another address.
    Readdress,
    /// Injects a disk failure.
    Disk(DiskFault),
    /// Limits the host's processes to this percentage of one CPU.
    Starve(u8),
    /// Limits the host's processes to this many bytes of memory.
    Squeeze(u64),
    /// Makes this many clients hold connections to the host's PostgreSQL.
    Connections(u64),
    /// Sets the wall clock of the host's processes this many milliseconds ahead of the machine's, or behind if
    /// negative.
    Clock(i64),
    /// Makes hasup's boot-time clock on the host run fast by this many parts per million, or slow if negative.
    Drift(i64),
    /// Makes the node unable to serve as the active node.
    Break(Breakage),
    /// An operator's command in the background, a snapshot, or a fault of the backup target.
    Feature(FeatureStep),
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Standby => "standby",
            Self::Leader => "leader",
            Self::Last => "last",
            Self::Standbys => "standbys",
            Self::Down => "down",
            Self::All => "all",
            Self::Host(name) => name,
            Self::ZoneOf(target) => return write!(f, "zone:{target}"),
        })
    }
}

/// One step of a chaos schedule: a fault, its target hosts and its time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduleStep {
    /// The time since the start of the run.
    pub at: Duration,
    pub fault: ChaosFault,
    /// The hosts to which the fault is applied.
    pub target: FaultTarget,
}

impl fmt::Display for ScheduleStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, kind, victim) = (self.at.as_millis(), self.fault.kind(), &self.target);
        match &self.fault {
            ChaosFault::Oneway(PacketDirection::In) => write!(f, "at {at}ms {kind} in {victim}"),
            ChaosFault::Oneway(PacketDirection::Out) => write!(f, "at {at}ms {kind} out {victim}"),
            ChaosFault::Loss(percent) => write!(f, "at {at}ms {kind} {percent}% {victim}"),
            ChaosFault::Kill(part) => write!(f, "at {at}ms {kind} {part} {victim}"),
            ChaosFault::Wire(wire) => write!(f, "at {at}ms {kind} {wire} {victim}"),
            ChaosFault::Part(other) => write!(f, "at {at}ms {kind} {victim} {other}"),
            ChaosFault::Split(more) => {
                write!(f, "at {at}ms {kind} {victim}")?;
                more.iter().try_for_each(|victim| write!(f, " {victim}"))
            }
            ChaosFault::Insert(number) | ChaosFault::Connections(number) => {
                write!(f, "at {at}ms {kind} {number} {victim}")
            }
            ChaosFault::Starve(percent) => write!(f, "at {at}ms {kind} {percent}% {victim}"),
            ChaosFault::Squeeze(bytes) => write!(f, "at {at}ms {kind} {}MB {victim}", bytes >> 20),
            ChaosFault::Clock(ahead_ms) => write!(f, "at {at}ms {kind} {ahead_ms:+}ms {victim}"),
            ChaosFault::Drift(ppm) => write!(f, "at {at}ms {kind} {ppm:+}ppm {victim}"),
            ChaosFault::Feature(step) if step.is_cluster_wide() => write!(f, "at {at}ms {step}"),
            ChaosFault::Feature(step) => write!(f, "at {at}ms {step} {victim}"),
            ChaosFault::Crash
            | ChaosFault::Boot
            | ChaosFault::Cut
            | ChaosFault::Heal
            | ChaosFault::Pause
            | ChaosFault::Resume
            | ChaosFault::Switchover
            | ChaosFault::Ring
            | ChaosFault::Clients
            | ChaosFault::Restart
            | ChaosFault::Stop
            | ChaosFault::Cancel
            | ChaosFault::Upgrade
            | ChaosFault::Expire
            | ChaosFault::Readdress
            | ChaosFault::Agent(_)
            | ChaosFault::Mark(_)
            | ChaosFault::Remove
            | ChaosFault::Join
            | ChaosFault::Recover
            | ChaosFault::Rejoin
            | ChaosFault::Break(_)
            | ChaosFault::Disk(_) => write!(f, "at {at}ms {kind} {victim}"),
        }
    }
}

impl ChaosFault {
    /// Returns whether the fault forces an active target node out of its role.
    #[must_use]
    pub fn ends_active_role(&self) -> bool {
        match self {
            Self::Kill(part) => *part != NodeProcess::Daemon,
            other => matches!(
                other.kind(),
                ScheduleStepKind::Crash
                    | ScheduleStepKind::Cut
                    | ScheduleStepKind::Pause
                    | ScheduleStepKind::Switchover
            ),
        }
    }

    /// Returns whether the fault targets PostgreSQL, its guard or its clients.
    #[must_use]
    pub fn needs_database(&self) -> bool {
        matches!(
            self,
            Self::Kill(NodeProcess::Guard | NodeProcess::Postgres)
                | Self::Cancel
                | Self::Insert(_)
                | Self::Connections(_)
                | Self::Break(_)
                | Self::Feature(_)
        )
    }

    /// Returns whether the step applies once to the whole cluster, and so takes no host.
    #[must_use]
    pub fn is_cluster_wide(&self) -> bool {
        matches!(self, Self::Feature(step) if step.is_cluster_wide())
    }

    /// Returns the fault's kind, without its parameters.
    #[must_use]
    pub fn kind(&self) -> ScheduleStepKind {
        match self {
            Self::Crash => ScheduleStepKind::Crash,
            Self::Boot => ScheduleStepKind::Boot,
            Self::Cut => ScheduleStepKind::Cut,
            Self::Heal => ScheduleStepKind::Heal,
            Self::Oneway(_) => ScheduleStepKind::Oneway,
            Self::Loss(_) => ScheduleStepKind::Loss,
            Self::Pause => ScheduleStepKind::Pause,
            Self::Resume => ScheduleStepKind::Resume,
            Self::Kill(_) => ScheduleStepKind::Kill,
            Self::Switchover => ScheduleStepKind::Switchover,
            Self::Restart => ScheduleStepKind::Restart,
            Self::Stop => ScheduleStepKind::Stop,
            Self::Cancel => ScheduleStepKind::Cancel,
            Self::Upgrade => ScheduleStepKind::Upgrade,
            Self::Expire => ScheduleStepKind::Expire,
            Self::Readdress => ScheduleStepKind::Readdress,
            Self::Agent(operation) => operation.kind(),
            Self::Part(_) => ScheduleStepKind::Part,
            Self::Split(_) => ScheduleStepKind::Split,
            Self::Ring => ScheduleStepKind::Ring,
            Self::Clients => ScheduleStepKind::Clients,
            Self::Wire(wire) => wire.kind(),
            Self::Mark(true) => ScheduleStepKind::Mark,
            Self::Mark(false) => ScheduleStepKind::Unmark,
            Self::Insert(_) => ScheduleStepKind::Insert,
            Self::Remove => ScheduleStepKind::Remove,
            Self::Join => ScheduleStepKind::Join,
            Self::Recover => ScheduleStepKind::Recover,
            Self::Rejoin => ScheduleStepKind::Rejoin,
            Self::Disk(DiskFault::Full) => ScheduleStepKind::DiskFull,
            Self::Disk(DiskFault::Stuck) => ScheduleStepKind::DiskStuck,
            Self::Disk(DiskFault::Readonly) => ScheduleStepKind::DiskReadonly,
            Self::Disk(DiskFault::Slow) => ScheduleStepKind::DiskSlow,
            Self::Starve(_) => ScheduleStepKind::Starve,
            Self::Squeeze(_) => ScheduleStepKind::Squeeze,
            Self::Connections(_) => ScheduleStepKind::Connections,
            Self::Clock(_) => ScheduleStepKind::Clock,
            Self::Drift(_) => ScheduleStepKind::Drift,
            Self::Break(breakage) => breakage.kind(),
            Self::Feature(step) => step.kind(),
        }
    }
}

impl fmt::Display for NodeProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Daemon => "daemon",
            Self::Guard => "guard",
            Self::Postgres => "postgres",
        })
    }
}

/// An expectation about the clients' transactions during an interval of a chaos run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpectationInterval {
    /// The start of the interval, relative to the start of the run.
    pub from: Duration,
    /// The end of the interval, relative to the start of the run.
    pub until: Duration,
    pub expects: ExpectedWrites,
}

/// The outcome that a chaos schedule expects of the clients' writes during an interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedWrites {
    /// No write is acknowledged.
    Silent,
    /// Some writes are acknowledged.
    Writes,
    /// Some writes are acknowledged, all by one node, and no transaction fails.
    Steady,
}

impl ExpectedWrites {
    /// Parses a schedule keyword as a write expectation. Returns `None` for the keyword of any other statement.
    #[must_use]
    pub fn from_keyword(word: &str) -> Option<Self> {
        [Self::Silent, Self::Writes, Self::Steady].into_iter().find(|expects| expects.to_string() == word)
    }
}

impl fmt::Display for ExpectedWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Silent => "silent",
            Self::Writes => "writes",
            Self::Steady => "steady",
        })
    }
}

/// The kind of address by which the hosts and clients of a chaos run reach each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AddressingMode {
    /// IPv4 addresses.
    #[default]
    Ipv4,
    /// IPv6 addresses.
    Ipv6,
    /// Host names.
    Names,
    /// IPv4 addresses that NAT translates to the ones that the machines bind.
    Translated,
}

/// A parsed chaos schedule: the steps in chronological order, the end time, and the run's setup and expectations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The steps, earliest first. Steps with the same time keep their order in the file.
    pub steps: Vec<ScheduleStep>,
    /// The time at which all faults are healed and the checks run.
    pub end: Duration,
    /// The expectations about acknowledged writes in given intervals.
    pub expectations: Vec<ExpectationInterval>,
    /// The options that the cluster starts with, as `name=value`.
    pub options: Vec<String>,
    /// The cluster's initial hosts. Empty means all hosts.
    pub form: Vec<String>,
    /// The cluster's zones and replicas.
    pub layout: Layout,
    /// The kind of address by which hosts reach each other.
    pub addresses: AddressingMode,
    /// Whether the cluster is started with `--no-postgres`.
    pub no_postgres: bool,
    /// Whether the hosts run Consul's servers and client agents.
    pub consul: bool,
    /// The optional features that the run enables and checks.
    pub features: BTreeSet<Feature>,
    /// Whether each host has its own disk, even if no step injects a disk fault.
    pub disks: bool,
    /// The interval between each writer's rows, or `None` for the default.
    pub pace: Option<Duration>,
    /// Whether acknowledged rows may be lost.
    pub lossy: bool,
    /// The minimum number of acknowledged rows that must be lost, all of which must be preserved for salvage. `None`
    /// skips this check.
    pub aside: Option<usize>,
    /// Whether at least one database must be rewound, and none replaced by a base backup.
    pub rewound: bool,
    /// Whether one node must hold the active role throughout the run.
    pub unmoved: bool,
    /// Whether to skip a step that has no target host when it is due.
    pub lenient: bool,
}

impl Schedule {
    /// Returns the cluster options for a run: those of the schedule, plus defaults for two that it does not set.
    ///
    /// One lifts the rate limit on role changes, because a schedule may make nodes resign every few seconds. The other
    /// sets the lease duration for which the times in existing schedules were chosen.
    #[must_use]
    pub fn start_options(&self) -> Vec<String> {
        let more = [ROLE_CHANGE_LIMIT_OPTION, LEASE_OPTION].into_iter().filter(|(name, _)| !self.sets_option(name));
        let more = more.map(|(name, value)| format!("{name}={value}"));
        let is_deferred = |option: &&String| self.layout.zones.is_some() && *option == TWO_ZONES_OPTION;
        self.options.iter().filter(|option| !is_deferred(option)).cloned().chain(more).collect()
    }

    /// Returns whether the run sets [`TWO_ZONES_OPTION`] once the cluster has formed.
    #[must_use]
    pub fn needs_two_zones(&self) -> bool {
        let is_requested = self.options.iter().any(|option| option == TWO_ZONES_OPTION);
        self.layout.zones.is_some() && (is_requested || !self.sets_option("durability"))
    }

    fn sets_option(&self, option: &str) -> bool {
        self.options.iter().flat_map(|text| text.split(',')).any(|text| text.trim().starts_with(option))
    }

    /// Makes the run use a new cluster's default lease duration, unless the schedule sets one.
    pub fn use_default_lease(&mut self) {
        if !self.sets_option(LEASE_OPTION.0) {
            self.options.push(format!("{}=0.5", LEASE_OPTION.0));
        }
    }

    /// Makes this a schedule for a cluster without PostgreSQL.
    ///
    /// # Errors
    /// Returns a [`ScheduleError`] with the steps and statements that need a database.
    pub fn without_postgres(self) -> Result<Self, ScheduleError> {
        let problems = parse::find_uses_of_database(&self);
        if problems.is_empty() { Ok(Self { no_postgres: true, ..self }) } else { Err(ScheduleError(problems)) }
    }

    /// Parses a schedule that may refer to the names in `hosts`. Steps that no run could execute are errors, unless the
    /// schedule is `lenient`, which skips them.
    ///
    /// # Errors
    /// Returns a [`ScheduleError`] with all problems, each with its line number and the expected syntax.
    pub fn parse(text: &str, hosts: &[&str]) -> Result<Self, ScheduleError> {
        let words = |line: &str| line.split('#').next().unwrap_or_default().trim() == "lenient";
        parse::parse_with_leniency(text, hosts, text.lines().any(words))
    }

    /// Parses the schedule recorded in a report. Accepts ineffective steps that are errors in a new schedule, because
    /// earlier releases generated and ran them.
    ///
    /// # Errors
    /// Same as [`parse`](Self::parse).
    pub fn parse_from_report(text: &str, hosts: &[&str]) -> Result<Self, ScheduleError> {
        parse::parse_with_leniency(text, hosts, true)
    }
}

/// Returns the number of hosts that a schedule's text needs: the highest host number that it names, and at least
/// [those of its layout](Layout::hosts).
#[must_use]
pub fn hosts_needed(text: &str) -> u8 {
    let words = text.lines().filter_map(|line| line.split('#').next()).flat_map(str::split_whitespace);
    let named = words.filter_map(|word| word.strip_prefix('n')?.parse().ok()).filter(|number| *number <= HOSTS_MAX);
    named.max().unwrap_or(0).max(Layout::declared_in(text).hosts())
}

impl fmt::Display for Schedule {
    /// Formats the schedule in the syntax that [`parse`](Self::parse) reads.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for option in &self.options {
            writeln!(f, "option {option}")?;
        }
        if !self.form.is_empty() {
            writeln!(f, "form {}", self.form.join(" "))?;
        }
        if let Some(sizes) = &self.layout.zones {
            writeln!(f, "zones {sizes}")?;
        }
        if self.layout.replicas > 0 {
            writeln!(f, "replicas {}", self.layout.replicas)?;
        }
        match self.addresses {
            AddressingMode::Ipv4 => {}
            AddressingMode::Ipv6 => writeln!(f, "addresses ipv6")?,
            AddressingMode::Names => writeln!(f, "addresses names")?,
            AddressingMode::Translated => writeln!(f, "addresses translated")?,
        }
        if !self.features.is_empty() {
            writeln!(f, "features {}", self.features.iter().map(|it| it.keyword()).collect::<Vec<_>>().join(" "))?;
        }
        let words = [
            ("no-postgres", self.no_postgres),
            ("consul", self.consul),
            ("disks", self.disks),
            ("lossy", self.lossy),
            ("rewound", self.rewound),
            ("unmoved", self.unmoved),
            ("lenient", self.lenient),
        ];
        for (word, is_said) in words {
            if is_said {
                writeln!(f, "{word}")?;
            }
        }
        if let Some(every) = self.pace {
            writeln!(f, "pace {}ms", every.as_millis())?;
        }
        if let Some(rows) = self.aside {
            writeln!(f, "aside {rows}")?;
        }
        for step in &self.steps {
            writeln!(f, "{step}")?;
        }
        for stretch in &self.expectations {
            writeln!(f, "{} {}ms {}ms", stretch.expects, stretch.from.as_millis(), stretch.until.as_millis())?;
        }
        writeln!(f, "end {}ms", self.end.as_millis())
    }
}

/// The errors that make a chaos schedule invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the schedule has {} problem(s); nothing was started:\n{}", .0.len(), .0.join("\n"))]
pub struct ScheduleError(pub Vec<String>);

impl Schedule {
    /// Returns whether a fault that had a target but could not be applied is skipped instead of aborting the run.
    ///
    /// In a lenient schedule, the target process may be gone or may refuse. A failure of the testbed itself always
    /// aborts the run.
    #[must_use]
    pub fn skips_failed_fault(&self, fault: &ChaosFault) -> bool {
        self.lenient
            && match fault {
                ChaosFault::Kill(_)
                | ChaosFault::Switchover
                | ChaosFault::Restart
                | ChaosFault::Stop
                | ChaosFault::Upgrade
                | ChaosFault::Expire
                | ChaosFault::Agent(_)
                | ChaosFault::Break(_)
                | ChaosFault::Connections(_) => true,
                // The step restarts an agent, which may not be running.
                ChaosFault::Readdress => self.consul,
                // An operation that is still running may conflict with these.
                ChaosFault::Remove | ChaosFault::Join => self.uses_features(),
                ChaosFault::Feature(step) => *step == FeatureStep::Replace,
                ChaosFault::Crash
                | ChaosFault::Boot
                | ChaosFault::Cut
                | ChaosFault::Heal
                | ChaosFault::Oneway(_)
                | ChaosFault::Loss(_)
                | ChaosFault::Pause
                | ChaosFault::Resume
                | ChaosFault::Part(_)
                | ChaosFault::Split(_)
                | ChaosFault::Ring
                | ChaosFault::Clients
                | ChaosFault::Wire(_)
                | ChaosFault::Mark(_)
                | ChaosFault::Insert(_)
                | ChaosFault::Cancel
                | ChaosFault::Recover
                | ChaosFault::Rejoin
                | ChaosFault::Disk(_)
                | ChaosFault::Starve(_)
                | ChaosFault::Squeeze(_)
                | ChaosFault::Clock(_)
                | ChaosFault::Drift(_) => false,
            }
    }

    /// Returns whether the schedule enables a feature or has a [`FeatureStep`].
    #[must_use]
    pub fn uses_features(&self) -> bool {
        !self.features.is_empty() || self.steps.iter().any(|step| matches!(step.fault, ChaosFault::Feature(_)))
    }

    /// Returns whether any step of the schedule has a fault kind that satisfies `is_wanted`.
    #[must_use]
    pub fn has_fault_kind(&self, is_wanted: impl Fn(ScheduleStepKind) -> bool) -> bool {
        self.steps.iter().any(|step| is_wanted(step.fault.kind()))
    }
}
