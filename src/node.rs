//! The running node: everything that waits.
//!
//! ```text
//! pulses ─┐                        ┌─> stance to the pulses, at once
//! guard  ─┼─> control_loop: view ──┼─> steps: act ──> PostgreSQL, guard, durable facts
//! store  ─┤        decide          └─> status: publish ──> API, command line, metrics
//! PostgreSQL (database) ─┘
//!
//! on the Raft leader besides:  view ──> assign ──> store          (leader)
//! from outside:  admin <── Handle      service <── peers
//! ```
//!
//! Each event only wakes the loop; the loop looks at everything afresh. Long work on PostgreSQL is one job beside it
//! ([`database`](self)), so that pulses, bars and fences never wait for a copy or a checkpoint.
//!
//! The node calls its peers through [`PeerClient`] and answers them by implementing [`PeerService`];
//! the peer module knows nothing of it.

mod act;
mod address_change;
mod address_hints;
mod admin;
mod alone;
pub mod blocked;
mod broken;
mod certificate;
mod checks;
mod cluster_settings;
pub mod come_back;
mod consul;
mod control_loop;
mod database;
mod declared;
mod disk;
mod dsn;
pub mod durable_file;
pub mod error;
mod events;
mod faults;
mod files;
mod guard_link;
pub mod handle;
mod held_role;
mod jobs;
pub mod keys;
mod leader;
mod leader_link;
mod left_behind;
mod listeners;
mod log_mark;
mod mirrored;
mod names;
mod overrule;
pub(crate) mod password;
mod paused;
mod peer_answers;
mod precedence;
mod preservation;
mod probe;
pub mod progress;
mod publish;
mod reach;
pub mod recovery;
pub mod rejoin;
mod relay;
mod removed;
mod resolver;
pub mod salvage;
mod services;
mod signs;
mod slots;
pub mod status;
pub mod store_repair;
pub mod takeover;
mod tcp_pulses;
mod timers;
mod unreplicated;
mod user_slots;
mod version;
mod views;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hasup_consul::Consul;
use hasup_relay::Program;
use hasup_services::{Renewals, RootLink};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::cluster_settings::ClusterSettings;
use self::database::Database;
use self::declared::Declarations;
use self::durable_file::DurableFile;
use self::guard_link::{GuardLink, GuardPlace};
use self::handle::Handle;
use self::held_role::{HeldRole, Holding};
use self::leader_link::PeerLink;
pub use self::left_behind::{LifeLink, LifeWord};
pub(crate) use self::peer_answers::FIRST_PRIORITY;
use self::peer_answers::PeerAnswers;
use self::status::Status;
use crate::config::{ConsulConfig, LocalConfig};
use crate::guard::{DeadlineSender, GuardProgram, PostgresProcess};
use crate::ha::assign::Assigned;
use crate::ha::durable::DataState;
use crate::ha::plan::Plan;
use crate::ha::record::{Member, MemberKind};
use crate::ha::timing::Timing;
use crate::ha::trouble::Trouble;
use crate::peer::{Addresses, DaemonStart, PeerClient, PeerService};
use crate::postgres::Postgres;
use crate::pulse::{PulseConfig, PulsePeer, Pulses};
use crate::raft::{Consensus, LogMark, RaftTransport};
use crate::role::{Known, Role};
use crate::store::Store;
use crate::sys::clock::boot_now;
use crate::sys::tasks::Tasks;
use crate::tables::State;
use crate::tls::{ClusterSecret, TlsContext};
use crate::types::{BootTime, ClusterGeneration, Generation, Mode, NodeId, NodeName};

/// How long an event for the history may wait for a leader before it is dropped: it is told to the log in any case.
const EVENT_LIMIT: Duration = Duration::from_secs(30);

