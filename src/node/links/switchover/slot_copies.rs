//! The check before a planned switchover that the successor has a copy of each logical replication slot.
//!
//! The nodes are queried for this. Their periodic reports miss a slot that was created seconds ago, and the absence of
//! a report does not prove that a copy exists.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_postgres::slots::user::UserSlot;
use hasup_store::tables::releases::all_members_support;

use crate::cluster::Cluster;
use crate::database::cluster_settings::join_with_and;
use crate::database::user_slots::UserSlotSync;

/// The logical slots that must outlast a switchover, and their copies. The default requires no slot.
#[derive(Debug, Clone, Default)]
pub(crate) struct SlotCopies {
    required: Vec<UserSlot>,
    /// Whether the active node has not listed its slots, although it may have some.
    is_unknown: bool,
    /// The complete copies on each standby that has responded.
    copies: BTreeMap<NodeId, Vec<UserSlot>>,
}

impl SlotCopies {
    /// Queries the active node for its slots and, only if it has any, the standbys for their copies.
    pub(super) async fn query(cluster: &Cluster, user_slots: &UserSlotSync) -> Self {
        let state = cluster.store.state();
        // A receiver is a standby, and has no slots that the others copy.
        let record = state.assignment.as_ref().filter(|record| !record.receives());
        let Some(active) = record.map(|record| record.node) else { return Self::default() };
        if !cluster.local_node.has_database || !all_members_support(&state, Gate::SlotCopies) {
            return Self::default();
        }

        let Some(required) = user_slots.fetch_synchronized_slots(active).await else {
            return Self { is_unknown: user_slots.may_synchronize_slots(), ..Self::default() };
        };
        if required.is_empty() {
            return Self::default();
        }

        let data_nodes = state.members.values().filter(|member| member.capabilities().holds_data);
        let standbys: Vec<NodeId> = data_nodes.map(|member| member.id).filter(|node| *node != active).collect();
        let mut requests = Vec::new();
        for node in &standbys {
            requests.push(user_slots.fetch_synchronized_slots(*node));
        }
        let responses = join_all(requests).await;
        let copies = standbys.iter().zip(responses).filter_map(|(node, slots)| Some((*node, slots?))).collect();
        Self { required, is_unknown: false, copies }
    }

    pub(super) fn may_have_slots(&self) -> bool {
        self.is_unknown || !self.required.is_empty()
    }

    /// Returns whether a switchover to `node` may lose a slot.
    pub(super) fn may_lose_slot_on(&self, node: NodeId) -> bool {
        self.is_unknown || !self.missing_on(node).is_empty()
    }

    /// Returns the required slots of which `node` is not known to have a complete copy.
    fn missing_on(&self, node: NodeId) -> Vec<&UserSlot> {
        let copies = self.copies.get(&node).map(Vec::as_slice).unwrap_or_default();
        self.required.iter().filter(|slot| !copies.iter().any(|copy| copy.name == slot.name)).collect()
    }

    /// Describes the slots that `nodes` lack, with advice. The first sentence names the slots.
    pub(super) fn describe_missing(&self, nodes: &[NodeId], name_of: impl Fn(&NodeId) -> String) -> String {
        if self.is_unknown {
            return "The active node did not list its logical replication slots, so one could be lost. Nothing was done. \
                    That node may be overloaded or cut off: run `hasup check` there, and try again"
                .to_owned();
        }

        let describe = |node: &NodeId| {
            let slots = join_with_and(self.missing_on(*node).into_iter().map(|slot| slot.name.as_str()));
            let verb = if self.copies.contains_key(node) { "has no copy" } else { "did not report its copy" };
            format!("{} {verb} of {slots}", name_of(node))
        };
        let facts: Vec<String> = nodes.iter().map(describe).collect();

        let missing: Vec<&UserSlot> = nodes.iter().flat_map(|node| self.missing_on(*node)).collect();
        let lacks_failover = missing.iter().find(|slot| slot.logical.is_some_and(|logical| !logical.fails_over));
        let remedy = match lacks_failover {
            Some(slot) => format!(
                "{} was created without `failover`: stop its consumer for ten seconds so that hasup can change that, \
                 let the consumer catch up",
                slot.name
            ),
            None => "PostgreSQL completes a copy only after the slot's consumer has confirmed some more changes: let \
                     the consumer catch up"
                .to_owned(),
        };
        let example = missing.first().map(|slot| slot.name.as_str()).unwrap_or_default();
        format!(
            "A logical replication slot would be lost: {}. Nothing was done. {remedy}, and try again. If you no longer \
             need a slot, stop its consumer and drop it on the active node, as in \
             `select pg_drop_replication_slot('{example}')`",
            facts.join("; ")
        )
    }
}

#[cfg(test)]
mod tests {
    use hasup_postgres::slots::user::LogicalSlotState;

    use super::*;

    fn slot(name: &str, fails_over: bool) -> UserSlot {
        let logical = Some(LogicalSlotState { fails_over, is_copied: false, is_ready: true });
        UserSlot { name: name.to_owned(), keeps_from: None, is_lost: false, is_used: false, logical }
    }

    #[test]
    fn only_a_reported_copy_counts_and_the_refusal_names_the_cause() {
        let required = vec![slot("old", true), slot("new", false)];
        let copies = [(NodeId(2), required.clone()), (NodeId(3), vec![slot("new", true)])].into();
        let slots = SlotCopies { required, is_unknown: false, copies };
        assert_eq!([2, 3, 4].map(|node| slots.missing_on(NodeId(node)).len()), [0, 1, 2]);
        assert!(!SlotCopies::default().may_lose_slot_on(NodeId(2)));

        let rows = [
            (3, ["db3 has no copy of old.", "confirmed some more changes", "pg_drop_replication_slot('old')"]),
            (4, ["db4 did not report its copy of old and new.", "new was created without `failover`", "catch up"]),
        ];
        for (node, texts) in rows {
            let message = slots.describe_missing(&[NodeId(node)], |node| format!("db{}", node.0));
            assert!(texts.iter().all(|text| message.contains(text)), "{message}");
        }
    }
}
