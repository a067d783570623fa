//! Tests of zones and `durability=two_zones` on real nodes. `raft-tests/sim/zones.rs` has more faults.

use std::collections::BTreeSet;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use hasup_chaos::process::send_signal;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, skip};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::{Value, json};

use crate::node::{
    TOLERANT_LEASE, TestNode, find_active, is_healthy_cluster, postgres_bin_dir, subnet_skip_reason, wait_for_check,
};

const TWO_ZONES: [&str; 3] = ["options", "set", "durability=two_zones"];
const TWO_NODES: [&str; 3] = ["options", "set", "durability=two_nodes"];

/// Waits until `node` predicts `expected` for each zone: whether commits are lost, the quorum is, and writes block.
fn wait_for_predictions(node: &TestNode, expected: &[[bool; 3]]) {
    let of_zone =
        |zone: &Value| json!(["loses_commits", "loses_quorum", "blocks_writes"].map(|it| &zone["if_lost"][it]));
    node.wait_for_status(&format!("the predictions {expected:?}"), |status| {
        let zones = status["cluster"]["zones"].as_array();
        zones.is_some_and(|zones| zones.iter().map(of_zone).collect::<Value>() == json!(expected))
    });
}

/// Asserts that a commit on `active` waits until `release` has run.
fn assert_commit_waits_for(active: &TestNode, row: u32, release: impl FnOnce()) {
    thread::scope(|scope| {
        let commit = scope.spawn(|| active.sql(&format!("insert into orders values ({row})")));
        thread::sleep(Duration::from_secs(2));
        let has_waited = !commit.is_finished();
        release();
        commit.join().unwrap();
        assert!(has_waited, "row {row} was acknowledged within one zone");
    });
}

#[test]
#[ignore = "extended"]
fn commits_wait_for_the_other_zone_and_survive_the_loss_of_their_own() {
    if let Some(why) = subnet_skip_reason() {
        return skip("commits_wait_for_the_other_zone_and_survive_the_loss_of_their_own", &why);
    }
    let _slot = acquire_test_slot();
    let [mut one, mut two, mut three] = TestNode::three_in_subnet(178);
    one.try_start(&["start", "--options", "durability=two_zones"]).assert_fails(2, &["would block all writes"]);
    let started = one.start(&[["--zone", "Rack1"], TOLERANT_LEASE].concat());
    let token = started["join_token"].as_str().unwrap();
    two.join_with(&one, token, &["--zone", "rack1"]);
    three.join(&one, token);
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    one.sql("create table orders (id int)");

    let set_zone = |zone: &str| one.hasup(&["nodes", "set", &three.name, &format!("zone={zone}")]);
    one.hasup(&TWO_ZONES).assert_fails(3, &[&three.name, "would have none"]);
    assert_eq!(set_zone("RACK1").code, Some(0));
    one.hasup(&TWO_ZONES).assert_fails(3, &["all writes would wait"]);
    assert_eq!(set_zone("rack2").code, Some(0));
    wait_for_predictions(&two, &[[true, true, true], [false, false, false]]);

    one.json(&TWO_ZONES);
    wait_for_predictions(&two, &[[false, true, true], [false, false, true]]);
    // The standbys connect again after the change, and the headline names more nodes meanwhile.
    wait_until(Duration::from_secs(60), || {
        let status = one.hasup(&["status"]).out;
        require!(status.contains("Losing n3 blocks writes") && status.contains("lost quorum"), "{status}")
    });
    set_zone("rack1").assert_fails(3, &["all writes would wait"]);
    set_zone("").assert_fails(3, &["would have none"]);
    one.hasup(&["nodes", "remove", &three.name]).assert_fails(3, &["all writes would wait"]);

    let processes = three.processes();
    send_signal(processes.clone(), Signal::SIGSTOP);
    assert_commit_waits_for(&one, 1, || send_signal(processes, Signal::SIGCONT));

    one.sql("insert into orders values (2)");
    one.kill();
    two.kill();
    three.wait_for_status("the lost quorum", |status| status["cluster"]["majority"] == false);
    let recovered = three.json(&["recover", "--off", "n1,n2"]);
    assert!(recovered["may_be_lost"].as_str().unwrap().contains("from two_zones to two_nodes"), "{recovered}");
    three.wait_for_status("the recovered node", |status| status["state"] == "active");
    assert_eq!(three.sql("insert into orders values (3); select count(*) from orders"), "3");
    assert_eq!(three.json(&["status"])["cluster"]["durability"], "two_nodes");
}

