//! Decides whether a requested switchover can start, and to whom. [`warm_up`] decides what precedes the handover.
//!
//! The switchover of a shutdown is deliberately absent: nothing holds it up.

#[cfg(test)]
mod tests;
pub mod warm_up;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use hasup_base::types::{Generation, NodeId};

use crate::capabilities::Capabilities;
use crate::condition::NodeCondition;
use crate::guards::{Strictness, condition_of, is_critical, is_shared, rules_out_takeover, successor_obstacle};
use crate::heartbeat::NodeReport;
use crate::readiness::{NodeObservations, Obstacle, Readiness};
use crate::record::Assignment;

const UNCHECKED: Obstacle = Obstacle::Reported(NodeCondition::Unchecked);

/// The facts from which a switchover is decided.
#[derive(Debug, Clone)]
pub struct SwitchoverView<'a> {
    pub assignment: &'a Assignment,
    pub members: BTreeMap<NodeId, SwitchoverMember>,
    /// The holder of the update lock.
    pub updating: Option<NodeId>,
    /// Whether the active node cannot mirror files that the switchover requires.
    pub is_mirroring_stuck: bool,
}

/// One member, as the node that decides a switchover sees it.
#[derive(Debug, Clone)]
pub struct SwitchoverMember {
    pub capabilities: Capabilities,
    pub priority: u32,
    /// The member's current report, or `None` if it is unreachable.
    pub report: Option<NodeReport>,
    pub is_peer_port_blocked: bool,
    pub items: DeclaredItems,
    /// Whether the member is not known to have a copy of each logical replication slot that must outlast a switchover.
    pub lacks_slot_copy: bool,
}

/// Whether a member could run what is declared for the active node, and has its mirrored files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeclaredItems {
    Complete,
    /// The member lacks something, but this switchover does not require it.
    LacksOptional,
    LacksRequired,
}

/// A request to move the active role.
#[derive(Debug, Clone, Copy)]
pub struct SwitchoverRequest {
    /// The data node that is to become active, or `None` for the most suitable one.
    pub target: Option<NodeId>,
    pub strictness: Strictness,
    /// Whether to wait for a preferred standby that has not been checked yet, although another one is ready.
    pub awaits_preferred: bool,
}

impl SwitchoverRequest {
    /// Returns whether the switchover is refused if only the holder of the update lock could take over.
    pub fn respects_update_lock(self) -> bool {
        self.target.is_some() || matches!(self.strictness, Strictness::Full | Strictness::Restart)
    }
}

/// The outcome of a [`SwitchoverRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SwitchoverDecision {
    /// The switchover can end generation `from`. `holder` is that generation's active node, or `None` if it has already
    /// resigned and may therefore become active again. If `to` is `None`, the Raft leader chooses the successor.
    Start { from: Generation, holder: Option<NodeId>, to: Option<NodeId> },
    /// The target is the active node.
    AlreadyActive(NodeId),
    /// The switchover cannot start now, but may within seconds.
    Wait(SwitchoverBlocker),
    /// The switchover cannot start, and a short wait would not help.
    Refuse(SwitchoverBlocker),
}

/// The reason why a switchover cannot start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SwitchoverBlocker {
    /// The target is marked `nofailover`.
    TargetMarked(NodeId),
    /// All other data nodes are marked `nofailover`.
    AllMarked,
    /// No node is active, and connections to the target's peer port fail.
    TargetPortBlocked(NodeId),
    /// No node is active, and the target is unreachable or reports that it cannot become active.
    TargetUnfit(NodeId),
    /// The only candidate holds the update lock.
    Updating(NodeId),
    /// The assignment is not established yet.
    ActiveStarting,
    /// The active node's PostgreSQL would not come back as a standby.
    ActiveSettingsRefused,
    /// The active node's heartbeats do not arrive, so it is unknown which standbys stream.
    ActiveUnreachable,
    /// The standbys may lack the active node's latest files.
    MirroringStuck,
    /// The target lacks software that `alternative` has. Force does not override that, as a Raft leader of an earlier
    /// release would choose `alternative` anyway.
    TargetLacksSoftware { target: NodeId, alternative: NodeId },
    /// Each candidate has an obstacle that rules out a takeover. The list is empty if there is no candidate.
    NoneUsable(Vec<(NodeId, Obstacle)>),
    /// Each usable candidate either lacks a required item or has an obstacle. Force overrides both. `alternative` is a
    /// ready standby other than the target.
    NoneReady { lacking_items: Vec<NodeId>, obstacles: Vec<(NodeId, Obstacle)>, alternative: Option<NodeId> },
    /// No candidate is acceptable, and `nodes` only because they lack a copy of a logical replication slot. Force
    /// overrides that. `alternative` is a ready standby other than the target.
    SlotCopiesMissing { nodes: Vec<NodeId>, alternative: Option<NodeId> },
}

