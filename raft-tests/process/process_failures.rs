//! Tests of process failures on a reachable machine, and of how every node reports them.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use hasup_chaos::process;
use hasup_chaos_schedule::NodeProcess;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::Value;

use crate::node::{
    TOLERANT_LEASE, TestNode, assert_reported_across_restart, problem_with_code, start_cluster, wait_for_check,
};

/// Sends `signal` at once to all processes of `node` that belong to `parts`.
fn signal_parts(node: &TestNode, parts: &[NodeProcess], signal: Signal) {
    let (all, own) = (process::scan(), node.processes());
    let meant: Vec<i32> = parts.iter().flat_map(|part| process::component_pids(&all, &own, *part)).collect();
    assert!(meant.len() >= parts.len(), "{meant:?}");
    process::send_signal(meant, signal);
}

/// Returns whether the assigned node in `status` also reports itself as active.
fn has_active_node(status: &Value) -> bool {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.into_iter().any(|node| node["name"] == status["active"] && node["state"] == "active")
}

#[test]
#[ignore = "full"]
fn failed_postgresql_is_reported_everywhere_and_failover_limit_waits_for_an_operator() {
    let name = "failed_postgresql_is_reported_everywhere_and_failover_limit_waits_for_an_operator";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [one, two, three] = start_cluster(101, &[]);

    // A standby whose PostgreSQL cannot start.
    let pgdata = three.data_dir().join("pgdata");
    fs::set_permissions(&pgdata, Permissions::from_mode(0o777)).unwrap();
    signal_parts(&three, &[NodeProcess::Postgres], Signal::SIGKILL);
    for node in [&one, &two] {
        node.wait_for_status("the standby that does not stream", |status| {
            problem_with_code(status, "standby_not_streaming").is_some_and(|it| it["caused_by"] == "postgres_failed")
        });
        let cost = node.json(&["status"])["cluster"]["failure_cost"].to_string();
        assert!(cost.contains("HA is degraded") && cost.contains("n103"), "{cost}");
        wait_for_check(node, "why it does not run", |ended| {
            ended.out.contains("n103: PostgreSQL has ended: data directory")
        });
        let check = node.hasup(&["check"]);
        assert!(check.out.contains("has invalid permissions") && !check.out.contains("does not stream"), "{check:?}");
        assert_eq!(check.code, Some(1), "{check:?}");
    }
    wait_for_check(&three, "its own word", |ended| ended.code == Some(2) && ended.out.contains("postgres_running"));
    three.wait_for_status("what PostgreSQL ended with", |_| three.log().contains("has invalid permissions"));
    let mut nodes = [one, two, three];
    assert_reported_across_restart(&mut nodes, 2, "n103: PostgreSQL has ended", Duration::from_secs(22));
    let [one, two, three] = nodes;
    fs::set_permissions(&pgdata, Permissions::from_mode(0o700)).unwrap();
    for node in [&one, &two, &three] {
        wait_for_check(node, "a cluster that misses nothing", |ended| ended.code == Some(0));
    }

    // The active node fails once more than `role_changes_per_hour` allows.
    one.json(&["options", "set", "role_changes_per_hour=0"]);
    one.sql("create table kept as select 1 as row");
    signal_parts(&one, &[NodeProcess::Postgres], Signal::SIGKILL);
    for node in [&one, &two, &three] {
        let told = wait_for_check(node, "a request for an operator's decision", |ended| {
            ended.out.contains("hasup promote n10")
        });
        assert_eq!(told.code, Some(2), "{told:?}");
    }
    two.wait_for_status("the question in the history", |_| {
        two.hasup(&["history"]).out.contains("waits for an operator")
    });
    let ended = three.hasup(&["promote", "n102"]);
    assert!(ended.code == Some(0) && ended.out.contains("n102 is active"), "{ended:?}");
    for node in [&one, &two, &three] {
        wait_for_check(node, "a healthy cluster that needs no operator", |ended| ended.code == Some(0));
    }
    assert_eq!(two.sql("select count(*) from kept"), "1");
}

