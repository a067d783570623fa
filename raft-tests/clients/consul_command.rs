//! Tests Consul's own `consul` command against a cluster.

use std::fs;
use std::process::Command;

use raft_tests::program::{acquire_test_slot, skip};

use crate::agent::{assert_succeeds, poll_until, spawn_logged};
use crate::cluster::ConsulCluster;
use crate::install;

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
fn consul_command_works_and_keeps_its_lock_when_the_leader_dies() {
    let name = "consul_command_works_and_keeps_its_lock_when_the_leader_dies";
    let bin = match ConsulCluster::skip_reason().map_or_else(|| install::conda_package("consul", "consul=1.7.3"), Err) {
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
