//! Tests that a clone, a removed node or a node excluded by a recovery never stops a healthy cluster, and does not keep
//! writing alongside it.

use std::time::Duration;

use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip};
use raft_tests::wait::wait_for_true;
use serde_json::Value;

use crate::network::TestNetwork;
use crate::node::{
    TestNode, form_cluster, is_healthy_cluster, postgres_bin_dir, run_as_postgres, start_cluster, wait_for_check,
};
use crate::services::{RootProcess, declare_services};

/// The option for a long lease, so that a busy machine causes no failover that the tests would mistake for harm.
const LONG_LEASE_OPTION: &str = "check_ttl_multiplier=3";
/// Exit code of `hasup check` for CRITICAL.
const CRITICAL: Option<i32> = Some(2);

/// Forms a cluster of n1, n2 and n3 on the first three machines of `network`, with a table `t`.
fn start_cluster_on(network: &TestNetwork, options: &str) -> [TestNode; 3] {
    let nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(number);
        network.attach(&mut node, number.into());
        node
    });
    let nodes = form_cluster(nodes, &["--options", options]);
    nodes[0].sql("create table t (n int)");
    nodes
}

fn wait_for_non_member_notice(node: &TestNode, words: &str) {
    node.wait_for_status(words, |status| {
        status["me"] == node.name.as_str() && status["not_a_member"].to_string().contains(words)
    });
}

/// Waits until the status of `node` explains with `words` why it has stopped, and its PostgreSQL accepts no
/// connections.
fn wait_until_stopped(node: &TestNode, words: &str) {
    wait_for_non_member_notice(node, words);
    node.wait_for_status("PostgreSQL to stop", |_| !node.accepts_connections());
}

fn has_event(node: &TestNode, kind: &str) -> bool {
    node.json(&["history"]).as_array().unwrap().iter().any(|event| event["kind"] == kind)
}

/// Runs the `hasup recover --force …` command that the status of `node` advises.
fn follow_advice_to_continue(node: &TestNode) {
    let told = node.json(&["status"])["not_a_member"].as_str().unwrap().to_owned();
    let command = told.split('`').find(|part| part.starts_with("hasup recover --force")).unwrap();
    node.json(&command.split(' ').skip(1).collect::<Vec<_>>());
}

