//! Pulses, acknowledgements and the lease that they carry: rules L1 to L3 and the promise of L2.
//!
//! [`PulseCore`] is the whole state of a node's pulses, driven from outside with the present instant, what arrived and the
//! node's [`Stance`]. It is shared by the pulse thread and by the simulator.
//!
//! Every datagram echoes the newest one received from its addressee. The echo is what makes a report trustworthy in time: a
//! report that echoes our datagram was made after that was sent, so its age is counted from our own sending. Replayed,
//! reordered or delayed datagrams can therefore look older than they are, never younger. An acknowledgement is an echo, sent at
//! once, that names the generation granted and for how long; the lease counts from the stamp of the datagram it echoes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::epoch::{EpochContext, EpochDetails, EpochNotice, EpochOrigin, Epochs, PeerEvidence};
use super::quorum::{majority_of, majority_of_every};
use super::record::{CommitSet, DataMember, ResignReason, known_reason};
use super::rules::{Mutation, Rules};
use super::state::{self, NodeState};
use super::timing::Timing;
use super::trouble::{self, Trouble};
use crate::types::{
    BootId, BootTime, ClusterGeneration, DaemonIncarnation, DataIncarnation, Generation, Lsn, NodeId, WalPosition,
};

/// How many of one's own sendings are remembered: at twenty pulses a second and peer at the most, several leases' worth.
const STAMPS_KEPT: usize = 4096;
/// A node counts as silent, for people and load balancers, after ten pulses without an answer. Steps rest on younger words: there, each
/// few lost datagrams count.
const SILENT_TOLD_AFTER: Duration = Duration::from_secs(1);

/// What one node says to another, sealed by the transport. New fields are added at its very end, and not to what it holds: an earlier hasup passes
/// over them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Datagram {
    /// Which life of the cluster the sender belongs to.
    pub cluster_generation: ClusterGeneration,
    /// The sender.
    pub from: NodeId,
    /// The sender's boot.
    pub boot: BootId,
    /// The sender's start.
    pub incarnation: DaemonIncarnation,
    /// Counts the sender's datagrams in this start, to whomever they went.
    pub sequence: u64,
    /// The generation that the sender holds and asks to go on holding, and for how long at a time (L3).
    pub asks: Option<Tenure>,
    /// Whether this answers a datagram; answers are not answered.
    pub is_reply: bool,
    /// The newest datagram received from the addressee.
    pub echo: Option<Echo>,
    /// The sender's word about itself.
    pub report: Report,
    /// The rest of the notice of [`Self::cluster_generation`]. Since 0.11.0.
    #[serde(default)]
    pub epoch_details: EpochDetails,
    /// For how long the cluster has kept quorum, as far as the sender knows. Since 0.11.0.
    #[serde(default)]
    pub quorum_age: Option<Duration>,
}

/// A generation, and how long it is held from the sending of the datagram that asks for it (L1).
///
/// The span travels with each wish and each grant: whatever the nodes believe of the cluster's options at that moment, both sides
/// count with the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    /// The generation.
    pub generation: Generation,
    /// For how long.
    pub span: Duration,
}

/// Proof that a datagram had been received, and what is granted to its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Echo {
    /// The boot of the datagram's sender.
    pub boot: BootId,
    /// The start of the datagram's sender.
    pub incarnation: DaemonIncarnation,
    /// The datagram.
    pub sequence: u64,
    /// What is granted, at once, to a datagram that asked for it: never for longer than was asked.
    pub grants: Option<Tenure>,
}

impl Echo {
    /// Returns the echo of a datagram with nothing granted.
    fn of((boot, incarnation, sequence): (BootId, DaemonIncarnation, u64)) -> Self {
        Self { boot, incarnation, sequence, grants: None }
    }
}

