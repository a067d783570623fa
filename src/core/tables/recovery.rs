//! The state of a cluster that goes on with the one member that is left (L26).

use std::sync::Arc;

use super::state::{EventId, State, StoredEvent, Versioned};
use crate::ha::lives::first_record;
use crate::ha::record::{Event, Goals, Member, MemberKind};
use crate::types::{ClusterGeneration, DataIncarnation, Generation, NodeId};

/// So many members that the cluster was recovered without are known.
const LEFT_KEPT: usize = 100;

/// What a survivor knows of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivor {
    /// The survivor.
    pub node: NodeId,
    /// The life of the cluster that begins.
    pub generation: ClusterGeneration,
    /// The highest generation of the active role that it has ever heard of.
    pub heard: Generation,
    /// Which life of its data it has.
    pub incarnation: DataIncarnation,
    /// What to write into the history.
    pub event: Event,
    /// Its member record, if it has applied its own removal and an operator forces the recovery.
    pub member: Option<Member>,
}

impl State {
    /// Opens a new life of the cluster at log index `index`, with the survivor as its only member, which becomes active. The others are
    /// [left behind](State::left_behind).
    ///
    /// # Errors
    /// The survivor is no member, or the cluster has no identity: nothing is changed.
    pub fn recover(&mut self, index: u64, survivor: &Survivor) -> Result<(), &'static str> {
        let node = survivor.node;
        let own = self.members.get(&node).map(Arc::as_ref).or(survivor.member.as_ref());
        let own = own.ok_or("this node is no member of the cluster")?;
        // nobody else is there to take the role, should its PostgreSQL end: the others join by a copy of it
        let own = Arc::new(Member { nofailover: false, ..own.clone() });
        let mut identity = (*self.identity.as_ref().ok_or("the cluster was never begun")?.value).clone();
        identity.generation = survivor.generation;
        self.identity = Some(Versioned { value: Arc::new(identity), index });

        let addresses = self.client_addresses();
        self.former.remove(&node);
        self.members.clone().values().for_each(|member| self.shut_out_predecessors(member));
        for (id, member) in self.members.iter().filter(|(id, _)| **id != node) {
            self.left_behind.insert(*id, Arc::clone(member));
        }
        while self.left_behind.len() > LEFT_KEPT {
            self.left_behind = self.left_behind.without_min().1;
        }
        self.shut_out = self.shut_out.iter().copied().filter(|id| self.left_behind.contains_key(id)).collect();
        let lost: Vec<_> = self.members.values().filter(|member| member.id != node).cloned().collect();
        lost.into_iter().for_each(|member| self.note_former(member.id, member.name.clone()));
        self.members = [(node, Arc::clone(&own))].into_iter().collect();
        self.members_index = index;
        self.note_addresses(addresses);
        // what was ordered was about members that are gone
        self.goals = Versioned { value: Arc::new(Goals::default()), index };

        if own.kind == MemberKind::Data {
            let before = self.assignment.as_ref().map(|record| &*record.value);
            let assignment = first_record(before, node, survivor.heard, survivor.incarnation);
            self.replace_assignment(index, assignment);
        }
        let event = Event {
            generation: self.assignment.as_ref().map_or(Generation(0), |it| it.generation),
            ..survivor.event.clone()
        };
        self.events.push_back(Arc::new(StoredEvent { id: EventId { index, part: 0 }, event }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ha::record::Assignment;
    use crate::tables::state::tests::{Log, add, event, record};
    use crate::tables::{Command, Reply, snapshot};
    use crate::types::Timeline;

    fn survivor(node: u64, life: u32) -> Survivor {
        Survivor {
            node: NodeId(node),
            generation: ClusterGeneration(1).recovered(life),
            heard: Generation(9),
            incarnation: DataIncarnation(4),
            event: event("recovered"),
            member: None,
        }
    }

    #[test]
    fn the_survivor_is_alone_and_active_and_nothing_that_was_used_comes_again() {
        let mut log = Log::new();
        assert!(log.state.recover(1, &survivor(3, 1)).is_err());
        for (name, address) in [("n1", "a:1"), ("n2", "b:1"), ("n3", "c:1")] {
            log.propose(add(name, address));
        }
        let identity = crate::ha::record::ClusterIdentity {
            id: "c".to_owned(),
            name: "main".to_owned(),
            generation: ClusterGeneration(1),
            system_identifier: Some(7),
        };
        log.propose(Command::SetIdentity { expected: 0, identity });
        log.propose(Command::SetAssignment {
            expected: 0,
            assignment: Assignment { timeline: Timeline(5), ..record(6, 1) },
        });
        log.propose(Command::set_goals(None, Goals { removing: [NodeId(2)].into(), ..Goals::default() }));

        let kept_back = Member { nofailover: true, ..(*log.state.members[&NodeId(3)]).clone() };
        log.state.members.insert(NodeId(3), Arc::new(kept_back));

        log.index += 1;
        log.state.end_life((7, log.index - 1));
        log.state.recover(log.index, &survivor(3, 1)).unwrap();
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
        assert_eq!(*state.goals.value, Goals::default());
        assert_eq!(state.identity.as_ref().unwrap().generation.life(), 1);
        assert_eq!(state.events.back().unwrap().event.generation, Generation(10));
        let left = |state: &State| state.are_left_behind().map(|member| member.name.to_string()).collect::<Vec<_>>();
        assert_eq!(left(state), ["n1", "n2"]);

        let ended = state.ended_life(ClusterGeneration(1)).unwrap();
        assert_eq!((ended.log_end, ended.next_timeline), ((7, state.members_index - 1), record.timeline));
        assert_eq!(state.ended_life(state.identity.as_ref().unwrap().generation), None);

        // it is in snapshots, and a machine that joins anew is another node
        let mut bytes = Vec::new();
        snapshot::write(state, b"", &mut bytes).unwrap();
        let read = snapshot::read(&bytes[..]).unwrap().1;
        assert_eq!((left(&read), &read.ended_lives), (vec!["n1".to_owned(), "n2".to_owned()], &state.ended_lives));
        assert!(matches!(log.propose(add("n1", "d:1")), Reply::MemberAdded { id: NodeId(4), .. }));
        assert_eq!(left(&log.state), ["n2"]);
    }
}
