//! Tests that kill each of a node's processes at each step of a switchover. An active-only service never runs on two
//! nodes, and the cluster always recovers.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use hasup_chaos::process;
use hasup_chaos_schedule::NodeProcess;
use nix::sys::signal::Signal;
use raft_tests::program::{NEEDS_IPV4, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::require;
use raft_tests::wait::{wait_until, wait_until_every};

use crate::node::{TOLERANT_LEASE, TestNode, is_healthy_cluster, start_cluster};
use crate::services::{RootProcess, declare_services};

/// The shell script of a test service that logs a timestamp every 10 ms, and takes 0.2 s to stop.
const WORKER: &str = "trap 'echo asked >>worker; sleep 0.2; echo gone >>worker; exit' TERM; echo began >>worker; \
    while :; do date +%s%N >>worker; sleep 0.01; done";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A step of a switchover, observed on the old active node or on its successor.
#[derive(Debug, Clone, Copy)]
enum SwitchoverStep {
    /// The service on the old active node has received SIGTERM.
    ServiceSignalled,
    /// The service on the old active node has exited.
    ServiceExited,
    /// PostgreSQL on the old active node has stopped, and no node is active.
    PostgresStopped,
    /// The successor's PostgreSQL has been promoted.
    Promoted,
    /// The service has started on the successor.
    ServiceStarted,
}

#[derive(Debug, Clone, Copy)]
enum KillTarget {
    Root,
    NodeProcess(NodeProcess),
}

fn worker_log(node: &TestNode) -> String {
    fs::read_to_string(node.folder.path().join("out-of-services/worker")).unwrap_or_default()
}

/// Waits for `step` of the switchover from `old` to `new`. `before` holds the lengths of both worker logs at the start.
fn await_step(step: SwitchoverStep, old: &TestNode, new: &TestNode, before: (usize, usize)) {
    let has =
        |node: &TestNode, from: usize, word: &str| worker_log(node).get(from..).is_some_and(|news| news.contains(word));
    let is_so = || match step {
        SwitchoverStep::ServiceSignalled => has(old, before.0, "asked"),
        SwitchoverStep::ServiceExited => has(old, before.0, "gone"),
        SwitchoverStep::PostgresStopped => !old.data_dir().join("pgdata/postmaster.pid").exists(),
        SwitchoverStep::Promoted => !new.data_dir().join("pgdata/standby.signal").exists(),
        SwitchoverStep::ServiceStarted => has(new, before.1, "began"),
    };
    wait_until_every(Duration::from_millis(2), WAIT_TIMEOUT, || require!(is_so(), "{step:?} did not come"));
}

/// Returns the first and last timestamp of each run of the worker service on `node`.
fn worker_run_intervals(node: &TestNode) -> Vec<(u64, u64)> {
    let text = worker_log(node);
    let runs = text.split("began\n").skip(1);
    let moments = |run: &str| run.lines().filter_map(|line| line.parse().ok()).collect::<Vec<u64>>();
    runs.filter_map(|run| moments(run).first().copied().zip(moments(run).last().copied())).collect()
}

/// Waits until the cluster is healthy and the service runs on the active node, and returns that node's index. The role
/// may still be moving when this is called.
fn wait_until_settled(nodes: &[TestNode; 3], told: &str) -> usize {
    wait_until(WAIT_TIMEOUT, || {
        let status = nodes[0].json(&["status"]);
        let active = nodes
            .iter()
            .position(|node| status["active"] == node.name.as_str())
            .filter(|_| is_healthy_cluster(&status));
        let runs = |node: &TestNode| node.json(&["status"])["services"][0]["state"] == "running";
        if let Some(active) = active.filter(|active| runs(&nodes[*active])) {
            return Ok(active);
        }
        Err(format!("no healthy cluster with a running service: {told}: {status}"))
    })
}

#[test]
#[ignore = "full"]
fn service_runs_on_one_node_when_hasup_is_killed_while_it_stops() {
    let name = "service_runs_on_one_node_when_hasup_is_killed_while_it_stops";
    let victims = [KillTarget::Root, KillTarget::NodeProcess(NodeProcess::Daemon)];
    kill_during_switchovers(name, &TOLERANT_LEASE, &[SwitchoverStep::ServiceSignalled], &victims);
}

#[test]
#[ignore = "full"]
fn service_never_runs_on_two_nodes_when_processes_are_killed_during_switchover() {
    let name = "service_never_runs_on_two_nodes_when_processes_are_killed_during_switchover";
    let victims = [
        KillTarget::Root,
        KillTarget::NodeProcess(NodeProcess::Daemon),
        KillTarget::NodeProcess(NodeProcess::Guard),
        KillTarget::NodeProcess(NodeProcess::Postgres),
    ];
    let steps = [
        SwitchoverStep::ServiceSignalled,
        SwitchoverStep::ServiceExited,
        SwitchoverStep::PostgresStopped,
        SwitchoverStep::Promoted,
        SwitchoverStep::ServiceStarted,
    ];
    kill_during_switchovers(name, &[], &steps, &victims);
}

/// Runs one switchover for each pair of a step and a victim, in a cluster that was started with `start_flags`.
fn kill_during_switchovers(name: &str, start_flags: &[&str], steps: &[SwitchoverStep], victims: &[KillTarget]) {
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let mut nodes = start_cluster(181, start_flags);
    for node in &nodes {
        declare_services(node, &[("worker", "active", WORKER, "")]);
    }
    let mut roots = nodes.each_ref().map(RootProcess::start);
    for &step in steps {
        for &victim in victims {
            let told = format!("{victim:?} at {step:?}");
            let old = wait_until_settled(&nodes, &told);
            let new = (old + 1) % 3;
            let before = (worker_log(&nodes[old]).len(), worker_log(&nodes[new]).len());
            let mut order = nodes[old].command(&["switchover", "--to", &nodes[new].name]);
            let mut order = order.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
            await_step(step, &nodes[old], &nodes[new], before);
            let on = if matches!(step, SwitchoverStep::Promoted | SwitchoverStep::ServiceStarted) { new } else { old };
            match victim {
                // Restart the process, as systemd does.
                KillTarget::Root => {
                    roots[on].kill();
                    roots[on] = RootProcess::start(&nodes[on]);
                }
                KillTarget::NodeProcess(NodeProcess::Daemon) => {
                    nodes[on].kill_daemon();
                    nodes[on].run();
                }
                KillTarget::NodeProcess(part) => {
                    let pids = process::component_pids(&process::scan(), &nodes[on].processes(), part);
                    process::send_signal(pids, Signal::SIGKILL);
                }
            }
            // The switchover may succeed or fail.
            let _ = order.wait();
            wait_until_settled(&nodes, &told);
            let mut all: Vec<_> = nodes
                .iter()
                .enumerate()
                .flat_map(|(on, node)| worker_run_intervals(node).into_iter().map(move |span| (span, on)))
                .collect();
            all.sort_unstable();
            for pair in all.windows(2) {
                let [((_, end), one), ((next, _), other)] = pair else { continue };
                assert!(one == other || end < next, "after {told}, the service ran on two nodes for {} ns", end - next);
            }
        }
    }
}
