//! The backup group: the cluster's backup target, the WAL archive and the backup runs.
//!
//! Settings and results are [records] in the store, so every node reports the same state and a new active node
//! continues where the former one stopped. All work on the target runs in background tasks that the control loop never
//! waits for, so a slow or dead target delays neither commits nor a failover.

pub(crate) mod archiver;
pub(crate) mod catalog;
pub(crate) mod configuration;
mod continuity;
mod copies;
pub(crate) mod enable;
pub(crate) mod files;
pub(crate) mod first_copy;
pub(crate) mod health;
pub(crate) mod in_place;
mod inspection;
pub(crate) mod keys;
pub(crate) mod major_upgrade;
pub(crate) mod peer;
pub(crate) mod probe;
pub(crate) mod records;
pub(crate) mod requests;
pub(crate) mod restored_cluster;
mod retention;
pub(crate) mod runner;
pub(crate) mod sql_sessions;
pub(crate) mod target;
pub(crate) mod verify;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use hasup_api::status::duration_millis;
use hasup_base::role::Role;
use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::sys::tasks::Tasks;
use hasup_base::types::Generation;
use hasup_store::tables::ReplicatedState;
use tokio::sync::Mutex;
use tokio::time::sleep;

use self::archiver::WalArchiver;
use self::catalog::CatalogWriter;
use self::copies::CopyJobs;
use self::health::BackupHealth;
use self::inspection::Inspector;
use self::records::BackupSettings;
use self::runner::BackupRunner;
use self::sql_sessions::SqlSessions;
use self::target::TargetHandle;
use super::cluster::Cluster;
use super::database::LocalDatabase;
use super::database::parts::DatabaseParts;
use super::links::LinkParts;

/// The interval at which the active node checks that it still holds the lease.
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time after a promotion in which nothing is backed up, as clients and standbys are reconnecting.
const PROMOTION_SETTLE_TIME: Duration = Duration::from_secs(2);

/// Returns the wall clock in Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    duration_millis(wall_now())
}

/// The parts of the backup group.
pub(crate) struct BackupParts {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) database: Arc<LocalDatabase>,
    pub(crate) target: Arc<TargetHandle>,
    pub(crate) archiver: Arc<WalArchiver>,
    pub(crate) runner: Arc<BackupRunner>,
    pub(crate) health: BackupHealth,
    copies: CopyJobs,
    sql_sessions: SqlSessions,
    /// Whether a listing on this node has found the target to differ from the catalog.
    is_inspection_due: AtomicBool,
    /// Held by the task that has a [`CatalogWriter`], of which there must be only one.
    writer_turn: Mutex<()>,
    role: Role,
}

impl BackupParts {
    /// Creates the parts of the backup group. Starts no task.
    pub(crate) fn new(cluster: &Arc<Cluster>, database: &DatabaseParts, role: &Role, links: &LinkParts) -> Arc<Self> {
        let target = Arc::new(TargetHandle::new(cluster, &database.local));
        let archiver = Arc::new(WalArchiver::new(cluster, &database.local));
        let files = files::FilesBackupWriter::new(cluster, links, role);
        let keys = keys::KeysBackupWriter::new(cluster, &links.consul);
        let runner = Arc::new(BackupRunner::new(cluster, &database.local, &archiver, keys, files));
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(&database.local),
            health: BackupHealth::new(cluster, &runner),
            target,
            archiver,
            runner,
            copies: CopyJobs::default(),
            sql_sessions: SqlSessions::new(&database.local),
            is_inspection_due: AtomicBool::new(false),
            writer_turn: Mutex::default(),
            role: role.clone(),
        })
    }

    /// Spawns the group's tasks. They are idle until backups are enabled.
    pub(crate) fn spawn_tasks(self: &Arc<Self>, tasks: &Tasks) {
        if !self.cluster.local_node.holds_database() {
            return;
        }
        tasks.spawn("backup target", probe::monitor_target(Arc::clone(&self.cluster), Arc::clone(&self.target)));
        tasks.spawn("backups", Arc::clone(self).work_while_active());
        tasks.spawn(
            "restored cluster",
            restored_cluster::finish_restore(Arc::clone(&self.cluster), Arc::clone(&self.database)),
        );
        tasks.spawn("test restores", verify::run_tests(Arc::clone(self)));
        if self.cluster.local_node.has_database {
            let slot = retention::maintain_archive_slot(Arc::clone(&self.cluster), Arc::clone(&self.database));
            tasks.spawn("archive slot", slot);
            tasks.spawn("in-place restore", in_place::coordinate(Arc::clone(self)));
            tasks.spawn("restored copy", in_place::preparation::take_part(Arc::clone(self)));
            tasks.spawn("restored copies", copies::run_jobs(Arc::clone(self)));
            tasks.spawn("cleanup of copies", copies::clean_up_continuously(Arc::clone(self)));
        }
    }

    /// Archives and backs up whenever this node holds the lease. The work is cancelled, with its child processes, when
    /// the lease ends or the settings change.
    async fn work_while_active(self: Arc<Self>) {
        let (mut records, mut settled) = (self.cluster.store.records(), None);
        loop {
            let me = self.cluster.local_node.me;
            let is_needed = |state: &ReplicatedState| {
                matches!(BackupSettings::enabled_in(state), Ok(Some(_)))
                    && state.assignment.as_ref().is_some_and(|it| it.node == me)
            };
            if records.wait_for(|applied| is_needed(&applied.state)).await.is_err() {
                return;
            }
            let Some(term @ (promoted, _)) = self.current_term() else {
                sleep(ROLE_POLL_INTERVAL).await;
                continue;
            };
            let work = async {
                if settled.replace(promoted) != Some(promoted) {
                    sleep(PROMOTION_SETTLE_TIME).await;
                }
                self.work(promoted).await;
            };
            let ended = async {
                while self.current_term() == Some(term) {
                    sleep(ROLE_POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = work => sleep(ROLE_POLL_INTERVAL).await,
                () = ended => {}
            }
        }
    }

    /// Returns the generation under which this node serves as the active node, if it does.
    fn served_generation(&self) -> Option<Generation> {
        let role = self.role.current();
        role.is_active_at(boot_now()).then_some(role.generation)
    }

    /// Returns the generation of this node's promotion and the version of the settings, if it holds the lease.
    fn current_term(&self) -> Option<(Generation, u64)> {
        let state = self.cluster.store.state();
        let promoted = state.assignment.as_ref()?.promoted;
        self.role.current().is_active_at(boot_now()).then(|| (promoted, state.record_index::<BackupSettings>()))
    }

    /// Runs the archiver and the schedule. Returns only if the target cannot be opened, which `monitor_target` reports.
    async fn work(&self, promoted: Generation) {
        let Ok(Some(target)) = self.target.current().await else { return };
        if !target.settings.is_enabled {
            return;
        }
        let _turn = self.writer_turn.lock().await;
        let catalog =
            self.cluster.local_node.has_database.then(|| CatalogWriter::new(&self.cluster, &target, promoted));
        let inspector = catalog.as_ref().map(|catalog| Inspector::new(&self.cluster, &target, catalog));
        let archive = async {
            if let Some(inspector) = &inspector {
                tokio::join!(
                    self.archiver.archive_continuously(&target, inspector.catalog),
                    inspector.inspect_regularly(&self.is_inspection_due)
                );
            }
        };
        tokio::join!(
            archive,
            self.runner.keys.back_up_changes(&target),
            self.runner.run_schedule(&target, inspector.as_ref(), promoted)
        );
    }
}
