//! Derives the status and the warnings of the backups from the store's records, so that all nodes show the same.

use std::sync::Arc;

use hasup_api::backup::{BackupRunInfo, BackupStatus, RunningBackup, TimeRange};
use hasup_api::problem::{Problem, ProblemCode, messages_of};
use hasup_api::status::duration_millis;
use hasup_backup::catalog::{DatabaseCatalog, Stanza, format_utc};
use hasup_backup::schedule::{self, BACKUP_AGE_MAX_MS, BackupPolicy};
use hasup_base::gate::Gate;
use hasup_base::types::units::format_seconds;
use hasup_store::tables::ReplicatedState;
use jiff::tz::TimeZone;

use super::now_ms;
use super::records::{BackupResults, BackupSettings, CatalogRecord, RecordCache};
use super::runner::{BackupRunner, full_backup_state};
use super::verify::{self, RestoreTests};
use crate::cluster::Cluster;
use crate::cluster::operations::latest_upgrade;
use crate::cluster::site::has_receiver;

/// The time beyond the configured delay after which the archive counts as behind. It allows for a failover.
const ARCHIVE_LAG_TOLERANCE_MS: u64 = 60_000;
/// The age from which the last listing of the target proves nothing.
const LISTING_AGE_MAX_MS: u64 = 24 * 3_600_000;

/// Builds the [`BackupStatus`].
pub(crate) struct BackupHealth {
    cluster: Arc<Cluster>,
    runner: Arc<BackupRunner>,
    settings: RecordCache<BackupSettings>,
    results: RecordCache<BackupResults>,
    catalog: RecordCache<CatalogRecord>,
    tests: RecordCache<RestoreTests>,
    /// The system's time zone when the daemon started. Looking it up may read files.
    zone: TimeZone,
}

