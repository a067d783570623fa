//! Taking a base backup of another node: choosing the source, and resuming after an interruption.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use hasup_base::codec;
use hasup_base::gate::Gate;
use hasup_base::types::{NodeId, Timeline};
use hasup_ha::record::DataMember;
use hasup_ha::view::PostgresJob;
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_postgres::SslPaths;
use hasup_postgres::basebackup::restored::{install_copy, is_first_copy};
use hasup_postgres::basebackup::{BaseBackup, is_checksum_failure, is_interruption};
use hasup_postgres::layout::exists;
use hasup_postgres::requirements::DatabaseRequirements;
use hasup_store::tables::releases;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::step::{StepError, replication_source};
use crate::backup::{BackupParts, first_copy};
use crate::cluster::errors::format_error_chain;
use crate::cluster::site::has_receiver;
use crate::cluster::site::messages::SiteCall;
use crate::cluster::site::poll::call_other_site;
use crate::cluster::{Cluster, member_name};
use crate::database::copy_source::{
    NamedSources, describe_invalid_page, find_sound_standby, is_sound_standby, obstacle_as_source,
};
use crate::database::damage::is_damaged;
use crate::database::{InterruptedBaseBackup, LocalDatabase, RunningJob};

/// Timeout for one attempt at a base backup.
const BASE_BACKUP_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Idle timeout for a base backup from a standby. No failover replaces a hung standby.
const BASE_BACKUP_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the active node to inspect all databases and report what they require of a machine.
const REQUIREMENTS_QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a source that an operator has named to be without obstacles. A daemon that has just started has not
/// received all heartbeats yet.
const NAMED_SOURCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of attempts without progress after which a named source is given up. A resumed backup starts from scratch
/// after three failures, and that gets a chance too.
const MAX_NAMED_SOURCE_FAILURES: u32 = 5;

/// Takes base backups of other nodes' databases.
pub(crate) struct BaseBackupClient {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    backup: Arc<BackupParts>,
    /// Why this daemon could not take the database from the backups. It does not try again.
    restore_failure: Mutex<Option<String>>,
    /// The rate limit for a base backup, in KiB per second.
    copy_rate_kib: Option<u32>,
    /// The attempts to copy a named source that have failed without progress since the last complete backup.
    named_source_failures: AtomicU32,
    /// Whether a copy has failed on a wrong checksum since the last complete backup.
    has_met_invalid_page: AtomicBool,
}

impl BaseBackupClient {
    pub(crate) fn new(backup: &Arc<BackupParts>, copy_rate_kib: Option<u32>) -> Self {
        Self {
            cluster: Arc::clone(&backup.cluster),
            database: Arc::clone(&backup.database),
            backup: Arc::clone(backup),
            restore_failure: Mutex::default(),
            copy_rate_kib,
            named_source_failures: AtomicU32::new(0),
            has_met_invalid_page: AtomicBool::new(false),
        }
    }

    /// Takes a node's first database from the backups, if that spares `active`, which writes `timeline`. Returns the
    /// backup's label, or `None` if a base backup is needed.
    pub(super) async fn restore_first_copy(
        &self,
        active: NodeId,
        timeline: Timeline,
        ssl: SslPaths,
    ) -> Result<Option<String>, StepError> {
        let postgres = &self.database.postgres;
        // The backups' engine cannot limit its rate.
        let is_free_choice = self.copy_rate_kib.is_none()
            && !has_receiver(&self.cluster.store.state())
            && self.stored_source()?.is_none();
        if !is_free_choice || !is_first_copy(postgres.layout())? || self.restore_failure.lock().is_some() {
            return Ok(None);
        }
        let Some(label) = first_copy::choose_backup(&self.backup, active) else { return Ok(None) };
        let source = self.base_backup_params(active, active, ssl)?;

        tracing::info!(backup = label, "restoring the database from the backups");
        let restored = async {
            let pgdata = first_copy::restore(&self.backup, &label, active, timeline).await.map_err(|it| it.message)?;
            let installed = install_copy(&source, postgres.programs(), postgres.layout(), &pgdata).await;
            installed.map_err(|error| format_error_chain(&error))
        };
        let restored = restored.await;
        self.database.measurements.record_base_backup_progress(None);
        if let Err(error) = &restored {
            tracing::warn!(error, "could not restore the database from the backups; taking a base backup instead");
            *self.restore_failure.lock() = Some(format!("the backup {label} could not be used instead: {error}"));
        }
        Ok(restored.ok().map(|()| label))
    }

