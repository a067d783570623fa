//! Consul's HTTP API and its DNS over hasup's replicated tables: its clients cannot tell the difference.
//!
//! ```text
//! clients ──► server ──► routes ──► kv, txn, session, agent, catalog, health, … ──► Store ──► Raft
//!                                       ▲                                             │
//!                                       └── read: waits for a change ◄── tables ◄─────┤
//! clients ──► dns: nodes and services by name ◄───────────────────────────────────────┘
//! on the Raft leader:  clerk: ends sessions that nobody renews, and keeps the members in the catalog
//! on every node:       upkeep: runs the checks that were registered there
//! ```
//!
//! Consul's terms and quirks stay in this crate. What has to be decided at one point of the log is a [`Step`] of the core.
//! There is no agent beside the server: what is registered at a node is in the tables at once, so a restart forgets nothing.
//!
//! Absent on purpose: the service mesh, several datacenters. Reads of them are answered as by a Consul that does not use them.
//!
//! What arrives here changes Consul's tables only. No request touches a member, a voter or a role of the cluster: whoever reaches the port
//! may be any user of the machine.
//!
//! Other machines reach a node by HTTPS alone, and only while nobody may do anything without a token. Whoever opens the ports sees to that.
//! `hasup agent` is no node: it listens where it is told to, as Consul does.

// Unit tests write fixtures and spawn what they like; the bans are for what ships, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod acl;
mod agent;
#[cfg(test)]
mod answers;
mod autopilot;
mod budget;
mod catalog;
mod certificates;
mod clerk;
pub mod config_file;
mod dns;
mod event;
mod filter;
mod go;
#[cfg(test)]
mod hand_overs;
pub mod hcl;
mod health;
mod kv;
mod machine;
mod managed;
mod operator;
mod pattern;
mod port;
mod quiet;
mod read;
mod records;
mod registration;
mod reply;
mod request;
mod room;
mod routes;
mod server;
mod session;
mod shown;
mod snapshot;
mod txn;
mod ui;
mod upkeep;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use hasup_core::store::{Store, Transacted, WriteError};
use hasup_core::tables::{Failure, State, Step, Watch};
use hasup_core::types::NodeId;
use hyper::Method;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Semaphore, watch};

pub use self::acl::{AclMode, AclSettings};
pub use self::certificates::{CertificateFiles, Certificates, TlsPolicy, unusable};
pub use self::dns::{DnsPort, DnsSettings, Domain, Soa, serve_dns};
pub use self::go::parse_base64;
pub use self::managed::{Managed, Place};
pub use self::port::{Port, SocketOwner};
pub use self::room::Room;
pub use self::server::serve;

use self::acl::Guard;
use self::budget::Budget;
use self::clerk::Clerk;
use self::reply::Fault;
use self::request::Request;
use self::room::InFlight;
use self::upkeep::Upkeeping;

/// Reads a duration as Consul writes it, like `10s`.
///
/// # Errors
/// The text that tells what is wrong.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    go::duration::parse(text)
}

/// How long a write waits for a leader. An election takes less than a second.
const WRITE_LIMIT: Duration = Duration::from_secs(9);

/// Whose checks may run programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Scripts {
    /// Nobody's.
    #[default]
    Off,
    /// Those of the agent's own files.
    OfFiles,
    /// Also those of any client.
    OfAll,
}

/// The settings of an agent.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The node's name.
    pub node: String,
    /// The name of the datacenter.
    pub datacenter: String,
    /// Whose checks may run programs.
    pub scripts: Scripts,
    /// The shortest time to live of a session.
    pub session_ttl_min: Duration,
    /// Whether it is no part of a cluster of hasup: `leave` ends it then.
    pub is_alone: bool,
    /// The node's UUID, where it was given one.
    pub id: Option<String>,
    /// What the node says of itself.
    pub meta: BTreeMap<String, String>,
    /// How questions by DNS are answered.
    pub dns: DnsSettings,
    /// Who may do what on an agent that stands for itself.
    pub acl: AclSettings,
    /// How much the tables may take.
    pub room: Room,
    /// A folder for files that go with the process that makes them, as snapshots under way.
    pub scratch: PathBuf,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            node: String::new(),
            datacenter: "dc1".to_owned(),
            scripts: Scripts::Off,
            session_ttl_min: Duration::from_secs(10),
            is_alone: false,
            id: None,
            meta: BTreeMap::new(),
            dns: DnsSettings::default(),
            acl: AclSettings::default(),
            room: Room::default(),
            scratch: std::env::temp_dir(),
        }
    }
}

