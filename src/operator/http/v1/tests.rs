//! Tests of the router: decoding, authorization, limits, and the responses to unknown paths and methods.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::task::Poll;
use std::time::Duration;

use axum::body::{Body, Bytes};
use hasup_api::backup::InPlaceRestoreBody;
use hasup_api::backup::{BackupEnableBody, BackupRequest};
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::kv::KeyRequest;
use hasup_api::major_upgrade::{MajorUpgradeBody, MajorUpgradeRequest};
use hasup_api::notify::{AddReceiverBody, NotifyRequest, NotifyTestBody};
use hasup_api::pool::{PoolEnableBody, PoolRequest};
use hasup_api::postgres::DsnChoice;
use hasup_api::recovery::AuthenticatedEpochNotice;
use hasup_api::request::{ApiRequest, NodeRequest};
use hasup_api::response::ApiResponse;
use hasup_api::restore_copy::{CopyPlanBody, CopyPollBody, CopyStartBody};
use hasup_api::roles::{ApplyBody, RolePasswordBody, RoleRotationBody, RolesRequest};
use hasup_api::site::SiteRequest;
use hasup_api::updates::{UpdateFinishBody, UpdateLockBody, UpdatePurpose, UpdatesEnabledBody, UpdatesRequest};
use hasup_backup::catalog::{RestoreChoice, WalPoint};
use hasup_base::config::Secret;
use hasup_base::types::{ClusterEpoch, NodeMode};
use hasup_consul::AclMode;
use hasup_notify::receiver::{Channel, Receiver};
use utoipa_axum::routes;

use crate::client::encoding::{decode_response, encode_request};
use crate::fixture::{ADMIN, Caller, LOCAL_USER, MONITOR, OPERATOR, STRANGER, TestRouter, described_operations};
use crate::openapi::{ADMIN_SOCKET_TAG, BALANCER_TAG};
use crate::route_table::UNAUTHENTICATED_REQUESTS_MAX;

