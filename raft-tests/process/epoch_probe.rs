//! Tests of nodes that return after a recovery excluded them, and can reach only one port of the survivor.

use std::fs;
use std::time::{Duration, Instant};

use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::wait_until;

use crate::network::TestNetwork;
use crate::node::{TOLERANT_LEASE, TestNode, form_cluster, poll_delay};

/// The time for which the returning nodes are observed. A majority that is unaware of the recovery would accept writes
/// sooner.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(12);

/// Returns whether the PostgreSQL server of `node` is a running primary.
fn is_primary(node: &TestNode) -> bool {
    node.accepts_connections() && node.sql("select pg_is_in_recovery()") == "f"
}

/// Forms a cluster with the flags `start_flags`, kills its first two nodes, and recovers the third.
fn recover_third_node(network: &TestNetwork, start_flags: &[&str]) -> [TestNode; 3] {
    let nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(216 + number);
        network.attach(&mut node, number.into());
        node
    });
    let [mut one, mut two, last] = form_cluster(nodes, start_flags);

    one.kill();
    two.kill();
    last.wait_for_status("a minority", |status| status["cluster"]["majority"] == false);
    last.json(&["recover", "--off", &format!("{},{}", one.name, two.name)]);
    [one, two, last]
}

#[test]
#[ignore = "full"]
fn one_reachable_port_of_the_survivor_keeps_excluded_nodes_from_serving() {
    let name = "one_reachable_port_of_the_survivor_keeps_excluded_nodes_from_serving";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(78);
    let [one, two, last] = &mut recover_third_node(&network, &[]);
    last.sql("create table kept (n int)");

    let [peer, api, postgres] = last.ports;
    for (path, port) in [("the peer port", peer), ("the API port", api), ("PostgreSQL's port", postgres)] {
        network.allow_only_port(3, port);
        for left in [&mut *one, &mut *two] {
            // Make the node forget that it was excluded.
            let _none = fs::remove_file(left.data_dir().join("left-behind.json"));
            left.run();
        }
        let until = Instant::now() + OBSERVATION_PERIOD;
        while Instant::now() < until {
            assert!(!is_primary(one) && !is_primary(two), "a node that reaches {path} of the survivor accepts writes");
            poll_delay();
        }
        for left in [&mut *one, &mut *two] {
            left.wait_for_status("the notice that it was excluded, and why it has not rejoined", |status| {
                let told = status["not_a_member"].to_string();
                told.contains("was recovered without") && told.contains("has not come back by itself yet")
            });
            left.kill();
        }
    }

    // Control case: with no path to the survivor, the same nodes do accept writes.
    network.allow_only_port(3, 1);
    for left in [&mut *one, &mut *two] {
        fs::remove_file(left.data_dir().join("left-behind.json")).unwrap();
        left.run();
    }
    wait_until(OBSERVATION_PERIOD * 2, || {
        require!(is_primary(one) || is_primary(two), "a majority that is unaware of the survivor accepts no writes")
    });
}

#[test]
#[ignore = "full"]
fn excluded_nodes_learn_of_the_recovery_through_the_api_port() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("excluded_nodes_learn_of_the_recovery_through_the_api_port", &why);
    }
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(79);
    let [mut one, mut two, last] = recover_third_node(&network, &TOLERANT_LEASE);

    network.allow_only_port(3, last.ports[1]);
    one.run();
    two.run();
    for excluded in [&one, &two] {
        excluded.wait_for_status("the notice that it was excluded", |status| {
            assert!(!is_primary(&one) && !is_primary(&two), "an excluded node accepts writes");
            status["not_a_member"].to_string().contains("was recovered without")
        });
    }
}
