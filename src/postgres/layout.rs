//! Where everything of one node's PostgreSQL is, and how files there are changed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::settings::quoted;
use super::{PgError, Programs, file_error};
use crate::sys::fs::is_mount_point;
use crate::types::Generation;

/// The folders and files of one node's PostgreSQL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// PostgreSQL's data directory; inside `data_dir` unless adopted.
    pub pgdata: PathBuf,
    /// User and group that own it all, where this process is root.
    pub owner: Option<(u32, u32)>,
}

/// How many links may lead to the data directory; the kernel follows as many.
const LINKS_MAX: u32 = 40;
/// Where Debian's PostgreSQL has its sockets.
const DEBIAN_SOCKETS: &str = "/run/postgresql";
const STANDBY_SIGNAL: &str = "standby.signal";
/// To what that one is a link, and the name under which it is made.
const SIGNAL_TARGET: &str = "pgsql_tmp.standby.signal";
const SIGNAL_BESIDE: &str = "pgsql_tmp.standby.signal.new";
/// The longest path of a unix socket, by the kernel's `sun_path`.
const SOCKET_PATH_BYTES_MAX: usize = 107;

impl Layout {
    /// Returns the layout of a data directory made by hasup.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        let data_dir = data_dir.into();
        Self { pgdata: data_dir.join("pgdata"), data_dir, owner: None }
    }

    /// hasup's own files about PostgreSQL.
    pub fn config_dir(&self) -> PathBuf {
        self.data_dir.join("postgres")
    }

    /// The settings that PostgreSQL is started with.
    pub fn config_file(&self) -> PathBuf {
        self.config_dir().join("hasup.conf")
    }

    /// The settings that change while it runs, included last.
    pub fn dynamic_file(&self) -> PathBuf {
        self.config_dir().join("dynamic.conf")
    }

    /// What the cluster sets for all nodes.
    pub fn shared_settings_file(&self) -> PathBuf {
        self.config_dir().join("cluster.conf")
    }

    /// The line by which `hasup.conf` includes that.
    pub(super) fn shared_settings_include(&self) -> String {
        format!("include_if_exists {}", quoted(&self.shared_settings_file().to_string_lossy()))
    }

    /// The access rows of the cluster.
    pub fn shared_access_file(&self) -> PathBuf {
        self.config_dir().join("cluster-access.conf")
    }

    /// Who may connect.
    pub fn hba_file(&self) -> PathBuf {
        self.config_dir().join("hba.conf")
    }

    /// Which certificate may be which role.
    pub fn ident_file(&self) -> PathBuf {
        self.config_dir().join("ident.conf")
    }

    /// PostgreSQL's standard output and error.
    pub fn log_file(&self) -> PathBuf {
        self.config_dir().join("postgres.log")
    }

    /// Where PostgreSQL writes its process id for others.
    pub fn external_pid_file(&self) -> PathBuf {
        self.config_dir().join("postgres.pid")
    }

    /// What an adoption replaced in the data directory, as it was.
    pub fn originals_dir(&self) -> PathBuf {
        self.config_dir().join("adopted")
    }

    /// The password by which this node logs in at others' PostgreSQL, where certificates do not do.
    pub fn nodes_passfile(&self) -> PathBuf {
        self.config_dir().join("nodes.pgpass")
    }

    /// The authorities by which clients check the servers of an adopted cluster that has settings of TLS of its own.
    pub fn servers_ca_file(&self) -> PathBuf {
        self.config_dir().join("servers-ca.crt")
    }

    /// The folder of its local socket.
    pub fn socket_dir(&self) -> PathBuf {
        self.data_dir.join("sock")
    }

    /// Leads local clients to the socket from where Debian's programs look for it, and those that come with this server, so that `psql` finds it
    /// without a word more.
    pub(super) fn link_sockets(&self, port: u16, programs: &Programs) {
        let built_in = programs.socket_directories().filter(|folder| folder.starts_with('/') && !folder.contains(','));
        for folder in std::iter::once(DEBIAN_SOCKETS.to_owned()).chain(built_in) {
            self.link_socket(port, Path::new(&folder));
        }
    }

    /// Another server's socket stays, and that server replaces the link when it starts.
    fn link_socket(&self, port: u16, folder: &Path) {
        let name = format!(".s.PGSQL.{port}");
        let (own, link) = (self.socket_dir().join(&name), folder.join(&name));
        let found = fs::symlink_metadata(&link);
        if found.as_ref().is_ok_and(|found| !found.is_symlink() || link.exists()) {
            return;
        }
        let made =
            found.map_or(Ok(()), |_| fs::remove_file(&link)).and_then(|()| std::os::unix::fs::symlink(&own, &link));
        if let Err(error) = made {
            tracing::debug!(%error, link = %link.display(), "could not link PostgreSQL's socket for local clients");
        }
    }

    /// The credentials of replication connections of one generation.
    pub fn generation_dir(&self, generation: Generation) -> PathBuf {
        self.config_dir().join(format!("g{generation}"))
    }

    /// Where tails are kept that a rewind drops, or that a copy would remove.
    pub fn salvage_dir(&self) -> PathBuf {
        self.data_dir.join("salvage")
    }

    /// The write-ahead log.
    pub fn wal_dir(&self) -> PathBuf {
        self.pgdata.join("pg_wal")
    }

    /// The file that makes PostgreSQL start as a standby.
    pub fn standby_signal(&self) -> PathBuf {
        self.pgdata.join(STANDBY_SIGNAL)
    }

    /// What marks a cluster that was adopted; in the data directory, so that copies of it are marked too.
    pub fn adopted_file(&self) -> PathBuf {
        self.pgdata.join("hasup-adopted.conf")
    }

    /// Tells whether the cluster was adopted, here or on the node that this one is a copy of.
    pub fn is_adopted(&self) -> bool {
        self.adopted_file().exists()
    }

    /// Returns where the data directory really is: an operator may have made a link of it, to another disk.
    pub fn place(&self) -> PathBuf {
        let mut place = self.pgdata.clone();
        for _ in 0..LINKS_MAX {
            let Ok(target) = fs::read_link(&place) else { break };
            place = place.parent().unwrap_or(Path::new("/")).join(target);
        }
        place
    }

    /// Tells whether the data directory cannot be replaced as a whole: it is a mount point, or this user may not write to the folder that it
    /// is in. Then it is emptied and filled, and hasup's folders are in it.
    pub fn is_fixed(&self) -> bool {
        let place = self.place();
        let may_write = |folder: &Path| access(folder, Access::WRITE_OK | Access::EXEC_OK).is_ok();
        place.is_dir() && (is_mount_point(&place) || !place.parent().is_some_and(may_write))
    }

    /// The folder in which a copy is made before it takes the place of `pgdata`: on the same disk, so that a rename suffices.
    pub fn new_holder(&self) -> Holder {
        self.holder("new")
    }

    /// The folder in which old `pgdata` wait for their removal.
    pub fn old_holder(&self) -> Holder {
        self.holder("old")
    }

    /// The folder in which the node's own files wait while the rest becomes another node's. Never in the data directory, where `pg_rewind`
    /// would remove it.
    pub fn own_holder(&self) -> Holder {
        let beside = self.beside("own");
        let apart = Holder(self.config_dir().join("own"));
        if apart.is_marked() || (!beside.is_marked() && self.is_fixed()) { apart } else { beside }
    }

    /// One that is there stays where it is, whatever has changed around it.
    fn holder(&self, what: &str) -> Holder {
        let (beside, within) = (self.beside(what), self.within(what));
        if within.is_marked() || (!beside.is_marked() && self.is_fixed()) { within } else { beside }
    }

    fn beside(&self, what: &str) -> Holder {
        let place = self.place();
        let mut name = std::ffi::OsString::from(".");
        name.push(place.file_name().unwrap_or_default());
        name.push(format!(".hasup-{what}"));
        Holder(place.with_file_name(name))
    }

    pub(super) fn within(&self, what: &str) -> Holder {
        Holder(self.place().join(format!(".data.hasup-{what}")))
    }

    /// Refuses where somebody else's folders have the names that copies need, before anything depends on them.
    ///
    /// # Errors
    /// There is one.
    pub fn refuse_foreign_holders(&self) -> Result<(), PgError> {
        [self.new_holder(), self.old_holder(), self.own_holder()].iter().try_for_each(Holder::refuse_foreign)
    }

    /// Makes hasup's folders. Refuses a data directory whose path is too long for PostgreSQL's socket.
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

    /// Makes a private folder, and its parents; that it exists is no error.
    pub fn make_dir(&self, path: &Path) -> Result<(), PgError> {
        let existed = path.is_dir();
        fs::create_dir_all(path).map_err(file_error("create folder", path))?;
        if !existed {
            fs::set_permissions(path, fs::Permissions::from_mode(0o700)).map_err(file_error("make private", path))?;
            self.give(path)?;
            if let Some(parent) = path.parent() {
                sync_dir(parent)?;
            }
        }
        Ok(())
    }

    /// Hands a file to the user that PostgreSQL runs as.
    pub fn give(&self, path: &Path) -> Result<(), PgError> {
        let Some((uid, gid)) = self.owner else { return Ok(()) };
        std::os::unix::fs::chown(path, Some(uid), Some(gid)).map_err(file_error("change the owner of", path))
    }

    /// Writes a private file durably: beside, fsynced, renamed, folder fsynced.
    pub fn write(&self, path: &Path, content: &[u8]) -> Result<(), PgError> {
        let beside = sibling(path, "tmp");
        let file = self.write_beside(&beside, content)?;
        file.sync_all().map_err(file_error("write", &beside))?;
        fs::rename(&beside, path).map_err(file_error("put in place", path))?;
        path.parent().map_or(Ok(()), sync_dir)
    }

    /// As [`write`](Self::write), for JSON that is too large to build in memory.
    pub fn write_json(&self, path: &Path, value: &impl serde::Serialize) -> Result<(), PgError> {
        let beside = sibling(path, "tmp");
        let mut file = io::BufWriter::new(self.write_beside(&beside, &[])?);
        let written = serde_json::to_writer(&mut file, value).map_err(io::Error::from).and_then(|()| file.flush());
        written.and_then(|()| file.get_ref().sync_all()).map_err(file_error("write", &beside))?;
        fs::rename(&beside, path).map_err(file_error("put in place", path))?;
        path.parent().map_or(Ok(()), sync_dir)
    }

    fn write_beside(&self, beside: &Path, content: &[u8]) -> Result<File, PgError> {
        let mut file = OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(beside)
            .map_err(file_error("write", beside))?;
        file.write_all(content).map_err(file_error("write", beside))?;
        self.give(beside)?;
        Ok(file)
    }

    /// Writes a private file that a start makes anew after a power cut: beside and renamed, not fsynced.
    pub fn write_volatile(&self, path: &Path, content: &[u8]) -> Result<(), PgError> {
        let beside = sibling(path, "tmp");
        self.write_beside(&beside, content)?;
        fs::rename(&beside, path).map_err(file_error("put in place", path))
    }

    /// Writes a private file durably, where it is not there already as it is to be.
    pub fn write_changed(&self, path: &Path, content: &[u8]) -> Result<(), PgError> {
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

    /// Makes a file durable that was written before.
    pub fn make_durable(&self, path: &Path) -> Result<(), PgError> {
        File::open(path).and_then(|file| file.sync_all()).map_err(file_error("write", path))?;
        path.parent().map_or(Ok(()), sync_dir)
    }

    /// Writes text that PostgreSQL reads as settings, without waiting for the disk: whom PostgreSQL follows is written anew at each start,
    /// and the promises behind that are durable elsewhere.
    ///
    /// Where the disk is full and the new text is not longer than the old one, it is written over that: a bar must not fail for want of
    /// room, and such a file lies within one block of the disk.
    pub fn write_settings(&self, path: &Path, content: &str) -> Result<(), PgError> {
        match self.write_volatile(path, content.as_bytes()) {
            Err(PgError::File { source, .. })
                if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
            {
                // the half-written copy may be what fills the disk
                remove_file(&sibling(path, "tmp"))?;
                overwrite(path, content).map_err(file_error("write", path))
            }
            other => other,
        }
    }

    /// Puts `standby.signal` in place, durably.
    pub fn put_standby_signal(&self) -> Result<(), PgError> {
        put_standby_signal(self, &self.pgdata)
    }

    /// Takes `standby.signal` away, for a start that is to take writes.
    pub fn take_standby_signal(&self) -> Result<(), PgError> {
        remove_file(&self.standby_signal())?;
        sync_dir(&self.pgdata)
    }

    /// Makes `standby.signal` a file of its own: for `pg_rewind`, which takes no link for a file, and where hasup's files are about to go.
    pub fn part_standby_signal(&self) -> Result<(), PgError> {
        self.write(&self.standby_signal(), b"")?;
        remove_file(&self.pgdata.join(SIGNAL_TARGET))
    }
}

