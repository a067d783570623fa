//! The admission of operations: which ones are running according to the store, and the write that starts another.

pub(crate) mod registry;

use std::time::Duration;

use futures_util::future::try_join_all;
use hasup_api::error::ApiError;
use hasup_api::status::duration_millis;
use hasup_backup::catalog::{RestorePlan, format_utc};
use hasup_base::gate::Gate;
use hasup_base::sys::clock::wall_now;
use hasup_base::types::{ClusterEpoch, NodeId};
use hasup_ha::operations::in_place::{CopyState, RestorePhase};
use hasup_ha::operations::major_upgrade::MajorUpgrade;
use hasup_ha::operations::restart::{RestartStep, RollingRestart};
use hasup_ha::operations::update::UpdateRecord;
use hasup_ha::operations::{Operation, membership};
use hasup_ha::record::{HistoryEvent, OperatorGoals};
use hasup_store::WriteError;
use hasup_store::tables::releases::all_members_support;
use hasup_store::tables::{Command, ReplicatedState, StoredRecord, UnreadableRecord};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use self::registry::kind_of;
use super::errors::refusal_error;
use super::{Cluster, STORE_WRITE_TIMEOUT, member_name};

/// The time for which a removal or a rebuild waits before it is refused. A standby may be just about to stream again, and
/// a node that has just died still counts as reachable.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The unit of the random delay after a conflicting write.
const RETRY_DELAY_UNIT: Duration = Duration::from_millis(10);

/// The record of the latest in-place restore.
pub(crate) type InPlaceRestore = hasup_ha::operations::in_place::InPlaceRestore<RestorePlan>;

/// The store's record of the latest order of each kind of operation, for each node that it concerns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Orders(Vec<Order>);

impl StoredRecord for Orders {
    const NAME: &'static str = "operation_orders";
}

/// The origin of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Order {
    kind: String,
    node: Option<NodeId>,
    pub(crate) ordered_on: NodeId,
    /// The time in Unix seconds.
    pub(crate) at: u64,
}

impl Orders {
    /// Returns the orders. They only inform, so an unreadable record counts as empty.
    pub(crate) fn of(state: &ReplicatedState) -> Self {
        state.record().ok().flatten().unwrap_or_default()
    }

    pub(crate) fn find(&self, operation: Operation) -> Option<&Order> {
        let kind = kind_of(operation).name;
        self.0.iter().find(|order| order.kind == kind && order.node == operation.node())
    }

    /// Returns the command that records the order of `request` on the node `me`.
    fn record(state: &ReplicatedState, request: Operation, me: NodeId) -> Command {
        let kind = kind_of(request).name;
        let node = request.node();

        let mut orders = Self::of(state);
        let is_of_member = |order: &Order| order.node.is_none_or(|node| state.members.contains_key(&node));
        orders.0.retain(|order| is_of_member(order) && (order.kind != kind || order.node != node));
        orders.0.push(Order { kind: kind.to_owned(), node, ordered_on: me, at: wall_now().as_secs() });
        Command::set_record(state, Some(&orders))
    }
}

/// Returns the latest in-place restore, or `None` if none was ever requested.
pub(crate) fn latest_restore(state: &ReplicatedState) -> Result<Option<InPlaceRestore>, UnreadableRecord> {
    state.record()
}

/// Returns the latest major upgrade or check of one, or `None` if none was ever requested.
pub(crate) fn latest_upgrade(state: &ReplicatedState) -> Result<Option<MajorUpgrade>, UnreadableRecord> {
    state.record()
}

/// Returns the node that keeps the former major version, with its PostgreSQL stopped. An unreadable record has its own
/// warning, and names none.
pub(crate) fn held_back_node(state: &ReplicatedState) -> Option<NodeId> {
    latest_upgrade(state).ok()??.held_back()
}

/// Returns the lowest id for a restore, an upgrade or a roll-back that is requested now. Nodes keep one journal for all.
pub(crate) fn next_switch_id(state: &ReplicatedState) -> Result<u64, UnreadableRecord> {
    let after_restore = latest_restore(state)?.map_or(0, |restore| restore.id + 1);
    let after_upgrade = latest_upgrade(state)?.map_or(0, |upgrade| upgrade.next_id());
    Ok(wall_now().as_secs().max(after_restore).max(after_upgrade))
}

