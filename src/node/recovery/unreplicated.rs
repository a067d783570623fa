//! Tracks whether this node may hold acknowledged writes that the cluster lacks.
//!
//! The options at the time of a rebuild cannot tell: an operator may have changed them while the node was away. So the
//! fact is stored when it arises, and cleared only when the node's WAL is known to be part of the cluster's history.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::Generation;
use hasup_ha::record::Durability;
use hasup_ha::state::NodeState;
use hasup_postgres::salvage::preserved::{read_json, write_json};
use hasup_postgres::{PgError, PostgresLayout};
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::database::LocalDatabase;
use crate::database::guard_link::GuardLink;
use crate::database::minority_writes::MinorityWrites;

/// Interval at which a node that may hold unreplicated writes checks whether they have been replicated.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why a node may hold acknowledged writes that no other node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum UnreplicatedReason {
    /// The node accepted minority writes.
    MinorityWrites,
    /// The `durability` option is or was weaker than the default, so commits did not always wait for a standby.
    WeakDurability,
    /// The node's PostgreSQL was promoted outside hasup.
    PromotedByHand,
    /// The node's replicated state was repaired, so it may hold commits of a history that the cluster has abandoned.
    AbandonedHistory,
    /// The node is its site's receiver, and has WAL that the writing site lacks.
    OtherSite,
}

/// The persistent state that shows whether this node may hold acknowledged writes that no other node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct UnreplicatedWrites {
    /// The resigned generation that identifies the latest period of minority writes whose writes are all replicated or
    /// salvaged.
    settled_minority: Generation,
    /// Whether `durability` was weaker than the default since the node's WAL was last known to be replicated.
    was_weak: bool,
}

impl UnreplicatedWrites {
    fn path(layout: &PostgresLayout) -> PathBuf {
        layout.config_dir().join("unreplicated.json")
    }

    /// Reads `unreplicated.json`. If the file is damaged, the node is assumed to hold unreplicated writes.
    pub(crate) fn load(layout: &PostgresLayout) -> Self {
        read_json(&Self::path(layout)).map_or(Self { was_weak: true, ..Self::default() }, Option::unwrap_or_default)
    }

    /// Writes `unreplicated.json` durably.
    pub(crate) fn save(self, layout: &PostgresLayout) -> Result<(), PgError> {
        write_json(layout, &Self::path(layout), &self)
    }

    /// Returns the state of a node whose WAL is all replicated or salvaged. Its last minority writes followed
    /// `minority`.
    pub(crate) fn settled(minority: Generation, durability: Durability) -> Self {
        Self { settled_minority: minority, was_weak: durability.is_weak() }
    }

    /// Returns the reason why the node may hold unreplicated writes, if any. Its last minority writes followed the
    /// generation `minority`.
    pub(crate) fn exposure(self, minority: Generation, durability: Durability) -> Option<UnreplicatedReason> {
        if minority != self.settled_minority {
            Some(UnreplicatedReason::MinorityWrites)
        } else {
            (self.was_weak || durability.is_weak()).then_some(UnreplicatedReason::WeakDurability)
        }
    }
}

/// Keeps `unreplicated.json` up to date. Runs until the node stops.
pub(crate) async fn track_unreplicated_writes(
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    guard: GuardLink,
    minority_writes: Arc<MinorityWrites>,
) {
    let postgres = &database.postgres;
    let mut stored = UnreplicatedWrites::load(postgres.layout());
    let (mut records, mut plans) = (cluster.store.records(), cluster.role.plan.subscribe());
    loop {
        // Read first, so that minority writes that begin during this round are not settled by it.
        let minority = minority_writes.last_minority_write_generation();
        let durability = cluster.store.state().options.durability;
        let state = plans.borrow_and_update().state;
        let settled = UnreplicatedWrites::settled(minority, durability);
        let next = match is_replicated(&cluster, &database, &guard, state) {
            true => settled,
            false => UnreplicatedWrites { was_weak: stored.was_weak || settled.was_weak, ..stored },
        };
        if next != stored {
            match postgres.run_blocking(move |layout| next.save(layout)).await {
                Ok(()) => stored = next,
                Err(error) => tracing::debug!(%error, "could not record whether this node has unreplicated writes"),
            }
        }
        if stored != settled {
            sleep_at_least(CHECK_INTERVAL).await;
            continue;
        }
        let is_open = tokio::select! {
            changed = records.changed() => changed.is_ok(),
            changed = plans.wait_for(|plan| plan.state != state) => changed.is_ok(),
        };
        if !is_open {
            return;
        }
    }
}

/// Returns whether the node streams from the active node, or is active with synchronous standbys that have caught up.
fn is_replicated(cluster: &Cluster, database: &LocalDatabase, guard: &GuardLink, state: NodeState) -> bool {
    let store = cluster.store.state();
    let Some(record) = store.assignment.as_ref().map(|record| &record.value) else { return false };
    let guard_view = guard.view();
    if record.node == cluster.local_node.me {
        let is_synchronous = matches!(record.commit_sets.as_slice(), [set] if set.k > 0);
        return state == NodeState::Active && guard_view.armed.is_some() && record.opened && is_synchronous;
    }
    let view = database.view(&guard_view, guard.postgres_process());
    state == NodeState::Standby && view.is_streaming && view.follows.is_some_and(|source| source.node == record.node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_stays_exposed_until_it_is_settled_whatever_the_options_say_by_then() {
        let (never, default) = (Generation(0), Durability::TwoNodes);
        assert_eq!(UnreplicatedWrites::default().exposure(never, default), None);
        assert_eq!(
            UnreplicatedWrites::default().exposure(never, Durability::BestEffort),
            Some(UnreplicatedReason::WeakDurability)
        );
        let weak = UnreplicatedWrites::settled(never, Durability::OneNode);
        assert_eq!(weak.exposure(never, default), Some(UnreplicatedReason::WeakDurability));
        assert_eq!(weak.exposure(Generation(4), default), Some(UnreplicatedReason::MinorityWrites));
        assert_eq!(UnreplicatedWrites::settled(Generation(4), default).exposure(Generation(4), default), None);
    }
}
