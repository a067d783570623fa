//! Merges configuration files, environment variables and flags into raw values with their origins, before cross-checks
//! between settings.

use std::collections::BTreeMap;
use std::fmt;

use toml::de::{DeTable, DeValue};

use super::cluster_postgres::trim_value;
use super::defaults::{SETTINGS, SettingType, setting};
use crate::types::text::{LineIndex, PROBLEMS_MAX, describe_lookalike_at, shorten};

/// The source of a configuration value, in order of increasing precedence.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum SettingOrigin {
    /// The setting was not given, so its default applies.
    Default,
    /// A line in a configuration file.
    File {
        name: String,
        /// The line number, starting at 1.
        line: usize,
    },
    /// An environment variable.
    Env(String),
    /// A command-line flag, such as `--peer-port`.
    Flag(String),
}

impl fmt::Display for SettingOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File { name, line } => write!(f, "{name}:{line}"),
            Self::Env(name) | Self::Flag(name) => name.fmt(f),
        }
    }
}

/// One error in the node's configuration, with its location and a hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigProblem {
    /// The file line, variable or flag that contains the error.
    pub origin: SettingOrigin,
    pub key: String,
    /// The value as written, or empty if there is none to show.
    pub value: String,
    /// The description of the error, worded to follow "key = value".
    pub description: String,
    /// Advice on how to correct the error.
    pub hint: String,
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.origin)?;
        if !self.key.is_empty() {
            write!(f, "{} ", self.key)?;
        }
        if !self.value.is_empty() {
            write!(f, "= {} ", self.value)?;
        }
        write!(f, "{}: {}", self.description, self.hint)
    }
}

/// All errors found in the node's configuration, reported together.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConfigProblems(pub Vec<ConfigProblem>);

impl fmt::Display for ConfigProblems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.0.len();
        if count > PROBLEMS_MAX {
            write!(f, "the configuration has more than {PROBLEMS_MAX} problems. The first are:")?;
        } else {
            write!(f, "the configuration has {count} problem{}:", if count == 1 { "" } else { "s" })?;
        }
        for problem in self.0.iter().take(PROBLEMS_MAX) {
            write!(f, "\n  {}", shorten(&problem.to_string()))?;
        }
        f.write_str("\nNothing was started. Correct the settings, then run `hasup config check`.")
    }
}

/// The name and contents of one configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConfigFileText {
    /// The file name to use in error messages.
    pub name: String,
    pub text: String,
}

/// All inputs of the node's configuration: files, saved flags, environment variables and command-line flags.
#[derive(Debug, Clone, Default)]
pub struct ConfigSources {
    /// The node's configuration files. Later files override earlier ones.
    pub files: Vec<ConfigFileText>,
    /// The flags saved when the node was initialized, as written by [`render_saved_flags_file`]. A saved value
    /// overrides the node file until that setting is edited in the node file.
    pub remembered: Option<ConfigFileText>,
    /// Setting values that the caller has already determined, by key. A saved flag with a different value is ignored.
    pub fixed: BTreeMap<&'static str, String>,
    /// The environment variables whose names start with `HASUP_`.
    pub env: BTreeMap<String, String>,
    /// The command-line flags, each as (flag name, setting key, value).
    pub flags: Vec<(String, String, String)>,
}

impl ConfigSources {
    /// Turns the settings from the environment into flags, so that they are saved for a daemon that does not inherit
    /// this environment.
    pub fn convert_env_to_flags(&mut self) {
        let variables = SETTINGS.iter().map(|setting| (setting.env_var_name(), setting.key.to_owned()));
        let told = variables.filter_map(|(name, key)| self.env.get(&name).map(|text| (name, key, text.clone())));
        // Real flags stay last, so they take precedence.
        self.flags = told.collect::<Vec<_>>().into_iter().chain(std::mem::take(&mut self.flags)).collect();
    }
}

/// A setting's value, parsed as the type that the setting requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SettingValue {
    Text(String),
    Port(u16),
    Bool(bool),
    List(Vec<String>),
    Map(BTreeMap<String, String>),
}

