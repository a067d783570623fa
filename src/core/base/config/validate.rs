//! Validates the raw settings, individually and against each other, and builds the [`NodeConfig`].

mod listeners;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::defaults::{SETTINGS, setting};
use super::host::{Address, Host};
use super::managed_settings::{RaisableLimit, WAL_LEVEL, alternative_suffix, is_managed_by_hasup, no_effect_reason};
use super::raw::{
    ConfigProblem, ConfigProblems, ConfigSources, OverriddenSettings, RawSettings, SettingOrigin, SettingValue,
    merge_sources_with_overrides,
};
use super::sizing::check_own_setting;
use super::{BalancerCredentials, EndpointConfig, LogConfig, LogFormat, NodeConfig, PostgresConfig};
use crate::types::units::{parse_duration, parse_rate};
use crate::types::{NodeMode, NodeName, ZoneName};

/// The delays of a replica. A hold is PostgreSQL's greatest delay, of nearly 25 days, and must last much longer.
const DELAY_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(7 * 24);

/// The machine's host name and address, from which the defaults of some settings are derived.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MachineDefaults {
    pub host_name: String,
    /// The source address of the machine's outgoing connections.
    pub address: Option<IpAddr>,
}

/// The effective value of one setting, with its origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EffectiveSetting {
    pub key: &'static str,
    /// The value, formatted as TOML.
    pub value: String,
    pub origin: SettingOrigin,
    /// The value and location in the node file that a flag saved at the node's initialization overrides, if any.
    pub overridden: Option<(String, SettingOrigin)>,
}

/// A validated node configuration, with the origin of each value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadedConfig {
    pub config: NodeConfig,
    /// The effective values as text with their origins, in the order of [`SETTINGS`]. Settings without a value are
    /// omitted.
    pub effective: Vec<EffectiveSetting>,
}

/// Merges the configuration sources, applies defaults, and validates the result.
///
/// # Errors
/// All problems found, each with its location, key, value and a hint.
pub fn load_config(sources: &ConfigSources, facts: &MachineDefaults) -> Result<LoadedConfig, ConfigProblems> {
    let mut problems = Vec::new();
    let (said, outvoted) = merge_sources_with_overrides(sources, &mut problems);
    let mut checker = ConfigValidator { raw: said, overridden: outvoted, problems, effective: BTreeMap::new() };
    let config = checker.config(facts);
    let ConfigValidator { problems, mut effective, .. } = checker;
    match config {
        Some(config) if problems.is_empty() => Ok(LoadedConfig {
            config,
            effective: SETTINGS.iter().filter_map(|setting| effective.remove(setting.key)).collect(),
        }),
        _ => Err(ConfigProblems(problems)),
    }
}

/// Validates the settings one by one. It records an invalid value as a problem and continues, so that all problems are
/// found.
struct ConfigValidator {
    raw: RawSettings,
    overridden: OverriddenSettings,
    problems: Vec<ConfigProblem>,
    effective: BTreeMap<&'static str, EffectiveSetting>,
}

