//! The first page: whether the cluster is healthy, which node is active, and whether it can lose a node.

use hasup_api::pool::PoolStatus;
use hasup_api::problem::Problem;
use hasup_api::site::{SiteRole, SiteStatus};
use hasup_api::status::{NodeStatus, Status};
use hasup_api::verdict::{MonitoringLevel, evaluate_status, shown_problems};
use hasup_api::zones::describe_nodes_without_zone;
use hasup_base::types::ByteSize;
use hasup_base::types::units::format_millis;
use hasup_ha::state::NodeState;
use maud::{Html, html};

use super::components::{
    LIVE, Page, Tone, answer, badge, card, dash, facts, message_list, messages, prose, rough_duration, table, text,
    time, url,
};
use super::{Visit, events, network, procedure};

const RECENT_EVENTS: usize = 5;

/// Returns the verdict of `hasup check` in words.
pub(super) fn health(status: &Status) -> (Tone, &'static str) {
    describe_level(evaluate_status(status).0)
}

fn describe_level(level: MonitoringLevel) -> (Tone, &'static str) {
    match level {
        MonitoringLevel::Ok => (Tone::Good, "Healthy"),
        MonitoringLevel::Warning => (Tone::Warning, "Degraded"),
        MonitoringLevel::Critical | MonitoringLevel::Unknown => (Tone::Critical, "Critical"),
    }
}

/// Returns the tone and the name of a member's state.
pub(super) fn describe_state(status: &Status, node: &NodeStatus) -> (Tone, String) {
    let Some(state) = node.state else { return (Tone::Critical, "unreachable".to_owned()) };
    let tone = match state {
        NodeState::Active => Tone::Good,
        NodeState::Standby | NodeState::Witness => Tone::Neutral,
        NodeState::Empty
        | NodeState::Joining
        | NodeState::Promoting
        | NodeState::Demoting
        | NodeState::Rejoining
        | NodeState::Paused => Tone::Warning,
        NodeState::Minority | NodeState::ActiveMinority | NodeState::Fenced | NodeState::Failed => Tone::Critical,
    };
    (tone, status.describe_state_of(node).replace('_', " "))
}

/// Returns a standby's lag in bytes, if it is known.
pub(super) fn lag_of(status: &Status, node: &NodeStatus) -> Option<u64> {
    let active = status.assigned_node()?;
    node.lag_bytes.filter(|_| node.is_reachable && active.is_reachable && node.id != active.id)
}

