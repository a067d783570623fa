//! Enables backups: checks the target from every data node, prepares it, and only then changes the store.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_backup::engine::Engine;
use hasup_backup::schedule::BackupPolicy;
use hasup_backup::storage::MARKER_KEY;
use hasup_backup::target::{Location, TargetMarker};
use hasup_ha::record::{EventKind, Member, MemberKind};
use hasup_store::tables::{ReplicatedState, releases};

use super::peer::{self, BackupPeerRequest};
use super::probe::{self, SHARED_PROBE_KEY};
use super::records::{BackupResults, BackupSettings};
use super::target::OpenTarget;
use super::{BackupParts, health, now_ms, requests};
use crate::api::backup::{BackupEnableBody, BackupRequested};
use crate::api::error::{ApiError, ErrorCode};
use crate::node::cluster::errors::{format_error_chain, refusal_error};

/// Timeout for one node's check of the target.
const NODE_CHECK_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the active node's whole work. Shorter than the client's, so that its error arrives.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(280);

/// Timeout for archiving the last WAL to the former target.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(15);

/// Enables backups through the active node, whose PostgreSQL the engine needs to prepare the target.
pub(super) async fn enable(parts: &BackupParts, body: BackupEnableBody) -> Result<BackupRequested, ApiError> {
    let state = parts.cluster.store.read().await?;
    if let Some(old) = releases::member_without_named_records(&state) {
        let text = format!("{} runs hasup {}, which has no backups. Upgrade all nodes first", old.name, old.version);
        return Err(refusal_error(text));
    }
    match peer::other_active_node(&parts.cluster)? {
        None => enable_here(parts, body).await,
        Some(active) => {
            peer::call(&parts.cluster, active, &BackupPeerRequest::Enable(Box::new(body)), ENABLE_TIMEOUT).await
        }
    }
}

/// Enables backups on the active node. Can be repeated after a failure in any step.
pub(super) async fn enable_here(parts: &BackupParts, body: BackupEnableBody) -> Result<BackupRequested, ApiError> {
    let cluster = &parts.cluster;
    let state = cluster.store.read().await?;
    let old = state.record::<BackupSettings>()?;
    // A shorter retention must be accepted although the target is full.
    let keeps_target = body.target.is_none() && old.as_ref().is_some_and(|old| old.is_enabled);
    let mut settings = merge_settings(parts, old.as_ref(), body)?;
    let location = settings.location.clone();
    let unusable =
        |why: String| refusal_error(format!("{location} cannot be used for backups. Nothing was changed.\n{why}"));
    let on_this_node = |why: String| unusable(format!("{}: {why}", cluster.local_node.name));

    if let Some(major) = parts.target.postgres_major() {
        Engine::check_installed(&location, major).await.map_err(|error| on_this_node(error.to_string()))?;
    }
    let opened = probe::open_candidate(cluster, &parts.target, settings.clone()).await;
    let (target, _dir) = opened.map_err(|error| on_this_node(error.message))?;
    let is_new = !keeps_target && claim(parts, &state, &target).await.map_err(on_this_node)?;
    if !keeps_target && let Err(why) = check_from_all_nodes(parts, &state, &target).await {
        if is_new {
            // An empty mount point must stay unmarked.
            let _reported_on_retry = target.storage.delete(MARKER_KEY).await;
        }
        return Err(unusable(why));
    }
    // The archiver looks after a target that is in use, whose first stanza may be damaged or have expired.
    if is_new && cluster.local_node.has_database {
        target.engine.prepare_target().await.map_err(|error| on_this_node(error.to_string()))?;
    }

    let same_target = old.as_ref().filter(|old| !is_new && old.location.to_string() == location.to_string());
    if let Some(old) = same_target {
        settings.target_id.clone_from(&old.target_id);
        settings.enabled_at_ms = if old.is_enabled { old.enabled_at_ms } else { settings.enabled_at_ms };
    }
    if same_target.is_none() {
        requests::archive_before_stopping(parts, FINAL_FLUSH_TIMEOUT).await;
    }
    let schedule = health::describe_schedule(&settings.policy, cluster.local_node.has_database);
    let event =
        cluster.setting_change_event(EventKind::Backup, vec![schedule.clone()], format!("backups go to {location}"));
    let replace = |stored: Option<BackupSettings>| match stored == old {
        true => Ok(Some(settings.clone())),
        false => Err(ApiError::new(
            ErrorCode::Conflict,
            "The backup settings changed meanwhile. Nothing was changed. Try again",
        )),
    };
    cluster.update_record(replace, event).await?;

    let is_working = same_target.is_some_and(|old| old.is_enabled) && {
        let BackupResults { runs, archive_failure, .. } = BackupResults::of(&state, &settings)?;
        runs.last_success.is_some() && runs.failure.is_none() && archive_failure.is_none()
    };
    let request = if is_working { None } else { Some(requests::request_run(cluster, &settings, false, None).await?) };
    let mut message = format!("Backups go to {location}: {schedule}");
    if is_on_own_disk(parts, &location).await {
        message +=
            ".\nWarning: that directory is on the same file system as this node's data, so both can be lost together";
    }
    Ok(BackupRequested { message, request })
}

