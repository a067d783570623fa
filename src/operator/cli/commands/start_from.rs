//! `hasup start --from`: restores a cluster from its backups on a new machine.
//!
//! The command checks everything that it can, restores, and only then hands over to the daemon, see
//! [`RestoreJournal`]. It only reads the target, with the privileges of hasup's user, and keeps no credentials for
//! it. After an interruption it starts over, unless everything has been fetched.

mod catalog;
mod database;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use hasup_api::backup::BackupRequest;
use hasup_api::request::NodeRequest;
use hasup_api::restored::RestoreOrigin;
use hasup_backup::catalog::{RestoreChoice, WalPoint};
use hasup_backup::keys::{self, FormatError, KeysBackup, KeysError};
use hasup_backup::storage::Storage;
use hasup_backup::target::{Location, Target, TargetMarker};
use hasup_base::config::NodeConfig;
use hasup_base::sys::fs::ensure_dir;
use hasup_base::sys::optional;
use hasup_base::sys::unprivileged::{self, UnprivilegedUser, run_unprivileged};
use hasup_consul::snapshot::backup::{parse_acl_mode, restore_commands};
use hasup_data_dir::init_request::{InitRequest, require_fit_as_first_node};
use hasup_data_dir::lock::DaemonLock;
use hasup_ha::options;
use hasup_ha::record::ClusterOptions;
use hasup_postgres::offline_recovery::LIBRARIES_SETTING;
use hasup_restore::start_from::{RestoreJournal, work_dir};
use nix::unistd::geteuid;

use self::database::DatabaseRestore;
use super::backup_target::TargetFlags;
use super::cluster::format_response;
use super::restore_choice::ChoiceFlags;
use super::restore_files::FilesRestore;
use super::{declared, recovery_key};
use crate::CliError;
use crate::args::{Cli, NodeFlags};
use crate::commands::backup_time::{OnDoubt, check_backup_time};
use crate::host::local;
use crate::host::local::LocalSettings;
use crate::host::privileges::{block_on_unprivileged, select_unprivileged_user};
use crate::output::responses::OutputWriter;
use crate::output::responses::print_escaped_to_stderr;
use crate::past_time::{echo_time_flag, format_utc_and_local, parse_past_time};

/// The id of the group `nogroup`, which owns nothing.
const NO_GROUP: u32 = 65_534;

/// The flags of `hasup start` that restore a cluster from its backups.
#[derive(Debug, Args)]
#[command(next_help_heading = "Restore from a backup", mut_group("choice", |group| group.requires("from")))]
pub struct FromFlags {
    /// Restore the cluster whose backups are in this directory, s3:// or sftp:// target
    ///
    /// The result is a new cluster, which is on hold until you confirm that the original is gone. With --adopt, the
    /// database is not restored. See `hasup manual restore-cluster`.
    #[arg(long, value_name = "TARGET")]
    pub(crate) from: Option<String>,
    /// Restore the state at this time instead of the newest, like "2026-03-01 14:05" or "2 hours ago"
    #[arg(long, value_name = "TIME", requires = "from")]
    at: Option<String>,
    #[command(flatten)]
    choice: ChoiceFlags,
    /// If WAL is damaged or missing, restore what comes before it and lose all later commits
    #[arg(long, requires = "from", conflicts_with_all = ["at", "lsn", "restore_point"])]
    accept_damaged_wal: bool,
    /// File with the key that `hasup backup enable` printed, for an encrypted target, declared.toml and mirrored files
    #[arg(long, value_name = "FILE", requires = "from")]
    recovery_key_file: Option<PathBuf>,
    /// Leave out declared.toml and the mirrored directories, and use the recovery key only for an encrypted target
    #[arg(long, requires = "recovery_key_file")]
    skip_files: bool,
    #[command(flatten)]
    access: TargetFlags,
}

impl FromFlags {
    fn to_choice(&self) -> RestoreChoice {
        RestoreChoice { accepts_damaged_wal: self.accept_damaged_wal, ..self.choice.to_choice() }
    }
}

fn refusal(problem: impl std::fmt::Display) -> CliError {
    CliError::Refused(format!("{problem:#}. Nothing was changed"))
}

