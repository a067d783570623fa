//! The driver of pgBackRest, which copies, compresses and checksums database backups and WAL. No other module names it.
//!
//! The engine runs as the caller's user, which must be PostgreSQL's and never root. It reads only its own configuration
//! file, so that an operator's use of pgBackRest on the same machine is independent of it.

mod config;
mod info;
pub mod inspect;
mod node_config;
mod rerun;
mod restore;
pub mod versions;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use hasup_base::sys::exec::{ExecError, ExternalCommand, OperationLock};
use hasup_base::sys::fs::{remove_durably, write_durably};

pub use self::config::LocalPostgres;
pub use self::node_config::NodeConfig;
pub use self::restore::{FetchedWal, RestoreOptions};
use self::versions::EngineVersion;
use crate::catalog::{BackupKind, DatabaseBackup, RestoreFault, RestorePlan, Stanza};
use crate::target::{Location, Target};

const PROGRAM: &str = "pgbackrest";
/// The directories in which the program is looked for.
const SEARCH_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
const STANZA: &str = "hasup";
const CONFIG_NAME: &str = "pgbackrest.conf";
const BACKUP_LOCK_NAME: &str = "backup.lock";

/// Timeout for a command that transfers little.
const SHORT_TIMEOUT: Duration = Duration::from_secs(40);
/// Timeout for archiving one WAL segment. With 16 MB segments, it allows for a target as slow as 100 kB/s.
const PUSH_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for deleting backups, which takes a request for each object on an SFTP server.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// Timeout for a backup or a restore as a whole.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// The longest time without a finished file in a backup or a restore. Files have at most 1 GB.
const TRANSFER_PROGRESS_TIMEOUT: Duration = Duration::from_secs(3600);
/// The exit status if the archive has a different file of the same name.
const DUPLICATE_STATUS: i32 = 45;
/// The exit status if a directory that must be empty is not.
const NOT_EMPTY_STATUS: i32 = 40;
/// The engine's exit status for a missing file.
const MISSING_STATUS: i32 = 55;

