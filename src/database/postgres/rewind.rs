//! Rewinds a diverged node without a base backup: the diverged WAL is preserved for salvage, then `pg_rewind` runs.
//!
//! A journal makes each step repeatable after `kill -9`. A directory left by a killed `pg_rewind` is never started: the
//! journal blocks that until the rewind has finished or a base backup has replaced the directory.
//!
//! The target must have been shut down cleanly *as a standby*. Otherwise `pg_rewind` would recover it with a
//! single-user server, which refuses to run with `standby.signal`. So after a crash, the node starts with replication
//! revoked, replays all its WAL, and is stopped.
//!
//! Before version 16, `pg_rewind` determines the timeline from the last checkpoint alone. The first checkpoint after a
//! promotion takes minutes, and a primary that dies before it looks as if it had never been promoted. `pg_rewind` then
//! searches for the later WAL in segments of the previous timeline, the last of which the promotion has renamed to
//! `.partial`. So the new segments are given the names that it expects; they hold the same WAL.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hasup_base::sys::clock::boot_id;
use hasup_base::sys::exec::{ExecError, ExternalCommand, OperationLock};
use hasup_base::types::{BootId, Lsn, Timeline, WalPosition};
use serde::{Deserialize, Serialize};

use super::basebackup::strip_auto_conf;
use super::config::settings::{REWIND_ROLE, SourceServer, SslPaths};
use super::controldata::{ControlData, ControlState};
use super::layout::{
    PostgresLayout, exists, free_bytes, is_dir, list_dir, put_standby_signal, read_optional, remove_file, sync_dir,
};
use super::salvage::wal::list_wal_segments;
use super::wal::position::parse_segment_name;
use super::wal::timeline_history;
use super::{PgError, PostgresPrograms, file_error, node_local_files, versions};
use crate::salvage::preserved::read_json;

/// The parameters for rewinding this node's diverged database with `pg_rewind`.
#[derive(Debug, Clone)]
pub struct Rewind {
    /// The active node's PostgreSQL, which must have run a checkpoint since its promotion.
    pub source: SourceServer,
    /// This node's client certificate.
    pub ssl: SslPaths,
    /// The source's current timeline.
    pub source_timeline: Timeline,
    /// The LSN at which this node's WAL diverges from the source's.
    pub fork: Lsn,
    /// The end of this node's WAL.
    pub wal_end: WalPosition,
    /// The name of the directory under `salvage/`, such as a timestamp.
    pub label: String,
    /// The timeout for `pg_rewind`.
    pub timeout: Duration,
}

/// The steps of a rewind in its journal. The journal names the step that has *started*, which is repeated after a
/// crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RewindStep {
    /// The diverged WAL is being copied to `salvage/`. The data directory is unchanged.
    Quarantine,
    /// `pg_rewind` is running or was killed. The data directory must not be started.
    Rewinding,
    /// `pg_rewind` has succeeded. The node-local files are being restored.
    Fixing,
}

/// The persistent progress of a rewind, stored in `rewind.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindJournal {
    /// The step that has started.
    pub step: RewindStep,
    /// The salvage directory with the diverged WAL.
    pub salvage: PathBuf,
    /// The source's timeline. Each promotion has its own number, so this identifies the primary that the rewind started
    /// from.
    #[serde(default)]
    pub source_timeline: Timeline,
    /// The boot of the machine during which the step started. Unsynced writes of an earlier boot are lost.
    #[serde(default)]
    pub boot: BootId,
}

/// The description of diverged WAL that was preserved for salvage, stored as `salvage.json` in its directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvagedWal {
    /// The start of the diverged WAL.
    pub from: Lsn,
    /// The end of the diverged WAL.
    pub to: Lsn,
    /// The timeline on which the diverged WAL ends.
    pub timeline: Timeline,
    /// The names of the preserved WAL files.
    pub files: Vec<String>,
    /// The system identifier of the database cluster that the WAL belongs to.
    pub system_identifier: u64,
}

/// The message that `pg_rewind` prints after its comparison, just before it first changes the data directory.
const MESSAGE_BEFORE_FIRST_CHANGE: &str = "rewinding from last common checkpoint";

