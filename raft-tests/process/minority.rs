//! Tests of minority writes. A partitioned active node keeps accepting writes for its budget, and those writes can be
//! salvaged as rows.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use raft_tests::http::HttpRequest;
use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::Value;

use crate::network::TestNetwork;
use crate::node::{
    TOLERANT_LEASE, TestNode, find_active, form_cluster, is_healthy_cluster, poll_delay, start_cluster,
    subnet_skip_reason,
};
use crate::services::{RootProcess, WORKER_SCRIPT, declare_services, worker_timestamps};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const MINORITY_BUDGET: Duration = Duration::from_secs(10);

/// Tries to insert a row on `node`, and returns whether the insert was acknowledged.
fn try_insert(node: &TestNode, row: u64) -> bool {
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "-U", "postgres", "-h"]).arg(node.data_dir().join("sock"));
    psql.args(["-p", &node.ports[2].to_string(), "-c", &format!("insert into kept values ({row}, 'alone')")]);
    psql.output().unwrap().status.success()
}

fn row_ids(node: &TestNode) -> BTreeSet<u64> {
    node.sql("select n from kept").lines().map(|row| row.parse().unwrap()).collect()
}

#[test]
fn partitioned_node_writes_for_its_budget_and_its_rows_are_salvaged() {
    let name = "partitioned_node_writes_for_its_budget_and_its_rows_are_salvaged";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(79);
    let mut nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(226 + u8::try_from(number).unwrap());
        network.attach(&mut node, number);
        node
    });
    let [one, two, last] = &mut nodes;
    let started = one.start(&TOLERANT_LEASE);
    let token = started["join_token"].as_str().unwrap();
    two.join(one, token);
    last.join(one, token);
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    one.json(&["options", "set", "minority=active", &format!("minority_budget={}s", MINORITY_BUDGET.as_secs())]);
    one.sql("create table kept (n bigint primary key, what text)");
    one.sql("insert into kept values (0, 'before')");
    one.wait_for_status("a whole cluster", is_healthy_cluster);

    network.disconnect(1);
    // `minority_writes_last_as_long_as_the_budget` asserts the duration, on an idle machine.
    let (mut acknowledged, mut row, mut last_at) = (Vec::new(), 0, Instant::now());
    wait_until(WAIT_TIMEOUT, || {
        row += 1;
        if try_insert(one, row) {
            acknowledged.push(row);
            last_at = Instant::now();
        }
        let has_stopped = !acknowledged.is_empty() && last_at.elapsed() > MINORITY_BUDGET / 2;
        require!(has_stopped && one.accepts_connections(), "no end of writes after {} rows", acknowledged.len())
    });
    assert!(one.sql("select pg_is_in_recovery()") == "t", "it serves reads again");
    let others = [&*two, &*last];
    let next = others[find_active(&others)];
    next.sql("insert into kept values (1000000, 'with a majority')");
    let before = row_ids(next);

    network.reconnect(1);
    next.wait_for_status("a whole cluster", is_healthy_cluster);
    let kept = row_ids(next);
    assert!(before.is_subset(&kept), "the majority's side lost a row");
    let lost: Vec<u64> = acknowledged.iter().copied().filter(|row| !kept.contains(row)).collect();
    assert!(!lost.is_empty(), "all minority writes are already in the cluster");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let id = loop {
        let listed = next.json(&["salvage"]);
        let found = listed["found"].as_array().unwrap().iter().find(|found| found["tables"][0].is_object());
        if let Some(found) = found {
            break found["id"].as_str().unwrap().to_owned();
        }
        assert!(Instant::now() < deadline, "no rows were salvaged: {listed}");
        poll_delay();
    };
    let file = next.folder.path().join("rows.sql");
    fs::write(&file, one.hasup(&["salvage", "export", &id]).out).unwrap();
    let mut psql = Command::new("psql");
    psql.args(["-Xq", "-U", "postgres", "-d", "postgres", "-h"]).arg(next.data_dir().join("sock"));
    let loaded = psql.args(["-p", &next.ports[2].to_string(), "-f"]).arg(&file).output().unwrap();
    assert!(loaded.status.success(), "{loaded:?}");
    let all = row_ids(next);
    assert!(acknowledged.iter().all(|row| all.contains(row)), "an acknowledged row is missing");
}

