//! Two ways to check whether two nodes have applied the same Raft log.
//!
//! Raft identifies an entry by term and index and never compares contents. If a majority of the machines is rolled back
//! to snapshots, it commits other entries under indexes that were used before, and Raft does not notice.
//!
//! - A [`StateDigest`] covers the contents of the state. It can be compared only at the same log index, and takes one
//!   pass over all keys.
//! - A [`HistoryMark`] identifies the newest request and the newest event. It can be checked against any later state,
//!   and takes microseconds. It can prove that two histories diverged, but never that they are equal.

use std::fmt;

use hasup_base::gate::Gate;
use hasup_base::types::{NodeId, hex};
use hasup_ha::record::{Assignment, Member, MemberKind};
use serde::{Deserialize, Serialize};

use super::catalog::{Catalog, CatalogRecord, Health};
use super::kv::RESERVED_PREFIX;
use super::releases;
use super::state::{EVENTS_KEPT, EventId, REQUESTS_REMEMBERED, ReplicatedState, StoredEvent};

/// The newest version of the encoding that [`compute_state_digest`] hashes. Any change of the encoding needs a new version:
/// digests of different versions are never compared.
pub const DIGEST_VERSION: u32 = 2;

/// The number of newest events in a digest. It is below [`EVENTS_KEPT`], so that a release may lower that limit.
const EVENTS_HASHED: usize = 1000;
/// Size of the buffer in front of the hasher. BLAKE3 is several times faster on large blocks than on single fields.
const BUFFER_BYTES: usize = 64 << 10;

/// The BLAKE3 hash of the canonical encoding of the replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StateDigest(pub [u8; 32]);

impl fmt::Display for StateDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0[..8]))
    }
}

/// Identifies an event across diverged histories, in which the same log index may hold different events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventMark {
    /// The event's position in the Raft log.
    pub id: EventId,
    /// The wall clock of the node that recorded the event, in milliseconds since 1970.
    pub at_ms: u64,
    /// The node that recorded the event.
    pub by: NodeId,
}

impl EventMark {
    /// Returns the mark that identifies the event `stored`.
    pub fn from_event(stored: &StoredEvent) -> Self {
        Self { id: stored.id, at_ms: stored.event.at_ms, by: stored.event.by }
    }
}

/// A fingerprint of the last Raft log entries that a node has applied, used to detect diverged histories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryMark {
    /// The index of the last applied entry.
    pub index: u64,
    /// The term of the last applied entry.
    pub term: u64,
    request: Option<u128>,
    event: Option<EventMark>,
}

/// Returns the newest version of the digest that all members compute, so that comparisons continue during an upgrade.
pub fn common_digest_version(state: &ReplicatedState) -> u32 {
    if releases::all_members_support(state, Gate::Digest2) { 2 } else { 1 }
}

/// Returns the mark of this state, whose last entry has `index` and `term`.
pub fn history_mark(state: &ReplicatedState, index: u64, term: u64) -> HistoryMark {
    let event = state.events.back().map(|stored| EventMark::from_event(stored));
    HistoryMark { index, term, request: state.requests.back().copied(), event }
}

/// Returns whether this state, whose last entry has `index` and `term`, provably does not continue the history
/// that ended at `earlier`. Returns `None` if this state is the older one and so cannot tell.
pub fn contradicts(state: &ReplicatedState, index: u64, term: u64, earlier: &HistoryMark) -> Option<bool> {
    let distance = index.checked_sub(earlier.index)?;
    if distance == 0 {
        return Some(history_mark(state, index, term) != *earlier);
    }
    // Each entry pushes at most one request out of the window.
    let lacks_request = distance < REQUESTS_REMEMBERED as u64
        && earlier.request.is_some_and(|request| !state.replies.contains_key(&request));
    let has_other_event = match state.events.iter().rev().find(|stored| stored.id.index <= earlier.index) {
        Some(stored) => Some(EventMark::from_event(stored)) != earlier.event,
        None => earlier.event.is_some() && state.events.len() < EVENTS_KEPT,
    };
    Some(term < earlier.term || lacks_request || has_other_event)
}

