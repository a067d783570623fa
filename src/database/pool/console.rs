//! Connections to a running PgBouncer: its admin console, and a probe that logs in like a client.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

use crate::config::{DatabaseLimit, DatabaseLimits};
use crate::demand::RoleLoad;
use crate::exhaustion::BusyPool;
use crate::login::PROBE_QUERY;
use crate::sizing::LOGIN_CONNECTIONS;
use crate::versions::Version;
use crate::{POOL_ROLE, PoolError};

/// Timeout for a console command, which normally takes under a millisecond. A hung PgBouncer delays a switchover by
/// this long.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for running transactions to finish. The shutdown of PostgreSQL breaks those that take longer.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for `RELOAD`, which also reads the certificates.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the probe's login, and for its query.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a sample of a server connection, which must not delay the supervisor for long.
const SAMPLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the logins to PostgreSQL that are in progress. One takes about 10 ms.
const LOGIN_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A request for GSSAPI encryption. PgBouncer declines it with one byte, and then waits for the login.
const GSS_ENCRYPTION_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 48];
/// The name of the admin console's database, and of the user that may open it without a password.
const CONSOLE_NAME: &str = "pgbouncer";

/// A result row, by column name.
type Row = BTreeMap<String, String>;

fn number(row: &Row, column: &str) -> u64 {
    row.get(column).and_then(|text| text.parse().ok()).unwrap_or_default()
}

fn small_number(row: &Row, column: &str) -> u32 {
    u32::try_from(number(row, column)).unwrap_or(u32::MAX)
}

fn text<'a>(row: &'a Row, column: &str) -> &'a str {
    row.get(column).map_or("", String::as_str)
}

/// The database and role whose clients share server connections.
#[derive(Debug)]
pub struct PoolKey {
    pub database: String,
    pub role: String,
}

fn server_count(pool: &Row) -> u64 {
    ["sv_active", "sv_idle", "sv_used", "sv_tested"].iter().map(|column| number(pool, column)).sum()
}

fn longest_wait(pool: &Row) -> Duration {
    Duration::from_secs(number(pool, "maxwait")) + Duration::from_micros(number(pool, "maxwait_us"))
}

/// A connection in PostgreSQL's protocol. It is driven only while a query runs, so it needs no task.
struct Session {
    client: Client,
    connection: Pin<Box<dyn Future<Output = Result<(), tokio_postgres::Error>> + Send>>,
}

impl Session {
    async fn open(config: &Config, stream: UnixStream, limit: Duration) -> Result<Self, PoolError> {
        let opened = timeout(limit, config.connect_raw(stream, NoTls)).await;
        let (client, connection) = opened.map_err(|_| PoolError::Timeout(limit))??;
        Ok(Self { client, connection: Box::pin(connection) })
    }

    async fn query(&mut self, sql: &str, limit: Duration) -> Result<Vec<Row>, PoolError> {
        let messages = tokio::select! {
            biased;
            messages = self.client.simple_query(sql) => messages?,
            ended = &mut self.connection => {
                // A finished future must not be polled again.
                self.connection = Box::pin(std::future::pending());
                ended?;
                return Err(PoolError::Protocol("the connection was closed".to_owned()));
            }
            () = sleep(limit) => return Err(PoolError::Timeout(limit)),
        };
        let rows = messages.iter().filter_map(|message| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            let value = |at| row.try_get(at).ok().flatten().unwrap_or_default().to_owned();
            Some(row.columns().iter().enumerate().map(|(at, column)| (column.name().to_owned(), value(at))).collect())
        });
        Ok(rows.collect())
    }
}

/// The connections of one PgBouncer, over all databases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The client connections, including those that wait.
    pub clients: u64,
    /// The clients that wait for a server connection.
    pub waiting: u64,
    /// The connections to PostgreSQL.
    pub servers: u64,
}

/// Clients that wait, while PgBouncer has no server connection at all for their role and database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StalledLogins {
    /// The clients' role, or `None` if they wait for their passwords to be looked up.
    pub role: Option<String>,
    /// The database's name, as the clients gave it.
    pub database: String,
    /// The longest wait of a client that has logged in.
    pub wait: Duration,
    /// Whether other roles use the database. If not, PostgreSQL probably refuses the database or the role.
    pub is_in_use: bool,
}

