//! The change to the replicated state when the cluster is recovered from a single surviving member (L26).

use std::sync::Arc;

use hasup_base::types::{ClusterEpoch, DataIncarnation, Generation, NodeId};
use hasup_ha::record::{ClusterOptions, HistoryEvent, Member, MemberKind, OperatorGoals};
use hasup_ha::recovery::assignment_after_recovery;

use super::records::{self, StoredRecord};
use super::state::{EventId, ReplicatedState, StoredEvent, Versioned};
use super::{addresses, exclusion};

/// The number of members excluded by recoveries that are remembered.
const EXCLUDED_MEMBERS_KEPT: usize = 100;

/// The local facts about the surviving node from which `hasup recover` builds the new cluster state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoverySurvivor {
    pub node: NodeId,
    /// The cluster epoch that the recovery starts.
    pub generation: ClusterEpoch,
    /// The highest generation of the active role that the survivor has ever seen.
    pub highest_generation: Generation,
    /// The incarnation of the survivor's data.
    pub incarnation: DataIncarnation,
    /// The event to add to the history.
    pub event: HistoryEvent,
    /// The survivor's member record, if it has applied its own removal and an operator forces the recovery.
    pub member: Option<Member>,
}

/// Starts a new cluster epoch at Raft log index `index`, with the survivor as the only member and, unless it is a
/// witness, the active node. A replica becomes a data node. The other members are recorded as excluded in `left_behind`.
///
/// # Errors
/// Fails without changing anything if the survivor is not a member or the cluster has no identity.
pub fn recover(state: &mut ReplicatedState, index: u64, survivor: &RecoverySurvivor) -> Result<(), &'static str> {
    let node = survivor.node;
    let own = state.members.get(&node).map(Arc::as_ref).or(survivor.member.as_ref());
    let own = own.ok_or("this node is not a member of the cluster")?;
    // No other node could take the role if this PostgreSQL stopped: the others join with a base backup of it.
    let kind = if own.capabilities().is_replica() { MemberKind::Data } else { own.kind };
    let own = Arc::new(Member { kind, nofailover: false, ..own.clone() });
    let mut identity = (*state.identity.as_ref().ok_or("the cluster was never initialized")?.value).clone();
    identity.generation = survivor.generation;
    state.identity = Some(Versioned { value: Arc::new(identity), index });

    let addresses = addresses::client_addresses(state);
    state.former_members.remove(&node);
    state.members.clone().values().for_each(|member| exclusion::ban_replaced_members_from_rejoining(state, member));
    for (id, member) in state.members.iter().filter(|(id, _)| **id != node) {
        state.left_behind.insert(*id, Arc::clone(member));
    }
    while state.left_behind.len() > EXCLUDED_MEMBERS_KEPT {
        state.left_behind = state.left_behind.without_min().1;
    }
    state.shut_out = state.shut_out.iter().copied().filter(|id| state.left_behind.contains_key(id)).collect();
    let lost: Vec<_> = state.members.values().filter(|member| member.id != node).cloned().collect();
    lost.into_iter().for_each(|member| state.record_former_member(member.id, member.name.clone()));
    state.members = [(node, Arc::clone(&own))].into_iter().collect();
    state.members_index = index;
    addresses::record_change(state, addresses);
    // The old goals refer to members that are gone.
    state.goals = Versioned { value: Arc::new(OperatorGoals::default()), index };

    let durability = state.options.durability.for_single_node();
    if durability != state.options.durability {
        let options = ClusterOptions { durability, ..(*state.options.value).clone() };
        state.options = Versioned { value: Arc::new(options), index };
    }

    if own.capabilities().holds_data {
        let before = state.assignment.as_ref().map(|record| &*record.value);
        let assignment = assignment_after_recovery(before, node, survivor.highest_generation, survivor.incarnation);
        state.replace_assignment(index, assignment);
    }
    let event = HistoryEvent {
        generation: state.assignment.as_ref().map_or(Generation(0), |it| it.generation),
        ..survivor.event.clone()
    };
    state.events.push_back(Arc::new(StoredEvent { id: EventId { index, part: 0 }, event }));
    Ok(())
}

