//! Reads WAL ahead of a standby's replay, to tell how a recovery to a time would end.

use std::collections::HashSet;
use std::io;
use std::path::Path;

use hasup_base::types::Lsn;
use serde::{Deserialize, Serialize};

use super::changes::main_data;
use super::end::{RECORD_HEADER_BYTES, WalSegmentReader, record_type};
use crate::offline_recovery::transaction_end_ms;
use crate::{PgError, Postgres, file_error};

/// How far the search looks beyond the time. `DROP DATABASE` waits for a checkpoint between its first record and the one
/// that deletes the files.
const LOOK_AHEAD_MS: u64 = 120_000;
/// Resource managers.
const DATABASE: u8 = 4;
const TABLESPACE: u8 = 5;
const HEAP: u8 = 10;
/// The tablespace and the database of the catalogs that all databases share.
const SHARED_CATALOGS: [u32; 2] = [1664, 0];

/// The end of a recovery to a time, as far as the WAL on the disk shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopPreview {
    /// Whether a transaction ends after the time. Recovery stops only there.
    pub is_reached: bool,
    /// Whether recovery would begin a `DROP DATABASE` or `DROP TABLESPACE`, but not commit it. Both delete files before
    /// their commit, and the former marks the database invalid even earlier.
    pub has_pending_drop: bool,
    /// The position up to which the WAL was read.
    pub read_to: Lsn,
}

/// Previews a recovery of the standby `postgres` that includes the commits up to `until_ms`.
///
/// # Errors
/// The control file or the WAL cannot be read.
pub async fn preview_stop(postgres: &Postgres, until_ms: u64) -> Result<StopPreview, PgError> {
    preview(postgres, None, until_ms).await
}

/// Continues the preview of a standby whose own WAL ends at `from`, in the WAL of its primary `postgres`.
///
/// # Errors
/// The control file or the WAL cannot be read, or the primary no longer has the WAL at `from`.
pub async fn continue_preview(postgres: &Postgres, from: Lsn, until_ms: u64) -> Result<StopPreview, PgError> {
    preview(postgres, Some(from), until_ms).await
}

async fn preview(postgres: &Postgres, from: Option<Lsn>, until_ms: u64) -> Result<StopPreview, PgError> {
    let control = postgres.control_data().await?;
    let (wal_dir, segment_bytes) = (postgres.layout().wal_dir(), control.wal_segment_bytes);
    let search = tokio::task::spawn_blocking(move || {
        let mut wal = WalSegmentReader::open_newest(&wal_dir, segment_bytes)?;
        // The records before `from` show which transactions have begun.
        let first = from.map_or(Ok(control.redo.0), |from| first_record_of_segment(&mut wal, from, segment_bytes));
        first
            .and_then(|first| find_start(&mut wal, &wal_dir, first, segment_bytes, until_ms))
            .and_then(|start| search_from(&mut wal, start, until_ms))
            .map_err(file_error("read the WAL in", &wal_dir))
    });
    search.await.map_err(|error| file_error("read the WAL of", &postgres.layout().pgdata)(error.into()))?
}

fn first_record_of_segment(wal: &mut WalSegmentReader<'_>, within: Lsn, segment_bytes: u64) -> io::Result<u64> {
    wal.first_record(within.0 / segment_bytes * segment_bytes)?.ok_or_else(|| missing_record(within))
}

fn missing_record(at: Lsn) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("no valid WAL record at {at}"))
}

/// Returns a record from `start` on that recovery passes shortly before it stops. A delay may span gigabytes.
fn find_start(
    wal: &mut WalSegmentReader<'_>,
    wal_dir: &Path,
    mut start: u64,
    segment_bytes: u64,
    until_ms: u64,
) -> io::Result<u64> {
    let mut step = (std::fs::read_dir(wal_dir)?.count() as u64).next_power_of_two();
    while step > 0 {
        let segment_start = (start / segment_bytes + step) * segment_bytes;
        if let Some(first) = wal.first_record(segment_start)? {
            let mut next = first;
            let mut end_ms = None;
            while end_ms.is_none() && next < segment_start + segment_bytes {
                let Some(record) = wal.next_record(next, None)? else { break };
                end_ms = transaction_end_ms(&record.bytes);
                next = record.next;
            }
            if end_ms.is_some_and(|end_ms| end_ms <= until_ms) {
                start = first;
            }
        }
        step /= 2;
    }
    Ok(start)
}

