//! The Raft leader's decision logic for changing the assignment: `assign(&ClusterView) -> LeaderPlan`.
//!
//! Every change is a compare-and-set on the log index of the assignment's last change, so a decision based on a stale
//! assignment fails. The leader changes one thing at a time, in this order: renewal or failover, marking the assignment
//! as established (`opened`), synchronous standby sets, voters, and finally Raft leadership.

mod candidate;
mod obstacles;
mod rate_limit;
mod sites;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use hasup_base::mutation::Mutation;
use hasup_base::types::{Generation, NodeId, Timeline, WalPosition};
pub use obstacles::PassedOver;
pub use rate_limit::failover_needs_operator;

use super::heartbeat::{ActiveNodeReport, NodeReport};
use super::quorum::{
    PositionReport, covers_every_commit, majority_of, majority_of_every, may_lose_async_commits,
    voter_failure_tolerance,
};
use super::record::{
    Assignment, AssignmentReason, DataMember, DecisionExplanation, Durability, ResignReason, SyncStandbySet,
};
use super::state::NodeState;
use super::view::{AppliedAssignment, ClusterView, MemberView};

/// One change that the Raft leader makes to the assignment, the Raft group or a pending switchover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AssignmentChange {
    /// Replace the assignment if it was last changed at log index `expected`.
    SetAssignment {
        /// The Raft log index of the assignment's last change.
        expected: u64,
        assignment: Box<Assignment>,
    },
    /// Make these nodes the Raft voters.
    ChangeRaftVoters(BTreeSet<NodeId>),
    /// Transfer Raft leadership to this node (L27).
    TransferLeadership(NodeId),
    /// Delete a switchover request that is complete or obsolete.
    ClearSwitchover,
}

/// The reason that the Raft leader cannot change the assignment yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AssignmentWaitReason {
    /// The failover waits until a majority of the voters has revoked the current generation.
    Revocations {
        /// The generation to be replaced.
        generation: Generation,
        /// The nodes that have revoked or resigned the generation.
        barred: BTreeSet<NodeId>,
    },
    /// Too few nodes that may hold acknowledged commits have reported their final WAL position.
    Positions {
        /// The synchronous standby set that needs more reports.
        set: SyncStandbySet,
        /// The number of the synchronous standby set's members that have reported their final WAL position.
        answered: usize,
    },
    /// The active node has stopped for a major upgrade, which is about to be committed or aborted (L35).
    MajorUpgrade,
    /// A standby that may be the best candidate has not yet reported its final WAL position.
    CandidatePosition { node: NodeId },
    /// The node with the most WAL is not eligible to become active now, so the failover waits.
    Candidate {
        /// The node with the most WAL.
        node: NodeId,
        /// The reason that the node cannot become active.
        because: String,
    },
    /// The best node with the most WAL has an obstacle, so the failover briefly waits for another to fetch that WAL.
    WalFetch {
        /// The more suitable node.
        node: NodeId,
        /// The node with the obstacle.
        from: NodeId,
    },
    /// Nodes have resigned the active role so often that an operator must choose the next active node.
    Operator {
        /// The number of role changes in the last hour that followed a running node's resignation due to a problem.
        changes: u32,
    },
    /// PostgreSQL has crashed repeatedly, so the next failover is delayed.
    CrashBackoff {
        /// The number of automatic role changes in the last hour.
        moves: u32,
    },
    /// A change of the synchronous standby set has not taken effect yet.
    CommitSetSettles,
    /// A change of voters waits until both the old and the new voters have granted the active node's lease.
    RaftVoters,
    /// Automatic failover is paused, so the active role stays with its node.
    Pause {
        /// The node that keeps the active role.
        node: NodeId,
    },
    /// In a cluster without a database, the failover briefly waits for a preferred node to end the generation.
    PreferredNode { node: NodeId },
    /// In a cluster without a database, no node is eligible to become active.
    EligibleNode {
        /// One of the ineligible nodes.
        node: NodeId,
        /// The reason that this node cannot become active.
        because: String,
    },
    /// In a cluster without a database, the new active node has not confirmed its lease yet.
    ActiveNodeLease,
    /// No eligible node has reported the WAL with which this site has taken over (L38).
    RequiredWal,
}