/// A connection to PostgreSQL that serves clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerConnection {
    /// The database's name.
    pub database: String,
    /// The clients' role.
    pub role: String,
    /// The id of PostgreSQL's process.
    pub pid: u64,
    /// Whether the next client could use the connection.
    pub is_idle: bool,
    /// The time of the latest request, to the second, in a form that sorts chronologically.
    pub request_time: String,
}

/// A database that a running PgBouncer knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadedDatabase {
    /// The limit that is in force.
    pub limit: DatabaseLimit,
    /// The server connections, which can exceed a limit that was lowered.
    pub open: u32,
}

/// A connection from an application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientConnection {
    /// A number that grows with each connection of one PgBouncer process. Releases before 1.24 have none, and give 0.
    pub id: u64,
    /// The database's name.
    pub database: String,
    /// The client's role.
    pub role: String,
    /// The client's IP address.
    pub address: String,
}

/// A connection to the admin console of the PgBouncer that runs in a directory.
pub struct Console(Session);

impl std::fmt::Debug for Console {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Console").finish_non_exhaustive()
    }
}

impl Console {
    /// Connects to the PgBouncer whose socket is in `directory`.
    ///
    /// # Errors
    /// Fails if none runs, or it does not respond. The same applies to all other methods.
    pub async fn open(directory: &Path) -> Result<Self, PoolError> {
        let stream = connect_to_socket(directory).await?;
        Session::open(Config::new().user(CONSOLE_NAME).dbname(CONSOLE_NAME), stream, COMMAND_TIMEOUT).await.map(Self)
    }

    async fn run(&mut self, command: &str) -> Result<Vec<Row>, PoolError> {
        self.0.query(command, COMMAND_TIMEOUT).await
    }

    /// Returns one row for each pair of database and role, without the console's own.
    async fn pools(&mut self) -> Result<Vec<Row>, PoolError> {
        Ok(self.run("SHOW POOLS").await?.into_iter().filter(|pool| text(pool, "database") != CONSOLE_NAME).collect())
    }

    /// Returns the version of the running process, which differs from the installed one after an upgrade.
    pub async fn version(&mut self) -> Result<Version, PoolError> {
        let rows = self.run("SHOW VERSION").await?;
        let reported = rows.first().map_or("", |row| text(row, "version"));
        Version::parse(reported).ok_or_else(|| PoolError::Unsupported(reported.to_owned()))
    }

    /// Counts the connections.
    pub async fn usage(&mut self) -> Result<Usage, PoolError> {
        let mut usage = Usage::default();
        for pool in self.pools().await? {
            usage.clients += number(&pool, "cl_active") + number(&pool, "cl_waiting");
            usage.waiting += number(&pool, "cl_waiting");
            usage.servers += server_count(&pool);
        }
        Ok(usage)
    }

    /// Lists the connections to PostgreSQL, without those that look up passwords.
    pub async fn servers(&mut self) -> Result<Vec<ServerConnection>, PoolError> {
        let describe = |row: &Row| ServerConnection {
            database: text(row, "database").to_owned(),
            role: text(row, "user").to_owned(),
            pid: number(row, "remote_pid"),
            is_idle: text(row, "state") == "idle",
            request_time: text(row, "request_time").to_owned(),
        };
        Ok(self.run("SHOW SERVERS").await?.iter().map(describe).filter(|server| server.role != POOL_ROLE).collect())
    }

    /// Lists the clients, without hasup's own.
    pub async fn clients(&mut self) -> Result<Vec<ClientConnection>, PoolError> {
        let describe = |row: &Row| ClientConnection {
            id: number(row, "id"),
            database: text(row, "database").to_owned(),
            role: text(row, "user").to_owned(),
            address: text(row, "addr").to_owned(),
        };
        let rows = self.run("SHOW CLIENTS").await?;
        Ok(rows.iter().filter(|row| text(row, "addr") != "unix").map(describe).collect())
    }

