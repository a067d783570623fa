//! The paths of a node's PostgreSQL directories and files, and helpers that write and remove files there.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use hasup_base::sys::fs::is_mount_point;
use hasup_base::sys::optional;
use hasup_base::types::Generation;
use rustix::fs::{Access, access};

use super::config::settings::quote_conf_value;
use super::{PgError, PostgresPrograms, file_error};

/// The paths of the directories and files of one node's PostgreSQL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostgresLayout {
    /// hasup's data directory on this node.
    pub data_dir: PathBuf,
    /// PostgreSQL's data directory; inside `data_dir` unless adopted.
    pub pgdata: PathBuf,
    /// The uid and gid that must own the files, if this process is root.
    pub owner: Option<(u32, u32)>,
}

/// Maximum number of symlinks followed to reach the data directory, the same as the kernel's limit.
const MAX_SYMLINK_DEPTH: u32 = 40;
/// The directory in which Debian's PostgreSQL has its Unix sockets.
const DEBIAN_SOCKET_DIR: &str = "/run/postgresql";
const STANDBY_SIGNAL: &str = "standby.signal";
/// The name of the file in the data directory that the `standby.signal` symlink points to.
const STANDBY_SIGNAL_TARGET: &str = "pgsql_tmp.standby.signal";
const STANDBY_SIGNAL_TEMP_NAME: &str = "pgsql_tmp.standby.signal.new";
/// Maximum length of a Unix socket path, given by the kernel's `sun_path`.
const SOCKET_PATH_BYTES_MAX: usize = 107;

