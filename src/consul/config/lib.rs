//! Command line of `hasup agent`. It accepts the flags and configuration files of Consul's agent, so it is a drop-in
//! replacement.
//!
//! Reading the configuration changes nothing on disk, so a start, a reload and `consul validate` all use it.

// Unit tests write fixtures and spawn processes freely; the bans apply to shipped code, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod acl;
mod addresses;
mod check_tls;
mod cluster;
mod definition_errors;
mod dns;
mod interfaces;
mod key_exchange;
mod options;
mod ports;
mod settings;
mod sources;
mod template;
mod tuning;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use hasup_base::config::{LogConfig, LogFormat};
use hasup_base::types::NodeName;
use hasup_consul::config_file::{SettingRow, Support};
use hasup_consul::{AgentDefinitions, AutoCertificate, ScriptCheckPolicy};
use hasup_consul_cli::AgentWatch;
use hasup_net::lan::LanEndpoint;

use self::addresses::Machine;
pub use self::check_tls::apply_check_tls;
use self::cluster::{ClusterContext, RoleKind};
pub use self::options::{
    AgentOptions, AgentRole, CheckTlsFiles, ClusterSettings, LogFile, LogOutputs, UNIX_SOCKET_PREFIX,
};
use self::settings::RemainingSettings;
use self::sources::MergedSettings;
use self::tuning::LenientSettings;

/// A flag or file that is invalid, or that requests an unsupported feature.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct AgentConfigError(String);

/// Output of `hasup agent -help`.
const HELP: &str = "Run a Consul agent without PostgreSQL: a server, a client agent, or a single server for development

Usage: hasup agent -dev [OPTIONS]
       hasup agent -server -data-dir DIR [OPTIONS]
       hasup agent -config-dir /etc/consul.d

Options, as those of Consul's agent:
  -dev                    Run a single server that keeps everything in memory; with -join, a client agent
  -server                 Run a server; without this, run a client agent
  -data-dir DIR           Keep the data there
  -retry-join ADDR        Address of a server of the cluster; may be repeated
  -bootstrap-expect N     Form a new cluster once this many servers have found each other
  -encrypt KEY            Gossip key of the cluster; prefer `encrypt` in a file, which other users cannot see
  -node NAME              Name of the node; default: the host name, or its first label for a single server
  -node-id UUID           UUID of the node; default: the one in the data directory
  -node-meta KEY:VALUE    Metadata of the node; may be repeated
  -datacenter NAME        Name of the datacenter; default: dc1
  -bind ADDR              Address to listen on for other agents; default: 0.0.0.0
  -advertise ADDR         Address of the node; default: that of -bind, or else the only private address, or
                          127.0.0.1 for a single server
  -server-port PORT       Port for traffic between servers; default: 8300
  -serf-lan-port PORT     Port on which agents reach the servers; default: 8301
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
  -log-file FILE          Also log to this file, which is rotated daily
  -syslog                 Also log to syslog
  -pid-file FILE          Write the process id there while the agent runs

Addresses may be templates such as '{{ GetInterfaceIP \"eth0\" }}'. Consul's other flags are accepted too: see
`hasup manual consul-config`
";

/// The parsed configuration of `hasup agent`.
#[derive(Debug, Clone)]
pub struct AgentCommandConfig {
    pub options: AgentOptions,
    /// Consul options that were given but have no effect in hasup.
    pub ignored: Vec<String>,
    /// Descriptions of the settings with which the agent starts, but does not behave as Consul would.
    pub warnings: Vec<String>,
    /// The command-line arguments of `hasup agent`, kept to find its configuration files again on a reload.
    pub args: Vec<OsString>,
}

/// Parses the arguments of `hasup agent`. Prints the help and returns `None` if help was requested.
///
/// # Errors
/// A flag or file is invalid, or requests an unsupported feature.
pub fn parse_args(words: &[OsString]) -> Result<Option<AgentCommandConfig>, AgentConfigError> {
    let Some(merged) = MergedSettings::from_args(words)? else {
        print!("{HELP}");
        return Ok(None);
    };
    let host_name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    let machine = Machine { host_name, addresses: interfaces::list_interface_addresses() };
    Ok(Some(AgentCommandConfig { args: words.to_vec(), ..build_agent_config(merged, &machine)? }))
}

