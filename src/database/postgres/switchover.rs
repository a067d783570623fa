//! Removes what would lengthen the write gap of a switchover or failover: sessions and replication connections that a
//! shutdown waits for, and queries that block a standby's replay.
//!
//! All of it is an optimization. The shutdown or promotion would end the same connections a moment later.

use std::collections::BTreeMap;
use std::time::Duration;

use rustix::process::Pid;
use tokio::time::{Instant, sleep};

use crate::client::PgSession;
use crate::config::settings::{FETCH_ROLE, REPLICA_NAME_PREFIX, REPLICATION_ROLE, SITE_ROLE};
use crate::control::terminate_replay_blockers_query;
use crate::{PgError, Postgres, client_socket};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of sessions that [`finish_replay`] may need. A revocation can terminate a new backend, which looks like a
/// starting WAL receiver, and a recovery conflict can terminate any.
const REPLAY_ATTEMPTS: u32 = 5;
/// The silence after which a standby counts as stalled. Standbys report every second.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The silence after which a consumer counts as stalled. Consumers usually report every 10 s, and PostgreSQL asks
/// them after 5 s. Disconnecting one that works could cost it its slot up to PostgreSQL 16.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(11);
/// The time that a replica's WAL sender gets to exit, and the number of signals. Both lengthen the write gap.
const REPLICA_EXIT_DELAY: Duration = Duration::from_millis(5);
const REPLICA_SIGNALS_MAX: u32 = 5;
/// The number of idle sessions from which closing them first pays off. Each adds about a millisecond to a shutdown.
const MANY_IDLE_SESSIONS: u32 = 50;
/// The number of idle sessions that exit at once, so that the sessions in use keep getting CPU time.
const IDLE_SESSIONS_AT_ONCE: u32 = 25;
/// Timeout for a busy session to notice that its connection is closed. hasup's default for
/// `client_connection_check_interval` is 5 s.
const CONNECTION_CHECK_TIMEOUT: Duration = Duration::from_secs(6);

/// Query that terminates autovacuum, whose commits wait for no standby.
const TERMINATE_AUTOVACUUM_QUERY: &str =
    "select count(pg_terminate_backend(pid))::text from pg_stat_activity where backend_type = 'autovacuum worker'";

/// The sessions that are not hasup's, without replication connections.
const CLIENT_SESSIONS: &str = "\
pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid() and application_name <> 'hasup'";

/// The running statements whose transaction has written, and is older than the pool would wait for.
const LONG_WRITERS: &str = "\
pg_stat_activity where backend_type = 'client backend' and state = 'active' and application_name <> 'hasup'
  and backend_xid is not null and xact_start < now() - interval '5 s'";

/// The sessions outside a transaction that have been idle for a moment, and are not hasup's.
const IDLE_SESSIONS: &str = "\
pg_stat_activity where backend_type = 'client backend' and state = 'idle' and application_name <> 'hasup'
  and state_change < now() - interval '0.5 s'";

/// One observation of a WAL sender.
struct WalSender {
    last_reply: Option<String>,
    is_standby: bool,
}

/// Finds the receivers of WAL that do not respond. A clean shutdown waits until each has confirmed all WAL.
pub struct WalSenderWatch {
    session: PgSession,
    /// The senders whose receiver has not replied yet, by PID.
    silent: BTreeMap<i32, WalSender>,
    started_at: Instant,
}

impl WalSenderWatch {
    /// Records the last reply of each receiver. WAL that is written from now on makes the standbys reply at once.
    ///
    /// # Errors
    /// Fails if PostgreSQL does not respond.
    pub async fn start(postgres: &Postgres) -> Result<Self, PgError> {
        let (mut session, started_at) = (postgres.new_session(QUERY_TIMEOUT).await?, Instant::now());
        let silent = list_wal_senders(&mut session).await?;
        Ok(Self { session, silent, started_at })
    }

    /// Waits until each receiver has replied or has stalled, and disconnects the stalled ones. Their slots stay as they
    /// are. Returns how many were disconnected.
    ///
    /// # Errors
    /// Fails if PostgreSQL does not respond.
    pub async fn disconnect_stalled(mut self) -> Result<usize, PgError> {
        let mut disconnected = 0;
        while !self.silent.is_empty() {
            sleep(POLL_INTERVAL).await;
            let mut senders = list_wal_senders(&mut self.session).await?;
            senders.retain(|pid, now| self.silent.get(pid).is_some_and(|before| before.last_reply == now.last_reply));
            self.silent.clear();
            for (pid, sender) in senders {
                if self.started_at.elapsed() >= if sender.is_standby { STALL_TIMEOUT } else { SILENCE_TIMEOUT } {
                    self.terminate(pid).await?;
                    disconnected += 1;
                } else {
                    self.silent.insert(pid, sender);
                }
            }
        }
        Ok(disconnected)
    }

