//! The database's part of `hasup start --from`: it is restored and recovered in a staging directory, and moved into
//! place when it is complete. Everything here runs as hasup's user.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use hasup_api::progress::{ProgressKind, ProgressStatus};
use hasup_backup::catalog::{RestoreChoice, RestoreFault, RestorePlan};
use hasup_backup::engine::{Engine, EngineError, FetchedWal, RestoreOptions};
use hasup_backup::storage::{Storage, instance_role};
use hasup_backup::target::Target;
use hasup_base::config::NodeConfig;
use hasup_base::sys::optional;
use hasup_base::types::ByteSize;
use hasup_postgres::layout::{disk_usage_bytes, free_bytes, remove_dir, sync_dir};
use hasup_postgres::node_setup;
use hasup_postgres::offline_recovery::{LIBRARIES_SETTING, OfflineRecovery, RecoveryEnd, RecoveryProgress};
use hasup_postgres::{PostgresLayout, PostgresPrograms, restored_cluster};
use hasup_restore::copy::archive_facts;
use hasup_restore::start_from::work_dir;

use crate::commands::restore_choice::describe_stop;
use crate::output::progress::ProgressLine;
use crate::output::responses::print_escaped_to_stderr;
use crate::past_time::format_utc_and_local;

/// The most WAL that is on disk during replay: PostgreSQL's default `max_wal_size`.
const REPLAY_WAL_BYTES_MAX: u64 = 1 << 30;

/// A restore of the database that has passed its checks.
pub(super) struct DatabaseRestore {
    plan: RestorePlan,
    programs: PostgresPrograms,
    accepts_damaged_wal: bool,
    /// Whether the plan follows the history that the cluster had last.
    is_on_last_history: bool,
    /// Whether the archive continues on a timeline that cannot be replayed.
    lacks_last_timeline: bool,
    /// The cluster's `shared_preload_libraries`, which are not in the data directory. An extension's WAL needs them.
    pub(super) libraries: String,
}

/// A database that is completely recovered in the staging directory.
pub(super) struct StagedDatabase {
    /// The time that the database represents, in Unix milliseconds.
    pub(super) at_ms: u64,
    /// Whether replay or damage has decided that time, so that the other parts must be chosen again.
    pub(super) is_time_from_replay: bool,
    /// The archiving settings that were turned off.
    pub(super) paused_archiving: BTreeMap<String, String>,
}

