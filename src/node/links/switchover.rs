//! Switchovers: collecting the facts from which [`hasup_ha::switchover`] decides; ordering the switchover; and waiting
//! for the new active node. At a site that does not write, a switchover moves the receiver in the same way.

mod refusal;
pub(crate) mod slot_copies;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::ActionResponse;
use hasup_api::site::reword_for_receiver;
use hasup_base::types::{Generation, NodeId};
use hasup_files::DirectoryStatus;
use hasup_ha::guards::Strictness;
use hasup_ha::heartbeat::NodeReport;
use hasup_ha::operations::Operation;
use hasup_ha::record::{DecisionExplanation, EventKind, HistoryEvent, Member, OperatorGoals, SwitchoverGoal};
use hasup_ha::state::NodeState;
use hasup_ha::switchover::{
    DeclaredItems, SwitchoverBlocker, SwitchoverDecision, SwitchoverMember, SwitchoverRequest, SwitchoverView,
    candidates, decide_switchover,
};
use hasup_ha::timing::ProtocolTiming;
use hasup_store::tables::{Command, ReplicatedState};
use tokio::time::{Instant, sleep, timeout_at};

use self::refusal::{RefusalDetails, describe_blocker};
use self::slot_copies::SlotCopies;
use super::declared_health::{DeclaredItemHealthMonitor, SwitchoverRequirement};
use super::files::held_deletion_message;
use super::mirror_status::{MirrorStatusCache, describe_lacking_files, ignore_later_files};
use super::service_stop::SERVICES_STOP_TIMEOUT;
use crate::cluster::errors::{ApiResult, refusal_error};
use crate::cluster::event_details::with_chosen_target;
use crate::cluster::link_check::blocked_members;
use crate::cluster::major_upgrade::require_not_held_back;
use crate::cluster::operations::{conflict_error, start_operation, updating_node};
use crate::cluster::pause::require_not_paused;
use crate::cluster::zones::lacks_second_zone;
use crate::cluster::{Cluster, find_member, member_name, site};
use crate::database::user_slots::UserSlotSync;

/// Timeout for a requested switchover, after which the response advises checking the status.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(70);
/// Timeout for a standby to become ready before a switchover. A node that was active until just now needs a few seconds
/// to stream.
const STANDBY_READY_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for a standby to finish its first checks of itself, which follow each start.
const STANDBY_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a standby to complete its copies of logical slots. PostgreSQL's slot sync worker sleeps for up to 30 s,
/// and a consumer may confirm changes only every 10 s.
const SLOT_COPY_TIMEOUT: Duration = Duration::from_secs(45);
const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time after the scan in which a replica that is not equal gets to report that it cannot write the last changes. A
/// directory that is written constantly is never equal, so the switchover does not wait longer for that.
const REPLICA_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const FILES_POLL_INTERVAL: Duration = Duration::from_millis(100);
const NO_SECOND_ZONE: &str = "No standby outside the active node's zone streams, so writes would wait after a switchover \
    too (durability=two_zones). Nothing was done. Repair such a standby, or run `hasup options set durability=two_nodes`";

/// A switchover as its caller asks for it.
#[derive(Debug, Clone, Copy)]
struct SwitchoverOrder<'a> {
    /// The name of the target, if any.
    to: Option<&'a str>,
    demand: SwitchoverRequirement<'a>,
    strictness: Strictness,
    /// The strictness that applies once the wait for a standby that meets `strictness` has timed out.
    fallback: Option<Strictness>,
    /// See [`SwitchoverRequest::awaits_preferred`].
    awaits_preferred: bool,
}

impl<'a> SwitchoverOrder<'a> {
    fn new(to: Option<&'a str>, demand: SwitchoverRequirement<'a>) -> Self {
        let strictness = match demand {
            SwitchoverRequirement::All => Strictness::Full,
            SwitchoverRequirement::Service(_) => Strictness::Urgent,
            SwitchoverRequirement::Nothing => Strictness::Forced,
        };
        Self { to, demand, strictness, fallback: None, awaits_preferred: false }
    }

    /// Replaces the strictness with the fallback. Returns false if no fallback is left.
    fn fall_back(&mut self) -> bool {
        let Some(fallback) = self.fallback.take() else { return false };
        self.strictness = fallback;
        true
    }
}

