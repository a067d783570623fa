//! Tests of the backups and the pool across a major upgrade, its abort and its roll-back.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use raft_tests::program::{acquire_test_slot, skip};
use raft_tests::require;
use raft_tests::wait::{wait_for_true, wait_until};

use crate::backup::{backup_skip_reason, enable_backups, format_time, now_ms};
use crate::major_upgrade::{
    TIMEOUT, Versions, major_of, replace_pg_upgrade_during_the_pause, roll_back, start_shop, way_back_in,
};
use crate::node::{CommandOutput, TestNode, find_active, read_tree, wait_for_check};
use crate::restore::{finish, moment, restore, spawn};
use crate::restore_cluster::succeed;
use crate::versions::use_newest_pgbackrest;

const SLOW_LEASE: [&str; 2] = ["--options", "check_ttl_multiplier=5"];

/// Returns the programs for an upgrade to 18, and provides a pgBackRest that supports it. Otherwise skips the test `name`.
fn versions_with_backups(name: &str) -> Option<Versions> {
    let provided = backup_skip_reason().map_or_else(use_newest_pgbackrest, Err);
    provided.inspect_err(|why| skip(name, why)).ok()?;
    Versions::up_to(18, name)
}

fn start_single_node(versions: &Versions, number: u8) -> TestNode {
    let mut node = TestNode::new(number);
    versions.install_on(&node);
    node.start(&SLOW_LEASE);
    create_notes(&node);
    node
}

fn create_notes(active: &TestNode) {
    active.sql_in("app", "set role app; create table notes (id serial primary key, note text)");
}

/// Adds a note, and returns a time just after it.
fn add_note(active: &TestNode, note: &str) -> String {
    active.sql_in("app", &format!("insert into notes (note) values ('{note}')"));
    moment()
}

fn notes_query(table: &str) -> String {
    format!("select string_agg(note, ' ' order by id) from {table}")
}

