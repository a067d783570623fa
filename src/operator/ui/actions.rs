//! The actions of an operator's session. Each has a page that says what clients will notice, and becomes the same
//! request as its command, so the same checks and history events apply.

use std::str::FromStr;
use std::time::Duration;

use hasup_api::backup::BackupRequest;
use hasup_api::error::bad_request;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::query::QueryParams;
use hasup_api::request::{DEFAULT_TERMINATED_THRESHOLD, NodeRequest};
use hasup_api::response::ApiResponse;
use hasup_api::status::{NodeStatus, Status};
use hasup_ha::state::NodeState;
use maud::{Html, html};

use super::Visit;
use super::components::{Page, Tone, banner, card, form, hidden_field, messages, prose, url};
use super::protocol::{Outcome, not_found};

/// The start of the paths of the actions' pages.
pub(super) const PREFIX: &str = "actions/";
/// The selectable lengths of a pause, in seconds. 0 means until it is resumed.
const PAUSE_LENGTHS: [(u64, &str); 4] =
    [(900, "15 minutes"), (3600, "1 hour"), (28_800, "8 hours"), (0, "Until resumed")];
/// The selectable times after which an unreachable node counts as dead, in seconds.
const SILENCES: [(u64, &str); 3] = [(60, "1 min"), (600, "10 min"), (3600, "1 h")];

/// The content of an action's page.
struct Confirmation {
    title: String,
    /// The consequences of the action, those for clients first.
    effects: Vec<(Tone, String)>,
    fields: Html,
    /// The label of the button, or `None` if there is nothing to do.
    button: Option<&'static str>,
}

pub(super) fn unexpected_response() -> ApiError {
    ApiError::new(ErrorCode::Internal, "The node sent a response of another kind. This is a bug in hasup")
}

/// Parses the field `name` of a form.
pub(super) fn field<T: FromStr>(query: &QueryParams, name: &str) -> Result<T, ApiError> {
    let parsed = query.get(name).and_then(|value| value.parse().ok());
    parsed.ok_or_else(|| bad_request(&format!("the field `{name}` is missing or invalid")))
}

fn named_node<'a>(visit: &Visit<'a>) -> Result<&'a NodeStatus, ApiError> {
    let found = visit.status.node(visit.query.get("node").unwrap_or_default());
    found.ok_or_else(|| ApiError::new(ErrorCode::NotFound, "The cluster has no such node"))
}

fn effects(all: &[(Tone, &str)]) -> Vec<(Tone, String)> {
    all.iter().map(|(tone, effect)| (*tone, (*effect).to_owned())).collect()
}

/// Refuses an action on a node without quorum, where it would wait and might take effect much later.
fn require_quorum(status: &Status) -> Result<(), ApiError> {
    let text = "This node has no quorum, so it can change nothing. Nothing was done. Use a node that has one";
    if status.cluster.majority { Ok(()) } else { Err(ApiError::new(ErrorCode::Refused, text)) }
}

pub(super) async fn render(visit: &Visit<'_>, name: &str) -> Result<Page, ApiError> {
    require_quorum(visit.status)?;
    let Confirmation { title, effects, fields, button } = match name {
        "switchover" => switchover(visit.status),
        "promote" => promote(visit.status, named_node(visit)?),
        "priority" => priority(named_node(visit)?),
        "pause" => pause(),
        "resume" => resume(),
        "remove" => remove(visit).await?,
        "backup" => back_up(),
        _ => return Err(not_found()),
    };
    let buttons = html! {
        @if let Some(label) = button.filter(|_| !visit.session.is_read_only) { button.primary { (label) } }
        a.button href=(page_after(name)) { "Cancel" }
    };
    let content = html! {
        (messages(effects.iter().map(|(tone, effect)| (*tone, effect.as_str()))))
        @if visit.session.is_read_only {
            (banner(Tone::Info, "This session is read-only.", prose("Run `hasup ui` for one that can act.")))
        }
        (form(&format!("{PREFIX}{name}"), fields, buttons))
    };
    Ok(Page::new(&title, None, html! {}, html! { div.narrow { (card("What clients will notice", content)) } }))
}

