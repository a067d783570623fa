//! Tests of `hasup postgres upgrade`. PostgreSQL's own responses, and the rows that clients were told are committed, are
//! the evidence.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use raft_tests::program::{acquire_test_slot, earlier_release, hasup_binary, skip, tool_bin_dir};
use raft_tests::require;
use raft_tests::wait::{wait_for_true, wait_until};
use serde_json::Value;

use crate::backup::{postgres_dir, wait_for_both_standbys};
use crate::node::{
    TestNode, fail_over, find_active, form_cluster, poll_delay, postgres_bin_dir, run_as_postgres,
    start_cluster_with_binary, subnet_skip_reason, wait_for_check, wait_until_all_are_healthy,
};
use crate::restore::{finish, spawn};
use crate::rolling_upgrade::restart_with_binary;
use crate::versions::debian_bin_dir;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);
/// The long lease prevents an unplanned failover, as three rehearsals take all CPU time.
const LONG_LEASE: [&str; 2] = ["--options", "check_ttl_multiplier=5"];
/// The pause may be long on a busy machine.
pub(crate) const UPGRADE_FLAGS: [&str; 3] = ["--yes", "--max-pause", "2m"];

/// The programs of the former and of the new major version.
pub(crate) struct Versions {
    pub(crate) from: u8,
    pub(crate) to: u8,
    old: PathBuf,
    new: PathBuf,
}

impl Versions {
    /// Returns the programs for an upgrade from the installed version to `to`, or skips the test `name`.
    pub(crate) fn up_to(to: u8, name: &str) -> Option<Self> {
        let found = subnet_skip_reason().map_or_else(|| Self::find(to), Err);
        found.inspect_err(|why| skip(name, why)).ok()
    }

    fn find(to: u8) -> Result<Self, String> {
        let new = match to {
            17 => debian_bin_dir("debian-13", to)?,
            19 => debian_bin_dir("debian-unstable", to)?,
            _ => tool_bin_dir(&format!("postgresql-{to}"))?,
        };
        let old = postgres_bin_dir();
        let version = run_as_postgres(&old.join("postgres"), &["--version"]);
        let from: u8 = version.split([' ', '.']).find_map(|word| word.parse().ok()).unwrap();
        if from >= to {
            return Err(format!("the installed PostgreSQL is not older than {to}"));
        }
        Ok(Self { from, to, old, new })
    }

    /// Gives `node` both versions, in directories that differ by their number.
    pub(crate) fn install_on(&self, node: &TestNode) {
        let folder = node.folder.path();
        symlink(&self.old, folder.join(format!("pg{}", self.from))).unwrap();
        symlink(&self.new, self.new_bin_dir(node)).unwrap();
        let setting = format!("postgres.bin_dir = {:?}\n", folder.join(format!("pg{}", self.from)));
        fs::write(folder.join("node.toml"), setting).unwrap();
    }

    fn new_bin_dir(&self, node: &TestNode) -> PathBuf {
        node.folder.path().join(format!("pg{}", self.to))
    }

    /// Runs the upgrade on `node`, and returns the result.
    pub(crate) fn upgrade(&self, node: &TestNode, flags: &[&str]) -> Value {
        let to = self.to.to_string();
        finish(spawn(node, &[&["postgres", "upgrade", &to, "--json"], &UPGRADE_FLAGS[..], flags].concat())).json()
    }

    /// Asserts that `pg_amcheck` finds no damage on `node`.
    fn assert_undamaged(&self, node: &TestNode) {
        let mut amcheck = Command::new(self.new.join("pg_amcheck"));
        amcheck.args([
            "-U",
            "postgres",
            "-d",
            "app",
            "-d",
            "shop",
            "--heapallindexed",
            "--exclude-table=broken",
            "-p",
            &node.ports[2].to_string(),
        ]);
        let output = amcheck.arg("-h").arg(node.data_dir().join("sock")).output().unwrap();
        assert!(output.status.success() && output.stdout.is_empty(), "{}: {output:?}", node.name);
    }
}

