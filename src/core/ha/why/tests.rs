//! Tests that `hasup why` names each cause of a role change, and each reason that the role did not move.

use hasup_base::types::NodeId;

use super::*;
use crate::condition::NodeCondition;
use crate::event_details::RecordedObstacle;
use crate::record::DecisionExplanation;

/// Returns an event without typed facts, as releases before 0.24.0 record it.
fn history_event(at_ms: u64, generation: u64, kind: EventKind, step: &str, facts: &[&str]) -> HistoryEvent {
    let why = DecisionExplanation {
        facts: facts.iter().map(|fact| (*fact).to_owned()).collect(),
        rule: String::new(),
        step: step.to_owned(),
    };
    HistoryEvent {
        at_ms,
        by: NodeId(1),
        generation: Generation(generation),
        kind: kind.as_str().to_owned(),
        why,
        details: None,
    }
}

/// Returns an event whose sentences say nothing.
fn typed_event(at_ms: u64, generation: u64, kind: EventKind, details: EventDetails) -> HistoryEvent {
    HistoryEvent { details: Some(Box::new(details)), ..history_event(at_ms, generation, kind, "…", &["…"]) }
}

fn role_change(node: &str) -> EventDetails {
    EventDetails { new_active: Some(node.to_owned()), ..EventDetails::default() }
}

fn host_event(node: &str, generation: u64, sign: HostEventKind, text: &str) -> HostEvent {
    host_event_with(node, generation, sign, text, &[])
}

fn host_event_with(node: &str, generation: u64, sign: HostEventKind, text: &str, more: &[(&str, &str)]) -> HostEvent {
    let generation = generation.to_string();
    let common = [(HOST_EVENT_FIELD, sign.as_str()), (GENERATION_FIELD, generation.as_str())];
    let fields = common.iter().chain(more).map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let line = LogLine { at_ms: 9000, text: text.to_owned(), fields, ..LogLine::default() };
    HostEvent::from_log_line(node, &line).unwrap()
}

/// Explains a history of typed events in which db1 was active, recorded `of_db1`, and lost the role through `change`.
fn explain_typed(of_db1: &[HistoryEvent], change: EventDetails, notes: &[HostEvent]) -> RoleExplanation {
    let first = typed_event(1, 1, EventKind::Assigned, role_change("db1"));
    let change = typed_event(5000, 2, EventKind::Assigned, change);
    let mut events: Vec<_> = [&first].into_iter().chain(of_db1).map(|event| ("db1".to_owned(), event)).collect();
    events.push(("db10".to_owned(), &change));
    explain_last_role_change(&events, notes, &NodeClockOffsets::new(), true)
}

#[test]
fn major_upgrade_is_the_cause_whether_it_was_committed_or_aborted() {
    let of_upgrade = |mut event: HistoryEvent| {
        event.why.rule = MAJOR_UPGRADE_RULE.to_owned();
        event
    };
    let details =
        EventDetails { resign_reason: Some(ResignReason::Switchover.code().to_owned()), ..role_change("db1") };
    let resigned = of_upgrade(typed_event(3000, 1, EventKind::Resigned, details));
    let aborted = history_event(4000, 1, EventKind::MajorUpgrade, "the upgrade was aborted", &[]);
    let cause = explain_typed(&[resigned, aborted], role_change("db2"), &[]).cause;
    assert_eq!(cause, "db1 stopped PostgreSQL for `hasup postgres upgrade`, and the upgrade was aborted");

    let first = typed_event(1, 1, EventKind::Assigned, role_change("db1"));
    let mut change = of_upgrade(typed_event(5000, 2, EventKind::SwitchedOver, role_change("db1")));
    change.why.facts = vec!["PostgreSQL was upgraded from 15 to 18".to_owned()];
    let events = [&first, &change].map(|event| ("db1".to_owned(), event));
    let why = explain_last_role_change(&events, &[], &NodeClockOffsets::new(), true);
    assert_eq!(why.cause, "an operator ran `hasup postgres upgrade`: PostgreSQL was upgraded from 15 to 18");
    assert!(why.is_planned);
}

