//! Restores a table or a database beside the current one: the job on this node, and the cleanup after interrupted ones.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::restore_copy::{CopyPlan, CopyPollBody, CopyStartBody, CopyState, RestoreStep, RestoredObject};
use hasup_backup::catalog::{PlanError, RestoreChoice, RestorePlan, WalPoint, format_utc};
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_about;
use hasup_base::types::NodeId;
use hasup_postgres::replay_delay::{ReplayPoint, ReplayRest};
use hasup_postgres::wal::stop_preview::preview_stop;
use hasup_restore::copy::RestoredCopy;
use hasup_restore::fallback::CopyHost;
use hasup_restore::load::{LoadRequest, Loaded};
use hasup_restore::{ProgressSink, RestoreError, copy_dir, database, table};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::peer::{self, BackupPeerRequest};
use super::records::{BackupSettings, CatalogRecord};
use super::sql_sessions::ActiveNodeSql;
use super::{BackupParts, now_ms};
use crate::cluster::errors::refusal_error;
use crate::cluster::replicas::find_delayed_replica;

pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of flushes for one plan. One is enough unless the active node's clock is behind.
const FLUSHES_MAX: usize = 3;
/// The time without a poll after which a job is cancelled, as its command must have been killed.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// The number of cleanups after which the active node also looks for unfinished databases.
const CLEANUPS_PER_DATABASE_CHECK: u32 = 12;

/// The current or last restore on this node.
struct Job {
    state: CopyState,
    /// The request, until the job has taken it.
    request: Option<CopyStartBody>,
    failure: Option<ApiError>,
    is_running: bool,
    is_cancelled: bool,
    polled_at: Instant,
}

/// The restores of tables and databases on this node, of which one runs at a time.
#[derive(Default)]
pub(crate) struct CopyJobs {
    job: Mutex<Option<Job>>,
    started: Notify,
}

impl CopyJobs {
    /// Returns the state of a job, or its error.
    pub(super) fn poll(&self, body: &CopyPollBody) -> Result<CopyState, ApiError> {
        let mut job = self.job.lock();
        let job = job.as_mut().filter(|job| job.state.id == body.id).ok_or_else(|| {
            let text = "This node no longer knows the restore, as it has restarted. The table or database is either \
                        complete or absent. If it is absent, run the command again";
            ApiError::new(ErrorCode::Unknown, text)
        })?;
        job.polled_at = Instant::now();
        job.is_cancelled |= body.cancel;
        job.failure.clone().map_or_else(|| Ok(job.state.clone()), Err)
    }

    fn update(&self, change: impl FnOnce(&mut Job)) {
        if let Some(job) = &mut *self.job.lock() {
            change(job);
        }
    }

    fn is_cancelled(&self) -> bool {
        self.job.lock().as_ref().is_none_or(|job| job.is_cancelled || job.polled_at.elapsed() > POLL_TIMEOUT)
    }
}

fn require_data_node(parts: &BackupParts) -> Result<(), ApiError> {
    let node = &parts.cluster.local_node;
    match (node.has_database, node.holds_data()) {
        (false, _) => Err(refusal_error("This cluster has no database. Nothing was done")),
        (true, false) => Err(refusal_error(
            "A witness or a replica cannot restore a copy. Nothing was done. Run this on a data node",
        )),
        (true, true) => Ok(()),
    }
}

/// Chooses the backup for an operator's request.
pub(super) async fn plan(parts: &BackupParts, at_ms: u64, choice: &RestoreChoice) -> Result<CopyPlan, ApiError> {
    require_data_node(parts)?;
    plan_from_archive(parts, at_ms, choice).await
}