/// What a node is made of, opened and bound by the composition root.
pub struct NodeParts {
    /// What kept the daemon from running until now, if that was an error.
    pub last_failure: Option<String>,
    /// This node's number.
    pub me: NodeId,
    /// Its name.
    pub name: NodeName,
    /// What it takes part in.
    pub kind: MemberKind,
    /// How its settings say that it takes part.
    pub mode: Mode,
    /// The cluster's id.
    pub cluster_id: String,
    /// Which life of the cluster it belongs to.
    pub cluster_generation: ClusterGeneration,
    /// The cluster's secret.
    pub cluster_secret: ClusterSecret,
    /// The folder of the node's own state.
    pub data_dir: PathBuf,
    /// The most that a copy of the database to this node takes in a second, in KiB.
    pub copy_rate_kib: Option<u32>,
    /// The port for Consul's clients.
    pub consul: ConsulConfig,
    /// The local ports for PostgreSQL.
    pub local: LocalConfig,
    /// What serves them.
    pub relay: Program,
    /// Where `hasup root` has its sockets.
    pub services_dir: PathBuf,
    /// The folder in which root declares what runs here, where that is known.
    pub declared_dir: Option<PathBuf>,
    /// What was there before the store.
    pub begun: Begun,
    /// The repair of the store that is in progress, if any.
    pub store_repair: Option<store_repair::RepairOrder>,
    /// The members by name as this node was told of them when it joined.
    pub first_peers: BTreeMap<String, NodeId>,
    /// Where it is to be found.
    pub addresses: Addresses,
    /// Every host under which its certificate is to hold, by its settings.
    pub certificate_hosts: Vec<String>,
    /// The peers.
    pub peers: PeerClient,
    /// Raft.
    pub consensus: Consensus,
    /// This node's PostgreSQL.
    pub postgres: Arc<Postgres>,
    /// Certificates.
    pub tls: Arc<TlsContext>,
    /// The certificate of the cluster's authority, for clients.
    pub ca_file: PathBuf,
    /// The file with the application's password.
    pub password_file: PathBuf,
    /// Runs the node's tasks.
    pub tasks: Tasks,
}

/// What of a node is there before its store: its promises, its pulses, and the tie to the guard whose deadline they extend.
pub struct Begun {
    durable: DurableFile,
    pulses: Pulses,
    start: DaemonStart,
    guard: GuardLink,
    keep_guard: BoxFuture<'static, ()>,
    news: Arc<Notify>,
    heard: Arc<Notify>,
    heard_for_relay: Arc<Notify>,
    holding: Holding,
}

