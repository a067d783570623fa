//! The inputs of the decision logic: the facts that a node or the Raft leader has observed, their ages, and the current
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hasup_base::mutation::Mutations;
use hasup_base::types::{BootTime, ClusterEpoch, Generation, Lsn, NodeId, Timeline, WalPosition};

use super::capabilities::Capabilities;
use super::condition::NodeCondition;
use super::heartbeat::HeartbeatView;
use super::persistent_state::{DataState, PersistentState};
use super::record::{
    Assignment, DataMember, Durability, MemberKind, MinorityPolicy, OperatorGoals, ResignReason, SyncStandbySet,
};
use super::timing::ProtocolTiming;

/// The newest assignment that this node has applied, with its log index and the time it was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedAssignment {
    pub assignment: Assignment,
    /// The Raft log index of the assignment's last change.
    pub index: u64,
    /// The time at which this node applied the assignment's current generation.
    pub applied_at: BootTime,
}

/// All inputs of a node's decision logic, [`decide`](super::decide::decide).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    pub now: BootTime,
    /// This node's ID.
    pub me: NodeId,
    pub kind: MemberKind,
    /// On a replica, the node to stream from, as its [`SourceChooser`](super::replica::SourceChooser) has chosen it.
    pub replica_source: Option<NodeId>,
    /// In a pair of sites, the latest report of the other one (L38).
    pub other_site: Option<super::site::OtherSite>,
    /// The protocol's timeouts and intervals.
    pub timing: ProtocolTiming,
    /// The deliberate bug that a test has enabled, if any.
    pub mutations: Mutations,
    /// The newest applied assignment, or `None` before the first one.
    pub record: Option<AppliedAssignment>,
    /// The pending operator requests.
    pub goals: OperatorGoals,
    /// This node's persistent protocol state.
    pub persistent: PersistentState,
    /// The highest generation under which this node may already have run a primary: the one acknowledged before the
    /// daemon started, or a later one for which it armed the guard.
    pub acted_under: Generation,
    /// The generation that this node has started to resign, and why. A resignation is always completed (L5).
    pub resigning: Option<(Generation, ResignReason)>,
    /// The result of comparing this node's timeline history with the primary promoted under the given generation, if
    /// they were compared.
    pub lineage: Option<(Generation, TimelineComparison)>,
    /// The time at which this node's data was first found to have diverged from the primary's. Meaningful only while it
    /// is diverged.
    pub diverged_at: BootTime,
    /// The timeline of the primary that this node's data was last rebuilt from.
    pub rebuilt_from: Option<Timeline>,
    /// The state of the heartbeats and the lease.
    pub heartbeats: HeartbeatView,
    /// The guard process's report on its deadline, its fence and PostgreSQL's processes.
    pub guard: GuardView,
    /// The observed state of PostgreSQL.
    pub postgres: PostgresView,
    /// The long-running job in progress, which has exclusive use of PostgreSQL, or the failure of the last job.
    pub job: Option<PostgresJob>,
    /// Whether the node is shutting down cleanly and must hand over the active role.
    pub is_stopping: bool,
    /// The epoch that supersedes this node's own, if it has learned of one (L26).
    pub superseded_by: Option<ClusterEpoch>,
    /// Whether this newly started daemon is still probing unreachable members for a recovery that excluded it (L26).
    pub is_probing_epoch: bool,
    /// Whether this node is still a member.
    pub membership: MembershipStatus,
    /// Whether this node's replicated state is being replaced by that of the other members, and must be ignored (L30).
    pub is_store_in_repair: bool,
    /// Whether the other members know this node's current address.
    pub address_claim: RecordedAddressStatus,
    /// The members that an operator has excluded from becoming active.
    pub nofailover_nodes: BTreeSet<NodeId>,
    /// The member that holds the update lock, and is about to be restarted.
    pub updating_node: Option<NodeId>,
    /// The current problems of this node's machine.
    pub conditions: BTreeSet<NodeCondition>,
    /// The policy and state of minority writes (L28).
    pub minority: MinorityView,
    /// The state of the active role in a cluster without a database (L31), where `guard`, `postgres` and `job` stay
    /// empty. `None` in a cluster with a database.
    pub services: Option<ServicesView>,
}

