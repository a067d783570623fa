//! Tests that `hasup check` reports the true state of every kind of declared resource. A table lists what is broken on
//! which node, and what every node must report until it is repaired. A script replaces `systemctl` if the machine has
//! no systemd, and each test has its own network namespace.

use std::fs::{self, Permissions};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use raft_tests::http::HttpRequest;
use raft_tests::program::{
    NEEDS_IPV4, acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip, uses_ipv6,
};
use raft_tests::require;
use raft_tests::wait::wait_until;

use crate::node::{
    CommandOutput, TOLERANT_LEASE, TestNode, assert_reported_across_restart, is_healthy_cluster, start_cluster,
};
use crate::services::RootProcess;

/// Timeout for `hasup check` to show the expected result. A failed service is still reported for a minute after it has
/// recovered, and the machine may be busy.
const CHECK_TIMEOUT: Duration = Duration::from_secs(180);

/// A fault of one declared resource on one node, with the message that `hasup check` must print for it.
struct DeclaredFault {
    node: usize,
    /// The name of a marker file that exists in the node's directory while the fault is active.
    marker_file: &'static str,
    /// The expected message, with `{}` in place of the node's name.
    message: &'static str,
}

const fn declared_fault(node: usize, broken_by: &'static str, said: &'static str) -> DeclaredFault {
    DeclaredFault { node, marker_file: broken_by, message: said }
}

/// The faults to inject. Node 0 is the active node.
const FAULTS: [DeclaredFault; 11] = [
    declared_fault(0, "no-needed", "service needed on {} has failed"),
    declared_fault(0, "worker-fails", "service worker on {} has failed"),
    declared_fault(0, "hook-fails", "hook tell on {} has failed: it ended with status 1"),
    declared_fault(
        0,
        "no-network",
        "address front does not lead to {}, although it should: this machine has no interface a0",
    ),
    declared_fault(1, "no-network", "address front could not move to {}: this machine has no interface a0"),
    declared_fault(1, "no-needed", "service needed could not start on {}: "),
    declared_fault(1, "no-unit", "service unit on {} has failed"),
    declared_fault(1, "mistake", "the declarations on {} have mistakes"),
    declared_fault(2, "no-needed", "service needed could not start on {}: "),
    declared_fault(2, "no-place", "service worker could not start on {}: the directory "),
    declared_fault(2, "no-key", "files keys on {}: "),
];

const SYSTEMCTL_STUB: &str = r#"#!/bin/sh
cd FOLDER
case "$*" in *--property=ControlGroup) echo; exit;; esac
case $1 in
show)
    if [ -e no-unit ]; then echo LoadState=not-found; else echo LoadState=loaded; fi
    if [ -e up ]; then echo ActiveState=active; else echo ActiveState=inactive; fi
    printf 'Id=UNIT\nControlGroup=\nSlice=-.slice\nSubState=dead\nResult=success\n' ;;
start) if [ -e no-unit ]; then echo "Unit UNIT not found." >&2; exit 5; else touch up; fi ;;
stop) rm -f up ;;
esac
"#;

fn sh(script: &str) {
    let done = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(done.status.success(), "{script}: {}", String::from_utf8_lossy(&done.stderr));
}

fn write_program(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
}

/// The directory of systemd's runtime units, which do not survive a reboot.
const RUNTIME_UNIT_DIR: &str = "/run/systemd/system";

fn unit_name(node: &TestNode) -> String {
    format!("hasup-probe-{}.service", node.name)
}

/// Installs or removes a test unit. Does nothing on a machine without systemd.
fn set_unit(unit: &str, is_there: bool) {
    let path = Path::new(RUNTIME_UNIT_DIR).join(unit);
    if is_there == path.exists() || !Path::new(RUNTIME_UNIT_DIR).exists() {
        return;
    }
    match is_there {
        true => fs::write(&path, "[Service]\nExecStart=/bin/sleep 1000\n").unwrap(),
        false => sh(&format!("systemctl stop {unit} || true; rm {}", path.display())),
    }
    sh("systemctl daemon-reload");
}

