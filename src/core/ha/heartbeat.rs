//! Heartbeats, their acknowledgements, and the lease that they carry (L1 to L3).
//!
//! [`HeartbeatState`] is the complete heartbeat state of one node. Its caller supplies the current time, the received
//! heartbeats and the node's [`LeaseIntent`]. The heartbeat thread and the simulator both use it.
//!
//! Every heartbeat echoes the newest one received from its recipient. The echo bounds a report's age: a report that
//! echoes a heartbeat was made after that heartbeat was sent, so its age is measured from the local send time.
//! Replayed, reordered or delayed heartbeats can therefore look older than they are, but never newer. An
//! acknowledgement is an immediate echo that names the granted generation and duration. The lease runs from the send
//! time of the echoed heartbeat.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use hasup_base::mutation::{Mutation, Mutations};
use hasup_base::types::{
    BootId, BootTime, ClusterEpoch, DaemonIncarnation, DataIncarnation, Generation, Lsn, NodeId, WalPosition,
};
use serde::{Deserialize, Serialize};

use super::condition::{self, NodeCondition};
use super::epoch::{EpochContext, EpochDetails, EpochNotice, EpochOrigin, EpochTracker, PeerHeartbeatEvidence};
use super::freshness::{Freshness, FreshnessReport};
use super::quorum::{majority_of, majority_of_every};
use super::record::{DataMember, ResignReason, SyncStandbySet, deserialize_resign_reason};
use super::replica::ReplicaReport;
use super::state::{self, NodeState};
use super::timing::ProtocolTiming;

/// The number of heartbeat send times to remember. At no more than twenty heartbeats per second and peer, this covers
/// several leases.
const SEND_TIMES_KEPT: usize = 4096;
/// The time without a response (ten heartbeats) after which status output and load balancers treat a node as
/// unreachable. Protocol decisions use a stricter limit, at which a few lost heartbeats matter.
const STATUS_UNREACHABLE_AFTER: Duration = Duration::from_secs(1);

/// A heartbeat message from one node to another, authenticated by the transport.
///
/// Add new fields only at the very end, never to the nested types: earlier releases skip trailing fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Datagram")] // The codec's `FORMAT_1` table finds the struct by this name.
pub struct Heartbeat {
    /// The sender's cluster epoch.
    pub cluster_generation: ClusterEpoch,
    pub from: NodeId,
    /// The boot ID of the sender's machine.
    pub boot: BootId,
    /// The sender's daemon incarnation.
    pub incarnation: DaemonIncarnation,
    /// The sequence number among all heartbeats of this daemon incarnation, to any recipient.
    pub sequence: u64,
    /// The lease that the sender requests as the active node (L3).
    pub asks: Option<LeaseSpec>,
    /// Whether this heartbeat is a reply. Replies are never answered.
    pub is_reply: bool,
    /// Identifies the heartbeat that the sender last received from the recipient, and may grant the lease that it
    /// requested.
    pub echo: Option<HeartbeatEcho>,
    /// The sender's report on its own state.
    pub report: NodeReport,
    /// The details of the epoch in [`Self::cluster_generation`]: the recovery that started it, and any overruling.
    /// Since 0.11.0.
    #[serde(default)]
    pub epoch_details: EpochDetails,
    /// How long the cluster has kept quorum, as far as the sender knows. Since 0.11.0.
    #[serde(default)]
    pub quorum_age: Option<Duration>,
    /// The age of the sender's data, if it knows that. Since 0.24.0.
    #[serde(default)]
    pub freshness: Option<FreshnessReport>,
    /// The [`NodeReport::replica`] of [`Self::report`], which is nested and so can get no new field. Since 0.24.0.
    #[serde(default)]
    pub replica: Option<ReplicaReport>,
}

/// The generation and duration of a requested or granted lease. The duration runs from the send time of the request
/// (L1).
///
/// Every request and grant carries the duration, so both sides use the same one even if their cluster options currently
/// differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseSpec {
    pub generation: Generation,
    /// The lease's duration.
    pub span: Duration,
}

