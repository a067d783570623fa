//! The logic of `hasup why`: explains why the active role moved or stayed, from the cluster's history and the nodes'
//! host events.
//!
//! A host event names the generation that was current when it occurred, which links it to a role change. Timestamps
//! would not suffice: clocks may have been wrong, and a node may record an event only hours later.

mod legacy;

use std::borrow::Cow;
use std::collections::BTreeMap;

use hasup_base::types::Generation;
use serde::{Deserialize, Serialize};

use super::event_details::{EventDetails, PassedOverNode};
use super::record::{EventKind, HistoryEvent, ResignReason};

/// The name of the log field that holds the kind of a host event.
pub const HOST_EVENT_FIELD: &str = "sign";
/// The name of the log field that holds the generation in which a host event occurred.
pub const GENERATION_FIELD: &str = "generation";
/// The name of the log field that lists the peers with which a node lost contact, separated by commas.
pub const PEERS_FIELD: &str = "peers";
/// The name of the log field that is `true` if the heartbeats of those peers still arrived.
pub const ONE_WAY_FIELD: &str = "one_way";

/// A structured line of hasup's log on one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogLine {
    /// The time on that node, in Unix milliseconds.
    pub at_ms: u64,
    /// The line's log level: `ERROR`, `WARN` or `INFO`.
    pub level: String,
    /// The component of hasup that logged the line.
    pub part: String,
    /// The log message.
    pub text: String,
    /// The line's structured fields, by name.
    pub fields: BTreeMap<String, String>,
}

/// A node's response to `hasup why`: its log lines for a period, its state, and what it is waiting for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename = "Account")] // The codec's `FORMAT_1` table finds the struct by this name.
pub struct NodeLogReport {
    /// The node's log lines in the period, oldest first.
    pub lines: Vec<LogLine>,
    /// The last log line up to the end of the requested period that reports the node's state, such as standby or
    /// active.
    pub state: Option<LogLine>,
    /// The node's current wait reasons, including the cluster's if the node is the Raft leader.
    pub waiting_on: Vec<String>,
    /// The node's current wall-clock time in Unix milliseconds, or 0 if not reported. Since 0.10.0.
    #[serde(default)]
    pub now_ms: u64,
}

/// How many milliseconds each node's wall clock is ahead of the requesting node's, by node name. The offsets make
/// timestamps comparable.
pub type NodeClockOffsets = BTreeMap<String, i64>;

/// The kind of an incident on a node's machine that the cluster's history does not record, such as a power loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostEventKind {
    /// The kernel's OOM killer killed processes.
    OutOfMemory,
    /// The machine went down without stopping hasup.
    PowerLost,
    /// hasup exited without being asked to, while the machine kept running.
    Killed,
    /// All of hasup's processes were frozen.
    StoodStill,
    /// The node reported a node condition, such as a full disk.
    Trouble,
    /// PostgreSQL rejects its settings.
    SettingsRefused,
    /// The disk completed no writes.
    DiskStalled,
    /// PostgreSQL accepted no new connections, which a stalled disk also causes.
    NotAccepting,
    /// hasup exited with an error or could not start.
    Failed,
    /// Other nodes were unreachable.
    NoContact,
    /// The wall clock was changed.
    ClockSet,
    /// The node's certificate had expired.
    CertificateEnded,
}

impl HostEventKind {
    /// All kinds of host events. If several could explain a role change, the first in this order is reported as the
    /// cause.
    pub const ALL: [Self; 12] = [
        Self::OutOfMemory,
        Self::PowerLost,
        Self::Killed,
        Self::StoodStill,
        Self::Trouble,
        Self::SettingsRefused,
        Self::DiskStalled,
        Self::NotAccepting,
        Self::Failed,
        Self::NoContact,
        Self::ClockSet,
        Self::CertificateEnded,
    ];

