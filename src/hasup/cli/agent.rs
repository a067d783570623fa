//! Command line of `hasup agent`. It accepts the flags and configuration files of Consul's agent, so it is a drop-in
//! replacement.

mod acl;
mod dns;
mod ports;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use hasup_base::config::{Host, LogConfig, LogFormat};
use hasup_consul::config_file::{self, ConfigFileFormat};
use hasup_consul::{AgentDefinitions, ScriptCheckPolicy};
use serde_json::{Map, Value};

use super::CliError;
use crate::daemon::agent::{AgentOptions, AgentRole, UNIX_SOCKET_PREFIX};

/// Output of `hasup agent -help`.
const HELP: &str =
    "Serve Consul's API on this machine alone, without a cluster and without PostgreSQL, for development and tests

Usage: hasup agent -dev [OPTIONS]
       hasup agent -server -data-dir DIR [OPTIONS]

Options, as those of Consul's agent:
  -dev                    Keep everything in memory
  -server -data-dir DIR   Keep the data there instead
  -node NAME              Name of the node; default: first label of the host name
  -node-id UUID           UUID of the node; default: one that follows from the name
  -node-meta KEY:VALUE    Metadata of the node; may be repeated
  -datacenter NAME        Name of the datacenter; default: dc1
  -bind ADDR              Address that the node advertises; default: 127.0.0.1
  -client ADDR            Addresses to listen on for clients, separated by spaces; default: 127.0.0.1
  -http-port PORT         Port for clients; default: 8500
  -https-port PORT        Port for clients that speak HTTPS; default: none
  -dns-port PORT          Port for DNS queries; default: 8600; -1 disables DNS
  -domain NAME            Domain that is answered by DNS; default: consul
  -alt-domain NAME        Another one
  -recursor ADDR          Name server to ask for names of other domains; may be repeated
  -enable-script-checks   Let checks run programs, those of any client too
  -enable-local-script-checks
                          Let checks run programs that the agent's own files define
  -config-file FILE       Read options, services and checks from a file of Consul's agent, in HCL or JSON;
                          may be repeated
  -config-dir DIR         Read all files there whose names end with .hcl or .json; may be repeated
  -config-format FORMAT   Read all files as hcl or as json, whatever their names
  -hcl TEXT               Read options from this text, after all files; may be repeated
  -log-level LEVEL        trace, debug, info, warn or error; default: info
  -log-json               Log in JSON
  -pid-file FILE          Write the process id there while the agent runs

A cluster serves the same API on port 8500 of each node: see `hasup manual consul`
";

/// The parsed configuration of `hasup agent`.
#[derive(Debug, Clone)]
pub struct AgentCommandConfig {
    pub options: AgentOptions,
    pub log: LogConfig,
    /// Consul options that were given but have no effect in hasup.
    pub ignored: Vec<String>,
    /// The command-line arguments of `hasup agent`, kept to find its configuration files again on a reload.
    pub args: Vec<OsString>,
}

/// Flags of the agent as (flag, key in a configuration file, whether the flag is boolean).
const FLAGS: [(&str, &str, bool); 30] = [
    ("bind", "bind_addr", false),
    ("advertise", "advertise_addr", false),
    ("alt-domain", "alt_domain", false),
    ("bootstrap", "bootstrap", true),
    ("bootstrap-expect", "bootstrap_expect", false),
    ("client", "client_addr", false),
    ("data-dir", "data_dir", false),
    ("datacenter", "datacenter", false),
    ("dev", "dev", true),
    ("disable-host-node-id", "disable_host_node_id", true),
    ("dns-port", "ports.dns", false),
    ("domain", "domain", false),
    ("enable-script-checks", "enable_script_checks", true),
    ("enable-local-script-checks", "enable_local_script_checks", true),
    ("encrypt", "encrypt", false),
    ("grpc-port", "ports.grpc", false),
    ("http-port", "ports.http", false),
    ("https-port", "ports.https", false),
    ("server-port", "ports.server", false),
    ("log-level", "log_level", false),
    ("node", "node_name", false),
    ("node-id", "node_id", false),
    ("log-json", "log_json", true),
    ("pid-file", "pid_file", false),
    ("raft-protocol", "raft_protocol", false),
    ("rejoin", "rejoin_after_leave", true),
    ("serf-lan-port", "ports.serf_lan", false),
    ("serf-wan-port", "ports.serf_wan", false),
    ("server", "server", true),
    ("ui", "ui", true),
];

