//! The handlers for requests on the peer port: Raft messages, writes forwarded to the leader, heartbeats and
//! joins. All other requests go to a [`PeerServiceExtension`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hasup_base::codec;
use hasup_base::sys::clock::wall_now;
use hasup_base::types::NodeId;
use hasup_base::types::NodeName;
use hasup_ha::capabilities::Capabilities;
use hasup_ha::options;
use hasup_ha::record::{ClusterOptions, Durability, EventKind, Member};
use hasup_ha::view::MembershipStatus;
use hasup_net::peer::join::{JoinGrant, JoinRefusal, JoinRequest, OptionMismatch, Transport, probe_joiner_addresses};
use hasup_net::peer::join::{PreviewResponse, TokenProof};
use hasup_net::peer::{PeerRefusal, PeerRequest, PeerResponse, PeerService, PeerVerdict};
use hasup_store::WriteError;
use hasup_store::raft::ProposeError;
use hasup_store::tables::{Command, CommandRejection, CommandReply, NewMember, Proposal, ReplicatedState, exclusion};

use super::Cluster;
use super::address_change::{AddressChangeError, verify_and_store_member_addresses};
use super::ca::issue_member_certificate;
use super::certificate::other_member_owning_host;
use super::link_check::unreached_members;
use super::replacement::{member_replaced_by_join, record_replacement_member, release_lost_member_identity};
use super::replicas::obstacle_to_another_replica;

/// Timeout for dialing back a joining node's address to verify that it is reachable.
const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the store write that adds a joining member.
const ADD_MEMBER_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a quorum to confirm a write or read that a peer has forwarded to this node as Raft leader.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// The part of the peer service that the groups above the cluster group provide.
pub(crate) trait PeerServiceExtension: Send + Sync {
    /// Returns the text of the active node's `declared.toml`, for a node that is about to join.
    fn declarations_for_joiner(&self) -> BoxFuture<'_, Result<String, JoinRefusal>>;

    /// Responds to a new cluster's request to pair.
    fn pair(&self, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>>;

    /// Responds to an encrypted request, if it is from the other site.
    fn respond_to_site(&self, sealed: Vec<u8>) -> BoxFuture<'_, Option<Vec<u8>>>;

    /// Handles a request that [`PeerRequestHandler`] does not handle itself.
    fn handle(&self, from: NodeId, request: PeerRequest) -> BoxFuture<'_, Result<PeerResponse, PeerRefusal>>;

    /// Checks whether a joining data node can hold the cluster's data. `is_known` is set if the node is a member
    /// already and repeats its request.
    fn validate_join<'a>(
        &'a self,
        request: &'a JoinRequest,
        state: &'a ReplicatedState,
        is_known: bool,
    ) -> BoxFuture<'a, Result<(), JoinRefusal>>;
}

/// Handles the requests that a node receives from other nodes.
pub(crate) struct PeerRequestHandler {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) extension: Box<dyn PeerServiceExtension>,
}

