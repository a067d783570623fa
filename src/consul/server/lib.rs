//! Consul's HTTP API and DNS interface, served from hasup's replicated tables and compatible with Consul's clients.
//!
//! ```text
//! clients ──► server ──► routes ──► kv, txn, session, agent, catalog, health, … ──► Store ──► Raft
//!                                       ▲                                             │
//!                                       └── read: blocking queries ◄──── tables ◄─────┤
//! clients ──► dns: nodes and services by name ◄───────────────────────────────────────┘
//! on the Raft leader:  leader_tasks: expires sessions, and keeps the members in the catalog
//! on every node:       check_runner: runs the checks that are registered on that node
//! `hasup agent`:       client: a client agent, or the agent inside a server; agents: what the servers do for them
//! ```
//!
//! Consul's terms and quirks stay in this crate. Anything that must be decided at one index of the Raft log is a
//! [`TransactionStep`] of the core. A node and the standalone agent have no separate agent state: a registration is
//! written to the tables immediately, so it survives a restart.
//!
//! Deliberately absent: the service mesh and multiple datacenters. Reads of them return what a Consul that does not use
//! them would.
//!
//! On a node, requests change only Consul's tables, never the cluster's members, voters or roles, because any local
//! user can reach the port. The [`servers`] of `hasup agent` follow Consul's rules instead.
//!
//! Other machines can reach a node only over HTTPS, and only while requests without a token are denied. The code that
//! opens the ports enforces this. `hasup agent` is not a node: like Consul, it listens wherever it is configured to.

// Unit tests write fixtures and spawn freely. The bans apply to production code, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod acl;
mod agent;
mod agents;
mod auto_encrypt;
mod autopilot;
mod budget;
mod cache;
mod catalog;
mod certificates;
mod check_runner;
mod client;
pub mod config_file;
mod current_settings;
mod definitions;
mod dns;
mod event;
mod filter;
mod go;
pub mod hcl;
mod health;
mod host_info;
mod http_rules;
pub mod keyring;
mod kv;
mod leader_tasks;
mod leadership;
mod limits;
mod listener;
mod managed;
mod operator;
mod operator_reports;
mod pattern;
mod query;
mod read;
mod records;
mod registration;
mod reply;
mod request;
mod response_types;
mod routes;
mod server;
pub mod servers;
mod session;
pub mod snapshot;
mod stubs;
mod telemetry;
#[cfg(test)]
mod tests;
mod throttle;
mod tuning;
mod txn;
mod ui;
mod unreadable;
mod view;
mod web_ui;

#[cfg(test)]
mod format_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hasup_base::config::Secret;
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_store::leader_contact::hold_timeout;
use hasup_store::tables::kv::RESERVED_PREFIX;
use hasup_store::tables::{ReplicatedState, TransactionFailure, TransactionStep, WatchTarget, releases};
use hasup_store::{Store, TransactionResult, WriteError};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use self::acl::AclState;
pub use self::acl::{AclDownPolicy, AclMode, AclSettings, has_node_token};
use self::agents::liveness::{AgentDeadlines, DirectHeartbeats};
pub use self::agents::{
    AgentOrigin, ClientAgentInfo, client_agent_key, disable_client_agents, enable_client_agents, list_client_agents,
    serve_client_agent,
};
pub use self::auto_encrypt::{AutoCertificate, prepare_certificate_file, renew_certificate};
use self::budget::HttpBudget;
pub use self::budget::cpu::CpuThrottle;
pub use self::certificates::{
    CertificateFiles, ReloadingCertificates, TlsVersionAndCiphers, explain_certificate_error, load_check_tls,
};
use self::check_runner::CheckRunnerState;
use self::client::ClientState;
pub use self::client::{AgentHealth, ClientAgent, ClientAgentError, ClientAgentSettings, ServerDialer, ServerStream};
use self::current_settings::SettingsHistory;
use self::definitions::DefinitionState;
pub use self::definitions::{AgentDefinitions, CheckProbe, ConfigReloader, read_saved_probes};
pub use self::dns::{DnsDomain, DnsListener, DnsSettings, SoaTimers, serve_dns};
pub use self::go::json::json_field;
pub use self::go::parse_base64;
pub use self::http_rules::{HttpRules, InvalidIpNetwork, IpNetwork};
use self::leader_tasks::LeaderTaskState;
pub use self::limits::TableSizeLimits;
use self::limits::UnappliedWriteBytes;
pub use self::listener::{ConsulListener, UnixSocketPermissions};
pub use self::managed::{ManagedCatalogEntries, ManagedServicePlacement};
use self::reply::HttpError;
pub use self::server::serve;
pub use self::telemetry::TelemetrySettings;
use self::telemetry::{Telemetry, Timer};
use self::throttle::Throttles;
pub use self::tuning::{AgentTuning, QueryTime, RateLimit, RequestLimits};
pub use self::unreadable::{UnreadableTableRecord, check_records};
pub use self::web_ui::{ApiCallError, ApiCaller, WebUiHandler};

