//! Automatic rejoin of a node that a recovery excluded (L26).
//!
//! The node rejoins on its own only if the recovered cluster provably has all of its WAL and Raft log, so that no
//! acknowledged write can be missing. Otherwise it waits for an operator, and its status gives the reason.
//!
//! The comparison uses only state that can no longer change: PostgreSQL has stopped and is not restarted, and Raft
//! accepts no more entries. The node keeps its database. If the cluster nevertheless lacks part of it, that part is
//! preserved for salvage, as for any returning node.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::status::duration_millis;
use hasup_base::sys::clock::wall_now;
use hasup_base::sys::fs::write_durably;
use hasup_base::types::{ClusterEpoch, NodeId};
use hasup_ha::persistent_state::DataState;
use hasup_net::peer::{DatabaseHistory, PeerRefusal, PeerRequest, PeerResponse, StaleMemberState};
use hasup_postgres::controldata::system_identifier;
use hasup_postgres::rewind;
use hasup_postgres::wal;
use hasup_postgres::wal::timeline_history::{TimelineHistory, primary_has_all_wal};
use hasup_store::tables::ReplicatedState;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::rejoin::{FormerDatabaseAction, call_recovered_member, rejoin_recovered_cluster};
use crate::cluster::errors::format_error_chain;
use crate::cluster::{Cluster, member_name, with_member_names};
use crate::database::LocalDatabase;
use crate::database::guard_link::GuardLink;

/// The initial interval for asking the recovered cluster whether this node may rejoin automatically.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum interval to which the rejoin check backs off while its result stays the same. Each check reads the WAL,
/// and the node may wait days for an operator.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The refusal sent by a node that was itself excluded by the recovery. Nodes compare this text, so it must not change.
const ALSO_EXCLUDED_REFUSAL: &str = "the cluster was recovered without the answering node, too";
/// The delay in milliseconds before retrying a failed automatic rejoin. Each attempt restarts the daemon.
const REJOIN_RETRY_DELAY_MS: u64 = 600_000;

/// The reason why this node cannot rejoin automatically, as of the last check, or `None` if nothing prevents it.
#[derive(Debug, Default)]
pub(crate) struct AutoRejoinBlocker(Mutex<Option<String>>);

/// The record of a failed rejoin attempt, persisted for the node's next start under its old identity.
#[derive(Debug, Serialize, Deserialize)]
pub struct FailedRejoin {
    /// The time at which the rejoin attempt failed, in Unix milliseconds.
    pub at_ms: u64,
    /// The error message with which the rejoin attempt failed.
    pub why: String,
}

impl FailedRejoin {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("not-taken.json")
    }

    /// Persists a failed rejoin attempt for the next start.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(why: String, data_dir: &Path) -> io::Result<()> {
        let told = Self { at_ms: duration_millis(wall_now()), why };
        write_durably(&Self::path(data_dir), &serde_json::to_vec(&told).map_err(io::Error::other)?, 0o600)
    }

    /// Returns the reason for the last failed rejoin, if it is so recent that the next attempt must wait.
    fn recent_reason(data_dir: &Path) -> Option<String> {
        let told: Self = serde_json::from_slice(&std::fs::read(Self::path(data_dir)).ok()?).ok()?;
        // Use the absolute difference, so that a clock that was set back does not keep the failure recent.
        let ago = duration_millis(wall_now()).abs_diff(told.at_ms);
        (ago < REJOIN_RETRY_DELAY_MS).then_some(told.why)
    }
}

/// Returns the reason why this node cannot rejoin automatically, if any.
pub(crate) fn auto_rejoin_blocker_reason(auto_rejoin_blocker: &AutoRejoinBlocker) -> Option<String> {
    auto_rejoin_blocker.0.lock().clone()
}

/// Returns the end of this node's Raft log and WAL. Fails while either can still change.
async fn stale_member_state(
    cluster: &Cluster,
    database: &LocalDatabase,
    guard: &GuardLink,
) -> Result<StaleMemberState, String> {
    let running = || guard.view().has_processes || database.postgres.postmaster().is_some();
    if !cluster.consensus.is_superseded() || running() {
        return Err(cluster.wording("PostgreSQL still runs here", "it has not stopped yet").to_owned());
    }
    let log_end = cluster.consensus.log_end().ok_or("the end of its Raft log is not known")?;
    let database_history = match cluster.local_node.holds_database() && cluster.local_node.has_database {
        true => Some(stale_member_database(cluster, database).await?),
        false => None,
    };
    if running() {
        return Err("somebody has started PostgreSQL here".to_owned());
    }
    Ok(StaleMemberState { life: cluster.local_node.cluster_generation, log_end, database: database_history })
}

