//! The cluster group: this node's identity and its handles to the store, Raft and the network ([`Cluster`]), with
//! membership, the Raft leader's work, the peer service, certificates and addresses.
//!
//! The group needs no database, and imports no other group.

pub(crate) mod address_change;
pub(crate) mod address_hints;
pub(crate) mod ca;
pub(crate) mod ca_rotation;
pub(crate) mod certificate;
mod clock_offsets;
pub(crate) mod errors;
pub(crate) mod event_details;
pub(crate) mod leader;
pub(crate) mod leader_link;
mod link_blame;
pub(crate) mod link_check;
mod link_health;
pub(crate) mod lost_raft_log;
pub(crate) mod major_upgrade;
pub(crate) mod membership;
pub(crate) mod notice;
pub(crate) mod operations;
mod packet_loss;
pub(crate) mod pause;
pub(crate) mod peer_service;
pub(crate) mod persistent_state;
pub(crate) mod problem_source;
pub(crate) mod receivers;
pub(crate) mod removal;
pub(crate) mod replacement;
pub(crate) mod replicas;
pub(crate) mod resolver;
pub(crate) mod sched_priority;
pub(crate) mod secret;
pub(crate) mod silence;
pub(crate) mod site;
pub(crate) mod tcp_heartbeat;
pub(crate) mod version;
pub(crate) mod views;
pub(crate) mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
pub(crate) use hasup_api::members::member_name;
use hasup_api::status::{PauseStatus, PlannedSwitchoverInfo};
use hasup_api::writes_blocked::WritesBlocked;
use hasup_base::gate::Gate;
use hasup_base::role::RoleState;
use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::sys::tasks::Tasks;
use hasup_base::types::{BootTime, ClusterEpoch, Generation, NodeId, NodeName, with_node_names};
use hasup_data_dir::persistent_state::PersistentStateFile;
use hasup_ha::assign::LeaderPlan;
use hasup_ha::capabilities::Capabilities;
use hasup_ha::heartbeat::{LeaseIntent, NodeReport};
use hasup_ha::pause::Pause;
use hasup_ha::plan::{NodePlan, NodeWaitReason};
use hasup_ha::planned_switchover::PlannedSwitchover;
use hasup_ha::readiness::{NodeObservations, Readiness};
use hasup_ha::record::{DecisionExplanation, EventKind, HistoryEvent, Member, MemberKind, OperatorGoals};
use hasup_ha::state::NodeState;
use hasup_ha::timing::ProtocolTiming;
use hasup_ha::view::RecordedAddressStatus;
use hasup_ha::why::HostEventKind;
use hasup_net::heartbeat::{HeartbeatPeer, HeartbeatService};
use hasup_net::peer::{DaemonRunId, MemberAddresses, PeerClient};
use hasup_net::tls::TlsContext;
use hasup_store::raft::Consensus;
use hasup_store::tables::{Command, ReplicatedState, StoredRecord, exclusion, releases};
use hasup_store::{Store, WriteError};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::address_change::DetectedClones;
use self::address_hints::{AddressHints, LocalEndpoint};
use self::clock_offsets::ClockOffsets;
use self::link_check::BrokenLinks;
use self::link_health::LinkHealth;
use self::membership::OwnMembership;
use self::resolver::MemberDnsCache;
use self::secret::NodeSecret;
use self::silence::MemberSilences;
use self::tcp_heartbeat::TcpHeartbeatPeers;

/// The interval for checking whether this node could run what is declared for the active role.
pub(crate) const SERVICES_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for writing an event to the cluster's history. If no Raft leader accepts it in time, the event only appears
/// in hasup's log.
const EVENT_WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a store write that an operator's request causes.
pub(crate) const STORE_WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for a store write by the Raft leader's task, whose next round waits for the write.
pub(crate) const LEADER_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const OPERATOR_REQUEST_RULE: &str = "an operator's order";
/// The state that a server of `hasup agent` logs in place of those that differ only in the active role.
pub(crate) const SERVER_STATE_NAME: &str = "server";

