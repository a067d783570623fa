//! The test fixture for a Consul agent with its own loopback address and configuration directory. It runs hasup or the
//! real Consul.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use raft_tests::http::{HttpRequest, HttpResponse};
use raft_tests::program::hasup_binary;
use raft_tests::wait::{wait_for, wait_until};
use serde_json::Value;
use tempfile::TempDir;

/// Timeout for anything that a cluster of agents does by itself, on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The secret of the management token, where the configuration enables ACLs.
pub(crate) const ROOT_TOKEN: &str = "11111111-2222-3333-4444-555555555555";
pub(crate) const GOSSIP_KEY: &str = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";

/// An agent under test. Dropping it kills its process, and prints its log if the test has failed.
pub(crate) struct TestAgent {
    pub(crate) name: String,
    pub(crate) host: String,
    dir: TempDir,
    process: Option<Child>,
}

/// Returns the address of the agent `number` in the test that has reserved `subnet`.
pub(crate) fn agent_host(subnet: u8, number: u8) -> String {
    format!("127.48.{subnet}.{number}")
}

/// Returns the settings of a server of a cluster that has the agents 1 to `listed` in `retry_join`.
pub(crate) fn server_settings(subnet: u8, listed: u8) -> String {
    format!("server = true\nbootstrap_expect = 3\n{}", join_settings(subnet, listed))
}

pub(crate) fn join_settings(subnet: u8, listed: u8) -> String {
    let hosts: Vec<String> = (1..=listed).map(|number| agent_host(subnet, number)).collect();
    format!("retry_join = {hosts:?}\nretry_interval = \"1s\"\nencrypt = \"{GOSSIP_KEY}\"\n")
}

impl TestAgent {
    /// Creates a stopped agent whose configuration has `settings`, besides its name, address and data directory.
    pub(crate) fn new(subnet: u8, number: u8, settings: &str) -> Self {
        Self::at(agent_host(subnet, number), number, settings)
    }

    /// Like [`Self::new`], at the address `host`.
    pub(crate) fn at(host: String, number: u8, settings: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
        let agent = Self { name: format!("Node_{number}"), host, dir, process: None };
        fs::create_dir(agent.config_dir()).unwrap();
        let (name, host, data_dir) = (&agent.name, &agent.host, agent.data_dir());
        let own = format!(
            "node_name = \"{name}\"\nbind_addr = \"{host}\"\nclient_addr = \"{host}\"\ndata_dir = {data_dir:?}\n\
             disable_update_check = true\n"
        );
        fs::write(agent.config_dir().join("consul.hcl"), own + settings).unwrap();
        agent
    }

    pub(crate) fn config_dir(&self) -> PathBuf {
        self.dir.path().join("consul.d")
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    pub(crate) fn start(&mut self) {
        self.start_program(hasup_binary());
    }

    /// Starts `program` with the arguments of Consul's systemd unit.
    pub(crate) fn start_program(&mut self, program: &Path) {
        assert!(self.process.is_none(), "{} is running", self.name);
        let log = File::options().create(true).append(true).open(self.dir.path().join("log")).unwrap();
        let mut command = Command::new(program);
        command.arg("agent").arg(format!("-config-dir={}", self.config_dir().display()));
        self.process = Some(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.as_ref().unwrap().id().try_into().unwrap()), signal).unwrap();
    }

    /// Waits until the agent's process has exited, and returns its exit code.
    pub(crate) fn wait_for_exit(&mut self) -> Option<i32> {
        let process = self.process.as_mut().unwrap();
        let status = wait_for(&format!("the exit of {}", self.name), TIMEOUT, || process.try_wait().unwrap());
        self.process = None;
        status.code()
    }

    pub(crate) fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        self.wait_for_exit();
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    pub(crate) fn lose_disk(&mut self) {
        self.kill();
        fs::remove_dir_all(self.data_dir()).unwrap();
    }