impl DatabaseRestore {
    /// Checks the time, the installed programs, the data directory, PostgreSQL's port and the disk space.
    pub(super) async fn check(
        storage: &Storage,
        target: &Target,
        config: &NodeConfig,
        at_ms: Option<u64>,
        choice: &RestoreChoice,
    ) -> anyhow::Result<Self> {
        let needs_end = at_ms.is_none() && choice.point.is_none() && !choice.accepts_damaged_wal;
        let (catalog, lacks_last_timeline) = super::catalog::load(storage, target, config, needs_end).await?;
        if at_ms.is_none() && choice.backup.is_none() {
            super::catalog::require_current_history(&catalog)?;
        }
        let plan = RestorePlan::choose(&catalog, at_ms, choice)?;
        let major = catalog.major_of(plan.backup.stanza);
        if let Some(warning) = plan.other_stanza_warning(&catalog, choice) {
            print_escaped_to_stderr(&format!("warning: {warning}"))?;
        }
        let archived_ms = catalog.spans.last().map_or(0, |span| span.until_ms);
        if plan.is_to_end() && !lacks_last_timeline && plan.archived_until_ms < archived_ms {
            print_escaped_to_stderr(&format!(
                "warning: the cluster ran until {}, but its WAL continues this backup only up to {}",
                format_utc_and_local(archived_ms),
                format_utc_and_local(plan.archived_until_ms)
            ))?;
        }
        let programs = PostgresPrograms::find(config.postgres.bin_dir.as_deref(), Some(major))
            .with_context(|| format!("the backup can only be restored with PostgreSQL {major}"))?;
        Engine::check_installed(&target.location, major).await?;
        let layout = node_setup::layout(config);
        ensure!(
            optional::read_dir(&layout.pgdata)?.is_empty(),
            "{} is not empty. Move it away, or choose another directory with --postgres-data-dir",
            layout.pgdata.display()
        );
        if layout.resolved_pgdata().parent().is_some_and(|parent| parent != config.data_dir) {
            node_setup::require_replaceable_pgdata(config)?;
        }
        hasup_net::ports::require_free_postgres_port(&config.postgres).await?;
        let last = catalog.spans.last().map(|span| (span.stanza, span.history.timeline));
        let is_on_last_history = last == Some((plan.backup.stanza, plan.timeline));
        let restore = Self {
            plan,
            programs,
            is_on_last_history,
            lacks_last_timeline,
            accepts_damaged_wal: choice.accepts_damaged_wal,
            libraries: String::new(),
        };
        let place = node_setup::nearest_existing_dir(&layout.pgdata);
        // The files of an interrupted attempt are deleted first.
        let free = free_bytes(place)? + disk_usage_bytes(layout.new_data_staging_dir().path());
        let needed =
            restore.plan.backup.database_bytes.saturating_add(wal_bytes(&restore.plan).min(REPLAY_WAL_BYTES_MAX));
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

    /// Restores and recovers the database in the staging directory, from the first backup of the plan that works.
    pub(super) async fn stage(&self, target: &Target, config: &NodeConfig) -> anyhow::Result<StagedDatabase> {
        let mut plan = self.plan.clone();
        loop {
            let staged = self.stage_from(&plan, target, config).await;
            let Some(EngineError::Fault(fault)) = staged.as_ref().err().and_then(anyhow::Error::downcast_ref) else {
                return staged;
            };
            let next =
                if self.accepts_damaged_wal { plan.fall_back_before_damage(fault) } else { plan.fall_back(fault) };
            let Some((older, warning)) = next else { bail!("{fault}{}", self.hint(fault)) };
            print_escaped_to_stderr(&format!("warning: {warning}"))?;
            plan = older;
        }
    }

    /// Returns the sentence that names the flag with which a restore can succeed despite `fault`, if there is one.
    fn hint(&self, fault: &RestoreFault) -> &'static str {
        match fault {
            RestoreFault::DamagedBackup { .. } => {
                ". An earlier time with --at, or another backup with --backup, may still work"
            }
            RestoreFault::NoRestorePoint { .. } => "",
            RestoreFault::UnusableWal { .. } | RestoreFault::EndedEarly { .. } if self.accepts_damaged_wal => "",
            // Without a place to stop, the restore would follow another history.
            RestoreFault::UnusableWal { .. } | RestoreFault::EndedEarly { .. } if !self.is_on_last_history => {
                ", with --at"
            }
            RestoreFault::UnusableWal { .. } | RestoreFault::EndedEarly { .. } => match self.plan.is_to_end() {
                true => ". To restore everything before the damage, add --accept-damaged-wal",
                false => ". To restore everything before the damage, say --accept-damaged-wal instead of where to stop",
            },
        }
    }

    async fn stage_from(
        &self,
        plan: &RestorePlan,
        target: &Target,
        config: &NodeConfig,
    ) -> anyhow::Result<StagedDatabase> {
        let layout = node_setup::layout(config);
        let (staging, work) = (layout.new_data_staging_dir(), work_dir(&config.data_dir));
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
        let work = self.restore_and_recover(plan, &engine, &staged, &tablespaces);
        let recovered = instance_role::while_renewing(&engine, target, work).await;
        // The configuration has the credentials of the original's target.
        remove_dir(engine.dir())?;
        let replayed_ms = recovered?;
        Ok(StagedDatabase {
            at_ms: replayed_ms.unwrap_or_else(|| promised_time(plan)),
            is_time_from_replay: replayed_ms.is_some() || self.lacks_last_timeline,
            paused_archiving: restored_cluster::pause_outside_effects(&self.programs, &staged).await?,
        })
    }