/// Fills the cluster of `active` with a second database and role, and with the kinds of objects that `pg_upgrade`
/// treats in different ways.
fn create_shop(active: &TestNode) {
    active.sql("create role shopper login password 'secret'");
    active.sql("create database shop owner shopper");
    active.sql_in(
        "shop",
        "create extension amcheck; set role shopper;
        create table orders (id serial primary key, item text);
        insert into orders (item) select repeat(md5(n::text), 1 + n % 200) from generate_series(1, 3000) n;
        create unlogged table sessions (id int primary key); insert into sessions values (1);
        select lo_from_bytea(4711, 'receipt')",
    );
    // This table cannot be analyzed, which must not affect the others.
    active.sql_in(
        "app",
        "create function fails(int) returns int immutable language plpgsql as 'begin return $1; end';
        create table broken as select 1 as id; create index on broken (fails(id));
        create or replace function fails(int) returns int immutable language plpgsql as 'begin return $1 / 0; end'",
    );
    active.sql_in("app", "create extension amcheck; set role app; create table written (id bigserial primary key)");
}

/// Starts a cluster with a preloaded extension, a changed setting and the shop, on a timeline above the first.
pub(crate) fn start_shop(versions: &Versions, subnet: u8) -> [TestNode; 3] {
    let nodes = TestNode::three_in_subnet(subnet);
    nodes.iter().for_each(|node| versions.install_on(node));
    let nodes = form_cluster(nodes, &LONG_LEASE);

    nodes[0].json(&["postgres", "set", "shared_preload_libraries=pg_stat_statements", "work_mem=7MB"]);
    nodes[0].json(&["postgres", "restart"]);
    let active = &nodes[find_active(&nodes)];
    create_shop(active);
    active.sql_in("shop", "create extension pg_stat_statements");
    wait_for_both_standbys(active);
    wait_for_check(active, "a healthy cluster", |check| check.code == Some(0));
    nodes
}

pub(crate) fn major_of(node: &TestNode) -> u8 {
    node.sql("select current_setting('server_version_num')::int / 10000").parse().unwrap()
}

/// Returns a digest of the shop's rows, its sequence and its large object.
fn shop_digest(node: &TestNode) -> String {
    node.sql_in("shop", "select md5(string_agg(id || item, '' order by id)), lo_get(4711) from orders")
}

fn written_rows(node: &TestNode) -> BTreeSet<u64> {
    node.sql_in("app", "select id from written").lines().map(|id| id.parse().unwrap()).collect()
}

fn state(node: &TestNode) -> Value {
    serde_json::from_str(&node.hasup(&["postgres", "upgrade", "--json"]).out).unwrap_or_default()
}

/// Returns the index of the node that `state` names as the way back.
pub(crate) fn way_back_in(nodes: &[TestNode], state: &Value) -> usize {
    nodes.iter().position(|node| state["way_back"] == node.name.as_str()).unwrap_or_else(|| panic!("{state}"))
}

/// The rows that a [`Writer`] was told are committed, and its errors.
#[derive(Default)]
pub(crate) struct Written {
    pub(crate) rows: BTreeSet<u64>,
    pub(crate) errors: Vec<String>,
}

/// A client that logs in again and again, and inserts a few rows each time.
pub(crate) struct Writer {
    written: Arc<Mutex<Written>>,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    /// Starts the client with the string that `hasup dsn` prints on `node` with `flags`, and waits for its first rows.
    pub(crate) fn start(node: &TestNode, flags: &[&str]) -> Self {
        let uri = node.json(&[&["dsn"], flags].concat())["uri"].as_str().unwrap().to_owned();
        let written = Arc::<Mutex<Written>>::default();
        let is_over = Arc::<AtomicBool>::default();

        let mut psql = Command::new("psql");
        psql.args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-d", &uri]);
        psql.args([["-c", "insert into written default values returning id", "-c", "\\! sleep 0.05"]; 10].concat());
        let thread = thread::spawn({
            let written = Arc::clone(&written);
            let is_over = Arc::clone(&is_over);
            move || {
                while !is_over.load(Ordering::Relaxed) {
                    let output = psql.output().unwrap();
                    let mut written = written.lock().unwrap();
                    written
                        .rows
                        .extend(String::from_utf8_lossy(&output.stdout).lines().map(|id| id.parse::<u64>().unwrap()));
                    written
                        .errors
                        .extend((!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into()));
                    drop(written);
                    poll_delay();
                }
            }
        });

        let writer = Self { written, is_over, thread: Some(thread) };
        writer.wait_for_more_rows();
        writer
    }

