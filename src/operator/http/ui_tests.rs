//! Tests of the web UI through the API's router, in front of a fake node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use hasup_api::activity::{DatabaseActivity, DatabaseSession};
use hasup_api::credentials::ApiKeys;
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_api::status::{PauseStatus, Status};
use hasup_base::config::Address;
use hasup_base::types::NodeId;
use hasup_consul::{Consul, ConsulSettings};
use hasup_ha::record::MemberKind;
use hasup_ha::state::NodeState;
use hasup_store::tables::Command;
use hasup_store::tables::NewMember;
use hasup_ui::{TimelineRecorder, WebUi, WebUiSetup};
use http_body_util::BodyExt;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};

use crate::access::CallerOrigin;
use crate::fixture::{LOCAL_USER, MONITOR, OPERATOR, TestRouter};

const HOST: &str = "ui.example.org:7401";
const ORIGIN: &str = "https://ui.example.org:7401";

/// Returns the status of a healthy cluster of `n1`, `n2` and `n3`, as `me` reports it.
fn cluster_status(me: &str, active: &str) -> Status {
    let node = |id: u64| {
        let name = format!("n{id}");
        let node = json!({
            "id": id, "name": name, "address": format!("10.0.0.{id}:7400"), "api_address": format!("10.0.0.{id}:7401"),
            "postgres_address": "", "kind": "data", "state": if name == active { "active" } else { "standby" },
            "is_reachable": true, "raft": "follower", "priority": 100, "nofailover": false, "lag_bytes": 0,
            "version": "0.14.0", "checks": {},
        });
        serde_json::from_value(node).unwrap()
    };
    let mut status = Status::starting(me);
    (status.nodes, status.active, status.active_ready) =
        ([1, 2, 3].map(node).into(), Some(active.to_owned()), me == active);
    (status.cluster.majority, status.cluster.losses_survived) = (true, 1);
    status.state = if me == active { NodeState::Active } else { NodeState::Standby };
    status
}

struct Site(TestRouter);