impl PeerRequestHandler {
    async fn dispatch_request(&self, from: NodeId, request: PeerRequest) -> Result<PeerResponse, PeerRefusal> {
        match request {
            PeerRequest::Ping => Ok(PeerResponse::Pong {
                node: self.cluster.local_node.me,
                name: self.cluster.local_node.name.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                wall_ms: Some(super::clock_offsets::wall_ms()),
                unreached: unreached_members(&self.cluster).into_iter().collect(),
                links: self.cluster.network.link_health.findings(),
            }),
            PeerRequest::Raft(_) | PeerRequest::Audit(_) if self.cluster.consensus.is_superseded() => {
                Err(peer_refusal_because("the cluster was recovered without the answering node"))
            }
            PeerRequest::Raft(bytes) | PeerRequest::Audit(bytes) => {
                Ok(PeerResponse::Raft(self.cluster.consensus.serve(from, &bytes).await))
            }
            PeerRequest::Propose(bytes) => {
                let proposal: Proposal = codec::decode(&bytes).map_err(peer_refusal_because)?;
                match self.cluster.consensus.propose(proposal, QUORUM_TIMEOUT).await {
                    Ok(reply) => Ok(PeerResponse::Propose(codec::encode(&reply))),
                    Err(ProposeError::NotLeader { leader }) => Err(PeerRefusal::NotLeader { leader }),
                    Err(ProposeError::NotDone(_)) => Err(PeerRefusal::NotLeader { leader: None }),
                    // An empty response does not decode, so the sender learns that the outcome is unknown.
                    Err(ProposeError::Unknown(_)) => Ok(PeerResponse::Propose(Vec::new())),
                }
            }
            PeerRequest::ReadIndex => {
                let index = self.cluster.consensus.read_index(QUORUM_TIMEOUT).await.map_err(peer_refusal_because)?;
                Ok(PeerResponse::ReadIndex { index })
            }
            PeerRequest::Renew { .. } => Err(PeerRefusal::Unsupported),
            PeerRequest::Moved(addresses) => {
                verify_and_store_member_addresses(&self.cluster, from, addresses)
                    .await
                    .map_err(AddressChangeError::into_refusal)?;
                Ok(PeerResponse::Moved)
            }
            PeerRequest::DaemonStart => Ok(PeerResponse::DaemonStart(self.cluster.local_node.start)),
            PeerRequest::Pulse(packet) => {
                Ok(PeerResponse::Pulse(self.cluster.heartbeats.handle_fallback_packet(&packet)))
            }
            PeerRequest::Verdict => Ok(PeerResponse::Verdict(self.verdict(from))),
            PeerRequest::TimelineHistory { .. }
            | PeerRequest::Checkpoint { .. }
            | PeerRequest::ReachPostgres
            | PeerRequest::Needs
            | PeerRequest::ClusterSettings { .. }
            | PeerRequest::RestartPostgres
            | PeerRequest::Consul(_)
            | PeerRequest::Files(_)
            | PeerRequest::Declared { .. }
            | PeerRequest::TimerStamps
            | PeerRequest::IsFileSource
            | PeerRequest::DeclaredThings
            | PeerRequest::UserSlots { .. }
            | PeerRequest::Return
            | PeerRequest::SealedReturn { .. }
            | PeerRequest::HasAll(_)
            | PeerRequest::LeftSlots
            | PeerRequest::LogicalSlots
            | PeerRequest::Log { .. }
            | PeerRequest::Salvage
            | PeerRequest::Backup(_)
            | PeerRequest::Notify(_)
            | PeerRequest::Pool(_)
            | PeerRequest::Notice(_)
            | PeerRequest::Admin(_) => self.extension.handle(from, request).await,
        }
    }

    async fn admit_joining_node(&self, request: JoinRequest) -> Result<JoinGrant, JoinRefusal> {
        let state = self.cluster.store.state();
        let now = wall_now();
        let token = request.token.verify(state.tokens.values().map(AsRef::as_ref), now)?.clone();
        let not_now = |because: &str| JoinRefusal::NotNow { because: because.to_owned() };
        let trust = state.trust.clone().ok_or_else(|| not_now("it has no certificate authority yet"))?;
        let identity = state.identity.clone().ok_or_else(|| not_now("it is being started"))?;
        self.validate_join_request(&request, &state).await?;

        // The servers of `hasup agent` receive their heartbeats on another port.
        let transports = if self.cluster.local_node.is_agent { &[Transport::Tcp][..] } else { &Transport::BOTH };
        let unreachable =
            probe_joiner_addresses(&request.peer_addresses, transports, &request.probe_key, DIAL_BACK_TIMEOUT).await;
        if !unreachable.is_empty() {
            return Err(JoinRefusal::Unreachable {
                from: self.cluster.local_node.name.clone(),
                addresses: unreachable,
            });
        }
        // The same node may be retrying because the response to its first request was lost.
        let known = state.member_named(request.name.as_str()).filter(|member| member.pulse_key == request.pulse_key);
        let id = match known {
            Some(member) => member.id,
            None => self.add_member(&request, &token.id).await?,
        };
        record_replacement_member(&self.cluster, &request.name, id)
            .await
            .map_err(|error| not_now(&error.to_string()))?;
        let member = new_member(&request, 0).with_id(id);
        let certificate = issue_member_certificate(
            &self.cluster,
            &trust.value,
            &member,
            request.csr.clone(),
            request.certificate_hosts(),
        )
        .map_err(|error| JoinRefusal::BadRequest { because: error.to_string() })?;
        let mut members: Vec<Member> =
            self.cluster.store.state().members.values().map(|member| (**member).clone()).collect();
        members.retain(|other| other.id != id);
        members.push(member);
        let generation = identity.value.generation;
        let members = match generation.number() {
            0 => codec::encode_for_non_member(&members),
            // After a recovery, only releases that support epochs are admitted.
            _ => codec::encode_for_non_member(&(members, generation)),
        };
        tracing::info!(node = %id, name = %request.name, "a node was admitted");
        Ok(JoinGrant {
            node_id: id,
            cluster_id: identity.value.id.clone(),
            cluster_name: identity.value.name.clone(),
            certificate,
            ca_certificates: trust.value.ca_certificates.clone(),
            cluster_secret: self.cluster.secret.current(),
            members,
        })
    }

