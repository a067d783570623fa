//! The shadow of a stopped data directory, on which `pg_upgrade` runs instead of the real one.
//!
//! The files of user relations are hard links, and everything that a server may write is a copy. The shadow has no
//! replication slots, statistics, commit timestamps or signal files, and only the WAL of the last checkpoint.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use hasup_postgres::layout::exists;
use hasup_postgres::{ControlData, PgError, file_error};

use crate::UpgradeError;
use crate::attempt::{Attempt, Cancellation};
use crate::files::{self, Access, Found};
use crate::inventory::{Inventory, PRISTINE_TEMPLATE};
use crate::relation_file::RelationFile;
use crate::volumes::{TABLESPACE_LINKS, Volumes, WAL_DIR};

/// An upper bound for the size of a checkpoint record, including the header of a WAL page that it may span.
pub(crate) const CHECKPOINT_RECORD_BYTES_MAX: u64 = 192;

/// The directories that a server needs, but whose contents the shadow lacks.
const EMPTY_DIRS: [&str; 15] = [
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical",
    "pg_logical/mappings",
    "pg_logical/snapshots",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    TABLESPACE_LINKS,
    WAL_DIR,
    "pg_wal/archive_status",
];
/// The entries that the shadow has with their contents, in addition to the tablespaces.
const FILLED_ENTRIES: [&str; 7] =
    ["PG_VERSION", "base", "global", "pg_logical/replorigin_checkpoint", "pg_multixact", "pg_twophase", "pg_xact"];

/// The files that the shadow shares with the real database, by device and inode.
#[derive(Debug, Default)]
pub(crate) struct SharedFiles(BTreeMap<(u64, u64), Found>);

impl SharedFiles {
    /// Returns the file of the real database that is the same as the one with `metadata`, as it was before the shadow
    /// was built.
    pub(crate) fn original(&self, metadata: &Metadata) -> Option<&Found> {
        self.0.get(&(metadata.dev(), metadata.ino()))
    }
}

/// Lists the files and directories of `pgdata` that belong in its shadow, except the WAL.
pub(crate) fn list(pgdata: &Path, volumes: &Volumes, inventory: &Inventory) -> Result<Vec<Found>, PgError> {
    let template = inventory.cluster.databases.iter().find(|database| database.name == PRISTINE_TEMPLATE);
    let template = template.map(|database| format!("base/{}", database.oid));
    let is_wanted = |path: &str| {
        let name = files::file_name(path);
        let is_temporary_relation =
            name.strip_prefix('t').is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
        let is_transient = name.starts_with("pgsql_tmp") || name.starts_with("pg_internal.init");
        !is_temporary_relation && !is_transient && Some(path) != template.as_deref()
    };

    let tablespaces = volumes.tablespaces.iter().map(|space| format!("{}/{}", space.link, space.version_dir));
    let mut found = Vec::new();
    for path in FILLED_ENTRIES.map(str::to_owned).into_iter().chain(tablespaces) {
        files::walk(pgdata, path, &is_wanted, &mut found)?;
    }
    Ok(found)
}

/// Returns whether the shadow has the file at `path` as a hard link.
pub(crate) fn is_shared(path: &str, inventory: &Inventory) -> bool {
    RelationFile::parse(path).is_some_and(|file| inventory.user_files.contains(file.relation))
}

/// Builds the shadow of the attempt's database, which was shut down as `control` shows.
pub(crate) fn build(
    attempt: &Attempt,
    volumes: &Volumes,
    inventory: &Inventory,
    control: &ControlData,
    cancellation: &Cancellation,
) -> Result<SharedFiles, UpgradeError> {
    let pgdata = &attempt.layout.pgdata;
    let shadow = attempt.shadow();
    Access::Owner.create_dir(&shadow)?;
    for name in EMPTY_DIRS {
        Access::Owner.create_dir(&shadow.join(name))?;
    }
    link_tablespaces(attempt, volumes, &shadow)?;

    let mut shared = SharedFiles::default();
    for found in list(pgdata, volumes, inventory)? {
        cancellation.check()?;
        let from = pgdata.join(&found.path);
        let to = shadow.join(&found.path);
        if found.metadata.is_dir() {
            Access::Owner.create_dir(&to)?;
        } else if is_shared(&found.path, inventory) {
            fs::hard_link(&from, &to).map_err(file_error("create a hard link to", &from))?;
            shared.0.insert((found.metadata.dev(), found.metadata.ino()), found);
        } else {
            fs::copy(&from, &to).map_err(file_error("copy", &from))?;
        }
    }

    for name in checkpoint_wal_files(control) {
        let from = pgdata.join(WAL_DIR).join(&name);
        if exists(&from)? {
            fs::copy(&from, shadow.join(WAL_DIR).join(&name)).map_err(file_error("copy", &from))?;
        }
    }
    Ok(shared)
}

/// Points the tablespaces of the data directory `data` to their locations in the attempt.
pub(crate) fn link_tablespaces(attempt: &Attempt, volumes: &Volumes, data: &Path) -> Result<(), PgError> {
    volumes.tablespaces.iter().try_for_each(|tablespace| {
        let link = data.join(&tablespace.link);
        symlink(attempt.location_in(&tablespace.location), &link).map_err(file_error("create", &link))
    })
}

/// Returns the names of the files that a server may read to find its last checkpoint.
fn checkpoint_wal_files(control: &ControlData) -> Vec<String> {
    let timeline = control.timeline.0;
    let segments_per_id = (1 << 32) / control.wal_segment_bytes;
    let first = control.checkpoint.0 / control.wal_segment_bytes;
    let last = (control.checkpoint.0 + CHECKPOINT_RECORD_BYTES_MAX) / control.wal_segment_bytes;

    let name = |segment| format!("{timeline:08X}{:08X}{:08X}", segment / segments_per_id, segment % segments_per_id);
    (first..=last).map(name).chain([format!("{timeline:08X}.history")]).collect()
}
