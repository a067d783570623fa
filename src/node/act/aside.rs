//! Puts aside what this node has committed and the cluster went on without, before its database is rewound or copied over.

use std::sync::Arc;
use std::time::Duration;

use super::chain;
use crate::ha::durable::DataState;
use crate::ha::state::NodeState;
use crate::node::Shared;
use crate::node::database::ForkPoint;
use crate::postgres::lost::kept::{self, Summary};
use crate::sys::clock::wall_now;

/// How long that may hold a node up that returns. Beyond it, its log alone is kept.
const READ_LIMIT: Duration = Duration::from_secs(120);
/// How long it may take to look rows up in the cluster's database.
const LOOK_UP_LIMIT: Duration = Duration::from_secs(60);
/// The pause after that failed.
const AGAIN: Duration = Duration::from_secs(5);

/// Returns how many rows were put aside, in words.
fn told(rows: &Summary) -> Option<String> {
    let sum: u64 = rows.tables.iter().map(|table| table.added + table.changed + table.deleted).sum();
    let rows = if sum == 1 { "1 row that was".to_owned() } else { format!("{sum} rows that were") };
    (sum > 0).then(|| format!("{rows} committed there alone: `hasup salvage` has them"))
}

impl Shared {
    /// Reads the rows that go with the rewind or the copy that follows. Returns the name of their folder, under which the log goes, too.
    pub(super) async fn put_rows_aside(&self, parted: Option<ForkPoint>) -> String {
        let label = wall_now().as_secs().to_string();
        let postgres = &self.postgres.postgres;
        let Some(parted) = parted else { return label };
        let is_it = |rows: &Summary| (rows.from, rows.to) == (parted.fork, parted.own);
        let all = postgres.beside(kept::list).await;
        match all.map(|all| all.into_iter().find(|aside| aside.rows.as_ref().is_some_and(is_it))) {
            Ok(Some(known)) => return known.id,
            // where it does not run, an earlier try has stopped it
            Ok(None) if postgres.postmaster().is_some() => {}
            _ => return label,
        }
        match postgres.put_rows_aside(parted.fork, parted.own, &label, READ_LIMIT).await {
            Ok(lost) => {
                if let Some(told) = lost.as_ref().and_then(told) {
                    tracing::warn!("the cluster went on without {told}");
                }
            }
            Err(error) => tracing::warn!(
                error = %chain(&error),
                "could not read which rows the cluster went on without; their log is saved in salvage/"
            ),
        }
        label
    }

    /// Returns what is to be told of the rows under `label`.
    pub(super) fn told_of_rows(&self, label: &str) -> Option<String> {
        let aside = kept::list(self.postgres.postgres.layout()).ok()?.into_iter().find(|aside| aside.id == label)?;
        told(&aside.rows?).map(|told| format!("the cluster went on without {told}"))
    }
}

/// Looks up which rows were replaced or deleted there, once this node has the cluster's database. Ends with the node.
pub(in crate::node) async fn complete(shared: Arc<Shared>) {
    let mut plans = shared.role.plan.subscribe();
    loop {
        let state = plans.borrow_and_update().state;
        let has_data = shared.role.durable.get().data == DataState::Intact;
        let mut is_done = true;
        if has_data && matches!(state, NodeState::Standby | NodeState::Active) {
            match shared.postgres.postgres.complete_rows(LOOK_UP_LIMIT).await {
                Ok(()) => {}
                Err(error) => {
                    tracing::debug!(error = %chain(&error), "could not look up rows that were replaced or deleted");
                    is_done = false;
                }
            }
        }
        let changed = plans.wait_for(|plan| plan.state != state);
        if is_done {
            if changed.await.is_err() {
                return;
            }
        } else if let Ok(Err(_)) = tokio::time::timeout(AGAIN, changed).await {
            return;
        }
    }
}
