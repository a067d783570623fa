//! Tests that the WAL archive has no gap across changes of the active node, and that a forced gap is reported.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use raft_tests::program::{acquire_test_slot, namespace_skip_reason, skip};
use raft_tests::wait::wait_for_true;

use crate::backup::{
    BACKUP_TIMEOUT, LONG_LEASE, Unmounted, backup_skip_reason, enable_backups, format_time, now_ms,
    restore_rows_by_hand, wait_for_both_standbys, wait_until_restorable,
};
use crate::network::TestNetwork;
use crate::node::{
    TOLERANT_LEASE, TestNode, find_active, is_healthy_cluster, poll_delay, start_cluster, wait_for_check,
};

const FAILOVERS: usize = 20;

/// Returns the arguments with which `psql` connects to whichever of `nodes` accepts writes.
fn connection(nodes: &[TestNode]) -> Vec<String> {
    let all = |of: &dyn Fn(&TestNode) -> String| nodes.iter().map(of).collect::<Vec<_>>().join(",");
    let hosts = all(&|node| node.data_dir().join("sock").display().to_string());
    let ports = all(&|node| node.ports[2].to_string());
    ["-XAtq", "-U", "postgres", "-h", &hosts, "-p", &ports, "-d", "target_session_attrs=read-write"]
        .map(str::to_owned)
        .into()
}

/// Tries to insert `row`, and returns whether that was acknowledged.
fn try_insert(connection: &[String], row: u64) -> bool {
    let mut psql = Command::new("timeout");
    psql.args(["10", "psql"]).args(connection).args(["-c", &format!("insert into rows values ({row})")]);
    psql.output().unwrap().status.success()
}

/// Restores the database as of `at_ms` with `hasup restore`, and returns its rows.
fn restore_rows(node: &TestNode, at_ms: u64) -> BTreeSet<u64> {
    let mut shell = node.command(&["restore", "--at", &format_time(at_ms), "--shell"]);
    let output = shell.args(["--database", "postgres", "--", "-Atc", "select n from rows"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(|row| row.parse().unwrap()).collect()
}

/// Sets the flag when dropped, so that a writer also stops if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "full"]
fn a_time_inside_each_of_twenty_failovers_restores_exactly_the_rows_before_it() {
    if let Some(why) = backup_skip_reason() {
        return skip("a_time_inside_each_of_twenty_failovers_restores_exactly_the_rows_before_it", &why);
    }
    let _slot = acquire_test_slot();
    let mut nodes = start_cluster(34, &LONG_LEASE);
    nodes[0].sql("create table rows (n int)");
    let target = enable_backups(&nodes[0], &[]);
    let (connection, is_done) = (connection(&nodes), AtomicBool::new(false));
    let (mut times, acknowledged) = (Vec::new(), AtomicU64::new(0));
    let wait_for_rows = || {
        let enough = acknowledged.load(Ordering::Relaxed) + 3;
        wait_for_true("the writer", BACKUP_TIMEOUT, || acknowledged.load(Ordering::Relaxed) >= enough);
    };
    // For each row, when its insert began and when it was acknowledged.
    let rows: BTreeMap<u64, (u64, Option<u64>)> = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let rows = (0..).take_while(|_| !is_done.load(Ordering::Relaxed));
            let insert = |row| {
                let (began, done) = (now_ms(), try_insert(&connection, row).then(|| now_ms() + 1));
                acknowledged.fetch_add(done.is_some().into(), Ordering::Relaxed);
                poll_delay();
                (row, (began, done))
            };
            rows.map(insert).collect()
        });
        let stop = StopOnDrop(&is_done);
        for failover in 0..FAILOVERS {
            wait_for_rows();
            let active = find_active(&nodes);
            if failover % 6 == 3 {
                nodes[active].json(&["backup", "now", "--no-wait"]);
            }
            // Every fifth change is a switchover. The others are power losses.
            let began = now_ms();
            if failover % 5 == 4 {
                nodes[active].json(&["switchover"]);
            } else {
                nodes[active].kill();
                assert_ne!(find_active(&nodes), active);
            }
            times.push(began + (now_ms() - began) * (failover as u64 + 1) / (FAILOVERS as u64 + 1));
            if failover % 5 != 4 {
                nodes[active].run();
            }
            wait_for_both_standbys(&nodes[find_active(&nodes)]);
        }
        wait_for_rows();
        drop(stop);
        writer.join().unwrap()
    });
    nodes[0].json(&["backup", "now"]);
    assert_eq!(nodes[0].json(&["backup", "list"])["restorable"].as_array().unwrap().len(), 1);

    for (failover, at) in times.into_iter().enumerate() {
        let restored = restore_rows(&nodes[failover % 3], at);
        let is_due = |acknowledged: &Option<u64>| acknowledged.is_some_and(|acknowledged| acknowledged <= at);
        let due: BTreeSet<u64> = rows.iter().filter(|(_, (_, done))| is_due(done)).map(|(row, _)| *row).collect();
        let early: Vec<_> = restored.iter().filter(|row| rows[row].0 > at).collect();
        assert!(due.is_subset(&restored), "failover {failover} lacks {:?}", due.difference(&restored));
        assert!(early.is_empty(), "failover {failover} has the later rows {early:?}");
        assert!(due.len() > failover && due.len() < rows.len(), "the writer did not keep up: {}", due.len());
        if failover % 7 == 5 {
            assert_eq!(restore_rows_by_hand(target.path(), at), restored);
        }
    }
}

