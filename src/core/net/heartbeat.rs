//! UDP heartbeats between nodes, on dedicated threads that wait only for the network and the next round.
//!
//! [`ha::pulse::HeartbeatState`](hasup_ha::heartbeat::HeartbeatState) decides what to send and what a received heartbeat
//! means. This module adds the sockets, encryption and the path to the guard, which learns of a lease extension before
//! anything else does.
//!
//! There is deliberately no disk access, PostgreSQL or async runtime here. The control loop holds the state lock for
//! microseconds to set a new lease intent, never across a wait. Each heartbeat goes to every known address of the peer,
//! so that one failed switch port is harmless; duplicates are recognized by sequence number.

mod encryption;
mod loss;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use hasup_base::codec;
use hasup_base::sys::clock::boot_now;
use hasup_base::types::{BootId, BootTime, ClusterEpoch, DaemonIncarnation, Generation, NodeId};
use hasup_ha::epoch::{EpochContext, EpochNotice, EpochOrigin, EpochTracker};
use hasup_ha::freshness::Freshness;
use hasup_ha::heartbeat::{Heartbeat, HeartbeatOutcome, HeartbeatState, HeartbeatView, LeaseIntent};
use hasup_ha::timing::ProtocolTiming;
use parking_lot::Mutex;
use rustix::process::Pid;
use rustix::thread::gettid;
use serde::{Deserialize, Serialize};

use self::encryption::HeartbeatCipher;
pub use self::encryption::HeartbeatPrivateKey;
pub use self::loss::DatagramCounts;

/// Size of the receive buffer, larger than any heartbeat. In a five-node cluster, a heartbeat fits in one Ethernet
/// frame.
const DATAGRAM_BYTES_MAX: usize = 8192;

/// This node's identity, key, timing and listen addresses for the heartbeat threads.
pub struct HeartbeatConfig {
    /// This node's id.
    pub me: NodeId,
    /// The cluster id, which is an input to key derivation.
    pub cluster_id: String,
    /// The cluster epoch.
    pub cluster_generation: ClusterEpoch,
    /// The machine's current boot id.
    pub boot: BootId,
    /// The daemon incarnation, which changes with each start.
    pub incarnation: DaemonIncarnation,
    /// The private key that matches the public key in this node's member record.
    pub secret: HeartbeatPrivateKey,
    /// The cluster's lease and heartbeat durations.
    pub timing: ProtocolTiming,
    /// The addresses of the peer port on which to listen.
    pub listen: Vec<SocketAddr>,
}

/// The id, public key and addresses of a node with which heartbeats are exchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatPeer {
    pub id: NodeId,
    /// The public key in the peer's member record.
    pub key: [u8; 32],
    /// The addresses on which the peer listens.
    pub addresses: Vec<SocketAddr>,
}

/// A callback for each lease extension, invoked on the thread that observed it.
type LeaseExtendedCallback = Box<dyn Fn(Generation, BootTime) + Send + Sync>;
/// A callback that wakes the control loop when a heartbeat brings a relevant change, invoked on the receiving thread.
type PeerChangeCallback = Box<dyn Fn() + Send + Sync>;

/// A UDP socket and its address family.
struct BoundUdpSocket {
    socket: UdpSocket,
    is_ipv4: bool,
}

impl BoundUdpSocket {
    fn new(address: &SocketAddr) -> io::Result<Self> {
        Ok(Self { socket: UdpSocket::bind(address)?, is_ipv4: address.is_ipv4() })
    }
}

struct HeartbeatTransport {
    core: Mutex<HeartbeatState>,
    sealer: Mutex<HeartbeatCipher>,
    addresses: Mutex<BTreeMap<NodeId, Vec<SocketAddr>>>,
    /// Stale members from an earlier cluster epoch. They are notified of the new epoch, and their heartbeats are
    /// otherwise ignored.
    stale_members: Mutex<BTreeSet<NodeId>>,
    /// The stale members whose datagrams have no effect.
    distrusted: Mutex<BTreeSet<NodeId>>,
    /// For each peer, the send time of the newest heartbeat that it acknowledged over UDP. Initially the time at which
    /// it became a peer.
    last_acknowledged: Mutex<BTreeMap<NodeId, BootTime>>,
    sockets: Vec<BoundUdpSocket>,
    /// Send-only sockets for address families on which this node does not listen. Peers reply to the listen addresses.
    senders: Vec<BoundUdpSocket>,
    on_news: PeerChangeCallback,
    on_lease: LeaseExtendedCallback,
    /// The time of the last contact with each member that a recovery excluded.
    stale_member_contact: Mutex<BTreeMap<NodeId, BootTime>>,
    /// The source address of each peer's last notice of another epoch, if it is not an address of its member record.
    notice_sources: Mutex<BTreeMap<NodeId, SocketAddr>>,
    /// The value of [`EpochTracker::change_count`] that `on_news` was last called for.
    epoch_changes: AtomicU64,
    is_stopped: AtomicBool,
}

