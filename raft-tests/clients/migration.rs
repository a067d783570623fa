//! Tests the move from a real Consul to hasup, back, and to hasup again, by the manual's page `consul-migrate`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use raft_tests::http::HttpRequest;
use raft_tests::program::{acquire_test_slot, hasup_binary, skip, tool_bin_dir};
use raft_tests::wait::{wait_for, wait_for_true};
use serde_json::{Value, json};

use crate::agent::{KillOnDrop, free_port, spawn_logged};
use crate::test_agent::{ROOT_TOKEN, TIMEOUT, TestAgent, agent_host, join_settings, leader_of, request_as};

const SUBNET: u8 = 20;
const APP_RULES: &str = r#"key_prefix "" { policy = "write" } session_prefix "" { policy = "write" }
    service "vault" { policy = "write" } agent_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;

/// Three servers and a client agent with the settings of Consul's deployment guide.
struct Datacenter<'a> {
    consul: &'a Path,
    servers: [TestAgent; 3],
    client: TestAgent,
}

impl<'a> Datacenter<'a> {
    fn start(consul: &'a Path, tls: &Path) -> Self {
        let run = |words: &str| {
            let output = Command::new(consul).args(words.split(' ')).current_dir(tls).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        };
        run("tls ca create");
        let (ca, join) = (tls.join("consul-agent-ca.pem"), join_settings(SUBNET, 3));
        let shared = format!(
            "{join}datacenter = \"east\"\nca_file = {ca:?}\nverify_outgoing = true\nverify_server_hostname = true\n\
             performance {{ raft_multiplier = 1 }}\nacl {{\nenabled = true\ndefault_policy = \"deny\"\n\
             enable_token_persistence = true\ntokens {{\nmaster = \"{ROOT_TOKEN}\"\nagent = \"{ROOT_TOKEN}\"\n}}\n}}\n"
        );
        let mut servers = [0, 1, 2].map(|index| {
            run("tls cert create -server -dc east");
            let [certificate, key] = ["", "-key"].map(|end| tls.join(format!("east-server-consul-{index}{end}.pem")));
            let own = format!(
                "server = true\nbootstrap_expect = 3\ncert_file = {certificate:?}\nkey_file = {key:?}\n\
                 verify_incoming = true\nconnect {{ enabled = true }}\nauto_encrypt {{ allow_tls = true }}\nui = true\n"
            );
            TestAgent::new(SUBNET, index + 1, &(own + &shared))
        });
        let own = format!(
            "auto_encrypt {{ tls = true }}\nservice {{\nname = \"web\"\nport = 80\ntoken = \"{ROOT_TOKEN}\"\n\
             check {{\nttl = \"1h\"\nstatus = \"passing\"\n}}\n}}\n"
        );
        let mut client = TestAgent::new(SUBNET, 4, &(own + &shared));
        servers.iter_mut().for_each(|server| server.start_program(consul));
        servers[0].call("PUT kv/ready", "");
        start_until_it_responds(&mut client, consul);
        let datacenter = Self { consul, servers, client };
        datacenter.wait_until_complete();
        datacenter
    }

    /// Waits until all servers vote, and the client agent's service is healthy.
    fn wait_until_complete(&self) {
        self.client.wait_for_servers(&self.servers.each_ref());
        let instances = || self.client.get("health/service/web?passing").as_array().unwrap().len();
        wait_for_true("the client agent's service", TIMEOUT, || instances() == 1);
    }

    fn runs_hasup(&self) -> bool {
        !self.client.get("agent/members")[0]["Tags"]["hasup"].is_null()
    }