    /// Sends one request, such as `GET kv/a`, with the management token. Returns `None` if there is no response.
    pub(crate) fn request(&self, request: &str, body: &str) -> Option<HttpResponse> {
        request_as(&self.host, ROOT_TOKEN, request, body)
    }

    /// Repeats a request until its status is 200, and returns the response.
    pub(crate) fn call(&self, request: &str, body: &str) -> HttpResponse {
        wait_until(TIMEOUT, || match self.request(request, body) {
            Some(response) if response.status == 200 => Ok(response),
            other => Err(format!("{}: {request}: {:?}", self.name, other.map(|it| (it.status, it.text())))),
        })
    }

    pub(crate) fn get(&self, path: &str) -> Value {
        self.call(&format!("GET {path}"), "").json()
    }

    /// Waits until the members are exactly `servers`, all of them voters.
    pub(crate) fn wait_for_servers(&self, servers: &[&Self]) {
        let mut expected: Vec<String> = servers.iter().map(|server| format!("{} true", server.name)).collect();
        expected.sort();
        wait_until(TIMEOUT, || {
            let listed = self.get("operator/raft/configuration");
            let describe = |server: &Value| format!("{} {}", server["Node"].as_str().unwrap(), server["Voter"]);
            let mut found: Vec<String> = listed["Servers"].as_array().unwrap().iter().map(describe).collect();
            found.sort();
            if found == expected { Ok(()) } else { Err(format!("the servers are {found:?}, not {expected:?}")) }
        });
    }

    pub(crate) fn wait_for_log(&self, text: &str) {
        wait_for(&format!("`{text}` in the log of {}", self.name), TIMEOUT, || self.log().contains(text).then_some(()));
    }

    /// Returns the hasup command `words` for this agent, with the environment that Consul's tools use.
    pub(crate) fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(hasup_binary());
        command.args(words).stdin(Stdio::null());
        match words[0] {
            "consul" => &mut command,
            "migrate" => command.arg("--config-dir").arg(self.config_dir()),
            _ => command.arg("--data-dir").arg(self.data_dir()),
        };
        command.env("CONSUL_HTTP_ADDR", format!("{}:8500", self.host)).env("CONSUL_HTTP_TOKEN", ROOT_TOKEN);
        command
    }

    /// Runs a hasup command that must succeed, and returns its output.
    #[track_caller]
    pub(crate) fn run(&self, words: &[&str]) -> String {
        let Output { status, stdout, stderr } = self.command(words).output().unwrap();
        let text = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
        assert!(status.success(), "{words:?} on {}: {text}", self.name);
        text
    }

    /// Runs a hasup command that must fail, and returns its error output.
    #[track_caller]
    pub(crate) fn run_failing(&self, words: &[&str]) -> String {
        let output = self.command(words).output().unwrap();
        assert!(!output.status.success(), "{words:?} on {}: {output:?}", self.name);
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}

/// Sends one request, such as `GET kv/a`, to the agent at `host`. Returns `None` if there is no response.
pub(crate) fn request_as(host: &str, token: &str, request: &str, body: &str) -> Option<HttpResponse> {
    let request = HttpRequest::new(&format!("{host}:8500"), &request.replacen(' ', " /v1/", 1));
    request.header("X-Consul-Token", token).body(body).timeout(TIMEOUT).send().ok()
}

/// Returns the index of the agent that is the Raft leader.
pub(crate) fn leader_of(agents: &[TestAgent]) -> usize {
    wait_for("a leader", TIMEOUT, || {
        agents.iter().position(|agent| {
            let leader = agent.request("GET status/leader", "").map(|response| response.text());
            leader.is_some_and(|leader| leader.contains(&format!("{}:8300", agent.host)))
        })
    })
}

impl Drop for TestAgent {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- {}\n{}", self.name, lines[lines.len().saturating_sub(40)..].join("\n"));
        }
    }
}
