//! Looks whether the disks of data directory and database take writes and have room, beside the loop: a disk may hang.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Shared;
use crate::ha::durable::DataState;
use crate::ha::trouble::Trouble;
use crate::postgres::controldata::system_identifier;
use crate::sys::clock::boot_now;
use crate::sys::fs::{PROBE, is_read_only, try_to_write, write_durably};
use crate::sys::rest::rest;

/// How often the disks are looked at.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(2);
/// A disk with less room is nearly full, as is one with less than a hundredth of it free, if that is not plenty.
const LOW_BYTES: u64 = 64 << 20;
const PLENTY_BYTES: u64 = 1 << 30;
/// The same limits for inodes.
const LOW_INODES: u64 = 256;
const PLENTY_INODES: u64 = 10_000;
/// With fewer inodes a disk is full, although the probe may get one: a new table with its index and TOAST table takes about as many.
const FULL_INODES: u64 = 8;
/// What is written to a disk that is nearly full, to see whether it takes writes.
const PROBE_BYTES: usize = 256 << 10;
/// A disk is called full, or read-only, after so many such writes in a row have failed for that reason: of nodes that share a disk,
/// none gives the role up to another.
const FAILURES: u32 = 3;

/// How much room a disk has, the worst last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Room {
    Enough,
    Low,
    Full,
    /// It takes no write, whatever room it has.
    ReadOnly,
}

impl Room {
    /// Judges a disk of `size` bytes with `free` of them; `is_written` tries to write.
    fn of(size: u64, free: u64, is_written: impl FnOnce() -> bool) -> Self {
        if free >= LOW_BYTES.max((size / 100).min(PLENTY_BYTES)) {
            Self::Enough
        } else if is_written() {
            Self::Low
        } else {
            Self::Full
        }
    }

    /// Judges a file system with `free` of `total` inodes. One that allocates inodes on demand reports a total of 0.
    fn of_inodes(total: u64, free: u64) -> Self {
        if total == 0 || free >= LOW_INODES.max((total / 100).min(PLENTY_INODES)) {
            Self::Enough
        } else if free >= FULL_INODES {
            Self::Low
        } else {
            Self::Full
        }
    }

    /// Looks at the disk under `folder`. One that cannot be looked at is not called full.
    fn look(folder: &Path) -> Self {
        match try_to_write(folder) {
            Err(error) if is_read_only(&error) => return Self::ReadOnly,
            // a quota, or the space for metadata, can run out while the file system reports room
            Err(error) if is_full(&error) => return Self::Full,
            Ok(()) | Err(_) => {}
        }
        let Ok(stat) = rustix::fs::statvfs(folder) else { return Self::Enough };
        let by_bytes = Self::of(stat.f_blocks * stat.f_frsize, stat.f_bavail * stat.f_frsize, || {
            let probe = folder.join(PROBE);
            let written = write_durably(&probe, &vec![0xA5; PROBE_BYTES], 0o600);
            // One that failed may have left nothing to remove.
            let _ = std::fs::remove_file(&probe);
            !written.is_err_and(|error| is_full(&error))
        });
        by_bytes.max(Self::of_inodes(stat.f_files, stat.f_favail))
    }
}

fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Returns the message for `trouble` of the node `name`. A full disk gets a hint, as it may look half empty.
pub(super) fn describe(trouble: Trouble, name: &str) -> String {
    let text = trouble.of(name);
    if trouble.is_of_disk() && trouble != Trouble::DiskReadOnly {
        return format!("{text}. If `df -h` shows room, inodes (`df -i`) or a quota have run out: delete files");
    }
    text
}

/// The same failure in a row.
#[derive(Debug, Default, Clone, Copy)]
struct Streak {
    seen: Option<Room>,
    count: u32,
}

