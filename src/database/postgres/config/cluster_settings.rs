//! Applies the cluster-wide PostgreSQL settings to this node's files.
//!
//! The settings are in a file that `hasup.conf` includes after `postgresql.conf` and before the node's own settings, so
//! the node's take precedence. The file is outside PostgreSQL's data directory, so it survives a base backup or rewind,
//! and a start does not need the store.
//!
//! The file only ever holds values that this node's PostgreSQL has accepted. It is therefore also the record of the last
//! working value of a setting that the node rejects.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::time::Duration;

use hasup_base::config::{
    ClusterPostgresConfig, LocalPostgresSetting, RAISABLE_LIMITS, RaisableLimit, SIZING_PLACE, is_managed_by_hasup,
    no_effect_reason,
};
use hasup_base::sys::optional;

use super::conf_file::{ConfFile, parse_settings};
use super::settings::quote_conf_value;
use super::sizing;
use super::validate::{LIBRARY_PATH_SETTING, PRELOAD_SETTING, effective_startup_settings, validate_settings};
use crate::control::POLL_INTERVAL;
use crate::layout::read_optional;
use crate::{PgError, Postgres, file_error};

/// The key under which rejected `pg_hba.conf` rules are listed among rejected settings. Nodes send it to each other, so
/// the text must not change.
pub const HBA_RULES_KEY: &str = "access rows";
/// Timeout for PostgreSQL to reload its configuration files.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// The start of the comment in `cluster.conf` that has the Raft log index of its settings.
const INDEX_COMMENT: &str = "# Raft log index ";
/// The settings that name libraries which a session or the archiver loads. PostgreSQL starts without those libraries,
/// but then fails every connection, or archives nothing.
const LATE_LIBRARY_SETTINGS: [&str; 2] = ["session_preload_libraries", "archive_library"];

/// Renders `cluster.conf` from the cluster-wide `settings` as of the Raft log index `index`. Omits the settings that
/// hasup manages, except for raised limits.
fn render_settings(settings: &BTreeMap<String, String>, index: Option<u64>) -> String {
    let mut text = String::from("# Written by hasup: the cluster's settings. `hasup postgres set` changes them.\n");
    text.extend(index.map(|index| format!("{INDEX_COMMENT}{index}\n")));
    let is_written = |name: &str| !is_managed_by_hasup(name) || RaisableLimit::named(name).is_some();
    for (name, value) in settings.iter().filter(|(name, _)| is_written(name)) {
        let _infallible = writeln!(text, "{name} = {}", quote_conf_value(value));
    }
    if settings.contains_key("archive_library") && !settings.contains_key("archive_command") {
        // PostgreSQL 16 and later archive nothing if both are set.
        text.push_str("archive_command = ''\n");
    }
    text
}

/// Adds the line `include` to `config`, a `hasup.conf` from a release without it, after the files that it overrides.
/// Returns `None` if the line is already there.
fn with_include(config: &str, include: &str) -> Option<String> {
    if config.lines().any(|line| line == include) {
        return None;
    }
    let precedes = |line: &str| {
        line.starts_with("include_if_exists ") && (line.ends_with("postgresql.conf'") || line.ends_with("sizing.conf'"))
    };
    let ends = config.match_indices('\n').map(|(at, _)| at + 1);
    let (at, _) = ends.zip(config.lines()).filter(|(_, line)| precedes(line)).last()?;
    Some(format!("{}{include}\n{}", &config[..at], &config[at..]))
}

/// Query for every setting in the node's configuration files, in the order in which PostgreSQL reads them.
const FILE_SETTINGS_QUERY: &str = "\
select name, setting, sourcefile from pg_file_settings where name is not null and sourcefile is not null order by seqno";

const CONF_LOAD_TIME_QUERY: &str = "select pg_conf_load_time()::text";

/// The recovery target of a delayed replica is on the command line, so it always differs from the files.
const PENDING_RESTART_QUERY: &str =
    "select name from pg_settings where pending_restart and name <> 'recovery_target_time' order by name";

