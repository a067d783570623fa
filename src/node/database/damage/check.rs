//! The check of all pages of this node's database, weekly and on request. Nodes take turns.
//!
//! A check reads files and holds nothing in PostgreSQL, so no failover, switchover or shutdown waits for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::page_check::{DamagedFile, NodePageCheck, PageCheckActivity, PageCheckResult, PageChecks};
use hasup_api::response::ApiResponse;
use hasup_base::sys::clock::wall_now;
use hasup_base::types::{DataIncarnation, Lsn};
use hasup_ha::record::Member;
use hasup_postgres::pages::{RelationFile, catalog};
use tokio::time::{Instant, sleep, timeout};

use super::essential::check_essential_files;
use super::inspector::{FileInspector, InspectionError, comparable_nodes};
use super::peer::{self, PageRequest};
use super::{FinishedCheck, intact_incarnation, other_data_nodes};
use crate::cluster::errors::{ApiResult, format_error_chain, refusal_error};
use crate::cluster::major_upgrade::require_not_held_back;
use crate::cluster::operations::held_back_node;
use crate::cluster::{Cluster, find_member};
use crate::database::LocalDatabase;

/// The time from the end of one check to the next.
const CHECK_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// The time from the first failed check to the next, and from the daemon's start to the first scheduled one.
const RETRY_DELAY: Duration = Duration::from_secs(3600);
/// The factor by which that time grows with each further failure, as each attempt reads the whole database.
const RETRY_FACTOR: u32 = 4;
const SCHEDULE_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which a due check looks whether it may start.
const TURN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Handles `hasup postgres verify`: reports the checks of `only` or of all data nodes, after requesting a new one if
/// `starts_check`.
pub(crate) async fn query_checks(
    cluster: &Cluster,
    database: &LocalDatabase,
    only: Option<&str>,
    starts_check: bool,
) -> ApiResult {
    let state = cluster.store.state();
    let only = only.map(|name| find_member(&state, name)).transpose()?;
    if let Some(witness) = only.filter(|member| !member.capabilities().holds_database) {
        return Err(refusal_error(format!("{} is a witness and holds no database. Nothing was done", witness.name)));
    }
    if let Some(member) = only {
        require_not_held_back(&state, member.id, "its pages are not checked")?;
    }

    let held_back = held_back_node(&state);
    let members = state.members.values().filter(|it| it.capabilities().holds_database && Some(it.id) != held_back);
    let members = members.filter(|member| only.is_none_or(|only| only.id == member.id));
    let nodes = join_all(members.map(|member| query_node(cluster, database, member, starts_check))).await;
    Ok(ApiResponse::PageChecks(PageChecks { nodes }))
}

async fn query_node(cluster: &Cluster, database: &LocalDatabase, member: &Member, starts_check: bool) -> NodePageCheck {
    let response = peer::call_any(cluster, database, member.id, &PageRequest::Status { starts_check }).await;
    response.unwrap_or_else(|error| NodePageCheck {
        node: member.name.to_string(),
        result: PageCheckResult::Unchecked,
        message: Some(error.message),
        checked_at: None,
        activity: PageCheckActivity::Idle,
        percent: None,
        damage: Vec::new(),
    })
}

/// Returns whether the schedule calls for a check at `now`, in Unix seconds, on a daemon that has run for `uptime`.
/// `failures` is the number of consecutive checks that have failed in that time.
fn is_scheduled(last: Option<&FinishedCheck>, failures: u32, now: u64, uptime: Duration) -> bool {
    let retry_delay = RETRY_DELAY.saturating_mul(RETRY_FACTOR.saturating_pow(failures.saturating_sub(1)));
    let is_old = |last: &FinishedCheck| {
        let interval = if last.has_failed { retry_delay.min(CHECK_INTERVAL) } else { CHECK_INTERVAL };
        // A clock that was far ahead must not suspend the checks.
        now.abs_diff(last.at) >= interval.as_secs()
    };
    uptime >= RETRY_DELAY && last.is_none_or(is_old)
}

