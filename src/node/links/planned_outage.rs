//! The longer wait of clients during a major upgrade or its roll-back, which can outlast the timeouts that suit a
//! switchover.

use std::time::Duration;

use hasup_ha::operations::major_upgrade::UpgradePhase;
use hasup_store::tables::ReplicatedState;
use tokio::time::Instant;

use crate::cluster::operations::latest_upgrade;

/// The time beyond `--max-pause` for which clients wait. It covers the shutdown, the leader's wait of up to 20 s for the
/// nodes to install their data, and the start of either version on a slow machine.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which an extension outlasts the outage. A pool must work off its queue first, or the usual timeouts
/// would fail the clients in it.
const QUEUE_DRAIN_TIME: Duration = Duration::from_secs(15);

/// Returns for how long all PostgreSQL servers may be stopped, if an upgrade or a roll-back is replacing them.
pub(super) fn planned_outage(state: &ReplicatedState) -> Option<Duration> {
    // An unreadable record has its own warning, and no upgrade proceeds with it.
    let upgrade = latest_upgrade(state).ok()??;
    let is_under_way = upgrade.phase == UpgradePhase::Converting || upgrade.is_being_applied();
    is_under_way.then(|| upgrade.order.max_pause + RESTART_TIMEOUT)
}

/// The time that is added to the timeouts of the relay and the pools.
#[derive(Debug, Default)]
pub(super) struct WaitExtension {
    /// The extension, and the latest time at which clients needed it.
    current: Option<(Duration, Instant)>,
}

impl WaitExtension {
    /// Returns the extension at `now`, given the [`planned_outage`] and whether there is a route to a primary.
    pub(super) fn update(&mut self, planned: Option<Duration>, has_primary: bool, now: Instant) -> Duration {
        self.current = match (planned, self.current) {
            (Some(outage), _) => Some((outage, now)),
            // An aborted upgrade has ended in the store before the former version has started again.
            (None, Some((extension, _))) if !has_primary => Some((extension, now)),
            (None, current) => current.filter(|(_, needed_at)| now.duration_since(*needed_at) < QUEUE_DRAIN_TIME),
        };
        self.current.map_or(Duration::ZERO, |(extension, _)| extension)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_lasts_until_a_primary_has_served_for_a_while() {
        let outage = Some(Duration::from_secs(90));
        let steps = [(0, None, false), (1, outage, true), (30, None, false), (44, None, true), (45, None, true)];

        let began_at = Instant::now();
        let mut extension = WaitExtension::default();
        let seconds = steps.map(|(at, planned, has_primary)| {
            extension.update(planned, has_primary, began_at + Duration::from_secs(at)).as_secs()
        });
        assert_eq!(seconds, [0, 90, 90, 90, 0]);
    }
}
