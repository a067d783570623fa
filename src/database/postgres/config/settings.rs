//! Pure functions that render PostgreSQL's configuration files and connection strings.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hasup_base::config::{RAISABLE_LIMITS, RaisableLimit, is_managed_by_hasup};
use hasup_base::types::{Generation, NodeId};
use hasup_ha::record::{DataMember, SyncStandbySet};

use super::adopted_tls::AdoptedTls;
use super::conf_file::ConfFile;
use crate::layout::PostgresLayout;

/// The role that standbys use for streaming and base backups. It is made `NOLOGIN` while `synchronous_standby_names`
/// changes (L18).
pub const REPLICATION_ROLE: &str = "hasup_replication";
/// The role used to fetch WAL from another standby (L12). It is never made `NOLOGIN`: the primary that disabled the
/// replication role may be lost, and a standby cannot enable a role again.
pub const FETCH_ROLE: &str = "hasup_fetch";
/// The role with which `pg_rewind` and a resumed base backup read the source's files.
pub const REWIND_ROLE: &str = "hasup_rewind";
/// The role with which the other site of a pair does all of the above. No commit waits for it.
pub const SITE_ROLE: &str = "hasup_site";
/// The superuser of clusters that hasup creates. It can connect only over the Unix socket.
pub const SUPERUSER: &str = "postgres";
/// A standby name that no standby has. With it in `synchronous_standby_names`, commits wait indefinitely (L15).
pub const NONEXISTENT_STANDBY_NAME: &str = "hasup_nobody";

/// The paths of the credentials that this node uses for PostgreSQL connections: certificate, key, CA and an optional
/// password file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SslPaths {
    /// The path of the node's certificate file, in PEM format.
    pub certificate: PathBuf,
    /// The path of the node's private key file, in PEM format and readable only by PostgreSQL's user.
    pub key: PathBuf,
    /// The path of the file with the cluster's CA certificates, in PEM format.
    pub ca: PathBuf,
    /// The path of the password file with which nodes authenticate each other, in a cluster where certificates cannot
    /// be used for that.
    pub passfile: Option<PathBuf>,
}

impl SslPaths {
    /// Returns the path of the secret that authenticates the node: the password file if there is one, else the private
    /// key.
    pub(crate) fn secret_path(&self) -> &Path {
        self.passfile.as_ref().unwrap_or(&self.key)
    }

    /// Returns these paths with the secret (password file or private key) replaced by `path`.
    pub(crate) fn with_secret(self, path: PathBuf) -> Self {
        match self.passfile {
            Some(_) => Self { passfile: Some(path), ..self },
            None => Self { key: path, ..self },
        }
    }
}

/// The PostgreSQL settings that change only at a restart or at an operator's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaticSettings {
    /// The TCP port, which is also part of the Unix socket's name.
    pub port: u16,
    /// Addresses to listen on; `*` for all.
    pub listen_addresses: Vec<String>,
    /// Whether `wal_level` is `logical`.
    pub logical: bool,
    /// The node's certificate files.
    pub ssl: SslPaths,
    /// The amount of WAL kept for disconnected standbys (`wal_keep_size`), in MiB.
    pub wal_keep_mib: u32,
    /// The maximum amount of WAL that replication slots keep (`max_slot_wal_keep_size`), in MiB.
    pub slot_keep_mib: u32,
    /// The operating system user that runs hasup, and is mapped to the superuser on the Unix socket.
    pub local_user: String,
    /// Additional settings, which cannot override those that hasup manages.
    pub extra: BTreeMap<String, String>,
}

impl StaticSettings {
    /// Returns whether this is the machine's main server, which local clients expect at the default locations, and not
    /// one of several on separate loopback addresses.
    pub(crate) fn serves_localhost(&self) -> bool {
        self.listen_addresses.iter().any(|address| [LOCALHOST, "*", "0.0.0.0", "::"].contains(&address.as_str()))
    }
}

/// The host name at which local clients expect a PostgreSQL server.
pub const LOCALHOST: &str = "localhost";

/// The settings of an adopted cluster, resolved for this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AdoptedSettings {
    /// The directories in which its local clients expect the Unix socket.
    pub socket_dirs: Vec<PathBuf>,
    /// The operator's TLS settings, if clients authenticate with certificates.
    pub tls: Option<AdoptedTls>,
}

/// The values of `max_wal_senders` and `max_replication_slots` unless the cluster has raised them.
pub(crate) const MIN_REPLICATION_LIMITS: [(&str, u64); 2] = [
    (RaisableLimit::WAL_SENDERS.name, RaisableLimit::WAL_SENDERS.minimum),
    (RaisableLimit::REPLICATION_SLOTS.name, RaisableLimit::REPLICATION_SLOTS.minimum),
];

