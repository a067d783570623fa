//! Tests that the operator's `pg_hba.conf` rules apply from the first connection that a node accepts.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use hasup_chaos::process::send_signal;
use nix::sys::signal::Signal;
use raft_tests::http::HttpRequest;
use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::wait::wait_for_true;

use crate::network::TestNetwork;
use crate::node::{TOLERANT_LEASE, TestNode, form_cluster, start_cluster, wait_for_check};

const TIMEOUT: Duration = Duration::from_secs(60);

fn succeed(node: &TestNode, words: &[&str]) {
    let output = node.hasup(words);
    assert_eq!(output.code, Some(0), "{output:?}");
}

fn reject(node: &TestNode, role: &str) {
    succeed(node, &["postgres", "access", "add", &format!("host all {role} all reject")]);
}

fn create_roles(node: &TestNode) {
    for role in ["staff", "first", "second", "third"] {
        node.sql(&format!("create role {role} login password 'secret'"));
    }
}

fn dsn(node: &TestNode, role: &str) -> String {
    format!("host={} port={} user={role} password=secret dbname=postgres", node.host, node.ports[2])
}

fn login(node: &TestNode, role: &str) -> Command {
    let mut command = Command::new("psql");
    command.args(["-XAtwc", "select 1", "-d", &dsn(node, role)]);
    command
}

fn admits(node: &TestNode, role: &str) -> bool {
    login(node, role).output().unwrap().status.success()
}

pub(crate) fn probe(node: &TestNode, path: &str) -> u16 {
    HttpRequest::new(&node.api_address(), &format!("GET {path}")).send().unwrap().status
}

fn local_copy(node: &TestNode) -> PathBuf {
    node.data_dir().join("postgres/cluster-access.conf")
}

/// Runs `action`, and waits until `node` admits `staff`. Asserts that `role`, which keeps trying, never logs in.
#[track_caller]
fn assert_never_admitted(node: &mut TestNode, role: &str, action: impl FnOnce(&mut TestNode)) {
    let mut command = login(node, role);
    let logins = std::thread::scope(|scope| {
        let (running, stopped) = mpsc::channel::<()>();
        let client = scope.spawn(move || {
            let mut logins = 0;
            while stopped.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout) {
                logins += u32::from(command.output().unwrap().status.success());
            }
            logins
        });
        action(node);
        wait_for_true("other roles are admitted", TIMEOUT, || admits(node, "staff"));
        drop(running);
        client.join().unwrap()
    });
    assert_eq!((logins, admits(node, role)), (0, false), "{role} logged in on {}", node.name);
}

#[test]
#[ignore = "full"]
fn rules_apply_from_the_first_connection_after_a_join_a_return_and_a_rebuild() {
    let name = "rules_apply_from_the_first_connection_after_a_join_a_return_and_a_rebuild";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut three] = [231, 232, 233].map(TestNode::new);
    let started = one.start(&TOLERANT_LEASE);
    create_roles(&one);
    reject(&one, "first");
    for node in [&mut two, &mut three] {
        assert_never_admitted(node, "first", |node| {
            node.join(&one, started["join_token"].as_str().unwrap());
            assert!(admits(node, "staff"), "the join ended before clients were admitted");
        });
    }
    three.stop();
    reject(&one, "second");
    assert_never_admitted(&mut three, "second", TestNode::run);

    // PostgreSQL outlives its daemon, and serves without interruption while the next one catches up.
    three.kill_daemon();
    reject(&one, "third");
    three.run();
    wait_for_true("the missed rule applies", TIMEOUT, || {
        assert!(admits(&three, "staff"));
        !admits(&three, "third")
    });
    wait_for_check(&three, "a healthy cluster", |check| check.code == Some(0));
    fs::remove_file(local_copy(&three)).unwrap();
    assert_never_admitted(&mut three, "third", |node| succeed(node, &["nodes", "rebuild", &node.name]));
}

#[test]
#[ignore = "full"]
fn node_without_a_quorum_admits_clients_only_with_an_intact_copy_of_the_rules() {
    let name = "node_without_a_quorum_admits_clients_only_with_an_intact_copy_of_the_rules";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut three] = start_cluster(234, &TOLERANT_LEASE);
    create_roles(&one);
    reject(&one, "first");
    wait_for_true("the roles have replicated", TIMEOUT, || admits(&three, "third"));
    three.stop();
    two.kill();
    one.kill();
    assert_never_admitted(&mut three, "first", TestNode::run);

    let path = local_copy(&three);
    let edited = fs::read_to_string(&path).unwrap().replace("first", "firsd");
    assert_never_admitted(&mut three, "first", |node| {
        for damaged in [Some(&b""[..]), Some(edited.as_bytes()), Some(b"\xff"), None] {
            node.stop();
            damaged.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
            node.run();
            assert_eq!(node.sql("select 1"), "1", "the local superuser is admitted");
            assert!(!admits(node, "staff"));
            node.wait_for_status("the cause", |status| {
                status["cluster"]["warnings"].to_string().contains("no intact copy")
            });
            assert!(!admits(node, "staff"));
            assert_eq!(["/health", "/read-only", "/liveness"].map(|path| probe(node, path)), [503, 503, 200]);
        }
        one.run();
        two.run();
    });
    wait_for_true("the copy is repaired", TIMEOUT, || fs::read_to_string(&path).is_ok_and(|it| it.contains("first")));
}

