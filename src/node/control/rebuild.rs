//! The rebuild of this node's database: preserving its unreplicated writes for salvage, then a rewind or a base backup
//! (L19).

use std::sync::Arc;
use std::time::Duration;

use hasup_base::mutation::{Mutation, Mutations};
use hasup_base::types::{Generation, Lsn, NodeId, Timeline};
use hasup_ha::persistent_state::DataState;
use hasup_ha::state::NodeState;
use hasup_ha::view::{PostgresJob, TimelineComparison};
use hasup_postgres::guard::StopMode;
use hasup_postgres::layout::exists;
use hasup_postgres::rewind::{self, Rewind, RewindStep, is_connection_failure};
use hasup_postgres::salvage::rows::removed_rows;
use hasup_postgres::{PgError, basebackup};
use tokio::time::{Instant, timeout_at};

use super::base_backup::BaseBackupClient;
use super::events::{RebuildMethod, rebuild_event, rebuild_reason};
use super::mutation::inject_rewind_bugs;
use super::step::{
    CHECKPOINT_TIMEOUT, StepError, fetch_and_compare_timeline_history, reject_other_clusters_database,
    replication_source, request_peer_checkpoint, update_persistent_state,
};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::site::has_receiver;
use crate::database::cluster_settings::{ClusterSettingsSync, SettingsError};
use crate::database::guard_link::GuardLink;
use crate::database::minority_writes::MinorityWrites;
use crate::database::parts::DatabaseParts;
use crate::database::password::AppPasswordSync;
use crate::database::{LocalDatabase, PostgresFailureKind, RebuildSource, RunningJob};
use crate::recovery::preservation::{LocalWalState, Preservation, SalvagePreservationError};
use crate::recovery::store_repair::has_salvaged_store;
use crate::recovery::unreplicated::{UnreplicatedReason, UnreplicatedWrites};

/// Timeout for the source of a rebuild to report the end of its WAL.
const WAL_END_REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for `pg_rewind`, after which a base backup is taken instead.
const REWIND_TIMEOUT: Duration = Duration::from_secs(3600);
/// The delay before retrying a rebuild that needs an operator, for example to install missing software.
const MISSING_REQUIREMENT_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The number of attempts to start `pg_rewind` before falling back to a base backup.
const MAX_REWIND_ATTEMPTS: u32 = 10;
/// The maximum number of `pg_rewind` attempts that fail because the active node's PostgreSQL is unreachable. A base
/// backup would not reach it either, so the rewind is retried for a minute.
const MAX_REWIND_ATTEMPTS_UNREACHABLE: u32 = 60;
/// Timeout for looking up salvaged rows in the cluster's database.
const ROW_LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before retrying a failed lookup of salvaged rows.
const ROW_LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Rebuilds this node's database by a rewind or a base backup (L19).
pub(crate) struct DatabaseRebuilder {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    cluster_settings: Arc<ClusterSettingsSync>,
    app_password: Arc<AppPasswordSync>,
    minority_writes: Arc<MinorityWrites>,
    base_backup: BaseBackupClient,
}