/// Runs each check when it is due. Runs until the node stops.
pub(crate) async fn run_checks(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    let register = &database.damage;
    let started_at = Instant::now();
    let mut failures = 0;
    loop {
        let record = register.snapshot();
        let is_due = record.is_check_requested
            || is_scheduled(record.last_check.as_ref(), failures, wall_now().as_secs(), started_at.elapsed());
        let incarnation = intact_incarnation(&cluster).filter(|current| record.incarnation == Some(*current));

        match incarnation {
            Some(incarnation) if is_due => {
                *register.activity.lock() = (PageCheckActivity::Waiting, 0);
                if is_own_turn(&cluster).await {
                    run_and_record(&cluster, &database, incarnation).await;
                    let has_failed = register.snapshot().last_check.is_some_and(|check| check.has_failed);
                    failures = if has_failed { failures + 1 } else { 0 };
                    *register.activity.lock() = (PageCheckActivity::Idle, 0);
                } else {
                    sleep(TURN_POLL_INTERVAL).await;
                }
            }
            _ => {
                *register.activity.lock() = (PageCheckActivity::Idle, 0);
                let pause = if is_due { TURN_POLL_INTERVAL } else { SCHEDULE_POLL_INTERVAL };
                let _elapsed = timeout(pause, register.check_requested.notified()).await;
            }
        }
    }
}

/// Returns whether no other node runs a check, or waits with a lower id. Two checks at once would only cost more, so a
/// node that does not respond holds up nothing.
async fn is_own_turn(cluster: &Cluster) -> bool {
    for node in comparable_nodes(cluster) {
        let status = peer::call::<NodePageCheck>(cluster, node, &PageRequest::Status { starts_check: false }).await;
        match status.map(|status| status.activity) {
            Ok(PageCheckActivity::Running) => return false,
            Ok(PageCheckActivity::Waiting) if node < cluster.local_node.me => return false,
            Ok(PageCheckActivity::Waiting | PageCheckActivity::Idle) | Err(_) => {}
        }
    }
    true
}

async fn run_and_record(cluster: &Cluster, database: &LocalDatabase, incarnation: DataIncarnation) {
    let register = &database.damage;
    *register.activity.lock() = (PageCheckActivity::Running, 0);
    // A request that arrives from now on gets a check of its own, as this one may have passed the page in question.
    register.update(|record| {
        record.is_check_requested = false;
        record.is_check_unfinished = true;
    });
    let before = register.snapshot();
    tracing::info!("checking the pages of the database");

    let mut run = CheckRun { cluster, database, incarnation, damaged: BTreeSet::new() };
    let outcome = run.check_everything().await;
    if intact_incarnation(cluster) != Some(incarnation) {
        return;
    }

    let has_failed = outcome.is_err();
    let omission = match &outcome {
        Ok(Coverage { has_checksums: false, .. }) => Some(
            "the database has no data checksums, so only the lengths of files and the headers of pages were checked"
                .to_owned(),
        ),
        Ok(Coverage { is_compared: false, .. }) if !other_data_nodes(cluster).is_empty() => {
            Some("the checksums are right, but no other node was available to compare the files with".to_owned())
        }
        Ok(_) => None,
        Err(error) => Some(format!("the check was incomplete: {}", format_error_chain(error))),
    };
    tracing::info!(damaged_files = run.damaged.len(), omission, "the check of pages has ended");

    register.update(|record| {
        // Only the monitor ends findings. No proof from another node means nothing, as it may have lost the page too.
        if !has_failed {
            record.unlocated.retain(|name, at| before.unlocated.get(name) != Some(at));
        }
        record.is_check_unfinished = false;
        record.last_check = Some(FinishedCheck { at: wall_now().as_secs(), omission, has_failed });
    });
}

/// The kinds of damage that a complete check was able to find.
#[derive(Debug, Clone, Copy)]
struct Coverage {
    has_checksums: bool,
    /// Whether another node was available to prove lost pages.
    is_compared: bool,
}

/// One running check.
struct CheckRun<'a> {
    cluster: &'a Cluster,
    database: &'a LocalDatabase,
    incarnation: DataIncarnation,
    /// The paths of the damaged files that this check has found.
    damaged: BTreeSet<String>,
}