impl SwitchoverBlocker {
    /// Returns whether a candidate has no obstacle but that it has not been checked yet.
    pub fn awaits_check(&self) -> bool {
        matches!(self, Self::NoneReady { obstacles, .. } if obstacles.iter().any(|(_, it)| *it == UNCHECKED))
    }
}

/// Returns the nodes that may take over from `holder`: the `target`, or else every other data node that is not marked
/// `nofailover`.
///
/// # Errors
/// The marks leave no candidate. The active role would then go to an unintended node or to none.
pub fn candidates(
    members: impl IntoIterator<Item = (NodeId, Capabilities)>,
    holder: Option<NodeId>,
    target: Option<NodeId>,
) -> Result<Vec<NodeId>, SwitchoverBlocker> {
    let is_other_data_node =
        |(node, capabilities): &(NodeId, Capabilities)| Some(*node) != holder && capabilities.holds_data;
    let others: Vec<_> = members.into_iter().filter(is_other_data_node).collect();
    let unmarked: Vec<NodeId> = others.iter().filter(|(_, it)| it.may_become_active).map(|(node, _)| *node).collect();

    match target {
        Some(target) if Some(target) == holder || unmarked.contains(&target) => Ok(vec![target]),
        Some(target) => Err(SwitchoverBlocker::TargetMarked(target)),
        None if unmarked.is_empty() && !others.is_empty() => Err(SwitchoverBlocker::AllMarked),
        None => Ok(unmarked),
    }
}

/// Decides whether the switchover of `request` can start now, and to whom.
pub fn decide_switchover(view: &SwitchoverView<'_>, request: SwitchoverRequest) -> SwitchoverDecision {
    use SwitchoverDecision::{AlreadyActive, Refuse, Wait};

    let assignment = view.assignment;
    let active_report = view.report_of(assignment.node);
    let has_resigned = active_report.is_some_and(|report| report.resigned >= assignment.generation);
    let holder = (!has_resigned).then_some(assignment.node);
    let capabilities = view.members.iter().map(|(node, member)| (*node, member.capabilities));
    let mut nodes = match candidates(capabilities, holder, request.target) {
        Ok(nodes) => nodes,
        Err(blocker) => return Refuse(blocker),
    };

    if has_resigned {
        return decide_without_active_node(view, request.target);
    }
    if request.target == holder {
        return AlreadyActive(assignment.node);
    }

    if let Some(updating) = view.updating.filter(|node| nodes.contains(node)) {
        if nodes.len() > 1 {
            nodes.retain(|node| *node != updating);
        } else if request.respects_update_lock() {
            return Refuse(SwitchoverBlocker::Updating(updating));
        }
    }

    if !assignment.opened {
        return Wait(SwitchoverBlocker::ActiveStarting);
    }
    let Some(active_report) = active_report else {
        return view.wait_if_any_is_reachable(&nodes, SwitchoverBlocker::ActiveUnreachable);
    };
    if active_report.troubles.contains(&NodeCondition::SettingsRefused) {
        return Refuse(SwitchoverBlocker::ActiveSettingsRefused);
    }

    choose_successor(view, request, &nodes, &Readiness::of_report(active_report))
}

