//! This node's switch to the data of a committed in-place restore, major upgrade or roll-back (L33, L35). A journal
//! makes each step repeatable after a crash.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hasup_base::types::Timeline;
use hasup_data_dir::identity::SavedNodeIdentity;
use hasup_ha::operations::data_switch::SwitchRules;
use hasup_ha::operations::major_upgrade::{MajorUpgrade, SwitchAction};
use hasup_ha::persistent_state::DataState;
use hasup_ha::record::{DecisionExplanation, EventKind};
use hasup_ha::view::{NodeView, PostgresJob};
use hasup_ha::why::IN_PLACE_RULE;
use hasup_postgres::guard::StopMode;
use hasup_postgres::layout::exists;
use hasup_postgres::salvage::preserved::{DataDirDisposition, DatabaseRelocation, SalvageAttemptReport};
use hasup_postgres::{PgError, PostgresLayout, PostgresPrograms, password, provision, restored};
use hasup_store::tables::ReplicatedState;

use super::rebuild::DatabaseRebuilder;
use super::step::{StepError, reject_other_clusters_database, update_persistent_state};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::major_upgrade::upgrade_event;
use crate::cluster::operations::{latest_restore, latest_upgrade};
use crate::database::guard_link::GuardLink;
use crate::database::parts::DatabaseParts;
use crate::database::password::AppPasswordSync;
use crate::database::restored_copy::{PreparedCopy, SwitchJournal, SwitchStep};
use crate::database::roles_record::RolesRecord;
use crate::database::{LocalDatabase, PostgresFailureKind, RunningJob};

/// The time that PostgreSQL gets to exit in an immediate stop before it is killed.
const SIGKILL_DELAY: Duration = Duration::from_millis(500);
/// The delay before a failed switch is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Timeout for one statement that adapts the restored database.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Switches this node to a prepared database, and adapts that database once it is the primary.
pub(crate) struct DataSwitcher {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    app_password: Arc<AppPasswordSync>,
    rebuilder: Arc<DatabaseRebuilder>,
}