/// Runs `work` on the storage of `target`, as hasup's user.
fn with_storage<T: Send>(
    target: &Target,
    work: impl AsyncFnOnce(&Storage) -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    block_on_unprivileged(async || {
        let scratch = tempfile::tempdir().context("create a temporary directory")?;
        work(&Storage::open(target, scratch.path())?).await
    })
}

/// A backup target that has been found to hold a cluster's backups.
pub(crate) struct RestoreSource<'a> {
    flags: &'a FromFlags,
    target: Target,
    marker: TargetMarker,
    at_ms: Option<u64>,
    /// Whether the operator supplies the database with `--adopt`.
    is_adoption: bool,
}

impl<'a> RestoreSource<'a> {
    /// Reads the marker of the target that `flags` name, and adapts `node` and hasup's user to the kind of cluster.
    /// Returns `None` without `--from`, or if the node exists already and so needs no target.
    pub(crate) fn open(
        cli: &Cli,
        flags: &'a FromFlags,
        node: &mut NodeFlags,
        is_adoption: bool,
    ) -> Result<Option<Self>, CliError> {
        let Some(text) = &flags.from else { return Ok(None) };
        let config = LocalSettings::load_for_start_or_join(&cli.reach, node)?.config;
        if hasup_data_dir::is_member(&config.data_dir) {
            // The flags are saved again.
            node.no_postgres |= !config.has_database;
            return Ok(None);
        }
        let at_ms = flags.at.as_deref().map(parse_past_time).transpose();
        let at_ms = at_ms.map_err(|error| CliError::Usage(format!("--at: {error}. Nothing was changed")))?;
        echo_time_flag("--at", at_ms, cli.reach.json)?;
        let mut target = flags.access.resolve(text)?;
        let marker = read_marker(cli, node, &target)?.ok_or_else(|| {
            refusal(format!(
                "{} holds no backups of hasup, or has lost hasup.json. Check the path, and that it is mounted. Without \
                 that file, only pgBackRest restores the database: see `hasup manual backup`",
                target.location
            ))
        })?;
        let key_file = flags.recovery_key_file.as_deref();
        target.passphrase = recovery_key::passphrase_of_target(cli, &config, &marker, key_file).map_err(refusal)?;
        if marker.has_database && !config.has_database {
            return Err(refusal("the backups are of a cluster with PostgreSQL, but no_postgres is set. Remove it"));
        }
        if !marker.has_database && is_adoption {
            return Err(refusal("the backups are of a cluster without PostgreSQL, which cannot adopt a database"));
        }
        if (is_adoption || !marker.has_database) && !flags.to_choice().is_empty() {
            return Err(refusal(
                "no database is restored, so --backup, --lsn, --restore-point and --accept-damaged-wal do not apply",
            ));
        }
        if !marker.has_database {
            node.no_postgres = true;
            select_unprivileged_user(cli, node)?;
        }
        Ok(Some(Self { flags, target, marker, at_ms, is_adoption }))
    }