/// Decides a request that selects the next active node while none is active. After too many resignations, the request
/// is all that the cluster waits for, so no reported condition holds it up.
fn decide_without_active_node(view: &SwitchoverView<'_>, target: Option<NodeId>) -> SwitchoverDecision {
    if let Some(target) = target {
        let report = view.report_of(target);

        // A node that accepts no connections gets no Raft log, so it would never learn that it has the role.
        if report.is_some() && view.members.get(&target).is_some_and(|member| member.is_peer_port_blocked) {
            return SwitchoverDecision::Wait(SwitchoverBlocker::TargetPortBlocked(target));
        }
        if !report.is_some_and(|report| report.is_fit) {
            return SwitchoverDecision::Wait(SwitchoverBlocker::TargetUnfit(target));
        }
    }
    SwitchoverDecision::Start { from: view.assignment.generation, holder: None, to: target }
}

/// Chooses the successor of the serving `active` node among `nodes`.
fn choose_successor(
    view: &SwitchoverView<'_>,
    request: SwitchoverRequest,
    nodes: &[NodeId],
    active: &Readiness,
) -> SwitchoverDecision {
    use SwitchoverDecision::{Refuse, Start, Wait};

    let judge = |node: &NodeId| Candidate::judge(view, *node, active, request.strictness);
    let mut all: Vec<Candidate> = nodes.iter().filter_map(judge).collect();
    if !all.iter().any(Candidate::is_usable) {
        let obstacles = all.iter().filter_map(|it| Some((it.node, it.obstacle?))).collect();
        return view.wait_if_any_is_reachable(nodes, SwitchoverBlocker::NoneUsable(obstacles));
    }

    let alternative = request.target.and_then(|target| view.ready_standby_besides(target));
    if let (Some(alternative), [target]) = (alternative, all.as_mut_slice()) {
        if target.readiness.obstacles().any(|it| it == Obstacle::Reported(NodeCondition::PartsMissing)) {
            return Refuse(SwitchoverBlocker::TargetLacksSoftware { target: target.node, alternative });
        }
        // An obstacle that the active node shares is excused only as long as no standby is free from it.
        if request.strictness == Strictness::Full {
            target.obstacle = target.readiness.known_obstacles().next().or(target.obstacle);
        }
    }
    if view.is_mirroring_stuck {
        return Wait(SwitchoverBlocker::MirroringStuck);
    }

    // The decision is to wait instead of to refuse, so that an operator who has just fixed a problem need not retry.
    let Some(best) = all.iter().filter(|it| it.is_acceptable()).max_by_key(|it| it.rank()) else {
        let nodes: Vec<NodeId> = all.iter().filter(|it| it.could_serve()).map(|it| it.node).collect();
        if !nodes.is_empty() {
            return Wait(SwitchoverBlocker::SlotCopiesMissing { nodes, alternative });
        }

        let (lacking, impaired): (Vec<_>, Vec<_>) =
            all.iter().filter(|it| it.is_usable()).partition(|it| it.items == DeclaredItems::LacksRequired);
        return Wait(SwitchoverBlocker::NoneReady {
            lacking_items: lacking.iter().map(|it| it.node).collect(),
            obstacles: impaired.iter().filter_map(|it| Some((it.node, it.obstacle?))).collect(),
            alternative,
        });
    };

    let is_awaited = |it: &&Candidate| it.obstacle == Some(UNCHECKED) && it.rank() > best.rank();
    if let Some(preferred) = all.iter().find(is_awaited).filter(|_| request.awaits_preferred) {
        let obstacles = vec![(preferred.node, UNCHECKED)];
        return Wait(SwitchoverBlocker::NoneReady { lacking_items: Vec::new(), obstacles, alternative: None });
    }

    // The Raft leader sees which standbys have the most WAL, so it chooses unless it could take a worse one.
    let is_passed_over = |it: &Candidate| it.is_impaired() && (!it.is_acceptable() || it.quality < best.quality);
    let to = request.target.or(all.iter().any(is_passed_over).then_some(best.node));
    Start { from: view.assignment.generation, holder: Some(view.assignment.node), to }
}

