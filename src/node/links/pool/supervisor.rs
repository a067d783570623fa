//! Keeps one of this node's PgBouncers running with the current settings, and tests it with a query.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hasup_api::pool::{NodePoolStatus, PoolState};
use hasup_base::role::RoleSince;
use hasup_base::sys::fs::{ensure_dir, write_durably, write_volatile};
use hasup_base::sys::optional;
use hasup_base::sys::rotate::{LOG_BYTES_MAX, rotate};
use hasup_pool::PoolError;
use hasup_pool::access::ClientRules;
use hasup_pool::config::{CONFIG_FILE, DatabaseLimits, PoolConfig, RULES_FILE, USERS_FILE, render_users};
use hasup_pool::console::{self, ClientConnection, Console, DRAIN_TIMEOUT, ServerConnection, Usage, drain_and_kill};
use hasup_pool::exhaustion::{ExhaustionWatch, SAMPLE_INTERVAL};
use hasup_pool::program::{Program, enabled_system_units, find_program};
use hasup_pool::rejections::{Refusal, Rejection, RejectionWatch};
use hasup_pool::sharing::PoolId;
use hasup_pool::versions::{SURVIVES_CANCEL_REQUESTS, TRACKS_READ_ONLY, Version};
use hasup_pool::watchdog::{UNATTENDED_TIMEOUT, WITHOUT_LOANS_FILE};
use hasup_postgres::config::access;
use hasup_postgres::config::operator_tls::presented_files;
use hasup_postgres::config::settings::LOCALHOST;
use hasup_relay::UpstreamServer;
use hasup_store::tables::ReplicatedState;
use rustix::process::{Resource, getrlimit};
use tokio::net::lookup_host;
use tokio::sync::{Notify, OnceCell, watch};
use tokio::time::{Instant, sleep, timeout};

use super::derive_password;
use super::kept_default::{KeptDefaultFinding, KeptDefaultWatch};
use super::pause::{ConsoleState, PauseControl};
use super::read_only::ReadOnlyWatch;
use super::read_route::ReadRouteFollower;
use super::records::{PoolReports, PoolRules, PoolSettings, PoolShares};
use super::shares::ShareHolder;
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::site::is_following;
use crate::database::LocalDatabase;
use crate::database::tls::has_adopted_tls;
use crate::links::dsn::ca_file_for_clients;
use crate::links::planned_outage::planned_outage;
use crate::links::relay::{LocalRelayPorts, PGBOUNCER_PORT};

/// The interval between test queries while they succeed. Otherwise there is one in each round.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The time for which a problem must last to be reported. A failover or a restart of the relay takes less.
const PROBLEM_REPORT_DELAY: Duration = Duration::from_secs(3);
/// Timeout for a test connection to the primary's port.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after the first failed test connection at which a pool on the network stops. The fault began earlier.
const UNREACHABLE_TIMEOUT: Duration = UNATTENDED_TIMEOUT.saturating_sub(PROBE_INTERVAL).saturating_sub(CONNECT_TIMEOUT);
/// The time without a response after which PgBouncer is killed and started again.
const HANG_TIMEOUT: Duration = Duration::from_secs(15);
/// The time after which logins that wait for a server connection are refused or reported.
const STALLED_LOGIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for clients that have logged in. A test query must have succeeded meanwhile, to rule out a failover.
const STALLED_ROLE_TIMEOUT: Duration = Duration::from_secs(2 * PROBE_INTERVAL.as_secs());
/// The time that a restarted daemon has to detect its stored problem again, once there is a route to a primary.
const INHERITED_PROBLEM_TIME: Duration = Duration::from_secs(20);
/// The time that a role may take to reconnect after an outage, once the test query has succeeded.
const ROLE_RECONNECT_TIME: Duration = Duration::from_secs(2);
/// The number of databases whose stalled clients are disconnected in one round. A switchover's pause waits for that.
const DISCONNECTIONS_MAX: usize = 16;
/// The time after an outage in which waiting clients are attributed to it. By then they are refused or reported.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(STALLED_ROLE_TIMEOUT.as_secs() + PROBE_INTERVAL.as_secs());
/// The number of client connections that [`Usage`] may leave out: those of the admin console and the test query.
const OWN_CLIENTS: u64 = 3;
/// Timeout for a new PgBouncer to open its admin console. That takes seconds on an overloaded machine.
const START_TIMEOUT: Duration = HANG_TIMEOUT;
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for the round that a request for the status waits for.
pub(super) const FRESH_STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the relay to report a port that it has just opened, as after `hasup start`.
const RELAY_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for resolving a name in `postgres.listen`.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The file with a hash of everything that the running PgBouncer has loaded, so that a new daemon need not reload it.
/// It is empty until a new PgBouncer is known to have all its ports.
const LOADED_FILE: &str = "loaded";
/// The file with [`ConsoleState::reconnected_for`], so that a new daemon reconnects only if the primary has changed.
const RECONNECTED_FILE: &str = "reconnected-for";