/// Consul options that join a cluster, which the standalone agent refuses.
const CLUSTER_OPTIONS: [&str; 5] = ["retry_join", "start_join", "join", "retry_join_wan", "start_join_wan"];

/// Parses the arguments of `hasup agent`. Prints the help and returns `None` if help was requested.
///
/// # Errors
/// A flag or file is invalid, or requests an unsupported feature.
pub(super) fn parse_args(words: &[OsString], host_name: &str) -> Result<Option<AgentCommandConfig>, CliError> {
    let Some(MergedSettings { settings, skipped }) = merge_settings(words)? else {
        print!("{HELP}");
        return Ok(None);
    };
    let mut agent = build_agent_config(settings, host_name)?;
    agent.ignored.extend(skipped.iter().map(|path| format!("{} (not a .hcl or .json file)", path.display())));
    Ok(Some(AgentCommandConfig { args: words.to_vec(), ..agent }))
}

/// Reads the service and check definitions from the configuration files that the arguments `words` name.
///
/// # Errors
/// A message that explains why a file cannot be read.
pub(super) fn read_service_and_check_definitions(words: &[OsString]) -> Result<AgentDefinitions, String> {
    let said = merge_settings(words).map_err(|error| error.to_string())?;
    let mut taken = RemainingSettings(said.map(|input| input.settings).unwrap_or_default());
    Ok(AgentDefinitions { services: taken.take_list("services"), checks: taken.take_list("checks") })
}

fn usage_error(text: impl Into<String>) -> CliError {
    CliError::Usage(text.into())
}

/// A configuration file or directory, or `-hcl` text, given on the command line of `hasup agent`.
enum SettingsSource {
    Path(PathBuf),
    Text(String),
}

/// The settings of `hasup agent`, merged from its flags and configuration files.
struct MergedSettings {
    /// All options, keyed by their name in a configuration file.
    settings: BTreeMap<String, Value>,
    /// The paths in configuration directories that were skipped because they are not `.hcl` or `.json` files.
    skipped: Vec<PathBuf>,
}

/// Merges the configuration files in order, then the flags. Returns `None` if help was requested.
fn merge_settings(words: &[OsString]) -> Result<Option<MergedSettings>, CliError> {
    let (mut sources, mut format) = (Vec::new(), None);
    let mut flags = BTreeMap::new();
    let mut words = words.iter().map(|word| word.to_string_lossy().into_owned());
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix('-').map(|flag| flag.strip_prefix('-').unwrap_or(flag)) else {
            return Err(usage_error(format!("`{word}` is not an option of `hasup agent`: options begin with a dash")));
        };
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (flag.to_owned(), None),
        };
        let mut value_of = || {
            let value = value.clone().or_else(|| words.next());
            value.ok_or_else(|| usage_error(format!("-{name} needs a value")))
        };
        match name.as_str() {
            "h" | "help" => return Ok(None),
            "config-file" | "config-dir" => sources.push(SettingsSource::Path(value_of()?.into())),
            "hcl" => sources.push(SettingsSource::Text(value_of()?)),
            "config-format" => {
                format = Some(
                    ConfigFileFormat::from_name(&value_of()?)
                        .ok_or_else(|| usage_error("-config-format must be hcl or json"))?,
                );
            }
            "node-meta" => {
                let pair = value_of()?;
                let (key, value) = pair.split_once(':').unwrap_or((&pair, ""));
                let all = flags.entry("node_meta".to_owned()).or_insert_with(|| Value::Object(Map::new()));
                if let Value::Object(all) = all {
                    all.insert(key.to_owned(), value.into());
                }
            }
            "recursor" => {
                let address = value_of()?.into();
                let all = flags.entry("recursors".to_owned()).or_insert_with(|| Value::Array(vec![]));
                if let Value::Array(all) = all {
                    all.push(address);
                }
            }
            name if CLUSTER_OPTIONS.contains(&name.replace('-', "_").as_str()) => return Err(no_cluster_error(name)),
            _ => {
                let known = FLAGS.iter().find(|(flag, ..)| *flag == name);
                let Some((_, key, is_switch)) = known else {
                    return Err(usage_error(format!(
                        "-{name} is not an option of `hasup agent`: see `hasup agent -help`"
                    )));
                };
                let value = if *is_switch {
                    Value::Bool(match value.as_deref() {
                        None | Some("true" | "1" | "t" | "T" | "TRUE" | "True") => true,
                        Some("false" | "0" | "f" | "F" | "FALSE" | "False") => false,
                        Some(other) => {
                            return Err(usage_error(format!("-{name}={other} is not valid: use true or false")));
                        }
                    })
                } else {
                    Value::String(value_of()?)
                };
                flags.insert((*key).to_owned(), value);
            }
        }
    }
    sources.sort_by_key(|source| matches!(source, SettingsSource::Text(_)));
    let mut settings = BTreeMap::new();
    let skipped = read_sources(&sources, format, &mut settings)?;
    settings.extend(flags);
    Ok(Some(MergedSettings { settings, skipped }))
}

