//! In-place restores up to their commit (L33): the operator's requests, the status, and the active node's decision.
//!
//! All progress is in the [record](InPlaceRestore), so a restart or a failover only delays a restore.

pub(super) mod preparation;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hasup_api::backup::{InPlaceRestoreBody, InPlaceRestoreState, InPlaceRestoreStatus};
use hasup_api::error::ApiError;
use hasup_api::response::ActionResponse;
use hasup_backup::catalog::{RestorePlan, format_utc};
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_ha::operations::Operation;
use hasup_ha::operations::in_place::{RestorePhase, Verdict, are_enough, judge_copies};
use hasup_ha::record::{DecisionExplanation, EventKind, HistoryEvent};
use hasup_ha::why::IN_PLACE_RULE;
use hasup_store::tables::releases::all_members_support;
use hasup_store::tables::{Command, ReplicatedState};
use tokio::time::{Instant, sleep};

use super::records::{BackupSettings, CatalogRecord};
use super::target::no_target_error;
use super::{BackupParts, now_ms};
use crate::cluster::errors::{ApiResult, refusal_error};
use crate::cluster::operations::{
    InPlaceRestore, describe_restore_phase, describe_stop, latest_restore, latest_upgrade, next_switch_id,
};
use crate::cluster::operations::{require_admission, start_operation};
use crate::cluster::{Cluster, member_name};

/// The interval at which a running restore is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for archiving the WAL that was written while the copies were prepared.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of failed attempts to archive that WAL after which the restore is abandoned.
const FLUSH_ATTEMPTS: u32 = 3;
/// The delay after such an attempt, which may have failed only because the active role was ending.
const FLUSH_RETRY_DELAY: Duration = Duration::from_secs(3);

/// The advice for a time whose database a major upgrade or its roll-back has replaced.
const OTHER_RESTORES: &str = "Restore a copy with `hasup restore --shell`, `--table` or `--database`, or a new cluster \
                              with `hasup start --from`";

fn refusal(why: impl std::fmt::Display) -> ApiError {
    refusal_error(format!("Nothing was restored: {why}"))
}

fn restore_event(cluster: &Cluster, step: String, fact: String) -> HistoryEvent {
    let why = DecisionExplanation { facts: vec![fact], rule: IN_PLACE_RULE.to_owned(), step };
    cluster.new_history_event(EventKind::Restored, cluster.current_generation(), why)
}

fn data_nodes(state: &ReplicatedState) -> Vec<NodeId> {
    state.members.values().filter(|member| member.capabilities().holds_data).map(|member| member.id).collect()
}

