//! Monitoring of free space and writability on the disks of the data directory and the database. It runs in a
//! background task, as a disk may hang.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::status::DiskUsage;
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::sys::fs::{WRITE_PROBE_FILE, is_read_only, probe_writable, write_durably};
use hasup_base::sys::optional;
use hasup_ha::condition::NodeCondition;
use hasup_ha::persistent_state::DataState;
use rustix::io::Errno;
use tokio::sync::watch;

use super::host_events::log_if_disk_stalled;
use super::starvation::StarvationMonitor;
use crate::cluster::Cluster;
use crate::cluster::problem_source::{LastCheck, Observation, ProblemSource};
use crate::database::LocalDatabase;
use crate::database::access_rules::AccessRuleSync;
use crate::database::cluster_settings::ClusterSettingsSync;
use crate::database::parts::holds_other_clusters_database;
use crate::database::reachability::PostgresReachability;

/// The interval for checking the disks.
pub(crate) const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The free space below which a disk counts as nearly full. So does one with less than 1% free, unless that exceeds
/// `PLENTY_BYTES`.
const LOW_BYTES: u64 = 64 << 20;
const PLENTY_BYTES: u64 = 1 << 30;
/// The number of free inodes below which a disk counts as nearly full. So does one with less than 1% free, unless that
/// exceeds `PLENTY_INODES`.
const LOW_INODES: u64 = 256;
const PLENTY_INODES: u64 = 10_000;
/// The number of free inodes below which a disk counts as full, even if the write probe succeeds. A new table with its
/// index and TOAST table needs about that many.
const FULL_INODES: u64 = 8;
/// The size of the probe file that tests whether a nearly full disk still accepts writes.
const PROBE_BYTES: usize = 256 << 10;
/// The number of consecutive write probes that must fail for the same reason before a disk counts as full or read-only.
/// This keeps nodes that share a disk from handing the active role to each other.
const REQUIRED_PROBE_FAILURES: u32 = 3;

/// The free-space state of a disk, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DiskSpace {
    Enough,
    Low,
    Full,
    /// The disk accepts no writes, regardless of free space, or a directory of the database is inaccessible.
    ReadOnly,
}

impl DiskSpace {
    /// Classifies a disk with `free` of `size` bytes available. `is_written` performs a write probe.
    fn from_bytes(size: u64, free: u64, is_written: impl FnOnce() -> bool) -> Self {
        if free >= LOW_BYTES.max((size / 100).min(PLENTY_BYTES)) {
            Self::Enough
        } else if is_written() {
            Self::Low
        } else {
            Self::Full
        }
    }

    /// Classifies a file system with `free` of `total` inodes. One that allocates inodes on demand reports a total
    /// of 0.
    fn from_inodes(total: u64, free: u64) -> Self {
        if total == 0 || free >= LOW_INODES.max((total / 100).min(PLENTY_INODES)) {
            Self::Enough
        } else if free >= FULL_INODES {
            Self::Low
        } else {
            Self::Full
        }
    }

    /// Checks the disk that holds `folder`.
    fn check_directory(folder: &Path) -> io::Result<Self> {
        let probed = probe_writable(folder);
        match &probed {
            Err(error) if is_read_only(error) => return Ok(Self::ReadOnly),
            // A quota, or the space for metadata, can run out while the file system reports free space.
            Err(error) if is_disk_full_error(error) => return Ok(Self::Full),
            Ok(()) | Err(_) => {}
        }
        let stat = rustix::fs::statvfs(folder)?;
        let by_bytes = Self::from_bytes(stat.f_blocks * stat.f_frsize, stat.f_bavail * stat.f_frsize, || {
            let probe = folder.join(WRITE_PROBE_FILE);
            let written = write_durably(&probe, &vec![0xA5; PROBE_BYTES], 0o600);
            // A failed write may have left no file to remove.
            let _ = std::fs::remove_file(&probe);
            !written.is_err_and(|error| is_disk_full_error(&error))
        });
        let space = by_bytes.max(Self::from_inodes(stat.f_files, stat.f_favail));
        let is_error_explained = space != Self::Enough && !probed.as_ref().is_err_and(is_inaccessible_error);
        if is_error_explained { Ok(space) } else { probed.map(|()| space) }
    }
}

