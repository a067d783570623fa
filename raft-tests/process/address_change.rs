//! Tests of members whose address changes, or that have several addresses.

use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, postgres_skip_reason, skip, uses_ipv6};

use crate::node::{TestNode, free_ports, is_healthy_cluster, wait_for_check};

/// Stops `node` and restarts it at 127.0.0.`number`.
fn restart_at_address(node: &mut TestNode, number: u8) {
    assert_eq!(node.stop(), Some(0), "{}", node.log());
    node.host = format!("127.0.0.{number}");
    node.run_with(&["--host-ip", &node.host.clone()]);
}

#[test]
#[ignore = "extended"]
fn member_restarted_at_a_new_address_is_found_by_all_nodes() {
    let name = "member_restarted_at_a_new_address_is_found_by_all_nodes";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let _place = acquire_test_slot();
    let mut nodes = [61, 62, 63].map(TestNode::new);
    let started = nodes[0].start(&[]);
    let token = started["join_token"].as_str().unwrap();
    let [first, second, third] = &mut nodes;
    second.join(first, token);
    third.join(first, token);
    first.wait_for_status("three nodes", is_healthy_cluster);

    // Move a standby, then the active node, then the standby back to its old address.
    restart_at_address(third, 66);
    second.wait_for_status("the standby is whole at its new address", |status| {
        is_healthy_cluster(status) && status["nodes"][2]["address"] == third.peer_address().as_str()
    });
    restart_at_address(first, 67);
    let status = second.wait_for_status("the node that was active is whole at its new address", |status| {
        is_healthy_cluster(status) && status["nodes"][0]["address"] == first.peer_address().as_str()
    });
    assert_ne!(status["active"], "n61", "{status}");
    restart_at_address(third, 63);
    for node in [&*first, second, third] {
        node.wait_for_status("all know where each is", |status| {
            let address = |index: usize| status["nodes"][index]["address"].as_str().unwrap_or_default().to_owned();
            is_healthy_cluster(status) && (address(0), address(2)) == (first.peer_address(), third.peer_address())
        });
    }
    let moves = first.json(&["history"]).to_string().matches("member_moved").count();
    assert_eq!(moves, 3, "each is told once");

    // The certificate names the new address, for clients that verify it.
    let pem = std::fs::read_to_string(first.data_dir().join("tls/node.crt")).unwrap();
    assert!(
        hasup_net::tls::cert_info::certificate_covers_hosts(&pem, &[first.peer_address()]).unwrap(),
        "the certificate names {}",
        first.host
    );
    let dsn = second.json(&["dsn"]);
    assert!(dsn["uri"].as_str().is_some_and(|uri| uri.contains(&format!("{}:", first.host))), "{dsn}");

    // A machine that was cloned with its data directory claims to have moved, while the original keeps running at its
    // address.
    assert_eq!(third.stop(), Some(0), "{}", third.log());
    let mut copy = third.clone_machine(68);
    // Wait until the Raft leadership has settled.
    first.wait_for_status("the other standby leads", |status| {
        (0..2).any(|node| {
            (&status["nodes"][node]["raft"], &status["nodes"][node]["state"]) == (&"leader".into(), &"standby".into())
        })
    });
    let status = first.wait_for_status("the stopped one is silent", |status| status["nodes"][2]["state"] == "unknown");
    let standby = if status["active"] == "n61" { "n62" } else { "n61" };
    first.hasup(&["nodes", "remove", standby]).assert_fails(3, &["n63 is unreachable", "Nothing was removed"]);
    third.run();
    // Query the node itself: for a short time, the others still rely on its last heartbeat from before the stop.
    third.wait_for_status("the original is back", is_healthy_cluster);

    // Restore the node's disk from the clone after it has acknowledged later entries to the leader. Its Raft log must
    // be refilled.
    assert_eq!(first.hasup(&["kv", "put", "later", "1"]).code, Some(0));
    // Two of three nodes commit a change, so wait for this node: it can only lose an entry that it has acknowledged.
    wait_for_check(third, "it has the change", |_| third.hasup(&["kv", "get", "later", "--stale"]).code == Some(0));
    assert_eq!(third.stop(), Some(0), "{}", third.log());
    third.restore_data_dir(&copy);
    third.run();
    third.wait_for_status("it is back", is_healthy_cluster);
    wait_for_check(third, "it has what it lacked", |_| third.hasup(&["kv", "get", "later", "--stale"]).code == Some(0));
    let put_back = "the disk of n63 was restored to an earlier state";
    wait_for_check(first, "the history has it", |_| first.hasup(&["history"]).out.contains(put_back));
    copy.run_with(&["--host-ip", &copy.host.clone()]);
    let told = "Two machines run as n63";
    let status = copy.wait_for_status("the copy knows that it is one", |status| status["state"] == "failed");
    assert!(status["not_a_member"].as_str().is_some_and(|said| said.contains(told)), "{status}");
    // The clone may be detected before it has started PostgreSQL, which then stays stopped.
    if copy.data_dir().join(format!("sock/.s.PGSQL.{}", copy.ports[2])).exists() {
        let receivers = copy.sql("select count(*) from pg_stat_wal_receiver");
        assert_eq!(receivers, "0", "the clone would acknowledge commits in the original's name");
    }
    copy.hasup(&["leave"]).assert_fails(3, &[told, "Nothing was done"]);
    for node in [&*first, second] {
        let status = node.wait_for_status("the cluster is told, and the original stays in its place", |status| {
            is_healthy_cluster(status) && status["cluster"]["warnings"].to_string().contains(told)
        });
        assert_eq!(status["nodes"][2]["address"], third.peer_address().as_str(), "{status}");
    }
    assert_eq!(first.json(&["history"]).to_string().matches("node_copied").count(), 1, "once, whoever is asked");
    let destroyed = copy.hasup(&["destroy", "--yes"]);
    assert_eq!(destroyed.code, Some(0), "{destroyed:?}");
    copy.wait_for_exit();
    first.wait_for_status("the original goes on", is_healthy_cluster);

    // A node that has reached no peer since its start reports that, and does not advise removing the others.
    for node in [first, second] {
        assert_eq!(node.stop(), Some(0), "{}", node.log());
    }
    third.wait_for_status("unreachable nodes to be shown as unknown, whatever their last state", |status| {
        let nodes = [&status["nodes"][0], &status["nodes"][1]];
        nodes.iter().all(|node| node["state"] == "unknown" && node["heard_ms_ago"].is_u64())
    });
    third.kill_daemon();
    third.run();
    let alone = third.wait_for_status("a minority of one", |status| {
        status["state"] == "minority" && status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3)
    });
    assert_eq!(
        (&alone["nodes"][0]["state"], &alone["nodes"][1]["state"]),
        (&"unknown".into(), &"unknown".into()),
        "{alone}"
    );
    let warnings = alone["cluster"]["warnings"].to_string();
    assert!(warnings.contains("MINORITY") && warnings.contains("n61 is unreachable"), "{warnings}");
    assert!(!warnings.contains("nodes remove"), "{warnings}");
    third.hasup(&["destroy", "--yes"]).assert_fails(3, &["Nothing was deleted"]);
}