/// The part of a heartbeat that proves receipt of an earlier one and may grant a lease to its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatEcho {
    /// The boot ID of the echoed heartbeat's sender.
    pub boot: BootId,
    /// The daemon incarnation of the echoed heartbeat's sender.
    pub incarnation: DaemonIncarnation,
    /// The sequence number of the echoed heartbeat.
    pub sequence: u64,
    /// The lease granted in an immediate reply to a request. It is never longer than requested.
    pub grants: Option<LeaseSpec>,
}

impl HeartbeatEcho {
    /// Returns an echo of a heartbeat that grants no lease.
    fn without_grant((boot, incarnation, sequence): (BootId, DaemonIncarnation, u64)) -> Self {
        Self { boot, incarnation, sequence, grants: None }
    }
}

/// A node's report on its own state, sent with every heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeReport {
    #[serde(deserialize_with = "state::deserialize_node_state")]
    pub state: NodeState,
    /// The generation of the newest assignment that the node has applied.
    pub record: Generation,
    /// The generation whose active node the reporting node suspects, because its lease promise expired without a new
    /// request, or 0 (L8).
    pub suspects: Generation,
    /// The highest generation that the node has revoked.
    pub barred: Generation,
    /// The highest generation that the node has resigned.
    pub resigned: Generation,
    /// The reason for the latest resignation, or `None` if this release does not know the reason sent.
    #[serde(deserialize_with = "deserialize_resign_reason")]
    pub resign_reason: Option<ResignReason>,
    /// The state of the node's database, or `None` on a witness or a node without data.
    pub data: Option<DataReport>,
    /// The node's lease, promotion and synchronous standbys, or `None` unless it is the active node.
    pub active: Option<ActiveNodeReport>,
    /// The peers with which the node currently exchanges heartbeats in both directions.
    pub hears: BTreeSet<NodeId>,
    /// Whether the node considers itself eligible to become active.
    pub is_fit: bool,
    /// The generation whose lease the node would grant on request, or 0. This is not itself a grant (L2).
    pub grants: Generation,
    /// The problems of the node's machine, without those that this release does not know.
    #[serde(deserialize_with = "condition::deserialize_conditions")]
    pub troubles: BTreeSet<NodeCondition>,
    /// The source of a replica, or `None` for any other node. It is sent in [`Heartbeat::replica`].
    #[serde(skip)]
    pub replica: Option<ReplicaReport>,
}

impl NodeReport {
    /// Returns whether the node's PostgreSQL rejects all clients, because the access rules are not in force.
    pub fn rejects_clients(&self) -> bool {
        [NodeCondition::AccessRulesPending, NodeCondition::ClientsRejected].iter().any(|it| self.troubles.contains(it))
    }

    /// Returns whether the node holds complete data, which it is not about to replace and can run.
    pub fn has_usable_data(&self) -> bool {
        let is_unusable = matches!(self.state, NodeState::Joining | NodeState::Rejoining | NodeState::Failed);
        !is_unusable && self.data.is_some_and(|data| data.is_intact)
    }

    /// Returns whether the node reports no disk problem that prevents writes or soon will.
    pub fn has_writable_disk(&self) -> bool {
        !self.troubles.iter().any(|trouble| trouble.is_disk_problem())
    }
}

/// A node's report on its database: data incarnation, completeness and WAL positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataReport {
    pub incarnation: DataIncarnation,
    /// Whether the data is complete, so that its WAL position counts (L19).
    pub is_intact: bool,
    /// The current end of WAL, if known. It may still advance.
    pub position: Option<WalPosition>,
    /// The final end of WAL after a revocation or resignation (L9, L10).
    pub stated: Option<FinalWalPosition>,
    /// The standby's replay position, which determines what readers see. Since 0.8.0.
    #[serde(default)]
    pub replayed: Option<Lsn>,
}

/// A node's end of WAL after a revocation or resignation. Generation `under` and earlier ones cannot add acknowledged
/// commits to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalWalPosition {
    /// The highest generation that the node has revoked or resigned.
    pub under: Generation,
    /// The node's end of WAL.
    pub position: WalPosition,
}

