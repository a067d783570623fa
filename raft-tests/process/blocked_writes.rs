//! Tests of the states in which writes are blocked. `status`, `check` and `why` report the state first and name a
//! command, and following that advice restores writes. A client's write attempt verifies each state independently.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use hasup_chaos::process;
use hasup_chaos_schedule::NodeProcess;
use nix::sys::signal::Signal;
use raft_tests::http::HttpRequest;
use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip, uses_ipv6};
use serde_json::Value;

use crate::network::{TestNetwork, UdpFirewall};
use crate::node::{
    TestNode, find_active, form_cluster, is_healthy_cluster, problem_with_code, start_cluster, wait_for_check,
};

/// A test scenario in which writes are blocked: how to cause it, and how to follow hasup's advice.
struct BlockedScenario {
    /// The expected `writes_blocked.reason` in the status.
    reason: &'static str,
    /// The prefix of the command that the advice must name.
    command: &'static str,
    /// Whether the scenario runs only in full test runs.
    is_slow: bool,
    /// Puts a healthy cluster, whose first node is active, into the blocked state. Returns the index of the node to
    /// query.
    cause: fn(&mut Vec<TestNode>) -> usize,
    /// Follows the advice, given the index of the queried node and the arguments of the printed command. Afterwards,
    /// some node must accept writes without further intervention.
    follow_advice: fn(&mut Vec<TestNode>, usize, &[&str]),
}

