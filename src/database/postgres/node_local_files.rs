//! Preserves the node-local files in a data directory when a rewind or base backup replaces the rest with another
//! node's.
//!
//! | in the data directory | after a rewind or rebuild | in a node's first base backup |
//! |---|---|---|
//! | the database: `base`, `global`, `pg_*`, … | the other node's | the other node's |
//! | `hasup-adopted.conf` | the other node's | the other node's |
//! | `postgresql.conf`, `postgresql.auto.conf`, `pg_hba.conf`, `pg_ident.conf` | the node's own | the other node's, even if they are symlinks there |
//! | everything else: `conf.d`, `log`, `pg_hosts.conf`, certificates, scripts | the node's own; the other node's if it had none | the other node's, except symlinks |
//! | the data directory itself as a symlink or a mount point | unchanged | |
//! | `pg_wal` and other database directories that are symlinks | symlinks to the same targets | directories |
//!
//! So one node's private keys, logs and settings never replace another's.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::layout::{PostgresLayout, exists, is_dir, is_symlink, remove_dir, remove_file, sync_dir};
use super::{PgError, file_error};

/// Entries of a data directory that are node-local although their names start with `pg_`.
const NODE_LOCAL_PG_NAMES: [&str; 4] = ["pg_hba.conf", "pg_hosts.conf", "pg_ident.conf", "pg_log"];
/// Entries of a data directory that belong to the database or to the last server run, in addition to those that start
/// with `pg_`.
const DATABASE_ENTRIES: [&str; 13] = [
    "PG_VERSION",
    "backup_label",
    "backup_label.old",
    "backup_manifest",
    "base",
    "current_logfiles",
    "global",
    "hasup-adopted.conf",
    "lost+found",
    "postmaster.opts",
    "postmaster.pid",
    "tablespace_map",
    "tablespace_map.old",
];
/// The signal files that determine a server's role.
const SIGNAL_FILES: [&str; 3] = ["promote", "recovery.signal", "standby.signal"];
/// The database directories that a base backup includes even if they are symlinks. It skips all other symlinks.
pub const SYMLINKABLE_DIRS: [&str; 8] =
    ["pg_dynshmem", "pg_notify", "pg_replslot", "pg_serial", "pg_snapshots", "pg_stat_tmp", "pg_subtrans", "pg_wal"];

/// Returns whether an entry of a data directory is node-local, as opposed to part of the database.
pub fn is_node_local(name: &str) -> bool {
    let begins = |beginning: &&str| name.starts_with(beginning);
    let is_of_database =
        ["pg_", "pgsql_tmp"].iter().any(begins) || DATABASE_ENTRIES.contains(&name) || SIGNAL_FILES.contains(&name);
    NODE_LOCAL_PG_NAMES.contains(&name) || !(is_of_database || is_staging_dir_name(name))
}

/// Returns whether `name` is that of one of hasup's staging directories in or next to a data directory.
pub(crate) fn is_staging_dir_name(name: &str) -> bool {
    name.starts_with('.') && name.contains(".hasup-")
}

/// Returns whether an entry of a data directory is never moved or removed: a staging directory or `lost+found`.
pub fn stays_in_place(name: &str) -> bool {
    is_staging_dir_name(name) || name == "lost+found"
}

pub(crate) fn list_entries(folder: &Path) -> Result<Vec<(String, PathBuf)>, PgError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).map_err(file_error("list", folder))? {
        let entry = entry.map_err(file_error("list", folder))?;
        found.push((entry.file_name().to_string_lossy().into_owned(), entry.path()));
    }
    Ok(found)
}

/// Returns the node-local entries of `folder`, a current or former data directory. Tablespaces are never node-local,
/// wherever they are.
fn node_local_entries(layout: &PostgresLayout, folder: &Path) -> Result<Vec<(String, PathBuf)>, PgError> {
    let place = layout.resolved_pgdata();
    let mut spaces = BTreeSet::new();
    for links in [folder, &layout.pgdata].map(|data| data.join("pg_tblspc")) {
        if !is_dir(&links)? {
            continue;
        }
        for (_, link) in list_entries(&links)? {
            if !is_symlink(&link)? {
                continue;
            }
            let target = fs::read_link(&link).map_err(file_error("read", &link))?;
            if let Ok(inside) = target.strip_prefix(&layout.pgdata).or_else(|_| target.strip_prefix(&place)) {
                spaces.extend(inside.iter().next().map(|name| name.to_string_lossy().into_owned()));
            }
        }
    }
    Ok(list_entries(folder)?.into_iter().filter(|(name, _)| is_node_local(name) && !spaces.contains(name)).collect())
}

