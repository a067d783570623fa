//! Archives the last WAL of a primary that has stopped for a major upgrade, after which no node has that WAL any more.
//!
//! The segment with the shutdown checkpoint is incomplete, and its tail may hold the contents of a recycled file. The
//! archive gets a copy with zeros there.

use std::io;
use std::path::Path;

use hasup_backup::catalog::{Shutdown, WalHistory};
use hasup_backup::engine::{Engine, EngineError};
use hasup_base::sys::fs::write_volatile;
use hasup_base::types::{Lsn, WalPosition};
use hasup_postgres::offline_recovery::{FinalSegment, read_final_segment};
use hasup_postgres::wal::position::segment_name;

use super::{ArchiveSession, CommitTimes, PushError, WalArchiver};
use crate::backup::catalog::{CatalogError, CatalogWriter};
use crate::backup::now_ms;
use crate::backup::target::OpenTarget;

/// A failure to archive the WAL up to a shutdown checkpoint.
#[derive(Debug, thiserror::Error)]
pub(in crate::backup) enum ShutdownError {
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("could not copy the last WAL segment")]
    File(#[from] io::Error),
    #[error("the archive does not follow the primary's timeline yet")]
    OtherTimeline,
    #[error("the WAL has no shutdown checkpoint at {0}")]
    NoCheckpoint(Lsn),
    #[error("the WAL segment {0} was removed before it could be archived")]
    MissingSegment(String),
    #[error("{0}")]
    Segment(String),
}

/// Archives the WAL from the catalog's end up to and including the shutdown `checkpoint`. Idempotent.
pub(in crate::backup) async fn archive_through(
    archiver: &WalArchiver,
    target: &OpenTarget,
    writer: &CatalogWriter,
    checkpoint: WalPosition,
) -> Result<(), ShutdownError> {
    let stopped_ms = now_ms();
    let mut locked = writer.lock().await;
    let catalog = locked.read_copies().await?.newest().cloned().ok_or(ShutdownError::OtherTimeline)?;
    let span = catalog.spans.last().filter(|span| span.history.timeline == checkpoint.timeline).cloned();
    let span = span.ok_or(ShutdownError::OtherTimeline)?;
    let size = catalog.segment_bytes;
    let engine = target.engine.in_stanza(catalog.stanza());
    locked.set(Some(catalog));
    drop(locked);

    let wal_dir = archiver.database.postgres.layout().wal_dir();
    let read_dir = wal_dir.clone();
    let read = move || read_final_segment(&read_dir, checkpoint.timeline, checkpoint.lsn, size);
    let found = tokio::task::spawn_blocking(read).await.map_err(io::Error::from)??;
    let FinalSegment { commit_times_ms, end } = found.ok_or(ShutdownError::NoCheckpoint(checkpoint.lsn))?;
    let segment_end = Lsn(end.0.next_multiple_of(size));
    if span.end >= segment_end {
        return Ok(());
    }

    // If the upgrade is aborted, the next primary must know that an incomplete segment may have been archived.
    let shutdown = Shutdown { checkpoint: checkpoint.lsn, segment_end, last_commit_ms: None };
    let announcement = writer.update(|catalog| {
        if let Some(span) = catalog.spans.last_mut() {
            span.shutdown = Some(shutdown);
        }
    });
    let session = ArchiveSession::new(archiver, target, writer);
    let complete_count = checkpoint.lsn.0.saturating_sub(span.end.0) / size;
    let complete = session.push_segments(&engine, &span.history, span.end, complete_count, size);
    let (announced, (mut segments, error)): (_, (Vec<CommitTimes>, _)) = tokio::join!(announcement, complete);
    announced?;
    match error {
        None => {}
        Some(PushError::Missing(name)) => return Err(ShutdownError::MissingSegment(name)),
        Some(PushError::Failed(message)) => return Err(ShutdownError::Segment(message)),
    }

    // The checkpoint's record may continue in a second segment, which then has no commit.
    let mut times = commit_times_ms;
    for number in checkpoint.lsn.0 / size..segment_end.0 / size {
        push_until(&engine, &wal_dir, &span.history, (Lsn(number * size), end), size).await?;
        segments.push(Some(std::mem::take(&mut times)));
    }

    let extension = writer.update(|catalog| {
        if let Some(span) = catalog.spans.last_mut() {
            span.add_final_segments(size, &segments, stopped_ms);
        }
    });
    extension.await?;
    Ok(())
}

/// Archives the segment of `size` bytes at `start`, with zeros from `end` on.
async fn push_until(
    engine: &Engine,
    wal_dir: &Path,
    history: &WalHistory,
    (start, end): (Lsn, Lsn),
    size: u64,
) -> Result<(), ShutdownError> {
    let name = segment_name(history.timeline, start, size);
    let original = wal_dir.join(&name);
    let parent = engine.dir().to_owned();
    let copy = move || {
        let mut contents = std::fs::read(original)?;
        let kept = usize::try_from(end.0 - start.0).unwrap_or(usize::MAX).min(contents.len());
        contents[kept..].fill(0);

        let directory = tempfile::tempdir_in(parent)?;
        let path = directory.path().join(name);
        write_volatile(&path, &contents)?;
        io::Result::Ok((directory, path))
    };
    let (_directory, path) = tokio::task::spawn_blocking(copy).await.map_err(io::Error::from)??;
    Ok(engine.archive(&path).await?)
}