    /// Validates a join request as far as possible before anything is changed.
    async fn validate_join_request(&self, request: &JoinRequest, state: &ReplicatedState) -> Result<(), JoinRefusal> {
        let cluster = env!("CARGO_PKG_VERSION");
        if !is_version_compatible(&request.version, cluster) {
            return Err(JoinRefusal::WrongVersion { joiner: request.version.clone(), cluster: cluster.to_owned() });
        }
        let is_same_node = |member: &Member| member.name == request.name && member.pulse_key == request.pulse_key;
        let lost = member_replaced_by_join(&self.cluster, request, state).map(|member| member.id);
        for member in state.members.values().filter(|member| !is_same_node(member) && Some(member.id) != lost) {
            if member.name == request.name {
                return Err(JoinRefusal::NameTaken { name: request.name.clone() });
            }
            let taken = request.peer_addresses.iter().find(|address| member.peer_addresses.contains(address));
            if let Some(address) = taken {
                return Err(JoinRefusal::AddressTaken { address: address.clone(), member: member.name.clone() });
            }
        }
        let joiner = new_member(request, 0).with_id(NodeId(0));
        for host in &request.extra_names {
            if let Some(member) = other_member_owning_host(host, &joiner, state) {
                return Err(JoinRefusal::AddressTaken { address: host.clone(), member: member.name.clone() });
            }
        }
        // The options of a node that was already admitted are irrelevant.
        let is_known = state.members.values().any(|member| is_same_node(member));
        let mut options = request.options.clone();
        let has_zone = options.remove(JoinRequest::ZONE_KEY).is_some();
        let differing = differing_options(&state.options, &options)?;
        if !differing.is_empty() && !is_known {
            return Err(JoinRefusal::OptionsDiffer { differing });
        }
        let has_database = self.cluster.local_node.has_database;
        if (request.postgres_port != hasup_ha::record::NO_POSTGRES_PORT) != has_database {
            let kind = if has_database { "has a database" } else { "has no database" };
            return Err(JoinRefusal::BadRequest { because: format!("the cluster {kind}, unlike the joining node") });
        }
        let capabilities = Capabilities::unmarked(request.kind);
        let is_new_replica = capabilities.is_replica() && !is_known;
        if let Some(because) = obstacle_to_another_replica(&self.cluster, state).filter(|_| is_new_replica) {
            return Err(JoinRefusal::NoReplica { because });
        }
        if capabilities.holds_database && has_database {
            let needs_zone = capabilities.holds_data && state.options.durability == Durability::TwoZones;
            if needs_zone && !has_zone && !is_known {
                return Err(JoinRefusal::NeedsZone);
            }
            self.extension.validate_join(request, state, is_known).await?;
        }
        Ok(())
    }