/// Returns those of `settings` that this node's PostgreSQL rejects, each with its error message.
///
/// # Errors
/// Fails if PostgreSQL's programs cannot be run.
pub async fn find_rejected(
    postgres: &Postgres,
    settings: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, PgError> {
    if settings.is_empty() {
        return Ok(BTreeMap::new());
    }
    let trial = with_library_path(postgres, settings);
    let mut refused = validate_settings(postgres.programs(), postgres.layout(), &trial).await?;
    refused.retain(|refused| settings.contains_key(&refused.name));
    let mut refused: BTreeMap<_, _> = refused.into_iter().map(|refused| (refused.name, refused.message)).collect();

    for name in LATE_LIBRARY_SETTINGS {
        let Some(libraries) = settings.get(name).filter(|libraries| !libraries.is_empty()) else { continue };
        if let Some(message) = find_unloadable(postgres, settings, libraries).await? {
            refused.insert(name.to_owned(), message.replace(PRELOAD_SETTING, name));
        }
    }
    Ok(refused)
}

/// Returns `settings` with the path on which this node would search for libraries.
fn with_library_path(postgres: &Postgres, settings: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut trial = settings.clone();
    if postgres.settings().extra.contains_key(LIBRARY_PATH_SETTING) || !trial.contains_key(LIBRARY_PATH_SETTING) {
        let mut effective = effective_startup_settings(postgres.layout(), postgres.settings(), None);
        trial.extend(effective.remove_entry(LIBRARY_PATH_SETTING));
    }
    trial
}

/// Returns PostgreSQL's error message if one of the comma-separated `libraries` cannot be loaded on this node.
async fn find_unloadable(
    postgres: &Postgres,
    settings: &BTreeMap<String, String>,
    libraries: &str,
) -> Result<Option<String>, PgError> {
    let mut trial = with_library_path(postgres, settings);
    trial.retain(|name, _| name == LIBRARY_PATH_SETTING);
    trial.insert(PRELOAD_SETTING.to_owned(), libraries.to_owned());
    let refused = validate_settings(postgres.programs(), postgres.layout(), &trial).await?;
    Ok(refused.into_iter().find(|refused| refused.name == PRELOAD_SETTING).map(|refused| refused.message))
}

/// Returns a warning for each configured setting that has no effect. An earlier release accepted such settings
/// silently.
pub fn ineffective_setting_warnings(postgres: &Postgres) -> Vec<String> {
    let of_cluster = ConfFile::read(&postgres.layout().shared_settings_file()).unwrap_or_default().settings;
    let told = |place: &'static str| {
        move |name: &String| Some(format!("{name} is set {place} and has no effect: {}", no_effect_reason(name)?))
    };
    let raised = raised_limits(&of_cluster);
    let others = of_cluster.keys().filter(|name| !raised.contains_key(name.as_str()));
    let of_cluster: Vec<_> = others.filter_map(told("for the cluster")).collect();
    let of_node = postgres.settings().extra.keys().filter_map(told("in the node file"));
    of_cluster.into_iter().chain(of_node).chain(sizing::invalid_budget_warning(postgres)).collect()
}

/// Applies the cluster-wide settings as of the Raft log index `index` to this node's PostgreSQL, and returns those that
/// it rejects, with its error messages. A rejected setting keeps its last working value. The others take effect at once
/// or, for some, at the next start.
///
/// PostgreSQL is reloaded if the settings have changed or `must_reload` is set.
///
/// # Errors
/// Fails if the files cannot be read or written, or PostgreSQL's programs cannot be run.
pub async fn apply(
    postgres: &Postgres,
    shared: &ClusterPostgresConfig,
    index: u64,
    must_reload: bool,
) -> Result<BTreeMap<String, String>, PgError> {
    let before = read_settings_file(postgres)?;
    let refused = write_settings(postgres, shared, Some(index)).await?;
    let is_include_new = add_missing_include(postgres, &postgres.layout().shared_settings_include())?;
    if must_reload || is_include_new || read_settings_file(postgres)? != before {
        reload_and_wait(postgres).await;
    }
    Ok(refused)
}

/// Returns the Raft log index of the settings in this node's files: 0 if it has none, and `None` if they do not record
/// it.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn written_index(postgres: &Postgres) -> Result<Option<u64>, PgError> {
    let text = read_settings_file(postgres)?;
    let recorded = text.lines().find_map(|line| line.strip_prefix(INDEX_COMMENT)?.parse().ok());
    Ok(recorded.or(text.is_empty().then_some(0)))
}

