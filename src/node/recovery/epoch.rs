//! Announcing and detecting a newer cluster epoch. A node that a recovery excluded learns of it over every available
//! path, and checks for one before it becomes active (L26).
//!
//! The recovered node answers the heartbeats of returning nodes and sends them its own, over UDP and over the peer
//! port. If neither gets through, both sides query the API port. An excluded node also reads the epoch from the
//! certificate that the recovered node's PostgreSQL presents, including at the cluster's virtual addresses.
//!
//! A notice is authenticated with the cluster secret, and any node may forward it. [`ha::epoch`](hasup_ha::epoch)
//! decides whether it counts. Notices are also sent under replaced secrets and CAs, but none is accepted under them.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::problem::{Problem, ProblemCode};
use hasup_api::recovery::{AuthenticatedEpochDetails, AuthenticatedEpochNotice};
use hasup_api::status::ExcludedNode;
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::fs::{remove_durably, write_durably};
use hasup_base::sys::optional;
use hasup_base::types::{BootTime, ClusterEpoch, NodeId};
use hasup_ha::epoch::{EpochDetails, EpochNotice};
use hasup_ha::heartbeat::PeerView;
use hasup_ha::operations::secret_rotation::RotatedSecret;
use hasup_ha::record::Member;
use hasup_ha::recovery;
use hasup_ha::state::NodeState;
use hasup_ha::timing::ProtocolTiming;
use hasup_net::heartbeat::HeartbeatService;
use hasup_net::peer::{PeerAddress, PeerClient, PeerRequest, PeerResponse};
use hasup_net::tls::ClusterSecret;
use hasup_net::tls::config::MemberProtocol;
use hasup_services::{RootClient, RootStatus};
use hasup_store::raft::ElectionBlock;
use hasup_store::tables::agent_cluster::is_agent_cluster;
use hasup_store::tables::{ReplicatedState, exclusion};
use parking_lot::Mutex;
use subtle::ConstantTimeEq;
use tokio::runtime::Handle;
use tokio::time::sleep;

use super::auto_rejoin::{AutoRejoinBlocker, auto_rejoin_blocker_reason};
use crate::cluster::Cluster;
use crate::cluster::ca::retired_cas;
use crate::cluster::membership::join_as_new_advice;
use crate::cluster::problem_source::Observation;
use crate::links::dsn::bracket_ipv6_host;

/// The interval for sending the epoch notice to the nodes that a recovery excluded.
const EPOCH_NOTICE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for sending the epoch notice to one excluded node, including the connection and the response.
const EPOCH_NOTICE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time between two epoch notices to an excluded node.
pub(super) const MAX_EPOCH_NOTICE_GAP: Duration = EPOCH_NOTICE_INTERVAL.saturating_add(EPOCH_NOTICE_TIMEOUT);
/// The interval for checking whether the declared addresses have changed.
const ADDRESS_PERSIST_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which a newly started daemon checks whether it reaches all members.
const STARTUP_PROBE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time that a running cluster waits for the full epoch notice after seeing a newer epoch in a certificate, which
/// carries no [`EpochDetails`]. The notice is sent every second.
const FULL_NOTICE_TIMEOUT: Duration = Duration::from_secs(2);
/// The quorum age above which a cluster counts as running. A younger cluster has just started, and stops immediately
/// for a newer epoch in a certificate.
const RUNNING_QUORUM_AGE: Duration = Duration::from_secs(10);
/// The time after the last contact for which an excluded machine counts as reachable. It covers a few notices.
const EXCLUDED_REACHABILITY_TTL: Duration = Duration::from_secs(5);

fn epoch_mac(cluster: &Cluster, secret: &ClusterSecret, epoch: ClusterEpoch, details: &str) -> String {
    let key = secret.derive("hasup 2026 life of a cluster");
    let message = [cluster.local_node.cluster_id.as_bytes(), &epoch.0.to_le_bytes(), details.as_bytes()].concat();
    blake3::keyed_hash(&key, &message).to_hex().to_string()
}

