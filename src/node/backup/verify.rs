//! Test restores: weekly and on request, one node restores the newest backups and reads them. It also reads all
//! checksums of the database's repository, and restores one older backup in turn.
//!
//! A standby claims a test in the store, or the active node if there is no standby. It renews the claim with its
//! progress. If it dies, the claim expires, or it releases the claim when it returns. The test is then still due.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hasup_api::backup::BackupRequested;
use hasup_api::error::ApiError;
use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::restore_copy::{RestoreStep, RestoreTestStatus, RunningRestoreTest};
use hasup_backup::catalog::{
    ChecksumReport, DatabaseBackup, DatabaseCatalog, RestorePlan, Stanza, WalPoint, format_utc,
};
use hasup_base::sys::clock::boot_now;
use hasup_base::types::NodeId;
use hasup_ha::state::NodeState;
use hasup_restore::copy::RestoredCopy;
use hasup_restore::{ProgressSink, programs};
use hasup_store::tables::{ReplicatedState, StoredRecord, UnreadableRecord};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::copies::{FLUSH_TIMEOUT, prepare_copy};
use super::inspection::{self, Inspection};
use super::records::{BackupResults, BackupSettings, CatalogRecord};
use super::target::{OpenTarget, no_target_error};
use super::{BackupParts, now_ms};
use crate::cluster::Cluster;
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::operations::{latest_restore, latest_upgrade};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const TEST_INTERVAL_MS: u64 = 7 * DAY_MS;
/// The time without a passed test after which tests are overdue. It allows for a long test and a retry.
const OVERDUE_MS: u64 = 9 * DAY_MS;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// The age at which the claim of an unreachable node expires.
const CLAIM_TIMEOUT_MS: u64 = 15_000;
/// The age at which any claim expires. It allows for clocks that differ.
const CLAIM_AGE_MAX_MS: u64 = 600_000;
/// The number of interruptions in a row after which a test fails, as it may be what brings the nodes down.
const INTERRUPTIONS_MAX: u32 = 3;
/// The longest message that is stored.
const MESSAGE_CHARACTERS_MAX: usize = 1500;

/// The requests and results of the test restores of one target. Times are in Unix milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RestoreTests {
    pub(crate) target_id: String,
    /// The number of the latest request.
    pub(crate) requested: u64,
    /// The number of the latest request that came before the start of a test that has ended.
    pub(crate) answered: u64,
    pub(crate) claim: Option<TestClaim>,
    /// The number of claims that have expired since a test last ended.
    pub(crate) interruptions: u32,
    pub(crate) passed_at_ms: Option<u64>,
    /// The time that the last passed test took to restore.
    pub(crate) restore_ms: Option<u64>,
    /// The end and the message of the last test, if it failed.
    pub(crate) failure: Option<(u64, String)>,
    /// The newest backup of the database that a test has restored.
    pub(crate) passed_backup: Option<(Stanza, String)>,
    /// The end of the older backup that was restored last. The next test takes the one after it.
    pub(crate) older_backup_at_ms: u64,
    pub(crate) checksums: ChecksumReport,
}

/// The findings of a test of the database, which count even if a later step fails.
#[derive(Debug, Default)]
struct Findings {
    passed_backup: Option<(Stanza, String)>,
    older_backup_at_ms: Option<u64>,
    checksums: Option<ChecksumReport>,
}

impl StoredRecord for RestoreTests {
    const NAME: &'static str = "backup.tests";
}

/// A node's claim on the running test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TestClaim {
    pub(crate) node: NodeId,
    pub(crate) name: String,
    /// The request that the test will answer.
    pub(crate) request: u64,
    pub(crate) started_at_ms: u64,
    pub(crate) renewed_at_ms: u64,
    pub(crate) progress: RestoreStep,
}

impl TestClaim {
    fn is_alive(&self, cluster: &Cluster, now_ms: u64) -> bool {
        let age_ms = now_ms.abs_diff(self.renewed_at_ms);
        let is_reachable =
            || self.node == cluster.local_node.me || cluster.current_heartbeat_report(self.node).is_some();
        age_ms < CLAIM_TIMEOUT_MS || (age_ms < CLAIM_AGE_MAX_MS && is_reachable())
    }
}

