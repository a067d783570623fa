//! Damage in this node's database: what is known, and how it is reported.
//!
//! ```text
//! monitor.rs    follows the failures that PostgreSQL meets, and ends a finding after its repair
//! check.rs      the check of all pages, weekly and on request
//! essential.rs  the frequent check of the files without which a database cannot be opened
//! inspector.rs  decides whether one file is damaged
//! peer.rs       the requests between nodes
//! ```
//!
//! The findings are stored outside PostgreSQL's data directory, so they outlast its statistics, and no copy has them.

pub(crate) mod check;
mod essential;
pub(crate) mod inspector;
pub(crate) mod monitor;
pub(crate) mod peer;

use std::collections::BTreeMap;
use std::path::PathBuf;

use hasup_api::page_check::{DamagedFile, NodePageCheck, PageCheckActivity, PageCheckResult};
use hasup_api::problem::{Problem, ProblemCode};
use hasup_base::sys::clock::wall_now;
use hasup_base::sys::optional;
use hasup_base::types::{DataIncarnation, NodeId};
use hasup_ha::condition::NodeCondition;
use hasup_ha::persistent_state::DataState;
use hasup_ha::readiness::ObstacleKind;
use hasup_postgres::PostgresLayout;
use hasup_postgres::pages::RelationFile;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::cluster::operations::held_back_node;
use crate::cluster::{Cluster, member_name};

/// The number of damaged files that a message names.
const FILES_IN_MESSAGE: usize = 3;
/// The number of damaged files that are recorded. A new check starts when the last of them is repaired.
const MAX_FILES: usize = 100;

/// The stored findings about this node's database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DamageRecord {
    /// The data that the findings describe. After a rewind or a rebuild, they count again once they are confirmed.
    incarnation: Option<DataIncarnation>,
    /// The damaged files, by path.
    files: BTreeMap<String, DamagedFile>,
    /// Whether there were more than [`MAX_FILES`] damaged files.
    has_more_files: bool,
    /// The databases with a checksum failure that PostgreSQL has counted but whose page is unknown, with its time in
    /// Unix microseconds.
    unlocated: BTreeMap<String, u64>,
    /// The time in Unix microseconds up to which counted failures are accounted for, by the OID of their database.
    counted: BTreeMap<u32, u64>,
    last_check: Option<FinishedCheck>,
    /// Whether a check is to run regardless of the schedule.
    is_check_requested: bool,
    /// Whether a check has started and not ended. The next daemon repeats it.
    is_check_unfinished: bool,
}

/// The end of a check of pages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FinishedCheck {
    /// The time in Unix seconds.
    at: u64,
    /// The reason why not everything was checked.
    omission: Option<String>,
    /// Whether an error has ended the check early.
    has_failed: bool,
}

impl DamageRecord {
    fn has_findings(&self) -> bool {
        !self.files.is_empty()
    }

    /// Replaces the finding about the file at `path`. `None` means that the file is sound or gone.
    fn set_file(&mut self, path: &str, damage: Option<DamagedFile>) {
        let Some(damage) = damage else {
            if self.files.remove(path).is_some() {
                tracing::info!(path, "a damaged file was repaired or removed");
                // PostgreSQL's count is read less often, and its failures in this file must not count as new.
                let now = u64::try_from(wall_now().as_micros()).unwrap_or(u64::MAX);
                self.counted.extend(RelationFile::parse(path).map(|file| (file.database, now)));
                self.is_check_requested |= self.files.is_empty() && std::mem::take(&mut self.has_more_files);
            }
            return;
        };

        if self.files.len() >= MAX_FILES && !self.files.contains_key(path) {
            self.has_more_files = true;
        } else if self.files.insert(path.to_owned(), damage.clone()).is_none() {
            tracing::error!(damage = damage.to_string(), "the database is damaged. `hasup status` names the remedy");
        }
    }

    /// Lists the findings in one sentence.
    fn describe(&self) -> String {
        let mut parts: Vec<String> = self.files.values().take(FILES_IN_MESSAGE).map(ToString::to_string).collect();
        if self.files.len() > FILES_IN_MESSAGE {
            parts.push("`hasup postgres verify --status` lists more files".to_owned());
        }
        parts.join("; ")
    }

    /// Describes the counted failures whose page is unknown, if there are any. They prove no damage.
    fn describe_unlocated(&self) -> Option<String> {
        let database = self.unlocated.keys().next()?;
        Some(format!("PostgreSQL has counted a checksum failure in database {database}, but the page is unknown"))
    }
}