impl fmt::Display for AssignmentWaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Revocations { generation, barred } => {
                write!(
                    f,
                    "a majority to confirm the end of generation {generation} (so far: {})",
                    format_node_names(barred)
                )
            }
            Self::Positions { set, answered } => {
                let members: Vec<String> =
                    set.members.iter().map(|member| member.node.display_name().to_string()).collect();
                write!(f, "more of {} to report where their WAL ends ({answered} have)", members.join(", "))
            }
            Self::CandidatePosition { node } => {
                write!(f, "{node} to report where its WAL ends", node = node.display_name())
            }
            Self::Candidate { node, because } => {
                write!(f, "{node}, which has the most WAL: {because}", node = node.display_name())
            }
            Self::WalFetch { node, from } => write!(
                f,
                "{node} to fetch the WAL of {from}, which is less ready to take over",
                node = node.display_name(),
                from = from.display_name()
            ),
            Self::Operator { changes } => write!(
                f,
                "an operator: running nodes have given up the active role {changes} times within an hour, and now once \
                 more. Find the cause with `hasup history`, then choose the active node with `hasup promote NODE`"
            ),
            Self::CrashBackoff { moves } => write!(
                f,
                "the end of a pause: PostgreSQL has crashed again, and the active role has moved {moves} times within an hour. \
                 PostgreSQL's log on the former active node shows why"
            ),
            Self::PreferredNode { node } => write!(f, "{} to be ready to take over", node.display_name()),
            Self::EligibleNode { node, because } => {
                write!(f, "a node that can become active. {} cannot: {because}", node.display_name())
            }
            Self::ActiveNodeLease => f.write_str("the new active node to confirm its lease"),
            Self::RequiredWal => f.write_str(
                "a node with the last WAL of the other site. If those nodes are lost, run `hasup site promote --accept-loss`",
            ),
            Self::CommitSetSettles => f.write_str("the new synchronous standbys to take effect"),
            Self::MajorUpgrade => f.write_str("the conversion of the database to a new major version of PostgreSQL"),
            Self::RaftVoters => f.write_str("Raft's voters to change"),
            Self::Pause { node } => write!(
                f,
                "{node} to be able to take writes again, or the end of the pause: until then, no other node becomes active. \
                 `hasup resume` ends the pause",
                node = node.display_name()
            ),
        }
    }
}

fn format_node_names(nodes: &BTreeSet<NodeId>) -> String {
    if nodes.is_empty() {
        return "none".to_owned();
    }
    nodes.iter().map(|node| node.display_name().to_string()).collect::<Vec<_>>().join(", ")
}

/// The Raft leader's decision: at most one change, its explanation, and the reasons for waiting.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LeaderPlan {
    /// The change to the assignment, the Raft group or a pending switchover that the leader makes next, if any.
    pub change: Option<AssignmentChange>,
    /// The facts, rule and step that explain the change.
    pub why: DecisionExplanation,
    /// The conditions that the leader is waiting for.
    pub waiting_on: Vec<AssignmentWaitReason>,
    /// The nodes that a new assignment passes over because of their obstacles. `why` has a fact for each.
    pub passed_over: Vec<PassedOver>,
}

/// Decides which change the Raft leader makes next. Every view yields a plan, usually an empty one.
pub fn assign(view: &ClusterView) -> LeaderPlan {
    let Some(record) = &view.record else { return LeaderPlan::default() };
    let leader = LeaderPlanner { view, record, a: &record.assignment };
    leader.assign()
}

struct LeaderPlanner<'a> {
    view: &'a ClusterView,
    record: &'a AppliedAssignment,
    a: &'a Assignment,
}

