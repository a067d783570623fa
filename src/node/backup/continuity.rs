//! Proves that the archive's end is part of the primary's own history, before anything is added to it.
//!
//! Timeline numbers are unique only as far as the cluster remembers them (L13). Machines that were put back to
//! snapshots use them again, so their WAL has the names of archived WAL with other contents.

use std::path::Path;

use hasup_backup::catalog::{DatabaseCatalog, WalHistory};
use hasup_backup::engine::{Engine, EngineError, inspect};
use hasup_backup::inventory::{self, ArchiveListing, ArchivedSegment, BackupDirectory, StanzaArchive};
use hasup_backup::storage::StorageError;
use hasup_base::sys::optional;
use hasup_base::types::{Lsn, Timeline};
use hasup_postgres::wal::archive::PrimaryWal;
use hasup_postgres::wal::position::segment_name;
use hasup_restore::catalog::fetch_history;

use super::catalog::CatalogCopies;
use super::target::OpenTarget;

/// The way in which the primary's WAL can be added to the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Continuity {
    /// The current stanza continues.
    Continues,
    /// The current stanza holds nothing, and must be created.
    Empty,
    /// The current stanza must stay as it is.
    Broken(Break),
}

/// The reason why a stanza cannot be continued.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Break {
    #[error("the repository has lost archive.info or backup.info")]
    LostInfo,
    #[error("the target has a later stanza than the catalog knows of")]
    LaterStanza,
    #[error("the archive has timeline {0}, which this database has not reached")]
    LaterTimeline(Timeline),
    #[error("the archive has a different or damaged history for timeline {0}")]
    OtherHistory(Timeline),
    #[error("the database was restored in place from a former stanza")]
    RestoredFromFormerStanza,
    #[error("a major upgrade or its roll-back has left the database on PostgreSQL {0}")]
    Upgraded(u32),
    #[error("the other site has written since this one last archived")]
    WrittenElsewhere,
    #[error("the database has continued the WAL segment that was archived for an upgrade, which was then aborted")]
    ContinuedAfterShutdown,
    #[error("the archive ends on a history that this cluster has no record of")]
    UnrecordedFork,
    #[error("the archive has a WAL segment {0} that this database did not write")]
    OtherSegment(String),
    #[error("the archive ends with the WAL segment {0}, which this node no longer has to compare it with")]
    UnknownSegment(String),
}

/// A failure to compare the archive with the primary.
#[derive(Debug, thiserror::Error)]
pub(super) enum ContinuityError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("could not read the WAL segment {0}")]
    Segment(String, #[source] std::io::Error),
}

/// The primary's WAL, which is compared with the archive.
pub(super) struct OwnWal<'a> {
    pub(super) history: &'a WalHistory,
    pub(super) end: &'a PrimaryWal,
    pub(super) directory: &'a Path,
}

/// Compares the current stanza of `catalog`, whose objects are in `listing`, with the primary's WAL.
pub(super) async fn check(
    target: &OpenTarget,
    catalog: &DatabaseCatalog,
    copies: &CatalogCopies,
    listing: &ArchiveListing,
    own: &OwnWal<'_>,
) -> Result<Continuity, ContinuityError> {
    let (stanza, absent) = (catalog.stanza(), StanzaArchive::default());
    let archive = listing.0.get(&stanza).unwrap_or(&absent);
    if listing.0.iter().any(|(other, archive)| *other > stanza && archive.highest_timeline().is_some()) {
        return Ok(Continuity::Broken(Break::LaterStanza));
    }
    match inventory::backup_directory(&target.storage, stanza).await? {
        BackupDirectory::HasInfo if archive.has_info => {}
        BackupDirectory::Empty if archive.highest_timeline().is_none() => return Ok(Continuity::Empty),
        BackupDirectory::HasInfo | BackupDirectory::LacksInfo | BackupDirectory::Empty => {
            return Ok(Continuity::Broken(Break::LostInfo));
        }
    }
    if let Some(later) = archive.highest_timeline().filter(|highest| *highest > own.history.timeline) {
        return Ok(Continuity::Broken(Break::LaterTimeline(later)));
    }
    if copies.target_lead() > 1 && catalog.spans.last().is_some_and(|span| !span.is_part_of(own.history)) {
        return Ok(Continuity::Broken(Break::UnrecordedFork));
    }
    if let Some(found) = compare_histories(&target.engine, archive, own.history).await? {
        return Ok(Continuity::Broken(found));
    }
    let stored = copies.stored.as_ref().filter(|stored| stored.stanza() == stanza);
    let recorded_end = stored.and_then(|stored| stored.next_segment(own.history));
    let found = compare_last_segment(&target.engine, archive, own, recorded_end).await?;
    Ok(found.map_or(Continuity::Continues, Continuity::Broken))
}

