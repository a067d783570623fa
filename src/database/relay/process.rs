//! The relay process: a main thread that talks to the daemon and accepts connections, plus the worker threads.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::socket_path;
use rustix::process::setsid;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::ports::{self, PortStates};
use crate::protocol::{RelayInstructions, RelayReport};
use crate::routes::RelayRouter;
use crate::supervisor::RelaySocketLocation;
use crate::tunnel::start_tunnels;
use crate::workers::{ConnectionCounter, WorkerPool};

/// Startup options of the relay process.
#[derive(Debug, Clone)]
pub struct RelayOptions {
    /// The location of the control socket.
    pub paths: RelaySocketLocation,
    /// The relay's hasup version.
    pub version: String,
    /// The maximum number of concurrent client connections, or `None` for the default. The file descriptor limit may
    /// lower either.
    pub connections_max: Option<usize>,
    /// Timeouts and retry intervals.
    pub timing: RelayTiming,
}

/// The relay's timeouts and retry intervals.
#[derive(Debug, Clone, Copy)]
pub struct RelayTiming {
    /// Maximum time for which a client waits for a server. Longer than any failover.
    pub server_wait_timeout: Duration,
    /// Timeout for one connection attempt. Shorter than TCP's one-second SYN retransmission, so that a new attempt
    /// starts first.
    pub connect_timeout: Duration,
    /// Delay before retrying a server that refused the connection.
    pub retry_delay: Duration,
    /// Interval between checks of a port that another program uses.
    pub port_check_interval: Duration,
    /// Number of consecutive checks in which a port that another program uses or may need must be free before the relay
    /// binds it.
    pub required_free_checks: u32,
    /// Interval between connection probes of servers whose node sends no heartbeats.
    pub probe_interval: Duration,
    /// Time without a daemon after which the relay exits.
    pub daemon_absence_timeout: Duration,
}

impl Default for RelayTiming {
    fn default() -> Self {
        Self {
            server_wait_timeout: Duration::from_secs(30),
            connect_timeout: Duration::from_millis(800),
            retry_delay: Duration::from_millis(100),
            port_check_interval: Duration::from_secs(5),
            required_free_checks: 12,
            probe_interval: Duration::from_secs(5),
            daemon_absence_timeout: Duration::from_secs(600),
        }
    }
}

/// Minimum interval between two reports, so that a burst of connections causes only one.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the relay until the daemon stops it or has been absent for too long.
///
/// # Errors
/// Fails if the control socket cannot be opened or a thread cannot be created.
pub fn run(setup: RelayOptions) -> io::Result<()> {
    // Start a new session, so that signals from the daemon's terminal do not reach the relay.
    let _already_leader = setsid();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run_main_loop(setup))
}

struct Relay {
    version: String,
    orders: watch::Sender<Arc<RelayInstructions>>,
    port_states: Arc<PortStates>,
    connections: Arc<ConnectionCounter>,
    routes: RelayRouter,
    /// Notified when there is something new to report.
    changed: Arc<Notify>,
}

pub(crate) async fn run_main_loop(setup: RelayOptions) -> io::Result<()> {
    let socket = ControlSocket::open(setup.paths.socket_path(std::process::id()))?;
    let changed = Arc::new(Notify::new());
    let orders = watch::Sender::new(Arc::new(RelayInstructions::default()));
    let doors = Arc::new(PortStates::new(Arc::clone(&changed)));
    let crowd = Arc::new(ConnectionCounter::new(setup.connections_max, Arc::clone(&changed)));
    let routes = RelayRouter::new(orders.subscribe(), setup.timing);
    let hands = WorkerPool::start(&routes, Arc::clone(&crowd))?;
    let mut parts = JoinSet::new();
    parts.spawn(ports::reconcile_ports(orders.subscribe(), Arc::clone(&doors), routes.clone(), hands, setup.timing));
    parts.spawn(start_tunnels(orders.subscribe())?);
    parts.spawn(routes.clone().monitor_silent_servers());
    let relay =
        Arc::new(Relay { version: setup.version, orders, port_states: doors, connections: crowd, routes, changed });

    let mut daemon = JoinSet::new();
    let mut heard_at = Instant::now();
    loop {
        tokio::select! {
            accepted = socket.listener.accept() => match accepted {
                Ok((stream, _)) => {
                    // Only the most recently connected daemon is alive.
                    daemon.shutdown().await;
                    daemon.spawn(Arc::clone(&relay).serve_daemon(stream));
                }
                Err(error) => {
                    tracing::warn!(%error, "the socket for the daemon cannot accept a connection");
                    sleep(REPORT_INTERVAL).await;
                }
            },
            Some(_) = daemon.join_next(), if !daemon.is_empty() => heard_at = Instant::now(),
            Some(ended) = parts.join_next() => {
                return Err(io::Error::other(format!("a part of the relay has ended: {ended:?}")));
            }
            () = relay.wait_until_finished() => {
                tracing::info!("the relay ends as the daemon says");
                return Ok(());
            }
            () = sleep_until(heard_at + setup.timing.daemon_absence_timeout), if daemon.is_empty() => {
                tracing::warn!("the relay ends: hasup has not run for {:?}", setup.timing.daemon_absence_timeout);
                return Ok(());
            }
        }
    }
}

