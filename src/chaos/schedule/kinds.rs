//! The table of all fault kinds that a chaos schedule can apply to a host. The parser, `hasup chaos list` and
//! `--allow-skip` use it.

use std::fmt;
use std::str::FromStr;

use serde::{Serialize, Serializer};

use crate::Breakage;

/// A capability that a fault requires of the test machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MachineCapability {
    /// Root privileges.
    Root,
    /// The machine has the programs that create Linux namespaces.
    Namespaces,
    /// The machine has a PostgreSQL installation and a user to run it.
    Postgres,
    /// The machine supports packet filter rules that drop packets on the virtual switch.
    PacketFilter,
    /// The machine supports packet filter rules that drop packets at random.
    RandomDrop,
    /// The machine has the tools to slow down a network link and to measure it.
    TrafficShaping,
    /// The machine can mount file-backed file systems, which give each simulated host its own disk.
    Disks,
    /// The machine can throttle disk write operations.
    Throttle,
    /// The machine can enforce a CPU time quota.
    Quota,
    /// The machine can enforce a memory limit.
    MemoryLimit,
    /// The machine has a hasup build whose boot-time clock can be manipulated.
    Clocks,
    /// The machine has a C compiler.
    Compiler,
    /// The machine has a tool that issues certificates.
    Certificates,
    /// The machine has a hasup binary that `hasup root` accepts as a service.
    Services,
}

impl MachineCapability {
    /// The capabilities that every chaos run requires.
    pub const ALWAYS_REQUIRED: &'static [Self] = &[Self::Root, Self::Namespaces];
}

/// The kind of a schedule step: a fault, or the action that ends one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ScheduleStepKind {
    /// Power loss.
    Crash,
    /// Power is restored.
    Boot,
    /// The network cable is pulled.
    Cut,
    /// Network and machine faults are undone.
    Heal,
    /// Packets of one direction are dropped.
    Oneway,
    /// A percentage of packets is dropped.
    Loss,
    /// Packets between two hosts are dropped.
    Part,
    /// Packets between some hosts and all others are dropped.
    Split,
    /// Packets to all hosts except the two neighbours are dropped.
    Ring,
    /// Packets between a host and clients are dropped.
    Clients,
    /// Packets are delayed.
    Delay,
    /// Packets are reordered.
    Reorder,
    /// A percentage of packets is duplicated.
    Duplicate,
    /// The bandwidth is limited.
    Rate,
    /// All processes of the host are frozen.
    Pause,
    /// Frozen processes resume.
    Resume,
    /// A process is killed.
    Kill,
    /// The active role is moved by command.
    Switchover,
    /// The daemon is restarted cleanly.
    Restart,
    /// The machine is shut down cleanly.
    Stop,
    /// Commits are cancelled while they wait for a standby.
    Cancel,
    /// A different hasup binary is installed.
    Upgrade,
    /// The node's certificate has expired.
    Expire,
    /// The machine gets a new address.
    Readdress,
    /// One of Consul's agents leaves its cluster.
    AgentLeave,
    /// The machine of one of Consul's agents is destroyed.
    AgentReplace,
    /// One of Consul's agents reloads its configuration.
    AgentReload,
    /// The gossip key of Consul's agents is rotated.
    AgentRekey,
    /// A node is marked `nofailover`.
    Mark,
    /// The `nofailover` mark is removed.
    Unmark,
    /// A client local to the host inserts rows.
    Insert,
    /// A node is removed.
    Remove,
    /// A node joins.
    Join,
    /// The surviving node is recovered as a single node.
    Recover,
    /// A node that a recovery excluded rejoins with a new base backup.
    Rejoin,
    /// The disk is full.
    DiskFull,
    /// Disk I/O hangs.
    DiskStuck,
    /// The disk is read-only.
    DiskReadonly,
    /// Disk writes are throttled.
    DiskSlow,
    /// CPU time is limited.
    Starve,
    /// Memory is limited.
    Squeeze,
    /// PostgreSQL's connection slots are exhausted.
    Connections,
    /// The wall clock jumps.
    Clock,
    /// The boot-time clock runs fast or slow.
    Drift,
    /// A page of a table is invalid.
    BreakPage,
    /// The file of a table is too short.
    BreakFile,
    /// The replay of WAL is paused.
    BreakReplay,
    /// The library of an extension is missing.
    BreakLibrary,
    /// The disk of a mirrored directory is full.
    BreakMirror,
    /// The interface of a declared address has no carrier.
    BreakAddress,
    /// An operator's command starts in the background.
    Order,
    /// The running commands get SIGINT.
    Interrupt,
    /// The schedule waits for the running commands.
    Await,
    /// A machine is lost and replaced.
    Replace,
    /// A snapshot of every machine is taken.
    Snapshot,
    /// Every machine is put back to its snapshot.
    Revert,
    /// Writes to the backup target hang.
    TargetHang,
    /// The backup target is full.
    TargetFull,
    /// The backup target loses an object.
    TargetLose,
    /// The backup target works again.
    TargetRepair,
}

