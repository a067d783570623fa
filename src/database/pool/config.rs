//! Renders PgBouncer's configuration files.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use crate::POOL_ROLE;
use crate::login::{CONNECT_QUERY, auth_query, required_rules_version_sql};
use crate::settings::{
    AUTODB_IDLE_SECONDS, CustomSettings, IGNORED_PARAMETERS, MAX_CLIENTS, MAX_PREPARED, POOL_MODE,
    SERVER_CONNECT_SECONDS,
};
use crate::sizing::LOGIN_CONNECTIONS;
use crate::versions::{CARRIES_PREPARED_STATEMENTS, TRACKS_READ_ONLY, Version};

/// The name of the main configuration file in the pool's directory.
pub const CONFIG_FILE: &str = "pgbouncer.ini";
/// The name of the file with the password of [`POOL_ROLE`].
pub const USERS_FILE: &str = "users.txt";
/// The name of the file with the [access rules](crate::access).
pub const RULES_FILE: &str = "hba.conf";
/// hasup's values for settings that an operator may choose. The keepalives are those of its PostgreSQL, and end the
/// transaction of a client whose machine has died.
const DEFAULTS: [(&str, &str); 8] = [
    ("log_connections", "0"),
    ("log_disconnections", "0"),
    ("log_stats", "0"),
    (MAX_PREPARED, "200"),
    ("server_idle_timeout", "60"),
    ("tcp_keepcnt", "3"),
    ("tcp_keepidle", "10"),
    ("tcp_keepintvl", "3"),
];

const DEFAULT_MAX_CLIENTS: u64 = 10_000;

/// The longest name of a database, in bytes.
const DATABASE_NAME_BYTES_MAX: usize = 63;

/// The server connections that one PgBouncer may open to one database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseLimit {
    /// The limit for all roles together, including the lookups of passwords.
    pub connections: u32,
    /// The limit for each role.
    pub role_size: u32,
}

/// The limits of databases, by name.
pub type DatabaseLimits = BTreeMap<String, DatabaseLimit>;

/// The inputs of one node's `pgbouncer.ini`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolConfig {
    /// The directory for the files and the admin console's socket. Only hasup's user may enter it.
    pub directory: PathBuf,
    /// The addresses to listen on.
    pub listen: Vec<IpAddr>,
    /// The port to listen on.
    pub port: u16,
    /// The relay's port to the active node, or to the standbys.
    pub upstream: SocketAddr,
    /// The directory with the socket that takes the place of that port, if the relay is to verify the server.
    pub tunnel_directory: Option<PathBuf>,
    /// The number of server connections for each database that is not in `databases`.
    pub size: u32,
    /// The databases with limits of their own. Their names must pass [`can_list_database`].
    pub databases: DatabaseLimits,
    /// The number of client connections for which there are file descriptors.
    pub clients_max: u64,
    /// The CA certificates that PostgreSQL's certificate is verified with.
    pub ca_file: PathBuf,
    /// The certificate that is presented to clients.
    pub certificate_file: PathBuf,
    /// The key of `certificate_file`.
    pub key_file: PathBuf,
    /// The version of the PgBouncer that reads the file.
    pub version: Version,
    /// The version of the access rules in [`RULES_FILE`], if the pool listens on the network.
    pub rules_version: Option<u64>,
    /// The operator's settings.
    pub custom: CustomSettings,
    /// The time for which clients may wait beyond the usual timeouts, because an outage is planned.
    pub wait_extension: Duration,
}

impl PoolConfig {
    /// Returns whether a PgBouncer that has loaded the file `running` must restart to use this configuration.
    pub fn needs_restart(&self, running: &str) -> bool {
        // A reload would change the mode under clients that rely on their sessions.
        !running.contains(&self.listen_settings()) || !running.contains(&self.mode_setting())
    }

    /// Returns whether a client that sets `default_transaction_read_only` leaves it to the role's other clients.
    pub fn shares_read_only(&self) -> bool {
        !self.custom.is_session_mode() && self.version < TRACKS_READ_ONLY
    }

    /// Returns the number of connections from which PgBouncer refuses further ones.
    pub fn client_limit(&self) -> u64 {
        let chosen = self.custom.permitted().find(|(name, _)| *name == MAX_CLIENTS);
        chosen.and_then(|(_, count)| count.parse().ok()).unwrap_or(DEFAULT_MAX_CLIENTS).min(self.clients_max)
    }

    /// Adds the databases that the file `running` lists, with the default size. A reload disconnects the clients of a
    /// database that is no longer listed.
    pub fn keep_listed_databases(&mut self, running: &str) {
        let limit = DatabaseLimit { connections: self.size + LOGIN_CONNECTIONS, role_size: self.size };
        let entries = running.lines().filter_map(|line| line.split_once(" = host="));
        for (name, _) in entries.filter(|(name, _)| can_list_database(name)) {
            self.databases.entry(name.to_owned()).or_insert(limit);
        }
    }