/// Returns the directories of PostgreSQL's Unix sockets, hasup's own first.
pub(crate) fn socket_dirs(layout: &PostgresLayout, adopted: Option<&AdoptedSettings>) -> Vec<PathBuf> {
    let theirs = adopted.into_iter().flat_map(|adopted| adopted.socket_dirs.iter().cloned());
    std::iter::once(layout.socket_dir()).chain(theirs).collect()
}

/// Default settings that the operator's configuration may override.
///
/// A client that vanishes, through a power loss or a lost packet, keeps its locks and connection until TCP gives up,
/// after two hours by default. These settings reduce that to 20 s, even while a query runs. Archiving is on from the
/// start so that configuring it needs no restart; the default command archives nothing.
pub(crate) const OVERRIDABLE_DEFAULTS: &str = "\
archive_command = '/bin/true'
tcp_keepalives_idle = 10
tcp_keepalives_interval = 3
tcp_keepalives_count = 3
tcp_user_timeout = 20s
client_connection_check_interval = 5s
";

/// Returns the `archive_library` in the operator's files if they set no `archive_command`. hasup's default command must
/// then be cleared, as the archiver of PostgreSQL 16 and later refuses to run with both.
pub(crate) fn operator_archive_library(layout: &PostgresLayout) -> Option<String> {
    // An unreadable file sets nothing, and PostgreSQL reports the error at startup.
    let read = |path: &Path| ConfFile::read(path).unwrap_or_default().settings;
    let files = [
        layout.pgdata.join("postgresql.conf"),
        layout.shared_settings_file(),
        layout.pgdata.join("postgresql.auto.conf"),
    ];
    let theirs: BTreeMap<_, _> = files.iter().flat_map(|path| read(path)).collect();
    let get = |name: &str| theirs.get(name).filter(|value| !value.is_empty());
    get("archive_library").filter(|_| get("archive_command").is_none()).cloned()
}

/// Renders `hasup.conf`. In order, it has overridable defaults, the operator's `postgresql.conf`, derived and
/// cluster-wide settings, hasup's settings, the retained settings of an adopted cluster, and `dynamic.conf`.
pub fn render_config(layout: &PostgresLayout, settings: &StaticSettings, adopted: Option<&AdoptedSettings>) -> String {
    let mut text = String::from("# Written by hasup at each start of PostgreSQL; edit postgresql.conf.\n");
    text.push_str(OVERRIDABLE_DEFAULTS);
    let mut include = |keyword: &str, path: &Path| {
        let _infallible = writeln!(text, "{keyword} {}", quote_conf_value(&path.to_string_lossy()));
    };
    include("include_if_exists", &layout.pgdata.join("postgresql.conf"));
    // The cluster-wide and node settings may override these.
    let _infallible = writeln!(text, "{}", layout.sizing_include());
    let _infallible = writeln!(text, "max_slot_wal_keep_size = '{}MB'", settings.slot_keep_mib);
    let _infallible = writeln!(text, "{}", layout.shared_settings_include());
    let mut set = |name: &str, value: &str| {
        let _infallible = writeln!(text, "{name} = {}", quote_conf_value(value));
    };
    for (name, value) in settings.extra.iter().filter(|(name, _)| is_setting_name(name) && !is_managed_by_hasup(name)) {
        set(name, value);
    }
    set("port", &settings.port.to_string());
    set("listen_addresses", &settings.listen_addresses.join(","));
    set("data_directory", &layout.pgdata.to_string_lossy());
    if adopted.is_none() {
        // An adopted cluster keeps its permissions. hasup's own socket directory is private anyway.
        set("unix_socket_permissions", "0700");
    }
    set("unix_socket_directories", &super::socket_dirs::render(&socket_dirs(layout, adopted)));
    // With an empty value, PostgreSQL would log an error at each start.
    set("external_pid_file", &layout.external_pid_file().to_string_lossy());
    set("ssl", "on");
    if let Some(tls) = adopted.and_then(|adopted| adopted.tls.as_ref()) {
        tls.settings.iter().for_each(|(name, value)| set(name, value));
    } else {
        set("ssl_cert_file", &settings.ssl.certificate.to_string_lossy());
        set("ssl_key_file", &settings.ssl.key.to_string_lossy());
        set("ssl_ca_file", &settings.ssl.ca.to_string_lossy());
        // Another CA's revocation list does not cover the nodes' certificates, so PostgreSQL would reject them all.
        set("ssl_crl_file", "");
        set("ssl_crl_dir", "");
    }
    set("wal_level", if settings.logical { "logical" } else { "replica" });
    set("hot_standby", "on");
    set("wal_log_hints", "on");
    set("fsync", "on");
    set("full_page_writes", "on");
    set("synchronous_commit", "on");
    // Clients may query this on any node. A node that accepts minority writes overrides it.
    set("hasup.minority", "off");
    for (name, least) in MIN_REPLICATION_LIMITS {
        set(name, &least.to_string());
    }
    // hasup parses the server log, so it must be untranslated and on standard error.
    set("log_destination", "stderr");
    set("logging_collector", "off");
    set("lc_messages", "C");
    set("wal_keep_size", &format!("{}MB", settings.wal_keep_mib));
    set("archive_mode", "on");
    if settings.extra.contains_key("archive_library") && !settings.extra.contains_key("archive_command") {
        // PostgreSQL 16 and later archive nothing if both are set.
        set("archive_command", "");
    }
    // A crash ends the active role (L7). The guard and the daemon decide what happens next, never the postmaster.
    set("restart_after_crash", "off");
    // With the default of 5 s, a standby whose first attempt came too early stays disconnected that long. With a much
    // shorter interval, two standbys retrying a dead primary, each with a process and a TLS handshake, would slow down
    // the promotion on a small machine. A reload or a promotion ends the wait at once.
    set("wal_retrieve_retry_interval", "100ms");
    set("wal_receiver_status_interval", "1s");
    // Close dead connections long before TCP would. Heartbeats, not these timeouts, decide about roles.
    set("wal_receiver_timeout", "10s");
    set("wal_sender_timeout", "10s");
    set("recovery_target_timeline", "latest");
    for name in [
        "restore_command",
        "recovery_end_command",
        "archive_cleanup_command",
        "recovery_target",
        "recovery_target_lsn",
        "recovery_target_name",
        "recovery_target_time",
        "recovery_target_xid",
        "primary_slot_name",
    ] {
        set(name, "");
    }
    set("recovery_min_apply_delay", "0");
    set("hba_file", &layout.hba_file().to_string_lossy());
    set("ident_file", &layout.ident_file().to_string_lossy());
    if adopted.is_some() {
        let _infallible = writeln!(text, "include {}", quote_conf_value(&layout.adopted_file().to_string_lossy()));
    }
    let _infallible = writeln!(text, "include {}", quote_conf_value(&layout.dynamic_file().to_string_lossy()));
    text
}

