//! Checks the file systems of the database, and measures the files that a conversion must copy or send.

use std::fs;
use std::path::Path;
use std::time::Duration;

use hasup_base::types::ByteSize;
use hasup_postgres::layout::free_bytes;
use hasup_postgres::{ControlData, PgError};

use super::CheckReport;
use super::survey::Survey;
use crate::UpgradeError;
use crate::attempt::{Attempt, Cancellation};
use crate::files::{self, Found};
use crate::inventory::Inventory;
use crate::relation_file::{Fork, RelationFile};
use crate::shadow;
use crate::volumes::Volumes;

/// The space for the empty databases of a rehearsal and their WAL, and a reserve for the running server.
const BASE_BYTES: u64 = 512 << 20;
/// The space that a conversion needs in a tablespace or a moved `pg_wal`, in addition to its files there.
const VOLUME_RESERVE_BYTES: u64 = 32 << 20;
/// The number of times that a rehearsal stores the catalogs: the copy, its shadow, the dumps, the bundle, and the
/// results for a primary and a standby.
const CATALOG_COPIES: u64 = 6;
/// The number of WAL segments that the servers of a rehearsal need at least.
const WAL_SEGMENTS: u64 = 8;
/// The rate at which the shadow's files are copied, on a modest disk.
const COPIED_BYTES_PER_SECOND: f64 = 400e6;
/// The rate at which files are added to the bundle, sent over a gigabit network and written on a standby.
const SENT_BYTES_PER_SECOND: f64 = 60e6;
/// The time for linking one relation file and reading its last page, which may not be cached.
const TIME_PER_FILLED_FILE: Duration = Duration::from_micros(200);

/// The result of inspecting the database's files.
#[derive(Debug)]
pub(super) struct Storage {
    /// Whether a rehearsal fits on the disk.
    pub(super) has_space: bool,
    /// The time that a conversion spends on files which are empty or absent in a rehearsal.
    pub(super) extra_time: Duration,
}

/// The amounts of data that a conversion handles.
#[derive(Debug, Default)]
struct Amounts {
    /// The bytes that the shadow copies.
    copied: u64,
    /// The bytes of maps and transaction status, which the bundle contains.
    sent: u64,
    /// The number of linked files that are not empty.
    filled_files: u32,
}

impl Amounts {
    fn of<'a>(files: impl Iterator<Item = &'a Found>, inventory: &Inventory) -> Self {
        let mut amounts = Self::default();
        for found in files.filter(|found| found.metadata.is_file()) {
            let size = found.metadata.len();
            let is_shared = shadow::is_shared(&found.path, inventory);
            let is_map = RelationFile::parse(&found.path).is_some_and(|file| file.fork == Fork::Map);
            let is_status = ["pg_xact/", "pg_multixact/"].iter().any(|dir| found.path.starts_with(dir));

            amounts.copied += if is_shared { 0 } else { size };
            amounts.sent += if is_status || (is_shared && is_map) { size } else { 0 };
            amounts.filled_files += u32::from(is_shared && size > 0);
        }
        amounts
    }
}

/// Inspects the files of the attempt's database for an upgrade between the `majors`, and adds obstacles to `report`.
pub(super) async fn inspect(
    attempt: &Attempt,
    survey: &Survey,
    control: &ControlData,
    (major, new_major): (u32, u32),
    report: &mut CheckReport,
) -> Result<Storage, UpgradeError> {
    let inventory = survey.inventory.clone();
    // The tables of a database that could not be surveyed would count as catalogs.
    let unknown = inventory.cluster.databases.iter().filter(|database| !survey.databases.contains(&database.name));
    let unknown_dirs: Vec<_> = unknown.map(|database| format!("/{}/", database.oid)).collect();
    let segment_bytes = control.wal_segment_bytes;
    let work = move |attempt: &Attempt, _: &Cancellation| {
        let mut obstacles = Vec::new();
        let volumes = attempt.create_volumes(major, new_major).unwrap_or_else(|error| {
            obstacles.push(error.with_causes());
            Volumes::default()
        });
        let mut files = shadow::list(&attempt.layout.pgdata, &volumes, &inventory)?;
        files.retain(|found| !unknown_dirs.iter().any(|dir| found.path.contains(dir)));
        let storage = inspect_volumes(attempt, &volumes, &files, &inventory, segment_bytes, &mut obstacles)?;
        Ok((storage, obstacles))
    };

    let (storage, obstacles) = attempt.run_blocking(work).await?;
    report.obstacles.extend(obstacles);
    Ok(storage)
}