async fn stale_member_database(cluster: &Cluster, database: &LocalDatabase) -> Result<DatabaseHistory, String> {
    let postgres = &database.postgres;
    let is_whole =
        cluster.persistent_state.get().data == DataState::Intact && rewind::pending_rewind(postgres.layout()).is_none();
    if !is_whole || database.switch_journal.unfinished().is_some() {
        return Err("its database was being copied or rewound when the recovery excluded it".to_owned());
    }
    let untold =
        |error: &dyn std::error::Error| format!("the end of its WAL cannot be read ({})", format_error_chain(error));
    let position = wal::end::read_from_files(postgres).await.map_err(|error| untold(&error))?;
    let position = position.ok_or("its WAL is not complete")?;
    let state = cluster.store.state();
    let newest = state.assignment.as_ref().map(|record| record.value.timeline).unwrap_or_default();
    if !database.foreign_timelines.is_cluster_timeline(position.timeline, newest) {
        return Err("somebody has promoted its PostgreSQL without hasup".to_owned());
    }
    let history = postgres.history(position.timeline).map_err(|error| untold(&error))?;
    let history = history.filter(|history| !history.is_placeholder).ok_or("a file with its timelines is missing")?;
    let system_identifier = system_identifier(&postgres.layout().pgdata).map_err(|error| untold(&error))?;
    Ok(DatabaseHistory { system_identifier, position, ancestors: history.ancestors })
}

/// Asks the recovered cluster whether it has all of this node's Raft log and WAL. Returns the nodes that confirm
/// it.
async fn find_auto_rejoin_peers(
    cluster: &Cluster,
    database: &LocalDatabase,
    guard: &GuardLink,
) -> Result<Vec<NodeId>, String> {
    if cluster.local_node.is_delayed() {
        return Err("it is a delayed replica, and a rejoin ends the delay of the data that it has".to_owned());
    }
    if let Some(why) = FailedRejoin::recent_reason(&cluster.local_node.data_dir) {
        return Err(format!("its last attempt to join failed ({why}); it retries within ten minutes"));
    }
    let holdings = stale_member_state(cluster, database, guard).await?;
    let state = cluster.store.state();
    let others = state.members.values().filter(|member| member.id != cluster.local_node.me);
    let asked = others.map(async |member| {
        (member.id, call_recovered_member(cluster, member, PeerRequest::HasAll(holdings.clone())).await)
    });
    let (responses, mut failures) = (join_all(asked).await, Vec::new());
    let answers = responses.into_iter().filter_map(|(node, response)| match response {
        Ok(PeerResponse::HasAll(epoch)) => Some(Ok((node, epoch))),
        // Ignore the response of a node that was excluded too.
        Ok(PeerResponse::Refused(PeerRefusal::Unable { because })) => {
            (because != ALSO_EXCLUDED_REFUSAL).then_some(Err(because))
        }
        Ok(other) => Some(Err(format!("{} says: {}", member_name(node, &state), other.error_message()))),
        Err(error) => {
            failures.push(with_member_names(&state, || error.to_string()));
            None
        }
    });
    let answers: Vec<_> = answers.collect();
    let details =
        if answers.is_empty() && !failures.is_empty() { format!(" ({})", failures.join("; ")) } else { String::new() };
    select_rejoin_peers(answers.into_iter()).map_err(|why| why + &details)
}

/// Responds to the excluded node `from`, which asks whether the recovered cluster has all of its Raft log and WAL.
pub(crate) async fn check_cluster_has_excluded_nodes_data(
    cluster: &Cluster,
    database: &LocalDatabase,
    from: NodeId,
    held: &StaleMemberState,
) -> Result<PeerResponse, String> {
    let state = cluster.store.state();
    if cluster.consensus.is_superseded() || cluster.heartbeats.superseding_epoch().is_some() {
        return Err(ALSO_EXCLUDED_REFUSAL.to_owned());
    }
    super::epoch::check_may_rejoin(&state, from)?;
    let ended = state.ended_epoch(held.life).ok_or(
        "it was itself recovered separately from the others, or the cluster was recovered by an earlier hasup \
             version, which did not record where the epoch began",
    )?;
    // Check the database first: missing rows are what an operator most needs to know about.
    if let Some(database_history) = &held.database {
        check_cluster_has_all_wal(database, &state, database_history, ended.next_timeline)?;
    }
    if held.log_end > ended.log_end {
        return Err("it holds changes of the key store or of the cluster's records that may be missing in the cluster"
            .to_owned());
    }
    Ok(PeerResponse::HasAll(cluster.local_node.cluster_generation))
}