/// Describes the time, the LSN or the restore point to which `restore` takes the database back.
pub(crate) fn describe_stop(restore: &InPlaceRestore) -> String {
    restore.plan.point.as_ref().map_or_else(|| format_utc(restore.at_ms), ToString::to_string)
}

/// Describes the phase of `restore`, with the progress of each node's copy while they are prepared.
pub(crate) fn describe_restore_phase(restore: &InPlaceRestore, state: &ReplicatedState) -> String {
    let describe = |(node, copy): (&NodeId, &CopyState)| match (member_name(*node, state), copy) {
        (name, CopyState::Copying(percent)) => format!("{name} has copied {percent} % of the backup"),
        (name, CopyState::Replaying(segments)) => format!("{name} replays WAL segment {}", segments.max(&1)),
        (name, CopyState::Ready(_)) => format!("{name} is ready"),
    };

    match &restore.phase {
        RestorePhase::Preparing => restore.copies.iter().map(describe).collect::<Vec<_>>().join("; "),
        RestorePhase::Abandoned(why) => why.clone(),
        RestorePhase::Switching => "the nodes switch to their copies".to_owned(),
        RestorePhase::Promoting => "the restored database is promoted".to_owned(),
        RestorePhase::Done => "the restored database is in service".to_owned(),
    }
}

/// Returns the member that holds the update lock.
pub(crate) fn updating_node(state: &ReplicatedState) -> Result<Option<NodeId>, UnreadableRecord> {
    let lock = state.record::<UpdateRecord>()?.and_then(|record| record.lock);
    Ok(lock.map(|lock| lock.node).filter(|node| state.members.contains_key(node)))
}

/// Returns the cluster's epoch.
pub(crate) fn current_epoch(state: &ReplicatedState) -> ClusterEpoch {
    state.identity.as_ref().map_or(ClusterEpoch(0), |identity| identity.generation)
}

/// Returns the rolling restart that is running, with its current step.
pub(crate) fn running_restart(
    state: &ReplicatedState,
) -> Result<Option<(RollingRestart, RestartStep)>, UnreadableRecord> {
    let with_step = |restart: RollingRestart| restart.step(current_epoch(state)).map(|step| (restart, step));
    Ok(state.record::<RollingRestart>()?.and_then(with_step))
}

/// Returns the operation that removes `node`.
pub(crate) fn removal_of(cluster: &Cluster, node: NodeId) -> Operation {
    membership::removal(node, cluster.current_heartbeat_report(node).is_some())
}

/// Returns the running operation that keeps `request` from starting.
///
/// Fails if a record is unreadable whose operation could do so.
pub(crate) fn blocking_operation(
    cluster: &Cluster,
    state: &ReplicatedState,
    request: Operation,
) -> Result<Option<Operation>, UnreadableRecord> {
    registry::find_blocker(state, request, &|node| cluster.current_heartbeat_report(node).is_some())
}

/// Describes a running operation in a clause.
pub(crate) fn describe_operation(operation: Operation, state: &ReplicatedState) -> String {
    let node = operation.node().map(|node| member_name(node, state)).unwrap_or_default();
    (kind_of(operation).clause)(&node)
}

/// Returns the refusal of a request that must wait for the `running` operation.
pub(crate) fn conflict_error(running: Operation, state: &ReplicatedState) -> ApiError {
    let advice = kind_of(running).advice;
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
        let mut rewrites = Vec::new();
        if all_members_support(&state, Gate::Operations) {
            rewrites = start.rewrite_others(&state, &registry::record_names());
            rewrites.push(Orders::record(&state, request, cluster.local_node.me));
        }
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
    let event = event.map(|event| HistoryEvent { at_ms: duration_millis(wall_now()), ..event });
    start_operation(cluster, request(), event, |state| Ok(Command::set_goals(Some(state.goals.index), change(state)?)))
        .await
}
