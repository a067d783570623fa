//! The simulated world: all the state of one run, its virtual time, and its event queue.
//!
//! It combines the network, the machines with their disks and PostgreSQL, and Raft, and answers queries that involve
//! several of them. The event handlers are in `handlers`.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::rc::Rc;

use hasup_base::mutation::{Mutation, Mutations};
use hasup_base::types::{BootTime, ClusterEpoch, DataIncarnation, Lsn, NodeId, Timeline, WalPosition};
use hasup_ha::condition::NodeCondition;
use hasup_ha::persistent_state::{DataState, PersistentState};
use hasup_ha::quorum::majority_of_every;
use hasup_ha::record::{Assignment, DataMember, Durability, MemberKind, SyncStandbySet};
use hasup_ha::site::Site;
use hasup_ha::timing::ProtocolTiming;

use crate::attacker::Attacker;
use crate::clock::SimClock;
use crate::disk::SimDisk;
use crate::event::{Event, ScheduledEvent};
use crate::faults::{Fault, Schedule, TriggeredFault};
use crate::network::SimNetwork;
use crate::node::{DiskSnapshot, SimNode};
use crate::operation_state::OperationRun;
use crate::pair::{Pair, Tenure};
use crate::postgres::ReplicationStream;
use crate::raft::{ClusterState, MemberInfo, RaftModel, SimEpoch, initial_state};
use crate::rng::{MS, Rng, Time};
use crate::root::RoleStart;
use crate::wal::{PrimaryInstance, Wal};

/// An invariant violation that ended a simulator run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The name of the invariant, such as `I1`.
    pub rule: &'static str,
    /// A description of the violation.
    pub what: String,
    /// The virtual time of the violation.
    pub at: Time,
}

/// The number of database rebuilds in a run, by method.
#[derive(Debug, Clone, Copy, Default)]
pub struct RebuildCounts {
    /// Rebuilds by a rewind.
    pub rewinds: u32,
    /// Rebuilds by a base backup.
    pub copies: u32,
}

/// The state of a run in which clones, rolled-back disks or removed nodes are recovered (I13).
#[derive(Default)]
pub struct NonMemberRecoveries {
    /// Whether such a recovery has happened.
    pub exist: bool,
    /// Whether the schedule declares that the first epoch stays healthy.
    pub is_cluster_healthy: bool,
    /// The most recent snapshot.
    pub snapshot: Option<DiskSnapshot>,
    /// The epoch that accepts writes now that all can reach each other.
    pub writer: Option<usize>,
    /// Whether the operator has chosen the epoch to continue with.
    pub is_chosen: bool,
}

