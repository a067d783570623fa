//! Finds server connections that a client has left read-only. In transaction mode, the role's other clients inherit
//! that, and their writes fail.
//!
//! Only the session itself shows its settings, so the daemon borrows a server connection like a client. It gets the one
//! that the next client would get.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use hasup_base::sys::fs::write_volatile;
use hasup_base::sys::optional;
use hasup_pool::PoolError;
use hasup_pool::console::{self, Console, ServerConnection};
use tokio::time::Instant;

/// The shortest interval between two samples of one role and database.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Lists the processes of the read-only connections, which outlive the daemon and may not be sampled again.
const PIDS_FILE: &str = "read-only.pids";

/// The samples of one PgBouncer's server connections.
#[derive(Default)]
pub(super) struct ReadOnlyWatch {
    /// For each database and role, the time of its latest sample, and that of its latest request just afterwards.
    sampled: BTreeMap<(String, String), (Instant, String)>,
    /// The connections that were read-only when they were last sampled, and are still open.
    found: Vec<ServerConnection>,
    /// The contents of [`PIDS_FILE`], once it has been read.
    saved: Option<BTreeSet<u64>>,
}

impl ReadOnlyWatch {
    /// Takes at most one sample, and returns a connection that is known to be read-only.
    pub(super) async fn check(
        &mut self,
        console: &mut Console,
        directory: &Path,
    ) -> Result<Option<&ServerConnection>, PoolError> {
        let servers = console.servers().await?;
        let file = directory.join(PIDS_FILE);
        if self.saved.is_none() {
            let text = optional::read_to_string(&file).map_err(PoolError::io(format!("read {}", file.display())))?;
            let pids: BTreeSet<u64> = text.unwrap_or_default().lines().filter_map(|line| line.parse().ok()).collect();
            self.found = servers.iter().filter(|server| pids.contains(&server.pid)).cloned().collect();
            self.saved = Some(pids);
        }
        let last_requests = last_request_times(&servers);
        self.sampled.retain(|pair, _| last_requests.contains_key(pair));
        self.found.retain(|found| servers.iter().any(|server| server.pid == found.pid));
        // Sampling an unused pool would keep its connections open forever.
        let is_due = |pair: &(String, String)| {
            let is_outdated = |(at, request): &(Instant, String)| {
                at.elapsed() >= SAMPLE_INTERVAL && last_requests.get(pair) != Some(request)
            };
            self.sampled.get(pair).is_none_or(is_outdated)
        };
        let due = servers.iter().filter(|server| server.is_idle).map(pair_of).filter(is_due);
        if let Some(pair) = due.min_by_key(|pair| self.sampled.get(pair).map(|(at, _)| *at)) {
            let sample = console::sample_read_only(directory, &pair.0, &pair.1).await;
            let servers = console.servers().await?;
            match sample {
                Ok((pid, is_read_only)) => {
                    self.found.retain(|found| found.pid != pid);
                    self.found.extend(servers.iter().find(|server| is_read_only && server.pid == pid).cloned());
                }
                // Clients may have taken all connections, or the role may no longer log in.
                Err(error) => tracing::debug!(%error, "could not inspect a server connection of the pool"),
            }
            let request = last_request_times(&servers).remove(&pair).unwrap_or_default();
            self.sampled.insert(pair, (Instant::now(), request));
        }
        self.save(&file);
        Ok(self.found.first())
    }

    /// Updates `file` if it is outdated. A failure must not hide the finding, and the next call tries again.
    fn save(&mut self, file: &Path) {
        let pids: BTreeSet<u64> = self.found.iter().map(|server| server.pid).collect();
        if self.saved.as_ref() != Some(&pids) {
            let lines: Vec<String> = pids.iter().map(u64::to_string).collect();
            match write_volatile(file, lines.join("\n").as_bytes()) {
                Ok(()) => self.saved = Some(pids),
                Err(error) => tracing::debug!(%error, "could not save the pool's read-only connections"),
            }
        }
    }
}

fn pair_of(server: &ServerConnection) -> (String, String) {
    (server.database.clone(), server.role.clone())
}

fn last_request_times(servers: &[ServerConnection]) -> BTreeMap<(String, String), String> {
    let mut times = BTreeMap::<_, String>::new();
    for server in servers {
        let time = times.entry(pair_of(server)).or_default();
        if server.request_time > *time {
            time.clone_from(&server.request_time);
        }
    }
    times
}
