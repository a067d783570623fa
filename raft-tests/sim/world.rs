//! The world: all that exists in one run, virtual time, and the queue of what will happen.
//!
//! It puts the network, the machines with their disks and PostgreSQL, and Raft together, and answers what takes several of them to know. What
//! happens in it is told in `play`.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::rc::Rc;

use hasup_core::ha::durable::{DataState, Durable};
use hasup_core::ha::quorum::majority_of_every;
use hasup_core::ha::record::{CommitSet, DataMember, Durability, MemberKind};
use hasup_core::ha::rules::{Mutation, Rules};
use hasup_core::ha::timing::Timing;
use hasup_core::ha::trouble::Trouble;
use hasup_core::types::{BootTime, ClusterGeneration, DataIncarnation, Lsn, NodeId, Timeline, WalPosition};

use crate::clock::Clock;
use crate::disk::Disk;
use crate::event::{Event, Scheduled};
use crate::faults::{Armed, Fault, Schedule};
use crate::forge::Attacker;
use crate::network::Network;
use crate::node::{DiskSnapshot, Node};
use crate::postgres::Stream;
use crate::raft::{ClusterState, Info, Life, Raft, first_state};
use crate::rng::{MS, Rng, Time};
use crate::wal::{Instance, Wal};

/// A broken rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Which invariant.
    pub rule: &'static str,
    /// What happened.
    pub what: String,
    /// When.
    pub at: Time,
}

/// How often databases were rebuilt.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rebuilt {
    /// By a rewind.
    pub rewinds: u32,
    /// By a copy.
    pub copies: u32,
}

/// The state of a run in which clones, rolled-back disks or removed nodes are recovered (I13).
#[derive(Default)]
pub struct Outsiders {
    /// Whether such a recovery has happened.
    pub exist: bool,
    /// Whether the schedule promises that the first epoch stays healthy.
    pub is_cluster_healthy: bool,
    /// The most recent snapshot.
    pub snapshot: Option<DiskSnapshot>,
    /// The epoch that accepts writes now that all can reach each other.
    pub writer: Option<usize>,
    /// Whether the operator has chosen the epoch to continue with.
    pub is_chosen: bool,
}

/// Everything of one run.
pub struct World {
    /// Virtual time.
    pub now: Time,
    queue: BinaryHeap<Scheduled>,
    planned: u64,
    /// The source of chance.
    pub rng: Rng,
    /// The time limits that no option changes.
    pub timing: Timing,
    /// The rules in force.
    pub rules: Rules,
    /// The machines.
    pub nodes: Vec<Node>,
    /// The network between them.
    pub network: Network,
    /// All replication connections, also those that have ended.
    pub streams: Vec<Stream>,
    /// All promotions; the first is the initial database.
    pub instances: Vec<Instance>,
    /// Raft, in the life of the cluster that the world is in.
    pub raft: Raft,
    /// The lives of the cluster, in the order in which they began.
    pub lives: Vec<Life>,
    /// That in which what happens now happens: see [`enter`](Self::enter).
    pub life: usize,
    /// The one that operators mean: it began last.
    pub present: usize,
    /// Recoveries on machines that are not members.
    pub outsiders: Outsiders,
    /// Faults that wait for a trigger.
    pub armed: Vec<Armed>,
    /// Those that were triggered, and when they struck.
    pub sprung: Vec<(Time, Fault)>,
    /// The node whose processor is slow, how late things happen there at most, and until when.
    pub busy: Option<(usize, Time, Time)>,
    /// Who records datagrams, and forges some.
    pub attacker: Attacker,
    /// Nothing takes far longer than usual.
    pub is_steady: bool,
    /// Commits may be lost where the options or the record allow it.
    pub is_lossy: bool,
    /// The first broken rule.
    pub violation: Option<Violation>,
    /// Commits acknowledged.
    pub acknowledgements: u64,
    /// When each was, if recorded.
    pub acknowledged_at: Option<Vec<Time>>,
    /// Databases that were rewound, and those that were copied.
    pub rebuilt: Rebuilt,
    /// When the last commit was acknowledged.
    pub last_acknowledged: Time,
    /// When the last fault ended, once it has.
    pub healed_at: Option<Time>,
    /// When writes returned after that.
    pub recovered_at: Option<Time>,
    /// A hash of all that happened, in its order.
    pub fingerprint: u64,
    /// The run as lines of text, if recorded.
    pub trace: Option<Vec<String>>,
    /// How many long jobs were begun.
    pub planned_jobs: u64,
    /// How many events were played.
    pub events: u64,
}

