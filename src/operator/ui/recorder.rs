//! Records the node's status into the history behind the plots, and keeps that history in the data directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hasup_api::status::{Status, duration_millis};
use hasup_base::sys::clock::wall_now;
use hasup_base::sys::fs::write_durably;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::timeline::{Availability, ObservedTimeline};

const FILE_NAME: &str = "plots.json";
/// Interval for saving the history while nothing changes. A crash loses at most this much of it.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);
/// Delay of the save after a change of availability, so that its fsync does not compete with a failover.
const SAVE_DELAY: Duration = Duration::from_secs(5);
/// Timeout for the save at shutdown, which a stalled disk must not hold up.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time after the start in which a node that sees no active node may just not have heard from its peers.
const STARTUP_GRACE: Duration = Duration::from_secs(10);

/// The history behind the plots, and the state of its file.
#[derive(Debug, Default)]
pub(super) struct RecordedHistory {
    pub(super) timeline: ObservedTimeline,
    /// The reason why the history from before the start is missing.
    pub(super) load_error: Option<io::Error>,
    /// The reason why the last save failed.
    pub(super) save_error: Option<io::Error>,
}

/// A handle to the history behind the plots. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct TimelineRecorder(Arc<Mutex<RecordedHistory>>);

impl TimelineRecorder {
    pub(super) fn history(&self) -> MutexGuard<'_, RecordedHistory> {
        self.0.lock()
    }

    /// Loads the history from `data_dir`, and extends it with each `status` until `stop` is cancelled.
    pub async fn run(self, data_dir: PathBuf, status: watch::Receiver<Arc<Status>>, stop: CancellationToken) {
        let path = data_dir.join(FILE_NAME);
        let from = path.clone();
        let Some(Ok(loaded)) = stop.run_until_cancelled(spawn_blocking(move || load(&from))).await else { return };
        match loaded {
            Ok(timeline) => self.history().timeline = timeline,
            Err(error) => self.history().load_error = Some(error),
        }
        let changed = Notify::new();
        let saving = async {
            loop {
                let _ = timeout(SAVE_INTERVAL, changed.notified()).await;
                sleep(SAVE_DELAY).await;
                self.save(&path).await;
            }
        };
        tokio::select! {
            () = self.record(status, &changed) => {}
            () = saving => {}
            () = stop.cancelled() => {}
        }
        let _ = timeout(FINAL_SAVE_TIMEOUT, self.save(&path)).await;
    }

    async fn record(&self, mut published: watch::Receiver<Arc<Status>>, changed: &Notify) {
        let (started, mut has_settled) = (Instant::now(), false);
        while published.changed().await.is_ok() {
            let status = Arc::clone(&published.borrow_and_update());
            has_settled = has_settled
                || started.elapsed() > STARTUP_GRACE
                || matches!(Availability::of(&status), Availability::Active(_) | Availability::Following);
            if has_settled && self.history().timeline.record(&status, duration_millis(wall_now())) {
                changed.notify_one();
            }
        }
    }

    async fn save(&self, path: &Path) {
        let (timeline, path) = (self.history().timeline.clone(), path.to_owned());
        let saved = spawn_blocking(move || write_durably(&path, &serde_json::to_vec(&timeline)?, 0o600)).await;
        self.history().save_error = saved.unwrap_or_else(|error| Err(io::Error::other(error))).err();
    }
}

fn load(path: &Path) -> io::Result<ObservedTimeline> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(ObservedTimeline::default()),
        Err(error) => Err(error),
    }
}
