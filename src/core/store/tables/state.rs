//! The replicated state that the cluster has agreed on, and how commands are applied to it.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use hasup_base::config::ClusterPostgresConfig;
use hasup_base::gate::Gate;
use hasup_base::types::{ClusterEpoch, NodeId, NodeName};
use hasup_ha::operations::membership::assignment_depends_on;
use hasup_ha::record::{
    Assignment, ClusterIdentity, ClusterOptions, ClusterSecrets, HistoryEvent, JoinToken, Member, OperatorGoals,
};
use hasup_ha::recovery::timeline_after_recovery;
use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};

use super::addresses::FormerAddresses;
use super::catalog::Catalog;
use super::command::{Command, CommandRejection, CommandReply, NewMember, Proposal};
use super::epoch::EndedEpoch;
use super::exclusion::OverruledEpoch;
use super::kv::KvTable;
use super::records::{self, StoredRecord, UnreadableRecord};
use super::transaction::{StagedTransaction, TransactionFailure};
use super::watch::{RecentKeyChanges, WatchTarget};
use super::{Bytes, addresses, agent_cluster, exclusion, releases, transaction};

/// The number of events that the cluster history keeps.
pub const EVENTS_KEPT: usize = 10_000;
/// The number of request ids that are cached with their replies, to detect duplicates.
pub const REQUESTS_REMEMBERED: usize = 50_000;

/// The number of former members whose names are remembered.
pub const FORMER_MEMBERS_KEPT: usize = 1000;

/// The key whose value is the plain name of the active node.
pub const NEXT_MASTER_KEY: &str = "hasup/next_master";
/// The key whose value is the current assignment as JSON.
pub const ASSIGNMENT_KEY: &str = "hasup/assignment";
/// The number of ended epochs that are remembered.
const ENDED_EPOCHS_KEPT: usize = 100;

/// A record with the Raft log index of its last change, for use in compare-and-set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Versioned<T> {
    /// The record, shared between clones of the state.
    pub value: Arc<T>,
    /// The Raft log index of the last change, or 0 for a default that was never set.
    pub index: u64,
}

impl<T> Deref for Versioned<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Versioned<T> {
    fn new(value: &T, index: u64) -> Self
    where
        T: Clone,
    {
        Self { value: Arc::new(value.clone()), index }
    }
}

/// The permanent id of a history event: the Raft log index that recorded it, and its position among that entry's
/// events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EventId {
    pub index: u64,
    /// The position within the entry, from 0. Most entries have only one event.
    pub part: u32,
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.part {
            0 => self.index.fmt(f),
            part => write!(f, "{}.{part}", self.index),
        }
    }
}

/// An event in the cluster history, with its id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEvent {
    pub id: EventId,
    pub event: HistoryEvent,
}

/// The replicated state of the cluster at some Raft log index. Clones share their data and cost a few hundred bytes
/// each.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReplicatedState {
    /// The cluster's identity and epoch. `None` before the cluster is initialized.
    pub identity: Option<Versioned<ClusterIdentity>>,
    /// The current assignment of the active role. `None` before the first one.
    pub assignment: Option<Versioned<Assignment>>,
    pub members: OrdMap<NodeId, Arc<Member>>,
    /// The names that the most recently removed or excluded members had when they left, for display in the history.
    pub former_members: OrdMap<NodeId, NodeName>,
    /// The members that a recovery excluded, as they were at that time. Since 0.9.0.
    pub left_behind: OrdMap<NodeId, Arc<Member>>,
    /// The members among [`Self::left_behind`] that may never rejoin, because they were removed or replaced. Since
    /// 0.11.0.
    pub shut_out: OrdSet<NodeId>,
    /// The epochs that this cluster has overruled. Since 0.11.0.
    pub overruled: OrdMap<ClusterEpoch, OverruledEpoch>,
    /// The cluster epochs that have ended, oldest first. Since 0.10.0.
    pub ended_epochs: Vector<EndedEpoch>,
    /// The cluster's former PostgreSQL addresses, oldest first, used to warn operators about outdated connection
    /// strings.
    pub former_addresses: Vector<FormerAddresses>,
    /// The Raft log index of the last change to any member.
    pub members_index: u64,
    /// The node id for the next member that joins.
    pub next_node_id: NodeId,
    /// The goals that operators have requested.
    pub goals: Versioned<OperatorGoals>,
    /// The cluster's options.
    pub options: Versioned<ClusterOptions>,
    /// The cluster-wide PostgreSQL settings.
    pub postgres: Versioned<ClusterPostgresConfig>,
    /// The join tokens by public id.
    pub tokens: OrdMap<String, Arc<JoinToken>>,
    /// The cluster's secrets: the certificate authority and the application's password. `None` until they are created.
    pub trust: Option<Versioned<ClusterSecrets>>,
    /// The cluster's history: the most recent events, oldest first.
    pub events: Vector<Arc<StoredEvent>>,
    /// The key-value table.
    pub table: KvTable,
    /// The Consul catalog: nodes, services, checks, sessions, user events and ACLs.
    pub catalog: Catalog,
    /// The [named records](records) as JSON. A deleted one stays with an empty value, which keeps its index. Since
    /// 0.14.0.
    pub records: OrdMap<String, Versioned<Bytes>>,
    /// The timestamp of the newest command, in milliseconds since the Unix epoch. Not monotonic: an earlier proposer's
    /// clock may have been ahead, even by years.
    pub clock_ms: u64,
    /// The difference between table indexes and Raft log indexes. Since 0.13.0.
    pub(super) index_offset: u64,
    pub(super) replies: OrdMap<u128, CommandReply>,
    pub(super) requests: Vector<u128>,
    pub(super) changes: RecentKeyChanges,
    pub(super) staged: StagedTransaction,
}