/// Returns the digest of `version`, from 1 to [`DIGEST_VERSION`]. Reads every key, so call it on a blocking thread.
///
/// The encoding lists its fields one by one and does not use the codec, so that a field that a later release adds
/// does not change it. It omits everything that may differ between healthy nodes, because an older release dropped
/// it from a record or skipped it in a snapshot: former members and addresses, ended epochs, the details of goals,
/// options and settings (their log index stands for them), replies, and the keys under `hasup/`, whose JSON depends
/// on the release that applied the entry.
pub fn compute_state_digest(state: &ReplicatedState, version: u32) -> StateDigest {
    let mut out = DigestEncoder::new(version);
    out.list(&state.identity, |out, identity| {
        out.numbers(&[identity.index, identity.generation.0]).bytes(identity.id.as_bytes());
    });
    out.list(&state.assignment, |out, assignment| out.numbers(&[assignment.index]).assignment(assignment));
    out.list(state.members.values(), |out, member| out.member(member));
    let trust = state.trust.as_ref().map_or(0, |trust| trust.index);
    out.numbers(&[state.members_index, state.next_node_id.0]);
    out.numbers(&[state.goals.index, state.options.index, state.postgres.index, trust]);
    out.list(state.tokens.values(), |out, token| {
        out.bytes(token.id.as_bytes()).bytes(&token.secret_hash).numbers(&[token.expires_at]);
    });
    out.list(state.events.iter().rev().take(EVENTS_HASHED), |out, stored| {
        let (id, event) = (stored.id, &stored.event);
        out.numbers(&[id.index, id.part.into(), event.at_ms, event.by.0]).bytes(event.kind.as_bytes());
    });
    let keys = state.table.list(b"").filter(|(key, _)| !key.starts_with(RESERVED_PREFIX));
    out.list(keys, |out, (key, entry)| {
        out.bytes(key).bytes(&entry.value);
        out.numbers(&[entry.flags, entry.create_index, entry.modify_index, entry.lock_index]);
    });
    out.list(state.table.holders(), |out, (key, session)| {
        out.bytes(key).bytes(&session.0.to_le_bytes());
    });
    out.catalog(&state.catalog);
    if version >= 2 {
        // No release has dropped these: one that lacks them cannot be a member once they are set.
        out.list(&state.shut_out, |out, node| {
            out.numbers(&[node.0]);
        });
        out.list(state.overruled.values(), |out, overruled| {
            out.numbers(&[overruled.epoch.0, overruled.node.0, overruled.is_stopped.into()]);
        });
    }
    // Releases that lack these fields cannot be members once they are set, so the version stays the same.
    if state.table.restored_at() > 0 {
        out.numbers(&[state.index_offset, state.table.restored_at()]);
    }
    if !state.records.is_empty() {
        out.list(&state.records, |out, (name, json)| {
            out.bytes(name.as_bytes()).bytes(&json.value).numbers(&[json.index]);
        });
    }
    out.finish()
}

/// Hashes an unambiguous encoding: numbers have eight bytes, strings a length, and lists an end marker.
struct DigestEncoder {
    hasher: blake3::Hasher,
    buffer: Vec<u8>,
}

impl DigestEncoder {
    fn new(version: u32) -> Self {
        let mut encoder = Self { hasher: blake3::Hasher::new(), buffer: Vec::with_capacity(2 * BUFFER_BYTES) };
        encoder.numbers(&[version.into()]);
        encoder
    }

    fn numbers(&mut self, numbers: &[u64]) -> &mut Self {
        for number in numbers {
            self.buffer.extend_from_slice(&number.to_le_bytes());
        }
        self
    }

    fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.numbers(&[bytes.len() as u64]).buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BUFFER_BYTES {
            self.hasher.update(&self.buffer);
            self.buffer.clear();
        }
        self
    }

    fn list<T>(&mut self, items: impl IntoIterator<Item = T>, mut encode: impl FnMut(&mut Self, T)) {
        for item in items {
            self.buffer.push(1);
            encode(self, item);
        }
        self.buffer.push(0);
    }

    fn assignment(&mut self, assignment: &Assignment) {
        let Assignment { generation, node, incarnation, promoted, timeline, start, opened, .. } = assignment;
        self.numbers(&[generation.0, node.0, incarnation.0, promoted.0, timeline.0.into()]);
        self.numbers(&[start.timeline.0.into(), start.lsn.0, u64::from(*opened)]);
        self.list(&assignment.voter_sets, |out, voters| {
            out.list(voters, |out, voter| {
                out.numbers(&[voter.0]);
            });
        });
        self.list(&assignment.commit_sets, |out, set| {
            out.numbers(&[set.k.into()]).list(&set.members, |out, member| {
                out.numbers(&[member.node.0, member.incarnation.0]);
            });
        });
    }

    fn member(&mut self, member: &Member) {
        let kind = match member.kind {
            MemberKind::Data => 0,
            MemberKind::Witness => 1,
            MemberKind::Replica => 2,
            MemberKind::DelayedReplica => 3,
        };
        self.numbers(&[member.id.0, kind, member.priority.into(), member.nofailover.into()]);
        self.bytes(member.name.as_str().as_bytes()).bytes(&member.pulse_key).bytes(member.version.as_bytes());
        self.bytes(member.api_address.as_bytes()).bytes(member.postgres_host.as_bytes());
        self.numbers(&[member.postgres_port.into()]).list(&member.peer_addresses, |out, address| {
            out.bytes(address.as_bytes());
        });
    }

    fn record(&mut self, record: &CatalogRecord) {
        self.bytes(&record.body).numbers(&[record.create_index, record.modify_index]);
    }

    fn catalog(&mut self, catalog: &Catalog) {
        self.list(&catalog.nodes, |out, (name, record)| out.bytes(name.as_bytes()).record(record));
        self.list(&catalog.services, |out, ((node, id), service)| {
            out.bytes(node.as_bytes()).bytes(id.as_bytes()).bytes(service.name.as_bytes()).record(&service.record);
        });
        self.list(&catalog.checks, |out, ((node, id), check)| {
            let health = match check.health {
                Health::Passing => 0,
                Health::Warning => 1,
                Health::Critical => 2,
            };
            out.bytes(node.as_bytes()).bytes(id.as_bytes()).numbers(&[health]).record(&check.record);
        });
        self.list(&catalog.sessions, |out, (id, session)| {
            out.bytes(&id.0.to_le_bytes()).bytes(session.node.as_bytes()).numbers(&[session.create_index]);
        });
        self.list(&catalog.events, |out, record| out.record(record));
        self.list(catalog.access.all_records(), |out, (kind, id, record)| {
            out.bytes(kind.as_bytes()).bytes(id.as_bytes()).record(record);
        });
    }

    fn finish(mut self) -> StateDigest {
        StateDigest(*self.hasher.update(&self.buffer).finalize().as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hasup_base::types::ClusterEpoch;
    use hasup_ha::record::{ClusterOptions, JoinToken, MinorityPolicy, OperatorGoals};

    use super::*;
    use crate::tables::state::ASSIGNMENT_KEY;
    use crate::tables::state::tests::{TestLog, add_member_command, event, test_assignment};
    use crate::tables::{Command, KvCommand, NewMember, Proposal, TransactionStep, exclusion, snapshot};

    fn put(key: &str, value: &str) -> Command {
        Command::Kv(KvCommand::Put { key: key.into(), value: value.into(), flags: 0, expected: None })
    }

    fn access(body: &str) -> Command {
        let steps = vec![TransactionStep::PutAccess { kind: "token".into(), id: "a".into(), body: body.into() }];
        Command::Transact { steps, reads: false }
    }

    fn common_history() -> TestLog {
        let mut log = TestLog::new();
        log.propose(add_member_command("n1", "a:1"));
        log.propose(add_member_command("n2", "b:1"));
        let assign = Command::SetAssignment { expected: 0, assignment: test_assignment(1, 1) };
        log.apply(Proposal::new(1, 1, assign).with_event(event("assigned")));
        log.propose(put("a", "1"));
        log.propose(access("1"));
        log
    }

    fn mark(log: &TestLog) -> HistoryMark {
        history_mark(&log.state, log.index, 1)
    }

    #[test]
    fn digest_encoding_is_stable() {
        let mut state = common_history().state;
        state.shut_out.insert(NodeId(9));
        exclusion::overrule(&mut state, ClusterEpoch(7), NodeId(8));
        let digests: Vec<_> = (1..=DIGEST_VERSION).map(|it| compute_state_digest(&state, it).to_string()).collect();
        assert_eq!(digests, ["70b8dc6f04660b1b", "d77b68a04c5fd3fe"]);
    }

    #[test]
    fn exclusions_are_compared_once_all_members_hash_them() {
        let digest = |state: &ReplicatedState| compute_state_digest(state, common_digest_version(state));
        for (releases, distinct) in [(["0.16.0", "0.15.0"], 1), (["0.16.0", "0.16.0"], 4)] {
            let mut state = common_history().state;
            for (node, release) in (1..).map(NodeId).zip(releases) {
                Arc::make_mut(state.members.get_mut(&node).unwrap()).version = release.to_owned();
            }
            let mut digests = std::collections::BTreeSet::from([digest(&state)]);
            state.shut_out.insert(NodeId(9));
            digests.insert(digest(&state));
            exclusion::overrule(&mut state, ClusterEpoch(7), NodeId(8));
            digests.insert(digest(&state));
            exclusion::confirm_stopped(&mut state, ClusterEpoch(7));
            digests.insert(digest(&state));
            let mut bytes = Vec::new();
            snapshot::write(&state, b"", &mut bytes).unwrap();
            digests.insert(digest(&snapshot::read(&bytes[..]).unwrap().1));
            assert_eq!(digests.len(), distinct, "{releases:?}");
        }
    }

    #[test]
    fn different_entries_at_one_index_give_different_digests() {
        let token = |id: &str| JoinToken { id: id.into(), secret_hash: [3; 32], expires_at: u64::MAX };
        // The store has ACL records, so it rejects a member that runs an old release.
        let join = |address: &str| match add_member_command("n3", address) {
            Command::AddMember { member, token } => {
                Command::AddMember { member: NewMember { version: "0.11.0".to_owned(), ..member }, token }
            }
            other => other,
        };
        let commands = [
            Command::AppendEvents,
            put("a", "2"),
            put("a", "3"),
            put("ab", ""),
            put("a", "b"),
            Command::Kv(KvCommand::Delete { key: "a".into(), expected: None }),
            Command::SetAssignment { expected: 3, assignment: test_assignment(2, 1) },
            Command::SetAssignment { expected: 3, assignment: test_assignment(2, 2) },
            join("c:1"),
            join("d:1"),
            Command::PutToken { token: token("t") },
            Command::PutToken { token: token("u") },
            Command::set_goals(None, OperatorGoals::default()),
            Command::set_options(None, ClusterOptions::default()),
            access("2"),
            access("3"),
        ];
        let mut digests = std::collections::BTreeMap::new();
        for command in commands {
            let mut log = common_history();
            log.propose(command.clone());
            if let Some(other) = digests.insert(compute_state_digest(&log.state, DIGEST_VERSION), command.clone()) {
                panic!("{command:?} and {other:?} have the same digest");
            }
        }
    }

    #[test]
    fn data_that_an_older_release_drops_does_not_change_the_digest() {
        let state = common_history().state;
        let mut bytes = Vec::new();
        snapshot::write(&state, b"", &mut bytes).unwrap();
        let mut other = snapshot::read(&bytes[..]).unwrap().1;
        other.former_members.insert(NodeId(9), "gone".parse().unwrap());
        other.former_addresses.clear();
        other.left_behind.insert(NodeId(9), Arc::clone(&state.members[&NodeId(1)]));
        Arc::make_mut(&mut other.options.value).minority.policy = MinorityPolicy::Stop;
        Arc::make_mut(&mut other.goals.value).without_log.insert(NodeId(2));
        other.table.put(77, ASSIGNMENT_KEY.into(), "{\"as\":\"another release writes it\"}".into(), 0);
        assert_ne!(other, state);
        assert_eq!(compute_state_digest(&other, DIGEST_VERSION), compute_state_digest(&state, DIGEST_VERSION));
        assert_eq!(contradicts(&other, 5, 1, &history_mark(&state, 5, 1)), Some(false));
    }

    #[test]
    fn a_later_state_never_contradicts_its_own_past() {
        let mut log = TestLog::new();
        let mut marks = vec![mark(&log)];
        for number in 0..REQUESTS_REMEMBERED + 10 {
            let proposal = Proposal::new(number as u128, 1, Command::AppendEvents);
            log.apply(if number % 3 == 1 { proposal.with_event(event("x")) } else { proposal });
            if number < 20 || number % 5000 == 0 {
                marks.push(mark(&log));
            }
        }
        assert_eq!(log.state.events.len(), EVENTS_KEPT, "both windows have overflowed");
        for earlier in &marks {
            assert_eq!(contradicts(&log.state, log.index, 1, earlier), Some(false), "{earlier:?}");
        }
        assert_eq!(contradicts(&common_history().state, 5, 1, &mark(&log)), None);
    }

    #[test]
    fn a_diverged_history_is_contradicted_at_any_distance() {
        let mut with_key = common_history();
        with_key.apply(Proposal::new(2, 1, put("a", "2")));
        let mut with_event = common_history();
        with_event.apply(Proposal::new(3, 1, Command::AppendEvents).with_event(event("assigned")));
        let mut log = common_history();
        for number in 0..REQUESTS_REMEMBERED as u64 + 10 {
            log.propose(Command::AppendEvents);
            if number < 3 {
                assert_eq!(contradicts(&log.state, log.index, 1, &mark(&with_key)), Some(true));
            }
        }
        assert_eq!(contradicts(&log.state, log.index, 1, &mark(&with_event)), Some(true));
        // A new leader's empty entry leaves no trace in the state.
        let elected = history_mark(&common_history().state, 6, 2);
        assert_eq!(contradicts(&log.state, log.index, 1, &elected), Some(true));
        assert_eq!(contradicts(&log.state, log.index, 2, &elected), Some(false));
    }
}
