//! Warnings for operators about the local PostgreSQL: collation mismatches, problematic settings, and settings with
//! which commits do not wait for a standby.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hasup_api::problem::{Problem, ProblemCode, messages_of};
use hasup_base::sys::clock::boot_now;
use hasup_base::types::BootTime;
use hasup_ha::condition::NodeCondition;
use hasup_postgres::config::validate::RejectedSetting;
use hasup_postgres::config::{cluster_settings, commit_settings, read_only, rejected_settings};
use hasup_postgres::node_local_files::base_backup_blockers;
use hasup_postgres::slots::capacity::{self, ReplicationUsage};
use hasup_postgres::wal::archive;
use hasup_postgres::{PgError, Postgres, tablespaces};
use parking_lot::Mutex;

use super::SQL_TIMEOUT;
use super::alarms::collations::CollationChecker;
use super::collation_comparison::CollationComparison;
use super::maintenance::Maintenance;
use super::requirements::RequirementsChecker;
use super::settings::PostgresStartSettingsValidator;
use super::tracker::PostgresStateTracker;
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::problem_source::{LastCheck, Observation};

/// The interval for querying PostgreSQL for warnings.
const WARNING_CHECK_INTERVAL: Duration = Duration::from_secs(15);
const WARNING_CHECK_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The number of consecutive failed attempts to query PostgreSQL for warnings after which the failure itself becomes a
/// warning, so that a caller waiting for the first result gets one.
const MAX_CHECK_FAILURES: u32 = 10;
/// The time for which the status reports that an `ALTER SYSTEM` setting was reverted.
const REVERTED_NOTE_DURATION: Duration = Duration::from_secs(600);
/// The time for which a disconnection of other WAL consumers is reported, unless `max_wal_senders` is raised.
const SENDER_SHORTAGE_DURATION: Duration = Duration::from_secs(300);

/// Returns the warnings about exhausted WAL senders and replication slots. `shortage_limit` is the `max_wal_senders` at
/// which other consumers were recently disconnected.
fn replication_limit_warnings(usage: ReplicationUsage, shortage_limit: Option<u64>) -> Vec<Problem> {
    let advice = |name: &str, limit: u64| {
        format!("raise the limit with `hasup postgres set {name}={}` and `hasup postgres restart`", limit * 2)
    };
    let mut warnings = Vec::new();
    // During minority writes, there are no WAL senders at all.
    if usage.senders >= usage.max_senders.max(1) || shortage_limit == Some(usage.max_senders) {
        let message = format!(
            "all {} WAL senders are or were just in use. Further consumers of WAL cannot connect, and hasup disconnects \
             the newest ones when its standbys need senders. Stop some consumers, or {}",
            usage.max_senders,
            advice("max_wal_senders", usage.max_senders)
        );
        warnings.push(Problem::new(ProblemCode::ReplicationSlot, message).named("max_wal_senders"));
    }
    if usage.slots >= usage.max_slots {
        let message = format!(
            "all {} replication slots are in use, so hasup may be unable to keep WAL for a node or for backups, and a \
             new node may not stream. Drop unused slots, or {}",
            usage.max_slots,
            advice("max_replication_slots", usage.max_slots)
        );
        warnings.push(Problem::new(ProblemCode::ReplicationSlot, message).named("max_replication_slots"));
    }
    warnings
}

/// Returns the warning that the running PostgreSQL would fail to restart because of `setting`.
fn restart_would_fail_warning(setting: &RejectedSetting) -> Problem {
    let message = format!(
        "PostgreSQL still runs with its former settings. Once it is stopped, it does not start again, because it does not \
         accept {setting}. Correct the setting and restart hasup here; PostgreSQL keeps running"
    );
    Problem::new(ProblemCode::SettingsRejected, message).named(&setting.name)
}