    /// Returns the name of this kind of host event in the log.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::OutOfMemory => "out_of_memory",
            Self::Trouble => "trouble",
            Self::SettingsRefused => "settings_refused",
            Self::PowerLost => "power_lost",
            Self::Killed => "killed",
            Self::StoodStill => "stood_still",
            Self::DiskStalled => "disk_stalled",
            Self::NotAccepting => "not_accepting",
            Self::Failed => "failed",
            Self::NoContact => "no_contact",
            Self::ClockSet => "clock_set",
            Self::CertificateEnded => "certificate_ended",
        }
    }

    /// Returns whether this kind of host event can explain a resignation for `reason`. `None` means that the node
    /// became unreachable.
    fn explains(self, reason: Option<&ResignReason>) -> bool {
        use ResignReason::{
            DiskFailed, LeaseOver, PostgresCrashed, PostgresFailed, PromotionFailed, Restarted, ServicesStopped,
            Superseded,
        };
        match reason {
            Some(ResignReason::Switchover | ResignReason::Stopping | ResignReason::PostgresShutDown) => false,
            Some(PostgresCrashed) => matches!(self, Self::OutOfMemory | Self::Trouble | Self::NotAccepting),
            Some(PostgresFailed | PromotionFailed | DiskFailed) => {
                matches!(
                    self,
                    Self::OutOfMemory | Self::Trouble | Self::SettingsRefused | Self::DiskStalled | Self::NotAccepting
                )
            }
            None | Some(LeaseOver | Restarted | ServicesStopped | Superseded) => {
                !matches!(self, Self::ClockSet | Self::CertificateEnded)
            }
        }
    }

    /// Returns whether this kind of host event reports a node condition, whose message starts with the node's name.
    fn is_node_condition(self) -> bool {
        matches!(self, Self::Trouble | Self::SettingsRefused | Self::NotAccepting)
    }

    /// Returns how long before a role change a host event may have been recorded and still be its cause. Most events
    /// are recorded only once they are over.
    fn causal_window_ms(self) -> u64 {
        match self {
            // These conditions persist, and PostgreSQL keeps running for a while.
            Self::Trouble | Self::NotAccepting | Self::SettingsRefused => 600_000,
            _ => 60_000,
        }
    }

    /// Describes the setting that would have changed the outcome of this kind of host event.
    fn relevant_setting(self, has_database: bool) -> &'static str {
        match self {
            Self::OutOfMemory if !has_database => {
                "no hasup setting. Limit the memory of the services, or add memory to the machine"
            }
            Self::DiskStalled if !has_database => "none: check the disk of that node",
            Self::OutOfMemory => {
                "no hasup setting. Give PostgreSQL less memory (`hasup postgres set work_mem=…`, shared_buffers, \
                 max_connections), or add memory to the machine"
            }
            Self::Trouble | Self::NotAccepting => "no hasup setting: the problem of the machine has to be corrected",
            Self::SettingsRefused => "the one that PostgreSQL refuses: `hasup status` on that node names it",
            Self::Failed => {
                "the one that the error names, if any. Before a restart, `hasup config check` shows whether hasup \
                 accepts its settings"
            }
            Self::PowerLost | Self::Killed => {
                "none: the active node was down. `check_ttl_multiplier` determines how soon another node takes over"
            }
            Self::StoodStill | Self::NoContact => {
                "`check_ttl_multiplier`: a longer lease tolerates a longer interruption, but makes every failover \
                 that much slower"
            }
            Self::DiskStalled => "`write_stall_limit`: how long writes may stall on the active node",
            Self::ClockSet | Self::CertificateEnded => "none",
        }
    }

    /// Describes why this kind of host event did not move the active role. `is_active` is whether it occurred on the
    /// active node.
    fn why_role_stayed(self, is_active: bool, has_database: bool) -> &'static str {
        match self {
            Self::ClockSet => "Leases use a clock that cannot be set",
            Self::CertificateEnded => {
                "The node renews its certificate automatically, and existing connections continue"
            }
            _ if !is_active => "It was not the active node, and a majority could still reach the active node",
            Self::Killed | Self::Failed if !has_database => {
                "The services keep running if hasup is back within the lease"
            }
            Self::DiskStalled | Self::OutOfMemory | Self::Trouble | Self::PowerLost if !has_database => {
                "The node kept its lease"
            }
            Self::Killed | Self::Failed => "PostgreSQL keeps running under the guard while hasup restarts",
            Self::StoodStill => "It ended before the active node's lease expired",
            Self::NoContact => {
                "A majority could still reach the node, or the interruption ended before the lease expired"
            }
            Self::DiskStalled => "It ended within `write_stall_limit`",
            Self::SettingsRefused => "PostgreSQL there accepts writes, but would not start again",
            Self::OutOfMemory | Self::Trouble | Self::NotAccepting | Self::PowerLost => {
                "PostgreSQL there accepts writes"
            }
        }
    }
}