/// The complete state of one simulator run: machines, network, Raft, virtual time and pending events.
pub struct World {
    /// The current virtual time.
    pub now: Time,
    queue: BinaryHeap<ScheduledEvent>,
    planned: u64,
    pub rng: Rng,
    /// The timeouts that no option changes.
    pub timing: ProtocolTiming,
    /// The protocol rules, with any mutation under test.
    pub rules: Mutations,
    /// Whether the cluster runs PostgreSQL. Without it, the nodes run only services (L31).
    pub has_database: bool,
    /// Whether all members vote even if their number is even (L32).
    pub allows_even_voters: bool,
    pub zones: hasup_ha::zones::Zones,
    /// The generation from whose promotion on every commit must be in two zones, if any (L36).
    pub two_zones_since: Option<u64>,
    /// Without a database: every role that a `hasup root` has taken, oldest first.
    pub role_starts: Vec<RoleStart>,
    pub nodes: Vec<SimNode>,
    pub network: SimNetwork,
    /// All replication connections, including closed ones.
    pub streams: Vec<ReplicationStream>,
    /// All primary instances. The first is the initial database.
    pub instances: Vec<PrimaryInstance>,
    /// The Raft group of the epoch that the world has entered.
    pub raft: RaftModel,
    /// The cluster epochs, in the order in which they started.
    pub epochs: Vec<SimEpoch>,
    /// The index of the epoch that the current event belongs to; see [`enter_epoch`](Self::enter_epoch).
    pub entered_epoch: usize,
    /// The index of the epoch that operators address, which is the one that started last at the entered site.
    pub operator_epoch: usize,
    /// The site of the entered epoch.
    pub entered_site: usize,
    /// The state of two sites, once they are paired (L38).
    pub pair: Option<Pair>,
    /// The time at which a node last began to contest an epoch notice, because the recovered node may be a clone.
    pub contested_at: Option<Time>,
    /// Recoveries on machines that are not members.
    pub outsiders: NonMemberRecoveries,
    pub operations: OperationRun,
    /// Faults that wait for a trigger.
    pub armed: Vec<TriggeredFault>,
    /// The triggered faults that have fired, with their times.
    pub triggered_faults: Vec<(Time, Fault)>,
    /// The node with an overloaded CPU, the maximum delay of its events, and the time at which that ends.
    pub busy: Option<(usize, Time, Time)>,
    /// The attacker that records, replays and forges heartbeats.
    pub attacker: Attacker,
    /// Whether the rare extreme delays are disabled.
    pub is_steady: bool,
    /// Whether commits may be lost if the options or the assignment allow it.
    pub is_lossy: bool,
    /// The first invariant violation, if any.
    pub violation: Option<Violation>,
    /// The number of acknowledged commits.
    pub acknowledgements: u64,
    /// The time of each acknowledgement, if recorded.
    pub acknowledged_at: Option<Vec<Time>>,
    pub rebuilt: RebuildCounts,
    /// The time at which the last commit was acknowledged.
    pub last_acknowledged: Time,
    /// The time of the final repair, once it has happened.
    pub healed_at: Option<Time>,
    /// The time at which writes resumed after the final repair.
    pub recovered_at: Option<Time>,
    /// A hash of all events so far, in their order.
    pub fingerprint: u64,
    /// The run's trace, if one is recorded.
    pub trace: Option<Vec<String>>,
    /// The number of background jobs started so far.
    pub jobs_started: u64,
    /// The number of events handled so far.
    pub events: u64,
}

impl World {
    /// Creates the initial state of a run of `schedule`, with all of its timed faults in the queue.
    pub fn new(schedule: &Schedule, rules: Mutations, seed: u64, is_traced: bool) -> Self {
        let mut rng = Rng::new(seed ^ 0xA5A5_5A5A);
        let timing = ProtocolTiming::default();
        let count = schedule.kinds.len();
        let first = PrimaryInstance {
            timeline: 1,
            cluster_epoch: 0,
            generation: 0,
            node: 0,
            minority_since: None,
            start: Wal::default(),
            acknowledged: 10,
        };
        let nofailover = |node| schedule.nofailover == Some(node);
        let info = |node: usize| MemberInfo {
            kind: schedule.kinds[node],
            priority: schedule.priorities.get(node).copied().unwrap_or(100),
            nofailover: nofailover(node),
        };
        let members: BTreeMap<NodeId, MemberInfo> =
            (0..schedule.members).map(|node| (NodeId(node as u64 + 1), info(node))).collect();
        let state: ClusterState = initial_state(&members, &schedule.options, schedule.has_database);
        let voters = state.record.as_ref().map(|(record, _)| record.voter_sets.clone()).unwrap_or_default();
        let nodes = (0..count)
            .map(|node| {
                let is_member = node < schedule.members;
                let has_data = (is_member || !schedule.has_database) && schedule.kinds[node] == MemberKind::Data;
                let data = if has_data { DataState::Intact } else { DataState::Empty };
                let incarnation = DataIncarnation(u64::from(has_data));
                let wal = if has_data { Wal { stretches: vec![(0, 10)] } } else { Wal::default() };
                let clock = SimClock::new(rng.between(1, 1_000) * 1_000_000_000, rng.between(0, 400) as i64 - 200);
                SimNode::new(
                    node,
                    schedule.kinds[node],
                    is_member,
                    clock,
                    SimDisk::new(PersistentState { incarnation, data, ..PersistentState::default() }),
                    wal,
                )
            })
            .collect();
        let mut world = Self {
            now: 0,
            queue: BinaryHeap::with_capacity(256),
            planned: 0,
            rng,
            timing,
            rules,
            has_database: schedule.has_database,
            allows_even_voters: schedule.allows_even_voters,
            zones: schedule.zones.clone(),
            two_zones_since: None,
            role_starts: Vec::new(),
            nodes,
            network: SimNetwork::new(count),
            streams: Vec::new(),
            instances: vec![first],
            raft: RaftModel::new(state, voters, 0),
            epochs: vec![SimEpoch {
                site: 0,
                generation: ClusterEpoch(1),
                group: None,
                excluded: BTreeSet::new(),
                parent: None,
                clones: BTreeMap::new(),
            }],
            contested_at: None,
            outsiders: NonMemberRecoveries::default(),
            operations: OperationRun::default(),
            entered_epoch: 0,
            operator_epoch: 0,
            entered_site: 0,
            pair: None,
            armed: schedule.armed.clone(),
            triggered_faults: Vec::new(),
            busy: None,
            attacker: Attacker::new(seed),
            is_steady: false,
            is_lossy: true,
            violation: None,
            acknowledgements: 0,
            acknowledged_at: None,
            rebuilt: RebuildCounts::default(),
            last_acknowledged: 0,
            healed_at: None,
            recovered_at: None,
            fingerprint: 0xCBF2_9CE4_8422_2325,
            trace: is_traced.then(Vec::new),
            jobs_started: 0,
            events: 0,
        };
        for node in 0..schedule.members {
            let delay = world.rng.millis(1, 200);
            world.schedule_after(delay, Event::DaemonStart { node });
        }
        world.schedule_after(MS, Event::Raft { life: 0 });
        for (at, fault) in &schedule.faults {
            world.schedule_after(*at, Event::Fault { fault: fault.clone() });
        }
        world.schedule_after(schedule.heal_at, Event::Heal { heal: crate::event::Repair::All });
        world
    }