#[test]
fn death_of_the_guard_with_a_dead_or_frozen_daemon_leaves_no_second_writer() {
    let name = "death_of_the_guard_with_a_dead_or_frozen_daemon_leaves_no_second_writer";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut three] = start_cluster(104, &TOLERANT_LEASE);
    one.sql("create table kept (row int)");
    one.sql("insert into kept values (1)");

    signal_parts(&one, &[NodeProcess::Daemon, NodeProcess::Guard], Signal::SIGKILL);
    let status =
        two.wait_for_status("another node active", |status| has_active_node(status) && status["active"] != "n104");
    one.wait_for_exit();
    one.run();
    let (active, former) = if status["active"] == "n105" { (&mut two, &mut three) } else { (&mut three, &mut two) };
    wait_for_check(&one, "the former active node as a standby", |ended| ended.code == Some(0));
    active.sql("insert into kept values (2)");

    // A frozen daemon cannot notice that its guard has died. PostgreSQL must die with the guard anyway.
    signal_parts(active, &[NodeProcess::Daemon], Signal::SIGSTOP);
    signal_parts(active, &[NodeProcess::Guard], Signal::SIGKILL);
    wait_until(Duration::from_secs(30), || {
        require!(
            process::component_pids(&process::scan(), &active.processes(), NodeProcess::Postgres).is_empty(),
            "PostgreSQL outlives its guard"
        )
    });
    let before = active.name.clone();
    former.wait_for_status("another node active", |status| {
        has_active_node(status) && status["active"] != before.as_str()
    });
    signal_parts(active, &[NodeProcess::Daemon], Signal::SIGCONT);
    for node in [&one, &*active, &*former] {
        wait_for_check(node, "a whole cluster", |ended| ended.code == Some(0));
        node.wait_for_status("both rows", |_| node.sql("select count(*) from kept") == "2");
    }
}

/// Asserts that the history records a clean resignation of the node `name`. The generation is not checked, because a
/// voter change may still have been in progress.
#[track_caller]
fn assert_clean_resignation(node: &TestNode, name: &str) {
    let (history, who) = (node.hasup(&["history"]).out, format!("{name} gave up the active role of generation "));
    let is_told = |line: &str| line.contains(&who) && line.contains("hasup was stopped there");
    assert!(history.lines().any(is_told), "{history}");
}

/// A guard that receives SIGTERM lets the daemon hand over the active role first. The test signals both at once, as a
/// container or an unordered shutdown does, and later only a guard, as for its upgrade.
#[test]
#[ignore = "full"]
fn guard_lets_the_daemon_hand_over_before_exiting_on_sigterm() {
    let name = "guard_lets_the_daemon_hand_over_before_exiting_on_sigterm";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, two, three] = start_cluster(111, &TOLERANT_LEASE);
    one.sql("create table kept as select 1 as row");
    signal_parts(&one, &[NodeProcess::Guard, NodeProcess::Daemon], Signal::SIGTERM);
    one.wait_for_exit();
    wait_until(Duration::from_secs(30), || require!(one.processes().is_empty(), "left behind: {:?}", one.processes()));
    let status =
        two.wait_for_status("another node active", |status| has_active_node(status) && status["active"] != "n111");
    assert_clean_resignation(&two, "n111");
    one.run();
    wait_for_check(&one, "the former active node as a standby", |ended| ended.code == Some(0));

    let (active, other) = if status["active"] == "n112" { (&two, &three) } else { (&three, &two) };
    signal_parts(active, &[NodeProcess::Guard], Signal::SIGTERM);
    other.wait_for_status("the role moved", |status| {
        has_active_node(status) && status["active"] != active.name.as_str()
    });
    assert_clean_resignation(other, &active.name);
    for node in [&one, active, other] {
        wait_for_check(node, "a whole cluster", |ended| ended.code == Some(0));
        assert_eq!(node.sql("select count(*) from kept"), "1");
    }
}

