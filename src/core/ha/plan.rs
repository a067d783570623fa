//! The types that a node's decision logic returns: the steps to execute, the reasons for waiting, and the time of the
//! next decision. The logic itself is in `decide`.

use std::fmt;
use std::time::Duration;

use hasup_base::types::{BootTime, ClusterEpoch, Generation, NodeId, Timeline, WalPosition};

use super::heartbeat::LeaseIntent;
use super::record::{ResignReason, SwitchoverGoal};
use super::site::reaction::SiteChange;
use super::state::NodeState;
use super::view::HeldRole;
use super::view::{PostgresJob, ReplicationSource, SyncStandbyNames};

/// One action in a node's plan. Every step is idempotent, and most name the generation under which they were decided.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Persist that this node acknowledges `generation` (L2).
    PersistAcknowledged { generation: Generation },
    /// Persist the longest lease duration that this node grants (L2).
    PersistLeaseDuration { span: Duration },
    /// Persist the revocation of `generation` (L9).
    PersistRevocation { generation: Generation },
    /// Remove the WAL receiver's credentials, clear `primary_conninfo`, and wait until the receiver has exited (L9).
    StopWalReceiver {
        /// The revoked or resigned generation.
        generation: Generation,
    },
    /// Persist this node's resignation of `generation`. The fence must be complete and `standby.signal` present (L7).
    PersistResignation { generation: Generation, reason: ResignReason },
    /// Kill all PostgreSQL processes immediately (L4).
    Fence {
        /// The generation that the fence ends.
        generation: Generation,
    },
    /// Clear the guard's deadline after the active role has been resigned.
    DisarmGuard {
        /// The resigned generation.
        generation: Generation,
    },
    /// Create `standby.signal`, so that PostgreSQL's next start is as a standby.
    CreateStandbySignal,
    /// Start PostgreSQL as a standby.
    StartPostgres,
    /// Start PostgreSQL for minority writes, which no other node receives, after `generation` was resigned (L28).
    StartMinorityWrites {
        /// The generation that this node has resigned.
        generation: Generation,
    },
    /// Extend the guard's deadline for minority writes.
    ExtendMinorityWrites,
    /// Configure this standby's WAL receiver to stream from the given upstream node.
    Follow(ReplicationSource),
    /// Stream missing WAL from a standby, after both nodes have revoked the generation (L12). The connection's name is
    /// not a synchronous standby's. [`StopWalReceiver`](Self::StopWalReceiver) ends the fetch.
    FetchWal {
        /// The standby that has more WAL.
        from: NodeId,
        /// The generation that both nodes have revoked.
        under: Generation,
    },
    /// Compare the active node's timeline history with this node's.
    CheckLineage {
        /// The active node.
        node: NodeId,
        /// The generation under which the active node was promoted.
        promoted: Generation,
    },
    /// Preserve the diverged WAL for salvage and rewind the database, or take a new base backup (L19).
    Rejoin {
        /// The active node.
        from: NodeId,
        /// The generation under which the step was decided.
        generation: Generation,
    },
    /// Take a base backup into an empty data directory.
    CopyDatabase {
        /// The active node.
        from: NodeId,
        /// The generation under which the step was decided.
        generation: Generation,
    },
    /// Persist that the rebuilt data is complete, so that its WAL position counts again.
    PersistIntact,
    /// Set the guard's deadline. From then on, PostgreSQL may run as a primary.
    ArmGuard {
        generation: Generation,
        /// The lease's expiry.
        deadline: BootTime,
    },
    /// Set `synchronous_standby_names` and wait until it is in effect.
    SetSyncStandbyNames { generation: Generation, names: SyncStandbyNames },
    /// Promote PostgreSQL to the timeline that the assignment reserves (L13).
    Promote { generation: Generation, timeline: Timeline },
    /// Run a checkpoint before a switchover, so that the shutdown is short.
    PrepareSwitchover {
        /// The generation that the switchover will end.
        generation: Generation,
    },
    /// Shut PostgreSQL down cleanly, and kill it after a timeout.
    StopCleanly {
        /// The generation that the shutdown ends.
        generation: Generation,
    },
    /// Commit a test write through the synchronous standbys, to verify that clients can write.
    ProbeWrite { generation: Generation },
    /// Stop the active node's services in order and hand over their files, in a cluster without a database (L31).
    StopServices { generation: Generation },
    /// Start the services that may run without quorum, in a cluster without a database (L28).
    StartMinorityServices {
        /// The generation that this node has resigned.
        generation: Generation,
    },
    /// Extend the deadline of the services that run without quorum.
    ExtendMinorityServices,
    /// End the period in which services run without quorum.
    EndMinorityServices,
    /// Propose a change of the site's state, without waiting for the result (L38).
    ChangeSite(Box<SiteChange>),
}

