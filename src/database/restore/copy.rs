//! A temporary, read-only copy of the database as of an earlier time.
//!
//! Its [temporary server](hasup_postgres::temporary_server) never runs as a primary, as it would then start the
//! subscriptions and consume what their publishers hold for the cluster. A single-user backend
//! [ends the recovery](hasup_postgres::offline_recovery), and a standby without a source of WAL serves the result. A
//! standby that paused at the time would keep the locks of unfinished transactions.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use hasup_backup::catalog::{OtherSpan, RestorePlan};
use hasup_backup::engine::{Engine, EngineError, FetchedWal, RestoreOptions};
use hasup_postgres::client::TextRows;
use hasup_postgres::layout::disk_usage_bytes;
use hasup_postgres::offline_recovery::{ArchiveFacts, OfflineRecovery, OtherHistory, RecoveryEnd, RecoveryProgress};
use hasup_postgres::replay_delay::{ReplayPoint, ReplayRest, format_target};
use hasup_postgres::temporary_server::{Durability, TemporaryServer, node_libraries, run_on_new_thread};
use hasup_postgres::wal::end::read_from_files;
use hasup_postgres::wal::position::segment_name;
use hasup_postgres::{ControlData, PgError, Postgres, PostgresLayout, PostgresPrograms};
use tokio::process::Command;

use super::copy_dir::CopyDir;
use super::{ProgressSink, RestoreError, file_error};

const QUERY_TIMEOUT: Duration = Duration::from_secs(300);
/// The space set aside for WAL. Restartpoints remove replayed segments, and the free space is watched in any case.
const WAL_BYTES_MAX: u64 = 2 << 30;
/// The least number of locks that the copy can hold. Unlike the source's clients, `pg_dump` locks every table at once.
const LOCKS_MIN: u64 = 150_000;
/// The options of a client, which override the defaults that the owner of a database has chosen.
const CLIENT_OPTIONS: &str =
    r"-c role=none -c default_transaction_isolation=read\ committed -c lc_monetary=C -c standard_conforming_strings=on";

/// A restored copy. Call [`remove`](Self::remove) at the end. If it is dropped instead, its server stops, and the
/// daemon deletes its files.
#[derive(Debug)]
pub struct RestoredCopy {
    server: TemporaryServer,
    directory: CopyDir,
}

impl RestoredCopy {
    /// Checks the disk space, and creates the directory for a copy on the node with the layout `node` and the
    /// programs `own`. The copy uses the programs of the backup's major version.
    pub async fn prepare(
        node: &PostgresLayout,
        own: &PostgresPrograms,
        plan: &RestorePlan,
        is_low_priority: bool,
    ) -> Result<Self, RestoreError> {
        let bytes = plan.backup.database_bytes + wal_bytes(plan).min(WAL_BYTES_MAX);
        Self::create(node, own, plan.postgres_major, bytes, is_low_priority).await
    }

    /// Like [`prepare`](Self::prepare), for a copy of the running database of `node`.
    pub async fn prepare_for_standby(node: &PostgresLayout, own: &PostgresPrograms) -> Result<Self, RestoreError> {
        let tables = node.pgdata.join("base");
        let bytes = run_blocking(move || Ok(disk_usage_bytes(&tables))).await?;
        Self::create(node, own, None, bytes, false).await
    }

    async fn create(
        node: &PostgresLayout,
        own: &PostgresPrograms,
        major: Option<u32>,
        bytes: u64,
        is_low_priority: bool,
    ) -> Result<Self, RestoreError> {
        if rustix::process::geteuid().is_root() {
            return Err(RestoreError::Refused("a copy of the database is never restored as root".to_owned()));
        }

        let programs = super::programs::find(own, major).await?;
        let libraries = node_libraries(own, node).await;
        let data_dir = node.data_dir.clone();
        let directory = run_blocking(move || CopyDir::create(&data_dir, bytes)).await?;
        let layout =
            PostgresLayout { data_dir: directory.runtime_dir(), pgdata: directory.path().join("pgdata"), owner: None };
        let mut server = TemporaryServer::new(programs, layout, Durability::Disposable);
        server.is_low_priority = is_low_priority;
        server.add_libraries(&libraries);
        Ok(Self { server, directory })
    }

