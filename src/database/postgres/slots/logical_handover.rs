//! Hands over logical replication slots in a switchover on PostgreSQL 16 and earlier, which cannot synchronize them to
//! standbys. They are recreated on the next active node, but only if the WAL proves that the consumer misses nothing.
//!
//! | node | proof |
//! |---|---|
//! | the former active node | no change lies between the slot's confirmed position and the shutdown checkpoint. Clients are disconnected first, and a checkpoint logs the running transactions; PostgreSQL saves the position when the consumer confirms that record |
//! | the new active node | no change lies between the promotion and the position at which the new slot starts |
//!
//! `default_transaction_read_only` keeps ordinary clients from writing in both ranges. Any session can override it, so
//! it proves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hasup_base::types::{Lsn, WalPosition};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::control::{POLL_INTERVAL, Postgres};
use crate::layout::{PostgresLayout, list_dir};
use crate::wal::changes::{DecodingScope, has_decodable_change};
use crate::wal::end::WalSegmentReader;
use crate::wal::position::parse_segment_name;
use crate::wal::timeline_history;
use crate::{PgError, file_error, layout, switchover};

/// The reason why a logical slot was not recreated on the new active node.
#[derive(Debug, thiserror::Error)]
pub enum SlotRecreationError {
    /// The slot would have skipped a change.
    #[error("a client overrode default_transaction_read_only and wrote before the slot existed")]
    SkipsChanges,
    /// The slot could not be created, or the WAL could not be checked.
    #[error(transparent)]
    Failed(#[from] PgError),
}

/// A logical replication slot whose consumer had received all changes when the primary shut down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainedLogicalSlot {
    pub name: String,
    /// The OID of the slot's database.
    pub database: u32,
    /// The name of the slot's output plugin.
    pub plugin: String,
    /// Whether transactions are decoded when they are prepared (`two_phase`).
    pub is_two_phase: bool,
}

impl DrainedLogicalSlot {
    fn scope(&self) -> DecodingScope {
        DecodingScope { database: self.database, is_two_phase: self.is_two_phase }
    }
}

/// Byte offset of the slot name in a replication slot's `state` file in PostgreSQL 14 to 16, after four 32-bit header
/// fields.
const NAME_OFFSET: usize = 16;
const DATABASE_OFFSET: usize = NAME_OFFSET + 64;
const PERSISTENCY_OFFSET: usize = DATABASE_OFFSET + 4;
const CONFIRMED_FLUSH_OFFSET: usize = NAME_OFFSET + 96;
const TWO_PHASE_OFFSET: usize = NAME_OFFSET + 112;
const PLUGIN_OFFSET: usize = TWO_PHASE_OFFSET + 1;
const NAME_BYTES: usize = 64;

/// Parses the `state` file of a persistent logical slot. Returns the slot and its confirmed flush LSN, or `None` for
/// any other slot.
fn parse_slot_state(state: &[u8]) -> Option<(DrainedLogicalSlot, Lsn)> {
    let name = |at: usize| {
        let bytes = state.get(at..at + NAME_BYTES)?.split(|byte| *byte == 0).next()?;
        String::from_utf8(bytes.to_vec()).ok()
    };
    let number = |at: usize| Some(u32::from_le_bytes(state.get(at..at + 4)?.try_into().ok()?));
    let slot = DrainedLogicalSlot {
        name: name(NAME_OFFSET)?,
        database: number(DATABASE_OFFSET)?,
        plugin: name(PLUGIN_OFFSET)?,
        is_two_phase: *state.get(TWO_PHASE_OFFSET)? != 0,
    };
    let confirmed = u64::from_le_bytes(state.get(CONFIRMED_FLUSH_OFFSET..CONFIRMED_FLUSH_OFFSET + 8)?.try_into().ok()?);
    (slot.database != 0 && number(PERSISTENCY_OFFSET)? == 0).then_some((slot, Lsn(confirmed)))
}

fn escape_sql_string(text: &str) -> String {
    text.replace('\'', "''")
}

/// Opens the WAL in `wal_dir`. The segment size is that of the largest segment file: one that is being preallocated has
/// another name.
fn open_wal(wal_dir: &Path) -> Result<WalSegmentReader<'_>, PgError> {
    let entries = list_dir(wal_dir)?.into_iter();
    let segments =
        entries.filter(|entry| entry.file_name().to_str().and_then(|name| parse_segment_name(name, 1)).is_some());
    let size = segments.filter_map(|entry| Some(entry.metadata().ok()?.len())).max().filter(|size| *size > 0);
    let size = size.ok_or_else(|| file_error("find a WAL segment in", wal_dir)(ErrorKind::NotFound.into()))?;
    WalSegmentReader::open_newest(wal_dir, size)
}

