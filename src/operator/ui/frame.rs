//! The parts around every page: the navigation, and the alerts that no page may hide.

use axum::body::Bytes;
use axum::http::{Response, StatusCode};
use hasup_api::error::ApiError;
use hasup_api::status::{NodeStatus, Status};
use hasup_base::config::Address;
use hasup_ha::state::NodeState;
use maud::{Html, html};

use super::components::{Page, Tone, badge, banner, prose, time, url};
use super::overview::health;
use super::protocol::{self, HTML};
use super::{Visit, assets, consul};

/// The paths and names of the node's pages.
const CLUSTER_PAGES: [(&str, &str); 10] = [
    ("", "Overview"),
    ("events", "Events"),
    ("plots", "Plots"),
    ("database", "Database"),
    ("clients", "Clients"),
    ("services", "Services and files"),
    ("backups", "Backups"),
    ("notifications", "Notifications"),
    ("salvage", "Salvage"),
    ("settings", "Settings"),
];
const CONSUL_PAGES: [(&str, &str); 5] = [
    ("consul/services", "Services"),
    ("consul/nodes", "Nodes"),
    ("consul/keys", "Keys"),
    ("consul/sessions", "Sessions and locks"),
    ("consul/token", "ACL token"),
];

/// The navigation and the alerts of a page.
pub(super) struct Frame {
    /// The end of the document's title.
    site: String,
    top: Html,
    alerts: Html,
    /// The alert that the script shows once the node stops answering.
    offline: Html,
}

/// Returns the elements that the script copies into the document. `page` is `None` if only the frame was requested.
pub(super) fn response(frame: Frame, page: Option<Result<Page, ApiError>>) -> Response<Bytes> {
    let failure = page.as_ref().and_then(|page| page.as_ref().err());
    let status = failure.map_or(StatusCode::OK, protocol::status_of);
    let page = page.map(|page| {
        page.unwrap_or_else(|error| {
            let title = if status == StatusCode::NOT_FOUND { "Not found" } else { "This page cannot be shown" };
            Page::new(title, None, html! {}, banner(Tone::Critical, "", prose(&error.message)))
        })
    });
    let content = html! {
        header #top data-site=(frame.site) { (frame.top) }
        div #alerts { (frame.alerts) }
        div #offline { (frame.offline) }
        @if let Some(page) = page {
            main #main data-title=(page.title) data-refresh=[page.refresh.map(|every| every.as_millis())] {
                (page.body)
            }
        }
    };
    protocol::response(status, HTML, content.into_string())
}

/// Returns the page for a browser without a session. It reveals nothing about the cluster.
pub(super) fn sign_in_response() -> Response<Bytes> {
    let body = html! {
        section.card.sign-in {
            img src=(assets::url("icon.svg")) alt="" width="44" height="44";
            h1 { "Sign in to hasup" }
            p { "Run one of these commands on a node, and open the link that it prints." }
            pre { "hasup ui\nhasup ui --read-only" }
            p.muted { "A link works once. If you were signed in, your session has ended." }
        }
    };
    let frame =
        Frame { site: "hasup".to_owned(), top: html! {}, alerts: html! {}, offline: offline("The node", html! {}) };
    let mut response = response(frame, Some(Ok(Page { title: "Sign in".to_owned(), refresh: None, body })));
    *response.status_mut() = StatusCode::UNAUTHORIZED;
    response
}

fn brand(name: &str) -> Html {
    html! {
        a.brand href="/ui/" {
            img src=(assets::url("icon.svg")) alt="" width="28" height="28";
            span { strong { "hasup" } small { (name) } }
        }
    }
}

fn navigation(label: &str, pages: &[(&str, &str)], current: &str) -> Html {
    let is_current =
        |path: &str| current.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    html! {
        span.group { (label) }
        @for (path, name) in pages {
            a href=(url(path, &[])) aria-current=[is_current(path).then_some("page")] { (name) }
        }
    }
}

fn offline(node: &str, alternatives: Html) -> Html {
    let detail = html! { "This page shows what it last said, and updates when it answers again. " (alternatives) };
    banner(Tone::Critical, &format!("{node} is not answering."), detail)
}

/// Returns the frame of the page `current` on Consul's port.
pub(super) fn consul_frame(datacenter: &str, current: &str) -> Frame {
    let top = html! { (brand(datacenter)) nav aria-label="Pages" { (navigation("Consul", &CONSUL_PAGES, current)) } };
    Frame { site: datacenter.to_owned(), top, alerts: html! {}, offline: offline("The agent", html! {}) }
}

