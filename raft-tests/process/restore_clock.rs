//! Tests of restores to a time after the active node's clock was wrong.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use hasup_base::types::Lsn;
use raft_tests::program::skip;
use raft_tests::wait::wait_for_true;
use serde_json::Value;

use crate::backup::{BACKUP_TIMEOUT, enable_backups, format_time, now_ms};
use crate::node::{CommandOutput, TestNode};
use crate::restore::{begin, finish, moment, restore, spawn, start_single_node};

const ROWS: &str = "select string_agg(n::text, ' ' order by n) from orders";

/// Finds the library that shifts the wall clock. libfaketime is no alternative: it names a semaphore after the process
/// ID, and exits if a killed process with the same ID has left one behind.
fn find_datefudge() -> Option<PathBuf> {
    let candidates = fs::read_dir("/usr/lib").ok()?.flatten().map(|it| it.path().join("datefudge/datefudge.so"));
    candidates.into_iter().find(|path| path.is_file())
}

/// Restarts `node` with a wall clock that is wrong by `hours`.
fn restart_with_clock(node: &mut TestNode, library: &Path, hours: i64) {
    node.stop();
    if hours != 0 {
        // The library subtracts this number of seconds.
        node.environment = vec![("LD_PRELOAD", library.to_owned()), ("DATEFUDGE", (-hours * 3600).to_string().into())];
    }
    node.run();
    node.environment.clear();
    wait_for_true("a primary", BACKUP_TIMEOUT, || {
        node.accepts_connections() && node.sql("select pg_is_in_recovery()") == "f"
    });
    node.wait_for_status("an active node", |status| status["active_ready"] == true);
    assert_eq!(
        node.sql(&format!("select round((extract(epoch from now()) - {}) / 3600)", now_ms() / 1000)),
        hours.to_string()
    );
}

/// Completes `count` WAL segments, each with a commit.
fn fill_segments(node: &TestNode, count: u32) {
    for _ in 0..count {
        node.sql("select pg_current_xact_id()");
        node.sql("select pg_switch_wal()");
    }
}

/// Returns the LSNs that the refusal of an ambiguous time offers.
#[track_caller]
fn offered_positions(refusal: &CommandOutput) -> Vec<String> {
    assert!(refusal.code != Some(0) && refusal.err.contains("that time is ambiguous"), "{refusal:?}");
    refusal.err.split("  --lsn ").skip(1).map(|rest| rest.split(' ').next().unwrap().to_owned()).collect()
}

fn look(node: &TestNode, at: &str, more: &[&str]) -> CommandOutput {
    let mut child = spawn(node, &[&["restore", "--at", at, "--shell", "--database", "postgres"], more].concat());
    write!(child.stdin.take().unwrap(), "\\set QUIET on\n\\t\n\\a\n{ROWS}").unwrap();
    finish(child)
}

#[test]
fn time_after_a_clock_that_was_ahead_is_refused_with_positions_that_restore() {
    let name = "time_after_a_clock_that_was_ahead_is_refused_with_positions_that_restore";
    let Some(library) = find_datefudge() else { return skip(name, "datefudge is not installed") };
    let Some(_slot) = begin(name) else { return };
    let mut node = start_single_node(64);
    node.sql("create table orders as select 1 as n");
    let _target = enable_backups(&node, &[]);
    restart_with_clock(&mut node, &library, 2);
    node.sql("insert into orders values (2)");
    restart_with_clock(&mut node, &library, 0);
    node.sql("insert into orders values (3)");
    let at = moment();
    node.sql("delete from orders");

    let positions = offered_positions(&look(&node, &at, &[]));
    assert_eq!(positions.len(), 2, "{positions:?}");
    assert_eq!(look(&node, &at, &["--lsn", &positions[1]]).out, "1 2 3\n");
}

