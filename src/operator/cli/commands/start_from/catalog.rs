//! Obtains the catalog for `hasup start --from`. Everything here runs as hasup's user.

use anyhow::{Context, ensure};
use hasup_backup::catalog::{CATALOG_KEY, DatabaseCatalog, RestoreChoice, RestorePlan, Stanza, format_utc};
use hasup_backup::engine::Engine;
use hasup_backup::inventory::{ArchiveListing, BackupDirectory, StanzaArchive, backup_directory};
use hasup_backup::storage::{Storage, instance_role};
use hasup_backup::target::Target;
use hasup_base::config::NodeConfig;
use hasup_postgres::PostgresPrograms;
use hasup_postgres::wal::timeline_history::history_file_name;
use hasup_restore::catalog::{download, rebuild};

use crate::output::responses::print_escaped_to_stderr;

/// Reads the target's catalog, or rebuilds a lost one in memory. With `needs_end`, a rebuilt one must reach the end of the
/// archive. Also returns whether the catalog lacks the archive's last timeline.
pub(super) async fn load(
    storage: &Storage,
    target: &Target,
    config: &NodeConfig,
    needs_end: bool,
) -> anyhow::Result<(DatabaseCatalog, bool)> {
    if let Some(catalog) = download(storage).await? {
        check_backup_info(storage, catalog.stanza(), needs_end).await?;
        return Ok((catalog, false));
    }
    let listing = ArchiveListing::read(storage).await?;
    check_backup_info(storage, listing.0.keys().next_back().copied().unwrap_or_default(), needs_end).await?;
    let major = listing.0.values().rev().find_map(|archive| archive.postgres_major);
    let major = major.context("the target has no database backup yet")?;
    print_escaped_to_stderr(&format!(
        "{CATALOG_KEY} in the target is missing or damaged; reading the backups instead"
    ))?;
    let programs = PostgresPrograms::find(config.postgres.bin_dir.as_deref(), Some(major))
        .with_context(|| format!("the backup can only be restored with PostgreSQL {major}"))?;
    Engine::check_installed(&target.location, major).await?;
    let scratch = tempfile::tempdir().context("create a temporary directory")?;
    let engine = Engine::new(scratch.path());
    engine.configure(&instance_role::with_current_key(target).await?, None)?;
    let advice = "To restore with pgBackRest alone, see `hasup manual backup`";
    let rebuilt = rebuild(storage, &engine, &listing, &programs).await.context(advice)?;
    let catalog = rebuilt.with_context(|| format!("no WAL in the target can be read. {advice}"))?;
    let last_timeline = |archive: &StanzaArchive| archive.segments(1).next_back().map(|(timeline, ..)| timeline);
    let newest = listing.0.iter().rev().find_map(|(stanza, archive)| Some((*stanza, last_timeline(archive)?)));
    let reached = catalog.spans.last().map(|span| (span.stanza, span.history.timeline));
    // A history file that has lost its last lines is still valid, but no backup leads to the commits of its timeline.
    let choice = RestoreChoice { accepts_damaged_wal: true, ..RestoreChoice::default() };
    let is_cut_off = RestorePlan::choose(&catalog, None, &choice)
        .is_ok_and(|plan| catalog.spans.last().is_some_and(|last| plan.archived_until_ms < last.until_ms));
    let lost = newest.filter(|newest| is_cut_off || Some(*newest) > reached);
    if let Some((_, timeline)) = lost {
        let problem = format!(
            "{} is missing or damaged in the target, or the WAL before that timeline is, so it cannot be replayed",
            history_file_name(timeline)
        );
        ensure!(!needs_end, "{problem}. To restore everything before it, add --accept-damaged-wal");
        print_escaped_to_stderr(&format!("warning: {problem}"))?;
    }
    Ok((catalog, lost.is_some()))
}

/// Reports that the current `stanza` has lost the list of its backups: as an error with `needs_end`, else as a warning.
async fn check_backup_info(storage: &Storage, stanza: Stanza, needs_end: bool) -> anyhow::Result<()> {
    if backup_directory(storage, stanza).await? != BackupDirectory::LacksInfo {
        return Ok(());
    }
    let problem = format!(
        "the target has lost database/backup/{}/backup.info and backup.info.copy, so pgBackRest cannot read the newest \
         backups. Put one of these files back from a snapshot or an earlier version of the target",
        stanza.name()
    );
    ensure!(!needs_end, "{problem}");
    print_escaped_to_stderr(&format!("warning: {problem}"))
}

/// Refuses to take the end of a history that the cluster has left for the latest state.
pub(super) fn require_current_history(catalog: &DatabaseCatalog) -> anyhow::Result<()> {
    let Some(last) = catalog.ranges().pop() else { return Ok(()) };
    ensure!(
        catalog.backups.iter().any(|backup| backup.stanza == catalog.stanza()),
        "the cluster had left the history of its backups, as after a major upgrade or a return to snapshots, and \
         completed no backup since. To restore that former history, give a time up to {} with --at, or name a backup \
         with --backup",
        format_utc(last.until_ms)
    );
    Ok(())
}