/// A reason why this node's pool does not work, or will not after the next boot.
#[derive(Debug, thiserror::Error)]
pub(super) enum PoolProblem {
    #[error(transparent)]
    PgBouncer(#[from] PoolError),
    #[error(
        "the system's PgBouncer is enabled, and would take the local port 6432 at boot. Run `systemctl disable --now \
         {0}`"
    )]
    SystemUnit(String),
    #[error("PgBouncer was uninstalled, and cannot be started again. Install it, or run `hasup pool disable`")]
    Uninstalled,
    #[error("the pool needs the local port on a loopback address. Add 127.0.0.1 to `local.listen`")]
    NoLocalPort,
    #[error("the local port {0}, through which the pool connects, is not open. `hasup status` there shows why")]
    LocalPortClosed(SocketAddr),
    #[error(
        "cannot listen on {0}: {1}. Choose a port that hasup and others do not use: repeat `hasup pool enable` with your \
         other flags and --port or --read-port"
    )]
    Port(SocketAddr, std::io::Error),
    #[error("PgBouncer does not start. See {}", .0.display())]
    Start(PathBuf),
    #[error("it has had no route to a primary, and has not reconnected yet. `hasup status` shows why")]
    NoPrimary,
    #[error(
        "it cannot connect to PostgreSQL on the active node, and is stopped so that its clients try another pool. Check \
         the network and the firewalls between the two nodes"
    )]
    PrimaryUnreachable,
    #[error("a test query through the pool fails. See {}", .0.display())]
    Probe(PathBuf, #[source] PoolError),
    #[error(
        "it refuses new clients at its limit of {0}, and libpq then tries no other pool. Repeat `hasup pool enable` \
         with your other flags and a higher --set max_client_conn=…, or give the clients the nodes in different orders"
    )]
    Full(u64),
    #[error(
        "logins to the database {0} wait, because other clients keep all its connections busy. Give it \
         more connections, as `hasup manual pool` explains under Size"
    )]
    LoginsWait(String),
    #[error(
        "clients of the role {} get no server connection. If its password has changed, log in once with the new one \
         through this pool. Otherwise see {}", .0, .1.display()
    )]
    RoleWaits(String, PathBuf),
    #[error(
        "logins of the role {} to the database {} fail, because the access rules do not admit them from this node's \
         address {}. Admit every node with `hasup postgres access add --at 1 RULE`, or have that role connect without \
         the pool", .0.role, .0.database, .0.address
    )]
    NodeRejected(Rejection),
    #[error(
        "clients of the role {0} fail, because PostgreSQL refuses the password that the pool has from them. Log in once \
         through this pool with the current password, and restart the role's clients"
    )]
    OutdatedPassword(String),
    #[error(
        "clients of the {0} {1} fail, because other connections use up its connection limit. Raise the limit with \
         `alter {0} NAME connection limit NUMBER`, or end some of those connections"
    )]
    ConnectionLimit(&'static str, String),
    #[error(
        "all server connections to the database {0} are in use, and clients wait for one until they fail. Look for long \
         or idle transactions in pg_stat_activity, or give it more connections, as `hasup manual pool` explains under \
         Size"
    )]
    Exhausted(String),
    #[error(
        "a client has left a server connection of the role {} to the database {} read-only, so the writes of other clients \
         fail. Run `select pg_terminate_backend({})` on the active node, and have that client use read-only \
         transactions instead", .0.role, .0.database, .0.pid
    )]
    ReadOnly(ServerConnection),
    #[error(
        "default_transaction_read_only has changed, but PgBouncer may keep the former value for clients that were \
         connected then, such as the role {} in the database {} from {}. Reconnect them. To disconnect all clients, run \
         `hasup pool disable`, and then `hasup pool enable` with your flags", .0.role, .0.database, .0.address
    )]
    KeptDefault(ClientConnection),
    #[error(
        "its clients cannot be checked for a former default_transaction_read_only, because a query of \
         pg_db_role_setting in the database postgres keeps failing: {}. If the privilege is missing, run `GRANT SELECT \
         ON pg_db_role_setting TO PUBLIC` there. Otherwise see {}", .0, .1.display()
    )]
    KeptDefaultUnchecked(PoolError, PathBuf),
    #[error(
        "it is closed to other machines, because one cancel request can crash PgBouncer {0}. Install {fixed} or newer, \
         or repeat `hasup pool enable` with your other flags and --force", fixed = SURVIVES_CANCEL_REQUESTS
    )]
    TooOldForNetwork(Version),
    #[error("cannot resolve {0} of `postgres.listen`: {1}")]
    Resolve(String, std::io::Error),
    #[error("cannot admit the pool's role in pg_hba.conf: {}", format_error_chain(.0))]
    Access(hasup_postgres::PgError),
    #[error("it is stopped while this node's PostgreSQL refuses the access rules. `hasup status` there shows why")]
    RulesRefused,
    #[error("it is stopped: {0}")]
    Record(hasup_store::tables::UnreadableRecord),
}

impl From<Refusal> for PoolProblem {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Password { role } => Self::OutdatedPassword(role),
            Refusal::RoleLimit { role } => Self::ConnectionLimit("role", role),
            Refusal::DatabaseLimit { database } => Self::ConnectionLimit("database", database),
        }
    }
}

/// A time for each database and role.
type StallTimes = BTreeMap<(String, Option<String>), Instant>;

/// The supervising task's memory between rounds.
#[derive(Default)]
struct Supervision {
    console: Option<(Console, Version)>,
    /// The time of the latest successful test query, unless one has failed since.
    probed_at: Option<Instant>,
    /// The generation of the newest primary that a test query has reached. The relay is then known to use its route.
    probed_primary: Option<RoleSince>,
    failing_since: Option<Instant>,
    /// The problem from before the daemon's start, until it expires or a new one replaces it.
    inherited: Option<(String, Instant)>,
    /// The time of the latest round without a route to a primary.
    lacked_primary_at: Option<Instant>,
    /// The time since which every round has been without that route.
    unrouted_since: Option<Instant>,
    /// The primary that accepts no test connection, and the time of the first failure.
    unreachable_since: Option<(UpstreamServer, Instant)>,
    unresponsive_since: Option<Instant>,
    usage: Usage,
    /// The time of the latest round in which a client was waiting.
    had_queue_at: Option<Instant>,
    /// The time since which the clients of each database and role have been waiting for a server connection.
    stalled_since: StallTimes,
    /// The same, but not reset by a failover or a pause.
    first_stalled_at: StallTimes,
    /// The role whose waiting clients have been reported.
    reported_role: Option<String>,
    exhaustion: ExhaustionWatch,
    read_only: ReadOnlyWatch,
    kept_default: KeptDefaultWatch,
    rejections: RejectionWatch,
    shares: ShareHolder,
    read_route: ReadRouteFollower,
    /// Whether PgBouncer is known to have its usual timeouts. A former daemon may have left it with extended ones.
    has_usual_timeouts: bool,
}

impl Supervision {
    fn has_lasting_problem(&self) -> bool {
        self.failing_since.is_some_and(|since| since.elapsed() >= PROBLEM_REPORT_DELAY)
    }