fn authenticate_epoch_notice(
    cluster: &Cluster,
    secret: &ClusterSecret,
    notice: EpochNotice,
) -> AuthenticatedEpochNotice {
    let EpochNotice { epoch, details } = notice;
    let json = serde_json::to_string(&details).ok().filter(|_| details != EpochDetails::default());
    AuthenticatedEpochNotice {
        cluster: cluster.local_node.cluster_id.clone(),
        generation: epoch,
        seal: epoch_mac(cluster, secret, epoch, ""),
        details: json.map(|json| AuthenticatedEpochDetails { seal: epoch_mac(cluster, secret, epoch, &json), json }),
    }
}

/// An epoch notice with the secret that authenticates it.
struct VerifiedNotice {
    notice: EpochNotice,
    secret: ClusterSecret,
    /// Whether only members have that secret. Any former member can forge a notice under a replaced one.
    is_trusted: bool,
}

/// Verifies and decodes an epoch notice. Returns `None` if it is from another cluster or a MAC is wrong.
fn verify_epoch_notice(cluster: &Cluster, sent: &AuthenticatedEpochNotice) -> Option<VerifiedNotice> {
    let is_sealed = |secret: &ClusterSecret, details: &str, seal: &str| {
        bool::from(epoch_mac(cluster, secret, sent.generation, details).as_bytes().ct_eq(seal.as_bytes()))
    };
    let keyring = cluster.secret.keyring();
    let (age, secret) = keyring.all().enumerate().find(|(_, secret)| is_sealed(secret, "", &sent.seal))?;
    let details = match &sent.details {
        Some(sealed) if is_sealed(secret, &sealed.json, &sealed.seal) => serde_json::from_str(&sealed.json).ok()?,
        Some(_) => return None,
        None => EpochDetails::default(),
    };
    let is_previous_in_use =
        || cluster.store.state().record::<RotatedSecret>().is_ok_and(|it| it.is_some_and(|it| it.is_previous_in_use()));
    (sent.cluster == cluster.local_node.cluster_id).then(|| VerifiedNotice {
        notice: EpochNotice { epoch: sent.generation, details },
        secret: secret.clone(),
        is_trusted: age == 0 || (age == 1 && is_previous_in_use()),
    })
}

/// Handles an epoch notice from the API. Returns the rebuttal to send back if its epoch is overruled.
fn receive_epoch_notice(cluster: &Cluster, verified: &VerifiedNotice) -> Option<AuthenticatedEpochNotice> {
    let rebuttal = match verified.is_trusted {
        true => cluster.heartbeats.receive_notice(verified.notice)?,
        false => cluster.heartbeats.epochs(|epochs| epochs.rebut_outsider(verified.notice.epoch))?,
    };
    Some(authenticate_epoch_notice(cluster, &verified.secret, rebuttal))
}

/// Returns the response to an API request that may carry an epoch notice.
///
/// Only a caller that has sent an authentic notice gets one back, under the same secret. Any other caller could pass the
/// notice of a recovered clone to the original cluster without its details, and so stop that cluster.
pub(crate) fn respond_to_epoch_notice(
    cluster: &Cluster,
    sent: Option<&AuthenticatedEpochNotice>,
) -> AuthenticatedEpochNotice {
    let newest =
        |secret: &ClusterSecret| authenticate_epoch_notice(cluster, secret, cluster.heartbeats.newest_notice());
    match sent.and_then(|sent| verify_epoch_notice(cluster, sent)) {
        Some(verified) => receive_epoch_notice(cluster, &verified).unwrap_or_else(|| newest(&verified.secret)),
        None => AuthenticatedEpochNotice { seal: String::new(), details: None, ..newest(&cluster.secret.current()) },
    }
}

