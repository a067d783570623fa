//! Lives of the cluster: `recover`, `rejoin`, and the ways by which nodes hear that the cluster has gone on without them (L26).

use std::collections::BTreeSet;

use hasup_core::ha::durable::Durable;
use hasup_core::ha::epoch::EpochNotice;
use hasup_core::ha::lives::{ASK_FOR, Survey, first_record, silent};
use hasup_core::ha::record::{Goals, MemberKind};
use hasup_core::ha::rules::Mutation;
use hasup_core::ha::view::Membership;
use hasup_core::types::{ClusterGeneration, NodeId};

use crate::disk::Disk;
use crate::event::{Event, Heal};
use crate::faults::{Fault, NEVER, Target};
use crate::node::Node;
use crate::raft::{ClusterState, Command, Info, Life, Raft};
use crate::rng::{MS, SECOND};
use crate::wal::Wal;
use crate::world::World;

impl World {
    /// Returns the node that the machine of `node` is by now.
    pub fn machine(&self, mut node: usize) -> usize {
        while let Some(successor) = self.nodes[node].successor {
            node = successor;
        }
        node
    }

    /// Returns whether the present life of the cluster went on without `node`, and it has not come back.
    pub fn is_left_behind(&self, node: usize) -> bool {
        self.lives[self.present].left.contains(&node) && self.nodes[node].successor.is_none()
    }

    /// Returns whether anybody is still in `life`.
    pub fn goes_on(&self, life: usize) -> bool {
        life == self.present || self.nodes.iter().any(|host| host.life == life && host.successor.is_none())
    }

    /// Has `node` go on alone, as `hasup recover` does: an error is what keeps it from that.
    pub fn recover(&mut self, node: usize, is_forced: bool) -> Result<(), String> {
        let now = self.local(node);
        let life = self.nodes[node].life;
        self.enter(life);
        let host = &self.nodes[node];
        let Some(daemon) = host.daemon.as_ref().filter(|_| host.frozen.is_none()) else {
            return Err("its daemon does not answer".to_owned());
        };
        let state = &self.raft.log[host.applied];
        if !state.members.contains_key(&host.id) || host.kind == MemberKind::Witness {
            return Err("it is no member with data".to_owned());
        }
        let own = self.lives[life].generation;
        let survey = Survey {
            now,
            me: host.id,
            life: own,
            ended_by: daemon.ended_by,
            members: state.members.keys().copied().collect(),
            voter_sets: state.record.as_ref().map_or(&[], |(record, _)| &record.voter_sets),
            pulses: &daemon.core.view(),
            data: Some(daemon.durable.data),
            position: daemon.report.data.and_then(|data| data.position),
            is_forced,
        };
        if let Some(obstacle) = survey.obstacle() {
            return Err(format!("{obstacle:?}"));
        }
        if let Some(why) = self.disk_refuses(node) {
            return Err(why.of("its disk"));
        }
        let runs = |member: &NodeId| {
            let other = self.index_of(*member);
            let is_running = self.nodes[other].daemon.as_ref().is_some_and(|daemon| daemon.ended_by.is_none());
            let responds = self.nodes[other].frozen.is_none() && self.passes(node, other) && self.passes(other, node);
            !survey.is_heard(*member) && is_running && responds
        };
        if !is_forced && (host.membership == Membership::Removed || state.members.keys().any(runs)) {
            return Err("it was removed, or a node that should be off runs".to_owned());
        }
        let (epochs, is_final) = (daemon.core.epochs().clone(), daemon.ended_by.is_some());
        self.nodes[node].begins = Some((epochs.next(self.random_epoch_part()), is_final));
        self.daemon_killed(node);
        let delay = self.rng.millis(50, 600);
        self.after(delay, Event::DaemonStart { node });
        Ok(())
    }

    /// Draws the part of a new epoch that makes it unique.
    pub fn random_epoch_part(&mut self) -> u32 {
        u32::try_from(self.rng.between(0, u64::from(u32::MAX))).unwrap_or(0)
    }