/// The node-local files that hasup 0.3.0 saved during a rewind. This release may have to finish a rewind that 0.3.0
/// started.
const LEGACY_NODE_LOCAL_FILES: [&str; 4] = ["postgresql.conf", "pg_hba.conf", "pg_ident.conf", "postgresql.auto.conf"];

fn journal_path(layout: &PostgresLayout) -> PathBuf {
    layout.config_dir().join("rewind.json")
}

/// Returns the journal of a rewind that has started but not finished. `pgdata` must not be started until it has.
pub fn pending_rewind(layout: &PostgresLayout) -> Option<RewindJournal> {
    let bytes = match fs::read(journal_path(layout)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return None,
        other => other.unwrap_or_default(),
    };
    // An unreadable journal still shows that a rewind had started, so assume the worst.
    let unknown = RewindJournal {
        step: RewindStep::Rewinding,
        salvage: layout.salvage_dir(),
        source_timeline: Timeline::default(),
        boot: BootId::default(),
    };
    Some(serde_json::from_slice(&bytes).unwrap_or(unknown))
}

/// Returns whether the journal proves that a rewind has begun to overwrite the data. An unreadable one proves nothing.
pub fn has_overwritten_data(layout: &PostgresLayout) -> bool {
    matches!(read_json::<RewindJournal>(&journal_path(layout)), Ok(Some(journal)) if journal.step != RewindStep::Quarantine)
}

/// Removes the rewind journal, after the rewind has finished or a base backup has replaced the data directory.
pub fn remove_rewind_journal(layout: &PostgresLayout) -> Result<(), PgError> {
    remove_file(&journal_path(layout))
}

impl Rewind {
    /// Runs the rewind, resuming an interrupted attempt, and leaves a directory that is ready to start as a standby.
    /// PostgreSQL must have been shut down cleanly as a standby. After any error except a refusal before the first
    /// change, take a base backup.
    pub async fn run(&self, programs: &PostgresPrograms, layout: &PostgresLayout) -> Result<SalvagedWal, PgError> {
        self.run_observed(programs, layout, |_| Ok(())).await
    }

    /// Runs the rewind like [`run`](Self::run), and calls `reached` right after each step is journaled. An error from
    /// `reached` aborts the run.
    pub async fn run_observed(
        &self,
        programs: &PostgresPrograms,
        layout: &PostgresLayout,
        mut reached: impl FnMut(RewindStep) -> Result<(), PgError>,
    ) -> Result<SalvagedWal, PgError> {
        let lock =
            OperationLock::acquire(&layout.config_dir().join("copy.lock"), "rewind", Duration::from_secs(10)).await?;
        let begun = pending_rewind(layout);
        let is_repeated = begun.as_ref().is_some_and(|journal| journal.step == RewindStep::Rewinding);
        let mut journal = begun.unwrap_or_else(|| RewindJournal {
            step: RewindStep::Quarantine,
            salvage: layout.salvage_dir().join(&self.label),
            source_timeline: self.source_timeline,
            boot: boot_id(),
        });
        if journal.step != RewindStep::Quarantine && journal.source_timeline != self.source_timeline {
            // Data that only the other primary wrote may be in files that a second rewind leaves unchanged.
            return Err(PgError::Refused(format!(
                "a rewind to another primary, on timeline {}, was interrupted. Continuing on timeline {} would mix \
                 their data, so the database is copied",
                journal.source_timeline, self.source_timeline
            )));
        }
        if journal.step == RewindStep::Quarantine {
            let data = ControlData::read(programs, layout).await?;
            if data.state != ControlState::ShutDownInRecovery && data.state != ControlState::ShutDown {
                return Err(PgError::UncleanShutdown);
            }
            if [data.timeline, self.wal_end.timeline].contains(&self.source_timeline) {
                // `pg_rewind` would report that no rewind is required, and leave the differences.
                return Err(PgError::SameTimeline { timeline: self.source_timeline, fork: self.fork });
            }
            self.write_journal_step(layout, &mut journal, RewindStep::Quarantine)?;
            reached(RewindStep::Quarantine)?;
            self.preserve_diverged_wal(layout, &journal.salvage, &data)?;
            self.write_journal_step(layout, &mut journal, RewindStep::Rewinding)?;
        }
        if is_repeated && journal.boot != boot_id() {
            return Err(PgError::Refused(
                "the machine crashed while the database was being rewound, so some data may be missing; copying the \
                 database"
                    .to_owned(),
            ));
        }
        if journal.step == RewindStep::Rewinding {
            reached(RewindStep::Rewinding)?;
            let data = ControlData::read(programs, layout).await?;
            if data.timeline == self.source_timeline {
                // It was killed after all writes: `pg_rewind` writes the control file last, and refuses to run again.
                sync_data_file_systems(layout)?;
            } else {
                self.rewind(programs, layout, &lock, &mut journal, is_repeated).await?;
            }
            self.write_journal_step(layout, &mut journal, RewindStep::Fixing)?;
        }
        reached(RewindStep::Fixing)?;
        remove_abandoned_segments(&layout.wal_dir(), self.source_timeline)?;
        finish_rewind(layout, &journal.salvage)?;
        remove_rewind_journal(layout)?;
        let path = journal.salvage.join("salvage.json");
        let bytes = fs::read(&path).map_err(file_error("read", &path))?;
        serde_json::from_slice(&bytes).map_err(|error| PgError::Malformed {
            path,
            what: "salvage metadata",
            detail: error.to_string(),
        })
    }