impl RestoreTests {
    fn for_target(stored: Option<Self>, settings: &BackupSettings) -> Self {
        let empty = || Self { target_id: settings.target_id.clone(), ..Self::default() };
        stored.filter(|tests| tests.target_id == settings.target_id).unwrap_or_else(empty)
    }

    /// Returns the tests of the target of `settings`.
    pub(super) fn of(state: &ReplicatedState, settings: &BackupSettings) -> Result<Self, UnreadableRecord> {
        Ok(Self::for_target(state.record()?, settings))
    }

    async fn update(
        cluster: &Cluster,
        settings: &BackupSettings,
        change: impl Fn(&mut Self) -> Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        let change = |stored| {
            if cluster.store.state().record::<BackupSettings>()?.is_none_or(|it| it.target_id != settings.target_id) {
                return Err(refusal_error("The backup target has changed. Nothing was done"));
            }
            let mut tests = Self::for_target(stored, settings);
            change(&mut tests).map(|()| Some(tests))
        };
        cluster.update_record(change, None).await
    }

    /// Returns whether the schedule calls for a test, given the end of the newest backup.
    fn is_due(&self, backup_at_ms: u64, now_ms: u64) -> bool {
        match (&self.failure, self.passed_at_ms) {
            // A later backup may have repaired the damage.
            (Some((failed_at_ms, _)), _) => backup_at_ms > *failed_at_ms || now_ms.abs_diff(*failed_at_ms) >= DAY_MS,
            (None, Some(passed_at_ms)) => now_ms.abs_diff(passed_at_ms) >= TEST_INTERVAL_MS,
            // An operator who has just enabled backups may still be changing things.
            (None, None) => now_ms.abs_diff(backup_at_ms) >= HOUR_MS,
        }
    }

    fn is_overdue(&self, enabled_at_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.passed_at_ms.unwrap_or_default().max(enabled_at_ms)) > OVERDUE_MS
    }

    fn record_result(&mut self, request: u64, result: Result<u64, String>, now_ms: u64) {
        (self.answered, self.claim, self.interruptions) = (self.answered.max(request), None, 0);
        match result {
            Ok(restore_ms) => {
                (self.passed_at_ms, self.restore_ms, self.failure) = (Some(now_ms), Some(restore_ms), None)
            }
            Err(message) => self.failure = Some((now_ms, message.chars().take(MESSAGE_CHARACTERS_MAX).collect())),
        }
    }

    /// Requests another test if the one that began at `started_at_ms` has failed, and has not seen the newest backup.
    fn repeat_if_outdated(&mut self, started_at_ms: u64, backup_at_ms: u64) {
        // A backup from a node whose clock is ahead must not cause one test after the other.
        if self
            .failure
            .as_ref()
            .is_some_and(|(failed_at_ms, _)| (started_at_ms..=*failed_at_ms).contains(&backup_at_ms))
        {
            self.requested = self.requested.max(self.answered + 1);
        }
    }
}

/// Returns the status of the tests, and a warning if there is a reason for one.
pub(super) fn status(
    cluster: &Cluster,
    stored: Result<Option<Arc<RestoreTests>>, Box<Problem>>,
    settings: &BackupSettings,
) -> (RestoreTestStatus, Option<Problem>) {
    let tests = match stored {
        Ok(stored) => RestoreTests::for_target(stored.map(Arc::unwrap_or_clone), settings),
        Err(problem) => return (RestoreTestStatus::default(), Some(*problem)),
    };
    let claim = tests.claim.as_ref().filter(|claim| claim.is_alive(cluster, now_ms()));
    let status = RestoreTestStatus {
        last_passed_at: tests.passed_at_ms.map(|at_ms| at_ms / 1000),
        restore_seconds: tests.restore_ms.map(|ms| ms.div_ceil(1000)),
        failure: tests.failure.as_ref().map(|(_, message)| message.clone()),
        is_overdue: settings.is_enabled && tests.is_overdue(settings.enabled_at_ms, now_ms()),
        running: claim.map(|claim| RunningRestoreTest {
            node: claim.name.clone(),
            started_at: claim.started_at_ms / 1000,
            progress: claim.progress.clone(),
        }),
        answered: tests.answered,
    };
    let warning = match (&status.failure, tests.passed_at_ms) {
        _ if !settings.is_enabled => None,
        (Some(failure), _) => Some(Problem::new(
            ProblemCode::TestRestoreFailed,
            format!(
                "the backups may not be restorable: the last test restore failed. If the target is damaged, run `hasup \
             backup now --full`; then `hasup backup verify`. {}",
                failure.replace('\n', " | ")
            ),
        )),
        (None, passed_at_ms) => status.is_overdue.then(|| {
            let since = format_utc(passed_at_ms.unwrap_or(settings.enabled_at_ms));
            let message = format!("no test restore has passed since {since}. Run `hasup backup verify`");
            Problem::new(ProblemCode::TestRestoreOverdue, message)
        }),
    };
    (status, warning)
}

