//! Reads the catalog of a target, and rebuilds it from the engine's repository if it is lost or damaged.

use std::path::Path;
use std::time::Duration;

use hasup_backup::catalog::{
    CATALOG_KEY, ChecksumReport, DatabaseCatalog, ExpectedExpiry, Stanza, WalHistory, record_inspection,
};
use hasup_backup::engine::{Engine, EngineError, inspect};
use hasup_backup::inventory::{ArchiveListing, ArchivedSegment, Inventory, InventoryError, StanzaArchive};
use hasup_backup::storage::{Storage, StorageError};
use hasup_base::sys::exec::{ExecError, ExternalCommand};
use hasup_base::types::{Lsn, Timeline};
use hasup_postgres::PostgresPrograms;
use hasup_postgres::wal::position::segment_name;
use hasup_postgres::wal::timeline_history::TimelineHistory;

/// The number of segments that are searched for a commit. Only a bulk load fills that many without one.
const SEGMENTS_SEARCHED: usize = 16;
const WALDUMP_TIMEOUT: Duration = Duration::from_secs(300);
/// The errors with which `pg_waldump` ends in an intact segment: its last record continues in the next one, the rest is
/// unused, or no record begins in it.
const END_ERRORS: [&str; 3] = ["could not find file", "error in WAL record at", "could not find a valid record"];

/// Reads the catalog from the target. Returns `None` if it is absent or damaged.
pub async fn download(storage: &Storage) -> Result<Option<DatabaseCatalog>, StorageError> {
    Ok(storage.get(CATALOG_KEY).await?.and_then(|json| serde_json::from_slice(&json).ok()))
}

/// Reads the history of `timeline` from `archive`. Returns `None` if its file is absent or damaged.
pub async fn fetch_history(
    engine: &Engine,
    archive: &StanzaArchive,
    timeline: Timeline,
) -> Result<Option<TimelineHistory>, EngineError> {
    // The engine cannot read such an archive.
    if !archive.has_info {
        return Ok(None);
    }
    let Some(path) = archive.histories.get(&timeline) else {
        return Ok((timeline == Timeline(1)).then(TimelineHistory::first));
    };
    let text = match inspect::fetch(engine, path).await {
        Err(EngineError::Damaged { .. }) => return Ok(None),
        fetched => String::from_utf8_lossy(&fetched?).into_owned(),
    };
    // A truncated last line may still parse, with a wrong switch point.
    let history = TimelineHistory::parse(timeline, &text).ok().filter(|_| text.ends_with('\n'));
    Ok(history.filter(|history| !history.ancestors.is_empty()))
}

