//! Completes a conversion, and later puts its result in the place of the old database.
//!
//! All that needs space is done before the commit, so that an installation consists of renames. It keeps no journal of
//! them: an entry that is still in the attempt's directory has not been installed, so the entry of that name in the
//! data directory is still the old one.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use hasup_base::sys::optional;
use hasup_postgres::guard::procs::is_postgres_in_data_dir;
use hasup_postgres::layout::exists;
use hasup_postgres::node_local_files::{SYMLINKABLE_DIRS, copy_recursively, empty_dir, stays_in_place};
use hasup_postgres::{PgError, PostgresLayout, file_error};
use serde::{Deserialize, Serialize};

use crate::UpgradeError;
use crate::attempt::{Attempt, lock, read_json};
use crate::files::{self, Access, is_present, names_in};
use crate::volumes::{TABLESPACE_LINKS, Volumes, WAL_DIR, is_moved};

pub(crate) const CONTROL_FILE: &str = "global/pg_control";
pub(crate) const VERSION_FILE: &str = "PG_VERSION";
/// The files that the old server or its base backup may have left, and that the new version must not find.
const OBSOLETE_FILES: [&str; 5] =
    ["backup_label.old", "backup_manifest", "postmaster.opts", "postmaster.pid", "tablespace_map.old"];

/// A hash of the old database's control file, which changes at each start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fingerprint([u8; 32]);

pub(crate) fn fingerprint(layout: &PostgresLayout) -> Result<Fingerprint, PgError> {
    let path = layout.pgdata.join(CONTROL_FILE);
    Ok(Fingerprint(blake3::hash(&fs::read(&path).map_err(file_error("read", &path))?).into()))
}

/// The record of a complete conversion.
#[derive(Debug, Serialize, Deserialize)]
struct Conversion {
    /// The state of the old database from which the conversion was made.
    fingerprint: Fingerprint,
    /// The names of the new entries of a moved `pg_wal`.
    wal_entries: Vec<String>,
    /// The other directories that were moved. They stay in place, and a new database needs nothing in them.
    emptied_dirs: Vec<String>,
}

/// Makes the attempt's new data directory ready for an installation, and durable. `written` lists its directories, and
/// its files that may not be on disk yet.
pub(crate) fn seal(
    attempt: &Attempt,
    volumes: &Volumes,
    mut written: Vec<PathBuf>,
    fingerprint: Fingerprint,
) -> Result<(), UpgradeError> {
    let data = attempt.new_data();
    Access::Owner.create_dir(&attempt.former())?;
    for volume in volumes.dirs() {
        Access::Owner.create_dir(&attempt.dir_in(volume).join("former"))?;
        written.extend([volume.to_owned(), attempt.dir_in(volume)]);
    }
    files::sync_all(&written)?;

    let mut changed = vec![attempt.dir.clone(), data.clone(), data.join(TABLESPACE_LINKS)];
    for tablespace in &volumes.tablespaces {
        let link = data.join(&tablespace.link);
        files::remove(&link)?;
        symlink(&tablespace.target, &link).map_err(file_error("create", &link))?;
    }

    let mut wal_entries = Vec::new();
    if let Some(wal) = &volumes.wal {
        let staged = attempt.dir_in(wal).join("new");
        copy_recursively(&attempt.layout, &data.join(WAL_DIR), &staged).map_err(file_error("write", &staged))?;
        files::remove(&data.join(WAL_DIR))?;
        wal_entries = names_in(&staged)?;
        changed.push(attempt.dir_in(wal));
    }

    let mut emptied_dirs = Vec::new();
    for name in SYMLINKABLE_DIRS.into_iter().filter(|name| *name != WAL_DIR) {
        let current = attempt.layout.pgdata.join(name);
        if is_present(&current)? && is_moved(&current)? {
            files::remove(&data.join(name))?;
            emptied_dirs.push(name.to_owned());
        }
    }

    files::sync_all(&changed)?;
    let conversion = Conversion { fingerprint, wal_entries, emptied_dirs };
    Ok(attempt.layout.write_json(&attempt.converted_file(), &conversion)?)
}

/// Returns the attempt's conversion, unless there is none or it is outdated.
fn valid_conversion(attempt: &Attempt) -> Result<Option<Conversion>, PgError> {
    let Some(conversion) = read_json::<Conversion>(&attempt.converted_file())? else { return Ok(None) };
    // A start of the old version changes the linked files, but not the converted catalogs.
    let is_valid = exists(&attempt.installing_marker())?
        || (exists(&attempt.layout.pgdata.join(CONTROL_FILE))?
            && fingerprint(&attempt.layout)? == conversion.fingerprint);
    Ok(is_valid.then_some(conversion))
}

/// Returns whether [`install`] can install the attempt `id`, or has done so. That ends when the old version is started
/// again, and with [`clean_up`](crate::clean_up).
///
/// # Errors
/// A file cannot be read.
pub fn is_converted(layout: &PostgresLayout, id: u64) -> Result<bool, UpgradeError> {
    Ok(valid_conversion(&Attempt::new(layout, id))?.is_some())
}

/// Returns the attempt whose installation was interrupted. Neither version can start until [`install`] has finished it.
///
/// # Errors
/// A file cannot be read.
pub fn incomplete_install(layout: &PostgresLayout) -> Result<Option<u64>, UpgradeError> {
    for attempt in Attempt::all(layout)? {
        if attempt.is_install_incomplete()? {
            return Ok(attempt.id());
        }
    }
    Ok(None)
}