    pub(crate) fn wait_for_more_rows(&self) {
        let before = self.written.lock().unwrap().rows.len();
        wait_until(TIMEOUT, || {
            let written = self.written.lock().unwrap();
            // The client may have been told of ten rows before this call.
            require!(written.rows.len() > before + 10, "no more rows: {:?}", written.errors.last())
        });
    }

    pub(crate) fn stop(mut self) -> Written {
        self.wait_for_more_rows();
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
        std::mem::take(&mut self.written.lock().unwrap())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

/// Waits until all `nodes` run the version `major` with the same rows, which include the `acknowledged` ones.
#[track_caller]
fn assert_equal_copies<'a>(
    nodes: impl IntoIterator<Item = &'a TestNode>,
    major: u8,
    acknowledged: &BTreeSet<u64>,
    shop: &str,
) {
    let nodes: Vec<&TestNode> = nodes.into_iter().collect();
    let expected = written_rows(nodes[find_active(&nodes)]);
    assert_eq!(acknowledged.difference(&expected).collect::<Vec<_>>(), [&0; 0], "acknowledged rows are lost");
    for node in nodes {
        wait_for_true("a standby with all rows", TIMEOUT, || written_rows(node).is_superset(&expected));
        assert_eq!((major_of(node), shop_digest(node).as_str()), (major, shop), "{}", node.name);
    }
}

fn without(nodes: &[TestNode], index: usize) -> Vec<&TestNode> {
    nodes.iter().filter(|node| node.name != nodes[index].name).collect()
}

/// Returns the inode of the file of the table `orders` on `node`, which a base backup would change.
fn inode_of_orders(node: &TestNode) -> u64 {
    let file = node.sql_in("shop", "select pg_relation_filepath('orders')");
    std::os::unix::fs::MetadataExt::ino(&fs::metadata(node.data_dir().join("pgdata").join(file)).unwrap())
}

/// Upgrades a cluster under a writer through the pool, and finishes. Returns it, with the shop's digest.
fn upgrade_under_a_pooled_writer(versions: &Versions, subnet: u8) -> ([TestNode; 3], String) {
    let nodes = start_shop(versions, subnet);
    nodes[0].json(&["pool", "enable"]);
    nodes[0].json(&["kv", "put", "kept", "yes"]);
    let active = find_active(&nodes);
    let shop = shop_digest(&nodes[active]);
    let inodes = nodes.each_ref().map(inode_of_orders);
    let dsn = nodes[0].json(&["dsn"]);

    let writer = Writer::start(&nodes[(active + 1) % 3], &["--pool"]);
    let upgraded = versions.upgrade(&nodes[(active + 2) % 3], &[]);
    let written = writer.stop();
    assert_eq!(written.errors, [""; 0]);

    let way_back = way_back_in(&nodes, &upgraded);
    assert_eq!((find_active(&nodes), &upgraded["current_copies"]), (active, &Value::from(2)), "{upgraded}");
    assert!(!nodes[way_back].accepts_connections());
    assert_equal_copies(without(&nodes, way_back), versions.to, &written.rows, &shop);
    for (index, node) in nodes.iter().enumerate().filter(|(index, _)| *index != way_back) {
        versions.assert_undamaged(node);
        assert_eq!(inode_of_orders(node), inodes[index], "{} was copied", node.name);
        assert_eq!(
            node.sql_in("shop", "select current_setting('work_mem'), count(*) > 0 from pg_stat_statements"),
            "7MB|t"
        );
    }

    let primary = &nodes[active];
    assert_eq!(primary.sql("select count(*) from pg_stat_replication where sync_state = 'quorum'"), "1");
    assert_eq!(primary.sql_in("shop", "insert into sessions values (1); select nextval('orders_id_seq') > 3000"), "t");
    wait_for_true("statistics", TIMEOUT, || {
        primary.sql_in("shop", "select count(*) from pg_stats where tablename = 'orders'") == "2"
    });
    wait_for_true("the row counts for autovacuum", TIMEOUT, || {
        primary.sql_in("shop", "select n_live_tup from pg_stat_user_tables where relname = 'orders'") == "3000"
    });
    let status = nodes[way_back].json(&["status"]);
    assert!(!status.to_string().contains("gets no WAL"), "{status}");
    assert_eq!(nodes[0].json(&["dsn"]), dsn);
    assert_eq!(nodes[0].hasup(&["kv", "get", "kept"]).out.trim(), "yes");
    assert_eq!(versions.upgrade(&nodes[0], &[])["changed"], false);

    finish(spawn(primary, &["postgres", "upgrade", "--finish", "--yes", "--json"])).json();
    wait_for_check(primary, "a healthy cluster", |check| check.code == Some(0));
    assert_equal_copies(&nodes, versions.to, &written.rows, &shop);
    versions.assert_undamaged(&nodes[way_back]);
    (nodes, shop)
}

#[test]
#[ignore = "extended"]
fn upgrade_to_the_newest_version_loses_no_row_and_fails_no_pooled_client() {
    let Some(versions) = Versions::up_to(19, "upgrade_to_the_newest_version") else { return };
    let _slot = acquire_test_slot();
    upgrade_under_a_pooled_writer(&versions, 140);
}

#[test]
#[ignore = "full"]
fn failover_rebuild_and_join_work_after_an_upgrade_to_17() {
    let Some(versions) = Versions::up_to(17, "failover_rebuild_and_join_work_after_an_upgrade_to_17") else { return };
    let _slot = acquire_test_slot();
    let (mut nodes, shop) = upgrade_under_a_pooled_writer(&versions, 141);

    // The former programs are no longer needed, also by a node that restarts.
    for node in &nodes {
        fs::remove_file(node.folder.path().join(format!("pg{}", versions.from))).unwrap();
    }
    let writer = Writer::start(&nodes[0], &[]);
    fail_over(&mut nodes, |_| {});
    let active = find_active(&nodes);
    nodes[active].json(&["nodes", "rebuild", &nodes[(active + 1) % 3].name]);
    wait_until_all_are_healthy(&nodes);

    // The new node has the former version in its settings.
    let mut fourth = TestNode::new(141);
    versions.install_on(&fourth);
    let token = nodes[active].json(&["token", "create"]);
    fourth.join(&nodes[active], token["join_token"].as_str().unwrap());
    assert_equal_copies(nodes.iter().chain([&fourth]), versions.to, &writer.stop().rows, &shop);
}

#[test]
#[ignore = "full"]
fn obstacles_are_named_and_a_failure_or_overrun_restarts_the_former_version() {
    let Some(versions) = Versions::up_to(18, "obstacles_are_named") else { return };
    let _slot = acquire_test_slot();
    let nodes = start_shop(&versions, 142);
    let to = versions.to.to_string();
    let active = &nodes[find_active(&nodes)];
    let standby = nodes.iter().find(|node| node.name != active.name).unwrap();
    let shop = shop_digest(active);

    fs::remove_file(versions.new_bin_dir(standby)).unwrap();
    active.sql_in("shop", "create table routines (called regproc)");
    active.sql("select pg_create_physical_replication_slot('reporting')");
    let paused = nodes.iter().rfind(|node| node.name != active.name).unwrap();
    wait_for_true("the new table", TIMEOUT, || paused.sql_in("shop", "select count(to_regclass('routines'))") == "1");
    paused.sql("select pg_wal_replay_pause()");
    let checked = finish(spawn(standby, &["postgres", "upgrade", &to, "--check"]));
    paused.sql("select pg_wal_replay_resume()");
    let told = format!("{}{}", checked.out, checked.err);
    let expected = [&standby.name, "is not installed", "routines", "reporting", "replay is paused"];
    assert!(checked.code == Some(3) && expected.iter().all(|words| told.contains(*words)), "{checked:?}");
    symlink(&versions.new, versions.new_bin_dir(standby)).unwrap();
    active.sql_in("shop", "drop table routines");

    // PostgreSQL evaluates the call while it restores the table, and the role must not become a superuser through that.
    active.sql_in(
        "shop",
        "set role shopper; create function rate(int) returns int immutable language plpgsql as 'begin return 1; end';
        create table priced (net int, gross int generated always as (net * rate(1)) stored)",
    );
    let refused = finish(spawn(standby, &["postgres", "upgrade", &to, "--yes"]));
    let told = format!("{}{}", refused.out, refused.err);
    assert!(
        refused.code == Some(3) && told.contains("rate(integer)") && told.contains("--trust-owners"),
        "{refused:?}"
    );

    // The real `pg_upgrade` fails although its rehearsal has worked. Then it hangs instead.
    nodes[0].json(&["pool", "enable"]);
    let writer = Writer::start(standby, &["--pool"]);
    for (behavior, reason) in [("echo broken; exit 1", "broken"), ("exec sleep 600", "more than")] {
        let active = &nodes[find_active(&nodes)];
        replace_pg_upgrade_during_the_pause(&versions, active, behavior);
        let aborted =
            finish(spawn(standby, &["postgres", "upgrade", &to, "--yes", "--trust-owners", "--max-pause", "25s"]));
        assert!(aborted.code != Some(0) && format!("{}{}", aborted.out, aborted.err).contains(reason), "{aborted:?}");
        writer.wait_for_more_rows();
        wait_for_check(standby, "a healthy cluster", |check| check.code == Some(0));
    }
    let written = writer.stop();
    assert_eq!(written.errors, [""; 0]);
    assert_equal_copies(&nodes, versions.from, &written.rows, &shop);
}

/// Gives `node` a `pg_upgrade` that runs the shell commands `behavior` if the node's PostgreSQL is stopped.
pub(crate) fn replace_pg_upgrade_during_the_pause(versions: &Versions, node: &TestNode, behavior: &str) {
    let bin_dir = versions.new_bin_dir(node);
    fs::remove_dir_all(&bin_dir).unwrap();
    fs::create_dir(&bin_dir).unwrap();
    for entry in fs::read_dir(&versions.new).unwrap().map(Result::unwrap).filter(|it| it.file_name() != "pg_upgrade") {
        symlink(entry.path(), bin_dir.join(entry.file_name())).unwrap();
    }

    let pid_file = node.data_dir().join("pgdata/postmaster.pid");
    let real = versions.new.join("pg_upgrade");
    let script = format!("#!/bin/sh\nif [ ! -e {pid_file:?} ]; then {behavior}; fi\nexec {real:?} \"$@\"\n");
    fs::write(bin_dir.join("pg_upgrade"), script).unwrap();
    fs::set_permissions(bin_dir.join("pg_upgrade"), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
}

/// Rolls the upgrade back, and waits until all nodes are healthy again.
pub(crate) fn roll_back(nodes: &[TestNode; 3]) -> Value {
    let result = finish(spawn(&nodes[0], &["postgres", "upgrade", "--roll-back", "--yes", "--json"])).json();
    wait_until_all_are_healthy(nodes);
    result
}

#[test]
#[ignore = "full"]
fn roll_back_keeps_the_later_writes_as_salvage_and_needs_an_intact_way_back() {
    let Some(versions) = Versions::up_to(18, "roll_back_keeps_the_later_writes_as_salvage") else { return };
    let _slot = acquire_test_slot();
    let nodes = start_shop(&versions, 143);
    let active = &nodes[find_active(&nodes)];
    let shop = shop_digest(active);
    let before = Writer::start(active, &[]).stop().rows;

    let way_back = &nodes[way_back_in(&nodes, &versions.upgrade(active, &[]))];
    let later = Writer::start(active, &[]).stop().rows;
    assert!(state(active)["discarded_transactions"].as_u64().unwrap() >= later.len() as u64, "{}", state(active));

    // Without the former programs on another node, all commits would wait after a roll-back.
    let old_bin_dirs = nodes.iter().filter(|node| node.name != way_back.name);
    let old_bin_dirs: Vec<_> =
        old_bin_dirs.map(|node| node.folder.path().join(format!("pg{}", versions.from))).collect();
    old_bin_dirs.iter().for_each(|bin_dir| fs::remove_file(bin_dir).unwrap());
    let refused = finish(spawn(active, &["postgres", "upgrade", "--roll-back", "--yes"]));
    assert!(
        refused.code != Some(0) && format!("{}{}", refused.out, refused.err).contains("is not installed"),
        "{refused:?}"
    );
    old_bin_dirs.iter().for_each(|bin_dir| symlink(&versions.old, bin_dir).unwrap());

    let control_file = way_back.data_dir().join("pgdata/global/pg_control");
    fs::rename(&control_file, control_file.with_extension("moved")).unwrap();
    let refused = finish(spawn(active, &["postgres", "upgrade", "--roll-back", "--yes"]));
    assert!(refused.code != Some(0) && major_of(active) == versions.to, "{refused:?}");
    wait_for_check(active, "a lost way back", |check| check.out.contains("pg_control"));
    fs::rename(control_file.with_extension("moved"), &control_file).unwrap();
    wait_for_check(active, "a way back", |check| !check.out.contains("pg_control"));

    assert_eq!(roll_back(&nodes)["is_rolled_back"], true);
    assert_equal_copies(&nodes, versions.from, &before, &shop);
    assert_eq!(written_rows(way_back), before);
    let kept = active.json(&["salvage", "list"]);
    let id = kept.to_string().split("\"id\":\"").nth(1).unwrap().split('"').next().unwrap().to_owned();
    let counted = active
        .command(&["salvage", "shell", &id])
        .args(["--", "-d", "app", "-Atc", "select count(*) from written"])
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&counted.stdout).trim(),
        (before.len() + later.len()).to_string(),
        "{counted:?}"
    );

