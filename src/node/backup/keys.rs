//! Backs up the store's keys, options and settings: with each backup run, and soon after they change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hasup_api::backup::StoredBackup;
use hasup_api::error::ApiError;
use hasup_api::problem::{Problem, ProblemCode};
use hasup_backup::keys::{self, KeysBackup, KeysError, KeysHeader};
use hasup_backup::storage::Storage;
use hasup_consul::snapshot::{SnapshotError, backup};
use hasup_consul::{Consul, client_agent_key};
use hasup_ha::options::list_options_for_backup;
use hasup_store::tables::{ReplicatedState, StoredRecord};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::records::BackupSettings;
use super::target::OpenTarget;
use super::{configuration, now_ms, probe, restored_cluster};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::problem_source::unreadable_record_problem;
use crate::cluster::receivers::Receivers;

/// The interval for looking for changes.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// After a backup, the next look waits this many times as long as it took, so that a large store that changes all the
/// time does not keep the node busy.
const PAUSE_FACTOR: u32 = 10;
/// The longest such pause.
const PAUSE_MAX: Duration = Duration::from_secs(300);
const DAY_MS: u64 = 86_400_000;

/// The record that exists while changes of the keys cannot be backed up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeysFailure {
    target_id: String,
    message: String,
}

impl StoredRecord for KeysFailure {
    const NAME: &'static str = "backup.keys_failure";
}

/// The indexes of the last changes to everything that a backup of the keys holds.
type ChangeIndexes = ([u64; 6], [u64; 7]);

fn change_indexes(state: &ReplicatedState) -> ChangeIndexes {
    let catalog = &state.catalog;
    let own = [
        state.table.index(),
        catalog.indexes.any,
        catalog.access.index(),
        state.options.index,
        state.postgres.index,
        state.record_index::<Receivers>(),
    ];
    (own, configuration::change_indexes(state))
}

