//! Archive recovery of a restored backup, by a PostgreSQL that accepts no connections.
//!
//! It uses none of the node's configuration, archives nothing and starts no subscription, so it has no effect outside
//! the restored data directory. A tablespace that is created in the replayed WAL is
//! [redirected](crate::wal::tablespace_record), as its original location may belong to a running database.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hasup_base::sys::exec::{ExecError, ExternalCommand, OperationLock};
use hasup_base::types::{Lsn, Timeline, WalPosition};

use crate::layout::{PostgresLayout, is_symlink, put_standby_signal, remove_dir, remove_file, sync_dir};
use crate::node_local_files::list_entries;
use crate::wal::position::{parse_segment_name, segment_name};
use crate::wal::tablespace_record::{CopyWal, failed_record};
use crate::wal::timeline_history::{self, history_file_name};
use crate::{ControlData, ControlState, PgError, PostgresPrograms, file_error};

/// Timeout for replaying all WAL since a backup.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Timeout for a recovery that a killed daemon left running to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of prepared transactions that replay can hold beyond the backup's own limit, which may have been raised
/// since.
const EXTRA_PREPARED_TRANSACTIONS: u64 = 1000;
/// The directory in the data directory with the WAL segments in which a tablespace was redirected.
const EDITED_WAL_DIR: &str = "hasup_edited_wal";
const PREPARED_SETTING: &str = "max_prepared_transactions";
/// The settings of the recovery. They are passed on the command line to override `postgresql.auto.conf`.
const SETTINGS: [(&str, &str); 22] = [
    ("listen_addresses", ""),
    // A postmaster needs one socket. This one is in the data directory, and every connection is refused.
    ("unix_socket_directories", "."),
    ("ssl", "off"),
    ("hot_standby", "off"),
    ("primary_conninfo", ""),
    ("archive_mode", "off"),
    ("archive_cleanup_command", ""),
    ("recovery_end_command", ""),
    ("recovery_min_apply_delay", "0"),
    ("max_logical_replication_workers", "0"),
    ("wal_level", "replica"),
    ("wal_log_hints", "on"),
    // Every segment in `pg_wal` must hold the WAL that its name stands for.
    ("wal_recycle", "off"),
    ("wal_keep_size", "0"),
    ("fsync", "on"),
    ("shared_buffers", "128MB"),
    ("huge_pages", "off"),
    ("external_pid_file", ""),
    ("logging_collector", "off"),
    ("log_destination", "stderr"),
    ("log_min_messages", "warning"),
    ("lc_messages", "C"),
];

/// The recovery of a backup whose files were restored to a directory.
#[derive(Debug, Clone)]
pub struct OfflineRecovery {
    pub programs: PostgresPrograms,
    /// The restored data directory, as an absolute path.
    pub pgdata: PathBuf,
    /// A private directory outside `pgdata` for configuration and lock files. It is created if necessary.
    pub scratch_dir: PathBuf,
    /// The directory for the tablespaces that the replayed WAL creates.
    pub tablespaces_dir: PathBuf,
    /// `restore_command`, the recovery target and any other setting that replay needs, with unquoted values.
    pub settings: Vec<(&'static str, String)>,
}

impl OfflineRecovery {
    /// Replays WAL up to the recovery target, or else to the end of the archive, and ends recovery on a new timeline.
    /// The result is a cleanly stopped primary. Returns the position of its shutdown checkpoint.
    ///
    /// Calls `on_segment` with the number of WAL segments read so far. Dropping the future stops PostgreSQL. After a
    /// failure, restore the files again.
    ///
    /// # Errors
    /// PostgreSQL fails, or the archive ends before the target.
    pub async fn replay_and_end_recovery(&self, mut on_segment: impl FnMut(u64)) -> Result<WalPosition, PgError> {
        let layout = self.prepare()?;
        let control = ControlData::read(&self.programs, &layout).await?;
        // The limits are written to the control file, and standbys must match them. So a second run takes back the room
        // that replay gets for prepared transactions.
        let with_prepared = |prepared: u64| {
            let limits = control.required.iter().map(|(name, value)| (*name, value.to_string()));
            let own = [("recovery_target_action", "promote".to_owned()), (PREPARED_SETTING, prepared.to_string())];
            // A single-user backend starts no background process, and exits at the end of its empty input.
            let settings = self.arguments(&layout, limits.chain(own));
            ["--single".to_owned()].into_iter().chain(settings).chain(["template1".to_owned()]).collect::<Vec<_>>()
        };
        let prepared = control.required.get(PREPARED_SETTING).copied().unwrap_or_default();
        self.replay(&with_prepared(prepared + EXTRA_PREPARED_TRANSACTIONS), None, &control, &mut on_segment).await?;
        let pending = list_entries(&self.pgdata.join("pg_twophase"))?.len() as u64;
        self.replay(&with_prepared(prepared.max(pending)), None, &control, &mut |_| {}).await?;
        self.finish_tablespaces()?;
        let control = self.read_control_data(&layout, ControlState::ShutDown).await?;
        Ok(WalPosition { timeline: control.timeline, lsn: control.checkpoint })
    }