/// Checks whether a switchover is possible, orders it, and waits for its outcome.
pub(crate) struct SwitchoverCoordinator {
    cluster: Arc<Cluster>,
    user_slots: Arc<UserSlotSync>,
    declared_health: Arc<DeclaredItemHealthMonitor>,
    mirror_status: Arc<MirrorStatusCache>,
}

impl SwitchoverCoordinator {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        user_slots: &Arc<UserSlotSync>,
        declared_health: &Arc<DeclaredItemHealthMonitor>,
        mirror_status: &Arc<MirrorStatusCache>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            user_slots: Arc::clone(user_slots),
            declared_health: Arc::clone(declared_health),
            mirror_status: Arc::clone(mirror_status),
        }
    }

    /// Performs a switchover: sets the goal once a standby is ready, then waits until a later generation is established
    /// or the goal is dropped.
    pub(crate) async fn perform_switchover(&self, to: Option<String>, demand: SwitchoverRequirement<'_>) -> ApiResult {
        self.perform(SwitchoverOrder::new(to.as_deref(), demand)).await
    }

    /// Performs the switchover of a rolling restart, which no setting that waits for a restart holds up.
    ///
    /// A restart that `applies_setting` may be the repair of an obstacle. If no standby becomes ready in time, it takes
    /// the best one that can take over and has the declared items.
    pub(crate) async fn perform_switchover_for_restart(&self, applies_setting: bool) -> ApiResult {
        let order = SwitchoverOrder::new(None, SwitchoverRequirement::All);
        let fallback = applies_setting.then_some(Strictness::Forced);
        self.perform(SwitchoverOrder { strictness: Strictness::Restart, fallback, ..order }).await
    }

    /// Queries the logical slots that a planned switchover must not lose, and the standbys' copies of them.
    pub(crate) async fn query_slot_copies(&self) -> SlotCopies {
        SlotCopies::query(&self.cluster, &self.user_slots).await
    }

    /// Returns whether this site has a receiver in place of an active node.
    fn has_receiver(&self) -> bool {
        site::has_receiver(&self.cluster.store.state())
    }

    /// Returns the word for the assigned node's role that completes "NODE is".
    fn role_word(&self) -> &'static str {
        if self.has_receiver() { "the receiver" } else { "active" }
    }

    async fn perform(&self, mut order: SwitchoverOrder<'_>) -> ApiResult {
        let began = Instant::now();
        let mut rounds = self.cluster.signals.rounds.subscribe();
        let mut is_current = false;
        let cause =
            if order.strictness == Strictness::Restart { "a rolling restart needed" } else { "an operator ordered" };
        let is_forced = order.strictness == Strictness::Forced;
        let mut slots = if is_forced { SlotCopies::default() } else { self.query_slot_copies().await };
        let (mut from, mut holder, mut target) = loop {
            let awaits_preferred = began.elapsed() < STANDBY_READY_TIMEOUT;
            // The cached statuses of the mirrored directories are seconds old. Current ones are checked below.
            let was_late = self.has_late_heartbeat();
            let readiness = self.decide(SwitchoverOrder { awaits_preferred, ..order }, &[], &slots);
            let is_blocked = matches!(readiness, Err(_) | Ok(SwitchoverReadiness::NotYet(_)));
            if is_blocked && (was_late || self.has_late_heartbeat()) && began.elapsed() < SLOT_COPY_TIMEOUT {
                sleep(self.cluster.lease_timing().heartbeat_interval).await;
                continue;
            }

            let (why, patience) = match readiness? {
                SwitchoverReadiness::Ready { from, holder, to } => break (from, holder, to),
                // This node's copy of the assignment may be outdated.
                SwitchoverReadiness::AlreadyActive(_) if !is_current => {
                    self.cluster.store.read().await?;
                    is_current = true;
                    continue;
                }
                SwitchoverReadiness::AlreadyActive(name) => {
                    return Ok(ActionResponse::unchanged(format!("{name} is {} already", self.role_word())));
                }
                // The standby may still be recovering from the previous switchover.
                SwitchoverReadiness::NotYet(why) => (why, STANDBY_READY_TIMEOUT),
                SwitchoverReadiness::Unchecked(why) => (why, STANDBY_CHECK_TIMEOUT),
                SwitchoverReadiness::AwaitsSlotCopy(why) => (why, SLOT_COPY_TIMEOUT),
            };
            // A round may have ended during the query of the slots, and would then win against the timeout.
            let may_retry = began.elapsed() < patience
                && matches!(timeout_at(began + patience, rounds.changed()).await, Ok(Ok(())));
            if !may_retry && !order.fall_back() {
                return Err(refusal_error(why));
            }
            if slots.may_have_slots() {
                sleep(SLOT_POLL_INTERVAL).await;
                slots = self.query_slot_copies().await;
            }
        };
        if holder.is_some() && matches!(order.demand, SwitchoverRequirement::All) && !self.has_receiver() {
            (from, holder, target) = self.wait_for_target_with_all_files(order, &slots).await?;
        }

        let chosen = target.filter(|_| order.to.is_none());
        let why = DecisionExplanation {
            facts: vec![format!("{cause} a switchover{}", order.to.map(|to| format!(" to {to}")).unwrap_or_default())],
            rule: "an operator's order".to_owned(),
            step: format!(
                "the {} hands its role over and ends generation {from}",
                if self.has_receiver() { "receiver" } else { "active node" }
            ),
        };
        let event = self.cluster.new_history_event(EventKind::SwitchoverOrdered, from, why);
        let event = with_chosen_target(&self.cluster, event, chosen);
        let goal = SwitchoverGoal { from, to: target };
        let ordered =
            |goals: &OperatorGoals| OperatorGoals { switchover: Some(goal.clone()), planned: None, ..goals.clone() };
        if holder.is_some() {
            let command =
                |state: &ReplicatedState| Ok(Command::set_goals(Some(state.goals.index), ordered(&state.goals)));
            start_operation(&self.cluster, Operation::Switchover, Some(event), command).await?;
        } else {
            // Choosing the next active node is part of a failover, which waits for no operation.
            self.cluster.update_cluster_goals(Some(event), ordered).await?;
        }
        let (node, generation) = tokio::select! {
            done = self.wait_for_handover(from) => done?,
            done = self.wait_for_successor_heartbeat(from, holder) => done,
        };
        let name = member_name(node, &self.cluster.store.state());
        let role = self.role_word();
        if target.map_or(Some(node) != holder, |target| target == node) {
            return Ok(ActionResponse::response(format!("{name} is {role} under generation {generation}")));
        }
        Err(refusal_error(format!(
            "The switchover ended on another node than ordered: {name} is {role} under generation {generation}. The \
             cluster works. `hasup history` shows why; then try again"
        )))
    }

    /// Has the active node scan its mirrored directories, and waits briefly for a target that has all their files.
    /// Returns the fields of [`SwitchoverReadiness::Ready`].
    async fn wait_for_target_with_all_files(
        &self,
        mut order: SwitchoverOrder<'_>,
        slots: &SlotCopies,
    ) -> Result<(Generation, Option<NodeId>, Option<NodeId>), ApiError> {
        // Services are still running, so the scan and the wait cause no downtime.
        let mut files = self.mirror_status.query_for_switchover(true).await;
        let scanned_at = Instant::now();
        loop {
            if let Some(why) = held_deletion_message(&files) {
                return Err(refusal_error(why));
            }

            let is_awaited = |one: &DirectoryStatus| !one.equal && order.to.is_none_or(|to| to == one.node);
            if !files.iter().any(is_awaited) || scanned_at.elapsed() >= REPLICA_REPORT_TIMEOUT {
                match self.decide(order, &files, slots)? {
                    SwitchoverReadiness::Ready { from, holder, to } => return Ok((from, holder, to)),
                    SwitchoverReadiness::AlreadyActive(name) => {
                        return Err(refusal_error(format!("{name} has become active meanwhile. Nothing was done")));
                    }
                    SwitchoverReadiness::NotYet(why)
                    | SwitchoverReadiness::Unchecked(why)
                    | SwitchoverReadiness::AwaitsSlotCopy(why) => {
                        if scanned_at.elapsed() >= STANDBY_READY_TIMEOUT && !order.fall_back() {
                            return Err(refusal_error(why));
                        }
                    }
                }
            }

            sleep(FILES_POLL_INTERVAL).await;
            let earlier = std::mem::replace(&mut files, self.mirror_status.query_for_switchover(false).await);
            ignore_later_files(&mut files, &earlier);
        }
    }

    /// Requests a switchover to any standby that is ready now, meets `demand` and has copies of the `slots`. `event`
    /// records the reason.
    pub(crate) async fn request_automatic_switchover(
        &self,
        event: HistoryEvent,
        demand: SwitchoverRequirement<'_>,
        slots: &SlotCopies,
    ) -> Result<(), ApiError> {
        let goal = self.automatic_goal(demand, slots)?;
        let event = with_chosen_target(&self.cluster, event, goal.to);
        let ordered = |goals: &OperatorGoals| OperatorGoals { switchover: Some(goal.clone()), ..goals.clone() };
        Ok(self.cluster.update_cluster_goals(Some(event), ordered).await?)
    }

    /// Requests a switchover to any standby that is ready now, unless a running operation would keep an operator's
    /// switchover from starting. `event` records the reason.
    pub(crate) async fn request_admitted_switchover(&self, event: HistoryEvent) -> Result<(), ApiError> {
        // The active node fails its clients, so no logical slot holds up this switchover, as in a failover.
        let goal = self.automatic_goal(SwitchoverRequirement::All, &SlotCopies::default())?;
        let event = with_chosen_target(&self.cluster, event, goal.to);
        let ordered = |goals: &OperatorGoals| OperatorGoals { switchover: Some(goal.clone()), ..goals.clone() };
        let command = |state: &ReplicatedState| Ok(Command::set_goals(Some(state.goals.index), ordered(&state.goals)));
        start_operation(&self.cluster, Operation::Switchover, Some(event), command).await
    }

    /// Returns the goal of a switchover to any standby that is ready now and meets `demand`.
    fn automatic_goal(
        &self,
        demand: SwitchoverRequirement<'_>,
        slots: &SlotCopies,
    ) -> Result<SwitchoverGoal, ApiError> {
        let (from, to) = match self.check_switchover_readiness(None, demand, slots)? {
            SwitchoverReadiness::Ready { from, to, .. } => (from, to),
            SwitchoverReadiness::NotYet(why)
            | SwitchoverReadiness::Unchecked(why)
            | SwitchoverReadiness::AwaitsSlotCopy(why) => return Err(refusal_error(why)),
            SwitchoverReadiness::AlreadyActive(_) => {
                return Err(refusal_error("No standby can take the role over now"));
            }
        };
        Ok(SwitchoverGoal { from, to })
    }

    /// Checks whether a switchover to the named node, or to any node, can start now. Returns an error if waiting cannot
    /// help.
    pub(crate) fn check_switchover_readiness(
        &self,
        to: Option<&str>,
        demand: SwitchoverRequirement<'_>,
        slots: &SlotCopies,
    ) -> Result<SwitchoverReadiness, ApiError> {
        let files = match demand {
            SwitchoverRequirement::All => self.mirror_status.statuses_for_switchover(),
            SwitchoverRequirement::Nothing | SwitchoverRequirement::Service(_) => Vec::new(),
        };
        self.decide(SwitchoverOrder::new(to, demand), &files, slots)
    }

    /// Decides whether `order` can start now. Its target must lack nothing that the statuses `files` show, and no
    /// copy of the `slots`.
    fn decide(
        &self,
        order: SwitchoverOrder<'_>,
        files: &[DirectoryStatus],
        slots: &SlotCopies,
    ) -> Result<SwitchoverReadiness, ApiError> {
        let state = self.cluster.store.state();
        let Some(assignment) = state.assignment.as_ref().map(|record| &*record.value) else {
            return Err(refusal_error("The cluster has no active node yet. Nothing was done"));
        };
        require_not_paused(&state)?;
        let target = resolve_switchover_target(&state, order.to)?.map(|member| member.id);
        let request =
            SwitchoverRequest { target, strictness: order.strictness, awaits_preferred: order.awaits_preferred };

        let mut details = RefusalDetails { target, slots: slots.clone(), ..RefusalDetails::default() };
        // Nothing that is declared for the active node runs on a receiver, and no files are mirrored from it.
        let moves_items = !assignment.receives();
        if moves_items && matches!(order.demand, SwitchoverRequirement::All) {
            details.mirroring = self.declared_health.mirroring_obstacle_on(assignment.node);
        }

        let active = member_name(assignment.node, &state);
        let blocked = blocked_members(&self.cluster);
        let mut reports = self.fresh_reports(&state);
        let mut members = BTreeMap::new();
        for member in state.members.values() {
            let report = reports.remove(&member.id);
            let mut items = DeclaredItems::Complete;
            if moves_items && report.is_some() && member.id != assignment.node && member.capabilities().holds_data {
                let blockers = |demand| self.declared_health.declared_item_blockers_on(member.id, demand);
                let lacking_files = || describe_lacking_files(files, &active, member.name.as_str());
                if let Some(why) = blockers(order.demand).or_else(lacking_files) {
                    details.lacking_items.insert(member.id, why);
                    items = DeclaredItems::LacksRequired;
                } else if blockers(SwitchoverRequirement::All).is_some() {
                    items = DeclaredItems::LacksOptional;
                }
            }
            let facts = SwitchoverMember {
                capabilities: member.capabilities(),
                priority: member.priority,
                report,
                is_peer_port_blocked: blocked.contains(&member.id),
                items,
                lacks_slot_copy: slots.may_lose_slot_on(member.id),
            };
            members.insert(member.id, facts);
        }

        let updating = updating_node(&state);
        let view = SwitchoverView {
            assignment,
            members,
            updating: updating.as_ref().ok().copied().flatten(),
            is_mirroring_stuck: details.mirroring.is_some(),
        };
        let describe = |blocker: &SwitchoverBlocker| {
            let text = describe_blocker(blocker, &self.cluster, &state, &details);
            if assignment.receives() { reword_for_receiver(&text) } else { text }
        };
        match decide_switchover(&view, request) {
            // The new active node could not establish its assignment, which also keeps replacements from joining.
            SwitchoverDecision::Start { holder: Some(_), .. }
                if !assignment.receives() && lacks_second_zone(&self.cluster, &state) =>
            {
                Ok(SwitchoverReadiness::NotYet(NO_SECOND_ZONE.to_owned()))
            }
            SwitchoverDecision::Start { from, holder, to } => {
                // An unreadable update lock may belong to the successor.
                if holder.is_some() && request.respects_update_lock() {
                    updating?;
                }
                Ok(SwitchoverReadiness::Ready { from, holder, to })
            }
            SwitchoverDecision::AlreadyActive(node) => {
                Ok(SwitchoverReadiness::AlreadyActive(member_name(node, &state)))
            }
            SwitchoverDecision::Wait(blocker) if blocker.awaits_check() => {
                Ok(SwitchoverReadiness::Unchecked(describe(&blocker)))
            }
            SwitchoverDecision::Wait(blocker @ SwitchoverBlocker::SlotCopiesMissing { .. }) => {
                Ok(SwitchoverReadiness::AwaitsSlotCopy(describe(&blocker)))
            }
            SwitchoverDecision::Wait(blocker) => Ok(SwitchoverReadiness::NotYet(describe(&blocker))),
            SwitchoverDecision::Refuse(SwitchoverBlocker::Updating(node)) => {
                Err(conflict_error(Operation::Update(node), &state))
            }
            SwitchoverDecision::Refuse(blocker) => Err(refusal_error(describe(&blocker))),
        }
    }

    /// Returns whether a peer that the status shows as reachable has no report that is fresh enough for the protocol.
    /// That ends within a second, either way, and so is no reason to refuse a switchover.
    fn has_late_heartbeat(&self) -> bool {
        let (now, timing) = (hasup_base::sys::clock::boot_now(), self.cluster.lease_timing());
        let peers = self.cluster.heartbeats.view().peers;
        peers.values().any(|peer| peer.is_recently_reachable(now) && !peer.is_fresh(now, &timing))
    }

    /// Returns this node's report, and those of the peers that the protocol takes for reachable.
    fn fresh_reports(&self, state: &ReplicatedState) -> BTreeMap<NodeId, NodeReport> {
        let now = hasup_base::sys::clock::boot_now();
        let timing = ProtocolTiming::from_options(&state.options);
        let own = self.cluster.role.plan.borrow().lease_intent.report.clone();
        let heartbeats = self.cluster.heartbeats.view();
        let fresh = heartbeats.peers.iter().filter(|(_, peer)| peer.is_fresh(now, &timing));
        fresh.map(|(node, peer)| (*node, peer.report.clone())).chain([(self.cluster.local_node.me, own)]).collect()
    }

    /// Waits until a generation after `from` is established. Returns its active node and the generation.
    pub(crate) async fn wait_for_handover(&self, from: Generation) -> Result<(NodeId, Generation), ApiError> {
        let mut states = self.cluster.store.records();
        let is_done = |state: &ReplicatedState| {
            state.assignment.as_ref().is_some_and(|record| record.value.promoted > from && record.value.opened)
        };
        let mut was_noted = false;
        let over = states.wait_for(|applied| {
            let is_noted = applied.state.goals.switchover.as_ref().is_some_and(|goal| goal.from == from);
            let is_dropped = was_noted && !is_noted;
            was_noted |= is_noted;
            let is_in_force =
                applied.state.assignment.as_ref().is_some_and(|record| record.value.covers_generation(from));
            is_dropped && is_in_force || is_done(&applied.state)
        });
        let for_services =
            if self.declared_health.are_services_declared() { SERVICES_STOP_TIMEOUT } else { Duration::ZERO };
        match tokio::time::timeout(SWITCHOVER_TIMEOUT + for_services, over).await {
            Ok(Ok(applied)) if !is_done(&applied.state) => {
                Err(refusal_error("The switchover was cancelled before it began. The active role has not moved"))
            }
            Ok(Ok(applied)) => {
                let record = applied.state.assignment.as_ref();
                Ok(record.map(|record| (record.value.node, record.value.generation)).unwrap_or_default())
            }
            Ok(Err(_)) => Err(ApiError::new(
                ErrorCode::Unknown,
                "This node stopped before the switchover was finished. Look at `hasup status` on another node",
            )),
            Err(_) => Err(ApiError::new(
                ErrorCode::Unknown,
                "The switchover was ordered but has not finished yet. `hasup status` shows what it waits for",
            )),
        }
    }

    /// Waits until a heartbeat shows that a node other than `holder` is active under a generation after `from`. A node
    /// that is partitioned only from the Raft leader learns this long before its store does.
    async fn wait_for_successor_heartbeat(&self, from: Generation, holder: Option<NodeId>) -> (NodeId, Generation) {
        let mut rounds = self.cluster.signals.rounds.subscribe();
        loop {
            let pulses = self.cluster.heartbeats.view();
            let successor = pulses.peers.iter().filter(|(node, _)| Some(**node) != holder).find_map(|(node, peer)| {
                let active = peer.report.active.as_ref().filter(|_| peer.report.state == NodeState::Active)?;
                (active.is_primary && active.leased > from).then_some((*node, active.generation))
            });
            match successor {
                Some(successor) => return successor,
                // The node is stopping. The concurrent wait on the store reports that.
                None if rounds.changed().await.is_err() => std::future::pending::<()>().await,
                None => {}
            }
        }
    }
}