/// Turns `default_transaction_read_only` on or off for clients. hasup's own sessions are not affected. The pools
/// cannot log in while it is on, as PgBouncer would keep the value for later clients.
///
/// # Errors
/// Fails if the settings cannot be written.
pub fn set_default_read_only(postgres: &Postgres, does: bool) -> Result<(), PgError> {
    postgres.update_and_reload_settings(|dynamic| {
        dynamic.default_read_only = does;
        dynamic.rejects_pool_logins = does;
    })
}

/// Ends all client sessions, and keeps the pools from opening new ones. It must precede [`drain_consumers`] if there are
/// pools: a client of one that has not paused would keep the read-only default that its server connection reports.
///
/// # Errors
/// Fails if the settings cannot be written, or PostgreSQL does not respond in time.
pub async fn disconnect_pools(postgres: &Postgres, limit: Duration) -> Result<(), PgError> {
    postgres.update_and_reload_settings(|dynamic| dynamic.rejects_pool_logins = true)?;
    let mut session = postgres.new_session(limit).await?;
    switchover::end_client_sessions(postgres, &mut session).await
}

/// Stops all client writes on a primary that is about to shut down, so that logical replication consumers can
/// receive all changes.
///
/// # Errors
/// Fails if PostgreSQL does not respond in time.
pub async fn drain_consumers(postgres: &Postgres, limit: Duration) -> Result<(), PgError> {
    set_default_read_only(postgres, true)?;
    let mut session = postgres.new_session(limit).await?;
    switchover::end_client_sessions(postgres, &mut session).await?;
    session.query("run a checkpoint", "checkpoint", limit).await.map(drop)
}

/// Returns the logical slots whose consumers had received all changes when this server shut down cleanly at `end`.
/// A slot that cannot be checked is omitted.
pub async fn drained_slots(layout: &PostgresLayout, end: WalPosition, limit: Duration) -> Vec<DrainedLogicalSlot> {
    let found = match slots_on_disk(layout) {
        Ok(found) => found,
        Err(error) => {
            tracing::debug!(%error, "could not read the logical slots");
            return Vec::new();
        }
    };
    let ranges = found.iter().map(|(slot, confirmed)| (slot.scope(), *confirmed, end.lsn)).collect();
    let changes = match find_changes(layout, ranges, limit).await {
        Ok(changes) => changes,
        Err(error) => {
            tracing::warn!(%error, "could not check whether the consumers of logical slots had all changes");
            return Vec::new();
        }
    };
    let mut left = Vec::new();
    for ((slot, _), has_change) in found.into_iter().zip(changes) {
        match has_change {
            Ok(false) => left.push(slot),
            Ok(true) => tracing::info!(
                slot = slot.name,
                "the consumer of a logical replication slot did not have all changes when PostgreSQL stopped"
            ),
            Err(error) => {
                tracing::info!(%error, slot = slot.name, "it is not known whether the consumer of a logical slot had all changes")
            }
        }
    }
    left
}

/// Returns for each range of the WAL whether it holds a change in its scope.
async fn find_changes(
    layout: &PostgresLayout,
    ranges: Vec<(DecodingScope, Lsn, Lsn)>,
    limit: Duration,
) -> Result<Vec<Result<bool, PgError>>, PgError> {
    let wal_dir = layout.wal_dir();
    let scan = tokio::task::spawn_blocking(move || {
        let mut wal = open_wal(&wal_dir)?;
        let found = ranges.into_iter().map(|(scope, from, to)| {
            has_decodable_change(&mut wal, scope, from, to).map_err(file_error("read the WAL in", &wal_dir))
        });
        Ok(found.collect())
    });
    let scanned = timeout(limit, scan).await.map_err(|_| PgError::Timeout { what: "have its WAL read", limit })?;
    scanned.unwrap_or_else(|error| Err(file_error("read the WAL of", &layout.pgdata)(error.into())))
}

fn slots_on_disk(layout: &PostgresLayout) -> Result<Vec<(DrainedLogicalSlot, Lsn)>, PgError> {
    let folder = layout.pgdata.join("pg_replslot");
    let entries = list_dir(&folder)?.into_iter();
    Ok(entries.filter_map(|entry| parse_slot_state(&fs::read(entry.path().join("state")).ok()?)).collect())
}

