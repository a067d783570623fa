//! Tests of how commands change the replicated state and when they are rejected.

use hasup_base::types::{ClusterEpoch, DataIncarnation, Generation, Timeline};
use hasup_ha::record::{AssignmentReason, DataMember, DecisionExplanation, MemberKind, SyncStandbySet};

use super::*;
use crate::tables::KvCommand;

/// A test fixture that applies commands to a state at consecutive Raft log indexes.
#[derive(Default)]
pub(crate) struct TestLog {
    pub(crate) state: ReplicatedState,
    pub(crate) index: u64,
}

impl TestLog {
    pub(crate) fn new() -> Self {
        Self { state: ReplicatedState::new(), index: 0 }
    }

    pub(crate) fn propose(&mut self, command: Command) -> CommandReply {
        self.apply(Proposal::new(u128::from(self.index) + 1000, 5_000_000, command))
    }

    pub(crate) fn apply(&mut self, proposal: Proposal) -> CommandReply {
        self.index += 1;
        self.state.apply(self.index, &proposal)
    }
}

pub(crate) fn new_member(name: &str, address: &str) -> NewMember {
    NewMember {
        name: name.parse().unwrap(),
        kind: MemberKind::Data,
        peer_addresses: vec![address.to_owned()],
        api_address: "10.0.0.1:7401".into(),
        postgres_host: "10.0.0.1".into(),
        postgres_port: 5432,
        pulse_key: [1; 32],
        priority: 100,
        nofailover: false,
        version: "0.1.0".into(),
    }
}

pub(crate) fn add_member_command(name: &str, address: &str) -> Command {
    Command::AddMember { member: new_member(name, address), token: None }
}

pub(crate) fn test_assignment(generation: u64, node: u64) -> Assignment {
    Assignment {
        generation: Generation(generation),
        node: NodeId(node),
        timeline: Timeline(1),
        incarnation: hasup_base::types::DataIncarnation(1),
        promoted: Generation(generation),
        start: hasup_base::types::WalPosition::default(),
        why: AssignmentReason::Bootstrap,
        voter_sets: vec![[NodeId(1), NodeId(2)].into()],
        commit_sets: vec![SyncStandbySet {
            members: [DataMember { node: NodeId(3), incarnation: DataIncarnation(1) }].into(),
            k: 1,
        }],
        opened: false,
        since_opened: vec![],
        site: None,
    }
}

pub(crate) fn event(kind: &str) -> HistoryEvent {
    HistoryEvent {
        at_ms: 1,
        by: NodeId(1),
        generation: Generation(1),
        kind: kind.into(),
        why: DecisionExplanation::default(),
        details: None,
    }
}

pub(crate) fn unwrap_rejection(reply: CommandReply) -> CommandRejection {
    match reply {
        CommandReply::Refused { reason } => reason,
        other => panic!("not refused: {other:?}"),
    }
}

#[test]
fn duplicate_request_is_applied_once_and_gets_original_reply() {
    let mut log = TestLog::new();
    let add = Proposal::new(7, 0, add_member_command("n1", "a:1")).with_event(event("member_joined"));
    let first = log.apply(add.clone());
    assert_eq!(first, CommandReply::MemberAdded { index: 1, id: NodeId(1) });
    assert_eq!(log.apply(add), first);
    assert_eq!((log.state.members.len(), log.state.events.len()), (1, 1));
    let cas = Command::Kv(KvCommand::Put { key: "k".into(), value: "v".into(), flags: 0, expected: Some(0) });
    let cas = Proposal::new(8, 0, cas);
    assert_eq!(log.apply(cas.clone()), CommandReply::Applied { index: 3 });
    assert_eq!(log.apply(cas), CommandReply::Applied { index: 3 });
}

#[test]
fn reply_cache_is_bounded() {
    let mut log = TestLog::new();
    for _ in 0..REQUESTS_REMEMBERED + 10 {
        log.propose(Command::AppendEvents);
    }
    assert_eq!(log.state.replies.len(), REQUESTS_REMEMBERED);
    assert_eq!(log.state.requests.len(), REQUESTS_REMEMBERED);
}

#[test]
fn assignment_needs_compare_and_set_and_never_reuses_generation() {
    let mut log = TestLog::new();
    log.propose(add_member_command("n1", "a:1"));
    log.propose(add_member_command("n2", "b:1"));
    let set = |expected, assignment| Command::SetAssignment { expected, assignment };
    assert_eq!(log.propose(set(0, test_assignment(1, 1))), CommandReply::Applied { index: 3 });
    assert_eq!(log.propose(set(0, test_assignment(2, 2))), CommandReply::Conflict { current: 3 });
    assert_eq!(log.propose(set(3, test_assignment(3, 2))), CommandReply::Applied { index: 5 });
    for stale in [test_assignment(2, 2), test_assignment(3, 1)] {
        assert!(matches!(unwrap_rejection(log.propose(set(5, stale))), CommandRejection::StaleGeneration { .. }));
    }
    assert_eq!(
        unwrap_rejection(log.propose(set(5, test_assignment(4, 9)))),
        CommandRejection::UnknownMember { id: NodeId(9) }
    );
    let opened = Assignment { opened: true, ..test_assignment(3, 2) };
    assert_eq!(log.propose(set(5, opened.clone())), CommandReply::Applied { index: 9 });
    assert_eq!(log.state.assignment_index(), 9);
    assert_eq!(*log.state.assignment.unwrap().value, opened);
}

