//! Release gates: for each feature that an older hasup would get wrong, the first release that supports it.
//!
//! Releases share a cluster during an upgrade. Code therefore asks whether a member supports a [`Gate`] before it
//! writes a new replicated form or sends a new request, and messages take the release from the gate. No other shipped
//! code spells out a release.

use std::fmt;

/// The major, minor and patch number of a hasup release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release([u32; 3]);

impl Release {
    /// Parses a version such as `0.10.0`. Ignores a suffix such as `-rc1`.
    fn parse(version: &str) -> Option<Self> {
        let mut numbers = version.splitn(3, '.').map(|part| {
            let digits = part.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(part.len());
            part[..digits].parse().ok()
        });
        Some(Self([numbers.next()??, numbers.next()??, numbers.next()??]))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(formatter, "{major}.{minor}.{patch}")
    }
}

/// Declares [`Gate`] from a table whose rows are `Variant = [major, minor, patch]`.
macro_rules! gates {
    ($($(#[$doc:meta])+ $gate:ident = $release:expr,)+) => {
        /// A feature that only some releases of hasup support.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Gate {
            $($(#[$doc])+ $gate,)+
        }

        impl Gate {
            #[cfg(test)]
            const ALL: &[Self] = &[$(Self::$gate,)+];

            /// Returns the first release that supports the feature.
            pub const fn release(self) -> Release {
                match self {
                    $(Self::$gate => Release($release),)+
                }
            }
        }
    };
}

// Sorted by release. A row never changes once it is released: members that disagree on a gate apply commands
// differently, and snapshots record some of these releases.
gates! {
    /// The named sections of a Raft snapshot that every release reads.
    OriginalSnapshotSections = [0, 1, 0],

    /// Physical replication slots for the other data nodes. A standby would find no slot on an older primary.
    StandbySlots = [0, 2, 0],

    /// Format 2 of the codec, in which records can gain fields. An older member cannot decode it.
    EncodingFormat2 = [0, 3, 0],

    /// The history of the clients' PostgreSQL addresses. An older member would not record a change.
    AddressHistory = [0, 4, 0],
    /// Cluster-wide PostgreSQL settings and `pg_hba.conf` rules. An older member cannot decode their command.
    ClusterPostgresSettings = [0, 4, 0],
    /// A crash of PostgreSQL as the reason for a resignation. An older member cannot decode such an assignment.
    CrashReason = [0, 4, 0],
    /// The request for what the databases require of a machine. An older member cannot respond to it.
    DatabaseRequirements = [0, 4, 0],
    /// The application's password in the replicated store. An older member would drop it.
    StoredPassword = [0, 4, 0],
    /// Transactions and Consul's catalog. An older member cannot decode their commands.
    Transactions = [0, 4, 0],

    /// The request for a node's declarations. An older member cannot respond to it.
    Declarations = [0, 5, 0],
    /// Root's part of a join token. An older `hasup join` refuses the longer token.
    RootTokenPart = [0, 5, 0],

    /// Mirrored directories. An older member does not relay their messages.
    MirroredDirectories = [0, 6, 0],

    /// The request for the health of a node's declared items. An older member cannot respond to it.
    DeclaredHealth = [0, 8, 0],
    /// The checksum after root's part of a join token. An older `hasup join` refuses the longer token.
    TokenChecksum = [0, 8, 0],

    /// Consul's ACLs. An older member would not enforce them.
    Acls = [0, 9, 0],
    /// The list of members that a recovery excluded. An older member skips it in a snapshot.
    ExcludedMembers = [0, 9, 0],
    /// `hasup pause`. An older member would ignore the pause.
    Pause = [0, 9, 0],
    /// The operator's goals to rebuild or replace a node. An older member would ignore them.
    Rebuild = [0, 9, 0],
    /// The recent log for `hasup why` and `hasup logs`. An older member keeps none.
    RecentLog = [0, 9, 0],
    /// The request for the rows that a node has preserved for salvage. An older member preserves none.
    Salvage = [0, 9, 0],
    /// The requests about users' replication slots. An older member cannot respond to them.
    UserSlots = [0, 9, 0],
    /// Changing `wal_level`. An older member does not support the setting.
    WalLevel = [0, 9, 0],

    /// Transaction steps that read and compare nodes, services and checks. An older member cannot decode them.
    CatalogCompare = [0, 10, 0],
    /// The list of ended cluster epochs. An older member skips it in a snapshot.
    EndedEpochs = [0, 10, 0],

    /// Overruling an epoch, and banning a stale member from rejoining. An older member would record neither.
    Exclusions = [0, 11, 0],
    /// Conflict detection in the script of `hasup salvage export`. The script of an older node has none.
    SalvageConflicts = [0, 11, 0],
    /// A shutdown outside hasup as the reason for a resignation. An older Raft leader would not understand it.
    ShutdownReason = [0, 11, 0],
    /// The comparison of the replicated state between members. An older member does not understand the request.
    StateComparison = [0, 11, 0],
    /// The request for the last runs of timers. An older member cannot respond to it.
    TimerStamps = [0, 11, 0],

    /// Auth methods and templated policies. An older member would ignore templated policies, and drop the auth method
    /// of a token that it updates, which would then outlive the method.
    AuthMethods = [0, 13, 0],
    /// Consul's client agents. An older Raft leader neither understands their heartbeats nor watches them.
    ClientAgents = [0, 13, 0],
    /// The cluster options for Consul's datacenter and domain. An older member would drop them.
    ConsulNames = [0, 13, 0],
    /// The transaction verb `get-or-empty`. An older member cannot decode it.
    GetOrEmpty = [0, 13, 0],
    /// Restoring a Consul snapshot with its original indexes. An older member would lower them.
    IndexedRestore = [0, 13, 0],
    /// Prepared queries. An older member would not find them.
    PreparedQueries = [0, 13, 0],

    /// Named records in the replicated store. An older member cannot decode their command.
    NamedRecords = [0, 14, 0],

    /// Rotation of the CA. An older member would not confirm its steps.
    CaRotation = [0, 15, 0],
    /// The preview of the cluster's declarations before a join. An older member refuses the request.
    JoinPreview = [0, 15, 0],
    /// Notices between nodes. An older member does not understand the request.
    Notices = [0, 15, 0],
    /// Notifications by mail and webhook. An older member would not send them.
    Notifications = [0, 15, 0],
    /// The connection pool. An older member would not run it.
    Pool = [0, 15, 0],
    /// The update lock. An older Raft leader would not keep the active role away from the lock's holder.
    UpdateLock = [0, 15, 0],

    /// Checking proposed `pg_hba.conf` rules on the other nodes. An older member does not understand the notice.
    AccessRuleCheck = [0, 16, 0],
    /// Encrypted backup targets, session tokens and instance roles. An older member cannot use such a target.
    BackupEncryption = [0, 16, 0],
    /// A backup target with several stanzas. An older member reads only the first.
    BackupStanzas = [0, 16, 0],
    /// Version 2 of the state digest, which adds rejoin bans and overruled epochs. An older member computes version 1.
    Digest2 = [0, 16, 0],
    /// The Raft leader's report on the progress of each member. An older leader cannot give it.
    MemberProgress = [0, 16, 0],
    /// Restores to an LSN or a restore point, and from older backups as a fallback. An older member does neither.
    RestoreChoices = [0, 16, 0],
    /// The check for an unfinished takeover before a removal, in every kind of cluster. An older active node cannot
    /// respond in a cluster with a database or without mirrored directories.
    TakeoverCheck = [0, 16, 0],

    /// The timeline's ancestors in a restore plan. An older member would drop them.
    RestoreAncestors = [0, 17, 0],

    /// `hasup check` on a client agent. In an older release, the command needs a server.
    ClientAgentCheck = [0, 18, 0],
    /// Consul's keyring. An older agent would not follow a change of the gossip keys.
    Keyring = [0, 18, 0],
    /// Exclusive operations and the record of a rolling restart. An older member would start an operation beside
    /// another, and not perform its steps of a restart.
    Operations = [0, 18, 0],
    /// Identifying a problem by its code and subject. An older member identifies it by its text.
    ProblemKeys = [0, 18, 0],
    /// Rotation of the cluster secret. An older member would not take part in it.
    SecretRotation = [0, 18, 0],
    /// A Consul server's own saved services and checks. An older server changes only the catalog.
    ServerEntries = [0, 18, 0],
    /// The cluster option that admits unlisted Consul servers. An older member would drop it.
    UnlistedServers = [0, 18, 0],

    /// A Consul server removes the trace of a downgrade before it records its version. An older server may leave it.
    DowngradeTraceRemoval = [0, 19, 0],
    /// The record that a replaced cluster secret is in use again. An older member does not know it.
    RevivedSecret = [0, 19, 0],

    /// The cluster option for the cluster's name. An older member would drop it.
    ClusterName = [0, 21, 0],
    /// Payload files in the Raft log. They are local, but an older release cannot read them after a rollback.
    PayloadFiles = [0, 21, 0],
    /// Pools that listen on the network or have the operator's settings. An older member would ignore both.
    PoolSettings = [0, 21, 0],

    /// The record of lost and invalidated replication slots. An older active node would not keep it up to date.
    SlotIncidents = [0, 23, 0],

    /// Lost standbys leave the synchronous standby set of a large cluster. An older Raft leader would keep them.
    DropLostStandbys = [0, 24, 0],
    /// The request for the active node's statuses of mirrored directories. An older member cannot respond to it.
    MirrorStatuses = [0, 24, 0],
    /// Raising `max_wal_senders` and `max_replication_slots`. An older member would start PostgreSQL with its own
    /// limits, and mirror too few slots.
    RaisedReplicationLimits = [0, 24, 0],
    /// The parts of the archive in which a clock may have gone back, in a restore plan. An older member drops them.
    RestoreClockSetBack = [0, 24, 0],
    /// Preserved files in a node's response about salvage. An older requester cannot decode that response.
    SalvagedFiles = [0, 24, 0],
    /// Readiness: the checks of pages, the source of a rebuild, and handovers because of an obstacle. An older member
    /// checks no pages, and would take any source.
    Readiness = [0, 24, 0],
    /// The check for copies of logical slots before a switchover. An older member cannot decode the request.
    SlotCopies = [0, 24, 0],
    /// Declared roles and databases, rotated logins, the operator's certificates, shared pools and the view of the
    /// database. An older member would ignore their records, and cannot decode their requests.
    DatabaseService = [0, 24, 0],
    /// Upgrades of PostgreSQL's major version. An older member cannot decode their commit, and would promote former data.
    MajorUpgrade = [0, 24, 0],
    /// Zones and `durability=two_zones`. An older member cannot decode that option.
    Zones = [0, 24, 0],
    /// The option `max_read_lag`. An older member would ignore it, and its heartbeats do not carry the age of its data.
    ReadLag = [0, 24, 0],
    /// Replicas. An older member cannot decode their member records.
    Replicas = [0, 24, 0],
    /// A pair of sites. An older member would drop the site's state from the assignment, and promote a receiver.
    Sites = [0, 24, 0],
}

impl Gate {
    /// Returns whether hasup `version` supports the feature. A version that cannot be parsed supports none.
    pub fn is_supported_by(self, version: &str) -> bool {
        Release::parse(version).is_some_and(|release| release >= self.release())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Such a gate would stay closed even in a cluster in which every member runs this program.
    #[test]
    fn no_gate_is_later_than_this_release() {
        let later: Vec<_> = Gate::ALL.iter().filter(|gate| !gate.is_supported_by(env!("CARGO_PKG_VERSION"))).collect();
        assert!(later.is_empty(), "{later:?}");
    }

    #[test]
    fn gates_are_sorted_by_release() {
        for pair in Gate::ALL.windows(2) {
            assert!(pair[0].release() <= pair[1].release(), "{pair:?}");
        }
    }

    #[test]
    fn versions_are_compared_by_their_numbers() {
        assert_eq!(Gate::CatalogCompare.release().to_string(), "0.10.0");
        for version in ["0.10.0", "0.10.0-rc.1", "0.10.1", "0.100.0", "1.0.0"] {
            assert!(Gate::CatalogCompare.is_supported_by(version), "{version}");
        }
        for version in ["0.9.0", "0.9.11", "0.11", "0.11.x", "unknown", ""] {
            assert!(!Gate::CatalogCompare.is_supported_by(version), "{version}");
        }
    }
}