    /// Begins a life of the cluster with `node` alone, from what that has applied.
    pub fn begin_life(&mut self, node: usize, generation: ClusterGeneration) {
        let is_outsider = self.is_outsider(node);
        self.outsiders.exist |= is_outsider;
        let host = &self.nodes[node];
        let state = &self.raft.log[host.applied];
        let Durable { acknowledged, barred, resigned, incarnation, .. } = host.disk.durable;
        let heard = acknowledged.max(barred).max(resigned);
        let before = state.record.as_ref().map(|(record, _)| record);
        let record = first_record(before, host.id, heard, incarnation);
        let others = state.members.keys().filter(|member| **member != host.id).map(|member| self.index_of(*member));
        let left = others.chain(self.lives[self.life].left.iter().copied()).collect();
        let begun = ClusterState {
            record: Some((record, 0)),
            goals: Goals::default(),
            members: state
                .members
                .iter()
                .filter(|(id, _)| **id == host.id)
                .map(|(id, info)| (*id, Info { nofailover: false, ..*info }))
                .collect(),
            options: state.options.clone(),
            removed: state.removed.clone(),
            overruled: state.overruled.clone(),
        };
        let group = Raft::new(begun, vec![[host.id].into()], self.raft.term + 1);
        let life = self.lives.len();
        let mut clones = self.lives[self.life].clones.clone();
        clones.insert(host.id, node);
        self.lives.push(Life { generation, group: Some(group), left, parent: Some(self.life), clones });
        let host = &mut self.nodes[node];
        (host.life, host.applied, host.ended_by, host.reached_since) = (life, 0, None, None);
        (host.is_marked, host.membership) = (false, Membership::Member);
        if !is_outsider {
            self.present = life;
        }
        self.enter(life);
        self.note(|| format!("node {} goes on alone, in life {generation:?}", node + 1));
        self.after(MS, Event::Raft { life });
    }

    /// Has the machine of `node` join the cluster again that went on without it, as `hasup rejoin` does: as another node, without data. An error is
    /// what keeps it from that.
    pub fn rejoin(&mut self, node: usize) -> Result<(), String> {
        let host = &self.nodes[node];
        let own = self.lives[host.life].generation;
        let Some(daemon) = host.daemon.as_ref().filter(|_| host.frozen.is_none()) else {
            return Err("its daemon does not answer".to_owned());
        };
        let Some(newer) = daemon.ended_by.filter(|newer| newer.life() > own.life()) else {
            return Err("it was not left behind by a recovery".to_owned());
        };
        self.enter(host.life);
        let members = self.raft.log[self.nodes[node].applied].members.keys().map(|member| self.index_of(*member));
        let known = members.chain(self.lives[self.life].left.iter().copied());
        let others: Vec<usize> = known.filter(|other| *other != node).map(|other| self.machine(other)).collect();
        let admits = |other: &usize| {
            let life = self.nodes[*other].life;
            let is_asked = self.nodes[*other].daemon.is_some() && self.nodes[*other].frozen.is_none();
            let passes = self.passes(node, *other) && self.passes(*other, node);
            is_asked && passes && self.lives[life].generation >= newer && self.lives[life].left.contains(&node)
        };
        let Some(asked) = others.into_iter().find(admits) else {
            return Err("no node of the cluster that went on can be asked".to_owned());
        };
        let life = self.nodes[asked].life;
        self.enter(life);
        if !self.raft.leader.is_some_and(|leader| self.reaches_majority(leader)) {
            return Err("nobody there can admit it".to_owned());
        }
        self.join_anew(node, life);
        Ok(())
    }

