//! Tests chaos runs with features. The schedules in `feature-schedules` must pass, and their checkers must expose the
//! known defects of release 0.15.0. Only `defects_are_found` is for a program with added defects. The schedules with
//! `break` steps or zones are there too, as they are not simulated either.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hasup_chaos::capabilities::MachineCapabilities;
use hasup_chaos_schedule::kinds::MachineCapability;
use raft_tests::program::{
    earlier_release, hasup_binary, lock_timing_tests, namespace_skip_reason, postgres_skip_reason, skip, tool_bin_dir,
};
use serde_json::Value;

/// The checkers that the tests here prove on nodes with a defect, instead of a mutation.
pub(crate) const PROVEN_CHECKERS: [&str; 8] = [
    "backups_restore",
    "access_rules_hold",
    "edited_file_kept",
    "replicas_passive",
    "status_true",
    "notified",
    "pool_rows",
    "operations_end",
];

/// A program whose check always passes, which adds no receiver, whose rotation of the CA does not end, and whose
/// replicas join as data nodes.
const DEFECTIVE_HASUP: &str = r#"#!/bin/sh
case " $* " in
*" check "* | *" notify add "*) echo {} && exit ;;
*" ca rotate "*) set -- $(echo "$@" | sed 's/--overlap 2s/--overlap 30d/') ;;
" join "*) set -- "$@" --mode auto ;;
esac
exec "$(dirname "$(readlink -f "$0")")/hasup" "$@"
"#;

fn skip_reason() -> Option<String> {
    let missing = ["/usr/bin/pgbackrest", "/usr/sbin/pgbouncer"].into_iter().find(|it| !Path::new(it).is_file());
    let needs = [MachineCapability::Disks, MachineCapability::Services];
    postgres_skip_reason()
        .or_else(namespace_skip_reason)
        .or_else(|| missing.map(|program| format!("{program} is not installed")))
        .or_else(|| MachineCapabilities::detect().lacks(&needs).map(str::to_owned))
}

fn schedule_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("cluster/feature-schedules/{name}.chaos"))
}

/// Runs `hasup chaos run` with these arguments. Panics and keeps the report unless `is_expected` accepts it.
fn assert_run(words: &[&str], is_expected: impl Fn(&Value) -> bool) {
    let _alone = lock_timing_tests();
    let dir = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
    let mut command = Command::new("timeout");
    command.args(["--foreground", crate::RUN_TIMEOUT_SECONDS]).arg(hasup_binary());
    command.args(["chaos", "run", "--json"]).args(words).arg("--report").arg(dir.path());
    let output = command.stdin(Stdio::null()).output().unwrap();
    println!("{}", String::from_utf8_lossy(&output.stderr));
    let last = String::from_utf8_lossy(&output.stdout).lines().last().unwrap_or_default().to_owned();
    if !is_expected(&serde_json::from_str(&last).unwrap_or_default()) {
        panic!("{last}\njournals and logs are in {}", dir.keep().display());
    }
}

/// Returns the number of violations that `checker` found, or `None` if it did not run.
fn violations(report: &Value, checker: &str) -> Option<u64> {
    report["verdicts"].as_array()?.iter().find(|verdict| verdict["checker"] == checker)?["violations"].as_u64()
}

/// Asserts that `checker` passes the schedule `name` on this release, and finds a violation on 0.15.0.
fn assert_only_0_15_0_violates(name: &str, checker: &str) {
    if let Some(why) = skip_reason() {
        return skip(name, &why);
    }
    let old = match earlier_release("0.15.0") {
        Ok(old) => old,
        Err(why) => return skip(name, &why),
    };
    let path = schedule_path(name);
    let (schedule, old) = (path.to_str().unwrap(), old.to_str().unwrap());
    assert_run(&["--schedule", schedule], crate::is_ok_apart_from_timing);
    assert_run(&["--schedule", schedule, "--node-binary", old], |report| violations(report, checker) > Some(0));
}

#[test]
fn short_seed_with_all_features_passes() {
    if let Some(why) = skip_reason() {
        return skip("short_seed_with_all_features_passes", &why);
    }
    let checkers = ["status_true", "notified", "backups_restore", "access_rules_hold", "pool_rows", "operations_end"];
    assert_run(&["--features", "--seed", "43", "--duration", "12s"], |report| {
        crate::is_ok_apart_from_timing(report) && checkers.iter().all(|checker| violations(report, checker) == Some(0))
    });
}

#[test]
#[ignore = "full"]
fn destroyed_file_of_0_15_0_is_found() {
    assert_only_0_15_0_violates("edit_during_takeover", "edited_file_kept");
}

#[test]
#[ignore = "full"]
fn updates_and_restores_lose_nothing_and_report_their_outcome() {
    if let Some(why) = skip_reason() {
        return skip("updates_and_restores_lose_nothing_and_report_their_outcome", &why);
    }
    for name in ["update_and_restore", "restore_is_interrupted", "restore_is_interrupted_too_late"] {
        assert_run(&["--schedule", schedule_path(name).to_str().unwrap()], crate::is_ok_apart_from_timing);
    }
}

#[test]
#[ignore = "full"]
fn major_upgrade_and_roll_back_lose_nothing() {
    let versions = tool_bin_dir("postgresql-18").and(tool_bin_dir("postgresql-16"));
    let bin_dir = match skip_reason().map_or(versions, Err) {
        Ok(bin_dir) => bin_dir,
        Err(why) => return skip("major_upgrade_and_roll_back_lose_nothing", &why),
    };

    let settings = tempfile::NamedTempFile::new().unwrap();
    fs::write(&settings, format!("[postgres]\nbin_dir = {bin_dir:?}\n")).unwrap();
    let schedule = schedule_path("major_upgrades_meet_faults");
    let words = ["--schedule", schedule.to_str().unwrap(), "--settings", settings.path().to_str().unwrap()];
    assert_run(&words, crate::is_ok_apart_from_timing);
}