/// A handle to the node's heartbeat threads, which run until [`stop`](Self::stop) is called. Cheap to
/// clone.
#[derive(Clone)]
pub struct HeartbeatService {
    shared: Arc<HeartbeatTransport>,
    thread_ids: Arc<[Pid]>,
}

impl HeartbeatService {
    /// Binds the UDP sockets and starts a thread for each. The first thread also sends the periodic heartbeats.
    ///
    /// `promised` is the longest lease that this node may have acknowledged before. `on_lease` is called for every
    /// lease extension, and `on_news` when a heartbeat brings a relevant change. Both run on a heartbeat thread and
    /// must not block.
    ///
    /// # Errors
    ///
    /// Fails if an address cannot be bound or a thread cannot be started.
    pub fn start(
        config: HeartbeatConfig,
        promised: Duration,
        on_lease: impl Fn(Generation, BootTime) + Send + Sync + 'static,
        on_news: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let sockets = config.listen.iter().map(BoundUdpSocket::new).collect::<io::Result<Vec<_>>>()?;
        let any: [SocketAddr; 2] = [(Ipv4Addr::UNSPECIFIED, 0).into(), (Ipv6Addr::UNSPECIFIED, 0).into()];
        let is_missing = |any: &SocketAddr| !config.listen.iter().any(|address| address.is_ipv4() == any.is_ipv4());
        // Ignore a bind failure: a machine without that address family has no peers in it.
        let senders =
            any.iter().filter(|any| is_missing(any)).filter_map(|any| BoundUdpSocket::new(any).ok()).collect();
        let core = HeartbeatState::new(
            config.me,
            config.cluster_generation,
            config.boot,
            config.incarnation,
            config.timing,
            promised,
            boot_now(),
        );
        let shared = Arc::new(HeartbeatTransport {
            core: Mutex::new(core),
            sealer: Mutex::new(HeartbeatCipher::new(config.me, &config.cluster_id, config.secret)),
            addresses: Mutex::new(BTreeMap::new()),
            stale_members: Mutex::default(),
            distrusted: Mutex::default(),
            last_acknowledged: Mutex::new(BTreeMap::new()),
            sockets,
            senders,
            on_news: Box::new(on_news),
            on_lease: Box::new(on_lease),
            stale_member_contact: Mutex::default(),
            notice_sources: Mutex::default(),
            epoch_changes: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
        });
        let (started, ids) = channel();
        for index in 0..shared.sockets.len() {
            let shared = Arc::clone(&shared);
            let started = started.clone();
            std::thread::Builder::new().name(format!("pulse-{index}")).spawn(move || {
                // Only the thread itself knows its id. If the receiver is gone, the id is not needed.
                let _ = started.send(gettid());
                drop(started);
                shared.run(index);
            })?;
        }
        drop(started);
        Ok(Self { shared, thread_ids: ids.iter().collect() })
    }

    /// Returns the ids of the heartbeat threads, so that their scheduling priority can be raised.
    pub fn thread_ids(&self) -> Arc<[Pid]> {
        Arc::clone(&self.thread_ids)
    }

    /// Replaces the set of peers. Heartbeats from any other node are ignored.
    pub fn set_peers(&self, peers: &[HeartbeatPeer]) {
        self.set_members(peers, &[]);
    }

    /// Ignores the datagrams of the stale members `nodes`, which still get epoch notices.
    pub fn distrust(&self, nodes: BTreeSet<NodeId>) {
        *self.shared.distrusted.lock() = nodes;
    }

