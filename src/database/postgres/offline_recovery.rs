//! Archive recovery of a restored backup, by a PostgreSQL that accepts no connections.
//!
//! A [temporary server](crate::temporary_server) does the work, so it has no effect outside the restored data
//! directory. A tablespace that is created in the replayed WAL is [redirected](crate::wal::tablespace_record), as its
//! original location may belong to a running database. PostgreSQL runs twice:
//!
//! 1. A postmaster replays the WAL, and exits without ending the recovery. Its restartpoints limit the WAL on disk, and
//!    it leaves the source's latest settings in the control file.
//! 2. A second run repeats the part since the last restartpoint with these settings, and stops in the required state.

mod clock_survey;
mod target_time;

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use hasup_base::types::{Lsn, Timeline, WalPosition};

pub use self::clock_survey::{ClockCheck, OtherHistory};
use self::target_time::Stop;
pub(crate) use self::target_time::transaction_end_ms;
pub use self::target_time::{FinalSegment, read_commit_times, read_final_segment};
use crate::layout::{PostgresLayout, is_symlink, put_standby_signal, remove_dir, remove_file, sync_dir};
use crate::node_local_files::list_entries;
use crate::temporary_server::{Durability, RunMode, TemporaryServer};
use crate::wal::position::{parse_segment_name, segment_name};
use crate::wal::tablespace_record::{CopyWal, failed_record};
use crate::wal::timeline_history::{self, history_file_name};
use crate::{ControlData, ControlState, PgError, PostgresPrograms, file_error};

/// The directory in the data directory with the edited WAL segments, which recovery takes instead of the archive's.
const EDITED_WAL_DIR: &str = "hasup_edited_wal";
const TARGET_SETTINGS: [&str; 5] =
    ["recovery_target", "recovery_target_lsn", "recovery_target_name", "recovery_target_time", "recovery_target_xid"];
/// The setting whose libraries are added to the backup's own.
pub const LIBRARIES_SETTING: &str = "shared_preload_libraries";
const STOPPED_AT_TARGET_MESSAGE: &str = "shutdown at recovery target";
const END_OF_WAL_MESSAGE: &str = "recovery ended before configured recovery target was reached";

/// The point at which a recovery has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveryEnd {
    /// The new timeline. For a standby, the one on which its WAL ends.
    pub timeline: Timeline,
    /// The end of the last replayed record, at which the new timeline begins.
    pub lsn: Lsn,
    /// The time of the last replayed commit or abort, in Unix milliseconds. `None` if the WAL had none.
    pub last_commit_ms: Option<u64>,
}

/// The work that a recovery is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryProgress {
    CheckingClock(ClockCheck),
    /// Replay has read this many WAL segments.
    Replaying(u64),
}

/// The catalog's knowledge of the archive, which guides the search for a target time.
#[derive(Debug, Clone)]
pub struct ArchiveFacts {
    /// An LSN from which the archive is known to have WAL.
    pub start: Option<Lsn>,
    /// An LSN that the archive is known to reach.
    pub end: Lsn,
    /// The start and the end of each run of segments whose commit times are known to be in order. All other WAL is read.
    pub ordered: Vec<(Lsn, Lsn)>,
    pub other_histories: Vec<OtherHistory>,
}

/// The progress of WAL replay, as parsed from the server log.
#[derive(Debug, Default)]
struct ReplayProgress {
    /// The name of the last fetched segment without its timeline, and the number of different segments.
    last_segment: String,
    segments: u64,
    last_commit_ms: Option<u64>,
}

impl ReplayProgress {
    fn read_line(&mut self, line: &str, on_progress: &mut impl FnMut(RecoveryProgress)) {
        let name = line.strip_prefix("LOG:  restored log file \"").and_then(|rest| rest.split('"').next());
        if let Some(segment) = name.and_then(|name| name.get(8..24)).filter(|it| *it > self.last_segment.as_str()) {
            (self.last_segment, self.segments) = (segment.to_owned(), self.segments + 1);
            on_progress(RecoveryProgress::Replaying(self.segments));
        }
        let time = line.strip_prefix("LOG:  last completed transaction was at log time ");
        if let Some(micros) = time.and_then(target_time::parse_time) {
            self.last_commit_ms = target_time::to_unix_ms(micros);
        }
    }
}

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
    /// `restore_command`, the recovery target and any other setting that replay needs, with unquoted values. A target
    /// time must be in UTC, and needs a number as `recovery_target_timeline`. See also [`LIBRARIES_SETTING`].
    pub settings: Vec<(&'static str, String)>,
    pub archive: ArchiveFacts,
}

