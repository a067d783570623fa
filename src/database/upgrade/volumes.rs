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
        let volumes = Self { tablespaces, wal };

        let resolve = |path: &Path| path.canonicalize().map_err(file_error("resolve", path));
        let mut emptied = Vec::new();
        for name in
            names_in(pgdata)?.iter().filter(|name| SYMLINKABLE_DIRS.contains(&name.as_str()) && *name != WAL_DIR)
        {
            if is_moved(&pgdata.join(name))? {
                emptied.push(resolve(&pgdata.join(name))?);
            }
        }
        volumes.require_no_nesting(&resolve(pgdata)?, &emptied)?;
        Ok(volumes)
    }

    /// Fails if installing the new version would move or delete a tablespace, the WAL or `pgdata` itself, because it lies
    /// in a directory that is replaced or `emptied`.
    fn require_no_nesting(&self, pgdata: &Path, emptied: &[PathBuf]) -> Result<(), UpgradeError> {
        let is_in_emptied_dir = |path: &Path| emptied.iter().any(|dir| path.starts_with(dir));
        let is_in_replaced_dir = |path: &Path| {
            let Ok(inside) = path.strip_prefix(pgdata) else { return false };
            let top = inside.iter().next().map(|name| name.to_string_lossy());
            top.is_none_or(|top| top == "base" || top == "global" || top.starts_with("pg_"))
        };
        let is_in_wal = |path: &Path| self.wal.as_ref().is_some_and(|wal| path.starts_with(wal));
        let is_in_tablespace =
            |path: &Path| self.tablespaces.iter().any(|it| path.starts_with(it.location.join(&it.version_dir)));

        let mut locations = self.tablespaces.iter().map(|tablespace| tablespace.location.as_path());
        let linked_wal = self.wal.as_deref().filter(|wal| *wal != pgdata.join(WAL_DIR));
        let nested = locations
            .find(|path| is_in_replaced_dir(path) || is_in_wal(path) || is_in_tablespace(path))
            .or(linked_wal.filter(|path| is_in_replaced_dir(path) || is_in_tablespace(path)))
            .or(Some(pgdata).filter(|path| is_in_wal(path)))
            .or(self.dirs().chain([pgdata]).find(|path| is_in_emptied_dir(path)));

        nested.map_or(Ok(()), |path| {
            Err(UpgradeError::Unsupported(format!(
                "{} lies in another directory of the database, whose contents the upgrade replaces. Move it out of that \
                 directory",
                path.display()
            )))
        })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_inside_a_directory_that_is_replaced_is_refused() {
        let rows: [(&[&str], Option<&str>, bool); 11] = [
            (&["/fast", "/fast/more", "/db/data/space"], Some("/fast/wal"), true),
            (&[], Some("/db/data/pg_wal"), true),
            (&[], Some("/db/data/moved_wal"), true),
            (&["/db/data/base/space"], None, false),
            (&["/db/data/pg_wal/space"], None, false),
            (&["/db/data"], None, false),
            (&["/wal/space"], Some("/wal"), false),
            (&["/fast", "/fast/PG_15_1/space"], None, false),
            (&["/fast"], Some("/fast/PG_15_1/wal"), false),
            (&[], Some("/db/data/global/wal"), false),
            (&[], Some("/db"), false),
        ];
        for (locations, wal, is_accepted) in rows {
            let tablespace = |location: &&str| Tablespace {
                link: String::new(),
                target: location.into(),
                location: location.into(),
                version_dir: "PG_15_1".to_owned(),
            };
            let volumes = Volumes { tablespaces: locations.iter().map(tablespace).collect(), wal: wal.map(Into::into) };
            let result = volumes.require_no_nesting(Path::new("/db/data"), &[]);
            assert_eq!(result.is_ok(), is_accepted, "{locations:?} {wal:?}");
        }
    }

    #[test]
    fn tablespace_inside_a_moved_directory_that_is_emptied_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        for dir in ["data/pg_wal", "data/pg_tblspc", "fast/space/PG_15_1", "other"] {
            fs::create_dir_all(path(dir)).unwrap();
        }
        std::os::unix::fs::symlink(path("fast/space"), path("data/pg_tblspc/16400")).unwrap();

        for name in SYMLINKABLE_DIRS.into_iter().filter(|name| *name != WAL_DIR) {
            for (target, is_accepted) in [("other", true), ("fast", false)] {
                let link = path("data").join(name);
                std::os::unix::fs::symlink(path(target), &link).unwrap();
                assert_eq!(Volumes::find(&path("data"), 15, 18).is_ok(), is_accepted, "{name} in {target}");
                fs::remove_file(link).unwrap();
            }
        }
    }
}