/// Chooses a backup. Has the latest WAL archived first, if the archive may not reach far enough yet.
pub(super) async fn plan_from_archive(
    parts: &BackupParts,
    at_ms: u64,
    choice: &RestoreChoice,
) -> Result<CopyPlan, ApiError> {
    let target = parts.target.require().await?;
    let has_quorum = async || parts.cluster.store.read().await.is_ok();
    if matches!(choice.point, Some(WalPoint::RestorePoint(_))) && has_quorum().await {
        // The point may be in the archive already, and otherwise the restore says that it is not.
        let _reported = parts.archiver.flush(FLUSH_TIMEOUT).await;
    }
    let mut flushes = 0;
    loop {
        let state = parts.cluster.store.state();
        let planned = CatalogRecord::of(&state, &target.settings)?.ok_or(PlanError::NoBackup);
        let planned = planned.and_then(|catalog| {
            let plan = RestorePlan::choose(&catalog, choice.requested_time(at_ms), choice)?;
            let warning = plan.other_stanza_warning(&catalog, choice);
            Ok(CopyPlan { plan, warning })
        });
        let error = match planned {
            // After a clock was set back, there is a plan even for a time that is not archived yet.
            Ok(chosen) if chosen.plan.archived_until_ms < at_ms && flushes == 0 && has_quorum().await => {
                // The restore itself reports a time that the archive lacks.
                let _reported = parts.archiver.flush(FLUSH_TIMEOUT).await;
                flushes += 1;
                continue;
            }
            Ok(chosen) => return Ok(chosen),
            Err(error) => error,
        };
        let refusal = format!("{} cannot be restored: {error}", choice.describe_stop(at_ms));
        let is_recent = matches!(error, PlanError::NotArchived { .. } | PlanError::LsnNotArchived { .. });
        let may_help = is_recent && at_ms <= now_ms() && flushes < FLUSHES_MAX;
        if !may_help || BackupSettings::enabled_in(&state)?.is_none() {
            return Err(refusal_error(refusal));
        }
        if !has_quorum().await {
            return Err(refusal_error(format!(
                "{refusal}.\nThe cluster has no quorum, so it cannot archive later WAL"
            )));
        }
        sleep(Duration::from_secs(flushes as u64)).await;
        let flushed = parts.archiver.flush(FLUSH_TIMEOUT).await;
        flushed.map_err(|failure| refusal_error(format!("{refusal}.\n{}", failure.message)))?;
        flushes += 1;
    }
}

/// Returns the other node on which a restore from the delayed replica `name` runs, or `None` if it runs here.
fn other_replica(parts: &BackupParts, name: Option<&str>) -> Result<Option<NodeId>, ApiError> {
    let replica = name.map(|name| find_delayed_replica(&parts.cluster.store.state(), name)).transpose()?;
    Ok(replica.filter(|node| *node != parts.cluster.local_node.me))
}

/// Starts a job here or on its replica, and returns its state at once.
pub(super) async fn start(parts: &BackupParts, request: CopyStartBody) -> Result<CopyState, ApiError> {
    match other_replica(parts, request.from_replica.as_deref())? {
        Some(node) => {
            peer::call(&parts.cluster, node, &BackupPeerRequest::CopyStart(request.into()), PEER_TIMEOUT).await
        }
        None => start_here(parts, request),
    }
}

/// Returns the state of a job here or on its replica, or its error.
pub(super) async fn poll(parts: &BackupParts, body: CopyPollBody) -> Result<CopyState, ApiError> {
    match other_replica(parts, body.from_replica.as_deref())? {
        Some(node) => peer::call(&parts.cluster, node, &BackupPeerRequest::CopyPoll(body), PEER_TIMEOUT).await,
        None => parts.copies.poll(&body),
    }
}

pub(super) fn start_here(parts: &BackupParts, request: CopyStartBody) -> Result<CopyState, ApiError> {
    if request.from_replica.is_none() {
        require_data_node(parts)?;
    }
    let mut job = parts.copies.job.lock();
    if job.as_ref().is_some_and(|job| job.is_running) {
        return Err(refusal_error(
            "Another restore is running on this node. Nothing was done. Wait for it, or use another node",
        ));
    }
    let id = uuid::Uuid::new_v4().simple().to_string();
    let step = if request.from_replica.is_some() { "checking the replica" } else { "choosing a backup" };
    let state = CopyState { id, progress: RestoreStep::new(step, None), restored: None, warnings: Vec::new() };
    *job = Some(Job {
        state: state.clone(),
        request: Some(request),
        failure: None,
        is_running: true,
        is_cancelled: false,
        polled_at: Instant::now(),
    });
    parts.copies.started.notify_one();
    Ok(state)
}

