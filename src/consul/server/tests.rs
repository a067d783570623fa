//! Table-driven tests of the HTTP API. Each test sends its rows in order to its own set of tables.

mod agents;
mod current_consul;
mod limits;
#[cfg(test)]
mod lock_handover;
mod managed;
mod txn;

use std::sync::Arc;

use bytes::Bytes;
use hasup_base::types::{DataIncarnation, Generation, NodeId, Timeline, WalPosition};
use hasup_ha::record::{Assignment, AssignmentReason, MemberKind, SyncStandbySet};
use hasup_store::raft::{Consensus, RaftTiming};
use hasup_store::tables::{Command, NewMember, WatchTarget};
use hasup_store::{SingleNodeTransport, Store};
use http_body_util::BodyExt;
use hyper::Method;
use serde_json::Value;
use tempfile::TempDir;

pub(crate) use self::agents::wait_for_catalog;
use crate::reply::HttpReply;
use crate::request::{Request, percent_decode_path};
use crate::routes::{RouteMatch, find_route};
use crate::{Consul, ConsulSettings, WRITE_TIMEOUT};

/// A test case: request, body, expected status (with `i` if an index header is expected) and expected response. A JSON
/// object in the response may have more fields than expected.
type RequestCase = (&'static str, &'static str, &'static str, &'static str);