/// A folder of hasup's beside the data directory. A mark in it says so: what bears none is never written to or removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder(PathBuf);

/// The mark's name.
const HOLDER_MARK: &str = "made-by-hasup";

impl Holder {
    /// Returns its path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    fn is_marked(&self) -> bool {
        self.0.join(HOLDER_MARK).is_file()
    }

    /// Returns where the data directory in it is.
    pub fn data(&self) -> PathBuf {
        self.0.join("data")
    }

    /// Returns a name in it that is free: what could not be removed keeps its own.
    pub fn free_name(&self) -> PathBuf {
        let names = std::iter::once(self.data()).chain((1_u32..).map(|number| self.0.join(format!("data-{number}"))));
        // the numbers do not end before the names do
        names.into_iter().find(|path| path.symlink_metadata().is_err()).unwrap_or_else(|| self.data())
    }

    /// Returns what is in it but for the mark; nothing where it is not there.
    pub fn contents(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries.filter(|entry| entry.file_name() != HOLDER_MARK).map(|entry| entry.path()).collect()
    }

    /// Refuses where it is somebody else's. An empty folder is nobody's.
    ///
    /// # Errors
    /// It is, or cannot be looked into.
    pub fn refuse_foreign(&self) -> Result<(), PgError> {
        let path = &self.0;
        let is_free = match fs::read_dir(path) {
            // a crash may have come before the mark, or while it was written
            Ok(mut entries) => {
                self.0.join(HOLDER_MARK).is_file()
                    || entries.all(|entry| {
                        entry.is_ok_and(|entry| entry.file_name().to_string_lossy().starts_with(HOLDER_MARK))
                    })
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => false,
            Err(error) => return Err(file_error("look into", path)(error)),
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

    /// Makes it, marked.
    ///
    /// # Errors
    /// It is somebody else's, or cannot be made.
    pub fn make(&self, layout: &Layout) -> Result<(), PgError> {
        self.refuse_foreign()?;
        layout.make_dir(&self.0)?;
        let mark = self.0.join(HOLDER_MARK);
        if mark.is_file() { Ok(()) } else { layout.write(&mark, b"hasup makes and removes this folder.\n") }
    }

    /// Removes it with all in it, the mark last; that it is not there is no error.
    ///
    /// # Errors
    /// It is somebody else's, or something in it cannot be removed.
    pub fn remove(&self) -> Result<(), PgError> {
        self.refuse_foreign()?;
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other.map_err(file_error("look into", &self.0))?,
        };
        for entry in entries.flatten().filter(|entry| entry.file_name() != HOLDER_MARK) {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                remove_dir(&entry.path())?;
            } else {
                remove_file(&entry.path())?;
            }
        }
        remove_dir(&self.0)
    }
}

