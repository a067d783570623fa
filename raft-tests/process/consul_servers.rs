//! Tests of the cluster that the servers of `hasup agent` form, and of its operation with Consul's commands.

use std::time::{Duration, UNIX_EPOCH};
use std::{fs, thread};

use hasup_base::sys::clock::wall_now;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, earlier_release, namespace_skip_reason, skip};
use raft_tests::wait::wait_for_true;
use serde_json::Value;

use crate::agent_network::AgentNetwork;
use crate::test_agent::{GOSSIP_KEY, TIMEOUT, TestAgent, agent_host, join_settings, leader_of, server_settings};

/// A filter for a new server's port that lets the connection test of its join pass.
const BLOCKS_TLS_HANDSHAKES: &str = "tcp dport 8300 ct bytes > 1500";

fn start_servers(subnet: u8, listed: u8) -> [TestAgent; 3] {
    let mut servers = [1, 2, 3].map(|number| TestAgent::new(subnet, number, &server_settings(subnet, listed)));
    servers.iter_mut().for_each(TestAgent::start);
    servers[0].call("PUT kv/kept", "1");
    servers[0].wait_for_servers(&servers.each_ref());
    servers
}

fn node_names(agent: &TestAgent) -> Vec<String> {
    let nodes = agent.get("catalog/nodes");
    nodes.as_array().unwrap().iter().map(|node| node["Node"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn three_servers_form_a_cluster_and_replace_one_that_lost_its_disk() {
    let _slot = acquire_test_slot();
    let mut servers = [1, 2, 3].map(|number| TestAgent::new(1, number, &server_settings(1, 3)));
    servers[2].start();
    servers[0].start();
    wait_for_true("a count of two", TIMEOUT, || servers.iter().any(|it| it.log().contains("2 of 3 servers")));
    assert_eq!(servers[0].get("status/leader"), "");
    for request in ["PUT kv/a", "GET kv/a?stale"] {
        let response = servers[0].request(request, "").unwrap();
        assert_eq!((response.status, response.text().as_str()), (500, "No cluster leader"));
    }
    assert!(servers[0].run_failing(&["status"]).contains("not a member of a cluster yet"));
    assert_eq!(servers[0].command(&["check"]).output().unwrap().status.code(), Some(2));

    servers[1].start();
    servers[0].call("PUT kv/kept", "1");
    assert_eq!(servers[1].get("status/peers").as_array().unwrap().len(), 3, "it opens with all its voters");
    assert_eq!(node_names(&servers[2]), ["Node_1", "Node_2", "Node_3"]);
    assert_eq!(servers[2].get("kv/?keys"), serde_json::json!(["kept"]));
    assert_eq!(servers[2].get("catalog/services"), serde_json::json!({"consul": []}));
    wait_for_true("a healthy cluster", TIMEOUT, || servers[1].command(&["check"]).output().unwrap().status.success());
    let status: Value = serde_json::from_str(&servers[1].run(&["status", "--json"])).unwrap();
    assert_eq!(status["nodes"].as_array().unwrap().len(), 3);
    assert!(servers[1].run(&["why"]).contains("active"));

    let lost = leader_of(&servers);
    let session = servers[lost].call("PUT session/create", "").json()["ID"].as_str().unwrap().to_owned();
    servers[lost].lose_disk();
    servers[(lost + 1) % 3].call("PUT kv/later", "2");
    servers[lost].start();
    assert_eq!(servers[lost].call("GET kv/kept?raw", "").text(), "1");
    servers[lost].wait_for_servers(&servers.each_ref());
    assert_eq!(servers[lost].get(&format!("session/info/{session}")), serde_json::json!([]));

    servers.iter_mut().for_each(TestAgent::stop);
    servers.iter_mut().for_each(TestAgent::start);
    assert_eq!(servers[0].call("GET kv/later?raw", "").text(), "2");
}

#[test]
fn consuls_commands_add_and_remove_servers() {
    let _slot = acquire_test_slot();
    let [mut one, mut two, mut three] = start_servers(2, 3);
    one.run(&["options", "set", "consul_server_addresses=listed"]);
    let mut four = TestAgent::new(2, 4, &format!("server = true\n{}", join_settings(2, 3)));
    four.start();
    four.wait_for_log("is not in `retry_join` of the server");
    one.run(&["consul", "join", &four.host]);
    one.wait_for_servers(&[&one, &two, &three, &four]);

    one.run(&["consul", "force-leave", &four.name]);
    one.wait_for_servers(&[&one, &two, &three, &four]);
    four.kill();
    one.run(&["consul", "operator", "raft", "remove-peer", &format!("-address={}:8300", four.host)]);
    one.wait_for_servers(&[&one, &two, &three]);

    two.call("PUT agent/service/register", r#"{"Name": "web"}"#);
    two.call("PUT agent/service/maintenance/web?enable=true", "");
    let web_checks = |server: &TestAgent| server.get("health/checks/web").as_array().unwrap().len();
    assert_eq!(web_checks(&two), 1);
    two.run(&["consul", "leave"]);
    assert_eq!(two.wait_for_exit(), Some(0));
    one.wait_for_servers(&[&one, &three]);
    wait_for_true("a catalog without it", TIMEOUT, || node_names(&one) == ["Node_1", "Node_3"]);
    two.start();
    one.wait_for_servers(&[&one, &two, &three]);
    wait_for_true("its service in maintenance", TIMEOUT, || web_checks(&one) == 1);

    three.signal(Signal::SIGINT);
    assert_eq!(three.wait_for_exit(), Some(0));
    // After their restart, the others have never heard of it.
    [&mut one, &mut two].into_iter().for_each(TestAgent::kill);
    [&mut one, &mut two].into_iter().for_each(TestAgent::start);
    one.wait_for_servers(&[&one, &two, &three]);
    wait_for_true("its removal", TIMEOUT, || {
        one.request(&format!("PUT agent/force-leave/{}", three.name), "");
        one.get("status/peers").as_array().unwrap().len() == 2
    });
    three.start();
    three.wait_for_log("no longer a member");
    one.wait_for_servers(&[&one, &two, &three]);
    one.kill();
    assert_eq!(three.call("GET kv/kept?raw", "").text(), "1");
}

#[test]
#[ignore = "full"]
fn autopilot_removes_a_dead_server_once_three_others_vote() {
    let _slot = acquire_test_slot();
    let [one, two, mut three] = start_servers(3, 4);
    three.kill();
    let health = || one.get(&format!("health/node/{}", three.name))[0]["Status"].clone();
    wait_for_true("its failure", TIMEOUT, || health() == "critical");
    one.wait_for_servers(&[&one, &two, &three]);
    let mut four = TestAgent::new(3, 4, &server_settings(3, 4));
    four.start();
    one.wait_for_servers(&[&one, &two, &four]);
    assert!(one.run(&["history"]).contains("is dead"));
}

/// Returns a cluster whose third server has joined again, and cannot get past a large value in the Raft log.
fn cluster_with_stalled_new_server(number: u8) -> AgentNetwork {
    let mut cluster = AgentNetwork::start(number, 3, [""; 4]);
    cluster.agents[0].call("PUT kv/large", &"x".repeat(400_000));
    cluster.replace_behind_filter(2, "ct bytes > 200000");
    wait_for_true("a new server without a vote", TIMEOUT, || votes(&cluster.agents[0]) == [true, true, false]);
    cluster
}

/// Returns whether each server votes, with the voters first.
fn votes(agent: &TestAgent) -> Vec<bool> {
    let listed = agent.get("operator/raft/configuration");
    let mut votes: Vec<bool> = listed["Servers"].as_array().unwrap().iter().map(|it| it["Voter"] == true).collect();
    votes.sort_by_key(|votes| !votes);
    votes
}

#[test]
#[ignore = "full"]
fn autopilot_keeps_a_new_server_that_takes_long_to_catch_up() {
    if let Some(reason) = namespace_skip_reason() {
        return skip("autopilot_keeps_a_new_server_that_takes_long_to_catch_up", &reason);
    }
    let _slot = acquire_test_slot();
    let cluster = cluster_with_stalled_new_server(122);
    // Autopilot removes a server after 20 s, and a new leader waits as long again.
    thread::sleep(Duration::from_secs(45));
    assert_eq!(votes(&cluster.agents[0]), [true, true, false]);
    cluster.heal(&[2]);
    cluster.agents[0].wait_for_servers(&cluster.agents.each_ref()[..3]);
    assert!(!cluster.agents[2].log().contains("no longer a member"));
}

#[test]
#[ignore = "full"]
fn autopilot_removes_a_new_server_that_dies_while_it_catches_up() {
    if let Some(reason) = namespace_skip_reason() {
        return skip("autopilot_removes_a_new_server_that_dies_while_it_catches_up", &reason);
    }
    let _slot = acquire_test_slot();
    let mut cluster = cluster_with_stalled_new_server(123);
    cluster.agents[2].kill();
    wait_for_true("its removal", TIMEOUT, || votes(&cluster.agents[0]) == [true, true]);
}

#[test]
#[ignore = "full"]
fn new_server_that_is_removed_before_it_has_any_data_joins_again() {
    if let Some(reason) = namespace_skip_reason() {
        return skip("new_server_that_is_removed_before_it_has_any_data_joins_again", &reason);
    }
    let _slot = acquire_test_slot();
    let mut cluster = AgentNetwork::start(124, 3, [""; 4]);
    cluster.replace_behind_filter(2, BLOCKS_TLS_HANDSHAKES);
    cluster.agents[2].wait_for_log("no longer a member");
    cluster.heal(&[2]);
    cluster.agents[0].wait_for_servers(&cluster.agents.each_ref()[..3]);
}

#[test]
#[ignore = "full"]
fn new_server_that_a_recovery_excludes_before_it_has_any_data_joins_again() {
    if let Some(reason) = namespace_skip_reason() {
        return skip("new_server_that_a_recovery_excludes_before_it_has_any_data_joins_again", &reason);
    }
    let _slot = acquire_test_slot();
    let mut cluster = AgentNetwork::start(125, 3, [""; 4]);
    cluster.agents[0].call("PUT kv/kept", "1");
    let earlier = cluster.agents[2].log().len();
    cluster.replace_behind_filter(2, BLOCKS_TLS_HANDSHAKES);
    wait_for_true("its join", TIMEOUT, || {
        cluster.agents[2].log()[earlier..].contains("the cluster's first assignment")
    });
    recover_without_second_server(&mut cluster);
    cluster.agents[2].wait_for_log("no longer a member");
    cluster.heal(&[1, 2]);
    cluster.agents[0].wait_for_servers(&cluster.agents.each_ref()[..3]);
    assert_eq!(cluster.agents[2].call("GET kv/kept?raw", "").text(), "1");
}

#[test]
#[ignore = "full"]
fn server_that_loses_its_quorum_while_it_admits_another_can_be_recovered() {
    if let Some(reason) = namespace_skip_reason() {
        return skip("server_that_loses_its_quorum_while_it_admits_another_can_be_recovered", &reason);
    }
    let _slot = acquire_test_slot();
    let mut cluster = AgentNetwork::start(126, 3, [""; 4]);
    cluster.agents[0].wait_for_servers(&cluster.agents.each_ref()[..3]);
    cluster.agents[0].call("PUT kv/kept", "1");
    // Only the first server gets the request, and removes the former member before it responds.
    let second = cluster.agents[1].host.clone();
    cluster.replace_behind_filter(2, &format!("ip saddr {second} tcp sport 8301 drop; {BLOCKS_TLS_HANDSHAKES}"));
    wait_for_true("the removal", TIMEOUT, || votes(&cluster.agents[0]) != [true; 3]);
    recover_without_second_server(&mut cluster);
    assert_eq!(cluster.agents[0].call("GET kv/kept?raw", "").text(), "1");
}

/// Destroys the second server's disk while the third has no vote, and recovers the cluster on the first.
fn recover_without_second_server(cluster: &mut AgentNetwork) {
    cluster.replace_behind_filter(1, "tcp dport 8300");
    cluster.agents[1].wait_for_log("A cluster without a leader admits nobody");
    cluster.agents[0].run(&["recover", "--off", &names_of_other_servers(&cluster.agents[0])]);
}

/// Returns the value of `--off` for a recovery on `server`.
fn names_of_other_servers(server: &TestAgent) -> String {
    let status: Value = serde_json::from_str(&server.run(&["status", "--json"])).unwrap();
    let others = status["nodes"].as_array().unwrap().iter().filter(|node| node["name"] != status["me"]);
    others.map(|node| node["name"].as_str().unwrap()).collect::<Vec<_>>().join(",")
}

#[test]
fn server_with_other_settings_neither_opens_the_store_nor_founds_a_second_cluster() {
    let _slot = acquire_test_slot();
    let acl = "\nacl { enabled = true, default_policy = \"deny\", tokens { initial_management = \"root\" } }\n";
    let settings = |number| server_settings(7, 3) + if number == 1 { "" } else { acl };
    let mut servers = [1, 2, 3].map(|number| TestAgent::new(7, number, &settings(number)));
    servers.iter_mut().for_each(TestAgent::start);
    servers[0].call("PUT kv/secret?token=root", "1");
    assert_eq!(servers[0].request("GET kv/secret", "").unwrap().status, 403);
    let external = r#"{"Node": "Node_1", "SkipNodeUpdate": true, "Address": "10.0.0.1", "Service": {"Service": "db"}}"#;
    servers[0].call("PUT catalog/register?token=root", external);
    let token =
        servers[0].call("PUT acl/token?token=root", r#"{"ServiceIdentities": [{"ServiceName": "web"}]}"#).json();
    let register = format!("PUT agent/service/register?token={}", token["SecretID"].as_str().unwrap());
    servers[0].call(&register, r#"{"Name": "web"}"#);
    assert_eq!(servers[0].request(&register, r#"{"ID": "db", "Name": "web"}"#).unwrap().status, 403);

    servers[0].lose_disk();
    let file = servers[0].config_dir().join("consul.hcl");
    let alone = format!("server = true\nbootstrap_expect = 1\n{}", join_settings(7, 1));
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(&settings(1), &alone)).unwrap();
    servers[0].start();
    assert_eq!(servers[0].call("GET kv/secret?raw&token=root", "").text(), "1");
}

#[test]
fn last_server_is_recovered_and_the_lost_ones_join_it() {
    let _slot = acquire_test_slot();
    let [one, mut two, mut three] = start_servers(4, 3);
    one.call("GET kv/kept", "");
    let off = names_of_other_servers(&one);
    for lost in [&mut two, &mut three] {
        lost.lose_disk();
        lost.start();
    }
    two.wait_for_log("A cluster without a leader admits nobody");
    assert_eq!(two.get("status/leader"), "");
    one.run(&["recover", "--off", &off]);
    one.wait_for_servers(&[&one, &two, &three]);
    assert_eq!(three.call("GET kv/kept?raw", "").text(), "1");
}

#[test]
fn servers_form_through_a_seed_and_find_each_other_at_new_addresses() {
    let _slot = acquire_test_slot();
    let mut servers =
        [0, 1, 1].into_iter().zip(1..).map(|(listed, n)| TestAgent::new(70, n, &server_settings(70, listed)));
    let mut servers: [TestAgent; 3] = std::array::from_fn(|_| servers.next().unwrap());
    servers.iter_mut().for_each(TestAgent::start);
    servers[0].call("PUT kv/kept", "1");
    servers[0].wait_for_log("any agent can become a server");
    servers[0].lose_disk();
    servers[0].start();
    servers[0].call("GET kv/kept", "");
    servers[0].wait_for_servers(&servers.each_ref());

    let mut clone = TestAgent::new(70, 4, &server_settings(70, 1));
    fs::create_dir(clone.data_dir()).unwrap();
    fs::copy(servers[0].data_dir().join("node-id"), clone.data_dir().join("node-id")).unwrap();
    clone.start();
    clone.wait_for_log("conflicts with the running server");
    clone.kill();

    servers.iter_mut().for_each(TestAgent::kill);
    for server in &mut servers {
        let file = server.config_dir().join("consul.hcl");
        fs::write(&file, fs::read_to_string(&file).unwrap().replace("127.48.70.", "127.48.71.")).unwrap();
        server.host = server.host.replace(".70.", ".71.");
        server.start();
    }
    for server in &servers {
        assert_eq!(server.call("GET kv/kept?raw", "").text(), "1");
    }
}

#[test]
fn peers_file_recovers_the_last_server_once() {
    let _slot = acquire_test_slot();
    let [mut one, mut two, mut three] = start_servers(72, 3);
    one.call("GET kv/kept", "");
    [&mut two, &mut three].into_iter().for_each(TestAgent::lose_disk);
    wait_for_true("no leader", TIMEOUT, || one.get("status/leader") == "");
    assert!(one.run_failing(&["consul", "leave"]).contains("stops without leaving"));
    one.wait_for_exit();
    let file = one.data_dir().join("raft/peers.json");
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, format!(r#"["{}:8300"]"#, two.host)).unwrap();
    one.start();
    assert_eq!(one.wait_for_exit(), Some(1));
    one.wait_for_log("does not list this server");

    fs::write(&file, format!(r#"["{}:8300", "{}:8300"]"#, one.host, two.host)).unwrap();
    one.start();
    wait_for_true("the reason in the status", TIMEOUT, || {
        let status = String::from_utf8(one.command(&["status"]).output().unwrap().stdout).unwrap();
        status.contains("peers.json waits: node-2") && !status.contains("active")
    });
    one.kill();

    let id = fs::read_to_string(one.data_dir().join("node-id")).unwrap();
    fs::write(&file, format!(r#"[{{"id": "{id}", "address": "{}:8300", "non_voter": false}}]"#, one.host)).unwrap();
    one.start();
    one.call("PUT agent/force-leave/Node_3", "");
    wait_for_true("one excluded server", TIMEOUT, || {
        one.run(&["status"]).matches("was excluded by a recovery").count() == 1
    });
    [&mut two, &mut three].into_iter().for_each(TestAgent::start);
    one.wait_for_servers(&[&one, &two, &three]);
    assert_eq!(three.call("GET kv/kept?raw", "").text(), "1");
    one.wait_for_log("peers.json is deleted");
    assert_eq!(one.log().matches("recovering the cluster as a single node").count(), 1);
}

#[test]
fn check_warns_while_a_server_or_an_agent_rarely_runs() {
    let _slot = acquire_test_slot();
    let settings = format!("server = true\nbootstrap_expect = 1\n{}", join_settings(79, 0));
    let mut agents = [TestAgent::new(79, 1, &settings), TestAgent::new(79, 2, &join_settings(79, 1))];
    agents.iter_mut().for_each(TestAgent::start);
    let check = |agent: &TestAgent| agent.command(&["check"]).output().unwrap();
    wait_for_true("passing checks", TIMEOUT, || agents.iter().all(|agent| check(agent).status.success()));
    wait_for_true("a warning on both", TIMEOUT, || {
        agents.iter().for_each(|agent| agent.signal(Signal::SIGSTOP));
        // This is the fault, and waits for nothing.
        std::thread::sleep(Duration::from_millis(1100));
        agents.iter().for_each(|agent| agent.signal(Signal::SIGCONT));
        let warns = |output: &std::process::Output| {
            !output.status.success() && String::from_utf8_lossy(&output.stdout).contains("repeatedly not run")
        };
        agents.each_ref().map(check).iter().all(warns)
    });
}

#[test]
fn single_server_and_its_agent_rotate_keys_log_and_report_metrics() {
    let _slot = acquire_test_slot();
    let statsd = std::net::UdpSocket::bind("127.48.73.1:0").unwrap();
    let telemetry = format!("telemetry {{ dogstatsd_addr = \"{}\" }}\n", statsd.local_addr().unwrap());
    let settings = format!("server = true\nbootstrap_expect = 1\n{telemetry}{}", join_settings(73, 0));
    let (mut server, mut agent) = (TestAgent::new(73, 1, &settings), TestAgent::new(73, 2, &join_settings(73, 1)));
    let log_file = agent.config_dir().join("agent.log");
    let more = |rack: &str| {
        let check = r#"check { id = "shop" name = "shop" ttl = "1s" status = "passing" }"#;
        format!("log_file = {log_file:?}\nauto_reload_config = true\nnode_meta {{ rack = \"{rack}\" }}\n{check}\n")
    };
    fs::write(agent.config_dir().join("more.hcl"), more("a")).unwrap();
    agent.start();
    let check = |agent: &TestAgent| agent.command(&["check"]).output().unwrap().status.code();
    agent.wait_for_log("hasup agent running");
    assert_eq!(check(&agent), Some(2));
    server.start();
    agent.call("PUT kv/a", "1");
    wait_for_true("a passing check", TIMEOUT, || check(&agent) == Some(0));
    assert!(server.run(&["status"]).contains("is the leader, 1 server"));

    wait_for_true("a logged status", TIMEOUT, || {
        fs::read_to_string(&log_file).unwrap().contains("now critical check=shop")
    });
    fs::write(agent.config_dir().join("more.hcl"), more("bb")).unwrap();
    wait_for_true("a reload", TIMEOUT, || server.get("catalog/node/Node_2")["Node"]["Meta"]["rack"] == "bb");
    assert!(server.call("GET agent/metrics?format=prometheus", "").text().contains("consul_kvs_apply_count 1\n"));
    statsd.set_read_timeout(Some(TIMEOUT)).unwrap();
    wait_for_true("a gauge", TIMEOUT, || {
        let mut datagram = [0; 2000];
        let length = statsd.recv(&mut datagram).unwrap();
        String::from_utf8_lossy(&datagram[..length]).contains("consul.members.clients:1|g")
    });

    let mut namesake = TestAgent::at(agent_host(73, 4), 2, &format!("server = true\n{}", join_settings(73, 1)));
    namesake.start();
    namesake.wait_for_log("conflicts with the live client agent Node_2");
    namesake.kill();

    let new = server.run(&["consul", "keygen"]).trim().to_owned();
    for step in [format!("-install={new}"), format!("-use={new}"), format!("-remove={GOSSIP_KEY}")] {
        agent.run(&["consul", "keyring", &step]);
    }
    let mut outdated = TestAgent::new(73, 3, &join_settings(73, 1));
    outdated.start();
    server.wait_for_log("an agent at 127.48.73.3 was refused");
    [&mut agent, &mut server].into_iter().for_each(TestAgent::kill);
    assert_eq!(check(&agent), Some(2));
    // Like a server that has missed the rotation, this one starts with the removed key.
    fs::remove_file(server.data_dir().join("serf/local.keyring")).unwrap();
    [&mut agent, &mut server].into_iter().for_each(TestAgent::start);
    assert_eq!(agent.call("GET kv/a?raw", "").text(), "1");
    assert!(fs::metadata(outdated.data_dir().join("serf/local.keyring")).is_err());
}

#[test]
#[ignore = "extended"]
fn agents_of_0_23_0_are_upgraded_with_their_registrations_and_locks() {
    upgrade_agents_of("0.23.0");
}

#[test]
#[ignore = "full"]
fn agents_of_0_15_0_are_upgraded_with_their_registrations_and_locks() {
    upgrade_agents_of("0.15.0");
}

fn upgrade_agents_of(release: &str) {
    let old = match earlier_release(release) {
        Ok(old) => old,
        Err(why) => return skip(&format!("the upgrade of agents of {release}"), &why),
    };
    let _slot = acquire_test_slot();
    let settings = |number| if number < 4 { server_settings(74, 3) } else { join_settings(74, 3) };
    let mut agents = [1, 2, 3, 4].map(|n| TestAgent::new(74, n, &(settings(n) + "enable_script_checks = true\n")));
    agents.iter_mut().for_each(|agent| agent.start_program(&old));
    let marker = |agent: &TestAgent| agent.config_dir().join("healthy");
    let count = |agent: &TestAgent, status: &str| {
        let checks = agent.get(&format!("health/state/{status}"));
        checks.as_array().unwrap().iter().filter(|check| check["ServiceName"] == "web").count()
    };
    for agent in &agents {
        fs::write(marker(agent), "").unwrap();
        let script = serde_json::json!({"CheckID": "script", "Args": ["cat", marker(agent)], "Interval": "1s", "Status": "passing"});
        let ttl = serde_json::json!({"CheckID": "ttl", "TTL": "10m", "Status": "passing"});
        agent.call(
            "PUT agent/service/register",
            &serde_json::json!({"Name": "web", "Checks": [script, ttl]}).to_string(),
        );
        agent.call("PUT agent/service/register", r#"{"Name": "drained"}"#);
        agent.call("PUT agent/service/maintenance/drained?enable=true", "");
        let session = agent.call("PUT session/create", r#"{"Checks": ["serfHealth", "ttl", "script"]}"#).json();
        let lock = format!("PUT kv/locks/{}?acquire={}", agent.name, session["ID"].as_str().unwrap());
        assert_eq!(agent.call(&lock, "").text().trim(), "true");
    }
    for agent in &mut agents {
        agent.kill();
        agent.start();
        agent.call("PUT agent/check/pass/ttl", "");
        agent.call("GET operator/autopilot/health", "");
    }
    let locks = agents[0].get("kv/locks/?recurse");
    assert_eq!(locks.as_array().unwrap().iter().filter(|lock| lock["Session"].is_string()).count(), 4);
    assert_eq!(
        (count(&agents[0], "passing"), agents[0].get("health/checks/drained").as_array().unwrap().len()),
        (8, 4)
    );
    agents.iter().for_each(|agent| fs::remove_file(marker(agent)).unwrap());
    wait_for_true("results of the adopted scripts", TIMEOUT, || count(&agents[0], "warning") == 4);

    // A server returns to the old release, and is upgraded again.
    let server = &mut agents[2];
    server.kill();
    server.start_program(&old);
    server.call("PUT agent/service/register", r#"{"Name": "between"}"#);
    server.call("PUT agent/service/deregister/drained", "");
    // The old release has usually not recorded its version yet.
    server.kill();
    // As after a copy of the directory, modification times suggest that the saved entries are the newest.
    let saved = fs::File::open(server.data_dir().join("hasup/client/state.json")).unwrap();
    saved.set_modified(UNIX_EPOCH + wall_now()).unwrap();
    server.start();
    server.call("PUT agent/service/register", r#"{"Name": "after"}"#);
    wait_for_true("the adopted services", TIMEOUT, || {
        let node = server.get("catalog/node/Node_3");
        node["Services"].as_object().unwrap().keys().eq(["after", "between", "consul", "web"])
    });

    // A registration that has not reached the catalog outlasts a downgrade without a quorum.
    agents[..2].iter_mut().for_each(TestAgent::kill);
    let server = &mut agents[2];
    server.call("PUT agent/service/register", r#"{"Name": "unsent"}"#);
    server.kill();
    server.start_program(&old);
    // Only releases before 0.18.0 leave a trace, by which a later one knows that it must merge the registrations.
    let needs_merge = !hasup_base::gate::Gate::ServerEntries.is_supported_by(release);
    if needs_merge {
        wait_for_true("the old release's trace", TIMEOUT, || server.data_dir().join("hasup/placeholder").is_dir());
    }
    server.kill();
    agents[..3].iter_mut().for_each(TestAgent::start);
    wait_for_true("the kept service", TIMEOUT, || {
        let node = agents[0].get("catalog/node/Node_3");
        node["Services"].as_object().unwrap().keys().eq(["after", "between", "consul", "unsent", "web"])
    });
    if !needs_merge {
        return;
    }
    agents[2].wait_for_log("service unsent");

    // An old release that has announced itself replaces the saved entries.
    let server = &mut agents[2];
    server.kill();
    let starts = |server: &TestAgent| server.log().matches("is a member of its cluster, and serves clients").count();
    let earlier_starts = starts(server);
    server.start_program(&old);
    wait_for_true("the old release to serve", TIMEOUT, || starts(server) > earlier_starts);
    server.call("PUT agent/service/deregister/unsent", "");
    server.kill();
    server.start();
    assert!(server.get("agent/services").as_object().unwrap().keys().eq(["after", "between", "web"]));
    // The entries are merged instead of set aside if the server's Raft log on disk lacked the announcement.
    let is_set_aside = ["state.json.former", "state.json.former.2"].iter().any(|name| {
        fs::read_to_string(server.data_dir().join("hasup/client").join(name)).is_ok_and(|it| it.contains("unsent"))
    });
    assert!(is_set_aside || server.log().contains(r#"kept_catalog=["service unsent"]"#));

    let mut unlisted = TestAgent::new(74, 5, &server_settings(74, 3));
    unlisted.start();
    unlisted.wait_for_log("is not in `retry_join` of the server");
}

#[test]
fn servers_with_consuls_data_import_once_and_hand_it_back() {
    let _slot = acquire_test_slot();
    let mut source = TestAgent::new(6, 1, &format!("server = true\nbootstrap_expect = 1\n{}", join_settings(6, 1)));
    source.start();
    source.call("PUT kv/kept", "imported");
    source.call("PUT agent/service/register", r#"{"Name": "web", "Check": {"TTL": "10m", "Status": "passing"}}"#);
    let snapshot = source.data_dir().join("backup.snap");
    fs::write(&snapshot, source.call("GET snapshot", "").body).unwrap();
    let import = ["migrate", "consul", "--import", snapshot.to_str().unwrap()];

    let mut servers = [1, 2, 3].map(|number| TestAgent::new(5, number, &server_settings(5, 3)));
    let raft_db = |server: &TestAgent| server.data_dir().join("raft/raft.db");
    for server in &mut servers {
        fs::create_dir_all(server.data_dir().join("raft")).unwrap();
        fs::write(raft_db(server), "Consul's").unwrap();
        server.start();
    }
    servers.iter().for_each(|server| server.wait_for_log("has data of Consul, which a new cluster would lack"));
    servers[1].run(&import);
    assert_eq!(servers[0].call("GET kv/kept?raw", "").text(), "imported");
    servers[0].call("PUT agent/check/warn/service:web", "");
    servers[0].call("PUT kv/kept", "changed");
    assert!(servers[1].run_failing(&import).contains("only a new cluster imports"));
    servers.iter_mut().for_each(TestAgent::kill);
    assert!(servers.iter().all(|server| fs::read(raft_db(server)).unwrap() == b"Consul's"));

    // Consul has run on one server by mistake.
    fs::write(raft_db(&servers[2]), "newer").unwrap();
    servers.iter_mut().for_each(TestAgent::start);
    assert_eq!(servers[2].wait_for_exit(), Some(1));
    servers[2].wait_for_log("Consul has changed");
    assert_eq!(servers[1].call("GET kv/kept?raw", "").text(), "changed");
    assert!(servers[0].run_failing(&["migrate", "consul", "--back"]).contains("do not respond: Node_3"));
    fs::remove_dir_all(servers[2].data_dir().join("raft")).unwrap();
    servers[2].start();
    servers[2].call("PUT kv/kept", "last");
    servers[1].kill();
    assert!(servers[0].run_failing(&["migrate", "consul", "--back"]).contains("Nothing was changed"));
    servers[1].start();
    servers[1].call("GET kv/kept", "");

    servers[0].run(&["migrate", "consul", "--back"]);
    let check = || String::from_utf8_lossy(&servers[1].command(&["check"]).output().unwrap().stdout).into_owned();
    wait_for_true("a critical check", TIMEOUT, || {
        check().contains("CRITICAL") && check().contains("handed its data back")
    });
    for server in &mut servers {
        assert_eq!(server.request("PUT kv/kept", "too late").unwrap().status, 500);
        assert_eq!(fs::read_dir(server.data_dir().join("raft/snapshots")).unwrap().count(), 1);
        server.stop();
    }
    servers.iter_mut().for_each(TestAgent::start);
    let waits = || servers[0].command(&["status"]).output().unwrap().stderr;
    wait_for_true("a wait for an import", TIMEOUT, || String::from_utf8_lossy(&waits()).contains("has data of Consul"));
    servers[2].run(&[
        "migrate",
        "consul",
        "--import",
        servers[2].data_dir().join("hasup/final.snap").to_str().unwrap(),
    ]);
    assert_eq!(servers[0].call("GET kv/kept?raw", "").text(), "last");
}

#[test]
fn member_whose_state_is_unreadable_does_not_start_as_an_empty_server() {
    let mut server = TestAgent::new(62, 1, "server = true\nbootstrap_expect = 1\n");
    fs::create_dir_all(server.data_dir().join("hasup")).unwrap();
    // A link to itself fails for root too.
    std::os::unix::fs::symlink("cluster", server.data_dir().join("hasup/cluster")).unwrap();
    server.start();
    assert_eq!(server.wait_for_exit(), Some(1));
    server.wait_for_log("cannot read");
}