impl ReplicatedState {
    /// Returns the initial state, before any command.
    pub fn new() -> Self {
        Self { next_node_id: NodeId(1), ..Self::default() }
    }

    /// Returns the name that the operator chose for the cluster, or else its generated one. Empty before it has formed.
    pub fn cluster_name(&self) -> String {
        let generated = || self.identity.as_ref().map(|identity| identity.name.clone());
        self.options.cluster_name.clone().or_else(generated).unwrap_or_default()
    }

    /// Applies the Raft log entry at `index`, which must be higher than all earlier ones, and returns the reply.
    ///
    /// No command panics or blocks the log. The same entries must produce the same state on every node and release, so
    /// a changed rule or limit may only take effect once all members run it ([`Member::version`]).
    pub fn apply(&mut self, index: u64, proposal: &Proposal) -> CommandReply {
        if let Some(first) = self.replies.get(&proposal.request_id) {
            return first.clone();
        }
        self.clock_ms = proposal.at_ms;
        let reply = match self.apply_command(index, &proposal.command) {
            Ok(reply) => reply,
            Err(NotApplied::Conflict(current)) => CommandReply::Conflict { current },
            Err(NotApplied::Refused(reason)) => CommandReply::Refused { reason },
        };
        if matches!(reply, CommandReply::Applied { .. } | CommandReply::MemberAdded { .. } | CommandReply::Done { .. })
        {
            self.record_events(index, &proposal.events);
        }
        self.cache_reply(proposal.request_id, reply.to_cached_reply());
        reply
    }

    /// Returns the index that keys and the catalog get from the Raft log entry `log_index`, given the restores so far.
    /// See [`restore`](super::restore).
    pub fn table_index(&self, log_index: u64) -> u64 {
        log_index.saturating_add(self.index_offset)
    }

    /// Returns the named record of type `T`, or `None` if it is not set.
    ///
    /// # Errors
    /// The record cannot be decoded.
    pub fn record<T: StoredRecord>(&self) -> Result<Option<T>, UnreadableRecord> {
        self.records.get(T::NAME).map_or(Ok(None), |json| records::decode(&json.value))
    }

    /// Returns the Raft log index of the last change to the named record of type `T`, or 0 if it was never set.
    pub fn record_index<T: StoredRecord>(&self) -> u64 {
        self.records.get(T::NAME).map_or(0, |json| json.index)
    }

    /// Returns the member called `name`.
    pub fn member_named(&self, name: &str) -> Option<&Member> {
        self.members.values().map(Arc::as_ref).find(|member| member.name.as_str() == name)
    }

    /// Returns the id and the number of parts of the staged transaction, if a Consul snapshot is being restored.
    pub fn staged(&self) -> Option<(u128, usize)> {
        let count = self.staged.parts.len();
        (count > 0).then_some((self.staged.id, count))
    }