/// Runs the jobs.
pub(super) async fn run_jobs(parts: Arc<BackupParts>) {
    loop {
        parts.copies.started.notified().await;
        let Some(request) = parts.copies.job.lock().as_mut().and_then(|job| job.request.take()) else { continue };
        let (sql, mut copy) = (ActiveNodeSql::new(&parts.cluster, &parts.sql_sessions), None);
        let has_met_damage = AtomicBool::new(false);
        let cancelled = async {
            while !parts.copies.is_cancelled() || sql.has_sent_commit() {
                sleep(CANCEL_CHECK_INTERVAL).await;
            }
        };
        let result = tokio::select! {
            result = restore(&parts, &sql, &mut copy, &request, &has_met_damage) => result,
            () = cancelled => Err(refusal_error("The restore was cancelled. Nothing was changed")),
        };
        sql.close_all().await;
        if let Some(copy) = copy {
            copy.remove().await;
        }
        if let Ok((loaded, _)) = &result {
            tracing::info!(name = loaded.name, database = request.database, "restored a copy");
        }
        parts.copies.update(|job| {
            job.is_running = false;
            match result {
                Ok((Loaded { name, rows, advice, skipped }, at_ms)) => {
                    job.state.restored = Some(RestoredObject { name, at_ms, rows, advice, skipped });
                }
                Err(error) => job.failure = Some(error),
            }
        });
        if has_met_damage.into_inner()
            && let Err(error) = super::verify::request(&parts.cluster).await
        {
            tracing::warn!(error = error.message, "the target is damaged, but no test restore could be requested");
        }
    }
}

/// Restores the table or database, and returns it with the time of its data.
async fn restore(
    parts: &BackupParts,
    sql: &ActiveNodeSql<'_>,
    copy: &mut Option<RestoredCopy>,
    body: &CopyStartBody,
    has_met_damage: &AtomicBool,
) -> Result<(Loaded, u64), ApiError> {
    let CopyStartBody { at_ms, choice, database, table, new_name, trusted_roles, skip_failed, from_replica } =
        body.clone();
    let mut request = LoadRequest { at_ms, database, new_name, trusted_roles, skip_failed };
    let progress =
        |step: &str, percent| parts.copies.update(|job| job.state.progress = RestoreStep::new(step, percent));
    let check = async |request: &LoadRequest| {
        sql.follow_active_node()?;
        match table {
            Some(_) => table::check(sql, request).await?,
            None => database::check(sql, request).await?,
        }
        Ok::<_, ApiError>(())
    };

    let copy = if from_replica.is_some() {
        let (point, postgres) = (held_point(parts).await?, &parts.database.postgres);
        let until_ms = Some(at_ms).filter(|at_ms| *at_ms != 0);
        require_reachable(parts, &point, until_ms).await?;
        request.at_ms = until_ms.unwrap_or(point.time_ms);
        check(&request).await?;
        let copy = copy.insert(RestoredCopy::prepare_for_standby(postgres.layout(), postgres.programs()).await?);
        request.at_ms = copy.copy_standby(postgres, &point, until_ms, &progress).await?;
        copy
    } else {
        let plan = plan(parts, at_ms, &choice).await?;
        check(&request).await?;
        let (copy, reached_ms) = restore_backup(parts, copy, plan, &progress, has_met_damage).await?;
        request.at_ms = reached_ms;
        copy
    };

    copy.start().await?;
    copy.require_database(&request.database).await?;
    sql.follow_active_node()?;
    let loaded = match &table {
        Some(table) => table::restore(sql, copy, &request, table, &progress).await?,
        None => database::restore(sql, copy, &request, &progress).await?,
    };
    Ok((loaded, request.at_ms))
}

