//! Renders PostgreSQL's settings. Pure: values in, the text of the files out.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::conf_file::ConfFile;
use super::layout::Layout;
use super::own_tls::OwnTls;
use crate::config::is_owned;
use crate::ha::record::{CommitSet, DataMember};
use crate::types::Generation;

/// The role under which standbys stream and databases are copied. It is shut out while names change (L18).
pub const REPLICATION_ROLE: &str = "hasup_replication";
/// The role under which log is fetched from another standby (L12). It is never shut out: who shut the other one out may be lost, and
/// a standby cannot let it in again.
pub const FETCH_ROLE: &str = "hasup_fetch";
/// The role under which `pg_rewind` reads, and an interrupted copy is completed.
pub const REWIND_ROLE: &str = "hasup_rewind";
/// The superuser of clusters that hasup makes, reached over the local socket alone.
pub const SUPERUSER: &str = "postgres";
/// A standby name that nobody bears: commits wait (L15).
pub const NOBODY: &str = "hasup_nobody";

/// Certificate, key and CA of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SslPaths {
    /// Its certificate, PEM.
    pub certificate: PathBuf,
    /// Its private key, PEM, readable by PostgreSQL's user alone.
    pub key: PathBuf,
    /// The cluster's CA certificates, PEM.
    pub ca: PathBuf,
    /// The file with the password by which nodes know each other instead, in a cluster where certificates do not do.
    pub passfile: Option<PathBuf>,
}

impl SslPaths {
    /// Returns the file without which nobody gets in by these.
    pub(super) fn secret(&self) -> &Path {
        self.passfile.as_ref().unwrap_or(&self.key)
    }

    /// Returns the same with that file at another place.
    pub(super) fn with_secret(self, path: PathBuf) -> Self {
        match self.passfile {
            Some(_) => Self { passfile: Some(path), ..self },
            None => Self { key: path, ..self },
        }
    }
}

/// What changes only with a restart or an operator's wish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaticSettings {
    /// The port, also of the local socket's name.
    pub port: u16,
    /// Addresses to listen on; `*` for all.
    pub listen_addresses: Vec<String>,
    /// Whether the log carries what logical decoding needs.
    pub logical: bool,
    /// The node's certificate.
    pub ssl: SslPaths,
    /// How much log is kept for standbys that were away, in MiB.
    pub wal_keep_mib: u32,
    /// How much log is kept at the most for members that are away, in MiB; more than that is never kept for anybody.
    pub slot_keep_mib: u32,
    /// The operating system's user that runs hasup and so is the superuser over the local socket.
    pub local_user: String,
    /// More settings, which cannot override hasup's own.
    pub extra: BTreeMap<String, String>,
}

impl StaticSettings {
    /// Returns whether this is the server of its machine, which local clients look for at the usual places, and not one of several that were
    /// started on loopback addresses.
    pub(super) fn serves_localhost(&self) -> bool {
        self.listen_addresses.iter().any(|address| [LOCALHOST, "*", "0.0.0.0", "::"].contains(&address.as_str()))
    }
}

/// Where clients on the machine itself look for a server.
pub const LOCALHOST: &str = "localhost";

/// What counts for a cluster that hasup adopted, on this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Adopted {
    /// Folders in which its local clients look for a socket.
    pub socket_dirs: Vec<PathBuf>,
    /// Its own settings of TLS, where its clients log in with certificates.
    pub tls: Option<OwnTls>,
}

/// How many WAL senders and replication slots a server has at least: each other member takes one sender and two slots, a copy one of each.
pub(super) const LEAST: [(&str, u64); 2] = [("max_wal_senders", 16), ("max_replication_slots", 32)];

/// Returns the folders of PostgreSQL's sockets: hasup's own first.
pub(super) fn socket_dirs(layout: &Layout, adopted: Option<&Adopted>) -> Vec<PathBuf> {
    let theirs = adopted.into_iter().flat_map(|adopted| adopted.socket_dirs.iter().cloned());
    std::iter::once(layout.socket_dir()).chain(theirs).collect()
}