impl SwitchoverView<'_> {
    fn report_of(&self, node: NodeId) -> Option<&NodeReport> {
        self.members.get(&node)?.report.as_ref()
    }

    fn readiness_of_standby(&self, node: NodeId) -> Readiness {
        let active = self.report_of(self.assignment.node).and_then(|report| report.active.as_ref());
        let is_streaming = active.is_some_and(|active| active.streaming.iter().any(|member| member.node == node));
        Readiness::judge(NodeObservations {
            report: self.report_of(node),
            is_streaming: Some(is_streaming),
            is_peer_port_blocked: self.members.get(&node).is_some_and(|member| member.is_peer_port_blocked),
        })
    }

    /// Returns a standby other than `target` that may become active and has no known obstacle.
    fn ready_standby_besides(&self, target: NodeId) -> Option<NodeId> {
        let is_ready = |(node, member): &(&NodeId, &SwitchoverMember)| {
            ![Some(target), Some(self.assignment.node), self.updating].contains(&Some(**node))
                && member.capabilities.may_become_active
                && member.items != DeclaredItems::LacksRequired
                && !member.lacks_slot_copy
                && self.readiness_of_standby(**node).known_obstacles().next().is_none()
        };
        self.members.iter().find(is_ready).map(|(node, _)| *node)
    }

    /// Waits for `blocker` to end, unless all `nodes` are unreachable and thus will not become ready within seconds.
    fn wait_if_any_is_reachable(&self, nodes: &[NodeId], blocker: SwitchoverBlocker) -> SwitchoverDecision {
        if nodes.iter().any(|node| self.report_of(*node).is_some()) {
            SwitchoverDecision::Wait(blocker)
        } else {
            SwitchoverDecision::Refuse(blocker)
        }
    }
}

/// How well a node would serve, from worst to best. A switchover that demands less still prefers a better node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Quality {
    CriticalObstacle,
    /// The node lacks a declared item or a copy of a slot, or has a warning that the active node does not have.
    WorseThanActive,
    SharedWarning,
    NoKnownObstacle,
}

/// A standby that may take over, with its judgement.
struct Candidate {
    node: NodeId,
    priority: u32,
    items: DeclaredItems,
    lacks_slot_copy: bool,
    /// Whether this switchover may lose a logical replication slot.
    may_lose_slot: bool,
    readiness: Readiness,
    /// The gravest obstacle that counts in this switchover.
    obstacle: Option<Obstacle>,
    quality: Quality,
}

impl Candidate {
    fn judge(view: &SwitchoverView<'_>, node: NodeId, active: &Readiness, strictness: Strictness) -> Option<Self> {
        let member = view.members.get(&node)?;
        let readiness = view.readiness_of_standby(node);
        let obstacle = successor_obstacle(&readiness, active, strictness);

        let quality_with = |obstacle: Obstacle| match (is_critical(obstacle), is_shared(obstacle, active)) {
            (true, _) => Quality::CriticalObstacle,
            (false, false) => Quality::WorseThanActive,
            (false, true) => Quality::SharedWarning,
        };
        let is_incomplete = member.items != DeclaredItems::Complete || member.lacks_slot_copy;
        let of_items = is_incomplete.then_some(Quality::WorseThanActive);
        let worst = readiness.known_obstacles().map(quality_with).chain(of_items).min();
        let quality = worst.unwrap_or(Quality::NoKnownObstacle);

        Some(Self {
            node,
            priority: member.priority,
            items: member.items,
            lacks_slot_copy: member.lacks_slot_copy,
            may_lose_slot: matches!(strictness, Strictness::Urgent | Strictness::Forced),
            readiness,
            obstacle,
            quality,
        })
    }

    fn is_usable(&self) -> bool {
        !self.obstacle.is_some_and(rules_out_takeover)
    }

    /// Returns whether the node is acceptable apart from its logical replication slots.
    fn could_serve(&self) -> bool {
        self.obstacle.is_none() && self.items != DeclaredItems::LacksRequired
    }

    fn is_acceptable(&self) -> bool {
        self.could_serve() && (self.may_lose_slot || !self.lacks_slot_copy)
    }

    /// Returns whether the node has a fault that its replication does not show.
    fn is_impaired(&self) -> bool {
        let is_hidden = |obstacle| obstacle == Obstacle::PeerPortBlocked || condition_of(obstacle).is_some();
        self.items != DeclaredItems::Complete || self.lacks_slot_copy || self.readiness.obstacles().any(is_hidden)
    }

    /// Returns the sort key of the candidates. Greater is better, and ties go to the lowest id, as in a failover.
    fn rank(&self) -> (Quality, u32, Reverse<NodeId>) {
        (self.quality, self.priority, Reverse(self.node))
    }
}