    /// Keeps up the warning about a role until its clients are seen to wait no longer. A switchover does not help them.
    fn keep_role_warning(&mut self, result: Result<(), PoolProblem>, log: &Path) -> Result<(), PoolProblem> {
        if let Err(PoolProblem::RoleWaits(role, _)) = &result
            && self.has_lasting_problem()
        {
            self.reported_role = Some(role.clone());
        }
        if !self.first_stalled_at.keys().any(|(_, role)| *role == self.reported_role) {
            self.reported_role = None;
        }
        result?;
        self.reported_role.clone().map_or(Ok(()), |role| Err(PoolProblem::RoleWaits(role, log.to_owned())))
    }

    /// Makes the timeouts of a running PgBouncer longer by `extension`, or the usual ones again. Works during a pause.
    async fn extend_timeouts(&mut self, settings: &PoolSettings, extension: Duration) -> Result<(), PoolError> {
        // An extension is set in every round, as the watchdog may have reloaded a configuration without it.
        let is_current = self.has_usual_timeouts && extension.is_zero();
        if let Some((console, _)) = self.console.as_mut().filter(|_| !is_current) {
            self.has_usual_timeouts = false;
            console.set_timeouts(&settings.custom.wait_timeouts(extension)).await?;
            self.has_usual_timeouts = extension.is_zero();
        }
        Ok(())
    }

    /// Returns whether clients still queue after a reported outage that has only just ended.
    fn is_reconnecting(&self) -> bool {
        // A round can miss a client that is between two attempts.
        let has_queue =
            self.usage.waiting > 0 || self.had_queue_at.is_some_and(|at| at.elapsed() < PROBLEM_REPORT_DELAY);
        has_queue
            && self.has_lasting_problem()
            && self.lacked_primary_at.is_some_and(|at| at.elapsed() < RECONNECT_TIMEOUT)
    }
}

/// Runs one of this node's PgBouncers while it is enabled.
pub(super) struct PoolSupervisor {
    id: PoolId,
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    ports: Arc<LocalRelayPorts>,
    pause: Arc<PauseControl>,
    directory: PathBuf,
    log: PathBuf,
    /// The pool's state, and the time at which the round that found it began.
    status: watch::Sender<(NodePoolStatus, Option<Instant>)>,
    /// The addresses of `postgres.listen`. Like PostgreSQL, the pool resolves names only once.
    network_addresses: OnceCell<Vec<IpAddr>>,
    wake: Notify,
    is_shutting_down: AtomicBool,
}

