//! The cluster's history events and the merged logs of its nodes.

use hasup_ha::record::{EventKind, HistoryEvent};
use hasup_ha::why::LogLine;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas;

/// The titles of the kinds of events whose stored name would not tell an operator what happened.
const EVENT_TITLES: [(EventKind, &str); 11] = [
    (EventKind::Assigned, "new active node"),
    (EventKind::Reassigned, "failover"),
    (EventKind::Renewed, "new generation"),
    (EventKind::AssignmentChanged, "cluster updated"),
    (EventKind::OperatorNeeded, "operator needed"),
    (EventKind::WalFetched, "WAL fetched"),
    (EventKind::NodeCloned, "node cloned"),
    (EventKind::NodeDiskRestored, "disk rolled back"),
    (EventKind::ObstacleHandover, "active node not ready"),
    (EventKind::OverruledStopped, "overruled nodes stopped"),
    (EventKind::StoreRepaired, "replicated state repaired"),
];

/// Returns the kind of `event` in words for operators. JSON has the stored name instead.
pub fn event_title(event: &HistoryEvent) -> String {
    if event.is(EventKind::Assigned) && assigns_receiver(&event.why.step) {
        return "new receiver".to_owned();
    }
    let found = EVENT_TITLES.iter().find(|(kind, _)| event.is(*kind));
    found.map_or_else(|| event.kind.replace('_', " "), |(_, title)| (*title).to_owned())
}

/// Returns whether the `step` of a recorded assignment names a receiver. Its event has the same kind and details as that
/// of a promotion.
pub fn assigns_receiver(step: &str) -> bool {
    step.contains(" becomes the receiver")
}

/// Returns the rule of `event`, unless it is a numbered protocol rule such as L18. Those are meant for hasup's
/// developers.
pub fn rule_for_operators(event: &HistoryEvent) -> Option<&str> {
    let rule = event.why.rule.as_str();
    let is_numbered = rule.strip_prefix('L').is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    (!rule.is_empty() && !is_numbered).then_some(rule)
}

/// An event of the cluster's history, with its id and the name of the node that recorded it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EventInfo {
    /// The Raft log index of the event's entry.
    pub id: u64,
    /// The name of the node that recorded the event.
    pub node: String,
    #[serde(flatten)]
    #[schema(value_type = schemas::HistoryEvent)]
    pub event: HistoryEvent,
}

/// The merged recent logs of all nodes, as `hasup logs` prints them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct ClusterLogs {
    /// The log lines, ordered by the timestamps from each node's own clock.
    pub lines: Vec<NodeLogLine>,
    /// A message for each node whose log is missing, with the reason.
    pub missing: Vec<String>,
}

/// A log line together with the name of the node that wrote it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeLogLine {
    pub node: String,
    #[serde(flatten)]
    #[schema(value_type = schemas::LogLine)]
    pub line: LogLine,
}