impl World {
    /// Builds the world that `schedule` starts from.
    pub fn new(schedule: &Schedule, rules: Rules, seed: u64, is_traced: bool) -> Self {
        let mut rng = Rng::new(seed ^ 0xA5A5_5A5A);
        let timing = Timing::default();
        let count = schedule.kinds.len();
        let first = Instance {
            timeline: 1,
            life: 0,
            generation: 0,
            node: 0,
            alone_since: None,
            start: Wal::default(),
            acknowledged: 10,
        };
        let nofailover = |node| schedule.nofailover == Some(node);
        let info = |node: usize| Info { kind: schedule.kinds[node], priority: 100, nofailover: nofailover(node) };
        let members: BTreeMap<NodeId, Info> =
            (0..schedule.members).map(|node| (NodeId(node as u64 + 1), info(node))).collect();
        let state: ClusterState = first_state(&members, &schedule.options);
        let voters = state.record.as_ref().map(|(record, _)| record.voter_sets.clone()).unwrap_or_default();
        let nodes = (0..count)
            .map(|node| {
                let is_member = node < schedule.members;
                let has_data = is_member && schedule.kinds[node] == MemberKind::Data;
                let data = if has_data { DataState::Intact } else { DataState::Empty };
                let incarnation = DataIncarnation(u64::from(has_data));
                let wal = if has_data { Wal { stretches: vec![(0, 10)] } } else { Wal::default() };
                let clock = Clock::new(rng.between(1, 1_000) * 1_000_000_000, rng.between(0, 400) as i64 - 200);
                Node::new(
                    node,
                    schedule.kinds[node],
                    is_member,
                    clock,
                    Disk::new(Durable { incarnation, data, ..Durable::default() }),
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
            nodes,
            network: Network::new(count),
            streams: Vec::new(),
            instances: vec![first],
            raft: Raft::new(state, voters, 0),
            lives: vec![Life {
                generation: ClusterGeneration(1),
                group: None,
                left: BTreeSet::new(),
                parent: None,
                clones: BTreeMap::new(),
            }],
            outsiders: Outsiders::default(),
            life: 0,
            present: 0,
            armed: schedule.armed.clone(),
            sprung: Vec::new(),
            busy: None,
            attacker: Attacker::new(seed),
            is_steady: false,
            is_lossy: true,
            violation: None,
            acknowledgements: 0,
            acknowledged_at: None,
            rebuilt: Rebuilt::default(),
            last_acknowledged: 0,
            healed_at: None,
            recovered_at: None,
            fingerprint: 0xCBF2_9CE4_8422_2325,
            trace: is_traced.then(Vec::new),
            planned_jobs: 0,
            events: 0,
        };
        for node in 0..schedule.members {
            let delay = world.rng.millis(1, 200);
            world.after(delay, Event::DaemonStart { node });
        }
        world.after(MS, Event::Raft { life: 0 });
        for (at, fault) in &schedule.faults {
            world.after(*at, Event::Fault { fault: fault.clone() });
        }
        world.after(schedule.heal_at, Event::Heal { heal: crate::event::Heal::All });
        world
    }

    /// Goes to a life of the cluster: [`raft`](Self::raft) is its group from then on.
    pub fn enter(&mut self, life: usize) {
        if life != self.life {
            let group = self.lives[life].group.take().expect("the group of every life but the present one is there");
            self.lives[self.life].group = Some(std::mem::replace(&mut self.raft, group));
            self.life = life;
        }
    }

    /// Plans `event` for `delay` from now.
    pub fn after(&mut self, delay: Time, event: Event) {
        self.planned += 1;
        let late = match self.busy {
            Some((node, late, until)) if self.now < until && event.node(&self.streams) == Some(node) => {
                self.rng.between(0, late)
            }
            _ => 0,
        };
        self.queue.push(Scheduled { at: self.now + delay + late, number: self.planned, event });
    }

    /// Returns the next event and goes on to its time, unless it is after `end`: then it is `end`.
    pub fn next_event(&mut self, end: Time) -> Option<Event> {
        let is_due = self.queue.peek().is_some_and(|next| next.at <= end);
        let next = is_due.then(|| self.queue.pop()).flatten();
        self.now = next.as_ref().map_or(end, |next| next.at);
        next.map(|next| next.event)
    }

    /// Returns whether packets of `from` reach `to` now.
    pub fn passes(&self, from: usize, to: usize) -> bool {
        let is_powered = |node: usize| self.nodes[node].is_powered;
        from == to || (!self.network.link(from, to).is_cut && is_powered(from) && is_powered(to))
    }

    /// Returns whether words pass between two machines, both ways and so well that they can be counted on.
    pub fn passes_well(&self, one: usize, other: usize) -> bool {
        let is_good = |from: usize, to: usize| {
            let link = self.network.link(from, to);
            !link.is_cut && link.loss == 0 && link.extra + link.jitter < 200 * MS
        };
        is_good(one, other) && is_good(other, one)
    }

    /// Returns whether the daemon of `node` runs, and nothing holds it up.
    pub fn runs_well(&self, node: usize) -> bool {
        let host = &self.nodes[node];
        let is_busy = self.busy.is_some_and(|(busy, _, until)| busy == node && self.now < until);
        host.is_powered && host.frozen.is_none() && host.daemon.is_some() && self.now >= host.stalled_until && !is_busy
    }

    /// Returns for how long from now on the disk of `node` finishes no write.
    pub fn disk_stalled_for(&self, node: usize) -> Time {
        self.nodes[node].disk.stalled_for(self.now)
    }

    /// Returns why the disk of `node` refuses writes, if it does.
    pub fn disk_refuses(&self, node: usize) -> Option<Trouble> {
        self.nodes[node].disk.refuses(self.now)
    }

    /// Draws whether something takes far longer than usual: so many of a thousand do, but none in a steady world.
    pub fn stumbles(&mut self, per_mille: u64) -> bool {
        self.rng.chance(per_mille) && !self.is_steady
    }

    /// Adds a line to the trace, if one is recorded.
    pub fn note(&mut self, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            let line = format!("{:>9.3} ms  {}", self.now as f64 / 1e6, text());
            trace.push(line);
        }
    }

    /// Notes a broken rule. The first one ends the run.
    pub fn break_rule(&mut self, rule: &'static str, what: String) {
        if self.violation.is_none() {
            self.note(|| format!("{rule} BROKEN: {what}"));
            self.violation = Some(Violation { rule, what, at: self.now });
        }
    }

    /// Returns what a node's boot-time clock shows now.
    pub fn local(&self, node: usize) -> BootTime {
        self.nodes[node].clock.at(self.now)
    }

    /// Returns how long until a node's clock shows `local`.
    pub fn until(&self, node: usize, local: BootTime) -> Time {
        self.nodes[node].clock.when(local).saturating_sub(self.now)
    }

    /// Adds `facts` to the run's fingerprint.
    pub fn print(&mut self, facts: impl IntoIterator<Item = u64>) {
        for fact in facts {
            self.fingerprint = (self.fingerprint ^ fact).wrapping_mul(0x0100_0000_01B3);
        }
    }

    /// Returns whether `mutation` leaves out its rule in this run.
    pub fn broken(&self, mutation: Mutation) -> bool {
        self.rules.broken(mutation)
    }

    /// Returns whether `node` runs Raft now.
    pub fn takes_part(&self, node: usize) -> bool {
        let host = &self.nodes[node];
        let is_of_it = host.life == self.life && host.daemon.as_ref().is_some_and(|daemon| daemon.ended_by.is_none());
        is_of_it
            && !self.raft.newest().removed.contains(&host.id)
            && host.is_powered
            && host.frozen.is_none()
            && self.disk_refuses(node).is_none()
    }

    /// Returns whether `node` reaches a majority of every set of voters, both ways.
    pub fn reaches_majority(&self, node: usize) -> bool {
        self.takes_part(node)
            && majority_of_every(&self.raft.voters, |voter| {
                let peer = self.index_of(voter);
                peer == node || (self.takes_part(peer) && self.passes(node, peer) && self.passes(peer, node))
            })
    }

    /// Returns the position that `node` states for its data.
    pub fn position_of(&self, node: usize) -> Option<WalPosition> {
        let host = &self.nodes[node];
        match host.disk.durable.data {
            DataState::Empty => None,
            DataState::Rebuilding { until: None } => host.pg.half_made,
            DataState::Rebuilding { until: Some(_) } | DataState::Intact => {
                host.pg.position(&self.instances, self.rules.broken(Mutation::UnderstateAfterRestart))
            }
        }
    }

    /// Returns the timeline a primary writes.
    pub fn timeline_of(&self, node: usize) -> Option<Timeline> {
        let pg = &self.nodes[node].pg;
        pg.is_primary().then(|| Timeline(self.instances[pg.instance].timeline))
    }

    /// Returns the index of a node by its number.
    pub fn index_of(&self, node: NodeId) -> usize {
        self.index_in(self.life, node)
    }

    /// Returns the index of the machine that has the id `node` in the epoch `life`.
    pub fn index_in(&self, life: usize, node: NodeId) -> usize {
        self.lives[life].clones.get(&node).copied().unwrap_or_else(|| usize::try_from(node.0 - 1).unwrap_or(0))
    }

    /// Returns the Raft log of the epoch `life`.
    pub fn lives_log(&self, life: usize) -> &[Rc<ClusterState>] {
        &self.lives[life].group.as_ref().unwrap_or(&self.raft).log
    }

    /// Returns whether the epoch `life` is `ancestor` or was recovered from it.
    pub fn descends_from(&self, life: usize, ancestor: usize) -> bool {
        life == ancestor || self.lives[life].parent.is_some_and(|parent| self.descends_from(parent, ancestor))
    }

    /// Returns whether commits of `instance` may be lost with its node, by the options or by the record under which it writes.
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
            || newest.is_some_and(|record| record.commit_sets.iter().any(CommitSet::may_lose))
    }

    /// Returns the standbys that stream from `node` and have caught up, with what they have flushed.
    pub fn standbys_of(&self, node: usize) -> BTreeMap<DataMember, Lsn> {
        let of_this = |stream: &&Stream| stream.primary == node && !stream.is_fetch && stream.has_caught_up();
        let streams = self.streams.iter().filter(of_this);
        streams.filter_map(|stream| Some((stream.member, Lsn(stream.flushed?)))).collect()
    }

    /// Returns whether each standby streams through a replication slot, as where commits wait for more than one standby, or soon may. Without
    /// slots, the WAL sender of a former connection counts beside the new one.
    pub fn streams_through_slots(&self) -> bool {
        let state = self.raft.newest();
        let holders = state.members.values().filter(|member| member.kind == MemberKind::Data).count();
        let sets = state.record.iter().flat_map(|(record, _)| &record.commit_sets);
        let is_large = holders > 3 || sets.into_iter().any(|set| set.k > 1);
        is_large && !self.broken(Mutation::StreamWithoutSlot)
    }
}