/// Explains a history in which n2 succeeded n1, which resigned for `reason` or, with `None`, became unreachable.
fn explain_failover(
    reason: Option<ResignReason>,
    kind: EventKind,
    more: &[HistoryEvent],
    notes: &[HostEvent],
) -> RoleExplanation {
    let first =
        history_event(1, 1, EventKind::Assigned, "n1 becomes active under generation 1", &["the cluster began"]);
    let renewed = history_event(2, 2, EventKind::Renewed, "n1 stays active", &[]);
    let mut events = vec![("n1".to_owned(), &first), ("n1".to_owned(), &renewed)];
    events.extend(more.iter().map(|event| ("n1".to_owned(), event)));
    let fact = match &reason {
        Some(reason) => format!("n1 gave up the active role of generation 2: {reason}"),
        None => "a majority lost contact with n1 and ended generation 2".to_owned(),
    };
    let change = history_event(5000, 3, kind, "n2 becomes active under generation 3, timeline 3", &[&fact]);
    events.push(("n3".to_owned(), &change));
    explain_last_role_change(&events, notes, &NodeClockOffsets::new(), true)
}

#[test]
fn cause_of_role_change_is_named_with_its_setting() {
    use ResignReason::{LeaseOver, PostgresCrashed, PostgresFailed, Restarted, Stopping, Switchover};
    let silent = |notes: &[HostEvent]| explain_failover(Some(LeaseOver), EventKind::Assigned, &[], notes);
    let cut = "no contact with n2 and n3 for 8.0 s";
    let one_way = format!("no contact with n1 for 8.0 s, {ONE_WAY_PARTITION_MARKER}: its heartbeats arrived here");
    let full = "n1's disk is full: free some space there";
    let refused = "n1's PostgreSQL does not accept its settings";
    let killed = ["its PostgreSQL crashed", "PostgreSQL's log says: server process (PID 7) was terminated by signal 9"];
    let crashed = history_event(4000, 2, EventKind::Resigned, "n1 gives up the active role of generation 2", &killed);
    let ordered = history_event(4000, 2, EventKind::SwitchoverOrdered, "", &["an operator ordered a switchover to n2"]);
    let with = |reason, sign, text: &str| {
        explain_failover(Some(reason), EventKind::Reassigned, &[], &[host_event("n1", 2, sign, text)])
    };
    for (why, cause, setting) in [
        (
            explain_failover(Some(PostgresCrashed), EventKind::Assigned, &[crashed], &[]),
            "terminated by signal 9",
            "role_changes_per_hour",
        ),
        (
            with(ResignReason::PostgresShutDown, HostEventKind::Trouble, full),
            "shut down outside hasup",
            "`hasup pause`",
        ),
        (silent(&[host_event("n1", 2, HostEventKind::NoContact, cut)]), cut, "check_ttl_multiplier"),
        (
            silent(&[
                host_event("n1", 2, HostEventKind::NoContact, cut),
                host_event("n2", 2, HostEventKind::NoContact, &one_way),
            ]),
            ONE_WAY_PARTITION_MARKER,
            "check_ttl_multiplier",
        ),
        (
            with(PostgresFailed, HostEventKind::DiskStalled, "the disk finished no write for 40 s"),
            "finished no write",
            "write_stall_limit",
        ),
        (
            silent(&[
                host_event("n1", 2, HostEventKind::NoContact, cut),
                host_event("n1", 2, HostEventKind::StoodStill, "none of hasup's processes ran for 5 s"),
            ]),
            "none of hasup's processes ran",
            "check_ttl_multiplier",
        ),
        (with(PostgresCrashed, HostEventKind::OutOfMemory, "memory ran out"), "memory ran out", "work_mem"),
        (with(PostgresFailed, HostEventKind::Trouble, full), full, "machine has to be corrected"),
        (with(PostgresFailed, HostEventKind::SettingsRefused, refused), refused, "the one that PostgreSQL refuses"),
        (
            explain_failover(Some(Switchover), EventKind::SwitchedOver, &[ordered], &[]),
            "an operator ordered a switchover to n2",
            "ordered",
        ),
        (
            explain_failover(Some(Stopping), EventKind::SwitchedOver, &[], &[]),
            "hasup was shut down cleanly on n1",
            "hasup pause",
        ),
        (
            with(Restarted, HostEventKind::PowerLost, "the machine ended without an order"),
            "the machine ended",
            "check_ttl_multiplier",
        ),
        (
            with(Restarted, HostEventKind::Failed, "hasup could not start: max_x is unknown"),
            "max_x is unknown",
            "that the error names",
        ),
        (with(Restarted, HostEventKind::Killed, "hasup was killed"), "hasup was killed", "check_ttl_multiplier"),
    ] {
        assert!(why.cause.contains(cause) && why.setting.contains(setting), "{cause}: {why:?}");
        assert_eq!((why.active.as_deref(), why.before.as_deref()), (Some("n2"), Some("n1")));
        assert!(why.missing.is_empty() && !why.rule.is_empty() && !why.facts.is_empty(), "{why:?}");
    }
}