    // The cluster can be upgraded again.
    assert_eq!(versions.upgrade(active, &["--no-way-back"])["current_copies"], 3);
    assert_equal_copies(&nodes, versions.to, &before, &shop);
}

#[test]
#[ignore = "full"]
fn loss_of_a_second_data_node_blocks_commits_until_the_upgrade_is_finished() {
    let Some(versions) = Versions::up_to(18, "loss_of_a_second_data_node_blocks_commits") else { return };
    let _slot = acquire_test_slot();
    let mut nodes = start_shop(&versions, 144);
    nodes[0].json(&["options", "set", "degrade_after=5s"]);
    let active = find_active(&nodes);
    let shop = shop_digest(&nodes[active]);
    let way_back = way_back_in(&nodes, &versions.upgrade(&nodes[0], &[]));
    let acknowledged = Writer::start(&nodes[0], &[]).stop().rows;

    // The standby takes over, and must not start to commit alone.
    nodes[active].kill();
    let survivor = &nodes[3 - active - way_back];
    wait_for_true("a promotion", TIMEOUT, || survivor.sql("select pg_is_in_recovery()") == "f");
    let mut insert = Command::new("psql");
    insert.args(["-X", "-U", "postgres", "-d", "app", "-c", "insert into written default values", "-h"]);
    let mut insert =
        insert.arg(survivor.data_dir().join("sock")).args(["-p", &survivor.ports[2].to_string()]).spawn().unwrap();
    wait_for_true("a commit that has waited for longer than degrade_after", TIMEOUT, || {
        let waiting = "wait_event = 'SyncRep' and query ~ 'written' and query_start < now() - interval '12s'";
        assert!(insert.try_wait().unwrap().is_none(), "a commit was acknowledged with one copy");
        survivor.sql(&format!("select count(*) from pg_stat_activity where {waiting}")) == "1"
    });
    wait_for_check(survivor, "the advice to finish", |check| check.out.contains("upgrade --finish"));

    finish(spawn(survivor, &["postgres", "upgrade", "--finish", "--yes", "--json"])).json();
    insert.wait().unwrap();
    assert_equal_copies(without(&nodes, active), versions.to, &acknowledged, &shop);
}

