//! Keeps the WAL that the archive lacks on this node, whatever its role, so that any node can continue the archive.

use std::sync::Arc;
use std::time::Duration;

use hasup_backup::catalog::WalHistory;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::Timeline;
use hasup_postgres::Postgres;
use hasup_postgres::slots::archive::{self, ArchiveRetention};
use hasup_store::tables::ReplicatedState;

use super::records::{BackupSettings, CatalogRecord};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::cluster::site::is_following;
use crate::database::{LocalDatabase, SHORT_QUERY_TIMEOUT};

/// The interval for updating the slot. `wal_keep_size` covers the time until a new slot exists.
const SLOT_UPDATE_INTERVAL: Duration = Duration::from_secs(2);

/// The number of failed updates in a row that a busy or restarting PostgreSQL does not explain.
const FAILURES_LOGGED: u32 = 15;

/// Reads the history of `timeline` from this node's `pg_wal`.
pub(super) fn read_history(postgres: &Postgres, timeline: Timeline) -> Result<WalHistory, String> {
    let history = postgres.history(timeline).map_err(|error| format_error_chain(&error))?;
    let history = history.ok_or_else(|| format!("the history file of timeline {timeline} is missing in pg_wal"))?;
    Ok(WalHistory { timeline, ancestors: history.ancestors })
}

/// Keeps the archive's replication slot at the end of the archive, and drops it when backups are disabled.
pub(super) async fn maintain_archive_slot(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    let mut records = cluster.store.records();
    // The version of the settings for which the slot is known to be absent. Without settings, it never existed.
    let (mut dropped_for, mut failures) = (0, 0_u32);
    loop {
        if records.wait_for(|applied| applied.state.record_index::<BackupSettings>() != dropped_for).await.is_err() {
            return;
        }
        let state = cluster.store.state();
        if let Some(timeline) = database.last_observation().live_facts().map(|live| live.timeline) {
            let wanted = wanted_retention(&state, &database.postgres, timeline);
            let reconciled = archive::reconcile(&database.postgres, wanted, SHORT_QUERY_TIMEOUT).await;
            failures = if reconciled.is_ok() { 0 } else { failures.saturating_add(1) };
            match reconciled {
                Ok(()) if wanted == ArchiveRetention::Off && !is_following(&state) => {
                    dropped_for = state.record_index::<BackupSettings>();
                }
                Ok(()) => {}
                Err(error) if failures == FAILURES_LOGGED => {
                    let error = format_error_chain(&error);
                    tracing::warn!(
                        error,
                        "the slot hasup_archive cannot be updated, so a failover may leave a gap in the WAL archive"
                    );
                }
                Err(error) => {
                    tracing::debug!(error = %format_error_chain(&error), "could not update the archive's slot yet");
                }
            }
        }
        sleep_at_least(SLOT_UPDATE_INTERVAL).await;
    }
}

fn wanted_retention(state: &ReplicatedState, postgres: &Postgres, timeline: Timeline) -> ArchiveRetention {
    match state.record::<BackupSettings>() {
        // A site starts a new stanza when it writes again.
        Ok(Some(settings)) if settings.is_enabled && !is_following(state) => {
            // If the end of the archive is unknown, no WAL is released.
            let next = || {
                CatalogRecord::of_current_database(state, &settings)
                    .ok()??
                    .next_segment(&read_history(postgres, timeline).ok()?)
            };
            next().map_or(ArchiveRetention::Unchanged, ArchiveRetention::From)
        }
        Ok(_) => ArchiveRetention::Off,
        Err(_) => ArchiveRetention::Unchanged,
    }
}
