//! Test of `hasup repair` on nodes whose Raft log is lost or damaged. The command restores the log from the peers and
//! keeps the database.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};

use crate::node::{TOLERANT_LEASE, TestNode, find_active, is_healthy_cluster, start_cluster};

/// Deletes or damages the Raft log of the stopped `node`, and asserts that the daemon then refuses to start.
fn break_raft_log(node: &TestNode, is_damaged: bool) {
    let folder = node.data_dir().join("raft");
    if is_damaged {
        let file = folder.join("log/db");
        let garbage = vec![0xA5; fs::read(&file).unwrap().len()];
        fs::write(file, garbage).unwrap();
    } else {
        fs::remove_dir_all(folder).unwrap();
    }
    // A daemon that cannot read the node's votes exits with a failure rather than a refusal, because another disk may
    // have them.
    let code = if is_damaged { 1 } else { 3 };
    node.hasup(&["run", "--foreground"]).assert_fails(code, &["`hasup repair` here", "keeps its data"]);
}

/// After `hasup repair`, a node votes again, keeps its database and lacks no acknowledged row. A standby's Raft log is
/// first deleted while the other nodes have no quorum, and then damaged. Finally the active node loses its Raft log.
#[test]
fn repair_restores_the_raft_log_from_peers_and_keeps_the_database() {
    let name = "repair_restores_the_raft_log_from_peers_and_keeps_the_database";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut three] = start_cluster(221, &TOLERANT_LEASE);
    one.sql("create table kept (row int)");
    three.hasup(&["repair"]).assert_fails(3, &["already runs", "for a node that does not start"]);
    let folder = |node: &TestNode| fs::metadata(node.data_dir().join("pgdata")).unwrap().ino();
    let copied = |node: &TestNode, of: &TestNode| {
        let history = node.hasup(&["history", "--limit", "1000"]).out;
        history.matches(&format!("the database of {} was copied", of.name)).count()
    };
    let (before, copies) = (folder(&three), copied(&one, &three));
    for is_damaged in [false, true] {
        if find_active(&[&one, &two, &three]) != 0 {
            // The node resigned the active role when it lost quorum.
            one.json(&["switchover", "--to", &one.name]);
        }
        one.sql("insert into kept select generate_series(1, 100)");
        let server = three.sql("select pg_postmaster_start_time()");
        three.kill_daemon();
        break_raft_log(&three, is_damaged);
        if is_damaged {
            let told = three.hasup(&["repair"]);
            assert!(told.code == Some(0) && told.out.contains("raft.lost"), "{told:?}");
        } else {
            two.stop();
            let mut waiting = three.command(&["repair"]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
            let mut said = BufReader::new(waiting.stderr.take().unwrap()).lines();
            let first = said.next().unwrap().unwrap();
            assert!(first.starts_with("waiting for a majority of the nodes without n223"), "{first}");
            assert!(
                !three.data_dir().join("raft").exists(),
                "the repair does not start before the node's vote is removed"
            );
            two.run();
            let left: Vec<String> = said.map(Result::unwrap).collect();
            assert!(waiting.wait().unwrap().success(), "{left:?}");
        }
        three.run();
        one.wait_for_status("it votes again", is_healthy_cluster);
        assert_eq!(three.sql("select pg_postmaster_start_time()"), server, "its PostgreSQL went on");
    }
    assert_eq!((folder(&three), copied(&one, &three)), (before, copies), "its database is the one that it had");

    let active = one.json(&["status"])["active"].as_str().unwrap().to_owned();
    let mut nodes = [&mut one, &mut two, &mut three];
    nodes.sort_by_key(|node| node.name != active);
    let [active, second, _] = nodes;
    let (before, copies) = (folder(active), copied(second, active));
    active.sql("insert into kept select generate_series(1, 100)");
    active.kill_daemon();
    break_raft_log(active, false);
    let told = active.hasup(&["repair"]);
    assert_eq!(told.code, Some(0), "{told:?}");
    active.run();
    second.wait_for_status("the former active node votes again", is_healthy_cluster);
    assert_eq!((folder(active), copied(second, active)), (before, copies), "its database is the one that it had");
    for node in [&one, &two, &three] {
        node.wait_for_status("no acknowledged row is missing", |_| node.sql("select count(*) from kept") == "300");
        assert!(
            !node.log().contains("panicked") && !node.log().contains("restored to an earlier state"),
            "{}",
            node.log()
        );
    }
}