/// Determines whether `hasup agent` would start with the arguments `words`, such as `-config-dir DIR`, and changes
/// nothing.
///
/// # Errors
/// The reasons why the agent would refuse to start: all unsupported features, or else the first invalid setting.
pub fn inspect_config(words: &[OsString]) -> Result<AgentCommandConfig, Vec<String>> {
    let reasons = |text: String| text.lines().map(|line| line.replace(". Nothing was started", "")).collect::<Vec<_>>();
    let agent = parse_args(words).map_err(|error| reasons(error.to_string()))?.ok_or_else(Vec::new)?;
    if let Some(cluster) = agent.options.role.cluster() {
        LanEndpoint::new(cluster.security.clone(), None).map_err(|error| reasons(error.to_string()))?;
    }
    Ok(agent)
}

/// Implements `consul validate`: returns the warnings about the configuration that the arguments `words` give.
///
/// # Errors
/// The reasons why the agent would refuse to start.
pub fn validate_agent_config(words: &[OsString]) -> Result<Vec<String>, Vec<String>> {
    inspect_config(words).map(|agent| agent.warnings)
}

fn usage_error(text: impl Into<String>) -> AgentConfigError {
    AgentConfigError(text.into())
}

fn build_agent_config(merged: MergedSettings, machine: &Machine) -> Result<AgentCommandConfig, AgentConfigError> {
    let mut taken = RemainingSettings(merged.settings);
    let is_dev = taken.take_bool("dev")?;
    let data_dir = taken.take_string("data_dir")?.map(PathBuf::from);
    if !is_dev && data_dir.is_none() {
        return Err(usage_error(
            "data_dir cannot be empty: use -dev to keep data in memory, or -data-dir DIR to keep it on disk. Nothing \
             was started",
        ));
    }
    let mut ignored: Vec<String> =
        merged.skipped.iter().map(|path| format!("{} (not a .hcl or .json file)", path.display())).collect();
    if is_dev && data_dir.is_some() {
        ignored.push("data_dir, as -dev keeps everything in memory".to_owned());
    }
    let data_dir = data_dir.filter(|_| !is_dev);
    let datacenter = taken.take_string("datacenter")?.unwrap_or_else(|| "dc1".to_owned()).to_ascii_lowercase();
    if !datacenter.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')) {
        return Err(usage_error(format!("datacenter = {datacenter:?} is not valid: use only a-z, 0-9, - and _")));
    }
    let kind = cluster::take_role(&mut taken, is_dev, data_dir.as_deref())?;
    let is_standalone = kind == RoleKind::Standalone;
    let unknown = merged.unknown.iter().map(|key| format!("invalid config key {key}"));
    let mut warnings = Vec::new();
    if cluster::take_wan_join_of_itself(&mut taken) {
        warnings.push("no effect of `retry_join_wan`: it names only this machine".to_owned());
    }
    let mut refusals = cluster::find_unsupported(&taken, kind, &datacenter);
    // Earlier releases started the standalone agent despite unknown keys.
    if is_standalone { &mut warnings } else { &mut refusals }.extend(unknown);
    if !refusals.is_empty() {
        return Err(usage_error(format!("{}. Nothing was started", refusals.join("\n"))));
    }
    let has_peers = !is_standalone || is_dev;
    let https_groups = key_exchange::take_groups(&mut taken, has_peers, &mut warnings)?;
    let (listen, advertise) = machine.take_bind_and_advertise(&mut taken, is_standalone || is_dev)?;
    let mut lenient = LenientSettings { taken: &mut taken, warnings: &mut warnings };
    let (own_tls, (dns_names, addresses)) = (lenient.own_tls_files(), lenient.certificate_names());
    let telemetry = lenient.telemetry(machine, own_tls.certificate.clone().map(|(certificate, _)| certificate));
    let (tuning, log_outputs, raft_multiplier) = (lenient.tuning(), lenient.log_outputs(), lenient.raft_multiplier());
    let tagged_addresses = lenient.tagged_addresses(machine);
    let check_tls = lenient.is_on("enable_agent_tls_for_checks").then_some(own_tls);
    let watched_paths = if lenient.is_on("auto_reload_config") { merged.paths } else { Vec::new() };
    let is_issued = kind == RoleKind::Client && taken.is_enabled("auto_encrypt.tls") && taken.is_enabled("ports.https");
    let issued = data_dir.as_ref().filter(|_| is_issued).map(|dir| dir.join("hasup/auto-encrypt.pem"));
    let context =
        |listen| ClusterContext { role: kind, listen, datacenter: &datacenter, data_dir: data_dir.as_deref() };
    let (role, dev_port) = match kind {
        RoleKind::Standalone if is_dev => {
            let listen = if listen.is_unspecified() { advertise } else { listen };
            let port = cluster::take_cluster_settings(&mut taken.clone(), machine, context(listen));
            let port = port.inspect_err(|why| warnings.push(format!("no client agent can join: {why}")));
            (AgentRole::Standalone, port.ok())
        }
        RoleKind::Standalone => {
            warnings.push(
                "the server runs standalone and admits no other agents, as it has no `bootstrap_expect` or `retry_join`, or its data directory is a standalone agent's: see \"Roles\" in `hasup manual consul-config`".to_owned(),
            );
            (AgentRole::Standalone, None)
        }
        RoleKind::Client => {
            (AgentRole::Client(cluster::take_cluster_settings(&mut taken, machine, context(listen))?), None)
        }
        RoleKind::Server { .. } => {
            (AgentRole::Server(cluster::take_cluster_settings(&mut taken, machine, context(listen))?), None)
        }
    };
    let (node, catalog_name) = take_node_names(&mut taken, machine, is_standalone)?;
    let [http, https, dns] = ports::take_client_addresses(&mut taken, machine)?;
    let certificates = ports::take_https_certificate_settings(&mut taken, issued.clone(), https_groups)?;
    let issued =
        issued.filter(|path| !https.is_empty() && certificates.as_ref().is_some_and(|files| files.key == *path));
    let options = AgentOptions {
        role,
        acl: acl::take_acl_settings(&mut taken, &datacenter, data_dir.as_deref())?,
        id: take_node_id(&mut taken)?,
        meta: taken.take_string_map("node_meta")?,
        node,
        catalog_name,
        datacenter,
        bind: advertise.to_string(),
        server_port: taken.take_port("ports.server", 8300)?.unwrap_or(8300),
        http,
        https,
        http_rules: ports::take_http_rules(&mut taken)?,
        serves_ui: taken.take_bool("ui_config.enabled")? | taken.take_bool("ui")?,
        certificates,
        socket_owner: ports::take_unix_socket_owner_and_mode(&mut taken)?,
        dns_settings: dns::take_dns_settings(&mut taken, machine, &dns)?,
        dns,
        data_dir,
        scripts: match (taken.take_bool("enable_script_checks")?, taken.take_bool("enable_local_script_checks")?) {
            (true, _) => ScriptCheckPolicy::All,
            (false, true) => ScriptCheckPolicy::LocalOnly,
            (false, false) => ScriptCheckPolicy::Off,
        },
        session_ttl_min: taken.take_duration("session_ttl_min")?.unwrap_or(Duration::from_secs(10)),
        pid_file: taken.take_string("pid_file")?.map(PathBuf::from),
        log: take_log_settings(&mut taken)?,
        definitions: AgentDefinitions { services: taken.take_list("services"), checks: taken.take_list("checks") },
        watches: take_watches(&mut taken)?,
        log_outputs,
        tuning,
        telemetry,
        tagged_addresses,
        raft_multiplier,
        check_tls,
        auto_certificate: issued.map(|path| AutoCertificate { path, dns_names, addresses }),
        watched_paths,
        dev_port,
    };
    options.definitions.validate(options.scripts).map_err(|why| {
        let why = definition_errors::explain(&why, &merged.definitions_by_file, options.scripts);
        usage_error(format!("{why}. Nothing was started"))
    })?;
    if !options.watches.is_empty() && options.http.is_empty() && options.https.is_empty() {
        return Err(usage_error("`watches` need an HTTP or HTTPS port, but both are disabled. Nothing was started"));
    }
    if !options.https.is_empty() && options.certificates.is_none() {
        warnings.push("the HTTPS port stays closed without `cert_file` and `key_file`".to_owned());
    }
    warnings.extend(take_differences(&mut taken));
    ignored.splice(..0, taken.0.into_keys());
    Ok(AgentCommandConfig { options, ignored, warnings, args: Vec::new() })
}