/// A failure to rebuild the catalog.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    #[error(transparent)]
    Inventory(#[from] InventoryError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("could not read the times of the archived commits")]
    Waldump(#[from] ExecError),
    #[error("could not write a temporary file")]
    File(#[from] std::io::Error),
}

/// Rebuilds the catalog from the backups and the WAL in the target, whose archive is `listing`. Returns `None` if no
/// WAL can be read there. Each time in the result is that of a commit in the archive.
pub async fn rebuild(
    storage: &Storage,
    engine: &Engine,
    listing: &ArchiveListing,
    programs: &PostgresPrograms,
) -> Result<Option<DatabaseCatalog>, RebuildError> {
    let Some(size) = find_segment_bytes(engine, listing).await? else { return Ok(None) };
    let inventory = Inventory::take(storage, engine, &listing.0.keys().copied().collect()).await?;
    let mut catalog = DatabaseCatalog::new(programs.major, size);
    catalog.backups.clone_from(&inventory.backups);
    for (stanza, archive) in &inventory.archive.0 {
        let Some(major) = archive.postgres_major else { continue };
        let programs = super::programs::find(programs, Some(major)).await.ok();
        let reader = CommitReader { engine, programs, size };
        let segments: Vec<_> = archive.segments(size).collect();
        for segments in segments.chunk_by(|one, other| one.0 == other.0) {
            let Some(history) = fetch_history(engine, archive, segments[0].0).await? else { continue };
            let history = WalHistory { timeline: history.timeline, ancestors: history.ancestors };
            reader.add_timeline(&mut catalog, *stanza, &history, segments).await?;
        }
    }

    let majors = inventory.archive.0.iter().filter_map(|(stanza, archive)| Some((*stanza, archive.postgres_major?)));
    catalog.former_majors = majors.collect();
    catalog.postgres_major = catalog.major_of(catalog.stanza());
    catalog.former_majors.retain(|(_, major)| *major != catalog.postgres_major);

    let expiry = ExpectedExpiry { cutoff_ms: 0, has_just_run: false };
    let known = catalog.clone();
    record_inspection(&mut catalog, &known, &inventory, &ChecksumReport::default(), expiry);
    Ok(Some(catalog))
}

/// Returns the size of the first segment that is not damaged.
async fn find_segment_bytes(engine: &Engine, listing: &ArchiveListing) -> Result<Option<u64>, EngineError> {
    let readable = listing.0.values().filter(|archive| archive.has_info);
    for (_, _, segment) in readable.flat_map(|archive| archive.segments(1)).take(SEGMENTS_SEARCHED) {
        match inspect::fetch_segment(engine, segment).await {
            Ok(contents) if contents.len().is_power_of_two() => return Ok(Some(contents.len() as u64)),
            Ok(_) | Err(EngineError::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

type Segment<'a> = (Timeline, Lsn, &'a ArchivedSegment);

/// Reads the times of commits from archived segments of `size` bytes.
struct CommitReader<'a> {
    engine: &'a Engine,
    /// The programs of the version that has written the segments, if they are installed.
    programs: Option<PostgresPrograms>,
    size: u64,
}

impl CommitReader<'_> {
    /// Extends `catalog` by the `segments` of the timeline of `history`, which is higher than those before it.
    async fn add_timeline(
        &self,
        catalog: &mut DatabaseCatalog,
        stanza: Stanza,
        history: &WalHistory,
        segments: &[Segment<'_>],
    ) -> Result<(), RebuildError> {
        let (Some(first), Some(last)) = (segments.first(), segments.last()) else { return Ok(()) };
        // Without the programs, the commit that the archiver adds after each backup is the last known one.
        let backups = catalog.backups.iter().filter(|it| it.stanza == stanza && it.timeline == history.timeline);
        let after_backup_ms = backups.map(|backup| backup.finished_at_ms + 1).max().filter(|_| self.programs.is_none());
        let last_commit_ms = self.find_commit(segments.iter().rev().collect()).await?.or(after_backup_ms);
        let previous = catalog.spans.last().filter(|span| span.stanza == stanza);
        let is_rollback = previous.is_some_and(|span| !span.is_part_of(history));
        let is_first = previous.is_none();
        // The first segment also has commits from before the timeline began.
        let in_effect_ms = match is_rollback {
            true => self.find_commit(segments.iter().skip(1).collect()).await?.or(last_commit_ms),
            false => None,
        };
        if is_first || !catalog.follow(history, in_effect_ms) {
            // The first backup on this span is a later limit than its start.
            let from_ms = catalog.spans.last().map_or(0, |span| span.until_ms);
            catalog.start_span_in(stanza, history, first.1, from_ms);
        }
        if let Some(span) = catalog.spans.last_mut() {
            span.end = Lsn(last.1.0 + self.size);
            span.until_ms = span.until_ms.max(last_commit_ms.unwrap_or_default().saturating_sub(1));
        }
        Ok(())
    }

    /// Returns the time of the last commit in the first of `segments` that has one, in Unix milliseconds.
    async fn find_commit(&self, segments: Vec<&Segment<'_>>) -> Result<Option<u64>, RebuildError> {
        let Some(programs) = &self.programs else { return Ok(None) };
        for (timeline, start, segment) in segments.into_iter().take(SEGMENTS_SEARCHED) {
            let contents = match inspect::fetch_segment(self.engine, segment).await {
                // The range then ends before the damage.
                Err(EngineError::Damaged { .. }) => continue,
                fetched => fetched?,
            };
            let directory = tempfile::tempdir_in(self.engine.dir())?;
            let path = directory.path().join(segment_name(*timeline, *start, self.size));
            hasup_base::sys::fs::write_volatile(&path, &contents)?;
            if let Some(at_ms) = Self::last_commit_in(programs, &path).await? {
                return Ok(Some(at_ms));
            }
        }
        Ok(None)
    }

    async fn last_commit_in(programs: &PostgresPrograms, segment: &Path) -> Result<Option<u64>, ExecError> {
        let waldump = programs.path("pg_waldump");
        let args = [Path::new("TZ=UTC"), Path::new("LC_ALL=C"), &waldump, Path::new("--rmgr=Transaction"), segment];
        let mut last = None;
        let command = ExternalCommand::new("/usr/bin/env", args, WALDUMP_TIMEOUT);
        match command.run_streaming(|line| last = parse_commit_time(line).or(last)).await {
            Err(ExecError::Failed { last_lines, .. }) if END_ERRORS.iter().any(|it| last_lines.contains(it)) => {
                Ok(last)
            }
            ended => ended.map(|()| last),
        }
    }
}

/// Returns the time of a line of `pg_waldump` such as `… desc: COMMIT 2026-03-01 14:05:00.123456 UTC; inval msgs: …`.
fn parse_commit_time(line: &str) -> Option<u64> {
    let (time, _) = line.split_once("desc: COMMIT ")?.1.split_once(" UTC")?;
    u64::try_from(format!("{time}Z").parse::<jiff::Timestamp>().ok()?.as_millisecond()).ok()
}