/// What a node says about itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Report {
    /// What it is.
    #[serde(deserialize_with = "state::known")]
    pub state: NodeState,
    /// The generation of the newest record that it has applied.
    pub record: Generation,
    /// The generation whose active node it no longer hears; 0 for none (L8).
    pub suspects: Generation,
    /// The highest generation that it has barred.
    pub barred: Generation,
    /// The highest generation of its own that it has resigned.
    pub resigned: Generation,
    /// Why, as far as this build knows of such reasons.
    #[serde(deserialize_with = "known_reason")]
    pub resign_reason: Option<ResignReason>,
    /// Its data; absent on a witness and on an empty node.
    pub data: Option<DataReport>,
    /// What it holds as the active node.
    pub active: Option<ActiveReport>,
    /// Whose datagrams pass both ways between it and them, at present.
    pub hears: BTreeSet<NodeId>,
    /// Whether it is itself willing and able to become active.
    pub is_fit: bool,
    /// The generation that it would acknowledge now, were it asked; 0 for none. It is no acknowledgement (L2).
    pub grants: Generation,
    /// What is wrong with its machine, as far as this build knows of such things.
    #[serde(deserialize_with = "trouble::known")]
    pub troubles: BTreeSet<Trouble>,
}

impl Report {
    /// Returns whether the node says nothing of a disk that takes no writes, or will soon take none.
    pub fn has_room(&self) -> bool {
        !self.troubles.iter().any(|trouble| trouble.is_of_disk())
    }

    /// Returns whether the node says nothing that would keep it from taking writes as the active node: neither of a disk that takes none, or
    /// soon will, nor that nobody could connect to it, or not to each database.
    pub fn could_take_writes(&self) -> bool {
        use Trouble::{PartsMissing, PostgresShut, PostgresUnreached};
        let keeps_clients_out = |trouble| matches!(trouble, PostgresUnreached | PostgresShut | PartsMissing);
        self.has_room() && !self.troubles.iter().copied().any(keeps_clients_out)
    }
}

/// A node's word about its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataReport {
    /// Which life of it.
    pub incarnation: DataIncarnation,
    /// Whether it answers for what it holds (L19).
    pub is_intact: bool,
    /// Where its log ends, if known; may move.
    pub position: Option<WalPosition>,
    /// Where its log ends under a bar or after a resignation (L9, L10).
    pub stated: Option<StatedPosition>,
    /// How far a standby has replayed its log: readers see that much. Since 0.8.0.
    #[serde(default)]
    pub replayed: Option<Lsn>,
}

/// A position that no order of the generation `under`, or of an earlier one, can add acknowledged commits to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatedPosition {
    /// The highest generation that the node has barred or resigned.
    pub under: Generation,
    /// The end of its log.
    pub position: WalPosition,
}

/// The active node's word about its role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveReport {
    /// The generation that its guard is armed for.
    pub generation: Generation,
    /// The log index of the record's last change that this is about: what is settled under one is not under the next.
    pub record: u64,
    /// The newest generation under which a majority acknowledged it.
    pub leased: Generation,
    /// Whether PostgreSQL is the primary.
    pub is_primary: bool,
    /// Whether k of the newest commit set hold all log up to the promotion, or none are waited for (L16).
    pub may_open: bool,
    /// The commit set whose names are in effect and whose members hold the log up to then (L18).
    pub settled: Option<CommitSet>,
    /// The standbys that stream and have caught up.
    pub streaming: BTreeSet<DataMember>,
}

/// How the node stands toward the role, as its control loop last decided.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stance {
    /// The generation to ask for, as its holder.
    pub asks: Option<Generation>,
    /// Until when the control loop's word to ask holds (L3).
    pub asks_until: BootTime,
    /// Whose pulses to acknowledge, and for which generation (L2).
    pub grants: Option<(NodeId, Generation)>,
    /// Until when the control loop's word to acknowledge holds (L3).
    pub grants_until: BootTime,
    /// The longest lease to acknowledge: what is on disk, so that a new start knows what it may have promised (L2).
    pub grants_span: Duration,
    /// The voter sets of the newest record.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// What to say.
    pub report: Report,
}

/// What is known of a peer by its datagrams.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerView {
    /// Its newest report that proved its time by an echo.
    pub report: Report,
    /// The report was made after this instant of our clock.
    pub proved_at: BootTime,
}

