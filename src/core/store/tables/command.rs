//! The commands of the replicated state machine and its replies.

use std::fmt;

use hasup_base::codec::{self, EncodingFormat};
use hasup_base::config::ClusterPostgresConfig;
use hasup_base::types::{ClusterEpoch, Generation, NodeId, NodeName};
use hasup_ha::planned_switchover::PlannedSwitchover;
use hasup_ha::record::{
    Assignment, ClusterIdentity, ClusterOptions, ClusterSecrets, ClusterTimeouts, HistoryEvent, JoinToken, Member,
    MemberKind, OperatorGoals,
};
use serde::{Deserialize, Serialize};

use super::Bytes;
use super::records::{self, StoredRecord};
use super::state::ReplicatedState;
use super::transaction::{Found, TransactionFailure, TransactionStep};

/// The maximum length of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 4 << 10;
/// The maximum length of a value, in bytes. The same as in Consul.
pub const VALUE_BYTES_MAX: usize = 512 << 10;
/// The maximum size in bytes of a transaction's read results that are cached for a duplicate request.
pub(super) const CACHED_RESULT_BYTES_MAX: usize = 4 << 10;

/// The payload of a Raft log entry: a command with the request id that makes retries idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// A random id chosen by the requester. A duplicate with the same id gets the original reply and changes nothing.
    pub request_id: u128,
    /// The proposer's wall clock in milliseconds since the Unix epoch. This is the state machine's only source of time.
    pub at_ms: u64,
    pub command: Command,
    /// Events that are added to the history if and only if the command is applied.
    pub events: Vec<HistoryEvent>,
}

impl Proposal {
    /// Returns a proposal of `command` without events.
    pub fn new(request_id: u128, at_ms: u64, command: Command) -> Self {
        Self { request_id, at_ms, command, events: Vec::new() }
    }

    /// Returns whether a size estimate, made without encoding the proposal, proves that it fits into a Raft log entry.
    /// `false` means unknown.
    pub fn is_known_to_fit_log_entry(&self) -> bool {
        match &self.command {
            Command::Transact { steps, .. } => steps.len() == 1 && steps[0].bytes() <= KEY_BYTES_MAX + VALUE_BYTES_MAX,
            _ => false,
        }
    }

    /// Adds an event that is recorded together with the change.
    #[must_use]
    pub fn with_event(mut self, event: HistoryEvent) -> Self {
        self.events.push(event);
        self
    }
}

impl fmt::Display for Proposal {
    /// Prints the command name and request id. Omits all values, since some are secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:032x}", self.command.name(), self.request_id)
    }
}