/// The type of argument that a schedule step takes between its keyword and its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultArgument {
    /// No argument.
    None,
    /// `in` or `out`.
    Direction,
    /// A percentage of packets, such as `20%`.
    Share,
    /// `daemon`, `guard` or `postgres`.
    Process,
    /// A number of rows.
    Rows,
    /// No argument before the host, and a second host after it.
    OtherHost,
    /// No argument before the host, and optionally more hosts after it.
    Hosts,
    /// A duration with optional jitter, such as `100ms+-50ms`.
    Delay,
    /// A duration.
    Time,
    /// Bytes per second, such as `1MB/s`.
    Rate,
    /// A percentage of one CPU, such as `5%`.
    Quota,
    /// A size, such as `130MB`.
    Size,
    /// A number of connections.
    Number,
    /// A signed clock offset, such as `+1h`.
    Offset,
    /// A signed clock drift rate, such as `+2000ppm`.
    Drift,
    /// The name of an operation, such as `rebuild`.
    Operation,
    /// `wal` or `backup`, and no host.
    Object,
    /// No argument and no host.
    Cluster,
}

impl FaultArgument {
    /// Describes the expected argument, for use in an error message.
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::None => "nothing but a host",
            Self::Direction => "`in` (packets to the host) or `out`",
            Self::Share => "a percentage of packets",
            Self::Process => "`daemon`, `guard` or `postgres`",
            Self::Rows => "a number of rows",
            Self::OtherHost => "two hosts",
            Self::Hosts => "one or more hosts",
            Self::Delay => "a duration with optional jitter",
            Self::Time => "a duration",
            Self::Rate => "a rate",
            Self::Quota => "a percentage of one CPU",
            Self::Size => "a size",
            Self::Number => "a number of connections",
            Self::Offset => "a duration with `+` or `-`",
            Self::Drift => "a drift in ppm with `+` or `-`",
            Self::Operation => {
                "`switchover`, `restart`, `rebuild`, `rotate-ca`, `rotate-secret`, `backup`, `verify`, `update`, \
                 `restore`, `major-upgrade` or `roll-back`"
            }
            Self::Object => "`wal` or `backup`",
            Self::Cluster => "nothing",
        }
    }

    /// Returns the syntax of the argument and the host in a schedule statement.
    #[must_use]
    pub fn syntax(self) -> &'static str {
        match self {
            Self::None => "HOST",
            Self::Direction => "in|out HOST",
            Self::Share => "PERCENT% HOST",
            Self::Process => "daemon|guard|postgres HOST",
            Self::Rows => "NUMBER HOST",
            Self::OtherHost => "HOST HOST",
            Self::Hosts => "HOST…",
            Self::Delay => "TIME[+-TIME] HOST",
            Self::Time => "TIME HOST",
            Self::Rate => "SIZE/s HOST",
            Self::Quota => "PERCENT% HOST",
            Self::Size => "SIZE HOST",
            Self::Number => "NUMBER HOST",
            Self::Offset => "+TIME|-TIME HOST",
            Self::Drift => "+NUMBERppm|-NUMBERppm HOST",
            Self::Operation => "OPERATION HOST",
            Self::Object => "wal|backup",
            Self::Cluster => "",
        }
    }
}

