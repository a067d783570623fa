//! The cluster's history, and the explanation of `hasup why` for any point in it.

use std::time::Duration;

use hasup_api::error::ApiError;
use hasup_api::history::{assigns_receiver, event_title, rule_for_operators};
use hasup_api::members::member_name;
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_base::types::Generation;
use hasup_ha::record::{EventKind, HistoryEvent};
use hasup_ha::why::{IN_PLACE_RULE, MAJOR_UPGRADE_RULE, Observation};
use hasup_store::tables::ReplicatedState;
use maud::{Html, html};

use super::Visit;
use super::actions::unexpected_response;
use super::components::{Page, Tone, badge, banner, card, facts, messages, prose, shorten_to, table, text, time, url};
use super::listing::Listing;
use super::mask::mask_message;

/// The kinds of events with which a node becomes active.
const ROLE_CHANGES: [EventKind; 4] =
    [EventKind::Assigned, EventKind::Reassigned, EventKind::SwitchedOver, EventKind::Recovered];
/// The kinds of events that show a failure.
const INCIDENTS: [EventKind; 10] = [
    EventKind::OperatorNeeded,
    EventKind::NodeCloned,
    EventKind::NodeDiskRestored,
    EventKind::PromotedByHand,
    EventKind::ServiceFailed,
    EventKind::ObstacleHandover,
    EventKind::ServiceKilled,
    EventKind::Recovered,
    EventKind::RecoveryOverruled,
    EventKind::StoreRepaired,
];
/// Maximum number of facts of one event in the list, and of characters of each.
const FACTS_MAX: (usize, usize) = (6, 300);

fn is_any(event: &HistoryEvent, kinds: &[EventKind]) -> bool {
    kinds.iter().any(|kind| event.is(*kind))
}

/// The way in which the active role moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RoleMove {
    /// The active node failed or was lost.
    Failover,
    /// The active node handed the role over.
    Switchover,
}

impl RoleMove {
    /// Returns the move that `event` records. The start of a cluster, a restore, a major upgrade and a
    /// recovery are neither kind.
    pub(super) fn of(event: &HistoryEvent) -> Option<Self> {
        if event.generation == Generation(1) || [IN_PLACE_RULE, MAJOR_UPGRADE_RULE].contains(&event.why.rule.as_str()) {
            return None;
        }
        if event.is(EventKind::SwitchedOver) {
            return Some(Self::Switchover);
        }
        is_any(event, &[EventKind::Assigned, EventKind::Reassigned]).then_some(Self::Failover)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Failover => "failover",
            Self::Switchover => "switchover",
        }
    }

    pub(super) fn tone(self) -> Tone {
        match self {
            Self::Failover => Tone::Critical,
            Self::Switchover => Tone::Info,
        }
    }

    pub(super) fn badge(self) -> Html {
        badge(self.tone(), self.name())
    }
}

/// Returns the event with which the active node became active.
pub(super) fn last_role_change(state: &ReplicatedState) -> Option<&HistoryEvent> {
    state.events.iter().rev().map(|stored| &stored.event).find(|event| is_any(event, &ROLE_CHANGES))
}

fn title(event: &HistoryEvent) -> String {
    RoleMove::of(event).map_or_else(|| event_title(event), |moved| moved.name().to_owned())
}

fn kind(event: &HistoryEvent) -> Html {
    if let Some(moved) = RoleMove::of(event) {
        return moved.badge();
    }

    let tone = match (is_any(event, &INCIDENTS), is_any(event, &ROLE_CHANGES)) {
        (true, _) => Tone::Warning,
        (false, true) => Tone::Info,
        (false, false) => Tone::Neutral,
    };
    badge(tone, &event_title(event))
}

/// Renders the last `count` events, newest first.
pub(super) fn recent(visit: &Visit<'_>, count: usize) -> Html {
    let state = visit.store.state();
    let events = state.events.iter().rev().take(count).map(|stored| &stored.event);
    let rows = events.map(|event| [time(event.at_ms), kind(event), prose(&event.why.step)]);
    table(["Time", "Event", "Result"], rows, "Nothing has happened yet.")
}