/// Removes the test's systemd units when dropped.
struct UnitCleanup([String; 3]);

impl Drop for UnitCleanup {
    fn drop(&mut self) {
        self.0.iter().for_each(|unit| set_unit(unit, false));
    }
}

/// Declares services, a hook, an address and a mirrored directory on `node`, whose index is `number`.
fn declare(node: &TestNode, number: usize) {
    let folder = node.folder.path();
    fs::create_dir(folder.join("bin")).unwrap();
    let here = folder.display().to_string();
    let unit = unit_name(node);
    if !Path::new(RUNTIME_UNIT_DIR).exists() {
        write_program(&folder.join("bin/systemctl"), &SYSTEMCTL_STUB.replace("FOLDER", &here).replace("UNIT", &unit));
    }
    let text = format!(
        "[[service]]\nname = \"needed\"\nruns = \"active\"\nrequired = true\nuser = \"nobody\"\ncommand = [\"{here}/needed\"]\n\
         [[service]]\nname = \"worker\"\nruns = \"active\"\nuser = \"nobody\"\ndirectory = \"{here}/place\"\n\
         command = [\"/bin/sh\", \"-c\", \"test ! -e {here}/worker-fails && exec sleep 1000\"]\n\
         [[service]]\nname = \"unit\"\nruns = \"everywhere\"\nunit = \"{unit}\"\n\
         [[hook]]\nname = \"tell\"\non = \"active\"\nuser = \"nobody\"\ncommand = [\"/usr/bin/test\", \"!\", \"-e\", \"{here}/hook-fails\"]\n\
         [[address]]\nname = \"front\"\nip = \"10.9.0.10{number}/24\"\ninterface = \"a0\"\n\
         [[files]]\nname = \"keys\"\npath = \"{here}/keys\"\n"
    );
    fs::write(folder.join("declared.toml"), text).unwrap();
    fs::create_dir(folder.join("keys")).unwrap();
}

/// Sets up everything that the declarations of `node` need, except what a marker file in its directory breaks.
fn apply_faults(node: &TestNode) {
    let folder = node.folder.path();
    let is = |broken_by: &str| folder.join(broken_by).exists();
    let program = folder.join("needed");
    match is("no-needed") {
        true => drop(fs::remove_file(&program)),
        false => write_program(&program, "#!/bin/sh\nexec sleep 1000\n"),
    }
    set_unit(&unit_name(node), !is("no-unit"));
    if !is("no-place") {
        fs::create_dir_all(folder.join("place")).unwrap();
    }
    if !is("no-key") {
        fs::write(folder.join("root.key"), "5a".repeat(32)).unwrap();
    }
    let declared = folder.join("declared.toml");
    let text = fs::read_to_string(&declared).unwrap().replace("mistake\n", "");
    fs::write(declared, if is("mistake") { text + "mistake\n" } else { text }).unwrap();
}

/// Polls `hasup check` on every node until the result satisfies `is_so`.
fn wait_for_check_on_all(nodes: &[TestNode; 3], what: &str, is_so: impl Fn(&CommandOutput) -> bool) {
    // The nodes share one timeout.
    let mut pending = nodes.iter().peekable();
    wait_until(CHECK_TIMEOUT, || {
        while let Some(node) = pending.peek() {
            let output = node.hasup(&["check"]);
            require!(is_so(&output), "{what} on {}: {output:?}", node.name)?;
            pending.next();
        }
        Ok(())
    });
}

fn fetch_metrics(node: &TestNode) -> String {
    HttpRequest::new(&node.api_address(), "GET /metrics").send().unwrap().text()
}