/// Asks for a test. The request survives the death of any node.
pub(super) async fn request(cluster: &Cluster) -> Result<BackupRequested, ApiError> {
    let state = cluster.store.read().await?;
    let settings = state.record::<BackupSettings>()?;
    let settings = settings.ok_or_else(no_target_error)?;
    if BackupResults::of(&state, &settings)?.runs.last_success.is_none() {
        return Err(refusal_error("There is no complete backup to test yet. `hasup backup status` shows why"));
    }
    let number = AtomicU64::new(0);
    let request = |tests: &mut RestoreTests| {
        tests.requested += 1;
        number.store(tests.requested, Ordering::Relaxed);
        Ok(())
    };
    RestoreTests::update(cluster, &settings, request).await?;
    let message = "A test restore is requested. `hasup backup status` shows the progress".to_owned();
    Ok(BackupRequested { message, request: Some(number.into_inner()), changed: true })
}

/// Returns whether this node is a standby, or is active and has none. An in-place restore goes first, as it needs the
/// disk space.
fn may_test(parts: &BackupParts, state: &ReplicatedState) -> bool {
    if latest_restore(state).is_ok_and(|restore| restore.is_some_and(|it| it.is_running())) {
        return false;
    }
    let cluster = &parts.cluster;
    let is_standby =
        |node: NodeId| cluster.current_heartbeat_report(node).is_some_and(|it| it.state == NodeState::Standby);
    if !parts.role.current().is_active_at(boot_now()) {
        return cluster.local_node.holds_data() && is_standby(cluster.local_node.me);
    }
    !state.members.iter().any(|(node, member)| member.capabilities().holds_data && is_standby(*node))
}

/// Returns whether a test must wait for a major upgrade, or for the first backup after it. It would otherwise slow down
/// the conversion, or fail although nothing is wrong.
fn awaits_upgrade(state: &ReplicatedState, settings: &BackupSettings, results: &BackupResults) -> bool {
    let Ok(Some(upgrade)) = latest_upgrade(state) else { return false };
    let has_backup = |catalog: DatabaseCatalog| catalog.backups.iter().any(|backup| backup.stanza == catalog.stanza());
    let lacks_backup =
        || CatalogRecord::of_current_database(state, settings).is_ok_and(|it| !it.is_some_and(has_backup));
    let is_backup_expected = upgrade.committed.is_some() && settings.is_enabled && results.runs.failure.is_none();
    upgrade.is_uncommitted() || upgrade.is_being_applied() || (is_backup_expected && lacks_backup())
}