/// Returns the message for operators if this node has stopped because of another epoch.
pub(crate) fn superseded_epoch_message(cluster: &Cluster, auto_rejoin_blocker: &AutoRejoinBlocker) -> Option<String> {
    let (name, own) = (&cluster.local_node.name, cluster.local_node.cluster_generation.number());
    let newer = cluster.heartbeats.superseding_epoch()?.number();
    let state = cluster.store.state();
    let others = state.members.values().map(AsRef::as_ref).chain(exclusion::excluded_members(&state));
    // A machine that was excluded several times is recorded under several ids.
    let others: BTreeSet<&str> =
        others.filter(|other| other.id != cluster.local_node.me).map(|other| other.name.as_str()).collect();
    let others = Vec::from_iter(others);
    let off = if others.is_empty() { String::new() } else { format!(" --off {}", others.join(",")) };
    let (stopped, salvage) = match (cluster.local_node.is_agent, cluster.local_node.has_database) {
        (true, _) => ("It serves no clients, and its data are kept", "the keys of this server"),
        (false, true) => ("PostgreSQL is stopped here, and its database is kept", "this database"),
        (false, false) => {
            ("It never becomes active, and its files and keys are kept", "the files and keys of this node")
        }
    };
    let (join_as_new, separate_cluster) =
        (join_as_new_advice(cluster.local_node.is_agent), separate_cluster_advice(cluster));
    let instead = match cluster.local_node.holds_database() {
        false => format!("{name} is a witness, so it has no data to continue with instead"),
        true => format!(
            "To continue with the data of {name} instead, which stops the other side, run `hasup recover --force{off}` \
             here. That fails if the other side has replaced the cluster secret"
        ),
    };
    Some(if cluster.heartbeats.epochs(|epochs| epochs.is_overruled()) {
        format!(
            "The recovery of {name} was overruled: the cluster was running all along, and this machine is a clone or \
             was removed. {stopped}. To join the cluster, {join_as_new}. \
             {separate_cluster}. {instead}"
        )
    } else if newer > own {
        let why = auto_rejoin_blocker_reason(auto_rejoin_blocker)
            .map(|why| format!(" {name} has not come back by itself yet: {why}."));
        format!(
            "The cluster was recovered without {name}. {stopped}.{} `hasup rejoin` joins the recovered cluster and keeps \
                 {salvage} as salvage. {instead}",
            why.unwrap_or_default()
        )
    } else {
        format!(
            "Epoch conflict: {name} and another node were both recovered after the same failure, and their data have \
                 diverged. Both have stopped. Run `hasup recover` on the one whose data are to stay, and `hasup rejoin` on the \
                 other one"
        )
    })
}

/// Returns the members from which this node currently receives no heartbeats.
fn unreachable_members(cluster: &Cluster, state: &ReplicatedState) -> Vec<NodeId> {
    let timing = ProtocolTiming::from_options(&state.options);
    recovery::unreachable_members(
        state.members.keys().copied(),
        cluster.local_node.me,
        &cluster.heartbeats.view(),
        boot_now(),
        &timing,
    )
}

/// Returns the advice for using a clone's data as a separate cluster.
pub(crate) fn separate_cluster_advice(cluster: &Cluster) -> &'static str {
    if cluster.local_node.is_agent {
        return "To start a separate cluster, import a snapshot: see `hasup manual consul-cluster`";
    }
    cluster.wording(
        "To use its database as a separate cluster, see \"Clones\" in `hasup manual recovery`",
        "To use its files in a separate cluster, run `hasup destroy --yes` and `hasup start --no-postgres` there",
    )
}