    /// Returns the time that replay has reached, unless that is the time that the plan promises.
    async fn restore_and_recover(
        &self,
        plan: &RestorePlan,
        engine: &Engine,
        staged: &PostgresLayout,
        tablespaces: &Path,
    ) -> anyhow::Result<Option<u64>> {
        let backup = &plan.backup;
        let (size, taken) = (ByteSize(backup.database_bytes), format_utc_and_local(backup.finished_at_ms));
        print_escaped_to_stderr(&format!("restoring {size} from the database backup of {taken}, {}", backup.label))?;
        let mut line = ProgressLine::default();
        let options = RestoreOptions { tablespaces: Some(tablespaces.to_owned()), ..RestoreOptions::default() };
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a percentage")]
        let on_percent =
            |percent: f64| show_progress(&mut line, ProgressKind::Copying, percent as u64, "of the backup restored");
        let restored = engine.restore(plan, &staged.pgdata, &options, on_percent).await;
        line.finish()?;
        restored?;

        let stop = describe_stop(promised_time(plan), plan.point.as_ref());
        let limit = if self.accepts_damaged_wal { ", or as far as it is intact" } else { "" };
        print_escaped_to_stderr(&format!("replaying WAL up to {stop}{limit}"))?;
        let mut settings = engine.recovery_settings(plan, &staged.pgdata)?;
        settings.push((LIBRARIES_SETTING, self.libraries.clone()));
        let recovery = OfflineRecovery {
            programs: self.programs.clone(),
            pgdata: staged.pgdata.clone(),
            scratch_dir: staged.data_dir.join("recovery"),
            tablespaces_dir: tablespaces.to_owned(),
            settings,
            archive: archive_facts(plan),
        };
        let total = wal_bytes(plan).div_ceil(plan.segment_bytes.max(1)).max(1);
        let on_progress = |current| match current {
            RecoveryProgress::CheckingClock(check) => {
                show_progress(&mut line, ProgressKind::Copying, check.percent(), &format!("done {}", check.describe()));
            }
            RecoveryProgress::Replaying(done) => {
                show_progress(&mut line, ProgressKind::Replaying, done * 100 / total, "of the archive replayed");
            }
        };
        let replayed = recovery.replay_and_end_recovery(on_progress).await;
        line.finish()?;
        let fetched = FetchedWal::read(plan, &staged.pgdata)?;
        if let (Err(_), Some(fault)) = (&replayed, fetched.explain_failure()) {
            return Err(EngineError::from(fault).into());
        }
        let RecoveryEnd { lsn: end, last_commit_ms, .. } = replayed?;
        if let Some(warning) = plan.early_stop_warning(last_commit_ms) {
            print_escaped_to_stderr(&format!("warning: {warning}"))?;
        }
        let reached_ms = last_commit_ms.unwrap_or_default().max(backup.started_at_ms);
        match fetched.check_end(end) {
            Ok(()) if plan.point.is_none() => return Ok(None),
            Ok(()) => {}
            Err(fault) if self.accepts_damaged_wal => print_escaped_to_stderr(&format!(
                "warning: {fault}. As --accept-damaged-wal is given, the commits from there up to {stop} are lost"
            ))?,
            Err(fault) => return Err(EngineError::from(fault).into()),
        }
        print_escaped_to_stderr(&format!("replay reached LSN {end} and {}", format_utc_and_local(reached_ms)))?;
        Ok(Some(reached_ms))
    }
}

/// Returns the time that a restore without a point represents, in Unix milliseconds.
fn promised_time(plan: &RestorePlan) -> u64 {
    plan.at_ms.unwrap_or(plan.archived_until_ms.max(plan.backup.finished_at_ms))
}

/// Returns the amount of archived WAL since the plan's backup.
fn wal_bytes(plan: &RestorePlan) -> u64 {
    plan.archive_end.0.saturating_sub(plan.backup.start_lsn.0)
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
    let layout = node_setup::layout(config);
    let (staging, place) = (layout.new_data_staging_dir(), layout.resolved_pgdata());
    if optional::exists(staging.data())? {
        // `rename` replaces an empty directory, and no other.
        fs::rename(staging.data(), &place).with_context(|| format!("move the database to {}", place.display()))?;
    }
    place.parent().map_or(Ok(()), sync_dir)?;
    Ok(staging.remove()?)
}
