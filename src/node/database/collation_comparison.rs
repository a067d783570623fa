//! Compares a standby's stale collations with those of the active node.
//!
//! A stale collation that the active node shares is no obstacle, as another node would sort no better. Only a standby
//! that has a stale collation sends a request.

use std::collections::BTreeSet;
use std::time::Duration;

use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::cluster::notice::PeerNotice;

/// Timeout for the active node's response, which comes from its memory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A collation whose version on one node is not the recorded one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CollationFinding {
    pub(super) database: String,
    /// The name of the collation, or `None` for the database's default.
    pub(super) collation: Option<String>,
    /// The version on the node.
    pub(super) version: String,
}

pub(crate) type CollationFindings = BTreeSet<CollationFinding>;

#[derive(Debug, Default)]
struct ComparisonState {
    /// `None` before the first check.
    own: Option<CollationFindings>,
    /// The active node's last known findings. They stay if it does not respond, because a failover needs them then.
    of_active: CollationFindings,
}

impl ComparisonState {
    fn record(&mut self, own: CollationFindings, of_active: Option<CollationFindings>) {
        self.own = Some(own);
        if let Some(of_active) = of_active {
            self.of_active = of_active;
        }
    }

    fn differs(&self) -> bool {
        self.own.as_ref().is_some_and(|own| !own.is_subset(&self.of_active))
    }
}

/// The stale collations of this node and of the active node.
#[derive(Debug, Default)]
pub(crate) struct CollationComparison {
    state: Mutex<ComparisonState>,
}

impl CollationComparison {
    /// Returns this node's findings, or `None` before its first check.
    pub(crate) fn own_findings(&self) -> Option<CollationFindings> {
        self.state.lock().own.clone()
    }

    /// Returns whether this node has a stale collation that the active node is not known to share.
    pub(crate) fn differs_from_active_node(&self) -> bool {
        self.state.lock().differs()
    }

    /// Records this node's findings, and compares them with those of the active node.
    pub(super) async fn update(&self, cluster: &Cluster, own: CollationFindings) {
        let state = cluster.store.state();
        let active = state.assignment.as_ref().map(|assignment| assignment.node);

        // An earlier release cannot be asked, and the upgrade from it must not need a forced switchover.
        let can_be_asked = |node: &NodeId| {
            *node != cluster.local_node.me && state.members.get(node).is_some_and(|it| it.supports(Gate::Readiness))
        };
        let of_active = match active.filter(can_be_asked) {
            Some(active) if !own.is_empty() => request_findings(cluster, active).await,
            Some(_) | None => Some(own.clone()),
        };
        self.state.lock().record(own, of_active);
    }
}

/// Returns the findings of `node`, or `None` if they are unknown.
async fn request_findings(cluster: &Cluster, node: NodeId) -> Option<CollationFindings> {
    let request = PeerRequest::Notice(serde_json::to_vec(&PeerNotice::StaleCollations).ok()?);
    let response = cluster.network.peers.call(node, MemberProtocol::Bulk, request, REQUEST_TIMEOUT).await;
    let Ok(PeerResponse::Admin(json)) = response else { return None };
    serde_json::from_slice::<Option<CollationFindings>>(&json).ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn glibc(version: &str) -> CollationFindings {
        [CollationFinding { database: "shop".to_owned(), collation: None, version: version.to_owned() }].into()
    }

    #[test]
    fn standby_differs_unless_the_active_node_was_last_seen_with_its_version() {
        let rounds = [
            (glibc("2.41"), None, true),
            (glibc("2.41"), Some(CollationFindings::new()), true),
            (glibc("2.41"), Some(glibc("2.36")), true),
            (glibc("2.41"), Some(glibc("2.41")), false),
            (glibc("2.41"), None, false),
            (CollationFindings::new(), Some(glibc("2.41")), false),
        ];

        let mut state = ComparisonState::default();
        for (round, (own, of_active, expected)) in rounds.into_iter().enumerate() {
            state.record(own, of_active);
            assert_eq!(state.differs(), expected, "round {round}");
        }
    }
}