/// Returns at least one request of every kind.
fn node_requests() -> Vec<NodeRequest> {
    let text = |text: &str| text.to_owned();
    vec![
        NodeRequest::Switchover { to: None, force: false },
        NodeRequest::Switchover { to: Some(text("n2")), force: true },
        NodeRequest::SwitchoverPlan { to: None, at: 1_800_000_000 },
        NodeRequest::SwitchoverCancel,
        NodeRequest::Pause { lasts: None },
        NodeRequest::Pause { lasts: Some(Duration::from_secs(3600)) },
        NodeRequest::Resume,
        NodeRequest::Site(SiteRequest::Switchover),
        NodeRequest::Site(SiteRequest::Promote),
        NodeRequest::Site(SiteRequest::Resume),
        NodeRequest::Site(SiteRequest::Unpair),
        NodeRequest::Promote { node: text("n2"), force: true },
        NodeRequest::NodesSet {
            name: text("n2"),
            priority: Some(5),
            nofailover: None,
            zone: Some(text("rack1")),
            replica: Some(true),
        },
        NodeRequest::ModeSet { mode: NodeMode::HotStandby },
        NodeRequest::NodesRemove { name: text("n/2 ä") },
        NodeRequest::NodesRebuild { name: text("n/2 ä"), from: None },
        NodeRequest::Replay(hasup_api::replica::ReplayBody {
            node: text("n4"),
            order: hasup_api::replica::ReplayOrder::AdvanceTo(5),
        }),
        NodeRequest::NodesRebuild { name: text("n2"), from: Some(text("n3")) },
        NodeRequest::PageCheckStart { node: None },
        NodeRequest::PageCheckStatus { node: Some(text("n/2 ä")) },
        NodeRequest::NodesReplace { name: text("n2") },
        NodeRequest::NodesCancel { name: text("n2") },
        NodeRequest::LogLost { name: text("n2") },
        NodeRequest::RepairStore { from: text("n2") },
        NodeRequest::TerminatedList { silent_for: Duration::from_secs(90) },
        NodeRequest::TerminatedRemove { silent_for: Duration::from_secs(90), only: vec![text("n2")] },
        NodeRequest::Leave,
        NodeRequest::OptionsList,
        NodeRequest::OptionsSet {
            changes: BTreeMap::from([(text("durability"), text("one_node"))]),
            reports_change: false,
        },
        NodeRequest::OptionsSet { changes: BTreeMap::new(), reports_change: true },
        NodeRequest::PostgresList,
        NodeRequest::PostgresSet { changes: [(text("a"), Some(text("1"))), (text("b"), None)].into() },
        NodeRequest::AccessAdd { row: text("local a b md5"), at: Some(2) },
        NodeRequest::AccessRemove { row: text("local a b md5") },
        NodeRequest::PostgresTlsShow,
        NodeRequest::PostgresTlsSet(hasup_api::bodies::PostgresTlsBody {
            cert_file: Some(text("/a")),
            key_file: Some(text("/b")),
            ca_pem: Some(text("c")),
            client_ca_pem: Some(text("d")),
        }),
        NodeRequest::PostgresRestart { all: true, cancel: false },
        NodeRequest::PostgresRestart { all: false, cancel: true },
        NodeRequest::TokenCreate { ttl: Duration::from_secs(60) },
        NodeRequest::TokenList,
        NodeRequest::TokenRevoke { id: text("abc") },
        NodeRequest::Acl { mode: None, makes_token: false },
        NodeRequest::Acl { mode: Some(AclMode::Deny), makes_token: true },
        NodeRequest::Pool(PoolRequest::Status),
        NodeRequest::Pool(PoolRequest::Enable(PoolEnableBody {
            port: Some(7000),
            size: Some(5),
            force: true,
            network: true,
            settings: [("pool_mode".to_owned(), "session".to_owned())].into(),
            read_port: Some(7001),
            database_sizes: [("shop".to_owned(), 20)].into(),
        })),
        NodeRequest::Pool(PoolRequest::Disable),
        NodeRequest::Agents { enabled: None },
        NodeRequest::Agents { enabled: Some(true) },
        NodeRequest::Backup(BackupRequest::Status),
        NodeRequest::Backup(BackupRequest::List),
        NodeRequest::Backup(BackupRequest::RecoveryKeyShown { id: "0123abcd".to_owned() }),
        NodeRequest::Backup(BackupRequest::Verify),
        NodeRequest::Backup(BackupRequest::CopyPlan(CopyPlanBody { at_ms: 1, choice: RestoreChoice::default() })),
        NodeRequest::Backup(BackupRequest::CopyStart(Box::new(CopyStartBody {
            from_replica: None,
            at_ms: 0,
            choice: RestoreChoice { point: Some(WalPoint::RestorePoint(text("before"))), ..RestoreChoice::default() },
            database: text("shop"),
            table: Some(text("orders")),
            new_name: None,
            trusted_roles: vec![text("app")],
            skip_failed: true,
        }))),
        NodeRequest::Backup(BackupRequest::CopyPoll(CopyPollBody {
            id: text("17"),
            cancel: true,
            from_replica: Some(text("n4")),
        })),
        NodeRequest::Backup(BackupRequest::Enable(Box::new(BackupEnableBody {
            retention_days: Some(3),
            ..Default::default()
        }))),
        NodeRequest::Backup(BackupRequest::EndHold),
        NodeRequest::Backup(BackupRequest::Disable),
        NodeRequest::Backup(BackupRequest::Now { full: true }),
        NodeRequest::Backup(BackupRequest::Flush),
        NodeRequest::Backup(BackupRequest::RestoreInPlace(InPlaceRestoreBody {
            at_ms: 7,
            choice: RestoreChoice::default(),
            dry_run: true,
        })),
        NodeRequest::Backup(BackupRequest::CancelRestore),
        NodeRequest::MajorUpgrade(MajorUpgradeRequest::Status),
        NodeRequest::MajorUpgrade(MajorUpgradeRequest::Start(MajorUpgradeBody {
            to: 18,
            check: true,
            max_pause_ms: Some(5500),
            no_way_back: true,
            trust_owners: true,
        })),
        NodeRequest::MajorUpgrade(MajorUpgradeRequest::Cancel),
        NodeRequest::MajorUpgrade(MajorUpgradeRequest::Finish),
        NodeRequest::MajorUpgrade(MajorUpgradeRequest::RollBack),
        NodeRequest::Notify(NotifyRequest::List),
        NodeRequest::Notify(NotifyRequest::Add(Box::new(AddReceiverBody {
            receiver: Receiver {
                name: text("a"),
                channel: Channel::Heartbeat { url: hasup_base::config::Secret::new("http://b") },
                period_seconds: Some(5),
                ca_pem: None,
                label: None,
            },
            replace: true,
            skip_test: true,
        }))),
        NodeRequest::Notify(NotifyRequest::Remove { name: text("a+b@c") }),
        NodeRequest::Notify(NotifyRequest::Test(NotifyTestBody { name: Some(text("a")) })),
        NodeRequest::History { limit: 7 },
        NodeRequest::Why { at: None },
        NodeRequest::Why { at: Some(1_800_000_000) },
        NodeRequest::Logs { since: 1_800_000_000 },
        NodeRequest::LogsWithPostgres { since: 1_800_000_000 },
        NodeRequest::Activity { node: None, with_texts: false },
        NodeRequest::Activity { node: Some(text("n/2 ä")), with_texts: true },
        NodeRequest::Salvage,
        NodeRequest::SalvageRows { id: text("17") },
        NodeRequest::SalvageDrop { id: text("17-copy") },
        NodeRequest::CaExport,
        NodeRequest::CaImport { bundle: Secret::new("pem") },
        NodeRequest::SecretRotate { overlap: Duration::from_secs(9) },
        NodeRequest::CaRotate { overlap: None },
        NodeRequest::CaRotate { overlap: Some(Duration::ZERO) },
        NodeRequest::Dsn,
        NodeRequest::DsnFor(DsnChoice::default()),
        NodeRequest::DsnFor(DsnChoice {
            user: Some(text("a&b")),
            database: Some(text("ä")),
            read_only: true,
            verify_full: true,
        }),
        NodeRequest::Roles(RolesRequest::Apply(ApplyBody {
            file: text("[roles.a]"),
            plan: true,
            confirmed: vec![text("a")],
        })),
        NodeRequest::Roles(RolesRequest::Export { database: Some(text("a&b")) }),
        NodeRequest::Roles(RolesRequest::Logins),
        NodeRequest::Roles(RolesRequest::SetPassword(RolePasswordBody {
            user: text("a"),
            password: Some(Secret::new("b")),
        })),
        NodeRequest::Roles(RolesRequest::Rotate(RoleRotationBody { user: text("a"), now: true })),
        NodeRequest::Roles(RolesRequest::FinishRotation(RoleRotationBody { user: text("a"), now: false })),
        NodeRequest::Declared { from: None },
        NodeRequest::Declared { from: Some(text("n2")) },
        NodeRequest::Files,
        NodeRequest::FilesWait { path: "/srv/a b".into(), within: Duration::from_millis(1500) },
        NodeRequest::PasswordSet { password: None },
        NodeRequest::PasswordSet { password: Some(Secret::new("a\"b ä")) },
        NodeRequest::RecoveryPreview { force: false },
        NodeRequest::RecoveryPreview { force: true },
        NodeRequest::Recover { off: vec![text("n1"), text("n2")], force: false },
        NodeRequest::Recover { off: Vec::new(), force: true },
        NodeRequest::RecoverAcknowledge,
        NodeRequest::ConsulRetire,
        NodeRequest::Updates(UpdatesRequest::Set(UpdatesEnabledBody { enabled: true })),
        NodeRequest::Updates(UpdatesRequest::Acquire(UpdateLockBody { purpose: UpdatePurpose::Reboot })),
        NodeRequest::Updates(UpdatesRequest::Finish(UpdateFinishBody {
            only_if_unfinished: true,
            purpose: UpdatePurpose::Upgrade,
            failure: Some(text("a")),
            is_postponed: true,
        })),
        NodeRequest::Updates(UpdatesRequest::Release),
        NodeRequest::Rejoin { drops_data: true },
        NodeRequest::NodesMoved { addresses: [("n2".to_owned(), "[fd00::2]:7400".to_owned())].into() },
        NodeRequest::ExchangeEpoch { word: None },
        NodeRequest::ExchangeEpoch {
            word: Some(AuthenticatedEpochNotice {
                cluster: text("c"),
                generation: ClusterEpoch(1),
                seal: text("ab"),
                details: None,
            }),
        },
        NodeRequest::Shutdown { handover: false },
    ]
}

