//! The flags and configuration files of `hasup agent`, merged by Consul's rules into one map of settings.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use hasup_consul::AgentDefinitions;
use hasup_consul::config_file::{self, ConfigFileFormat};
use serde_json::{Map, Value, json};

use super::{AgentConfigError, RemainingSettings, usage_error};

/// The way in which a flag gives a setting its value.
#[derive(Clone, Copy)]
enum FlagKind {
    /// True, unless `=false` follows.
    Switch,
    /// The last value counts.
    Single,
    /// Each value is appended to a list.
    Repeated,
}

/// The flags of Consul's agent by kind. A flag sets the key after `=`, or else its own name with underscores.
const FLAGS: [(FlagKind, &str); 3] = [
    (
        FlagKind::Switch,
        "auto-reload-config bootstrap dev disable-host-node-id disable-keyring-file enable-local-script-checks \
         enable-script-checks log-json non-voting-server read-replica rejoin=rejoin_after_leave server \
         syslog=enable_syslog ui",
    ),
    (
        FlagKind::Single,
        "advertise=advertise_addr advertise-wan=advertise_addr_wan alt-domain bind=bind_addr bootstrap-expect \
         check_output_max_size client=client_addr data-dir datacenter default-query-time dns-port=ports.dns domain \
         encrypt grpc-port=ports.grpc grpc-tls-port=ports.grpc_tls http-port=ports.http https-port=ports.https \
         log-file log-level log-rotate-bytes log-rotate-duration log-rotate-max-files max-query-time node=node_name \
         node-id pid-file protocol raft-protocol retry-interval retry-interval-wan retry-max retry-max-wan segment \
         serf-lan-bind=serf_lan serf-lan-port=ports.serf_lan serf-wan-bind=serf_wan serf-wan-port=ports.serf_wan \
         server-port=ports.server ui-content-path ui-dir",
    ),
    (
        FlagKind::Repeated,
        "allow-write-http-from=http_config.allow_write_http_from join=start_join join-wan=start_join_wan \
         primary-gateway=primary_gateways recursor=recursors retry-join retry-join-wan serf-lan-allowed-cidrs \
         serf-wan-allowed-cidrs",
    ),
];

/// Returns the kind of the flag `name` and the key that it sets.
fn find_flag(name: &str) -> Option<(FlagKind, String)> {
    FLAGS.iter().find_map(|(kind, flags)| {
        let mut flags = flags.split_whitespace().map(|flag| flag.split_once('=').unwrap_or((flag, flag)));
        flags.find(|(flag, _)| *flag == name).map(|(_, key)| (*kind, key.replace('-', "_")))
    })
}

/// A configuration file or directory, or `-hcl` text, given on the command line of `hasup agent`.
enum SettingsSource {
    Path(PathBuf),
    Text(String),
}

/// The settings of `hasup agent`, merged from its flags and configuration files.
#[derive(Clone, Default)]
pub(super) struct MergedSettings {
    /// The files and directories that were named.
    pub(super) paths: Vec<PathBuf>,
    /// All options, keyed by their name in a configuration file.
    pub(super) settings: BTreeMap<String, Value>,
    /// The paths in configuration directories that were skipped because they are not `.hcl` or `.json` files.
    pub(super) skipped: Vec<PathBuf>,
    /// The keys that Consul does not know, each as `KEY in FILE`.
    pub(super) unknown: Vec<String>,
    /// The services and checks of each file, to name the file of an invalid one.
    pub(super) definitions_by_file: Vec<(PathBuf, AgentDefinitions)>,
}

