//! Tests that a chaos run with upgrades can be replayed from its report, and a failed one shrunk.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use raft_tests::program::{
    acquire_test_slot, hasup_binary, lock_timing_tests, namespace_skip_reason, postgres_skip_reason, skip,
};
use serde_json::{Value, json};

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

#[test]
#[ignore = "full"]
fn failing_schedule_is_shrunk_to_its_cause() {
    if let Some(why) = namespace_skip_reason() {
        return skip("failing_schedule_is_shrunk_to_its_cause", &why);
    }
    let _slot = acquire_test_slot();
    let folder = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
    let report = folder.path().to_str().unwrap();
    // A report as a run leaves it, with the fields that shrinking reads.
    let schedule = "no-postgres\nunmoved\npace 25ms\nat 1s switchover\nat 2s heal n3\nend 3s\n";
    let verdicts = [json!({"checker": "unmoved", "ok": false, "violations": 1})];
    let stored = json!({"schedule": schedule, "hosts": 3, "ok": false, "verdict": "violated", "verdicts": verdicts});
    fs::write(folder.path().join("report.json"), stored.to_string()).unwrap();

    let result = run_chaos_command(&["shrink", "--json", report]);
    assert_eq!((&result["steps"], &result["is_minimal"]), (&1.into(), &true.into()), "{result}");
    let shrunk = fs::read_to_string(folder.path().join("shrunk.chaos")).unwrap();
    assert!(shrunk.contains("switchover") && !shrunk.contains("heal"), "{shrunk}");
    let kept = Path::new(result["report"].as_str().unwrap());
    assert!(fs::read_to_string(kept.join("report.json")).unwrap().contains("violated"));
    fs::remove_dir_all(kept.parent().unwrap()).unwrap();
}
