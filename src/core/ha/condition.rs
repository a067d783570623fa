//! Problems of a node's machine. Heartbeats carry them, so that every node can report them to an operator.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize};

/// A problem of a node's machine or PostgreSQL, such as a full disk. Add new variants at the end, and to
/// [`NodeCondition::ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum NodeCondition {
    /// Raft has stopped because the disk is full. The node does not vote until space is free.
    RaftStoppedDiskFull,
    /// Raft has stopped for a reason other than a full disk.
    RaftStopped,
    /// One of the node's disks is full.
    DiskFull,
    /// One of the node's disks is nearly full.
    DiskLow,
    /// One of the node's disks is read-only, for example after an I/O error.
    DiskReadOnly,
    /// By the node's clock, another member's certificate is not valid, so it cannot open new connections to that
    /// member.
    ClocksDiffer,
    /// PostgreSQL's data directory contains no database, and no base backup is in progress.
    DatabaseMissing,
    /// PostgreSQL's data directory contains the database of another cluster.
    DatabaseForeign,
    /// PostgreSQL is running, but no other node can connect to it.
    PostgresUnreached,
    /// PostgreSQL serves existing connections but accepts no new ones.
    PostgresShut,
    /// PostgreSQL rejects its settings, so it would not start again after a stop.
    SettingsRefused,
    /// The node lacks a locale, library or program that a database uses.
    PartsMissing,
    /// The node could not run a service, address or hook that is declared for the active role.
    ServicesBlocked,
    /// PostgreSQL has just started, and rejects clients until the cluster's access rules are in force.
    AccessRulesPending,
    /// PostgreSQL keeps rejecting all clients, because the cluster's access rules are not in force.
    ClientsRejected,
    /// TCP connections between the node and a running member fail, and nothing shows that member to be at fault.
    LinkBroken,
    /// The node's database has a page with a wrong checksum, or a file that is missing or too short.
    DataDamaged,
    /// The standby has WAL to replay, and makes no progress with it for a reason other than
    /// [`Self::ReplayInterrupted`].
    ReplayStuck,
    /// The standby's replica of a mirrored directory is incomplete, cannot be written or has been behind for long.
    FilesBehind,
    /// A setting of PostgreSQL takes effect on the node only after a restart.
    SettingsPending,
    /// The node's links with all other nodes have been losing many packets.
    PacketLoss,
    /// One of the node's checks of itself has not run yet, or too long ago.
    Unchecked,
    /// The other members cannot connect to the node's peer port. It accompanies [`Self::LinkBroken`], and adds the
    /// direction.
    PeerPortUnreached,
    /// PostgreSQL refuses a setting of the cluster. Unlike with [`Self::SettingsRefused`], it still starts, with the
    /// last working value.
    ClusterSettingRefused,
    /// The node's own configuration of PostgreSQL turns `default_transaction_read_only` on, and the cluster's does not.
    ReadOnlyLocally,
    /// All of the standby's connection slots for clients stay in use. Its sessions would survive a promotion.
    ConnectionsExhausted,
    /// The standby's replay is paused, or a signal has stopped its startup process. Unlike with [`Self::ReplayStuck`],
    /// a failover that needs the node ends this at once.
    ReplayInterrupted,
    /// The standby's version of a collation is neither the recorded one nor that of the active node. An active node
    /// never reports this, and a standby does not if the active node shares the version.
    CollationsDiffer,
    /// The standby's replay advances, but so much received WAL is left that writes would wait long for its promotion.
    ReplayBehind,
}

/// Deserializes node conditions from their variant numbers in a heartbeat. Conditions that only a later release knows
/// are skipped, so the heartbeat is still accepted.
///
/// # Errors
/// The value is not a list of numbers.
pub fn deserialize_conditions<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeSet<NodeCondition>, D::Error> {
    let numbers = Vec::<u32>::deserialize(from)?;
    let known = |number: u32| NodeCondition::ALL.get(usize::try_from(number).ok()?).copied();
    Ok(numbers.into_iter().filter_map(known).collect())
}