    /// Signals a WAL sender until it has exited. After the first signal, it blocks in sending its error message.
    async fn terminate(&mut self, pid: i32) -> Result<(), PgError> {
        let sql = format!("select count(pg_terminate_backend(pid))::text from pg_stat_replication where pid = {pid}");
        let deadline = Instant::now() + STALL_TIMEOUT;
        while count(&mut self.session, "end a stalled WAL sender", &sql).await? > 0 && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Runs a checkpoint. A streaming standby deletes its old WAL segments in it, instead of recycling them: a promotion would
/// rename each recycled segment to its new timeline, with several fsyncs, before it accepts writes.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn checkpoint_without_recycling(postgres: &Postgres, limit: Duration) -> Result<(), PgError> {
    let is_following = !postgres.read_dynamic_settings().primary_conninfo.is_empty();
    let _pause = is_following.then(|| RecyclingPause::begin(postgres));
    postgres.checkpoint(limit).await
}

/// Keeps `wal_recycle` off until it is dropped, also if the checkpoint's request is cancelled.
struct RecyclingPause<'a>(&'a Postgres);

impl<'a> RecyclingPause<'a> {
    fn begin(postgres: &'a Postgres) -> Self {
        let pause = Self(postgres);
        pause.set_recycling(false);
        pause
    }

    fn set_recycling(&self, recycles_wal: bool) {
        match self.0.update_dynamic_settings(|dynamic| dynamic.recycles_wal = recycles_wal) {
            Ok(()) => self.0.reload(),
            Err(error) => tracing::info!(%error, recycles_wal, "could not change wal_recycle for the switchover"),
        }
    }
}

impl Drop for RecyclingPause<'_> {
    fn drop(&mut self) {
        self.set_recycling(true);
    }
}

/// Disconnects the replicas that stream from this primary, whose shutdown would wait until the slowest has all WAL.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn disconnect_replicas(postgres: &Postgres, keeps_other_site: bool) -> Result<(), PgError> {
    // A sender whose replica has stopped reading blocks in sending its error message, until the next signal.
    let terminate = format!(
        "select pg_terminate_backend(pid) from pg_stat_replication \
         where usename = '{FETCH_ROLE}' and starts_with(application_name, '{REPLICA_NAME_PREFIX}') \
            or usename = '{SITE_ROLE}' and not {keeps_other_site}"
    );
    let signal_until_gone = async |session: &mut PgSession, limit| {
        for _ in 0..REPLICA_SIGNALS_MAX {
            if session.query("disconnect its replicas", &terminate, limit).await?.is_empty() {
                break;
            }
            sleep(REPLICA_EXIT_DELAY).await;
        }
        Ok(())
    };
    postgres.with_persistent_session(QUERY_TIMEOUT, signal_until_gone).await
}

async fn list_wal_senders(session: &mut PgSession) -> Result<BTreeMap<i32, WalSender>, PgError> {
    // hasup's base backups stream WAL under the same role as the standbys, and are left alone.
    let sql = format!(
        "select pid, reply_time, usename in ('{REPLICATION_ROLE}', '{FETCH_ROLE}') from pg_stat_replication \
         where state in ('streaming', 'catchup') \
           and (usename <> '{REPLICATION_ROLE}' or application_name ~ '^n[0-9]+_i[0-9]+$')"
    );
    let parse = |row: Vec<Option<String>>| {
        let [pid, last_reply, is_standby] = row.try_into().ok()?;
        Some((pid?.parse().ok()?, WalSender { last_reply, is_standby: is_standby? == "t" }))
    };
    Ok(session.query("list its WAL senders", &sql, QUERY_TIMEOUT).await?.into_iter().filter_map(parse).collect())
}

async fn count(session: &mut PgSession, what: &'static str, sql: &str) -> Result<u32, PgError> {
    let value = session.value(what, sql, QUERY_TIMEOUT).await?;
    value.parse().map_err(|_| PgError::UnexpectedResult { what, detail: value })
}

/// Closes the connections of `sessions`, which is the `from` clause of a query, and returns their PIDs.
async fn close_connections(postgres: &Postgres, session: &mut PgSession, sessions: &str) -> Result<Vec<i32>, PgError> {
    let rows = session.query("list its sessions", &format!("select pid from {sessions}"), QUERY_TIMEOUT).await?;
    let pids: Vec<i32> = rows.into_iter().filter_map(|row| row.first()?.as_ref()?.parse().ok()).collect();
    for pid in pids.iter().copied().filter_map(Pid::from_raw) {
        client_socket::close_input(pid, postgres.settings().port).map_err(PgError::CloseConnection)?;
    }
    Ok(pids)
}

