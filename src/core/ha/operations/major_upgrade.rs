//! The record of an upgrade to another major version of PostgreSQL, and the rules by which it advances (L35).
//!
//! The data nodes write their progress into the record, and the Raft leader moves it from phase to phase. The upgrade is
//! committed by a write that also compares the assignment, and the cluster then [switches](super::data_switch) to the
//! converted data. A roll-back is a second such switch, to the data of the node that was held back.

use std::collections::BTreeMap;
use std::time::Duration;

use hasup_base::mutation::Mutation;
use hasup_base::types::{DataIncarnation, Generation, Lsn, NodeId};
use serde::{Deserialize, Serialize};

use super::Operation;
use super::data_switch::{DataSwitch, INSTALL_TIMEOUT, SwitchFailover, mark_incomplete};
use crate::assign::{AssignmentChange, AssignmentWaitReason, LeaderPlan, assign};
use crate::condition::NodeCondition;
use crate::heartbeat::{ActiveNodeReport, PeerView};
use crate::record::{Assignment, ResignReason};
use crate::state::NodeState;
use crate::view::{ClusterView, NodeView};
use crate::why::MAJOR_UPGRADE_RULE;

/// The part of the pause that is not the conversion: the shutdown, and the start and promotion of either version.
const RESTART_TIME: Duration = Duration::from_secs(2);
/// How long a standby may be silent before the upgrade is aborted. The conversion can starve a small machine.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest major upgrade, or check of one, that was requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MajorUpgrade {
    /// The time of the request in Unix seconds, or a higher number if an earlier id requires that.
    pub id: u64,
    pub order: UpgradeOrder,
    pub phase: UpgradePhase,
    /// The progress of each data node.
    pub nodes: BTreeMap<NodeId, NodeProgress>,
    /// The results of the nodes' checks.
    pub findings: BTreeMap<NodeId, Findings>,
    /// The position of the former primary's shutdown checkpoint, once it has stopped.
    pub checkpoint: Option<Lsn>,
    /// The database that the conversion has produced.
    pub converted: Option<ConvertedDatabase>,
    /// The node that keeps the former version, until the operator gives that up or goes back.
    pub way_back: Option<NodeId>,
    pub roll_back: Option<RollBack>,
    /// The latest committed switch, which may belong to an earlier upgrade.
    pub committed: Option<CommittedSwitch>,
    /// Whether the planner's statistics of the converted database are complete.
    pub has_statistics: bool,
}

/// The parts of a major upgrade that are fixed when it is requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeOrder {
    /// The former and the new major version.
    pub from: u32,
    pub to: u32,
    /// Whether the nodes only check and rehearse.
    pub is_check: bool,
    /// The longest time for which writes may pause.
    pub max_pause: Duration,
    /// Whether a backup must be made first, as no node keeps the former version.
    pub needs_backup: bool,
    /// Whether the operator accepts that `pg_upgrade` runs code of ordinary roles as the superuser.
    pub trusts_owners: bool,
    /// The active node, which runs `pg_upgrade`.
    pub source: NodeId,
    /// The generation under which its primary was promoted. Any other primary ends the upgrade.
    pub promoted: Generation,
    /// The system identifier of the former database.
    pub system_identifier: u64,
}

impl UpgradeOrder {
    /// Returns how long the conversion may take, so that either version can start within the longest pause.
    pub fn conversion_limit(&self) -> Duration {
        self.max_pause.saturating_sub(RESTART_TIME).max(self.max_pause / 2)
    }
}

/// The phases of a major upgrade, in order. A roll-back passes through the last three again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradePhase {
    /// The nodes check and rehearse while the cluster serves.
    Preparing,
    /// A check has ended with the nodes' findings.
    Checked,
    /// The primary stops, and the nodes convert their databases.
    Converting,
    /// The upgrade ended for the given reason, and the cluster continues with the former version.
    Aborted(String),
    /// A switch is committed, and no node with its data is known to be assigned yet.
    Switching,
    /// A node with that data was assigned.
    Promoting,
    /// That data has accepted writes.
    Done,
}

/// The progress of one data node in a major upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeProgress {
    Preparing,
    /// The node's findings are in the record.
    Prepared,
    /// The node has stopped at the shutdown checkpoint, and has durably converted its database unless it is held back.
    /// Holds the incarnation that its data gets in the switch.
    Ready(DataIncarnation),
    Failed(String),
}