/// Checks a request for an in-place restore, and starts it unless it is a dry run. Repeating the request of a running
/// restore changes nothing.
pub(super) async fn start(parts: &BackupParts, body: InPlaceRestoreBody, limit: Duration) -> ApiResult {
    let (cluster, at_ms, choice) = (&parts.cluster, body.at_ms, &body.choice);
    if !cluster.local_node.has_database {
        return Err(refusal("this cluster has no database"));
    }
    let state = cluster.store.read().await?;
    let settings = state.record::<BackupSettings>().map_err(refusal)?.ok_or_else(no_target_error)?;
    let are_all_upgraded = all_members_support(&state, Gate::RestoreChoices);
    if choice.point.is_some() && !are_all_upgraded {
        return Err(refusal(format!(
            "an LSN or a restore point needs hasup {} on all members. Upgrade them, or give a time",
            Gate::RestoreChoices.release()
        )));
    }
    let (time, running) = (choice.describe_stop(at_ms), latest_restore(&state)?.filter(InPlaceRestore::is_running));
    match running {
        Some(same) if same.at_ms == at_ms && same.plan.point == choice.point => {
            return Ok(ActionResponse::unchanged(format!("The database is already being restored to {time}")));
        }
        Some(other) => {
            return Err(refusal(format!(
                "the database is being restored to {}. See `hasup status`",
                describe_stop(&other)
            )));
        }
        None if state.goals.pause.is_some() => return Err(refusal("the cluster is paused. Run `hasup resume` first")),
        None if !settings.is_enabled => {
            return Err(refusal(
                "backups are disabled, so the current WAL cannot be archived. Run `hasup backup enable`",
            ));
        }
        None => {}
    }
    let request = Operation::InPlaceRestore { is_committed: false };
    require_admission(cluster, &state, request)?;
    parts
        .archiver
        .flush(limit)
        .await
        .map_err(|error| ApiError { message: refusal(&error.message).message, ..error })?;
    let state = cluster.store.state();
    let catalog = CatalogRecord::of(&state, &settings)?.ok_or_else(|| refusal("the target has no backup yet"))?;
    let mut plan = RestorePlan::choose(&catalog, choice.requested_time(at_ms), choice).map_err(refusal)?;
    let committed = latest_upgrade(&state)?.and_then(|upgrade| upgrade.committed);
    // This node's own programs are not the cluster's while it is held back.
    let current = committed.map_or(catalog.postgres_major, |committed| committed.major);
    if let Some(major) = plan.postgres_major.take().filter(|major| *major != current) {
        return Err(refusal(format!(
            "the cluster ran PostgreSQL {major} then, and an in-place restore cannot change the major version. \
             {OTHER_RESTORES}"
        )));
    }
    if !are_all_upgraded {
        plan.fallbacks.clear();
    }
    plan.ancestors.take_if(|_| !all_members_support(&state, Gate::RestoreAncestors));
    let mut warnings: Vec<String> = plan.other_stanza_warning(&catalog, choice).into_iter().collect();
    if !all_members_support(&state, Gate::RestoreClockSetBack) {
        warnings.extend(plan.drop_clock_facts());
    }

    let has_data = |node: &NodeId| {
        cluster.current_heartbeat_report(*node).and_then(|report| report.data).is_some_and(|data| data.is_intact)
    };
    let (present, absent): (Vec<NodeId>, Vec<NodeId>) = data_nodes(&state).into_iter().partition(has_data);
    let names = |nodes: &[NodeId]| nodes.iter().map(|node| member_name(*node, &state)).collect::<Vec<_>>().join(", ");
    if !are_enough(present.len(), present.len() + absent.len()) {
        return Err(refusal(format!("more than half of the data nodes are down or being rebuilt: {}", names(&absent))));
    }
    let mut message = format!("Backup {} and the archived WAL are restored on {}.", plan.backup.label, names(&present));
    if !absent.is_empty() {
        message += &format!(" Down or being rebuilt, and so due for a new base backup: {}.", names(&absent));
    }
    if body.dry_run {
        for warning in &warnings {
            message += &format!("\nWarning: {warning}.");
        }
        return Ok(ActionResponse::unchanged(message));
    }
    let begin = |state: &ReplicatedState| {
        let mut restore = InPlaceRestore::begin(
            latest_restore(state)?.as_ref(),
            next_switch_id(state)?,
            at_ms,
            plan.clone(),
            &present,
        );
        restore.warnings.extend_from_slice(&warnings);
        Ok(Command::set_record(state, Some(&restore)))
    };
    let step = format!("an in-place restore to {time} is prepared");
    let event = restore_event(cluster, step, format!("an operator requested it on {}", cluster.local_node.name));
    start_operation(cluster, request, Some(event), begin).await?;
    Ok(ActionResponse::response(message))
}

/// Cancels the in-place restore that is being prepared.
pub(super) async fn cancel(cluster: &Cluster) -> ApiResult {
    let Some(restore) = latest_restore(&*cluster.store.read().await?)?.filter(InPlaceRestore::is_running) else {
        return Err(refusal_error("No in-place restore is running. `hasup history` shows how the last one ended")
            .with_already_holds(true));
    };
    abandon(cluster, restore.id, format!("an operator cancelled it on {}", cluster.local_node.name)).await?;
    Ok(ActionResponse::response("The restore is cancelled. The database was not changed"))
}

/// Applies `change` to the restore `id`, unless it has left `phase`.
async fn update(
    cluster: &Cluster,
    (id, phase): (u64, &RestorePhase),
    event: Option<HistoryEvent>,
    change: impl Fn(&mut InPlaceRestore),
) -> Result<(), ApiError> {
    let checked = |stored: Option<InPlaceRestore>| match stored {
        Some(mut restore) if restore.id == id && restore.phase == *phase => {
            change(&mut restore);
            Ok(Some(restore))
        }
        Some(restore) if restore.committed == id => {
            Err(refusal_error("The restore is already committed, and continues. `hasup status` shows its progress"))
        }
        Some(_) | None => Err(refusal_error("The restore has already been abandoned. The database was not changed")),
    };
    cluster.update_record(checked, event).await
}

/// Ends the restore `id` without a change, unless it is committed.
async fn abandon(cluster: &Cluster, id: u64, why: String) -> Result<(), ApiError> {
    let event =
        restore_event(cluster, "the in-place restore is abandoned; nothing was changed".to_owned(), why.clone());
    let change = |restore: &mut InPlaceRestore| restore.phase = RestorePhase::Abandoned(why.clone());
    update(cluster, (id, &RestorePhase::Preparing), Some(event), change).await
}

/// Returns the status of the latest in-place restore, if there has been one.
pub(crate) fn status(state: &ReplicatedState) -> Option<InPlaceRestoreStatus> {
    // An unreadable record has its own warning.
    let restore = latest_restore(state).ok()??;
    let detail = describe_restore_phase(&restore, state);
    let state = match restore.phase {
        RestorePhase::Preparing => InPlaceRestoreState::Preparing,
        RestorePhase::Abandoned(_) => InPlaceRestoreState::Abandoned,
        RestorePhase::Switching | RestorePhase::Promoting => InPlaceRestoreState::Switching,
        RestorePhase::Done => InPlaceRestoreState::Done,
    };

    let InPlaceRestore { id, at_ms, plan, warnings, .. } = restore;
    Some(InPlaceRestoreStatus { id, at_ms, point: plan.point, state, detail, warnings })
}

