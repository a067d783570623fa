//! The table of all node settings, shared by the parser, the help, the manual and `hasup config check`.

/// The type of a node setting's value, which determines its syntax.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingType {
    /// A string.
    Text,
    /// A port number from 1 to 65535.
    Port,
    /// `true` or `false`.
    Bool,
    /// A string or an array of strings. Environment variables and flags separate the items with commas.
    List,
    /// A table of strings, numbers and booleans. Environment variables and flags use comma-separated `name=value`
    /// pairs.
    Map,
}

impl SettingType {
    /// Describes the valid values of this setting type, to complete an error hint that starts with "use …".
    pub fn syntax_hint(self) -> &'static str {
        match self {
            Self::Text => "a text in quotes",
            Self::Port => "a whole number from 1 to 65535",
            Self::Bool => "true or false",
            Self::List => "a text in quotes or an array of them",
            Self::Map => "a table like { work_mem = \"16MB\" }",
        }
    }
}

/// The definition of one setting in the node's configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SettingDefinition {
    /// The setting's dotted key. Its environment variable is `HASUP_` plus the key in upper case, with underscores for
    /// dots.
    pub key: &'static str,
    /// The type of the setting's value.
    pub kind: SettingType,
    /// The default value as shown to users. A derived default is described in parentheses.
    pub default: &'static str,
    /// The setting's one-line help text.
    pub help: &'static str,
}

impl SettingDefinition {
    /// Returns the name of the environment variable for this setting.
    pub fn env_var_name(&self) -> String {
        format!("HASUP_{}", self.key.to_ascii_uppercase().replace('.', "_"))
    }
}

const fn define_setting(
    key: &'static str,
    kind: SettingType,
    default: &'static str,
    help: &'static str,
) -> SettingDefinition {
    SettingDefinition { key, kind, default, help }
}

