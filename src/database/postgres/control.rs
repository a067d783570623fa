//! The [`Postgres`] handle: connections to the local PostgreSQL, its startup files, and its state transitions (follow a
//! primary, revoke replication, report the final WAL position, promote).

use std::collections::BTreeSet;
use std::fs;
use std::future::Future;
use std::path::Path;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hasup_base::types::{Generation, Lsn, NodeName, Timeline, WalPosition};
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::basebackup::strip_auto_conf;
use super::client::{PgSession, TextRows};
use super::config::access::{self, AccessState};
use super::config::adopted_tls::AdoptedTls;
use super::config::operator_tls;
use super::config::required_settings::SettingsCheckCache;
use super::config::settings::{
    self, DynamicSettings, FETCH_ROLE, SITE_ROLE, SourceServer, SslMode, SslPaths, StaticSettings,
    SyncStandbyNamesSetting, UpstreamConfig, conninfo_generation, parse_dynamic, render_config, render_dynamic,
};
use super::controldata::{ControlData, shutdown_checkpoint};
use super::layout::{PostgresLayout, exists, list_dir, read_optional, remove_dir, remove_file};
use super::observe::{ServerObservation, observe_with};
use super::programs::ProgramsError;
use super::slots::logical_sync::terminate_slot_sync_worker;
use super::slots::{capacity, conflict_detection, logical_sync};
use super::startup_process::replay_conflict_condition;
use super::wal::position::resolve_wal_position;
use super::wal::sparse_segment;
use super::wal::timeline_history::{self, TimelineHistory};
use super::{PgError, PostgresPrograms, TriggerError, adopt, file_error, versions};
use crate::guard::PostgresStartSpec;
use crate::guard::procs::{children_of, has_own_socket, is_postgres_in_data_dir, send_signal};

/// The paths, programs and static settings from which a [`Postgres`] is constructed.
#[derive(Debug, Clone)]
pub struct PostgresSetup {
    pub layout: PostgresLayout,
    pub programs: PostgresPrograms,
    pub settings: StaticSettings,
}

/// The handle for this node's PostgreSQL. It covers everything except starting and killing the server, which the guard
/// does. Share it in an `Arc`.
#[derive(Debug)]
pub struct Postgres {
    setup: PostgresSetup,
    /// The setting `postgres.bin_dir`.
    bin_dir: Option<PathBuf>,
    /// The programs that have replaced those of `setup` in a major upgrade or its roll-back.
    switched_programs: Mutex<Option<&'static PostgresPrograms>>,
    persistent_session: tokio::sync::Mutex<Option<PgSession>>,
    /// The instant until which new sessions use the fallback database instead of `postgres`.
    fallback_until: Mutex<Option<Instant>>,
    /// Held while `dynamic.conf` is rewritten, so that concurrent changes are not lost.
    dynamic_file_lock: Mutex<()>,
    /// Held while the servers' CA file is rewritten, so that older certificates do not replace newer ones.
    servers_ca_file_lock: Mutex<()>,
    pub(crate) access: AccessState,
    /// The cached result of checking, at the latest start, which settings are lower than the data requires.
    pub(crate) settings_check: Mutex<Option<SettingsCheckCache>>,
    /// The task that fills `settings_check`, if any.
    pub(crate) running_settings_check: tokio::sync::Mutex<tokio::task::JoinSet<Result<(), PgError>>>,
    /// Whether a reload found no postmaster since the files for the last start were written.
    is_reload_missed: AtomicBool,
}

/// The end of a primary's WAL after a clean shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShutdownPosition {
    /// The start of the shutdown checkpoint record. A standby that reports at least this position has every commit.
    pub position: WalPosition,
}

/// Interval for polling PostgreSQL state that changes within milliseconds.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(3);
/// The zero-based index of the status line in `postmaster.pid`, which PostgreSQL 10 and later write for `pg_ctl`.
const POSTMASTER_STATUS_LINE: usize = 7;
/// Timeout for filling the current WAL segment before a shutdown. A 16 MB segment takes about 0.1 s; one of the maximum
/// 1 GB is left partly filled.
const SEGMENT_FILL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for standbys to replay the checkpoint that precedes a shutdown.
const STANDBY_REPLAY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a WAL receiver that has not exited by itself is sent SIGTERM (L9).
const RECEIVER_SIGTERM_DELAY: Duration = Duration::from_millis(50);
/// The database that hasup normally connects to. `template1` is the fallback while its catalog is locked or it accepts
/// no connections.
pub(crate) const DEFAULT_DATABASE: &str = "postgres";
pub(crate) const FALLBACK_DATABASE: &str = "template1";
/// Time for which new sessions use the fallback database before `postgres` is tried again.
const FALLBACK_DURATION: Duration = Duration::from_secs(30);
/// The server-side statement timeout on the persistent connection. Callers use shorter timeouts.
const PERSISTENT_STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

impl Postgres {
    /// Creates the handle without touching PostgreSQL or its files.
    pub fn new(setup: PostgresSetup) -> Self {
        Self {
            setup,
            bin_dir: None,
            switched_programs: Mutex::new(None),
            persistent_session: tokio::sync::Mutex::new(None),
            fallback_until: Mutex::new(None),
            dynamic_file_lock: Mutex::new(()),
            servers_ca_file_lock: Mutex::new(()),
            access: AccessState::default(),
            settings_check: Mutex::new(None),
            running_settings_check: tokio::sync::Mutex::default(),
            is_reload_missed: AtomicBool::new(false),
        }
    }