/// The result of checking whether a requested switchover can start.
pub(crate) enum SwitchoverReadiness {
    /// The switchover can end generation `from`. `to` is the target, if any. `holder` is the generation's active node,
    /// or `None` if it has already resigned and may therefore become active again.
    Ready { from: Generation, holder: Option<NodeId>, to: Option<NodeId> },
    /// The switchover's target, whose name this holds, is already the active node.
    AlreadyActive(String),
    /// The switchover cannot start yet, for this reason.
    NotYet(String),
    /// The switchover waits for a standby to finish checking itself, as this message says.
    Unchecked(String),
    /// The switchover waits for a standby to copy a logical replication slot, as this message says.
    AwaitsSlotCopy(String),
}

/// Resolves the name of a switchover target, if one was given. Fails for an unknown node, a witness, or a
/// node that is held back.
pub(crate) fn resolve_switchover_target<'a>(
    state: &'a ReplicatedState,
    to: Option<&str>,
) -> Result<Option<&'a Member>, ApiError> {
    let target = to.map(|name| find_member(state, name)).transpose()?;
    if let Some(Member { name, .. }) = target.filter(|member| member.capabilities().is_replica()) {
        return Err(refusal_error(format!(
            "{name} is a replica and cannot become active. Nothing was done. Name a data node. `hasup manual replicas` \
             shows how to make it one"
        )));
    }
    if let Some(Member { name, .. }) = target.filter(|member| !member.capabilities().holds_data) {
        return Err(refusal_error(format!(
            "{name} is a witness and cannot become active. Nothing was done. Name a data node"
        )));
    }
    if let Some(member) = target {
        require_not_held_back(state, member.id, "it cannot become active")?;
    }
    Ok(target)
}

/// Returns whether any node may take over from `holder`: the named `target`, or else another data node.
///
/// Fails if the `nofailover` marks leave no candidate.
pub(crate) fn has_switchover_candidate(
    cluster: &Cluster,
    state: &ReplicatedState,
    holder: NodeId,
    target: Option<NodeId>,
) -> Result<bool, ApiError> {
    let members = state.members.values().map(|member| (member.id, member.capabilities()));
    match candidates(members, Some(holder), target) {
        Ok(nodes) => Ok(!nodes.is_empty()),
        Err(blocker) => Err(refusal_error(describe_blocker(&blocker, cluster, state, &RefusalDetails::default()))),
    }
}