    /// Has the machine of `node` join `life` as another node, without data.
    fn join_anew(&mut self, node: usize, life: usize) {
        let new = self.nodes.len();
        let (kind, clock) = (self.nodes[node].kind, self.nodes[node].clock);
        let mut host = Node::new(new, kind, true, clock, Disk::new(Durable::default()), Wal::default());
        host.life = life;
        self.nodes.push(host);
        self.network.join(node);
        self.lives[life].left.remove(&node);
        self.fault(Fault::Power { target: Target::Node(node), lasts: NEVER });
        self.nodes[node].successor = Some(new);
        let info = Info { kind, priority: 100, nofailover: false };
        self.enter(life);
        self.propose(None, 0, Command::AddMember(NodeId(new as u64 + 1), info));
        self.after(300 * MS, Event::DaemonStart { node: new });
    }

    /// An operator does the next step to have one cluster again, and looks again later.
    pub fn reunite(&mut self) {
        if self.outsiders.exist && !self.outsiders.is_chosen {
            if !self.choose_side() {
                self.after(700 * MS, Event::Heal { heal: Heal::Lives });
            }
            return;
        }
        let present = self.present;
        let is_of = |host: &Node| host.life == present && host.successor.is_none();
        let has_ended = |host: &Node| {
            host.membership == Membership::Member
                && host.daemon.as_ref().is_some_and(|daemon| daemon.ended_by.is_some())
        };
        let survivors: Vec<usize> =
            (0..self.nodes.len()).filter(|node| is_of(&self.nodes[*node]) && has_ended(&self.nodes[*node])).collect();
        let told: Vec<(usize, Result<(), String>)> = if survivors.is_empty() {
            let is_out = |host: &Node| host.life != present && host.successor.is_none() && host.daemon.is_some();
            let out: Vec<usize> = (0..self.nodes.len()).filter(|node| is_out(&self.nodes[*node])).collect();
            if out.is_empty() {
                return;
            }
            out.into_iter().map(|node| (node, self.come_back(node))).collect()
        } else if self.outsiders.is_chosen {
            return self.break_rule("I13", format!("the side that the operator chose has stopped: {survivors:?}"));
        } else {
            // two went on apart: the data of the last one are to stay
            let mut tried = Vec::new();
            for node in survivors {
                let done = self.recover(node, false);
                let is_done = done.is_ok();
                tried.push((node, done));
                if is_done {
                    break;
                }
            }
            tried
        };
        for (node, why) in told.into_iter().filter_map(|(node, done)| Some((node, done.err()?))) {
            self.note(|| format!("node {} has to wait: {why}", node + 1));
        }
        self.after(700 * MS, Event::Heal { heal: Heal::Lives });
    }

    /// Has `node` join the present life again. One that this has never known is told to begin from nothing.
    fn come_back(&mut self, node: usize) -> Result<(), String> {
        let has_heard = self.nodes[node].daemon.as_ref().is_some_and(|daemon| daemon.ended_by.is_some());
        if has_heard && !self.lives[self.present].left.contains(&node) {
            self.join_anew(node, self.present);
            return Ok(());
        }
        self.rejoin(node)
    }

    /// Acts on the decisions of a daemon's epoch logic, if there are new ones.
    pub fn follow_epochs(&mut self, node: usize) {
        let Some(daemon) = &mut self.nodes[node].daemon else { return };
        let epochs = daemon.core.epochs();
        if std::mem::replace(&mut daemon.epoch_changes, epochs.changes()) == epochs.changes() {
            return;
        }
        let (to_overrule, superseded_by) = (epochs.to_overrule(), epochs.superseded_by());
        let is_changed = std::mem::replace(&mut daemon.ended_by, superseded_by) != superseded_by;
        for (epoch, _) in to_overrule {
            self.outsiders.exist = true;
            self.note(|| format!("node {} proposes to overrule {epoch:?}", node + 1));
            self.propose(None, 0, Command::Overrule(epoch));
        }
        if is_changed {
            self.note(|| format!("node {} is superseded by {superseded_by:?}", node + 1));
            if superseded_by.is_some() {
                crate::invariants::i13_outsiders_do_no_harm::check_superseded(self, node);
            }
            self.remember(node);
            self.news(node);
        }
    }

