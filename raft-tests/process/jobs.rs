//! Test of `examples/jobs`: if the active node dies while its services are working, each job is resumed or marked as
//! failed, as its record specifies.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::wait::wait_for;
use serde_json::{Value, json};

use crate::node::{TOLERANT_LEASE, TestNode, find_active, is_healthy_cluster, start_cluster};
use crate::services::RootProcess;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Installs the `examples/jobs` scripts and declarations in the directory of `node`.
fn install_jobs_example(node: &TestNode) {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/jobs");
    let place = node.folder.path().join("jobs");
    fs::create_dir(&place).unwrap();
    for name in ["worker", "resume-jobs"] {
        let text = fs::read_to_string(example.join(name)).unwrap();
        fs::write(place.join(name), text.replace("localhost", &node.host)).unwrap();
        fs::set_permissions(place.join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let declared = fs::read_to_string(example.join("declared.toml")).unwrap();
    let declared = declared.replace("/opt/jobs", &place.display().to_string());
    fs::write(node.folder.path().join("declared.toml"), declared).unwrap();
}

/// Returns the modify index and the value of `key`, or `None` if the key does not exist.
fn kv_entry(node: &TestNode, key: &str) -> Option<(u64, String)> {
    let list = node.json(&["kv", "list", key]);
    let found = list["entries"].as_array().unwrap().iter().find(|entry| entry["key"] == key)?.clone();
    Some((found["modify_index"].as_u64().unwrap(), node.hasup(&["kv", "get", key]).out))
}

fn wait_for_worker(node: &TestNode) {
    node.wait_for_status("its worker", |status| {
        let services = status["services"].as_array().into_iter().flatten();
        services.map(|service| &service["state"]).eq(["running"])
    });
}

/// Returns the steps of the import job that the worker on `node` has logged.
fn import_steps(node: &TestNode) -> Vec<u64> {
    let log = fs::read_to_string(node.folder.path().join("root.log")).unwrap_or_default();
    let steps =
        log.lines().filter_map(|line| line.split_once("import step ")?.1.split_whitespace().next()?.parse().ok());
    steps.collect()
}

#[test]
#[ignore = "extended"]
fn jobs_interrupted_by_a_failover_are_resumed_or_marked_failed() {
    let name = "jobs_interrupted_by_a_failover_are_resumed_or_marked_failed";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_cluster(245, &TOLERANT_LEASE);
    nodes.iter().for_each(install_jobs_example);
    let mut roots = nodes.each_ref().map(RootProcess::start);
    wait_for_worker(&nodes[0]);

    let put = |node: &TestNode, key: &str, value: &str| drop(node.json(&["kv", "put", key, value]));
    put(&nodes[0], "jobs/mail", r#"{"resume": false, "to": "all"}"#);
    put(&nodes[0], "jobs/plain", "as ever");
    put(&nodes[0], "orders/import", r#"{"resume": true, "step": 0}"#);
    wait_for("a worker in the middle of its work", WAIT_TIMEOUT, || {
        import_steps(&nodes[0]).contains(&10).then_some(())
    });
    nodes[0].kill();
    roots[0].kill();
    let reached = *import_steps(&nodes[0]).last().unwrap();

    let heir = 1 + find_active(&nodes[1..]);
    wait_for("the end of the import", WAIT_TIMEOUT, || kv_entry(&nodes[heir], "done/import"));
    let resumed = import_steps(&nodes[heir]);
    assert!(resumed[0].abs_diff(reached) <= 1, "died in step {reached}, resumed at {}", resumed[0]);
    assert_eq!((resumed.last(), resumed.is_sorted()), (Some(&49), true));
    assert_eq!(kv_entry(&nodes[heir], "jobs/import"), None);
    let failed = kv_entry(&nodes[heir], "jobs/mail").unwrap();
    let mail: Value = serde_json::from_str(&failed.1).unwrap();
    assert_eq!((&mail["to"], &mail["interrupted"]["state"]), (&json!("all"), &json!("failed")), "{mail}");
    assert_eq!(mail["interrupted"]["active"], nodes[heir].name.as_str());
    let told = nodes[heir].hasup(&["why"]).out;
    let line = format!("{}: jobs/mail has failed, as it cannot be resumed\n", nodes[heir].name);
    assert!(told.contains("\nwork that was interrupted:\n") && told.contains(&line), "{told}");
    assert!(!told.contains("jobs/import") && !told.contains("jobs/plain"), "{told}");

    // Restarting the daemon or `hasup root` on the same node does not mark a job as interrupted.
    nodes[0].run();
    roots[0] = RootProcess::start(&nodes[0]);
    nodes[heir].wait_for_status("a whole cluster", is_healthy_cluster);
    let taken = |node: &TestNode| node.json(&["why"])["generation"].clone();
    let now = wait_for("a restart without a failover, which a busy machine can cause", WAIT_TIMEOUT, || {
        let before = taken(&nodes[heir]);
        put(&nodes[heir], "jobs/now", r#"{"resume": false}"#);
        let now = kv_entry(&nodes[heir], "jobs/now");
        nodes[heir].kill_daemon();
        nodes[heir].run();
        roots[heir].kill();
        roots[heir] = RootProcess::start(&nodes[heir]);
        nodes[heir].wait_for_status("a whole cluster", is_healthy_cluster);
        if find_active(&nodes) != heir {
            nodes[heir].json(&["switchover", "--to", &nodes[heir].name]);
        }
        wait_for_worker(&nodes[heir]);
        let found = kv_entry(&nodes[heir], "jobs/now");
        if taken(&nodes[heir]) != before {
            return None;
        }
        assert_eq!(found, now);
        Some(now)
    });

    // Each job is marked once, however often the role moves.
    nodes[heir].wait_for_status("a whole cluster", is_healthy_cluster);
    nodes[heir].json(&["switchover", "--to", &nodes[0].name]);
    wait_for_worker(&nodes[0]);
    let (index, value) = kv_entry(&nodes[0], "jobs/now").unwrap();
    assert!(index > now.unwrap().0 && value.contains(r#""state":"failed""#), "{value}");
    assert_eq!(kv_entry(&nodes[0], "jobs/mail"), Some(failed));
    assert_eq!(kv_entry(&nodes[0], "jobs/plain").unwrap().1, "as ever\n");
}
