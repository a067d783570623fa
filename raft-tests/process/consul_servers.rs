//! Tests of the cluster that the servers of `hasup agent` form, and of its operation with Consul's commands.

use std::fs;

use nix::sys::signal::Signal;
use raft_tests::program::acquire_test_slot;
use raft_tests::wait::wait_for_true;
use serde_json::Value;

use crate::test_agent::{TIMEOUT, TestAgent, join_settings, leader_of, server_settings};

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

    two.run(&["consul", "leave"]);
    assert_eq!(two.wait_for_exit(), Some(0));
    one.wait_for_servers(&[&one, &three]);
    wait_for_true("a catalog without it", TIMEOUT, || node_names(&one) == ["Node_1", "Node_3"]);
    two.start();
    one.wait_for_servers(&[&one, &two, &three]);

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

#[test]
fn server_with_other_settings_neither_opens_the_store_nor_founds_a_second_cluster() {
    let _slot = acquire_test_slot();
    let acl = "\nacl { enabled = true, default_policy = \"deny\", tokens { initial_management = \"root\" } }\n";
    let settings = |number| server_settings(7, 3) + if number == 1 { "" } else { acl };
    let mut servers = [1, 2, 3].map(|number| TestAgent::new(7, number, &settings(number)));
    servers.iter_mut().for_each(TestAgent::start);
    servers[0].call("PUT kv/secret?token=root", "1");
    assert_eq!(servers[0].request("GET kv/secret", "").unwrap().status, 403);

    servers[0].lose_disk();
    let file = servers[0].config_dir().join("consul.hcl");
    let alone = format!("server = true\nbootstrap_expect = 1\n{}", join_settings(7, 1));
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(&settings(1), &alone)).unwrap();
    servers[0].start();
    servers[0].wait_for_log("founds no second one");
    assert_eq!(servers[0].get("status/leader"), "");
}

#[test]
fn last_server_is_recovered_and_the_lost_ones_join_it() {
    let _slot = acquire_test_slot();
    let [one, mut two, mut three] = start_servers(4, 3);
    one.call("GET kv/kept", "");
    let status: Value = serde_json::from_str(&one.run(&["status", "--json"])).unwrap();
    let others = status["nodes"].as_array().unwrap().iter().filter(|node| node["name"] != status["me"]);
    let off: Vec<&str> = others.map(|node| node["name"].as_str().unwrap()).collect();
    for lost in [&mut two, &mut three] {
        lost.lose_disk();
        lost.start();
    }
    two.wait_for_log("A cluster without a leader admits nobody");
    assert_eq!(two.get("status/leader"), "");
    one.run(&["recover", "--off", &off.join(",")]);
    one.wait_for_servers(&[&one, &two, &three]);
    assert_eq!(three.call("GET kv/kept?raw", "").text(), "1");
}

#[test]
fn servers_with_consuls_data_import_once_and_hand_it_back() {
    let _slot = acquire_test_slot();
    let mut source = TestAgent::new(6, 1, &format!("server = true\nbootstrap_expect = 1\n{}", join_settings(6, 1)));
    source.start();
    source.call("PUT kv/kept", "imported");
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
    // A standalone agent would refuse the default name.
    fs::write(server.config_dir().join("name.hcl"), "node_name = \"one\"").unwrap();
    fs::create_dir_all(server.data_dir().join("hasup")).unwrap();
    // A link to itself fails for root too.
    std::os::unix::fs::symlink("cluster", server.data_dir().join("hasup/cluster")).unwrap();
    server.start();
    assert_eq!(server.wait_for_exit(), Some(1));
    server.wait_for_log("cannot read");
}
