//! The diagram of replication, and the matrix of which node reaches which.

use std::f64::consts::TAU;

use hasup_api::status::{NodeStatus, Status};
use maud::{Html, html};

use super::components::{Tone, badge, dash, empty};
use super::overview::describe_state;

/// Half of the width and of the height of a node's box.
const BOX: (f64, f64) = (68.0, 25.0);
/// The number of characters of a name that fit into a box or a column.
const NAME_CHARS: usize = 12;

type Point = (f64, f64);

/// Shortens a long name in its middle, as names of nodes tend to differ at their end. A node's name is ASCII.
fn short_name(name: &str) -> String {
    match name.get(..NAME_CHARS / 2 - 1).zip(name.get(name.len().saturating_sub(NAME_CHARS / 2)..)) {
        Some((start, end)) if name.len() > NAME_CHARS => format!("{start}…{end}"),
        _ => name.to_owned(),
    }
}

/// Returns whether `from` reports that it exchanges heartbeats with `to`, or `None` without a current report.
fn reaches(status: &Status, from: &NodeStatus, to: &NodeStatus) -> Option<bool> {
    Some(status.links.contacts.get(&from.id)?.contains(&to.id))
}

/// Returns the point at which the line from the centre `from` to `to` leaves the box around `from`.
fn box_edge(from: Point, to: Point) -> Point {
    let (dx, dy) = (to.0 - from.0, to.1 - from.1);
    let share = ((BOX.0 + 5.0) / dx.abs()).min((BOX.1 + 5.0) / dy.abs());
    ((from.0 + dx * share).round(), (from.1 + dy * share).round())
}

/// Returns the CSS class and the label of the line between two members.
fn describe_link(status: &Status, from: &NodeStatus, to: &NodeStatus) -> (&'static str, &'static str) {
    let is_source = status.assigned() == Some(&from.name);
    let reports = [reaches(status, from, to), reaches(status, to, from)];
    if reports.contains(&Some(false)) {
        ("broken", "no contact")
    } else if reports == [None, None] {
        ("unknown", "unknown")
    } else if to.streams_from.as_ref() == Some(&from.name) {
        ("stream", "replica")
    } else if !is_source || !status.links.streaming.contains(&to.id) {
        ("contact", "")
    } else if status.cluster.no_database {
        ("stream", "followed by")
    } else if to.is_waited_for {
        ("stream", "synchronous")
    } else {
        ("stream", "asynchronous")
    }
}

/// Draws the members on an ellipse with the active node at the top, and a line between each pair.
pub(super) fn diagram(status: &Status) -> Html {
    let mut nodes: Vec<&NodeStatus> = status.nodes.iter().collect();
    nodes.sort_by_key(|node| (status.assigned() != Some(&node.name), node.capabilities().is_replica()));
    if nodes.is_empty() {
        return empty("No members are known yet.");
    }
    let count = nodes.len() as f64;
    let radius = if nodes.len() == 2 { (0.0, 68.0) } else { (count.max(4.0) * 41.0, count.max(3.6) * 25.0) };
    let centres: Vec<Point> = (0..nodes.len())
        .map(|index| index as f64 / count * TAU)
        .map(|angle| ((-radius.0 * angle.sin()).round(), (-radius.1 * angle.cos()).round()))
        .collect();
    let reach = |axis: fn(&Point) -> f64| centres.iter().map(axis).fold(f64::MIN, f64::max);
    let (half_width, top) = (reach(|at| at.0).max(142.0) + BOX.0 + 4.0, -radius.1 - BOX.1 - 4.0);
    let view = format!("{} {top} {} {}", -half_width, 2.0 * half_width, reach(|at| at.1) + BOX.1 + 4.0 - top);
    let pairs = (0..nodes.len()).flat_map(|one| (one + 1..nodes.len()).map(move |other| (one, other)));
    let links: Vec<_> =
        pairs.map(|(one, other)| (one, other, describe_link(status, nodes[one], nodes[other]))).collect();
    let spoken = links.iter().filter(|(_, _, (_, label))| !label.is_empty());
    let spoken: String = spoken
        .map(|(one, other, (_, label))| format!(" {} to {}: {label}.", nodes[*one].name, nodes[*other].name))
        .collect();
    html! {
        svg.diagram viewBox=(view) role="img" aria-label={ "Links between the nodes." (spoken) } {
            marker #arrow viewBox="0 0 8 8" refX="6" refY="4" markerWidth="5" markerHeight="5" orient="auto" {
                path d="M0 0l8 4-8 4z" {}
            }
            @for (one, other, (class, label)) in links {
                @let (from, to) = (box_edge(centres[one], centres[other]), box_edge(centres[other], centres[one]));
                g.link.(class) {
                    line x1=(from.0) y1=(from.1) x2=(to.0) y2=(to.1)
                        marker-end=[(class == "stream").then_some("url(#arrow)")] {}
                    text x=((from.0 + to.0) / 2.0) y=((from.1 + to.1) / 2.0 + 4.0) { (label) }
                }
            }
            @for (node, (x, y)) in nodes.iter().zip(&centres) {
                @let (tone, state) = describe_state(status, node);
                g.node.(tone.class()) {
                    title { (node.name) }
                    rect x=(x - BOX.0) y=(y - BOX.1) width=(2.0 * BOX.0) height=(2.0 * BOX.1) rx="9" {}
                    text.name x=(x) y=(y - 3.0) { (short_name(&node.name)) }
                    text x=(x) y=(y + 14.0) { (state) }
                }
            }
        }
    }
}

/// Renders each member's own report of its contacts as one row.
pub(super) fn matrix(status: &Status) -> Html {
    let cell = |from: &NodeStatus, to: &NodeStatus| match reaches(status, from, to) {
        _ if from.id == to.id => dash(),
        Some(true) => badge(Tone::Good, "yes"),
        Some(false) if from.name == status.me && status.links.one_way.contains(&to.id) => {
            badge(Tone::Warning, "one way")
        }
        Some(false) => badge(Tone::Critical, "no"),
        None => badge(Tone::Neutral, "unknown"),
    };
    html! {
        div.scroll tabindex="0" role="region" aria-label="Contacts between the nodes" {
            table.matrix {
                thead { tr {
                    td { "from ↓ to →" }
                    @for to in &status.nodes { th scope="col" title=(to.name) aria-label=(to.name) { (short_name(&to.name)) } }
                } }
                tbody {
                    @for from in &status.nodes { tr {
                        th scope="row" title=(from.name) aria-label=(from.name) { (short_name(&from.name)) }
                        @for to in &status.nodes { td { (cell(from, to)) } }
                    } }
                }
            }
        }
        p.muted {
            "Each row is that node's own report of its heartbeats."
            @if !status.links.one_way.is_empty() {
                " One way: heartbeats arrive here, but the replies do not arrive there."
            }
        }
    }
}
