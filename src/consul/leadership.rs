//! Leadership and liveness as Consul's API reports them, and the timeouts that keep a lock to one holder.
//!
//! Everything here derives from the store's [`LeaderContact`]. A lock holder learns of trouble only through its
//! blocking query, so that must fail early enough on an agent that is cut off. With default settings:
//!
//! | seconds after the last contact | on the cut-off agent | in the majority |
//! |---|---|---|
//! | 6.5, or 8.5 on a client agent | the query fails, and so does each retry | |
//! | 10 | | `serfHealth` turns critical and ends the session |
//! | at most 11.5 | `consul lock` has used its retries, and sends SIGTERM | |
//! | at most 16.5 | it sends SIGKILL | |
//! | 25 | | the lock delay ends |

use std::collections::BTreeMap;
use std::time::Duration;

use hasup_base::types::NodeId;
use hasup_ha::record::Member;
use hasup_store::leader_contact::{LeaderContact, hold_timeout};
use hasup_store::raft::RaftTiming;
use hasup_store::tables::ReplicatedState;
use hasup_store::tables::catalog::{CatalogName, Health};

use crate::reply::HttpError;
use crate::session::NODE_CHECK;
use crate::{Consul, servers};

/// Interval between the heartbeats of a client agent.
pub(crate) const AGENT_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum of [`node_failure_timeout`]. A restart of hasup takes less. It also covers a client agent's heartbeat
/// interval, a heartbeat timeout and the switch to another server, twice over.
pub(crate) const NODE_FAILURE_TIMEOUT_MIN: Duration = Duration::from_secs(10);
/// The time without a heartbeat from which a server without a leader reports another as failed.
pub(crate) const SERVER_SILENCE_MAX: Duration = Duration::from_secs(2);
/// The reported age of a contact that never happened. Anything longer overflows Go's durations, and then looks recent.
const NEVER: Duration = Duration::from_nanos(i64::MAX.unsigned_abs());

/// Returns the time after its last confirmed heartbeat for which a client agent holds requests.
pub(crate) fn agent_hold_timeout(timing: RaftTiming) -> Duration {
    hold_timeout(timing) + AGENT_HEARTBEAT_INTERVAL
}

/// Returns the time without heartbeats after which a node's `serfHealth` turns critical. The node's own queries have
/// failed by then, which leaves its lock holders the whole lock delay to stop.
pub(crate) fn node_failure_timeout(timing: RaftTiming) -> Duration {
    NODE_FAILURE_TIMEOUT_MIN.max(agent_hold_timeout(timing))
}

/// Returns the leader that this server reports. Clients take it as the sign that they can write.
pub(crate) fn known_leader(consul: &Consul) -> Option<NodeId> {
    consul.store().leader_contact().leader.filter(|_| servers::is_serving(consul, &consul.store().state()))
}

/// Returns the `LastContact` of a stale read. As in Consul, it is zero on a leader within its lease.
pub(crate) fn last_contact(consul: &Consul, contact: LeaderContact) -> Duration {
    let store = consul.store();
    let has_lease = contact.leader == Some(store.me()) && contact.is_within(store.timing().election_max);
    if has_lease { Duration::ZERO } else { contact.age.unwrap_or(NEVER) }
}

/// Runs `work`, which must be safe to cancel, unless or until the leader is lost.
pub(crate) async fn unless_lost<T>(consul: &Consul, work: impl Future<Output = T>) -> Result<T, HttpError> {
    tokio::select! {
        biased;
        () = consul.store().wait_until_leader_is_lost() => Err(HttpError::no_leader()),
        result = work => Ok(result),
    }
}

/// Returns whether a member's `serfHealth` in the catalog is not critical. Only a leader keeps that current.
pub(crate) fn is_alive_in_catalog(state: &ReplicatedState, member: &Member) -> bool {
    let check = state.catalog.checks.get(&(servers::catalog_name(state, member).into(), CatalogName::from(NODE_CHECK)));
    check.is_none_or(|check| check.health != Health::Critical)
}

/// One observation of the leader and of the other servers' heartbeats.
pub(crate) struct ServerLiveness {
    pub(crate) leader: Option<NodeId>,
    silences: BTreeMap<NodeId, Duration>,
}

impl ServerLiveness {
    pub(crate) fn observe(consul: &Consul) -> Self {
        Self { leader: known_leader(consul), silences: (consul.inner.silences)() }
    }

    /// Returns the time since a member's last heartbeat, which is zero for this server.
    pub(crate) fn silence(&self, member: &Member) -> Duration {
        self.silences.get(&member.id).copied().unwrap_or_default()
    }

    /// Returns whether a member is alive according to the leader or, without one, to its heartbeats.
    pub(crate) fn is_alive(&self, state: &ReplicatedState, member: &Member) -> bool {
        match self.leader {
            Some(_) => is_alive_in_catalog(state, member),
            None => self.silence(member) < SERVER_SILENCE_MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holder_outlasts_an_election_and_stops_within_the_lock_delay_at_any_multiplier() {
        let seconds = Duration::from_secs_f64;
        // The defaults of `consul lock`. Its session expires 30 s after a renewal, and it renews every 7.5 s.
        let (retries_and_kill, lock_delay, session_left) = (seconds(3.0 + 5.0), seconds(15.0), seconds(22.5));
        for timing in (1..=10).map(RaftTiming::scaled) {
            assert!(hold_timeout(timing) > timing.election_max * 3 + seconds(1.0), "a second ballot: {timing:?}");
            let next_holder = node_failure_timeout(timing).min(session_left) + lock_delay;
            assert!(agent_hold_timeout(timing) + retries_and_kill + seconds(5.0) < next_holder, "{timing:?}");
        }
    }
}
