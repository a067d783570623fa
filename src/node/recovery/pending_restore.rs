//! The effect of `hasup recover` on an in-place restore or a major upgrade that the surviving node has not completed
//! (L33 d, L35 g).

use std::io;

use hasup_api::error::ApiError;
use hasup_base::sys::optional;
use hasup_ha::operations::in_place::RestoreSurvivor;
use hasup_ha::operations::major_upgrade::UpgradeOrder;
use hasup_postgres::PostgresLayout;
use hasup_store::tables::ReplicatedState;

use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::operations::{describe_stop, latest_restore, latest_upgrade, registry};
use crate::database::LocalDatabase;
use crate::database::restored_copy::{PreparedCopy, SwitchJournal, SwitchJournalFile, SwitchStep};

/// The outcome of an unfinished in-place restore if the cluster is recovered on this node.
pub(super) struct RestorePreview {
    /// The sentences for the operator.
    pub(super) description: String,
    /// The id of the restore, if this node is still going to switch to it.
    pub(super) switches_to: Option<u64>,
}

/// Refuses a recovery or a rejoin while this node is replacing its database.
pub(super) fn require_no_switch(database: &LocalDatabase) -> Result<(), ApiError> {
    match database.switch_journal.unfinished() {
        Some(_) => Err(refusal_error(
            "This node is switching to the database of an in-place restore or a major upgrade. Nothing was done. Try again in a \
             moment; `hasup status` shows any failure of the switch",
        )),
        None => Ok(()),
    }
}

/// Returns the outcome of the in-place restore in `state`, or `None` if a recovery affects none.
pub(super) async fn preview(
    state: &ReplicatedState,
    database: &LocalDatabase,
) -> Result<Option<RestorePreview>, ApiError> {
    let Some(restore) = latest_restore(state)? else { return Ok(None) };
    // The copy is read before the journal, so that a switch that installs it meanwhile does not make it look lost.
    let id = restore.id;
    let copy = match restore.committed == id && database.switch_journal.progress().0 < id {
        true => database.postgres.run_blocking(move |layout| PreparedCopy::load(layout, id)).await,
        false => Ok(None),
    };
    let copy = copy.map_err(|error| refusal_error(format!("{}. Nothing was done", format_error_chain(&error))))?;
    require_no_switch(database)?;
    let survivor =
        RestoreSurvivor { completed: database.switch_journal.progress().0, switches_to: copy.map(|it| it.id) };
    let after = restore.clone().after_recovery(survivor);
    let outcome = if after.is_being_applied() {
        "is committed, and completes before any write is accepted. Commits after that time remain only in the former \
         database, which `hasup salvage` lists"
    } else if after == restore {
        return Ok(None);
    } else if after.committed == restore.committed {
        "is not committed on this node, and is abandoned: the database is not rolled back"
    } else {
        "is abandoned, as this node has no restored copy: the database is not rolled back, and lacks all that was \
         written to the restored one"
    };
    let description = format!("The in-place restore to {} {outcome}.", describe_stop(&restore));
    Ok(Some(RestorePreview { description, switches_to: survivor.switches_to }))
}

/// Returns the sentences for the operator if a recovery on this node changes the outcome of a major upgrade.
pub(super) fn describe_effect_on_upgrade(
    state: &ReplicatedState,
    database: &LocalDatabase,
) -> Result<Option<String>, ApiError> {
    let Some(upgrade) = latest_upgrade(state)? else { return Ok(None) };
    require_no_switch(database)?;
    let (after, _) = upgrade.after_recovery(database.switch_journal.progress().0);

    let UpgradeOrder { from, to, .. } = upgrade.order;
    Ok(match (upgrade.is_upgraded(), after.is_upgraded()) {
        (true, false) => Some(format!(
            "This rolls back the upgrade to PostgreSQL {to}: this node has only the database of version {from}, which \
             lacks every write since the upgrade."
        )),
        (false, true) => Some(format!("The roll-back is abandoned, and the cluster continues with PostgreSQL {to}.")),
        (false, false) if upgrade.is_uncommitted() && !upgrade.order.is_check => Some(format!(
            "The upgrade to PostgreSQL {to} is not committed on this node, and is aborted: the cluster continues with \
             version {from}."
        )),
        (false, false) | (true, true) => None,
    })
}

/// Applies the recovery at Raft log index `index` to the operations in `state`, which abandons or continues an in-place
/// restore.
///
/// A recovery also applies log entries that the preview did not see, which may commit a restore. The node therefore
/// starts a switch only for the restore `previewed`.
pub fn apply(
    state: &mut ReplicatedState,
    index: u64,
    layout: &PostgresLayout,
    previewed: Option<u64>,
) -> io::Result<()> {
    let read_survivor = || {
        Ok(match optional::read_json::<SwitchJournal>(SwitchJournalFile::path(layout))? {
            Some(journal) if journal.step != SwitchStep::Done => {
                RestoreSurvivor { completed: 0, switches_to: Some(journal.id) }
            }
            journal => RestoreSurvivor { completed: journal.map_or(0, |journal| journal.id), switches_to: previewed },
        })
    };
    registry::apply_recovery(state, index, &read_survivor)
}
