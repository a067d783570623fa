//! Measures how current the data of this node's PostgreSQL is, and passes that to the heartbeats and the role endpoints.

use std::sync::Arc;

use hasup_base::sys::clock::boot_now;
use hasup_base::types::{BootTime, Lsn, WalPosition};
use hasup_ha::freshness::FreshnessTracker;
use tokio::sync::watch;

use super::LocalDatabase;
use crate::cluster::Cluster;

/// The smallest size that a WAL page can have.
const WAL_PAGE_BYTES_MIN: u64 = 1024;

/// Updates this node's freshness after each observation of PostgreSQL. Runs until the node stops.
pub(crate) async fn track_freshness(
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    published: watch::Sender<Option<BootTime>>,
) {
    let mut observations = database.tracker.observer.subscribe();
    let mut tracker = FreshnessTracker::default();
    let mut partial_flush = PartialFlush::default();
    let mut process = None;
    while observations.changed().await.is_ok() {
        let observation = Arc::clone(&observations.borrow_and_update());
        if std::mem::replace(&mut process, observation.process) != observation.process {
            tracker.record_restart();
        }

        match observation.live_facts() {
            Some(live) if live.in_recovery => {
                for peer in cluster.heartbeats.freshness().into_values() {
                    tracker.record_peer(peer);
                }
                if let Some(lsn) = live.replay_lsn {
                    tracker.record_replay(WalPosition { timeline: live.timeline, lsn });
                }
            }
            Some(live) if cluster.role.published.borrow().is_active_at(boot_now()) => {
                tracker.record_primary(observation.started_at, WalPosition { timeline: live.timeline, lsn: live.lsn });
                if partial_flush.has_just_lasted(live.lsn) {
                    database.write_probe.probe_now();
                }
            }
            Some(_) | None => {}
        }

        cluster.heartbeats.set_freshness(tracker.current());
        published.send_replace(tracker.current().map(|own| own.as_of));
        database.tracker.observer.set_frequent_polling(cluster.store.state().options.max_read_lag.is_some());
    }
}

/// Notices when a primary's flushed WAL rests at the end of a page.
///
/// The WAL writer flushes only whole pages of a transaction that stays open. No standby can replay the record that
/// continues on the next page, so all would look stale until the next commit.
#[derive(Debug, Default)]
struct PartialFlush {
    end: Lsn,
    observations: u32,
}

impl PartialFlush {
    /// Records the flushed `end` of WAL. Returns true once for each end of a page that two observations in a row show.
    fn has_just_lasted(&mut self, end: Lsn) -> bool {
        let observations = if end == self.end { self.observations.saturating_add(1) } else { 1 };
        *self = Self { end, observations };
        observations == 2 && end.0.is_multiple_of(WAL_PAGE_BYTES_MIN)
    }
}
