//! Handles the API's requests about backups.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hasup_api::backup::{BackupList, BackupRequest, BackupRequested, BackupStatus, StoredBackup};
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::{ActionResponse, ApiResponse};
use hasup_backup::catalog::{DatabaseBackup, format_utc};
use hasup_ha::record::{EventKind, HistoryEvent};

use super::in_place;
use super::inspection::Inspection;
use super::peer::{self, BackupPeerRequest};
use super::records::{BackupResults, BackupSettings, CatalogRecord};
use super::target::no_target_error;
use super::{BackupParts, enable, health, now_ms, probe};
use super::{copies, verify};
use crate::cluster::Cluster;
use crate::cluster::errors::{ApiResult, format_error_chain, refusal_error};
use crate::cluster::site::has_receiver;

/// Timeout for asking the active node for its progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for archiving the last WAL when backups are disabled. It leaves time for the change itself.
const DISABLE_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The time by which the work for a request ends before the client's timeout, so that its error arrives.
const RESPONSE_MARGIN: Duration = Duration::from_secs(10);

/// Handles an API request about backups.
pub(crate) async fn handle(parts: &BackupParts, request: BackupRequest) -> ApiResult {
    let limit = request.response_timeout().saturating_sub(RESPONSE_MARGIN);
    match request {
        BackupRequest::RecoveryKeyShown { id } => super::files::record_shown_key(&parts.cluster, &id).await,
        BackupRequest::Status => Ok(ApiResponse::BackupStatus(Box::new(status(parts).await))),
        BackupRequest::List => Ok(ApiResponse::BackupList(list(parts, limit).await?)),
        BackupRequest::Enable(body) => Ok(ApiResponse::BackupRequested(enable::enable(parts, *body).await?)),
        BackupRequest::EndHold => super::restored_cluster::end_hold(&parts.cluster).await,
        BackupRequest::RestoreInPlace(body) => in_place::start(parts, body, limit).await,
        BackupRequest::CancelRestore => in_place::cancel(&parts.cluster).await,
        BackupRequest::Verify => Ok(ApiResponse::BackupRequested(verify::request(&parts.cluster).await?)),
        BackupRequest::CopyPlan(body) => {
            Ok(ApiResponse::CopyPlan(copies::plan(parts, body.at_ms, &body.choice).await?))
        }
        BackupRequest::CopyStart(body) => Ok(ApiResponse::CopyState(copies::start(parts, *body).await?)),
        BackupRequest::CopyPoll(body) => Ok(ApiResponse::CopyState(copies::poll(parts, body).await?)),
        BackupRequest::Disable => {
            archive_before_stopping(parts, DISABLE_FLUSH_TIMEOUT).await;
            disable(&parts.cluster).await
        }
        BackupRequest::Now { full } => Ok(ApiResponse::BackupRequested(back_up_now(&parts.cluster, full).await?)),
        BackupRequest::Flush if !parts.cluster.local_node.has_database => {
            Err(refusal_error("This cluster has no database, and so no WAL. Nothing was done"))
        }
        BackupRequest::Flush => {
            let started_ms = now_ms();
            parts.archiver.flush(limit).await?;
            Ok(ActionResponse::response(format!("All WAL up to {} is archived", format_utc(started_ms))))
        }
    }
}

async fn status(parts: &BackupParts) -> BackupStatus {
    let mut status = parts.health.status(&parts.cluster.store.state()).unwrap_or_default();
    if let (Some(running), Ok(Some(active))) = (&mut status.running, peer::other_active_node(&parts.cluster)) {
        // The status is useful without the progress.
        let progress = peer::call(&parts.cluster, active, &BackupPeerRequest::Progress, PROGRESS_TIMEOUT).await;
        running.progress = progress.ok().flatten();
    }
    status
}

async fn list(parts: &BackupParts, limit: Duration) -> Result<BackupList, ApiError> {
    if !parts.cluster.local_node.holds_data()
        && let Some(active) = peer::other_active_node(&parts.cluster)?
    {
        return peer::call(&parts.cluster, active, &BackupPeerRequest::List, limit).await;
    }
    let started_at = tokio::time::Instant::now();
    let list = list_here(parts).await?;
    // Only the active node records a loss. It finds it in its own listing.
    if let Ok(Some(active)) = peer::other_active_node(&parts.cluster)
        && parts.is_inspection_due.swap(false, Ordering::Relaxed)
    {
        let left = limit.saturating_sub(started_at.elapsed());
        let _found_within_an_hour: Result<BackupList, _> =
            peer::call(&parts.cluster, active, &BackupPeerRequest::List, left).await;
    }
    Ok(list)
}