#[test]
#[ignore = "full"]
fn recovery_on_the_way_back_says_that_it_rolls_back() {
    let Some(versions) = Versions::up_to(18, "recovery_on_the_way_back_says_that_it_rolls_back") else { return };
    let _slot = acquire_test_slot();
    let mut nodes = start_shop(&versions, 145);
    let shop = shop_digest(&nodes[find_active(&nodes)]);
    let before = Writer::start(&nodes[0], &[]).stop().rows;
    let way_back = way_back_in(&nodes, &versions.upgrade(&nodes[0], &[]));
    Writer::start(&nodes[0], &[]).stop();

    nodes.swap(0, way_back);
    let [survivor, first, second] = &mut nodes;
    first.kill();
    second.kill();
    wait_until(TIMEOUT, || {
        let preview = survivor.hasup(&["recover"]);
        require!(format!("{}{}", preview.out, preview.err).contains("This rolls back the upgrade"), "{preview:?}")
    });
    survivor.json(&["recover", "--off", &format!("{},{}", first.name, second.name)]);
    assert_equal_copies([&*survivor], versions.from, &before, &shop);

    // A node of the new version has writes that the cluster lacks, and so waits for the operator.
    first.run();
    wait_until(TIMEOUT, || {
        let rejoined = first.hasup(&["rejoin"]);
        require!(rejoined.code == Some(0), "{rejoined:?}")
    });
    wait_for_true("a standby", TIMEOUT, || {
        survivor.sql("select count(*) from pg_stat_replication where state = 'streaming' and application_name <> 'pg_basebackup'") == "1"
    });
    assert_equal_copies([&*survivor, &*first], versions.from, &before, &shop);
}