    fn move_to_hasup(&mut self) {
        for agent in self.servers.iter().chain([&self.client]) {
            agent.run(&["migrate", "consul", "--check"]);
        }
        let leader = leader_of(&self.servers);
        let follower = &self.servers[(leader + 1) % 3];
        assert!(follower.run_failing(&["migrate", "consul", "--import"]).contains(&self.servers[leader].host));
        let mut import = self.servers[leader].command(&["migrate", "consul", "--import"]);
        let mut import = KillOnDrop(import.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
        let mut messages = BufReader::new(import.0.stderr.take().unwrap()).lines().map(Result::unwrap);
        let message = messages.next().unwrap();
        assert!(message.contains("Switch them to hasup now"), "{message}");
        let followers = self.servers.iter_mut().enumerate().filter(|(index, _)| *index != leader);
        restart_with(followers.map(|(_, server)| server).collect(), hasup_binary());
        let status = wait_for("the snapshot", TIMEOUT, || import.0.try_wait().unwrap());
        assert!(status.success(), "{:?}", messages.collect::<Vec<_>>());
        restart_with(vec![&mut self.servers[leader], &mut self.client], hasup_binary());
        self.wait_until_complete();
        assert!(self.runs_hasup());
    }

    fn move_back(&mut self) {
        self.servers[0].run(&["migrate", "consul", "--back"]);
        let refused = self.servers[1].request("PUT kv/too-late", "").unwrap();
        assert_eq!(refused.status, 500);
        restart_with(self.servers.iter_mut().chain([&mut self.client]).collect(), self.consul);
        self.wait_until_complete();
        assert!(!self.runs_hasup());
    }

    /// Creates a session on `agent`'s node that locks `key`, and returns its id.
    fn lock(&self, agent: &TestAgent, key: &str) -> String {
        let session = agent.call("PUT session/create", "").json()["ID"].as_str().unwrap().to_owned();
        assert_eq!(agent.call(&format!("PUT kv/{key}?acquire={session}"), "").json(), true);
        session
    }

    fn key(&self, key: &str) -> Value {
        self.client.get(&format!("kv/{key}"))[0].clone()
    }
}

/// Starts `agent`, and again if it panics, as systemd would. Consul 1.7's client agent has a race at startup with ACLs.
fn start_until_it_responds(agent: &mut TestAgent, program: &Path) {
    let panics = |agent: &TestAgent| agent.log().matches("panic: runtime error").count();
    let mut seen = panics(agent);
    agent.start_program(program);
    // A client agent that requests its certificate before the servers have set up their CA retries within a minute.
    wait_for_true("a response", 2 * TIMEOUT, || {
        if panics(agent) > seen {
            seen += 1;
            agent.kill();
            agent.start_program(program);
        }
        agent.request("GET status/leader", "").is_some()
    });
}

/// Stops `agents` together, as `systemctl restart` on several machines would, and starts each with `program`.
fn restart_with(agents: Vec<&mut TestAgent>, program: &Path) {
    std::thread::scope(|scope| {
        for agent in agents {
            scope.spawn(move || {
                agent.signal(Signal::SIGTERM);
                agent.wait_for_exit();
                start_until_it_responds(agent, program);
            });
        }
    });
}

/// The record of a client that writes new keys through all servers in turn.
#[derive(Default)]
struct SteadyWriter {
    /// The numbers of the acknowledged keys, each with the time of its acknowledgement.
    acknowledged: Mutex<Vec<(u64, Instant)>>,
    is_stopped: AtomicBool,
}

impl SteadyWriter {
    fn run(&self, token: &str) {
        for number in (0_u64..).take_while(|_| !self.is_stopped.load(Ordering::Relaxed)) {
            let host = agent_host(SUBNET, (number % 3) as u8 + 1);
            let request = HttpRequest::new(&format!("{host}:8500"), &format!("PUT /v1/kv/written/{number}"));
            let response = request.header("X-Consul-Token", token).timeout(Duration::from_millis(500)).send();
            if response.is_ok_and(|response| response.status == 200 && response.text().trim() == "true") {
                self.acknowledged.lock().unwrap().push((number, Instant::now()));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Waits for further writes, and asserts that `agent` has every acknowledged key.
    #[track_caller]
    fn assert_complete(&self, agent: &TestAgent, step: &str) {
        let count = self.acknowledged.lock().unwrap().len();
        wait_for_true("further writes", TIMEOUT, || self.acknowledged.lock().unwrap().len() > count + 20);
        let acknowledged = self.acknowledged.lock().unwrap().clone();
        let keys: std::collections::BTreeSet<String> = serde_json::from_value(agent.get("kv/written/?keys")).unwrap();
        let lost = acknowledged.iter().map(|(number, _)| format!("written/{number}")).filter(|key| !keys.contains(key));
        assert_eq!(lost.collect::<Vec<_>>(), Vec::<String>::new(), "{step}");
        let gap = acknowledged.windows(2).map(|pair| pair[1].1 - pair[0].1).max().unwrap();
        println!("{step}: all {} acknowledged keys are present; longest gap so far {gap:.1?}", acknowledged.len());
    }
}

/// Stops the writer when the test ends or fails.
struct StopOnDrop<'a>(&'a SteadyWriter);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// A Vault server that keeps its data in Consul, through the client agent.
struct Vault {
    address: String,
    token: String,
    _process: KillOnDrop,
}

impl Vault {
    fn start(program: &Path, dir: &Path, agent: &TestAgent, storage_token: &str) -> Self {
        let [address, peers] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
        let settings = json!({
            "storage": { "consul": { "address": format!("{}:8500", agent.host), "token": storage_token } },
            "listener": { "tcp": { "address": address, "cluster_address": peers, "tls_disable": true } },
            "api_addr": format!("http://{address}"), "cluster_addr": format!("https://{peers}"), "disable_mlock": true,
            // Vault then reads each secret from Consul.
            "disable_cache": true,
        });
        fs::write(dir.join("vault.json"), settings.to_string()).unwrap();
        let mut command = Command::new(program);
        command.args(["server", "-config", "vault.json"]).current_dir(dir).env_clear().env("HOME", dir);
        let mut vault =
            Self { address, token: String::new(), _process: spawn_logged(&mut command, &dir.join("vault.log")) };
        let keys = vault.call("PUT", "sys/init", &json!({ "secret_shares": 1, "secret_threshold": 1 }));
        vault.token = keys["root_token"].as_str().unwrap().to_owned();
        vault.call("PUT", "sys/unseal", &json!({ "key": keys["keys"][0] }));
        vault.call("POST", "sys/mounts/secret", &json!({ "type": "kv" }));
        vault
    }

    /// Repeats a request until it succeeds.
    fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        wait_for(&format!("Vault's {method} {path}"), 2 * TIMEOUT, || {
            let request = HttpRequest::new(&self.address, &format!("{method} /v1/{path}"));
            let request = request.header("X-Vault-Token", &self.token).body(body.to_string()).timeout(TIMEOUT);
            let response = request.send().ok().filter(|response| response.status < 300)?;
            Some(serde_json::from_slice(&response.body).unwrap_or_default())
        })
    }

    /// Adds the secret `count`, and asserts that Vault serves it and all before it.
    #[track_caller]
    fn add_and_read_secrets(&self, count: u64) {
        self.call("PUT", &format!("secret/{count}"), &json!({ "value": count }));
        for number in 1..=count {
            assert_eq!(self.call("GET", &format!("secret/{number}"), &Value::Null)["data"]["value"], number);
        }
    }
}

#[test]
#[ignore = "full"]
fn datacenter_moves_to_hasup_and_back_with_its_files_unchanged() {
    let name = "datacenter_moves_to_hasup_and_back_with_its_files_unchanged";
    let installed = tool_bin_dir("consul").and_then(|consul| Ok((consul, tool_bin_dir("vault")?)));
    let (consul, vault) = match installed {
        Ok((consul, vault)) => (consul.join("consul"), vault.join("vault")),
        Err(why) => return skip(name, &why),
    };
    let _slot = acquire_test_slot();
    let dir = tempfile::tempdir().unwrap();
    let mut dc = Datacenter::start(&consul, dir.path());
    dc.client.call("PUT acl/policy", &json!({ "Name": "app", "Rules": APP_RULES }).to_string());
    let token = dc.client.call("PUT acl/token", r#"{"Policies": [{"Name": "app"}]}"#).json();
    let token = token["SecretID"].as_str().unwrap();
    let vault = Vault::start(&vault, dir.path(), &dc.client, token);
    vault.add_and_read_secrets(1);
    let holder = dc.lock(&dc.client, "held");
    let held = dc.key("held");
    let assert_acls_hold = |agent: &TestAgent| {
        let status = |token, request| request_as(&agent.host, token, request, "").unwrap().status;
        assert_eq!(
            [status(token, "GET kv/held"), status(token, "GET acl/tokens"), status("", "PUT kv/a")],
            [200, 403, 403]
        );
    };

    let writer = SteadyWriter::default();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&writer);
        scope.spawn(|| writer.run(token));
        writer.assert_complete(&dc.client, "under Consul");

        dc.move_to_hasup();
        writer.assert_complete(&dc.client, "after the move");
        assert_eq!(dc.key("held"), held);
        assert_acls_hold(&dc.client);
        vault.add_and_read_secrets(2);

        let lost = leader_of(&dc.servers);
        dc.servers[lost].lose_disk();
        writer.assert_complete(&dc.client, "without one server");
        dc.servers[lost].start();
        // Until it serves, the others may still list the member that it replaces.
        dc.servers[lost].call("GET kv/held", "");
        dc.wait_until_complete();
        assert_eq!(dc.client.call(&format!("PUT kv/held?release={holder}"), "").json(), true);
        dc.lock(&dc.servers[0], "held");
        dc.lock(&dc.client, "taken-under-hasup");
        let locks = [dc.key("held"), dc.key("taken-under-hasup")];

        dc.move_back();
        writer.assert_complete(&dc.client, "after the move back");
        assert_eq!([dc.key("held"), dc.key("taken-under-hasup")], locks);
        assert_acls_hold(&dc.client);
        vault.add_and_read_secrets(3);

        dc.move_to_hasup();
        writer.assert_complete(&dc.client, "after the second move");
        assert_eq!([dc.key("held"), dc.key("taken-under-hasup")], locks);
        assert_acls_hold(&dc.client);
        vault.add_and_read_secrets(4);
    });
}