/// The libpq `sslmode` with which the certificate of another node's PostgreSQL is verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SslMode {
    /// The certificate must be signed by the cluster's CA, which only members have. This is the default because libpq
    /// before 15 cannot check IP addresses in certificates.
    #[default]
    VerifyCa,
    /// The certificate must also match the host name.
    VerifyFull,
    /// The server belongs to the other site. The pairing's password authenticates both ends, with channel binding.
    OtherSite,
}

/// Another node's PostgreSQL server, as the source of replication, a base backup or a rewind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceServer {
    pub host: String,
    /// The known IP addresses of `host`. If there are any, no DNS lookup is made.
    pub addresses: Vec<IpAddr>,
    pub port: u16,
    pub ssl_mode: SslMode,
}

/// The upstream server that a standby streams from, and the identity that it uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamConfig {
    /// The generation of the active node. The connection uses that generation's copy of the client key.
    pub generation: Generation,
    /// The active node's PostgreSQL, or that of the standby to fetch WAL from.
    pub source: SourceServer,
    /// The identity under which the WAL receiver connects.
    pub identity: WalReceiverIdentity,
}

/// The identity under which a WAL receiver connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalReceiverIdentity {
    /// A regular standby, with the name that synchronous standby sets know it by.
    Standby(DataMember),
    /// Fetches WAL after a revocation (L12), under a name that commits never wait for, and so with a role that need not
    /// be disabled while `synchronous_standby_names` changes. It uses a separate key file, so that the key named by the
    /// generation's old connection string is not recreated.
    Fetch,
    /// A replica. Commits never wait for its name either (L37), so it has the role of a fetch.
    Replica(NodeId),
    /// The receiver of a site that follows, under a name that no member of the writing site can have (L38).
    Site,
}

/// The start of the `application_name` of a replica's WAL receiver.
pub(crate) const REPLICA_NAME_PREFIX: &str = "hasup_replica_";