/// Returns for how long each other member has been silent, as far as this node knows.
pub type Silences = Arc<dyn Fn() -> BTreeMap<NodeId, Duration> + Send + Sync>;

/// Services and checks as files of Consul's agent define them.
#[derive(Debug, Clone, Default)]
pub struct Defined {
    /// The services, each with its checks.
    pub services: Vec<Value>,
    /// The checks beside them.
    pub checks: Vec<Value>,
}

/// Reads the files of an agent, or tells why they cannot be read.
pub type Files = Box<dyn Fn() -> Result<Defined, String> + Send + Sync>;

/// Consul's API on one node. Cheap to clone.
#[derive(Clone)]
pub struct Consul {
    inner: Arc<Inner>,
}

struct Inner {
    settings: Settings,
    store: Store,
    silences: Silences,
    clerk: Clerk,
    upkeep: Upkeeping,
    has_left: watch::Sender<bool>,
    files: OnceLock<Files>,
    /// The programs that the agent's files have checks run, with their arguments. The tables cannot say that: anybody may write there.
    programs: Mutex<BTreeSet<Vec<String>>>,
    turns: Turns,
    budget: Budget,
    in_flight: InFlight,
    guard: Guard,
    /// What the catalog is to show of hasup itself here; none until it is known.
    managed: watch::Sender<Option<Managed>>,
}

/// What few clients may do at a time.
struct Turns {
    /// Restore a snapshot.
    restore: Semaphore,
    /// Fetch one.
    save: Arc<Semaphore>,
}

impl Default for Turns {
    fn default() -> Self {
        Self { restore: Semaphore::new(1), save: Arc::new(Semaphore::new(2)) }
    }
}

impl std::fmt::Debug for Consul {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consul").field("settings", &self.inner.settings).finish_non_exhaustive()
    }
}

impl Consul {
    /// Returns the API over `store`.
    pub fn new(settings: Settings, store: Store, silences: Silences) -> Self {
        let (clerk, upkeep, has_left) = (Clerk::default(), Upkeeping::default(), watch::Sender::new(false));
        let (files, programs) = (OnceLock::new(), Mutex::default());
        let (turns, guard, managed) = (Turns::default(), Guard::default(), watch::Sender::new(None));
        Self {
            inner: Arc::new(Inner {
                settings,
                store,
                silences,
                clerk,
                upkeep,
                has_left,
                files,
                programs,
                turns,
                budget: Budget::default(),
                in_flight: InFlight::default(),
                guard,
                managed,
            }),
        }
    }

    /// Runs checks, and ends sessions while this node leads, for as long as it is polled.
    pub async fn work(self) {
        tokio::join!(clerk::run(&self), upkeep::run(&self), managed::run(&self));
    }

    /// Answers another member that asks this one as the leader; both are encoded.
    pub async fn answer(&self, question: &[u8]) -> Vec<u8> {
        clerk::answer(self, question).await
    }

    /// Resolves once a client has asked an agent that stands for itself to leave.
    pub async fn left(&self) {
        let mut left = self.inner.has_left.subscribe();
        // the sender lives as long as this
        let _ = left.wait_for(|left| *left).await;
    }

