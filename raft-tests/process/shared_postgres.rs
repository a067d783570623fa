//! Test of the PostgreSQL settings and `pg_hba.conf` rules that all nodes share.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hasup_chaos::process::send_signal;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use raft_tests::wait::wait_for_true;
use serde_json::Value;

use crate::node::{
    TOLERANT_LEASE, TestNode, find_active, is_healthy_cluster, start_cluster, wait_until_all_are_healthy,
};

/// Returns the value of the PostgreSQL setting `name` on each node.
fn setting_values(nodes: &[TestNode], name: &str) -> Vec<String> {
    nodes.iter().map(|node| node.sql(&format!("show {name}")).trim().to_owned()).collect()
}

/// One command changes a setting or a `pg_hba.conf` rule on all nodes, whether it takes effect at once or after a
/// restart. An invalid change has no effect. The test uses an operator's commands, and queries PostgreSQL on each node.
#[test]
#[ignore = "full"]
fn one_command_changes_settings_and_access_rules_on_all_nodes() {
    let name = "one_command_changes_settings_and_access_rules_on_all_nodes";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let nodes = start_cluster(171, &TOLERANT_LEASE);
    let [one, two, _] = &nodes;
    one.sql("create role visitor login");
    let set = two.hasup(&["postgres", "set", "Work_Mem = '17MB'", "max_connections=150"]);
    assert_eq!(set.code, Some(0), "{set:?}");
    assert!(set.out.contains("work_mem = 17MB: in effect on n171, n172 and n173"), "{set:?}");
    assert!(
        set.out.contains("max_connections = 150: takes effect on n171, n172 and n173 after `hasup postgres restart`"),
        "{set:?}"
    );
    assert_eq!(setting_values(&nodes, "work_mem"), ["17MB"; 3]);

    for (words, told) in [
        (&["set", "wrk_mem=1MB"][..], "wrk_mem"),
        (&["set", "work_mem=18MB", "maintenance_work_mem=16 Mb"], "maintenance_work_mem"),
        (&["set", "shared_preload_libraries=nonsense"], "nonsense"),
        (&["set", "fsync=off"], "fsync"),
        (&["unset", "temp_buffers"], "temp_buffers"),
        (&["access", "add", "hostssl all all all scram-sha-99"], "scram-sha-99"),
        (&["access", "remove", "1"], "`1`"),
    ] {
        let words: Vec<&str> = std::iter::once("postgres").chain(words.iter().copied()).collect();
        one.hasup(&words).assert_fails(2, &[told, "Nothing was changed"]);
    }
    assert_eq!(setting_values(&nodes, "work_mem"), ["17MB"; 3]);

    let restarted = one.hasup(&["postgres", "restart"]);
    assert_eq!(restarted.code, Some(0), "{restarted:?}");
    assert_eq!(setting_values(&nodes, "max_connections"), ["150"; 3]);
    let status = one.wait_for_status("a whole cluster", is_healthy_cluster);
    assert_ne!(status["active"], "n171", "the active node handed its role over");

    // Lower the value again. A standby cannot use a lower value before the active node does.
    let active = status["active"].as_str().unwrap();
    let set = one.hasup(&["postgres", "set", "max_connections=120"]);
    assert!(set.out.contains("writes pause for about two seconds"), "{set:?}");
    let restarted = two.hasup(&["postgres", "restart"]);
    assert!(restarted.code == Some(0) && restarted.out.contains(&format!("{active} is still active")), "{restarted:?}");
    assert_eq!(setting_values(&nodes, "max_connections"), ["120"; 3]);
    let has_to_restart = |status: &Value| status["cluster"]["notes"].to_string().contains("has to restart");
    let status = one.wait_for_status("a whole cluster that waits for no restart", |status| {
        is_healthy_cluster(status) && !has_to_restart(status)
    });
    assert_eq!(status["active"], active);

    // A cluster-wide rule precedes the default ones on each node.
    let visits = |node: &TestNode| {
        let place = format!("host={} port={} user=visitor dbname=postgres", node.host, node.ports[2]);
        let ended = Command::new("psql").args(["-XAtwc", "select 1", "-d", &place]).output().unwrap();
        ended.status.success()
    };
    assert!(!nodes.iter().any(visits));
    let added = one.hasup(&["postgres", "access", "add", "host", "postgres", "visitor", "all", "trust"]);
    assert_eq!(added.code, Some(0), "{added:?}");
    assert!(nodes.iter().all(visits));
    assert!(two.hasup(&["postgres"]).out.contains("1       host postgres visitor all trust"));
    assert_eq!(two.hasup(&["postgres", "access", "remove", "1"]).code, Some(0));
    assert!(!nodes.iter().any(visits));

    // A change that was made on only one node is reported.
    one.sql("alter system set wal_log_hints = off");
    one.sql("alter system set temp_buffers = '9MB'");
    let told = one.wait_for_status("a note", |status| status["cluster"]["notes"].to_string().contains("temp_buffers"));
    assert!(told["cluster"]["notes"].to_string().contains("on n171 by ALTER SYSTEM"), "{told}");
    // A change that hasup has reverted causes no warning.
    let undone = |status: &Value| status["cluster"]["notes"].to_string().contains("had changed wal_log_hints");
    assert_eq!(
        one.wait_for_status("a note of the undone setting", undone)["cluster"]["warnings"],
        serde_json::json!([])
    );
}

