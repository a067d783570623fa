//! The test client for a cluster that also serves real users: a writer, a poller, and a temporary schema for the rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::fs::write_volatile;
use hasup_base::types::BootTime;
use nix::sys::signal::Signal;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use super::operator::CommandDeclinedError;
use crate::checkers::RowKeys;
use crate::clients::client::{NodeEndpoint, PostgresSessionConfig, Session};
use crate::clients::rows;
use crate::clients::writer::parse_target;
use crate::journal::{Journal, WriteOutcome};
use crate::process;
use crate::status::ObservedStatus;
use crate::testbed::cluster_setup::DsnOutput;

/// The temporary schema that holds the test rows.
const SCHEMA: &str = "hasup_drill";
const TABLE: &str = "hasup_drill.written";
/// Milliseconds between rows. This is precise enough to measure a write gap and puts no real load on the server.
const ROW_INTERVAL_MS: &str = "10";
/// Milliseconds between requests to a role endpoint.
const POLL_INTERVAL_MS: &str = "50";
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The query that counts the sessions of other chaos clients.
const COUNT_OTHER_CLIENTS_SQL: &str =
    "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'hasup-chaos' AND pid <> pg_backend_pid()";

/// The test client for an existing cluster. It inserts unique rows like any client and records each outcome in a
/// journal.
pub(crate) struct LiveClusterTestClient {
    access: PostgresSessionConfig,
    targets: Vec<NodeEndpoint>,
    writer_args: Vec<OsString>,
    apis: String,
    dir: PathBuf,
    children: Vec<Child>,
}

impl LiveClusterTestClient {
    /// Prepares, but does not start, a test client for the cluster whose status is `view`. `told` is the output of
    /// `hasup dsn`, and `dir` receives the client's files.
    pub(crate) fn new(view: &ObservedStatus, told: &serde_json::Value, dir: &Path) -> anyhow::Result<Self> {
        let DsnOutput { uri, dsn, password } =
            DsnOutput::read(told, |path| std::fs::canonicalize(&path).unwrap_or(path)).context(
                "a client cannot connect with the output of `hasup dsn`, because it names files on a node. Provide a \
             file with a connection string that works on this machine: as `dsn_file` in an inventory, or with \
             --dsn-file for a drill",
            )?;
        let access =
            PostgresSessionConfig::new(&dsn.user, &dsn.database, password.as_deref(), dsn.ssl_mode, dsn.ca.as_deref())?;
        // A replica may lag without limit, so its rows cannot be awaited.
        let data = || view.nodes.iter().filter(|node| node.is_data_node());
        let named = |name: &str, address: &str| format!("{name}={address}");
        let at: Vec<String> = data().map(|node| named(&node.name, &node.postgres_address)).collect();
        let apis: Vec<String> = view.nodes.iter().map(|node| named(&node.name, &node.api_address)).collect();
        let targets = at.iter().map(|text| parse_target(text)).collect::<anyhow::Result<Vec<_>>>()?;
        let mut words: Vec<OsString> = ["chaos", "writer", "--with-parent", "--id", "w0"].map(OsString::from).into();
        words.extend(
            ["--table", TABLE, "--interval-ms", ROW_INTERVAL_MS, "--targets", &at.join(",")].map(OsString::from),
        );
        // The password itself stays in the file that it is in.
        let mut file = |flag: &str, path: &Path| words.extend([flag.into(), path.into()]);
        match told.get("dsn_file").and_then(|path| path.as_str()) {
            Some(path) => file("--dsn-file", Path::new(path)),
            None => {
                let path = dir.join("dsn");
                write_volatile(&path, uri.as_bytes()).with_context(|| format!("write {}", path.display()))?;
                file("--dsn-file", &path);
            }
        }
        dsn.password_file.iter().for_each(|path| file("--password-file", path));
        dsn.ca.iter().for_each(|path| file("--ca", path));
        Ok(Self {
            access,
            targets,
            writer_args: words,
            apis: apis.join(","),
            dir: dir.to_owned(),
            children: Vec::new(),
        })
    }

    fn target(&self, name: &str) -> anyhow::Result<&NodeEndpoint> {
        self.targets.iter().find(|target| target.name == name).with_context(|| format!("{name} holds no PostgreSQL"))
    }

