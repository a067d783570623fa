//! The client's encoding of API requests as HTTP, and its decoding of the responses.

use hasup_api::backup::BackupRequest;
use hasup_api::kv::KeyRequest;
use hasup_api::major_upgrade::MajorUpgradeRequest;
use hasup_api::notify::NotifyRequest;
use hasup_api::pool::PoolRequest;
use hasup_api::postgres::DsnChoice;
use hasup_api::request::{ApiRequest, NodeRequest};
use hasup_api::response::ApiResponse;
use hasup_api::roles::RolesRequest;
use hasup_api::site::SiteRequest;
use hasup_api::updates::UpdatesRequest;
use hasup_base::config::Secret;
use hasup_base::types::percent;
use hasup_files::JsonPath;
use http::Method;
use serde_json::json;

/// An API request encoded as HTTP method, target and body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EncodedRequest {
    pub(crate) method: Method,
    /// The path and query string.
    pub(crate) target: String,
    pub(crate) body: Vec<u8>,
}

/// Encodes an API request as HTTP method, target and body.
pub(crate) fn encode_request(request: &ApiRequest) -> EncodedRequest {
    match request {
        ApiRequest::Node(request) => encode_node_request(request),
        ApiRequest::Keys(request) => encode_kv_request(request),
    }
}

