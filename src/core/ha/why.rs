//! Why the active role moved, or did not: the history and what the nodes noted of their machines, put together in plain words.
//!
//! What a node notes names the generation that was in force when it happened, and by that it belongs to a change: clocks may have been wrong, and a
//! node may be able to say what befell it only hours later.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::record::{Event, EventKind, ResignReason};
use crate::types::Generation;

/// The name under which a line of the log says what it is a sign of.
pub const SIGN: &str = "sign";
/// The name under which such a line has the generation in force.
pub const GENERATION: &str = "generation";

/// A line of a node's log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogLine {
    /// When, in wall-clock milliseconds since 1970 on that node.
    pub at_ms: u64,
    /// `ERROR`, `WARN` or `INFO`.
    pub level: String,
    /// The part of hasup that says it.
    pub part: String,
    /// What it says.
    pub text: String,
    /// What belongs to it, by name.
    pub fields: BTreeMap<String, String>,
}

/// What a node says of itself for some time.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Account {
    /// Its log of that time, oldest first.
    pub lines: Vec<LogLine>,
    /// The last line at the end of that time which says in what state it is.
    pub state: Option<LogLine>,
    /// What it waits for now; as Raft leader, for the cluster.
    pub waiting_on: Vec<String>,
    /// What its wall clock says now, in milliseconds since 1970; 0 where it does not tell. Since 0.10.0.
    #[serde(default)]
    pub now_ms: u64,
}

/// By how many milliseconds the wall clocks of nodes are ahead of that of the one who asks: only so do their times compare.
pub type Ahead = BTreeMap<String, i64>;

/// Something that befell a node's machine, which no event of the history tells.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sign {
    /// The kernel killed processes for want of memory.
    OutOfMemory,
    /// The machine ended without an order to hasup.
    PowerLost,
    /// hasup ended without an order, and the machine went on.
    Killed,
    /// None of hasup's processes ran.
    StoodStill,
    /// What is wrong with the machine, as a full disk.
    Trouble,
    /// PostgreSQL does not accept its settings.
    SettingsRefused,
    /// The disk finished no write.
    DiskStalled,
    /// hasup had ended with an error, or could not start.
    Failed,
    /// Other nodes were not heard.
    NoContact,
    /// The wall clock was set.
    ClockSet,
    /// The node's certificate had ended.
    CertificateEnded,
}

impl Sign {
    /// All of them. Of several that fit, the first one is the cause.
    pub const ALL: [Self; 11] = [
        Self::OutOfMemory,
        Self::PowerLost,
        Self::Killed,
        Self::StoodStill,
        Self::Trouble,
        Self::SettingsRefused,
        Self::DiskStalled,
        Self::Failed,
        Self::NoContact,
        Self::ClockSet,
        Self::CertificateEnded,
    ];