impl WalReceiverIdentity {
    pub(crate) fn role(self) -> &'static str {
        match self {
            Self::Standby(_) => REPLICATION_ROLE,
            Self::Fetch | Self::Replica(_) => FETCH_ROLE,
            Self::Site => SITE_ROLE,
        }
    }

    pub(crate) fn application_name(self) -> String {
        match self {
            Self::Standby(member) => member.to_string(),
            Self::Fetch => "hasup_fetch".to_owned(),
            Self::Site => SITE_ROLE.to_owned(),
            Self::Replica(node) => format!("{REPLICA_NAME_PREFIX}n{}", node.0),
        }
    }

    pub(crate) fn key_file(self) -> &'static str {
        match self {
            Self::Standby(_) | Self::Replica(_) | Self::Site => STANDBY_KEY_FILE,
            Self::Fetch => FETCH_KEY_FILE,
        }
    }
}

/// A path that cannot exist, passed to libpq for a file that must not be used.
pub const NO_FILE: &str = "/dev/null/none";

/// The name of a regular standby's key file in a generation's directory.
const STANDBY_KEY_FILE: &str = "client.key";
const FETCH_KEY_FILE: &str = "fetch.key";

/// Returns the generation whose key file the connection string `conninfo` names.
pub(crate) fn conninfo_generation(conninfo: &str) -> Option<Generation> {
    let of = |key: &str| {
        let (before, _) = conninfo.split_once(&format!("/{key}"))?;
        before.rsplit_once("/g")?.1.parse().ok().map(Generation)
    };
    of(STANDBY_KEY_FILE).or_else(|| of(FETCH_KEY_FILE))
}

impl SourceServer {
    /// Returns the role with which this node logs in for the purpose of `role`.
    pub(crate) fn role_for<'a>(&self, role: &'a str) -> &'a str {
        if self.ssl_mode == SslMode::OtherSite { SITE_ROLE } else { role }
    }

    /// Renders a libpq connection string that authenticates with a certificate, or with a password and channel binding,
    /// which also authenticates the server. The secret stays in its file.
    pub fn conninfo(&self, role: &str, database: Option<&str>, application: &str, ssl: &SslPaths) -> String {
        // libpq needs one host and port for each address.
        let places = self.addresses.len().max(1);
        let mut pairs = vec![
            ("host", vec![self.host.as_str(); places].join(",")),
            ("port", vec![self.port.to_string(); places].join(",")),
            ("user", self.role_for(role).to_owned()),
            ("application_name", application.to_owned()),
        ];
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let checked = match self.ssl_mode {
            SslMode::VerifyCa | SslMode::OtherSite => "verify-ca",
            SslMode::VerifyFull => "verify-full",
        };
        pairs.extend(match &ssl.passfile {
            None => vec![
                ("sslmode", checked.to_owned()),
                ("sslcert", text(&ssl.certificate)),
                ("sslkey", text(&ssl.key)),
                ("sslrootcert", text(&ssl.ca)),
            ],
            // Without these dummy paths, libpq would use the certificate files in the user's home directory.
            Some(passfile) => vec![
                ("sslmode", "require".to_owned()),
                ("channel_binding", "require".to_owned()),
                ("sslcert", NO_FILE.to_owned()),
                ("sslrootcert", NO_FILE.to_owned()),
                ("passfile", text(passfile)),
            ],
        });
        pairs.extend([
            ("gssencmode", "disable".to_owned()),
            ("connect_timeout", "3".to_owned()),
            ("keepalives_idle", "2".to_owned()),
            ("keepalives_interval", "1".to_owned()),
            ("keepalives_count", "3".to_owned()),
            ("tcp_user_timeout", "5000".to_owned()),
        ]);
        if !self.addresses.is_empty() {
            let addresses: Vec<String> = self.addresses.iter().map(ToString::to_string).collect();
            pairs.push(("hostaddr", addresses.join(",")));
        }
        if let Some(database) = database {
            pairs.push(("dbname", database.to_owned()));
        }
        let quoted = pairs.into_iter().map(|(name, value)| format!("{name}={}", quote_conninfo_value(&value)));
        quoted.collect::<Vec<_>>().join(" ")
    }
}

/// The value of `synchronous_standby_names`, in the three forms that hasup uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyncStandbyNamesSetting {
    /// Commits do not wait for any standby.
    Empty,
    /// Commits wait for a standby that does not exist. Used with k = 0 between the promotion and the establishment of
    /// the assignment (L15).
    BlockAll,
    /// Commits wait for any k members of this set.
    Any(SyncStandbySet),
}

impl SyncStandbyNamesSetting {
    /// Returns the value for a synchronous standby set: `Empty` if commits need not wait.
    pub fn from_set(set: &SyncStandbySet) -> Self {
        match set.k {
            0 => Self::Empty,
            _ if set.members.is_empty() => Self::BlockAll,
            _ => Self::Any(set.clone()),
        }
    }