    /// Replaces the set of peers and the set of stale members that a recovery excluded. Every heartbeat from a stale
    /// member is answered with an epoch notice.
    pub fn set_members(&self, peers: &[HeartbeatPeer], former: &[HeartbeatPeer]) {
        let all = || peers.iter().chain(former);
        self.shared.sealer.lock().set_peers(all().map(|peer| (peer.id, peer.key)));
        *self.shared.addresses.lock() = all().map(|peer| (peer.id, peer.addresses.clone())).collect();
        *self.shared.stale_members.lock() = former.iter().map(|peer| peer.id).collect();
        let ids: BTreeSet<NodeId> = peers.iter().map(|peer| peer.id).collect();
        self.shared.core.lock().set_peers(&ids);
        let mut answered = self.shared.last_acknowledged.lock();
        answered.retain(|node, _| ids.contains(node));
        for node in ids {
            answered.entry(node).or_insert_with(boot_now);
        }
    }

    /// Returns an encrypted heartbeat for each peer that has acknowledged no UDP heartbeat for `span`, to be sent over
    /// another transport.
    pub fn build_fallback_heartbeats(&self, span: Duration) -> Vec<(NodeId, Vec<u8>)> {
        let now = boot_now();
        let answered = self.shared.last_acknowledged.lock().clone();
        let silent = answered.into_iter().filter(|(_, at)| now.since(*at) > span);
        let pulse = |(node, _)| Some((node, self.shared.core.lock().heartbeat_to(now, node)?));
        silent.filter_map(pulse).filter_map(|(node, pulse)| Some((node, self.shared.encrypt(node, &pulse)?))).collect()
    }

    /// Returns whether `node` has acknowledged over UDP a heartbeat that was sent at or after `sent_at`.
    pub fn has_responded_over_udp(&self, node: NodeId, sent_at: BootTime) -> bool {
        self.shared.last_acknowledged.lock().get(&node).is_some_and(|at| *at >= sent_at)
    }

    /// Sends an epoch notice over UDP to each stale member. Also returns the encrypted notices, to be sent over another
    /// transport.
    pub fn notify_stale_members(&self) -> Vec<(NodeId, Vec<u8>)> {
        let former = self.shared.stale_members.lock().clone();
        let farewell = |node| (node, self.shared.core.lock().heartbeat_for_excluded_member(boot_now()));
        let told: Vec<_> = former.into_iter().map(farewell).collect();
        let sealed = told.iter().filter_map(|(node, told)| Some((*node, self.shared.encrypt(*node, told)?))).collect();
        self.shared.send(told);
        sealed
    }

    /// Handles a heartbeat that arrived over a transport other than UDP. Returns the encrypted replies to send back the
    /// same way.
    pub fn handle_fallback_packet(&self, packet: &[u8]) -> Vec<Vec<u8>> {
        let Some((from, received)) = self.shared.receive(packet, None) else { return Vec::new() };
        let answers = received.replies.iter().filter(|(to, _)| *to == from).map(|(_, answer)| answer);
        answers.chain(&received.rebuttal).filter_map(|answer| self.shared.encrypt(from, answer)).collect()
    }

    /// Replaces the lease and heartbeat durations.
    pub fn set_timing(&self, timing: ProtocolTiming) {
        self.shared.core.lock().set_timing(timing);
    }

    /// Applies the control loop's lease intent, which is in effect on return. Changes are sent to the peers
    /// immediately.
    pub fn set_lease_intent(&self, stance: LeaseIntent) {
        let (datagrams, lease) = {
            let mut core = self.shared.core.lock();
            let before = core.current_lease();
            let datagrams = core.set_lease_intent(boot_now(), stance);
            let after = core.current_lease();
            (datagrams, after.filter(|_| after != before))
        };
        if let Some((generation, end)) = lease {
            (self.shared.on_lease)(generation, end);
        }
        self.shared.send(datagrams);
    }

    /// Replaces the freshness of this node's data, which the next heartbeats carry.
    pub fn set_freshness(&self, own: Option<Freshness>) {
        self.shared.core.lock().set_freshness(own);
    }

    /// Returns the freshness of each node for which it is known, including this one.
    pub fn freshness(&self) -> BTreeMap<NodeId, Freshness> {
        self.shared.core.lock().freshness()
    }

    /// Returns a snapshot of the lease, the lease promise and the peers.
    pub fn view(&self) -> HeartbeatView {
        self.shared.core.lock().view()
    }

