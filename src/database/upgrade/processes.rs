//! Runs PostgreSQL's programs for an attempt, and kills all that they have started.
//!
//! `pg_ctl` starts each server in a new session, so a process group does not contain them. Servers are recognized by
//! their working directory instead, and all other programs by a variable in their environment. Both also work after a
//! crash of the daemon.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;
use std::{env, io, thread};

use hasup_base::sys::current_exe;
use hasup_postgres::config::session_settings::session_options;
use hasup_postgres::guard::procs::{processes, send_signal};
use hasup_postgres::{PgError, PostgresLayout, PostgresPrograms, file_error};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::timeout;

use crate::UpgradeError;
use crate::attempt::Attempt;
use crate::files::{self, Access};
use crate::inventory::Endpoint;

/// The environment variable that holds the directory of the attempt to which a process belongs.
const ATTEMPT_VARIABLE: &str = "HASUP_UPGRADE_DIR";
/// The parent of the directories for sockets. The path of an attempt may be too long for a socket.
const SOCKET_PARENT_DIR: &str = "/tmp";
/// The port of the private servers, which only appears in the socket's name.
pub(crate) const PORT: u16 = 50432;
/// Timeout for one program. Callers that keep clients waiting drop the future much earlier.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of polls for which a server may shut down by itself, which also frees its shared memory.
const QUIT_POLLS: u32 = 100;
/// The number of polls after which a killed process counts as stuck in the kernel.
const KILL_POLLS: u32 = 1000;
/// The number of lines of a program's output that an error shows.
const SHOWN_LINES: usize = 8;

/// One of PostgreSQL's programs, ready to run.
#[derive(Debug)]
pub(crate) struct Program {
    name: &'static str,
    pub(crate) command: Command,
}

impl Program {
    /// Prepares a program whose sessions ignore the settings of roles and databases, as hasup's own do. It may connect
    /// to servers of version `oldest_major` or later.
    pub(crate) fn new(programs: &PostgresPrograms, name: &'static str, oldest_major: u32) -> Self {
        let mut command = Command::from(current_exe::detached_command(&programs.path(name), false));
        for (variable, _) in env::vars_os().filter(|(variable, _)| variable.as_bytes().starts_with(b"PG")) {
            command.env_remove(variable);
        }

        let options =
            format!("-c statement_timeout=0 -c synchronous_commit=local{}", session_options(oldest_major, true));
        command.env("PGOPTIONS", options).env("PGAPPNAME", "hasup").env("LC_ALL", "C").current_dir("/");
        command.stdin(Stdio::null()).kill_on_drop(true);
        Self { name, command }
    }

    pub(crate) fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        self.command.arg(arg);
        self
    }

    pub(crate) fn args(mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.command.args(args);
        self
    }

    /// Adds an option with its value.
    pub(crate) fn option(self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.arg(name).arg(value)
    }

    /// Directs a client program to `server`.
    pub(crate) fn connect_to(self, server: &Endpoint, user: &str) -> Self {
        let program = self.option("--host", server.layout.socket_dir()).option("--port", server.port.to_string());
        program.option("--username", user).arg("--no-password")
    }

    /// Runs the program, and returns its output whatever its exit status is.
    pub(crate) async fn output(mut self) -> Result<Output, UpgradeError> {
        let detail = match timeout(PROGRAM_TIMEOUT, self.command.output()).await {
            Ok(Ok(output)) => return Ok(output),
            Ok(Err(error)) => format!("it cannot be started: {error}"),
            Err(_) => format!("it did not finish within {PROGRAM_TIMEOUT:?}"),
        };
        Err(UpgradeError::Program { program: self.name, detail })
    }

    /// Runs the program, and returns its standard output.
    pub(crate) async fn run(self) -> Result<String, UpgradeError> {
        let program = self.name;
        let output = self.output().await?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }

        let text = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<_> = lines_without_statements(&text).collect();
        let last_lines = lines[lines.len().saturating_sub(SHOWN_LINES)..].join(" ");
        Err(UpgradeError::Program { program, detail: format!("{last_lines} ({})", output.status) })
    }
}

/// Returns the lines of a program's messages, without the SQL that they quote. A statement may contain the password of
/// a subscription or a user mapping.
pub(crate) fn lines_without_statements(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(str::trim).take_while(|line| !line.contains("Command was:"));
    lines.filter(|line| !line.is_empty() && *line != "^" && !line.starts_with("LINE "))
}

/// The processes of one step of an attempt, and their private socket directory. Dropping it kills them.
#[derive(Debug)]
pub(crate) struct Sandbox {
    dir: PathBuf,
    sockets: TempDir,
    oldest_major: u32,
}

impl Sandbox {
    /// Creates a sandbox for servers of version `oldest_major` or later.
    pub(crate) fn new(attempt: &Attempt, oldest_major: u32) -> Result<Self, PgError> {
        let dir = attempt.dir.canonicalize().map_err(file_error("resolve", &attempt.dir))?;
        let sockets = tempfile::Builder::new()
            .prefix(&socket_dir_prefix(&attempt.layout))
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(SOCKET_PARENT_DIR)
            .map_err(file_error("create a directory in", Path::new(SOCKET_PARENT_DIR)))?;

        let sandbox = Self { dir, sockets, oldest_major };
        Access::Owner.create_dir(&sandbox.endpoint().layout.socket_dir())?;
        Ok(sandbox)
    }