/// What the operator's file may set otherwise. A client that vanished without a word, by a power cut or a lost packet, holds its locks and
/// its connection until TCP gives it up, after two hours by the system's own limits; so it is 20 s, as well while the server works for it.
/// Archiving is on from the start, so that it needs no restart later, and archives nothing until it is told how.
pub(super) const MAY_BE_OVERRULED: &str = "\
archive_command = '/bin/true'
tcp_keepalives_idle = 10
tcp_keepalives_interval = 3
tcp_keepalives_count = 3
tcp_user_timeout = 20s
client_connection_check_interval = 5s
";

/// Returns the library that the operator's files name for archiving, where they name no command: from PostgreSQL 16 on, hasup's own, which
/// archives nothing, would stand beside it, and the archiver refuse both.
pub(super) fn archives_by_library(layout: &Layout) -> Option<String> {
    // what cannot be read sets nothing, and PostgreSQL says why at its start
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

/// Renders `hasup.conf`: what the operator's file may overrule, that file, then hasup's settings, what outlives them in an adopted cluster,
/// and the dynamic file.
pub fn render_config(layout: &Layout, settings: &StaticSettings, adopted: Option<&Adopted>) -> String {
    let mut text = String::from("# Written by hasup at each start of PostgreSQL; edit postgresql.conf.\n");
    text.push_str(MAY_BE_OVERRULED);
    let mut include = |keyword: &str, path: &Path| {
        let _infallible = writeln!(text, "{keyword} {}", quoted(&path.to_string_lossy()));
    };
    include("include_if_exists", &layout.pgdata.join("postgresql.conf"));
    // the cluster and the node may say otherwise
    let _infallible = writeln!(text, "max_slot_wal_keep_size = '{}MB'", settings.slot_keep_mib);
    let _infallible = writeln!(text, "{}", layout.shared_settings_include());
    let mut set = |name: &str, value: &str| {
        let _infallible = writeln!(text, "{name} = {}", quoted(value));
    };
    for (name, value) in settings.extra.iter().filter(|(name, _)| is_setting_name(name) && !is_owned(name)) {
        set(name, value);
    }
    set("port", &settings.port.to_string());
    set("listen_addresses", &settings.listen_addresses.join(","));
    set("data_directory", &layout.pgdata.to_string_lossy());
    if adopted.is_none() {
        // of an adopted cluster's, hasup's own folder is closed to others in any case
        set("unix_socket_permissions", "0700");
    }
    set("unix_socket_directories", &super::socket_dirs::render(&socket_dirs(layout, adopted)));
    // an empty name is an error to PostgreSQL, which it tells at each start
    set("external_pid_file", &layout.external_pid_file().to_string_lossy());
    set("ssl", "on");
    if let Some(tls) = adopted.and_then(|adopted| adopted.tls.as_ref()) {
        tls.settings.iter().for_each(|(name, value)| set(name, value));
    } else {
        set("ssl_cert_file", &settings.ssl.certificate.to_string_lossy());
        set("ssl_key_file", &settings.ssl.key.to_string_lossy());
        set("ssl_ca_file", &settings.ssl.ca.to_string_lossy());
        // a list of another authority says nothing of the nodes' certificates, and PostgreSQL would refuse them all
        set("ssl_crl_file", "");
        set("ssl_crl_dir", "");
    }
    set("wal_level", if settings.logical { "logical" } else { "replica" });
    set("hot_standby", "on");
    set("wal_log_hints", "on");
    set("fsync", "on");
    set("full_page_writes", "on");
    set("synchronous_commit", "on");
    // clients may ask for it on any node; who writes alone says otherwise
    set("hasup.minority", "off");
    for (name, least) in LEAST {
        set(name, &least.to_string());
    }
    // hasup reads what PostgreSQL says there, in its own words
    set("log_destination", "stderr");
    set("logging_collector", "off");
    set("lc_messages", "C");
    set("wal_keep_size", &format!("{}MB", settings.wal_keep_mib));
    set("archive_mode", "on");
    if settings.extra.contains_key("archive_library") && !settings.extra.contains_key("archive_command") {
        // from PostgreSQL 16 on, nothing is archived where both are set
        set("archive_command", "");
    }
    // A crash is an end of the role (L7): the guard and the daemon say what comes next, never the postmaster.
    set("restart_after_crash", "off");
    // At its default of 5 s a standby stays away for that long where its first try came too early. Much shorter, and the tries of two
    // standbys at a primary that is gone, a process and a TLS handshake each, take a share of a small machine from the promotion. A
    // reload and a promotion end the wait at once.
    set("wal_retrieve_retry_interval", "100ms");
    set("wal_receiver_status_interval", "1s");
    // Dead connections end long before TCP gives up; pulses, not these, decide about roles.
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
        let _infallible = writeln!(text, "include {}", quoted(&layout.adopted_file().to_string_lossy()));
    }
    let _infallible = writeln!(text, "include {}", quoted(&layout.dynamic_file().to_string_lossy()));
    text
}

