//! The queries for archiving WAL: those that hasup's own archiver needs, and the detection of an operator's failing
//! `archive_command`, whose unarchived WAL fills the disk.

use std::time::Duration;

use hasup_base::types::{Lsn, Timeline};

use crate::PgError;
use crate::control::Postgres;

/// Query for the WAL segment whose archiving is currently failing. Standbys are excluded: they do not archive, and may
/// remember a failure from their time as a primary.
const FAILED_ARCHIVE_QUERY: &str = "\
select last_failed_wal from pg_stat_archiver
where last_failed_time > coalesce(last_archived_time, '-infinity') and not pg_is_in_recovery()";

/// Returns a warning with the consequences if WAL archiving is failing on this primary.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn failure_warning(postgres: &Postgres, limit: Duration) -> Result<Option<String>, PgError> {
    let rows = postgres.run_sql("report its archiving status", FAILED_ARCHIVE_QUERY, limit).await?;
    let file = rows.into_iter().next().and_then(|row| row.into_iter().next().flatten());
    Ok(file.map(|file| {
        format!(
            "archiving fails: PostgreSQL cannot archive {file}. WAL stays on this disk until the disk is full. If \
             this node is lost before that, the archive has a gap. The output of `archive_command` is in \
             PostgreSQL's log, {}",
            postgres.layout().log_file().display()
        )
    }))
}

/// Returns the name of the setting with which an operator's own tool archives this server's WAL, if there is one.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn operator_setting(postgres: &Postgres, limit: Duration) -> Result<Option<String>, PgError> {
    let sql = "select name from pg_settings where name in ('archive_command', 'archive_library') \
               and setting not in ('', '/bin/true') and current_setting('archive_mode') <> 'off' order by name desc";
    let rows = postgres.run_sql("report how it archives WAL", sql, limit).await?;
    Ok(rows.into_iter().flatten().flatten().next())
}

/// The end of a primary's WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrimaryWal {
    pub timeline: Timeline,
    /// The LSN up to which WAL is on disk. Segments that end at or before it are complete.
    pub flushed: Lsn,
    pub segment_bytes: u64,
    /// The redo LSN of the latest checkpoint.
    pub checkpoint: Lsn,
}

/// Returns the end of this primary's WAL.
///
/// # Errors
/// Fails if PostgreSQL does not respond or is a standby.
pub async fn primary_wal(postgres: &Postgres, limit: Duration) -> Result<PrimaryWal, PgError> {
    let what = "report the end of its WAL";
    let sql = "select left(pg_walfile_name(pg_current_wal_insert_lsn()), 8), pg_current_wal_flush_lsn(), \
               pg_size_bytes(current_setting('wal_segment_size')), redo_lsn from pg_control_checkpoint()";
    let rows = postgres.run_sql(what, sql, limit).await?;
    let parse = || {
        let [Some(timeline), Some(flushed), Some(segment_bytes), Some(checkpoint)] = rows.first()?.as_slice() else {
            return None;
        };
        Some(PrimaryWal {
            timeline: Timeline(u32::from_str_radix(timeline, 16).ok()?),
            flushed: flushed.parse().ok()?,
            segment_bytes: segment_bytes.parse().ok().filter(|bytes| *bytes > 0)?,
            checkpoint: checkpoint.parse().ok()?,
        })
    };
    parse().ok_or_else(|| PgError::UnexpectedResult { what, detail: format!("{rows:?}") })
}

/// A commit whose time is known. Recovery to a time needs a later commit at which to stop, so an archive that reaches
/// `lsn` can be restored to any time up to `at_ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalMark {
    /// A time before the commit by the primary's clock, in Unix milliseconds.
    pub at_ms: u64,
    /// An LSN at or after the end of the commit record.
    pub lsn: Lsn,
}

/// Commits an empty transaction, without waiting for a standby. If `completes_segment`, then switches to a new WAL
/// segment, so that the commit can be archived.
///
/// # Errors
/// Fails if PostgreSQL does not respond or is a standby.
pub async fn write_mark(postgres: &Postgres, completes_segment: bool, limit: Duration) -> Result<WalMark, PgError> {
    let what = "mark the time in its WAL";
    let mut session = postgres.new_session(limit).await?;
    let commit = "select floor(extract(epoch from statement_timestamp()) * 1000)::bigint - 1, \
                  set_config('synchronous_commit', 'off', true), pg_current_xact_id()";
    let time = session.query(what, commit, limit).await?;
    let position = session.query(what, "select pg_current_wal_insert_lsn()", limit).await?;
    if completes_segment {
        session.query("switch to a new WAL segment", "select pg_switch_wal()", limit).await?;
    }
    let parse = || {
        let at_ms = time.first()?.first()?.as_deref()?.parse().ok()?;
        Some(WalMark { at_ms, lsn: position.first()?.first()?.as_deref()?.parse().ok()? })
    };
    parse().ok_or_else(|| PgError::UnexpectedResult { what, detail: format!("{time:?}, {position:?}") })
}
