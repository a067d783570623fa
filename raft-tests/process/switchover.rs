//! Test of a switchover's preparation, which runs while clients are still served so that the interruption lasts a
//! fraction of a second.

use std::fs;
use std::io::Write;
use std::process::Command;
use std::time::{Duration, Instant};

use hasup_api::status::format_unix_time;
use hasup_base::sys::clock::wall_now;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};

use crate::network::UdpFirewall;
use crate::node::{TestNode, poll_delay, start_cluster};

/// Returns the PostgreSQL server log of `node`.
fn server_log(node: &TestNode) -> String {
    fs::read_to_string(node.data_dir().join("postgres/postgres.log")).unwrap_or_default()
}

/// Writes to `node` repeatedly for longer than a lease, and asserts that no write fails.
fn assert_writes_continue(node: &TestNode) {
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(5) {
        node.sql("insert into kept values (0)");
        poll_delay();
    }
}

/// Restarts the daemon of the active `node` while its Raft store cannot open for longer than a lease, and asserts that
/// writes continue. A file that is read before the store opens is replaced with an empty FIFO.
fn assert_role_survives_stalled_store(node: &mut TestNode) {
    let read_first = node.data_dir().join("raft/multiplier");
    let _ = fs::remove_file(&read_first);
    assert!(Command::new("mkfifo").arg(&read_first).status().unwrap().success());
    node.run();
    assert_writes_continue(node);
    // Opening the FIFO returns once the daemon reads it. Remove it, so that this path is a regular file from now on.
    let mut pipe = fs::OpenOptions::new().write(true).open(&read_first).unwrap();
    fs::remove_file(&read_first).unwrap();
    pipe.write_all(b"1").unwrap();
}

#[test]
#[ignore = "extended"]
fn both_nodes_checkpoint_before_a_switchover_stops_the_primary() {
    let name = "both_nodes_checkpoint_before_a_switchover_stops_the_primary";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two] = [TestNode::new(91), TestNode::new(92)];
    // A restart on a busy machine must fit into one lease.
    let started = one.start(&["--options", "check_ttl_multiplier=2"]);
    two.join(&one, started["join_token"].as_str().unwrap());
    one.wait_for_status("the standby to count for commits", |status| {
        status["postgres"]["synchronous_standby_names"].as_str().is_some_and(|names| names.contains("n2_"))
    });
    let before = [&one, &two].map(|node| server_log(node).len());
    let past = one.hasup(&["switchover", "--at", "2020-01-01T00:00:00Z"]);
    past.assert_fails(2, &["up to 7 days ahead", "Nothing was changed"]);
    let plan = |seconds| {
        let at = wall_now().as_secs() + seconds;
        two.json(&["switchover", "--to", "n92", "--at", &format_unix_time(at)]);
        at
    };
    let later = plan(3600);
    let status = one.wait_for_status("the plan", |status| status["cluster"]["planned_switchover"]["at"] == later);
    assert_eq!(status["active"], "n91", "it is not due");
    let soon = plan(5);
    two.wait_for_status("the other node active", |status| status["active"] == "n92" && status["active_ready"] == true);
    assert!(wall_now().as_secs() >= soon, "it was done too early");
    one.hasup(&["switchover", "--cancel"]).assert_fails(3, &["No switchover is planned"]);

    // The promotion would have had to rename each segment that the standby's checkpoints recycled.
    assert!(server_log(&two).contains("\"wal_recycle\" changed to \"off\""));
    assert_eq!(two.sql("show wal_recycle"), "on");

    let [first, second] =
        [(&one, before[0]), (&two, before[1])].map(|(node, from)| server_log(node)[from..].to_owned());
    let (served, _) = first.split_once("received fast shutdown request").unwrap_or_else(|| panic!("{first}"));
    // One checkpoint for the dirty buffers, and one for the later changes and the padded WAL segment.
    assert!(served.matches("checkpoint starting: immediate force wait").count() >= 2, "{first}");
    let (served, _) = second.split_once("received promote request").unwrap_or_else(|| panic!("{second}"));
    assert!(served.contains("restartpoint starting: immediate"), "{second}");

    // The active node leaves the cluster: it hands over its role cleanly, and the other node continues as a single
    // node.
    two.sql("create table kept as select 1 as row");
    one.wait_for_status("the former active node as a standby", |status| status["postgres"]["is_streaming"] == true);
    // The lease depends on the other node's acknowledgements, which now travel over TCP on the peer port.
    let firewall = UdpFirewall::block([&one, &two]);
    assert_writes_continue(&two);
    drop(firewall);
    two.kill_daemon();
    two.hasup(&["leave"]).assert_fails(3, &["is not running on this machine", "Nothing was done"]);
    assert_role_survives_stalled_store(&mut two);
    two.wait_for_status("the active node's own status", |status| {
        status["me"] == "n92" && status["active_ready"] == true
    });
    let ended = two.hasup(&["leave"]);
    assert!(ended.code == Some(0) && ended.out.contains("n92 has left the cluster and has stopped"), "{ended:?}");
    two.wait_for_exit();
    let status =
        one.wait_for_status("one node", |status| status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 1));
    assert_eq!(status["active"], "n91", "{status}");
    one.sql("insert into kept values (2)");
    let history = one.json(&["history"]);
    let kinds: Vec<&str> = history.as_array().unwrap().iter().filter_map(|event| event["kind"].as_str()).collect();
    assert_eq!(kinds.iter().filter(|kind| **kind == "switched_over").count(), 2, "{kinds:?}");
    assert!(!kinds.contains(&"reassigned"), "{kinds:?}");
}

#[test]
#[ignore = "full"]
fn no_failover_limit_is_promised_while_no_node_is_active() {
    if let Some(why) = postgres_skip_reason() {
        return skip("no_failover_limit_is_promised_while_no_node_is_active", &why);
    }
    let _slot = acquire_test_slot();
    let [one, _two, three] = start_cluster(216, &["--options", "check_ttl_multiplier=3"]);
    let mut moments_without_active_node = 0;
    for _attempt in 0..10 {
        three.wait_for_status("redundancy", |status| status["cluster"]["failover_limit_ms"].is_u64());
        let mut switchover = one.command(&["switchover"]).spawn().unwrap();
        while switchover.try_wait().unwrap().is_none() {
            let status = three.json(&["status"]);
            if status["nodes"].as_array().unwrap().iter().all(|node| node["state"] != "active") {
                assert!(status["cluster"]["failover_limit_ms"].is_null(), "{status}");
                moments_without_active_node += 1;
            }
        }
        if moments_without_active_node >= 3 {
            return;
        }
    }
    panic!("only {moments_without_active_node} statuses were taken during a switchover");
}