/// The active node's report on its lease, its promotion and its synchronous standbys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveNodeReport {
    /// The generation that the node's guard is armed for.
    pub generation: Generation,
    /// The Raft log index of the assignment that this report refers to. The report does not count for a later change of
    /// the assignment.
    pub record: u64,
    /// The newest generation for which a majority has granted the node a lease.
    pub leased: Generation,
    /// Whether PostgreSQL is the primary or, on a receiver, complete and on the assigned timeline (L38).
    pub is_primary: bool,
    /// Whether the assignment can be established: k members of the newest synchronous standby set hold all WAL up to
    /// the promotion, or k is 0 (L16).
    pub may_open: bool,
    /// The synchronous standby set that is in effect in PostgreSQL and whose members hold the WAL up to that change
    /// (L18).
    pub settled: Option<SyncStandbySet>,
    /// The standbys that are streaming and have caught up.
    pub streaming: BTreeSet<DataMember>,
}

/// The control loop's latest instructions to the heartbeat layer: which lease to request or grant, and what to report.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LeaseIntent {
    /// The generation for which this node requests the lease as the active node.
    pub requests: Option<Generation>,
    /// The time at which lease requests stop unless the control loop renews this intent (L3).
    pub requests_until: BootTime,
    /// The node and generation whose lease requests this node grants (L2).
    pub grants: Option<(NodeId, Generation)>,
    /// The time at which lease grants stop unless the control loop renews this intent (L3).
    pub grants_until: BootTime,
    /// The longest lease to grant. It is at most the persisted duration, so that a restarted daemon knows what it may
    /// have promised (L2).
    pub max_grant_duration: Duration,
    /// The voter sets of the newest assignment.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// The report to send with each heartbeat.
    pub report: NodeReport,
}

/// A peer's latest report, with a bound on its age.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerView {
    /// The peer's newest report whose age is proven by an echo.
    pub report: NodeReport,
    /// The local send time of the heartbeat that the peer's report echoed. The report is no older than this.
    pub proved_at: BootTime,
}

impl PeerView {
    /// Returns whether the peer's report is recent enough for protocol decisions (L8).
    pub fn is_fresh(&self, now: BootTime, timing: &ProtocolTiming) -> bool {
        now.since(self.proved_at) <= timing.report_max_age
    }

    /// Returns whether the peer counts as reachable for status output, load balancers and the checks of operator
    /// commands. Protocol decisions use [`is_fresh`](Self::is_fresh) instead.
    pub fn is_recently_reachable(&self, now: BootTime) -> bool {
        now.since(self.proved_at) <= STATUS_UNREACHABLE_AFTER
    }
}

/// A snapshot of the heartbeat state for the control loop: the lease, the lease promise and the peers' reports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeartbeatView {
    /// The generation and expiry of the lease that a majority has granted to this node.
    pub lease: Option<(Generation, BootTime)>,
    /// The time until which this node has promised to support no other active node. A change of options does not move
    /// it (L2).
    pub promise_end: BootTime,
    /// The longest lease that this node grants under the current lease intent.
    pub max_grant_duration: Duration,
    /// The peers whose reports this daemon incarnation has received.
    pub peers: BTreeMap<NodeId, PeerView>,
    /// The arrival time of each peer's last heartbeat, whether or not its age is proven. For display only.
    pub arrived: BTreeMap<NodeId, BootTime>,
}

/// The result of processing one received heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeartbeatOutcome {
    /// The heartbeats to send immediately.
    pub replies: Vec<(NodeId, Heartbeat)>,
    /// The new lease, if the heartbeat extended it. The caller must pass it to the guard before doing anything else.
    pub lease: Option<(Generation, BootTime)>,
    /// Whether the control loop should wake up, because a peer's report changed or a lease started.
    pub wakes_control_loop: bool,
    /// The response to a notice of an overruled epoch (L26). It goes to the heartbeat's source address, because a clone
    /// is not at the address of the member whose key it has.
    pub rebuttal: Option<Heartbeat>,
    /// The send time of the heartbeat that the received one echoes, if any.
    pub proved_at: Option<BootTime>,
}

#[derive(Debug, Clone, Default)]
struct PeerHeartbeatState {
    newest: Option<(BootId, DaemonIncarnation, u64)>,
    arrived_at: BootTime,
    view: Option<PeerView>,
    /// The freshness from the same heartbeat as `view`.
    freshness: Option<Freshness>,
    /// The generation and expiry of the latest lease that this peer granted.
    granted: Option<(Generation, BootTime)>,
}

