//! Test that standbys which clients could not reach after a failover are reported in advance.

use std::time::Duration;

use hasup_chaos::process;
use hasup_chaos_schedule::NodeProcess;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};

use crate::node::{TestNode, assert_reported_across_restart, hostport, wait_for_check};

#[test]
#[ignore = "full"]
fn standbys_that_clients_cannot_connect_to_are_reported() {
    let name = "standbys_that_clients_cannot_connect_to_are_reported";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut three] = [TestNode::new(121), TestNode::new(122), TestNode::new(123)];
    // Nothing listens on this port.
    let elsewhere = format!("[postgres]\nadvertise = \"{}\"\n", hostport(&two.host, 1));
    std::fs::write(two.folder.path().join("node.toml"), elsewhere).unwrap();
    let started = one.start(&[]);
    let token = started["join_token"].as_str().unwrap();
    two.join(&one, token);
    three.join(&one, token);
    let said = |status: &serde_json::Value| {
        let nodes = status["nodes"].as_array().into_iter().flatten();
        let mut told =
            nodes.filter(|node| node["troubles"].to_string().contains("cannot be reached from any other node"));
        told.next().is_some_and(|node| node["name"] == "n122") && told.next().is_none()
    };
    three.wait_for_status("the report that only n122 is unreachable", said);
    assert!(one.hasup(&["check"]).out.contains("n122's PostgreSQL cannot be reached from any other node"));

    // With only the postmaster stopped, existing connections keep working.
    let postmaster = process::component_pids(&process::scan(), &three.processes(), NodeProcess::Postgres);
    assert_eq!(postmaster.len(), 1);
    process::send_signal(postmaster.clone(), Signal::SIGSTOP);
    let is_told = |out: &str| out.contains("n123's PostgreSQL accepts no new connections");
    wait_for_check(&one, "the report that n123 accepts no connections", |ended| {
        ended.code == Some(2) && is_told(&ended.out)
    });
    // A new daemon has no connection from before the fault.
    let mut nodes = [one, two, three];
    assert_reported_across_restart(&mut nodes, 2, "n123's PostgreSQL accepts no new", Duration::from_secs(30));
    process::send_signal(postmaster, Signal::SIGCONT);
    assert_reported_across_restart(&mut nodes, 1, "n122's PostgreSQL cannot be reached", Duration::from_secs(10));
    wait_for_check(&nodes[0], "that to be over", |ended| ended.code == Some(1) && !is_told(&ended.out));
}