fn page_after(action: &str) -> &'static str {
    if action == "backup" { "/ui/backups" } else { "/ui/" }
}

/// Carries out the action of the page at `path`.
pub(super) async fn perform(visit: &Visit<'_>, path: &str) -> Result<Outcome, ApiError> {
    let (name, query) = (path.strip_prefix(PREFIX).ok_or_else(not_found)?, visit.query);
    require_quorum(visit.status)?;
    // The page may have been open for long, or sent twice.
    if matches!(name, "switchover" | "promote")
        && query.get("from") != Some(visit.status.assigned().unwrap_or_default())
    {
        let text = "The active role has moved since this page was loaded. Nothing was done. Look at the overview";
        return Err(ApiError::new(ErrorCode::Conflict, text));
    }
    let request = match name {
        "switchover" => {
            NodeRequest::Switchover { to: query.get("to").filter(|to| !to.is_empty()).map(str::to_owned), force: false }
        }
        "promote" => NodeRequest::Promote { node: field(query, "node")?, force: false },
        "priority" => NodeRequest::NodesSet {
            name: field(query, "node")?,
            priority: Some(field(query, "priority")?),
            nofailover: Some(query.has_flag("nofailover")),
            zone: None,
            replica: None,
        },
        "pause" => {
            NodeRequest::Pause { lasts: Some(Duration::from_secs(field(query, "seconds")?)).filter(|it| !it.is_zero()) }
        }
        "resume" => NodeRequest::Resume,
        "remove" => {
            // An empty list would mean all dead nodes, including those that the page did not show.
            let only: Vec<String> = query.all("node").map(str::to_owned).collect();
            if only.is_empty() {
                return Err(bad_request("no node is selected"));
            }
            NodeRequest::TerminatedRemove { silent_for: Duration::from_secs(field(query, "silent")?), only }
        }
        "backup" => NodeRequest::Backup(BackupRequest::Now { full: false }),
        _ => return Err(not_found()),
    };
    let message = match visit.handle.request(request).await? {
        ApiResponse::Done(done) => done.message,
        ApiResponse::BackupRequested(requested) => requested.message,
        _ => return Err(unexpected_response()),
    };
    Ok(Outcome { message, next: page_after(name).to_owned() })
}

fn role_change_effects(status: &Status) -> Vec<(Tone, String)> {
    let from = status.assigned().unwrap_or("the active node");
    if status.receiver().is_some() {
        let moved = format!("Another node replaces {from} as the receiver. The writes stay where they are.");
        return vec![(Tone::Info, moved)];
    }

    let mut all = Vec::new();
    if !status.cluster.no_database {
        all.push((
            Tone::Warning,
            format!("Connections to PostgreSQL on {from} are closed, and open transactions roll back."),
        ));
        all.extend(effects(&[
            (Tone::Warning, "Writes stop, usually for less than a second. Clients must reconnect and retry."),
            (Tone::Good, "No acknowledged commit is lost. If the target is not fit, nothing changes."),
        ]));
    }
    if status.cluster.no_database || !status.services.is_empty() || !status.addresses.is_empty() {
        let moved =
            format!("The services and virtual addresses of the active role stop on {from}, and start on the new node.");
        all.push((Tone::Warning, moved));
    }
    all
}

fn switchover(status: &Status) -> Confirmation {
    let standbys = status.voting_nodes().filter(|node| node.state == Some(NodeState::Standby));
    let standbys = standbys.filter(|node| status.receiver() != Some(&node.name));
    let fields = html! {
        (hidden_field("from", status.assigned().unwrap_or_default()))
        label { "New " (status.role_name())
            select name="to" {
                option value="" { "The best standby" }
                @for node in standbys { option value=(node.name) { (node.name) " (priority " (node.priority) ")" } }
            }
        }
    };
    Confirmation {
        title: "Switch over".to_owned(),
        effects: role_change_effects(status),
        fields,
        button: Some("Switch over"),
    }
}