    /// Renders the value as PostgreSQL shows it.
    pub fn render(&self) -> String {
        match self {
            Self::Empty => String::new(),
            Self::BlockAll => format!("ANY 1 (\"{NONEXISTENT_STANDBY_NAME}\")"),
            Self::Any(set) => {
                let names: Vec<String> = set.members.iter().map(|member| format!("\"{member}\"")).collect();
                format!("ANY {} ({})", set.k, names.join(","))
            }
        }
    }

    /// Returns the number of standbys that a commit waits for.
    pub fn k(&self) -> u32 {
        match self {
            Self::Empty => 0,
            Self::BlockAll => 1,
            Self::Any(set) => set.k,
        }
    }
}

/// The PostgreSQL settings that hasup changes while the server runs, stored in `dynamic.conf`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DynamicSettings {
    /// The connection string of the upstream server; empty on a primary and after a revocation.
    pub primary_conninfo: String,
    /// The replication slot to stream through; empty for none.
    pub primary_slot_name: String,
    /// The rendered `synchronous_standby_names`.
    pub sync_names: String,
    /// Whether new WAL segments are zero-filled before use (`wal_init_zero`). If so, the first acknowledgement on a new
    /// timeline waits for that.
    pub wal_init_zero: bool,
    /// Whether old WAL segments may be recycled (`wal_recycle`). It is not read back, so any later change restores it.
    pub recycles_wal: bool,
    /// Whether `wal_level` is `logical`, if it is set cluster-wide.
    pub is_logical: Option<bool>,
    /// The values of those [`RAISABLE_LIMITS`] that are set cluster-wide, by name. This file is read last, so they
    /// override hasup's defaults and an adopted database's values.
    pub raised_limits: BTreeMap<&'static str, String>,
    /// Whether a standby synchronizes the active node's logical slots (`sync_replication_slots`).
    pub syncs_slots: bool,
    /// The slots of the standbys that must have a change before logical replication consumers receive it.
    pub synchronized_standby_slots: String,
    /// Whether clients are temporarily made read-only by default.
    pub default_read_only: bool,
    /// Whether new server connections of the pools end themselves, so that no pool sees `default_read_only`.
    pub rejects_pool_logins: bool,
    /// The `recovery_min_apply_delay` of a delayed replica, and otherwise 0.
    pub apply_delay_ms: u64,
}

impl Default for DynamicSettings {
    /// Returns the safe settings for a node whose state is unknown: it follows no primary, and as a primary would
    /// acknowledge no commit.
    fn default() -> Self {
        Self {
            primary_conninfo: String::new(),
            primary_slot_name: String::new(),
            sync_names: SyncStandbyNamesSetting::BlockAll.render(),
            wal_init_zero: true,
            recycles_wal: true,
            is_logical: None,
            raised_limits: BTreeMap::new(),
            syncs_slots: false,
            synchronized_standby_slots: String::new(),
            default_read_only: false,
            rejects_pool_logins: false,
            apply_delay_ms: 0,
        }
    }
}

/// The `dynamic.conf` line for a standby that does not zero-fill new WAL segments.
const WAL_INIT_ZERO_OFF_LINE: &str = "wal_init_zero = off\n";

/// The `dynamic.conf` line for a standby that synchronizes the active node's logical slots. PostgreSQL complains about
/// it if `primary_conninfo` is empty.
const SYNC_SLOTS_LINE: &str = "sync_replication_slots = on\n";

/// The `dynamic.conf` line that makes clients read-only by default. hasup's own sessions override it.
const READ_ONLY_LINE: &str = "default_transaction_read_only = on\n";

/// The `dynamic.conf` line that the `connect_query` of the pools looks for. It has no effect on PostgreSQL itself.
const REJECT_POOL_LOGINS_LINE: &str = "hasup.rejects_pool_logins = on\n";

/// The `dynamic.conf` line that lowers `wal_keep_size` on a streaming standby.
///
/// After this standby is promoted, the former active node is rewound from it, and `pg_rewind` copies all its WAL
/// segments; a gigabyte of them takes longer than everything else. Slots retain what other members lack. From a
/// revocation on, the static value applies again, so that the promotion's checkpoint removes nothing that a rewound
/// node must replay. PostgreSQL still preallocates as many segments as are written between two checkpoints; without
/// them, commits would wait for each new one.
const STANDBY_WAL_KEEP_LINE: &str = "wal_keep_size = 64MB\n";

