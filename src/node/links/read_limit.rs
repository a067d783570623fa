//! Applies the option `max_read_lag` to the routes of the local port for reads.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use hasup_base::sys::clock::boot_now;
use hasup_base::types::NodeId;
use hasup_ha::freshness::{Freshness, ReadAdmission, ReadExclusions};
use hasup_relay::{ReadLimit, UpstreamServer};
use hasup_store::tables::ReplicatedState;

use crate::cluster::member_name;

/// Keeps the servers whose data is too old out of the relay's routes.
#[derive(Debug, Default)]
pub(super) struct ReadLimiter {
    admission: ReadAdmission,
    exclusions: ReadExclusions,
    /// Whether no server at all is known to be within the limit.
    lacks_server: bool,
}

impl ReadLimiter {
    /// Removes the `standbys` that must get no new connections under `max_lag`, and returns the limit that the relay
    /// enforces for the servers at `addresses`.
    pub(super) fn apply(
        &mut self,
        max_lag: Option<Duration>,
        freshness: &BTreeMap<NodeId, Freshness>,
        addresses: &BTreeMap<NodeId, Vec<SocketAddr>>,
        standbys: &mut BTreeMap<NodeId, UpstreamServer>,
    ) -> Option<ReadLimit> {
        let Some(max_lag) = max_lag else {
            *self = Self::default();
            return None;
        };

        let now = boot_now();
        self.exclusions = self.admission.decide(standbys.keys().copied(), freshness, max_lag, now);
        self.lacks_server = freshness.values().all(|known| now.since(known.as_of) >= max_lag);
        standbys.retain(|node, _| !self.exclusions.standbys.contains(node));

        let mut current_as_of = BTreeMap::new();
        for (node, known) in freshness {
            current_as_of.extend(addresses.get(node).into_iter().flatten().map(|address| (*address, known.as_of)));
        }
        Some(ReadLimit { max_lag, current_as_of, spares_active: self.exclusions.spares_active })
    }

    /// Returns the status notes of the node called `me` about the servers that get no reads.
    pub(super) fn notes(&self, me: &str, state: &ReplicatedState) -> Vec<String> {
        if self.lacks_server {
            return vec![format!(
                "The ports of {me} serve no reads, because no node's data is known to be within max_read_lag. That needs \
                 heartbeats from an active node whose PostgreSQL responds. While the cluster has a quorum, `hasup options \
                 set max_read_lag=off` allows older data. Direct connections to a standby have no limit"
            )];
        }

        let note = |standby: &NodeId| {
            format!(
                "{} gets no reads through the ports of {me}, because its data is not known to have stayed within \
                 max_read_lag. They go to another standby or to the active node until it has caught up",
                member_name(*standby, state)
            )
        };
        self.exclusions.standbys.iter().map(note).collect()
    }
}
