//! The removal and the rebuild of a member: their guard, and their end.
//!
//! Their record is the operators' goals, and [`assign`](crate::assign) takes their steps. `hasup recover` drops them.

use std::collections::BTreeSet;

use hasup_base::types::{DataIncarnation, NodeId};

use super::Operation;
use crate::condition::NodeCondition;
use crate::guards::{condition_of, copy_obstacle};
use crate::heartbeat::NodeReport;
use crate::quorum::majority_of;
use crate::readiness::{NodeObservations, Obstacle, Readiness};
use crate::record::{Assignment, DataMember, Durability, OperatorGoals};

/// Returns the operation that removes `node`.
pub fn removal(node: NodeId, is_reachable: bool) -> Operation {
    if is_reachable { Operation::Removal(node) } else { Operation::LostNodeRemoval(node) }
}

/// Returns whether `assignment` depends on `node` as the active node, a voter or a synchronous standby.
pub fn assignment_depends_on(assignment: &Assignment, node: NodeId) -> bool {
    let votes = assignment.voter_sets.iter().any(|set| set.contains(&node));
    let holds = assignment.commit_sets.iter().any(|set| set.members.iter().any(|member| member.node == node));
    votes || holds || assignment.node == node
}

/// Returns whether the request to rebuild `data` has ended. `reported` is the node's current data incarnation, if known.
pub fn is_rebuild_over(
    data: DataMember,
    active: Option<NodeId>,
    is_member: bool,
    reported: Option<DataIncarnation>,
) -> bool {
    active == Some(data.node) || !is_member || reported.is_some_and(|now| now > data.incarnation)
}

/// Returns the node whose removal ends without effect, because a failover has made it the active one.
pub fn abandoned_removal(goals: &OperatorGoals, assignment: Option<&Assignment>) -> Option<NodeId> {
    assignment.filter(|it| it.opened && goals.removing.contains(&it.node)).map(|it| it.node)
}

/// The facts from which the remaining copies of the database are counted.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaView<'a> {
    /// The members that are neither witnesses nor replicas.
    pub data_nodes: &'a BTreeSet<NodeId>,
    pub assignment: Option<&'a Assignment>,
    pub goals: &'a OperatorGoals,
    pub durability: Durability,
}

/// The reason why the cluster cannot spare a node's copy of the database now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TooFewReplicas {
    /// The data node `lacking` is unreachable or does not stream, so only `remaining` nodes would hold the database.
    Missing { lacking: NodeId, remaining: usize, needed: usize },
    /// The copy on `node` has `condition`, so fewer than two reliable copies would remain.
    Unreliable { node: NodeId, condition: NodeCondition },
}

