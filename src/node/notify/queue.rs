//! The two places of an outbox: a record in the store, and a file for the time in which the store cannot be written.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hasup_api::error::ApiError;
use hasup_base::sys::fs::write_durably;
use hasup_notify::outbox::Outbox;
use hasup_store::tables::{EventId, ReplicatedState, StoredRecord};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::POLL_INTERVAL;
use crate::cluster::Cluster;
use crate::cluster::receivers::Receivers;

/// The cluster's outbox in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SharedQueue {
    pub(super) outbox: Outbox,
    /// The history event up to which changes of the active node are dealt with. `None` while no receiver gets messages.
    pub(super) history: Option<EventId>,
    /// The site term up to which changes of the writing site are dealt with. `None` unless the cluster is paired and a
    /// receiver gets messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) site_term: Option<u64>,
}

impl StoredRecord for SharedQueue {
    const NAME: &'static str = "notify.queue";
}

impl SharedQueue {
    pub(super) fn read(state: &ReplicatedState) -> Result<Self, ApiError> {
        let stored = state.record()?;
        Ok(stored.unwrap_or_default())
    }

    /// Adapts the queue to the current receivers, and applies `change`. Writes only if that changes anything.
    pub(super) async fn update(cluster: &Cluster, change: impl Fn(&mut Self)) -> Result<(), ApiError> {
        let changed = |mut queue: Self| {
            let state = cluster.store.state();
            let ids = Receivers::of(&state)?.message_receiver_ids();
            let latest = state.events.last().map_or(EventId { index: 0, part: 0 }, |stored| stored.id);
            queue.history = (!ids.is_empty()).then(|| queue.history.unwrap_or(latest));
            let is_paired = state.assignment.as_ref().is_some_and(|record| record.site.is_some());
            queue.site_term = queue.site_term.filter(|_| is_paired && !ids.is_empty());
            queue.outbox.set_receivers(&ids);
            if !ids.is_empty() {
                change(&mut queue);
            }
            Ok::<_, ApiError>(queue)
        };
        let current = Self::read(&cluster.store.state())?;
        if changed(current.clone())? == current {
            return Ok(());
        }
        cluster.update_record(|stored: Option<Self>| Ok(Some(changed(stored.unwrap_or_default())?)), None).await
    }
}

/// This node's own outbox. Its file only keeps a restart from repeating or forgetting a problem, so a disk that is
/// full or hangs does not hold notifications up.
pub(super) struct LocalQueue {
    path: PathBuf,
    outbox: Mutex<Outbox>,
    /// Held while the file is written, so that the writes are in order.
    writing: Arc<tokio::sync::Mutex<()>>,
}

impl LocalQueue {
    pub(super) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join("notifications.json");
        let read = std::fs::read(&path).and_then(|json| Ok(serde_json::from_slice(&json)?));
        let outbox = read.unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read {}; an earlier loss of quorum may stay unresolved", path.display());
            }
            Outbox::default()
        });
        Self { path, outbox: Mutex::new(outbox), writing: Arc::default() }
    }

    pub(super) fn outbox(&self) -> Outbox {
        self.outbox.lock().clone()
    }

    pub(super) async fn update(&self, change: impl FnOnce(&mut Outbox)) {
        let before = self.outbox();
        change(&mut self.outbox.lock());
        if self.outbox() == before {
            return;
        }
        let save = async {
            let turn = Arc::clone(&self.writing).lock_owned().await;
            let (path, json) = (self.path.clone(), serde_json::to_vec(&self.outbox())?);
            let write = move || write_durably(&path, &json, 0o600).inspect(|()| drop(turn));
            spawn_blocking(write).await?
        };
        if let Err(error) = timeout(POLL_INTERVAL, save).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::info!(%error, "cannot save {}; a restart may repeat a notification", self.path.display());
        }
    }
}

/// The outbox from which a sender takes its messages.
#[derive(Clone, Copy)]
pub(super) enum Queue<'a> {
    Shared,
    Local(&'a LocalQueue),
}

impl Queue<'_> {
    pub(super) fn outbox(self, cluster: &Cluster) -> Result<Outbox, ApiError> {
        match self {
            Self::Shared => Ok(SharedQueue::read(&cluster.store.state())?.outbox),
            Self::Local(local) => Ok(local.outbox()),
        }
    }

    pub(super) async fn update(self, cluster: &Cluster, change: impl Fn(&mut Outbox)) -> Result<(), ApiError> {
        match self {
            Self::Shared => SharedQueue::update(cluster, |queue| change(&mut queue.outbox)).await?,
            Self::Local(local) => local.update(change).await,
        }
        Ok(())
    }
}
