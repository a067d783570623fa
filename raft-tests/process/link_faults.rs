//! Tests that faults of the network become obstacles of the node that is at fault, and of no other.

use std::fs;
use std::time::Duration;

use raft_tests::program::{
    NEEDS_IPV4, acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip, uses_ipv6,
};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::Value;

use crate::network::TestNetwork;
use crate::node::{TOLERANT_LEASE, TestNode, form_cluster, wait_for_check};
use crate::services::RootProcess;

const TIMEOUT: Duration = Duration::from_secs(120);
/// The nftables match for the first packet of a TCP connection.
pub(crate) const NEW_CONNECTIONS: &str = "tcp flags & (syn | ack) == syn";
pub(crate) const RANDOM_DATAGRAMS: &str = "meta l4proto udp numgen random mod 100 < 30";

pub(crate) fn skip_reason() -> Option<String> {
    postgres_skip_reason().or_else(namespace_skip_reason).or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned()))
}

/// Forms a cluster on the first three machines of `network`, passing `flags` to `hasup start`.
fn form_cluster_in(network: &TestNetwork, flags: &[&str]) -> [TestNode; 3] {
    let nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(number);
        network.attach(&mut node, number.into());
        node
    });
    form_cluster(nodes, &[flags, &TOLERANT_LEASE].concat())
}

/// Drops the packets that `filter` matches in the nftables `hook` of machine `number`, except on loopback.
pub(crate) fn drop_matching(network: &TestNetwork, number: usize, hook: &str, filter: &str) {
    let interface = if hook == "input" { "iifname" } else { "oifname" };
    let chain = format!("chain drops {{ type filter hook {hook} priority 0; {interface} eth0 {filter} drop; }}");
    network.run_on_machine(number, &format!("nft 'table inet dropped {{ {chain}; }}'"));
}

fn connects(network: &TestNetwork, from: usize, to: &TestNode, port: u16) -> bool {
    let script = format!("if timeout 3 bash -c ': </dev/tcp/{}/{port}'; then echo connected; fi", to.host);
    network.run_on_machine(from, &script).contains("connected")
}

/// Returns the names of the nodes that have the obstacle `code` in `status`.
pub(crate) fn nodes_with_obstacle<'a>(status: &'a Value, code: &str) -> Vec<&'a str> {
    let has_it = |node: &&Value| node["obstacles"].as_array().into_iter().flatten().any(|it| it["code"] == code);
    status["nodes"].as_array().into_iter().flatten().filter(has_it).filter_map(|node| node["name"].as_str()).collect()
}

fn problems_with_code<'a>(status: &'a Value, code: &str) -> Vec<&'a Value> {
    status["problems"].as_array().into_iter().flatten().filter(|problem| problem["code"] == code).collect()
}

/// Waits until every node shows the obstacle `code` and one problem of that code, for `culprit`. No other node may have
/// the obstacle meanwhile.
#[track_caller]
fn wait_for_culprit(nodes: &[TestNode; 3], code: &str, culprit: &str) {
    for node in nodes {
        wait_until(TIMEOUT, || {
            let status = node.json(&["status"]);
            let impaired = nodes_with_obstacle(&status, code);
            assert!(impaired.iter().all(|name| *name == culprit), "a healthy node is blamed: {status}");

            let problems = problems_with_code(&status, code);
            let is_reported_once = problems.len() == 1 && problems[0]["subject"]["node"] == culprit;
            require!(impaired == [culprit] && is_reported_once, "{code} of {culprit}: {status}")
        });
    }
}

#[track_caller]
fn wait_for_repair(nodes: &[TestNode; 3], obstacle: &str) {
    for node in nodes {
        wait_for_check(node, "the repair", |check| check.code == Some(0));
        node.wait_for_status("no obstacle", |status| nodes_with_obstacle(status, obstacle).is_empty());
    }
}

#[test]
fn packet_loss_is_an_obstacle_of_its_node_until_the_repair() {
    if let Some(why) = skip_reason() {
        return skip("packet_loss_is_an_obstacle_of_its_node_until_the_repair", &why);
    }
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(141);
    let nodes = form_cluster_in(&network, &["--no-postgres"]);

    // The node receives everything, so it has to learn of the loss from the others.
    drop_matching(&network, 3, "output", RANDOM_DATAGRAMS);
    wait_for_culprit(&nodes, "packet_loss", "n3");

    network.pass_packets(3);
    wait_for_repair(&nodes, "packet_loss");
}

