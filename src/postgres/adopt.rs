//! Takes over a data directory that somebody else made: looked at from outside first, then marked as this cluster's.
//!
//! Nothing of it is touched before every check has passed, and a server that runs in it is stopped in order, never killed.
//! What is written then is repeatable, and the last of it is `standby.signal`: a crash in between leaves a directory that can
//! be adopted again, or started by its owner as before.
//!
//! Decisions and their price:
//! - Settings, `pg_hba.conf` and `pg_ident.conf` that lie outside of the data directory (Debian's layout), are links, or read other files
//!   there, are copied into it, for copies of the database take along only what is there, and a standby with a lower `max_connections`
//!   than its primary does not start. Price: the originals are not read any more.
//! - The rows of its `pg_hba.conf` stay in force behind hasup's own, which are about the local superuser in the database
//!   `postgres` and about hasup's two roles. Nothing else of who may connect is changed.
//! - `hasup-adopted.conf` in the data directory marks an adopted cluster on every node, and holds what of the former settings
//!   must outlive hasup's own, like its archiving.
//! - No role and database `app` are made: a role of that name may be somebody's.
//! - A base backup is taken as it is, with the log that came with it. It archives nothing: the cluster that it is from goes on, perhaps, and the
//!   archive is that one's. The same holds for a backup that was recovered to a point in time without hasup.

mod backup;
mod outliving;
mod running;
mod traces;

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use outliving::{is_archiving, kept, marker, overruled, portable};
pub use running::Running;
use traces::{debian_conf, is_masked, is_socket_taken, start_options};

use super::access_files::AccessFile;
use super::conf_file::{self, ConfFile};
use super::controldata::ControlData;
use super::layout::Layout;
use super::own_tls::{self, OwnTls};
use super::programs::data_major;
use super::settings::{self, Adopted, StaticSettings};
use super::{PgError, Programs, file_error, history, own_files, socket_dirs};
use crate::guard::procs::{children_of, processes, processes_of, send};
use crate::sys::clock::boot_now;
use crate::types::Timeline;

/// Debian's folder of settings, by version and name of the cluster.
const DEBIAN_CONF: &str = "/etc/postgresql";
/// Root's own units of systemd, and the one that starts all of Debian's clusters at boot.
const SYSTEMD_UNITS: &str = "/etc/systemd/system";
const DEBIAN_UNIT: &str = "postgresql.service";
/// Where Debian's layout has one, so that no setting of it names a folder of one machine alone.
const LOCAL_SETTINGS: [&str; 5] =
    ["data_directory", "hba_file", "ident_file", "external_pid_file", "stats_temp_directory"];
/// What is told apart, or has no meaning for clients.
const UNTOLD_SETTINGS: [&str; 4] =
    ["unix_socket_directories", "unix_socket_permissions", "config_file", "cluster_name"];
/// Programs that start a server again, or decide about its role themselves.
const SUPERVISORS: [&str; 9] =
    ["hasup", "monit", "patroni", "pg_autoctl", "repmgrd", "runsv", "s6-supervise", "stolon-keeper", "supervisord"];
/// The setting in the marker that names folders of sockets where local clients look.
pub(super) const SOCKETS: &str = "hasup.socket_directories";
/// The setting in the marker that names the timeline it was adopted on.
const TIMELINE: &str = "hasup.adopted_timeline";
/// How often a server that stops is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// A data directory is not adopted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct AdoptRefused {
    /// The directory.
    pub pgdata: PathBuf,
    /// All that stands against it, each with its cure.
    pub problems: Vec<String>,
    /// The server that runs in it.
    pub running: Option<Running>,
}

impl fmt::Display for AdoptRefused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} cannot be adopted. Nothing in it was changed", self.pgdata.display())?;
        self.problems.iter().try_for_each(|problem| write!(f, "\n  - {problem}"))?;
        match self.running {
            Some(_) => f.write_str(
                "\nPostgreSQL keeps running, and need not be stopped for this. Correct it, then run the same command again",
            ),
            None => Ok(()),
        }
    }
}