pub(super) fn render(visit: &Visit<'_>) -> Page {
    let state = visit.store.state();
    // Search the masked text, as matches would otherwise reveal a secret letter by letter.
    let searched = |event: &&HistoryEvent| {
        let facts: Vec<_> = event.why.facts.iter().chain([&event.why.step]).map(|fact| mask_message(fact)).collect();
        format!("{} {}", title(event), facts.join(" "))
    };
    let listing = Listing::new(visit.query, state.events.iter().rev().map(|stored| &stored.event), searched);
    let rows = listing.rows.iter().map(|event| {
        let (why, at) = (&event.why, (event.at_ms / 1000).to_string());
        let reasons = html! {
            span.name { (prose(&why.step)) }
            ul.reasons {
                @for fact in why.facts.iter().take(FACTS_MAX.0) {
                    li { (prose(&shorten_to(&mask_message(fact), FACTS_MAX.1))) }
                }
                @if why.facts.len() > FACTS_MAX.0 { li { (prose("`hasup history` has more")) } }
            }
            small {
                @if let Some(rule) = rule_for_operators(event) { "Rule: " (rule) " · " }
                "generation " (event.generation.to_string()) " · recorded by "
                (member_name(event.by, &state)) " · "
                a href=(url("events/why", &[("at", &at)])) { "Explain the active role at this time" }
            }
        };
        [time(event.at_ms), kind(event), reasons]
    });
    let content = table(["Time", "Event", "Result and reasons"], rows, listing.if_empty("Nothing has happened yet."));
    let refresh = visit.query.get("q").is_none().then_some(Duration::from_secs(2));
    let tools = html! { a.button href="/ui/events/why" { "Explain the active role" } };
    Page::new("Events", refresh, tools, listing.render("events", &[], content))
}

fn observations(title: &str, all: &[Observation]) -> Html {
    let rows = all.iter().map(|seen| [time(seen.at_ms), text(&seen.node), prose(&seen.text)]);
    html! { @if !all.is_empty() { (card(title, table(["Time", "Node", "Observation"], rows, ""))) } }
}

/// Renders `hasup why` for the Unix time in the parameter `at`, or for now.
pub(super) async fn render_explanation(visit: &Visit<'_>) -> Result<Page, ApiError> {
    let at = visit.query.get("at").and_then(|at| at.parse::<u64>().ok());
    let ApiResponse::Why(why) = visit.handle.request(NodeRequest::Why { at }).await? else {
        return Err(unexpected_response());
    };
    let role = if assigns_receiver(&why.step) { "the receiver" } else { "active" };
    let change = why.active.as_ref().zip(why.since_ms).map(|(active, since_ms)| {
        let before = why.before.as_ref().filter(|before| *before != active);
        (
            "Change",
            html! {
                (active) " became " (role) " at " (time(since_ms)) @if let Some(before) = before { ", after " (before) }
            },
        )
    });
    let passed_over = why.describe_passed_over();
    let parts = [
        ("Cause", &why.cause),
        ("Rule", &why.rule),
        ("Passed over", &passed_over),
        ("Result", &why.step),
        ("Setting", &why.setting),
    ];
    let parts = parts.into_iter().filter(|(_, part)| !part.is_empty()).map(|(label, part)| (label, prose(part)));
    let gaps = why.waiting_on.iter().chain(&why.missing).map(|gap| (Tone::Warning, gap.as_str()));
    let body = html! {
        @if let Some(at) = at { p.lead { "As of " (time(at.saturating_mul(1000))) "." } }
        @if let Some(blocked) = &why.writes_blocked { (banner(Tone::Critical, "", prose(blocked))) }
        @if !why.operations.is_empty() {
            (card("Running operations", messages(why.operations.iter().map(|it| (Tone::Info, it.as_str())))))
        }
        (card("The last change of the active role", facts(change.into_iter().chain(parts))))
        @if !why.waiting_on.is_empty() || !why.missing.is_empty() { (card("Waiting or not known", messages(gaps))) }
        (observations("Evidence", &why.facts))
        (observations("Later incidents that moved no role", &why.later))
        (observations("Each node's last report", &why.states))
        (observations("Interrupted jobs", &why.jobs))
    };
    let title =
        why.active.as_ref().map_or("Why no node is active".to_owned(), |node| format!("Why {node} became {role}"));
    Ok(Page::new(&title, None, html! { a.button href="/ui/events" { "All events" } }, body))
}

#[cfg(test)]
mod tests {
    use hasup_base::types::NodeId;
    use hasup_ha::record::DecisionExplanation;

    use super::*;

    #[test]
    fn only_the_loss_of_an_active_node_is_a_failover() {
        for (kind, generation, rule, expected) in [
            (EventKind::Assigned, 1, "L23", None),
            (EventKind::Assigned, 2, "L11", Some(RoleMove::Failover)),
            (EventKind::Reassigned, 2, "L11", Some(RoleMove::Failover)),
            (EventKind::SwitchedOver, 2, "L11", Some(RoleMove::Switchover)),
            (EventKind::Assigned, 2, IN_PLACE_RULE, None),
            (EventKind::SwitchedOver, 2, MAJOR_UPGRADE_RULE, None),
            (EventKind::Renewed, 2, "L11", None),
        ] {
            let event = HistoryEvent {
                at_ms: 0,
                by: NodeId(1),
                generation: Generation(generation),
                kind: kind.as_str().to_owned(),
                why: DecisionExplanation { rule: rule.to_owned(), ..DecisionExplanation::default() },
                details: None,
            };
            assert_eq!(RoleMove::of(&event), expected, "{event:?}");
        }
    }
}
