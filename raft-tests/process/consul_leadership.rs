//! Tests that servers and client agents report leadership, liveness and staleness from their current contact.

use std::net::UdpSocket;
use std::thread;
use std::time::Duration;

use raft_tests::http::{HttpRequest, HttpResponse};
use raft_tests::program::{acquire_test_slot, namespace_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::{wait_for, wait_for_true, wait_until};
use serde_json::{Value, json};

use crate::agent_network::AgentNetwork;
use crate::node::{TestNode, form_cluster, subnet_skip_reason};
use crate::raft_full_disk::SmallTmpfs;
use crate::test_agent::{TIMEOUT, TestAgent, request_as, server_settings};

const SERVFAIL: u8 = 2;

fn get(host: &str, path: &str) -> HttpResponse {
    request_as(host, "", &format!("GET {path}"), "").unwrap_or_else(|| panic!("{host} does not respond to {path}"))
}

fn count(list: &Value, field: &str, value: impl Into<Value>) -> usize {
    let value = value.into();
    list.as_array().unwrap().iter().filter(|item| item[field] == value).count()
}

/// Returns the response code for `consul.service.consul`.
fn dns_code(agent: &TestAgent) -> u8 {
    let (socket, mut response) = (UdpSocket::bind("0.0.0.0:0").unwrap(), [0; 512]);
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x06consul\x07service\x06consul\0\0\x01\0\x01";
    socket.send_to(query, (agent.host.as_str(), 8600)).unwrap();
    socket.recv(&mut response).unwrap();
    response[3] & 0xF
}

/// Asserts that a blocking query for the key `kept` on each of `hosts` fails after `fault`.
fn assert_blocking_queries_fail(hosts: &[&str], fault: impl FnOnce()) {
    thread::scope(|scope| {
        for host in hosts {
            let query = format!("kv/kept?index={}", get(host, "kv/kept").header("x-consul-index").unwrap());
            scope.spawn(move || assert_eq!(get(host, &query).status, 500));
        }
        fault();
    });
}

/// Asserts what a server, or a client agent through it, reports once it has lost its leader.
fn assert_reports_no_leader(host: &str) {
    assert_eq!(get(host, "status/leader").json(), "");
    assert_eq!(get(host, "operator/autopilot/health").status, 429);
    let state = get(host, "operator/autopilot/state").json();
    assert_eq!(json!([state["Healthy"], state["FailureTolerance"], state["Leader"]]), json!([false, 0, ""]));
    assert_eq!(count(&get(host, "operator/raft/configuration").json()["Servers"], "Leader", true), 0);
    for mode in ["stale", "cached", "max_stale=1h", "stale&index=999999&wait=10ms"] {
        let response = get(host, &format!("kv/kept?{mode}"));
        assert_eq!((response.status, response.header("x-consul-knownleader")), (200, Some("false")), "{mode}");
        assert!(response.header("x-consul-lastcontact").unwrap().parse::<u64>().unwrap() > 5000, "{response:?}");
    }
    let read = request_as(host, "", "PUT txn?stale", r#"[{"KV": {"Verb": "get", "Key": "kept"}}]"#).unwrap();
    assert_eq!(read.json()["KnownLeader"], false);
    let renewal = "PUT /v1/session/renew/00000000-0000-0000-0000-000000000001";
    for line in ["GET /v1/kv/kept", "GET /v1/kv/kept?max_stale=2s", "GET /v1/kv/kept?cached", "PUT /v1/kv/a", renewal] {
        // A request that is held takes longer than this timeout.
        let request = HttpRequest::new(&format!("{host}:8500"), line).timeout(Duration::from_secs(6));
        assert_eq!(request.header("Cache-Control", "max-age=2").send().unwrap().text(), "No cluster leader", "{line}");
    }
}

fn assert_server_reports_no_leader(host: &str) {
    assert_reports_no_leader(host);
    let stats = &get(host, "agent/self").json()["Stats"];
    assert!(stats["consul"]["leader"] == "false" && stats["raft"]["state"] != "Leader", "{stats}");
    let metrics = get(host, "agent/metrics?format=prometheus").text();
    for gauge in ["autopilot_healthy", "autopilot_failure_tolerance", "server_isLeader"] {
        assert!(metrics.contains(&format!("\nconsul_{gauge} 0\n")), "{metrics}");
    }
}

#[test]
fn servers_without_a_quorum_and_their_client_agent_report_no_leader() {
    if let Some(why) = namespace_skip_reason() {
        return skip("servers_without_a_quorum_and_their_client_agent_report_no_leader", &why);
    }
    let _slot = acquire_test_slot();
    let [long, short] = ["1h", "2s"].map(|bound| format!("dns_config {{ max_stale = \"{bound}\" }}"));
    let cluster = AgentNetwork::start(161, 3, ["dns_config { allow_stale = false }", &long, "", &short]);
    let (agents, hosts) = (&cluster.agents, cluster.agents.each_ref().map(|agent| agent.host.as_str()));
    agents[0].call("PUT kv/kept", "1");
    agents[0].call("PUT agent/check/register", r#"{"Name": "own", "TTL": "1h", "Status": "passing"}"#);
    agents[0].call("PUT agent/service/register", r#"{"Name": "web"}"#);
    for alias in
        [json!({ "Name": "near", "AliasService": "web" }), json!({ "Name": "far", "AliasNode": agents[1].name })]
    {
        agents[0].call("PUT agent/check/register", &alias.to_string());
    }
    let statuses = || ["own", "near", "far"].map(|check| agents[0].get("agent/checks")[check]["Status"].clone());
    let known_servers = || agents[3].get("agent/self")["Stats"]["consul"]["known_servers"].clone();
    wait_for_true("passing checks", TIMEOUT, || statuses() == ["passing"; 3] && known_servers() == "3");
    wait_for_true("DNS answers", TIMEOUT, || agents.each_ref().map(dns_code) == [0; 4]);

    // Each server is alone, and the client agent reaches only the last.
    assert_blocking_queries_fail(&hosts, || [0, 1].into_iter().for_each(|server| cluster.cut_off(&[server])));
    hosts[..3].iter().copied().for_each(assert_server_reports_no_leader);
    agents[3].get("kv/kept?stale");
    assert_reports_no_leader(hosts[3]);
    assert_eq!(agents.each_ref().map(dns_code), [SERVFAIL, 0, 0, SERVFAIL]);
    wait_until(TIMEOUT, || {
        let alive = agents.each_ref().map(|agent| count(&agent.get("agent/members"), "Status", 1));
        require!(alive == [1, 1, 2, 2], "{alive:?} members are alive")
    });
    wait_for_true("one known server", TIMEOUT, || known_servers() == "1");
    // Alias checks are evaluated in the background, and keep their status in the first seconds after a start.
    let wait_for_statuses = |expected: [&str; 3]| {
        wait_until(TIMEOUT, || {
            let statuses = statuses();
            require!(statuses == expected, "the checks are {statuses:?}")
        });
    };
    wait_for_statuses(["passing", "passing", "critical"]);
    agents[0].call("PUT agent/check/fail/own", "");
    wait_for_statuses(["critical"; 3]);

    cluster.heal(&[0, 1]);
    assert_blocking_queries_fail(&hosts[3..], || cluster.cut_off(&[3]));
    assert_eq!(get(hosts[3], "status/leader").text(), "No known Consul servers");
}

#[test]
#[ignore = "full"]
fn follower_has_no_leader_although_it_hears_one_that_it_cannot_use() {
    if let Some(why) = namespace_skip_reason() {
        return skip("follower_has_no_leader_although_it_hears_one_that_it_cannot_use", &why);
    }
    let _slot = acquire_test_slot();
    let cluster = AgentNetwork::start(162, 4, [""; 4]);
    cluster.agents[0].call("PUT kv/kept", "1");
    for is_in_minority in [true, false] {
        let leader = cluster.leader();
        let follower = (leader + 1) % 4;
        let host = cluster.agents[follower].host.as_str();
        assert_blocking_queries_fail(&[host], || match is_in_minority {
            true => cluster.cut_off(&[leader, follower]),
            false => cluster.block_outgoing_requests(follower),
        });
        assert_server_reports_no_leader(host);
        if is_in_minority {
            cluster.heal(&[leader, follower]);
        }
    }
}

/// Waits until Autopilot's health, state and gauges on each of `agents` show this failure `tolerance`, of 0 or 1.
fn wait_for_tolerance(agents: &[TestAgent], tolerance: u64) {
    for agent in agents {
        wait_until(TIMEOUT, || {
            let state = agent.get("operator/autopilot/state");
            let status = get(&agent.host, "operator/autopilot/health").status;
            let found = json!([state["Healthy"], state["FailureTolerance"], status]);
            let expected = json!([tolerance == 1, tolerance, if tolerance == 1 { 200 } else { 429 }]);
            require!(found == expected, "{}: {status}, {state}", agent.name)?;
            let metrics = get(&agent.host, "agent/metrics?format=prometheus").text();
            let has_value = |gauge: &&str| metrics.contains(&format!("\nconsul_autopilot_{gauge} {tolerance}\n"));
            require!(["healthy", "failure_tolerance"].iter().all(has_value), "{metrics}")
        });
    }
}

#[test]
#[ignore = "full"]
fn autopilot_tolerates_no_failure_while_a_link_between_servers_is_broken() {
    if let Some(why) = namespace_skip_reason() {
        return skip("autopilot_tolerates_no_failure_while_a_link_between_servers_is_broken", &why);
    }
    let _slot = acquire_test_slot();
    let mut cluster = AgentNetwork::start(169, 3, [""; 4]);
    let write = |agent: &TestAgent| request_as(&agent.host, "", "PUT kv/kept", "1").map(|response| response.status);
    wait_for_tolerance(&cluster.agents[..3], 1);

    // The followers cannot forward writes to the leader, so one of them takes over and cannot reach the former leader.
    let leader = cluster.leader();
    cluster.drop_incoming(leader, "tcp dport 8300");
    wait_for_tolerance(&cluster.agents[..3], 0);
    cluster.agents[(leader + 1) % 3].call("PUT kv/kept", "1");
    cluster.heal(&[leader]);
    wait_for_tolerance(&cluster.agents[..3], 1);
    assert_eq!(write(&cluster.agents[(leader + 1) % 3]), Some(200));

    // Every server accepts writes, but the followers could not elect another leader.
    let leader = cluster.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.cut_link(followers[0], followers[1]);
    wait_for_tolerance(&cluster.agents[..3], 0);
    assert_eq!(followers.map(|index| write(&cluster.agents[index])), [Some(200); 2]);
    cluster.agents[leader].kill();
    assert_eq!(followers.map(|index| write(&cluster.agents[index])), [Some(500); 2]);
}

#[test]
#[ignore = "full"]
fn session_outlasts_a_loss_of_quorum_that_is_longer_than_its_ttl() {
    if let Some(why) = namespace_skip_reason() {
        return skip("session_outlasts_a_loss_of_quorum_that_is_longer_than_its_ttl", &why);
    }
    let _slot = acquire_test_slot();
    let cluster = AgentNetwork::start(168, 3, [""; 4]);
    let server = &cluster.agents[0];
    let session = server.call("PUT session/create", r#"{"TTL": "10s"}"#).json();
    [0, 1].into_iter().for_each(|index| cluster.cut_off(&[index]));
    wait_for_true("an outage of twice the TTL", TIMEOUT, || {
        let response = get(&server.host, "catalog/nodes?stale");
        response.header("x-consul-lastcontact").unwrap().parse::<u64>().unwrap() > 22_000
    });
    cluster.heal(&[0, 1]);
    server.call(&format!("PUT session/renew/{}", session["ID"].as_str().unwrap()), "");
}

#[test]
fn server_whose_raft_has_stopped_on_a_full_disk_is_not_healthy() {
    let _slot = acquire_test_slot();
    let mut servers = [1, 2, 3].map(|number| TestAgent::new(61, number, &server_settings(61, 3)));
    let disk = match SmallTmpfs::mount(servers[2].data_dir()) {
        Ok(disk) => disk,
        Err(why) => return skip("server_whose_raft_has_stopped_on_a_full_disk_is_not_healthy", &why),
    };
    servers.iter_mut().for_each(TestAgent::start);
    servers[2].call("PUT kv/kept", "1");
    servers[2].call("PUT agent/service/register", r#"{"Name": "web", "Check": {"TTL": "10m", "Status": "passing"}}"#);
    assert_eq!(servers[0].get("operator/autopilot/health")["FailureTolerance"], 1);
    assert_blocking_queries_fail(&[&servers[2].host], || {
        wait_for_true("the stop of Raft", TIMEOUT, || {
            disk.fill();
            servers[0].call("PUT kv/large", &"x".repeat(400_000));
            servers[2].log().contains("Raft has stopped")
        });
    });
    assert_server_reports_no_leader(&servers[2].host);
    for (report, status) in [("fail", "critical"), ("pass", "passing")] {
        servers[2].call(&format!("PUT agent/check/{report}/service:web"), "");
        wait_for_true("the check's status", TIMEOUT, || servers[0].get("health/checks/web")[0]["Status"] == status);
    }
    for server in &servers[..2] {
        wait_until(TIMEOUT, || {
            let health: Value = serde_json::from_slice(&get(&server.host, "operator/autopilot/health").body).unwrap();
            let summary =
                json!([health["Healthy"], health["FailureTolerance"], count(&health["Servers"], "Healthy", true)]);
            require!(summary == json!([false, 0, 2]), "{health}")
        });
    }

    // No supervisor restarts this server.
    std::fs::remove_file(servers[2].data_dir().join("fill")).unwrap();
    servers[2].call("PUT kv/kept", "2");
    assert_eq!(servers[2].call("GET kv/kept?raw", "").text(), "2");
}

#[test]
#[ignore = "full"]
fn last_node_of_a_cluster_reports_no_leader_also_after_a_restart() {
    if let Some(why) = subnet_skip_reason() {
        return skip("last_node_of_a_cluster_reports_no_leader_also_after_a_restart", &why);
    }
    let _slot = acquire_test_slot();
    let flags = ["--no-postgres", "--options", "check_ttl_multiplier=3"];
    let mut nodes = form_cluster(TestNode::three_in_subnet(161), &flags);
    let leader = wait_for("a leader", TIMEOUT, || {
        nodes.iter().position(|node| node.json(&["status"])["raft_leader"] == node.name)
    });
    nodes.swap(0, leader);
    let [last, others @ ..] = &mut nodes;
    assert_eq!(request_as(&last.host, "", "PUT kv/kept", "1").unwrap().status, 200);
    assert_blocking_queries_fail(&[&last.host], || others.iter_mut().for_each(TestNode::kill));
    assert_server_reports_no_leader(&last.host);
    last.wait_for_status("no leader", |status| {
        status["raft_leader"].is_null() && count(&status["nodes"], "raft", "leader") == 0
    });

    last.kill();
    last.run();
    let stale = wait_for("the port", TIMEOUT, || request_as(&last.host, "", "GET catalog/nodes?stale", ""));
    // Go's client multiplies the header into 63 bits of nanoseconds.
    assert_eq!(stale.header("x-consul-lastcontact"), Some("9223372036854"));
    assert_eq!(get(&last.host, "status/leader").json(), "");
}