impl PostgresLayout {
    /// Returns the layout of a data directory that hasup created.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        let data_dir = data_dir.into();
        Self { pgdata: data_dir.join("pgdata"), data_dir, owner: None }
    }

    /// Returns the directory with hasup's own files for PostgreSQL.
    pub fn config_dir(&self) -> PathBuf {
        self.data_dir.join("postgres")
    }

    /// Returns the path of `hasup.conf`, the configuration file that PostgreSQL is started with.
    pub fn config_file(&self) -> PathBuf {
        self.config_dir().join("hasup.conf")
    }

    /// Returns the path of `dynamic.conf`, which holds the settings that change at run time and is included last.
    pub fn dynamic_file(&self) -> PathBuf {
        self.config_dir().join("dynamic.conf")
    }

    /// Returns the path of `cluster.conf`, which holds the cluster-wide PostgreSQL settings.
    pub fn shared_settings_file(&self) -> PathBuf {
        self.config_dir().join("cluster.conf")
    }

    /// Returns the path of the file with the settings that are derived from the machine.
    pub fn sizing_file(&self) -> PathBuf {
        self.config_dir().join("sizing.conf")
    }

    /// Returns the line with which `hasup.conf` includes `sizing.conf`.
    pub(crate) fn sizing_include(&self) -> String {
        format!("include_if_exists {}", quote_conf_value(&self.sizing_file().to_string_lossy()))
    }

    /// Returns the path of the file with the defaults that apply only while logical slots exist.
    pub(crate) fn slot_sync_file(&self) -> PathBuf {
        self.config_dir().join("slot-sync.conf")
    }

    /// Returns the line with which `hasup.conf` includes `cluster.conf`.
    pub(crate) fn shared_settings_include(&self) -> String {
        format!("include_if_exists {}", quote_conf_value(&self.shared_settings_file().to_string_lossy()))
    }

    /// Returns the path of the file with the cluster-wide `pg_hba.conf` rules.
    pub fn shared_access_file(&self) -> PathBuf {
        self.config_dir().join("cluster-access.conf")
    }

    /// Returns the path of the `pg_hba.conf` file that hasup generates.
    pub fn hba_file(&self) -> PathBuf {
        self.config_dir().join("hba.conf")
    }

    /// Returns the marker file whose presence makes `hba.conf` admit the connection pool's role.
    pub(crate) fn pool_marker_file(&self) -> PathBuf {
        self.config_dir().join("pool-enabled")
    }

    /// Returns the path of the `pg_ident.conf` file that hasup generates, which maps certificates to roles.
    pub fn ident_file(&self) -> PathBuf {
        self.config_dir().join("ident.conf")
    }

    /// Returns the path of the server log, which receives PostgreSQL's standard output and error.
    pub fn log_file(&self) -> PathBuf {
        self.config_dir().join("postgres.log")
    }

    /// Returns the path of PostgreSQL's `external_pid_file`.
    pub fn external_pid_file(&self) -> PathBuf {
        self.config_dir().join("postgres.pid")
    }

    /// Returns the directory that keeps the originals of the files that an adoption replaced.
    pub fn originals_dir(&self) -> PathBuf {
        self.config_dir().join("adopted")
    }

    /// Returns the path of the password file with which this node logs in to other nodes' PostgreSQL if certificates
    /// cannot be used.
    pub fn nodes_passfile(&self) -> PathBuf {
        self.config_dir().join("nodes.pgpass")
    }

    /// Returns the path of the password file for the other site of a pair. That site is admitted while it exists.
    pub fn site_passfile(&self) -> PathBuf {
        self.config_dir().join("site.pgpass")
    }

    /// Returns the path of the other site's CA certificates.
    pub(crate) fn site_ca_file(&self) -> PathBuf {
        self.config_dir().join("site-ca.crt")
    }

    /// Returns the path of the CA certificates with which clients verify the servers if those may present a certificate
    /// from another CA.
    pub fn servers_ca_file(&self) -> PathBuf {
        self.config_dir().join("servers-ca.crt")
    }

    /// Returns the directory of PostgreSQL's Unix socket.
    pub fn socket_dir(&self) -> PathBuf {
        self.data_dir.join("sock")
    }

    /// Creates symlinks to the Unix socket in Debian's socket directory and in the server's built-in one, so that
    /// `psql` finds it without options.
    pub(crate) fn link_sockets(&self, port: u16, programs: &PostgresPrograms) {
        let built_in = programs.socket_directories().filter(|folder| folder.starts_with('/') && !folder.contains(','));
        for folder in std::iter::once(DEBIAN_SOCKET_DIR.to_owned()).chain(built_in) {
            self.link_socket(port, Path::new(&folder));
        }
    }

    /// Creates a symlink to the Unix socket in the directory `folder`. Another server's socket is left alone, and such
    /// a server replaces the symlink when it starts.
    fn link_socket(&self, port: u16, folder: &Path) {
        let name = format!(".s.PGSQL.{port}");
        let (own, link) = (self.socket_dir().join(&name), folder.join(&name));
        let found = fs::symlink_metadata(&link);
        if found.as_ref().is_ok_and(|found| !found.is_symlink() || exists(&link).unwrap_or(true)) {
            return;
        }
        let made =
            found.map_or(Ok(()), |_| fs::remove_file(&link)).and_then(|()| std::os::unix::fs::symlink(&own, &link));
        if let Err(error) = made {
            tracing::debug!(%error, link = %link.display(), "could not link PostgreSQL's socket for local clients");
        }
    }

    /// Returns the directory with the credentials for replication connections of one generation.
    pub fn generation_dir(&self, generation: Generation) -> PathBuf {
        self.config_dir().join(format!("g{generation}"))
    }

    /// Returns the directory that preserves WAL that a rewind or a base backup would discard.
    pub fn salvage_dir(&self) -> PathBuf {
        self.data_dir.join("salvage")
    }

    /// Returns the path of `pg_wal`.
    pub fn wal_dir(&self) -> PathBuf {
        self.pgdata.join("pg_wal")
    }

    /// Returns the path of `standby.signal`, which makes PostgreSQL start as a standby.
    pub fn standby_signal(&self) -> PathBuf {
        self.pgdata.join(STANDBY_SIGNAL)
    }

    /// Returns the path of the marker file of an adopted cluster. It is inside `pgdata` so that base backups include
    /// it.
    pub fn adopted_file(&self) -> PathBuf {
        self.pgdata.join("hasup-adopted.conf")
    }

    /// Returns whether the cluster was adopted, on this node or on the one that its data was copied from.
    ///
    /// An unreadable marker counts as present, so that hasup creates no role in an operator's database. PostgreSQL is
    /// not started with such a marker.
    pub fn is_adopted(&self) -> bool {
        exists(&self.adopted_file()).unwrap_or(true)
    }

    /// Returns the path of `pgdata` with symlinks resolved. An operator may have linked it to another disk.
    pub fn resolved_pgdata(&self) -> PathBuf {
        let mut place = self.pgdata.clone();
        for _ in 0..MAX_SYMLINK_DEPTH {
            let Ok(target) = fs::read_link(&place) else { break };
            place = place.parent().unwrap_or(Path::new("/")).join(target);
        }
        place
    }

    /// Returns whether `pgdata` cannot be replaced by a rename, because it is a mount point or its parent is not
    /// writable. It is then emptied and refilled, and hasup's staging directories are inside it.
    pub fn is_pgdata_immovable(&self) -> bool {
        let place = self.resolved_pgdata();
        let may_write = |folder: &Path| access(folder, Access::WRITE_OK | Access::EXEC_OK).is_ok();
        place.is_dir() && (is_mount_point(&place) || !place.parent().is_some_and(may_write))
    }

    /// Returns the staging directory in which a base backup is built before it replaces `pgdata`. It is on the same
    /// file system, so a rename suffices.
    pub fn new_data_staging_dir(&self) -> PgStagingDir {
        self.staging_dir("new")
    }

    /// Returns the staging directory in which an in-place restore prepares its copy, on the file system of `pgdata`.
    pub fn restore_staging_dir(&self) -> PgStagingDir {
        self.staging_dir("restore")
    }

    /// Returns the staging directory in which a major upgrade converts the database, on the file system of `pgdata`.
    pub fn upgrade_staging_dir(&self) -> PgStagingDir {
        self.staging_dir("upgrade")
    }

    /// Returns the staging directory in which replaced data directories await removal.
    pub fn old_data_staging_dir(&self) -> PgStagingDir {
        self.staging_dir("old")
    }

    /// Returns the staging directory that keeps the node's own files during a rewind or base backup. It is never inside
    /// `pgdata`, where `pg_rewind` would remove it.
    pub fn own_files_staging_dir(&self) -> PgStagingDir {
        let beside = self.staging_dir_next_to_pgdata("own");
        let apart = PgStagingDir(self.config_dir().join("own"));
        if apart.is_marked() || (!beside.is_marked() && self.is_pgdata_immovable()) { apart } else { beside }
    }

    /// Returns the staging directory for the purpose `what`, next to or inside `pgdata`. An existing one keeps its
    /// location even if conditions have changed.
    fn staging_dir(&self, what: &str) -> PgStagingDir {
        let (beside, within) = (self.staging_dir_next_to_pgdata(what), self.staging_dir_inside_pgdata(what));
        if within.is_marked() || (!beside.is_marked() && self.is_pgdata_immovable()) { within } else { beside }
    }

    fn staging_dir_next_to_pgdata(&self, what: &str) -> PgStagingDir {
        let place = self.resolved_pgdata();
        let mut name = std::ffi::OsString::from(".");
        name.push(place.file_name().unwrap_or_default());
        name.push(format!(".hasup-{what}"));
        PgStagingDir(place.with_file_name(name))
    }

    pub(crate) fn staging_dir_inside_pgdata(&self, what: &str) -> PgStagingDir {
        PgStagingDir(self.resolved_pgdata().join(format!(".data.hasup-{what}")))
    }

    /// Checks in advance that the names of the staging directories are not taken by directories that hasup did not
    /// create.
    ///
    /// # Errors
    /// Fails if one of them is.
    pub fn check_staging_dirs(&self) -> Result<(), PgError> {
        [self.new_data_staging_dir(), self.old_data_staging_dir(), self.own_files_staging_dir()]
            .iter()
            .try_for_each(PgStagingDir::ensure_not_foreign)
    }

    /// Creates hasup's directories for PostgreSQL. Fails if the data directory's path is too long for PostgreSQL's Unix
    /// socket.
    pub fn prepare(&self) -> Result<(), PgError> {
        let socket = self.socket_dir().join(".s.PGSQL.65535.lock");
        if socket.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            return Err(PgError::Refused(format!(
                "the path {} is too long for PostgreSQL's local socket. Nothing was started. Choose a data directory \
                 with at most {} bytes in its path",
                self.data_dir.display(),
                SOCKET_PATH_BYTES_MAX - "/sock/.s.PGSQL.65535.lock".len()
            )));
        }
        for folder in [self.data_dir.clone(), self.config_dir(), self.socket_dir()] {
            self.make_dir(&folder)?;
        }
        Ok(())
    }

    /// Creates a directory with mode 0700, and its parents. Succeeds if it exists.
    pub fn make_dir(&self, path: &Path) -> Result<(), PgError> {
        let existed = path.is_dir();
        fs::create_dir_all(path).map_err(file_error("create directory", path))?;
        if !existed {
            fs::set_permissions(path, fs::Permissions::from_mode(0o700)).map_err(file_error("make private", path))?;
            self.set_owner(path)?;
            if let Some(parent) = path.parent() {
                sync_dir(parent)?;
            }
        }
        Ok(())
    }

    /// Changes the owner of `path` to the user that PostgreSQL runs as.
    pub fn set_owner(&self, path: &Path) -> Result<(), PgError> {
        let Some((uid, gid)) = self.owner else { return Ok(()) };
        std::os::unix::fs::chown(path, Some(uid), Some(gid)).map_err(file_error("change the owner of", path))
    }

    /// Writes a file with mode 0600 atomically and durably: writes a temporary file, syncs it, renames it, and syncs
    /// the directory.
    pub fn write(&self, path: &Path, content: &[u8]) -> Result<(), PgError> {
        let beside = path_with_suffix(path, "tmp");
        let file = self.write_temp_file(&beside, content)?;
        file.sync_all().map_err(file_error("write", &beside))?;
        fs::rename(&beside, path).map_err(file_error("install", path))?;
        path.parent().map_or(Ok(()), sync_dir)
    }

    /// Writes `value` as JSON, atomically and durably like [`write`](Self::write), without building the text in memory.
    pub fn write_json(&self, path: &Path, value: &impl serde::Serialize) -> Result<(), PgError> {
        let beside = path_with_suffix(path, "tmp");
        let mut file = io::BufWriter::new(self.write_temp_file(&beside, &[])?);
        let written = serde_json::to_writer(&mut file, value).map_err(io::Error::from).and_then(|()| file.flush());
        written.and_then(|()| file.get_ref().sync_all()).map_err(file_error("write", &beside))?;
        fs::rename(&beside, path).map_err(file_error("install", path))?;
        path.parent().map_or(Ok(()), sync_dir)
    }

    fn write_temp_file(&self, beside: &Path, content: &[u8]) -> Result<File, PgError> {
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(beside)
            .map_err(file_error("write", beside))?;
        file.write_all(content).map_err(file_error("write", beside))?;
        self.set_owner(beside)?;
        Ok(file)
    }

    /// Writes a file with mode 0600 atomically but without fsync. For files that a start recreates after a power loss.
    pub fn write_volatile(&self, path: &Path, content: &[u8]) -> Result<(), PgError> {
        let beside = path_with_suffix(path, "tmp");
        self.write_temp_file(&beside, content)?;
        fs::rename(&beside, path).map_err(file_error("install", path))
    }

    /// Writes a file with mode 0600 durably, unless it already has this content, mode and owner.
    pub fn write_if_changed(&self, path: &Path, content: &[u8]) -> Result<(), PgError> {
        let is_private = fs::symlink_metadata(path).is_ok_and(|found| {
            found.is_file()
                && found.mode() & 0o7777 == 0o600
                && self.owner.is_none_or(|owner| owner == (found.uid(), found.gid()))
        });
        if is_private && fs::read(path).is_ok_and(|held| held == content) {
            return Ok(());
        }
        self.write(path, content)
    }

    /// Syncs an existing file and its directory to disk.
    pub fn make_durable(&self, path: &Path) -> Result<(), PgError> {
        File::open(path).and_then(|file| file.sync_all()).map_err(file_error("write", path))?;
        path.parent().map_or(Ok(()), sync_dir)
    }

    /// Writes a PostgreSQL configuration file without fsync: `primary_conninfo` is rewritten at each start, and the
    /// state behind it is persisted elsewhere.
    ///
    /// If the disk is full and the new text is not longer than the old, the file is overwritten in place. A revocation
    /// must not fail for lack of space, and such a file fits in one disk block.
    pub fn write_settings(&self, path: &Path, content: &str) -> Result<(), PgError> {
        match self.write_volatile(path, content.as_bytes()) {
            Err(PgError::File { source, .. })
                if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
            {
                // The partial temporary file may be what fills the disk.
                remove_file(&path_with_suffix(path, "tmp"))?;
                overwrite_in_place(path, content).map_err(file_error("write", path))
            }
            other => other,
        }
    }

    /// Creates `standby.signal` durably.
    pub fn put_standby_signal(&self) -> Result<(), PgError> {
        put_standby_signal(self, &self.pgdata)
    }

    /// Removes `standby.signal` durably, for a start that must accept writes.
    pub fn remove_standby_signal(&self) -> Result<(), PgError> {
        remove_file(&self.pgdata.join(STANDBY_SIGNAL_TARGET))?;
        remove_file(&self.standby_signal())?;
        sync_dir(&self.pgdata)
    }

    /// Returns whether a promotion or an operator has removed `standby.signal`. Both leave the target of the symlink,
    /// which base backups and restores omit. An interrupted rewind can look the same.
    pub fn was_standby_signal_removed(&self) -> Result<bool, PgError> {
        Ok(exists(&self.pgdata.join(STANDBY_SIGNAL_TARGET))? && !exists(&self.standby_signal())?)
    }

    /// Replaces the `standby.signal` symlink with a regular file. Needed for `pg_rewind`, which does not treat a
    /// symlink as a file, and before hasup's files are removed.
    pub fn make_standby_signal_regular_file(&self) -> Result<(), PgError> {
        self.write(&self.standby_signal(), b"")?;
        remove_file(&self.pgdata.join(STANDBY_SIGNAL_TARGET))
    }
}

