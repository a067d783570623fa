//! What is wrong on this node's PostgreSQL that a person should know of: collations, settings, commits that did not wait for a standby.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::{Database, SQL_LIMIT};
use crate::node::act::chain;
use crate::postgres::log::{LogReader, Refused};
use crate::postgres::own_files::hindrances;
use crate::postgres::trial::RefusedSetting;
use crate::postgres::{PgError, commit_settings};
use crate::sys::clock::boot_now;
use crate::sys::rest::rest;
use crate::sys::rotate::{LOG_BYTES_MAX, rotate};
use crate::types::BootTime;

/// How often PostgreSQL is asked, and how soon again if it did not answer.
const ASK_EVERY: Duration = Duration::from_secs(15);
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// So many failures in a row become a warning themselves: whoever waits for the first answer must get one.
const TRIES: u32 = 10;
/// How long it is told that a setting was taken back.
const TAKEN_BACK_TOLD: Duration = Duration::from_secs(600);
/// How often PostgreSQL's server log is read.
const SERVER_LOG_EVERY: Duration = Duration::from_secs(1);

/// The latest warnings. Each stands for itself and has a lock of its own.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// What PostgreSQL says is wrong, as collations that differ; none before it was asked.
    server: Mutex<Option<Vec<String>>>,
    /// Roles, databases and subscriptions whose commits return before a standby has them; none but on a primary that was asked.
    weak_commit_settings: Mutex<Option<Vec<String>>>,
    /// What ALTER SYSTEM had set past hasup, and when that was undone last.
    taken_back: Mutex<Option<(String, BootTime)>>,
    /// How many commits stopped waiting for a standby, as somebody cancelled them.
    cancelled_waits: AtomicU64,
    /// The receivers of WAL that PostgreSQL has refused, by their slots.
    refused_receivers: Mutex<BTreeMap<String, Refused>>,
}

/// Says that PostgreSQL, which runs, would not start again.
fn restart_fails(setting: &RefusedSetting) -> String {
    format!(
        "PostgreSQL still runs with its former settings. Once it is stopped, it does not start again, because it does not \
         accept {setting}. Correct the setting and restart hasup here; PostgreSQL keeps running"
    )
}