    /// Returns a fact for the history if the base backup that has just ended has replaced a failed restore.
    pub(super) fn take_restore_failure(&self) -> Option<String> {
        self.restore_failure.lock().take()
    }

    /// Takes a base backup, as a rule from `active`, and returns the source node.
    ///
    /// A standby's WAL is its primary's, and the result counts as intact only after replay reaches the position that
    /// the active node had after the backup (`until`). So a copy of a standby lacks no commit either.
    pub(super) async fn take_base_backup(
        &self,
        active: NodeId,
        ssl: SslPaths,
        place: &RunningJob,
    ) -> Result<NodeId, StepError> {
        if active == NodeId::OTHER_SITE {
            // This site's standbys may have a history that the writing site has replaced.
            place.set_job_kind(PostgresJob::Copying { from: active });
            return self.take_base_backup_from(active, active, ssl).await.map(|()| active);
        }

        let before = self.database.measurements.interrupted_base_backup();
        let named = self.named_source().await?;
        let first = match named {
            Some(named) => named,
            None => self.choose_source(active, before.map(|copy| copy.from)).await,
        };
        if first == active {
            self.require_accepted_source(active)?;
            self.require_repaired_source(active).await?;
        }

        place.set_job_kind(PostgresJob::Copying { from: first });
        let error = match self.take_base_backup_from(first, active, ssl.clone()).await {
            Err(StepError::Postgres(error)) if error.is_source_failure() => error,
            done => return done.map(|()| first),
        };

        // A backup that has made progress is resumed by the next attempt.
        let after = self.database.measurements.interrupted_base_backup();
        let second = if after.is_some() && after != before {
            None
        } else if named.is_some() {
            self.count_named_source_failure(first);
            None
        } else if first == active {
            self.find_sound_standby(active).await
        } else {
            Some(active).filter(|active| !is_damaged(&self.cluster, *active))
        };
        let Some(second) = second else { return Err(error.into()) };

        let names = [first, second].map(|node| member_name(node, &self.cluster.store.state()));
        let who = if first == active { "the active node" } else { "the standby" };
        tracing::warn!(error = %format_error_chain(&error), "could not copy the database from {who} {}; copying it from {}", names[0], names[1]);
        place.set_job_kind(PostgresJob::Copying { from: second });
        self.take_base_backup_from(second, active, ssl).await.map(|()| second)
    }

    /// Fails if `active` is damaged and a standby was to be copied instead. This node may have the only good copy of
    /// what is damaged.
    fn require_accepted_source(&self, active: NodeId) -> Result<(), StepError> {
        let standby = self.stored_source()?.filter(|named| *named != active);
        let Some(standby) = standby.filter(|_| is_damaged(&self.cluster, active)) else { return Ok(()) };

        let state = self.cluster.store.state();
        Err(StepError::Other(format!(
            "{} cannot be copied now, and the active node {} has damaged data. The rebuild continues when either is \
             repaired",
            member_name(standby, &state),
            member_name(active, &state)
        )))
    }

    /// Fails if a copy has met an invalid page, and `active` still has one. Each attempt would read its whole database,
    /// only to fail at the end.
    async fn require_repaired_source(&self, active: NodeId) -> Result<(), StepError> {
        if !self.has_met_invalid_page.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Some(why) = describe_invalid_page(&self.cluster, &self.database, active).await else { return Ok(()) };

        let pgdata = &self.database.postgres.layout().pgdata;
        let former_data = if exists(&pgdata.join("PG_VERSION"))? {
            format!("The former data of this node remain in {} until then", pgdata.display())
        } else {
            "This node has no database until then".to_owned()
        };
        Err(StepError::Other(format!("{why}. The copy then starts again by itself. {former_data}")))
    }

    /// Counts a failed attempt to copy the named `source`. A single failure must not overrule the operator.
    fn count_named_source_failure(&self, source: NodeId) {
        let failures = self.named_source_failures.fetch_add(1, Ordering::Relaxed) + 1;
        if failures == MAX_NAMED_SOURCE_FAILURES {
            let name = member_name(source, &self.cluster.store.state());
            tracing::warn!(
                "{name} was named as the source, but its copy has failed {failures} times; choosing the source again"
            );
        }
    }

