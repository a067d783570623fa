//! Takes a base backup from another node, either the active node or a standby.
//!
//! The backup is written to a staging directory that carries hasup's marker. It replaces `pgdata` only when it is
//! complete and synced. A journal records the progress, so an interrupted backup is resumed and a complete one is
//! installed. The old directory is removed last, so either the old or the new data is complete at all times, unless the
//! disk has no space for both.
//!
//! ```text
//! resume.rs        resumes an interrupted backup: compares files, fetches the differences
//! restored.rs      installs a copy from the backups instead
//! file_list.rs     the source's files that belong in a backup
//! wal_copy.rs      the WAL that makes the copied files consistent
//! staged_files.rs  the files received so far, and which of them are verified
//! install.rs       replaces the old data with the complete backup
//! disk_space.rs    frees space if the disk cannot hold both
//! source.rs        the connection to the source
//! ```

pub mod disk_space;
mod file_list;
mod install;
pub mod restored;
mod resume;
mod source;
mod staged_files;
mod wal_copy;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use hasup_base::sys::exec::{ExecError, ExternalCommand, OperationLock};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tokio_postgres::error::SqlState;

use self::disk_space::WAL_RESERVE_BYTES;
use self::resume::BackupResumer;
use self::staged_files::VerifiedFiles;
use super::config::settings::{self, REPLICATION_ROLE, SourceServer, SslPaths};
use super::layout::{
    PgStagingDir, PostgresLayout, disk_usage_bytes, exists, free_bytes, put_standby_signal, read_optional, remove_file,
};
use super::rewind::is_connection_failure;
use super::{PgError, PostgresPrograms, file_error};

/// The parameters of a base backup from another node.
#[derive(Debug, Clone)]
pub struct BaseBackup {
    /// The server to copy from.
    pub source: SourceServer,
    /// This node's client certificate, which authenticates it to the source.
    pub ssl: SslPaths,
    /// The `application_name` at the source. Must never be that of a synchronous standby (L19).
    pub application: String,
    /// The maximum transfer rate, in KiB per second.
    pub max_rate_kib: Option<u32>,
    /// The timeout for the whole backup.
    pub timeout: Duration,
    /// The inactivity timeout. Set only if there is another source to copy from.
    pub inactivity_timeout: Option<Duration>,
}

/// The progress of a base backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BaseBackupProgress {
    /// The amount copied so far, in KiB.
    pub done_kib: u64,
    /// The total amount to copy, in KiB.
    pub total_kib: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BackupJournalStep {
    /// Files are being copied.
    Copying,
    /// The backup is complete and durable.
    Copied,
    /// The old data has been moved out of a data directory that stays in place.
    Emptied,
    /// These directories of the backup are being turned into symlinks to these targets again. The old data there is
    /// gone.
    Linking(Vec<(String, PathBuf)>),
}

fn journal_path(layout: &PostgresLayout) -> PathBuf {
    layout.config_dir().join("basebackup.json")
}