/// The `dynamic.conf` line that keeps the queries on a replica or at the other site from holding back VACUUM on the primary.
const REPLICA_FEEDBACK_LINE: &str = "hot_standby_feedback = off\n";

/// Renders the contents of `dynamic.conf`.
pub fn render_dynamic(dynamic: &DynamicSettings) -> String {
    // A raised value is meant for consumers, which also need that WAL after a failover.
    let keeps_less_wal =
        !dynamic.primary_conninfo.is_empty() && !dynamic.raised_limits.contains_key(RaisableLimit::WAL_KEEP_SIZE.name);
    // The slots of the other site have the names of its own members.
    let is_remote = dynamic.primary_conninfo.contains(&format!("user='{SITE_ROLE}'"));
    let mut text = format!(
        "# Written by hasup while PostgreSQL runs.\nprimary_conninfo = {}\nprimary_slot_name = {}\n\
         synchronous_standby_names = {}\n{}{}",
        quote_conf_value(&dynamic.primary_conninfo),
        quote_conf_value(if is_remote { "" } else { &dynamic.primary_slot_name }),
        quote_conf_value(&dynamic.sync_names),
        if keeps_less_wal { STANDBY_WAL_KEEP_LINE } else { "" },
        // Write no line for `on`, so that an operator's own value stays in effect.
        if dynamic.wal_init_zero { "" } else { WAL_INIT_ZERO_OFF_LINE }
    );
    if !dynamic.recycles_wal {
        text.push_str("wal_recycle = off\n");
    }
    if let Some(is_logical) = dynamic.is_logical {
        text.push_str(if is_logical { "wal_level = 'logical'\n" } else { "wal_level = 'replica'\n" });
    }
    for (name, value) in &dynamic.raised_limits {
        let _infallible = writeln!(text, "{name} = {}", quote_conf_value(value));
    }
    if is_remote || dynamic.primary_conninfo.contains(&format!("application_name='{REPLICA_NAME_PREFIX}")) {
        text.push_str(REPLICA_FEEDBACK_LINE);
    }
    if dynamic.apply_delay_ms > 0 {
        let _infallible = writeln!(text, "recovery_min_apply_delay = '{}'", dynamic.apply_delay_ms);
    }
    if dynamic.syncs_slots && !dynamic.primary_conninfo.is_empty() && !is_remote {
        text.push_str(SYNC_SLOTS_LINE);
    }
    if !dynamic.synchronized_standby_slots.is_empty() {
        let _infallible =
            writeln!(text, "synchronized_standby_slots = {}", quote_conf_value(&dynamic.synchronized_standby_slots));
    }
    if dynamic.default_read_only {
        text.push_str(READ_ONLY_LINE);
    }
    if dynamic.rejects_pool_logins {
        text.push_str(REJECT_POOL_LOGINS_LINE);
    }
    text
}

/// Parses the output of [`render_dynamic`]. Any other text yields the safe default settings.
pub fn parse_dynamic(text: &str) -> DynamicSettings {
    let get = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = "))?;
        let inner = value.trim_end().strip_prefix('\'')?.strip_suffix('\'')?;
        Some(inner.replace("''", "'").replace("\\\\", "\\"))
    };
    match (get("primary_conninfo"), get("synchronous_standby_names")) {
        (Some(primary_conninfo), Some(sync_names)) => DynamicSettings {
            primary_conninfo,
            // hasup 0.1.0 did not write this line.
            primary_slot_name: get("primary_slot_name").unwrap_or_default(),
            sync_names,
            wal_init_zero: !text.contains(WAL_INIT_ZERO_OFF_LINE),
            recycles_wal: true,
            is_logical: get("wal_level").map(|level| level == "logical"),
            raised_limits: RAISABLE_LIMITS.iter().filter_map(|limit| Some((limit.name, get(limit.name)?))).collect(),
            syncs_slots: text.contains(SYNC_SLOTS_LINE),
            synchronized_standby_slots: get("synchronized_standby_slots").unwrap_or_default(),
            default_read_only: text.contains(READ_ONLY_LINE),
            rejects_pool_logins: text.contains(REJECT_POOL_LOGINS_LINE),
            apply_delay_ms: get("recovery_min_apply_delay").and_then(|text| text.parse().ok()).unwrap_or_default(),
        },
        _ => DynamicSettings::default(),
    }
}

/// Returns the names of the hasup-managed settings in `postgresql.auto.conf`, and its text without those lines.
pub fn strip_managed_settings(auto_conf: &str) -> (Vec<String>, String) {
    strip_settings(auto_conf, is_managed_by_hasup)
}