/// An incident that a node recorded about its machine, such as a power loss or a stalled disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostEvent {
    /// The node's name.
    pub node: String,
    /// The time at which the node logged the incident, in Unix milliseconds.
    pub at_ms: u64,
    pub kind: HostEventKind,
    /// The generation that was current when the incident started.
    pub generation: Generation,
    /// The message that the node logged.
    pub text: String,
    /// The details of an event of the kind [`HostEventKind::NoContact`].
    pub lost_contact: Option<LostContact>,
}

/// The peers with which a node lost contact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostContact {
    /// The peers' names.
    pub peers: Vec<String>,
    /// Whether the peers' heartbeats still arrived, so that the partition had one direction.
    pub is_one_way: bool,
}

impl LostContact {
    fn from_log_line(line: &LogLine) -> Self {
        let Some(peers) = line.fields.get(PEERS_FIELD) else { return legacy::read_lost_contact(&line.text) };
        Self {
            peers: peers.split(',').map(str::to_owned).collect(),
            is_one_way: line.fields.get(ONE_WAY_FIELD).is_some_and(|value| value == "true"),
        }
    }
}

impl HostEvent {
    /// Parses a host event from a log line of `node`. Returns `None` if the line does not record one.
    pub fn from_log_line(node: &str, line: &LogLine) -> Option<Self> {
        let named = line.fields.get(HOST_EVENT_FIELD)?;
        let sign = HostEventKind::ALL.into_iter().find(|sign| sign.as_str() == named)?;
        let generation = Generation(line.fields.get(GENERATION_FIELD)?.parse().ok()?);
        let lost_contact = (sign == HostEventKind::NoContact).then(|| LostContact::from_log_line(line));

        let text = line.text.clone();
        Some(Self { node: node.to_owned(), at_ms: line.at_ms, kind: sign, generation, text, lost_contact })
    }

    /// Returns whether this event reports a lost contact with the node called `peer`.
    fn has_lost_contact_with(&self, peer: &str) -> bool {
        self.lost_contact.as_ref().is_some_and(|lost| lost.peers.iter().any(|name| name == peer))
    }

    fn is_one_way_partition(&self) -> bool {
        self.lost_contact.as_ref().is_some_and(|lost| lost.is_one_way)
    }
}

/// One observation in the output of `hasup why`, with its node and time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The time on the observing node, in Unix milliseconds.
    pub at_ms: u64,
    /// The node's name.
    pub node: String,
    pub text: String,
}