fn open_copy(node: &TestNode, at: &str) -> CommandOutput {
    let query = format!("select current_setting('server_version_num')::int / 10000, ({})", notes_query("notes"));
    let mut shell = node.command(&["restore", "--at", at, "--shell", "--database", "app"]);
    finish(shell.args(["--", "-Atc", &query]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
}

#[track_caller]
fn assert_copy_has(node: &TestNode, at: &str, major: u8, notes: &str) {
    let copy = open_copy(node, at);
    assert_eq!(copy.out.trim(), format!("{major}|{notes}"), "{copy:?}");
}

/// Returns the labels of the backups in `stanza`. That of a full one ends with `F`.
fn backups_in(target: &Path, stanza: &str) -> Vec<String> {
    let info = fs::read_to_string(target.join("database/backup").join(stanza).join("backup.info")).unwrap_or_default();
    info.lines().filter_map(|line| Some(line.split_once("={\"backrest-format\"")?.0.to_owned())).collect()
}

/// Waits until the first backup in `stanza` is complete. Asserts that the backups have no problem meanwhile.
#[track_caller]
fn wait_for_first_backup(node: &TestNode, target: &Path, stanza: &str) {
    wait_until(TIMEOUT, || {
        let has_backup = !backups_in(target, stanza).is_empty();
        let status = node.json(&["backup", "status"]);
        assert_eq!(status["warnings"], serde_json::json!([]), "{status}");
        require!(has_backup && status["running"].is_null(), "{status}")
    });
    assert!(backups_in(target, stanza)[0].ends_with('F'));
}

/// Returns the last second of the first period that can be restored.
fn end_of_first_period(node: &TestNode) -> String {
    format_time(node.json(&["backup", "status"])["restorable"][0]["until"].as_u64().unwrap() * 1000)
}

#[test]
#[ignore = "full"]
fn single_node_is_backed_up_first_and_times_of_both_versions_are_restored() {
    let Some(versions) = versions_with_backups("single_node_is_backed_up_first") else { return };
    let _slot = acquire_test_slot();
    let node = start_single_node(&versions, 150);
    let target = enable_backups(&node, &[]);
    let before = add_note(&node, "old");

    versions.upgrade(&node, &[]);
    assert_eq!(backups_in(target.path(), "hasup").len(), 2);
    wait_for_first_backup(&node, target.path(), "hasup-2");
    let after = add_note(&node, "new");

    assert_copy_has(&node, &after, versions.to, "old new");
    restore(&node, &before, &["--database", "app", "--table", "notes", "--as", "former", "--json"]).json();
    assert_eq!(node.sql_in("app", &notes_query("former")), "old");
    restore(&node, &before, &["--in-place", "--yes"]).assert_fails(3, &["cannot change the major version", "--table"]);
}

#[test]
#[ignore = "full"]
fn former_version_is_restored_up_to_its_last_commit() {
    let Some(versions) = versions_with_backups("former_version_is_restored_up_to_its_last_commit") else { return };
    let _slot = acquire_test_slot();
    let mut node = start_single_node(&versions, 151);
    let target = enable_backups(&node, &["--wal-within", "1h"]);
    let target_path = target.path().to_str().unwrap();
    let before = add_note(&node, "old");
    let label = backups_in(target.path(), "hasup").remove(0);

    // A client changes the note until the shutdown, so only the WAL that is archived in the pause has its last value.
    let upgrading =
        spawn(&node, &["postgres", "upgrade", "18", "--yes", "--max-pause", "2m", "--no-way-back", "--json"]);
    let mut last = Command::new("psql");
    last.args(["-XAtq", "-U", "postgres", "-d", "app", "-p", &node.ports[2].to_string(), "-h"]);
    let mut last = last.arg(node.data_dir().join("sock")).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    writeln!(last.stdin.take().unwrap(), "update notes set note = txid_current() returning note \\watch 0.05").unwrap();
    finish(upgrading).json();
    drop(last.kill());
    last.wait().unwrap();
    let last_note = node.sql_in("app", &notes_query("notes"));
    wait_for_first_backup(&node, target.path(), "hasup-2");

    let catalog: serde_json::Value =
        serde_json::from_slice(&fs::read(target.path().join("database.json")).unwrap()).unwrap();
    let stopped_at = format_time(catalog["spans"][0]["until_ms"].as_u64().unwrap());
    assert_copy_has(&node, &stopped_at, versions.from, &last_note);
    assert_copy_has(&node, &before, versions.from, "old");
    succeed(&node, &["backup", "verify"]);
    assert!(node.log().contains("an older backup restores"));
    node.stop();

    let start_from = |number: u8, flags: &[&str]| {
        let mut restored = TestNode::new(number);
        versions.install_on(&restored);
        restored.start(&[&["--from", target_path], flags].concat());
        (major_of(&restored), restored.sql_in("app", &notes_query("notes")))
    };
    assert_eq!(start_from(152, &["--backup", &label]), (versions.from, last_note.clone()));
    fs::remove_file(target.path().join("database.json")).unwrap();
    assert_eq!(start_from(153, &["--at", &before]), (versions.from, "old".to_owned()));
    assert_eq!(start_from(154, &[]), (versions.to, last_note));
}

#[test]
#[ignore = "full"]
fn abort_continues_the_stanza_and_a_roll_back_starts_another() {
    let Some(versions) = versions_with_backups("abort_continues_the_stanza") else { return };
    let _slot = acquire_test_slot();
    let nodes = start_shop(&versions, 155);
    let active = || &nodes[find_active(&nodes)];
    create_notes(active());
    let target = enable_backups(active(), &[]);
    let first = add_note(active(), "first");

    // The delay lets the last WAL reach the archive before the upgrade fails.
    let source = active();
    replace_pg_upgrade_during_the_pause(&versions, source, "sleep 8; exit 1");
    let aborted = finish(spawn(source, &["postgres", "upgrade", "18", "--yes", "--max-pause", "2m"]));
    assert_ne!(aborted.code, Some(0), "{aborted:?}");
    wait_for_check(source, "a healthy cluster", |check| check.code == Some(0));
    assert_copy_has(source, &end_of_first_period(source), versions.from, "first");
    let second = add_note(active(), "second");
    assert_copy_has(source, &second, versions.from, "first second");
    assert_eq!((backups_in(target.path(), "hasup").len(), backups_in(target.path(), "hasup-2").len()), (1, 0));

    replace_pg_upgrade_during_the_pause(&versions, source, "true");
    let way_back = &nodes[way_back_in(&nodes, &versions.upgrade(active(), &[]))];
    wait_for_first_backup(way_back, target.path(), "hasup-2");
    let upgraded = add_note(active(), "upgraded");
    assert_copy_has(way_back, &upgraded, versions.to, "first second upgraded");
    succeed(way_back, &["backup", "verify"]);
    let archived = read_tree(&target.path().join("database/archive"));
    let last = add_note(active(), "last");

    roll_back(&nodes);
    wait_for_first_backup(way_back, target.path(), "hasup-3");
    let rolled_back = add_note(active(), "back");
    assert_copy_has(source, &rolled_back, versions.from, "first second back");
    assert_copy_has(source, &last, versions.to, "first second upgraded last");
    let now_archived = read_tree(&target.path().join("database/archive"));
    let is_temporary = |path: &Path| path.extension().is_some_and(|extension| extension == "tmp");
    assert!(archived.iter().all(|file| is_temporary(&file.0) || now_archived.contains(file)), "WAL was replaced");

    for node in &nodes {
        fs::remove_dir_all(node.folder.path().join(format!("pg{}", versions.to))).unwrap();
    }
    open_copy(source, &last).assert_fails(3, &["PostgreSQL 18, whose programs are not installed"]);
    // The first test has restored the backup before the upgrade, so that of the missing version would be next.
    succeed(source, &["backup", "verify"]);

    restore(source, &upgraded, &["--in-place", "--yes"]).assert_fails(3, &["cannot change the major version"]);
    restore(source, &first, &["--in-place", "--yes", "--json"]).json();
    assert_eq!(active().sql_in("app", &notes_query("notes")), "first");
    wait_for_check(source, "a healthy cluster", |check| check.code == Some(0));
}

#[test]
#[ignore = "full"]
fn check_names_what_backups_have_against_the_upgrade() {
    let name = "check_names_what_backups_have_against_the_upgrade";
    if let Some(why) = backup_skip_reason() {
        return skip(name, &why);
    }
    let Some(versions) = Versions::up_to(19, name) else { return };
    let _slot = acquire_test_slot();
    let node = start_single_node(&versions, 156);
    let target = enable_backups(&node, &[]);
    node.json(&["postgres", "set", "archive_command=/bin/echo"]);
    wait_for_true("the setting", TIMEOUT, || node.sql("show archive_command") == "/bin/echo");
    let _unmounted = crate::backup::Unmounted::new(target.path());

    let checked = finish(spawn(&node, &["postgres", "upgrade", "19", "--check"]));
    let told = format!("{}{}", checked.out, checked.err);
    let expected = ["PostgreSQL 19 needs 2.59.2", "`archive_command` is set", "could not archive the latest WAL"];
    assert!(checked.code == Some(3) && expected.iter().all(|words| told.contains(words)), "{checked:?}");
}

/// A client that stays connected.
struct Session(Child);

impl Session {
    /// Starts to log in with the string that `hasup dsn` prints on `node` with `flags`, but without a timeout.
    fn open(node: &TestNode, flags: &[&str]) -> Self {
        let uri = node.json(&[&["dsn"], flags].concat())["uri"].as_str().unwrap().to_owned();
        let mut psql = Command::new("psql");
        psql.args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-d", &format!("{uri}&connect_timeout=0")]);
        Self(psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap())
    }

    fn send(&mut self, line: &str) -> &mut Self {
        writeln!(self.0.stdin.as_mut().unwrap(), "{line}").unwrap();
        self
    }

    fn receive(&mut self) -> String {
        BufReader::new(self.0.stdout.as_mut().unwrap()).lines().next().expect("the client has failed").unwrap()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _has_exited = self.0.kill();
        let _status = self.0.wait();
    }
}

/// Returns the value of `query_wait_timeout` in the PgBouncer of `node`.
fn wait_timeout_of(node: &TestNode) -> String {
    let socket_dir = node.data_dir().join("pool");
    let words = ["-XAt", "-U", "pgbouncer", "-p", "6434", "-h", socket_dir.to_str().unwrap(), "-c", "show config"];
    let settings = crate::node::run_as_postgres(Path::new("psql"), &words);
    settings.lines().find_map(|line| line.strip_prefix("query_wait_timeout|")?.split('|').next()).unwrap().to_owned()
}

#[test]
#[ignore = "full"]
fn clients_wait_through_a_pause_that_outlasts_every_usual_timeout() {
    const MAJOR_QUERY: &str = "select current_setting('server_version_num')::int / 10000;";

    let Some(versions) = Versions::up_to(18, "clients_wait_through_a_pause") else { return };
    let _slot = acquire_test_slot();
    let nodes = start_shop(&versions, 157);
    let active = &nodes[find_active(&nodes)];
    active.json(&["pool", "enable", "--network", "--force", "--read-port", "6435", "--set", "query_wait_timeout=5"]);
    let open_all =
        |node| [&["--pool", "--local"][..], &["--pool", "--local", "--read-only"]].map(|it| Session::open(node, it));
    let mut connected: Vec<Session> = nodes.iter().flat_map(open_all).collect();
    for session in &mut connected {
        assert_eq!(session.send(MAJOR_QUERY).receive(), versions.from.to_string());
    }

    // The longest usual timeout for these clients is that of a login, 60 s.
    replace_pg_upgrade_during_the_pause(&versions, active, "sleep 65");
    let upgrading = spawn(active, &["postgres", "upgrade", "18", "--yes", "--max-pause", "3m", "--json"]);
    let is_stopped = |node: &TestNode| !node.data_dir().join("pgdata/postmaster.pid").exists();
    wait_for_true("the shutdown of all servers", TIMEOUT, || nodes.iter().all(is_stopped));
    let paused_at_ms = now_ms();
    let mut new: Vec<Session> = nodes.iter().flat_map(open_all).collect();
    new.extend(nodes.iter().map(|node| Session::open(node, &["--local"])));
    for session in connected.iter_mut().chain(&mut new) {
        session.send(MAJOR_QUERY);
    }

    wait_for_true("most of the pause", TIMEOUT, || {
        assert_eq!(active.json(&["pool", "status"])["warnings"], serde_json::json!([]));
        now_ms() > paused_at_ms + 55_000
    });
    finish(upgrading).json();
    for session in connected.iter_mut().chain(&mut new) {
        assert_eq!(session.receive(), versions.to.to_string());
    }
    for session in &mut new {
        assert!(session.send("\\echo :SERVER_VERSION_NUM").receive().starts_with(&versions.to.to_string()));
    }

    for node in &nodes {
        wait_for_true("the usual timeout", TIMEOUT, || wait_timeout_of(node) == "5");
    }

    roll_back(&nodes);
    for session in &mut connected {
        assert_eq!(session.send(MAJOR_QUERY).receive(), versions.from.to_string());
    }
    assert_eq!(active.json(&["pool", "status"])["warnings"], serde_json::json!([]));
}