impl MergedSettings {
    /// Merges the configuration files in order, then the flags. Returns `None` if help was requested.
    pub(super) fn from_args(words: &[OsString]) -> Result<Option<Self>, AgentConfigError> {
        let (mut sources, mut format, mut flags) = (Vec::new(), None, Vec::new());
        let mut words = words.iter().map(|word| word.to_string_lossy().into_owned());
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix('-').map(|flag| flag.strip_prefix('-').unwrap_or(flag)) else {
                return Err(usage_error(format!(
                    "`{word}` is not an option of `hasup agent`: options begin with a dash"
                )));
            };
            let (name, value) = flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value)));
            let mut value_of = || {
                let value = value.map(str::to_owned).or_else(|| words.next());
                value.ok_or_else(|| usage_error(format!("-{name} needs a value")))
            };
            match name {
                "h" | "help" => return Ok(None),
                "config-file" | "config-dir" => sources.push(SettingsSource::Path(value_of()?.into())),
                "hcl" => sources.push(SettingsSource::Text(value_of()?)),
                "config-format" => {
                    let named = ConfigFileFormat::from_name(&value_of()?);
                    format = Some(named.ok_or_else(|| usage_error("-config-format must be hcl or json"))?);
                }
                "node-meta" => {
                    let pair = value_of()?;
                    let (key, value) = pair.split_once(':').unwrap_or((&pair, ""));
                    flags.push(("node_meta".to_owned(), json!({ key: value })));
                }
                _ => flags.push(match find_flag(name) {
                    Some((FlagKind::Switch, key)) => (key, parse_switch(name, value)?.into()),
                    Some((FlagKind::Single, key)) => (key, value_of()?.into()),
                    Some((FlagKind::Repeated, key)) => (key, vec![value_of()?].into()),
                    None => {
                        return Err(usage_error(format!(
                            "-{name} is not an option of `hasup agent`: see `hasup agent -help`"
                        )));
                    }
                }),
            }
        }
        sources.sort_by_key(|source| matches!(source, SettingsSource::Text(_)));
        let mut merged = Self::default();
        sources.iter().try_for_each(|source| merged.read(source, format))?;
        flags.into_iter().for_each(|flag| flatten("", Map::from_iter([flag]), &mut merged.settings));
        Ok(Some(merged))
    }

    fn read(&mut self, source: &SettingsSource, format: Option<ConfigFileFormat>) -> Result<(), AgentConfigError> {
        let refused = |error: config_file::Error| usage_error(format!("{error}. Nothing was started"));
        match source {
            SettingsSource::Text(text) => {
                self.add("-hcl", config_file::parse(text, ConfigFileFormat::Hcl, "-hcl").map_err(refused)?)
            }
            SettingsSource::Path(path) => {
                let listing = config_file::list(path, format).map_err(refused)?;
                self.paths.push(path.clone());
                self.skipped.extend(listing.skipped);
                listing.files.iter().try_for_each(|file| {
                    let settings = config_file::read(file, format).map_err(refused)?;
                    self.definitions_by_file.push((file.clone(), definitions_in(settings.clone())));
                    self.add(&file.display().to_string(), settings)
                })
            }
        }
    }

    fn add(&mut self, origin: &str, settings: Map<String, Value>) -> Result<(), AgentConfigError> {
        if let Some(key) = config_file::find_unknown_access_control_keys(&settings).first() {
            return Err(usage_error(format!(
                "invalid config key {key} in {origin}: without it, the agent might let in more clients than intended. \
                 Nothing was started. Correct the key, or remove it"
            )));
        }
        self.unknown.extend(config_file::find_unknown_keys(&settings).iter().map(|key| format!("{key} in {origin}")));
        flatten("", settings, &mut self.settings);
        Ok(())
    }
}

/// Returns the services and checks among the `settings` of one file.
fn definitions_in(settings: Map<String, Value>) -> AgentDefinitions {
    let mut flat = RemainingSettings(BTreeMap::new());
    flatten("", settings, &mut flat.0);
    AgentDefinitions { services: flat.take_list("services"), checks: flat.take_list("checks") }
}

fn parse_switch(name: &str, value: Option<&str>) -> Result<bool, AgentConfigError> {
    match value {
        None | Some("true" | "1" | "t" | "T" | "TRUE" | "True") => Ok(true),
        Some("false" | "0" | "f" | "F" | "FALSE" | "False") => Ok(false),
        Some(other) => Err(usage_error(format!("-{name}={other} is not valid: use true or false"))),
    }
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
            // A single string would replace the list of an earlier file.
            "retry_join" | "start_join" | "http_config.block_endpoints" | "http_config.allow_write_http_from"
                if value.is_string() =>
            {
                (name, Value::Array(vec![value]))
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