/// This node as a member of the cluster: its identity, and its handles to the store, Raft and the other members.
pub(crate) struct Cluster {
    pub(crate) local_node: LocalNode,
    pub(crate) secret: NodeSecret,
    pub(crate) store: Store,
    /// Direct access to Raft, for the leader's work and for peer requests.
    pub(crate) consensus: Consensus,
    pub(crate) heartbeats: HeartbeatService,
    pub(crate) persistent_state: Arc<PersistentStateFile>,
    pub(crate) network: PeerNetwork,
    pub(crate) membership: OwnMembership,
    pub(crate) silences: Arc<MemberSilences>,
    pub(crate) site: site::SiteLink,
    pub(crate) role: PublishedNodeState,
    pub(crate) signals: NodeWakeSignals,
    pub(crate) check_rounds: problem_source::CheckRounds,
    pub(crate) tasks: Tasks,
}

/// The opened resources from which a [`Cluster`] is built.
pub(crate) struct ClusterResources {
    pub(crate) secret: NodeSecret,
    pub(crate) consensus: Consensus,
    pub(crate) store: Store,
    pub(crate) heartbeats: HeartbeatService,
    pub(crate) persistent_state: PersistentStateFile,
    pub(crate) peers: PeerClient,
    pub(crate) tls: Arc<TlsContext>,
    /// The channel that publishes the role state to the other components.
    pub(crate) published_role: watch::Sender<RoleState>,
    /// Notified when an input of the control loop has changed.
    pub(crate) wake_control_loop: Arc<Notify>,
    /// Notified when heartbeats report a change, to wake the Raft leader's task.
    pub(crate) heartbeat_changed: Arc<Notify>,
    pub(crate) tasks: Tasks,
}

impl Cluster {
    /// Loads this node's membership and address hints from its data directory. Starts no task.
    pub(crate) fn new(local_node: LocalNode, resources: ClusterResources) -> Self {
        let LocalNode { me, start, ref data_dir, ref addresses, .. } = local_node;
        let membership = OwnMembership::load(&local_node, resources.peers.clone());
        let hints = Arc::new(AddressHints::load(
            data_dir,
            LocalEndpoint { id: me, addresses: addresses.peer.clone(), start },
            resources.store.clone(),
            Arc::clone(&resources.tls),
            Arc::clone(&resources.wake_control_loop),
        ));
        Self {
            silences: Arc::new(MemberSilences::new(resources.store.clone(), resources.heartbeats.clone())),
            local_node,
            secret: resources.secret,
            store: resources.store,
            consensus: resources.consensus,
            heartbeats: resources.heartbeats,
            persistent_state: Arc::new(resources.persistent_state),
            network: PeerNetwork {
                peers: resources.peers,
                tls: resources.tls,
                reload_certificates: Notify::new(),
                resolver: MemberDnsCache::default(),
                hints,
                clones: DetectedClones::default(),
                tcp_heartbeats: TcpHeartbeatPeers::default(),
                broken_links: BrokenLinks::default(),
                link_health: LinkHealth::default(),
                clock_offsets: ClockOffsets::default(),
            },
            membership,
            site: site::SiteLink::new(),
            role: PublishedNodeState {
                plan: watch::Sender::new(Arc::new(initial_node_plan())),
                published: resources.published_role,
                leader_plan: watch::Sender::new(Arc::new(LeaderPlan::default())),
                quorum: Mutex::default(),
                shutdown: watch::Sender::new(None),
                is_exiting: AtomicBool::new(false),
                writes_blocked: Mutex::default(),
                peers_file_wait: Mutex::default(),
                declared_conditions: Mutex::default(),
                services_check: problem_source::LastCheck::every(SERVICES_CHECK_INTERVAL),
                is_stopping_services: AtomicBool::new(false),
                finished_takeover: Mutex::default(),
            },
            signals: NodeWakeSignals {
                wake_control_loop: resources.wake_control_loop,
                heartbeat_changed: resources.heartbeat_changed,
                rounds: watch::Sender::new(0),
                restart_requested: Notify::new(),
            },
            check_rounds: problem_source::CheckRounds::default(),
            tasks: resources.tasks,
        }
    }

