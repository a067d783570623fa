//! Removes what an upgrade leaves behind: the files of its attempts, and the database that was kept as the way back.

use hasup_base::sys::optional;
use hasup_postgres::layout::{exists, remove_file, sync_dir};
use hasup_postgres::node_local_files::{SYMLINKABLE_DIRS, empty_dir, is_node_local, stays_in_place};
use hasup_postgres::{PgError, PostgresLayout, file_error};

use crate::attempt::{Attempt, lock};
use crate::files::{self, names_in};
use crate::install::{CONTROL_FILE, VERSION_FILE, incomplete_install, require_stopped};
use crate::volumes::{TABLESPACE_LINKS, is_moved, version_dirs};
use crate::{UpgradeError, processes};

/// Kills the processes of all attempts and deletes their files, including the former database after an installation.
/// The current database is not touched, and may be running. Blocks on disk I/O; idempotent.
///
/// # Errors
/// An installation is incomplete, or a file cannot be removed.
pub fn clean_up(layout: &PostgresLayout) -> Result<(), UpgradeError> {
    let staging = layout.upgrade_staging_dir();
    if !exists(staging.path())? {
        return Ok(());
    }

    let _lock = lock(layout)?;
    staging.ensure_not_foreign()?;
    if let Some(id) = incomplete_install(layout)? {
        return Err(UpgradeError::InstallIncomplete { id });
    }

    Attempt::all(layout)?.iter().try_for_each(Attempt::remove)?;
    processes::remove_socket_dirs(layout);
    Ok(staging.remove()?)
}

/// Deletes the stopped database with its tablespaces and its WAL, so that a base backup of any version can follow. The
/// node's own files stay, and so do the symlinks to moved directories. Blocks on disk I/O, and continues after a crash.
///
/// # Errors
/// PostgreSQL is running, an installation is incomplete, or a file cannot be removed.
pub fn discard_database(layout: &PostgresLayout) -> Result<(), UpgradeError> {
    require_stopped(layout)?;
    clean_up(layout)?;

    // The version file is removed last.
    let pgdata = &layout.pgdata;
    let version_file = pgdata.join(VERSION_FILE);
    let version = optional::read_to_string(&version_file).map_err(file_error("read", &version_file))?;
    let Some(version) = version else { return Ok(()) };
    let major = version.trim().parse().map_err(|_| PgError::Malformed {
        path: version_file.clone(),
        what: "version number",
        detail: version.clone(),
    })?;
    remove_file(&pgdata.join(CONTROL_FILE))?;

    // A location may also hold the tablespace of a server of another version.
    for oid in names_in(&pgdata.join(TABLESPACE_LINKS))? {
        let location = pgdata.join(TABLESPACE_LINKS).join(oid);
        for name in version_dirs(&location, major)? {
            files::remove(&location.join(name))?;
            sync_dir(&location)?;
        }
    }

    for name in names_in(pgdata)? {
        let path = pgdata.join(&name);
        if is_node_local(&name) || stays_in_place(&name) || path == version_file || path == layout.adopted_file() {
            continue;
        }
        if SYMLINKABLE_DIRS.contains(&name.as_str()) && is_moved(&path)? {
            empty_dir(&path)?;
            sync_dir(&path)?;
        } else {
            files::remove(&path)?;
        }
    }
    sync_dir(pgdata)?;
    Ok(remove_file(&version_file)?)
}