fn encode_node_request(request: &NodeRequest) -> EncodedRequest {
    let call = |method: Method, target: &str, body: Option<serde_json::Value>| EncodedRequest {
        method,
        target: target.to_owned(),
        body: body.map_or_else(Vec::new, |body| body.to_string().into_bytes()),
    };
    match request {
        // Nodes before 0.8.0 reject the unknown field `force`.
        NodeRequest::Switchover { to, force: false } => call(Method::POST, "/v1/switchover", Some(json!({"to": to}))),
        NodeRequest::Switchover { to, force: true } => {
            call(Method::POST, "/v1/switchover", Some(json!({"to": to, "force": true})))
        }
        NodeRequest::SwitchoverPlan { to, at } => {
            call(Method::POST, "/v1/switchover", Some(json!({"to": to, "at": at})))
        }
        NodeRequest::SwitchoverCancel => call(Method::DELETE, "/v1/switchover", None),
        NodeRequest::Pause { lasts } => {
            call(Method::POST, "/v1/pause", Some(json!({"seconds": lasts.map(|lasts| lasts.as_secs())})))
        }
        NodeRequest::Resume => call(Method::DELETE, "/v1/pause", None),
        NodeRequest::Promote { node, force } => {
            call(Method::POST, "/v1/promote", Some(json!({"node": node, "force": force})))
        }
        NodeRequest::NodesSet { name, priority, nofailover, zone, replica } => {
            let mut body = json!({"priority": priority, "nofailover": nofailover});
            // An earlier release refuses a field that it does not know.
            if let Some(zone) = zone {
                body["zone"] = json!(zone);
            }
            if let Some(replica) = replica {
                body["replica"] = json!(replica);
            }
            call(Method::PATCH, &format!("/v1/nodes/{}", percent::encode(name)), Some(body))
        }
        NodeRequest::ModeSet { mode } => call(Method::POST, "/v1/mode", Some(json!({"mode": mode.to_string()}))),
        NodeRequest::NodesRemove { name } => {
            call(Method::DELETE, &format!("/v1/nodes/{}", percent::encode(name)), None)
        }
        // Earlier releases would ignore a body on the route `rebuild`, and copy any node.
        NodeRequest::NodesRebuild { name, from: Some(from) } => call(
            Method::POST,
            &format!("/v1/nodes/{}/rebuild-from", percent::encode(name)),
            Some(json!({"from": from})),
        ),
        NodeRequest::NodesRebuild { name, from: None } => {
            call(Method::POST, &format!("/v1/nodes/{}/rebuild", percent::encode(name)), None)
        }
        NodeRequest::Replay(body) => call(Method::POST, "/v1/replay", Some(json!(body))),
        NodeRequest::NodesReplace { name } => {
            call(Method::POST, &format!("/v1/nodes/{}/replace", percent::encode(name)), None)
        }
        NodeRequest::NodesCancel { name } => {
            call(Method::POST, &format!("/v1/nodes/{}/cancel", percent::encode(name)), None)
        }
        NodeRequest::NodesMoved { addresses } => call(Method::POST, "/v1/moved", Some(json!(addresses))),
        NodeRequest::LogLost { name } => {
            call(Method::POST, &format!("/v1/nodes/{}/log-lost", percent::encode(name)), None)
        }
        NodeRequest::RepairStore { from } => call(Method::POST, &format!("/v1/repair/{}", percent::encode(from)), None),
        NodeRequest::TerminatedList { silent_for } => {
            call(Method::GET, &format!("/v1/terminated?silent_seconds={}", silent_for.as_secs()), None)
        }
        NodeRequest::TerminatedRemove { silent_for, only } => {
            let body = json!({"silent_seconds": silent_for.as_secs(), "nodes": only});
            call(Method::DELETE, "/v1/terminated", Some(body))
        }
        NodeRequest::Leave => call(Method::POST, "/v1/leave", None),
        NodeRequest::OptionsList => call(Method::GET, "/v1/options", None),
        NodeRequest::OptionsSet { changes, reports_change } => {
            let target = if *reports_change { "/v1/options?changed" } else { "/v1/options" };
            call(Method::PATCH, target, Some(json!(changes)))
        }
        NodeRequest::PostgresList => call(Method::GET, "/v1/postgres", None),
        NodeRequest::PostgresSet { changes } => call(Method::PATCH, "/v1/postgres/settings", Some(json!(changes))),
        NodeRequest::AccessAdd { row, at } => {
            call(Method::POST, "/v1/postgres/access", Some(json!({"row": row, "at": at})))
        }
        NodeRequest::AccessRemove { row } => call(Method::DELETE, "/v1/postgres/access", Some(json!({"row": row}))),
        NodeRequest::PostgresTlsShow => call(Method::GET, "/v1/postgres/tls", None),
        NodeRequest::PostgresTlsSet(tls) => {
            let body = json!({
                "cert_file": tls.cert_file,
                "key_file": tls.key_file,
                "ca_pem": tls.ca_pem,
                "client_ca_pem": tls.client_ca_pem,
            });
            call(Method::PUT, "/v1/postgres/tls", Some(body))
        }
        NodeRequest::PostgresRestart { cancel: true, .. } => {
            call(Method::POST, "/v1/postgres/restart", Some(json!({"cancel": true})))
        }
        NodeRequest::PostgresRestart { all, cancel: false } => {
            call(Method::POST, "/v1/postgres/restart", Some(json!({"all": all})))
        }
        NodeRequest::MajorUpgrade(request) => match request {
            MajorUpgradeRequest::Status => call(Method::GET, "/v1/postgres/upgrade", None),
            MajorUpgradeRequest::Start(body) => call(Method::POST, "/v1/postgres/upgrade", Some(json!(body))),
            MajorUpgradeRequest::Cancel => call(Method::DELETE, "/v1/postgres/upgrade", None),
            MajorUpgradeRequest::Finish => call(Method::POST, "/v1/postgres/upgrade/finish", None),
            MajorUpgradeRequest::RollBack => call(Method::POST, "/v1/postgres/upgrade/roll-back", None),
        },
        NodeRequest::PageCheckStart { node } => call(Method::POST, "/v1/postgres/verify", Some(json!({"node": node}))),
        NodeRequest::PageCheckStatus { node } => {
            let node = node.as_ref().map(|node| format!("?node={}", percent::encode(node))).unwrap_or_default();
            call(Method::GET, &format!("/v1/postgres/verify{node}"), None)
        }
        NodeRequest::TokenCreate { ttl } => {
            call(Method::POST, "/v1/tokens", Some(json!({"ttl_seconds": ttl.as_secs()})))
        }
        NodeRequest::TokenList => call(Method::GET, "/v1/tokens", None),
        NodeRequest::TokenRevoke { id } => call(Method::DELETE, &format!("/v1/tokens/{}", percent::encode(id)), None),
        NodeRequest::Agents { enabled: None } => call(Method::GET, "/v1/agents", None),
        NodeRequest::Agents { enabled: Some(enabled) } => {
            call(Method::PUT, "/v1/agents", Some(json!({"enabled": enabled})))
        }
        NodeRequest::Acl { mode: None, makes_token: false } => call(Method::GET, "/v1/acl", None),
        NodeRequest::Acl { mode, makes_token } => {
            call(Method::PUT, "/v1/acl", Some(json!({"mode": mode, "makes_token": makes_token})))
        }
        NodeRequest::History { limit } => call(Method::GET, &format!("/v1/history?limit={limit}"), None),
        NodeRequest::Why { at } => {
            let at = at.map(|at| format!("?at={at}")).unwrap_or_default();
            call(Method::GET, &format!("/v1/why{at}"), None)
        }
        NodeRequest::Logs { since } => call(Method::GET, &format!("/v1/logs?since={since}"), None),
        NodeRequest::LogsWithPostgres { since } => call(Method::GET, &format!("/v1/logs/postgres?since={since}"), None),
        NodeRequest::Activity { node, with_texts } => {
            let node = node.as_ref().map(|node| format!("&node={}", percent::encode(node))).unwrap_or_default();
            call(Method::GET, &format!("/v1/postgres/activity?texts={with_texts}{node}"), None)
        }
        NodeRequest::Salvage => call(Method::GET, "/v1/salvage", None),
        NodeRequest::SalvageRows { id } => call(Method::GET, &format!("/v1/salvage/{}", percent::encode(id)), None),
        NodeRequest::SalvageDrop { id } => call(Method::DELETE, &format!("/v1/salvage/{}", percent::encode(id)), None),
        NodeRequest::CaExport => call(Method::GET, "/v1/ca/bundle", None),
        NodeRequest::CaRotate { overlap } => {
            call(Method::POST, "/v1/ca/rotation", Some(json!({"overlap_seconds": overlap.map(|span| span.as_secs())})))
        }
        NodeRequest::SecretRotate { overlap } => {
            call(Method::POST, "/v1/secret/rotation", Some(json!({"overlap_seconds": overlap.as_secs()})))
        }
        NodeRequest::CaImport { bundle } => {
            call(Method::PUT, "/v1/ca/bundle", Some(json!({"bundle": bundle.expose()})))
        }
        NodeRequest::Dsn => call(Method::GET, "/v1/dsn", None),
        NodeRequest::DsnFor(DsnChoice { user, database, read_only, verify_full }) => {
            let mut target = format!("/v1/dsn/client?read_only={read_only}&verify_full={verify_full}");
            for (name, value) in [("user", user), ("database", database)] {
                target.extend(value.as_ref().map(|value| format!("&{name}={}", percent::encode(value))));
            }
            call(Method::GET, &target, None)
        }
        NodeRequest::Roles(RolesRequest::Apply(body)) => call(Method::POST, "/v1/postgres/apply", Some(json!(body))),
        NodeRequest::Roles(RolesRequest::Export { database }) => {
            let query =
                database.as_ref().map(|name| format!("?database={}", percent::encode(name))).unwrap_or_default();
            call(Method::GET, &format!("/v1/postgres/export{query}"), None)
        }
        NodeRequest::Roles(RolesRequest::Logins) => call(Method::GET, "/v1/logins", None),
        NodeRequest::Roles(RolesRequest::SetPassword(body)) => {
            call(Method::PUT, "/v1/logins/password", Some(json!(body)))
        }
        NodeRequest::Roles(RolesRequest::Rotate(body)) => call(Method::POST, "/v1/logins/rotate", Some(json!(body))),
        NodeRequest::Roles(RolesRequest::FinishRotation(body)) => {
            call(Method::POST, "/v1/logins/finish", Some(json!(body)))
        }
        NodeRequest::Declared { from } => {
            let from = from.as_ref().map(|node| format!("?from={}", percent::encode(node))).unwrap_or_default();
            call(Method::GET, &format!("/v1/declared{from}"), None)
        }
        NodeRequest::Files => call(Method::GET, "/v1/files", None),
        NodeRequest::FilesWait { path, within } => {
            let body = json!({"path": JsonPath::from(path.clone()), "within_seconds": within.as_secs_f64()});
            call(Method::POST, "/v1/files/wait", Some(body))
        }
        NodeRequest::PasswordSet { password } => {
            call(Method::PUT, "/v1/password", Some(json!({"password": password.as_ref().map(Secret::expose)})))
        }
        NodeRequest::RecoveryPreview { force: false } => call(Method::GET, "/v1/recovery", None),
        NodeRequest::RecoveryPreview { force: true } => call(Method::GET, "/v1/recovery?force=true", None),
        // Daemons of earlier releases reject the unknown field `force`.
        NodeRequest::Recover { off, force: false } => call(Method::POST, "/v1/recovery", Some(json!({"off": off}))),
        NodeRequest::Recover { off, force } => {
            call(Method::POST, "/v1/recovery", Some(json!({"off": off, "force": force})))
        }
        NodeRequest::ConsulRetire => call(Method::POST, "/v1/consul/retire", None),
        NodeRequest::RecoverAcknowledge => call(Method::POST, "/v1/recovery/acknowledge", None),
        NodeRequest::Rejoin { drops_data } => call(Method::POST, "/v1/rejoin", Some(json!({"drops_data": drops_data}))),
        NodeRequest::Updates(request) => match request {
            UpdatesRequest::Set(body) => call(Method::PUT, "/v1/updates", Some(json!(body))),
            UpdatesRequest::Acquire(body) => call(Method::POST, "/v1/updates/lock", Some(json!(body))),
            UpdatesRequest::Finish(body) => call(Method::POST, "/v1/updates/finish", Some(json!(body))),
            UpdatesRequest::Release => call(Method::DELETE, "/v1/updates/lock", None),
        },
        NodeRequest::Pool(PoolRequest::Status) => call(Method::GET, "/v1/pool", None),
        NodeRequest::Pool(PoolRequest::Enable(body)) => call(Method::PUT, "/v1/pool", Some(json!(body))),
        NodeRequest::Pool(PoolRequest::Disable) => call(Method::DELETE, "/v1/pool", None),
        NodeRequest::ExchangeEpoch { word: None } => call(Method::GET, "/v1/life", None),
        NodeRequest::ExchangeEpoch { word: Some(word) } => call(Method::POST, "/v1/life", Some(json!(word))),
        NodeRequest::Notify(request) => match request {
            NotifyRequest::List => call(Method::GET, "/v1/receivers", None),
            NotifyRequest::Add(body) => call(Method::POST, "/v1/receivers", Some(json!(body))),
            NotifyRequest::Remove { name } => {
                call(Method::DELETE, &format!("/v1/receivers/{}", percent::encode(name)), None)
            }
            NotifyRequest::Test(body) => call(Method::POST, "/v1/notify/test", Some(json!(body))),
        },
        NodeRequest::Backup(request) => match request {
            BackupRequest::Status => call(Method::GET, "/v1/backup", None),
            BackupRequest::RecoveryKeyShown { id } => {
                call(Method::PUT, "/v1/backup/recovery-key", Some(json!({"id": id})))
            }
            BackupRequest::List => call(Method::GET, "/v1/backup/list", None),
            BackupRequest::Verify => call(Method::POST, "/v1/backup/verify", None),
            BackupRequest::CopyPlan(body) => call(Method::POST, "/v1/backup/copy/plan", Some(json!(body))),
            BackupRequest::CopyStart(body) => call(Method::POST, "/v1/backup/copy", Some(json!(body))),
            BackupRequest::CopyPoll(body) => call(Method::POST, "/v1/backup/copy/poll", Some(json!(body))),
            BackupRequest::Enable(body) => call(Method::PUT, "/v1/backup", Some(json!(body))),
            BackupRequest::RestoreInPlace(body) => call(Method::POST, "/v1/backup/in-place", Some(json!(body))),
            BackupRequest::CancelRestore => call(Method::DELETE, "/v1/backup/in-place", None),
            BackupRequest::Disable => call(Method::DELETE, "/v1/backup", None),
            BackupRequest::Now { full } => call(Method::POST, "/v1/backup/now", Some(json!({"full": full}))),
            BackupRequest::EndHold => call(Method::DELETE, "/v1/restore/hold", None),
            BackupRequest::Flush => call(Method::POST, "/v1/backup/flush", None),
        },
        NodeRequest::Site(request) => match request {
            SiteRequest::Switchover => call(Method::POST, "/v1/site/switchover", None),
            SiteRequest::Promote => call(Method::POST, "/v1/site/promote", Some(json!({"accept_loss": true}))),
            SiteRequest::Resume => call(Method::POST, "/v1/site/resume", None),
            SiteRequest::Unpair => call(Method::DELETE, "/v1/site", None),
        },
        NodeRequest::Shutdown { handover } => call(Method::POST, "/v1/shutdown", Some(json!({"handover": handover}))),
    }
}