/// Parses a duration in Consul's syntax, such as `10s`.
///
/// # Errors
/// A message that explains why the text is invalid.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    go::duration::parse(text)
}

/// Timeout for a write, including the wait for a Raft leader, unless an election may take longer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(9);

/// Controls which health checks may run programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ScriptCheckPolicy {
    /// Script checks are disabled.
    #[default]
    Off,
    /// Only checks from the agent's configuration files may run programs.
    LocalOnly,
    /// Checks registered by any client may run programs too.
    All,
}

/// The kind of process that serves the Consul API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deployment {
    /// A node of a cluster that `hasup start` created. Only root changes its members and its ACL mode.
    Node,
    /// `hasup agent` as a single server that never has peers.
    Standalone,
    /// `hasup agent` as one of several servers.
    Server,
    /// `hasup agent` as a client agent, which forwards requests to the servers.
    Client,
}

impl Deployment {
    /// Returns whether the process is `hasup agent`, which takes its settings from Consul's configuration files.
    pub fn is_agent(self) -> bool {
        self != Self::Node
    }
}

/// The settings of the Consul API on one node or standalone agent.
#[derive(Debug, Clone)]
pub struct ConsulSettings {
    pub node: String,
    pub datacenter: String,
    /// The policy that decides which health checks may run programs.
    pub scripts: ScriptCheckPolicy,
    /// The minimum TTL of a session.
    pub session_ttl_min: Duration,
    /// The kind of process that serves the API.
    pub deployment: Deployment,
    /// The node's UUID, if one is configured.
    pub id: Option<String>,
    /// The node's metadata in the catalog.
    pub meta: BTreeMap<String, String>,
    /// Settings of the DNS interface.
    pub dns: DnsSettings,
    /// ACL settings of a standalone agent.
    pub acl: AclSettings,
    /// Size limits of Consul's tables.
    pub limits: TableSizeLimits,
    /// Directory for temporary files, such as snapshots in transfer.
    pub temp_dir: PathBuf,
    /// The `data_dir` of `hasup agent`. `None` on a node, and with `-dev`.
    pub agent_data_dir: Option<PathBuf>,
    /// The rules of an agent's `http_config`.
    pub http_rules: HttpRules,
    /// The node's tagged addresses that differ from its address.
    pub tagged_addresses: BTreeMap<String, String>,
    pub tuning: AgentTuning,
    pub telemetry: TelemetrySettings,
    /// Whether a server has `auto_encrypt.allow_tls`.
    pub issues_agent_certificates: bool,
    /// The `performance.raft_multiplier` of a server.
    pub raft_multiplier: Option<u32>,
}

impl Default for ConsulSettings {
    fn default() -> Self {
        Self {
            node: String::new(),
            datacenter: "dc1".to_owned(),
            scripts: ScriptCheckPolicy::Off,
            session_ttl_min: Duration::from_secs(10),
            deployment: Deployment::Node,
            id: None,
            meta: BTreeMap::new(),
            dns: DnsSettings::default(),
            acl: AclSettings::default(),
            limits: TableSizeLimits::default(),
            temp_dir: std::env::temp_dir(),
            agent_data_dir: None,
            http_rules: HttpRules::default(),
            tagged_addresses: BTreeMap::new(),
            tuning: AgentTuning::default(),
            telemetry: TelemetrySettings::default(),
            issues_agent_certificates: false,
            raft_multiplier: None,
        }
    }
}

