//! A member stays in the cluster for as long as the active node may lack confirmed files.

use std::fs;
use std::time::{Duration, Instant};

use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::Value;

use crate::files::declare_uploads;
use crate::no_postgres::{confirm_upload, lose_machine, start_services};
use crate::node::{TestNode, form_cluster, poll_delay};
use crate::services::RootProcess;

const WITHOUT_DATABASE: [&str; 3] = ["--no-postgres", "--options", "check_ttl_multiplier=2"];

fn member_count(status: &Value) -> usize {
    status["nodes"].as_array().unwrap().len()
}

#[test]
#[ignore = "full"]
fn removal_is_refused_although_no_node_has_reported_its_directories() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("removal_is_refused_although_no_node_has_reported_its_directories", &why);
    }
    let _slot = acquire_test_slot();
    for flags in [&WITHOUT_DATABASE[..], &WITHOUT_DATABASE[1..]] {
        let nodes = form_cluster(TestNode::three_in_subnet(171), flags);
        let active = &nodes[0];
        declare_uploads(active);
        let declared = active.folder.path().join("declared.toml");
        let text = fs::read_to_string(&declared).unwrap();
        fs::write(&declared, format!("{text}[[")).unwrap();
        let mut root = RootProcess::start(active);
        active.wait_for_status("the invalid declarations", |status| status.to_string().contains("declared.toml"));
        let remove = ["nodes", "remove", &nodes[2].name];
        for node in &nodes[..2] {
            node.hasup(&remove).assert_fails(3, &["may be the only", "Nothing was removed"]);
        }
        root.kill();
        fs::write(&declared, text).unwrap();
        nodes[1..].iter().for_each(declare_uploads);
        let _roots = nodes.each_ref().map(RootProcess::start);
        active.wait_for_status("the takeover", |status| status["files"][0]["role"] == "source");
        nodes[1].json(&remove);
    }
}

#[test]
#[ignore = "full"]
fn pending_replacement_waits_for_the_takeover_after_a_failover() {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        return skip("pending_replacement_waits_for_the_takeover_after_a_failover", &why);
    }
    let _slot = acquire_test_slot();
    let mut nodes = TestNode::three_in_subnet(172);
    // Services are found by their node's name, which must differ from those of other tests.
    nodes.iter_mut().for_each(|node| node.name.insert_str(0, "guard-"));
    let mut nodes = form_cluster(nodes, &WITHOUT_DATABASE);
    let mut roots = start_services(&nodes, false);
    roots[1].kill();
    confirm_upload(&nodes[0], "confirmed");
    lose_machine(&mut nodes[2], &mut roots[2]);
    let order = wait_until(Duration::from_secs(60), || {
        let output = nodes[0].hasup(&["nodes", "replace", &nodes[2].name, "--json"]);
        if output.code == Some(0) { Ok(output.json()) } else { Err(format!("{output:?}")) }
    });
    roots[0].kill();
    roots[1] = RootProcess::start(&nodes[1]);
    nodes[1].wait_for_status("blocked services", |status| status["writes_blocked"]["reason"] == "files_unavailable");

    let [mut successor, ..] = TestNode::three_in_subnet(173);
    successor.name.clone_from(&nodes[2].name);
    successor.join(&nodes[1], order["join_token"].as_str().unwrap());
    let joined = Instant::now();
    while joined.elapsed() < Duration::from_secs(8) {
        assert_eq!(member_count(&nodes[1].json(&["status"])), 4, "a holder of the confirmed file was removed");
        poll_delay();
    }
    roots[0] = RootProcess::start(&nodes[0]);
    let home = nodes[1].folder.path();
    wait_until(Duration::from_secs(60), || require!(home.join("uploads/confirmed").exists(), "it was not fetched"));
    // As the members have changed, the takeover may wait for the lost node too.
    nodes[1].hasup(&["files", "proceed", "uploads", "--services-dir", home.join("r-root").to_str().unwrap()]);
    nodes[1].wait_for_status("the removal", |status| member_count(status) == 3);
}
