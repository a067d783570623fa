//! The Raft log's writer thread: it takes the queued changes, writes them in order, syncs, and notifies their senders.
//!
//! When a write is durable:
//! - sled collects records in buffers, which its own threads write one at a time. It considers a buffer stable once
//!   `pwrite` and `sync_file_range` have returned. It then records that in the header of a later segment, and reuses in
//!   place the segments whose pages have all moved. But `sync_file_range` does not make a file's new length and extents
//!   durable. A power loss can then keep the header and the overwritten segment while losing the buffer with the pages'
//!   new locations. Pages are then missing, or sled treats everything since it was opened as torn and discards it,
//!   acknowledged or not.
//! - The file therefore has the attribute S (`super::log_store`): each `pwrite` returns only once its bytes, and the
//!   length and extents that lead to them, are on disk. What sled considers stable then really is.
//! - In case a file system accepts but ignores the attribute, [`SyncPacer`] syncs at least once while a segment fills.
//!   sled reuses a segment only after the one that replaces its pages and one more whole segment are written, so a sync
//!   always lies in between.
//! - No change is acknowledged before [`sync`] has returned: a flush of all buffers, then an explicit fdatasync. With
//!   the attribute, that has little left to do, and no acknowledgement depends on the attribute.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::ops::Deref;
use std::panic::{self, AssertUnwindSafe};
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::sync::{Arc, Once};
use std::time::Duration;

use hasup_base::codec::encode;
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use super::log_store::SharedLogState;
use super::types::TypeConfig;

/// The maximum size of one sled value. sled keeps up to seventeen values in one record, and moves a record larger than
/// a quarter of [`SEGMENT_BYTES`] into a file that it never syncs.
const CHUNK_BYTES: usize = 1 << 10;
/// The sled segment size of new logs. It is a quarter of sled's default, because sled holds dozens of buffers of this
/// size.
pub(super) const SEGMENT_BYTES: usize = 128 << 10;
/// The size of the header in an entry's first chunk: a format byte, the length and the CRC-32, both as little-endian
/// u32.
const RECORD_HEADER_BYTES: usize = 1 + 4 + 4;
const RECORD_FORMAT: u8 = 1;
/// The maximum number of log changes that share one sync, so that the first of them is acknowledged in time.
const CHANGES_PER_SYNC_MAX: usize = 512;
/// The number of inserted or removed sled records after which the log is synced, even in the middle of a change.
///
/// sled writes up to about 4 KiB per record, so at most two of its buffers are then in flight. With eight or more it
/// can deadlock: its eight threads wait for a lock whose holder waits for a truncation, which waits for one of those
/// threads.
const RECORDS_PER_SYNC: u32 = 32;

/// The delay after which the committed index is persisted if no other change has carried it.
const COMMIT_PERSIST_DELAY: Duration = Duration::from_millis(200);

/// The number of attempts to open a Raft log that is still locked.
const LOCK_ATTEMPTS: u32 = 100;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

pub(super) const VOTE_KEY: &[u8] = b"vote";
pub(super) const COMMITTED_KEY: &[u8] = b"committed";
pub(super) const PURGED_KEY: &[u8] = b"purged";

/// A queued change of the Raft log. Changes reach the disk in queue order.
pub(super) enum LogChange {
    /// Appends encoded entries, given in index order.
    Append { entries: Vec<(u64, Vec<u8>)>, told: IOFlushed<TypeConfig> },
    /// Stores the vote, the committed log ID or another metadata key.
    Meta { key: &'static [u8], value: Vec<u8>, told: oneshot::Sender<io::Result<()>> },
    /// Removes the entries from this index onward.
    Truncate { from: u64, told: oneshot::Sender<io::Result<()>> },
    /// Records that the entries up to this index are purged. They are then removed gradually.
    Purge { upto: u64, purged: Vec<u8> },
    /// Stops the writer thread.
    Close { told: oneshot::Sender<io::Result<()>> },
}

/// A caller that waits for its change of the Raft log to become durable.
enum SyncWaiter {
    Append(IOFlushed<TypeConfig>, u64),
    Other(oneshot::Sender<io::Result<()>>),
}

/// A handle of the open Raft log. Dropping the last one closes the log, and does not panic if the disk has failed.
#[derive(Clone)]
pub(super) struct SledTrees(Option<OpenTrees>);

impl SledTrees {
    pub(super) fn new(trees: OpenTrees) -> Self {
        Self(Some(trees))
    }
}

impl Deref for SledTrees {
    type Target = OpenTrees;