    /// Returns the paths of PostgreSQL's directories and files.
    pub fn layout(&self) -> &PostgresLayout {
        &self.setup.layout
    }

    /// Returns the installed PostgreSQL programs that this node uses.
    pub fn programs(&self) -> &PostgresPrograms {
        self.switched_programs.lock().unwrap_or(&self.setup.programs)
    }

    /// Restricts the search for the programs of other major versions to the setting `postgres.bin_dir`.
    #[must_use]
    pub fn with_bin_dir(self, bin_dir: Option<PathBuf>) -> Self {
        Self { bin_dir, ..self }
    }

    /// Finds the programs of the version `major`, as a restarted daemon would. Blocks on child processes.
    pub fn find_programs(&self, major: u32) -> Result<PostgresPrograms, ProgramsError> {
        PostgresPrograms::find(self.bin_dir.as_deref(), Some(major))
    }

    /// Uses `programs` from now on. PostgreSQL must be stopped, and its database is being replaced.
    pub fn switch_programs(&self, programs: PostgresPrograms) {
        // Callers may still hold the former programs. A process leaks them at most a few times.
        *self.switched_programs.lock() = Some(Box::leak(Box::new(programs)));
        *self.settings_check.lock() = None;
    }

    /// Returns the static settings that PostgreSQL is started with.
    pub fn settings(&self) -> &StaticSettings {
        &self.setup.settings
    }

    /// Returns the credentials that this node presents to the PostgreSQL of other nodes.
    pub fn ssl(&self) -> SslPaths {
        // If the file cannot be examined, libpq reports why.
        let passfile = Some(self.setup.layout.nodes_passfile()).filter(|path| exists(path).unwrap_or(true));
        SslPaths { passfile, ..self.setup.settings.ssl.clone() }
    }

    /// Returns the credentials that this node presents to `source`.
    pub fn ssl_for(&self, source: &SourceServer) -> SslPaths {
        match source.ssl_mode {
            SslMode::OtherSite => SslPaths { passfile: Some(self.setup.layout.site_passfile()), ..self.ssl() },
            SslMode::VerifyCa | SslMode::VerifyFull => self.ssl(),
        }
    }

    /// Returns a warning if clients cannot connect to this node because a TLS file of an adopted cluster is missing.
    pub fn tls_warning(&self) -> Option<String> {
        AdoptedTls::resolve(&self.setup.layout, &self.setup.settings.ssl)?.warning()
    }

    /// Returns the postmaster's PID if it is known to be running. `None` is no proof that it has stopped.
    pub fn postmaster(&self) -> Option<u32> {
        self.postmaster_file().ok()?.map(|(pid, _)| pid)
    }

    /// Returns whether `postmaster.pid` shows a running postmaster that is starting or stopping. Checking by a
    /// connection would make it fork a process.
    pub(crate) fn accepts_no_connections(&self) -> bool {
        self.postmaster_file().ok().flatten().is_some_and(|(_, text)| {
            text.lines()
                .nth(POSTMASTER_STATUS_LINE)
                .is_some_and(|status| ["starting", "stopping"].contains(&status.trim()))
        })
    }

    fn postmaster_file(&self) -> Result<Option<(u32, String)>, PgError> {
        let pgdata = &self.setup.layout.pgdata;
        let bytes = read_optional(&pgdata.join("postmaster.pid"))?.unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let Some(pid) = text.lines().next().and_then(|line| line.trim().parse::<u32>().ok()) else { return Ok(None) };
        // After a crash, the PID in the file may belong to another process.
        let is_running = is_postgres_in_data_dir(pid, pgdata).map_err(file_error("find the server of", pgdata))?;
        Ok(is_running.then_some((pid, text)))
    }

    pub(crate) async fn query_observation(&self, limit: Duration) -> Result<ServerObservation, PgError> {
        let first =
            self.with_persistent_session(limit, async |session, limit| observe_with(session, self, limit).await).await;
        match first {
            // The persistent connection may belong to an earlier PostgreSQL process, so retry on a new one.
            Err(PgError::Connect { .. } | PgError::UnexpectedResult { .. } | PgError::Query { .. }) => {
                *self.persistent_session.lock().await = None;
                self.with_persistent_session(limit, async |session, limit| observe_with(session, self, limit).await)
                    .await
            }
            other => other,
        }
    }

