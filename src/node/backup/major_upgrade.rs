//! The backups' steps in a major upgrade, up to its commit. After it, the [archiver](super::archiver) starts a new stanza.

use std::time::Duration;

use hasup_api::error::ApiError;
use hasup_backup::engine::Engine;
use hasup_base::types::{Lsn, WalPosition};
use hasup_ha::operations::major_upgrade::{Findings, UpgradeOrder};
use hasup_postgres::wal::archive::operator_setting;
use hasup_store::tables::ReplicatedState;

use super::BackupParts;
use super::archiver::shutdown;
use super::catalog::CatalogWriter;
use super::records::{BackupResults, BackupSettings};
use super::requests::{archive_before_stopping, request_run};
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::database::SHORT_QUERY_TIMEOUT;

/// Timeout for archiving the backlog of WAL while the cluster still serves.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for archiving the latest WAL before a roll-back, which is urgent.
const ROLL_BACK_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Adds what this node's backups, and an operator's own archiving, have against the upgrade of `order` to `findings`.
pub(crate) async fn check(parts: &BackupParts, order: &UpgradeOrder, findings: &mut Findings) {
    let is_source = parts.cluster.local_node.me == order.source;
    match BackupSettings::enabled_in(&parts.cluster.store.state()) {
        Ok(Some(settings)) => {
            let installed = Engine::check_installed(&settings.location, order.to).await;
            findings.obstacles.extend(installed.err().map(|error| format!("backups would stop: {error}")));
        }
        Ok(None) => {}
        Err(error) => findings.obstacles.push(error.to_string()),
    }

    if is_source {
        match operator_setting(&parts.database.postgres, SHORT_QUERY_TIMEOUT).await {
            Ok(setting) => findings.warnings.extend(setting.map(|setting| describe_own_archive(&setting, order.to))),
            Err(error) => findings.obstacles.push(format_error_chain(&error)),
        }
    }
}

fn describe_own_archive(setting: &str, major: u32) -> String {
    format!(
        "`{setting}` is set, and will get the WAL of a database with a new system identifier, which no earlier base \
         backup can replay. Right after the upgrade, prepare that archive for PostgreSQL {major}, as with `pgbackrest \
         stanza-upgrade`, and take a new base backup. While archiving fails, WAL fills the disk"
    )
}

/// Has the archive catch up on the source, so that little is left for the pause, and makes a backup if `order` needs one.
/// Adds an obstacle to `findings` if either fails.
pub(crate) async fn prepare_source(parts: &BackupParts, order: &UpgradeOrder, findings: &mut Findings) {
    // `check` reports an unreadable record.
    let Ok(settings) = BackupSettings::enabled_in(&parts.cluster.store.state()) else { return };
    let Some(settings) = settings else {
        let obstacle = "the way back would be a backup, but backups are not enabled. Run `hasup backup enable TARGET`, or \
                        add --no-way-back";
        findings.obstacles.extend(order.needs_backup.then(|| obstacle.to_owned()));
        return;
    };

    // A backup can take hours, which an upgrade with an obstacle is not worth.
    if order.needs_backup
        && !order.is_check
        && findings.obstacles.is_empty()
        && let Err(error) = back_up(parts, &settings).await
    {
        findings.obstacles.push(format!("the backup that is the way back has failed: {}", error.message));
    } else if let Err(error) = parts.archiver.flush_here(FLUSH_TIMEOUT).await {
        let advice = "Repair the target, or run `hasup backup disable`";
        findings.obstacles.push(format!("the backups would lose the last WAL: hasup {}. {advice}", error.message));
    }
}

/// Requests a backup run, and waits for its end.
async fn back_up(parts: &BackupParts, settings: &BackupSettings) -> Result<(), ApiError> {
    let request = request_run(&parts.cluster, settings, false, None).await?;
    let outcome = |state: &ReplicatedState| {
        if BackupSettings::enabled_in(state)?.is_none_or(|current| current.target_id != settings.target_id) {
            return Err(refusal_error("backups were disabled, or their target was changed"));
        }
        let runs = BackupResults::of(state, settings)?.runs;
        match runs.failure {
            _ if runs.answered < request => Ok(false),
            Some(failure) => Err(refusal_error(failure.message)),
            None => Ok(true),
        }
    };

    // Each step of a run has its own timeout.
    let mut records = parts.cluster.store.records();
    let ended = records.wait_for(|applied| !matches!(outcome(&applied.state), Ok(false))).await;
    outcome(&ended.map_err(|_| refusal_error("this node is stopping"))?.state).map(drop)
}

/// Archives the stopped source's WAL up to and including the shutdown `checkpoint`, if backups are enabled. The
/// conversion leaves the former data directory unchanged, so this can run beside it.
pub(crate) async fn archive_last_wal(
    parts: &BackupParts,
    order: &UpgradeOrder,
    checkpoint: Lsn,
) -> Result<(), ApiError> {
    let state = parts.cluster.store.state();
    if BackupSettings::enabled_in(&state)?.is_none() {
        return Ok(());
    }
    let assignment = state.assignment.as_ref().filter(|assignment| assignment.promoted == order.promoted);
    let timeline = assignment.ok_or_else(|| refusal_error("another node has become active"))?.timeline;
    let target = parts.target.require().await?;

    // The regular archiver ends within a moment of the active role.
    let _turn = parts.writer_turn.lock().await;
    let writer = CatalogWriter::new(&parts.cluster, &target, order.promoted);
    let archived =
        shutdown::archive_through(&parts.archiver, &target, &writer, WalPosition { timeline, lsn: checkpoint });
    archived
        .await
        .map_err(|error| refusal_error(format!("could not archive the last WAL: {}", format_error_chain(&error))))
}

/// Has the active node archive its latest WAL, so that the writes which a roll-back discards can be restored. The new
/// version may be broken, so a failure does not stop the roll-back.
pub(crate) async fn archive_before_roll_back(parts: &BackupParts) {
    archive_before_stopping(parts, ROLL_BACK_FLUSH_TIMEOUT).await;
}