#[test]
#[ignore = "full"]
fn three_zones_survive_the_loss_of_one_and_block_without_a_second() {
    if let Some(why) = subnet_skip_reason() {
        return skip("three_zones_survive_the_loss_of_one_and_block_without_a_second", &why);
    }
    let _slot = acquire_test_slot();
    let [mut one, mut two, mut three] = TestNode::three_in_subnet(179);
    let started = one.start(&[["--zone", "a"], TOLERANT_LEASE].concat());
    let token = started["join_token"].as_str().unwrap();
    two.join_with(&one, token, &["--zone", "b"]);
    one.wait_for_status("the second zone", |_| one.hasup(&TWO_ZONES).code == Some(0));
    one.sql("create table orders (id int); insert into orders values (1)");

    let token_file = three.data_dir().with_file_name("token");
    std::fs::write(&token_file, token).unwrap();
    let join = ["join", &one.peer_address(), "--token-file", token_file.to_str().unwrap()];
    three.try_start(&join).assert_fails(3, &["a data node needs a zone", "Add --zone"]);
    three.join_with(&one, token, &["--zone", "c"]);
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    wait_for_predictions(&one, &[[false; 3]; 3]);

    one.kill();
    two.wait_for_status("the failover", |status| status["active"] == two.name.as_str() && status["state"] == "active");
    assert_eq!(two.sql("insert into orders values (2); select count(*) from orders"), "2");
    one.run();
    two.wait_for_status("a whole cluster", is_healthy_cluster);

    // The other standby is in the active node's zone now, so the loss of the third node blocks writes.
    two.json(&["nodes", "set", &one.name, "zone=b"]);
    one.stop();
    one.run();
    wait_for_predictions(&two, &[[false, true, true], [false, false, true]]);

    // A changed setting is refused like a command, but the machine may have moved already.
    three.stop();
    three.run_with(&["--zone", "b"]);
    wait_for_check(&two, "the refused zone", |check| check.out.contains("zone = b of n3 is not applied"));
    wait_for_predictions(&two, &[[true, true, true], [false, false, true]]);
    three.stop();
    three.run_with(&["--zone", "c"]);
    wait_for_check(&two, "no warning", |check| check.code == Some(0));
    assert_eq!(two.json(&["status"])["nodes"][0]["zone"], "b", "the command outlasts the setting");

    two.json(&["switchover", &three.name]);
    three.wait_for_status("a whole cluster", |status| status["active"] == "n3" && is_healthy_cluster(status));
    three.hasup(&["leave", "--yes"]).assert_fails(3, &["all writes would wait", "Nothing was done"]);
    three.json(&["switchover", &two.name]);
    two.wait_for_status("a whole cluster", |status| status["active"] == "n2" && is_healthy_cluster(status));

    let advice = "hasup options set durability=two_nodes";
    let wait_for_advice =
        |node| wait_for_check(node, advice, |check| check.code == Some(2) && check.out.contains(advice));
    three.kill();
    wait_for_advice(&two);
    two.hasup(&["switchover", &one.name]).assert_fails(3, &["No standby outside the active node's zone"]);
    assert_commit_waits_for(&two, 3, || drop(two.json(&TWO_NODES)));

    // If the lost node was the active one, its successor is promoted but commits nothing.
    three.run();
    two.wait_for_status("the second zone", |_| two.hasup(&TWO_ZONES).code == Some(0));
    two.json(&["switchover", &three.name]);
    three.wait_for_status("a whole cluster", |status| status["active"] == "n3" && is_healthy_cluster(status));
    three.kill();
    wait_for_advice(&two);
    two.json(&TWO_NODES);
    one.wait_for_status("the new active node", |status| status["state"] == "active");
    assert_eq!(one.sql("insert into orders values (4); select count(*) from orders"), "4");

    // A node gets a new id when it rejoins. It keeps its zone, although another zone has changed meanwhile.
    one.kill();
    two.wait_for_status("the lost quorum", |status| status["cluster"]["majority"] == false);
    two.json(&["recover", "--off", "n1,n3"]);
    two.json(&["nodes", "set", &two.name, "zone=d"]);
    one.run_with(&["--zone", "a"]);
    let zone_of_rejoined = |status: &Value| status["nodes"][1]["zone"].clone();
    let status = two.wait_for_status("the zone of the rejoined node", |status| {
        // A former active node may wait for this command.
        one.hasup(&["rejoin"]);
        !zone_of_rejoined(status).is_null()
    });
    assert_eq!(zone_of_rejoined(&status), "b", "{status}");
}