/// The result of one node's check and rehearsal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The reasons why the upgrade cannot succeed.
    pub obstacles: Vec<String>,
    /// The things that do not survive the upgrade.
    pub warnings: Vec<String>,
    /// The expected duration of the conversion.
    pub conversion_time: Duration,
}

/// The identity of the database that `pg_upgrade` has produced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConvertedDatabase {
    pub system_identifier: u64,
    /// The first transaction ID that the new version assigns.
    pub next_transaction: u64,
}

/// An operator's request to go back to the former version, before it is committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollBack {
    /// The id that the switch gets.
    pub id: u64,
    /// The progress of the node that was held back, which verifies its database once more.
    pub progress: NodeProgress,
}

/// A switch between major versions that the cluster has committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedSwitch {
    pub id: u64,
    /// The major version that the cluster runs since.
    pub major: u32,
    pub is_roll_back: bool,
    /// The nodes that have the data, each with its first incarnation.
    pub switched: BTreeMap<NodeId, DataIncarnation>,
}

/// The Raft leader's next write to the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpgradeStep {
    /// Store the record.
    Advance(MajorUpgrade),
    /// Store the record and the system identifier, unless the assignment has changed.
    Commit { upgrade: MajorUpgrade, system_identifier: u64 },
}

/// The way in which a node replaces its database for a [`CommittedSwitch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SwitchAction {
    /// Put the converted database in place of the former one.
    Install,
    /// Delete the former database, and take a base backup.
    Discard,
    /// Continue with the database that was held back.
    Resume,
    /// Keep the database as salvage, and take a base backup.
    Salvage,
}

impl CommittedSwitch {
    /// Returns what `node` does to make this switch.
    pub fn action(&self, node: NodeId) -> SwitchAction {
        match (self.is_roll_back, self.switched.contains_key(&node)) {
            (false, true) => SwitchAction::Install,
            (false, false) => SwitchAction::Discard,
            (true, true) => SwitchAction::Resume,
            (true, false) => SwitchAction::Salvage,
        }
    }
}

/// The restrictions that a major upgrade adds to the [`SwitchRules`](super::data_switch::SwitchRules) of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct UpgradeRestrictions {
    /// Whether the assignment's primary must stop for the conversion, which may be committed at any moment.
    pub(super) is_converting: bool,
    /// Whether this node's PostgreSQL must not start until the outcome is known.
    pub(super) stays_stopped: bool,
    /// Whether this node must not delete its former database yet.
    pub(super) keeps_former_data: bool,
    /// Whether this node is held back as the way back.
    pub(super) is_way_back: bool,
}

impl MajorUpgrade {
    /// Returns the record of an upgrade of `data_nodes`, of which `way_back` keeps the former version.
    ///
    /// Every data node must have a current database. The record replaces `previous`, without which a
    /// [recovery](Self::after_recovery) cannot tell the version of a node that has missed the latest switch.
    pub fn begin(
        previous: Option<&Self>,
        earliest_id: u64,
        order: UpgradeOrder,
        data_nodes: &[NodeId],
        way_back: Option<NodeId>,
    ) -> Self {
        Self {
            id: earliest_id.max(previous.map_or(1, Self::next_id)),
            order,
            phase: UpgradePhase::Preparing,
            nodes: data_nodes.iter().map(|node| (*node, NodeProgress::Preparing)).collect(),
            findings: BTreeMap::new(),
            checkpoint: None,
            converted: None,
            way_back,
            roll_back: None,
            committed: previous.and_then(|previous| previous.committed.clone()),
            has_statistics: false,
        }
    }

    /// Returns the lowest id that a later request or switch of any kind may have.
    pub fn next_id(&self) -> u64 {
        let roll_back = self.roll_back.as_ref().map_or(0, |roll_back| roll_back.id);
        self.id.max(self.switch().id).max(roll_back) + 1
    }

