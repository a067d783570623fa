//! The database's part of `hasup start --from`: it is restored and recovered in a staging directory, and moved into
//! place when it is complete. Everything here runs as hasup's user.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use hasup_backup::catalog::RestorePlan;
use hasup_backup::engine::{Engine, RestoreOptions};
use hasup_backup::storage::{Storage, instance_role};
use hasup_backup::target::Target;
use hasup_base::config::NodeConfig;
use hasup_base::sys::optional;
use hasup_base::types::{ByteSize, Lsn};
use hasup_postgres::layout::{disk_usage_bytes, free_bytes, remove_dir, sync_dir};
use hasup_postgres::offline_recovery::OfflineRecovery;
use hasup_postgres::wal::timeline_history::read_history;
use hasup_postgres::{PostgresLayout, PostgresPrograms, restored_cluster};

use crate::api::progress::{ProgressKind, ProgressStatus};
use crate::cli::output::progress::ProgressLine;
use crate::cli::output::responses::print_escaped_to_stderr;
use crate::cli::past_time::format_utc_and_local;
use crate::daemon::{self, bootstrap, prepared_restore};

/// The most WAL that is on disk during replay: PostgreSQL's default `max_wal_size`.
const REPLAY_WAL_BYTES_MAX: u64 = 1 << 30;
/// The size of the header with which a WAL segment begins.
const SEGMENT_HEADER_BYTES: u64 = 40;

/// A restore of the database that has passed its checks.
pub(super) struct DatabaseRestore {
    plan: RestorePlan,
    programs: PostgresPrograms,
    segment_bytes: u64,
}

impl DatabaseRestore {
    /// Checks the time, the installed programs, the data directory, PostgreSQL's port and the disk space.
    pub(super) async fn check(
        storage: &Storage,
        target: &Target,
        config: &NodeConfig,
        at_ms: Option<u64>,
    ) -> anyhow::Result<Self> {
        let catalog = super::catalog::load(storage, target, config).await?;
        if at_ms.is_none() {
            super::catalog::require_current_history(&catalog)?;
        }
        let (plan, major) = (catalog.plan_restore(at_ms)?, catalog.postgres_major);
        let programs = PostgresPrograms::find(config.postgres.bin_dir.as_deref(), Some(major))
            .with_context(|| format!("the backup can only be restored with PostgreSQL {major}"))?;
        Engine::check_installed(&target.location, major).await?;
        let layout = daemon::layout(config);
        ensure!(
            optional::read_dir(&layout.pgdata)?.is_empty(),
            "{} is not empty. Move it away, or choose another directory with --postgres-data-dir",
            layout.pgdata.display()
        );
        if layout.resolved_pgdata().parent().is_some_and(|parent| parent != config.data_dir) {
            bootstrap::require_replaceable_pgdata(config)?;
        }
        daemon::ports::require_free_postgres_port(&config.postgres).await?;
        let restore = Self { plan, programs, segment_bytes: catalog.segment_bytes.max(1) };
        let place = daemon::nearest_existing_dir(&layout.pgdata);
        // The files of an interrupted attempt are deleted first.
        let free = free_bytes(place)? + disk_usage_bytes(layout.new_data_staging_dir().path());
        let needed = restore.plan.backup.database_bytes.saturating_add(restore.wal_bytes().min(REPLAY_WAL_BYTES_MAX));
        ensure!(
            free >= needed,
            "the database needs at least {}, but {} has only {} free. Make room, or choose another disk with \
             --postgres-data-dir",
            ByteSize(needed),
            place.display(),
            ByteSize(free)
        );
        Ok(restore)
    }

    /// Returns the time that the restored database represents, in Unix milliseconds.
    pub(super) fn restored_at_ms(&self) -> u64 {
        self.plan.at_ms.unwrap_or(self.plan.archived_until_ms.max(self.plan.backup.finished_at_ms))
    }

    /// Returns the amount of archived WAL since the backup.
    fn wal_bytes(&self) -> u64 {
        self.plan.archive_end.0.saturating_sub(self.plan.backup.start_lsn.0)
    }