impl Site {
    async fn start() -> Self {
        let mut node = TestRouter::start().await;
        node.status.send_replace(Arc::new(cluster_status("n2", "n1")));
        // Consul's tables are writable only if all members know them.
        let member = NewMember {
            name: "n1".parse().unwrap(),
            kind: MemberKind::Data,
            peer_addresses: vec!["10.0.0.1:7400".to_owned()],
            api_address: "10.0.0.1:7401".to_owned(),
            postgres_host: "10.0.0.1".to_owned(),
            postgres_port: 5432,
            pulse_key: [1; 32],
            priority: 100,
            nofailover: false,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        node.api.store.write(Command::AddMember { member, token: None }, None, Duration::from_secs(10)).await.unwrap();
        let consul = Consul::new(ConsulSettings::default(), node.api.store.clone(), Arc::new(BTreeMap::new));
        node.api = node.api.clone().with_ui(WebUi::new(WebUiSetup {
            handle: node.api.handle.clone(),
            store: node.api.store.clone(),
            keys: tokio::sync::watch::channel(ApiKeys::default()).1,
            address: Address::parse(HOST, 1).unwrap(),
            is_plaintext: false,
            host_names: vec!["db2".to_owned()],
            node_settings: Vec::new(),
            consul,
            recorder: TimelineRecorder::default(),
        }));
        node.router = node.api.router();
        Self(node)
    }

    /// Sends a request as the script would from loopback, with `changed` headers. An empty value omits a header.
    async fn send(&self, line: &str, changed: &[(&str, &str)], body: &str) -> Response<String> {
        let (method, target) = line.split_once(' ').unwrap();
        let mut headers = BTreeMap::from([("host", HOST), ("origin", ORIGIN), ("hasup-ui", "page")]);
        headers.extend(changed.iter().copied());
        let request = Request::builder().method(method).uri(target).extension(CallerOrigin::Loopback);
        let request = headers
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .fold(request, |all, (name, value)| all.header(name, value));
        let service = TowerToHyperService::new(self.0.router.clone());
        let (head, body) = service.call(request.body(Body::from(body.to_owned())).unwrap()).await.unwrap().into_parts();
        Response::from_parts(head, String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap())
    }

    async fn sign_in(&self, read_only: bool) -> String {
        let link = self.0.send(OPERATOR, "POST /v1/ui/links", json!({ "read_only": read_only }).to_string()).await;
        let link: Value = serde_json::from_str(link.body()).unwrap();
        let code = link["url"].as_str().unwrap().strip_prefix("https://ui.example.org:7401/ui/#code=").unwrap();
        let response: Value =
            serde_json::from_str(self.send("POST /ui/login", &[("hasup-code", code)], "").await.body()).unwrap();
        response["session"].as_str().unwrap().to_owned()
    }

    async fn page(&self, session: &str, path: &str) -> String {
        self.send(&format!("GET /ui/data/{path}"), &[("hasup-session", session)], "").await.into_body()
    }

    async fn post(&self, session: &str, path: &str, body: &str) -> u16 {
        self.send(&format!("POST /ui/data/{path}"), &[("hasup-session", session)], body).await.status().as_u16()
    }
}

#[tokio::test]
async fn only_a_session_shows_the_cluster_and_it_is_no_api_token() {
    let site = Site::start().await;
    for caller in [LOCAL_USER, MONITOR] {
        assert_eq!(site.0.send(caller, "POST /v1/ui/links", "").await.status(), 401);
    }
    for (line, status) in
        [("GET /ui/", 200), ("GET /ui/data/", 401), ("POST /ui/data/actions/resume", 401), ("POST /ui/login", 401)]
    {
        let response = site.send(line, &[("authorization", "Bearer all")], "").await;
        assert!(response.status() == status && !response.body().contains("n2"), "{line}: {response:?}");
        assert!(response.headers()["content-security-policy"].to_str().unwrap().starts_with("default-src 'none'"));
    }
    let session = site.sign_in(false).await;
    assert!(site.page(&session, "").await.contains("n2 is not the active node"));
    let headers = [("hasup-session", session.as_str()), ("authorization", &format!("Bearer {session}"))];
    assert_eq!(site.send("DELETE /v1/pause", &headers, "").await.status(), 401);
}

#[tokio::test]
async fn action_needs_an_operator_on_this_nodes_own_page() {
    let mut site = Site::start().await;
    let (operator, viewer) = (site.sign_in(false).await, site.sign_in(true).await);
    for changed in [
        &[("hasup-session", viewer.as_str())][..],
        &[("origin", "https://ui.example.org:8443")],
        &[("origin", "null")],
        &[("origin", "")],
        &[("hasup-ui", "")],
        &[("host", "rebound.example.com:7401"), ("origin", "https://rebound.example.com:7401")],
    ] {
        let headers = [&[("hasup-session", operator.as_str())], changed].concat();
        assert_eq!(site.send("POST /ui/data/actions/resume", &headers, "").await.status(), 403, "{changed:?}");
    }
    assert_eq!(site.post(&operator, "actions/switchover?from=n3", "").await, 409, "the page was outdated");
    assert_eq!(site.post(&operator, "actions/remove?silent=60", "").await, 400, "no node was selected");
    site.page(&operator, "actions/resume").await;
    assert!(site.0.received.is_empty());
    let name = |name: &str| name.to_owned();
    for (path, expected) in [
        ("switchover?from=n1&to=", NodeRequest::Switchover { to: None, force: false }),
        ("promote?from=n1&node=n3", NodeRequest::Promote { node: name("n3"), force: false }),
        (
            "priority?node=n3&priority=7&nofailover=on",
            NodeRequest::NodesSet {
                name: name("n3"),
                priority: Some(7),
                nofailover: Some(true),
                zone: None,
                replica: None,
            },
        ),
        ("pause?seconds=0", NodeRequest::Pause { lasts: None }),
        ("resume", NodeRequest::Resume),
    ] {
        assert_eq!(site.post(&operator, &format!("actions/{path}"), "").await, 200, "{path}");
        assert_eq!(site.0.received.try_recv().unwrap(), expected);
    }
}

#[tokio::test]
async fn every_page_shows_the_alerts_and_keeps_messages_as_text() {
    let site = Site::start().await;
    let session = site.sign_in(true).await;
    let mut status = cluster_status("n2", "n2");
    (status.cluster.majority, status.nodes[1].state, status.nodes[2].state) =
        (false, Some(NodeState::ActiveMinority), None);
    status.cluster.paused = Some(PauseStatus { since: 0, by: "n1".to_owned(), until: None });
    status.cluster.overruled = vec!["<img src=x> `<img src=x>`".to_owned()];
    status.cluster.name = "\"><img src=x>".to_owned();
    status.links.contacts = [(NodeId(2), [NodeId(1)].into())].into();
    site.0.status.send_replace(Arc::new(status));
    for path in ["", "events", "plots", "services", "backups", "settings", "consul/keys", "actions/pause", "nowhere"] {
        let page = site.page(&session, path).await;
        for alert in ["No quorum.", "Minority writes.", "Automatic failover is paused.", "&lt;img src=x&gt;"] {
            assert!(page.contains(alert) && !page.contains("<img src=x"), "{path}: {alert}: {page}");
        }
    }
    assert!(site.page(&session, "").await.contains("n2 to n3: no contact."));
}

#[tokio::test]
async fn statements_are_fetched_only_for_operators_and_stay_text() {
    let mut site = Site::start().await;
    let statement = Some("select '<img src=x>\u{202e}'".to_owned());
    let sessions = vec![DatabaseSession { statement, ..DatabaseSession::default() }];
    let activity = DatabaseActivity { sessions, ..DatabaseActivity::default() };
    site.0.response.send_replace(ApiResponse::Activity(Box::new(activity)));

    let viewer = site.sign_in(true).await;
    site.page(&viewer, "database?texts=true").await;
    assert_eq!(site.0.received.try_recv().unwrap(), NodeRequest::Activity { node: None, with_texts: false });

    let operator = site.sign_in(false).await;
    let page = site.page(&operator, "database?node=n3").await;
    let expected = NodeRequest::Activity { node: Some("n3".to_owned()), with_texts: true };
    assert_eq!(site.0.received.try_recv().unwrap(), expected);
    assert!(page.contains(r"&lt;img src=x&gt;\u{202e}") && !page.contains("<img src=x"), "{page}");
}

#[tokio::test]
async fn consul_is_in_the_navigation_only_while_it_is_used() {
    let site = Site::start().await;
    let session = site.sign_in(false).await;
    let link = "href=\"/ui/consul/sessions\"";
    assert!(!site.page(&session, "").await.contains(link));
    assert!(site.page(&session, "consul/keys").await.contains(link));

    assert_eq!(site.post(&session, "consul/keys/show?key=a&cas=0&flags=0", "value").await, 200);
    assert!(site.page(&session, "").await.contains(link));
}

#[tokio::test]
async fn keys_change_only_from_the_version_shown_and_stay_hidden_from_viewers() {
    let site = Site::start().await;
    let (operator, viewer) = (site.sign_in(false).await, site.sign_in(true).await);
    let (key, create) = ("consul/keys/show?key=a/b%3F%25c", "&cas=0&flags=42");
    assert_eq!(site.post(&viewer, &format!("{key}{create}"), "mine").await, 403);
    assert_eq!(site.post(&operator, &format!("{key}{create}"), "\n</textarea>hunter2").await, 200);
    assert_eq!(site.post(&operator, &format!("{key}{create}"), "again").await, 409);
    let entry = site.0.api.store.state().table.get(b"a/b?%c").unwrap().clone();
    assert_eq!((&*entry.value, entry.flags), (&b"\n</textarea>hunter2"[..], 42));
    assert!(site.page(&operator, key).await.contains(">\n\n&lt;/textarea&gt;hunter2</textarea>"));
    // Without ACLs, the API accepts any token.
    for token in ["", "made-up"] {
        let page = site
            .send(&format!("GET /ui/data/{key}"), &[("hasup-session", &viewer), ("x-consul-token", token)], "")
            .await;
        assert!(page.body().contains("The value is hidden") && !page.body().contains("hunter2"), "{page:?}");
    }
    let delete = |index: u64| format!("consul/keys/delete?key=a/b%3F%25c&cas={index}");
    assert_eq!(site.post(&operator, &delete(entry.modify_index + 1), "").await, 409);
    assert_eq!(site.post(&operator, &delete(entry.modify_index), "").await, 200);
    assert!(site.0.api.store.state().table.is_empty());
}
