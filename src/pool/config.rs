//! Renders PgBouncer's configuration files.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use crate::POOL_ROLE;
use crate::login::AUTH_QUERY;
use crate::program::Version;
use crate::sizing::LOGIN_CONNECTIONS;

/// The name of the main configuration file in the pool's directory.
pub const CONFIG_FILE: &str = "pgbouncer.ini";
/// The name of the file with the password of [`POOL_ROLE`].
pub const USERS_FILE: &str = "users.txt";

/// The inputs of one node's `pgbouncer.ini`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolConfig {
    /// The directory for the files and the admin console's socket. Only hasup's user may enter it.
    pub directory: PathBuf,
    /// The addresses to listen on. They must be loopback addresses: `pg_hba.conf` sees only the node's address.
    pub listen: Vec<IpAddr>,
    /// The port to listen on.
    pub port: u16,
    /// The relay's port to the active node.
    pub upstream: SocketAddr,
    /// The number of server connections for each database.
    pub size: u32,
    /// The maximum number of client connections.
    pub clients_max: u64,
    /// The CA certificates that PostgreSQL's certificate is verified with.
    pub ca_file: PathBuf,
    /// The certificate that is presented to clients.
    pub certificate_file: PathBuf,
    /// The key of `certificate_file`.
    pub key_file: PathBuf,
    /// The version of the PgBouncer that reads the file.
    pub version: Version,
}

impl PoolConfig {
    /// Returns the settings that PgBouncer reads only at its start, as they appear in the file.
    pub fn listen_settings(&self) -> String {
        let addresses: Vec<String> = self.listen.iter().map(ToString::to_string).collect();
        format!("listen_addr = {}\nlisten_port = {}\n", addresses.join(","), self.port)
    }

    /// Renders `pgbouncer.ini`.
    pub fn render(&self) -> String {
        let prepared = if self.version.supports_prepared_statements() { "max_prepared_statements = 200\n" } else { "" };
        // `auth_user` is not global, as it would then also apply to the admin console. That has no `admin_users`, so it
        // admits only hasup's user, on the Unix socket.
        //
        // `md5` uses SCRAM for every role that has a SCRAM verifier.
        //
        // The relay holds a connection for up to 30 s during a failover, which `server_connect_timeout` must outlast.
        // `server_login_retry` only keeps a login that PostgreSQL refuses from being repeated in a busy loop.
        format!(
            "; Written by hasup. Changes are overwritten.\n\
             [databases]\n\
             * = host={host} port={port} auth_user={POOL_ROLE}\n\
             \n\
             [pgbouncer]\n\
             {listen}\
             listen_backlog = 1024\n\
             unix_socket_dir = {directory}\n\
             unix_socket_mode = 0700\n\
             pool_mode = transaction\n\
             {prepared}\
             default_pool_size = {size}\n\
             max_db_connections = {per_database}\n\
             max_client_conn = {clients}\n\
             ignore_startup_parameters = extra_float_digits\n\
             auth_type = md5\n\
             auth_file = {users}\n\
             auth_query = {AUTH_QUERY}\n\
             client_tls_sslmode = allow\n\
             client_tls_cert_file = {certificate}\n\
             client_tls_key_file = {key}\n\
             server_tls_sslmode = verify-ca\n\
             server_tls_ca_file = {ca}\n\
             server_connect_timeout = 35\n\
             server_login_retry = 0.05\n\
             server_idle_timeout = 60\n\
             log_connections = 0\n\
             log_disconnections = 0\n\
             log_stats = 0\n",
            host = self.upstream.ip(),
            port = self.upstream.port(),
            listen = self.listen_settings(),
            directory = self.directory.display(),
            size = self.size,
            per_database = self.size + LOGIN_CONNECTIONS,
            clients = self.clients_max,
            users = self.directory.join(USERS_FILE).display(),
            certificate = self.certificate_file.display(),
            key = self.key_file.display(),
            ca = self.ca_file.display(),
        )
    }
}

/// Renders the file that holds the password of [`POOL_ROLE`].
pub fn render_users(password: &str) -> String {
    format!("\"{POOL_ROLE}\" \"{}\"\n", password.replace('"', "\"\""))
}