    async fn session(&self, name: &str) -> anyhow::Result<Session> {
        let connected = self.access.connect(self.target(name)?).await;
        connected.with_context(|| format!("connect to {name} as a client"))
    }

    /// Checks that no other drill is writing at `active`, and that this client may create its schema.
    ///
    /// # Errors
    /// [`CommandDeclinedError::Refused`] if either check fails. Also fails if `active` cannot be queried.
    pub(crate) async fn check_drill_schema_available(&self, active: &str) -> anyhow::Result<()> {
        let session = self.session(active).await?;
        if self.schema_exists(&session).await? && session.value(COUNT_OTHER_CLIENTS_SQL, QUERY_TIMEOUT).await? != "0" {
            bail!(CommandDeclinedError::Refused(format!(
                "another drill or run writes into the schema {SCHEMA}. Nothing was done. Wait until it has ended"
            )));
        }
        let may = "SELECT has_database_privilege(current_database(), 'CREATE')";
        if session.value(may, QUERY_TIMEOUT).await? != "t" {
            bail!(CommandDeclinedError::Refused(format!(
                "the client may not create its schema {SCHEMA}. Nothing was done. Give it the privilege with `GRANT \
                 CREATE ON DATABASE`, or provide a file with another user's connection string: as `dsn_file` in an \
                 inventory, or with --dsn-file for a drill"
            )));
        }
        Ok(())
    }

    async fn schema_exists(&self, session: &Session) -> anyhow::Result<bool> {
        let there = format!("SELECT to_regnamespace('{SCHEMA}') IS NOT NULL");
        Ok(session.value(&there, QUERY_TIMEOUT).await? == "t")
    }