pub(crate) fn test_member(name: &str) -> NewMember {
    NewMember {
        name: name.parse().unwrap(),
        kind: MemberKind::Witness,
        peer_addresses: vec!["127.0.0.1:8300".to_owned()],
        api_address: "127.0.0.1:8300".to_owned(),
        postgres_host: "127.0.0.1".to_owned(),
        postgres_port: 5432,
        pulse_key: [0; 32],
        priority: 0,
        nofailover: true,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

pub(crate) fn assignment(generation: u64, node: NodeId, opened: bool) -> Assignment {
    let generation = Generation(generation);
    Assignment {
        generation,
        node,
        incarnation: DataIncarnation(1),
        promoted: generation,
        timeline: Timeline(1),
        start: WalPosition::default(),
        why: AssignmentReason::Bootstrap,
        voter_sets: vec![[node].into()],
        commit_sets: vec![SyncStandbySet::none()],
        opened,
        since_opened: Vec::new(),
        site: None,
    }
}

/// Starts the Consul API of a single node `n1`, and returns it with the directory of its tables.
pub(crate) async fn start_consul() -> (Consul, TempDir) {
    start_consul_with(ConsulSettings::default()).await
}

pub(crate) async fn start_consul_with(settings: ConsulSettings) -> (Consul, TempDir) {
    let (consul, folder, _) = start_consul_and_raft(settings).await;
    (consul, folder)
}

pub(crate) async fn start_consul_and_raft(settings: ConsulSettings) -> (Consul, TempDir, Consensus) {
    let folder = tempfile::tempdir().unwrap();
    let opened = Consensus::open(folder.path(), NodeId(1), RaftTiming::default(), Arc::new(SingleNodeTransport)).await;
    let consensus = opened.unwrap();
    consensus.initialize_single().await.unwrap();
    let (store, woken) = Store::new(consensus.clone(), SingleNodeTransport);
    tokio::spawn(woken);
    store.write(Command::AddMember { member: test_member("n1"), token: None }, None, WRITE_TIMEOUT).await.unwrap();
    let settings = ConsulSettings { node: "n1".to_owned(), ..settings };
    let consul = Consul::new(settings, store, Arc::new(Default::default));
    tokio::spawn(consul.clone().run_background_tasks());
    consul.wait_until_registered().await;
    (consul, folder, consensus)
}

#[tokio::test]
async fn joining_node_does_not_serve_its_empty_tables() {
    let folder = tempfile::tempdir().unwrap();
    let opened = Consensus::open(folder.path(), NodeId(1), RaftTiming::default(), Arc::new(SingleNodeTransport)).await;
    let (store, woken) = Store::new(opened.unwrap(), SingleNodeTransport);
    tokio::spawn(woken);
    let consul = Consul::new(ConsulSettings::default(), store, Arc::new(Default::default));
    assert_eq!(send_request(&consul, "GET kv/a?stale", "").await.1, "No cluster leader");
}

#[tokio::test]
async fn raft_voter_is_listed_only_once_the_lease_no_longer_needs_the_former_voters() {
    let (consul, _folder) = start_consul().await;
    let write = async |command| consul.store().write(command, None, WRITE_TIMEOUT).await.unwrap();
    let member = NewMember { kind: MemberKind::Data, ..test_member("n2") };
    let member = NewMember { peer_addresses: vec!["127.0.0.2:8300".to_owned()], ..member };
    write(Command::AddMember { member, token: None }).await;
    let (former, new) = ([NodeId(2)], [NodeId(1), NodeId(2)]);
    let steps = [(1, vec![former.into(), new.into()], false), (2, vec![new.into()], true)];
    for (generation, voter_sets, is_listed) in steps {
        let assignment = Assignment { voter_sets, ..assignment(generation, NodeId(2), true) };
        write(Command::SetAssignment { expected: consul.store().state().assignment_index(), assignment }).await;
        assert_eq!(send_request(&consul, "GET status/peers", "").await.1.contains("127.0.0.1"), is_listed);
        for request in ["GET operator/raft/configuration", "GET operator/autopilot/health"] {
            let response: Value = serde_json::from_str(&send_request(&consul, request, "").await.1).unwrap();
            assert_eq!(response["Servers"][0]["Voter"], is_listed, "{request}: {response}");
        }
    }
}

/// Returns whether `found` matches `expected`. Objects in `found` may have additional fields.
pub(crate) fn json_matches(expected: &Value, found: &Value) -> bool {
    match (expected, found) {
        (Value::Object(expected), Value::Object(found)) => {
            expected.iter().all(|(name, value)| found.get(name).is_some_and(|found| json_matches(value, found)))
        }
        (Value::Array(expected), Value::Array(found)) => {
            expected.len() == found.len() && expected.iter().zip(found).all(|(one, other)| json_matches(one, other))
        }
        (expected, found) => expected == found,
    }
}

pub(crate) async fn send_request(consul: &Consul, request: &str, body: &str) -> (String, String) {
    let (method, place) = request.split_once(' ').unwrap();
    let (path, query) = place.split_once('?').unwrap_or((place, ""));
    let (method, path) = (Method::from_bytes(method.as_bytes()).unwrap(), percent_decode_path(path));
    let reply = match find_route(&method, &path) {
        RouteMatch::Handler(handler, words) => {
            let request = Request::new(method, path[words..].to_vec(), query, Bytes::copy_from_slice(body.as_bytes()));
            handler(consul, request).await.unwrap_or_else(HttpReply::from)
        }
        RouteMatch::NotAllowed(allowed) => HttpReply::method_not_allowed_reply(method.as_str(), &allowed),
        RouteMatch::None => HttpReply::not_found(),
    };
    let response = reply.into_response();
    let index = if response.headers().contains_key("x-consul-index") { "i" } else { "" };
    let status = format!("{}{index}", response.status().as_u16());
    let Ok(body) = response.into_body().collect().await;
    (status, String::from_utf8_lossy(&body.to_bytes()).into_owned())
}

async fn run_cases(rows: &[RequestCase]) {
    let (consul, _folder) = start_consul().await;
    let mut session = String::new();
    for (request, body, status, expected) in rows {
        // `$` stands for the ID of the newest session.
        let filled = |text: &str| text.replace('$', &session);
        let (found_status, found) = send_request(&consul, &filled(request), &filled(body)).await;
        assert_eq!(found_status, *status, "{request} {body}: {found}");
        let expected = filled(expected);
        let is_right = match (serde_json::from_str(&expected), serde_json::from_str(&found)) {
            (Ok(expected), Ok(found)) => json_matches(&expected, &found),
            _ => expected == found.trim_end(),
        };
        assert!(is_right, "{request} {body}\n expected {expected}\n found    {found}");
        if *request == "PUT session/create" && *status == "200" {
            session = serde_json::from_str::<Value>(&found).unwrap()["ID"].as_str().unwrap().to_owned();
        }
    }
}

#[tokio::test]
async fn kv_endpoints_match_consul() {
    run_cases(&[
        ("GET kv", "", "301", "<a href=\"/v1/kv/\">Moved Permanently</a>."),
        ("PUT kv/a//b?raw", "x", "301", ""),
        ("PUT kv/a%0Ab", "x", "400", ""),
        ("POST kv/a", "", "405", "method POST not allowed"),
        ("PUT kv/", "x", "400", "Missing key name"),
        ("PUT kv/a?index=x", "x", "400", "Invalid index"),
        ("PUT kv/a?flags=x", "x", "500", "strconv.ParseUint: parsing \"x\": invalid syntax"),
        ("GET kv/a?dc=other", "", "500", "No path to datacenter"),
        ("PUT kv/a%20%C3%A9/", "x", "200", "true"),
        ("GET kv/a%20%C3%A9/", "", "200i", "[{\"Key\":\"a é/\",\"Value\":\"eA==\",\"LockIndex\":0,\"Flags\":0}]"),
        ("GET kv/?keys&pretty", "", "200i", "[\n    \"a é/\"\n]"),
        ("GET kv/none/?keys", "", "404i", ""),
        ("PUT kv/l?acquire=", "x", "500", "missing session"),
        ("PUT kv/l?release=", "x", "500", "missing session"),
        ("PUT kv/l?acquire=odd", "x", "500", "failed session lookup: index error: UUID must be 36 characters"),
        ("PUT kv/l?release=odd", "x", "200", "false"),
    ])
    .await;
}

#[tokio::test]
async fn the_index_of_a_missing_key_is_that_of_all_keys() {
    let (consul, _folder) = start_consul().await;
    let index = async |request: &'static str| {
        let read = find_route(&Method::GET, b"kv/");
        let RouteMatch::Handler(handler, _) = read else { panic!("there is no path for keys") };
        let (path, query) = request.split_once('?').unwrap_or((request, ""));
        let asked = Request::new(Method::GET, path.as_bytes().to_vec(), query, Bytes::new());
        let response = handler(&consul, asked).await.unwrap().into_response();
        response.headers()["x-consul-index"].to_str().unwrap().parse::<u64>().unwrap()
    };
    send_request(&consul, "PUT kv/a/b", "1").await;
    let first = index("a/b").await;
    assert_eq!((index("none").await, index("none/?keys").await), (first, first));
    send_request(&consul, "DELETE kv/a/b", "").await;
    let deleted = index("a/?keys").await;
    send_request(&consul, "PUT kv/other", "1").await;
    // The deletion is the last change under the prefix. Other missing keys report the index of the whole table.
    assert_eq!(index("a/?keys").await, deleted);
    assert!(first < deleted && deleted < index("a/b").await);
    // A query with an index older than that of the table returns immediately.
    assert!(index("none?index=1&wait=10m").await > deleted);
}

#[tokio::test]
async fn txn_errors_match_consul() {
    const NO_KEY: &str = "[{\"KV\":{\"Verb\":\"set\",\"Key\":\"\"}},{\"KV\":{\"Verb\":\"get\",\"Key\":\"no\"}}]";
    const CHECKS: &str = "[{\"KV\":{\"Verb\":\"check-index\",\"Key\":\"no\",\"Index\":1}},{\"KV\":{\"Verb\":\"check-session\",\"Key\":\"no\"}}]";
    run_cases(&[
        (
            "PUT txn",
            "{}",
            "400",
            "Failed to parse body: json: cannot unmarshal object into Go value of type api.TxnOps",
        ),
        ("PUT txn", "[{\"KV\":{\"Key\":\"a\",\"Odd\":1}}]", "400", "Failed to parse body: json: unknown field \"Odd\""),
        ("PUT txn", "[{\"KV\":{\"Value\":\"a\"}}]", "400", "Failed to parse body: illegal base64 data at input byte 0"),
        ("PUT txn", "[{}]", "200", "{\"Results\":[],\"Errors\":null}"),
        ("PUT txn", NO_KEY, "409", "{\"Results\":null,\"Errors\":[{\"OpIndex\":0,\"What\":\"Must provide key\"}]}"),
        (
            "PUT txn",
            CHECKS,
            "409",
            "{\"Errors\":[{\"What\":\"failed to check index, key \\\"no\\\" doesn't exist\"},\
             {\"What\":\"failed to check session, key \\\"no\\\" doesn't exist\"}]}",
        ),
        (
            "PUT txn",
            "[{\"KV\":{\"Verb\":\"lock\",\"Key\":\"a\"}},{\"KV\":{\"Verb\":\"unlock\",\"Key\":\"a\"}}]",
            "409",
            "{\"Errors\":[{\"What\":\"missing session\"},{\"What\":\"missing session\"}]}",
        ),
    ])
    .await;
}

#[tokio::test]
async fn session_endpoints_match_consul() {
    run_cases(&[
        ("PUT session/create", "{\"Node\":\"\"}", "500", "Must provide Node"),
        ("PUT session/create", "{\"Checks\":[\"c\"]}", "500", "apply failed: Missing check 'c' registration"),
        ("PUT agent/check/register", "{\"Name\":\"c\",\"TTL\":\"60s\",\"Status\":\"passing\"}", "200", ""),
        ("PUT session/create", "{\"Checks\":[\"c\"],\"Name\":\"s\"}", "200", "{}"),
        (
            "GET session/info/$",
            "",
            "200i",
            "[{\"ID\":\"$\",\"Name\":\"s\",\"Checks\":[\"c\"],\"NodeChecks\":[\"serfHealth\"]}]",
        ),
        ("GET session/node/N1", "", "200i", "[{\"ID\":\"$\"}]"),
        ("PUT kv/l?acquire=$", "x", "200", "true"),
        (
            "PUT txn",
            "[{\"KV\":{\"Verb\":\"unlock\",\"Key\":\"l\",\"Session\":\"odd\"}}]",
            "409",
            "{\"Errors\":[{\"OpIndex\":0}]}",
        ),
        // The agent does not remove a check that it did not register, so the lock stays.
        (
            "PUT agent/check/deregister/serfHealth",
            "",
            "404",
            "Unknown check ID \"serfHealth\". Ensure that the check ID is passed, not the check name.",
        ),
        ("GET kv/l", "", "200i", "[{\"Session\":\"$\",\"LockIndex\":1}]"),
        ("PUT agent/check/fail/c", "", "200", ""),
        ("GET session/info/$", "", "200i", "[]"),
        ("GET session/info/odd", "", "500i", "failed session lookup: index error: UUID must be 36 characters"),
        ("PUT session/renew/odd", "", "500", "failed session lookup: index error: UUID must be 36 characters"),
        (
            "PUT session/destroy/odd",
            "",
            "500",
            "apply failed: failed session lookup: index error: UUID must be 36 characters",
        ),
    ])
    .await;
}

#[tokio::test]
async fn agent_service_and_check_endpoints_match_consul() {
    const TWO: &str = "{\"Name\":\"web\",\"ID\":\"w\",\"Weights\":{\"Passing\":3},\
                       \"Checks\":[{\"TTL\":\"60s\",\"Status\":\"passing\"},{\"TTL\":\"60s\",\"CheckID\":\"mine\",\"Status\":\"warning\"}]}";
    run_cases(&[
        ("PUT agent/service/register", "{\"Port\":80}", "400", "Missing service name"),
        ("PUT agent/service/register", "{\"Name\":\"web\",\"Address\":\"::\"}", "400", "Invalid service address"),
        (
            "PUT agent/service/register",
            "{\"Name\":\"web\",\"Port\":\"80\"}",
            "400",
            "Request decode failed: json: cannot unmarshal string into Go struct field .Port of type int",
        ),
        (
            "PUT agent/service/register",
            "{\"Name\":\"web\",\"Weights\":{\"Warning\":1}}",
            "400",
            "Invalid Weights: Passing must be greater than 0",
        ),
        (
            "PUT agent/service/register",
            "{\"Name\":\"web\",\"Meta\":{\"consul-x\":\"\"}}",
            "400",
            "Invalid Service Meta: Couldn't load metadata pair ('consul-x', ''): Key prefix 'consul-' is reserved for internal use",
        ),
        (
            "PUT agent/service/register",
            "{\"Name\":\"web\",\"Check\":{\"TTL\":\"9s\",\"Status\":\"odd\"}}",
            "400",
            "Status for checks must 'passing', 'warning', 'critical'",
        ),
        ("PUT agent/service/register", TWO, "200", ""),
        ("GET agent/services", "", "200", "{\"w\":{\"Tags\":[],\"Meta\":{},\"Weights\":{\"Passing\":3,\"Warning\":0}}}"),
        (
            "GET agent/checks",
            "",
            "200",
            "{\"mine\":{\"Name\":\"Service 'web' check\",\"Interval\":\"\"},\"service:w:1\":{\"Status\":\"passing\"}}",
        ),
        ("GET agent/health/service/id/w?format=text", "", "429", "warning"),
        ("GET agent/health/service/id/x?format=text", "", "404", "ServiceId x not found"),
        // Checks keep their status and output when they are registered again.
        ("PUT agent/check/pass/mine?note=ok", "", "200", ""),
        ("PUT agent/service/register", TWO, "200", ""),
        ("GET health/service/WEB?passing&filter=Checks.Output==ok", "", "200i", "[{\"Service\":{\"ID\":\"w\",\"Meta\":null}}]"),
        ("PUT agent/service/maintenance/w?enable=true&reason=one", "", "200", ""),
        ("PUT agent/service/maintenance/w?enable=true&reason=two", "", "200", ""),
        ("GET health/state/critical", "", "200i", "[{\"CheckID\":\"_service_maintenance:w\",\"Notes\":\"one\"}]"),
        ("PUT agent/service/maintenance/w?enable=false", "", "200", ""),
        ("PUT agent/service/maintenance/w?enable=false", "", "200", ""),
        ("PUT agent/service/register?replace-existing-checks=true", "{\"Name\":\"web\",\"ID\":\"w\",\"Check\":{}}", "200", ""),
        ("GET health/checks/web", "", "200i", "[]"),
        ("PUT agent/check/register", "{\"TTL\":\"9s\"}", "400", "Missing check name"),
        ("PUT agent/check/register", "{\"Name\":\"c\",\"TTL\":\"\"}", "400", "Request decode failed: time: invalid duration \"\""),
        ("PUT agent/check/register", "{\"Name\":\"c\",\"TTL\":\"9s\",\"Status\":\"odd\"}", "400", "Bad check status"),
        (
            "PUT agent/check/register",
            "{\"Name\":\"c\",\"TTL\":\"9s\",\"Interval\":\"1s\"}",
            "400",
            "Invalid check: Interval and TTL cannot both be specified",
        ),
        ("PUT agent/check/register", "{\"Name\":\"c\",\"TTL\":\"9s\",\"ServiceID\":\"x\"}", "404", "ServiceID \"x\" does not exist"),
        ("PUT agent/check/register", "{\"Name\":\"c\",\"ID\":\"d\",\"TTL\":\"60s\"}", "200", ""),
        ("GET agent/checks", "", "200", "{\"d\":{\"Type\":\"ttl\",\"Interval\":\"0s\",\"Timeout\":\"0s\"}}"),
        ("PUT agent/check/update/d", "{\"State\":\"passing\"}", "400", "Request decode failed: json: unknown field \"State\""),
        ("PUT agent/service/deregister/", "", "500", "ServiceID missing"),
        ("PUT agent/check/deregister/", "", "500", "CheckID missing"),
    ])
    .await;
}

#[tokio::test]
async fn catalog_endpoints_match_consul() {
    const NODE: &str = "{\"Node\":\"db\",\"Address\":\"10.0.0.9\",\"ID\":\"40e4a748-2192-161a-0510-9bf59fe950b5\",\
                        \"Service\":{\"Service\":\"pg\",\"Port\":5432,\"Tags\":[\"a\"]},\
                        \"Checks\":[{\"Name\":\"alive\",\"Status\":\"passing\"},\
                        {\"CheckID\":\"c\",\"Name\":\"up\",\"ServiceID\":\"pg\",\"Definition\":{\"TCP\":\"x:1\",\"TCPUseTLS\":true,\"Interval\":\"90s\",\"HTTP\":\"\"}}]}";
    run_cases(&[
        ("PUT catalog/register", "{\"Address\":\"a\"}", "500", "Must provide node"),
        ("PUT catalog/register", "{\"Node\":\"db\"}", "500", "Must provide address if SkipNodeUpdate is not set"),
        ("PUT catalog/register", "{\"Node\":\"db\",\"Address\":\"a\",\"ID\":\"x\"}", "500", "Bad node ID: uuid string is wrong length"),
        ("PUT catalog/register", "{\"Node\":\"db\",\"Address\":\"a\",\"Datacenter\":\"x\"}", "500", "No path to datacenter"),
        (
            "PUT catalog/register",
            "{\"Node\":\"db\",\"Address\":\"a\",\"Check\":{\"Name\":\"c\",\"ServiceID\":\"x\"}}",
            "500",
            "failed inserting check: Missing service registration on node \"db\"",
        ),
        ("GET catalog/node/db", "", "200i", "null"),
        ("GET catalog/node-services/db", "", "200i", "{\"Node\":null,\"Services\":null}"),
        ("PUT catalog/register", NODE, "200", "true"),
        (
            "GET catalog/node/40e4",
            "",
            "200i",
            "{\"Node\":{\"Node\":\"db\",\"TaggedAddresses\":null,\"Meta\":null},\"Services\":{\"pg\":{\"Meta\":null,\"Port\":5432}}}",
        ),
        ("GET catalog/nodes?near=_agent", "", "200i", "[{\"Node\":\"n1\"},{\"Node\":\"db\"}]"),
        ("GET catalog/nodes?node-meta=consul-network-segment", "", "200i", "[{\"Node\":\"n1\"}]"),
        ("GET catalog/service/pg?tag=", "", "200i", "[]"),
        ("GET catalog/service/pg?tag=A", "", "200i", "[{\"ServiceMeta\":{},\"NodeMeta\":null,\"ServiceTags\":[\"a\"]}]"),
        (
            "GET health/service/pg",
            "",
            "200i",
            "[{\"Checks\":[{\"CheckID\":\"alive\",\"Definition\":{}},\
             {\"CheckID\":\"c\",\"Status\":\"critical\",\"Definition\":{\"TCP\":\"x:1\",\"TCPUseTLS\":true,\"Interval\":\"1m30s\"}}]}]",
        ),
        ("GET health/service/pg?passing=odd", "", "400i", "Invalid value for ?passing"),
        ("GET catalog/nodes?filter=Odd==1", "", "500i", "Failed to create boolean expression evaluator: Selector \"Odd\" is not valid"),
        // A client cannot change the node record of a cluster member.
        ("PUT catalog/register", "{\"Node\":\"n1\",\"Address\":\"10.9.9.9\",\"Service\":{\"Service\":\"x\"}}", "200", "true"),
        ("GET catalog/service/x", "", "200i", "[{\"Address\":\"127.0.0.1\",\"ServiceAddress\":\"\"}]"),
        ("PUT catalog/deregister", "{}", "500", "Must provide node"),
        ("PUT catalog/deregister", "{\"Node\":\"none\"}", "200", "true"),
        ("PUT catalog/deregister", "{\"Node\":\"db\",\"ServiceID\":\"pg\"}", "200", "true"),
        ("GET health/node/db", "", "200i", "[{\"CheckID\":\"alive\"}]"),
        ("GET catalog/node-services/db", "", "200i", "{\"Node\":{\"Node\":\"db\"},\"Services\":null}"),
        ("PUT catalog/deregister", "{\"Node\":\"db\"}", "200", "true"),
        ("GET health/node/db", "", "200i", "[]"),
    ])
    .await;
}

#[tokio::test]
async fn event_and_other_endpoints_match_consul() {
    run_cases(&[
        ("PUT event/fire/", "", "400", "Missing name"),
        ("PUT event/fire/x?tag=a", "", "500", "Cannot provide tag filter without service filter"),
        ("PUT event/fire/x?node=other", "", "200", "{\"NodeFilter\":\"other\",\"Payload\":null}"),
        ("GET event/list", "", "200i", "[]"),
        ("PUT event/fire/x?node=%5En&service=cons", "p", "200", "{\"Payload\":\"cA==\"}"),
        ("GET event/list?name=x", "", "200i", "[{\"Name\":\"x\"}]"),
        ("GET query/x", "", "404", "Query not found"),
        ("GET config/mesh/mesh", "", "404", "Config entry not found for \"mesh\" / \"mesh\""),
        ("GET config/odd", "", "500", "invalid config entry kind: odd"),
        ("GET coordinate/node/other", "", "404i", ""),
        ("GET agent/members?wan=1", "", "200", "[{\"Name\":\"n1.dc1\",\"Port\":8302}]"),
        // This port cannot change cluster membership.
        ("DELETE operator/raft/peer?id=x&address=y", "", "400", "Must specify only one of ?id or ?address"),
        (
            "DELETE operator/raft/peer?id=x",
            "",
            "403",
            "Permission denied: nothing was changed. This port changes Consul's tables only, as any user of the machine may reach it. \
             To remove a node, run `hasup nodes remove`",
        ),
    ])
    .await;
}

#[tokio::test]
async fn renamed_agent_keeps_its_services() {
    let (consul, _folder) =
        start_consul_with(ConsulSettings { deployment: crate::Deployment::Standalone, ..ConsulSettings::default() })
            .await;
    let web = "{\"Name\":\"web\",\"Check\":{\"TTL\":\"60s\",\"Status\":\"passing\"}}";
    assert_eq!(send_request(&consul, "PUT agent/service/register", web).await.0, "200");
    let expected = consul.store().state().members_index;
    let renamed = Command::ChangeMember { expected, member: test_member("n2").with_id(NodeId(1)) };
    consul.store().write(renamed, None, WRITE_TIMEOUT).await.unwrap();
    loop {
        let state = consul.store().state();
        if !state.catalog.nodes.contains_key("n1") {
            break;
        }
        consul.store().wait(&WatchTarget::Catalog, state.watch_index(&WatchTarget::Catalog), WRITE_TIMEOUT).await;
    }
    let (_, found) = send_request(&consul, "GET health/service/web?passing", "").await;
    let expected = serde_json::json!([{
        "Node": { "Node": "n2" }, "Checks": [{ "CheckID": "serfHealth" }, { "CheckID": "service:web", "Status": "passing" }],
    }]);
    assert!(json_matches(&expected, &serde_json::from_str(&found).unwrap()), "{found}");
}
