//! The test fixture for a hasup node on a loopback address: it runs an operator's commands and captures their results.

use std::fs::{self, File, Permissions};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use hasup_base::sys::clock::wall_now;
use hasup_chaos::process;
use nix::sys::signal::Signal;
use raft_tests::program::{NEEDS_IPV4, hasup_binary, postgres_skip_reason, uses_ipv6};
use raft_tests::require;
use raft_tests::wait::{POLL_INTERVAL, wait_until};
use serde_json::Value;
use tempfile::TempDir;

/// Timeout for a node to start or join, which includes `initdb` or a base backup on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for `hasup check` to report a fault, including any failover, on a busy machine.
const CHECK_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for PostgreSQL to accept its first query after it starts.
const POSTGRES_READY_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for one hasup command, in seconds, as an argument for `timeout`.
const COMMAND_TIMEOUT_SECS: &str = "70";

/// Flags for a lease of 4 s. With the default of 1 s, a stall on a busy machine causes a failover.
pub(crate) const TOLERANT_LEASE: [&str; 2] = ["--options", "check_ttl_multiplier=2"];

/// A well-formed join token that no cluster accepts: the prefix, an id, a secret and a fingerprint.
pub(crate) const DUMMY_JOIN_TOKEN: &str =
    "hasup1-00000000-00000000000000000000000000000000-0000000000000000000000000000000000000000000000000000000000000000";

/// The exit code, standard output and standard error of a finished command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CommandOutput {
    /// Asserts that the command succeeded, and parses its standard output as JSON.
    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.code, Some(0), "{self:?}");
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts that the command exited with `code` without panicking, and that its standard error contains each of
    /// `words`.
    #[track_caller]
    pub(crate) fn assert_fails(&self, code: i32, words: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        for word in words {
            assert!(self.err.contains(word), "`{word}` is not in the error output: {self:?}");
        }
        assert!(!self.err.contains("panicked"), "{self:?}");
    }
}

/// A hasup node under test, with its own temporary directory and ports. Dropping it stops all of its processes.
pub(crate) struct TestNode {
    pub(crate) name: String,
    pub(crate) host: String,
    pub(crate) folder: TempDir,
    pub(crate) ports: [u16; 3],
    /// Additional environment variables for the node's processes.
    pub(crate) environment: Vec<(&'static str, PathBuf)>,
    /// The hasup binary that this node runs.
    pub(crate) program: PathBuf,
    daemon: Option<Child>,
    /// Whether all of the node's settings are in its configuration file, rather than passed as flags.
    uses_config_file: bool,
}

impl TestNode {
    /// Creates a stopped node at 127.0.0.`number`. If the tests run over IPv6, all nodes are at `::1`.
    pub(crate) fn new(number: u8) -> Self {
        let folder = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
        fs::write(folder.path().join("node.toml"), "").unwrap();
        let (host, ports) = if uses_ipv6() {
            // All nodes share one address, so use distinct fixed ports below the ephemeral range.
            let ports = [0, 1, 2].map(|index| 21_000 + 10 * u16::from(number) + index);
            ("::1".to_owned(), ports)
        } else {
            let host = format!("127.0.0.{number}");
            let ports = free_ports(&host);
            (host, ports)
        };
        let program = hasup_binary().to_owned();
        Self {
            name: format!("n{number}"),
            host,
            folder,
            ports,
            environment: Vec::new(),
            program,
            daemon: None,
            uses_config_file: false,
        }
    }

    /// Creates three stopped nodes at 127.0.`subnet`.1 to 3, where no other test has nodes. They need IPv4.
    pub(crate) fn three_in_subnet(subnet: u8) -> [Self; 3] {
        [1, 2, 3].map(|number| Self::in_subnet(subnet, number))
    }

    /// Creates a stopped node at 127.0.`subnet`.`number`.
    pub(crate) fn in_subnet(subnet: u8, number: u8) -> Self {
        let mut node = Self::new(number);
        node.host = format!("127.0.{subnet}.{number}");
        node.ports = free_ports(&node.host);
        node
    }