/// Returns the first enabled option that restricts HTTP access in a way that hasup does not support.
fn unsupported_restriction(said: &BTreeMap<String, Value>) -> Option<&str> {
    let is_on = |value: &Value| match value {
        Value::Bool(truth) => *truth,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        _ => false,
    };
    let closes = |(name, value): &(&String, &Value)| match name.rsplit('.').next().unwrap_or_default() {
        "block_endpoints" | "allow_write_http_from" => is_on(value),
        _ => false,
    };
    said.iter().find(closes).map(|(name, _)| name.as_str())
}

fn no_cluster_error(name: &str) -> CliError {
    usage_error(format!(
        "`{name}` requires a cluster, but `hasup agent` is standalone. Nothing was started. Use `hasup start` to \
         create a cluster with PostgreSQL, which serves the same API on each node"
    ))
}

/// Reads the configuration files and `-hcl` texts in their order. Returns the directory entries that were skipped.
fn read_sources(
    sources: &[SettingsSource],
    format: Option<ConfigFileFormat>,
    said: &mut BTreeMap<String, Value>,
) -> Result<Vec<PathBuf>, CliError> {
    let refused = |error: config_file::Error| usage_error(format!("{error}. Nothing was started"));
    let mut enter = |origin: &str, settings: Map<String, Value>| {
        if let Some(key) = config_file::find_unknown_access_control_keys(&settings).first() {
            return Err(usage_error(format!(
                "invalid config key {key} in {origin}: without it, the agent might let in more clients than intended. \
                 Nothing was started. Correct the key, or remove it"
            )));
        }
        flatten("", settings, said);
        Ok(())
    };
    let mut skipped = Vec::new();
    for source in sources {
        match source {
            SettingsSource::Text(text) => {
                enter("-hcl", config_file::parse(text, ConfigFileFormat::Hcl, "-hcl").map_err(refused)?)?
            }
            SettingsSource::Path(path) => {
                let listing = config_file::list(path, format).map_err(refused)?;
                for file in listing.files {
                    enter(&file.display().to_string(), config_file::read(&file, format).map_err(refused)?)?;
                }
                skipped.extend(listing.skipped);
            }
        }
    }
    Ok(skipped)
}