#[test]
#[ignore = "full"]
fn minority_writes_stay_if_no_other_node_took_over() {
    let name = "minority_writes_stay_if_no_other_node_took_over";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut last] = start_cluster(230, &["--options", "minority=active,minority_budget=1000"]);
    one.sql("create table kept (n bigint primary key, what text)");
    two.kill();
    last.kill();
    // Simulate a power cut on all nodes, after which one returns.
    one.kill();
    one.run();
    let (began, mut acknowledged) = (Instant::now(), BTreeSet::new());
    for row in 1.. {
        if try_insert(&one, row) {
            acknowledged.insert(row);
            if acknowledged.len() > 20 {
                break;
            }
        }
        assert!(began.elapsed() < WAIT_TIMEOUT, "the node accepts no minority writes: {}", one.log());
        poll_delay();
    }
    assert_eq!(one.sql("show hasup.minority"), "on");
    assert!(!one.hasup(&["why"]).out.contains("no node takes writes"));
    let status = one.json(&["status"]);
    assert_eq!(status["state"], "active_minority");
    assert!(status["cluster"]["warnings"].to_string().contains("takes writes alone"), "{status}");
    two.run();
    last.run();
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    let next = [&one, &two, &last][find_active(&[&one, &two, &last])];
    assert!(acknowledged.is_subset(&row_ids(next)), "an acknowledged row is missing");
    assert!(!next.hasup(&["salvage"]).out.contains("kept"));
}

#[test]
#[ignore = "full"]
fn transactions_at_risk_are_those_that_clients_committed() {
    /// Longer than two intervals of hasup's own write probe.
    const OBSERVATION: Duration = Duration::from_secs(11);
    if let Some(why) = subnet_skip_reason() {
        return skip("transactions_at_risk_are_those_that_clients_committed", &why);
    }
    let _place = acquire_test_slot();
    let nodes = TestNode::three_in_subnet(132);
    fs::write(nodes[0].folder.path().join("node.toml"), "[postgres]\nsettings = { autovacuum = \"off\" }\n").unwrap();
    let [one, mut two, mut last] =
        form_cluster(nodes, &["--options", "minority=active,minority_budget=10m,check_ttl_multiplier=2"]);
    one.sql("create table kept (n bigint primary key, what text)");
    two.kill();
    last.kill();
    one.wait_for_status("minority writes", |status| status["state"] == "active_minority" && one.accepts_connections());
    let (began, mut committed) = (Instant::now(), 0);
    while began.elapsed() < OBSERVATION {
        assert!(try_insert(&one, committed));
        committed += 1;
        let status = one.wait_for_status("the count", |status| status["written_alone"].as_u64() >= Some(committed));
        assert_eq!(status["written_alone"], committed);
    }
    assert_eq!(row_ids(&one).len() as u64, committed);
    assert!(one.hasup(&["status"]).out.contains(&format!("its last {committed} transactions")));
    let metrics = HttpRequest::new(&one.api_address(), "GET /metrics").send().unwrap().text();
    assert!(metrics.contains(&format!("\nhasup_minority_transactions {committed}\n")), "{metrics}");
}

/// The cluster waits for the node with minority writes if all links return at the same moment, as when a network switch
/// restarts.
#[test]
#[ignore = "full"]
fn minority_writes_stay_if_all_links_return_at_once() {
    let name = "minority_writes_stay_if_all_links_return_at_once";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(84);
    let mut nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(104 + u8::try_from(number).unwrap());
        network.attach(&mut node, number);
        node
    });
    let [one, two, last] = &mut nodes;
    let started = one.start(&["--options", "minority=active"]);
    two.join(one, started["join_token"].as_str().unwrap());
    last.join(one, started["join_token"].as_str().unwrap());
    one.sql("create table kept (n bigint primary key, what text)");
    for round in 1..=3 {
        nodes[0].wait_for_status("a whole cluster", is_healthy_cluster);
        let (at, all) = (find_active(&nodes), 1..=3);
        assert_eq!(nodes[at].sql("show hasup.minority"), "off");
        all.clone().for_each(|number| network.disconnect(number));
        nodes[at].wait_for_status("its time alone", |status| status["state"] == "active_minority");
        nodes[at].sql(&format!("insert into kept values ({round}, repeat('x', 1000))"));
        all.for_each(|number| network.reconnect(number));
        nodes[0].wait_for_status("a whole cluster", is_healthy_cluster);
        assert_eq!(row_ids(&nodes[find_active(&nodes)]), (1..=round).collect());
    }
}

/// The time that a node on a busy test machine may take to notice a reachable majority and kill its minority services.
const MAX_MINORITY_STOP_DELAY: Duration = Duration::from_secs(2);

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Returns the state of the service or address `name` in `status`.
fn resource_state(status: &Value, kind: &str, name: &str) -> String {
    let all = status[kind].as_array().into_iter().flatten();
    let mut found = all.filter(|one| one["name"] == name).map(|one| one["state"].as_str().unwrap().to_owned());
    found.next().unwrap_or_default()
}