/// Commits, abandons or completes in-place restores whenever this node is active. Runs until the node stops.
pub(super) async fn coordinate(parts: Arc<BackupParts>) {
    let mut records = parts.cluster.store.records();
    let (mut coordinator, mut known) = (None::<Coordinator>, 0);
    loop {
        let state = parts.cluster.store.state();
        let Ok(Some(restore)) = latest_restore(&state).map(|it| it.filter(InPlaceRestore::is_running)) else {
            known = known.max(state.record_index::<InPlaceRestore>());
            if records.wait_for(|applied| applied.state.record_index::<InPlaceRestore>() > known).await.is_err() {
                return;
            }
            continue;
        };
        coordinator = coordinator.filter(|it| it.id == restore.id && parts.served_generation().is_some());
        if parts.served_generation().is_some() {
            let coordinator =
                coordinator.get_or_insert_with(|| Coordinator { id: restore.id, ..Coordinator::default() });
            if let Err(error) = coordinator.advance(&parts, &state, &restore).await {
                tracing::info!(error = error.message, "could not advance the in-place restore yet");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The active node's memory of one restore.
#[derive(Debug, Default)]
struct Coordinator {
    id: u64,
    unreachable_since: BTreeMap<NodeId, Instant>,
    failed_flushes: u32,
}

impl Coordinator {
    async fn advance(
        &mut self,
        parts: &BackupParts,
        state: &ReplicatedState,
        restore: &InPlaceRestore,
    ) -> Result<(), ApiError> {
        let cluster = &parts.cluster;
        match restore.phase {
            RestorePhase::Preparing => match self.judge(cluster, state, restore) {
                Verdict::Wait => Ok(()),
                Verdict::Abandon(why) => abandon(cluster, self.id, why.to_owned()).await,
                Verdict::Commit => self.commit(parts).await,
            },
            // The lease must be that of the restored database, and not the end of the former one's.
            RestorePhase::Promoting
                if state.assignment.as_ref().map(|it| it.generation) == parts.served_generation() =>
            {
                let step = format!("the database is restored to {}", describe_stop(restore));
                let event = restore_event(cluster, step, "keys and mirrored files are unchanged".to_owned());
                // The new timeline must not depend on a full backup that expires with the former one's.
                if let Some(settings) = super::records::BackupSettings::enabled_in(state)? {
                    super::requests::request_run(cluster, &settings, true, None).await?;
                }
                update(cluster, (self.id, &restore.phase), Some(event), |it| it.phase = RestorePhase::Done).await
            }
            RestorePhase::Promoting | RestorePhase::Switching | RestorePhase::Abandoned(_) | RestorePhase::Done => {
                Ok(())
            }
        }
    }

    fn judge(&mut self, cluster: &Cluster, state: &ReplicatedState, restore: &InPlaceRestore) -> Verdict {
        if state.goals.pause.is_some() {
            return Verdict::Abandon("the cluster was paused");
        }
        for node in restore.copies.keys() {
            match cluster.current_heartbeat_report(*node) {
                Some(_) => drop(self.unreachable_since.remove(node)),
                None => drop(self.unreachable_since.entry(*node).or_insert_with(Instant::now)),
            }
        }
        let absence = |node| self.unreachable_since.get(&node).map(Instant::elapsed);
        judge_copies(&restore.copies, data_nodes(state).len(), absence)
    }

    /// Archives the WAL written so far, and then commits the restore.
    async fn commit(&mut self, parts: &BackupParts) -> Result<(), ApiError> {
        let (cluster, archived_ms) = (&parts.cluster, now_ms());
        let role_ended = async {
            while parts.served_generation().is_some() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let flushed = tokio::select! {
            flushed = parts.archiver.flush(FLUSH_TIMEOUT) => flushed,
            () = role_ended => return Ok(()),
        };
        if let Err(error) = flushed {
            self.failed_flushes += 1;
            if self.failed_flushes >= FLUSH_ATTEMPTS {
                return abandon(cluster, self.id, error.message).await;
            }
            sleep(FLUSH_RETRY_DELAY).await;
            return Ok(());
        }
        // Archiving may have taken minutes.
        let state = cluster.store.state();
        if latest_restore(&state)?.is_none_or(|restore| self.judge(cluster, &state, &restore) != Verdict::Commit) {
            return Ok(());
        }
        let fact =
            format!("the copies are ready, and the former database is archived up to {}", format_utc(archived_ms));
        let event = restore_event(cluster, "the in-place restore is committed".to_owned(), fact);
        update(cluster, (self.id, &RestorePhase::Preparing), Some(event), InPlaceRestore::commit).await?;
        tracing::warn!("the in-place restore is committed");
        Ok(())
    }
}