/// Returns what is said of a disk that was `seen` now, where `known` was said last. What fails once may have been its filling by others,
/// or its mount; each kind is counted apart.
fn told(seen: Option<Room>, streak: &mut Streak, known: Option<Trouble>) -> Option<Trouble> {
    let count = if streak.seen == seen { streak.count.saturating_add(1) } else { 1 };
    *streak = Streak { seen, count };
    match seen {
        Some(Room::ReadOnly) if count >= FAILURES => Some(Trouble::DiskReadOnly),
        Some(Room::ReadOnly) => known,
        Some(Room::Full) if count >= FAILURES => Some(Trouble::DiskFull),
        Some(Room::Full | Room::Low) => Some(Trouble::DiskLow),
        Some(Room::Enough) | None => None,
    }
}

/// Keeps `shared.disk` up to date. Ends with the node.
pub(super) async fn watch(shared: Arc<Shared>) {
    let layout = shared.postgres.postgres.layout();
    let folders = [shared.own.data_dir.clone(), layout.pgdata.clone(), layout.wal_dir()];
    let version = layout.pgdata.join("PG_VERSION");
    let mut streak = Streak::default();
    loop {
        let (began, generation) = (boot_now(), shared.generation());
        let seen = look(folders.clone()).await;
        shared.note_write(began, generation).await;
        let known = *shared.disk.borrow();
        let is_missing = shared.role.durable.get().data == DataState::Intact && is_missing(version.clone()).await;
        let misplaced = match is_missing {
            true => Some(Trouble::DatabaseMissing),
            false => shared.has_foreign_database().await.then_some(Trouble::DatabaseForeign),
        };
        // what the disk below an empty mount point takes is of no use
        let trouble = misplaced.or(told(seen, &mut streak, known));
        let is_new = shared.disk.send_if_modified(|known| std::mem::replace(known, trouble) != trouble);
        if is_new {
            match trouble {
                Some(trouble) => tracing::error!("{}", describe(trouble, shared.own.name.as_str())),
                None => tracing::info!("the disk works again"),
            }
            shared.signals.news.notify_one();
        }
        rest(LOOK_EVERY).await;
    }
}

async fn look(folders: [PathBuf; 3]) -> Option<Room> {
    let looked = tokio::task::spawn_blocking(move || folders.iter().map(|folder| Room::look(folder)).max());
    looked.await.ok().flatten()
}

/// Whether `file` is certainly not there.
async fn is_missing(file: PathBuf) -> bool {
    let looked = tokio::task::spawn_blocking(move || file.try_exists());
    matches!(looked.await, Ok(Ok(false)))
}

impl Shared {
    /// Returns what is wrong with this node's machine.
    pub(super) fn troubles(&self) -> BTreeSet<Trouble> {
        let raft = of_raft(self.raft_failed().as_deref());
        let members = &self.store.state().members;
        let is_off = self.network.tls.invalid_by_clock().iter().any(|node| members.contains_key(node));
        let is_unreached = self.network.is_unreached.load(Ordering::Relaxed).then_some(Trouble::PostgresUnreached);
        let is_off = is_off.then_some(Trouble::ClocksDiffer);
        let is_shut = self.postgres.refuses_new_connections().then_some(Trouble::PostgresShut);
        let is_refused = self.postgres.refuses_settings().then_some(Trouble::SettingsRefused);
        let lacks_parts = self.postgres.lacks_parts().then_some(Trouble::PartsMissing);
        let of_postgres = is_unreached.into_iter().chain(is_shut).chain(is_refused).chain(lacks_parts);
        raft.into_iter().chain(*self.disk.borrow()).chain(is_off).chain(of_postgres).collect()
    }

    /// Returns whether the folder of the database certainly holds that of another cluster.
    pub(super) async fn has_foreign_database(&self) -> bool {
        let pgdata = self.postgres.postgres.layout().pgdata.clone();
        let own = self.store.state().identity.as_ref().and_then(|identity| identity.value.system_identifier);
        let found = tokio::task::spawn_blocking(move || system_identifier(&pgdata).ok()).await.ok().flatten();
        // one full of zeros is damaged, and nobody's
        own.zip(found).is_some_and(|(own, found)| found != 0 && own != found)
    }