/// A change to the replicated state. Add new variants only at the end, because older members also read the Raft log.
///
/// `expected` is a compare-and-set condition: the Raft log index of the record's last change, or 0 if the record must
/// not exist yet. If it is optional, `None` makes the write unconditional.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Changes the key-value table.
    Kv(KvCommand),
    /// Sets the cluster's identity, or starts a new cluster epoch.
    SetIdentity {
        /// The compare-and-set index.
        expected: u64,
        identity: ClusterIdentity,
    },
    /// Changes the assignment of the active role.
    SetAssignment {
        /// The compare-and-set index. A decision based on an older assignment fails.
        expected: u64,
        assignment: Assignment,
    },
    /// Adds a member with a node id that was never used before. The reply contains the id.
    AddMember {
        member: NewMember,
        /// The join token that must be valid now; `None` for the cluster's first node.
        token: Option<String>,
    },
    /// Overwrites an existing member unconditionally. Occurs in Raft logs that predate [`Self::ChangeMember`].
    PutMember { member: Member },
    /// Removes a member permanently. For a member that a recovery excluded, forbids it to rejoin.
    RemoveMember { id: NodeId },
    /// Changes the goals that operators have requested. Created by [`Self::set_goals`].
    SetGoals {
        /// The compare-and-set index.
        expected: Option<u64>,
        goals: OperatorGoals,
    },
    /// Changes the cluster's options. Created by [`Self::set_options`].
    SetOptions {
        /// The compare-and-set index.
        expected: Option<u64>,
        options: ClusterOptions,
    },
    /// Adds a join token, or replaces the one with the same id. Also removes expired tokens.
    PutToken { token: JoinToken },
    /// Removes a join token. Succeeds even if the token does not exist.
    RevokeToken {
        /// The token's public id.
        id: String,
    },
    /// Replaces the cluster's secrets: the certificate authority and the application's password.
    SetTrust {
        /// The compare-and-set index.
        expected: u64,
        /// The new CA certificates, encrypted CA key and encrypted password.
        trust: ClusterSecrets,
    },
    /// Adds the proposal's events to the history and changes nothing else.
    AppendEvents,
    /// Changes an existing member.
    ChangeMember {
        /// The compare-and-set index: the Raft log index of the last change to any member.
        expected: u64,
        member: Member,
    },
    /// Like [`Self::SetGoals`], for members that read only format 1, whose goals lack the planned
    /// switchover.
    SetGoalsAndPlan {
        /// The compare-and-set index.
        expected: Option<u64>,
        /// The new goals, without the planned switchover.
        goals: OperatorGoals,
        planned: PlannedSwitchover,
    },
    /// Like [`Self::SetOptions`], for members that read only format 1, whose options lack the time
    /// limits.
    SetOptionsAndLimits {
        /// The compare-and-set index.
        expected: Option<u64>,
        /// The new options, without the limits.
        options: ClusterOptions,
        limits: ClusterTimeouts,
    },
    /// Changes the cluster-wide PostgreSQL settings. Only written once all members support this command.
    SetSharedPostgres {
        /// The compare-and-set index.
        expected: u64,
        shared: ClusterPostgresConfig,
    },
    /// Atomically applies steps to keys, locks and the catalog. This command, `Stage` and `Unstage` are only written
    /// once all members support transactions.
    Transact {
        /// The steps, in execution order.
        steps: Vec<TransactionStep>,
        /// Whether the reply includes the written keys.
        reads: bool,
    },
    /// Stages one part of a transaction that is too large for a single Raft log entry.
    Stage {
        /// The id of the staged transaction.
        id: u128,
        /// The next steps of the transaction.
        part: Vec<TransactionStep>,
    },
    /// Atomically applies all steps that were staged under `id`.
    Unstage {
        /// The id of the staged transaction.
        id: u128,
        /// The number of parts that were staged.
        parts: u64,
    },
    /// Overrules the epoch that a clone or a removed node has started. This command and `ConfirmEpochStopped` are only
    /// written once all members support them.
    OverruleEpoch {
        /// The epoch whose notices no longer count.
        epoch: ClusterEpoch,
        /// The node on which `hasup recover` started the overruled epoch.
        node: NodeId,
    },
    /// Records that the nodes of an overruled epoch have stopped.
    ConfirmEpochStopped {
        /// The overruled epoch.
        epoch: ClusterEpoch,
    },
    /// Sets or deletes a [named record](super::records). Only written once all members support it.
    SetRecord {
        name: String,
        /// The compare-and-set index.
        expected: u64,
        /// The record as JSON, or empty to delete it.
        value: Bytes,
    },
    /// Sets a named record and gives the cluster another database, unless the record or the assignment has changed
    /// (L35). Only written once all members support it.
    SwitchDatabase {
        /// The name of the record.
        name: String,
        /// The compare-and-set index of the record.
        expected: u64,
        /// The record as JSON.
        value: Bytes,
        /// The compare-and-set index of the assignment.
        assignment: u64,
        /// The system identifier of the new database.
        system_identifier: u64,
    },
}

impl Command {
    /// Returns the command that sets `record` and the database's `system_identifier`, unless the record or the
    /// assignment has changed since `state`.
    pub fn switch_database<T: StoredRecord>(state: &ReplicatedState, record: &T, system_identifier: u64) -> Self {
        Self::SwitchDatabase {
            name: T::NAME.to_owned(),
            expected: state.record_index::<T>(),
            value: records::encode(Some(record)),
            assignment: state.assignment_index(),
            system_identifier,
        }
    }

    /// Returns the command that sets a named record, or deletes it for `None`, unless it has changed since `state`.
    pub fn set_record<T: StoredRecord>(state: &ReplicatedState, record: Option<&T>) -> Self {
        Self::SetRecord {
            name: T::NAME.to_owned(),
            expected: state.record_index::<T>(),
            value: records::encode(record),
        }
    }

    /// Returns the commands that rewrite the goals and the named `records` with their values in `state`, except for the
    /// one that this command sets.
    ///
    /// Applying them first makes this command exclusive: each fails if its record has changed since `state`, and
    /// otherwise fails every change of that record that was prepared earlier. Of two commands that were prepared without
    /// knowledge of each other, at most one is therefore applied. Unlike a new command that compares several records,
    /// this keeps the Raft log readable after a downgrade.
    pub fn rewrite_others(&self, state: &ReplicatedState, records: &[&str]) -> Vec<Self> {
        let own = if let Self::SetRecord { name, .. } = self { Some(name.as_str()) } else { None };
        let rewrite = |name: &&str| {
            let stored = state.records.get(*name);
            let (expected, value) = stored.map_or((0, Bytes::default()), |it| (it.index, Bytes::clone(&it.value)));
            Self::SetRecord { name: (*name).to_owned(), expected, value }
        };
        let goals = own.map(|_| Self::set_goals(Some(state.goals.index), OperatorGoals::clone(&state.goals)));
        records.iter().filter(|name| Some(**name) != own).map(rewrite).chain(goals).collect()
    }