/// Returns the point at which this delayed replica is held. A replica that replays could pass the mistake meanwhile.
async fn held_point(parts: &BackupParts) -> Result<ReplayPoint, ApiError> {
    let (name, delay) = (&parts.cluster.local_node.name, &parts.database.delay);
    let point = delay.observe().await;
    point.filter(|point| delay.is_held_at(&parts.cluster, point)).ok_or_else(|| {
        refusal_error(format!("{name} is not held. Nothing was done. Run `hasup nodes hold {name}` first"))
    })
}

/// Refuses a time that a copy of this delayed replica, which is held at `point`, cannot reach.
async fn require_reachable(parts: &BackupParts, point: &ReplayPoint, until_ms: Option<u64>) -> Result<(), ApiError> {
    let (name, time) = (&parts.cluster.local_node.name, format_utc(point.time_ms));
    let why = match until_ms {
        Some(until_ms) if until_ms < point.time_ms => format!("{name} already has the commits up to {time}"),
        Some(_) if point.wait == Some(ReplayRest::Wal) => format!("{name} has no WAL after {time}"),
        // The restore itself reports WAL that cannot be read.
        Some(until_ms) if preview_stop(&parts.database.postgres, until_ms).await.is_ok_and(|it| !it.is_reached) => {
            return Err(refusal_error(format!(
                "{name} has not received a commit after that time yet. Nothing was done. If it streams, try again in a \
                 few seconds. Otherwise run `hasup nodes advance {name} --to TIME`, and then restore without --at"
            )));
        }
        Some(_) | None => return Ok(()),
    };
    Err(refusal_error(format!("{why}. Nothing was done. Leave out --at to restore that state")))
}

/// Restores the backup of `plan` into `copy`, and returns that with the time of its data.
async fn restore_backup<'a>(
    parts: &BackupParts,
    copy: &'a mut Option<RestoredCopy>,
    CopyPlan { plan, warning }: CopyPlan,
    progress: ProgressSink<'_>,
    has_met_damage: &AtomicBool,
) -> Result<(&'a mut RestoredCopy, u64), ApiError> {
    let target = parts.target.require().await?;
    let (postgres, is_low_priority) = (&parts.database.postgres, parts.role.current().is_active_at(boot_now()));
    let host = CopyHost {
        layout: postgres.layout(),
        programs: postgres.programs(),
        engine: &target.engine,
        is_low_priority,
        has_met_damage,
    };
    let warn = |warning: String| {
        tracing::warn!(warning, "a restore has a warning");
        parts.copies.update(|job| job.state.warnings.push(warning));
    };
    if let Some(warning) = warning {
        warn(warning);
    }
    Ok(host.restore(copy, plan, progress, &warn).await?)
}

pub(super) async fn prepare_copy(
    parts: &BackupParts,
    plan: &RestorePlan,
    is_low_priority: bool,
) -> Result<RestoredCopy, RestoreError> {
    let postgres = &parts.database.postgres;
    RestoredCopy::prepare(postgres.layout(), postgres.programs(), plan, is_low_priority).await
}

/// Removes what killed restores have left on this node and, while it is active, in the cluster's database.
pub(super) async fn clean_up_continuously(parts: Arc<BackupParts>) {
    let mut reported = None;
    for round in (0..CLEANUPS_PER_DATABASE_CHECK).cycle() {
        parts.sql_sessions.close_abandoned();
        let data_dir = parts.cluster.local_node.data_dir.clone();
        let removed = tokio::task::spawn_blocking(move || copy_dir::remove_abandoned(&data_dir)).await;
        let failure = removed.ok().and_then(Result::err).map(|error| error.to_string());
        if let Some(error) = failure.as_ref().filter(|_| failure != reported) {
            tracing::warn!(error, "an abandoned copy of the database could not be removed");
        }
        reported = failure;
        let state = parts.cluster.store.state();
        let can_restore = state.record_index::<BackupSettings>() != 0
            || state.members.values().any(|member| member.capabilities().is_delayed());
        drop(state);
        if round == 0 && can_restore && parts.role.current().is_active_at(boot_now()) {
            // PostgreSQL's failures are reported elsewhere, and the next round tries again.
            let _retried = parts.sql_sessions.drop_abandoned_objects().await;
        }
        sleep_about(CLEANUP_INTERVAL).await;
    }
}
