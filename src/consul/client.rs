//! A client agent: it keeps its own services and checks, and forwards everything else to the servers, whose side is
//! [`crate::agents`].
//!
//! ```text
//! clients ──► /v1/agent: the usual handlers ──► local store ──► sync: anti-entropy ──┐
//!        │         └── tokens: cached permissions    └──► saved: the data directory  ├──► link ──► one server
//!        └──► everything else: forward ──────────────────────────────────────────────┘
//! ```
//!
//! The local store is an in-memory Raft group of one, whose catalog holds only this node. The handlers of `/v1/agent`
//! and the check runner therefore work as on a server, and need no server.

mod aliases;
pub(crate) mod endpoints;
pub(crate) mod forward;
pub(crate) mod link;
pub(crate) mod owners;
pub(crate) mod saved;
mod sync;
#[cfg(test)]
mod tests;
pub(crate) mod tokens;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hasup_base::mutation::Mutations;
use hasup_base::sys::tasks::Tasks;
use hasup_base::types::NodeId;
use hasup_ha::record::MemberKind;
use hasup_store::raft::state_machine::StateMachine;
use hasup_store::raft::{CompactionPolicy, Consensus, MemoryLog, RaftParts, RaftTiming};
use hasup_store::tables::catalog::{CatalogName, Health};
use hasup_store::tables::{Command, NewMember, TransactionStep};
use hasup_store::{SingleNodeTransport, Store};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::link::Link;
pub use self::link::{ServerDialer, ServerStream};
use self::owners::Owners;
use self::saved::{SavedIdentity, StateFiles};
use self::tokens::ResolvedTokens;
use crate::acl::{self, AgentTokenKind};
use crate::agents::protocol::{AgentIdentity, Heartbeat, LeaveRequest, SentSecret};
use crate::leader_tasks::default_tagged_addresses;
use crate::records::{CheckRecord, NodeRecord, decode_record, encode_record};
use crate::{Consul, ConsulSettings, Deployment, WRITE_TIMEOUT, check_runner};

/// Scales the timers of the local Raft group, which has no peers to watch, so that an idle agent rarely wakes up.
const RAFT_MULTIPLIER: u32 = 300;
/// Keeps the local Raft log small, as it is in memory.
const COMPACTION: CompactionPolicy = CompactionPolicy { bytes: 512 << 10, entries: 1000, tail: 10 };
/// Timeout for telling the servers that this agent leaves.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings with which a client agent reaches the servers.
pub struct ClientAgentSettings {
    /// The directory for the agent's credential and registrations. It is created if it is missing.
    pub state_dir: PathBuf,
    /// The address of the agent's node in the catalog.
    pub address: String,
    /// The agent's Serf LAN port. Nothing listens on it, but `consul members` shows it.
    pub lan_port: u16,
    /// The LAN ports of servers as `host:port`.
    pub retry_join: Vec<String>,
    pub dialer: ServerDialer,
}

/// The reason why a client agent did not start, or did not leave.
#[derive(Debug, thiserror::Error)]
pub enum ClientAgentError {
    #[error("cannot use {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Unreadable(io::Error),
    #[error(
        "{} is damaged. Restore it, or remove it: the agent then starts without what it held",
        path.display()
    )]
    Damaged { path: PathBuf },
    #[error("the local store failed: {0}")]
    Store(String),
    #[error("the servers did not confirm that this agent has left, so its node will be shown as failed: {0}")]
    NotLeft(String),
}

/// The state that only a client agent has.
pub(crate) struct ClientState {
    identity: AgentIdentity,
    node: NodeRecord,
    lan_port: u16,
    pub(crate) link: Link,
    tokens: ResolvedTokens,
    owners: Mutex<Owners>,
    files: StateFiles,
    /// See [`saved::SavedState::forget_if_consul_has_run`].
    consul_run: Option<String>,
    /// Requests a round of anti-entropy although the local catalog is unchanged.
    sync_wanted: Notify,
    /// The digest of the node's entries in the catalog, if the last round of anti-entropy has not changed them.
    synced_digest: Mutex<Option<u64>>,
}

impl ClientState {
    fn heartbeat(&self, consul: &Consul) -> Heartbeat {
        Heartbeat {
            agent: self.identity.clone(),
            node: self.node.clone(),
            port: self.lan_port,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            token: node_token(consul),
        }
    }
}

/// Returns the token with which the agent registers and removes its node.
fn node_token(consul: &Consul) -> Option<SentSecret> {
    let token = |kind| acl::agent_token(consul, kind);
    token(AgentTokenKind::Agent).or_else(|| token(AgentTokenKind::Default)).map(SentSecret)
}

/// A client agent with its local store.
#[derive(Clone)]
pub struct ClientAgent {
    consul: Consul,
    client: Arc<ClientState>,
    consensus: Consensus,
}