impl Step {
    /// Returns the long-running job that this step starts, if any.
    pub fn job(&self) -> Option<PostgresJob> {
        match self {
            Self::StartPostgres | Self::StartMinorityWrites { .. } => Some(PostgresJob::Starting),
            Self::StopCleanly { .. } => Some(PostgresJob::StoppingCleanly),
            Self::Rejoin { .. } | Self::CopyDatabase { .. } => Some(PostgresJob::Rebuilding),
            Self::CheckLineage { .. } => Some(PostgresJob::CheckingLineage),
            Self::Promote { .. } => Some(PostgresJob::Promoting),
            Self::SetSyncStandbyNames { .. } => Some(PostgresJob::SettingSyncStandbyNames),
            Self::ProbeWrite { .. } => Some(PostgresJob::ProbingWrite),
            Self::PrepareSwitchover { .. } => Some(PostgresJob::Checkpointing),
            Self::PersistAcknowledged { .. }
            | Self::PersistLeaseDuration { .. }
            | Self::PersistRevocation { .. }
            | Self::PersistResignation { .. }
            | Self::PersistIntact
            | Self::StopWalReceiver { .. }
            | Self::Fence { .. }
            | Self::DisarmGuard { .. }
            | Self::CreateStandbySignal
            | Self::ExtendMinorityWrites
            | Self::Follow(_)
            | Self::FetchWal { .. }
            | Self::ArmGuard { .. }
            | Self::StopServices { .. }
            | Self::StartMinorityServices { .. }
            | Self::ExtendMinorityServices
            | Self::EndMinorityServices
            | Self::ChangeSite(_) => None,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PersistAcknowledged { generation } => {
                write!(f, "persist the acknowledgement of generation {generation}")
            }
            Self::PersistLeaseDuration { span } => write!(f, "persist the lease duration of {span:?}"),
            Self::PersistRevocation { generation } => write!(f, "revoke generation {generation} on this node"),
            Self::StopWalReceiver { generation } => {
                write!(f, "stop streaming from the primary of generation {generation}")
            }
            Self::PersistResignation { generation, .. } => {
                write!(f, "persist the resignation of generation {generation}")
            }
            Self::Fence { generation } => write!(f, "fence PostgreSQL of generation {generation}"),
            Self::DisarmGuard { generation } => write!(f, "clear the guard's deadline of generation {generation}"),
            Self::CreateStandbySignal => f.write_str("create standby.signal"),
            Self::StartPostgres => f.write_str("start PostgreSQL"),
            Self::StartMinorityWrites { .. } => f.write_str("start PostgreSQL for minority writes"),
            Self::ExtendMinorityWrites => f.write_str("extend the deadline for minority writes"),
            Self::Follow(followed) => write!(f, "follow {}", followed.node.display_name()),
            Self::FetchWal { from, .. } => write!(f, "fetch WAL from {from}", from = from.display_name()),
            Self::CheckLineage { node, .. } => {
                write!(f, "compare the timeline history with {node}", node = node.display_name())
            }
            Self::Rejoin { from, .. } => write!(f, "rebuild the database from {from}", from = from.display_name()),
            Self::CopyDatabase { from, .. } => write!(f, "copy the database of {from}", from = from.display_name()),
            Self::PersistIntact => f.write_str("persist that the rebuilt database is complete"),
            Self::ArmGuard { generation, .. } => write!(f, "set the guard's deadline for generation {generation}"),
            Self::SetSyncStandbyNames { generation, .. } => {
                write!(f, "set the synchronous standbys of generation {generation}")
            }
            Self::Promote { timeline, .. } => write!(f, "promote PostgreSQL to timeline {timeline}"),
            Self::PrepareSwitchover { .. } => f.write_str("prepare PostgreSQL for the shutdown"),
            Self::StopCleanly { .. } => f.write_str("shut down PostgreSQL cleanly"),
            Self::ProbeWrite { .. } => f.write_str("test a synchronous write"),
            Self::StopServices { .. } => f.write_str("stop the services"),
            Self::StartMinorityServices { .. } => f.write_str("start the services that run without quorum"),
            Self::ExtendMinorityServices => f.write_str("extend the deadline of the services that run without quorum"),
            Self::EndMinorityServices => f.write_str("stop the services that run without quorum"),
            Self::ChangeSite(_) => f.write_str("change the state of this site"),
        }
    }
}

