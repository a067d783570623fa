//! Logical replication, whose slots follow the active role from PostgreSQL 17 on.
//!
//! PostgreSQL has a standby copy the active node's logical slots (`sync_replication_slots`), and holds each change back from their consumers until
//! the standbys have it (`synchronized_standby_slots`): a consumer never knows what the next active node does not. For that, each standby
//! streams through a slot of its own, as [`slots`](super::slots) tells, and its connection string names a database.
//!
//! | at stake | what is done |
//! |---|---|
//! | a promotion waits for the process that copies slots, and that for a dead node | the bar ends it |
//! | PostgreSQL does not start with logical slots and `wal_level = replica` | it starts with `logical` |
//! | a standby has a logical slot of its own from when it was active, which ends the copying | it is dropped ([`user_slots`](super::user_slots)) |

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::PgError;
use super::asking::HOME;
use super::conf_file::ConfFile;
use super::control::{POLL, Postgres};
use super::settings::{Dynamic, parse_dynamic, render_dynamic};
use super::slots::{node_of_stream, stream};
use crate::guard::procs::{children_of, send};
use crate::types::NodeId;

/// The first version that copies logical slots to standbys.
const COPIES_SLOTS: u32 = 17;
/// Where the name of its database begins in the file of a slot, and how long that is: behind magic number, checksum, version, length and the slot's name. A physical
/// slot has none.
const DATABASE_AT: usize = 4 * 4 + 64;

const USED_STREAMS: &str = "select slot_name from pg_replication_slots where slot_type = 'physical' and active and slot_name ~ '^hasup_s[0-9]+$'";

/// Ends the process of `postmaster` that copies logical slots, if there is one: a promotion waits for it, and it perhaps for a dead node.
pub(super) fn end_slot_sync(postmaster: u32) {
    for (pid, title) in children_of(postmaster) {
        if title.contains("slotsync worker") {
            send(pid, Signal::TERM);
        }
    }
}

/// Tells whether a data directory has logical slots.
fn has_logical_slots(pgdata: &Path) -> bool {
    let slots = fs::read_dir(pgdata.join("pg_replslot")).into_iter().flatten().flatten();
    slots.filter_map(|slot| fs::read(slot.path().join("state")).ok()).any(|state| is_logical(&state))
}

fn is_logical(state: &[u8]) -> bool {
    state.get(DATABASE_AT..DATABASE_AT + 4).is_some_and(|database| database != [0; 4])
}

impl Postgres {
    /// Returns whether this version copies logical slots to standbys.
    pub fn copies_logical_slots(&self) -> bool {
        self.programs().major >= COPIES_SLOTS
    }

