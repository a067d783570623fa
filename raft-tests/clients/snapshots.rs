//! Tests that snapshots cross between a real Consul and hasup in both directions, with Consul's own command.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use raft_tests::http::{HttpRequest, HttpResponse};
use raft_tests::program::{acquire_test_slot, hasup_binary, skip, tool_bin_dir};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::agent::{KillOnDrop, free_port, poll_until};

const ROOT: &str = "11111111-2222-3333-4444-555555555555";
const READER: &str = "aaaaaaaa-0000-0000-0000-00000000000a";
const WRITER: &str = "bbbbbbbb-0000-0000-0000-00000000000b";

/// A single server named `n1` with ACLs, run by Consul or by hasup from the same configuration file.
struct Server {
    address: String,
    _process: KillOnDrop,
    folder: TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.folder.path().join("log")).unwrap_or_else(|error| error.to_string());
            eprintln!("log of the server at {}:\n{log}", self.address);
        }
    }
}

impl Server {
    fn start(program: &Path) -> Self {
        let (folder, port) = (tempfile::tempdir().unwrap(), free_port());
        let config = json!({
            "server": true, "bootstrap_expect": 1, "node_name": "n1", "datacenter": "east", "bind_addr": "127.0.0.1",
            "data_dir": folder.path().join("data"), "disable_update_check": true, "connect": { "enabled": true },
            "performance": { "raft_multiplier": 1 }, "node_id": "e24ebee6-799a-4c07-5d14-d663790766d3",
            "ports": { "http": port, "dns": -1, "serf_wan": -1, "serf_lan": free_port(), "server": free_port() },
            "acl": { "enabled": true, "default_policy": "deny", "tokens": { "master": ROOT, "agent": ROOT } },
        });
        fs::write(folder.path().join("server.json"), config.to_string()).unwrap();
        let log = File::create(folder.path().join("log")).unwrap();
        let mut command = Command::new(program);
        command.args(["agent", "-config-dir"]).arg(folder.path()).stdin(Stdio::null());
        let process = KillOnDrop(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        let server = Self { address: format!("127.0.0.1:{port}"), _process: process, folder };
        poll_until("the server in its catalog", || {
            server.try_send(ROOT, "GET health/node/n1", "").filter(|response| response.text().contains("serfHealth"))
        });
        server
    }

    fn try_send(&self, token: &str, request: &str, body: &str) -> Option<HttpResponse> {
        let request = HttpRequest::new(&self.address, &request.replacen(' ', " /v1/", 1));
        request.header("X-Consul-Token", token).body(body).timeout(Duration::from_secs(30)).send().ok()
    }

    /// Sends a request with the management token, requires success, and returns the response as JSON.
    #[track_caller]
    fn send(&self, request: &str, body: &Value) -> Value {
        let response = self.try_send(ROOT, request, &body.to_string()).unwrap();
        assert_eq!(response.status, 200, "{request}: {response:?}");
        serde_json::from_str(&unchunked(&response)).unwrap_or_default()
    }

    #[track_caller]
    fn get(&self, path: &str) -> Value {
        self.send(&format!("GET {path}"), &Value::Null)
    }

    fn status(&self, token: &str, request: &str) -> u16 {
        self.try_send(token, request, "").unwrap().status
    }

    fn index_of(&self, path: &str) -> u64 {
        self.try_send(ROOT, &format!("GET {path}"), "").unwrap().header("X-Consul-Index").unwrap().parse().unwrap()
    }

    /// Runs a command against this server, in its directory.
    fn run(&self, program: &Path, token: &str, words: &[&str]) -> Output {
        let variables = [("CONSUL_HTTP_ADDR", self.address.as_str()), ("CONSUL_HTTP_TOKEN", token)];
        Command::new(program).args(words).envs(variables).current_dir(self.folder.path()).output().unwrap()
    }

    /// Saves and inspects a snapshot with Consul's command, and returns its path.
    fn save(&self, consul: &Path) -> String {
        for verb in ["save", "inspect"] {
            let output = self.run(consul, ROOT, &["snapshot", verb, "saved.snap"]);
            assert!(output.status.success(), "{output:?}");
        }
        self.folder.path().join("saved.snap").display().to_string()
    }

    fn restore(&self, consul: &Path, file: &str) {
        let output = self.run(consul, ROOT, &["snapshot", "restore", file]);
        assert!(output.status.success(), "{output:?}");
    }

    /// Creates a token with a role, whose policy has these rules.
    fn create_token(&self, name: &str, secret: &str, rules: &str) {
        self.send("PUT acl/policy", &json!({ "Name": name, "Rules": rules }));
        self.send("PUT acl/role", &json!({ "Name": name, "Policies": [{ "Name": name }] }));
        self.send("PUT acl/token", &json!({ "SecretID": secret, "Roles": [{ "Name": name }], "ExpirationTTL": "1h" }));
    }

    /// Locks `key` with a new session that depends on the check of the node `ext`, and returns the session's ID.
    fn lock(&self, key: &str) -> String {
        let session =
            json!({ "Node": "ext", "Checks": ["up"], "NodeChecks": ["up"], "TTL": "600s", "LockDelay": "0s" });
        let session = self.send("PUT session/create", &session)["ID"].as_str().unwrap().to_owned();
        assert_eq!(self.send(&format!("PUT kv/{key}?acquire={session}"), &json!("held")), true);
        session
    }

    /// Returns the values that must be equal before and after a move.
    fn contents(&self) -> Value {
        let pick = |path: &str, fields: &str| -> Vec<Value> {
            let records = self.get(path);
            let records = records.as_array().cloned().unwrap_or_else(|| vec![records]);
            let pick = |record: &Value| fields.split(' ').map(|field| record.pointer(field).cloned()).collect();
            let mut picked: Vec<Value> = records.iter().map(pick).collect();
            picked.sort_by_key(Value::to_string);
            picked
        };
        json!({
            "keys": self.get("kv/?recurse"),
            "sessions": pick("session/list", "/ID /Node /TTL /Behavior /LockDelay /NodeChecks /CreateIndex"),
            "services": pick("catalog/service/postgresql", "/Address /NodeMeta /ServiceTags /ServiceMeta /ServicePort"),
            "checks": pick("health/node/ext", "/CheckID /Status /ServiceName /Definition/HTTP /Definition/Interval"),
            "tokens": pick("acl/tokens", "/AccessorID /Roles /CreateTime /ExpirationTime /CreateIndex /ModifyIndex"),
            "roles": pick("acl/roles", "/ID /Name /Policies /CreateIndex /ModifyIndex"),
            "policy": pick("acl/policy/name/reader", "/ID /Rules /CreateIndex /ModifyIndex"),
            "queries": pick("query", "/ID /Name /Service/Service /Service/Tags /DNS/TTL"),
            "autopilot": pick("operator/autopilot/configuration", "/MaxTrailingLogs /LastContactThreshold"),
        })
    }
}

/// Returns the body of a response without its chunked encoding, if it has one.
fn unchunked(response: &HttpResponse) -> String {
    if response.header("Transfer-Encoding").is_none() {
        return response.text();
    }
    response.text().split("\r\n").skip(1).step_by(2).collect()
}

fn real_consul(test: &str) -> Option<PathBuf> {
    tool_bin_dir("consul").map(|folder| folder.join("consul")).inspect_err(|why| skip(test, why)).ok()
}

#[test]
#[ignore = "extended"]
fn data_moves_from_consul_to_hasup_and_back() {
    let Some(consul) = real_consul("data_moves_from_consul_to_hasup_and_back") else { return };
    let _slot = acquire_test_slot();
    let old = Server::start(&consul);
    old.create_token("reader", READER, "key_prefix \"app/\" { policy = \"read\" }");
    let service = json!({ "Service": "postgresql", "Port": 5432, "Tags": ["main"], "Meta": { "v": "17" } });
    let check = json!({ "Name": "up", "Status": "passing", "Definition": { "HTTP": "http://ext", "Interval": "5s" } });
    let mut node = json!({
        "Node": "ext", "Address": "10.1.1.1", "NodeMeta": { "rack": "r1" }, "Service": service, "Check": check,
    });
    old.send("PUT catalog/register", &node);
    old.send(
        "POST query",
        &json!({ "Name": "db", "Service": { "Service": "postgresql", "Tags": ["main"] }, "DNS": { "TTL": "5s" } }),
    );
    old.send("PUT operator/autopilot/configuration", &json!({ "MaxTrailingLogs": 77, "LastContactThreshold": "1s" }));
    old.send("PUT kv/app/a?flags=7", &json!("a".repeat(100)));
    assert_eq!(old.status(ROOT, "PUT kv/empty"), 200);
    let first = old.lock("locks/first");

    let hasup = Server::start(hasup_binary());
    hasup.restore(&consul, &old.save(&consul));
    assert_eq!(hasup.contents(), old.contents());
    assert_eq!([hasup.status(READER, "GET kv/app/a"), hasup.status(READER, "PUT kv/app/a")], [200, 403]);
    assert_eq!(hasup.status("", "PUT acl/bootstrap"), 403);
    hasup.send(&format!("PUT session/destroy/{first}"), &Value::Null);
    let second = hasup.lock("locks/second");
    hasup.create_token("writer", WRITER, "key_prefix \"app/\" { policy = \"write\" }");
    // Consul would crash on this proxy and this metadata, had hasup written them as they are.
    let proxy = json!({ "DestinationServiceName": "db", "Upstreams": [{ "LocalBindPort": "1" }] });
    let odd = json!({ "Kind": "connect-proxy", "Service": "odd", "Port": 1, "Proxy": proxy, "Meta": { "a b": "c" } });
    hasup.send("PUT catalog/register", &json!({ "Node": "far", "Address": "10.1.1.2", "Service": odd }));
    // This puts hasup's indexes far ahead of a new Consul's Raft log.
    (0..200).for_each(|number| drop(hasup.send("PUT kv/app/counter", &json!(number))));
    let queries =
        ["kv/none", "catalog/nodes", "catalog/services", "health/service/postgresql", "session/list", "acl/tokens"];
    let (seen, newest) = (queries.map(|query| hasup.index_of(query)), hasup.index_of("kv/app/counter"));

    let new = Server::start(&consul);
    new.restore(&consul, &hasup.save(&consul));
    assert_eq!(new.contents(), hasup.contents());
    for (query, seen) in queries.into_iter().zip(seen) {
        assert!(new.index_of(query) >= seen, "{query}");
    }
    let writes = [READER, WRITER, "unknown"].map(|token| new.status(token, "PUT kv/app/new"));
    assert_eq!((writes, new.status("", "PUT acl/bootstrap")), ([403, 200, 403], 403));
    assert!(new.index_of("kv/app/new") > newest);
    assert_eq!(new.get("query/db/execute")["Nodes"][0]["Node"]["Node"], "ext");
    assert_eq!(new.send(&format!("PUT session/renew/{second}"), &Value::Null)[0]["ID"], second);
    node["Check"]["Status"] = json!("critical");
    new.send("PUT catalog/register", &node);
    assert_eq!(new.get("kv/locks/second")[0]["Session"], Value::Null, "the session ends with its check");
}

#[test]
#[ignore = "full"]
fn check_and_restore_report_what_would_be_lost() {
    let Some(consul) = real_consul("check_and_restore_report_what_would_be_lost") else { return };
    let _slot = acquire_test_slot();
    let old = Server::start(&consul);
    let check = |token: &str| {
        let words = ["migrate", "consul", "--check", "--json", "--config-dir", ".", "--", "-retry-join=127.0.0.1"];
        let output = old.run(hasup_binary(), token, &words);
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        (output.status.code().unwrap(), report)
    };
    let (code, report) = check(ROOT);
    assert_eq!((code, &report["verdict"]), (0, &json!("ready")), "{report:#}");
    let (code, report) = check("");
    assert_eq!((code, &report["verdict"]), (1, &json!("unknown")), "{report:#}");
    old.send("POST connect/intentions", &json!({ "SourceName": "a", "DestinationName": "b", "Action": "allow" }));
    old.send("PUT config", &json!({ "Kind": "service-defaults", "Name": "b", "Protocol": "http" }));
    old.send("PUT kv/kept", &json!(1));
    let (code, report) = check(ROOT);
    let losses = json!({ "intentions": 1, "config entries of kind `service-defaults`": 1 });
    assert_eq!((code, &report["snapshot"]["losses"]), (3, &losses), "{report:#}");
    assert_eq!(report["snapshot"]["dropped_fields"], json!({}), "{report:#}");

    let (hasup, file) = (Server::start(hasup_binary()), old.save(&consul));
    let refused = hasup.run(&consul, ROOT, &["snapshot", "restore", &file]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("intentions (1)"), "{refused:?}");
    assert_eq!(hasup.status(ROOT, "GET kv/kept"), 404);
    let accepted = hasup.run(hasup_binary(), ROOT, &["consul", "snapshot", "restore", "-accept-loss", &file]);
    assert!(accepted.status.success() && hasup.status(ROOT, "GET kv/kept") == 200, "{accepted:?}");
}

/// Consul's agents sometimes lose the connection to a server while they forward a snapshot.
#[test]
fn check_repeats_a_failed_or_truncated_download_of_the_snapshot() {
    let _slot = acquire_test_slot();
    let server = Server::start(hasup_binary());
    let saved = server.run(hasup_binary(), ROOT, &["consul", "snapshot", "save", "saved.snap"]);
    assert!(saved.status.success(), "{saved:?}");
    let file = fs::read(server.folder.path().join("saved.snap")).unwrap();
    let check_data = |responses: Vec<(u16, Vec<u8>)>| {
        let words = ["migrate", "consul", "--check", "--config-dir", ".", "--http-addr", &serve_in_turn(responses)];
        let report = String::from_utf8(server.run(hasup_binary(), ROOT, &words).stdout).unwrap();
        report.lines().find(|line| line.split_whitespace().nth(1) == Some("data")).unwrap().to_owned()
    };
    let reset = (500, b"connection reset by peer".to_vec());
    let finding = check_data(vec![reset.clone(), (200, file[..file.len() / 2].to_vec()), (200, file)]);
    assert!(finding.starts_with("OK"), "{finding}");
    let finding = check_data(vec![reset; 100]);
    assert!(finding.starts_with("UNKNOWN") && finding.contains("connection reset by peer"), "{finding}");
}

/// Starts an HTTP server that sends each status and body once, and returns its address.
fn serve_in_turn(responses: Vec<(u16, Vec<u8>)>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for (status, body) in responses {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty).unwrap();
            write!(stream, "HTTP/1.1 {status} \r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len())
                .unwrap();
            stream.write_all(&body).unwrap();
        }
    });
    address
}
