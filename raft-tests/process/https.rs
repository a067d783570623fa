//! Tests of Consul's API over HTTPS and Unix sockets, both on `hasup agent` and on a cluster node. A node's HTTPS port
//! is open to other machines only while ACLs require a token.

use std::fs::{self, File};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, hasup_binary, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::wait::wait_for_true;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::json;
use tempfile::TempDir;

use crate::node::TestNode;
use crate::test_agent::{TestAgent, join_settings};

/// Timeout for an expected event, generous enough for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A test CA that issues server and client certificates.
struct TestCa(Issuer<'static, KeyPair>);

impl TestCa {
    /// Creates a CA and writes its certificate to `<name>.crt` in `folder`.
    fn new(folder: &Path, name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        fs::write(folder.join(format!("{name}.crt")), params.self_signed(&key).unwrap().pem()).unwrap();
        Self(Issuer::new(params, key))
    }

    /// Issues a certificate, and writes it to `<name>.crt` and its key to `<name>.key` in `folder`.
    fn issue(&self, folder: &Path, name: &str) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        for (end, text) in [("key", key.serialize_pem()), ("crt", certificate.pem())] {
            fs::write(folder.join(format!("{name}.{end}")), text).unwrap();
        }
    }
}

struct AgentProcess(Child);

impl Drop for AgentProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs the shell line `line` in `folder`, where `consul` is a link to hasup. Returns its standard output, or `None` if
/// it fails.
fn run_shell(folder: &Path, line: &str) -> Option<String> {
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("bash");
    command.args(["-c", line]).current_dir(folder).env("PATH", path).stdin(Stdio::null());
    let ended = command.output().unwrap();
    ended.status.success().then(|| String::from_utf8(ended.stdout).unwrap())
}

#[test]
fn agent_verifies_client_certificates_and_reloads_its_own() {
    let folder = TempDir::new().unwrap();
    let folder = folder.path();
    symlink(hasup_binary(), folder.join("consul")).unwrap();
    let old = TestCa::new(folder, "old");
    old.issue(folder, "server");
    old.issue(folder, "client");
    let port = TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap().port();
    let settings = json!({
        "ports": { "https": port, "dns": -1 },
        "addresses": { "http": format!("unix://{}/c.sock", folder.display()) },
        "unix_sockets": { "mode": "0600" },
        "cert_file": folder.join("server.crt"), "key_file": folder.join("server.key"), "ca_file": folder.join("old.crt"),
        "verify_incoming": true,
    });
    fs::write(folder.join("agent.json"), settings.to_string()).unwrap();
    let log = File::create(folder.join("log")).unwrap();
    let start = || {
        let mut agent = Command::new(folder.join("consul"));
        agent.args(["agent", "-dev", "-config-file"]).arg(folder.join("agent.json")).stdin(Stdio::null());
        AgentProcess(agent.stdout(log.try_clone().unwrap()).stderr(log.try_clone().unwrap()).spawn().unwrap())
    };
    let agent = start();
    wait_for_true("the agent's port", WAIT_TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).is_ok());

    let socket = format!("CONSUL_HTTP_ADDR=unix://{}/c.sock", folder.display());
    assert_eq!(
        run_shell(folder, &format!("{socket} consul kv put a 1")).as_deref(),
        Some("Success! Data written to: a\n")
    );
    assert_eq!(fs::metadata(folder.join("c.sock")).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(run_shell(folder, "curl -sS --unix-socket c.sock http://x/v1/kv/a?raw").as_deref(), Some("1"));

    let url = format!("https://127.0.0.1:{port}");
    let consul = |authority: &str, more: &str| {
        run_shell(folder, &format!("CONSUL_HTTP_ADDR={url} CONSUL_CACERT={authority}.crt {more} consul kv get a"))
    };
    const CLIENT_CERT_ENV: &str = "CONSUL_CLIENT_CERT=client.crt CONSUL_CLIENT_KEY=client.key";
    assert_eq!(consul("old", CLIENT_CERT_ENV).as_deref(), Some("1\n"));
    assert_eq!(consul("old", ""), None, "a client without a certificate is refused");
    let curl = "curl -sS --cacert old.crt --cert client.crt --key client.key";
    assert_eq!(run_shell(folder, &format!("{curl} {url}/v1/kv/a?raw")).as_deref(), Some("1"));

    // Switch to another CA. Replacing only the certificate changes nothing; replacing the key too takes effect.
    let new = TestCa::new(folder, "new");
    new.issue(folder, "next");
    fs::copy(folder.join("next.crt"), folder.join("server.crt")).unwrap();
    wait_for_true("word of what does not fit", WAIT_TIMEOUT, || {
        fs::read_to_string(folder.join("log")).unwrap().contains("was not replaced")
    });
    assert_eq!(consul("old", CLIENT_CERT_ENV).as_deref(), Some("1\n"));
    fs::copy(folder.join("next.key"), folder.join("server.key")).unwrap();
    wait_for_true("the new certificate", WAIT_TIMEOUT, || consul("new", CLIENT_CERT_ENV).as_deref() == Some("1\n"));
    assert_eq!(consul("old", CLIENT_CERT_ENV), None);

    // A killed agent leaves its socket behind, and the next agent replaces it.
    drop(agent);
    assert!(folder.join("c.sock").exists());
    let _agent = start();
    wait_for_true("the agent's socket", WAIT_TIMEOUT, || {
        run_shell(folder, &format!("{socket} consul kv put a 2")).is_some()
    });
}

