//! Validates settings by checking whether PostgreSQL would start with them. The running server is not affected.
//!
//! `postgres -C` reads its configuration as at startup, prints one setting and exits. If asked for the shared memory
//! size, which versions 15 and later compute, it loads the preload libraries first. It runs in a temporary directory
//! that holds only the control file of the database. One run takes about 30 ms. PostgreSQL stops at the first kind of
//! error, so the rejected settings are removed and it is run again.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hasup_base::sys::exec::{ExecError, ExternalCommand};
use hasup_base::sys::fs::write_volatile;
use hasup_base::types::ByteSize;

use super::conf_file::{self, ConfFile};
use super::settings::{StaticSettings, is_setting_name, quote_conf_value, render_config, strip_managed_settings};
use crate::layout::PostgresLayout;
use crate::programs::data_dir_major_version;
use crate::{PgError, PostgresPrograms, file_error, packages, versions};

/// Timeout for one run of `postgres -C` on a busy machine.
const VALIDATION_RUN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the `initdb` that provides a control file if there is no database yet.
const INITDB_TIMEOUT: Duration = Duration::from_secs(60);
/// The parent of the temporary directory for validation. Every user can reach it, unlike root's `TMPDIR`.
const TEMP_PARENT_DIR: &str = "/tmp";
const CONTROL_FILE: &str = "global/pg_control";
pub(crate) const PRELOAD_SETTING: &str = "shared_preload_libraries";
pub(crate) const LIBRARY_PATH_SETTING: &str = "dynamic_library_path";
/// Settings that are excluded from validation because they would point PostgreSQL to the real database.
const LOCATION_SETTINGS: [&str; 2] = ["config_file", "data_directory"];
/// Logging settings that make PostgreSQL print all its messages to standard error, in the format that validation
/// parses.
const LOGGING_SETTINGS: [&str; 6] = [
    "log_destination=stderr",
    "logging_collector=off",
    "log_min_messages=log",
    "log_error_verbosity=default",
    "log_line_prefix=",
    "lc_messages=C",
];

/// A setting that PostgreSQL rejects and would not start with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedSetting {
    /// The setting's name as it was given.
    pub name: String,
    /// PostgreSQL's error message, with a hint if one is known.
    pub message: String,
}

impl fmt::Display for RejectedSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.message)
    }
}

/// Returns the settings that PostgreSQL would not start with, each with its error message; empty if it accepts them
/// all.
///
/// The programs run as the owner of `layout`. The database in `layout` is only read, and need not exist. Without one,
/// checking preload libraries needs an `initdb`, which takes a second.
///
/// # Errors
/// Fails if PostgreSQL cannot be run, or fails for a reason unrelated to the settings.
pub async fn validate_settings(
    programs: &PostgresPrograms,
    layout: &PostgresLayout,
    settings: &BTreeMap<String, String>,
) -> Result<Vec<RejectedSetting>, PgError> {
    let mut left = settings.clone();
    left.retain(|name, _| !LOCATION_SETTINGS.iter().any(|place| name.eq_ignore_ascii_case(place)));
    let mut refused = Vec::new();
    left.retain(|name, value| {
        let is_readable = is_setting_name(name) && !value.contains('\0');
        if !is_readable {
            refused.push(RejectedSetting { name: name.clone(), message: "not a setting of PostgreSQL".to_owned() });
        }
        is_readable
    });
    let control = control_file(programs, layout, &left).await?;
    loop {
        let said = run_validation(programs, layout, control.as_deref(), &left).await?;
        let found = take_rejected_settings(&said, &mut left, refused.is_empty(), programs.major);
        if found.is_empty() {
            return match said.last() {
                // The remaining error may only be caused by the removal of a rejected setting.
                Some(last) if refused.is_empty() => {
                    Err(PgError::UnexpectedResult { what: "check its settings", detail: last.text.clone() })
                }
                _ => Ok(refused),
            };
        }
        refused.extend(found);
    }
}

/// Returns all settings that the next start of PostgreSQL would read: the operator's files, overridden by hasup's
/// settings. `theirs` supplies the operator's settings if their files are not in the data directory yet.
pub fn effective_startup_settings(
    layout: &PostgresLayout,
    settings: &StaticSettings,
    theirs: Option<BTreeMap<String, String>>,
) -> BTreeMap<String, String> {
    let rendered = render_config(layout, settings, None);
    // The operator's file is included at this point.
    let (before, after) = rendered.split_once("include_if_exists ").unwrap_or(("", &rendered));
    let mut all = conf_file::parse_settings(before);
    all.extend(theirs.unwrap_or_else(|| file_settings(layout)));
    all.extend(ConfFile::read(&layout.shared_settings_file()).unwrap_or_default().settings);
    all.extend(conf_file::parse_settings(after));
    all.extend(auto_conf_settings(layout));
    all.retain(|name, _| !name.starts_with("include"));
    all
}

