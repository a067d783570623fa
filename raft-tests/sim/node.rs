//! The state of one simulated machine, divided by lifetime into the machine itself, its guard and its daemon.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use hasup_base::types::{BootTime, ClusterEpoch, DaemonIncarnation, Generation, NodeId};
use hasup_ha::condition::NodeCondition;
use hasup_ha::heartbeat::{HeartbeatState, NodeReport};
use hasup_ha::minority_writes::MinorityWritePeriod;
use hasup_ha::operations::data_switch::SwitchRules;
use hasup_ha::operations::major_upgrade::SwitchAction;
use hasup_ha::persistent_state::PersistentState;
use hasup_ha::plan::Step;
use hasup_ha::record::{MemberKind, OperatorGoals, ResignReason};
use hasup_ha::suitability::FinalPositionTimes;
use hasup_ha::timing::ProtocolTiming;
use hasup_ha::view::{
    AppliedAssignment, CleanStop, EffectiveSyncStandbyNames, MembershipStatus, PostgresJob, SyncStandbyNames,
    TimelineComparison,
};

use crate::clock::SimClock;
use crate::disk::SimDisk;
use crate::event::Event;
use crate::operation_state::{DaemonOperations, NodeOperations};
use crate::pair::DaemonSiteState;
use crate::postgres::SimPostgres;
use crate::rng::Time;
use crate::root::{RootLink, SimRoot};
use crate::wal::Wal;

/// The simulated guard of a node: its lease deadline and the state of its fence.
#[derive(Debug, Clone, Default)]
pub struct SimGuard {
    pub is_alive: bool,
    /// The guard's start counter. Events of an earlier start are ignored.
    pub epoch: u64,
    /// The generation that the guard is armed for.
    pub armed: Option<Generation>,
    /// The end of the lease.
    pub deadline: BootTime,
    pub has_fence_begun: bool,
    /// Whether the postmaster exited by itself while the guard was armed.
    pub has_postmaster_died: bool,
    /// Whether a fence timer event is scheduled.
    pub has_timer: bool,
    /// The deadline for minority writes, if PostgreSQL is accepting them (L28).
    pub minority_deadline: Option<BootTime>,
}

/// The state of a machine that is frozen, like a paused virtual machine.
#[derive(Debug, Clone, Copy)]
pub struct FreezeState {
    /// Whether the machine's boot-time clock is stopped too.
    pub stops_clock: bool,
}

/// A write of a node's persistent state that is in progress.
#[derive(Debug, Clone)]
pub struct DiskWrite {
    /// The state that will be on disk once the write completes.
    pub durable: PersistentState,
}

/// The steps of a plan that a simulated daemon is executing.
#[derive(Debug, Clone)]
pub struct PlanExecution {
    /// The remaining steps, starting with the current one.
    pub steps: VecDeque<Step>,
    /// The progress within the current step.
    pub phase: u32,
    /// The time at which the current step started.
    pub since: Time,
}

/// The kind and progress of a simulated daemon's background job.
#[derive(Debug, Clone)]
pub enum JobProgress {
    /// Starting PostgreSQL.
    Start,
    /// A clean shutdown of PostgreSQL, with a timeout.
    StopCleanly {
        /// The generation that ends.
        generation: Generation,
        /// The time at which the shutdown started.
        since: Time,
    },
    /// A base backup or a rewind.
    Rebuild {
        /// The source node.
        from: usize,
        /// The end of the source's WAL when the base backup started, and the time at which the backup completes.
        copy: Option<(u64, u64, Time)>,
    },
    /// Restarting PostgreSQL for minority writes.
    StartMinorityWrites {
        /// The generation that the node resigned.
        after: Generation,
        /// The progress within the job.
        phase: u32,
    },
    /// Comparing this node's timeline history with another node's.
    Lineage {
        /// The node to compare with.
        node: usize,
        /// The generation in which that node was promoted.
        promoted: Generation,
    },
    /// Changing `synchronous_standby_names`.
    SetSyncStandbyNames {
        /// The new value.
        names: SyncStandbyNames,
        /// The progress within the job.
        phase: u32,
    },
    /// A first write after promotion, which waits for the standbys.
    ProbeWrite {
        /// The end of the WAL including this write.
        lsn: u64,
        /// The time at which the write started.
        since: Time,
    },
    /// The switch to the data of an in-place restore, a major upgrade or a roll-back.
    Switch {
        /// The id of the committed switch.
        id: u64,
        action: SwitchAction,
    },
    /// A delay before the retry after an error.
    Pause,
}