/// How a server's certificate is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SslMode {
    /// Signed by the cluster's CA. libpq before 15 cannot check addresses in certificates, hence the default; only members
    /// have such certificates.
    #[default]
    VerifyCa,
    /// Also made out to the host connected to.
    VerifyFull,
}

/// A PostgreSQL to copy or stream from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// Its host.
    pub host: String,
    /// What that name stands for, as far as it is known: no resolver is asked then.
    pub addresses: Vec<IpAddr>,
    /// Its port.
    pub port: u16,
    /// How its certificate is checked.
    pub ssl_mode: SslMode,
}

/// What a standby follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Follow {
    /// The generation whose active node it is: the connection uses that generation's copy of the client key.
    pub generation: Generation,
    /// The active node's PostgreSQL, or that of the standby to fetch from.
    pub source: Source,
    /// As what it streams.
    pub reader: Reader,
}

/// As what a WAL receiver streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    /// As a standby, under the name that commit sets know it by.
    Standby(DataMember),
    /// To fetch log under the bar (L12), under a name that commits never wait for, and so under a role that need not be shut out while
    /// names change. Its key file is another: one that an old connection string of the generation names must not come back.
    Fetch,
}

impl Reader {
    pub(super) fn role(self) -> &'static str {
        match self {
            Self::Standby(_) => REPLICATION_ROLE,
            Self::Fetch => FETCH_ROLE,
        }
    }

    pub(super) fn application(self) -> String {
        match self {
            Self::Standby(member) => member.to_string(),
            Self::Fetch => "hasup_fetch".to_owned(),
        }
    }

    pub(super) fn key_file(self) -> &'static str {
        match self {
            Self::Standby(_) => STANDBY_KEY,
            Self::Fetch => FETCH_KEY,
        }
    }
}

/// A file that can be nowhere: named for one that is not to be used.
pub const NO_FILE: &str = "/dev/null/none";

/// Key files of a generation's folder.
const STANDBY_KEY: &str = "client.key";
const FETCH_KEY: &str = "fetch.key";

/// Returns the generation whose key a connection string names.
pub(super) fn generation_of(conninfo: &str) -> Option<Generation> {
    let of = |key: &str| {
        let (before, _) = conninfo.split_once(&format!("/{key}"))?;
        before.rsplit_once("/g")?.1.parse().ok().map(Generation)
    };
    of(STANDBY_KEY).or_else(|| of(FETCH_KEY))
}