/// Checks that `node` was excluded by a recovery and may rejoin. The error is the reason, as a clause.
pub(crate) fn check_may_rejoin(state: &ReplicatedState, node: NodeId) -> Result<(), &'static str> {
    if exclusion::rejoin_candidates(state).any(|excluded| excluded.id == node) {
        return Ok(());
    }
    Err(match (state.members.contains_key(&node), is_agent_cluster(state)) {
        (true, false) => {
            "the original of this node is still a member. Run `hasup destroy --yes` and `hasup join` on the clone"
        }
        (false, false) => {
            "it was removed, or another machine has taken its place. Run `hasup destroy --yes` and `hasup join` there"
        }
        (true, true) => "the original of this server is still a member. Start the clone with an empty data directory",
        (false, true) => {
            "it was removed, or another server has taken its place. Stop it, move `hasup/cluster` out of its data \
             directory, and start it"
        }
    })
}

/// Returns the machines that a recovery excluded and that may still rejoin.
pub(crate) fn excluded_nodes(state: &ReplicatedState, pulses: &HeartbeatService, now: BootTime) -> Vec<ExcludedNode> {
    let status = |member: &Member| ExcludedNode {
        name: member.name.to_string(),
        address: member.peer_addresses.first().cloned().unwrap_or_default(),
        is_reachable: pulses
            .last_excluded_member_contact(member.id)
            .is_some_and(|at| now.since(at) < EXCLUDED_REACHABILITY_TTL),
        version: member.version.clone(),
    };
    exclusion::rejoin_candidates(state).map(status).collect()
}

/// The state of a newly started daemon's probe of the cluster's virtual addresses, which lasts until it takes part in
/// the cluster.
pub(crate) struct StartupEpochProbe {
    cluster: Arc<Cluster>,
    root: RootClient,
    is_finished: AtomicBool,
    /// A virtual address for which another machine responds, if any.
    address_held_elsewhere: Mutex<Option<IpAddr>>,
    /// The virtual addresses that were declared when this node last ran. `hasup root`, which reads the declarations,
    /// may start later.
    declared: Vec<IpAddr>,
}

impl StartupEpochProbe {
    pub(crate) fn new(cluster: &Arc<Cluster>, root: &RootClient, data_dir: &Path) -> io::Result<Self> {
        let declared = optional::read_json(addresses_path(data_dir))?.unwrap_or_default();
        Ok(Self {
            cluster: Arc::clone(cluster),
            root: root.clone(),
            is_finished: AtomicBool::new(false),
            address_held_elsewhere: Mutex::new(None),
            declared,
        })
    }

    /// Returns whether this newly started daemon must still assume that an unreachable member was recovered without it.
    /// That holds for a short time, and for as long as an unreachable machine holds one of the cluster's virtual
    /// addresses.
    pub(crate) fn may_be_superseded(&self, state: &ReplicatedState, now: BootTime) -> bool {
        let is_asked = || {
            now.since(self.cluster.local_node.started_at) < recovery::EPOCH_PROBE_DURATION
                || self.virtual_address_held_elsewhere_warning().is_some()
        };
        !self.is_finished.load(Ordering::Relaxed) && !unreachable_members(&self.cluster, state).is_empty() && is_asked()
    }

    /// Returns whether another machine holds a virtual address. That is unchecked while the probe goes on without a result.
    pub(crate) fn observation(&self, now: BootTime) -> Observation {
        let warning = self.virtual_address_held_elsewhere_warning();
        let is_conclusive = warning.is_some() || self.is_finished.load(Ordering::Relaxed);
        let problem = |it| Problem::new(ProblemCode::AddressHeldElsewhere, it).on_node(&self.cluster.local_node.name);
        Observation::new(is_conclusive.then_some(now), warning.map(problem))
    }

    /// Returns the warning that this newly started node cannot take part, because another machine holds a virtual
    /// address of the cluster and no active node is reachable.
    fn virtual_address_held_elsewhere_warning(&self) -> Option<String> {
        let address = self.address_held_elsewhere.lock().filter(|_| !self.is_finished.load(Ordering::Relaxed))?;
        let (pulses, now) = (self.cluster.heartbeats.view(), boot_now());
        let is_active = |peer: &PeerView| peer.is_recently_reachable(now) && peer.report.state == NodeState::Active;
        if pulses.peers.values().any(is_active) {
            return None;
        }
        Some(format!(
            "Another machine has {address}, an address of this cluster, and hasup on {} hears nothing of it. The cluster may go on there, so \
             this node takes no part until it knows. Open the ports 7400 and 7401 to that machine. If it has the address by mistake, take it \
             away there",
            self.cluster.local_node.name
        ))
    }