impl PoolSupervisor {
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        database: &Arc<LocalDatabase>,
        ports: &Arc<LocalRelayPorts>,
        pause: &Arc<PauseControl>,
        is_for_reads: bool,
    ) -> Self {
        let name = cluster.local_node.name.to_string();
        let problem = PoolReports::of(&cluster.store.state()).node_problems.remove(&cluster.local_node.me);
        // The node has one stored problem, whichever pool it is about.
        let problem = problem.filter(|_| !is_for_reads);
        let starting = NodePoolStatus { name, state: PoolState::Starting, problem, ..NodePoolStatus::default() };
        Self {
            id: PoolId { node: cluster.local_node.me.0, is_for_reads },
            cluster: Arc::clone(cluster),
            database: Arc::clone(database),
            ports: Arc::clone(ports),
            pause: Arc::clone(pause),
            directory: pause.directory.clone(),
            log: cluster.local_node.data_dir.join(if is_for_reads { "pool-reads.log" } else { "pool.log" }),
            status: watch::Sender::new((starting, None)),
            network_addresses: OnceCell::new(),
            wake: Notify::new(),
            is_shutting_down: AtomicBool::new(false),
        }
    }

    pub(super) fn status(&self) -> NodePoolStatus {
        let mut status = self.status.borrow().0.clone();
        if status.state == PoolState::Running && self.pause.is_paused() {
            status.state = PoolState::Paused;
        }
        status
    }

    /// Returns a receiver that changes with each round.
    pub(super) fn subscribe(&self) -> watch::Receiver<(NodePoolStatus, Option<Instant>)> {
        self.status.subscribe()
    }

    /// Returns the settings if this pool is enabled, with its own port.
    fn settings(&self, state: &ReplicatedState) -> Option<PoolSettings> {
        let settings = PoolSettings::of(state)?;
        let port = if self.id.is_for_reads { settings.read_port? } else { settings.port };
        Some(PoolSettings { port, ..settings })
    }

    /// Waits for a new round, and returns whether it ended in time and used a store that a quorum had confirmed.
    pub(super) async fn refresh(&self) -> bool {
        let fresh = async {
            // Without a majority, the local copy of the settings has to do.
            let is_confirmed = matches!(timeout(FRESH_STATUS_TIMEOUT / 2, self.cluster.store.read()).await, Ok(Ok(_)));
            let asked_at = Instant::now();
            self.wake.notify_one();
            drop(self.status.subscribe().wait_for(|(_, began_at)| *began_at >= Some(asked_at)).await);
            is_confirmed
        };
        timeout(FRESH_STATUS_TIMEOUT, fresh).await.unwrap_or(false)
    }

    /// Checks that a pool could run on `port`, and returns the version of the installed PgBouncer.
    pub(super) async fn check(&self, port: u16, is_on_network: bool) -> Result<Version, PoolProblem> {
        let version = Program::find().await?.version;
        let (mut listen, upstream) = self.addresses(is_on_network).await?;
        check_system_units(upstream)?;
        let is_taken = !self.ports.is_open(upstream) && TcpListener::bind(upstream).is_err();
        if is_taken && !self.ports.wait_until_open(upstream, RELAY_REPORT_TIMEOUT).await {
            return Err(PoolProblem::LocalPortClosed(upstream));
        }
        if let Some(current) = self.settings(&self.cluster.store.state()).filter(|current| current.port == port) {
            let (own, _) = self.addresses(false).await?;
            listen.retain(|ip| !current.is_on_network && !ip.is_unspecified() && !own.contains(ip));
        }
        check_port_is_free(&listen, port)?;
        Ok(version)
    }

    /// Stops PgBouncer after its running transactions, and keeps it from being started again.
    pub(super) async fn shut_down(&self) {
        self.is_shutting_down.store(true, Ordering::Relaxed);
        if let Err(error) = self.stop().await {
            tracing::warn!(%error, "could not stop the pool");
        }
    }

    /// Applies the settings in rounds. Runs until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        let (mut records, mut supervision) = (self.cluster.store.records(), Supervision::default());
        supervision.inherited = self.status().problem.map(|text| (text, Instant::now() + INHERITED_PROBLEM_TIME));
        loop {
            let (began_at, state) = (Instant::now(), self.cluster.store.state());
            let indexes = |state: &ReplicatedState| {
                [
                    state.record_index::<PoolSettings>(),
                    state.record_index::<PoolReports>(),
                    state.record_index::<PoolRules>(),
                    state.record_index::<PoolShares>(),
                    u64::from(planned_outage(state).is_some()),
                    u64::from(is_following(state)),
                ]
            };
            let (index, settings) = (indexes(&state), self.settings(&state));
            let unreadable = state.record::<PoolSettings>().and(state.record::<PoolReports>()).err();
            let unreadable = unreadable.or_else(|| state.record::<PoolShares>().err());
            drop(state);
            let result = match (unreadable, &settings) {
                // The pool would miss changes of the access rules, and keep serving roles that they reject.
                (Some(error), _) => {
                    (supervision.console, supervision.probed_at) = (None, None);
                    self.stop().await.map_err(PoolProblem::from).and(Err(PoolProblem::Record(error)))
                }
                (None, Some(_)) if self.database.refuses_access_rules.load(Ordering::Relaxed) => {
                    (supervision.console, supervision.probed_at) = (None, None);
                    self.stop().await.map_err(PoolProblem::from).and(Err(PoolProblem::RulesRefused))
                }
                (None, Some(settings)) => {
                    self.update_shares(&mut supervision).await;
                    let result = self.supervise(settings, &mut supervision).await;
                    let admission = self.check_server_logins(&mut supervision).await;
                    match supervision.keep_role_warning(result, &self.log) {
                        // A failed login is the more precise reason for a role's wait.
                        result @ Err(PoolProblem::RoleWaits(..)) => admission.and(result),
                        result => result.and(admission),
                    }
                }
                (None, None) => {
                    (supervision.console, supervision.probed_at, supervision.unrouted_since) = (None, None, None);
                    self.remove().await
                }
            };
            let is_idle = settings.is_none() && result.is_ok();
            let lacks_primary = !is_idle && !self.ports.has_primary();
            self.publish(result, settings.is_some(), &mut supervision, began_at);
            let changed = async {
                drop(records.wait_for(|applied| indexes(&applied.state) != index).await);
            };
            tokio::select! {
                () = changed => {}
                () = self.wake.notified() => {}
                () = self.ports.wait_for_primary(), if lacks_primary => {}
                () = sleep(SAMPLE_INTERVAL), if !is_idle => {}
            }
        }
    }

    /// Reports the demand of this pool's clients, and updates its shares of PostgreSQL's connections.
    async fn update_shares(&self, known: &mut Supervision) {
        if self.pause.is_paused() || !self.ports.has_primary() {
            known.shares.record_disturbance();
        }

        // A PgBouncer that does not respond may still use all that its shares hold. The rest of the round reports it.
        let is_observed = match &mut known.console {
            Some((console, _)) => known.shares.observe(Some(console)).await.is_ok(),
            None if known.unresponsive_since.is_some() => false,
            None => match Console::open(&self.directory).await {
                Ok(mut console) => known.shares.observe(Some(&mut console)).await.is_ok(),
                Err(PoolError::NotRunning) => known.shares.observe(None).await.is_ok(),
                Err(_) => false,
            },
        };
        if is_observed && self.ports.has_primary() {
            known.shares.settle(&self.cluster, self.id, &self.directory).await;
        }
        known.shares.confirm_loans(&self.cluster, self.id, &self.directory).await;
    }

    fn publish(&self, result: Result<(), PoolProblem>, is_enabled: bool, known: &mut Supervision, began_at: Instant) {
        known.failing_since = result.is_err().then(|| known.failing_since.unwrap_or(began_at));
        let is_lasting = known.has_lasting_problem();
        let before = self.status.borrow().0.clone();
        let state = match &result {
            Ok(()) if !is_enabled => PoolState::Stopped,
            // The other nodes report the outage itself, and this state is not shared with them.
            Err(PoolProblem::NoPrimary) if is_lasting => PoolState::Starting,
            Ok(())
            | Err(
                PoolProblem::SystemUnit(_)
                | PoolProblem::Uninstalled
                | PoolProblem::NoPrimary
                | PoolProblem::LoginsWait(_)
                | PoolProblem::Exhausted(_)
                | PoolProblem::ReadOnly(_)
                | PoolProblem::KeptDefault(_)
                | PoolProblem::KeptDefaultUnchecked(..)
                | PoolProblem::NodeRejected(_)
                | PoolProblem::OutdatedPassword(_)
                | PoolProblem::ConnectionLimit(..)
                | PoolProblem::TooOldForNetwork(_)
                | PoolProblem::RoleWaits(..),
            ) if known.probed_at.is_some() => PoolState::Running,
            Err(_) if is_lasting => PoolState::Failed,
            Ok(()) | Err(_) => PoolState::Starting,
        };
        let problem = result.err().filter(|_| is_lasting);
        known.inherited = known.inherited.take().and_then(|(text, until)| match problem {
            // Most problems cannot be detected without a primary.
            Some(PoolProblem::NoPrimary) => Some((text, began_at + INHERITED_PROBLEM_TIME)),
            None if is_enabled && began_at < until => Some((text, until)),
            _ => None,
        });
        let text = problem.as_ref().map(ToString::to_string).or_else(|| Some(known.inherited.clone()?.0));
        if let Some(problem) = problem.filter(|_| text != before.problem) {
            tracing::warn!(problem = format_error_chain(&problem), "the pool has a problem");
        }
        let version = known.console.as_ref().map(|(_, version)| version.to_string());
        let Usage { clients, waiting, servers } = if version.is_some() { known.usage } else { Usage::default() };
        let status = NodePoolStatus { name: before.name, state, version, clients, waiting, servers, problem: text };
        self.status.send_replace((status, Some(began_at)));
    }

    /// Returns the addresses to listen on, and the relay's address.
    async fn addresses(&self, is_on_network: bool) -> Result<(Vec<IpAddr>, SocketAddr), PoolProblem> {
        let local = match self.id.is_for_reads {
            true => self.ports.loopback_addresses_for_reads(),
            false => self.ports.loopback_addresses(),
        };
        let upstream = *local.first().ok_or(PoolProblem::NoLocalPort)?;
        let mut listen: Vec<IpAddr> = local.iter().map(SocketAddr::ip).collect();
        if is_on_network {
            let hosts = &self.database.postgres.settings().listen_addresses;
            let network = self.network_addresses.get_or_try_init(|| resolve(hosts)).await?;
            listen.extend(network);
            listen.sort_unstable();
            listen.dedup();
            // A wildcard cannot be bound beside another address of its family.
            listen.retain(|ip| {
                !network.iter().any(|other| other.is_unspecified() && other != ip && other.is_ipv4() == ip.is_ipv4())
            });
        }
        Ok((listen, upstream))
    }

    /// Runs one round for an enabled pool.
    async fn supervise(&self, settings: &PoolSettings, known: &mut Supervision) -> Result<(), PoolProblem> {
        self.admit_role(true)?;
        let (_, upstream) = self.addresses(false).await?;
        // If rotation fails, the log keeps growing.
        let _ = rotate(&self.log, LOG_BYTES_MAX, || ());
        let probed_at = known.probed_at.take();
        let stalled_since = std::mem::take(&mut known.stalled_since);
        let is_running = self.observe(known).await?;
        let wait_extension = self.ports.wait_extension();
        known.extend_timeouts(settings, wait_extension).await?;
        if !is_running || known.usage.waiting == 0 {
            known.first_stalled_at.clear();
        } else {
            known.had_queue_at = Some(Instant::now());
        }
        let running = known.console.as_ref().map(|(_, version)| *version);
        // A newer PgBouncer that was installed meanwhile replaces one that may not listen on the network.
        let version = match running.filter(|version| !settings.is_too_old_for_network(*version)) {
            Some(version) => version,
            None => Program::find().await.map(|program| program.version).or_else(|error| running.ok_or(error))?,
        };
        let is_on_network = settings.is_on_network && !settings.is_too_old_for_network(version);
        let (listen, _) = self.addresses(is_on_network).await?;
        let unreachable = match is_on_network && (probed_at.is_none() || !is_running) {
            true => self.ports.unreachable_primary(CONNECT_TIMEOUT).await,
            false => None,
        };
        let before = known.unreachable_since.take().filter(|(primary, _)| Some(primary) == unreachable.as_ref());
        known.unreachable_since = before.or_else(|| Some((unreachable?, Instant::now())));
        known.unrouted_since = (!self.ports.has_primary()).then(|| known.unrouted_since.unwrap_or_else(Instant::now));

        // A planned outage is no problem, and a reload would fail the logins that the relay is holding.
        if is_running && known.unrouted_since.is_some_and(|since| since.elapsed() < wait_extension) {
            known.probed_at = probed_at;
            return self.check_surroundings(upstream);
        }

        let outage = match (known.unrouted_since, &known.unreachable_since) {
            (Some(since), _) => Some((since + UNATTENDED_TIMEOUT + wait_extension, PoolProblem::NoPrimary)),
            (None, Some((_, since))) => Some((*since + UNREACHABLE_TIMEOUT, PoolProblem::PrimaryUnreachable)),
            (None, None) => None,
        };
        if let Some((deadline, problem)) = outage
            && is_on_network
            && (!is_running || deadline <= Instant::now())
        {
            known.lacked_primary_at = Some(Instant::now());
            if known.console.take().is_some() {
                tracing::warn!(
                    "stopping the pool until there is a route to a primary, so that its clients try another"
                );
                self.stop().await?;
            }
            return self.check_surroundings(upstream).and(Err(problem));
        }
        // During a pause, nothing is changed, and a test query would wait.
        let Ok(mut shared) = self.pause.console.try_lock() else {
            known.probed_at = probed_at;
            // A pause does not end a wait that was too long already.
            let mut overdue = known.first_stalled_at.iter().filter(|(_, at)| at.elapsed() >= STALLED_ROLE_TIMEOUT);
            if let Some(role) = overdue.find_map(|((_, role), _)| role.clone()) {
                return Err(PoolProblem::RoleWaits(role, self.log.clone()));
            }
            self.check_surroundings(upstream)?;
            return if known.is_reconnecting() { Err(PoolProblem::NoPrimary) } else { Ok(()) };
        };
        let state = self.cluster.store.state();
        let reports = PoolReports::of(&state);
        let Some(capacity) = reports.capacity.filter(|_| !self.is_shutting_down.load(Ordering::Relaxed)) else {
            return Ok(());
        };
        let tls = presented_files(&self.database.postgres);
        let (size, databases, without_loans) = match known.shares.limits(&self.cluster, self.id) {
            Some(limits) => (limits.default_size, limits.current, Some(limits.without_loans)),
            None => (settings.effective_size(capacity, &state), DatabaseLimits::new(), None),
        };
        let mut config = PoolConfig {
            directory: self.directory.clone(),
            listen,
            port: settings.port,
            upstream,
            tunnel_directory: self.ports.tunnel_directory(&state),
            size,
            databases,
            // The other half of the file descriptors is for server connections.
            clients_max: getrlimit(Resource::Nofile).current.map_or(u64::MAX, |limit| limit / 2),
            ca_file: self.server_ca_file(&state),
            certificate_file: tls.certificate,
            key_file: tls.key,
            version,
            rules_version: is_on_network.then(|| state.record_index::<PoolRules>()),
            custom: settings.custom.clone(),
            wait_extension,
        };
        if is_running && without_loans.is_none() {
            let path = self.directory.join(CONFIG_FILE);
            let loaded = optional::read_to_string(&path).map_err(PoolError::io(format!("read {}", path.display())))?;
            config.keep_listed_databases(&loaded.unwrap_or_default());
        }
        let rules = if is_on_network { PoolRules::of(&state) } else { ClientRules::default() };
        let applied = self.apply(&config, without_loans, &rules, &reports, &mut shared, known).await;
        drop(shared);
        let is_unchanged = !applied.inspect_err(|_| known.console = None)? && is_running;
        let probed_at = probed_at.filter(|_| is_unchanged);
        known.probed_at = probed_at.filter(|at| at.elapsed() < PROBE_INTERVAL || !self.ports.has_primary());
        if known.probed_at.is_none() && self.ports.is_open(upstream) && self.ports.has_primary() {
            let primary = self.ports.primary_generation();
            match console::probe(&self.directory, &derive_password(&self.cluster, &reports)).await {
                Ok(is_primary) => {
                    known.probed_at = Some(Instant::now());
                    known.probed_primary = known.probed_primary.max(primary.filter(|_| is_primary));
                }
                Err(_) if self.pause.is_paused() || !self.ports.has_primary() => known.probed_at = probed_at,
                Err(_) if known.lacked_primary_at.is_some_and(|at| at.elapsed() < PROBLEM_REPORT_DELAY) => {
                    return Err(PoolProblem::NoPrimary);
                }
                Err(_) if known.usage.clients + OWN_CLIENTS >= config.client_limit() => {
                    return Err(PoolProblem::Full(config.client_limit()));
                }
                Err(error) => return Err(PoolProblem::Probe(self.log.clone(), error)),
            }
        }
        if !self.ports.has_primary() {
            // PgBouncer can take seconds to reconnect after an outage, so only a new test query ends the warning.
            known.probed_at = known.probed_at.filter(|_| !known.has_lasting_problem());
            known.lacked_primary_at = Some(Instant::now());
            return self.check_surroundings(upstream).and(Err(PoolProblem::NoPrimary));
        }
        // This precedes the checks that can end the round, so that another problem does not hide a change.
        let is_for_writes = !self.id.is_for_reads;
        let kept_default = match known.console.as_mut().filter(|_| is_for_writes && version >= TRACKS_READ_ONLY) {
            Some((console, _)) => {
                known.kept_default.check(console, &self.directory, &derive_password(&self.cluster, &reports)).await?
            }
            None => None,
        };
        let is_usable = known.probed_at.is_some() && (known.usage.waiting > 0 || known.exhaustion.has_shortage());
        if let (true, Some((console, _)), Ok(_no_pause)) =
            (is_usable, &mut known.console, self.pause.console.try_lock())
        {
            review_stalled_logins(
                console,
                &self.log,
                &stalled_since,
                &mut known.stalled_since,
                &mut known.first_stalled_at,
            )
            .await?;
            let busy = console.busy_pools().await?;
            if let Some(database) = known.exhaustion.observe(Instant::now(), busy, settings.custom.wait_timeout()) {
                return Err(PoolProblem::Exhausted(database));
            }
        }
        // The test query has its own server connection. Other clients can wait for one that was opened during the
        // outage and hangs, or behind the logins that have piled up.
        if known.is_reconnecting() {
            return self.check_surroundings(upstream).and(Err(PoolProblem::NoPrimary));
        }
        match kept_default {
            Some(KeptDefaultFinding::OutdatedClient(client)) => return Err(PoolProblem::KeptDefault(client)),
            Some(KeptDefaultFinding::Unchecked(error)) => {
                self.check_surroundings(upstream)?;
                return Err(PoolProblem::KeptDefaultUnchecked(error, self.log.clone()));
            }
            None => {}
        }
        if let Some((console, _)) = known.console.as_mut().filter(|_| is_for_writes && config.shares_read_only())
            && let Some(server) = known.read_only.check(console, &self.directory).await?
        {
            return Err(PoolProblem::ReadOnly(server.clone()));
        }
        if settings.is_too_old_for_network(version) {
            return Err(PoolProblem::TooOldForNetwork(version));
        }
        self.check_surroundings(upstream)
    }

    /// Checks that PostgreSQL accepts the server connections of the clients that the pool admits. The test query cannot
    /// show that, as its role has its own rules, password and limit.
    async fn check_server_logins(&self, known: &mut Supervision) -> Result<(), PoolProblem> {
        let found = known.rejections.check(&self.log, &PoolRules::of(&self.cluster.store.state()), Instant::now());
        if let Some(rejection) = found.map_err(PoolError::io(format!("read {}", self.log.display())))? {
            return Err(PoolProblem::NodeRejected(rejection));
        }

        let has_refusals = known.rejections.recent_refusals().next().is_some();
        let Some((console, _)) = known.console.as_mut().filter(|_| has_refusals) else { return Ok(()) };
        // While a pool has a server connection, its clients share that one instead of failing.
        let unserved = console.pools_without_servers().await?;
        let refusal = known.rejections.recent_refusals().find(|it| unserved.iter().any(|pool| it.concerns(pool)));
        refusal.map_or(Ok(()), |refusal| Err(refusal.clone().into()))
    }

    /// Returns the CA certificates with which PgBouncer verifies the servers while it uses no tunnel. They include the
    /// operator's only in an adopted cluster whose nodes have not announced their certificates yet.
    fn server_ca_file(&self, state: &ReplicatedState) -> PathBuf {
        match has_adopted_tls(state) {
            true => ca_file_for_clients(&self.cluster, &self.database),
            false => self.cluster.local_node.ca_file.clone(),
        }
    }

    fn check_surroundings(&self, upstream: SocketAddr) -> Result<(), PoolProblem> {
        match self.ports.is_open(upstream) {
            true if find_program().is_none() => Err(PoolProblem::Uninstalled),
            true => check_system_units(upstream),
            false => Err(PoolProblem::LocalPortClosed(upstream)),
        }
    }

    /// Connects to PgBouncer and counts its connections. Returns whether it is running, and kills it if it has hung.
    async fn observe(&self, known: &mut Supervision) -> Result<bool, PoolError> {
        if let Some((console, _)) = &mut known.console
            && let Ok(usage) = console.usage().await
        {
            known.usage = usage;
            return Ok(true);
        }
        known.console = None;
        let opened = async {
            let mut console = Console::open(&self.directory).await?;
            let (usage, version) = (console.usage().await?, console.version().await?);
            Ok((usage, Some((console, version))))
        };
        match opened.await {
            Ok(found) => (known.usage, known.console) = found,
            Err(PoolError::NotRunning) => {}
            Err(error) if known.unresponsive_since.get_or_insert_with(Instant::now).elapsed() < HANG_TIMEOUT => {
                return Err(error);
            }
            Err(error) => {
                tracing::warn!(%error, "killing the pool's PgBouncer, which hangs");
                console::kill(&self.directory).await?;
            }
        }
        known.unresponsive_since = None;
        Ok(known.console.is_some())
    }

    /// Starts, restarts or reloads PgBouncer, so that it runs unpaused with `config`. Returns whether it was started.
    /// `without_loans` has the limits for the watchdog, if the pools share their connections.
    async fn apply(
        &self,
        config: &PoolConfig,
        without_loans: Option<DatabaseLimits>,
        rules: &ClientRules,
        reports: &PoolReports,
        shared: &mut ConsoleState,
        known: &mut Supervision,
    ) -> Result<bool, PoolProblem> {
        let read = |name: &str| fs::read_to_string(self.directory.join(name)).unwrap_or_default();
        if known.console.is_some() && config.needs_restart(&read(CONFIG_FILE)) {
            known.console = None;
            drain_and_kill(&self.directory).await?;
        }
        let users = zeroize::Zeroizing::new(render_users(&derive_password(&self.cluster, reports)));
        let (rules, mut hasher) = (rules.render(), blake3::Hasher::new());
        // A new size or extension needs no reload, and PgBouncer itself reports the limits that it has loaded.
        let reloaded =
            PoolConfig { size: 0, databases: DatabaseLimits::new(), wait_extension: Duration::ZERO, ..config.clone() };
        hasher.update(reloaded.render().as_bytes());
        if self.id.is_for_reads {
            let spread = known.read_route.follow(self.ports.read_route(), Instant::now());
            for address in &spread.servers {
                hasher.update(address.to_string().as_bytes());
            }
            hasher.update(&spread.returns.to_le_bytes());
        }
        hasher.update(users.as_bytes()).update(reports.access_hash.as_bytes()).update(rules.as_bytes());
        for path in [&config.ca_file, &config.certificate_file] {
            hasher.update(&fs::read(path).map_err(PoolError::io(format!("read {}", path.display())))?);
        }
        let loaded = hasher.finalize().to_hex();
        let write = |name: &str, text: &str| {
            let path = self.directory.join(name);
            let write =
                || ensure_dir(&self.directory, 0o700).and_then(|()| write_durably(&path, text.as_bytes(), 0o600));
            if read(name) == text {
                Ok(())
            } else {
                write().map_err(PoolError::io(format!("write {}", path.display())))
            }
        };
        write(USERS_FILE, &users)?;
        // The configuration names the version of the rules, so it must never be newer than they are.
        write(RULES_FILE, &rules)?;
        match without_loans.filter(|limits| *limits != config.databases) {
            Some(databases) => write(WITHOUT_LOANS_FILE, &PoolConfig { databases, ..config.clone() }.render())?,
            None => {
                let removed = optional::found(fs::remove_file(self.directory.join(WITHOUT_LOANS_FILE)));
                removed.map_err(PoolError::io("remove the pool's configuration without loans"))?;
            }
        }
        write(CONFIG_FILE, &config.render())?;
        let is_started = known.console.is_none();
        if is_started {
            write(LOADED_FILE, "")?;
            known.has_usual_timeouts = config.wait_extension.is_zero();
            known.kept_default.reset(&self.directory)?;
            shared.reconnected_for = self.ports.primary_generation();
        }
        let (console, _) = match &mut known.console {
            Some(running) => running,
            none => none.insert(self.start(config).await?),
        };
        if read(LOADED_FILE).is_empty() {
            for ip in &config.listen {
                let address = SocketAddr::new(*ip, config.port);
                if !console.listens_at(address).await? {
                    console::kill(&self.directory).await?;
                    return Err(PoolProblem::Port(address, std::io::ErrorKind::AddrInUse.into()));
                }
            }
        }
        let stored_primary = read(RECONNECTED_FILE).parse().ok().map(RoleSince);
        shared.reconnected_for = shared.reconnected_for.or(stored_primary);
        let must_reconnect = known.probed_primary > shared.reconnected_for
            || (!self.id.is_for_reads
                && config.shares_read_only()
                && known.read_only.may_have_missed_one(&self.directory));
        if !is_started && (read(LOADED_FILE) != loaded.as_str() || must_reconnect) {
            shared.is_resumed = false;
            known.kept_default.record_reconnection();
            console.reload().await?;
            known.shares.record_disturbance();
            shared.reconnected_for = shared.reconnected_for.max(known.probed_primary);
        }
        if !config.databases.is_empty() && self.enforce_limits(console, config, shared).await? {
            known.kept_default.record_reconnection();
            known.shares.record_disturbance();
        }
        known.read_only.take_over();
        if is_started || !shared.is_resumed || shared.size != Some(config.size) {
            if shared.size.is_some_and(|size| size != config.size) {
                tracing::info!(size = config.size, "the size of the pool changes");
            }
            console.resume(config.size).await?;
            (shared.size, shared.is_resumed) = (Some(config.size), true);
        }
        shared.watchdog(&self.directory)?;
        write(LOADED_FILE, &loaded)?;
        // Without the file, the next daemon only reconnects once more. A full disk must not fail the pool for that.
        if let Some(primary) = shared.reconnected_for.filter(|primary| Some(*primary) != stored_primary)
            && let Err(error) = write_volatile(&self.directory.join(RECONNECTED_FILE), primary.to_string().as_bytes())
        {
            tracing::debug!(%error, "could not record the primary for which the pool has reconnected, retrying");
        }
        Ok(is_started)
    }

    /// Has PgBouncer load the limits of its databases, and close the connections beyond them. Returns whether either was
    /// needed.
    async fn enforce_limits(
        &self,
        console: &mut Console,
        config: &PoolConfig,
        shared: &mut ConsoleState,
    ) -> Result<bool, PoolError> {
        let limits = &config.databases;
        let is_loaded = console.has_limits(limits).await?;
        if is_loaded && console.databases_over(limits).await?.is_empty() {
            return Ok(false);
        }

        // PgBouncer opens no further connections in between, and must not stay so if the daemon dies.
        shared.is_resumed = false;
        shared.watchdog(&self.directory)?.announce(Some(config.size)).await?;
        if !is_loaded {
            tracing::debug!(?limits, "the limits of the pool change");
            console.reload_limits().await?;
        }
        let oversized = console.databases_over(limits).await?;
        if !oversized.is_empty() {
            console.reconnect_databases(&oversized).await?;
        }
        console.resume(config.size).await?;
        shared.watchdog(&self.directory)?.announce(None).await?;
        Ok(true)
    }

    /// Starts the installed PgBouncer, which may be another release than the one that it replaces.
    async fn start(&self, config: &PoolConfig) -> Result<(Console, Version), PoolProblem> {
        // PgBouncer would run without an address that it cannot bind.
        check_port_is_free(&config.listen, config.port)?;
        let program = Program::find().await?;
        let mut child = program.start(&self.directory, &self.log)?;
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline && matches!(child.try_wait(), Ok(None)) {
            if let Ok(console) = Console::open(&self.directory).await {
                tracing::info!(port = config.port, version = %program.version, "started PgBouncer");
                return Ok((console, program.version));
            }
            sleep(START_POLL_INTERVAL).await;
        }
        let _has_exited = child.start_kill();
        Err(PoolProblem::Start(self.log.clone()))
    }

    async fn stop(&self) -> Result<(), PoolError> {
        // If the directory cannot be examined, PgBouncer may be running.
        if !optional::exists(&self.directory).unwrap_or(true) {
            return Ok(());
        }
        // Clients that a pause holds are about to be disconnected, so its end is not worth a long wait.
        let shared = timeout(DRAIN_TIMEOUT, self.pause.console.lock()).await;
        let stopped = drain_and_kill(&self.directory).await;
        if let Ok(mut shared) = shared {
            *shared = ConsoleState::default();
        }
        stopped
    }

    /// Stops PgBouncer, and removes its files and its rules in `pg_hba.conf`.
    async fn remove(&self) -> Result<(), PoolProblem> {
        self.stop().await?;
        optional::found(fs::remove_dir_all(&self.directory)).map_err(PoolError::io("remove the pool's files"))?;
        self.admit_role(false)
    }

    fn admit_role(&self, is_admitted: bool) -> Result<(), PoolProblem> {
        match self.cluster.local_node.holds_database() && !self.id.is_for_reads {
            true => access::admit_pool_role(&self.database.postgres, is_admitted).map_err(PoolProblem::Access),
            false => Ok(()),
        }
    }
}