/// The latest warnings about the local PostgreSQL. Each is independent and has its own lock.
pub(crate) struct PostgresWarnings {
    postgres: Arc<Postgres>,
    tracker: Arc<PostgresStateTracker>,
    settings: Arc<PostgresStartSettingsValidator>,
    requirements: Arc<RequirementsChecker>,
    maintenance: Arc<Maintenance>,
    /// The problems found by querying PostgreSQL, such as collation mismatches. `None` before the first check.
    server: Mutex<Option<Vec<Problem>>>,
    pub(crate) collations: CollationComparison,
    /// Whether only this node's own configuration makes transactions read-only.
    is_read_only_locally: AtomicBool,
    /// The last time that all those queries succeeded.
    pub(crate) last_check: LastCheck,
    last_commit_settings_check: LastCheck,
    /// The roles, databases and subscriptions whose commits return before a standby has them. `None` unless this is a
    /// primary that was checked.
    weak_commit_settings: Mutex<Option<Vec<String>>>,
    /// The settings last reverted after `ALTER SYSTEM` changed them outside hasup, and when.
    reverted_settings: Mutex<Option<(String, BootTime)>>,
    /// The `max_wal_senders` at which other consumers were last disconnected for a member, and when.
    sender_shortage: Mutex<Option<(u64, BootTime)>>,
}

impl PostgresWarnings {
    pub(super) fn new(
        postgres: Arc<Postgres>,
        tracker: Arc<PostgresStateTracker>,
        settings: Arc<PostgresStartSettingsValidator>,
        requirements: Arc<RequirementsChecker>,
        maintenance: Arc<Maintenance>,
    ) -> Self {
        Self {
            postgres,
            tracker,
            settings,
            requirements,
            maintenance,
            server: Mutex::default(),
            collations: CollationComparison::default(),
            is_read_only_locally: AtomicBool::default(),
            last_check: LastCheck::every(WARNING_CHECK_INTERVAL),
            last_commit_settings_check: LastCheck::every(WARNING_CHECK_INTERVAL),
            weak_commit_settings: Mutex::default(),
            reverted_settings: Mutex::default(),
            sender_shortage: Mutex::default(),
        }
    }