/// Standbys on which an operator has paused WAL replay do not block a failover. A standby requests no WAL from the new
/// active node until it has replayed what it has, so hasup must resume replay.
#[test]
#[ignore = "full"]
fn paused_replay_on_standbys_does_not_block_failover() {
    let name = "paused_replay_on_standbys_does_not_block_failover";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, two, three] = start_cluster(127, &TOLERANT_LEASE);
    one.sql("create table kept (row int)");
    for standby in [&two, &three] {
        standby.sql("select pg_wal_replay_pause()");
    }
    one.sql("insert into kept values (1)");
    one.kill();
    let status = two.wait_for_status("another active node", |status| {
        has_active_node(status) && status["active"] != one.name.as_str()
    });
    let (active, other) = if status["active"] == two.name.as_str() { (&two, &three) } else { (&three, &two) };
    active.wait_for_status("a writer", |status| status["active_ready"] == true);
    active.sql("insert into kept values (2)");
    assert_eq!(active.sql("select count(*) from kept"), "2");
    assert!(
        other.log().contains("the new active node needs this standby, but WAL replay was paused here"),
        "{}",
        other.log()
    );
}

/// A standby creates a missing tablespace directory. Both nodes share this machine, so the test moves the directory
/// away before the standby replays its creation.
#[test]
#[ignore = "full"]
fn standby_creates_a_missing_tablespace_directory() {
    let name = "standby_creates_a_missing_tablespace_directory";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two] = [144, 145].map(TestNode::new);
    let started = one.start(&["--options", "durability=one_node,check_ttl_multiplier=2"]);
    two.join(&one, started["join_token"].as_str().unwrap());
    two.kill();
    let (place, aside) = (one.folder.path().join("disk"), one.folder.path().join("aside"));
    let made = Command::new("install")
        .args(["-d", "-o", "postgres", "-m", "700"])
        .args([&place, &place.join("fast")])
        .status();
    assert!(made.unwrap().success());
    one.sql(&format!("create tablespace fast location '{}'", place.join("fast").display()));
    fs::rename(place.join("fast"), &aside).unwrap();
    two.run();
    two.wait_for_status("the standby streams", |status| {
        status["postgres"]["is_streaming"] == true && place.join("fast").is_dir()
    });

    // If the standby lacks the permission, both nodes name the missing directory, and their advice works.
    two.kill();
    let place = one.folder.path().join("roots");
    let install = |args: &[&str]| assert!(Command::new("install").args(args).status().unwrap().success());
    let (above, slow) = (place.display().to_string(), place.join("slow").display().to_string());
    install(&["-d", "-o", "root", "-m", "755", &above]);
    install(&["-d", "-o", "postgres", "-m", "700", &slow]);
    one.sql(&format!("create tablespace slow location '{slow}'"));
    fs::rename(place.join("slow"), one.folder.path().join("aside_too")).unwrap();
    two.run();
    let advice = format!("`install -d -o postgres -m 700 '{slow}'`");
    for node in [&one, &two] {
        wait_for_check(node, "the missing folder", |ended| {
            ended.out.contains(&format!(
                "n145: PostgreSQL does not start, because the directory {slow} of a tablespace is missing"
            )) && ended.out.contains(&advice)
        });
    }
    install(&["-d", "-o", "postgres", "-m", "700", &slow]);
    for node in [&one, &two] {
        node.wait_for_status("a streaming standby without a reported failure", |status| {
            let told = status["nodes"].as_array().unwrap().iter().any(|node| !node["postgres_failure"].is_null());
            status["nodes"][1]["state"] == "standby" && !told
        });
    }
    two.wait_for_status("replication", |status| status["postgres"]["is_streaming"] == true);
}