impl PeerView {
    /// Returns whether the report is young enough to speak of the present (L8).
    pub fn is_fresh(&self, now: BootTime, timing: &Timing) -> bool {
        now.since(self.proved_at) <= timing.report_fresh
    }

    /// Returns whether the peer counts as heard in what people and load balancers are told, and where an operator's order is refused. No step
    /// of a plan rests on it: see [`is_fresh`](Self::is_fresh).
    pub fn is_heard_lately(&self, now: BootTime) -> bool {
        now.since(self.proved_at) <= SILENT_TOLD_AFTER
    }
}

/// What the control loop reads.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PulseView {
    /// The generation whose acknowledgements a majority gave, and when the lease that follows ends.
    pub lease: Option<(Generation, BootTime)>,
    /// Until when this node promised to support nobody else: an instant once said, which no option moves (L2).
    pub promise_end: BootTime,
    /// The longest lease that this node acknowledges, by the stance in effect.
    pub grants_span: Duration,
    /// The peers heard in this life of the daemon.
    pub peers: BTreeMap<NodeId, PeerView>,
    /// When the last datagram of each peer arrived, whatever it proves: for people alone.
    pub arrived: BTreeMap<NodeId, BootTime>,
}

/// What came of a datagram.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Received {
    /// What to send at once.
    pub replies: Vec<(NodeId, Datagram)>,
    /// Whether the lease grew: the guard is to be told first of all.
    pub lease: Option<(Generation, BootTime)>,
    /// Whether the control loop should look: a peer's report changed, or a lease began.
    pub is_news: bool,
    /// The answer to a notice of an overruled epoch (L26). It goes to the source address of the datagram, because a clone is not at
    /// the address of the member whose key it has.
    pub rebuttal: Option<Datagram>,
    /// When that was sent which the datagram answers, if it answers anything.
    pub proved_at: Option<BootTime>,
}

#[derive(Debug, Clone, Default)]
struct Peer {
    newest: Option<(BootId, DaemonIncarnation, u64)>,
    arrived_at: BootTime,
    view: Option<PeerView>,
    /// What it acknowledged, and when a lease by that ends.
    granted: Option<(Generation, BootTime)>,
}

/// Returns an instant after which `node` provably sent a heartbeat.
fn last_heartbeat(peers: &BTreeMap<NodeId, Peer>, node: NodeId) -> Option<BootTime> {
    Some(peers.get(&node)?.view.as_ref()?.proved_at)
}

/// One node's pulses.
#[derive(Debug, Clone)]
pub struct PulseCore {
    me: NodeId,
    epochs: Epochs,
    boot: BootId,
    incarnation: DaemonIncarnation,
    timing: Timing,
    rules: Rules,
    sequence: u64,
    stamps: VecDeque<BootTime>,
    peers: BTreeMap<NodeId, Peer>,
    stance: Stance,
    promise_end: BootTime,
    lease: Option<(Generation, BootTime)>,
    next_round: BootTime,
}

impl PulseCore {
    /// Returns the pulses of a daemon that started at `now`, with nobody heard and nothing to say yet, which may have acknowledged
    /// leases as long as `promised` before.
    pub fn new(
        me: NodeId,
        cluster_generation: ClusterGeneration,
        boot: BootId,
        incarnation: DaemonIncarnation,
        timing: Timing,
        promised: Duration,
        now: BootTime,
    ) -> Self {
        Self {
            me,
            epochs: Epochs::new(me, cluster_generation),
            boot,
            incarnation,
            timing,
            rules: Rules::in_force(),
            sequence: 0,
            stamps: VecDeque::new(),
            peers: BTreeMap::new(),
            stance: Stance::default(),
            promise_end: now + Timing::promise_of(promised),
            lease: None,
            next_round: now,
        }
    }