/// A background job that is running in a simulated daemon.
#[derive(Debug, Clone)]
pub struct RunningJob {
    /// The job as the decision logic sees it.
    pub job: PostgresJob,
    /// The job's progress in the simulation.
    pub work: JobProgress,
    /// The number that identifies the job in events.
    pub number: u64,
}

/// The in-memory state of a simulated daemon, which is lost when the daemon dies.
pub struct SimDaemon {
    pub source_chooser: hasup_ha::replica::SourceChooser,
    /// The heartbeat and lease state.
    pub core: HeartbeatState,
    /// The time at which the daemon started.
    pub started_at: BootTime,
    /// Whether the daemon is still querying unreachable members for their epoch before it takes part (L26).
    pub is_probing_epoch: bool,
    /// The cluster epoch that has superseded the daemon's own, if it has learned of one.
    pub superseded_by: Option<ClusterEpoch>,
    /// The value of `Epochs::change_count` that the daemon has acted on.
    pub epoch_changes: u64,
    /// The state of the daemon's minority writes.
    pub alone: MinorityWritePeriod,
    /// The time at which the daemon last queried its peers' epoch, or notified excluded nodes.
    pub probed_at: Time,
    /// The daemon's in-memory copy of the persistent state.
    pub durable: PersistentState,
    /// The latest assignment that the daemon has applied.
    pub record: Option<AppliedAssignment>,
    /// The operators' requests that the daemon has applied.
    pub goals: OperatorGoals,
    /// The durations that follow from the applied options, or the defaults before any are applied.
    pub timing: ProtocolTiming,
    /// The members with the `nofailover` flag, as applied.
    pub nofailover_members: BTreeSet<NodeId>,
    /// The time at which a WAL fetch from another standby started or last made progress.
    pub fetch_moved_at: Option<BootTime>,
    /// The time at which the last WAL fetch started.
    pub fetch_started_at: Option<BootTime>,
    /// The time at which the last WAL fetch ended.
    pub fetch_ended_at: Option<BootTime>,
    /// The highest generation that the node may have acted under.
    pub acted_under: Generation,
    /// The generation that the daemon has started to resign, and the reason.
    pub resigning: Option<(Generation, ResignReason)>,
    /// The relation of this node's WAL history to the active node's.
    pub lineage: Option<(Generation, TimelineComparison)>,
    /// The time at which `lineage` was determined.
    pub lineage_checked_at: BootTime,
    /// The running background job.
    pub running: Option<RunningJob>,
    /// The steps that the control loop is executing.
    pub acting: Option<PlanExecution>,
    /// The write of persistent state that is in progress.
    pub writing: Option<DiskWrite>,
    /// Only the observation event with this token is valid.
    pub observe_token: u64,
    /// The time of the next scheduled observation.
    pub observe_at: Time,
    /// Whether an observation is waiting for its decision.
    pub is_deciding: bool,
    /// Whether something changed since the current observation started.
    pub has_pending_change: bool,
    /// The time of the last observation.
    pub observed_at: Time,
    /// Only the step event with this token is valid.
    pub step_token: u64,
    /// The `synchronous_standby_names` that the daemon has seen in effect.
    pub names: Option<EffectiveSyncStandbyNames>,
    /// Whether a write has succeeded since the promotion.
    pub has_written: bool,
    /// The generation for which the switchover checkpoint is done.
    pub checkpointed_for: Option<Generation>,
    /// The result of a completed clean shutdown of PostgreSQL.
    pub cleanly_stopped: Option<CleanStop>,
    /// Whether the daemon has been asked to shut down cleanly.
    pub is_stopping: bool,
    /// The daemon's latest report about itself in heartbeats.
    pub report: NodeReport,
    /// The time until which the node serves as the active node.
    pub serves_until: Option<BootTime>,
    /// As Raft leader: the nodes that recently failed to promote.
    pub failed_promotion: BTreeMap<NodeId, BootTime>,
    /// As Raft leader: the resignations that it has already seen.
    pub seen_resigned: BTreeMap<NodeId, Generation>,
    /// As Raft leader: the time since which the active node is known to have resigned.
    pub active_resigned_seen: Option<(Generation, BootTime)>,
    /// As Raft leader: the times at which it first saw the final WAL positions.
    pub final_positions: FinalPositionTimes,
    /// The time at which the daemon last regained quorum.
    pub quorum: hasup_ha::minority_writes::QuorumRegainTracker,
    /// As Raft leader: the standbys that are not streaming, and since when.
    pub not_streaming_since: BTreeMap<NodeId, BootTime>,
    /// As Raft leader: its transfers of leadership while a majority could not connect to it.
    pub blocked_transfers: hasup_ha::placement::BlockedLeaderTransfers,
    /// As Raft leader: the deadline for the result of its pending proposal.
    pub proposing_until: Time,
    /// Without a database: the daemon's side of its connection to `hasup root`.
    pub root_link: RootLink,
    pub operations: DaemonOperations,
    /// The restrictions of a switch to prepared data on the decision that is in progress.
    pub switch_rules: SwitchRules,
    pub site: DaemonSiteState,
}