    fn write_journal_step(
        &self,
        layout: &PostgresLayout,
        journal: &mut RewindJournal,
        step: RewindStep,
    ) -> Result<(), PgError> {
        journal.step = step;
        journal.source_timeline = self.source_timeline;
        journal.boot = boot_id();
        layout.write(&journal_path(layout), &serde_json::to_vec(journal).unwrap_or_default())
    }

    /// Copies the WAL that the rewind will discard to the directory `salvage`. Hard links would not work, as
    /// `pg_rewind` writes into the files.
    fn preserve_diverged_wal(
        &self,
        layout: &PostgresLayout,
        salvage: &Path,
        data: &ControlData,
    ) -> Result<(), PgError> {
        let wal_dir = layout.wal_dir();
        let segment = data.wal_segment_bytes.max(1);
        // Include the segments that will be renamed, so that the rename can be repeated.
        let left = self.ancestor_timelines(layout)?.into_iter().find(|(left, _)| *left == data.timeline);
        let from = left.map_or(self.fork, |(_, left_at)| left_at.min(self.fork));
        let mut files = Vec::new();
        let mut bytes = 0;
        for entry in list_dir(&wal_dir)? {
            let Ok(name) = entry.file_name().into_string() else { continue };
            let holds_tail = parse_segment_name(&name, segment)
                .is_some_and(|(_, number)| (number + 1) * segment > from.0 && number * segment < self.wal_end.lsn.0);
            if holds_tail || name.ends_with(".history") {
                bytes += entry.metadata().map_or(0, |metadata| metadata.len());
                files.push(name);
            }
        }
        files.sort();
        layout.make_dir(salvage)?;
        let free = free_bytes(salvage)?;
        if free < bytes + (16 << 20) {
            return Err(PgError::NoSpace { path: salvage.to_owned(), free: free >> 20, needed: (bytes >> 20) + 16 });
        }
        for name in &files {
            copy_durably(layout, &wal_dir.join(name), &salvage.join(name))?;
        }
        let listed = SalvagedWal {
            from: self.fork,
            to: self.wal_end.lsn,
            timeline: self.wal_end.timeline,
            files,
            system_identifier: data.system_identifier,
        };
        layout.write(&salvage.join("salvage.json"), &serde_json::to_vec_pretty(&listed).unwrap_or_default())
    }

    /// Returns the ancestor timelines of this node's WAL, oldest first, each with its switch point.
    fn ancestor_timelines(&self, layout: &PostgresLayout) -> Result<Vec<(Timeline, Lsn)>, PgError> {
        let history = timeline_history::read_history(&layout.wal_dir(), self.wal_end.timeline)?;
        Ok(history.map(|history| history.ancestors).unwrap_or_default())
    }

