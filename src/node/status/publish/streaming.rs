//! The warning about a standby that does not stream, and the delay that keeps a short interruption from causing it.

use std::collections::BTreeMap;
use std::time::Duration;

use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::status::NodeStatus;
use hasup_base::types::{BootTime, NodeId};

/// The time without streaming after which a standby is reported. A restart, a change of source or a rewind takes less.
pub(super) const RESTART_TIME: Duration = Duration::from_secs(10);

/// The members that were recently active or streaming.
///
/// The delay counts from the last such observation, and not from the first one of a fault. A daemon that has just started,
/// or a standby that was unreachable, would otherwise hide an old fault for another [`RESTART_TIME`].
#[derive(Debug, Default)]
pub(super) struct StreamingTracker {
    last_seen: BTreeMap<NodeId, BootTime>,
}

impl StreamingTracker {
    /// Records the nodes that are active or streaming `now`.
    pub(super) fn observe(&mut self, now: BootTime, working: impl IntoIterator<Item = NodeId>) {
        self.last_seen.extend(working.into_iter().map(|node| (node, now)));
        self.last_seen.retain(|_, at| now.since(*at) < RESTART_TIME);
    }

    /// Returns whether `node` was active or streaming so recently that a restart would explain an interruption.
    pub(super) fn has_streamed_recently(&self, node: NodeId) -> bool {
        self.last_seen.contains_key(&node)
    }
}

/// Returns the warning that the reachable standby `node` does not stream.
pub(super) fn not_streaming_warning(node: &NodeStatus, has_database: bool) -> Problem {
    let (name, state) = (&node.name, node.state_name());
    let hint = match node.postgres_failure {
        Some(_) => String::new(),
        None => format!(". `hasup status` on {name} shows why"),
    };
    let message = match has_database {
        true => format!(
            "{name} ({state}) does not stream from the active node. Until it does, it does not protect commits and \
             cannot take over{hint}"
        ),
        false => format!("{name} ({state}) has no contact with the active node, so it receives no files{hint}"),
    };
    Problem::new(ProblemCode::StandbyNotStreaming, message).on_node(name)
}

/// Returns the warning that the reachable replica `node` does not stream.
pub(super) fn replica_not_streaming_warning(node: &NodeStatus) -> Problem {
    let (name, state) = (&node.name, node.describe_state());
    let message = format!(
        "{name} ({state}) does not stream, so its readers see old data or none. Writes are not affected. `hasup status` \
         on {name} shows why"
    );
    Problem::new(ProblemCode::StandbyNotStreaming, message).on_node(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_standby_that_was_seen_streaming_gets_the_delay() {
        let (mut tracker, start) = (StreamingTracker::default(), BootTime(1));
        let mut excused = |at: BootTime, working: &[u64]| {
            tracker.observe(at, working.iter().copied().map(NodeId));
            [2, 3].map(|node| tracker.has_streamed_recently(NodeId(node)))
        };
        assert_eq!(excused(start, &[1, 3]), [false, true]);
        assert_eq!(excused(start + RESTART_TIME / 2, &[1, 2]), [true, true]);
        assert_eq!(excused(start + RESTART_TIME, &[]), [true, false]);
    }
}
