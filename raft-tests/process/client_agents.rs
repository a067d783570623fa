//! End-to-end test of a Consul client agent that attaches to a cluster of nodes, while nodes stall and die.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use hasup_chaos::process::send_signal;
use nix::sys::signal::Signal;
use raft_tests::http::{HttpRequest, HttpResponse};
use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, hasup_binary, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::consul::get;
use crate::node::{TestNode, free_ports, start_cluster};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A running `hasup agent` without `-server`, named `app`.
struct ClientAgent {
    folder: TempDir,
    port: u16,
    process: Child,
}

impl ClientAgent {
    fn start(server: &TestNode, key: &str) -> Self {
        let (folder, [port, ..]) = (tempfile::tempdir().unwrap(), free_ports("127.0.0.1"));
        let config = json!({
            "node_name": "app", "data_dir": folder.path().join("data"), "bind_addr": "127.0.0.1", "encrypt": key,
            "retry_join": [server.host], "ports": { "http": port, "dns": -1 }, "service": { "name": "web" },
        });
        fs::write(folder.path().join("agent.json"), config.to_string()).unwrap();
        Self { process: Self::spawn(&folder), folder, port }
    }

    fn spawn(folder: &TempDir) -> Child {
        let log = File::options().create(true).append(true).open(folder.path().join("log")).unwrap();
        let mut command = Command::new(hasup_binary());
        command.args(["agent", "-config-file"]).arg(folder.path().join("agent.json")).stdin(Stdio::null());
        command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
    }

    fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Sends a request until it succeeds.
    fn send(&self, request: &str) -> HttpResponse {
        wait_until(TIMEOUT, || match HttpRequest::new(&format!("127.0.0.1:{}", self.port), request).send() {
            Ok(response) if response.status == 200 => Ok(response),
            other => {
                let log = fs::read_to_string(self.folder.path().join("log")).unwrap();
                Err(format!("{request}: {:?}\n{log}", other.map(|response| response.text())))
            }
        })
    }

    /// Asserts that `session` exists for longer than an agent may be silent.
    fn assert_keeps(&self, session: &Value) {
        let since = Instant::now();
        wait_until(TIMEOUT, || {
            assert_eq!(self.send("GET /v1/session/node/app").json()[0]["ID"], *session);
            require!(since.elapsed() > Duration::from_secs(14), "the session is still being watched")
        });
    }
}

impl Drop for ClientAgent {
    fn drop(&mut self) {
        self.kill();
    }
}

fn wait_for_agent_status(node: &TestNode, status: &str) {
    wait_until(TIMEOUT, || {
        let listed = node.json(&["agents", "list"]);
        require!(listed["agents"][0]["status"] == status, "{listed}")
    });
}

#[test]
#[ignore = "extended"]
fn client_agent_keeps_its_locks_through_server_failures_and_loses_them_when_it_dies() {
    let name = "client_agent_keeps_its_locks_through_server_failures_and_loses_them_when_it_dies";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let _slot = acquire_test_slot();
    let mut nodes = start_cluster(34, &["--no-postgres", "--options", "check_ttl_multiplier=2"]);
    let key = nodes[0].json(&["agents", "enable"])["key"].as_str().unwrap().to_owned();
    assert_eq!(nodes[1].hasup(&["agents", "enable"]).out.lines().last(), Some(key.as_str()));
    assert_eq!(nodes[1].json(&["agents"])["key"], Value::Null);
    let mut agent = ClientAgent::start(&nodes[0], &key);
    wait_until(TIMEOUT, || require!(get(&nodes[2], "catalog/service/web").json()[0]["Node"] == "app", "no service"));
    let session = agent.send("PUT /v1/session/create").json()["ID"].clone();
    assert_eq!(agent.send(&format!("PUT /v1/kv/lock?acquire={}", session.as_str().unwrap())).text(), "true");

    // The agent's only configured server is the first leader too. It stalls without closing its connections.
    send_signal(nodes[0].processes(), Signal::SIGSTOP);
    agent.assert_keeps(&session);
    nodes[0].kill();

    // The agent restarts, and has to remember the other servers. They then lose their quorum for a while.
    agent.kill();
    agent.process = ClientAgent::spawn(&agent.folder);
    agent.send("GET /v1/kv/lock");
    nodes[1].kill();
    let since = Instant::now();
    wait_until(TIMEOUT, || {
        agent.send("GET /v1/kv/lock?stale");
        require!(since.elapsed() > Duration::from_secs(12), "the outage is still too short")
    });
    nodes[1].run();
    agent.assert_keeps(&session);

    agent.kill();
    let killed_at = Instant::now();
    wait_for_agent_status(&nodes[2], "failed");
    // The timeout is 10 s from the last heartbeat, which is up to 2 s old, or older if the agent has stalled.
    assert!((5..30).contains(&killed_at.elapsed().as_secs()), "{:?}", killed_at.elapsed());
    assert_eq!(get(&nodes[2], "kv/lock").json()[0]["Session"], Value::Null);
    assert_eq!(get(&nodes[2], "health/service/web?passing").json(), json!([]));

    agent.process = ClientAgent::spawn(&agent.folder);
    wait_for_agent_status(&nodes[2], "alive");
    agent.send("PUT /v1/agent/leave");
    wait_for_agent_status(&nodes[2], "left");
    assert!(agent.process.wait().unwrap().success());

    assert_eq!(nodes[2].json(&["agents", "disable"])["enabled"], false);
    let is_closed = |node: &TestNode| std::net::TcpStream::connect((node.host.as_str(), 8301)).is_err();
    wait_until(TIMEOUT, || require!(nodes[1..].iter().all(is_closed), "a node still listens"));
}
