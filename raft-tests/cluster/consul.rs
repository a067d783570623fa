//! Tests `hasup chaos run --consul`: hasup's agents pass, Consul itself passes, and the checkers detect the known
//! defects of release 0.15.0. The schedules are in `consul_schedules`, because the simulator does not model agents.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use raft_tests::program::{
    earlier_release, hasup_binary, lock_timing_tests, namespace_skip_reason, skip, tool_bin_dir,
};
use serde_json::Value;

use crate::RUN_TIMEOUT_SECONDS;

/// Runs `hasup chaos run --consul` with `args` and the agents of `program`. Asserts that exactly the checkers in
/// `violated` find violations, and that the verdict is `ok` if there are none.
fn run_on(name: &str, program: Result<PathBuf, String>, args: &[&str], violated: &[&str]) {
    let program = match namespace_skip_reason().map_or(program, Err) {
        Ok(program) => program,
        Err(why) => return skip(name, &why),
    };
    let _alone = lock_timing_tests();
    let dir = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
    let output = Command::new("timeout")
        .args(["--foreground", RUN_TIMEOUT_SECONDS])
        .arg(hasup_binary())
        .args(["chaos", "run", "--consul", "--json", "--consul-binary"])
        .arg(program)
        .args(args)
        .arg("--report")
        .arg(dir.path())
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster/consul_schedules"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    println!("{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let verdicts = report["verdicts"].as_array().into_iter().flatten();
    let found: Vec<&str> =
        verdicts.filter(|one| one["violations"] != 0).filter_map(|one| one["checker"].as_str()).collect();
    if found != violated || output.status.success() != violated.is_empty() || !report["error"].is_null() {
        let kept = dir.keep();
        panic!("{name}: {}\n{report}\njournals and logs are in {}", output.status, kept.display());
    }
}

/// Runs each schedule on the agents of `program`, and asserts that its verdict is `ok`.
fn run_all_schedules(name: &str, program: &Result<PathBuf, String>, operations: &str) {
    for schedule in ["quorum_is_lost.chaos", "holder_is_cut.chaos", operations] {
        run_on(name, program.clone(), &["--schedule", schedule], &[]);
    }
}

#[test]
#[ignore = "full"]
fn agents_report_a_quorum_that_cannot_commit() {
    let args = ["--schedule", "disk_of_the_quorum_hangs.chaos"];
    run_on("agents_report_a_quorum_that_cannot_commit", Ok(hasup_binary().to_owned()), &args, &[]);
}

#[test]
#[ignore = "full"]
fn step_that_is_passed_over_does_not_end_a_pause() {
    let args = ["--schedule", "step_on_a_frozen_holder_is_passed_over.chaos"];
    run_on("step_that_is_passed_over_does_not_end_a_pause", Ok(hasup_binary().to_owned()), &args, &[]);
}

#[test]
#[ignore = "full"]
fn interrupted_run_reports_the_steps_that_took_effect() {
    if let Some(why) = namespace_skip_reason() {
        return skip("interrupted_run_reports_the_steps_that_took_effect", &why);
    }
    let _alone = lock_timing_tests();
    let dir = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
    let (schedule, output) = (dir.path().join("schedule"), dir.path().join("output"));
    std::fs::write(&schedule, "consul\nat 1s crash n2\nat 3s boot n2\nat 8s cut n3\nat 10s cut n1\nend 300s\n")
        .unwrap();
    let report_dir = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
    let mut run = Command::new(hasup_binary())
        .args(["chaos", "run", "--consul", "--json", "--schedule"])
        .arg(schedule)
        .arg("--report")
        .arg(report_dir.path())
        .stdout(std::fs::File::create(&output).unwrap())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut progress = BufReader::new(run.stderr.take().unwrap()).lines().map(Result::unwrap);
    let is_cut = progress.by_ref().inspect(|line| println!("{line}")).any(|line| line.contains("cut n1"));
    kill(Pid::from_raw(run.id().cast_signed()), Signal::SIGINT).unwrap();
    progress.for_each(|line| println!("{line}"));
    assert!(!run.wait().unwrap().success() && is_cut);

    let report: Value = serde_json::from_slice(&std::fs::read(output).unwrap()).unwrap();
    assert_eq!(report["error"], "interrupted");
    let [_, boot, cut, ..] = report["faults"].as_array().unwrap().as_slice() else { panic!("{report}") };
    assert_eq!(boot["bit"], true, "{boot}");
    assert!(cut["until_ms"].is_null(), "{cut}");
}

/// The seed reloads the leader's configuration, and then cuts the power of both followers.
#[test]
fn agents_survive_a_fixed_seed() {
    let args = ["--seed", "13", "--duration", "20s"];
    run_on("agents_survive_a_fixed_seed", Ok(hasup_binary().to_owned()), &args, &[]);
}

#[test]
#[ignore = "full"]
fn agents_pass_every_schedule() {
    run_all_schedules("agents_pass_every_schedule", &Ok(hasup_binary().to_owned()), "operations.chaos");
}

#[test]
#[ignore = "full"]
fn consul_itself_passes_every_schedule() {
    let consul = tool_bin_dir("consul").map(|bin| bin.join("consul"));
    run_all_schedules("consul_itself_passes_every_schedule", &consul, "operations_for_consul.chaos");
}

#[test]
#[ignore = "full"]
fn green_health_without_a_quorum_is_detected_in_0_15_0() {
    let name = "green_health_without_a_quorum_is_detected_in_0_15_0";
    run_on(name, earlier_release("0.15.0"), &["--schedule", "quorum_is_lost.chaos"], &["status_true"]);
}

#[test]
#[ignore = "full"]
fn second_lock_holder_is_detected_in_0_15_0() {
    let name = "second_lock_holder_is_detected_in_0_15_0";
    run_on(name, earlier_release("0.15.0"), &["--schedule", "holder_is_cut.chaos"], &["lock_exclusive", "status_true"]);
}