/// Disconnects the clients whose server connections PostgreSQL refuses, typically for a misspelled database or a changed
/// password, and which PgBouncer would keep waiting for minutes. That affects the whole database, so if other roles use
/// it, the wait is reported instead. So is a long wait that an outage has interrupted, and may have caused. The caller
/// must know that PostgreSQL accepts logins.
async fn review_stalled_logins(
    console: &mut Console,
    log: &Path,
    before: &StallTimes,
    now: &mut StallTimes,
    first: &mut StallTimes,
) -> Result<(), PoolProblem> {
    let (mut result, mut disconnections) = (Ok(()), 0..DISCONNECTIONS_MAX);
    let (all_stalled, first_before) = (console.stalled_logins().await?, std::mem::take(first));
    for stalled in all_stalled {
        let key = (stalled.database.clone(), stalled.role.clone());
        // The wait may have begun during a pause or an outage, when no round looks for it.
        let began_at = Instant::now().checked_sub(stalled.wait);
        let first_at = first_before.get(&key).copied().or(began_at).unwrap_or_else(Instant::now);
        let since = before.get(&key).copied().unwrap_or_else(Instant::now);
        if since.elapsed() >= if stalled.role.is_some() { STALLED_ROLE_TIMEOUT } else { STALLED_LOGIN_TIMEOUT } {
            if !stalled.is_in_use {
                if disconnections.next().is_some() {
                    console.disconnect_clients(&stalled.database).await?;
                } else {
                    now.insert(key, since);
                }
                continue;
            }
            result = Err(match stalled.role {
                Some(role) => PoolProblem::RoleWaits(role, log.to_owned()),
                None => PoolProblem::LoginsWait(stalled.database),
            });
        } else if let Some(role) = stalled.role
            && first_at.elapsed() >= STALLED_ROLE_TIMEOUT
            && since.elapsed() >= ROLE_RECONNECT_TIME
        {
            result = Err(PoolProblem::RoleWaits(role, log.to_owned()));
        }
        first.insert(key.clone(), first_at);
        now.insert(key, since);
    }
    result
}

/// Resolves PostgreSQL's listen addresses, apart from `localhost`, for which the pool follows `local.listen`.
async fn resolve(hosts: &[String]) -> Result<Vec<IpAddr>, PoolProblem> {
    let mut addresses = Vec::new();
    for host in hosts.iter().filter(|host| *host != LOCALHOST) {
        let found =
            timeout(RESOLVE_TIMEOUT, lookup_host((host.as_str(), 0))).await.unwrap_or_else(|late| Err(late.into()));
        addresses.extend(found.map_err(|error| PoolProblem::Resolve(host.clone(), error))?.map(|address| address.ip()));
    }
    Ok(addresses)
}

fn check_system_units(upstream: SocketAddr) -> Result<(), PoolProblem> {
    let units = enabled_system_units();
    if upstream.port() == PGBOUNCER_PORT && !units.is_empty() {
        return Err(PoolProblem::SystemUnit(units.join(" ")));
    }
    Ok(())
}

fn check_port_is_free(listen: &[IpAddr], port: u16) -> Result<(), PoolProblem> {
    for address in listen.iter().map(|ip| SocketAddr::new(*ip, port)) {
        TcpListener::bind(address).map_err(|error| PoolProblem::Port(address, error))?;
    }
    Ok(())
}
