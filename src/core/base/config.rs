//! Parsing and validation of a node's configuration. The code is pure: it reads no files and no environment variables
//! itself.
//!
//! The sources are, in order of increasing precedence: defaults, the node file, the flags of `start` or `join` saved in
//! the data directory, `HASUP_*` environment variables, and the current command's flags. A saved flag yields to the
//! node file if that setting has been edited since; the file's original value is saved to detect that. [`load_config`]
//! merges and validates the sources. It returns either a [`NodeConfig`], which cannot hold an invalid value, or all
//! problems at once.
//!
//! The file is parsed with the table of settings instead of a serde struct that denies unknown keys, because serde
//! stops at the first problem and an operator wants to see all of them.

mod cluster_postgres;
mod defaults;
mod host;
mod managed_settings;
mod raw;
mod sizing;
mod validate;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

pub use cluster_postgres::{
    ClusterPostgresConfig, ClusterPostgresConfigError, LocalPostgresSetting, SharedReport, parse_settings,
};
pub use defaults::{SETTINGS, SettingDefinition, SettingType, setting};
pub use host::{Address, Host, ParseHostError};
pub use managed_settings::{RAISABLE_LIMITS, RaisableLimit, is_managed_by_hasup, no_effect_reason};
pub use raw::{
    COMMAND_ENV_VARS, ConfigFileText, ConfigProblem, ConfigProblems, ConfigSources, SettingOrigin, peek,
    render_flags_as_toml, render_saved_flags_file,
};
use serde::{Serialize, Serializer};
pub use sizing::{InvalidMemoryBudget, InvalidOwnSetting, MEMORY_SETTING, MemoryBudget, SIZING_PLACE};
pub use validate::{EffectiveSetting, LoadedConfig, MachineDefaults, load_config};
use zeroize::Zeroize;

use crate::types::{NodeMode, NodeName, ZoneName};

/// Returns the operating system user that a node runs as unless `user` is set.
pub fn default_user(has_database: bool) -> &'static str {
    if has_database { "postgres" } else { "hasup" }
}

/// A node's validated settings from its files, environment and command line. Cluster-wide settings are in the store
/// instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    pub node_name: NodeName,
    /// The address at which peers and clients reach this node.
    pub host: Host,
    /// The directory that holds the node's state.
    pub data_dir: PathBuf,
    /// The directory of the admin socket.
    pub run_dir: PathBuf,
    /// The directory of the sockets of `hasup root`.
    pub services_dir: PathBuf,
    /// The operating system user that hasup and PostgreSQL run as.
    pub user: String,
    /// The node's mode of participation, such as `auto` or `witness`.
    pub mode: NodeMode,
    /// The zone that the node's machine is in.
    pub zone: Option<ZoneName>,
    /// The time after which a delayed replica replays each commit.
    pub delay: Option<std::time::Duration>,
    /// Whether the node only votes and runs no PostgreSQL.
    pub is_witness: bool,
    /// Whether the node belongs to a cluster that runs PostgreSQL.
    pub has_database: bool,
    /// The endpoint for traffic between nodes: Raft, files and joins over TCP, and heartbeats over UDP.
    pub peer: EndpointConfig,
    /// The endpoint of the HTTP API.
    pub api: EndpointConfig,
    /// The name and certificate under which browsers reach the web UI.
    pub ui: UiConfig,
    /// The addresses on which load balancers can check this node's role over plain HTTP. Empty by default.
    pub balancer_listen: Vec<Address>,
    /// The listeners for Consul clients.
    pub consul: ConsulConfig,
    /// The local ports that are relayed to the cluster's PostgreSQL.
    pub local: LocalPortsConfig,
    pub postgres: PostgresConfig,
    /// Additional names and addresses for the node's certificate.
    pub extra_names: Vec<Host>,
    pub log: LogConfig,
    /// The credentials that a load balancer must present at `/api/v3.1/status`. If `None`, that endpoint needs no
    /// authentication.
    pub balancer: Option<BalancerCredentials>,
}

impl NodeConfig {
    /// Returns whether this node runs a PostgreSQL server.
    pub fn runs_postgres(&self) -> bool {
        self.has_database && !self.is_witness
    }

    /// Returns the path of the node's admin socket.
    pub fn admin_socket(&self) -> PathBuf {
        self.run_dir.join(format!("{}.sock", self.node_name))
    }
}

/// The listen hosts, port and advertised addresses of one of a node's network services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointConfig {
    /// The hosts to bind. Never empty.
    pub listen: Vec<Host>,
    /// The port to bind.
    pub port: u16,
    /// The addresses at which others reach the service, in the order to try. Never empty.
    pub advertise: Vec<Address>,
}