fn is_disk_full_error(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Returns whether `error` means that a directory cannot be used: its permissions forbid it, or its network or FUSE
/// mount is dead. Errors of this process alone, such as a lack of file descriptors, do not count.
fn is_inaccessible_error(error: &io::Error) -> bool {
    let dead_mount = [Errno::STALE, Errno::NOTCONN];
    error.kind() == ErrorKind::PermissionDenied
        || Errno::from_io_error(error).is_some_and(|it| dead_mount.contains(&it))
}

/// Returns the message for `trouble` of the node `name`. A full disk gets a hint about inodes and quotas, as it may
/// look half empty. A disk that takes no writes gets a hint about permissions.
pub(crate) fn describe_condition(trouble: NodeCondition, name: &str) -> String {
    let text = trouble.describe(name);
    if trouble == NodeCondition::DiskReadOnly {
        return format!(
            "{text}. If the disk works, the database's directory or its `pg_wal` is inaccessible: restore its owner \
             and its mode (`chmod 700`), and the node continues by itself"
        );
    }
    if trouble.is_disk_problem() {
        return format!(
            "{text}. If `df -h` shows room, inodes (`df -i`) or a quota have run out: delete files, but none in `pgdata` or `raft`"
        );
    }
    text
}

/// The number of consecutive disk checks with the same result.
#[derive(Debug, Default, Clone, Copy)]
struct DiskCheckStreak {
    seen: Option<DiskSpace>,
    count: u32,
}

impl DiskCheckStreak {
    /// Returns whether the disks accept writes, or have refused enough of them for that to be reported.
    fn is_conclusive(self) -> bool {
        self.seen < Some(DiskSpace::Full) || self.count >= REQUIRED_PROBE_FAILURES
    }
}

/// Returns the disk condition to report after a check with result `seen`, given the previous condition `known`.
///
/// A single failure may be transient, caused by another writer or by a mount. Each kind of failure is counted
/// separately.
fn next_disk_condition(
    seen: Option<DiskSpace>,
    streak: &mut DiskCheckStreak,
    known: Option<NodeCondition>,
) -> Option<NodeCondition> {
    let count = if streak.seen == seen { streak.count.saturating_add(1) } else { 1 };
    *streak = DiskCheckStreak { seen, count };
    match seen {
        Some(DiskSpace::ReadOnly) if count >= REQUIRED_PROBE_FAILURES => Some(NodeCondition::DiskReadOnly),
        Some(DiskSpace::ReadOnly) => known,
        Some(DiskSpace::Full) if count >= REQUIRED_PROBE_FAILURES => Some(NodeCondition::DiskFull),
        Some(DiskSpace::Full | DiskSpace::Low) => Some(NodeCondition::DiskLow),
        Some(DiskSpace::Enough) | None => None,
    }
}

/// Monitors this node's disks, and collects the conditions of the machine.
pub(crate) struct MachineMonitor {
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    access_rules: Arc<AccessRuleSync>,
    cluster_settings: Arc<ClusterSettingsSync>,
    reachability: Arc<PostgresReachability>,
    /// The current problem with this node's disks or data directory, if any: low space, full, read-only, or a missing
    /// or foreign database.
    pub(crate) disk_condition: watch::Sender<Option<NodeCondition>>,
    /// The warning that the disk checks keep failing. It does not move the active role, as the cause is unknown.
    disk_check_warning: watch::Sender<Option<Problem>>,
    last_disk_check: LastCheck,
    /// Whether this node had an obstacle before a daemon's restart, which its slow source has not checked again.
    pub(crate) has_unconfirmed_obstacle: AtomicBool,
    /// The space on the disks at the last check.
    pub(crate) disk_usage: watch::Sender<Vec<DiskUsage>>,
    pub(crate) starvation: StarvationMonitor,
}

impl MachineMonitor {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        database: &Arc<LocalDatabase>,
        reachability: &Arc<PostgresReachability>,
        access_rules: &Arc<AccessRuleSync>,
        cluster_settings: &Arc<ClusterSettingsSync>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            access_rules: Arc::clone(access_rules),
            cluster_settings: Arc::clone(cluster_settings),
            reachability: Arc::clone(reachability),
            disk_condition: watch::Sender::new(None),
            disk_check_warning: watch::Sender::default(),
            last_disk_check: LastCheck::every(DISK_CHECK_INTERVAL),
            has_unconfirmed_obstacle: AtomicBool::default(),
            disk_usage: watch::Sender::default(),
            starvation: StarvationMonitor::default(),
        }
    }

    /// Periodically checks the disks and publishes their condition. Runs until the node stops.
    pub(crate) async fn monitor_disks(self: Arc<Self>) {
        let layout = self.database.postgres.layout();
        let has_database = self.cluster.local_node.has_database;
        let mut folders = vec![self.cluster.local_node.data_dir.clone()];
        folders.extend([layout.pgdata.clone(), layout.wal_dir()].into_iter().filter(|_| has_database));
        let version = layout.pgdata.join("PG_VERSION");
        let (mut streak, mut failures) = (DiskCheckStreak::default(), 0_u32);
        let mut missing_count = 0_u32;
        loop {
            let (began, generation) = (boot_now(), self.cluster.current_generation());
            let (seen, failure) = check_disks(folders.clone()).await;
            failures = if failure.is_some() { failures.saturating_add(1) } else { 0 };
            let warning = failure.filter(|_| failures >= REQUIRED_PROBE_FAILURES).map(|(folder, error)| {
                let message = format!(
                    "{} cannot check the disk of {} ({error}), so writes there may fail. Check the directory's \
                     permissions and the kernel's log",
                    self.cluster.local_node.name,
                    folder.display()
                );
                Problem::new(ProblemCode::DiskUnchecked, message).on_node(&self.cluster.local_node.name)
            });
            self.disk_check_warning.send_replace(warning);
            self.disk_usage.send_replace(measure_disks(folders.clone()).await);
            log_if_disk_stalled(began, generation).await;
            let known = *self.disk_condition.borrow();
            let is_missing = has_database
                && self.cluster.persistent_state.get().data == DataState::Intact
                && is_file_missing(version.clone()).await;
            missing_count = if is_missing { missing_count.saturating_add(1) } else { 0 };
            // A primary resigns for a missing database, which a single check does not justify.
            let required_count = if self.is_active_primary() { REQUIRED_PROBE_FAILURES } else { 1 };
            let misplaced = match missing_count >= required_count {
                true => Some(NodeCondition::DatabaseMissing),
                // The start of PostgreSQL reports an unreadable control file.
                false => holds_other_clusters_database(&self.cluster, &self.database)
                    .await
                    .unwrap_or(false)
                    .then_some(NodeCondition::DatabaseForeign),
            };
            // A missing database takes precedence: the state of the disk under an empty mount point is irrelevant.
            let trouble = misplaced.or(next_disk_condition(seen, &mut streak, known));
            let is_new = self.disk_condition.send_if_modified(|known| std::mem::replace(known, trouble) != trouble);
            if is_new {
                match trouble {
                    Some(trouble) => {
                        tracing::error!("{}", describe_condition(trouble, self.cluster.local_node.name.as_str()))
                    }
                    None => tracing::info!("the disk works again"),
                }
                self.cluster.signals.wake_control_loop.notify_one();
            }
            if failures == 0 && streak.is_conclusive() {
                self.last_disk_check.record();
            }
            sleep_at_least(DISK_CHECK_INTERVAL).await;
        }
    }

    /// Returns whether this node runs the primary. PostgreSQL itself cannot be observed without its directory.
    fn is_active_primary(&self) -> bool {
        self.cluster.role.plan.borrow().lease_intent.report.active.as_ref().is_some_and(|active| active.is_primary)
    }

    /// Returns the state of the disk checks. The conditions that they find travel in heartbeats.
    pub(crate) fn observe_disks(&self) -> Observation {
        let warning = self.disk_check_warning.borrow().clone();
        self.last_disk_check.observation(warning)
    }

    /// Returns whether a check on which this node's readiness depends has not run yet, or too long ago.
    ///
    /// The checks of PostgreSQL count only while it responds. Otherwise the node has another obstacle.
    fn is_unchecked(&self) -> bool {
        let now = boot_now();
        let has_stalled = self.cluster.check_rounds.stalled(now).into_iter().any(ProblemSource::raises_conditions);
        if has_stalled || self.has_unconfirmed_obstacle.load(Ordering::Relaxed) {
            return true;
        }

        let mut checks = vec![&self.last_disk_check, &self.cluster.role.services_check];

        let has_postgres = self.database.last_observation().live_facts().is_some();
        if has_postgres {
            checks.extend([&self.database.warnings.last_check, &self.access_rules.last_check]);
        }

        // These two take time to confirm a fault, which may be older than this daemon.
        let is_port_undecided = self.reachability.is_undecided.load(Ordering::Relaxed);
        let is_replay_undecided = self.database.alarms.replay.observed_at().is_none();

        let is_undecided = is_port_undecided || is_replay_undecided || !self.cluster_settings.has_tried();
        has_postgres && is_undecided || checks.iter().any(|check| !check.is_current(now))
    }

    /// Returns the problems of this node's machine: Raft, disks, clock, PostgreSQL and links.
    pub(crate) fn machine_conditions(&self) -> BTreeSet<NodeCondition> {
        // This comes first, so that no check can finish after its conditions were read.
        let unchecked = self.is_unchecked().then_some(NodeCondition::Unchecked);
        let raft = raft_failure_condition(self.cluster.raft_failure().as_deref());
        let state = self.cluster.store.state();
        let is_off = self.cluster.network.tls.invalid_by_clock().iter().any(|node| state.members.contains_key(node));
        let is_unreached =
            self.reachability.is_unreachable.load(Ordering::Relaxed).then_some(NodeCondition::PostgresUnreached);
        let is_off = is_off.then_some(NodeCondition::ClocksDiffer);
        // An unresponsive primary is reported as stalled, but a standby may keep streaming.
        let is_standby =
            state.assignment.as_ref().is_some_and(|it| it.node != self.cluster.local_node.me || it.receives());
        let measurements = &self.database.measurements;
        let is_shut = measurements.refuses_new_connections() || is_standby && measurements.stays_unresponsive();
        let is_shut = is_shut.then_some(NodeCondition::PostgresShut);
        // On the active node, the clients that hold the connections are being served.
        let exhausted = (is_standby && measurements.stays_exhausted()).then_some(NodeCondition::ConnectionsExhausted);
        let sorts_differently = is_standby && self.database.warnings.collations.differs_from_active_node();
        let is_refused = self.database.settings.has_rejected_settings().then_some(NodeCondition::SettingsRefused);
        let lacks_parts = self.database.requirements.has_missing_requirements().then_some(NodeCondition::PartsMissing);
        let of_postgres = is_unreached.into_iter().chain(is_shut).chain(is_refused).chain(lacks_parts);
        let of_services = self.cluster.role.declared_conditions.lock().clone();
        let of_links = self.cluster.network.link_health.conditions();
        raft.into_iter()
            .chain(unchecked)
            .chain(*self.disk_condition.borrow())
            .chain(is_off)
            .chain(of_postgres)
            .chain(exhausted)
            .chain(sorts_differently.then_some(NodeCondition::CollationsDiffer))
            .chain(self.database.alarms.conditions())
            .chain(self.database.warnings.condition())
            .chain(self.database.damage.condition(&self.cluster))
            .chain(self.access_rules.condition())
            .chain(self.cluster_settings.condition())
            .chain(of_services)
            .chain(of_links)
            .collect()
    }
}

