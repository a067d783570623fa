//! Reads WAL records from disk and finds the end of the WAL, for a server that accepts no connections. After a crash
//! during a transaction with many savepoints, a standby accepts connections only once newer WAL arrives, which never
//! happens if it has the newest WAL.
//!
//! The WAL is a chain of records from the last checkpoint on, split into pages. Each record points to its predecessor
//! and has a checksum. As in PostgreSQL's own recovery, the WAL ends before the first record in which either is wrong.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use hasup_base::sys::optional;
use hasup_base::types::{Lsn, Timeline, WalPosition};

use super::position::resolve_wal_position;
use super::timeline_history;
use crate::control::Postgres;
use crate::observe::ServerObservation;
use crate::{ControlData, PgError, file_error};

/// The WAL page size of a default PostgreSQL build.
pub(crate) const WAL_PAGE_BYTES: u64 = 8192;
/// The bytes that are read from a segment at once. It is the smallest size of a segment; the largest is 1 GB.
const CHUNK_BYTES: u64 = 1 << 20;
/// The size of the short WAL page header. The first page of a segment has the long header.
const SHORT_PAGE_HEADER_BYTES: u64 = 24;
const LONG_PAGE_HEADER_BYTES: u64 = 40;
/// The size of a WAL record header: length 4, transaction ID 4, previous record 8, info and resource manager 2, padding
/// 2, checksum 4.
pub(crate) const RECORD_HEADER_BYTES: usize = 24;
/// The maximum length of a WAL record that PostgreSQL writes.
const RECORD_BYTES_MAX: usize = 1020 << 20;
/// The WAL page flag for a page that starts with the rest of a record (`XLP_FIRST_IS_CONTRECORD`).
const FIRST_IS_CONTRECORD: u16 = 1;
/// The info and resource manager bytes of an `XLOG_SWITCH` record, after which the rest of the segment is empty.
const XLOG_SWITCH_RECORD: [u8; 2] = [0x40, 0];
/// The same bytes of an `XLOG_OVERWRITE_CONTRECORD` record. After a crash, PostgreSQL writes it at the start of the page
/// on which an unfinished record would have continued. It also flags that page, but the flag's value depends on the
/// version, and the end of the WAL must be found in versions that hasup does not know.
const XLOG_OVERWRITE_CONTRECORD_RECORD: [u8; 2] = [0xD0, 0];
const RECORD_INFO_MASK: u8 = 0xF0;

/// Reads the WAL records of one timeline history from `pg_wal`, one chunk at a time.
pub(crate) struct WalSegmentReader<'a> {
    wal_dir: &'a Path,
    /// The timelines of the history, newest first.
    timelines: Vec<Timeline>,
    segment_bytes: u64,
    /// The position and the contents of the last chunk that was read.
    open: Option<(u64, Vec<u8>)>,
    missing: Option<u64>,
}

/// An undecoded WAL record whose checksum is valid.
pub(crate) struct RawWalRecord {
    pub(crate) at: u64,
    pub(crate) bytes: Vec<u8>,
    /// The position from which the WAL continues.
    pub(crate) next: u64,
}

/// The result of reading a WAL record.
enum RecordRead {
    Complete {
        bytes: Vec<u8>,
        end: u64,
    },
    /// The record's continuation was never written, and the WAL continues at this position instead.
    Overwritten {
        at: u64,
    },
    Invalid,
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes.get(at + index).copied().unwrap_or_default())
}

/// Returns the info and resource manager bytes of the record header at the start of `bytes`.
pub(crate) fn record_type(bytes: &[u8]) -> [u8; 2] {
    let [info, manager] = bytes_at(bytes, 16);
    [info & RECORD_INFO_MASK, manager]
}