/// Returns the settings stored in the data directory, which a base backup includes.
pub fn data_dir_settings(layout: &PostgresLayout) -> BTreeMap<String, String> {
    let mut all = file_settings(layout);
    all.extend(auto_conf_settings(layout));
    all
}

/// Returns the settings in `postgresql.conf`. An unreadable file yields none, as the start itself reports that.
fn file_settings(layout: &PostgresLayout) -> BTreeMap<String, String> {
    ConfFile::read(&layout.pgdata.join("postgresql.conf")).unwrap_or_default().settings
}

fn auto_conf_settings(layout: &PostgresLayout) -> BTreeMap<String, String> {
    let text = fs::read_to_string(layout.pgdata.join("postgresql.auto.conf")).unwrap_or_default();
    conf_file::parse_settings(&strip_managed_settings(&text).1)
}

/// Returns the control file of the database in `layout`. Without a database, returns that of a new one if preload
/// libraries must be loaded, else `None`.
async fn control_file(
    programs: &PostgresPrograms,
    layout: &PostgresLayout,
    settings: &BTreeMap<String, String>,
) -> Result<Option<Vec<u8>>, PgError> {
    if data_dir_major_version(&layout.pgdata) == Some(programs.major)
        && let Ok(bytes) = fs::read(layout.pgdata.join(CONTROL_FILE))
    {
        return Ok(Some(bytes));
    }
    if !settings.iter().any(|(name, value)| name.eq_ignore_ascii_case(PRELOAD_SETTING) && !value.trim().is_empty()) {
        return Ok(None);
    }
    let folder = ScratchDir::create(layout, &[])?;
    let data = folder.0.join("data");
    let words = ["-N", "--no-instructions", "--wal-segsize=1", "--locale=C", "-A", "reject", "-D"];
    let args = words.into_iter().map(Into::into).chain([data.clone().into_os_string()]);
    let mut tool = ExternalCommand::new(programs.path("initdb"), args, INITDB_TIMEOUT);
    tool.run_as = layout.owner;
    tool.run().await?;
    let path = data.join(CONTROL_FILE);
    fs::read(&path).map(Some).map_err(file_error("read", &path))
}

/// A message that PostgreSQL printed, with its detail and hint.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ServerMessage {
    text: String,
    /// Whether PostgreSQL exited with this message.
    is_fatal: bool,
}

/// Runs PostgreSQL once to check `settings`. Returns its messages if it fails, and an empty list if it succeeds.
async fn run_validation(
    programs: &PostgresPrograms,
    layout: &PostgresLayout,
    control: Option<&[u8]>,
    settings: &BTreeMap<String, String>,
) -> Result<Vec<ServerMessage>, PgError> {
    let conf: String = settings.iter().map(|(name, value)| format!("{name} = {}\n", quote_conf_value(value))).collect();
    let version = format!("{}\n", programs.major);
    let mut files = vec![
        ("trial.conf", conf.as_bytes()),
        ("postgresql.auto.conf", b"".as_slice()),
        ("PG_VERSION", version.as_bytes()),
    ];
    files.extend(control.map(|control| (CONTROL_FILE, control)));
    let folder = ScratchDir::create(layout, &files)?;
    // A new node has no certificate yet, and PostgreSQL would stop at that error.
    let lacks_certificate =
        find_setting_key(settings, "ssl_cert_file").is_some_and(|name| !Path::new(&settings[&name]).is_file());
    let without_tls = lacks_certificate.then_some("ssl=off");
    let run = async |mode: Vec<&'static str>| {
        let place = [folder.0.display().to_string(), format!("config_file={}", folder.0.join("trial.conf").display())];
        let words = mode.into_iter().map(str::to_owned);
        let words = words.chain(["-D".to_owned(), place[0].clone(), "-c".to_owned(), place[1].clone()]);
        let words = words.chain(
            LOGGING_SETTINGS.iter().chain(&without_tls).flat_map(|setting| ["-c".to_owned(), (*setting).to_owned()]),
        );
        let mut tool = ExternalCommand::new(programs.path("postgres"), words, VALIDATION_RUN_TIMEOUT);
        tool.run_as = layout.owner;
        let mut lines = Vec::new();
        match tool.run_with(None, |line| lines.push(line.to_owned())).await {
            Ok(output) => Ok((Vec::new(), output)),
            Err(ExecError::Failed { .. }) => Ok((parse_messages(&lines), String::new())),
            Err(error) => Err(PgError::from(error)),
        }
    };
    let loads = control.is_some() && versions::PRELOAD_CHECK.contains(programs.major);
    let (mut said, printed) = run(vec!["-C", if loads { "shared_memory_size" } else { "port" }]).await?;
    if loads && let Ok(megabytes) = printed.trim().parse() {
        said.extend(check_shared_memory_size(megabytes, meminfo_bytes("MemTotal:"), settings));
    }
    if !said.is_empty() || loads || control.is_none() {
        return Ok(said);
    }
    // This run always fails, as there is no database. Only errors about the libraries, which are loaded first, count.
    let (mut said, _) = run(vec!["--single"]).await?;
    said.retain(|message| {
        ["could not access file", "could not load library"].iter().any(|of| message.text.starts_with(of))
    });
    Ok(said)
}