/// The syntax, documentation and requirements of one fault kind.
#[derive(Debug)]
pub struct FaultSpec {
    pub kind: ScheduleStepKind,
    /// The keyword in a schedule: one or two words.
    pub keyword: &'static str,
    /// The argument between the keyword and the host.
    pub argument: FaultArgument,
    /// The target used if the step names no host, in schedule syntax. `None` if a host is required.
    pub default_victim: Option<&'static str>,
    /// An example step, without its `at TIME` prefix.
    pub example: &'static str,
    /// A description of the fault's effect.
    pub description: &'static str,
    /// The evidence, observed from outside hasup, that the fault took effect.
    pub proof: &'static str,
    /// The kind of step that ends the fault. `None` if the fault is instantaneous.
    pub undone_by: Option<ScheduleStepKind>,
    /// The capabilities that the fault requires in addition to those of every run.
    pub needs: &'static [MachineCapability],
}

const fn fault_spec(
    kind: ScheduleStepKind,
    word: &'static str,
    argument: FaultArgument,
    example: &'static str,
) -> FaultSpec {
    FaultSpec {
        kind,
        keyword: word,
        argument,
        default_victim: None,
        example,
        description: "",
        proof: "",
        undone_by: None,
        needs: &[],
    }
}

/// The specification of every fault kind, in the order of the variants of [`ScheduleStepKind`].
pub static FAULT_SPECS: &[FaultSpec] = &[
    FaultSpec {
        description: "cuts the power: disconnects the host, then kills every process",
        proof: "the host's processes are gone, its link is down, and it does not respond until it boots",
        undone_by: Some(ScheduleStepKind::Boot),
        ..fault_spec(ScheduleStepKind::Crash, "crash", FaultArgument::None, "crash active")
    },
    FaultSpec {
        description: "restores power and network; the supervisor starts the daemon",
        proof: "the link is up, and the daemon was started",
        default_victim: Some("last"),
        ..fault_spec(ScheduleStepKind::Boot, "boot", FaultArgument::None, "boot n1")
    },
    FaultSpec {
        description: "disconnects the host from the network",
        proof: "the link is down, and the host does not respond until it is healed",
        undone_by: Some(ScheduleStepKind::Heal),
        ..fault_spec(ScheduleStepKind::Cut, "cut", FaultArgument::None, "cut n2")
    },
    FaultSpec {
        description: "undoes every fault on the host except a power loss",
        proof: "the link is up, no rule drops the host's packets, and a previously broken disk accepts writes",
        default_victim: Some("all"),
        ..fault_spec(ScheduleStepKind::Heal, "heal", FaultArgument::None, "heal n2")
    },
    FaultSpec {
        description: "drops packets to the host (`in`) or from it (`out`)",
        proof: "the switch counted dropped packets in that direction",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::PacketFilter],
        ..fault_spec(ScheduleStepKind::Oneway, "oneway", FaultArgument::Direction, "oneway in active")
    },
    FaultSpec {
        description: "drops this percentage of packets in both directions",
        proof: "the switch counted packets in both directions, and dropped some of them",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::PacketFilter, MachineCapability::RandomDrop],
        ..fault_spec(ScheduleStepKind::Loss, "loss", FaultArgument::Share, "loss 20% n3")
    },
    FaultSpec {
        description: "drops packets between the two hosts",
        proof: "the switch counted dropped packets between them",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::PacketFilter],
        ..fault_spec(ScheduleStepKind::Part, "part", FaultArgument::OtherHost, "part n1 active")
    },
    FaultSpec {
        description: "drops packets between these hosts and all others; clients reach both sides",
        proof: "the switch counted dropped packets between them",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::PacketFilter],
        ..fault_spec(ScheduleStepKind::Split, "split", FaultArgument::Hosts, "split n1 n2")
    },
    FaultSpec {
        description: "drops packets between the host and all but its two neighbors; needs four hosts",
        proof: "the switch counted dropped packets between them",
        default_victim: Some("all"),
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::PacketFilter],
        ..fault_spec(ScheduleStepKind::Ring, "ring", FaultArgument::None, "ring all")
    },
    FaultSpec {
        description: "drops packets between the host and remote clients; other nodes still reach it",
        proof: "the switch counted dropped packets between them",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::PacketFilter],
        ..fault_spec(ScheduleStepKind::Clients, "clients", FaultArgument::None, "clients active")
    },
    FaultSpec {
        description: "delays packets in both directions without reordering them; `+-` adds jitter",
        proof: "pings to the host took longer than before, and other traffic used the same link",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::TrafficShaping],
        ..fault_spec(ScheduleStepKind::Delay, "delay", FaultArgument::Delay, "delay 100ms+-50ms active")
    },
    FaultSpec {
        description: "delays each packet by up to this time, which reorders packets",
        proof: "ping replies arrived out of order, and other traffic used the same link",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::TrafficShaping],
        ..fault_spec(ScheduleStepKind::Reorder, "reorder", FaultArgument::Time, "reorder 20ms n2")
    },
    FaultSpec {
        description: "duplicates this percentage of packets in both directions",
        proof: "ping replies were duplicated, and other traffic used the same link",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::TrafficShaping],
        ..fault_spec(ScheduleStepKind::Duplicate, "duplicate", FaultArgument::Share, "duplicate 10% n3")
    },
    FaultSpec {
        description: "limits the bandwidth in each direction; drops packets that overflow a short queue",
        proof: "large pings did not exceed that rate, and other traffic used the same link",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::TrafficShaping],
        ..fault_spec(ScheduleStepKind::Rate, "rate", FaultArgument::Rate, "rate 1MB/s standby")
    },
    FaultSpec {
        description: "freezes every process of the host",
        proof: "the kernel reports all processes as frozen; they used no CPU time and did not respond",
        undone_by: Some(ScheduleStepKind::Resume),
        ..fault_spec(ScheduleStepKind::Pause, "pause", FaultArgument::None, "pause active")
    },
    FaultSpec {
        description: "unfreezes the processes of the host",
        proof: "the kernel reports no frozen process",
        default_victim: Some("last"),
        ..fault_spec(ScheduleStepKind::Resume, "resume", FaultArgument::None, "resume")
    },
    FaultSpec {
        description: "kills that process with SIGKILL",
        proof: "the process existed and is gone",
        ..fault_spec(ScheduleStepKind::Kill, "kill", FaultArgument::Process, "kill postgres active")
    },
    FaultSpec {
        description: "runs `hasup switchover`, to a named host or to a standby that hasup chooses",
        proof: "clients were served by one node before and by another afterwards",
        default_victim: Some("active"),
        ..fault_spec(ScheduleStepKind::Switchover, "switchover", FaultArgument::None, "switchover n2")
    },
    FaultSpec {
        description: "restarts the daemon, like `systemctl restart hasup`; PostgreSQL keeps running",
        proof: "the old daemon is gone, and a new one is running",
        ..fault_spec(ScheduleStepKind::Restart, "restart", FaultArgument::None, "restart active")
    },
    FaultSpec {
        description: "shuts the machine down cleanly: the node hands over its role and stops",
        proof: "the daemon reported a clean shutdown, and no process outlived it",
        undone_by: Some(ScheduleStepKind::Boot),
        ..fault_spec(ScheduleStepKind::Stop, "stop", FaultArgument::None, "stop active")
    },
    FaultSpec {
        description: "has a local client cancel its commits while they wait for a standby",
        proof: "PostgreSQL sent that client a warning; such rows do not count as acknowledged",
        default_victim: Some("active"),
        ..fault_spec(ScheduleStepKind::Cancel, "cancel", FaultArgument::None, "cancel active")
    },
    FaultSpec {
        description: "installs another hasup binary and restarts the daemon",
        proof: "the old daemon is gone, and a new one runs the new binary",
        ..fault_spec(ScheduleStepKind::Upgrade, "upgrade", FaultArgument::None, "upgrade n1")
    },
    FaultSpec {
        description: "gives the node an expired certificate and restarts the daemon",
        proof: "the certificate had expired, and was replaced by a valid one",
        needs: &[MachineCapability::Certificates],
        ..fault_spec(ScheduleStepKind::Expire, "expire", FaultArgument::None, "expire n2")
    },
    FaultSpec {
        description: "gives the host a new address and points its name to it; needs `addresses names`",
        proof: "pings were answered from the new address, and not from the old one",
        needs: &[MachineCapability::TrafficShaping],
        ..fault_spec(ScheduleStepKind::Readdress, "readdress", FaultArgument::None, "readdress n2")
    },
    FaultSpec {
        description: "makes the agent leave, like `consul leave`, and switches its host off; needs `consul`",
        proof: "the agent exited by itself",
        undone_by: Some(ScheduleStepKind::Boot),
        ..fault_spec(ScheduleStepKind::AgentLeave, "agent leave", FaultArgument::None, "agent leave leader")
    },
    FaultSpec {
        description: "cuts the power and deletes the agent's data, so that `boot` starts a new one; needs `consul`",
        proof: "the host's processes and the agent's data directory are gone",
        undone_by: Some(ScheduleStepKind::Boot),
        ..fault_spec(ScheduleStepKind::AgentReplace, "agent replace", FaultArgument::None, "agent replace n2")
    },
    FaultSpec {
        description: "changes a service in the agent's files and reloads them; needs `consul`",
        proof: "the agent reports the service's new port",
        ..fault_spec(ScheduleStepKind::AgentReload, "agent reload", FaultArgument::None, "agent reload n4")
    },
    FaultSpec {
        description: "installs and uses a new gossip key, and removes the others; needs `consul`",
        proof: "the keyring lists only the new key",
        default_victim: Some("leader"),
        ..fault_spec(ScheduleStepKind::AgentRekey, "agent rekey", FaultArgument::None, "agent rekey leader")
    },
    FaultSpec {
        description: "marks the node `nofailover`",
        proof: "another member reports the mark",
        undone_by: Some(ScheduleStepKind::Unmark),
        ..fault_spec(ScheduleStepKind::Mark, "mark", FaultArgument::None, "mark n3")
    },
    FaultSpec {
        description: "clears the `nofailover` mark",
        proof: "another member no longer reports the mark",
        ..fault_spec(ScheduleStepKind::Unmark, "unmark", FaultArgument::None, "unmark n3")
    },
    FaultSpec {
        description: "has a local client insert this many rows at full speed",
        proof: "the client's journal holds that many rows that did not fail",
        ..fault_spec(ScheduleStepKind::Insert, "insert", FaultArgument::Rows, "insert 10000 active")
    },
    FaultSpec {
        description: "removes the node from the cluster, stops its daemon and empties its directories",
        proof: "the host's processes and its directory are gone",
        ..fault_spec(ScheduleStepKind::Remove, "remove", FaultArgument::None, "remove standby")
    },
    FaultSpec {
        description: "joins the host as a new node, with a new token",
        proof: "its PostgreSQL was seen running; with `no-postgres`, its daemon runs as a member",
        default_victim: Some("last"),
        ..fault_spec(ScheduleStepKind::Join, "join", FaultArgument::None, "join last")
    },
    FaultSpec {
        description: "runs `hasup recover` on the host, declaring all other nodes permanently off",
        proof: "the node acknowledged a write afterwards",
        ..fault_spec(ScheduleStepKind::Recover, "recover", FaultArgument::None, "recover n3")
    },
    FaultSpec {
        description: "runs `hasup rejoin` on a node that a recovery excluded, unless it has rejoined automatically",
        proof: "its PostgreSQL was seen running; with `no-postgres`, its daemon runs as a member",
        ..fault_spec(ScheduleStepKind::Rejoin, "rejoin", FaultArgument::None, "rejoin n1")
    },
    FaultSpec {
        description: "fills the disk, and refills it when something is deleted",
        proof: "a small write failed for lack of space, at the start and at the end",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::Disks],
        ..fault_spec(ScheduleStepKind::DiskFull, "disk full", FaultArgument::None, "disk full active")
    },
    FaultSpec {
        description: "stalls the disk: every write blocks",
        proof: "a small write did not return while the fault lasted",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::Disks],
        ..fault_spec(ScheduleStepKind::DiskStuck, "disk stuck", FaultArgument::None, "disk stuck active")
    },
    FaultSpec {
        description: "makes the disk read-only, as the kernel does after an error",
        proof: "a small write was refused as read-only, at the start and at the end",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::Disks],
        ..fault_spec(ScheduleStepKind::DiskReadonly, "disk readonly", FaultArgument::None, "disk readonly standby")
    },
    FaultSpec {
        description: "limits the disk to 20 writes per second",
        proof: "synced writes took at least five times as long as before",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::Disks, MachineCapability::Throttle],
        ..fault_spec(ScheduleStepKind::DiskSlow, "disk slow", FaultArgument::None, "disk slow active")
    },
    FaultSpec {
        description: "limits the host's processes to this percentage of one CPU in total",
        proof: "the kernel counted periods in which the processes were throttled",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::Quota],
        ..fault_spec(ScheduleStepKind::Starve, "starve", FaultArgument::Quota, "starve 5% active")
    },
    FaultSpec {
        description: "limits the host's processes to this much memory in total",
        proof: "the kernel counted hits of the limit, or killed a process",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::MemoryLimit],
        ..fault_spec(ScheduleStepKind::Squeeze, "squeeze", FaultArgument::Size, "squeeze 130MB standby")
    },
    FaultSpec {
        description: "has this many clients each hold a connection to the host's PostgreSQL",
        proof: "the server refused some clients, or all were connected at the same time",
        undone_by: Some(ScheduleStepKind::Heal),
        ..fault_spec(ScheduleStepKind::Connections, "connections", FaultArgument::Number, "connections 200 active")
    },
    FaultSpec {
        description: "sets the host's wall clock forward or back",
        proof: "a new process on the host read that time, at the start and at the end",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::Compiler],
        ..fault_spec(ScheduleStepKind::Clock, "clock", FaultArgument::Offset, "clock +1h active")
    },
    FaultSpec {
        description: "makes hasup's boot-time clock on the host run fast or slow",
        proof: "new hasup processes on the host measured that drift",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::Clocks],
        ..fault_spec(ScheduleStepKind::Drift, "drift", FaultArgument::Drift, "drift +2000ppm standby")
    },
    FaultSpec {
        description: "overwrites part of a table's page on disk, and runs `hasup postgres verify`",
        proof: "a client cannot read the table there; on the active node, which caches it, the file has changed",
        undone_by: Some(ScheduleStepKind::Heal),
        ..fault_spec(ScheduleStepKind::BreakPage, "break page", FaultArgument::None, "break page standby")
    },
    FaultSpec {
        description: "cuts off the end of a table's file, and runs `hasup postgres verify`",
        proof: "a client finds too few rows there",
        undone_by: Some(ScheduleStepKind::Heal),
        ..fault_spec(ScheduleStepKind::BreakFile, "break file", FaultArgument::None, "break file standby")
    },
    FaultSpec {
        description: "pauses the replay of WAL on a standby",
        proof: "the standby received more WAL, and replayed none of it",
        undone_by: Some(ScheduleStepKind::Heal),
        ..fault_spec(ScheduleStepKind::BreakReplay, "break replay", FaultArgument::None, "break replay standby")
    },
    FaultSpec {
        description: "hides the library of an extension from the host's PostgreSQL",
        proof: "a client cannot use the extension there",
        undone_by: Some(ScheduleStepKind::Heal),
        ..fault_spec(ScheduleStepKind::BreakLibrary, "break library", FaultArgument::None, "break library standby")
    },
    FaultSpec {
        description: "fills the disk of a mirrored directory, and writes a file to it on the active node",
        proof: "a small write failed for lack of space",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::Services],
        ..fault_spec(ScheduleStepKind::BreakMirror, "break mirror", FaultArgument::None, "break mirror standby")
    },
    FaultSpec {
        description: "disconnects the interface of a declared address; the nodes use another interface",
        proof: "the interface had a carrier before, and has none",
        undone_by: Some(ScheduleStepKind::Heal),
        needs: &[MachineCapability::Services],
        ..fault_spec(ScheduleStepKind::BreakAddress, "break address", FaultArgument::None, "break address standby")
    },
    FaultSpec {
        description: "starts `switchover`, `restart`, `rebuild`, `rotate-ca`, `rotate-secret`, `backup`, `verify`, \
                      `update`, `restore`, `major-upgrade` or `roll-back` in the background",
        proof: "the command was accepted or interrupted; in a `lenient` schedule, it may also be refused, or \
                fail beside another step",
        ..fault_spec(ScheduleStepKind::Order, "order", FaultArgument::Operation, "order rebuild standby")
    },
    FaultSpec {
        description: "sends SIGINT to the commands of `order` steps",
        proof: "a command was still running",
        ..fault_spec(ScheduleStepKind::Interrupt, "interrupt", FaultArgument::Cluster, "interrupt")
    },
    FaultSpec {
        description: "delays the later steps until the commands of `order` steps have exited",
        proof: "no command was running any more, within five minutes",
        ..fault_spec(ScheduleStepKind::Await, "await", FaultArgument::Cluster, "await")
    },
    FaultSpec {
        description: "destroys the node and its data, runs `hasup nodes replace`, and joins an empty machine",
        proof: "the data was gone, and the new node has become a member",
        ..fault_spec(ScheduleStepKind::Replace, "replace", FaultArgument::None, "replace standby")
    },
    FaultSpec {
        description: "cuts the power of all hosts, copies their disks and boots them; suspends the clients",
        proof: "every disk was copied",
        undone_by: Some(ScheduleStepKind::Revert),
        needs: &[MachineCapability::Disks],
        ..fault_spec(ScheduleStepKind::Snapshot, "snapshot", FaultArgument::Cluster, "snapshot")
    },
    FaultSpec {
        description: "puts all hosts back to the snapshot, and resumes the clients",
        proof: "every disk was put back, and rows that had been acknowledged since the snapshot were abandoned",
        needs: &[MachineCapability::Disks],
        ..fault_spec(ScheduleStepKind::Revert, "revert", FaultArgument::Cluster, "revert")
    },
    FaultSpec {
        description: "blocks every write to the backup target",
        proof: "a small write did not return",
        undone_by: Some(ScheduleStepKind::TargetRepair),
        needs: &[MachineCapability::Disks],
        ..fault_spec(ScheduleStepKind::TargetHang, "target hang", FaultArgument::Cluster, "target hang")
    },
    FaultSpec {
        description: "fills the backup target",
        proof: "a small write failed for lack of space",
        undone_by: Some(ScheduleStepKind::TargetRepair),
        needs: &[MachineCapability::Disks],
        ..fault_spec(ScheduleStepKind::TargetFull, "target full", FaultArgument::Cluster, "target full")
    },
    FaultSpec {
        description: "deletes a WAL segment or a file of a base backup from the target",
        proof: "the object existed and is gone",
        needs: &[MachineCapability::Disks],
        ..fault_spec(ScheduleStepKind::TargetLose, "target lose", FaultArgument::Object, "target lose wal")
    },
    FaultSpec {
        description: "ends `target hang` and `target full`",
        proof: "a small write succeeded",
        needs: &[MachineCapability::Disks],
        ..fault_spec(ScheduleStepKind::TargetRepair, "target repair", FaultArgument::Cluster, "target repair")
    },
];