/// The findings about this node's database, and the state of its check of pages.
pub(crate) struct DamageRegister {
    record: Mutex<DamageRecord>,
    /// The activity of the check, and its progress in percent.
    activity: Mutex<(PageCheckActivity, u64)>,
    /// Notified when the record has changed, and must be saved.
    changed: Notify,
    check_requested: Notify,
}

fn record_path(layout: &PostgresLayout) -> PathBuf {
    layout.config_dir().join("damage.json")
}

/// Returns the incarnation of this node's database, or `None` while it is incomplete.
fn intact_incarnation(cluster: &Cluster) -> Option<DataIncarnation> {
    let state = cluster.persistent_state.get();
    (state.data == DataState::Intact).then_some(state.incarnation)
}

impl DamageRegister {
    pub(super) fn load(layout: &PostgresLayout) -> Self {
        let record = optional::read_json(record_path(layout)).unwrap_or_else(|error| {
            tracing::warn!(%error, "the list of damaged files is unreadable, so all pages are checked again");
            Some(DamageRecord { is_check_requested: true, ..DamageRecord::default() })
        });
        let mut record = record.unwrap_or_default();
        record.is_check_requested |= record.is_check_unfinished;

        Self {
            record: Mutex::new(record),
            activity: Mutex::default(),
            changed: Notify::new(),
            check_requested: Notify::new(),
        }
    }

    fn snapshot(&self) -> DamageRecord {
        self.record.lock().clone()
    }

    fn update(&self, change: impl FnOnce(&mut DamageRecord)) {
        let mut record = self.record.lock();
        let before = record.clone();
        change(&mut record);

        if *record != before {
            self.changed.notify_one();
        }
        if record.is_check_requested && !before.is_check_requested {
            self.check_requested.notify_one();
        }
    }

    /// Returns [`NodeCondition::DataDamaged`] if the current database has known damage.
    pub(crate) fn condition(&self, cluster: &Cluster) -> Option<NodeCondition> {
        let incarnation = intact_incarnation(cluster)?;
        let record = self.record.lock();
        (record.incarnation == Some(incarnation) && record.has_findings()).then_some(NodeCondition::DataDamaged)
    }

    /// Returns the problem that names the damaged tables and the remedy, if there is damage.
    pub(crate) fn problem(&self, cluster: &Cluster) -> Option<Problem> {
        let condition = self.condition(cluster)?;
        let name = cluster.local_node.name.as_str();
        let findings = self.record.lock().describe();
        let message = format!("{name}'s database is damaged: {findings}. {}", remedy(cluster));
        Some(Problem::from_condition(condition, name, message))
    }

    /// Returns the warning about a counted failure whose page is unknown. It is no obstacle.
    pub(crate) fn unlocated_warning(&self, cluster: &Cluster) -> Option<Problem> {
        let incarnation = intact_incarnation(cluster)?;
        let record = self.record.lock();
        let failure = record.describe_unlocated().filter(|_| record.incarnation == Some(incarnation))?;
        let name = cluster.local_node.name.as_str();
        let message = format!(
            "On {name}, {failure}. hasup checks all pages to find out whether the data are damaged. `hasup postgres \
             verify --status` shows the progress"
        );
        Some(Problem::new(ProblemCode::PostgresUnchecked, message).on_node(name).named("pages"))
    }

    /// Returns the state of this node's check for the API.
    fn report(&self, cluster: &Cluster) -> NodePageCheck {
        // A check stores its result before it becomes idle, so this order never pairs "idle" with an earlier result.
        let is_requested = self.record.lock().is_check_requested;
        let (activity, percent) = *self.activity.lock();
        let record = self.snapshot();
        let is_intact = intact_incarnation(cluster).is_some();
        let is_current = is_intact && record.incarnation == intact_incarnation(cluster);
        let unlocated = record.describe_unlocated();
        let last_check = record.last_check.filter(|_| is_current);

        let (result, message) = match (self.problem(cluster), &last_check) {
            (Some(problem), _) => (PageCheckResult::Damaged, Some(problem.message)),
            (None, Some(FinishedCheck { omission: None, .. })) if unlocated.is_some() => {
                (PageCheckResult::Unchecked, unlocated)
            }
            (None, Some(FinishedCheck { omission: None, .. })) => (PageCheckResult::Ok, None),
            (None, Some(FinishedCheck { omission, .. })) => (PageCheckResult::Unchecked, omission.clone()),
            (None, None) if is_intact => (PageCheckResult::Unchecked, Some("no check has run yet".to_owned())),
            (None, None) => (PageCheckResult::Unchecked, Some("the database is being copied or rewound".to_owned())),
        };
        let activity = match activity {
            PageCheckActivity::Idle if is_requested && is_intact => PageCheckActivity::Waiting,
            PageCheckActivity::Idle | PageCheckActivity::Waiting | PageCheckActivity::Running => activity,
        };
        NodePageCheck {
            node: cluster.local_node.name.to_string(),
            result,
            message,
            checked_at: last_check.map(|check| check.at),
            activity,
            percent: (activity == PageCheckActivity::Running).then_some(percent),
            damage: record.files.into_values().filter(|_| is_current).collect(),
        }
    }
}