fn search_from(wal: &mut WalSegmentReader<'_>, mut next: u64, until_ms: u64) -> io::Result<StopPreview> {
    // A restartpoint may have removed the segment meanwhile, which must not pass for WAL without a drop.
    if wal.next_record(next, None)?.is_none() {
        return Err(missing_record(Lsn(next)));
    }

    let mut search = DropSearch { until_ms, ..DropSearch::default() };
    // `pg_database` is the only shared catalog that is changed in place. `VACUUM FULL` gives it another file.
    let mut pg_database_file = None;
    while let Some(record) = wal.next_record(next, None)? {
        let xid = u32::from_ne_bytes([record.bytes[4], record.bytes[5], record.bytes[6], record.bytes[7]]);
        let event = match (transaction_end_ms(&record.bytes), record_type(&record.bytes)) {
            (Some(at_ms), _) => Event::End { at_ms },
            (None, [0x70, HEAP]) if let Some(file) = shared_catalog_file(&record.bytes) => {
                pg_database_file = Some(file);
                Event::Mark
            }
            // A drop deletes its row before the checkpoint for which it waits.
            (None, [0x10, HEAP])
                if pg_database_file.is_some() && shared_catalog_file(&record.bytes) == pg_database_file =>
            {
                Event::Drop
            }
            _ if is_drop(&record.bytes) => Event::Drop,
            _ => Event::Other,
        };
        if let Some(has_pending_drop) = search.visit(xid, event) {
            return Ok(StopPreview { is_reached: true, has_pending_drop, read_to: Lsn(next) });
        }
        next = record.next;
    }
    let has_pending_drop = !search.uncommitted_drops.is_empty();
    Ok(StopPreview { is_reached: search.has_passed_stop, has_pending_drop, read_to: Lsn(next) })
}

fn is_drop(record: &[u8]) -> bool {
    match record_type(record) {
        [0x10, TABLESPACE] | [0x20, DATABASE] => true,
        // This is PostgreSQL 14's drop. From 15 on, it is a creation, whose data are two OIDs.
        [0x10, DATABASE] => main_data(record).is_some_and(|data| data.len() > 8),
        _ => false,
    }
}

/// Returns the file number of a heap record's first block, if that belongs to a shared catalog.
fn shared_catalog_file(record: &[u8]) -> Option<u32> {
    let prefix = SHARED_CATALOGS.map(u32::to_ne_bytes);
    // The offset depends on whether the block has an image, and on whether that is compressed.
    [4, 9, 11].into_iter().find_map(|offset| {
        let file = record.get(RECORD_HEADER_BYTES + offset..)?.strip_prefix(prefix.as_flattened())?;
        Some(u32::from_ne_bytes(*file.first_chunk()?))
    })
}

#[derive(Debug, Clone, Copy)]
enum Event {
    End {
        at_ms: u64,
    },
    /// A change of `pg_database` in place, with which a drop marks its database invalid. It may have no transaction ID.
    Mark,
    Drop,
    Other,
}

#[derive(Debug, Default)]
struct DropSearch {
    until_ms: u64,
    has_passed_stop: bool,
    /// The newest transaction that has written WAL before the stop. Older ones may have done so before the search began.
    newest_xid: Option<u32>,
    /// Whether the last mark precedes the stop, and no drop has followed it.
    is_marked: bool,
    uncommitted_drops: HashSet<u32>,
}

impl DropSearch {
    /// Takes the next record, and returns whether a drop is pending once that is known.
    fn visit(&mut self, xid: u32, event: Event) -> Option<bool> {
        let has_begun = self.newest_xid.is_some_and(|newest| newest.wrapping_sub(xid).cast_signed() >= 0);
        if xid != 0 && !has_begun && !self.has_passed_stop {
            self.newest_xid = Some(xid);
        }

        match event {
            Event::End { at_ms } if self.has_passed_stop || at_ms > self.until_ms => {
                self.has_passed_stop = true;
                let is_pending = !self.uncommitted_drops.is_empty();
                return (is_pending || at_ms > self.until_ms + LOOK_AHEAD_MS).then_some(is_pending);
            }
            Event::End { .. } => drop(self.uncommitted_drops.remove(&xid)),
            Event::Drop if xid != 0 && self.has_passed_stop => return (has_begun || self.is_marked).then_some(true),
            Event::Drop if xid != 0 => {
                self.is_marked = false;
                self.uncommitted_drops.insert(xid);
            }
            Event::Mark => self.is_marked = !self.has_passed_stop,
            Event::Drop | Event::Other => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::Event::{Drop, End, Mark, Other};
    use super::*;

    #[test]
    fn drop_is_pending_only_between_its_first_record_and_its_commit() {
        let records = [
            (u32::MAX - 1, End { at_ms: 10 }),
            (u32::MAX, End { at_ms: 20 }),
            (3, Other),
            (4, End { at_ms: 30 }),
            (3, Drop),
            (3, End { at_ms: 40 }),
            (5, End { at_ms: 200_000 }),
        ];
        let is_pending = |until_ms| {
            let mut search = DropSearch { until_ms, ..DropSearch::default() };
            records.iter().find_map(|(xid, event)| search.visit(*xid, *event)).unwrap()
        };
        assert_eq!([10, 19, 20, 30, 39, 40].map(is_pending), [false, false, true, true, true, false]);
    }

    #[test]
    fn drop_is_pending_from_its_own_mark_on() {
        // The first mark is a vacuum's.
        let records = [
            (0, Mark),
            (3, End { at_ms: 10 }),
            (0, Mark),
            (4, End { at_ms: 20 }),
            (5, Drop),
            (5, End { at_ms: 30 }),
            (6, End { at_ms: 200_000 }),
        ];
        let is_pending = |until_ms| {
            let mut search = DropSearch { until_ms, ..DropSearch::default() };
            records.iter().find_map(|(xid, event)| search.visit(*xid, *event)).unwrap()
        };
        assert_eq!([9, 10, 20, 30].map(is_pending), [false, true, true, false]);
    }
}