    /// Checks, without changing anything, that the restore can succeed on the node with the settings `config`.
    pub(crate) fn check(self, cli: &'a Cli, config: &NodeConfig) -> Result<CheckedRestore<'a>, CliError> {
        require_fit_as_first_node(config).map_err(|error| CliError::Usage(error.to_string()))?;
        if let Some(error) = hasup_net::ports::test_bind_node_ports(config).first() {
            return Err(CliError::Refused(error.to_string()));
        }
        let journal = run_unprivileged(|| RestoreJournal::load(&config.data_dir))?;
        let steps = match journal {
            Some(journal) if journal.request == self.request() => None,
            Some(journal) => {
                return Err(refusal(format!(
                    "{} holds a restore with other flags ({}). Run that command again, or discard it with \
                     `hasup destroy --yes`",
                    config.data_dir.display(),
                    journal.request
                )));
            }
            None => Some(self.plan_steps(cli, config)?),
        };
        Ok(CheckedRestore { cli, source: self, steps })
    }

    fn request(&self) -> String {
        let at = self.flags.at.as_ref().map(|at| format!(" --at {at:?}")).unwrap_or_default();
        let key = if self.flags.recovery_key_file.is_some() { " --recovery-key-file" } else { "" };
        let key = if self.flags.skip_files { " --recovery-key-file --skip-files" } else { key };
        let RestoreChoice { backup, point, accepts_damaged_wal } = self.flags.to_choice();
        let backup = backup.map(|label| format!(" --backup {label}")).unwrap_or_default();
        let point = match point {
            Some(WalPoint::Lsn(lsn)) => format!(" --lsn {lsn}"),
            Some(WalPoint::RestorePoint(name)) => format!(" --restore-point {name:?}"),
            None if accepts_damaged_wal => " --accept-damaged-wal".to_owned(),
            None => String::new(),
        };
        format!(
            "--from {}{at}{point}{backup}{key}{}",
            self.target.location,
            if self.is_adoption { " --adopt" } else { "" }
        )
    }

    fn plan_steps(&self, cli: &Cli, config: &NodeConfig) -> Result<RestoreSteps, CliError> {
        let has_database = self.marker.has_database && !self.is_adoption;
        let choice = self.flags.to_choice();
        let check =
            async |storage: &Storage| DatabaseRestore::check(storage, &self.target, config, self.at_ms, &choice).await;
        let mut database = has_database.then(|| with_storage(&self.target, check)).transpose().map_err(refusal)?;
        let (keys, files) = self.choose_keys_and_files(cli, config, self.at_ms).map_err(refusal)?;
        if let Some((database, list)) = database.as_mut().zip(keys.header.postgres.settings.get(LIBRARIES_SETTING)) {
            database.libraries.clone_from(list);
        }
        let declared_dir = declared::declarations_dir(&cli.reach, config).filter(|_| geteuid().is_root());
        Ok(RestoreSteps { database, keys, files, declared_dir })
    }

    /// Fetches the backup of the keys for `at_ms`, and checks the one of the files.
    fn choose_keys_and_files(
        &self,
        cli: &Cli,
        config: &NodeConfig,
        at_ms: Option<u64>,
    ) -> anyhow::Result<(KeysBackup, Option<FilesRestore>)> {
        let has_database = self.marker.has_database && !self.is_adoption;
        // No time names a backup of both the keys and the files, so one that names either must be accepted for both.
        let names_files = match at_ms {
            Some(at_ms) if self.flags.recovery_key_file.is_some() && !self.flags.skip_files => {
                super::restore_files::has_backup_at(&self.target, at_ms)?
            }
            Some(_) | None => false,
        };
        let on_doubt = if has_database || names_files { OnDoubt::Warn } else { OnDoubt::Refuse };
        let keys =
            with_storage(&self.target, async |storage| fetch_keys(storage, at_ms, has_database, on_doubt).await)?;
        let on_doubt = if at_ms == Some(keys.header.taken_at_ms) { OnDoubt::Warn } else { on_doubt };

        let release = &keys.header.release;
        let losses = options::apply_option_changes(&ClusterOptions::for_new_cluster(), &keys.header.options)
            .map_err(|error| anyhow::anyhow!(error.to_string()))
            .and_then(|_| Ok(restore_commands(&keys.snapshot, parse_acl_mode(&keys.header.acl_mode)?)?))
            .with_context(|| format!("the backup that hasup {release} wrote cannot be restored"))?
            .losses;
        if !losses.is_empty() {
            print_escaped_to_stderr(&format!("warning: these records of Consul's tables are not restored: {losses}"))?;
        }
        let files = match &self.flags.recovery_key_file {
            Some(_) if self.flags.skip_files => Ok(None),
            Some(key_file) => FilesRestore::check(&self.target, key_file, at_ms, on_doubt, &cli.reach, config),
            None => super::restore_files::warn_if_left_behind(&self.target).map(|()| None),
        };
        Ok((keys, files?))
    }
}

/// Reads the target's marker. Which user hasup runs as depends on the marker, so a directory that the likeliest one
/// cannot read is tried as its owner.
fn read_marker(cli: &Cli, node: &NodeFlags, target: &Target) -> Result<Option<TargetMarker>, CliError> {
    let read = || with_storage(target, async |storage| Ok(storage.read_marker().await?));
    let first = read();
    let (Err(_), Location::Directory { path }, Some(user)) =
        (&first, &target.location, unprivileged::unprivileged_user())
    else {
        return first.map_err(refusal);
    };
    let owner = fs::metadata(path).map_or(0, |found| found.uid());
    if [0, user.uid].contains(&owner) {
        return first.map_err(refusal);
    }
    let owner = UnprivilegedUser { name: owner.to_string(), uid: owner, gid: NO_GROUP, groups: Vec::new() };
    unprivileged::set_unprivileged_user(owner).context("read the target as its owner")?;
    let second = read();
    select_unprivileged_user(cli, node)?;
    second.or(first).map_err(refusal)
}

/// Downloads the newest intact backup of the store that was taken by `at_ms`.
async fn fetch_keys(
    storage: &Storage,
    at_ms: Option<u64>,
    has_database: bool,
    on_doubt: OnDoubt,
) -> anyhow::Result<KeysBackup> {
    let objects = keys::list(storage).await?;
    let times: Vec<_> = objects.iter().map(|object| object.taken_at_ms).collect();
    if let Some(warning) = check_backup_time("the keys and settings", &times, at_ms, on_doubt)? {
        print_escaped_to_stderr(&warning)?;
    }
    let candidates = match keys::candidates(&objects, at_ms) {
        // The database can reach further back than the keys, and must stay restorable.
        Err(KeysError::TooEarly { .. }) if has_database => {
            print_escaped_to_stderr("warning: no backup of the keys is as old as that time. The oldest one is used")?;
            Vec::new()
        }
        candidates => candidates?,
    };
    let later = objects.iter().filter(|object| has_database && !candidates.contains(object));
    for object in candidates.iter().chain(later) {
        match keys::download(storage, object).await {
            Err(error @ KeysError::Unusable { reason: FormatError::Damaged(_), .. }) => {
                print_escaped_to_stderr(&format!("warning: {error}. The next one is tried"))?;
            }
            downloaded => return Ok(downloaded?),
        }
    }
    anyhow::bail!(
        "every backup of the keys for that time is damaged. A database can be restored with pgBackRest alone, see \
         `hasup manual backup`, and then adopted with `hasup start --adopt`"
    )
}

struct RestoreSteps {
    database: Option<DatabaseRestore>,
    keys: KeysBackup,
    files: Option<FilesRestore>,
    /// The directory of `declared.toml`, if this process is root and knows it.
    declared_dir: Option<PathBuf>,
}

/// A restore that has passed its checks.
pub(crate) struct CheckedRestore<'a> {
    cli: &'a Cli,
    source: RestoreSource<'a>,
    /// The work to do, or `None` if an earlier run has fetched everything.
    steps: Option<RestoreSteps>,
}