/// What was found in a data directory that can be adopted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Adoption {
    /// The directory.
    pub pgdata: PathBuf,
    /// The server's major version.
    pub major: u32,
    /// The timeline that it is on.
    pub timeline: Timeline,
    /// The server that runs in it.
    pub running: Option<Running>,
    /// What the operator should know, one sentence each.
    pub notes: Vec<String>,
    /// Its unlogged tables with rows, which hasup will empty, in words.
    pub unlogged: Option<String>,
    /// The settings that the server was last started with.
    pub settings: BTreeMap<String, String>,
    /// `postgresql.conf` as it is to be; none where it stays as it is.
    conf: Option<String>,
    /// What other files are to say, by their name in the data directory.
    copies: BTreeMap<&'static str, String>,
    /// Whether what it has of archiving must stay off.
    archives_nothing: bool,
    /// Whether it is a backup of a database that hasup has made: it is one of its own again.
    is_own: bool,
    /// Whether its clients log in with certificates, so that its settings of TLS stay.
    pub has_own_tls: bool,
    /// What the marker is to hold.
    marker: String,
}

/// Returns what a marker in `layout`'s data directory says for a server that is about to start with `settings`; none where hasup made
/// the cluster.
pub fn adopted(layout: &Layout, settings: &StaticSettings) -> Option<Adopted> {
    let text = fs::read_to_string(layout.adopted_file()).ok()?;
    let folders = conf_file::settings(&text).remove(SOCKETS).unwrap_or_default();
    // a folder that this machine does not have, or where another server has the socket, would keep this one from starting
    let usable = |folder: &PathBuf| {
        let is_there =
            folder.is_absolute() && folder.is_dir() && rustix::fs::access(folder, rustix::fs::Access::WRITE_OK).is_ok();
        let is_taken = is_there && is_socket_taken(folder, settings.port, &layout.pgdata);
        if is_taken {
            tracing::warn!(
                "another server has the socket of port {} in {}, so local clients only find this one in {}. Stop \
                 the other server, or set another port for this node, then restart it",
                settings.port,
                folder.display(),
                layout.socket_dir().display()
            );
        }
        is_there && !is_taken
    };
    let socket_dirs = socket_dirs::parse(&folders).into_iter().filter(usable).collect();
    Some(Adopted { socket_dirs, tls: OwnTls::find(layout, &settings.ssl) })
}

/// Looks at the data directory of `layout` without touching it, for a server that is to run as user `owner`.
///
/// # Errors
/// All that stands against its adoption. That a server runs in it is none of it.
pub fn inspect(
    layout: &Layout,
    bin_dir: Option<&Path>,
    settings: &StaticSettings,
    owner: u32,
) -> Result<Adoption, AdoptRefused> {
    let mut inspection = Inspection {
        layout,
        bin_dir,
        settings,
        owner,
        problems: Vec::new(),
        notes: Vec::new(),
        unlogged: None,
        running: None,
        is_backup: false,
        is_own: false,
    };
    match inspection.run() {
        Some(adoption) if inspection.problems.is_empty() => Ok(adoption),
        _ => {
            let Inspection { problems, running, .. } = inspection;
            Err(AdoptRefused { pgdata: layout.pgdata.clone(), problems, running })
        }
    }
}

struct Inspection<'a> {
    layout: &'a Layout,
    bin_dir: Option<&'a Path>,
    settings: &'a StaticSettings,
    owner: u32,
    problems: Vec<String>,
    notes: Vec<String>,
    unlogged: Option<String>,
    running: Option<Running>,
    /// Whether it is a base backup, as it was taken or recovered to a later point.
    is_backup: bool,
    /// Whether that is of a database that hasup has made.
    is_own: bool,
}