#[test]
fn https_is_open_to_other_machines_only_while_acls_are_enabled() {
    const PORT: u16 = 25_501;
    let name = "https_is_open_to_other_machines_only_while_acls_are_enabled";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let _place = acquire_test_slot();
    let mut node = TestNode::new(239);
    let folder = node.folder.path().to_owned();
    let socket = folder.join("c.sock");
    let settings = format!(
        "[consul]\nlisten = [\"{}\", \"0.0.0.0\", \"unix://{}\"]\nhttps_listen = \"off\"\nhttps_port = {PORT}\nverify_incoming = true\n",
        node.host,
        socket.display()
    );
    fs::write(folder.join("node.toml"), settings).unwrap();
    // The daemon's user creates the socket in this directory.
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o777)).unwrap();
    node.start(&[]);
    symlink(hasup_binary(), folder.join("consul")).unwrap();
    let is_open = || TcpStream::connect(("127.0.0.1", PORT)).is_ok();
    let told = || node.hasup(&["status"]).out;
    wait_for_true("word of the closed port", WAIT_TIMEOUT, || {
        told().contains("0.0.0.0:25501: other machines reach that address")
    });
    assert!(!is_open());
    assert!(TcpStream::connect(("127.9.9.9", 8500)).is_err(), "without TLS, it serves this machine alone");
    let put = format!("CONSUL_HTTP_ADDR=unix://{} consul kv put a 1", socket.display());
    assert!(run_shell(&folder, &put).is_some());

    let enabled = node.json(&["acl", "enable"]);
    let token = enabled["management_token"].as_str().unwrap();
    wait_for_true("the port for other machines", WAIT_TIMEOUT, is_open);
    let get = |more: &str| {
        run_shell(
            &folder,
            &format!("CONSUL_HTTP_ADDR=https://localhost:{PORT} CONSUL_CACERT=d/tls/ca.crt {more} consul kv get a"),
        )
    };
    let shown = "CONSUL_CLIENT_CERT=d/tls/node.crt CONSUL_CLIENT_KEY=d/tls/node.key";
    assert_eq!(get(&format!("{shown} CONSUL_HTTP_TOKEN={token}")).as_deref(), Some("1\n"));
    assert_eq!(get(shown), None, "a client without a token can read nothing");
    assert_eq!(get(&format!("CONSUL_HTTP_TOKEN={token}")), None, "a client without a certificate can read nothing");
    wait_for_true("the end of the warning", WAIT_TIMEOUT, || !told().contains("other machines reach that address"));

    node.json(&["acl", "disable"]);
    wait_for_true("the end of the port for other machines", WAIT_TIMEOUT, || !is_open());
    wait_for_true("word of that", WAIT_TIMEOUT, || told().contains("other machines reach that address"));
}

#[test]
fn client_agent_serves_https_by_auto_encrypt_limits_requests_and_logs_to_syslog() {
    let folder = TempDir::new().unwrap();
    let folder = folder.path();
    TestCa::new(folder, "ca").issue(folder, "server");
    let [ca, certificate, key] = ["ca.crt", "server.crt", "server.key"].map(|name| folder.join(name));
    let tls = format!("ca_file = {ca:?}\nverify_outgoing = true\n");
    let settings = format!(
        "server = true\nbootstrap_expect = 1\n{tls}cert_file = {certificate:?}\nkey_file = {key:?}\n\
         auto_encrypt {{ allow_tls = true }}\nconnect {{ enabled = true }}\n{}",
        join_settings(75, 0)
    );
    let mut server = TestAgent::new(75, 1, &settings);
    let settings = format!(
        "{tls}auto_encrypt {{ tls = true }}\nports {{ https = 8501 }}\nenable_syslog = true\n\
         limits {{ http_max_conns_per_client = 2 }}\n{}",
        join_settings(75, 1)
    );
    let mut agent = TestAgent::new(75, 2, &settings);

    // The agent gets a /dev of its own, in which the test has the socket of syslog.
    let syslog = UnixDatagram::bind(folder.join("log")).unwrap();
    let (here, binary) = (folder.display(), hasup_binary().display());
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -ec 'cd {here}; touch null urandom; mount --bind /dev/null null; \
         mount --bind /dev/urandom urandom; mount --rbind {here} /dev; exec {binary} \"$@\"' - \"$@\"\n"
    );
    fs::write(folder.join("start"), script).unwrap();
    assert!(run_shell(folder, "install -m 755 start with-syslog").is_some());
    server.start();
    agent.start_program(&folder.join("with-syslog"));
    syslog.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut line = [0; 2000];
    let length = syslog.recv(&mut line).unwrap();
    // The priority is that of the facility local0, with any severity.
    let line = String::from_utf8_lossy(&line[..length]);
    assert!(line.starts_with("<13") && line.contains("consul"), "{line}");

    server.call("PUT kv/a", "1");
    let curl = format!("curl -fsSk https://{}:8501/v1/kv/a?raw", agent.host);
    wait_for_true("a response over HTTPS", WAIT_TIMEOUT, || run_shell(folder, &curl).as_deref() == Some("1"));

    let held = [(); 2].map(|()| TcpStream::connect((agent.host.as_str(), 8500)).unwrap());
    wait_for_true("a refusal", WAIT_TIMEOUT, || agent.request("GET kv/a", "").is_none_or(|it| it.status == 429));
    drop(held);
    agent.call("GET kv/a", "");
}