    /// Persists the declared virtual addresses whenever they change, for the next start. Runs until the node stops.
    pub(crate) async fn persist_virtual_addresses(self: Arc<Self>) {
        let (mut noted, path) = (self.declared.clone(), addresses_path(&self.cluster.local_node.data_dir));
        loop {
            if let Some(declared) =
                self.root.status().map(|status| active_role_addresses(&status)).filter(|now| *now != noted)
            {
                let (bytes, place) = (serde_json::to_vec(&declared).unwrap_or_default(), path.clone());
                let written = tokio::task::spawn_blocking(move || write_durably(&place, &bytes, 0o600)).await;
                if matches!(written, Ok(Ok(()))) {
                    noted = declared;
                }
            }
            sleep(ADDRESS_PERSIST_INTERVAL).await;
        }
    }

    /// Waits until this newly started node reaches all members or has probed the unreachable ones for a newer epoch
    /// long enough. Then allows it to campaign for Raft leadership.
    pub(crate) async fn allow_elections_after_epoch_probe(self: Arc<Self>) {
        while self.may_be_superseded(&self.cluster.store.state(), boot_now()) {
            sleep(STARTUP_PROBE_POLL_INTERVAL).await;
        }
        self.is_finished.store(true, Ordering::Relaxed);
        self.cluster.consensus.set_election_block(ElectionBlock::JustStarted, false);
    }
}

fn addresses_path(data_dir: &Path) -> PathBuf {
    data_dir.join("addresses.json")
}

/// Returns the declared addresses that move with the active role.
fn active_role_addresses(status: &RootStatus) -> Vec<IpAddr> {
    let moving = status.addresses.iter().filter(|address| address.role == "active" && !address.fixed);
    moving.map(|address| address.ip).collect()
}

/// The node's interface for the task that probes other machines for a newer cluster epoch.
pub struct EpochProbeHandle {
    cluster: Arc<Cluster>,
    root: RootClient,
    startup_probe: Arc<StartupEpochProbe>,
}

impl EpochProbeHandle {
    pub(crate) fn new(cluster: &Arc<Cluster>, root: &RootClient, startup_probe: &Arc<StartupEpochProbe>) -> Self {
        Self { cluster: Arc::clone(cluster), root: root.clone(), startup_probe: Arc::clone(startup_probe) }
    }

    /// Returns the API addresses of the nodes that may know of a different epoch: unreachable members and excluded
    /// nodes.
    pub fn api_addresses_to_probe(&self) -> Vec<String> {
        if self.cluster.local_node.is_agent {
            return Vec::new();
        }
        let state = self.cluster.store.state();
        let silent = unreachable_members(&self.cluster, &state)
            .into_iter()
            .filter_map(|node| state.members.get(&node).map(AsRef::as_ref));
        silent.chain(exclusion::excluded_members(&state)).map(|member| member.api_address.clone()).collect()
    }