    /// Returns its name in the log.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::OutOfMemory => "out_of_memory",
            Self::Trouble => "trouble",
            Self::SettingsRefused => "settings_refused",
            Self::PowerLost => "power_lost",
            Self::Killed => "killed",
            Self::StoodStill => "stood_still",
            Self::DiskStalled => "disk_stalled",
            Self::Failed => "failed",
            Self::NoContact => "no_contact",
            Self::ClockSet => "clock_set",
            Self::CertificateEnded => "certificate_ended",
        }
    }

    /// Whether it can be why a role ended for `reason`; without one, the node fell silent.
    fn explains(self, reason: Option<&ResignReason>) -> bool {
        use ResignReason::{LeaseOver, PostgresCrashed, PostgresFailed, PromotionFailed, Restarted, Superseded};
        match reason {
            Some(ResignReason::Switchover | ResignReason::Stopping | ResignReason::PostgresShutDown) => false,
            Some(PostgresCrashed) => matches!(self, Self::OutOfMemory | Self::Trouble),
            Some(PostgresFailed | PromotionFailed) => {
                matches!(self, Self::OutOfMemory | Self::Trouble | Self::SettingsRefused | Self::DiskStalled)
            }
            None | Some(LeaseOver | Restarted | Superseded) => !matches!(self, Self::ClockSet | Self::CertificateEnded),
        }
    }

    /// Returns how long before a change it may have been noted, if that is why: most are noted once they are over.
    fn reach_ms(self) -> u64 {
        match self {
            // these last, and PostgreSQL goes on for a while
            Self::Trouble | Self::SettingsRefused => 600_000,
            _ => 60_000,
        }
    }

    /// Says which setting would have changed what followed.
    fn setting(self) -> &'static str {
        match self {
            Self::OutOfMemory => {
                "none of hasup's. Give PostgreSQL less memory (`hasup postgres set work_mem=…`, shared_buffers, max_connections), or \
                 the machine more"
            }
            Self::Trouble => "none of hasup's: what is wrong with the machine has to be corrected",
            Self::SettingsRefused => "the one that PostgreSQL refuses: `hasup status` on that node names it",
            Self::Failed => {
                "the one that the error names, if it names one. `hasup config check` tells before a restart whether hasup accepts its settings"
            }
            Self::PowerLost | Self::Killed => {
                "none: the active node was gone. `check_ttl_multiplier` says how soon another one takes over"
            }
            Self::StoodStill | Self::NoContact => {
                "`check_ttl_multiplier`: a longer lease bears with a longer interruption, and makes each failover as much slower"
            }
            Self::DiskStalled => "`write_stall_limit`: for how long the active node may write nothing",
            Self::ClockSet | Self::CertificateEnded => "none",
        }
    }

    /// Says why it moved no role, where it befell the active node or another one.
    fn why_nothing_moved(self, is_active: bool) -> &'static str {
        match self {
            Self::ClockSet => "Leases use a clock that nobody can set",
            Self::CertificateEnded => "The node renews its certificate by itself, and connections go on",
            _ if !is_active => "It was not the active node, and a majority heard that one",
            Self::Killed | Self::Failed => "PostgreSQL goes on under the guard while hasup is started again",
            Self::StoodStill => "It was over before the lease of the active node was",
            Self::NoContact => "A majority still heard it, or it was over before the lease was",
            Self::DiskStalled => "It was over before `write_stall_limit` was",
            Self::SettingsRefused => "PostgreSQL there takes writes, and would not start again",
            Self::OutOfMemory | Self::Trouble | Self::PowerLost => "PostgreSQL there takes writes",
        }
    }
}

/// What a node noted of its machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The node's name.
    pub node: String,
    /// When, in wall-clock milliseconds since 1970.
    pub at_ms: u64,
    /// What it is a sign of.
    pub sign: Sign,
    /// The generation in force when it began.
    pub generation: Generation,
    /// What the node said.
    pub text: String,
}

impl Note {
    /// Returns what a line of the log of `node` is a sign of, if it is one.
    pub fn of(node: &str, line: &LogLine) -> Option<Self> {
        let named = line.fields.get(SIGN)?;
        let sign = Sign::ALL.into_iter().find(|sign| sign.as_str() == named)?;
        let generation = Generation(line.fields.get(GENERATION)?.parse().ok()?);
        Some(Self { node: node.to_owned(), at_ms: line.at_ms, sign, generation, text: line.text.clone() })
    }
}

/// Something that was seen, by whom and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fact {
    /// When, in wall-clock milliseconds since 1970 on that node.
    pub at_ms: u64,
    /// The node's name.
    pub node: String,
    /// What.
    pub text: String,
}

/// Why the role is where it is, or was at some moment.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Why {
    /// The node that became active last; absent before the first one.
    pub active: Option<String>,
    /// When that was, in wall-clock milliseconds since 1970.
    pub since_ms: Option<u64>,
    /// Its generation.
    pub generation: Generation,
    /// The node that was active before.
    pub before: Option<String>,
    /// What led to the change, in one sentence.
    pub cause: String,
    /// The rule that applied.
    pub rule: String,
    /// What was done.
    pub step: String,
    /// The setting that would have changed it.
    pub setting: String,
    /// What was seen of it, by time.
    pub facts: Vec<Fact>,
    /// What no node serves writes for; empty where one does, and for a moment of the past.
    pub waiting_on: Vec<String>,
    /// What has happened since and moved no role, with why not.
    pub later: Vec<Fact>,
    /// What each node said last of its state.
    pub states: Vec<Fact>,
    /// What is not known, as a node does not answer.
    pub missing: Vec<String>,
    /// The work of services that was interrupted when the role moved.
    #[serde(default)]
    pub jobs: Vec<Fact>,
    /// Why writes are blocked now and what to do next, as `hasup status` prints it; `None` for a moment of the past.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes_blocked: Option<String>,
}