impl Inspection<'_> {
    fn blame(&mut self, problem: impl Into<String>) {
        self.problems.push(problem.into());
    }

    fn run(&mut self) -> Option<Adoption> {
        let pgdata = self.layout.pgdata.clone();
        if fs::read_dir(&pgdata).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
            // whose it is says more than what is in it
            self.check_folder();
            return None;
        }
        let Some(major) = data_major(&pgdata) else {
            let meant = conf_file::settings(&fs::read_to_string(pgdata.join("postgresql.conf")).unwrap_or_default());
            self.blame(match meant.get("data_directory") {
                Some(other) => format!("it only contains settings. Adopt the data directory instead, which is {other}"),
                None => {
                    "it is not a PostgreSQL data directory, because it has no file PG_VERSION. `pg_lsclusters`, or \
                     `show data_directory` in the server, shows the right one"
                        .to_owned()
                }
            });
            return None;
        };
        self.check_folder();
        let programs = Programs::find(self.bin_dir, Some(major)).map_err(|error| self.blame(error.to_string())).ok();
        let programs = programs?;
        let control = self.control(&programs)?;
        self.check_data(&control);
        self.running = self.check_running();
        if self.running.is_some() {
            self.ask_server(&programs);
        }
        let opts = start_options(&pgdata);
        let conf_path = self.find_conf(major, opts.get("config_file"))?;
        let mut conf = match ConfFile::read(&conf_path) {
            Ok(conf) => conf,
            Err(error) => {
                self.blame(format!("its settings cannot be read ({error}). Allow hasup's user to read them"));
                return None;
            }
        };
        conf.settings.extend(ConfFile::read(&pgdata.join("postgresql.auto.conf")).unwrap_or_default().settings);
        conf.settings.extend(opts.clone());
        if let Some(built_in) = programs.socket_directories() {
            conf.settings.entry("unix_socket_directories".to_owned()).or_insert(built_in);
        }
        // of a link, or of what lies elsewhere, a copy of the database takes nothing along
        let is_inside = conf.files.iter().all(|file| is_copied(&pgdata, file));
        self.notes.push(if is_inside {
            format!("its settings stay in {}", conf_path.display())
        } else {
            let origins: Vec<_> = conf.files.iter().map(|file| file.display().to_string()).collect();
            format!(
                "its settings are copied from {} to {}, which is used from now on; the originals are kept but no longer \
                 read",
                origins.join(", "),
                pgdata.join("postgresql.conf").display()
            )
        });
        let mut copies = self.access_files(&conf)?;
        let of_tls = own_tls::copies(&pgdata, &conf.settings);
        let has_own_tls = !of_tls.is_empty();
        for (name, path) in of_tls {
            match fs::read_to_string(&path) {
                Ok(text) => drop(copies.insert(name, text)),
                Err(error) => {
                    self.blame(format!("{} cannot be read ({error}), and its clients log in by it", path.display()));
                }
            }
        }
        if has_own_tls {
            self.notes.push(
                "its clients log in with certificates, so its settings of TLS stay as they are. Put the files of ssl_cert_file and \
                 ssl_key_file on every other node, too, each with a certificate of its own from the same authority: without them, \
                 those clients cannot connect while that node is active"
                    .to_owned(),
            );
        }
        let archiving = backup::archiving(&conf.settings).filter(|_| self.is_backup);
        self.notes.extend(archiving.as_ref().map(|name| backup::note(name)));
        self.notes.extend(self.is_own.then(|| backup::OWN.to_owned()));
        let mut kept = kept(&conf.settings, &opts, &control);
        // an adoption before this one has replaced what some of it came from
        for (name, value) in self.marked() {
            kept.entry(name).or_insert(value);
        }
        if self.is_backup {
            kept.retain(|name, _| !name.starts_with("archive_"));
        }
        kept.extend(own_tls::kept(&conf.settings));
        kept.insert(TIMELINE.to_owned(), control.timeline.to_string());
        self.notes.extend(overruled(self.layout, self.settings, &conf.settings, &kept));
        if !control.checksums {
            self.notes.push(
                "it has no data checksums, so damage on the disk goes unnoticed. `pg_checksums --enable` adds them \
                 while PostgreSQL is stopped"
                    .to_owned(),
            );
        }
        let start_conf = conf_path.with_file_name("start.conf");
        if conf_path.parent() != Some(pgdata.as_path())
            && !is_masked(Path::new(SYSTEMD_UNITS), DEBIAN_UNIT)
            && fs::read_to_string(&start_conf).is_ok_and(|text| text.lines().any(|line| line.trim() == "auto"))
        {
            self.notes.push(format!(
                "Debian's scripts would start it at boot without hasup. Write `manual` in {}",
                start_conf.display()
            ));
        }
        let copied = (!is_inside).then(|| portable(&conf_path, &conf.text));
        let changed = archiving.map(|name| {
            let text = copied.clone().unwrap_or_else(|| fs::read_to_string(&conf_path).unwrap_or_default());
            backup::without_archive(&text, &name)
        });
        Some(Adoption {
            conf: changed.or(copied),
            copies,
            archives_nothing: self.is_backup || !is_archiving(&conf.settings),
            is_own: self.is_own,
            has_own_tls,
            marker: marker(&kept),
            settings: conf.settings,
            timeline: control.timeline,
            pgdata,
            major,
            running: self.running.clone(),
            notes: std::mem::take(&mut self.notes),
            unlogged: self.unlogged.clone(),
        })
    }

    /// Owner, and whether copies of it could be made and hold all of it.
    fn check_folder(&mut self) {
        let pgdata = self.layout.pgdata.clone();
        let Ok(own) = fs::metadata(&pgdata) else {
            return self.blame("it cannot be read. Run this as root, or as its owner");
        };
        if own.uid() != self.owner {
            self.blame(format!(
                "it belongs to user {}, but hasup would run as user {}. Set its owner with --user",
                own.uid(),
                self.owner
            ));
        }
        self.problems.extend(own_files::hindrances(&pgdata, self.owner));
        let spaces = fs::read_dir(pgdata.join("pg_tblspc")).into_iter().flatten().flatten();
        let spaces: Vec<String> = spaces
            .filter_map(|entry| fs::read_link(entry.path()).ok())
            .map(|path| path.display().to_string())
            .collect();
        if !spaces.is_empty() {
            self.blame(format!(
                "it has tablespaces ({}), which hasup cannot copy. Move their contents with \
                 `alter … set tablespace pg_default`, then drop them",
                spaces.join(", ")
            ));
        }
        if let Err(error) = self.layout.refuse_foreign_holders() {
            self.blame(error.to_string());
        }
        if pgdata.starts_with(&self.layout.data_dir) || self.layout.data_dir.starts_with(&pgdata) {
            self.blame("it is inside hasup's own data directory, or contains it. Choose another one with --data-dir");
        }
    }

    fn control(&mut self, programs: &Programs) -> Option<ControlData> {
        let output = Command::new(programs.path("pg_controldata"))
            .arg("-D")
            .arg(&self.layout.pgdata)
            .env("LC_ALL", "C")
            .output();
        let read = match output {
            Ok(output) if output.status.success() => ControlData::parse(&String::from_utf8_lossy(&output.stdout)),
            Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
            Err(error) => Err(error.to_string()),
        };
        read.map_err(|error| {
            self.blame(format!("its control file cannot be read ({error}). Restore the database from a backup"))
        })
        .ok()
    }

    /// A primary that has all its log.
    fn check_data(&mut self, control: &ControlData) {
        let pgdata = self.layout.pgdata.clone();
        let found = backup::find(&pgdata);
        let is_unstarted = found == Ok(true);
        // with access rules of its own, it has become an operator's database like any other
        self.is_own = backup::is_of_hasup(self.layout) && (is_unstarted || !backup::admits_remote_clients(&pgdata));
        self.is_backup = is_unstarted || backup::is_of_hasup(self.layout) || backup::is_recovered(self.layout);
        // hasup's own signal, in a database that it has adopted and never come to promote: so it is nobody's copy
        let conf = fs::read_to_string(pgdata.join("postgresql.conf")).unwrap_or_default();
        let is_own = self.marked().get(TIMELINE).is_some_and(|timeline| *timeline == control.timeline.to_string())
            || conf.contains(&backup::adoption_mark(control.timeline));
        let may_be_standby = is_own || is_unstarted && !backup::is_to_follow(&pgdata);
        if !may_be_standby && (control.is_standby || pgdata.join("standby.signal").exists()) {
            self.blame("it is a standby. Adopt its primary, or promote it first");
        }
        if let Err(lacking) = found {
            self.blame(format!(
                "a backup is being restored in it{lacking}. Start PostgreSQL without hasup until it accepts writes, then stop it. \
                 `hasup manual operate` has the command, under Restore"
            ));
        }
        if control.is_minimal {
            self.blame(
                "its WAL was written with wal_level = minimal. Set `replica`, restart PostgreSQL once, then run \
                this again",
            );
        }
        if has_unlogged_rows(&pgdata) {
            self.unlogged = Some("unlogged tables with rows".to_owned());
        }
        let has_history = |timeline| history::read(&self.layout.wal_dir(), timeline).is_ok_and(|found| found.is_some());
        if !has_history(control.timeline) {
            self.blame(format!(
                "the history file of its timeline {} is missing in pg_wal. Restore it from the archive",
                control.timeline
            ));
        }
        if pgdata.join("patroni.dynamic.json").exists() {
            self.blame("Patroni manages it. Disable Patroni on all its nodes, then remove patroni.dynamic.json");
        }
    }

    /// What an earlier adoption has noted in it.
    fn marked(&self) -> BTreeMap<String, String> {
        conf_file::settings(&fs::read_to_string(self.layout.adopted_file()).unwrap_or_default())
    }

    /// Where its settings are: as it was started last, else beside the data, else where Debian has them.
    fn find_conf(&mut self, major: u32, started_with: Option<&String>) -> Option<PathBuf> {
        let pgdata = self.layout.pgdata.clone();
        let started_with = started_with.map(PathBuf::from);
        let own =
            started_with.filter(|path| path.is_file() && path.file_name() != self.layout.config_file().file_name());
        let beside = || Some(pgdata.join("postgresql.conf")).filter(|path| path.is_file());
        let found = own.or_else(beside).or_else(|| debian_conf(Path::new(DEBIAN_CONF), major, &pgdata));
        if found.is_none() {
            self.blame(format!(
                "it has no postgresql.conf, neither in the directory itself nor below {DEBIAN_CONF}/{major}. Copy the \
                 file into the directory"
            ));
        }
        found
    }

    /// What the files about who may connect are to say, where copies of the database would not take all of that along.
    fn access_files(&mut self, conf: &ConfFile) -> Option<BTreeMap<&'static str, String>> {
        let pgdata = &self.layout.pgdata;
        let mut copies = BTreeMap::new();
        let mut unreadable = Vec::new();
        for (setting, name) in [("hba_file", "pg_hba.conf"), ("ident_file", "pg_ident.conf")] {
            let inside = pgdata.join(name);
            let path = conf.settings.get(setting).map_or_else(|| inside.clone(), |path| pgdata.join(path));
            let is_rules = setting == "hba_file";
            let origin = match AccessFile::read(&path) {
                Ok(read) if read.files == [inside.as_path()] && is_copied(pgdata, &inside) => {
                    path.display().to_string()
                }
                Ok(read) => {
                    let origins: Vec<_> = read.files.iter().map(|file| file.display().to_string()).collect();
                    copies.insert(name, read.text);
                    format!("{}, copied to {},", origins.join(", "), inside.display())
                }
                // a map of users may be absent
                Err(_) if !is_rules && !path.exists() => continue,
                Err(error) => {
                    unreadable.push(format!(
                        "{} cannot be read ({error}), and the access rules would be lost",
                        path.display()
                    ));
                    continue;
                }
            };
            if is_rules && !self.is_own {
                self.notes.push(format!(
                    "the access rules in {origin} stay in effect, after hasup's own rules for the local superuser, \
                     replication and pg_rewind"
                ));
            }
        }
        let is_complete = unreadable.is_empty();
        self.problems.extend(unreadable);
        is_complete.then_some(copies)
    }
}