impl ConfigValidator {
    fn config(&mut self, facts: &MachineDefaults) -> Option<NodeConfig> {
        let host_label = facts.host_name.split('.').next().unwrap_or_default().to_ascii_lowercase();
        let node_name = self.parsed::<NodeName>("node_name", &host_label, "use 1 to 63 of a-z, 0-9 and -, like `db1`");
        let node_name = node_name.filter(|name| {
            let is_label = name.is_label();
            if !is_label {
                self.report_problem("node_name", "is not valid", "use 1 to 63 of a-z, 0-9 and -, like `db1`");
            }
            is_label
        });
        let address = facts.address.map(|ip| ip.to_string()).unwrap_or_default();
        let host = self.parsed::<Host>("host_ip", &address, "set the address at which the other nodes reach this one");
        if host.as_ref().is_some_and(Host::is_wildcard) {
            self.report_problem(
                "host_ip",
                "stands for every address",
                "set the one address at which the other nodes reach this one",
            );
        }
        // If the host is unusable, check the other settings against a placeholder, so that their own problems are
        // reported too.
        let usable = host.clone().filter(|host| !host.is_wildcard());
        let stand_in = usable.unwrap_or(Host::Name("localhost".to_owned()));

        let data_dir = self.path("data_dir", "/var/lib/hasup");
        let run_dir = self.path("run_dir", "/run/hasup");
        // Derive it from run_dir, so that several nodes on one machine each have their own. An invalid run_dir must not
        // cause a second problem.
        let base = run_dir.as_ref().filter(|dir| dir.is_absolute());
        let of_root = base.map_or_else(|| "/run/hasup-root".to_owned(), |dir| format!("{}-root", dir.display()));
        let services_dir = self.path("services_dir", &of_root);
        // An invalid data_dir must not cause a second problem.
        let base = data_dir.as_ref().filter(|dir| dir.is_absolute());
        let pgdata = base.map(|dir| dir.join("pgdata").display().to_string()).unwrap_or_default();
        let has_database = !self.boolean("no_postgres");
        let user = self.text("user", super::default_user(has_database));
        if user.is_empty() || user == "root" {
            let problem = if has_database { "cannot run PostgreSQL" } else { "cannot run hasup" };
            let hint = format!("choose an unprivileged user, like `{}`", super::default_user(has_database));
            self.report_problem("user", problem, &hint);
        }
        let mut mode = self.mode();
        let delay = self.delay(&mut mode);
        let zone = self.zone(has_database);
        let peer = self.endpoint("peer", &stand_in, 7400);
        let api = self.endpoint("api", &stand_in, 7401);
        let ui = listeners::validate_ui(self, &api);
        let balancer_listen = listeners::validate_balancer(self);
        let mut consul = listeners::validate_consul(self, &stand_in);
        let postgres = self.postgres(&stand_in, &pgdata);
        // A rejoin replaces this directory, so it must not be that of a database which the machine runs on its own.
        if !has_database && postgres.data_dir != std::path::Path::new(&pgdata) {
            self.report_problem("postgres.data_dir", "contradicts no_postgres = true", "remove it");
        }
        let extra_names = self.extra_names();
        let log = self.log();
        let balancer = self.balancer();
        let mut ports = vec![("peer.port", peer.port), ("api.port", api.port)];
        ports.extend(has_database.then_some(("postgres.port", postgres.port)));
        ports.extend(balancer_listen.iter().map(|address| ("balancer_listen", address.port)));
        ports.extend(consul.listen.first().map(|address| ("consul.port", address.port)));
        ports.extend(listeners::explicit_consul_ports(self, &consul));
        listeners::report_duplicate_ports(self, &ports);
        let mut local = listeners::validate_local(self, &stand_in, &ports);
        if !has_database {
            local.listen.clear();
        }
        listeners::disable_conflicting_defaults(self, &mut consul, &ports, &local);
        Some(NodeConfig {
            node_name: node_name?,
            host: host?,
            data_dir: data_dir?,
            run_dir: run_dir?,
            services_dir: services_dir?,
            user,
            is_witness: mode == NodeMode::Witness,
            has_database,
            mode,
            zone,
            delay,
            peer,
            api,
            ui,
            balancer_listen,
            consul,
            local,
            postgres,
            extra_names,
            log,
            balancer,
        })
    }

    /// Reads the node's mode. `witness = true` is the older spelling of `mode = "witness"`.
    fn mode(&mut self) -> NodeMode {
        let mode = self.parsed("mode", "auto", &format!("use {}", NodeMode::NAMES)).unwrap_or_default();
        match (self.boolean("witness"), mode) {
            (false, mode) => mode,
            (true, NodeMode::Auto | NodeMode::Witness) => NodeMode::Witness,
            (true, _) => {
                self.report_problem("mode", "contradicts witness = true", "remove one of them");
                mode
            }
        }
    }

    /// Reads the delay of a replica, which implies that `mode`.
    fn delay(&mut self, mode: &mut NodeMode) -> Option<Duration> {
        let text = Some(self.text("delay", "")).filter(|text| !text.is_empty())?;
        let delay = parse_duration(&text).ok().filter(|delay| DELAY_RANGE.contains(delay));
        if delay.is_none() {
            self.report_problem("delay", "is not valid", "use a duration from 1s to 7 days, like `4h`");
        } else if matches!(mode, NodeMode::Auto | NodeMode::Replica) {
            *mode = NodeMode::Replica;
        } else {
            self.report_problem("delay", &format!("contradicts mode = {mode}"), "remove one of them");
        }
        // PostgreSQL takes whole milliseconds, and the status shows seconds.
        delay.map(|delay| Duration::from_secs(delay.as_secs()))
    }

    fn zone(&mut self, has_database: bool) -> Option<ZoneName> {
        let zone = Some(self.text("zone", "")).filter(|text| !text.is_empty())?.parse().ok();
        if zone.is_none() {
            self.report_problem("zone", "is not valid", ZoneName::ADVICE);
        } else if !has_database {
            self.report_problem("zone", "contradicts no_postgres = true", "remove it");
        }
        zone
    }