    /// Returns a clone of this node and all its files, at 127.0.0.`number`. This node must be stopped, and the clone is
    /// not started.
    pub(crate) fn clone_machine(&self, number: u8) -> Self {
        let mut copy = Self::new(number);
        let from = format!("{}/.", self.folder.path().display());
        let done = Command::new("cp").args(["-a", &from]).arg(copy.folder.path()).status().unwrap();
        assert!(done.success(), "{done}");
        (copy.name, copy.ports, copy.environment) = (self.name.clone(), self.ports, self.environment.clone());
        copy.program = self.program.clone();
        copy
    }

    /// Replaces this node's data directory with that of the clone `earlier`. Both must be stopped.
    pub(crate) fn restore_data_dir(&self, earlier: &Self) {
        fs::remove_dir_all(self.data_dir()).unwrap();
        let done = Command::new("cp").arg("-a").arg(earlier.data_dir()).arg(self.folder.path()).status().unwrap();
        assert!(done.success(), "{done}");
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.folder.path().join("d")
    }

    pub(crate) fn peer_address(&self) -> String {
        hostport(&self.host, self.ports[0])
    }

    pub(crate) fn api_address(&self) -> String {
        hostport(&self.host, self.ports[1])
    }

    /// Returns the start of a shell command line for this node: the binary and the flags that locate the node.
    pub(crate) fn command_prefix(&self) -> String {
        format!("{} {}", self.program.display(), self.location_flags().join(" "))
    }

    /// Returns the flags that locate this node's configuration file and directories.
    pub(crate) fn location_flags(&self) -> Vec<String> {
        let word = |name: &str| self.folder.path().join(name).display().to_string();
        let (config, data_dir, run_dir) = (word("node.toml"), word("d"), word("r"));
        if self.uses_config_file {
            return vec!["--config".to_owned(), config];
        }
        ["--config", &config, "--data-dir", &data_dir, "--run-dir", &run_dir].map(str::to_owned).to_vec()
    }

    /// Writes all of the node's settings to its configuration file, and stops passing them as flags.
    pub(crate) fn use_config_file(&mut self) {
        let ([peer, api, postgres], folder) = (self.ports, self.folder.path().display());
        let text = format!(
            "node_name = \"{}\"\nhost_ip = \"{}\"\ndata_dir = \"{folder}/d\"\nrun_dir = \"{folder}/r\"\n\
             peer.port = {peer}\napi.port = {api}\npostgres.port = {postgres}\n",
            self.name, self.host
        );
        fs::write(self.folder.path().join("node.toml"), text).unwrap();
        self.uses_config_file = true;
    }

    fn identity_flags(&self) -> Vec<String> {
        if self.uses_config_file {
            return Vec::new();
        }
        let mut words = vec!["--node-name".to_owned(), self.name.clone(), "--host-ip".to_owned(), self.host.clone()];
        for (flag, port) in ["--peer-port", "--api-port", "--postgres-port"].iter().zip(self.ports) {
            words.extend([(*flag).to_owned(), port.to_string()]);
        }
        words
    }

    /// Runs a hasup command for this node, and waits for it to exit.
    pub(crate) fn hasup(&self, words: &[&str]) -> CommandOutput {
        self.run_to_completion(words.iter().map(|word| (*word).to_owned()).chain(self.location_flags()))
    }

    /// Returns a `Command` that runs hasup with the arguments `words` for this node.
    pub(crate) fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(words).args(self.location_flags());
        isolate_environment(&mut command).envs(self.environment.iter().cloned());
        command
    }

    /// Runs `statement` as superuser in the database `postgres`, and returns the output. Waits for PostgreSQL if it is
    /// still starting.
    pub(crate) fn sql(&self, statement: &str) -> String {
        self.sql_in("postgres", statement)
    }