#[test]
fn assignment_is_mirrored_as_keys() {
    let mut log = TestLog::new();
    log.propose(add_member_command("n1", "a:1"));
    log.propose(add_member_command("n2", "b:1"));
    log.propose(Command::SetAssignment { expected: 0, assignment: test_assignment(1, 2) });
    let table = &log.state.table;
    assert_eq!(&*table.get(NEXT_MASTER_KEY.as_bytes()).unwrap().value, b"n2");
    let json = table.get(ASSIGNMENT_KEY.as_bytes()).unwrap();
    assert_eq!(serde_json::from_slice::<Assignment>(&json.value).unwrap(), test_assignment(1, 2));
    let opened = Assignment { opened: true, ..test_assignment(1, 2) };
    log.propose(Command::SetAssignment { expected: 3, assignment: opened });
    assert_eq!(log.state.table.key_index(NEXT_MASTER_KEY.as_bytes()), 3);
    assert_eq!(log.state.table.key_index(ASSIGNMENT_KEY.as_bytes()), 4);
    let renamed = new_member("n2b", "b:1").with_id(NodeId(2));
    log.propose(Command::PutMember { member: renamed });
    assert_eq!(&*log.state.table.get(NEXT_MASTER_KEY.as_bytes()).unwrap().value, b"n2b");
}

#[test]
fn member_names_addresses_and_ids_are_unique() {
    let mut log = TestLog::new();
    assert_eq!(log.propose(add_member_command("n1", "a:1")), CommandReply::MemberAdded { index: 1, id: NodeId(1) });
    assert!(matches!(
        unwrap_rejection(log.propose(add_member_command("n1", "b:1"))),
        CommandRejection::NameTaken { by: NodeId(1), .. }
    ));
    assert!(matches!(
        unwrap_rejection(log.propose(add_member_command("n2", "a:1"))),
        CommandRejection::AddressTaken { by: NodeId(1), .. }
    ));
    assert_eq!(log.propose(add_member_command("n2", "b:1")), CommandReply::MemberAdded { index: 4, id: NodeId(2) });
    log.propose(Command::RemoveMember { id: NodeId(2) });
    let gone = Command::PutMember { member: new_member("n2", "b:1").with_id(NodeId(2)) };
    assert_eq!(unwrap_rejection(log.propose(gone)), CommandRejection::UnknownMember { id: NodeId(2) });
    assert_eq!(log.propose(add_member_command("n2", "b:1")), CommandReply::MemberAdded { index: 7, id: NodeId(3) });
}

#[test]
fn concurrent_member_changes_conflict() {
    let mut log = TestLog::new();
    log.propose(add_member_command("n1", "a:1"));
    log.propose(add_member_command("n2", "b:1"));
    let seen = log.state.clone();
    let change = |change: &dyn Fn(&mut Member)| {
        let mut member = (*seen.members[&NodeId(2)]).clone();
        change(&mut member);
        Command::ChangeMember { expected: seen.members_index, member }
    };
    let moved = change(&|member| member.peer_addresses = vec!["c:1".into()]);
    let marked = change(&|member| member.nofailover = true);
    assert_eq!(log.propose(marked), CommandReply::Applied { index: 3 });
    assert_eq!(log.propose(moved), CommandReply::Conflict { current: 3 });
    let member = &log.state.members[&NodeId(2)];
    assert_eq!((member.nofailover, &*member.peer_addresses), (true, &["b:1".to_owned()][..]));
}

#[test]
fn member_named_in_assignment_cannot_be_removed() {
    let mut log = TestLog::new();
    for (name, address) in [("n1", "a:1"), ("n2", "b:1"), ("n3", "c:1"), ("n4", "d:1")] {
        log.propose(add_member_command(name, address));
    }
    log.propose(Command::SetAssignment { expected: 0, assignment: test_assignment(1, 1) });
    let mut remove = |id| log.propose(Command::RemoveMember { id: NodeId(id) });
    assert_eq!(unwrap_rejection(remove(1)), CommandRejection::MemberIsActive { id: NodeId(1) });
    assert_eq!(unwrap_rejection(remove(2)), CommandRejection::MemberInSets { id: NodeId(2) });
    assert_eq!(unwrap_rejection(remove(3)), CommandRejection::MemberInSets { id: NodeId(3) });
    assert_eq!(remove(4), CommandReply::Applied { index: 9 });
    assert_eq!(unwrap_rejection(remove(4)), CommandRejection::UnknownMember { id: NodeId(4) });
    let name = |id| log.state.name_of(NodeId(id)).map(ToString::to_string);
    assert_eq!(
        (name(3), name(4), name(5)),
        (Some("n3".into()), Some("n4".into()), None),
        "a removed member keeps its name"
    );
}