impl fmt::Display for SettingValue {
    /// Formats the value as TOML.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let toml = match self {
            Self::Text(text) => toml::Value::from(text.as_str()),
            Self::Port(port) => toml::Value::from(i64::from(*port)),
            Self::Bool(truth) => toml::Value::from(*truth),
            Self::List(items) => toml::Value::from(items.clone()),
            Self::Map(items) => toml::Value::Table(items.iter().map(|(k, v)| (k.clone(), v.clone().into())).collect()),
        };
        toml.fmt(f)
    }
}

/// The effective value and origin of each setting that was given, by key.
pub(super) type RawSettings = BTreeMap<&'static str, (SettingValue, SettingOrigin)>;

/// The values in the node file that are overridden by flags saved at the node's initialization, by key.
pub(super) type OverriddenSettings = BTreeMap<&'static str, (SettingValue, SettingOrigin)>;

/// The prefix of a line in the saved settings that records the node file's value at the time a flag overrode it. hasup
/// parses this text, so it must not change.
const ORIGINAL_VALUE_PREFIX: &str = "# The node file said then: ";

/// The `HASUP_` environment variables that set command flags rather than node settings.
pub const COMMAND_ENV_VARS: [&str; 6] =
    ["HASUP_API_TOKEN_FILE", "HASUP_CA_FILE", "HASUP_CONFIG", "HASUP_DECLARED_DIR", "HASUP_TARGET", "HASUP_TOKEN"];
/// The prefixes of the environment variables that hasup's own tests read.
const TEST_ENV_PREFIXES: [&str; 3] = ["HASUP_BLESS", "HASUP_SIM_", "HASUP_TEST_"];
/// The environment variables that `hasup root` passes to services and hooks. They are accepted because those programs
/// may run hasup.
const SERVICE_ENV_VARS: [&str; 9] = [
    "HASUP_ACTIVE",
    "HASUP_ADDRESSES",
    "HASUP_GENERATION",
    "HASUP_HOOK",
    "HASUP_NODES",
    "HASUP_ON",
    "HASUP_REASON",
    "HASUP_ROLE",
    "HASUP_SERVICE",
];

/// Merges all configuration sources by precedence, and appends parse errors to `problems`.
pub(super) fn merge_sources(sources: &ConfigSources, problems: &mut Vec<ConfigProblem>) -> RawSettings {
    merge_sources_with_overrides(sources, problems).0
}

/// Merges all configuration sources like [`merge_sources`], and also returns the node file's values that saved flags
/// override.
pub(super) fn merge_sources_with_overrides(
    sources: &ConfigSources,
    problems: &mut Vec<ConfigProblem>,
) -> (RawSettings, OverriddenSettings) {
    let (mut said, mut outvoted) = (RawSettings::new(), OverriddenSettings::new());
    for layer in &sources.files {
        parse_config_file(layer, &mut said, problems);
    }
    if let Some(layer) = &sources.remembered {
        let (mut told, mut then) = (RawSettings::new(), RawSettings::new());
        parse_config_file(layer, &mut told, problems);
        let text = layer
            .text
            .lines()
            .filter_map(|line| line.strip_prefix(ORIGINAL_VALUE_PREFIX))
            .collect::<Vec<_>>()
            .join("\n");
        // hasup writes these lines, so errors from manual edits are ignored.
        parse_config_file(&ConfigFileText { name: layer.name.clone(), text }, &mut then, &mut Vec::new());
        told.retain(|key, (value, _)| {
            sources.fixed.get(key).is_none_or(|fixed| matches!(value, SettingValue::Text(text) if text == fixed))
        });
        for (key, value) in told {
            match said.get(key) {
                Some((now, _)) if then.get(key).map(|(then, _)| then) != Some(now) => {}
                _ => {
                    let before = said.insert(key, value);
                    outvoted.extend(before.map(|before| (key, before)));
                }
            }
        }
    }
    report_misspelled_env_vars(&sources.env, problems);
    for setting in SETTINGS {
        if let Some(text) = sources.env.get(&setting.env_var_name()) {
            apply_text_value(setting.key, text, SettingOrigin::Env(setting.env_var_name()), &mut said, problems);
        }
    }
    for (flag, key, text) in &sources.flags {
        apply_text_value(key, text, SettingOrigin::Flag(flag.clone()), &mut said, problems);
    }
    outvoted.retain(|key, _| matches!(said.get(key), Some((_, SettingOrigin::File { .. }))));
    (said, outvoted)
}

