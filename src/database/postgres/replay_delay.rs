//! The settings that delay a standby's replay or stop it at a time, and the point that replay has reached.
//!
//! PostgreSQL delays only commits. A standby that waits has therefore replayed the locks of the next transaction.

use std::time::Duration;

use hasup_base::types::Lsn;
use serde::Deserialize;

use crate::{PgError, Postgres};

/// The greatest `recovery_min_apply_delay`, which is nearly 25 days.
pub const MAX_APPLY_DELAY: Duration = Duration::from_millis(i32::MAX as u64);

const REPLAY_POINT_QUERY: &str = "\
select json_build_object('lsn', pg_last_wal_replay_lsn(),
  'time_ms', floor(1000 * extract(epoch from
    coalesce(pg_last_xact_replay_timestamp(), (pg_control_checkpoint()).checkpoint_time)))::bigint,
  'is_time_of_commit', pg_last_xact_replay_timestamp() is not null,
  'wait', case
    when wait_event = 'RecoveryApplyDelay' then 'delay'
    when pg_get_wal_replay_pause_state() = 'paused' then 'pause'
    when wait_event in ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval') then 'wal' end,
  'delay_ms', (select setting::bigint from pg_settings where name = 'recovery_min_apply_delay'),
  'target', current_setting('recovery_target_time'))
from pg_stat_activity where backend_type = 'startup'";

/// The reason for which replay stands still.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplayRest {
    /// The next commit is younger than the delay.
    Delay,
    /// Replay was paused, by a client or for a setting that is too low.
    Pause,
    /// All WAL on the disk is replayed.
    Wal,
}

/// The point that a standby's replay has reached.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ReplayPoint {
    pub lsn: Lsn,
    /// The time of the last replayed commit, or else of the checkpoint where replay began, in Unix milliseconds.
    pub time_ms: u64,
    pub is_time_of_commit: bool,
    /// `None` while replay is running.
    pub wait: Option<ReplayRest>,
    delay_ms: u64,
    target: String,
}

impl ReplayPoint {
    /// Returns the point of `postgres`, or `None` if it is no standby.
    ///
    /// # Errors
    /// PostgreSQL does not respond.
    pub async fn query(postgres: &Postgres, limit: Duration) -> Result<Option<Self>, PgError> {
        let what = "report how far it has replayed";
        let row = postgres.run_sql(what, REPLAY_POINT_QUERY, limit).await?.into_iter().flatten().flatten().next();
        let point = row.map(|text| serde_json::from_str(&text)).transpose();
        point.map_err(|error| PgError::UnexpectedResult { what, detail: error.to_string() })
    }

    /// Returns the delay that is in effect.
    pub fn delay(&self) -> Duration {
        Duration::from_millis(self.delay_ms)
    }

    /// Returns whether the server was started with the [`target_args`] of `until_ms`, or without a target for `None`.
    pub fn has_target(&self, until_ms: Option<u64>) -> bool {
        self.target == until_ms.map(format_target).unwrap_or_default()
    }
}

/// Makes `postgres` replay each commit only after `delay`, at once and after a restart.
///
/// # Errors
/// The settings cannot be written.
pub fn set_delay(postgres: &Postgres, delay: Duration) -> Result<(), PgError> {
    let milliseconds = u64::try_from(delay.min(MAX_APPLY_DELAY).as_millis()).unwrap_or_default();
    postgres.update_dynamic_settings(|dynamic| dynamic.apply_delay_ms = milliseconds)?;
    postgres.reload();
    Ok(())
}

/// Returns whether the server `log` of one run ends at the target of [`target_args`].
pub fn has_reached_target(log: &str) -> bool {
    log.contains("LOG:  shutdown at recovery target")
}

/// Returns the arguments with which a standby replays the commits up to `until_ms` without delay, and then exits.
///
/// It must not pause there instead: PostgreSQL ends the recovery in place of a pause if it accepts no connections, as
/// during a transaction with many savepoints.
pub fn target_args(until_ms: u64) -> Vec<String> {
    // An empty target cancels an earlier one of any kind, so those of the configuration file are overridden first.
    let unset = ["", "_lsn", "_name", "_xid"].map(|kind| format!("recovery_target{kind}="));
    let set = [
        format!("recovery_target_time={}", format_target(until_ms)),
        "recovery_target_inclusive=on".to_owned(),
        "recovery_target_action=shutdown".to_owned(),
        "recovery_min_apply_delay=0".to_owned(),
    ];
    unset.into_iter().chain(set).flat_map(|setting| ["-c".to_owned(), setting]).collect()
}

/// Formats the end of the millisecond `at_ms`, so that the time of a [`ReplayPoint`] includes its commit.
pub fn format_target(at_ms: u64) -> String {
    let at = i64::try_from(at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    at.unwrap_or(jiff::Timestamp::MAX).strftime("%Y-%m-%d %H:%M:%S.%3f999+00").to_string()
}