    fn endpoint(&mut self, section: &str, host: &Host, default_port: u16) -> EndpointConfig {
        let listen = self.hosts(&format!("{section}.listen"), host);
        let port = self.port(&format!("{section}.port"), default_port);
        let advertise = self.addresses(&format!("{section}.advertise"), host, port);
        EndpointConfig { listen, port, advertise }
    }

    fn postgres(&mut self, host: &Host, pgdata: &str) -> PostgresConfig {
        let bin_dir = self.path("postgres.bin_dir", "");
        let data_dir = self.path("postgres.data_dir", pgdata).unwrap_or_default();
        let listen = self.hosts("postgres.listen", host);
        let port = self.port("postgres.port", 5432);
        let said = self.text("postgres.advertise", &Address { host: host.clone(), port }.to_string());
        let advertise = Address::parse(&said, port).unwrap_or_else(|error| {
            self.report_problem("postgres.advertise", &error.to_string(), "use host or host:port, IPv6 in brackets");
            Address { host: host.clone(), port }
        });
        let said = self.text("postgres.copy_rate", "");
        let copy_rate_kib = parse_copy_rate(&said).unwrap_or_else(|| {
            self.report_problem(
                "postgres.copy_rate",
                "is not a valid rate",
                "use kB or MB per second, from 32kB to 1024MB, \
                like \"50MB\"",
            );
            None
        });
        let settings = match self.take_configured("postgres.settings") {
            Some((SettingValue::Map(settings), _)) => settings,
            _ => BTreeMap::new(),
        };
        for (name, value) in &settings {
            let is_name = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'.');
            if !is_name {
                self.report_problem(
                    "postgres.settings",
                    &format!("`{name}` is not a PostgreSQL setting"),
                    "correct it",
                );
            } else if is_managed_by_hasup(name) && RaisableLimit::named(name).is_some() {
                let what = format!("`{name}` must be the same on all nodes");
                let cure = format!("remove it; `hasup postgres set {name}={value}` sets it for all nodes");
                self.report_problem("postgres.settings", &what, &cure);
            } else if is_managed_by_hasup(name) && no_effect_reason(name).is_none() {
                let what = format!("`{name}` is managed by hasup; another value would break failover");
                let cure = match name.eq_ignore_ascii_case(WAL_LEVEL) {
                    true => "remove it; `hasup postgres set wal_level=logical` sets it for all nodes".to_owned(),
                    false => format!("remove it{}", alternative_suffix(name)),
                };
                self.report_problem("postgres.settings", &what, &cure);
            } else if let Err(error) = check_own_setting(name, value) {
                self.report_problem("postgres.settings", &error.to_string(), "correct it");
            }
        }
        PostgresConfig { bin_dir, data_dir, listen, port, advertise, copy_rate_kib, settings }
    }

    fn extra_names(&mut self) -> Vec<Host> {
        const KEY: &str = "tls.names";
        let Some((SettingValue::List(items), _)) = self.take_configured(KEY) else { return Vec::new() };
        let names =
            self.parse_each(KEY, items, "use addresses or host names, without ports", |item| item.parse::<Host>());
        if names.iter().any(Host::is_wildcard) {
            self.report_problem(KEY, "stands for every address", "list each address at which this node is reached");
        }
        let is_reserved = |name: &Host| name.to_string().rsplit('.').next() == Some("hasup");
        if names.iter().any(is_reserved) {
            self.report_problem(
                KEY,
                "contains a name that ends in `.hasup`, which is reserved for hasup",
                "choose another name",
            );
        }
        names
    }

    fn log(&mut self) -> LogConfig {
        let level = self.text("log.level", "info");
        let format = match self.text("log.format", "text").as_str() {
            "text" => LogFormat::Text,
            "json" => LogFormat::Json,
            _ => {
                self.report_problem("log.format", "is not a log format", "use \"text\" or \"json\"");
                LogFormat::Text
            }
        };
        if !is_log_filter(&level) {
            self.report_problem(
                "log.level",
                "is not a log level",
                "use error, warn, info, debug, trace, or a filter like info,hasup::node=debug",
            );
        }
        LogConfig { level, format }
    }

    fn balancer(&mut self) -> Option<BalancerCredentials> {
        let user = self.text("balancer.user", "");
        let password_file = self.path("balancer.password_file", "");
        match (user.is_empty(), password_file) {
            (true, None) => None,
            (false, Some(password_file)) if !user.contains(':') => Some(BalancerCredentials { user, password_file }),
            (false, Some(_)) => {
                self.report_problem(
                    "balancer.user",
                    "contains a colon",
                    "HTTP Basic authentication does not allow it; choose another name",
                );
                None
            }
            (false, None) => {
                self.report_problem("balancer.user", "has no password", "set balancer.password_file too");
                None
            }
            (true, Some(_)) => {
                self.report_problem("balancer.password_file", "has no user", "set balancer.user too");
                None
            }
        }
    }

    fn report_problem(&mut self, key: &str, what: &str, cure: &str) {
        let (value, origin) = match self.effective.get(key) {
            Some(effective) => (effective.value.clone(), effective.origin.clone()),
            None => (String::new(), SettingOrigin::Default),
        };
        let (what, cure) = (what.to_owned(), cure.to_owned());
        self.problems.push(ConfigProblem { origin, key: key.to_owned(), value, description: what, hint: cure });
    }

    /// Returns the configured value of `key`, if any, and records it as effective.
    fn take_configured(&mut self, key: &str) -> Option<(SettingValue, SettingOrigin)> {
        let (value, origin) = self.raw.get(key)?.clone();
        self.record_effective(key, &value, origin.clone());
        Some((value, origin))
    }

    fn record_effective(&mut self, key: &str, value: &SettingValue, origin: SettingOrigin) {
        let key = setting(key).map_or("", |setting| setting.key);
        let instead_of = self.overridden.get(key).map(|(value, origin)| (value.to_string(), origin.clone()));
        self.effective.insert(key, EffectiveSetting { key, value: value.to_string(), origin, overridden: instead_of });
    }

    fn text(&mut self, key: &str, default: &str) -> String {
        match self.take_configured(key) {
            Some((SettingValue::Text(text), _)) => text,
            _ => {
                if !default.is_empty() {
                    self.record_effective(key, &SettingValue::Text(default.to_owned()), SettingOrigin::Default);
                }
                default.to_owned()
            }
        }
    }

    fn boolean(&mut self, key: &str) -> bool {
        match self.take_configured(key) {
            Some((SettingValue::Bool(truth), _)) => truth,
            _ => {
                self.record_effective(key, &SettingValue::Bool(false), SettingOrigin::Default);
                false
            }
        }
    }

    fn port(&mut self, key: &str, default: u16) -> u16 {
        match self.take_configured(key) {
            Some((SettingValue::Port(port), _)) => port,
            _ => {
                self.record_effective(key, &SettingValue::Port(default), SettingOrigin::Default);
                default
            }
        }
    }

    fn parsed<T: FromStr<Err: ToString>>(&mut self, key: &str, default: &str, cure: &str) -> Option<T> {
        let text = self.text(key, default);
        match text.parse() {
            Ok(value) => Some(value),
            Err(_) => {
                let what = if text.is_empty() { "has no value" } else { "is not valid" };
                self.report_problem(key, what, cure);
                None
            }
        }
    }

    fn path(&mut self, key: &str, default: &str) -> Option<PathBuf> {
        let text = self.text(key, default);
        if text.is_empty() {
            if !default.is_empty() {
                self.report_problem(key, "has no value", "set an absolute path, or remove the line");
            }
            return None;
        }
        let path = PathBuf::from(&text);
        if !path.is_absolute() {
            self.report_problem(key, "is a relative path", "use an absolute path");
        }
        Some(path)
    }

    fn list(&mut self, key: &str, default: Vec<String>) -> Vec<String> {
        match self.take_configured(key) {
            Some((SettingValue::List(items), _)) => items,
            _ => {
                self.record_effective(key, &SettingValue::List(default.clone()), SettingOrigin::Default);
                default
            }
        }
    }

    fn hosts(&mut self, key: &str, default: &Host) -> Vec<Host> {
        let items = self.list(key, vec![default.to_string()]);
        self.parse_each(key, items, "use addresses or host names, without ports", |item| match item {
            "*" => "0.0.0.0".parse(),
            _ => item.parse(),
        })
    }

    fn addresses(&mut self, key: &str, default: &Host, port: u16) -> Vec<Address> {
        let items = self.list(key, vec![Address { host: default.clone(), port }.to_string()]);
        let found =
            self.parse_each(key, items, "use host or host:port, IPv6 in brackets", |item| Address::parse(item, port));
        if found.iter().any(|address| address.host.is_wildcard()) {
            self.report_problem(key, "stands for every address", "list addresses to which other machines can connect");
        }
        found
    }

    fn parse_each<T, E: ToString>(
        &mut self,
        key: &str,
        items: Vec<String>,
        cure: &str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Vec<T> {
        let mut found = Vec::new();
        for item in items {
            match parse(&item) {
                Ok(value) => found.push(value),
                Err(error) => self.report_problem(key, &error.to_string(), cure),
            }
        }
        found
    }
}