    /// Returns the name of the current or former member `id`.
    pub fn name_of(&self, id: NodeId) -> Option<&NodeName> {
        self.members.get(&id).map(|member| &member.name).or_else(|| self.former_members.get(&id))
    }

    /// Returns the Raft log index of the assignment's last change, or 0 if there is none. [`Command::SetAssignment`]
    /// must pass it as `expected`.
    pub fn assignment_index(&self) -> u64 {
        self.assignment.as_ref().map_or(0, |assignment| assignment.index)
    }

    /// Returns the join token `id` if it is valid at `now_ms` (milliseconds since the Unix epoch).
    pub fn valid_token(&self, id: &str, now_ms: u64) -> Result<&JoinToken, CommandRejection> {
        let token = self.tokens.get(id).ok_or_else(|| CommandRejection::TokenUnknown { id: id.to_owned() })?;
        if now_ms / 1000 < token.expires_at {
            Ok(token)
        } else {
            Err(CommandRejection::TokenExpired { id: id.to_owned() })
        }
    }

    fn apply_command(&mut self, index: u64, command: &Command) -> Result<CommandReply, NotApplied> {
        agent_cluster::refuse_if_retired(self, command)?;
        match command {
            Command::Kv(command) => {
                let (before, index) = (self.table.index(), self.table_index(index));
                let reply = self.table.apply(index, command);
                if self.table.index() != before {
                    self.changes.record_command(index, command);
                }
                return Ok(reply);
            }
            Command::SetIdentity { expected, identity } => {
                check_record_index(&self.identity, Some(*expected))?;
                if let Some(old) = &self.identity
                    && (old.id != identity.id || identity.generation < old.generation)
                {
                    return Err(CommandRejection::OtherCluster.into());
                }
                self.identity = Some(Versioned::new(identity, index));
            }
            Command::SetAssignment { expected, assignment } => self.set_assignment(index, *expected, assignment)?,
            Command::AddMember { member, token } => return self.add_member(index, member, token.as_deref()),
            Command::PutMember { member } => self.change_member(index, member)?,
            Command::ChangeMember { expected, member } => {
                check_expected_index(self.members_index, Some(*expected))?;
                self.change_member(index, member)?;
            }
            Command::RemoveMember { id } => self.remove_member(index, *id)?,
            Command::SetGoals { expected, goals } => self.set_goals(index, *expected, goals)?,
            Command::SetGoalsAndPlan { expected, goals, planned } => {
                self.set_goals(index, *expected, &OperatorGoals { planned: Some(*planned), ..goals.clone() })?;
            }
            Command::SetOptions { expected, options } => self.set_options(index, *expected, options)?,
            Command::SetOptionsAndLimits { expected, options, limits } => {
                self.set_options(index, *expected, &ClusterOptions { limits: *limits, ..options.clone() })?;
            }
            Command::PutToken { token } => {
                let now = self.clock_ms / 1000;
                self.tokens = self.tokens.iter().filter(|(_, token)| now < token.expires_at).map(clone_entry).collect();
                self.tokens.insert(token.id.clone(), Arc::new(token.clone()));
            }
            Command::RevokeToken { id } => {
                self.tokens.remove(id);
            }
            Command::SetTrust { expected, trust } => {
                check_record_index(&self.trust, Some(*expected))?;
                self.trust = Some(Versioned::new(trust, index));
            }
            Command::AppendEvents => {}
            Command::SetSharedPostgres { expected, shared } => {
                check_expected_index(self.postgres.index, Some(*expected))?;
                self.postgres = Versioned::new(shared, index);
            }
            Command::Transact { steps, reads } => return Ok(transaction::apply(self, index, steps, *reads)),
            Command::Stage { id, part } => {
                if self.staged.id != *id {
                    self.staged = StagedTransaction { id: *id, parts: Vec::new() };
                }
                self.staged.parts.push(Arc::new(part.clone()));
            }
            Command::Unstage { id, parts } => {
                let staged = std::mem::take(&mut self.staged);
                if staged.id != *id || staged.parts.len() as u64 != *parts {
                    let current = staged.parts.len() as u64;
                    return Ok(CommandReply::Failed { failures: vec![(0, TransactionFailure::Stale { current })] });
                }
                let steps: Vec<_> = staged.parts.iter().flat_map(|part| part.iter().cloned()).collect();
                return Ok(transaction::apply(self, index, &steps, false));
            }
            Command::SetRecord { name, expected, value } => self.set_record(index, name, *expected, value)?,
            Command::SwitchDatabase { name, expected, value, assignment, system_identifier } => {
                check_record_index(&self.assignment, Some(*assignment))?;
                self.set_record(index, name, *expected, value)?;
                self.set_system_identifier(index, *system_identifier);
            }
            // Several members may propose these two at once. The conflict keeps their events out of the history.
            Command::OverruleEpoch { epoch, node } => {
                if !exclusion::overrule(self, *epoch, *node) {
                    return Err(NotApplied::Conflict(index));
                }
            }
            Command::ConfirmEpochStopped { epoch } => {
                if !exclusion::confirm_stopped(self, *epoch) {
                    return Err(NotApplied::Conflict(index));
                }
            }
        }
        Ok(CommandReply::Applied { index })
    }