const SCENARIOS: &[BlockedScenario] = &[
    BlockedScenario {
        reason: "paused",
        command: "resume",
        is_slow: false,
        cause: |nodes| {
            pause_cluster(nodes);
            signal_postgres(&nodes[0], Signal::SIGKILL);
            1
        },
        follow_advice: run_as_printed,
    },
    BlockedScenario {
        reason: "no_synchronous_standby",
        command: "resume",
        is_slow: true,
        cause: |nodes| {
            pause_cluster(nodes);
            nodes[1..].iter().for_each(|node| signal_postgres(node, Signal::SIGKILL));
            0
        },
        follow_advice: run_as_printed,
    },
    BlockedScenario {
        reason: "no_synchronous_standby",
        command: "options set durability=one_node",
        is_slow: false,
        cause: |nodes| {
            nodes[1..].iter().for_each(break_postgres);
            1
        },
        follow_advice: run_as_printed,
    },
    BlockedScenario {
        reason: "failover_limit",
        command: "promote n",
        is_slow: false,
        cause: |nodes| {
            nodes[0].json(&["options", "set", "role_changes_per_hour=0"]);
            signal_postgres(&nodes[0], Signal::SIGKILL);
            2
        },
        follow_advice: run_as_printed,
    },
    BlockedScenario {
        reason: "no_candidate",
        command: "nodes set n",
        is_slow: true,
        cause: |nodes| {
            for node in &nodes[1..] {
                node.json(&["nodes", "set", &node.name, "nofailover=true"]);
            }
            nodes[0].kill();
            1
        },
        follow_advice: run_as_printed,
    },
    BlockedScenario {
        reason: "failover",
        command: "why",
        is_slow: true,
        cause: |nodes| {
            nodes[0].json(&["options", "set", "check_ttl_multiplier=10"]);
            nodes[0].wait_for_status("a long lease", |status| status["lease_remaining_ms"].as_u64() > Some(15_000));
            nodes[0].kill();
            1
        },
        follow_advice: run_as_printed,
    },
    BlockedScenario {
        reason: "primary_stalled",
        command: "logs",
        is_slow: true,
        cause: |nodes| {
            nodes[0].json(&["options", "set", "write_stall_limit=5s"]);
            pause_cluster(nodes);
            signal_postgres(&nodes[0], Signal::SIGSTOP);
            0
        },
        follow_advice: |nodes, asked, words| {
            run_as_printed(nodes, asked, words);
            signal_postgres(&nodes[0], Signal::SIGCONT);
        },
    },
    BlockedScenario {
        reason: "postgres_down",
        command: "check",
        is_slow: true,
        cause: |nodes| {
            nodes.iter().rev().for_each(break_postgres);
            1
        },
        follow_advice: |nodes, _, _| nodes.iter().for_each(repair_postgres),
    },
    BlockedScenario {
        reason: "cloned",
        command: "destroy --yes",
        is_slow: false,
        cause: |nodes| {
            nodes[2].stop();
            let mut clone = nodes[2].clone_machine(209);
            if uses_ipv6() {
                clone.ports = TestNode::new(209).ports;
            }
            start(&mut nodes[2]);
            nodes[2].wait_for_status("the original", is_healthy_cluster);
            start(&mut clone);
            nodes.push(clone);
            3
        },
        follow_advice: |nodes, asked, words| {
            assert_clone_is_not_accepted_as_moved(nodes);
            run_as_printed(nodes, asked, words);
            nodes.truncate(3);
        },
    },
    BlockedScenario {
        reason: "address_changed",
        command: "nodes moved n",
        is_slow: false,
        cause: |nodes| {
            nodes.iter_mut().for_each(TestNode::kill);
            // Two nodes swap their addresses, and the third gets an unused one.
            let [one, two, last] = &mut nodes[..] else { unreachable!() };
            std::mem::swap(&mut one.host, &mut two.host);
            std::mem::swap(&mut one.ports, &mut two.ports);
            assign_new_address(last, 0);
            nodes.iter_mut().for_each(start);
            0
        },
        follow_advice: |nodes, _, _| announce_new_addresses(nodes),
    },
    BlockedScenario {
        reason: "no_quorum",
        command: "recover",
        is_slow: false,
        cause: |nodes| {
            nodes[1..].iter_mut().for_each(TestNode::kill);
            0
        },
        follow_advice: |nodes, asked, _| {
            nodes[asked]
                .hasup(&["rejoin"])
                .assert_fails(3, &["has no quorum", "Nothing was done", "hasup nodes moved"]);
            recover(nodes, asked);
        },
    },
    BlockedScenario {
        reason: "commits_unavailable",
        command: "recover",
        is_slow: true,
        cause: |nodes| {
            break_postgres(&nodes[2]);
            // Without its WAL, the standby cannot prove that it has every commit.
            fs::set_permissions(nodes[2].data_dir().join("pgdata/pg_wal"), Permissions::from_mode(0o000)).unwrap();
            nodes[0].kill();
            1
        },
        follow_advice: |nodes, asked, _| {
            nodes[2].kill();
            fs::set_permissions(nodes[2].data_dir().join("pgdata/pg_wal"), Permissions::from_mode(0o700)).unwrap();
            recover(nodes, asked);
        },
    },
    BlockedScenario {
        reason: "excluded_by_recovery",
        command: "rejoin",
        is_slow: true,
        cause: |nodes| {
            nodes[2].kill();
            nodes[0].sql("insert into attempts values (1)");
            nodes[..2].iter_mut().for_each(TestNode::kill);
            // Recover at an address that the excluded nodes do not know.
            assign_new_address(&mut nodes[2], 1);
            start(&mut nodes[2]);
            recover(nodes, 2);
            assign_new_address(&mut nodes[0], 2);
            start(&mut nodes[0]);
            wait_until_blocked(&nodes[0], "address_changed");
            let survivor = format!("{}={}", nodes[2].name, nodes[2].peer_address());
            nodes[0].json(&["nodes", "moved", &survivor, "--yes"]);
            0
        },
        follow_advice: |nodes, asked, words| {
            run_as_printed(nodes, asked, words);
            // This node learns of the recovery over TCP, and of the survivor's address only during the command.
            let firewall = UdpFirewall::block([&nodes[1]]);
            start(&mut nodes[1]);
            wait_until_blocked(&nodes[1], "excluded_by_recovery");
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    std::thread::sleep(Duration::from_millis(500));
                    drop(firewall);
                });
                run_as_printed(nodes, 1, words);
            });
        },
    },
    BlockedScenario {
        reason: "epoch_conflict",
        command: "recover",
        is_slow: true,
        cause: |nodes| {
            nodes.iter_mut().for_each(TestNode::kill);
            for survivor in [1, 2] {
                start(&mut nodes[survivor]);
                recover(nodes, survivor);
                nodes[survivor].kill();
            }
            nodes[1..].iter_mut().for_each(start);
            1
        },
        follow_advice: |nodes, asked, _| {
            wait_until_blocked(&nodes[2], "epoch_conflict");
            recover(nodes, asked);
            wait_until_blocked(&nodes[2], "excluded_by_recovery");
            run_as_printed(nodes, 2, &["rejoin"]);
        },
    },
    BlockedScenario {
        reason: "removed",
        command: "destroy --yes",
        is_slow: true,
        cause: |nodes| {
            nodes[0].json(&["nodes", "remove", &nodes[2].name]);
            2
        },
        follow_advice: |nodes, asked, words| {
            run_as_printed(nodes, asked, words);
            let token = nodes[0].json(&["token", "create"])["join_token"].as_str().unwrap().to_owned();
            let [member, _, removed] = &mut nodes[..] else { unreachable!() };
            removed.kill();
            removed.join(member, &token);
        },
    },
];