/// The explanation of why a node holds the active role, now or at a given time, as shown by `hasup why`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RoleExplanation {
    /// The node that most recently became active, or `None` before the first assignment.
    pub active: Option<String>,
    /// The time at which the node became active, in Unix milliseconds.
    pub since_ms: Option<u64>,
    /// The generation under which the node became active.
    pub generation: Generation,
    /// The previous active node.
    pub before: Option<String>,
    /// The cause of the role change, in one sentence.
    pub cause: String,
    /// The failover rule that led to the role change, in words for operators.
    pub rule: String,
    /// The action with which the cluster made the node active, as recorded in the history.
    pub step: String,
    /// A description of the setting that would have prevented or changed the role change, or of why there is none.
    pub setting: String,
    /// The observations about the role change, in chronological order.
    pub facts: Vec<Observation>,
    /// The reasons that no node accepts writes. Empty if one does, and for a time in the past.
    pub waiting_on: Vec<String>,
    /// Later incidents that did not move the active role, each with the reason.
    pub later: Vec<Observation>,
    /// The state that each node last reported.
    pub states: Vec<Observation>,
    /// One sentence for each gap in the explanation that is due to a node that has not responded or reported.
    pub missing: Vec<String>,
    /// The services' jobs that were interrupted when the role moved.
    #[serde(default)]
    pub jobs: Vec<Observation>,
    /// The operations that are running now. Empty for a time in the past. Since 0.18.0.
    #[serde(default)]
    pub operations: Vec<String>,
    /// Why writes are blocked now and what to do next, as `hasup status` prints it. `None` for a time in the past.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes_blocked: Option<String>,
    /// Whether the role moved in an orderly handover that was asked for, rather than for a failure, a recovery or a
    /// restore. Since 0.18.0.
    #[serde(default)]
    pub is_planned: bool,
    /// The standbys that were not chosen because of their obstacles. Since 0.24.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub passed_over: Vec<PassedOverNode>,
}

impl RoleExplanation {
    /// Names the obstacles that decided the choice of the active node. Empty if none did.
    pub fn describe_passed_over(&self) -> String {
        self.passed_over.iter().map(PassedOverNode::describe).collect::<Vec<_>>().join("; ")
    }
}

/// The kinds of history events since the last role change that `hasup why` reports although they did not move the role.
const NOTABLE_LATER_EVENTS: [EventKind; 15] = [
    EventKind::Resigned,
    EventKind::OperatorNeeded,
    EventKind::SwitchoverOrdered,
    EventKind::SwitchoverDropped,
    EventKind::Renewed,
    EventKind::NodeCloned,
    EventKind::NodeDiskRestored,
    EventKind::StoreRepaired,
    EventKind::OptionsChanged,
    EventKind::PromotedByHand,
    EventKind::ServiceFailed,
    EventKind::ObstacleHandover,
    EventKind::Paused,
    EventKind::Resumed,
    EventKind::MajorUpgrade,
];

/// The protocol rule that the events of an in-place restore cite.
pub const IN_PLACE_RULE: &str = "L33";
/// The rule in the events of a major upgrade and of its roll-back.
pub const MAJOR_UPGRADE_RULE: &str = "L35";

/// The time within which a switchover that a node has requested ends its role, in milliseconds.
const HANDOVER_MS: u64 = 60_000;

/// A history event with the name of the node that recorded it.
pub type RecordedEvent<'a> = (String, &'a HistoryEvent);

/// Returns the typed facts of an event that the node called `recorder` has recorded.
fn details_of<'a>(recorder: &str, event: &'a HistoryEvent) -> Cow<'a, EventDetails> {
    event.details.as_deref().map_or_else(|| Cow::Owned(legacy::read_details(recorder, event)), Cow::Borrowed)
}

/// Returns the name of the node that a history event made active, if any.
fn new_active_node((recorder, event): &RecordedEvent<'_>) -> Option<String> {
    // Only the surviving node records its recovery.
    if event.is(EventKind::Recovered) {
        return Some(recorder.clone());
    }

    let is_change =
        [EventKind::Assigned, EventKind::Reassigned, EventKind::SwitchedOver].iter().any(|kind| event.is(*kind));
    if is_change { details_of(recorder, event).new_active.clone() } else { None }
}

