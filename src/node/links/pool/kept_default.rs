//! Finds clients that keep a former `default_transaction_read_only`.
//!
//! From [`TRACKS_READ_ONLY`](hasup_pool::versions::TRACKS_READ_ONLY) on, PgBouncer gives each client the value that
//! applied at its login, for as long as it stays connected. After a change, such a client writes to a database that
//! should be read-only, or cannot write to one that is writable again. The admin console does not show a client's value,
//! so every client counts that is older than the change, and has the database and the role that it was made for.
//!
//! A switchover that hands over logical slots also sets the value for a moment. That does not reach a pool, even one
//! that has not paused: its server connections are closed first, and new ones end themselves until the value is reset.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use hasup_base::sys::fs::write_durably;
use hasup_base::sys::optional;
use hasup_pool::PoolError;
use hasup_pool::console::{self, ClientConnection, Console, ReadOnlyDefault};
use serde::{Deserialize, Serialize};

/// The file in the pool's directory that holds [`Observation`], as the clients outlive the daemon.
const OBSERVATION_FILE: &str = "read-only-default";
/// The number of consecutive failed samples that is reported. Each round of the supervisor takes one, and an outage fails
/// fewer before the test query or the lack of a primary ends the rounds earlier.
const FAILURES_TO_REPORT: u32 = 6;

/// A reason to doubt that all clients have the current value.
pub(super) enum KeptDefaultFinding {
    /// The oldest client that may keep a former value.
    OutdatedClient(ClientConnection),
    /// The current values cannot be read, so a change would be missed.
    Unchecked(PoolError),
}

/// The values that new clients of one PgBouncer process get, and the clients that may have another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Observation {
    defaults: BTreeSet<ReadOnlyDefault>,
    /// The ids of the clients that were connected when a value that concerns them changed.
    outdated_ids: BTreeSet<u64>,
}

/// The watch over the clients of one PgBouncer process.
#[derive(Default)]
pub(super) struct KeptDefaultWatch {
    /// The latest observation. It is read from the file only once, so that a full disk does not hide a change.
    observation: Option<Observation>,
    /// The observation that the file is known to hold.
    stored: Option<Observation>,
    /// Whether the value was sampled after PgBouncer last replaced its server connections.
    is_sampled: bool,
    /// The number of samples that have failed since the last successful one.
    failures: u32,
}

impl KeptDefaultWatch {
    /// Forgets the clients of the former PgBouncer, as a new process uses their ids again.
    pub(super) fn reset(&mut self, directory: &Path) -> Result<(), PoolError> {
        *self = Self::default();
        let file = directory.join(OBSERVATION_FILE);
        optional::found(fs::remove_file(&file)).map(drop).map_err(PoolError::io(format!("remove {}", file.display())))
    }

    /// Records that PgBouncer has replaced its server connections, from which it learns the value for new clients.
    pub(super) fn record_reconnection(&mut self) {
        self.is_sampled = false;
    }

    /// Looks for clients that may keep a former value. `password` is that of the pool's role.
    pub(super) async fn check(
        &mut self,
        console: &mut Console,
        directory: &Path,
        password: &str,
    ) -> Result<Option<KeptDefaultFinding>, PoolError> {
        let file = directory.join(OBSERVATION_FILE);
        if self.observation.is_none() {
            self.stored = read_observation(&file).map_err(PoolError::io(format!("read {}", file.display())))?;
            self.observation.clone_from(&self.stored);
        }

        let mut unchecked = None;
        if !self.is_sampled {
            match console::sample_read_only_defaults(directory, password).await {
                Ok(defaults) => self.record_sample(defaults, &console.clients().await?),
                Err(error) => {
                    tracing::debug!(%error, "could not read the pool's session defaults, retrying");
                    self.failures = self.failures.saturating_add(1);
                    unchecked = (self.failures >= FAILURES_TO_REPORT).then_some(KeptDefaultFinding::Unchecked(error));
                }
            }
        }
        let Some(observation) = &mut self.observation else { return Ok(unchecked) };

        let mut outdated = if observation.outdated_ids.is_empty() { Vec::new() } else { console.clients().await? };
        outdated.retain(|client| observation.outdated_ids.contains(&client.id));
        observation.outdated_ids = outdated.iter().map(|client| client.id).collect();

        if self.stored.as_ref() != Some(observation) {
            match write_observation(&file, observation) {
                Ok(()) => self.stored = Some(observation.clone()),
                Err(error) => tracing::debug!(%error, "could not record the pool's session defaults, retrying"),
            }
        }
        Ok(outdated.into_iter().min_by_key(|client| client.id).map(KeptDefaultFinding::OutdatedClient).or(unchecked))
    }

    /// Records the current `defaults`, and those of the `clients` that a change since the last sample concerns.
    fn record_sample(&mut self, defaults: BTreeSet<ReadOnlyDefault>, clients: &[ClientConnection]) {
        let mut outdated_ids = BTreeSet::new();
        if let Some(former) = self.observation.take() {
            let changes: Vec<_> = former.defaults.symmetric_difference(&defaults).collect();
            let concerned = clients.iter().filter(|client| changes.iter().any(|change| change.concerns(client)));
            outdated_ids = concerned.map(|client| client.id).chain(former.outdated_ids).collect();
        }

        self.observation = Some(Observation { defaults, outdated_ids });
        self.is_sampled = true;
        self.failures = 0;
    }
}

fn read_observation(file: &Path) -> io::Result<Option<Observation>> {
    Ok(optional::read_to_string(file)?.map(|text| serde_json::from_str(&text)).transpose()?)
}

fn write_observation(file: &Path, observation: &Observation) -> io::Result<()> {
    write_durably(file, &serde_json::to_vec(observation)?, 0o600)
}
