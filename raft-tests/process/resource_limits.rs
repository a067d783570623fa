//! Tests that a client without a token can neither use much of a node's memory nor delay a client that has a token.
//!
//! A node whose default ACL policy is `deny` runs under a memory limit. Each port is flooded in turn, and a legitimate
//! client must be served while the flood's connections are open. The kernel reports the peak memory use.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use raft_tests::http::{HttpRequest, HttpResponse};
use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, hasup_binary, postgres_skip_reason, skip, uses_ipv6};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use crate::node::TestNode;

/// Timeout for a legitimate request. If idle connections blocked it, it would wait for their one-minute timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The allowed growth of the daemon's peak resident memory over all floods together.
const MAX_MEMORY_GROWTH_KIB: u64 = 128 << 10;
/// The limit on the daemon's data segment, thread stacks included. Beyond it, allocations fail and the daemon aborts.
const CAP_KIB: u64 = 768 << 10;
const FLOOD_CONNECTIONS: usize = 2500;
const TEXT_WITH_ESCAPES: &str = "a\u{1b}[2J\nforged";

fn proc_status_kib(pid: i32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).expect("the process has died");
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Returns the pid of the process of `node` that runs `subcommand`.
fn find_pid(node: &TestNode, subcommand: &str) -> i32 {
    let runs = |pid: &i32| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split('\0').any(|word| word == subcommand)
    };
    node.processes().into_iter().find(runs).unwrap_or_else(|| panic!("no process runs {subcommand}"))
}

/// Opens `count` connections that send `bytes` and then stay idle.
fn flood(node: &TestNode, port: u16, count: usize, bytes: &[u8]) -> Vec<TcpStream> {
    let open = |_| {
        let mut stream = TcpStream::connect((&*node.host, port)).unwrap();
        stream.set_nonblocking(true).unwrap();
        // The node may close the connection or stop reading.
        let _ = stream.write_all(bytes);
        stream
    };
    (0..count).map(open).collect()
}

fn build_request(line: &str, token: &str, announced: usize, body: &[u8]) -> Vec<u8> {
    HttpRequest::new("h", line).header("X-Consul-Token", token).body(body).to_bytes(announced)
}

/// Sends a complete HTTP request and returns the response.
fn send_request(node: &TestNode, port: u16, line: &str, token: &str, body: &[u8]) -> HttpResponse {
    let request = HttpRequest::new(&format!("{}:{port}", node.host), line).header("X-Consul-Token", token);
    request.body(body).timeout(RESPONSE_TIMEOUT).send().unwrap_or_else(|error| panic!("{line:.60}: {error}"))
}

fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02x}")).collect()
}

