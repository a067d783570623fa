//! Tests of certificate renewal and replacement. If the daemon is killed during a renewal, the files stay consistent
//! and the renewal resumes. A certificate that an operator replaces is reloaded without a restart.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use hasup_base::sys::clock::wall_now;
use hasup_net::tls::store::TlsPaths;
use hasup_net::tls::{CertificateAuthority, NodeCertificateRequest, NodeCredentials, issue};
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::wait_until;

use crate::node::{TestNode, hostport};

/// Timeout for `hasup ca import` to change the certificate files.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "full"]
fn ca_import_and_renewal_survive_a_daemon_kill_at_any_point() {
    let name = "ca_import_and_renewal_survive_a_daemon_kill_at_any_point";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut node = TestNode::new(85);
    node.start(&[]);
    let cluster = node.json(&["status"])["cluster"]["id"].as_str().unwrap().to_owned();
    let paths = TlsPaths::in_data_dir(&node.data_dir());
    let load = |node: &TestNode| NodeCredentials::load(&node.data_dir()).unwrap();
    let (mut before, mut between, mut after) = (0, 0, 0);
    // Kill the daemon during the import, and as soon as either file changes.
    let moments = [(0, None), (10, None), (20, None), (40, None), (80, None)];
    let changes = [(IMPORT_TIMEOUT, Some(&paths.ca)), (IMPORT_TIMEOUT, Some(&paths.certificate))];
    let moments = moments.map(|(ms, file)| (Duration::from_millis(ms), file)).into_iter().chain(changes.repeat(3));
    for (within, file) in moments {
        let authority = CertificateAuthority::create(&cluster, wall_now()).unwrap();
        let bundle = node.folder.path().join("bundle");
        fs::write(&bundle, authority.export().as_bytes()).unwrap();
        let was = load(&node);
        let old = file.map(|file| fs::read(file).unwrap());
        let data_dir = node.data_dir().display().to_string();
        let run_dir = node.folder.path().join("r").display().to_string();
        let config = node.folder.path().join("node.toml").display().to_string();
        let place = ["--config", &config, "--data-dir", &data_dir, "--run-dir", &run_dir];
        let mut import = Command::new(raft_tests::program::hasup_binary());
        import.args(["ca", "import", &bundle.display().to_string()]).args(place);
        import.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
        let mut import = import.spawn().unwrap();
        let began = Instant::now();
        while began.elapsed() < within && file.is_none_or(|file| Some(fs::read(file).unwrap()) == old) {
            std::hint::spin_loop();
        }
        node.kill_daemon();
        let _ = import.wait();
        let is = load(&node);
        let (has_authority, has_certificate) =
            (is.ca_certificates != was.ca_certificates, is.certificate != was.certificate);
        match (has_authority, has_certificate) {
            (false, false) => before += 1,
            (true, false) => between += 1,
            (true, true) => after += 1,
            (false, true) => panic!("the certificate was written before its CA"),
        }
        assert!(
            was.ca_certificates.iter().all(|known| is.ca_certificates.contains(known)),
            "a CA certificate was lost"
        );

        node.run();
        node.wait_for_status("the node active again", |status| status["active_ready"] == true);
        wait_until(IMPORT_TIMEOUT, || {
            require!(load(&node).is_issued_by_newest_ca().unwrap(), "the renewal did not resume: {}", node.log())
        });
        if has_authority {
            assert_eq!(load(&node).ca_certificates, is.ca_certificates);
        }
    }
    println!("kills: {before} before both files, {between} between them, {after} after");
    assert!(between + after > 0, "no kill came after a file had changed");
    // PostgreSQL has outlived every daemon, and presents the newest certificate.
    assert_serves_certificate_on_disk(&node, node.ports[2], ["-starttls", "postgres"]);
    assert!(!node.log().contains("panicked"), "{}", node.log());
}

/// Asserts that the server on `port` presents the certificate that is on the node's disk. `way` holds the
/// `openssl s_client` arguments that start TLS there.
#[track_caller]
fn assert_serves_certificate_on_disk(node: &TestNode, port: u16, way: [&str; 2]) {
    let mut openssl = Command::new("openssl");
    openssl.args(["s_client", "-connect", &hostport(&node.host, port)]).args(way);
    let Ok(served) = openssl.stdin(std::process::Stdio::null()).output() else {
        println!("SKIPPED the certificate that is served on port {port}: there is no openssl");
        return;
    };
    let on_disk = NodeCredentials::load(&node.data_dir()).unwrap().certificate;
    let body: String = on_disk.lines().filter(|line| !line.starts_with("---")).take(4).collect();
    let served: String = String::from_utf8_lossy(&served.stdout).lines().collect();
    assert!(served.contains(&body), "port {port} shows another certificate: {served}");
}

#[test]
fn sighup_loads_a_replaced_certificate_and_rejects_an_invalid_one() {
    let name = "sighup_loads_a_replaced_certificate_and_rejects_an_invalid_one";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut node = TestNode::new(85);
    node.start(&[]);
    let certificate = TlsPaths::in_data_dir(&node.data_dir()).certificate;
    let was = NodeCredentials::load(&node.data_dir()).unwrap();
    let bundle = node.hasup(&["ca", "export"]);
    let authority = CertificateAuthority::import(&bundle.out).unwrap();
    let identity = was.certificate_info().unwrap().identity;
    let request =
        NodeCertificateRequest { identity, csr: was.keys.csr().unwrap(), hosts: vec![node.host.clone()], epoch: None };
    let new = issue::issue_node_certificate(&authority, &request, wall_now()).unwrap();

    fs::write(&certificate, "no certificate").unwrap();
    node.signal_daemon(Signal::SIGHUP);
    node.wait_for_status("the bad one is told", |_| node.log().contains("The present one stays in use"));
    fs::write(&certificate, &new).unwrap();
    node.signal_daemon(Signal::SIGHUP);
    node.wait_for_status("the new one is in use", |_| node.log().contains("was replaced on disk"));
    assert_eq!(fs::read_to_string(&certificate).unwrap(), new, "it was renewed at once: {}", node.log());
    assert_serves_certificate_on_disk(&node, node.ports[0], ["-alpn", "hasup-join/1"]);
    assert_eq!(node.json(&["status"])["active_ready"], true);
    assert_eq!(node.stop(), Some(0), "{}", node.log());
}