    /// Returns a fact for the history if `copied_from` is not the source that was named for this rebuild.
    pub(super) fn describe_replaced_source(&self, copied_from: NodeId) -> Option<String> {
        let named = self.stored_source().ok().flatten().filter(|named| *named != copied_from)?;
        let name = member_name(named, &self.cluster.store.state());
        Some(format!("{name} was to be the source, but could not be copied"))
    }

    /// Returns a fact for the history if `copied_from` has known damage.
    pub(super) fn describe_damaged_source(&self, copied_from: NodeId) -> Option<String> {
        let name = member_name(copied_from, &self.cluster.store.state());
        is_damaged(&self.cluster, copied_from)
            .then(|| format!("{name} has damaged data, which the copy may have inherited"))
    }

    /// Removes the source that a refused, cancelled or dropped request has named for replacing the current data. To be
    /// called before a rebuild that no operator has ordered advances the incarnation.
    pub(super) async fn discard_named_source(&self) {
        let incarnation = self.cluster.persistent_state.get().incarnation;
        let replaced = DataMember { node: self.cluster.local_node.me, incarnation };
        let new = DataMember { incarnation: incarnation.next(), ..replaced };
        let sources = self.cluster.store.state().record::<NamedSources>().ok().flatten();
        if sources.and_then(|sources| sources.source_of(new)).is_none() {
            return;
        }

        // The rebuild must not depend on a write to the store. A source with an obstacle is passed over in any case.
        let change = |known: Option<NamedSources>| Ok(known.map(|known| known.with(replaced, None)));
        if let Err(error) = self.cluster.update_record(change, None).await {
            tracing::warn!(%error, "could not discard the source that an earlier request has named, so it may be copied");
        }
    }

    /// Returns the source that the store names for this rebuild.
    fn stored_source(&self) -> Result<Option<NodeId>, StepError> {
        let sources = self.cluster.store.state().record::<NamedSources>();
        let sources = sources.map_err(|error| StepError::Other(error.to_string()))?.unwrap_or_default();
        let incarnation = self.cluster.persistent_state.get().incarnation;
        Ok(sources.source_of(DataMember { node: self.cluster.local_node.me, incarnation }))
    }

    /// Returns the source that was named for this rebuild, unless there is none, it has an obstacle by now, or its
    /// copy keeps failing.
    async fn named_source(&self) -> Result<Option<NodeId>, StepError> {
        let Some(source) = self.stored_source()? else { return Ok(None) };

        // The automatic choice could end at a damaged active node, whose copy the operator has not accepted.
        let active = self.cluster.store.state().assignment.as_ref().map(|record| record.value.node);
        let has_alternative = active.is_some_and(|active| !is_damaged(&self.cluster, active));
        if has_alternative && self.named_source_failures.load(Ordering::Relaxed) >= MAX_NAMED_SOURCE_FAILURES {
            return Ok(None);
        }

        let deadline = Instant::now() + NAMED_SOURCE_TIMEOUT;
        let mut rounds = self.cluster.signals.rounds.subscribe();
        while let Some(obstacle) = obstacle_as_source(&self.cluster, source) {
            if !matches!(timeout_at(deadline, rounds.changed()).await, Ok(Ok(()))) {
                let name = member_name(source, &self.cluster.store.state());
                tracing::warn!("{name} was named as the source, but {}; choosing the source again", obstacle.phrase());
                return Ok(None);
            }
        }
        Ok(Some(source))
    }

    /// Chooses the source if none was named. `interrupted` is that of an interrupted backup, which is resumed from the
    /// same node, because other nodes have the same rows but not the same bytes.
    async fn choose_source(&self, active: NodeId, interrupted: Option<NodeId>) -> NodeId {
        // The source may have been active when the backup began, in which case its files were never compared.
        if let Some(standby) = interrupted.filter(|node| *node != active)
            && is_sound_standby(&self.cluster, &self.database, standby).await
        {
            return standby;
        }
        if is_damaged(&self.cluster, active) { self.find_sound_standby(active).await.unwrap_or(active) } else { active }
    }

    async fn find_sound_standby(&self, active: NodeId) -> Option<NodeId> {
        find_sound_standby(&self.cluster, &self.database, active, self.cluster.local_node.me).await
    }