/// Explains the last change of the active node in the chronologically ordered `events`, using the host events in
/// `notes` and the clock offsets in `ahead`.
pub fn explain_last_role_change(
    events: &[RecordedEvent<'_>],
    notes: &[HostEvent],
    ahead: &NodeClockOffsets,
    has_database: bool,
) -> RoleExplanation {
    let changes: Vec<(usize, String)> =
        events.iter().enumerate().filter_map(|(at, event)| Some((at, new_active_node(event)?))).collect();
    let Some((at, active)) = changes.last().map(|(at, active)| (*at, active.as_str())) else {
        return RoleExplanation { cause: "no node has become active yet".to_owned(), ..RoleExplanation::default() };
    };
    let (recorder, change) = &events[at];
    let notes = &reattribute_late_failures(
        notes,
        to_requester_clock_ms(change.at_ms, recorder, ahead),
        change.generation,
        ahead,
    );
    let mut why = RoleExplanation {
        active: Some(active.to_owned()),
        since_ms: Some(change.at_ms),
        generation: change.generation,
        step: change.why.step.clone(),
        passed_over: details_of(recorder, change).passed_over.clone(),
        ..RoleExplanation::default()
    };
    let earlier = changes.len().checked_sub(2).and_then(|index| changes.get(index));
    match earlier {
        Some((_, holder)) if change.is(EventKind::Recovered) => {
            why.cause = "the other nodes were lost, and an operator ran `hasup recover` here".to_owned();
            why.rule = "a node is recovered as a single-node cluster only if an operator confirms that the others are \
                 permanently down"
                .to_owned();
            why.setting = "none".to_owned();
            why.facts.push(observation_from_event(recorder, change));
            why.before = Some(holder.clone());
        }
        Some((_, holder)) if change.why.rule == IN_PLACE_RULE => {
            // The first fact says to which time the database was restored.
            let restored = change.why.facts.first().map(|fact| format!(": {fact}")).unwrap_or_default();
            why.cause = format!("an operator ran `hasup restore --in-place`{restored}");
            why.rule = "after an in-place restore, a node that has the restored database takes over".to_owned();
            why.setting = "none: it was ordered by an operator. `hasup salvage` has the former database".to_owned();
            why.facts.push(observation_from_event(recorder, change));
            why.before = Some(holder.clone());
        }
        Some((_, holder)) if change.why.rule == MAJOR_UPGRADE_RULE => {
            // The first fact names the versions, or says that this is a roll-back.
            let outcome = change.why.facts.first().map(|fact| format!(": {fact}")).unwrap_or_default();
            why.cause = format!("an operator ran `hasup postgres upgrade`{outcome}");
            why.rule = "after a major upgrade or its roll-back, a node that has that version takes over".to_owned();
            why.setting = "none: it was ordered by an operator".to_owned();
            why.is_planned = true;
            why.facts.push(observation_from_event(recorder, change));
            why.before = Some(holder.clone());
        }
        Some((begun, holder)) => {
            let since = events[*begun].1.generation;
            let at_ms = to_requester_clock_ms(change.at_ms, recorder, ahead);
            let reign = ActivePeriod {
                active_node: holder,
                since,
                until: change.generation,
                at_ms,
                events,
                host_events: notes,
                clock_offsets: ahead,
                has_database,
            };
            reign.explain_end(recorder, change, &mut why);
            why.before = Some(holder.clone());
        }
        None => {
            why.cause = change.why.facts.first().cloned().unwrap_or_else(|| "the cluster began".to_owned());
            why.rule = "the first node of a cluster becomes active".to_owned();
            why.is_planned = true;
            why.setting = "none".to_owned();
        }
    }
    let is_new = |note: &&HostEvent| note.generation >= change.generation;
    why.later = notes.iter().filter(is_new).map(|note| describe_harmless_event(note, active, has_database)).collect();
    // A node may only now have reported how one of its earlier roles ended.
    let is_later = |event: &HistoryEvent| {
        event.generation >= change.generation && NOTABLE_LATER_EVENTS.iter().any(|kind| event.is(*kind))
    };
    let told = events[at + 1..].iter().filter(|(_, event)| is_later(event));
    why.later.extend(told.map(|(node, event)| observation_from_event(node, event)));
    for facts in [&mut why.facts, &mut why.later] {
        facts.sort_by_key(|fact| fact.at_ms);
        facts.dedup();
    }
    why
}

/// Returns the host events, with kills and power losses that occurred after the role change at `at_ms` attributed to
/// its `generation`.
///
/// A node that restarted after the change and failed again immediately has not learned of that generation.
fn reattribute_late_failures(
    notes: &[HostEvent],
    at_ms: u64,
    generation: Generation,
    ahead: &NodeClockOffsets,
) -> Vec<HostEvent> {
    // A kill or power loss is recorded when the node starts again.
    let is_end = |note: &HostEvent| matches!(note.kind, HostEventKind::Killed | HostEventKind::PowerLost);
    let came_up = |note: &&HostEvent| is_end(note) && to_requester_clock_ms(note.at_ms, &note.node, ahead) >= at_ms;
    let starts: Vec<&HostEvent> = notes.iter().filter(came_up).collect();
    let is_late =
        |note: &HostEvent| is_end(note) && starts.iter().any(|up| up.node == note.node && up.at_ms < note.at_ms);
    let under = |note: &HostEvent| if is_late(note) { generation.max(note.generation) } else { note.generation };
    notes.iter().map(|note| HostEvent { generation: under(note), ..note.clone() }).collect()
}

fn describe_harmless_event(note: &HostEvent, active: &str, has_database: bool) -> Observation {
    let why = note.kind.why_role_stayed(note.node == active, has_database);
    Observation {
        at_ms: note.at_ms,
        node: note.node.clone(),
        text: format!("{}. {why}", note.text.trim_end_matches('.')),
    }
}

fn observation_from_event(node: &str, event: &HistoryEvent) -> Observation {
    let facts = event.why.facts.join("; ");
    let text = if facts.is_empty() { event.why.step.clone() } else { format!("{}: {facts}", event.why.step) };
    Observation { at_ms: event.at_ms, node: node.to_owned(), text }
}

/// Converts a timestamp from the clock of `node` to the clock of the requesting node.
fn to_requester_clock_ms(at_ms: u64, node: &str, ahead: &NodeClockOffsets) -> u64 {
    at_ms.saturating_add_signed(-ahead.get(node).copied().unwrap_or_default())
}

/// The period in which one node held the active role, with the events needed to explain how it ended.
struct ActivePeriod<'a> {
    active_node: &'a str,
    since: Generation,
    until: Generation,
    /// The end of the period, on the requesting node's clock.
    at_ms: u64,
    events: &'a [RecordedEvent<'a>],
    host_events: &'a [HostEvent],
    clock_offsets: &'a NodeClockOffsets,
    has_database: bool,
}