    async fn add_member(&self, request: &JoinRequest, token: &str) -> Result<NodeId, JoinRefusal> {
        let why = hasup_ha::record::DecisionExplanation {
            facts: vec![format!(
                "{} asked to join with token {token} from {}",
                request.name,
                request.peer_addresses.join(", ")
            )],
            rule: "a join token".to_owned(),
            step: format!("{} becomes a member", request.name),
        };
        let generation =
            self.cluster.store.state().assignment.as_ref().map(|record| record.value.generation).unwrap_or_default();
        let event = self.cluster.new_history_event(EventKind::MemberJoined, generation, why);
        let state = self.cluster.store.state();
        let priority = priority_for_new_member(state.members.values().map(|member| member.priority));
        let mut member = new_member(request, priority);
        if let Some(left) = exclusion::rejoin_candidates(&state).filter(|left| left.name == request.name).last() {
            (member.priority, member.nofailover) = (left.priority, left.nofailover);
            // The settings of a data node that was turned into a replica do not say so, and commits must not wait for it.
            if left.capabilities().is_replica()
                && !left.capabilities().is_delayed()
                && Capabilities::unmarked(member.kind).holds_data
            {
                member.kind = left.kind;
            }
        }
        if let Some(lost) = member_replaced_by_join(&self.cluster, request, &state) {
            (member.priority, member.nofailover) = (lost.priority, lost.nofailover);
            let given = release_lost_member_identity(&self.cluster, lost, request).await;
            given.map_err(|error| JoinRefusal::NotNow { because: error.to_string() })?;
        }
        let command = Command::AddMember { member, token: Some(token.to_owned()) };
        match self.cluster.store.write(command, Some(event), ADD_MEMBER_TIMEOUT).await {
            Ok(CommandReply::MemberAdded { id, .. }) => Ok(id),
            Ok(_) => Err(JoinRefusal::NotNow { because: "its store returned an unexpected response".to_owned() }),
            Err(WriteError::Refused(CommandRejection::NameTaken { name, .. })) => Err(JoinRefusal::NameTaken { name }),
            Err(WriteError::Refused(CommandRejection::AddressTaken { address, by })) => {
                let member = self
                    .cluster
                    .store
                    .state()
                    .members
                    .get(&by)
                    .map_or_else(|| self.cluster.local_node.name.clone(), |member| member.name.clone());
                Err(JoinRefusal::AddressTaken { address, member })
            }
            Err(WriteError::Refused(CommandRejection::TokenUnknown { .. } | CommandRejection::TokenExpired { .. })) => {
                Err(JoinRefusal::WrongToken)
            }
            Err(WriteError::Refused(CommandRejection::TooOld { version, .. })) => {
                Err(JoinRefusal::WrongVersion { joiner: version, cluster: env!("CARGO_PKG_VERSION").to_owned() })
            }
            Err(error) => Err(JoinRefusal::NotNow { because: error.to_string() }),
        }
    }
}

impl PeerService for PeerRequestHandler {
    fn handle(&self, from: NodeId, request: PeerRequest) -> BoxFuture<'_, PeerResponse> {
        async move { self.dispatch_request(from, request).await.unwrap_or_else(PeerResponse::Refused) }.boxed()
    }

    fn preview_join(&self, token: TokenProof, name: NodeName) -> BoxFuture<'_, PreviewResponse> {
        async move {
            let state = self.cluster.store.state();
            token.verify(state.tokens.values().map(AsRef::as_ref), wall_now())?;
            if state.member_named(name.as_str()).is_some() {
                return Ok(None);
            }
            self.extension.declarations_for_joiner().await.map(Some)
        }
        .boxed()
    }

    fn pair(&self, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        self.extension.pair(request)
    }

    fn respond_to_site(&self, sealed: Vec<u8>) -> BoxFuture<'_, Option<Vec<u8>>> {
        self.extension.respond_to_site(sealed)
    }

    fn member(&self, name: &str) -> Option<NodeId> {
        let state = self.cluster.store.state();
        let known = state.member_named(name).map(|member| member.id);
        if state.members.contains_key(&self.cluster.local_node.me) {
            return known;
        }
        // A node that has just joined replays the store from the beginning, when its senders were not yet members.
        // Until it reaches its own admission, it accepts the peers that it learned of at the join.
        self.cluster.local_node.initial_peers.get(name).copied().or(known)
    }

    fn is_member(&self, name: &str, node: NodeId) -> bool {
        // Node ids are assigned in order. An id that this node has not seen assigned belongs to a node that joined
        // while this one was away. That node may be the Raft leader by now, and the only one that can bring this node
        // up to date.
        let state = self.cluster.store.state();
        let is_news = node > self.cluster.local_node.me && node >= state.next_node_id;
        is_news || self.member(name) == Some(node)
    }

    fn is_excluded(&self, name: &str, node: NodeId) -> bool {
        let state = self.cluster.store.state();
        !state.members.contains_key(&node)
            && state.left_behind.get(&node).is_some_and(|left| left.name.as_str() == name)
    }

    fn verdict(&self, node: NodeId) -> PeerVerdict {
        let state = self.cluster.store.state();
        let is_removed = self.cluster.membership.current(&state) == MembershipStatus::Removed;
        PeerVerdict {
            epoch: self.cluster.local_node.cluster_generation,
            has_stopped: is_removed || self.cluster.heartbeats.superseding_epoch().is_some(),
            is_asker_removed: exclusion::is_removed(&state, node),
        }
    }

    fn join(&self, request: JoinRequest, _remote: SocketAddr) -> BoxFuture<'_, Result<JoinGrant, JoinRefusal>> {
        self.admit_joining_node(request).boxed()
    }
}