fn check_cluster_has_all_wal(
    database: &LocalDatabase,
    state: &ReplicatedState,
    held: &DatabaseHistory,
    next: hasup_base::types::Timeline,
) -> Result<(), String> {
    let record = state.assignment.as_ref().map(|record| &record.value).ok_or("there is no active node yet")?;
    let own = system_identifier(&database.postgres.layout().pgdata);
    if own.ok() != Some(held.system_identifier) {
        return Err("its database is not the one that the cluster now uses".to_owned());
    }
    let file = database.read_timeline_history_file(record.timeline).ok().flatten();
    let primary = file.and_then(|file| TimelineHistory::parse(record.timeline, &String::from_utf8_lossy(&file)).ok());
    let primary = primary.filter(|history| !history.is_placeholder).ok_or("the active node is just being promoted")?;
    let (timeline, ancestors) = (held.position.timeline, held.ancestors.clone());
    let theirs = TimelineHistory { timeline, ancestors, is_placeholder: false };
    if primary_has_all_wal(held.position, &theirs, &primary, next) {
        return Ok(());
    }
    let went_on = primary.ancestors.iter().rfind(|(timeline, _)| *timeline < next);
    let went_on =
        went_on.map(|(timeline, lsn)| format!(", and the cluster continued from {lsn} on timeline {timeline}"));
    Err(format!(
        "its WAL ends at {}{}: it may hold rows that the cluster lacks",
        held.position,
        went_on.unwrap_or_default()
    ))
}

/// Selects from the responses the nodes through which this node may rejoin. They must confirm that nothing is missing,
/// and all belong to one epoch. A node that refuses may belong to another epoch.
fn select_rejoin_peers(
    answers: impl Iterator<Item = Result<(NodeId, ClusterEpoch), String>>,
) -> Result<Vec<NodeId>, String> {
    let (mut nodes, mut lives, mut refusals) = (Vec::new(), BTreeSet::new(), Vec::new());
    for answer in answers {
        match answer {
            Ok((node, life)) => {
                nodes.push(node);
                lives.insert(life);
            }
            Err(why) => refusals.push(why),
        }
    }
    refusals.dedup();
    match (lives.len(), refusals.is_empty()) {
        (1, _) => Ok(nodes),
        (0, true) => Err("no node of the recovered cluster responds on its peer port yet".to_owned()),
        (0, false) => Err(refusals.join("; ")),
        _ => Err("two nodes were recovered independently of each other".to_owned()),
    }
}

/// Rejoins an excluded node automatically as soon as that cannot lose data. Runs until the node stops.
pub(crate) async fn run_auto_rejoin(
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    auto_rejoin_blocker: Arc<AutoRejoinBlocker>,
) {
    let mut rounds = cluster.signals.rounds.subscribe();
    let own = cluster.local_node.cluster_generation.number();
    let mut same_since = Instant::now();
    loop {
        // The node is released again if its cluster overrules the recovery.
        while cluster.heartbeats.superseding_epoch().is_none_or(|newer| newer.number() <= own) {
            *auto_rejoin_blocker.0.lock() = None;
            if rounds.changed().await.is_err() {
                return;
            }
        }
        let (why, pause) = match find_auto_rejoin_peers(&cluster, &database, &guard).await {
            Ok(nodes) => {
                match rejoin_recovered_cluster(
                    &cluster,
                    &database,
                    &auto_rejoin_blocker,
                    FormerDatabaseAction::Keep,
                    |node| nodes.contains(&node),
                )
                .await
                {
                    Ok(_) => return,
                    // Each attempt creates a join token in the cluster.
                    Err(error) => (error.to_string(), Duration::from_millis(REJOIN_RETRY_DELAY_MS)),
                }
            }
            Err(why) => (why, POLL_INTERVAL),
        };
        let before = auto_rejoin_blocker.0.lock().replace(why.clone());
        if before.as_ref() != Some(&why) {
            tracing::info!(why, "this node was excluded by a recovery and cannot rejoin automatically");
            same_since = Instant::now();
        }
        sleep(pause.max((same_since.elapsed() / 10).min(MAX_POLL_INTERVAL))).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_rejoins_one_confirming_epoch_but_waits_for_an_operator_if_there_are_two() {
        let [first, second] = [1, 2].map(|drawn| (NodeId(drawn.into()), ClusterEpoch(1).after_recovery(drawn)));
        let third = (NodeId(3), first.1);
        let of = |answers: &[Result<(NodeId, ClusterEpoch), &str>]| {
            select_rejoin_peers(answers.iter().map(|answer| answer.map_err(str::to_owned)))
        };
        assert_eq!(of(&[Ok(first)]), Ok(vec![NodeId(1)]));
        // A node that refuses may have been recovered separately, so it is not asked to admit this node.
        assert_eq!(
            of(&[Ok(first), Ok(third), Err("it may hold rows that are missing")]),
            Ok(vec![NodeId(1), NodeId(3)])
        );
        assert!(of(&[Ok(first), Ok(second)]).unwrap_err().contains("independently"));
        assert_eq!(of(&[Err("its WAL"), Err("is longer")]), Err("its WAL; is longer".to_owned()));
        assert!(of(&[]).unwrap_err().contains("no node"));
    }
}