/// Returns whether `text` is a valid log filter: a comma-separated list of levels and `target=level` pairs.
fn is_log_filter(text: &str) -> bool {
    let is_level =
        |level: &str| ["off", "error", "warn", "info", "debug", "trace"].contains(&level.to_ascii_lowercase().as_str());
    let is_target = |target: &str| {
        !target.is_empty() && target.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b':' || b == b'-')
    };
    text.split(',').all(|part| match part.split_once('=') {
        Some((target, level)) => is_target(target) && is_level(level),
        None => is_level(part),
    })
}

/// Parses a base backup rate limit as KiB per second. An empty string means no limit and yields `Some(None)`.
///
/// Returns `None` if the text is not a rate that `pg_basebackup` accepts.
fn parse_copy_rate(text: &str) -> Option<Option<u32>> {
    if text.is_empty() {
        return Some(None);
    }
    let rate = u32::try_from(parse_rate(text).ok()? / 1024).ok()?;
    (32..=1024 * 1024).contains(&rate).then_some(Some(rate))
}

#[cfg(test)]
mod tests {
    use super::super::raw::{ConfigFileText, render_flags_as_toml, render_saved_flags_file};
    use super::*;

    pub(super) fn test_machine() -> MachineDefaults {
        MachineDefaults { host_name: "DB1.example.net".to_owned(), address: Some(IpAddr::from([10, 0, 0, 1])) }
    }

