//! This node's switch to the database of a committed in-place restore (L33): it keeps its former database as salvage,
//! and installs its prepared copy. A journal makes each step repeatable after a crash.

use std::sync::Arc;
use std::time::Duration;

use hasup_base::types::Timeline;
use hasup_ha::operations::data_switch::SwitchRules;
use hasup_ha::persistent_state::DataState;
use hasup_ha::record::{DecisionExplanation, EventKind};
use hasup_ha::view::{NodeView, PostgresJob};
use hasup_ha::why::IN_PLACE_RULE;
use hasup_postgres::guard::StopMode;
use hasup_postgres::layout::exists;
use hasup_postgres::salvage::preserved::{DataDirDisposition, DatabaseRelocation, SalvageAttemptReport};
use hasup_postgres::{PgError, PostgresLayout, password, provision, restored};
use hasup_store::tables::ReplicatedState;

use super::rebuild::DatabaseRebuilder;
use super::step::{StepError, reject_other_clusters_database, update_persistent_state};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::operations::latest_restore;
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
/// The reason that a salvage entry gives for having no extracted rows.
const NO_ROWS_REASON: &str = "an in-place restore replaced the database, which is kept as a whole";

/// Switches this node to a restored database, and adapts that database once it is the primary.
pub(crate) struct RestoreSwitch {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    app_password: Arc<AppPasswordSync>,
    rebuilder: Arc<DatabaseRebuilder>,
}