/// Returns the amount after `label` in `/proc/meminfo`, in bytes, or `None` if it is unknown.
pub(super) fn meminfo_bytes(label: &str) -> Option<u64> {
    let told = fs::read_to_string("/proc/meminfo").ok()?;
    let total = told.lines().find_map(|line| line.strip_prefix(label))?;
    total.trim().trim_end_matches(" kB").parse::<u64>().ok().map(|kilobytes| kilobytes << 10)
}

/// Returns an error message if `megabytes` of shared memory do not fit into this machine's `memory`. PostgreSQL itself
/// notices that only at startup.
fn check_shared_memory_size(
    megabytes: u64,
    memory: Option<u64>,
    settings: &BTreeMap<String, String>,
) -> Option<ServerMessage> {
    let (needed, memory) = (megabytes << 20, memory?);
    // The settings that make it large, the most likely first.
    let causes =
        ["shared_buffers", "max_connections", "max_locks_per_transaction", "max_prepared_transactions", "wal_buffers"];
    let name = causes.iter().find_map(|cause| find_setting_key(settings, cause)).filter(|_| needed >= memory)?;
    let text = format!(
        "\"{name}\" makes PostgreSQL reserve {} of memory, and this machine has {}",
        ByteSize(needed),
        ByteSize(memory)
    );
    Some(ServerMessage { text, is_fatal: true })
}

/// Groups the lines of PostgreSQL's standard error into messages, each with its detail and hint.
fn parse_messages(lines: &[String]) -> Vec<ServerMessage> {
    let mut found: Vec<ServerMessage> = Vec::new();
    for line in lines {
        let fatal =
            ["FATAL:  ", "PANIC:  ", "ERROR:  ", "postgres: "].iter().find_map(|label| line.strip_prefix(label));
        if let Some(text) = fatal.or_else(|| line.strip_prefix("LOG:  ")) {
            found.push(ServerMessage { text: text.to_owned(), is_fatal: fatal.is_some() });
        } else if let Some(more) = line.strip_prefix("DETAIL:  ").or_else(|| line.strip_prefix("HINT:  "))
            && let Some(last) = found.last_mut()
        {
            last.text = format!("{}. {more}", last.text.trim_end_matches('.'));
        }
    }
    found
}

/// Returns the settings in `left` that the messages `said` reject, and removes them from `left`. A setting that only
/// conflicts with others is detected only if `is_first`, because later rounds lack some settings.
fn take_rejected_settings(
    said: &[ServerMessage],
    left: &mut BTreeMap<String, String>,
    is_first: bool,
    major: u32,
) -> Vec<RejectedSetting> {
    let mut refused = Vec::new();
    for message in said {
        let text = message.text.trim_end_matches('.');
        let quoted: Vec<&str> = text.split('"').skip(1).step_by(2).collect();
        if let Some(name) = quoted.iter().find_map(|word| find_setting_key(left, word)) {
            left.remove(&name);
            // Omit the name of the temporary file, which is gone by the time this is shown.
            let mut said = text.split(" in file \"").next().unwrap_or(text).to_owned();
            if name.to_ascii_lowercase().starts_with("lc_") {
                said += ". Install this locale (on Debian: `apt-get install locales-all`), or set one that `locale -a` lists";
            }
            refused.push(RejectedSetting { name, message: said });
        } else if !message.is_fatal {
            continue;
        } else if let Some((name, library)) = quoted.iter().find_map(|path| remove_preload_library(left, path)) {
            let said = format!("{text}. {}, or remove it from {name}", packages::install_hint(&library, major));
            refused.push(RejectedSetting { name, message: said });
        } else if is_first
            && refused.is_empty()
            && let Some(name) = text
                .split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '.')
                .find_map(|word| find_setting_key(left, word))
        {
            left.remove(&name);
            refused.push(RejectedSetting { name, message: text.to_owned() });
        }
    }
    refused
}