    /// Returns the servers whose certificate may reveal a different epoch: those of unreachable members and those at
    /// the cluster's virtual addresses. The flag is `true` for a server that speaks PostgreSQL's protocol.
    pub fn tls_servers_to_probe(&self) -> Vec<(String, bool)> {
        let state = self.cluster.store.state();
        let silent: Vec<_> = unreachable_members(&self.cluster, &state)
            .iter()
            .filter_map(|node| state.members.get(node))
            .cloned()
            .collect();
        if silent.is_empty() {
            return Vec::new();
        }
        // The virtual addresses lead to the active node, and all members use the same ports.
        let Some(own) = state.members.get(&self.cluster.local_node.me) else { return Vec::new() };
        let api_port = own.api_address.rsplit_once(':').map_or("", |(_, port)| port);
        let declared = self.virtual_addresses().into_iter().flat_map(|address| {
            let at = |port: &str| format!("{}:{port}", bracket_ipv6_host(&address.to_string()));
            let of_postgres = self.cluster.local_node.has_database.then(|| (at(&own.postgres_port.to_string()), true));
            of_postgres.into_iter().chain([(at(api_port), false)])
        });
        let holds_data = |member: &&Arc<Member>| member.runs_postgres();
        let of_members = silent
            .iter()
            .filter(holds_data)
            .map(|member| (format!("{}:{}", bracket_ipv6_host(&member.postgres_host), member.postgres_port), true));
        of_members.chain(declared).collect()
    }

    /// Returns the cluster's virtual addresses that move with the active role.
    pub fn virtual_addresses(&self) -> Vec<IpAddr> {
        self.root.status().map_or_else(|| self.startup_probe.declared.clone(), |status| active_role_addresses(&status))
    }

    /// Records the virtual address of the cluster for which another machine responds, or `None` if there is none.
    pub fn set_address_held_elsewhere(&self, address: Option<IpAddr>) {
        *self.startup_probe.address_held_elsewhere.lock() = address;
    }

    /// Returns whether this daemon already takes part in the cluster, so that address probes no longer matter.
    pub fn is_startup_probe_finished(&self) -> bool {
        self.startup_probe.is_finished.load(Ordering::Relaxed)
    }

    /// Treats an epoch that was read from a certificate signed by the cluster's CA as an epoch notice without details.
    /// If the epoch is newer and this cluster is running, first waits briefly for the full notice.
    pub async fn receive_certificate_epoch(&self, life: ClusterEpoch) {
        let pulses = &self.cluster.heartbeats;
        let is_running = pulses.quorum_age().is_some_and(|age| age > RUNNING_QUORUM_AGE);
        if is_running && life.supersedes(self.cluster.local_node.cluster_generation) {
            sleep(FULL_NOTICE_TIMEOUT).await;
        }
        pulses.receive_notice(EpochNotice::without_details(life));
    }

    /// Returns the certificates of the CAs that the cluster has replaced, in PEM.
    pub fn retired_cas(&self) -> String {
        retired_cas(&self.cluster.store.state()).certificates().map(String::as_str).collect()
    }

    /// Returns the notice of this node's epoch, or of the one that has superseded it, under each secret that the recipient
    /// may have.
    pub fn current_notices(&self) -> Vec<AuthenticatedEpochNotice> {
        let (keyring, newest) = (self.cluster.secret.keyring(), self.cluster.heartbeats.newest_notice());
        // In a conflict of two recoveries, the other side either stops too or overrules this one.
        let own = self.cluster.heartbeats.epochs(|epochs| {
            let is_conflict = epochs.superseded_by().is_some_and(|other| other.number() == epochs.own().number());
            (is_conflict && !epochs.is_overruled()).then(|| epochs.own_notice(boot_now(), false))
        });
        let notices = keyring.all().flat_map(|secret| std::iter::once(newest).chain(own).map(move |it| (secret, it)));
        notices.map(|(secret, notice)| authenticate_epoch_notice(&self.cluster, secret, notice)).collect()
    }

    /// Handles another node's epoch notice. Returns the rebuttal to send back if its epoch is overruled.
    pub fn receive_notice(&self, sent: &AuthenticatedEpochNotice) -> Option<AuthenticatedEpochNotice> {
        receive_epoch_notice(&self.cluster, &verify_epoch_notice(&self.cluster, sent)?)
    }
}

fn superseding_notice_path(data_dir: &Path) -> PathBuf {
    data_dir.join("left-behind.json")
}

