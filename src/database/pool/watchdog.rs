//! The watchdog: a child process of the daemon that resumes a paused pool if the daemon dies or hangs, and stops a
//! pool on the network that stays without a daemon. It also ends the [loans](crate::sharing) that no daemon confirms.
//!
//! The daemon writes a line with the pool size to its standard input before each pause, and an empty line afterwards.
//! It repeats the first line to prolong the pause.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::PoolError;
use crate::config::{CONFIG_FILE, DatabaseLimits, is_on_network};
use crate::console::{self, Console};
use crate::sharing::LOAN_TIMEOUT;

/// The name of the file that the daemon writes each time that it has confirmed the pool's loans.
pub const LOAN_FILE: &str = "loans-confirmed";
/// The name of the configuration without the loans. It exists only while the pool uses one.
pub const WITHOUT_LOANS_FILE: &str = "without-loans.ini";

/// The longest pause that is not announced again. It outlasts the wait for transactions and a clean shutdown of
/// PostgreSQL, 5 s each. If a switchover takes longer still, the relay holds the pool's new connections.
pub const PAUSE_DURATION_MAX: Duration = Duration::from_secs(15);

/// The time for which a pool on the network may run without a daemon, or without a route to a primary. It would go on to
/// fail logins, after which libpq tries no further pool. The relay gives up after 30 s.
pub const UNATTENDED_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which a watchdog that has a daemon checks the loans.
const LOAN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The daemon's handle to a running watchdog. Dropping it has the effect of the daemon's death.
#[derive(Debug)]
pub struct Watchdog(Child);

impl Watchdog {
    /// Spawns `command`, which must call [`run`].
    ///
    /// # Errors
    /// Fails if the program cannot be executed.
    pub fn start(command: std::process::Command) -> Result<Self, PoolError> {
        let mut command = Command::from(command);
        // In its own process group, it survives a signal to the daemon's group.
        command.env_clear().process_group(0).stdin(Stdio::piped()).stdout(Stdio::null());
        command.spawn().map(Self).map_err(PoolError::io("start the pool's watchdog"))
    }

    /// Returns whether the process is still running.
    pub fn is_alive(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Announces a pause of a pool of the given size, or with `None` its end.
    ///
    /// # Errors
    /// Fails if the watchdog has exited.
    pub async fn announce(&mut self, size: Option<u32>) -> Result<(), PoolError> {
        let line = size.map_or_else(|| "\n".to_owned(), |size| format!("{size}\n"));
        let input = self.0.stdin.as_mut().expect("`start` pipes the input");
        input.write_all(line.as_bytes()).await.map_err(PoolError::io("reach the pool's watchdog"))
    }
}

/// Runs the watchdog for the PgBouncer in `directory`.
///
/// # Errors
/// Fails if the daemon has died, and the pool cannot be resumed or stopped. The next daemon then takes care of it.
pub async fn run(directory: &Path) -> Result<(), PoolError> {
    // The lock tells the watchdogs of former daemons that there is a daemon again.
    let lock = File::open(directory).and_then(|lock| lock.lock_shared().map(|()| lock));
    let mut loans = LoanWatch { confirmed_at: None, unchanged_since: Instant::now() };
    let watch_loans = async {
        loop {
            loans.end_if_expired(directory).await;
            sleep(LOAN_CHECK_INTERVAL).await;
        }
    };
    let resumed = tokio::select! {
        resumed = resume_pauses(directory) => resumed,
        never = watch_loans => never,
    };
    drop(lock);

    let deadline = Instant::now() + UNATTENDED_TIMEOUT;
    while uses_loans(directory) && is_unattended(directory).await && Instant::now() < deadline {
        loans.end_if_expired(directory).await;
        sleep(POLL_INTERVAL).await;
    }
    stop_unless_taken_over(directory, deadline).await.and(resumed)
}

/// The watchdog's view of the daemon's confirmations.
struct LoanWatch {
    /// The modification time of [`LOAN_FILE`]. Only its changes count, as the wall clock can jump.
    confirmed_at: Option<SystemTime>,
    unchanged_since: Instant,
}

impl LoanWatch {
    /// Has PgBouncer give up its loans if they were not confirmed for [`LOAN_TIMEOUT`]. The next call repeats a failed
    /// attempt.
    async fn end_if_expired(&mut self, directory: &Path) {
        let confirmed_at = fs::metadata(directory.join(LOAN_FILE)).and_then(|file| file.modified()).ok();
        if confirmed_at != self.confirmed_at {
            *self = Self { confirmed_at, unchanged_since: Instant::now() };
        }
        if self.unchanged_since.elapsed() >= LOAN_TIMEOUT
            && uses_loans(directory)
            && let Err(error) = end_loans(directory).await
        {
            let _may_be_closed = writeln!(io::stderr(), "could not lower the pool's limits, retrying: {error}");
        }
    }
}

async fn end_loans(directory: &Path) -> Result<(), PoolError> {
    // A link replaces the configuration atomically, even on a full disk, and leaves the file for another attempt.
    let without_loans = directory.join(WITHOUT_LOANS_FILE);
    let link = directory.join("without-loans.link");
    let _is_usually_absent = fs::remove_file(&link);
    fs::hard_link(&without_loans, &link)
        .and_then(|()| fs::rename(&link, directory.join(CONFIG_FILE)))
        .map_err(PoolError::io("replace the pool's configuration"))?;

    let mut console = Console::open(directory).await?;
    console.reload_limits().await?;
    let limits: DatabaseLimits =
        console.databases().await?.into_iter().map(|(name, database)| (name, database.limit)).collect();
    let oversized = console.databases_over(&limits).await?;
    if !oversized.is_empty() {
        console.reconnect_databases(&oversized).await?;
        // This lets the pools grow again. Resuming would also end a switchover's pause.
        console.reload_limits().await?;
    }

    fs::remove_file(&without_loans).map_err(PoolError::io(format!("remove {}", without_loans.display())))
}

fn uses_loans(directory: &Path) -> bool {
    directory.join(WITHOUT_LOANS_FILE).try_exists().unwrap_or(true)
}

/// Returns whether PgBouncer runs, and no other daemon has taken over.
async fn is_unattended(directory: &Path) -> bool {
    File::open(directory).is_ok_and(|lock| lock.try_lock().is_ok()) && console::is_running(directory).await
}

/// Stops a pool on the network, unless another daemon takes over before `deadline`.
async fn stop_unless_taken_over(directory: &Path, deadline: Instant) -> Result<(), PoolError> {
    while fs::read_to_string(directory.join(CONFIG_FILE)).is_ok_and(|config| is_on_network(&config))
        && is_unattended(directory).await
    {
        if Instant::now() >= deadline {
            return console::drain_and_kill(directory).await;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Ends each pause that the daemon does not end, until standard input is closed.
async fn resume_pauses(directory: &Path) -> Result<(), PoolError> {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let resume = async |size| Console::open(directory).await?.resume(size).await;
    let mut paused_size: Option<u32> = None;
    loop {
        let line = match paused_size {
            Some(_) => timeout(PAUSE_DURATION_MAX, lines.next_line()).await,
            None => Ok(lines.next_line().await),
        };
        match (line, paused_size) {
            (Ok(Ok(Some(line))), _) => paused_size = line.parse().ok(),
            (Ok(_), Some(size)) => return resume(size).await,
            (Err(_), Some(size)) => paused_size = resume(size).await.err().map(|_| size),
            (_, None) => return Ok(()),
        }
    }
}