fn has_resource_states(status: &Value, services: [&str; 2], front: &str) -> bool {
    [resource_state(status, "services", "worker"), resource_state(status, "services", "plain")] == services
        && resource_state(status, "addresses", "front") == front
}

#[test]
#[ignore = "full"]
fn minority_services_and_addresses_start_and_stop_with_minority_writes() {
    let name = "minority_services_and_addresses_start_and_stop_with_minority_writes";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(80);
    let mut nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(247 + u8::try_from(number).unwrap());
        network.attach(&mut node, number);
        declare_services(
            &node,
            &[("worker", "active", WORKER_SCRIPT, "minority = true"), ("plain", "active", "exec sleep 1000", "")],
        );
        let place = node.folder.path().join("declared.toml");
        let address = "[[address]]\nname = \"front\"\nip = \"10.80.0.100/24\"\nminority = true\n";
        fs::write(&place, fs::read_to_string(&place).unwrap() + address).unwrap();
        node
    });
    let [one, two, last] = &mut nodes;
    let started = one.start(&[]);
    let token = started["join_token"].as_str().unwrap();
    two.join(one, token);
    last.join(one, token);
    let _roots = [&*one, &*two, &*last].map(RootProcess::start);
    let (running, stopped) = ("running", "stopped");
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    if one.json(&["status"])["active"] != one.name.as_str() {
        // A busy machine may have caused a failover.
        one.json(&["switchover", "--to", &one.name]);
    }
    one.wait_for_status("all that follows the role", |status| {
        has_resource_states(status, [running, running], "here") && is_healthy_cluster(status)
    });
    one.json(&["options", "set", "minority=active", "minority_budget=60s"]);

    // The node's cable is pulled, so no other host on its link has the address.
    network.disconnect(1);
    one.wait_for_status("what is declared for that", |status| {
        status["state"] == "active_minority" && has_resource_states(status, [running, stopped], "here")
    });
    let ask = |path: &str| network.run_on_machine(1, &format!("curl -ksi https://{}{path}", one.api_address()));
    let told = ask("/primary").to_lowercase();
    assert!(told.starts_with("http/1.1 503") && told.contains("\nhasup-minority: active\r\n"), "{told}");
    let told = ask("/primary?minority=active");
    assert!(told.starts_with("HTTP/1.1 200"), "{told}");
    let told = one.hasup(&["nodes", "list"]).out;
    assert!(told.contains(&format!("MINORITY: {} takes writes alone", one.name)), "{told}");
    two.wait_for_status("another active node", |status| {
        has_resource_states(status, [running, running], "here") || status["active"] == last.name.as_str()
    });
    network.reconnect(1);
    let healed = unix_time();
    one.wait_for_status("the end of that", |status| has_resource_states(status, [stopped, stopped], "absent"));
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    let ended = Duration::from_nanos(*worker_timestamps(one).last().unwrap());
    assert!(
        ended < healed + MAX_MINORITY_STOP_DELAY,
        "the service ran for {:?} after the majority was reachable",
        ended.saturating_sub(healed)
    );

    // The node reaches no other member, but shares a network segment with all of them.
    one.json(&["options", "set", "minority_budget=6s"]);
    // It is a standby for a moment before it finds that its database has to be rewound.
    one.wait_for_status("replication", |status| {
        is_healthy_cluster(status) && status["postgres"]["is_streaming"] == true
    });
    one.json(&["switchover", "--to", &one.name]);
    one.wait_for_status("all that follows the role", |status| {
        has_resource_states(status, [running, running], "here") && is_healthy_cluster(status)
    });
    network.allow_only_port(1, 1);
    let next = [&*two, &*last];
    let heir = || next.iter().find(|node| node.json(&["status"])["active"] == node.name.as_str()).copied();
    one.wait_for_status("its time alone", |status| status["state"] == "active_minority");
    one.wait_for_status("the address elsewhere", |status| has_resource_states(status, [running, stopped], "refused"));
    let began = Instant::now();
    one.wait_for_status("the end of its budget", |status| has_resource_states(status, [stopped, stopped], "absent"));
    assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
    let heir = heir().expect("another active node");
    heir.wait_for_status("the address", |status| has_resource_states(status, [running, running], "here"));
    network.allow_all_ports(1);
    heir.wait_for_status("a whole cluster", is_healthy_cluster);
}