    fn remember(&mut self, node: usize) {
        let (delay, epoch) = (self.rng.micros(200, 6_000) + self.disk_stalled_for(node), self.nodes[node].daemon_epoch);
        self.after(delay, Event::Remembered { node, epoch });
    }

    /// It is on disk that the cluster has gone on, unless that takes nothing.
    pub fn remembered(&mut self, node: usize) {
        if self.disk_refuses(node).is_some() {
            let epoch = self.nodes[node].daemon_epoch;
            return self.after(SECOND, Event::Remembered { node, epoch });
        }
        let host = &mut self.nodes[node];
        host.ended_by = host.daemon.as_ref().and_then(|daemon| daemon.ended_by);
    }

    /// A daemon that has begun takes part once it hears all members, or has asked the silent ones for a while.
    pub fn come_of_age(&mut self, node: usize) {
        let now = self.local(node);
        let host = &self.nodes[node];
        let Some(daemon) = host.daemon.as_ref().filter(|daemon| daemon.is_young) else { return };
        let members = self.raft.log[host.applied].members.keys().copied();
        let asks = !self.broken(Mutation::BeginWithoutAsking)
            && now.since(daemon.started_at) < ASK_FOR
            && !silent(members, host.id, &daemon.core.view(), now, &daemon.timing).is_empty();
        if let Some(daemon) = &mut self.nodes[node].daemon {
            daemon.is_young = asks;
        }
    }

    /// Each second: tells those whom the cluster went on without, and exchanges words with them and with silent members by the API.
    pub fn tell_lives(&mut self, node: usize) {
        let (now, local) = (self.now, self.local(node));
        let host = &self.nodes[node];
        let Some(daemon) = host.daemon.as_ref().filter(|daemon| now >= daemon.asked_at + SECOND) else { return };
        let members = self.raft.log[host.applied].members.keys().copied();
        let silent = silent(members, host.id, &daemon.core.view(), local, &daemon.timing);
        let left: BTreeSet<usize> = self.lives[host.life].left.clone();
        let ids: Vec<NodeId> = left.iter().map(|left| self.nodes[*left].id).collect();
        let Some(daemon) = &mut self.nodes[node].daemon else { return };
        daemon.asked_at = now;
        let told = ids.into_iter().map(|left| (left, daemon.core.farewell(local))).collect();
        self.send(node, told);
        let asked: Vec<usize> = silent.into_iter().map(|silent| self.index_of(silent)).chain(left).collect();
        for other in asked {
            let to = self.machine(other);
            if self.passes(node, to) && self.passes(to, node) {
                let delay = self.network.tcp_delay(&mut self.rng, node, to);
                self.after(delay, Event::Word { from: node, to });
            }
        }
    }

    /// A daemon's API is asked, and answers: each hears of the newest life that the other knows.
    pub fn word(&mut self, from: usize, to: usize) {
        let newest =
            |world: &Self, node: usize| Some(world.nodes[node].daemon.as_ref()?.core.newest_notice(world.local(node)));
        let Some(request) = newest(self, from).filter(|_| self.passes(from, to) && self.passes(to, from)) else {
            return;
        };
        let rebuttal = self.deliver_notice(to, request);
        let Some(response) = rebuttal.or_else(|| newest(self, to)) else { return };
        if let Some(rebuttal) = self.deliver_notice(from, response) {
            self.deliver_notice(to, rebuttal);
        }
    }

    /// Passes a notice to the daemon of `node`, in that node's epoch. Returns its rebuttal.
    fn deliver_notice(&mut self, node: usize, notice: EpochNotice) -> Option<EpochNotice> {
        self.enter(self.nodes[node].life);
        let local = self.local(node);
        let rebuttal = self.nodes[node].daemon.as_mut()?.core.receive_notice(local, notice);
        self.follow_epochs(node);
        rebuttal
    }
}