    /// Switches to the cluster epoch `life`, whose Raft group then becomes [`raft`](Self::raft).
    pub fn enter_epoch(&mut self, life: usize) {
        if life != self.entered_epoch {
            let group = self.epochs[life].group.take().expect("every epoch except the entered one stores its group");
            self.epochs[self.entered_epoch].group = Some(std::mem::replace(&mut self.raft, group));
            self.entered_epoch = life;

            if let Some(pair) = self.pair.as_mut().filter(|_| self.epochs[life].site != self.entered_site) {
                std::mem::swap(&mut self.operator_epoch, &mut pair.other_operator_epoch);
                self.entered_site = self.epochs[life].site;
            }
        }
    }

    /// Switches to the epoch that operators address at `site`.
    pub fn enter_site(&mut self, site: usize) {
        self.enter_epoch(self.operator_epoch_at(site));
    }

    fn operator_epoch_at(&self, site: usize) -> usize {
        let of_other_site = self.pair.as_ref().filter(|_| site != self.entered_site);
        of_other_site.map_or(self.operator_epoch, |pair| pair.other_operator_epoch)
    }

    /// Returns the epoch that operators address at `site`, and its latest assignment.
    pub fn assignment_at(&self, site: usize) -> Option<(usize, &Assignment)> {
        let life = self.operator_epoch_at(site);
        Some((life, &self.epoch_log(life).last()?.record.as_ref()?.0))
    }

    /// Returns the latest committed state of `site` in its pair.
    pub fn site_state(&self, site: usize) -> Option<&Site> {
        self.assignment_at(site)?.1.site.as_deref()
    }

    pub fn site_of(&self, node: usize) -> usize {
        self.epochs[self.nodes[node].cluster_epoch].site
    }

    /// Returns the nodes of `site` that no successor has replaced.
    pub fn nodes_at(&self, site: usize) -> Vec<usize> {
        let is_there = |node: &usize| self.site_of(*node) == site && self.nodes[*node].successor.is_none();
        (0..self.nodes.len()).filter(is_there).collect()
    }