/// Returns the names of the settings in `auto_conf` that match the predicate `is_out`, and the text without those
/// lines.
pub(crate) fn strip_settings(auto_conf: &str, is_out: impl Fn(&str) -> bool) -> (Vec<String>, String) {
    let mut found = Vec::new();
    let mut kept = String::new();
    for line in auto_conf.lines() {
        let name: String =
            line.trim_start().chars().take_while(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.')).collect();
        if is_out(&name.to_ascii_lowercase()) {
            found.push(name.to_ascii_lowercase());
        } else {
            kept.push_str(line);
            kept.push('\n');
        }
    }
    (found, kept)
}

/// Returns the arguments that `postgres` is started with.
pub fn start_args(layout: &PostgresLayout) -> Vec<String> {
    vec![
        "-D".to_owned(),
        layout.pgdata.to_string_lossy().into_owned(),
        "-c".to_owned(),
        format!("config_file={}", layout.config_file().to_string_lossy()),
    ]
}

/// Formats a duration as a PostgreSQL setting in milliseconds, at least 1.
pub(crate) fn format_millis(span: Duration) -> String {
    format!("{}ms", span.as_millis().max(1))
}

/// Returns whether `name` is syntactically valid as a setting name in a configuration file.
pub(crate) fn is_setting_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.'))
}

/// Quotes a value for a configuration file, where backslashes are escapes.
pub fn quote_conf_value(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "''").replace('\n', "\\n"))
}

/// Escapes a value for the `options` parameter of a connection.
pub(crate) fn escape_connection_option(value: &str) -> String {
    // PostgreSQL splits the options at every character that C's `isspace` accepts.
    let is_special = |letter: char| matches!(letter, '\\' | ' ' | '\t'..='\r');
    value.chars().flat_map(|letter| is_special(letter).then_some('\\').into_iter().chain([letter])).collect()
}

