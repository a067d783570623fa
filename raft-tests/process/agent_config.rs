//! Tests of `hasup agent` with Consul's configuration files, run as Consul's systemd unit runs it.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raft_tests::program::hasup_binary;
use raft_tests::wait::{wait_for, wait_for_true};
use tempfile::TempDir;

/// Timeout for an expected event on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A directory with a link named `consul` and the files `conf/*`, and the agent that runs there.
struct Machine {
    folder: TempDir,
    port: u16,
    agent: Option<Child>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Machine {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        symlink(hasup_binary(), folder.path().join("consul")).unwrap();
        fs::create_dir(folder.path().join("conf")).unwrap();
        let port = TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap().port();
        let machine = Self { folder, port, agent: None };
        machine.write("agent", &format!("server = true data_dir = \"data\" ports {{ dns = -1, http = {port} }}"));
        machine
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.path().join(format!("conf/{name}.hcl")), text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.folder.path().join(name)).unwrap_or_default()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-c", line]).current_dir(self.folder.path()).stdin(Stdio::null());
        let path = format!("{}:{}", self.folder.path().display(), std::env::var("PATH").unwrap());
        command.env("PATH", path).env("CONSUL_HTTP_ADDR", format!("127.0.0.1:{}", self.port));
        command
    }

    /// Runs a shell line, and returns its output and errors.
    fn run(&self, line: &str) -> String {
        String::from_utf8(self.command(&format!("exec 2>&1; {line}")).output().unwrap().stdout).unwrap()
    }

    /// Starts the agent, and waits until it reports to its supervisor that it is ready.
    fn start(&mut self) {
        let path = self.folder.path().join("notify");
        let _ = fs::remove_file(&path);
        let supervisor = UnixDatagram::bind(&path).unwrap();
        supervisor.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let log = File::create(self.folder.path().join("log")).unwrap();
        let mut command = self.command("exec consul agent -config-dir=conf/");
        self.agent = Some(command.env("NOTIFY_SOCKET", path).stdout(Stdio::null()).stderr(log).spawn().unwrap());
        let mut message = [0; 64];
        supervisor.recv(&mut message).unwrap_or_else(|error| panic!("{error}: {}", self.read("log")));
        assert!(message.starts_with(b"READY=1"));
    }

    fn kill(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            let _ = agent.kill();
            let _ = agent.wait();
        }
    }
}