/// Events since the last change that are worth a word, although they moved nothing.
const TOLD_LATER: [EventKind; 13] = [
    EventKind::Resigned,
    EventKind::PersonAsked,
    EventKind::SwitchoverOrdered,
    EventKind::SwitchoverDropped,
    EventKind::Renewed,
    EventKind::NodeCopied,
    EventKind::NodePutBack,
    EventKind::StoreRepaired,
    EventKind::OptionsChanged,
    EventKind::PromotedByHand,
    EventKind::ServiceFailed,
    EventKind::Paused,
    EventKind::Resumed,
];

/// An event with the name of the node that recorded it.
pub type Told<'a> = (String, &'a Event);

/// Returns the node that an event made active.
fn taker(event: &Event) -> Option<&str> {
    let is_change =
        [EventKind::Assigned, EventKind::Reassigned, EventKind::SwitchedOver].iter().any(|kind| event.is(*kind));
    if event.is(EventKind::Recovered) {
        return event.why.step.split_once(" goes on alone").map(|(node, _)| node);
    }
    event.why.step.split_once(" becomes active").map(|(node, _)| node).filter(|_| is_change)
}

/// Returns the reason that an event gives, in the words of [`ResignReason`].
fn reason_in(text: &str) -> Option<ResignReason> {
    // of two that begin alike, the longer one is meant
    let known = ResignReason::ALL.into_iter().filter(|reason| text.ends_with(&reason.to_string()));
    known.max_by_key(|reason| reason.to_string().len())
}

