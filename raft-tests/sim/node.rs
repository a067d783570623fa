//! One node: what survives what, its guard and its daemon.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use hasup_core::ha::alone::Run;
use hasup_core::ha::durable::Durable;
use hasup_core::ha::plan::Step;
use hasup_core::ha::pulse::{PulseCore, Report};
use hasup_core::ha::record::{Goals, MemberKind, ResignReason};
use hasup_core::ha::timing::Timing;
use hasup_core::ha::view::{AppliedRecord, CleanStop, Job, Lineage, Membership, NamesInEffect, SyncNames};
use hasup_core::types::{BootTime, ClusterGeneration, DaemonIncarnation, Generation, NodeId};

use crate::clock::Clock;
use crate::disk::Disk;
use crate::event::Event;
use crate::postgres::Postgres;
use crate::rng::Time;
use crate::wal::Wal;

/// The guard: the deadline, and whether the fence has begun.
#[derive(Debug, Clone, Default)]
pub struct Guard {
    /// It runs.
    pub is_alive: bool,
    /// Which life.
    pub epoch: u64,
    /// The generation that it is armed for.
    pub armed: Option<Generation>,
    /// When the lease ends.
    pub deadline: BootTime,
    /// The fence has begun.
    pub has_fence_begun: bool,
    /// The postmaster ended by itself while armed.
    pub has_postmaster_died: bool,
    /// A timer is planned.
    pub has_timer: bool,
    /// Until when PostgreSQL may write alone, if it does (L28).
    pub alone_until: Option<BootTime>,
}

/// A guest that does not run.
#[derive(Debug, Clone, Copy)]
pub struct Frozen {
    /// Whether its clock stands still, too.
    pub stops_clock: bool,
}

/// A write to the node's durable facts that is under way.
#[derive(Debug, Clone)]
pub struct DiskWrite {
    /// What will be on disk.
    pub durable: Durable,
}

/// Steps being carried out.
#[derive(Debug, Clone)]
pub struct Acting {
    /// What is left, the present one first.
    pub steps: VecDeque<Step>,
    /// How far the present one is.
    pub phase: u32,
    /// When the present one began.
    pub since: Time,
}

/// What long work is about.
#[derive(Debug, Clone)]
pub enum Work {
    /// PostgreSQL starts.
    Start,
    /// A clean stop with its limit.
    StopCleanly {
        /// The generation that ends.
        generation: Generation,
        /// When it began.
        since: Time,
    },
    /// A copy or a rewind.
    Rebuild {
        /// From whom.
        from: usize,
        /// Where the source's log ended when the copy began, and until when it takes.
        copy: Option<(u64, u64, Time)>,
    },
    /// PostgreSQL starts anew for writes that no other node has.
    WriteAlone {
        /// The role that was given up.
        after: Generation,
        /// How far that is.
        phase: u32,
    },
    /// A comparison of histories.
    Lineage {
        /// With whom.
        node: usize,
        /// The generation of its promotion.
        promoted: Generation,
    },
    /// Other names are put into effect.
    SetNames {
        /// What they are to say.
        names: SyncNames,
        /// How far that is.
        phase: u32,
    },
    /// A first write waits for the standbys.
    ProbeWrite {
        /// The end of the log with it.
        lsn: u64,
        /// When it began.
        since: Time,
    },
    /// A pause after an error.
    Pause,
}

/// Long work that goes on.
#[derive(Debug, Clone)]
pub struct Running {
    /// How the brain sees it.
    pub job: Job,
    /// What it does.
    pub work: Work,
    /// Its number.
    pub number: u64,
}