/// Returns the text of `cluster.conf`, which is empty if the file does not exist.
fn read_settings_file(postgres: &Postgres) -> Result<String, PgError> {
    let bytes = read_optional(&postgres.layout().shared_settings_file())?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Derives settings from the machine again, and applies them if they have changed. PostgreSQL runs in the cgroup of the
/// process `guard_pid`.
///
/// # Errors
/// Fails if the files cannot be read or written.
pub async fn apply_sizing(postgres: &Postgres, guard_pid: u32) -> Result<(), PgError> {
    if sizing::update(postgres, guard_pid)? | add_missing_include(postgres, &postgres.layout().sizing_include())? {
        reload_and_wait(postgres).await;
    }
    Ok(())
}

/// Adds the line `include` to the `hasup.conf` of a server that an earlier release has started. Returns whether it did.
fn add_missing_include(postgres: &Postgres, include: &str) -> Result<bool, PgError> {
    let path = postgres.layout().config_file();
    let config = optional::found(fs::read_to_string(&path)).map_err(file_error("read", &path))?.unwrap_or_default();
    let Some(config) = with_include(&config, include) else { return Ok(false) };
    postgres.layout().write(&path, config.as_bytes()).map(|()| true)
}

/// Writes the settings of a restored cluster, so that they apply from PostgreSQL's first start.
/// Settings that this node's PostgreSQL rejects, and libraries that it cannot load, are left out.
///
/// # Errors
/// Fails if the files cannot be written or PostgreSQL's programs cannot be run.
pub async fn write_before_first_start(postgres: &Postgres, shared: &ClusterPostgresConfig) -> Result<(), PgError> {
    write_settings(postgres, shared, None).await.map(drop)
}

/// Writes the cluster-wide settings that PostgreSQL accepts, and the last working values of the others. Returns the
/// others with its error messages.
async fn write_settings(
    postgres: &Postgres,
    shared: &ClusterPostgresConfig,
    index: Option<u64>,
) -> Result<BTreeMap<String, String>, PgError> {
    let mut refused = find_rejected(postgres, &shared.settings).await?;
    let mut working = shared.settings.clone();
    if !refused.is_empty() {
        let former = parse_settings(&read_settings_file(postgres)?);
        for name in refused.keys() {
            match former.get(name) {
                Some(value) => working.insert(name.clone(), value.clone()),
                // A restored cluster's last working values are the original's, so a list keeps the libraries that load.
                None if index.is_none() => None,
                None => working.remove(name),
            };
        }
        drop_rejected(postgres, &mut working).await?;

        // A setting that conflicts with a former value is not in effect either.
        for (name, _) in shared.settings.iter().filter(|(name, value)| working.get(*name) != Some(*value)) {
            refused.entry(name.clone()).or_insert_with(|| "it depends on another refused setting".to_owned());
        }
    }

    let layout = postgres.layout();
    layout.make_dir(&layout.config_dir())?;
    layout.write_if_changed(&layout.shared_settings_file(), render_settings(&working, index).as_bytes())?;
    postgres.update_and_reload_settings(|dynamic| {
        dynamic.is_logical = shared.is_logical();
        dynamic.raised_limits = raised_limits(&working);
    })?;

    // The cluster's value does not matter on a node that has its own.
    refused.retain(|name, _| !postgres.settings().extra.keys().any(|own| own.eq_ignore_ascii_case(name)));
    Ok(refused)
}

/// Removes from `settings` whatever PostgreSQL rejects: a former value stops working if a package is removed. A list of
/// libraries loses only those that cannot be loaded.
async fn drop_rejected(postgres: &Postgres, settings: &mut BTreeMap<String, String>) -> Result<(), PgError> {
    loop {
        let refused = find_rejected(postgres, settings).await?;
        if refused.is_empty() {
            return Ok(());
        }
        for name in refused.into_keys() {
            let is_list = name.ends_with("_preload_libraries");
            let Some(list) = settings.remove(&name).filter(|_| is_list) else { continue };
            let mut loadable = Vec::new();
            for library in list.split(',') {
                if find_unloadable(postgres, settings, library).await?.is_none() {
                    loadable.push(library);
                }
            }
            // Each round must remove something, so that the loop ends.
            let loadable = loadable.join(",");
            if loadable != list {
                settings.insert(name, loadable);
            }
        }
    }
}

/// Returns the limits that `settings` raise. A release that ignored `wal_keep_size` may have stored a lower value.
fn raised_limits(settings: &BTreeMap<String, String>) -> BTreeMap<&'static str, String> {
    let raised = |limit: &RaisableLimit| {
        settings.get(limit.name).filter(|value| limit.allows(value)).map(|value| (limit.name, value.clone()))
    };
    RAISABLE_LIMITS.iter().filter_map(raised).collect()
}