/// Merges `fields` into `said`, with dotted keys such as `ports.http` for nested objects. As in Consul, lists and
/// `node_meta` extend those of earlier files, and null changes nothing. Services and checks of all files are
/// accumulated.
fn flatten(prefix: &str, fields: Map<String, Value>, said: &mut BTreeMap<String, Value>) {
    for (name, value) in fields.into_iter().filter(|(_, value)| !value.is_null()) {
        let name = format!("{prefix}{}", name.to_ascii_lowercase());
        let (name, value) = match name.as_str() {
            "service" | "services" | "check" | "checks" => {
                let list = if value.is_array() { value } else { Value::Array(vec![value]) };
                (format!("{}s", name.trim_end_matches('s')), list)
            }
            _ => (name, value),
        };
        match (said.get_mut(&name), value) {
            (_, Value::Object(inner)) if name != "node_meta" => flatten(&format!("{name}."), inner, said),
            (Some(Value::Object(known)), Value::Object(more)) => known.extend(more),
            (Some(Value::Array(known)), Value::Array(more)) => known.extend(more),
            (_, value) => drop(said.insert(name, value)),
        }
    }
}

/// The agent's merged settings that have not been consumed yet. Reading a setting removes it.
struct RemainingSettings(BTreeMap<String, Value>);

impl RemainingSettings {
    fn take_string(&mut self, name: &str) -> Result<Option<String>, CliError> {
        match self.0.remove(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(text)) if text.is_empty() => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(usage_error(format!("{name} = {other} is not valid: use a string"))),
        }
    }

    fn take_bool(&mut self, name: &str) -> Result<bool, CliError> {
        match self.0.remove(name) {
            None | Some(Value::Null) => Ok(false),
            Some(Value::Bool(truth)) => Ok(truth),
            Some(other) => Err(usage_error(format!("{name} = {other} is not valid: use true or false"))),
        }
    }

    fn take_string_map(&mut self, name: &str) -> Result<BTreeMap<String, String>, CliError> {
        let Some(found) = self.0.remove(name) else { return Ok(BTreeMap::new()) };
        serde_json::from_value(found).map_err(|_| usage_error(format!("{name} is not valid: use a map of strings")))
    }

    fn take_list(&mut self, name: &str) -> Vec<Value> {
        if let Some(Value::Array(items)) = self.0.remove(name) { items } else { Vec::new() }
    }

    /// Removes the setting `name` and returns it as an integer. For a port, a negative value means disabled.
    fn take_integer(&mut self, name: &str) -> Result<Option<i64>, CliError> {
        let found = match self.0.remove(name) {
            None | Some(Value::Null) => return Ok(None),
            Some(found) => found,
        };
        let number = found.as_i64().or_else(|| found.as_str().and_then(|text| text.trim().parse().ok()));
        number.map(Some).ok_or_else(|| usage_error(format!("{name} = {found} is not valid: use a whole number")))
    }

    fn take_port(&mut self, name: &str, default: u16) -> Result<Option<u16>, CliError> {
        match self.take_integer(name)? {
            None => Ok(Some(default)),
            Some(..0) => Ok(None),
            Some(number) => {
                let port = u16::try_from(number).ok().filter(|port| *port > 0);
                port.map(Some)
                    .ok_or_else(|| usage_error(format!("{name} = {number} is not valid: use a port from 1 to 65535")))
            }
        }
    }
}

/// Converts the address list `text` to `host:port` pairs, leaving Unix sockets unchanged. Returns an empty list if
/// `port` is `None`.
fn listen_addresses(name: &str, text: &str, port: Option<u16>) -> Result<Vec<String>, CliError> {
    let hosts = text.split([' ', ',']).filter(|host| !host.is_empty());
    if hosts.clone().any(|host| !host.starts_with(UNIX_SOCKET_PREFIX) && host.parse::<Host>().is_err()) {
        return Err(usage_error(format!(
            "{name} = {text:?} is not valid: use addresses like 127.0.0.1, with spaces between"
        )));
    }
    let place = |host: &str| {
        let host = host.trim_matches(['[', ']']);
        let port = port?;
        Some(if host.starts_with(UNIX_SOCKET_PREFIX) {
            host.to_owned()
        } else if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        })
    };
    Ok(hosts.filter_map(place).collect())
}