    fn deref(&self) -> &OpenTrees {
        self.0.as_ref().expect("only `drop` takes the trees")
    }
}

impl Drop for SledTrees {
    fn drop(&mut self) {
        let close = || {
            drop(self.0.take());
            Ok(())
        };
        // Every acknowledged change was synced before.
        if let Err(error) = catch_sled_panic(close) {
            tracing::debug!(%error, "could not sync the Raft log while closing it");
        }
    }
}

/// The Raft log's sled database, its two trees, and the underlying data file.
#[derive(Clone)]
pub(super) struct OpenTrees {
    pub(super) db: sled::Db,
    pub(super) log: sled::Tree,
    pub(super) meta: sled::Tree,
    /// The file `<folder>/db`, which sled itself never fully syncs.
    pub(super) file: Arc<File>,
}

/// Counts inserted and removed sled records, and syncs the Raft log after every [`RECORDS_PER_SYNC`] of them.
#[derive(Default)]
pub(super) struct SyncPacer(u32);

/// Disables the periodic sync of [`RECORDS_PER_SYNC`], for the test that must detect the consequences.
#[cfg(feature = "mutations")]
pub static DISABLE_SYNC_PACING: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);

impl SyncPacer {
    fn count_record(&mut self, trees: &SledTrees) -> io::Result<()> {
        #[cfg(feature = "mutations")]
        if DISABLE_SYNC_PACING.load(std::sync::atomic::Ordering::Relaxed) {
            return Ok(());
        }
        self.0 += 1;
        match self.0.is_multiple_of(RECORDS_PER_SYNC) {
            true => sync(trees),
            false => Ok(()),
        }
    }
}

/// Runs the Raft log's writer until the queue closes or a [`LogChange::Close`] arrives. It also removes the entries up
/// to `purged` that an earlier run left behind.
///
/// After a failed write, every further change fails: the state on disk is then unknown, and the node must stop.
pub(super) fn run_writer(
    trees: SledTrees,
    queue: &Receiver<LogChange>,
    shared: &SharedLogState,
    mut purged: Option<u64>,
) {
    let mut failed: Option<String> = None;
    let mut pace = SyncPacer::default();
    // Purged entries are removed gradually, because removing them all at once would block Raft for seconds.
    loop {
        let first = match purged {
            None => next_change(&trees, queue, &mut failed, shared),
            Some(_) => queue.try_recv(),
        };
        let first = match first {
            Ok(change) => change,
            Err(TryRecvError::Disconnected) => return,
            Err(TryRecvError::Empty) => {
                remove_purged_records(&trees, &mut purged, RECORDS_PER_SYNC, &mut pace, &mut failed, shared);
                continue;
            }
        };
        let steps = pace.0;
        let mut waiting = Vec::new();
        let mut closing = None;
        let mut next = Some(first);
        while let Some(change) = next {
            if let LogChange::Close { told } = change {
                closing = Some(told);
                break;
            }
            let written = match &failed {
                Some(_) => Ok(()),
                None => catch_sled_panic(|| write_change(&trees, &change, &mut pace)),
            };
            if let Err(error) = written {
                failed = Some(error.to_string());
            }
            if let LogChange::Purge { upto, .. } = &change {
                purged = purged.max(Some(*upto));
            }
            waiting.extend(waiter_of(change));
            next = match queue.try_recv() {
                Ok(change) if waiting.len() < CHANGES_PER_SYNC_MAX => Some(change),
                Ok(change) => {
                    sync_and_notify(&trees, &mut failed, std::mem::take(&mut waiting), shared);
                    Some(change)
                }
                Err(TryRecvError::Empty | TryRecvError::Disconnected) => None,
            };
        }
        sync_and_notify(&trees, &mut failed, waiting, shared);
        if closing.is_some() {
            persist_commit(&trees, &mut failed, shared);
        }
        if let Some(told) = closing {
            drop(trees);
            // The requester may have stopped waiting.
            let _ = told.send(Ok(()));
            return;
        }
        // Remove more records than were just written, so that removal keeps up under any load.
        let some = RECORDS_PER_SYNC.saturating_add(pace.0.wrapping_sub(steps).saturating_mul(2));
        remove_purged_records(&trees, &mut purged, some, &mut pace, &mut failed, shared);
    }
}