#[allow(clippy::ptr_arg, reason = "the type of `Blocked::follow`")]
fn run_as_printed(nodes: &mut Vec<TestNode>, asked: usize, words: &[&str]) {
    let ended = nodes[asked].hasup(words);
    assert_eq!(ended.code, Some(0), "{words:?}: {ended:?}");
}

fn pause_cluster(nodes: &[TestNode]) {
    nodes[0].json(&["pause"]);
    for node in nodes {
        node.wait_for_status("the pause", |status| status["cluster"]["paused"].is_object());
    }
}

fn signal_postgres(node: &TestNode, signal: Signal) {
    process::send_signal(process::component_pids(&process::scan(), &node.processes(), NodeProcess::Postgres), signal);
}

/// Kills PostgreSQL and makes its data directory world-writable, so that it refuses to restart.
fn break_postgres(node: &TestNode) {
    fs::set_permissions(node.data_dir().join("pgdata"), Permissions::from_mode(0o777)).unwrap();
    signal_postgres(node, Signal::SIGKILL);
}

fn repair_postgres(node: &TestNode) {
    // A node that is rejoining may have no data directory yet.
    let _ = fs::set_permissions(node.data_dir().join("pgdata"), Permissions::from_mode(0o700));
}

/// Gives `node` an address that no other node of these tests has; `index` is from 0 to 2.
fn assign_new_address(node: &mut TestNode, index: u8) {
    let elsewhere = TestNode::new(251 + index);
    (node.host, node.ports) = (elsewhere.host.clone(), elsewhere.ports);
}

/// Runs hasup on `node` at its current address.
fn start(node: &mut TestNode) {
    let (host, [peer, api, postgres]) = (node.host.clone(), node.ports.map(|port| port.to_string()));
    node.run_with(&["--host-ip", &host, "--peer-port", &peer, "--api-port", &api, "--postgres-port", &postgres]);
}

/// Recovers the cluster on `survivor`. Without a terminal, `hasup recover` prints a confirming command line, which this
/// function then runs.
fn recover(nodes: &[TestNode], survivor: usize) {
    let node = &nodes[survivor];
    node.wait_for_status("no quorum, or a conflict", |status| {
        let reason = status["writes_blocked"]["reason"].as_str().unwrap_or_default();
        status["me"] == node.name.as_str() && ["no_quorum", "address_changed", "epoch_conflict"].contains(&reason)
    });
    let asked = node.hasup(&["recover"]);
    node.json(&find_advised_command(&asked.err, "recover --off"));
}

