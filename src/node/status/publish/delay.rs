//! The warning about a delayed replica that does not keep its delay.

use std::time::Duration;

use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::replica::DelayStatus;

/// The time by which a replica's data may be older than its delay. The primary commits at least every few seconds.
const OVERDUE_MARGIN: Duration = Duration::from_secs(300);

/// Returns the warning about the delayed replica `name` at the Unix time `now`, if it needs one.
pub(super) fn delay_warning(name: &str, delay: &DelayStatus, now: Duration) -> Option<Problem> {
    let time = delay.describe_data_time();
    let age = now.saturating_sub(delay.data_time_ms.map_or(now, Duration::from_millis));
    let message = if delay.stays_behind {
        format!(
            "{name} can no longer follow the cluster, so it protects no new commit. Its data are as of {time}. Once \
             you do not need them, run `hasup nodes rebuild {name}`"
        )
    } else if delay.is_held {
        format!(
            "{name} is held with the data of {time}, until they are 24 days old, and WAL accumulates. Run \
 `hasup nodes resume {name}`"
        )
    } else if age > Duration::from_secs(delay.seconds) + OVERDUE_MARGIN {
        format!("{name} has the data of {time}, which is longer ago than its delay. Run `hasup status` on {name}")
    } else {
        return None;
    };
    Some(Problem::new(ProblemCode::DelayedReplicaStopped, message).on_node(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_older_than_the_delay_and_its_margin_are_reported() {
        let delay = DelayStatus {
            seconds: 3600,
            is_held: false,
            is_advancing: false,
            data_time_ms: Some(1_000_000),
            has_wal_to_replay: true,
            stays_behind: false,
        };
        let is_reported = |age: u64| delay_warning("db4", &delay, Duration::from_secs(1000 + age)).is_some();
        assert_eq!([0, 3600, 3900, 3901].map(is_reported), [false, false, false, true]);
    }
}
