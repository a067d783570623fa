//! Grants the update lock to this node's machine, and releases it once the node is healthy again.
//!
//! The daemon never installs or reboots anything. Root's `hasup updates run` and `hasup reboot` do, and poll the daemon
//! until the lock is theirs. Each poll decides afresh and takes one step, so no state is kept between two of them.

mod obstacles;

use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::{ActionResponse, ApiResponse};
use hasup_api::status::NodeStatus;
use hasup_api::status::Status;
use hasup_api::updates::{DROP_IN, UpdateLockProgress, UpdatePurpose, UpdatesRequest};
use hasup_base::gate::Gate;
use hasup_base::sys::clock::{boot_id, boot_now, wall_now};
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::sys::optional;
use hasup_base::types::{BootId, BootTime, NodeId};
use hasup_ha::operations::Operation;
use hasup_ha::operations::update::{Obstacle, Requester, UpdateRecord, UpdateStep, WorkReport};
use hasup_ha::record::{DecisionExplanation, EventKind, HistoryEvent, Member};
use hasup_store::tables::{Command, ReplicatedState, releases};
use tokio::sync::watch;

use self::obstacles::{cluster_obstacle, node_problem};
use crate::cluster::errors::{ApiResult, refusal_error};
use crate::cluster::operations::{blocking_operation, describe_operation, start_operation};
use crate::cluster::replicas::is_replica;
use crate::cluster::site::has_receiver;
use crate::cluster::zones::commits_depend_on;
use crate::cluster::{Cluster, member_name};
use crate::links::declared_health::SwitchoverRequirement;
use crate::links::files::held_deletion_message;
use crate::links::pool::records::PoolReports;
use crate::links::switchover::slot_copies::SlotCopies;
use crate::links::switchover::{SwitchoverCoordinator, SwitchoverReadiness};

/// The interval at which the holder checks whether it can release the lock.
const RELEASE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which the holder must be healthy. It exceeds the age of the reports from which health is judged.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The settle time of a node with declared services or a pool, whose failures are reported only after up to 15 s.
const SETTLE_TIME_WITH_SERVICES: Duration = Duration::from_secs(20);
/// The maximum length of the description of a failure, which becomes part of a warning.
const FAILURE_BYTES_MAX: usize = 1000;

/// Handles the requests about the update lock, and releases the lock of this node.
pub(crate) struct UpdateCoordinator {
    cluster: Arc<Cluster>,
    switchovers: Arc<SwitchoverCoordinator>,
    status: watch::Receiver<Arc<Status>>,
    boot: BootId,
}