fn assert_clone_is_not_accepted_as_moved(nodes: &[TestNode]) {
    let [member, _, original, clone] = nodes else { unreachable!() };
    let moved = |node: &TestNode| format!("{}={}", node.name, node.peer_address());
    let refusal = ["still answers at its old address", &original.peer_address(), "is a copy", "Nothing was changed"];
    member.hasup(&["nodes", "moved", &moved(clone), "--yes"]).assert_fails(3, &refusal);
    clone.hasup(&["nodes", "moved", &moved(member), "--yes"]).assert_fails(3, &refusal);
    assert!(!has_address_hints(member) && !has_address_hints(clone));
}

fn has_address_hints(node: &TestNode) -> bool {
    node.data_dir().join("address-hints.json").exists()
}

fn announce_new_addresses(nodes: &mut [TestNode]) {
    nodes.iter().for_each(|node| drop(wait_until_blocked(node, "address_changed")));
    let moves: Vec<String> = nodes.iter().map(|node| format!("{}={}", node.name, node.peer_address())).collect();
    let unconfirmed = [&["nodes", "moved"], &moves.iter().map(String::as_str).collect::<Vec<_>>()[..]].concat();
    let confirmed = [&unconfirmed[..], &["--yes"]].concat();

    let first = &nodes[0];
    first.hasup(&unconfirmed).assert_fails(3, &["moved and not copied", "--yes"]);
    let mixed_up = format!("{}={}", nodes[1].name, nodes[2].peer_address());
    let refused = first.hasup(&["nodes", "moved", &mixed_up, &moves[2], "--yes"]);
    refused.assert_fails(3, &["does not answer with its certificate", "Nothing was changed"]);
    first
        .hasup(&["nodes", "moved", &format!("stranger={}", first.peer_address()), "--yes"])
        .assert_fails(1, &["no node stranger"]);
    let token = fs::read_to_string(first.data_dir().join("api.token")).unwrap();
    let request = HttpRequest::new(&first.api_address(), "POST /v1/moved");
    let response = request.header("Authorization", &format!("Bearer {token}")).body("{}").send().unwrap().text();
    assert!(response.contains("only on the admin socket"), "{response}");
    assert!(!has_address_hints(first), "a refused command stores nothing");

    nodes.iter().for_each(|node| drop(node.json(&confirmed)));
    for node in nodes.iter() {
        node.wait_for_status("the new addresses in the replicated store, and no hint left", |status| {
            let is_recorded = |moved: &TestNode| member(status, moved)["address"] == moved.peer_address().as_str();
            nodes.iter().all(is_recorded) && !has_address_hints(node)
        });
    }
    nodes[0].json(&confirmed);
    assert!(!has_address_hints(&nodes[0]), "repeating the command changes nothing");
}

fn member<'a>(status: &'a Value, node: &TestNode) -> &'a Value {
    let mut members = status["nodes"].as_array().into_iter().flatten();
    members.find(|member| member["name"] == node.name.as_str()).unwrap_or(&Value::Null)
}

/// Returns the arguments of the first quoted `hasup` command in `text` that starts with `beginning`.
#[track_caller]
fn find_advised_command<'a>(text: &'a str, beginning: &str) -> Vec<&'a str> {
    let mut commands = text.split('`').filter_map(|quoted| quoted.strip_prefix("hasup "));
    let found = commands.find(|command| command.starts_with(beginning));
    found.unwrap_or_else(|| panic!("`hasup {beginning}` is not named: {text}")).split(' ').collect()
}

#[track_caller]
fn wait_until_blocked(node: &TestNode, reason: &str) -> Value {
    node.wait_for_status(reason, |status| {
        status["me"] == node.name.as_str() && status["writes_blocked"]["reason"] == reason
    })
}

fn accepts_a_write(node: &TestNode) -> bool {
    let mut psql = Command::new("timeout");
    psql.args(["2", "psql", "-XAtq", "-U", "postgres", "-p", &node.ports[2].to_string(), "-h"]);
    psql.arg(node.data_dir().join("sock")).args(["-c", "insert into attempts values (0)"]);
    psql.output().unwrap().status.success()
}