/// Returns the key in `settings` that equals `word`, ignoring case.
fn find_setting_key(settings: &BTreeMap<String, String>, word: &str) -> Option<String> {
    settings.keys().find(|name| name.eq_ignore_ascii_case(word)).cloned()
}

/// Removes the library that PostgreSQL names by `path` from `shared_preload_libraries`. Returns the names of the
/// setting and of the library.
fn remove_preload_library(settings: &mut BTreeMap<String, String>, path: &str) -> Option<(String, String)> {
    let (name, value) = settings.iter_mut().find(|(name, _)| name.eq_ignore_ascii_case(PRELOAD_SETTING))?;
    let wanted = library_name(path);
    let all: Vec<&str> = value.split(',').collect();
    let kept: Vec<&str> = all.iter().copied().filter(|library| library_name(library) != wanted).collect();
    if kept.len() == all.len() {
        return None;
    }
    let kept = kept.join(",");
    *value = kept;
    Some((name.clone(), wanted.to_owned()))
}

/// Extracts the bare library name from a reference in a setting or function, such as `$libdir/postgis-3`, `"pg_cron"`
/// or `/usr/lib/x/pgaudit.so`.
pub(crate) fn library_name(path: &str) -> &str {
    let path = path.trim().trim_matches('"');
    let name = path.rsplit('/').next().unwrap_or(path);
    name.strip_suffix(".so").unwrap_or(name)
}

/// A temporary directory for a trial run of PostgreSQL, removed on drop.
pub(crate) struct ScratchDir(PathBuf);

impl ScratchDir {
    /// Creates the temporary directory with `files`, owned by the owner of `layout`.
    pub(crate) fn create(layout: &PostgresLayout, files: &[(&str, &[u8])]) -> Result<Self, PgError> {
        let path = Path::new(TEMP_PARENT_DIR).join(format!("hasup-{}", uuid::Uuid::new_v4().simple()));
        let make_dir =
            |path: &Path| DirBuilder::new().mode(0o700).create(path).map_err(file_error("create directory", path));
        make_dir(&path)?;
        let folder = Self(path);
        for (name, bytes) in files {
            let file = folder.0.join(name);
            if let Some(parent) = file.parent().filter(|parent| *parent != folder.0) {
                make_dir(parent)?;
                layout.set_owner(parent)?;
            }
            write_volatile(&file, bytes).map_err(file_error("write", &file))?;
            layout.set_owner(&file)?;
        }
        // Change the owner last, so that the other user cannot add files before then.
        layout.set_owner(&folder.0)?;
        Ok(folder)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tracing::debug!(%error, folder = %self.0.display(), "could not remove a temporary directory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn error_messages_are_attributed_to_their_settings() {
        let lines = [
            "LOG:  skipping missing configuration file \"/tmp/x/postgresql.auto.conf\"",
            "LOG:  unrecognized configuration parameter \"wrk_mem\" in file \"/tmp/x/trial.conf\" line 1",
            "LOG:  invalid value for parameter \"TimeZone\": \"work_mem\"",
            "LOG:  invalid value for parameter \"work_mem\": \"16 Mb\"",
            "HINT:  Valid units for this parameter are \"B\" and \"kB\".",
            "FATAL:  configuration file \"/tmp/x/trial.conf\" contains errors",
        ];
        let mut left =
            settings_map(&[("wrk_mem", "1"), ("work_mem", "16 Mb"), ("timezone", "work_mem"), ("jit", "off")]);
        let found = take_rejected_settings(&parse_messages(&lines.map(str::to_owned)), &mut left, true, 15);
        let told: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(
            told,
            [
                "wrk_mem: unrecognized configuration parameter \"wrk_mem\"",
                "timezone: invalid value for parameter \"TimeZone\": \"work_mem\"",
                "work_mem: invalid value for parameter \"work_mem\": \"16 Mb\". Valid units for this parameter are \"B\" and \"kB\"",
            ]
        );
        assert_eq!(left, settings_map(&[("jit", "off")]));
    }

    #[test]
    fn only_the_missing_preload_library_is_removed() {
        let mut left = settings_map(&[(PRELOAD_SETTING, "pg_stat_statements, \"$libdir/pg_cron\",x")]);
        let said = ["FATAL:  could not access file \"$libdir/pg_cron\": No such file or directory".to_owned()];
        let found = take_rejected_settings(&parse_messages(&said), &mut left, true, 15);
        assert!(found.len() == 1 && found[0].message.contains("`postgresql-15-cron`"), "{found:?}");
        assert_eq!(left, settings_map(&[(PRELOAD_SETTING, "pg_stat_statements,x")]));
        assert!(
            take_rejected_settings(&parse_messages(&said), &mut left, true, 15).is_empty(),
            "it is in no setting any more"
        );
    }
}
