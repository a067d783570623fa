//! Keeps a server from admitting clients with earlier passwords when it restarts after a crash.
//!
//! hasup starts every server as a standby, which admits clients as soon as it has replayed its WAL up to the *minimum
//! recovery point* in its control file. That point can be minutes before the last change that the server had. Until
//! replay has caught up, a leaked password works again and the current one fails, after which libpq tries no other host.
//!
//! | server | minimum recovery point | remedy |
//! |---|---|---|
//! | a standby | advances when it writes a page or removes a relation's file | [`ADVANCE_ON_STANDBYS_SQL`] |
//! | a primary before its first checkpoint | the promotion | [`clear`] |
//! | any other primary | none, so it replays all its WAL first | |
//! | a rewound node or a new base backup | the end of the source's WAL at that time | |

use std::time::Duration;

use crate::{PgError, Postgres};

/// The time for which a change that may end a leak waits for [`clear`]. The checkpoint continues after it.
const BRIEF_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3);

/// The last statements of a transaction that makes each standby advance its minimum recovery point to the commit.
///
/// A standby does so before it removes the file of a dropped table. This table has no rows, so logical decoding sees
/// nothing. Ordinary event triggers do not fire, and no other can make the transaction fail.
pub const ADVANCE_ON_STANDBYS_SQL: &str = "
    set local session_replication_role = replica;
    do $$ begin
        create table hasup.recovery_point ();
        drop table hasup.recovery_point;
    exception when others then
        raise warning 'hasup could not advance the minimum recovery point of the standbys: %', sqlerrm;
    end $$;";

/// Makes sure that this primary has no minimum recovery point, by completing the checkpoint that follows its promotion.
/// PostgreSQL would spread that checkpoint over minutes.
///
/// # Errors
/// Fails if PostgreSQL does not respond, or does not complete the checkpoint within `limit`.
pub async fn clear(postgres: &Postgres, limit: Duration) -> Result<(), PgError> {
    let mut session = postgres.new_session(limit).await?;
    let sql = "select min_recovery_end_lsn <> '0/0' and not pg_is_in_recovery() from pg_control_recovery()";
    if session.value("report its minimum recovery point", sql, limit).await? == "t" {
        session.query("complete its first checkpoint as the primary", "checkpoint", limit).await?;
    }
    Ok(())
}

/// Like [`clear`], for a change that must take place in any case. Waits only briefly.
pub async fn try_to_clear(postgres: &Postgres) {
    if let Err(error) = clear(postgres, BRIEF_CHECKPOINT_TIMEOUT).await {
        tracing::info!(%error, "changing a password although the primary may not have completed a checkpoint");
    }
}
