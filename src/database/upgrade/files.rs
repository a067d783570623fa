//! Operations on the thousands of small files of a data directory, which become durable together at the end.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use hasup_base::sys::optional;
use hasup_postgres::{PgError, file_error};

/// The number of concurrent `fsync` calls. The file system merges them into one journal commit and one cache flush.
const SYNC_THREADS: usize = 32;

/// Who may read the files of a data directory. PostgreSQL takes this from the mode of the directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Owner,
    Group,
}

impl Access {
    pub(crate) fn of(pgdata: &Path) -> Result<Self, PgError> {
        let mode = fs::metadata(pgdata).map_err(file_error("inspect", pgdata))?.mode();
        Ok(if mode & 0o750 == 0o750 { Self::Group } else { Self::Owner })
    }

    /// Creates a directory whose parent exists.
    pub(crate) fn create_dir(self, path: &Path) -> Result<(), PgError> {
        DirBuilder::new().mode(0o700).create(path).map_err(file_error("create directory", path))?;
        self.admit_group(path, 0o750)
    }

    /// Creates a file. Fails if it exists, so that nothing is ever written through a hard link.
    pub(crate) fn create_file(self, path: &Path) -> Result<File, PgError> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        let file = file.map_err(file_error("create", path))?;
        self.admit_group(path, 0o640)?;
        Ok(file)
    }

    fn admit_group(self, path: &Path, mode: u32) -> Result<(), PgError> {
        match self {
            Self::Owner => Ok(()),
            Self::Group => {
                fs::set_permissions(path, Permissions::from_mode(mode)).map_err(file_error("set the mode of", path))
            }
        }
    }
}

/// Returns the sorted names in a directory; none if it does not exist.
pub(crate) fn names_in(dir: &Path) -> Result<Vec<String>, PgError> {
    let entries = optional::read_dir(dir).map_err(file_error("list", dir))?;
    let mut names: Vec<_> = entries.iter().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    Ok(names)
}

/// Returns whether `path` exists, even as a symlink without a target.
pub(crate) fn is_present(path: &Path) -> Result<bool, PgError> {
    Ok(optional::found(path.symlink_metadata()).map_err(file_error("inspect", path))?.is_some())
}

/// A file or directory that [`walk`] has found.
#[derive(Debug)]
pub(crate) struct Found {
    /// The path relative to the root of the walk.
    pub(crate) path: String,
    pub(crate) metadata: Metadata,
}

/// Appends `path` and everything below it to `found`, each directory before its contents. Follows symlinks, and omits
/// the entries that vanish meanwhile or whose path `is_wanted` refuses.
pub(crate) fn walk(
    root: &Path,
    path: String,
    is_wanted: &impl Fn(&str) -> bool,
    found: &mut Vec<Found>,
) -> Result<(), PgError> {
    if !is_wanted(&path) {
        return Ok(());
    }
    let full = root.join(&path);
    let Some(metadata) = optional::metadata(&full).map_err(file_error("inspect", &full))? else { return Ok(()) };

    let names = if metadata.is_dir() { names_in(&full)? } else { Vec::new() };
    let children: Vec<_> = names.iter().map(|name| format!("{path}/{name}")).collect();
    found.push(Found { path, metadata });
    children.into_iter().try_for_each(|child| walk(root, child, is_wanted, found))
}

/// Returns the last component of a relative path.
pub(crate) fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// Removes a file or a whole directory, without syncing. Succeeds if it does not exist.
pub(crate) fn remove(path: &Path) -> Result<(), PgError> {
    hasup_postgres::node_local_files::remove_recursively(path).map_err(file_error("remove", path))
}

/// Makes files and directories durable. Unlike `syncfs`, it does not wait for what other programs have written.
pub(crate) fn sync_all(paths: &[PathBuf]) -> Result<(), PgError> {
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some(path) = paths.get(next.fetch_add(1, Ordering::Relaxed)) {
            File::open(path).and_then(|file| file.sync_all()).map_err(file_error("make durable", path))?;
        }
        Ok(())
    };

    thread::scope(|scope| {
        // The calling thread does the work of those that cannot be started.
        let spawn = |_| thread::Builder::new().name("upgrade-sync".to_owned()).spawn_scoped(scope, work).ok();
        let helpers: Vec<_> = (1..SYNC_THREADS.min(paths.len())).filter_map(spawn).collect();
        work()?;
        helpers
            .into_iter()
            .try_for_each(|helper| helper.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