    /// Returns the other members with which this node exchanges heartbeats: all but those that the store audit has
    /// isolated.
    pub(crate) fn heartbeat_peers(&self, state: &ReplicatedState) -> Vec<HeartbeatPeer> {
        // A member with a diverged history gives the same generations and timelines a different meaning (L30).
        let isolated = self.consensus.audit_findings().borrow().isolated.clone();
        let others =
            state.members.values().filter(|member| member.id != self.local_node.me && !isolated.contains(&member.id));
        let pulse_peer = |member: &Arc<Member>| HeartbeatPeer {
            id: member.id,
            key: member.pulse_key,
            addresses: self.heartbeat_addresses(member, &self.network.hints.addresses_of(member)),
        };
        others.map(pulse_peer).collect()
    }

    /// Returns the UDP addresses of `member`, whose peer port is at `peer_addresses`.
    fn heartbeat_addresses(&self, member: &Member, peer_addresses: &[String]) -> Vec<SocketAddr> {
        let mut addresses = self.network.resolver.to_socket_addrs(peer_addresses);
        if let Some(lan) = member.api_address.parse::<SocketAddr>().ok().filter(|_| self.local_node.is_agent) {
            addresses.iter_mut().for_each(|address| address.set_port(lan.port()));
        }
        addresses
    }

    /// Returns `with_database` in a cluster that runs PostgreSQL and `without` otherwise, for the wording of messages.
    pub(crate) fn wording<'a>(&self, with_database: &'a str, without: &'a str) -> &'a str {
        if self.local_node.has_database { with_database } else { without }
    }