    /// Replaces the peers; what is known of those that stay is kept.
    pub fn set_peers(&mut self, peers: &BTreeSet<NodeId>) {
        self.peers.retain(|node, _| peers.contains(node));
        for node in peers.iter().filter(|node| **node != self.me) {
            self.peers.entry(*node).or_default();
        }
    }

    /// Replaces the spans, as the cluster's options changed.
    pub fn set_timing(&mut self, timing: Timing) {
        self.timing = timing;
    }

    /// Returns this node's knowledge of cluster epochs.
    pub fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    /// Records the recovery that started this node's epoch.
    pub fn set_epoch_origin(&mut self, now: BootTime, origin: EpochOrigin) {
        self.epochs.set_origin(now, origin);
    }

    /// Updates the replicated facts that decide about epoch notices.
    pub fn set_epoch_context(&mut self, context: EpochContext) {
        let may_overrule = context.may_overrule && !self.rules.broken(Mutation::NeverOverrule);
        self.epochs.set_context(EpochContext { may_overrule, ..context });
    }

    /// Handles an authenticated epoch notice, however it arrived. Returns the rebuttal to send back if its epoch is overruled.
    pub fn receive_notice(&mut self, now: BootTime, notice: EpochNotice) -> Option<EpochNotice> {
        let last_heartbeat = |node| last_heartbeat(&self.peers, node);
        self.epochs.receive(now, notice, &PeerEvidence { lease: self.timing.lease, last_heartbeat: &last_heartbeat })
    }

    /// Returns the notice of the epoch that superseded this node, or else of its own.
    pub fn newest_notice(&self, now: BootTime) -> EpochNotice {
        let superseding = self.epochs.superseding_notice(now, self.has_stopped());
        superseding.unwrap_or_else(|| self.epochs.own_notice(now, self.has_stopped()))
    }

    /// Returns for how long the cluster has kept quorum; `None` if this node has not seen one lately.
    pub fn quorum_age(&self, now: BootTime) -> Option<Duration> {
        self.epochs.quorum_age(now, self.timing.lease)
    }

    fn has_stopped(&self) -> bool {
        self.stance.report.state == NodeState::Failed
    }

    fn notice_datagram(&mut self, now: BootTime, notice: EpochNotice) -> Datagram {
        Datagram { cluster_generation: notice.epoch, epoch_details: notice.details, ..self.datagram(now, None, true) }
    }

    fn tick_epochs(&mut self, now: BootTime) {
        let last_heartbeat = |node| last_heartbeat(&self.peers, node);
        let lease = self.timing.lease;
        let is_reachable = |node| node == self.me || last_heartbeat(node).is_some_and(|sent| now.since(sent) <= lease);
        let voters = &self.stance.voter_sets;
        let has_quorum = !voters.is_empty() && majority_of_every(voters, is_reachable);
        self.epochs.tick(now, has_quorum, &PeerEvidence { lease, last_heartbeat: &last_heartbeat });
    }

    /// Replaces the rules in force: for the simulator, which leaves one out to see that it is missed.
    pub fn set_rules(&mut self, rules: Rules) {
        self.rules = rules;
    }

    /// Takes the control loop's decision. Returns what to send at once: a changed report or a new wish is not kept waiting.
    pub fn set_stance(&mut self, now: BootTime, stance: Stance) -> Vec<(NodeId, Datagram)> {
        let is_news = stance.report != self.stance.report || stance.asks != self.stance.asks;
        if stance.asks != self.stance.asks {
            // acknowledgements of another generation are of no use to this one
            self.lease = self.lease.filter(|(generation, _)| Some(*generation) == stance.asks);
        }
        self.stance = stance;
        self.refresh_lease(now);
        if is_news { self.round(now, None) } else { Vec::new() }
    }

    /// Returns when [`tick`](Self::tick) is due.
    pub fn next_tick(&self) -> BootTime {
        self.next_round
    }

    /// Sends the round of pulses that is due, if it is.
    pub fn tick(&mut self, now: BootTime) -> Vec<(NodeId, Datagram)> {
        if now < self.next_round {
            return Vec::new();
        }
        self.round(now, None)
    }