impl CheckedRestore<'_> {
    /// Restores into the node's directories, which must exist. Afterwards the daemon can create the cluster.
    pub(crate) fn run(self, config: &NodeConfig) -> Result<(), CliError> {
        let data_dir = &config.data_dir;
        let _lock =
            run_unprivileged(|| DaemonLock::acquire(data_dir)).map_err(|error| CliError::Refused(error.to_string()))?;
        let restored = self.steps.map_or(Ok(()), |steps| steps.run(self.cli, &self.source, config));
        restored
            .context("the restore failed, and no cluster was started. Correct the cause and run the command again")?;
        if config.has_database && !self.source.is_adoption {
            run_unprivileged(|| database::move_into_place(config))?;
        }
        Ok(())
    }
}

impl RestoreSteps {
    fn run(mut self, cli: &Cli, source: &RestoreSource<'_>, config: &NodeConfig) -> anyhow::Result<()> {
        let data_dir = &config.data_dir;
        run_unprivileged(|| {
            // The request of an earlier `hasup start` would create an empty cluster.
            InitRequest::remove(data_dir)?;
            ensure_dir(&work_dir(data_dir), 0o700).context("create the directory of the restore")
        })?;
        let stage =
            |database: &DatabaseRestore| block_on_unprivileged(async || database.stage(&source.target, config).await);
        let staged = self.database.as_ref().map(stage).transpose()?;
        if let Some(staged) = staged.as_ref().filter(|staged| staged.is_time_from_replay) {
            (self.keys, self.files) = source.choose_keys_and_files(cli, config, Some(staged.at_ms))?;
        }
        let origin = RestoreOrigin {
            target: source.target.location.to_string(),
            cluster_id: source.marker.cluster_id.clone(),
            database_at_ms: staged.as_ref().map(|staged| staged.at_ms),
            keys_at_ms: self.keys.header.taken_at_ms,
            files_at_ms: None,
            not_restored: hasup_backup::keys::not_restored(&self.keys.header),
        };
        let paused_archiving = staged.map(|staged| staged.paused_archiving).unwrap_or_default();
        let was_encrypted = source.target.passphrase.is_some();
        let mut journal = RestoreJournal { request: source.request(), origin, paused_archiving, was_encrypted };
        if let Some(dir) = &self.declared_dir {
            // `hasup root` starts before the daemon can tell it about the hold.
            let mark = |()| hasup_services::mark_restore_hold(&dir.join("declared.toml"), true);
            ensure_dir(dir, 0o755).and_then(mark).context("put the declarations on hold")?;
        }
        journal.origin.files_at_ms = self.files.map(FilesRestore::run).transpose()?;
        run_unprivileged(|| journal.save(data_dir, &self.keys))
    }
}

