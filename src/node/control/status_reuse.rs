//! Reuse of the published status between the rounds of an idle node, for which building it is the largest cost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hasup_api::status::{Status, duration_millis};
use hasup_base::types::{BootTime, NodeId};
use hasup_ha::heartbeat::NodeReport;
use hasup_ha::plan::NodePlan;
use hasup_ha::view::{NodeView, PostgresView};
use hasup_store::tables::ReplicatedState;

/// The age up to which a status is reused. An idle node has a round every 256 ms, so every third one builds the status.
/// That also bounds the delay of a finding whose background check does not wake the control loop.
const MAX_REUSE_AGE: Duration = Duration::from_millis(700);

/// The inputs of the status that can change without waking the control loop, such as the WAL positions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct StatusInputs {
    own: NodeReport,
    /// The current reports of the peers.
    peers: BTreeMap<NodeId, NodeReport>,
    postgres: PostgresView,
    is_serving: bool,
}

impl StatusInputs {
    /// Returns the inputs of a round, or `None` if the node has something to do or to wait for.
    pub(super) fn of_idle_round(view: &NodeView, plan: &NodePlan) -> Option<Self> {
        let fresh_peers = view.heartbeats.peers.iter().filter(|(_, peer)| peer.is_fresh(view.now, &view.timing));
        // On a primary, this time grows between two observations even if nothing stalls.
        let stalled_for = Duration::from_secs(view.postgres.stalled_for.as_secs());

        (plan.steps.is_empty() && plan.waiting_on.is_empty()).then(|| Self {
            own: plan.lease_intent.report.clone(),
            peers: fresh_peers.map(|(node, peer)| (*node, peer.report.clone())).collect(),
            postgres: PostgresView { stalled_for, ..view.postgres.clone() },
            is_serving: plan.serves_until.is_some(),
        })
    }
}

/// The circumstances under which a status without problems was built.
pub(super) struct ReusableStatus {
    pub(super) built_at: BootTime,
    pub(super) state: Arc<ReplicatedState>,
    pub(super) inputs: StatusInputs,
}

impl ReusableStatus {
    /// Returns whether the status still describes a round at `now` with `state` and `inputs`.
    pub(super) fn applies_to(&self, now: BootTime, state: &Arc<ReplicatedState>, inputs: &StatusInputs) -> bool {
        now.since(self.built_at) < MAX_REUSE_AGE && Arc::ptr_eq(&self.state, state) && self.inputs == *inputs
    }
}

/// Brings the deadlines of a reused `status` up to date. The role endpoints would otherwise see the lease expire.
pub(super) fn renew_deadlines(status: &mut Status, view: &NodeView, plan: &NodePlan) {
    let lease = view.heartbeats.lease.filter(|_| status.lease_remaining_ms.is_some());
    status.published_at = view.now;
    status.active_until = plan.serves_until;
    status.lease_remaining_ms = lease.map(|(_, end)| duration_millis(end.since(view.now)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_reused_only_briefly_and_while_nothing_changes() {
        let state = Arc::new(ReplicatedState::default());
        let inputs = StatusInputs { peers: [(NodeId(2), NodeReport::default())].into(), ..StatusInputs::default() };
        let status = ReusableStatus { built_at: BootTime(0), state: Arc::clone(&state), inputs: inputs.clone() };
        let soon = BootTime::from_millis(512);

        assert!(status.applies_to(soon, &state, &inputs));
        assert!(!status.applies_to(BootTime::from_millis(768), &state, &inputs), "too old");
        assert!(!status.applies_to(soon, &Arc::new(ReplicatedState::default()), &inputs), "the store has changed");
        assert!(!status.applies_to(soon, &state, &StatusInputs::default()), "the peer has become unreachable");
    }
}