/// The state of the active role and its services on a node without a database (L31).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ServicesView {
    /// The role that this daemon holds, as the previous plan stated it.
    pub held: Option<HeldRole>,
    /// Whether `hasup root` has reported its state to this daemon, or has had enough time to do so.
    pub is_known: bool,
    /// The generation under which `hasup root` runs the active node's services, if it does. They outlive a daemon
    /// restart.
    pub running: Option<Generation>,
    /// The newest generation whose services `hasup root` has ended. It never starts them again for that generation.
    pub ended: Generation,
    /// The latest orderly stop of the services that this daemon has begun.
    pub stop: Option<ServiceStop>,
}

/// The active role as a node without a database holds it, from its first lease until its resignation is durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldRole {
    /// The newest generation for which the node has had a lease.
    pub generation: Generation,
    /// The expiry of the latest lease.
    pub deadline: BootTime,
}

/// The progress of an orderly stop of the active node's services, for a switchover or a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceStop {
    /// The generation under which the stop began.
    pub generation: Generation,
    /// Whether the services have stopped and their files were handed over.
    pub is_done: bool,
}

/// A node's knowledge of its own membership (L29).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MembershipStatus {
    /// Nothing suggests that the node was removed.
    #[default]
    Member,
    /// A peer does not know the node, but has shown no committed removal. That peer may have been rolled back.
    Disputed,
    /// The node's removal is committed.
    Removed,
}

/// The minority policy and the state of minority writes, as input for a node's decision logic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MinorityView {
    /// The cluster's minority policy, as last known to this node.
    pub policy: MinorityPolicy,
    /// Whether PostgreSQL may accept minority writes now: the policy allows them and the budget is not exhausted.
    pub may_write: bool,
    /// Whether the guard reports that PostgreSQL is accepting minority writes.
    pub writes: bool,
    /// Whether a period of minority writes has begun since this node last resigned. It may have ended.
    pub has_begun: bool,
}

impl NodeView {
    /// Returns whether this node is meant to hold the database, if the cluster has one. Only a witness is not.
    pub fn holds_database(&self) -> bool {
        Capabilities::unmarked(self.kind).holds_database
    }

    pub fn is_replica(&self) -> bool {
        Capabilities::unmarked(self.kind).is_replica()
    }

    /// Returns whether this node is a delayed replica whose database only an operator may replace, and none has (L37).
    pub fn keeps_delayed_data(&self) -> bool {
        let own = DataMember { node: self.me, incarnation: self.persistent.incarnation };
        Capabilities::unmarked(self.kind).is_delayed()
            && self.persistent.data == DataState::Intact
            && !self.goals.rebuilding.contains(&own)
    }

    /// Returns whether the cluster runs PostgreSQL.
    pub fn has_database(&self) -> bool {
        self.services.is_none()
    }

    /// Returns the long-running job in progress. A failed job does not count, because it delays only its own retry.
    pub fn running_job(&self) -> Option<&PostgresJob> {
        self.job.as_ref().filter(|job| !matches!(job, PostgresJob::Failed { .. }))
    }

    /// Returns whether PostgreSQL was stopped or crashed during a cluster pause and must stay stopped, because an
    /// operator may be working on it.
    ///
    /// hasup still restarts a PostgreSQL that it stopped itself, by a fence, a clean shutdown or a rebuild. It also
    /// restarts one that was started outside the guard, so that the guard takes it over.
    pub fn is_stopped_during_pause(&self) -> bool {
        use ResignReason::{PostgresCrashed, PostgresFailed, PostgresShutDown};
        let has_ended = self.guard.is_present && !self.guard.has_processes && self.guard.ended_at.is_some();
        let had_role = self.record.as_ref().is_some_and(|record| {
            record.assignment.node == self.me && self.persistent.resigned >= record.assignment.generation
        });
        let ended_with_role = had_role
            && !matches!(self.persistent.resign_reason, Some(PostgresCrashed | PostgresFailed | PostgresShutDown));
        self.goals.pause.is_some()
            && self.holds_database()
            && self.persistent.data == DataState::Intact
            && has_ended
            && self.running_job().is_none()
            && !ended_with_role
            && !self.postgres.is_started_by_hand
    }
}