/// Whether a copy of the database in `pgdata` has `file`: it is in there, and no link leads to it.
fn is_copied(pgdata: &Path, file: &Path) -> bool {
    let real = |path: &Path| path.canonicalize().ok();
    let place = real(pgdata).zip(file.strip_prefix(pgdata).ok()).map(|(pgdata, name)| pgdata.join(name));
    place.is_some() && place == real(file)
}

/// Returns the postmaster that works in `pgdata`.
fn postmaster_of(pgdata: &Path) -> Option<u32> {
    let working = processes_of(u32::MAX, Some(pgdata));
    let parents: BTreeMap<u32, u32> = processes().into_iter().map(|process| (process.pid, process.parent)).collect();
    // its children work there too
    working.iter().copied().find(|pid| parents.get(pid).is_none_or(|parent| !working.contains(parent)))
}

impl Adoption {
    /// Stops the server that runs in the directory, in order, and waits until none of its processes is left. Nothing else is
    /// touched.
    ///
    /// # Errors
    /// It did not end within `limit`; it may still do so. Or it did not end in order.
    pub fn stop_server(&self, limit: Duration) -> Result<(), AdoptRefused> {
        let Some(Running { postmaster, .. }) = self.running else { return Ok(()) };
        let refused =
            |problem: String| AdoptRefused { pgdata: self.pgdata.clone(), problems: vec![problem], running: None };
        let began = boot_now();
        send(postmaster, Signal::INT);
        while !processes_of(u32::MAX, Some(&self.pgdata)).is_empty() {
            if boot_now().since(began) > limit {
                let children: Vec<String> = children_of(postmaster).into_iter().map(|(_, line)| line).collect();
                return Err(refused(format!(
                    "PostgreSQL did not stop within {limit:?} (processes left: {}). Wait for it, or end what blocks \
                     the shutdown, then run this again",
                    children.join(", ")
                )));
            }
            std::thread::sleep(LOOK_EVERY);
        }
        Ok(())
    }

