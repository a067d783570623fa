//! Tests that nodes which clients or peers could not reach after a failover are reported in advance.

use std::time::Duration;

use hasup_chaos::process;
use hasup_chaos_schedule::NodeProcess;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip};
use serde_json::{Value, json};

use crate::network::TestNetwork;
use crate::node::{
    TOLERANT_LEASE, TestNode, assert_reported_across_restart, form_cluster, hostport, problem_with_code, wait_for_check,
};

#[test]
#[ignore = "full"]
fn standbys_that_clients_cannot_connect_to_are_reported() {
    let name = "standbys_that_clients_cannot_connect_to_are_reported";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut three] = [TestNode::new(121), TestNode::new(122), TestNode::new(123)];
    // Nothing listens on this port.
    let elsewhere = format!("[postgres]\nadvertise = \"{}\"\n", hostport(&two.host, 1));
    std::fs::write(two.folder.path().join("node.toml"), elsewhere).unwrap();
    let started = one.start(&[]);
    let token = started["join_token"].as_str().unwrap();
    two.join(&one, token);
    three.join(&one, token);
    let said = |status: &serde_json::Value| {
        let nodes = status["nodes"].as_array().into_iter().flatten();
        let mut told =
            nodes.filter(|node| node["troubles"].to_string().contains("cannot be reached from any other node"));
        told.next().is_some_and(|node| node["name"] == "n122") && told.next().is_none()
    };
    three.wait_for_status("the report that only n122 is unreachable", said);
    assert!(one.hasup(&["check"]).out.contains("n122's PostgreSQL cannot be reached from any other node"));

    // With only the postmaster stopped, existing connections keep working.
    let postmaster = process::component_pids(&process::scan(), &three.processes(), NodeProcess::Postgres);
    assert_eq!(postmaster.len(), 1);
    process::send_signal(postmaster.clone(), Signal::SIGSTOP);
    let is_told = |out: &str| out.contains("n123's PostgreSQL accepts no new connections");
    wait_for_check(&one, "the report that n123 accepts no connections", |ended| {
        ended.code == Some(2) && is_told(&ended.out)
    });
    // A new daemon has no connection from before the fault.
    let mut nodes = [one, two, three];
    assert_reported_across_restart(&mut nodes, 2, "n123's PostgreSQL accepts no new", Duration::from_secs(30));
    process::send_signal(postmaster, Signal::SIGCONT);
    assert_reported_across_restart(&mut nodes, 1, "n122's PostgreSQL cannot be reached", Duration::from_secs(10));
    wait_for_check(&nodes[0], "that to be over", |ended| ended.code == Some(1) && !is_told(&ended.out));
}

/// Forms a cluster on the first three machines of `network`.
fn form_cluster_in(network: &TestNetwork) -> [TestNode; 3] {
    let nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(number);
        network.attach(&mut node, number.into());
        node
    });
    form_cluster(nodes, &TOLERANT_LEASE)
}

/// Returns whether `status` reports a broken link, and promises no failover.
fn reports_broken_link(status: &Value) -> bool {
    let cluster = &status["cluster"];
    let is_degraded = cluster["losses_survived"] == 0 && cluster["failover_limit_ms"].is_null();
    is_degraded && problem_with_code(status, "link_broken").is_some()
}

#[test]
#[ignore = "full"]
fn broken_links_between_running_nodes_are_reported_on_every_node() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("broken_links_between_running_nodes_are_reported_on_every_node", &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(123);
    let mut nodes = form_cluster_in(&network);
    let ports = nodes.each_ref().map(|node| node.ports[0].to_string()).join(", ");
    for (hook, warned, named) in [("input", 0, "n3"), ("output", 2, "n1 and n2")] {
        let chain = format!("chain tcp_ports {{ type filter hook {hook} priority 0; tcp dport {{ {ports} }} drop; }}");
        network.run_on_machine(3, &format!("nft 'table inet dropped {{ {chain}; }}'"));
        for node in &nodes {
            node.wait_for_status("the broken link", reports_broken_link);
        }
        let details = format!("receives the heartbeats of {named}, but cannot connect over TCP");
        wait_for_check(&nodes[warned], "the details", |check| check.code != Some(0) && check.out.contains(&details));
        if hook == "input" {
            assert_reported_across_restart(&mut nodes, 1, "cannot connect", Duration::from_secs(27));
        }
        network.pass_packets(3);
        for node in &nodes {
            wait_for_check(node, "the repaired link", |check| check.code == Some(0));
            node.wait_for_status("a promised failover", |status| status["cluster"]["losses_survived"] == 1);
        }
    }

    // The active node reaches both standbys, but they could not replace it.
    network.drop_packets(3, "in", Some(2));
    nodes[0].wait_for_status("the link between the standbys", reports_broken_link);
    nodes[0].sql("create table written_meanwhile (n int)");
    nodes[0].kill();
    for node in &nodes[1..] {
        node.wait_for_status("the lost quorum", |status| problem_with_code(status, "no_quorum").is_some());
    }
}

#[test]
#[ignore = "full"]
fn switchover_avoids_a_standby_whose_peer_port_is_blocked() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("switchover_avoids_a_standby_whose_peer_port_is_blocked", &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(127);
    let nodes = form_cluster_in(&network);
    let leader = nodes[0].wait_for_status("a Raft leader on a standby", |status| {
        status["raft_leader"].as_str().is_some_and(|leader| leader != nodes[0].name)
    });
    let (usable, blocked) = if leader["raft_leader"] == nodes[1].name.as_str() { (1, 2) } else { (2, 1) };
    // Without a target, the blocked standby would be the first choice.
    nodes[0].json(&["nodes", "set", &nodes[blocked].name, "priority=200"]);
    let port = nodes[blocked].ports[0];
    let chain = format!("chain tcp_ports {{ type filter hook input priority 0; tcp dport {port} drop; }}");
    network.run_on_machine(blocked + 1, &format!("nft 'table inet dropped {{ {chain}; }}'"));
    let advice = format!("receives the heartbeats of {}, but cannot connect", nodes[blocked].name);
    wait_for_check(&nodes[0], "the broken link", |check| check.out.contains(&advice));

    let generation = nodes[0].json(&["status"])["cluster"]["generation"].as_u64().unwrap();
    for (asked, command) in [(0, "switchover"), (0, "promote"), (blocked, "switchover")] {
        let refused = nodes[asked].hasup(&[command, &nodes[blocked].name]);
        refused.assert_fails(3, &["cannot be reached over TCP", "Nothing was done"]);
    }
    assert_eq!(nodes[0].json(&["status"])["cluster"]["generation"], generation);
    nodes[0].json(&["switchover"]);
    let status = nodes[usable].json(&["status"]);
    assert_eq!(json!([status["active"], status["cluster"]["generation"]]), json!([nodes[usable].name, generation + 1]));

    network.pass_packets(blocked + 1);
    wait_for_check(&nodes[usable], "the repaired link", |check| check.code == Some(0));
    nodes[usable].json(&["switchover", &nodes[blocked].name]);
    nodes[blocked].sql("create table written_afterwards (n int)");
}