/// Reads the journal. A damaged one counts as absent: the backup then starts again, which discards only its own files.
fn read_journal(layout: &PostgresLayout) -> Result<Option<BackupJournalStep>, PgError> {
    Ok(read_optional(&journal_path(layout))?.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
}

fn write_journal(layout: &PostgresLayout, step: &BackupJournalStep) -> Result<(), PgError> {
    let text = serde_json::to_vec(step).unwrap_or_default();
    layout.write(&journal_path(layout), &text)
}

/// Number of consecutive attempts to resume a base backup that may fail with a non-transient error before it starts
/// from scratch.
const MAX_RESUME_ATTEMPTS: usize = 3;

/// Returns `host:port` of a backup source.
fn source_address(source: &SourceServer) -> String {
    format!("{}:{}", source.host, source.port)
}

/// Parses a line of `pg_basebackup --progress`, such as `23168/23168 kB (100%), 1/1 tablespace`.
fn parse_progress(line: &str) -> Option<BaseBackupProgress> {
    let (done, rest) = line.trim_start().split_once('/')?;
    let (total, _) = rest.split_once(" kB")?;
    Some(BaseBackupProgress { done_kib: done.trim().parse().ok()?, total_kib: total.trim().parse().ok()? })
}

async fn lock_copy(layout: &PostgresLayout) -> Result<OperationLock, PgError> {
    Ok(OperationLock::acquire(&layout.config_dir().join("copy.lock"), "copy", Duration::from_secs(10)).await?)
}

/// Turns the complete copy in the staging directory into a durable standby of this node.
fn finish_copy(layout: &PostgresLayout) -> Result<(), PgError> {
    let beside = layout.new_data_staging_dir().data();
    // The source's signal files and settings do not apply to this node.
    for name in ["recovery.signal", "promote", "postmaster.opts"] {
        remove_file(&beside.join(name))?;
    }
    strip_auto_conf(layout, &beside)?;
    put_standby_signal(layout, &beside)?;
    let folder = fs::File::open(&beside).map_err(file_error("open", &beside))?;
    // One sync of the file system instead of one for each of thousands of files.
    rustix::fs::syncfs(&folder).map_err(|error| file_error("make durable", &beside)(error.into()))
}

impl BaseBackup {
    /// Takes the base backup and installs it, ready to start as a standby. PostgreSQL must be stopped, and the caller
    /// must have persisted `rebuilding` (L19). Can be repeated after a crash at any point.
    pub async fn run(
        &self,
        programs: &PostgresPrograms,
        layout: &PostgresLayout,
        mut on_progress: impl FnMut(BaseBackupProgress),
    ) -> Result<(), PgError> {
        layout.prepare()?;
        let lock = Arc::new(lock_copy(layout).await?);
        if matches!(read_journal(layout)?, None | Some(BackupJournalStep::Copying)) {
            self.copy(programs, layout, &lock, &mut on_progress).await?;
            write_journal(layout, &BackupJournalStep::Copied)?;
        }
        install::install_backup(layout, PgStagingDir::remove)
    }

    async fn copy(
        &self,
        programs: &PostgresPrograms,
        layout: &PostgresLayout,
        lock: &Arc<OperationLock>,
        on_progress: &mut impl FnMut(BaseBackupProgress),
    ) -> Result<(), PgError> {
        layout.check_staging_dirs()?;
        let holder = layout.new_data_staging_dir();
        if read_journal(layout)? != Some(BackupJournalStep::Copying) {
            holder.remove()?;
            write_journal(layout, &BackupJournalStep::Copying)?;
        }
        let beside = holder.data();
        let parent = holder.path().parent().unwrap_or(&layout.data_dir).to_owned();
        let (free, held) = (free_bytes(&parent)?, disk_usage_bytes(&beside));
        if free + held < WAL_RESERVE_BYTES {
            return Err(PgError::NoSpace { path: parent, free: free >> 20, needed: (WAL_RESERVE_BYTES - held) >> 20 });
        }
        // For a node's first backup, the member that admitted it has already compared the sizes.
        if has_old_data(layout) {
            disk_space::free_disk_space(self, layout).await?;
        }
        let held = disk_usage_bytes(&beside);
        let is_whole = held > 0 && {
            let completed = self.resume(programs, layout, lock, held, on_progress).await;
            if completed.as_ref().is_err_and(is_out_of_space) && has_old_data(layout) {
                // The backup is larger than the data that it replaces, so free more space for the next attempt.
                disk_space::free_disk_space(self, layout).await?;
            }
            completed?
        };
        if !is_whole {
            let mut copied = self.run_pg_basebackup(programs, layout, lock, true, on_progress).await;
            if copied.as_ref().is_err_and(is_out_of_slots) {
                // The WAL is streamed during the backup, so `wal_keep_size` is enough.
                tracing::warn!("the source has no free replication slot; copying without one");
                copied = self.run_pg_basebackup(programs, layout, lock, false, on_progress).await;
            }
            match copied {
                // `pg_basebackup` reads every file in the data directory, including those of other owners.
                Err(error) if is_permission_denied(&error) => {
                    tracing::warn!(%error, "pg_basebackup cannot read all of the source's data directory; copying file by file");
                    if !self.resume(programs, layout, lock, 0, on_progress).await? {
                        return Err(error);
                    }
                }
                copied => copied?,
            }
            let completion = BackupResumer { backup: self, major: programs.major, layout, lock };
            completion.fetch_symlinked_config_files().await?;
        }
        finish_copy(layout)
    }

    /// Runs `pg_basebackup` into an empty staging directory. Files already received are kept if it is interrupted.
    async fn run_pg_basebackup(
        &self,
        programs: &PostgresPrograms,
        layout: &PostgresLayout,
        lock: &OperationLock,
        uses_slot: bool,
        on_progress: &mut impl FnMut(BaseBackupProgress),
    ) -> Result<(), PgError> {
        let holder = layout.new_data_staging_dir();
        holder.remove()?;
        holder.create(layout)?;
        // Create it now, while there is still space.
        layout.old_data_staging_dir().create(layout)?;
        let beside = holder.data();
        layout.make_dir(&beside)?;
        VerifiedFiles::open(&holder, &source_address(&self.source))?;
        let conninfo = self.source.conninfo(REPLICATION_ROLE, None, &self.application, &self.ssl);
        let mut args: Vec<OsString> = vec!["-D".into(), beside.clone().into_os_string(), "-d".into(), conninfo.into()];
        let fixed = ["-X", "stream", "--checkpoint=fast", "--progress", "--no-password", "--no-sync", "--no-clean"];
        args.extend(fixed.map(OsString::from));
        args.extend((!uses_slot).then(|| "--no-slot".into()));
        if let Some(rate) = self.max_rate_kib {
            // The range that `pg_basebackup` accepts.
            args.push(format!("--max-rate={}k", rate.clamp(32, 1 << 20)).into());
        }
        let mut tool = ExternalCommand::new(programs.path("pg_basebackup"), args, self.timeout);
        tool.run_as = layout.owner;
        tool.progress_timeout = self.inactivity_timeout;
        let mut is_damaged = false;
        let report = |line: &str| {
            is_damaged |= line.contains("checksum verification failed");
            if let Some(progress) = parse_progress(line) {
                on_progress(progress);
            }
        };
        let copied = tool.run_with(Some(lock), report).await;
        if is_damaged && copied.is_err() {
            // The source's own files are corrupt. If the backup were resumed, it would pass as a good one.
            holder.remove()?;
        }
        copied?;
        Ok(())
    }

    /// Resumes an interrupted base backup of which `held` bytes exist. Returns true if it is now complete, and false if
    /// it must start from scratch.
    ///
    /// # Errors
    /// Fails if it was interrupted again, or if a retry or another source may succeed.
    async fn resume(
        &self,
        programs: &PostgresPrograms,
        layout: &PostgresLayout,
        lock: &Arc<OperationLock>,
        held: u64,
        on_progress: &mut impl FnMut(BaseBackupProgress),
    ) -> Result<bool, PgError> {
        tracing::info!(
            held_kib = held >> 10,
            "continuing an interrupted copy: comparing the files that exist, and copying the rest"
        );
        let completion = BackupResumer { backup: self, major: programs.major, layout, lock };
        let ended = timeout(self.timeout, completion.run(on_progress)).await;
        let error = match ended.unwrap_or(Err(PgError::Timeout { what: "send its files", limit: self.timeout })) {
            Ok(()) => return Ok(true),
            Err(error) => error,
        };
        if is_interruption(&error) || is_out_of_space(&error) || matches!(error, PgError::Timeout { .. }) {
            return Err(error);
        }
        let failures = layout.new_data_staging_dir().path().join("failures");
        let count = fs::read(&failures).map_or(0, |marks| marks.len()) + 1;
        if count < MAX_RESUME_ATTEMPTS && !is_permanent_failure(&error) {
            layout.write(&failures, &vec![b'.'; count])?;
            return Err(error);
        }
        tracing::warn!(
            error = %error,
            cause = std::error::Error::source(&error).map(ToString::to_string),
            "could not complete the interrupted copy; copying the whole database again"
        );
        Ok(false)
    }
}

/// Returns whether `pg_basebackup` failed because it could not create its temporary replication slot.
fn is_out_of_slots(error: &PgError) -> bool {
    matches!(error, PgError::Tool(ExecError::Failed { last_lines, .. }) if last_lines.contains("max_replication_slots"))
}

/// Returns whether `pg_basebackup` failed because a page of the source has a wrong checksum.
pub fn is_checksum_failure(error: &PgError) -> bool {
    matches!(error, PgError::Tool(ExecError::Failed { last_lines, .. }) if last_lines.contains("checksum"))
}

/// Returns whether a base backup failed because the source or the connection to it was lost, as opposed to a timeout.
/// It can then probably be resumed at once.
pub fn is_interruption(error: &PgError) -> bool {
    if let Some(state) = error.sql_state() {
        // The SQLSTATE classes for connection errors, insufficient resources, and operator intervention or a crash.
        return ["08", "53", "57"].iter().any(|class| state.code().starts_with(class));
    }
    match error {
        PgError::Connect { source, .. } | PgError::Query { source, .. } => {
            let cause = std::error::Error::source(source).and_then(|cause| cause.downcast_ref::<io::Error>());
            // A rejected certificate is reported as `InvalidData`.
            source.is_closed() || cause.is_some_and(|cause| cause.kind() != io::ErrorKind::InvalidData)
        }
        other => is_connection_failure(other),
    }
}

fn is_out_of_space(error: &PgError) -> bool {
    let PgError::File { source, .. } = error else { return matches!(error, PgError::NoSpace { .. }) };
    matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn is_permission_denied(error: &PgError) -> bool {
    matches!(error, PgError::Tool(ExecError::Failed { last_lines, .. }) if last_lines.contains("Permission denied"))
}

/// Returns whether resuming a base backup would fail with `error` every time: roles created by an earlier release lack
/// privileges until the next promotion, or the source has files that only `pg_basebackup` can copy.
fn is_permanent_failure(error: &PgError) -> bool {
    let lacks = [Some(&SqlState::INSUFFICIENT_PRIVILEGE), Some(&SqlState::UNDEFINED_FUNCTION)];
    let is_begun = !matches!(error, PgError::Query { what: resume::BEGIN_BACKUP_ACTION, .. });
    matches!(error, PgError::Refused(_)) || (!is_begun && lacks.contains(&error.sql_state()))
}

/// Removes the settings that hasup manages from `postgresql.auto.conf` in `pgdata`, and returns their names.
pub(crate) fn strip_auto_conf(layout: &PostgresLayout, pgdata: &Path) -> Result<Vec<String>, PgError> {
    let path = pgdata.join("postgresql.auto.conf");
    let (mut found, mut kept) = (Vec::new(), Vec::new());
    // Values have the encoding of the database in which they were set, so their bytes are kept.
    for line in read_optional(&path)?.unwrap_or_default().split_inclusive(|byte| *byte == b'\n') {
        let (names, _) = settings::strip_managed_settings(&String::from_utf8_lossy(line));
        if names.is_empty() {
            kept.extend_from_slice(line);
        }
        found.extend(names);
    }
    if !found.is_empty() {
        layout.write(&path, &kept)?;
    }
    Ok(found)
}

/// Returns whether the data directory holds data that a base backup would replace.
fn has_old_data(layout: &PostgresLayout) -> bool {
    ["PG_VERSION", "base", "pg_wal"].iter().any(|name| layout.pgdata.join(name).symlink_metadata().is_ok())
}

/// Returns whether a base backup was started but not yet installed. If so, `pgdata` must not be started before
/// [`BaseBackup::run`] has finished.
pub fn is_pending(layout: &PostgresLayout) -> Result<bool, PgError> {
    exists(&journal_path(layout))
}

/// Discards a base backup that was started but not installed.
pub(crate) fn discard(layout: &PostgresLayout) -> Result<(), PgError> {
    layout.new_data_staging_dir().remove()?;
    remove_file(&journal_path(layout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_lines_are_parsed() {
        assert_eq!(
            parse_progress("  1024/23168 kB (4%), 0/1 tablespace (...new/base/1/2)"),
            Some(BaseBackupProgress { done_kib: 1024, total_kib: 23168 })
        );
        assert_eq!(parse_progress("waiting for checkpoint"), None);
    }
}