    /// Marks the directory as this cluster's and brings into it what lay outside. No server may run in it. Repeatable.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn take_over(&self, layout: &Layout) -> Result<(), PgError> {
        let aside = layout.originals_dir();
        layout.make_dir(&aside)?;
        let keep_aside = |name: &str| -> Result<(), PgError> {
            let (from, to) = (layout.pgdata.join(name), aside.join(name));
            if from.exists() && !to.exists() {
                layout.write(&to, &fs::read(&from).map_err(file_error("read", &from))?)?;
            }
            Ok(())
        };
        // hasup takes lines out of this one, at each start
        keep_aside("postgresql.auto.conf")?;
        if self.archives_nothing {
            // that file is read last, and with hasup archive_mode is on
            let path = layout.pgdata.join("postgresql.auto.conf");
            let text = fs::read_to_string(&path).unwrap_or_default();
            let (found, rest) = settings::without(&text, |name| ["archive_command", "archive_library"].contains(&name));
            if !found.is_empty() {
                layout.write(&path, rest.as_bytes())?;
            }
        }
        if let Some(text) = &self.conf {
            keep_aside("postgresql.conf")?;
            layout.write(&layout.pgdata.join("postgresql.conf"), text.as_bytes())?;
        }
        for (name, text) in &self.copies {
            keep_aside(name)?;
            layout.write(&layout.pgdata.join(name), text.as_bytes())?;
        }
        if self.is_own {
            let (path, mark) = (layout.pgdata.join("postgresql.conf"), backup::adoption_mark(self.timeline));
            let text = fs::read_to_string(&path).map_err(file_error("read", &path))?;
            if !text.contains(&mark) {
                layout.write(&path, (text + &mark).as_bytes())?;
            }
        } else {
            layout.write(&layout.adopted_file(), self.marker.as_bytes())?;
        }
        // last: with it, nobody starts this server writable any more
        layout.put_standby_signal()
    }
}