fn break_and_repair_declarations() {
    sh("ip link set lo up");
    let mut nodes = start_cluster(111, &[]);
    let _units = UnitCleanup(nodes.each_ref().map(unit_name));
    let said = |row: &DeclaredFault| row.message.replace("{}", &nodes[row.node].name);
    for (number, node) in nodes.iter().enumerate() {
        declare(node, number);
        for row in FAULTS.iter().filter(|row| row.node == number && row.marker_file != "mistake") {
            fs::write(node.folder.path().join(row.marker_file), "").unwrap();
        }
        apply_faults(node);
    }
    // The active node would hand over the role at once if it did not yet know that the other nodes lack the service
    // too.
    let others = [RootProcess::start(&nodes[1]), RootProcess::start(&nodes[2])];
    let lacking = [said(&FAULTS[5]), said(&FAULTS[8])];
    wait_for_check_on_all(&nodes, "what the others lack", |ended| lacking.iter().all(|said| ended.out.contains(said)));
    let [second, third] = others;
    let mut roots = [RootProcess::start(&nodes[0]), second, third];
    nodes[1]
        .wait_for_status("what is declared", |status| status["services"].as_array().is_some_and(|all| all.len() == 3));
    fs::write(nodes[1].folder.path().join("mistake"), "").unwrap();
    apply_faults(&nodes[1]);
    roots[1].reload();

    // Every node reports all faults, the most severe first.
    let all: Vec<String> = FAULTS.iter().map(said).collect();
    wait_for_check_on_all(&nodes, "all that is broken", |ended| {
        ended.code == Some(2)
            && ended.out.starts_with(&format!("HASUP CRITICAL: {}", all[0]))
            && all.iter().all(|said| ended.out.contains(said))
    });
    let first = nodes[0].name.clone();
    let line = |is_ok: u8| format!("hasup_declared_ok{{node=\"{first}\",kind=\"service\",name=\"worker\"}} {is_ok}");
    assert!(fetch_metrics(&nodes[2]).contains(&line(0)), "{}", fetch_metrics(&nodes[2]));
    // No other node could run the required service, so a switchover needs `--force`.
    for to in [&["switchover"][..], &["switchover", &nodes[1].name]] {
        let refused = nodes[0].hasup(to);
        let words = [nodes[1].name.as_str(), "service needed: ", "--force"];
        assert!(refused.code != Some(0) && words.iter().all(|word| refused.err.contains(word)), "{refused:?}");
    }
    assert_eq!(nodes[2].json(&["status"])["active"], nodes[0].name.as_str());

    // After the repair, no node reports a fault.
    sh("ip link add a0 type veth peer name b0; ip link set a0 up; ip link set b0 up; ip addr add 10.9.0.1/24 dev a0");
    for (number, node) in nodes.iter().enumerate() {
        for row in FAULTS.iter().filter(|row| row.node == number) {
            fs::remove_file(node.folder.path().join(row.marker_file)).unwrap();
        }
        apply_faults(node);
        roots[number].reload();
        let is_up = |service: &serde_json::Value| service["state"] != "failed";
        node.wait_for_status("its services", |status| {
            status["services"].as_array().is_some_and(|all| all.iter().all(is_up))
        });
    }
    let is_well = |ended: &CommandOutput| ended.code == Some(0);
    wait_for_check_on_all(&nodes, "a passing check", is_well);
    assert!(fetch_metrics(&nodes[2]).contains(&line(1)), "{}", fetch_metrics(&nodes[2]));

    // A missing `hasup root` process is reported too.
    roots[2].kill();
    let gone = format!("hasup-root does not run on {}", nodes[2].name);
    wait_for_check_on_all(&nodes, "no process for it", |ended| ended.code == Some(1) && ended.out.contains(&gone));
    // A new daemon cannot ask that process what is declared, and reads the file.
    let declared_dir = nodes[2].folder.path().to_owned();
    nodes[2].environment.push(("HASUP_DECLARED_DIR", declared_dir));
    assert_reported_across_restart(&mut nodes, 2, &gone, Duration::from_secs(22));
    roots[2] = RootProcess::start(&nodes[2]);
    wait_for_check_on_all(&nodes, "the process is back", is_well);

    // With `--force`, the role moves to a node that cannot run the required service.
    fs::remove_file(nodes[1].folder.path().join("needed")).unwrap();
    wait_for_check_on_all(&nodes, "what a standby lacks", |ended| ended.code == Some(1) && ended.out.contains(&all[5]));
    let to = nodes[1].name.as_str();
    nodes[0].hasup(&["switchover", to]).assert_fails(3, &["service needed: ", "--force"]);
    nodes[0].json(&["switchover", to, "--force"]);
    nodes[2].wait_for_status("the one that was named", |status| status["active"] == to);
}