/// A temporary directory that hasup creates next to or inside `pgdata`, identified by a marker file. A directory
/// without the marker is never written to or removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PgStagingDir(PathBuf);

/// The name of the marker file in hasup's staging directories.
const STAGING_MARKER_FILE: &str = "made-by-hasup";

impl PgStagingDir {
    /// Returns the path of the staging directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    fn is_marked(&self) -> bool {
        self.0.join(STAGING_MARKER_FILE).is_file()
    }

    /// Returns the path of the PostgreSQL data directory inside this staging directory.
    pub fn data(&self) -> PathBuf {
        self.0.join("data")
    }

    /// Returns the first of `data`, `data-1`, `data-2`, … that does not exist yet in this staging directory. Leftovers
    /// that could not be removed keep their names.
    pub fn next_free_data_path(&self) -> PathBuf {
        let names = std::iter::once(self.data()).chain((1_u32..).map(|number| self.0.join(format!("data-{number}"))));
        // The fallback is unreachable: there are more numbers than entries.
        names.into_iter().find(|path| path.symlink_metadata().is_err()).unwrap_or_else(|| self.data())
    }

    /// Returns the entries of the staging directory except the marker; empty if it does not exist.
    pub fn contents(&self) -> Result<Vec<PathBuf>, PgError> {
        let entries = if exists(&self.0)? { list_dir(&self.0)? } else { Vec::new() };
        Ok(entries.iter().filter(|entry| entry.file_name() != STAGING_MARKER_FILE).map(fs::DirEntry::path).collect())
    }

    /// Checks that the directory belongs to hasup, is empty, or does not exist.
    ///
    /// # Errors
    /// Fails if it has foreign contents or cannot be listed.
    pub fn ensure_not_foreign(&self) -> Result<(), PgError> {
        let path = &self.0;
        let is_free = match fs::read_dir(path) {
            // A crash may have happened before or while the marker was written.
            Ok(mut entries) => {
                self.0.join(STAGING_MARKER_FILE).is_file()
                    || entries.all(|entry| {
                        entry.is_ok_and(|entry| entry.file_name().to_string_lossy().starts_with(STAGING_MARKER_FILE))
                    })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => false,
            Err(error) => return Err(file_error("list", path)(error)),
        };
        if is_free {
            return Ok(());
        }
        Err(PgError::Refused(format!(
            "{} does not belong to hasup, but hasup needs that name for copies of the database. Nothing was changed. \
             Move it away",
            path.display()
        )))
    }

    /// Creates the staging directory with its marker.
    ///
    /// # Errors
    /// Fails if a foreign directory has the name, or it cannot be created.
    pub fn create(&self, layout: &PostgresLayout) -> Result<(), PgError> {
        self.ensure_not_foreign()?;
        layout.make_dir(&self.0)?;
        let mark = self.0.join(STAGING_MARKER_FILE);
        if mark.is_file() { Ok(()) } else { layout.write(&mark, b"hasup makes and removes this folder.\n") }
    }

    /// Removes the staging directory with its contents, the marker last. Succeeds if it does not exist.
    ///
    /// # Errors
    /// Fails if the directory is not hasup's or an entry cannot be removed.
    pub fn remove(&self) -> Result<(), PgError> {
        self.ensure_not_foreign()?;
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other.map_err(file_error("list", &self.0))?,
        };
        for entry in entries.flatten().filter(|entry| entry.file_name() != STAGING_MARKER_FILE) {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                remove_dir(&entry.path())?;
            } else {
                remove_file(&entry.path())?;
            }
        }
        remove_dir(&self.0)
    }
}