impl BackupHealth {
    pub(super) fn new(cluster: &Arc<Cluster>, runner: &Arc<BackupRunner>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            runner: Arc::clone(runner),
            settings: RecordCache::default(),
            results: RecordCache::default(),
            catalog: RecordCache::default(),
            tests: RecordCache::default(),
            zone: TimeZone::system(),
        }
    }

    /// Returns the state of the backups, or `None` if they were never enabled. Does no I/O.
    pub(crate) fn status(&self, state: &ReplicatedState) -> Option<BackupStatus> {
        let read =
            || Ok::<_, Box<Problem>>((self.settings.get(state)?, self.results.get(state)?, self.catalog.get(state)?));
        let (settings, results, catalog) = match read() {
            Ok((settings, results, catalog)) => (settings?, results, catalog),
            Err(problem) => {
                let problems = vec![*problem];
                return Some(BackupStatus { warnings: messages_of(&problems), problems, ..BackupStatus::default() });
            }
        };
        let results = results.filter(|results| results.target_id == settings.target_id).unwrap_or_default();
        let catalog = catalog.as_ref().filter(|record| record.target_id == settings.target_id).map(|it| &it.catalog);
        let has_database = self.cluster.local_node.has_database;
        let has_stopped = catalog.and_then(|catalog| catalog.spans.last()).is_some_and(|span| span.shutdown.is_some());
        let upgrade = has_stopped.then(|| latest_upgrade(state).ok()?).flatten();
        let pause_ms = upgrade.map_or(0, |upgrade| duration_millis(upgrade.order.max_pause));
        let facts = Facts { settings: &settings, results: &results, catalog, has_database, pause_ms, now_ms: now_ms() };

        let promoted = state.assignment.as_ref().map(|assignment| assignment.promoted);
        let running = results.running.as_ref().filter(|run| settings.is_enabled && Some(run.promoted) == promoted);
        let full = full_backup_state(has_database, catalog);
        let (next_ms, _) = schedule::next_run(&settings.policy, &results.runs, full, facts.now_ms, &self.zone);
        let mut warnings = facts.warnings();
        if settings.is_enabled && results.runs.failure.is_none() && results.archive_failure.is_none() {
            warnings.extend(super::keys::failure_warning(state, &settings));
        }
        for (node, problem) in results.node_problems.iter().filter(|_| settings.is_enabled) {
            // The warnings above cover the node that makes the backups.
            let is_covered = !warnings.is_empty() && state.assignment.as_ref().is_some_and(|it| it.node == *node);
            let name = state.members.get(node).filter(|_| !is_covered).map(|member| &member.name);
            warnings.extend(name.map(|name| {
                let message = format!("backups cannot run on {name}, as they must while it is active: {problem}");
                Problem::new(ProblemCode::BackupNodeUnfit, message).on_node(name)
            }));
        }
        warnings.extend(facts.downgrade_warnings(state));
        warnings.extend(settings.is_enabled.then(|| super::files::unsaved_key_warning(state, &settings)).flatten());
        let (mut test, test_warning) = verify::status(&self.cluster, self.tests.get(state), &settings);
        warnings.extend(test_warning);
        // A site that does not write makes no backups, and only needs to be able to.
        let is_suspended = has_receiver(state);
        if is_suspended {
            warnings.retain(|it| matches!(it.code, ProblemCode::BackupNodeUnfit | ProblemCode::RecoveryKeyUnsaved));
            test.is_overdue = false;
        }
        let is_archiving = settings.is_enabled && facts.archive_warning().is_none();
        // Without a Raft leader, nothing could record that archiving has stopped.
        let is_known = !is_archiving || self.cluster.store.leader_contact().leader.is_some();
        Some(BackupStatus {
            enabled: settings.is_enabled,
            target: Some(settings.location.to_string()),
            encrypted_with: settings.passphrase_id().map(|id| id.recovery_key_id.clone()),
            schedule: describe_schedule(&settings.policy, has_database),
            last_backup: results.runs.last_success.map(|run| BackupRunInfo {
                kind: run.kind.as_str().to_owned(),
                started_at: run.started_at_ms / 1000,
                finished_at: run.finished_at_ms / 1000,
            }),
            failure: results.runs.failure.as_ref().map(|failure| format!("{}: {}", failure.node, failure.message)),
            running: running.map(|run| RunningBackup {
                kind: run.kind.as_str().to_owned(),
                node: run.node.clone(),
                started_at: run.started_at_ms / 1000,
                progress: self.runner.progress().filter(|_| run.node == self.cluster.local_node.name.as_str()),
            }),
            next_backup_at: (settings.is_enabled && !is_suspended).then_some(next_ms / 1000),
            answered: results.runs.answered,
            in_place_restore: super::in_place::status(state),
            archived_until: facts.archived_until_ms().map(|until_ms| until_ms / 1000),
            is_archiving: (has_database && is_known && !is_suspended).then_some(is_archiving),
            restorable: catalog.map(restorable_ranges).unwrap_or_default(),
            listed_at: catalog.and_then(|catalog| catalog.listed_at_ms).map(|at_ms| at_ms / 1000),
            checksums_read_at: catalog.and_then(|catalog| catalog.checksums.read_at_ms).map(|at_ms| at_ms / 1000),
            test,
            warnings: messages_of(&warnings),
            problems: warnings,
        })
    }
}

/// The inputs from which the warnings follow.
struct Facts<'a> {
    settings: &'a BackupSettings,
    results: &'a BackupResults,
    catalog: Option<&'a DatabaseCatalog>,
    has_database: bool,
    /// The time for which a major upgrade may keep the database stopped after the archive's end.
    pause_ms: u64,
    now_ms: u64,
}