    /// Creates the schema, replacing one left by a killed drill, and starts the writer and the poller.
    pub(crate) async fn start(&mut self, active: &str) -> anyhow::Result<()> {
        let session = self.session(active).await?;
        let make = format!("DROP SCHEMA IF EXISTS {SCHEMA} CASCADE; CREATE SCHEMA {SCHEMA}");
        session.column(&make, QUERY_TIMEOUT).await.with_context(|| format!("create the schema {SCHEMA}"))?;
        let mut words = self.writer_args.clone();
        words.extend(["--journal".into(), self.journal_file().into()]);
        self.spawn(words)?;
        let mut words: Vec<OsString> = ["chaos", "poller", "--with-parent"].map(OsString::from).into();
        // Nodes that listen only on loopback do not use TLS.
        let is_local =
            |api: &str| parse_target(api).is_ok_and(|api| api.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()));
        if !self.apis.split(',').all(is_local) {
            words.push("--tls".into());
        }
        words.extend(["--targets", &self.apis, "--interval-ms", POLL_INTERVAL_MS].map(OsString::from));
        words.extend(["--journal".into(), self.dir.join("poller.journal").into()]);
        self.spawn(words)?;
        // Until the writer has connected, this session shows other drills that one is running.
        if !self.wait_for_acknowledged_write(boot_now(), QUERY_TIMEOUT).await? {
            bail!("the client got no row acknowledged: {}", self.read_log());
        }
        drop(session);
        Ok(())
    }

    fn spawn(&mut self, words: Vec<OsString>) -> anyhow::Result<()> {
        let log = fs::OpenOptions::new().create(true).append(true).open(self.dir.join("clients.log"))?;
        let mut command = Command::new(std::env::current_exe().context("find this program")?);
        command.args(words).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).process_group(0);
        self.children.push(command.kill_on_drop(true).spawn().context("start the client")?);
        Ok(())
    }

    fn read_log(&self) -> String {
        fs::read_to_string(self.dir.join("clients.log")).unwrap_or_default().trim().to_owned()
    }

    fn journal_file(&self) -> PathBuf {
        self.dir.join("w0.journal")
    }

    /// Reads the writer's journal as it stands.
    pub(crate) fn read_writer_journal(&self) -> anyhow::Result<Journal> {
        let text = fs::read_to_string(self.journal_file()).unwrap_or_default();
        Ok(Journal::parse(&text)?)
    }

    /// Reads the merged journals of the writer and the poller.
    pub(crate) fn read_merged_journal(&self) -> anyhow::Result<Journal> {
        let mut journal = self.read_writer_journal()?;
        journal.append(&fs::read_to_string(self.dir.join("poller.journal")).unwrap_or_default())?;
        Ok(journal)
    }

    /// Waits until a row sent after `since` is acknowledged. Returns false if `limit` expires first.
    pub(crate) async fn wait_for_acknowledged_write(
        &mut self,
        since: BootTime,
        limit: Duration,
    ) -> anyhow::Result<bool> {
        let deadline = Instant::now() + limit;
        loop {
            if self.read_writer_journal()?.acknowledged().any(|row| row.span.sent >= since) {
                return Ok(true);
            }
            for child in &mut self.children {
                if let Some(status) = child.try_wait().context("check the client")? {
                    bail!("the client ended ({status}), so nothing can be measured: {}", self.read_log());
                }
            }
            if Instant::now() > deadline {
                return Ok(false);
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Queries each server and returns the bytes of WAL that each standby has yet to replay, or `None` for a standby
    /// that did not respond.
    pub(crate) async fn query_replay_lag(&self, active: &str) -> BTreeMap<String, Option<u64>> {
        let mut behind = BTreeMap::new();
        let end = match self.session(active).await {
            Ok(session) => session.value("SELECT pg_current_wal_lsn()", QUERY_TIMEOUT).await.ok(),
            Err(_) => None,
        };
        for target in self.targets.iter().filter(|target| target.name != active) {
            let ask = async {
                let sql = format!("SELECT pg_wal_lsn_diff('{}', pg_last_wal_replay_lsn())", end.as_ref()?);
                let session = self.access.connect(target).await.ok()?;
                let behind: i64 = session.value(&sql, QUERY_TIMEOUT).await.ok()?.parse().ok()?;
                // The standby may have replayed past the position that was read.
                Some(u64::try_from(behind).unwrap_or_default())
            };
            behind.insert(target.name.clone(), ask.await);
        }
        behind
    }

    /// Returns the rows on each of `nodes`, after they have replayed everything that `active` has written so far.
    pub(crate) async fn read_rows(
        &self,
        nodes: &[String],
        active: &str,
        limit: Duration,
    ) -> anyhow::Result<BTreeMap<String, RowKeys>> {
        let targets: Vec<NodeEndpoint> = self.targets.iter().filter(|it| nodes.contains(&it.name)).cloned().collect();
        rows::read_row_keys_on_all_nodes(&self.access, &targets, active, TABLE, limit).await
    }

    /// Returns the names of the nodes that hold data.
    pub(crate) fn nodes(&self) -> Vec<String> {
        self.targets.iter().map(|target| target.name.clone()).collect()
    }

    /// Stops the writer and the poller, which completes their journals.
    pub(crate) async fn stop(&mut self) {
        let pids: BTreeSet<i32> = self.children.iter().filter_map(|it| i32::try_from(it.id()?).ok()).collect();
        process::send_signal(pids, Signal::SIGTERM);
        for child in &mut self.children {
            // A process that does not exit is killed on drop.
            let _ = timeout(Duration::from_secs(5), child.wait()).await;
        }
        self.children.clear();
    }

    /// Drops the schema with all rows of the drill.
    ///
    /// # Errors
    /// Fails if the statement fails on `active`. The message explains how to drop the schema manually.
    pub(crate) async fn clean_up(&self, active: &str) -> anyhow::Result<()> {
        let remove = async {
            let session = self.session(active).await?;
            Ok::<_, anyhow::Error>(
                session.column(&format!("DROP SCHEMA IF EXISTS {SCHEMA} CASCADE"), QUERY_TIMEOUT).await?,
            )
        };
        let removed = remove.await.map(drop);
        removed.with_context(|| {
            format!("the rows of the drill are left behind; remove them by `DROP SCHEMA {SCHEMA} CASCADE`")
        })
    }
}

/// Returns the number of acknowledged rows missing from `table`. The journal must have been read before the table.
pub(crate) fn count_acknowledged_rows_not_in(journal: &Journal, table: &RowKeys) -> usize {
    journal.rows.iter().filter(|row| row.outcome == WriteOutcome::Ok && !table.contains(&row.key)).count()
}