#[test]
#[ignore = "full"]
fn skipped_time_is_refused_if_only_one_distant_commit_shows_the_step() {
    let name = "skipped_time_is_refused_if_only_one_distant_commit_shows_the_step";
    let Some(library) = find_datefudge() else { return skip(name, "datefudge is not installed") };
    let Some(_slot) = begin(name) else { return };

    // The story starts two hours ago, so that this machine's clock is later than every commit.
    let mut node = start_single_node(70);
    restart_with_clock(&mut node, &library, -2);
    node.sql("create table orders as select 1 as n");
    fill_segments(&node, 1);
    let target = enable_backups(&node, &[]);
    restart_with_clock(&mut node, &library, -1);
    node.sql("insert into orders values (2)");
    let at = format_time(now_ms() + 1000 - 2 * 3_600_000);
    fill_segments(&node, 18);
    restart_with_clock(&mut node, &library, -2);
    node.sql("select pg_current_xact_id()");
    restart_with_clock(&mut node, &library, 0);
    node.sql("delete from orders");
    fill_segments(&node, 8);
    // A backup waits until its WAL is archived.
    node.json(&["backup", "now"]);
    node.kill();

    // A rebuilt catalog has no record of the step.
    fs::remove_file(target.path().join("database.json")).unwrap();
    let mut other = TestNode::new(71);
    let from = ["--from", target.path().to_str().unwrap(), "--at", &at];
    let refusal = other.try_start(&[&["start"], &from[..]].concat());
    let positions = offered_positions(&refusal);
    assert!(refusal.err.contains(&format!("wrong clock (to skip that, add --lsn {})", positions[0])), "{refusal:?}");
    other.start(&[&from[..], &["--lsn", positions.last().unwrap()]].concat());
    assert_eq!(other.sql(ROWS), "1 2");
}

#[test]
#[ignore = "full"]
fn time_that_a_distant_step_repeats_is_refused_whatever_the_catalog_knows() {
    let name = "time_that_a_distant_step_repeats_is_refused_whatever_the_catalog_knows";
    let Some(library) = find_datefudge() else { return skip(name, "datefudge is not installed") };
    let Some(_slot) = begin(name) else { return };
    let clock_ms = |node: &TestNode| -> u64 {
        node.sql("select ceil(extract(epoch from clock_timestamp()) * 1000)").parse().unwrap()
    };
    let wal_end = |node: &TestNode| -> Lsn { node.sql("select pg_current_wal_insert_lsn()").parse().unwrap() };

    // The time is between two close commits, so nothing near it hints at a wrong clock.
    let mut node = start_single_node(72);
    restart_with_clock(&mut node, &library, -2);
    node.sql("create table orders as select 1 as n");
    fill_segments(&node, 1);
    let target = enable_backups(&node, &[]);
    let after_backup_ms = clock_ms(&node) + 1000;
    wait_for_true("a time after the backup's", BACKUP_TIMEOUT, || clock_ms(&node) > after_backup_ms);
    node.sql("insert into orders values (2)");
    let at = format_time(clock_ms(&node));
    node.sql("delete from orders");

    // The rows fill more than a segment, so that a record continues in the next one.
    restart_with_clock(&mut node, &library, -1);
    let ordered_from = wal_end(&node);
    node.sql("create table filler as select repeat('x', 1000) from generate_series(1, 18000)");
    fill_segments(&node, 10);
    let ordered_until = wal_end(&node);
    fill_segments(&node, 1);
    restart_with_clock(&mut node, &library, -3);
    node.sql("insert into orders values (3)");
    let after_step = wal_end(&node);
    restart_with_clock(&mut node, &library, 0);
    fill_segments(&node, 4);
    // A backup waits until its WAL is archived.
    node.json(&["backup", "now"]);
    node.kill();

    let catalog_path = target.path().join("database.json");
    let catalog: Value = serde_json::from_slice(&fs::read(&catalog_path).unwrap()).unwrap();
    let mut other = TestNode::new(73);
    let from = ["--from", target.path().to_str().unwrap(), "--at", &at];
    let positions = offered_positions(&other.try_start(&[&["start"], &from[..]].concat()));
    fs::remove_file(&catalog_path).unwrap();
    assert_eq!(offered_positions(&other.try_start(&[&["start"], &from[..]].concat())), positions);
    other.start(&[&from[..], &["--lsn", &positions[0]]].concat());
    assert_eq!(other.sql(ROWS), "1 2");

    // The archiver's run outlasts restarts, and ends at the step.
    let runs: Vec<(Lsn, Lsn)> = serde_json::from_value(catalog["spans"][0]["ordered"].clone()).unwrap();
    let (start, end) = runs[0];
    assert!(start < ordered_from && ordered_until <= end && end < after_step, "{runs:?}");
}