/// A callback that returns how long each other member has been unreachable from this node.
pub type UnreachableDurationsCallback = Arc<dyn Fn() -> BTreeMap<NodeId, Duration> + Send + Sync>;

/// A callback that returns whether connections between the servers fail.
pub type BrokenLinkCallback = Box<dyn Fn() -> bool + Send + Sync>;
/// A callback that returns, on the leader, the members that cannot write to the store because of a broken link.
pub type DisconnectedMembersCallback = Box<dyn Fn() -> BTreeSet<NodeId> + Send + Sync>;

/// The Consul API of one node. Cheap to clone.
#[derive(Clone)]
pub struct Consul {
    inner: Arc<ConsulInner>,
}

struct ConsulInner {
    settings: SettingsHistory,
    store: Store,
    silences: UnreachableDurationsCallback,
    /// Set only on a member of a cluster.
    has_broken_link: std::sync::OnceLock<BrokenLinkCallback>,
    /// Set only on a member of a cluster.
    is_blocked_leader: OnceLock<BrokenLinkCallback>,
    /// Set only on a member of a cluster.
    disconnected_members: OnceLock<DisconnectedMembersCallback>,
    self_doubt: Mutex<leadership::SelfDoubt>,
    clerk: LeaderTaskState,
    agent_deadlines: AgentDeadlines,
    direct_heartbeats: DirectHeartbeats,
    /// The state of a client agent. It is never set on a server.
    client: OnceLock<Arc<ClientState>>,
    /// The agent that has the services and checks of a server of `hasup agent`.
    own_agent: OnceLock<Consul>,
    keyring: OnceLock<Arc<dyn keyring::GossipKeyring>>,
    telemetry: Telemetry,
    throttles: Throttles,
    upkeep: CheckRunnerState,
    has_left: watch::Sender<bool>,
    leave_result: watch::Sender<Option<Result<(), String>>>,
    /// Notified when a reload has changed the settings.
    reloads: watch::Sender<()>,
    definitions: DefinitionState,
    /// The boundary between the user events before and after this agent's start.
    event_cutoff: OnceLock<String>,

    /// Set only on a server of `hasup agent`.
    membership: std::sync::OnceLock<Arc<dyn servers::ServerMembership>>,
    /// The command lines of the script checks in the agent's files. They are kept here because any client can write the
    /// tables.
    programs: Mutex<BTreeSet<Vec<String>>>,
    turns: SnapshotPermits,
    budget: HttpBudget,
    caches: cache::Caches,
    in_flight: UnappliedWriteBytes,
    /// The addresses on which DNS is being served.
    dns_addresses: Mutex<Vec<std::net::SocketAddr>>,
    guard: AclState,
    /// The hasup services to register in the catalog for this node, or `None` until they are known.
    managed: watch::Sender<Option<ManagedCatalogEntries>>,
    /// The handler of `/ui/` on the HTTP ports, if the web UI is enabled there.
    web_ui: OnceLock<WebUiHandler>,
}

/// Limits on the number of concurrent snapshot operations.
struct SnapshotPermits {
    /// Permits for restoring a snapshot.
    restore: Semaphore,
    /// Permits for downloading a snapshot.
    save: Arc<Semaphore>,
}

impl Default for SnapshotPermits {
    fn default() -> Self {
        Self { restore: Semaphore::new(1), save: Arc::new(Semaphore::new(2)) }
    }
}

impl std::fmt::Debug for Consul {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consul").field("settings", self.settings()).finish_non_exhaustive()
    }
}