    /// Checks before a base backup that this machine has everything that the databases of `active` use.
    ///
    /// Fails if PostgreSQL could not start from the backup. Anything that only clients would miss is logged as a
    /// warning.
    pub(super) async fn check_database_requirements(&self, active: NodeId) -> Result<(), StepError> {
        if !releases::all_members_support(&self.cluster.store.state(), Gate::DatabaseRequirements) {
            return Ok(());
        }
        let needs = self.query_requirements(active).await;
        let postgres = &self.database.postgres;
        let looked = async {
            let needs = needs?;
            let lacking = needs.unmet_before_base_backup(postgres.programs(), postgres.layout(), postgres.settings());
            lacking.await.map_err(|error| format_error_chain(&error))
        };
        let lacks = looked.await.unwrap_or_else(|error| {
            tracing::info!(error, "could not check what the databases require of this machine; copying anyway");
            Vec::new()
        });
        let told = |keeps_down| -> Vec<String> {
            lacks.iter().filter(|lack| lack.prevents_start == keeps_down).map(|lack| lack.message.clone()).collect()
        };
        self.database.requirements.record_missing_requirements(lacks.clone());
        if !told(true).is_empty() {
            return Err(StepError::MissingRequirement(told(true).join("; ")));
        }
        told(false).iter().for_each(|lack| tracing::warn!("{lack}"));
        Ok(())
    }

    async fn query_requirements(&self, node: NodeId) -> Result<DatabaseRequirements, String> {
        if node == NodeId::OTHER_SITE {
            let needs = call_other_site(&self.cluster, &SiteCall::Requirements, REQUIREMENTS_QUERY_TIMEOUT).await;
            return needs.map_err(|error| error.message);
        }
        let peers = &self.cluster.network.peers;
        match peers.call(node, MemberProtocol::Bulk, PeerRequest::Needs, REQUIREMENTS_QUERY_TIMEOUT).await {
            Ok(PeerResponse::Needs(bytes)) => codec::decode(&bytes).map_err(|error| error.to_string()),
            Ok(other) => Err(other.error_message()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns the parameters for a base backup from `node`.
    pub(super) fn base_backup_params(
        &self,
        node: NodeId,
        active: NodeId,
        ssl: SslPaths,
    ) -> Result<BaseBackup, StepError> {
        Ok(BaseBackup {
            source: replication_source(&self.cluster, node)?,
            ssl,
            application: "hasup_copy".to_owned(),
            max_rate_kib: self.copy_rate_kib,
            timeout: BASE_BACKUP_TIMEOUT,
            // A hung active node is replaced by a failover, which aborts the backup.
            inactivity_timeout: (node != active || node == NodeId::OTHER_SITE).then_some(BASE_BACKUP_IDLE_TIMEOUT),
        })
    }

    async fn take_base_backup_from(&self, node: NodeId, active: NodeId, ssl: SslPaths) -> Result<(), StepError> {
        let layout = self.database.postgres.layout().clone();
        tracing::info!(from = member_name(node, &self.cluster.store.state()), "copying the database");
        let backup = self.base_backup_params(node, active, ssl)?;
        let (mut told, mut done_kib) = (0, 0);
        let (told, done) = (&mut told, &mut done_kib);
        let copied = backup
            .run(self.database.postgres.programs(), &layout, |progress| {
                self.database.measurements.record_base_backup_progress(Some(progress));
                *done = progress.done_kib;
                let percent = progress.done_kib * 100 / progress.total_kib.max(1);
                if percent >= *told + 10 || (percent == 100 && *told < 100) {
                    *told = percent;
                    tracing::info!(
                        percent,
                        copied_kib = progress.done_kib,
                        total_kib = progress.total_kib,
                        "copying the database"
                    );
                }
            })
            .await;
        self.database.measurements.record_base_backup_progress(None);
        let is_interrupted = copied.as_ref().is_err_and(is_interruption);
        self.database
            .measurements
            .record_base_backup_end(is_interrupted.then_some(InterruptedBaseBackup { from: node, done_kib }));
        self.has_met_invalid_page.fetch_or(copied.as_ref().is_err_and(is_checksum_failure), Ordering::Relaxed);
        copied?;

        self.named_source_failures.store(0, Ordering::Relaxed);
        self.has_met_invalid_page.store(false, Ordering::Relaxed);
        Ok(())
    }
}