impl ActivePeriod<'_> {
    fn explain_end(&self, recorder: &str, change: &HistoryEvent, why: &mut RoleExplanation) {
        let holder = self.active_node;
        let is_own = |generation: Generation| self.since <= generation && generation < self.until;
        let resigned = self
            .events
            .iter()
            .rev()
            .find(|(node, event)| node == holder && event.is(EventKind::Resigned) && is_own(event.generation));
        // The assignment repeats the reason, in case the node could not record its resignation.
        let ending = resigned.map_or_else(|| details_of(recorder, change), |(node, event)| details_of(node, event));

        let order = self.events.iter().rev().find(|(_, event)| {
            let kinds = [EventKind::SwitchoverOrdered, EventKind::ServiceFailed, EventKind::ObstacleHandover];
            is_own(event.generation) && kinds.iter().any(|kind| event.is(*kind))
        });
        let time_of = |(node, event): &RecordedEvent<'_>| to_requester_clock_ms(event.at_ms, node, self.clock_offsets);
        let failed_service = order.filter(|(_, event)| event.is(EventKind::ServiceFailed));
        let is_for_obstacle = order.is_some_and(|(_, event)| event.is(EventKind::ObstacleHandover));
        let reason = match ending.resign_reason.as_deref().and_then(ResignReason::from_code) {
            // Without `hasup root`, a node cannot confirm that its services have stopped, and lets its lease expire.
            None | Some(ResignReason::Superseded)
                if !self.has_database
                    && failed_service.is_some_and(|order| time_of(order) + HANDOVER_MS >= self.at_ms) =>
            {
                Some(ResignReason::Switchover)
            }
            // The node found that out only when it returned.
            Some(ResignReason::ServicesStopped) if resigned.is_some_and(|event| time_of(event) > self.at_ms) => None,
            reason => reason,
        };

        // An older incident that the node survived under the same generation is not the cause.
        let is_near = |note: &&HostEvent| {
            is_own(note.generation)
                && to_requester_clock_ms(note.at_ms, &note.node, self.clock_offsets)
                    .saturating_add(note.kind.causal_window_ms())
                    >= self.at_ms
        };
        let notes: Vec<&HostEvent> = self.host_events.iter().filter(is_near).collect();
        let own = |sign: HostEventKind| {
            let told = notes.iter().filter(|note| note.node == holder && note.kind == sign);
            told.max_by_key(|note| note.at_ms)
        };
        let has_crashed = || reason.as_ref().is_some_and(|reason| !HostEventKind::NoContact.explains(Some(reason)));
        // The OOM killer may have killed an unrelated program, which does not end the role.
        let counts = |sign: &HostEventKind| {
            *sign != HostEventKind::OutOfMemory || has_crashed() || own(HostEventKind::Killed).is_some()
        };
        let signs = HostEventKind::ALL.into_iter().filter(|sign| sign.explains(reason.as_ref()));
        let found = signs.filter(counts).find_map(own);
        let disk_fault = ending.disk_fault.as_ref().filter(|_| HostEventKind::Trouble.explains(reason.as_ref()));

        (why.cause, why.setting) = match (found, &reason) {
            // The node could not log the host event.
            (None, _) if disk_fault.is_some() => (
                disk_fault.cloned().unwrap_or_default(),
                HostEventKind::Trouble.relevant_setting(self.has_database).to_owned(),
            ),
            (Some(note), _) => {
                let told = self.describe_host_event(note, &notes);
                let cause = if note.kind.is_node_condition() { told } else { format!("{holder}: {told}") };
                (cause, note.kind.relevant_setting(self.has_database).to_owned())
            }
            // A committed upgrade has its own explanation, so this one was aborted.
            (None, Some(_)) if resigned.is_some_and(|(_, event)| event.why.rule == MAJOR_UPGRADE_RULE) => {
                let of_upgrade =
                    |(_, event): &&RecordedEvent<'_>| is_own(event.generation) && event.is(EventKind::MajorUpgrade);
                let last =
                    self.events.iter().rev().find(of_upgrade).map(|(_, event)| format!(", and {}", event.why.step));
                let cause =
                    format!("{holder} stopped PostgreSQL for `hasup postgres upgrade`{}", last.unwrap_or_default());
                (cause, "none: it was ordered by an operator".to_owned())
            }
            (None, Some(ResignReason::Switchover)) => {
                let facts = order.map(|(_, event)| event.why.facts.join("; "));
                let cause = facts.unwrap_or_else(|| "an operator ordered a switchover".to_owned());
                let setting = match failed_service {
                    Some(_) => "`required` in declared.toml: only a required service moves the role",
                    None if is_for_obstacle => "`role_changes_per_hour`: with 0, the role stays despite an obstacle",
                    None => "none: it was ordered by an operator",
                };
                (cause, setting.to_owned())
            }
            (None, Some(ResignReason::Stopping)) => (
                format!("hasup was shut down cleanly on {holder}, for example with its machine"),
                "none: it was ordered. With `hasup pause`, the role stays, and writes stop until the node is back"
                    .to_owned(),
            ),
            (None, Some(reason)) => {
                let log = ending.postgres_log.as_ref().map(|log| format!(". PostgreSQL's log says: {log}"));
                let log = log.unwrap_or_default();
                let setting = match reason {
                    ResignReason::PostgresCrashed => {
                        "`role_changes_per_hour`: with 0, each change after a crash waits for an operator"
                    }
                    ResignReason::PostgresShutDown => {
                        "none. Run `hasup pause` before you stop PostgreSQL by hand, and the role stays with its node"
                    }
                    ResignReason::DiskFailed => "none: free some space on that node, or repair its disk",
                    ResignReason::PostgresFailed => "`write_stall_limit`: how long writes may stall on the active node",
                    _ => HostEventKind::NoContact.relevant_setting(self.has_database),
                };
                (format!("{holder} gave up the active role: {reason}{log}"), setting.to_owned())
            }
            (None, None) => {
                let others = notes.iter().find(|note| note.has_lost_contact_with(holder));
                let seen = others.map(|note| format!(". {} says: {}", note.node, note.text)).unwrap_or_default();
                why.missing.push(format!(
                    "{holder} has not reported what happened to it. Once it is back, it records whether it was \
                     killed, frozen or partitioned"
                ));
                (
                    format!("a majority lost contact with {holder}{seen}"),
                    HostEventKind::NoContact.relevant_setting(self.has_database).to_owned(),
                )
            }
        };

        // A switchover may have chosen its target when it was ordered.
        let ordered = order.filter(|_| reason == Some(ResignReason::Switchover));
        if let Some(details) = ordered.and_then(|(_, event)| event.details.as_deref())
            && why.passed_over.is_empty()
        {
            why.passed_over.clone_from(&details.passed_over);
            why.passed_over.retain(|it| Some(&it.node) != why.active.as_ref());
        }

        why.is_planned = match reason {
            Some(ResignReason::Switchover) => failed_service.is_none() && !is_for_obstacle,
            _ => reason == Some(ResignReason::Stopping),
        };
        why.rule = match &reason {
            Some(ResignReason::Switchover) if is_for_obstacle => {
                "an active node with a lasting obstacle that stops clients hands its role over to a ready standby"
            }
            Some(ResignReason::Switchover | ResignReason::Stopping) if !self.has_database => {
                "on request, an active node stops its services and hands its role over to a standby"
            }
            Some(ResignReason::DiskFailed) => {
                "an active node whose disk takes no writes gives up the role, and a standby takes over"
            }
            Some(ResignReason::ServicesStopped) => {
                "a node that finds its services stopped when hasup starts gives up the role, which is assigned anew"
            }
            _ if !self.has_database => {
                "if no majority renews the active node's lease before it expires, the standby with the highest \
                 priority takes over"
            }
            Some(ResignReason::Switchover | ResignReason::Stopping) => {
                "on request, an active node hands its role over to a standby that has all its WAL"
            }
            Some(
                ResignReason::PostgresCrashed
                | ResignReason::PostgresShutDown
                | ResignReason::PostgresFailed
                | ResignReason::PromotionFailed,
            ) => {
                "an active node that cannot accept writes gives up the role, and the standby with the newest WAL \
                 takes over"
            }
            None | Some(ResignReason::LeaseOver | ResignReason::Restarted | ResignReason::Superseded) => {
                "if no majority renews the active node's lease before it expires, the standby with the newest WAL \
                 takes over"
            }
        }
        .to_owned();

        why.facts =
            resigned.into_iter().chain(order).map(|(node, event)| observation_from_event(node, event)).collect();
        why.facts.push(observation_from_event(recorder, change));
        why.facts.extend(notes.iter().map(|note| Observation {
            at_ms: note.at_ms,
            node: note.node.clone(),
            text: note.text.clone(),
        }));
    }

    /// Returns a host event's message. For a network partition, adds the other side's report if that shows it was
    /// one-directional.
    fn describe_host_event(&self, note: &HostEvent, notes: &[&HostEvent]) -> String {
        let one_way = notes.iter().find(|other| {
            other.node != self.active_node
                && other.has_lost_contact_with(self.active_node)
                && other.is_one_way_partition()
        });
        match one_way.filter(|_| note.kind == HostEventKind::NoContact && !note.is_one_way_partition()) {
            Some(other) => format!("{}. {} says: {}", note.text, other.node, other.text),
            None => note.text.clone(),
        }
    }
}

/// The phrase that marks a one-directional network partition in a host event. Releases before 0.24.0 write and
/// read nothing else, so it must not change.
pub const ONE_WAY_PARTITION_MARKER: &str = "in one direction only";

#[cfg(test)]
mod tests;