    /// Returns a pulse to `peer` alone, beside the rounds; none to one that is not known.
    pub fn pulse_to(&mut self, now: BootTime, peer: NodeId) -> Option<Datagram> {
        let newest = self.peers.get(&peer)?.newest;
        Some(self.datagram(now, newest.map(Echo::of), false))
    }

    /// Returns what tells a former peer that the cluster has gone on without it.
    pub fn farewell(&mut self, now: BootTime) -> Datagram {
        self.datagram(now, None, true)
    }

    /// Takes a datagram whose sender the transport has authenticated as `from`.
    pub fn receive(&mut self, now: BootTime, from: NodeId, datagram: Datagram) -> Received {
        let mut received = Received::default();
        let (own, changes) = (self.epochs.own(), self.epochs.changes());
        let notice = EpochNotice { epoch: datagram.cluster_generation, details: datagram.epoch_details };
        let rebuttal = self.receive_notice(now, notice);
        if notice.epoch != own {
            received.is_news = self.epochs.changes() != changes;
            received.rebuttal = rebuttal.map(|rebuttal| self.notice_datagram(now, rebuttal));
            if own.ends(notice.epoch) && !datagram.is_reply {
                // a stale member may have no other way to learn of this epoch
                let told = self.datagram(now, None, true);
                received.replies.push((from, told));
            }
            return received;
        }
        let is_relayed = !datagram.is_reply && !self.rules.broken(Mutation::TellNobodyOfLife);
        if let Some(newer) = self.epochs.superseding_notice(now, self.has_stopped()).filter(|_| is_relayed) {
            // the sender may have no other way to learn of it, and still be part of a majority
            let told = self.notice_datagram(now, newer);
            received.replies.push((from, told));
        }
        let proved_at = datagram.echo.and_then(|echo| self.stamp_of(&echo));
        let willing = datagram.report.grants;
        let Some(peer) = self.peers.get_mut(&from) else { return received };
        if datagram.from != from {
            return received;
        }
        let mut is_replayed = false;
        if let Some((boot, incarnation, sequence)) = peer.newest {
            let is_same_start = (boot, incarnation) == (datagram.boot, datagram.incarnation);
            is_replayed = is_same_start && datagram.sequence <= sequence;
            if is_replayed && !self.rules.broken(Mutation::CountReplayed) {
                return received;
            }
        }
        // two daemons of one node, where a machine was copied: the one that hears this node is not deprived of its echoes
        let is_copy = proved_at.is_none()
            && peer.newest.is_some_and(|(boot, start, _)| (boot, start) != (datagram.boot, datagram.incarnation))
            && peer.view.as_ref().is_some_and(|view| view.is_fresh(now, &self.timing));
        if !is_replayed && !is_copy {
            peer.newest = Some((datagram.boot, datagram.incarnation, datagram.sequence));
        }
        peer.arrived_at = now;
        received.proved_at = proved_at;
        if let Some(proved_at) = proved_at {
            let is_newer = peer.view.as_ref().is_none_or(|view| view.proved_at <= proved_at);
            if is_newer {
                received.is_news = peer
                    .view
                    .as_ref()
                    .is_none_or(|view| view.report != datagram.report || !view.is_fresh(now, &self.timing));
                peer.view = Some(PeerView { report: datagram.report, proved_at });
            }
            if let Some(age) = datagram.quorum_age.filter(|_| now.since(proved_at) <= self.timing.lease) {
                self.epochs.adopt_quorum_age(now, age, self.timing.lease);
            }
        }
        if let (Some(Echo { grants: Some(granted), .. }), Some(mut stamp)) = (datagram.echo, proved_at)
            && Some(granted.generation) == self.stance.asks
        {
            if self.rules.broken(Mutation::LeaseFromArrival) || is_replayed {
                stamp = now;
            }
            // never for longer than it was asked for, whatever a peer says
            let end = stamp + granted.span.min(self.timing.lease);
            let newest = peer.granted.filter(|(generation, _)| *generation == granted.generation);
            if newest.is_none_or(|(_, before)| before < end) {
                peer.granted = Some((granted.generation, end));
                let before = self.lease;
                self.refresh_lease(now);
                if self.lease != before {
                    received.lease = self.lease;
                    received.is_news |= before.is_none_or(|(_, end)| end < now);
                }
            }
        }
        if !datagram.is_reply && self.lacks_word_of(from, willing, now) {
            // it was asked before it could acknowledge: the next round would be late
            let echo = self.peers.get(&from).and_then(|peer| peer.newest).map(Echo::of);
            let asking = self.datagram(now, echo, false);
            received.replies.push((from, asking));
        }
        if !datagram.is_reply {
            let accepts_stale = self.rules.broken(Mutation::AcceptStale);
            let is_granted = |asked: &Tenure| {
                let is_same = |granted: (NodeId, Generation)| {
                    granted == (from, asked.generation) || (accepts_stale && asked.generation < granted.1)
                };
                now <= self.stance.grants_until && self.stance.grants.is_some_and(is_same)
            };
            // One that nobody sent just now, but somebody recorded, would put off the failover for as long as it is sent again.
            let is_of_now = proved_at.is_some_and(|proved_at| now.since(proved_at) <= self.timing.lease);
            let grants = datagram.asks.filter(|_| is_of_now).filter(is_granted);
            let grants = grants.map(|asked| Tenure { span: asked.span.min(self.stance.grants_span), ..asked });
            if let Some(granted) = grants {
                self.promise_end = self.promise_end.max(now + Timing::promise_of(granted.span));
            }
            if datagram.asks.is_some() {
                let echo = Echo {
                    boot: datagram.boot,
                    incarnation: datagram.incarnation,
                    sequence: datagram.sequence,
                    grants,
                };
                let reply = self.datagram(now, Some(echo), true);
                received.replies.push((from, reply));
            }
        }
        received
    }