/// Returns the node's name as a member and in the catalog.
fn take_node_names(
    taken: &mut RemainingSettings,
    machine: &Machine,
    is_standalone: bool,
) -> Result<(NodeName, String), AgentConfigError> {
    let configured = taken.take_string("node_name")?;
    let first_label = machine.host_name.split('.').next().unwrap_or_default();
    if is_standalone
        && let Ok(node) = configured.as_deref().unwrap_or(first_label).to_ascii_lowercase().parse::<NodeName>()
    {
        return Ok((node.clone(), node.to_string()));
    }
    let name = configured.as_deref().unwrap_or(&machine.host_name).trim();
    if name.is_empty() || name.contains(char::is_control) {
        return Err(usage_error(format!("node_name = {name:?} is not valid: use a name like `db1`")));
    }
    Ok((cluster::member_name(name), name.to_owned()))
}

fn take_node_id(taken: &mut RemainingSettings) -> Result<Option<String>, AgentConfigError> {
    let id = taken.take_string("node_id")?.map(|id| id.to_ascii_lowercase());
    if let Some(id) = id.as_ref().filter(|id| id.len() != 36 || uuid::Uuid::try_parse(id).is_err()) {
        return Err(usage_error(format!("node_id = {id:?} is not valid: use a UUID, as `uuidgen` prints it")));
    }
    Ok(id)
}