    pub(super) fn file(text: &str) -> ConfigSources {
        ConfigSources {
            files: vec![ConfigFileText { name: "hasup.toml".to_owned(), text: text.to_owned() }],
            ..ConfigSources::default()
        }
    }

    #[test]
    fn empty_configuration_uses_defaults_based_on_the_host_address() {
        let loaded = load_config(&ConfigSources::default(), &test_machine()).unwrap();
        let printed: Vec<_> =
            loaded.effective.iter().map(|e| format!("{} = {} ({})", e.key, e.value, e.origin)).collect();
        assert_eq!(
            printed,
            [
                r#"node_name = "db1" (default)"#,
                r#"host_ip = "10.0.0.1" (default)"#,
                r#"data_dir = "/var/lib/hasup" (default)"#,
                r#"run_dir = "/run/hasup" (default)"#,
                r#"services_dir = "/run/hasup-root" (default)"#,
                r#"user = "postgres" (default)"#,
                r#"mode = "auto" (default)"#,
                r#"witness = false (default)"#,
                r#"no_postgres = false (default)"#,
                r#"peer.listen = ["10.0.0.1"] (default)"#,
                r#"peer.port = 7400 (default)"#,
                r#"peer.advertise = ["10.0.0.1:7400"] (default)"#,
                r#"api.listen = ["10.0.0.1"] (default)"#,
                r#"api.port = 7401 (default)"#,
                r#"api.advertise = ["10.0.0.1:7401"] (default)"#,
                r#"consul.listen = ["127.0.0.1"] (default)"#,
                r#"consul.port = 8500 (default)"#,
                r#"consul.scripts = false (default)"#,
                r#"consul.socket_mode = "0660" (default)"#,
                r#"consul.https_listen = ["127.0.0.1"] (default)"#,
                r#"consul.https_port = 8501 (default)"#,
                r#"consul.verify_incoming = false (default)"#,
                r#"consul.dns_listen = ["127.0.0.1"] (default)"#,
                r#"consul.dns_port = 8600 (default)"#,
                r#"consul.dns_ttl = "0s" (default)"#,
                r#"consul.dns_only_passing = false (default)"#,
                r#"local.listen = ["127.0.0.1", "::1"] (default)"#,
                r#"local.port = 6432 (default)"#,
                r#"local.read_port = 6433 (default)"#,
                r#"postgres.data_dir = "/var/lib/hasup/pgdata" (default)"#,
                r#"postgres.listen = ["10.0.0.1"] (default)"#,
                r#"postgres.port = 5432 (default)"#,
                r#"postgres.advertise = "10.0.0.1:5432" (default)"#,
                r#"log.level = "info" (default)"#,
                r#"log.format = "text" (default)"#,
            ]
        );
        assert_eq!(loaded.config.admin_socket(), PathBuf::from("/run/hasup/db1.sock"));
    }