/// All node settings, in the order in which `hasup config check` prints them.
pub const SETTINGS: &[SettingDefinition] = &[
    define_setting(
        "node_name",
        SettingType::Text,
        "(first label of the host name)",
        "name of this node, unique in the cluster",
    ),
    define_setting(
        "host_ip",
        SettingType::Text,
        "(address of the default route)",
        "address that peers and clients use: IPv4, IPv6 or a host name",
    ),
    define_setting("data_dir", SettingType::Text, "/var/lib/hasup", "data directory of the node"),
    define_setting("run_dir", SettingType::Text, "/run/hasup", "directory of the admin socket"),
    define_setting(
        "services_dir",
        SettingType::Text,
        "(run_dir with -root)",
        "directory in which `hasup root` has its sockets",
    ),
    define_setting(
        "user",
        SettingType::Text,
        "postgres",
        "the user that hasup and PostgreSQL run as; hasup with no_postgres",
    ),
    define_setting(
        "mode",
        SettingType::Text,
        "auto",
        "how this node takes part: auto, master, standby, hot_standby, hot_backup, witness or replica",
    ),
    define_setting("zone", SettingType::Text, "", "the rack, room or availability zone that this machine is in"),
    define_setting(
        "delay",
        SettingType::Text,
        "",
        "make this node a replica that replays commits after this time, like 4h",
    ),
    define_setting("witness", SettingType::Bool, "false", "make this node a witness: it votes, but runs no PostgreSQL"),
    define_setting("no_postgres", SettingType::Bool, "false", "the cluster runs no PostgreSQL; fixed when it starts"),
    define_setting("peer.listen", SettingType::List, "(host_ip)", "hosts to listen on for other nodes"),
    define_setting("peer.port", SettingType::Port, "7400", "port for traffic between nodes, TCP and UDP"),
    define_setting(
        "peer.advertise",
        SettingType::List,
        "(host_ip)",
        "host or host:port at which other nodes reach this one, in the order to try",
    ),
    define_setting("api.listen", SettingType::List, "(host_ip)", "hosts to listen on for the API"),
    define_setting("api.port", SettingType::Port, "7401", "port of the API"),
    define_setting("api.advertise", SettingType::List, "(host_ip)", "host or host:port at which clients reach the API"),
    define_setting(
        "ui.address",
        SettingType::Text,
        "(api.advertise)",
        "host or host:port at which browsers reach the UI",
    ),
    define_setting(
        "ui.cert_file",
        SettingType::Text,
        "(the node's own)",
        "server certificate for the name in ui.address",
    ),
    define_setting("ui.key_file", SettingType::Text, "(the node's own)", "private key for ui.cert_file"),
    define_setting(
        "balancer_listen",
        SettingType::List,
        "(none)",
        "host or host:port (7402) to serve the role endpoints without TLS, for load balancers that cannot use TLS",
    ),
    define_setting(
        "consul.listen",
        SettingType::List,
        "(127.0.0.1)",
        "address to listen on for Consul clients, or a socket such as unix:///run/hasup/consul.sock; off disables \
         the listener",
    ),
    define_setting("consul.port", SettingType::Port, "8500", "port for Consul's clients"),
    define_setting(
        "consul.scripts",
        SettingType::Bool,
        "false",
        "allow Consul health checks to run scripts, as hasup's user",
    ),
    define_setting("consul.socket_mode", SettingType::Text, "0660", "file mode of the sockets for Consul clients"),
    define_setting(
        "consul.socket_group",
        SettingType::Text,
        "(that of user)",
        "group that owns the sockets for Consul clients",
    ),
    define_setting(
        "consul.https_listen",
        SettingType::List,
        "(consul.listen)",
        "address to listen on for Consul clients that use HTTPS; off disables HTTPS",
    ),
    define_setting("consul.https_port", SettingType::Port, "8501", "HTTPS port for Consul clients"),
    define_setting(
        "consul.cert_file",
        SettingType::Text,
        "(the node's own)",
        "server certificate for Consul's HTTPS port",
    ),
    define_setting("consul.key_file", SettingType::Text, "(the node's own)", "private key for consul.cert_file"),
    define_setting(
        "consul.ca_file",
        SettingType::Text,
        "(the cluster's own)",
        "CA certificates for verifying Consul clients",
    ),
    define_setting(
        "consul.verify_incoming",
        SettingType::Bool,
        "false",
        "require a client certificate on Consul's HTTPS port",
    ),
    define_setting(
        "consul.dns_listen",
        SettingType::List,
        "(consul.listen)",
        "local address to listen on for DNS queries; off disables DNS",
    ),
    define_setting("consul.dns_port", SettingType::Port, "8600", "port for DNS queries, UDP and TCP"),
    define_setting(
        "consul.dns_ttl",
        SettingType::Text,
        "0s",
        "TTL of DNS responses that do not depend on a node's role, in whole seconds",
    ),
    define_setting(
        "consul.dns_only_passing",
        SettingType::Bool,
        "false",
        "omit instances in the warning state from DNS responses, in addition to critical ones",
    ),
    define_setting(
        "consul.dns_recursors",
        SettingType::List,
        "(none)",
        "upstream DNS servers for other domains, as address or address:port",
    ),
    define_setting(
        "local.listen",
        SettingType::List,
        "(127.0.0.1 and ::1)",
        "local addresses on which connections are relayed to the cluster's PostgreSQL; off disables the relay",
    ),
    define_setting("local.port", SettingType::Port, "6432", "local port that is relayed to the active node"),
    define_setting("local.read_port", SettingType::Port, "6433", "local port that is relayed to a standby"),
    define_setting("postgres.bin_dir", SettingType::Text, "(found by version)", "directory of PostgreSQL's programs"),
    define_setting("postgres.data_dir", SettingType::Text, "(pgdata in data_dir)", "PostgreSQL's data directory"),
    define_setting("postgres.listen", SettingType::List, "(host_ip)", "hosts that PostgreSQL listens on"),
    define_setting("postgres.port", SettingType::Port, "5432", "port that PostgreSQL listens on"),
    define_setting(
        "postgres.advertise",
        SettingType::Text,
        "(host_ip)",
        "host or host:port at which clients reach PostgreSQL",
    ),
    define_setting(
        "postgres.copy_rate",
        SettingType::Text,
        "(no limit)",
        "maximum transfer rate per second of a base backup to this node, such as 50MB",
    ),
    define_setting("postgres.settings", SettingType::Map, "{}", "additional PostgreSQL settings for this node"),
    define_setting(
        "tls.names",
        SettingType::List,
        "(none)",
        "additional names and addresses for the node's certificate, such as a virtual IP address",
    ),
    define_setting(
        "log.level",
        SettingType::Text,
        "info",
        "error, warn, info, debug, trace, or a filter like info,hasup::node=debug",
    ),
    define_setting("log.format", SettingType::Text, "text", "text or json"),
    define_setting(
        "balancer.user",
        SettingType::Text,
        "(none)",
        "user name that a load balancer must send to /api/v3.1/status",
    ),
    define_setting(
        "balancer.password_file",
        SettingType::Text,
        "(none)",
        "file whose first line is that user's password",
    ),
];

/// Looks up the definition of the node setting named `key`.
pub fn setting(key: &str) -> Option<&'static SettingDefinition> {
    SETTINGS.iter().find(|setting| setting.key == key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_every_setting_with_its_default() {
        let manual = include_str!("../../../manual/settings.md").replace('`', "");
        let (_, table) = manual.split_once("\n## Node settings\n").unwrap();
        let rows = table.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
        let rows = rows.skip(2).map(|row| row.split('|').map(str::trim).skip(1).take(2).collect::<Vec<_>>());
        let settings = SETTINGS.iter().map(|setting| vec![setting.key, setting.default.trim_matches(['(', ')'])]);
        assert_eq!(rows.collect::<Vec<_>>(), settings.collect::<Vec<_>>());
    }

    #[test]
    fn setting_keys_and_env_variables_are_unique() {
        for (i, one) in SETTINGS.iter().enumerate() {
            for other in &SETTINGS[i + 1..] {
                assert_ne!(one.key, other.key);
                assert_ne!(one.env_var_name(), other.env_var_name());
            }
        }
    }
}
