//! The `Retry-After` header, sent if no node is active or a request should be retried later.

use axum::http::HeaderValue;
use hasup_api::status::Status;
use hasup_ha::state::NodeState;

/// The time that a failover takes in addition to the lease duration, rounded up. It is usually a fraction of a second.
const FAILOVER_OVERHEAD_SECONDS: u64 = 1;

/// Returns whether no node is known to be active now. A site that follows expects none, so a retry would not help there.
pub(super) fn has_no_active_node(status: &Status) -> bool {
    let active = status.active.as_ref().and_then(|name| status.node(name));
    status.following_site().is_none() && active.is_none_or(|node| node.state != Some(NodeState::Active))
}

/// Returns the `Retry-After` value in seconds: the typical failover time with the cluster's current lease duration.
pub(super) fn retry_after(status: &Status) -> HeaderValue {
    HeaderValue::from(status.cluster.lease_ms.div_ceil(1000) + FAILOVER_OVERHEAD_SECONDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_grows_with_the_lease_duration() {
        let mut status = Status::starting("n1");
        for (lease_ms, seconds) in [(1000, "2"), (2000, "3"), (2500, "4"), (60_000, "61")] {
            status.cluster.lease_ms = lease_ms;
            assert_eq!(retry_after(&status), seconds, "{lease_ms}");
        }
    }
}
