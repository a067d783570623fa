//! A temporary PostgreSQL server for reading a kept database.
//!
//! It stays in recovery, since a promoted copy would start its subscriptions and consume what the publisher holds for
//! the cluster. It uses none of the node's configuration, listens only on a socket in a private directory, archives
//! nothing, and dies with the process that started it.
//!
//! A standby cannot know that a transaction at the end of its WAL will never commit. Such a transaction may keep a
//! table locked for ever, or keep the server from accepting connections. A single-user backend, which starts no
//! background process, then runs crash recovery once and writes a shutdown checkpoint.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use hasup_base::sys::current_exe;
use hasup_base::sys::exec::ExternalCommand;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use super::{DataDirLock, find_preserved_pgdata, has_postmaster, in_use_error};
use crate::config::settings::{SUPERUSER, start_args};
use crate::guard::procs::{children_of, send_signal};
use crate::layout::{PostgresLayout, remove_file};
use crate::programs::ProgramsError;
use crate::salvage::rows::created_tablespaces;
use crate::wal::timeline_history;
use crate::{ControlData, PgError, PgSession, PostgresPrograms, data_dir_major_version};

/// The port number of the temporary server. It only appears in the socket's name, as the server opens no TCP port.
const PORT: u16 = 5432;
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time that recovery may wait for more WAL without accepting connections before it counts as stuck.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for work that reads all WAL since the last checkpoint.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The settings of the temporary server. They are passed on the command line to override a `postgresql.auto.conf` in
/// the data directory.
const SERVER_SETTINGS: [&str; 21] = [
    "listen_addresses=",
    "ssl=off",
    "hot_standby=on",
    "primary_conninfo=",
    "restore_command=",
    "archive_mode=off",
    "archive_cleanup_command=",
    "recovery_end_command=",
    "recovery_target_timeline=latest",
    "recovery_min_apply_delay=0",
    "max_logical_replication_workers=0",
    "wal_level=logical",
    // A restartpoint must not recycle the WAL that an operator may still want to read.
    "wal_keep_size=1TB",
    "shared_buffers=64MB",
    "huge_pages=off",
    "external_pid_file=",
    "logging_collector=off",
    "log_destination=stderr",
    "log_min_messages=warning",
    "log_error_verbosity=default",
    "lc_messages=C",
];
/// Query for whether recovery has replayed all available WAL. It sleeps on this wait event only after it has found no
/// more WAL in any source.
const HAS_REPLAYED_ALL_QUERY: &str = "\
select exists (select from pg_catalog.pg_stat_activity
    where backend_type = 'startup' and wait_event = 'RecoveryRetrieveRetryInterval')";
const HAS_LOCKED_TABLES_QUERY: &str =
    "select exists (select from pg_catalog.pg_locks where locktype = 'relation' and mode = 'AccessExclusiveLock')";