/// Returns an instant after which `node` provably sent a heartbeat.
fn last_heartbeat(peers: &BTreeMap<NodeId, PeerHeartbeatState>, node: NodeId) -> Option<BootTime> {
    Some(peers.get(&node)?.view.as_ref()?.proved_at)
}

/// The complete heartbeat and lease state of one node, as a state machine without I/O.
#[derive(Debug, Clone)]
pub struct HeartbeatState {
    me: NodeId,
    epochs: EpochTracker,
    boot: BootId,
    incarnation: DaemonIncarnation,
    timing: ProtocolTiming,
    mutations: Mutations,
    sequence: u64,
    send_times: VecDeque<BootTime>,
    peers: BTreeMap<NodeId, PeerHeartbeatState>,
    lease_intent: LeaseIntent,
    freshness: Option<Freshness>,
    promise_end: BootTime,
    lease: Option<(Generation, BootTime)>,
    next_round: BootTime,
}

impl HeartbeatState {
    /// Creates the heartbeat state of a daemon that started at `now`. `promised` is the longest lease that the node may
    /// have granted before the restart.
    pub fn new(
        me: NodeId,
        cluster_generation: ClusterEpoch,
        boot: BootId,
        incarnation: DaemonIncarnation,
        timing: ProtocolTiming,
        promised: Duration,
        now: BootTime,
    ) -> Self {
        Self {
            me,
            epochs: EpochTracker::new(me, cluster_generation),
            boot,
            incarnation,
            timing,
            mutations: Mutations::of_this_process(),
            sequence: 0,
            send_times: VecDeque::new(),
            peers: BTreeMap::new(),
            lease_intent: LeaseIntent::default(),
            freshness: None,
            promise_end: now + ProtocolTiming::promise_for_lease(promised),
            lease: None,
            next_round: now,
        }
    }

    /// Replaces the set of peers, keeping the state of those that remain.
    pub fn set_peers(&mut self, peers: &BTreeSet<NodeId>) {
        self.peers.retain(|node, _| peers.contains(node));
        for node in peers.iter().filter(|node| **node != self.me) {
            self.peers.entry(*node).or_default();
        }
    }

    /// Returns the boot and the incarnation of the daemon that sent the newest heartbeat of `node`.
    pub fn daemon_of(&self, node: NodeId) -> Option<(BootId, DaemonIncarnation)> {
        self.peers.get(&node)?.newest.map(|(boot, incarnation, _)| (boot, incarnation))
    }

    /// Replaces the protocol's timing after a change of the cluster options.
    pub fn set_timing(&mut self, timing: ProtocolTiming) {
        self.timing = timing;
    }

    /// Returns this node's knowledge of cluster epochs.
    pub fn epochs(&self) -> &EpochTracker {
        &self.epochs
    }

    /// Records the recovery that started this node's epoch.
    pub fn set_epoch_origin(&mut self, now: BootTime, origin: EpochOrigin) {
        self.epochs.set_origin(now, origin);
    }

    /// Updates the replicated facts that determine whether epoch notices can be overruled.
    pub fn set_epoch_context(&mut self, context: EpochContext) {
        let may_overrule = context.may_overrule && overrules_foreign_epochs(self.mutations);
        self.epochs.set_context(EpochContext { may_overrule, ..context });
    }

    /// Handles an authenticated epoch notice, however it arrived. Returns the rebuttal to send back if its epoch is
    /// overruled.
    pub fn receive_notice(&mut self, now: BootTime, notice: EpochNotice) -> Option<EpochNotice> {
        let last_heartbeat = |node| last_heartbeat(&self.peers, node);
        self.epochs.receive(
            now,
            notice,
            &PeerHeartbeatEvidence { lease: self.timing.lease, last_heartbeat: &last_heartbeat },
        )
    }

    /// Returns the notice of the epoch that superseded this node, or else of its own.
    pub fn newest_notice(&self, now: BootTime) -> EpochNotice {
        let superseding = self.epochs.superseding_notice(now, self.has_stopped());
        superseding.unwrap_or_else(|| self.epochs.own_notice(now, self.has_stopped()))
    }

    /// Returns how long the cluster has kept quorum, or `None` if this node has not seen a quorum recently.
    pub fn quorum_age(&self, now: BootTime) -> Option<Duration> {
        self.epochs.quorum_age(now, self.timing.lease)
    }