    /// Writes the files for a start of PostgreSQL, as described at
    /// [`required_settings::prepare_start`](crate::config::required_settings::prepare_start). Blocks on disk I/O.
    pub(crate) fn write_startup_files(
        &self,
        follow: Option<&UpstreamConfig>,
        members: &BTreeSet<NodeName>,
    ) -> Result<PostgresStartSpec, PgError> {
        let PostgresSetup { layout, settings, .. } = &self.setup;
        let programs = self.programs();
        if self.postmaster_file()?.is_some() {
            return Err(PgError::Refused(
                "PostgreSQL is running; its files can only be prepared while it is stopped".to_owned(),
            ));
        }
        self.is_reload_missed.store(false, Ordering::SeqCst);
        layout.prepare()?;
        layout.put_standby_signal()?;
        for leftover in ["recovery.signal", "promote", "backup_label.old"] {
            remove_file(&layout.pgdata.join(leftover))?;
        }
        conflict_detection::discard_slot(&layout.pgdata, programs.major)?;
        self.clear_auto_conf()?;
        timeline_history::reconcile_placeholders(&layout.wal_dir())?;
        // A power loss may have undone the removal of a key.
        self.remove_replication_keys(None)?;
        let adopted = adopt::read_adopted_settings(layout, settings)?;
        let mut rendered = settings.clone();
        if let Some(library) = settings::operator_archive_library(layout) {
            rendered.extra.entry("archive_library".to_owned()).or_insert(library);
        }
        operator_tls::prepare_start(layout)?;
        self.update_servers_ca_file()?;
        let mut config = render_config(layout, &rendered, adopted.as_ref());
        if versions::PROMOTE_TRIGGER_FILE.contains(programs.major) {
            config.push_str("promote_trigger_file = ''\n");
        }
        // The slots that a standby keeps for its promotion are idle for months.
        if versions::IDLE_SLOT_TIMEOUT.contains(programs.major) {
            config.push_str("idle_replication_slot_timeout = 0\n");
        }
        // Nodes authenticate each other with the certificates that `hasup.conf` names.
        if versions::SSL_SNI.contains(programs.major) {
            config.push_str("ssl_sni = off\n");
        }
        let logical_args = logical_sync::configure_logical_replication(self, &mut config);
        layout.write_if_changed(&layout.config_file(), config.as_bytes())?;
        // If one of these files is missing, PostgreSQL logs a message on each reload.
        let slot_sync_file = logical_sync::decodes_on_demand(self).then(|| layout.slot_sync_file());
        for file in [layout.shared_settings_file(), layout.sizing_file()].into_iter().chain(slot_sync_file) {
            if !exists(&file)? {
                layout.write(&file, b"")?;
            }
        }
        let socket_locks = settings::socket_dirs(layout, adopted.as_ref())
            .iter()
            .map(|folder| folder.join(format!(".s.PGSQL.{}.lock", settings.port)))
            .collect();
        access::write_for_start(self, members)?;
        if adopted.is_none() && settings.serves_localhost() {
            layout.link_sockets(settings.port, programs);
        }
        let primary_conninfo = match follow {
            Some(follow) => self.install_replication_key(follow)?,
            None => String::new(),
        };
        self.update_dynamic_settings(|dynamic| {
            dynamic.wal_init_zero = primary_conninfo.is_empty() || !sparse_segment::has_space(self.layout());
            dynamic.primary_conninfo = primary_conninfo;
            dynamic.default_read_only = false;
            dynamic.rejects_pool_logins = false;
            if dynamic.sync_names.is_empty() {
                // The checkpointer reads at startup whether commits wait for standbys at all. If they did not, that
                // might still hold during the first moments after a later promotion.
                dynamic.sync_names = SyncStandbyNamesSetting::BlockAll.render();
            }
        })?;
        Ok(PostgresStartSpec {
            program: programs.path("postgres"),
            args: [settings::start_args(layout), logical_args, capacity::start_args(self)].concat(),
            pgdata: layout.pgdata.clone(),
            socket_locks,
            log: layout.log_file(),
            run_as: layout.owner,
        })
    }

    /// Removes hasup-managed settings that `ALTER SYSTEM` has set, and reloads PostgreSQL. Returns whether there were
    /// any.
    pub fn undo_alter_system(&self) -> Result<bool, PgError> {
        let was_set = self.clear_auto_conf()?;
        self.reload();
        Ok(was_set)
    }

    /// Removes hasup-managed settings from `postgresql.auto.conf`, which is read last and would override them. Returns
    /// whether there were any.
    pub(crate) fn clear_auto_conf(&self) -> Result<bool, PgError> {
        let found = strip_auto_conf(self.layout(), &self.layout().pgdata)?;
        if found.is_empty() {
            return Ok(false);
        }
        tracing::warn!(
            settings = found.join(", "),
            "removed settings from postgresql.auto.conf that only hasup may change"
        );
        Ok(true)
    }

    /// Resets hasup-managed settings that `ALTER SYSTEM` has changed, except `synchronous_standby_names` and
    /// `primary_conninfo`, which have their own steps. Returns their names. Takes effect at the next
    /// [`reload`](Self::reload).
    ///
    /// # Errors
    /// Fails if the server, which alone may write `postgresql.auto.conf` while it runs, does not reset them.
    pub async fn reset_managed_settings(&self, limit: Duration) -> Result<Vec<String>, PgError> {
        let bytes = read_optional(&self.setup.layout.pgdata.join("postgresql.auto.conf"))?.unwrap_or_default();
        let (mut found, _) = settings::strip_managed_settings(&String::from_utf8_lossy(&bytes));
        found.retain(|name| !["synchronous_standby_names", "primary_conninfo"].contains(&name.as_str()));
        for name in &found {
            self.run_sql("undo ALTER SYSTEM", &format!("alter system reset {name}"), limit).await?;
        }
        if !found.is_empty() {
            tracing::warn!(
                settings = found.join(", "),
                "reset settings that only hasup may change and that ALTER SYSTEM had changed"
            );
        }
        Ok(found)
    }

