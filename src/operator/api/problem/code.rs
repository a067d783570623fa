//! The codes of problems. A released code keeps its name and meaning, and the manual lists each with its procedure.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

macro_rules! problem_codes {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $advice:literal;)*) => {
        /// The kind of a problem. Later releases add codes.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
        #[serde(rename_all = "snake_case")]
        pub enum ProblemCode {
            $($(#[$doc])* $variant,)*
            /// The problem comes from a node of another release, which has no code for it or an unknown one.
            #[serde(other)]
            Unknown,
        }

        impl ProblemCode {
            /// All codes that this release reports.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the code's name, as in JSON.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                    Self::Unknown => "unknown",
                }
            }

            /// Returns the usual remedy for problems of this kind.
            pub fn advice(self) -> &'static str {
                match self {
                    $(Self::$variant => $advice,)*
                    Self::Unknown => "follow the message",
                }
            }
        }
    };
}

impl ProblemCode {
    /// Returns the code of this release that is called `name`.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == name)
    }

    /// Returns whether this code is about a pair of sites.
    pub fn concerns_sites(self) -> bool {
        self.as_str().starts_with("site_") || self == Self::NoWritingSite
    }

    /// Returns whether the manual has a procedure for this code.
    pub fn has_procedure(self) -> bool {
        self != Self::Unknown
    }
}