    /// Returns whether any site has more than one cluster epoch.
    pub fn has_recovered(&self) -> bool {
        self.epochs.last().is_some_and(|epoch| epoch.parent.is_some())
    }

    /// Returns the place of the primary `instance` in the history of both sites.
    pub fn tenure_of(&self, instance: usize) -> Tenure {
        let it = &self.instances[instance];
        let tenure = self.pair.as_ref().and_then(|pair| pair.tenures.get(&(it.cluster_epoch, it.generation)));
        tenure.copied().unwrap_or_default()
    }

    /// Returns whether no forced promotion of a site separates two primary instances.
    pub fn are_on_one_branch(&self, one: usize, other: usize) -> bool {
        self.tenure_of(one).branch == self.tenure_of(other).branch
    }

    /// Schedules `event` to happen after `delay`.
    pub fn schedule_after(&mut self, delay: Time, event: Event) {
        self.planned += 1;
        let late = match self.busy {
            Some((node, late, until)) if self.now < until && event.node(&self.streams) == Some(node) => {
                self.rng.between(0, late)
            }
            _ => 0,
        };
        let site = self.entered_site;
        self.queue.push(ScheduledEvent { at: self.now + delay + late, number: self.planned, site, event });
    }

    /// Pops the next event and advances virtual time to it. If none is due by `end`, advances to `end` and returns
    /// `None`.
    pub fn next_event(&mut self, end: Time) -> Option<Event> {
        let is_due = self.queue.peek().is_some_and(|next| next.at <= end);
        let next = is_due.then(|| self.queue.pop()).flatten();
        self.now = next.as_ref().map_or(end, |next| next.at);
        let next = next?;
        if next.site != self.entered_site {
            self.enter_site(next.site);
        }
        Some(next.event)
    }

    /// Returns whether packets from node `from` currently reach node `to`.
    pub fn can_reach(&self, from: usize, to: usize) -> bool {
        let is_powered = |node: usize| self.nodes[node].is_powered;
        from == to || (!self.network.link(from, to).is_cut && is_powered(from) && is_powered(to))
    }

    /// Returns whether a connection from node `from` to the peer port of node `to` currently works.
    pub fn can_connect(&self, from: usize, to: usize) -> bool {
        self.can_reach(from, to) && self.can_reach(to, from) && self.network.link(from, to).refused_since.is_none()
    }

    /// Returns whether the link between two machines is reliable in both directions: no loss, and less than 200 ms of
    /// added delay.
    pub fn has_reliable_link(&self, one: usize, other: usize) -> bool {
        let is_good = |from: usize, to: usize| {
            let link = self.network.link(from, to);
            !link.is_cut && link.loss == 0 && link.extra + link.jitter < 200 * MS
        };
        is_good(one, other) && is_good(other, one)
    }

    /// Returns whether the daemon of `node` is running, and is not frozen, stalled or short of CPU.
    pub fn is_daemon_responsive(&self, node: usize) -> bool {
        let host = &self.nodes[node];
        let is_busy = self.busy.is_some_and(|(busy, _, until)| busy == node && self.now < until);
        host.is_powered && host.frozen.is_none() && host.daemon.is_some() && self.now >= host.stalled_until && !is_busy
    }

    /// Returns the remaining duration of the write stall on the disk of `node`, or 0 if there is none.
    pub fn disk_stalled_for(&self, node: usize) -> Time {
        self.nodes[node].disk.stalled_for(self.now)
    }

    /// Returns the reason for which the disk of `node` refuses writes, if any.
    pub fn disk_refuses(&self, node: usize) -> Option<NodeCondition> {
        self.nodes[node].disk.refusal_at(self.now)
    }

    /// Decides at random whether an operation takes far longer than usual: `per_mille` of a thousand do, and none in a
    /// steady run.
    pub fn is_unusually_slow(&mut self, per_mille: u64) -> bool {
        self.rng.chance(per_mille) && !self.is_steady
    }