    /// Renames the segments written after the switch from `timeline` to that timeline's names, which `pg_rewind`
    /// expects if it takes `timeline` for the latest. They have been preserved under their real names. Returns the old
    /// and new paths.
    fn rename_wal_segments(
        &self,
        layout: &PostgresLayout,
        timeline: Timeline,
    ) -> Result<Vec<(PathBuf, PathBuf)>, PgError> {
        let wal_dir = layout.wal_dir();
        let left = self.ancestor_timelines(layout)?;
        let Some(at) = left.iter().position(|(left, _)| *left == timeline) else { return Ok(Vec::new()) };
        let left_at = left[at].1;
        let later = list_wal_segments(&wal_dir)?.into_iter().filter(|file| {
            let is_later =
                left[at + 1..].iter().any(|(left, _)| *left == file.timeline) || file.timeline == self.wal_end.timeline;
            is_later && file.end_lsn() > left_at && file.start_lsn() < self.wal_end.lsn
        });
        // The segments are sorted by timeline, and the latest timeline's includes the contents of the earlier ones.
        let newest: BTreeMap<Lsn, _> = later.map(|file| (file.start_lsn(), file)).collect();
        let mut renamed = Vec::new();
        for file in newest.values() {
            let (from, to) = (wal_dir.join(&file.name), wal_dir.join(format!("{:08X}{}", timeline.0, &file.name[8..])));
            fs::rename(&from, &to).map_err(file_error("rename", &from))?;
            renamed.push((from, to));
        }
        sync_dir(&wal_dir)?;
        Ok(renamed)
    }

    /// Prepares the WAL for `pg_rewind` and runs it. If the source is unreachable before any change, the WAL is
    /// restored.
    async fn rewind(
        &self,
        programs: &PostgresPrograms,
        layout: &PostgresLayout,
        lock: &OperationLock,
        journal: &mut RewindJournal,
        is_repeated: bool,
    ) -> Result<(), PgError> {
        if is_repeated {
            restore_preserved_wal(layout, &journal.salvage)?;
        }
        node_local_files::stash_node_local_files(layout)?;
        layout.make_standby_signal_regular_file()?;
        let mut renamed = Vec::new();
        if !versions::REWIND_READS_RECOVERY_POINT.contains(programs.major) {
            let data = ControlData::read(programs, layout).await?;
            renamed = self.rename_wal_segments(layout, data.timeline)?;
        }
        let mut has_begun = is_repeated;
        let ended = self.run_pg_rewind(programs, layout, lock, &mut has_begun).await;
        if ended.as_ref().is_err_and(|error| !has_begun && is_connection_failure(error)) {
            // Nothing was changed, so a later attempt may rewind from another primary.
            for (from, to) in &renamed {
                fs::rename(to, from).map_err(file_error("rename", to))?;
            }
            restore_preserved_wal(layout, &journal.salvage)?;
            self.write_journal_step(layout, journal, RewindStep::Quarantine)?;
        }
        ended
    }

    /// Runs `pg_rewind`. Sets `has_begun` once it has progressed far enough to have changed the data directory.
    async fn run_pg_rewind(
        &self,
        programs: &PostgresPrograms,
        layout: &PostgresLayout,
        lock: &OperationLock,
        has_begun: &mut bool,
    ) -> Result<(), PgError> {
        let conninfo = self.source.conninfo(REWIND_ROLE, Some("postgres"), "hasup_rewind", &self.ssl);
        let args: Vec<OsString> = vec![
            "-D".into(),
            layout.pgdata.clone().into_os_string(),
            format!("--source-server={conninfo}").into(),
            // Only the guard starts PostgreSQL.
            "--no-ensure-shutdown".into(),
            // `pg_rewind` would sync file by file. With the thousand files of even the smallest database, that takes as
            // long as all the rest.
            "--no-sync".into(),
        ];
        let mut tool = ExternalCommand::new(programs.path("pg_rewind"), args, self.timeout);
        tool.run_as = layout.owner;
        let on_line = |line: &str| {
            *has_begun |= line.contains(MESSAGE_BEFORE_FIRST_CHANGE);
            tracing::info!(target: "hasup::pg_rewind", "{line}");
        };
        tool.run_with(Some(lock), on_line).await?;
        sync_data_file_systems(layout)
    }
}

/// Returns whether a PostgreSQL program failed because it could not connect to its source server or lost the
/// connection.
pub fn is_connection_failure(error: &PgError) -> bool {
    let PgError::Tool(ExecError::Failed { last_lines, .. }) = error else { return false };
    let words = [
        "connection to server",
        "server closed the connection",
        "no connection to the server",
        "could not receive data from server",
        "SSL connection has been closed",
        "SSL SYSCALL error",
        "SSL error",
        "terminating connection",
    ];
    words.iter().any(|words| last_lines.contains(words))
}

