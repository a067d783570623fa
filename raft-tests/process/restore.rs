//! Tests of `hasup restore` for a shell, a table or a database, and of test restores.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use raft_tests::program::{TestSlot, acquire_test_slot, skip};
use raft_tests::require;
use raft_tests::wait::{wait_for, wait_for_true, wait_until};

use crate::backup::{BACKUP_TIMEOUT, backup_skip_reason, enable_backups, format_time, metric, now_ms, postgres_dir};
use crate::backup_target_truth::flip_bit;
use crate::node::{CommandOutput, TestNode, poll_delay, start_cluster, wait_for_check};

/// Lets the functions in `restore_shop.sql` run for the superuser.
const AS_ADMIN: &str = "set test.setup = on;";
const SLOW_LEASE: [&str; 2] = ["--options", "check_ttl_multiplier=5"];

pub(crate) fn begin(name: &str) -> Option<TestSlot> {
    if let Some(why) = backup_skip_reason() {
        skip(name, &why);
        return None;
    }
    Some(acquire_test_slot())
}

pub(crate) fn start_single_node(number: u8) -> TestNode {
    let mut node = TestNode::new(number);
    node.start(&SLOW_LEASE);
    node
}

fn create_shop(node: &TestNode) {
    node.sql("create role shopper; create role reader");
    node.sql("create database shop owner reader");
    node.sql_in("shop", include_str!("restore_shop.sql"));
}

/// Returns a time after all earlier commits and before all later ones.
pub(crate) fn moment() -> String {
    let at_ms = now_ms() + 1;
    while now_ms() <= at_ms {
        poll_delay();
    }
    format_time(at_ms)
}

