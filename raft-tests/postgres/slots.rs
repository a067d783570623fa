//! Tests of the replication slots that retain WAL for absent members, on real servers. Standbys retain WAL too, the
//! amount is bounded, and a slot is dropped with its member.

use std::collections::{BTreeMap, BTreeSet};

use hasup_base::types::{Lsn, NodeId, Timeline};
use hasup_ha::record::SyncStandbySet;
use hasup_postgres::config::required_settings;
use hasup_postgres::config::sync_standby_names;
use hasup_postgres::guard::procs::send_signal;
use hasup_postgres::slots::WalRetentionTarget;
use hasup_postgres::wal::removal;
use hasup_postgres::{SyncStandbyNamesSetting, observe, slots};
use raft_tests::program::{newest_postgres_bin_dir, skip};
use rustix::process::Signal;

use crate::fixture::{
    TEST_TIMEOUT, TestCluster, TestNode, eventually, member, member_names, newest_programs_to_run, should_run,
};

/// Reconciles the replication slots on `node` for `members`. A member with a WAL position counts as reachable.
async fn reconcile_slots(node: &TestNode, members: &[(u64, Option<Lsn>)]) {
    let members: BTreeMap<NodeId, WalRetentionTarget> = members
        .iter()
        .map(|(id, reached)| {
            (NodeId(*id), WalRetentionTarget { flushed_lsn: *reached, is_reachable: reached.is_some() })
        })
        .collect();
    // A standby that has just started has no restart point to reserve WAL from yet.
    eventually("slots are kept", async || {
        slots::reconcile_retention(&node.postgres, &members, |node| format!("n{node}"), TEST_TIMEOUT)
            .await
            .map(drop)
            .map_err(|error| format!("{error:?}"))
    })
    .await;
}

async fn slot_names(node: &TestNode) -> String {
    node.sql("select coalesce(string_agg(slot_name, ',' order by slot_name), '') from pg_replication_slots").await
}

/// Writes `files` WAL segments and checkpoints both servers, so that older segments are removed unless a slot retains
/// them.
async fn write_wal_segments(primary: &TestNode, standby: &TestNode, files: u32) {
    for _ in 0..files {
        primary.sql("insert into t values (1)").await;
        primary.sql("select pg_switch_wal()").await;
    }
    primary.sql("checkpoint").await;
    standby.wait_for_replay_of(primary).await;
    standby.sql("checkpoint").await;
}

/// A starting postmaster has read its configuration before its pid file appears. A rewound standby that missed its
/// `primary_conninfo` in this way never became consistent.
#[tokio::test(flavor = "multi_thread")]
async fn setting_that_changes_while_the_pid_file_is_missing_takes_effect() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let node = cluster.primary(1).await;
    let file = node.postgres.layout().pgdata.join("postmaster.pid");
    std::fs::rename(&file, file.with_extension("hidden")).unwrap();
    slots::set_primary_slot(&node.postgres, Some(NodeId(7))).unwrap();
    std::fs::rename(file.with_extension("hidden"), &file).unwrap();
    eventually("the setting is loaded", async || {
        observe::condition(&node.postgres, TEST_TIMEOUT).await;
        let value = node.sql("show primary_slot_name").await;
        if value == "hasup_s7" { Ok(()) } else { Err(value) }
    })
    .await;
}

/// The slot for conflict detection is no user's slot, and does not stay on a former primary. `ssl_sni` stays off.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended"]
async fn postgresql_19_starts_without_the_conflict_slot_and_without_sni() {
    let Some(bin) = newest_programs_to_run() else { return };
    let cluster = TestCluster::new();
    let node = cluster.make_primary(cluster.node_with_programs(1, Some(&bin)).await).await;
    let count = "select count(*) from pg_replication_slots where slot_name = 'pg_conflict_detection'";

    node.sql(
        "create subscription idle connection 'dbname=absent' publication absent \
         with (connect = false, retain_dead_tuples = true)",
    )
    .await;
    eventually("the slot", async || if node.sql(count).await == "1" { Ok(()) } else { Err("not yet".to_owned()) })
        .await;
    assert_eq!(slots::user::list(&node.postgres, TEST_TIMEOUT).await.unwrap().slots, []);

    node.stop().await;
    let file = node.postgres.layout().pgdata.join("postgresql.conf");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text + "\nssl_sni = on\n").unwrap();
    node.start(None).await;
    assert_eq!(node.sql(count).await, "0");
    assert_eq!(node.sql("show ssl_sni").await, "off");
}

/// PostgreSQL does not invalidate the idle slot of an absent node, even if `postgresql.conf` sets
/// `idle_replication_slot_timeout`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended"]
async fn idle_slots_are_not_invalidated_while_their_node_is_absent() {
    if !should_run() {
        return;
    }
    // The setting is new in version 18.
    let bin = match newest_postgres_bin_dir() {
        Ok(bin) => bin,
        Err(why) => return skip(&crate::fixture::test_name(), &why),
    };
    let cluster = TestCluster::new();
    let node = cluster.make_primary(cluster.node_with_programs(1, Some(&bin)).await).await;
    node.stop().await;
    let file = node.postgres.layout().pgdata.join("postgresql.conf");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text + "\nidle_replication_slot_timeout = '1min'\n").unwrap();
    node.start(None).await;
    assert_eq!(node.sql("show idle_replication_slot_timeout").await, "0");
}

