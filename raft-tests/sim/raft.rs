//! Raft as the brain may count on it: one linearizable log, one leader a term, and all the delays and doubts of the real one.
//!
//! A proposal commits if its leader is still the leader then and reaches a majority of every set of voters; otherwise its
//! outcome is unknown, and it may have been committed all the same. Nodes apply late. The real openraft runs elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use hasup_core::ha::assign::Order;
use hasup_core::ha::pause::Pause;
use hasup_core::ha::planned::PlannedSwitchover;
use hasup_core::ha::record::{Assignment, Durability, Goals, MemberKind, Options};
use hasup_core::types::{ClusterGeneration, NodeId};

use crate::rng::Time;

/// A member as all know it.
#[derive(Debug, Clone, Copy)]
pub struct Info {
    /// What it takes part in.
    pub kind: MemberKind,
    /// Breaks ties.
    pub priority: u32,
    /// Never made active by itself.
    pub nofailover: bool,
}

/// What the log amounts to after one of its entries.
#[derive(Debug, Clone)]
pub struct ClusterState {
    /// The record and the index of its last change.
    pub record: Option<(Assignment, u64)>,
    /// Operators' wishes.
    pub goals: Goals,
    /// The members.
    pub members: BTreeMap<NodeId, Info>,
    /// The cluster's options.
    pub options: Options,
    /// The former members that were removed.
    pub removed: BTreeSet<NodeId>,
    /// The epochs that were overruled.
    pub overruled: BTreeSet<ClusterGeneration>,
}

/// What is proposed.
#[derive(Debug, Clone)]
pub enum Command {
    /// An order of `assign`.
    Order(Order),
    /// An operator adds a member.
    AddMember(NodeId, Info),
    /// An operator orders a node to be taken out.
    Remove(NodeId),
    /// An operator has a standby copied anew that looks sound.
    Rebuild(NodeId),
    /// A node that nothing counts on any more is forgotten.
    Forget(NodeId),
    /// An operator orders a switchover of the generation that is active when it is applied.
    Switchover(Option<NodeId>),
    /// An operator plans a switchover for later.
    Plan(PlannedSwitchover),
    /// What is planned begins or is dropped, if it is planned still.
    EndPlan { planned: PlannedSwitchover, begins: bool },
    /// An operator begins or ends a pause.
    Pause(Option<Pause>),
    /// An operator sets or clears the mark that a node is never made active: as he wants it by then, however long it took.
    Nofailover(NodeId),
    /// An operator sets what commits wait for.
    Durability(Durability),
    /// An operator sets `check_ttl_multiplier`, in thousandths.
    Multiplier(u32),
    /// A node proposes to overrule an epoch.
    Overrule(ClusterGeneration),
}

/// A proposal under way.
#[derive(Debug, Clone)]
pub struct Proposal {
    /// In which life of the cluster.
    pub life: usize,
    /// Who proposes; nobody for an operator, who may ask any leader.
    pub by: Option<usize>,
    /// In which term.
    pub term: u64,
    /// What.
    pub command: Command,
    /// How often an operator has tried.
    pub tries: u32,
}

/// The group.
pub struct Raft {
    /// The states after each entry, the first before any.
    pub log: Vec<Rc<ClusterState>>,
    /// One set of voters, or two while they change.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The leader, as the group would elect it.
    pub leader: Option<usize>,
    /// Its term.
    pub term: u64,
    /// Since when there is no leader that works.
    pub leaderless_since: Option<Time>,
    /// How long the group waits before it elects.
    pub patience: Time,
    /// A look of the leader is planned.
    pub has_look: bool,
    /// Commits are slow before this.
    pub slow_until: Time,
}

impl Raft {
    /// Returns a group of `voters` whose log begins with `state`, and that had a term before.
    pub fn new(state: ClusterState, voters: Vec<BTreeSet<NodeId>>, term: u64) -> Self {
        Self {
            log: vec![Rc::new(state)],
            voters,
            leader: None,
            term,
            leaderless_since: None,
            patience: 0,
            has_look: false,
            slow_until: 0,
        }
    }

    /// Returns the newest state.
    pub fn newest(&self) -> &Rc<ClusterState> {
        self.log.last().expect("the log begins with a state")
    }
}

/// A life of the cluster: `recover` begins another one (L26).
pub struct Life {
    /// Its number, and what was drawn for it.
    pub generation: ClusterGeneration,
    /// Its group, while the world is in another life.
    pub group: Option<Raft>,
    /// The machines that it went on without and that have not come back.
    pub left: BTreeSet<usize>,
    /// The epoch that it was recovered from.
    pub parent: Option<usize>,
    /// The machines that its node ids stand for, if not the originals: it may descend from a clone.
    pub clones: BTreeMap<NodeId, usize>,
}

/// Whether neither votes nor commits of `record` depend on `node`.
pub fn is_free(record: &Assignment, node: NodeId) -> bool {
    let waits = record.commit_sets.iter().any(|set| set.members.iter().any(|member| member.node == node));
    record.node != node && !waits && !record.voter_sets.iter().any(|set| set.contains(&node))
}

/// Returns what a cluster of `nodes` begins with: node 1 is to be active.
pub fn first_state(members: &BTreeMap<NodeId, Info>, options: &Options) -> ClusterState {
    use hasup_core::ha::record::{AssignmentReason, CommitSet, DataMember};
    use hasup_core::types::{DataIncarnation, Generation, Lsn, Timeline, WalPosition};
    let standbys: BTreeSet<DataMember> = members
        .iter()
        .filter(|(node, info)| node.0 != 1 && info.kind == MemberKind::Data)
        .map(|(node, _)| DataMember { node: *node, incarnation: DataIncarnation(1) })
        .collect();
    let data = standbys.len() + 1;
    let k = if options.durability == Durability::OneNode { 0 } else { u32::try_from(data / 2).unwrap_or(0) };
    let set = if k == 0 { CommitSet::none() } else { CommitSet { members: standbys, k } };
    let voters: BTreeSet<NodeId> =
        if members.len().is_multiple_of(2) { [NodeId(1)].into() } else { members.keys().copied().collect() };
    let assignment = Assignment {
        generation: Generation(1),
        node: NodeId(1),
        incarnation: DataIncarnation(1),
        promoted: Generation(1),
        timeline: Timeline(2),
        start: WalPosition { timeline: Timeline(1), lsn: Lsn(10) },
        why: AssignmentReason::Bootstrap,
        voter_sets: vec![voters],
        commit_sets: vec![set],
        opened: false,
        since_opened: Vec::new(),
    };
    ClusterState {
        record: Some((assignment, 0)),
        goals: Goals::default(),
        members: members.clone(),
        options: options.clone(),
        removed: BTreeSet::new(),
        overruled: BTreeSet::new(),
    }
}