    fn has_stopped(&self) -> bool {
        self.lease_intent.report.state == NodeState::Failed
    }

    fn notice_heartbeat(&mut self, now: BootTime, notice: EpochNotice) -> Heartbeat {
        Heartbeat {
            cluster_generation: notice.epoch,
            epoch_details: notice.details,
            ..self.build_heartbeat(now, None, true)
        }
    }

    fn tick_epochs(&mut self, now: BootTime) {
        let last_heartbeat = |node| last_heartbeat(&self.peers, node);
        let lease = self.timing.lease;
        let is_reachable = |node| node == self.me || last_heartbeat(node).is_some_and(|sent| now.since(sent) <= lease);
        let voters = &self.lease_intent.voter_sets;
        let has_quorum = !voters.is_empty() && majority_of_every(voters, is_reachable);
        self.epochs.tick(now, has_quorum, &PeerHeartbeatEvidence { lease, last_heartbeat: &last_heartbeat });
    }

    /// Replaces the active mutations. The simulator uses this to disable a rule and verify that a checker notices.
    pub fn set_mutations(&mut self, mutations: Mutations) {
        self.mutations = mutations;
    }

    /// Applies the control loop's new lease intent. Returns the heartbeats to send immediately if the report or the
    /// lease request changed.
    pub fn set_lease_intent(&mut self, now: BootTime, stance: LeaseIntent) -> Vec<(NodeId, Heartbeat)> {
        let is_news = stance.report != self.lease_intent.report || stance.requests != self.lease_intent.requests;
        if stance.requests != self.lease_intent.requests {
            // A lease of another generation does not count for this one.
            self.lease = self.lease.filter(|(generation, _)| Some(*generation) == stance.requests);
        }
        self.lease_intent = stance;
        self.refresh_lease(now);
        if is_news { self.build_round(now, None) } else { Vec::new() }
    }

    /// Replaces the freshness of this node's data, which the next heartbeats carry.
    pub fn set_freshness(&mut self, own: Option<Freshness>) {
        self.freshness = own;
    }

    /// Returns the freshness of each node for which it is known, including this one.
    pub fn freshness(&self) -> BTreeMap<NodeId, Freshness> {
        let of_peers = self.peers.iter().map(|(node, peer)| (*node, peer.freshness));
        of_peers.chain([(self.me, self.freshness)]).filter_map(|(node, known)| Some((node, known?))).collect()
    }

    /// Returns the time at which [`tick`](Self::tick) must next be called.
    pub fn next_tick(&self) -> BootTime {
        self.next_round
    }

    /// Returns the next round of heartbeats to send, or nothing if it is not due yet.
    pub fn tick(&mut self, now: BootTime) -> Vec<(NodeId, Heartbeat)> {
        if now < self.next_round {
            return Vec::new();
        }
        self.build_round(now, None)
    }

    /// Returns an extra heartbeat for `peer` outside the regular rounds, or `None` if the peer is unknown.
    pub fn heartbeat_to(&mut self, now: BootTime, peer: NodeId) -> Option<Heartbeat> {
        let newest = self.peers.get(&peer)?.newest;
        Some(self.build_heartbeat(now, newest.map(HeartbeatEcho::without_grant), false))
    }

    /// Builds a heartbeat for a member that a recovery excluded. It announces this node's epoch and expects no reply.
    pub fn heartbeat_for_excluded_member(&mut self, now: BootTime) -> Heartbeat {
        self.build_heartbeat(now, None, true)
    }