#[test]
#[ignore = "full"]
fn two_data_nodes_with_a_witness_both_convert() {
    let Some(versions) = Versions::up_to(18, "two_data_nodes_with_a_witness_both_convert") else { return };
    let _slot = acquire_test_slot();
    let [mut one, mut two, mut witness] = TestNode::three_in_subnet(146);
    versions.install_on(&one);
    versions.install_on(&two);
    let started = one.start(&LONG_LEASE);
    two.join(&one, started["join_token"].as_str().unwrap());
    witness.join_with(&one, started["join_token"].as_str().unwrap(), &["--witness"]);
    create_shop(&one);
    wait_for_check(&one, "a healthy cluster", |check| check.code == Some(0));
    let shop = shop_digest(&one);

    witness.hasup(&["postgres", "upgrade", "18", "--yes"]).assert_fails(3, &["--no-way-back"]);
    let writer = Writer::start(&one, &[]);
    assert_eq!(versions.upgrade(&witness, &["--no-way-back"])["current_copies"], 2);
    assert_eq!(one.sql("select count(*) from pg_stat_replication where sync_state = 'quorum'"), "1");
    assert_equal_copies([&one, &two], versions.to, &writer.stop().rows, &shop);
    wait_for_check(&one, "a healthy cluster", |check| check.code == Some(0));
}