/// Runs each test that is due and that this node can claim.
pub(super) async fn run_tests(parts: Arc<BackupParts>) {
    let (cluster, mut records) = (&parts.cluster, parts.cluster.store.records());
    while records.wait_for(|applied| applied.state.record_index::<BackupSettings>() != 0).await.is_ok() {
        sleep(POLL_INTERVAL).await;
        let state = cluster.store.state();
        let Ok(Some(settings)) = state.record::<BackupSettings>() else { continue };
        // The status reports an unreadable record.
        let (Ok(results), Ok(tests)) = (BackupResults::of(&state, &settings), state.record()) else { continue };
        let tests = RestoreTests::for_target(tests, &settings);
        // This node runs no test now. The others honor its claim as long as it is reachable, although it may never
        // continue the test, for example because it has become active.
        let is_own = |claim: &TestClaim| claim.node == cluster.local_node.me;
        if tests.claim.as_ref().is_some_and(is_own) {
            let release = |tests: &mut RestoreTests| {
                tests.interruptions += u32::from(tests.claim.take_if(|claim| is_own(claim)).is_some());
                Ok(())
            };
            let _retried = RestoreTests::update(cluster, &settings, release).await;
            continue;
        }
        let Some(backup) = results.runs.last_success else { continue };
        let is_open = |tests: &RestoreTests| {
            let is_held = |claim: &TestClaim| claim.is_alive(cluster, now_ms());
            let is_due = settings.is_enabled && tests.is_due(backup.finished_at_ms, now_ms());
            (is_due || tests.requested > tests.answered) && !tests.claim.as_ref().is_some_and(is_held)
        };
        if is_open(&tests) && may_test(&parts, &state) && !awaits_upgrade(&state, &settings, &results) {
            // Another node was faster, or the store is unavailable. The next round looks again.
            let _retried = claim_and_test(&parts, &settings, is_open).await;
        }
    }
}

async fn claim_and_test(
    parts: &BackupParts,
    settings: &BackupSettings,
    is_open: impl Fn(&RestoreTests) -> bool,
) -> Result<(), ApiError> {
    let (cluster, started_at_ms) = (&parts.cluster, now_ms());
    let (node, name) = (cluster.local_node.me, cluster.local_node.name.to_string());
    let lost = || refusal_error("another node has claimed the test restore");
    let progress = Mutex::new(RestoreStep::new("starting", None));
    let claim = |tests: &mut RestoreTests| {
        is_open(tests).then_some(()).ok_or_else(lost)?;
        tests.interruptions += u32::from(tests.claim.is_some());
        let (name, request, progress) = (name.clone(), tests.requested, progress.lock().clone());
        tests.claim = Some(TestClaim { node, name, request, started_at_ms, renewed_at_ms: now_ms(), progress });
        Ok(())
    };
    RestoreTests::update(cluster, settings, claim).await?;
    let claimed = RestoreTests::for_target(cluster.store.read().await?.record()?, settings);
    let is_own = |claim: &&mut TestClaim| (claim.node, claim.started_at_ms) == (node, started_at_ms);
    let renew = async {
        let (mut sent, mut sent_at) = (progress.lock().clone(), Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            if *progress.lock() == sent && sent_at.elapsed() < RENEWAL_INTERVAL {
                continue;
            }
            (sent, sent_at) = (progress.lock().clone(), Instant::now());
            let renewal = |tests: &mut RestoreTests| {
                let claim = tests.claim.as_mut().filter(is_own).ok_or_else(lost)?;
                (claim.renewed_at_ms, claim.progress) = (now_ms(), sent.clone());
                Ok(())
            };
            // A failover makes the store unavailable for a moment, which does not harm the test.
            if let Err(error) = RestoreTests::update(cluster, settings, renewal).await
                && error.code == lost().code
            {
                return error;
            }
        }
    };
    let (report, mut copy) = (|step: &str, percent| *progress.lock() = RestoreStep::new(step, percent), None);
    let mut findings = Findings::default();
    let result = match claimed.interruptions {
        INTERRUPTIONS_MAX.. => Ok(Err(format!("it was interrupted {INTERRUPTIONS_MAX} times, as its node stopped"))),
        _ => tokio::select! {
            result = test(parts, &claimed, &mut copy, &mut findings, &report) => Ok(result),
            error = renew => Err(error),
        },
    };
    if let Some(copy) = copy {
        copy.remove().await;
    }
    let result = result?.map_err(|message| format!("{name}: {message}"));
    match &result {
        Ok(restore_ms) => tracing::info!(restore_ms, "the test restore has passed"),
        Err(error) => tracing::warn!(error, "the test restore has failed"),
    }
    let finish = |tests: &mut RestoreTests| {
        let request = tests.claim.as_mut().filter(is_own).ok_or_else(lost)?.request;
        tests.record_result(request, result.clone(), now_ms());
        // The status reports an unreadable record.
        let last_backup = BackupResults::of(&cluster.store.state(), settings).ok().and_then(|it| it.runs.last_success);
        if let Some(backup) = last_backup {
            tests.repeat_if_outdated(started_at_ms, backup.finished_at_ms);
        }
        tests.passed_backup = findings.passed_backup.clone().or(tests.passed_backup.take());
        tests.older_backup_at_ms = findings.older_backup_at_ms.unwrap_or(tests.older_backup_at_ms);
        if let Some(checksums) = &findings.checksums {
            tests.checksums = checksums.clone();
        }
        Ok(())
    };
    loop {
        match RestoreTests::update(cluster, settings, finish).await {
            Err(error) if error.code != lost().code => sleep(POLL_INTERVAL).await,
            recorded => return recorded,
        }
    }
}