#[test]
#[ignore = "full"]
fn interrupted_restart_continues_and_does_not_affect_later_switchovers() {
    if let Some(why) = postgres_skip_reason() {
        return skip("interrupted_restart_continues_and_does_not_affect_later_switchovers", &why);
    }
    let _place = acquire_test_slot();
    let nodes = start_cluster(216, &TOLERANT_LEASE);
    let one = &nodes[0];
    one.json(&["postgres", "set", "max_connections=60"]);
    let pid_file = one.data_dir().join("pgdata/postmaster.pid");
    let postmaster = || fs::read_to_string(&pid_file).ok()?.lines().next().map(str::to_owned);
    let before = postmaster();
    let mut restart = one.command(&["postgres", "restart"]).spawn().unwrap();
    wait_for_true("the primary's shutdown", Duration::from_secs(60), || postmaster() != before);
    restart.kill().unwrap();
    assert!(!restart.wait().unwrap().success(), "the command was still running");

    wait_for_end_of_restart(one, "has ended");
    assert_eq!(setting_values(&nodes, "max_connections"), ["60"; 3]);
    wait_until_all_are_healthy(&nodes);
    assert_eq!(find_active(&nodes), 0);
    one.json(&["switchover", "n217"]);
    assert_eq!(find_active(&nodes), 1);
}

/// Waits until no rolling restart is running, and asserts that the last one `ended` in that way.
fn wait_for_end_of_restart(node: &TestNode, ended: &str) {
    wait_for_true("the end of the restart", Duration::from_secs(180), || {
        let history = node.hasup(&["history", "--json", "--limit", "200"]).out;
        let ends =
            ["has ended", "has failed"].map(|end| history.matches(&format!("the rolling restart {end}")).count());
        ends.iter().sum::<usize>() == history.matches("a rolling restart of PostgreSQL begins").count()
    });
    node.wait_for_status("no running restart", |status| {
        !status["cluster"]["notes"].to_string().contains("rolling restart")
    });
    let history = node.hasup(&["history", "--json", "--limit", "200"]).out;
    assert!(history.contains(&format!("the rolling restart {ended}")), "{history}");
}

/// Orders a restart of all nodes on `nodes[0]`, and holds it in its first step, which belongs to `nodes[1]`.
fn start_held_restart(nodes: &[TestNode; 3]) -> (Child, Vec<i32>) {
    // A fast shutdown waits for the checkpointer.
    let checkpointer = nodes[1].sql("select pid from pg_stat_activity where backend_type = 'checkpointer'");
    let held = vec![checkpointer.parse().unwrap()];
    send_signal(held.clone(), Signal::SIGSTOP);
    let order = nodes[0].command(&["postgres", "restart", "--all"]).spawn().unwrap();
    let note = format!("a rolling restart is at {}, step 1 of 3 (ordered on {} at 2", nodes[1].name, nodes[0].name);
    nodes[2].wait_for_status("the first step", |status| status["cluster"]["notes"].to_string().contains(&note));
    (order, held)
}

