//! The active node's write access to the catalog of database backups and archived WAL.
//!
//! Each change goes to the target first and then to the store. So whatever the store lists, and whatever WAL the nodes
//! therefore release, can be restored from the target alone.

use std::sync::Arc;

use hasup_backup::catalog::{CATALOG_KEY, DatabaseCatalog};
use hasup_base::types::Generation;
use tokio::sync::Mutex;

use super::records::CatalogRecord;
use super::target::OpenTarget;
use crate::node::cluster::Cluster;
use crate::node::cluster::errors::{format_error_chain, refusal_error};

/// Reads the catalog from the target, or `None` if nothing was archived there yet.
pub(crate) async fn download(target: &OpenTarget) -> Result<Option<DatabaseCatalog>, String> {
    let json = target.storage.get(CATALOG_KEY).await.map_err(|error| format_error_chain(&error))?;
    let parse = |json: bytes::Bytes| {
        serde_json::from_slice(&json).map_err(|error| format!("{CATALOG_KEY} in the backup target is damaged: {error}"))
    };
    json.map(parse).transpose()
}

/// The only writer of the catalog while one node is active. Shared by the archiver and the backup runs.
pub(crate) struct CatalogWriter {
    cluster: Arc<Cluster>,
    target: Arc<OpenTarget>,
    promoted: Generation,
    /// The catalog as last written. `None` until it is loaded. The lock also orders the uploads.
    current: Mutex<Option<DatabaseCatalog>>,
}

impl CatalogWriter {
    pub(super) fn new(cluster: &Arc<Cluster>, target: &Arc<OpenTarget>, promoted: Generation) -> Self {
        Self { cluster: Arc::clone(cluster), target: Arc::clone(target), promoted, current: Mutex::default() }
    }

    /// Loads the catalog unless that is done, and returns it. A target without one starts with `empty`.
    pub(super) async fn load(&self, empty: DatabaseCatalog) -> Result<DatabaseCatalog, String> {
        let mut current = self.current.lock().await;
        if let Some(catalog) = &*current {
            return Ok(catalog.clone());
        }
        let state = self.cluster.store.read().await.map_err(|error| error.to_string())?;
        let stored = CatalogRecord::of(&state, &self.target.settings).map_err(|error| error.to_string())?;
        // The target's copy is the newer one if a node died between the two writes, or if a recovery lost a part of the
        // store. A copy that is missing or damaged is replaced from the store.
        let until = |catalog: &DatabaseCatalog| catalog.spans.last().map(|span| span.until_ms);
        let catalog = match (download(&self.target).await, stored) {
            (Ok(Some(uploaded)), Some(stored)) if until(&uploaded) > until(&stored) => uploaded,
            (_, Some(stored)) => stored,
            (uploaded, None) => uploaded?.unwrap_or(empty),
        };
        Ok(current.insert(catalog).clone())
    }

    /// Returns the catalog, or `None` if the archiver has not loaded it yet.
    pub(super) async fn get(&self) -> Option<DatabaseCatalog> {
        self.current.lock().await.clone()
    }

    /// Applies `change` to the loaded catalog, writes it and returns it. After a failure, the change is dropped.
    pub(super) async fn update(&self, change: impl FnOnce(&mut DatabaseCatalog)) -> Result<DatabaseCatalog, String> {
        let mut current = self.current.lock().await;
        let mut catalog = current.clone().ok_or("the catalog of the backups is not loaded yet")?;
        change(&mut catalog);
        let json = serde_json::to_vec_pretty(&catalog).map_err(|error| error.to_string())?;
        self.target.storage.put(CATALOG_KEY, json.into()).await.map_err(|error| format_error_chain(&error))?;
        let target_id = self.target.settings.target_id.clone();
        let record = CatalogRecord { target_id, promoted: self.promoted, catalog };
        let replace = |old: Option<CatalogRecord>| match old {
            Some(old) if old.promoted > self.promoted => Err(refusal_error("another node has become active")),
            _ => Ok(Some(record.clone())),
        };
        self.cluster.update_record(replace, None).await.map_err(|error| error.message)?;
        Ok(current.insert(record.catalog).clone())
    }
}