/// The active node survived a shorter disk stall earlier, and a freeze an hour ago. Its clock is one hour ahead. Only
/// the last stall is the cause.
#[test]
fn earlier_incidents_on_the_active_node_are_not_the_cause() {
    let at = |at_ms: u64, sign, text| HostEvent { at_ms, ..host_event("n1", 2, sign, text) };
    let (hour, there) = (3_600_000_u32, 36_000_000);
    let notes = [
        at(there - 3_000_000, HostEventKind::StoodStill, "none of hasup's processes ran for 1 s"),
        at(there + 1000, HostEventKind::DiskStalled, "the disk finished no write for 3 s"),
        at(there + 9000, HostEventKind::DiskStalled, "the disk finished no write for 12 s"),
    ];
    let first =
        history_event(1, 1, EventKind::Assigned, "n1 becomes active under generation 2", &["the cluster began"]);
    let fact = format!("n1 gave up the active role of generation 2: {}", ResignReason::LeaseOver);
    let change = history_event(
        there - u64::from(hour),
        3,
        EventKind::Assigned,
        "n2 becomes active under generation 3",
        &[&fact],
    );
    let events = [("n1".to_owned(), &first), ("n3".to_owned(), &change)];
    let ahead = NodeClockOffsets::from([("n1".to_owned(), i64::from(hour))]);
    let why = explain_last_role_change(&events, &notes, &ahead, true);
    assert!(why.cause.contains("for 12 s"), "{why:?}");
    // With only the incident from an hour ago, no host event is the cause.
    let why = explain_last_role_change(&events, &notes[..1], &ahead, true);
    assert!(!why.cause.contains("none of hasup's processes ran") && why.facts.len() == 1, "{why:?}");
}

#[test]
fn stalled_disk_is_the_cause_rather_than_the_refused_connections() {
    let refused = host_event("n1", 2, HostEventKind::NotAccepting, "n1's PostgreSQL accepts no new connections");
    let stalled = host_event("n1", 2, HostEventKind::DiskStalled, "the disk finished no write for 25 s");
    let cause =
        |seen: &[HostEvent]| explain_failover(Some(ResignReason::PostgresFailed), EventKind::Assigned, &[], seen).cause;
    assert_eq!(cause(std::slice::from_ref(&refused)), refused.text);
    assert!(cause(&[refused, stalled]).contains("finished no write"));
}

#[test]
fn full_disk_is_the_cause_even_if_its_node_could_not_log_that() {
    let (reason, full) = (ResignReason::PostgresCrashed, NodeCondition::DiskFull.describe("n1"));
    let resigned =
        history_event(4000, 2, EventKind::Resigned, "n1 gives up the active role", &[&reason.to_string(), &full]);
    assert_eq!(explain_failover(Some(reason), EventKind::Assigned, &[resigned], &[]).cause, full);
}