/// Lists what the target holds now. Only what is seen there counts, as the target may have lost files.
pub(super) async fn list_here(parts: &BackupParts) -> Result<BackupList, ApiError> {
    let target = parts.target.require().await?;
    let unreadable = |why: String| ApiError::new(ErrorCode::Internal, format!("The backups cannot be listed: {why}"));
    probe::check_marker(&parts.cluster, &target).await.map_err(unreadable)?;
    let mut list =
        BackupList { target: target.settings.location.to_string(), restorable: Vec::new(), backups: Vec::new() };
    if parts.cluster.local_node.has_database {
        let stored = CatalogRecord::of(&parts.cluster.store.state(), &target.settings)?;
        let uploaded = hasup_restore::catalog::download(&target.storage).await;
        if let Some(known) = uploaded.map_err(|error| unreadable(error.to_string()))?.or(stored) {
            let inspection = Inspection::take(&parts.cluster, &target, known.clone()).await;
            let catalog = inspection.map_err(|error| unreadable(format_error_chain(&error)))?.catalog();
            if catalog.backups != known.backups || catalog.ranges() != known.ranges() {
                parts.is_inspection_due.store(true, Ordering::Relaxed);
            }
            list.backups.extend(catalog.backups.iter().map(stored_backup));
            list.restorable = health::restorable_ranges(&catalog);
        }
    }
    list.backups.extend(super::keys::list_daily(&target.storage).await.map_err(|error| unreadable(error.to_string()))?);
    list.backups.extend(super::files::list(&target.storage).await.map_err(|error| unreadable(error.to_string()))?);
    list.backups.sort_by_key(|backup| backup.finished_at);
    Ok(list)
}

fn stored_backup(backup: &DatabaseBackup) -> StoredBackup {
    StoredBackup {
        part: "database".to_owned(),
        name: backup.label.clone(),
        kind: backup.kind.as_str().to_owned(),
        finished_at: backup.finished_at_ms / 1000,
        size_bytes: Some(backup.database_bytes),
        stored_bytes: Some(backup.stored_bytes),
        is_damaged: backup.is_damaged,
    }
}

/// Archives the WAL written so far before the target or the database is given up. Either may be broken, so a failure
/// does not keep the operator from leaving it.
pub(crate) async fn archive_before_stopping(parts: &BackupParts, limit: Duration) {
    let state = parts.cluster.store.state();
    let is_archiving = !matches!(BackupSettings::enabled_in(&state), Ok(None)) && !has_receiver(&state);
    if is_archiving
        && parts.cluster.local_node.has_database
        && let Err(error) = parts.archiver.flush(limit).await
    {
        tracing::warn!(error = error.message, "the backup target lacks the latest WAL");
    }
}

async fn disable(cluster: &Cluster) -> ApiResult {
    let Some(settings) = BackupSettings::enabled_in(&*cluster.store.read().await?)? else {
        return Ok(ActionResponse::unchanged("Backups are not enabled. Nothing was changed"));
    };
    let facts = vec![format!("they went to {}", settings.location)];
    let event = cluster.setting_change_event(EventKind::Backup, facts, "backups are disabled".to_owned());
    let disable = |stored: Option<BackupSettings>| Ok(stored.map(|it| BackupSettings { is_enabled: false, ..it }));
    cluster.update_record(disable, event).await?;
    Ok(ActionResponse::response(format!(
        "Backups are disabled. Those in {} stay and can be restored. `hasup backup enable` resumes them",
        settings.location
    )))
}

async fn back_up_now(cluster: &Cluster, full: bool) -> Result<BackupRequested, ApiError> {
    let settings = cluster.store.read().await?.record::<BackupSettings>()?;
    let settings = settings.ok_or_else(no_target_error)?;
    if !settings.is_enabled {
        return Err(refusal_error("Backups are disabled. Nothing was done. Resume them with `hasup backup enable`"));
    }
    let facts = vec![format!("requested on {}", cluster.local_node.name)];
    let step = if full { "a full backup starts" } else { "a backup starts" };
    let event = cluster.setting_change_event(EventKind::Backup, facts, step.to_owned());
    let request = request_run(cluster, &settings, full, event).await?;
    let message =
        format!("The active node backs up to {}. `hasup backup status` shows the progress", settings.location);
    Ok(BackupRequested { message, request: Some(request), changed: true })
}

/// Asks the active node for a backup run, and returns the request's number. The request survives a failover.
pub(super) async fn request_run(
    cluster: &Cluster,
    settings: &BackupSettings,
    full: bool,
    event: Option<HistoryEvent>,
) -> Result<u64, ApiError> {
    let number = AtomicU64::new(0);
    let request = |results: &mut BackupResults| {
        results.runs.requested += 1;
        if full {
            results.runs.requested_full = results.runs.requested;
        }
        number.store(results.runs.requested, Ordering::Relaxed);
    };
    BackupResults::update(cluster, settings, event, request).await?;
    Ok(number.into_inner())
}