/// Whether a node runs at the address that its member record states, or may be a clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RecordedAddressStatus {
    /// The node is at its recorded address.
    #[default]
    Confirmed,
    /// The node is at another address, and the members have not confirmed it yet. It may be a clone of a machine that
    /// still runs at the recorded address.
    Moved,
    /// The node is a clone, and the original still runs at the recorded address.
    TakenByOriginal,
}

/// The state that the guard process reports, as input for a node's decision logic.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GuardView {
    /// Whether the guard responds.
    pub is_present: bool,
    /// The generation that the guard's deadline is armed for and under which PostgreSQL may run as a primary, or `None`
    /// if it is not armed.
    pub armed: Option<Generation>,
    /// The time by which the guard will have killed PostgreSQL unless the deadline is extended.
    pub deadline: BootTime,
    /// Whether the guard has started to fence PostgreSQL. A fence is never cancelled.
    pub has_fence_begun: bool,
    /// Whether any process of this PostgreSQL instance still exists (L6).
    pub has_processes: bool,
    /// Whether the postmaster exited by itself while the guard was armed.
    pub has_postmaster_died: bool,
    /// When the last postmaster exited; `None` while one runs, or if hasup stopped it.
    pub ended_at: Option<BootTime>,
    /// Whether the last postmaster exited because of a shutdown request from outside hasup, such as `pg_ctl stop`.
    pub was_shut_down: bool,
}

/// The observed state of the local PostgreSQL, from queries or, while it is stopped, from its files.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PostgresView {
    /// The latest result of `pg_is_in_recovery()` from the current postmaster, or `None` before its first response.
    pub in_recovery: Option<bool>,
    /// The source and generation of the credentials with which the WAL receiver may connect, or `None` if it cannot
    /// connect (L9).
    pub follows: Option<ReplicationSource>,
    /// Whether the upstream node's recorded address differs from the one that the WAL receiver was given.
    pub has_source_moved: bool,
    /// Whether a WAL receiver process exists.
    pub has_receiver: bool,
    /// Whether the WAL receiver is streaming.
    pub is_streaming: bool,
    /// The end of valid WAL on disk (L10), or `None` if it is not known yet.
    pub position: Option<WalPosition>,
    /// A standby's replay position. No decision depends on it.
    pub replayed: Option<Lsn>,
    /// During a WAL fetch from another standby (L12), the time of its start or its latest progress.
    pub fetch_progress_at: Option<BootTime>,
    /// The time at which this node last attempted a WAL fetch from another standby.
    pub fetch_started_at: Option<BootTime>,
    /// The time at which this node's last WAL fetch from another standby ended.
    pub fetch_ended_at: Option<BootTime>,
    /// The time of the last rebuild, or the time this daemon first observed the data if that is later.
    pub rebuilt_at: BootTime,
    /// The last time that WAL replay made progress. A promotion completes only once all WAL is replayed.
    pub replay_progress_at: BootTime,
    /// Whether `standby.signal` exists.
    pub has_standby_signal: bool,
    /// The timeline that PostgreSQL writes to, if it is a primary.
    pub timeline: Option<Timeline>,
    /// The LSN at which the promotion ended the previous timeline. Known only on a primary.
    pub promoted_at: Option<Lsn>,
    /// The `synchronous_standby_names` confirmed to be in effect, and the end of WAL at that time (L18).
    pub names: Option<EffectiveSyncStandbyNames>,
    /// The standbys connected to this primary, with their flush positions.
    pub standbys: BTreeMap<DataMember, Lsn>,
    /// The primary's current end of WAL.
    pub current: Option<Lsn>,
    /// Whether a write through the synchronous standbys has succeeded since the promotion.
    pub has_written: bool,
    /// How long PostgreSQL has neither responded nor completed a durable write on a new connection. Zero while it does.
    pub stalled_for: Duration,
    /// The generation for whose switchover a checkpoint has been run.
    pub checkpointed_for: Option<Generation>,
    /// The completed clean shutdown, if any. The final WAL position is then in `position`.
    pub cleanly_stopped: Option<CleanStop>,
    /// Whether a server that the guard did not start is running. It is checked only during a pause; otherwise the next
    /// start detects it.
    pub is_started_by_hand: bool,
}