    /// Periodically checks PostgreSQL for problems such as collation mismatches and invalid configuration. Also reverts
    /// `ALTER SYSTEM` changes to managed settings and, on a primary, repairs hasup's privileges and the subscriptions'
    /// commit settings. Runs until the node stops.
    pub(crate) async fn run_postgres_checks_and_repairs(self: Arc<Self>, cluster: Arc<Cluster>) {
        let mut collations = CollationChecker::new(Arc::clone(&self.postgres));
        let mut failures = 0;
        loop {
            let answers = self.tracker.last_observation().live_facts().is_some();
            let asked = if answers { Some(self.collect_warnings(&cluster, &mut collations).await) } else { None };
            let found = match asked {
                Some(Ok(warnings)) => {
                    failures = 0;
                    Some(warnings)
                }
                Some(Err(error)) => {
                    failures += 1;
                    // A single failure may only mean that PostgreSQL is being stopped.
                    (failures >= MAX_CHECK_FAILURES).then(|| {
                        let text = "could not check whether this machine sorts text as the indexes expect, so do not rely on it yet";
                        let message = format!("{text}: {error}. See PostgreSQL's log; hasup keeps trying");
                        vec![Problem::new(ProblemCode::PostgresUnchecked, message)]
                    })
                }
                None => None,
            };
            let pause = if found.is_some() { WARNING_CHECK_INTERVAL } else { WARNING_CHECK_RETRY_DELAY };
            if let Some(warnings) = found {
                let mut known = self.server.lock();
                if failures == 0 {
                    self.last_check.record();
                }
                if known.as_ref() != Some(&warnings) {
                    warnings.iter().for_each(|warning| tracing::warn!("{}", warning.message));
                    *known = Some(warnings);
                    self.tracker.wake_control_loop();
                }
            }
            if answers {
                self.revert_alter_system_settings().await;
                if self.is_primary() {
                    self.maintenance.restore_privileges().await;
                    self.maintenance.make_subscriptions_synchronous().await;
                }
                self.check_weak_commit_settings().await;
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Records that other consumers of WAL were disconnected, because all `limit` WAL senders were in use.
    pub(super) fn record_wal_sender_shortage(&self, limit: u64) {
        *self.sender_shortage.lock() = Some((limit, boot_now()));
    }

    fn is_primary(&self) -> bool {
        self.tracker.last_observation().live_facts().is_some_and(|live| !live.in_recovery)
    }

    async fn collect_warnings(
        &self,
        cluster: &Cluster,
        collations: &mut CollationChecker,
    ) -> Result<Vec<Problem>, PgError> {
        let postgres = &self.postgres;
        let postmaster = self.tracker.last_observation().process;
        let (mut warnings, findings) = collations.check(postmaster).await?;
        let differed = self.collations.differs_from_active_node();
        self.collations.update(cluster, findings).await;
        if self.collations.differs_from_active_node() != differed {
            self.tracker.wake_control_loop();
        }

        if self.requirements.has_missing_requirements() {
            // A database whose locale is missing accepts no connections, which is reported with its remedy.
            warnings.retain(|warning| warning.code != ProblemCode::PostgresUnchecked);
        }

        warnings.extend(self.requirements.check_missing_requirements().await?);
        warnings.extend(self.check_rejected_settings().await?);

        let usage = capacity::usage(postgres, SQL_TIMEOUT).await?;
        let shortage = self.sender_shortage.lock().filter(|(_, at)| boot_now().since(*at) < SENDER_SHORTAGE_DURATION);
        warnings.extend(replication_limit_warnings(usage, shortage.map(|(limit, _)| limit)));

        let mut add =
            |code, messages: Vec<String>| warnings.extend(messages.into_iter().map(|it| Problem::new(code, it)));
        add(
            ProblemCode::ExternalTablespace,
            Vec::from_iter(tablespaces::external_warnings(postgres, SQL_TIMEOUT).await?),
        );
        add(ProblemCode::ArchiveCommandFailing, Vec::from_iter(archive::failure_warning(postgres, SQL_TIMEOUT).await?));
        let prepared = hasup_postgres::prepared_transactions::warning(postgres, SQL_TIMEOUT).await?;
        add(ProblemCode::PreparedTransactions, Vec::from_iter(prepared));
        add(ProblemCode::PostgresCertificate, Vec::from_iter(postgres.tls_warning()));
        add(ProblemCode::DatabaseReadOnly, self.check_read_only().await?);
        add(ProblemCode::SettingIneffective, Vec::from_iter(cluster_settings::ineffective_setting_warnings(postgres)));
        let pgdata = postgres.layout().pgdata.clone();
        let blockers =
            tokio::task::spawn_blocking(move || base_backup_blockers(&pgdata, nix::unistd::geteuid().as_raw()));
        add(ProblemCode::BaseBackupBlocked, Vec::from_iter(blockers.await.unwrap_or_default()));
        Ok(warnings)
    }

    /// Returns the warnings about a read-only default that all nodes share. A local one becomes a condition instead,
    /// which every node reports.
    async fn check_read_only(&self) -> Result<Vec<String>, PgError> {
        let is_local = read_only::is_set_locally(&self.postgres, SQL_TIMEOUT).await?;
        if self.is_read_only_locally.swap(is_local, Ordering::Relaxed) != is_local {
            self.tracker.wake_control_loop();
        }

        if is_local { Ok(Vec::new()) } else { read_only::warnings(&self.postgres, SQL_TIMEOUT).await }
    }

    /// Returns the condition that this node's own configuration makes transactions read-only, if it does.
    pub(crate) fn condition(&self) -> Option<NodeCondition> {
        self.is_read_only_locally.load(Ordering::Relaxed).then_some(NodeCondition::ReadOnlyLocally)
    }

    /// Returns a problem for each setting with which PostgreSQL would not start again.
    async fn check_rejected_settings(&self) -> Result<Vec<Problem>, PgError> {
        let lines = rejected_settings::warnings(&self.postgres, SQL_TIMEOUT).await?;
        let mut settings = self.settings.rejected_settings().await;

        // A setting in a configuration file is reported with its line number.
        settings.retain(|setting| lines.iter().all(|line| line.name != setting.name));
        let of_files =
            lines.into_iter().map(|it| Problem::new(ProblemCode::SettingsRejected, it.message).named(it.name));
        Ok(of_files.chain(settings.iter().map(restart_would_fail_warning)).collect())
    }

    /// Returns the status note that an `ALTER SYSTEM` setting was recently reverted. It is not a warning, as nothing is
    /// left to fix.
    pub(crate) fn reverted_settings_note(&self) -> Option<String> {
        let known = self.reverted_settings.lock();
        let (names, _) = known.as_ref().filter(|(_, at)| boot_now().since(*at) < REVERTED_NOTE_DURATION)?;
        Some(format!(
            "`ALTER SYSTEM` had changed {names}, which hasup sets by itself, so that was undone. `hasup manual \
             settings` shows what you can set instead. This note is shown for ten minutes"
        ))
    }

    /// Reverts `ALTER SYSTEM` changes to settings that hasup manages, such as `synchronous_commit`. They would take
    /// precedence, and commits could be lost.
    async fn revert_alter_system_settings(&self) {
        match self.postgres.reset_managed_settings(SQL_TIMEOUT).await {
            Ok(found) if found.is_empty() => {}
            Ok(found) => {
                self.postgres.reload();
                *self.reverted_settings.lock() = Some((found.join(", "), boot_now()));
            }
            Err(error) => {
                tracing::warn!(error = %format_error_chain(&error), "could not undo what ALTER SYSTEM has set past hasup, retrying");
            }
        }
    }

    /// On a primary, checks for settings with which commits do not wait for a standby. If the query fails, the next
    /// round retries.
    async fn check_weak_commit_settings(&self) {
        let found = if self.is_primary() {
            let Ok(found) = commit_settings::find_weak(&self.postgres, SQL_TIMEOUT).await else { return };
            Some(found)
        } else {
            None
        };
        let mut known = self.weak_commit_settings.lock();
        self.last_commit_settings_check.record();
        if *known != found {
            if let Some(warning) = found.as_deref().and_then(commit_settings::weak_commit_warning) {
                tracing::warn!("{warning}");
            }
            *known = found;
            self.tracker.wake_control_loop();
        }
    }

    /// Returns the problems found by querying the local PostgreSQL, or `None` before the first check.
    pub(crate) fn cached_server_warnings(&self) -> Option<Vec<String>> {
        self.server.lock().as_deref().map(messages_of)
    }

    /// Returns the roles, databases and subscriptions whose commits return before a standby has them. `None` unless
    /// this is a primary that was checked.
    pub(crate) fn weak_commit_settings(&self) -> Option<Vec<String>> {
        self.weak_commit_settings.lock().clone()
    }

    /// Returns whether some commits return before a standby has them.
    pub(crate) fn observe_commit_settings(&self) -> Observation {
        let warning = self.weak_commit_settings().as_deref().and_then(commit_settings::weak_commit_warning);
        self.last_commit_settings_check.observation(warning.map(|it| Problem::new(ProblemCode::WeakCommitSettings, it)))
    }

    /// Returns the cached warnings about the local PostgreSQL. Before its first check, as on a node without a database,
    /// those are the requirements that this machine lacks.
    pub(crate) fn observation(&self) -> Observation {
        let checked = self.server.lock().clone();
        self.last_check.observation(checked.unwrap_or_else(|| self.requirements.problems()))
    }
}