    /// Replays WAL up to the recovery target, and removes all later WAL. The result is a cleanly stopped standby that
    /// can be promoted, or can follow another one that was. Returns the end of its WAL.
    ///
    /// Calls `on_segment` with the number of WAL segments read so far. Dropping the future stops PostgreSQL. After a
    /// failure, restore the files again.
    ///
    /// # Errors
    /// PostgreSQL fails, there is no target, or the archive ends before it.
    pub async fn replay_to_standby(&self, mut on_segment: impl FnMut(u64)) -> Result<WalPosition, PgError> {
        if !self.settings.iter().any(|(name, _)| *name == "recovery_target_time") {
            return Err(PgError::Refused("a standby can only be recovered to a given time".to_owned()));
        }
        let layout = self.prepare()?;
        let lock = OperationLock::acquire(&self.scratch_dir.join("recovery.lock"), "recovery", LOCK_TIMEOUT).await?;
        let control = ControlData::read(&self.programs, &layout).await?;
        let prepared = control.required.get(PREPARED_SETTING).copied().unwrap_or_default();
        let own = [
            ("recovery_target_action", "shutdown".to_owned()),
            (PREPARED_SETTING, (prepared + EXTRA_PREPARED_TRANSACTIONS).to_string()),
        ];
        let args = self.arguments(&layout, own.into_iter());
        self.replay(&args, Some(&lock), &control, &mut on_segment).await?;
        // A shutdown sets the minimum recovery point to the end of replay only if it has no restartpoint to make. The
        // second run starts at the last checkpoint before the target, and so has none.
        self.replay(&args, Some(&lock), &control, &mut |_| {}).await?;
        self.finish_tablespaces()?;
        let control = self.read_control_data(&layout, ControlState::ShutDownInRecovery).await?;
        let history = timeline_history::newest_real_history(&timeline_history::read_all_histories(&layout.wal_dir())?);
        let lsn = control.min_recovery_end;
        let end = WalPosition { timeline: history.timeline_before(lsn), lsn };
        truncate_wal(&layout.wal_dir(), end, control.wal_segment_bytes)?;
        for name in ["recovery.signal", "backup_label.old", "postmaster.opts"] {
            remove_file(&self.pgdata.join(name))?;
        }
        put_standby_signal(&layout, &self.pgdata)?;
        Ok(end)
    }

    /// Writes the configuration and signal files, and returns a layout with the scratch directory as `data_dir`.
    fn prepare(&self) -> Result<PostgresLayout, PgError> {
        let layout = PostgresLayout { data_dir: self.scratch_dir.clone(), pgdata: self.pgdata.clone(), owner: None };
        layout.make_dir(&layout.config_dir())?;
        layout.write_volatile(&layout.config_file(), b"")?;
        layout.write_volatile(&layout.ident_file(), b"")?;
        layout.write_volatile(&layout.hba_file(), b"local all all reject\n")?;
        for name in ["standby.signal", "promote", "postmaster.pid"] {
            remove_file(&self.pgdata.join(name))?;
        }
        layout.write(&self.pgdata.join("recovery.signal"), b"")?;
        remove_dir(&self.edited_wal_dir())?;
        self.allow_new_tablespaces(false)?;
        Ok(layout)
    }