/// Replaces the stopped old database with the conversion of the attempt `id`, ready to start as a standby. Blocks on
/// disk I/O. It is idempotent until [`clean_up`](crate::clean_up), which removes the former database, and continues
/// after a crash at any point.
///
/// # Errors
/// The attempt has no valid conversion, PostgreSQL is running, or a file cannot be moved.
pub fn install(layout: &PostgresLayout, id: u64) -> Result<(), UpgradeError> {
    install_observed(layout, id, || Ok(()))
}

/// Like [`install`], but calls `after_step` after each change. An error from it interrupts the installation.
///
/// # Errors
/// Those of [`install`] and of `after_step`.
pub fn install_observed(
    layout: &PostgresLayout,
    id: u64,
    mut after_step: impl FnMut() -> io::Result<()>,
) -> Result<(), UpgradeError> {
    let attempt = Attempt::new(layout, id);
    let _lock = lock(layout)?;
    if exists(&attempt.installed_marker())? {
        return Ok(());
    }
    let conversion = valid_conversion(&attempt)?.ok_or(UpgradeError::NotConverted)?;
    let volumes = attempt.volumes()?;
    let mut step_done = || after_step().map_err(file_error("install the upgraded database in", &layout.pgdata));

    if !exists(&attempt.installing_marker())? {
        require_stopped(layout)?;
        layout.write(&attempt.installing_marker(), b"")?;
        step_done()?;
    }

    for (from, to) in remaining_renames(&attempt, &volumes, &conversion)? {
        fs::rename(&from, &to).map_err(file_error("move", &from))?;
        step_done()?;
    }
    for name in &conversion.emptied_dirs {
        empty_dir(&layout.pgdata.join(name))?;
    }
    layout.put_standby_signal()?;

    // These include the directories that only an interrupted run has changed.
    let mut changed = vec![attempt.new_data(), attempt.former(), attempt.former().join("global")];
    changed.extend(volumes.dirs().flat_map(|volume| [volume.to_owned(), attempt.dir_in(volume).join("former")]));
    changed.extend(volumes.tablespaces.iter().map(|tablespace| attempt.location_in(&tablespace.location)));
    changed.extend(volumes.wal.iter().map(|wal| attempt.dir_in(wal).join("new")));
    changed.extend(conversion.emptied_dirs.iter().map(|name| layout.pgdata.join(name)));
    files::sync_all(&changed)?;

    layout.write(&attempt.installed_marker(), b"")?;
    Ok(step_done()?)
}

/// Returns the renames that complete the installation, in order. No server can start between the first and the last.
fn remaining_renames(
    attempt: &Attempt,
    volumes: &Volumes,
    conversion: &Conversion,
) -> Result<Vec<(PathBuf, PathBuf)>, PgError> {
    let pgdata = &attempt.layout.pgdata;
    let data = attempt.new_data();
    let mut renames = Vec::new();
    let mut move_if_present = |name: &str, from: &Path, to: &Path| {
        renames.extend(is_present(&from.join(name))?.then(|| (from.join(name), to.join(name))));
        Ok::<_, PgError>(())
    };

    for tablespace in &volumes.tablespaces {
        let location = &tablespace.location;
        let staged = attempt.location_in(location);
        move_if_present(&tablespace.version_dir, location, &attempt.dir_in(location).join("former"))?;
        for name in names_in(&staged)?.iter().filter(|name| **name != tablespace.version_dir) {
            move_if_present(name, &staged, location)?;
        }
    }

    if let Some(wal) = &volumes.wal {
        let staged = attempt.dir_in(wal).join("new");
        let pending = BTreeSet::from_iter(names_in(&staged)?);
        let is_installed = |name: &String| conversion.wal_entries.contains(name) && !pending.contains(name);
        for name in names_in(wal)?.iter().filter(|name| !stays_in_place(name) && !is_installed(name)) {
            move_if_present(name, wal, &attempt.dir_in(wal).join("former"))?;
        }
        pending.iter().try_for_each(|name| move_if_present(name, &staged, wal))?;
    }

    OBSOLETE_FILES.iter().try_for_each(|name| move_if_present(name, pgdata, &attempt.former()))?;
    for name in names_in(&data)?.iter().filter(|name| *name != VERSION_FILE) {
        move_if_present(name, pgdata, &attempt.former())?;
        move_if_present(name, &data, pgdata)?;
    }
    // This file is replaced atomically, as a directory without it counts as having no database.
    move_if_present(VERSION_FILE, &data, pgdata)?;

    // Like `pg_upgrade`, keep the old version from ever starting on the files that both share.
    let control = pgdata.join(CONTROL_FILE);
    if is_present(&data.join(CONTROL_FILE))? && is_present(&control)? {
        renames.insert(0, (control.clone(), control.with_extension("old")));
    }
    Ok(renames)
}

/// Fails if a server is running in the data directory.
pub(crate) fn require_stopped(layout: &PostgresLayout) -> Result<(), UpgradeError> {
    let path = layout.pgdata.join("postmaster.pid");
    let bytes = optional::read(&path).map_err(file_error("read", &path))?.unwrap_or_default();
    // A single-user backend writes its process id with a minus sign.
    let pid = String::from_utf8_lossy(&bytes).lines().next().and_then(|line| line.trim_matches('-').parse().ok());
    let is_running = pid.map_or(Ok(false), |pid| is_postgres_in_data_dir(pid, &layout.pgdata));
    if is_running.map_err(file_error("find the server of", &layout.pgdata))? {
        return Err(UpgradeError::NotStopped { as_primary: false });
    }
    Ok(())
}