/// A failure to open a preserved database with a temporary server.
#[derive(Debug, thiserror::Error)]
pub enum SalvageServerError {
    /// No preserved database has this id.
    #[error(
        "this node keeps no database under `{0}`. `hasup salvage` lists what there is, and on which node; \
         `hasup salvage show ID` prints rows that were extracted"
    )]
    NotFound(String),
    /// Replay would write to a directory of the node's current database.
    #[error(
        "the kept database uses {0}, which belongs to this node's present database. It was not started, as it would \
         overwrite live data. Copy it to another machine, and start it there"
    )]
    SharesFiles(PathBuf),
    /// PostgreSQL exited, or cannot finish its recovery.
    #[error(
        "PostgreSQL cannot open the database in {path}, which stays where it is. The end of its server log:\n{log}"
    )]
    Recovery {
        /// The data directory.
        path: PathBuf,
        /// The last lines of the server log.
        log: String,
    },
    /// The programs for the database's major version are missing.
    #[error(transparent)]
    Programs(#[from] ProgramsError),
    /// A file or a helper program failed.
    #[error(transparent)]
    Postgres(#[from] PgError),
    /// The server's process or its temporary directory failed.
    #[error("run a temporary PostgreSQL server")]
    Io(#[from] io::Error),
}

/// A temporary PostgreSQL server on a preserved database. Call [`stop`](Self::stop) at the end, even
/// if the start failed or was cancelled.
///
/// Use it on one thread that has the privileges of hasup's user: the kernel stops the server when that thread exits.
#[derive(Debug)]
pub struct SalvageServer {
    programs: PostgresPrograms,
    /// A layout with the temporary directory as `data_dir` and the preserved data directory as `pgdata`.
    layout: PostgresLayout,
    /// Settings that depend on the database: preloaded libraries, and limits that recovery demands.
    settings: BTreeMap<String, String>,
    postmaster: Option<Child>,
    _directory: TempDir,
    _lock: DataDirLock,
}

impl SalvageServer {
    /// Locks the database that the node of `node` keeps under `id`, and prepares its start.
    ///
    /// # Errors
    /// There is no such database, it is in use, or it cannot be started safely.
    pub async fn prepare(node: &PostgresLayout, bin_dir: Option<&Path>, id: &str) -> Result<Self, SalvageServerError> {
        let (pgdata, lock) = loop {
            let pgdata = find_preserved_pgdata(node, id)?.ok_or_else(|| SalvageServerError::NotFound(id.to_owned()))?;
            let lock = DataDirLock::acquire(&pgdata).await?;
            // The daemon may have moved it meanwhile.
            if find_preserved_pgdata(node, id)?.as_ref() == Some(&pgdata) {
                break (pgdata, lock);
            }
        };
        if has_postmaster(&pgdata)? {
            return Err(in_use_error().into());
        }
        let programs = PostgresPrograms::find(bin_dir, data_dir_major_version(&pgdata))?;
        // Not below TMPDIR, which may be inaccessible to hasup's user or too long a path for a socket.
        let mut directory = tempfile::Builder::new();
        directory.prefix("hasup-salvage-").permissions(fs::Permissions::from_mode(0o700));
        let directory = directory.tempdir_in("/tmp")?;
        let layout = PostgresLayout { data_dir: directory.path().to_owned(), pgdata, owner: None };
        let control = ControlData::read(&programs, &layout).await?;
        if layout.pgdata != node.resolved_pgdata() {
            refuse_shared_files(&programs, node, &layout, &control).await?;
        }
        layout.prepare()?;
        layout.write_volatile(&layout.config_file(), b"")?;
        layout.write_volatile(&layout.ident_file(), b"")?;
        layout.write_volatile(&layout.hba_file(), b"local all all trust\n")?;
        layout.put_standby_signal()?;
        for leftover in ["promote", "recovery.signal", "postmaster.pid"] {
            remove_file(&layout.pgdata.join(leftover))?;
        }
        timeline_history::reconcile_placeholders(&layout.wal_dir())?;
        let mut settings: BTreeMap<_, _> =
            control.required.iter().map(|(name, value)| ((*name).to_owned(), value.to_string())).collect();
        // Extensions may need their libraries to replay WAL or to read their tables.
        let preload = "shared_preload_libraries";
        let args = ["-C".to_owned(), preload.to_owned()].into_iter().chain(start_args(node));
        let libraries = ExternalCommand::new(programs.path("postgres"), args, QUERY_TIMEOUT).run().await;
        settings.insert(preload.to_owned(), libraries.unwrap_or_default().trim().to_owned());
        Ok(Self { programs, layout, settings, postmaster: None, _directory: directory, _lock: lock })
    }

    /// Starts the server, and waits until it has replayed all its WAL.
    ///
    /// # Errors
    /// PostgreSQL exits, or never accepts connections.
    pub async fn start(&mut self) -> Result<(), SalvageServerError> {
        if self.replay().await? && self.query_value(HAS_LOCKED_TABLES_QUERY).await? == "f" {
            return Ok(());
        }
        self.stop().await;
        self.layout.remove_standby_signal()?;
        let args = ["--single".to_owned()].into_iter().chain(self.arguments()).chain(["template1".to_owned()]);
        let recovered = ExternalCommand::new(self.programs.path("postgres"), args, REPLAY_TIMEOUT).run().await;
        self.layout.put_standby_signal()?;
        recovered.map_err(PgError::from)?;
        if self.replay().await? { Ok(()) } else { Err(self.recovery_error()) }
    }

    fn read_server_log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.layout.log_file()).unwrap_or_default()).into_owned()
    }

    fn recovery_error(&self) -> SalvageServerError {
        let log = self.read_server_log();
        let lines: Vec<_> = log.lines().collect();
        let log = lines[lines.len().saturating_sub(10)..].join("\n");
        SalvageServerError::Recovery { path: self.layout.pgdata.clone(), log }
    }

    /// Starts the server, and waits until it has replayed all its WAL. Returns whether it accepts connections then.
    async fn replay(&mut self) -> Result<bool, SalvageServerError> {
        let mut postmaster = self.spawn()?;
        let mut stuck_at = Instant::now() + STUCK_TIMEOUT;
        loop {
            sleep(POLL_INTERVAL).await;
            let has_exited = self.postmaster.as_mut().map(Child::try_wait).transpose()?.flatten().is_some();
            let log = self.read_server_log();
            // Older WAL may demand more than the control file does. Recovery then exits or pauses.
            if let Some((name, value)) = parse_required_setting(&log)
                && self.settings.insert(name.to_owned(), value.to_owned()).is_some_and(|before| before != value)
            {
                self.stop().await;
                postmaster = self.spawn()?;
                continue;
            }
            if has_exited {
                return Err(self.recovery_error());
            }
            if self.is_ready() && self.query_value(HAS_REPLAYED_ALL_QUERY).await? == "t" {
                return Ok(true);
            }
            // Without a list of processes, recovery is not known to be stuck.
            if !children_of(postmaster)
                .unwrap_or_default()
                .iter()
                .any(|(_, title)| title.contains("startup waiting for "))
            {
                stuck_at = Instant::now() + STUCK_TIMEOUT;
            } else if Instant::now() > stuck_at {
                return Ok(false);
            }
        }
    }

    /// Returns whether the postmaster accepts connections, by the status line of its lock file.
    fn is_ready(&self) -> bool {
        let text = fs::read_to_string(self.layout.pgdata.join("postmaster.pid")).unwrap_or_default();
        text.lines().nth(7).is_some_and(|status| ["ready", "standby"].contains(&status.trim()))
    }

    /// Returns the arguments for `postgres`.
    fn arguments(&self) -> Vec<String> {
        let layout = &self.layout;
        let own = [
            format!("data_directory={}", layout.pgdata.display()),
            format!("hba_file={}", layout.hba_file().display()),
            format!("ident_file={}", layout.ident_file().display()),
            format!("unix_socket_directories={}", layout.socket_dir().display()),
            format!("port={PORT}"),
        ];
        let demanded = self.settings.iter().map(|(name, value)| format!("{name}={value}"));
        let settings = SERVER_SETTINGS.map(str::to_owned).into_iter().chain(own).chain(demanded);
        start_args(layout).into_iter().chain(settings.flat_map(|setting| ["-c".to_owned(), setting])).collect()
    }

    /// Starts the postmaster, and returns its process id.
    fn spawn(&mut self) -> Result<u32, SalvageServerError> {
        let mut command = Command::from(current_exe::command(&current_exe::own_executable()?));
        command.arg("exec-postgres").arg(std::process::id().to_string()).arg(self.layout.external_pid_file());
        command.arg(self.programs.path("postgres")).args(self.arguments());
        let log = File::create(self.layout.log_file())?;
        command.env_clear().current_dir("/").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(self.postmaster.insert(command.spawn()?).id().unwrap_or_default())
    }

    /// Stops the server, if it runs.
    pub async fn stop(&mut self) {
        // A cancelled crash recovery may have left no `standby.signal`. The next start restores it in any case.
        let _best_effort = self.layout.put_standby_signal();
        let Some(postmaster) = &mut self.postmaster else { return };
        for signal in [Signal::INT, Signal::QUIT, Signal::KILL] {
            let Some(pid) = postmaster.id() else { return };
            send_signal(pid, signal);
            if timeout(STOP_TIMEOUT, postmaster.wait()).await.is_ok() {
                return;
            }
        }
    }

    /// Runs a query and returns its first value.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn query_value(&self, sql: &str) -> Result<String, PgError> {
        let open =
            async |database| PgSession::open(&self.layout, PORT, self.programs.major, database, QUERY_TIMEOUT).await;
        let mut session = match open("postgres").await {
            Err(_) => open("template1").await?,
            Ok(session) => session,
        };
        session.value("report the state of the kept database", sql, QUERY_TIMEOUT).await
    }

    /// Returns the path of a client program of the server's version.
    pub fn program(&self, name: &str) -> PathBuf {
        self.programs.path(name)
    }

    /// Returns the environment variables that direct a client to this server.
    pub fn client_environment(&self) -> [(&'static str, String); 4] {
        [
            ("PGHOST", self.layout.socket_dir().display().to_string()),
            ("PGPORT", PORT.to_string()),
            ("PGUSER", SUPERUSER.to_owned()),
            ("HOME", self.layout.data_dir.display().to_string()),
        ]
    }
}