/// Waits for the next change of the Raft log. While idle, it persists a committed index that no change has carried.
fn next_change(
    trees: &SledTrees,
    queue: &Receiver<LogChange>,
    failed: &mut Option<String>,
    shared: &SharedLogState,
) -> Result<LogChange, TryRecvError> {
    loop {
        match queue.recv_timeout(COMMIT_PERSIST_DELAY) {
            Ok(change) => return Ok(change),
            Err(RecvTimeoutError::Disconnected) => return Err(TryRecvError::Disconnected),
            Err(RecvTimeoutError::Timeout) if shared.unpersisted_commit().is_some() => {
                persist_commit(trees, failed, shared)
            }
            // An index that is committed after this point is written with the next change.
            Err(RecvTimeoutError::Timeout) => return queue.recv().map_err(|_| TryRecvError::Disconnected),
        }
    }
}

/// Persists the committed index if the disk does not have it yet.
fn persist_commit(trees: &SledTrees, failed: &mut Option<String>, shared: &SharedLogState) {
    if failed.is_none() && shared.unpersisted_commit().is_some() {
        sync_and_notify(trees, failed, Vec::new(), shared);
    }
}

/// Removes up to `some` records of the entries up to `purged`, oldest first. Sets `purged` to `None` once none is left.
fn remove_purged_records(
    trees: &SledTrees,
    purged: &mut Option<u64>,
    some: u32,
    pace: &mut SyncPacer,
    failed: &mut Option<String>,
    shared: &SharedLogState,
) {
    let Some(upto) = purged.filter(|_| failed.is_none()) else {
        *purged = None;
        return;
    };
    let removed = catch_sled_panic(|| {
        let keys = trees.log.range(..=chunk_key(upto, u16::MAX)).keys().take(some as usize);
        let keys = keys.collect::<Result<Vec<_>, _>>()?;
        for key in &keys {
            trees.log.remove(key)?;
            pace.count_record(trees)?;
        }
        Ok(keys.len())
    });
    match removed {
        Ok(count) if count < some as usize => *purged = None,
        Ok(_) => {}
        Err(error) => {
            shared.record_failure(&error.to_string());
            *failed = Some(error.to_string());
        }
    }
}

/// Syncs the written changes and notifies the callers that wait for them.
fn sync_and_notify(trees: &SledTrees, failed: &mut Option<String>, waiting: Vec<SyncWaiter>, shared: &SharedLogState) {
    let known = shared.unpersisted_commit();
    let synced = || {
        if let Some(known) = &known {
            trees.meta.insert(COMMITTED_KEY, encode(known))?;
        }
        sync(trees)
    };
    if failed.is_none() {
        match catch_sled_panic(synced) {
            Ok(()) => known.into_iter().for_each(|known| shared.mark_commit_persisted(known)),
            Err(error) => *failed = Some(error.to_string()),
        }
    }
    if let Some(failed) = failed {
        shared.record_failure(failed);
    }
    for waiting in waiting {
        let result = match failed {
            None => Ok(()),
            Some(failed) => Err(io::Error::other(failed.clone())),
        };
        match waiting {
            SyncWaiter::Append(told, last) => {
                if result.is_ok() {
                    shared.mark_durable(last);
                }
                told.io_completed(result);
            }
            // The requester may have stopped waiting.
            SyncWaiter::Other(told) => drop(told.send(result)),
        }
    }
}