    /// Returns the command that changes the goals, in a form that every member can read.
    pub fn set_goals(expected: Option<u64>, goals: OperatorGoals) -> Self {
        Self::set_goals_in(codec::current_format(), expected, goals)
    }

    fn set_goals_in(format: EncodingFormat, expected: Option<u64>, goals: OperatorGoals) -> Self {
        match goals.planned {
            Some(planned) if format == EncodingFormat::One => {
                Self::SetGoalsAndPlan { expected, goals: OperatorGoals { planned: None, ..goals }, planned }
            }
            _ => Self::SetGoals { expected, goals },
        }
    }

    /// Returns the command that changes the options, in a form that every member can read.
    pub fn set_options(expected: Option<u64>, options: ClusterOptions) -> Self {
        Self::set_options_in(codec::current_format(), expected, options)
    }

    fn set_options_in(format: EncodingFormat, expected: Option<u64>, options: ClusterOptions) -> Self {
        let limits = options.limits;
        if format == EncodingFormat::One && limits != ClusterTimeouts::default() {
            Self::SetOptionsAndLimits {
                expected,
                options: ClusterOptions { limits: ClusterTimeouts::default(), ..options },
                limits,
            }
        } else {
            Self::SetOptions { expected, options }
        }
    }

    /// Returns whether the command changes only clients' data, on which no cluster decision or promise depends.
    pub fn is_client_data(&self) -> bool {
        matches!(self, Self::Kv(_) | Self::Transact { .. } | Self::Stage { .. } | Self::Unstage { .. })
    }

    /// Returns the command's name, for logs and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Kv(KvCommand::Put { .. }) => "kv_put",
            Self::Kv(KvCommand::Delete { .. }) => "kv_delete",
            Self::Kv(KvCommand::DeletePrefix { .. }) => "kv_delete_prefix",
            Self::SetIdentity { .. } => "set_identity",
            Self::SetAssignment { .. } => "set_assignment",
            Self::AddMember { .. } => "add_member",
            Self::PutMember { .. } => "put_member",
            Self::RemoveMember { .. } => "remove_member",
            Self::SetGoals { .. } => "set_goals",
            Self::SetOptions { .. } => "set_options",
            Self::PutToken { .. } => "put_token",
            Self::RevokeToken { .. } => "revoke_token",
            Self::SetTrust { .. } => "set_trust",
            Self::AppendEvents => "append_events",
            Self::ChangeMember { .. } => "change_member",
            Self::SetGoalsAndPlan { .. } => "set_goals_and_plan",
            Self::SetOptionsAndLimits { .. } => "set_options_and_limits",
            Self::SetSharedPostgres { .. } => "set_shared_postgres",
            Self::Transact { .. } => "transact",
            Self::Stage { .. } => "stage",
            Self::Unstage { .. } => "unstage",
            Self::OverruleEpoch { .. } => "overrule_epoch",
            Self::ConfirmEpochStopped { .. } => "confirm_epoch_stopped",
            Self::SetRecord { .. } => "set_record",
            Self::SwitchDatabase { .. } => "switch_database",
        }
    }
}

/// A change to the key-value table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvCommand {
    /// Sets a key. As in Consul, writing the same value and flags again leaves the key's index unchanged.
    Put {
        /// The key: 1 byte to [`KEY_BYTES_MAX`].
        key: Bytes,
        /// The value, up to [`VALUE_BYTES_MAX`].
        value: Bytes,
        /// An opaque number that clients store with the value.
        flags: u64,
        /// The expected modify index of the key, or 0 if the key must not exist.
        expected: Option<u64>,
    },
    /// Removes a key. Without `expected`, a missing key is not an error.
    Delete {
        key: Bytes,
        /// The expected modify index of the key, or 0 if the key must not exist.
        expected: Option<u64>,
    },
    /// Removes all keys with a prefix, except hasup's own keys.
    DeletePrefix {
        /// The prefix. An empty one matches all keys.
        prefix: Bytes,
    },
}