/// Moves the node-local files aside before the data is replaced with another node's. `pg_rewind` would overwrite or
/// remove them, and fails on symlinks. Idempotent: files already moved aside are kept.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub(crate) fn stash_node_local_files(layout: &PostgresLayout) -> Result<(), PgError> {
    let holder = layout.own_files_staging_dir();
    for (name, path) in node_local_entries(layout, &layout.pgdata)? {
        let aside = holder.data();
        let to = aside.join(&name);
        if is_symlink(&to)? || exists(&to)? {
            continue;
        }
        holder.create(layout)?;
        layout.make_dir(&aside)?;
        if let Err(error) = move_replacing(layout, &path, &to) {
            // PostgreSQL's user may not have access to a directory of root.
            tracing::warn!(%error, "could not move {} aside while the database is replaced", path.display());
        }
    }
    sync_dir(&layout.pgdata)
}

/// Moves the stashed node-local files back into the data directory and removes their staging directory. Idempotent.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub fn restore_node_local_files(layout: &PostgresLayout) -> Result<(), PgError> {
    let holder = layout.own_files_staging_dir();
    let aside = holder.data();
    if is_dir(&aside)? && !restore_node_local_files_from(layout, &aside)? {
        tracing::warn!("files of this node are left in {}: put them into the data directory yourself", aside.display());
        return Ok(());
    }
    holder.remove()
}

/// Moves the node-local files from `aside`, a replaced data directory, into the current one. Returns whether all were
/// moved. Idempotent.
///
/// # Errors
/// Fails if a directory cannot be listed or written.
pub(crate) fn restore_node_local_files_from(layout: &PostgresLayout, aside: &Path) -> Result<bool, PgError> {
    let mut is_all = true;
    for (name, path) in node_local_entries(layout, aside)? {
        if let Err(error) = move_replacing(layout, &path, &layout.pgdata.join(&name)) {
            tracing::warn!(%error, "could not move {} from the old data directory to the new one", path.display());
            is_all = false;
        }
    }
    sync_dir(&layout.pgdata)?;
    Ok(is_all)
}

/// Moves the contents of the data directory to `aside`. Node-local entries that cannot be moved stay.
///
/// # Errors
/// Fails if a part of the database cannot be moved.
pub(crate) fn move_data_aside(layout: &PostgresLayout, aside: &Path) -> Result<(), PgError> {
    let place = layout.resolved_pgdata();
    for (name, path) in list_entries(&place)?.into_iter().filter(|(name, _)| !stays_in_place(name)) {
        match move_replacing(layout, &path, &aside.join(&name)) {
            Err(error) if is_node_local(&name) => tracing::warn!(%error, "could not move {}: it stays", path.display()),
            moved => moved.map_err(file_error("move aside", &path))?,
        }
    }
    sync_dir(aside)?;
    sync_dir(&place)
}

/// Moves the contents of `from` into `to`, which is the data directory or a directory in it. Node-local directories
/// that are still in `to` are kept.
///
/// # Errors
/// Fails if an entry cannot be moved, for example because the disk is full.
pub(crate) fn move_contents(layout: &PostgresLayout, from: &Path, to: &Path) -> Result<(), PgError> {
    for (name, path) in list_entries(from)?.into_iter().filter(|(name, _)| !stays_in_place(name)) {
        let target = to.join(&name);
        if !(is_node_local(&name) && is_dir(&target)?) {
            move_replacing(layout, &path, &target).map_err(file_error("move", &path))?;
        }
    }
    sync_dir(to)
}

/// Moves `from` to `to`, replacing what is there. Works across file systems.
fn move_replacing(layout: &PostgresLayout, from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            remove_recursively(to)?;
            copy_recursively(layout, from, to)?;
            remove_recursively(from)
        }
        Err(error) if is_target_conflict(&error) => {
            remove_recursively(to)?;
            fs::rename(from, to)
        }
        done => done,
    }
}

/// Returns whether a rename failed because the target is a non-empty directory or an entry of another type.
fn is_target_conflict(error: &io::Error) -> bool {
    use ErrorKind::{AlreadyExists, DirectoryNotEmpty, IsADirectory, NotADirectory};
    [AlreadyExists, DirectoryNotEmpty, IsADirectory, NotADirectory].contains(&error.kind())
}

/// Removes a file, a symlink or a whole directory, without syncing. Succeeds if it does not exist.
pub fn remove_recursively(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Copies a file, a symlink or a whole directory with its modes, and syncs the copy.
pub fn copy_recursively(layout: &PostgresLayout, from: &Path, to: &Path) -> io::Result<()> {
    let found = from.symlink_metadata()?;
    if found.is_symlink() {
        return std::os::unix::fs::symlink(fs::read_link(from)?, to);
    }
    if found.is_dir() {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            copy_recursively(layout, &entry.path(), &to.join(entry.file_name()))?;
        }
    } else {
        fs::copy(from, to)?;
    }
    fs::set_permissions(to, found.permissions())?;
    if let Some((user, group)) = layout.owner {
        std::os::unix::fs::chown(to, Some(user), Some(group))?;
    }
    fs::File::open(to)?.sync_all()
}

