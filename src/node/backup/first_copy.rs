//! A new node's first database from the backups, which spares the active node a base backup.

use std::path::{Path, PathBuf};

use hasup_api::error::ApiError;
use hasup_backup::catalog::{DatabaseBackup, RestoreChoice, RestorePlan, WalPoint};
use hasup_backup::engine::RestoreOptions;
use hasup_base::types::{Lsn, NodeId, Timeline};
use hasup_postgres::basebackup::{BaseBackupProgress, restored as staging};
use hasup_postgres::controldata::system_identifier;
use hasup_postgres::offline_recovery::{LIBRARIES_SETTING, OfflineRecovery};
use hasup_postgres::restored::has_external_tablespace;
use hasup_postgres::temporary_server::node_libraries;
use hasup_restore::copy::archive_facts;

use super::records::{BackupSettings, CatalogRecord};
use super::{BackupParts, copies, now_ms};
use crate::cluster::errors::{format_error_chain, refusal_error};

/// The size below which a base backup takes seconds, and so costs the active node nothing worth saving.
const DATABASE_BYTES_MIN: u64 = 256 << 20;

/// Returns whether `backup` is worth restoring and replaying up to `wal_end`.
fn is_worth_restoring(backup: &DatabaseBackup, wal_end: Lsn) -> bool {
    let wal_bytes = wal_end.0.saturating_sub(backup.start_lsn.0);
    backup.database_bytes >= DATABASE_BYTES_MIN.max(wal_bytes) && !backup.has_page_errors
}

/// Returns the label of the backup for a copy of `active`, or `None` if a base backup is better.
pub(crate) fn choose_backup(parts: &BackupParts, active: NodeId) -> Option<String> {
    // The backups' own checks report an unreadable record.
    let state = parts.cluster.store.state();
    let catalog = CatalogRecord::of(&state, &BackupSettings::enabled_in(&state).ok()??).ok()??;
    let plan = RestorePlan::choose(&catalog, None, &RestoreChoice::default()).ok()?;
    let is_same_version = plan.postgres_major.is_none_or(|major| major == parts.database.postgres.programs().major);
    (is_same_version && is_worth_restoring(&plan.backup, wal_end_of(parts, active).ok()?)).then_some(plan.backup.label)
}

/// Restores the backup `label`, and replays the archive up to a recent position of `active`, which writes `timeline`.
/// Returns the stopped standby, in the staging directory of a base backup.
pub(crate) async fn restore(
    parts: &BackupParts,
    label: &str,
    active: NodeId,
    timeline: Timeline,
) -> Result<PathBuf, ApiError> {
    let (postgres, target) = (&parts.database.postgres, parts.target.require().await?);
    let plan = plan_to_present(parts, label, active, timeline).await?;
    let pgdata = postgres.run_blocking(staging::prepare_staging_dir).await.map_err(failure)?;
    let tablespaces_dir = pgdata.with_extension("tablespaces");

    let total_kib = plan.backup.database_bytes >> 10;
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is a percentage")]
    let on_percent = |percent: f64| {
        let progress = BaseBackupProgress { done_kib: total_kib * percent as u64 / 100, total_kib };
        parts.database.measurements.record_base_backup_progress(Some(progress));
    };
    let options = RestoreOptions { tablespaces: Some(tablespaces_dir.clone()), is_low_priority: false };
    target.engine.restore(&plan, &pgdata, &options, on_percent).await.map_err(failure)?;
    require_usable(parts, &pgdata)?;

    // That may have taken hours. The active node must keep only the WAL from here on.
    let plan = plan_to_present(parts, label, active, timeline).await?;
    let mut settings = target.engine.recovery_settings(&plan, &pgdata).map_err(failure)?;
    settings.push((LIBRARIES_SETTING, node_libraries(postgres.programs(), postgres.layout()).await));
    let recovery = OfflineRecovery {
        programs: postgres.programs().clone(),
        pgdata: pgdata.clone(),
        scratch_dir: postgres.layout().config_dir().join("restore"),
        tablespaces_dir,
        settings,
        archive: archive_facts(&plan),
    };
    let end = recovery.replay_to_standby(|_| {}).await.map_err(failure)?;
    require_timeline(end.timeline, timeline)?;
    require_usable(parts, &pgdata)?;
    Ok(pgdata)
}

/// Has the WAL of `active` archived, and returns the plan that replays it onto the backup `label`.
async fn plan_to_present(
    parts: &BackupParts,
    label: &str,
    active: NodeId,
    timeline: Timeline,
) -> Result<RestorePlan, ApiError> {
    let point = Some(WalPoint::Lsn(wal_end_of(parts, active)?));
    let choice = RestoreChoice { backup: Some(label.to_owned()), point, ..RestoreChoice::default() };
    let plan = copies::plan_from_archive(parts, now_ms(), &choice).await?.plan;
    require_timeline(plan.timeline, timeline)?;
    Ok(plan)
}

/// Only one node writes each timeline (L13), so WAL that ends on the active node's is a prefix of that node's WAL.
fn require_timeline(found: Timeline, active: Timeline) -> Result<(), ApiError> {
    let why = || refusal_error(format!("the archive ends on timeline {found}, but the active node is on {active}"));
    (found == active).then_some(()).ok_or_else(why)
}

fn require_usable(parts: &BackupParts, pgdata: &Path) -> Result<(), ApiError> {
    let own = parts.cluster.store.state().identity.as_ref().and_then(|identity| identity.system_identifier);
    if own != Some(system_identifier(pgdata).map_err(failure)?) {
        return Err(refusal_error("the backup is of another database"));
    }
    if has_external_tablespace(pgdata).map_err(failure)? {
        return Err(refusal_error("the database has a tablespace outside its data directory"));
    }
    Ok(())
}

fn wal_end_of(parts: &BackupParts, active: NodeId) -> Result<Lsn, ApiError> {
    let position = parts.cluster.current_heartbeat_report(active).and_then(|report| report.data?.position);
    position.map(|it| it.lsn).ok_or_else(|| refusal_error("the active node does not report where its WAL ends"))
}

fn failure(error: impl std::error::Error) -> ApiError {
    refusal_error(format_error_chain(&error))
}