/// Refuses a `start` or `join` that would mix a restore with something else. `is_restore` says whether it has `--from`.
pub(crate) fn refuse_mixed_attempts(data_dir: &Path, before: &InitRequest, is_restore: bool) -> Result<(), CliError> {
    let was_restore =
        run_unprivileged(|| optional::exists(work_dir(data_dir))).context("inspect the data directory")?;
    let command = match (was_restore, is_restore) {
        (true, false) => "`hasup start --from`",
        (false, true) if hasup_data_dir::is_member(data_dir) && *before != InitRequest::Run => {
            "`hasup start` without --from"
        }
        _ => return Ok(()),
    };
    Err(CliError::Refused(format!(
        "{} holds a node whose {command} did not finish. Nothing was changed. Run that command again, or delete the \
         node first with `hasup destroy --yes`",
        data_dir.display()
    )))
}

/// Returns the report of a finished restore, with the operator's next steps. `password_file` is set if hasup manages
/// the application's role.
pub(crate) fn describe_restore(origin: &RestoreOrigin, password_file: Option<&Path>) -> String {
    let mut text = format!("Restored cluster {} from {} as a new cluster:\n", origin.cluster_id, origin.target);
    if let Some(at_ms) = origin.database_at_ms {
        text += &format!("  database           as of {}\n", format_utc_and_local(at_ms));
    }
    text += &format!("  keys and settings  as of {}\n", format_utc_and_local(origin.keys_at_ms));
    text += &match origin.files_at_ms {
        Some(at_ms) => format!("  files              as of {}\n", format_utc_and_local(at_ms)),
        None => {
            "  files              not restored: the target has none, or --recovery-key-file was not used for them\n"
                .to_owned()
        }
    };
    text += "\nNot restored:\n";
    text.extend(origin.not_restored.iter().map(|line| format!("  - {line}\n")));
    text += "\nIt is on hold: services, hooks, virtual addresses, Consul checks, notifications, subscriptions and \
             archive_command are off.\nOnce the original is gone for good, run `hasup restore --confirm-original-gone`.\n";
    if let Some(file) = password_file {
        text += &format!(
            "The role app keeps its password, which the backup holds only as a hash. Write it into {}, or set a new one \
             with `hasup password --generate`.\n",
            file.display()
        );
    }
    text
}

/// Runs `hasup restore --confirm-original-gone`.
pub(crate) async fn end_hold(cli: &Cli, out: OutputWriter) -> Result<ExitCode, CliError> {
    let response = local::client(cli)?.request(&NodeRequest::Backup(BackupRequest::EndHold)).await?;
    out.print(&response, &format_response(&response))?;
    Ok(ExitCode::SUCCESS)
}