/// Overwrites a file in place with text that is not longer than the old, padded with newlines, so that no new disk
/// block is needed.
fn overwrite_in_place(path: &Path, content: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    if content.len() > length {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let mut bytes = content.as_bytes().to_vec();
    bytes.resize(length, b'\n');
    file.write_all(&bytes)
}

/// Creates `standby.signal` in `pgdata`, which may be a staged data directory.
///
/// It is a symlink to a file in the same directory. PostgreSQL honors it, but base backups skip symlinks and names with
/// the temporary-file prefix, so a restored backup is not a standby. Both are inside the data directory, so a
/// file-level copy or a move keeps them together.
pub(crate) fn put_standby_signal(layout: &PostgresLayout, pgdata: &Path) -> Result<(), PgError> {
    let target = pgdata.join(STANDBY_SIGNAL_TARGET);
    if !target.is_file() {
        layout.write(&target, b"")?;
    }
    let path = pgdata.join(STANDBY_SIGNAL);
    if fs::read_link(&path).is_ok_and(|found| found == Path::new(STANDBY_SIGNAL_TARGET)) {
        return sync_dir(pgdata);
    }
    // Atomically replace a `standby.signal` that is a regular file.
    let beside = pgdata.join(STANDBY_SIGNAL_TEMP_NAME);
    remove_file(&beside)?;
    std::os::unix::fs::symlink(STANDBY_SIGNAL_TARGET, &beside).map_err(file_error("link", &beside))?;
    fs::rename(&beside, &path).map_err(file_error("install", &path))?;
    sync_dir(pgdata)
}

fn path_with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".");
    name.push(suffix);
    path.with_file_name(name)
}