/// Quotes a value for a libpq connection string.
pub fn quote_conninfo_value(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use hasup_base::types::DataIncarnation;

    use super::*;

    fn member(node: u64) -> DataMember {
        DataMember { node: NodeId(node), incarnation: DataIncarnation(1) }
    }

    #[test]
    fn conninfo_uses_known_addresses_instead_of_dns() {
        let source = |addresses: &[&str]| SourceServer {
            host: "db1.example".to_owned(),
            addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
            port: 5432,
            ssl_mode: SslMode::VerifyCa,
        };
        let ssl = SslPaths { certificate: "/c".into(), key: "/k".into(), ca: "/ca".into(), passfile: None };
        let conninfo = |addresses: &[&str]| source(addresses).conninfo("r", None, "n1_i1", &ssl);
        assert!(conninfo(&[]).starts_with("host='db1.example' port='5432' user="));
        assert!(!conninfo(&[]).contains("hostaddr"));
        let two = conninfo(&["10.0.0.1", "fd00::1"]);
        assert!(two.starts_with("host='db1.example,db1.example' port='5432,5432' "), "{two}");
        assert!(two.contains(" hostaddr='10.0.0.1,fd00::1'"), "{two}");
    }

    /// A setting that hasup writes after the cluster-wide ones would silently override them, so setting it cluster-wide
    /// must be refused.
    #[test]
    fn cluster_setting_either_takes_effect_or_is_refused() {
        let path = PathBuf::from("/x");
        let settings = StaticSettings {
            port: 5432,
            listen_addresses: Vec::new(),
            logical: false,
            ssl: SslPaths { certificate: path.clone(), key: path.clone(), ca: path.clone(), passfile: None },
            wal_keep_mib: 1,
            slot_keep_mib: 1,
            local_user: String::new(),
            extra: BTreeMap::new(),
        };
        let layout = PostgresLayout::new(Path::new("/d"));
        let text = render_config(&layout, &settings, None);
        let (_, behind) = text.split_once(&layout.shared_settings_include()).unwrap();
        let names = behind.lines().filter_map(|line| line.split_once(" = ")).map(|(name, _)| name);
        // Revocation lists of other CAs and the socket permissions matter only in adopted clusters.
        let of_adopted = ["unix_socket_permissions", "ssl_crl_file", "ssl_crl_dir"];
        for name in names.filter(|name| !of_adopted.contains(name)) {
            assert!(is_managed_by_hasup(name) || hasup_base::config::no_effect_reason(name).is_some(), "{name}");
        }
    }

    #[test]
    fn sync_names_are_rendered_from_the_commit_set() {
        let set = SyncStandbySet { members: BTreeSet::from([member(2), member(3)]), k: 1 };
        assert_eq!(SyncStandbyNamesSetting::from_set(&set).render(), r#"ANY 1 ("n2_i1","n3_i1")"#);
        assert_eq!(SyncStandbyNamesSetting::from_set(&SyncStandbySet::none()).render(), "");
        assert_eq!(SyncStandbyNamesSetting::BlockAll.render(), r#"ANY 1 ("hasup_nobody")"#);
    }

    #[test]
    fn quotes_and_backslashes_survive_both_files() {
        let dynamic = DynamicSettings {
            apply_delay_ms: 14_400_000,
            primary_conninfo: r"host='it\'s'".to_owned(),
            primary_slot_name: "hasup_s2".to_owned(),
            sync_names: String::new(),
            wal_init_zero: false,
            recycles_wal: true,
            is_logical: Some(true),
            raised_limits: [("max_wal_senders", "20".to_owned()), ("wal_keep_size", "2GB".to_owned())].into(),
            syncs_slots: true,
            synchronized_standby_slots: "hasup_s1,hasup_s3".to_owned(),
            default_read_only: true,
            rejects_pool_logins: true,
        };
        assert!(
            render_dynamic(&dynamic).contains(r"primary_conninfo = 'host=''it\\''s'''"),
            "{}",
            render_dynamic(&dynamic)
        );
        assert_eq!(parse_dynamic(&render_dynamic(&dynamic)), dynamic);
        let older = render_dynamic(&dynamic).replace("primary_slot_name = 'hasup_s2'\n", "");
        assert_eq!(parse_dynamic(&older), DynamicSettings { primary_slot_name: String::new(), ..dynamic });
        assert_eq!(parse_dynamic("garbage"), DynamicSettings::default());
    }

    #[test]
    fn wal_keep_size_is_lowered_only_while_following() {
        let following = DynamicSettings { primary_conninfo: "host='n1'".to_owned(), ..DynamicSettings::default() };
        assert!(render_dynamic(&following).contains(STANDBY_WAL_KEEP_LINE));
        assert!(!render_dynamic(&DynamicSettings::default()).contains("wal_keep_size"));
    }

    #[test]
    fn auto_conf_cannot_override_settings_that_guarantees_depend_on() {
        let text = "# comment\nwork_mem = '8MB'\nsynchronous_standby_names = ''\n  Primary_Conninfo 'x'\nsynchronous_standby_names_x = 1\n";
        let (found, kept) = strip_managed_settings(text);
        assert_eq!(found, ["synchronous_standby_names", "primary_conninfo"]);
        assert_eq!(kept, "# comment\nwork_mem = '8MB'\nsynchronous_standby_names_x = 1\n");
    }

    #[test]
    fn extra_settings_never_override_owned_ones() {
        let settings = StaticSettings {
            port: 5432,
            listen_addresses: vec!["*".to_owned()],
            logical: false,
            ssl: SslPaths { certificate: "/c".into(), key: "/k".into(), ca: "/a".into(), passfile: None },
            wal_keep_mib: 64,
            slot_keep_mib: 64,
            local_user: "postgres".to_owned(),
            extra: BTreeMap::from([
                ("fsync".to_owned(), "off".to_owned()),
                ("work_mem".to_owned(), "8MB".to_owned()),
                ("bad\nname".to_owned(), "1".to_owned()),
            ]),
        };
        let text = render_config(&PostgresLayout::new("/d"), &settings, None);
        assert!(
            text.contains("work_mem = '8MB'") && !text.contains("fsync = 'off'") && !text.contains("bad"),
            "{text}"
        );
        let lines: Vec<&str> = text.lines().collect();
        let place = |line: &str| lines.iter().position(|it| *it == line).unwrap();
        let theirs = place("include_if_exists '/d/pgdata/postgresql.conf'");
        assert!(place("tcp_user_timeout = 20s") < theirs && theirs < place("fsync = 'on'"), "{text}");
        assert_eq!(lines.last(), Some(&"include '/d/postgres/dynamic.conf'"));
    }

    #[test]
    fn archive_library_is_detected_only_without_an_archive_command() {
        let folder = tempfile::tempdir().unwrap();
        let layout = PostgresLayout { pgdata: folder.path().to_owned(), ..PostgresLayout::new("/d") };
        let says = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
        assert_eq!(operator_archive_library(&layout), None);
        says("postgresql.conf", "archive_library = 'basic_archive'\narchive_command = ''\n");
        assert_eq!(operator_archive_library(&layout).as_deref(), Some("basic_archive"));
        says("postgresql.auto.conf", "archive_command = 'cp %p /a/%f'\n");
        assert_eq!(operator_archive_library(&layout), None, "it says itself how");
    }
}