/// Replaces a file's text by one that is no longer, filled up with empty lines: no block is needed for it.
fn overwrite(path: &Path, content: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    if content.len() > length {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let mut bytes = content.as_bytes().to_vec();
    bytes.resize(length, b'\n');
    file.write_all(&bytes)
}

/// Puts `standby.signal` into a data directory that may not yet be the node's.
///
/// It is a link to a file beside it. PostgreSQL heeds it as any other, and leaves links out of base backups, and what is named like its temporary
/// files too: so what is restored from one is no standby. Both are in the data directory, so a copy of its files or a move keeps them together.
pub(super) fn put_standby_signal(layout: &Layout, pgdata: &Path) -> Result<(), PgError> {
    let target = pgdata.join(SIGNAL_TARGET);
    if !target.is_file() {
        layout.write(&target, b"")?;
    }
    let path = pgdata.join(STANDBY_SIGNAL);
    if fs::read_link(&path).is_ok_and(|found| found == Path::new(SIGNAL_TARGET)) {
        return sync_dir(pgdata);
    }
    // in the place of one that is a file, without a moment in between
    let beside = pgdata.join(SIGNAL_BESIDE);
    remove_file(&beside)?;
    std::os::unix::fs::symlink(SIGNAL_TARGET, &beside).map_err(file_error("link", &beside))?;
    fs::rename(&beside, &path).map_err(file_error("put in place", &path))?;
    sync_dir(pgdata)
}

fn sibling(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".");
    name.push(suffix);
    path.with_file_name(name)
}

