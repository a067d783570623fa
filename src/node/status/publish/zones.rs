//! The part of the status that says what the loss of each zone would cost, and how zones limit the tolerated failures.

use std::collections::{BTreeMap, BTreeSet};

use hasup_api::status::NodeStatus;
use hasup_api::zones::{ZoneLossStatus, ZoneStatus};
use hasup_base::types::{NodeId, ZoneName};
use hasup_ha::condition::NodeCondition;
use hasup_ha::guards::rules_out_takeover;
use hasup_ha::readiness::{Obstacle, Readiness};
use hasup_ha::record::Assignment;
use hasup_ha::state::NodeState;
use hasup_ha::zones::{MemberFacts, ZoneLoss, ZoneView, Zones};
use hasup_store::tables::ReplicatedState;

use crate::cluster::zones::zones_of;

/// Adds the replicas among `nodes` to `zones`. The loss of a zone that has only replicas means nothing.
pub(super) fn add_replicas(zones: &mut Vec<ZoneStatus>, nodes: &[NodeStatus]) {
    for replica in nodes.iter().filter(|node| node.capabilities().is_replica()) {
        let Some(name) = &replica.zone else { continue };
        let index = zones.binary_search_by(|zone| zone.name.cmp(name)).unwrap_or_else(|index| {
            let nothing = ZoneLossStatus { loses_commits: false, loses_quorum: false, blocks_writes: false };
            zones.insert(index, ZoneStatus { name: name.clone(), nodes: Vec::new(), if_lost: Some(nothing) });
            index
        });
        zones[index].nodes.push(replica.name.clone());
    }
}

/// The zones of a cluster, and the state of replication from which their losses are predicted.
pub(super) struct ZoneReport<'a> {
    zones: Zones,
    nodes: &'a [NodeStatus],
    /// The established assignment of a serving active node, and the data nodes that are active or stream from it.
    serving: Option<(&'a Assignment, BTreeSet<NodeId>)>,
}

impl<'a> ZoneReport<'a> {
    /// `record` is `None` if this node's assignment may be outdated. `idle` are the reachable standbys that do not stream,
    /// or `None` if no active node reports that.
    pub(super) fn new(
        state: &ReplicatedState,
        record: Option<&'a Assignment>,
        nodes: &'a [NodeStatus],
        idle: Option<&[&NodeStatus]>,
    ) -> Self {
        let is_serving = |record: &&Assignment| {
            record.opened && nodes.iter().any(|node| node.id == record.node && node.state == Some(NodeState::Active))
        };
        let current = idle.map(|idle| {
            let is_current = |node: &&NodeStatus| {
                node.capabilities().holds_data && node.is_reachable && idle.iter().all(|other| other.id != node.id)
            };
            nodes.iter().filter(is_current).map(|node| node.id).collect()
        });
        Self { zones: zones_of(state), nodes, serving: record.filter(is_serving).zip(current) }
    }

    /// Returns each zone with its members and, while a node serves, the consequences of its loss.
    pub(super) fn statuses(
        &self,
        state: &ReplicatedState,
        readiness_of: impl Fn(NodeId) -> Readiness,
    ) -> Vec<ZoneStatus> {
        let mut names = BTreeMap::<&ZoneName, Vec<String>>::new();
        for node in self.nodes {
            if let Some(zone) = self.zones.of(node.id) {
                names.entry(zone).or_default().push(node.name.clone());
            }
        }

        let serving = self.serving.as_ref().filter(|_| !names.is_empty()).map(|(assignment, current)| {
            let facts = |node: &NodeStatus| (node.id, member_facts(node, current, &readiness_of(node.id)));
            (*assignment, self.nodes.iter().map(facts).collect())
        });
        let view = serving.as_ref().map(|(assignment, members)| ZoneView {
            zones: &self.zones,
            assignment,
            durability: state.options.durability,
            is_paused: state.goals.pause.is_some(),
            members,
        });

        let status = |(zone, nodes): (&ZoneName, Vec<String>)| {
            let if_lost = view.map(|view| {
                let ZoneLoss { loses_commits, loses_quorum, blocks_writes } = view.loss_of(zone);
                ZoneLossStatus { loses_commits, loses_quorum, blocks_writes }
            });
            ZoneStatus { name: zone.to_string(), nodes, if_lost }
        };
        names.into_iter().map(status).collect()
    }

    /// Returns how many arbitrary nodes can fail with commits still reaching two zones. If that is none, also returns the
    /// sentence that says why. Returns `None` while no node serves.
    pub(super) fn tolerance(&self) -> Option<(usize, Option<String>)> {
        let (_, current) = self.serving.as_ref()?;
        let Some(spare) = self.zones.spare_nodes(current.iter().copied()) else {
            let text = "Writes wait, because no standby outside the active node's zone streams (durability=two_zones).";
            return Some((0, Some(text.to_owned())));
        };

        let is_needed = |node: &&NodeStatus| {
            current.contains(&node.id) && !self.zones.span_two(current.iter().copied().filter(|it| *it != node.id))
        };
        let needed: Vec<&str> = self.nodes.iter().filter(is_needed).map(|node| node.name.as_str()).collect();
        let text = (spare == 0).then(|| {
            format!(
                "Losing {} blocks writes, because commits need a data node in a second zone (durability=two_zones).",
                needed.join(" or ")
            )
        });
        Some((spare, text))
    }
}

fn member_facts(node: &NodeStatus, current: &BTreeSet<NodeId>, readiness: &Readiness) -> MemberFacts {
    use NodeCondition::{DatabaseForeign, DatabaseMissing};
    let lacks_database =
        |obstacle| matches!(obstacle, Obstacle::DataIncomplete | Obstacle::Reported(DatabaseMissing | DatabaseForeign));
    MemberFacts {
        capabilities: node.capabilities(),
        is_reachable: node.is_reachable,
        is_current: current.contains(&node.id),
        lacks_database: readiness.obstacles().any(lacks_database),
        cannot_take_over: readiness.obstacles().any(rules_out_takeover),
    }
}
