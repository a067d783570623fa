//! The store's records about backups, and a cache for reading them.

use std::collections::BTreeMap;
use std::sync::Arc;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::problem::Problem;
use hasup_backup::catalog::{BackupKind, DatabaseCatalog};
use hasup_backup::encryption::PassphraseId;
use hasup_backup::schedule::{BackupPolicy, Failure, RunHistory};
use hasup_backup::target::Location;
use hasup_base::types::{Generation, NodeId};
use hasup_ha::record::HistoryEvent;
use hasup_store::tables::{ReplicatedState, StoredRecord, UnreadableRecord};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::cluster::operations::latest_upgrade;
use crate::cluster::problem_source::unreadable_record_problem;

/// The target and the policy that an operator has chosen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupSettings {
    /// Whether backups are made. Disabling keeps the target, so that its backups can still be restored.
    pub(crate) is_enabled: bool,
    /// A random id that changes with the target. Results and catalogs with another id belong to a former target.
    pub(crate) target_id: String,
    pub(crate) location: Location,
    /// The target's credentials as JSON, encrypted with the cluster secret, in Base64.
    pub(crate) encrypted_credentials: String,
    pub(crate) policy: BackupPolicy,
    /// The time at which backups were last enabled, in Unix milliseconds.
    pub(crate) enabled_at_ms: u64,
    /// The passphrase of an encrypted target. Since 0.16.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) encryption: Option<StoredPassphrase>,
}

/// A target's passphrase as the store keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredPassphrase {
    pub(crate) id: PassphraseId,
    /// The passphrase as JSON, encrypted with the cluster secret, in Base64. It is not derived from that secret.
    pub(crate) encrypted: String,
}

impl StoredRecord for BackupSettings {
    const NAME: &'static str = "backup.settings";
}

impl BackupSettings {
    /// Returns the public name of the passphrase, if the target is encrypted.
    pub(crate) fn passphrase_id(&self) -> Option<&PassphraseId> {
        self.encryption.as_ref().map(|stored| &stored.id)
    }

    /// Returns the settings if backups are enabled.
    pub(crate) fn enabled_in(state: &ReplicatedState) -> Result<Option<Self>, UnreadableRecord> {
        Ok(state.record::<Self>()?.filter(|settings| settings.is_enabled))
    }
}

/// The requests, results and current problems of the backups to one target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BackupResults {
    pub(crate) target_id: String,
    pub(crate) runs: RunHistory,
    pub(crate) running: Option<StartedRun>,
    /// The reason why WAL is not being archived.
    pub(crate) archive_failure: Option<Failure>,
    /// The latest loss of WAL that was not archived.
    pub(crate) gap: Option<Failure>,
    /// The reason for each node that cannot use the target.
    pub(crate) node_problems: BTreeMap<NodeId, String>,
}

impl StoredRecord for BackupResults {
    const NAME: &'static str = "backup.results";
}

impl BackupResults {
    /// Returns the results for the target of `settings`.
    pub(crate) fn of(state: &ReplicatedState, settings: &BackupSettings) -> Result<Self, UnreadableRecord> {
        Ok(Self::for_target(state.record()?, &settings.target_id))
    }

    fn for_target(stored: Option<Self>, target_id: &str) -> Self {
        let empty = || Self { target_id: target_id.to_owned(), ..Self::default() };
        stored.filter(|results| results.target_id == target_id).unwrap_or_else(empty)
    }

    /// Applies `change` to the results for the target of `settings`, and appends `event` to the history.
    pub(crate) async fn update(
        cluster: &Cluster,
        settings: &BackupSettings,
        event: Option<HistoryEvent>,
        change: impl Fn(&mut Self),
    ) -> Result<(), ApiError> {
        let change = |stored| {
            // Work on a former target goes on for a moment, and must not erase the requests for the current one.
            let current = cluster.store.state().record::<BackupSettings>()?;
            if current.is_some_and(|current| current.target_id != settings.target_id) {
                return Err(ApiError::new(ErrorCode::Conflict, "The backup target has changed meanwhile. Try again"));
            }
            let mut results = Self::for_target(stored, &settings.target_id);
            change(&mut results);
            Ok(Some(results))
        };
        cluster.update_record(change, event).await
    }
}

/// A backup run that has started. It is void once another node has been promoted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StartedRun {
    pub(crate) kind: BackupKind,
    pub(crate) node: String,
    /// The generation of that node's promotion.
    pub(crate) promoted: Generation,
    pub(crate) started_at_ms: u64,
}

/// The store's copy of the target's catalog. Standbys keep WAL from its end on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CatalogRecord {
    pub(crate) target_id: String,
    /// The generation of the writer's promotion. A former active node cannot overwrite its successor's record.
    pub(crate) promoted: Generation,
    pub(crate) catalog: DatabaseCatalog,
}

impl StoredRecord for CatalogRecord {
    const NAME: &'static str = "backup.catalog";
}

impl CatalogRecord {
    /// Returns the catalog for the target of `settings`, or `None` if nothing was archived there yet.
    pub(crate) fn of(
        state: &ReplicatedState,
        settings: &BackupSettings,
    ) -> Result<Option<DatabaseCatalog>, UnreadableRecord> {
        Ok(state.record::<Self>()?.filter(|record| record.target_id == settings.target_id).map(|record| record.catalog))
    }

    /// Like [`Self::of`], but returns `None` while the catalog ends with a database that a major upgrade or a roll-back
    /// has replaced. Its WAL positions mean nothing in the current one.
    pub(crate) fn of_current_database(
        state: &ReplicatedState,
        settings: &BackupSettings,
    ) -> Result<Option<DatabaseCatalog>, UnreadableRecord> {
        let upgrade_id = current_upgrade_id(state)?;
        Ok(Self::of(state, settings)?.filter(|catalog| catalog.upgrade_id == upgrade_id))
    }
}

/// Returns the id of the latest major upgrade or roll-back that the database has gone through, or 0. A recovery on the
/// node that was held back lowers it.
pub(super) fn current_upgrade_id(state: &ReplicatedState) -> Result<u64, UnreadableRecord> {
    Ok(latest_upgrade(state)?.map_or(0, |upgrade| upgrade.switch().id))
}

/// The result of decoding a named record.
type Decoded<T> = Result<Option<Arc<T>>, Box<Problem>>;

/// Decodes a named record only when it has changed, for readers that run in each round of the control loop.
pub(crate) struct RecordCache<T>(Mutex<(u64, Decoded<T>)>);

impl<T> Default for RecordCache<T> {
    fn default() -> Self {
        Self(Mutex::new((0, Ok(None))))
    }
}

impl<T: StoredRecord> RecordCache<T> {
    /// Returns the record in `state`, or the problem that it cannot be read.
    pub(crate) fn get(&self, state: &ReplicatedState) -> Decoded<T> {
        let (index, mut cached) = (state.record_index::<T>(), self.0.lock());
        if cached.0 != index {
            let decoded = state.record::<T>().map_err(|error| Box::new(unreadable_record_problem(error.name, &error)));
            *cached = (index, decoded.map(|it| it.map(Arc::new)));
        }
        cached.1.clone()
    }
}