impl Database {
    /// Asks PostgreSQL, again and again, whether this machine sorts text as the database was built with, and whether its configuration can be
    /// read: libraries, databases and files change. Ends with the node.
    pub(in crate::node) async fn watch_warnings(self: Arc<Self>) {
        let mut failures = 0;
        loop {
            let answers = self.last_observation().live().is_some();
            let asked = if answers { Some(self.ask_for_warnings().await) } else { None };
            let found = match asked {
                Some(Ok(warnings)) => {
                    failures = 0;
                    Some(warnings)
                }
                Some(Err(error)) => {
                    failures += 1;
                    // a single failure may only mean that it is being stopped
                    (failures >= TRIES).then(|| {
                        let text = "could not check whether this machine sorts text as the indexes expect, so do not rely on it yet";
                        vec![format!("{text}: {error}. See PostgreSQL's log; hasup keeps trying")]
                    })
                }
                None => None,
            };
            let pause = if found.is_some() { ASK_EVERY } else { ASK_AGAIN };
            if let Some(warnings) = found {
                let mut known = self.warnings.server.lock();
                if known.as_ref() != Some(&warnings) {
                    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
                    *known = Some(warnings);
                    self.news.notify_one();
                }
            }
            if answers {
                self.put_settings_back().await;
                if self.is_primary() {
                    self.restore_access().await;
                    self.strengthen_subscriptions().await;
                }
                self.look_for_weak_commits().await;
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn is_primary(&self) -> bool {
        self.last_observation().live().is_some_and(|live| !live.in_recovery)
    }

    async fn ask_for_warnings(&self) -> Result<Vec<String>, PgError> {
        let mut warnings = self.postgres.collation_warnings(SQL_LIMIT).await?;
        warnings.extend(self.lacking().await);
        warnings.extend(self.postgres.refused_settings(SQL_LIMIT).await?);
        // what stands in its files is told with the line
        let is_told = |name: &str| warnings.iter().any(|warning| warning.contains(&format!("({name}: ")));
        let refused = self.refused_settings().await;
        let untold: Vec<String> = refused.iter().filter(|setting| !is_told(&setting.name)).map(restart_fails).collect();
        warnings.extend(untold);
        warnings.extend(self.postgres.tablespaces_outside(SQL_LIMIT).await?);
        warnings.extend(self.postgres.failing_archive(SQL_LIMIT).await?);
        warnings.extend(self.postgres.tls_warning());
        warnings.extend(self.postgres.read_only_for_all(SQL_LIMIT).await?);
        warnings.extend(self.postgres.idle_settings());
        let pgdata = self.postgres.layout().pgdata.clone();
        let looked = tokio::task::spawn_blocking(move || hindrances(&pgdata, nix::unistd::geteuid().as_raw()));
        warnings.extend(looked.await.unwrap_or_default());
        Ok(warnings)
    }

    /// Returns the note that a setting of `ALTER SYSTEM` was undone. It is no warning, as nothing is left to fix.
    pub(in crate::node) fn taken_back(&self) -> Option<String> {
        let known = self.warnings.taken_back.lock();
        let (names, _) = known.as_ref().filter(|(_, at)| boot_now().since(*at) < TAKEN_BACK_TOLD)?;
        Some(format!(
            "`ALTER SYSTEM` had changed {names}, which hasup sets by itself, so that was undone. `hasup manual settings` shows what you \
             can set instead. This is told for ten minutes"
        ))
    }

    /// Removes what ALTER SYSTEM has set past hasup, like `synchronous_commit`: it would take precedence, and commits could be lost.
    async fn put_settings_back(&self) {
        match self.postgres.put_settings_back(SQL_LIMIT).await {
            Ok(found) if found.is_empty() => {}
            Ok(found) => {
                self.postgres.reload();
                *self.warnings.taken_back.lock() = Some((found.join(", "), boot_now()));
            }
            Err(error) => {
                tracing::warn!(error = %chain(&error), "could not undo what ALTER SYSTEM has set past hasup, retrying");
            }
        }
    }

    /// Asks a primary whose commits do not wait as they should. If it does not answer, the next round asks again.
    async fn look_for_weak_commits(&self) {
        let found = if self.is_primary() {
            let Ok(found) = self.postgres.weak_commit_settings(SQL_LIMIT).await else { return };
            Some(found)
        } else {
            None
        };
        let mut known = self.warnings.weak_commit_settings.lock();
        if *known != found {
            if let Some(warning) = found.as_deref().and_then(commit_settings::warning) {
                tracing::warn!("{warning}");
            }
            *known = found;
            self.news.notify_one();
        }
    }

    /// Returns what PostgreSQL says is wrong on this machine; none before it was asked.
    pub(in crate::node) fn server_warnings(&self) -> Option<Vec<String>> {
        self.warnings.server.lock().clone()
    }

    /// Returns whose commits return before a standby has them; none but on a primary that was asked.
    pub(in crate::node) fn weak_commit_settings(&self) -> Option<Vec<String>> {
        self.warnings.weak_commit_settings.lock().clone()
    }

    /// Returns the receivers of WAL that PostgreSQL has refused, by their slots; forgets those of which `is_refused` is not so any more.
    pub(in crate::node) fn refused_receivers(&self, is_refused: impl Fn(&str) -> bool) -> BTreeMap<String, Refused> {
        let mut known = self.warnings.refused_receivers.lock();
        known.retain(|slot, _| is_refused(slot));
        known.clone()
    }

    /// Returns how many commits stopped waiting for a standby since the daemon started, as somebody cancelled them.
    pub(in crate::node) fn cancelled_waits(&self) -> u64 {
        self.warnings.cancelled_waits.load(Ordering::Relaxed)
    }

    /// Reads the server log for commits whose wait for a standby was cancelled, and for receivers that were refused, which no query tells. Rotates that log, and the guard's in
    /// `data_dir`. Ends with the node.
    pub(in crate::node) async fn follow_server_log(self: Arc<Self>, data_dir: PathBuf) {
        let mut log = LogReader::at_end(self.postgres.layout().log_file());
        loop {
            // a slow disk may block this
            let guard_log = data_dir.join("guard.log");
            let look = move || {
                let count = log.cancelled_waits().and_then(|count| Ok(count + log.rotate(LOG_BYTES_MAX)?));
                (count.and_then(|count| rotate(&guard_log, LOG_BYTES_MAX, || ()).map(|_| count)), log)
            };
            let Ok((count, back)) = tokio::task::spawn_blocking(look).await else { return };
            log = back;
            self.warnings.refused_receivers.lock().extend(log.take_refused());
            match count {
                Ok(count) => drop(self.warnings.cancelled_waits.fetch_add(count, Ordering::Relaxed)),
                Err(error) => tracing::debug!(%error, "could not read or rotate PostgreSQL's log, retrying"),
            }
            rest(SERVER_LOG_EVERY).await;
        }
    }
}