/// A node cannot begin.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// Its durable facts.
    #[error("open the file with this node's promises to the cluster; without it, the node does not take part")]
    Durable(#[source] std::io::Error),
    /// Its Raft log is not what it was.
    #[error(
        "this node's Raft log is incomplete: it ends at term {} and committed entry {}, but had reached term {} and \
         entry {}. Part of it is missing, or it is an older copy. The node did not start, because it could vote \
         twice. Restore the missing files. If they are lost, run `hasup repair` here: the node gets the log of the \
         others, and keeps its database",
        found.term, found.committed, once.term, once.committed
    )]
    Forgotten {
        /// How far the log has come.
        found: LogMark,
        /// How far it once had.
        once: LogMark,
    },
    /// The pulse port.
    #[error(
        "open the UDP port for heartbeats; without it, the node does not take part. Is another hasup running here?"
    )]
    Pulses(#[source] std::io::Error),
    /// The guard's socket.
    #[error("prepare to extend the guard's deadline")]
    Guard(#[from] crate::guard::GuardError),
}

/// What the node's parts share: what it is, and one owner each of the store, the role, PostgreSQL and the network.
pub(crate) struct Shared {
    own: Own,
    store: Store,
    /// Raft itself: for the leader's work, and for what a peer asks of it.
    consensus: Consensus,
    role: RoleKeeper,
    postgres: Arc<Database>,
    network: Network,
    password: password::AppPassword,
    signals: Signals,
    cluster_settings: ClusterSettings,
    consul: Consul,
    consul_ports: consul::ClosedPorts,
    local: relay::LocalPorts,
    /// What runs beside PostgreSQL.
    services: RootLink,
    files: files::FilesLink,
    mirrored: mirrored::Mirrored,
    store_repair: store_repair::StoreRepair,
    declarations: Declarations,
    user_slots: user_slots::UserSlots,
    tasks: Tasks,
    alone: alone::Alone,
    membership: removed::OwnMembership,
    overruler: overrule::Overruler,
    youth: left_behind::Youth,
    hindrance: come_back::Hindrance,
    /// What is wrong with this node's disks.
    disk: watch::Sender<Option<Trouble>>,
    /// Why writes are blocked, as last published.
    writes_blocked: Mutex<Option<blocked::WritesBlocked>>,
}

/// What this node is: none of it changes while the daemon runs.
struct Own {
    me: NodeId,
    name: NodeName,
    kind: MemberKind,
    cluster_id: String,
    /// See [`rejoin::parted`].
    parted: String,
    cluster_generation: ClusterGeneration,
    cluster_secret: ClusterSecret,
    ca_file: PathBuf,
    password_file: PathBuf,
    data_dir: PathBuf,
    copy_rate_kib: Option<u32>,
    first_peers: BTreeMap<String, NodeId>,
    addresses: Addresses,
    /// Every host under which this node's certificate is to hold, by its settings.
    certificate_hosts: Vec<String>,
    /// This start of the daemon.
    start: DaemonStart,
    /// When that was.
    started_at: BootTime,
}

/// The active role: what this node has promised and holds, and what ends it.
struct RoleKeeper {
    pulses: Pulses,
    guard: GuardLink,
    durable: DurableFile,
    plan: watch::Sender<Arc<Plan>>,
    /// What the other parts are told of the role.
    published: watch::Sender<Known>,
    /// The role that the newest plan holds, for the daemon after this one.
    held: watch::Sender<Option<HeldRole>>,
    assigned: watch::Sender<Arc<Assigned>>,
    /// The highest generation under which this node may have had a primary.
    acted_under: Mutex<Generation>,
    /// When this node last regained quorum.
    quorum: Mutex<crate::ha::alone::QuorumClock>,
    /// Set once the daemon is told to end, with whether it hands the role over first.
    shutdown: watch::Sender<Option<bool>>,
    /// Whether the daemon is about to end: that Raft stops is in order then.
    is_ending: AtomicBool,
}

/// The other members as this node reaches them, and it as they do.
struct Network {
    peers: PeerClient,
    tls: Arc<TlsContext>,
    /// Notified when the certificates on disk are to be read at once.
    reread_certificates: Notify,
    resolver: resolver::Resolver,
    /// New addresses of members that an operator gave this node.
    hints: Arc<address_hints::AddressHints>,
    /// The machines that were seen to run as one member.
    copies: address_change::Copies,
    /// The members that answer no datagrams.
    tcp_pulses: tcp_pulses::TcpPulses,
    /// Whether no other node reaches this node's PostgreSQL.
    is_unreached: AtomicBool,
    /// Whether this node's PostgreSQL runs and takes no connections where clients are sent.
    is_deaf: AtomicBool,
}

/// What wakes the loops.
struct Signals {
    /// Notified when the control loop has something to look at.
    news: Arc<Notify>,
    /// Notified when pulses bring news: the leader looks at once, also while the control loop is busy with a step.
    heard: Arc<Notify>,
    /// Bumped after each round of the control loop; wakes the leader.
    rounds: watch::Sender<u64>,
    /// Notified when the daemon is to begin anew within its process, with what was ordered.
    renewal: Notify,
}

/// A running node.
pub struct Node {
    shared: Arc<Shared>,
    handle: Handle,
    store: Store,
    role: Role,
}

impl Node {
    /// Begins what the store is not needed for: a node whose guard runs a primary keeps that role from here on, however long the store
    /// takes to open.
    ///
    /// `guard` is what to start a guard with, none where a supervisor does that.
    ///
    /// # Errors
    ///
    /// Its durable facts cannot be read, or the pulse port cannot be bound.
    pub fn begin(
        data_dir: &Path,
        services_dir: &Path,
        guard: Option<GuardProgram>,
        pulse: PulseConfig,
        tasks: &Tasks,
    ) -> Result<Begun, NodeError> {
        let durable = DurableFile::open(&data_dir.join("promises")).map_err(NodeError::Durable)?;
        let news = Arc::new(Notify::new());
        let place = GuardPlace { data_dir: data_dir.to_owned(), program: guard };
        let (guard, keep_guard) = GuardLink::new(place);
        let deadlines = DeadlineSender::open(data_dir)?;
        let services = Renewals::new(services_dir);
        let extended = guard.clone();
        let on_lease = move |generation: Generation, end: BootTime| {
            extended.note_extension(generation, end);
            // a guard that is not there kills by itself; the next extension finds its successor
            let _ = deadlines.extend(generation, end);
            services.renew(generation, end);
        };
        let promised = durable.get().lease_span;
        let heard = Arc::new(Notify::new());
        let heard_for_relay = Arc::new(Notify::new());
        let (of_loop, of_leader, of_relay) = (Arc::clone(&news), Arc::clone(&heard), Arc::clone(&heard_for_relay));
        let on_news = move || {
            of_loop.notify_one();
            of_leader.notify_one();
            of_relay.notify_one();
        };
        let start = DaemonStart { boot: pulse.boot, incarnation: pulse.incarnation };
        let origin = recovery::EpochStart::origin(data_dir, pulse.me, pulse.cluster_generation);
        let pulses = Pulses::start(pulse, promised, on_lease, on_news).map_err(NodeError::Pulses)?;
        if let Some(origin) = origin {
            pulses.set_epoch_origin(origin);
        }
        let holding = Holding::default();
        if let Some(held) = HeldRole::read(data_dir) {
            let held = held_role::hold(pulses.clone(), held, durable.get(), data_dir.to_owned(), holding.clone());
            tasks.spawn("held role", held);
        }
        let keep_guard = Box::pin(keep_guard);
        Ok(Begun { durable, pulses, start, guard, keep_guard, news, heard, heard_for_relay, holding })
    }

    /// Starts the rest of the node. It ends when its tasks are drained.
    ///
    /// # Errors
    ///
    /// Its Raft log is not the one that it had.
    pub fn start(parts: NodeParts) -> Result<Self, NodeError> {
        let Begun { durable, pulses, start, guard, keep_guard, news, heard, heard_for_relay, holding } = parts.begun;
        let (found, once) = (parts.consensus.mark(), durable.mark());
        if !found.covers(once) {
            return Err(NodeError::Forgotten { found, once });
        }
        let (plan, _) = watch::channel(Arc::new(control_loop::first_plan()));
        let acted_under = Mutex::new(durable.get().acknowledged);
        let (store, woken) = Store::new(parts.consensus.clone(), PeerLink { peers: parts.peers.clone() });
        let (published_role, role) = Role::new();
        let (services, keep_services) = RootLink::new(&parts.services_dir);
        let consul = consul::api(&parts.name, &parts.consul, store.clone(), pulses.clone(), parts.data_dir.clone());
        let (local, keep_relay) = relay::LocalPorts::new(parts.local, parts.relay);
        let alone = alone::Alone::load(&parts.data_dir, &parts.services_dir);
        let youth = left_behind::Youth::new(&parts.data_dir);
        let parted = rejoin::parted(&parts.data_dir);
        let membership =
            removed::OwnMembership::load(&parts.data_dir, parts.me, parts.cluster_generation, parts.peers.clone());
        let overruler = overrule::Overruler { me: parts.me, store: store.clone(), pulses: pulses.clone() };
        let hints = Arc::new(address_hints::AddressHints::load(
            &parts.data_dir,
            address_hints::LocalNode { id: parts.me, addresses: parts.addresses.peer.clone(), start },
            store.clone(),
            Arc::clone(&parts.tls),
            Arc::clone(&news),
        ));
        let shared = Arc::new(Shared {
            own: Own {
                me: parts.me,
                name: parts.name,
                kind: parts.kind,
                cluster_id: parts.cluster_id,
                parted,
                cluster_generation: parts.cluster_generation,
                cluster_secret: parts.cluster_secret,
                ca_file: parts.ca_file,
                password_file: parts.password_file,
                data_dir: parts.data_dir,
                copy_rate_kib: parts.copy_rate_kib,
                first_peers: parts.first_peers,
                addresses: parts.addresses,
                certificate_hosts: parts.certificate_hosts,
                start,
                started_at: boot_now(),
            },
            store: store.clone(),
            store_repair: store_repair::StoreRepair::new(parts.store_repair, &parts.consensus),
            consensus: parts.consensus,
            role: RoleKeeper {
                pulses,
                guard,
                durable,
                plan,
                published: published_role,
                held: watch::Sender::new(None),
                assigned: watch::Sender::new(Arc::new(Assigned::default())),
                acted_under,
                shutdown: watch::Sender::new(None),
                quorum: Mutex::default(),
                is_ending: AtomicBool::new(false),
            },
            postgres: Arc::new(Database::new(parts.postgres, Arc::clone(&news))),
            network: Network {
                peers: parts.peers,
                tls: parts.tls,
                reread_certificates: Notify::new(),
                resolver: resolver::Resolver::default(),
                hints,
                copies: address_change::Copies::default(),
                tcp_pulses: tcp_pulses::TcpPulses::default(),
                is_unreached: AtomicBool::new(false),
                is_deaf: AtomicBool::new(false),
            },
            password: password::AppPassword::default(),
            signals: Signals { news, heard, rounds: watch::Sender::new(0), renewal: Notify::new() },
            cluster_settings: ClusterSettings::default(),
            consul: consul.clone(),
            consul_ports: consul::ClosedPorts::new(&parts.consul),
            local,
            services,
            files: files::FilesLink::new(&parts.services_dir),
            mirrored: mirrored::Mirrored::default(),
            declarations: Declarations::new(parts.declared_dir),
            user_slots: user_slots::UserSlots::default(),
            tasks: parts.tasks.clone(),
            alone,
            membership,
            overruler,
            youth,
            hindrance: come_back::Hindrance::default(),
            disk: watch::Sender::new(None),
            writes_blocked: Mutex::default(),
        });
        let (published, status) = watch::channel(Arc::new(Status::starting(shared.own.name.to_string())));
        let (handle, orders) = Handle::new(status, 1024);
        let tasks = &parts.tasks;
        // before the control loop's first decision
        left_behind::recall(&shared);
        holding.end();
        tasks.spawn("store waiters", woken);
        tasks.spawn("precedence", precedence::take(shared.role.pulses.threads()));
        tasks.spawn("guard link", keep_guard);
        signs::begin(&shared, parts.last_failure, tasks);
        let watched = Arc::clone(&shared);
        tasks.spawn("postgres watch", Arc::clone(&shared.postgres).watch_postgres(move || watched.postgres_process()));
        tasks.spawn("write probe", Arc::clone(&shared.postgres).probe_writes());
        tasks.spawn("settings of nodes", cluster_settings::watch(Arc::clone(&shared)));
        if parts.kind == MemberKind::Data {
            tasks.spawn("slots", slots::keep(Arc::clone(&shared)));
            tasks.spawn("slots of users", user_slots::keep(Arc::clone(&shared)));
            tasks.spawn("reach", reach::ask(Arc::clone(&shared)));
            tasks.spawn("listening", reach::look(Arc::clone(&shared)));
            tasks.spawn("cluster settings", cluster_settings::follow(Arc::clone(&shared)));
            tasks.spawn("short timelines", Arc::clone(&shared.postgres).name_short_timelines());
            tasks.spawn("log files", Arc::clone(&shared.postgres).fill_wal_files());
            tasks.spawn("warnings", Arc::clone(&shared.postgres).watch_warnings());
            tasks.spawn("recovery", Arc::clone(&shared.postgres).measure_recovery());
            tasks.spawn("connections", Arc::clone(&shared.postgres).count_connections());
            tasks.spawn("paused replay", paused::watch(Arc::clone(&shared)));
            tasks.spawn("held up replay", paused::free_replay(Arc::clone(&shared)));
            tasks.spawn("log end", Arc::clone(&shared.postgres).read_wal_end_offline());
            tasks.spawn("mirrored files", mirrored::watch(Arc::clone(&shared)));
            tasks.spawn("unreplicated writes", unreplicated::track(Arc::clone(&shared)));
            tasks.spawn("rows put aside", act::aside::complete(Arc::clone(&shared)));
        }
        tasks.spawn("consul", consul.work());
        tasks.spawn("services link", keep_services);
        tasks.spawn("services", services::follow(Arc::clone(&shared)));
        tasks.spawn("files", files::keep(Arc::clone(&shared)));
        tasks.spawn("declarations", declared::compare(Arc::clone(&shared)));
        tasks.spawn("what is declared elsewhere", faults::ask(Arc::clone(&shared)));
        consul::open_ports(&shared, parts.consul, tasks);
        tasks.spawn("relay", keep_relay);
        tasks.spawn("local ports", relay::tell(Arc::clone(&shared), heard_for_relay));
        tasks.spawn("postgres log", Arc::clone(&shared.postgres).follow_server_log(shared.own.data_dir.clone()));
        tasks.spawn("control loop", control_loop::run(Arc::clone(&shared), published));
        tasks.spawn("leader", leader::lead(Arc::clone(&shared)));
        tasks.spawn("admin", admin::serve(Arc::clone(&shared), orders));
        tasks.spawn("mode", admin::mode::apply(Arc::clone(&shared), parts.mode));
        tasks.spawn("wake on store", wake_on_store(Arc::clone(&shared)));
        tasks.spawn("wake on guard", wake_on_guard(Arc::clone(&shared)));
        tasks.spawn("disk", disk::watch(Arc::clone(&shared)));
        tasks.spawn("held role", held_role::note(Arc::clone(&shared)));
        tasks.spawn("tcp pulses", tcp_pulses::pulse_over_streams(Arc::clone(&shared)));
        tasks.spawn("own membership", removed::watch(Arc::clone(&shared)));
        tasks.spawn("epoch context", shared.overruler.clone().follow_store());
        tasks.spawn("overrule epochs", shared.overruler.clone().run(shared.signals.rounds.subscribe()));
        tasks.spawn("left behind", left_behind::tell(Arc::clone(&shared)));
        tasks.spawn("other lives", left_behind::remember(Arc::clone(&shared)));
        tasks.spawn("way back", come_back::watch(Arc::clone(&shared)));
        tasks.spawn("addresses for the next start", left_behind::note_addresses(Arc::clone(&shared)));
        tasks.spawn("first elections", left_behind::come_of_age(Arc::clone(&shared)));
        tasks.spawn("addresses", address_change::tell(Arc::clone(&shared)));
        tasks.spawn("address hints", Arc::clone(&shared.network.hints).expire());
        tasks.spawn("version", version::tell(Arc::clone(&shared)));
        tasks.spawn("put back", events::tell_of_put_back(Arc::clone(&shared)));
        tasks.spawn("resolver", resolver::keep(Arc::clone(&shared)));
        tasks.spawn("store audit", shared.consensus.clone().audit());
        tasks.spawn("store repair", store_repair::run(Arc::clone(&shared)));
        tasks.spawn("log mark", log_mark::keep(Arc::clone(&shared)));
        tasks.spawn("certificates", certificate::keep(Arc::clone(&shared)));
        tasks.spawn("password", password::keep(Arc::clone(&shared)));
        Ok(Self { shared, handle, store, role })
    }

    /// Returns a count of the control loop's rounds: one that stands still means that it hangs.
    pub fn rounds(&self) -> watch::Receiver<u64> {
        self.shared.signals.rounds.subscribe()
    }

    /// Returns how others talk to the node.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Returns the replicated tables.
    pub fn store(&self) -> Store {
        self.store.clone()
    }

    /// Returns who is active.
    pub fn role(&self) -> Role {
        self.role.clone()
    }

    /// Returns what answers its peers.
    pub fn peer_service(&self) -> Arc<dyn PeerService> {
        Arc::new(PeerAnswers { shared: Arc::clone(&self.shared) })
    }

    /// Returns Raft's way through `peers`.
    pub fn raft_transport(peers: PeerClient) -> Arc<dyn RaftTransport> {
        Arc::new(PeerLink { peers })
    }

    /// Resolves when the node was asked to stop; true where it is to hand over first.
    pub async fn stop_asked(&self) -> bool {
        let mut shutdown = self.shared.role.shutdown.subscribe();
        let asked = shutdown.wait_for(Option::is_some).await.map(|asked| *asked);
        asked.ok().flatten().unwrap_or(false)
    }

    /// Has the certificates on disk read at once, instead of within a minute.
    pub fn reread_certificates(&self) {
        self.shared.network.reread_certificates.notify_one();
    }

    /// Has the declarations of services read again.
    pub async fn reread_services(&self) {
        if self.shared.services.status().is_some()
            && let Err(why) = self.shared.services.tell(hasup_services::Order::Reload {}).await
        {
            tracing::warn!(why, "the declarations of services were not read again");
        }
    }

    /// Hands the active role over and stops PostgreSQL, within `limit`. The node then no longer counts as able to be active.
    pub async fn hand_over(&self, limit: Duration) {
        self.shared.role.shutdown.send_replace(Some(true));
        self.shared.signals.news.notify_one();
        control_loop::wait_until_stopped(&self.shared, limit).await;
    }

    /// Ends the guard, once nothing is left that it has to stop; no other is started.
    pub async fn end_guard(&self) {
        self.shared.role.guard.dismiss().await;
    }

    /// Ends the local ports for PostgreSQL, with all their connections.
    pub async fn end_relay(&self) {
        self.shared.local.end().await;
    }

    /// Returns whether this node was taken out of the cluster, or is just being, by its own copy of the store.
    pub fn is_out(&self) -> bool {
        let (state, me) = (self.shared.store.state(), self.shared.own.me);
        // numbers are given once: one that was given and is nobody's now was this node's
        state.goals.removing.contains(&me) || (!state.members.contains_key(&me) && me < state.next_node_id)
    }

    /// Notes that this daemon is up and serves all its ports.
    pub fn note_up(&self) {
        held_role::has_come_up(&self.shared.own.data_dir);
    }

    /// Notes how far Raft's log has come, and that the end which comes now is in order. Waits for the disk.
    pub async fn note_log(&self) {
        log_mark::note(&self.shared).await;
        signs::end_in_order(&self.shared).await;
    }

    /// Ends the pulses: the last thing before the process ends, but for Raft's own end.
    pub fn stop_pulses(&self) {
        self.shared.role.is_ending.store(true, Ordering::Relaxed);
        self.shared.signals.news.notify_one();
        self.shared.role.pulses.stop();
    }

    /// Makes durable that a freshly made database is whole: only `hasup start` does this, once.
    ///
    /// # Errors
    ///
    /// The disk did not take it.
    pub fn adopt_fresh_database(data_dir: &std::path::Path) -> std::io::Result<()> {
        let facts = DurableFile::open(&data_dir.join("promises"))?;
        facts.change(|facts| {
            if facts.data == DataState::Empty {
                facts.incarnation = facts.incarnation.next();
                facts.data = DataState::Intact;
            }
        })
    }
}

impl Shared {
    /// Returns the other members, as far as pulses go.
    fn pulse_peers(&self, state: &State) -> Vec<PulsePeer> {
        // a member of another history uses the same generations and timelines for other things (L30)
        let isolated = self.consensus.findings().borrow().isolated.clone();
        let others = state.members.values().filter(|member| member.id != self.own.me && !isolated.contains(&member.id));
        let pulse_peer = |member: &Arc<Member>| PulsePeer {
            id: member.id,
            key: member.pulse_key,
            addresses: self.network.resolver.sockets(&self.network.hints.addresses_of(member)),
        };
        others.map(pulse_peer).collect()
    }

    /// Returns the postmaster that the guard runs.
    fn postgres_process(&self) -> Option<PostgresProcess> {
        self.role.guard.status().and_then(|status| status.postgres)
    }

    /// Returns whether this node is to hand over what role it has: its daemon was told so, or its guard was told to end.
    fn hands_over(&self) -> bool {
        *self.role.shutdown.borrow() == Some(true) || self.role.guard.status().is_some_and(|status| status.is_ending)
    }

    /// Returns whether this daemon was told to end.
    fn is_stopping(&self) -> bool {
        self.role.shutdown.borrow().is_some() || self.role.is_ending.load(Ordering::Relaxed)
    }

    fn note_acted(&self, generation: Generation) {
        let mut acted = self.role.acted_under.lock();
        *acted = (*acted).max(generation);
    }
}

async fn wake_on_store(shared: Arc<Shared>) {
    let mut states = shared.consensus.records();
    while states.changed().await.is_ok() {
        shared.signals.news.notify_one();
    }
}

async fn wake_on_guard(shared: Arc<Shared>) {
    let mut guard = shared.role.guard.watch();
    while guard.changed().await.is_ok() {
        guard.mark_unchanged();
        shared.postgres.note_change();
    }
}

/// Returns the spans of a cluster whose options are not known yet.
pub fn default_timing() -> Timing {
    Timing::default()
}