impl NodeCondition {
    /// All node conditions, in declaration order.
    pub const ALL: [Self; 29] = [
        Self::RaftStoppedDiskFull,
        Self::RaftStopped,
        Self::DiskFull,
        Self::DiskLow,
        Self::DiskReadOnly,
        Self::ClocksDiffer,
        Self::DatabaseMissing,
        Self::DatabaseForeign,
        Self::PostgresUnreached,
        Self::PostgresShut,
        Self::SettingsRefused,
        Self::PartsMissing,
        Self::ServicesBlocked,
        Self::AccessRulesPending,
        Self::ClientsRejected,
        Self::LinkBroken,
        Self::DataDamaged,
        Self::ReplayStuck,
        Self::FilesBehind,
        Self::SettingsPending,
        Self::PacketLoss,
        Self::Unchecked,
        Self::PeerPortUnreached,
        Self::ClusterSettingRefused,
        Self::ReadOnlyLocally,
        Self::ConnectionsExhausted,
        Self::ReplayInterrupted,
        Self::CollationsDiffer,
        Self::ReplayBehind,
    ];

    /// Returns whether the condition has already stopped something that the node needs to do, rather than being a
    /// warning.
    pub fn is_critical(self) -> bool {
        !matches!(
            self,
            Self::DiskLow
                | Self::PostgresUnreached
                | Self::SettingsRefused
                | Self::PartsMissing
                | Self::ServicesBlocked
                | Self::AccessRulesPending
                | Self::LinkBroken
                | Self::ReplayStuck
                | Self::FilesBehind
                | Self::SettingsPending
                | Self::PacketLoss
                | Self::Unchecked
                | Self::PeerPortUnreached
                | Self::ClusterSettingRefused
                | Self::ReadOnlyLocally
                | Self::ConnectionsExhausted
                | Self::ReplayInterrupted
                | Self::CollationsDiffer
                | Self::ReplayBehind
        )
    }