#[test]
fn a_reload_applies_definitions_tokens_and_the_log_level_or_nothing() {
    let mut machine = Machine::new();
    machine.write("acl", r#"acl { enabled = true default_policy = "deny" tokens { master = "root" } }"#);
    machine.write("web", r#"service { name = "web" } service { name = "api" }"#);
    machine.start();
    assert_eq!(machine.run("consul catalog services -token=root"), "api\nconsul\nweb\n");
    assert!(machine.run("consul kv put a 1").contains("403"));

    machine.write("web", r#"service { name = "web" } log_level = "debug" acl { tokens { default = "root" } }"#);
    machine.write("wrong", "service { port = 80 }");
    assert!(machine.run("consul validate conf").contains("Missing service name"));
    assert!(machine.run("consul reload -token=root").contains("Missing service name"));
    assert!(machine.run("consul kv put a 1").contains("403"));
    assert!(!machine.read("log").contains("Request finished"));

    machine.write("wrong", "");
    assert!(machine.run("consul validate conf").ends_with("Configuration is valid!\n"));
    machine.run(&format!("kill -HUP {}", machine.agent.as_ref().unwrap().id()));
    wait_for_true("the reload", WAIT_TIMEOUT, || machine.read("log").contains("reloaded the configuration"));
    assert_eq!(machine.run("consul catalog services"), "consul\nweb\n");
    assert!(machine.read("log").contains("Request finished"));

    machine.run("mv conf/web.hcl .; echo 'service { name = \"db\" check { id = \"up\" ttl = \"9s\" } }' >db.hcl");
    assert_eq!(machine.run("consul services register db.hcl"), "Registered service: db\n");
    machine.kill();
    machine.start();
    assert_eq!(machine.run("consul catalog services -token=root"), "consul\ndb\n");
}

#[test]
fn watches_call_programs_and_urls_and_follow_a_reload() {
    let mut machine = Machine::new();
    let receiver = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    receiver.set_nonblocking(true).unwrap();
    let url = format!("http://{}/hook?a=1", receiver.local_addr().unwrap());
    let of_key = |key: &str| format!(r#"watches {{ type = "key" key = "{key}" args = ["sh", "-c", "cat >>{key}"] }}"#);
    machine.write("key", &of_key("old"));
    let handler = format!(r#"http_handler_config {{ path = "{url}" header {{ x-secret = ["s"] }} }}"#);
    machine.write("http", &format!(r#"watches {{ type = "services" handler_type = "http" {handler} }}"#));
    machine.start();

    let (mut stream, _) = wait_for("the HTTP handler", WAIT_TIMEOUT, || receiver.accept().ok());
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut request = String::new();
    while !request.ends_with("}\n") {
        let mut reader = BufReader::with_capacity(1, &stream);
        assert_ne!(reader.read_line(&mut request).unwrap(), 0, "{request}");
    }
    stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    let parts = ["POST /hook?a=1 ", "x-secret: s\r\n", "x-consul-index: ", "{\"consul\":[]}"];
    assert!(parts.iter().all(|part| request.contains(part)), "{request}");

    wait_for_true("the first result", WAIT_TIMEOUT, || machine.read("old") == "null\n");
    machine.write("key", &of_key("new"));
    machine.run("consul reload");
    wait_for_true("the new watch", WAIT_TIMEOUT, || machine.read("new") == "null\n");
    machine.run("consul kv put old 1; consul kv put new 1");
    wait_for_true("the change", WAIT_TIMEOUT, || machine.read("new").contains("\"Value\":\"MQ==\""));
    assert_eq!(machine.read("old"), "null\n");
}

#[test]
fn http_config_restricts_requests_and_adds_headers() {
    let mut machine = Machine::new();
    let rules = r#"block_endpoints = ["/v1/kv/private"] allow_write_http_from = ["127.0.0.2/32"]"#;
    machine.write("http", &format!(r#"http_config {{ {rules} response_headers {{ X-Frame-Options = "DENY" }} }}"#));
    machine.start();
    let curl = |flags: &str, key: &str| machine.run(&format!("curl -sS {flags} $CONSUL_HTTP_ADDR/v1/kv/{key}"));
    assert_eq!(curl("-X PUT -d 1", "a"), "Access is restricted");
    assert_eq!(curl("-X PUT -d 2 --interface 127.0.0.2", "a"), "true");
    assert!(curl("-i", "a?raw").contains("x-frame-options: DENY"));
    assert_eq!([curl("", "private"), curl("", "%70rivate/a")], ["Endpoint is blocked by agent configuration"; 2]);
}

#[test]
fn created_certificates_secure_https_and_a_reload_switches_to_others() {
    let mut machine = Machine::new();
    let create = "consul tls ca create -name-constraint; consul tls cert create -server; consul tls cert create -cli";
    machine.run(&format!("for ca in old new; do mkdir $ca; (cd $ca; {create}); done"));
    let key = machine.folder.path().join("old/consul-agent-ca-key.pem");
    assert_eq!(fs::metadata(key).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(machine.run("cd old; consul tls ca create"), "consul-agent-ca.pem already exists.\n");
    assert!(machine.run("cd old; consul tls cert create -server").ends_with("Saved dc1-server-consul-1-key.pem\n"));
    for flags in ["-additional-dnsname=example.org", "-key=../new/consul-agent-ca-key.pem"] {
        assert!(machine.run(&format!("cd old; consul tls cert create -client {flags}")).contains("was not saved"));
    }

    let port = machine.port;
    let settings = |ca: &str| {
        format!(
            r#"ports {{ http = -1, https = {port} }} watches {{ type = "nodes" handler = "cat >nodes" }}
            tls {{ defaults {{ verify_incoming = true ca_file = "{ca}/consul-agent-ca.pem"
            cert_file = "{ca}/dc1-server-consul-0.pem" key_file = "{ca}/dc1-server-consul-0-key.pem" }} }}"#
        )
    };
    machine.write("tls", &settings("old"));
    machine.start();
    wait_for_true("a watch over HTTPS", WAIT_TIMEOUT, || machine.read("nodes").contains("\"Node\""));
    let reload = |ca: &str| {
        machine.run(&format!(
            "CONSUL_HTTP_SSL=true consul reload -tls-server-name=server.dc1.consul -ca-file={ca}/consul-agent-ca.pem \
             -client-cert={ca}/dc1-cli-consul-0.pem -client-key={ca}/dc1-cli-consul-0-key.pem"
        ))
    };
    machine.write("tls", &settings("new"));
    assert_eq!(["new", "old", "old", "new"].map(|ca| reload(ca).contains("triggered")), [false, true, false, true]);
}