/// Syncs every file system that holds a part of the data directory.
fn sync_data_file_systems(layout: &PostgresLayout) -> Result<(), PgError> {
    let spaces = layout.pgdata.join("pg_tblspc");
    let mut folders = vec![layout.pgdata.clone(), layout.wal_dir()];
    for entry in fs::read_dir(&spaces).map_err(file_error("list", &spaces))? {
        folders.push(entry.map_err(file_error("list", &spaces))?.path());
    }
    for folder in folders {
        let opened = fs::File::open(&folder).map_err(file_error("make durable", &folder))?;
        rustix::fs::syncfs(&opened).map_err(|error| file_error("make durable", &folder)(error.into()))?;
    }
    Ok(())
}

/// Restores the WAL from the directory `salvage` to its state before the rewind, since a killed `pg_rewind` may have
/// overwritten it.
///
/// # Errors
/// Fails if the preserved WAL cannot be read. The original WAL is then unknown.
fn restore_preserved_wal(layout: &PostgresLayout, salvage: &Path) -> Result<(), PgError> {
    let list = salvage.join("salvage.json");
    let bytes = fs::read(&list).map_err(file_error("read", &list))?;
    let listed: SalvagedWal =
        serde_json::from_slice(&bytes).map_err(|error| file_error("read", &list)(error.into()))?;
    for name in listed.files {
        copy_durably(layout, &salvage.join(&name), &layout.wal_dir().join(&name))?;
    }
    Ok(())
}

fn copy_durably(layout: &PostgresLayout, from: &Path, to: &Path) -> Result<(), PgError> {
    fs::copy(from, to).map_err(file_error("copy", from))?;
    fs::File::open(to).and_then(|file| file.sync_all()).map_err(file_error("make durable", to))?;
    layout.set_owner(to)
}

/// Removes the segments of abandoned timelines above `source_timeline`, which a site has after a forced promotion of the
/// other (L38). `pg_rewind` keeps the one with the fork, and the node's WAL would seem to end on that timeline.
fn remove_abandoned_segments(wal_dir: &Path, source_timeline: Timeline) -> Result<(), PgError> {
    for file in list_wal_segments(wal_dir)?.into_iter().filter(|file| file.timeline > source_timeline) {
        // The history files are the source's now.
        if timeline_history::read_history(wal_dir, file.timeline)?.is_none_or(|history| history.is_placeholder) {
            remove_file(&wal_dir.join(&file.name))?;
        }
    }
    sync_dir(wal_dir)
}

/// Finishes a rewind: restores the node-local files, removes the source's signal and PID files, and creates
/// `standby.signal`.
fn finish_rewind(layout: &PostgresLayout, salvage: &Path) -> Result<(), PgError> {
    for name in LEGACY_NODE_LOCAL_FILES {
        let from = salvage.join("own").join(name);
        if let Some(content) = read_optional(&from)? {
            layout.write(&layout.pgdata.join(name), &content)?;
        }
    }
    node_local_files::restore_node_local_files(layout)?;
    for name in ["recovery.signal", "promote", "postmaster.pid", "postmaster.opts"] {
        remove_file(&layout.pgdata.join(name))?;
    }
    strip_auto_conf(layout, &layout.pgdata)?;
    put_standby_signal(layout, &layout.pgdata)
}

/// Returns the descriptions of all diverged WAL that is preserved for salvage, by directory name.
pub fn list_salvaged_wal(layout: &PostgresLayout) -> Result<BTreeMap<String, SalvagedWal>, PgError> {
    let folder = layout.salvage_dir();
    let mut found = BTreeMap::new();
    for entry in if exists(&folder)? { list_dir(&folder)? } else { Vec::new() } {
        let id = entry.file_name().to_string_lossy().into_owned();
        found.extend(read_salvaged_wal(layout, &id)?.map(|wal| (id, wal)));
    }
    Ok(found)
}

/// Returns the description of the diverged WAL in the salvage directory `id`, if it has any.
pub(crate) fn read_salvaged_wal(layout: &PostgresLayout, id: &str) -> Result<Option<SalvagedWal>, PgError> {
    let directory = layout.salvage_dir().join(id);
    if is_dir(&directory)? { read_json(&directory.join("salvage.json")) } else { Ok(None) }
}