    fn arguments(&self, layout: &PostgresLayout, own: impl Iterator<Item = (&'static str, String)>) -> Vec<String> {
        let mut settings: BTreeMap<&str, String> = SETTINGS.map(|(name, value)| (name, value.to_owned())).into();
        let paths = [
            ("config_file", layout.config_file()),
            ("data_directory", layout.pgdata.clone()),
            ("hba_file", layout.hba_file()),
            ("ident_file", layout.ident_file()),
        ];
        settings.extend(paths.map(|(name, path)| (name, path.display().to_string())));
        settings.extend(own.chain(self.settings.iter().cloned()));
        if let Some(command) = settings.get_mut("restore_command") {
            // The command runs in the data directory.
            *command = format!("test -f {EDITED_WAL_DIR}/%f && exec cp {EDITED_WAL_DIR}/%f \"%p\"; {command}");
        }
        let settings = settings.into_iter().flat_map(|(name, value)| ["-c".to_owned(), format!("{name}={value}")]);
        ["-D".to_owned(), layout.pgdata.display().to_string()].into_iter().chain(settings).collect()
    }

    fn edited_wal_dir(&self) -> PathBuf {
        self.pgdata.join(EDITED_WAL_DIR)
    }

    fn allow_new_tablespaces(&self, is_allowed: bool) -> Result<(), PgError> {
        let (links, mode) = (self.pgdata.join("pg_tblspc"), if is_allowed { 0o700 } else { 0o500 });
        fs::set_permissions(&links, Permissions::from_mode(mode)).map_err(file_error("protect", &links))
    }

    /// Runs PostgreSQL until it succeeds, and redirects each new tablespace at which it stops.
    async fn replay(
        &self,
        args: &[String],
        lock: Option<&OperationLock>,
        control: &ControlData,
        on_segment: &mut impl FnMut(u64),
    ) -> Result<(), PgError> {
        loop {
            let mut failure = String::new();
            let Err(error) = self.run(args, lock, on_segment, &mut failure).await else { return Ok(()) };
            // The caller must be able to delete the directory.
            self.allow_new_tablespaces(true)?;
            self.redirect_tablespace(failed_record(&failure).ok_or(error)?, control)?;
            self.allow_new_tablespaces(false)?;
        }
    }

    /// Makes the `CREATE TABLESPACE` record at `lsn` use a new directory below `tablespaces_dir`.
    fn redirect_tablespace(&self, lsn: Lsn, control: &ControlData) -> Result<(), PgError> {
        let (fetched, edited) = (self.pgdata.join("pg_wal"), self.edited_wal_dir());
        let (segment_bytes, page_bytes) = (control.wal_segment_bytes, control.wal_block_bytes);
        let wal = CopyWal { fetched: &fetched, edited: &edited, segment_bytes, page_bytes };
        let oid = wal.empty_location(lsn).map_err(file_error("redirect a new tablespace in", &fetched))?.to_string();
        // PostgreSQL takes an existing link for the directory of a tablespace without a location.
        let (location, link) = (self.tablespaces_dir.join(&oid), self.pgdata.join("pg_tblspc").join(&oid));
        for dir in [&self.tablespaces_dir, &location] {
            hasup_base::sys::fs::ensure_dir(dir, 0o700).map_err(file_error("create", dir))?;
        }
        // The backup has the tablespace already if it was created while the backup ran.
        if !is_symlink(&link)? {
            symlink(&location, &link).map_err(file_error("create", &link))?;
        }
        Ok(())
    }

    /// Removes the edited WAL, and the links of dropped tablespaces, which replay could not.
    fn finish_tablespaces(&self) -> Result<(), PgError> {
        self.allow_new_tablespaces(true)?;
        let links = self.pgdata.join("pg_tblspc");
        for (_, link) in list_entries(&links)? {
            if is_symlink(&link)? && list_entries(&link)?.is_empty() {
                remove_file(&link)?;
            }
        }
        remove_dir(&self.edited_wal_dir())?;
        sync_dir(&links)
    }

    /// Runs PostgreSQL once. `failure` gets its log from the first fatal error on.
    async fn run(
        &self,
        args: &[String],
        lock: Option<&OperationLock>,
        on_segment: &mut impl FnMut(u64),
        failure: &mut String,
    ) -> Result<(), PgError> {
        let (mut segments, mut errors) = (0, Vec::new());
        let on_line = |line: &str| {
            if !failure.is_empty() || line.contains("FATAL:") {
                failure.extend([line, "\n"]);
            }
            if line.contains("restored log file") && !line.contains(".history") {
                segments += 1;
                on_segment(segments);
            }
            // The first errors name the cause. Later lines only describe the shutdown.
            let cause = ["FATAL:", "PANIC:", "ERROR:"].iter().find_map(|level| line.split_once(level));
            errors.extend(cause.filter(|_| errors.len() < 2).map(|(_, message)| message.trim().to_owned()));
        };
        let command = ExternalCommand::new(self.programs.path("postgres"), args, REPLAY_TIMEOUT);
        match command.run_with(lock, on_line).await {
            Err(ExecError::Failed { .. }) if !errors.is_empty() => {
                Err(PgError::Refused(format!("PostgreSQL could not replay the archived WAL: {}", errors.join("; "))))
            }
            result => Ok(result.map(drop)?),
        }
    }

    async fn read_control_data(&self, layout: &PostgresLayout, state: ControlState) -> Result<ControlData, PgError> {
        let control = ControlData::read(&self.programs, layout).await?;
        if control.state != state {
            let detail = "it did not shut down cleanly at the recovery target".to_owned();
            return Err(PgError::UnexpectedResult { what: "replay the archived WAL", detail });
        }
        Ok(control)
    }
}

/// Durably removes all WAL after `end` from `wal_dir`, and the histories of later timelines.
fn truncate_wal(wal_dir: &Path, end: WalPosition, segment_bytes: u64) -> Result<(), PgError> {
    let (last, offset) = (end.lsn.0 / segment_bytes, end.lsn.0 % segment_bytes);
    let mut copies: BTreeMap<Timeline, PathBuf> = BTreeMap::new();
    for (name, path) in list_entries(wal_dir)? {
        match parse_segment_name(&name, segment_bytes) {
            Some((timeline, number)) if number == last && offset > 0 => drop(copies.insert(timeline, path)),
            Some((_, number)) if number >= last => remove_file(&path)?,
            Some(_) | None => {}
        }
    }
    if offset > 0 {
        // Recovery has read the copy of the latest timeline, which begins with the WAL of its ancestors.
        let path = wal_dir.join(segment_name(end.timeline, end.lsn, segment_bytes));
        let read = copies.pop_last().map_or_else(|| path.clone(), |(_, read)| read);
        copies.values().try_for_each(|other| remove_file(other))?;
        fs::rename(&read, &path).map_err(file_error("rename", &read))?;
        let zeroed = OpenOptions::new().write(true).open(&path).and_then(|file| {
            file.set_len(offset)?;
            file.set_len(segment_bytes)?;
            file.sync_all()
        });
        zeroed.map_err(file_error("truncate", &path))?;
    }
    for timeline in timeline_history::read_all_histories(wal_dir)?.into_keys().filter(|it| *it > end.timeline) {
        remove_file(&wal_dir.join(history_file_name(timeline)))?;
    }
    sync_dir(wal_dir)
}

#[cfg(test)]
mod tests {
    use hasup_base::types::Lsn;