    fn set_goals(&mut self, index: u64, expected: Option<u64>, goals: &OperatorGoals) -> Result<(), NotApplied> {
        check_expected_index(self.goals.index, expected)?;
        self.goals = Versioned::new(goals, index);
        Ok(())
    }

    fn set_options(&mut self, index: u64, expected: Option<u64>, options: &ClusterOptions) -> Result<(), NotApplied> {
        check_expected_index(self.options.index, expected)?;
        self.options = Versioned::new(options, index);
        Ok(())
    }

    fn set_record(&mut self, index: u64, name: &str, expected: u64, value: &Bytes) -> Result<(), NotApplied> {
        check_expected_index(self.records.get(name).map_or(0, |json| json.index), Some(expected))?;
        if value.len() > records::RECORD_BYTES_MAX {
            return Err(CommandRejection::RecordTooLarge { name: name.to_owned() }.into());
        }
        self.records.insert(name.to_owned(), Versioned::new(value, index));
        Ok(())
    }

    /// Records at the Raft log index `index` that the cluster's database is the one with `system_identifier`.
    pub fn set_system_identifier(&mut self, index: u64, system_identifier: u64) {
        if let Some(old) = &self.identity {
            let identity = ClusterIdentity { system_identifier: Some(system_identifier), ..(*old.value).clone() };
            self.identity = Some(Versioned::new(&identity, index));
        }
    }

    fn set_assignment(&mut self, index: u64, expected: u64, assignment: &Assignment) -> Result<(), NotApplied> {
        check_record_index(&self.assignment, Some(expected))?;
        if !self.members.contains_key(&assignment.node) {
            return Err(CommandRejection::UnknownMember { id: assignment.node }.into());
        }
        // The leader may have planned this before a data node became a replica (L37).
        let mut replicas = self.members.values().filter(|member| member.capabilities().is_replica());
        if let Some(replica) = replicas.find(|replica| assignment_depends_on(assignment, replica.id)) {
            return Err(CommandRejection::MemberInSets { id: replica.id }.into());
        }
        if let Some(old) = releases::member_too_old_for(self, Gate::Sites).filter(|_| assignment.site.is_some()) {
            return Err(CommandRejection::TooOld { name: old.name.clone(), version: old.version.clone() }.into());
        }
        if let Some(old) = &self.assignment {
            // A generation has one node and is never reused.
            let same = old.generation == assignment.generation && old.node == assignment.node;
            if !(same || old.generation < assignment.generation) {
                let (current, offered) = (old.generation, assignment.generation);
                return Err(CommandRejection::StaleGeneration { current, offered }.into());
            }
        }
        let role = |it: &Assignment| (it.node, it.opened, it.receives());
        let was = self.assignment.as_ref().map(|old| role(old));
        if was != Some(role(assignment)) && releases::all_members_support(self, Gate::Transactions) {
            self.catalog.record_role_change(self.table_index(index));
        }
        self.replace_assignment(index, assignment.clone());
        Ok(())
    }

    pub(super) fn replace_assignment(&mut self, index: u64, assignment: Assignment) {
        self.assignment = Some(Versioned { value: Arc::new(assignment), index });
        self.mirror_assignment(index);
    }

