//! The admission of operations: which ones are running according to the store, and the write that starts another.

use std::time::Duration;

use futures_util::future::try_join_all;
use hasup_base::types::{ClusterEpoch, NodeId};
use hasup_ha::operations::restart::{RestartStep, RollingRestart};
use hasup_ha::operations::{Operation, admit};
use hasup_ha::record::{HistoryEvent, OperatorGoals};
use hasup_store::WriteError;
use hasup_store::tables::releases::all_members_run_at_least;
use hasup_store::tables::{Command, ReplicatedState, StoredRecord, UnreadableRecord};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::errors::refusal_error;
use super::in_place::{InPlaceRestore, RestorePhase};
use super::update_lock::{UpdateRecord, updating_node};
use super::{Cluster, STORE_WRITE_TIMEOUT, member_name};
use crate::api::error::ApiError;

/// The first release that starts operations exclusively, and performs its steps of a rolling restart.
const OPERATIONS_RELEASE: [u32; 3] = [0, 18, 0];
/// The named records that [`blocking_operation`] reads.
const OPERATION_RECORDS: [&str; 3] = [InPlaceRestore::NAME, RestartRecord::NAME, UpdateRecord::NAME];
/// The time for which a removal or a rebuild waits before it is refused. A standby may be just about to stream again, and
/// a node that has just died still counts as reachable.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The unit of the random delay after a conflicting write.
const RETRY_DELAY_UNIT: Duration = Duration::from_millis(10);

/// The store's record of the latest rolling restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct RestartRecord(pub(crate) RollingRestart);

impl StoredRecord for RestartRecord {
    const NAME: &'static str = "rolling_restart";
}

/// Returns whether all members support atomic admission and the record of a rolling restart.
pub(crate) fn supports_operations(state: &ReplicatedState) -> bool {
    all_members_run_at_least(state, OPERATIONS_RELEASE)
}

/// Returns the cluster's epoch.
pub(crate) fn current_epoch(state: &ReplicatedState) -> ClusterEpoch {
    state.identity.as_ref().map_or(ClusterEpoch(0), |identity| identity.generation)
}

/// Returns the rolling restart that is running, with its current step.
pub(crate) fn running_restart(
    state: &ReplicatedState,
) -> Result<Option<(RollingRestart, RestartStep)>, UnreadableRecord> {
    let with_step = |RestartRecord(restart)| restart.step(current_epoch(state)).map(|step| (restart, step));
    Ok(state.record::<RestartRecord>()?.and_then(with_step))
}

/// Returns the status note about a rolling restart that is running. An unreadable record is reported as a problem.
pub(crate) fn restart_note(state: &ReplicatedState) -> Option<String> {
    let (restart, step) = running_restart(state).ok()??;
    Some(format!(
        "a rolling restart that was ordered on {} is at {}, step {} of {}",
        member_name(restart.ordered_on, state),
        member_name(step.node, state),
        restart.finished + 1,
        restart.steps.len()
    ))
}

/// Returns the operation that removes `node`.
pub(crate) fn removal_of(cluster: &Cluster, node: NodeId) -> Operation {
    match cluster.current_heartbeat_report(node) {
        Some(_) => Operation::Removal(node),
        None => Operation::LostNodeRemoval(node),
    }
}

/// Returns the running operation that keeps `request` from starting.
///
/// Fails if a record is unreadable whose operation could do so.
pub(crate) fn blocking_operation(
    cluster: &Cluster,
    state: &ReplicatedState,
    request: Operation,
) -> Result<Option<Operation>, UnreadableRecord> {
    let (goals, assignment, mut running) = (&state.goals, state.assignment.as_ref(), Vec::new());
    let restart = |(_, step): (RollingRestart, RestartStep)| Operation::RollingRestart {
        is_at_active_node: assignment.is_some_and(|it| it.node == step.node),
    };
    let restore = |it: InPlaceRestore| Operation::InPlaceRestore { is_committed: it.phase != RestorePhase::Preparing };
    // An unreadable record counts as the strictest form of its operation. No member has the id 0.
    let recorded = [
        (updating_node(state).map(|it| it.map(Operation::Update)), Operation::Update(NodeId(0))),
        (running_restart(state).map(|it| it.map(restart)), Operation::RollingRestart { is_at_active_node: false }),
        (
            InPlaceRestore::of(state).map(|it| it.filter(InPlaceRestore::is_running).map(restore)),
            Operation::InPlaceRestore { is_committed: false },
        ),
    ];
    for (found, strictest) in recorded {
        match found {
            Ok(operation) => running.extend(operation),
            Err(error) => admit(&[strictest], request).map_err(|_| error)?,
        }
    }
    let is_member = |node: &NodeId| state.members.contains_key(node);
    running.extend(goals.removing.iter().copied().filter(is_member).map(|node| removal_of(cluster, node)));
    running.extend(goals.rebuilding.iter().map(|data| data.node).filter(is_member).map(Operation::Rebuild));
    // The Raft leader drops the goal of a switchover only after the role has moved.
    let switchover =
        goals.switchover.as_ref().filter(|goal| assignment.is_some_and(|it| it.covers_generation(goal.from)));
    running.extend(switchover.map(|_| Operation::Switchover));
    Ok(admit(&running, request).err())
}