/// Replaces a named record as a part of the recovery at Raft log index `index`.
pub fn replace_record<T: StoredRecord>(state: &mut ReplicatedState, index: u64, record: &T) {
    state.records.insert(T::NAME.to_owned(), Versioned { value: Arc::new(records::encode(Some(record))), index });
}

#[cfg(test)]
mod tests {
    use hasup_base::types::Timeline;
    use hasup_ha::record::Assignment;

    use super::*;
    use crate::tables::state::tests::{TestLog, add_member_command, event, test_assignment};
    use crate::tables::{Command, CommandReply, snapshot};

    fn survivor(node: u64, life: u32) -> RecoverySurvivor {
        RecoverySurvivor {
            node: NodeId(node),
            generation: ClusterEpoch(1).after_recovery(life),
            highest_generation: Generation(9),
            incarnation: DataIncarnation(4),
            event: event("recovered"),
            member: None,
        }
    }

    #[test]
    fn recovery_makes_survivor_sole_active_member_and_reuses_no_number() {
        let mut log = TestLog::new();
        assert!(recover(&mut log.state, 1, &survivor(3, 1)).is_err());
        for (name, address) in [("n1", "a:1"), ("n2", "b:1"), ("n3", "c:1")] {
            log.propose(add_member_command(name, address));
        }
        let identity = hasup_ha::record::ClusterIdentity {
            id: "c".to_owned(),
            name: "main".to_owned(),
            generation: ClusterEpoch(1),
            system_identifier: Some(7),
        };
        log.propose(Command::SetIdentity { expected: 0, identity });
        log.propose(Command::SetAssignment {
            expected: 0,
            assignment: Assignment { timeline: Timeline(5), ..test_assignment(6, 1) },
        });
        log.propose(Command::set_goals(
            None,
            OperatorGoals { removing: [NodeId(2)].into(), ..OperatorGoals::default() },
        ));

        let kept_back = Member { nofailover: true, ..(*log.state.members[&NodeId(3)]).clone() };
        log.state.members.insert(NodeId(3), Arc::new(kept_back));

        log.index += 1;
        log.state.record_epoch_end((7, log.index - 1));
        recover(&mut log.state, log.index, &survivor(3, 1)).unwrap();
        let state = &log.state;
        assert_eq!(state.members.keys().copied().collect::<Vec<_>>(), [NodeId(3)]);
        assert!(!state.members[&NodeId(3)].nofailover, "it could never become active again");
        let record = state.assignment.clone().unwrap();
        assert_eq!(
            (record.node, record.generation, record.incarnation),
            (NodeId(3), Generation(10), DataIncarnation(4))
        );
        assert!(record.timeline > Timeline(6), "{:?}", record.timeline);
        assert_eq!((&record.voter_sets[..], record.opened), (&[[NodeId(3)].into()][..], false));
        assert_eq!(*state.goals.value, OperatorGoals::default());
        assert_eq!(state.identity.as_ref().unwrap().generation.number(), 1);
        assert_eq!(state.events.back().unwrap().event.generation, Generation(10));
        let left = |state: &ReplicatedState| {
            exclusion::excluded_members(state).map(|member| member.name.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(left(state), ["n1", "n2"]);

        let ended = state.ended_epoch(ClusterEpoch(1)).unwrap();
        assert_eq!((ended.log_end, ended.next_timeline), ((7, state.members_index - 1), record.timeline));
        assert_eq!(state.ended_epoch(state.identity.as_ref().unwrap().generation), None);

        // Snapshots preserve the recovery, and a machine that joins again gets a new node id.
        let mut bytes = Vec::new();
        snapshot::write(state, b"", &mut bytes).unwrap();
        let read = snapshot::read(&bytes[..]).unwrap().1;
        assert_eq!((left(&read), &read.ended_epochs), (vec!["n1".to_owned(), "n2".to_owned()], &state.ended_epochs));
        assert!(matches!(
            log.propose(add_member_command("n1", "d:1")),
            CommandReply::MemberAdded { id: NodeId(4), .. }
        ));
        assert_eq!(left(&log.state), ["n2"]);
    }
}
