//! The parts of a database that may be on other file systems: tablespaces, and directories that an operator has moved.

use std::fs;
use std::path::{Path, PathBuf};

use hasup_base::sys::fs::is_mount_point;
use hasup_postgres::node_local_files::{SYMLINKABLE_DIRS, is_node_local, stays_in_place};
use hasup_postgres::{PgError, file_error};
use serde::{Deserialize, Serialize};

use crate::UpgradeError;
use crate::files::names_in;

pub(crate) const WAL_DIR: &str = "pg_wal";
pub(crate) const TABLESPACE_LINKS: &str = "pg_tblspc";

/// A tablespace, as this node stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tablespace {
    /// The path of the symlink, relative to the data directory.
    pub(crate) link: String,
    /// The target of the symlink as it is written, which `pg_tablespace_location` shows.
    pub(crate) target: PathBuf,
    /// The canonical path of the target.
    pub(crate) location: PathBuf,
    /// The old version's directory in the location, such as `PG_15_202209061`.
    pub(crate) version_dir: String,
}

/// The directories outside the data directory in which an attempt keeps files, as links and renames cannot cross file
/// systems.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Volumes {
    pub(crate) tablespaces: Vec<Tablespace>,
    /// The canonical path of `pg_wal`, if it is a symlink or a mount point.
    pub(crate) wal: Option<PathBuf>,
}

impl Volumes {
    /// Finds the volumes of the database of version `major` in `pgdata`. Fails if an installation of `new_major` could
    /// not replace them.
    pub(crate) fn find(pgdata: &Path, major: u32, new_major: u32) -> Result<Self, UpgradeError> {
        for name in names_in(pgdata)? {
            let is_replaced = !is_node_local(&name) && !stays_in_place(&name) && !SYMLINKABLE_DIRS.contains(&&*name);
            if is_replaced && pgdata.join(&name).is_dir() && is_moved(&pgdata.join(&name))? {
                return Err(UpgradeError::Unsupported(format!(
                    "{} is a symlink or a mount point, which the upgrade cannot replace. Move its contents into the \
                     data directory",
                    pgdata.join(&name).display()
                )));
            }
        }

        let oids = names_in(&pgdata.join(TABLESPACE_LINKS))?;
        let tablespaces = oids.iter().map(|oid| find_tablespace(pgdata, oid, major, new_major));
        let tablespaces = tablespaces.collect::<Result<_, _>>()?;

        let wal = pgdata.join(WAL_DIR);
        let wal = if is_moved(&wal)? { Some(wal.canonicalize().map_err(file_error("resolve", &wal))?) } else { None };
        Ok(Self { tablespaces, wal })
    }

    pub(crate) fn dirs(&self) -> impl Iterator<Item = &Path> {
        self.tablespaces.iter().map(|tablespace| tablespace.location.as_path()).chain(self.wal.as_deref())
    }
}

fn find_tablespace(pgdata: &Path, oid: &str, major: u32, new_major: u32) -> Result<Tablespace, UpgradeError> {
    let link = format!("{TABLESPACE_LINKS}/{oid}");
    let path = pgdata.join(&link);
    if !path.symlink_metadata().map_err(file_error("inspect", &path))?.is_symlink() {
        return Err(UpgradeError::Unsupported(format!(
            "{} is an in-place tablespace, which cannot be upgraded. Move its contents with `ALTER TABLE … SET \
             TABLESPACE`, then drop it",
            path.display()
        )));
    }

    let target = fs::read_link(&path).map_err(file_error("read", &path))?;
    let location = path.canonicalize().map_err(file_error("resolve", &path))?;
    if let Some(taken) = version_dirs(&location, new_major)?.first() {
        return Err(UpgradeError::Unsupported(format!(
            "{} exists already, and the upgrade needs that name for the tablespace. Move it away",
            location.join(taken).display()
        )));
    }

    match <[String; 1]>::try_from(version_dirs(&location, major)?) {
        Ok([version_dir]) => Ok(Tablespace { link, target, location, version_dir }),
        Err(found) => Err(UpgradeError::Unsupported(format!(
            "the tablespace in {} has {} directories of PostgreSQL {major} instead of one. Mount its disk, or move \
             away those of other servers",
            location.display(),
            found.len()
        ))),
    }
}

/// Returns the names of the directories of PostgreSQL `major` in a tablespace's location.
pub(crate) fn version_dirs(location: &Path, major: u32) -> Result<Vec<String>, PgError> {
    let prefix = format!("PG_{major}_");
    Ok(names_in(location)?.into_iter().filter(|name| name.starts_with(&prefix)).collect())
}

/// Returns whether an existing directory of the database is a symlink or a mount point, which must stay in place.
pub(crate) fn is_moved(path: &Path) -> Result<bool, PgError> {
    Ok(path.symlink_metadata().map_err(file_error("inspect", path))?.is_symlink() || is_mount_point(path))
}
