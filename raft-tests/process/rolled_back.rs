//! Tests of machines that are rolled back to snapshots from different times, so that their replicated states diverge.

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};

use crate::node::{TestNode, find_active, is_healthy_cluster, start_cluster, wait_for_check};

const OPTIONS: [&str; 2] = ["--options", "check_ttl_multiplier=2"];

fn put_key(node: &TestNode, key: &str, value: &str) {
    wait_for_check(node, "the key is written", |_| node.hasup(&["kv", "put", key, value]).code == Some(0));
}

fn read_local_key(node: &TestNode, key: &str) -> String {
    node.hasup(&["kv", "get", key, "--stale"]).out.trim().to_owned()
}

/// Starts the first two nodes, and writes rows and a key that identify their history.
fn write_history(nodes: &mut [TestNode; 3], value: &str, rows: &str) {
    nodes[..2].iter_mut().for_each(TestNode::run);
    nodes[find_active(&nodes[..2])].sql(&format!("insert into t select generate_series({rows})"));
    put_key(&nodes[0], "a", value);
}

/// Returns a diverged cluster. Only the stopped third node has rows 101 to 200 and `a = old`. The two running nodes
/// have reused its timeline number for rows 1001 to 1100, and have `a = new`.
fn start_diverged_cluster(number: u8) -> [TestNode; 3] {
    let mut nodes = start_cluster(number, &OPTIONS);
    nodes[0].sql("create table t (n int primary key); insert into t select generate_series(1, 100)");
    for node in &nodes {
        node.wait_for_status("the rows are replicated", |_| {
            node.sql("select count(*) from pg_class where relname = 't'") == "1"
        });
    }
    nodes.iter_mut().for_each(TestNode::kill);
    let snapshots = [nodes[0].clone_machine(number), nodes[1].clone_machine(number + 1)];
    nodes.iter_mut().for_each(TestNode::run);
    nodes[2].wait_for_status("a whole cluster", is_healthy_cluster);
    // Create more generations and timelines than the other history will have.
    let other = nodes[(find_active(&nodes) + 1) % 3].name.clone();
    nodes[0].json(&["switchover", "--to", &other]);
    nodes[find_active(&nodes)].sql("insert into t select generate_series(101, 200)");
    put_key(&nodes[2], "a", "old");
    nodes[2].wait_for_status("it has everything", |_| nodes[2].sql("select count(*) from t") == "200");
    // A Raft entry other than a key write makes the commit index durable.
    nodes[2].json(&["token", "create"]);
    nodes.iter_mut().for_each(TestNode::kill);
    nodes.iter().zip(&snapshots).for_each(|(node, snapshot)| node.restore_data_dir(snapshot));
    write_history(&mut nodes, "new", "1001, 1100");
    nodes
}

/// Asserts, through commands and SQL, that the third node has the cluster's data and has preserved its own for salvage.
fn assert_repaired(nodes: &[TestNode; 3]) {
    let three = &nodes[2];
    three.wait_for_status("a whole cluster", |status| {
        is_healthy_cluster(status) && status["postgres"]["is_streaming"] == true
    });
    for node in nodes {
        let rows = "select count(*) filter (where n between 101 and 200), count(*) filter (where n > 1000) from t";
        node.wait_for_status("it has the cluster's rows and key", |_| {
            node.accepts_connections() && node.sql(rows) == "0|100" && read_local_key(node, "a") == "new"
        });
        wait_for_check(node, "no difference is reported", |check| !check.out.contains("replicated state"));
        assert!(!node.log().contains("panicked"), "{}", node.log());
    }
    let salvage = three.json(&["salvage"]);
    let found = salvage["found"].as_array().unwrap();
    let has_rows =
        |one: &serde_json::Value| one["tables"][0]["table"] == "public.t" && one["tables"][0]["added"] == 100;
    assert!(found.iter().any(|one| one["node"] == three.name.as_str() && has_rows(one)), "{salvage}");
    let stores: Vec<_> =
        found.iter().filter_map(|one| one["id"].as_str().filter(|id| id.starts_with("store-"))).collect();
    let [store] = stores[..] else { panic!("exactly one node was to be repaired: {salvage}") };
    let keys = std::fs::read(three.data_dir().join(store).join("keys.json")).unwrap();
    let expected = serde_json::json!([{"key": "a", "flags": 0, "value": "b2xk"}]);
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&keys).unwrap(), expected);
    three.hasup(&["salvage", "show", store]).assert_fails(3, &["keys.json"]);
    three.json(&["salvage", "drop", store]);
    assert!(!three.data_dir().join(store).exists());
    assert!(nodes[0].hasup(&["history"]).out.contains("had diverged and was replaced"));
}

#[test]
#[ignore = "full"]
fn diverged_node_is_repaired_and_salvaged_once_a_majority_agrees() {
    let name = "diverged_node_is_repaired_and_salvaged_once_a_majority_agrees";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_diverged_cluster(175);
    let [one, two, three] = &mut nodes;
    one.hasup(&["repair", "--from", &two.name]).assert_fails(3, &["not known to differ", "Nothing was done"]);
    two.kill();
    three.run();
    for (node, other) in [(&*one, &*three), (&*three, &*one)] {
        let advice = format!("`hasup repair --from {}` on {}", other.name, node.name);
        let check = wait_for_check(node, "the difference is reported", |check| check.out.contains(&advice));
        assert!(check.code == Some(2) && check.out.contains(&format!("Start hasup on {}", two.name)), "{check:?}");
    }
    assert_eq!(
        [read_local_key(one, "a"), read_local_key(three, "a")],
        ["new", "old"],
        "neither state is touched without a majority"
    );
    three.wait_for_status("it serves reads", |_| three.accepts_connections());

    two.run();
    assert_repaired(&nodes);
    // The repaired node votes and is a synchronous standby, so the cluster survives the loss of the active node.
    let lost = find_active(&nodes);
    nodes[lost].kill();
    let left: Vec<&TestNode> = nodes.iter().filter(|node| node.name != nodes[lost].name).collect();
    assert_eq!(left[find_active(&left)].sql("insert into t values (0); select count(*) from t"), "201");
}

#[test]
#[ignore = "full"]
fn without_a_majority_repair_from_keeps_the_chosen_state() {
    let name = "without_a_majority_repair_from_keeps_the_chosen_state";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_diverged_cluster(178);
    // Kill the standby, so that the chosen node has every acknowledged row.
    let kept = find_active(&nodes[..2]);
    nodes[1 - kept].kill();
    nodes[2].run();
    let advice = format!("`hasup repair --from {}`", nodes[kept].name);
    wait_for_check(&nodes[2], "the difference is reported", |check| check.out.contains(&advice));
    nodes[2].hasup(&["repair", "--from", "nobody"]).assert_fails(3, &["not a member"]);
    nodes[2].json(&["repair", "--from", &nodes[kept].name]);
    assert_eq!(read_local_key(&nodes[2], "a"), "new");
    // This needs a base backup.
    nodes[2].wait_for_status("the repaired node streams", |status| status["postgres"]["is_streaming"] == true);
    let two = [&nodes[kept], &nodes[2]];
    two[find_active(&two)].sql("insert into t values (0)");
    nodes[1 - kept].run();
    assert_repaired(&nodes);
}