    /// Returns the boot and the incarnation of the daemon that sent the newest heartbeat of `node`.
    pub fn daemon_of(&self, node: NodeId) -> Option<(BootId, DaemonIncarnation)> {
        self.shared.core.lock().daemon_of(node)
    }

    /// Returns the totals of the heartbeats that `node` has sent to this node over UDP. They stay zero for a release
    /// before 0.24.0.
    pub fn datagram_counts(&self, node: NodeId) -> DatagramCounts {
        self.shared.sealer.lock().datagram_counts(node)
    }

    /// Returns when this node's promise to grant the lease to no other node expires.
    pub fn promise_end(&self) -> BootTime {
        self.shared.core.lock().promise_end()
    }

    /// Returns the cluster epoch that has superseded this node's epoch, if it has learned of one (L26).
    pub fn superseding_epoch(&self) -> Option<ClusterEpoch> {
        self.epochs(EpochTracker::superseded_by)
    }

    /// Reads this node's knowledge of cluster epochs. `read` runs under the lock of the heartbeats and must not wait.
    pub fn epochs<T>(&self, read: impl FnOnce(&EpochTracker) -> T) -> T {
        read(self.shared.core.lock().epochs())
    }

    /// Handles an epoch notice that the caller has authenticated. Returns the rebuttal to send back if its epoch is
    /// overruled.
    pub fn receive_notice(&self, notice: EpochNotice) -> Option<EpochNotice> {
        let rebuttal = self.shared.core.lock().receive_notice(boot_now(), notice);
        self.shared.report_epoch_changes();
        rebuttal
    }

    /// Returns the epoch notice to send to other nodes: that of the epoch that superseded this node's epoch, or else
    /// that of its own.
    pub fn newest_notice(&self) -> EpochNotice {
        self.shared.core.lock().newest_notice(boot_now())
    }

    /// Returns for how long the cluster has had quorum without interruption, or `None` if this node has not seen a
    /// quorum recently.
    pub fn quorum_age(&self) -> Option<Duration> {
        self.shared.core.lock().quorum_age(boot_now())
    }

    /// Records the recovery that started this node's epoch.
    pub fn set_epoch_origin(&self, origin: EpochOrigin) {
        self.shared.core.lock().set_epoch_origin(boot_now(), origin);
    }

    /// Passes the facts from the replicated store that determine whether an epoch notice is obeyed or rebutted to the
    /// epoch tracker.
    pub fn set_epoch_context(&self, context: EpochContext) {
        self.shared.core.lock().set_epoch_context(context);
        self.shared.report_epoch_changes();
    }

