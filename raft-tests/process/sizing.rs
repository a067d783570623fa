//! Test of the PostgreSQL settings that hasup derives from the machine.

use std::fs;
use std::time::Duration;

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use raft_tests::wait::wait_for_true;

use crate::node::{TOLERANT_LEASE, TestNode, form_cluster, wait_until_all_are_healthy};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn each_node_is_sized_for_its_memory_below_every_setting_of_the_operator() {
    if let Some(why) = postgres_skip_reason() {
        return skip("each_node_is_sized_for_its_memory_below_every_setting_of_the_operator", &why);
    }
    let _slot = acquire_test_slot();
    let nodes = [66, 67, 68].map(TestNode::new);
    let node_file = |node: &TestNode, settings: &str| {
        fs::write(node.folder.path().join("node.toml"), format!("[postgres.settings]\n{settings}\n")).unwrap();
    };
    node_file(&nodes[0], r#""hasup.memory" = "1GB""#);
    node_file(&nodes[1], "\"hasup.memory\" = \"768MB\"\nmaintenance_work_mem = \"21MB\"");
    let nodes = form_cluster(nodes, &TOLERANT_LEASE);
    let show = |name: &str| nodes.each_ref().map(|node| node.sql(&format!("show {name}")));
    // The third node has `auto`, and shares the machine.
    assert_eq!(show("hasup.memory"), ["1GB", "768MB", "auto"]);
    assert_eq!(show("shared_buffers"), ["256MB", "192MB", "128MB"]);
    assert_eq!(show("maintenance_work_mem"), ["64MB", "21MB", "64MB"]);
    let listed = || nodes[2].hasup(&["postgres"]).out.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(listed().contains("effective_cache_size 768MB 576MB - "), "{}", listed());

    nodes[0].hasup(&["postgres", "set", "hasup.memory=much"]).assert_fails(2, &["`auto`, `off` or a size", "Nothing"]);
    let set = nodes[0].hasup(&["postgres", "set", "hasup.memory=640MB", "work_mem=5MB"]);
    assert!(set.out.contains("640MB: takes effect on n68 after `hasup postgres restart`"), "{set:?}");
    assert!(listed().contains("shared_buffers 256MB 192MB 160MB after a restart"), "{}", listed());
    assert_eq!((show("effective_cache_size")[2].as_str(), show("work_mem")), ("480MB", ["5MB"; 3].map(String::from)));

    // The operator's own line counts even if it repeats the default.
    let path = nodes[1].data_dir().join("pgdata/postgresql.conf");
    fs::write(&path, fs::read_to_string(&path).unwrap() + "shared_buffers = 128MB\neffective_cache_size = 99MB\n")
        .unwrap();
    wait_for_true("the edited setting", TIMEOUT, || show("effective_cache_size")[1] == "99MB");
    nodes[0].json(&["postgres", "restart"]);
    wait_until_all_are_healthy(&nodes);
    assert_eq!(show("shared_buffers"), ["256MB", "128MB", "160MB"]);

    nodes[0].json(&["postgres", "set", "hasup.memory=off"]);
    assert_eq!(show("effective_cache_size")[2], "4GB");
    assert!(listed().contains("hasup.memory off after a restart on n68"), "{}", listed());
}