/// A copy of a simulated node's disk, from which a clone or a rollback can start.
#[derive(Clone)]
pub struct DiskSnapshot {
    /// The node that the snapshot was taken from.
    pub node: usize,
    /// That node's cluster epoch at the time.
    pub cluster_epoch: usize,
    /// The applied index of the Raft log.
    pub applied: usize,
    pub durable: PersistentState,
    pub wal: Wal,
}

/// One simulated machine, with its clocks, disk, daemon, guard and PostgreSQL.
pub struct SimNode {
    pub id: NodeId,
    pub kind: MemberKind,
    /// The index of the node's cluster epoch.
    pub cluster_epoch: usize,
    /// The epoch that has superseded the node's own, as recorded on its disk.
    pub superseded_by: Option<ClusterEpoch>,
    /// The generation after whose resignation the node last accepted minority writes, as recorded on its disk.
    pub minority_after: Generation,
    /// The WAL that was preserved for salvage before each rebuild.
    pub salvaged_wal: Vec<Wal>,
    /// The time since which the node has reached a majority while accepting minority writes (I12).
    pub majority_since: Option<Time>,
    /// The epoch that the node will start by recovery when its daemon starts. The flag is set if the operator chose
    /// this node over another epoch, so that the recovery cannot be overruled.
    pub pending_recovery: Option<(ClusterEpoch, bool)>,
    /// The boot number and the instant at which the node started its epoch.
    pub epoch_start: Option<(u64, BootTime)>,
    /// Whether the node has learned of its removal.
    pub membership: MembershipStatus,
    /// The time since which the notice of a superseding epoch could have reached the node (I11).
    pub reached_since: Option<Time>,
    /// The node that replaces this one on the same machine, if the machine has joined again.
    pub successor: Option<usize>,
    pub is_powered: bool,
    /// Set while the machine is frozen.
    pub frozen: Option<FreezeState>,
    /// The time at which the machine last resumed after a freeze.
    pub thawed_at: Time,
    /// The events that wait for the frozen machine to resume.
    pub deferred: Vec<Event>,
    pub clock: SimClock,
    /// The number of boots so far.
    pub boots: u64,
    pub disk: SimDisk,
    /// The applied index of the Raft log, as stored on disk.
    pub applied: usize,
    /// The daemon, if it is running.
    pub daemon: Option<SimDaemon>,
    /// The daemon's start counter. Events of an earlier start are ignored.
    pub daemon_epoch: u64,
    pub guard: SimGuard,
    /// `hasup root` and its services, which are modelled only without a database.
    pub root: SimRoot,
    /// PostgreSQL and its files.
    pub pg: SimPostgres,
    /// The control loop is stalled until this time.
    pub stalled_until: Time,
    /// The node is ineligible for the active role until this time.
    pub ineligible_until: Time,
    /// The obstacles that the node reports, each with its end. The final repair does not end them.
    pub obstacles: BTreeMap<NodeCondition, Time>,
    /// Whether an operator has temporarily set the node's `nofailover` flag.
    pub is_nofailover: bool,
    /// Raft entries are applied late until this time.
    pub slow_apply_until: Time,
    /// The highest generation that the node has reported as revoked.
    pub reported_revoked: Generation,
    /// The highest generation that the node has reported as resigned.
    pub reported_resigned: Generation,
    /// The highest generation after whose revocation or resignation the node reported a final WAL position.
    pub final_position_generation: Generation,
    /// Whether the node's clock has ever stopped, or drifted more than leases tolerate. I3 does not apply to such a
    /// node.
    pub has_unreliable_clock: bool,
    /// The node's last status line in the trace.
    pub last_trace_line: String,
    pub operations: NodeOperations,
}