async fn send_encoded(router: &TestRouter, caller: Caller, request: &ApiRequest) -> axum::http::Response<String> {
    let encoded = encode_request(request);
    router.send(caller, &format!("{} {}", encoded.method, encoded.target), encoded.body).await
}

fn error_code(body: &str) -> ErrorCode {
    serde_json::from_str::<ApiError>(body).unwrap().code
}

/// Returns a body that panics if it is read.
fn unreadable_body() -> Body {
    let poll = |_: &mut std::task::Context<'_>| -> Poll<Option<Result<Bytes, Infallible>>> {
        panic!("the body was read before authorization")
    };
    Body::from_stream(futures_util::stream::poll_fn(poll))
}

#[tokio::test]
async fn every_request_survives_encoding_and_routing() {
    let mut router = TestRouter::start().await;
    for request in node_requests() {
        let response = send_encoded(&router, ADMIN, &(&request).into()).await;
        assert_eq!(response.status(), 200, "{request:?}: {}", response.body());
        assert_eq!(router.received.try_recv(), Ok(request));
    }
}

#[tokio::test]
async fn keys_keep_their_slashes_and_escapes() {
    let router = TestRouter::start().await;
    let call = async |request: KeyRequest| {
        let request = ApiRequest::Keys(request);
        decode_response(&request, send_encoded(&router, ADMIN, &request).await.body().as_bytes()).unwrap()
    };
    let read_keys = async |request| {
        let ApiResponse::Kv(found) = call(request).await else { panic!("a read returns entries") };
        found.entries.into_iter().map(|entry| entry.key).collect::<Vec<_>>()
    };
    let keys = ["%2F", "/", "a//b?c=ä", "k/", "k/../{x} +"];
    for key in keys {
        call(KeyRequest::Put { key: key.to_owned(), value: vec![0, 255], flags: 9, cas: Some(0) }).await;
        assert_eq!(read_keys(KeyRequest::Get { key: key.to_owned(), stale: false }).await, [key]);
    }
    let list = || KeyRequest::List { prefix: String::new(), stale: true };
    assert_eq!(read_keys(list()).await, keys);
    call(KeyRequest::Delete { key: "k/".to_owned(), recurse: false, cas: None }).await;
    let watch = KeyRequest::Watch { key: "k/".to_owned(), prefix: true, index: 1, wait: Duration::from_secs(5) };
    assert_eq!(read_keys(watch).await, ["k/../{x} +"]);
    call(KeyRequest::Delete { key: String::new(), recurse: true, cas: None }).await;
    assert!(read_keys(list()).await.is_empty());
}