    /// Returns the latest committed upgrade or roll-back as a switch to prepared data.
    pub fn switch(&self) -> DataSwitch<'_> {
        let committed = self.committed.as_ref();
        let switched = committed.filter(|_| self.phase == UpgradePhase::Switching).map(|it| &it.switched);
        DataSwitch { id: committed.map_or(0, |it| it.id), switched }
    }

    /// Returns whether the upgrade can still be aborted.
    pub fn is_uncommitted(&self) -> bool {
        matches!(self.phase, UpgradePhase::Preparing | UpgradePhase::Converting)
    }

    /// Returns whether a switch is committed, and its data has not accepted writes yet.
    pub fn is_being_applied(&self) -> bool {
        matches!(self.phase, UpgradePhase::Switching | UpgradePhase::Promoting)
    }

    /// Returns whether this upgrade is committed, and not rolled back.
    pub fn is_upgraded(&self) -> bool {
        self.committed.as_ref().is_some_and(|it| it.id == self.id && !it.is_roll_back)
    }

    /// Returns whether this upgrade was committed, and then rolled back.
    pub fn is_rolled_back(&self) -> bool {
        self.committed.as_ref().is_some_and(|it| it.id >= self.id && it.is_roll_back)
    }

    /// Returns the node whose PostgreSQL is stopped on the former version, while the others run the new one.
    pub fn held_back(&self) -> Option<NodeId> {
        self.way_back.filter(|_| self.is_upgraded())
    }

    /// Returns whether the primary of `assignment` is being stopped and converted.
    pub fn is_converting(&self, assignment: &Assignment) -> bool {
        self.phase == UpgradePhase::Converting && assignment.promoted == self.order.promoted
    }

    /// Returns this upgrade as an operation, until it has ended and no node is held back.
    pub fn operation(&self) -> Option<Operation> {
        let is_running = self.is_uncommitted() || self.is_being_applied() || self.held_back().is_some();
        is_running
            .then(|| Operation::MajorUpgrade { is_committed: !self.is_uncommitted(), held_back: self.held_back() })
    }

    /// Returns the expected pause of writes, once a node has rehearsed the conversion.
    pub fn expected_pause(&self) -> Option<Duration> {
        let conversion = self.findings.get(&self.order.source)?.conversion_time;
        (!conversion.is_zero()).then(|| conversion + RESTART_TIME)
    }

    /// Returns why the upgrade would pause writes for too long, if it would.
    pub fn overrun(&self) -> Option<String> {
        let limit = self.order.max_pause;
        let expected = self.expected_pause().filter(|expected| *expected > limit)?;
        Some(format!("writes would pause for about {expected:.1?}, and --max-pause allows {limit:?}"))
    }

    #[must_use]
    fn in_phase(&self, phase: UpgradePhase) -> Self {
        Self { phase, ..self.clone() }
    }

    /// Returns the record of an upgrade that has ended before its commit.
    #[must_use]
    pub fn aborted(&self, reason: impl Into<String>) -> Self {
        Self { way_back: None, ..self.in_phase(UpgradePhase::Aborted(reason.into())) }
    }

    /// Returns the record in which the operator has given up the way back, or `None` if it is too early for that.
    pub fn finished(&self) -> Option<Self> {
        // A roll-back that is not committed yet fails to write its next step, and ends.
        let is_assigned = matches!(self.phase, UpgradePhase::Promoting | UpgradePhase::Done);
        is_assigned.then(|| Self { way_back: None, roll_back: None, ..self.clone() })
    }

    /// Returns the record in which the operator has requested a roll-back, or `None` if no node is held back.
    pub fn with_roll_back(&self, earliest_id: u64) -> Option<Self> {
        let roll_back = RollBack { id: earliest_id.max(self.next_id()), progress: NodeProgress::Preparing };
        self.held_back().map(|_| Self { roll_back: Some(roll_back), ..self.clone() })
    }

    /// Returns the record and the system identifier with which a recovery starts its epoch (L35 g). The survivor has
    /// completed the switch `completed`, and its database decides which version the cluster runs.
    pub fn after_recovery(&self, completed: u64) -> (Self, Option<u64>) {
        const REASON: &str = "the cluster was recovered with `hasup recover`";
        if self.is_uncommitted() {
            return (self.aborted(REASON), None);
        }
        let Some(committed) = self.committed.as_ref().filter(|it| it.id >= self.id) else {
            return (self.clone(), None);
        };

        let has_new_version = completed >= self.id && !(committed.is_roll_back && completed >= committed.id);
        let converted = self.converted.filter(|_| has_new_version);
        let committed = CommittedSwitch {
            id: if has_new_version { self.id } else { committed.id.min(completed) },
            major: if has_new_version { self.order.to } else { self.order.from },
            is_roll_back: !has_new_version,
            switched: BTreeMap::new(),
        };

        let phase = if committed.id < self.id {
            UpgradePhase::Aborted(format!("{REASON}, on a node with PostgreSQL {}", self.order.from))
        } else if self.is_being_applied() {
            // The recovery assigns the survivor's data.
            UpgradePhase::Promoting
        } else {
            UpgradePhase::Done
        };
        let upgrade = Self { phase, way_back: None, roll_back: None, committed: Some(committed), ..self.clone() };
        (upgrade, Some(converted.map_or(self.order.system_identifier, |it| it.system_identifier)))
    }

    // ---- The Raft leader. ----

    /// Returns the write that must precede any change of the assignment, if one is due. `silence` returns for how long
    /// the leader has not heard from a node.
    pub fn next_step(&self, view: &ClusterView, silence: impl Fn(NodeId) -> Duration) -> Option<UpgradeStep> {
        let assignment = &view.record.as_ref()?.assignment;
        if self.is_uncommitted() {
            return match self.reason_to_abort(view, assignment, silence) {
                Some(reason) => Some(UpgradeStep::Advance(self.aborted(reason))),
                None if self.phase == UpgradePhase::Preparing => self.end_preparation(view, assignment),
                None => self.commit(view),
            };
        }

        let is_serving = || {
            let report = view.members.get(&assignment.node).and_then(|member| member.report.as_ref());
            report.is_some_and(|it| it.state == NodeState::Active && it.record >= assignment.promoted)
        };
        if self.phase == UpgradePhase::Switching && !self.switch().replaces(assignment) {
            // Otherwise a later assignment of a node that has taken a base backup could be taken for a replaced one.
            Some(UpgradeStep::Advance(self.in_phase(UpgradePhase::Promoting)))
        } else if self.phase == UpgradePhase::Promoting && is_serving() {
            Some(UpgradeStep::Advance(self.in_phase(UpgradePhase::Done)))
        } else {
            self.advance_way_back(view, silence)
        }
    }

    fn reason_to_abort(
        &self,
        view: &ClusterView,
        assignment: &Assignment,
        silence: impl Fn(NodeId) -> Duration,
    ) -> Option<String> {
        let source = self.order.source;
        for (node, progress) in &self.nodes {
            let limit = view.timing.promise_duration();
            // A failover never waits for the upgrade.
            let limit = if *node == source { limit } else { limit.max(SILENCE_TIMEOUT) };
            if let NodeProgress::Failed(why) = progress {
                return Some(format!("{} has failed: {why}", node.display_name()));
            } else if silence(*node) > limit {
                return Some(format!("{} is unreachable", node.display_name()));
            }
        }

        let data_nodes = view.members.iter().filter(|(_, it)| it.capabilities().holds_data).map(|(node, _)| node);
        let resignation = self.resignation(view);
        let is_handed_over = self.phase == UpgradePhase::Converting && resignation == Some(&ResignReason::Switchover);
        let max_pause = self.order.max_pause;
        let has_lost_role = assignment.promoted != self.order.promoted || (resignation.is_some() && !is_handed_over);

        if has_lost_role && !view.mutations.is_active(Mutation::UpgradeAfterFailover) {
            Some(format!("{} has lost the active role", source.display_name()))
        } else if !data_nodes.eq(self.nodes.keys()) {
            Some("a data node has joined or left".to_owned())
        } else if view.goals.pause.is_some() {
            Some("the cluster was paused".to_owned())
        } else if view.resigned_for > self.order.conversion_limit() {
            Some(format!("the conversion would have paused writes for more than {max_pause:?}"))
        } else {
            None
        }
    }

    /// Returns why the source has resigned the assignment, if it has.
    fn resignation<'a>(&self, view: &'a ClusterView) -> Option<&'a ResignReason> {
        let generation = view.record.as_ref()?.assignment.generation;
        let report = view.members.get(&self.order.source)?.report.as_ref()?;
        report.resign_reason.as_ref().filter(|_| report.resigned >= generation)
    }

    fn end_preparation(&self, view: &ClusterView, assignment: &Assignment) -> Option<UpgradeStep> {
        if self.nodes.values().any(|progress| *progress != NodeProgress::Prepared) {
            return None;
        }
        let active = view.members.get(&assignment.node).and_then(|member| member.report.as_ref()?.active.as_ref());
        let is_streaming = |node: &NodeId| {
            *node == assignment.node || active.is_some_and(|it| it.streaming.iter().any(|it| it.node == *node))
        };
        // Writes would pause until such a standby has caught up.
        let is_behind = |node: &&NodeId| {
            let report = view.members.get(node).and_then(|member| member.report.as_ref());
            let late = [NodeCondition::ReplayStuck, NodeCondition::ReplayInterrupted, NodeCondition::ReplayBehind];
            report.is_some_and(|report| late.iter().any(|condition| report.troubles.contains(condition)))
        };

        let next = if self.order.is_check {
            Self { way_back: None, ..self.in_phase(UpgradePhase::Checked) }
        } else if self.findings.values().any(|findings| !findings.obstacles.is_empty()) {
            self.aborted("the check has found obstacles")
        } else if let Some(overrun) = self.overrun() {
            self.aborted(overrun)
        } else if let Some(node) = self.nodes.keys().find(|node| !is_streaming(node)) {
            self.aborted(format!("{} does not replicate", node.display_name()))
        } else if let Some(node) = self.nodes.keys().find(is_behind) {
            self.aborted(format!("{} is behind with its replay of WAL", node.display_name()))
        } else if assignment.opened {
            self.in_phase(UpgradePhase::Converting)
        } else {
            return None;
        };
        Some(UpgradeStep::Advance(next))
    }

    /// Returns the commit once every data node is ready.
    fn commit(&self, view: &ClusterView) -> Option<UpgradeStep> {
        let mut switched = BTreeMap::new();
        for (node, progress) in &self.nodes {
            match progress {
                NodeProgress::Ready(_) if self.way_back == Some(*node) => {}
                NodeProgress::Ready(incarnation) => drop(switched.insert(*node, *incarnation)),
                _ if view.mutations.is_active(Mutation::CommitUpgradeEarly) => {}
                NodeProgress::Preparing | NodeProgress::Prepared | NodeProgress::Failed(_) => return None,
            }
        }

        let committed = CommittedSwitch { id: self.id, major: self.order.to, is_roll_back: false, switched };
        let upgrade = Self { committed: Some(committed), ..self.in_phase(UpgradePhase::Switching) };
        Some(UpgradeStep::Commit { upgrade, system_identifier: self.converted?.system_identifier })
    }

    /// Commits or fails a requested roll-back, and drops a way back whose node has left.
    fn advance_way_back(&self, view: &ClusterView, silence: impl Fn(NodeId) -> Duration) -> Option<UpgradeStep> {
        let node = self.held_back()?;
        let without_way_back = || Self { way_back: None, roll_back: None, ..self.clone() };
        if !view.members.contains_key(&node) {
            return Some(UpgradeStep::Advance(without_way_back()));
        }

        let RollBack { id, progress } = self.roll_back.clone()?;
        match progress {
            NodeProgress::Failed(_) => None,
            _ if silence(node) > SILENCE_TIMEOUT => {
                let roll_back = RollBack { id, progress: NodeProgress::Failed("it is unreachable".to_owned()) };
                Some(UpgradeStep::Advance(Self { roll_back: Some(roll_back), ..self.clone() }))
            }
            NodeProgress::Preparing | NodeProgress::Prepared => None,
            NodeProgress::Ready(incarnation) => {
                let switched = BTreeMap::from([(node, incarnation)]);
                let committed = Some(CommittedSwitch { id, major: self.order.from, is_roll_back: true, switched });
                let upgrade = Self { phase: UpgradePhase::Switching, committed, ..without_way_back() };
                Some(UpgradeStep::Commit { upgrade, system_identifier: self.order.system_identifier })
            }
        }
    }

    /// Plans for the Raft leader while this upgrade is an [operation](Self::operation), and has no
    /// [next step](Self::next_step).
    pub fn assign(&self, view: &ClusterView) -> LeaderPlan {
        let Some(assignment) = view.record.as_ref().map(|record| &record.assignment) else {
            return LeaderPlan::default();
        };

        let allows_failover = view.mutations.is_active(Mutation::UpgradeAfterFailover) && self.converted.is_some();
        if self.is_converting(assignment) && self.resignation(view).is_some() && !allows_failover {
            return LeaderPlan { waiting_on: vec![AssignmentWaitReason::MajorUpgrade], ..LeaderPlan::default() };
        }

        // The node that is held back counts as a data node, so that commits keep waiting for a standby (L24).
        let mut view = view.clone();
        let held_back = self.held_back();
        if let Some(member) = held_back.and_then(|node| view.members.get_mut(&node)) {
            mark_incomplete(member, DataIncarnation(1));
            let counts = !view.mutations.is_active(Mutation::ForgetHeldBackNode);
            member.report.get_or_insert_default().state =
                if counts { NodeState::Rejoining } else { NodeState::Joining };
        }

        let mut plan = match self.committed.as_ref().filter(|_| self.switch().replaces(assignment)) {
            Some(committed) => self.assign_switched_data(committed, view),
            None => assign(&view),
        };
        if let Some(AssignmentChange::SetAssignment { assignment: next, .. }) = &mut plan.change {
            for set in next.commit_sets.iter_mut().filter(|set| set.members.len() > set.required_member_count().max(1))
            {
                set.members.retain(|member| Some(member.node) != held_back);
            }
        }
        plan
    }

    fn assign_switched_data(&self, committed: &CommittedSwitch, mut view: ClusterView) -> LeaderPlan {
        let UpgradeOrder { from, to, source, max_pause, .. } = self.order;
        let mut preferred = source;
        let mut fact = format!("PostgreSQL was upgraded from {from} to {to}");
        if let Some(node) = committed.switched.keys().next().filter(|_| committed.is_roll_back) {
            // No other node has the data, so its mark cannot apply.
            view.members.entry(*node).and_modify(|member| member.nofailover = false);
            preferred = *node;
            fact = format!("the upgrade to PostgreSQL {to} was rolled back");
        }

        let failover = SwitchFailover {
            switched: &committed.switched,
            awaited: committed.switched.keys().copied().collect(),
            // The source has resigned before the conversion.
            wait_limit: max_pause + INSTALL_TIMEOUT,
            preferred,
            fact,
            rule: MAJOR_UPGRADE_RULE,
        };
        failover.assign(&view)
    }

    // ---- Each data node. ----

    /// Returns whether a node that has made the switch `completed` could still be a standby of the primary that the
    /// switch `latest` replaces.
    ///
    /// A node that has not made a committed upgrade cannot. Starting its former database would invalidate the converted
    /// one, or change the way back.
    pub(super) fn could_replicate(&self, completed: u64, latest: u64) -> bool {
        let is_roll_back = self.is_rolled_back() && self.switch().id == latest;
        completed >= if is_roll_back { self.id } else { self.switch().id }
    }

    /// Returns the restrictions for the node of `view`. `latest` is the id of the latest switch of any kind.
    pub(super) fn restrictions(&self, latest: u64, view: &NodeView) -> UpgradeRestrictions {
        let Some(assignment) = view.record.as_ref().map(|record| &record.assignment) else {
            return UpgradeRestrictions { keeps_former_data: true, ..UpgradeRestrictions::default() };
        };
        let is_converting = self.is_converting(assignment);
        let has_resigned = assignment.node == view.me && view.persistent.resigned >= assignment.generation;
        let is_way_back = self.held_back() == Some(view.me);

        // Former data is deleted only while there is a primary to copy the new version from (L19).
        let runs_new_version = |peer: &PeerView| {
            let is_primary = |active: &ActiveNodeReport| active.is_primary && active.generation >= assignment.promoted;
            peer.is_fresh(view.now, &view.timing) && peer.report.active.as_ref().is_some_and(is_primary)
        };
        let has_source = !self.switch().replaces(assignment)
            && view.heartbeats.peers.get(&assignment.node).is_some_and(runs_new_version);
        let committed = self.committed.as_ref().filter(|committed| committed.id == latest);
        let would_discard = committed.is_some_and(|committed| committed.action(view.me) == SwitchAction::Discard);

        UpgradeRestrictions {
            is_converting,
            stays_stopped: is_converting && (has_resigned || self.checkpoint.is_some()),
            keeps_former_data: is_way_back || (would_discard && !has_source),
            is_way_back,
        }
    }
}

#[cfg(test)]
mod tests;