impl DataSwitcher {
    pub(super) fn new(cluster: &Arc<Cluster>, database: &DatabaseParts, rebuilder: &Arc<DatabaseRebuilder>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            guard: database.guard.clone(),
            app_password: Arc::clone(&database.app_password),
            rebuilder: Arc::clone(rebuilder),
        }
    }

    /// Narrows `view` by the rules of the latest switch in `state`, starts that switch if it is due, and returns the
    /// rules. `progress` is the journal's, read before the view was built.
    pub(super) fn advance(
        self: &Arc<Self>,
        state: &Arc<ReplicatedState>,
        (completed, has_begun): (u64, bool),
        view: &mut NodeView,
    ) -> SwitchRules {
        if !view.holds_database() || !view.has_database() {
            return SwitchRules::default();
        }
        let (Ok(restore), Ok(upgrade)) = (latest_restore(state), latest_upgrade(state)) else {
            let rules = SwitchRules::for_unreadable_record();
            rules.restrict_view(view);
            return rules;
        };

        let rules =
            SwitchRules::new(restore.as_ref().map(|it| it.switch()), upgrade.as_ref(), completed, has_begun, view);
        rules.restrict_view(view);
        if rules.may_switch_now(view, has_begun)
            && let Some(job) = self.database.jobs.try_reserve_job_slot(PostgresJob::Rebuilding)
        {
            self.cluster.tasks.spawn("job", Arc::clone(self).run(rules.id(), upgrade, job));
        }
        rules
    }

    async fn run(self: Arc<Self>, id: u64, upgrade: Option<MajorUpgrade>, job: RunningJob) {
        match self.switch(id, upgrade.as_ref()).await {
            Ok(()) => self.database.failures.clear_failure(PostgresFailureKind::Replication),
            Err(error) => {
                let is_upgrade = upgrade.is_some_and(|upgrade| upgrade.switch().id == id);
                let subject =
                    if is_upgrade { "the database of the other major version" } else { "the restored database" };
                let error = format!("{subject} cannot be put in place: {}", format_error_chain(&error));
                if self.database.failures.record_failure(PostgresFailureKind::Replication, &error) {
                    tracing::warn!("{error}; retrying");
                }
                job.fail(error, RETRY_DELAY);
            }
        }
    }

    async fn switch(&self, id: u64, upgrade: Option<&MajorUpgrade>) -> Result<(), StepError> {
        let file = &self.database.switch_journal;
        let mut journal = match file.unfinished() {
            Some(journal) => journal,
            None if file.progress().0 >= id => return Ok(()),
            None => self.begin(id, upgrade).await?,
        };
        if journal.step == SwitchStep::Done {
            return Ok(());
        }

        tracing::info!("putting the prepared database in place");
        let incarnation = journal.incarnation;
        update_persistent_state(&self.cluster, move |state| {
            state.incarnation = incarnation;
            state.data = DataState::Rebuilding { until: None };
        })
        .await?;
        self.guard.client()?.stop(StopMode::Immediate { kill_after: SIGKILL_DELAY }).await?;
        self.database.invalidate_observations();
        self.use_version(journal.major).await?;

        let id = journal.id;
        match journal.action {
            Some(SwitchAction::Install) => self.run_blocking(move |layout| hasup_upgrade::install(layout, id)).await?,
            Some(SwitchAction::Discard) => self.run_blocking(hasup_upgrade::discard_database).await?,
            Some(SwitchAction::Resume) => {}
            Some(SwitchAction::Salvage) | None => self.keep_former_database(&mut journal).await?,
        }
        self.database.forget_replaced_data()?;
        self.rebuilder.clear_salvage_tracking_after_rebuild()?;

        if let Some(copy) = journal.copy.clone() {
            self.rebuilder.configure_new_database().await?;
            self.database.postgres.run_blocking(move |layout| restored::install(layout, &copy)).await?;
        }
        if journal.copy.is_some() || matches!(journal.action, Some(SwitchAction::Install | SwitchAction::Resume)) {
            let newest = self.cluster.store.state().assignment.as_ref().map_or(Timeline(1), |it| it.timeline);
            self.database
                .postgres
                .run_blocking(move |layout| restored::mark_histories_archived(layout, newest))
                .await?;
            update_persistent_state(&self.cluster, |state| state.data = DataState::Intact).await?;
        }

        journal.step = SwitchStep::Done;
        file.save(&journal).await?;
        tracing::info!("the prepared database is in place");
        self.record_switch(&journal);
        Ok(())
    }

    /// Decides durably what the switch `id` does on this node.
    async fn begin(&self, id: u64, upgrade: Option<&MajorUpgrade>) -> Result<SwitchJournal, StepError> {
        reject_other_clusters_database(&self.cluster, &self.database).await?;
        let inspect = move |layout: &PostgresLayout| {
            let mut number = id;
            while exists(&layout.salvage_dir().join(number.to_string()))? {
                number += 1;
            }
            Ok((number.to_string(), PreparedCopy::load(layout, id)?.map(|copy| copy.pgdata)))
        };
        let (salvage_id, copy) = self.database.postgres.run_blocking(inspect).await?;

        // A node that has missed an upgrade also changes its version in a later restore.
        let completed = self.database.switch_journal.progress().0;
        let committed = upgrade.and_then(|it| it.committed.as_ref()).filter(|committed| committed.id > completed);
        let major = committed.map(|committed| committed.major);
        if let Some(major) = major {
            // Nothing is deleted on a node that could not run the version that it is to copy.
            find_programs(&self.database, major).await?;
        }

        let mut action = committed.filter(|it| it.id == id).map(|it| it.action(self.cluster.local_node.me));
        let state = self.cluster.persistent_state.get();
        if action == Some(SwitchAction::Install)
            && !self.run_blocking(move |layout| hasup_upgrade::is_converted(layout, id)).await?
        {
            // Somebody has deleted the converted database. The former one is complete, as the new version never ran here.
            action = Some(SwitchAction::Salvage);
        }

        let (incarnation, step) = match state.data {
            DataState::Empty => {
                self.use_version(major).await?;
                (state.incarnation, SwitchStep::Done)
            }
            DataState::Intact | DataState::Rebuilding { .. } => (state.incarnation.next(), SwitchStep::Stopping),
        };
        let journal = SwitchJournal { id, salvage_id, incarnation, copy, step, action, major };
        self.database.switch_journal.save(&journal).await?;
        Ok(journal)
    }

    /// Makes this daemon use the programs of the version `major`, and a restarted one too while it has no database.
    async fn use_version(&self, major: Option<u32>) -> Result<(), StepError> {
        let Some(major) = major else { return Ok(()) };
        if self.database.major_version() != Some(major) {
            self.database.postgres.switch_programs(find_programs(&self.database, major).await?);
        }

        let save = move |layout: &PostgresLayout| match SavedNodeIdentity::load(&layout.data_dir)? {
            Some(identity) => SavedNodeIdentity { postgres_major: Some(major), ..identity }.save(&layout.data_dir),
            None => Ok(()),
        };
        self.run_blocking(move |layout| save(layout).map_err(|error| io::Error::other(format!("{error:#}")))).await
    }

    /// Moves the former database to its salvage entry.
    async fn keep_former_database(&self, journal: &mut SwitchJournal) -> Result<(), StepError> {
        let postgres = &self.database.postgres;
        if journal.step == SwitchStep::Stopping {
            let id = journal.salvage_id.clone();
            let reason = no_rows_reason(journal);
            journal.step = postgres.run_blocking(move |layout| plan_keeping(layout, &id, reason)).await?;
            self.database.switch_journal.save(journal).await?;
        }

        if let SwitchStep::Keeping(relocation) = journal.step.clone() {
            let id = journal.salvage_id.clone();
            let report = salvage_report(DataDirDisposition::Kept, no_rows_reason(journal));
            let keep = move |layout: &PostgresLayout| {
                relocation.run(layout)?;
                report.save(layout, &id)
            };
            postgres.run_blocking(keep).await?;
            journal.step = SwitchStep::Installing;
            self.database.switch_journal.save(journal).await?;
        }
        Ok(())
    }

    async fn run_blocking<T: Send + 'static, E: std::error::Error + Send + 'static>(
        &self,
        work: impl FnOnce(&PostgresLayout) -> Result<T, E> + Send + 'static,
    ) -> Result<T, StepError> {
        let result = self.database.postgres.run_blocking(move |layout| Ok(work(layout))).await?;
        result.map_err(|error| StepError::Other(format_error_chain(&error)))
    }

    fn record_switch(&self, journal: &SwitchJournal) {
        let name = &self.cluster.local_node.name;
        let id = &journal.salvage_id;
        let is_kept = SalvageAttemptReport::load(self.database.postgres.layout(), id).is_some();
        let kept = is_kept.then(|| format!("its former database is kept: `hasup salvage shell {id}` opens it"));

        let (Some(action), Some(major)) = (journal.action, journal.major) else {
            let step = match journal.copy {
                Some(_) => format!("{name} has switched to the restored database"),
                None => format!("{name} has no restored copy, and takes a base backup"),
            };
            return self.record_event(step, kept.into_iter().collect(), false);
        };
        let step = match action {
            SwitchAction::Install | SwitchAction::Resume => format!("{name} has switched to PostgreSQL {major}"),
            SwitchAction::Discard | SwitchAction::Salvage => {
                format!("{name} takes a base backup of PostgreSQL {major}")
            }
        };
        self.cluster.record_event(upgrade_event(&self.cluster, step, kept.into_iter().collect()), false);
    }

    fn record_event(&self, step: String, facts: Vec<String>, is_odd: bool) {
        let why = DecisionExplanation { facts, rule: IN_PLACE_RULE.to_owned(), step };
        let event = self.cluster.new_history_event(EventKind::Restored, self.cluster.current_generation(), why);
        self.cluster.record_event(event, is_odd);
    }

    /// Returns whether the database has replaced another, and has not accepted writes yet.
    pub(super) fn is_being_applied(&self) -> bool {
        // Nothing is promoted while a record is unreadable.
        let state = self.cluster.store.state();
        matches!(latest_restore(&state), Ok(Some(restore)) if restore.is_being_applied())
            || matches!(latest_upgrade(&state), Ok(Some(upgrade)) if upgrade.is_being_applied())
    }

    /// Returns whether the database is the result of `pg_upgrade`, and so has every commit of the former one.
    fn is_converted(&self) -> bool {
        let upgrade = latest_upgrade(&self.cluster.store.state());
        matches!(upgrade, Ok(Some(upgrade)) if upgrade.is_being_applied() && upgrade.is_upgraded())
    }

    /// Disables the subscriptions of a restored database that has just been promoted, and gives it the roles that its
    /// standbys need. Waits for no standby. A failure is recorded, and does not keep the cluster from serving.
    pub(super) async fn adapt_after_promotion(&self) {
        let postgres = &self.database.postgres;
        let disabled = match self.is_converted() {
            true => Ok(Vec::new()),
            false => restored::disable_subscriptions(postgres, STATEMENT_TIMEOUT).await,
        };
        match disabled {
            Ok(names) if names.is_empty() => {}
            Ok(names) => {
                let fact = "their publishers no longer have the changes that were undone".to_owned();
                self.record_event(format!("the subscriptions {} are disabled", names.join(", ")), vec![fact], true);
            }
            Err(error) => self.record_failure("the restored subscriptions could not be disabled", &error),
        }
        let roles = async {
            provision::create_roles(postgres, STATEMENT_TIMEOUT).await?;
            match self.app_password.replication_password() {
                Some(secret) => password::set_for_node_roles(postgres, &secret, STATEMENT_TIMEOUT).await,
                None => Ok(()),
            }
        };
        if let Err(error) = roles.await {
            self.record_failure("hasup's roles could not be updated in the restored database", &error);
        }
    }

    /// Gives the roles their current logins and passwords, once the standbys of a restored database replicate.
    pub(super) async fn adapt_before_serving(&self) {
        if self.is_converted() {
            // Its passwords are current, and a new salt would lock out the clients that wait in the pools.
            return;
        }
        if let Err(error) = self.app_password.apply_password_to_restored_database().await {
            self.record_failure("the application's password could not be set; run `hasup password`", &error);
        }
        let logins = async {
            RolesRecord::of(&self.cluster.store.state())?.resume_logins(&self.cluster, &self.database.postgres).await
        };
        if let Err(error) = logins.await {
            self.record_failure("the roles have their former passwords for now; hasup keeps trying", &error);
        }
    }

    fn record_failure(&self, step: &str, error: &(dyn std::error::Error + 'static)) {
        self.record_event(step.to_owned(), vec![format_error_chain(error)], true);
    }
}