/// Recreates logical slots on this server, which has just been promoted. Returns the slots that must not be used,
/// by name; the caller removes them with [`drop_unverified_slots`]. Each step has the
/// timeout `limit`.
///
/// # Errors
/// An error means that none of the slots can be used.
pub async fn recreate_slots(
    postgres: &Postgres,
    slots: &[DrainedLogicalSlot],
    limit: Duration,
) -> Result<BTreeMap<String, SlotRecreationError>, PgError> {
    let wal_dir = postgres.layout().wal_dir();
    let promoted_at = timeline_history::newest_real_history(&timeline_history::read_all_histories(&wal_dir)?)
        .ancestors
        .last()
        .map(|(_, fork)| *fork);
    let promoted_at = promoted_at.ok_or(PgError::NotYet { why: "it has not been promoted" })?;
    // A slot that is still here from this node's last term as primary starts before the promotion, so it skips
    // nothing.
    let existing: BTreeSet<String> = slots_on_disk(postgres.layout())?.into_iter().map(|(slot, _)| slot.name).collect();
    let slots: Vec<&DrainedLogicalSlot> = slots.iter().filter(|slot| !existing.contains(&slot.name)).collect();
    // First, so that a slot is dropped if the daemon dies before it is verified.
    write_unverified(postgres.layout(), slots.iter().map(|slot| &slot.name))?;
    let deadline = Instant::now() + limit;
    let (mut lost, mut created, mut ranges) = (BTreeMap::new(), Vec::new(), Vec::new());
    for slot in slots {
        match create_slot(postgres, slot, deadline.saturating_duration_since(Instant::now()).max(POLL_INTERVAL)).await {
            Ok(start) => {
                created.push(slot.name.clone());
                ranges.push((slot.scope(), promoted_at, start));
            }
            Err(error) => drop(lost.insert(slot.name.clone(), error.into())),
        }
    }
    for (name, has_change) in created.into_iter().zip(find_changes(postgres.layout(), ranges, limit).await?) {
        match has_change {
            Ok(false) => tracing::info!(
                slot = name,
                "recreated a logical replication slot: its consumer had all changes of the former active node"
            ),
            Ok(true) => drop(lost.insert(name, SlotRecreationError::SkipsChanges)),
            Err(error) => drop(lost.insert(name, error.into())),
        }
    }
    write_unverified(postgres.layout(), lost.keys())?;
    Ok(lost)
}

/// Creates a logical slot, and returns the position from which it decodes commits.
async fn create_slot(postgres: &Postgres, slot: &DrainedLogicalSlot, limit: Duration) -> Result<Lsn, PgError> {
    let what = "create a logical replication slot";
    let database = format!("select datname from pg_database where oid = {}", slot.database);
    let database = postgres
        .with_persistent_session(limit, async |session, limit| session.value(what, &database, limit).await)
        .await?;
    let sql = format!(
        "select lsn from pg_create_logical_replication_slot('{}', '{}', false, {})",
        escape_sql_string(&slot.name),
        escape_sql_string(&slot.plugin),
        slot.is_two_phase
    );
    let start = postgres.session_in(&database, limit).await?.value(what, &sql, limit).await?;
    start.parse::<Lsn>().map_err(|error| PgError::UnexpectedResult { what, detail: error.to_string() })
}

/// Drops the slots that [`recreate_slots`] has not verified, also in an earlier run of the
/// daemon, and returns their names. Their consumers are disconnected.
///
/// # Errors
/// A slot may still exist; the next call tries again.
pub async fn drop_unverified_slots(postgres: &Postgres, limit: Duration) -> Result<Vec<String>, PgError> {
    let path = unverified_file(postgres.layout());
    let names: Vec<String> = match fs::read_to_string(&path) {
        Ok(text) => text.lines().map(str::to_owned).collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(file_error("read", &path)(error)),
    };
    let what = "drop a logical replication slot";
    let deadline = Instant::now() + limit;
    for name in &names {
        let sql = format!(
            "select case when active then pg_terminate_backend(active_pid)::text else pg_drop_replication_slot(slot_name)::text end \
             from pg_replication_slots where slot_type = 'logical' and slot_name = '{}'",
            escape_sql_string(name)
        );
        while !postgres.run_sql(what, &sql, limit).await?.is_empty() {
            if Instant::now() >= deadline {
                return Err(PgError::Timeout { what, limit });
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    write_unverified(postgres.layout(), std::iter::empty())?;
    Ok(names)
}

fn unverified_file(layout: &PostgresLayout) -> PathBuf {
    layout.config_dir().join("unverified-slots")
}

fn write_unverified<'a>(layout: &PostgresLayout, names: impl Iterator<Item = &'a String>) -> Result<(), PgError> {
    let lines: Vec<&str> = names.map(String::as_str).collect();
    if !lines.is_empty() {
        return layout.write(&unverified_file(layout), lines.join("\n").as_bytes());
    }
    layout::remove_file(&unverified_file(layout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_state_file_is_parsed() {
        let mut state = vec![0; 200];
        state[16..19].copy_from_slice(b"deb");
        assert_eq!(parse_slot_state(&state), None, "a physical one");
        state[80] = 5;
        state[112..116].copy_from_slice(&[0x78, 0x6c, 0x91, 0]);
        state[128] = 1;
        state[129..142].copy_from_slice(b"test_decoding");
        let slot = DrainedLogicalSlot {
            name: "deb".to_owned(),
            database: 5,
            plugin: "test_decoding".to_owned(),
            is_two_phase: true,
        };
        assert_eq!(parse_slot_state(&state), Some((slot, Lsn(0x91_6C78))));
        assert_eq!(parse_slot_state(&state[..100]), None);
    }
}
