//! A data node's part in an in-place restore, except for the switch itself: it prepares its copy beside the running
//! database, reports to the record, and deletes what is not needed any more.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_backup::catalog::RestorePlan;
use hasup_backup::engine::{EngineError, FetchedWal, RestoreOptions};
use hasup_base::types::{ByteSize, WalPosition};
use hasup_ha::operations::in_place::{CopyState, RestorePhase};
use hasup_postgres::controldata::system_identifier;
use hasup_postgres::layout::free_bytes;
use hasup_postgres::offline_recovery::{ClockCheck, LIBRARIES_SETTING, OfflineRecovery, RecoveryProgress};
use hasup_postgres::salvage::preserved::DatabaseRelocation;
use hasup_postgres::temporary_server::node_libraries;
use hasup_postgres::{PgError, PostgresLayout, restored};
use hasup_restore::copy::archive_facts;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{POLL_INTERVAL, abandon, restore_event, update};
use crate::backup::{BackupParts, now_ms, verify};
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::operations::{InPlaceRestore, latest_restore};
use crate::database::restored_copy::PreparedCopy;

/// The free space that a node needs beyond the database and a tenth of it, for the WAL of both copies.
const SPARE_BYTES: u64 = 256 << 20;
/// The free space at which a preparation is given up, before the running database and the Raft log run out of it.
const FREE_BYTES_MIN: u64 = 128 << 20;
/// The number of segments from which a check of the clock takes long enough for a warning: about ten seconds.
const LONG_CHECK_SEGMENTS: u64 = 100;
/// The interval at which progress is written to the store.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the free space is checked. A fast disk writes less than [`FREE_BYTES_MIN`] in it.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The delay after a failed round, which usually means that the node has no quorum.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The reason why a node has no copy of the restored database.
#[derive(Debug, thiserror::Error)]
enum PreparationError {
    #[error(
        "the disk of {path} needs {} more for the restored database beside the current one. Free some space; `hasup \
         salvage` lists data that may be deleted",
        ByteSize(*.missing)
    )]
    NoSpace { path: String, missing: u64 },
    #[error(
        "the {0} database has a tablespace outside its data directory, so two copies cannot exist on one machine. \
         Restore on new machines with `hasup start --from`"
    )]
    Tablespace(&'static str),
    #[error(
        "the backup is of another database, such as that of an upgrade which was rolled back. {}",
        super::OTHER_RESTORES
    )]
    OtherDatabase,
    #[error("{}", .0.message)]
    Target(ApiError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Postgres(#[from] PgError),
}

/// Does this node's work for each in-place restore. Runs until the node stops.
pub(in crate::backup) async fn take_part(parts: Arc<BackupParts>) {
    let (mut records, mut settled) = (parts.cluster.store.records(), 0);
    while records.wait_for(|applied| applied.state.record_index::<InPlaceRestore>() > settled).await.is_ok() {
        match advance(&parts).await {
            Ok(Some(index)) => settled = index,
            Ok(None) => sleep(POLL_INTERVAL).await,
            Err(error) => {
                tracing::debug!(error = error.message, "could not take part in the in-place restore yet");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Takes this node's next step. Returns the record's index if nothing is left to do until the record changes.
async fn advance(parts: &BackupParts) -> Result<Option<u64>, ApiError> {
    let (cluster, database, me) = (&parts.cluster, &parts.database, parts.cluster.local_node.me);
    let local_error = |error: PgError| refusal_error(format_error_chain(&error));
    // An outdated record must not make this node delete a copy that the switch needs.
    let state = cluster.store.read().await?;
    let index = Some(state.record_index::<InPlaceRestore>());
    let Some(restore) = latest_restore(&state)? else { return Ok(index) };
    let (id, (completed, has_begun)) = (restore.id, database.switch_journal.progress());
    if has_begun || restore.committed > completed {
        return Ok(None);
    }
    if restore.phase == RestorePhase::Preparing && restore.copies.contains_key(&me) {
        let found = database.postgres.run_blocking(move |layout| PreparedCopy::load(layout, id)).await;
        let prepared = match found {
            Ok(Some(copy)) => Ok(copy),
            Ok(None) | Err(_) => match prepare_unless_ended(parts, &restore).await {
                Some(prepared) => prepared,
                None => return Ok(None),
            },
        };
        match prepared.map(|copy| CopyState::Ready(copy.end)) {
            Ok(ready) if restore.copies.get(&me) == Some(&ready) => return Ok(index),
            Ok(ready) => report(parts, id, ready).await?,
            Err(error) => {
                let why = format!("{}: {}", cluster.local_node.name, format_error_chain(&error));
                tracing::warn!(error = why, "could not prepare the in-place restore");
                // The disk may be too full for the store's write.
                let discarded = database.postgres.run_blocking(PreparedCopy::discard).await;
                abandon(cluster, id, why).await?;
                discarded.map_err(local_error)?;
            }
        }
        return Ok(None);
    }
    let unreported = restore.phase == RestorePhase::Switching && !restore.switched.contains_key(&me);
    if let Some(journal) = database.switch_journal.get().filter(|_| unreported) {
        let add = |restore: &mut InPlaceRestore| _ = restore.switched.insert(me, journal.incarnation);
        update(cluster, (id, &RestorePhase::Switching), None, add).await?;
    }
    database.postgres.run_blocking(PreparedCopy::discard).await.map_err(local_error)?;
    Ok(index)
}

async fn report(parts: &BackupParts, id: u64, copy: CopyState) -> Result<(), ApiError> {
    let set = |restore: &mut InPlaceRestore| _ = restore.copies.insert(parts.cluster.local_node.me, copy);
    update(&parts.cluster, (id, &RestorePhase::Preparing), None, set).await
}

/// Prepares this node's copy and reports the progress. Returns `None` if the restore has moved on without the copy.
async fn prepare_unless_ended(
    parts: &BackupParts,
    restore: &InPlaceRestore,
) -> Option<Result<PreparedCopy, PreparationError>> {
    let (progress, mut records) = (Mutex::new(CopyState::Copying(0)), parts.cluster.store.records());
    let is_wanted = |now: Option<InPlaceRestore>| {
        now.is_some_and(|now| now.id == restore.id && now.phase == RestorePhase::Preparing)
    };
    let ended = async { drop(records.wait_for(|applied| !latest_restore(&applied.state).is_ok_and(is_wanted)).await) };
    let reports = async {
        let mut reported = restore.copies.get(&parts.cluster.local_node.me).copied();
        loop {
            let current = *progress.lock();
            if reported != Some(current) && report(parts, restore.id, current).await.is_ok() {
                reported = Some(current);
            }
            sleep(REPORT_INTERVAL).await;
        }
    };
    tokio::select! {
        prepared = prepare(parts, restore, &progress) => Some(prepared),
        () = ended => None,
        () = reports => None,
    }
}

/// Prepares this node's copy from the first backup of the plan that works.
async fn prepare(
    parts: &BackupParts,
    restore: &InPlaceRestore,
    progress: &Mutex<CopyState>,
) -> Result<PreparedCopy, PreparationError> {
    let (cluster, mut plan) = (&parts.cluster, restore.plan.clone());
    loop {
        let prepared = prepare_from(parts, restore.id, &plan, progress).await;
        let Err(PreparationError::Engine(EngineError::Fault(fault))) = &prepared else { return prepared };
        // The test waits for the end of the restore, and then records the damage.
        while fault.is_damage() && verify::request(cluster).await.is_err_and(|it| it.code != ErrorCode::Refused) {
            sleep(RETRY_DELAY).await;
        }
        let Some((older, warning)) = plan.fall_back(fault) else { return prepared };
        let warning = format!("{}: {warning}", cluster.local_node.name);
        record_warning(parts, restore.id, "the in-place restore falls back to an older backup", warning).await;
        plan = older;
    }
}

/// Adds `warning` to the record of the restore `id`, and to the history. Retries until the future is dropped, as it is
/// when the restore has moved on.
async fn record_warning(parts: &BackupParts, id: u64, step: &str, warning: String) {
    tracing::warn!(warning, "{step}");
    let event = restore_event(&parts.cluster, step.to_owned(), warning.clone());
    let add = |restore: &mut InPlaceRestore| {
        if !restore.warnings.contains(&warning) {
            restore.warnings.push(warning.clone());
        }
    };
    while update(&parts.cluster, (id, &RestorePhase::Preparing), Some(event.clone()), add).await.is_err() {
        sleep(RETRY_DELAY).await;
    }
}

/// Warns once a long check of the clock has started, as the record's progress cannot say how to skip it.
async fn announce_clock_check(
    parts: &BackupParts,
    id: u64,
    mut checks: watch::Receiver<Option<ClockCheck>>,
) -> Infallible {
    let is_long =
        |check: &Option<ClockCheck>| check.is_some_and(|it| it.total.saturating_sub(it.read) >= LONG_CHECK_SEGMENTS);
    let check = checks.wait_for(is_long).await.ok().and_then(|check| *check);
    if let Some(check) = check {
        let warning = format!("the restore takes longer, as it is {}", check.describe());
        record_warning(parts, id, "the in-place restore checks the WAL for a wrong clock", warning).await;
    }
    std::future::pending().await
}

async fn prepare_from(
    parts: &BackupParts,
    id: u64,
    plan: &RestorePlan,
    progress: &Mutex<CopyState>,
) -> Result<PreparedCopy, PreparationError> {
    let postgres = &parts.database.postgres;
    let bytes = plan.backup.database_bytes.saturating_add(plan.backup.database_bytes / 10);
    let staging = postgres.run_blocking(move |layout| Ok(create_staging_dir(layout, bytes))).await??;
    // A copy that a killed daemon left running must not write into this one.
    let pgdata = staging.join(format!("data-{}", now_ms()));
    let (clock_check, clock_checks) = watch::channel(None);
    let work = async {
        let target = parts.target.require().await.map_err(PreparationError::Target)?;
        let options = RestoreOptions { tablespaces: Some(staging.join("tablespaces")), is_low_priority: false };
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is a percentage")]
        let on_percent = |percent: f64| *progress.lock() = CopyState::Copying(percent as u8);
        target.engine.restore(plan, &pgdata, &options, on_percent).await?;
        let mut settings = target.engine.recovery_settings(plan, &pgdata)?;
        settings.push((LIBRARIES_SETTING, node_libraries(postgres.programs(), postgres.layout()).await));
        let recovery = OfflineRecovery {
            programs: postgres.programs().clone(),
            pgdata: pgdata.clone(),
            scratch_dir: postgres.layout().config_dir().join("restore"),
            tablespaces_dir: staging.join("tablespaces"),
            settings,
            archive: archive_facts(plan),
        };
        let on_progress = |current| match current {
            RecoveryProgress::CheckingClock(check) => {
                clock_check.send_replace(Some(check));
                *progress.lock() = CopyState::Replaying(check.read);
            }
            RecoveryProgress::Replaying(read) => *progress.lock() = CopyState::Replaying(read),
        };
        let replayed = recovery.replay_to_standby(on_progress).await;
        if replayed.is_err() && target.engine.is_replaced() {
            return Err(EngineError::TargetChanged.into());
        }
        if replayed.is_err()
            && let Some(fault) = FetchedWal::read(plan, &pgdata)?.explain_failure()
        {
            return Err(EngineError::from(fault).into());
        }
        Ok::<_, PreparationError>(replayed?)
    };
    let end = tokio::select! {
        end = work => end?,
        Err(error) = watch_free_space(parts, &staging) => return Err(error),
        never = announce_clock_check(parts, id, clock_checks) => match never {},
    };
    if let Some(warning) = plan.early_stop_warning(end.last_commit_ms) {
        record_warning(parts, id, "the in-place restore stops well before its time", warning).await;
    }
    let own = parts.cluster.store.state().identity.as_ref().and_then(|identity| identity.system_identifier);
    let copy = PreparedCopy { id, pgdata, end: WalPosition { timeline: end.timeline, lsn: end.lsn } };
    postgres.run_blocking(move |layout| Ok(accept_copy(layout, &copy, own).map(|()| copy))).await?
}

/// Checks that a copy of `bytes` is possible on this node, and returns the empty directory for it.
fn create_staging_dir(layout: &PostgresLayout, bytes: u64) -> Result<PathBuf, PreparationError> {
    PreparedCopy::discard(layout)?;
    // The switch moves only the data directory.
    if restored::has_external_tablespace(&layout.pgdata)? {
        return Err(PreparationError::Tablespace("current"));
    }
    let staging = layout.restore_staging_dir();
    staging.create(layout)?;
    require_free_space(staging.path(), bytes.saturating_add(SPARE_BYTES))?;
    require_space_for_salvage(layout)?;
    Ok(staging.path().to_owned())
}

/// Checks that the switch can use `copy`, and marks it as complete. `own` is the cluster's system identifier.
fn accept_copy(layout: &PostgresLayout, copy: &PreparedCopy, own: Option<u64>) -> Result<(), PreparationError> {
    if restored::has_external_tablespace(&copy.pgdata)? {
        return Err(PreparationError::Tablespace("restored"));
    }
    let found = system_identifier(&copy.pgdata).map_err(hasup_postgres::file_error("read", &copy.pgdata))?;
    if own.is_some_and(|own| own != found) {
        return Err(PreparationError::OtherDatabase);
    }
    require_space_for_salvage(layout)?;
    Ok(copy.save(layout)?)
}

fn require_free_space(path: &Path, bytes: u64) -> Result<(), PreparationError> {
    match bytes.saturating_sub(free_bytes(path)?) {
        0 => Ok(()),
        missing => Err(PreparationError::NoSpace { path: path.display().to_string(), missing }),
    }
}

/// Checks that the current database can be kept, which takes space if it must be copied to another file system.
fn require_space_for_salvage(layout: &PostgresLayout) -> Result<(), PreparationError> {
    layout.make_dir(&layout.salvage_dir())?;
    match DatabaseRelocation::plan(layout, ".")?.shortfall(0)? {
        None => Ok(()),
        Some(lack) => Err(PreparationError::NoSpace { path: lack.path.display().to_string(), missing: lack.bytes }),
    }
}

/// Fails once the disk of `staging` is nearly full. The database may have grown a lot since its backup.
async fn watch_free_space(parts: &BackupParts, staging: &Path) -> Result<Infallible, PreparationError> {
    loop {
        sleep(SPACE_CHECK_INTERVAL).await;
        let path = staging.to_owned();
        parts.database.postgres.run_blocking(move |_| Ok(require_free_space(&path, FREE_BYTES_MIN))).await??;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_refused_without_disk_space_or_beside_a_tablespace() {
        let directory = tempfile::tempdir().unwrap();
        let layout = PostgresLayout::new(directory.path());
        std::fs::create_dir_all(layout.pgdata.join("pg_tblspc")).unwrap();
        create_staging_dir(&layout, 1).unwrap();
        let disk_bytes = hasup_postgres::layout::file_system_bytes(directory.path()).unwrap();
        assert!(matches!(create_staging_dir(&layout, disk_bytes), Err(PreparationError::NoSpace { .. })));
        std::os::unix::fs::symlink(directory.path(), layout.pgdata.join("pg_tblspc/16400")).unwrap();
        assert!(matches!(create_staging_dir(&layout, 1), Err(PreparationError::Tablespace(_))));
    }
}