/// Undoes the effects of a scenario, waits for a healthy cluster, and moves the active node to index 0.
fn restore_healthy_cluster(nodes: &mut [TestNode]) {
    let writer = &nodes[find_active(nodes)];
    if writer.json(&["status"])["cluster"]["paused"].is_object() {
        writer.json(&["resume"]);
    }
    writer.json(&[&["options", "set"], &OPTIONS[..]].concat());
    for node in nodes.iter_mut() {
        repair_postgres(node);
        if node.processes().is_empty() {
            start(node);
        }
    }
    for node in nodes.iter() {
        let status = node.wait_for_status("a healthy cluster", |status| {
            if status["not_a_member"].to_string().contains("has not come back by itself") {
                node.hasup(&["rejoin", "--drop", "--yes"]);
            }
            status["me"] == node.name.as_str() && is_healthy_cluster(status) && status["writes_blocked"].is_null()
        });
        if member(&status, node)["nofailover"] == true {
            node.json(&["nodes", "set", &node.name, "nofailover=false"]);
        }
    }
    nodes[0].wait_for_status("redundancy", |status| {
        status["cluster"]["failure_cost"].to_string().contains("Losing any one")
    });
    nodes.swap(0, find_active(nodes));
}

/// The cluster options between scenarios: a 2 s lease, so that a busy machine causes no failover, and the baseline of
/// the options that scenarios change.
const OPTIONS: [&str; 4] =
    ["check_ttl_multiplier=1", "durability=two_nodes", "role_changes_per_hour=100", "write_stall_limit=30s"];

fn run_scenarios(first_node: u8, is_slow: bool) {
    let _place = acquire_test_slot();
    let began = Instant::now();
    let mut nodes = Vec::from(start_cluster(first_node, &["--options", &OPTIONS.join(",")]));
    nodes[0].sql("create table attempts (n int); create table kept as select generate_series(1, 100)");
    for state in SCENARIOS.iter().filter(|state| state.is_slow == is_slow) {
        restore_healthy_cluster(&mut nodes);
        println!("{} after {:?}", state.reason, began.elapsed());
        let asked = (state.cause)(&mut nodes);
        let node = &nodes[asked];
        wait_until_blocked(node, state.reason);
        // The advice may improve once the other nodes have reported why their PostgreSQL fails.
        node.wait_for_status(state.command, |status| {
            status["writes_blocked"]["next"].to_string().contains(state.command)
        });
        let [status, check, why] = ["status", "check", "why"].map(|command| node.hasup(&[command]));
        assert_eq!(check.code, Some(2), "{check:?}");
        let [status, check, why] = [status, check, why].map(|it| it.out.lines().take(2).collect::<Vec<_>>().join("\n"));
        println!("{status}");
        for first_lines in [&status, &check, &why] {
            assert!(first_lines.contains("Writes are blocked"), "{first_lines}");
            find_advised_command(first_lines, state.command);
        }
        let affected = if status.contains("Writes are blocked on") { &nodes[asked..=asked] } else { &nodes[..] };
        assert!(!affected.iter().any(accepts_a_write), "{status}");

        (state.follow_advice)(&mut nodes, asked, &find_advised_command(&status, state.command));
        let running = nodes.iter().find(|node| node.accepts_connections()).unwrap_or(&nodes[0]);
        running.wait_for_status("a write", |_| nodes.iter().any(accepts_a_write));
        let writer = &nodes[find_active(&nodes)];
        writer.wait_for_status("a status without a diagnosis", |status| status["writes_blocked"].is_null());
        assert_eq!(writer.sql("select count(*) from kept"), "100");
    }
}

