//! Test that an active-only service runs on one node at a time, through a switchover, a crash of `hasup root` and a
//! frozen machine.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hasup_chaos::process;
use nix::sys::signal::Signal;
use raft_tests::program::{NEEDS_IPV4, postgres_skip_reason, skip, uses_ipv6};
use serde_json::Value;

use crate::node::{TOLERANT_LEASE, TestNode, find_active, is_healthy_cluster, start_cluster};

/// The shell script of a required service, which fails if the file `broken` exists.
const REQUIRED_SERVICE_SCRIPT: &str = "test ! -e broken && exec sleep 1000";
/// The shell script of a service that logs its start, a timestamp every 20 ms, and the receipt of SIGTERM.
pub(crate) const WORKER_SCRIPT: &str = "trap 'echo asked >>worker; exit' TERM; echo began $HASUP_GENERATION >>worker; \
    while :; do date +%s%N >>worker; sleep 0.02; done";
/// The longest that services may run after a frozen machine resumes, before they are killed. On an idle machine it
/// takes a few milliseconds, and the schedule `services_follow` allows 50 ms.
const MAX_RUN_AFTER_THAW: Duration = Duration::from_secs(3);

/// The `hasup root` process of a test node. It is killed on drop.
pub(crate) struct RootProcess(Child);

impl Drop for RootProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

impl RootProcess {
    pub(crate) fn kill(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }

    pub(crate) fn freeze(&self) {
        process::send_signal(i32::try_from(self.0.id()), Signal::SIGSTOP);
    }

    /// Sends SIGHUP so that `hasup root` reloads the declarations.
    pub(crate) fn reload(&self) {
        process::send_signal(i32::try_from(self.0.id()), Signal::SIGHUP);
    }

    pub(crate) fn start(node: &TestNode) -> Self {
        Self::spawn(Command::new(&node.program), node)
    }

    /// Starts `hasup root` for `node` in a new network namespace, which `script` configures.
    pub(crate) fn start_in_network_namespace(node: &TestNode, script: &str) -> Self {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-ec", &format!("{script}\nexec \"$@\""), "sh"]).arg(&node.program);
        Self::spawn(command, node)
    }

    /// Runs `script` in the network namespace of this `hasup root` process, and returns its standard output.
    pub(crate) fn run_in_namespace(&self, script: &str) -> String {
        let pid = self.0.id().to_string();
        let done = Command::new("nsenter").args(["--target", &pid, "--net", "sh", "-ec", script]).output().unwrap();
        assert!(done.status.success(), "{script}: {done:?}");
        String::from_utf8(done.stdout).unwrap()
    }

    fn spawn(mut command: Command, node: &TestNode) -> Self {
        let folder = node.folder.path();
        command.arg("root").arg("--declared").arg(folder.join("declared.toml"));
        let owner = fs::metadata(node.data_dir()).ok().map(|found| std::os::unix::fs::MetadataExt::uid(&found).into());
        let owner = owner.and_then(|owner| nix::unistd::User::from_uid(owner).unwrap());
        let user = owner.as_ref().map_or("postgres", |owner| owner.name.as_str());
        command.arg("--services-dir").arg(folder.join("r-root")).args(["--user", user]);
        command.arg("--state-dir").arg(folder.join("r-state"));
        // Stubs in the node's `bin` directory take precedence over the machine's programs.
        let path = format!("{}:{}", folder.join("bin").display(), std::env::var("PATH").unwrap());
        command.env("PATH", path);
        let log = fs::File::options().create(true).append(true).open(folder.join("root.log")).unwrap();
        Self(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap())
    }
}

/// Declares services on `node`, each given as name, role, shell script and additional TOML fields.
pub(crate) fn declare_services(node: &TestNode, services: &[(&str, &str, &str, &str)]) {
    let out = node.folder.path().join("out-of-services");
    fs::create_dir(&out).unwrap();
    fs::set_permissions(&out, Permissions::from_mode(0o777)).unwrap();
    let service = |(name, runs, script, more): &(&str, &str, &str, &str)| {
        format!(
            "[[service]]\nname = \"{name}\"\nruns = \"{runs}\"\ncommand = [\"/bin/sh\", \"-c\", \"\"\"{script}\"\"\"]\nuser = \"nobody\"\n\
             directory = \"{}\"\n{more}\n",
            out.display()
        )
    };
    let text: String = services.iter().map(service).collect();
    fs::write(node.folder.path().join("declared.toml"), text).unwrap();
}