/// Returns the worst state of the disks of the directories that exist, and the first directory whose check failed.
///
/// The first of `folders` is hasup's own directory, and the others are the database's. PostgreSQL serves no client if
/// one of the latter is inaccessible, so that counts as a disk that takes no writes.
async fn check_disks(folders: Vec<PathBuf>) -> (Option<DiskSpace>, Option<(PathBuf, io::Error)>) {
    let check = move || {
        let (mut worst, mut failure) = (None, None);
        for (index, folder) in folders.into_iter().enumerate() {
            match optional::found(DiskSpace::check_directory(&folder)) {
                Ok(space) => worst = worst.max(space),
                Err(error) => {
                    if index > 0 && is_inaccessible_error(&error) {
                        worst = Some(DiskSpace::ReadOnly);
                    }
                    failure = failure.or(Some((folder, error)));
                }
            }
        }
        (worst, failure)
    };
    tokio::task::spawn_blocking(check).await.unwrap_or_default()
}

/// Returns the space on the disk of each folder that exists.
async fn measure_disks(folders: Vec<PathBuf>) -> Vec<DiskUsage> {
    let measure = |folder: &PathBuf| {
        let stat = rustix::fs::statvfs(folder).ok()?;
        let (size_bytes, free_bytes) = (stat.f_blocks * stat.f_frsize, stat.f_bavail * stat.f_frsize);
        Some(DiskUsage { path: folder.display().to_string(), size_bytes, free_bytes })
    };
    tokio::task::spawn_blocking(move || folders.iter().filter_map(measure).collect()).await.unwrap_or_default()
}

