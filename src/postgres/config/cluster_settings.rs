//! Applies the cluster-wide PostgreSQL settings to this node's files.
//!
//! The settings are in a file that `hasup.conf` includes after `postgresql.conf` and before the node's own settings, so
//! the node's take precedence. The file is outside PostgreSQL's data directory, so it survives a base backup or rewind,
//! and a start does not need the store.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::time::Duration;

use hasup_base::config::{
    ClusterPostgresConfig, LocalPostgresSetting, SIZING_PLACE, is_managed_by_hasup, no_effect_reason,
};
use hasup_base::sys::optional;

use super::conf_file::ConfFile;
use super::settings::quote_conf_value;
use super::sizing;
use super::validate::validate_settings;
use crate::control::POLL_INTERVAL;
use crate::{PgError, Postgres, file_error};

/// The key under which rejected `pg_hba.conf` rules are listed among rejected settings. Nodes send it to each other, so
/// the text must not change.
pub const HBA_RULES_KEY: &str = "access rows";
/// Timeout for PostgreSQL to reload its configuration files.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// Renders `cluster.conf` from the cluster-wide `settings`, omitting those that hasup manages.
fn render_settings(settings: &BTreeMap<String, String>) -> String {
    let mut text = String::from("# Written by hasup: the cluster's settings. `hasup postgres set` changes them.\n");
    for (name, value) in settings.iter().filter(|(name, _)| !is_managed_by_hasup(name)) {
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

const PENDING_RESTART_QUERY: &str = "select name from pg_settings where pending_restart order by name";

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
    let refused = validate_settings(postgres.programs(), postgres.layout(), settings).await?;
    Ok(refused.into_iter().map(|refused| (refused.name, refused.message)).collect())
}

/// Returns a warning for each configured setting that has no effect. An earlier release accepted such settings
/// silently.
pub fn ineffective_setting_warnings(postgres: &Postgres) -> Vec<String> {
    let of_cluster = ConfFile::read(&postgres.layout().shared_settings_file()).unwrap_or_default().settings;
    let told = |place: &'static str| {
        move |name: &String| Some(format!("{name} is set {place} and has no effect: {}", no_effect_reason(name)?))
    };
    let of_cluster: Vec<_> = of_cluster.keys().filter_map(told("for the cluster")).collect();
    let of_node = postgres.settings().extra.keys().filter_map(told("in the node file"));
    of_cluster.into_iter().chain(of_node).chain(sizing::invalid_budget_warning(postgres)).collect()
}

/// Applies the cluster-wide settings to this node's PostgreSQL, and returns those that it rejects, with its error
/// messages. Settings take effect at once or, for some, at the next start.
///
/// # Errors
/// Fails if the files cannot be written or PostgreSQL cannot be queried.
pub async fn apply(postgres: &Postgres, shared: &ClusterPostgresConfig) -> Result<BTreeMap<String, String>, PgError> {
    let refused = write_settings(postgres, shared).await?;
    add_missing_include(postgres, &postgres.layout().shared_settings_include())?;
    reload_and_wait(postgres).await;
    Ok(refused)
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
/// Settings that this node's PostgreSQL rejects are left out.
///
/// # Errors
/// Fails if the files cannot be written or PostgreSQL's programs cannot be run.
pub async fn write_before_first_start(postgres: &Postgres, shared: &ClusterPostgresConfig) -> Result<(), PgError> {
    write_settings(postgres, shared).await.map(drop)
}

/// Writes the cluster-wide settings that PostgreSQL accepts, and returns the others with its error messages.
async fn write_settings(
    postgres: &Postgres,
    shared: &ClusterPostgresConfig,
) -> Result<BTreeMap<String, String>, PgError> {
    let refused = find_rejected(postgres, &shared.settings).await?;
    let taken = shared.settings.iter().filter(|(name, _)| !refused.contains_key(*name));
    let taken = taken.map(|(name, value)| (name.clone(), value.clone())).collect();
    let layout = postgres.layout();
    layout.make_dir(&layout.config_dir())?;
    layout.write_if_changed(&layout.shared_settings_file(), render_settings(&taken).as_bytes())?;
    postgres.update_and_reload_settings(|dynamic| dynamic.is_logical = shared.is_logical())?;
    Ok(refused)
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
    let mut own = BTreeMap::new();
    for row in rows {
        let [Some(name), value, Some(file)] = &row[..] else { continue };
        let path = std::path::Path::new(file);
        let name = name.to_ascii_lowercase();
        if is_managed_by_hasup(&name) {
            continue;
        }
        if path == adopted {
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
        let text = render_settings(&settings(&[("archive_library", "x"), ("fsync", "off"), ("work_mem", "it's")]));
        let lines: Vec<&str> = text.lines().skip(1).collect();
        assert_eq!(lines, ["archive_library = 'x'", "work_mem = 'it''s'", "archive_command = ''"]);
    }
}