/// Compares the newest history file that both sides have. It also names all earlier timelines.
async fn compare_histories(
    engine: &Engine,
    archive: &StanzaArchive,
    own: &WalHistory,
) -> Result<Option<Break>, EngineError> {
    let timelines: Vec<Timeline> = own.ancestors.iter().map(|(timeline, _)| *timeline).chain([own.timeline]).collect();
    for (index, timeline) in timelines.into_iter().enumerate().rev() {
        if !archive.histories.contains_key(&timeline) {
            continue;
        }
        match fetch_history(engine, archive, timeline).await? {
            // The majority reserved the number of a timeline with minority writes, which have won since.
            Some(found) if found.is_placeholder && timeline != own.timeline => {}
            Some(found) if found.ancestors == own.ancestors[..index] => return Ok(None),
            Some(_) | None => return Ok(Some(Break::OtherHistory(timeline))),
        }
    }
    Ok(None)
}

/// Compares the last archived segment that has the name of one of the primary's. The cluster has recorded that it
/// archived those before `recorded_end` itself, and may have removed them since.
async fn compare_last_segment(
    engine: &Engine,
    archive: &StanzaArchive,
    own: &OwnWal<'_>,
    recorded_end: Option<Lsn>,
) -> Result<Option<Break>, ContinuityError> {
    let size = own.end.segment_bytes;
    let is_own_name = |(timeline, start, _): &(Timeline, Lsn, &ArchivedSegment)| {
        own.history.timeline_before(Lsn(start.0 + size)) == *timeline
    };
    let Some((timeline, start, archived)) = archive.segments(size).filter(is_own_name).max_by_key(|it| it.1) else {
        return Ok(None);
    };
    let (name, end) = (segment_name(timeline, start, size), Lsn(start.0 + size));
    if end > own.end.flushed {
        return Ok(Some(Break::OtherSegment(name)));
    }
    let path = own.directory.join(&name);
    let read = move || {
        let contents = optional::read(&path)?.map(|contents| (inspect::sha1_hex(&contents), contents));
        // PostgreSQL renames a segment before it reuses it.
        Ok::<_, std::io::Error>(if optional::exists(&path)? { contents } else { None })
    };
    let local = tokio::task::spawn_blocking(read).await.unwrap_or_else(|error| Err(error.into()));
    Ok(match local.map_err(|error| ContinuityError::Segment(name.clone(), error))? {
        None => recorded_end.is_none_or(|recorded| recorded < end).then_some(Break::UnknownSegment(name)),
        Some((sha1, _)) if sha1 == archived.sha1 => None,
        Some((_, contents)) => match inspect::fetch_segment(engine, archived).await {
            Ok(fetched) if have_same_records(&fetched, &contents) => None,
            Ok(_) | Err(EngineError::Damaged { .. }) => Some(Break::OtherSegment(name)),
            Err(error) => return Err(error.into()),
        },
    })
}

/// Returns whether two complete segments differ at most in their unused tail. The primary fills that with zeros, but a
/// standby's copy may keep the contents of a recycled file there.
fn have_same_records(one: &[u8], other: &[u8]) -> bool {
    let common = one.iter().zip(other).take_while(|(one, other)| one == other).count();
    let is_unused = |segment: &[u8]| segment[common..].iter().all(|byte| *byte == 0);
    one.len() == other.len() && (is_unused(one) || is_unused(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_may_differ_only_after_the_last_record_of_one() {
        assert!(have_same_records(b"abc\0\0\0", b"abc\0xy") && have_same_records(b"abc\0xy", b"abc\0\0\0"));
        assert!(!have_same_records(b"abd\0\0\0", b"abc\0\0\0") && !have_same_records(b"abc\0", b"abc\0\0"));
    }
}
