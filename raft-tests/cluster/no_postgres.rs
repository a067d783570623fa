//! Tests the demo and the chaos commands for a cluster without PostgreSQL, with this machine's PostgreSQL hidden.

use std::process::{Command, Stdio};

use raft_tests::program::{hasup_binary, lock_timing_tests, namespace_skip_reason, skip};
use serde_json::Value;

/// Hides PostgreSQL's programs and its user, and runs its arguments. It needs a mount namespace of its own. `/etc` is
/// a copy, so that the user `hasup` is created only there.
const HIDE_POSTGRES: &str = r#"set -e
    mount -t tmpfs tmpfs /dev/shm && cp -a /etc /dev/shm/etc && mount --bind /dev/shm/etc /etc
    sed -i '/^postgres:/d' /etc/passwd /etc/group
    [ ! -d /usr/lib/postgresql ] || mount -t tmpfs tmpfs /usr/lib/postgresql
    exec "$@""#;

/// Returns a command that runs hasup for at most `seconds`, as on a machine that has no PostgreSQL.
pub(crate) fn command_without_postgres(seconds: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", HIDE_POSTGRES, "sh", "timeout", "--foreground", seconds]);
    command.arg(hasup_binary()).stdin(Stdio::null());
    command
}

/// Runs a command with `--json`, asserts that its output mentions no database, and returns its last line.
pub(crate) fn finish(mut command: Command) -> Value {
    let output = command.output().unwrap();
    let (json, progress) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    println!("{progress}");
    let report: Value = serde_json::from_str(json.lines().last().unwrap_or_default()).expect("a report");
    assert_eq!(output.status.success(), report["ok"] == true, "{}: {report}", output.status);
    let text = format!("{progress}{json}").to_lowercase().replace("no-postgres", "").replace("no_database", "");
    assert!(!text.contains("postgres") && !text.contains("database"), "{text}");
    report
}

#[test]
#[ignore = "full"]
fn smoke_test_passes_on_a_machine_without_postgres() {
    if let Some(why) = namespace_skip_reason() {
        return skip("smoke_test_passes_on_a_machine_without_postgres", &why);
    }
    let _alone = lock_timing_tests();
    let mut command = command_without_postgres("120");
    command.args(["demo", "--no-postgres", "--smoke", "--json"]);
    let report = finish(command);
    assert_eq!(report["ok"], true, "{report}");
    let faults: Vec<&Value> = report["steps"].as_array().unwrap().iter().map(|step| &step["fault"]).collect();
    assert_eq!(faults, ["daemon_killed", "node_killed", "switchover"]);
}

#[test]
fn schedule_that_needs_a_database_is_refused_without_one() {
    let schedule = crate::schedules_dir().join("daemons_and_guards_are_killed.chaos");
    let mut command = Command::new(hasup_binary());
    let output = command.args(["chaos", "run", "--no-postgres", "--schedule"]).arg(schedule).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && error.contains("` needs a database"), "{output:?}");
}
