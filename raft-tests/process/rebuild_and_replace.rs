//! Tests of `hasup nodes rebuild` on a standby that looks healthy, and of `hasup nodes replace` for a lost machine.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hasup_chaos::process::send_signal;
use nix::sys::signal::Signal;
use raft_tests::http::HttpRequest;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use serde_json::Value;

use crate::node::{TOLERANT_LEASE, TestNode, is_healthy_cluster, poll_delay, start_cluster, wait_for_check};

/// The bytes that the test writes into a table page to corrupt it.
const CORRUPT_BYTES: [u8; 64] = [0xA5; 64];

/// Returns the number of Raft voters in the status that `node` reports.
fn count_voters(node: &TestNode) -> usize {
    let status = node.json(&["status"]);
    let has_vote = |node: &&Value| node["raft"] == "leader" || node["raft"] == "follower";
    status["nodes"].as_array().unwrap().iter().filter(has_vote).count()
}

/// `hasup nodes rebuild` removes corruption that PostgreSQL has not noticed, without stalling clients. The test
/// overwrites a page on the disk of a standby that has it cached, and writes rows during the rebuild.
#[test]
#[ignore = "extended"]
fn rebuild_removes_undetected_corruption_without_stalling_writes() {
    let name = "rebuild_removes_undetected_corruption_without_stalling_writes";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [one, two, three] = start_cluster(191, &TOLERANT_LEASE);
    one.sql("create table kept as select n as row, repeat('x', 500) as filler from generate_series(1, 2000) n");
    one.sql("create table written (row int)");
    let sum = "select count(*) || ' ' || sum(hashtextextended(kept::text, 0)) from kept";
    two.wait_for_status("the standby has the rows", |_| two.sql("select to_regclass('kept') is not null") == "t");
    two.wait_for_status("all of them", |_| two.sql(sum) == one.sql(sum));
    two.sql("checkpoint");
    let table = two.data_dir().join("pgdata").join(two.sql("select pg_relation_filepath('kept')"));
    File::options().write(true).open(&table).unwrap().write_all_at(&CORRUPT_BYTES, 4096).unwrap();
    wait_for_check(&two, "nothing shows it", |ended| ended.code == Some(0));

    one.hasup(&["nodes", "rebuild", "n9"]).assert_fails(1, &["There is no node n9"]);
    one.hasup(&["nodes", "rebuild", "n191"])
        .assert_fails(3, &["n191 is active", "Nothing was done", "`hasup switchover`"]);

    let is_over = AtomicBool::new(false);
    let (written, longest) = std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let (mut rows, mut longest) = (0, Duration::ZERO);
            while !is_over.load(Ordering::Relaxed) {
                let began = Instant::now();
                one.sql("insert into written values (1)");
                (rows, longest) = (rows + 1, longest.max(began.elapsed()));
            }
            (rows, longest)
        });
        let told = three.hasup(&["nodes", "rebuild", "n192"]);
        is_over.store(true, Ordering::Relaxed);
        assert!(told.code == Some(0) && told.out.contains("n192 has a new copy of the database"), "{told:?}");
        writing.join().unwrap()
    });
    assert!(longest < Duration::from_secs(5), "a client waited for {longest:?}");
    assert_eq!(one.sql("select count(*) from written"), written.to_string());
    let table = two.data_dir().join("pgdata").join(two.sql("select pg_relation_filepath('kept')"));
    two.sql("checkpoint");
    let bytes = fs::read(&table).unwrap();
    assert!(!bytes.windows(CORRUPT_BYTES.len()).any(|window| window == CORRUPT_BYTES), "the damage is still there");
    assert_eq!(two.sql(sum), one.sql(sum));
    let history = one.hasup(&["history"]).out;
    assert!(
        history.contains("the database of n192 was copied") && history.contains("an operator ordered it"),
        "{history}"
    );
    one.wait_for_status("the rebuilt node to be a synchronous standby again", |status| {
        is_healthy_cluster(status) && status["postgres"]["synchronous_standby_names"].to_string().contains("n2_i")
    });

    // With one standby down, the other one cannot be rebuilt.
    drop(three);
    one.wait_for_status("one is gone", |status| status["nodes"][2]["is_reachable"] == false);
    one.hasup(&["nodes", "rebuild", "n192"]).assert_fails(3, &["n193 is unreachable", "Nothing was done"]);
    one.hasup(&["nodes", "rebuild", "n193"]).assert_fails(3, &["n193 is unreachable", "`hasup nodes replace n193`"]);
}