/// Returns whether `path` exists, following symlinks. Fails if that is unknown.
pub fn exists(path: &Path) -> Result<bool, PgError> {
    Ok(file_type(path)?.is_some())
}

/// Returns whether `path` is a directory, following symlinks. Fails if that is unknown.
pub fn is_dir(path: &Path) -> Result<bool, PgError> {
    Ok(file_type(path)?.is_some_and(|kind| kind.is_dir()))
}

/// Returns whether `path` is a symlink. Fails if that is unknown.
pub(crate) fn is_symlink(path: &Path) -> Result<bool, PgError> {
    let metadata = optional::found(path.symlink_metadata()).map_err(file_error("stat", path))?;
    Ok(metadata.is_some_and(|metadata| metadata.is_symlink()))
}

fn file_type(path: &Path) -> Result<Option<fs::FileType>, PgError> {
    Ok(optional::found(path.metadata()).map_err(file_error("stat", path))?.map(|metadata| metadata.file_type()))
}

/// Returns the contents of the file at `path`, or `None` if it does not exist.
pub(crate) fn read_optional(path: &Path) -> Result<Option<Vec<u8>>, PgError> {
    optional::found(fs::read(path)).map_err(file_error("read", path))
}

/// Lists a directory that must exist. Fails instead of returning a part of its entries.
pub(crate) fn list_dir(path: &Path) -> Result<Vec<fs::DirEntry>, PgError> {
    fs::read_dir(path).and_then(Iterator::collect).map_err(file_error("list", path))
}

