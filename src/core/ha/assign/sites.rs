//! What a failover does differently at a paired site (L38).

use super::LeaderPlanner;
use crate::record::{Assignment, SyncStandbySet};
use crate::site::{Parity, Site, SitePhase};

/// Returns whether the next assignment replaces a primary by a receiver, or the reverse. The node that has resigned for
/// that is then as good a candidate as any other.
pub(super) fn is_role_changing(planner: &LeaderPlanner<'_>) -> bool {
    planner.a.site.as_ref().is_some_and(|site| site.receives == (site.phase == SitePhase::Writing))
}

/// Returns the assignment without the earlier ones if its receiver has resigned during or after a rebuild.
///
/// That node was chosen with all of this site's commits, and preserves them for salvage whatever its next role is. Its
/// new data incarnation cannot report them, so L11 b might otherwise never be met.
pub(super) fn without_preserved_commits(planner: &LeaderPlanner<'_>) -> Option<Assignment> {
    let a = planner.a;
    let is_rebuilt = planner.report_of(a.node)?.data?.incarnation > a.incarnation;
    (a.receives() && !a.since_opened.is_empty() && is_rebuilt && planner.has_active_node_resigned())
        .then(|| Assignment { since_opened: Vec::new(), ..a.clone() })
}

/// Adds the site's state to the `next` assignment. It promotes its node only while the site is the writer, and then to a
/// timeline of the site's parity.
pub(super) fn adapt_to_site(planner: &LeaderPlanner<'_>, next: Assignment) -> Assignment {
    let Some(site) = planner.a.site.as_deref() else { return next };
    let stated = planner.report_of(next.node).and_then(|report| report.data?.stated);
    let start = stated.map_or(next.start, |stated| stated.position);

    let must_ask = site.phase == SitePhase::Writing && planner.view.was_unattended;
    let mut site = Site { phase: if must_ask { SitePhase::Asking } else { site.phase }, ..site.clone() };
    // The node's WAL must still count in the next failover, when the receiver may follow no writer.
    let is_history = site.phase == SitePhase::Writing || planner.a.counts_timeline(start.timeline);
    if is_history && Parity::of(start.timeline.0.into()) != site.parity {
        site.base_timeline = site.base_timeline.max(start.timeline);
    }

    if site.phase != SitePhase::Writing {
        let timeline = if site.follows_writer() { planner.a.timeline } else { start.timeline };
        site.followed_term = if site.follows_writer() { site.term } else { 0 };
        site.receives = true;
        return Assignment { timeline, start, commit_sets: vec![SyncStandbySet::none()], ..next.with_site(site) };
    }

    let timeline = site.next_timeline(planner.highest_timeline(), planner.view.mutations);
    site.first_own_timeline.get_or_insert(timeline);
    let site = Site { receives: false, followed_term: 0, highest_timeline: timeline, ..site };
    Assignment { timeline, start, ..next.with_site(site) }
}