/// Refuses a kept database whose replay would write into the WAL directory or a tablespace of the node's database.
async fn refuse_shared_files(
    programs: &PostgresPrograms,
    node: &PostgresLayout,
    kept: &PostgresLayout,
    control: &ControlData,
) -> Result<(), SalvageServerError> {
    let (live, mut used) = (linked_directories(node)?, linked_directories(kept)?);
    if live.len() > 1 {
        // Replaying CREATE TABLESPACE links the tablespace to its original location again.
        let (wal_dir, control, major) = (kept.wal_dir(), control.clone(), programs.major);
        let read = tokio::task::spawn_blocking(move || created_tablespaces(&wal_dir, &control, major));
        let locations = read.await.map_err(io::Error::from)??;
        used.extend(locations.iter().filter_map(|location| location.canonicalize().ok()));
    }
    used.into_iter().find(|path| live.contains(path)).map_or(Ok(()), |path| Err(SalvageServerError::SharesFiles(path)))
}

/// Returns the resolved paths of the WAL directory and the tablespaces of `layout`, as far as they exist.
fn linked_directories(layout: &PostgresLayout) -> Result<Vec<PathBuf>, PgError> {
    let (mut links, tablespaces) = (vec![layout.wal_dir()], layout.pgdata.join("pg_tblspc"));
    match fs::read_dir(&tablespaces).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Ok(entries) => links.extend(entries.iter().map(fs::DirEntry::path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(crate::file_error("list", &tablespaces)(error)),
    }
    Ok(links.iter().filter_map(|link| link.canonicalize().ok()).collect())
}

/// Returns the setting and the value that recovery last demanded in the server log.
fn parse_required_setting(log: &str) -> Option<(&str, &str)> {
    let (before, after) = log.rsplit_once(" is a lower setting than on the primary server, where its value was ")?;
    let name = before.rsplit_once(" = ")?.0.rsplit(' ').next()?;
    Some((name, after.split_once('.')?.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_that_recovery_demands_is_read_from_the_log() {
        let log = "FATAL:  recovery aborted because of insufficient parameter settings\n2026-01-01 [7] DETAIL:  \
                   max_wal_senders = 0 is a lower setting than on the primary server, where its value was 16.\n";
        assert_eq!(parse_required_setting(log), Some(("max_wal_senders", "16")));
        assert_eq!(parse_required_setting("LOG:  redo starts at 0/3000028"), None);
    }

    #[test]
    fn tablespaces_that_cannot_be_listed_do_not_count_as_absent() {
        let directory = tempfile::tempdir().unwrap();
        let layout = PostgresLayout::new(directory.path());
        fs::create_dir_all(layout.wal_dir()).unwrap();
        assert_eq!(linked_directories(&layout).unwrap().len(), 1);
        std::os::unix::fs::symlink("pg_tblspc", layout.pgdata.join("pg_tblspc")).unwrap();
        assert!(linked_directories(&layout).is_err());
    }
}