    /// Returns why Raft has stopped, where it did; at this daemon's own end that is in order.
    pub(super) fn raft_failed(&self) -> Option<String> {
        let failed = self.consensus.leadership().borrow().failed.clone();
        failed.filter(|_| !self.role.is_ending.load(Ordering::Relaxed))
    }
}

fn of_raft(failed: Option<&str>) -> Option<Trouble> {
    let failed = failed?;
    let is_full = failed.contains("No space left") || failed.contains("os error 28");
    Some(if is_full { Trouble::RaftStoppedDiskFull } else { Trouble::RaftStopped })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_called_full_or_read_only_after_three_failures_of_that_kind_in_a_row() {
        use Room::{Enough, Full, Low, ReadOnly};
        use Trouble::{DiskFull, DiskLow, DiskReadOnly};
        let run = |seen: &[Option<Room>]| {
            let mut streak = Streak::default();
            let mut known = None;
            let said = seen.iter().map(|seen| {
                known = told(*seen, &mut streak, known);
                known
            });
            said.collect::<Vec<_>>()
        };
        for (seen, said) in [
            (vec![Some(Full); 4], vec![Some(DiskLow), Some(DiskLow), Some(DiskFull), Some(DiskFull)]),
            (vec![Some(ReadOnly); 4], vec![None, None, Some(DiskReadOnly), Some(DiskReadOnly)]),
            // two of each are not three of one
            (
                [Full, Full, ReadOnly, ReadOnly, Full].map(Some).to_vec(),
                [DiskLow, DiskLow, DiskLow, DiskLow, DiskLow].map(Some).to_vec(),
            ),
            (
                [ReadOnly, ReadOnly, Full, Full, Full].map(Some).to_vec(),
                vec![None, None, Some(DiskLow), Some(DiskLow), Some(DiskFull)],
            ),
            // what is known stays until a read-only disk is sure to be one
            (
                [Full, Full, Full, ReadOnly, ReadOnly, ReadOnly].map(Some).to_vec(),
                [DiskLow, DiskLow, DiskFull, DiskFull, DiskFull, DiskReadOnly].map(Some).to_vec(),
            ),
            // room, or a disk that cannot be looked at, begins the count anew
            (
                vec![Some(Full), Some(Full), Some(Low), Some(Full), Some(Enough), None, Some(Full)],
                vec![Some(DiskLow), Some(DiskLow), Some(DiskLow), Some(DiskLow), None, None, Some(DiskLow)],
            ),
        ] {
            assert_eq!(run(&seen), said, "{seen:?}");
        }
    }

    #[test]
    fn a_disk_is_low_by_its_size_and_full_only_when_it_takes_no_write() {
        let of = |size: u64, free: u64| Room::of(size << 20, free << 20, || free > 0);
        assert_eq!(of(1000, 65), Room::Enough);
        assert_eq!(of(1000, 63), Room::Low);
        assert_eq!(of(20_000, 199), Room::Low);
        assert_eq!(of(4_000_000, 2000), Room::Enough, "two gigabytes are plenty");
        assert_eq!(of(4_000_000, 1000), Room::Low);
        assert_eq!(of(1000, 0), Room::Full);
    }

    #[test]
    fn a_disk_is_low_or_full_by_its_inodes() {
        use Room::{Enough, Full, Low};
        let cases = [(0, 0), (4000, 256), (4000, 255), (500_000, 4999), (90_000_000, 10_000), (4000, 8), (4000, 7)];
        assert_eq!(
            cases.map(|(total, free)| Room::of_inodes(total, free)),
            [Enough, Enough, Low, Low, Enough, Low, Full]
        );
    }
}