impl ScheduleStepKind {
    /// Returns the specification of this fault kind.
    #[must_use]
    pub fn spec(self) -> &'static FaultSpec {
        // The table is in variant order; a test checks that.
        &FAULT_SPECS[self as usize]
    }

    /// Returns whether this kind of step undoes an earlier fault.
    #[must_use]
    pub fn undoes_fault(self) -> bool {
        FAULT_SPECS.iter().any(|row| row.undone_by == Some(self))
    }

    /// Returns whether the fault is a packet filter rule on the virtual switch. A host has at most one such rule at a
    /// time.
    #[must_use]
    pub fn is_packet_filter(self) -> bool {
        matches!(self, Self::Oneway | Self::Loss | Self::Part | Self::Split | Self::Ring | Self::Clients)
    }

    /// Returns whether this is a disk fault. A host has at most one disk fault at a time.
    #[must_use]
    pub fn is_disk_fault(self) -> bool {
        matches!(self, Self::DiskFull | Self::DiskStuck | Self::DiskReadonly | Self::DiskSlow)
    }

    /// Returns whether the fault targets a node rather than the machine or the network. It has no effect on a host
    /// without a node.
    #[must_use]
    pub fn targets_node(self) -> bool {
        matches!(
            self,
            Self::Crash
                | Self::Boot
                | Self::Pause
                | Self::Resume
                | Self::Kill
                | Self::Switchover
                | Self::Restart
                | Self::Stop
                | Self::Cancel
                | Self::Upgrade
                | Self::Expire
                | Self::Mark
                | Self::Unmark
                | Self::Insert
                | Self::Remove
                | Self::Recover
                | Self::Rejoin
                | Self::Connections
                | Self::Starve
                | Self::Squeeze
                | Self::Order
                | Self::Replace
        ) || self.is_breakage()
    }

    /// Returns whether the fault is a [`Breakage`].
    #[must_use]
    pub fn is_breakage(self) -> bool {
        Breakage::ALL.iter().any(|breakage| breakage.kind() == self)
    }

    /// Returns whether the fault limits the resources available to the host's processes.
    #[must_use]
    pub fn is_resource_limit(self) -> bool {
        matches!(self, Self::DiskSlow | Self::Starve | Self::Squeeze)
    }
}

