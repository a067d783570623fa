//! The model of PostgreSQL: the behaviour that the failover protocol depends on, including the real server's pitfalls.
//!
//! - A crash keeps flushed WAL and loses the rest. Local WAL is replayed before the position is known (L10).
//! - Each WAL sender acknowledges commits by its own copy of `synchronous_standby_names`, applied to all connected
//!   standbys. The checkpointer decides whether commits wait at all, and reloads the setting with a delay (L18).
//! - A WAL receiver is slow to exit, or hangs. A promotion starts at the end of the WAL and takes the next free
//!   timeline.
//! - PostgreSQL counts connections, not standbys. If commits wait for more than one, only a replication slot per member
//!   keeps a standby from counting twice.

use hasup_base::types::{BootTime, Generation, WalPosition};
use hasup_ha::record::DataMember;
use hasup_ha::view::{ReplicationSource, SyncStandbyNames};

use crate::wal::{PrimaryInstance, Wal};

/// The process state of a simulated PostgreSQL server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerState {
    /// No process is left.
    Stopped,
    /// Starting, and not yet accepting connections.
    Starting,
    /// In recovery.
    Standby,
    /// In recovery, with a promotion in progress.
    Promoting,
    /// Accepting writes.
    Primary,
}

/// The simulated PostgreSQL server and data directory of one node.
#[derive(Debug, Clone)]
pub struct SimPostgres {
    pub run: ServerState,
    /// The postmaster's start counter. Events of an earlier start are ignored.
    pub epoch: u64,
    /// The time at which the previous postmaster exited, on the machine's clock.
    pub ended_at: Option<BootTime>,
    /// The flushed WAL.
    pub wal: Wal,
    /// The end of the WAL in memory, on a primary.
    pub insert: u64,
    /// Whether all local WAL has been replayed since the start.
    pub is_replayed: bool,
    /// The replay position until then. A correct node does not report it as its WAL position.
    pub replay: u64,
    /// Whether a WAL receiver has run since the start.
    pub receiver_started: bool,
    /// The stream that the receiver reads, if one exists.
    pub receiver: Option<usize>,
    /// Whether a connection attempt is scheduled.
    pub is_connecting: bool,
    pub has_standby_signal: bool,
    /// The node that the WAL receiver may follow.
    pub follows: Option<ReplicationSource>,
    /// The machine that `follows` means if it names the other site.
    pub remote_source: usize,
    /// Whether a rebuild must first extract the diverged WAL, because the node has begun it as a receiver (L38).
    pub needs_salvage: bool,
    /// Whether the server only fetches WAL from another standby, under a name that commits never wait for.
    pub is_fetching: bool,
    /// The revoked generation and the end of WAL at the start of each fetch.
    pub fetch_starts: Vec<(Generation, WalPosition)>,
    /// The value of `synchronous_standby_names` in the configuration file.
    pub sync_names: SyncStandbyNames,
    /// Whether the checkpointer has reloaded the current `synchronous_standby_names`.
    pub is_sync_names_loaded: bool,
    /// Whether commits wait for standbys at all, as of the checkpointer's last reload.
    pub commits_wait: bool,
    /// Whether replication connections are admitted.
    pub admits_standbys: bool,
    /// Whether a clean shutdown is in progress, so that no more writes are accepted.
    pub is_stopping: bool,
    /// The index of the primary instance whose WAL this server writes.
    pub instance: usize,
    /// The LSN of the server's promotion.
    pub promoted_at: u64,
    /// The generation in which the server was promoted.
    pub promoted: Generation,
    /// The highest commit that was acknowledged to a client since the start.
    pub acknowledged: u64,
    /// The timeline that the promotion in progress should take.
    pub promoting_to: u32,
    /// The highest timeline number that has a history file here.
    pub history_files: u32,
    /// Whether the WAL position can be read from the files of the stopped server.
    pub is_readable: bool,
    /// Whether a WAL flush is in progress.
    pub is_flushing: bool,
    /// The position that the control file of an incomplete base backup shows.
    pub partial_backup_position: Option<WalPosition>,
    /// Whether the server was started for minority writes (L28).
    pub accepts_minority_writes: bool,
    /// Whether the server is crashing, rather than being stopped by hasup.
    pub is_crashing: bool,
    /// Whether the server was shut down cleanly, and has not started since.
    pub is_shut_down: bool,
    /// The number of starts so far.
    pub starts: u64,
}