fn waiter_of(change: LogChange) -> Option<SyncWaiter> {
    match change {
        LogChange::Append { entries, told } => {
            Some(SyncWaiter::Append(told, entries.last().map_or(0, |(index, _)| *index)))
        }
        LogChange::Meta { told, .. } | LogChange::Truncate { told, .. } => Some(SyncWaiter::Other(told)),
        LogChange::Purge { .. } | LogChange::Close { .. } => None,
    }
}

/// Opens the sled database, retrying while it is locked. sled's threads release the lock shortly after a previous
/// handle is closed.
pub(super) fn open_sled(config: &sled::Config) -> io::Result<sled::Db> {
    for _ in 0..LOCK_ATTEMPTS {
        match config.open() {
            // sled gives a lock that is taken this kind, which no error of the operating system has.
            Err(sled::Error::Io(error)) if error.kind() == io::ErrorKind::Other => std::thread::sleep(LOCK_RETRY_DELAY),
            opened => return opened.map_err(io::Error::from),
        }
    }
    config.open().map_err(io::Error::from)
}

/// Makes everything written to the Raft log so far durable.
pub(super) fn sync(trees: &SledTrees) -> io::Result<()> {
    trees.db.flush().map_err(io::Error::from)?;
    trees.file.sync_data()
}

/// Runs `work` and converts a panic into an I/O error, because sled panics on disk errors.
pub(super) fn catch_sled_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    thread_local!(static IS_CATCHING: Cell<bool> = const { Cell::new(false) });
    static QUIET_HOOK: Once = Once::new();
    // The caller reports the error, and the log must not suggest a crash.
    QUIET_HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !(IS_CATCHING.get() && info.location().is_some_and(|at| at.file().contains("/sled-"))) {
                print(info);
            }
        }));
    });
    let was_catching = IS_CATCHING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    IS_CATCHING.set(was_catching);
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(io::Error::other(format!("sled stopped: {}", text.unwrap_or("no reason given"))))
    })
}

fn write_change(trees: &SledTrees, change: &LogChange, pace: &mut SyncPacer) -> io::Result<()> {
    match change {
        LogChange::Append { entries, .. } => {
            for (index, bytes) in entries {
                for (chunk, value) in (0u16..).zip(encode_record(bytes)?.chunks(CHUNK_BYTES)) {
                    trees.log.insert(chunk_key(*index, chunk), value)?;
                    pace.count_record(trees)?;
                }
            }
        }
        LogChange::Meta { key, value, .. } => {
            trees.meta.insert(key, value.as_slice())?;
        }
        LogChange::Truncate { from, .. } => remove_backwards(trees, *from, pace)?,
        // The entries themselves are removed gradually.
        LogChange::Purge { purged, .. } => {
            trees.meta.insert(PURGED_KEY, purged.as_slice())?;
        }
        LogChange::Close { .. } => {}
    }
    Ok(())
}

/// Removes the Raft entries from index `from` onward, last one first, so that a crash leaves no gap.
pub(super) fn remove_backwards(trees: &SledTrees, from: u64, pace: &mut SyncPacer) -> io::Result<()> {
    for key in trees.log.range(chunk_key(from, 0)..).keys().rev() {
        trees.log.remove(key?)?;
        pace.count_record(trees)?;
    }
    Ok(())
}

fn chunk_key(index: u64, chunk: u16) -> [u8; 10] {
    let mut key = [0; 10];
    key[..8].copy_from_slice(&index.to_be_bytes());
    key[8..].copy_from_slice(&chunk.to_be_bytes());
    key
}

fn encode_record(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    if bytes.len() + RECORD_HEADER_BYTES > CHUNK_BYTES * usize::from(u16::MAX) {
        return Err(io::Error::other(format!("an entry of {len} bytes is too long for the log")));
    }
    let mut record = Vec::with_capacity(RECORD_HEADER_BYTES + bytes.len());
    record.push(RECORD_FORMAT);
    record.extend_from_slice(&len.to_le_bytes());
    record.extend_from_slice(&crc32fast::hash(bytes).to_le_bytes());
    record.extend_from_slice(bytes);
    Ok(record)
}