/// A joining member that has not been assigned a node id yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMember {
    /// The node name, unique in the cluster.
    pub name: NodeName,
    /// Whether the member is a data node or a witness.
    pub kind: MemberKind,
    /// The `host:port` addresses for peer connections and heartbeats, tried in order. No other member may have any of
    /// them.
    pub peer_addresses: Vec<String>,
    /// The `host:port` of the member's API.
    pub api_address: String,
    /// The host at which clients and standbys reach the member's PostgreSQL.
    pub postgres_host: String,
    pub postgres_port: u16,
    /// The X25519 public key from which the pairwise heartbeat keys are derived.
    pub pulse_key: [u8; 32],
    /// Breaks ties among equally safe promotion candidates; higher wins.
    pub priority: u32,
    /// Whether the member is excluded from automatic failover.
    pub nofailover: bool,
    /// The hasup version that the member runs.
    pub version: String,
}

impl NewMember {
    /// Converts this into a full member with the node id `id`.
    pub fn with_id(self, id: NodeId) -> Member {
        Member {
            id,
            name: self.name,
            kind: self.kind,
            peer_addresses: self.peer_addresses,
            api_address: self.api_address,
            postgres_host: self.postgres_host,
            postgres_port: self.postgres_port,
            pulse_key: self.pulse_key,
            priority: self.priority,
            nofailover: self.nofailover,
            version: self.version,
        }
    }
}

/// The state machine's reply to a committed proposal.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum CommandReply {
    /// The Raft log entry contained no command: it was a new leader's first entry, or a membership change.
    #[default]
    Nothing,
    /// The command was applied.
    Applied {
        /// The Raft log index of the change.
        index: u64,
    },
    /// A member was added.
    MemberAdded {
        /// The Raft log index of the change.
        index: u64,
        /// The new member's node id.
        id: NodeId,
    },
    /// Nothing changed, because the compare-and-set condition failed.
    Conflict {
        /// The Raft log index of the last change to the record or key, or 0 if it does not exist.
        current: u64,
    },
    /// Nothing changed, and a retry would fail for the same reason.
    Refused { reason: CommandRejection },
    /// A transaction was applied.
    Done {
        /// The Raft log index of the transaction.
        index: u64,
        /// The keys and catalog items that the transaction read and, if requested, the keys that it wrote. `None` for a
        /// duplicate request whose results were too large to cache.
        found: Option<Vec<Found>>,
    },
    /// A transaction failed and changed nothing.
    Failed {
        /// The failed transaction steps, numbered from 0, each with its reason. A duplicate request gets only the
        /// first.
        failures: Vec<(u32, TransactionFailure)>,
    },
}

impl CommandReply {
    /// Returns the version of this reply that is cached for duplicate requests. Large read results are omitted.
    pub(super) fn to_cached_reply(&self) -> Self {
        match self {
            Self::Done { index, found: Some(found) } => {
                let item = |found: &Found| found.item.as_ref().map_or(0, |item| item.record().body.len());
                let bytes = |found: &Found| found.key.len() + found.entry.value.len() + item(found) + 64;
                let is_short = found.iter().map(bytes).sum::<usize>() <= CACHED_RESULT_BYTES_MAX;
                Self::Done { index: *index, found: is_short.then(|| found.clone()) }
            }
            // A duplicate request only needs to learn that the transaction failed.
            Self::Failed { failures } => Self::Failed { failures: failures.iter().take(1).cloned().collect() },
            other => other.clone(),
        }
    }
}