    /// Renders the entries of the listed databases, and the entry for all others.
    fn database_entries(&self) -> String {
        let host = match &self.tunnel_directory {
            Some(directory) => format!("'{}'", directory.to_string_lossy().replace('\'', "''")),
            None => self.upstream.ip().to_string(),
        };
        let server = format!(
            "host={host} port={} auth_user={POOL_ROLE} connect_query='{}'",
            self.upstream.port(),
            CONNECT_QUERY.replace('\'', "''")
        );
        let entry = |(name, limit): (&String, &DatabaseLimit)| {
            format!("{name} = {server} pool_size={} max_db_connections={}\n", limit.role_size, limit.connections)
        };
        let listed = self.databases.iter().filter(|(name, _)| can_list_database(name)).map(entry);
        listed.chain([format!("* = {server}\n")]).collect()
    }

    /// Returns the settings that PgBouncer reads only at its start, as they appear in the file.
    fn listen_settings(&self) -> String {
        let addresses: Vec<String> = self.listen.iter().map(ToString::to_string).collect();
        format!("listen_addr = {}\nlisten_port = {}\n", addresses.join(","), self.port)
    }

    fn mode_setting(&self) -> String {
        format!("{POOL_MODE} = {}\n", if self.custom.is_session_mode() { "session" } else { "transaction" })
    }

    /// Renders the settings that an operator may choose, apart from the mode.
    fn adjustable_settings(&self) -> String {
        let mut settings: BTreeMap<_, _> = DEFAULTS.into_iter().map(|(name, value)| (name, value.to_owned())).collect();
        settings.extend(self.custom.permitted().filter(|(name, _)| *name != POOL_MODE));
        if self.version < CARRIES_PREPARED_STATEMENTS {
            settings.remove(MAX_PREPARED);
        }
        // JDBC always sends this parameter.
        let ignored = settings.remove(IGNORED_PARAMETERS).map(|names| format!(",{names}")).unwrap_or_default();
        settings.insert(IGNORED_PARAMETERS, format!("extra_float_digits{ignored}"));
        settings.insert(MAX_CLIENTS, self.client_limit().to_string());
        settings.iter().flat_map(|(name, value)| [name, " = ", value, "\n"]).collect()
    }

    /// Renders the timeouts of a planned outage, which override the earlier lines.
    fn extended_timeouts(&self) -> String {
        if self.wait_extension.is_zero() {
            return String::new();
        }
        self.custom.wait_timeouts(self.wait_extension).map(|(name, seconds)| format!("{name} = {seconds}\n")).concat()
    }

    /// Renders `pgbouncer.ini`.
    pub fn render(&self) -> String {
        // `auth_user` is not global, as it would then also apply to the admin console. That has no `admin_users`, so it
        // admits only hasup's user, on the Unix socket.
        //
        // The access rules require TLS of clients on other machines.
        //
        // `server_login_retry` only keeps a login that PostgreSQL refuses from being repeated in a busy loop.
        format!(
            "; Written by hasup. Changes are overwritten.\n\
             [databases]\n\
             {databases}\
             \n\
             [pgbouncer]\n\
             {listen}\
             listen_backlog = 1024\n\
             unix_socket_dir = {directory}\n\
             unix_socket_mode = 0700\n\
             {mode}\
             default_pool_size = {size}\n\
             max_db_connections = {per_database}\n\
             auth_type = hba\n\
             auth_hba_file = {rules}\n\
             auth_file = {users}\n\
             auth_query = {lookup}\n\
             client_tls_sslmode = allow\n\
             client_tls_cert_file = {certificate}\n\
             client_tls_key_file = {key}\n\
             server_tls_sslmode = verify-ca\n\
             server_tls_ca_file = {ca}\n\
             autodb_idle_timeout = {AUTODB_IDLE_SECONDS}\n\
             server_connect_timeout = {SERVER_CONNECT_SECONDS}\n\
             server_login_retry = 0.05\n\
             {adjustable}\
             {extended}",
            databases = self.database_entries(),
            listen = self.listen_settings(),
            directory = self.directory.display(),
            size = self.size,
            per_database = self.size + LOGIN_CONNECTIONS,
            mode = self.mode_setting(),
            adjustable = self.adjustable_settings(),
            extended = self.extended_timeouts(),
            rules = self.directory.join(RULES_FILE).display(),
            lookup = auth_query(self.rules_version),
            users = self.directory.join(USERS_FILE).display(),
            certificate = self.certificate_file.display(),
            key = self.key_file.display(),
            ca = self.ca_file.display(),
        )
    }
}

/// Returns whether the configuration can give the database `name` limits of its own. Other names would need quotes, which
/// not every PgBouncer reads, and `pgbouncer` is the admin console.
pub fn can_list_database(name: &str) -> bool {
    (1..=DATABASE_NAME_BYTES_MAX).contains(&name.len())
        && name != "pgbouncer"
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
}

/// Returns whether the rendered configuration `text` serves other machines. Only then does it check the rules' version.
pub(crate) fn is_on_network(text: &str) -> bool {
    text.contains(&required_rules_version_sql())
}

/// Renders the file that holds the password of [`POOL_ROLE`].
pub fn render_users(password: &str) -> String {
    format!("\"{POOL_ROLE}\" \"{}\"\n", password.replace('"', "\"\""))
}