/// Whether a table has rows that is emptied after a crash, and at the start of a standby. What such a table is begun anew with is empty, other
/// than with an index.
fn has_unlogged_rows(pgdata: &Path) -> bool {
    let databases = fs::read_dir(pgdata.join("base")).into_iter().flatten().flatten();
    let files = databases.filter_map(|database| fs::read_dir(database.path()).ok()).flatten().flatten();
    let length = |path: &Path| fs::metadata(path).map_or(0, |found| found.len());
    files.map(|file| file.path()).any(|begun| {
        let relation = begun.to_str().and_then(|path| path.strip_suffix("_init"));
        relation.is_some_and(|relation| length(&begun) == 0 && length(Path::new(relation)) > 0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archiving_that_was_off_is_not_turned_on_by_what_alter_system_left() {
        let folder = tempfile::tempdir().unwrap();
        let mut layout = Layout::new(folder.path().join("hasup"));
        layout.pgdata = folder.path().join("main");
        fs::create_dir(&layout.pgdata).unwrap();
        let path = layout.pgdata.join("postgresql.auto.conf");
        for (archives_nothing, expected) in
            [(false, "archive_command = 'x'\nwork_mem = '1MB'\n"), (true, "work_mem = '1MB'\n")]
        {
            fs::write(&path, "archive_command = 'x'\nwork_mem = '1MB'\n").unwrap();
            let adoption = Adoption {
                pgdata: layout.pgdata.clone(),
                major: 15,
                timeline: Timeline(1),
                running: None,
                notes: Vec::new(),
                unlogged: None,
                settings: BTreeMap::new(),
                conf: None,
                copies: BTreeMap::new(),
                archives_nothing,
                is_own: false,
                has_own_tls: false,
                marker: String::new(),
            };
            adoption.take_over(&layout).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), expected);
            let original = fs::read_to_string(layout.originals_dir().join("postgresql.auto.conf")).unwrap();
            assert!(original.contains("archive_command"), "{original}");
        }
    }
}