/// Explains the last change of the active node among `events`, which are in their order, by what the nodes noted by clocks that are `ahead`.
pub fn explain(events: &[Told<'_>], notes: &[Note], ahead: &Ahead) -> Why {
    let changes: Vec<(usize, &str)> =
        events.iter().enumerate().filter_map(|(at, (_, event))| Some((at, taker(event)?))).collect();
    let Some((at, active)) = changes.last().copied() else {
        return Why { cause: "no node has become active yet".to_owned(), ..Why::default() };
    };
    let (recorder, change) = &events[at];
    let notes = &with_late_ends(notes, true_ms(change.at_ms, recorder, ahead), change.generation, ahead);
    let mut why = Why {
        active: Some(active.to_owned()),
        since_ms: Some(change.at_ms),
        generation: change.generation,
        step: change.why.step.clone(),
        ..Why::default()
    };
    let earlier = changes.len().checked_sub(2).and_then(|index| changes.get(index));
    match earlier {
        Some((_, holder)) if change.is(EventKind::Recovered) => {
            why.cause = "the other nodes were lost, and an operator ran `hasup recover` here".to_owned();
            why.rule = "a node goes on alone only where a person says that the others are off for good".to_owned();
            why.setting = "none".to_owned();
            why.facts.push(fact_of(recorder, change));
            why.before = Some((*holder).to_owned());
        }
        Some((begun, holder)) => {
            let since = events[*begun].1.generation;
            let at_ms = true_ms(change.at_ms, recorder, ahead);
            let reign = Reign { holder, since, until: change.generation, at_ms, events, notes, ahead };
            reign.explain_end(recorder, change, &mut why);
            why.before = Some((*holder).to_owned());
        }
        None => {
            why.cause = change.why.facts.first().cloned().unwrap_or_else(|| "the cluster began".to_owned());
            why.rule = "the first node of a cluster becomes active".to_owned();
            why.setting = "none".to_owned();
        }
    }
    let is_new = |note: &&Note| note.generation >= change.generation;
    why.later = notes.iter().filter(is_new).map(|note| later(note, active)).collect();
    // a node may have told only now how an earlier role of it ended
    let is_later =
        |event: &Event| event.generation >= change.generation && TOLD_LATER.iter().any(|kind| event.is(*kind));
    let told = events[at + 1..].iter().filter(|(_, event)| is_later(event));
    why.later.extend(told.map(|(node, event)| fact_of(node, event)));
    for facts in [&mut why.facts, &mut why.later] {
        facts.sort_by_key(|fact| fact.at_ms);
        facts.dedup();
    }
    why
}

/// Returns the notes, those of ends that came after the change at `at_ms` under its `generation`. A node that came up since and ended again at once
/// has not heard of that one.
fn with_late_ends(notes: &[Note], at_ms: u64, generation: Generation, ahead: &Ahead) -> Vec<Note> {
    // an end is noted when the node comes up
    let is_end = |note: &Note| matches!(note.sign, Sign::Killed | Sign::PowerLost);
    let came_up = |note: &&Note| is_end(note) && true_ms(note.at_ms, &note.node, ahead) >= at_ms;
    let starts: Vec<&Note> = notes.iter().filter(came_up).collect();
    let is_late = |note: &Note| is_end(note) && starts.iter().any(|up| up.node == note.node && up.at_ms < note.at_ms);
    let under = |note: &Note| if is_late(note) { generation.max(note.generation) } else { note.generation };
    notes.iter().map(|note| Note { generation: under(note), ..note.clone() }).collect()
}

fn later(note: &Note, active: &str) -> Fact {
    let why = note.sign.why_nothing_moved(note.node == active);
    Fact { at_ms: note.at_ms, node: note.node.clone(), text: format!("{}. {why}", note.text.trim_end_matches('.')) }
}

fn fact_of(node: &str, event: &Event) -> Fact {
    let facts = event.why.facts.join("; ");
    let text = if facts.is_empty() { event.why.step.clone() } else { format!("{}: {facts}", event.why.step) };
    Fact { at_ms: event.at_ms, node: node.to_owned(), text }
}

/// Returns when that was which a node says by its own clock, by the clock of who asks.
fn true_ms(at_ms: u64, node: &str, ahead: &Ahead) -> u64 {
    at_ms.saturating_add_signed(-ahead.get(node).copied().unwrap_or_default())
}

/// The time in which one node was active.
struct Reign<'a> {
    holder: &'a str,
    since: Generation,
    until: Generation,
    /// When it ended, by the clock of who asks.
    at_ms: u64,
    events: &'a [Told<'a>],
    notes: &'a [Note],
    ahead: &'a Ahead,
}