/// Returns the timestamps that the worker service of `node` has logged, in nanoseconds since the Unix epoch.
pub(crate) fn worker_timestamps(node: &TestNode) -> Vec<u64> {
    let text = fs::read_to_string(node.folder.path().join("out-of-services/worker")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

fn wait_for_services_on(nodes: &[TestNode; 3], active: usize) {
    for (number, node) in nodes.iter().enumerate() {
        let (here, elsewhere) = ("running", "stopped");
        let expected = if number == active { [here, elsewhere, here] } else { [elsewhere, here, elsewhere] };
        node.wait_for_status("its services", |status| {
            let states =
                status["services"].as_array().into_iter().flatten().map(|one| one["state"].as_str().unwrap_or(""));
            states.eq(expected)
        });
    }
}

#[test]
fn active_only_service_runs_on_one_node_at_a_time() {
    let name = "active_only_service_runs_on_one_node_at_a_time";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let nodes = start_cluster(151, &TOLERANT_LEASE);
    for node in &nodes {
        let needed = ("needed", "active", REQUIRED_SERVICE_SCRIPT, "required = true");
        declare_services(
            node,
            &[("worker", "active", WORKER_SCRIPT, ""), ("reader", "standby", "exec sleep 1000", ""), needed],
        );
    }
    let mut roots = nodes.each_ref().map(RootProcess::start);
    wait_for_services_on(&nodes, 0);

    nodes[0].json(&["switchover", "--to", &nodes[1].name]);
    wait_for_services_on(&nodes, 1);
    let former = fs::read_to_string(nodes[0].folder.path().join("out-of-services/worker")).unwrap();
    assert!(former.ends_with("asked\n"), "the service had time to stop cleanly: {former}");
    assert!(worker_timestamps(&nodes[0]).last() < worker_timestamps(&nodes[1]).first(), "never on both");

    roots[1] = RootProcess::start(&nodes[1]);
    wait_for_services_on(&nodes, 1);
    let told = nodes[1].hasup(&["services"]);
    assert!(told.out.contains("worker") && told.out.contains("running"), "{told:?}");

    // A failing required service moves the role, but only once.
    let out = |node: &TestNode| node.folder.path().join("out-of-services");
    let break_needed = |node: &TestNode| {
        fs::write(out(node).join("broken"), "").unwrap();
        let pids = node.processes();
        let all = process::scan();
        let sleeps =
            pids.into_iter().filter(|pid| all.get(pid).is_some_and(|process| process.arguments == ["sleep", "1000"]));
        process::send_signal(sleeps, Signal::SIGKILL);
    };
    break_needed(&nodes[1]);
    nodes[0].wait_for_status("another active node", |status| {
        status["active"].as_str().is_some_and(|active| active != nodes[1].name) && is_healthy_cluster(status)
    });
    let history = nodes[0].hasup(&["history"]).out;
    assert!(history.contains("needed cannot run on"), "{history}");
    for node in &nodes {
        fs::write(out(node).join("broken"), "").unwrap();
    }
    nodes[0].json(&["switchover", "--to", &nodes[1].name]);
    nodes[1].wait_for_status("a service that fails there as well", |status| {
        let cluster = &status["cluster"];
        [&cluster["notes"], &cluster["warnings"]].iter().any(|told| told.to_string().contains("service needed on"))
            && status["active"] == nodes[1].name.as_str()
    });
    for node in &nodes {
        fs::remove_file(out(node).join("broken")).unwrap();
    }
    wait_for_services_on(&nodes, 1);

    // The whole machine freezes, and another node takes over.
    let frozen = nodes[1].processes();
    process::send_signal(frozen.iter().copied(), Signal::SIGSTOP);
    find_active(&[&nodes[0], &nodes[2]]);
    let before = worker_timestamps(&nodes[1]).last().copied().unwrap();
    process::send_signal(frozen.iter().copied(), Signal::SIGCONT);
    let is_other = |status: &Value| status["active"].as_str().is_some_and(|active| active != nodes[1].name);
    let status = nodes[0].wait_for_status("another active node", is_other);
    let heir = nodes.iter().position(|node| status["active"] == node.name.as_str()).unwrap();
    wait_for_services_on(&nodes, heir);
    let (thawed, last) = {
        let after: Vec<_> = worker_timestamps(&nodes[1]).into_iter().filter(|moment| *moment > before).collect();
        (after.first().copied().unwrap_or_default(), after.last().copied().unwrap_or_default())
    };
    let double = Duration::from_nanos(last - thawed);
    assert!(double < MAX_RUN_AFTER_THAW, "the service ran for {double:?} after the machine resumed");
    nodes[heir].wait_for_status("the thawed node as a standby", is_healthy_cluster);
}