#[test]
#[ignore = "full"]
fn restarted_daemon_reports_at_once_that_commits_wait() {
    if let Some(why) = postgres_skip_reason() {
        return skip("restarted_daemon_reports_at_once_that_commits_wait", &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_cluster(166, &["--options", &OPTIONS.join(",")]);
    nodes[0].sql("create table attempts (n int)");
    nodes[1..].iter().for_each(break_postgres);
    wait_until_blocked(&nodes[1], "no_synchronous_standby");
    nodes[1].kill();
    start(&mut nodes[1]);
    let status = nodes[1].wait_for_status("contact with both other nodes", |status| {
        let is_reachable = |node: &TestNode| member(status, node)["is_reachable"] == true;
        let is_own = status["me"] == nodes[1].name.as_str();
        is_own && member(status, &nodes[0])["state"] == "active" && nodes.iter().all(is_reachable)
    });
    assert!(!accepts_a_write(&nodes[0]));
    assert_eq!(status["writes_blocked"]["reason"], "no_synchronous_standby", "{status}");
    assert!(problem_with_code(&status, "standby_not_streaming").is_some(), "{status}");
}

#[test]
#[ignore = "full"]
fn node_with_a_stale_assignment_reports_whether_commits_wait() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("node_with_a_stale_assignment_reports_whether_commits_wait", &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(122);
    let nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(number);
        network.attach(&mut node, number.into());
        node
    });
    let [one, two, stale] = form_cluster(nodes, &["--options", "check_ttl_multiplier=2,durability=one_node"]);
    one.sql("create table attempts (n int)");
    // Heartbeats still arrive over UDP, but neither Raft entries nor WAL do.
    network.run_on_machine(
        3,
        "nft 'add table inet no_tcp; table inet no_tcp { chain incoming { type filter hook input priority 0; \
         iifname eth0 meta l4proto tcp drop; }; }'",
    );
    one.json(&["options", "set", "durability=two_nodes"]);
    one.json(&["switchover", "n2"]);
    let wait_until_unblocked = || {
        stale.wait_for_status("a primary that commits", |status| {
            member(status, &two)["state"] == "active" && status["writes_blocked"].is_null() && accepts_a_write(&two)
        })
    };
    let status = wait_until_unblocked();
    assert!(status["active"] == "n1" && status["cluster"]["durability"] == "one_node", "{status}");

    break_postgres(&one);
    let status = wait_until_blocked(&stale, "starting");
    assert!(!accepts_a_write(&two));
    let advice = find_advised_command(status["writes_blocked"]["next"].as_str().unwrap(), "status");
    wait_until_blocked(&two, "no_synchronous_standby");
    assert!(two.hasup(&advice).out.contains("wait for a synchronous standby"));

    repair_postgres(&one);
    wait_until_unblocked();
}

#[test]
#[ignore = "full"]
fn every_node_reports_a_hung_primary_before_the_role_moves() {
    if let Some(why) = postgres_skip_reason() {
        return skip("every_node_reports_a_hung_primary_before_the_role_moves", &why);
    }
    let _place = acquire_test_slot();
    let nodes = start_cluster(166, &["--options", "check_ttl_multiplier=1,write_stall_limit=1h"]);
    nodes[0].sql("create table attempts (n int)");
    nodes.iter().for_each(|node| drop(wait_for_check(node, "a healthy cluster", |ended| ended.code == Some(0))));
    signal_postgres(&nodes[0], Signal::SIGSTOP);
    wait_until_blocked(&nodes[0], "primary_stalled");
    for node in &nodes[1..] {
        wait_for_check(node, "the stall", |ended| ended.code != Some(0) && ended.out.contains("completes no write"));
    }
    assert!(!accepts_a_write(&nodes[0]));
    signal_postgres(&nodes[0], Signal::SIGCONT);
    nodes.iter().for_each(|node| drop(wait_for_check(node, "the end of the stall", |ended| ended.code == Some(0))));
    assert!(accepts_a_write(&nodes[0]));
}

#[test]
#[ignore = "full"]
fn advice_for_common_blocked_states_restores_writes() {
    match postgres_skip_reason() {
        Some(why) => skip("advice_for_common_blocked_states_restores_writes", &why),
        None => run_scenarios(166, false),
    }
}

#[test]
#[ignore = "full"]
fn advice_for_rare_blocked_states_restores_writes() {
    match postgres_skip_reason() {
        Some(why) => skip("advice_for_rare_blocked_states_restores_writes", &why),
        None => run_scenarios(205, true),
    }
}