impl Facts<'_> {
    fn archived_until_ms(&self) -> Option<u64> {
        Some(self.catalog?.spans.last()?.until_ms)
    }

    fn warnings(&self) -> Vec<Problem> {
        if !self.settings.is_enabled {
            return Vec::new();
        }
        let newest = self.catalog.and_then(|catalog| catalog.current_backups().last());
        // A new stanza does not reopen a gap that a backup in a former one has closed.
        let former = self.catalog.and_then(|catalog| catalog.backups.iter().rfind(|it| it.stanza != catalog.stanza()));
        let closing = newest.or(former);
        let gap = self.results.gap.as_ref().filter(|gap| closing.is_none_or(|it| it.finished_at_ms < gap.at_ms));
        let gap = gap.map(|gap| {
            format!(
                "{}. No later time can be restored until the next full backup is complete. To allow for longer outages \
                 of the target, raise max_slot_wal_keep_size",
                gap.message
            )
        });
        let damage = newest.filter(|backup| backup.has_page_errors).map(|backup| {
            format!(
                "backup {} found data pages with a wrong checksum, so the database was damaged on the node that made \
                 it. Run `hasup postgres verify` to find the damaged nodes and tables",
                backup.label
            )
        });
        let repair = self.catalog.and_then(|catalog| catalog.repair.as_ref()).map(|reason| {
            format!(
                "a new full backup is needed, and starts by itself: {reason}. `hasup backup list` shows the times that \
                 can be restored meanwhile"
            )
        });
        let (run_code, run) = match self.backup_warning() {
            warning if self.results.runs.failure.is_some() => (ProblemCode::BackupFailed, warning),
            Some(warning) => (ProblemCode::BackupOverdue, Some(warning)),
            None => (ProblemCode::BackupUnlisted, self.listing_warning()),
        };
        let messages = [
            (ProblemCode::WalArchiveBehind, self.archive_warning()),
            (ProblemCode::WalArchiveGap, gap),
            (ProblemCode::BackupNeedsFull, repair),
            (run_code, run),
            (ProblemCode::BackupPageErrors, damage),
        ];
        messages.into_iter().filter_map(|(code, message)| Some(Problem::new(code, message?))).collect()
    }

    /// Returns a warning for each data node that was downgraded to a release that cannot use the target.
    fn downgrade_warnings(&self, state: &ReplicatedState) -> Vec<Problem> {
        let has_stanzas = self.catalog.is_some_and(|catalog| catalog.stanza() != Stanza::default());
        let (feature, gate) = match (&self.settings.encryption, has_stanzas) {
            (Some(_), _) => ("an encrypted target", Gate::BackupEncryption),
            (None, true) => ("a target with several stanzas", Gate::BackupStanzas),
            (None, false) => return Vec::new(),
        };
        let members = state.members.values().filter(|it| self.settings.is_enabled && it.capabilities().holds_data);
        members
            .filter(|member| !member.supports(gate))
            .map(|old| {
                let (name, version) = (&old.name, &old.version);
                let message = format!(
                    "backups stop while {name} is active, as its hasup {version} cannot use {feature}. Upgrade it"
                );
                Problem::new(ProblemCode::BackupNodeUnfit, message).on_node(name).named("release")
            })
            .collect()
    }

    fn listing_warning(&self) -> Option<String> {
        let listed_at_ms = self.catalog?.listed_at_ms?.max(self.settings.enabled_at_ms);
        (self.now_ms.saturating_sub(listed_at_ms) > LISTING_AGE_MAX_MS).then(|| {
            format!(
                "the backups were last seen in the target at {}, so it is unknown whether they can be restored. Run \
                 `hasup backup now`, which lists the target or says why it cannot",
                format_utc(listed_at_ms)
            )
        })
    }

    fn archive_warning(&self) -> Option<String> {
        let reached = self.archived_until_ms().unwrap_or_default().max(self.settings.enabled_at_ms);
        let consequence =
            "The nodes keep the WAL meanwhile, up to max_slot_wal_keep_size; after that, the archive gets a gap";
        if let Some(failure) = &self.results.archive_failure {
            let since = format_utc(reached);
            return Some(format!(
                "WAL has not been archived since {since}. {consequence}. {}: {}",
                failure.node, failure.message
            ));
        }
        let lag_ms = self.now_ms.saturating_sub(reached + self.pause_ms);
        let lag_max_ms = u64::from(self.settings.policy.wal_delay_seconds) * 1000 + ARCHIVE_LAG_TOLERANCE_MS;
        (self.has_database && lag_ms > lag_max_ms).then(|| {
            let (since, location) = (format_utc(reached), &self.settings.location);
            format!(
                "the WAL archive ends at {since}: {location} is too slow or does not respond, or no node is \
                 active. {consequence}"
            )
        })
    }

    fn backup_warning(&self) -> Option<String> {
        let runs = &self.results.runs;
        let last = runs.last_success.map(|run| run.finished_at_ms);
        let known = last.map_or_else(
            || "There is no complete backup".to_owned(),
            |at| format!("The last complete one is from {}", format_utc(at)),
        );
        if let Some(failure) = &runs.failure {
            return Some(format!(
                "the last backup failed. {known}. hasup retries by itself, or with `hasup backup now`. {}: {}",
                failure.node, failure.message
            ));
        }
        let age_ms = self.now_ms.saturating_sub(last.unwrap_or(self.settings.enabled_at_ms));
        (age_ms > BACKUP_AGE_MAX_MS)
            .then(|| format!("backups are overdue. {known}. `hasup backup status` shows whether one is running"))
    }
}