pub(super) fn render(visit: &Visit<'_>) -> Page {
    let status = visit.status;
    let can_act = !visit.session.is_read_only && status.cluster.majority;
    let ((tone, verdict), problems) = (health(status), shown_problems(status));
    let reachable = status.nodes.iter().filter(|node| node.is_reachable).count();
    let summary = html! {
        (reachable) " of " (status.nodes.len()) " nodes reachable. "
        @match problems.len() { 0 => "No problems.", 1 => "1 problem.", count => { (count) " problems." } }
    };
    let tools = html! {
        @if can_act {
            @if reachable < status.nodes.len() || !status.excluded.is_empty() {
                a.button href="/ui/actions/remove" { "Remove dead nodes" }
            }
            @if status.cluster.paused.is_some() { a.button href="/ui/actions/resume" { "Resume failover" } }
            @else { a.button href="/ui/actions/pause" { "Pause failover" } }
            @if status.voting_nodes().count() > 1 { a.button.primary href="/ui/actions/switchover" { "Switch over" } }
        }
    };
    let operations: Vec<String> = status.operations.iter().map(ToString::to_string).collect();
    let notes: Vec<String> = notes(status).into_iter().filter(|note| !operations.contains(note)).collect();
    let body = html! {
        div.answers {
            (answer("health", "Cluster health", tone, verdict, summary))
            @if status.receiver().is_some() { (receiver(status)) } @else { (active_node(visit)) }
            (tolerance(status))
        }
        @if !problems.is_empty() {
            (card("Problems", message_list(problems.iter().map(describe_problem))))
        }
        @if !operations.is_empty() {
            (card("Running operations", messages(operations.iter().map(|it| (Tone::Info, it.as_str())))))
        }
        @if let Some(site) = &status.site { section.card #sites { h2 { "Sites" } (sites(site)) } }
        section.card #nodes { h2 { "Nodes" } (nodes(status, can_act)) }
        @if !status.cluster.zones.is_empty() { section.card #zones { h2 { "Zones" } (zones(status)) } }
        div.columns {
            (card(if status.cluster.no_database { "Topology" } else { "Replication" }, network::diagram(status)))
            (card("Who reaches whom", network::matrix(status)))
        }
        @if !notes.is_empty() { (card("Notes", messages(notes.iter().map(|note| (Tone::Info, note.as_str()))))) }
        (card("Recent events", html! {
            (events::recent(visit, RECENT_EVENTS)) p { a href="/ui/events" { "All events" } }
        }))
    };
    Page::new("Overview", LIVE, tools, body)
}

fn describe_problem(problem: &Problem) -> (Tone, Html) {
    let tone = if problem.is_critical() { Tone::Critical } else { Tone::Warning };
    (tone, html! { (prose(&problem.message)) (procedure::link(problem.code)) })
}

fn active_node(visit: &Visit<'_>) -> Html {
    let status = visit.status;
    let show = |tone, value: &str, detail| answer("active", "Active node", tone, value, detail);
    let Some(node) = status.active.as_deref().and_then(|name| status.node(name)) else {
        return show(Tone::Critical, "None", text("No node has become active yet."));
    };
    if let Some(writer) = status.nodes.iter().find(|node| node.state == Some(NodeState::ActiveMinority)) {
        return show(Tone::Critical, &writer.name, text("It accepts writes without a quorum."));
    }
    if !status.cluster.majority || status.not_a_member.is_some() {
        return show(Tone::Critical, "Unknown", html! { "The last that " (status.me) " knows of is " (node.name) "." });
    }
    if node.state != Some(NodeState::Active) {
        return show(
            Tone::Critical,
            "None",
            html! { (node.name) " was made active and " (node.describe_inactive_state()) "." },
        );
    }
    let state = visit.store.state();
    let detail = html! {
        @if let Some(change) = events::last_role_change(&state) {
            "For " (rough_duration(visit.now_ms.saturating_sub(change.at_ms))) ", since "
            @if let Some(moved) = events::RoleMove::of(change) { "the " (moved.badge()) " at " }
            (time(change.at_ms)) ". "
        }
        a href="/ui/events/why" { "Why?" }
    };
    show(Tone::Good, &node.name, detail)
}

/// Renders the answer that replaces the active node at a site that does not write.
fn receiver(status: &Status) -> Html {
    let show = |tone, value: &str, detail| answer("active", "Receiver", tone, value, detail);
    let name = status.receiver().unwrap_or_default();
    if !status.cluster.majority || status.not_a_member.is_some() {
        return show(Tone::Critical, "Unknown", html! { "The last that " (status.me) " knows of is " (name) "." });
    }
    if let Some(node) = status.node(name).filter(|node| !node.can_receive()) {
        let detail = html! { (name) " was made the receiver and " (node.describe_inactive_state()) "." };
        return show(Tone::Critical, "None", detail);
    }
    match status.following_site() {
        Some(site) => {
            show(Tone::Good, name, html! { "This site follows " (site.other.name) ", and serves only reads." })
        }
        None => show(Tone::Warning, name, text("This site accepts no writes at present.")),
    }
}

fn sites(site: &SiteStatus) -> Html {
    let role_badge = |role: Option<SiteRole>| match role {
        Some(role @ SiteRole::Writing) => badge(Tone::Good, &role.to_string()),
        Some(role @ SiteRole::Following) => badge(Tone::Neutral, &role.to_string()),
        Some(role @ (SiteRole::TakingOver | SiteRole::HandingOver)) => badge(Tone::Warning, &role.to_string()),
        Some(role @ (SiteRole::Asking | SiteRole::Conflict)) => badge(Tone::Critical, &role.to_string()),
        None => badge(Tone::Warning, &site.other.describe_role()),
    };
    let other =
        html! { (site.other.name) " " (role_badge(site.other.role)) " " small { (site.other.nodes.join(", ")) } };

    let mut rows = vec![
        ("This site", role_badge(Some(site.role))),
        ("Other site", other),
        ("Term", text(site.term)),
        ("Lag", text(site.describe_lag())),
    ];
    rows.extend(site.newest_commit_ms.map(|at_ms| ("Newest commit that arrived", time(at_ms))));
    rows.push(("Takeover", prose(&site.describe_takeover())));
    rows.extend((!site.not_followed.is_empty()).then(|| ("Does not follow", text(site.not_followed.join(", ")))));
    facts(rows)
}

fn tolerance(status: &Status) -> Html {
    let cluster = &status.cluster;
    let survived = if cluster.paused.is_some() || status.not_a_member.is_some() { 0 } else { cluster.losses_survived };
    let (tone, value) = match survived {
        _ if !cluster.majority => (Tone::Critical, "Unknown".to_owned()),
        0 => (Tone::Warning, "No".to_owned()),
        1 => (Tone::Good, "Yes".to_owned()),
        count => (Tone::Good, format!("Yes, any {count}")),
    };
    let detail = match cluster.failover_limit_ms {
        Some(limit_ms) if cluster.failure_cost.is_empty() => {
            html! { "Writes would stop for at most " (format_millis(limit_ms)) "." }
        }
        _ => prose(&cluster.failure_cost),
    };
    answer("tolerance", "Can it lose a node now?", tone, &value, detail)
}

fn notes(status: &Status) -> Vec<String> {
    let mut notes = status.cluster.notes.clone();
    notes.extend(status.pool.iter().map(PoolStatus::summary));
    notes.extend(status.cluster.planned_switchover.iter().map(|planned| format!("Planned: {planned}")));
    notes.extend(status.progress.iter().map(|progress| format!("{}: {}", status.me, progress.text)));
    notes.extend(status.shown_waits().map(|wait| format!("{} waits for {wait}", status.me)));
    notes.extend(
        status.excluded.iter().map(|node| format!("{} ({}) was excluded by a recovery", node.name, node.address)),
    );
    notes
}

fn nodes(status: &Status, can_act: bool) -> Html {
    let can_promote = can_act && status.receiver().is_none();
    let rows = status.nodes.iter().map(|node| {
        let (tone, state) = describe_state(status, node);
        let action = |page: &str| url(page, &[("node", &node.name)]);
        [
            html! {
                span.name { (node.name) } @if node.name == status.me { " " span.tag { "this node" } }
                small { (node.address) }
            },
            html! {
                (badge(tone, &state))
                @if let Some(delay) = &node.delay { small { "as of " (delay.describe_data_time()) } }
                @if let Some(source) = &node.streams_from { small { "from " (source) } }
                @else if node.delay.is_some() && node.is_reachable { small { "not streaming" } }
                @if can_promote && node.state == Some(NodeState::Standby) && node.capabilities().holds_data {
                    " " a.button.small href=(action("actions/promote")) aria-label={ "Promote " (node.name) } {
                        "Promote"
                    }
                }
            },
            readiness(node),
            lag_of(status, node).map_or_else(dash, |lag| text(ByteSize(lag))),
            html! {
                @if node.capabilities().is_replica() { (dash()) } @else if can_act {
                    a href=(action("actions/priority")) title="Change the priority"
                        aria-label={ "Priority " (node.priority) " of " (node.name) ", change" } { (node.priority) }
                } @else { (node.priority) }
                @if node.nofailover { " " span.tag { "no failover" } }
            },
            if node.is_reachable { text(node.raft.as_str()) } else { dash() },
            text(&node.version),
        ]
    });
    let headers = ["Node", "Role", "Readiness", "Lag", "Priority", "Raft", "Version"];
    table(headers, rows, "The node has not loaded its members yet.")
}

fn zones(status: &Status) -> Html {
    let rows = status.cluster.zones.iter().map(|zone| {
        let tone = match zone.if_lost {
            None => Tone::Neutral,
            Some(loss) if loss.loses_commits => Tone::Critical,
            Some(loss) if loss.blocks_writes => Tone::Warning,
            Some(_) => Tone::Good,
        };
        [text(&zone.name), text(zone.nodes.join(", ")), badge(tone, &zone.describe_loss())]
    });
    html! {
        (table(["Zone", "Nodes", "Its loss would mean"], rows, ""))
        @if let Some(note) = describe_nodes_without_zone(&status.nodes) { p { (prose(&note)) } }
    }
}

fn readiness(node: &NodeStatus) -> Html {
    let Some(description) = node.describe_readiness() else { return dash() };
    let tone = match node.obstacles.as_deref() {
        None => Tone::Neutral,
        Some([]) => Tone::Good,
        Some(_) => Tone::Warning,
    };
    html! { span.readiness.(tone.class()) { (tone.icon()) span { (description) } } }
}