    /// Runs `statement` as superuser in `database`, and returns the output. Waits for PostgreSQL if it is still
    /// starting.
    pub(crate) fn sql_in(&self, database: &str, statement: &str) -> String {
        let mut psql = psql_command();
        psql.args(["-XAtq", "-U", "postgres", "-d", database, "-h"]).arg(self.data_dir().join("sock"));
        psql.args(["-p", &self.ports[2].to_string(), "-c", statement]);
        let deadline = Instant::now() + POSTGRES_READY_TIMEOUT;
        loop {
            let ended = psql.output().unwrap();
            if ended.status.success() {
                return String::from_utf8_lossy(&ended.stdout).trim_end().to_owned();
            }
            let told = String::from_utf8_lossy(&ended.stderr);
            let is_coming = [
                "the database system is starting up",
                "not yet accepting connections",
                "No such file or directory",
                "Connection refused",
            ];
            let is_coming = is_coming.iter().any(|words| told.contains(words));
            assert!(is_coming && Instant::now() < deadline, "{statement}: {ended:?}");
            poll_delay();
        }
    }

    /// Returns whether this node's PostgreSQL accepts connections now.
    pub(crate) fn accepts_connections(&self) -> bool {
        self.can_run("select 1")
    }

    /// Runs `statement` once as superuser, and returns whether it succeeds.
    pub(crate) fn can_run(&self, statement: &str) -> bool {
        let mut psql = psql_command();
        psql.args(["-XAtq", "-U", "postgres", "-h"]).arg(self.data_dir().join("sock"));
        psql.args(["-p", &self.ports[2].to_string(), "-c", statement]);
        psql.output().unwrap().status.success()
    }

    /// Runs a hasup command with `--json`, asserts that it succeeds, and returns the parsed output.
    pub(crate) fn json(&self, words: &[&str]) -> Value {
        self.hasup(&[words, &["--json"]].concat()).json()
    }

    /// Runs `hasup start` or `hasup join` with the node's flags, expecting it to exit at once.
    pub(crate) fn try_start(&self, words: &[&str]) -> CommandOutput {
        let words = words.iter().map(|word| (*word).to_owned());
        self.run_to_completion(
            words.chain(["--foreground".to_owned()]).chain(self.location_flags()).chain(self.identity_flags()),
        )
    }

    fn run_to_completion(&self, words: impl Iterator<Item = String>) -> CommandOutput {
        capture_output(
            isolate_environment(&mut command_with_timeout(&self.program, words)).envs(self.environment.iter().cloned()),
        )
    }

    /// Starts this node as the first of a new cluster, and returns the JSON output of `hasup start`.
    pub(crate) fn start(&mut self, more: &[&str]) -> Value {
        self.start_daemon(&[&["start"], more].concat())
    }

    /// Joins this node to the cluster of `member`, and returns the JSON output of `hasup join`.
    pub(crate) fn join(&mut self, member: &TestNode, token: &str) -> Value {
        self.join_with(member, token, &[])
    }

    /// Joins this node to the cluster of `member`, passing the extra flags `more` to `hasup join`.
    pub(crate) fn join_with(&mut self, member: &TestNode, token: &str, more: &[&str]) -> Value {
        self.join_at(&member.peer_address(), token, more)
    }

    /// Joins this node to the cluster of the member whose peer address is `peer`.
    pub(crate) fn join_at(&mut self, peer: &str, token: &str, more: &[&str]) -> Value {
        let file = self.folder.path().join("token");
        fs::write(&file, format!("{token}\n")).unwrap();
        let file = file.display().to_string();
        self.start_daemon(&[&["join", peer, "--token-file", &file][..], more].concat())
    }

