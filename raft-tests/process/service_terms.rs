//! Tests that services stop, start and exit on their own terms, and that a kill is reported.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use raft_tests::program::skip;
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::Value;

use crate::files::declare_uploads;
use crate::node::{TOLERANT_LEASE, TestNode, form_cluster, problem_with_code, subnet_skip_reason};
use crate::root::DropInCleanup;
use crate::services::RootProcess;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A stub `systemctl` for a unit that saves its state into the mirrored directory when it stops. It begins once the
/// file `go` exists, and takes the seconds that this file states.
const SLOW_UNIT: &str = r#"#!/bin/sh
cd FOLDER
case "$1 $2" in
"show "*)
    if [ -e up ]; then echo ActiveState=active; else echo ActiveState=inactive; fi
    printf 'ControlGroup=/none\nResult=success\nTimeoutStopUSec=1min 30s\n' ;;
start*) touch up; echo >>starts ;;
"stop --no-block") rm -f up ;;
stop*)
    touch stopping
    until [ -s go ]; do [ -e stopping ] || exit; sleep 0.05; done
    sleep $(cat go); install -o nobody go uploads/saved-$(cat go); rm up stopping go ;;
esac
"#;

/// A stub `systemctl` for a unit with `Restart=always` that exits after 1.2 s, with the result in the file `result`.
const BATCH_UNIT: &str = r#"#!/bin/sh
cd FOLDER
case "$1" in
show)
    if [ -e up ]; then printf 'ActiveState=active\nMainPID=%s\n' $(cat up); else echo ActiveState=inactive; fi
    printf 'ControlGroup=/none\nResult=%s\nRestartUSec=100ms\n' $(cat result) ;;
cat) printf '[Service]\nRestart=always\n'; cat /etc/systemd/system/$3.d/50-hasup.conf ;;
start)
    setsid sh -c 'echo $$ >up; sleep 1.2; rm up' >/dev/null 2>&1 &
    until [ -s up ]; do sleep 0.01; done; echo >>starts ;;
esac
"#;

fn path(node: &TestNode, name: &str) -> PathBuf {
    node.folder.path().join(name)
}

fn declare(node: &TestNode, text: &str) {
    let file = path(node, "declared.toml");
    let before = if file.exists() { fs::read_to_string(&file).unwrap() } else { String::new() };
    fs::write(file, before + text).unwrap();
}

/// Declares the active-only service `name` as a unit that the script `systemctl` plays.
fn declare_unit(node: &TestNode, name: &str, systemctl: &str) -> DropInCleanup {
    let folder = node.folder.path();
    fs::create_dir(folder.join("bin")).unwrap();
    fs::write(folder.join("bin/systemctl"), systemctl.replace("FOLDER", folder.to_str().unwrap())).unwrap();
    fs::set_permissions(folder.join("bin/systemctl"), Permissions::from_mode(0o755)).unwrap();
    let unit = format!("{}.service", folder.file_name().unwrap().display());
    declare(node, &format!("[[service]]\nname = '{name}'\nunit = '{unit}'\nruns = 'active'\n"));
    DropInCleanup(Path::new("/etc/systemd/system").join(format!("{unit}.d")))
}

fn declare_command(node: &TestNode, name: &str, script: &str, more: &str) {
    let command = format!("command = ['/bin/sh', '-c', '''{script}''']\nuser = 'nobody'");
    declare(node, &format!("[[service]]\nname = '{name}'\nruns = 'active'\n{command}\n{more}\n"));
}

fn service<'a>(status: &'a Value, name: &str) -> &'a Value {
    status["services"].as_array().into_iter().flatten().find(|one| one["name"] == name).unwrap_or(&Value::Null)
}

fn starts(node: &TestNode) -> usize {
    fs::read_to_string(path(node, "starts")).unwrap_or_default().len()
}