#[test]
#[ignore = "full"]
fn adopted_single_node_keeps_its_tablespace_its_wal_directory_and_its_files() {
    let Some(versions) = Versions::up_to(18, "adopted_single_node_keeps_its_tablespace") else { return };
    let _slot = acquire_test_slot();
    let mut node = TestNode::new(147);
    versions.install_on(&node);
    let theirs = postgres_dir();
    let place = |name: &str| theirs.path().join(name).display().to_string();
    let [pgdata, wal, space] = ["theirs", "wal", "space"].map(place);
    run_as_postgres(&versions.old.join("initdb"), &["-D", &pgdata, "-X", &wal, "-E", "UTF8", "--locale=C"]);
    run_as_postgres(Path::new("/bin/mkdir"), &[&space]);
    run_as_postgres(Path::new("/bin/sh"), &["-c", &format!("echo 'work_mem = 9MB' >> {pgdata}/postgresql.conf")]);

    node.start(&[&["--adopt", &pgdata], &LONG_LEASE[..]].concat());
    node.sql("create role app");
    node.sql("create database app owner app");
    create_shop(&node);
    node.sql(&format!("create tablespace fast location '{space}'"));
    node.sql_in("shop", "alter table orders set tablespace fast");
    let shop = shop_digest(&node);

    versions.upgrade(&node, &["--no-way-back"]);
    node.stop();
    node.run();
    assert_equal_copies([&node], versions.to, &BTreeSet::new(), &shop);
    versions.assert_undamaged(&node);
    let location =
        "select pg_tablespace_location(oid), current_setting('work_mem') from pg_tablespace where spcname = 'fast'";
    assert_eq!(node.sql(location), format!("{space}|9MB"));
    assert_eq!(fs::read_link(format!("{pgdata}/pg_wal")).unwrap(), Path::new(&wal));
    wait_for_true("no files of the former version", TIMEOUT, || fs::read_dir(&space).unwrap().count() == 1);
}

#[test]
#[ignore = "extended"]
fn upgrade_is_refused_beside_0_23_0() {
    let old = match subnet_skip_reason().map_or_else(|| earlier_release("0.23.0"), Err) {
        Ok(old) => old,
        Err(why) => return skip("upgrade_is_refused_beside_0_23_0", &why),
    };
    let _slot = acquire_test_slot();
    let mut nodes = start_cluster_with_binary(&old, 148, &LONG_LEASE);
    restart_with_binary(&mut nodes[0], hasup_binary(), env!("CARGO_PKG_VERSION"));
    nodes[0].hasup(&["postgres", "upgrade", "19", "--yes"]).assert_fails(3, &["0.23.0"]);
}

// ---- Kills. ----

/// The steps at which a node is killed, each with the line that the source logs as it begins.
const STEPS: [&str; 6] = [
    "rehearsing the upgrade",
    "stopping PostgreSQL for the upgrade",
    "running pg_upgrade",
    "the database is converted",
    "putting the prepared database in place",
    "the prepared database is in place",
];