problem_codes! {
    /// This node reaches no majority of the voters.
    NoQuorum = "no_quorum", "start the other nodes or repair the network; if they are lost, run `hasup recover`";
    /// No node accepts writes.
    WritesBlocked = "writes_blocked", "take the next step that `hasup status` names";
    /// No node has the active role.
    NoActiveNode = "no_active_node", "run `hasup why`";
    /// Too few synchronous standbys stream.
    CommitsWaiting = "commits_waiting", "repair a standby, or lower `durability`";
    /// A node accepts writes that no other node has.
    MinorityWrites = "minority_writes", "restore the quorum";
    /// This node was removed or excluded, or is a clone.
    NotAMember = "not_a_member", "run `hasup rejoin`, or `hasup destroy` and `hasup join`";
    /// A recovery has left fewer than three nodes.
    NodesExcluded = "nodes_excluded", "let the excluded nodes rejoin, join new ones, or remove them";
    /// A wrongly recovered machine may accept writes.
    RecoveryOverruled = "recovery_overruled", "switch that machine off, then run `hasup recover --acknowledge`";
    /// The members' replicated states differ.
    StoreDiverged = "store_diverged", "unless it is repaired automatically, run `hasup repair --from NODE`";
    /// This node cannot decode a replicated record.
    RecordUnreadable = "record_unreadable", "run the same release on all nodes";
    /// Automatic failover is paused.
    Paused = "paused", "run `hasup resume`";
    /// Failover has stopped at `role_changes_per_hour`.
    FailoverLimit = "failover_limit", "find the cause in `hasup history`, then run `hasup promote`";
    /// Crashes keep moving the active role.
    FrequentFailovers = "frequent_failovers", "fix the cause, then run `hasup switchover`";
    /// All standbys are marked `nofailover`.
    NoFailoverCandidate = "no_failover_candidate", "run `hasup nodes set NODE nofailover=false`";
    /// A node's setting `zone` is not applied, because all writes would block.
    ZoneRefused = "zone_refused", "add a data node in another zone, or correct the setting";
    /// The number of nodes is even.
    EvenNodeCount = "even_node_count", "add a node or a witness";
    /// There are three or more nodes, but fewer than three vote.
    TooFewVoters = "too_few_voters", "wait until the others have joined; `hasup status` there shows for what";
    /// A node is held back on the former major version of PostgreSQL.
    MajorUpgradeUnfinished = "major_upgrade_unfinished", "run `hasup postgres upgrade --finish` or `--roll-back`";
    /// The overlap of a CA rotation is in its last week, or over.
    CaRotation = "ca_rotation", "give clients the new CA, then run `hasup ca rotate --finish`";
    /// A recovery has undone a rotation of the cluster secret.
    SecretRotationLost = "secret_rotation_lost", "run `hasup secret rotate`, unless a node repeats it";
    /// A receiver gets no notifications.
    ReceiverFailing = "receiver_failing", "correct the receiver, then run `hasup notify test`";
    /// The other site does not respond.
    SiteUnreachable = "site_unreachable", "check the other site and the network to it";
    /// The following site is more than a minute behind.
    SiteLagging = "site_lagging", "run `hasup status` at the following site";
    /// The following site could not take over without loss.
    SiteNotReady = "site_not_ready", "run `hasup status` at the following site";
    /// This site was promoted by force, and the other may still accept writes.
    SiteUnfenced = "site_unfenced", "stop the other site, or let the sites reach each other";
    /// This site does not write until the other confirms that it has not taken over.
    SiteUnconfirmed = "site_unconfirmed", "if the other site was not promoted, run `hasup site resume`";
    /// Both sites were promoted by force, and have stopped.
    SiteConflict = "site_conflict", "run `hasup site promote --accept-loss` at the site to keep";
    /// A site switchover does not finish, and no site is known to write.
    SiteSwitchoverStuck = "site_switchover_stuck", "let the sites reach each other, and run `hasup site` at both";
    /// Each site follows the other.
    NoWritingSite = "no_writing_site", "run `hasup site promote --accept-loss` at the site with the newest data";
    /// A node's heartbeats do not arrive.
    NodeUnreachable = "node_unreachable", "check the node and the network; replace a lost node";
    /// A lost node's place is kept for a new machine.
    NodeBeingReplaced = "node_being_replaced", "run `hasup join` there with the same name";
    /// A removal has not finished.
    NodeBeingRemoved = "node_being_removed", "wait; `hasup status` shows for what";
    /// A node needs an operator.
    NodeFailed = "node_failed", "run `hasup status` there";
    /// A member runs on two machines.
    NodeCloned = "node_cloned", "switch the clone off";
    /// hasup is stopping on this node.
    NodeStopping = "node_stopping", "start hasup again";
    /// hasup does not respond on this machine, so another node has answered.
    LocalNodeDown = "local_node_down", "start hasup, or run `journalctl -u hasup`";
    /// The control loop of this node hangs.
    StatusStale = "status_stale", "run `journalctl -u hasup` there";
    /// A node's checks of itself are overdue, or its list of problems from before a restart is lost.
    ProblemsUnknown = "problems_unknown", "if this lasts, check the disk and the log there";
    /// hasup repeatedly gets no CPU time on this node.
    NodeStarved = "node_starved", "check the machine's load, swapping and CPU limits";
    /// One of this node's health checks fails.
    CheckFailing = "check_failing", "run `hasup status --checks`";
    /// A node's Raft has stopped, so it does not vote.
    RaftStopped = "raft_stopped", "free disk space, or run `journalctl -u hasup` there";
    /// A disk is nearly full.
    DiskLow = "disk_low", "free some space";
    /// A disk is full.
    DiskFull = "disk_full", "free some space";
    /// A disk accepts no writes.
    DiskReadOnly = "disk_read_only", "stop hasup there, and repair the disk";
    /// A disk cannot be checked.
    DiskUnchecked = "disk_unchecked", "check the permissions and the kernel's log";
    /// Clocks differ by more than three seconds; critical if certificates are refused.
    ClocksDiffer = "clocks_differ", "correct the wrong clock";
    /// A node's certificate was not renewed.
    CertificateExpiring = "certificate_expiring", "find the cause with `journalctl -u hasup` there";
    /// A member's host name does not resolve.
    NameUnresolved = "name_unresolved", "check the name with `getent hosts`";
    /// Heartbeats pass only over TCP.
    UdpBlocked = "udp_blocked", "open the peer port for UDP";
    /// A node cannot connect to another one that runs.
    LinkBroken = "link_broken", "open the peer port for TCP between all nodes";
    /// A node keeps losing packets.
    PacketLoss = "packet_loss", "check the node's interface, cable and switch port";
    /// A node's new address is not in the store.
    AddressUnrecorded = "address_unrecorded", "run `hasup nodes moved` on every node";
    /// An unknown machine has a virtual address of the cluster.
    AddressHeldElsewhere = "address_held_elsewhere", "open the ports to the address, or remove the address there";
    /// PostgreSQL does not start, write or replicate.
    PostgresFailed = "postgres_failed", "correct the error in the message";
    /// A standby does not stream from the active node.
    StandbyNotStreaming = "standby_not_streaming", "run `hasup status` there";
    /// A delayed replica is held, can no longer follow the cluster, or is far behind its delay.
    DelayedReplicaStopped = "delayed_replica_stopped", "resume or rebuild it, as the message says";
    /// A standby makes no progress with the replay of its WAL, or is far behind with it.
    ReplayStuck = "replay_stuck", "run `hasup status` there";
    /// No other node can connect to a node's PostgreSQL.
    PostgresUnreachable = "postgres_unreachable", "open PostgreSQL's port, or correct `postgres.advertise`";
    /// PostgreSQL accepts no new connections.
    PostgresNotAccepting = "postgres_not_accepting", "resume or kill PostgreSQL's main process";
    /// PostgreSQL listens on a declared address only on other nodes.
    PostgresNotListening = "postgres_not_listening", "correct `postgres.listen`, then restart the node";
    /// hasup's checks of PostgreSQL fail.
    PostgresUnchecked = "postgres_unchecked", "read PostgreSQL's log";
    /// PostgreSQL cannot use the configured certificate, or it expires soon.
    PostgresCertificate = "postgres_certificate", "renew or correct the certificate and its key";
    /// The data directory has no database.
    DatabaseMissing = "database_missing", "mount its disk, or replace the node";
    /// The data directory has another cluster's database.
    DatabaseForeign = "database_foreign", "mount this cluster's disk";
    /// A node's database has a bad page, or a file that is too short.
    DataDamaged = "data_damaged", "rebuild that node from a healthy one";
    /// A setting makes transactions read-only.
    DatabaseReadOnly = "database_read_only", "reset `default_transaction_read_only`";
    /// The application's role may not connect to its database.
    DatabaseClosed = "database_closed", "run the statement in the message";
    /// Transaction IDs or multixacts are running out; critical once writes fail.
    Wraparound = "wraparound", "end what holds VACUUM back, then run `VACUUM`";
    /// The primary completes no checkpoints, so its WAL keeps growing.
    CheckpointsStalled = "checkpoints_stalled", "read PostgreSQL's log";
    /// It is unknown whether a node's database has diverged.
    TimelinesUnknown = "timelines_unknown", "run `hasup nodes rebuild`";
    /// PostgreSQL refuses a setting.
    SettingsRejected = "settings_rejected", "correct the setting";
    /// A setting has no effect.
    SettingIneffective = "setting_ineffective", "remove what overrides the setting, or run `hasup postgres restart`";
    /// Some commits do not wait for a standby.
    WeakCommitSettings = "weak_commit_settings", "reset `synchronous_commit` there";
    /// PostgreSQL admits no clients, as the access rules are not in force.
    ClientsRejected = "clients_rejected", "if this lasts, run `hasup status` there";
    /// The access rules cannot be loaded or stored.
    AccessRulesFailed = "access_rules_failed", "correct the error in the message";
    /// PostgreSQL rejects the stored password of `app`.
    PasswordRejected = "password_rejected", "run `hasup password`";
    /// No connection is left for clients.
    ConnectionsExhausted = "connections_exhausted", "end idle sessions, or use the pool";
    /// A node lacks a locale, library or program that a database uses.
    SoftwareMissing = "software_missing", "install what `hasup status` there names";
    /// A node sorts text differently than the indexes expect.
    CollationMismatch = "collation_mismatch", "use the same libraries on all nodes, or reindex";
    /// A tablespace lies outside the data directory.
    ExternalTablespace = "external_tablespace", "move its tables to `pg_default`, and drop the tablespace";
    /// A file in the data directory would make base backups fail.
    BaseBackupBlocked = "base_backup_blocked", "move the file away, or correct its owner";
    /// Your own `archive_command` fails.
    ArchiveCommandFailing = "archive_command_failing", "correct `archive_command`";
    /// Prepared transactions stay pending, or no more can be prepared.
    PreparedTransactions = "prepared_transactions", "commit or roll back the transactions in `pg_prepared_xacts`";
    /// A replication slot of yours is lost, unusable or not synchronized.
    ReplicationSlot = "replication_slot", "repair or drop the slot, or raise the limit in the message";
    /// A declared service does not run, or could not.
    DeclaredService = "declared_service", "run `hasup services` there";
    /// A declared address is not assigned, or could not be.
    DeclaredAddress = "declared_address", "run `hasup services` there";
    /// A hook has failed, or could not run.
    DeclaredHook = "declared_hook", "run `journalctl -u hasup-root` there";
    /// A mirrored directory has a problem.
    DeclaredFiles = "declared_files", "run `hasup files`";
    /// `declared.toml` is not in effect.
    DeclarationsInvalid = "declarations_invalid", "correct the file, then run `systemctl reload hasup-root`";
    /// `declared.toml` differs between the nodes.
    DeclarationsDiffer = "declarations_differ", "run `hasup config pull`";
    /// A node's `declared.toml` cannot be compared with the others.
    DeclarationsUnchecked = "declarations_unchecked", "let hasup's user read `declared.toml` there";
    /// A service was stopped manually.
    ServiceStopped = "service_stopped", "run `hasup services start`";
    /// A node has a declared address in its own network configuration.
    AddressStatic = "address_static", "remove the address from the node's network configuration";
    /// A mirrored directory has no equal replica.
    FilesNotReplicated = "files_not_replicated", "run `hasup files`";
    /// The last backup failed.
    BackupFailed = "backup_failed", "correct the error, then run `hasup backup now`";
    /// No backup was completed in time.
    BackupOverdue = "backup_overdue", "run `hasup backup status`";
    /// The target was not listed for a day.
    BackupUnlisted = "backup_unlisted", "run `hasup backup now`";
    /// The target has lost something, and a full backup is due.
    BackupNeedsFull = "backup_needs_full", "wait; `hasup backup list` shows what can be restored";
    /// A backup found damaged data pages.
    BackupPageErrors = "backup_page_errors", "run `hasup postgres verify`";
    /// Changes of keys and settings are not backed up.
    BackupKeysFailed = "backup_keys_failed", "correct the error in the message";
    /// A node could not make backups if it were active.
    BackupNodeUnfit = "backup_node_unfit", "correct the error in the message";
    /// WAL is not archived, or too late.
    WalArchiveBehind = "wal_archive_behind", "repair the backup target";
    /// The archive lacks WAL.
    WalArchiveGap = "wal_archive_gap", "wait for the next full backup";
    /// The backups need a key that was never printed.
    RecoveryKeyUnsaved = "recovery_key_unsaved", "run `hasup backup key`";
    /// The last test restore failed.
    TestRestoreFailed = "test_restore_failed", "run `hasup backup now --full`, then `hasup backup verify`";
    /// No test restore has passed in time.
    TestRestoreOverdue = "test_restore_overdue", "run `hasup backup verify`";
    /// A restored cluster runs no services.
    RestoreOnHold = "restore_on_hold", "run `hasup restore --confirm-original-gone`";
    /// Restored subscriptions and archiving are still off.
    RestoreNotResumed = "restore_not_resumed", "correct the error in the message";
    /// A restored cluster has no backups.
    RestoreWithoutBackups = "restore_without_backups", "run `hasup backup enable` with a new target";
    /// Clients of a node's pool fail or wait.
    PoolFailed = "pool_failed", "run `hasup pool`";
    /// The pools could exceed `max_connections`.
    PoolTooLarge = "pool_too_large", "raise `max_connections`, or lower the pool's size";
    /// The pool cannot enforce an access rule, and rejects clients instead.
    PoolRuleUnenforceable = "pool_rule_unenforceable", "remove or rewrite the access rule";
    /// The pool's role or functions cannot be changed.
    PoolSetupFailed = "pool_setup_failed", "correct the error in the message";
    /// A system update has failed.
    UpdateFailed = "update_failed", "repair the packages there";
    /// A node has held the update lock for an hour.
    UpdateLockHeld = "update_lock_held", "if nothing runs there, run `hasup updates release`";
    /// An update or a reboot is waiting.
    UpdatePostponed = "update_postponed", "remove the obstacle that `hasup updates` names";
    /// Some nodes update without the lock.
    UpdatesUncoordinated = "updates_uncoordinated", "run `hasup updates enable` there";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_exactly_the_codes_with_their_advice() {
        let (_, tables) = include_str!("../../../manual/problems.md").split_once("\n## Codes\n").unwrap();
        let rows = tables.lines().filter_map(|line| line.strip_prefix("| [`")?.strip_suffix(" |"));
        let listed: Vec<_> = rows.map(|row| (row.split('`').next(), row.rsplit(" | ").next())).collect();
        let known: Vec<_> = ProblemCode::ALL.iter().map(|code| (Some(code.as_str()), Some(code.advice()))).collect();
        assert_eq!(listed, known);
    }

    #[test]
    fn json_has_the_listed_names_and_accepts_later_ones() {
        for code in ProblemCode::ALL {
            assert_eq!(serde_json::to_value(code).unwrap(), code.as_str());
        }
        assert_eq!(serde_json::from_str::<ProblemCode>("\"added_later\"").unwrap(), ProblemCode::Unknown);
    }
}