impl UpdateCoordinator {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        switchovers: &Arc<SwitchoverCoordinator>,
        status: &watch::Receiver<Arc<Status>>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            switchovers: Arc::clone(switchovers),
            status: status.clone(),
            boot: boot_id(),
        }
    }

    pub(super) async fn handle(&self, request: UpdatesRequest) -> ApiResult {
        self.member_status()?;
        let state = self.cluster.store.read().await.map_err(|_| {
            ApiError::new(ErrorCode::NoMajority, "This node reaches no majority of the voters. Nothing was done")
        })?;
        if !releases::all_members_support(&state, Gate::UpdateLock) {
            return Err(refusal_error(format!(
                "The update lock needs hasup {} on all nodes. Nothing was done. Upgrade them first",
                Gate::UpdateLock.release()
            )));
        }
        let record = state.record::<UpdateRecord>()?;
        let record = record.unwrap_or_default();
        let (me, name) = (self.cluster.local_node.me, &self.cluster.local_node.name);
        match request {
            UpdatesRequest::Set(body) => {
                let verb = if body.enabled { "take" } else { "no longer take" };
                let step = format!("unattended upgrades on {name} {verb} the update lock");
                let fact = "an operator changed how the node is updated".to_owned();
                let event = self.cluster.setting_change_event(EventKind::MemberChanged, vec![fact], step.clone());
                let change = |record: &mut UpdateRecord| {
                    if body.enabled {
                        record.enabled.insert(me);
                    } else {
                        record.enabled.remove(&me);
                        record.waiting.retain(|it| it.node != me);
                    }
                };
                let changed = record.enabled.contains(&me) != body.enabled;
                self.change(&record, event, change).await?;
                Ok(ActionResponse::outcome(changed, format!("From now on, {step}")))
            }
            UpdatesRequest::Acquire(body) => {
                Ok(ApiResponse::UpdateLock(self.acquire(&state, &record, body.purpose).await?))
            }
            UpdatesRequest::Finish(report) => {
                if report.failure.as_ref().is_some_and(|failure| failure.len() > FAILURE_BYTES_MAX) {
                    let text = format!("`failure` is longer than {FAILURE_BYTES_MAX} bytes. Nothing was done");
                    return Err(ApiError::new(ErrorCode::TooLarge, text));
                }
                let report = WorkReport::from(report);
                self.change(&record, None, |record| record.finish(me, &report)).await?;
                Ok(ActionResponse::response(format!("The end of the {} is recorded", report.purpose.noun())))
            }
            UpdatesRequest::Release => {
                let Some(lock) = &record.lock else {
                    return Ok(ActionResponse::unchanged("No node holds the update lock. Nothing was changed"));
                };
                let holder = member_name(lock.node, &state);
                let step = format!("the update lock of {holder} is released");
                let fact = "an operator released the lock".to_owned();
                let event = self.cluster.setting_change_event(EventKind::MemberChanged, vec![fact], step);
                // Another node may take the lock meanwhile, and must not lose it.
                let release = |record: &mut UpdateRecord| drop(record.lock.take_if(|held| held.node == lock.node));
                self.change(&record, event, release).await?;
                Ok(ActionResponse::response(format!("{holder} no longer holds the update lock")))
            }
        }
    }

    /// Returns this node's status if it is current, and if no other machine can be running under this node's name.
    fn member_status(&self) -> Result<Arc<Status>, ApiError> {
        let status = Arc::clone(&self.status.borrow());
        if let Some(notice) = &status.not_a_member {
            return Err(refusal_error(format!("This node cannot use the update lock. Nothing was done. {notice}")));
        }
        let is_stale = status.with_staleness_at(boot_now()).stale_ms.is_some();
        if status.nodes.is_empty() || status.is_elsewhere || is_stale || self.cluster.is_shutting_down() {
            let text = "This node is starting, stopping or changing its address. Nothing was done. Try again";
            return Err(ApiError::new(ErrorCode::Unavailable, text));
        }
        Ok(status)
    }

    fn requester(&self) -> Requester {
        Requester { node: self.cluster.local_node.me, boot: self.boot, now: wall_now().as_secs() }
    }

    fn event(&self, kind: EventKind, fact: String, step: String) -> HistoryEvent {
        let why = DecisionExplanation { facts: vec![fact], rule: "one node is updated at a time".to_owned(), step };
        self.cluster.new_history_event(kind, self.cluster.current_generation(), why)
    }

    /// Applies `change` to the record, unless it has no effect on `known`. Fails with a conflict if another change has
    /// made it ineffective, so that `event` is never recorded in vain.
    async fn change(
        &self,
        known: &UpdateRecord,
        event: Option<HistoryEvent>,
        change: impl Fn(&mut UpdateRecord),
    ) -> Result<(), ApiError> {
        let changed = |old: &UpdateRecord| {
            let mut new = old.clone();
            change(&mut new);
            (new != *old).then_some(new)
        };
        if changed(known).is_none() {
            return Ok(());
        }
        let conflict = || ApiError::new(ErrorCode::Conflict, "The update lock has changed meanwhile. Try again");
        let apply = |stored: Option<UpdateRecord>| changed(&stored.unwrap_or_default()).map(Some).ok_or_else(conflict);
        self.cluster.update_record(apply, event).await
    }

    /// Takes one step: waits, takes the lock, hands over the active role, or lets the work start.
    async fn acquire(
        &self,
        state: &ReplicatedState,
        record: &UpdateRecord,
        purpose: UpdatePurpose,
    ) -> Result<UpdateLockProgress, ApiError> {
        let (by, name) = (self.requester(), &self.cluster.local_node.name);
        let held = record.lock_of(by.node);
        let wait = |reason: &str, is_holder| Ok(UpdateLockProgress { waiting_for: Some(reason.to_owned()), is_holder });
        let is_active = state.assignment.as_ref().is_some_and(|assignment| assignment.node == by.node);
        let is_other_data_node = |member: &Member| member.id != by.node && member.capabilities().holds_data;
        let hands_over = is_active && state.members.values().any(|it| is_other_data_node(it));

        let slots = if hands_over { self.switchovers.query_slot_copies().await } else { SlotCopies::default() };

        // A node's own problem keeps neither its reboot nor its unfinished work from going on, as those may cure it.
        let needs_own_health = purpose == UpdatePurpose::Upgrade && held.is_none();
        let status = self.member_status()?;
        let obstacle = store_obstacle(&self.cluster, state, by.node)
            .or_else(|| cluster_obstacle(&status, needs_own_health, |node| self.cluster.readiness_of(node)))
            .or_else(|| zone_obstacle(&self.cluster, state, by.node))
            .or_else(|| other_pools_obstacle(state, &status, by.node))
            .or_else(|| hands_over.then(|| self.switchover_obstacle(&slots)).flatten());
        if let Some(obstacle) = obstacle {
            self.change(record, None, |record| record.wait(by, purpose, obstacle.clone())).await?;
            return wait(&obstacle.reason, held.is_some());
        }
        let fact = format!("{name} is due for a {}", purpose.noun());
        let next = record.next_step(by, purpose, hands_over);
        if next == UpdateStep::TakeLock {
            let step = format!("{name} takes the update lock");
            let event = held.is_none().then(|| self.event(EventKind::MemberChanged, fact, step));
            let take = |state: &ReplicatedState| {
                let mut record = state.record::<UpdateRecord>()?.unwrap_or_default();
                record.take(by, purpose);
                Ok(Command::set_record(state, Some(&record)))
            };
            match start_operation(&self.cluster, Operation::Update(by.node), event, take).await {
                // The next request names the operation that has started meanwhile.
                Err(error) if error.code == ErrorCode::Refused => {
                    return wait("another operation has started", held.is_some());
                }
                taken => taken?,
            }
            // The cluster may have changed before the write, so only the next request can let the work start.
            return wait("the lock is being confirmed", true);
        }
        if next == UpdateStep::HandOver {
            let role = if status.receiver().is_some() { "the receiver's role" } else { "the active role" };
            let event = self.event(EventKind::SwitchoverOrdered, fact, format!("{name} hands over {role}"));
            self.switchovers.request_automatic_switchover(event, SwitchoverRequirement::All, &slots).await?;
            return wait("the active role is moving", true);
        }
        // The status can be a round older than the store, and must describe the same active node.
        if state.assignment.as_ref().is_some_and(|it| it.generation != status.cluster.generation) {
            return wait("the active role is moving", true);
        }
        self.change(record, None, |record| record.end_wait(by.node, purpose)).await?;
        Ok(UpdateLockProgress { waiting_for: None, is_holder: true })
    }

    fn switchover_obstacle(&self, slots: &SlotCopies) -> Option<Obstacle> {
        if held_deletion_message(&self.status.borrow().mirrored).is_some() {
            return Some(Obstacle::problem("a deletion in a mirrored directory awaits confirmation"));
        }
        let why = match self.switchovers.check_switchover_readiness(None, SwitchoverRequirement::All, slots) {
            Ok(SwitchoverReadiness::Ready { .. } | SwitchoverReadiness::AlreadyActive(_)) => return None,
            Ok(SwitchoverReadiness::Unchecked(_)) => return Some(Obstacle::routine("a standby is checking itself")),
            Ok(SwitchoverReadiness::NotYet(why) | SwitchoverReadiness::AwaitsSlotCopy(why)) => why,
            Err(error) => error.message,
        };
        let cause = why.split_once(". ").map_or(why.as_str(), |(first_sentence, _)| first_sentence);
        Some(Obstacle::problem(format!("the active role cannot move ({cause})")))
    }

    /// Notices this machine's reboot, releases this node's lock once the node is healthy, and frees the lock of a
    /// removed node. Runs until the node stops.
    pub(crate) async fn release_lock_when_healthy(self: Arc<Self>) {
        let mut healthy_since = None;
        // Only a hook from before this start counts. `hasup updates enable` records a later one itself.
        let mut has_unrecorded_hook = has_hook().await;
        loop {
            sleep_at_least(RELEASE_CHECK_INTERVAL).await;
            if has_unrecorded_hook {
                match self.record_hook().await {
                    Ok(()) => has_unrecorded_hook = false,
                    Err(error) => tracing::debug!(%error, "could not record the hook for updates, retrying"),
                }
            }
            if let Err(error) = self.maintain_record(&mut healthy_since).await {
                tracing::debug!(%error, "could not maintain the update lock, retrying");
            }
        }
    }

    /// Records that this machine's upgrades take the lock. A node that rejoins keeps its hook, but has a new id.
    async fn record_hook(&self) -> Result<(), ApiError> {
        self.member_status()?;
        // Without a record, this cluster never used the lock, and the hook belongs to another node of the machine.
        let Some(record) = self.cluster.store.read().await?.record::<UpdateRecord>()? else { return Ok(()) };
        if !has_hook().await {
            return Ok(());
        }
        self.change(&record, None, |record| record.enabled.extend([self.cluster.local_node.me])).await
    }

    async fn maintain_record(&self, healthy_since: &mut Option<BootTime>) -> Result<(), ApiError> {
        let since = healthy_since.take();
        let state = self.cluster.store.state();
        // The status reports a record that cannot be read.
        let Ok(Some(record)) = state.record::<UpdateRecord>() else { return Ok(()) };
        let (by, status) = (self.requester(), self.member_status()?);
        // Ids are never reused. A higher one belongs to a member that this replica does not know yet.
        let is_member = |node: NodeId| state.members.contains_key(&node) || node >= state.next_node_id;
        let event = record.lock.as_ref().filter(|lock| !is_member(lock.node)).map(|_| {
            let fact = "the holder of the update lock is no member any more".to_owned();
            self.event(EventKind::MemberChanged, fact, "the update lock is released".to_owned())
        });
        self.change(&record, event, |record| record.retain_members(is_member)).await?;
        self.change(&record, None, |record| record.note_boot(by)).await?;
        // No other node has to wait for a replica to come back.
        let is_lost_replica = |node| is_replica(&state, node) && self.cluster.current_heartbeat_report(node).is_none();
        if status.assigned() == Some(&status.me)
            && let Some(lock) = record.lock.as_ref().filter(|it| is_lost_replica(it.node))
        {
            let fact = format!("the replica {} is unreachable", member_name(lock.node, &state));
            let event = self.event(EventKind::MemberChanged, fact, "the update lock is released".to_owned());
            self.change(&record, Some(event), |record| drop(record.lock.take_if(|it| it.node == lock.node))).await?;
        }

        let Some(lock) = record.releasable_lock_of(by.node) else {
            return Ok(());
        };
        let readiness = self.cluster.readiness_of(by.node);
        let is_unwell =
            |own: &NodeStatus| !own.capabilities().is_replica() && node_problem(&status, own, &readiness).is_some();
        if status.node(&status.me).is_none_or(is_unwell) {
            return Ok(());
        }
        let now = boot_now();
        let settle_time =
            if status.services.is_empty() && status.pool.is_none() { SETTLE_TIME } else { SETTLE_TIME_WITH_SERVICES };
        if now.since(*healthy_since.insert(since.unwrap_or(now))) < settle_time {
            return Ok(());
        }
        let fact = format!("{} is healthy after its {}", status.me, lock.purpose.noun());
        let event = self.event(EventKind::MemberChanged, fact, format!("{} releases the update lock", status.me));
        self.change(&record, Some(event), |record| drop(record.lock.take_if(|held| held == lock))).await
    }
}