#[test]
fn former_member_names_are_bounded() {
    let mut log = TestLog::new();
    for id in 1..=FORMER_MEMBERS_KEPT as u64 + 2 {
        log.propose(add_member_command("n", "a:1"));
        assert!(matches!(log.propose(Command::RemoveMember { id: NodeId(id) }), CommandReply::Applied { .. }));
    }
    let names = &log.state.former_members;
    assert_eq!((names.len(), names.get_min().map(|(id, _)| *id)), (FORMER_MEMBERS_KEPT, Some(NodeId(3))));
}

#[test]
fn join_requires_known_unexpired_token() {
    let mut log = TestLog::new();
    let token = |id: &str, expires_at| JoinToken { id: id.into(), secret_hash: [0; 32], expires_at };
    log.propose(Command::PutToken { token: token("good", 6000) });
    log.propose(Command::PutToken { token: token("old", 5000) });
    let mut join = |token: &str, name: &str| {
        let member = new_member(name, &format!("{name}:1"));
        log.propose(Command::AddMember { member, token: Some(token.into()) })
    };
    assert!(matches!(join("good", "n1"), CommandReply::MemberAdded { .. }));
    assert!(matches!(unwrap_rejection(join("old", "n2")), CommandRejection::TokenExpired { .. }));
    assert!(matches!(unwrap_rejection(join("none", "n2")), CommandRejection::TokenUnknown { .. }));
    log.propose(Command::RevokeToken { id: "good".into() });
    let member = new_member("n3", "c:1");
    let reply = log.propose(Command::AddMember { member, token: Some("good".into()) });
    assert!(matches!(unwrap_rejection(reply), CommandRejection::TokenUnknown { .. }));
    log.propose(Command::PutToken { token: token("new", 9000) });
    assert_eq!(log.state.tokens.len(), 1, "expired ones go");
}

#[test]
fn earlier_fast_clock_does_not_expire_tokens() {
    let mut log = TestLog::new();
    log.apply(Proposal::new(1, 400 * 86_400_000, Command::AppendEvents));
    let token = JoinToken { id: "t".into(), secret_hash: [0; 32], expires_at: 6000 };
    log.propose(Command::PutToken { token });
    let join = Command::AddMember { member: new_member("n1", "a:1"), token: Some("t".into()) };
    assert!(matches!(log.propose(join), CommandReply::MemberAdded { .. }));
}

#[test]
fn identity_only_advances_by_compare_and_set() {
    let mut log = TestLog::new();
    let identity = |id: &str, generation| ClusterIdentity {
        id: id.into(),
        name: "main".into(),
        generation: ClusterEpoch(generation),
        system_identifier: None,
    };
    let set = |expected, identity| Command::SetIdentity { expected, identity };
    assert_eq!(log.propose(set(0, identity("c", 1))), CommandReply::Applied { index: 1 });
    assert_eq!(log.propose(set(0, identity("c", 1))), CommandReply::Conflict { current: 1 });
    assert_eq!(unwrap_rejection(log.propose(set(1, identity("d", 2)))), CommandRejection::OtherCluster);
    assert_eq!(log.propose(set(1, identity("c", 2))), CommandReply::Applied { index: 4 });
    assert_eq!(unwrap_rejection(log.propose(set(4, identity("c", 1)))), CommandRejection::OtherCluster);
}

#[test]
fn history_is_bounded_and_omits_events_of_rejected_commands() {
    let mut log = TestLog::new();
    let conflict = Command::SetGoals { expected: Some(99), goals: OperatorGoals::default() };
    log.apply(Proposal::new(1, 0, conflict).with_event(event("refused")));
    assert!(log.state.events.is_empty());
    let both = Proposal::new(2, 0, Command::AppendEvents).with_event(event("one")).with_event(event("two"));
    log.apply(both);
    let ids: Vec<String> = log.state.events.iter().map(|event| event.id.to_string()).collect();
    assert_eq!(ids, ["2", "2.1"]);
    for id in 0..EVENTS_KEPT as u128 {
        log.apply(Proposal::new(10 + id, 0, Command::AppendEvents).with_event(event("more")));
    }
    assert_eq!(log.state.events.len(), EVENTS_KEPT);
    assert_eq!(log.state.events.front().unwrap().id.index, 3);
}

#[test]
fn clone_does_not_see_later_changes() {
    let mut log = TestLog::new();
    log.propose(add_member_command("n1", "a:1"));
    let before = log.state.clone();
    log.propose(add_member_command("n2", "b:1"));
    assert_eq!((before.members.len(), log.state.members.len()), (1, 2));
}