/// The reason that a node's plan cannot make further progress yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeWaitReason {
    /// The node belongs to no cluster yet, or the cluster has no assignment yet.
    FirstAssignment,
    /// The cluster was recovered into another epoch without this node, which must rejoin (L26).
    EpochSuperseded {
        /// The epoch that supersedes this node's own.
        newer: ClusterEpoch,
    },
    /// This node was removed from the cluster (L29).
    Removed,
    /// This daemon has just started and is probing unreachable members, which may have been recovered without it (L26).
    EpochProbe,
    /// Other nodes have a newer assignment, which may name another active node.
    LatestAssignment,
    /// Another machine runs as this same node, at the address that the members know. An operator must decide which one
    /// stays.
    Cloned,
    /// The replicated state of this node differed from that of the other members, and is being replaced (L30).
    StoreRepair,
    /// The other members have not learned this node's new address yet.
    AddressUpdate,
    /// The local store is behind an assignment that this node has already acted on.
    StoreCatchUp {
        /// The highest generation that this node has acknowledged.
        generation: Generation,
    },
    /// The active node is unreachable, but this node's lease promise to it has not expired.
    PromiseEnd {
        /// The active node to which this node made the lease promise.
        node: NodeId,
        /// The time at which this node's lease promise expires.
        until: BootTime,
    },
    /// This node suspects that the active node has failed, but too few other voters do for a revocation.
    MajoritySuspects {
        /// The active node, which this node suspects of having failed.
        node: NodeId,
    },
    /// This node has revoked the generation, and the leader has not assigned the next one yet.
    NextAssignment {
        /// The revoked generation.
        barred: Generation,
    },
    /// PostgreSQL has not replayed all of its WAL yet.
    WalReplay,
    /// WAL must be fetched from a standby that has more, but is ineligible or has an obstacle (L12).
    WalFetch {
        /// The standby to fetch from.
        from: NodeId,
    },
    /// A majority of the voters has not granted the new generation's lease yet.
    Lease { generation: Generation },
    /// PostgreSQL is not responding yet.
    PostgresResponse,
    /// PostgreSQL is being promoted.
    Promotion {
        /// The timeline that the assignment reserves.
        timeline: Timeline,
    },
    /// The new primary waits until enough synchronous standbys hold the WAL up to its promotion.
    StandbysHoldPromotion,
    /// The leader has not marked the assignment as established yet.
    AssignmentEstablished,
    /// PostgreSQL processes are still running and must exit.
    PostgresExit,
    /// A long-running PostgreSQL job is in progress or awaits its retry. The text completes the phrase "waiting for".
    Job(String),
    /// The active node has not responded to this node's heartbeats.
    HeartbeatResponse { node: NodeId },
    /// The source of the base backup or rewind has not reported that it is the primary.
    RebuildSource { node: NodeId },
    /// This node's data may be rebuilt only after the active node has committed without it (L19).
    SafeToRebuild,
    /// The rebuilt database has not yet streamed past the WAL position at which its copy completed.
    CaughtUp,
    /// A switchover is in progress.
    Switchover(SwitchoverGoal),
    /// The guard is not responding.
    Guard,
    /// PostgreSQL stopped during a cluster pause and is not restarted.
    StoppedInPause,
    /// The database needs a rebuild, which a cluster pause defers.
    RebuildAfterPause,
    /// The delayed replica cannot follow the cluster, and keeps its database until an operator rebuilds it (L37).
    RebuildOrder,
    /// The node keeps the former major version of PostgreSQL as the way back, and leaves it stopped (L35).
    UpgradeFinish,
    /// The node has no quorum, and the cluster's `minority` option keeps PostgreSQL stopped.
    Majority,
    /// The active node's services are stopping for a handover.
    ServicesStop,
    /// The receiver waits for something that concerns the other site (L38).
    OtherSite(SiteWait),
    /// The receiver is not on the writing site's timeline yet.
    Receiver { node: NodeId },
}