    /// Returns whether this daemon is shutting down.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.role.shutdown.borrow().is_some() || self.role.is_exiting.load(Ordering::Relaxed)
    }

    /// Applies `change` to the operator's goals in the replicated store, and appends `event` to the history. The Raft
    /// leader then carries the goals out.
    pub(crate) async fn update_cluster_goals(
        &self,
        event: Option<HistoryEvent>,
        change: impl Fn(&OperatorGoals) -> OperatorGoals,
    ) -> Result<(), WriteError> {
        let command = |state: &ReplicatedState| {
            let goals = change(&state.goals.value);
            Ok((Command::set_goals(Some(state.goals.index), goals), event.clone(), ()))
        };
        self.store.read_modify_write(command, STORE_WRITE_TIMEOUT).await
    }

    /// Performs a read-modify-write, unless its result already holds. `change` must return a history event exactly if
    /// its command has an effect. Returns whether that was so, and the value of `change`.
    pub(crate) async fn write_if_changed<T>(
        &self,
        change: impl Fn(&ReplicatedState) -> Result<(Command, Option<HistoryEvent>, T), ApiError>,
    ) -> Result<(bool, T), ApiError> {
        let change = |state: &ReplicatedState| {
            change(state).map(|(command, event, value)| {
                let changed = event.is_some();
                (command, event, (changed, value))
            })
        };
        // Without a write, no compare-and-set would notice that this replica is stale.
        if change(&self.store.state())?.1.is_none() {
            let state = self.store.read().await?;
            if let (_, None, unchanged) = change(&state)? {
                return Ok(unchanged);
            }
        }
        self.store.read_modify_write(change, STORE_WRITE_TIMEOUT).await
    }

    /// Replaces the named record of type `T` by the result of `change`, which runs again after a conflict. `None`
    /// deletes the record. Appends `event` to the history together with the change.
    pub(crate) async fn update_record<T: StoredRecord>(
        &self,
        change: impl Fn(Option<T>) -> Result<Option<T>, ApiError>,
        event: Option<HistoryEvent>,
    ) -> Result<(), ApiError> {
        let command = |state: &ReplicatedState| {
            if let Some(old) = releases::member_too_old_for(state, Gate::NamedRecords) {
                let text =
                    format!("{} runs hasup {}. Nothing was changed. Upgrade all nodes first", old.name, old.version);
                return Err(ApiError::new(ErrorCode::Refused, text));
            }
            let old = state.record()?;
            Ok((Command::set_record(state, change(old)?.as_ref()), event.clone(), ()))
        };
        self.store.read_modify_write(command, STORE_WRITE_TIMEOUT).await
    }

    /// Returns the current heartbeat report of a member, or `None` if it is unreachable.
    pub(crate) fn current_heartbeat_report(&self, node: NodeId) -> Option<NodeReport> {
        if node == self.local_node.me {
            return Some(self.role.plan.borrow().lease_intent.report.clone());
        }
        let pulses = self.heartbeats.view();
        pulses.peers.get(&node).filter(|peer| peer.is_recently_reachable(boot_now())).map(|peer| peer.report.clone())
    }

    /// Returns whether `member` is a data node or a reachable replica. No change has to wait for a lost replica.
    pub(crate) fn is_database_expected(&self, member: &Member) -> bool {
        let capabilities = member.capabilities();
        capabilities.holds_data || (capabilities.is_replica() && self.current_heartbeat_report(member.id).is_some())
    }

    /// Returns the readiness of the data node or replica `node`, from its current heartbeats and what this node sees of it.
    pub(crate) fn readiness_of(&self, node: NodeId) -> Readiness {
        let state = self.store.state();
        let active = state.assignment.as_ref().map(|record| record.value.node).filter(|active| *active != node);
        let active = active.and_then(|active| self.current_heartbeat_report(active)?.active);
        Readiness::judge(NodeObservations {
            report: self.current_heartbeat_report(node).as_ref(),
            is_streaming: active.map(|active| active.streaming.iter().any(|member| member.node == node)),
            is_peer_port_blocked: link_check::blocked_members(self).contains(&node),
        })
    }

    /// Returns whether this node's addresses differ from its member record in `state`.
    fn has_unrecorded_address(&self, state: &ReplicatedState) -> bool {
        state
            .members
            .get(&self.local_node.me)
            .is_some_and(|member| MemberAddresses::from_member(member) != self.local_node.addresses)
    }

    /// Returns whether this node's address is recorded, still unrecorded, or refused because the node is a clone.
    pub(crate) fn address_claim(&self, state: &ReplicatedState) -> RecordedAddressStatus {
        match (self.has_unrecorded_address(state), self.network.clones.clone_warning_for(self.local_node.me).is_some())
        {
            (false, _) => RecordedAddressStatus::Confirmed,
            (true, false) => RecordedAddressStatus::Moved,
            (true, true) => RecordedAddressStatus::TakenByOriginal,
        }
    }

    pub(crate) fn lease_timing(&self) -> ProtocolTiming {
        ProtocolTiming::from_options(&self.store.state().options)
    }

    /// Returns the names of all data nodes except this one. Witnesses and replicas are left out.
    pub(crate) fn other_data_node_names(&self, state: &ReplicatedState) -> Vec<NodeName> {
        let others =
            state.members.values().filter(|member| member.id != self.local_node.me && member.capabilities().holds_data);
        others.map(|member| member.name.clone()).collect()
    }

    /// Returns the epoch to embed in this node's certificate, or `None` before the first recovery. An excluded node may
    /// be able to reach nothing of this node but PostgreSQL.
    fn certificate_epoch(&self) -> Option<ClusterEpoch> {
        Some(self.local_node.cluster_generation).filter(|generation| generation.number() > 0)
    }

    /// Returns the heartbeat peers for the nodes that a recovery excluded.
    pub(crate) fn excluded_heartbeat_peers(&self, state: &ReplicatedState) -> Vec<HeartbeatPeer> {
        let peer = |member: &Member| HeartbeatPeer {
            id: member.id,
            key: member.pulse_key,
            addresses: self.heartbeat_addresses(member, &member.peer_addresses),
        };
        exclusion::excluded_members(state).map(peer).collect()
    }

    /// Returns the excluded machines that were removed, if the cluster secret has been replaced. They keep their
    /// heartbeat keys, with which they could announce a recovery and so stop the cluster.
    pub(crate) fn distrusted_machines(&self, state: &ReplicatedState) -> BTreeSet<NodeId> {
        let is_rotated = !self.secret.keyring().former.is_empty();
        let excluded = exclusion::excluded_members(state).map(|member| member.id);
        excluded.filter(|node| is_rotated && exclusion::is_removed(state, *node)).collect()
    }

    /// Returns the error with which Raft has stopped, if any. A stop during the daemon's own shutdown does not count.
    pub(crate) fn raft_failure(&self) -> Option<String> {
        let failed = self.consensus.leadership().borrow().failed.clone();
        failed.filter(|_| !self.role.is_exiting.load(Ordering::Relaxed))
    }

    /// Creates a history event from this node with the current time.
    pub(crate) fn new_history_event(
        &self,
        kind: EventKind,
        generation: Generation,
        why: DecisionExplanation,
    ) -> HistoryEvent {
        let at_ms = u64::try_from(wall_now().as_millis()).unwrap_or(u64::MAX);
        HistoryEvent { at_ms, by: self.local_node.me, generation, kind: kind.as_str().to_owned(), why, details: None }
    }

    /// Creates the event for an operator's change of a setting. Returns `None` if `facts` is empty, meaning that
    /// nothing changed.
    pub(crate) fn setting_change_event(
        &self,
        kind: EventKind,
        facts: Vec<String>,
        step: String,
    ) -> Option<HistoryEvent> {
        let generation =
            self.store.state().assignment.as_ref().map(|record| record.value.generation).unwrap_or_default();
        let why = DecisionExplanation { facts, rule: "an operator's order".to_owned(), step };
        (!why.facts.is_empty()).then(|| self.new_history_event(kind, generation, why))
    }

    /// Logs `event`, and appends it to the cluster's history in a background task. The log level is warning if
    /// `is_odd`, meaning that the event was unplanned, and info otherwise.
    pub(crate) fn record_event(&self, event: HistoryEvent, is_odd: bool) {
        let because = event.why.facts.join("; ");
        if self.local_node.is_agent && event.is(EventKind::Resigned) {
            // Consul's clients never see the active role.
            tracing::debug!(kind = event.kind, generation = %event.generation, because, "{}", event.why.step);
        } else if is_odd {
            tracing::warn!(kind = event.kind, generation = %event.generation, because, "{}", event.why.step);
        } else {
            tracing::info!(kind = event.kind, generation = %event.generation, because, "{}", event.why.step);
        }
        let store = self.store.clone();
        self.tasks.spawn("event", async move {
            if let Err(error) = store.write(Command::AppendEvents, Some(event), EVENT_WRITE_TIMEOUT).await {
                tracing::info!(%error, "could not write an event to the history");
            }
        });
    }

    /// Returns the generation of the latest assignment that this node knows.
    pub(crate) fn current_generation(&self) -> Generation {
        self.store.state().assignment.as_ref().map(|record| record.value.generation).unwrap_or_default()
    }
}