    /// Returns the address of the sandbox's server. Only one runs at a time.
    pub(crate) fn endpoint(&self) -> Endpoint {
        Endpoint { layout: PostgresLayout::new(self.sockets.path()), port: PORT, major: self.oldest_major }
    }

    pub(crate) fn program(&self, programs: &PostgresPrograms, name: &'static str) -> Program {
        let mut program = Program::new(programs, name, self.oldest_major);
        program.command.current_dir(&self.dir).env(ATTEMPT_VARIABLE, &self.dir);
        program
    }

    /// Starts a server on `pgdata` with further `options`, and waits until it accepts connections.
    pub(crate) async fn start(
        &self,
        programs: &PostgresPrograms,
        pgdata: &Path,
        options: &str,
    ) -> Result<(), UpgradeError> {
        let log = pgdata.with_extension("log");
        let options = format!("-p {PORT} -k {} {options}", self.endpoint().layout.socket_dir().display());
        let start = self.pg_ctl(programs, pgdata, "start").option("--log", &log).option("--options", options);
        let output = start.output().await?;
        if output.status.success() {
            return Ok(());
        }

        let text = fs::read(&log).unwrap_or(output.stderr);
        let detail = lines_without_statements(&String::from_utf8_lossy(&text)).collect::<Vec<_>>().join(" ");
        Err(UpgradeError::Program { program: "postgres", detail })
    }

    /// Shuts the server on `pgdata` down cleanly.
    pub(crate) async fn stop(&self, programs: &PostgresPrograms, pgdata: &Path) -> Result<(), UpgradeError> {
        self.pg_ctl(programs, pgdata, "stop").arg("--mode=fast").run().await.map(drop)
    }

    fn pg_ctl(&self, programs: &PostgresPrograms, pgdata: &Path, action: &str) -> Program {
        self.program(programs, "pg_ctl").args([action, "--wait", "--timeout=600"]).option("--pgdata", pgdata)
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if let Err(error) = kill_all_in(&self.dir) {
            tracing::warn!(%error, "could not stop the programs of an upgrade; its clean-up tries again");
        }
    }
}

/// Returns the start of the names of one node's socket directories.
fn socket_dir_prefix(layout: &PostgresLayout) -> String {
    let node = blake3::hash(layout.data_dir.as_os_str().as_bytes()).to_hex();
    format!("hasup-upgrade-{}-", &node[..16])
}

/// Removes the socket directories that a crashed daemon of this node has left.
pub(crate) fn remove_socket_dirs(layout: &PostgresLayout) {
    let parent = Path::new(SOCKET_PARENT_DIR);
    let prefix = socket_dir_prefix(layout);
    for name in files::names_in(parent).unwrap_or_default().iter().filter(|name| name.starts_with(&prefix)) {
        // Any user can create such a name, which must not make a clean-up fail.
        if let Err(error) = files::remove(&parent.join(name)) {
            tracing::debug!(%error, "could not remove a socket directory");
        }
    }
}

/// Kills the processes of all attempts in or below `dir`, and waits until they have exited.
pub(crate) fn kill_all_in(dir: &Path) -> Result<(), PgError> {
    let failed = || file_error("stop the programs in", dir);
    let Some(dir) = hasup_base::sys::optional::found(dir.canonicalize()).map_err(failed())? else { return Ok(()) };

    // One scan can miss a process that is just being started.
    let mut was_empty = false;
    for poll in 0..KILL_POLLS {
        let mut is_empty = true;
        for process in processes().map_err(failed())?.iter().filter(|process| !process.is_zombie) {
            let signal = if is_server_in(process.pid, &dir) {
                if poll < QUIT_POLLS { Signal::QUIT } else { Signal::KILL }
            } else if is_program_of(process.pid, &dir) {
                Signal::KILL
            } else {
                continue;
            };
            send_signal(process.pid, signal);
            is_empty = false;
        }

        if is_empty && was_empty {
            return Ok(());
        }
        if !is_empty {
            thread::sleep(KILL_POLL_INTERVAL);
        }
        was_empty = is_empty;
    }
    Err(failed()(io::ErrorKind::TimedOut.into()))
}

/// Returns whether `pid` is a process of a PostgreSQL server below `dir`, unlike an operator's shell there. A process
/// that cannot be inspected has exited or belongs to another user.
fn is_server_in(pid: u32, dir: &Path) -> bool {
    fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|working_dir| working_dir.starts_with(dir))
        && fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim_ascii_end() == b"postgres")
}

fn is_program_of(pid: u32, dir: &Path) -> bool {
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let mut values = environment
        .split(|byte| *byte == 0)
        .filter_map(|entry| entry.strip_prefix(ATTEMPT_VARIABLE.as_bytes())?.strip_prefix(b"="));
    values.any(|value| Path::new(OsStr::from_bytes(value)).starts_with(dir))
}