    /// Spawns the daemon with the arguments `words`, without waiting. Its output goes to the files `out` and `log`.
    pub(crate) fn spawn(&self, words: &[&str]) -> Child {
        let (out, log) = (self.folder.path().join("out"), self.folder.path().join("log"));
        let mut command = Command::new(&self.program);
        command.args(words).args(["--foreground", "--json"]).args(self.location_flags()).args(self.identity_flags());
        isolate_environment(&mut command).envs(self.environment.iter().cloned());
        command.stdout(File::create(&out).unwrap()).stderr(File::create(&log).unwrap());
        command.spawn().unwrap()
    }

    fn start_daemon(&mut self, words: &[&str]) -> Value {
        let (out, log) = (self.folder.path().join("out"), self.folder.path().join("log"));
        let begun = self.spawn(words);
        let child = self.daemon.insert(begun);
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let told = fs::read_to_string(&out).unwrap();
            if let Some(answer) = told.lines().find_map(|line| serde_json::from_str(line).ok()) {
                return answer;
            }
            let ended = child.try_wait().unwrap();
            if ended.is_some() || Instant::now() > deadline {
                panic!("{words:?} printed no result ({ended:?}): {}", fs::read_to_string(&log).unwrap());
            }
            poll_delay();
        }
    }

    /// Stops the daemon cleanly with SIGTERM, and returns its exit code.
    pub(crate) fn stop(&mut self) -> Option<i32> {
        self.stop_with_signal(Signal::SIGTERM)
    }

    /// Stops the daemon with `signal`, and returns its exit code.
    pub(crate) fn stop_with_signal(&mut self, signal: Signal) -> Option<i32> {
        let mut child = self.daemon.take()?;
        process::send_signal(i32::try_from(child.id()), signal);
        wait_until(Duration::from_secs(60), || {
            if let Some(status) = child.try_wait().unwrap() {
                return Ok(status.code());
            }
            Err(format!("{} does not stop: {}", self.name, self.log()))
        })
    }

    /// Stops the daemon cleanly, and returns each output of `hasup status` during the shutdown.
    pub(crate) fn stop_and_collect_status(&mut self) -> Vec<String> {
        let mut child = self.daemon.take().unwrap();
        process::send_signal(i32::try_from(child.id()), Signal::SIGTERM);
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut said = Vec::new();
        loop {
            if let Some(status) = child.try_wait().unwrap() {
                assert_eq!(status.code(), Some(0), "{}", self.log());
                return said;
            }
            assert!(Instant::now() < deadline, "{} does not stop: {}", self.name, self.log());
            let told = self.hasup(&["status"]);
            said.extend((told.code == Some(0)).then_some(told.out));
        }
    }

    pub(crate) fn signal_daemon(&self, signal: Signal) {
        process::send_signal(self.daemon.iter().filter_map(|child| i32::try_from(child.id()).ok()), signal);
    }

    /// Kills only the daemon. The guard and PostgreSQL keep running.
    pub(crate) fn kill_daemon(&mut self) {
        let mut child = self.daemon.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Kills all of the node's processes with SIGKILL.
    pub(crate) fn kill(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let left = self.processes();
            if left.is_empty() {
                break;
            }
            assert!(Instant::now() < deadline, "{} does not die: {left:?}", self.name);
            process::send_signal(left.iter().copied(), Signal::SIGKILL);
            if let Some(child) = &mut self.daemon {
                let _ = child.try_wait();
            }
            poll_delay();
        }
        // A process leaves the list with its main thread, but holds its locks until a thread in `fsync` has ended too.
        while self.daemon.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
            && Instant::now() < deadline
        {
            poll_delay();
        }
        self.daemon = None;
    }

    /// Waits until the daemon exits by itself.
    #[track_caller]
    pub(crate) fn wait_for_exit(&mut self) {
        let child = self.daemon.as_mut().unwrap();
        wait_until(START_TIMEOUT, || require!(child.try_wait().unwrap().is_some(), "{} does not end", self.name));
        self.daemon = None;
    }

    /// Starts the daemon of an existing node with `hasup run`.
    pub(crate) fn run(&mut self) {
        self.run_with(&[]);
    }

    /// Starts the daemon of an existing node with `hasup run` and the extra flags `more`.
    pub(crate) fn run_with(&mut self, more: &[&str]) {
        let log = File::options().append(true).open(self.folder.path().join("log")).unwrap();
        let mut command = Command::new(&self.program);
        command.args(["run", "--foreground"]).args(more).args(self.location_flags());
        isolate_environment(&mut command).envs(self.environment.iter().cloned()).stdout(Stdio::null()).stderr(log);
        self.daemon = Some(command.spawn().unwrap());
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Polls `hasup status` until `is_so` accepts the result, and returns that status. Panics with `what` on timeout.
    #[track_caller]
    pub(crate) fn wait_for_status(&self, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        wait_until(START_TIMEOUT, || {
            let ended = self.hasup(&["status", "--json"]);
            let status: Value = serde_json::from_str(&ended.out).unwrap_or_default();
            if is_so(&status) {
                return Ok(status);
            }
            Err(format!("{what}: {ended:?}"))
        })
    }

    /// Returns the pids of all of this node's processes.
    pub(crate) fn processes(&self) -> std::collections::BTreeSet<i32> {
        process::find_processes_using_directory(&process::scan(), self.folder.path())
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        if let Some(mut child) = self.daemon.take() {
            process::send_signal(i32::try_from(child.id()), Signal::SIGTERM);
            let deadline = Instant::now() + Duration::from_secs(20);
            while child.try_wait().is_ok_and(|ended| ended.is_none()) && Instant::now() < deadline {
                poll_delay();
            }
            let _ = child.kill();
            let _ = child.wait();
        }
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            let left = self.processes();
            if left.is_empty() || Instant::now() > deadline {
                if std::thread::panicking() {
                    eprintln!("{}: log and data are kept in {}", self.name, self.folder.path().display());
                    self.folder.disable_cleanup(true);
                }
                return;
            }
            // An immediate shutdown of PostgreSQL frees its shared memory; the guard ends with it.
            let servers = process::component_pids(&process::scan(), &left, hasup_chaos_schedule::NodeProcess::Postgres);
            process::send_signal(servers, Signal::SIGQUIT);
            process::send_signal(
                left.iter().copied().filter(|_| deadline - Instant::now() < Duration::from_secs(7)),
                Signal::SIGKILL,
            );
            poll_delay();
        }
    }
}