    /// Returns the databases that PgBouncer knows, by name.
    pub async fn databases(&mut self) -> Result<BTreeMap<String, LoadedDatabase>, PoolError> {
        let describe = |row: &Row| {
            let connections = small_number(row, "max_connections");
            let limit = DatabaseLimit { connections, role_size: small_number(row, "pool_size") };
            (text(row, "name").to_owned(), LoadedDatabase { limit, open: small_number(row, "current_connections") })
        };
        Ok(self.run("SHOW DATABASES").await?.iter().map(describe).collect())
    }

    /// Returns the load of each role that has clients which have logged in.
    pub async fn role_loads(&mut self) -> Result<Vec<RoleLoad>, PoolError> {
        let has_clients = |pool: &&Row| number(pool, "cl_active") + number(pool, "cl_waiting") > 0;
        let describe = |pool: &Row| RoleLoad {
            database: text(pool, "database").to_owned(),
            role: text(pool, "user").to_owned(),
            served: small_number(pool, "sv_active"),
            waiting: small_number(pool, "cl_waiting"),
        };
        Ok(self.pools().await?.iter().filter(has_clients).map(describe).filter(|load| load.role != POOL_ROLE).collect())
    }

    /// Returns whether all `limits` are in force.
    pub async fn has_limits(&mut self, limits: &DatabaseLimits) -> Result<bool, PoolError> {
        let loaded = self.databases().await?;
        Ok(limits.iter().all(|(name, limit)| loaded.get(name).is_some_and(|database| database.limit == *limit)))
    }

    /// Returns the databases that exceed their `limits` with server connections that are not about to be closed.
    pub async fn databases_over(&mut self, limits: &DatabaseLimits) -> Result<Vec<String>, PoolError> {
        let servers = self.run("SHOW SERVERS").await?;
        let stays = |server: &&Row| {
            number(server, "close_needed") == 0
                && matches!(text(server, "state"), "active" | "idle" | "used" | "tested")
        };
        let mut counts = BTreeMap::<&str, BTreeMap<&str, u32>>::new();
        for server in servers.iter().filter(stays) {
            *counts.entry(text(server, "database")).or_default().entry(text(server, "user")).or_default() += 1;
        }

        let is_over = |roles: &BTreeMap<&str, u32>, limit: &DatabaseLimit| {
            roles.values().sum::<u32>() > limit.connections || roles.values().any(|count| *count > limit.role_size)
        };
        counts.retain(|name, roles| limits.get(*name).is_some_and(|limit| is_over(roles, limit)));
        Ok(counts.into_keys().map(str::to_owned).collect())
    }