impl Consul {
    /// Creates the Consul API on top of `store`.
    pub fn new(settings: ConsulSettings, store: Store, silences: UnreachableDurationsCallback) -> Self {
        let (clerk, upkeep, has_left) =
            (LeaderTaskState::default(), CheckRunnerState::default(), watch::Sender::new(false));
        let (definitions, programs) = (DefinitionState::default(), Mutex::default());
        let (turns, guard, managed) =
            (SnapshotPermits::default(), AclState::new(&settings.acl), watch::Sender::new(None));
        Self {
            inner: Arc::new(ConsulInner {
                telemetry: Telemetry::new(settings.deployment.is_agent()),
                throttles: Throttles::default(),
                own_agent: OnceLock::new(),
                keyring: OnceLock::new(),
                settings: SettingsHistory::new(settings),
                store,
                silences,
                clerk,
                agent_deadlines: AgentDeadlines::default(),
                direct_heartbeats: DirectHeartbeats::default(),
                client: OnceLock::new(),
                upkeep,
                has_left,
                leave_result: watch::Sender::new(None),
                reloads: watch::Sender::new(()),
                definitions,
                event_cutoff: OnceLock::new(),
                membership: std::sync::OnceLock::new(),
                has_broken_link: std::sync::OnceLock::new(),
                is_blocked_leader: OnceLock::new(),
                disconnected_members: OnceLock::new(),
                self_doubt: Mutex::default(),
                programs,
                turns,
                budget: HttpBudget::default(),
                caches: cache::Caches::default(),
                in_flight: UnappliedWriteBytes::default(),
                dns_addresses: Mutex::default(),
                guard,
                managed,
                web_ui: OnceLock::new(),
            }),
        }
    }

    /// Runs the background tasks while polled: health checks, hasup's own catalog entries and, on the Raft leader,
    /// session expiry.
    pub async fn run_background_tasks(self) {
        let checks = async {
            // A server's own agent runs its checks.
            if self.settings().deployment != Deployment::Server {
                check_runner::run(&self).await;
            }
        };
        let once_open = async {
            servers::wait_until_open(&self).await;
            tokio::join!(
                leader_tasks::run(&self),
                agents::liveness::run(&self),
                checks,
                managed::run(&self),
                event::take_cutoff(&self),
                current_settings::follow_cluster_options(&self)
            );
        };
        tokio::join!(once_open, telemetry::run(&self));
    }

    /// Handles an encoded request that another member sends to this node as the Raft leader, and returns the encoded
    /// response.
    pub async fn handle_peer_request(&self, question: &[u8]) -> Vec<u8> {
        leader_tasks::handle_request_forwarded_to_leader(self, question).await
    }

    /// Completes once a client has requested that the standalone agent leave.
    pub async fn wait_for_leave_request(&self) {
        let mut left = self.inner.has_left.subscribe();
        // This cannot fail, as `self` owns the sender.
        let _ = left.wait_for(|left| *left).await;
    }

    /// Waits until this node is registered in the catalog, which clients expect.
    pub async fn wait_until_registered(&self) {
        loop {
            let state = self.store().state();
            if state.catalog.nodes.contains_key(self.settings().node.as_str()) {
                return;
            }
            let seen = state.watch_index(&WatchTarget::Catalog);
            self.store().wait(&WatchTarget::Catalog, seen, WRITE_TIMEOUT).await;
        }
    }

    /// Registers the services and checks of an agent's files, and deregisters those that have disappeared from them.
    ///
    /// # Errors
    /// A message that describes the invalid definition or the failed write. The call can be repeated.
    pub async fn register_definitions(&self, definitions: &AgentDefinitions) -> Result<(), String> {
        let applied = definitions::apply(self.agent(), definitions).await;
        client::colocated::publish_changes(self.agent()).await;
        applied
    }

    /// Applies the reloadable settings among `reloaded`.
    pub fn reload_settings(&self, reloaded: &ConsulSettings) {
        for consul in std::iter::once(self).chain(self.inner.own_agent.get()) {
            current_settings::reload(consul, reloaded);
        }
    }

    /// Returns the API that has this node's services and checks.
    fn agent(&self) -> &Self {
        self.inner.own_agent.get().unwrap_or(self)
    }

    /// Sets the callback that [`Self::reload`] uses. Only the first call has an effect.
    pub fn set_config_reloader(&self, reloader: ConfigReloader) {
        let _ = self.inner.definitions.reloader.set(reloader);
    }

    /// Serves `/ui/` on the HTTP ports with `handler`. Only the first call has an effect.
    pub fn enable_web_ui(&self, handler: WebUiHandler) {
        let _ = self.inner.web_ui.set(handler);
    }

