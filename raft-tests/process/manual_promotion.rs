//! Tests of a standby that an operator promotes outside hasup.

use std::fs;

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};

use crate::node::{
    TOLERANT_LEASE, TestNode, postgres_bin_dir, run_as_postgres, start_cluster, wait_for_check,
    wait_until_all_are_healthy,
};

/// A manually promoted standby automatically becomes a standby again, without its own writes, and the history names the
/// cause. A trigger file, which PostgreSQL supports up to version 15, does not promote it.
#[test]
#[ignore = "full"]
fn manually_promoted_standby_is_rebuilt_and_the_cause_is_recorded() {
    let name = "manually_promoted_standby_is_rebuilt_and_the_cause_is_recorded";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [first, mut second, _third] = start_cluster(134, &TOLERANT_LEASE);
    first.sql("create table kept as select 1 as row");
    let pgdata = second.data_dir().join("pgdata");
    let has_trigger = second.sql("select count(*) from pg_settings where name = 'promote_trigger_file'") == "1";
    if has_trigger {
        let (conf, trigger) = (pgdata.join("postgresql.conf"), second.data_dir().join("trigger"));
        let text = fs::read_to_string(&conf).unwrap();
        fs::write(&conf, format!("{text}promote_trigger_file = '{}'\n", trigger.display())).unwrap();
        second.stop();
        second.run();
        wait_for_check(&second, "the standby that was restarted", |ended| ended.code == Some(0));
        assert_eq!(second.sql("show promote_trigger_file"), "");
    }

    let rebuilds = || first.hasup(&["history"]).out.matches(&format!("the database of {} was", second.name)).count();
    let before = rebuilds();
    run_as_postgres(&postgres_bin_dir().join("pg_ctl"), &["-D", &pgdata.display().to_string(), "-W", "promote"]);
    first.wait_for_status("the rebuild", |_| rebuilds() > before);
    wait_for_check(&second, "the standby that was promoted", |ended| ended.code == Some(0));
    let history = first.hasup(&["history"]).out;
    assert!(history.contains(&format!("{} was promoted without hasup", second.name)), "{history}");
    first.sql("insert into kept values (2)");
    second.wait_for_status("the rows", |_| second.sql("select count(*) from kept") == "2");
}

/// Stops hasup, and writes the table `by_hand` to its database, after a promotion or after deleting `standby.signal`.
/// The node is left as one that followed no other.
fn write_outside_hasup(node: &mut TestNode, is_promoted: bool) {
    node.stop();
    let (pgdata, hba) = (node.data_dir().join("pgdata"), node.folder.path().join("hba.conf"));
    fs::write(&hba, "local all all trust\n").unwrap();
    let _absent_on_a_primary = fs::remove_file(node.data_dir().join("postgres/follows.json"));
    if !is_promoted {
        fs::remove_file(pgdata.join("standby.signal")).unwrap();
    }
    let options = format!(
        "-p {} -k {} -c listen_addresses= -c max_wal_senders=99 -c max_worker_processes=32 -c hba_file={}",
        node.ports[2],
        node.data_dir().join("sock").display(),
        hba.display()
    );
    let pgdata = pgdata.display().to_string();
    let pg_ctl =
        |words: &[&str]| run_as_postgres(&postgres_bin_dir().join("pg_ctl"), &[&["-D", &pgdata], words].concat());
    pg_ctl(&["start", "-l", "/dev/null", "-o", &options]);
    if is_promoted {
        pg_ctl(&["promote"]);
    }
    node.sql("create table by_hand as select 1");
    pg_ctl(&["stop"]);
}

fn wait_for_divergence_warning(node: &TestNode) {
    node.wait_for_status("a warning, and no replication", |status| {
        assert_ne!(status["postgres"]["is_streaming"], true);
        status["cluster"]["warnings"].to_string().contains("standby.signal was removed outside hasup")
    });
}

/// The writes are on the cluster's own timeline, or on a new one while the limit of timelines is missing.
#[test]
#[ignore = "full"]
fn standby_that_was_written_to_without_proof_waits_for_a_rebuild() {
    let name = "standby_that_was_written_to_without_proof_waits_for_a_rebuild";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_cluster(242, &TOLERANT_LEASE);
    for is_promoted in [false, true] {
        let standby = &mut nodes[2];
        write_outside_hasup(standby, is_promoted);
        if is_promoted {
            fs::remove_file(standby.data_dir().join("postgres/timeline-limit.json")).unwrap();
        }
        standby.run();
        wait_for_divergence_warning(standby);
        standby.json(&["nodes", "rebuild", &standby.name]);
        standby.wait_for_status("replication", |status| status["postgres"]["is_streaming"] == true);
        wait_until_all_are_healthy(&nodes);
        assert_eq!(nodes[2].sql("select to_regclass('by_hand') is null"), "t");
    }
}

/// The only node may write its own timeline. After a promotion, it returns by the advice of the warning.
#[test]
#[ignore = "full"]
fn only_node_keeps_the_writes_that_were_made_outside_hasup() {
    let name = "only_node_keeps_the_writes_that_were_made_outside_hasup";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut node = TestNode::new(254);
    node.start(&[]);
    for (is_promoted, has_limit) in [(false, true), (false, false), (true, true), (true, false)] {
        write_outside_hasup(&mut node, is_promoted);
        if !has_limit {
            fs::remove_file(node.data_dir().join("postgres/timeline-limit.json")).unwrap();
        }
        node.run();
        if is_promoted && !has_limit {
            wait_for_divergence_warning(&node);
            fs::remove_file(node.data_dir().join("postgres/by-hand.json")).unwrap();
            node.stop();
            node.run();
        }
        let what = format!("writes, promoted: {is_promoted}, limit: {has_limit}");
        node.wait_for_status(&what, |status| status["state"] == "active");
        node.sql("drop table by_hand");
    }
}