    pub(crate) fn update_dynamic_settings(&self, change: impl FnOnce(&mut DynamicSettings)) -> Result<(), PgError> {
        let _held = self.dynamic_file_lock.lock();
        let path = self.setup.layout.dynamic_file();
        // A revocation must work without the former contents, and their loss must not release a commit.
        let blocking = |_| DynamicSettings {
            sync_names: SyncStandbyNamesSetting::BlockAll.render(),
            ..DynamicSettings::default()
        };
        let mut dynamic = fs::read_to_string(&path).map_or_else(blocking, |text| parse_dynamic(&text));
        change(&mut dynamic);
        let text = render_dynamic(&dynamic) + operator_tls::render_settings(&self.setup.layout).as_str();
        self.setup.layout.write_settings(&path, &text)
    }

    /// Makes a running PostgreSQL reload its configuration. Needs no connection. If no postmaster is found, the next
    /// observation tries again: a starting one reads its configuration before it writes `postmaster.pid`.
    pub fn reload(&self) {
        match self.postmaster() {
            Some(postmaster) => send_signal(postmaster, Signal::HUP),
            None => self.is_reload_missed.store(true, Ordering::SeqCst),
        }
    }

    /// Writes the CA certificates that verify the servers, if they may present a certificate from another CA.
    /// Blocks on disk I/O.
    pub fn update_servers_ca_file(&self) -> Result<(), PgError> {
        let PostgresSetup { layout, settings, .. } = &self.setup;
        let _writing = self.servers_ca_file_lock.lock();
        let bundle = match AdoptedTls::resolve(layout, &settings.ssl) {
            Some(tls) => Some(tls.ca_bundle(&settings.ssl)?),
            None => operator_tls::ca_bundle(layout, &settings.ssl)?,
        };
        bundle.map_or(Ok(()), |bundle| layout.write_if_changed(&layout.servers_ca_file(), &bundle))
    }

    /// Repeats a reload that found no postmaster.
    pub(crate) fn repeat_missed_reload(&self) {
        if self.is_reload_missed.swap(false, Ordering::SeqCst) {
            self.reload();
        }
    }

    /// Creates a copy of the client key for the generation of `follow`, removes those of all other generations, and
    /// returns the `primary_conninfo` that uses it. Nothing is synced, as a start after a power loss recreates the
    /// copy.
    ///
    /// The certificate is the node's own file, so it can be renewed without changing the connection string. The key
    /// stays the same.
    fn install_replication_key(&self, follow: &UpstreamConfig) -> Result<String, PgError> {
        let layout = &self.setup.layout;
        self.remove_replication_keys(Some(follow.generation))?;
        layout.make_dir(&layout.generation_dir(follow.generation))?;
        let ssl = self.replication_ssl_paths(follow);
        let own = self.ssl_for(&follow.source);
        let own = own.secret_path();
        let content = zeroize::Zeroizing::new(fs::read(own).map_err(file_error("read", own))?);
        layout.write_volatile(ssl.secret_path(), &content)?;
        Ok(follow.source.conninfo(
            follow.identity.role(),
            logical_sync::slot_sync_database(self),
            &follow.identity.application_name(),
            &ssl,
        ))
    }

    fn replication_ssl_paths(&self, follow: &UpstreamConfig) -> SslPaths {
        let folder = self.setup.layout.generation_dir(follow.generation);
        self.ssl_for(&follow.source).with_secret(folder.join(follow.identity.key_file()))
    }

    /// Returns whether this standby is configured to follow the generation of `follow`, but with another address,
    /// another data incarnation or an outdated key.
    pub fn has_stale_primary_conninfo(&self, follow: &UpstreamConfig) -> bool {
        // The file is replaced atomically, so no lock is needed.
        let told =
            fs::read_to_string(self.setup.layout.dynamic_file()).map(|text| parse_dynamic(&text)).unwrap_or_default();
        let reader = follow.identity;
        let (role, database) = (reader.role(), logical_sync::slot_sync_database(self));
        let wanted =
            follow.source.conninfo(role, database, &reader.application_name(), &self.replication_ssl_paths(follow));
        // The receiver's copy of the key must match a replaced certificate. A missing copy was removed by a revocation
        // (L9) and is no reason to reconnect the receiver.
        let has_other_key = || {
            let keys = fs::read(self.replication_ssl_paths(follow).secret_path())
                .ok()
                .zip(fs::read(self.ssl_for(&follow.source).secret_path()).ok());
            keys.is_some_and(|(copy, own)| copy != own)
        };
        conninfo_generation(&told.primary_conninfo) == Some(follow.generation)
            && (told.primary_conninfo != wanted || has_other_key())
    }

    /// Removes the replication key copies of all generations except `but`. A power loss may undo this, so each start
    /// repeats it.
    fn remove_replication_keys(&self, but: Option<Generation>) -> Result<(), PgError> {
        let folder = self.setup.layout.config_dir();
        for entry in list_dir(&folder)? {
            let generation =
                entry.file_name().to_str().and_then(|name| name.strip_prefix('g')?.parse().ok().map(Generation));
            if generation.is_some() && generation != but {
                remove_dir(&entry.path())?;
            }
        }
        Ok(())
    }