/// Returns the `bin` directory of the newest installed PostgreSQL.
pub(crate) fn postgres_bin_dir() -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").unwrap().flatten().map(|entry| entry.path().join("bin"));
    versions.filter(|bin| bin.join("initdb").exists()).max().unwrap()
}

/// Returns `psql` without Debian's wrapper, which takes three times as long to start as the program itself.
fn psql_command() -> Command {
    Command::new(postgres_bin_dir().join("psql"))
}

/// Runs `program` as the `postgres` user, asserts that it succeeds, and returns its output.
pub(crate) fn run_as_postgres(program: &Path, words: &[&str]) -> String {
    let mut command = Command::new("setpriv");
    command.args(["--reuid", "postgres", "--regid", "postgres", "--init-groups", "--"]).arg(program).args(words);
    // Use a file, because a server that the program starts would inherit a pipe and never close it.
    let out = tempfile::tempfile().unwrap();
    let ended = command
        .env("LC_ALL", "C")
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(out.try_clone().unwrap())
        .stderr(out.try_clone().unwrap())
        .status()
        .unwrap();
    let mut text = String::new();
    std::io::Seek::rewind(&mut &out).unwrap();
    std::io::Read::read_to_string(&mut &out, &mut text).unwrap();
    assert!(ended.success(), "{} {words:?}: {text}", program.display());
    text
}

/// Runs the hasup binary with the arguments `words` and standard input `input`, and waits for it to exit.
pub(crate) fn run_hasup(words: impl IntoIterator<Item = String>, input: Stdio) -> CommandOutput {
    capture_output(isolate_environment(&mut command_with_timeout(hasup_binary(), words)).stdin(input))
}