/// The daemon: all that is lost when it dies.
pub struct Daemon {
    /// The pulses.
    pub core: PulseCore,
    /// When it began.
    pub started_at: BootTime,
    /// Whether it still asks whom it does not hear before it takes part (L26).
    pub is_young: bool,
    /// The life of the cluster that has ended its own, if it has heard of one.
    pub ended_by: Option<ClusterGeneration>,
    /// The value of `Epochs::changes` that the daemon has acted on.
    pub epoch_changes: u64,
    /// What it writes alone.
    pub alone: Run,
    /// When it last asked, or told those that the cluster went on without.
    pub asked_at: Time,
    /// The durable facts as it believes them.
    pub durable: Durable,
    /// The newest record applied.
    pub record: Option<AppliedRecord>,
    /// Operators' wishes applied.
    pub goals: Goals,
    /// The spans by the options applied; the defaults before.
    pub timing: Timing,
    /// The members marked never to be made active, as applied.
    pub kept_back: BTreeSet<NodeId>,
    /// When a fetch of another standby's log began, or brought some.
    pub fetch_moved_at: Option<BootTime>,
    /// When the last one ended.
    pub fetch_ended_at: Option<BootTime>,
    /// The highest generation it may have acted under.
    pub acted_under: Generation,
    /// What it has begun to give up.
    pub resigning: Option<(Generation, ResignReason)>,
    /// How its data stands to the active node's.
    pub lineage: Option<(Generation, Lineage)>,
    /// Since when.
    pub parted_at: BootTime,
    /// Long work.
    pub running: Option<Running>,
    /// Steps being carried out.
    pub acting: Option<Acting>,
    /// A disk write under way.
    pub writing: Option<DiskWrite>,
    /// Only the look with this token counts.
    pub look_token: u64,
    /// When the next look is planned.
    pub look_at: Time,
    /// An observation is under way.
    pub is_deciding: bool,
    /// Something happened meanwhile.
    pub has_news: bool,
    /// When it last looked.
    pub looked_at: Time,
    /// Only the step event with this token counts.
    pub step_token: u64,
    /// The names seen in effect.
    pub names: Option<NamesInEffect>,
    /// A write has succeeded since the promotion.
    pub has_written: bool,
    /// Prepared for a switchover.
    pub checkpointed_for: Option<Generation>,
    /// A clean stop was finished.
    pub cleanly_stopped: Option<CleanStop>,
    /// Is to stop in order.
    pub is_stopping: bool,
    /// What it last said.
    pub report: Report,
    /// Until when it serves.
    pub serves_until: Option<BootTime>,
    /// As leader: who failed to promote lately.
    pub failed_promotion: BTreeMap<NodeId, BootTime>,
    /// As leader: the resignations already seen.
    pub seen_resigned: BTreeMap<NodeId, Generation>,
    /// As leader: since when the active node is known to have resigned.
    pub holder_resigned_seen: Option<(Generation, BootTime)>,
    /// When it last regained quorum.
    pub quorum: hasup_core::ha::alone::QuorumClock,
    /// As leader: who does not stream.
    pub not_streaming_since: BTreeMap<NodeId, BootTime>,
    /// As leader: until when an answer to a proposal is awaited.
    pub proposing_until: Time,
}

/// A copy of a node's disk.
#[derive(Clone)]
pub struct DiskSnapshot {
    /// The node that it was taken from.
    pub node: usize,
    /// That node's epoch at the time.
    pub life: usize,
    /// The applied index of the Raft log.
    pub applied: usize,
    /// The persistent state.
    pub durable: Durable,
    /// The WAL.
    pub wal: Wal,
}

