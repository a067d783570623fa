//! Observations of PostgreSQL, and the observer that publishes them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::{BootTime, DataIncarnation, Lsn, NodeId, WalPosition};
use hasup_ha::record::DataMember;
use hasup_postgres::PostgresCondition;
use hasup_postgres::guard::PostgresProcess;
use hasup_postgres::observe::ReplicationStatus;
use tokio::sync::{Notify, watch};

/// The interval between observations while PostgreSQL's state is changing. Each step also triggers one immediately; a
/// shorter interval would take CPU time from PostgreSQL.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval between observations while PostgreSQL's state is stable. Relevant events wake the observer earlier.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same interval under the option `max_read_lag`. It adds twice to the measured lag: on the primary and on a standby.
const FREQUENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of polling PostgreSQL once.
#[derive(Debug, Clone)]
pub(crate) struct PostgresObservation {
    /// When the observation started. It reflects the steps that finished before then.
    pub(crate) started_at: BootTime,
    /// The postmaster that was observed.
    pub(crate) process: Option<PostgresProcess>,
    pub(crate) facts: PostgresCondition,
}

impl PostgresObservation {
    /// Returns the replication status that PostgreSQL reported, or `None` if it did not respond to the query.
    pub(crate) fn live_facts(&self) -> Option<&ReplicationStatus> {
        match &self.facts {
            PostgresCondition::Live(live) => Some(live),
            _ => None,
        }
    }

    /// Returns whether the observation shows a standby whose WAL receiver is streaming.
    pub(crate) fn is_streaming(&self) -> bool {
        self.live_facts().is_some_and(is_streaming)
    }
}

/// Publishes the latest observation of PostgreSQL, and schedules the next one.
#[derive(Debug)]
pub(super) struct PostgresObserver {
    latest: watch::Sender<Arc<PostgresObservation>>,
    wake: Notify,
    /// Whether PostgreSQL is polled every few milliseconds, because its state is changing.
    is_fast_polling: AtomicBool,
    /// Whether a stable PostgreSQL is polled at [`FREQUENT_POLL_INTERVAL`].
    is_polled_frequently: AtomicBool,
}

impl Default for PostgresObserver {
    fn default() -> Self {
        let nothing = PostgresObservation { started_at: BootTime(0), process: None, facts: PostgresCondition::Stopped };
        let (latest, _) = watch::channel(Arc::new(nothing));
        Self {
            latest,
            wake: Notify::new(),
            is_fast_polling: AtomicBool::new(true),
            is_polled_frequently: AtomicBool::new(false),
        }
    }
}

impl PostgresObserver {
    pub(super) fn latest(&self) -> Arc<PostgresObservation> {
        Arc::clone(&self.latest.borrow())
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<PostgresObservation>> {
        self.latest.subscribe()
    }

    pub(super) fn is_fast_polling(&self) -> bool {
        self.is_fast_polling.load(Ordering::Relaxed)
    }

    pub(super) fn set_fast_polling(&self, is_hot: bool) {
        if self.is_fast_polling.swap(is_hot, Ordering::Relaxed) != is_hot && is_hot {
            self.wake();
        }
    }

    pub(super) fn set_frequent_polling(&self, is_frequent: bool) {
        self.is_polled_frequently.store(is_frequent, Ordering::Relaxed);
    }

    /// Triggers the next observation immediately.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Waits until [`Self::wake`] is called.
    pub(super) async fn wait_for_wakeup(&self) {
        self.wake.notified().await;
    }

    /// Waits until the next observation is due.
    pub(super) async fn wait_until_next_poll(&self, is_hot: bool) {
        let is_frequent = self.is_polled_frequently.load(Ordering::Relaxed);
        let interval = if is_frequent { FREQUENT_POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        tokio::select! {
            () = self.wait_for_wakeup() => {}
            () = tokio::time::sleep(FAST_POLL_INTERVAL), if is_hot => {}
            () = sleep_at_least(interval), if !is_hot => {}
        }
    }

    /// Publishes `observation`. Returns whether to wake the control loop: the observation shows a change, or is the
    /// first after the step at `changed_at`.
    pub(super) fn publish(&self, observation: PostgresObservation, changed_at: BootTime) -> bool {
        let (is_hot, mut is_news) = (self.is_fast_polling(), false);
        self.latest.send_modify(|known| {
            is_news = differs_except_in_position(&known.facts, &observation.facts)
                || (is_hot && has_flushed_more(&known.facts, &observation.facts))
                || known.started_at < changed_at;
            *known = Arc::new(observation);
        });
        is_news
    }
}

fn is_streaming(live: &ReplicationStatus) -> bool {
    live.receiver.as_ref().is_some_and(|receiver| receiver.status == "streaming")
}

/// Returns the end of valid WAL (L10). For a standby without a source, it is known only once all local WAL has been
/// read.
pub(super) fn wal_end(live: &ReplicationStatus, has_source: bool) -> Option<WalPosition> {
    if live.in_recovery {
        let is_settled = has_source || (live.receiver.is_none() && live.is_primary_conninfo_empty);
        let is_read = live.receive_lsn.is_some() || live.ran_out_of_local_wal;
        if !is_settled || !is_read {
            return None;
        }
    }
    Some(WalPosition { timeline: live.timeline, lsn: live.lsn })
}

/// Returns the standbys that are streaming and have caught up, with their flush LSNs.
pub(super) fn streaming_standbys(live: &ReplicationStatus) -> BTreeMap<DataMember, Lsn> {
    let streaming = live.senders.iter().filter(|sender| sender.state.as_deref() == Some("streaming"));
    streaming
        .filter_map(|sender| Some((parse_application_name(&sender.application_name)?, sender.flush_lsn?)))
        .collect()
}

/// Parses the node id and data incarnation from a standby's `application_name`.
pub(crate) fn parse_application_name(name: &str) -> Option<DataMember> {
    let (node, incarnation) = name.strip_prefix('n')?.split_once("_i")?;
    Some(DataMember { node: NodeId(node.parse().ok()?), incarnation: DataIncarnation(incarnation.parse().ok()?) })
}

/// Returns whether the standbys' flush positions have changed. A promotion may be waiting for exactly that.
fn has_flushed_more(before: &PostgresCondition, after: &PostgresCondition) -> bool {
    match (before, after) {
        (PostgresCondition::Live(before), PostgresCondition::Live(after)) => {
            streaming_standbys(before) != streaming_standbys(after)
        }
        _ => false,
    }
}

/// Returns whether two observations differ in anything but WAL positions.
fn differs_except_in_position(before: &PostgresCondition, after: &PostgresCondition) -> bool {
    match (before, after) {
        (PostgresCondition::Live(before), PostgresCondition::Live(after)) => {
            let shape = |live: &ReplicationStatus| {
                let senders: Vec<_> =
                    live.senders.iter().map(|it| (it.application_name.clone(), it.state.clone())).collect();
                let receiver = live.receiver.as_ref().map(|it| (it.status.clone(), it.generation));
                (
                    live.in_recovery,
                    live.timeline,
                    receiver,
                    senders,
                    live.is_primary_conninfo_empty,
                    live.ran_out_of_local_wal,
                )
            };
            shape(before) != shape(after)
        }
        _ => std::mem::discriminant(before) != std::mem::discriminant(after),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_parsed_from_application_names() {
        let member = DataMember { node: NodeId(12), incarnation: DataIncarnation(3) };
        assert_eq!(parse_application_name(&member.to_string()), Some(member));
        for other in ["", "psql", "n1", "n1_i", "nx_i1", "hasup_copy"] {
            assert_eq!(parse_application_name(other), None, "{other}");
        }
    }
}
