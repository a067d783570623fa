//! A temporary, read-only copy of the database as of an earlier time.
//!
//! The copy uses none of the node's configuration, listens only on a socket in a private directory, archives nothing,
//! and dies with the thread that started it. Its postmaster never leaves recovery, as it would then start the
//! subscriptions and consume what their publishers hold for the cluster. PostgreSQL runs three times:
//!
//! 1. A postmaster replays the archive up to the time, and shuts down. It accepts no connections, so the WAL demands no
//!    minimum for settings like `max_connections`.
//! 2. A single-user backend, which starts no background process, ends the recovery. A standby that paused at the time
//!    would keep the locks of unfinished transactions, and the first of those is often the `DROP TABLE` to be undone.
//! 3. A standby without a source of WAL serves the result.

use std::fs::{self, File, Permissions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use hasup_backup::catalog::RestorePlan;
use hasup_backup::engine::{Engine, RestoreOptions};
use hasup_postgres::wal::tablespace_record::{CopyWal, failed_record};

use hasup_base::sys::current_exe;
use hasup_base::sys::exec::ExternalCommand;
use hasup_postgres::client::TextRows;
use hasup_postgres::config::settings::{SUPERUSER, start_args};
use hasup_postgres::guard::procs::send_signal;
use hasup_postgres::{ControlData, PgSession, PostgresLayout, PostgresPrograms};
use rustix::process::Signal;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use super::copy_dir::CopyDir;

use super::{ProgressSink, RestoreError, file_error};

/// The port number, which only appears in the socket's name.
const PORT: u16 = 5432;
const QUERY_TIMEOUT: Duration = Duration::from_secs(300);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time that PostgreSQL may take for one WAL segment, or to start.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// The space set aside for WAL. Restartpoints remove replayed segments, and the free space is watched in any case.
const WAL_BYTES_MAX: u64 = 2 << 30;
const LOG_TAIL_BYTES: u64 = 16 << 10;
/// The options of a client, which override the defaults that the owner of a database has chosen.
const CLIENT_OPTIONS: &str =
    r"-c role=none -c default_transaction_isolation=read\ committed -c lc_monetary=C -c standard_conforming_strings=on";
/// The settings of all three runs.
const SETTINGS: [&str; 16] = [
    "listen_addresses=",
    "archive_mode=off",
    "max_logical_replication_workers=0",
    "wal_level=logical",
    // The copy is thrown away after a crash.
    "fsync=off",
    "wal_recycle=off",
    "allow_in_place_tablespaces=on",
    // Replay needs room for all prepared transactions. This also makes the lock table large enough for pg_dump.
    "max_prepared_transactions=2000",
    "shared_buffers=128MB",
    "huge_pages=off",
    "jit=off",
    "log_checkpoints=off",
    "log_line_prefix=",
    "lc_messages=C",
    "timezone=UTC",
    "datestyle=iso",
];

/// A restored copy. Call [`remove`](Self::remove) at the end. If it is dropped instead, its server stops, and the
/// daemon deletes its files.
#[derive(Debug)]
pub(crate) struct RestoredCopy {
    programs: PostgresPrograms,
    /// A layout with the runtime directory as `data_dir`.
    layout: PostgresLayout,
    /// The node's `shared_preload_libraries`, which extensions may need to replay WAL or to read their tables.
    libraries: String,
    is_low_priority: bool,
    server: Option<Server>,
    directory: CopyDir,
}

/// A PostgreSQL process, which is stopped when this is dropped.
#[derive(Debug)]
struct Server(Child);

impl Server {
    fn quit(&self) {
        self.0.id().into_iter().for_each(|pid| send_signal(pid, Signal::QUIT));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.quit();
    }
}

impl RestoredCopy {
    /// Checks the disk space, and creates the directory for a copy on the node with the layout `node`.
    pub(crate) async fn prepare(
        node: &PostgresLayout,
        programs: PostgresPrograms,
        plan: &RestorePlan,
        is_low_priority: bool,
    ) -> Result<Self, RestoreError> {
        if rustix::process::geteuid().is_root() {
            return Err(RestoreError::Refused("a copy of the database is never restored as root".to_owned()));
        }

        let args = ["-C", "shared_preload_libraries"].map(str::to_owned).into_iter().chain(start_args(node));
        // A node that is being rebuilt has no configuration to ask.
        let libraries = ExternalCommand::new(programs.path("postgres"), args, QUERY_TIMEOUT).run().await;
        let libraries = libraries.unwrap_or_default().trim().to_owned();
        let bytes = plan.backup.database_bytes + wal_bytes(plan).min(WAL_BYTES_MAX);
        let data_dir = node.data_dir.clone();
        let directory = run_blocking(move || CopyDir::create(&data_dir, bytes)).await?;
        let layout =
            PostgresLayout { data_dir: directory.runtime_dir(), pgdata: directory.path().join("pgdata"), owner: None };
        Ok(Self { programs, layout, libraries, is_low_priority, server: None, directory })
    }

    /// Copies the backup, and replays the archive up to the plan's time, or else as far as the archive is known to go.
    /// Leaves the copy shut down.
    pub(crate) async fn restore(
        &mut self,
        engine: &Engine,
        plan: &RestorePlan,
        progress: ProgressSink<'_>,
    ) -> Result<(), RestoreError> {
        // With a time, PostgreSQL reports a missing segment as an error instead of taking it for the end.
        let plan = &RestorePlan { at_ms: plan.at_ms.or(Some(plan.archived_until_ms)), ..plan.clone() };
        let tablespaces = Some(self.directory.path().join("tablespaces"));
        let options = RestoreOptions { tablespaces, is_low_priority: self.is_low_priority };
        let report = |percent: f64| progress("copying the backup", Some(percent as u64));
        report(0.0);
        tokio::select! {
            restored = engine.restore(plan, &self.layout.pgdata, &options, report) => restored?,
            full = self.directory.wait_until_full() => return Err(full),
        }
        let layout = &self.layout;
        layout.prepare()?;
        for empty in [layout.config_file(), layout.ident_file(), layout.pgdata.join("postgresql.auto.conf")] {
            layout.write_volatile(&empty, b"")?;
        }
        layout.write_volatile(&layout.hba_file(), b"local all all trust\n")?;
        for leftover in [layout.standby_signal(), layout.pgdata.join("promote")] {
            hasup_base::sys::fs::remove_durably(&leftover).map_err(file_error("remove", &leftover))?;
        }
        layout.write_volatile(&layout.pgdata.join("recovery.signal"), b"")?;
        let settings = engine.recovery_settings(plan, &layout.pgdata)?.into_iter().map(|(name, value)| match name {
            // The command runs in the data directory.
            "restore_command" => format!("{name}=test -f ../edited/%f && exec cp ../edited/%f \"%p\"; {value}"),
            _ => format!("{name}={value}"),
        });
        let settings: Vec<_> = settings.chain(["hot_standby=off".to_owned()]).collect();
        let with_action = |action| [&settings[..], &[format!("recovery_target_action={action}")]].concat();
        let control = ControlData::read(&self.programs, layout).await?;
        self.allow_new_tablespaces(false)?;
        loop {
            self.replay(false, &with_action("shutdown"), plan, &control, progress).await?;
            let log = self.read_log_tail();
            if log.contains("shutdown at recovery target") {
                break;
            }
            let Some(lsn) = failed_record(&log) else { return Err(self.recovery_error()) };
            let (fetched, edited) = (self.layout.wal_dir(), self.directory.path().join("edited"));
            let (segment_bytes, page_bytes) = (control.wal_segment_bytes, control.wal_block_bytes);
            let wal = CopyWal { fetched: &fetched, edited: &edited, segment_bytes, page_bytes };
            let oid = wal.empty_location(lsn).map_err(file_error("redirect a new tablespace in", &fetched))?;
            self.allow_new_tablespaces(true)?;
            self.layout.make_dir(&self.layout.pgdata.join(format!("pg_tblspc/{oid}")))?;
            self.allow_new_tablespaces(false)?;
        }
        progress("ending the recovery", None);
        let is_done = self.replay(true, &with_action("promote"), plan, &control, &|_, _| {}).await?;
        if is_done { Ok(()) } else { Err(self.recovery_error()) }
    }

    /// See [`hasup_postgres::wal::tablespace_record`].
    fn allow_new_tablespaces(&self, is_allowed: bool) -> Result<(), RestoreError> {
        let (links, mode) = (self.layout.pgdata.join("pg_tblspc"), if is_allowed { 0o700 } else { 0o500 });
        fs::set_permissions(&links, Permissions::from_mode(mode)).map_err(file_error("protect", &links))
    }

    /// Runs PostgreSQL until it exits, and returns whether it succeeded.
    async fn replay(
        &mut self,
        is_single_user: bool,
        settings: &[String],
        plan: &RestorePlan,
        control: &ControlData,
        progress: ProgressSink<'_>,
    ) -> Result<bool, RestoreError> {
        self.spawn(is_single_user, settings)?;
        let (mut reached, mut advanced_at) = (None, Instant::now());
        while advanced_at.elapsed() < STALL_TIMEOUT {
            let fetched = last_segment_start(&self.layout.wal_dir(), control.wal_segment_bytes);
            if fetched > reached {
                (reached, advanced_at) = (fetched, Instant::now());
            }
            let done = reached.unwrap_or_default().saturating_sub(plan.backup.start_lsn.0);
            progress("replaying WAL", Some((done.saturating_mul(100) / wal_bytes(plan).max(1)).min(100)));
            let Some(server) = &mut self.server else { break };
            tokio::select! {
                status = server.0.wait() => return Ok(status.is_ok_and(|status| status.success())),
                full = self.directory.wait_until_full() => return Err(full),
                () = sleep(10 * POLL_INTERVAL) => {}
            }
        }
        Err(self.recovery_error())
    }

    /// Starts the read-only server, and waits until it accepts connections.
    pub(crate) async fn start(&mut self) -> Result<(), RestoreError> {
        self.layout.write_volatile(&self.layout.standby_signal(), b"")?;
        self.spawn(false, &["hot_standby=on".to_owned(), "recovery_target_timeline=current".to_owned()])?;
        let deadline = Instant::now() + STALL_TIMEOUT;
        while Instant::now() < deadline && self.server.as_mut().is_some_and(|it| matches!(it.0.try_wait(), Ok(None))) {
            let lock_file = fs::read_to_string(self.layout.pgdata.join("postmaster.pid")).unwrap_or_default();
            if lock_file.lines().nth(7).is_some_and(|status| status.trim() == "ready") {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(self.recovery_error())
    }

    fn spawn(&mut self, is_single_user: bool, settings: &[String]) -> Result<(), RestoreError> {
        let layout = &self.layout;
        let own = [
            format!("hba_file={}", layout.hba_file().display()),
            format!("ident_file={}", layout.ident_file().display()),
            format!("unix_socket_directories={}", layout.socket_dir().display()),
            format!("port={PORT}"),
            format!("shared_preload_libraries={}", self.libraries),
        ];
        let mut command = self.command("postgres")?;
        command.args(is_single_user.then_some("--single")).args(start_args(layout));
        for setting in SETTINGS.into_iter().chain(own.iter().chain(settings).map(String::as_str)) {
            command.args(["-c", setting]);
        }
        command.args(is_single_user.then_some("template1"));
        let path = layout.log_file();
        let log = File::create(&path).map_err(file_error("create", &path))?;
        let child = command.stderr(log).spawn().map_err(file_error("start PostgreSQL in", &layout.pgdata))?;
        self.server = Some(Server(child));
        Ok(())
    }

    /// Returns a command for one of PostgreSQL's programs that is directed at the copy and dies with this thread. When
    /// memory runs out, the kernel kills it rather than the node's own processes.
    pub(super) fn command(&self, program: &str) -> Result<Command, RestoreError> {
        let own = current_exe::own_executable().map_err(file_error("run", Path::new("/proc/self/exe")))?;
        let mut command = Command::from(current_exe::command(&own));
        command.arg("exec-postgres").arg(std::process::id().to_string()).arg(self.layout.external_pid_file());
        if self.is_low_priority {
            command.args(["nice", "-n", "10", "ionice", "-t", "-c", "2", "-n", "7"]);
        }
        command.args(["choom", "-n", "500", "--"]).arg(self.programs.path(program));
        command.env_clear().env("PATH", "/usr/bin:/bin").envs(self.client_environment()).current_dir("/");

        command.env("PGOPTIONS", CLIENT_OPTIONS);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        Ok(command)
    }

    fn read_log_tail(&self) -> String {
        let mut tail = Vec::new();
        let _unreadable = File::open(self.layout.log_file()).and_then(|mut log| {
            log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(LOG_TAIL_BYTES)))?;
            log.read_to_end(&mut tail)
        });
        String::from_utf8_lossy(&tail).into_owned()
    }

    fn recovery_error(&self) -> RestoreError {
        const ROUTINE: [&str; 4] =
            ["startup process (PID", "terminating any other", "shutting down due to", "database system is shut down"];
        let log = self.read_log_tail();
        let lines: Vec<_> = log.lines().filter(|line| !ROUTINE.iter().any(|text| line.contains(text))).collect();
        RestoreError::Recovery(lines[lines.len().saturating_sub(6)..].join("\n"))
    }

    /// Verifies the checksums of all pages, if the database has them. The copy must be shut down.
    pub(crate) async fn verify_checksums(&self) -> Result<(), RestoreError> {
        if !ControlData::read(&self.programs, &self.layout).await?.checksums {
            return Ok(());
        }
        run_to_end("pg_checksums", self.command("pg_checksums")?.arg("--check").arg(&self.layout.pgdata)).await
    }

    /// Reads every row of every database that accepts connections.
    pub(crate) async fn read_everything(&self, progress: ProgressSink<'_>) -> Result<(), RestoreError> {
        let databases = self.database_names().await?;
        for (index, database) in databases.iter().enumerate() {
            progress("reading all rows", Some((index * 100 / databases.len()) as u64));
            run_to_end("pg_dump", self.command("pg_dump")?.env("PGDATABASE", database)).await?;
        }
        Ok(())
    }

    /// Returns the names of the databases that accept connections.
    pub(crate) async fn database_names(&self) -> Result<Vec<String>, RestoreError> {
        let sql = "select datname from pg_database where datallowconn and datconnlimit <> -2 order by 1";
        let rows = match self.query("postgres", sql).await {
            Err(_) => self.query("template1", sql).await?,
            Ok(rows) => rows,
        };
        Ok(rows.into_iter().flatten().flatten().collect())
    }

    /// Refuses a database that the copy does not have.
    pub(crate) async fn require_database(&self, name: &str) -> Result<(), RestoreError> {
        let names = self.database_names().await?;
        if names.iter().any(|found| found == name) {
            return Ok(());
        }
        Err(RestoreError::Refused(format!("there was no database `{name}` at that time, only: {}", names.join(", "))))
    }

    pub(super) async fn query(&self, database: &str, sql: &str) -> Result<TextRows, RestoreError> {
        let mut session = PgSession::open(&self.layout, PORT, self.programs.major, database, QUERY_TIMEOUT).await?;
        Ok(session.query("read the catalog of the restored copy", sql, QUERY_TIMEOUT).await?)
    }

    /// Returns the path of a client program of the server's version.
    pub(crate) fn program(&self, name: &str) -> PathBuf {
        self.programs.path(name)
    }

    /// Returns the environment variables that direct a client to the copy.
    pub(crate) fn client_environment(&self) -> [(&'static str, String); 4] {
        [
            ("PGHOST", self.layout.socket_dir().display().to_string()),
            ("PGPORT", PORT.to_string()),
            ("PGUSER", SUPERUSER.to_owned()),
            ("HOME", self.layout.data_dir.display().to_string()),
        ]
    }

    /// Stops the server and deletes the copy. If that fails, the daemon tries again later.
    pub(crate) async fn remove(self) {
        let Self { server, directory, .. } = self;
        if let Some(mut server) = server {
            server.quit();
            if timeout(STOP_TIMEOUT, server.0.wait()).await.is_err() {
                let _gone = server.0.start_kill();
            }
        }
        let _retried = run_blocking(move || directory.remove()).await;
    }
}

/// Returns the most WAL that the plan may have to replay.
fn wal_bytes(plan: &RestorePlan) -> u64 {
    plan.archive_end.0.saturating_sub(plan.backup.start_lsn.0)
}

/// Returns the LSN at which the last segment in `directory` starts.
fn last_segment_start(directory: &Path, segment_bytes: u64) -> Option<u64> {
    let start = |name: &str| {
        let number = |range| u64::from_str_radix(name.get(range).filter(|_| name.len() == 24)?, 16).ok();
        Some((number(8..16)? << 32) + number(16..24)? * segment_bytes)
    };
    fs::read_dir(directory).ok()?.filter_map(|entry| start(entry.ok()?.file_name().to_str()?)).max()
}

/// Runs `work` on a new thread. Unlike a thread of the runtime's pool, it has the privileges of the current thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RestoreError> + Send + 'static,
) -> Result<T, RestoreError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread =
        std::thread::Builder::new().name("restored copy".to_owned()).spawn(move || sender.send(work()).is_ok());
    let failed = |why: String| RestoreError::Refused(format!("the thread for the copy's files failed: {why}"));
    let _thread = thread.map_err(|error| failed(error.to_string()))?;
    receiver.await.map_err(|error| failed(error.to_string()))?
}

async fn run_to_end(program: &'static str, command: &mut Command) -> Result<(), RestoreError> {
    let failed = |error: std::io::Error| RestoreError::Read { program, message: error.to_string() };
    let child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().map_err(failed)?;
    let output = child.wait_with_output().await.map_err(failed)?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr).lines().take(4).collect::<Vec<_>>().join("\n");
    Err(RestoreError::Read { program, message: if message.is_empty() { output.status.to_string() } else { message } })
}