/// The record of a completed clean shutdown of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CleanStop {
    /// The generation whose active role the shutdown ended.
    pub generation: Generation,
    /// The time at which the shutdown completed.
    pub at: BootTime,
    /// The number of standbys that were streaming when the shutdown started.
    pub standbys: usize,
}

/// The upstream node from which a standby's WAL receiver may stream.
///
/// It is the generation's active node or, after that generation is revoked, another standby to fetch WAL from (L12).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicationSource {
    pub node: NodeId,
    /// The generation that the receiver's credentials were created for.
    pub generation: Generation,
}

/// A value of `synchronous_standby_names` that is confirmed to be in effect, and the WAL position since which it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EffectiveSyncStandbyNames {
    pub names: SyncStandbyNames,
    /// The end of WAL when the value took effect, or 0 if it was set on a standby before its promotion.
    pub since: Lsn,
}

/// A value of `synchronous_standby_names`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyncStandbyNames {
    /// Commits wait for k of the set's members, or for no standby if k is 0.
    Set(SyncStandbySet),
    /// Commits wait for a name that matches no standby, so none is acknowledged (L15).
    BlockAll,
}

impl SyncStandbyNames {
    /// Returns whether WAL senders may keep running while `synchronous_standby_names` changes from this value to
    /// `next`, with some senders already using the new value (L18).
    ///
    /// Each sender that is synchronous by its own copy of the setting releases commits by its own k, counting all
    /// senders that are synchronous by theirs. With k = 1 in both values, any one standby belongs to one of the sets.
    /// With a larger k, a mix of old and new standbys may satisfy neither set.
    ///
    /// There is no way to tell when the last sender has reloaded the setting, so the old value must also satisfy the
    /// new set: no old member may be dropped.
    pub fn may_mix_with(&self, next: &Self) -> bool {
        match (self, next) {
            // A sender whose copy of the setting matches no standby does not count.
            (Self::BlockAll, _) | (_, Self::BlockAll) => true,
            (Self::Set(old), Self::Set(new)) => {
                let is_one_of_more = old.k == 1 && new.k == 1 && old.members.is_subset(&new.members);
                old.k == 0 || new.k == 0 || is_one_of_more
            }
        }
    }
}

/// A long-running operation on PostgreSQL or its data directory. A node runs one at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PostgresJob {
    /// PostgreSQL is starting and does not respond yet. It may replay WAL for minutes.
    Starting,
    /// PostgreSQL is shutting down cleanly for a switchover.
    StoppingCleanly,
    /// The database is being rebuilt, and the choice between a rewind and a base backup is still open.
    Rebuilding,
    /// The database is being rewound.
    Rewinding,
    /// A base backup is being taken.
    Copying {
        /// The source of the base backup.
        from: NodeId,
    },
    /// The active node's timeline history is being compared with this node's.
    CheckingLineage,
    /// PostgreSQL is being promoted.
    Promoting,
    /// A new `synchronous_standby_names` is being applied.
    SettingSyncStandbyNames,
    /// A first test write is being committed through the synchronous standbys.
    ProbingWrite,
    /// A checkpoint is running in preparation for a switchover.
    Checkpointing,
    /// A job failed. Its retry is delayed, but other jobs may start.
    Failed {
        /// The PostgreSQL job that failed and will be retried.
        work: Box<PostgresJob>,
        /// The error message, for display.
        error: String,
        retry_at: BootTime,
    },
}