/// Returns the frame of the page `current` on the API port.
pub(super) fn node_frame(visit: &Visit<'_>, current: &str) -> Frame {
    let status = visit.status;
    let (tone, verdict) = health(status);
    let shows_consul = current.starts_with(consul::PREFIX) || visit.ui.setup.consul.is_in_use();
    let top = html! {
        (brand(&status.cluster.name))
        a.verdict href="/ui/" { (badge(tone, verdict)) }
        nav aria-label="Pages" {
            (navigation("Cluster", &CLUSTER_PAGES, current))
            @if shows_consul { (navigation("Consul", &CONSUL_PAGES, current)) }
        }
        div.session {
            span { "Served by " strong { (status.me) } }
            span { (if visit.session.is_read_only { "Read-only" } else { "Operator" }) " session" }
            span.expiry { "until " (time(visit.session.expires_at * 1000)) }
            button.small type="button" data-sign-out { "Sign out" }
        }
    };
    let peers = html! {
        @for node in status.nodes.iter().filter(|node| node.name != status.me) { (peer_link(node)) " " }
    };
    let site = format!("{verdict} · {}", status.cluster.name);
    Frame { site, top, alerts: alerts(status), offline: offline(&status.me, peers) }
}

/// Renders a link to the UI of another node. The script opens it in a new tab and passes the session on.
fn peer_link(node: &NodeStatus) -> Html {
    let Ok(address) = Address::parse(&node.api_address, 7401) else { return html! {} };
    let scheme = if address.host.is_loopback() { "http" } else { "https" };
    html! { a href=(format!("{scheme}://{address}/ui/")) target="_blank" data-peer { "Open " (node.name) } }
}

fn alerts(status: &Status) -> Html {
    let (cluster, me) = (&status.cluster, &status.me);
    let minority_writer = status.nodes.iter().find(|node| node.state == Some(NodeState::ActiveMinority));
    let active = status.active.as_deref().and_then(|name| status.node(name));
    let other_active = active.filter(|node| node.name != *me && node.is_reachable && status.not_a_member.is_none());
    let blocked = html! {
        @if let Some(blocked) = &status.writes_blocked {
            (prose(&blocked.summary)) p { "Next: " (prose(&blocked.next)) }
        }
    };
    html! {
        @if let Some(age_ms) = status.stale_ms {
            (banner(Tone::Critical, "This page is out of date.", html! {
                (me) " has not updated its status for " (age_ms / 1000) " s. Look at its log."
            }))
        }
        @if let Some(notice) = &status.not_a_member {
            (banner(Tone::Critical, &format!("{me} is not a member."), prose(notice)))
        } @else if !cluster.majority {
            (banner(Tone::Critical, "No quorum.", html! {
                @if status.writes_blocked.is_some() { (blocked) }
                @else { (me) " cannot reach a majority of the voters, so its view of the others may be outdated." }
            }))
        } @else if status.writes_blocked.is_some() {
            (banner(Tone::Critical, if status.following_site().is_some() { "" } else { "No writes." }, blocked))
        }
        @if let Some(writer) = minority_writer {
            (banner(Tone::Critical, "Minority writes.", html! {
                (writer.name) " accepts writes that no other node has. They are lost if its disk is. If another node has "
                "become active, they will be removed, and kept only as salvage."
                @if let Some(count) = status.written_alone { " Transactions so far: " (count) "." }
            }))
        }
        @for warning in &cluster.overruled { (banner(Tone::Critical, "Overruled recovery.", prose(warning))) }
        @if let Some(pause) = &cluster.paused {
            (banner(Tone::Warning, "Automatic failover is paused.", html! {
                "If the active node fails, no other takes over. The pause began at " (time(pause.since * 1000))
                @if let Some(until) = pause.until { " and ends at " (time(until.saturating_mul(1000))) "." }
                @else { " and lasts until it is resumed." }
            }))
        }
        @if let Some(active) = other_active {
            @let is_witness = status.node(me).is_some_and(|node| !node.capabilities().holds_database);
            @let role = if is_witness { "a witness" } else { "not the active node" };
            div #standby {
                (banner(Tone::Info, &format!("{me} is {role}."), html! {
                    (active.name) " has the active role. " (peer_link(active))
                }))
            }
        }
    }
}