/// Ends autovacuum and long writing transactions, which the shutdown would abort, and returns how many have ended. A
/// transaction that reaches its commit first completes it.
///
/// # Errors
/// Fails if PostgreSQL does not respond, or a connection cannot be closed.
pub async fn end_long_writers(postgres: &Postgres) -> Result<usize, PgError> {
    let (mut session, what) = (postgres.new_session(QUERY_TIMEOUT).await?, "end long transactions");
    let workers = count(&mut session, what, TERMINATE_AUTOVACUUM_QUERY).await?;
    let writers = close_connections(postgres, &mut session, LONG_WRITERS).await?;
    let remaining = wait_for_writes_to_end(&mut session, &writers).await?;
    Ok(workers as usize + writers.len() - remaining as usize)
}

/// Waits until none of the closed sessions `pids` has a transaction that has written. Returns how many still have one
/// after [`CONNECTION_CHECK_TIMEOUT`].
async fn wait_for_writes_to_end(session: &mut PgSession, pids: &[i32]) -> Result<u32, PgError> {
    let sql = format!(
        "select count(*)::text from pg_stat_activity where pid = any(array{pids:?}::int[]) and backend_xid is not null"
    );
    let deadline = Instant::now() + CONNECTION_CHECK_TIMEOUT;
    loop {
        let remaining = count(session, "end its writing transactions", &sql).await?;
        if remaining == 0 || Instant::now() > deadline {
            return Ok(remaining);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Ends all client sessions, and waits for those that have written. Where their connections cannot be closed, they get
/// the signal that the shutdown is about to send.
pub(crate) async fn end_client_sessions(postgres: &Postgres, session: &mut PgSession) -> Result<(), PgError> {
    match close_connections(postgres, session, CLIENT_SESSIONS).await {
        Ok(pids) => wait_for_writes_to_end(session, &pids).await.map(drop),
        Err(PgError::CloseConnection(_)) => {
            let terminate = format!("select count(pg_terminate_backend(pid))::text from {CLIENT_SESSIONS}");
            count(session, "terminate client sessions", &terminate).await.map(drop)
        }
        Err(error) => Err(error),
    }
}

/// Closes idle sessions while there are many, for up to `limit`. Sessions in use continue.
///
/// # Errors
/// Fails if PostgreSQL does not respond, or a connection cannot be closed.
pub async fn close_idle_sessions(postgres: &Postgres, limit: Duration) -> Result<(), PgError> {
    let (mut session, deadline) = (postgres.new_session(QUERY_TIMEOUT).await?, Instant::now() + limit);
    let idle = format!("select count(*)::text from {IDLE_SESSIONS}");
    // Sessions that are still exiting are found again.
    let next = format!("{IDLE_SESSIONS} order by pid limit {IDLE_SESSIONS_AT_ONCE}");
    while Instant::now() < deadline && count(&mut session, "count idle sessions", &idle).await? >= MANY_IDLE_SESSIONS {
        close_connections(postgres, &mut session, &next).await?;
    }
    Ok(())
}

/// On a standby, waits for up to `limit` until the WAL that it has now is replayed, and terminates the transactions that
/// block that. Returns their number. It returns early if replay is paused, or has stopped at an incomplete record.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn finish_replay(postgres: &Postgres, limit: Duration) -> Result<u32, PgError> {
    let (deadline, mut terminated, mut attempts) = (Instant::now() + limit, 0, 1);
    loop {
        match terminate_replay_blockers(postgres, deadline, &mut terminated).await {
            Err(_) if attempts < REPLAY_ATTEMPTS && Instant::now() < deadline => attempts += 1,
            result => return result.map(|()| terminated),
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn terminate_replay_blockers(
    postgres: &Postgres,
    deadline: Instant,
    terminated: &mut u32,
) -> Result<(), PgError> {
    let mut session = postgres.new_session(QUERY_TIMEOUT).await?;
    let what = "replay its WAL";
    let received = session.value(what, "select coalesce(pg_last_wal_receive_lsn(), '0/0')", QUERY_TIMEOUT).await?;
    let is_replaying = format!(
        "select case when pg_is_in_recovery() and pg_last_wal_replay_lsn() < '{received}' then \
           not pg_is_wal_replay_paused() and not exists (select from pg_stat_activity where backend_type = 'startup' \
             and wait_event in ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval')) \
         else false end"
    );
    while Instant::now() < deadline && session.value(what, &is_replaying, QUERY_TIMEOUT).await? == "t" {
        *terminated += count(&mut session, what, &terminate_replay_blockers_query()).await?;
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
