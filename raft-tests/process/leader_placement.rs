//! Tests of a Raft leader behind a firewall that drops what arrives at its ports, while its own connections work.

use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::{wait_for, wait_for_true, wait_until};
use serde_json::Value;

use crate::agent_network::AgentNetwork;
use crate::network::TestNetwork;
use crate::node::{TestNode, wait_for_check};
use crate::test_agent::{TIMEOUT, TestAgent};

const ALL_PORTS: &str = "th dport 8300-8302";

/// Returns the names of the nodes whose `serfHealth` is critical, as `agent` or its server knows them.
fn failed_nodes(agent: &TestAgent) -> Vec<Value> {
    agent.get("health/state/critical?stale").as_array().unwrap().iter().map(|check| check["Node"].clone()).collect()
}

/// Creates a session on each agent's node. It ends as soon as that node is marked as failed, however briefly.
fn create_sessions(agents: &[TestAgent]) {
    agents.iter().for_each(|agent| drop(agent.call("PUT session/create", "{}")));
}

/// Returns the names of the nodes that have a session, in order.
fn nodes_with_session(agent: &TestAgent) -> Vec<String> {
    let sessions = agent.get("session/list");
    let mut nodes: Vec<String> =
        sessions.as_array().unwrap().iter().map(|session| session["Node"].as_str().unwrap().to_owned()).collect();
    nodes.sort();
    nodes
}

#[test]
fn blocked_leader_of_consul_servers_hands_over_and_fails_no_other_node() {
    if let Some(why) = namespace_skip_reason() {
        return skip("blocked_leader_of_consul_servers_hands_over_and_fails_no_other_node", &why);
    }
    let _slot = acquire_test_slot();
    let cluster = AgentNetwork::start(171, 3, ["performance { raft_multiplier = 3 }"; 4]);
    create_sessions(&cluster.agents);
    let leader = cluster.leader();
    let blocked = &cluster.agents[leader].name;
    let follower = &cluster.agents[(leader + 1) % 3];

    cluster.drop_incoming(leader, ALL_PORTS);
    wait_until(TIMEOUT, || {
        let failed = failed_nodes(follower);
        require!(failed == [blocked.as_str()], "the failed nodes are {failed:?}")
    });
    let others: Vec<&String> = cluster.agents.iter().map(|agent| &agent.name).filter(|name| *name != blocked).collect();
    assert_eq!(Vec::from_iter(&nodes_with_session(&cluster.agents[3])), others);

    cluster.heal(&[leader]);
}

/// The server's heartbeats still arrive, but it cannot write the results of its checks.
#[test]
#[ignore = "full"]
fn server_without_a_connection_to_the_leader_is_failed_until_it_has_one() {
    if let Some(why) = namespace_skip_reason() {
        return skip("server_without_a_connection_to_the_leader_is_failed_until_it_has_one", &why);
    }
    let _slot = acquire_test_slot();
    let cluster = AgentNetwork::start(176, 3, ["performance { raft_multiplier = 3 }"; 4]);

    for is_incoming in [true, false] {
        let leader = cluster.leader();
        let blocked = (leader + 1) % 3;
        let wait_until_failed = |expected: &[&str]| {
            wait_until(TIMEOUT, || {
                let failed = failed_nodes(&cluster.agents[leader]);
                require!(failed == expected, "incoming: {is_incoming}; the failed nodes are {failed:?}")
            });
        };

        // The second filter drops the leader's replies on the connections that the server opens.
        cluster.drop_incoming(blocked, if is_incoming { "tcp dport 8300" } else { "tcp sport 8300" });
        wait_until_failed(&[&cluster.agents[blocked].name]);
        cluster.heal(&[blocked]);
        wait_until_failed(&[]);
    }
}