/// The identity and static configuration of the local node. Only its kind changes while the daemon runs.
pub(crate) struct LocalNode {
    pub(crate) me: NodeId,
    pub(crate) name: NodeName,
    pub(crate) kind: Mutex<MemberKind>,
    /// The setting `delay`, which counts only on a delayed replica.
    pub(crate) delay: Option<Duration>,
    /// Whether the cluster runs PostgreSQL.
    pub(crate) has_database: bool,
    /// Whether the node is a server of `hasup agent`. Such members have no API port: their `api_address` is their LAN
    /// port, which also receives their heartbeats, as Consul's server port is not open for UDP.
    pub(crate) is_agent: bool,
    pub(crate) cluster_id: String,
    pub(crate) cluster_generation: ClusterEpoch,
    pub(crate) ca_file: PathBuf,
    pub(crate) data_dir: PathBuf,
    pub(crate) initial_peers: BTreeMap<String, NodeId>,
    pub(crate) addresses: MemberAddresses,
    /// The host names and addresses that this node's certificate must cover, according to its settings.
    pub(crate) certificate_hosts: Vec<String>,
    /// The identity of this daemon incarnation.
    pub(crate) start: DaemonRunId,
    /// When the daemon started.
    pub(crate) started_at: BootTime,
}

impl LocalNode {
    /// Returns whether this node is a data node now. An operator can turn it into a replica, and back.
    pub(crate) fn holds_data(&self) -> bool {
        self.capabilities().holds_data
    }