/// At startup, restores a stored epoch notice, so that an excluded node knows its state without contacting a peer. Also
/// keeps the node from campaigning until it has checked for a newer epoch.
pub(crate) fn restore_epoch_state(cluster: &Cluster) -> io::Result<()> {
    cluster.consensus.set_election_block(ElectionBlock::JustStarted, true);
    // Do this first, as the stored notice may have been overruled since.
    cluster.heartbeats.set_epoch_context(exclusion::epoch_context(&cluster.store.state()));
    let path = superseding_notice_path(&cluster.local_node.data_dir);
    if let Some(stored) = optional::read_json(&path)? {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged", path.display()));
        cluster.heartbeats.receive_notice(verify_epoch_notice(cluster, &stored).ok_or_else(damaged)?.notice);
    }
    Ok(())
}

/// Persists the notice that has superseded this node's epoch and ends its part in Raft. Undoes both if the notice is
/// overruled. Runs until the node stops.
pub(crate) async fn persist_superseding_notice(cluster: Arc<Cluster>) {
    let mut rounds = cluster.signals.rounds.subscribe();
    let path = superseding_notice_path(&cluster.local_node.data_dir);
    let mut stored = None;
    loop {
        let notice = cluster.heartbeats.newest_notice();
        // An age is meaningless after a restart.
        let details = EpochDetails { overrules: notice.details.overrules, ..EpochDetails::default() };
        let superseding =
            (notice.epoch != cluster.local_node.cluster_generation).then_some(EpochNotice { details, ..notice });
        if stored != Some(superseding) {
            cluster.consensus.set_election_block(ElectionBlock::Superseded, superseding.is_some());
            let (word, path) = (
                superseding.map(|notice| authenticate_epoch_notice(&cluster, &cluster.secret.current(), notice)),
                path.clone(),
            );
            let written = tokio::task::spawn_blocking(move || match word {
                Some(word) => write_durably(&path, &serde_json::to_vec(&word)?, 0o600),
                None => remove_durably(&path).map(drop),
            });
            match written.await.map_err(io::Error::other).flatten() {
                Ok(()) => stored = Some(superseding),
                Err(error) => {
                    tracing::warn!(%error, "could not save whether this node's epoch is superseded, retrying");
                    sleep(EPOCH_NOTICE_INTERVAL).await;
                }
            }
        }
        if rounds.changed().await.is_err() {
            return;
        }
    }
}

/// Periodically sends the epoch notice to the nodes that a recovery excluded. Runs until the node stops.
pub(crate) async fn notify_excluded_nodes(cluster: Arc<Cluster>) {
    let mut states = cluster.store.records();
    loop {
        if states.wait_for(|applied| exclusion::excluded_members(&applied.state).next().is_some()).await.is_err() {
            return;
        }
        let (client, links) = PeerClient::for_former_members(Arc::clone(&cluster.network.tls));
        let telling = async {
            while exclusion::excluded_members(&cluster.store.state()).next().is_some() {
                let state = cluster.store.state();
                client.set_peers(exclusion::excluded_members(&state).map(|member| PeerAddress {
                    id: member.id,
                    name: member.name.clone(),
                    addresses: cluster.network.resolver.append_cached_ip_addresses(&member.peer_addresses),
                }));
                let told = cluster.heartbeats.notify_stale_members().into_iter().map(|(node, pulse)| {
                    let answer =
                        client.call(node, MemberProtocol::Raft, PeerRequest::Pulse(pulse), EPOCH_NOTICE_TIMEOUT);
                    async move { (node, answer.await) }
                });
                for (node, answer) in join_all(told).await {
                    // Two separately recovered nodes learn of each other from the response.
                    if let Ok(PeerResponse::Pulse(answers)) = answer {
                        cluster.heartbeats.record_excluded_member_contact(node);
                        answers.iter().for_each(|answer| drop(cluster.heartbeats.handle_fallback_packet(answer)));
                    }
                }
                sleep(EPOCH_NOTICE_INTERVAL).await;
            }
        };
        tokio::select! {
            () = telling => {}
            () = links.run(Handle::current()) => return,
        }
    }
}