/// Rewrites relative symlinks among [`SYMLINKABLE_DIRS`] as absolute ones, because the data directory is about to be
/// moved.
///
/// # Errors
/// Fails if a symlink cannot be written.
pub(crate) fn make_symlinks_absolute(layout: &PostgresLayout) -> Result<(), PgError> {
    let place = layout.resolved_pgdata();
    for path in SYMLINKABLE_DIRS.map(|name| place.join(name)) {
        if let Some(target) = fs::read_link(&path).ok().filter(|target| target.is_relative()) {
            let beside = path.with_extension("new");
            remove_file(&beside)?;
            let target = place.join(target);
            std::os::unix::fs::symlink(target.canonicalize().unwrap_or(target), &beside)
                .map_err(file_error("link", &beside))?;
            fs::rename(&beside, &path).map_err(file_error("link", &path))?;
        }
    }
    Ok(())
}

/// Returns the database directories in `old` that are symlinks to directories, with their targets.
pub(crate) fn symlinked_dirs(old: &Path) -> Vec<(String, PathBuf)> {
    let target = |name: &&str| {
        let target = fs::read_link(old.join(name)).ok().filter(|target| target.is_absolute() && target.is_dir())?;
        Some(((*name).to_owned(), target))
    };
    SYMLINKABLE_DIRS.iter().filter_map(target).collect()
}

/// Removes the contents of a directory, except staging directories and `lost+found`.
///
/// # Errors
/// Fails if an entry cannot be removed.
pub fn empty_dir(folder: &Path) -> Result<(), PgError> {
    for (_, path) in list_entries(folder)?.into_iter().filter(|(name, _)| !stays_in_place(name)) {
        remove_recursively(&path).map_err(file_error("remove", &path))?;
    }
    Ok(())
}

/// Moves the contents of the directory `name` in the data directory to `target`, and replaces it with a symlink to
/// `target`. Idempotent.
///
/// # Errors
/// Fails if an entry cannot be moved, for example because the disk is full.
pub(crate) fn replace_dir_with_symlink(layout: &PostgresLayout, name: &str, target: &Path) -> Result<(), PgError> {
    let place = layout.pgdata.join(name);
    if is_symlink(&place)? {
        return Ok(());
    }
    if is_dir(&place)? {
        for entry in list_entries(&place)? {
            move_replacing(layout, &entry.1, &target.join(entry.0)).map_err(file_error("move", &entry.1))?;
        }
        sync_dir(target)?;
        remove_dir(&place)?;
    }
    std::os::unix::fs::symlink(target, &place).map_err(file_error("link", &place))?;
    sync_dir(&layout.pgdata)
}

/// Returns a message with a hint for each entry of `pgdata` that would prevent a complete base backup. PostgreSQL runs
/// as `user`.
pub fn base_backup_blockers(pgdata: &Path, user: u32) -> Vec<String> {
    let listed = |folder: &Path| list_entries(folder).unwrap_or_default();
    let databases = listed(&pgdata.join("base")).into_iter().map(|(_, path)| path);
    let top = listed(pgdata);
    let is_meant = |name: &str| SYMLINKABLE_DIRS.contains(&name) || SIGNAL_FILES.contains(&name);
    let is_of_database = |name: &str| !is_node_local(name) && !stays_in_place(name) && !is_meant(name);
    let parts = top.iter().filter(|(name, _)| is_of_database(name)).map(|(_, path)| path.clone());
    let mut found = Vec::new();
    for path in parts.chain(databases).filter(|path| path.is_symlink()) {
        found.push(format!(
            "{} is a link, and base backups leave out its target. Stop PostgreSQL, and replace the link with its \
             target. To use another disk, make the whole data directory a link",
            path.display()
        ));
    }
    for (_, path) in top.iter().filter(|(name, path)| !stays_in_place(name) && is_unreadable_by(path, user)) {
        found.push(format!(
            "PostgreSQL's user cannot read {}, so no node can copy the database. Change its owner, or move it out of the \
             data directory",
            path.display()
        ));
    }
    found
}