    /// Processes a received heartbeat whose sender the transport has authenticated as `from`.
    pub fn receive(&mut self, now: BootTime, from: NodeId, mut datagram: Heartbeat) -> HeartbeatOutcome {
        datagram.report.replica = datagram.replica;
        let mut received = HeartbeatOutcome::default();
        let (own, changes) = (self.epochs.own(), self.epochs.change_count());
        let notice = EpochNotice { epoch: datagram.cluster_generation, details: datagram.epoch_details };
        let rebuttal = self.receive_notice(now, notice);
        if notice.epoch != own {
            received.wakes_control_loop = self.epochs.change_count() != changes;
            received.rebuttal = rebuttal.map(|rebuttal| self.notice_heartbeat(now, rebuttal));
            if own.supersedes(notice.epoch) && !datagram.is_reply {
                // A stale member may have no other way to learn of this epoch.
                let told = self.build_heartbeat(now, None, true);
                received.replies.push((from, told));
            }
            return received;
        }
        let is_relayed = !datagram.is_reply && relays_newer_epoch(self.mutations);
        if let Some(newer) = self.epochs.superseding_notice(now, self.has_stopped()).filter(|_| is_relayed) {
            // The sender may have no other way to learn of the newer epoch, and may still be part of a majority.
            let told = self.notice_heartbeat(now, newer);
            received.replies.push((from, told));
        }
        let proved_at = datagram.echo.and_then(|echo| self.send_time_of(&echo));
        let willing = datagram.report.grants;
        let Some(peer) = self.peers.get_mut(&from) else { return received };
        if datagram.from != from {
            return received;
        }
        let mut is_replayed = false;
        if let Some((boot, incarnation, sequence)) = peer.newest {
            let is_same_start = (boot, incarnation) == (datagram.boot, datagram.incarnation);
            is_replayed = is_same_start && datagram.sequence <= sequence;
            if is_replayed && ignores_replays(self.mutations) {
                return received;
            }
        }
        // If a cloned machine runs a second daemon of the same node, keep echoing the one that receives this node's
        // heartbeats.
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
                received.wakes_control_loop = peer
                    .view
                    .as_ref()
                    .is_none_or(|view| view.report != datagram.report || !view.is_fresh(now, &self.timing));
                peer.view = Some(PeerView { report: datagram.report, proved_at });
                peer.freshness = datagram.freshness.and_then(|report| Freshness::from_report(report, proved_at));
            }
            if let Some(age) = datagram.quorum_age.filter(|_| now.since(proved_at) <= self.timing.lease) {
                self.epochs.adopt_quorum_age(now, age, self.timing.lease);
            }
        }
        if let (Some(HeartbeatEcho { grants: Some(granted), .. }), Some(mut stamp)) = (datagram.echo, proved_at)
            && Some(granted.generation) == self.lease_intent.requests
        {
            if !lease_runs_from_send_time(self.mutations) || is_replayed {
                stamp = now;
            }
            // Never accept a longer lease than was requested.
            let end = stamp + granted.span.min(self.timing.lease);
            let newest = peer.granted.filter(|(generation, _)| *generation == granted.generation);
            if newest.is_none_or(|(_, before)| before < end) {
                peer.granted = Some((granted.generation, end));
                let before = self.lease;
                self.refresh_lease(now);
                if self.lease != before {
                    received.lease = self.lease;
                    received.wakes_control_loop |= before.is_none_or(|(_, end)| end < now);
                }
            }
        }
        if !datagram.is_reply && self.is_grant_outstanding(from, willing, now) {
            // The earlier request arrived before the peer could grant it. Repeat it now instead of waiting for the next
            // round.
            let echo = self.peers.get(&from).and_then(|peer| peer.newest).map(HeartbeatEcho::without_grant);
            let asking = self.build_heartbeat(now, echo, false);
            received.replies.push((from, asking));
        }
        if !datagram.is_reply {
            let accepts_stale = !refuses_older_generations(self.mutations);
            let is_granted = |asked: &LeaseSpec| {
                let is_same = |granted: (NodeId, Generation)| {
                    granted == (from, asked.generation) || (accepts_stale && asked.generation < granted.1)
                };
                now <= self.lease_intent.grants_until && self.lease_intent.grants.is_some_and(is_same)
            };
            // Ignore old requests. Otherwise a recorded heartbeat would delay failover for as long as it is replayed.
            let is_of_now = proved_at.is_some_and(|proved_at| now.since(proved_at) <= self.timing.lease);
            let grants = datagram.asks.filter(|_| is_of_now).filter(is_granted);
            let grants =
                grants.map(|asked| LeaseSpec { span: asked.span.min(self.lease_intent.max_grant_duration), ..asked });
            if let Some(granted) = grants {
                self.promise_end = self.promise_end.max(now + ProtocolTiming::promise_for_lease(granted.span));
            }
            if datagram.asks.is_some() {
                let echo = HeartbeatEcho {
                    boot: datagram.boot,
                    incarnation: datagram.incarnation,
                    sequence: datagram.sequence,
                    grants,
                };
                let reply = self.build_heartbeat(now, Some(echo), true);
                received.replies.push((from, reply));
            }
        }
        received
    }

    /// Adds the next round of heartbeats to `received.replies` if it is due soon, since a heartbeat from `from` has
    /// already woken this node. A pending reply is merged into the round.
    ///
    /// This aligns the rounds of all nodes, so that each wakes the others once per interval instead of twice. A window
    /// of half an interval aligns any two nodes, and bounds how much a slow network can speed up the rounds.
    pub fn align_round(&mut self, now: BootTime, from: NodeId, received: &mut HeartbeatOutcome) {
        if self.next_round.since(now) > self.timing.heartbeat_interval / 2 {
            return;
        }
        let newest = self.peers.get(&from).and_then(|peer| peer.newest);
        let answers_newest = |echo: &HeartbeatEcho| newest == Some((echo.boot, echo.incarnation, echo.sequence));
        let answer =
            received.replies.pop_if(|(_, reply)| reply.is_reply && reply.echo.as_ref().is_some_and(answers_newest));
        let answer = answer.and_then(|(_, reply)| reply.echo).map(|echo| (from, echo));
        received.replies.extend(self.build_round(now, answer));
    }

    /// Returns a snapshot of the heartbeat state for the control loop.
    pub fn view(&self) -> HeartbeatView {
        let known = |(node, peer): (&NodeId, &PeerHeartbeatState)| peer.view.clone().map(|view| (*node, view));
        HeartbeatView {
            lease: self.lease,
            promise_end: self.promise_end,
            max_grant_duration: self.lease_intent.max_grant_duration,
            peers: self.peers.iter().filter_map(known).collect(),
            arrived: self.peers.iter().map(|(node, peer)| (*node, peer.arrived_at)).collect(),
        }
    }

    /// Returns the time until which this node has promised to support no other active node.
    pub fn promise_end(&self) -> BootTime {
        self.promise_end
    }

    /// Returns the generation and expiry of this node's lease, if it has one.
    pub fn current_lease(&self) -> Option<(Generation, BootTime)> {
        self.lease
    }

    /// Returns the generation whose lease this node requests at `now`, or `None` if the control loop has not renewed
    /// the intent in time (L3).
    fn requested_generation(&self, now: BootTime) -> Option<Generation> {
        self.lease_intent.requests.filter(|_| now <= self.lease_intent.requests_until)
    }

    /// Returns whether `peer` reports that it would grant the requested lease but has not granted it yet.
    fn is_grant_outstanding(&self, peer: NodeId, willing: Generation, now: BootTime) -> bool {
        let granted = self.peers.get(&peer).and_then(|peer| peer.granted);
        self.requested_generation(now) == Some(willing) && granted.is_none_or(|(generation, _)| generation != willing)
    }

    /// Returns one heartbeat for each peer. The echo in `answer` is attached to the heartbeat for its peer.
    fn build_round(&mut self, now: BootTime, answer: Option<(NodeId, HeartbeatEcho)>) -> Vec<(NodeId, Heartbeat)> {
        self.next_round = now + self.timing.heartbeat_interval;
        self.tick_epochs(now);
        let peers: Vec<_> = self.peers.iter().map(|(node, peer)| (*node, peer.newest)).collect();
        let round = peers.into_iter().map(|(node, newest)| {
            let answer = answer.filter(|(to, _)| *to == node).map(|(_, echo)| echo);
            (node, self.build_heartbeat(now, answer.or(newest.map(HeartbeatEcho::without_grant)), false))
        });
        let round = round.collect();
        // A single voter needs no acknowledgement, only its own heartbeat.
        self.refresh_lease(now);
        round
    }

    fn build_heartbeat(&mut self, now: BootTime, echo: Option<HeartbeatEcho>, is_reply: bool) -> Heartbeat {
        self.sequence += 1;
        self.send_times.push_back(now);
        if self.send_times.len() > SEND_TIMES_KEPT {
            self.send_times.pop_front();
        }
        let mut report = self.lease_intent.report.clone();
        report.hears = self.reachable_peers(now);
        let own = self.epochs.own_notice(now, self.has_stopped());
        Heartbeat {
            cluster_generation: own.epoch,
            epoch_details: own.details,
            quorum_age: self.quorum_age(now),
            freshness: self.freshness.map(|own| own.report(now)),
            replica: report.replica,
            from: self.me,
            boot: self.boot,
            incarnation: self.incarnation,
            sequence: self.sequence,
            // A reply requests no lease, because replies are not answered.
            asks: self
                .requested_generation(now)
                .filter(|_| !is_reply)
                .map(|generation| LeaseSpec { generation, span: self.timing.lease }),
            is_reply,
            echo,
            report,
        }
    }

    fn reachable_peers(&self, now: BootTime) -> BTreeSet<NodeId> {
        let fresh = |peer: &PeerHeartbeatState| peer.view.as_ref().is_some_and(|view| view.is_fresh(now, &self.timing));
        self.peers.iter().filter(|(_, peer)| fresh(peer)).map(|(node, _)| *node).collect()
    }

    /// Returns the send time of the echoed heartbeat, if this daemon incarnation sent it and still remembers it.
    fn send_time_of(&self, echo: &HeartbeatEcho) -> Option<BootTime> {
        if (echo.boot, echo.incarnation) != (self.boot, self.incarnation) || echo.sequence > self.sequence {
            return self.send_times.back().copied().filter(|_| !ignores_unknown_echoes(self.mutations));
        }
        let back = usize::try_from(self.sequence - echo.sequence).ok()?;
        let index = self.send_times.len().checked_sub(back + 1)?;
        self.send_times.get(index).copied()
    }

    /// Updates the lease's expiry to the latest time granted by a majority of every voter set. Each grant runs from the
    /// send time of its request (L1).
    fn refresh_lease(&mut self, now: BootTime) {
        let Some(generation) = self.lease_intent.requests else {
            self.lease = None;
            return;
        };
        let end_of = |node: &NodeId| {
            if *node == self.me {
                return self.requested_generation(now).map(|_| now + self.timing.lease);
            }
            let granted = self.peers.get(node).and_then(|peer| peer.granted);
            granted.filter(|(granted, _)| *granted == generation).map(|(_, end)| end)
        };
        let latest_of = |set: &BTreeSet<NodeId>| {
            let mut ends: Vec<BootTime> = set.iter().filter_map(end_of).collect();
            ends.sort_unstable_by(|a, b| b.cmp(a));
            ends.get(majority_of(set.len()) - 1).copied()
        };
        let latest = self.lease_intent.voter_sets.iter().map(latest_of).collect::<Option<Vec<_>>>();
        let Some(end) = latest.and_then(|ends| ends.into_iter().min()) else { return };
        if self.lease.is_none_or(|(held, before)| held != generation || before < end) {
            self.lease = Some((generation, end));
        }
    }
}

