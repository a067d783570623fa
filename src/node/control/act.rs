//! Execution of the control loop's plan: one match over [`Step`], in which every arm is idempotent.
//!
//! Steps that PostgreSQL or the network can delay for long run as the single background job. All others finish within
//! milliseconds or at their timeout. The first step that fails ends the round.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_base::mutation::Mutations;
use hasup_base::types::{Generation, Lsn, NodeId, Timeline};
use hasup_ha::persistent_state::DataState;
use hasup_ha::plan::Step;
use hasup_ha::record::{ClusterIdentity, DataMember};
use hasup_ha::site::SitePhase;
use hasup_ha::view::{EffectiveSyncStandbyNames, PostgresJob, ReplicationSource, SyncStandbyNames};
use hasup_postgres::config::{access, required_settings, sync_standby_names};
use hasup_postgres::controldata::system_identifier;
use hasup_postgres::guard::{Lease, StopMode};
use hasup_postgres::{
    PgError, UpstreamConfig, WalReceiverIdentity, WriteProbeResult, observe, password, provision, rewind,
    role_privileges, switchover,
};
use hasup_services::RootClient;
use hasup_store::tables::Command;
use parking_lot::Mutex;

use super::data_switch::DataSwitcher;
use super::events::{manual_promotion_event, resignation_event, wal_fetch_event};
use super::minority_writes::{extend_minority_writes, start_minority_writes};
use super::mutation;
use super::rebuild::DatabaseRebuilder;
use super::service_role::ServiceRole;
use super::step::{
    CHECKPOINT_TIMEOUT, StepError, fetch_and_compare_timeline_history, reject_other_clusters_database,
    replication_source, request_peer_checkpoint, update_persistent_state,
};
use super::warm_up::SwitchoverWarmUp;
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::site::{propose_change, site_of};
use crate::database::cluster_settings::ClusterSettingsSync;
use crate::database::guard_link::GuardLink;
use crate::database::manual_promotion::manually_promoted_timeline;
use crate::database::minority_writes::MinorityWrites;
use crate::database::parts::DatabaseParts;
use crate::database::password::AppPasswordSync;
use crate::database::replay_blockers::{has_small_backlog, stop_if_wal_is_corrupt};
use crate::database::user_slots::UserSlotSync;
use crate::database::{
    LocalDatabase, PostgresFailureKind, RecordedData, RunningJob, SHORT_QUERY_TIMEOUT, to_postgres_sync_names,
};
use crate::links::LinkParts;
use crate::links::pool::ConnectionPool;
use crate::links::pool::records::PoolSettings;
use crate::links::services::{kill_active_services, stop_active_services, wait_for_active_services_to_stop};

/// The delay between SIGQUIT and SIGKILL in an immediate stop of PostgreSQL: enough for its processes to handle
/// SIGQUIT.
const SIGKILL_DELAY: Duration = Duration::from_millis(50);
/// Timeout for one attempt at a new primary's first synchronous write. When it expires, other background jobs get to
/// run.
const FIRST_WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a new primary to admit clients before its services start. After it, the status reports the problem.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a starting daemon to obtain the access rules, after which PostgreSQL starts and rejects clients. A node
/// that reaches no peer uses its stored rules after 2 s.
const ACCESS_RULES_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the standbys' checkpoint before a switchover. The switchover proceeds if it expires.
const STANDBY_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for closing idle sessions before a switchover. The shutdown closes the rest.
const IDLE_SESSIONS_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a promotion that is making progress. It is long because all received WAL must be replayed first.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Timeout for applying lowered PostgreSQL settings, which normally takes a few tenths of a second.
const LOWER_SETTINGS_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before restarting a PostgreSQL that rejects its settings, which an operator has to correct.
const REJECTED_SETTINGS_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Executes the steps of the control loop's plans.
pub(crate) struct StepExecutor {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    cluster_settings: Arc<ClusterSettingsSync>,
    app_password: Arc<AppPasswordSync>,
    user_slots: Arc<UserSlotSync>,
    minority_writes: Arc<MinorityWrites>,
    pub(super) root: RootClient,
    pool: Arc<ConnectionPool>,
    rebuilder: Arc<DatabaseRebuilder>,
    pub(crate) service_role: ServiceRole,
    pub(crate) warm_up: Arc<SwitchoverWarmUp>,
    pub(super) data_switcher: Arc<DataSwitcher>,
    /// The highest generation under which this node may have run a primary.
    pub(crate) highest_primary_generation: Mutex<Generation>,
}

