//! The test fixture for `consul agent -dev`, with hasup linked under that name.

use std::fs::File;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::program::hasup_binary;
use crate::wait::wait_for_true;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running agent that serves only Consul's HTTP API, from memory. Dropping it kills its process.
pub struct DevAgent {
    pub port: u16,
    /// A temporary directory for the agent's log and the clients' files.
    pub folder: TempDir,
    pub process: Child,
}

impl Drop for DevAgent {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl DevAgent {
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    pub fn start_with(flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        symlink(hasup_binary(), folder.path().join("consul")).unwrap();
        let port = TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap().port();
        let log = File::create(folder.path().join("log")).unwrap();
        let mut command = Command::new(folder.path().join("consul"));
        command.args(["agent", "-dev", "-dns-port", "-1", "-http-port", &port.to_string()]).stdin(Stdio::null());
        command.args(["-serf-lan-port=-1", "-pid-file"]).arg(folder.path().join("pid")).args(flags);
        let process = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        wait_for_true("the agent's port", START_TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { port, folder, process }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns a command that runs the shell line `line` in the agent's directory.
    pub fn shell_command(&self, line: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-c", line]).current_dir(self.folder.path()).stdin(Stdio::null());
        let path = format!("{}:{}", self.folder.path().display(), std::env::var("PATH").unwrap());
        command.env("PATH", path).env("CONSUL_HTTP_ADDR", self.address());
        command
    }

    /// Runs the shell line `line`, and returns its exit code and standard output.
    pub fn run_shell(&self, line: &str) -> (Option<i32>, String) {
        let ended = self.shell_command(line).output().unwrap();
        (ended.status.code(), String::from_utf8(ended.stdout).unwrap())
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Sends a request with curl and returns the response as JSON, or null if it has no JSON body.
    pub fn request(&self, method: &str, path: &str, body: &Value) -> Value {
        let url = format!("http://{}/v1/{path}", self.address());
        let mut curl = Command::new("curl");
        let ended =
            curl.args(["-sS", "--fail-with-body", "-X", method, "-d", &body.to_string(), &url]).output().unwrap();
        assert!(ended.status.success(), "{curl:?}: {ended:?}");
        serde_json::from_slice(&ended.stdout).unwrap_or_default()
    }
}