#[tokio::test]
async fn malformed_requests_are_rejected_before_they_reach_the_node() {
    let mut router = TestRouter::start().await;
    for (line, body) in [
        ("POST /v1/promote", "{}"),
        ("POST /v1/promote", "\u{0}"),
        ("POST /v1/switchover", r#"{"at":1,"force":true}"#),
        ("POST /v1/pause", "null"),
        ("PATCH /v1/nodes/%zz", "{}"),
        ("PATCH /v1/nodes/a", r#"{"prio":1}"#),
        ("POST /v1/nodes/%ff/rebuild", ""),
        ("POST /v1/mode", r#"{"mode":"leader"}"#),
        ("GET /v1/history?limit=-1", ""),
        ("GET /v1/terminated?silent_seconds=1h", ""),
        ("DELETE /v1/terminated", r#"["n2"]"#),
        ("POST /v1/files/wait", r#"{"path":"relative"}"#),
        ("POST /v1/files/wait", r#"{"path":"/a","within_seconds":601}"#),
        ("PUT /v1/kv/", "x"),
        ("POST /v1/kv/", "x"),
        ("DELETE /v1/kv/", ""),
        ("PUT /v1/kv/k?cas=x", "x"),
        ("DELETE /v1/kv/k?recurse&cas=5", ""),
    ] {
        assert_eq!(error_code(router.send(ADMIN, line, body).await.body()), ErrorCode::BadRequest, "{line}");
    }
    assert!(router.received.try_recv().is_err());
}

#[tokio::test]
async fn unknown_paths_and_methods_reveal_nothing_without_the_token() {
    let mut router = TestRouter::start().await;
    for line in [
        "GET /v1/nothing",
        "GET /v1/options/",
        "GET /v1/kv",
        "GET /v1/leave",
        "HEAD /v1/options",
        "HEAD /v1/kv/k",
        "POST /v1/kv/k",
        "POST /v1/nodes/n2",
        "POST /v1/nodes/n2/rebuild/",
    ] {
        for (caller, status) in [(OPERATOR, 404), (STRANGER, 401)] {
            let response = router.send(caller, line, "").await;
            assert_eq!((response.status().as_u16(), response.headers().get("allow")), (status, None), "{line}");
        }
    }
    assert!(router.received.try_recv().is_err());
    for (line, status) in [("HEAD /v1/status", 200), ("POST /v1/status", 405), ("PUT /v1/life", 404)] {
        assert_eq!(router.send(LOCAL_USER, line, "").await.status(), status, "{line}");
    }
}

#[tokio::test]
async fn only_the_listed_operations_are_served_without_the_api_token() {
    const OPEN: [&str; 4] = ["GET /v1/health", "GET /v1/ca", "GET /v1/life", "POST /v1/life"];
    const READABLE: [&str; 6] = [
        "GET /v1/status",
        "GET /v1/site",
        "GET /metrics",
        "GET /v1/openapi.json",
        "GET /v1/files",
        "POST /v1/files/wait",
    ];
    let router = TestRouter::start().await;
    for (line, operation) in described_operations() {
        let is_role_endpoint = line.starts_with("GET") && operation["tags"][0] == BALANCER_TAG;
        let is_open = is_role_endpoint || OPEN.contains(&line.as_str());
        let is_readable = is_open || READABLE.contains(&line.as_str());
        let line = line.replace(['{', '}'], "");
        for (caller, is_allowed) in [(STRANGER, is_open), (LOCAL_USER, is_readable), (MONITOR, is_readable)] {
            let body = if is_allowed { Body::empty() } else { unreadable_body() };
            assert_eq!(router.send(caller, &line, body).await.status() != 401, is_allowed, "{line} {caller:?}");
        }
    }
}

#[tokio::test]
async fn new_route_needs_the_api_token_by_default() {
    #[utoipa::path(delete, path = "/v1/files")]
    async fn on_readable_path() {}
    #[utoipa::path(post, path = "/v1/status")]
    async fn plain() {}

    let mut router = TestRouter::start().await;
    let mut table = crate::route_table();
    table.add(routes!(on_readable_path));
    table.add_plain(routes!(plain));
    router.router = table.into_router(&router.api);
    for line in ["DELETE /v1/files", "POST /v1/status"] {
        for caller in [STRANGER, LOCAL_USER, MONITOR] {
            assert_eq!(router.send(caller, line, unreadable_body()).await.status(), 401, "{line} {caller:?}");
        }
        assert_eq!(router.send(OPERATOR, line, "").await.status(), 200, "{line}");
    }
}

#[tokio::test]
async fn exactly_the_operations_tagged_for_the_admin_socket_refuse_the_token() {
    let mut router = TestRouter::start().await;
    let mut refused = BTreeSet::new();
    for request in node_requests() {
        let request = ApiRequest::Node(request);
        let response = send_encoded(&router, OPERATOR, &request).await;
        if router.received.try_recv().is_err() {
            assert_eq!(error_code(response.body()), ErrorCode::Refused, "{request:?}");
            let encoded = encode_request(&request);
            let path = encoded.target.split('?').next().unwrap();
            refused.insert(format!("{} {}", encoded.method, path.replace("n2", "{name}")));
        }
    }
    let mut tagged = described_operations();
    tagged.retain(|_, operation| operation["tags"][0] == ADMIN_SOCKET_TAG);
    assert_eq!(refused, tagged.into_keys().collect());
    assert_eq!(refused.len(), 26);
}

#[tokio::test]
async fn body_limit_depends_on_the_token() {
    let router = TestRouter::start().await;
    for (caller, line, bytes_max) in [
        (STRANGER, "POST /v1/life", 16 << 10),
        (LOCAL_USER, "GET /v1/files", 16 << 10),
        (OPERATOR, "POST /v1/life", 1 << 20),
        (OPERATOR, "POST /v1/server/ha/states/clear", 1 << 20),
        (ADMIN, "POST /v1/nothing", 1 << 20),
    ] {
        assert_ne!(router.send(caller, line, vec![b' '; bytes_max]).await.status(), 413, "{line}");
        assert_eq!(router.send(caller, line, vec![b' '; bytes_max + 1]).await.status(), 413, "{line}");
    }
}

#[tokio::test]
async fn requests_without_the_token_cannot_hold_up_operators_or_epoch_notices() {
    let router = TestRouter::start().await;
    let _permits = router.api.open_requests.try_acquire_many(UNAUTHENTICATED_REQUESTS_MAX.try_into().unwrap()).unwrap();
    let busy = router.send(LOCAL_USER, "GET /v1/files", "").await;
    assert!(busy.status() == 503 && busy.headers().contains_key("retry-after"), "{busy:?}");
    for (caller, line) in [(OPERATOR, "GET /v1/files"), (STRANGER, "GET /v1/life"), (LOCAL_USER, "GET /v1/status")] {
        assert_eq!(router.send(caller, line, "").await.status(), 200, "{line}");
    }
}
