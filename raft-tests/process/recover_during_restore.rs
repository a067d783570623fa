//! Tests of `hasup recover` during an in-place restore: no commit that follows the recovery is ever rolled back.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use hasup_base::types::ClusterEpoch;
use raft_tests::program::{acquire_test_slot, skip};
use raft_tests::require;
use raft_tests::wait::{wait_until, wait_until_every};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::backup::{BACKUP_TIMEOUT, backup_skip_reason, enable_backups, format_time, now_ms};
use crate::node::{TestNode, is_healthy_cluster, start_cluster};
use crate::unreadable_state::{edit_store, set_record};

const ROWS: &str = "select string_agg(n::text, ',' order by n) from kept";
const STAGING_DIR: &str = ".pgdata.hasup-restore";
const SWITCH_JOURNAL: &str = "postgres/in-place.json";

fn wait_for_file(path: &Path) {
    wait_until_every(Duration::from_millis(1), BACKUP_TIMEOUT, || require!(path.try_exists().unwrap(), "no {path:?}"));
}

fn wait_for_rows(node: &TestNode, rows: &str) {
    wait_until(BACKUP_TIMEOUT, || require!(node.sql(ROWS) == rows, "{} instead of {rows}", node.sql(ROWS)));
}

/// Starts a restore that undoes the second of two rows, and kills the first two nodes once the third has `file`.
fn lose_quorum_during_restore(number: u8, file: &str) -> ([TestNode; 3], TempDir) {
    let [mut one, mut two, last] = start_cluster(number, &["--options", "check_ttl_multiplier=2"]);
    one.sql("create table kept as select 1 as n");
    let target = enable_backups(&one, &[]);
    let at_ms = now_ms() + 1500;
    wait_until(BACKUP_TIMEOUT, || require!(now_ms() > at_ms, "the clock stands still"));
    one.sql("insert into kept values (2)");
    wait_for_rows(&last, "1,2");
    let mut command = one.command(&["restore", "--at", &format_time(at_ms), "--in-place", "--yes"]);
    let mut command = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    wait_for_file(&last.data_dir().join(file));
    one.kill_daemon();
    two.kill();
    one.kill();
    command.kill().unwrap();
    command.wait().unwrap();
    last.wait_for_status("a minority", |status| status["cluster"]["majority"] == false);
    ([one, two, last], target)
}

/// Commits a third row as soon as `survivor` serves, and asserts the rows once the restore has ended in `state`.
fn assert_outcome(survivor: &TestNode, state: &str, rows: &str) {
    survivor.wait_for_status("an active node", |status| status["state"] == "active");
    survivor.sql("insert into kept values (3)");
    let restore = |status: &Value| status["backup"]["in_place_restore"]["state"].as_str().unwrap().to_owned();
    let ended = survivor.wait_for_status("the restore's end", |it| ["done", "abandoned"].contains(&&*restore(it)));
    assert_eq!((&*survivor.sql(ROWS), &*restore(&ended)), (rows, state));
}

/// Starts the lost nodes, and waits until they are standbys with `rows` and no restored copy.
fn rejoin([one, two, last]: &mut [TestNode; 3], rows: &str) {
    for node in [&mut *one, &mut *two] {
        node.run();
    }
    wait_until_every(Duration::from_secs(2), BACKUP_TIMEOUT, || {
        // The command is refused on a node that has rejoined.
        let results = [&*one, &*two].map(|node| node.hasup(&["rejoin"]));
        require!(is_healthy_cluster(&last.json(&["status"])), "{results:?}")
    });
    for node in [one, two, last] {
        wait_for_rows(node, rows);
        wait_until(BACKUP_TIMEOUT, || require!(!node.data_dir().join(STAGING_DIR).is_dir(), "a copy is left"));
    }
}

fn recover([one, two, last]: &[TestNode; 3]) {
    last.json(&["recover", "--off", &format!("{},{}", one.name, two.name)]);
}

#[test]
#[ignore = "full"]
fn restore_that_is_being_prepared_is_abandoned() {
    if let Some(why) = backup_skip_reason() {
        return skip("restore_that_is_being_prepared_is_abandoned", &why);
    }
    let _place = acquire_test_slot();
    let (mut nodes, _target) = lose_quorum_during_restore(77, STAGING_DIR);
    let preview = nodes[2].hasup(&["recover"]);
    recover(&nodes);
    assert_outcome(&nodes[2], "abandoned", "1,2,3");
    preview.assert_fails(3, &["in-place restore", "is abandoned"]);
    rejoin(&mut nodes, "1,2,3");
}

#[test]
#[ignore = "full"]
fn committed_restore_completes_before_the_first_write() {
    if let Some(why) = backup_skip_reason() {
        return skip("committed_restore_completes_before_the_first_write", &why);
    }
    let _place = acquire_test_slot();
    let (mut nodes, _target) = lose_quorum_during_restore(118, SWITCH_JOURNAL);
    wait_until(Duration::from_secs(30), || {
        let preview = nodes[2].hasup(&["recover"]);
        require!(preview.err.contains("is committed, and completes"), "{preview:?}")
    });
    recover(&nodes);
    assert_outcome(&nodes[2], "done", "1,3");
    rejoin(&mut nodes, "1,3");
}

/// The machine crashes after the request is saved, and its Raft log ends with the restore's commit.
#[test]
#[ignore = "full"]
fn survivor_switches_only_if_the_preview_said_so() {
    if let Some(why) = backup_skip_reason() {
        return skip("survivor_switches_only_if_the_preview_said_so", &why);
    }
    let _place = acquire_test_slot();
    for (is_previewed, state, rows) in [(false, "abandoned", "1,2,3"), (true, "done", "1,3")] {
        let ([_, _, mut last], _target) = lose_quorum_during_restore(242, STAGING_DIR);
        wait_for_file(&last.data_dir().join(STAGING_DIR).join("ready.json"));
        last.kill();
        edit_store(&last, |state| {
            let mut restore: Value = serde_json::from_slice(&state.records["in_place_restore"].value).unwrap();
            (restore["phase"], restore["committed"]) = (json!("switching"), restore["id"].clone());
            let request = json!({
                "generation": ClusterEpoch(1).after_recovery(5),
                "at_ms": now_ms(),
                "why": {"facts": [], "rule": "L26", "step": "recovery"},
                "restore": is_previewed.then_some(&restore["id"]),
            });
            fs::write(last.data_dir().join("recovery.json"), request.to_string()).unwrap();
            vec![set_record(state, "in_place_restore", &restore)]
        });
        last.run();
        assert_outcome(&last, state, rows);
    }
}