    /// Restores and recovers the database in the staging directory. Returns the archiving settings that it paused.
    pub(super) async fn stage(&self, target: &Target, config: &NodeConfig) -> anyhow::Result<BTreeMap<String, String>> {
        let layout = daemon::layout(config);
        let (staging, work) = (layout.new_data_staging_dir(), prepared_restore::work_dir(&config.data_dir));
        let tablespaces = config.data_dir.join("tablespaces");
        layout.prepare()?;
        restored_cluster::stop_orphaned_programs(&staging.data()).await?;
        staging.remove()?;
        remove_dir(&tablespaces)?;
        staging.create(&layout)?;
        layout.make_dir(&staging.data())?;
        let engine = Engine::new(work.join("engine"));
        engine.configure(&instance_role::with_current_key(target).await?, None)?;
        let staged = PostgresLayout { data_dir: work, pgdata: staging.data(), owner: None };
        let work = self.restore_and_recover(&engine, &staged, &tablespaces);
        let recovered = instance_role::while_renewing(&engine, target, work).await;
        // The configuration has the credentials of the original's target.
        remove_dir(engine.dir())?;
        recovered?;
        Ok(restored_cluster::pause_outside_effects(&self.programs, &staged).await?)
    }

    async fn restore_and_recover(
        &self,
        engine: &Engine,
        staged: &PostgresLayout,
        tablespaces: &Path,
    ) -> anyhow::Result<()> {
        let backup = &self.plan.backup;
        let (size, taken) = (ByteSize(backup.database_bytes), format_utc_and_local(backup.finished_at_ms));
        print_escaped_to_stderr(&format!("restoring {size} from the database backup of {taken}"))?;
        let mut line = ProgressLine::default();
        let options = RestoreOptions { tablespaces: Some(tablespaces.to_owned()), ..RestoreOptions::default() };
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a percentage")]
        let on_percent =
            |percent: f64| show_progress(&mut line, ProgressKind::Copying, percent as u64, "of the backup restored");
        let restored = engine.restore(&self.plan, &staged.pgdata, &options, on_percent).await;
        line.finish()?;
        restored?;

        print_escaped_to_stderr(&format!("replaying WAL up to {}", format_utc_and_local(self.restored_at_ms())))?;
        let recovery = OfflineRecovery {
            programs: self.programs.clone(),
            pgdata: staged.pgdata.clone(),
            scratch_dir: staged.data_dir.join("recovery"),
            tablespaces_dir: tablespaces.to_owned(),
            settings: engine.recovery_settings(&self.plan, &staged.pgdata)?,
        };
        let total = self.wal_bytes().div_ceil(self.segment_bytes).max(1);
        let on_segment = |done: u64| {
            show_progress(&mut line, ProgressKind::Replaying, done * 100 / total, "of the archive replayed")
        };
        let replayed = recovery.replay_and_end_recovery(on_segment).await;
        line.finish()?;
        let history = read_history(&staged.wal_dir(), replayed?.timeline)?;
        let (_, end) =
            *history.as_ref().and_then(|it| it.ancestors.last()).context("recovery left no timeline history")?;
        // PostgreSQL takes a missing segment for the end of the archive. With a time, it reports that itself.
        let last_segment = Lsn(self.plan.archive_end.0.saturating_sub(self.segment_bytes));
        ensure!(
            self.plan.at_ms.is_some() || end.0 > last_segment.0 + SEGMENT_HEADER_BYTES,
            "replay ended at {end}, but the archive should reach {}, so a WAL file is missing in the target. To \
             restore what comes before it, give an earlier time with --at",
            self.plan.archive_end
        );
        Ok(())
    }
}

fn show_progress(line: &mut ProgressLine, work: ProgressKind, percent: u64, what: &str) {
    let percent = percent.min(100);
    let text = format!("{percent} % {what}");
    let status =
        ProgressStatus { work, done_bytes: 0, total_bytes: 0, percent, seconds_left: None, still_seconds: 0, text };
    // A closed terminal is no reason to stop the restore.
    let _ = line.update(Some(&status));
}

/// Moves the completely recovered database into PostgreSQL's data directory, unless an earlier run has.
pub(super) fn move_into_place(config: &NodeConfig) -> anyhow::Result<()> {
    let layout = daemon::layout(config);
    let (staging, place) = (layout.new_data_staging_dir(), layout.resolved_pgdata());
    if optional::exists(staging.data())? {
        // `rename` replaces an empty directory, and no other.
        fs::rename(staging.data(), &place).with_context(|| format!("move the database to {}", place.display()))?;
    }
    place.parent().map_or(Ok(()), sync_dir)?;
    Ok(staging.remove()?)
}