    /// Copies the assignment into hasup's reserved keys, for key-value clients.
    fn mirror_assignment(&mut self, index: u64) {
        let index = self.table_index(index);
        // Consul's servers have no such keys.
        let Some(assignment) = self.assignment.as_ref().filter(|_| !agent_cluster::is_agent_cluster(self)) else {
            return;
        };
        let Some(member) = self.members.get(&assignment.node) else { return };
        let json = serde_json::to_vec(assignment.value.as_ref())
            .expect("an assignment consists of numbers, strings, lists and enums, which JSON can represent");
        // A client would take the receiver of a site that does not write for the active node.
        let name = if assignment.receives() { "" } else { member.name.as_str() };
        for (key, value) in [(NEXT_MASTER_KEY, name.as_bytes().to_vec()), (ASSIGNMENT_KEY, json)] {
            self.table.put(index, key.into(), value.into(), 0);
            if self.table.key_index(key.as_bytes()) == index {
                self.changes.record_key(index, key.into());
            }
        }
    }

    fn add_member(&mut self, index: u64, member: &NewMember, token: Option<&str>) -> Result<CommandReply, NotApplied> {
        if let Some(token) = token {
            self.valid_token(token, self.clock_ms)?;
        }
        let id = self.next_node_id;
        self.check_unique(id, &member.name, &member.peer_addresses)?;
        let member = member.clone().with_id(id);
        releases::check_member_can_read_state(self, &member)?;
        self.next_node_id = id.next();
        self.put_member(index, member);
        Ok(CommandReply::MemberAdded { index, id })
    }

    fn change_member(&mut self, index: u64, member: &Member) -> Result<(), NotApplied> {
        let Some(before) = self.members.get(&member.id) else {
            return Err(CommandRejection::UnknownMember { id: member.id }.into());
        };
        // A replica revokes no generation. Until an assignment is established, a failover also needs the former sets.
        let becomes_replica = member.capabilities().is_replica() && !before.capabilities().is_replica();
        let is_needed = self.assignment.as_ref().is_some_and(|it| !it.opened || assignment_depends_on(it, member.id));
        if becomes_replica && is_needed {
            return Err(CommandRejection::MemberInSets { id: member.id }.into());
        }
        self.check_unique(member.id, &member.name, &member.peer_addresses)?;
        releases::check_member_can_read_state(self, member)?;
        self.put_member(index, member.clone());
        self.mirror_assignment(index);
        Ok(())
    }

    fn put_member(&mut self, index: u64, member: Member) {
        let addresses = addresses::client_addresses(self);
        self.members.insert(member.id, Arc::new(member));
        self.members_index = index;
        addresses::record_change(self, addresses);
    }

    fn remove_member(&mut self, index: u64, id: NodeId) -> Result<(), NotApplied> {
        let Some(member) = self.members.get(&id).cloned() else {
            if !releases::all_members_support(self, Gate::Exclusions) || !self.left_behind.contains_key(&id) {
                return Err(CommandRejection::UnknownMember { id }.into());
            }
            self.shut_out.insert(id);
            return Ok(());
        };
        if let Some(record) = &self.assignment {
            if record.node == id {
                return Err(CommandRejection::MemberIsActive { id }.into());
            }
            if assignment_depends_on(record, id) {
                return Err(CommandRejection::MemberInSets { id }.into());
            }
        }
        if releases::all_members_support(self, Gate::Exclusions) {
            exclusion::ban_replaced_members_from_rejoining(self, &member);
        }
        let addresses = addresses::client_addresses(self);
        self.members.remove(&id);
        self.members_index = index;
        addresses::record_change(self, addresses);
        self.record_former_member(id, member.name.clone());
        Ok(())
    }

    pub(super) fn record_former_member(&mut self, id: NodeId, name: NodeName) {
        self.former_members.insert(id, name);
        while self.former_members.len() > FORMER_MEMBERS_KEPT {
            self.former_members = self.former_members.without_min().1;
        }
    }

    fn check_unique(&self, id: NodeId, name: &NodeName, addresses: &[String]) -> Result<(), CommandRejection> {
        for other in self.members.values().filter(|other| other.id != id) {
            if other.name == *name {
                return Err(CommandRejection::NameTaken { name: name.clone(), by: other.id });
            }
            if let Some(address) = addresses.iter().find(|address| other.peer_addresses.contains(address)) {
                return Err(CommandRejection::AddressTaken { address: address.clone(), by: other.id });
            }
        }
        Ok(())
    }

