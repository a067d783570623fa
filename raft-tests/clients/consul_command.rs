//! Tests Consul's own `consul` command against a cluster.

use std::fs;
use std::process::Command;

use raft_tests::program::{acquire_test_slot, skip, tool_bin_dir};

use crate::agent::{assert_succeeds, poll_until, spawn_logged};
use crate::cluster::ConsulCluster;
use crate::node::TestNode;

/// Command lines that build on each other, each with a part of its output. `@` stands for the directory of the files.
const COMMANDS: &[(&str, &str)] = &[
    ("members", "alive"),
    ("info", "leader_addr"),
    ("kv put app/color blue", "Success!"),
    ("kv get app/color", "blue"),
    ("kv export app/", "Ymx1ZQ=="),
    ("services register @/web.hcl", "Registered service: web"),
    ("catalog services -tags", "canary"),
    ("maint -enable -service web -reason upgrade", "enabled"),
    ("watch -type checks -state critical", "upgrade"),
    ("services deregister -id web", "Deregistered service: web"),
    ("event -name deploy v1", "Event ID"),
    ("operator raft list-peers", "leader"),
    ("operator autopilot get-config", "MaxTrailingLogs"),
    ("acl token create -service-identity web", "SecretID"),
    ("kv delete -recurse app/", "Success!"),
];

#[test]
#[ignore = "extended"]
fn consul_command_works_and_keeps_its_lock_when_the_leader_dies() {
    let name = "consul_command_works_and_keeps_its_lock_when_the_leader_dies";
    let bin = match ConsulCluster::skip_reason().map_or_else(|| tool_bin_dir("consul"), Err) {
        Ok(bin) => bin,
        Err(why) => return skip(name, &why),
    };
    let _slot = acquire_test_slot();
    let mut cluster = ConsulCluster::start_with_acls(68);
    let (folder, address, token) = (cluster.folder.path().to_owned(), cluster.address(), cluster.token.clone());
    let consul = |line: &str| {
        let mut command = Command::new(bin.join("consul"));
        command.args(line.split(' ').map(|word| word.replace('@', folder.to_str().unwrap())));
        command.env("CONSUL_HTTP_ADDR", &address).env("CONSUL_HTTP_TOKEN", &token);
        command
    };
    let run_commands = || {
        for (line, expected) in COMMANDS {
            let output = assert_succeeds(&consul(line));
            assert!(output.contains(expected), "consul {line}: {output}");
        }
    };
    fs::write(folder.join("web.hcl"), r#"service { name = "web" port = 80 tags = ["canary"] }"#).unwrap();
    run_commands();

    let mut command = consul("lock jobs/one");
    command.arg("touch started; timeout 120 sh -c 'until test -e go; do sleep 0.1; done' && touch finished");
    let log = folder.join("lock.log");
    let mut holder = spawn_logged(command.current_dir(&folder), &log);
    poll_until("the lock", || folder.join("started").exists().then_some(()));
    cluster.kill_leader();
    cluster.wait_until_writable();
    run_commands();
    assert!(!consul("lock -timeout 100ms jobs/one true").output().unwrap().status.success(), "the lock is still held");
    fs::write(folder.join("go"), "").unwrap();
    let status = poll_until("the end of consul lock", || holder.0.try_wait().unwrap());
    assert!(status.success() && folder.join("finished").exists(), "{}", fs::read_to_string(log).unwrap());
    assert_succeeds(&consul("lock jobs/one true"));
}

#[test]
#[ignore = "full"]
fn consul_command_logs_in_with_a_client_certificate() {
    let bin = match ConsulCluster::skip_reason().map_or_else(|| tool_bin_dir("consul"), Err) {
        Ok(bin) => bin,
        Err(why) => return skip("consul_command_logs_in_with_a_client_certificate", &why),
    };
    let _slot = acquire_test_slot();
    let [mut node, ..] = TestNode::three_in_subnet(133);
    let folder = node.folder.path().to_owned();
    let consul = |line: &str| {
        let mut command = Command::new(bin.join("consul"));
        command.args(line.split(' ')).current_dir(&folder);
        command.env("CONSUL_HTTP_ADDR", "https://127.0.133.1:8501").env("CONSUL_CACERT", "d/tls/ca.crt");
        command
    };
    // The clients have a CA of their own.
    for line in ["tls ca create", "tls cert create -cli"] {
        assert!(consul(line).output().unwrap().status.success(), "{line}");
    }
    let settings =
        format!("[consul]\nverify_incoming = true\nca_file = \"{}/consul-agent-ca.pem\"\n", folder.display());
    fs::write(folder.join("node.toml"), settings).unwrap();
    node.start(&["--no-postgres"]);
    let run = |line: &str, certificate: &str, key: &str| {
        let ended = consul(line).env("CONSUL_CLIENT_CERT", certificate).env("CONSUL_CLIENT_KEY", key).output().unwrap();
        ended.status.success().then(|| String::from_utf8(ended.stdout).unwrap())
    };
    let as_client = |line| run(line, "dc1-cli-consul-0.pem", "dc1-cli-consul-0-key.pem");
    poll_until("a write", || as_client("kv put color blue"));
    assert_eq!(as_client("kv get color").as_deref(), Some("blue\n"));
    assert!(as_client("members").unwrap().contains(&node.name));
    assert_eq!(run("kv get color", "", ""), None, "a client without a certificate is refused");
    assert_eq!(run("kv get color", "d/tls/node.crt", "d/tls/node.key"), None, "so is one from another CA");
}