#[test]
#[ignore = "full"]
fn recovered_clone_is_overruled_and_either_side_can_continue() {
    let name = "recovered_clone_is_overruled_and_either_side_can_continue";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(91);
    let [one, two, mut original] = start_cluster_on(&network, LONG_LEASE_OPTION);
    original.kill();
    let mut clone = original.clone_machine(4);
    network.attach(&mut clone, 4);
    // This file names the original's data directory, whereas a real clone would have the same paths.
    std::fs::remove_file(clone.data_dir().join("pgdata/postmaster.pid")).unwrap();
    let address = clone.host.clone();
    original.run();
    original.wait_for_status("the original", is_healthy_cluster);
    let primary_start = || one.sql("select pg_postmaster_start_time()");
    let started = primary_start();

    // The members cannot connect to the clone, so none of them reports it. The clone's probe finds that they are
    // running.
    let recover = ["recover", "--off", "n1,n2"];
    let closed = format!(
        "add table inet shut; table inet shut {{ chain c {{ type filter hook input priority 0; \
        iifname eth0 meta l4proto udp drop; iifname eth0 tcp dport {} drop; }}; }}",
        clone.ports[0]
    );
    network.run_on_machine(4, &format!("nft '{closed}'"));
    clone.run_with(&["--host-ip", &address]);
    clone.wait_for_status("its WAL position", |status| status["state"] == "minority" && clone.accepts_connections());
    clone.hasup(&recover).assert_fails(3, &["hasup is still running on n1 and n2", "Nothing was done"]);
    network.run_on_machine(4, "nft delete table inet shut");

    // Once a member has reported the clone, it refuses even after a restart without a network.
    wait_for_non_member_notice(&clone, "Two machines run as n3");
    let refusal = ["is a clone of n3", "Nothing was done", "separate cluster", "--force"];
    clone.hasup(&recover).assert_fails(3, &refusal);
    clone.kill();
    network.disconnect(4);
    clone.run_with(&["--host-ip", &address]);
    clone.wait_for_status("its WAL position", |status| status["state"] == "minority" && clone.accepts_connections());
    clone.hasup(&recover).assert_fails(3, &refusal);
    clone.json(&[&recover[..], &["--force"]].concat());
    clone.sql("insert into t values (-1)");

    // The cluster receives the clone's notices, but its rebuttals are lost.
    network.drop_packets(4, "in", None);
    network.reconnect(4);
    let warning = "`hasup recover` was run on a clone of n3";
    wait_for_check(&two, "the overruled clone", |check| check.code == CRITICAL && check.out.contains(warning));
    clone.sql("insert into t values (-2)");
    one.sql("insert into t values (1)");
    clone.kill();
    assert_eq!(two.hasup(&["check"]).code, CRITICAL, "an unreachable clone may still be running");
    two.json(&["recover", "--acknowledge"]);
    wait_for_check(&two, "the acknowledgement", |check| !check.out.contains(warning));

    network.pass_packets(4);
    clone.run_with(&["--host-ip", &address]);
    wait_until_stopped(&clone, "The recovery of n3 was overruled");
    one.sql("insert into t values (2)");
    assert_eq!(primary_start(), started, "the primary was never interrupted");
    one.wait_for_status("a healthy cluster", is_healthy_cluster);

    follow_advice_to_continue(&clone);
    assert_eq!(clone.sql("select sum(n) from t"), "-3");
    for node in [&one, &two, &original] {
        wait_until_stopped(node, "was recovered without");
    }
    // The members can rejoin the clone although it is not at the address that they know for n3.
    two.json(&["rejoin"]);
    two.wait_for_status("the clone's database", |status| status["me"] == "n2" && status["state"] == "standby");
    assert_eq!(two.sql("select sum(n) from t"), "-3");

    follow_advice_to_continue(&one);
    assert_eq!(one.sql("select sum(n) from t"), "3");
    wait_until_stopped(&clone, "was recovered without");

    // The manual's steps give the clone's database a cluster of its own.
    drop(two);
    assert_eq!(clone.stop(), Some(0), "{}", clone.log());
    let mut separate = TestNode::new(4);
    network.attach(&mut separate, 4);
    let copy = separate.folder.path().join("copy");
    std::fs::rename(clone.data_dir().join("pgdata"), &copy).unwrap();
    clone.json(&["destroy", "--yes"]);
    std::fs::remove_file(copy.join("standby.signal")).unwrap();
    let copy = copy.to_str().unwrap();
    run_as_postgres(&postgres_bin_dir().join("postgres"), &["--single", "-D", copy, "postgres"]);
    separate.start(&["--adopt", copy]);
    separate.sql("insert into t values (-4)");
    assert_eq!(
        (separate.sql("select sum(n) from t"), one.sql("select sum(n) from t")),
        ("-7".to_owned(), "3".to_owned())
    );
    assert_ne!(separate.json(&["status"])["cluster"]["id"], one.json(&["status"])["cluster"]["id"]);
}