/// The result of reading one Raft entry from disk: complete, truncated or corrupt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StoredEntry {
    /// The Raft entry is complete and its checksum matches. Holds the encoded entry.
    Complete(Vec<u8>),
    /// The entry's last chunks are missing because a crash interrupted the write.
    Truncated,
    /// The entry is corrupt.
    Damaged,
}

/// Calls `each` for the stored Raft entries from index `first` to `last`, in order.
pub(super) fn for_each_entry(
    log: &sled::Tree,
    first: u64,
    last: u64,
    mut each: impl FnMut(u64, StoredEntry) -> io::Result<()>,
) -> io::Result<()> {
    let mut open: Option<(u64, u16, Vec<u8>)> = None;
    for item in log.range(chunk_key(first, 0)..=chunk_key(last, u16::MAX)) {
        let (found, value) = item?;
        let (Some(index), Some(chunk)) = (found.get(..8), found.get(8..)) else {
            return Err(io::Error::other("a key of the log has the wrong length"));
        };
        let (Ok(index), Ok(chunk)) = (index.try_into(), chunk.try_into()) else {
            return Err(io::Error::other("a key of the log has the wrong length"));
        };
        let (index, chunk) = (u64::from_be_bytes(index), u16::from_be_bytes(chunk));
        match &mut open {
            Some((at, next, bytes)) if *at == index && *next == chunk => {
                bytes.extend_from_slice(&value);
                *next = next.wrapping_add(1);
            }
            Some((at, _, bytes)) if *at != index => {
                each(*at, decode_record(bytes))?;
                open = Some((index, chunk.wrapping_add(1), if chunk == 0 { value.to_vec() } else { Vec::new() }));
            }
            Some((_, _, bytes)) => bytes.clear(),
            None => open = Some((index, chunk.wrapping_add(1), if chunk == 0 { value.to_vec() } else { Vec::new() })),
        }
    }
    match open {
        Some((index, _, bytes)) => each(index, decode_record(&bytes)),
        None => Ok(()),
    }
}

fn decode_record(bytes: &[u8]) -> StoredEntry {
    let Some((header, body)) = bytes.split_at_checked(RECORD_HEADER_BYTES) else { return StoredEntry::Damaged };
    let number = |at: usize| header[at..at + 4].iter().rev().fold(0u32, |sum, byte| (sum << 8) | u32::from(*byte));
    let (len, checksum) = (number(1) as usize, number(5));
    if header[0] != RECORD_FORMAT || body.len() > len {
        StoredEntry::Damaged
    } else if body.len() < len
        && body.len() + RECORD_HEADER_BYTES == bytes.len()
        && bytes.len().is_multiple_of(CHUNK_BYTES)
    {
        StoredEntry::Truncated
    } else if body.len() != len || crc32fast::hash(body) != checksum {
        StoredEntry::Damaged
    } else {
        StoredEntry::Complete(body.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_cut_between_chunks_is_truncated_and_a_modified_one_is_damaged() {
        let bytes: Vec<u8> = (0..10_000u32).map(|n| n as u8).collect();
        let record = encode_record(&bytes).unwrap();
        assert_eq!(decode_record(&record), StoredEntry::Complete(bytes));
        assert_eq!(decode_record(&record[..CHUNK_BYTES]), StoredEntry::Truncated);
        assert_eq!(decode_record(&record[..CHUNK_BYTES * 2]), StoredEntry::Truncated);
        assert_eq!(decode_record(&[]), StoredEntry::Damaged);
        for at in [0, 2, 6, 500, record.len() - 1] {
            let mut bad = record.clone();
            bad[at] ^= 1;
            assert_eq!(decode_record(&bad), StoredEntry::Damaged, "{at}");
        }
    }
}