    /// Returns the source address of the last notice of another epoch that `node` sent from an address outside its
    /// member record, if any.
    pub fn epoch_notice_source_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.shared.notice_sources.lock().get(&node).copied()
    }

    /// Records that `node`, which a recovery excluded, has just responded by other means than a heartbeat.
    pub fn record_excluded_member_contact(&self, node: NodeId) {
        self.shared.stale_member_contact.lock().insert(node, boot_now());
    }

    /// Returns when `node`, which a recovery excluded, was last in contact.
    pub fn last_excluded_member_contact(&self, node: NodeId) -> Option<BootTime> {
        self.shared.stale_member_contact.lock().get(&node).copied()
    }

    /// Stops the heartbeat threads within one round.
    pub fn stop(&self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl HeartbeatTransport {
    fn run(&self, index: usize) {
        let is_first = index == 0;
        let socket = &self.sockets[index].socket;
        let mut buffer = [0_u8; DATAGRAM_BYTES_MAX];
        while !self.is_stopped.load(Ordering::Relaxed) {
            if is_first {
                self.send_round();
            }
            let wait = if is_first { self.until_next_round() } else { Duration::from_millis(200) };
            // A zero timeout would mean no timeout.
            if socket.set_read_timeout(Some(wait.max(Duration::from_micros(100)))).is_err() {
                return;
            }
            match socket.recv_from(&mut buffer) {
                Ok((length, source)) => {
                    self.handle_datagram(&buffer[..length], source, |packet| drop(socket.send_to(packet, source)))
                }
                // A timeout, or an ICMP error from an earlier send. The next round shows whether the peer is reachable.
                Err(error) if error.kind() != io::ErrorKind::InvalidInput => {}
                Err(error) => {
                    tracing::error!(%error, "the UDP socket for heartbeats failed; other nodes cannot reach this one \
                        until hasup is restarted");
                    return;
                }
            }
        }
    }

    fn until_next_round(&self) -> Duration {
        let next = self.core.lock().next_tick();
        next.since(boot_now())
    }

    fn send_round(&self) {
        let (datagrams, lease) = {
            let mut core = self.core.lock();
            let before = core.current_lease();
            let datagrams = core.tick(boot_now());
            (datagrams, core.current_lease().filter(|lease| Some(*lease) != before))
        };
        if let Some((generation, end)) = lease {
            (self.on_lease)(generation, end);
        }
        self.send(datagrams);
        self.report_epoch_changes();
    }

    /// Handles a UDP heartbeat and sends the replies. `send_back` sends a packet to the datagram's source address.
    fn handle_datagram(&self, packet: &[u8], source: SocketAddr, send_back: impl FnOnce(&[u8])) {
        let Some((from, mut received)) = self.receive(packet, Some(source)) else { return };
        if let Some(rebuttal) = received.rebuttal.as_ref().and_then(|rebuttal| self.encrypt(from, rebuttal)) {
            send_back(&rebuttal);
        }
        let extended = {
            let mut core = self.core.lock();
            let before = core.current_lease();
            core.align_round(boot_now(), from, &mut received);
            core.current_lease().filter(|lease| Some(*lease) != before)
        };
        if let Some((generation, end)) = extended {
            (self.on_lease)(generation, end);
        }
        if let (Some(proved_at), Some(answered)) = (received.proved_at, self.last_acknowledged.lock().get_mut(&from)) {
            *answered = proved_at.max(*answered);
        }
        self.send(received.replies);
    }

    /// Decrypts and processes a heartbeat. Returns the sender and the result, whose replies the caller must send.
    fn receive(&self, packet: &[u8], source: Option<SocketAddr>) -> Option<(NodeId, HeartbeatOutcome)> {
        let (from, plain) = self.sealer.lock().decrypt(packet)?;
        let (datagram, _) = codec::decode_prefix::<Heartbeat>(&plain).ok()?;
        let is_notice = datagram.cluster_generation != self.core.lock().epochs().own();
        if let Some(source) = source.filter(|_| is_notice)
            && !self.addresses.lock().get(&from).is_some_and(|known| known.contains(&source))
        {
            self.notice_sources.lock().insert(from, source);
        }
        if self.distrusted.lock().contains(&from) {
            return None;
        }
        let received = self.core.lock().receive(boot_now(), from, datagram);
        if let Some((generation, end)) = received.lease {
            (self.on_lease)(generation, end);
        }
        if self.stale_members.lock().contains(&from) {
            self.stale_member_contact.lock().insert(from, boot_now());
        }
        if received.wakes_control_loop {
            (self.on_news)();
        }
        Some((from, received))
    }

    /// Wakes the control loop if the epoch logic has decided anything since the last call.
    fn report_epoch_changes(&self) {
        let changes = self.core.lock().epochs().change_count();
        if self.epoch_changes.swap(changes, Ordering::Relaxed) != changes {
            (self.on_news)();
        }
    }

    fn encrypt(&self, to: NodeId, datagram: &Heartbeat) -> Option<Vec<u8>> {
        self.sealer.lock().encrypt(to, &codec::encode(datagram))
    }

    fn send(&self, datagrams: Vec<(NodeId, Heartbeat)>) {
        for (to, datagram) in datagrams {
            let plain = codec::encode(&datagram);
            let Some(packet) = self.sealer.lock().encrypt_datagram(to, &plain) else { continue };
            let addresses = self.addresses.lock().get(&to).cloned().unwrap_or_default();
            for address in addresses {
                // Send from every local address, because one network may be down. The receiver ignores duplicates.
                let same_family = |bound: &&BoundUdpSocket| bound.is_ipv4 == address.is_ipv4();
                for bound in self.sockets.iter().chain(&self.senders).filter(same_family) {
                    // Ignore send errors: the protocol detects an unreachable peer by its missing heartbeats.
                    let _ = bound.socket.send_to(&packet, address);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use hasup_ha::condition::NodeCondition;
    use hasup_ha::heartbeat::NodeReport;
    use hasup_ha::record::ResignReason;
    use hasup_ha::state::NodeState;
    use tokio::sync::Notify;

    use super::*;

    #[test]
    fn report_conditions_round_trip_and_unknown_ones_are_skipped() {
        let all = NodeReport { troubles: NodeCondition::ALL.into(), ..NodeReport::default() };
        let bytes = codec::encode(&all);
        assert_eq!(codec::decode::<NodeReport>(&bytes).unwrap(), all);
        // Conditions come last in a report. Overwrite the last of three with an unknown number.
        let three = NodeReport { troubles: NodeCondition::ALL[..3].iter().copied().collect(), ..NodeReport::default() };
        let mut bytes = codec::encode(&three);
        *bytes.last_mut().unwrap() = 99;
        let heard = codec::decode::<NodeReport>(&bytes).unwrap().troubles;
        assert_eq!(heard, NodeCondition::ALL[..2].iter().copied().collect());
    }

    #[test]
    fn report_states_and_reasons_round_trip_and_unknown_ones_still_decode() {
        for state in NodeState::ALL {
            for reason in ResignReason::ALL {
                let report = NodeReport { state, resign_reason: Some(reason), ..NodeReport::default() };
                assert_eq!(codec::decode::<NodeReport>(&codec::encode(&report)).unwrap(), report);
            }
        }
        // The state follows the format byte. The reason follows four generations and its `Some` tag.
        let resigned = NodeReport { resign_reason: Some(ResignReason::LeaseOver), ..NodeReport::default() };
        let mut bytes = codec::encode_as(codec::EncodingFormat::One, &resigned);
        (bytes[1], bytes[7]) = (99, 99);
        let heard = codec::decode::<NodeReport>(&bytes).unwrap();
        assert_eq!((heard.state, heard.resign_reason), (NodeState::Failed, None));
    }

    fn start_heartbeats(me: u64, secret: &HeartbeatPrivateKey) -> (HeartbeatService, Arc<Notify>) {
        start_heartbeats_at(me, secret, "127.0.0.1:0")
    }

    fn start_heartbeats_at(me: u64, secret: &HeartbeatPrivateKey, listen: &str) -> (HeartbeatService, Arc<Notify>) {
        let config = HeartbeatConfig {
            me: NodeId(me),
            cluster_id: "test".to_owned(),
            cluster_generation: ClusterEpoch(1),
            boot: BootId([1; 16]),
            incarnation: DaemonIncarnation(me),
            secret: secret.clone(),
            timing: ProtocolTiming::default(),
            listen: vec![listen.parse().expect("an address")],
        };
        let news = Arc::new(Notify::new());
        let told = Arc::clone(&news);
        let pulses = HeartbeatService::start(config, Duration::from_secs(2), |_, _| {}, move || told.notify_one());
        (pulses.expect("bind on loopback"), news)
    }

    fn wait_until(what: &str, mut is_so: impl FnMut() -> bool) {
        let deadline = boot_now() + Duration::from_secs(10);
        while !is_so() {
            assert!(boot_now() < deadline, "not within 10 s: {what}");
            std::thread::yield_now();
        }
    }

    #[test]
    fn lease_is_granted_over_udp_and_a_forged_key_is_ignored() {
        let secrets = [1, 2, 3].map(|_| HeartbeatPrivateKey::generate());
        let (one, _news) = start_heartbeats(1, &secrets[0]);
        let (two, _) = start_heartbeats(2, &secrets[1]);
        let address = |pulses: &HeartbeatService| pulses.shared.sockets[0].socket.local_addr().expect("bound");
        let peer = |id: u64, key: &HeartbeatPrivateKey, of: &HeartbeatService| HeartbeatPeer {
            id: NodeId(id),
            key: key.public_key(),
            addresses: vec![address(of)],
        };
        one.set_peers(&[peer(2, &secrets[1], &two)]);
        two.set_peers(&[peer(1, &secrets[0], &one)]);
        let voters = vec![BTreeSet::from([NodeId(1), NodeId(2)])];
        let generation = Generation(7);
        two.set_lease_intent(LeaseIntent {
            grants: Some((NodeId(1), generation)),
            grants_until: boot_now() + Duration::from_secs(60),
            max_grant_duration: Duration::from_secs(2),
            voter_sets: voters.clone(),
            ..LeaseIntent::default()
        });
        one.set_lease_intent(LeaseIntent {
            requests: Some(generation),
            requests_until: boot_now() + Duration::from_secs(60),
            voter_sets: voters,
            report: NodeReport { is_fit: true, ..NodeReport::default() },
            ..LeaseIntent::default()
        });
        wait_until("a lease", || one.view().lease.is_some_and(|(held, end)| held == generation && end > boot_now()));
        wait_until("a report", || two.view().peers.get(&NodeId(1)).is_some_and(|peer| peer.report.is_fit));

        // A node with the same id but another key is ignored, so it cannot renew the lease promise.
        let (forger, _) = start_heartbeats(1, &secrets[2]);
        forger.set_peers(&[peer(2, &secrets[1], &two)]);
        let forged = NodeReport { resigned: Generation(99), ..NodeReport::default() };
        forger.set_lease_intent(LeaseIntent { report: forged, ..LeaseIntent::default() });
        let newest = two.view().peers[&NodeId(1)].proved_at;
        wait_until("three more rounds", || {
            two.view().peers[&NodeId(1)].proved_at.since(newest) > Duration::from_millis(300)
        });
        assert_eq!(two.view().peers[&NodeId(1)].report.resigned, Generation(0));
        for pulses in [one, two, forger] {
            pulses.stop();
        }
    }

    #[test]
    fn lease_is_granted_over_the_fallback_transport() {
        let secrets = [1, 2].map(|_| HeartbeatPrivateKey::generate());
        let (one, _news) = start_heartbeats(1, &secrets[0]);
        let (two, _) = start_heartbeats(2, &secrets[1]);
        // Neither node knows the other's address, so no datagram is sent.
        one.set_peers(&[HeartbeatPeer { id: NodeId(2), key: secrets[1].public_key(), addresses: Vec::new() }]);
        two.set_peers(&[HeartbeatPeer { id: NodeId(1), key: secrets[0].public_key(), addresses: Vec::new() }]);
        let voters = vec![BTreeSet::from([NodeId(1), NodeId(2)])];
        let generation = Generation(7);
        let until = boot_now() + Duration::from_secs(60);
        two.set_lease_intent(LeaseIntent {
            grants: Some((NodeId(1), generation)),
            grants_until: until,
            max_grant_duration: Duration::from_secs(2),
            voter_sets: voters.clone(),
            ..LeaseIntent::default()
        });
        one.set_lease_intent(LeaseIntent {
            requests: Some(generation),
            requests_until: until,
            voter_sets: voters,
            ..LeaseIntent::default()
        });
        assert!(one.build_fallback_heartbeats(Duration::from_secs(60)).is_empty(), "the peer was added only just now");
        wait_until("a lease", || {
            for (here, there) in [(&one, &two), (&two, &one)] {
                for (_, pulse) in here.build_fallback_heartbeats(Duration::ZERO) {
                    there
                        .handle_fallback_packet(&pulse)
                        .iter()
                        .for_each(|answer| drop(here.handle_fallback_packet(answer)));
                }
            }
            one.view().lease.is_some_and(|(held, end)| held == generation && end > boot_now())
        });
        one.stop();
        two.stop();
    }

    #[test]
    fn heartbeats_pass_between_ipv4_and_ipv6_peers() {
        let secrets = [1, 2].map(|_| HeartbeatPrivateKey::generate());
        let (one, _news) = start_heartbeats_at(1, &secrets[0], "[::1]:0");
        let (two, _) = start_heartbeats_at(2, &secrets[1], "127.0.0.1:0");
        for (here, id, key, there) in [(&one, 2, &secrets[1], &two), (&two, 1, &secrets[0], &one)] {
            let addresses = vec![there.shared.sockets[0].socket.local_addr().expect("bound")];
            here.set_peers(&[HeartbeatPeer { id: NodeId(id), key: key.public_key(), addresses }]);
        }
        for here in [&one, &two] {
            wait_until("the other's pulse", || !here.view().peers.is_empty());
        }
        one.stop();
        two.stop();
    }

    #[test]
    fn hostile_packets_are_dropped() {
        let (pulses, _) = start_heartbeats(1, &HeartbeatPrivateKey::generate());
        for length in [0, 1, 32, 33, 48, 1500] {
            pulses.shared.handle_datagram(&vec![0xA5; length], (Ipv4Addr::LOCALHOST, 1).into(), |_| {
                panic!("a stranger gets no response")
            });
        }
        assert!(pulses.view().peers.is_empty());
        pulses.stop();
    }
}
