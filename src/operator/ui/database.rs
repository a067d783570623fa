//! The page of one node's PostgreSQL: its databases, sessions, lock waits and costliest statements.

use std::time::Duration;

use hasup_api::activity::{DatabaseActivity, format_elapsed};
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_base::types::ByteSize;
use hasup_base::types::escape::{escape_line, escape_multiline};
use maud::{Html, html};

use super::Visit;
use super::actions::unexpected_response;
use super::components::{Page, Tone, banner, card, dash, empty, message_list, prose, table, text, url};

/// PostgreSQL examines every file of every database for this page.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

pub(super) async fn render(visit: &Visit<'_>) -> Page {
    let status = visit.status;
    if status.cluster.no_database {
        let body = html! { section.card { (empty("This cluster has no database.")) } };
        return Page::new("Database", None, html! {}, body);
    }

    let chosen = visit.query.get("node");
    let data_nodes = status.nodes.iter().filter(|node| node.capabilities().holds_database);
    let tools = html! {
        nav.segments aria-label="Node" {
            a href=(url("database", &[])) aria-current=[chosen.is_none().then_some("true")] { "Active node" }
            @for node in data_nodes {
                a href=(url("database", &[("node", node.name.as_str())]))
                    aria-current=[(chosen == Some(node.name.as_str())).then_some("true")] { (node.name) }
            }
        }
    };

    // Statements can contain data and passwords, so they are not even fetched for a read-only session.
    let with_texts = !visit.session.is_read_only;
    let request = NodeRequest::Activity { node: chosen.map(str::to_owned), with_texts };
    let body = match visit.handle.request(request).await {
        Ok(ApiResponse::Activity(activity)) => render_activity(&activity, with_texts),
        // The page keeps its refresh and its choice of nodes, as this is common during a failover.
        other => banner(Tone::Warning, "Not known.", prose(&other.err().unwrap_or_else(unexpected_response).message)),
    };
    Page::new("Database", Some(REFRESH_INTERVAL), tools, body)
}

fn render_activity(activity: &DatabaseActivity, with_texts: bool) -> Html {
    let role = if activity.is_standby { "a standby" } else { "the primary" };
    let waits = activity.describe_lock_waits();
    let waits_list = message_list(waits.iter().map(|wait| (Tone::Warning, text(escape_line(wait)))));

    html! {
        p.lead {
            "PostgreSQL on " (activity.node) ", " (role) "."
            @if !with_texts { " The texts of statements need an operator's session." }
        }
        section.card #databases { h2 { "Databases" } (databases(activity)) }
        (card("Oldest transaction", html! { p { (text(escape_line(&activity.describe_oldest_transaction()))) "." } }))
        section.card #locks {
            h2 { "Who blocks whom" }
            @if waits.is_empty() { p { "No session is blocked by another." } } @else { (waits_list) }
        }
        section.card #sessions { h2 { "Sessions" } (sessions(activity)) }
        section.card #statements { h2 { "Costliest statements" } (statements(activity)) }
    }
}

/// Renders a name that a user chose, with its invisible characters made visible.
fn name(value: Option<&str>) -> Html {
    value.map_or_else(dash, |value| text(escape_line(value)))
}

fn statement(value: Option<&str>) -> Html {
    value.map_or_else(dash, |value| html! { code.plain.statement { (text(escape_multiline(value))) } })
}

fn databases(activity: &DatabaseActivity) -> Html {
    let rows = activity.databases.iter().map(|database| {
        [
            name(Some(&database.name)),
            database.size_bytes.map_or_else(dash, |bytes| text(ByteSize(bytes))),
            text(database.xid_age),
            text(database.multixact_age),
            text(database.sessions),
        ]
    });
    html! {
        @if let Some(error) = &activity.sizes_error { (banner(Tone::Warning, "The sizes are not known.", prose(error))) }
        (table(["Database", "Size", "XID age", "Multixact age", "Sessions"], rows, "There is no database."))
        p.muted { "PostgreSQL stops writes when an age reaches about 2.1 billion." }
    }
}

fn sessions(activity: &DatabaseActivity) -> Html {
    let rows = activity.sessions.iter().map(|session| {
        let client = html! {
            (name(session.user.as_deref())) " in " (name(session.database.as_deref()))
            small { (name(session.application.as_deref())) " " (session.client.as_deref().unwrap_or_default()) }
        };
        [
            text(session.pid),
            client,
            text(session.describe_state()),
            session.transaction_ms.map_or_else(dash, |age_ms| text(format_elapsed(age_ms))),
            statement(session.statement.as_deref()),
        ]
    });
    html! {
        (table(["PID", "Client", "State", "Transaction", "Statement"], rows, "No client is connected."))
        @if activity.unlisted_sessions > 0 { p.muted { "And " (activity.unlisted_sessions) " more." } }
    }
}

fn statements(activity: &DatabaseActivity) -> Html {
    if let Some(error) = &activity.statements_error {
        return banner(Tone::Info, "Not known.", prose(error));
    }

    let rows = activity.statements.iter().map(|cost| {
        [
            text(format_elapsed(cost.total_ms)),
            text(cost.calls),
            text(cost.describe_mean()),
            text(cost.rows),
            html! { (name(cost.user.as_deref())) " in " (name(cost.database.as_deref())) },
            statement(cost.statement.as_deref()),
        ]
    });
    table(["Total time", "Calls", "Mean", "Rows", "Client", "Statement"], rows, "No statement has been recorded.")
}