fn command_with_timeout(program: &Path, words: impl IntoIterator<Item = String>) -> Command {
    let mut command = Command::new("timeout");
    command.arg(COMMAND_TIMEOUT_SECS).arg(program).args(words);
    command
}

fn capture_output(command: &mut Command) -> CommandOutput {
    let output = command.output().unwrap();
    CommandOutput {
        code: output.status.code(),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Isolates `command` from the caller's `HASUP_*` variables and cache of members, which belong to other nodes.
fn isolate_environment(command: &mut Command) -> &mut Command {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("HASUP_")) {
        command.env_remove(name);
    }
    command.env("XDG_CACHE_HOME", "/nonexistent").stdin(Stdio::null())
}

/// Sleeps for the interval between two polls of a condition.
pub(crate) fn poll_delay() {
    std::thread::park_timeout(POLL_INTERVAL);
}

/// Formats `host:port`, with an IPv6 address in brackets.
pub(crate) fn hostport(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Returns three ports of `host` that are free for TCP and UDP.
pub(crate) fn free_ports(host: &str) -> [u16; 3] {
    let held: Vec<(TcpListener, UdpSocket)> = std::iter::repeat_with(|| {
        let listener = TcpListener::bind((host, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        UdpSocket::bind((host, port)).ok().map(|socket| (listener, socket))
    })
    .flatten()
    .take(3)
    .collect();
    [0, 1, 2].map(|index: usize| held[index].0.local_addr().unwrap().port())
}

/// Returns the paths and contents of everything below `folder`, so that a test can check that nothing changed.
pub(crate) fn read_tree(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(read_tree(&path));
        }
        found.push((path.clone(), fs::read(&path).unwrap_or_default()));
    }
    found.sort();
    found
}

/// Returns the first problem in `status` that has `code`.
pub(crate) fn problem_with_code<'a>(status: &'a Value, code: &str) -> Option<&'a Value> {
    status["problems"].as_array()?.iter().find(|problem| problem["code"] == code)
}

/// Polls `hasup check` on `node` until `is_so` accepts the result, and returns that result.
#[track_caller]
pub(crate) fn wait_for_check(node: &TestNode, what: &str, is_so: impl Fn(&CommandOutput) -> bool) -> CommandOutput {
    wait_until(CHECK_TIMEOUT, || {
        let ended = node.hasup(&["check"]);
        if is_so(&ended) {
            return Ok(ended);
        }
        Err(format!("{what}: {ended:?}"))
    })
}

/// Kills and starts the daemon of `nodes[restarted]`, and asserts that each running node lists a problem with `text` in
/// every status, until it has detected that problem again and for `duration` at least.
#[track_caller]
pub(crate) fn assert_reported_across_restart(nodes: &mut [TestNode], restarted: usize, text: &str, duration: Duration) {
    let problem_in = |status: &Value| {
        status["problems"].as_array()?.iter().find(|problem| problem["message"].to_string().contains(text)).cloned()
    };
    // A daemon saves its problems once a second.
    let is_saved = |problem: Value| problem["since"].as_u64().is_some_and(|since| since + 3 <= wall_now().as_secs());
    for node in nodes.iter().filter(|node| node.daemon.is_some()) {
        node.wait_for_status(text, |status| problem_in(status).is_some_and(is_saved));
    }
    nodes[restarted].kill_daemon();
    nodes[restarted].run();
    let name = nodes[restarted].name.as_str();
    nodes[restarted].wait_for_status("the new daemon", |status| status["me"] == name && status["nodes"][0].is_object());
    let started_at = Instant::now();
    wait_until(duration + START_TIMEOUT, || {
        let mut is_confirmed = true;
        for node in nodes.iter().filter(|node| node.daemon.is_some()) {
            let status = node.json(&["status"]);
            let problem = problem_in(&status);
            assert!(problem.is_some(), "{} forgot `{text}` after {:?}: {status}", node.name, started_at.elapsed());
            is_confirmed &= problem.is_some_and(|it| !it["message"].to_string().contains("not yet checked again"));
        }
        require!(is_confirmed && started_at.elapsed() >= duration, "`{text}` was not detected again")
    });
}