    /// Copies the backup, and replays the archive up to the plan's time or point, or else as far as the archive is known to go.
    /// Leaves the copy shut down, and returns where replay has ended.
    pub async fn restore(
        &mut self,
        engine: &Engine,
        plan: &RestorePlan,
        progress: ProgressSink<'_>,
    ) -> Result<RecoveryEnd, RestoreError> {
        let (layout, tablespaces_dir) = (self.server.layout.clone(), self.directory.path().join("tablespaces"));
        let options =
            RestoreOptions { tablespaces: Some(tablespaces_dir.clone()), is_low_priority: self.server.is_low_priority };
        let report = |percent: f64| progress("copying the backup", Some(percent as u64));
        report(0.0);
        tokio::select! {
            restored = engine.restore(plan, &layout.pgdata, &options, report) => restored?,
            full = self.directory.wait_until_full() => return Err(full),
        }
        self.server.prepare()?;
        // The source's own settings, such as timeouts, must not affect reading the copy.
        layout.write_volatile(&layout.pgdata.join("postgresql.auto.conf"), b"")?;
        let mut settings = engine.recovery_settings(plan, &layout.pgdata)?;
        if plan.is_to_end() {
            stop_at_archive_end(&mut settings, plan);
        }
        let recovery = OfflineRecovery {
            programs: self.server.programs.clone(),
            settings,
            archive: archive_facts(plan),
            pgdata: layout.pgdata,
            scratch_dir: layout.data_dir,
            tablespaces_dir,
        };
        let total = wal_bytes(plan).div_ceil(plan.segment_bytes.max(1)).max(1);
        let report = |current| match current {
            RecoveryProgress::CheckingClock(check) => progress(&check.describe(), Some(check.percent())),
            RecoveryProgress::Replaying(segments) => progress("replaying WAL", Some((segments * 100 / total).min(100))),
        };
        report(RecoveryProgress::Replaying(0));
        let end = tokio::select! {
            end = recovery.replay_and_end_recovery_with(&mut self.server, report) => end,
            full = self.directory.wait_until_full() => return Err(full),
        };
        if end.is_err() && engine.is_replaced() {
            return Err(EngineError::TargetChanged.into());
        }
        if end.is_err()
            && let Some(fault) = FetchedWal::read(plan, &recovery.pgdata)?.explain_failure()
        {
            return Err(EngineError::from(fault).into());
        }
        let end = end.map_err(into_restore_error)?;
        if plan.is_to_end() {
            FetchedWal::read(plan, &recovery.pgdata)?.check_end(end.lsn).map_err(EngineError::from)?;
        }
        Ok(end)
    }