impl DatabaseRebuilder {
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &DatabaseParts, base_backup: BaseBackupClient) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            guard: database.guard.clone(),
            cluster_settings: Arc::clone(&database.cluster_settings),
            app_password: Arc::clone(&database.app_password),
            minority_writes: Arc::clone(&database.minority_writes),
            base_backup,
        }
    }

    /// Rebuilds this node's database from the active node: with `pg_rewind` if `may_rewind` is set and the histories
    /// share a beginning, otherwise from a base backup (L19).
    pub(crate) async fn rebuild_database(
        self: Arc<Self>,
        from: NodeId,
        generation: Generation,
        may_rewind: bool,
        place: RunningJob,
    ) {
        // An earlier failure to run is irrelevant now, as PostgreSQL is meant to be stopped.
        self.database.failures.clear_failure(PostgresFailureKind::Startup);
        if let Err(error) = self.try_rebuild_database(from, generation, may_rewind, &place).await {
            let needs_operator = matches!(
                error,
                StepError::MissingRequirement(_)
                    | StepError::Settings(SettingsError::Refused { .. })
                    | StepError::Preservation(SalvagePreservationError::NoSpace { .. })
            );
            let pause = if needs_operator { MISSING_REQUIREMENT_RETRY_DELAY } else { Duration::from_secs(1) };
            let error = format_error_chain(&error);
            if self.database.failures.record_failure(
                PostgresFailureKind::Replication,
                &format!("the database cannot be copied or rewound: {error}"),
            ) {
                tracing::warn!(error, "could not rebuild the database, retrying");
            }
            place.fail(format!("rebuild the database: {error}"), pause);
        } else {
            self.database.failures.clear_failure(PostgresFailureKind::Replication);
        }
    }

    async fn try_rebuild_database(
        &self,
        from: NodeId,
        generation: Generation,
        may_rewind: bool,
        place: &RunningJob,
    ) -> Result<(), StepError> {
        let rules = Mutations::of_this_process();
        if rules.is_active(Mutation::NeverRebuild) && self.database.history.fork_point().is_some() {
            return Err(StepError::Other("a mutation disables the rebuild".to_owned()));
        }
        reject_other_clusters_database(&self.cluster, &self.database).await?;
        // A later change reaches the files during the rebuild, and a new node checks again before its first start.
        self.configure_new_database().await?;
        let source = replication_source(&self.cluster, from)?;
        let (promoted, source_timeline) = self
            .cluster
            .store
            .state()
            .assignment
            .as_ref()
            .map(|record| (record.value.promoted, record.value.timeline))
            .unwrap_or_default();
        let layout = self.database.postgres.layout().clone();
        let programs = self.database.postgres.programs().clone();
        self.app_password
            .write_replication_passfile()
            .map_err(|error| StepError::Other(format!("write the replication password: {error}")))?;
        let ssl = self.database.postgres.ssl_for(&source);
        if self.database.history.fork_point().is_none() {
            // Without a fork point, a base backup replaces whatever is here.
            self.base_backup.check_database_requirements(from).await?;
        }
        let wal = self.classify_local_wal(from, promoted).await?;
        let parted = self.database.history.fork_point();
        // A rewind does not repair damaged data.
        let is_ordered =
            self.cluster.store.state().goals.rebuilding.iter().any(|data| data.node == self.cluster.local_node.me);
        let may_rewind = may_rewind && !is_ordered && !self.database.foreign_timelines.has_abandoned_timelines();
        let why = match is_ordered {
            true => "an operator ordered it".to_owned(),
            false => rebuild_reason(self.cluster.persistent_state.get().data, parted),
        };
        if parted.is_some() {
            self.database.history.store_fork_point(parted)?;
        }
        // No other node preserves these commits, whichever site has acknowledged them (L38).
        let has_unsent_commits = from == NodeId::OTHER_SITE && wal != LocalWalState::Replicated;
        let exposure = match has_unsent_commits {
            true => Some(UnreplicatedReason::OtherSite),
            false => self.unreplicated_writes_reason(wal, source_timeline),
        };
        if self.cluster.persistent_state.get().data != (DataState::Rebuilding { until: None }) {
            if !is_ordered {
                self.base_backup.discard_named_source().await;
            }
            Preservation::reset(&layout)?;
            if has_unsent_commits {
                // After a crash, the rebuild may continue from a node of this site, and must still preserve them.
                Preservation::open(Arc::clone(&self.database.postgres), wal, exposure)?;
            }
            update_persistent_state(&self.cluster, |facts| {
                facts.incarnation = facts.incarnation.next();
                facts.data = DataState::Rebuilding { until: None };
            })
            .await?;
        }
        let mut preservation = Preservation::open(Arc::clone(&self.database.postgres), wal, exposure)?;
        preservation.extract_diverged_rows().await?;
        // A rewind needs a clean shutdown as a standby. No client writes here.
        self.guard.client()?.stop(StopMode::Fast { limit: Duration::from_secs(60) }).await?;
        self.database.invalidate_observations();
        preservation.keep_data_dir_if_needed(&self.base_backup.base_backup_params(from, from, ssl.clone())?).await?;
        let may_rewind = may_rewind && preservation.is_data_dir_in_place();

        let mut is_rewound = false;
        let mut failed = None;
        if may_rewind && parted.is_none() {
            tracing::info!("no rewind: {why}");
        }
        // Resume a base backup in progress: the data directory may already contain it.
        let may_rewind = may_rewind && !basebackup::is_pending(&layout)? && !rules.is_active(Mutation::NeverRewind);
        if let (true, Some(parted)) = (may_rewind, parted) {
            place.set_job_kind(PostgresJob::Rewinding);
            request_peer_checkpoint(&self.cluster, from, generation, CHECKPOINT_TIMEOUT).await?;
            let rewind = Rewind {
                source: source.clone(),
                ssl: ssl.clone(),
                source_timeline,
                fork: parted.fork,
                wal_end: parted.own,
                label: preservation.id().to_owned(),
                timeout: REWIND_TIMEOUT,
            };
            match rewind.run(&programs, &layout).await {
                Ok(salvage) => {
                    inject_rewind_bugs(rules, &layout)?;
                    tracing::info!(from = %salvage.from, to = %salvage.to, "the database was rewound; the WAL that was dropped is saved in salvage/");
                    is_rewound = true;
                }
                // Nothing was modified. Retry, because a base backup would destroy the diverged WAL.
                Err(error @ PgError::NoSpace { .. }) => return Err(error.into()),
                Err(error) => {
                    // A rewind that lost its source midway is repeated from the same source. See the rewind journal.
                    let is_unreached = is_connection_failure(&error);
                    // PostgreSQL does not run during a rebuild, so no retry would find a clean shutdown.
                    let may_repeat = !matches!(error, PgError::SameTimeline { .. } | PgError::UncleanShutdown)
                        && (is_unreached
                            || rewind::pending_rewind(&layout)
                                .is_none_or(|journal| journal.step == RewindStep::Quarantine));
                    let tries = if is_unreached { MAX_REWIND_ATTEMPTS_UNREACHABLE } else { MAX_REWIND_ATTEMPTS };
                    if may_repeat && self.database.history.increment_failed_rewinds(is_unreached) < tries {
                        return Err(error.into());
                    }
                    let error = format_error_chain(&error);
                    tracing::warn!(error, "pg_rewind failed; copying the database instead");
                    failed = Some(error);
                }
            }
        }
        let method = if is_rewound {
            RebuildMethod::Rewind
        } else {
            let method = match self.base_backup.restore_first_copy(from, source_timeline, ssl.clone()).await? {
                Some(label) => RebuildMethod::Backup(label),
                None => RebuildMethod::Copy(self.base_backup.take_base_backup(from, ssl, place).await?),
            };
            rewind::remove_rewind_journal(&layout)?;
            method
        };
        // The data is consistent once replay reaches this position, as the source's WAL ended before it during the
        // rebuild.
        let until = self.wait_for_peer_wal_end(from).await;
        let until =
            until.ok_or_else(|| StepError::Other("the active node did not report where its WAL ends".to_owned()))?;
        let promoted_now = self.cluster.store.state().assignment.as_ref().map(|record| record.value.promoted);
        self.database.history.record_rebuild_source(RebuildSource::new(promoted, source_timeline, promoted_now))?;
        update_persistent_state(&self.cluster, move |facts| facts.data = DataState::Rebuilding { until: Some(until) })
            .await?;
        self.database.history.store_fork_point(None)?;
        self.clear_salvage_tracking_after_rebuild()?;
        let fact = failed.map_or(why.clone(), |error| format!("{why}, and the rewind failed: {error}"));
        let mut facts = vec![fact];
        if let RebuildMethod::Copy(node) = method {
            facts.extend(self.base_backup.take_restore_failure());
            facts.extend(self.base_backup.describe_replaced_source(node));
            facts.extend(self.base_backup.describe_damaged_source(node));
        }
        let fact = [facts, preservation.describe_salvage_for_history()].concat().join("; ");
        let event = rebuild_event(&self.cluster, generation, &method, fact);
        self.cluster.record_event(event, false);
        Ok(())
    }

    /// Applies the cluster's newest settings, so that PostgreSQL has them at its first start on new data.
    pub(super) async fn configure_new_database(&self) -> Result<(), StepError> {
        self.cluster_settings.configure_new_database().await.map_err(StepError::Settings)
    }

    /// Waits until `node` reports the end of its WAL, so that a base backup that took hours is not discarded because
    /// the source is briefly slow.
    async fn wait_for_peer_wal_end(&self, node: NodeId) -> Option<Lsn> {
        let limit = Instant::now() + WAL_END_REPORT_TIMEOUT;
        let mut rounds = self.cluster.signals.rounds.subscribe();
        loop {
            let end = self.peer_wal_end(node);
            if end.is_some() || timeout_at(limit, rounds.changed()).await.is_err() {
                return end;
            }
        }
    }

    /// Returns the end of the WAL that `node` last reported in a heartbeat.
    fn peer_wal_end(&self, node: NodeId) -> Option<Lsn> {
        if node == NodeId::OTHER_SITE {
            return Some(self.cluster.site.fresh_state()?.report.source?.lsn);
        }
        let view = self.cluster.heartbeats.view();
        Some(view.peers.get(&node)?.report.data?.position?.lsn)
    }

    /// Returns how this node's WAL relates to that of `active`, which was promoted under `promoted`.
    ///
    /// A rebuild that an operator requested may start before the timeline histories were compared. In that case this
    /// function compares them.
    pub(super) async fn classify_local_wal(
        &self,
        active: NodeId,
        promoted: Generation,
    ) -> Result<LocalWalState, StepError> {
        let layout = self.database.postgres.layout();
        // Only a rebuild by an earlier release gets this far without a journal, and it has left nothing to keep.
        let is_overwritten = basebackup::is_pending(layout)? || rewind::has_overwritten_data(layout);
        if is_overwritten || !exists(&layout.pgdata.join("base"))? {
            return Ok(LocalWalState::Replicated);
        }
        if let Some(fork) = self.database.history.fork_point() {
            return Ok(LocalWalState::Diverged(fork));
        }
        let view = self.database.view(&self.guard.view(), self.guard.postgres_process());
        let is_own = matches!(
            self.cluster.persistent_state.get().data,
            DataState::Intact | DataState::Rebuilding { until: None }
        );
        if !is_own || view.follows.is_some_and(|source| source.node == active && source.generation >= promoted) {
            return Ok(LocalWalState::Replicated);
        }
        if view.position.is_none() {
            return Ok(LocalWalState::Unknown);
        }
        let is_compared =
            fetch_and_compare_timeline_history(&self.cluster, &self.database, &self.guard, active, promoted)
                .await
                .map_err(StepError::Other)?;
        Ok(match self.database.history.fork_point() {
            Some(fork) => LocalWalState::Diverged(fork),
            None if is_compared
                && self.database.history.lineage() == Some((promoted, TimelineComparison::CanFollow)) =>
            {
                LocalWalState::Replicated
            }
            None => LocalWalState::Unknown,
        })
    }

    /// Returns the reason, if any, why `wal` may hold acknowledged writes that the cluster lacks. `timeline` is the
    /// cluster's current timeline.
    pub(super) fn unreplicated_writes_reason(
        &self,
        wal: LocalWalState,
        timeline: Timeline,
    ) -> Option<UnreplicatedReason> {
        let stored = UnreplicatedWrites::load(self.database.postgres.layout());
        // The receiver has preserved the commits of a timeline that a forced promotion has abandoned (L38).
        let follows_receiver = has_receiver(&self.cluster.store.state());
        let newest = if follows_receiver { Timeline(u32::MAX) } else { timeline };
        // Two histories with one timeline number mean that one of them was promoted outside hasup (L13).
        let is_by_hand = matches!(wal, LocalWalState::Diverged(fork) if fork.own.timeline == timeline
            || !self.database.foreign_timelines.is_cluster_timeline(fork.own.timeline, newest)
            || !follows_receiver && self.database.history.is_last_timeline_unshared(fork));
        let exposure = stored.exposure(
            self.minority_writes.last_minority_write_generation(),
            self.cluster.store.state().options.durability,
        );
        let was_repaired = has_salvaged_store(&self.cluster.local_node.data_dir);
        exposure
            .or(was_repaired.then_some(UnreplicatedReason::AbandonedHistory))
            .or(is_by_hand.then_some(UnreplicatedReason::PromotedByHand))
    }

    /// Records that the rebuild has finished, so that the data directory holds no unreplicated writes any more.
    pub(super) fn clear_salvage_tracking_after_rebuild(&self) -> Result<(), StepError> {
        let layout = self.database.postgres.layout();
        UnreplicatedWrites::settled(
            self.minority_writes.last_minority_write_generation(),
            self.cluster.store.state().options.durability,
        )
        .save(layout)?;
        Ok(Preservation::reset(layout)?)
    }
}

/// Completes salvaged rows by looking up the replaced or deleted rows, once this node has the cluster's database. Runs
/// until the node stops.
pub(crate) async fn look_up_salvaged_row_keys(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    let mut plans = cluster.role.plan.subscribe();
    loop {
        let state = plans.borrow_and_update().state;
        let has_data = cluster.persistent_state.get().data == DataState::Intact;
        let mut is_done = true;
        if has_data && matches!(state, NodeState::Standby | NodeState::Active) {
            match removed_rows::look_up_keys(&database.postgres, ROW_LOOKUP_TIMEOUT).await {
                Ok(()) => {}
                Err(error) => {
                    tracing::debug!(error = %format_error_chain(&error), "could not look up rows that were replaced or deleted");
                    is_done = false;
                }
            }
        }
        let changed = plans.wait_for(|plan| plan.state != state);
        if is_done {
            if changed.await.is_err() {
                return;
            }
        } else if let Ok(Err(_)) = tokio::time::timeout(ROW_LOOKUP_RETRY_DELAY, changed).await {
            return;
        }
    }
}