impl StepExecutor {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &DatabaseParts,
        links: &LinkParts,
        rebuilder: &Arc<DatabaseRebuilder>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            guard: database.guard.clone(),
            cluster_settings: Arc::clone(&database.cluster_settings),
            app_password: Arc::clone(&database.app_password),
            user_slots: Arc::clone(&database.user_slots),
            minority_writes: Arc::clone(&database.minority_writes),
            root: links.root.clone(),
            pool: Arc::clone(&links.pool),
            rebuilder: Arc::clone(rebuilder),
            data_switcher: Arc::new(DataSwitcher::new(cluster, database, rebuilder)),
            service_role: ServiceRole::new(cluster, &links.root, &database.minority_writes),
            warm_up: Arc::new(SwitchoverWarmUp::new(cluster, &database.local, &database.guard, &links.service_stopper)),
            highest_primary_generation: Mutex::new(cluster.persistent_state.get().acknowledged),
        }
    }

    /// Executes one step of the control loop's plan. A short step has taken effect when this returns; a long one is
    /// only started, as the background job.
    pub(crate) async fn execute_step(self: &Arc<Self>, step: Step) -> Result<(), StepError> {
        self.reject_stale_step(&step)?;
        match step {
            Step::PersistAcknowledged { generation } => {
                update_persistent_state(&self.cluster, move |facts| {
                    facts.acknowledged = facts.acknowledged.max(generation)
                })
                .await
            }
            Step::PersistLeaseDuration { span } => {
                update_persistent_state(&self.cluster, move |facts| facts.lease_span = span).await
            }
            Step::PersistRevocation { generation } => {
                update_persistent_state(&self.cluster, move |facts| facts.barred = facts.barred.max(generation)).await
            }
            Step::PersistResignation { generation, reason } => {
                // No other node may start the services before they have stopped here (L20).
                let without_guard =
                    (!self.cluster.local_node.has_database).then(|| self.service_role.lease_end(generation));
                let lease_end = || without_guard.unwrap_or_else(|| self.guard.view().deadline);
                kill_active_services(&self.root, generation, lease_end).await.map_err(StepError::Other)?;
                let event = resignation_event(&self.cluster, &self.database, generation, &reason);
                let is_odd = !reason.is_requested();
                update_persistent_state(&self.cluster, move |facts| {
                    facts.resigned = facts.resigned.max(generation);
                    facts.resign_reason = Some(reason);
                })
                .await?;
                self.cluster.record_event(event, is_odd);
                Ok(())
            }
            Step::PersistIntact => {
                update_persistent_state(&self.cluster, |facts| {
                    if matches!(facts.data, DataState::Rebuilding { until: Some(_) }) {
                        facts.data = DataState::Intact;
                    }
                })
                .await
            }
            Step::StopWalReceiver { .. } => self.stop_wal_receiver().await,
            Step::Fence { .. } => self.fence_postgres().await,
            Step::DisarmGuard { generation } => Ok(self.guard.client()?.disarm(generation).await?),
            Step::CreateStandbySignal => {
                self.record_outside_promotion()?;
                Ok(self.database.postgres.layout().put_standby_signal()?)
            }
            Step::StartPostgres => self.start_postgres().await,
            Step::StartMinorityWrites { generation } => {
                self.spawn_postgres_job(PostgresJob::Starting, move |executor, place| async move {
                    start_minority_writes(
                        &executor.cluster,
                        &executor.database,
                        &executor.guard,
                        &executor.minority_writes,
                        generation,
                        place,
                    )
                    .await
                });
                Ok(())
            }
            Step::ExtendMinorityWrites => {
                extend_minority_writes(&self.cluster, &self.guard, &self.minority_writes).await
            }
            Step::StopServices { generation } => {
                self.service_role.begin_stop(generation);
                Ok(())
            }
            Step::StartMinorityServices { generation } => Ok(self.service_role.start_minority_period(generation)?),
            Step::ExtendMinorityServices => {
                self.service_role.extend_minority_period();
                Ok(())
            }
            Step::EndMinorityServices => {
                self.service_role.end_minority_period().await;
                Ok(())
            }
            Step::ChangeSite(change) => {
                propose_change(&self.cluster, *change);
                Ok(())
            }
            Step::Follow(followed) => self.follow_upstream(followed),
            Step::FetchWal { from, under } => self.fetch_wal_from_standby(from, under),
            Step::CheckLineage { node, promoted } => {
                self.spawn_postgres_job(PostgresJob::CheckingLineage, move |executor, place| {
                    executor.check_timeline_history(node, promoted, place)
                });
                Ok(())
            }
            Step::Rejoin { from, generation } => {
                self.spawn_postgres_job(PostgresJob::Rebuilding, move |executor, place| {
                    Arc::clone(&executor.rebuilder).rebuild_database(from, generation, true, place)
                });
                Ok(())
            }
            Step::CopyDatabase { from, generation } => {
                self.spawn_postgres_job(PostgresJob::Rebuilding, move |executor, place| {
                    Arc::clone(&executor.rebuilder).rebuild_database(from, generation, false, place)
                });
                Ok(())
            }
            Step::ArmGuard { generation, deadline } => {
                let fence_lead = self.cluster.lease_timing().fence_lead;
                self.record_primary_generation(generation);
                Ok(self.guard.client()?.arm(Lease { generation, deadline, fence_lead }).await?)
            }
            Step::SetSyncStandbyNames { names, .. } => self.set_sync_standby_names(names).await,
            Step::Promote { generation, timeline } => {
                self.spawn_postgres_job(PostgresJob::Promoting, move |shared, place| {
                    // A promotion that makes no progress is aborted when the role ends.
                    shared.promote_postgres(generation, timeline, PROMOTION_TIMEOUT, place)
                });
                Ok(())
            }
            Step::ProbeWrite { .. } => {
                self.spawn_postgres_job(PostgresJob::ProbingWrite, |executor, place| {
                    executor.probe_synchronous_write(place)
                });
                Ok(())
            }
            Step::PrepareSwitchover { generation } => {
                self.spawn_postgres_job(PostgresJob::Checkpointing, move |executor, place| {
                    executor.prepare_switchover(generation, place)
                });
                Ok(())
            }
            Step::StopCleanly { generation } => {
                let limit = self.cluster.lease_timing().clean_stop_timeout;
                // Count the standbys first: PostgreSQL is not queried while it shuts down.
                let standbys = self.database.view(&self.guard.view(), self.guard.postgres_process()).standbys.len();
                self.spawn_postgres_job(PostgresJob::StoppingCleanly, move |executor, place| {
                    executor.stop_postgres_cleanly(generation, standbys, limit, place)
                });
                Ok(())
            }
        }
    }

    /// Rejects a step that would act for a generation that has ended. The assignment may have changed since the step
    /// was planned.
    fn reject_stale_step(&self, step: &Step) -> Result<(), StepError> {
        let generation = match step {
            Step::ArmGuard { generation, .. }
            | Step::SetSyncStandbyNames { generation, .. }
            | Step::Promote { generation, .. }
            | Step::ProbeWrite { generation }
            | Step::PrepareSwitchover { generation }
            | Step::StopCleanly { generation } | Step::StopServices { generation } | Step::Rejoin { generation, .. }
            | Step::CopyDatabase { generation, .. } => *generation,
            Step::Follow(followed) => followed.generation,
            Step::FetchWal { under, .. } => return self.reject_stale_wal_fetch(*under),
            Step::PersistAcknowledged { .. }
            | Step::PersistLeaseDuration { .. }
            | Step::PersistRevocation { .. }
            | Step::PersistResignation { .. }
            | Step::PersistIntact
            | Step::StopWalReceiver { .. }
            | Step::Fence { .. }
            | Step::DisarmGuard { .. }
            | Step::CreateStandbySignal
            | Step::StartPostgres
            // Minority writes start after the active role has ended.
            | Step::StartMinorityWrites { .. }
            | Step::ExtendMinorityWrites
            | Step::StartMinorityServices { .. }
            | Step::ExtendMinorityServices
            | Step::EndMinorityServices
            | Step::ChangeSite(_)
            | Step::CheckLineage { .. } => return Ok(()),
        };
        let durable = self.cluster.persistent_state.get();
        let newest =
            self.cluster.store.state().assignment.as_ref().map(|record| record.value.generation).unwrap_or_default();
        let is_over = generation < newest || generation <= durable.barred || generation <= durable.resigned;
        if is_over {
            return Err(StepError::Other(format!("generation {generation} has ended; the present one is {newest}")));
        }
        Ok(())
    }

    /// Rejects a WAL fetch unless `under` is the latest generation and this node has revoked it (L12).
    fn reject_stale_wal_fetch(&self, under: Generation) -> Result<(), StepError> {
        let durable = self.cluster.persistent_state.get();
        let newest =
            self.cluster.store.state().assignment.as_ref().map(|record| record.value.generation).unwrap_or_default();
        if newest != under || durable.barred.max(durable.resigned) < under {
            return Err(StepError::Other(format!(
                "no WAL is fetched under generation {under}; the present one is {newest}"
            )));
        }
        Ok(())
    }

    fn spawn_postgres_job<W>(self: &Arc<Self>, job: PostgresJob, work: impl FnOnce(Arc<Self>, RunningJob) -> W)
    where
        W: Future<Output = ()> + Send + 'static,
    {
        if let Some(place) = self.database.jobs.try_reserve_job_slot(job) {
            self.cluster.tasks.spawn("job", work(Arc::clone(self), place));
        }
    }

    /// Records a promotion outside hasup that no observation has shown, also in the history.
    fn record_outside_promotion(&self) -> Result<(), PgError> {
        if let Some(timeline) = self.database.record_outside_promotion(RecordedData::of(&self.cluster))? {
            self.cluster.record_event(manual_promotion_event(&self.cluster, timeline), true);
        }
        Ok(())
    }

    async fn stop_wal_receiver(&self) -> Result<(), StepError> {
        let limit = self.cluster.lease_timing().receiver_stop_timeout;
        self.database.source.record_receiver_stopping();
        self.database.revocations.notify_one();
        let cut = self.database.postgres.revoke_replication(limit).await;
        if let Err(error) = cut {
            tracing::warn!(%error, "could not stop the WAL receiver in time; stopping PostgreSQL instead");
            self.guard.client()?.stop(StopMode::Immediate { kill_after: SIGKILL_DELAY }).await?;
            // With PostgreSQL stopped, only its configuration files determine which node it may follow.
            self.database.postgres.revoke_replication(limit).await?;
        } else if !self.cluster.local_node.is_delayed()
            && has_small_backlog(&self.database)
            && stop_if_wal_is_corrupt(&self.database, &self.guard).await
        {
            self.database.postgres.revoke_replication(limit).await?;
        }
        let fetched = self.database.source.wal_fetch_source_and_end();
        // The promotion of a running server may be incomplete, and is observed when it has ended.
        if self.guard.postgres_process().is_none()
            && let Err(error) = self.record_outside_promotion()
        {
            // The revocation must proceed. PostgreSQL's next start waits for the check.
            tracing::warn!(%error, "could not check whether PostgreSQL was promoted without hasup");
        }
        self.database.timeline_limit.reset()?;
        self.database.source.set_replication_source(None)?;
        self.database.invalidate_observations();
        if let Some((from, until)) = fetched {
            self.cluster.record_event(wal_fetch_event(&self.cluster, from, until), true);
        }
        Ok(())
    }

    fn replication_config_for(&self, followed: ReplicationSource) -> Result<UpstreamConfig, StepError> {
        let member = DataMember {
            node: self.cluster.local_node.me,
            incarnation: self.cluster.persistent_state.get().incarnation,
        };
        let source = replication_source(&self.cluster, followed.node)?;
        let identity = match self.cluster.local_node.is_replica() {
            _ if followed.node == NodeId::OTHER_SITE => WalReceiverIdentity::Site,
            true => WalReceiverIdentity::Replica(member.node),
            false => WalReceiverIdentity::Standby(member),
        };
        Ok(UpstreamConfig { generation: followed.generation, source, identity })
    }

    /// Returns whether PostgreSQL is configured to stream from an outdated address of the node in `followed`.
    pub(crate) fn has_outdated_upstream_address(&self, followed: ReplicationSource) -> bool {
        self.replication_config_for(followed)
            .is_ok_and(|follow| self.database.postgres.has_stale_primary_conninfo(&follow))
    }

    fn cluster_timeline(&self) -> Timeline {
        // Without an assignment, no timeline may count as later than the cluster's.
        self.cluster.store.state().assignment.as_ref().map_or(Timeline(u32::MAX), |record| record.timeline_limit())
    }

    fn follow_upstream(&self, followed: ReplicationSource) -> Result<(), StepError> {
        let follow = self.replication_config_for(followed)?;
        self.database.timeline_limit.allow_following(self.cluster_timeline())?;
        // Record this first, so that after a crash in between, a revocation still knows that a WAL receiver may exist.
        self.database.source.set_replication_source(Some(followed))?;
        self.database.postgres.follow(&follow)?;
        self.database.invalidate_observations();
        Ok(())
    }

    /// Points the WAL receiver at the standby `from`, using an application name that commits never wait for (L12).
    fn fetch_wal_from_standby(&self, from: NodeId, under: Generation) -> Result<(), StepError> {
        let source = replication_source(&self.cluster, from)?;
        // A fetch that cannot start, perhaps for lack of space, must delay this node's position report only for a
        // limited time.
        self.database.source.record_wal_fetch_attempt();
        self.database.timeline_limit.allow_following(self.cluster_timeline())?;
        self.database.source.record_wal_fetch_start(ReplicationSource { node: from, generation: under })?;
        self.database.postgres.follow(&UpstreamConfig {
            generation: under,
            source,
            identity: WalReceiverIdentity::Fetch,
        })?;
        self.database.invalidate_observations();
        Ok(())
    }

    /// Sets `synchronous_standby_names`. On a standby that is about to be promoted, the value is written and verified.
    /// On a primary, a background job waits until it is in effect.
    async fn set_sync_standby_names(self: &Arc<Self>, names: SyncStandbyNames) -> Result<(), StepError> {
        let view = self.database.view(&self.guard.view(), self.guard.postgres_process());
        if view.in_recovery == Some(false) {
            self.spawn_postgres_job(PostgresJob::SettingSyncStandbyNames, move |executor, place| {
                executor.apply_sync_standby_names_on_primary(names, place)
            });
            return Ok(());
        }
        self.database.set_sync_names_on_standby(&names, SHORT_QUERY_TIMEOUT).await?;
        self.database.record_sync_standby_names(EffectiveSyncStandbyNames { names, since: Lsn(0) });
        self.database.invalidate_observations();
        Ok(())
    }

    // Background jobs.

    async fn apply_sync_standby_names_on_primary(self: Arc<Self>, names: SyncStandbyNames, place: RunningJob) {
        let settled = async {
            let before = self.database.view(&self.guard.view(), self.guard.postgres_process()).names;
            let may_mix = before.is_some_and(|before| before.names.may_mix_with(&names));
            let do_wait = self.database.are_commits_synchronous();
            // Until all backends have read the new value, neither counts as in effect. An assignment that returns to
            // the old value must not be confirmed by it.
            self.database.clear_sync_standby_names();
            sync_standby_names::replace(
                &self.database.postgres,
                &to_postgres_sync_names(&names),
                may_mix,
                do_wait,
                CHECKPOINT_TIMEOUT,
            )
            .await?;
            let end = self
                .database
                .postgres
                .run_sql("report the end of its WAL", "select pg_current_wal_insert_lsn()", SHORT_QUERY_TIMEOUT)
                .await?;
            let text = end.into_iter().flatten().flatten().next().unwrap_or_default();
            text.parse::<Lsn>().map_err(|error| PgError::UnexpectedResult {
                what: "report the end of its WAL",
                detail: error.to_string(),
            })
        };
        match settled.await {
            Ok(since) => self.database.record_sync_standby_names(EffectiveSyncStandbyNames { names, since }),
            Err(error) => place.fail(
                format!("synchronous_standby_names is not in effect: {}", format_error_chain(&error)),
                SHORT_QUERY_TIMEOUT,
            ),
        }
    }

    async fn promote_postgres(
        self: Arc<Self>,
        generation: Generation,
        timeline: Timeline,
        limit: Duration,
        place: RunningJob,
    ) {
        if stop_if_wal_is_corrupt(&self.database, &self.guard).await {
            place.fail("promote PostgreSQL: a WAL record is corrupt".to_owned(), Duration::from_secs(1));
            return;
        }

        let process = self.guard.postgres_process();
        mutation::inject_promotion_bugs(Mutations::of_this_process()).await;
        // The assignment may have changed in the meantime, and if the guard died after it was armed, its successor
        // knows no lease.
        let trigger = async {
            self.reject_stale_step(&Step::Promote { generation, timeline })?;
            self.database.timeline_limit.allow_promotion(timeline)?;
            self.guard.client()?.promote(generation).await?;
            Ok(())
        };
        // The slots of the former database have no meaning in a restored or converted one.
        let is_replaced = self.data_switcher.is_being_applied();
        let left = if is_replaced { Vec::new() } else { self.user_slots.fetch_drained_slots_and_block_writes().await };
        let has_left = !left.is_empty();
        match self.database.postgres.promote(timeline, limit, trigger).await {
            Ok(()) => {
                self.database.record_promotion(process, timeline);
                if is_replaced {
                    self.data_switcher.adapt_after_promotion().await;
                }
                self.user_slots.recreate_logical_slots(left).await;
                if let Err(error) =
                    sync_standby_names::admit_standbys(&self.database.postgres, SHORT_QUERY_TIMEOUT).await
                {
                    tracing::warn!(error = %format_error_chain(&error), "could not check that standbys can connect");
                    // Setting the names again admits the standbys.
                    self.database.clear_sync_standby_names();
                }
            }
            Err(error) => {
                if has_left {
                    self.user_slots.unblock_client_writes();
                }
                place.fail(format!("promote PostgreSQL: {}", format_error_chain(&error)), Duration::from_secs(1));
            }
        }
    }

    async fn probe_synchronous_write(self: Arc<Self>, place: RunningJob) {
        let probed = async {
            self.provision_database().await?;
            if self.data_switcher.is_being_applied() {
                // The daemon may have been restarted since the promotion.
                self.data_switcher.adapt_after_promotion().await;
                self.data_switcher.adapt_before_serving().await;
            }
            self.pool.prepare_upgraded_database().await;
            // Use a short timeout: the write may be waiting for the standby names that the next job sets.
            observe::probe_quorum_write(&self.database.postgres, FIRST_WRITE_TIMEOUT).await
        };
        match probed.await {
            Ok(WriteProbeResult::Written(_)) => {
                // Right after the daemon's start, the access rules may take a moment longer than the promotion.
                let mut admission = access::watch_admission(&self.database.postgres);
                drop(tokio::time::timeout(ADMISSION_TIMEOUT, admission.wait_for(|is_open| *is_open)).await);
                self.database.record_synchronous_write();
                self.record_system_identifier().await;
            }
            // PostgreSQL is alive and serves other clients, which is all that the probe has to show.
            Ok(WriteProbeResult::Exhausted) => self.database.record_synchronous_write(),
            Ok(WriteProbeResult::NotWritable) => {
                place.fail("PostgreSQL does not accept writes yet".to_owned(), Duration::from_millis(50))
            }
            Err(error) => place
                .fail(format!("test a synchronous write: {}", format_error_chain(&error)), Duration::from_millis(200)),
        }
    }

    async fn prepare_switchover(self: Arc<Self>, generation: Generation, place: RunningJob) {
        // Clients are still served during these waits. The checkpoint comes last, because whatever is written after it
        // must be flushed during the outage.
        wait_for_active_services_to_stop(&self.root).await;
        self.user_slots.wait_for_logical_slot_sync().await;
        match self.database.postgres.prepare_stop(CHECKPOINT_TIMEOUT).await {
            Ok(()) => {
                let standbys = self.database.view(&self.guard.view(), self.guard.postgres_process()).standbys;
                let asked = standbys.into_keys().map(|member| {
                    request_peer_checkpoint(&self.cluster, member.node, generation, STANDBY_CHECKPOINT_TIMEOUT)
                });
                for error in join_all(asked).await.into_iter().filter_map(Result::err) {
                    tracing::info!(error = %format_error_chain(&error), "a standby made no checkpoint before the switchover, which may take longer");
                }
                if let Err(error) = self.finish_switchover_preparation().await {
                    tracing::info!(error = %format_error_chain(&error), "writes may pause for longer in the switchover");
                }
                self.pool.handover.prepare().await;
                self.database.record_switchover_checkpoint(generation);
            }
            Err(error) => place.fail(
                format!("prepare PostgreSQL for the switchover: {}", format_error_chain(&error)),
                SHORT_QUERY_TIMEOUT,
            ),
        }
    }

    /// Does the last work that the shutdown would otherwise do in the write gap.
    async fn finish_switchover_preparation(&self) -> Result<(), PgError> {
        // A pool keeps the sessions few, and might hand one to a client just as it is closed.
        let mut closed = Ok(());
        if self.cluster.role.plan.borrow().is_handing_over && PoolSettings::of(&self.cluster.store.state()).is_none() {
            closed = switchover::close_idle_sessions(&self.database.postgres, IDLE_SESSIONS_TIMEOUT).await;
        }
        self.database.postgres.checkpoint(CHECKPOINT_TIMEOUT).await.and(closed)
    }

    async fn stop_postgres_cleanly(
        self: Arc<Self>,
        generation: Generation,
        standbys: usize,
        limit: Duration,
        place: RunningJob,
    ) {
        self.pool.handover.confirm().await;
        // The pause may have expired, and taken this record with it, just as the stop was planned.
        self.database.record_switchover_checkpoint(generation);
        stop_active_services(&self.root, generation).await;
        let has_pool = PoolSettings::of(&self.cluster.store.state()).is_some();
        let drain = self.user_slots.drain_logical_consumers(has_pool).await;
        let state = self.cluster.store.state();
        // The other site needs the shutdown's WAL at once only if it takes over.
        let keeps_other_site = site_of(&state).is_none_or(|site| site.phase == SitePhase::HandingOver);
        if (!keeps_other_site || state.members.values().any(|member| member.capabilities().is_replica()))
            && let Err(error) = switchover::disconnect_replicas(&self.database.postgres, keeps_other_site).await
        {
            tracing::info!(error = %format_error_chain(&error), "the shutdown may have to wait for a replica");
        }
        let stopped = async {
            self.guard.client()?.stop(StopMode::Fast { limit }).await?;
            self.apply_lowered_settings().await;
            Ok::<_, StepError>(self.database.postgres.shutdown_position().await?.position)
        };
        match stopped.await {
            Ok(position) => {
                if drain.is_some() {
                    self.user_slots.record_drained_slots(position).await;
                }
                self.database.record_clean_stop(generation, position, standbys);
            }
            // The shutdown was not clean. The end of the WAL becomes known once PostgreSQL has started as a standby.
            Err(error) => {
                tracing::warn!(error = %format_error_chain(&error), "PostgreSQL did not shut down cleanly");
                place.fail(
                    format!("shut down PostgreSQL cleanly: {}", format_error_chain(&error)),
                    Duration::from_millis(10),
                );
            }
        }
    }

    async fn check_timeline_history(self: Arc<Self>, node: NodeId, promoted: Generation, place: RunningJob) {
        if let Err(error) =
            fetch_and_compare_timeline_history(&self.cluster, &self.database, &self.guard, node, promoted).await
        {
            place.fail(error, Duration::from_millis(100));
        }
    }

    fn record_primary_generation(&self, generation: Generation) {
        let mut acted = self.highest_primary_generation.lock();
        *acted = (*acted).max(generation);
    }

    /// Stops PostgreSQL immediately through the guard. If PostgreSQL was promoted outside hasup, records an event and
    /// marks its timeline as foreign until the data is rebuilt.
    async fn fence_postgres(&self) -> Result<(), StepError> {
        let by_hand = manually_promoted_timeline(&self.cluster, &self.database, &self.guard);
        self.minority_writes.run.lock().cancel_pending_start();
        let fenced = self.guard.client()?.fence(SIGKILL_DELAY).await.map(drop);
        self.database.invalidate_observations();
        match by_hand.map(|timeline| {
            self.database.foreign_timelines.record_manual_promotion(timeline).map(|is_new| (timeline, is_new))
        }) {
            Some(Ok((timeline, true))) => {
                self.cluster.record_event(manual_promotion_event(&self.cluster, timeline), true)
            }
            Some(Err(error)) => {
                tracing::warn!(error = %format_error_chain(&error), "could not save that PostgreSQL was promoted without hasup");
            }
            Some(Ok((_, false))) | None => {}
        }
        Ok(fenced?)
    }

    /// Writes the lowered settings to the WAL of the primary that was just stopped, so that replay requires no higher
    /// values.
    ///
    /// Acts only if an operator requested it or this is the only data node. This node then has more WAL than all others
    /// and becomes active again.
    async fn apply_lowered_settings(&self) {
        let state = self.cluster.store.state();
        let is_alone = state.members.values().filter(|member| member.capabilities().holds_data).count() == 1;
        if !(self.database.lowers_settings_at_stop() || is_alone && self.cluster_settings.has_lowered_settings()) {
            return;
        }
        match required_settings::lower(&self.database.postgres, LOWER_SETTINGS_TIMEOUT).await {
            Ok(()) => tracing::info!("PostgreSQL's lower settings take effect with its next start"),
            Err(error) => {
                tracing::warn!(error = %format_error_chain(&error), "PostgreSQL's settings could not be lowered, and stay as they were")
            }
        }
    }

    /// Records the database's system identifier in the store, if the cluster was created by a release that did not
    /// record it.
    async fn record_system_identifier(&self) {
        let state = self.cluster.store.state();
        let Some(identity) = state.identity.as_ref().filter(|identity| identity.value.system_identifier.is_none())
        else {
            return;
        };
        let pgdata = self.database.postgres.layout().pgdata.clone();
        let found = tokio::task::spawn_blocking(move || system_identifier(&pgdata).ok()).await.ok().flatten();
        let known = ClusterIdentity { system_identifier: found, ..(*identity.value).clone() };
        let command = Command::SetIdentity { expected: identity.index, identity: known };
        if let Err(error) = self.cluster.store.write(command, None, SHORT_QUERY_TIMEOUT).await {
            tracing::info!(%error, "could not save the database's system identifier; retrying at the next promotion");
        }
    }

    /// Creates the roles and databases that every cluster needs, if missing: at the first promotion, after an adoption
    /// and after an upgrade.
    async fn provision_database(&self) -> Result<(), PgError> {
        // If access to hasup's database was revoked, that has replicated to every node.
        role_privileges::restore(&self.database.postgres, SHORT_QUERY_TIMEOUT).await?;
        let (has_own, has_application) =
            provision::is_provisioned(&self.database.postgres, SHORT_QUERY_TIMEOUT).await?;
        if !has_own {
            provision::create_roles(&self.database.postgres, CHECKPOINT_TIMEOUT).await?;
        }
        if let Some(password) = self.app_password.replication_password() {
            password::set_for_node_roles(&self.database.postgres, &password, CHECKPOINT_TIMEOUT).await?;
        }
        // In an adopted cluster, `app` may already be in use, and clients have their own roles.
        if !has_application && !self.database.postgres.layout().is_adopted() {
            provision::create_application(&self.database.postgres, "app", CHECKPOINT_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn start_postgres(self: &Arc<Self>) -> Result<(), StepError> {
        let started = self.try_start_postgres().await;
        if let Err(error) = &started {
            self.database.failures.record_failure(
                PostgresFailureKind::Startup,
                &format!("PostgreSQL cannot be started: {}", format_error_chain(error)),
            );
        }
        started
    }

    async fn try_start_postgres(self: &Arc<Self>) -> Result<(), StepError> {
        if rewind::pending_rewind(self.database.postgres.layout()).is_some() {
            return Err(StepError::Other(
                "a rewind of the database was interrupted, so PostgreSQL is not started on it".to_owned(),
            ));
        }
        if let Err(error) = reject_other_clusters_database(&self.cluster, &self.database).await {
            // Every node reports this as a condition of this node.
            if let Some(place) = self.database.jobs.try_reserve_job_slot(PostgresJob::Starting) {
                place.fail(format_error_chain(&error), Duration::from_secs(1));
            }
            return Ok(());
        }
        if self.cluster_settings.must_prepare_first_start() {
            self.spawn_postgres_job(PostgresJob::Starting, |executor, place| executor.prepare_first_start(place));
            return Ok(());
        }
        if *self.database.awaits_access_rules.borrow() {
            self.spawn_postgres_job(PostgresJob::Starting, |executor, place| executor.wait_for_access_rules(place));
            return Ok(());
        }
        let has_reached_target = self.database.delay.record_exit(&self.cluster, &self.database)?;
        if !has_reached_target && self.database.startup.was_started_just_now() {
            self.spawn_postgres_job(PostgresJob::Starting, |executor, place| executor.diagnose_postgres_exit(place));
            return Ok(());
        }
        let members = self.cluster.store.state().members.values().map(|member| member.name.clone()).collect();
        if self.database.postgres.postmaster().is_some() {
            // PostgreSQL was started manually, outside the guard.
            self.guard.client()?.stop(StopMode::Immediate { kill_after: SIGKILL_DELAY }).await?;
        }
        self.record_outside_promotion()?;
        self.cluster_settings.update_sizing().await;
        let mut spec = required_settings::prepare_start(&self.database.postgres, None, &members).await?;
        spec.args.extend(self.database.delay.prepare_start(&self.cluster)?);
        self.database.timeline_limit.reset()?;
        let promoted = self.cluster.store.state().assignment.as_ref().map(|record| record.value.promoted);
        let may_end_again = !has_reached_target && self.database.startup.diagnose_and_record_previous_exit(promoted);
        if may_end_again {
            self.cluster_settings.request_validation();
        }
        self.database.source.set_replication_source(None)?;
        self.database.startup.record_postgres_start();
        self.guard.client()?.start_postgres(spec).await?;
        if !may_end_again {
            // The cause of the earlier start failure is gone.
            self.database.failures.clear_failure(PostgresFailureKind::Startup);
        }
        self.database.invalidate_observations();
        Ok(())
    }

    async fn prepare_first_start(self: Arc<Self>, place: RunningJob) {
        if let Err(error) = self.cluster_settings.prepare_first_start().await {
            let message =
                format!("PostgreSQL is not started yet: {}. This continues by itself", format_error_chain(&error));
            self.database.failures.record_failure(PostgresFailureKind::Startup, &message);
            place.fail(message, REJECTED_SETTINGS_RETRY_DELAY);
        }
    }

    /// Delays the first start of PostgreSQL until it can admit clients. They skip a node that is down, but fail at one
    /// that rejects them.
    async fn wait_for_access_rules(self: Arc<Self>, _place: RunningJob) {
        let mut is_awaited = self.database.awaits_access_rules.subscribe();
        let _start_anyway = tokio::time::timeout(ACCESS_RULES_TIMEOUT, is_awaited.wait_for(|it| !it)).await.map(drop);
        self.database.awaits_access_rules.send_replace(false);
    }

    async fn diagnose_postgres_exit(self: Arc<Self>, place: RunningJob) {
        let refused = self.database.settings.find_rejected_settings_uncached().await;
        let pause = if refused.is_empty() { Duration::from_secs(1) } else { REJECTED_SETTINGS_RETRY_DELAY };
        let (told, is_mended) = match self.database.startup.diagnose_and_repair_exit() {
            Some(end) => (end.message, end.is_repaired),
            None => {
                let log = self.database.postgres.layout().log_file();
                (format!("PostgreSQL exited right after it started. Its log is {}", log.display()), false)
            }
        };
        if !is_mended {
            self.database.failures.record_failure(PostgresFailureKind::Startup, &told);
        }
        place.fail(told, pause);
    }
}