#[test]
#[ignore = "extended"]
fn rolling_restart_excludes_other_operations_and_survives_its_nodes() {
    if let Some(why) = postgres_skip_reason() {
        return skip("rolling_restart_excludes_other_operations_and_survives_its_nodes", &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_cluster(216, &TOLERANT_LEASE);
    let started_at = |nodes: &[TestNode; 3]| nodes.each_ref().map(|node| node.sql("select pg_postmaster_start_time()"));
    let changed = |before: &[String; 3], after: [String; 3]| [0, 1, 2].map(|at| before[at] != after[at]);

    let before = started_at(&nodes);
    let (mut order, held) = start_held_restart(&nodes);
    nodes[2].hasup(&["postgres", "restart", "--all"]).assert_fails(3, &["a rolling restart is running"]);
    nodes[2].json(&["postgres", "restart", "--cancel"]);
    for words in [&["switchover", "n218"][..], &["nodes", "rebuild", "n218"], &["nodes", "remove", "n218"]] {
        nodes[2].hasup(words).assert_fails(3, &["a rolling restart is running"]);
    }
    send_signal(held, Signal::SIGCONT);
    assert_eq!(order.wait().unwrap().code(), Some(3));
    wait_for_end_of_restart(&nodes[0], "has ended");
    assert_eq!(changed(&before, started_at(&nodes)), [false, true, false]);
    nodes[2].hasup(&["postgres", "restart", "--cancel"]).assert_fails(3, &["No rolling restart"]);

    // hasup crashes on the node that has received the order, and on the one whose step it is.
    let before = started_at(&nodes);
    let (mut order, held) = start_held_restart(&nodes);
    for node in &mut nodes[..2] {
        node.kill_daemon();
        node.run();
    }
    order.wait().unwrap();
    send_signal(held, Signal::SIGCONT);
    wait_until_all_are_healthy(&nodes);
    wait_for_end_of_restart(&nodes[2], "has ended");
    assert_eq!(changed(&before, started_at(&nodes)), [true; 3]);

    // The node whose step it is does not come back.
    if find_active(&nodes) != 0 {
        nodes[0].json(&["switchover", "n216"]);
    }
    wait_until_all_are_healthy(&nodes);
    let (mut order, _) = start_held_restart(&nodes);
    nodes[1].kill();
    assert_eq!(order.wait().unwrap().code(), Some(3));
    wait_for_end_of_restart(&nodes[2], "has failed");
    nodes[0].json(&["switchover", "n218"]);
}

#[test]
#[ignore = "full"]
fn of_two_simultaneous_rebuilds_only_one_starts_at_a_time() {
    if let Some(why) = postgres_skip_reason() {
        return skip("of_two_simultaneous_rebuilds_only_one_starts_at_a_time", &why);
    }
    let _place = acquire_test_slot();
    let nodes = start_cluster(216, &TOLERANT_LEASE);
    let orders = [1, 2].map(|at| nodes[at].command(&["nodes", "rebuild", &nodes[at].name]).spawn().unwrap());
    let codes = orders.map(|mut order| order.wait().unwrap().code());
    assert!(codes.contains(&Some(0)) && codes.iter().all(|code| matches!(code, Some(0 | 3))), "{codes:?}");
    wait_until_all_are_healthy(&nodes);
    nodes[0].sql("create table written ()");

    // A rebuild waits for a node whose daemon is suspended, and can be cancelled until then.
    nodes[1].signal_daemon(Signal::SIGSTOP);
    let order = nodes[0].command(&["nodes", "rebuild", "n217"]).stderr(Stdio::piped()).spawn().unwrap();
    nodes[2].wait_for_status("the rebuild", |status| status["operations"][0]["kind"] == "rebuild");
    nodes[2].json(&["nodes", "cancel", "n217"]);
    let ended = order.wait_with_output().unwrap();
    nodes[1].signal_daemon(Signal::SIGCONT);
    assert!(
        ended.status.code() == Some(3) && String::from_utf8_lossy(&ended.stderr).contains("was cancelled"),
        "{ended:?}"
    );
}