    /// Rereads an agent's configuration and applies it. On a node, it does nothing.
    ///
    /// # Errors
    /// The configuration is invalid and nothing was changed, or [`Self::register_definitions`] failed.
    pub async fn reload(&self) -> Result<(), String> {
        let Some(reloader) = self.inner.definitions.reloader.get() else { return Ok(()) };
        let definitions = reloader(self.clone()).await?;
        // A server registers the latest definitions once it has joined its cluster. Before that, its tables are not the
        // cluster's, and what it took over from Consul would be lost.
        if self.agent().inner.definitions.has_been_applied().await {
            self.register_definitions(&definitions).await
        } else {
            Ok(())
        }
    }

    /// Replaces the keys, the catalog and the ACL records with those of the snapshot file at `path`, without checking
    /// any token, and applies `extra` in the same transaction. An `ExpectAccess` step among them is checked before the
    /// restore, and the others follow it. On success, this node has applied the import.
    ///
    /// # Errors
    /// The file is invalid, has data that hasup cannot hold while `accepts_loss` is not set, or was not written.
    pub async fn import_snapshot(
        &self,
        path: &std::path::Path,
        accepts_loss: bool,
        extra: Vec<TransactionStep>,
    ) -> Result<snapshot::SnapshotReport, snapshot::SnapshotError> {
        snapshot::import_file(self, path, accepts_loss, extra).await
    }

    /// Creates the built-in policy and tokens of a standalone agent whose configuration enables ACLs.
    ///
    /// # Errors
    /// A message that explains why they could not be written.
    pub async fn init_acls(&self) -> Result<(), String> {
        acl::create_builtin_acl_records(self).await
    }

    /// Replaces the agent tokens from the configuration with those in `reloaded`, and rereads the token file.
    pub async fn replace_configured_acl_tokens(&self, reloaded: &AclSettings) {
        acl::replace_configured_tokens(self, reloaded).await;
    }

    /// Sets the cluster's ACL mode. Returns a new management token if ACLs are enabled for the first time, or if
    /// `wants_token` is set.
    ///
    /// Only root may trigger this, because the caller gains full control of Consul's tables. It ignores the size
    /// limits, as clients may have filled the tables.
    ///
    /// # Errors
    /// A message that explains why nothing was changed.
    pub async fn set_acl_mode(&self, mode: Option<AclMode>, wants_token: bool) -> Result<Option<Secret>, String> {
        acl::store_acl_mode_and_bootstrap(self, mode, wants_token).await
    }

    /// Returns whether the API belongs to `hasup agent`, and not to a node that `hasup start` or `join` created.
    pub fn is_agent(&self) -> bool {
        self.settings().deployment.is_agent()
    }

    /// Returns whether clients have left any trace in this node's replica of the tables: a key, a session or a service
    /// of their own, or ACLs. Clients that only read leave none. An agent is always in use.
    pub fn is_in_use(&self) -> bool {
        let state = self.store().state();
        self.is_agent()
            || state.table.list(b"").any(|(key, _)| !key.starts_with(RESERVED_PREFIX))
            || !state.catalog.sessions.is_empty()
            || self.current_acl_mode() != AclMode::Off
            || view::has_registered_service(&state)
    }

    /// Returns whether a client has registered a service in the catalog.
    pub fn has_registered_service(&self) -> bool {
        view::has_registered_service(&self.store().state())
    }

    /// Returns the name of the datacenter.
    pub fn datacenter(&self) -> &str {
        &self.settings().datacenter
    }

    /// Returns the ACL mode according to this node's replica of the tables.
    pub fn current_acl_mode(&self) -> AclMode {
        acl::acl_mode(self, &self.store().state())
    }

    /// Sets the managed services and checks that the catalog shows for this node.
    pub fn set_managed_entries(&self, managed: ManagedCatalogEntries) {
        // An agent's catalog has only what Consul's would.
        if self.settings().deployment.is_agent() {
            return;
        }
        self.inner.managed.send_if_modified(|known| {
            let is_new = known.as_ref() != Some(&managed);
            if is_new {
                *known = Some(managed);
            }
            is_new
        });
    }

    /// Returns whether a script check may run the command line `words`.
    fn may_run_script(&self, words: &[String]) -> bool {
        match self.settings().scripts {
            ScriptCheckPolicy::Off => false,
            ScriptCheckPolicy::LocalOnly => self.inner.programs.lock().contains(words),
            ScriptCheckPolicy::All => true,
        }
    }

    fn settings(&self) -> &ConsulSettings {
        self.inner.settings.current()
    }