    /// Stops the pools from growing, and waits for the logins to PostgreSQL that are in progress.
    ///
    /// `PAUSE`, `RELOAD` and `RECONNECT` abort such a login. PgBouncer counts that as a failed one, and then rejects
    /// transactions instead of queueing them until another login has succeeded.
    async fn finish_logins(&mut self) -> Result<(), PoolError> {
        self.run("SET default_pool_size = 1").await?;
        // A database with limits of its own ignores the default size.
        self.run("SET max_user_connections = 1").await?;
        let deadline = Instant::now() + LOGIN_TIMEOUT;
        while self.pools().await?.iter().any(|pool| number(pool, "sv_login") > 0) && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Queues new transactions until [`resume`](Self::resume), and waits up to `limit` for the running ones. Returns
    /// whether all have finished.
    pub async fn pause(mut self, limit: Duration) -> Result<bool, PoolError> {
        self.finish_logins().await?;
        match self.0.query("PAUSE", limit).await {
            Ok(_) => Ok(true),
            Err(PoolError::Timeout(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sets the number of server connections for each database without limits of its own, and ends any pause.
    pub async fn resume(&mut self, size: u32) -> Result<(), PoolError> {
        self.run("SET max_user_connections = 0").await?;
        self.run(&format!("SET default_pool_size = {size}")).await?;
        self.run(&format!("SET max_db_connections = {}", size + LOGIN_CONNECTIONS)).await?;
        // `RESUME` fails if there is no pause, which PgBouncer 1.18 cannot be asked about.
        match self.run("RESUME").await {
            Ok(_) | Err(PoolError::Protocol(_)) => {}
            Err(error) => return Err(error),
        }
        for database in self.run("SHOW DATABASES").await?.iter().filter(|database| number(database, "paused") > 0) {
            self.run(&format!("RESUME {}", quote(text(database, "name")))).await?;
        }
        Ok(())
    }

    /// Sets `timeouts`, in seconds, until the next reload. Unlike a reload, that keeps the server connections.
    pub async fn set_timeouts(&mut self, timeouts: &[(&str, u64)]) -> Result<(), PoolError> {
        for (name, seconds) in timeouts {
            self.run(&format!("SET {name} = {seconds}")).await?;
        }
        Ok(())
    }

    /// Reads the configuration and the certificates again, and replaces each server connection after its transaction.
    pub async fn reload(&mut self) -> Result<(), PoolError> {
        self.reload_limits().await?;
        self.reconnect().await
    }

    /// Reads the configuration again for its limits. Older releases also replace each server connection after its
    /// transaction.
    pub async fn reload_limits(&mut self) -> Result<(), PoolError> {
        self.finish_logins().await?;
        self.0.query("RELOAD", RELOAD_TIMEOUT).await.map(drop)
    }

    /// Replaces each server connection of the `databases` after its transaction. PgBouncer enforces a lower limit only
    /// on idle connections, which a busy role never has. The pools grow again only after a reload or
    /// [`resume`](Self::resume).
    pub async fn reconnect_databases(&mut self, databases: &[String]) -> Result<(), PoolError> {
        self.finish_logins().await?;
        for database in databases {
            self.run(&format!("RECONNECT {}", quote(database))).await?;
        }
        Ok(())
    }

    /// Replaces each server connection after its transaction, and discards the server's parameters that PgBouncer
    /// announces to new clients. Like [`reload`](Self::reload), it must be followed by [`resume`](Self::resume).
    pub async fn reconnect(&mut self) -> Result<(), PoolError> {
        self.finish_logins().await?;
        self.run("RECONNECT").await.map(drop)
    }

    /// Returns the pools that have server connections, but no idle one, by database and role.
    pub async fn busy_pools(&mut self) -> Result<BTreeMap<(String, String), BusyPool>, PoolError> {
        let key = |row: &Row| (text(row, "database").to_owned(), text(row, "user").to_owned());
        let mut busy = BTreeMap::new();
        for pool in self.pools().await?.iter().filter(|pool| server_count(pool) > 0 && number(pool, "sv_idle") == 0) {
            let longest_wait = (number(pool, "cl_waiting") > 0).then(|| longest_wait(pool));
            busy.insert(key(pool), BusyPool { longest_wait, holders: BTreeSet::new() });
        }
        for server in self.run("SHOW SERVERS").await?.iter().filter(|server| text(server, "state") == "active") {
            if let Some(pool) = busy.get_mut(&key(server)) {
                pool.holders.insert((number(server, "remote_pid"), text(server, "link").to_owned()));
            }
        }
        Ok(busy)
    }

    /// Returns the databases in which logins are stalled at this moment.
    pub async fn stalled_logins(&mut self) -> Result<Vec<StalledLogins>, PoolError> {
        let pools = self.pools().await?;
        let is_stalled = |pool: &&Row| number(pool, "cl_waiting") > 0 && server_count(pool) == 0;
        // Any client can create a pool by naming a database, so this must not take quadratic time.
        let is_used = |pool: &&Row| number(pool, "cl_active") + number(pool, "cl_waiting") + server_count(pool) > 0;
        let mut users = BTreeMap::<&str, Vec<&str>>::new();
        for pool in pools.iter().filter(is_used).filter(|pool| text(pool, "user") != POOL_ROLE) {
            users.entry(text(pool, "database")).or_default().push(text(pool, "user"));
        }
        let describe = |pool: &Row| {
            let (database, user) = (text(pool, "database"), text(pool, "user"));
            let is_in_use = users.get(database).is_some_and(|users| users.iter().any(|other| *other != user));
            let role = (user != POOL_ROLE).then(|| user.to_owned());
            StalledLogins { role, database: database.to_owned(), wait: longest_wait(pool), is_in_use }
        };
        Ok(pools.iter().filter(is_stalled).map(describe).collect())
    }

    /// Returns the pools of the clients' roles that have no server connection at this moment.
    pub async fn pools_without_servers(&mut self) -> Result<Vec<PoolKey>, PoolError> {
        let pools = self.pools().await?;
        let empty = pools.iter().filter(|pool| server_count(pool) == 0 && text(pool, "user") != POOL_ROLE);
        let key =
            |pool: &Row| PoolKey { database: text(pool, "database").to_owned(), role: text(pool, "user").to_owned() };
        Ok(empty.map(key).collect())
    }

    /// Disconnects the client with this [`ClientConnection::id`].
    pub async fn disconnect_client(&mut self, id: u64) -> Result<(), PoolError> {
        match self.run(&format!("KILL_CLIENT {id}")).await {
            // The client may have left meanwhile.
            Ok(_) | Err(PoolError::Protocol(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Disconnects all clients of `database`.
    pub async fn disconnect_clients(&mut self, database: &str) -> Result<(), PoolError> {
        // A name that is not UTF-8 is read as empty, which newer versions of PgBouncer take for all databases.
        if database.is_empty() {
            return Ok(());
        }
        for command in ["KILL", "RESUME"] {
            match self.run(&format!("{command} {}", quote(database))).await {
                // The console cannot parse every name that a client may send.
                Ok(_) | Err(PoolError::Protocol(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns whether it is this PgBouncer that listens at `address`. It keeps running if another program was first.
    pub async fn listens_at(&mut self, address: SocketAddr) -> Result<bool, PoolError> {
        let knock = async {
            // Linux connects a wildcard address to the loopback address.
            let mut stream = TcpStream::connect(address).await?;
            stream.write_all(&GSS_ENCRYPTION_REQUEST).await?;
            stream.read_u8().await?;
            std::io::Result::Ok((stream.local_addr()?, stream.peer_addr()?, stream))
        };
        let Ok(Ok((own, address, _stays_open))) = timeout(PROBE_TIMEOUT, knock).await else { return Ok(false) };
        let end = |row: &Row, host: &str, port: &str| {
            Some(SocketAddr::new(text(row, host).parse().ok()?, text(row, port).parse().ok()?))
        };
        let is_own =
            |row: &Row| end(row, "addr", "port") == Some(own) && end(row, "local_addr", "local_port") == Some(address);
        Ok(self.run("SHOW SOCKETS").await?.iter().any(is_own))
    }
}

fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Connects to the socket in `directory` on which a process listens. Its name contains the port, which may have changed.
async fn connect_to_socket(directory: &Path) -> Result<UnixStream, PoolError> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(PoolError::NotRunning),
        entries => entries.map_err(PoolError::io(format!("read {}", directory.display())))?,
    };
    for entry in entries.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with(".s.PGSQL.")) {
        match UnixStream::connect(entry.path()).await {
            Err(error) if matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound) => {}
            connected => return connected.map_err(PoolError::io("connect to PgBouncer's admin console")),
        }
    }
    Err(PoolError::NotRunning)
}

/// Returns whether a PgBouncer may be running in `directory`.
pub(crate) async fn is_running(directory: &Path) -> bool {
    !matches!(connect_to_socket(directory).await, Err(PoolError::NotRunning))
}

/// Lets the running transactions finish, so that no client is left with an unknown outcome, and then kills PgBouncer.
///
/// # Errors
/// Fails if it is still there afterwards.
pub async fn drain_and_kill(directory: &Path) -> Result<(), PoolError> {
    if let Ok(console) = Console::open(directory).await {
        let _may_be_paused_already = console.pause(DRAIN_TIMEOUT).await;
    }
    kill(directory).await
}

/// Kills the PgBouncer that runs in `directory`, even a hung one, and waits until its sockets are closed.
///
/// # Errors
/// Fails if it is still there afterwards.
pub async fn kill(directory: &Path) -> Result<(), PoolError> {
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    while Instant::now() < deadline {
        let stream = match connect_to_socket(directory).await {
            Err(PoolError::NotRunning) => return Ok(()),
            stream => stream?,
        };
        // The kernel names the process that listens, so no stale process id can be hit.
        if let Some(process) = stream.peer_cred().ok().and_then(|peer| peer.pid()).and_then(Pid::from_raw) {
            let _has_exited = kill_process(process, Signal::KILL);
        }
        sleep(POLL_INTERVAL * 10).await;
    }
    Err(PoolError::Timeout(COMMAND_TIMEOUT))
}

/// Borrows a server connection of `role` to `database` from the pool in `directory`. Returns the id of PostgreSQL's
/// process, and whether a client has made that session read-only.
///
/// # Errors
/// Fails if the role cannot log in, or gets no connection at once.
pub async fn sample_read_only(directory: &Path, database: &str, role: &str) -> Result<(u64, bool), PoolError> {
    let sql = "select pg_catalog.pg_backend_pid() as pid, setting, source from pg_catalog.pg_settings \
               where name operator(pg_catalog.=) 'default_transaction_read_only'";
    let stream = connect_to_socket(directory).await?;
    let mut config = Config::new();
    config.user(role).dbname(database).application_name("hasup");
    let rows = Session::open(&config, stream, SAMPLE_TIMEOUT).await?.query(sql, SAMPLE_TIMEOUT).await?;
    let row = rows.first().ok_or_else(|| PoolError::Protocol("the query returned no row".to_owned()))?;
    Ok((number(row, "pid"), text(row, "setting") == "on" && text(row, "source") == "session"))
}

/// Logs in to the pool in `directory` as [`POOL_ROLE`], and calls the lookup function on the active node. Uses the Unix
/// socket, because any local user could listen on the port after PgBouncer has died, and ask for the password.
/// Returns whether a primary has responded.
///
/// # Errors
/// Fails if any part of that path does not work.
pub async fn probe(directory: &Path, password: &str) -> Result<bool, PoolError> {
    let rows = query_as_pool_role(directory, password, PROBE_QUERY, PROBE_TIMEOUT).await?;
    Ok(rows.first().is_some_and(|row| text(row, "is_standby") == "f"))
}

/// A value of `default_transaction_read_only`, and the logins that it is set for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReadOnlyDefault {
    /// The database's name, or empty for all.
    database: String,
    /// The role's name, or empty for all.
    role: String,
    value: String,
}

impl ReadOnlyDefault {
    /// Returns whether this value is set for the database and the role of `client`.
    pub fn concerns(&self, client: &ClientConnection) -> bool {
        (self.database.is_empty() || self.database == client.database)
            && (self.role.is_empty() || self.role == client.role)
    }
}

/// Returns the values of `default_transaction_read_only` for new clients of the pool in `directory`: that of the cluster,
/// and those of single databases and roles. Logs in like [`probe`].
///
/// # Errors
/// Fails if the query does not succeed at once.
pub async fn sample_read_only_defaults(
    directory: &Path,
    password: &str,
) -> Result<BTreeSet<ReadOnlyDefault>, PoolError> {
    let sql = "select '' as database, '' as role, pg_catalog.current_setting('default_transaction_read_only') as value \
        union all select coalesce(datname::text, ''), \
            case when setrole = 0 then '' else pg_catalog.pg_get_userbyid(setrole)::text end, entry \
        from pg_catalog.pg_db_role_setting left join pg_catalog.pg_database on oid = setdatabase, \
            pg_catalog.unnest(setconfig) entry \
        where entry like 'default_transaction_read_only=%'";
    let describe = |row: &Row| ReadOnlyDefault {
        database: text(row, "database").to_owned(),
        role: text(row, "role").to_owned(),
        value: text(row, "value").to_owned(),
    };
    Ok(query_as_pool_role(directory, password, sql, SAMPLE_TIMEOUT).await?.iter().map(describe).collect())
}

async fn query_as_pool_role(
    directory: &Path,
    password: &str,
    sql: &str,
    limit: Duration,
) -> Result<Vec<Row>, PoolError> {
    let stream = connect_to_socket(directory).await?;
    let mut config = Config::new();
    config.user(POOL_ROLE).password(password).dbname("postgres").application_name("hasup");
    Session::open(&config, stream, limit).await?.query(sql, limit).await
}
