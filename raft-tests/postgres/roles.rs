//! Tests on real servers of the protocol's requirements on PostgreSQL: revocation, final WAL position, reserved
//! timelines, synchronous standby names and rejoin.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hasup_base::types::{Lsn, Timeline};
use hasup_ha::record::SyncStandbySet;
use hasup_postgres::config::{commit_settings, read_only, sync_standby_names};
use hasup_postgres::initdb::initdb;
use hasup_postgres::rewind::{self, Rewind};
use hasup_postgres::server_log::ServerLogReader;
use hasup_postgres::wal::{sparse_segment, timeline_history};
use hasup_postgres::{Divergence, SyncStandbyNamesSetting, WriteProbeResult, find_divergence, observe};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::fixture::{TEST_TIMEOUT, TestCluster, any_one_of, eventually, harness_path, member, should_run};

/// After both standbys revoke, no further commit is acknowledged, and the most advanced one has all that were. It
/// promotes to the reserved timeline, skipping two numbers, and the third node follows. The old primary restarts as a
/// standby.
#[tokio::test(flavor = "multi_thread")]
async fn revocation_stops_acknowledgements_and_loses_no_acknowledged_commit() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let [first, second, third] = cluster.primary_with_two_standbys().await;
    let first = Arc::new(first);
    first.sql("create table t (id bigint primary key)").await;

    let acknowledged = Arc::new(AtomicU64::new(0));
    let mut writer = JoinSet::new();
    let (node, counter) = (Arc::clone(&first), Arc::clone(&acknowledged));
    writer.spawn(async move {
        let mut session = node.session().await;
        for id in 1_u64.. {
            let sql = format!("insert into t values ({id})");
            if session.query("insert", &sql, Duration::from_secs(3)).await.is_err() {
                return;
            }
            counter.store(id, Ordering::SeqCst);
        }
    });
    eventually("the writer writes", async || {
        if acknowledged.load(Ordering::SeqCst) > 200 { Ok(()) } else { Err("too few".to_owned()) }
    })
    .await;

    let began = Instant::now();
    let (a, b) =
        tokio::join!(second.postgres.revoke_replication(TEST_TIMEOUT), third.postgres.revoke_replication(TEST_TIMEOUT));
    a.unwrap();
    b.unwrap();
    println!("revocation on both peers took {:?}", began.elapsed());
    let at_bar = acknowledged.load(Ordering::SeqCst);
    let states = [second.final_wal_position().await, third.final_wal_position().await];
    // The writer gives up after 3 s without a response, so nothing was acknowledged in that time.
    while writer.join_next().await.is_some() {}
    // One acknowledgement may have been on its way to the counter.
    assert!(acknowledged.load(Ordering::SeqCst) <= at_bar + 1);
    let acknowledged = acknowledged.load(Ordering::SeqCst);

    let (best, other) = if states[0] >= states[1] { (&second, &third) } else { (&third, &second) };
    sync_standby_names::set(&best.postgres, &any_one_of(&[other.id, 1]), false, TEST_TIMEOUT).await.unwrap();
    best.arm(2, Duration::from_secs(600)).await;
    let began = Instant::now();
    best.promote(2, Timeline(5)).await;
    println!("promotion took {:?}", began.elapsed());
    assert!(best.postgres.has_standby_signal());
    other.postgres.follow(&other.follow(best, 2)).unwrap();
    assert!(matches!(
        observe::probe_quorum_write(&best.postgres, TEST_TIMEOUT).await.unwrap(),
        WriteProbeResult::Written(_)
    ));
    println!("quorum write {:?} after the promotion began", began.elapsed());
    assert_eq!(best.live_facts().await.timeline, Timeline(5));
    other.wait_until_streaming(2).await;
    let held: u64 = best.sql("select count(*) from t").await.parse().unwrap();
    assert!(held >= acknowledged, "{held} of {acknowledged}");

    // The other standby's position is on the new timeline only once it has received WAL from it.
    other.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    assert_eq!(other.final_wal_position().await.timeline, Timeline(5));
    assert!(states.iter().all(|position| position.timeline == Timeline(2)));

    // After a restart, the revocation holds and the position covers every complete record. A partial record, which
    // cannot be a commit, may be gone.
    let before = other.live_facts().await.replay_lsn.unwrap();
    other.stop().await;
    other.start(None).await;
    let after = other.final_wal_position().await;
    assert!(after.lsn >= before && after.timeline == Timeline(5), "{after} after a restart, {before} before");

    // The old primary starts as a standby, and its position shows whether it has diverged.
    first.stop().await;
    first.start(None).await;
    assert!(first.live_facts().await.in_recovery);
}