    /// Describes the condition of the node called `name` for an operator, with advice.
    pub fn describe(self, name: &str) -> String {
        match self {
            Self::RaftStoppedDiskFull => {
                format!(
                    "{name}'s Raft has stopped because the disk is full. Free some space there; Raft then \
                    continues by itself"
                )
            }
            Self::RaftStopped => format!("{name}'s Raft has stopped. The log of hasup there shows why"),
            Self::DiskFull => format!("{name}'s disk is full: free some space there"),
            Self::DiskLow => format!("{name}'s disk is nearly full: free some space there"),
            Self::DiskReadOnly => format!(
                "{name}'s disk takes no writes: it is read-only or has failed. `dmesg` there shows why. Stop hasup \
                 there, repair and mount the disk, then start hasup again"
            ),
            Self::ClocksDiffer => format!(
                "{name}'s clock and that of another member differ by a day or more, so certificates are refused and \
                 the two cannot connect. Run `date -u` on each node to see which clock is wrong, and correct it \
                 (`timedatectl set-ntp true`). hasup then continues by itself"
            ),
            Self::DatabaseMissing => format!(
                "{name}'s database is missing: its data directory contains none. If the disk is not mounted, stop \
                 hasup there, mount it, and start hasup again. If the database is lost, run \
                 `hasup nodes remove {name}` on another node and `hasup destroy --yes` on {name}, then join again"
            ),
            Self::DatabaseForeign => format!(
                "{name}'s data directory contains the database of another cluster. hasup neither starts nor changes \
                 it. Stop hasup there, restore or mount the right data directory, then start hasup again"
            ),
            Self::PostgresShut => format!(
                "{name}'s PostgreSQL accepts no new connections, so the node cannot serve clients as the active node. \
                 Check whether the main PostgreSQL process there is stopped (state T in `ps`); `kill -CONT` resumes \
                 it. Otherwise PostgreSQL's log shows why. End that process with `kill -KILL`, and hasup starts \
                 PostgreSQL again"
            ),
            Self::PartsMissing => format!(
                "{name} lacks a locale, library or program that a database uses, so clients cannot use that database \
                 fully while {name} is active. `hasup status` on {name} names what to install"
            ),
            Self::ServicesBlocked => {
                format!("{name} could not run the services of the active node. `hasup services` on {name} shows why")
            }
            Self::AccessRulesPending => {
                format!("{name}'s PostgreSQL admits no clients until it has loaded the cluster's pg_hba.conf rules")
            }
            Self::ClientsRejected => format!(
                "{name}'s PostgreSQL admits no clients, because the cluster's pg_hba.conf rules are not in force \
                 there. `hasup status` on {name} shows why"
            ),
            Self::LinkBroken | Self::PeerPortUnreached => format!(
                "{name} cannot connect to another node that runs, or accepts no connections from it, so the next failure \
                 of a node may stop writes. `hasup status` on {name} names that node"
            ),
            Self::DataDamaged => format!(
                "{name}'s database is damaged, so queries there may fail or miss rows. `hasup status` on {name} names \
                 the tables and the remedy"
            ),
            Self::ReplayStuck => format!(
                "{name} receives WAL but does not replay it, so it serves old data and could not take over. `hasup \
                 status` on {name} shows why"
            ),
            Self::ReplayInterrupted => format!(
                "{name} receives WAL but does not replay it, so it serves old data and would be slow to take over. \
                 `hasup status` on {name} shows why"
            ),
            Self::CollationsDiffer => format!(
                "{name} has another version of glibc or ICU than the indexes and the active node, so queries there may \
                 miss rows. `hasup status` on {name} names the databases. Install the same version on all nodes. If you \
                 are upgrading them one by one, force the switchover and then reindex, as `hasup manual postgres` explains"
            ),
            Self::ReplayBehind => format!(
                "{name} has received much more WAL than it has replayed, so it serves old data, and writes would wait \
                 for its replay if it took over. Wait until it has caught up. If this lasts, check the disk and the load \
                 there"
            ),
            Self::FilesBehind => {
                format!("{name} lacks files of a mirrored directory and is not catching up. `hasup files` shows why")
            }
            Self::SettingsPending => format!(
                "{name}'s PostgreSQL still runs with the earlier value of a setting. `hasup postgres restart --all` \
                 applies the new one"
            ),
            Self::PacketLoss => format!(
                "{name} loses many packets, so commits may be slow and its heartbeats may fail. Check its network \
                 interface, cable and switch port"
            ),
            Self::Unchecked => format!("{name} has not finished checking itself, so it is unknown whether it is ready"),
            Self::SettingsRefused => format!(
                "{name}'s PostgreSQL does not accept its settings and cannot start with them. `hasup status` on {name} \
                 names them"
            ),
            Self::ClusterSettingRefused => format!(
                "{name}'s PostgreSQL refuses a setting of the cluster, so clients that depend on it fail there. `hasup \
                 status` names the setting"
            ),
            Self::ReadOnlyLocally => format!(
                "{name}'s own configuration of PostgreSQL turns default_transaction_read_only on, so clients cannot \
                 write while {name} is active. Run `ALTER SYSTEM RESET default_transaction_read_only` and `SELECT \
                 pg_reload_conf()` there, or remove the setting from that node's configuration files"
            ),
            Self::ConnectionsExhausted => format!(
                "{name}'s PostgreSQL has no connection left for clients, so they would be locked out if {name} became \
                 active. End idle sessions there, or use a connection pool"
            ),
            Self::PostgresUnreached => format!(
                "{name}'s PostgreSQL cannot be reached from any other node, so new clients and restarting standbys may \
                 be unable to connect while {name} is active. Open its port in the firewall, or correct \
                 `postgres.advertise` there"
            ),
        }
    }

    /// Returns whether the condition concerns a disk that accepts no writes or soon will not.
    pub fn is_disk_problem(self) -> bool {
        matches!(self, Self::DiskFull | Self::DiskLow | Self::RaftStoppedDiskFull | Self::DiskReadOnly)
    }

    /// Returns whether the condition has stopped Raft, so that the node does not vote.
    pub fn is_raft_stopped(self) -> bool {
        matches!(self, Self::RaftStoppedDiskFull | Self::RaftStopped)
    }

    /// Returns whether the condition prevents clients' writes from being stored.
    pub fn stops_writes(self) -> bool {
        matches!(self, Self::DiskFull | Self::DiskReadOnly)
    }
}