impl LeaderPlanner<'_> {
    fn assign(&self) -> LeaderPlan {
        let mut assigned = LeaderPlan::default();
        let holder = self.reachable_active_report();
        if let Some(goal) = &self.view.goals.switchover
            && (!self.a.covers_generation(goal.from) && self.a.opened)
        {
            return self.plan_with_reason(
                AssignmentChange::ClearSwitchover,
                "the switchover has finished",
                "L7",
                "its order is cleared",
            );
        }
        let mut others =
            self.view.members.keys().filter(|node| **node != self.a.node && self.is_remaining_data_node(**node));
        if let Some(goal) = self.view.goals.switchover.as_ref().filter(|_| self.a.opened)
            && !others.any(|node| goal.to.is_none_or(|to| to == *node))
        {
            return self.plan_with_reason(
                AssignmentChange::ClearSwitchover,
                "the target of the switchover is being removed, or is no member",
                "L7",
                "its order is cleared",
            );
        }
        if let Some(active) = holder {
            if self.is_revoked_by_any_node() {
                if active.is_primary || self.a.receives() {
                    return self.plan_renewal();
                }
                // The node is not a primary yet. Either the other voters grant it the lease, or they revoke the
                // generation too.
            } else {
                return self.plan_reconfiguration(active);
            }
        }
        self.plan_failover(&mut assigned);
        if assigned.change.is_none()
            && let Some(left) = voters::plan_raft_leadership_transfer(self)
        {
            assigned = LeaderPlan { waiting_on: std::mem::take(&mut assigned.waiting_on), ..left };
        }
        assigned
    }

    /// Returns the active node's report if it has not resigned and heartbeats currently pass in both directions.
    fn reachable_active_report(&self) -> Option<ActiveNodeReport> {
        let member = self.view.members.get(&self.a.node)?;
        let report = member.report.as_ref()?;
        let is_alive = member.is_reachable && report.resigned < self.a.generation;
        report.active.clone().filter(|_| is_alive)
    }

    fn reports(&self) -> impl Iterator<Item = (NodeId, &MemberView, &NodeReport)> {
        self.view.members.iter().filter_map(|(node, member)| Some((*node, member, member.report.as_ref()?)))
    }

    fn report_of(&self, node: NodeId) -> Option<&NodeReport> {
        self.view.members.get(&node)?.report.as_ref()
    }

    /// Returns whether `node` is being removed from the cluster.
    ///
    /// The active node never counts as leaving, even if its removal was requested earlier: it must hand over the role
    /// first, and nothing else may wait for that (L22). No node counts as leaving before the assignment is established,
    /// which may still need it, nor while it is the last usable standby.
    fn is_leaving(&self, node: NodeId) -> bool {
        let is_requested = self.view.members.get(&node).is_some_and(|member| member.is_leaving);
        is_requested && self.a.opened && node != self.a.node && !self.is_last_usable_standby(node)
    }

    /// Returns whether commits rely on the running standby `node`, while none of the standbys that are meant to remain
    /// is streaming.
    ///
    /// The guard of a removal runs only at its start. If the other standby fails after that, L18 g makes the removal
    /// wait, as it would otherwise leave one copy of the database and commits that wait for no standby.
    fn is_last_usable_standby(&self, node: NodeId) -> bool {
        if self.view.mutations.is_active(Mutation::RemoveLastStandby) {
            return false;
        }
        let Some(active) = self.reachable_active_report() else { return false };

        let is_in_a_set = self.a.commit_sets.iter().flat_map(|set| &set.members).any(|member| member.node == node);
        let is_reachable = self.view.members.get(&node).is_some_and(|member| member.is_reachable);
        let is_usable = is_reachable && self.report_of(node).is_some_and(NodeReport::has_usable_data);

        let is_to_remain = |(other, member): &(&NodeId, &MemberView)| {
            let confirms = member.capabilities().confirms_commits && self.may_confirm(**other, self.a.node);
            **other != self.a.node && confirms && !member.is_leaving
        };
        let remaining: Vec<NodeId> = self.view.members.iter().filter(is_to_remain).map(|(other, _)| *other).collect();
        let has_successor = active.streaming.iter().any(|member| remaining.contains(&member.node));

        is_in_a_set && is_usable && !remaining.is_empty() && !has_successor
    }

    /// Returns whether the zones let `standby` confirm the commits of `active` (L36).
    fn may_confirm(&self, standby: NodeId, active: NodeId) -> bool {
        self.view.zones.may_confirm(self.view.durability, standby, active)
    }

    /// Returns whether `set` lets the active node acknowledge a commit within one zone, although it must not (L36).
    fn violates_zones(&self, set: &SyncStandbySet) -> bool {
        self.view.durability == Durability::TwoZones && !self.view.zones.is_satisfied_by(set, self.a.node)
    }

    fn is_remaining_data_node(&self, node: NodeId) -> bool {
        self.view.members.get(&node).is_some_and(|member| member.capabilities().confirms_commits)
            && !self.is_leaving(node)
    }

    /// Returns whether `node` reports that it has never held a complete database.
    ///
    /// Its base backup may take hours, and commits must not wait for it. A node that has not reported, or has only just
    /// started, may hold the database.
    fn has_never_held_database(&self, node: NodeId) -> bool {
        self.report_of(node).is_some_and(|report| report.state == NodeState::Joining)
    }

    fn has_revoked(&self, node: NodeId) -> bool {
        self.report_of(node).is_some_and(|report| {
            report.barred >= self.a.generation || (node == self.a.node && report.resigned >= self.a.generation)
        })
    }

    fn is_revoked_by_any_node(&self) -> bool {
        self.reports().any(|(node, ..)| self.has_revoked(node))
    }

    fn plan_with_reason(&self, order: AssignmentChange, fact: &str, rule: &str, step: &str) -> LeaderPlan {
        let why = DecisionExplanation { facts: vec![fact.to_owned()], rule: rule.to_owned(), step: step.to_owned() };
        LeaderPlan { change: Some(order), why, ..LeaderPlan::default() }
    }

    fn set_assignment(&self, assignment: Assignment) -> AssignmentChange {
        AssignmentChange::SetAssignment { expected: self.record.index, assignment: Box::new(assignment) }
    }

    /// Returns an assignment that keeps the active node and its running primary under the next generation (L14, L22).
    fn renewed_assignment(&self, why: AssignmentReason) -> Assignment {
        Assignment { generation: self.next_generation(), why, ..self.a.clone() }
    }

    /// Returns the generation after both the current one and all that members have revoked. A repaired node has revoked
    /// all generations of its abandoned history, which may be higher than the current one (L30).
    fn next_generation(&self) -> Generation {
        self.reports().map(|(_, _, report)| report.barred).fold(self.a.generation, Generation::max).next()
    }

    fn plan_renewal(&self) -> LeaderPlan {
        let role = if self.view.has_database { "runs the primary" } else { "holds the role" };
        let fact = format!(
            "some nodes have ended generation {}, but {} still {role} and is reachable",
            self.a.generation,
            self.a.node.display_name()
        );
        let order = self.set_assignment(self.renewed_assignment(AssignmentReason::Renewed));
        self.plan_with_reason(order, &fact, "L14", &format!("{} stays active", self.a.node.display_name()))
    }

    // ---- The active node is healthy. ----

    fn plan_reconfiguration(&self, active: ActiveNodeReport) -> LeaderPlan {
        if self.a.receives() && !self.a.opened {
            // A receiver establishes its assignment itself (L38).
            return voters::plan_raft_leadership_transfer(self).unwrap_or_default();
        }
        let is_changing = !self.a.opened || self.a.commit_sets.len() > 1;
        if is_changing && let Some(assigned) = self.complete_sync_set_change(&active) {
            return assigned;
        }
        if self.a.opened && self.a.commit_sets.len() == 1 && self.a.voter_sets.len() > 1 {
            return voters::plan_voter_change_completion(self, &active);
        }
        if self.view.has_database
            && !self.a.receives()
            && let Some(assigned) = self.start_sync_set_change(&active)
        {
            return assigned;
        }
        if is_changing {
            let wait = if self.view.has_database {
                AssignmentWaitReason::CommitSetSettles
            } else {
                AssignmentWaitReason::ActiveNodeLease
            };
            return LeaderPlan { waiting_on: vec![wait], ..LeaderPlan::default() };
        }
        if let Some(assigned) = voters::plan_voter_change_start(self) {
            return assigned;
        }
        let voters = self.a.voter_sets.last();
        if let Some(order) = voters.and_then(|voters| voters::plan_leadership_transfer_to_voter(self, voters)) {
            return self.plan_with_reason(
                order,
                "the Raft leader is no longer a voter",
                "L22",
                "Raft leadership moves to another voter",
            );
        }
        voters::plan_raft_leadership_transfer(self).unwrap_or_default()
    }

    /// Completes a change of synchronous standby sets and marks the assignment as established, once k members of the
    /// newest set hold all WAL up to the change (L16, L18).
    fn complete_sync_set_change(&self, active: &ActiveNodeReport) -> Option<LeaderPlan> {
        let newest = self.a.commit_sets.last()?;
        if active.record != self.record.index {
            // The report refers to an earlier assignment, whose newest set may have been identical.
            return None;
        }
        let is_settled = active.settled.as_ref() == Some(newest);
        if self.a.opened {
            if !is_settled {
                return None;
            }
            let fact = format!("commits now wait for {}", describe_sync_set(newest));
            let order = self.set_assignment(Assignment { commit_sets: vec![newest.clone()], ..self.a.clone() });
            return Some(self.plan_with_reason(
                order,
                &fact,
                "L18",
                "the change of the synchronous standbys is complete",
            ));
        }
        // An empty set takes effect only once the assignment is established. Until then, no commit is acknowledged
        // (L15).
        let has_one_set = self.a.commit_sets.len() == 1 || newest.k == 0 || is_settled;
        if !(active.may_open && active.generation >= self.a.promoted && has_one_set) {
            return None;
        }
        let mut opened =
            Assignment { opened: true, since_opened: Vec::new(), commit_sets: vec![newest.clone()], ..self.a.clone() };
        if let Some(site) = &mut opened.site {
            // From now on, L11 covers the WAL that the other site has handed over.
            site.required_wal = None;
        }
        let name = self.a.node.display_name();
        let fact = match self.view.has_database {
            true => format!("{name} is the primary, and enough standbys have its WAL up to the promotion"),
            false => format!("a majority has granted {name} its lease"),
        };
        Some(self.plan_with_reason(
            self.set_assignment(opened),
            &fact,
            "L16",
            "the change of the active node is complete",
        ))
    }

    /// Starts a change of the synchronous standby set if one is needed (L18).
    ///
    /// While another change is in progress or the assignment is not established, a set is added only if it has enough
    /// streaming members and the newest set does not, because its members were rebuilt or lost.
    fn start_sync_set_change(&self, active: &ActiveNodeReport) -> Option<LeaderPlan> {
        let newest = self.a.commit_sets.last().cloned().unwrap_or_else(SyncStandbySet::none);
        // An operator's rebuild waits until commits do not depend on the node (L19).
        let rebuilding = &self.view.goals.rebuilding;
        let mut wanted = self.desired_sync_set(active, &newest, rebuilding);
        if !has_enough_streaming_members(&wanted, active) {
            // The other standbys were lost meanwhile, so commits need the node again. A node that has left every set may
            // have begun its rebuild.
            let has_left = |member: &&DataMember| self.a.commit_sets.iter().all(|set| !set.members.contains(member));
            wanted = self.desired_sync_set(active, &newest, &rebuilding.iter().filter(has_left).copied().collect());
        }
        if wanted == newest {
            return None;
        }
        let is_settled = self.a.opened && self.a.commit_sets.len() == 1;
        if !is_settled && !active.is_primary {
            return None;
        }

        let can_wait = !is_settled
            && (has_enough_streaming_members(&newest, active) || !has_enough_streaming_members(&wanted, active));
        // Such a change might never complete.
        let would_block_writes = newest.k > 0 && wanted.k > 0 && !has_enough_streaming_members(&wanted, active);
        // Commits must rather block than be acknowledged within one zone (L36).
        if (can_wait || would_block_writes) && !self.violates_zones(&newest) {
            return None;
        }

        let (fact, step) = (
            format!("commits will wait for {}", describe_sync_set(&wanted)),
            format!(
                "synchronous standbys change from {} to {}",
                describe_sync_set(&newest),
                describe_sync_set(&wanted)
            ),
        );
        let mut commit_sets = self.retained_sync_sets();
        commit_sets.push(wanted);
        let order = self.set_assignment(Assignment { commit_sets, ..self.a.clone() });
        Some(self.plan_with_reason(order, &fact, "L18", &step))
    }

    /// Returns the desired synchronous standby set, without the `excluded` members. A standby joins it once it is
    /// streaming and has caught up.
    fn desired_sync_set(
        &self,
        active: &ActiveNodeReport,
        current: &SyncStandbySet,
        excluded: &BTreeSet<DataMember>,
    ) -> SyncStandbySet {
        let votes = |node: NodeId| self.a.voter_sets.iter().any(|voters| voters.contains(&node));
        // An unreachable non-voter may have been lost before it held any data, and the leader may never have heard from
        // it.
        let is_there = |node: NodeId| {
            let is_whole = |report: &NodeReport| report.data.is_some_and(|data| data.is_intact);
            self.view.members.get(&node).is_some_and(|member| member.is_reachable)
                && self.report_of(node).is_some_and(is_whole)
        };
        let is_waited_for =
            |node: NodeId| self.a.commit_sets.iter().any(|set| set.members.iter().any(|member| member.node == node));
        let holds = |node: &&NodeId| {
            let counts = **node == self.a.node || votes(**node) || is_waited_for(**node) || is_there(**node);
            self.is_remaining_data_node(**node) && !self.has_never_held_database(**node) && counts
        };
        let data_nodes = self.view.members.keys().filter(holds).count();
        let is_member = |node: NodeId| {
            node != self.a.node && self.is_remaining_data_node(node) && self.may_confirm(node, self.a.node)
        };
        let answers_for_itself = |member: &&DataMember| {
            let data = self.report_of(member.node).and_then(|report| report.data);
            data.is_some_and(|data| data.is_intact && data.incarnation == member.incarnation)
        };
        let streaming: BTreeSet<DataMember> = active
            .streaming
            .iter()
            .filter(|member| is_member(member.node) && !excluded.contains(member))
            .filter(answers_for_itself)
            .copied()
            .collect();
        let may_shrink = match self.view.durability {
            Durability::TwoZones => false,
            Durability::TwoNodes => data_nodes <= 2,
            Durability::BestEffort | Durability::OneNode => true,
        };
        let is_gone = |member: &DataMember| {
            let since = self.view.not_streaming_since.get(&member.node);
            let is_long = since.is_some_and(|since| self.view.now.since(*since) > self.view.timing.degrade_after);
            !streaming.contains(member) && is_long
        };
        let present = current.members.iter().filter(|member| !is_gone(member)).count();
        // The standbys in the active node's zone do not count for L11 b, so a lost member could block a later failover.
        let needs_two_zones = self.view.durability == Durability::TwoZones;
        let drops_lost_members = may_shrink || needs_two_zones || self.is_weakened_by_lost_members(current, present);
        let stays = |member: &&DataMember| {
            // The node reports a newer data incarnation, so the old one can neither acknowledge commits nor report a
            // position.
            let data = self.report_of(member.node).and_then(|report| report.data);
            let is_replaced = data.is_some_and(|data| data.incarnation > member.incarnation);
            let is_lost = drops_lost_members && is_gone(member);
            // The node's WAL has diverged from the active node's. It waits to leave the set and is then rebuilt.
            let is_given_up = self.report_of(member.node).is_some_and(|report| report.state == NodeState::Rejoining)
                && current.members.iter().filter(|other| other != member && streaming.contains(other)).count()
                    >= current.required_member_count();
            is_member(member.node) && !is_replaced && !is_lost && !is_given_up && !excluded.contains(member)
        };
        let mut members: BTreeSet<DataMember> = current.members.iter().filter(stays).copied().collect();
        members.extend(streaming);
        if self.view.durability == Durability::OneNode {
            return SyncStandbySet { members, k: 0 };
        }
        if members.is_empty() && needs_two_zones {
            return if self.violates_zones(current) { SyncStandbySet::blocking() } else { current.clone() };
        }
        let needs_standby = !may_shrink && !self.view.mutations.is_active(Mutation::DropLastStandby);
        if members.is_empty() && data_nodes > 1 && needs_standby && current.k > 0 {
            // Blocking on a lost standby is safer than switching to asynchronous commits without the operator's
            // consent.
            return current.clone();
        }
        majority_sync_set(members)
    }

    /// Returns whether the lost members of `set` must leave it, of which `present` members are not lost (L18 e).
    ///
    /// They must if commits are blocked. They also must if the set tolerates fewer losses than the voters do, as with
    /// four data nodes and a witness, so that the next loss does not block commits.
    fn is_weakened_by_lost_members(&self, set: &SyncStandbySet, present: usize) -> bool {
        if self.view.mutations.is_active(Mutation::KeepLostStandbys) {
            return false;
        }
        let required = set.required_member_count();
        let spare_standbys = set.members.len().saturating_sub(required);
        let spare_voters = voter_failure_tolerance(self.a, |_| true);
        present < required || (required > 1 && spare_standbys < spare_voters)
    }

    /// Returns the synchronous standby sets that stay assigned while a new one takes effect: all of them (L18).
    fn retained_sync_sets(&self) -> Vec<SyncStandbySet> {
        if self.view.mutations.is_active(Mutation::DropOldCommitSet) { Vec::new() } else { self.a.commit_sets.clone() }
    }

    // ---- The active node is unavailable. ----

    /// Plans a failover. A majority of voters must have revoked the generation and enough standbys must have reported
    /// their WAL position (L11). The new active node is then chosen by L12.
    fn plan_failover(&self, assigned: &mut LeaderPlan) {
        if let Some(a) = sites::without_preserved_commits(self) {
            return LeaderPlanner { a: &a, ..*self }.plan_failover(assigned);
        }

        let generation = self.a.generation;
        if !self.is_revoked_by_majority() {
            if self.is_revoked_by_any_node() {
                let barred = self.reports().map(|(node, ..)| node).filter(|node| self.has_revoked(*node)).collect();
                assigned.waiting_on.push(AssignmentWaitReason::Revocations { generation, barred });
            }
            return;
        }
        let answers = self.position_reports();
        if self.view.has_database
            && let Err(uncovered) = covers_every_commit(self.a, &answers)
            && self.must_cover_every_commit()
        {
            assigned
                .waiting_on
                .push(AssignmentWaitReason::Positions { set: uncovered.set, answered: uncovered.reported });
            if self.view.goals.pause.is_some() {
                // The missing reports may be from nodes whose PostgreSQL an operator stopped during the pause.
                assigned.waiting_on.push(AssignmentWaitReason::Pause { node: self.a.node });
            }
            return;
        }
        if let Some(wait) = rate_limit::failover_wait_reason(self) {
            assigned.waiting_on.push(wait);
            return;
        }
        if let Some(node) = candidate::awaited_position_report(self, &answers) {
            assigned.waiting_on.push(match self.view.has_database {
                true => AssignmentWaitReason::CandidatePosition { node },
                false => AssignmentWaitReason::PreferredNode { node },
            });
            return;
        }
        match candidate::choose_active_node(self, &answers) {
            Ok(node) if answers.get(&node).is_some_and(|answer| self.a.lacks_required_wal(answer.position)) => {
                assigned.waiting_on.push(AssignmentWaitReason::RequiredWal);
            }
            Ok(node) => *assigned = self.assign_active_role(node, &answers),
            Err(_) if self.view.goals.pause.is_some() => {
                assigned.waiting_on.push(AssignmentWaitReason::Pause { node: self.a.node });
            }
            Err(wait) => assigned.waiting_on.extend(wait),
        }
    }

    /// Returns whether a majority of every voter set has revoked the generation. A resignation is no substitute (L11).
    fn is_revoked_by_majority(&self) -> bool {
        majority_of_every(&self.a.voter_sets, |voter| self.has_revoked(voter))
            || (self.view.mutations.is_active(Mutation::ResignationWithoutBars) && self.has_active_node_resigned())
    }

    /// Returns whether a failover requires that the reported WAL positions cover every commit. It does even after a
    /// resignation (L11), unless a test enables a deliberate bug.
    fn must_cover_every_commit(&self) -> bool {
        let is_waived = self.view.mutations.is_active(Mutation::VotesWithoutData)
            || (self.view.mutations.is_active(Mutation::ResignationWithoutPositions)
                && self.has_active_node_resigned());
        !is_waived
    }

    fn has_active_node_resigned(&self) -> bool {
        self.report_of(self.a.node).is_some_and(|report| report.resigned >= self.a.generation)
    }

    /// Returns the final WAL positions of the nodes that can no longer acknowledge commits of the generation being
    /// replaced.
    ///
    /// Without a database, every data node that has ended the generation and its services counts, and all have the same
    /// position (L31).
    fn position_reports(&self) -> BTreeMap<NodeId, PositionReport> {
        let answer = |(node, member, report): (NodeId, &MemberView, &NodeReport)| {
            // The WAL of a replica counts for nothing (L37).
            let data = report.data.filter(|data| data.is_intact && member.capabilities().holds_data)?;
            let position = match self.view.has_database {
                true => self.counted(data.stated.filter(|stated| stated.under >= self.a.generation)?.position),
                false => {
                    let runs_services = matches!(report.state, NodeState::ActiveMinority | NodeState::Demoting);
                    (self.has_revoked(node) && !runs_services).then_some(self.a.start)?
                }
            };
            let answer = PositionReport { incarnation: data.incarnation, position, resigned: report.resigned };
            Some((node, answer))
        };
        self.reports().filter_map(answer).collect()
    }

    /// Returns the position by which a node ranks. WAL on an abandoned timeline counts as none (L38).
    fn counted(&self, position: WalPosition) -> WalPosition {
        match self.view.mutations.is_active(Mutation::CountAbandonedTimelines) {
            true => position,
            false => self.a.counted_position(position),
        }
    }

    fn assign_active_role(&self, node: NodeId, answers: &BTreeMap<NodeId, PositionReport>) -> LeaderPlan {
        let Some(answer) = answers.get(&node) else { return LeaderPlan::default() };
        let generation = self.next_generation();
        let mut since_opened = if self.a.opened { Vec::new() } else { self.a.since_opened.clone() };
        since_opened.push(self.a.to_prior());
        let (why, fact) = self.failover_reason();
        let assignment = Assignment {
            generation,
            node,
            incarnation: answer.incarnation,
            promoted: generation,
            timeline: self.highest_timeline().next(),
            start: answer.position,
            why,
            voter_sets: self.a.voter_sets.clone(),
            commit_sets: vec![self.initial_sync_set(node, answers)],
            opened: false,
            since_opened,
            site: None,
        };
        let assignment = sites::adapt_to_site(self, assignment);

        let passed_over = obstacles::passed_over_nodes(self, answers, node);
        let of_obstacles: Vec<String> = passed_over
            .iter()
            .map(PassedOver::describe)
            .chain(obstacles::describe_accepted_obstacles(self, node))
            .collect();

        if !self.view.has_database {
            let assignment =
                Assignment { timeline: self.a.timeline, commit_sets: vec![SyncStandbySet::none()], ..assignment };
            let step = format!("{} becomes active under generation {generation}", node.display_name());
            let mut plan = self.plan_with_reason(self.set_assignment(assignment), &fact, "L31", &step);
            plan.why.facts.extend(of_obstacles);
            return LeaderPlan { passed_over, ..plan };
        }

        let stated = |(node, answer): (&NodeId, &PositionReport)| {
            format!("{node} has WAL up to {}", answer.position, node = node.display_name())
        };
        let mut facts = vec![fact];
        facts.extend(answers.iter().map(stated));
        let rank = |answer: &PositionReport| (answer.position.timeline, answer.position.lsn);
        if let Some((ahead, _)) =
            answers.iter().max_by_key(|(_, answer)| rank(answer)).filter(|(_, best)| rank(best) > rank(answer))
        {
            let because =
                candidate::ineligibility_reason(self, *ahead).map(|because| format!(": {because}")).unwrap_or_default();
            facts.push(format!(
                "{ahead} has more WAL, without acknowledged commits in it, and was not chosen{because}",
                ahead = ahead.display_name()
            ));
        }
        facts.extend(of_obstacles);
        if may_lose_async_commits(self.a, answers) {
            facts.push(format!(
                "commits did not wait for standbys (durability=one_node): commits that only {} has may be lost; its \
                 WAL is saved when it comes back",
                self.a.node.display_name()
            ));
        }
        let role = if assignment.receives() { "the receiver" } else { "active" };
        let step = format!(
            "{node} becomes {role} under generation {generation}, timeline {}",
            assignment.timeline,
            node = node.display_name()
        );
        let why = DecisionExplanation { facts, rule: "L11, L12".to_owned(), step };
        LeaderPlan { change: Some(self.set_assignment(assignment)), why, waiting_on: Vec::new(), passed_over }
    }

    fn failover_reason(&self) -> (AssignmentReason, String) {
        let node = self.a.node;
        let resigned = self.report_of(node).filter(|report| report.resigned >= self.a.generation);
        match resigned.map(|report| report.resign_reason.clone()) {
            Some(because) => {
                let because = because.unwrap_or(ResignReason::Superseded);
                let fact = format!(
                    "{node} gave up the active role of generation {}: {because}",
                    self.a.generation,
                    node = node.display_name()
                );
                (AssignmentReason::Resigned { node, because }, fact)
            }
            None => {
                let fact = format!(
                    "a majority lost contact with {node} and ended generation {}",
                    self.a.generation,
                    node = node.display_name()
                );
                (AssignmentReason::Silent { node }, fact)
            }
        }
    }

    /// Returns the highest of all assigned and reported timelines. The next promotion gets a higher one, so that only one
    /// node ever creates each timeline (L13).
    fn highest_timeline(&self) -> Timeline {
        let reported = self.reports().filter_map(|(_, _, report)| report.data).flat_map(|data| {
            [data.position, data.stated.map(|stated| stated.position)].into_iter().flatten().map(|at| at.timeline)
        });
        reported.chain(self.reserved_timeline()).max().unwrap_or_default()
    }

    /// Returns the assignment's timeline, which stays reserved even if no node reports WAL on it (L13).
    fn reserved_timeline(&self) -> Option<Timeline> {
        (!self.view.mutations.is_active(Mutation::TimelinesCollide)).then_some(self.a.timeline)
    }

    /// Plans the new primary's synchronous standby set from the available nodes (L16).
    fn initial_sync_set(&self, chosen: NodeId, answers: &BTreeMap<NodeId, PositionReport>) -> SyncStandbySet {
        let data_nodes: Vec<NodeId> = self
            .view
            .members
            .iter()
            .filter(|(node, member)| member.capabilities().confirms_commits && !self.has_never_held_database(**node))
            .map(|(node, _)| *node)
            .collect();
        if self.view.durability == Durability::OneNode {
            // Standbys are added once they stream. One that lags by days must not count as holding the WAL.
            return SyncStandbySet::none();
        }
        let last_known = |node: NodeId| {
            let reported = self.report_of(node).and_then(|report| report.data).map(|data| data.incarnation);
            let recorded = || {
                let members = self.a.commit_sets.iter().flat_map(|set| &set.members);
                members.filter(|member| member.node == node).map(|member| member.incarnation).max()
            };
            let own = || (node == self.a.node).then_some(self.a.incarnation);
            reported.or_else(own).or_else(recorded)
        };
        // Members without data do not count: commits must not wait for a base backup that itself waits for commits.
        // A voter has held data, even if it has left the set and this leader has never heard from it (L18 f).
        let votes = |node: &NodeId| self.a.voter_sets.iter().any(|voters| voters.contains(node));
        let holds = |node: &&NodeId| **node == chosen || votes(node) || last_known(**node).is_some();
        let holders = data_nodes.iter().filter(holds).count();

        // A node that shuts down cleanly has reported its position, but does not replicate until it is restarted.
        let is_leaving = |node: &NodeId| {
            let ended = self.report_of(*node).filter(|report| report.resigned >= self.a.generation);
            *node == self.a.node && ended.is_some_and(|report| report.resign_reason == Some(ResignReason::Stopping))
        };
        let is_available = |node: &NodeId| answers.contains_key(node) && !is_leaving(node);
        let needs_two_zones = self.view.durability == Durability::TwoZones;
        let counts = |node: &NodeId| holders > 2 || needs_two_zones || is_available(node);
        let members: BTreeSet<DataMember> = data_nodes
            .iter()
            .filter(|node| **node != chosen)
            .filter(|node| counts(node) && self.may_confirm(**node, chosen))
            .filter_map(|node| Some(DataMember { node: *node, incarnation: last_known(*node)? }))
            .collect();
        // A node being rebuilt may not acknowledge commits for hours. It is included only if there is no other standby.
        let is_whole = |member: &&DataMember| {
            self.report_of(member.node).and_then(|report| report.data).is_none_or(|data| data.is_intact)
        };
        let whole: BTreeSet<DataMember> = members.iter().filter(is_whole).copied().collect();
        let set = majority_sync_set(if whole.is_empty() { members } else { whole });
        if !needs_two_zones {
            return set;
        }

        // The lost zone may hold most of the set. Waiting for `degrade_after` would only prolong the outage.
        let available: BTreeSet<DataMember> = set.members.iter().filter(|it| is_available(&it.node)).copied().collect();
        match available.len() {
            _ if set.members.is_empty() => SyncStandbySet::blocking(),
            count if count > 0 && count < set.required_member_count() => majority_sync_set(available),
            _ => set,
        }
    }
}

/// Returns whether enough members of a synchronous standby set are streaming from the active node.
fn has_enough_streaming_members(set: &SyncStandbySet, active: &ActiveNodeReport) -> bool {
    set.members.iter().filter(|member| active.streaming.contains(member)).count() >= set.required_member_count()
}

/// Builds the synchronous standby set in which the primary and k of `members` form a majority of the data nodes.
fn majority_sync_set(members: BTreeSet<DataMember>) -> SyncStandbySet {
    let k = majority_of(1 + members.len()) - 1;
    if k == 0 { SyncStandbySet::none() } else { SyncStandbySet { members, k: u32::try_from(k).unwrap_or(u32::MAX) } }
}

fn describe_sync_set(set: &SyncStandbySet) -> String {
    let members: Vec<String> = set.members.iter().map(|member| member.node.display_name().to_string()).collect();
    if set.allows_data_loss() {
        return format!("nobody, while {} replicate asynchronously", members.join(", "));
    }
    if set.k == 0 {
        return "nobody".to_owned();
    }
    if members.is_empty() {
        return "a standby in another zone".to_owned();
    }
    if set.k as usize == members.len() {
        return members.join(", ");
    }
    format!("any {} of {}", set.k, members.join(", "))
}
