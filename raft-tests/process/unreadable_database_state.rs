//! Tests that damaged records about the local database are not taken as absent.

use std::fs;

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};

use crate::node::{TOLERANT_LEASE, start_cluster, wait_until_all_are_healthy};

#[test]
#[ignore = "full"]
fn standby_with_a_damaged_record_of_foreign_timelines_waits_for_a_rebuild() {
    let name = "standby_with_a_damaged_record_of_foreign_timelines_waits_for_a_rebuild";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_cluster(227, &TOLERANT_LEASE);
    // An unknown replication source needs no operator.
    nodes[2].kill_daemon();
    fs::write(nodes[2].data_dir().join("postgres/follows.json"), "{").unwrap();
    nodes[2].run();
    wait_until_all_are_healthy(&nodes);

    let standby = &mut nodes[2];
    standby.stop();
    fs::write(standby.data_dir().join("postgres/by-hand.json"), "{").unwrap();
    standby.run();
    standby.wait_for_status("a warning, and no replication", |status| {
        assert_ne!(status["postgres"]["is_streaming"], true);
        let warnings = status["cluster"]["warnings"].to_string();
        warnings.contains("by-hand.json is damaged") && warnings.contains("does not stream")
    });
    let rebuilt = standby.hasup(&["nodes", "rebuild", &standby.name]);
    assert_eq!(rebuilt.code, Some(0), "{rebuilt:?}");
    standby.wait_for_status("replication, and no warning", |status| {
        status["postgres"]["is_streaming"] == true && !status["cluster"]["warnings"].to_string().contains("by-hand")
    });
}
