//! Tests of the WAL fetch in rule L12 on real servers: after revocation, one standby fetches WAL that only another
//! standby has.

use std::time::Duration;

use hasup_base::types::{Generation, Timeline};
use hasup_postgres::{UpstreamConfig, WalReceiverIdentity, observe};

use crate::fixture::{TEST_TIMEOUT, TestCluster, TestNode, any_one_of, eventually, member, should_run};

/// Makes `node` fetch all WAL that `source` holds after its revocation.
async fn fetch_wal(node: &TestNode, source: &TestNode) {
    let until = source.final_wal_position().await;
    node.postgres
        .follow(&UpstreamConfig {
            generation: Generation(1),
            source: source.source(),
            identity: WalReceiverIdentity::Fetch,
        })
        .unwrap();
    eventually("all of it is fetched", async || {
        let seen = node.live_facts().await;
        if seen.lsn >= until.lsn { Ok(()) } else { Err(format!("{seen:?}\n{}", node.server_log_tail())) }
    })
    .await;
    // Under a member's name, the WAL sender would count as a synchronous standby.
    assert!(source.live_facts().await.senders.iter().all(|sender| sender.application_name == "hasup_fetch"));
}

/// A lagging, restarted standby fetches every row that only the other standby had acknowledged, and acknowledges
/// nothing to the old primary meanwhile. It then reports the same final position, and the other follows it after its
/// promotion.
#[tokio::test(flavor = "multi_thread")]
async fn wal_is_fetched_between_standbys_without_acknowledging_to_the_old_primary() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let [first, second, third] = cluster.primary_with_two_standbys().await;
    first.sql("create table t (id bigint primary key, filler text)").await;
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    let before = second.final_wal_position().await;
    // Write more than one WAL segment, ending in the middle of one.
    first.sql("insert into t select n, repeat(md5(n::text), 20) from generate_series(1, 40000) n").await;
    third.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    let until = third.final_wal_position().await;
    assert!(until.lsn.0 > before.lsn.0 + (16 << 20), "{until} {before}");
    // After a restart, the WAL receiver starts at the beginning of its segment.
    second.stop().await;
    second.start(None).await;
    let again = second.final_wal_position().await;
    assert!(again <= before && again.lsn.0 + 8192 > before.lsn.0, "{again} {before}");

    fetch_wal(&second, &third).await;
    assert!(first.live_facts().await.senders.is_empty());
    let waits = observe::probe_quorum_write(&first.postgres, Duration::from_millis(700)).await;
    assert!(waits.is_err(), "the old primary gets no acknowledgement: {waits:?}");
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    assert_eq!(second.final_wal_position().await, until);
    assert_eq!(third.final_wal_position().await, until, "the source holds still");

    second.take_over(Timeline(3), &any_one_of(&[1, 3])).await;
    assert_eq!(second.sql("select count(*) from t").await, "40000");
    third.postgres.follow(&third.follow(&second, 2)).unwrap();
    third.wait_until_streaming(2).await;
}

/// A primary dies during a change of the synchronous standby names, with login disabled for the replication role. A
/// standby that has replayed this cannot re-enable the role, but its WAL must still be fetchable.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full"]
async fn wal_is_fetched_from_a_standby_whose_replication_role_cannot_log_in() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let [first, second, third] = cluster.primary_with_two_standbys().await;
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    first.sql("create table t as select generate_series(1, 100)").await;
    first.sql("alter role hasup_replication nologin").await;
    third.wait_for_replay_of(&first).await;
    first.guard.fence(Duration::from_millis(100)).await.unwrap();
    third.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    assert_eq!(third.sql("select rolcanlogin from pg_roles where rolname = 'hasup_replication'").await, "f");

    fetch_wal(&second, &third).await;
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    assert_eq!(second.final_wal_position().await, third.final_wal_position().await);
    second.take_over(Timeline(3), &any_one_of(&[3])).await;
    assert_eq!(second.sql("select count(*) from t").await, "100");
    third.postgres.follow(&third.follow(&second, 2)).unwrap();
    third.wait_until_streaming(2).await;
}

/// PostgreSQL itself refuses to stream to a standby whose WAL is not a prefix of the source's.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full"]
async fn diverged_standby_fetches_no_wal() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let [first, second, ahead] = cluster.primary_with_two_standbys().await;
    ahead.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    first.sql("create table t (id bigint primary key)").await;
    // Promote this node to its own timeline, which forks before the other standby's position.
    ahead.take_over(Timeline(3), &any_one_of(&[1])).await;
    let _ = observe::probe_write(&ahead.postgres, TEST_TIMEOUT).await;
    ahead.stop().await;
    ahead.start(None).await;
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    let before = second.final_wal_position().await;
    assert!(ahead.final_wal_position().await > before);
    let follow = UpstreamConfig {
        generation: Generation(1),
        source: ahead.source(),
        identity: WalReceiverIdentity::Standby(member(2)),
    };
    second.postgres.follow(&follow).unwrap();
    eventually("it was refused", async || {
        let log = second.server_log_tail();
        if log.contains("is not in this server's history") || log.contains("forked off") { Ok(()) } else { Err(log) }
    })
    .await;
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    assert_eq!(second.final_wal_position().await, before);
}