/// Tests the backups. Returns the milliseconds that a restore of the newest ones takes.
async fn test(
    parts: &BackupParts,
    tests: &RestoreTests,
    copy: &mut Option<RestoredCopy>,
    findings: &mut Findings,
    progress: ProgressSink<'_>,
) -> Result<u64, String> {
    let target = parts.target.require().await.map_err(|error| error.message)?;
    super::probe::check_marker(&parts.cluster, &target).await?;
    progress("reading the backup of the keys", None);
    let started = Instant::now();
    super::keys::verify_newest(&target.storage).await.map_err(|error| format_error_chain(&error))?;
    progress("reading the backup of the files", None);
    super::files::verify_newest(&target.storage).await.map_err(|error| format_error_chain(&error))?;
    let mut took = started.elapsed();
    if parts.cluster.local_node.has_database {
        took += test_database(parts, &target, tests, copy, findings, progress).await?;
    }
    Ok(u64::try_from(took.as_millis()).unwrap_or(u64::MAX))
}

async fn test_database(
    parts: &BackupParts,
    target: &OpenTarget,
    tests: &RestoreTests,
    copy: &mut Option<RestoredCopy>,
    findings: &mut Findings,
    progress: ProgressSink<'_>,
) -> Result<Duration, String> {
    progress("archiving the latest WAL", None);
    // A failure to archive has its own warning, and what the archive holds can be tested all the same.
    let _reported = parts.archiver.flush(FLUSH_TIMEOUT).await;
    // A restore on new machines has only the target's catalog, so that one is tested.
    let catalog = hasup_restore::catalog::download(&target.storage).await.map_err(|error| error.to_string())?;
    let catalog = catalog.ok_or("the target has lost its catalog of backups")?;
    let known = CatalogRecord::of(&parts.cluster.store.state(), &target.settings).map_err(|error| error.to_string())?;
    let newest = async {
        if known.is_some_and(|known| known.current_backups().next().is_none()) {
            return Err("the archive does not continue any backup, so the current data cannot be restored".to_owned());
        }
        let plan = catalog.plan_restore(None).map_err(|error| error.to_string())?;
        restore_and_read(parts, target, &plan, copy, progress).await.map(|took| (plan.backup, took))
    };
    let newest = newest.await;
    findings.passed_backup = newest.as_ref().ok().map(|(backup, _)| (backup.stanza, backup.label.clone()));

    progress("verifying the checksums in the target", None);
    let checksums = inspection::read_checksums(target, &catalog).await.map_err(|error| format_error_chain(&error));
    findings.checksums = checksums.clone().ok();
    let ((newest, took), checksums) = (newest?, checksums?);
    if checksums.has_damage_beyond(&catalog.checksums) {
        return Err("files in the target have a wrong checksum. `hasup backup list` shows what is left".to_owned());
    }

    let listed = Inspection::take(&parts.cluster, target, catalog).await.map_err(|error| format_error_chain(&error))?;
    let mut catalog = listed.catalog();
    // An operator may remove the programs of a former major version before its backups have expired.
    for (stanza, major) in catalog.former_majors.clone() {
        if programs::find(parts.database.postgres.programs(), Some(major)).await.is_err() {
            catalog.forget_stanza(stanza);
        }
    }
    if let Some(plan) = plan_older(&catalog, &newest, tests.older_backup_at_ms) {
        restore_and_read(parts, target, &plan, copy, progress).await?;
        tracing::info!(label = plan.backup.label, "an older backup restores");
        findings.older_backup_at_ms = Some(plan.backup.finished_at_ms);
    }
    Ok(took)
}