fn take_log_settings(taken: &mut RemainingSettings) -> Result<LogConfig, AgentConfigError> {
    let format = if taken.take_bool("log_json")? { LogFormat::Json } else { LogFormat::Text };
    let level = match taken.take_string("log_level")?.unwrap_or_default().to_ascii_lowercase().as_str() {
        "" => "info".to_owned(),
        "err" => "error".to_owned(),
        level @ ("trace" | "debug" | "info" | "warn" | "error") => level.to_owned(),
        level => {
            return Err(usage_error(format!(
                "log_level = {level:?} is not valid: use trace, debug, info, warn or error"
            )));
        }
    };
    Ok(LogConfig { level, format })
}

fn take_watches(taken: &mut RemainingSettings) -> Result<Vec<AgentWatch>, AgentConfigError> {
    let parse = |(at, watch)| {
        AgentWatch::from_definition(watch)
            .map_err(|why| usage_error(format!("watch number {} is not valid: {why}. Nothing was started", at + 1)))
    };
    taken.take_list("watches").iter().enumerate().map(parse).collect()
}

/// Removes the settings without effect whose absence an operator would notice, and describes them.
fn take_differences(unused: &mut RemainingSettings) -> Vec<String> {
    let mut names_by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    unused.0.retain(|name, value| {
        let row = SettingRow::find(name).filter(|row| row.support == Support::Warned && row.is_turned_on(value));
        row.map(|row| names_by_reason.entry(row.text).or_default().push(format!("`{name}`"))).is_none()
    });
    names_by_reason.into_iter().map(|(reason, names)| format!("no effect of {}: {reason}", names.join(", "))).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use hasup_consul::AclMode;
    use serde_json::Value;

    use super::*;

    pub(super) fn agent(words: &[&str]) -> Result<AgentCommandConfig, String> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        let machine =
            Machine { host_name: "Host1.example.org".to_owned(), addresses: Ok(interfaces::tests::machine()) };
        let merged = MergedSettings::from_args(&words).map_err(|error| error.to_string())?;
        build_agent_config(merged.expect("no help"), &machine).map_err(|error| error.to_string())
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
        assert_eq!((agent.options.node.as_str(), agent.options.log.level.as_str()), ("n1", "error"));
    }

    #[test]
    fn client_library_test_config_is_accepted() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("config.json");
        let text = r#"{"node_name":"node-1","bootstrap":true,"server":true,"data_dir":"/nonexistent","disable_update_check":true,
            "bind_addr":"127.0.0.1","addresses":{},"ports":{"dns":1,"http":28500,"https":-1,"serf_lan":3,"server":6},
            "performance":{"raft_multiplier":1},"session_ttl_min":"5s","log_level":"debug"}"#;
        fs::write(&file, format!("\u{feff}{text}")).unwrap();
        let agent = agent(&["-config-file", file.to_str().unwrap()]).unwrap();
        assert_eq!((agent.options.http, agent.options.server_port), (vec!["127.0.0.1:28500".to_owned()], 6));
        assert_eq!(agent.options.data_dir, Some(PathBuf::from("/nonexistent")));
        assert_eq!(agent.options.raft_multiplier, Some(1));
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
        let found = &agent.options.definitions;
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
    fn flags_extend_the_lists_and_replace_the_values_of_files() {
        let text = r#"datacenter = "a" retry_join = ["one"] node_meta { x = "1" } bind_addr = "10.1.0.5""#;
        let words = [
            "-datacenter=b",
            "-retry-join=two",
            "-join",
            "three",
            "-node-meta=y:2",
            "-data-dir=/nonexistent",
            "-hcl",
            text,
        ];
        let options = agent(&words).unwrap().options;
        assert_eq!((options.datacenter.as_str(), options.meta.len()), ("b", 2));
        assert_eq!(options.role.cluster().unwrap().retry_join, ["one:8301", "two:8301", "three:8301"]);
    }

    #[test]
    fn only_the_standalone_agent_starts_with_an_unknown_key() {
        let words = ["-data-dir=/nonexistent", "-bind=10.1.0.5", "-server", "-hcl", "retry_jion = [\"a\"]"];
        assert_eq!(agent(&words).unwrap().warnings[0], "invalid config key retry_jion in -hcl");
        let refusal = agent(&[&words[..], &["-bootstrap-expect=3"]].concat()).unwrap_err();
        assert!(refusal.starts_with("invalid config key retry_jion in -hcl"), "{refusal}");
    }

    #[test]
    fn a_typical_server_names_its_settings_without_effect() {
        let text = r#"server = true bootstrap_expect = 3.0 data_dir = "/nonexistent" bind_addr = "{{ GetPrivateIP }}"
            client_addr = "0.0.0.0" connect { enabled = true } ui_config { enabled = true } log_file = "/var/log/"
            auto_encrypt { allow_tls = true } ports { grpc_tls = 8503 } limits { kv_max_value_size = 1048576 }
            autopilot { min_quorum = 3 server_stabilization_time = "1.5s" } retry_join_wan = []
            acl { enabled = true down_policy = "deny" enable_token_persistence = true }"#;
        let AgentCommandConfig { options, ignored, warnings, .. } = agent(&["-hcl", text]).unwrap();
        assert_eq!(options.log_outputs.file.unwrap().path, PathBuf::from("/var/log/consul.log"));
        assert!(warnings[0].contains("524288 applies") && warnings[1].contains("`connect.enabled`, `ports.grpc_tls`"));
        assert!(options.serves_ui);
        assert_eq!((ignored.join(" ").as_str(), warnings.len()), ("retry_join_wan", 2));
        let autopilot = Value::from(options.role.cluster().unwrap().autopilot.clone());
        assert_eq!(autopilot, serde_json::json!({ "MinQuorum": 3, "ServerStabilizationTime": "1500ms" }));
        assert_eq!(
            (options.bind.as_str(), options.acl.token_file),
            ("192.168.1.5", Some("/nonexistent/acl-tokens.json".into()))
        );
    }

    #[test]
    fn each_setting_is_treated_as_the_table_says() {
        let server = "server = true bootstrap_expect = 3 data_dir = \"/nonexistent\" bind_addr = \"10.1.0.5\"";
        let with = |key: &str, value: &str| {
            let text =
                key.replace('*', "x").rsplit('.').fold(value.to_owned(), |inner, key| format!("{{\"{key}\":{inner}}}"));
            agent(&["-hcl", server, "-hcl", &text])
        };
        let is_ignored = |key: &str| with(key, "\"1\"").is_ok_and(|agent| !agent.ignored.is_empty());
        let keys = |support| {
            SettingRow::keys(support).filter(|key| !key.starts_with("tls.") && *key != "limits.request_limits.*")
        };
        assert_eq!(keys(Support::Applied).filter(|key| is_ignored(key)).collect::<Vec<_>>(), [""; 0]);
        assert_eq!(
            keys(Support::Harmless)
                .filter(|key| with(key, "\"1\"").is_ok_and(|it| !it.warnings.is_empty()))
                .collect::<Vec<_>>(),
            [""; 0]
        );
        let warns =
            |key: &str| ["true", "false"].iter().any(|on| with(key, on).is_ok_and(|it| !it.warnings.is_empty()));
        assert_eq!(keys(Support::Warned).filter(|key| !warns(key)).collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn a_server_of_consul_2_1_starts_and_names_its_settings_without_effect() {
        let text = r#"server = true bootstrap_expect = 3 data_dir = "/nonexistent" bind_addr = "10.1.0.5"
            feature_gates { bootstrap = { "localized-dns" = true } } token_dirs = "/run/secrets"
            federation_state_anti_entropy_sync_interval = "5s" disable_kv_key_validation = false
            global_registry { enabled = true token = "secret" } performance { enable_xds_load_balancing = true }
            limits { http_max_request_body_size = 4096 grpc_max_conns_per_client = 10 }
            telemetry { certificate { enabled = true } } tls { grpc { tls_ecdh_curves = "P-521" } }"#;
        let AgentCommandConfig { options, ignored, warnings, .. } = agent(&["-hcl", text]).unwrap();
        assert_eq!(options.tuning.limits.body_bytes_max, 4096);

        let mut warned: Vec<&str> = warnings.iter().filter_map(|warning| warning.split('`').nth(1)).collect();
        warned.sort_unstable();
        let expected = "disable_kv_key_validation feature_gates.bootstrap global_registry.enabled \
            telemetry.certificate.enabled token_dirs";
        assert_eq!(warned.join(" "), expected);

        let expected = "federation_state_anti_entropy_sync_interval global_registry.token \
            limits.grpc_max_conns_per_client performance.enable_xds_load_balancing tls.grpc.tls_ecdh_curves";
        assert_eq!(ignored.join(" "), expected);
    }

    #[test]
    fn invalid_values_of_formerly_ignored_settings_cause_only_warnings() {
        let agent =
            with_file(r#"{"max_query_time":"soon","limits":{"rpc_rate":"x"},"advertise_addr_wan":"a b"}"#).unwrap();
        assert_eq!((agent.warnings.len(), agent.options.tuning), (3, hasup_consul::AgentTuning::default()));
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
            (vec!["-dev", "-bootstrap-expect=3"], "for a cluster"),
            (vec!["-dev", "-retry-join-wan", "10.0.0.1"], "WAN federation"),
            (vec!["-bootstrap-expect=3", "-data-dir=/nonexistent"], "'server = true'"),
            (vec![], "-dev"),
            (vec!["-data-dir=/nonexistent", "-bind=10.1.0.5", "-encrypt=short"], "consul keygen"),
            (vec!["-dev", "-nonsense"], "-help"),
            (vec!["-dev", "-http-port", "http"], "whole number"),
            (vec!["-dev", "-bind", "odd addr"], "10.0.0.1"),
            (vec!["-dev", "-client", "a/b"], "127.0.0.1"),
            (vec!["-dev", "-client", "{{ GetInterfaceIP `eth9` }}"], "selects no address"),
            (vec!["-dev", "-hcl", "service { port = 80 }"], "Missing service name"),
            (vec!["-dev", "-hcl", "watches { type = \"key\" handler = \"true\" }"], "watch number 1"),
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
        let defined = agent.options.definitions.clone();
        Ok((agent, defined))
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
            ("http_config { allow_write_http_from = [\"10/8\"] }", "10.0.0.0/8"),
        ] {
            let later = ("b.json", r#"{"http_config":{"block_endpoints":[]}}"#);
            let refusal = with_directory(&[("a.hcl", text), later]).unwrap_err();
            assert!(refusal.contains(message), "{text}: {refusal}");
        }
        assert!(agent(&["-dev", "-enable-script-checks=no"]).unwrap_err().contains("true or false"));
    }
}