/// Finds the programs of PostgreSQL's version `major` on this node.
pub(super) async fn find_programs(database: &LocalDatabase, major: u32) -> Result<PostgresPrograms, StepError> {
    let postgres = Arc::clone(&database.postgres);
    let found = database.postgres.run_blocking(move |_| Ok(postgres.find_programs(major))).await?;
    found.map_err(|error| StepError::Other(error.to_string()))
}

/// Returns the reason that the salvage entry of `journal` gives for having no extracted rows.
fn no_rows_reason(journal: &SwitchJournal) -> &'static str {
    match journal.action {
        Some(_) => "a database of another major version replaced this one, which is kept as a whole",
        None => "an in-place restore replaced the database, which is kept as a whole",
    }
}

fn salvage_report(database: DataDirDisposition, reason: &str) -> SalvageAttemptReport {
    SalvageAttemptReport { failure: Some(reason.to_owned()), has_rows: false, database }
}

/// Plans the move of the stopped former database to the salvage entry `id`, if there is a database.
fn plan_keeping(layout: &PostgresLayout, id: &str, reason: &str) -> Result<SwitchStep, PgError> {
    restored::abandon_rebuild(layout)?;
    if !exists(&layout.pgdata.join("base"))? {
        return Ok(SwitchStep::Installing);
    }
    // Readers must not open the database before all of it has been moved.
    salvage_report(DataDirDisposition::NotNeeded, reason).save(layout, id)?;
    Ok(SwitchStep::Keeping(DatabaseRelocation::plan(layout, id)?))
}