/// Reads up to `length` bytes at `offset` of the file at `path`. Returns `None` if the file does not exist.
fn read_chunk(path: &Path, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>> {
    let read = || {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(offset))?;
        let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or_default());
        file.take(length).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    optional::found(read()).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

impl<'a> WalSegmentReader<'a> {
    /// Opens the WAL of the newest timeline history in `wal_dir`.
    pub(crate) fn open_newest(wal_dir: &'a Path, segment_bytes: u64) -> Result<Self, PgError> {
        let newest = timeline_history::newest_real_history(&timeline_history::read_all_histories(wal_dir)?);
        let ancestors = newest.ancestors.iter().rev().map(|(timeline, _)| *timeline);
        let line = std::iter::once(newest.timeline).chain(ancestors).collect();
        Ok(Self::for_timelines(wal_dir, line, segment_bytes))
    }

    /// Opens the WAL in `wal_dir` along the timelines `line`, given newest first.
    pub(crate) fn for_timelines(wal_dir: &'a Path, line: Vec<Timeline>, segment_bytes: u64) -> Self {
        Self { wal_dir, timelines: line, segment_bytes, open: None, missing: None }
    }

    /// Returns the number of the last segment that a read has not found in the directory.
    pub(crate) fn missing_segment(&self) -> Option<u64> {
        self.missing
    }

    /// Returns the position of the first record that starts in or after the page at `page`, or `None` if a page is
    /// missing.
    pub(crate) fn first_record(&mut self, mut page: u64) -> io::Result<Option<u64>> {
        loop {
            let header = self.page_header_bytes(page);
            let Some(bytes) = self.page(page)? else { return Ok(None) };
            if u16::from_ne_bytes(bytes_at(bytes, 2)) & FIRST_IS_CONTRECORD == 0 {
                return Ok(Some(page));
            }
            let end = header + u64::from(u32::from_ne_bytes(bytes_at(bytes, 16))).next_multiple_of(8);
            if end <= WAL_PAGE_BYTES {
                return Ok(Some(page + end));
            }
            page += WAL_PAGE_BYTES;
        }
    }

    /// Returns the length that the record following the position `next` claims to have; zero if there is no such page.
    pub(crate) fn claimed_length(&mut self, next: u64) -> io::Result<u64> {
        Ok(match self.read(self.past_header(next), 4)? {
            RecordRead::Complete { bytes, .. } => u64::from(u32::from_ne_bytes(bytes_at(&bytes, 0))),
            RecordRead::Overwritten { .. } | RecordRead::Invalid => 0,
        })
    }

    /// Returns the record that follows the position `next`, if it is valid and points back to `previous`.
    pub(crate) fn next_record(&mut self, mut next: u64, previous: Option<u64>) -> io::Result<Option<RawWalRecord>> {
        loop {
            let at = self.past_header(next);
            match self.read_verified_record(at)? {
                RecordRead::Overwritten { at } => next = at,
                RecordRead::Invalid => return Ok(None),
                RecordRead::Complete { bytes, end } => {
                    let is_switch = record_type(&bytes) == XLOG_SWITCH_RECORD;
                    let next = end.next_multiple_of(if is_switch { self.segment_bytes } else { 8 });
                    let is_linked = previous.is_none_or(|previous| u64::from_ne_bytes(bytes_at(&bytes, 8)) == previous);
                    return Ok(is_linked.then_some(RawWalRecord { at, bytes, next }));
                }
            }
        }
    }

    fn past_header(&self, at: u64) -> u64 {
        if at.is_multiple_of(WAL_PAGE_BYTES) { at + self.page_header_bytes(at) } else { at }
    }

    fn page_header_bytes(&self, page: u64) -> u64 {
        if page.is_multiple_of(self.segment_bytes) { LONG_PAGE_HEADER_BYTES } else { SHORT_PAGE_HEADER_BYTES }
    }

    /// Returns the WAL page that starts at `at`, or `None` if it is missing or its header has another address.
    fn page(&mut self, at: u64) -> io::Result<Option<&[u8]>> {
        let segment = at / self.segment_bytes;
        let chunk_bytes = CHUNK_BYTES.min(self.segment_bytes);
        let chunk = at - at % chunk_bytes;
        if self.open.as_ref().is_none_or(|(open, _)| *open != chunk) {
            let per_id = 0x1_0000_0000 / self.segment_bytes;
            let name =
                |timeline: &Timeline| format!("{:08X}{:08X}{:08X}", timeline.0, segment / per_id, segment % per_id);
            let mut paths = self.timelines.iter().map(|timeline| self.wal_dir.join(name(timeline)));
            let offset = chunk % self.segment_bytes;
            let Some(bytes) = paths.find_map(|path| read_chunk(&path, offset, chunk_bytes).transpose()) else {
                self.missing = Some(segment);
                return Ok(None);
            };
            self.open = Some((chunk, bytes?));
        }
        let from = usize::try_from(at - chunk).unwrap_or(usize::MAX);
        let bytes = self.open.as_ref().map_or(&[][..], |(_, bytes)| bytes.as_slice());
        let page = bytes.get(from..).and_then(|rest| rest.get(..WAL_PAGE_BYTES as usize));
        Ok(page.filter(|page| u64::from_ne_bytes(bytes_at(page, 8)) == at))
    }

    /// Reads `length` bytes of WAL starting at `at`, skipping page headers.
    fn read(&mut self, mut at: u64, length: usize) -> io::Result<RecordRead> {
        let mut bytes = Vec::new();
        loop {
            let begin = at - at % WAL_PAGE_BYTES;
            let Some(page) = self.page(begin)? else { return Ok(RecordRead::Invalid) };
            let rest = &page[usize::try_from(at - begin).unwrap_or_default()..];
            let taken = rest.len().min(length - bytes.len());
            bytes.extend_from_slice(&rest[..taken]);
            at += taken as u64;
            if bytes.len() == length {
                return Ok(RecordRead::Complete { bytes, end: at });
            }

            let next = begin + WAL_PAGE_BYTES;
            let header = self.page_header_bytes(next);
            let Some(page) = self.page(next)? else { return Ok(RecordRead::Invalid) };
            let is_continued = u16::from_ne_bytes(bytes_at(page, 2)) & FIRST_IS_CONTRECORD != 0;
            let left = u32::from_ne_bytes(bytes_at(page, 16));
            if !is_continued && record_type(&page[header as usize..]) == XLOG_OVERWRITE_CONTRECORD_RECORD {
                return Ok(RecordRead::Overwritten { at: next });
            }
            if !is_continued || left as usize != length - bytes.len() {
                return Ok(RecordRead::Invalid);
            }
            at = next + header;
        }
    }

    /// Reads the record that starts at `at` and verifies its checksum.
    fn read_verified_record(&mut self, at: u64) -> io::Result<RecordRead> {
        // The length field never spans two pages.
        let RecordRead::Complete { bytes, .. } = self.read(at, 4)? else { return Ok(RecordRead::Invalid) };
        let length = u32::from_ne_bytes(bytes_at(&bytes, 0)) as usize;
        if !(RECORD_HEADER_BYTES..=RECORD_BYTES_MAX).contains(&length) {
            return Ok(RecordRead::Invalid);
        }
        let read = self.read(at, length)?;
        let RecordRead::Complete { bytes, .. } = &read else { return Ok(read) };
        let (header, data) = bytes.split_at(RECORD_HEADER_BYTES);
        let checksum = crc32c::crc32c_append(crc32c::crc32c(data), &header[..20]);
        Ok(if u32::from_ne_bytes(bytes_at(header, 20)) == checksum { read } else { RecordRead::Invalid })
    }

    /// Calls `visit` for each record that starts before `to`, from the first one on the page of `from`, until `visit`
    /// breaks. `from` may point into a record. A gap before `to` is an error.
    pub(crate) fn scan(
        &mut self,
        from: Lsn,
        to: Lsn,
        mut visit: impl FnMut(Lsn, &[u8]) -> ControlFlow<()>,
    ) -> io::Result<ControlFlow<()>> {
        let gap = |at: u64| io::Error::new(io::ErrorKind::InvalidData, format!("no valid WAL record at {}", Lsn(at)));
        let mut next = from.0 - from.0 % WAL_PAGE_BYTES;
        while next < to.0 {
            let mut at = next;
            if next.is_multiple_of(WAL_PAGE_BYTES) {
                at += self.page_header_bytes(next);
                let page = self.page(next)?.ok_or_else(|| gap(next))?;
                if u16::from_ne_bytes(bytes_at(page, 2)) & FIRST_IS_CONTRECORD != 0 {
                    // Skip the rest of a record that started before the range.
                    at += u64::from(u32::from_ne_bytes(bytes_at(page, 16))).next_multiple_of(8);
                }
                if at >= next + WAL_PAGE_BYTES {
                    next += WAL_PAGE_BYTES;
                    continue;
                }
            }
            if at >= to.0 {
                break;
            }
            next = match self.read_verified_record(at)? {
                RecordRead::Complete { bytes, .. } if visit(Lsn(at), &bytes).is_break() => {
                    return Ok(ControlFlow::Break(()));
                }
                RecordRead::Complete { bytes, end } if record_type(&bytes) == XLOG_SWITCH_RECORD => {
                    end.next_multiple_of(self.segment_bytes)
                }
                RecordRead::Complete { end, .. } => end.next_multiple_of(8),
                RecordRead::Overwritten { at } => at,
                RecordRead::Invalid => return Err(gap(at)),
            };
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Returns the end of the last valid record, scanning from the record at `redo`.
    pub(super) fn find_end(&mut self, redo: u64) -> io::Result<u64> {
        let (mut end, mut previous) = (redo, None);
        while let Some(record) = self.next_record(end, previous)? {
            (end, previous) = (record.next, Some(record.at));
        }
        Ok(end)
    }

    /// Returns the first invalid record between the record boundary `from` and the end `to` of the received WAL. A last
    /// record that has not arrived completely is not invalid.
    fn first_corrupt_record(&mut self, from: u64, to: u64) -> io::Result<Option<u64>> {
        let mut next = from;
        let mut previous = None;
        while self.past_header(next) < to {
            let Some(record) = self.next_record(next, previous)? else {
                let at = self.past_header(next);
                return Ok((!self.is_cut_off(at, to)?).then_some(at));
            };
            next = record.next;
            previous = Some(record.at);
        }
        Ok(None)
    }

    /// Returns whether the record at `at` continues beyond `to`, according to its length and to the pages in between.
    fn is_cut_off(&mut self, mut at: u64, to: u64) -> io::Result<bool> {
        if to < at + RECORD_HEADER_BYTES as u64 {
            return Ok(true);
        }

        let mut left = self.claimed_length(at)?;
        loop {
            let next_page = (at + 1).next_multiple_of(WAL_PAGE_BYTES);
            if left <= next_page.min(to) - at || left > RECORD_BYTES_MAX as u64 {
                return Ok(false);
            }

            left = left.saturating_sub(next_page - at);
            at = self.past_header(next_page);
            if to <= at {
                return Ok(true);
            }

            let continues = |page: &[u8]| {
                u16::from_ne_bytes(bytes_at(page, 2)) & FIRST_IS_CONTRECORD != 0
                    && u64::from(u32::from_ne_bytes(bytes_at(page, 16))) == left
            };
            if !self.page(next_page)?.is_some_and(continues) {
                return Ok(false);
            }
        }
    }
}

/// Returns the position of a corrupt record in the WAL that a standby has received but not replayed. A promotion would
/// end recovery there, and discard the commits that follow. Only meaningful while no WAL is being received.
///
/// # Errors
/// Fails if PostgreSQL does not respond within `limit`, or if the WAL cannot be read.
pub async fn find_corrupt_record(postgres: &Postgres, limit: Duration) -> Result<Option<Lsn>, PgError> {
    let mut corrupt = None;
    loop {
        let ServerObservation { facts, segment_bytes } = postgres.query_observation(limit).await?;
        let Some(replayed) = facts.replay_lsn.filter(|replayed| facts.in_recovery && *replayed < facts.lsn) else {
            return Ok(None);
        };
        // If replay has passed the record, PostgreSQL had read it before the damage or has recycled its segment since.
        if corrupt.is_some_and(|corrupt| replayed <= corrupt) {
            return Ok(corrupt);
        }

        let wal_dir = postgres.layout().wal_dir();
        let scan = tokio::task::spawn_blocking(move || {
            let mut reader = WalSegmentReader::open_newest(&wal_dir, segment_bytes)?;
            reader.first_corrupt_record(replayed.0, facts.lsn.0).map_err(file_error("read the WAL in", &wal_dir))
        });
        let found =
            scan.await.map_err(|error| file_error("read the WAL of", &postgres.layout().pgdata)(error.into()))?;
        corrupt = found?.map(Lsn);
        if corrupt.is_none() {
            return Ok(None);
        }
    }
}

/// Returns the end of the WAL in `wal_dir`, scanning from the checkpoint in the control file `data`. Returns `None` if
/// the control file shows that there must be more WAL.
pub(super) fn find_wal_end(wal_dir: &Path, data: &ControlData) -> Result<Option<WalPosition>, PgError> {
    if data.wal_block_bytes != WAL_PAGE_BYTES {
        return Ok(None);
    }
    let mut log = WalSegmentReader::open_newest(wal_dir, data.wal_segment_bytes)?;
    let end = Lsn(log.find_end(data.redo.0).map_err(file_error("read the WAL in", wal_dir))?);
    if end <= data.checkpoint || end < data.min_recovery_end {
        return Ok(None);
    }
    resolve_wal_position(wal_dir, end, data.wal_segment_bytes).map(Some)
}

/// Returns the end of valid WAL (L10) by scanning the segments on disk, or `None` if the WAL is incomplete. Only
/// meaningful while no WAL is being received.
///
/// # Errors
/// Fails if the control file or the WAL cannot be read.
pub async fn read_from_files(postgres: &Postgres) -> Result<Option<WalPosition>, PgError> {
    let data = postgres.control_data().await?;
    let wal_dir = postgres.layout().wal_dir();
    let read = tokio::task::spawn_blocking(move || find_wal_end(&wal_dir, &data)).await;
    read.unwrap_or_else(|error| Err(file_error("read the WAL of", &postgres.layout().pgdata)(error.into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT_BYTES: u64 = 1 << 20;

    fn record_with(length: usize, previous: u64, record_type: [u8; 2]) -> Vec<u8> {
        let mut record = vec![7; length];
        record[..4].copy_from_slice(&u32::try_from(length).unwrap().to_ne_bytes());
        record[8..16].copy_from_slice(&previous.to_ne_bytes());
        record[16..18].copy_from_slice(&record_type);
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&record[RECORD_HEADER_BYTES..]), &record[..20]);
        record[20..24].copy_from_slice(&checksum.to_ne_bytes());
        record
    }

    /// Returns a first segment with records of the given `lengths`, and the position at which each ends.
    fn segment_with(lengths: &[usize]) -> (Vec<u8>, Vec<u64>) {
        let page_header = |at: usize, left: usize| {
            let mut header = vec![0; if at == 0 { LONG_PAGE_HEADER_BYTES } else { SHORT_PAGE_HEADER_BYTES } as usize];
            header[2..4].copy_from_slice(&u16::from(left > 0).to_ne_bytes());
            header[8..16].copy_from_slice(&(at as u64).to_ne_bytes());
            header[16..20].copy_from_slice(&u32::try_from(left).unwrap().to_ne_bytes());
            header
        };

        let mut wal = page_header(0, 0);
        let mut previous = 0_u64;
        let mut ends = Vec::new();
        for length in lengths.iter().copied() {
            let record = record_with(length, previous, [7, 7]);
            previous = wal.len() as u64;
            for (index, byte) in record.into_iter().enumerate() {
                if (wal.len() as u64).is_multiple_of(WAL_PAGE_BYTES) {
                    wal.extend(page_header(wal.len(), length - index));
                }
                wal.push(byte);
            }
            ends.push(wal.len() as u64);
        }
        (wal, ends)
    }

    /// Returns the first corrupt record of a standby that has received `wal`.
    fn corrupt_record_in(wal: &[u8]) -> Option<u64> {
        let directory = tempfile::tempdir().unwrap();
        let mut segment = wal.to_vec();
        segment.resize(SEGMENT_BYTES as usize, 0);
        std::fs::write(directory.path().join("000000010000000000000000"), segment).unwrap();

        let mut reader = WalSegmentReader::for_timelines(directory.path(), vec![Timeline(1)], SEGMENT_BYTES);
        reader.first_corrupt_record(0, wal.len() as u64).unwrap()
    }

    #[test]
    fn record_that_has_arrived_in_part_is_not_corrupt() {
        let (wal, _) = segment_with(&[104, 20_000, 104]);
        for received in [40, 144, 146, 200, 8192, 8200, 8216, 9000, 16_384, 20_190, wal.len() - 1, wal.len()] {
            assert_eq!(corrupt_record_in(&wal[..received]), None, "{received} bytes");
        }
    }

    #[test]
    fn wal_continues_after_an_overwritten_continuation_in_every_version() {
        let corrupt_record_with = |page_flags: u16, record_type: [u8; 2]| {
            let (mut wal, _) = segment_with(&[104, 20_000]);
            let page = 2 * WAL_PAGE_BYTES as usize;
            wal[page + 2..page + 4].copy_from_slice(&page_flags.to_ne_bytes());
            wal[page + 16..page + 20].fill(0);
            wal.truncate(page + SHORT_PAGE_HEADER_BYTES as usize);
            wal.extend(record_with(48, LONG_PAGE_HEADER_BYTES, record_type));
            corrupt_record_in(&wal)
        };

        // The page's flag is 8 up to PostgreSQL 18, where most pages also have the flag 4. In 19, it is 4.
        for page_flags in [8, 8 | 4, 4] {
            assert_eq!(corrupt_record_with(page_flags, [0xD0, 0]), None, "flags {page_flags}");
        }
        assert_eq!(corrupt_record_with(4, [0x00, 10]), Some(144));
    }

    #[test]
    fn damage_to_a_length_to_contents_or_to_a_page_header_is_found() {
        let (wal, ends) = segment_with(&[104, 20_000, 104]);
        for (offset, record) in [(146, ends[0]), (147, ends[0]), (5000, ends[0]), (8201, ends[0]), (20_250, ends[1])] {
            let mut damaged = wal.clone();
            damaged[offset] ^= 0x55;
            assert_eq!(corrupt_record_in(&damaged), Some(record), "byte {offset}");
        }
    }
}