/// Reports unknown `HASUP_` environment variables that look like misspellings.
///
/// Other unknown variables are ignored, because container platforms define such variables for the ports of a service
/// named hasup.
fn report_misspelled_env_vars(env: &BTreeMap<String, String>, problems: &mut Vec<ConfigProblem>) {
    let known: Vec<String> = SETTINGS
        .iter()
        .map(super::SettingDefinition::env_var_name)
        .chain(COMMAND_ENV_VARS.map(str::to_owned))
        .collect();
    for name in env.keys().filter(|name| name.starts_with("HASUP_") && !known.contains(name)) {
        if SERVICE_ENV_VARS.contains(&name.as_str()) || TEST_ENV_PREFIXES.iter().any(|start| name.starts_with(start)) {
            continue;
        }
        let close =
            known.iter().map(|known| (edit_distance(name, known), known)).min().filter(|(edits, _)| *edits <= 2);
        let section = |name: &str| name.split('_').nth(1).map(str::to_owned);
        if close.is_none() && !known.iter().any(|known| section(known) == section(name)) {
            continue;
        }
        // Omit the value: it may be a secret under a misspelled name.
        problems.push(ConfigProblem {
            origin: SettingOrigin::Env(name.clone()),
            key: String::new(),
            value: String::new(),
            description: "is not a variable that hasup knows".to_owned(),
            hint: close
                .map_or_else(|| "unset it".to_owned(), |(_, near)| format!("did you mean `{near}`? If not, unset it")),
        });
    }
}

fn parse_config_file(layer: &ConfigFileText, said: &mut RawSettings, problems: &mut Vec<ConfigProblem>) {
    let lines = LineIndex::new(&layer.text);
    let origin = |offset: usize| SettingOrigin::File { name: layer.name.clone(), line: lines.line_of(offset) };
    let (table, errors) = DeTable::parse_recoverable(&layer.text);
    for error in errors.iter().take(PROBLEMS_MAX + 1) {
        let offset = error.span().map_or(0, |span| span.start);
        problems.push(ConfigProblem {
            origin: origin(offset),
            key: String::new(),
            value: String::new(),
            description: "is not valid TOML".to_owned(),
            hint: describe_lookalike_at(&layer.text, offset).unwrap_or_else(|| error.message().replace('\n', " ")),
        });
    }
    if errors.is_empty() {
        parse_toml_table("", table.get_ref(), &origin, said, problems);
    }
}

fn parse_toml_table(
    prefix: &str,
    table: &DeTable<'_>,
    origin: &dyn Fn(usize) -> SettingOrigin,
    said: &mut RawSettings,
    problems: &mut Vec<ConfigProblem>,
) {
    let mut entries: Vec<_> = table.iter().collect();
    if entries.len() > PROBLEMS_MAX {
        // Not all problems will be reported, so start at the top of the file.
        entries.sort_by_key(|(name, _)| name.span().start);
    }
    for (name, value) in entries {
        let key = if prefix.is_empty() { name.get_ref().to_string() } else { format!("{prefix}.{}", name.get_ref()) };
        let place = origin(name.span().start);
        match (setting(&key), value.get_ref()) {
            (Some(known), found) => match parse_toml_value(known.kind, found) {
                Some(value) => {
                    said.insert(known.key, (value, place));
                }
                None => problems.push(ConfigProblem {
                    origin: place,
                    key,
                    value: format_toml_value(found),
                    description: if known.kind == SettingType::Port && found.is_integer() {
                        "is out of range".to_owned()
                    } else {
                        format!("has the wrong type ({})", found.type_str())
                    },
                    hint: format!("use {}", known.kind.syntax_hint()),
                }),
            },
            (None, DeValue::Table(inner)) if is_section(&key) => parse_toml_table(&key, inner, origin, said, problems),
            // Known keys are still read: `peek` must find them in a file with any number of problems.
            (None, _) if problems.len() > PROBLEMS_MAX => {}
            (None, found) => problems.push(ConfigProblem {
                origin: place,
                value: format_toml_value(found),
                description: "is not a setting".to_owned(),
                hint: match suggest_setting_key(&key) {
                    Some(near) => format!("did you mean `{near}`? If not, remove it"),
                    None if matches!(found, DeValue::Table(_)) => "remove it".to_owned(),
                    None => "remove it. `hasup options set` changes the cluster's options, and `hasup postgres set` \
                             PostgreSQL's settings"
                        .to_owned(),
                },
                key,
            }),
        }
    }
}