/// A new database's WAL is still at its very beginning when its first promotion fails, and the next one skips a timeline.
#[tokio::test(flavor = "multi_thread")]
async fn young_database_does_not_follow_a_placeholder_timeline() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let node = cluster.node(1).await;
    let postgres = &node.postgres;
    initdb(postgres.programs(), postgres.layout(), &postgres.settings().extra, TEST_TIMEOUT).await.unwrap();
    node.start(None).await;
    sync_standby_names::set(postgres, &SyncStandbyNamesSetting::Empty, true, TEST_TIMEOUT).await.unwrap();
    // A promotion writes these too, but PostgreSQL looks for new timelines only now and then.
    timeline_history::write_placeholders(&postgres.layout().wal_dir(), Timeline(3)).unwrap();
    eventually("PostgreSQL declines the placeholder", async || {
        let log = node.server_log_tail();
        if log.contains("new timeline 2 forked off") { Ok(()) } else { Err(log) }
    })
    .await;
    node.arm(2, Duration::from_secs(600)).await;
    node.promote(2, Timeline(3)).await;
    node.sql("create table t as select 1").await;

    let history = std::fs::read_to_string(postgres.layout().wal_dir().join("00000003.history")).unwrap();
    assert!(!history.contains("reserved"), "{history}");
    node.stop().await;
    node.start(None).await;
    assert_eq!(node.sql("select count(*) from t").await, "1");
}

/// The first acknowledgement on a new timeline does not wait for a WAL segment to be zero-filled, and a streaming
/// standby gets fully allocated segments again. A half-finished revocation does not cause the receiver to be
/// reconnected.
#[tokio::test(flavor = "multi_thread")]
async fn receiver_starts_without_zero_filling_and_is_not_reconnected_during_revocation() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    let second = cluster.standby(2, &first).await;
    let shows = async |expected: &str| {
        eventually("the setting is in effect", async || {
            let shown = second.sql("show wal_init_zero").await;
            if shown == expected { Ok(()) } else { Err(shown) }
        })
        .await;
    };
    shows("off").await;
    // Make the receiver start a new segment.
    first.sql("select pg_switch_wal()").await;
    first.sql("create table t ()").await;
    second.wait_for_replay_of(&first).await;
    assert!(second.postgres.enable_wal_init_zero().unwrap());
    shows("on").await;
    assert!(
        sparse_segment::allocate_all(second.postgres.layout()).unwrap() > 0
            && sparse_segment::allocate_all(second.postgres.layout()).unwrap() == 0
    );

    let follow = second.follow(&first, 1);
    second.postgres.follow(&follow).unwrap();
    shows("off").await;
    assert!(!second.postgres.has_stale_primary_conninfo(&follow));
    let keys = second.postgres.layout().generation_dir(follow.generation);
    std::fs::remove_dir_all(&keys).unwrap();
    assert!(!second.postgres.has_stale_primary_conninfo(&follow), "a revocation removes the keys first");
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    shows("on").await;
}