/// The settings of a node's listeners for Consul clients: HTTP, Unix sockets, HTTPS and DNS.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConsulConfig {
    /// The loopback addresses for plain HTTP. Empty if it is disabled.
    pub listen: Vec<Address>,
    pub sockets: SocketConfig,
    /// Whether health checks may run scripts.
    pub may_run_scripts: bool,
    pub https: ConsulHttpsConfig,
    pub dns: DnsConfig,
}

/// The addresses of an optional listener. The listener is disabled if its port was left at the default and another
/// setting uses that number.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OptionalListener {
    /// The listen addresses. Empty if the listener is disabled.
    pub listen: Vec<Address>,
    /// The key of the other setting that uses the port number, if that is why the listener is disabled.
    pub conflicts_with: Option<&'static str>,
}

/// The settings of the Unix sockets for Consul clients.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SocketConfig {
    pub paths: Vec<PathBuf>,
    /// The file mode of the sockets.
    pub mode: u32,
    /// The group that owns the sockets, or `None` for the group of the node's user.
    pub group: Option<String>,
}

/// The settings of a node's HTTPS listener for Consul clients.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConsulHttpsConfig {
    /// The HTTPS listener, which may be reachable from other machines.
    pub port: OptionalListener,
    /// The certificate file and key file, or `None` to use the node's own certificate.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The CA file for verifying clients, or `None` to use the cluster's CA.
    pub client_ca_file: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub requires_client_certificate: bool,
}

impl ConsulHttpsConfig {
    /// Returns the HTTPS listen hosts that the node's certificate must cover, excluding wildcard and loopback
    /// addresses.
    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        let hosts = self.port.listen.iter().map(|address| &address.host);
        hosts.filter(|host| !host.is_wildcard() && !host.is_loopback())
    }
}

/// The settings of a node's Consul DNS server.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DnsConfig {
    /// The DNS listener, which is restricted to loopback addresses.
    pub port: OptionalListener,
    /// The TTL of DNS responses, in seconds.
    pub ttl_s: u32,
    /// Whether DNS responses omit service instances in the warning state, in addition to critical ones.
    pub only_passing: bool,
    /// The upstream DNS servers for other domains.
    pub recursors: Vec<SocketAddr>,
}

/// The settings of the local ports through which programs on this machine reach the cluster's PostgreSQL.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalPortsConfig {
    /// The addresses to listen on. Empty if the relay is disabled.
    pub listen: Vec<Host>,
    /// The port that is relayed to the active node.
    pub port: u16,
    /// The port that is relayed to a standby.
    pub read_port: u16,
    /// The local ports that stay closed because another setting uses their number, each with that setting's key.
    pub conflicts: BTreeMap<u16, &'static str>,
}

/// The settings of a node's own PostgreSQL server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostgresConfig {
    /// The directory of PostgreSQL's programs, or `None` to search by version.
    pub bin_dir: Option<PathBuf>,
    /// PostgreSQL's data directory.
    pub data_dir: PathBuf,
    /// The hosts that PostgreSQL binds. Never empty; `*` stands for all addresses.
    pub listen: Vec<Host>,
    /// The port that PostgreSQL binds.
    pub port: u16,
    /// The address at which clients and standbys reach PostgreSQL.
    pub advertise: Address,
    /// The maximum transfer rate of a base backup to this node in KiB per second, or `None` for no limit.
    pub copy_rate_kib: Option<u32>,
    /// Additional settings for this node's server, with names and values as in `postgresql.conf`.
    pub settings: BTreeMap<String, String>,
}

/// The level and format of hasup's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// A log level, or a filter such as `info,hasup::node=debug`.
    pub level: String,
    pub format: LogFormat,
}

/// The output format of hasup's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// Plain text, for terminals and the systemd journal.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The HTTP Basic credentials that a load balancer must present.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BalancerCredentials {
    pub user: String,
    /// The file whose first line is the password.
    pub password_file: PathBuf,
}

/// A secret string that `Debug` and logs never show, and that is zeroed on drop.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps `text` as a secret.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the secret's plain text. Call it only at the point of use.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Serializes the secret's plain text, for a field that must carry it to its recipient.
    ///
    /// # Errors
    /// The serializer fails.
    pub fn serialize_exposed<S: Serializer>(secret: &Self, serializer: S) -> Result<S::Ok, S::Error> {
        secret.0.serialize(serializer)
    }
}

impl<'de> serde::Deserialize<'de> for Secret {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

/// The settings of the web UI, which is served on the API port.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UiConfig {
    /// The address that browsers use instead of the API's advertised one.
    pub address: Option<Address>,
    /// The paths of the operator's certificate for `address`, and of its key.
    pub certificate: Option<(PathBuf, PathBuf)>,
}