/// Returns the restorable periods in whole seconds, each of which can be restored.
pub(super) fn restorable_ranges(catalog: &DatabaseCatalog) -> Vec<TimeRange> {
    let ranges = catalog.ranges().into_iter();
    let ranges = ranges.map(|range| TimeRange { from: range.from_ms.div_ceil(1000), until: range.until_ms / 1000 });
    ranges.filter(|range| range.from <= range.until).collect()
}

/// Describes `policy` for operators.
pub(super) fn describe_schedule(policy: &BackupPolicy, has_database: bool) -> String {
    let days = |count: u32| if count == 1 { "1 day".to_owned() } else { format!("{count} days") };
    let daily = format!("daily at {:02}:{:02}", policy.minute_of_day / 60, policy.minute_of_day % 60);
    let kept = format!("kept for {}", days(policy.retention_days));
    if !has_database {
        return format!("{daily}, {kept}");
    }
    let full = if policy.full_every_days == 1 {
        "always full".to_owned()
    } else {
        format!("full every {}", days(policy.full_every_days))
    };
    format!("{daily}, {full}, WAL within {}, {kept}", format_seconds(policy.wal_delay_seconds.into()))
}

#[cfg(test)]
mod tests {
    use hasup_backup::catalog::{BackupKind, WalHistory};
    use hasup_backup::schedule::CompletedRun;
    use hasup_backup::target::Location;
    use hasup_base::types::{Lsn, Timeline};

    use super::*;

    #[test]
    fn silence_becomes_a_warning_although_nothing_has_failed() {
        let settings = BackupSettings {
            is_enabled: true,
            target_id: String::new(),
            location: Location::Directory { path: "/b".into() },
            encrypted_credentials: String::new(),
            policy: BackupPolicy::default(),
            enabled_at_ms: 0,
            encryption: None,
        };
        let mut results = BackupResults::default();
        results.runs.last_success =
            Some(CompletedRun { kind: BackupKind::Full, started_at_ms: 0, finished_at_ms: 5000 });
        let mut catalog = DatabaseCatalog::new(15, 16);
        catalog.start_span(&WalHistory { timeline: Timeline(1), ancestors: Vec::new() }, Lsn(0), 10_000);
        let warnings = |settings, has_database, now_ms| {
            let facts =
                Facts { settings, results: &results, catalog: Some(&catalog), has_database, pause_ms: 0, now_ms };
            facts.warnings().iter().map(|warning| warning.message[..19].to_owned()).collect::<Vec<_>>()
        };
        let late = BACKUP_AGE_MAX_MS + 5001;
        assert_eq!(warnings(&settings, true, 130_000), [""; 0]);
        assert_eq!(warnings(&settings, true, 130_001), ["the WAL archive end"]);
        assert_eq!(warnings(&settings, true, late), ["the WAL archive end", "backups are overdue"]);
        assert_eq!(warnings(&settings, false, late), ["backups are overdue"]);
        assert_eq!(warnings(&BackupSettings { is_enabled: false, ..settings.clone() }, true, late), [""; 0]);
    }
}
