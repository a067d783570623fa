//! Every node's part in passwords: it keeps the password files, notes who uses a former login, and ends the sessions of
//! the logins that are disabled.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::ApiError;
use hasup_api::roles::FormerClient;
use hasup_base::sys::fs::{ensure_dir, remove_durably, write_durably};
use hasup_base::sys::optional;
use hasup_postgres::{Postgres, role_sessions};
use hasup_roles::execute::applied_revisions;
use hasup_roles::logins::subject;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use zeroize::Zeroizing;

use crate::cluster::Cluster;
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::database::password::passfile_line;
use crate::database::roles_record::{RolesRecord, logins_dir};
use crate::links::pool::ConnectionPool;

/// The interval between two looks at the sessions, while a rotation is not finished or sessions must be ended.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The interval for restoring a password file that somebody has changed or deleted.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The time for which a client is remembered.
const MEMORY: Duration = Duration::from_secs(60);
/// The age at which the last look at the sessions no longer counts.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// A session shows up a moment after PostgreSQL has admitted it, so one look without any is not enough.
const CLEAN_ROUNDS: u32 = 2;

/// One node's report of the clients that use a login which a password rotation has replaced.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Sightings {
    /// The time for which the node has watched each login without interruption.
    pub(super) watched: BTreeMap<String, Duration>,
    /// The clients, each with the id of its process in PostgreSQL unless it uses the pool.
    pub(super) clients: Vec<(Option<i32>, FormerClient)>,
    /// The ids of the processes in PostgreSQL that serve this node's pool.
    pub(super) pool_pids: Vec<i32>,
}

/// The samples from which [`Sightings`] are made, each with the time at which it was last seen.
#[derive(Default)]
struct Samples {
    watched_since: BTreeMap<String, Instant>,
    clients: BTreeMap<(Option<i32>, FormerClient), Instant>,
    pool_pids: BTreeMap<i32, Instant>,
    /// The time of the last look, or why it has failed. `None` while there is no former login.
    last: Option<Result<Instant, String>>,
}

/// Writes this node's password files, samples the clients of former logins, and ends the sessions of disabled ones.
pub(super) struct LoginWatch {
    cluster: Arc<Cluster>,
    postgres: Arc<Postgres>,
    pool: Arc<ConnectionPool>,
    samples: Mutex<Samples>,
    /// The last revision for which the files are written and no disabled login has a session.
    settled: watch::Sender<u64>,
}

