//! Tests of `hasup chaos` against a running cluster of three nodes on loopback addresses.
//!
//! A drill is refused without confirmation, aborts if a standby falls behind, and completes on a healthy cluster.
//! During the first step, a standby pauses replay and the new active node writes more than the allowed lag, so the
//! second step must not run. Once replay resumes, the same drill completes.
//!
//! Schedules run on a cluster that an inventory describes, and their reports can be replayed.

use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use serde_json::Value;

use crate::node::{TestNode, is_healthy_cluster};

/// Starts a drill that writes its report to the subdirectory `name` of the directory of `node`.
fn spawn_drill(node: &TestNode, name: &str, more: &[&str]) -> Child {
    let report = node.folder.path().join(name);
    let mut command = node.command(&["chaos", "drill", "--yes", "--objective-gap", "30s", "--lag-max", "256kB"]);
    command.args(more).arg("--report").arg(report).stdout(Stdio::piped()).spawn().unwrap()
}

/// Waits for a drill to exit, and returns its exit code, its output and its report.
fn wait_for_report(node: &TestNode, name: &str, mut drill: Child) -> (Option<i32>, String, Value) {
    let said = std::io::read_to_string(drill.stdout.take().unwrap()).unwrap();
    let code = drill.wait().unwrap().code();
    let report = fs::read_to_string(node.folder.path().join(name).join("report.json")).unwrap_or_default();
    (code, said, serde_json::from_str(&report).unwrap_or_default())
}

#[test]
#[ignore = "full"]
fn drill_aborts_before_the_next_step_if_a_standby_falls_behind() {
    let name = "drill_aborts_before_the_next_step_if_a_standby_falls_behind";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut three] = [TestNode::new(94), TestNode::new(95), TestNode::new(96)];
    let started = one.start(&["--options", "check_ttl_multiplier=0.5"]);
    let token = started["join_token"].as_str().unwrap();
    two.join(&one, token);
    three.join(&one, token);
    one.wait_for_status("a whole cluster", is_healthy_cluster);

    // No terminal and no `--yes`.
    let refused = one.hasup(&["chaos", "drill"]);
    refused.assert_fails(3, &["not a terminal", "Nothing was done", "--yes"]);
    assert!(refused.out.contains("hands the role back to n94"), "the plan is shown first: {refused:?}");
    one.hasup(&["chaos", "drill", "--steps", "power_cut"])
        .assert_fails(2, &["needs access to the machine", "--inventory"]);

    // A standby falls behind during the first step.
    let mut first = spawn_drill(&one, "aborted", &["--patience", "1s"]);
    let mut lines = BufReader::new(first.stdout.as_mut().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.contains("step 1: switchover")), "no first step");
    // Whichever standby has slightly more WAL is chosen.
    two.wait_for_status("a successor", |status| status["active"] == "n95" || status["active"] == "n96");
    let is_second = two.json(&["status"])["active"] == "n95";
    let [(active, successor), (behind, last)] =
        if is_second { [("n95", &two), ("n96", &three)] } else { [("n96", &three), ("n95", &two)] };
    last.sql("select pg_wal_replay_pause()");
    successor.wait_for_status("the successor takes writes", |status| status["active_ready"] == true);
    successor.sql("create table more as select repeat('more', 1000) from generate_series(1, 20000)");
    let rest: Vec<String> = lines.collect();
    let (code, _, report) = wait_for_report(&one, "aborted", first);
    let told = rest.join("\n");
    assert_eq!(code, Some(1), "{told}");
    let [who, where_it_is] = [format!("{behind} is"), format!("the role was not returned: {active} is active")];
    for words in ["aborted before step 2 (return)", &who, "behind", &where_it_is] {
        assert!(told.contains(words), "`{words}` is not said: {told}");
    }
    assert_eq!((&report["verdict"], &report["drill"]["aborted"]["before"]), (&"inconclusive".into(), &2.into()));
    assert_eq!(report["drill"]["aborted"]["risks"][0]["rule"], "lag", "{report}");
    assert!(one.folder.path().join("aborted/report.html").exists());
    assert_eq!(two.json(&["status"])["active"], active, "the cluster is as the first step left it");
    let schemas = "select count(*) from pg_namespace where nspname = 'hasup_drill'";
    assert_eq!(successor.sql_in("app", schemas), "0", "its rows are removed");

    // Once the standby resumes replay, the drill completes.
    last.sql("select pg_wal_replay_resume()");
    two.wait_for_status("a whole cluster", is_healthy_cluster);
    let (code, said, report) = wait_for_report(&one, "done", spawn_drill(&one, "done", &[]));
    assert_eq!((code, &report["verdict"]), (Some(0), &"ok".into()), "{said}");
    assert_eq!((&report["drill"]["active"], &report["lost"]), (&active.into(), &0.into()), "the role is where it was");
    let steps: Vec<&Value> = report["drill"]["taken"].as_array().unwrap().iter().map(|step| &step["step"]).collect();
    assert_eq!(steps, ["switchover", "return"]);
}

#[test]
#[ignore = "extended"]
fn schedule_runs_on_a_live_cluster_and_reports_skipped_faults() {
    let name = "schedule_runs_on_a_live_cluster_and_reports_skipped_faults";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = [TestNode::new(97), TestNode::new(98), TestNode::new(99)];
    let [one, two, three] = &mut nodes;
    let started = one.start(&["--options", "check_ttl_multiplier=0.5"]);
    let token = started["join_token"].as_str().unwrap();
    two.join(one, token);
    three.join(one, token);
    one.wait_for_status("a whole cluster", is_healthy_cluster);

    let cluster = one.json(&["status"])["cluster"]["id"].as_str().unwrap().to_owned();
    let token = one.data_dir().join("api.token");
    let mut inventory = format!("cluster = {cluster:?}\napi_token_file = {token:?}\n");
    for node in &nodes {
        let (api, hasup) = (node.api_address(), node.command_prefix());
        write!(inventory, "[nodes.{}]\napi = {api:?}\nrun = \"\"\nhasup = {hasup:?}\n", node.name).unwrap();
    }
    let folder = nodes[0].folder.path();
    let (places, schedule) = (folder.join("places.toml"), folder.join("play.chaos"));
    fs::write(&places, inventory).unwrap();
    fs::write(&schedule, "at 1s switchover\nat 5s kill postgres active\nat 9s disk full active\nend 14s\n").unwrap();
    let play = |name: &str, more: &[&str]| {
        let mut command = nodes[0].command(&["chaos", "run", "--cluster", &cluster]);
        command.arg("--inventory").arg(&places).arg("--schedule").arg(&schedule);
        command.arg("--report").arg(folder.join(name)).args(more);
        wait_for_report(&nodes[0], name, command.stdout(Stdio::piped()).spawn().unwrap())
    };
    let (code, said, report) = play("strict", &[]);
    assert_eq!((code, &report["verdict"]), (Some(1), &"inconclusive".into()), "the disk was not filled: {said}");
    let (code, said, report) = play("lenient", &["--allow-skip", "disk full"]);
    assert_eq!((code, &report["verdict"], &report["lost"]), (Some(0), &"ok".into(), &0.into()), "{said}");
}