fn encode_kv_request(request: &KeyRequest) -> EncodedRequest {
    let kv = |method: Method, key: &str, parameters: Vec<String>, body: Vec<u8>| {
        let query = if parameters.is_empty() { String::new() } else { format!("?{}", parameters.join("&")) };
        EncodedRequest { method, target: format!("/v1/kv/{}{query}", percent::encode(key)), body }
    };
    match request {
        KeyRequest::Get { key, stale } => kv(Method::GET, key, vec![format!("stale={stale}")], Vec::new()),
        KeyRequest::List { prefix, stale } => {
            kv(Method::GET, prefix, vec!["list".to_owned(), format!("stale={stale}")], Vec::new())
        }
        KeyRequest::Watch { key, prefix, index, wait } => {
            let what = if *prefix { "prefix" } else { "key" };
            let parameters =
                vec![format!("watch={what}"), format!("index={index}"), format!("wait_ms={}", wait.as_millis())];
            kv(Method::GET, key, parameters, Vec::new())
        }
        KeyRequest::Put { key, value, flags, cas } => {
            let mut parameters = vec![format!("flags={flags}")];
            parameters.extend(cas.map(|index| format!("cas={index}")));
            kv(Method::PUT, key, parameters, value.clone())
        }
        KeyRequest::Delete { key, recurse, cas } => {
            let mut parameters = vec![format!("recurse={recurse}")];
            parameters.extend(cas.map(|index| format!("cas={index}")));
            kv(Method::DELETE, key, parameters, Vec::new())
        }
    }
}