/// Syncs a directory, which makes changes to its entries durable.
pub fn sync_dir(path: &Path) -> Result<(), PgError> {
    File::open(path).and_then(|folder| folder.sync_all()).map_err(file_error("make durable", path))
}

/// Removes a file durably. Succeeds if it does not exist.
pub fn remove_file(path: &Path) -> Result<(), PgError> {
    match fs::remove_file(path) {
        Ok(()) => path.parent().map_or(Ok(()), sync_dir),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(file_error("remove", path)(error)),
    }
}

/// Removes a directory recursively. Succeeds if it does not exist.
pub fn remove_dir(path: &Path) -> Result<(), PgError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error("remove", path)(error)),
        _ => Ok(()),
    }
}

/// Returns the size of the file system of `path`, in bytes.
pub fn file_system_bytes(path: &Path) -> Result<u64, PgError> {
    let stat = rustix::fs::statvfs(path).map_err(|error| file_error("measure the disk of", path)(error.into()))?;
    Ok(stat.f_blocks * stat.f_frsize)
}

/// Returns the bytes free for this user on the file system of `path`.
pub fn free_bytes(path: &Path) -> Result<u64, PgError> {
    let stat = rustix::fs::statvfs(path).map_err(|error| file_error("measure free space of", path)(error.into()))?;
    Ok(stat.f_bavail * stat.f_frsize)
}