/// What the receiver of a site waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SiteWait {
    /// The writing site has no primary, or does not respond.
    Source,
    /// The other site has resigned, and its last WAL is on its way.
    OfferedWal,
    /// This site has stopped for a switchover.
    Takeover,
    /// This site must learn that the other has not taken over.
    Confirmation,
    /// Both sites were promoted by force.
    Operator,
}

impl fmt::Display for SiteWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Source => "the primary of the other site to respond",
            Self::OfferedWal => "the last WAL of the other site, which has resigned",
            Self::Takeover => "the other site to take over or refuse",
            Self::Confirmation => "the other site to confirm that it has not taken over",
            Self::Operator => "an operator: both sites were promoted by force. `hasup site` says what to do",
        })
    }
}

impl fmt::Display for NodeWaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FirstAssignment => f.write_str("the cluster's first assignment"),
            Self::EpochSuperseded { .. } => f.write_str(
                "an operator: the cluster was recovered without this node, or on two nodes apart. `hasup status` on this node says what to do",
            ),
            Self::Removed => f.write_str(
                "an operator: this node is no longer a member of this cluster. `hasup status` on this node says what to do",
            ),
            Self::EpochProbe => {
                f.write_str("the check whether the cluster was recovered on an unreachable member")
            }
            Self::LatestAssignment => f.write_str("the latest changes of the cluster to be read"),
            Self::StoreRepair => f.write_str("the replicated state to be copied from the other nodes"),
            Self::Cloned => f.write_str(
                "an operator: another machine runs as the same node, at the address that the members know. One of the \
                 two was copied from the other with its data directory. On the copy, run `hasup destroy --yes`, then \
                 `hasup join` with another name",
            ),
            Self::AddressUpdate => f.write_str("the members to learn the new address of this node"),
            Self::StoreCatchUp { generation } => {
                write!(
                    f,
                    "the Raft log to be read again up to generation {generation}, which this node has acknowledged before"
                )
            }
            Self::PromiseEnd { node, .. } => {
                write!(f, "the lease of {node}, which is unreachable, to expire", node = node.display_name())
            }
            Self::MajoritySuspects { node } => {
                write!(f, "a majority to lose contact with {node} too", node = node.display_name())
            }
            Self::NextAssignment { barred } => {
                write!(f, "the Raft leader to choose the active node, as generation {barred} has ended")
            }
            Self::WalReplay => f.write_str("PostgreSQL to replay all WAL that it has"),
            Self::WalFetch { from } => {
                write!(f, "the WAL of {from}, which has the most but should not become active", from = from.display_name())
            }
            Self::Lease { generation } => write!(f, "a majority to acknowledge generation {generation}"),
            Self::PostgresResponse => f.write_str("PostgreSQL to answer"),
            Self::Promotion { timeline } => write!(f, "PostgreSQL to be promoted to timeline {timeline}"),
            Self::StandbysHoldPromotion => f.write_str("enough standbys to receive the WAL up to the promotion"),
            Self::AssignmentEstablished => f.write_str("the Raft leader to complete the change of the active node"),
            Self::PostgresExit => f.write_str("all PostgreSQL processes to end"),
            Self::Job(what) => f.write_str(what),
            Self::HeartbeatResponse { node } => {
                write!(f, "{node}, which is active, to answer the heartbeats of this node", node = node.display_name())
            }
            Self::RebuildSource { node } => {
                write!(f, "{node} to report that it is the primary, to copy its database", node = node.display_name())
            }
            Self::SafeToRebuild => {
                f.write_str("the active node to commit without this node, before the database here is rebuilt")
            }
            Self::CaughtUp => f.write_str("the rebuilt database to catch up with the active node"),
            Self::Switchover(goal) => match goal.to {
                Some(node) => write!(f, "the switchover to {node}", node = node.display_name()),
                None => f.write_str("the switchover"),
            },
            Self::ServicesStop => f.write_str("the services to stop"),
            Self::OtherSite(wait) => wait.fmt(f),
            Self::Receiver { node } => write!(f, "{} to follow the other site", node.display_name()),
            Self::Guard => f.write_str("the guard to answer"),
            Self::StoppedInPause => f.write_str(
                "the end of the pause: PostgreSQL was stopped here by hand, or has crashed, and stays stopped. \
                 `hasup resume` ends the pause; if you start PostgreSQL by hand, hasup takes it over",
            ),
            Self::RebuildOrder => f.write_str("`hasup nodes rebuild`, as a delayed replica never gives up its data by itself"),
            Self::UpgradeFinish => f.write_str(
                "`hasup postgres upgrade --finish` or `--roll-back`: this node is held back on the former version, \
                 and its PostgreSQL stays stopped",
            ),
            Self::RebuildAfterPause => f.write_str(
                "the end of the pause: the database here has to be rewound or copied again. `hasup resume` ends the pause",
            ),
            Self::Majority => f.write_str("a majority of the voters. Until then PostgreSQL stays stopped, as the option `minority` says"),
        }
    }
}

