//! Test of a paused cluster whose PostgreSQL servers an operator stops and starts manually.

use std::path::Path;

use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use serde_json::Value;

use crate::node::{
    TOLERANT_LEASE, TestNode, is_healthy_cluster, postgres_bin_dir, run_as_postgres, start_cluster, wait_for_check,
};

fn pg_ctl(node: &TestNode, words: &[&str]) {
    let pgdata = node.data_dir().join("pgdata").display().to_string();
    run_as_postgres(&postgres_bin_dir().join("pg_ctl"), &[&["-D", &pgdata], words].concat());
}

/// Starts PostgreSQL outside hasup, with the configuration that hasup generated.
fn start_postgres_manually(node: &TestNode) {
    let config = format!("-c config_file={}", node.data_dir().join("postgres/hasup.conf").display());
    pg_ctl(node, &["-W", "-l", "/dev/null", "-o", &config, "start"]);
}

/// Stops and starts the daemon while the guard keeps running, as `systemctl stop hasup` and `start` do.
fn restart_unit(node: &mut TestNode) {
    // With these variables, the daemon leaves the guard to systemd.
    node.kill_daemon();
    node.environment = vec![("INVOCATION_ID", "1".into()), ("NOTIFY_SOCKET", node.folder.path().join("notify"))];
    node.run();
    node.wait_for_status("the daemon", |status| {
        status["me"] == node.name.as_str() && status["cluster"]["majority"] == true
    });
    assert_eq!(node.stop_with_signal(Signal::SIGINT), Some(0), "{}", node.log());
    assert!(!is_postgres_running(node) && !node.processes().is_empty(), "only the guard is left");
    node.environment.clear();
    node.run();
}

fn is_postgres_running(node: &TestNode) -> bool {
    Path::exists(&node.data_dir().join("pgdata/postmaster.pid"))
}

fn node_state<'a>(status: &'a Value, node: &TestNode) -> &'a Value {
    let mut nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.find(|other| other["name"] == node.name.as_str()).map_or(&Value::Null, |other| &other["state"])
}

/// While the cluster is paused, a server that an operator stops stays stopped, on a standby or on the active node, and
/// the role does not move. Once restarted, the node has its old role. After the pause, another node takes over from a
/// stopped primary. All nodes report when the pause started.
#[test]
fn paused_cluster_leaves_postgresql_to_the_operator() {
    let name = "paused_cluster_leaves_postgresql_to_the_operator";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [one, two, mut three] = start_cluster(221, &TOLERANT_LEASE);
    one.sql("create table kept as select 1 as row");
    let told = two.json(&["pause", "--for", "1h"])["message"].to_string();
    assert!(
        told.contains("paused since 20") && told.contains(&format!("by an order on {}, until", two.name)),
        "{told}"
    );
    let status = three.wait_for_status("the pause", |status| status["cluster"]["paused"]["by"] == two.name.as_str());
    let paused = &status["cluster"]["paused"];
    assert_eq!(paused["until"].as_u64().unwrap() - paused["since"].as_u64().unwrap(), 3600, "{paused}");
    let check = wait_for_check(&one, "a warning", |ended| ended.code == Some(1));
    assert!(check.out.contains("the cluster is paused since 20"), "{check:?}");
    for refused in [&["switchover"][..], &["promote", &two.name], &["postgres", "restart", "--all"]] {
        one.hasup(refused).assert_fails(3, &["is paused since", "Nothing was done", "hasup resume"]);
    }

    restart_unit(&mut three);
    three.wait_for_status("a standby that hasup had stopped itself", |status| {
        status["me"] == three.name.as_str() && status["postgres"]["is_streaming"] == true
    });

    pg_ctl(&three, &["-m", "fast", "stop"]);
    one.wait_for_status("a standby that is left alone", |status| node_state(status, &three) == "paused");
    restart_unit(&mut three);
    three.wait_for_status("a standby that is still left alone", |status| status["state"] == "paused");
    assert!(!is_postgres_running(&three), "somebody works on it");
    start_postgres_manually(&three);
    two.wait_for_status("the standby again", |status| node_state(status, &three) == "standby");

    pg_ctl(&one, &["-m", "fast", "stop"]);
    let waits = |status: &Value| status["waiting_on"].to_string().contains("no other node becomes active");
    let is_known = || [&one, &two, &three].iter().any(|node| waits(&node.json(&["status"])));
    two.wait_for_status("a leader that waits", |status| node_state(status, &one) == "paused" && is_known());
    assert!(!is_postgres_running(&one), "somebody works on it");
    start_postgres_manually(&one);
    one.wait_for_status("the active node again", |status| status["active_ready"] == true);
    one.sql("insert into kept values (2)");
    let status = two.wait_for_status("a whole cluster", is_healthy_cluster);
    assert_eq!(status["active"], one.name.as_str(), "{status}");

    pg_ctl(&one, &["-m", "fast", "stop"]);
    two.wait_for_status("the active node without a server", |status| node_state(status, &one) == "paused");
    three.json(&["resume"]);
    let status = two.wait_for_status("a whole cluster", is_healthy_cluster);
    assert_ne!(status["active"], one.name.as_str(), "{status}");
    assert!(status["cluster"]["paused"].is_null(), "{status}");
    wait_for_check(&three, "a cluster without trouble", |ended| ended.code == Some(0));
    assert_eq!(two.sql("select count(*) from kept"), "2");
    let history = one.json(&["history"]).to_string();
    assert!(history.contains("shut down outside hasup") && !history.contains("crashed"), "{history}");
    let cause = two.json(&["why"])["cause"].to_string();
    assert!(cause.contains("shut down outside hasup") && cause.contains("fast shutdown request"), "{cause}");
    assert!(history.contains("\"paused\"") && history.contains("\"resumed\""), "{history}");

    // A pause with a duration ends automatically.
    two.json(&["pause", "--for", "1s"]);
    one.wait_for_status("the end of the pause", |status| {
        status["cluster"]["paused"].is_null() && one.hasup(&["history"]).out.contains("it was to end at")
    });
}