#[test]
#[ignore = "full"]
fn every_kind_of_restore_refuses_a_time_that_a_clock_behind_has_repeated() {
    let name = "every_kind_of_restore_refuses_a_time_that_a_clock_behind_has_repeated";
    let Some(library) = find_datefudge() else { return skip(name, "datefudge is not installed") };
    let Some(_slot) = begin(name) else { return };
    let mut node = start_single_node(65);
    node.sql("create table orders as select 1 as n");
    let target = enable_backups(&node, &[]);
    node.sql("insert into orders values (2)");
    let at = moment();
    node.sql("delete from orders");
    restart_with_clock(&mut node, &library, -2);
    node.sql("insert into orders values (3)");
    node.json(&["backup", "now", "--full"]);
    restart_with_clock(&mut node, &library, 0);
    node.sql("insert into orders values (4)");

    let positions = offered_positions(&restore(&node, &at, &["--database", "postgres", "--table", "orders"]));
    assert_eq!(positions.len(), 2, "{positions:?}");
    assert!(node.json(&["backup", "verify"])["last_passed_at"].is_u64());
    assert_eq!(offered_positions(&restore(&node, &at, &["--in-place", "--yes"])), positions);

    // The second choice is made after the first one has started another history.
    for (position, rows) in [(&positions[1], "3"), (&positions[0], "1 2")] {
        let restored = restore(&node, &at, &["--lsn", position, "--in-place", "--yes"]);
        assert_eq!((restored.code, node.sql(ROWS).as_str()), (Some(0), rows), "{restored:?}");
    }
    node.kill();

    let mut other = TestNode::new(66);
    let from = ["--from", target.path().to_str().unwrap(), "--at", &at];
    assert_eq!(offered_positions(&other.try_start(&[&["start"], &from[..]].concat())), positions);
    other.start(&[&from[..], &["--lsn", &positions[0]]].concat());
    assert_eq!(other.sql(ROWS), "1 2");
}

#[test]
#[ignore = "full"]
fn time_that_the_history_after_a_rollback_repeats_is_refused_whatever_the_catalog_knows() {
    let name = "time_that_the_history_after_a_rollback_repeats_is_refused_whatever_the_catalog_knows";
    let Some(library) = find_datefudge() else { return skip(name, "datefudge is not installed") };
    let Some(_slot) = begin(name) else { return };
    let mut node = start_single_node(74);
    node.sql("create table orders as select 1 as n");
    let target = enable_backups(&node, &[]);
    node.sql("insert into orders values (2)");
    let at = moment();
    node.sql("delete from orders");
    let restored = restore(&node, &at, &["--in-place", "--yes"]);
    assert_eq!(restored.code, Some(0), "{restored:?}");
    node.json(&["backup", "now"]);
    restart_with_clock(&mut node, &library, -1);
    node.sql("insert into orders values (3)");
    restart_with_clock(&mut node, &library, 0);
    node.sql("insert into orders values (4)");
    node.json(&["backup", "now"]);
    node.kill();

    let mut other = TestNode::new(75);
    let from = ["--from", target.path().to_str().unwrap()];
    let refusal = other.try_start(&[&["start"], &from[..], &["--at", &at]].concat());
    assert!(refusal.err.contains("two histories of the database may have it"), "{refusal:?}");

    fs::remove_file(target.path().join("database.json")).unwrap();
    let refusal = other.try_start(&[&["start"], &from[..], &["--at", &at]].concat());
    let positions = offered_positions(&refusal);
    other.start(&[&from[..], &["--at", &at, "--lsn", &positions[0]]].concat());
    assert_eq!(other.sql(ROWS), "1 2");

    let later_at = refusal.err.split("--at '").nth(1).unwrap().split('\'').next().unwrap();
    let mut third = TestNode::new(76);
    third.start(&[&from[..], &["--at", later_at, "--lsn", &positions[1]]].concat());
    assert_eq!(third.sql(ROWS), "1 2 3");
}
