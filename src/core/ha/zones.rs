//! The zones of the members, the rule of `durability=two_zones` (L36), and what the loss of a zone would cost.

use std::collections::{BTreeMap, BTreeSet};

use hasup_base::types::{Generation, NodeId, ZoneName};
use serde::{Deserialize, Serialize};

use crate::capabilities::Capabilities;
use crate::quorum::{PositionReport, covers_every_commit, majority_of_every};
use crate::record::{Assignment, Durability, StoredRecord, SyncStandbySet};

/// The zone of each member that has one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Zones {
    pub members: BTreeMap<NodeId, ZoneName>,
    /// The `zone` settings that are not applied, because all writes would block. Such a machine may have moved already.
    pub refused: BTreeMap<NodeId, ZoneName>,
}

impl StoredRecord for Zones {
    const NAME: &'static str = "zones";
}

impl Zones {
    pub fn of(&self, node: NodeId) -> Option<&ZoneName> {
        self.members.get(&node)
    }

    /// Returns whether two nodes are known to be in different zones.
    pub fn are_apart(&self, one: NodeId, other: NodeId) -> bool {
        self.of(one).zip(self.of(other)).is_some_and(|(one, other)| one != other)
    }

    /// Returns whether `standby` may confirm the commits of `active` under `durability`.
    pub fn may_confirm(&self, durability: Durability, standby: NodeId, active: NodeId) -> bool {
        durability != Durability::TwoZones || self.are_apart(standby, active)
    }

    /// Returns whether every commit of `active` that `set` confirms is in two zones.
    pub fn is_satisfied_by(&self, set: &SyncStandbySet, active: NodeId) -> bool {
        set.k > 0 && set.members.iter().all(|member| self.are_apart(member.node, active))
    }

    /// Returns how many arbitrary ones of `nodes` can be lost with two zones remaining, or `None` if they are not in two
    /// zones even now.
    pub fn spare_nodes(&self, nodes: impl IntoIterator<Item = NodeId>) -> Option<usize> {
        let mut sizes = BTreeMap::<&ZoneName, usize>::new();
        for zone in nodes.into_iter().filter_map(|node| self.of(node)) {
            *sizes.entry(zone).or_default() += 1;
        }

        let outside_largest = sizes.values().sum::<usize>() - sizes.values().max()?;
        outside_largest.checked_sub(1)
    }

    /// Returns whether `nodes` are in at least two zones.
    pub fn span_two(&self, nodes: impl IntoIterator<Item = NodeId>) -> bool {
        self.spare_nodes(nodes).is_some()
    }
}

/// What one member can contribute after the loss of others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberFacts {
    pub capabilities: Capabilities,
    pub is_reachable: bool,
    /// Whether the member is the active node or streams from it.
    pub is_current: bool,
    /// Whether the member is known to have no complete database, as during a rebuild.
    pub lacks_database: bool,
    /// Whether an obstacle keeps the member from taking the active role.
    pub cannot_take_over: bool,
}

/// The consequences of the loss of a zone. If there is none, writes continue or resume by themselves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ZoneLoss {
    /// Some acknowledged commits may exist only in the zone.
    pub loses_commits: bool,
    /// The other voters are no majority.
    pub loses_quorum: bool,
    /// Writes stop until the zone returns or an operator acts. A lost quorum implies this.
    pub blocks_writes: bool,
}

/// The facts from which the loss of a zone is predicted. The assignment must be established.
#[derive(Debug, Clone, Copy)]
pub struct ZoneView<'a> {
    pub zones: &'a Zones,
    pub assignment: &'a Assignment,
    pub durability: Durability,
    /// Whether automatic failover is paused.
    pub is_paused: bool,
    pub members: &'a BTreeMap<NodeId, MemberFacts>,
}