impl Reign<'_> {
    fn explain_end(&self, recorder: &str, change: &Event, why: &mut Why) {
        let holder = self.holder;
        let is_own = |generation: Generation| self.since <= generation && generation < self.until;
        let resigned = self
            .events
            .iter()
            .rev()
            .find(|(node, event)| node == holder && event.is(EventKind::Resigned) && is_own(event.generation));
        let said = resigned.and_then(|(_, event)| event.why.facts.first()).or_else(|| change.why.facts.first());
        let reason = said.and_then(|said| reason_in(said));
        // what a node has borne before, under the same generation, is not why
        let is_near = |note: &&Note| {
            is_own(note.generation)
                && true_ms(note.at_ms, &note.node, self.ahead).saturating_add(note.sign.reach_ms()) >= self.at_ms
        };
        let notes: Vec<&Note> = self.notes.iter().filter(is_near).collect();
        let own = |sign: Sign| {
            let told = notes.iter().filter(|note| note.node == holder && note.sign == sign);
            told.max_by_key(|note| note.at_ms)
        };
        let has_crashed = || reason.as_ref().is_some_and(|reason| !Sign::NoContact.explains(Some(reason)));
        // another program may have been killed, which ends no role
        let counts = |sign: &Sign| *sign != Sign::OutOfMemory || has_crashed() || own(Sign::Killed).is_some();
        let signs = Sign::ALL.into_iter().filter(|sign| sign.explains(reason.as_ref()));
        let found = signs.filter(counts).find_map(own);
        let order = self.events.iter().rev().find(|(_, event)| {
            let kinds = [EventKind::SwitchoverOrdered, EventKind::ServiceFailed];
            is_own(event.generation) && kinds.iter().any(|kind| event.is(*kind))
        });
        (why.cause, why.setting) = match (found, &reason) {
            (Some(note), _) => {
                let told = self.told(note, &notes);
                // troubles name their node themselves
                let is_named = told.starts_with(&format!("{holder}'s "));
                let cause = if is_named { told } else { format!("{holder}: {told}") };
                (cause, note.sign.setting().to_owned())
            }
            (None, Some(ResignReason::Switchover)) => {
                let facts = order.map(|(_, event)| event.why.facts.join("; "));
                let cause = facts.unwrap_or_else(|| "an operator ordered a switchover".to_owned());
                (cause, "none: it was ordered".to_owned())
            }
            (None, Some(ResignReason::Stopping)) => (
                format!("hasup was stopped in order on {holder}, as when its machine is shut down"),
                "none: it was ordered. With `hasup pause`, the role stays, and writes stop until the node is back"
                    .to_owned(),
            ),
            (None, Some(reason)) => {
                let log = resigned.and_then(|(_, event)| event.why.facts.iter().find(|fact| fact.contains("log says")));
                let log = log.map(|log| format!(". {log}")).unwrap_or_default();
                let setting = match reason {
                    ResignReason::PostgresCrashed => {
                        "`role_changes_per_hour`: with 0, each change after a crash waits for an operator"
                    }
                    ResignReason::PostgresShutDown => {
                        "none. Run `hasup pause` before you stop PostgreSQL by hand, and the role stays with its node"
                    }
                    ResignReason::PostgresFailed => {
                        "`write_stall_limit`: for how long the active node may write nothing"
                    }
                    _ => Sign::NoContact.setting(),
                };
                (format!("{holder} gave up the active role: {reason}{log}"), setting.to_owned())
            }
            (None, None) => {
                let others = notes.iter().find(|note| note.sign == Sign::NoContact && note.text.contains(holder));
                let seen = others.map(|note| format!(". {} says: {}", note.node, note.text)).unwrap_or_default();
                why.missing.push(format!(
                    "{holder} has not told what happened to it. Once it is back, it notes whether it was killed, stood still or was cut off"
                ));
                (format!("a majority lost contact with {holder}{seen}"), Sign::NoContact.setting().to_owned())
            }
        };
        why.rule = match &reason {
            Some(ResignReason::Switchover | ResignReason::Stopping) => {
                "an active node that is told to hands its role over to a standby that has all its WAL"
            }
            Some(ResignReason::PostgresCrashed | ResignReason::PostgresShutDown | ResignReason::PostgresFailed | ResignReason::PromotionFailed) => {
                "an active node that cannot take writes gives the role up, and the standby with the newest WAL takes over"
            }
            None | Some(ResignReason::LeaseOver | ResignReason::Restarted | ResignReason::Superseded) => {
                "when the active node's lease ends without a majority that renews it, the standby with the newest WAL takes over"
            }
        }
        .to_owned();
        why.facts = resigned.into_iter().chain(order).map(|(node, event)| fact_of(node, event)).collect();
        why.facts.push(fact_of(recorder, change));
        why.facts.extend(notes.iter().map(|note| Fact {
            at_ms: note.at_ms,
            node: note.node.clone(),
            text: note.text.clone(),
        }));
    }

    /// Says what a note says, and of a cut whether it was one way alone, which the other side may know.
    fn told(&self, note: &Note, notes: &[&Note]) -> String {
        let is_other_side = |other: &&&Note| {
            other.sign == Sign::NoContact && other.node != self.holder && other.text.contains(self.holder)
        };
        let one_way = notes.iter().filter(is_other_side).find(|other| other.text.contains(ONE_WAY));
        match one_way.filter(|_| note.sign == Sign::NoContact && !note.text.contains(ONE_WAY)) {
            Some(other) => format!("{}. {} says: {}", note.text, other.node, other.text),
            None => note.text.clone(),
        }
    }
}

/// Said of nodes that are heard and do not hear.
pub const ONE_WAY: &str = "in one direction only";

#[cfg(test)]
mod tests;