impl Source {
    /// Renders a connection string with a certificate, or a password by which the server proves itself, too; the secret stays in its file.
    pub fn conninfo(&self, role: &str, database: Option<&str>, application: &str, ssl: &SslPaths) -> String {
        // one of each for each address
        let places = self.addresses.len().max(1);
        let mut pairs = vec![
            ("host", vec![self.host.as_str(); places].join(",")),
            ("port", vec![self.port.to_string(); places].join(",")),
            ("user", role.to_owned()),
            ("application_name", application.to_owned()),
        ];
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let checked = match self.ssl_mode {
            SslMode::VerifyCa => "verify-ca",
            SslMode::VerifyFull => "verify-full",
        };
        pairs.extend(match &ssl.passfile {
            None => vec![
                ("sslmode", checked.to_owned()),
                ("sslcert", text(&ssl.certificate)),
                ("sslkey", text(&ssl.key)),
                ("sslrootcert", text(&ssl.ca)),
            ],
            // libpq would use files of its user's home instead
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
        let quoted = pairs.into_iter().map(|(name, value)| format!("{name}={}", conninfo_quoted(&value)));
        quoted.collect::<Vec<_>>().join(" ")
    }
}

/// `synchronous_standby_names` in the three forms that hasup uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyncNames {
    /// Commits wait for nobody.
    Empty,
    /// Commits wait for somebody who never comes: between promotion and `opened` where k = 0 (L15).
    Nobody,
    /// Commits wait for k of these.
    Any(CommitSet),
}

impl SyncNames {
    /// Returns the names of a commit set: none where it waits for nobody.
    pub fn of(set: &CommitSet) -> Self {
        if set.k == 0 || set.members.is_empty() { Self::Empty } else { Self::Any(set.clone()) }
    }

    /// Renders the value as PostgreSQL shows it.
    pub fn render(&self) -> String {
        match self {
            Self::Empty => String::new(),
            Self::Nobody => format!("ANY 1 (\"{NOBODY}\")"),
            Self::Any(set) => {
                let names: Vec<String> = set.members.iter().map(|member| format!("\"{member}\"")).collect();
                format!("ANY {} ({})", set.k, names.join(","))
            }
        }
    }

    /// Returns how many standbys a commit waits for.
    pub fn k(&self) -> u32 {
        match self {
            Self::Empty => 0,
            Self::Nobody => 1,
            Self::Any(set) => set.k,
        }
    }
}

/// What changes while PostgreSQL runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dynamic {
    /// The rendered connection string to follow; empty is barred or primary.
    pub primary_conninfo: String,
    /// The slot to stream through; empty for none.
    pub primary_slot_name: String,
    /// The rendered names.
    pub sync_names: String,
    /// Whether new files of the log are written full before they are used (`wal_init_zero`). The first acknowledgement on a new timeline
    /// would wait for that.
    pub fills_log_files: bool,
    /// Whether the log carries what logical replication needs, where the cluster says so.
    pub is_logical: Option<bool>,
    /// Whether a standby keeps the active node's logical slots up to date.
    pub syncs_slots: bool,
    /// The slots of standbys that have a change before it is sent to consumers of logical replication.
    pub before_consumers: String,
    /// Whether clients may write nothing for a moment.
    pub refuses_writes: bool,
}

impl Default for Dynamic {
    /// Follows nobody, and as a primary would acknowledge to nobody: what an unsure node must do.
    fn default() -> Self {
        Self {
            primary_conninfo: String::new(),
            primary_slot_name: String::new(),
            sync_names: SyncNames::Nobody.render(),
            fills_log_files: true,
            is_logical: None,
            syncs_slots: false,
            before_consumers: String::new(),
            refuses_writes: false,
        }
    }
}

/// The line of a standby whose log files are not written full.
const NO_FILLING: &str = "wal_init_zero = off\n";

/// The line of a standby that keeps the active node's logical slots up to date. PostgreSQL would complain of it where nobody is followed.
const SYNCS_SLOTS: &str = "sync_replication_slots = on\n";

/// The line of who takes no writes of clients. hasup's own sessions begin with another value.
const REFUSES_WRITES: &str = "default_transaction_read_only = on\n";

/// The line of who follows somebody, over that of the static file. When it is promoted, the former active node is rewound from it, and
/// pg_rewind copies all log files that it finds there: a gigabyte of them took longer than all else. Slots hold what others lack, and from
/// the bar on everything is kept, so that the promotion's checkpoint drops nothing that a rewound node replays. PostgreSQL still has
/// empty files ready, as many as are written between two checkpoints: without them, commits would wait for each new one.
const KEEPS_LITTLE: &str = "wal_keep_size = 64MB\n";