fn inspect_volumes(
    attempt: &Attempt,
    volumes: &Volumes,
    all: &[Found],
    inventory: &Inventory,
    segment_bytes: u64,
    obstacles: &mut Vec<String>,
) -> Result<Storage, PgError> {
    let pgdata = &attempt.layout.pgdata;
    let below = |dir: &str| {
        let prefix = format!("{dir}/");
        all.iter().filter(move |found| found.path.starts_with(&prefix))
    };

    obstacles.extend(link_obstacle(pgdata, below("base"), &attempt.dir)?);
    for tablespace in &volumes.tablespaces {
        let amounts = Amounts::of(below(&tablespace.link), inventory);
        let needed = VOLUME_RESERVE_BYTES + 2 * amounts.copied + amounts.sent;
        obstacles.extend(link_obstacle(pgdata, below(&tablespace.link), &attempt.dir_in(&tablespace.location))?);
        obstacles.extend(space_obstacle(&tablespace.location, needed)?);
    }
    if let Some(wal) = &volumes.wal {
        obstacles.extend(space_obstacle(wal, VOLUME_RESERVE_BYTES + 2 * segment_bytes)?);
    }

    let amounts = Amounts::of(all.iter(), inventory);
    let needed = BASE_BYTES + WAL_SEGMENTS * segment_bytes + CATALOG_COPIES * amounts.copied + 2 * amounts.sent;
    let lack_of_space = space_obstacle(pgdata, needed)?;
    let has_space = lack_of_space.is_none();
    obstacles.extend(lack_of_space);

    let seconds = amounts.copied as f64 / COPIED_BYTES_PER_SECOND + amounts.sent as f64 / SENT_BYTES_PER_SECOND;
    let extra_time = Duration::from_secs_f64(seconds) + TIME_PER_FILLED_FILE.saturating_mul(amounts.filled_files);
    Ok(Storage { has_space, extra_time })
}

/// Tries to link one file of each directory among `files` into `target_dir`, and describes the first failure.
fn link_obstacle<'a>(
    pgdata: &Path,
    files: impl Iterator<Item = &'a Found>,
    target_dir: &Path,
) -> Result<Option<String>, PgError> {
    let link = target_dir.join("link");
    let mut tried_dir = None;
    for found in files.filter(|found| found.metadata.is_file()) {
        let dir = Path::new(&found.path).parent();
        if dir == tried_dir {
            continue;
        }

        let path = pgdata.join(&found.path);
        match hasup_base::sys::optional::found(fs::hard_link(&path, &link)) {
            Ok(None) => {}
            Ok(Some(())) => {
                files::remove(&link)?;
                tried_dir = dir;
            }
            Err(error) => {
                return Ok(Some(format!(
                    "the upgrade needs hard links, but {} cannot be linked into {}: {error}. Keep the database on one \
                     file system that supports them, and let PostgreSQL's user own its files",
                    path.display(),
                    target_dir.parent().unwrap_or(target_dir).display()
                )));
            }
        }
    }
    Ok(None)
}

fn space_obstacle(dir: &Path, needed: u64) -> Result<Option<String>, PgError> {
    let free = free_bytes(dir)?;
    Ok((free < needed).then(|| {
        format!(
            "the disk of {} has {} free, but the upgrade and its rehearsal need {}. Free some space",
            dir.display(),
            ByteSize(free >> 20 << 20),
            ByteSize(needed.next_multiple_of(1 << 20))
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lack_of_space_and_of_hard_links_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(space_obstacle(dir.path(), 0).unwrap(), None);
        assert!(space_obstacle(dir.path(), 1 << 60).unwrap().unwrap().contains("Free some space"));

        let target = dir.path().join("target");
        fs::create_dir(&target).unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        let found = [Found { path: "file".to_owned(), metadata: dir.path().join("file").metadata().unwrap() }];
        assert_eq!(link_obstacle(dir.path(), found.iter(), &target).unwrap(), None);
        // A file is no place for a link.
        let obstacle = link_obstacle(dir.path(), found.iter(), &dir.path().join("file")).unwrap();
        assert!(obstacle.unwrap().contains("needs hard links"));
    }
}