/// Returns whether an epoch that a clone or a removed node started is overruled instead of obeyed (L26). Always true
/// unless a test enables a deliberate bug.
fn overrules_foreign_epochs(mutations: Mutations) -> bool {
    !mutations.is_active(Mutation::NeverOverrule)
}

/// Returns whether a superseded node reports the newer epoch to peers that still contact it (L26). Always true unless a
/// test enables a deliberate bug.
fn relays_newer_epoch(mutations: Mutations) -> bool {
    !mutations.is_active(Mutation::TellNobodyOfLife)
}

/// Returns whether a replayed heartbeat is ignored, so that an acknowledgement counts only once (L1). Always true
/// unless a test enables a deliberate bug.
fn ignores_replays(mutations: Mutations) -> bool {
    !mutations.is_active(Mutation::CountReplayed)
}

/// Returns whether a lease runs from its request's send time, not from the acknowledgement's arrival (L1). Always true
/// unless a test enables a deliberate bug.
fn lease_runs_from_send_time(mutations: Mutations) -> bool {
    !mutations.is_active(Mutation::LeaseFromArrival)
}

/// Returns whether a lease request for an older generation than the granted one is refused (L5). Always true unless a
/// test enables a deliberate bug.
fn refuses_older_generations(mutations: Mutations) -> bool {
    !mutations.is_active(Mutation::AcceptStale)
}

/// Returns whether the echo of a heartbeat that this daemon never sent is ignored (L1). Always true unless a test
/// enables a deliberate bug.
fn ignores_unknown_echoes(mutations: Mutations) -> bool {
    !mutations.is_active(Mutation::CountForged)
}

#[cfg(test)]
mod tests;