/// A failure to back up or to read the keys.
#[derive(Debug, thiserror::Error)]
pub enum KeysBackupError {
    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Store(#[from] ApiError),
    /// The target is not this cluster's, or is not mounted.
    #[error("{0}")]
    Target(String),
    #[error(transparent)]
    AclMode(#[from] backup::UnknownAclMode),
}

/// Writes the active node's backups of the keys.
pub(crate) struct KeysBackupWriter {
    cluster: Arc<Cluster>,
    consul: Consul,
    /// The target and the state of this node's last backup. The lock is held during a backup, so that the order of the
    /// objects is that of their contents.
    last: Mutex<Option<(String, ChangeIndexes)>>,
}

impl KeysBackupWriter {
    pub(super) fn new(cluster: &Arc<Cluster>, consul: &Consul) -> Self {
        Self { cluster: Arc::clone(cluster), consul: consul.clone(), last: Mutex::default() }
    }

    /// Backs up the keys whenever they have changed, until the future is dropped.
    pub(super) async fn back_up_changes(&self, target: &OpenTarget) {
        let mut pause = CHANGE_POLL_INTERVAL;
        loop {
            sleep(pause).await;
            let (started_at, state) = (Instant::now(), self.cluster.store.state());
            let current = Some((target.settings.target_id.clone(), change_indexes(&state)));
            let has_failure = failure_warning(&state, &target.settings).is_some();
            if has_failure || *self.last.lock().await != current {
                // The failure is in the store, and the next round tries again.
                let _reported = self.back_up(target).await;
            }
            pause = (started_at.elapsed() * PAUSE_FACTOR).clamp(CHANGE_POLL_INTERVAL, PAUSE_MAX);
        }
    }

    /// Backs up the keys, expires old backups of them, and records whether that has failed.
    pub(super) async fn back_up(&self, target: &OpenTarget) -> Result<(), String> {
        let mut last = self.last.lock().await;
        let target_id = &target.settings.target_id;
        let result = self.upload(target).await.map_err(|error| format_error_chain(&error));
        *last = result.as_ref().ok().map(|indexes| (target_id.clone(), *indexes));
        let failure = result.clone().err().map(|message| KeysFailure { target_id: target_id.clone(), message });
        if self.cluster.store.state().record::<KeysFailure>().is_ok_and(|stored| stored != failure) {
            // The next backup repeats it.
            let _unwritten = self.cluster.update_record(|_| Ok(failure.clone()), None).await;
        }
        result.map(drop)
    }

    async fn upload(&self, target: &OpenTarget) -> Result<ChangeIndexes, KeysBackupError> {
        probe::check_marker(&self.cluster, target).await.map_err(KeysBackupError::Target)?;
        // A node without a quorum fails here, so a stale state never becomes the newest backup.
        let state = self.cluster.store.read().await.map_err(ApiError::from)?;
        let mut postgres = (*state.postgres.value).clone();
        postgres.settings.extend(restored_cluster::paused_archiving(&state).map_err(ApiError::from)?);
        let header = KeysHeader {
            taken_at_ms: now_ms(),
            cluster_id: self.cluster.local_node.cluster_id.clone(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            options: list_options_for_backup(&state.options, self.cluster.local_node.has_database),
            postgres,
            acl_mode: backup::acl_mode_name(self.consul.current_acl_mode()).to_owned(),
            nodes_use_password: state.trust.as_ref().is_some_and(|trust| trust.nodes_use_password),
            receivers: serde_json::to_value(Receivers::of(&state).map_err(ApiError::from)?).ok(),
            further: Some(configuration::read(&state, client_agent_key(&self.consul).is_some())),
        };
        let (indexes, datacenter) = (change_indexes(&state), self.consul.datacenter().to_owned());
        let snapshot = spawn_blocking(move || backup::export_tables(&state, &datacenter)).await;
        let snapshot = snapshot.map_err(std::io::Error::other).flatten().map_err(SnapshotError::from)?;
        let backup = KeysBackup { header, snapshot: snapshot.into() };
        keys::upload(&target.storage, &backup, target.settings.policy.retention_days).await?;
        Ok(indexes)
    }
}

/// Returns the commands that install the keys, the catalog and the ACLs of `backup` in a new cluster. This blocks.
pub fn restore_commands(backup: &KeysBackup) -> Result<backup::RestoreCommands, KeysBackupError> {
    Ok(backup::restore_commands(&backup.snapshot, backup::parse_acl_mode(&backup.header.acl_mode)?)?)
}

/// Downloads the newest backup of the keys, and reads it as a restore would. Returns its time in Unix milliseconds.
pub(crate) async fn verify_newest(storage: &Storage) -> Result<u64, KeysBackupError> {
    let newest = keys::list(storage).await?.pop().ok_or(KeysError::Missing)?;
    let backup = keys::download(storage, &newest).await?;
    let read = spawn_blocking(move || restore_commands(&backup).map(drop)).await;
    read.map_err(|error| SnapshotError::from(std::io::Error::other(error)))??;
    Ok(newest.taken_at_ms)
}

/// Lists the last backup of the keys of each day in UTC.
pub(super) async fn list_daily(storage: &Storage) -> Result<Vec<StoredBackup>, KeysError> {
    let by_day: BTreeMap<_, _> =
        keys::list(storage).await?.into_iter().map(|it| (it.taken_at_ms / DAY_MS, it)).collect();
    let listed = by_day.into_values().map(|object| StoredBackup {
        part: "keys".to_owned(),
        name: object.key(),
        kind: "full".to_owned(),
        finished_at: object.taken_at_ms / 1000,
        size_bytes: None,
        stored_bytes: Some(object.bytes),
        is_damaged: false,
    });
    Ok(listed.collect())
}

/// Returns a warning if the last attempt to back up the keys to the target of `settings` has failed.
pub(super) fn failure_warning(state: &ReplicatedState, settings: &BackupSettings) -> Option<Problem> {
    let failure = match state.record::<KeysFailure>() {
        Ok(failure) => failure.filter(|it| it.target_id == settings.target_id)?,
        Err(error) => return Some(unreadable_record_problem(error.name, &error)),
    };
    let message =
        format!("changes of keys and settings are not backed up: {}. The active node keeps trying", failure.message);
    Some(Problem::new(ProblemCode::BackupKeysFailed, message))
}

#[cfg(test)]
mod tests {
    use hasup_ha::options::apply_option_changes;
    use hasup_ha::record::ClusterOptions;
    use hasup_store::tables::Proposal;

    use super::*;

    /// The file is an object from a target of that release. It must never be rewritten.
    #[test]
    fn backup_of_release_0_14_0_is_restored() {
        let backup = KeysBackup::decode(include_bytes!("testdata/0.14.0.keys").to_vec().into()).unwrap();
        let (restore, mut state) = (restore_commands(&backup).unwrap(), ReplicatedState::new());
        assert!(restore.losses.is_empty());
        for (index, command) in (1u64..).zip(restore.commands) {
            state.apply(index, &Proposal::new(index.into(), 0, command));
        }
        assert_eq!(&*state.table.get(b"color").unwrap().value, b"green");
        let access = &state.catalog.access;
        assert_eq!(&*access.get("setting", "mode").unwrap().body, b"\"deny\"");
        let secret = "903ecab9-91a6-4b2c-9ec4-77b880ac5f90";
        assert!(access.all("token").any(|(_, token)| String::from_utf8_lossy(&token.body).contains(secret)));
        let options = apply_option_changes(&ClusterOptions::for_new_cluster(), &backup.header.options).unwrap();
        assert_eq!(options.check_ttl_multiplier.thousandths, 4000);
        assert_eq!(backup.header.postgres.settings["work_mem"], "9MB");
        assert_eq!(backup.header.postgres.access, ["hostssl app nobody 192.0.2.0/24 reject"]);
        assert!(keys::not_restored(&backup.header)[0].starts_with("the pool, the backup schedule"));
    }
}