/// Makes the names in a folder durable.
pub fn sync_dir(path: &Path) -> Result<(), PgError> {
    File::open(path).and_then(|folder| folder.sync_all()).map_err(file_error("make durable", path))
}

/// Removes a file durably; that it is not there is no error.
pub fn remove_file(path: &Path) -> Result<(), PgError> {
    match fs::remove_file(path) {
        Ok(()) => path.parent().map_or(Ok(()), sync_dir),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(file_error("remove", path)(error)),
    }
}

/// Removes a folder with all in it; that it is not there is no error.
pub fn remove_dir(path: &Path) -> Result<(), PgError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error("remove", path)(error)),
        _ => Ok(()),
    }
}

/// Returns the size of the file system of `path`, in bytes.
pub fn size_bytes(path: &Path) -> Result<u64, PgError> {
    let stat = rustix::fs::statvfs(path).map_err(|error| file_error("measure the disk of", path)(error.into()))?;
    Ok(stat.f_blocks * stat.f_frsize)
}

/// Returns the bytes free for this user on the file system of `path`.
pub fn free_bytes(path: &Path) -> Result<u64, PgError> {
    let stat = rustix::fs::statvfs(path).map_err(|error| file_error("measure free space of", path)(error.into()))?;
    Ok(stat.f_bavail * stat.f_frsize)
}