    /// Waits until this node is in the catalog, so that clients find what they expect.
    pub async fn ready(&self) {
        loop {
            let state = self.store().state();
            if state.catalog.nodes.contains_key(self.settings().node.as_str()) {
                return;
            }
            let seen = state.watch_index(&Watch::Catalog);
            self.store().wait(&Watch::Catalog, seen, WRITE_LIMIT).await;
        }
    }

    /// Registers the services and checks of this node that `files` define, now and with each [`Self::reload`].
    ///
    /// # Errors
    /// As for [`Self::reload`].
    pub async fn define(&self, files: Files) -> Result<(), String> {
        // only the first to define anything counts
        let _ = self.inner.files.set(files);
        self.reload().await
    }

    /// Reads the files again and registers what they define. What they no longer define stays.
    ///
    /// # Errors
    /// The text that tells what is wrong. What came before that is registered.
    pub async fn reload(&self) -> Result<(), String> {
        let Some(files) = self.inner.files.get() else { return Ok(()) };
        let Defined { services, checks } = files()?;
        let request = |body: &Value| {
            let body = Bytes::from(body.to_string());
            let mut request = Request::new(Method::PUT, Vec::new(), "replace-existing-checks", body);
            request.is_of_files = true;
            request
        };
        let wrong = |kind: &str, body: &Value, fault: &Fault| {
            format!("the {kind} {body} in the agent's files is not valid: {}", fault.text)
        };
        for service in &services {
            let service = registration::as_registered(service);
            let done = agent::register_service(self, request(&service)).await;
            done.map_err(|fault| wrong("service", &service, &fault))?;
        }
        for check in &checks {
            let done = agent::register_check(self, request(check)).await;
            done.map_err(|fault| wrong("check", check, &fault))?;
        }
        Ok(())
    }

    /// Returns whether checks may run this program, with its arguments.
    fn may_run(&self, words: &[String]) -> bool {
        match self.settings().scripts {
            Scripts::Off => false,
            Scripts::OfFiles => self.inner.programs.lock().contains(words),
            Scripts::OfAll => true,
        }
    }

    fn settings(&self) -> &Settings {
        &self.inner.settings
    }

    /// Returns a member's UUID: the same on every node.
    fn id_of(&self, state: &State, name: &str) -> String {
        let given = self.settings().id.as_ref().filter(|_| name == self.settings().node);
        given.cloned().unwrap_or_else(|| clerk::node_id(state, name))
    }

    fn store(&self) -> &Store {
        &self.inner.store
    }

    /// Takes all of `steps` or none, and returns the log index, or the steps that failed.
    async fn change(&self, steps: Vec<Step>) -> Result<Result<u64, Vec<(u32, Failure)>>, Fault> {
        view::check_managed(&self.store().state(), &steps)?;
        let _room = self.reserve_room(&steps)?;
        self.note(steps).await
    }

    /// The same for what hasup itself has found, which is written however full the tables are.
    async fn note(&self, steps: Vec<Step>) -> Result<Result<u64, Vec<(u32, Failure)>>, Fault> {
        match self.write(steps, false).await? {
            Transacted::Done { index, .. } => Ok(Ok(index)),
            Transacted::Failed(failures) => Ok(Err(failures)),
        }
    }

    async fn transact(&self, steps: Vec<Step>, reads: bool) -> Result<Transacted, Fault> {
        let _room = self.reserve_room(&steps)?;
        self.write(steps, reads).await
    }

    async fn write(&self, steps: Vec<Step>, reads: bool) -> Result<Transacted, Fault> {
        if !self.store().state().may_transact() {
            return Err(self.not_yet());
        }
        self.store().transact(steps, reads, WRITE_LIMIT).await.map_err(|error| match error {
            WriteError::NoLeader => Fault::no_leader(),
            other => Fault::internal(other.to_string()),
        })
    }

    fn not_yet(&self) -> Fault {
        if self.store().state().members.is_empty() {
            return Fault::no_leader();
        }
        Fault::internal(
            "nothing was changed: some nodes of the cluster run a hasup older than 0.4.0, which does not know Consul's tables. Upgrade them",
        )
    }
}