/// One machine.
pub struct Node {
    /// Its number.
    pub id: NodeId,
    /// What it takes part in.
    pub kind: MemberKind,
    /// The life of the cluster that it belongs to.
    pub life: usize,
    /// The one that has ended that, as it has on disk.
    pub ended_by: Option<ClusterGeneration>,
    /// The role after which it last wrote alone, as it has on disk.
    pub alone_after: Generation,
    /// What was put aside before its data was rebuilt.
    pub aside: Vec<Wal>,
    /// Since when it reaches a majority while it writes alone (I12).
    pub majority_since: Option<Time>,
    /// The one that it is to begin alone when its daemon starts.
    /// The flag is set if the operator chose this node over another epoch, so that the recovery cannot be overruled.
    pub begins: Option<(ClusterGeneration, bool)>,
    /// The boot and the instant at which it started its epoch.
    pub epoch_start: Option<(u64, BootTime)>,
    /// Whether it has learned of its removal.
    pub membership: Membership,
    /// Since when word of a life that ends its own could reach it (I11).
    pub reached_since: Option<Time>,
    /// The node that its machine is by now, where that has joined again.
    pub successor: Option<usize>,
    /// It has power.
    pub is_powered: bool,
    /// It is a stopped guest.
    pub frozen: Option<Frozen>,
    /// When it last ran again after it had stood still.
    pub thawed_at: Time,
    /// What waits for it to run again.
    pub deferred: Vec<Event>,
    /// Its clocks.
    pub clock: Clock,
    /// Boots so far.
    pub boots: u64,
    /// Its disk, with its durable facts.
    pub disk: Disk,
    /// How much of Raft's log is applied, on disk.
    pub applied: usize,
    /// The daemon, if it runs.
    pub daemon: Option<Daemon>,
    /// Which life of the daemon.
    pub daemon_epoch: u64,
    /// The guard.
    pub guard: Guard,
    /// PostgreSQL and its files.
    pub pg: Postgres,
    /// The control loop does not run before this.
    pub stalled_until: Time,
    /// It is not fit to become active before this.
    pub unfit_until: Time,
    /// An operator has marked it never to be made active, for a while.
    pub is_marked: bool,
    /// Raft's entries are applied late before this.
    pub slow_apply_until: Time,
    /// The highest generation that it told anybody it had barred.
    pub said_barred: Generation,
    /// The highest generation that it told anybody it had resigned.
    pub said_resigned: Generation,
    /// The highest generation under whose bar or resignation it stated a position.
    pub stated_under: Generation,
    /// Its clock has stood still once, or ran further off than leases allow for: I3 says nothing about it any more.
    pub has_lost_time: bool,
    /// What the trace last said about it.
    pub told: String,
}

impl Node {
    /// Returns a machine that has power if `is_member`, with what is on its disk. No daemon runs yet.
    pub fn new(node: usize, kind: MemberKind, is_member: bool, clock: Clock, disk: Disk, wal: Wal) -> Self {
        Self {
            id: NodeId(node as u64 + 1),
            kind,
            life: 0,
            ended_by: None,
            alone_after: Generation(0),
            aside: Vec::new(),
            majority_since: None,
            begins: None,
            epoch_start: None,
            membership: Membership::Member,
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
            guard: Guard { is_alive: is_member, ..Guard::default() },
            pg: Postgres::new(wal),
            stalled_until: 0,
            unfit_until: 0,
            is_marked: false,
            slow_apply_until: 0,
            said_barred: Generation(0),
            said_resigned: Generation(0),
            stated_under: Generation(0),
            has_lost_time: false,
            told: String::new(),
        }
    }

    /// Has its boot-time clock run so many parts per million faster than by itself from `now` on.
    pub fn force_drift(&mut self, now: Time, ppm: i64) {
        let is_stopped = self.frozen.is_some_and(|frozen| frozen.stops_clock);
        self.clock.force_drift(now, ppm, is_stopped);
    }
}

impl Daemon {
    /// Returns a daemon as it starts.
    pub fn new(
        core: PulseCore,
        durable: Durable,
        started_at: BootTime,
        ended_by: Option<ClusterGeneration>,
        alone: Run,
    ) -> Self {
        Self {
            alone,
            started_at,
            ended_by,
            epoch_changes: 0,
            is_young: true,
            asked_at: 0,
            core,
            acted_under: durable.acknowledged,
            resigning: None,
            durable,
            record: None,
            goals: Goals::default(),
            kept_back: BTreeSet::new(),
            fetch_moved_at: None,
            fetch_ended_at: None,
            timing: Timing::default(),
            lineage: None,
            parted_at: BootTime(0),
            running: None,
            acting: None,
            writing: None,
            look_token: 0,
            look_at: Time::MAX,
            is_deciding: false,
            has_news: false,
            looked_at: 0,
            step_token: 0,
            names: None,
            has_written: false,
            checkpointed_for: None,
            cleanly_stopped: None,
            is_stopping: false,
            report: Report::default(),
            serves_until: None,
            failed_promotion: BTreeMap::new(),
            seen_resigned: BTreeMap::new(),
            holder_resigned_seen: None,
            quorum: Default::default(),
            not_streaming_since: BTreeMap::new(),
            proposing_until: 0,
        }
    }
}

/// Returns the name of a daemon's life.
pub fn incarnation_of(node: usize, epoch: u64) -> DaemonIncarnation {
    DaemonIncarnation((epoch + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ node as u64)
}

/// Returns `span` as virtual time.
pub fn span(span: Duration) -> Time {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}