    /// Counts a commit that was acknowledged or, without a database, a request that the active node's services
    /// answered.
    pub fn count_acknowledgement(&mut self) {
        self.acknowledgements += 1;
        self.last_acknowledged = self.now;
        if let Some(times) = &mut self.acknowledged_at {
            times.push(self.now);
        }
        if self.healed_at.is_some() && self.recovered_at.is_none() {
            self.recovered_at = Some(self.now);
        }
    }

    /// Adds a line to the trace, if one is recorded.
    pub fn add_trace(&mut self, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            let line = format!("{:>9.3} ms  {}", self.now as f64 / 1e6, text());
            trace.push(line);
        }
    }

    /// Records a violation of the invariant `rule`. The first one ends the run.
    pub fn report_violation(&mut self, rule: &'static str, what: String) {
        if self.violation.is_none() {
            self.add_trace(|| format!("{rule} BROKEN: {what}"));
            self.violation = Some(Violation { rule, what, at: self.now });
        }
    }

    /// Returns the current reading of the boot-time clock of `node`.
    pub fn boot_time(&self, node: usize) -> BootTime {
        self.nodes[node].clock.at(self.now)
    }

    /// Returns the virtual time that remains until the boot-time clock of `node` reads `local`.
    pub fn time_until(&self, node: usize, local: BootTime) -> Time {
        self.nodes[node].clock.virtual_time_of(local).saturating_sub(self.now)
    }

    /// Adds `facts` to the run's fingerprint.
    pub fn update_fingerprint(&mut self, facts: impl IntoIterator<Item = u64>) {
        for fact in facts {
            self.fingerprint = (self.fingerprint ^ fact).wrapping_mul(0x0100_0000_01B3);
        }
    }

    /// Returns whether `mutation` is active in this run.
    pub fn is_mutated(&self, mutation: Mutation) -> bool {
        self.rules.is_active(mutation)
    }

    /// Returns whether `node` currently takes part in the Raft group of the entered epoch.
    pub fn runs_raft(&self, node: usize) -> bool {
        let host = &self.nodes[node];
        let is_of_it = host.cluster_epoch == self.entered_epoch
            && host.daemon.as_ref().is_some_and(|daemon| daemon.superseded_by.is_none());
        is_of_it
            && !self.raft.newest().removed.contains(&host.id)
            && host.is_powered
            && host.frozen.is_none()
            && self.disk_refuses(node).is_none()
    }

    /// Returns whether `node` can connect to a majority of every voter set.
    pub fn reaches_majority(&self, node: usize) -> bool {
        self.runs_raft(node)
            && majority_of_every(&self.raft.voters, |voter| {
                let peer = self.index_of(voter);
                peer == node || (self.runs_raft(peer) && self.can_connect(node, peer))
            })
    }

    /// Returns the WAL position that `node` reports for its data.
    pub fn position_of(&self, node: usize) -> Option<WalPosition> {
        let host = &self.nodes[node];
        match host.disk.durable.data {
            DataState::Empty => None,
            DataState::Rebuilding { until: None } => host.pg.partial_backup_position,
            DataState::Rebuilding { until: Some(_) } | DataState::Intact => {
                host.pg.position(&self.instances, self.rules.is_active(Mutation::UnderstateAfterRestart))
            }
        }
    }

    /// Returns the timeline that `node` writes, if it is a primary.
    pub fn timeline_of(&self, node: usize) -> Option<Timeline> {
        let pg = &self.nodes[node].pg;
        pg.is_primary().then(|| Timeline(self.instances[pg.instance].timeline))
    }

    /// Returns the index of the machine that has the id `node` in the entered epoch.
    pub fn index_of(&self, node: NodeId) -> usize {
        self.index_in(self.entered_epoch, node)
    }

    /// Returns the index of the machine that has the id `node` in the epoch `life`.
    pub fn index_in(&self, life: usize, node: NodeId) -> usize {
        self.epochs[life].clones.get(&node).copied().unwrap_or_else(|| usize::try_from(node.0 - 1).unwrap_or(0))
    }

    /// Returns the node that currently occupies the machine of `node`, which changes when the machine rejoins.
    pub fn current_node_of(&self, mut node: usize) -> usize {
        while let Some(successor) = self.nodes[node].successor {
            node = successor;
        }
        node
    }

    /// Returns the Raft log of the epoch `life`.
    pub fn epoch_log(&self, life: usize) -> &[Rc<ClusterState>] {
        &self.epochs[life].group.as_ref().unwrap_or(&self.raft).log
    }

    /// Returns whether the epoch `life` is `ancestor` or was recovered from it.
    pub fn descends_from(&self, life: usize, ancestor: usize) -> bool {
        life == ancestor || self.epochs[life].parent.is_some_and(|parent| self.descends_from(parent, ancestor))
    }

    /// Returns whether the options or its assignment allow the commits of `instance` to be lost with its node.
    pub fn may_lose(&self, instance: usize) -> bool {
        if !self.is_lossy {
            return false;
        }
        let promoted = self.instances[instance].generation;
        let newest = self.raft.log.iter().rev().find_map(|state| {
            let (record, _) = state.record.as_ref()?;
            (record.promoted.0 == promoted).then_some(record)
        });
        self.raft.newest().options.durability == Durability::OneNode
            || newest.is_some_and(|record| record.commit_sets.iter().any(SyncStandbySet::allows_data_loss))
    }

    /// Returns the switch that the data of `instance` came from, or 0.
    pub fn switch_of(&self, instance: usize) -> u64 {
        self.operations.switch_of_instance.get(&instance).copied().unwrap_or(0)
    }

    /// Returns whether a committed restore or roll-back with an id of at most `until` has undone the writes of `instance`.
    pub fn is_undone(&self, instance: usize, until: u64) -> bool {
        self.operations.undone.iter().any(|(epoch, undone)| {
            let is_of_epoch = *epoch == self.instances[instance].cluster_epoch;
            is_of_epoch && undone.end <= until && undone.contains(&self.switch_of(instance))
        })
    }

    /// Returns the system identifier of the database on `node`, or `None` if it has none.
    pub fn system_identifier_of(&self, node: usize) -> Option<u64> {
        self.nodes[node].pg.wal.system_identifier(&self.instances)
    }

    /// Returns whether `node` may stream, rewind or copy from `source`. A major upgrade changes the system identifier,
    /// and a node compares that of the source with its own database's, or else with the cluster's.
    pub fn has_same_database(&self, node: usize, source: usize) -> bool {
        let host = &self.nodes[node];
        let recorded = self.epoch_log(host.cluster_epoch)[host.applied].operations.system_identifier;
        self.system_identifier_of(source) == self.system_identifier_of(node).or(Some(recorded))
    }

    /// Returns the standbys that stream from `node` and have caught up, with their flush positions.
    pub fn standbys_of(&self, node: usize) -> BTreeMap<DataMember, Lsn> {
        let of_this = |stream: &&ReplicationStream| {
            stream.primary == node && !stream.is_fetch && !stream.is_remote && stream.has_caught_up()
        };
        let streams = self.streams.iter().filter(of_this);
        streams.filter_map(|stream| Some((stream.member, Lsn(stream.flushed?)))).collect()
    }

    /// Returns whether standbys stream through replication slots, as they do if commits wait for more than one standby
    /// or soon may. Without slots, the WAL sender of a previous connection counts in addition to the new one.
    pub fn streams_through_slots(&self) -> bool {
        let state = self.raft.newest();
        let holders = state.members.values().filter(|member| member.kind == MemberKind::Data).count();
        let sets = state.record.iter().flat_map(|(record, _)| &record.commit_sets);
        let is_large = holders > 3 || sets.into_iter().any(|set| set.k > 1);
        is_large && !self.is_mutated(Mutation::StreamWithoutSlot)
    }

    /// Returns whether `node` is a clone of a member, or was removed from the cluster of its epoch.
    pub fn is_outsider(&self, node: usize) -> bool {
        let host = &self.nodes[node];
        let newest = self.epoch_log(host.cluster_epoch).last().expect("the log begins with a state");
        newest.removed.contains(&host.id) || self.index_in(host.cluster_epoch, host.id) != node
    }
}
