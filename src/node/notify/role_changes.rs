//! Queues a notification for each change of the active node in the cluster's history, with the cause that `hasup why`
//! gives, and for each change of the writing site.

use std::time::Duration;

use hasup_api::history::assigns_receiver;
use hasup_api::site::{SiteRole, SiteStatus};
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_ha::record::{EventKind, HistoryEvent};
use hasup_ha::site::Parity;
use hasup_ha::why::{NodeClockOffsets, RoleExplanation, explain_last_role_change};
use hasup_notify::outbox::{Notification, NotificationKind, derive_id};
use hasup_notify::tracker::{Finding, Severity};
use hasup_store::tables::{EventId, ReplicatedState};
use tokio::time::sleep;

use super::observer::{describe_operations, id_salt};
use super::queue::SharedQueue;
use super::{POLL_INTERVAL, now_ms};
use crate::cluster::Cluster;
use crate::cluster::operations::registry::running_operations;
use crate::status::why::explain_role_change_before;

/// The time after a change in which the former active node records its reason. It also keeps the requests for the
/// nodes' logs out of the failover.
const EXPLANATION_DELAY: Duration = Duration::from_secs(3);

fn is_role_change(event: &HistoryEvent) -> bool {
    explain_last_role_change(&[(String::new(), event)], &[], &NodeClockOffsets::new(), true).active.is_some()
}

fn next_role_change(state: &ReplicatedState, after: EventId) -> Option<EventId> {
    let newer = state.events.iter().rev().take_while(|stored| stored.id > after);
    newer.filter(|stored| is_role_change(&stored.event)).last().map(|stored| stored.id)
}

/// Returns whether the role change `event` names a receiver, as each recovery of a paired site does.
fn names_receiver(state: &ReplicatedState, event: &HistoryEvent) -> bool {
    let is_paired = state.assignment.as_ref().is_some_and(|record| record.site.is_some());
    assigns_receiver(&event.why.step) || is_paired && event.is(EventKind::Recovered)
}

/// Returns the first role change after `after` that has made a node active.
fn next_promotion(state: &ReplicatedState, after: EventId) -> Option<EventId> {
    let newer = state.events.iter().rev().take_while(|stored| stored.id > after);
    let promotions = newer.filter(|stored| is_role_change(&stored.event) && !names_receiver(state, &stored.event));
    promotions.last().map(|stored| stored.id)
}

/// Returns whether the site had a receiver before the role change `change`.
fn follows_receiver(state: &ReplicatedState, change: EventId) -> bool {
    let mut earlier = state.events.iter().rev().filter(|stored| stored.id < change);
    earlier.find(|stored| is_role_change(&stored.event)).is_some_and(|stored| names_receiver(state, &stored.event))
}

/// Advances the site term of `queue` to that of `site`, and returns the text for the operators if the writes have moved.
fn record_site_term(queue: &mut SharedQueue, site: &SiteStatus) -> Option<String> {
    let other = &site.other.name;
    let text = match site.role {
        SiteRole::Writing if site.is_forced => {
            format!("this site writes after a forced promotion, in place of {other}")
        }
        SiteRole::Writing => format!("this site has taken over the writes from {other}"),
        SiteRole::Following => format!("the site {other} has taken over the writes, and this site follows it"),
        SiteRole::TakingOver | SiteRole::HandingOver | SiteRole::Asking | SiteRole::Conflict => return None,
    };

    let before = queue.site_term;
    queue.site_term = before.max(Some(site.term));
    // A term's parity names the writing site.
    let has_moved = before.is_some_and(|before| before < site.term && Parity::of(before) != Parity::of(site.term));
    has_moved.then(|| format!("{text}. `hasup site` has the details"))
}

async fn queue_site_change(cluster: &Cluster) {
    let Some(site) = cluster.site.status(&cluster.store.state()) else { return };
    let push = |queue: &mut SharedQueue| {
        let Some(text) = record_site_term(queue, &site) else { return };
        queue.outbox.push(Notification {
            id: derive_id(&[&id_salt(cluster), "writing site", &site.other.name, &site.term.to_string()]),
            kind: NotificationKind::WritingSite,
            severity: if site.is_forced { Severity::Warning } else { Severity::Info },
            at_ms: now_ms(),
            text: Finding::new(Severity::Info, &text).text,
            problem: None,
        });
    };
    // After a failure, the next round finds the same change.
    let _unwritten = SharedQueue::update(cluster, push).await;
}

/// Follows the history until the future is dropped. The position in it moves in the same write that queues a change.
pub(super) async fn queue_role_changes(cluster: &Cluster) {
    let mut searched = None;
    loop {
        sleep_at_least(POLL_INTERVAL).await;
        queue_site_change(cluster).await;

        let state = cluster.store.state();
        let Some(position) = SharedQueue::read(&state).ok().and_then(|queue| queue.history) else { continue };
        let Some(change) = next_promotion(&state, position.max(searched.unwrap_or(position))) else {
            searched = state.events.last().map(|stored| stored.id);
            continue;
        };
        let during = describe_operations(&running_operations(&state));
        let follows_receiver = follows_receiver(&state, change);
        drop(state);
        sleep(EXPLANATION_DELAY).await;
        let mut why = explain_role_change_before(cluster, next_role_change(&cluster.store.state(), change)).await;
        if follows_receiver {
            why.before = None;
            "this site has begun to write".clone_into(&mut why.cause);
        }
        let notification = Notification {
            id: derive_id(&[&id_salt(cluster), "active node", &change.index.to_string(), &change.part.to_string()]),
            kind: NotificationKind::ActiveNode,
            severity: if why.is_planned { Severity::Info } else { Severity::Warning },
            at_ms: why.since_ms.unwrap_or_default(),
            text: Finding::new(Severity::Info, &(describe(&why) + &during)).text,
            problem: None,
        };
        let push = |queue: &mut SharedQueue| {
            if queue.history < Some(change) {
                queue.outbox.push(notification.clone());
                queue.history = Some(change);
            }
        };
        // After a failure, the next round finds the same change.
        let _unwritten = SharedQueue::update(cluster, push).await;
    }
}

fn describe(why: &RoleExplanation) -> String {
    let active = why.active.as_deref().unwrap_or_default();
    let change = match why.before.as_deref() {
        Some(before) if before == active => format!("{active} is the active node again"),
        Some(before) => format!("{active} has taken over from {before}"),
        None => format!("{active} is the active node"),
    };
    format!("{change}. Cause: {}. `hasup why` has the details", why.cause.trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use hasup_api::site::example_site;

    use super::*;

    #[test]
    fn only_a_move_of_the_writes_is_notified_and_only_once() {
        let mut queue = SharedQueue::default();
        let steps = [
            (SiteRole::Writing, 1, false),
            // The other site has refused a switchover.
            (SiteRole::Writing, 3, false),
            (SiteRole::Following, 4, true),
            (SiteRole::Following, 4, false),
            // A new Raft leader may see an earlier state first.
            (SiteRole::Writing, 3, false),
            (SiteRole::TakingOver, 5, false),
            (SiteRole::Writing, 5, true),
        ];
        for (role, term, is_notified) in steps {
            let text = record_site_term(&mut queue, &SiteStatus { term, ..example_site(role) });
            assert_eq!(text.is_some(), is_notified, "{role} in term {term}");
        }
    }
}