impl SimNode {
    /// Creates a machine with the given disk contents and no running daemon. It has power if `is_member` is set.
    pub fn new(node: usize, kind: MemberKind, is_member: bool, clock: SimClock, disk: SimDisk, wal: Wal) -> Self {
        Self {
            id: NodeId(node as u64 + 1),
            kind,
            cluster_epoch: 0,
            superseded_by: None,
            minority_after: Generation(0),
            salvaged_wal: Vec::new(),
            majority_since: None,
            pending_recovery: None,
            epoch_start: None,
            membership: MembershipStatus::Member,
            reached_since: None,
            successor: None,
            is_powered: is_member,
            frozen: None,
            thawed_at: 0,
            deferred: Vec::new(),
            clock,
            boots: 1,
            disk,
            applied: 0,
            daemon: None,
            daemon_epoch: 0,
            guard: SimGuard { is_alive: is_member, ..SimGuard::default() },
            root: SimRoot::default(),
            pg: SimPostgres::new(wal),
            stalled_until: 0,
            ineligible_until: 0,
            obstacles: BTreeMap::new(),
            is_nofailover: false,
            slow_apply_until: 0,
            reported_revoked: Generation(0),
            reported_resigned: Generation(0),
            final_position_generation: Generation(0),
            has_unreliable_clock: false,
            last_trace_line: String::new(),
            operations: NodeOperations::default(),
        }
    }

    /// Returns whether the node's PostgreSQL or services accept writes without quorum (L28).
    pub fn accepts_minority_writes(&self) -> bool {
        self.pg.accepts_minority_writes || self.root.services.is_some_and(|services| services.is_minority)
    }

    /// Adds `ppm` parts per million to the drift of the node's boot-time clock from `now` on.
    pub fn force_drift(&mut self, now: Time, ppm: i64) {
        let is_stopped = self.frozen.is_some_and(|frozen| frozen.stops_clock);
        self.clock.force_drift(now, ppm, is_stopped);
    }
}

impl SimDaemon {
    /// Creates the state of a daemon that has just started.
    pub fn new(
        core: HeartbeatState,
        durable: PersistentState,
        started_at: BootTime,
        ended_by: Option<ClusterEpoch>,
        alone: MinorityWritePeriod,
    ) -> Self {
        Self {
            source_chooser: Default::default(),
            alone,
            started_at,
            superseded_by: ended_by,
            epoch_changes: 0,
            is_probing_epoch: true,
            probed_at: 0,
            core,
            acted_under: durable.acknowledged,
            resigning: None,
            durable,
            record: None,
            goals: OperatorGoals::default(),
            nofailover_members: BTreeSet::new(),
            fetch_moved_at: None,
            fetch_started_at: None,
            fetch_ended_at: None,
            timing: ProtocolTiming::default(),
            lineage: None,
            lineage_checked_at: BootTime(0),
            running: None,
            acting: None,
            writing: None,
            observe_token: 0,
            observe_at: Time::MAX,
            is_deciding: false,
            has_pending_change: false,
            observed_at: 0,
            step_token: 0,
            names: None,
            has_written: false,
            checkpointed_for: None,
            cleanly_stopped: None,
            is_stopping: false,
            report: NodeReport::default(),
            serves_until: None,
            failed_promotion: BTreeMap::new(),
            seen_resigned: BTreeMap::new(),
            active_resigned_seen: None,
            final_positions: FinalPositionTimes::default(),
            quorum: Default::default(),
            not_streaming_since: BTreeMap::new(),
            blocked_transfers: Default::default(),
            proposing_until: 0,
            root_link: RootLink::default(),
            operations: DaemonOperations::default(),
            switch_rules: SwitchRules::default(),
            site: DaemonSiteState::default(),
        }
    }
}

/// Returns the daemon incarnation id for start number `epoch` of `node`.
pub fn incarnation_of(node: usize, epoch: u64) -> DaemonIncarnation {
    DaemonIncarnation((epoch + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ node as u64)
}

/// Converts a `Duration` to virtual time.
pub fn to_virtual_time(span: Duration) -> Time {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}