impl fmt::Display for ScheduleStepKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.spec().keyword)
    }
}

impl Serialize for ScheduleStepKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.spec().keyword)
    }
}

impl FromStr for ScheduleStepKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = FAULT_SPECS.iter().find(|row| row.keyword == text).map(|row| row.kind);
        found.ok_or_else(|| {
            let words: Vec<&str> = FAULT_SPECS.iter().map(|row| row.keyword).collect();
            format!("`{text}` is not a fault; use one of {}", words.join(", "))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Schedule;

    const HOSTS: [&str; 4] = ["n1", "n2", "n3", "n4"];

    #[test]
    fn every_kind_has_spec_and_valid_example() {
        for (index, row) in FAULT_SPECS.iter().enumerate() {
            assert_eq!((row.kind as usize, row.kind.spec().keyword), (index, row.keyword));
            // `readdress` requires host names.
            let consul = if row.keyword.starts_with("agent ") { "consul" } else { "" };
            let text = format!("{consul}\naddresses names\nat 1s {}\nend 2s", row.example);
            let schedule = Schedule::parse(&text, &HOSTS).unwrap();
            assert_eq!(schedule.steps[0].fault.kind(), row.kind, "{}", row.example);
            assert!(!row.description.is_empty() && !row.proof.is_empty(), "{}", row.keyword);
            assert_eq!(row.keyword.parse(), Ok(row.kind));
            let alone = Schedule::parse(&format!("{consul}\nat 1s {}\nend 2s", row.keyword), &HOSTS);
            let needs_no_host = row.default_victim.is_some() || row.argument == FaultArgument::Cluster;
            assert_eq!(alone.is_ok(), needs_no_host, "{} alone", row.keyword);
        }
        assert!("what".parse::<ScheduleStepKind>().unwrap_err().contains("crash, boot, cut"));
        assert!(ScheduleStepKind::Heal.undoes_fault() && !ScheduleStepKind::Kill.undoes_fault());
    }
}