/// Describes a running operation in a clause.
pub(crate) fn describe_operation(operation: Operation, state: &ReplicatedState) -> String {
    let name = |node| member_name(node, state);
    match operation {
        Operation::Switchover => "the active role is moving".to_owned(),
        Operation::RollingRestart { .. } => "a rolling restart is running".to_owned(),
        Operation::Rebuild(node) => format!("{} is about to be rebuilt", name(node)),
        Operation::Removal(node) | Operation::LostNodeRemoval(node) => format!("{} is being removed", name(node)),
        Operation::Update(node) => format!("{} holds the update lock", name(node)),
        Operation::InPlaceRestore { .. } => "an in-place restore is running".to_owned(),
    }
}

/// Returns the refusal of a request that must wait for the `running` operation.
pub(crate) fn conflict_error(running: Operation, state: &ReplicatedState) -> ApiError {
    let advice = match running {
        Operation::Switchover => {
            "Wait until `hasup status` shows the next active node, or run `hasup switchover --cancel`"
        }
        Operation::RollingRestart { .. } => {
            "Wait until it has left `hasup status`, or run `hasup postgres restart --cancel`"
        }
        Operation::Update(_) => "`hasup updates` shows when the lock is free, or what must be repaired first",
        Operation::Rebuild(_)
        | Operation::Removal(_)
        | Operation::LostNodeRemoval(_)
        | Operation::InPlaceRestore { .. } => "Try again when `hasup status` shows that it has ended",
    };
    refusal_error(format!("Nothing was done, because {}. {advice}", describe_operation(running, state)))
}

/// Fails if a running operation keeps `request` from starting.
pub(crate) fn require_admission(
    cluster: &Cluster,
    state: &ReplicatedState,
    request: Operation,
) -> Result<(), ApiError> {
    blocking_operation(cluster, state, request)?.map_or(Ok(()), |running| Err(conflict_error(running, state)))
}

/// Admits `request` and writes the `command` that starts it, which sets the goals or a named record.
///
/// Once all members run 0.18.0, the write fails if another operation has started since the admission, which is repeated.
pub(crate) async fn start_operation(
    cluster: &Cluster,
    request: Operation,
    event: Option<HistoryEvent>,
    command: impl Fn(&ReplicatedState) -> Result<Command, ApiError>,
) -> Result<(), ApiError> {
    if require_admission(cluster, &cluster.store.state(), request).is_err() {
        // This replica may not have applied the end of that operation yet. Without a leader, the refusal stands.
        let _unconfirmed = cluster.store.read().await;
    }
    let (store, deadline) = (&cluster.store, Instant::now() + STORE_WRITE_TIMEOUT);
    loop {
        let state = store.state();
        require_admission(cluster, &state, request)?;
        let start = command(&state)?;
        let rewrites =
            if supports_operations(&state) { start.rewrite_others(&state, &OPERATION_RECORDS) } else { Vec::new() };
        let written = async {
            try_join_all(rewrites.into_iter().map(|rewrite| store.write(rewrite, None, STORE_WRITE_TIMEOUT))).await?;
            store.write(start, event.clone(), STORE_WRITE_TIMEOUT).await
        };
        match written.await {
            Err(WriteError::Conflict { .. }) if Instant::now() < deadline => {}
            written => return Ok(written.map(drop)?),
        }
        // Two simultaneous requests can fail each other.
        sleep(RETRY_DELAY_UNIT * u32::from(hasup_store::request_id().to_le_bytes()[0] % 16 + 1)).await;
        // With an outdated state, the next write fails.
        let _unconfirmed = store.read().await;
    }
}

/// Starts the removal or the rebuild of a member with the goals that `change` returns, unless it refuses.
pub(crate) async fn start_member_change(
    cluster: &Cluster,
    request: impl Fn() -> Operation,
    event: Option<HistoryEvent>,
    change: impl Fn(&ReplicatedState) -> Result<OperatorGoals, ApiError>,
) -> Result<(), ApiError> {
    let deadline = Instant::now() + MEMBER_CHANGE_TIMEOUT;
    let is_possible =
        |state: &ReplicatedState| require_admission(cluster, state, request()).is_ok() && change(state).is_ok();
    while !is_possible(&cluster.store.state()) && Instant::now() < deadline {
        sleep(MEMBER_CHANGE_TIMEOUT / 20).await;
    }
    start_operation(cluster, request(), event, |state| Ok(Command::set_goals(Some(state.goals.index), change(state)?)))
        .await
}