#[test]
#[ignore = "full"]
fn partitioned_node_keeps_its_rules_and_applies_missed_ones_on_its_return() {
    let name = "partitioned_node_keeps_its_rules_and_applies_missed_ones_on_its_return";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(97);
    let nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(230 + number);
        network.attach(&mut node, number.into());
        node
    });
    let [one, two, _three] = form_cluster(nodes, &TOLERANT_LEASE);
    create_roles(&one);
    reject(&one, "first");
    let is_admitted = |role| {
        let script = format!("psql -XAtwc 'select 1' -d '{}' || true", dsn(&one, role));
        network.run_on_machine(1, &script).trim() == "1"
    };
    // The partition restarts PostgreSQL, which must not depend on the local copy.
    fs::remove_file(local_copy(&one)).unwrap();
    network.disconnect(1);
    two.wait_for_status("a successor", |status| status["active"].as_str().is_some_and(|active| active != one.name));
    reject(&two, "second");
    wait_for_true("reads without a quorum", TIMEOUT, || is_admitted("staff"));
    assert!(!is_admitted("first"));
    network.reconnect(1);
    one.wait_for_status("replication", |status| status["postgres"]["is_streaming"] == true);
    wait_for_true("reads after the return", TIMEOUT, || is_admitted("staff"));
    assert!(!is_admitted("second"));
}

#[test]
fn node_that_refuses_a_rule_admits_nobody_but_replicates() {
    let name = "node_that_refuses_a_rule_admits_nobody_but_replicates";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [one, two, mut three] = start_cluster(237, &TOLERANT_LEASE);
    create_roles(&one);
    let list = |node: &TestNode| node.data_dir().join("postgres/guests");
    let provide_list = |node: &TestNode| fs::write(list(node), "first\n").unwrap();
    let stricter = ["postgres", "access", "add", "hostssl all @guests all cert"];
    provide_list(&one);
    provide_list(&two);
    two.hasup(&stricter).assert_fails(2, &["Nothing was changed", "n239 would admit no clients"]);

    // A node that is down cannot object.
    three.stop();
    succeed(&two, &stricter);
    three.run();
    wait_for_check(&two, "a critical result", |check| {
        check.code == Some(2) && check.out.contains("admits no clients, because")
    });
    assert_eq!([&one, &two, &three].map(|node| admits(node, "first")), [false; 3]);
    assert_eq!([probe(&one, "/primary"), probe(&two, "/replica"), probe(&three, "/replica")], [200, 200, 503]);
    let switchover = one.hasup(&["switchover", "--to", &three.name]);
    assert!(switchover.code != Some(0) && switchover.err.contains("admits no clients"), "{switchover:?}");

    // The node blocks no other rule, and recovers by itself.
    reject(&one, "second");
    provide_list(&three);
    wait_for_true("the node admits clients again", TIMEOUT, || admits(&three, "staff"));
    assert!(!admits(&three, "first") && !admits(&three, "second"));

    // The rule stops working while it is in force, and PostgreSQL does not start with it.
    let has_pool = !uses_ipv6() && Path::new("/usr/sbin/pgbouncer").exists();
    if has_pool {
        succeed(&one, &["pool", "enable"]);
    }
    fs::remove_file(list(&three)).unwrap();
    let pid_file = fs::read_to_string(three.data_dir().join("pgdata/postmaster.pid")).unwrap();
    send_signal(pid_file.lines().next().unwrap().parse().ok(), Signal::SIGQUIT);
    three.wait_for_status("replication without clients", |status| {
        status["postgres"]["is_streaming"] == true && status["cluster"]["warnings"].to_string().contains("@guests")
    });
    assert_eq!(three.sql("select 1"), "1", "the local superuser is admitted");
    assert!(!admits(&three, "staff"));
    wait_for_true("the pool stops", TIMEOUT, || !has_pool || TcpStream::connect((three.host.as_str(), 6434)).is_err());

    succeed(&three, &["postgres", "access", "remove", "1"]);
    assert!(admits(&three, "first") && !admits(&three, "second"));
    wait_for_check(&two, "a healthy cluster", |check| check.code == Some(0));
    assert!(!has_pool || TcpStream::connect((three.host.as_str(), 6434)).is_ok());
}