fn flood_consul(node: &TestNode, token: &str, check_memory: &dyn Fn(&str)) {
    let filter = percent_encode(&vec!["Node matches `(a{500}){500}`"; 50].join(" or "));
    let event = format!("PUT /v1/event/fire/x?node={}", percent_encode("(a{500}){500}"));
    let checks = format!(r#"{{"Node":"x","Address":"a","Checks":[{}{{}}]}}"#, "{},".repeat(170_000));
    let value = vec![b'v'; 500 << 10];
    let announcing = build_request("PUT /v1/kv/a", "", value.len(), b"");
    for (what, count, bytes) in [
        ("announced bodies", 300, announcing),
        ("filters", 20, build_request(&format!("GET /v1/catalog/nodes?index=999999&filter={filter}"), "", 0, b"")),
        ("event filters", 20, build_request(&event, "", 0, b"")),
        ("unfinished bodies", 300, build_request("PUT /v1/kv/a", "anonymous", value.len(), &value[1..])),
        ("JSON with many objects", 20, build_request("PUT /v1/catalog/register", "", checks.len(), checks.as_bytes())),
        (
            "parameters",
            300,
            build_request(&format!("GET /v1/kv/?keys&index=999999{}", "&a".repeat(15_000)), "", 0, b""),
        ),
        (
            "long blocking queries",
            FLOOD_CONNECTIONS,
            build_request(&format!("GET /v1/kv/{}?keys&index=999999", "k".repeat(30_000)), "", 0, b""),
        ),
        ("idle connections", FLOOD_CONNECTIONS, Vec::new()),
    ] {
        let _open = flood(node, 8500, count, &bytes);
        assert!(send_request(node, 8500, "PUT /v1/kv/a", token, &value).text().ends_with("true"), "{what}");
        assert!(send_request(node, 8500, "PUT /v1/kv/a", "", b"v").text().ends_with("Permission denied"), "{what}");
        check_memory(what);
    }
    assert!(send_request(node, 8500, "PUT /v1/kv/a", "", &value).text().ends_with("Permission denied"));
    // A client with a token cannot block others either.
    let _open = flood(node, 8500, 300, &build_request("PUT /v1/kv/a", token, value.len(), b"v"));
    assert!(send_request(node, 8500, "PUT /v1/kv/a", token, &value).text().ends_with("true"));
}

fn flood_other_ports(node: &TestNode, check_memory: &dyn Fn(&str)) {
    let [peer, api, _] = node.ports;
    // A 16 KiB TLS record that holds the start of a 64 KiB ClientHello.
    let hello = [&[0x16, 3, 1, 0x40, 0, 1, 0, 0xff, 0xff][..], &[0; 16_380]].concat();
    for (port, count) in [(8501, FLOOD_CONNECTIONS), (api, 600), (peer, 200)] {
        let _open = flood(node, port, count, &hello);
        check_memory("unfinished TLS handshakes");
    }
    let _open = flood(node, api, 500, &build_request("POST /v1/life", "", 1 << 20, &vec![b' '; (1 << 20) - 1]));
    assert!(send_request(node, api, "GET /v1/ca", "", b"").text().contains("BEGIN CERTIFICATE"));
    check_memory("bodies on the API port");

    let _open = flood(node, 8600, 1100, &[0, 40]);
    let query = b"\0\x18\0\x07\x01\0\0\x01\0\0\0\0\0\0\x06consul\0\0\x06\0\x01";
    let mut dns = TcpStream::connect((&*node.host, 8600)).unwrap();
    dns.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    dns.write_all(query).unwrap();
    let mut head = [0; 4];
    dns.read_exact(&mut head).expect("idle connections keep DNS clients out");
    assert_eq!(head[2..], [0, 7]);

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    // Read as a DNS query, this datagram announces the maximum number of records.
    let datagram = [&[1, 0, 0, 0][..], &[0xff; 1200]].concat();
    for port in [8600, peer].repeat(10_000) {
        socket.send_to(&datagram, (&*node.host, port)).unwrap();
    }
    check_memory("DNS and heartbeats");

    let relay = find_pid(node, "relay");
    let before = proc_status_kib(relay, "VmHWM");
    let _open = [6432, 6433].map(|port| flood(node, port, 40, &vec![0xff; 1 << 20]));
    assert!(node.accepts_connections());
    assert!(proc_status_kib(relay, "VmHWM").saturating_sub(before) < 32 << 10);
}

/// Asserts that user-supplied text is escaped in output for terminals, and unchanged in output for programs.
fn check_escaping(node: &TestNode, token: &str) {
    let escaped = r"a\u{1b}[2J\nforged";
    node.json(&["kv", "put", "text", TEXT_WITH_ESCAPES]);
    assert!(node.hasup(&["kv", "list", "text"]).out.contains(escaped));
    assert_eq!(node.hasup(&["kv", "get", "text"]).out, format!("{TEXT_WITH_ESCAPES}\n"));
    assert!(node.hasup(&["kv", "get", "\u{1b}[2J"]).err.contains(r"\u{1b}[2J"));
    let service = json!({ "Name": TEXT_WITH_ESCAPES }).to_string();
    assert_eq!(send_request(node, 8500, "PUT /v1/agent/service/register", token, service.as_bytes()).status, 200);
    let consul = |words: &[&str]| {
        let mut command = Command::new(hasup_binary());
        command.arg("consul").args(words).env("CONSUL_HTTP_ADDR", format!("{}:8500", node.host));
        String::from_utf8(command.env("CONSUL_HTTP_TOKEN", token).output().unwrap().stdout).unwrap()
    };
    assert!(consul(&["catalog", "services"]).contains(escaped));
    assert_eq!(consul(&["kv", "get", "text"]), format!("{TEXT_WITH_ESCAPES}\n"));
    let services: Value = serde_json::from_str(&consul(&["watch", "-type=services"])).unwrap();
    assert!(services.get(TEXT_WITH_ESCAPES).is_some(), "{services}");
}

#[test]
fn clients_without_a_token_get_a_small_budget_on_every_port() {
    let name = "clients_without_a_token_get_a_small_budget_on_every_port";
    let files = getrlimit(Resource::Nofile);
    let few_files =
        files.maximum.is_some_and(|files| files < 8192).then(|| "too few open files are allowed".to_owned());
    let shares_ports = uses_ipv6().then(|| NEEDS_IPV4.to_owned());
    if let Some(why) = postgres_skip_reason().or(few_files).or(shares_ports) {
        return skip(name, &why);
    }
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let _place = acquire_test_slot();
    let mut node = TestNode::new(157);
    // The daemon inherits the limit. Setting it on the running daemon, which has changed its user, would need a
    // capability.
    let capped = node.folder.path().join("capped");
    let script = format!("#!/bin/bash\nulimit -d {CAP_KIB} && exec '{}' \"$@\"\n", hasup_binary().display());
    fs::write(&capped, script).unwrap();
    fs::set_permissions(&capped, fs::Permissions::from_mode(0o755)).unwrap();
    node.program = capped;
    node.start(&["--options", "check_ttl_multiplier=3"]);
    let enabled = node.hasup(&["acl", "enable"]);
    let token = enabled.out.lines().last().unwrap_or_else(|| panic!("{enabled:?}"));

    let daemon = find_pid(&node, "start");
    let before = proc_status_kib(daemon, "VmHWM");
    let check_memory = |what: &str| {
        node.json(&["status"]);
        let growth = proc_status_kib(daemon, "VmHWM").saturating_sub(before);
        println!("{what}: the peak has grown by {growth} KiB");
        assert!(growth < MAX_MEMORY_GROWTH_KIB, "{what} took {growth} KiB");
    };
    flood_consul(&node, token, &check_memory);
    flood_other_ports(&node, &check_memory);
    check_escaping(&node, token);
}