impl LoginWatch {
    pub(super) fn new(cluster: &Arc<Cluster>, postgres: &Arc<Postgres>, pool: &Arc<ConnectionPool>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            postgres: Arc::clone(postgres),
            pool: Arc::clone(pool),
            samples: Mutex::default(),
            settled: watch::Sender::new(0),
        }
    }

    pub(super) async fn wait_until_settled(&self, revision: u64) {
        // The sender lives as long as this object.
        let _ = self.settled.subscribe().wait_for(|settled| *settled >= revision).await;
    }

    /// Returns what this node has seen, or why it does not know who is connected now.
    pub(super) fn sightings(&self) -> Result<Sightings, ApiError> {
        let samples = self.samples.lock();
        match &samples.last {
            Some(Ok(at)) if at.elapsed() <= SAMPLE_AGE_MAX => {}
            Some(Err(why)) => return Err(refusal_error(why.clone())),
            Some(Ok(_)) | None => return Err(refusal_error("it has not looked at its sessions lately")),
        }
        let with_age = |((pid, client), at): (&(Option<i32>, FormerClient), &Instant)| {
            (*pid, FormerClient { seconds_ago: at.elapsed().as_secs(), ..client.clone() })
        };
        Ok(Sightings {
            watched: samples.watched_since.iter().map(|(login, since)| (login.clone(), since.elapsed())).collect(),
            clients: samples.clients.iter().map(with_age).collect(),
            pool_pids: samples.pool_pids.keys().copied().collect(),
        })
    }

    /// Follows the record. Runs until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        let mut records = self.cluster.store.records();
        let mut logged = None;
        while records.wait_for(|applied| applied.state.record_index::<RolesRecord>() > 0).await.is_ok() {
            // The local store may be replaying old records, by which today's login is a disabled one.
            let Ok(state) = self.cluster.store.read().await else {
                sleep(SAMPLE_INTERVAL).await;
                continue;
            };
            let index = state.record_index::<RolesRecord>();
            let changed =
                async { records.wait_for(|it| it.state.record_index::<RolesRecord>() != index).await.is_ok() };
            let followed = async {
                // The status reports a record that cannot be read.
                let Ok(record) = RolesRecord::of(&state) else { return sleep(IDLE_INTERVAL).await };
                let failure = self.write_files(&record).await.err().map(|error| error.message);
                if let Some(failure) = failure.as_ref().filter(|_| logged != failure) {
                    tracing::warn!("the password files of the roles are outdated on this node, retrying: {failure}");
                }
                let has_files = failure.is_none();
                logged = failure;
                let _look_again = timeout(IDLE_INTERVAL, self.follow(&record, has_files)).await;
            };
            tokio::select! {
                _ = changed => {}
                () = followed => {}
            }
        }
    }

    /// Watches the logins of `record` for as long as the future is polled.
    async fn follow(&self, record: &RolesRecord, has_files: bool) {
        let former: Vec<String> = record.logins.values().flat_map(|it| &it.former).map(|it| it.name.clone()).collect();
        let retired: Vec<String> = record.logins.iter().flat_map(|(role, logins)| logins.retired(role)).collect();
        let mut clean_rounds = if retired.is_empty() { CLEAN_ROUNDS } else { 0 };
        loop {
            self.sample(&former).await;
            if clean_rounds < CLEAN_ROUNDS {
                clean_rounds = if self.end_sessions(record, &retired).await == Ok(true) { clean_rounds + 1 } else { 0 };
            }
            if clean_rounds >= CLEAN_ROUNDS && has_files {
                self.settled.send_replace(record.revision);
            }
            sleep(if former.is_empty() && clean_rounds >= CLEAN_ROUNDS { IDLE_INTERVAL } else { SAMPLE_INTERVAL })
                .await;
        }
    }

    async fn write_files(&self, record: &RolesRecord) -> Result<(), ApiError> {
        let mut files = BTreeMap::new();
        for login in record.logins.values().flat_map(|logins| logins.in_use()) {
            let Some(credentials) = login.credentials(&self.cluster)? else { continue };
            files.insert(format!("{}.pgpass", login.name), passfile_line(&login.name, &credentials.password));
            files.insert(format!("{}.password", login.name), credentials.password);
        }
        let directory = logins_dir(&self.postgres);
        let written = spawn_blocking(move || replace_files(&directory, &files)).await;
        written.map_err(io::Error::other).flatten().map_err(|error| refusal_error(error.to_string()))
    }

    fn has_server(&self) -> bool {
        self.cluster.local_node.holds_database() && self.postgres.postmaster().is_some()
    }

    /// Ends the sessions of the `retired` logins. Returns whether there were none, and the database has disabled those logins.
    async fn end_sessions(&self, record: &RolesRecord, retired: &[String]) -> Result<bool, String> {
        let mut is_clean = true;
        let mut disabled = retired.to_vec();
        if self.has_server() {
            // The database may be ahead of the record, and have enabled a login again.
            let enabled = role_sessions::with_login(&self.postgres, retired, QUERY_TIMEOUT).await;
            let enabled = enabled.map_err(|error| format_error_chain(&error))?;
            disabled.retain(|login| !enabled.contains(login));
            let ended = role_sessions::end(&self.postgres, &disabled, QUERY_TIMEOUT).await;
            is_clean = ended.map_err(|error| format_error_chain(&error))? == 0;
            if !enabled.is_empty() {
                is_clean &= self.has_replayed_orders(record, &enabled).await?;
            }
        }
        let disconnected = self.pool.disconnect_clients_of(&disabled).await;
        Ok(disconnected.map_err(|error| format_error_chain(&error))? == 0 && is_clean)
    }

    /// Returns whether the database has the orders that retired the `enabled` logins. Somebody has then enabled them
    /// again, which the active node reports.
    async fn has_replayed_orders(&self, record: &RolesRecord, enabled: &[String]) -> Result<bool, String> {
        let applied = applied_revisions(&self.postgres).await.map_err(|error| format_error_chain(&error))?;
        let mut concerned =
            record.logins.iter().filter(|(role, it)| it.retired(role).iter().any(|it| enabled.contains(it)));
        Ok(concerned.all(|(role, order)| applied.get(&subject(role)) >= Some(&order.revision)))
    }

    /// Notes who is connected with one of the `former` logins.
    async fn sample(&self, former: &[String]) {
        if former.is_empty() {
            *self.samples.lock() = Samples::default();
            return;
        }
        let result = self.list_clients(former).await;
        let now = Instant::now();
        let mut samples = self.samples.lock();
        samples.clients.retain(|(_, client), at| former.contains(&client.login) && now - *at < MEMORY);
        samples.pool_pids.retain(|_, at| now - *at < 2 * MEMORY);

        let is_continued = matches!(samples.last, Some(Ok(at)) if now - at <= SAMPLE_AGE_MAX);
        samples.watched_since.retain(|login, _| is_continued && former.contains(login));
        samples.last = Some(result.map(|(clients, pool_pids)| {
            for login in former {
                samples.watched_since.entry(login.clone()).or_insert(now);
            }
            samples.clients.extend(clients.into_iter().map(|client| (client, now)));
            samples.pool_pids.extend(pool_pids.into_iter().map(|pid| (pid, now)));
            now
        }));
    }

    /// Returns the clients of `logins`, and the ids of the processes that serve the pool with them.
    async fn list_clients(
        &self,
        logins: &[String],
    ) -> Result<(Vec<(Option<i32>, FormerClient)>, BTreeSet<i32>), String> {
        let node = self.cluster.local_node.name.to_string();
        let mut clients = Vec::new();
        if self.has_server() {
            let sessions = role_sessions::list(&self.postgres, logins, QUERY_TIMEOUT).await;
            for session in sessions.map_err(|error| format_error_chain(&error))? {
                let client = FormerClient {
                    login: session.role,
                    node: node.clone(),
                    through_pool: false,
                    address: session.address,
                    database: session.database,
                    application: session.application,
                    seconds_ago: 0,
                };
                clients.push((Some(session.pid), client));
            }
        }

        let (of_pool, pool_pids) =
            self.pool.connections_of(logins).await.map_err(|error| format_error_chain(&error))?;
        for connection in of_pool {
            let client = FormerClient {
                login: connection.role,
                node: node.clone(),
                through_pool: true,
                address: Some(connection.address),
                database: Some(connection.database),
                application: String::new(),
                seconds_ago: 0,
            };
            clients.push((None, client));
        }
        Ok((clients, pool_pids))
    }
}

/// Makes `directory` hold these `files`, and no other password.
fn replace_files(directory: &Path, files: &BTreeMap<String, Zeroizing<String>>) -> io::Result<()> {
    ensure_dir(directory, 0o700)?;
    for (name, text) in files {
        let path = directory.join(name);
        if optional::read(&path)?.map(Zeroizing::new).is_none_or(|known| *known != text.as_bytes()) {
            write_durably(&path, text.as_bytes(), 0o600)?;
        }
    }
    for entry in optional::read_dir(directory)? {
        let name = entry.file_name().to_string_lossy().into_owned();
        if (name.ends_with(".password") || name.ends_with(".pgpass")) && !files.contains_key(&name) {
            remove_durably(&entry.path())?;
        }
    }
    Ok(())
}