    fn record_events(&mut self, index: u64, events: &[HistoryEvent]) {
        for (part, event) in (0..).zip(events) {
            let id = EventId { index, part };
            self.events.push_back(Arc::new(StoredEvent { id, event: event.clone() }));
        }
        while self.events.len() > EVENTS_KEPT {
            self.events.pop_front();
        }
    }

    pub(super) fn cache_reply(&mut self, request_id: u128, reply: CommandReply) {
        self.replies.insert(request_id, reply);
        self.requests.push_back(request_id);
        while self.requests.len() > REQUESTS_REMEMBERED {
            if let Some(oldest) = self.requests.pop_front() {
                self.replies.remove(&oldest);
            }
        }
    }

    /// Records the end of the current epoch just before a recovery. `log_end` is the term and index of this node's last
    /// Raft log entry.
    pub fn record_epoch_end(&mut self, log_end: (u64, u64)) {
        let Some(identity) = &self.identity else { return };
        let generation = identity.value.generation;
        let next_timeline = timeline_after_recovery(self.assignment.as_ref().map(|record| &*record.value));
        self.ended_epochs.push_back(EndedEpoch { generation, log_end, next_timeline });
        while self.ended_epochs.len() > ENDED_EPOCHS_KEPT {
            self.ended_epochs.pop_front();
        }
    }

    /// Returns how the epoch `generation` ended, or `None` if the current epoch does not descend from it, as with
    /// another survivor's epoch.
    pub fn ended_epoch(&self, generation: ClusterEpoch) -> Option<EndedEpoch> {
        self.ended_epochs.iter().find(|ended| ended.generation == generation).copied()
    }

    /// Returns the index of the last change to the data selected by `watch`, including deletions: a table index for
    /// keys and the catalog, otherwise a Raft log index. The result never decreases.
    ///
    /// For a prefix, this reads every key under it. Use [`changed_since`](Self::changed_since) to decide whether to
    /// wake a waiter.
    pub fn watch_index(&self, watch: &WatchTarget) -> u64 {
        match watch {
            WatchTarget::Key(key) => self.table.key_index(key),
            WatchTarget::Prefix(prefix) => self.table.prefix_index(prefix),
            WatchTarget::Assignment => self.assignment_index(),
            WatchTarget::Members => self.members_index,
            WatchTarget::Options => self.options.index,
            WatchTarget::Goals => self.goals.index,
            WatchTarget::Events => self.events.back().map_or(0, |event| event.id.index),
            WatchTarget::Catalog => self.catalog.indexes.any,
        }
    }

    /// Returns whether the data selected by `watch` changed after its index `since`. The cost depends on the
    /// number of changes since then, not on the number of keys.
    pub fn changed_since(&self, watch: &WatchTarget, since: u64) -> bool {
        match watch {
            WatchTarget::Key(_) | WatchTarget::Prefix(_) if self.table.index() <= since => false,
            WatchTarget::Prefix(prefix) => match self.changes.prefix_changed_since(prefix, since) {
                Some(touched) => touched,
                None => self.watch_index(watch) > since,
            },
            _ => self.watch_index(watch) > since,
        }
    }

    /// Returns the keys that changed after table index `since`, each with a flag that is set if it is a deleted
    /// prefix. Returns `None` if the list of recent changes does not reach back that far.
    pub fn changed_keys(&self, since: u64) -> Option<impl Iterator<Item = (&Bytes, bool)>> {
        self.changes.keys_changed_since(since)
    }
}

fn clone_entry<K: Clone, V>((key, value): (&K, &Arc<V>)) -> (K, Arc<V>) {
    (key.clone(), value.clone())
}

/// The reason why a command changed nothing.
enum NotApplied {
    Conflict(u64),
    Refused(CommandRejection),
}

impl From<CommandRejection> for NotApplied {
    fn from(reason: CommandRejection) -> Self {
        Self::Refused(reason)
    }
}

/// Checks a compare-and-set condition: fails unless `record` was last changed at `expected`. A missing record has
/// index 0.
fn check_record_index<T>(record: &Option<Versioned<T>>, expected: Option<u64>) -> Result<(), NotApplied> {
    check_expected_index(record.as_ref().map_or(0, |record| record.index), expected)
}

fn check_expected_index(current: u64, expected: Option<u64>) -> Result<(), NotApplied> {
    match expected {
        Some(expected) if expected != current => Err(NotApplied::Conflict(current)),
        _ => Ok(()),
    }
}

#[cfg(test)]
pub(crate) mod tests;