    /// Sends the next round at once if it is due soon, as a datagram of `from` has woken this node: so the rounds of all nodes fall together,
    /// and each wakes the others once and not twice. An answer goes with the round. Half a span brings any two in step, and bounds how
    /// much faster a slow network drives them.
    pub fn fall_in(&mut self, now: BootTime, from: NodeId, received: &mut Received) {
        if self.next_round.since(now) > self.timing.pulse / 2 {
            return;
        }
        let newest = self.peers.get(&from).and_then(|peer| peer.newest);
        let answers_newest = |echo: &Echo| newest == Some((echo.boot, echo.incarnation, echo.sequence));
        let answer =
            received.replies.pop_if(|(_, reply)| reply.is_reply && reply.echo.as_ref().is_some_and(answers_newest));
        let answer = answer.and_then(|(_, reply)| reply.echo).map(|echo| (from, echo));
        received.replies.extend(self.round(now, answer));
    }

    /// Returns what the control loop needs to know.
    pub fn view(&self) -> PulseView {
        let known = |(node, peer): (&NodeId, &Peer)| peer.view.clone().map(|view| (*node, view));
        PulseView {
            lease: self.lease,
            promise_end: self.promise_end,
            grants_span: self.stance.grants_span,
            peers: self.peers.iter().filter_map(known).collect(),
            arrived: self.peers.iter().map(|(node, peer)| (*node, peer.arrived_at)).collect(),
        }
    }

    /// Returns until when this node promised to support nobody else.
    pub fn promise_end(&self) -> BootTime {
        self.promise_end
    }

    /// Returns the lease alone: the generation and its end.
    pub fn view_lease(&self) -> Option<(Generation, BootTime)> {
        self.lease
    }

    /// Whether this node asks at `now`: the control loop must have said so lately (L3).
    fn asks_at(&self, now: BootTime) -> Option<Generation> {
        self.stance.asks.filter(|_| now <= self.stance.asks_until)
    }

    /// Whether `peer` would acknowledge what is asked for, by its own word, and has not yet.
    fn lacks_word_of(&self, peer: NodeId, willing: Generation, now: BootTime) -> bool {
        let granted = self.peers.get(&peer).and_then(|peer| peer.granted);
        self.asks_at(now) == Some(willing) && granted.is_none_or(|(generation, _)| generation != willing)
    }

