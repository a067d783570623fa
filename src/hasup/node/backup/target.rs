//! Opens the cluster's backup target on this node: decrypts its credentials, and configures storage and engine.

use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hasup_backup::engine::{Engine, LocalPostgres};
use hasup_backup::storage::Storage;
use hasup_backup::target::{Credentials, Target};
use hasup_postgres::config::settings::SUPERUSER;
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use super::records::BackupSettings;
use crate::api::error::{ApiError, ErrorCode};
use crate::node::cluster::Cluster;
use crate::node::cluster::errors::{format_error_chain, refusal_error};
use crate::node::database::LocalDatabase;

/// The key-derivation context for encrypting the target's credentials. It must never change.
const ENCRYPTION_CONTEXT: &str = "hasup 2026 credentials of the backup target";

/// A backup target that is ready for use on this node.
pub(crate) struct OpenTarget {
    pub(crate) settings: BackupSettings,

    pub(crate) storage: Storage,
    /// The engine. It is configured only in a cluster with a database.
    pub(crate) engine: Engine,
}

/// Opens the target that the store names, once for each version of the settings.
pub(crate) struct TargetHandle {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    /// The target, with the index of the settings from which it was opened.
    opened: Mutex<Option<(u64, Arc<OpenTarget>)>>,
}

impl TargetHandle {
    pub(super) fn new(cluster: &Arc<Cluster>, database: &Arc<LocalDatabase>) -> Self {
        Self { cluster: Arc::clone(cluster), database: Arc::clone(database), opened: Mutex::default() }
    }

    /// Returns the cluster's target, also if backups to it are disabled, or `None` if it never had one. Does not
    /// contact the target.
    pub(crate) async fn current(&self) -> Result<Option<Arc<OpenTarget>>, ApiError> {
        let mut opened = self.opened.lock().await;
        let state = self.cluster.store.state();
        let index = state.record_index::<BackupSettings>();
        if let Some((_, target)) = opened.as_ref().filter(|(opened_at, _)| *opened_at == index) {
            return Ok(Some(Arc::clone(target)));
        }
        let Some(settings) = state.record()? else { return Ok(None) };
        let engine = Engine::of_node(&self.cluster.local_node.data_dir);
        let target = Arc::new(self.open(settings, engine.dir().to_owned()).await?);
        *opened = Some((index, Arc::clone(&target)));
        Ok(Some(target))
    }

    /// Like [`Self::current`], but fails if the cluster never had a target.
    pub(crate) async fn require(&self) -> Result<Arc<OpenTarget>, ApiError> {
        self.current().await?.ok_or_else(no_target_error)
    }

    /// Opens the target of `settings`, with its configuration files in `dir`.
    pub(super) async fn open(&self, settings: BackupSettings, dir: PathBuf) -> Result<OpenTarget, ApiError> {
        let target = Target { location: settings.location.clone(), credentials: self.decrypt(&settings)? };
        let postgres = &self.database.postgres;
        let source = self.cluster.local_node.has_database.then(|| LocalPostgres {
            data_dir: postgres.layout().pgdata.clone(),
            socket_dir: postgres.layout().socket_dir(),
            port: postgres.settings().port,
            superuser: SUPERUSER.to_owned(),
            retention_days: settings.policy.retention_days,
        });
        let open = move || {
            let engine = Engine::new(&dir).with_source(source.clone());
            hasup_base::sys::fs::ensure_dir(&dir, 0o700).map_err(|error| format!("{}: {error}", dir.display()))?;
            if source.is_some() {
                engine.configure(&target, source.as_ref()).map_err(|error| error.to_string())?;
            }
            let storage = Storage::open(&target, &dir).map_err(|error| format_error_chain(&error))?;
            Ok::<_, String>(OpenTarget { settings, storage, engine })
        };
        let opened = tokio::task::spawn_blocking(open).await.unwrap_or_else(|error| Err(error.to_string()));
        opened.map_err(refusal_error)
    }

    /// Returns PostgreSQL's major version, or `None` in a cluster without a database.
    pub(super) fn postgres_major(&self) -> Option<u32> {
        self.database.major_version().filter(|_| self.cluster.local_node.has_database)
    }

    /// Returns `credentials` in the form in which the store keeps them.
    pub(super) fn encrypt(&self, credentials: &Credentials) -> Result<String, ApiError> {
        let json = Zeroizing::new(serde_json::to_vec(credentials).map_err(internal_error)?);
        let encrypted = self.cluster.local_node.cluster_secret.encrypt(&json, ENCRYPTION_CONTEXT);
        Ok(STANDARD.encode(encrypted.map_err(internal_error)?))
    }

    fn decrypt(&self, settings: &BackupSettings) -> Result<Credentials, ApiError> {
        let encrypted = STANDARD.decode(&settings.encrypted_credentials).ok();
        let json =
            encrypted.and_then(|it| self.cluster.local_node.cluster_secret.decrypt(&it, ENCRYPTION_CONTEXT).ok());
        json.and_then(|json| serde_json::from_slice(&json).ok()).ok_or_else(|| {
            refusal_error(
                "the credentials of the backup target cannot be decrypted. Run `hasup backup enable TARGET` again",
            )
        })
    }
}

/// Returns the error for a request that needs a backup target in a cluster without one.
pub(crate) fn no_target_error() -> ApiError {
    refusal_error("This cluster has no backups. Nothing was done. Start them with `hasup backup enable TARGET`")
}

fn internal_error(error: impl std::error::Error) -> ApiError {
    ApiError::new(ErrorCode::Internal, format_error_chain(&error))
}