/// Forms a cluster with a data node for each letter of `layout`, which is its zone. Then kills each zone in turn while
/// a client writes, and compares the outcome with the prediction.
fn assert_zones_are_lost_as_predicted(layout: &str, subnet: u8) {
    let mut nodes: Vec<_> = (1..).take(layout.len()).map(|number| TestNode::in_subnet(subnet, number)).collect();
    let zone_of = |index: usize| &layout[index..=index];
    let (first, others) = nodes.split_first_mut().unwrap();
    let started = first.start(&["--zone", zone_of(0), "--options", "check_ttl_multiplier=2,role_changes_per_hour=100"]);
    for (node, index) in others.iter_mut().zip(1..) {
        node.join_with(first, started["join_token"].as_str().unwrap(), &["--zone", zone_of(index)]);
    }
    first.wait_for_status("the second zone", |_| first.hasup(&TWO_ZONES).code == Some(0));
    first.sql("create table orders (id int)");

    let mut row = 0;
    let mut acknowledged = Vec::new();
    for zone in (0..layout.len()).map(zone_of).collect::<BTreeSet<_>>() {
        let active = &nodes[find_active(&nodes)];
        let streaming = "select count(*) from pg_stat_replication where state = 'streaming'";
        active.wait_for_status("all standbys", |_| active.sql(streaming) == (layout.len() - 1).to_string());
        // The prediction is for the present state, in which a returned standby counts only after some heartbeats.
        thread::sleep(Duration::from_secs(5));
        let prediction = |status: &Value| {
            let zones = status["cluster"]["zones"].as_array().unwrap();
            zones.iter().find(|it| it["name"] == zone).unwrap()["if_lost"].clone()
        };
        let predicted = prediction(&active.wait_for_status("a prediction", |status| prediction(status).is_object()));

        let (lost, left): (Vec<_>, Vec<_>) = (0..layout.len()).partition(|index| zone_of(*index) == zone);
        let processes: Vec<_> = lost.iter().flat_map(|index| nodes[*index].processes()).collect();
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(Duration::from_secs(1));
                send_signal(processes, Signal::SIGSTOP);
            });
            let began = Instant::now();
            while began.elapsed() < Duration::from_secs(2) {
                row += 1;
                acknowledged.extend(commits(active, row).then_some(row));
            }
        });
        lost.iter().for_each(|index| nodes[*index].kill());

        // A failover and the removal of lost standbys from the synchronous set are over after this time.
        let deadline = Instant::now() + Duration::from_secs(30);
        thread::sleep(Duration::from_secs(6));
        let mut writes = false;
        while !writes && Instant::now() < deadline {
            row += 1;
            writes = left.iter().any(|index| commits(&nodes[*index], row));
        }
        acknowledged.extend(writes.then_some(row));

        let has_all_rows = format!("select 1 / (array_agg(id) @> array{acknowledged:?})::int from orders");
        let observed = json!({
            "loses_commits": !left.iter().any(|index| nodes[*index].can_run(&has_all_rows)),
            "loses_quorum": nodes[left[0]].hasup(&["kv", "put", "probe", "1"]).code != Some(0),
            "blocks_writes": !writes,
        });
        assert_eq!(observed, predicted, "zone {zone} of {layout}");
        assert_eq!(observed["loses_commits"], false);
        lost.iter().for_each(|index| nodes[*index].run());
    }
}

/// Returns whether `node` acknowledges `row` within two seconds.
fn commits(node: &TestNode, row: u32) -> bool {
    let mut psql = Command::new("timeout");
    psql.args(["--signal=KILL", "2"]).arg(postgres_bin_dir().join("psql"));
    psql.args(["-XU", "postgres", "-p", &node.ports[2].to_string(), "-h"]).arg(node.data_dir().join("sock"));
    psql.args(["-c", &format!("insert into orders values ({row})")]).output().unwrap().status.success()
}

#[test]
#[ignore = "full"]
fn loss_of_each_zone_has_the_predicted_outcome() {
    if let Some(why) = subnet_skip_reason() {
        return skip("loss_of_each_zone_has_the_predicted_outcome", &why);
    }
    let _slot = acquire_test_slot();
    for layout in ["abc", "aab", "aabbc"] {
        assert_zones_are_lost_as_predicted(layout, 177);
    }
}
