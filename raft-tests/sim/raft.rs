//! The model of Raft that the decision logic may rely on: one linearizable log and one leader per term, with the real
//! one's delays and unknown outcomes.
//!
//! A proposal commits if its proposer is still the leader and reaches a majority of every voter set. Otherwise its
//! outcome is unknown, and it may have been committed anyway. Nodes apply entries late. `real_raft` runs openraft
//! itself.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use hasup_base::types::{ClusterEpoch, NodeId};
use hasup_ha::assign::AssignmentChange;
use hasup_ha::pause::Pause;
use hasup_ha::planned_switchover::PlannedSwitchover;
use hasup_ha::record::{Assignment, ClusterOptions, Durability, MemberKind, OperatorGoals};

use crate::operation_state::{OperationRecords, OperationWrite};
use crate::rng::Time;

/// A member's attributes in the modelled replicated state.
#[derive(Debug, Clone, Copy)]
pub struct MemberInfo {
    pub kind: MemberKind,
    /// The priority, which breaks ties in a failover.
    pub priority: u32,
    /// Whether the member is excluded from automatic failover.
    pub nofailover: bool,
}

/// The modelled replicated state after one Raft log entry.
#[derive(Debug, Clone)]
pub struct ClusterState {
    /// The assignment, and the log index of its last change.
    pub record: Option<(Assignment, u64)>,
    /// The operators' pending requests.
    pub goals: OperatorGoals,
    pub members: BTreeMap<NodeId, MemberInfo>,
    pub options: ClusterOptions,
    /// The former members that were removed.
    pub removed: BTreeSet<NodeId>,
    /// The epochs that were overruled.
    pub overruled: BTreeSet<ClusterEpoch>,
    pub operations: OperationRecords,
}

/// A change that is proposed to the modelled Raft log.
#[derive(Debug, Clone)]
pub enum Command {
    /// A change that the leader's assignment logic has decided on.
    Order(AssignmentChange),
    /// An operator adds a member.
    AddMember(NodeId, MemberInfo),
    /// An operator requests the removal of a node.
    Remove(NodeId),
    /// An operator requests the rebuild of a standby that looks healthy.
    Rebuild(NodeId),
    /// Completes the removal of a node that is neither a voter nor a synchronous standby any more.
    Forget(NodeId),
    /// An operator requests a switchover from the generation that is active when this is applied.
    Switchover(Option<NodeId>),
    /// An operator plans a switchover for later.
    Plan(PlannedSwitchover),
    /// Starts or drops a planned switchover, if it is still planned.
    EndPlan { planned: PlannedSwitchover, begins: bool },
    /// An operator starts or ends a pause.
    Pause(Option<Pause>),
    /// An operator sets or clears a node's `nofailover` flag. The value is the operator's latest choice at commit time.
    Nofailover(NodeId),
    /// An operator sets the `durability` option.
    Durability(Durability),
    /// An operator sets `check_ttl_multiplier`, in thousandths.
    Multiplier(u32),
    /// A node proposes to overrule an epoch.
    Overrule(ClusterEpoch),
    /// A node starts or advances an operation.
    Operation(Box<OperationWrite>),
}

/// A Raft proposal that is not yet committed or dropped.
#[derive(Debug, Clone)]
pub struct Proposal {
    /// The index of the cluster epoch whose Raft group gets the proposal.
    pub cluster_epoch: usize,
    /// The proposing node, or `None` for an operator, who may use any leader.
    pub by: Option<usize>,
    /// The Raft term in which the node proposed it.
    pub term: u64,
    pub command: Command,
    /// The number of times that an operator has retried.
    pub tries: u32,
}

/// The model of one Raft group: its log, voters and leader.
pub struct RaftModel {
    /// The initial state, followed by the state after each entry.
    pub log: Vec<Rc<ClusterState>>,
    /// One set of voters, or two while they change.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The current leader, if any.
    pub leader: Option<usize>,
    /// The current leader's term.
    pub term: u64,
    /// The time since which the group has had no working leader.
    pub leaderless_since: Option<Time>,
    /// The time that the group waits without a leader before it elects one.
    pub election_timeout: Time,
    /// Whether the leader's next evaluation of the cluster is scheduled.
    pub is_read_scheduled: bool,
    /// Commits are slow until this time.
    pub slow_until: Time,
}

impl RaftModel {
    /// Creates a group of `voters` whose log starts with `state`, and whose previous term was `term`.
    pub fn new(state: ClusterState, voters: Vec<BTreeSet<NodeId>>, term: u64) -> Self {
        Self {
            log: vec![Rc::new(state)],
            voters,
            leader: None,
            term,
            leaderless_since: None,
            election_timeout: 0,
            is_read_scheduled: false,
            slow_until: 0,
        }
    }

    /// Returns the state after the latest committed entry.
    pub fn newest(&self) -> &Rc<ClusterState> {
        self.log.last().expect("the log begins with a state")
    }
}

/// One simulated cluster epoch. `hasup recover` starts another (L26).
pub struct SimEpoch {
    /// The index of the epoch's site, which is 0 unless the run has two (L38).
    pub site: usize,
    /// The epoch's number and random part.
    pub generation: ClusterEpoch,
    /// The epoch's Raft group, stored here while the world handles an event of another epoch.
    pub group: Option<RaftModel>,
    /// The nodes that this epoch has excluded, and that have not rejoined.
    pub excluded: BTreeSet<usize>,
    /// The epoch that this one was recovered from.
    pub parent: Option<usize>,
    /// The nodes that this epoch's node ids refer to, if not the originals. An epoch may descend from a clone.
    pub clones: BTreeMap<NodeId, usize>,
}

/// Returns whether `node` is neither the active node, a voter nor a synchronous standby in the assignment `record`.
pub fn is_removable(record: &Assignment, node: NodeId) -> bool {
    !hasup_ha::operations::membership::assignment_depends_on(record, node)
}

/// Returns the initial replicated state of a cluster of `members`, in which node 1 is assigned the active role.
pub fn initial_state(
    members: &BTreeMap<NodeId, MemberInfo>,
    options: &ClusterOptions,
    has_database: bool,
) -> ClusterState {
    use hasup_base::types::{DataIncarnation, Generation, Lsn, Timeline, WalPosition};
    use hasup_ha::record::{AssignmentReason, DataMember, SyncStandbySet};
    let standbys: BTreeSet<DataMember> = members
        .iter()
        .filter(|(node, info)| node.0 != 1 && info.kind == MemberKind::Data)
        .map(|(node, _)| DataMember { node: *node, incarnation: DataIncarnation(1) })
        .collect();
    let data = standbys.len() + 1;
    let k = if options.durability == Durability::OneNode { 0 } else { u32::try_from(data / 2).unwrap_or(0) };
    let set = if k == 0 || !has_database { SyncStandbySet::none() } else { SyncStandbySet { members: standbys, k } };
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
        site: None,
    };
    ClusterState {
        record: Some((assignment, 0)),
        goals: OperatorGoals::default(),
        members: members.clone(),
        options: options.clone(),
        removed: BTreeSet::new(),
        overruled: BTreeSet::new(),
        operations: OperationRecords::default(),
    }
}