/// Returns the settings that result from `body`, as for a new target.
fn merge_settings(
    parts: &BackupParts,
    old: Option<&BackupSettings>,
    body: BackupEnableBody,
) -> Result<BackupSettings, ApiError> {
    let bad_request = |text: String| ApiError::new(ErrorCode::BadRequest, format!("{text}. Nothing was changed"));
    let before = old.map(|old| old.policy).unwrap_or_default();
    let policy = BackupPolicy {
        retention_days: body.retention_days.unwrap_or(before.retention_days),
        full_every_days: body.full_every_days.unwrap_or(before.full_every_days),
        minute_of_day: body.minute_of_day.unwrap_or(before.minute_of_day),
        wal_delay_seconds: body.wal_delay_seconds.unwrap_or(before.wal_delay_seconds),
    };
    policy.validate().map_err(|error| bad_request(error.to_string()))?;
    if let Some(target) = &body.target {
        target.location.validate().map_err(|error| bad_request(error.to_string()))?;
    }
    let (location, encrypted_credentials) = match (body.target, old) {
        (Some(target), _) => (target.location, parts.target.encrypt(&target.credentials)?),
        (None, Some(old)) => (old.location.clone(), old.encrypted_credentials.clone()),
        (None, None) => {
            return Err(bad_request(
                "Name a target: a directory, s3://BUCKET/PREFIX or sftp://USER@HOST/PATH".to_owned(),
            ));
        }
    };
    if let Location::Directory { path } = &location
        && [&parts.cluster.local_node.data_dir, &parts.database.postgres.layout().pgdata]
            .iter()
            .any(|own| path.starts_with(own))
    {
        return Err(bad_request(format!("{location} is inside the node's own data")));
    }
    let target_id = uuid::Uuid::new_v4().simple().to_string();
    Ok(BackupSettings { is_enabled: true, target_id, location, encrypted_credentials, policy, enabled_at_ms: now_ms() })
}

/// Marks the target as this cluster's, unless it is already. Returns whether it was unused.
async fn claim(parts: &BackupParts, state: &ReplicatedState, target: &OpenTarget) -> Result<bool, String> {
    if let Some(marker) = target.storage.read_marker().await.map_err(|error| format_error_chain(&error))? {
        let advice = "Choose another directory or prefix. To restore that cluster, see `hasup manual restore-cluster`";
        return probe::check_owner(&parts.cluster, &marker).map(|()| false).map_err(|why| format!("{why}. {advice}"));
    }
    let marker = TargetMarker {
        format: TargetMarker::FIRST_FORMAT,
        cluster_id: parts.cluster.local_node.cluster_id.clone(),
        cluster_name: state.identity.as_ref().map(|identity| identity.name.clone()).unwrap_or_default(),
        has_database: parts.cluster.local_node.has_database,
        created_at: now_ms() / 1000,
    };
    target.storage.create_marker(&marker).await.map_err(|error| format_error_chain(&error))?;
    Ok(true)
}

/// Has every data node read a token from the target, and write there. The error has a line for each node that cannot.
async fn check_from_all_nodes(parts: &BackupParts, state: &ReplicatedState, target: &OpenTarget) -> Result<(), String> {
    let (cluster, token) = (&parts.cluster, uuid::Uuid::new_v4().to_string());
    let written = target.storage.put(SHARED_PROBE_KEY, token.clone().into()).await;
    written.map_err(|error| format!("{}: {}", cluster.local_node.name, format_error_chain(&error)))?;
    let check = |member: &Member| {
        let (id, name, settings, token) = (member.id, member.name.clone(), target.settings.clone(), token.clone());
        async move {
            let checked = if id == cluster.local_node.me {
                probe::check_candidate(cluster, &parts.target, settings, &token).await
            } else if cluster.current_heartbeat_report(id).is_none() {
                Err(refusal_error("it is unreachable. Bring it back or remove it first"))
            } else {
                let request = BackupPeerRequest::CheckTarget { settings: Box::new(settings), token };
                peer::call(cluster, id, &request, NODE_CHECK_TIMEOUT).await
            };
            checked.err().map(|error| format!("{name}: {}", error.message))
        }
    };
    let data_nodes = state.members.values().filter(|member| member.kind == MemberKind::Data);
    let checks: Vec<_> = data_nodes.map(|member| check(member)).collect();
    let failures: Vec<String> = join_all(checks).await.into_iter().flatten().collect();
    let _overwritten_next_time = target.storage.delete(SHARED_PROBE_KEY).await;
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Returns whether `location` is a directory on the file system of this node's data directory.
async fn is_on_own_disk(parts: &BackupParts, location: &Location) -> bool {
    let Location::Directory { path } = location else { return false };
    let (target, own) =
        tokio::join!(tokio::fs::metadata(path), tokio::fs::metadata(&parts.cluster.local_node.data_dir));
    target.is_ok_and(|target| own.is_ok_and(|own| own.dev() == target.dev()))
}