impl ZoneView<'_> {
    /// Predicts the loss of all machines of `zone` at once. A member that may be in that zone counts as lost too.
    pub fn loss_of(self, zone: &ZoneName) -> ZoneLoss {
        let is_lost = |node: NodeId| {
            self.zones.of(node).is_none_or(|own| own == zone) || self.zones.refused.get(&node) == Some(zone)
        };
        let others = || self.members.iter().filter(|(node, _)| !is_lost(**node));
        let active = self.assignment.node;

        let may_be_confirmed_within =
            |set: &SyncStandbySet| set.members.iter().filter(|member| is_lost(member.node)).count() >= set.k as usize;
        let has_copy_outside = others().any(|(_, facts)| facts.capabilities.holds_data && !facts.lacks_database);
        let loses_commits =
            is_lost(active) && (!has_copy_outside || self.assignment.commit_sets.iter().any(may_be_confirmed_within));

        let votes = |node: NodeId| others().any(|(other, facts)| *other == node && facts.is_reachable);
        let loses_quorum = !majority_of_every(&self.assignment.voter_sets, votes);

        let remaining: BTreeSet<NodeId> = others()
            .filter(|(_, facts)| facts.capabilities.confirms_commits && facts.is_current)
            .map(|(node, _)| *node)
            .collect();
        let has_active_node = !is_lost(active) || self.can_fail_over_to(&remaining);
        let blocks_writes = loses_quorum || !has_active_node || !self.can_commit_with(&remaining);

        ZoneLoss { loses_commits, loses_quorum, blocks_writes }
    }

    /// Returns whether one of the standbys `remaining` would become active without the others (L11, L12).
    fn can_fail_over_to(self, remaining: &BTreeSet<NodeId>) -> bool {
        let listed = self.assignment.commit_sets.iter().flat_map(|set| &set.members);
        let reports = listed.filter(|member| remaining.contains(&member.node)).map(|member| {
            let position = self.assignment.start;
            (member.node, PositionReport { incarnation: member.incarnation, position, resigned: Generation(0) })
        });
        let is_candidate = |node: &NodeId| {
            self.members.get(node).is_some_and(|facts| facts.capabilities.may_become_active && !facts.cannot_take_over)
        };

        !self.is_paused
            && covers_every_commit(self.assignment, &reports.collect()).is_ok()
            && remaining.iter().any(is_candidate)
    }

    /// Returns whether the data nodes `remaining` suffice for commits, once the lost ones have left the set (L18 e).
    fn can_commit_with(self, remaining: &BTreeSet<NodeId>) -> bool {
        let data_nodes = self.members.values().filter(|facts| facts.capabilities.confirms_commits).count();
        match self.durability {
            Durability::TwoZones => self.zones.span_two(remaining.iter().copied()),
            Durability::TwoNodes => remaining.len() >= 2 || data_nodes <= 2,
            Durability::BestEffort | Durability::OneNode => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use hasup_base::types::{DataIncarnation, Lsn, Timeline, WalPosition};

    use super::*;
    use crate::record::{AssignmentReason, DataMember, MemberKind};

    /// Returns the zones of the nodes 1, 2, … from one letter each. A dot stands for no zone.
    fn zones(layout: &str) -> Zones {
        let named = (1..).map(NodeId).zip(layout.chars()).filter(|(_, zone)| *zone != '.');
        Zones {
            members: named.map(|(node, zone)| (node, zone.to_string().parse().unwrap())).collect(),
            ..Zones::default()
        }
    }

    /// Predicts the loss of the zone of the active node 1, whose commits wait for one of `standbys`.
    fn loss_of_active_zone(layout: &str, standbys: &[u64], change: impl Fn(NodeId, &mut MemberFacts)) -> ZoneLoss {
        let nodes = || (1..=layout.len() as u64).map(NodeId);
        let facts = |node| {
            let mut facts = MemberFacts {
                capabilities: Capabilities::unmarked(MemberKind::Data),
                is_reachable: true,
                is_current: true,
                lacks_database: false,
                cannot_take_over: false,
            };
            change(node, &mut facts);
            (node, facts)
        };
        let members = standbys.iter().map(|node| DataMember { node: NodeId(*node), incarnation: DataIncarnation(1) });
        let assignment = Assignment {
            generation: Generation(1),
            node: NodeId(1),
            incarnation: DataIncarnation(1),
            promoted: Generation(1),
            timeline: Timeline(2),
            start: WalPosition { timeline: Timeline(1), lsn: Lsn(0) },
            why: AssignmentReason::Bootstrap,
            voter_sets: vec![nodes().collect()],
            commit_sets: vec![SyncStandbySet { members: members.collect(), k: 1 }],
            opened: true,
            since_opened: Vec::new(),
            site: None,
        };
        let view = ZoneView {
            zones: &zones(layout),
            assignment: &assignment,
            durability: Durability::TwoZones,
            is_paused: false,
            members: &nodes().map(facts).collect(),
        };
        view.loss_of(&"a".parse().unwrap())
    }

    #[test]
    fn spare_nodes_assume_that_the_largest_zone_remains() {
        let spare = |layout: &str| zones(layout).spare_nodes((1..=5).map(NodeId));
        assert_eq!(
            ["", "aaa", "aa.", "aab", "abc", "aabb", "aabbc"].map(spare),
            [None, None, None, Some(0), Some(1), Some(1), Some(2)]
        );
    }

    #[test]
    fn prediction_counts_only_members_that_are_known_to_help() {
        let blocked = ZoneLoss { blocks_writes: true, ..ZoneLoss::default() };
        let everything = ZoneLoss { loses_commits: true, loses_quorum: true, blocks_writes: true };
        assert_eq!(loss_of_active_zone("abc", &[2, 3], |_, _| ()), ZoneLoss::default());

        assert_eq!(loss_of_active_zone("ab.", &[2, 3], |_, _| ()), everything, "node 3 may be in the lost zone");
        assert_eq!(loss_of_active_zone("abc", &[2, 3], |node, it| it.is_current = node != NodeId(3)), blocked);
        assert_eq!(loss_of_active_zone("abc", &[2, 3], |_, it| it.cannot_take_over = true), blocked);
        assert_eq!(loss_of_active_zone("aab", &[3], |node, it| it.lacks_database = node == NodeId(3)), everything);
    }
}