impl SimPostgres {
    /// Creates a stopped server that has `wal`.
    pub fn new(wal: Wal) -> Self {
        let end = wal.end();
        Self {
            run: ServerState::Stopped,
            epoch: 0,
            ended_at: None,
            wal,
            insert: end,
            is_replayed: false,
            replay: 0,
            receiver_started: false,
            receiver: None,
            is_connecting: false,
            has_standby_signal: true,
            follows: None,
            remote_source: 0,
            needs_salvage: false,
            is_fetching: false,
            fetch_starts: Vec::new(),
            sync_names: SyncStandbyNames::BlockAll,
            is_sync_names_loaded: true,
            commits_wait: true,
            admits_standbys: true,
            is_stopping: false,
            instance: 0,
            promoted_at: 0,
            promoted: Generation(0),
            acknowledged: 0,
            promoting_to: 0,
            history_files: 1,
            is_readable: true,
            is_flushing: false,
            partial_backup_position: None,
            accepts_minority_writes: false,
            is_crashing: false,
            is_shut_down: false,
            starts: 0,
        }
    }

    /// Returns whether the server accepts writes.
    pub fn is_primary(&self) -> bool {
        self.run == ServerState::Primary
    }

    /// Returns whether standbys can stream or take a base backup from this server. Minority writes rule that out.
    pub fn is_source(&self) -> bool {
        self.is_primary() && !self.accepts_minority_writes
    }

    /// Returns whether the server is a standby from which others can fetch WAL.
    pub fn can_serve_fetch(&self) -> bool {
        matches!(self.run, ServerState::Standby | ServerState::Promoting) && (self.is_replayed || self.receiver_started)
    }

    /// Returns the end of valid WAL as L10 defines it, or `None` while it cannot be known.
    pub fn position(&self, instances: &[PrimaryInstance], understates: bool) -> Option<WalPosition> {
        let end = self.wal.position(instances);
        match self.run {
            ServerState::Stopped => self.is_readable.then_some(end),
            ServerState::Starting => None,
            ServerState::Standby | ServerState::Promoting if self.is_replayed || self.receiver_started => Some(end),
            ServerState::Standby | ServerState::Promoting => {
                understates.then(|| self.wal.prefix(self.replay).position(instances))
            }
            ServerState::Primary => Some(end),
        }
    }
}

/// One simulated replication connection. Its WAL sender and WAL receiver can exit independently.
#[derive(Debug, Clone)]
pub struct ReplicationStream {
    /// The node of the WAL sender.
    pub primary: usize,
    /// The start counter of the sender's postmaster.
    pub primary_epoch: u64,
    /// The node of the WAL receiver.
    pub standby: usize,
    /// The start counter of the receiver's postmaster.
    pub standby_epoch: u64,
    /// The node and data incarnation that form the standby's application name.
    pub member: DataMember,
    /// The generation that the receiver's credentials were issued for.
    pub generation: Generation,
    /// Whether this is a WAL fetch: the sender is or was a standby, and commits never wait for the receiver's name.
    pub is_fetch: bool,
    /// Whether the sender is a standby at a paired site, and this is no WAL fetch.
    pub is_cascading: bool,
    /// Whether the receiver is at the other site, so that no commit waits for it.
    pub is_remote: bool,
    /// The sender's WAL history, except that the end of its last stretch may be outdated.
    pub history: Wal,
    /// The flush position that the standby has reported, if any.
    pub flushed: Option<u64>,
    /// The LSN up to which WAL was sent.
    pub sent: u64,
    /// The end of the primary's WAL when the connection was made.
    pub target: u64,
    /// Whether a message is in flight.
    pub is_busy: bool,
    /// Whether this standby is synchronous, by the sender's own copy of `synchronous_standby_names`.
    pub counts: bool,
    /// The number of standbys that must acknowledge a commit, by the sender's own copy of that setting.
    pub k: u32,
    /// Whether the WAL sender is running.
    pub sender: bool,
    /// Whether the WAL receiver is running.
    pub receiver: bool,
}

impl ReplicationStream {
    /// Returns whether the sender passes on WAL that it receives, which may be that of a later primary.
    pub fn forwards(&self) -> bool {
        self.is_fetch || self.is_cascading
    }

    /// Returns whether the standby is streaming and has caught up.
    pub fn has_caught_up(&self) -> bool {
        self.sender && self.flushed.is_some_and(|lsn| lsn >= self.target)
    }
}

/// Returns a WAL sender's reading of `synchronous_standby_names`: whether `member` is synchronous, and how many
/// standbys must acknowledge.
pub fn sync_membership(names: &SyncStandbyNames, member: &DataMember) -> (bool, u32) {
    match names {
        SyncStandbyNames::BlockAll => (false, 1),
        SyncStandbyNames::Set(set) => (set.k > 0 && set.members.contains(member), set.k),
    }
}