#[test]
#[ignore = "full"]
fn lossy_link_is_a_problem_but_no_obstacle() {
    if let Some(why) = skip_reason() {
        return skip("lossy_link_is_a_problem_but_no_obstacle", &why);
    }
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(142);
    let nodes = form_cluster_in(&network, &["--no-postgres"]);

    drop_matching(&network, 3, "input", &format!("ip saddr {} {RANDOM_DATAGRAMS}", network.host(2)));
    for node in &nodes {
        wait_for_check(node, "the lossy link", |check| check.out.contains("between n2 and n3 loses many packets"));
        assert!(nodes_with_obstacle(&node.json(&["status"]), "packet_loss").is_empty());
    }

    network.pass_packets(3);
    wait_for_repair(&nodes, "packet_loss");
}

#[test]
#[ignore = "full"]
fn firewall_that_refuses_new_connections_impairs_only_its_node() {
    if let Some(why) = skip_reason() {
        return skip("firewall_that_refuses_new_connections_impairs_only_its_node", &why);
    }
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(143);
    let nodes = form_cluster_in(&network, &[]);

    // Each row has the firewall of machine 3, a connection that it blocks, and the message on that machine.
    let postgres_ports = format!("tcp dport {{ {}, {} }}", nodes[0].ports[2], nodes[1].ports[2]);
    let peer_port = format!("tcp dport {}", nodes[2].ports[0]);
    let rows = [
        (
            "output",
            "",
            (3, &nodes[0], nodes[0].ports[0]),
            "n3 receives the heartbeats of n1 and n2, but cannot connect",
        ),
        ("input", &peer_port, (1, &nodes[2], nodes[2].ports[0]), "n1 and n2 cannot connect to the peer port of n3"),
        ("output", &postgres_ports, (3, &nodes[0], nodes[0].ports[2]), "n3 cannot connect to PostgreSQL on n"),
    ];
    for (hook, ports, (from, to, port), message) in rows {
        drop_matching(&network, 3, hook, &format!("{ports} {NEW_CONNECTIONS}"));
        assert!(!connects(&network, from, to, port));
        wait_for_culprit(&nodes, "link_broken", "n3");
        wait_for_check(&nodes[2], message, |check| check.out.contains(message));

        network.pass_packets(3);
        assert!(connects(&network, from, to, port));
        wait_for_repair(&nodes, "link_broken");
    }
}

#[test]
#[ignore = "full"]
fn address_without_a_link_is_an_obstacle_of_active_and_standby_nodes() {
    if let Some(why) = skip_reason() {
        return skip("address_without_a_link_is_an_obstacle_of_active_and_standby_nodes", &why);
    }
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(144);
    let nodes = form_cluster_in(&network, &["--no-postgres"]);
    let on_all_machines = |script: &str| [1, 2, 3].map(|number| network.run_on_machine(number, script));
    on_all_machines("ip link add eth1 type veth peer name port1; ip link set eth1 up; ip link set port1 up");
    for node in &nodes {
        let declared = "[[address]]\nname = \"front\"\nip = \"10.88.0.27/32\"\ninterface = \"eth1\"\n";
        fs::write(node.folder.path().join("declared.toml"), declared).unwrap();
    }
    let _roots = nodes.each_ref().map(RootProcess::start);
    nodes[0].wait_for_status("the address", |status| status["addresses"][0]["state"] == "here");

    // No node is better off, so the role stays where it is.
    let links = on_all_machines("ip link set port1 down; ip link show eth1");
    assert!(links.iter().all(|link| !link.contains("LOWER_UP")), "{links:?}");
    let messages = ["is unreachable on n1", "could not move to n2", "could not move to n3"]
        .map(|effect| format!("address front {effect}: interface eth1 has no link"));
    for node in &nodes {
        wait_for_check(node, "the missing links", |check| messages.iter().all(|message| check.out.contains(message)));
        let status = node.json(&["status"]);
        assert_eq!(nodes_with_obstacle(&status, "services_blocked"), ["n1", "n2", "n3"]);
        assert_eq!(problems_with_code(&status, "declared_address").len(), 3, "{status}");
    }

    on_all_machines("ip link set port1 up");
    wait_for_repair(&nodes, "services_blocked");
}