#[test]
#[ignore = "full"]
fn node_listening_on_all_addresses_is_reached_at_its_advertised_ones() {
    let name = "node_listening_on_all_addresses_is_reached_at_its_advertised_ones";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let _place = acquire_test_slot();
    let [mut first, mut second] = [115, 116].map(TestNode::new);
    second.ports = free_ports("0.0.0.0");
    let settings = r#"
        peer = { listen = ["0.0.0.0"], advertise = ["127.0.0.117"] }
        api = { listen = ["0.0.0.0"], advertise = ["127.0.0.118"] }
        postgres = { listen = ["0.0.0.0"], advertise = "127.0.0.119" }
    "#;
    std::fs::write(second.folder.path().join("node.toml"), settings).unwrap();
    let started = first.start(&[]);
    second.join(&first, started["join_token"].as_str().unwrap());
    let status = first.wait_for_status("the standby to count for commits", |status| {
        status["postgres"]["synchronous_standby_names"].as_str().is_some_and(|names| names.contains("n2_"))
    });
    let [peer, api, postgres] = second.ports;
    let advertised = [format!("127.0.0.117:{peer}"), format!("127.0.0.118:{api}"), format!("127.0.0.119:{postgres}")];
    let shown = ["address", "api_address", "postgres_address"].map(|key| status["nodes"][1][key].clone());
    assert_eq!(shown, advertised);

    // After a switchover, the other node streams from the advertised address.
    first.json(&["switchover", "--to", "n116"]);
    first.wait_for_status("the former active node streams from the new one", |status| {
        status["active"] == "n116" && status["postgres"]["is_streaming"] == true
    });
}