/// Returns whether this machine is known to have the hook of `hasup updates enable`.
async fn has_hook() -> bool {
    matches!(tokio::task::spawn_blocking(|| optional::exists(DROP_IN)).await, Ok(Ok(true)))
}

/// Returns the reason in the store why the node `me` cannot be updated now.
fn store_obstacle(cluster: &Cluster, state: &ReplicatedState, me: NodeId) -> Option<Obstacle> {
    match blocking_operation(cluster, state, Operation::Update(me)) {
        Ok(None) => {}
        Ok(Some(
            running @ (Operation::Update(_) | Operation::RollingRestart { .. } | Operation::InPlaceRestore { .. }),
        )) => {
            return Some(Obstacle::routine(describe_operation(running, state)));
        }
        Ok(Some(running)) => return Some(Obstacle::problem(describe_operation(running, state))),
        Err(error) => return Some(Obstacle::problem(error.to_string())),
    }
    let Some(assignment) = state.assignment.as_ref().filter(|it| it.opened && state.goals.switchover.is_none()) else {
        return Some(Obstacle::problem("the active role is moving"));
    };
    // In a cluster of two nodes, the only vote follows the active role a moment later.
    let holds_only_vote = assignment.node != me && assignment.voter_sets.iter().any(|set| set.iter().eq([&me]));
    (holds_only_vote || assignment.voter_sets.len() > 1).then(|| Obstacle::problem("the voters are changing"))
}

/// Returns the obstacle that no commit could reach a second zone while `me` is away.
fn zone_obstacle(cluster: &Cluster, state: &ReplicatedState, me: NodeId) -> Option<Obstacle> {
    (!has_receiver(state) && commits_depend_on(cluster, state, me)).then(|| {
        Obstacle::problem(format!("without {}, writes would wait (durability=two_zones)", member_name(me, state)))
    })
}

/// Returns the obstacle that the pool of a node other than `me` has a problem. The status has only this node's pool.
fn other_pools_obstacle(state: &ReplicatedState, status: &Status, me: NodeId) -> Option<Obstacle> {
    status.pool.as_ref().filter(|pool| pool.enabled)?;
    let reports = match state.record::<PoolReports>() {
        Ok(reports) => reports?,
        Err(error) => return Some(Obstacle::problem(error.to_string())),
    };
    let node = reports
        .node_problems
        .into_keys()
        .find(|node| *node != me && state.members.contains_key(node) && !is_replica(state, *node))?;
    Some(Obstacle::problem(format!("the pool on {} has a problem", member_name(node, state))))
}