    /// Returns a member's UUID in the catalog, which is the same on every node.
    fn node_uuid(&self, state: &ReplicatedState, name: &str) -> String {
        let given = self.settings().id.as_ref().filter(|_| name == self.settings().node);
        let announced = || Some(servers::server_record(state, servers::find_member(state, name)?.id)?.uuid);
        given.cloned().or_else(announced).unwrap_or_else(|| leader_tasks::derive_node_uuid(state, name))
    }

    /// Returns the state of a client agent, or `None` on a server.
    fn client(&self) -> Option<&ClientState> {
        self.inner.client.get().map(Arc::as_ref)
    }

    fn store(&self) -> &Store {
        &self.inner.store
    }

    /// Reads the tables consistently. The read is held through an election, and fails once the leader is lost.
    async fn read(&self) -> Result<Arc<ReplicatedState>, HttpError> {
        self.read_within(hold_timeout(self.store().timing())).await
    }

    /// Like [`Self::read`], for a caller that cannot wait longer than `limit` for a leader.
    async fn read_within(&self, limit: Duration) -> Result<Arc<ReplicatedState>, HttpError> {
        // The future would otherwise enlarge every blocking query.
        let read = Box::pin(leadership::unless_lost(self, self.store().read_with_timeout(limit))).await?;
        read.map_err(|_| HttpError::no_leader())
    }

    /// Applies a client's `steps` atomically, subject to the size limits. Returns the Raft log index, or the steps that
    /// failed.
    async fn apply_client_steps(
        &self,
        steps: Vec<TransactionStep>,
    ) -> Result<Result<u64, Vec<(u32, TransactionFailure)>>, HttpError> {
        view::reject_changes_to_managed_entries(&self.store().state(), &steps)?;
        self.transact(steps, false).await.map(index_or_failures)
    }

    /// Applies hasup's own `steps` atomically, even if the tables are full. Returns the Raft log index, or the steps
    /// that failed. It also tries while the leader is lost, so that a node whose Raft has stopped reports its checks.
    async fn apply_internal_steps(
        &self,
        steps: Vec<TransactionStep>,
    ) -> Result<Result<u64, Vec<(u32, TransactionFailure)>>, HttpError> {
        self.write(Box::pin(self.store().transact(steps, false, self.write_timeout()))).await.map(index_or_failures)
    }

    async fn transact(&self, steps: Vec<TransactionStep>, reads: bool) -> Result<TransactionResult, HttpError> {
        let _room = limits::reserve_table_space(self, &steps)?;
        self.write(Box::pin(self.store().transact_unless_leader_is_lost(steps, reads, self.write_timeout()))).await
    }

    fn write_timeout(&self) -> Duration {
        // An agent's local store has no elections to wait for, and very slow timers.
        if self.client().is_some() { WRITE_TIMEOUT } else { WRITE_TIMEOUT.max(hold_timeout(self.store().timing())) }
    }

    /// Runs `transaction` if all members support Consul's tables.
    async fn write(
        &self,
        transaction: BoxFuture<'_, Result<TransactionResult, WriteError>>,
    ) -> Result<TransactionResult, HttpError> {
        if !releases::all_members_support(&self.store().state(), Gate::Transactions) {
            return Err(self.tables_unavailable_error());
        }
        let began = Instant::now();
        let result = transaction.await;
        if result.is_ok() && self.client().is_none() {
            self.inner.telemetry.time(Timer::RaftCommit, began.elapsed());
        }
        result.map_err(|error| match error {
            WriteError::NoLeader => HttpError::no_leader(),
            other => HttpError::internal(other.to_string()),
        })
    }

    fn tables_unavailable_error(&self) -> HttpError {
        if self.store().state().members.is_empty() {
            return HttpError::no_leader();
        }
        HttpError::internal(format!(
            "nothing was changed: some nodes of the cluster run a hasup older than {}, which does not know Consul's \
             tables. Upgrade them",
            Gate::Transactions.release()
        ))
    }
}

fn index_or_failures(result: TransactionResult) -> Result<u64, Vec<(u32, TransactionFailure)>> {
    match result {
        TransactionResult::Done { index, .. } => Ok(index),
        TransactionResult::Failed(failures) => Err(failures),
    }
}
