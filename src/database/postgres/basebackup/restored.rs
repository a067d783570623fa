//! Installs a node's first database from the backups, in place of a base backup.
//!
//! The journal records nothing until the restored copy is complete. After an interruption, the next attempt therefore
//! discards it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::file_list::{SourceEntry, entries_to_back_up};
use super::resume::BackupResumer;
use super::source::{BackupSourceConnection, MAX_CHUNK_BYTES};
use super::{BackupJournalStep, BaseBackup, finish_copy, has_old_data, install, is_pending, lock_copy, write_journal};
use crate::layout::{PgStagingDir, PostgresLayout, remove_file};
use crate::{PgError, PostgresPrograms, file_error};

/// Returns whether the node has neither a database nor a part of a base backup.
///
/// # Errors
/// The journal cannot be read.
pub fn is_first_copy(layout: &PostgresLayout) -> Result<bool, PgError> {
    Ok(!has_old_data(layout) && !is_pending(layout)?)
}

/// Empties the staging directory, and returns a path in it for the restored database. The path is new each time, as
/// the restore of a killed daemon may still be writing. Blocks on the disk.
///
/// # Errors
/// The staging directories cannot be created.
pub fn prepare_staging_dir(layout: &PostgresLayout) -> Result<PathBuf, PgError> {
    layout.prepare()?;
    layout.check_staging_dirs()?;
    let holder = layout.new_data_staging_dir();
    holder.remove()?;
    holder.create(layout)?;
    layout.old_data_staging_dir().create(layout)?;
    Ok(holder.path().join(format!("restored-{}", uuid::Uuid::new_v4().simple())))
}

/// Returns whether WAL replay does not maintain `entry`, as it is a configuration file or belongs to the operator.
fn is_outside_wal(entry: &SourceEntry) -> bool {
    let (top, is_in_directory) =
        entry.path.split_once('/').map_or((&*entry.path, entry.is_dir), |(top, _)| (top, true));
    !(is_in_directory && (top.starts_with("pg_") || ["base", "global"].contains(&top)))
}

/// Installs the stopped standby `restored`, which is at the path from [`prepare_staging_dir`]. Only the files that
/// are not in the WAL come from the source of `backup`, so that they are as current as in a base backup.
///
/// # Errors
/// The source or the disk fails. Take a base backup then.
pub async fn install_copy(
    backup: &BaseBackup,
    programs: &PostgresPrograms,
    layout: &PostgresLayout,
    restored: &Path,
) -> Result<(), PgError> {
    let lock = Arc::new(lock_copy(layout).await?);
    let data = layout.new_data_staging_dir().data();
    fs::rename(restored, &data).map_err(file_error("move", restored))?;

    let mut files = BackupSourceConnection::connect(backup).await?;
    let fetcher = BackupResumer { backup, major: programs.major, layout, lock: &lock };
    for entry in entries_to_back_up(files.list().await?).into_iter().filter(is_outside_wal) {
        let path = data.join(&entry.path);
        layout.make_dir(if entry.is_dir { &path } else { path.parent().unwrap_or(&data) })?;
        // A larger file is no configuration, but for example an old log.
        if !entry.is_dir && entry.size < MAX_CHUNK_BYTES {
            remove_file(&path)?;
            fetcher.fetch_small_file(&mut files, &entry.path).await?;
        }
    }

    finish_copy(layout)?;
    write_journal(layout, &BackupJournalStep::Copied)?;
    install::install_backup(layout, PgStagingDir::remove)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_is_outside_the_wal_and_data_are_not() {
        let is_outside = |path: &str| {
            let is_dir = path.ends_with('/');
            is_outside_wal(&SourceEntry {
                is_dir,
                path: path.trim_end_matches('/').to_owned(),
                size: 1,
                modified_at: 0,
            })
        };
        assert!(["pg_hba.conf", "postgresql.auto.conf", "conf.d/", "conf.d/a.conf"].into_iter().all(is_outside));
        assert!(!["base/", "base/1/1259", "global/1262", "pg_xact/0000", "pg_wal/"].into_iter().any(is_outside));
    }
}
