//! Tests that what hasup calls restorable is what the target holds, also after the machines were put back to snapshots
//! and after the target has lost objects.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use raft_tests::program::{acquire_test_slot, earlier_release, hasup_binary, skip};
use raft_tests::require;
use raft_tests::wait::{wait_for_true, wait_until};
use serde_json::Value;

use crate::backup::{BACKUP_TIMEOUT, backup_skip_reason, enable_backups, format_time, now_ms, postgres_dir};
use crate::node::{TestNode, find_active, problem_with_code, read_tree, start_cluster};

/// The flags of a cluster whose active role stays where it is on a busy machine.
const STEADY_LEASE: [&str; 2] = ["--options", "check_ttl_multiplier=3"];
const ROWS: &str = "select n from rows";
/// The number of random steps for each seed.
const STEPS: usize = 12;
/// The number of random times that are restored in each round of checks.
const RESTORES: usize = 5;

type Rows = BTreeSet<u64>;

fn parse_rows(text: &str) -> Rows {
    text.lines().map(|row| row.parse().unwrap()).collect()
}

/// Restores the database as of `at_ms`, and returns its rows or the error.
fn restore_rows(node: &TestNode, at_ms: u64) -> Result<Rows, String> {
    let mut shell = node.command(&["restore", "--at", &format_time(at_ms), "--shell"]);
    let output = shell.args(["--database", "postgres", "--", "-Atc", ROWS]).output().unwrap();
    match output.status.success() {
        true => Ok(parse_rows(&String::from_utf8(output.stdout).unwrap())),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// Returns the restorable periods of a status or a list, in Unix milliseconds.
fn ranges(report: &Value) -> Vec<(u64, u64)> {
    let ms = |range: &Value, end: &str| range[end].as_u64().unwrap() * 1000;
    report["restorable"].as_array().unwrap().iter().map(|range| (ms(range, "from"), ms(range, "until"))).collect()
}

/// Waits until a time from now on is restorable and no backup is pending, and returns that time.
#[track_caller]
pub(crate) fn wait_for_restorable_time(node: &TestNode) -> u64 {
    let now = now_ms();
    wait_until(2 * BACKUP_TIMEOUT, || {
        let status = node.json(&["backup", "status"]);
        let is_settled =
            status["running"].is_null() && !status["warnings"].to_string().contains("full backup is needed");
        let until = ranges(&status).pop().map(|(_, until)| until).filter(|until| *until > now && is_settled);
        until.ok_or_else(|| status.to_string())
    })
}

/// Requests a test restore, and waits for it. Behind a running one, it can take longer than a command may.
fn assert_test_restore_passes(node: &TestNode) {
    let request = node.json(&["backup", "verify", "--no-wait"])["request"].as_u64().unwrap();
    let test = wait_until(3 * BACKUP_TIMEOUT, || {
        let test = node.json(&["backup", "status"])["test"].clone();
        if test["answered"].as_u64() >= Some(request) { Ok(test) } else { Err(test.to_string()) }
    });
    assert_eq!(test["failure"], Value::Null);
}

/// Returns the files in `directory` whose path matches the shell pattern `pattern`, sorted.
fn find_files(directory: &Path, pattern: &str) -> Vec<PathBuf> {
    let found = Command::new("find").arg(directory).args(["-type", "f", "-path", pattern]).output().unwrap();
    let files: BTreeSet<PathBuf> = String::from_utf8(found.stdout).unwrap().lines().map(PathBuf::from).collect();
    files.into_iter().collect()
}

fn start_single_node(number: u8) -> (TestNode, tempfile::TempDir) {
    let mut node = TestNode::new(number);
    node.start(&STEADY_LEASE);
    node.sql("create table rows (n int); insert into rows values (1)");
    let target = enable_backups(&node, &["--wal-within", "2s"]);
    (node, target)
}

/// Starts the stopped `node`, which begins a timeline, and returns a restorable time at which the table has `row`.
fn restart_and_insert(node: &mut TestNode, row: u64) -> u64 {
    node.run();
    find_active(&[&*node]);
    node.sql(&format!("insert into rows values ({row})"));
    wait_for_restorable_time(node)
}

#[test]
#[ignore = "full"]
fn machine_put_back_to_a_snapshot_overwrites_nothing_and_both_histories_restore() {
    if let Some(why) = backup_skip_reason() {
        return skip("machine_put_back_to_a_snapshot_overwrites_nothing_and_both_histories_restore", &why);
    }
    let _slot = acquire_test_slot();
    let (mut node, target) = start_single_node(141);
    node.stop();
    let snapshot = node.clone_machine(142);
    let abandoned_at = restart_and_insert(&mut node, 2);
    node.kill();
    let archive = target.path().join("database/archive/hasup");
    let abandoned = read_tree(&archive);
    node.restore_data_dir(&snapshot);
    let current_at = restart_and_insert(&mut node, 3);
    assert!(read_tree(&archive) == abandoned, "the abandoned archive was changed");
    assert!(node.hasup(&["history"]).out.contains("put back to snapshots"));
    assert_eq!(restore_rows(&node, abandoned_at), Ok([1, 2].into()));
    assert_eq!(ranges(&node.json(&["backup", "list"])).len(), 2);

    node.kill();
    fs::remove_file(target.path().join("database.json")).unwrap();
    let mut restored = TestNode::new(143);
    restored.start(&["--from", target.path().to_str().unwrap(), "--at", &format_time(current_at)]);
    assert_eq!(parse_rows(&restored.sql(ROWS)), [1, 3].into());
}

#[test]
#[ignore = "full"]
fn each_kind_of_loss_is_left_out_of_the_list_and_repaired_by_a_full_backup() {
    if let Some(why) = backup_skip_reason() {
        return skip("each_kind_of_loss_is_left_out_of_the_list_and_repaired_by_a_full_backup", &why);
    }
    let _slot = acquire_test_slot();
    let (node, target) = start_single_node(144);
    let is_listed = |at| ranges(&node.json(&["backup", "list"])).iter().any(|it| (it.0..=it.1).contains(&at));
    for loss in ["SEGMENT", "*F/bundle/1", "*F/backup.manifest*", "*/backup.info*", "*/database/*"] {
        let segment = node.sql("select pg_current_xact_id(); select pg_walfile_name(pg_switch_wal())");
        let at = wait_for_restorable_time(&node);
        assert!(is_listed(at), "{loss}");
        let pattern = loss.replace("SEGMENT", &format!("*/{}-*", segment.lines().last().unwrap()));
        let lost = find_files(target.path(), &pattern);
        assert!(!lost.is_empty(), "{pattern}");
        lost.iter().for_each(|file| fs::remove_file(file).unwrap());
        assert!(!is_listed(at), "{loss}");

        let status = node.json(&["backup", "now"]);
        let at = wait_for_restorable_time(&node);
        assert_eq!(restore_rows(&node, at), Ok([1].into()), "{loss}: {status}");
    }
    let history = node.hasup(&["history"]).out;
    assert!(history.contains("missing or damaged in the target") && history.contains("lost backup.info"), "{history}");
    assert_test_restore_passes(&node);
    assert_eq!(node.json(&["backup", "status"])["warnings"], serde_json::json!([]));
}

#[test]
#[ignore = "full"]
fn test_restores_find_damage_to_an_older_backup_and_take_the_others_in_turn() {
    if let Some(why) = backup_skip_reason() {
        return skip("test_restores_find_damage_to_an_older_backup_and_take_the_others_in_turn", &why);
    }
    let _slot = acquire_test_slot();
    let (node, target) = start_single_node(145);
    let first_at = wait_for_restorable_time(&node);
    node.json(&["backup", "now", "--full"]);
    node.json(&["backup", "now"]);
    let oldest = find_files(target.path(), "*F/bundle/1").remove(0);
    flip_bit(&oldest, 1000);
    node.hasup(&["backup", "verify"]).assert_fails(1, &["wrong checksum"]);
    let list = node.json(&["backup", "list"]);
    assert!(ranges(&list)[0].0 > first_at && node.hasup(&["backup", "list"]).out.contains("F (damaged)"), "{list}");

    wait_until(BACKUP_TIMEOUT, || {
        let status = node.json(&["backup", "status"]);
        require!(status["warnings"] == serde_json::json!([]) && status["checksums_read_at"].is_u64(), "{status}")
    });
    assert_test_restore_passes(&node);
    let log = node.log();
    let older: BTreeSet<_> =
        log.lines().filter_map(|line| line.split_once("an older backup restores")).map(|it| it.1).collect();
    assert_eq!(older.len(), 2, "{older:?}");
}

#[test]
#[ignore = "full"]
fn backup_with_a_damaged_page_restores_the_other_tables() {
    if let Some(why) = backup_skip_reason() {
        return skip("backup_with_a_damaged_page_restores_the_other_tables", &why);
    }
    let _slot = acquire_test_slot();
    let mut node = TestNode::new(147);
    node.start(&STEADY_LEASE);
    node.sql("create table rows (n int); insert into rows values (1)");
    node.sql("create table other with (autovacuum_enabled = off) as select generate_series(1, 1000)");
    let file = node.sql("select current_setting('data_directory') || '/' || pg_relation_filepath('other')");
    node.stop();
    flip_bit(Path::new(&file), 12_000);
    node.run();
    find_active(&[&node]);

    // Each backup ends with an expiry.
    let target = enable_backups(&node, &["--wal-within", "2s"]);
    node.json(&["backup", "now", "--full"]);
    let at = wait_for_restorable_time(&node);
    node.wait_for_status("the page errors", |status| problem_with_code(status, "backup_page_errors").is_some());
    assert_eq!(restore_rows(&node, at), Ok([1].into()));
    assert!(!node.hasup(&["backup", "list"]).out.contains("(damaged)"));
    node.kill();

    let mut restored = TestNode::new(148);
    restored.start(&["--from", target.path().to_str().unwrap()]);
    assert_eq!(parse_rows(&restored.sql(ROWS)), [1].into());
}

#[test]
#[ignore = "full"]
fn cluster_restored_to_an_earlier_timeline_has_standbys_and_backups() {
    if let Some(why) = backup_skip_reason() {
        return skip("cluster_restored_to_an_earlier_timeline_has_standbys_and_backups", &why);
    }
    let _slot = acquire_test_slot();
    let (mut node, target) = start_single_node(150);
    let at = wait_for_restorable_time(&node);
    // The next timeline must begin beyond the WAL that the restored cluster writes here.
    node.sql(
        "do $$ begin for i in 1..20 loop create table t (); drop table t; perform pg_switch_wal(); end loop; end $$",
    );
    node.stop();
    restart_and_insert(&mut node, 2);
    node.kill();

    let (mut restored, mut standby) = (TestNode::new(151), TestNode::new(152));
    let from = ["--from", target.path().to_str().unwrap(), "--at", &format_time(at)];
    let started = restored.start(&[&from[..], &STEADY_LEASE].concat());
    let _target = enable_backups(&restored, &["--wal-within", "2s"]);
    standby.join(&restored, started["join_token"].as_str().unwrap());
    restored.sql("insert into rows values (3)");
    assert_eq!(restore_rows(&standby, wait_for_restorable_time(&restored)), Ok([1, 3].into()));
    assert_eq!(parse_rows(&standby.sql(ROWS)), [1, 3].into());
}

#[test]
#[ignore = "full"]
fn unreadable_object_is_an_error_and_a_lost_history_is_not_taken_for_the_end() {
    if let Some(why) = backup_skip_reason() {
        return skip("unreadable_object_is_an_error_and_a_lost_history_is_not_taken_for_the_end", &why);
    }
    let _slot = acquire_test_slot();
    let (mut node, target) = start_single_node(153);
    let set_mode = |pattern: &str, mode: u32| {
        let files = find_files(target.path(), pattern);
        files.iter().for_each(|file| fs::set_permissions(file, fs::Permissions::from_mode(mode)).unwrap());
    };
    set_mode("*F/backup.manifest*", 0);
    let list = node.hasup(&["backup", "list"]);
    assert!(list.code != Some(0) && list.err.contains("Permission denied"), "{list:?}");
    set_mode("*F/backup.manifest*", 0o600);
    wait_for_restorable_time(&node);
    node.stop();
    restart_and_insert(&mut node, 2);
    node.json(&["kv", "put", "written-on-the-lost-timeline", "yes"]);
    let key_backups = find_files(target.path(), "*.keys").len();
    wait_for_true("a backup of the keys", BACKUP_TIMEOUT, || find_files(target.path(), "*.keys").len() > key_backups);
    node.kill();

    fs::remove_file(target.path().join("database.json")).unwrap();
    let (mut restored, from) = (TestNode::new(154), ["start", "--from", target.path().to_str().unwrap()]);
    let last_segment = find_files(target.path(), "*/archive/*.zst").pop().unwrap();
    set_mode(last_segment.to_str().unwrap(), 0);
    restored.try_start(&from).assert_fails(3, &["Permission denied", "Nothing was changed"]);
    set_mode(last_segment.to_str().unwrap(), 0o600);
    let infos = find_files(target.path(), "*/backup.info*");
    let aside = |file: &PathBuf| file.with_file_name(format!("aside-{}", file.file_name().unwrap().display()));
    infos.iter().for_each(|file| fs::rename(file, aside(file)).unwrap());
    restored.try_start(&from).assert_fails(3, &["backup.info.copy", "Put one of these files back"]);
    fs::rename(aside(&infos[0]), &infos[0]).unwrap();
    fs::remove_file(find_files(target.path(), "*.history").pop().unwrap()).unwrap();
    restored.try_start(&from).assert_fails(3, &[".history is missing", "--accept-damaged-wal"]);
    restored.start(&[&from[1..], &["--accept-damaged-wal"]].concat());
    assert_eq!(parse_rows(&restored.sql(ROWS)), [1].into());
    assert_ne!(restored.hasup(&["kv", "get", "written-on-the-lost-timeline"]).code, Some(0));
}

#[test]
#[ignore = "full"]
fn history_file_that_is_cut_short_is_replaced_from_the_catalog_or_refused() {
    if let Some(why) = backup_skip_reason() {
        return skip("history_file_that_is_cut_short_is_replaced_from_the_catalog_or_refused", &why);
    }
    let _slot = acquire_test_slot();
    let (mut node, target) = start_single_node(182);
    let mut at = 0;
    for row in [2, 3] {
        node.stop();
        at = restart_and_insert(&mut node, row);
    }
    let history = find_files(target.path(), "*.history").pop().unwrap();
    node.kill();
    let text = fs::read_to_string(&history).unwrap();
    let last_line = text.trim_end().rfind('\n').unwrap() + 1;
    let (mut restored, from) = (TestNode::new(183), ["start", "--from", target.path().to_str().unwrap()]);

    let (catalog, aside) = (target.path().join("database.json"), target.path().join("aside"));
    fs::rename(&catalog, &aside).unwrap();
    for length in [last_line + "3\t0/1".len(), last_line] {
        fs::write(&history, &text[..length]).unwrap();
        restored.try_start(&from).assert_fails(3, &["missing or damaged", "--accept-damaged-wal"]);
    }
    fs::rename(&aside, &catalog).unwrap();
    restored.start(&from[1..]);
    assert_eq!(parse_rows(&restored.sql(ROWS)), [1, 2, 3].into());

    node.run();
    find_active(&[&node]);
    wait_for_restorable_time(&node);
    node.hasup(&["backup", "verify", "--no-wait"]);
    wait_for_true("the damage is recorded", 2 * BACKUP_TIMEOUT, || {
        node.hasup(&["history"]).out.contains("the history file of timeline")
    });
    assert_eq!(restore_rows(&node, at), Ok([1, 2, 3].into()), "the times of that timeline stay restorable");
}

#[test]
#[ignore = "full"]
fn emptied_segment_and_undecryptable_history_are_repaired() {
    if let Some(why) = backup_skip_reason() {
        return skip("emptied_segment_and_undecryptable_history_are_repaired", &why);
    }
    let _slot = acquire_test_slot();
    let (mut node, target) = (TestNode::new(155), postgres_dir());
    node.start(&STEADY_LEASE);
    node.sql("create table rows as select 1 as n");
    fs::write(node.folder.path().join("root.key"), "6b".repeat(32)).unwrap();
    let [path, folder] = [target.path(), node.folder.path()].map(|path| path.display().to_string());
    node.json(&["backup", "enable", &path, "--encrypt", "--wal-within", "2s", "--declared-dir", &folder]);
    let truncate = |pattern: &str, bytes: u64| {
        let file = find_files(target.path(), pattern).pop().unwrap();
        fs::File::options().write(true).open(file).unwrap().set_len(bytes).unwrap();
    };

    let segment = node.sql("select pg_current_xact_id(); select pg_walfile_name(pg_switch_wal())");
    let at = wait_for_restorable_time(&node);
    truncate(&format!("*/{}-*", segment.lines().last().unwrap()), 0);
    assert!(ranges(&node.json(&["backup", "list"])).iter().all(|(_, until)| *until < at));
    wait_for_true("the loss is recorded", BACKUP_TIMEOUT, || {
        node.hasup(&["history"]).out.contains("missing or damaged")
    });

    node.stop();
    truncate("*.history", 20);
    let at = restart_and_insert(&mut node, 2);
    assert_eq!(restore_rows(&node, at), Ok([1, 2].into()));
    assert!(target.path().join("database/backup/hasup-2").exists());
    node.stop();
    let at = restart_and_insert(&mut node, 3);
    node.json(&["backup", "now"]);
    assert_eq!(restore_rows(&node, at), Ok([1, 2, 3].into()), "a later stanza is decrypted too");

    let key = node.folder.path().join("recovery.key");
    fs::write(&key, node.hasup(&["backup", "key", "--declared-dir", &folder]).out).unwrap();
    node.kill();
    truncate("*/hasup-2/*.history", 20);
    let from = ["--from", &path, "--recovery-key-file", key.to_str().unwrap(), "--skip-files"];
    let mut restored = TestNode::new(160);
    restored.start(&[&from[..], &["--at", &format_time(at)]].concat());
    assert_eq!(parse_rows(&restored.sql(ROWS)), [1, 2, 3].into(), "the catalog has the history too");
    let _target = enable_backups(&restored, &["--no-encrypt"]);
    fs::remove_file(target.path().join("database.json")).unwrap();
    let mut restored = TestNode::new(161);
    restored.start(&[&from[..], &["--accept-damaged-wal"]].concat());
    assert_eq!(parse_rows(&restored.sql(ROWS)), [1, 2].into());
}

#[test]
#[ignore = "full"]
fn target_of_0_15_0_restores_and_continues() {
    let previous = match backup_skip_reason().map_or_else(|| earlier_release("0.15.0"), Err) {
        Ok(previous) => previous,
        Err(why) => return skip("target_of_0_15_0_restores_and_continues", &why),
    };
    let _slot = acquire_test_slot();
    let mut node = TestNode::new(156);
    node.program = previous.clone();
    node.start(&STEADY_LEASE);
    node.sql("create table rows as select 1 as n");
    let target = enable_backups(&node, &["--wal-within", "2s"]);
    let before = wait_for_restorable_time(&node);
    node.stop();
    node.program = hasup_binary().to_owned();
    let between = restart_and_insert(&mut node, 2);
    node.json(&["backup", "now"]);
    node.sql("insert into rows values (3)");
    let after = wait_for_restorable_time(&node);

    assert_eq!(find_files(target.path(), "*F/backup.manifest").len(), 1, "the old full backup is continued");
    assert_eq!(find_files(target.path(), "*I/backup.manifest").len(), 1);
    assert_eq!(ranges(&node.json(&["backup", "list"])).len(), 1);
    for (at, last_row) in [(before, 1), (between, 2), (after, 3)] {
        assert_eq!(restore_rows(&node, at), Ok((1..=last_row).collect()));
    }
    assert_test_restore_passes(&node);
    assert_eq!(node.json(&["backup", "status"])["warnings"], serde_json::json!([]));

    let (mut standby, encrypted) = (TestNode::new(185), postgres_dir());
    standby.join(&node, node.json(&["token", "create"])["join_token"].as_str().unwrap());
    fs::write(node.folder.path().join("root.key"), "6b".repeat(32)).unwrap();
    let [path, folder] = [encrypted.path(), node.folder.path()].map(|path| path.display().to_string());
    node.json(&["backup", "enable", &path, "--encrypt", "--declared-dir", &folder]);
    standby.stop();
    standby.program = previous;
    standby.run();
    wait_until(BACKUP_TIMEOUT, || {
        let warnings = node.json(&["backup", "status"])["warnings"].to_string();
        require!(warnings.contains("0.15.0 cannot use an encrypted target"), "{warnings}")
    });
}

#[test]
#[ignore = "full"]
fn damage_that_a_restore_meets_is_repaired_and_lost_quorum_is_named() {
    if let Some(why) = backup_skip_reason() {
        return skip("damage_that_a_restore_meets_is_repaired_and_lost_quorum_is_named", &why);
    }
    let _slot = acquire_test_slot();
    let [node, mut standby, mut third] = start_cluster(157, &STEADY_LEASE);
    node.sql("create table rows as select 1 as n");
    let target = enable_backups(&node, &["--wal-within", "2s"]);
    node.json(&["backup", "now", "--full"]);
    let at = wait_for_restorable_time(&standby);
    flip_bit(&find_files(target.path(), "*F/bundle/1").pop().unwrap(), 1000);
    assert_eq!(restore_rows(&standby, at), Ok([1].into()));
    let count_losses = || node.hasup(&["history"]).out.matches("a loss in the backup target").count();
    wait_for_true("the damage is recorded", 2 * BACKUP_TIMEOUT, || count_losses() == 1);

    wait_for_restorable_time(&standby);
    fs::remove_file(find_files(target.path(), "*F/bundle/1").remove(0)).unwrap();
    standby.json(&["backup", "list"]);
    wait_for_true("the active node records the loss", BACKUP_TIMEOUT, || count_losses() == 2);

    let at = wait_for_restorable_time(&standby);
    standby.kill();
    third.kill();
    wait_for_true("a standby", BACKUP_TIMEOUT, || {
        node.accepts_connections() && node.sql("select pg_is_in_recovery()") == "t"
    });
    assert!(restore_rows(&node, now_ms()).is_err_and(|error| error.contains("no quorum")));
    assert_eq!(restore_rows(&node, at), Ok([1].into()));
    let table = node.hasup(&["restore", "--at", &format_time(at), "--database", "postgres", "--table", "rows"]);
    table.assert_fails(3, &["no node accepts writes"]);
}

#[test]
#[ignore = "full"]
fn damage_that_an_in_place_restore_meets_is_recorded_and_repaired() {
    if let Some(why) = backup_skip_reason() {
        return skip("damage_that_an_in_place_restore_meets_is_recorded_and_repaired", &why);
    }
    let _slot = acquire_test_slot();
    let (node, target) = start_single_node(169);
    node.json(&["backup", "now", "--full"]);
    let at = wait_for_restorable_time(&node);
    wait_for_restorable_time(&node);
    flip_bit(&find_files(target.path(), "*F/bundle/1").pop().unwrap(), 1000);
    let restored = node.hasup(&["restore", "--at", &format_time(at), "--in-place", "--yes"]);
    assert!(restored.code == Some(0) && restored.err.contains("older backup"), "{restored:?}");
    wait_for_true("the damage is recorded", 2 * BACKUP_TIMEOUT, || {
        node.hasup(&["history"]).out.contains("a loss in the backup target")
    });
    assert_eq!(restore_rows(&node, wait_for_restorable_time(&node)), Ok([1].into()));
    assert_test_restore_passes(&node);
}

#[test]
#[ignore = "full"]
fn lost_marker_is_put_back_as_advised_and_a_new_target_replaces_the_configuration() {
    if let Some(why) = backup_skip_reason() {
        return skip("lost_marker_is_put_back_as_advised_and_a_new_target_replaces_the_configuration", &why);
    }
    let _slot = acquire_test_slot();
    let (node, target) = start_single_node(170);
    let (before, path) = (wait_for_restorable_time(&node), target.path().to_str().unwrap());
    fs::remove_file(target.path().join("hasup.json")).unwrap();
    let list = node.hasup(&["backup", "list"]);
    assert!(list.err.contains(&format!("run `hasup backup enable {path}`")), "{list:?}");
    node.json(&["backup", "enable", path]);
    assert_eq!(restore_rows(&node, before), Ok([1].into()), "the earlier backups are kept");

    let next = std::thread::scope(|scope| {
        let test = scope.spawn(|| node.hasup(&["backup", "verify"]));
        let is_testing = || !node.json(&["backup", "status"])["test"]["running"].is_null();
        wait_for_true("a test restore runs", BACKUP_TIMEOUT, is_testing);
        let next = enable_backups(&node, &[]);
        test.join().unwrap().assert_fails(1, &["The target was changed", "ended this test"]);
        next
    });
    assert_eq!(restore_rows(&node, wait_for_restorable_time(&node)), Ok([1].into()));
    let configurations = find_files(&node.data_dir().join("backup"), "*.conf");
    let [current] = &configurations[..] else { panic!("{configurations:?}") };
    assert!(fs::read_to_string(current).unwrap().contains(next.path().to_str().unwrap()));
}

/// Damages `file` in place. If it were rewritten, a listing of the target could see it truncated, and report that.
pub(crate) fn flip_bit(file: &Path, position: usize) {
    let bytes = fs::read(file).unwrap();
    let position = position % bytes.len();
    fs::File::options().write(true).open(file).unwrap().write_all_at(&[bytes[position] ^ 1], position as u64).unwrap();
}

/// A change of the table, which took effect at some moment between two times.
#[derive(Debug)]
struct Change {
    sent_ms: u64,
    acknowledged_ms: u64,
    rows: Rows,
}

/// A cluster, with a record of what its clients have seen.
struct Scenario {
    nodes: [TestNode; 3],
    target: tempfile::TempDir,
    changes: Vec<Change>,
    random: u64,
    is_damaged: bool,
}

impl Scenario {
    /// Returns a random number below `limit`, by SplitMix64.
    fn below(&mut self, limit: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit as u64) as usize
    }

    fn active(&self) -> &TestNode {
        &self.nodes[find_active(&self.nodes)]
    }

    fn rows(&self) -> Rows {
        self.changes.last().unwrap().rows.clone()
    }

    fn record(&mut self, sent_ms: u64, rows: Rows) {
        assert_eq!(parse_rows(&self.active().sql(ROWS)), rows);
        self.changes.push(Change { sent_ms, acknowledged_ms: now_ms() + 1, rows });
    }

    /// Returns the contents that the table may have had at `at_ms`: two during a change, and otherwise one.
    fn possible_rows(&self, at_ms: u64) -> Vec<&Rows> {
        let first = self.changes.iter().rposition(|change| change.acknowledged_ms <= at_ms).unwrap();
        self.changes[first..].iter().filter(|change| change.sent_ms <= at_ms).map(|change| &change.rows).collect()
    }

    fn write(&mut self) {
        for _ in 0..=self.below(3) {
            let (row, mut rows, active) = (self.changes.len() as u64, self.rows(), self.active());
            let sent_ms = now_ms();
            active.sql(&format!("insert into rows values ({row})"));
            rows.insert(row);
            self.changes.push(Change { sent_ms, acknowledged_ms: now_ms() + 1, rows });
        }
    }

    fn wait_for_all_nodes(&self) {
        wait_for_true("three nodes", BACKUP_TIMEOUT, || {
            self.active().sql("select count(*) from pg_stat_replication where sync_state = 'quorum'") == "2"
        });
    }

    fn fail_over(&mut self) {
        let active = find_active(&self.nodes);
        self.nodes[active].kill();
        find_active(&self.nodes);
        self.write();
        self.nodes[active].run();
    }

    /// Returns a random time that `backup list` or `backup status` calls restorable. Each period is as likely as another.
    fn listed_time(&mut self, command: &str) -> Option<u64> {
        let ranges = ranges(&self.active().json(&["backup", command]));
        let (from, until) = *ranges.get(self.below(ranges.len().max(1)))?;
        Some(match self.below(4) {
            0 => from,
            1 => until,
            _ => from + self.below((until - from + 1) as usize) as u64,
        })
    }

    fn restore_in_place(&mut self) {
        let Some(at_ms) = self.listed_time("list") else { return };
        let ([rows], sent_ms) = (&self.possible_rows(at_ms)[..], now_ms()) else { return };
        let rows = (*rows).clone();
        let output = self.active().command(&["restore", "--at", &format_time(at_ms), "--in-place", "--yes"]).output();
        let output = output.unwrap();
        assert!(output.status.success() || self.is_damaged, "{output:?}");
        self.record(sent_ms, if output.status.success() { rows } else { self.rows() });
    }

    /// Takes snapshots of all machines, goes on for a while, and puts them back.
    fn return_to_snapshots(&mut self) {
        self.nodes.iter_mut().for_each(TestNode::kill);
        let (snapshots, rows) = (self.nodes.each_ref().map(|node| node.clone_machine(149)), self.rows());
        self.nodes.iter_mut().for_each(TestNode::run);
        self.wait_for_all_nodes();
        self.write();
        if self.below(2) == 0 {
            self.fail_over();
        }
        // Work of which nothing has reached the target leaves no trace that hasup could find.
        wait_for_restorable_time(self.active());
        self.write();
        let sent_ms = now_ms();
        self.nodes.iter_mut().for_each(TestNode::kill);
        for (node, snapshot) in self.nodes.iter_mut().zip(&snapshots) {
            node.restore_data_dir(snapshot);
            node.run();
        }
        self.record(sent_ms, rows);
        self.wait_for_all_nodes();
        wait_for_restorable_time(self.active());
    }

    fn damage_target(&mut self) {
        let patterns =
            ["*/archive/*.zst", "*/archive/*.zst", "*.history", "*/bundle/*", "*/backup.manifest", "*/database.json"];
        let pattern = patterns[self.below(patterns.len())];
        let files = find_files(self.target.path(), pattern);
        let Some(file) = files.get(self.below(files.len().max(1))) else { return };
        self.is_damaged = true;
        let is_deleted = self.below(2) == 0 || pattern == "*/database.json";
        println!("{} {}", if is_deleted { "deleting" } else { "damaging" }, file.display());
        if is_deleted { fs::remove_file(file).unwrap() } else { flip_bit(file, self.below(1 << 30)) }
    }

    /// Restores random times that `command` lists. A failure is allowed only if `may_fail`.
    fn check_listed_times(&mut self, command: &str, may_fail: bool) {
        for _ in 0..RESTORES {
            let Some(at_ms) = self.listed_time(command) else { return assert!(may_fail, "no time is listed") };
            let node = self.below(3);
            match restore_rows(&self.nodes[node], at_ms) {
                Ok(rows) => {
                    assert!(self.possible_rows(at_ms).contains(&&rows), "{at_ms}: {rows:?}\n{:?}", self.changes)
                }
                Err(error) => assert!(may_fail && error.contains("restor"), "{at_ms}: {error}"),
            }
        }
    }
}

fn play(seed: u64, may_damage: bool) {
    println!("HASUP_BACKUP_SEED={seed}");
    let nodes = start_cluster(146, &STEADY_LEASE);
    nodes[0].sql("create table rows (n int)");
    let changes = vec![Change { sent_ms: 0, acknowledged_ms: 0, rows: Rows::new() }];
    let target = enable_backups(&nodes[0], &["--wal-within", "2s"]);
    let mut scenario = Scenario { nodes, target, changes, random: seed, is_damaged: false };
    let mut steps: Vec<&str> = ["failover", "restore", "snapshots", "backup", "damage", "damage"].repeat(STEPS / 6);
    while !steps.is_empty() {
        scenario.write();
        let step = steps.swap_remove(scenario.below(steps.len()));
        println!("{}: {step}", now_ms());
        match step {
            "failover" => scenario.fail_over(),
            "restore" => scenario.restore_in_place(),
            "snapshots" => scenario.return_to_snapshots(),
            "backup" => drop(scenario.active().json(&["backup", "now", "--no-wait"])),
            _ if may_damage => scenario.damage_target(),
            _ => {}
        }
        scenario.wait_for_all_nodes();
    }
    if scenario.is_damaged {
        scenario.check_listed_times("status", true);
        // Whether this test restore passes depends on what was damaged.
        scenario.active().command(&["backup", "verify"]).output().unwrap();
        scenario.active().command(&["backup", "now"]).output().unwrap();
    }
    wait_for_restorable_time(scenario.active());
    scenario.check_listed_times("list", false);
    scenario.check_listed_times("list", false);
}

/// Plays `HASUP_BACKUP_SEED`, or the first `HASUP_BACKUP_SEEDS` seeds.
fn play_seeds(test: &str, may_damage: bool) {
    if let Some(why) = backup_skip_reason() {
        return skip(test, &why);
    }
    let _slot = acquire_test_slot();
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds = number("HASUP_BACKUP_SEED").map_or(1..=number("HASUP_BACKUP_SEEDS").unwrap_or(1), |seed| seed..=seed);
    seeds.for_each(|seed| play(seed, may_damage));
}

#[test]
#[ignore = "full"]
fn every_listed_time_restores_the_rows_of_its_history_after_random_work() {
    play_seeds("every_listed_time_restores_the_rows_of_its_history_after_random_work", false);
}

#[test]
#[ignore = "full"]
fn damaged_target_restores_the_right_rows_or_fails_and_then_lists_only_what_restores() {
    play_seeds("damaged_target_restores_the_right_rows_or_fails_and_then_lists_only_what_restores", true);
}