impl OfflineRecovery {
    /// Replays WAL up to the recovery target, or else to the end of the archive, and ends recovery on a new timeline.
    /// The result is a cleanly stopped primary.
    ///
    /// Dropping the future stops PostgreSQL. After a failure, restore the files again.
    ///
    /// # Errors
    /// PostgreSQL fails, or the archive ends before the target.
    pub async fn replay_and_end_recovery(
        &self,
        on_progress: impl FnMut(RecoveryProgress),
    ) -> Result<RecoveryEnd, PgError> {
        self.replay_and_end_recovery_with(&mut self.durable_server()?, on_progress).await
    }

    /// Like [`replay_and_end_recovery`](Self::replay_and_end_recovery), with a prepared `server` for `pgdata`.
    ///
    /// # Errors
    /// PostgreSQL fails, or the archive ends before the target.
    pub async fn replay_and_end_recovery_with(
        &self,
        server: &mut TemporaryServer,
        mut on_progress: impl FnMut(RecoveryProgress),
    ) -> Result<RecoveryEnd, PgError> {
        let expected = self.prepare(server, &mut on_progress).await?;
        let mut progress = ReplayProgress::default();
        self.replay(server, RunMode::Replay, |line| progress.read_line(line, &mut on_progress)).await?;
        self.replay(server, RunMode::END_RECOVERY, |line| progress.read_line(line, &mut on_progress)).await?;
        let timeline = self.finish(server, ControlState::ShutDown).await?.timeline;
        let history = timeline_history::read_history(&server.layout.wal_dir(), timeline)?;
        let lsn = history.and_then(|history| Some(history.ancestors.last()?.1));
        let lsn = lsn.ok_or_else(|| PgError::Replay("recovery left no timeline history".to_owned()))?;
        check_stop(lsn, expected)?;
        let last_commit_ms = expected.and_then(|stop| stop.last_commit_ms).or(progress.last_commit_ms);
        Ok(RecoveryEnd { timeline, lsn, last_commit_ms })
    }

    /// Replays WAL up to the recovery target, and removes all later WAL. The result is a cleanly stopped standby that
    /// can be promoted, or can follow another one that was. Returns the end of its WAL.
    ///
    /// Dropping the future stops PostgreSQL. After a failure, restore the files again.
    ///
    /// # Errors
    /// PostgreSQL fails, there is no target, or the archive ends before it.
    pub async fn replay_to_standby(
        &self,
        mut on_progress: impl FnMut(RecoveryProgress),
    ) -> Result<RecoveryEnd, PgError> {
        if !self.has_target() {
            return Err(PgError::Refused("a standby can only be recovered to a recovery target".to_owned()));
        }
        let mut server = self.durable_server()?;
        let expected = self.prepare(&server, &mut on_progress).await?;
        let mut progress = ReplayProgress::default();
        self.replay(&mut server, RunMode::Replay, |line| progress.read_line(line, &mut on_progress)).await?;
        // A shutdown sets the minimum recovery point to the end of replay only if it has no restartpoint to make. The
        // second run starts at the last checkpoint before the target, and so has none.
        self.replay(&mut server, RunMode::Replay, |_| {}).await?;
        let control = self.finish(&server, ControlState::ShutDownInRecovery).await?;
        check_stop(control.min_recovery_end, expected)?;
        let layout = &server.layout;
        let history = timeline_history::newest_real_history(&timeline_history::read_all_histories(&layout.wal_dir())?);
        let lsn = control.min_recovery_end;
        let end = WalPosition { timeline: history.timeline_before(lsn), lsn };
        truncate_wal(&layout.wal_dir(), end, control.wal_segment_bytes)?;
        for name in ["recovery.signal", "backup_label.old"] {
            remove_file(&self.pgdata.join(name))?;
        }
        put_standby_signal(layout, &self.pgdata)?;
        let last_commit_ms = expected.and_then(|stop| stop.last_commit_ms).or(progress.last_commit_ms);
        Ok(RecoveryEnd { timeline: end.timeline, lsn, last_commit_ms })
    }

    fn setting(&self, name: &str) -> Option<&str> {
        self.settings.iter().rfind(|(it, _)| *it == name).map(|(_, value)| value.as_str()).filter(|it| !it.is_empty())
    }

    fn has_target(&self) -> bool {
        TARGET_SETTINGS.iter().any(|name| self.setting(name).is_some())
    }

    fn durable_server(&self) -> Result<TemporaryServer, PgError> {
        let layout = PostgresLayout { data_dir: self.scratch_dir.clone(), pgdata: self.pgdata.clone(), owner: None };
        let mut server = TemporaryServer::new(self.programs.clone(), layout, Durability::Kept);
        server.add_libraries(self.setting(LIBRARIES_SETTING).unwrap_or_default());
        server.prepare()?;
        Ok(server)
    }