fn is_section(key: &str) -> bool {
    SETTINGS.iter().any(|setting| setting.key.strip_prefix(key).is_some_and(|rest| rest.starts_with('.')))
}

fn format_toml_value(value: &DeValue<'_>) -> String {
    match value {
        DeValue::Table(_) => "{…}".to_owned(),
        DeValue::Array(_) => "[…]".to_owned(),
        DeValue::String(text) => format!("{text:?}"),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(truth) => truth.to_string(),
        DeValue::Datetime(instant) => instant.to_string(),
    }
}

fn parse_toml_value(kind: SettingType, value: &DeValue<'_>) -> Option<SettingValue> {
    match kind {
        SettingType::Text => value.as_str().map(|text| SettingValue::Text(text.to_owned())),
        SettingType::Port => {
            let number = value.as_integer()?;
            let port = u16::from_str_radix(number.as_str(), number.radix()).ok()?;
            (port != 0).then_some(SettingValue::Port(port))
        }
        SettingType::Bool => value.as_bool().map(SettingValue::Bool),
        SettingType::List => match value {
            DeValue::String(text) => Some(SettingValue::List(vec![text.to_string()])),
            DeValue::Array(items) if !items.is_empty() => items
                .iter()
                .map(|item| item.get_ref().as_str().map(str::to_owned))
                .collect::<Option<_>>()
                .map(SettingValue::List),
            _ => None,
        },
        SettingType::Map => {
            let mut map = BTreeMap::new();
            for (name, value) in value.as_table()? {
                insert_map_entry(&mut map, name.get_ref().to_string(), value.get_ref())?;
            }
            Some(SettingValue::Map(map))
        }
    }
}

/// Adds a scalar to `map` as text. TOML reads an unquoted name such as `auto_explain.log_analyze` as a table, whose
/// entries are added under their dotted names. Returns `None` for other values, and for a name that is set twice.
fn insert_map_entry(map: &mut BTreeMap<String, String>, name: String, value: &DeValue<'_>) -> Option<()> {
    let text = match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(truth) => if *truth { "on" } else { "off" }.to_owned(),
        DeValue::Table(table) => {
            let mut entries = table.iter();
            return entries.try_for_each(|(part, value)| {
                insert_map_entry(map, format!("{name}.{}", part.get_ref()), value.get_ref())
            });
        }
        DeValue::Datetime(_) | DeValue::Array(_) => return None,
    };
    map.insert(name, text).is_none().then_some(())
}

/// Parses a setting's value from an environment variable or a flag, and stores it or reports a problem.
fn apply_text_value(
    key: &str,
    text: &str,
    origin: SettingOrigin,
    said: &mut RawSettings,
    problems: &mut Vec<ConfigProblem>,
) {
    let Some(known) = setting(key) else {
        problems.push(ConfigProblem {
            origin,
            key: key.to_owned(),
            value: text.to_owned(),
            description: "is not a setting".to_owned(),
            hint: "remove it".to_owned(),
        });
        return;
    };
    let items = || text.split(',').map(str::trim).filter(|item| !item.is_empty());
    let value = match known.kind {
        SettingType::Text => Some(SettingValue::Text(text.to_owned())),
        SettingType::Port => text.parse().ok().filter(|port| *port != 0).map(SettingValue::Port),
        SettingType::Bool => match text {
            "true" | "1" | "yes" | "on" => Some(SettingValue::Bool(true)),
            "false" | "0" | "no" | "off" => Some(SettingValue::Bool(false)),
            _ => None,
        },
        SettingType::List => {
            Some(items().map(str::to_owned).collect::<Vec<_>>()).filter(|all| !all.is_empty()).map(SettingValue::List)
        }
        SettingType::Map => text
            .split(',')
            .filter(|item| !item.trim().is_empty())
            .map(|item| item.split_once('='))
            .map(|pair| pair.map(|(name, value)| (name.trim().to_owned(), trim_value(value).to_owned())))
            .collect::<Option<_>>()
            .map(SettingValue::Map),
    };
    match value {
        Some(value) => {
            said.insert(known.key, (value, origin));
        }
        None => problems.push(ConfigProblem {
            origin,
            key: key.to_owned(),
            value: format!("{text:?}"),
            description: "is not valid".to_owned(),
            hint: format!("use {}", known.kind.syntax_hint()),
        }),
    }
}