/// Returns the disk usage of a directory and its contents, in bytes.
pub fn disk_usage_bytes(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let of_entry = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => disk_usage_bytes(&entry.path()),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    };
    entries.map(of_entry).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_adoption_marker_is_not_absent() {
        let directory = tempfile::tempdir().unwrap();
        let layout = PostgresLayout::new(directory.path());
        fs::create_dir(&layout.pgdata).unwrap();
        assert!(!layout.is_adopted());
        std::os::unix::fs::symlink(layout.adopted_file(), layout.adopted_file()).unwrap();
        assert!(layout.is_adopted());
    }

    #[test]
    fn standby_signal_is_a_symlink_unless_converted_to_a_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let layout = PostgresLayout::new(folder.path());
        fs::create_dir(&layout.pgdata).expect("made");
        let signal = layout.standby_signal();
        fs::write(&signal, "").expect("a regular file, as an earlier release wrote it");
        for _ in 0..2 {
            layout.put_standby_signal().expect("put");
            assert!(signal.is_symlink() && signal.is_file());
        }
        let moved = folder.path().join("moved");
        fs::rename(&layout.pgdata, &moved).expect("moved");
        assert!(moved.join(STANDBY_SIGNAL).is_file(), "the moved directory would start writable");
        fs::rename(&moved, &layout.pgdata).expect("moved back");
        layout.make_standby_signal_regular_file().expect("parted");
        assert!(!signal.is_symlink() && signal.is_file());
        assert_eq!(fs::read_dir(&layout.pgdata).expect("listed").count(), 1, "nothing else is left");
    }

    #[test]
    fn directories_without_hasups_marker_are_never_removed() {
        let folder = tempfile::tempdir().expect("a folder");
        let layout = PostgresLayout::new(folder.path());
        let holder = layout.old_data_staging_dir();
        assert_eq!(holder.path(), folder.path().join(".pgdata.hasup-old"));
        fs::create_dir(holder.path()).expect("made");
        holder.remove().expect("an empty directory is not foreign");
        fs::create_dir(holder.path()).expect("made");
        fs::write(holder.path().join("precious"), "").expect("written");
        for refused in [holder.remove(), holder.create(&layout), layout.check_staging_dirs()] {
            let text = refused.expect_err("it bears no mark").to_string();
            assert!(text.contains("Move it away"), "{text}");
        }
        assert!(holder.path().join("precious").exists());
        fs::remove_file(holder.path().join("precious")).expect("removed");
        holder.create(&layout).expect("made");
        fs::create_dir(holder.data()).expect("made");
        fs::write(holder.data().join("x"), "").expect("written");
        assert_eq!(holder.next_free_data_path(), holder.path().join("data-1"));
        holder.remove().expect("it is hasup's");
        assert!(!holder.path().exists());
    }

    #[test]
    fn staging_directories_are_next_to_the_symlink_target() {
        let folder = tempfile::tempdir().expect("a folder");
        let layout = PostgresLayout::new(folder.path().join("n"));
        let disk = folder.path().join("disk");
        for made in [&layout.data_dir, &disk, &disk.join("data")] {
            fs::create_dir(made).expect("made");
        }
        std::os::unix::fs::symlink("../disk/data", &layout.pgdata).expect("linked");
        let beside = |holder: PgStagingDir| holder.path().parent().and_then(|at| at.canonicalize().ok());
        assert_eq!(beside(layout.new_data_staging_dir()), disk.canonicalize().ok());
        assert_eq!(layout.new_data_staging_dir().path().file_name(), Some(".data.hasup-new".as_ref()));
        // As if created while the parent directory was not writable.
        layout.staging_dir_inside_pgdata("new").create(&layout).expect("made");
        assert_eq!(layout.new_data_staging_dir(), layout.staging_dir_inside_pgdata("new"));
    }

    #[test]
    fn file_is_rewritten_only_if_content_or_permissions_differ() {
        let folder = tempfile::tempdir().expect("a folder");
        let layout = PostgresLayout::new(folder.path());
        let path = folder.path().join("hba.conf");
        let inode = || fs::metadata(&path).expect("it is there").ino();
        layout.write_if_changed(&path, b"local\n").expect("written");
        let first = inode();
        layout.write_if_changed(&path, b"local\n").expect("nothing to do");
        assert_eq!(inode(), first, "it was written again");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("made readable for all");
        layout.write_if_changed(&path, b"local\n").expect("written");
        assert_eq!(fs::metadata(&path).expect("it is there").mode() & 0o777, 0o600);
        layout.write_if_changed(&path, b"host\n").expect("written");
        assert_eq!(fs::read(&path).expect("read"), b"host\n");
    }

    #[test]
    fn in_place_overwrite_accepts_only_text_that_is_not_longer() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("dynamic.conf");
        fs::write(&path, "primary_conninfo = 'host=a'\n").expect("written");
        overwrite_in_place(&path, "primary_conninfo = ''\n").expect("it is shorter");
        let text = fs::read_to_string(&path).expect("read");
        assert_eq!(text.trim_end(), "primary_conninfo = ''");
        assert_eq!(text.len(), "primary_conninfo = 'host=a'\n".len());
        let error = overwrite_in_place(&path, &"x".repeat(100)).expect_err("there is no room");
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read_to_string(&path).expect("read"), text);
    }
}
