//! A node that was left behind comes back by itself, where the cluster that went on provably has all that it holds: then nothing that anybody was
//! answered can be missing there (L26). Else it waits for a person, and its status says why.
//!
//! It compares only what can change no more: PostgreSQL has stopped and is not started again, and Raft takes nothing more. Its database stays
//! in place and follows on; should the cluster lack a part of it all the same, that is put aside as for every node that comes back.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::Shared;
use super::act::chain;
use super::names::name_of;
use super::rejoin::Former;
use super::status::millis;
use crate::ha::durable::DataState;
use crate::ha::record::MemberKind;
use crate::peer::{HeldDatabase, Holdings, PeerRefusal, PeerRequest, PeerResponse};
use crate::postgres::controldata::system_identifier;
use crate::postgres::history::{TimelineHistory, has_all};
use crate::postgres::rewind;
use crate::sys::clock::wall_now;
use crate::sys::fs::write_durably;
use crate::tables::State;
use crate::tls::config::MemberProtocol;
use crate::types::{ClusterGeneration, NodeId};

/// How often the cluster is asked.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// While the answer stays the same, the pauses grow up to this: each question reads its WAL, and it may wait for a person for days.
const ASK_EVERY_MAX: Duration = Duration::from_secs(30);
/// What a node answers that was left behind itself.
const LEFT_TOO: &str = "the cluster was recovered without the answering node, too";
/// How long a node may take to answer.
const ASK_LIMIT: Duration = Duration::from_secs(5);
/// How long a node that could not join waits for the next try: it begins anew for each.
const TRY_AGAIN_MS: u64 = 600_000;

/// Why this node does not come back by itself, by its last look; none where it may.
#[derive(Debug, Default)]
pub(super) struct Hindrance(Mutex<Option<String>>);

/// That a node was not taken, kept for its next start as what it was.
#[derive(Debug, Serialize, Deserialize)]
pub struct NotTaken {
    /// When, in wall-clock milliseconds since 1970.
    pub at_ms: u64,
    /// Why.
    pub why: String,
}

impl NotTaken {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("not-taken.json")
    }

    /// Keeps it for the next start.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn save(why: String, data_dir: &Path) -> io::Result<()> {
        let told = Self { at_ms: millis(wall_now()), why };
        write_durably(&Self::path(data_dir), &serde_json::to_vec(&told).map_err(io::Error::other)?, 0o600)
    }

    /// Returns why the last try failed, where that was a moment ago: the next one has to wait.
    fn lately(data_dir: &Path) -> Option<String> {
        let told: Self = serde_json::from_slice(&std::fs::read(Self::path(data_dir)).ok()?).ok()?;
        // a clock that was set back makes no moment of it
        let ago = millis(wall_now()).abs_diff(told.at_ms);
        (ago < TRY_AGAIN_MS).then_some(told.why)
    }
}

impl Shared {
    /// Returns why this node does not come back by itself.
    pub(super) fn why_not_back(&self) -> Option<String> {
        self.hindrance.0.lock().clone()
    }

    /// Returns what this node holds, once none of it can change any more.
    async fn holdings(&self) -> Result<Holdings, String> {
        let running = || self.role.guard.view().has_processes || self.postgres.postgres.postmaster().is_some();
        if !self.consensus.is_left() || running() {
            return Err("PostgreSQL still runs here".to_owned());
        }
        let log_end = self.consensus.log_end().ok_or("the end of its Raft log is not known")?;
        let database = match self.own.kind {
            MemberKind::Witness => None,
            MemberKind::Data => Some(self.held_database().await?),
        };
        if running() {
            return Err("somebody has started PostgreSQL here".to_owned());
        }
        Ok(Holdings { life: self.own.cluster_generation, log_end, database })
    }

    async fn held_database(&self) -> Result<HeldDatabase, String> {
        let postgres = &self.postgres.postgres;
        let is_whole =
            self.role.durable.get().data == DataState::Intact && rewind::pending(postgres.layout()).is_none();
        if !is_whole {
            return Err("its database was being copied or rewound when it was left behind".to_owned());
        }
        let untold = |error: &dyn std::error::Error| format!("the end of its WAL cannot be read ({})", chain(error));
        let position = postgres.position_by_files().await.map_err(|error| untold(&error))?;
        let position = position.ok_or("its WAL is not complete")?;
        let state = self.store.state();
        let newest = state.assignment.as_ref().map(|record| record.value.timeline).unwrap_or_default();
        if !self.postgres.is_of_cluster(position.timeline, newest) {
            return Err("somebody has promoted its PostgreSQL without hasup".to_owned());
        }
        let history = postgres.history(position.timeline).map_err(|error| untold(&error))?;
        let history =
            history.filter(|history| !history.is_placeholder).ok_or("a file with its timelines is missing")?;
        let system_identifier = system_identifier(&postgres.layout().pgdata).map_err(|error| untold(&error))?;
        Ok(HeldDatabase { system_identifier, position, ancestors: history.ancestors })
    }

    /// Asks the cluster that went on whether it has all that this node holds, and returns who says so.
    async fn who_has_all(&self) -> Result<Vec<NodeId>, String> {
        if let Some(why) = NotTaken::lately(&self.own.data_dir) {
            return Err(format!("its last try to join failed ({why}); it tries again within ten minutes"));
        }
        let holdings = self.holdings().await?;
        let state = self.store.state();
        let asked = state.members.keys().copied().filter(|node| *node != self.own.me).map(|node| {
            let request = PeerRequest::HasAll(holdings.clone());
            async move { (node, self.network.peers.call(node, MemberProtocol::Bulk, request, ASK_LIMIT).await) }
        });
        verdict(join_all(asked).await.into_iter().filter_map(|(node, answer)| match answer {
            Ok(PeerResponse::HasAll(life)) => Some(Ok((node, life))),
            // another one of those that were left behind has no say
            Ok(PeerResponse::Refused(PeerRefusal::Unable { because })) => (because != LEFT_TOO).then_some(Err(because)),
            Ok(other) => Some(Err(format!("{} says: {}", name_of(node, &state), other.why_not()))),
            Err(_) => None,
        }))
    }