/// The other standby stops acknowledging commits just as a rebuild takes its node out of the synchronous standby set.
#[test]
#[ignore = "full"]
fn rebuild_waits_and_writes_continue_if_the_other_standby_hangs() {
    if let Some(why) = postgres_skip_reason() {
        return skip("rebuild_waits_and_writes_continue_if_the_other_standby_hangs", &why);
    }
    let _place = acquire_test_slot();
    let [one, two, three] = start_cluster(191, &TOLERANT_LEASE);
    wait_for_check(&one, "a healthy cluster", |ended| ended.code == Some(0));
    let receiver: i32 = three.sql("select pid from pg_stat_wal_receiver").parse().unwrap();
    send_signal([receiver], Signal::SIGSTOP);
    one.sql("create table written (row int)");
    let mut rebuild = one.command(&["nodes", "rebuild", "n192"]).spawn().unwrap();
    // The set without the second node may last for only 100 ms, so polling the status could miss it.
    one.wait_for_status("commits that wait for the third node alone, and then for the second node again", |_| {
        let log = fs::read_to_string(one.data_dir().join("postgres/postgres.log")).unwrap();
        let after_change = log.split_once(r#"changed to "ANY 1 ("n3_i1")""#).map(|(_, rest)| rest);
        after_change.is_some_and(|rest| rest.contains(r#"changed to "ANY 1 ("n2_i1","n3_i1")""#))
    });
    one.sql("insert into written values (1)");

    send_signal([receiver], Signal::SIGCONT);
    two.wait_for_status("the rebuild", |status| {
        is_healthy_cluster(status) && one.hasup(&["history"]).out.contains("the database of n192 was copied")
    });
    rebuild.wait().unwrap();
    assert_eq!(two.sql("select count(*) from written"), "1");
}

/// The command that `hasup nodes replace` prints lets another machine replace a lost one, with the same name and
/// priority. The number of voters never drops, and commits stay synchronous. The test replaces one node at its old
/// address and one at a new address; the latter's old machine then returns.
#[test]
#[ignore = "extended"]
fn replacing_a_lost_node_keeps_its_name_priority_and_redundancy() {
    let name = "replacing_a_lost_node_keeps_its_name_priority_and_redundancy";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [one, two, mut three] = start_cluster(194, &TOLERANT_LEASE);
    one.sql("create table kept as select generate_series(1, 1000) as row");
    one.json(&["nodes", "set", "n196", "priority=150"]);
    one.hasup(&["nodes", "replace", "n196"])
        .assert_fails(3, &["n196 is not lost", "Nothing was done", "hasup nodes rebuild n196"]);

    three.kill();
    one.wait_for_status("a lost node", |status| status["nodes"][2]["is_reachable"] == false);
    one.json(&["nodes", "replace", "n196"]);
    let status = two.wait_for_status("the replacement", |status| status["operations"][0]["kind"] == "replacement");
    assert_eq!(status["operations"][0]["ordered_on"], "n194");
    assert!(two.hasup(&["status"]).out.contains("`hasup nodes cancel n196` cancels it"));
    two.json(&["nodes", "cancel", "n196"]);
    one.wait_for_status("no operation", |status| status["operations"] == serde_json::json!([]));
    one.hasup(&["nodes", "cancel", "n196"]).assert_fails(3, &["Nothing was changed"]);

    let mut at_its_place = TestNode::new(197);
    (at_its_place.name, at_its_place.host, at_its_place.ports) = (three.name.clone(), three.host.clone(), three.ports);
    let three = replace_node(&one, &three, at_its_place);

    // Replace the first node, so that the cluster's original connection string names no member.
    one.json(&["switchover", &two.name]);
    let (one, mut two) = (two, one);
    one.wait_for_status("a whole cluster", |status| is_healthy_cluster(status) && status["active_ready"] == true);
    two.kill();
    let mut elsewhere = TestNode::new(198);
    elsewhere.name.clone_from(&two.name);
    let new_two = replace_node(&one, &two, elsewhere);
    assert_eq!(new_two.sql("select count(*) from kept"), "1000");
    crate::node::wait_for_check(&one, "a healthy cluster", |ended| ended.code == Some(0));
    let notes = one.json(&["status"])["cluster"]["notes"].to_string();
    assert!(notes.contains("clients whose connection string is from before"), "{notes}");

    // The replaced machine returns, and is not a member.
    two.run();
    two.wait_for_status("a warning that the node was replaced", |status| {
        status["cluster"]["warnings"].to_string().contains("is no longer a member of this cluster")
    });
    for node in [&one, &new_two, &three] {
        node.wait_for_status("the cluster to stay healthy", is_healthy_cluster);
        assert!(!node.log().contains("panicked"), "{}", node.log());
    }
}

/// Replaces `lost` with `new` as an operator would, using the join command that `one` prints. Returns the new node.
fn replace_node(one: &TestNode, lost: &TestNode, mut new: TestNode) -> TestNode {
    let name = lost.name.as_str();
    let silent = |status: &Value| {
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().any(|node| node["name"] == name && node["is_reachable"] == false)
    };
    let before = one.wait_for_status("it is lost", silent);
    let place = before["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).cloned().unwrap();
    let told = one.json(&["nodes", "replace", name]);
    let command = told["join"].as_str().unwrap();
    assert!(command.starts_with("hasup join ") && command.ends_with(&format!(" --node-name {name}")), "{told}");
    let token = told["join_token"].as_str().unwrap();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let watching = scope.spawn(|| {
            let mut fewest = count_voters(one);
            while !is_over.load(Ordering::Relaxed) {
                fewest = fewest.min(count_voters(one));
                let names = one.sql("show synchronous_standby_names");
                assert!(names.starts_with("ANY"), "commits are not synchronous: {names}");
                poll_delay();
            }
            fewest
        });
        let joined = new.join(one, token);
        assert_eq!(joined["state"], "standby", "{joined}");
        one.wait_for_status("three nodes, and the lost one is gone", is_healthy_cluster);
        is_over.store(true, Ordering::Relaxed);
        assert_eq!(watching.join().unwrap(), 3, "the lost one votes until its successor does");
    });
    let status = one.json(&["status"]);
    let now = status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).cloned().unwrap();
    assert_eq!((&now["priority"], now["id"] == place["id"]), (&place["priority"], false), "{now}");
    new
}

/// Requests the update lock on `holder`, until `observer` shows that it has it.
pub(crate) fn take_update_lock(holder: &TestNode, observer: &TestNode) {
    let body = r#"{"purpose":"upgrade"}"#;
    let request =
        HttpRequest::new("hasup", "POST /v1/updates/lock").header("Content-Type", "application/json").body(body);
    observer.wait_for_status("the update lock", |status| {
        let mut socket = UnixStream::connect(holder.folder.path().join(format!("r/{}.sock", holder.name))).unwrap();
        socket.write_all(&request.to_bytes(body.len())).unwrap();
        socket.read_to_end(&mut Vec::new()).unwrap();
        status["updates"]["lock"]["node"] == holder.name.as_str()
    });
}

#[test]
#[ignore = "full"]
fn only_a_dead_standby_can_leave_while_the_other_holds_the_update_lock() {
    if let Some(why) = postgres_skip_reason() {
        return skip("only_a_dead_standby_can_leave_while_the_other_holds_the_update_lock", &why);
    }
    let _place = acquire_test_slot();
    let [one, two, mut three] = start_cluster(213, &TOLERANT_LEASE);
    take_update_lock(&two, &one);
    for command in ["rebuild", "remove"] {
        one.hasup(&["nodes", command, "n215"]).assert_fails(3, &["n214 holds the update lock"]);
    }
    three.kill();
    one.json(&["nodes", "remove", "n215"]);
}