/// The reason why the state machine rejected a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandRejection {
    /// An ordinary write targeted a key that is reserved for hasup.
    #[error("key `{key}` belongs to hasup and nothing was changed: use the command that changes the underlying record")]
    ReservedKey {
        /// The key or prefix.
        key: String,
    },
    /// A key is empty or too long.
    #[error("a key has 1 to {KEY_BYTES_MAX} bytes, not {bytes}: nothing was changed")]
    KeyLength { bytes: u64 },
    /// A value is too long.
    #[error(
        "a value has at most {VALUE_BYTES_MAX} bytes, not {bytes}: nothing was changed. Split it over several keys"
    )]
    ValueLength { bytes: u64 },
    /// Another member has the name.
    #[error("the name {name} is taken by {by}: choose another one, or remove that node first", by = by.display_name())]
    NameTaken {
        name: NodeName,
        /// The member that has the name.
        by: NodeId,
    },
    /// Another member has the address.
    #[error("the address {address} is taken by {by}: choose another one, or remove that node first", by = by.display_name())]
    AddressTaken {
        address: String,
        /// The member that has the address.
        by: NodeId,
    },
    /// There is no such member.
    #[error("there is no member {id}: nothing was changed")]
    UnknownMember { id: NodeId },
    /// The member is the active node according to the assignment.
    #[error("{id} is active and was not removed: switch over to another node first", id = id.display_name())]
    MemberIsActive { id: NodeId },
    /// The assignment still lists the member as a voter or synchronous standby.
    #[error("cannot remove {id}: it is still a voter or a synchronous standby. Nothing was changed. Check `hasup \
         status`, then try again", id = id.display_name())]
    MemberInSets { id: NodeId },
    /// The join token is unknown or was revoked.
    #[error("the join token {id} is unknown or was revoked: create one with `hasup token create`")]
    TokenUnknown {
        /// The token's public id.
        id: String,
    },
    /// The join token has expired.
    #[error("the join token {id} has expired: create one with `hasup token create`")]
    TokenExpired {
        /// The token's public id.
        id: String,
    },
    /// The new assignment would lower or reuse a generation.
    #[error("generation {offered} is not a successor of generation {current}: the assignment was not changed")]
    StaleGeneration {
        /// The generation of the current assignment.
        current: Generation,
        /// The generation of the proposed assignment.
        offered: Generation,
    },
    /// The new identity has an earlier epoch or belongs to another cluster.
    #[error("the cluster's identity can only move to a later epoch of the same cluster: nothing was changed")]
    OtherCluster,
    /// The member runs a release that cannot read the data that other members write.
    #[error(
        "node {name} runs hasup {version}, which cannot read what the other nodes have written since all of them run a later one: install \
         the version of the other nodes there"
    )]
    TooOld {
        name: NodeName,
        /// The member's hasup version.
        version: String,
    },
    /// The cluster has handed its data back to Consul. Since 0.13.0.
    #[error("No cluster leader: this cluster has handed its data back to Consul, and nothing was changed")]
    Retired,
    /// A named record exceeds [`RECORD_BYTES_MAX`](records::RECORD_BYTES_MAX). Since 0.14.0.
    #[error("the record `{name}` is too large for the store. Nothing was changed")]
    RecordTooLarge { name: String },
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hasup_base::codec::{decode_from_non_member, encode_as};

    use super::*;
    use crate::tables::state::tests::TestLog;

    #[test]
    fn goals_and_options_survive_both_formats() {
        let mut log = TestLog::new();
        let mut arrives = |format, command: &Command, name: &str| {
            assert_eq!(command.name(), name);
            let (command, left) = decode_from_non_member(&encode_as(format, command)).unwrap();
            assert_eq!(left, 0);
            log.propose(command);
            ((*log.state.goals.value).clone(), (*log.state.options.value).clone())
        };
        let planned = PlannedSwitchover { at: 7, from: NodeId(1), to: None };
        let limits = ClusterTimeouts { degrade_after: Duration::from_secs(3), ..ClusterTimeouts::default() };
        for (format, planned, limits, [goals_name, options_name]) in [
            (EncodingFormat::One, Some(planned), limits, ["set_goals_and_plan", "set_options_and_limits"]),
            (EncodingFormat::One, None, ClusterTimeouts::default(), ["set_goals", "set_options"]),
            (EncodingFormat::Two, Some(planned), limits, ["set_goals", "set_options"]),
            (EncodingFormat::Two, None, ClusterTimeouts::default(), ["set_goals", "set_options"]),
        ] {
            let goals = OperatorGoals { planned, removing: [NodeId(3)].into(), ..OperatorGoals::default() };
            let command = Command::set_goals_in(format, None, goals.clone());
            assert_eq!(arrives(format, &command, goals_name).0, goals);
            let options = ClusterOptions { limits, raft_multiplier: 2, ..ClusterOptions::default() };
            let command = Command::set_options_in(format, None, options.clone());
            assert_eq!(arrives(format, &command, options_name).1, options);
        }
    }

    #[test]
    fn format_1_omits_fields_added_later() {
        let planned = PlannedSwitchover { at: 9, from: NodeId(1), to: None };
        let goals = OperatorGoals { planned: Some(planned), ..OperatorGoals::default() };
        let limits = ClusterTimeouts { degrade_after: Duration::from_secs(3), ..ClusterTimeouts::default() };
        let options = ClusterOptions { limits, ..ClusterOptions::default() };
        // The bytes that 0.1.0 and 0.2.0 wrote. The fields around the goals and options must keep their positions.
        let bytes = encode_as(EncodingFormat::One, &(&goals, &options, 77u8));
        assert_eq!(bytes, [1, 0, 0, 251, 232, 3, 1, 1, 0, 6, 77]);
        let (read, left): ((OperatorGoals, ClusterOptions, u8), _) = decode_from_non_member(&bytes).unwrap();
        assert_eq!((read, left), ((OperatorGoals::default(), ClusterOptions::default(), 77), 0));
    }
}