impl Relay {
    /// Resolves when the daemon instructs the relay to exit, or when a relay that is being replaced has no connections
    /// left.
    async fn wait_until_finished(&self) {
        let mut orders = self.orders.subscribe();
        // An error means that the relay is exiting.
        let leaves = orders.wait_for(|now| now.ends || now.leaves).await.is_ok_and(|now| !now.ends);
        while leaves && self.connections.open_count() > 0 && !orders.borrow().ends {
            sleep(REPORT_INTERVAL).await;
        }
    }

    fn apply_instructions(&self, orders: RelayInstructions) {
        self.routes.reset_connections_to_older_primaries(orders.promoted);
        self.routes.forget_failures_of_new_standbys(&orders.standbys);
        self.routes.read_deadlines.update(orders.read_limit.as_ref());
        self.orders.send_if_modified(|now| {
            let is_new = **now != orders;
            if is_new {
                *now = Arc::new(orders);
            }
            is_new
        });
    }

    fn report(&self) -> RelayReport {
        RelayReport {
            version: self.version.clone(),
            open: self.port_states.open(),
            closed: self.port_states.closed(),
            is_leaving: self.orders.borrow().leaves,
            connections: self.connections.open_count(),
            connections_max: self.connections.max,
            turned_away: self.connections.rejected_count(),
        }
    }

    /// Applies the instructions of the daemon on `stream` and sends it reports, until it disconnects.
    async fn serve_daemon(self: Arc<Self>, stream: UnixStream) {
        let (read, mut write) = stream.into_split();
        let listening = async {
            let mut lines = BufReader::new(read).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                match serde_json::from_str(&line) {
                    Ok(orders) => self.apply_instructions(orders),
                    Err(error) => tracing::warn!(%error, "the relay could not parse a message from the daemon"),
                }
            }
        };
        let reporting = async {
            let mut told = None;
            loop {
                let report = self.report();
                if told.as_ref() != Some(&report) {
                    let Ok(mut line) = serde_json::to_vec(&report) else { return };
                    line.push(b'\n');
                    if write.write_all(&line).await.is_err() {
                        return;
                    }
                    told = Some(report);
                }
                self.changed.notified().await;
                sleep(REPORT_INTERVAL).await;
            }
        };
        tokio::select! {
            () = listening => {}
            () = reporting => {}
        }
    }
}

/// The control socket on which the relay listens for the daemon. Its file is removed on drop.
struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl ControlSocket {
    fn open(path: PathBuf) -> io::Result<Self> {
        // Bind under a temporary name and rename, so that no client can connect before the mode is set.
        let beside = path.with_file_name(format!(".{}", path.file_name().unwrap_or_default().display()));
        if let Err(error) = fs::remove_file(&beside)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        let listener = socket_path::bind(&beside)?;
        fs::set_permissions(&beside, Permissions::from_mode(0o600))?;
        fs::rename(&beside, &path)?;
        Ok(Self { listener, path })
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // If this fails, the daemon removes the file.
        let _ = fs::remove_file(&self.path);
    }
}