    #[test]
    fn all_problems_are_reported_at_once_with_location_value_and_hint() {
        let text = "\
node_name = \"Data_Base\"
host_ip = \"0.0.0.0\"
data_dri = \"/x\"
user = 7

[peer]
port = 99999
listen = [\"10.0.0.300\"]

[api]
port = 5432
advertise = \"nowhere:0\"

[postgres]
data_dir = \"pgdata\"
settings = { fsync = \"off\" }

[log]
level = \"loud\"
format = \"xml\"

[balancer]
user = \"proxy\"

[relay]
port = 6432
";
        let mut sources = file(text);
        sources.env.insert("HASUP_RUN_DIR".to_owned(), "run".to_owned());
        sources.flags.push(("--peer-port".to_owned(), "peer.port".to_owned(), "high".to_owned()));
        let mut lines: Vec<_> =
            load_config(&sources, &test_machine()).unwrap_err().0.iter().map(ToString::to_string).collect();
        lines.sort();
        let mut expected = [
            r#"hasup.toml:1: node_name = "Data_Base" is not valid: use 1 to 63 of a-z, 0-9 and -, like `db1`"#,
            r#"hasup.toml:2: host_ip = "0.0.0.0" stands for every address: set the one address at which the other nodes reach this one"#,
            r#"hasup.toml:3: data_dri = "/x" is not a setting: did you mean `data_dir`? If not, remove it"#,
            r#"hasup.toml:4: user = 7 has the wrong type (integer): use a text in quotes"#,
            r#"hasup.toml:7: peer.port = 99999 is out of range: use a whole number from 1 to 65535"#,
            r#"hasup.toml:8: peer.listen = ["10.0.0.300"] `10.0.0.300` is not a host: use addresses or host names, without ports"#,
            r#"hasup.toml:12: api.advertise = ["nowhere:0"] `nowhere:0` is not a host or host:port: use host or host:port, IPv6 in brackets"#,
            r#"default: postgres.port = 5432 is the same as api.port: choose different ports"#,
            r#"hasup.toml:15: postgres.data_dir = "pgdata" is a relative path: use an absolute path"#,
            r#"hasup.toml:16: postgres.settings = { fsync = "off" } `fsync` is managed by hasup; another value would break failover: remove it. With `hasup options set durability=one_node`, commits are faster, but a failover can lose the latest ones"#,
            r#"hasup.toml:19: log.level = "loud" is not a log level: use error, warn, info, debug, trace, or a filter like info,hasup::node=debug"#,
            r#"hasup.toml:20: log.format = "xml" is not a log format: use "text" or "json""#,
            r#"hasup.toml:23: balancer.user = "proxy" has no password: set balancer.password_file too"#,
            r#"hasup.toml:25: relay = {…} is not a setting: did you mean `delay`? If not, remove it"#,
            r#"HASUP_RUN_DIR: run_dir = "run" is a relative path: use an absolute path"#,
            r#"--peer-port: peer.port = "high" is not valid: use a whole number from 1 to 65535"#,
        ];
        expected.sort_unstable();
        assert_eq!(lines, expected);
    }

    #[test]
    fn balancer_port_can_listen_on_several_addresses() {
        let loaded =
            load_config(&file("balancer_listen = [\"10.0.0.1\", \"[fd00::1]:7402\"]\n"), &test_machine()).unwrap();
        let printed: Vec<_> = loaded.config.balancer_listen.iter().map(ToString::to_string).collect();
        assert_eq!(printed, ["10.0.0.1:7402", "[fd00::1]:7402"]);
        let problems = load_config(&file("balancer_listen = \"10.0.0.1:7401\"\n"), &test_machine()).unwrap_err();
        assert!(problems.to_string().contains("is the same as api.port"), "{problems}");
    }

    #[test]
    fn invalid_data_dir_causes_no_follow_up_problems() {
        for (said, what) in [("rel", "is a relative path"), ("", "has no value")] {
            let problems = load_config(&file(&format!("data_dir = \"{said}\"\n")), &test_machine()).unwrap_err().0;
            let told: Vec<_> =
                problems.iter().map(|problem| (problem.key.as_str(), problem.description.as_str())).collect();
            assert_eq!(told, [("data_dir", what)]);
        }
    }

    #[test]
    fn toml_syntax_error_names_its_line() {
        let problems = load_config(&file("node_name = \"a\"\nhost_ip = \n"), &test_machine()).unwrap_err();
        assert!(problems.to_string().contains("hasup.toml:2: is not valid TOML"), "{problems}");
    }

    #[test]
    fn no_break_space_and_misplaced_option_are_refused_with_their_cause() {
        let refusal = |text: &str| load_config(&file(text), &test_machine()).unwrap_err().to_string();
        let pasted = refusal("node_name = \"a\"\nuser\u{a0}= \"b\"\n");
        assert!(pasted.contains("hasup.toml:2: is not valid TOML: column 5 has a no-break space"), "{pasted}");
        assert!(refusal("durability = \"one_node\"\n").contains("`hasup options set`"));
    }

    #[test]
    fn later_sources_take_precedence_and_flags_can_be_saved() {
        let mut sources = file("[peer]\nport = 1\n[api]\nport = 2\n[postgres]\nport = 3\n");
        sources.files.push(ConfigFileText { name: "other.toml".to_owned(), text: "api.port = 20".to_owned() });
        sources.env.insert("HASUP_POSTGRES_PORT".to_owned(), "30".to_owned());
        sources.flags = vec![
            ("--postgres-port".to_owned(), "postgres.port".to_owned(), "300".to_owned()),
            ("--host-ip".to_owned(), "host_ip".to_owned(), "fd00::1".to_owned()),
        ];
        let loaded = load_config(&sources, &test_machine()).unwrap();
        let ports = (loaded.config.peer.port, loaded.config.api.port, loaded.config.postgres.port);
        assert_eq!(ports, (1, 20, 300));
        assert_eq!(loaded.config.peer.advertise[0].to_string(), "[fd00::1]:1");
        let remembered = render_flags_as_toml(&sources).unwrap();
        assert_eq!(remembered, "host_ip = \"fd00::1\"\npostgres.port = 300\n");
        assert_eq!(load_config(&file(&remembered), &test_machine()).unwrap().config.postgres.port, 300);
        sources.env.insert("HASUP_API_PORT".to_owned(), "40".to_owned());
        sources.convert_env_to_flags();
        let remembered = render_flags_as_toml(&sources).unwrap();
        assert_eq!(remembered, "host_ip = \"fd00::1\"\napi.port = 40\npostgres.port = 300\n", "flags win");
    }

    #[test]
    fn saved_flags_apply_until_the_node_file_is_edited() {
        let mut sources = file("peer.port = 7000\napi.port = 8000\nlog.level = \"warn\"\n");
        for (key, value) in [("peer.port", "7100"), ("api.port", "8000"), ("postgres.port", "6000")] {
            sources.flags.push((format!("--{key}"), key.to_owned(), value.to_owned()));
        }
        let text = render_saved_flags_file(&sources).unwrap();
        assert_eq!(
            text,
            "peer.port = 7100\napi.port = 8000\npostgres.port = 6000\n# The node file said then: peer.port = 7000\n"
        );
        let ports = |now: &str| {
            let remembered = Some(ConfigFileText { name: "node.toml".to_owned(), text: text.clone() });
            let loaded = load_config(&ConfigSources { remembered, ..file(now) }, &test_machine()).unwrap();
            let of = |key: &str| {
                let effective = loaded.effective.iter().find(|effective| effective.key == key).unwrap();
                let instead = effective.overridden.as_ref().map(|(value, origin)| format!(", not {value} ({origin})"));
                format!("{} ({}){}", effective.value, effective.origin, instead.unwrap_or_default())
            };
            ["peer.port", "api.port", "postgres.port"].map(of)
        };
        assert_eq!(
            ports("peer.port = 7000\napi.port = 8000\n"),
            ["7100 (node.toml:1), not 7000 (hasup.toml:1)", "8000 (hasup.toml:2)", "6000 (node.toml:3)"]
        );
        assert_eq!(
            ports("log.level = \"info\"\npeer.port = 7200\napi.port = 8200\npostgres.port = 6200\n"),
            ["7200 (hasup.toml:2)", "8200 (hasup.toml:3)", "6200 (hasup.toml:4)"]
        );
        assert_eq!(ports(""), ["7100 (node.toml:1)", "8000 (node.toml:2)", "6000 (node.toml:3)"]);
    }

    #[test]
    fn misspelled_env_variables_are_reported_with_a_suggestion() {
        let mut sources = ConfigSources::default();
        for (name, value) in [
            ("HASUP_PEER_PROT", "1"),
            ("HASUP_TARGETS", "db1"),
            ("HASUP_API_COLOUR", "secret"),
            ("HASUP_SERVICE_HOST", "10.0.0.1"),
            ("HASUP_ROLE", "active"),
            ("HASUP_NODES", "db1 db2"),
            ("HASUP_PEER_PORT", "7777"),
            ("HASUP_CONFIG", "/c"),
            ("HASUP_TEST_FULL", "1"),
            ("HASUP_SIM_SEEDS", "7"),
        ] {
            sources.env.insert(name.to_owned(), value.to_owned());
        }
        let lines: Vec<_> =
            load_config(&sources, &test_machine()).unwrap_err().0.iter().map(ToString::to_string).collect();
        assert_eq!(
            lines,
            [
                "HASUP_API_COLOUR: is not a variable that hasup knows: unset it",
                "HASUP_PEER_PROT: is not a variable that hasup knows: did you mean `HASUP_PEER_PORT`? If not, unset it",
                "HASUP_TARGETS: is not a variable that hasup knows: did you mean `HASUP_TARGET`? If not, unset it",
            ]
        );
    }

    #[test]
    fn copy_rate_accepts_the_range_of_pg_basebackup() {
        for (text, rate) in [("", None), ("32kB", Some(32)), ("50MB", Some(50 * 1024)), ("1024 MB", Some(1024 * 1024))]
        {
            assert_eq!(parse_copy_rate(text), Some(rate), "{text}");
        }
        for (text, rate) in [("1.5 MB/s", 1536), ("1GB", 1024 * 1024), ("100 Mbit/s", 12_207)] {
            assert_eq!(parse_copy_rate(text), Some(Some(rate)), "{text}");
        }
        for text in ["50", "50000", "31kB", "1025MB", "-1MB", "9999999999MB", "MB", "50GB"] {
            assert_eq!(parse_copy_rate(text), None, "{text}");
        }
        let loaded = load_config(&file("[postgres]\ncopy_rate = \"2GB\"\n"), &test_machine());
        assert!(format!("{:?}", loaded.unwrap_err()).contains("from 32kB to 1024MB"));
    }

    #[test]
    fn error_message_for_a_huge_invalid_file_is_short() {
        let keys: String = (0..20_000).map(|number| format!("k{number} = {number}\n")).collect();
        let long = format!("{0} = \"{0}\"\n", "k".repeat(200_000));
        for text in [keys, "not toml\n".repeat(20_000), long] {
            let message = load_config(&file(&text), &test_machine()).unwrap_err().to_string();
            assert!(message.contains("hasup.toml:1: ") && message.len() < 10_000, "{}", message.len());
        }
    }

    #[test]
    fn extra_names_must_be_valid_certificate_hosts() {
        let names = |list: &str| load_config(&file(&format!("tls.names = {list}\n")), &test_machine());
        let loaded = names(r#"["DB.example.org", "fd00::9"]"#).unwrap();
        let printed: Vec<_> = loaded.config.extra_names.iter().map(ToString::to_string).collect();
        assert_eq!(printed, ["db.example.org", "fd00::9"]);
        for bad in [r#"["db:5432"]"#, r#"["0.0.0.0"]"#, r#"["db2.5c1d.hasup"]"#, r#"["*.example.org"]"#] {
            assert_eq!(names(bad).unwrap_err().0.len(), 1, "{bad}");
        }
    }

    #[test]
    fn postgres_settings_accept_numbers_and_booleans() {
        let loaded = load_config(
            &file("[postgres.settings]\nwork_mem = \"16MB\"\njit = false\nmax_connections = 50\n"),
            &test_machine(),
        );
        let settings = loaded.unwrap().config.postgres.settings;
        let pairs: Vec<_> = settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(pairs, ["jit=off", "max_connections=50", "work_mem=16MB"]);
    }

    #[test]
    fn memory_setting_needs_no_quotes_and_is_checked() {
        let load = |line: &str| load_config(&file(&format!("[postgres.settings]\n{line}\n")), &test_machine());
        for line in ["hasup.memory = \"8GB\"", "\"hasup.memory\" = \"8GB\""] {
            assert_eq!(load(line).unwrap().config.postgres.settings["hasup.memory"], "8GB");
        }
        let problem = |line| load(line).unwrap_err().to_string();
        assert!(problem("hasup.memory = \"much\"").contains("`auto`, `off` or a size"));
        assert!(problem("hasup.memroy = \"8GB\"").contains("but one named hasup.memory"));
    }

    #[test]
    fn example_file_is_valid_and_its_comments_show_the_defaults() {
        let text = include_str!("../../../../examples/hasup.toml");
        let loaded = load_config(&file(text), &MachineDefaults::default()).unwrap();
        assert_eq!(loaded.config.node_name.as_str(), "db1");
        assert_eq!(loaded.config.peer.advertise[1].to_string(), "192.168.0.1:7400");
        // Uncommenting every setting must give the same configuration, except for settings that have no default.
        let uncommented: String = text
            .lines()
            .map(|line| line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')).unwrap_or(line))
            .map(|line| format!("{line}\n"))
            .collect();
        let mut spelled = load_config(&file(&uncommented), &MachineDefaults::default()).unwrap().config;
        assert!(spelled.balancer.take().is_some() && spelled.postgres.bin_dir.take().is_some());
        assert_eq!(spelled.postgres.copy_rate_kib.take(), Some(50 * 1024));
        assert_eq!(std::mem::take(&mut spelled.extra_names).len(), 2);
        assert_eq!(std::mem::take(&mut spelled.balancer_listen), [Address::parse("0.0.0.0:7402", 1).unwrap()]);
        assert_eq!(spelled, loaded.config);
    }
}