/// The part that a node has in an upgrade.
#[derive(Debug, Clone, Copy)]
enum Part {
    Source,
    Converted,
    WayBack,
}

/// Kills the node with `part` at each step of an upgrade, and at last during `--finish`. Once it has returned, the cluster
/// must serve one version with every acknowledged row.
fn kill_at_each_step(part: Part, subnet: u8) {
    let Some(versions) = Versions::up_to(18, &format!("kill of the {part:?} node")) else { return };
    let _slot = acquire_test_slot();
    let mut nodes = start_shop(&versions, subnet);
    let shop = shop_digest(&nodes[find_active(&nodes)]);
    let mut outcomes = Vec::new();

    for step in STEPS {
        let source = find_active(&nodes);
        let writer = Writer::start(&nodes[source], &[]);
        let logged = nodes[source].log().len();

        // The client dies as well.
        let to = versions.to.to_string();
        let mut client = spawn(&nodes[source], &[&["postgres", "upgrade", &to], &UPGRADE_FLAGS[..]].concat());
        wait_for_log(&nodes[source], logged, STEPS[0]);
        let way_back = way_back_in(&nodes, &state(&nodes[source]));
        client.kill().unwrap();
        client.wait().unwrap();

        let victim = match part {
            Part::Source => source,
            Part::Converted => 3 - source - way_back,
            Part::WayBack => way_back,
        };
        wait_for_log(&nodes[source], logged, step);
        nodes[victim].kill();
        let observer = (victim + 1) % 3;
        wait_until(TIMEOUT, || {
            let state = state(&nodes[observer]);
            require!(["aborted", "promoting", "done"].iter().any(|phase| state["phase"] == *phase), "{state}")
        });

        nodes[victim].run();
        let written = writer.stop();
        let is_upgraded = state(&nodes[observer])["phase"] != "aborted";
        outcomes.push(is_upgraded);
        if is_upgraded {
            wait_until(TIMEOUT, || {
                require!(state(&nodes[observer])["current_copies"] == 2, "{}", state(&nodes[observer]))
            });
            assert_equal_copies(without(&nodes, way_back), versions.to, &written.rows, &shop);
        }

        if is_upgraded && step == STEPS[STEPS.len() - 1] {
            let logged = nodes[way_back].log().len();
            let mut client = spawn(&nodes[observer], &["postgres", "upgrade", "--finish", "--yes"]);
            wait_for_log(&nodes[way_back], logged, "putting the prepared database in place");
            nodes[victim].kill();
            nodes[victim].run();
            wait_until_all_are_healthy(&nodes);
            client.kill().unwrap();
            client.wait().unwrap();
            assert_equal_copies(&nodes, versions.to, &written.rows, &shop);
        } else if is_upgraded {
            wait_until(TIMEOUT, || {
                let check = nodes[observer].hasup(&["status", "--json"]).json();
                require!(check["nodes"].as_array().unwrap().iter().all(|node| node["is_reachable"] == true), "{check}")
            });
            roll_back(&nodes);
        } else {
            wait_until_all_are_healthy(&nodes);
            assert_equal_copies(&nodes, versions.from, &written.rows, &shop);
        }
        wait_for_both_standbys(&nodes[find_active(&nodes)]);
    }
    println!("upgraded after each kill: {outcomes:?}");
    assert!(!outcomes[0] && outcomes[STEPS.len() - 1], "{outcomes:?}");
}

/// Waits until `node` logs `words` after the byte offset `from`. Some steps last only milliseconds, so it polls faster than
/// other waits.
fn wait_for_log(node: &TestNode, from: usize, words: &str) {
    let deadline = Instant::now() + TIMEOUT;
    while !node.log()[from..].contains(words) {
        assert!(Instant::now() < deadline, "{} does not log `{words}`: {}", node.name, &node.log()[from..]);
        thread::sleep(Duration::from_millis(3));
    }
}

#[test]
#[ignore = "full"]
fn source_may_die_at_each_step() {
    kill_at_each_step(Part::Source, 149);
}

#[test]
#[ignore = "full"]
fn converted_standby_may_die_at_each_step() {
    kill_at_each_step(Part::Converted, 150);
}

#[test]
#[ignore = "full"]
fn way_back_may_die_at_each_step() {
    kill_at_each_step(Part::WayBack, 151);
}