    /// Copies `standby`, which runs on this node and whose replay stands still at `point`. With `until_ms`, the copy
    /// replays the standby's WAL up to that time. Leaves the copy shut down, and returns the time of its data.
    ///
    /// The standby itself cannot be read instead: it usually waits before the commit of the very transaction that is to
    /// be undone, and so holds its locks.
    pub async fn copy_standby(
        &mut self,
        standby: &Postgres,
        point: &ReplayPoint,
        until_ms: Option<u64>,
        progress: ProgressSink<'_>,
    ) -> Result<u64, RestoreError> {
        let (layout, tablespaces_dir) = (self.server.layout.clone(), self.directory.path().join("tablespaces"));
        let mut command = self.server.command("pg_basebackup")?;
        command.env("PGHOST", standby.layout().socket_dir()).env("PGPORT", standby.settings().port.to_string());
        command.args(["--wal-method=none", "--checkpoint=fast", "--no-sync", "--no-manifest", "--no-verify-checksums"]);
        command.arg("--pgdata").arg(&layout.pgdata).args(tablespace_mappings(standby.layout(), &tablespaces_dir)?);
        progress("copying the replica", None);
        tokio::select! {
            copied = run_to_end("pg_basebackup", &mut command) => copied?,
            full = self.directory.wait_until_full() => return Err(full),
        }

        self.server.prepare()?;
        layout.write_volatile(&layout.pgdata.join("postgresql.auto.conf"), b"")?;
        let wal_dir = standby.layout().wal_dir().display().to_string().replace('%', "%%").replace('\'', r"'\''");
        let mut settings = vec![("restore_command", format!("cp '{wal_dir}'/%f \"%p\" 2>/dev/null"))];
        let mut wal_end = point.lsn;
        // A target is only reached if a record follows it.
        let has_target = point.wait != Some(ReplayRest::Wal);
        if let Some(until_ms) = until_ms.filter(|_| has_target) {
            let incomplete = || RestoreError::Refused("the WAL of the replica is incomplete".to_owned());
            let end = read_from_files(standby).await?.ok_or_else(incomplete)?;
            wal_end = end.lsn;
            settings.push(("recovery_target_time", format_target(until_ms)));
            settings.push(("recovery_target_timeline", end.timeline.0.to_string()));
        } else if has_target {
            settings.push(("recovery_target_lsn", point.lsn.to_string()));
            settings.push(("recovery_target_inclusive", "off".to_owned()));
        }
        let recovery = OfflineRecovery {
            programs: self.server.programs.clone(),
            settings,
            archive: ArchiveFacts { start: None, end: wal_end, ordered: Vec::new(), other_histories: Vec::new() },
            pgdata: layout.pgdata,
            scratch_dir: layout.data_dir,
            tablespaces_dir,
        };
        progress("replaying WAL", None);
        let end = tokio::select! {
            end = recovery.replay_and_end_recovery_with(&mut self.server, |_| {}) => end.map_err(into_restore_error)?,
            full = self.directory.wait_until_full() => return Err(full),
        };
        if !has_target && end.last_commit_ms > Some(point.time_ms) {
            let why = "the replica has received more WAL while it was copied. Run the command again";
            return Err(RestoreError::Refused(why.to_owned()));
        }
        Ok(until_ms.and(end.last_commit_ms).unwrap_or(point.time_ms))
    }

    /// Starts the read-only server, and waits until it accepts connections.
    pub async fn start(&mut self) -> Result<(), RestoreError> {
        let control = ControlData::read(&self.server.programs, &self.server.layout).await?;
        let overrides = [
            ("recovery_target_timeline", "current".to_owned()),
            ("max_locks_per_transaction", control.locks_per_transaction_for(LOCKS_MIN).to_string()),
            ("timezone", "UTC".to_owned()),
        ];
        self.server.serve(&overrides).await.map_err(into_restore_error)
    }

    /// Returns a command for one of PostgreSQL's programs that is directed at the copy and dies with this thread.
    pub(super) fn command(&self, program: &str) -> Result<Command, RestoreError> {
        let mut command = self.server.command(program)?;
        command.env("PGOPTIONS", CLIENT_OPTIONS);
        Ok(command)
    }

    /// Verifies the checksums of all pages, if the database has them. The copy must be shut down.
    pub async fn verify_checksums(&self) -> Result<(), RestoreError> {
        if !ControlData::read(&self.server.programs, &self.server.layout).await?.checksums {
            return Ok(());
        }
        run_to_end("pg_checksums", self.command("pg_checksums")?.arg("--check").arg(&self.server.layout.pgdata)).await
    }

    /// Reads every row of every database that accepts connections.
    pub async fn read_everything(&self, progress: ProgressSink<'_>) -> Result<(), RestoreError> {
        let databases = self.database_names().await?;
        for (index, database) in databases.iter().enumerate() {
            progress("reading all rows", Some((index * 100 / databases.len()) as u64));
            run_to_end("pg_dump", self.command("pg_dump")?.env("PGDATABASE", database)).await?;
        }
        Ok(())
    }

    /// Returns the names of the databases that accept connections.
    pub async fn database_names(&self) -> Result<Vec<String>, RestoreError> {
        let sql = "select datname from pg_database where datallowconn and datconnlimit <> -2 order by 1";
        let rows = match self.query("postgres", sql).await {
            Err(_) => self.query("template1", sql).await?,
            Ok(rows) => rows,
        };
        Ok(rows.into_iter().flatten().flatten().collect())
    }