/// Reloads a running PostgreSQL's configuration and waits until it has, so that later queries see the new settings.
async fn reload_and_wait(postgres: &Postgres) {
    let loaded = async || {
        postgres.run_sql("report when it loaded its configuration", CONF_LOAD_TIME_QUERY, RELOAD_TIMEOUT).await
    };
    let Ok(before) = loaded().await else { return postgres.reload() };
    postgres.reload();
    let limit = tokio::time::Instant::now() + RELOAD_TIMEOUT;
    while tokio::time::Instant::now() < limit && loaded().await.is_ok_and(|now| now == before) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the changed settings that take effect only at the next start of PostgreSQL.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn pending_restart(postgres: &Postgres, limit: Duration) -> Result<Vec<String>, PgError> {
    let rows = postgres.run_sql("report which settings need a restart", PENDING_RESTART_QUERY, limit).await?;
    Ok(rows.into_iter().flatten().flatten().collect())
}

/// Returns the settings made on this node only, by name: in its node file, by `ALTER SYSTEM`, in a file in the
/// data directory, or derived from the machine.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn node_local_settings(
    postgres: &Postgres,
    limit: Duration,
) -> Result<BTreeMap<String, LocalPostgresSetting>, PgError> {
    let rows = postgres.run_sql("report its settings", FILE_SETTINGS_QUERY, limit).await?;
    let layout = postgres.layout();
    let (config, adopted) = (layout.config_dir(), layout.adopted_file());
    let of_cluster = parse_settings(&read_settings_file(postgres)?);
    let mut own = BTreeMap::new();
    for row in rows {
        let [Some(name), value, Some(file)] = &row[..] else { continue };
        let path = std::path::Path::new(file);
        let name = name.to_ascii_lowercase();
        if is_managed_by_hasup(&name) {
            continue;
        }
        // A setting that adoption has retained is worth reporting only if it overrides the cluster's.
        if path == adopted && of_cluster.get(&name).is_none_or(|wanted| Some(wanted) == value.as_ref()) {
            own.retain(|other, own: &mut LocalPostgresSetting| *other != name || own.place != SIZING_PLACE);
            continue;
        }
        let value = value.clone().unwrap_or_default();
        if path == layout.config_file() {
            // hasup's own defaults in this file are not the operator's settings.
            if postgres.settings().extra.keys().any(|extra| extra.eq_ignore_ascii_case(&name)) {
                own.insert(name, LocalPostgresSetting { value, place: "the node file".to_owned(), is_of_node: true });
            }
        } else if path == layout.sizing_file() {
            own.insert(name, LocalPostgresSetting { value, place: SIZING_PLACE.to_owned(), is_of_node: true });
        } else if path.starts_with(&config) {
            own.remove(&name);
        } else {
            let is_altered = path.ends_with("postgresql.auto.conf");
            let place = if is_altered { "ALTER SYSTEM".to_owned() } else { file.clone() };
            own.insert(name, LocalPostgresSetting { value, place, is_of_node: false });
        }
    }
    Ok(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_of_an_earlier_release_gets_the_cluster_include() {
        let include = "include_if_exists '/d/postgres/cluster.conf'";
        let old = "# x\ninclude_if_exists '/d/pgdata/postgresql.conf'\nport = '1'\n";
        let new = with_include(old, include).unwrap();
        assert_eq!(new, format!("# x\ninclude_if_exists '/d/pgdata/postgresql.conf'\n{include}\nport = '1'\n"));
        assert_eq!(with_include(&new, include), None);
        assert_eq!(with_include("port = 1\n", include), None);
    }

    #[test]
    fn archive_library_clears_the_archive_command() {
        let settings = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect::<BTreeMap<_, _>>()
        };
        let text =
            render_settings(&settings(&[("archive_library", "x"), ("fsync", "off"), ("work_mem", "it's")]), None);
        let lines: Vec<&str> = text.lines().skip(1).collect();
        assert_eq!(lines, ["archive_library = 'x'", "work_mem = 'it''s'", "archive_command = ''"]);
    }
}