/// Decodes the response body for `request`.
///
/// # Errors
/// Fails if the body is not the JSON response of that request.
pub(crate) fn decode_response(request: &ApiRequest, body: &[u8]) -> serde_json::Result<ApiResponse> {
    let request = match request {
        ApiRequest::Keys(request) if request.is_read_only() => {
            return Ok(ApiResponse::Kv(serde_json::from_slice(body)?));
        }
        ApiRequest::Keys(_) => return Ok(ApiResponse::KvChanged(serde_json::from_slice(body)?)),
        ApiRequest::Node(request) => request,
    };
    Ok(match request {
        NodeRequest::Switchover { .. }
        | NodeRequest::SwitchoverPlan { .. }
        | NodeRequest::SwitchoverCancel
        | NodeRequest::Pause { .. }
        | NodeRequest::Resume
        | NodeRequest::Promote { .. }
        | NodeRequest::NodesSet { .. }
        | NodeRequest::ModeSet { .. }
        | NodeRequest::NodesRemove { .. }
        | NodeRequest::NodesRebuild { .. }
        | NodeRequest::Replay(_)
        | NodeRequest::NodesReplace { .. }
        | NodeRequest::NodesCancel { .. }
        | NodeRequest::SecretRotate { .. }
        | NodeRequest::NodesMoved { .. }
        | NodeRequest::LogLost { .. }
        | NodeRequest::RepairStore { .. }
        | NodeRequest::TerminatedRemove { .. }
        | NodeRequest::Leave
        | NodeRequest::TokenRevoke { .. }
        | NodeRequest::CaImport { .. }
        | NodeRequest::CaRotate { .. }
        | NodeRequest::PostgresRestart { .. }
        | NodeRequest::PostgresTlsShow
        | NodeRequest::PostgresTlsSet(_)
        | NodeRequest::PasswordSet { .. }
        | NodeRequest::SalvageDrop { .. }
        | NodeRequest::Recover { .. }
        | NodeRequest::ConsulRetire
        | NodeRequest::RecoverAcknowledge
        | NodeRequest::Site(_)
        | NodeRequest::Shutdown { .. } => ApiResponse::Done(serde_json::from_slice(body)?),
        NodeRequest::TerminatedList { .. } => ApiResponse::Terminated(serde_json::from_slice(body)?),
        NodeRequest::OptionsSet { reports_change: true, .. } => {
            ApiResponse::OptionsChanged(serde_json::from_slice(body)?)
        }
        NodeRequest::OptionsList | NodeRequest::OptionsSet { .. } => {
            ApiResponse::Options(serde_json::from_slice(body)?)
        }
        NodeRequest::PostgresList
        | NodeRequest::PostgresSet { .. }
        | NodeRequest::AccessAdd { .. }
        | NodeRequest::AccessRemove { .. } => ApiResponse::Postgres(serde_json::from_slice(body)?),
        NodeRequest::PageCheckStart { .. } | NodeRequest::PageCheckStatus { .. } => {
            ApiResponse::PageChecks(serde_json::from_slice(body)?)
        }
        NodeRequest::MajorUpgrade(_) => ApiResponse::MajorUpgrade(serde_json::from_slice(body)?),
        NodeRequest::TokenCreate { .. } => ApiResponse::Token(serde_json::from_slice(body)?),
        NodeRequest::TokenList => ApiResponse::Tokens(serde_json::from_slice(body)?),
        NodeRequest::Agents { .. } => ApiResponse::Agents(serde_json::from_slice(body)?),
        NodeRequest::Acl { .. } => ApiResponse::Acl(serde_json::from_slice(body)?),
        NodeRequest::History { .. } => ApiResponse::History(serde_json::from_slice(body)?),
        NodeRequest::Why { .. } => ApiResponse::Why(serde_json::from_slice(body)?),
        NodeRequest::Logs { .. } | NodeRequest::LogsWithPostgres { .. } => {
            ApiResponse::Logs(serde_json::from_slice(body)?)
        }
        NodeRequest::Activity { .. } => ApiResponse::Activity(serde_json::from_slice(body)?),
        NodeRequest::Salvage => ApiResponse::Salvage(serde_json::from_slice(body)?),
        NodeRequest::SalvageRows { .. } => ApiResponse::SalvageRows(serde_json::from_slice(body)?),
        NodeRequest::CaExport => ApiResponse::Ca(serde_json::from_slice(body)?),
        NodeRequest::Dsn | NodeRequest::DsnFor(_) => ApiResponse::Dsn(serde_json::from_slice(body)?),
        NodeRequest::Roles(_) => ApiResponse::Roles(serde_json::from_slice(body)?),
        NodeRequest::Declared { .. } => ApiResponse::Declared(serde_json::from_slice(body)?),
        NodeRequest::Files => ApiResponse::Files(serde_json::from_slice(body)?),
        NodeRequest::FilesWait { .. } => ApiResponse::Safe(serde_json::from_slice(body)?),
        NodeRequest::RecoveryPreview { .. } => ApiResponse::Recovery(serde_json::from_slice(body)?),
        NodeRequest::Updates(UpdatesRequest::Acquire(_)) => ApiResponse::UpdateLock(serde_json::from_slice(body)?),
        NodeRequest::Updates(_) => ApiResponse::Done(serde_json::from_slice(body)?),
        NodeRequest::Rejoin { .. } => ApiResponse::Rejoining(serde_json::from_slice(body)?),
        NodeRequest::Notify(request) => match request {
            NotifyRequest::List => ApiResponse::Receivers(serde_json::from_slice(body)?),
            NotifyRequest::Add(_) | NotifyRequest::Remove { .. } => ApiResponse::Done(serde_json::from_slice(body)?),
            NotifyRequest::Test(_) => ApiResponse::NotifyTest(serde_json::from_slice(body)?),
        },
        NodeRequest::Backup(request) => match request {
            BackupRequest::Status => ApiResponse::BackupStatus(serde_json::from_slice(body)?),
            BackupRequest::RecoveryKeyShown { .. } => ApiResponse::Done(serde_json::from_slice(body)?),
            BackupRequest::List => ApiResponse::BackupList(serde_json::from_slice(body)?),
            BackupRequest::Verify => ApiResponse::BackupRequested(serde_json::from_slice(body)?),
            BackupRequest::CopyPlan(_) => ApiResponse::CopyPlan(serde_json::from_slice(body)?),
            BackupRequest::CopyStart(_) | BackupRequest::CopyPoll(_) => {
                ApiResponse::CopyState(serde_json::from_slice(body)?)
            }
            BackupRequest::Enable(_) | BackupRequest::Now { .. } => {
                ApiResponse::BackupRequested(serde_json::from_slice(body)?)
            }
            BackupRequest::RestoreInPlace(_)
            | BackupRequest::CancelRestore
            | BackupRequest::Disable
            | BackupRequest::EndHold
            | BackupRequest::Flush => ApiResponse::Done(serde_json::from_slice(body)?),
        },
        NodeRequest::Pool(PoolRequest::Status) => ApiResponse::Pool(serde_json::from_slice(body)?),
        NodeRequest::Pool(PoolRequest::Enable(_) | PoolRequest::Disable) => {
            ApiResponse::Done(serde_json::from_slice(body)?)
        }
        NodeRequest::ExchangeEpoch { .. } => ApiResponse::Life(serde_json::from_slice(body)?),
    })
}
