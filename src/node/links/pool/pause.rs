//! Pauses this node's pool for a switchover, and resumes it without needing a message from another node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hasup_base::role::RoleSince;
use hasup_base::sys::current_exe;
use hasup_base::types::Generation;
use hasup_pool::PoolError;
use hasup_pool::console::{Console, DRAIN_TIMEOUT};
use hasup_pool::watchdog::{PAUSE_DURATION_MAX, Watchdog};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::links::relay::LocalRelayPorts;

/// The interval at which an extended pause is announced to the watchdog again. With the wait for running transactions
/// before it, it stays below [`PAUSE_DURATION_MAX`].
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);

/// A requested pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Pause {
    /// A number that tells this pause from an earlier one for the same primary.
    serial: u64,
    /// The generation in which the primary that is about to stop was promoted.
    promoted: Generation,
    is_drained: bool,
}

/// The state of a running PgBouncer that pauses and the supervisor both change.
#[derive(Debug, Default)]
pub(super) struct ConsoleState {
    /// The pool size to resume with, or `None` if no PgBouncer runs.
    pub(super) size: Option<u32>,
    /// Whether PgBouncer is known to be unpaused and to have that size. If not, the supervisor resumes it.
    pub(super) is_resumed: bool,
    /// The generation of the newest primary since whose promotion PgBouncer has started or reconnected, if known.
    ///
    /// PgBouncer announces the parameters of a role's first server connection to all its later clients, until it
    /// reconnects. An outdated route can have led that connection to a standby, and libpq then refuses the pool for
    /// writes. So PgBouncer reconnects once for each new primary.
    pub(super) reconnected_for: Option<RoleSince>,
    watchdog: Option<Watchdog>,
}

impl ConsoleState {
    /// Returns the watchdog for the PgBouncer in `directory`, and starts it if it is not running.
    pub(super) fn watchdog(&mut self, directory: &std::path::Path) -> Result<&mut Watchdog, PoolError> {
        let alive = self.watchdog.take().and_then(|mut watchdog| watchdog.is_alive().then_some(watchdog));
        let start = || {
            let program = current_exe::own_executable().map_err(PoolError::io("find hasup's executable"))?;
            let mut command = current_exe::command(&program);
            command.arg("pool-watchdog").arg(directory);
            Watchdog::start(command)
        };
        Ok(self.watchdog.insert(alive.map_or_else(start, Ok)?))
    }
}

/// Carries out the pauses of this node's pool.
pub(super) struct PauseControl {
    ports: Arc<LocalRelayPorts>,
    pub(super) directory: PathBuf,
    /// The number of pauses so far, and the current one.
    requested: watch::Sender<(u64, Option<Pause>)>,
    /// Locked for the duration of a pause, so that the supervisor neither reloads nor resumes PgBouncer meanwhile.
    pub(super) console: Mutex<ConsoleState>,
}

impl PauseControl {
    pub(super) fn new(ports: &Arc<LocalRelayPorts>, directory: PathBuf) -> Self {
        Self { ports: Arc::clone(ports), directory, requested: watch::Sender::default(), console: Mutex::default() }
    }

    pub(super) fn is_paused(&self) -> bool {
        self.requested.borrow().1.is_some()
    }

    /// Pauses the pool until the relay knows a primary that was promoted after `promoted`. Returns once the running
    /// transactions have finished, their time is up, or the pool cannot be paused.
    pub(super) async fn pause(&self, promoted: Generation) {
        self.requested.send_modify(|(count, pause)| {
            if pause.is_none_or(|pause| pause.promoted < promoted) {
                *count += 1;
                *pause = Some(Pause { serial: *count, promoted, is_drained: false });
            }
        });
        let mut requested = self.requested.subscribe();
        let _sender_is_alive = requested.wait_for(|(_, pause)| pause.is_none_or(|pause| pause.is_drained)).await;
    }

    /// Ends the pause for the primary of `promoted`.
    pub(super) fn resume(&self, promoted: Generation) {
        self.requested.send_if_modified(|(_, pause)| pause.take_if(|pause| pause.promoted == promoted).is_some());
    }

    /// Carries out each requested pause. Runs until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        let mut requested = self.requested.subscribe();
        loop {
            let Ok(Some(pause)) = requested.wait_for(|(_, pause)| pause.is_some()).await.map(|now| now.1) else {
                return;
            };
            let is_this = |other: &Pause| other.serial == pause.serial;
            let mut console = self.console.lock().await;
            if let Some(size) = console.size {
                let withdrawn = async { drop(requested.wait_for(|(_, now)| !now.as_ref().is_some_and(is_this)).await) };
                tokio::select! {
                    // A request that arrives after its switchover must not pause anything.
                    biased;
                    () = self.ports.wait_for_primary_after(pause.promoted) => {}
                    () = withdrawn => {}
                    () = self.wait_for_expiry() => tracing::warn!("the pool resumes, although no other node is active"),
                    error = self.hold(&mut console, pause, size) => tracing::warn!(%error, "the pool could not be paused"),
                }
                // The requester need not wait for a hung PgBouncer once more.
                self.requested.send_if_modified(|(_, now)| now.take_if(|now| is_this(now)).is_some());
                match self.release(&mut console, pause, size).await {
                    Ok(()) => tracing::info!("the pool has resumed"),
                    Err(error) => tracing::warn!(%error, "the pool could not be resumed. Trying again"),
                }
            }
            self.requested.send_if_modified(|(_, now)| now.take_if(|now| is_this(now)).is_some());
        }
    }

    /// Waits until a pause that begins now has lasted too long.
    async fn wait_for_expiry(&self) {
        let began_at = Instant::now();
        let deadline = || began_at + PAUSE_DURATION_MAX + self.ports.wait_extension();
        while Instant::now() < deadline() {
            sleep_until(deadline()).await;
        }
    }

    /// Pauses PgBouncer, and reports when it has drained. Returns only on failure.
    async fn hold(&self, state: &mut ConsoleState, pause: Pause, size: u32) -> PoolError {
        state.is_resumed = false;
        let drained = async {
            state.watchdog(&self.directory)?.announce(Some(size)).await?;
            Console::open(&self.directory).await?.pause(DRAIN_TIMEOUT).await
        };
        match drained.await {
            Ok(true) => tracing::info!("the pool has paused for a switchover"),
            Ok(false) => tracing::warn!("the pool has paused, but the switchover will break its open transactions"),
            Err(error) => return error,
        }
        self.requested.send_modify(|(_, now)| {
            if let Some(now) = now.as_mut().filter(|now| now.serial == pause.serial) {
                now.is_drained = true;
            }
        });

        // The watchdog keeps its short timeout, so that a hung daemon does not hold the clients for a whole upgrade.
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let renewal = async { state.watchdog(&self.directory)?.announce(Some(size)).await };
            if !self.ports.wait_extension().is_zero()
                && let Err(error) = renewal.await
            {
                return error;
            }
        }
    }

    async fn release(&self, state: &mut ConsoleState, pause: Pause, size: u32) -> Result<(), PoolError> {
        let mut console = Console::open(&self.directory).await?;

        // A paused pool has no server connections to lose, whereas the supervisor would replace the new ones.
        let successor = self.ports.primary_generation().filter(|primary| *primary > RoleSince::from(pause.promoted));
        if !state.is_resumed && successor > state.reconnected_for {
            console.reconnect().await?;
            state.reconnected_for = successor;
        }

        console.resume(size).await?;
        state.is_resumed = true;
        state.watchdog(&self.directory)?.announce(None).await
    }
}