impl CheckRun<'_> {
    /// Checks every file, even after an error about one of them, and returns the first error.
    async fn check_everything(&mut self) -> Result<Coverage, InspectionError> {
        let postgres = &self.database.postgres;
        let inspector = FileInspector::new(self.cluster, self.database).await?;
        catalog::require_standard_sizes(postgres).await?;
        let flushed = catalog::flushed_position(postgres).await?;
        let mut is_compared = !comparable_nodes(self.cluster).is_empty();

        let mut short = check_essential_files(self.cluster, self.database).await?;
        let mut failure = inspector.record_short_files(&mut short).await.err();
        self.damaged.extend(short.into_iter().map(|damage| damage.path));

        for name in catalog::list_open_databases(postgres).await? {
            if let Err(error) = self.check_expected_files(&inspector, &name).await {
                // The database may have been dropped, renamed or closed meanwhile.
                let is_open = catalog::list_open_databases(postgres).await?.contains(&name);
                failure = failure.or(is_open.then_some(error));
            }
        }

        let files = inspector.list_files().await?;
        let total: u64 = files.values().copied().map(u64::from).sum();
        let mut done = 0;
        for (file, blocks) in files {
            if intact_incarnation(self.cluster) != Some(self.incarnation) {
                return Err(InspectionError::NotReplicating(self.cluster.local_node.name.to_string()));
            }

            match check_file(&inspector, &file, flushed).await {
                Ok(None) => {}
                Ok(Some(damage)) => {
                    self.database.damage.update(|record| record.set_file(&file.path(), Some(damage)));
                    self.damaged.insert(file.path());
                }
                Err(error) => failure = failure.or(Some(error)),
            }

            done += u64::from(blocks);
            *self.database.damage.activity.lock() = (PageCheckActivity::Running, done * 100 / total.max(1));
        }

        is_compared &= !comparable_nodes(self.cluster).is_empty();
        failure.map_or(Ok(Coverage { has_checksums: inspector.has_checksums, is_compared }), Err)
    }

    /// Records the files that the catalog of the database `name` lists and that are missing, even if no node has them.
    async fn check_expected_files(&mut self, inspector: &FileInspector<'_>, name: &str) -> Result<(), InspectionError> {
        let (expected, mut failure) = match catalog::list_expected_files(&self.database.postgres, name).await {
            Ok(expected) => (expected, None),
            Err(error) => (Vec::from_iter(catalog::missing_file_of(&error)), Some(InspectionError::from(error))),
        };

        for file in expected {
            if inspector.count_blocks(&file).await?.is_some() {
                continue;
            }
            match inspector.check_length(&file).await {
                Ok(None) => {}
                Ok(Some(damage)) => {
                    self.database.damage.update(|record| record.set_file(&file.path(), Some(damage)));
                    self.damaged.insert(file.path());
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(()), Err)
    }
}

async fn check_file(
    inspector: &FileInspector<'_>,
    file: &RelationFile,
    flushed: Lsn,
) -> Result<Option<DamagedFile>, InspectionError> {
    let scan = inspector.scan(file).await?;
    if let Some(damage) = inspector.confirm_after_checkpoint(file, &scan.invalid).await? {
        return Ok(Some(damage));
    }
    inspector.check_zeroed(file, scan.zeroed, flushed).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_is_due_weekly_and_an_hour_after_a_failure() {
        const HOUR: u64 = 3600;
        const NOW: u64 = 1000 * HOUR;
        let ended = |at, has_failed| Some(FinishedCheck { at, omission: None, has_failed });
        let rows = [
            (None, 0, false),
            (None, 1, true),
            (ended(NOW - 167 * HOUR, false), 500, false),
            (ended(NOW - 168 * HOUR, false), 500, true),
            (ended(NOW - 168 * HOUR, false), 0, false),
            (ended(NOW - HOUR + 1, true), 500, false),
            (ended(NOW - HOUR, true), 500, true),
            (ended(NOW + 9000 * HOUR, false), 500, true),
        ];
        for (last, uptime_hours, is_due) in rows {
            assert_eq!(
                is_scheduled(last.as_ref(), 1, NOW, Duration::from_secs(uptime_hours * HOUR)),
                is_due,
                "{last:?}"
            );
        }
    }

    #[test]
    fn repeated_failures_delay_the_next_check_up_to_a_week() {
        let failed = FinishedCheck { at: 0, omission: None, has_failed: true };
        for (failures, hours) in [(0, 1), (1, 1), (2, 4), (3, 16), (4, 64), (5, 168), (u32::MAX, 168)] {
            let is_due = |now| is_scheduled(Some(&failed), failures, now, CHECK_INTERVAL);
            assert_eq!([hours * 3600 - 1, hours * 3600].map(is_due), [false, true], "{failures}");
        }
    }
}
