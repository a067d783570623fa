//! The parts of the database group, and what they have in common.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hasup_postgres::controldata::system_identifier;
use hasup_postgres::{PgError, Postgres, PostgresLayout, file_error};
use hasup_services::RootClient;

use super::LocalDatabase;
use super::access_rules::AccessRuleSync;
use super::cluster_settings::ClusterSettingsSync;
use super::guard_link::GuardLink;
use super::minority_writes::MinorityWrites;
use super::password::AppPasswordSync;
use super::reachability::PostgresReachability;
use super::tls::TlsSync;
use super::user_slots::UserSlotSync;
use crate::cluster::Cluster;
use crate::cluster::operations::latest_upgrade;

/// The parts of the database group. A part of a higher group keeps only the ones that it uses.
pub(crate) struct DatabaseParts {
    pub(crate) local: Arc<LocalDatabase>,
    pub(crate) guard: GuardLink,
    pub(crate) access_rules: Arc<AccessRuleSync>,
    pub(crate) cluster_settings: Arc<ClusterSettingsSync>,
    pub(crate) app_password: Arc<AppPasswordSync>,
    pub(crate) tls: Arc<TlsSync>,
    pub(crate) user_slots: Arc<UserSlotSync>,
    pub(crate) minority_writes: Arc<MinorityWrites>,
    pub(crate) reachability: Arc<PostgresReachability>,
}

impl DatabaseParts {
    /// Creates the parts of the database group, loading their persisted state. Starts no task.
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        postgres: Arc<Postgres>,
        guard: GuardLink,
        root: &RootClient,
        services_dir: &Path,
        password_file: PathBuf,
    ) -> Result<Self, hasup_postgres::PgError> {
        let wakeup = Arc::clone(&cluster.signals.wake_control_loop);
        let local = Arc::new(LocalDatabase::new(postgres, wakeup, super::RecordedData::of(cluster))?);
        let access_rules = Arc::new(AccessRuleSync::new(cluster, &local));
        let app_password = Arc::new(AppPasswordSync::new(cluster, &local, password_file));
        Ok(Self {
            cluster_settings: Arc::new(ClusterSettingsSync::new(cluster, &local, &access_rules, &guard)),
            access_rules,
            tls: Arc::new(TlsSync::new(cluster, &local, &app_password)),
            app_password,
            user_slots: Arc::new(UserSlotSync::new(cluster, &local)),
            minority_writes: Arc::new(MinorityWrites::load(
                &cluster.local_node.data_dir,
                services_dir,
                cluster.persistent_state.get().resigned,
            )),
            reachability: Arc::new(PostgresReachability::new(cluster, &local, &guard, root)),
            local,
            guard,
        })
    }
}

/// Invalidates the observations of PostgreSQL and wakes the control loop whenever the guard's status changes.
pub(crate) async fn reobserve_postgres_on_guard_change(database: Arc<LocalDatabase>, guard: GuardLink) {
    let mut guard_status = guard.watch();
    while guard_status.changed().await.is_ok() {
        guard_status.mark_unchanged();
        database.invalidate_observations();
    }
}

/// Returns whether PostgreSQL's data directory holds the database of another cluster. Fails if its control
/// file cannot be read.
pub(crate) async fn holds_other_clusters_database(
    cluster: &Cluster,
    database: &LocalDatabase,
) -> Result<bool, PgError> {
    let completed = database.switch_journal.progress().0;
    let state = cluster.store.state();
    let own = state.identity.as_ref().and_then(|identity| identity.value.system_identifier);
    let read = |layout: &PostgresLayout| match system_identifier(&layout.pgdata) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => Ok(0),
        result => result.map_err(file_error("read", &layout.pgdata.join("global/pg_control"))),
    };
    let found = database.postgres.run_blocking(read).await?;

    // Until this node has switched for a major upgrade or its roll-back, it has the database of the other version.
    let pending = latest_upgrade(&state).ok().flatten().filter(|upgrade| upgrade.switch().id > completed);
    let is_of_upgrade = pending.is_some_and(|upgrade| {
        found == upgrade.order.system_identifier || upgrade.converted.is_some_and(|it| found == it.system_identifier)
    });
    // A system identifier of zero means a missing or damaged control file, not another cluster.
    Ok(own.is_some_and(|own| found != 0 && own != found && !is_of_upgrade))
}