pub(crate) fn peer_refusal_because(because: impl ToString) -> PeerRefusal {
    PeerRefusal::Unable { because: because.to_string() }
}

/// The failover priority of a cluster's first node.
pub const FIRST_NODE_PRIORITY: u32 = 100;

/// Returns the priority for a joining node: one below the lowest in `members`. Among nodes with priority 0, the one
/// that joined last ranks last.
fn priority_for_new_member(members: impl Iterator<Item = u32>) -> u32 {
    members.min().map_or(FIRST_NODE_PRIORITY, |lowest| lowest.saturating_sub(1))
}

fn new_member(request: &JoinRequest, priority: u32) -> NewMember {
    NewMember {
        name: request.name.clone(),
        kind: request.kind,
        peer_addresses: request.peer_addresses.clone(),
        api_address: request.api_address.clone(),
        postgres_host: request.postgres_host.clone(),
        postgres_port: request.postgres_port,
        pulse_key: request.pulse_key,
        priority,
        nofailover: false,
        version: request.version.clone(),
    }
}

/// Returns the options given to a joining node that differ from the cluster's.
fn differing_options(
    present: &ClusterOptions,
    asked: &BTreeMap<String, String>,
) -> Result<Vec<OptionMismatch>, JoinRefusal> {
    let asked = options::apply_option_changes(present, asked)
        .map_err(|error| JoinRefusal::BadRequest { because: error.to_string() })?;
    let asked = options::list_options(&asked);
    let differ = options::list_options(present).into_iter().filter_map(|(name, present)| {
        let asked = asked.get(&name).filter(|asked| **asked != present)?.clone();
        Some(OptionMismatch { name, asked, present })
    });
    Ok(differ.collect())
}

/// Returns whether a node of version `joiner` may join: it must have the same major and minor version, or the next
/// minor one. Each release supports its predecessor, so that a machine can be replaced during an upgrade.
fn is_version_compatible(joiner: &str, cluster: &str) -> bool {
    let release = |version: &str| {
        let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
        Some((numbers.next()??, numbers.next()??))
    };
    let Some(((major, minor), (own_major, own_minor))) = release(joiner).zip(release(cluster)) else { return false };
    major == own_major && (minor == own_minor || Some(minor) == own_minor.checked_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joining_node_is_told_which_options_differ_from_the_clusters() {
        let present = ClusterOptions::default();
        let differ = |texts: &[&str]| {
            let texts: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();
            differing_options(&present, &options::parse_option_changes(&texts).unwrap()).unwrap()
        };
        assert_eq!(differ(&[]), []);
        assert_eq!(differ(&["durability=two_nodes,check_ttl_multiplier=1.0"]), []);
        let differing = differ(&["durability=one_node"]);
        let told = JoinRefusal::OptionsDiffer { differing }.to_string();
        assert!(told.contains("durability is two_nodes in the cluster, but one_node was given here"), "{told}");
        assert!(told.contains("`hasup options set durability=one_node`"), "{told}");
    }

    #[test]
    fn joining_node_gets_a_lower_priority_than_all_members() {
        assert_eq!(priority_for_new_member([100, 7, 98].into_iter()), 6);
        assert_eq!(priority_for_new_member([100, 0].into_iter()), 0);
        assert_eq!(priority_for_new_member(std::iter::empty()), FIRST_NODE_PRIORITY);
    }
}