fn build_agent_config(said: BTreeMap<String, Value>, host_name: &str) -> Result<AgentCommandConfig, CliError> {
    let mut taken = RemainingSettings(said);
    if let Some(name) =
        CLUSTER_OPTIONS.iter().find(|name| taken.0.get(**name).is_some_and(|value| *value != Value::Array(vec![])))
    {
        return Err(no_cluster_error(name));
    }
    if taken.take_integer("bootstrap_expect")?.is_some_and(|expected| expected > 1) {
        return Err(no_cluster_error("bootstrap_expect"));
    }
    if let Some(name) = unsupported_restriction(&taken.0) {
        return Err(usage_error(format!(
            "`{name}` restricts client access, which `hasup agent` does not support. Nothing was started. Keep \
             Consul for this, or remove the setting and require tokens with `acl.enabled`"
        )));
    }
    let is_dev = taken.take_bool("dev")?;
    let (is_server, begins) = (taken.take_bool("server")?, taken.take_bool("bootstrap")?);
    let data_dir = taken.take_string("data_dir")?.map(PathBuf::from);
    if !is_dev && data_dir.is_none() {
        return Err(usage_error(
            "no storage was chosen: use -dev to keep data in memory, or -data-dir DIR to keep it on disk. Nothing \
             was started",
        ));
    }
    if !is_dev && !is_server && !begins {
        return Err(usage_error(
            "`hasup agent` cannot run as a client agent. Nothing was started. Add -server, or -dev for a test",
        ));
    }
    let node =
        taken.take_string("node_name")?.unwrap_or_else(|| host_name.split('.').next().unwrap_or_default().to_owned());
    let node: hasup_base::types::NodeName = node
        .to_ascii_lowercase()
        .parse()
        .map_err(|_| usage_error(format!("node_name = {node:?} is not valid: use a-z, 0-9, - and dots, like `db1`")))?;
    let local = || "127.0.0.1".to_owned();
    let bind = taken
        .take_string("advertise_addr")?
        .or(taken.take_string("bind_addr")?)
        .filter(|bind| bind != "0.0.0.0" && bind != "::");
    if let Some(bind) = bind.as_ref().filter(|bind| bind.parse::<IpAddr>().is_err()) {
        return Err(usage_error(format!("bind_addr = {bind:?} is not valid: use an address like 10.0.0.1")));
    }
    let client = taken.take_string("client_addr")?.unwrap_or_else(local);
    let http_port = taken.take_port("ports.http", 8500)?;
    let http = listen_addresses(
        "client_addr",
        &taken.take_string("addresses.http")?.unwrap_or_else(|| client.clone()),
        http_port,
    )?;
    // HTTPS is off by default, and a negative port also disables it.
    let https_port = if taken.0.get("ports.https").is_some_and(|port| !port.is_null()) {
        taken.take_port("ports.https", 8501)?
    } else {
        None
    };
    let https = listen_addresses(
        "addresses.https",
        &taken.take_string("addresses.https")?.unwrap_or_else(|| client.clone()),
        https_port,
    )?;
    let dns_port = taken.take_port("ports.dns", 8600)?;
    let dns = listen_addresses("addresses.dns", &taken.take_string("addresses.dns")?.unwrap_or(client), dns_port)?;
    let session_ttl_min = match taken.take_string("session_ttl_min")? {
        None => Duration::from_secs(10),
        Some(text) => hasup_consul::parse_duration(&text)
            .map_err(|_| usage_error(format!("session_ttl_min = {text:?} is not valid: use a time like \"10s\"")))?,
    };
    let datacenter = taken.take_string("datacenter")?.unwrap_or_else(|| "dc1".to_owned()).to_ascii_lowercase();
    if !datacenter.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')) {
        return Err(usage_error(format!("datacenter = {datacenter:?} is not valid: use only a-z, 0-9, - and _")));
    }
    let scripts = match (taken.take_bool("enable_script_checks")?, taken.take_bool("enable_local_script_checks")?) {
        (true, _) => ScriptCheckPolicy::All,
        (false, true) => ScriptCheckPolicy::LocalOnly,
        (false, false) => ScriptCheckPolicy::Off,
    };
    let id = taken.take_string("node_id")?.map(|id| id.to_ascii_lowercase());
    if let Some(id) = id.as_ref().filter(|id| id.len() != 36 || uuid::Uuid::try_parse(id).is_err()) {
        return Err(usage_error(format!("node_id = {id:?} is not valid: use a UUID, as `uuidgen` prints it")));
    }
    let options = AgentOptions {
        role: AgentRole::Standalone,
        catalog_name: node.to_string(),
        acl: acl::take_acl_settings(&mut taken, &datacenter)?,
        id,
        meta: taken.take_string_map("node_meta")?,
        node,
        datacenter,
        bind: bind.unwrap_or_else(local),
        server_port: taken.take_port("ports.server", 8300)?.unwrap_or(8300),
        http,
        https,
        certificates: ports::take_https_certificate_settings(&mut taken)?,
        socket_owner: ports::take_unix_socket_owner_and_mode(&mut taken)?,
        dns_settings: dns::take_dns_settings(&mut taken, &dns)?,
        dns,
        // As in Consul, -dev overrides -data-dir.
        data_dir: data_dir.clone().filter(|_| !is_dev),
        scripts,
        session_ttl_min,
        pid_file: taken.take_string("pid_file")?.map(PathBuf::from),
    };
    let format = if taken.take_bool("log_json")? { LogFormat::Json } else { LogFormat::Text };
    let level = match taken.take_string("log_level")?.unwrap_or_else(|| "info".to_owned()).to_ascii_lowercase().as_str()
    {
        "err" => "error".to_owned(),
        level @ ("trace" | "debug" | "info" | "warn" | "error") => level.to_owned(),
        level => {
            return Err(usage_error(format!(
                "log_level = {level:?} is not valid: use trace, debug, info, warn or error"
            )));
        }
    };
    let mut ignored: Vec<String> =
        taken.0.into_keys().filter(|name| !matches!(name.as_str(), "services" | "checks")).collect();
    if is_dev && data_dir.is_some() {
        ignored.push("data_dir, as -dev keeps everything in memory".to_owned());
    }
    Ok(AgentCommandConfig { options, log: LogConfig { level, format }, ignored, args: Vec::new() })
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;

    use hasup_consul::AclMode;

    use super::*;

    pub(super) fn agent(words: &[&str]) -> Result<AgentCommandConfig, String> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        parse_args(&words, "Host1.example.org").map(|agent| agent.expect("no help")).map_err(|error| error.to_string())
    }

    #[test]
    fn flags_are_read_as_consul_reads_them() {
        let dev = agent(&["-dev"]).unwrap().options;
        assert_eq!((dev.node.as_str(), dev.http, dev.data_dir), ("host1", vec!["127.0.0.1:8500".to_owned()], None));
        let words =
            ["-dev", "-node=n1", "--client", "127.0.0.2 ::1", "-http-port", "18500", "-log-level=ERR", "-server=true"];
        let agent = agent(&words).unwrap();
        assert_eq!(agent.options.http, ["127.0.0.2:18500", "[::1]:18500"]);
        assert_eq!(agent.options.dns, ["127.0.0.2:8600", "[::1]:8600"]);
        assert_eq!((agent.options.node.as_str(), agent.log.level.as_str()), ("n1", "error"));
    }

    #[test]
    fn client_library_test_config_is_accepted() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("config.json");
        let text = r#"{"node_name":"node-1","bootstrap":true,"server":true,"data_dir":"/tmp/x","disable_update_check":true,
            "bind_addr":"127.0.0.1","addresses":{},"ports":{"dns":1,"http":28500,"https":-1,"serf_lan":3,"server":6},
            "performance":{"raft_multiplier":1},"session_ttl_min":"5s","log_level":"debug"}"#;
        fs::write(&file, format!("\u{feff}{text}")).unwrap();
        let agent = agent(&["-config-file", file.to_str().unwrap()]).unwrap();
        assert_eq!((agent.options.http, agent.options.server_port), (vec!["127.0.0.1:28500".to_owned()], 6));
        assert_eq!(agent.options.data_dir, Some(PathBuf::from("/tmp/x")));
        assert!(agent.ignored.contains(&"performance.raft_multiplier".to_owned()), "{:?}", agent.ignored);
    }

    #[test]
    fn services_and_checks_of_all_files_are_kept() {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("a.json", r#"{"service":{"name":"web","port":80},"check":{"name":"disk","ttl":"9s"}}"#),
            ("b.json", r#"{"services":[{"name":"api"},{"name":"db"}]}"#),
        ] {
            fs::write(folder.path().join(name), text).unwrap();
        }
        let agent = agent(&["-dev", "-config-dir", folder.path().to_str().unwrap()]).unwrap();
        let found = read_service_and_check_definitions(&agent.args).unwrap();
        let names = |all: &[Value]| all.iter().map(|one| one["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>();
        assert_eq!(
            (names(&found.services), names(&found.checks)),
            (vec!["web".to_owned(), "api".to_owned(), "db".to_owned()], vec!["disk".to_owned()],)
        );
        assert!(agent.ignored.is_empty(), "{:?}", agent.ignored);
    }

    /// Parses the configuration of a `-dev` agent whose JSON file contains `text`.
    pub(super) fn with_file(text: &str) -> Result<AgentCommandConfig, String> {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("agent.json");
        fs::write(&file, text).unwrap();
        agent(&["-dev", "-config-file", file.to_str().unwrap()])
    }

    #[test]
    fn unsupported_access_restrictions_are_refused() {
        for text in [
            r#"{"http_config":{"block_endpoints":["/v1/kv"]}}"#,
            r#"{"http_config":{"allow_write_http_from":["127.0.0.0/8"]}}"#,
        ] {
            let refused = with_file(text).unwrap_err();
            assert!(refused.contains("Keep Consul"), "{text}: {refused}");
        }
        for text in [
            // As in Consul, these settings restrict nothing without HTTPS.
            r#"{"verify_incoming":true,"verify_outgoing":true}"#,
            r#"{"http_config":{"block_endpoints":[],"response_headers":{"X":"y"}}}"#,
        ] {
            assert!(with_file(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn dotted_node_names_and_empty_files_are_accepted() {
        assert_eq!(with_file("").unwrap().options.node.as_str(), "host1");
        assert_eq!(with_file(r#"{"node_name":"Web.example.org"}"#).unwrap().options.node.as_str(), "web.example.org");
    }

    #[test]
    fn node_id_and_metadata_are_parsed() {
        const ID: &str = "40e4a748-2192-161a-0510-9bf59fe950b5";
        let options = agent(&["-dev", "-node-id", ID, "-node-meta", "Rack:a:1", "-node-meta=zone:b"]).unwrap().options;
        assert_eq!(options.id.as_deref(), Some(ID));
        assert_eq!(
            options.meta,
            [("Rack", "a:1"), ("zone", "b")].map(|(key, value)| (key.into(), value.into())).into()
        );
        assert_eq!(with_file(r#"{"node_meta":{"Rack":"a"}}"#).unwrap().options.meta["Rack"], "a");
        assert!(agent(&["-dev", "-node-id", "one"]).unwrap_err().contains("UUID"));
    }

    #[test]
    fn script_check_flags_select_the_script_policy() {
        let scripts = |words: &[&str]| agent(&[&["-dev"], words].concat()).unwrap().options.scripts;
        assert_eq!(scripts(&[]), ScriptCheckPolicy::Off);
        assert_eq!(scripts(&["-enable-local-script-checks"]), ScriptCheckPolicy::LocalOnly);
        assert_eq!(scripts(&["-enable-local-script-checks", "-enable-script-checks"]), ScriptCheckPolicy::All);
    }

    #[test]
    fn invalid_and_unsupported_flags_are_explained() {
        for (words, told) in [
            (vec!["-dev", "-retry-join", "10.0.0.1"], "hasup start"),
            (vec!["-server", "-bootstrap-expect=3", "-data-dir=/d"], "hasup start"),
            (vec![], "-dev"),
            (vec!["-data-dir", "/d"], "-server"),
            (vec!["-dev", "-nonsense"], "-help"),
            (vec!["-dev", "-http-port", "http"], "whole number"),
            (vec!["-dev", "-bind", "odd addr"], "10.0.0.1"),
            (vec!["-dev", "-client", "{{ GetPrivateIP }}"], "127.0.0.1"),
            (vec!["-dev", "-datacenter", "DC 1"], "a-z"),
            (vec!["-dev", "-log-level", "loud"], "debug"),
            (vec!["-dev", "-node"], "needs a value"),
            (vec!["dev"], "dash"),
        ] {
            let error = agent(&words).unwrap_err();
            assert!(error.contains(told), "{words:?}: {error}");
        }
    }

    /// Returns the agent that a directory with these files configures, and its definitions.
    fn with_directory(files: &[(&str, &str)]) -> Result<(AgentCommandConfig, AgentDefinitions), String> {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(folder.path().join(name), text).unwrap();
        }
        let agent = agent(&["-dev", "-config-dir", folder.path().to_str().unwrap()])?;
        read_service_and_check_definitions(&agent.args).map(|defined| (agent, defined))
    }

    const DENY: &str = "acl {\n  enabled = true\n  default_policy = \"deny\"\n}\n";

    #[test]
    fn hcl_and_json_files_are_merged_in_lexical_order() {
        let (agent, defined) = with_directory(&[
            ("a.json", r#"{"node_name":"first","recursors":["10.0.0.1"],"node_meta":{"a":"1"}}"#),
            (
                "b.hcl",
                &format!("{DENY}node_name = \"second\" service {{ name = \"web\" }} service {{ name = \"db\" }}"),
            ),
            ("c.json", r#"{"acl":{"enabled":null},"recursors":["10.0.0.2"],"node_meta":{"b":"2"}}"#),
            ("d.hcl", "acl_enable_key_list_policy = true acl { tokens { dns = \"d\" } }"),
            ("consul.env", "A=1"),
        ])
        .unwrap();
        let options = agent.options;
        assert_eq!((options.acl.mode, options.node.as_str(), defined.services.len()), (AclMode::Deny, "second", 2));
        assert_eq!((options.dns_settings.recursors.len(), options.meta.len()), (2, 2));
        assert!(options.acl.enforces_key_list_policy && options.acl.dns_token.is_some());
        assert!(matches!(&agent.ignored[..], [only] if only.contains("consul.env")), "{:?}", agent.ignored);
        assert_eq!(self::agent(&["-dev", "-hcl", DENY]).unwrap().options.acl.mode, AclMode::Deny);
    }

    #[test]
    fn an_agent_never_starts_more_open_than_its_files_say() {
        for (text, message) in [
            ("acl { enable = true default_policy = \"deny\" }", "invalid config key acl.enable "),
            ("acls { enabled = true }", "invalid config key acls.enabled"),
            ("acl = true", "invalid config key acl "),
            ("acl { enabled = true } default_policy = \"deny\"", "invalid config key default_policy"),
            ("acl { enabled = \"yes\" }", "true or false"),
            ("acl { enabled = true", "a.hcl: At 1:"),
            ("acl = ", "value expected"),
            ("tls { verify_incoming = true }", "invalid config key tls.verify_incoming"),
            ("addresses { htp = \"127.0.0.1\" }", "invalid config key addresses.htp"),
            ("tls_min_version = \"1.3\"", "TLSv1_3"),
            ("acl { enabled = true } primary_datacenter = \"other\"", "primary_datacenter"),
            ("http_config { block_endpoints = [\"/v1/kv\"] }", "Keep Consul"),
        ] {
            let later = ("b.json", r#"{"http_config":{"block_endpoints":[]}}"#);
            let refusal = with_directory(&[("a.hcl", text), later]).unwrap_err();
            assert!(refusal.contains(message), "{text}: {refusal}");
        }
        assert!(agent(&["-dev", "-enable-script-checks=no"]).unwrap_err().contains("true or false"));
    }
}
