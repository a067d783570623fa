//! The check of L12 e: the role does not go to a node with a known obstacle while a ready one could safely have had it.

use hasup_base::types::{NodeId, WalPosition};
use hasup_ha::condition::NodeCondition;
use hasup_ha::record::{Assignment, MinorityPolicy};
use hasup_ha::view::ClusterView;

use crate::world::World;

/// Checks the leader's choice of a new active node against the reports in its `view`.
pub fn check_choice(world: &mut World, view: &ClusterView, new: &Assignment) {
    let Some(old) = view.record.as_ref().map(|it| &it.assignment).filter(|old| old.promoted < new.promoted) else {
        return;
    };
    let report_of = |node: NodeId| view.members.get(&node)?.report.as_ref();
    let has_obstacle = |node: NodeId| {
        report_of(node).is_some_and(|report| report.troubles.iter().any(|it| *it != NodeCondition::Unchecked))
    };

    // An operator's wishes and the files that were written without quorum take precedence.
    let is_requested = view.goals.switchover.as_ref().is_some_and(|goal| goal.to == Some(new.node));
    let may_have_files = !world.has_database && view.minority == MinorityPolicy::Active;
    let has_switched = world.raft.newest().operations.latest_switch() > 0;
    if !has_obstacle(new.node) || is_requested || may_have_files || has_switched || view.goals.pause.is_some() {
        return;
    }

    let position_of = |node: NodeId| -> Option<WalPosition> {
        let report = report_of(node)?;
        if !view.has_database {
            return (report.barred >= old.generation).then_some(new.start);
        }
        let stated = report.data?.stated.filter(|stated| stated.under >= old.generation)?;
        old.counts_timeline(stated.position.timeline).then_some(stated.position)
    };
    let is_ready = |node: &NodeId| {
        let member = &view.members[node];
        let has_failed = view.failed_promotion.get(node).is_some_and(|until| *until > view.now);
        let is_wanted = !member.nofailover && !member.is_leaving && !has_failed && view.updating_node != Some(*node);
        let is_healthy = report_of(*node).is_some_and(|it| it.is_fit && it.has_usable_data() && it.troubles.is_empty());
        *node != old.node && member.is_reachable && is_wanted && is_healthy
    };

    let is_in_time = view
        .final_position_since
        .get(&new.node)
        .is_some_and(|since| view.now.since(*since) < view.timing.optional_fetch_timeout);
    let mut ahead = view.members.keys().filter(|node| position_of(**node) >= Some(new.start));
    let is_fetch_due = is_in_time && ahead.all(|node| has_obstacle(*node));
    let could_have_it = |node: &NodeId| {
        position_of(*node).is_some_and(|own| own >= new.start || (is_fetch_due && own.timeline == new.start.timeline))
    };

    if let Some(ready) = view.members.keys().copied().filter(is_ready).find(could_have_it) {
        world.report_violation(
            "L12",
            format!("node {} was chosen despite an obstacle, and node {ready} is ready", new.node),
        );
    }
}
