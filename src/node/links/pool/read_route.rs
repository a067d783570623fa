//! Decides when the pool for reads replaces its server connections. The relay chooses a standby only for a new
//! connection, so the pool stays unevenly spread after a change of the standbys until it reconnects.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::links::relay::ReadRoute;

/// The shortest interval at which the pool for reads follows a change of the standbys. A standby whose lag is near the
/// limit comes and goes all the time.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(5);

/// The way in which the pool has spread its connections. The pool reconnects whenever this changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Spread {
    pub(super) servers: Vec<SocketAddr>,
    /// How often the route has changed and returned to `servers`. A standby that was away has lost its connections.
    pub(super) returns: u64,
}

/// Follows the relay's route for reads at a limited rate.
#[derive(Debug, Default)]
pub(super) struct ReadRouteFollower {
    spread: Spread,
    /// The number of changes of the route that was followed last, and the time of that.
    followed: Option<(u64, Instant)>,
}

impl ReadRouteFollower {
    /// Follows `route`, unless the last change is too recent, and returns the spread that the pool should have.
    pub(super) fn follow(&mut self, route: ReadRoute, now: Instant) -> &Spread {
        let is_due = |(changes, at): (u64, Instant)| changes != route.changes && now - at >= FOLLOW_INTERVAL;
        if !route.servers.is_empty() && self.followed.is_none_or(is_due) {
            let returns = if route.servers == self.spread.servers { self.spread.returns + 1 } else { 0 };
            self.spread = Spread { servers: route.servers, returns };
            self.followed = Some((route.changes, now));
        }
        &self.spread
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_reconnects_once_after_a_standby_was_briefly_away() {
        let [one, two] = ["10.0.0.1:5432", "10.0.0.2:5432"].map(|address| address.parse().unwrap());
        let start = Instant::now();
        let mut follower = ReadRouteFollower::default();
        let mut spread_at = |seconds, servers: &[SocketAddr], changes| {
            let route = ReadRoute { servers: servers.to_vec(), changes };
            follower.follow(route, start + Duration::from_secs(seconds)).clone()
        };

        let first = spread_at(0, &[one, two], 1);
        assert_eq!(spread_at(1, &[two], 2), first);
        assert_eq!(spread_at(4, &[one, two], 3), first);

        let second = spread_at(5, &[one, two], 3);
        assert_ne!(second, first);
        assert_eq!(spread_at(60, &[one, two], 3), second);
        assert_eq!(spread_at(61, &[], 4), second, "there is no server to reconnect to");
        assert_eq!(spread_at(62, &[one], 5).servers, [one]);
    }
}