/// A commit whose wait for a standby was cancelled is found in a real server's log, and clients cannot forge such a log
/// entry.
#[tokio::test(flavor = "multi_thread")]
async fn cancelled_waits_are_read_from_the_log() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    first.sql("create table t (id bigint primary key)").await;
    sync_standby_names::set(&first.postgres, &SyncStandbyNamesSetting::BlockAll, true, TEST_TIMEOUT).await.unwrap();
    let log = std::cell::RefCell::new(ServerLogReader::at_end(first.postgres.layout()));
    let mut writer = first.session().await;
    let cancel = async {
        eventually("the commit waits", async || {
            let sql = "select count(pg_cancel_backend(pid)) from pg_stat_activity where wait_event = 'SyncRep'";
            if first.sql(sql).await == "1" { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
    };
    let (written, ()) = tokio::join!(writer.query("insert", "insert into t values (1)", TEST_TIMEOUT), cancel);
    written.unwrap();
    eventually("the log tells", async || {
        if log.borrow_mut().cancelled_waits().unwrap() == 1 { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
    first
        .postgres
        .run_sql(
            "speak of it",
            "set log_min_duration_statement = 0; set log_min_error_statement = 'log'; \
         select 'WARNING:  canceling wait for synchronous replication'",
            TEST_TIMEOUT,
        )
        .await
        .unwrap();
    assert_eq!(log.borrow_mut().cancelled_waits().unwrap(), 0, "text logged by clients is not counted");
}

/// Roles and databases whose `synchronous_commit` lets them commit without a standby are found, however the value is
/// spelled.
#[tokio::test(flavor = "multi_thread")]
async fn settings_that_weaken_commits_are_found() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    assert_eq!(commit_settings::find_weak(&first.postgres, TEST_TIMEOUT).await.unwrap(), Vec::<String>::new());
    let sql = "create role app; create role \"Other\"; create role well;
        alter role app set synchronous_commit = off; alter role \"Other\" in database postgres set synchronous_commit = 'LOCAL';
        alter role well set synchronous_commit = remote_apply; alter role well set work_mem = '8MB';
        alter database template1 set synchronous_commit = remote_write; alter role all set synchronous_commit = false";
    first.postgres.run_sql("weaken commits", sql, TEST_TIMEOUT).await.unwrap();
    let mut found = commit_settings::find_weak(&first.postgres, TEST_TIMEOUT).await.unwrap();
    found.sort();
    assert_eq!(found, ["DATABASE template1", "ROLE \"Other\" IN DATABASE postgres", "ROLE ALL", "ROLE app"]);

    // A read-only default for a single role is not reported.
    let read_only = async || read_only::warnings(&first.postgres, TEST_TIMEOUT).await.unwrap();
    first.sql("alter role well set default_transaction_read_only = on").await;
    assert_eq!(read_only().await, Vec::<String>::new());
    first.sql("alter role all set default_transaction_read_only = true").await;
    let told = read_only().await;
    assert!(told.len() == 1 && told[0].contains("`ALTER ROLE ALL RESET default_transaction_read_only`"), "{told:?}");
}

/// New synchronous standby names are in effect when the call returns, also for k = 2, where all WAL senders are
/// disconnected first. Commits block if the names match no standby.
#[tokio::test(flavor = "multi_thread")]
async fn standby_names_are_in_force_when_the_step_returns() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    let second = cluster.standby(2, &first).await;
    sync_standby_names::set(&first.postgres, &SyncStandbyNamesSetting::BlockAll, false, TEST_TIMEOUT).await.unwrap();
    assert!(
        observe::probe_quorum_write(&first.postgres, Duration::from_millis(700)).await.is_err(),
        "nobody can acknowledge"
    );
    assert!(matches!(observe::probe_write(&first.postgres, TEST_TIMEOUT).await.unwrap(), WriteProbeResult::Written(_)));

    let both = SyncStandbyNamesSetting::from_set(&SyncStandbySet { members: [member(2), member(3)].into(), k: 2 });
    sync_standby_names::set(&first.postgres, &both, false, TEST_TIMEOUT).await.unwrap();
    assert!(first.live_facts().await.has_sync_names(&both));
    assert!(observe::probe_quorum_write(&first.postgres, Duration::from_millis(700)).await.is_err(), "one is missing");

    // If commits already wait for standbys, changing the names needs no checkpoint.
    let checkpoint = async || first.sql("select checkpoint_lsn from pg_control_checkpoint()").await;
    let before = checkpoint().await;
    sync_standby_names::replace(&first.postgres, &any_one_of(&[2]), false, true, TEST_TIMEOUT).await.unwrap();
    second.wait_until_streaming(1).await;
    assert!(matches!(
        observe::probe_quorum_write(&first.postgres, TEST_TIMEOUT).await.unwrap(),
        WriteProbeResult::Written(_)
    ));
    sync_standby_names::replace(&first.postgres, &both, false, true, TEST_TIMEOUT).await.unwrap();
    assert!(
        observe::probe_quorum_write(&first.postgres, Duration::from_millis(700)).await.is_err(),
        "one is missing again"
    );
    assert_eq!(checkpoint().await, before);
    sync_standby_names::set(&first.postgres, &any_one_of(&[2]), false, TEST_TIMEOUT).await.unwrap();
    assert_ne!(checkpoint().await, before, "a checkpoint is needed if commits were not known to wait");
    second.wait_until_streaming(1).await;

    // Setting the names removes an operator's `ALTER SYSTEM` override.
    first.sql("alter system set synchronous_standby_names = ''").await;
    sync_standby_names::set(&first.postgres, &any_one_of(&[2, 3]), true, TEST_TIMEOUT).await.unwrap();
    assert!(first.live_facts().await.has_sync_names(&any_one_of(&[2, 3])));
    first.stop().await;
    let end = first.postgres.shutdown_position().await.unwrap().position;
    assert_eq!(end.timeline, Timeline(2));
    first.start(None).await;
    assert!(first.live_facts().await.has_sync_names(&any_one_of(&[2, 3])));
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    assert!(second.final_wal_position().await >= end, "a clean shutdown ships all WAL");
}

/// An old primary with 10,000 unreplicated rows rejoins as a streaming standby without a base backup, although the
/// rewind is killed once in each step. Its diverged WAL is listed for salvage.
#[tokio::test(flavor = "multi_thread")]
async fn diverged_primary_rejoins_by_rewind_though_killed_at_each_step() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    let second = cluster.standby(2, &first).await;
    first.sql("create table t (id bigint primary key)").await;
    second.wait_for_replay_of(&first).await;
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    let fork = second.final_wal_position().await;
    first.sql("insert into t select generate_series(1, 10000)").await;
    second.take_over(Timeline(4), &SyncStandbyNamesSetting::Empty).await;
    second.sql("insert into t select generate_series(50001, 50100)").await;
    second.postgres.checkpoint(TEST_TIMEOUT).await.unwrap();

    // Crash, restart without a WAL receiver, replay to the end, and shut down cleanly.
    first.guard.fence(Duration::from_millis(100)).await.unwrap();
    first.start(None).await;
    let own = first.final_wal_position().await;
    let theirs = second.postgres.history(Timeline(4)).unwrap().unwrap();
    let mine = first.postgres.history(own.timeline).unwrap().unwrap();
    let Divergence::At(parted) = find_divergence(own, &mine, &theirs) else { panic!("{own} against {theirs:?}") };
    assert!(parted <= fork.lsn, "{parted} {fork}");
    first.stop().await;

    for step in ["Quarantine", "Rewinding", "Fixing"] {
        let status = Command::new(harness_path())
            .arg("rewind")
            .arg(first.data_dir())
            .args([second.port().to_string(), own.timeline.to_string(), own.lsn.to_string(), parted.to_string()])
            .arg(step)
            .status()
            .unwrap();
        println!("killed at {step}: {status}; journal {:?}", rewind::pending_rewind(first.postgres.layout()));
    }
    let plan = Rewind {
        source: second.source(),
        ssl: first.postgres.settings().ssl.clone(),
        source_timeline: Timeline(4),
        fork: parted,
        wal_end: own,
        label: "second".to_owned(),
        timeout: TEST_TIMEOUT,
    };
    // The last step may have finished before the kill, leaving nothing to do.
    let layout = first.postgres.layout();
    let is_done = rewind::pending_rewind(layout).is_none() && !rewind::list_salvaged_wal(layout).unwrap().is_empty();
    if !is_done {
        plan.run(first.postgres.programs(), layout).await.unwrap();
    }
    let salvage = rewind::list_salvaged_wal(first.postgres.layout()).unwrap();
    let tail = salvage.values().next().unwrap();
    assert_eq!((tail.from, tail.to), (parted, own.lsn), "{salvage:?}");
    assert!(tail.files.iter().any(|name| name.starts_with("00000002")), "{tail:?}");

    first.start(Some(&first.follow(&second, 2))).await;
    first.wait_until_streaming(2).await;
    first.wait_for_replay_of(&second).await;
    assert_eq!(first.sql("select count(*) || ' ' || min(id) from t").await, "100 50001");
    assert_eq!(first.live_facts().await.timeline, Timeline(4));
}

/// An old primary's unreplicated WAL is preserved if it is rebuilt instead of rewound. The test writes unreplicated
/// rows, crashes the server, and takes a base backup right away.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full"]
async fn diverged_wal_of_an_old_primary_is_preserved_across_a_rebuild() {
    if !should_run() {
        return;
    }
    let cluster = TestCluster::new();
    let first = cluster.primary(1).await;
    let second = cluster.standby(2, &first).await;
    let salvaged = rewind::list_salvaged_wal(second.postgres.layout()).unwrap();
    assert!(salvaged.is_empty(), "a first copy replaces nothing: {salvaged:?}");
    second.postgres.revoke_replication(TEST_TIMEOUT).await.unwrap();
    let fork = second.final_wal_position().await;
    first.sql("create table t as select generate_series(1, 200000)").await;
    let end: Lsn = first.sql("select pg_current_wal_flush_lsn()").await.parse().unwrap();
    second.take_over(Timeline(4), &SyncStandbyNamesSetting::Empty).await;
    first.guard.fence(Duration::from_millis(100)).await.unwrap();
    // The rebuild must not touch an operator's own directories.
    for name in ["pgdata.old", "pgdata.new"] {
        std::fs::create_dir(first.data_dir().join(name)).unwrap();
    }
    first.copy_from(&second).await;
    let salvaged = rewind::list_salvaged_wal(first.postgres.layout()).unwrap();
    let tail = salvaged.values().next().unwrap();
    assert!(tail.from <= fork.lsn && tail.to >= end && tail.timeline == Timeline(2), "{tail:?} {fork} {end}");
    let folder = first.postgres.layout().salvage_dir().join(salvaged.keys().next().unwrap());
    let read = Command::new(first.postgres.programs().path("pg_waldump"))
        .args(["-p", &folder.display().to_string(), "-s", &fork.lsn.to_string(), "-e", &end.to_string(), "-t", "2"])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&read.stdout);
    assert!(text.contains("COMMIT"), "{} {text}", String::from_utf8_lossy(&read.stderr));
    for name in ["pgdata.old", "pgdata.new"] {
        assert!(first.data_dir().join(name).is_dir(), "{name}");
    }
    first.start(Some(&first.follow(&second, 2))).await;
    first.wait_until_streaming(2).await;
    // Rebuilding a node that merely lags preserves nothing for salvage.
    first.stop().await;
    first.copy_from(&second).await;
    assert_eq!(rewind::list_salvaged_wal(first.postgres.layout()).unwrap(), salvaged);
}