    /// Prepares the data directory for archive recovery. Returns where a recovery to a time must end.
    async fn prepare(
        &self,
        server: &TemporaryServer,
        on_progress: &mut impl FnMut(RecoveryProgress),
    ) -> Result<Option<Stop>, PgError> {
        remove_file(&server.layout.standby_signal())?;
        server.layout.write(&self.pgdata.join("recovery.signal"), b"")?;
        let (edited, mut expected) = (self.edited_wal_dir(), None);
        remove_dir(&edited)?;
        if let Some(time) = self.setting("recovery_target_time") {
            let timeline = self.setting("recovery_target_timeline").and_then(|it| it.parse().ok()).map(Timeline);
            let refusal = || PgError::Refused(format!("a recovery to `{time}` needs a time in UTC and a timeline"));
            let target = timeline.zip(target_time::parse_time(time)).ok_or_else(refusal)?;
            let command = self.setting("restore_command").unwrap_or_default();
            let on_check = |check| on_progress(RecoveryProgress::CheckingClock(check));
            expected = target_time::mark_stop(server, command, target, &self.archive, &edited, on_check).await?;
        }
        self.allow_new_tablespaces(false)?;
        Ok(expected)
    }

    fn overrides(&self, mode: &RunMode) -> Vec<(&'static str, String)> {
        let mut settings: Vec<_> =
            self.settings.iter().filter(|(name, _)| *name != LIBRARIES_SETTING).cloned().collect();
        let command = self.setting("restore_command").unwrap_or_default();
        settings.extend([
            // The command runs in the data directory.
            (
                "restore_command",
                format!("test -f {EDITED_WAL_DIR}/%f && exec cp {EDITED_WAL_DIR}/%f \"%p\"; {command}"),
            ),
            ("recovery_target_action", if *mode == RunMode::Replay { "shutdown" } else { "promote" }.to_owned()),
            // The times in the log are parsed.
            ("timezone", "UTC".to_owned()),
        ]);
        if *mode == RunMode::Replay && !self.has_target() {
            // With a target that does not exist, the postmaster exits at the end of the WAL instead of being promoted.
            settings.push(("recovery_target_name", format!("hasup {}", uuid::Uuid::new_v4())));
        }
        settings
    }

    fn edited_wal_dir(&self) -> PathBuf {
        self.pgdata.join(EDITED_WAL_DIR)
    }

    fn allow_new_tablespaces(&self, is_allowed: bool) -> Result<(), PgError> {
        let (links, mode) = (self.pgdata.join("pg_tblspc"), if is_allowed { 0o700 } else { 0o500 });
        fs::set_permissions(&links, Permissions::from_mode(mode)).map_err(file_error("protect", &links))
    }

    /// Runs PostgreSQL up to the target or the end of the WAL, and redirects each new tablespace at which it stops.
    async fn replay(
        &self,
        server: &mut TemporaryServer,
        mode: RunMode,
        mut on_line: impl FnMut(&str),
    ) -> Result<(), PgError> {
        let overrides = self.overrides(&mode);
        loop {
            let has_succeeded = server.run(mode.clone(), &overrides, &mut on_line).await?;
            let log = server.recent_log();
            let is_done = match (mode == RunMode::Replay, self.has_target()) {
                (true, true) => has_succeeded && log.contains(STOPPED_AT_TARGET_MESSAGE),
                (true, false) => log.contains(END_OF_WAL_MESSAGE),
                (false, _) => has_succeeded,
            };
            if is_done {
                return Ok(());
            }
            // The caller must be able to delete the directory.
            self.allow_new_tablespaces(true)?;
            let lsn = failed_record(&log).ok_or_else(|| server.replay_error())?;
            self.redirect_tablespace(lsn, &ControlData::read(&self.programs, &server.layout).await?)?;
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

    /// Removes what only recovery needed, checks that PostgreSQL has stopped in `state`, and returns the control file.
    async fn finish(&self, server: &TemporaryServer, state: ControlState) -> Result<ControlData, PgError> {
        self.finish_tablespaces()?;
        // An adoption would take over the settings in it.
        remove_file(&self.pgdata.join("postmaster.opts"))?;
        let control = ControlData::read(&self.programs, &server.layout).await?;
        if control.state != state {
            let detail = "it did not shut down cleanly at the recovery target".to_owned();
            return Err(PgError::UnexpectedResult { what: "replay the archived WAL", detail });
        }
        Ok(control)
    }
}

/// Fails if a recovery to a time has met a later commit before the `expected` end.
fn check_stop(reached: Lsn, expected: Option<Stop>) -> Result<(), PgError> {
    match expected.map(|stop| stop.lsn) {
        Some(expected) if reached < expected => Err(PgError::Refused(format!(
            "that time is ambiguous, because a clock was wrong: the WAL passes it twice.\nAdd one of these positions to \
             the command:\n  --lsn {reached}  where a commit with a later time first follows\n  --lsn {expected}  where \
             the WAL passes the time again, after the clock was set back"
        ))),
        Some(_) | None => Ok(()),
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
