//! Tests rolling upgrades from earlier releases under load. The chaos harness is also that of the earlier release,
//! because it starts the nodes with its own binary.

use std::fs;
use std::process::{Command, Stdio};

use raft_tests::program::{
    earlier_release, hasup_binary, lock_timing_tests, namespace_skip_reason, postgres_skip_reason, skip,
};
use serde_json::Value;

/// A schedule that moves the active role from an old node to an upgraded one, to another old one, and back.
///
/// The harness restarts only the daemon. If that exits while the earlier release's mirror process writes to it, the
/// process waits 20 s for a response. A switchover waits 8 s for its target's files, so it follows that target's upgrade
/// by at least 15 s.
const SCHEDULE: &str = "\
at 1s   upgrade n2
at 16s  switchover n2
at 22s  upgrade n1
at 27s  switchover n3
at 33s  upgrade n3
at 38s  switchover n1
end 44s
";

#[test]
#[ignore = "extended"]
fn cluster_of_0_23_0_takes_writes_while_it_is_upgraded() {
    upgrade_from("0.23.0");
}

#[test]
#[ignore = "full"]
fn cluster_of_0_15_0_takes_writes_while_it_is_upgraded() {
    upgrade_from("0.15.0");
}

#[test]
#[ignore = "full"]
fn cluster_of_0_10_0_takes_writes_while_it_is_upgraded() {
    upgrade_from("0.10.0");
}

#[test]
#[ignore = "full"]
fn cluster_of_0_2_0_takes_writes_while_it_is_upgraded() {
    upgrade_from("0.2.0");
}

fn upgrade_from(version: &str) {
    let name = &format!("the upgrade from {version}");
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let old = match earlier_release(version) {
        Ok(old) => old,
        Err(why) => return skip(name, &why),
    };
    let _alone = lock_timing_tests();
    let folder = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
    let (schedule, report) = (folder.path().join("upgrade.chaos"), folder.path().join("report"));
    fs::write(&schedule, SCHEDULE).unwrap();
    let mut run = Command::new(old);
    run.args(["chaos", "run", "--json", "--schedule"]).arg(&schedule);
    run.arg("--upgrade-to").arg(hasup_binary()).arg("--report").arg(&report);
    let ended = run.stdin(Stdio::null()).output().unwrap();
    let last = String::from_utf8_lossy(&ended.stdout).lines().last().unwrap_or_default().to_owned();
    let verdict: Value = serde_json::from_str(&last).unwrap_or_default();
    if verdict["ok"] != true && !crate::is_ok_apart_from_timing(&verdict) {
        let kept = folder.keep();
        panic!("{last}\n{}\njournals and logs are in {}", String::from_utf8_lossy(&ended.stderr), kept.display());
    }
    let upgrades = verdict["faults"].as_array().unwrap().iter().filter(|fault| fault["kind"] == "upgrade");
    assert_eq!(upgrades.filter(|fault| fault["bit"] == true).count(), 3, "{verdict}");
}