impl ClientAgent {
    /// Loads the agent's saved state. It runs no checks and contacts no server until [`Self::run`].
    ///
    /// # Errors
    /// The state directory is unusable or damaged.
    pub async fn open(
        settings: ConsulSettings,
        own: ClientAgentSettings,
        tasks: &Tasks,
    ) -> Result<Self, ClientAgentError> {
        let (files, SavedIdentity { node_id, credential }, mut saved) = StateFiles::open(&own.state_dir)?;
        let consul_run = match &settings.agent_data_dir {
            Some(folder) => saved.forget_if_consul_has_run(folder)?,
            None => None,
        };
        let id = settings.id.clone().unwrap_or(node_id).to_ascii_lowercase();
        let settings = ConsulSettings { deployment: Deployment::Client, id: Some(id.clone()), ..settings };
        let (consensus, store) = start_local_store(&files.scratch_dir(), tasks).await?;
        let segment = ("consul-network-segment".to_owned(), String::new());
        let node = NodeRecord {
            id,
            tagged_addresses: default_tagged_addresses(&own.address),
            address: own.address,
            meta: std::iter::once(segment).chain(settings.meta.clone()).collect(),
            ..NodeRecord::default()
        };
        let client = Arc::new(ClientState {
            identity: AgentIdentity { name: settings.node.clone(), credential },
            node,
            lan_port: own.lan_port,
            link: Link::new(own.dialer, own.retry_join, saved.servers.clone()),
            tokens: ResolvedTokens::default(),
            owners: Mutex::default(),
            files,
            consul_run,
            sync_wanted: Notify::new(),
            synced_digest: Mutex::default(),
        });
        let consul = Consul::new(settings, store, Arc::new(Default::default));
        consul.inner.client.get_or_init(|| Arc::clone(&client));
        saved::restore(&consul, &client, saved).await?;
        Ok(Self { consul, client, consensus })
    }

    /// Returns the agent's Consul API.
    pub fn consul(&self) -> &Consul {
        &self.consul
    }

    /// Runs the checks, the heartbeats and anti-entropy while polled. The definitions from the configuration files must
    /// be registered before, because anti-entropy removes from the catalog what the agent does not have.
    pub async fn run(self) {
        let (consul, client) = (&self.consul, &*self.client);

        tokio::join!(
            check_runner::run(consul),
            link::run(consul, client),
            sync::run(consul, client),
            aliases::run(consul, client),
            saved::run(consul, client),
        );
    }

    /// Removes the agent's node from the catalog, which ends its sessions. [`Self::run`] must have been dropped, or
    /// its next heartbeat would join again.
    ///
    /// # Errors
    /// No server has confirmed the removal.
    pub async fn leave(&self) -> Result<(), ClientAgentError> {
        let request = LeaveRequest {
            agent: self.client.identity.clone(),
            address: self.client.node.address.clone(),
            token: node_token(&self.consul),
        };
        let left = self.client.link.call_once_on_any_server(&request, LEAVE_TIMEOUT).await;
        left.map_err(|error| ClientAgentError::NotLeft(error.to_string()))
    }

    /// Saves the agent's state, and closes its connections and its local store.
    pub async fn close(self) {
        saved::save_or_log(&self.consul, &self.client).await;
        self.client.link.close();
        self.consensus.shutdown().await;
    }
}

/// Saves the registrations of a client agent, which are otherwise saved a moment after they change.
pub(crate) async fn save_if_client(consul: &Consul) -> Result<(), String> {
    let Some(client) = consul.client() else { return Ok(()) };
    saved::save(consul, client).await.map_err(|error| error.to_string())
}

async fn start_local_store(scratch: &Path, tasks: &Tasks) -> Result<(Consensus, Store), ClientAgentError> {
    fn failed(error: impl std::fmt::Display) -> ClientAgentError {
        ClientAgentError::Store(error.to_string())
    }
    let parts = RaftParts {
        me: NodeId(1),
        log: MemoryLog::default(),
        machine: StateMachine::open(&scratch.join("snapshots")).map_err(failed)?,
        incoming: scratch.join("incoming"),
        timing: RaftTiming::scaled(RAFT_MULTIPLIER),
        compaction: COMPACTION,
        mutations: Mutations::of_this_process(),
        transport: Arc::new(SingleNodeTransport),
    };
    let consensus = Consensus::start(parts).await.map_err(failed)?;
    tasks.spawn("raft", consensus.clone().drive());
    consensus.initialize_single().await.map_err(failed)?;
    let (store, waiters) = Store::new(consensus.clone(), SingleNodeTransport);
    tasks.spawn("store waiters", waiters);
    // The tables accept transactions only once a member has a release that knows them.
    let member = NewMember {
        name: "local".parse().map_err(failed)?,
        kind: MemberKind::Witness,
        peer_addresses: vec!["127.0.0.1:8300".to_owned()],
        api_address: "127.0.0.1:8300".to_owned(),
        postgres_host: "127.0.0.1".to_owned(),
        postgres_port: 5432,
        pulse_key: [0; 32],
        priority: 0,
        nofailover: true,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    store.write(Command::AddMember { member, token: None }, None, WRITE_TIMEOUT).await.map_err(failed)?;
    Ok((consensus, store))
}

/// Applies `steps` to the local store, and waits until they are visible. Returns whether they were applied.
async fn apply_locally(consul: &Consul, steps: Vec<TransactionStep>) -> bool {
    if steps.is_empty() {
        return true;
    }
    let Ok(Ok(index)) = consul.apply_internal_steps(steps).await else { return false };
    consul.store().states().wait_for(|applied| applied.index >= index).await.is_ok()
}

/// Returns the step that sets the status and output of a local check, or `None` if there is no such check.
fn set_status_step(consul: &Consul, id: &CatalogName, health: Health, output: String) -> Option<TransactionStep> {
    let (state, node) = (consul.store().state(), CatalogName::from(consul.settings().node.as_str()));
    let check = state.catalog.checks.get(&(node.clone(), id.clone()))?;
    let body = encode_record(&CheckRecord { output, ..decode_record(&check.record.body) });
    Some(TransactionStep::PutCheck { node, id: id.clone(), service: check.service.clone(), health, body })
}

/// Returns a random duration below `most`, so that agents that started together do not act together.
fn jitter(most: Duration) -> Duration {
    most * u32::from(uuid::Uuid::new_v4().as_bytes()[0]) / 256
}