/// The result of comparing this node's timeline history with the active node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimelineComparison {
    /// The node can catch up by streaming.
    CanFollow,
    /// The node has WAL that is not in the active node's history, and needs a rewind or a new base backup.
    Diverged,
    /// The node has WAL that it did not receive through hasup's replication, so earlier comparisons are void and the
    /// timeline histories must be compared again.
    Unproven,
}

/// All inputs of the Raft leader's decision logic for the assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterView {
    /// The current time on the leader.
    pub now: BootTime,
    /// The leader's node ID.
    pub me: NodeId,
    /// The protocol's timeouts and intervals.
    pub timing: ProtocolTiming,
    /// The deliberate bug that a test has enabled, if any.
    pub mutations: Mutations,
    /// The newest assignment as of a Raft read index.
    pub record: Option<AppliedAssignment>,
    /// The pending operator requests.
    pub goals: OperatorGoals,
    pub members: BTreeMap<NodeId, MemberView>,
    /// The option that determines how many standbys a commit waits for.
    pub durability: Durability,
    pub zones: super::zones::Zones,
    /// The committed Raft voters. There is more than one set during joint consensus.
    pub raft_voters: Vec<BTreeSet<NodeId>>,
    /// The members whose Raft log has caught up with the leader's.
    pub raft_caught_up: BTreeSet<NodeId>,
    /// The members' reports on their connections to each other.
    pub links: super::links::LinkReports,
    /// The time since the leader last received a heartbeat from the active node. Zero if the leader is the active node.
    pub active_unreachable_for: Duration,
    /// Whether this leader has tried and failed to transfer Raft leadership.
    pub has_leadership_transfer_failed: bool,
    /// The time since the leader learned that the active node resigned. Zero if it has not resigned.
    pub resigned_for: Duration,
    /// The time since the leader's node regained quorum, or `None` if it has never lost it for longer than a lease.
    pub quorum_regained_for: Option<Duration>,
    /// The number of role changes in the last hour that followed a running node's resignation due to a problem.
    pub role_changes: u32,
    /// The number of automatic role changes in the last hour, for any reason.
    pub role_moves: u32,
    /// The number of role changes per hour, caused by resignations due to a problem, after which an operator must
    /// choose the next active node.
    pub role_changes_max: u32,
    /// The policy for nodes without quorum.
    pub minority: MinorityPolicy,
    /// The nodes that recently failed to promote, each with the time until which it is avoided (L17).
    pub failed_promotion: BTreeMap<NodeId, BootTime>,
    /// The time at which the leader first saw each member's final WAL position for the current generation.
    pub final_position_since: BTreeMap<NodeId, BootTime>,
    /// The member that holds the update lock, and is about to be restarted.
    pub updating_node: Option<NodeId>,
    /// The time since which each standby has not been streaming, as seen by the leader.
    pub not_streaming_since: BTreeMap<NodeId, BootTime>,
    /// Whether the cluster runs PostgreSQL. Without it, there are no WAL positions or synchronous standbys (L31).
    pub has_database: bool,
    /// Whether an even number of members all vote, as Consul's servers do (L32).
    pub allows_even_voters: bool,
    /// Whether no node may have held the lease for so long that an operator could have promoted the other site (L38).
    pub was_unattended: bool,
}

/// The Raft leader's view of one member, as input for assignment decisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberView {
    pub kind: MemberKind,
    /// The tie-breaker among failover candidates. Higher wins.
    pub priority: u32,
    /// Whether the member is excluded from automatic failover.
    pub nofailover: bool,
    /// Whether the member is being removed, so that nothing new may depend on it.
    pub is_leaving: bool,
    /// The member's newest report. The leader's own is always present.
    pub report: Option<super::heartbeat::NodeReport>,
    /// Whether heartbeats currently pass in both directions between the member and the leader (L27). Always true for
    /// the leader itself.
    pub is_reachable: bool,
    /// Whether the member's release ranks nodes by their obstacles (L12 e). Releases before 0.24.0 do not.
    pub ranks_obstacles: bool,
}

impl MemberView {
    pub fn capabilities(&self) -> Capabilities {
        Capabilities::of(self.kind, self.nofailover)
    }
}