/// Returns how much room a folder and all in it takes.
pub fn taken_bytes(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let of_entry = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => taken_bytes(&entry.path()),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    };
    entries.map(of_entry).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signal_of_a_standby_is_a_link_unless_it_has_to_be_a_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let layout = Layout::new(folder.path());
        fs::create_dir(&layout.pgdata).expect("made");
        let signal = layout.standby_signal();
        fs::write(&signal, "").expect("one of an earlier release");
        for _ in 0..2 {
            layout.put_standby_signal().expect("put");
            assert!(signal.is_symlink() && signal.is_file());
        }
        let moved = folder.path().join("moved");
        fs::rename(&layout.pgdata, &moved).expect("moved");
        assert!(moved.join(STANDBY_SIGNAL).is_file(), "it would take writes there");
        fs::rename(&moved, &layout.pgdata).expect("moved back");
        layout.part_standby_signal().expect("parted");
        assert!(!signal.is_symlink() && signal.is_file());
        assert_eq!(fs::read_dir(&layout.pgdata).expect("listed").count(), 1, "nothing else is left");
    }

    #[test]
    fn folders_without_hasups_mark_are_never_removed() {
        let folder = tempfile::tempdir().expect("a folder");
        let layout = Layout::new(folder.path());
        let holder = layout.old_holder();
        assert_eq!(holder.path(), folder.path().join(".pgdata.hasup-old"));
        fs::create_dir(holder.path()).expect("made");
        holder.remove().expect("an empty one is nobody's");
        fs::create_dir(holder.path()).expect("made");
        fs::write(holder.path().join("precious"), "").expect("written");
        for refused in [holder.remove(), holder.make(&layout), layout.refuse_foreign_holders()] {
            let text = refused.expect_err("it bears no mark").to_string();
            assert!(text.contains("Move it away"), "{text}");
        }
        assert!(holder.path().join("precious").exists());
        fs::remove_file(holder.path().join("precious")).expect("removed");
        holder.make(&layout).expect("made");
        fs::create_dir(holder.data()).expect("made");
        fs::write(holder.data().join("x"), "").expect("written");
        assert_eq!(holder.free_name(), holder.path().join("data-1"));
        holder.remove().expect("it is hasup's");
        assert!(!holder.path().exists());
    }

    #[test]
    fn hasups_folders_are_beside_what_a_link_leads_to() {
        let folder = tempfile::tempdir().expect("a folder");
        let layout = Layout::new(folder.path().join("n"));
        let disk = folder.path().join("disk");
        for made in [&layout.data_dir, &disk, &disk.join("data")] {
            fs::create_dir(made).expect("made");
        }
        std::os::unix::fs::symlink("../disk/data", &layout.pgdata).expect("linked");
        let beside = |holder: Holder| holder.path().parent().and_then(|at| at.canonicalize().ok());
        assert_eq!(beside(layout.new_holder()), disk.canonicalize().ok());
        assert_eq!(layout.new_holder().path().file_name(), Some(".data.hasup-new".as_ref()));
        // made when it could not be written to
        layout.within("new").make(&layout).expect("made");
        assert_eq!(layout.new_holder(), layout.within("new"));
    }

    #[test]
    fn a_file_is_written_again_only_where_text_or_rights_are_others() {
        let folder = tempfile::tempdir().expect("a folder");
        let layout = Layout::new(folder.path());
        let path = folder.path().join("hba.conf");
        let inode = || fs::metadata(&path).expect("it is there").ino();
        layout.write_changed(&path, b"local\n").expect("written");
        let first = inode();
        layout.write_changed(&path, b"local\n").expect("nothing to do");
        assert_eq!(inode(), first, "it was written again");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("made readable for all");
        layout.write_changed(&path, b"local\n").expect("written");
        assert_eq!(fs::metadata(&path).expect("it is there").mode() & 0o777, 0o600);
        layout.write_changed(&path, b"host\n").expect("written");
        assert_eq!(fs::read(&path).expect("read"), b"host\n");
    }

    #[test]
    fn a_shorter_text_goes_over_the_old_one_and_a_longer_one_does_not() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("dynamic.conf");
        fs::write(&path, "primary_conninfo = 'host=a'\n").expect("written");
        overwrite(&path, "primary_conninfo = ''\n").expect("it is shorter");
        let text = fs::read_to_string(&path).expect("read");
        assert_eq!(text.trim_end(), "primary_conninfo = ''");
        assert_eq!(text.len(), "primary_conninfo = 'host=a'\n".len());
        let error = overwrite(&path, &"x".repeat(100)).expect_err("there is no room");
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read_to_string(&path).expect("read"), text);
    }
}