    /// Tells node `from`, which the cluster was recovered without, whether the cluster has all that it holds.
    pub(super) async fn has_all(&self, from: NodeId, held: &Holdings) -> Result<PeerResponse, String> {
        let state = self.store.state();
        if self.consensus.is_left() || self.role.pulses.newer_cluster().is_some() {
            return Err(LEFT_TOO.to_owned());
        }
        super::left_behind::check_may_rejoin(&state, from)?;
        let ended = state.ended_life(held.life).ok_or(
            "it went on alone itself, apart from the others, or the cluster was recovered by an earlier hasup, which did not note where it began",
        )?;
        // first, as rows are what a person has to know of
        if let Some(database) = &held.database {
            self.has_database(&state, database, ended.next_timeline)?;
        }
        if held.log_end > ended.log_end {
            return Err(
                "it holds changes of the key store or of the cluster's records that may be missing in the cluster"
                    .to_owned(),
            );
        }
        Ok(PeerResponse::HasAll(self.own.cluster_generation))
    }

    fn has_database(&self, state: &State, held: &HeldDatabase, next: crate::types::Timeline) -> Result<(), String> {
        let record = state.assignment.as_ref().map(|record| &record.value).ok_or("there is no active node yet")?;
        let own = system_identifier(&self.postgres.postgres.layout().pgdata);
        if own.ok() != Some(held.system_identifier) {
            return Err("its database is another one than the cluster's now".to_owned());
        }
        let file = self.postgres.history_file(record.timeline).ok().flatten();
        let primary =
            file.and_then(|file| TimelineHistory::parse(record.timeline, &String::from_utf8_lossy(&file)).ok());
        let primary =
            primary.filter(|history| !history.is_placeholder).ok_or("the active node is just being promoted")?;
        let (timeline, ancestors) = (held.position.timeline, held.ancestors.clone());
        let theirs = TimelineHistory { timeline, ancestors, is_placeholder: false };
        if has_all(held.position, &theirs, &primary, next) {
            return Ok(());
        }
        let went_on = primary.ancestors.iter().rfind(|(timeline, _)| *timeline < next);
        let went_on =
            went_on.map(|(timeline, lsn)| format!(", and the cluster went on from {lsn} on timeline {timeline}"));
        Err(format!(
            "its WAL ends at {}{}: it may hold rows that the cluster lacks",
            held.position,
            went_on.unwrap_or_default()
        ))
    }
}

/// Returns the nodes that a node may come back to, by these answers: they say that all is there, and all belong to one life. Who refuses may
/// belong to another one.
fn verdict(answers: impl Iterator<Item = Result<(NodeId, ClusterGeneration), String>>) -> Result<Vec<NodeId>, String> {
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
        (0, true) => Err("no node of the cluster that went on answers on its peer port yet".to_owned()),
        (0, false) => Err(refusals.join("; ")),
        _ => Err("two nodes went on alone, apart from each other".to_owned()),
    }
}

/// Has a node that was left behind come back once that can lose nothing. Ends with the node.
pub(super) async fn watch(shared: Arc<Shared>) {
    let mut rounds = shared.signals.rounds.subscribe();
    let own = shared.own.cluster_generation.life();
    let mut same_since = Instant::now();
    loop {
        // The node is released again if its cluster overrules the recovery.
        while shared.role.pulses.newer_cluster().is_none_or(|newer| newer.life() <= own) {
            *shared.hindrance.0.lock() = None;
            if rounds.changed().await.is_err() {
                return;
            }
        }
        let (why, pause) = match shared.who_has_all().await {
            Ok(nodes) => match shared.rejoin(Former::Kept, |node| nodes.contains(&node)).await {
                Ok(_) => return,
                // each try makes a join token there
                Err(error) => (error.to_string(), Duration::from_millis(TRY_AGAIN_MS)),
            },
            Err(why) => (why, ASK_EVERY),
        };
        let before = shared.hindrance.0.lock().replace(why.clone());
        if before.as_ref() != Some(&why) {
            tracing::info!(why, "this node was left behind, and does not come back by itself");
            same_since = Instant::now();
        }
        sleep(pause.max((same_since.elapsed() / 10).min(ASK_EVERY_MAX))).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_life_that_has_all_is_joined_and_two_wait_for_a_person() {
        let [first, second] = [1, 2].map(|drawn| (NodeId(drawn.into()), ClusterGeneration(1).recovered(drawn)));
        let third = (NodeId(3), first.1);
        let of = |answers: &[Result<(NodeId, ClusterGeneration), &str>]| {
            verdict(answers.iter().map(|answer| answer.map_err(str::to_owned)))
        };
        assert_eq!(of(&[Ok(first)]), Ok(vec![NodeId(1)]));
        // who refuses may have gone on apart: it is not asked to take the node
        assert_eq!(
            of(&[Ok(first), Ok(third), Err("it may hold rows that are missing")]),
            Ok(vec![NodeId(1), NodeId(3)])
        );
        assert!(of(&[Ok(first), Ok(second)]).unwrap_err().contains("apart"));
        assert_eq!(of(&[Err("its WAL"), Err("is longer")]), Err("its WAL; is longer".to_owned()));
        assert!(of(&[]).unwrap_err().contains("no node"));
    }
}
