//! Liveness of the local PostgreSQL: whether it responds to queries and accepts writes.

use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::BootTime;
use hasup_postgres::{PgError, Postgres, PostgresCondition, WriteProbeResult, observe};
use tokio::sync::Notify;

use super::PostgresObservation;
use super::tracker::PostgresStateTracker;

/// The interval between write probes on a primary.
const WRITE_PROBE_INTERVAL: Duration = Duration::from_secs(5);
const WRITE_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The times at which PostgreSQL last responded and last completed a write.
///
/// A "too many connections" error counts as a response, as the server is serving other clients.
#[derive(Debug, Default)]
pub(super) struct PostgresLiveness {
    last_response_at: Option<BootTime>,
    /// When PostgreSQL last completed a durable write or was found running as a primary. `None` on a standby.
    written_at: Option<BootTime>,
    /// Whether it has already been logged that PostgreSQL refuses hasup's own connections.
    is_refusal_logged: bool,
}

impl PostgresLiveness {
    /// Updates the liveness times from `observation`, and logs once if hasup's own connections are refused.
    pub(super) fn record_observation(&mut self, observation: &PostgresObservation) {
        match &observation.facts {
            PostgresCondition::Live(_) | PostgresCondition::Exhausted => {
                self.last_response_at = self.last_response_at.max(Some(observation.started_at));
                self.is_refusal_logged = false;
            }
            PostgresCondition::LoginRejected { why } if !self.is_refusal_logged => {
                self.is_refusal_logged = true;
                tracing::error!("{why}");
            }
            _ => {}
        }
    }

    /// Records that a primary was found that this daemon did not promote. Its disk may already be hung, which only a
    /// write reveals.
    pub(super) fn record_inherited_primary(&mut self, at: BootTime) {
        self.written_at.get_or_insert(at);
    }

    pub(super) fn record_write(&mut self, at: BootTime) {
        self.written_at = Some(at);
    }

    /// Records a successful write probe, unless PostgreSQL was restarted meanwhile.
    fn record_write_probe(&mut self, at: BootTime) {
        if self.written_at.is_some() {
            self.written_at = Some(at);
            // A write proves more than a response does.
            self.last_response_at = Some(at);
        }
    }

    pub(super) fn last_response_at(&self) -> Option<BootTime> {
        self.last_response_at
    }

    /// Returns the time for which a primary has failed to respond or to complete a write, as of `now`. Writes are
    /// probed only every [`WRITE_PROBE_INTERVAL`], and do not count as late before that.
    pub(super) fn stalled_for(&self, now: BootTime) -> Duration {
        let newest = self.last_response_at.min(self.written_at.map(|at| at + WRITE_PROBE_INTERVAL));
        newest.map_or(Duration::ZERO, |at| now.since(at))
    }
}

/// The background task that checks whether a primary completes durable writes.
pub(crate) struct WriteProbe {
    postgres: Arc<Postgres>,
    tracker: Arc<PostgresStateTracker>,
    wake: Notify,
}

impl WriteProbe {
    pub(super) fn new(postgres: Arc<Postgres>, tracker: Arc<PostgresStateTracker>) -> Self {
        Self { postgres, tracker, wake: Notify::new() }
    }

    /// Triggers the next probe immediately. Its commit flushes all earlier WAL.
    pub(super) fn probe_now(&self) {
        self.wake.notify_one();
    }

    /// Periodically performs a durable write over a new connection, as a client would, on a primary that has accepted
    /// writes or was found running. Runs until the node stops.
    ///
    /// The write does not wait for standbys, whose absence is not this node's fault.
    pub(crate) async fn probe_writes(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = sleep_at_least(WRITE_PROBE_INTERVAL) => {}
                () = self.wake.notified() => {}
            }
            if self.tracker.lock().health.written_at.is_none() {
                continue;
            }
            let probed = observe::probe_write(&self.postgres, WRITE_PROBE_TIMEOUT).await;
            // An error that every node would return is no reason to fail over.
            let is_of_every_node = probed.as_ref().is_err_and(PgError::affects_every_node);
            if is_of_every_node || matches!(probed, Ok(WriteProbeResult::Written(_) | WriteProbeResult::Exhausted)) {
                self.tracker.lock().health.record_write_probe(boot_now());
            }
        }
    }
}