fn check_slow_stop(subnet: u8, has_database: bool) {
    let flags = [&TOLERANT_LEASE[..], if has_database { &[] } else { &["--no-postgres"] }].concat();
    let mut nodes = form_cluster(TestNode::three_in_subnet(subnet), &flags);
    let _drop_ins = nodes.each_ref().map(|node| {
        declare_uploads(node);
        declare_command(node, "queue", "exec sleep 1000", "");
        declare_command(node, "stubborn", "trap \"\" TERM; exec sleep 1000", "stop_within = '1s'");
        let drop_in = declare_unit(node, "store", SLOW_UNIT);
        declare(node, "after = ['queue']\n");
        drop_in
    });
    let _roots = nodes.each_ref().map(RootProcess::start);
    let [old, new, other] = &mut nodes;
    let begin_switchover = |to: &TestNode| {
        old.wait_for_status("its services", |status| {
            ["store", "stubborn"].iter().all(|name| service(status, name)["state"] == "running")
        });
        let mut command = new.command(&["switchover", &to.name]);
        let command = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        wait_until(TIMEOUT, || require!(path(old, "stopping").exists(), "no stop: {}", old.log()));
        command
    };

    // A switchover that loses its target lets the stop finish, and starts the services again.
    let mut abandoned = begin_switchover(other);
    old.wait_for_status("a killed service", |status| service(status, "stubborn")["state"] == "stopped");
    other.kill();
    old.wait_for_status("a restarted service", |status| service(status, "stubborn")["state"] == "running");
    fs::write(path(old, "go"), "0").unwrap();
    wait_until(TIMEOUT, || require!(starts(old) == 2, "the unit has not started again"));
    assert!(path(old, "uploads/saved-0").exists());
    old.json(&["switchover", "--cancel"]);
    assert_eq!(abandoned.wait().unwrap().code(), Some(3));

    // The unit takes longer than the 10 s of a shutdown. Meanwhile the cluster serves, and its dependency runs.
    let switchover = begin_switchover(new);
    fs::write(path(old, "go"), "11").unwrap();
    let status = old.wait_for_status("a killed service", |status| service(status, "stubborn")["state"] == "stopped");
    assert!(status["active_ready"] == true && status["services_ready"] == false, "{status}");
    assert_eq!(service(&status, "queue")["state"], "running");
    if has_database {
        old.sql("create table written_during_the_stop ()");
    }
    let output = switchover.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    new.wait_for_status("its services", |status| service(status, "store")["state"] == "running");
    assert!(path(new, "uploads/saved-11").exists(), "the saved state has not arrived");

    let kill = format!("service stubborn on {} was killed", old.name);
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.contains(&kill) && !said.contains("service store"), "{said}");
    assert!(new.hasup(&["history"]).out.contains("stubborn"));
    new.wait_for_status("the kill as a problem", |status| {
        problem_with_code(status, "declared_service").is_some_and(|problem| problem.to_string().contains(&kill))
    });
}

#[test]
#[ignore = "full"]
fn switchover_waits_for_a_slow_unit_and_reports_a_kill() {
    if let Some(why) = subnet_skip_reason() {
        return skip("switchover_waits_for_a_slow_unit_and_reports_a_kill", &why);
    }
    check_slow_stop(197, true);
}

#[test]
#[ignore = "full"]
fn switchover_without_a_database_waits_for_a_slow_unit_and_reports_a_kill() {
    if let Some(why) = subnet_skip_reason() {
        return skip("switchover_without_a_database_waits_for_a_slow_unit_and_reports_a_kill", &why);
    }
    check_slow_stop(198, false);
}

#[test]
fn successful_exit_of_a_restarting_unit_is_no_failure() {
    if let Some(why) = subnet_skip_reason() {
        return skip("successful_exit_of_a_restarting_unit_is_no_failure", &why);
    }
    let [mut node, ..] = TestNode::three_in_subnet(199);
    node.start(&["--no-postgres", TOLERANT_LEASE[0], TOLERANT_LEASE[1]]);
    fs::write(path(&node, "result"), "success").unwrap();
    let _drop_in = declare_unit(&node, "batch", BATCH_UNIT);
    let _root = RootProcess::start(&node);

    wait_until(TIMEOUT, || require!(starts(&node) >= 4, "the unit is not started again"));
    assert_eq!(service(&node.json(&["status"]), "batch")["failures"], 0);

    fs::write(path(&node, "result"), "exit-code").unwrap();
    node.wait_for_status("a failure", |status| service(status, "batch")["failures"].as_u64() > Some(0));
}

#[test]
fn start_within_limits_the_time_to_pass_the_check() {
    if let Some(why) = subnet_skip_reason() {
        return skip("start_within_limits_the_time_to_pass_the_check", &why);
    }
    let [mut node, ..] = TestNode::three_in_subnet(196);
    node.start(&["--no-postgres", TOLERANT_LEASE[0], TOLERANT_LEASE[1]]);
    let more = "start_within = '2s'\ncheck = { command = ['/bin/false'], user = 'nobody' }";
    declare_command(&node, "slow", "exec sleep 1000", more);
    let _root = RootProcess::start(&node);

    let status = node.wait_for_status("a failure or an invalid declaration", |status| {
        service(status, "slow")["failure"].is_string() || status["mistakes"].is_array()
    });
    assert!(service(&status, "slow")["failure"].to_string().contains("did not pass its check within 2 s"), "{status}");
}