/// Returns whether `user` lacks read access to a file or directory, judging by its owner, group and mode.
fn is_unreadable_by(path: &Path, user: u32) -> bool {
    let Ok(found) = path.symlink_metadata() else { return false };
    if found.is_symlink() || user == 0 {
        return false;
    }
    let needed = if found.is_dir() { 0o5 } else { 0o4 };
    let is_in_group = || {
        let user = nix::unistd::User::from_uid(user.into()).ok().flatten();
        let groups = user.and_then(|user| {
            let name = std::ffi::CString::new(user.name).ok()?;
            nix::unistd::getgrouplist(&name, user.gid).ok()
        });
        groups.is_none_or(|groups| groups.iter().any(|group| group.as_raw() == found.gid()))
    };
    let shift = if found.uid() == user {
        6
    } else if is_in_group() {
        3
    } else {
        0
    };
    (found.mode() >> shift) & needed != needed
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn prepared_layout(folder: &Path) -> PostgresLayout {
        let layout = PostgresLayout::new(folder);
        layout.prepare().unwrap();
        fs::create_dir(&layout.pgdata).unwrap();
        layout
    }

    #[test]
    fn config_files_and_unknown_entries_are_node_local() {
        for own in [
            "postgresql.conf",
            "pg_hba.conf",
            "postgresql.auto.conf",
            "conf.d",
            "server.key",
            "log",
            "pg_hosts.conf",
            "pg_log",
            ".psqlrc",
        ] {
            assert!(is_node_local(own), "{own}");
        }
        for other in [
            "base",
            "pg_wal",
            "pg_new_in_20",
            "PG_VERSION",
            "hasup-adopted.conf",
            "pgsql_tmp.hasup",
            ".pgdata.hasup-old",
        ] {
            assert!(!is_node_local(other), "{other}");
        }
    }

    #[test]
    fn node_local_files_are_restored_over_the_other_nodes_idempotently() {
        let folder = tempfile::tempdir().unwrap();
        let layout = prepared_layout(folder.path());
        let path = |name: &str| layout.pgdata.join(name);
        symlink("/etc/hostname", path("pg_hba.conf")).unwrap();
        fs::write(path("server.key"), "own").unwrap();
        fs::create_dir(path("conf.d")).unwrap();
        fs::write(path("conf.d/a.conf"), "own").unwrap();
        fs::write(path("PG_VERSION"), "15").unwrap();
        // PostgreSQL warns about a tablespace inside the data directory, but accepts it.
        for made in ["pg_tblspc", "space"] {
            fs::create_dir(path(made)).unwrap();
        }
        symlink(path("space"), path("pg_tblspc/16400")).unwrap();
        stash_node_local_files(&layout).unwrap();
        assert_eq!(list_entries(&layout.pgdata).unwrap().len(), 3, "only the database stays");
        // An interrupted rewind has copied the other node's files.
        fs::write(path("pg_hba.conf"), "theirs").unwrap();
        fs::create_dir(path("conf.d")).unwrap();
        fs::write(path("conf.d/b.conf"), "theirs").unwrap();
        fs::write(path("more"), "theirs").unwrap();
        stash_node_local_files(&layout).unwrap();
        for _ in 0..2 {
            restore_node_local_files(&layout).unwrap();
            assert!(path("pg_hba.conf").is_symlink());
            assert_eq!(fs::read_to_string(path("server.key")).unwrap(), "own");
            assert_eq!(list_entries(&path("conf.d")).unwrap().len(), 1);
            assert_eq!(fs::read_to_string(path("conf.d/a.conf")).unwrap(), "own");
            assert_eq!(fs::read_to_string(path("more")).unwrap(), "theirs");
            assert!(!layout.own_files_staging_dir().path().exists());
        }
    }

    #[test]
    fn obstacles_to_a_complete_base_backup_are_reported() {
        let folder = tempfile::tempdir().unwrap();
        let layout = prepared_layout(folder.path());
        for name in ["base", "elsewhere", "global", "pg_xact"] {
            fs::create_dir(layout.pgdata.join(name)).unwrap();
        }
        let link = |name: &str| symlink(folder.path(), layout.pgdata.join(name)).unwrap();
        for fine in ["pg_wal", "conf.d", "pg_stat_tmp", "standby.signal"] {
            link(fine);
        }
        let user = fs::metadata(&layout.pgdata).unwrap().uid() + 1;
        for (name, mode) in [("elsewhere", 0o755), ("base", 0o755), ("global", 0o755), ("pg_xact", 0o700)] {
            fs::set_permissions(layout.pgdata.join(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        let told = base_backup_blockers(&layout.pgdata, user);
        assert!(told.len() == 1 && told[0].contains("cannot read") && told[0].contains("pg_xact"), "{told:?}");
        link("base/16384");
        link("pg_multixact");
        let told = base_backup_blockers(&layout.pgdata, user - 1);
        assert!(told.len() == 2 && told.iter().all(|told| told.contains("is a link")), "{told:?}");
    }
}