#[test]
#[ignore = "full"]
fn blocked_leader_without_a_successor_fails_no_node_at_first() {
    if let Some(why) = namespace_skip_reason() {
        return skip("blocked_leader_without_a_successor_fails_no_node_at_first", &why);
    }
    let _slot = acquire_test_slot();
    // The other of two servers cannot be elected without the vote of the blocked one.
    let cluster = AgentNetwork::start(172, 2, ["performance { raft_multiplier = 3 }"; 4]);
    create_sessions(&cluster.agents);
    let leader = cluster.leader();

    cluster.drop_incoming(leader, ALL_PORTS);
    wait_for_true("an outage that is longer than the failure timeout", TIMEOUT, || {
        let response = cluster.agents[1 - leader].call("GET catalog/nodes?stale", "");
        response.header("x-consul-lastcontact").unwrap().parse::<u64>().unwrap() > 17_000
    });
    cluster.heal(&[leader]);
    assert_eq!(nodes_with_session(&cluster.agents[leader]).len(), 4);
}

/// Forms a cluster with the flags `start`, whose third node joins with the flags `join`. Then drops the packets to the
/// Raft leader's peer port that match `protocol`, which is `tcp`, or `th` for TCP and UDP.
fn assert_blocked_leader_is_replaced(number: u8, start: &[&str], join: &[&str], protocol: &str) {
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(number);
    let [mut one, mut two, mut three] = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(number);
        network.attach(&mut node, number.into());
        node
    });
    let started = one.start(&[&["--options", "check_ttl_multiplier=3"], start].concat());
    let token = started["join_token"].as_str().unwrap();
    two.join(&one, token);
    three.join_with(&one, token, join);
    let nodes = [one, two, three];
    let leader_among = |candidates: &[usize]| {
        let status = nodes[0].json(&["status"]);
        candidates.iter().copied().find(|index| status["raft_leader"] == nodes[*index].name.as_str())
    };
    nodes[0].wait_for_status("a whole cluster", |status| status["cluster"]["losses_survived"] == 1);
    let blocked = wait_for("a Raft leader that is not active", TIMEOUT, || leader_among(&[1, 2]));
    let generation = nodes[0].json(&["status"])["cluster"]["generation"].clone();

    let port = nodes[blocked].ports[0];
    let chain = format!("chain peer_port {{ type filter hook input priority 0; {protocol} dport {port} drop; }}");
    network.run_on_machine(blocked + 1, &format!("nft 'table inet dropped {{ {chain}; }}'"));
    wait_for("the third node as the Raft leader", TIMEOUT, || leader_among(&[3 - blocked]));
    nodes[0].json(&["nodes", "set", &nodes[0].name, "priority=200"]);
    wait_for_check(&nodes[0], "a report of the fault", |check| check.code != Some(0));

    network.pass_packets(blocked + 1);
    let status = nodes[0].wait_for_status("a whole cluster", |status| status["cluster"]["losses_survived"] == 1);
    assert_eq!(status["active"], nodes[0].name.as_str());
    assert_eq!(status["cluster"]["generation"], generation);
}

#[test]
#[ignore = "full"]
fn blocked_leader_is_replaced_in_a_cluster_with_a_witness() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("blocked_leader_is_replaced_in_a_cluster_with_a_witness", &why);
    }
    assert_blocked_leader_is_replaced(173, &[], &["--witness"], "th");
}

#[test]
#[ignore = "full"]
fn blocked_leader_is_replaced_in_a_cluster_with_postgres() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("blocked_leader_is_replaced_in_a_cluster_with_postgres", &why);
    }
    assert_blocked_leader_is_replaced(174, &[], &[], "tcp");
}

#[test]
fn blocked_leader_is_replaced_in_a_cluster_without_a_database() {
    if let Some(why) = namespace_skip_reason() {
        return skip("blocked_leader_is_replaced_in_a_cluster_without_a_database", &why);
    }
    assert_blocked_leader_is_replaced(175, &["--no-postgres"], &[], "tcp");
}