    /// Refuses a database that the copy does not have.
    pub async fn require_database(&self, name: &str) -> Result<(), RestoreError> {
        let names = self.database_names().await?;
        if names.iter().any(|found| found == name) {
            return Ok(());
        }
        Err(RestoreError::Refused(format!("there was no database `{name}` at that time, only: {}", names.join(", "))))
    }

    pub(super) async fn query(&self, database: &str, sql: &str) -> Result<TextRows, RestoreError> {
        let mut session = self.server.connect(database, QUERY_TIMEOUT).await?;
        Ok(session.query("read the catalog of the restored copy", sql, QUERY_TIMEOUT).await?)
    }

    /// Returns the path of a client program of the server's version.
    pub fn program(&self, name: &str) -> PathBuf {
        self.server.programs.path(name)
    }

    /// Returns the environment variables that direct a client to the copy.
    pub fn client_environment(&self) -> [(&'static str, String); 4] {
        self.server.client_environment()
    }

    /// Stops the server and deletes the copy. If that fails, the daemon tries again later.
    pub async fn remove(self) {
        let Self { mut server, directory } = self;
        server.stop().await;
        let _retried = run_blocking(move || directory.remove()).await;
    }
}

/// Returns the facts about the archive that guide the search for the time of `plan`.
pub fn archive_facts(plan: &RestorePlan) -> ArchiveFacts {
    let to_history = |span: &OtherSpan| OtherHistory {
        timeline: span.history.timeline,
        ancestors: span.history.ancestors.clone(),
        is_later: span.is_later,
        own_start: span.own_start,
        until_ms: span.until_ms,
        unordered: span.unordered.clone(),
    };
    ArchiveFacts {
        start: plan.archive_start,
        end: plan.archive_end,
        ordered: plan.ordered.clone(),
        other_histories: plan.other_spans.iter().map(to_history).collect(),
    }
}

/// Returns the arguments with which `pg_basebackup` copies each tablespace of `node` to a directory below `parent`.
fn tablespace_mappings(node: &PostgresLayout, parent: &Path) -> Result<Vec<String>, RestoreError> {
    let links = node.pgdata.join("pg_tblspc");
    let escape = |path: &Path| path.display().to_string().replace('=', r"\=");
    let mut arguments = Vec::new();
    for entry in fs::read_dir(&links).map_err(file_error("read", &links))? {
        let entry = entry.map_err(file_error("read", &links))?;
        if entry.path().is_symlink() {
            let location = fs::read_link(entry.path()).map_err(file_error("read", &entry.path()))?;
            let copy = parent.join(entry.file_name());
            arguments.push(format!("--tablespace-mapping={}={}", escape(&location), escape(&copy)));
        }
    }
    Ok(arguments)
}

/// Returns the most WAL that the plan may have to replay.
fn wal_bytes(plan: &RestorePlan) -> u64 {
    plan.archive_end.0.saturating_sub(plan.backup.start_lsn.0)
}

/// Makes the recovery end where the plan's archive does. A running cluster may archive faster than a copy replays.
fn stop_at_archive_end(settings: &mut [(&'static str, String)], plan: &RestorePlan) {
    let name = segment_name(plan.timeline, plan.archive_end, plan.segment_bytes);
    for (_, command) in settings.iter_mut().filter(|(setting, _)| *setting == "restore_command") {
        command.insert_str(0, &format!("export HASUP_WAL_END={}; ", &name[8..]));
    }
}

fn into_restore_error(error: PgError) -> RestoreError {
    match error {
        PgError::Replay(log) => RestoreError::Recovery(log),
        PgError::Refused(reason) => RestoreError::Refused(reason),
        other => other.into(),
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RestoreError> + Send + 'static,
) -> Result<T, RestoreError> {
    let failed = |error| RestoreError::Refused(format!("the thread for the copy's files failed: {error}"));
    run_on_new_thread(work).await.map_err(failed)?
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