/// Suggests the setting that the unknown `key` probably means: one with a small edit distance, or the same name in
/// another section.
fn suggest_setting_key(key: &str) -> Option<&'static str> {
    // No setting is nearly this long, and the edit distance takes time for each character.
    if key.len() > 100 {
        return None;
    }
    let last = |key: &str| key.rsplit('.').next().unwrap_or_default().to_owned();
    let close = SETTINGS.iter().map(|setting| (edit_distance(key, setting.key), setting.key)).min()?;
    if close.0 <= 2 {
        return Some(close.1);
    }
    SETTINGS.iter().find(|setting| last(setting.key) == last(key)).map(|setting| setting.key)
}

/// Returns the Levenshtein distance between two strings.
fn edit_distance(one: &str, other: &str) -> usize {
    let other: Vec<char> = other.chars().collect();
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (i, a) in one.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, b) in other.iter().enumerate() {
            let changed = diagonal + usize::from(a != *b);
            diagonal = row[j + 1];
            row[j + 1] = changed.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[other.len()]
}

/// Returns the effective value of the string setting `key` without validating the configuration.
pub fn peek(sources: &ConfigSources, key: &str) -> Option<String> {
    match merge_sources(sources, &mut Vec::new()).remove(key)?.0 {
        SettingValue::Text(text) => Some(text),
        SettingValue::Bool(truth) => Some(truth.to_string()),
        SettingValue::Port(_) | SettingValue::List(_) | SettingValue::Map(_) => None,
    }
}

/// Renders the flags of `sources` as a TOML configuration file.
///
/// # Errors
/// A flag's value cannot be parsed.
pub fn render_flags_as_toml(sources: &ConfigSources) -> Result<String, ConfigProblems> {
    Ok(render_toml_lines(&parse_flag_settings(sources)?, ""))
}

/// Renders the file in which a node saves the flags of `sources`, so that they stay in effect until the node file is
/// edited.
///
/// # Errors
/// A flag's value cannot be parsed.
pub fn render_saved_flags_file(sources: &ConfigSources) -> Result<String, ConfigProblems> {
    let told = parse_flag_settings(sources)?;
    let files = ConfigSources { files: sources.files.clone(), ..ConfigSources::default() };
    let mut then = merge_sources(&files, &mut Vec::new());
    then.retain(|key, (value, _)| told.get(key).is_some_and(|(told, _)| told != value));
    Ok(format!("{}{}", render_toml_lines(&told, ""), render_toml_lines(&then, ORIGINAL_VALUE_PREFIX)))
}

fn parse_flag_settings(sources: &ConfigSources) -> Result<RawSettings, ConfigProblems> {
    let mut problems = Vec::new();
    let flags = ConfigSources { flags: sources.flags.clone(), ..ConfigSources::default() };
    let said = merge_sources(&flags, &mut problems);
    if problems.is_empty() { Ok(said) } else { Err(ConfigProblems(problems)) }
}

/// Renders settings as TOML, starting each line with `prefix`.
fn render_toml_lines(said: &RawSettings, prefix: &str) -> String {
    // Dotted keys need no section headers and can follow the order of the settings table.
    let order = |key: &str| SETTINGS.iter().position(|setting| setting.key == key);
    let mut lines: Vec<_> =
        said.iter().map(|(key, (value, _))| (order(key), format!("{prefix}{key} = {value}\n"))).collect();
    lines.sort();
    lines.into_iter().map(|(_, line)| line).collect()
}