    /// Returns the database that a standby names where it streams from, to ask for slots there.
    pub(super) fn slot_database(&self) -> Option<&'static str> {
        self.copies_logical_slots().then_some(HOME)
    }

    /// Returns whether the next start has `wal_level = logical`: as the cluster says, else as an adopted database had it.
    fn is_logical(&self) -> bool {
        self.dynamic_now().is_logical.unwrap_or_else(|| self.was_logical())
    }

    /// Returns whether the log carries what logical replication needs where the cluster says nothing of it: as an adopted database had it.
    pub fn was_logical(&self) -> bool {
        let adopted = ConfFile::read(&self.layout().adopted_file()).unwrap_or_default().settings;
        self.settings().logical || adopted.get("wal_level").is_some_and(|level| level.eq_ignore_ascii_case("logical"))
    }

    /// Adds to the settings of a start what logical replication needs, and returns further arguments for it.
    pub(super) fn for_logical_slots(&self, config: &mut String) -> Vec<String> {
        if self.is_logical() {
            if self.copies_logical_slots() {
                // at the beginning, so that whoever sets it otherwise has the last word
                *config = config.replacen('\n', "\nhot_standby_feedback = on\n", 1);
            }
            return Vec::new();
        }
        if !has_logical_slots(&self.layout().pgdata) {
            return Vec::new();
        }
        tracing::warn!(
            "there are logical replication slots on this node, so PostgreSQL starts with wal_level = logical all the same"
        );
        vec!["-c".to_owned(), "wal_level=logical".to_owned()]
    }

    /// The file is always whole, so nobody is waited for.
    fn dynamic_now(&self) -> Dynamic {
        let text = fs::read_to_string(self.layout().dynamic_file());
        text.map(|text| parse_dynamic(&text)).unwrap_or_default()
    }

    /// Has a running PostgreSQL read what `change` makes of its settings, where that is anything new.
    pub(super) fn adjust(&self, change: impl Fn(&mut Dynamic)) -> Result<(), PgError> {
        let told = self.dynamic_now();
        let mut wanted = told.clone();
        change(&mut wanted);
        if render_dynamic(&wanted) != render_dynamic(&told) {
            self.change_dynamic(change)?;
            self.reload();
        }
        Ok(())
    }

    /// Has a standby copy the active node's logical slots, or not.
    ///
    /// # Errors
    /// The settings cannot be written.
    pub fn copy_logical_slots(&self, does: bool) -> Result<(), PgError> {
        self.adjust(|dynamic| dynamic.syncs_slots = does)
    }

    /// Has consumers of logical replication get a change once these standbys have it.
    ///
    /// # Errors
    /// The settings cannot be written.
    pub fn hold_consumers_back(&self, standbys: &BTreeSet<NodeId>) -> Result<(), PgError> {
        let names: Vec<String> = standbys.iter().map(|node| stream(*node)).collect();
        self.adjust(|dynamic| dynamic.before_consumers = names.join(","))
    }

    /// Returns the standbys that stream from here through slots of their own.
    ///
    /// # Errors
    /// PostgreSQL does not answer.
    pub async fn streams_in_use(&self, limit: Duration) -> Result<BTreeSet<NodeId>, PgError> {
        let what = "list its replication slots";
        let rows = self.ask(limit, async |session, limit| session.query(what, USED_STREAMS, limit).await).await?;
        Ok(rows.into_iter().flatten().flatten().filter_map(|name| node_of_stream(&name)).collect())
    }

    /// Has standbys get the logical slot `name`, too. A consumer that streams from it is disconnected for that. A session
    /// that creates the slot or reads it by SQL is never terminated.
    ///
    /// # Errors
    /// PostgreSQL refuses it, or somebody else was quicker to read from it.
    pub async fn share_logical_slot(&self, name: &str, limit: Duration) -> Result<(), PgError> {
        let deadline = Instant::now() + limit;
        let end = format!(
            "select pg_terminate_backend(pid) from pg_replication_slots join pg_stat_replication on pid = active_pid \
             where slot_name = '{name}' and state in ('catchup', 'streaming')"
        );
        self.run_sql("change a logical replication slot", &end, limit).await?;
        loop {
            match self.replicate(&format!("ALTER_REPLICATION_SLOT \"{name}\" (FAILOVER true)"), limit).await {
                // it takes a moment to leave
                Err(PgError::Answer { detail, .. }) if detail.contains("is active") && Instant::now() < deadline => {
                    sleep(POLL).await;
                }
                other => return other,
            }
        }
    }

    /// Writes into the log which transactions run: standbys wait for that before they have a new logical slot.
    ///
    /// # Errors
    /// PostgreSQL does not answer.
    pub async fn log_running_transactions(&self, limit: Duration) -> Result<(), PgError> {
        self.run_sql("log its running transactions", "select pg_log_standby_snapshot()", limit).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logical_slot_is_known_by_its_database() {
        let mut state = vec![0; 200];
        state[16..22].copy_from_slice(b"barman");
        assert!(!is_logical(&state) && !is_logical(&state[..80]));
        state[DATABASE_AT] = 5;
        assert!(is_logical(&state));
    }
}