/// Returns whether `file` definitely does not exist.
async fn is_file_missing(file: PathBuf) -> bool {
    let looked = tokio::task::spawn_blocking(move || file.try_exists());
    matches!(looked.await, Ok(Ok(false)))
}

fn raft_failure_condition(failed: Option<&str>) -> Option<NodeCondition> {
    let failed = failed?;
    let is_full = failed.contains("No space left") || failed.contains("os error 28");
    Some(if is_full { NodeCondition::RaftStoppedDiskFull } else { NodeCondition::RaftStopped })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_counts_as_full_or_read_only_after_three_consecutive_failures_of_that_kind() {
        use DiskSpace::{Enough, Full, Low, ReadOnly};
        use NodeCondition::{DiskFull, DiskLow, DiskReadOnly};
        let run = |seen: &[Option<DiskSpace>]| {
            let mut streak = DiskCheckStreak::default();
            let mut known = None;
            let said = seen.iter().map(|seen| {
                known = next_disk_condition(*seen, &mut streak, known);
                known
            });
            said.collect::<Vec<_>>()
        };
        for (seen, said) in [
            (vec![Some(Full); 4], vec![Some(DiskLow), Some(DiskLow), Some(DiskFull), Some(DiskFull)]),
            (vec![Some(ReadOnly); 4], vec![None, None, Some(DiskReadOnly), Some(DiskReadOnly)]),
            // Two failures of each kind do not count as three of one.
            (
                [Full, Full, ReadOnly, ReadOnly, Full].map(Some).to_vec(),
                [DiskLow, DiskLow, DiskLow, DiskLow, DiskLow].map(Some).to_vec(),
            ),
            (
                [ReadOnly, ReadOnly, Full, Full, Full].map(Some).to_vec(),
                vec![None, None, Some(DiskLow), Some(DiskLow), Some(DiskFull)],
            ),
            // The previous condition stays until the disk is confirmed read-only.
            (
                [Full, Full, Full, ReadOnly, ReadOnly, ReadOnly].map(Some).to_vec(),
                [DiskLow, DiskLow, DiskFull, DiskFull, DiskFull, DiskReadOnly].map(Some).to_vec(),
            ),
            // Free space, or a check without a result, resets the count.
            (
                vec![Some(Full), Some(Full), Some(Low), Some(Full), Some(Enough), None, Some(Full)],
                vec![Some(DiskLow), Some(DiskLow), Some(DiskLow), Some(DiskLow), None, None, Some(DiskLow)],
            ),
        ] {
            assert_eq!(run(&seen), said, "{seen:?}");
        }
    }

    #[test]
    fn disk_is_low_by_free_space_and_full_only_if_a_write_fails() {
        let of = |size: u64, free: u64| DiskSpace::from_bytes(size << 20, free << 20, || free > 0);
        assert_eq!(of(1000, 65), DiskSpace::Enough);
        assert_eq!(of(1000, 63), DiskSpace::Low);
        assert_eq!(of(20_000, 199), DiskSpace::Low);
        assert_eq!(of(4_000_000, 2000), DiskSpace::Enough, "two gigabytes are plenty");
        assert_eq!(of(4_000_000, 1000), DiskSpace::Low);
        assert_eq!(of(1000, 0), DiskSpace::Full);
    }

    #[test]
    fn a_disk_is_low_or_full_by_its_inodes() {
        use DiskSpace::{Enough, Full, Low};
        let cases = [(0, 0), (4000, 256), (4000, 255), (500_000, 4999), (90_000_000, 10_000), (4000, 8), (4000, 7)];
        assert_eq!(
            cases.map(|(total, free)| DiskSpace::from_inodes(total, free)),
            [Enough, Enough, Low, Low, Enough, Low, Full]
        );
    }
}