impl RestoreSwitch {
    pub(super) fn new(cluster: &Arc<Cluster>, database: &DatabaseParts, rebuilder: &Arc<DatabaseRebuilder>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            guard: database.guard.clone(),
            app_password: Arc::clone(&database.app_password),
            rebuilder: Arc::clone(rebuilder),
        }
    }

    /// Narrows `view` by the rules of the in-place restore in `state`, starts the switch if it is due, and returns the
    /// rules. `progress` is the journal's, read before the view was built.
    pub(super) fn advance(
        self: &Arc<Self>,
        state: &ReplicatedState,
        (completed, has_begun): (u64, bool),
        view: &mut NodeView,
    ) -> SwitchRules {
        if !view.holds_data() || !view.has_database() {
            return SwitchRules::default();
        }
        let Ok(restore) = latest_restore(state) else {
            let rules = SwitchRules::for_unreadable_record();
            rules.restrict_view(view);
            return rules;
        };
        let rules = SwitchRules::new(restore.as_ref().map(|it| it.switch()), None, completed, has_begun, view);
        rules.restrict_view(view);
        if rules.may_switch_now(view, has_begun)
            && let Some(job) = self.database.jobs.try_reserve_job_slot(PostgresJob::Rebuilding)
        {
            let committed = restore.map_or(0, |restore| restore.committed);
            self.cluster.tasks.spawn("job", Arc::clone(self).run(committed, job));
        }
        rules
    }

    async fn run(self: Arc<Self>, committed: u64, job: RunningJob) {
        match self.switch(committed).await {
            Ok(()) => self.database.failures.clear_failure(PostgresFailureKind::Replication),
            Err(error) => {
                let error = format!("the restored database cannot be put in place: {}", format_error_chain(&error));
                if self.database.failures.record_failure(PostgresFailureKind::Replication, &error) {
                    tracing::warn!("{error}; retrying");
                }
                job.fail(error, RETRY_DELAY);
            }
        }
    }

    async fn switch(&self, committed: u64) -> Result<(), StepError> {
        let (postgres, file) = (&self.database.postgres, &self.database.switch_journal);
        let mut journal = match file.unfinished() {
            Some(journal) => journal,
            None if file.progress().0 >= committed => return Ok(()),
            None => self.begin(committed).await?,
        };
        if journal.step == SwitchStep::Done {
            return Ok(());
        }
        let incarnation = journal.incarnation;
        update_persistent_state(&self.cluster, move |state| {
            (state.incarnation, state.data) = (incarnation, DataState::Rebuilding { until: None });
        })
        .await?;
        self.guard.client()?.stop(StopMode::Immediate { kill_after: SIGKILL_DELAY }).await?;
        self.database.invalidate_observations();
        if journal.step == SwitchStep::Stopping {
            let id = journal.salvage_id.clone();
            journal.step = postgres.run_blocking(move |layout| plan_keeping(layout, &id)).await?;
            file.save(&journal).await?;
        }
        if let SwitchStep::Keeping(relocation) = journal.step.clone() {
            let id = journal.salvage_id.clone();
            let keep = move |layout: &PostgresLayout| {
                relocation.run(layout)?;
                salvage_report(DataDirDisposition::Kept).save(layout, &id)
            };
            postgres.run_blocking(keep).await?;
            journal.step = SwitchStep::Installing;
            file.save(&journal).await?;
        }
        self.database.forget_replaced_data()?;
        self.rebuilder.clear_salvage_tracking_after_rebuild()?;
        if let Some(copy) = journal.copy.clone() {
            self.rebuilder.configure_new_database().await?;
            let newest = self.cluster.store.state().assignment.as_ref().map_or(Timeline(1), |it| it.timeline);
            let install = move |layout: &PostgresLayout| {
                restored::install(layout, &copy)?;
                restored::mark_histories_archived(layout, newest)
            };
            postgres.run_blocking(install).await?;
            update_persistent_state(&self.cluster, |state| state.data = DataState::Intact).await?;
        }
        journal.step = SwitchStep::Done;
        file.save(&journal).await?;
        self.record_switch(&journal);
        Ok(())
    }

    /// Decides durably what the switch of restore `id` does on this node.
    async fn begin(&self, id: u64) -> Result<SwitchJournal, StepError> {
        let (state, postgres) = (self.cluster.persistent_state.get(), &self.database.postgres);
        reject_other_clusters_database(&self.cluster, &self.database).await?;
        let inspect = move |layout: &PostgresLayout| {
            let mut number = id;
            while exists(&layout.salvage_dir().join(number.to_string()))? {
                number += 1;
            }
            Ok((number.to_string(), PreparedCopy::load(layout, id)?.map(|copy| copy.pgdata)))
        };
        let (salvage_id, copy) = postgres.run_blocking(inspect).await?;
        let (incarnation, step) = match state.data {
            DataState::Empty => (state.incarnation, SwitchStep::Done),
            DataState::Intact | DataState::Rebuilding { .. } => (state.incarnation.next(), SwitchStep::Stopping),
        };
        let journal = SwitchJournal { id, salvage_id, incarnation, copy, step };
        self.database.switch_journal.save(&journal).await?;
        Ok(journal)
    }

    fn record_switch(&self, journal: &SwitchJournal) {
        let (name, id) = (&self.cluster.local_node.name, &journal.salvage_id);
        let step = match journal.copy {
            Some(_) => format!("{name} has switched to the restored database"),
            None => format!("{name} has no restored copy, and takes a base backup"),
        };
        let is_kept = SalvageAttemptReport::load(self.database.postgres.layout(), id).is_some();
        let kept = is_kept.then(|| format!("its former database is kept: `hasup salvage shell {id}` opens it"));
        self.record_event(step, kept.into_iter().collect(), false);
    }

    fn record_event(&self, step: String, facts: Vec<String>, is_odd: bool) {
        let why = DecisionExplanation { facts, rule: IN_PLACE_RULE.to_owned(), step };
        let event = self.cluster.new_history_event(EventKind::Restored, self.cluster.current_generation(), why);
        self.cluster.record_event(event, is_odd);
    }

    /// Returns whether the database is a restored one that has not accepted writes yet.
    pub(super) fn is_being_applied(&self) -> bool {
        // Nothing is promoted while the record is unreadable.
        matches!(latest_restore(&self.cluster.store.state()), Ok(Some(restore)) if restore.is_being_applied())
    }

    /// Disables the subscriptions of a restored database that has just been promoted, and gives it the roles that its
    /// standbys need. Waits for no standby. A failure is recorded, and does not keep the cluster from serving.
    pub(super) async fn adapt_after_promotion(&self) {
        let postgres = &self.database.postgres;
        match restored::disable_subscriptions(postgres, STATEMENT_TIMEOUT).await {
            Ok(names) if names.is_empty() => {}
            Ok(names) => {
                let fact = "their publishers no longer have the changes that the restore undid".to_owned();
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

fn salvage_report(database: DataDirDisposition) -> SalvageAttemptReport {
    SalvageAttemptReport { failure: Some(NO_ROWS_REASON.to_owned()), has_rows: false, database }
}

/// Plans the move of the stopped former database to the salvage entry `id`, if there is a database.
fn plan_keeping(layout: &PostgresLayout, id: &str) -> Result<SwitchStep, PgError> {
    restored::abandon_rebuild(layout)?;
    if !exists(&layout.pgdata.join("base"))? {
        return Ok(SwitchStep::Installing);
    }
    // Readers must not open the database before all of it has been moved.
    salvage_report(DataDirDisposition::NotNeeded).save(layout, id)?;
    Ok(SwitchStep::Keeping(DatabaseRelocation::plan(layout, id)?))
}