/// Renders the dynamic file.
pub fn render_dynamic(dynamic: &Dynamic) -> String {
    let mut text = format!(
        "# Written by hasup while PostgreSQL runs.\nprimary_conninfo = {}\nprimary_slot_name = {}\n\
         synchronous_standby_names = {}\n{}{}",
        quoted(&dynamic.primary_conninfo),
        quoted(&dynamic.primary_slot_name),
        quoted(&dynamic.sync_names),
        if dynamic.primary_conninfo.is_empty() { "" } else { KEEPS_LITTLE },
        // who has set it for good keeps that
        if dynamic.fills_log_files { "" } else { NO_FILLING }
    );
    if let Some(is_logical) = dynamic.is_logical {
        text.push_str(if is_logical { "wal_level = 'logical'\n" } else { "wal_level = 'replica'\n" });
    }
    if dynamic.syncs_slots && !dynamic.primary_conninfo.is_empty() {
        text.push_str(SYNCS_SLOTS);
    }
    if !dynamic.before_consumers.is_empty() {
        let _infallible = writeln!(text, "synchronized_standby_slots = {}", quoted(&dynamic.before_consumers));
    }
    if dynamic.refuses_writes {
        text.push_str(REFUSES_WRITES);
    }
    text
}

/// Reads what [`render_dynamic`] wrote; anything else in the file is what an unsure node must do.
pub fn parse_dynamic(text: &str) -> Dynamic {
    let get = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = "))?;
        let inner = value.trim_end().strip_prefix('\'')?.strip_suffix('\'')?;
        Some(inner.replace("''", "'").replace("\\\\", "\\"))
    };
    match (get("primary_conninfo"), get("synchronous_standby_names")) {
        (Some(primary_conninfo), Some(sync_names)) => Dynamic {
            primary_conninfo,
            // hasup 0.1.0 wrote none
            primary_slot_name: get("primary_slot_name").unwrap_or_default(),
            sync_names,
            fills_log_files: !text.contains(NO_FILLING),
            is_logical: get("wal_level").map(|level| level == "logical"),
            syncs_slots: text.contains(SYNCS_SLOTS),
            before_consumers: get("synchronized_standby_slots").unwrap_or_default(),
            refuses_writes: text.contains(REFUSES_WRITES),
        },
        _ => Dynamic::default(),
    }
}

/// Returns the names of hasup's own settings that `postgresql.auto.conf` sets, and the file without those lines.
pub fn without_owned(auto_conf: &str) -> (Vec<String>, String) {
    without(auto_conf, is_owned)
}

/// Returns the names of the settings in `auto_conf` that `is_out` names, and the file without those lines.
pub(super) fn without(auto_conf: &str, is_out: impl Fn(&str) -> bool) -> (Vec<String>, String) {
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
pub fn start_args(layout: &Layout) -> Vec<String> {
    vec![
        "-D".to_owned(),
        layout.pgdata.to_string_lossy().into_owned(),
        "-c".to_owned(),
        format!("config_file={}", layout.config_file().to_string_lossy()),
    ]
}

/// Renders a span as PostgreSQL reads it.
pub(super) fn millis(span: Duration) -> String {
    format!("{}ms", span.as_millis().max(1))
}

/// Tells whether a line of a configuration file can begin with `name`.
pub(super) fn is_setting_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.'))
}

/// Quotes a value for a configuration file, where backslashes are escapes.
pub(super) fn quoted(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "''").replace('\n', "\\n"))
}

/// Quotes a value for the options that a connection begins with.
pub(super) fn quoted_option(value: &str) -> String {
    value.replace('\\', "\\\\").replace(' ', "\\ ")
}