#[test]
fn node_without_host_events_is_listed_as_missing() {
    let seen = host_event("n3", 2, HostEventKind::NoContact, "no contact with n1 for 9.0 s");
    let why = explain_failover(None, EventKind::Assigned, &[], &[seen]);
    assert!(why.cause.contains("a majority lost contact with n1. n3 says: no contact with n1 for 9.0 s"), "{why:?}");
    assert!(why.missing[0].contains("n1 has not reported"), "{why:?}");
}

#[test]
fn lost_contact_with_db10_is_not_cited_for_db1() {
    let first = history_event(1, 1, EventKind::Assigned, "db1 becomes active under generation 1", &[]);
    let change = history_event(5000, 2, EventKind::Assigned, "db2 becomes active under generation 2", &[]);
    let events = [("db1".to_owned(), &first), ("db2".to_owned(), &change)];
    let cause = |notes: &[HostEvent]| explain_last_role_change(&events, notes, &NodeClockOffsets::new(), true).cause;
    let own = host_event("db1", 1, HostEventKind::NoContact, "no contact with db2 and db10 for 9.0 s");
    let text = format!("no contact with db10 for 9.0 s, {ONE_WAY_PARTITION_MARKER}: what they sent arrived here");
    let of_db10 = host_event("db2", 1, HostEventKind::NoContact, &text);

    assert_eq!(cause(std::slice::from_ref(&of_db10)), "a majority lost contact with db1");
    assert_eq!(cause(&[own.clone(), of_db10]), format!("db1: {}", own.text));
}

#[test]
fn incidents_that_moved_no_role_are_listed_with_the_reason() {
    let first =
        history_event(1, 1, EventKind::Assigned, "n1 becomes active under generation 1", &["the cluster began"]);
    let put_back =
        history_event(7, 1, EventKind::NodeDiskRestored, "the disk of n3 was restored to an earlier state", &[]);
    let events = [("n1".to_owned(), &first), ("n2".to_owned(), &put_back)];
    let notes = [
        host_event("n2", 1, HostEventKind::ClockSet, "the wall clock was set 3600 s ahead"),
        host_event("n1", 1, HostEventKind::CertificateEnded, "this node's certificate had ended"),
        host_event("n3", 1, HostEventKind::NoContact, "no contact with n1 for 30.0 s"),
        host_event("n1", 1, HostEventKind::Killed, "hasup was killed"),
        host_event("n1", 1, HostEventKind::SettingsRefused, "n1's PostgreSQL does not accept its settings"),
    ];
    let why = explain_last_role_change(&events, &notes, &NodeClockOffsets::new(), true);
    assert_eq!((why.active.as_deref(), why.before), (Some("n1"), None));
    let told: Vec<&str> = why.later.iter().map(|fact| fact.text.as_str()).collect();
    for words in [
        "3600 s ahead. Leases use a clock that cannot be set",
        "had ended. The node renews its certificate",
        "30.0 s. It was not the active node",
        "killed. PostgreSQL keeps running under the guard",
        "its settings. PostgreSQL there accepts writes",
        "the disk of n3 was restored",
    ] {
        assert!(told.iter().any(|text| text.contains(words)), "{words}: {told:?}");
    }
}

#[test]
fn second_kill_after_the_role_change_is_not_its_cause() {
    let again = HostEvent { at_ms: 9300, ..host_event("n1", 2, HostEventKind::Killed, "killed again") };
    let why = explain_failover(
        None,
        EventKind::Assigned,
        &[],
        &[host_event("n1", 2, HostEventKind::Killed, "killed first"), again],
    );
    assert!(why.cause.contains("killed first"), "{}", why.cause);
    assert!(matches!(&why.later[..], [fact] if fact.text.starts_with("killed again. It was not the active node")));
}

