//! Tests of the preparation for a clean shutdown in a switchover, on real servers.

use std::process::Stdio;
use std::time::{Duration, Instant};

use hasup_base::types::{Lsn, Timeline};
use hasup_postgres::config::sync_standby_names;
use hasup_postgres::guard::procs::send_signal;
use hasup_postgres::slots::logical_handover;
use hasup_postgres::{PgError, SyncStandbyNamesSetting, switchover};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::fixture::{TEST_TIMEOUT, TestCluster, TestNode, any_one_of, eventually, should_run};

/// The WAL segment size of the test servers, in bytes.
const SEGMENT_SIZE: u64 = 4 << 20;
/// The most bytes that remain in a WAL segment after padding, including a margin for WAL that the server writes by
/// itself.
const MAX_SEGMENT_REMAINDER: u64 = (1 << 20) + (256 << 10);

/// Returns the primary's current WAL insert position.
async fn wal_insert_lsn(primary: &TestNode) -> Lsn {
    primary.sql("select pg_current_wal_insert_lsn()").await.parse().unwrap()
}

/// After `prepare_stop`, little of the current WAL segment remains. A clean shutdown writes and streams that remainder
/// while no client is served. A standby that checkpoints after the preparation also need not create the next segment
/// during the shutdown. The test starts with a nearly empty segment.
#[tokio::test(flavor = "multi_thread")]
async fn prepared_shutdown_streams_little_of_the_wal_segment() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    let second = cluster.standby(2, &first).await;
    first.sql("create table t (id bigint primary key)").await;
    first.sql("select pg_switch_wal()").await;
    first.sql("insert into t values (1)").await;
    let begun = wal_insert_lsn(&first).await;
    assert!(begun.0 % SEGMENT_SIZE < SEGMENT_SIZE / 4, "{begun}");
    let next = first.sql(&format!("select pg_walfile_name('{begun}'::pg_lsn + {SEGMENT_SIZE})")).await;
    let next = second.postgres.layout().wal_dir().join(next);
    assert!(!next.exists(), "{} is there without a checkpoint", next.display());

    first.postgres.prepare_stop(TEST_TIMEOUT).await.unwrap();
    let prepared = wal_insert_lsn(&first).await;
    assert_eq!(prepared.0 / SEGMENT_SIZE, begun.0 / SEGMENT_SIZE, "{prepared}");
    assert!(prepared.0 % SEGMENT_SIZE >= SEGMENT_SIZE - MAX_SEGMENT_REMAINDER, "{prepared}");
    // The shutdown has little left to write, and the standby's restartpoint starts at the same position.
    let newest = "select redo_lsn from pg_control_checkpoint()";
    let written: Lsn = first.sql(newest).await.parse().unwrap();
    assert!(
        written.0 >= prepared.0 - (256 << 10),
        "the latest checkpoint starts at {written}, the WAL ends at {prepared}"
    );
    second.postgres.checkpoint(TEST_TIMEOUT).await.unwrap();
    assert_eq!(second.sql(newest).await, written.to_string());
    assert!(next.exists(), "{} is not ready", next.display());

    first.stop().await;
    let end = first.postgres.shutdown_position().await.unwrap().position.lsn;
    assert_eq!(end.0 / SEGMENT_SIZE, prepared.0 / SEGMENT_SIZE + 1, "the shutdown starts a new segment: {end}");
    assert!(end.0 - prepared.0 <= MAX_SEGMENT_REMAINDER, "{} bytes between {prepared} and {end}", end.0 - prepared.0);
}