fn conninfo_quoted(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::types::{DataIncarnation, NodeId};

    fn member(node: u64) -> DataMember {
        DataMember { node: NodeId(node), incarnation: DataIncarnation(1) }
    }

    #[test]
    fn whoever_is_found_by_name_is_reached_without_a_resolver_where_the_name_is_known() {
        let source = |addresses: &[&str]| Source {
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

    /// What hasup sets behind the cluster's settings would silently outdo them.
    #[test]
    fn whoever_shares_a_setting_gets_its_effect_or_a_refusal() {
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
        let layout = Layout::new(Path::new("/d"));
        let text = render_config(&layout, &settings, None);
        let (_, behind) = text.split_once(&layout.shared_settings_include()).unwrap();
        let names = behind.lines().filter_map(|line| line.split_once(" = ")).map(|(name, _)| name);
        // who has certificates of other authorities, and who may open the socket, is for adopted clusters alone
        let of_adopted = ["unix_socket_permissions", "ssl_crl_file", "ssl_crl_dir"];
        for name in names.filter(|name| !of_adopted.contains(name)) {
            assert!(is_owned(name) || crate::config::why_idle(name).is_some(), "{name}");
        }
    }

    #[test]
    fn sync_names_are_rendered_from_the_commit_set() {
        let set = CommitSet { members: BTreeSet::from([member(2), member(3)]), k: 1 };
        assert_eq!(SyncNames::of(&set).render(), r#"ANY 1 ("n2_i1","n3_i1")"#);
        assert_eq!(SyncNames::of(&CommitSet::none()).render(), "");
        assert_eq!(SyncNames::Nobody.render(), r#"ANY 1 ("hasup_nobody")"#);
    }

    #[test]
    fn quotes_and_backslashes_survive_both_files() {
        let dynamic = Dynamic {
            primary_conninfo: r"host='it\'s'".to_owned(),
            primary_slot_name: "hasup_s2".to_owned(),
            sync_names: String::new(),
            fills_log_files: false,
            is_logical: Some(true),
            syncs_slots: true,
            before_consumers: "hasup_s1,hasup_s3".to_owned(),
            refuses_writes: true,
        };
        assert!(
            render_dynamic(&dynamic).contains(r"primary_conninfo = 'host=''it\\''s'''"),
            "{}",
            render_dynamic(&dynamic)
        );
        assert_eq!(parse_dynamic(&render_dynamic(&dynamic)), dynamic);
        let older = render_dynamic(&dynamic).replace("primary_slot_name = 'hasup_s2'\n", "");
        assert_eq!(parse_dynamic(&older), Dynamic { primary_slot_name: String::new(), ..dynamic });
        assert_eq!(parse_dynamic("garbage"), Dynamic::default());
    }

    #[test]
    fn who_follows_keeps_little_log_and_who_does_not_keeps_all() {
        let following = Dynamic { primary_conninfo: "host='n1'".to_owned(), ..Dynamic::default() };
        assert!(render_dynamic(&following).contains(KEEPS_LITTLE));
        assert!(!render_dynamic(&Dynamic::default()).contains("wal_keep_size"));
    }

    #[test]
    fn auto_conf_cannot_override_what_a_promise_rests_on() {
        let text = "# comment\nwork_mem = '8MB'\nsynchronous_standby_names = ''\n  Primary_Conninfo 'x'\nsynchronous_standby_names_x = 1\n";
        let (found, kept) = without_owned(text);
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
        let text = render_config(&Layout::new("/d"), &settings, None);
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
    fn a_library_for_archiving_has_no_command_beside_it() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout { pgdata: folder.path().to_owned(), ..Layout::new("/d") };
        let says = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
        assert_eq!(archives_by_library(&layout), None);
        says("postgresql.conf", "archive_library = 'basic_archive'\narchive_command = ''\n");
        assert_eq!(archives_by_library(&layout).as_deref(), Some("basic_archive"));
        says("postgresql.auto.conf", "archive_command = 'cp %p /a/%f'\n");
        assert_eq!(archives_by_library(&layout), None, "it says itself how");
    }
}