    /// Returns whether this node is meant to hold the database, if the cluster has one. That never changes.
    pub(crate) fn holds_database(&self) -> bool {
        self.capabilities().holds_database
    }

    pub(crate) fn is_replica(&self) -> bool {
        self.capabilities().is_replica()
    }

    pub(crate) fn is_delayed(&self) -> bool {
        self.capabilities().is_delayed()
    }

    /// Returns whether this node has a database that replays the primary's changes without delay, or is the primary.
    pub(crate) fn has_current_database(&self) -> bool {
        self.holds_database() && !self.is_delayed()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::unmarked(*self.kind.lock())
    }

    /// Takes from this node's member record in `state` whether it is a data node or a replica, and returns its kind.
    pub(crate) fn update_kind(&self, state: &ReplicatedState) -> MemberKind {
        let recorded = state.members.get(&self.me).filter(|member| member.capabilities().holds_database);
        let mut kind = self.kind.lock();
        if let Some(member) = recorded.filter(|_| Capabilities::unmarked(*kind).holds_database) {
            *kind = member.kind;
        }
        *kind
    }
}

/// The latest plans and role that the control loop and the leader task have published, and the shutdown request.
pub(crate) struct PublishedNodeState {
    pub(crate) plan: watch::Sender<Arc<NodePlan>>,
    /// The role state published to the other components.
    pub(crate) published: watch::Sender<RoleState>,
    pub(crate) leader_plan: watch::Sender<Arc<LeaderPlan>>,
    /// Tracks when this node last regained quorum.
    pub(crate) quorum: Mutex<hasup_ha::minority_writes::QuorumRegainTracker>,
    /// `None` until the daemon is asked to shut down; then whether the node must hand over the active role first.
    pub(crate) shutdown: watch::Sender<Option<bool>>,
    /// Whether the daemon is about to exit, in which case Raft is expected to stop.
    pub(crate) is_exiting: AtomicBool,
    /// The reason why writes are blocked, as last published.
    pub(crate) writes_blocked: Mutex<Option<WritesBlocked>>,
    /// On a server of `hasup agent`, the reason why its recovery from `peers.json` has not happened yet.
    pub(crate) peers_file_wait: Mutex<Option<String>>,
    /// The conditions that follow from this node's declared services, addresses and mirrored directories.
    pub(crate) declared_conditions: Mutex<BTreeSet<hasup_ha::condition::NodeCondition>>,
    /// The last time that `declared_conditions` was derived from known declarations.
    pub(crate) services_check: problem_source::LastCheck,
    /// Whether the services of the active role are to stop ahead of a switchover's handover.
    pub(crate) is_stopping_services: AtomicBool,
    /// While a removal is pending, the generation whose active node is known to have all confirmed files.
    pub(crate) finished_takeover: Mutex<Option<Generation>>,
}

/// The connections to the other members, and what this node knows about their addresses.
pub(crate) struct PeerNetwork {
    pub(crate) peers: PeerClient,
    pub(crate) tls: Arc<TlsContext>,
    /// Notified to reload the certificates from disk immediately.
    pub(crate) reload_certificates: Notify,
    pub(crate) resolver: MemberDnsCache,
    /// New addresses of members that an operator gave this node.
    pub(crate) hints: Arc<AddressHints>,
    /// The members that were seen running on two machines.
    pub(crate) clones: DetectedClones,
    /// The members that respond to heartbeats over TCP but not over UDP.
    pub(crate) tcp_heartbeats: TcpHeartbeatPeers,
    /// The members that run, but do not respond over TCP.
    pub(crate) broken_links: BrokenLinks,
    pub(crate) link_health: LinkHealth,
    pub(crate) clock_offsets: ClockOffsets,
}