#[test]
#[ignore = "full"]
fn archive_continues_through_minority_writes_and_a_recovery() {
    if let Some(why) = backup_skip_reason().or_else(namespace_skip_reason) {
        return skip("archive_continues_through_minority_writes_and_a_recovery", &why);
    }
    let _slot = acquire_test_slot();
    let network = TestNetwork::new(61);
    let mut nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(36 + u8::try_from(number).unwrap());
        network.attach(&mut node, number);
        node
    });
    let [one, two, three] = &mut nodes;
    let started = one.start(&["--options", "minority=active,minority_budget=120s"]);
    two.join(one, started["join_token"].as_str().unwrap());
    three.join(one, started["join_token"].as_str().unwrap());
    one.wait_for_status("a healthy cluster", is_healthy_cluster);
    one.sql("create table rows (n int)");
    let target = enable_backups(one, &["--wal-within", "2s"]);

    // No node reaches another, so nothing competes with the minority writes.
    (1..=3).for_each(|number| network.disconnect(number));
    one.wait_for_status("minority writes", |status| status["state"] == "active_minority");
    one.sql("insert into rows values (1); select pg_switch_wal()");
    one.sql("checkpoint");
    let in_minority = now_ms() + 1;
    one.sql("insert into rows values (2); select pg_switch_wal()");
    (1..=3).for_each(|number| network.reconnect(number));
    one.wait_for_status("a healthy cluster", is_healthy_cluster);
    let active = find_active(&nodes);
    assert_eq!(nodes[active].sql("select count(*) from rows"), "2", "the minority writes have won");

    let unmounted = Unmounted::new(target.path());
    nodes[active].sql("insert into rows values (3); select pg_switch_wal()");
    let survivor = (active + 1) % 3;
    wait_for_true("the row", BACKUP_TIMEOUT, || nodes[survivor].sql("select count(*) from rows") == "3");
    let before_loss = now_ms() + 1;
    let lost = [active, (active + 2) % 3];
    lost.into_iter().for_each(|index| nodes[index].kill());
    unmounted.mount();
    nodes[survivor].wait_for_status("a minority", |status| status["cluster"]["majority"] == false);
    nodes[survivor].json(&["recover", "--off", &lost.map(|index| nodes[index].name.clone()).join(",")]);
    nodes[survivor].sql("insert into rows values (4)");
    let end = now_ms() + 1;
    wait_until_restorable(&nodes[survivor], end);

    assert_eq!(nodes[survivor].json(&["backup", "list"])["restorable"].as_array().unwrap().len(), 1);
    assert_eq!(restore_rows_by_hand(target.path(), in_minority), [1].into());
    assert_eq!(restore_rows_by_hand(target.path(), before_loss), [1, 2, 3].into());
    assert_eq!(restore_rows_by_hand(target.path(), end), [1, 2, 3, 4].into());
}