    use super::*;

    const SEGMENT: u64 = 1 << 20;

    fn position(timeline: u32, lsn: u64) -> WalPosition {
        WalPosition { timeline: Timeline(timeline), lsn: Lsn(lsn) }
    }

    /// Truncates WAL in which timeline 3 leaves timeline 2 within segment 5, and returns the remaining files with their
    /// number of bytes that are not zero.
    fn truncated(end: WalPosition) -> BTreeMap<String, usize> {
        let directory = tempfile::tempdir().unwrap();
        for (timeline, number) in [(2, 4), (3, 5), (3, 6)] {
            let name = segment_name(Timeline(timeline), Lsn(number * SEGMENT), SEGMENT);
            fs::write(directory.path().join(name), vec![1; 1 << 20]).unwrap();
        }
        fs::write(directory.path().join("00000003.history"), "2 0/500800 x").unwrap();
        truncate_wal(directory.path(), end, SEGMENT).unwrap();
        let used = |path: &Path| fs::read(path).unwrap().iter().filter(|byte| **byte != 0).count();
        list_entries(directory.path()).unwrap().into_iter().map(|(name, path)| (name, used(&path))).collect()
    }

    #[test]
    fn no_wal_remains_after_the_recovery_target() {
        let whole = ("000000020000000000000004".to_owned(), 1 << 20);
        assert_eq!(truncated(position(2, 5 * SEGMENT)), [whole.clone()].into());
        let before_switch = [whole.clone(), ("000000020000000000000005".to_owned(), 0x100)];
        assert_eq!(truncated(position(2, 5 * SEGMENT + 0x100)), before_switch.into());
        let after_switch = [whole, ("000000030000000000000005".to_owned(), 0x900), ("00000003.history".to_owned(), 12)];
        assert_eq!(truncated(position(3, 5 * SEGMENT + 0x900)), after_switch.into());
    }
}