impl ReplicaView<'_> {
    /// Checks that the cluster can do without the database of `leaving`. `report` returns the current heartbeat report of
    /// a reachable member.
    ///
    /// # Errors
    /// Too few copies would remain, while another data node is missing or has a copy that is not reliable.
    pub fn check_remaining_copies(
        self,
        leaving: NodeId,
        report: impl Fn(NodeId) -> Option<NodeReport>,
    ) -> Result<(), TooFewReplicas> {
        let active = self.assignment.map(|it| it.node);
        let streaming = active.and_then(&report).and_then(|report| report.active).map(|active| active.streaming);
        let waits = self.assignment.and_then(|it| it.commit_sets.last()).is_some_and(|set| set.k > 0);
        // With synchronous commits, an empty list only means that the primary is slow to report its standbys. Without
        // the list, as just after a switchover, each node's own report is all that is known.
        let streaming = streaming.filter(|streaming| !waits || !streaming.is_empty());
        let is_streaming = |node: NodeId| {
            let streaming = streaming.as_ref().filter(|_| Some(node) != active)?;
            Some(streaming.iter().any(|member| member.node == node))
        };
        let readiness_of = |node: NodeId| {
            let report = report(node);
            let is_streaming = is_streaming(node);
            Readiness::judge(NodeObservations { report: report.as_ref(), is_streaming, ..NodeObservations::default() })
        };
        let holds = |node: &NodeId| has_current_copy(&readiness_of(*node));

        // PostgreSQL lists a dead machine as streaming until its connection times out. It may only be cut off from here.
        if !self.data_nodes.contains(&leaving) || !is_streaming(leaving).unwrap_or_else(|| holds(&leaving)) {
            return Ok(());
        }

        // A copy on a node that is being removed as well does not remain.
        let stays = |node: &NodeId| *node != leaving && !(self.goals.removing.contains(node) && holds(node));
        let (holders, lacking): (Vec<_>, Vec<_>) = self.data_nodes.iter().copied().filter(stays).partition(holds);

        // Commits do not wait for a node that is still taking its base backup.
        let is_awaited = |node: &&NodeId| self.assignment.is_some_and(|it| assignment_depends_on(it, **node));
        let needed = match self.durability {
            Durability::TwoNodes => majority_of(holders.len() + lacking.iter().filter(is_awaited).count()).max(2),
            Durability::TwoZones | Durability::OneNode | Durability::BestEffort => 2,
        };
        if let Some(lacking) = lacking.first().filter(|_| holders.len() < needed) {
            return Err(TooFewReplicas::Missing { lacking: *lacking, remaining: holders.len(), needed });
        }

        let holders: Vec<_> = holders.into_iter().map(|node| (node, readiness_of(node))).collect();
        check_reliable_copies(&readiness_of(leaving), &holders)
    }

    /// Returns whether `leaving` has a database without known damage, while every other one that is reachable is
    /// damaged. Such a node must not be removed, even if it lags or does not stream.
    pub fn has_last_undamaged_database(self, leaving: NodeId, report: impl Fn(NodeId) -> Option<NodeReport>) -> bool {
        use NodeCondition::{DataDamaged, DatabaseForeign, DatabaseMissing};

        // Returns `None` for a node that is unreachable or has no complete database.
        let is_damaged = |node: NodeId| {
            let readiness = Readiness::of_report(&report(node)?);
            let lacks_database =
                |it| matches!(it, Obstacle::DataIncomplete | Obstacle::Reported(DatabaseMissing | DatabaseForeign));
            let has_database = !readiness.obstacles().any(lacks_database);
            has_database.then(|| readiness.obstacles().any(|it| it == Obstacle::Reported(DataDamaged)))
        };

        let stays = |node: &NodeId| *node != leaving && !self.goals.removing.contains(node);
        let others: Vec<bool> = self.data_nodes.iter().copied().filter(stays).filter_map(is_damaged).collect();
        let is_undamaged = self.data_nodes.contains(&leaving) && is_damaged(leaving) == Some(false);
        is_undamaged && others.contains(&true) && !others.contains(&false)
    }
}

/// Returns whether a node is reachable and has all data, so that it can confirm commits.
pub fn has_current_copy(node: &Readiness) -> bool {
    !node.obstacles().any(|it| matches!(it, Obstacle::Unreachable | Obstacle::DataIncomplete | Obstacle::NotStreaming))
}

/// Checks that two reliable copies remain among `holders` without `leaving`, or that all of them are reliable.
fn check_reliable_copies(leaving: &Readiness, holders: &[(NodeId, Readiness)]) -> Result<(), TooFewReplicas> {
    let unreliable = |(node, readiness): &(NodeId, Readiness)| {
        Some(TooFewReplicas::Unreliable { node: *node, condition: copy_obstacle(readiness).and_then(condition_of)? })
    };
    let problems: Vec<_> = holders.iter().filter_map(unreliable).collect();

    // Removing or rebuilding an impaired node is its repair.
    let is_refused = copy_obstacle(leaving).is_none() && holders.len() - problems.len() < 2;
    problems.first().filter(|_| is_refused).map_or(Ok(()), |problem| Err(*problem))
}