#[test]
#[ignore = "full"]
fn pool_warns_until_its_clients_can_log_in_again() {
    if let Some(why) = skip_reason() {
        return skip("pool_warns_until_its_clients_can_log_in_again", &why);
    }
    assert_run(&["--schedule", schedule_path("pool_reconnects").to_str().unwrap()], crate::is_ok_apart_from_timing);
}

#[test]
#[ignore = "full"]
fn only_voter_reports_that_it_may_be_cut_off() {
    if let Some(why) = skip_reason() {
        return skip("only_voter_reports_that_it_may_be_cut_off", &why);
    }
    assert_run(&["--schedule", schedule_path("only_voter_is_cut").to_str().unwrap()], crate::is_ok_apart_from_timing);
}

#[test]
#[ignore = "full"]
fn restart_in_a_snapshot_may_move_the_role_again() {
    if let Some(why) = skip_reason() {
        return skip("restart_in_a_snapshot_may_move_the_role_again", &why);
    }
    assert_run(&["--schedule", schedule_path("restart_is_reverted").to_str().unwrap()], crate::is_ok_apart_from_timing);
}

#[test]
#[ignore = "full"]
fn check_on_a_frozen_node_names_its_pool() {
    if let Some(why) = skip_reason() {
        return skip("check_on_a_frozen_node_names_its_pool", &why);
    }
    assert_run(
        &["--schedule", schedule_path("node_with_a_pool_is_frozen").to_str().unwrap()],
        crate::is_ok_apart_from_timing,
    );
}

#[test]
#[ignore = "full"]
fn fence_of_a_thawed_node_does_not_stall_the_machine() {
    if let Some(why) = skip_reason() {
        return skip("fence_of_a_thawed_node_does_not_stall_the_machine", &why);
    }
    let schedule = schedule_path("active_is_frozen_repeatedly");
    assert_run(&["--schedule", schedule.to_str().unwrap()], |report| report["ok"] == true);
}

#[test]
#[ignore = "full"]
fn ruined_archive_of_0_15_0_is_found() {
    assert_only_0_15_0_violates("machines_are_reverted", "backups_restore");
}

#[test]
#[ignore = "full"]
fn ignored_reject_rule_of_0_15_0_is_found() {
    assert_only_0_15_0_violates("new_node_rejects", "access_rules_hold");
}

#[test]
#[ignore = "full"]
fn false_status_missing_notification_lost_row_and_endless_operation_are_found() {
    if let Some(why) = skip_reason() {
        return skip("false_status_missing_notification_lost_row_and_endless_operation_are_found", &why);
    }
    assert_defective_program_violates("defects_are_found", &PROVEN_CHECKERS[4..]);
}

/// Asserts that each of `checkers` finds a violation if the nodes of the schedule `name` run [`DEFECTIVE_HASUP`].
fn assert_defective_program_violates(name: &str, checkers: &[&str]) {
    let dir = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
    let (program, schedule) = (dir.path().join("defective"), schedule_path(name));
    fs::copy(hasup_binary(), dir.path().join("hasup")).unwrap();
    fs::write(&program, DEFECTIVE_HASUP).unwrap();
    for path in [dir.path(), &program] {
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }
    assert_run(&["--schedule", schedule.to_str().unwrap(), "--node-binary", program.to_str().unwrap()], |report| {
        checkers.iter().all(|checker| violations(report, checker) > Some(0))
    });
}

#[test]
#[ignore = "full"]
fn loss_of_a_zone_loses_no_row_and_a_synchronous_replica_is_found() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("loss_of_a_zone_loses_no_row_and_a_synchronous_replica_is_found", &why);
    }
    assert_run(&["--schedule", schedule_path("zone_is_lost").to_str().unwrap()], |report| {
        crate::is_ok_apart_from_timing(report) && violations(report, "replicas_passive") == Some(0)
    });
    assert_defective_program_violates("zone_is_lost", &["replicas_passive"]);
}

/// Asserts that the schedule `name` passes, and that `successor_serves` has judged a move of the role in it.
fn assert_broken_standby_is_avoided(name: &str) {
    let lacks_compiler = || MachineCapabilities::detect().lacks(&[MachineCapability::Compiler]).map(str::to_owned);
    if let Some(why) = skip_reason().or_else(lacks_compiler) {
        return skip(name, &why);
    }
    assert_run(&["--schedule", schedule_path(name).to_str().unwrap()], |report| {
        crate::is_ok_apart_from_timing(report) && violations(report, "successor_serves") == Some(0)
    });
}

#[test]
#[ignore = "full"]
fn failover_avoids_a_bad_page() {
    assert_broken_standby_is_avoided("standby_has_a_bad_page");
}

#[test]
#[ignore = "full"]
fn switchover_avoids_a_short_file() {
    assert_broken_standby_is_avoided("standby_has_a_short_file");
}

#[test]
#[ignore = "full"]
fn failover_avoids_a_missing_library_and_stuck_replay() {
    assert_broken_standby_is_avoided("standby_lacks_library_and_replay");
}

#[test]
#[ignore = "full"]
fn shutdown_avoids_a_full_disk_for_files() {
    assert_broken_standby_is_avoided("standby_has_no_space_for_files");
}

#[test]
#[ignore = "full"]
fn failover_avoids_an_address_without_a_link() {
    assert_broken_standby_is_avoided("standby_has_no_link");
}