#[test]
fn removed_node_stops_permanently_and_its_recovery_is_overruled() {
    let name = "removed_node_stops_permanently_and_its_recovery_is_overruled";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(92);
    let [mut removed, two, last] = start_cluster_on(&network, &format!("{LONG_LEASE_OPTION},minority=active"));
    removed.kill();
    let is_other_active = |status: &Value| status["active_ready"] == true || status["postgres"]["is_streaming"] == true;
    let status = two.wait_for_status("a failover", |status| status["active"] != "n1" && is_other_active(status));
    let active = if status["active"] == "n2" { &two } else { &last };
    active.wait_for_status("writes", |status| status["active_ready"] == true);
    active.json(&["nodes", "remove", "n1"]);

    // It was the active node, so it would accept minority writes if it did not learn of its removal.
    declare_services(&removed, &[("reader", "standby", "exec sleep 1000", "")]);
    let _root = RootProcess::start(&removed);
    removed.run();
    wait_until_stopped(&removed, "n1 is no longer a member of this cluster: it was removed or replaced");
    removed.wait_for_status("its service to stop", |status| status["services"][0]["state"] == "stopped");
    assert!(!removed.log().contains("active_minority"), "{}", removed.log());

    // The node stops at once, and saves its removal in the background.
    wait_for_true("the saved removal", Duration::from_secs(30), || removed.data_dir().join("membership.json").exists());
    removed.kill();
    network.disconnect(1);
    removed.run();
    wait_until_stopped(&removed, "it was removed or replaced");
    removed.wait_for_status("its WAL position", |status| status["cluster"]["majority"] == false);
    let recover = ["recover", "--off", "n2,n3"];
    removed.hasup(&recover).assert_fails(3, &["n1 was removed from the cluster", "Nothing was done", "--force"]);
    removed.json(&[&recover[..], &["--force"]].concat());
    removed.sql("insert into t values (-1)");

    let started = active.sql("select pg_postmaster_start_time()");
    network.reconnect(1);
    wait_until_stopped(&removed, "The recovery of n1 was overruled");
    active.wait_for_status("the report that it stopped", |_| has_event(active, "overruled_stopped"));
    assert!(has_event(active, "recovery_overruled"));
    active.sql("insert into t values (1)");
    assert_eq!(active.sql("select pg_postmaster_start_time()"), started, "the primary was never interrupted");
    wait_for_check(active, "the end of the alarm", |check| !check.out.contains("overruled"));
}

#[test]
#[ignore = "full"]
fn node_excluded_by_a_recovery_is_listed_and_can_be_removed() {
    let name = "node_excluded_by_a_recovery_is_listed_and_can_be_removed";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let [mut one, mut two, mut last] = start_cluster(11, &[]);
    // n13 misses a key, so the others cannot rejoin automatically.
    last.kill();
    one.json(&["kv", "put", "missed", "1"]);
    one.kill();
    two.kill();
    last.run();
    last.wait_for_status("a minority", |status| status["state"] == "minority" && last.accepts_connections());
    last.json(&["recover", "--off", "n11,n12"]);
    let excluded = |status: &Value| -> Vec<(String, bool)> {
        let nodes = status["excluded"].as_array().into_iter().flatten();
        nodes.map(|node| (node["name"].as_str().unwrap().to_owned(), node["is_reachable"] == true)).collect()
    };
    assert_eq!(excluded(&last.json(&["status"])), [("n11".to_owned(), false), ("n12".to_owned(), false)]);

    // A caller without the cluster secret gets no notice that it could carry to another machine.
    let url = format!("http://{}/v1/life", last.api_address());
    let response = std::process::Command::new("curl").args(["-gsS", "--noproxy", "*", &url]).output().unwrap();
    let notice: Value = serde_json::from_slice(&response.stdout).unwrap();
    assert!(notice["generation"].as_u64() > Some(1) && notice["seal"] == "" && notice["details"].is_null(), "{notice}");

    one.run();
    last.wait_for_status("n11 to be back", |status| {
        excluded(status) == [("n11".to_owned(), true), ("n12".to_owned(), false)]
    });
    let list = last.hasup(&["nodes", "list"]).out;
    assert!(list.contains("n11 was excluded by a recovery. It is back, and waits for `hasup rejoin`"), "{list}");
    last.json(&["nodes", "remove", "n11"]);
    assert_eq!(excluded(&last.json(&["status"])), [("n12".to_owned(), false)]);
    wait_until_stopped(&one, "it was removed, or another machine has taken its place");
    one.hasup(&["rejoin"]).assert_fails(3, &["it was removed", "Nothing was done"]);
    assert!(one.data_dir().join("pgdata/PG_VERSION").exists(), "its database stays in place");
}
