//! Tests of Consul's API on a cluster: every node serves it, sessions and keys survive restarts and failovers, and no
//! request can change the cluster itself.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Mutex;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use raft_tests::http::{HttpRequest, HttpResponse};
use raft_tests::program::{NEEDS_IPV4, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::wait::wait_for;
use serde_json::{Value, json};

use crate::node::{TOLERANT_LEASE, TestNode, is_healthy_cluster, poll_delay, start_cluster};

/// Timeout for a request to Consul's API, in addition to any wait that the request itself specifies.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);
const TTL: Duration = Duration::from_secs(10);

/// Returns the `X-Consul-Index` header of `response`, or an empty string.
fn consul_index(response: &HttpResponse) -> String {
    response.header("X-Consul-Index").unwrap_or_default().to_owned()
}

/// Sends one request to the Consul port of `host`. Returns `None` if there is no response.
fn try_request(host: &str, method: &str, path: &str, body: &[u8]) -> Option<HttpResponse> {
    let request = HttpRequest::new(&format!("{host}:8500"), &format!("{method} /v1/{path}"));
    request.body(body).timeout(RESPONSE_TIMEOUT).send().ok()
}

/// Sends a request to the Consul port of `node`, and retries until the node responds.
fn send_request(node: &TestNode, method: &str, path: &str, body: &[u8]) -> HttpResponse {
    let what = format!("{}'s response to {method} {path}", node.name);
    wait_for(&what, RESPONSE_TIMEOUT, || try_request(&node.host, method, path, body))
}

pub(crate) fn get(node: &TestNode, path: &str) -> HttpResponse {
    send_request(node, "GET", path, b"")
}

pub(crate) fn put(node: &TestNode, path: &str, body: &str) -> HttpResponse {
    send_request(node, "PUT", path, body.as_bytes())
}

/// Returns the node names in the response to a service query.
fn node_names(answer: &HttpResponse) -> Vec<String> {
    let nodes = answer.json();
    nodes.as_array().unwrap().iter().map(|one| one["Node"]["Node"].as_str().unwrap().to_owned()).collect()
}

/// Resolves `name` through the DNS server of `node`. Returns `None` if the name does not exist.
pub(crate) fn resolve_dns(node: &TestNode, name: &str) -> Option<String> {
    const HEAD: [u8; 12] = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    let labels = name.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
    let question: Vec<u8> = HEAD.into_iter().chain(labels).chain([0, 0, 1, 0, 1]).collect();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    socket.send_to(&question, (&*node.host, 8600)).unwrap();
    let mut answer = [0; 512];
    let len = socket.recv(&mut answer).unwrap();
    let (code, count) = (answer[3] & 0xF, answer[7]);
    assert!(matches!((code, count), (0, 1) | (3, 0)), "{:?}", &answer[..len]);
    // The response has one record, which ends with the address.
    let address: [u8; 4] = answer[len - 4..len].try_into().unwrap();
    (count == 1).then(|| Ipv4Addr::from(address).to_string())
}

fn assert_consul_api_cannot_change_cluster(nodes: &[TestNode; 3]) {
    let [one, two, three] = nodes;
    let before = one.json(&["nodes", "list"]);
    for (method, path) in [
        ("PUT", "agent/leave".to_owned()),
        ("PUT", format!("agent/force-leave/{}", three.name)),
        ("DELETE", format!("operator/raft/peer?address={}", three.peer_address())),
        ("PUT", "operator/raft/transfer-leader".to_owned()),
        ("PUT", "kv/hasup/next_master".to_owned()),
        ("DELETE", "kv/hasup/?recurse".to_owned()),
    ] {
        assert_eq!(send_request(two, method, &path, b"{}").status, 403, "{path}");
    }
    let snapshot = get(two, "snapshot").body;
    assert_eq!(put(one, "kv/later", "1").text(), "true");
    let restored = send_request(two, "PUT", "snapshot", &snapshot);
    assert_eq!(restored.status, 200, "{}", restored.text());
    assert_eq!(get(three, "kv/later").status, 404, "it is newer than the snapshot");
    assert_eq!(send_request(two, "PUT", "snapshot", b"nonsense").status, 500);
    let members = |status: &Value| {
        let nodes = status.as_array().unwrap().iter();
        nodes.map(|node| [node["id"].clone(), node["name"].clone(), node["address"].clone()]).collect::<Vec<_>>()
    };
    assert_eq!(members(&one.json(&["nodes", "list"])), members(&before));
    assert_eq!(get(one, "kv/hasup/next_master?raw").text(), one.name);
}

#[test]
fn every_node_serves_consul_clients_through_restarts_and_a_switchover() {
    let name = "every_node_serves_consul_clients_through_restarts_and_a_switchover";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let mut nodes = start_cluster(96, &TOLERANT_LEASE);
    for (node, value) in nodes.iter().zip(["1", "2", "3"]) {
        assert_eq!(put(node, "kv/a", value).text(), "true");
        let read = nodes.each_ref().map(|node| get(node, "kv/a?raw").text());
        assert_eq!(read, [value; 3], "every node has what was acknowledged");
    }
    assert_consul_api_cannot_change_cluster(&nodes);

    // A lock whose session was created on the first node.
    let session =
        put(&nodes[0], "session/create", r#"{"TTL":"90s","LockDelay":"0s"}"#).json()["ID"].as_str().unwrap().to_owned();
    assert_eq!(put(&nodes[0], &format!("kv/lock?acquire={session}"), "mine").text(), "true");
    for number in 0..3 {
        nodes[number].kill_daemon();
        let other = &nodes[(number + 1) % 3];
        assert_eq!(put(other, &format!("session/renew/{session}"), "").json()[0]["ID"], session.as_str());
        nodes[number].run();
        assert_eq!(get(&nodes[number], "kv/lock").json()[0]["Session"], session.as_str(), "a restart ends no session");
        nodes[0].wait_for_status("three nodes", is_healthy_cluster);
    }

    // Only hasup registers its own services and their health.
    let impostor = r#"{"Name":"postgresql","Tags":["primary"],"Port":1}"#;
    assert_eq!(send_request(&nodes[1], "PUT", "agent/service/register", impostor.as_bytes()).status, 403);
    nodes[0].wait_for_status("hasup in the catalog", |_| {
        node_names(&get(&nodes[1], "health/service/hasup?tag=active")) == [nodes[0].name.as_str()]
    });

    const PRIMARY: &str = "health/service/postgresql?tag=primary&passing";
    let [one, two, _] = &nodes;
    let first = wait_for("the primary in the catalog", RESPONSE_TIMEOUT, || {
        let response = get(two, PRIMARY);
        (node_names(&response) == [one.name.as_str()]).then_some(response)
    });
    scope(|scope| {
        // The query may first return an empty result, while there is no primary.
        let waiting = scope.spawn(|| {
            let mut index = consul_index(&first);
            loop {
                let next = get(two, &format!("{PRIMARY}&index={index}&wait=60s"));
                let nodes = node_names(&next);
                if !nodes.is_empty() && nodes != [one.name.as_str()] {
                    return nodes;
                }
                index = consul_index(&next);
            }
        });
        one.json(&["switchover", "--to", &two.name]);
        assert_eq!(waiting.join().unwrap(), [two.name.as_str()]);
    });
    for node in &nodes {
        let found = resolve_dns(node, "primary.postgresql.service.consul");
        assert_eq!(found.as_ref(), Some(&two.host), "{} names the new one at once", node.name);
        assert_eq!(resolve_dns(node, "none.postgresql.service.consul"), None);
    }

    // When a node is lost, the locks of its clients are released.
    let lost = &mut nodes[2];
    let session = put(lost, "session/create", r#"{"LockDelay":"0s"}"#).json()["ID"].as_str().unwrap().to_owned();
    assert_eq!(put(lost, &format!("kv/of-lost?acquire={session}"), "x").text(), "true");
    lost.kill();
    let held = get(&nodes[0], "kv/of-lost");
    let free = get(&nodes[0], &format!("kv/of-lost?index={}&wait=80s", consul_index(&held)));
    assert_eq!(free.json()[0].get("Session"), None, "nobody holds it");
    let state = get(&nodes[1], &format!("health/node/{}", nodes[2].name));
    let checks = state.json();
    let reached = checks.as_array().unwrap().iter().find(|check| check["CheckID"] == "serfHealth").unwrap();
    assert_eq!(reached["Status"], "critical");
}

/// Changes the datacenter and the DNS domain of a cluster that was started in `east`, and restores the domain.
fn assert_all_nodes_follow_the_consul_names(nodes: &[TestNode; 3]) {
    let wait_for_names = |datacenter: &str, domain: &str| {
        for node in nodes {
            node.wait_for_status(datacenter, |_| get(node, "catalog/datacenters").json()[0] == datacenter);
            assert_eq!(get(node, &format!("catalog/nodes?dc={datacenter}")).status, 200);
            let primary = format!("primary.postgresql.service.{datacenter}.{domain}");
            node.wait_for_status(&primary, |_| resolve_dns(node, &primary).is_some());
        }
    };
    wait_for_names("east", "consul");
    nodes[1].json(&["options", "set", "consul_datacenter=West", "consul_domain=example.org"]);
    wait_for_names("west", "example.org");
    nodes[1].json(&["options", "set", "consul_datacenter=dc1", "consul_domain=consul"]);
    wait_for_names("dc1", "consul");
}

#[test]
fn enabling_acls_makes_all_nodes_require_tokens() {
    let name = "enabling_acls_makes_all_nodes_require_tokens";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let mut nodes = start_cluster(233, &["--options", "consul_datacenter=east"]);
    assert_all_nodes_follow_the_consul_names(&nodes);
    let [one, two, three] = &nodes;
    assert_eq!(put(one, "kv/a", "1").text(), "true");
    assert_eq!(one.json(&["acl"])["mode"], "off");
    assert_eq!(put(two, "acl/bootstrap", "").status, 401, "an arbitrary client cannot bootstrap the ACLs");
    let enabled = two.json(&["acl", "enable"]);
    let token = enabled["management_token"].as_str().unwrap();
    for node in &nodes {
        node.wait_for_status("tokens count", |_| get(node, "kv/a").status == 403);
        assert_eq!(get(node, &format!("kv/a?raw&token={token}")).text(), "1");
        assert_eq!(put(node, "acl/bootstrap", "").status, 403);
        assert_eq!(resolve_dns(node, "primary.postgresql.service.consul"), None, "DNS queries carry no token");
    }

    // A token that is created on one node is valid on another at once.
    let policy = r#"{"Name":"a","Rules":"key \"a\" { policy = \"write\" }"}"#;
    assert_eq!(put(one, &format!("acl/policy?token={token}"), policy).status, 200);
    let made = put(one, &format!("acl/token?token={token}"), r#"{"Policies":[{"Name":"a"}]}"#).json();
    let own = made["SecretID"].as_str().unwrap();
    assert_eq!(put(three, &format!("kv/a?token={own}"), "2").text(), "true");
    assert_eq!(put(three, &format!("kv/b?token={own}"), "2").status, 403);

    // Transferring Raft leadership needs operator privileges.
    let leader = || get(one, "status/leader").text();
    let before = leader();
    assert_eq!(put(one, &format!("operator/raft/transfer-leader?token={own}"), "").status, 403);
    one.wait_for_status("another node leads Raft", |_| {
        let moved = put(one, &format!("operator/raft/transfer-leader?token={token}"), "");
        moved.status == 200 && leader() != before
    });

    // The token for DNS queries survives a restart.
    let dns =
        put(one, &format!("acl/token?token={token}"), r#"{"TemplatedPolicies":[{"TemplateName":"builtin/dns"}]}"#);
    let body = json!({ "Token": dns.json()["SecretID"] }).to_string();
    assert_eq!(put(three, &format!("agent/token/dns?token={token}"), &body).status, 200);
    nodes[2].stop();
    nodes[2].run();
    let [one, _, three] = &nodes;
    let name = format!("{}.node.consul", one.name);
    assert_eq!(get(three, &format!("kv/a?raw&token={token}")).text(), "2");
    three.wait_for_status("DNS finds a node", |_| resolve_dns(three, &name).is_some());
    assert_eq!(resolve_dns(one, &name), None, "the token belongs to one node");

    assert_eq!(one.json(&["acl", "disable"])["mode"], "off");
    one.wait_for_status("no token is needed", |_| get(one, "kv/a?raw").text() == "2");
}

/// One period in which a client held the lock: its `LockIndex`, the time at which it was granted, and the time until
/// which the client could rely on it.
#[derive(Debug)]
struct LockTenure {
    lock_index: u64,
    since: Instant,
    until: Instant,
}

/// Acquires the lock and renews its session until `dies` returns true. Then stops sending requests, like a client that
/// was killed.
fn acquire_and_hold_lock(host: &str, dies: &dyn Fn() -> bool) -> Option<LockTenure> {
    let ask = |method: &str, path: &str, body: &str| {
        try_request(host, method, path, body.as_bytes()).filter(|answer| answer.status == 200)
    };
    let asked = json!({ "TTL": format!("{}s", TTL.as_secs()), "LockDelay": "1s" }).to_string();
    let mut renewed = Instant::now();
    let session = ask("PUT", "session/create", &asked)?.json()["ID"].as_str()?.to_owned();
    loop {
        if ask("PUT", &format!("kv/torn?acquire={session}"), host)?.text() == "true" {
            break;
        }
        let index = consul_index(&ask("GET", "kv/torn", "")?);
        ask("GET", &format!("kv/torn?index={index}&wait=2s"), "")?;
        let now = Instant::now();
        ask("PUT", &format!("session/renew/{session}"), "")?;
        renewed = now;
    }
    let since = Instant::now();
    let number = ask("GET", "kv/torn?consistent", "").map(|answer| answer.json()[0]["LockIndex"].as_u64().unwrap());
    while !dies() {
        let now = Instant::now();
        match try_request(host, "PUT", &format!("session/renew/{session}"), b"") {
            Some(answer) if answer.status == 200 => renewed = now,
            // The session is gone, so the lock is lost.
            Some(answer) if answer.status == 404 => break,
            _ => {}
        }
        sleep(TTL / 8);
    }
    // Without a `LockIndex`, the lock was lost before it could be used.
    Some(LockTenure { lock_index: number?, since, until: renewed + TTL })
}

#[test]
#[ignore = "full"]
fn lock_has_one_holder_while_raft_leaders_and_holders_are_killed() {
    let name = "lock_has_one_holder_while_raft_leaders_and_holders_are_killed";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    const HAND_OVERS: usize = 11;
    const KILL_INTERVAL: Duration = Duration::from_secs(30);
    let mut nodes = start_cluster(86, &[]);
    let hosts = nodes.each_ref().map(|node| node.host.clone());
    let (holds, killed) = (Mutex::new(Vec::<LockTenure>::new()), Mutex::new(None::<String>));
    let is_over = || holds.lock().unwrap().len() >= HAND_OVERS;
    scope(|scope| {
        for host in &hosts {
            let (holds, killed, is_over) = (&holds, &killed, &is_over);
            scope.spawn(move || {
                while !is_over() {
                    let dies = || is_over() || killed.lock().unwrap().take_if(|killed| killed == host).is_some();
                    match acquire_and_hold_lock(host, &dies) {
                        Some(hold) => holds.lock().unwrap().push(hold),
                        None => poll_delay(),
                    }
                }
            });
        }
        let until = Instant::now() + KILL_INTERVAL * (3 * HAND_OVERS as u32);
        for turn in 0.. {
            let next = Instant::now() + KILL_INTERVAL;
            while Instant::now() < next && !is_over() {
                poll_delay();
            }
            if is_over() {
                break;
            }
            assert!(Instant::now() < until, "the lock does not come free: {:?}", holds.lock().unwrap());
            if turn % 2 == 0 {
                let holder = hosts.iter().find_map(|host| try_request(host, "GET", "kv/torn?raw", b""));
                *killed.lock().unwrap() = holder.map(|holder| holder.text());
            } else {
                let leader = nodes[0].json(&["status"])["raft_leader"].as_str().map(str::to_owned);
                let leader = nodes.iter_mut().find(|node| Some(&node.name) == leader.as_ref());
                if let Some(leader) = leader {
                    leader.kill_daemon();
                    leader.run();
                }
            }
        }
    });
    let mut holds = holds.into_inner().unwrap();
    holds.sort_by_key(|hold| hold.lock_index);
    for pair in holds.windows(2) {
        assert!(pair[0].lock_index < pair[1].lock_index, "two holders had the same number: {pair:?}");
        assert!(pair[0].until <= pair[1].since, "two could count on the lock at the same time: {pair:?}");
    }
}