    /// Returns a pulse for each peer; `answer` goes with the one for the peer that it is for.
    fn round(&mut self, now: BootTime, answer: Option<(NodeId, Echo)>) -> Vec<(NodeId, Datagram)> {
        self.next_round = now + self.timing.pulse;
        self.tick_epochs(now);
        let peers: Vec<_> = self.peers.iter().map(|(node, peer)| (*node, peer.newest)).collect();
        let round = peers.into_iter().map(|(node, newest)| {
            let answer = answer.filter(|(to, _)| *to == node).map(|(_, echo)| echo);
            (node, self.datagram(now, answer.or(newest.map(Echo::of)), false))
        });
        let round = round.collect();
        // a majority of one needs no acknowledgement, only its own pulse
        self.refresh_lease(now);
        round
    }

    fn datagram(&mut self, now: BootTime, echo: Option<Echo>, is_reply: bool) -> Datagram {
        self.sequence += 1;
        self.stamps.push_back(now);
        if self.stamps.len() > STAMPS_KEPT {
            self.stamps.pop_front();
        }
        let mut report = self.stance.report.clone();
        report.hears = self.heard_now(now);
        let own = self.epochs.own_notice(now, self.has_stopped());
        Datagram {
            cluster_generation: own.epoch,
            epoch_details: own.details,
            quorum_age: self.quorum_age(now),
            from: self.me,
            boot: self.boot,
            incarnation: self.incarnation,
            sequence: self.sequence,
            // a reply asks for nothing: it would not be answered
            asks: self
                .asks_at(now)
                .filter(|_| !is_reply)
                .map(|generation| Tenure { generation, span: self.timing.lease }),
            is_reply,
            echo,
            report,
        }
    }

    fn heard_now(&self, now: BootTime) -> BTreeSet<NodeId> {
        let fresh = |peer: &Peer| peer.view.as_ref().is_some_and(|view| view.is_fresh(now, &self.timing));
        self.peers.iter().filter(|(_, peer)| fresh(peer)).map(|(node, _)| *node).collect()
    }

    /// Returns when the echoed datagram was sent, if it is one of this start's that is still remembered.
    fn stamp_of(&self, echo: &Echo) -> Option<BootTime> {
        if (echo.boot, echo.incarnation) != (self.boot, self.incarnation) || echo.sequence > self.sequence {
            return self.stamps.back().copied().filter(|_| self.rules.broken(Mutation::CountForged));
        }
        let back = usize::try_from(self.sequence - echo.sequence).ok()?;
        let index = self.stamps.len().checked_sub(back + 1)?;
        self.stamps.get(index).copied()
    }

    /// Sets the lease's end: the latest that a majority of every voter set acknowledged, each from the sending it answered (L1).
    fn refresh_lease(&mut self, now: BootTime) {
        let Some(generation) = self.stance.asks else {
            self.lease = None;
            return;
        };
        let end_of = |node: &NodeId| {
            if *node == self.me {
                return self.asks_at(now).map(|_| now + self.timing.lease);
            }
            let granted = self.peers.get(node).and_then(|peer| peer.granted);
            granted.filter(|(granted, _)| *granted == generation).map(|(_, end)| end)
        };
        let latest_of = |set: &BTreeSet<NodeId>| {
            let mut ends: Vec<BootTime> = set.iter().filter_map(end_of).collect();
            ends.sort_unstable_by(|a, b| b.cmp(a));
            ends.get(majority_of(set.len()) - 1).copied()
        };
        let latest = self.stance.voter_sets.iter().map(latest_of).collect::<Option<Vec<_>>>();
        let Some(end) = latest.and_then(|ends| ends.into_iter().min()) else { return };
        if self.lease.is_none_or(|(held, before)| held != generation || before < end) {
            self.lease = Some((generation, end));
        }
    }
}

#[cfg(test)]
mod tests;
