//! Tests that a chaos run with upgrades can be replayed from its report.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use raft_tests::program::{hasup_binary, lock_timing_tests, namespace_skip_reason, postgres_skip_reason, skip};
use serde_json::Value;

const SCHEDULE: &str = "at 1s upgrade standby\nat 4s upgrade active\nat 8s switchover\nend 12s\n";

/// Runs `hasup chaos` with these arguments, and returns the last line of its output as JSON.
#[track_caller]
fn run_chaos_command(words: &[&str]) -> Value {
    let ended = Command::new(hasup_binary()).arg("chaos").args(words).stdin(Stdio::null()).output().unwrap();
    let last = String::from_utf8_lossy(&ended.stdout).lines().last().unwrap_or_default().to_owned();
    assert!(ended.status.success(), "{words:?}: {last}\n{}", String::from_utf8_lossy(&ended.stderr));
    serde_json::from_str(&last).unwrap()
}

#[test]
#[ignore = "full"]
fn a_run_with_upgrades_is_played_again_with_the_same_verdict() {
    let name = "a_run_with_upgrades_is_played_again_with_the_same_verdict";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _alone = lock_timing_tests();
    let folder = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let [schedule, newer, first, second] = ["upgrades.chaos", "newer", "first", "second"].map(path);
    fs::write(&schedule, SCHEDULE).unwrap();
    fs::copy(hasup_binary(), &newer).unwrap();

    let run =
        run_chaos_command(&["run", "--json", "--schedule", &schedule, "--upgrade-to", &newer, "--report", &first]);
    assert_eq!(run["verdict"], "ok", "{run}");
    let upgrades = run["faults"].as_array().unwrap().iter().filter(|fault| fault["kind"] == "upgrade");
    assert!(upgrades.filter(|fault| fault["bit"] == true).count() == 2, "{run}");

    let replayed = run_chaos_command(&["replay", "--json", &first, "--report", &second]);
    assert_eq!((&replayed["ok"], &replayed["was"], &replayed["is"]), (&true.into(), &"ok".into(), &"ok".into()));
    assert!(Path::new(&second).join("report.html").exists());
}