fn promote(status: &Status, node: &NodeStatus) -> Confirmation {
    let fields = html! {
        (hidden_field("from", status.assigned().unwrap_or_default())) (hidden_field("node", &node.name))
    };
    Confirmation {
        title: format!("Promote {}", node.name),
        effects: role_change_effects(status),
        fields,
        button: Some("Promote"),
    }
}

fn priority(node: &NodeStatus) -> Confirmation {
    let fields = html! {
        (hidden_field("node", &node.name))
        label { "Priority" input type="number" name="priority" min="0" max=(u32::MAX) required value=(node.priority); }
        label.check {
            input type="checkbox" name="nofailover" checked[node.nofailover];
            "Never make this node active automatically"
        }
    };
    let effects = effects(&[
        (Tone::Good, "Nothing now: the active role stays where it is."),
        (Tone::Info, "In the next failover, the highest priority wins among the nodes that would lose no commit."),
    ]);
    Confirmation { title: format!("Priority of {}", node.name), effects, fields, button: Some("Save") }
}

fn pause() -> Confirmation {
    let fields = html! {
        label { "Length of the pause"
            select name="seconds" { @for (seconds, name) in PAUSE_LENGTHS { option value=(seconds) { (name) } } }
        }
    };
    let effects = effects(&[
        (Tone::Good, "Nothing, as long as the active node keeps running."),
        (Tone::Warning, "If it fails during the pause, no other node takes over, and writes stop."),
    ]);
    Confirmation { title: "Pause automatic failover".to_owned(), effects, fields, button: Some("Pause") }
}

fn resume() -> Confirmation {
    let effects = effects(&[
        (Tone::Good, "Nothing, if the active node is healthy."),
        (Tone::Warning, "If it is not, the cluster restarts or replaces it at once, and clients must reconnect."),
    ]);
    Confirmation { title: "Resume automatic failover".to_owned(), effects, fields: html! {}, button: Some("Resume") }
}

fn back_up() -> Confirmation {
    let effects = effects(&[
        (Tone::Good, "Reads and writes continue."),
        (
            Tone::Info,
            "The backup reads the active node's disk at low priority, so queries may be slower until it ends.",
        ),
    ]);
    Confirmation { title: "Back up now".to_owned(), effects, fields: html! {}, button: Some("Start the backup") }
}

async fn remove(visit: &Visit<'_>) -> Result<Confirmation, ApiError> {
    let seconds = field(visit.query, "silent").unwrap_or(DEFAULT_TERMINATED_THRESHOLD.as_secs());
    let request = NodeRequest::TerminatedList { silent_for: Duration::from_secs(seconds) };
    let ApiResponse::Terminated(members) = visit.handle.request(request).await? else {
        return Err(unexpected_response());
    };
    let fields = html! {
        (hidden_field("silent", seconds))
        div.choice {
            "Dead means unreachable for at least"
            nav.segments aria-label="Time after which a node counts as dead" {
                @for (choice, name) in SILENCES {
                    a href=(url("actions/remove", &[("silent", &choice.to_string())]))
                        aria-current=[(choice == seconds).then_some("true")] { (name) }
                }
            }
        }
        @for node in &members.terminated {
            label.check {
                input type="checkbox" name="node" value=(node.name) checked; (node.name) ": " (node.describe_downtime())
            }
        }
        @for node in &members.kept { p { (node.name) " stays: " (prose(&node.because)) "." } }
        @if members.terminated.is_empty() { p.muted { "No node can be removed." } }
    };
    let effects = effects(&[
        (Tone::Good, "Nothing: only nodes that no member reaches and no commit waits for are removed."),
        (Tone::Warning, "A removed machine cannot return with its data. It must join again as a new node."),
    ]);
    let button = (!members.terminated.is_empty()).then_some("Remove");
    Ok(Confirmation { title: "Remove dead nodes".to_owned(), effects, fields, button })
}
