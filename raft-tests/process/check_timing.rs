//! Tests that health checks and locks keep the periods, TTLs and order that the manual gives.

use std::fs;
use std::net::TcpListener;
use std::process::Command;
use std::time::{Duration, Instant};

use hasup_chaos::process;
use hasup_chaos_schedule::NodeProcess;
use nix::sys::signal::Signal;
use raft_tests::http::HttpRequest;
use raft_tests::program::{acquire_test_slot, namespace_skip_reason, skip};
use raft_tests::wait::{wait_for, wait_for_true};
use serde_json::{Value, json};

use crate::consul::{get, put};
use crate::network::TestNetwork;
use crate::node::{
    TOLERANT_LEASE, TestNode, find_active, form_cluster, is_healthy_cluster, subnet_skip_reason, wait_for_check,
};
use crate::services::{RootProcess, declare_services};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The time that a busy machine may add to a timeout until a test sees its effect.
const SLACK: Duration = Duration::from_secs(2);

/// Returns the time from `since` until the check `name` of `node`, the first member, has the given result.
fn time_until_check(node: &TestNode, name: &str, is_passing: bool, since: Instant) -> Duration {
    node.wait_for_status(name, |status| status["nodes"][0]["checks"][name]["is_passing"] == is_passing);
    since.elapsed()
}

#[test]
#[ignore = "full"]
fn closed_postgres_port_is_reported_within_five_seconds() {
    if let Some(why) = subnet_skip_reason().or_else(namespace_skip_reason) {
        return skip("closed_postgres_port_is_reported_within_five_seconds", &why);
    }
    let _slot = acquire_test_slot();
    let (network, mut node) = (TestNetwork::new(121), TestNode::new(1));
    network.attach(&mut node, 1);
    node.start(&[]);
    let close = format!(
        "nft 'table inet closed {{ chain incoming {{ type filter hook input priority 0; tcp dport {} reject with tcp \
         reset; }}; }}'",
        node.ports[2]
    );
    // From the second round on, the port closes right after a check, which is the worst moment.
    for _ in 0..3 {
        time_until_check(&node, "postgres_listening", true, Instant::now());
        network.run_on_machine(1, &close);
        let noticed = time_until_check(&node, "postgres_listening", false, Instant::now());
        assert!(noticed < Duration::from_secs(5), "{noticed:?}");
        network.run_on_machine(1, "nft delete table inet closed");
    }
}

#[test]
#[ignore = "full"]
fn heartbeat_check_fails_after_15_seconds_times_the_multiplier() {
    if let Some(why) = subnet_skip_reason() {
        return skip("heartbeat_check_fails_after_15_seconds_times_the_multiplier", &why);
    }
    let _slot = acquire_test_slot();
    let [one, mut two, mut three] = form_cluster(TestNode::three_in_subnet(122), &["--no-postgres"]);
    for (option, ttl_ms) in [(None, 7500), (Some("check_ttl_multiplier=1"), 15_000)] {
        if let Some(option) = option {
            one.json(&["options", "set", option]);
        }
        one.wait_for_status("the TTL", |status| status["nodes"][0]["checks"]["heartbeat"]["ttl_ms"] == ttl_ms);
        let began = Instant::now();
        two.kill();
        three.kill();
        let (failed, ttl) = (time_until_check(&one, "heartbeat", false, began), Duration::from_millis(ttl_ms));
        // The other nodes count as reachable for up to one lease after their last heartbeat.
        assert!((ttl..ttl + Duration::from_secs(2) + SLACK).contains(&failed), "{failed:?} with a TTL of {ttl:?}");
        two.run();
        three.run();
        one.wait_for_status("a healthy cluster", is_healthy_cluster);
        time_until_check(&one, "heartbeat", true, began);
    }
}

#[test]
#[ignore = "full"]
fn lock_is_released_when_the_check_of_its_holder_or_its_dependency_fails() {
    const TTL: Duration = Duration::from_secs(5);
    const LOCK_DELAY: Duration = Duration::from_secs(2);
    if let Some(why) = subnet_skip_reason() {
        return skip("lock_is_released_when_the_check_of_its_holder_or_its_dependency_fails", &why);
    }
    let _slot = acquire_test_slot();
    let [one, two, _three] =
        form_cluster(TestNode::three_in_subnet(123), &["--no-postgres", "--options", "check_ttl_multiplier=3"]);
    let session = |node: &TestNode, checks: Value| {
        let created = put(node, "session/create", &json!({ "Checks": checks, "LockDelay": "2s" }).to_string());
        created.json()["ID"].as_str().unwrap().to_owned()
    };
    for node in [&one, &two] {
        wait_for_true("the catalog", TIMEOUT, || get(node, "catalog/nodes").text().contains(&node.host));
    }
    let backup = session(&two, json!([]));
    let hold = |check: Value| {
        let name = check["Name"].as_str().unwrap();
        assert_eq!(put(&one, "agent/check/register", &check.to_string()).status, 200);
        wait_for_true("the check", TIMEOUT, || get(&one, "health/state/passing").text().contains(name));
        assert_eq!(put(&one, &format!("kv/{name}?acquire={}", session(&one, json!([name]))), "").text(), "true");
    };
    let time_until_backup_holds = |key: &str, since: Instant| {
        wait_for_true("the lock", TIMEOUT, || put(&two, &format!("kv/{key}?acquire={backup}"), "").text() == "true");
        since.elapsed()
    };

    // A holder that is killed sends no further report.
    hold(json!({ "Name": "holder", "TTL": "5s", "Status": "passing" }));
    let last_report = Instant::now();
    assert_eq!(put(&one, "agent/check/pass/holder", "").status, 200);
    let waited = time_until_backup_holds("holder", last_report);
    assert!((TTL + LOCK_DELAY..TTL + LOCK_DELAY + SLACK).contains(&waited), "{waited:?}");

    let dependency = TcpListener::bind("127.0.0.1:0").unwrap();
    hold(json!({ "Name": "dependency", "TCP": dependency.local_addr().unwrap().to_string(), "Interval": "1s" }));
    let lost = Instant::now();
    drop(dependency);
    let waited = time_until_backup_holds("dependency", lost);
    assert!((LOCK_DELAY..Duration::from_secs(1) + LOCK_DELAY + SLACK).contains(&waited), "{waited:?}");
}

