//! The events that the steps of the control loop add to the cluster's history, each with its reason.

use hasup_base::sys::clock::boot_now;
use hasup_base::types::{BootTime, Generation, Lsn, NodeId, Timeline};
use hasup_ha::event_details::EventDetails;
use hasup_ha::persistent_state::DataState;
use hasup_ha::record::{DecisionExplanation, EventKind, HistoryEvent, ResignReason};
use hasup_ha::view::ReplicationSource;
use hasup_ha::why::MAJOR_UPGRADE_RULE;

use crate::cluster::event_details::with_details;
use crate::cluster::operations::latest_upgrade;
use crate::cluster::{Cluster, member_name};
use crate::database::{ForkPoint, LocalDatabase};

/// Creates the event for this node's resignation. For an unplanned one it includes the last contact with PostgreSQL
/// and with each peer, which helps to find a cause that has since disappeared.
pub(crate) fn resignation_event(
    cluster: &Cluster,
    database: &LocalDatabase,
    generation: Generation,
    reason: &ResignReason,
) -> HistoryEvent {
    // This node's own log may be on that disk, and never show the cause.
    let disk = cluster.role.plan.borrow().lease_intent.report.troubles.iter().copied().find(|it| it.stops_writes());
    let disk_fault = disk.map(|condition| condition.describe(cluster.local_node.name.as_str()));
    let postgres_log = if *reason == ResignReason::PostgresCrashed {
        database.startup.logged_exit_reason()
    } else if matches!(reason, ResignReason::PostgresShutDown | ResignReason::PostgresFailed) {
        // A shutdown that waits for sessions or for a long checkpoint ends the role through `write_stall_limit`.
        database.startup.logged_shutdown_request()
    } else {
        None
    };

    let state = cluster.store.state();
    let upgrade = latest_upgrade(&state).ok().flatten().zip(state.assignment.as_ref());
    let is_for_upgrade = *reason == ResignReason::Switchover
        && upgrade.is_some_and(|(upgrade, it)| upgrade.is_converting(it) || upgrade.switch().replaces(it));

    let cause = match is_for_upgrade {
        true => "PostgreSQL stops for a change of its major version".to_owned(),
        false => reason.to_string(),
    };
    let mut facts = vec![cause];
    facts.extend(disk_fault.clone());
    facts.extend(postgres_log.iter().map(|line| format!("PostgreSQL's log says: {line}")));
    if matches!(reason, ResignReason::LeaseOver | ResignReason::PostgresFailed | ResignReason::PostgresCrashed) {
        let now = boot_now();
        let age = |at: BootTime| format!("{:.1} s ago", now.since(at).as_secs_f64());
        facts.extend(database.last_response_at().map(|at| format!("its PostgreSQL last answered {}", age(at))));
        let heard = cluster.heartbeats.view().peers.into_iter();
        facts.extend(heard.map(|(peer, seen)| {
            format!("it last had contact with {} {}", member_name(peer, &state), age(seen.proved_at))
        }));
    }

    let why = DecisionExplanation {
        facts,
        rule: if is_for_upgrade { MAJOR_UPGRADE_RULE } else { "L7" }.to_owned(),
        step: format!("{} gives up the active role of generation {generation}", cluster.local_node.name),
    };
    let details = EventDetails {
        resign_reason: Some(reason.code().to_owned()),
        disk_fault,
        postgres_log,
        ..EventDetails::default()
    };
    with_details(cluster.new_history_event(EventKind::Resigned, generation, why), details, &state)
}

pub(crate) fn wal_fetch_event(cluster: &Cluster, from: ReplicationSource, until: Lsn) -> HistoryEvent {
    let source = member_name(from.node, &cluster.store.state());
    let why = DecisionExplanation {
        facts: vec![format!("{source} had the most WAL but was less suitable as the active node")],
        rule: "L12".to_owned(),
        step: format!("{} fetched the WAL of {source} up to {until}", cluster.local_node.name),
    };
    cluster.new_history_event(EventKind::WalFetched, from.generation, why)
}

/// The way in which a node has obtained its database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RebuildMethod {
    Rewind,
    /// A base backup of this node.
    Copy(NodeId),
    /// A restore of the backup with this label.
    Backup(String),
}

/// Creates the event for a finished rebuild.
pub(crate) fn rebuild_event(
    cluster: &Cluster,
    generation: Generation,
    method: &RebuildMethod,
    fact: String,
) -> HistoryEvent {
    let how = match method {
        RebuildMethod::Rewind => "rewound to the active node's history".to_owned(),
        RebuildMethod::Copy(node) => format!("copied from {}", member_name(*node, &cluster.store.state())),
        RebuildMethod::Backup(label) => format!("restored from the backup {label}"),
    };
    let why = DecisionExplanation {
        facts: vec![fact],
        rule: "L19".to_owned(),
        step: format!("the database of {} was {how}", cluster.local_node.name),
    };
    cluster.new_history_event(EventKind::Rebuilt, generation, why)
}

pub(crate) fn manual_promotion_event(cluster: &Cluster, timeline: Timeline) -> HistoryEvent {
    let why = DecisionExplanation {
        facts: vec![format!(
            "somebody made its PostgreSQL a primary on timeline {timeline}, with pg_ctl promote, pg_promote() or a \
                 start by hand. hasup stopped it, and rewinds or copies its database. To make another node active, use \
                 `hasup switchover`"
        )],
        rule: "L15".to_owned(),
        step: format!("{} was promoted without hasup", cluster.local_node.name),
    };
    let state = cluster.store.state();
    let generation = state.assignment.as_ref().map(|record| record.value.generation).unwrap_or_default();
    cluster.new_history_event(EventKind::PromotedByHand, generation, why)
}

/// Returns the reason for a rebuild, given the data's state before it and the fork point, if any.
pub(crate) fn rebuild_reason(data: DataState, parted: Option<ForkPoint>) -> String {
    match (data, parted) {
        (DataState::Empty, _) => "this node held no database yet".to_owned(),
        (_, Some(ForkPoint { fork, own })) => {
            format!("this node's WAL, which ended at {own}, had diverged from the active node's at {fork}")
        }
        (DataState::Rebuilding { until: None }, None) => {
            "this node needed a new copy after a restore, a major upgrade, a roll-back or an interrupted rebuild"
                .to_owned()
        }
        (DataState::Rebuilding { until: Some(_) } | DataState::Intact, None) => {
            "this node's WAL is damaged, has nothing in common with the active node's, or lacks a part that the active \
             node has removed"
                .to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use hasup_base::types::WalPosition;

    use super::*;

    #[test]
    fn rebuild_reason_does_not_report_a_fresh_join_as_data_loss() {
        let parted = ForkPoint { fork: Lsn(0x10), own: WalPosition { timeline: Timeline(3), lsn: Lsn(0x20) } };
        let intact = rebuild_reason(DataState::Intact, Some(parted));
        assert_eq!(
            intact,
            "this node's WAL, which ended at 0/20 on timeline 3, had diverged from the active node's at 0/10"
        );
        assert_eq!(
            rebuild_reason(DataState::Rebuilding { until: None }, Some(parted)),
            intact,
            "an interrupted attempt"
        );
        for (data, words) in [
            (DataState::Empty, "held no database yet"),
            (DataState::Rebuilding { until: None }, "an interrupted rebuild"),
            (DataState::Rebuilding { until: Some(Lsn(1)) }, "nothing in common"),
            (DataState::Intact, "lacks a part that the active node has removed"),
        ] {
            assert!(rebuild_reason(data, None).contains(words), "{data:?}");
        }
    }
}