#[test]
#[ignore = "full"]
fn check_reports_broken_declarations_until_they_are_repaired() {
    let name = "check_reports_broken_declarations_until_they_are_repaired";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    // A private network namespace for this thread and the processes that it starts.
    let played = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        break_and_repair_declarations();
    });
    if let Err(panic) = played.join() {
        std::panic::resume_unwind(panic);
    }
}

/// Checks that `hasup check` agrees with what a client of a virtual IP sees, when one of three nodes listens only on
/// its own address.
fn move_an_address_to_a_node_that_does_not_listen() {
    sh("ip link set lo up");
    let mut nodes = [111, 112, 113].map(TestNode::new);
    let listen_everywhere = |node: &TestNode| {
        fs::write(node.folder.path().join("node.toml"), "postgres.listen = [\"0.0.0.0\"]\n").unwrap();
    };
    nodes[..2].iter().for_each(listen_everywhere);
    let [one, two, three] = &mut nodes;
    let started = one.start(&TOLERANT_LEASE);
    let token = started["join_token"].as_str().unwrap();
    two.join(one, token);
    three.join(one, token);
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    for node in &nodes {
        let declared = "[[address]]\nname = \"front\"\nip = \"10.9.0.100/24\"\ninterface = \"a0\"\n";
        fs::write(node.folder.path().join("declared.toml"), declared).unwrap();
    }
    // Each `hasup root` has its own network namespace, so that none sees the address in use by another.
    let network = "ip link set lo up; ip link add a0 type veth peer name b0; ip link set a0 up; ip link set b0 up; \
                   ip addr add 10.9.0.1/24 dev a0";
    let _roots = nodes.each_ref().map(|node| RootProcess::start_in_network_namespace(node, network));
    sh("ip addr add 10.9.0.100/32 dev lo");
    let connects = |node: &TestNode| TcpStream::connect(("10.9.0.100", node.ports[2])).is_ok();
    assert_eq!(nodes.each_ref().map(connects), [true, true, false]);

    let said = "PostgreSQL on n113 does not listen at the address front (10.9.0.100), but it does on n11";
    wait_for_check_on_all(&nodes, "a warning", |ended| ended.code == Some(1) && ended.out.contains(said));
    nodes[0].hasup(&["switchover", "n113"]).assert_fails(3, &[said, "--force"]);
    nodes[0].json(&["switchover", "n113", "--force"]);
    let critical = format!("HASUP CRITICAL: {said}");
    wait_for_check_on_all(&nodes, "a critical verdict", |ended| {
        ended.code == Some(2) && ended.out.starts_with(&critical)
    });

    // Follow the advice.
    listen_everywhere(&nodes[2]);
    nodes[2].stop();
    nodes[2].run();
    wait_for_check_on_all(&nodes, "a passing check", |ended| ended.code == Some(0) && connects(&nodes[2]));
}

#[test]
#[ignore = "full"]
fn check_reports_an_address_at_which_postgresql_does_not_listen_on_every_node() {
    let name = "check_reports_an_address_at_which_postgresql_does_not_listen_on_every_node";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let _place = acquire_test_slot();
    let played = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        move_an_address_to_a_node_that_does_not_listen();
    });
    if let Err(panic) = played.join() {
        std::panic::resume_unwind(panic);
    }
}
