//! The WAL senders and replication slots that hasup shares with other consumers of WAL.
//!
//! PostgreSQL cannot reserve WAL senders for a role. So while a member waits for one, hasup disconnects the consumers
//! that connected last. A consumer's slot is never dropped, as it could not continue without it.

use std::fs;
use std::time::Duration;

use hasup_base::config::RaisableLimit;
use serde::Deserialize;

use crate::config::conf_file::ConfFile;
use crate::config::settings::{FETCH_ROLE, REPLICA_NAME_PREFIX, REPLICATION_ROLE};
use crate::{PgError, Postgres};

/// The number of WAL senders that are freed beyond the need, because other consumers compete for them.
const SPARE_SENDERS: u64 = 2;
/// The size of one replication origin in `pg_logical/replorigin_checkpoint`.
const ORIGIN_BYTES: u64 = 16;

const USAGE_QUERY: &str = "\
select json_build_object(
  'senders', (select count(*) from pg_stat_replication), 'max_senders', current_setting('max_wal_senders')::int,
  'slots', (select count(*) from pg_replication_slots), 'max_slots', current_setting('max_replication_slots')::int)";

/// The WAL senders and replication slots in use on a server, and their limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct ReplicationUsage {
    pub senders: u64,
    pub max_senders: u64,
    pub slots: u64,
    pub max_slots: u64,
}

/// Counts the server's WAL senders and replication slots.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn usage(postgres: &Postgres, limit: Duration) -> Result<ReplicationUsage, PgError> {
    let what = "count its WAL senders and replication slots";
    let query =
        postgres.with_persistent_session(limit, async |session, limit| session.value(what, USAGE_QUERY, limit).await);
    serde_json::from_str(&query.await?).map_err(|error| PgError::UnexpectedResult { what, detail: error.to_string() })
}

/// Disconnects other consumers, including replicas, if fewer than `needed` WAL senders are free or serve hasup's base backups and WAL
/// fetches. Returns `max_wal_senders` if it has disconnected any.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn free_wal_senders(postgres: &Postgres, needed: u64, limit: Duration) -> Result<Option<u64>, PgError> {
    let sql = format!(
        "with senders as (
           select pid, backend_start, coalesce(usename in ('{REPLICATION_ROLE}', '{FETCH_ROLE}'), false)
               and not starts_with(application_name, '{REPLICA_NAME_PREFIX}') as is_own,
             application_name ~ '^n[0-9]+_i[0-9]+$' as is_standby
           from pg_stat_replication),
         shortage as (
           select {needed} + count(*) filter (where is_standby or not is_own) - current_setting('max_wal_senders')::int
             as lacking
           from senders)
         select case when count(pg_terminate_backend(pid)) > 0 then current_setting('max_wal_senders') else '' end
         from (select pid from senders where not is_own order by backend_start desc
               limit (select case when lacking > 0 then lacking + {SPARE_SENDERS} else 0 end from shortage)) as newest"
    );
    let what = "free WAL senders for the other nodes";
    let query = postgres.with_persistent_session(limit, async |session, limit| session.value(what, &sql, limit).await);
    Ok(query.await?.parse().ok())
}

/// Returns the arguments that raise `max_replication_slots` for a start, if it was lowered below the number of slots or
/// replication origins on disk. PostgreSQL would not start, so nobody could drop them.
pub(crate) fn start_args(postgres: &Postgres) -> Vec<String> {
    let RaisableLimit { name, minimum, .. } = RaisableLimit::REPLICATION_SLOTS;
    let layout = postgres.layout();
    // The start itself reports whatever cannot be read here.
    let slots = fs::read_dir(layout.pgdata.join("pg_replslot")).map_or(0, |entries| entries.count() as u64);
    let origins = fs::metadata(layout.pgdata.join("pg_logical/replorigin_checkpoint"));
    let stored = slots.max(origins.map_or(0, |file| file.len() / ORIGIN_BYTES));
    if stored <= minimum {
        return Vec::new();
    }

    let adopted = || ConfFile::read(&layout.adopted_file()).ok()?.settings.remove(name);
    let configured = postgres.read_dynamic_settings().raised_limits.remove(name).or_else(adopted);
    if configured.and_then(|value| value.parse::<u64>().ok()).is_some_and(|configured| configured >= stored) {
        return Vec::new();
    }
    tracing::warn!("{name} is too low for the existing replication slots or origins, so hasup uses {stored} here");
    vec!["-c".to_owned(), format!("{name}={stored}")]
}