/// The result of one run of a node's decision logic: its state, lease intent, steps and reasons for waiting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePlan {
    /// The state that the node reports.
    pub state: NodeState,
    /// Which lease the node requests or grants. This takes effect before the steps run.
    pub lease_intent: LeaseIntent,
    /// The steps to execute, in order. A failed step ends the round.
    pub steps: Vec<Step>,
    /// The reasons that no further progress is possible yet.
    pub waiting_on: Vec<NodeWaitReason>,
    /// The latest time for the next decision, if no event triggers one earlier.
    pub next_check: BootTime,
    /// The time until which this node may serve as the active node. It is set only for a primary with a lease and an
    /// established assignment.
    pub serves_until: Option<BootTime>,
    /// Whether a handover of the active role is imminent, so that everything other than PostgreSQL that depends on the
    /// role must stop now.
    pub is_handing_over: bool,
    /// The generation that this node is resigning, and why. The caller passes it back in the next view.
    pub resigning: Option<(Generation, ResignReason)>,
    /// The final WAL position that this node reports, if any.
    pub final_position: Option<WalPosition>,
    /// The active role that this node holds in a cluster without a database. The caller passes it back in the next
    /// view.
    pub held_role: Option<HeldRole>,
}

impl NodePlan {
    /// Replaces the wait reasons that concern the assigned active node with a wait for the latest assignment.
    ///
    /// Call this if other nodes have a newer assignment, which may name another active node.
    pub fn replace_stale_wait_reasons(&mut self) {
        use NodeWaitReason::{HeartbeatResponse, MajoritySuspects, PromiseEnd, RebuildSource};
        let is_of_former = |wait: &NodeWaitReason| {
            matches!(
                wait,
                PromiseEnd { .. } | MajoritySuspects { .. } | HeartbeatResponse { .. } | RebuildSource { .. }
            )
        };
        if self.waiting_on.iter().any(is_of_former) {
            self.waiting_on.retain(|wait| !is_of_former(wait));
            self.waiting_on.insert(0, NodeWaitReason::LatestAssignment);
        }
    }

    /// Drops the plan's steps if they would revoke a generation whose lease was granted again after the view was taken.
    ///
    /// That can happen because the previous lease intent stays in effect until this plan's replaces it. `seen` is the
    /// promise's expiry in the view, and `promised` is its expiry once the new intent is in effect. A revocation must
    /// wait for every promise to expire (L8), so the next decision starts over.
    pub fn cancel_revocation_if_promised(&mut self, seen: BootTime, promised: BootTime) {
        if promised > seen && self.steps.iter().any(|step| matches!(step, Step::PersistRevocation { .. })) {
            self.steps.clear();
            self.next_check = BootTime(0);
        }
    }
}