/// A node that was absent for longer than WAL is retained without a slot can follow a standby that was promoted
/// meanwhile, without a new base backup. Without the slot, it cannot.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full"]
async fn promoted_standby_retains_wal_for_the_absent_third_node() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    let second = cluster.standby(2, &first).await;
    let third = cluster.standby(3, &first).await;
    first.sql("create table t (id bigint)").await;
    let at = third.live_facts().await.lsn;
    reconcile_slots(&first, &[(2, Some(at)), (3, Some(at))]).await;
    reconcile_slots(&second, &[(1, Some(at)), (3, Some(at))]).await;
    reconcile_slots(&second, &[(1, Some(at)), (3, Some(at))]).await;
    assert_eq!(slot_names(&second).await, "hasup_n1,hasup_n3");

    third.stop().await;
    write_wal_segments(&first, &second, 24).await;
    let end = first.live_facts().await.lsn;
    reconcile_slots(&first, &[(2, Some(end)), (3, None)]).await;
    reconcile_slots(&second, &[(1, Some(end)), (3, None)]).await;
    let behind = "select (select restart_lsn from pg_replication_slots where slot_name = 'hasup_n3') < \
                  (select restart_lsn from pg_replication_slots where slot_name = 'hasup_n1')";
    assert_eq!(second.sql(behind).await, "t", "the slot of n1 advances, the slot of n3 stays");

    // The slots do not block revocation, promotion or streaming.
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    first.stop().await;
    second.take_over(Timeline(3), &SyncStandbyNamesSetting::Empty).await;
    third.start(Some(&third.follow(&second, 2))).await;
    third.wait_until_streaming(2).await;

    // The slot of a removed member is dropped, and its WAL is then removed.
    let is_removed = async || removal::is_removed_by(&third.postgres, &second.source(), TEST_TIMEOUT).await.unwrap();
    assert!(!is_removed().await);
    third.stop().await;
    reconcile_slots(&second, &[(1, None)]).await;
    assert_eq!(slot_names(&second).await, "hasup_n1");
    reconcile_slots(&second, &[]).await;
    assert_eq!(slot_names(&second).await, "");
    for _ in 0..2 {
        for _ in 0..12 {
            second.sql("insert into t values (1)").await;
            second.sql("select pg_switch_wal()").await;
        }
        second.sql("checkpoint").await;
    }
    third.start(Some(&third.follow(&second, 2))).await;
    eventually("the log is gone", async || {
        if third.server_log_tail().contains("has already been removed") { Ok(()) } else { Err(third.server_log_tail()) }
    })
    .await;
    assert!(is_removed().await);

    // A standby that accepts no connections cannot report its position.
    third.stop().await;
    let mut spec = required_settings::prepare_start(&third.postgres, None, &member_names()).await.unwrap();
    spec.args.extend(["-c", "hot_standby=off"].map(Into::into));
    third.guard.start_postgres(spec).await.unwrap();
    eventually("the removal is confirmed", async || {
        match removal::is_removed_by(&third.postgres, &second.source(), TEST_TIMEOUT).await {
            Ok(true) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// A member that does not return retains no more WAL than configured. Its slot is dropped, and is recreated when the
/// member returns.
#[tokio::test(flavor = "multi_thread")]
async fn dead_member_retains_no_more_wal_than_configured() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    first.sql("create table t (id bigint)").await;
    let at = first.live_facts().await.lsn;
    reconcile_slots(&first, &[(2, Some(at))]).await;
    assert_eq!(slot_names(&first).await, "hasup_n2");
    let limit_mib = u64::from(first.postgres.settings().slot_keep_mib);
    let kept =
        "select coalesce(max(pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)), 0)::bigint from pg_replication_slots";
    for round in 0..4 {
        for _ in 0..10 {
            first.sql("insert into t values (1)").await;
            first.sql("select pg_switch_wal()").await;
        }
        first.sql("checkpoint").await;
        let bytes: u64 = first.sql(kept).await.parse().unwrap();
        assert!(bytes >> 20 <= limit_mib + 32, "{bytes} bytes are kept in round {round}");
    }
    reconcile_slots(&first, &[(2, None)]).await;
    assert_eq!(slot_names(&first).await, "", "an invalidated slot is dropped");
    reconcile_slots(&first, &[(2, None)]).await;
    assert_eq!(slot_names(&first).await, "", "no slot is recreated for an unreachable member");
    reconcile_slots(&first, &[(2, Some(at))]).await;
    assert_eq!(slot_names(&first).await, "hasup_n2");
}

/// Sends SIGCONT to a stopped process when dropped, even if the test fails. A stopped WAL sender would otherwise
/// outlive its server.
struct ResumeOnDrop(u32);

impl Drop for ResumeOnDrop {
    fn drop(&mut self) {
        send_signal(self.0, Signal::CONT);
    }
}

/// A standby that reconnects counts once towards synchronous commit, even while the WAL sender of its previous
/// connection still exists.
///
/// Commits wait for two standbys, one of which is down. The other has the row, and reconnects while its old WAL sender
/// hangs. PostgreSQL counts connections, and would find two that have the row.
#[tokio::test(flavor = "multi_thread")]
async fn reconnecting_standby_is_not_counted_twice() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let [first, second, third] = cluster.primary_with_two_standbys().await;
    first.sql("create table t (id int)").await;
    for (node, others) in [(&first, [2, 3]), (&second, [1, 3]), (&third, [1, 2])] {
        slots::reconcile_streaming(&node.postgres, &others.map(NodeId).into(), TEST_TIMEOUT).await.unwrap();
        slots::set_primary_slot(&node.postgres, Some(NodeId(node.id))).unwrap();
    }
    let number = async |sql: &str| first.sql(sql).await.parse::<u32>().unwrap_or_default();
    let sender = "select max(pid) from pg_stat_replication where application_name = 'n2_i1' and state = 'streaming'";
    eventually("each streams through a slot of its own", async || {
        let held = first.sql("select count(*) from pg_replication_slots where active").await;
        if held == "2" { Ok(()) } else { Err(format!("{held} are held\n{}", second.server_log_tail())) }
    })
    .await;
    let both = SyncStandbyNamesSetting::Any(SyncStandbySet { members: [member(2), member(3)].into(), k: 2 });
    sync_standby_names::set(&first.postgres, &both, false, TEST_TIMEOUT).await.unwrap();
    first.sql("insert into t values (0)").await;
    third.stop().await;
    let mut writer = first.session().await;
    let commit = tokio::spawn(async move { writer.query("insert", "insert into t values (1)", TEST_TIMEOUT).await });
    eventually("one of two holds the row", async || {
        let holds = "select count(*) from pg_stat_replication, pg_stat_activity waits where flush_lsn >= pg_current_wal_flush_lsn() \
                     and waits.wait_event = 'SyncRep'";
        if number(holds).await == 1 { Ok(()) } else { Err("no commit waits".to_owned()) }
    })
    .await;

    let former = number(sender).await;
    assert!(former > 0);
    let hangs = ResumeOnDrop(former);
    send_signal(former, Signal::STOP);
    let receiver: u32 = second.sql("select pid from pg_stat_wal_receiver").await.parse().unwrap();
    send_signal(receiver, Signal::TERM);
    eventually("the standby reconnects and is refused", async || {
        let log = second.server_log_tail();
        if log.contains("is active for PID") { Ok(()) } else { Err(log) }
    })
    .await;
    assert!(!commit.is_finished(), "acknowledged, though one standby alone has the row");
    drop(hangs);
    second.wait_until_streaming(1).await;
    assert!(!commit.is_finished());
    third.start(Some(&third.follow(&first, 1))).await;
    commit.await.unwrap().unwrap();

    // An inactive streaming slot retains no WAL.
    third.stop().await;
    let idle = "select count(*) from pg_replication_slots where restart_lsn is not null and not active";
    eventually("the slot is free", async || if number(idle).await == 1 { Ok(()) } else { Err("not yet".to_owned()) })
        .await;
    slots::reconcile_streaming(&first.postgres, &[2, 3].map(NodeId).into(), TEST_TIMEOUT).await.unwrap();
    assert_eq!(slot_names(&first).await, "hasup_s2,hasup_s3");
    assert_eq!(number(idle).await, 0);
    // The cluster no longer needs streaming slots. A slot that is in use is dropped once it is released.
    assert!(slots::reconcile_streaming(&first.postgres, &BTreeSet::new(), TEST_TIMEOUT).await.unwrap());
    assert_eq!(slot_names(&first).await, "hasup_s2");
    slots::set_primary_slot(&second.postgres, None).unwrap();
    eventually("no slot is left", async || {
        match slots::reconcile_streaming(&first.postgres, &BTreeSet::new(), TEST_TIMEOUT).await {
            Ok(false) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    second.wait_until_streaming(1).await;
}

/// A standby cannot stream without its streaming slot, so that slot must exist even if users have taken all others.
#[tokio::test(flavor = "multi_thread")]
async fn retention_slots_give_way_to_streaming_slots() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    reconcile_slots(&first, &[(2, Some(Lsn(0))), (3, Some(Lsn(0)))]).await;
    first.sql("select count(pg_create_physical_replication_slot('user' || n)) from generate_series(1, 30) n").await;

    let reconciled = slots::reconcile_streaming(&first.postgres, &[2, 3, 4].map(NodeId).into(), TEST_TIMEOUT).await;

    assert!(reconciled.is_err(), "the newest member has no slot");
    let own =
        "select string_agg(slot_name, ',' order by slot_name) from pg_replication_slots where slot_name !~ '^user'";
    assert_eq!(first.sql(own).await, "hasup_s2,hasup_s3");
    assert_eq!(first.sql("select count(*) from pg_replication_slots").await, "32");
}