/// The notifications that wake the control loop and the leader task.
pub(crate) struct NodeWakeSignals {
    /// Notified when an input of the control loop has changed.
    pub(crate) wake_control_loop: Arc<Notify>,
    /// Notified when heartbeats report a change, so that the leader task reacts even while the control loop is
    /// executing a step.
    pub(crate) heartbeat_changed: Arc<Notify>,
    /// Incremented after each round of the control loop. Wakes the leader task.
    pub(crate) rounds: watch::Sender<u64>,
    /// Notified when the daemon must restart within its process to carry out a request.
    pub(crate) restart_requested: Notify,
}

pub(crate) async fn wake_on_store_change(cluster: Arc<Cluster>) {
    let mut states = cluster.consensus.records();
    while states.changed().await.is_ok() {
        cluster.signals.wake_control_loop.notify_one();
    }
}

pub(crate) fn find_member<'a>(state: &'a ReplicatedState, name: &str) -> Result<&'a Member, ApiError> {
    state.member_named(name).ok_or_else(|| {
        let names: Vec<String> = state.members.values().map(|member| member.name.to_string()).collect();
        let text = format!("There is no node {name}; members are {}. Nothing was done", names.join(", "));
        ApiError::new(ErrorCode::NotFound, text)
    })
}

/// Runs `render` with node ids displayed as the names of current and former members. An id that never belonged to a
/// member stays a number.
pub(crate) fn with_member_names<T>(state: &ReplicatedState, render: impl FnOnce() -> T) -> T {
    let present = state.members.values().map(|member| (member.id, member.name.to_string()));
    let former = state.former_members.iter().map(|(node, name)| (*node, name.to_string()));
    with_node_names(former.chain(present).collect(), render)
}

/// Converts the stored pause of automatic failover to its form in the status, with node names from `state`.
pub(crate) fn pause_status(pause: &Pause, state: &ReplicatedState) -> PauseStatus {
    PauseStatus { since: pause.since, by: member_name(pause.by, state), until: pause.until }
}

/// Converts a stored planned switchover for the status, with node names from `state`.
pub(crate) fn planned_switchover_info(planned: &PlannedSwitchover, state: &ReplicatedState) -> PlannedSwitchoverInfo {
    let to = planned.to.map(|node| member_name(node, state));
    PlannedSwitchoverInfo { at: planned.at, from: member_name(planned.from, state), to }
}

/// Returns the plan of a node whose control loop has not run yet.
pub(crate) fn initial_node_plan() -> NodePlan {
    NodePlan {
        state: NodeState::Empty,
        lease_intent: LeaseIntent::default(),
        steps: Vec::new(),
        waiting_on: vec![NodeWaitReason::FirstAssignment],
        next_check: BootTime(0),
        serves_until: None,
        is_handing_over: false,
        resigning: None,
        final_position: None,
        held_role: None,
    }
}

/// Logs a host event with its kind and the generation under which it began.
pub(crate) fn log_host_event(sign: HostEventKind, generation: Generation, text: &str) {
    tracing::info!(sign = sign.as_str(), generation = %generation, "{text}");
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a data member for tests, with the name and addresses that follow from `id`.
    pub(crate) fn member(id: u64, nofailover: bool) -> Member {
        Member {
            id: NodeId(id),
            name: format!("n{id}").parse().unwrap(),
            kind: MemberKind::Data,
            peer_addresses: vec![format!("10.0.0.{id}:7400")],
            api_address: format!("10.0.0.{id}:7401"),
            postgres_host: format!("10.0.0.{id}"),
            postgres_port: 5432,
            pulse_key: [1; 32],
            priority: 100,
            nofailover,
            version: "0.1.0".to_owned(),
        }
    }
}