/// The status calls a node unreachable only after a second.
#[test]
#[ignore = "full"]
fn switchover_waits_for_a_heartbeat_that_is_under_a_second_late() {
    if let Some(why) = subnet_skip_reason() {
        return skip("switchover_waits_for_a_heartbeat_that_is_under_a_second_late", &why);
    }
    let _slot = acquire_test_slot();
    let nodes = form_cluster(TestNode::three_in_subnet(168), &TOLERANT_LEASE);
    let active = find_active(&nodes);
    let (active, standby) = (&nodes[active], &nodes[(active + 1) % 3]);

    standby.signal_daemon(Signal::SIGSTOP);
    std::thread::sleep(Duration::from_millis(350));
    let mut switchover = active.command(&["switchover", &standby.name]).spawn().unwrap();
    std::thread::sleep(Duration::from_millis(250));
    standby.signal_daemon(Signal::SIGCONT);

    assert!(switchover.wait().unwrap().success());
    assert_eq!(standby.sql("select pg_is_in_recovery()"), "f");
}

fn read_service_log(node: &TestNode) -> String {
    fs::read_to_string(node.folder.path().join("out-of-services/log")).unwrap_or_default()
}

#[test]
#[ignore = "full"]
fn new_active_node_promotes_then_starts_services_then_runs_hooks_then_returns_200() {
    if let Some(why) = subnet_skip_reason() {
        return skip("new_active_node_promotes_then_starts_services_then_runs_hooks_then_returns_200", &why);
    }
    let _slot = acquire_test_slot();
    let mut nodes = form_cluster(TestNode::three_in_subnet(124), &["--options", "check_ttl_multiplier=3"]);
    let mut roots = nodes.each_ref().map(|node| {
        let ask = |path: &str| format!("$(curl -so /dev/null -w %{{http_code}} http://{}{path})", node.api_address());
        let service = format!("echo service {} >>log; touch started; exec sleep 1000", ask("/primary"));
        let hook = format!(
            "[[hook]]\nname = \"hook\"\non = \"active\"\nuser = \"nobody\"\ndirectory = \"{}/out-of-services\"\n\
             command = [\"/bin/sh\", \"-c\", \"until test -e started; do sleep 0.1; done; echo hook {} >>log\"]\n",
            node.folder.path().display(),
            ask("/api/v3.1/status")
        );
        declare_services(node, &[("service", "active", &service, &hook)]);
        let root = RootProcess::start(node);
        node.wait_for_status("its declarations", |status| status["services"][0].is_object());
        root
    });
    roots[0].kill();
    nodes[0].kill();
    let is_open = |node: &&TestNode| {
        let response = HttpRequest::new(&node.api_address(), "GET /api/v3.1/status").send();
        response.is_ok_and(|response| response.status == 200)
    };
    let active = wait_for("200 from a node", TIMEOUT, || nodes[1..].iter().find(is_open));
    assert_eq!(read_service_log(active), "service 200\nhook 400\n");
    assert_eq!(active.sql("select pg_is_in_recovery()"), "f");
}

#[test]
#[ignore = "extended"]
fn single_node_supervises_postgres_and_services_without_warnings() {
    if let Some(why) = subnet_skip_reason() {
        return skip("single_node_supervises_postgres_and_services_without_warnings", &why);
    }
    let _slot = acquire_test_slot();
    let [mut node, ..] = TestNode::three_in_subnet(125);
    declare_services(&node, &[("service", "active", "echo $$ >>log; exec sleep 1000", "")]);
    node.start(&TOLERANT_LEASE);
    let _root = RootProcess::start(&node);
    wait_for_true("the service", TIMEOUT, || read_service_log(&node).ends_with('\n'));
    assert!(Command::new("kill").args(["-9", read_service_log(&node).trim()]).status().unwrap().success());
    wait_for_true("a restart of the service", TIMEOUT, || read_service_log(&node).lines().count() == 2);

    let postmaster = || process::component_pids(&process::scan(), &node.processes(), NodeProcess::Postgres);
    let killed = postmaster();
    process::send_signal(killed.clone(), Signal::SIGKILL);
    wait_for_true("a new primary", TIMEOUT, || {
        postmaster() != killed && node.accepts_connections() && node.json(&["status"])["active_ready"] == true
    });
    node.sql("create table written ()");
    wait_for_check(&node, "no warning", |ended| ended.code == Some(0));
}