#[test]
#[ignore = "full"]
fn standby_keeps_unarchived_wal_up_to_its_limit_and_a_gap_is_reported() {
    if let Some(why) = backup_skip_reason() {
        return skip("standby_keeps_unarchived_wal_up_to_its_limit_and_a_gap_is_reported", &why);
    }
    let _slot = acquire_test_slot();
    let nodes = start_cluster(40, &LONG_LEASE);
    nodes[0].sql("create table rows (n int)");
    let target = enable_backups(&nodes[0], &["--wal-within", "2s"]);
    // Writes more WAL than `wal_keep_size` keeps, and has every node remove what it may.
    let write_past_wal_keep_size = |active: &TestNode, row: u64| {
        let sql = "select pg_size_bytes(current_setting('wal_keep_size')) / pg_size_bytes(current_setting('wal_segment_size'))";
        let segments = active.sql(sql).parse::<u64>().unwrap() + 4;
        active.sql(&format!("insert into rows values ({row})"));
        let time = now_ms() + 1;
        active.sql(&format!(
            "select pg_logical_emit_message(false, '', ''), pg_switch_wal() from generate_series(1, {segments})"
        ));
        let start = active.sql("select pg_current_wal_lsn()");
        let has_moved = format!(
            "select bool_and(restart_lsn >= '{start}') from pg_replication_slots where slot_name like 'hasup_n%'"
        );
        wait_for_true("the members' slots to move", BACKUP_TIMEOUT, || {
            nodes.iter().for_each(|node| drop(node.sql("checkpoint")));
            nodes.iter().all(|node| node.sql(&has_moved) == "t")
        });
        nodes.iter().chain(&nodes).for_each(|node| drop(node.sql("checkpoint")));
        time
    };
    let ranges = || nodes[0].json(&["backup", "list"])["restorable"].as_array().unwrap().len();

    let unmounted = Unmounted::new(target.path());
    let kept = write_past_wal_keep_size(&nodes[0], 1);
    nodes[0].json(&["switchover"]);
    unmounted.mount();
    wait_until_restorable(&nodes[0], now_ms());
    assert_eq!((ranges(), restore_rows_by_hand(target.path(), kept)), (1, [1].into()));

    nodes[0].json(&["postgres", "set", "max_slot_wal_keep_size=64MB"]);
    let unmounted = Unmounted::new(target.path());
    let active = &nodes[find_active(&nodes)];
    let lost = write_past_wal_keep_size(active, 2);
    wait_for_check(&nodes[0], "a gap", |check| {
        check.code == Some(1) && check.out.contains("the WAL archive has a gap after")
    });
    unmounted.mount();
    wait_until_restorable(&nodes[0], now_ms());
    wait_for_check(&nodes[0], "no warning", |check| check.code == Some(0));
    assert_eq!(nodes[0].json(&["backup", "status"])["last_backup"]["kind"], "full");
    assert_eq!(ranges(), 2);
    nodes[0].hasup(&["restore", "--at", &format_time(lost), "--shell"]).assert_fails(3, &["gap"]);
    let end = now_ms();
    wait_until_restorable(&nodes[0], end);
    assert_eq!((restore_rows(&nodes[0], kept), restore_rows(&nodes[0], end)), ([1].into(), [1, 2].into()));

    nodes[0].json(&["backup", "disable"]);
    let slots = "select count(*) from pg_replication_slots where slot_name = 'hasup_archive'";
    wait_for_true("the slots to be dropped", BACKUP_TIMEOUT, || nodes.iter().all(|node| node.sql(slots) == "0"));
}

#[test]
#[ignore = "full"]
fn new_active_node_archives_the_wal_that_the_target_missed_before_a_switchover() {
    if let Some(why) = backup_skip_reason() {
        return skip("new_active_node_archives_the_wal_that_the_target_missed_before_a_switchover", &why);
    }
    let _slot = acquire_test_slot();
    let [mut one, mut two] = [31, 32].map(TestNode::new);
    let started = one.start(&TOLERANT_LEASE);
    two.join(&one, started["join_token"].as_str().unwrap());
    one.sql("create table rows (n int)");
    let target = enable_backups(&one, &["--wal-within", "2s"]);

    let unmounted = Unmounted::new(target.path());
    one.sql("insert into rows values (1); select pg_switch_wal()");
    one.json(&["switchover"]);
    unmounted.mount();
    two.sql("insert into rows values (2)");
    let between_rows = now_ms() + 1;
    poll_delay();
    two.sql("insert into rows values (3)");

    wait_until_restorable(&two, now_ms() + 1);
    assert_eq!(two.json(&["backup", "list"])["restorable"].as_array().unwrap().len(), 1);
    assert_eq!(restore_rows(&two, between_rows), [1, 2].into());
}