    /// Makes this standby stream from the active node of a generation. The caller has checked that the generation is
    /// not revoked.
    pub fn follow(&self, follow: &UpstreamConfig) -> Result<(), PgError> {
        let conninfo = self.install_replication_key(follow)?;
        self.update_dynamic_settings(|dynamic| {
            dynamic.wal_init_zero = !sparse_segment::has_space(self.layout());
            dynamic.primary_conninfo = conninfo;
        })?;
        self.reload();
        Ok(())
    }

    /// Turns `wal_init_zero` back on, so that a standby zero-fills new WAL segments. Returns whether it was off.
    pub fn enable_wal_init_zero(&self) -> Result<bool, PgError> {
        // The file is replaced atomically, so no lock is needed.
        let text = fs::read_to_string(self.setup.layout.dynamic_file()).unwrap_or_default();
        let had_holes = !parse_dynamic(&text).wal_init_zero;
        if had_holes {
            self.update_dynamic_settings(|dynamic| dynamic.wal_init_zero = true)?;
            self.reload();
        }
        Ok(had_holes)
    }

    /// Revokes replication from all generations so far: removes their keys and disconnects the WAL receiver (L9). The
    /// caller has persisted the revocation, and stops PostgreSQL if this fails. Idempotent, and also valid if
    /// PostgreSQL is not running.
    pub async fn revoke_replication(&self, limit: Duration) -> Result<(), PgError> {
        let began = Instant::now();
        self.remove_replication_keys(None)?;
        self.update_dynamic_settings(|dynamic| {
            dynamic.wal_init_zero = true;
            dynamic.primary_conninfo.clear();
        })?;
        let Some((postmaster, _)) = self.postmaster_file()? else { return Ok(()) };
        send_signal(postmaster, Signal::HUP);
        terminate_slot_sync_worker(postmaster, self.programs().major);
        let what = "stop its WAL receiver";
        loop {
            let receivers = wal_receiver_pids(postmaster)?;
            if receivers.is_empty() {
                break;
            }
            if began.elapsed() >= RECEIVER_SIGTERM_DELAY {
                // Never SIGKILL: the postmaster would terminate all its processes.
                receivers.iter().for_each(|pid| send_signal(*pid, Signal::TERM));
            }
            if began.elapsed() >= limit {
                return Err(PgError::Timeout { what, limit });
            }
            sleep(POLL_INTERVAL).await;
        }
        // A receiver that starts from now on finds no key. Wait until `pg_stat_wal_receiver` and the setting confirm
        // it.
        loop {
            match self.is_wal_receiver_stopped(limit.saturating_sub(began.elapsed()).max(POLL_INTERVAL)).await {
                Ok(true) if wal_receiver_pids(postmaster)?.is_empty() => return Ok(()),
                // PostgreSQL accepts no connections before it is consistent. The process list decides then.
                Err(error) if error.is_not_ready() || error.is_too_many_connections() => return Ok(()),
                Err(_) if self.postmaster_file()?.is_none() => return Ok(()),
                Err(error) => return Err(error),
                Ok(_) if began.elapsed() >= limit => return Err(PgError::Timeout { what, limit }),
                Ok(_) => wal_receiver_pids(postmaster)?.iter().for_each(|pid| send_signal(*pid, Signal::TERM)),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn is_wal_receiver_stopped(&self, limit: Duration) -> Result<bool, PgError> {
        let sql = "select current_setting('primary_conninfo') = '' and not exists (select from pg_stat_wal_receiver)";
        let what = "show its WAL receiver";
        match self.with_persistent_session(limit, async |session, limit| session.value(what, sql, limit).await).await {
            Ok(answer) => Ok(answer == "t"),
            // The persistent connection may have been terminated since its last use.
            Err(_) => Ok(self.new_session(limit).await?.value(what, sql, limit).await? == "t"),
        }
    }

    /// Returns the final WAL position, the end of valid WAL on disk (L10). Only meaningful after a revocation, with the
    /// WAL receiver stopped.
    ///
    /// Fails with [`PgError::NotYet`] while the position is unknown. It is never less than an acknowledged position. It
    /// may lie within a record: after a restart, the end of the last complete record is reported, which is lower only
    /// by bytes in which no commit ends.
    pub async fn final_wal_position(&self, limit: Duration) -> Result<WalPosition, PgError> {
        let ServerObservation { facts, segment_bytes } = match self.query_observation(limit).await {
            Err(error) if error.is_not_ready() => return Err(PgError::NotYet { why: "it is still replaying its WAL" }),
            other => other?,
        };
        if !facts.in_recovery {
            return Err(PgError::NotYet { why: "it is a primary, so its WAL may still grow" });
        }
        if facts.receiver.is_some() || !facts.is_primary_conninfo_empty {
            return Err(PgError::NotYet { why: "it still follows a primary" });
        }
        if facts.receive_lsn.is_none() && !facts.ran_out_of_local_wal {
            return Err(PgError::NotYet { why: "it has not replayed all its WAL yet" });
        }
        resolve_wal_position(&self.setup.layout.wal_dir(), facts.lsn, segment_bytes)
    }

    /// Promotes PostgreSQL to the reserved timeline (L13) and restores `standby.signal`. The caller holds an armed
    /// lease of its own generation and has set `synchronous_standby_names`. `trigger` asks the guard to signal
    /// PostgreSQL, which the guard refuses unless it is armed (L15).
    pub async fn promote(
        &self,
        reserved: Timeline,
        limit: Duration,
        trigger: impl Future<Output = Result<(), TriggerError>>,
    ) -> Result<(), PgError> {
        let layout = &self.setup.layout;
        let deadline = Instant::now() + limit;
        let wal_dir = layout.wal_dir();
        let histories = timeline_history::read_all_histories(&wal_dir)?;
        let newest = timeline_history::newest_real_history(&histories).timeline;
        if newest >= reserved {
            return Err(PgError::Refused(format!(
                "timeline {reserved} is reserved for this promotion, but this node already has timeline {newest}, so \
                 it gives up the active role"
            )));
        }
        timeline_history::write_placeholders(&wal_dir, reserved)?;
        trigger.await.map_err(PgError::NotTriggered)?;
        let what = "promote";
        let began = Instant::now();
        let mut hindered_at = began + BLOCKER_CHECK_INTERVAL;
        loop {
            let left = deadline.saturating_duration_since(Instant::now()).min(PROMOTION_QUERY_TIMEOUT);
            if left.is_zero() {
                return Err(PgError::Timeout { what, limit });
            }
            if Instant::now() >= hindered_at {
                hindered_at = Instant::now() + BLOCKER_CHECK_INTERVAL;
                let sql = terminate_replay_blockers_query();
                let ended = self
                    .with_persistent_session(left, async |session, limit| session.value(what, &sql, limit).await)
                    .await;
                if let Ok(sessions) = ended
                    && sessions != "0"
                {
                    tracing::warn!(
                        sessions,
                        "terminated client sessions that blocked WAL replay, to complete the promotion"
                    );
                }
            }
            let answer = self
                .with_persistent_session(left, async |session, limit| {
                    session.value(what, WAL_FILE_IF_PRIMARY_QUERY, limit).await
                })
                .await;
            match answer {
                Ok(name) if !name.is_empty() => {
                    layout.put_standby_signal()?;
                    let made = name.get(..8).and_then(|text| u32::from_str_radix(text, 16).ok()).map(Timeline);
                    let made = made.ok_or_else(|| PgError::UnexpectedResult { what, detail: name.clone() })?;
                    timeline_history::archive_placeholders(&wal_dir, newest, made);
                    return if made == reserved { Ok(()) } else { Err(PgError::WrongTimeline { reserved, made }) };
                }
                Err(error) if self.postmaster().is_none() => return Err(error),
                // Poll less often during a long replay, which needs the CPU.
                _ => {
                    sleep(if began.elapsed() < PROMOTION_QUERY_TIMEOUT { POLL_INTERVAL } else { POLL_INTERVAL * 30 })
                        .await
                }
            }
        }
    }

    /// Unblocks WAL replay on a standby: resumes it if an operator paused it, and terminates client sessions that hold
    /// it up. Returns whether either was needed.
    ///
    /// # Errors
    /// Fails if PostgreSQL does not respond.
    pub async fn unblock_replay(&self, limit: Duration) -> Result<bool, PgError> {
        let mut session = self.new_session(limit).await?;
        let what = "resume WAL replay";
        let resumed = session.value(what, RESUME_REPLAY_QUERY, limit).await?;
        let ended = session.value(what, &terminate_replay_blockers_query(), limit).await?;
        Ok(resumed != "0" || ended != "0")
    }

    /// Shortens the downtime of a clean shutdown by doing its work in advance: runs a checkpoint and fills all but the
    /// last part of the current WAL segment.
    ///
    /// With `archive_mode = on`, a shutdown switches to a new segment, so the rest of the current one is written and
    /// streamed to every standby before PostgreSQL exits. With 16 MB segments, that is half the time of a shutdown.
    /// When this returns, streaming standbys have replayed this work, so that a restartpoint there preallocates the
    /// next segment.
    pub async fn prepare_stop(&self, limit: Duration) -> Result<(), PgError> {
        let deadline = Instant::now() + limit;
        let left = || deadline.saturating_duration_since(Instant::now()).max(POLL_INTERVAL);
        let mut session = self.new_session(left()).await?;
        session.query("run a checkpoint", "checkpoint", left()).await?;
        let filled_by = Instant::now() + SEGMENT_FILL_TIMEOUT.min(left());
        while Instant::now() < filled_by
            && session.value("fill its current WAL segment", FILL_SEGMENT_QUERY, left()).await? == "t"
        {
            // Let other commits through between two parts.
            sleep(POLL_INTERVAL).await;
        }
        session.query("run a checkpoint", "checkpoint", left()).await?;
        let end = session.value("report the end of its WAL", "select pg_current_wal_insert_lsn()", left()).await?;
        let replayed = format!(
            "select coalesce(min(replay_lsn) >= '{end}', true) from pg_stat_replication \
             where state = 'streaming' and usename not in ('{FETCH_ROLE}', '{SITE_ROLE}')"
        );
        let replayed_by = Instant::now() + STANDBY_REPLAY_TIMEOUT.min(left());
        while Instant::now() < replayed_by
            && session.value("report the replay position of its standbys", &replayed, left()).await? != "t"
        {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Runs a checkpoint. Used on the source of a rewind, and on a standby before a switchover.
    pub async fn checkpoint(&self, limit: Duration) -> Result<(), PgError> {
        self.new_session(limit).await?.query("run a checkpoint", "checkpoint", limit).await.map(drop)
    }

    /// Runs statements on a new connection, as the superuser.
    pub async fn run_sql(&self, what: &'static str, sql: &str, limit: Duration) -> Result<TextRows, PgError> {
        self.new_session(limit).await?.query(what, sql, limit).await
    }

    /// Returns the final WAL position after the guard has shut PostgreSQL down cleanly. Fails if the shutdown was not
    /// clean, as the position is unknown then.
    pub async fn shutdown_position(&self) -> Result<ShutdownPosition, PgError> {
        if let Some(position) = shutdown_checkpoint(&self.setup.layout.pgdata) {
            return Ok(ShutdownPosition { position });
        }
        let data = self.control_data().await?;
        if data.state != super::ControlState::ShutDown {
            return Err(PgError::NotYet {
                why: "it was not shut down cleanly, so the end of its WAL is only known after the next start",
            });
        }
        Ok(ShutdownPosition { position: WalPosition { timeline: data.timeline, lsn: data.checkpoint } })
    }

    /// Reads the history of `timeline` from this node's `pg_wal`.
    pub fn history(&self, timeline: Timeline) -> Result<Option<TimelineHistory>, PgError> {
        timeline_history::read_history(&self.setup.layout.wal_dir(), timeline)
    }

    /// Returns whether this standby has replayed its WAL at least up to `lsn`.
    pub async fn has_replayed(&self, lsn: Lsn, limit: Duration) -> Result<bool, PgError> {
        Ok(self.query_observation(limit).await?.facts.replay_lsn.is_some_and(|replayed| replayed >= lsn))
    }

    /// Opens a new connection to the database `postgres`. If that accepts no connections, uses `template1` for a while,
    /// as most of hasup's queries are not specific to a database.
    pub async fn new_session(&self, limit: Duration) -> Result<PgSession, PgError> {
        if self.uses_fallback_database() {
            return self.session_in(FALLBACK_DATABASE, limit).await.inspect_err(|_| *self.fallback_until.lock() = None);
        }
        match self.session_in(DEFAULT_DATABASE, limit).await {
            Err(error) if error.is_database_closed() => {
                let session = self.session_in(FALLBACK_DATABASE, limit).await?;
                self.switch_to_fallback_database();
                Ok(session)
            }
            other => other,
        }
    }

    /// Opens a new connection to `database`.
    pub(crate) async fn session_in(&self, database: &str, limit: Duration) -> Result<PgSession, PgError> {
        PgSession::open(self.layout(), self.settings().port, self.programs().major, database, limit).await
    }

    /// Directs new sessions to [`FALLBACK_DATABASE`] for a while.
    pub(crate) fn switch_to_fallback_database(&self) {
        *self.fallback_until.lock() = Some(Instant::now() + FALLBACK_DURATION);
    }

    /// Returns whether new sessions currently use [`FALLBACK_DATABASE`].
    pub(crate) fn uses_fallback_database(&self) -> bool {
        self.fallback_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Runs a short query on the persistent connection, opening it if needed.
    pub(crate) async fn with_persistent_session<T>(
        &self,
        limit: Duration,
        query: impl AsyncFnOnce(&mut PgSession, Duration) -> Result<T, PgError>,
    ) -> Result<T, PgError> {
        let deadline = Instant::now() + limit;
        let mut kept =
            with_timeout("finish an earlier query", limit, async { Ok(self.persistent_session.lock().await) }).await?;
        // Taken out while in use, so that a cancelled query drops the connection.
        let (mut session, is_lasting) = match kept.take() {
            Some(session) => (session, true),
            // The statement timeout also applies to later queries, so it must be long.
            None => {
                let new = self.new_session(limit.max(PERSISTENT_STATEMENT_TIMEOUT));
                let session = with_timeout("accept a connection", limit, new).await?;
                // An open connection to a template would block `CREATE DATABASE`.
                (session, !self.uses_fallback_database())
            }
        };
        let result = query(&mut session, deadline.saturating_duration_since(Instant::now()).max(POLL_INTERVAL)).await;
        if is_lasting && result.as_ref().err().is_none_or(|error| session.is_usable_after(error)) {
            *kept = Some(session);
        }
        result
    }

    /// Returns whether the persistent connection is neither open nor in use.
    pub(crate) fn is_disconnected(&self) -> bool {
        self.persistent_session.try_lock().is_ok_and(|kept| kept.is_none())
    }

    /// Runs blocking file work, such as on salvaged data, on a blocking thread, since it can take seconds.
    ///
    /// # Errors
    /// Returns the errors of `work`.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&PostgresLayout) -> Result<T, PgError> + Send + 'static,
    ) -> Result<T, PgError> {
        let layout = self.layout().clone();
        let done = tokio::task::spawn_blocking(move || work(&layout)).await;
        done.unwrap_or_else(|error| Err(file_error("work in", &self.layout().salvage_dir())(error.into())))
    }

    /// Reads the control file of a stopped PostgreSQL.
    pub async fn control_data(&self) -> Result<ControlData, PgError> {
        ControlData::read(self.programs(), self.layout()).await
    }

    /// Returns whether `standby.signal` exists.
    pub fn has_standby_signal(&self) -> bool {
        self.layout().standby_signal().is_file()
    }

    /// Reads the current settings from `dynamic.conf`. The file is replaced atomically, so no lock is needed.
    pub(crate) fn read_dynamic_settings(&self) -> DynamicSettings {
        let text = fs::read_to_string(self.layout().dynamic_file());
        text.map(|text| parse_dynamic(&text)).unwrap_or_default()
    }

    /// Applies `change` to `dynamic.conf` and reloads PostgreSQL, unless nothing changes.
    pub(crate) fn update_and_reload_settings(&self, change: impl Fn(&mut DynamicSettings)) -> Result<(), PgError> {
        let told = self.read_dynamic_settings();
        let mut wanted = told.clone();
        change(&mut wanted);
        if render_dynamic(&wanted) != render_dynamic(&told) {
            self.update_dynamic_settings(change)?;
            self.reload();
        }
        Ok(())
    }
}

/// Query that fills one part of the current WAL segment and returns whether more remains. It writes nothing while a
/// streaming standby lags by two parts, since commits would queue behind the filler, and returns false when only the
/// last part is left.
const FILL_SEGMENT_QUERY: &str = "\
select case
  when free <= 1048576 then false
  when behind > 1048576 then true
  else pg_logical_emit_message(false, 'hasup', repeat(' ', least(524288, free - 1048576)::int)) is not null
end
from (select size - pg_wal_lsn_diff(lsn, '0/0') % size as free,
    (select coalesce(max(pg_wal_lsn_diff(lsn, flush_lsn)), 0) from pg_stat_replication
     where state = 'streaming' and usename not in ('hasup_fetch', 'hasup_site')) as behind
  from (select pg_current_wal_insert_lsn() as lsn, pg_size_bytes(current_setting('wal_segment_size')) as size) as log) as segment";

/// Timeout for one query during a promotion.
const PROMOTION_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval after which a pending promotion is checked for client sessions that block it.
const BLOCKER_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the query that terminates clients' transactions while WAL replay waits for one of them. Replay would
/// otherwise wait for `max_standby_streaming_delay`, 30 s by default, and ignore a promotion request meanwhile.
/// Transactions are found by their `virtualxid` lock, as their start time is hidden if `track_activities` is off.
pub(crate) fn terminate_replay_blockers_query() -> String {
    let is_conflict = replay_conflict_condition();
    format!(
        "\
select count(pg_terminate_backend(pid))::text from pg_stat_activity
where backend_type = 'client backend' and pid <> pg_backend_pid() and pg_is_in_recovery()
  and pid in (select pid from pg_locks where locktype = 'virtualxid')
  and exists (select from pg_stat_activity where backend_type = 'startup' and {is_conflict})"
    )
}

/// Query that resumes WAL replay if an operator has paused it.
const RESUME_REPLAY_QUERY: &str = "\
select count(pg_wal_replay_resume())::text from (select) as one where pg_is_in_recovery() and pg_is_wal_replay_paused()";

const WAL_FILE_IF_PRIMARY_QUERY: &str =
    "select case when pg_is_in_recovery() then '' else pg_walfile_name(pg_current_wal_lsn()) end";

/// Returns the PIDs of the postmaster's children that are WAL receivers, or may be about to become one.
///
/// A client's backend has no title during its TLS handshake either. Unlike a receiver, it has its connection before it
/// has a title, so the titles are read again after the sockets.
fn wal_receiver_pids(postmaster: u32) -> Result<Vec<u32>, PgError> {
    let children = || children_of(postmaster).map_err(file_error("read", Path::new("/proc")));
    let suspects = children()?.into_iter().filter(|(_, line)| is_receiver_or_unnamed(line)).map(|(pid, _)| pid);
    let (connected, mut receivers): (Vec<u32>, Vec<u32>) = suspects.partition(|pid| has_own_socket(*pid, postmaster));

    if !connected.is_empty() {
        let titled = children()?.into_iter().filter(|(pid, line)| connected.contains(pid) && is_receiver(line));
        receivers.extend(titled.map(|(pid, _)| pid));
    }
    Ok(receivers)
}

fn is_receiver(command_line: &str) -> bool {
    command_line.starts_with("postgres: ") && is_receiver_or_unnamed(command_line)
}

/// Returns whether a command line is that of a WAL receiver or of a new child. Children set their title to
/// `postgres: …` right after the fork, and have the postmaster's command line until then.
fn is_receiver_or_unnamed(command_line: &str) -> bool {
    match command_line.strip_prefix("postgres: ") {
        // With `cluster_name` set, that comes first.
        Some(title) => title.starts_with("walreceiver") || title.contains(": walreceiver"),
        None => Path::new(command_line.split(' ').next().unwrap_or_default()).file_name() == Some("postgres".as_ref()),
    }
}

async fn with_timeout<T>(
    what: &'static str,
    limit: Duration,
    work: impl Future<Output = Result<T, PgError>>,
) -> Result<T, PgError> {
    tokio::time::timeout(limit, work).await.map_err(|_| PgError::Timeout { what, limit })?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_receivers_are_recognised_by_their_process_title() {
        for yes in [
            "postgres: walreceiver streaming 0/3000000",
            "postgres: main: walreceiver",
            "/usr/lib/postgresql/15/bin/postgres -D /x",
        ] {
            assert!(is_receiver_or_unnamed(yes), "{yes}");
        }
        for no in ["postgres: startup recovering 000000010000000000000003", "postgres: checkpointer", "/bin/true"] {
            assert!(!is_receiver_or_unnamed(no), "{no}");
        }
    }
}