/// `prepare_stop` waits for a standby whose replay lags, so that the standby's checkpoint covers all the prepared WAL.
/// Replay is paused until the primary queries the replay position.
#[tokio::test(flavor = "multi_thread")]
async fn prepared_shutdown_waits_for_a_standby_with_replay_lag() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    let second = cluster.standby(2, &first).await;
    second.sql("select pg_wal_replay_pause()").await;
    first.sql("create table t (id bigint primary key)").await;
    let waits = async {
        eventually("the primary waits", async || {
            let asks =
                "select exists (select from pg_stat_activity where query like 'select coalesce(min(replay_lsn)%')";
            if first.sql(asks).await == "t" { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
    };
    let mut prepared = std::pin::pin!(first.postgres.prepare_stop(TEST_TIMEOUT));
    tokio::select! {
        biased;
        done = &mut prepared => panic!("it did not wait for the standby: {done:?}"),
        () = waits => {}
    }
    let end = wal_insert_lsn(&first).await;
    second.sql("select pg_wal_replay_resume()").await;
    prepared.await.unwrap();
    let replayed = second.live_facts().await.replay_lsn;
    assert!(replayed >= Some(end), "{replayed:?} is replayed of what goes up to {end}");
}

/// A promotion does not wait for a client's query that blocks WAL replay; by default, PostgreSQL would wait for 30 s.
/// In the test, a snapshot on the standby needs rows that the primary has vacuumed away.
#[tokio::test(flavor = "multi_thread")]
async fn promotion_cancels_a_query_that_blocks_replay() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    let second = cluster.standby(2, &first).await;
    first.sql("create table t as select generate_series(1, 1000) as id").await;
    second.wait_for_replay_of(&first).await;
    let mut reader = second.session().await;
    for sql in ["begin isolation level repeatable read", "select count(*) from t"] {
        reader.query("read", sql, TEST_TIMEOUT).await.unwrap();
    }
    first.sql("delete from t").await;
    first.sql("vacuum t").await;
    eventually("the replay waits for the reader", async || {
        let waits = "select count(*) from pg_stat_activity where backend_type = 'startup' and wait_event like 'RecoveryConflict%'";
        if second.sql(waits).await == "1" { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;

    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    second.arm(2, Duration::from_secs(600)).await;
    let began = Instant::now();
    second.promote(2, Timeline(3)).await;
    let took = began.elapsed();
    assert!(took < Duration::from_secs(15), "{took:?}");
    assert!(reader.query("read", "select count(*) from t", TEST_TIMEOUT).await.is_err(), "it was ended");
    assert_eq!(second.sql("select count(*) from t").await, "0");
}

/// A consumer that reads nothing is disconnected and keeps its slot. One that works, and the standby, stay connected.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_stalled_consumer_is_disconnected() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.make_primary(cluster.node(1).await.with_logical_wal()).await;
    let _second = cluster.standby(2, &first).await;
    first.sql("create table t (id bigint)").await;
    let mut consumers = Vec::new();
    for (slot, output) in [("stalled", Stdio::piped()), ("working", Stdio::null())] {
        first.sql(&format!("select pg_create_logical_replication_slot('{slot}', 'test_decoding')")).await;
        let mut command = tokio::process::Command::new(first.postgres.programs().path("pg_recvlogical"));
        command.arg("-h").arg(first.postgres.layout().socket_dir()).args(["-p", &first.port().to_string()]);
        command.args(["-U", "postgres", "-d", "postgres", "-S", slot, "--start", "-n", "-s", "1", "-f", "-"]);
        // PostgreSQL would otherwise disconnect the stalled consumer itself.
        command.env("PGOPTIONS", "-c wal_sender_timeout=0");
        consumers.push(command.stdout(output).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap());
    }
    first.sql("insert into t select generate_series(1, 50000)").await;
    eventually("a blocked WAL sender", async || {
        let blocked = "select count(*) from pg_stat_activity join pg_replication_slots on pid = active_pid \
                       where slot_name = 'stalled' and wait_event = 'WalSenderWriteData'";
        if first.sql(blocked).await == "1" { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
    let position = "select confirmed_flush_lsn from pg_replication_slots where slot_name = 'stalled'";
    let others = "select array_agg(pid order by pid) from pg_stat_replication \
                  where pid not in (select coalesce(active_pid, 0) from pg_replication_slots where slot_name = 'stalled')";
    let before = (first.sql(position).await, first.sql(others).await);

    let watch = switchover::WalSenderWatch::start(&first.postgres).await.unwrap();
    assert_eq!(watch.disconnect_stalled().await.unwrap(), 1);
    eventually("two WAL senders", async || match first.sql("select count(*) from pg_stat_replication").await {
        count if count == "2" => Ok(()),
        count => Err(count),
    })
    .await;
    assert_eq!((first.sql(position).await, first.sql(others).await), before);
}

/// Idle sessions are closed only while there are many, and long transactions only if they write.
#[tokio::test(flavor = "multi_thread")]
async fn only_many_idle_sessions_and_long_writers_are_ended() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    first.sql("create table t (id bigint)").await;
    let mut idle = Vec::new();
    for _ in 0..60 {
        let mut session = first.session().await;
        session.query("rename", "set application_name = idle; set statement_timeout = 0", TEST_TIMEOUT).await.unwrap();
        idle.push(session);
    }
    let [mut open, mut reader, mut writer] = [(); 3].map(|()| idle.pop().unwrap());
    open.query("begin", "begin; insert into t values (1)", TEST_TIMEOUT).await.unwrap();
    let count = async |condition: &str| -> u32 {
        first.sql(&format!("select count(*) from pg_stat_activity where {condition}")).await.parse().unwrap()
    };
    let prepare = async {
        eventually("two long transactions", async || {
            match count("wait_event = 'PgSleep' and xact_start < now() - interval '5 s'").await {
                2 => Ok(()),
                other => Err(other.to_string()),
            }
        })
        .await;
        switchover::close_idle_sessions(&first.postgres, TEST_TIMEOUT).await.unwrap();
        assert!((1..50).contains(&count("application_name = 'idle' and state = 'idle'").await));
        switchover::end_long_writers(&first.postgres).await.unwrap();
    };
    let write = writer.query("write", "insert into t values (2); select pg_sleep(600)", TEST_TIMEOUT);
    tokio::select! {
        read = reader.query("read", "select pg_sleep(600)", TEST_TIMEOUT) => panic!("the reader has ended: {read:?}"),
        (written, ()) = async { tokio::join!(write, prepare) } => {
            // The client sees either the error message or the closed connection first.
            assert!(matches!(written, Err(PgError::Query { .. } | PgError::Connect { .. })), "{written:?}");
        }
    }
    open.query("commit", "commit", TEST_TIMEOUT).await.unwrap();
    assert_eq!(first.sql("select array_agg(id) from t").await, "{1}");
}

/// A signal would end the commit's wait, and show its row while no standby has it.
#[tokio::test(flavor = "multi_thread")]
async fn long_writer_that_is_ended_in_its_commit_keeps_waiting_for_a_standby() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    first.sql("create table t (id bigint)").await;
    sync_standby_names::set(&first.postgres, &any_one_of(&[2]), false, TEST_TIMEOUT).await.unwrap();
    let mut writer = first.session().await;
    let prepare = "set application_name = writer; set statement_timeout = 0; set synchronous_commit = on; \
                   set client_connection_check_interval = 0";
    writer.query("prepare", prepare, TEST_TIMEOUT).await.unwrap();
    let wait_for = async |what: &str, condition: &str, expected: &str| {
        let sql = format!("select count(*) from pg_stat_activity where application_name = 'writer' and {condition}");
        eventually(what, async || match first.sql(&sql).await {
            count if count == expected => Ok(()),
            count => Err(count),
        })
        .await;
    };
    let end_and_release = async {
        wait_for("a long commit", "wait_event = 'SyncRep' and xact_start < now() - interval '5 s'", "1").await;
        let drain = logical_handover::drain_consumers(&first.postgres, TEST_TIMEOUT);
        tokio::try_join!(switchover::end_long_writers(&first.postgres), drain).unwrap();
        assert_eq!(first.sql("select count(*) from t").await, "0", "no standby has the row");
        sync_standby_names::set(&first.postgres, &SyncStandbyNamesSetting::Empty, true, TEST_TIMEOUT).await.unwrap();
    };
    // The commit lasts through all the steps above, each of which has its own timeout.
    let write = writer.query("write", "insert into t values (1)", TEST_TIMEOUT * 4);
    let (written, ()) = tokio::join!(write, end_and_release);
    written.unwrap();
    wait_for("the end of the session", "true", "0").await;
    assert_eq!(first.sql("select count(*) from t").await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_waits_for_the_receiver_and_spares_a_client_that_is_logging_in() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let primary = cluster.primary(1).await;
    let standby = cluster.standby(2, &primary).await;
    standby.wait_for_replay_of(&primary).await;

    // Once the backend has responded to the request for TLS, it waits for the handshake without a process title.
    let mut client = TcpStream::connect(("127.0.0.1", standby.port())).await.unwrap();
    client.write_all(&[0, 0, 0, 8, 4, 210, 22, 47]).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), b'S');

    let receiver = standby.sql("select pid from pg_stat_wal_receiver").await.parse().unwrap();
    send_signal(receiver, Signal::STOP);
    let while_frozen = standby.postgres.revoke_replication(Duration::from_millis(500)).await;
    send_signal(receiver, Signal::CONT);
    assert!(matches!(while_frozen, Err(PgError::Timeout { .. })), "{while_frozen:?}");

    standby.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    assert_eq!(standby.sql("select count(*) from pg_stat_wal_receiver").await, "0");
    let closed = timeout(Duration::from_millis(200), client.read_u8()).await;
    assert!(closed.is_err(), "the client's connection has ended: {closed:?}");
}