/// A failure of the engine.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("pgBackRest is not installed. Install the package `pgbackrest`")]
    NotInstalled,
    #[error(
        "pgBackRest {installed} is installed, but {feature} needs {needed} or later. Upgrade the package `pgbackrest` on \
         all data nodes, for example from postgresql.org's repository"
    )]
    TooOld { installed: EngineVersion, feature: String, needed: EngineVersion },
    /// The archive has a WAL file of the same name with other contents.
    #[error("the archive already has a different {name}. Another copy of this database may be writing to the target")]
    Duplicate { name: String },
    #[error("pgBackRest could not {action}: a directory in the way is not empty")]
    NotEmpty { action: &'static str },
    #[error("pgBackRest could not {action}: {message}")]
    Failed { action: &'static str, message: String },
    /// The target has responded, and an object in it is missing or has wrong contents. No other error proves a loss.
    #[error("database/{path} in the target is missing or damaged: {message}")]
    Damaged { path: String, message: String },
    #[error("pgBackRest did not {action} within {} s. The target is too slow or does not respond", .timeout.as_secs())]
    Timeout { action: &'static str, timeout: Duration },
    #[error(
        "the backup target's {0} contains a line break or starts or ends with a space, which pgBackRest cannot read"
    )]
    UnusableValue(&'static str),
    #[error("the backup target was changed meanwhile. Try again")]
    TargetChanged,
    #[error("could not write {}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    /// The target can be read, but its contents cannot be restored as planned.
    #[error(transparent)]
    Fault(#[from] RestoreFault),
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> EngineError {
    move |source| EngineError::File { path: path.to_owned(), source }
}

/// The engine with its configuration for one target.
#[derive(Debug, Clone)]
pub struct Engine {
    dir: PathBuf,
    /// The lock of a running backup, which all targets of a node share.
    backup_lock: PathBuf,
    stanza: Stanza,
    /// The server that is backed up. The configuration file names it only for the first stanza.
    source: Option<LocalPostgres>,
}

impl Engine {
    /// Returns the engine whose configuration and locks are in the private directory `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        let dir = dir.into();
        Self { backup_lock: dir.join(BACKUP_LOCK_NAME), dir, stanza: Stanza::default(), source: None }
    }

    /// Returns the directory with the engine's configuration.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns an engine that can write the backups and the WAL of `source` to any stanza.
    #[must_use]
    pub fn with_source(self, source: Option<LocalPostgres>) -> Self {
        Self { source, ..self }
    }

    /// Returns an engine that works on `stanza` instead of the first one.
    #[must_use]
    pub fn in_stanza(&self, stanza: Stanza) -> Self {
        Self { stanza, ..self.clone() }
    }

    fn config_file(&self) -> PathBuf {
        self.dir.join(CONFIG_NAME)
    }

    /// Returns whether [`NodeConfig::make_current`] has removed this engine's configuration.
    pub fn is_replaced(&self) -> bool {
        matches!(self.config_file().try_exists(), Ok(false))
    }

    /// Writes the configuration, with the target's secrets, for the current user only. `source` is needed only to write
    /// to the target. Blocks on the disk.
    ///
    /// # Errors
    /// A file cannot be written, or the target has a value that the configuration cannot express.
    pub fn configure(&self, target: &Target, source: Option<&LocalPostgres>) -> Result<(), EngineError> {
        hasup_base::sys::fs::ensure_dir(&self.dir, 0o700).map_err(file_error(&self.dir))?;
        for (path, contents) in config::render(self, target, source)? {
            match contents {
                Some(text) if fs::read(&path).is_ok_and(|old| old == text.as_bytes()) => {}
                Some(text) => write_durably(&path, text.as_bytes(), 0o600).map_err(file_error(&path))?,
                None => drop(remove_durably(&path).map_err(file_error(&path))?),
            }
        }
        Ok(())
    }

    /// Checks that the installed engine supports `location` and PostgreSQL's major version, and returns its release.
    ///
    /// # Errors
    /// The engine is missing or too old.
    pub async fn check_installed(location: &Location, postgres_major: u32) -> Result<EngineVersion, EngineError> {
        let installed = installed_version().await?;
        installed.check_support(location, postgres_major)?;
        Ok(installed)
    }

    /// Checks that the engine can reach the target.
    ///
    /// # Errors
    /// The target cannot be listed.
    pub async fn check_target(&self) -> Result<(), EngineError> {
        self.run(Invocation::new("reach the target", "repo-ls", SHORT_TIMEOUT), |_| {}).await.map(drop)
    }

    /// Prepares the target for the running primary. Does nothing if it is prepared already.
    ///
    /// # Errors
    /// Fails if the target cannot be written, or has backups of another database.
    pub async fn prepare_target(&self) -> Result<(), EngineError> {
        self.run(Invocation::new("prepare the target", "stanza-create", SHORT_TIMEOUT), |_| {}).await.map(drop)
    }

    /// Archives the WAL segment or timeline history at `path`. Succeeds if the archive has the same file already.
    ///
    /// # Errors
    /// [`EngineError::Duplicate`] if the archive has a different file of that name.
    pub async fn archive(&self, path: &Path) -> Result<(), EngineError> {
        let mut invocation = Invocation::new("archive a WAL file", "archive-push", PUSH_TIMEOUT);
        invocation.args.push(path.into());
        self.run(invocation, |_| {}).await.map(drop)
    }

    /// Backs up the running primary at low priority. Reports the percentage done. The
    /// caller must archive the WAL that the backup needs. Dropping the future stops the backup; the next full one
    /// resumes it.
    ///
    /// # Errors
    /// The backup failed. Earlier backups are unharmed.
    pub async fn back_up(&self, kind: BackupKind, progress: impl FnMut(f64)) -> Result<(), EngineError> {
        let action = "back up the database";
        // A backup that a killed daemon left running is stopped, as nobody would stop it when the lease ends.
        let lock = OperationLock::acquire(&self.backup_lock, "backup", SHORT_TIMEOUT).await;
        let mut invocation = Invocation::transfer(action, "backup");
        invocation.lock = Some(lock.map_err(|error| EngineError::Failed { action, message: error.to_string() })?);
        invocation.is_low_priority = true;
        invocation.args.push("--no-expire-auto".into());
        invocation.args.push(match kind {
            BackupKind::Full => "--type=full".into(),
            BackupKind::Incremental => "--type=incr".into(),
        });
        self.run(invocation, progress).await.map(drop)
    }

    /// Deletes the backups and the WAL before the newest full backup that is older than `retention_days`.
    ///
    /// # Errors
    /// The target cannot be read or changed.
    pub async fn expire(&self, retention_days: u32) -> Result<(), EngineError> {
        let mut invocation = Invocation::new("expire old backups", "expire", EXPIRY_TIMEOUT);
        invocation.args.push(format!("--repo1-retention-full={retention_days}").into());
        self.run(invocation, |_| {}).await.map(drop)
    }

    /// Deletes the stanza with all of its backups and WAL.
    ///
    /// # Errors
    /// The target cannot be read or changed.
    pub async fn delete_stanza(&self) -> Result<(), EngineError> {
        let action = "delete an expired stanza";
        self.run(Invocation::new(action, "stop", SHORT_TIMEOUT), |_| {}).await?;
        let mut invocation = Invocation::new(action, "stanza-delete", EXPIRY_TIMEOUT);
        // The engine would otherwise wait for PostgreSQL to stop, which no longer uses this stanza.
        invocation.args.push("--force".into());
        self.run(invocation, |_| {}).await.map(drop)
    }

    /// Lists the completed backups in the target, oldest first.
    ///
    /// # Errors
    /// The target cannot be read, or was never prepared.
    pub async fn backups(&self) -> Result<Vec<DatabaseBackup>, EngineError> {
        let mut invocation = Invocation::new(info::ACTION, "info", SHORT_TIMEOUT);
        invocation.args.push("--output=json".into());
        info::parse_backups(&self.run(invocation, |_| {}).await?, self.stanza)
    }

    /// Copies the files of the plan's backup into the empty or missing directory `destination`, and verifies their
    /// checksums. Reports the percentage done. Writes no signal file and no recovery settings: the caller starts
    /// recovery with [`Self::recovery_settings`], and judges its outcome with [`FetchedWal`].
    ///
    /// # Errors
    /// The target cannot be read, or the disk is full. [`EngineError::Fault`] if a file of the backup is damaged.
    pub async fn restore(
        &self,
        plan: &RestorePlan,
        destination: &Path,
        options: &RestoreOptions,
        progress: impl FnMut(f64),
    ) -> Result<(), EngineError> {
        restore::copy_backup(self, plan, destination, options, progress).await
    }

    /// Prepares the fetching of WAL for a backup restored in `destination`, in a directory beside it that the caller
    /// deletes. Returns PostgreSQL's settings with which it recovers according to `plan`. The values are not quoted.
    /// The caller chooses `recovery_target_action`.
    ///
    /// # Errors
    /// The engine is not installed, or that directory cannot be written.
    pub fn recovery_settings(
        &self,
        plan: &RestorePlan,
        destination: &Path,
    ) -> Result<Vec<(&'static str, String)>, EngineError> {
        restore::recovery_settings(self, plan, destination)
    }

    async fn run(&self, invocation: Invocation, mut progress: impl FnMut(f64)) -> Result<String, EngineError> {
        self.run_logged(invocation, |line| info::parse_percent(line).into_iter().for_each(&mut progress)).await
    }

    /// Runs the engine, and again after the failures that [`rerun`] knows to pass. Passes each line of its log to
    /// `on_log`, and returns its output.
    async fn run_logged(
        &self,
        mut invocation: Invocation,
        mut on_log: impl FnMut(&str),
    ) -> Result<String, EngineError> {
        let (mut reruns, started_at) = (rerun::Reruns::default(), tokio::time::Instant::now());
        let read_config = || async { tokio::fs::read(self.config_file()).await.ok().map(zeroize::Zeroizing::new) };
        loop {
            let (mut symptoms, config) = (rerun::Symptoms::default(), read_config().await);
            let result = self.run_once(&invocation, reruns.zone_variable(), &mut symptoms, &mut on_log).await;
            match &result {
                // This command reports a target's failure only in its output.
                Ok(output) if invocation.command == "info" => symptoms.observe(output),
                Ok(_) => return result,
                Err(_) => {}
            }
            // Without its configuration, the engine reports a missing file, as it does for damage.
            if self.is_replaced() {
                return Err(EngineError::TargetChanged);
            }
            let has_new_key = read_config().await != config;
            let Some(pause) = reruns.next(&symptoms, started_at.elapsed(), has_new_key) else { return result };
            if invocation.command == "restore" && !invocation.args.iter().any(|arg| arg == "--delta") {
                invocation.args.push("--delta".into());
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn run_once(
        &self,
        invocation: &Invocation,
        zone: String,
        symptoms: &mut rerun::Symptoms,
        mut on_log: impl FnMut(&str),
    ) -> Result<String, EngineError> {
        let Invocation { action, command, ref args, timeout, progress_timeout, is_low_priority, .. } = *invocation;
        // Variables in the environment would override the configuration file. An operator's timeouts for sessions must
        // not end a backup.
        let sessions = "PGOPTIONS=-c statement_timeout=0 -c lock_timeout=0 -c idle_session_timeout=0";
        let mut words: Vec<OsString> = vec!["-i".into(), format!("PATH={SEARCH_PATH}").into(), sessions.into()];
        if let Some(source) = &self.source {
            words.push(path_flag("PGBACKREST_PG1_PATH=", &source.data_dir));
            words.push(path_flag("PGBACKREST_PG1_SOCKET_PATH=", &source.socket_dir));
            words.push(format!("PGBACKREST_PG1_PORT={}", source.port).into());
            words.push(format!("PGBACKREST_PG1_USER={}", source.superuser).into());
        }
        words.push(zone.into());
        if is_low_priority {
            words.extend(["nice", "-n", "10", "ionice", "-t", "-c", "2", "-n", "7"].map(OsString::from));
        }
        if let Some(file) = &invocation.output_file {
            words.extend(["sh".into(), "-c".into(), r#"exec "$@" >"$0""#.into(), file.into()]);
        }
        words.extend([find_program()?.into(), path_flag("--config=", &self.config_file())]);
        words.extend([format!("--stanza={}", self.stanza.name()).into(), command.into()]);
        words.extend(args.iter().cloned());
        // The release is not cached, as the package may be upgraded or downgraded under a running daemon.
        if matches!(command, "restore" | "expire") {
            words.extend(installed_version().await?.page_error_option().map(OsString::from));
        }
        let program = ExternalCommand { progress_timeout, ..ExternalCommand::new("/usr/bin/env", words, timeout) };
        let mut error = info::ErrorLines::default();
        let on_line = |line: &str| {
            error.add(line);
            symptoms.observe(line);
            on_log(line);
        };
        let result = program.run_with(invocation.lock.as_ref(), on_line).await;
        result.map_err(|failure| match failure {
            ExecError::Failed { status, .. } if status.code() == Some(DUPLICATE_STATUS) => {
                let name = args.last().and_then(|path| Path::new(path).file_name()).unwrap_or_default();
                EngineError::Duplicate { name: name.to_string_lossy().into_owned() }
            }
            ExecError::Failed { status, .. } if status.code() == Some(NOT_EMPTY_STATUS) => {
                EngineError::NotEmpty { action }
            }
            ExecError::Timeout { limit, .. } | ExecError::Stuck { limit, .. } => {
                EngineError::Timeout { action, timeout: limit }
            }
            ExecError::Failed { status, last_lines, .. } => {
                let message = error.message().unwrap_or_else(|| format!("it ended with {status}. {last_lines}"));
                match invocation.subject.clone().filter(|_| restore::indicates_damage(status.code(), &message)) {
                    Some(Subject::Backup { label }) => RestoreFault::DamagedBackup { label, message }.into(),
                    // Only a listing proves absence: a listed file may have expired, or the target may have changed.
                    Some(Subject::File { path }) if status.code() != Some(MISSING_STATUS) => {
                        EngineError::Damaged { path, message }
                    }
                    Some(Subject::File { .. }) | None => EngineError::Failed { action, message },
                }
            }
            ExecError::Start { .. } | ExecError::Busy { .. } => {
                EngineError::Failed { action, message: failure.to_string() }
            }
        })
    }
}

/// One run of the engine.
struct Invocation {
    /// The purpose, for error messages.
    action: &'static str,
    command: &'static str,
    args: Vec<OsString>,
    timeout: Duration,
    progress_timeout: Option<Duration>,
    is_low_priority: bool,
    lock: Option<OperationLock>,
    /// The file that receives the output, which need not be text then.
    output_file: Option<PathBuf>,
    subject: Option<Subject>,
}

/// The part of the repository that a run reads, and that is named if the run meets damage.
#[derive(Debug, Clone)]
enum Subject {
    Backup { label: String },
    File { path: String },
}

impl Invocation {
    fn new(action: &'static str, command: &'static str, timeout: Duration) -> Self {
        Self {
            action,
            command,
            args: Vec::new(),
            timeout,
            progress_timeout: None,
            is_low_priority: false,
            lock: None,
            output_file: None,
            subject: None,
        }
    }

    /// Returns a run that copies a database, and logs each file.
    fn transfer(action: &'static str, command: &'static str) -> Self {
        Self {
            args: vec!["--log-level-stderr=detail".into()],
            progress_timeout: Some(TRANSFER_PROGRESS_TIMEOUT),
            ..Self::new(action, command, TRANSFER_TIMEOUT)
        }
    }
}

fn path_flag(flag: &str, path: &Path) -> OsString {
    let mut word = OsString::from(flag);
    word.push(path);
    word
}

fn find_program() -> Result<PathBuf, EngineError> {
    let mut paths = SEARCH_PATH.split(':').map(|dir| Path::new(dir).join(PROGRAM));
    paths.find(|path| path.is_file()).ok_or(EngineError::NotInstalled)
}

/// Asks the installed engine for its release.
async fn installed_version() -> Result<EngineVersion, EngineError> {
    let action = "report its version";
    let output = ExternalCommand::new(find_program()?, ["version"], SHORT_TIMEOUT).run().await;
    let output = output.map_err(|error| EngineError::Failed { action, message: error.to_string() })?;
    EngineVersion::parse(&output).ok_or(EngineError::Failed { action, message: output })
}
