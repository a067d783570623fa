//! Test of node modes: the `--mode` flag, AMP's HA requests, and the removal of nodes that do not return.

use std::fs;
use std::time::Duration;

use raft_tests::http::{HttpRequest, HttpResponse};
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use serde_json::{Value, json};

use crate::node::{TOLERANT_LEASE, TestNode, is_healthy_cluster};

/// Sends a request with the API token to `node`, and returns the response.
fn api_request(node: &TestNode, request: &str, form: &str) -> HttpResponse {
    let token = fs::read_to_string(node.data_dir().join("api.token")).unwrap();
    HttpRequest::new(&node.api_address(), request)
        .header("Authorization", &format!("Bearer {}", token.trim()))
        .header("Content-Type", "application/x-www-form-urlencoded")
        .body(form)
        .timeout(Duration::from_secs(100))
        .send()
        .unwrap()
}

/// Sends an API request, asserts that it succeeds, and returns the response body.
fn api_request_ok(node: &TestNode, request: &str, form: &str) -> String {
    let response = api_request(node, request, form);
    assert_eq!(response.status, 200, "{request} {form}: {response:?}");
    response.text()
}

/// Returns the priority and the `nofailover` flag of each node in `status`.
fn priorities_and_nofailover(status: &Value) -> Vec<(u64, bool)> {
    let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    nodes.iter().map(|node| (node["priority"].as_u64().unwrap(), node["nofailover"] == true)).collect()
}

#[test]
#[ignore = "extended"]
fn node_follows_its_mode_until_an_operator_overrides_it() {
    let name = "node_follows_its_mode_until_an_operator_overrides_it";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [mut one, mut two, mut three] = [201, 202, 203].map(TestNode::new);
    one.try_start(&["start", "--mode", "standby"])
        .assert_fails(1, &["the first node of a cluster becomes active", "Nothing"]);
    one.try_start(&["start", "--mode", "leader"])
        .assert_fails(2, &["auto, master, standby, hot_standby, hot_backup, witness or replica"]);
    one.try_start(&["start", "--mode", "master", "--witness"]).assert_fails(2, &["contradicts witness = true"]);
    let started = one.start(&[["--mode", "Auto"], TOLERANT_LEASE].concat());
    let token = started["join_token"].as_str().unwrap();
    two.join_with(&one, token, &["--mode", "HOT_BACKUP"]);
    three.join(&one, token);
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    let treats = |node: &TestNode, expected: &[(u64, bool)]| {
        node.wait_for_status(&format!("{expected:?}"), |status| priorities_and_nofailover(status) == expected);
    };
    // Each node gets a lower priority than those that joined before it.
    treats(&one, &[(100, false), (99, true), (98, false)]);

    // An operator's setting survives a restart, but a changed mode takes effect.
    one.json(&["nodes", "set", "n202", "nofailover=false"]);
    two.stop();
    two.run();
    two.wait_for_status("the node back", is_healthy_cluster);
    treats(&one, &[(100, false), (99, false), (98, false)]);
    two.stop();
    two.run_with(&["--mode", "disabled"]);
    treats(&one, &[(100, false), (99, false), (98, false)]);
    two.stop();
    two.run_with(&["--mode", "standby"]);
    let applied = || fs::read_to_string(two.data_dir().join("mode")).unwrap();
    two.wait_for_status("the mode to count", |_| applied() == "standby");
    two.stop();
    two.run_with(&["--mode", "HOT_BACKUP"]);
    treats(&one, &[(100, false), (99, true), (98, false)]);
    two.wait_for_status("the node back", is_healthy_cluster);

    // AMP's requests, as its console sends them.
    let ha = |rest: &str| format!("POST /v1/server/ha/{rest}");
    let is = |word: &str| {
        two.wait_for_status(word, |_| api_request_ok(&two, "GET /v1/server/ha/state", "") == format!("\"{word}\""))
    };
    is("HOT_BACKUP");
    assert_eq!(api_request_ok(&two, &ha("state"), "mode=MASTER"), "\"HOT_BACKUP\"");
    is("MASTER");
    treats(&two, &[(100, false), (101, false), (98, false)]);
    assert_eq!(api_request_ok(&two, &ha("priority"), "priority=7"), "101");
    assert_eq!(api_request_ok(&two, "GET /v1/server/ha/priority", ""), "7");
    two.wait_for_status("a whole cluster", is_healthy_cluster);
    assert_eq!(api_request_ok(&two, &ha("state?mode=STANDBY"), ""), "\"MASTER\"");
    treats(&two, &[(100, false), (7, false), (98, false)]);
    let active =
        one.wait_for_status("the next by priority", |status| status["active"] == "n201" && is_healthy_cluster(status));
    is("HOT_STANDBY");
    assert_eq!(api_request_ok(&two, &ha("state?mode=DISABLED"), ""), "\"HOT_STANDBY\"");
    treats(&two, &[(100, false), (7, true), (98, false)]);
    is("HOT_BACKUP");
    let response = api_request(&two, &ha("state"), "mode=LEADER");
    assert!(response.status == 400 && response.text().contains("no mode"), "{response:?}");
    assert_eq!(active["active_ready"], true);

    // A node that is gone for good.
    three.kill();
    one.wait_for_status("that it is silent", |status| !is_healthy_cluster(status));
    let told = one.hasup(&["nodes", "remove", "--terminated"]);
    assert_eq!(told.code, Some(0), "{told:?}");
    assert!(told.out.contains("n203 stays: it has been unreachable for"), "{told:?}");
    assert_eq!(api_request_ok(&one, &ha("states/clear"), ""), "");
    let response = api_request(&one, &ha("states/clear/node"), "nodeId=n202");
    assert!(response.status == 422 && response.text().contains("it answers"), "{response:?}");
    let brief = ["nodes", "remove", "--terminated", "--silent-for", "1s"];
    one.hasup(&brief).assert_fails(3, &["n203 is gone for good", "Nothing was removed", "--yes"]);
    let told = one.hasup(&[&brief[..], &["--yes"]].concat());
    assert!(told.code == Some(0) && told.out.contains("Removed from the cluster: n203"), "{told:?}");
    let left = one.json(&["nodes", "list"]);
    assert_eq!(left.as_array().unwrap().iter().map(|node| &node["name"]).collect::<Vec<_>>(), ["n201", "n202"]);

    // Without an active node, the remaining node responds with `Retry-After`: the lease plus one second.
    let response = api_request(&two, "GET /primary", "");
    assert!(response.status == 503 && response.header("Retry-After").is_none(), "{response:?}");
    one.kill();
    two.wait_for_status("that nobody is active", |status| status["cluster"]["majority"] == false);
    for (path, code) in [("/primary", 503), ("/api/v3.1/status", 400)] {
        two.wait_for_status(&format!("{code} with Retry-After for {path}"), |_| {
            let response = api_request(&two, &format!("GET {path}"), "");
            response.status == code && response.header("Retry-After") == Some("5")
        });
    }
    let response = api_request(&two, "PUT /v1/kv/a", "1");
    let code = serde_json::from_slice::<Value>(&response.body).unwrap()["code"].clone();
    assert_eq!(code, json!("no_majority"), "{response:?}");
    assert_eq!(response.header("Retry-After"), Some("5"), "{response:?}");
}
