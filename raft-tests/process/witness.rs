//! Tests of clusters with a witness, which survive the loss of as many data nodes as the manual promises.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use serde_json::Value;

use crate::node::{TOLERANT_LEASE, TestNode, find_active};

/// Returns whether `status` shows three nodes, any one of which can fail without stopping writes.
fn survives_a_loss(status: &Value) -> bool {
    status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3) && status["cluster"]["losses_survived"] == 1
}

/// With a witness, the standby takes over with every acknowledged row. An external client inserts one row per
/// transaction until its server is killed.
#[test]
fn standby_takes_over_with_every_acknowledged_row_in_a_witness_cluster() {
    let name = "standby_takes_over_with_every_acknowledged_row_in_a_witness_cluster";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut witness] = [121, 122, 123].map(TestNode::new);
    let started = one.start(&TOLERANT_LEASE);
    let token = started["join_token"].as_str().unwrap();
    two.join(&one, token);
    // The witness's machine has no PostgreSQL.
    fs::write(witness.folder.path().join("node.toml"), "[postgres]\nbin_dir = '/nonexistent'\n").unwrap();
    let joined = witness.join_with(&one, token, &["--witness"]);
    assert_eq!(joined["state"], "witness", "{joined}");
    assert!(!witness.data_dir().join("pgdata/PG_VERSION").exists(), "it holds no database");
    one.wait_for_status("a cluster that survives a loss", survives_a_loss);

    one.sql("create table kept (id int)");
    let [rows, acknowledged] = ["rows", "acknowledged"].map(|file| one.folder.path().join(file));
    let inserts = (1..=200_000).map(|id| format!("insert into kept values ({id}) returning id;\n"));
    fs::write(&rows, inserts.collect::<String>()).unwrap();
    // No argument names the node's directory, so the client is not killed with the node.
    let mut client = Command::new("psql")
        .args(["-XAtq", "-U", "postgres", "-d", "postgres"])
        .env("PGHOST", one.data_dir().join("sock"))
        .env("PGPORT", one.ports[2].to_string())
        .stdin(File::open(&rows).unwrap())
        .stdout(File::create(&acknowledged).unwrap())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    one.wait_for_status("some rows", |_| one.sql("select count(*) > 200 from kept") == "t");
    one.kill();
    client.wait().unwrap();
    let acknowledged = fs::read_to_string(&acknowledged).unwrap().lines().count();
    assert!((200..200_000).contains(&acknowledged), "{acknowledged} rows were acknowledged");

    two.wait_for_status("the standby active", |status| status["active"] == "n122" && status["active_ready"] == true);
    let kept = format!("select count(*) from kept where id between 1 and {acknowledged}");
    assert_eq!(two.sql(&kept), acknowledged.to_string(), "acknowledged rows are lost");
    two.sql("insert into kept values (0)");

    one.run();
    one.wait_for_status("the killed node a standby", |status| {
        (&status["me"], &status["state"]) == (&"n121".into(), &"standby".into())
            && status["postgres"]["is_streaming"] == true
    });
    two.wait_for_status("a cluster that survives a loss again", survives_a_loss);
    one.wait_for_status("what was written without it", |_| one.sql("select count(*) from kept where id = 0") == "1");
    for node in [&one, &two, &witness] {
        assert!(!node.log().contains("panicked"), "{}", node.log());
    }
}

/// Four data nodes and a witness lose two standbys, and later the active node together with a standby.
#[test]
#[ignore = "full"]
fn four_data_nodes_and_a_witness_survive_the_loss_of_any_two_data_nodes() {
    let name = "four_data_nodes_and_a_witness_survive_the_loss_of_any_two_data_nodes";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _slot = acquire_test_slot();
    let [mut one, mut two, mut three, mut four, mut witness] = [121, 122, 123, 124, 125].map(TestNode::new);
    let started = one.start(&TOLERANT_LEASE);
    let token = started["join_token"].as_str().unwrap();
    for node in [&mut two, &mut three, &mut four] {
        node.join(&one, token);
    }
    witness.join_with(&one, token, &["--witness"]);
    one.json(&["options", "set", "degrade_after=2s"]);
    one.sql("create table kept (id int)");

    let waits_for = |node: &TestNode, standbys: &str| node.sql("show synchronous_standby_names").starts_with(standbys);
    let is_complete = |status: &Value| status["cluster"]["losses_survived"] == 2;
    one.wait_for_status("commits that wait for two standbys", |_| waits_for(&one, "ANY 2 "));
    one.wait_for_status("the promise to survive two losses", is_complete);

    three.kill();
    four.kill();
    one.wait_for_status("commits that wait for the last standby", |_| waits_for(&one, "ANY 1 "));
    one.sql("insert into kept values (1)");
    one.wait_for_status("no promise of more", |status| status["cluster"]["losses_survived"] == 0);

    three.run();
    four.run();
    one.wait_for_status("a complete cluster again", |status| is_complete(status) && waits_for(&one, "ANY 2 "));
    one.sql("insert into kept values (2)");

    one.kill();
    two.kill();
    let survivors = [&three, &four];
    let active = survivors[find_active(&survivors)];
    active.sql("insert into kept values (3)");
    assert!(waits_for(active, "ANY 1 "), "one standby always remains");
    assert_eq!(active.sql("select string_agg(id::text, ' ' order by id) from kept"), "1 2 3");
}