/// Starts a healthy three-node cluster at 127.0.0.`number` and the next two addresses, passing `more` to `hasup start`.
/// The first node is active.
pub(crate) fn start_cluster(number: u8, more: &[&str]) -> [TestNode; 3] {
    start_cluster_with_binary(hasup_binary(), number, more)
}

/// Starts a healthy three-node cluster that runs the hasup binary `program`. The first node is active.
pub(crate) fn start_cluster_with_binary(program: &Path, number: u8, more: &[&str]) -> [TestNode; 3] {
    let nodes = [0, 1, 2].map(|index| {
        let mut node = TestNode::new(number + index);
        node.program = program.to_owned();
        node
    });
    form_cluster(nodes, more)
}

/// Makes a healthy cluster of three stopped nodes, passing `more` to `hasup start`. The first node is active.
pub(crate) fn form_cluster([mut one, mut two, mut three]: [TestNode; 3], more: &[&str]) -> [TestNode; 3] {
    let started = one.start(more);
    let token = started["join_token"].as_str().unwrap();
    two.join(&one, token);
    three.join(&one, token);
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    [one, two, three]
}

/// Waits for a node that accepts writes, and returns its index. Only a node's report about itself counts, because a
/// peer responds in place of a dead node, and a peer's view may be stale.
#[track_caller]
pub(crate) fn find_active<N: std::borrow::Borrow<TestNode>>(nodes: &[N]) -> usize {
    wait_until(START_TIMEOUT, || {
        let is_active = |node: &N| {
            let node: &TestNode = node.borrow();
            let status: Value = serde_json::from_str(&node.hasup(&["status", "--json"]).out).unwrap_or_default();
            status["me"] == node.name.as_str() && status["active_ready"] == true && status["state"] == "active"
        };
        if let Some(found) = nodes.iter().position(is_active) {
            return Ok(found);
        }
        Err("no node is active".to_owned())
    })
}

/// Returns whether `status` shows a healthy cluster: three reachable voters, each active or standby, with no reported
/// problems.
pub(crate) fn is_healthy_cluster(status: &Value) -> bool {
    let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    let is_well = |node: &Value| {
        let has_role = node["state"] == "active" || node["state"] == "standby";
        let has_vote = node["raft"] == "leader" || node["raft"] == "follower";
        has_role && has_vote && node["is_reachable"] == true && node["troubles"] == serde_json::json!([])
    };
    nodes.len() == 3 && nodes.iter().all(is_well)
}

/// Kills the active node, waits for its successor and calls `then` with it. Then restarts the killed node, and waits
/// until the cluster is healthy.
pub(crate) fn fail_over(nodes: &mut [TestNode; 3], then: impl FnOnce(&TestNode)) {
    let old = find_active(nodes);
    nodes[old].kill();
    let others = [&nodes[(old + 1) % 3], &nodes[(old + 2) % 3]];
    then(others[find_active(&others)]);
    nodes[old].run();
    wait_until_all_are_healthy(nodes);
}

/// Waits until every node reports a healthy cluster.
pub(crate) fn wait_until_all_are_healthy(nodes: &[TestNode; 3]) {
    for node in nodes {
        node.wait_for_status("a healthy cluster", |status| {
            status["me"] == node.name.as_str() && is_healthy_cluster(status)
        });
    }
}

/// Returns why a test with nodes from [`TestNode::three_in_subnet`] cannot run now, or `None` if it can.
pub(crate) fn subnet_skip_reason() -> Option<String> {
    let ipv6 = || uses_ipv6().then(|| NEEDS_IPV4.to_owned());
    postgres_skip_reason().or_else(ipv6)
}