#[test]
fn typed_facts_explain_a_change_whatever_its_sentences_say() {
    for reason in ResignReason::ALL {
        let change = EventDetails { resign_reason: Some(reason.code().to_owned()), ..role_change("db2") };
        let typed = explain_typed(&[], change, &[]);
        let of_text = explain_failover(Some(reason), EventKind::Assigned, &[], &[]);

        assert_eq!((typed.active.as_deref(), typed.before.as_deref()), (Some("db2"), Some("db1")));
        assert_eq!((typed.cause.replace("db1", "n1"), typed.rule), (of_text.cause, of_text.rule));
    }

    let crash = EventDetails {
        resign_reason: Some(ResignReason::PostgresCrashed.code().to_owned()),
        postgres_log: Some("signal 9".to_owned()),
        ..EventDetails::default()
    };
    let on_full_disk = EventDetails { disk_fault: Some("no space".to_owned()), ..crash.clone() };
    let cause =
        |details| explain_typed(&[typed_event(4000, 1, EventKind::Resigned, details)], role_change("db2"), &[]).cause;
    assert_eq!(cause(crash), "db1 gave up the active role: its PostgreSQL crashed. PostgreSQL's log says: signal 9");
    assert_eq!(cause(on_full_disk), "no space");
}

#[test]
fn lost_contact_is_matched_by_its_fields() {
    let lost = |node, text, peers, one_way| {
        host_event_with(node, 1, HostEventKind::NoContact, text, &[(PEERS_FIELD, peers), (ONE_WAY_FIELD, one_way)])
    };
    let cause = |notes: &[HostEvent]| explain_typed(&[], role_change("db2"), notes).cause;

    assert_eq!(cause(&[lost("db2", "db1", "db10", "false")]), "a majority lost contact with db1");
    assert_eq!(cause(&[lost("db2", "B", "db10,db1", "false")]), "a majority lost contact with db1. db2 says: B");
    assert_eq!(cause(&[lost("db1", "A", "db2", "false"), lost("db2", "B", "db1", "false")]), "db1: A");
    assert_eq!(cause(&[lost("db1", "A", "db2", "false"), lost("db2", "B", "db1", "true")]), "db1: A. db2 says: B");
}

#[test]
fn obstacles_that_decided_the_choice_are_named() {
    let obstacle = |code: &str, phrase: &str| RecordedObstacle { code: code.to_owned(), phrase: phrase.to_owned() };
    let obstacles = vec![obstacle("data_damaged", "has damaged data"), obstacle("of_a_later_release", "overheats")];
    let passed_over = vec![PassedOverNode { node: "db10".to_owned(), obstacles }];
    let expected = "db10 has damaged data and overheats";

    let failover = EventDetails { passed_over: passed_over.clone(), ..role_change("db2") };
    assert_eq!(explain_typed(&[], failover, &[]).describe_passed_over(), expected);

    let order = EventDetails { passed_over, ..EventDetails::default() };
    let order = [typed_event(4000, 1, EventKind::SwitchoverOrdered, order)];
    let after_order = |reason: ResignReason, node| {
        let change = EventDetails { resign_reason: Some(reason.code().to_owned()), ..role_change(node) };
        explain_typed(&order, change, &[]).describe_passed_over()
    };
    assert_eq!(after_order(ResignReason::Switchover, "db2"), expected);
    assert_eq!(after_order(ResignReason::Switchover, "db10"), "", "the role went elsewhere than ordered");
    assert_eq!(after_order(ResignReason::LeaseOver, "db2"), "", "the order did not move the role");
}

#[test]
fn host_event_is_parsed_from_log_fields_only() {
    let fields = |sign: &str| {
        [(HOST_EVENT_FIELD, sign), (GENERATION_FIELD, "7")].map(|(name, value)| (name.to_owned(), value.to_owned()))
    };
    let line = |sign: &str| LogLine { fields: fields(sign).into(), text: "x".to_owned(), ..LogLine::default() };
    for sign in HostEventKind::ALL {
        let note = HostEvent::from_log_line("n1", &line(sign.as_str())).unwrap();
        assert_eq!((note.kind, note.generation), (sign, Generation(7)));
    }
    assert_eq!(HostEvent::from_log_line("n1", &line("of a later release")), None);
    assert_eq!(HostEvent::from_log_line("n1", &LogLine::default()), None);
}