/// Plans the restore of the first listed backup before `newest` that ended after `after_ms`, or else of the oldest. It
/// replays only the backup's own WAL.
fn plan_older(catalog: &DatabaseCatalog, newest: &DatabaseBackup, after_ms: u64) -> Option<RestorePlan> {
    let ranges = catalog.ranges();
    let ends = catalog.backups.iter().map(|backup| backup.finished_at_ms).filter(|at| *at < newest.finished_at_ms);
    let ends = ends.filter(|at| ranges.iter().any(|range| (range.from_ms..=range.until_ms).contains(at)));
    let plans = ends.filter_map(|at| catalog.plan_restore(Some(at)).ok());
    let plan = plans.min_by_key(|plan| (plan.backup.finished_at_ms <= after_ms, plan.backup.finished_at_ms))?;
    // Unlike the time, the LSN does not depend on a clock.
    Some(RestorePlan { point: Some(WalPoint::Lsn(plan.backup.stop_lsn)), ..plan })
}

/// Restores `plan`, verifies the checksums of its pages and reads all rows. Returns the time that the restore took.
async fn restore_and_read(
    parts: &BackupParts,
    target: &OpenTarget,
    plan: &RestorePlan,
    slot: &mut Option<RestoredCopy>,
    progress: ProgressSink<'_>,
) -> Result<Duration, String> {
    let run = async {
        let (copy, started) = (slot.insert(prepare_copy(parts, plan, true).await?), Instant::now());
        copy.restore(&target.engine, plan, progress).await?;
        let took = started.elapsed();
        progress("verifying checksums", None);
        copy.verify_checksums().await?;
        copy.start().await?;
        copy.read_everything(progress).await.map(|()| took)
    };
    let result = run.await.map_err(|error| format!("backup {}: {error}", plan.backup.label));
    if let Some(copy) = slot.take() {
        copy.remove().await;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_run_weekly_and_sooner_after_a_failure() {
        let (mut tests, backup) = (RestoreTests::default(), 100 * DAY_MS);
        assert!(!tests.is_due(backup, backup + 1) && tests.is_due(backup, backup + HOUR_MS));
        assert!(!tests.is_overdue(backup, backup + 8 * DAY_MS) && tests.is_overdue(backup, backup + 10 * DAY_MS));
        let now = backup + 2 * DAY_MS;
        tests.record_result(0, Ok(1), now);
        assert!(!tests.is_due(now + DAY_MS, now + 6 * DAY_MS) && tests.is_due(backup, now + 7 * DAY_MS));
        assert!(!tests.is_overdue(backup, now + 8 * DAY_MS) && tests.is_overdue(backup, now + 10 * DAY_MS));
        tests.record_result(0, Err("damaged".to_owned()), now);
        assert!(!tests.is_due(backup, now + HOUR_MS));
        assert!(tests.is_due(backup, now + DAY_MS) && tests.is_due(now + 1, now + 2));
    }

    #[test]
    fn failed_test_is_repeated_if_a_backup_has_ended_while_it_ran() {
        let is_repeated = |result: Result<u64, String>, backup_at_ms| {
            let mut tests = RestoreTests { requested: 1, ..RestoreTests::default() };
            tests.record_result(1, result, 2000);
            tests.repeat_if_outdated(1000, backup_at_ms);
            tests.requested > tests.answered || tests.is_due(backup_at_ms, 3000)
        };
        let after_failure = [999, 1000, 2000, 2001].map(|at_ms| is_repeated(Err("no backup".to_owned()), at_ms));
        assert_eq!(after_failure, [false, true, true, true]);
        assert!(!is_repeated(Ok(1), 1500));
    }
}