pub(crate) fn spawn(node: &TestNode, words: &[&str]) -> Child {
    node.command(words).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

pub(crate) fn finish(child: Child) -> CommandOutput {
    let output = child.wait_with_output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    CommandOutput { code: output.status.code(), out, err }
}

pub(crate) fn restore(node: &TestNode, at: &str, more: &[&str]) -> CommandOutput {
    finish(spawn(node, &[&["restore", "--at", at], more].concat()))
}

fn restore_table(node: &TestNode, at: &str, table: &str, name: &str) -> serde_json::Value {
    restore(node, at, &["--database", "shop", "--table", table, "--as", name, "--json"]).json()
}

/// Runs `script` in `hasup restore --shell`.
fn shell(node: &TestNode, at: &str, database: &str, script: &str) -> CommandOutput {
    let mut child = spawn(node, &["restore", "--at", at, "--shell", "--database", database]);
    write!(child.stdin.take().unwrap(), "\\set QUIET on\n\\t\n\\a\n{script}").unwrap();
    finish(child)
}

/// Returns `pg_dump`'s script for `database`, without comments, random keys and the values of sequences, which WAL
/// records in advance.
fn dump(node: &TestNode, database: &str, more: &[&str]) -> String {
    let mut command = Command::new("pg_dump");
    command.args(["-U", "postgres", "-p", &node.ports[2].to_string(), "-h"]).arg(node.data_dir().join("sock"));
    let output = command.args(more).arg(database).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    let lines =
        text.lines().filter(|line| !line.starts_with("--") && !line.contains("restrict ") && !line.contains("setval("));
    lines.map(|line| format!("{line}\n")).collect()
}

#[track_caller]
fn assert_same_text(found: &str, expected: &str) {
    let difference = found.lines().zip(expected.lines()).find(|(found, expected)| found != expected);
    assert!(found == expected, "first difference: {:.600}", format!("{difference:?}"));
}

fn copies(node: &TestNode) -> usize {
    fs::read_dir(node.data_dir().join("restore")).map_or(0, Iterator::count)
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> =
        entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

#[test]
fn dropped_table_comes_back_with_its_rows_rights_and_indexes() {
    let Some(_slot) = begin("dropped_table_comes_back_with_its_rows_rights_and_indexes") else { return };
    let node = start_single_node(51);
    create_shop(&node);
    let _target = enable_backups(&node, &[]);
    node.sql_in("shop", &format!("{AS_ADMIN} insert into orders (amount) values (5)"));
    let (expected, at) = (dump(&node, "shop", &["--table=orders"]), moment());
    // This is the first commit after the time, so its lock on the table is replayed.
    node.sql_in("shop", &format!("{AS_ADMIN} drop table orders cascade"));

    let restored = restore_table(&node, &at, "public.orders", "orders");
    assert_eq!(restored["rows"], 5);
    assert!(restored["advice"].as_str().unwrap().contains("definitions):\n- materialized view public.summary\n"));
    let (_, lacking) = restored["advice"].as_str().unwrap().split_once("run:\n").unwrap();
    node.sql_in("shop", &format!("{AS_ADMIN} {lacking}; comment on trigger stamp on orders is 'left out'"));
    assert_same_text(&dump(&node, "shop", &["--table=orders"]), &expected);
    assert_eq!(node.sql_in("shop", &format!("{AS_ADMIN} select distinct loaded_by from orders")), "shopper");
    assert_eq!(node.sql_in("shop", "select least(nextval('orders_id_seq'), nextval('orders_number_seq')) > 5"), "t");
    assert_eq!(node.sql_in("shop", "select evtenabled from pg_event_trigger"), "A");
    assert_eq!(copies(&node), 0);
}

#[test]
#[ignore = "full"]
fn standby_restores_tables_and_databases_through_the_active_node() {
    let Some(_slot) = begin("standby_restores_tables_and_databases_through_the_active_node") else { return };
    let [active, standby, _other] = &start_cluster(52, &SLOW_LEASE);
    create_shop(active);
    let _target = enable_backups(active, &[]);
    let sql = |statement: &str| active.sql_in("shop", &format!("{AS_ADMIN} {statement}"));
    let (expected, at) = (dump(active, "shop", &["--create"]), moment());
    sql("delete from orders where amount > 1");

    restore(standby, &at, &["--database", "shop", "--as", "Earlier shop", "--json"]).json();
    let found = dump(active, "Earlier shop", &["--create"]).replace("\"Earlier shop\"", "shop");
    let without_connect = |text: &str| {
        text.lines().filter(|line| !line.starts_with('\\') && !line.is_empty()).collect::<Vec<_>>().join("\n")
    };
    assert_same_text(&without_connect(&found), &without_connect(&expected));
    assert_eq!(active.sql_in("Earlier shop", "table summary"), "shopper|4");

    let restored = restore(standby, &at, &["--database", "shop", "--table", "ORDERS", "--json"]).json();
    let (name, advice) = (restored["name"].as_str().unwrap(), restored["advice"].as_str().unwrap());
    assert!(name.starts_with("public.orders_20"), "{name}");
    assert_eq!(sql(&format!("set role reader; select count(*) from {name}")), "2");
    assert_eq!(sql(&format!("select has_table_privilege('reader', '{name}', 'delete')")), "f");
    sql(advice.split_once("run:\n").unwrap().1.split_once("\n\n").unwrap().0);
    assert_eq!(sql(&format!("select count(*), (select count(*) from {name}) from orders")), "4|4");

    assert_eq!(restore_table(standby, &at, "Odd \"schema.Log's.é", "log")["rows"], 60000);
    assert_eq!(sql(r#"insert into "Odd ""schema".log values (0) returning id > 60000"#), "t");
    assert_eq!(sql(r#"select count(*) from pg_partition_tree('"Odd ""schema".log_pkey')"#), "3");
    restore_table(standby, &at, "early", "one_partition");
    restore_table(standby, &at, "child", "orphan");
    assert_eq!(sql(r#"select (select count(*) from "Odd ""schema"."Log's.é"), count(*) from parent"#), "60000|1");
    assert_eq!(sql("select count(*) from pg_namespace where nspname like 'hasup_restoring%'"), "0");
    assert_eq!(copies(standby), 0);
}

#[test]
#[ignore = "full"]
fn refused_and_failed_restores_leave_nothing_behind() {
    let Some(_slot) = begin("refused_and_failed_restores_leave_nothing_behind") else { return };
    let node = start_single_node(56);
    restore(&node, "now", &["--shell"]).assert_fails(3, &["no backups"]);
    create_shop(&node);
    let sql = |statement: &str| node.sql_in("shop", &format!("{AS_ADMIN} {statement}"));
    sql("create table of_admin (a checked); insert into of_admin values (1)");
    let _target = enable_backups(&node, &[]);
    let (before, at) = (dump(&node, "shop", &[]), moment());
    let table = |more: &[&str]| restore(&node, &at, &[&["--database", "shop", "--table"], more].concat());

    restore(&node, "2 days ago", &["--shell"]).assert_fails(3, &["before the oldest backup"]);
    restore(&node, "2999-01-01 10:00", &["--shell"]).assert_fails(2, &["in the future"]);
    restore(&node, &at, &["--database", "shop", "--as", "shop"]).assert_fails(3, &["exists already"]);
    restore(&node, &at, &["--database", "sho"]).assert_fails(3, &["no database `sho`", "shop"]);
    table(&["order"]).assert_fails(3, &["no table `order`"]);
    table(&["orders", "--as", "customers"]).assert_fails(3, &["exists already"]);
    table(&["of_admin"]).assert_fails(3, &["with the rights of postgres", "--trust shopper"]);
    // The function notices the rights that it is trusted with, and fails in the middle of the restore.
    table(&["of_admin", "--trust", "shopper"]).assert_fails(1, &["user code ran as a superuser"]);
    restore(&node, &at, &["--database", "shop", "--trust", "shopper"]).assert_fails(1, &["ran as a superuser"]);
    assert_same_text(&dump(&node, "shop", &[]), &before);
    assert_eq!(node.sql("select count(*) from pg_database where datname ~ 'shop|hasup'"), "1");
    assert_eq!(copies(&node), 0);
}

#[test]
#[ignore = "full"]
fn code_that_was_replaced_since_the_backup_does_not_run_with_the_owners_rights() {
    let name = "code_that_was_replaced_since_the_backup_does_not_run_with_the_owners_rights";
    let Some(_slot) = begin(name) else { return };
    let node = start_single_node(64);
    let sql = |statement: &str| node.sql_in("app", statement);
    sql("create function ok(int) returns bool language sql immutable return true;
         create domain amount as int; create table parent (n int);
         create table folded (n bool generated always as (ok(1)) stored);
         create table typed (n amount); insert into typed values (1);
         create table child () inherits (parent); insert into child values (1)");
    let _target = enable_backups(&node, &[]);
    let at = moment();
    restore_table_of_app(&node, &at, "folded").json();
    // The application's role owns the schema, so it can replace what the superuser has created there.
    sql("set role app; drop table folded, typed, parent cascade; drop function ok cascade; drop domain amount;
         create function ok(int) returns bool language plpgsql immutable as $$ begin raise 'ran as %', current_user; end $$;
         create domain amount as int check (ok(value)); create table parent (n int check (ok(n)))");
    for table in ["folded", "typed", "child"] {
        let refused = restore_table_of_app(&node, &at, table);
        assert!(refused.err.contains("--trust app") && !refused.err.contains("ran as"), "{table}: {refused:?}");
    }
}

fn restore_table_of_app(node: &TestNode, at: &str, table: &str) -> CommandOutput {
    restore(node, at, &["--json", "--database", "app", "--table", table, "--as", &format!("copy_{}", now_ms())])
}

#[test]
#[ignore = "full"]
fn shell_leaves_live_tablespaces_alone_and_is_removed_after_a_kill() {
    let Some(_slot) = begin("shell_leaves_live_tablespaces_alone_and_is_removed_after_a_kill") else { return };
    let (mut node, old, new) = (start_single_node(57), postgres_dir(), postgres_dir());
    node.sql(&format!("create tablespace old location '{}'", old.path().display()));
    node.sql("create table a tablespace old as select 1 as n");
    let _target = enable_backups(&node, &[]);
    node.json(&["postgres", "set", "max_connections=300"]);
    node.stop();
    node.run();
    wait_for_true("a primary", BACKUP_TIMEOUT, || {
        node.accepts_connections() && node.sql("select pg_is_in_recovery()") == "f"
    });
    assert_eq!(node.sql("show max_connections"), "300");
    node.sql(&format!("create tablespace new location '{}'", new.path().display()));
    node.sql("create table b (n int) tablespace new; insert into b values (2)");
    let at = moment();
    node.sql("drop table a; update b set n = 3");
    node.sql("checkpoint");
    let contents = || files_below(new.path()).iter().map(|path| fs::read(path).unwrap()).collect::<Vec<_>>();
    let before = contents();

    let script =
        "select a.n, b.n, pg_is_in_recovery() from a, b; show listen_addresses; show archive_mode; delete from b;";
    let output = shell(&node, &at, "postgres", script);
    assert_eq!(output.out, "1|2|t\n\noff\n", "{}", output.err);
    assert!(output.err.contains("read-only transaction") && output.err.contains("replaying WAL"), "{}", output.err);
    assert!(contents() == before, "the copy has written to the live tablespace");
    assert_eq!(copies(&node), 0);

    let mut child = spawn(&node, &["restore", "--at", &at, "--shell"]);
    let postmaster = wait_until(BACKUP_TIMEOUT, || {
        let copy = fs::read_dir(node.data_dir().join("restore")).unwrap().next().ok_or("no copy")?.unwrap().path();
        let text = fs::read_to_string(copy.join("pgdata/postmaster.pid")).unwrap_or_default();
        require!(text.contains("ready"), "{text}").map(|()| text.lines().next().unwrap().to_owned())
    });
    child.kill().unwrap();
    child.wait().unwrap();
    let is_running = || Path::new(&format!("/proc/{postmaster}/cwd")).read_link().is_ok();
    wait_for_true("the end of the copy", BACKUP_TIMEOUT, || copies(&node) == 0 && !is_running());
}

#[test]
#[ignore = "extended"]
fn test_restore_fails_for_a_damaged_backup_until_a_new_one_is_made() {
    let Some(_slot) = begin("test_restore_fails_for_a_damaged_backup_until_a_new_one_is_made") else { return };
    let node = start_single_node(58);
    node.sql("create table rows as select generate_series(1, 1000) as n");
    let target = enable_backups(&node, &[]);
    let verify = || finish(spawn(&node, &["backup", "verify"]));
    let assert_passes = || {
        let output = verify();
        assert!(output.code == Some(0) && output.out.contains("a restore takes"), "{}", output.err);
        wait_for_check(&node, "no warning", |check| !check.out.contains("restor"));
        assert_eq!(metric(&node, "hasup_backup_test_ok"), Some(1));
        assert!(node.hasup(&["status"]).out.contains("last tested today; a restore takes"));
    };
    assert!(node.hasup(&["backup", "status"]).out.contains("not tested yet"));
    node.sql("insert into rows values (0)");
    assert_passes();

    let files = files_below(&target.path().join("database/backup"));
    let data = files.iter().filter(|path| !path.to_str().unwrap().contains("manifest"));
    let largest = data.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
    flip_bit(largest, fs::read(largest).unwrap().len() / 2);
    verify().assert_fails(1, &["could not restore the backup"]);
    wait_for_check(&node, "a warning", |check| check.out.contains("may not be restorable"));
    assert_eq!(metric(&node, "hasup_backup_test_ok"), Some(0));

    // A full backup and the next test follow without a command.
    wait_for_true("the repair", BACKUP_TIMEOUT, || metric(&node, "hasup_backup_test_ok") == Some(1));
    assert!(node.hasup(&["backup", "list"]).out.contains("F (damaged)"));
    assert_eq!(copies(&node), 0);
}

#[test]
#[ignore = "full"]
fn test_restore_moves_to_another_standby_if_its_node_is_killed() {
    let Some(_slot) = begin("test_restore_moves_to_another_standby_if_its_node_is_killed") else { return };
    let mut nodes = start_cluster(59, &SLOW_LEASE);
    let _target = enable_backups(&nodes[0], &[]);
    let verify = spawn(&nodes[0], &["backup", "verify", "--json"]);
    let tester = wait_for("a copy", BACKUP_TIMEOUT, || nodes.iter().position(|node| copies(node) > 0));
    assert_ne!(tester, 0, "the active node has standbys");
    nodes[tester].kill();

    assert!(finish(verify).json()["last_passed_at"].is_u64());
    assert!(nodes[3 - tester].log().contains("the test restore has passed"));
    assert!(nodes[0].json(&["backup", "status"])["test"]["running"].is_null());
    nodes[tester].run();
    wait_for_true("the removal of the copy", BACKUP_TIMEOUT, || copies(&nodes[tester]) == 0);
}

#[test]
#[ignore = "full"]
fn test_restore_moves_to_a_standby_if_its_node_returns_as_the_active_one() {
    let Some(_slot) = begin("test_restore_moves_to_a_standby_if_its_node_returns_as_the_active_one") else { return };
    let mut nodes = start_cluster(59, &["--options", "check_ttl_multiplier=15"]);
    let _target = enable_backups(&nodes[0], &[]);
    nodes[0].json(&["backup", "verify", "--no-wait"]);
    let tester = wait_for("a copy", BACKUP_TIMEOUT, || nodes.iter().position(|node| copies(node) > 0));
    let of_copy = nodes[tester].data_dir().join("restore").display().to_string();
    let signal_copy = |signal| Command::new("pkill").args([signal, "--full", &of_copy]).status().unwrap().success();
    wait_for_true("a frozen test", BACKUP_TIMEOUT, || signal_copy("-STOP"));
    let name = nodes[tester].json(&["status"])["me"].as_str().unwrap().to_owned();
    nodes[0].json(&["switchover", "--to", &name]);
    assert_eq!(nodes[0].json(&["backup", "status"])["test"]["running"]["node"], name);

    nodes[tester].kill_daemon();
    signal_copy("-KILL");
    nodes[tester].run();
    nodes[0].wait_for_status("a passed test", |status| status["backup"]["test"]["last_passed_at"].is_u64());
    assert_eq!(nodes[0].json(&["status"])["active"], name);
    assert!(!nodes[tester].log().contains("the test restore has passed"));
}

#[test]
#[ignore = "full"]
fn test_restore_without_a_database_reads_the_keys() {
    let Some(_slot) = begin("test_restore_without_a_database_reads_the_keys") else { return };
    let mut node = TestNode::new(62);
    node.start(&[&["--no-postgres", "--user", "postgres"][..], &SLOW_LEASE].concat());
    let target = enable_backups(&node, &[]);
    assert!(node.json(&["backup", "verify"])["last_passed_at"].is_u64());
    for file in files_below(&target.path().join("keys")) {
        fs::write(file, "damaged").unwrap();
    }
    node.hasup(&["backup", "verify"]).assert_fails(1, &["test restore failed", "keys"]);
    restore(&node, "now", &["--shell"]).assert_fails(3, &["no database"]);
}

#[test]
#[ignore = "full"]
fn interrupted_restores_leave_no_table_or_database() {
    let Some(_slot) = begin("interrupted_restores_leave_no_table_or_database") else { return };
    let mut node = start_single_node(63);
    node.sql("create database shop");
    let stall = "pg_sleep(case current_setting('test.setup', true) when 'on' then 0 else 600 end)";
    let table = format!("{AS_ADMIN} create table slow (n int check ({stall}::text = '')); insert into slow values (1)");
    node.sql_in("shop", &table);
    let _target = enable_backups(&node, &[]);
    let (before, at) = (dump(&node, "shop", &[]), moment());
    let is_loading =
        |node: &TestNode| node.sql("select count(*) from pg_stat_activity where wait_event = 'PgSleep'") == "1";

    let child = spawn(&node, &["restore", "--at", &at, "--database", "shop", "--table", "slow"]);
    wait_for_true("the load", BACKUP_TIMEOUT, || is_loading(&node));
    kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    finish(child).assert_fails(3, &["cancelled"]);
    wait_for_true("the rollback", BACKUP_TIMEOUT, || !is_loading(&node));
    assert_same_text(&dump(&node, "shop", &[]), &before);

    let child = spawn(&node, &["restore", "--at", &at, "--database", "shop"]);
    wait_for_true("the load", BACKUP_TIMEOUT, || is_loading(&node));
    node.kill_daemon();
    node.run();
    finish(child).assert_fails(4, &["complete or absent"]);
    let databases = || node.sql("select count(*) from pg_database where datname ~ 'shop|hasup'");
    assert_eq!(databases(), "2");
    wait_for_true("the cleanup", 3 * BACKUP_TIMEOUT, || databases() == "1" && copies(&node) == 0);
}