fn active_node(cluster: &Cluster) -> Option<NodeId> {
    cluster.store.state().assignment.as_ref().map(|assignment| assignment.node)
}

fn other_data_nodes(cluster: &Cluster) -> Vec<NodeId> {
    let state = cluster.store.state();
    let data_nodes = state.members.values().filter(|member| member.capabilities().holds_data);
    let excluded = [Some(cluster.local_node.me), held_back_node(&state)];
    data_nodes.map(|member| member.id).filter(|node| !excluded.contains(&Some(*node))).collect()
}

/// Returns whether `node` reports damage in its heartbeats.
pub(crate) fn is_damaged(cluster: &Cluster, node: NodeId) -> bool {
    cluster.current_heartbeat_report(node).is_some_and(|report| report.troubles.contains(&NodeCondition::DataDamaged))
}

/// Returns the advice for damage on this node, which depends on its role and on the other nodes.
fn remedy(cluster: &Cluster) -> String {
    let name = &cluster.local_node.name;
    let others = other_data_nodes(cluster);
    if others.is_empty() {
        return "No other node has a copy. Restore the table or the database with `hasup restore`, or run REINDEX if \
                only an index is damaged"
            .to_owned();
    }
    if others.iter().all(|node| is_damaged(cluster, *node)) {
        return "Every data node has some damage, but a table that is damaged here may be intact on another node. \
                Compare the nodes with `hasup postgres verify`, and first dump each damaged table from a node where it \
                is intact. Repair the active node with those dumps, or with REINDEX if only an index is damaged, and \
                then rebuild the standbys. Use `hasup restore` only for a table that is damaged on every node"
            .to_owned();
    }

    let is_healthy = |node: &NodeId| {
        cluster.readiness_of(*node).known_obstacles().all(|obstacle| obstacle.kind() == ObstacleKind::ServesWrongly)
    };
    let healthy_node = others.into_iter().find(is_healthy);

    let active = active_node(cluster);
    if active != Some(cluster.local_node.me) {
        // Without a good source, the rebuild is refused.
        let lacks_source = healthy_node.is_none() && active.is_some_and(|node| is_damaged(cluster, node));
        let run = if lacks_source { "When an undamaged standby streams, run" } else { "Run" };
        return format!("Queries there may fail or miss rows. {run} `hasup nodes rebuild {name}`");
    }

    let switchover = match healthy_node {
        Some(node) => format!("Run `hasup switchover --to {}`", member_name(node, &cluster.store.state())),
        None => "When an undamaged standby streams, run `hasup switchover`".to_owned(),
    };
    format!("Queries may fail or miss rows. {switchover}, and then `hasup nodes rebuild {name}`")
}

#[cfg(test)]
mod tests {
    use hasup_api::page_check::DamageKind;

    use super::*;

    #[test]
    fn failure_without_a_page_is_described_but_is_no_damage() {
        let record = DamageRecord { unlocated: [("app".to_owned(), 1)].into(), ..DamageRecord::default() };
        assert_eq!((record.has_findings(), record.describe_unlocated().is_some()), (false, true));
    }

    #[test]
    fn repair_of_all_recorded_files_starts_a_check_only_if_there_were_more() {
        for count in [MAX_FILES, MAX_FILES + 1] {
            let mut record = DamageRecord::default();
            let paths: Vec<_> = (0..count).map(|number| format!("base/5/{number}")).collect();
            for path in &paths {
                let kind = DamageKind::MissingFile;
                let damage =
                    DamagedFile { kind, path: path.clone(), block: 0, database: None, table: None, index: None };
                record.set_file(path, Some(damage));
            }
            paths.iter().for_each(|path| record.set_file(path, None));
            assert_eq!((record.has_findings(), record.is_check_requested), (false, count > MAX_FILES));
        }
    }
}
