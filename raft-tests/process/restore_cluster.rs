//! Tests of `hasup start --from`: a cluster returns on new machines, stays on hold, and survives kills and damaged
//! backups.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::unistd::User;
use raft_tests::http::HttpRequest;
use raft_tests::program::{NEEDS_IPV4, acquire_test_slot, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::backup::format_time;
use crate::backup_target_truth::wait_for_restorable_time;
use crate::consul::{get, put};
use crate::files::{declare_uploads, write_upload};
use crate::node::{TestNode, find_active, is_healthy_cluster, start_cluster, wait_for_check};
use crate::restore::finish;
use crate::services::RootProcess;

const TIMEOUT: Duration = Duration::from_secs(120);
/// An option with which the lease survives a busy machine.
pub(crate) const LONG_LEASE: [&str; 2] = ["--options", "check_ttl_multiplier=4"];
pub(crate) const ACCESS_RULE: &str = "hostssl app nobody 192.0.2.0/24 reject";
const HOLD_WARNING: &str = "--confirm-original-gone";
const TARGET_WARNING: &str = "with a new target";

pub(crate) fn skip_reason() -> Option<String> {
    let ipv6 = uses_ipv6().then(|| NEEDS_IPV4.to_owned());
    postgres_skip_reason().or(ipv6)
}

/// An empty directory target that belongs to the user of a node.
pub(crate) struct TestTarget {
    _parent: TempDir,
    pub(crate) path: String,
}

impl TestTarget {
    pub(crate) fn owned_by(user: &str) -> Self {
        let parent = tempfile::Builder::new().prefix("hasup-").tempdir_in("/tmp").unwrap();
        fs::set_permissions(parent.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let (path, user) = (parent.path().join("target"), User::from_name(user).unwrap().unwrap());
        fs::create_dir(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o750)).unwrap();
        chown(&path, Some(user.uid.as_raw()), Some(user.gid.as_raw())).unwrap();
        Self { _parent: parent, path: path.display().to_string() }
    }

    /// Returns the files whose path matches the pattern of `find -path`, sorted.
    fn files(&self, pattern: &str) -> Vec<PathBuf> {
        let found = Command::new("find").args([&self.path, "-type", "f", "-path", pattern]).output().unwrap();
        let mut files: Vec<_> = String::from_utf8(found.stdout).unwrap().lines().map(PathBuf::from).collect();
        files.sort();
        files
    }

    /// Returns the name, size and modification time of everything in the target.
    fn listing(&self) -> Vec<u8> {
        Command::new("find").args([&self.path, "-printf", "%p %s %T@\n"]).output().unwrap().stdout
    }
}

#[track_caller]
pub(crate) fn succeed(node: &TestNode, words: &[&str]) -> String {
    let ended = node.hasup(words);
    assert_eq!(ended.code, Some(0), "{words:?}: {ended:?}");
    ended.out
}

/// Returns the current time as `--at` accepts it, to the millisecond.
fn now() -> String {
    let printed = Command::new("date").args(["-u", "+%F %T.%3N UTC"]).output().unwrap().stdout;
    String::from_utf8(printed).unwrap().trim().to_owned()
}

fn flip_last_byte(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(path, bytes).unwrap();
}

fn warnings(node: &TestNode) -> String {
    node.json(&["status"])["cluster"]["warnings"].to_string()
}

#[track_caller]
fn wait_for_sql(node: &TestNode, database: &str, query: &str, expected: &str) {
    wait_until(TIMEOUT, || {
        let found = node.sql_in(database, query);
        require!(found == expected, "{query} on {}: {found}", node.name)
    });
}

fn key(node: &TestNode, name: &str, token: &str) -> (u16, String) {
    let response = get(node, &format!("kv/{name}?raw&token={token}"));
    (response.status, response.text())
}

fn enable_acls(node: &TestNode) -> String {
    let enabled = succeed(node, &["acl", "enable"]);
    let is_uuid = |word: &&str| word.len() == 36 && word.matches('-').count() == 4;
    enabled.split_whitespace().find(is_uuid).unwrap().to_owned()
}

#[test]
fn keys_tokens_and_options_return_without_postgres() {
    if let Some(why) = skip_reason() {
        return skip("keys_tokens_and_options_return_without_postgres", &why);
    }
    let _slot = acquire_test_slot();
    let mut original = TestNode::new(201);
    original.start(&["--no-postgres", "--options", "check_ttl_multiplier=4,role_changes_per_hour=9"]);
    original.hasup(&["restore", HOLD_WARNING]).assert_fails(3, &["not on hold"]);
    let target = TestTarget::owned_by("hasup");
    let mut restored = TestNode::new(202);
    restored.try_start(&["start", "--from", &target.path]).assert_fails(3, &["holds no backups"]);

    let token = enable_acls(&original);
    let write = |path: &str, body: &str| {
        let separator = if path.contains('?') { '&' } else { '?' };
        let response = put(&original, &format!("{path}{separator}token={token}"), body);
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response
    };
    let probed = TcpListener::bind("127.0.0.1:0").unwrap();
    let check = json!({"Name": "probe", "TCP": probed.local_addr().unwrap().to_string(), "Interval": "100ms"});
    write("agent/check/register", &check.to_string());
    for (name, behavior) in [("released", "release"), ("deleted", "delete")] {
        let session = write("session/create", &json!({"Behavior": behavior, "Checks": []}).to_string()).json();
        write(&format!("kv/{name}?acquire={}", session["ID"].as_str().unwrap()), "locked");
    }
    write("kv/color", "red");
    succeed(&original, &["backup", "enable", &target.path]);
    succeed(&original, &["backup", "now"]);
    let earlier = now();
    write("kv/color", "green");
    succeed(&original, &["backup", "now"]);
    let index = |node: &TestNode| get(node, &format!("kv/color?token={token}")).json()[0]["ModifyIndex"].clone();
    let (options, status, color_index) = (original.json(&["options"]), original.json(&["status"]), index(&original));
    original.kill();
    probed.set_nonblocking(true).unwrap();
    while probed.accept().is_ok() {}

    let too_early = restored.try_start(&["start", "--from", &target.path, "--at", "1 hour ago"]);
    too_early.assert_fails(3, &["before the oldest backup", "Nothing was changed"]);
    assert!(!restored.data_dir().exists());
    let untouched = target.listing();
    restored.name.clone_from(&original.name);
    let started = restored.start(&["--from", &target.path]);
    assert_eq!(started["restored"]["origin"]["cluster_id"], status["cluster"]["id"]);
    assert_ne!(restored.json(&["status"])["cluster"]["id"], status["cluster"]["id"]);
    assert_eq!(key(&restored, "color", &token), (200, "green".to_owned()));
    assert_eq!(key(&restored, "color", "").0, 403, "ACLs are enforced from the start");
    assert_eq!((restored.json(&["options"]), index(&restored)), (options, color_index));
    assert_eq!(get(&restored, &format!("kv/released?token={token}")).json()[0]["Session"], Value::Null);
    assert_eq!(key(&restored, "deleted", &token).0, 404);
    assert_eq!(get(&restored, &format!("session/list?token={token}")).json(), json!([]));

    // Neither a restart nor the same command restores again.
    put(&restored, &format!("kv/color?token={token}"), "blue");
    restored.kill();
    restored.try_start(&["start", "--from", &target.path]).assert_fails(3, &["already holds a node"]);
    restored.run();
    wait_for_check(&restored, "the hold", |it| it.code == Some(1) && it.out.contains(HOLD_WARNING));
    assert_eq!(key(&restored, "color", &token).1, "blue");

    // The newest backups are damaged, so the state of the earlier time is found both ways.
    let mut other = TestNode::new(203);
    other.start(&["--from", &target.path, "--at", &earlier]);
    assert_eq!(key(&other, "color", &token).1, "red");
    assert_eq!(target.listing(), untouched);
    let objects = target.files("*/keys/*");
    flip_last_byte(objects.last().unwrap());
    let mut other = TestNode::new(204);
    other.start(&["--from", &target.path]);
    assert!(other.log().contains("its checksum is wrong"), "{}", other.log());
    objects[..objects.len() - 1].iter().for_each(|path| flip_last_byte(path));
    TestNode::new(205).try_start(&["start", "--from", &target.path]).assert_fails(3, &["every backup of the keys"]);

    assert!(probed.accept().is_err(), "a check ran during the hold");
    succeed(&restored, &["restore", HOLD_WARNING]);
    wait_until(TIMEOUT, || probed.accept().map_err(|error| format!("the check does not run: {error}")));
    wait_for_check(&restored, "no hold", |it| !it.out.contains(HOLD_WARNING) && it.out.contains(TARGET_WARNING));
    assert_ne!(restored.hasup(&["backup", "enable", &target.path]).code, Some(0), "it is the original's");
    let second = TestTarget::owned_by("hasup");
    succeed(&restored, &["backup", "enable", &second.path]);
    wait_for_check(&restored, "a target", |it| !it.out.contains(TARGET_WARNING));
}

#[test]
#[ignore = "full"]
fn changed_key_is_backed_up_by_itself_and_a_failure_is_reported() {
    if let Some(why) = skip_reason() {
        return skip("changed_key_is_backed_up_by_itself_and_a_failure_is_reported", &why);
    }
    let _slot = acquire_test_slot();
    let mut original = TestNode::new(206);
    original.start(&[&["--no-postgres"][..], &LONG_LEASE].concat());
    let target = TestTarget::owned_by("hasup");
    succeed(&original, &["backup", "enable", &target.path]);
    succeed(&original, &["backup", "now"]);
    let set_mode = |mode| fs::set_permissions(Path::new(&target.path).join("keys"), fs::Permissions::from_mode(mode));
    set_mode(0o550).unwrap();
    put(&original, "kv/late", "change");
    let is_reported = || warnings(&original).contains("keys and settings are not backed up");
    wait_until(TIMEOUT, || require!(is_reported(), "{}", warnings(&original)));
    set_mode(0o750).unwrap();
    wait_until(TIMEOUT, || require!(!is_reported(), "{}", warnings(&original)));
    original.kill();
    let mut restored = TestNode::new(207);
    restored.start(&["--from", &target.path]);
    assert_eq!(key(&restored, "late", "").1, "change");
}

/// Creates the table `feed` on both servers, and subscribes `subscriber` to it twice, once disabled.
fn subscribe(subscriber: &TestNode, publisher: &TestNode) {
    publisher.sql("create role reader replication login password 'p'");
    publisher.sql("create table feed (id int primary key); grant select on feed to reader");
    publisher.sql("create publication feed for table feed");
    subscriber.sql_in("app", "create table feed (id int primary key)");
    let source = format!(
        "host={} port={} user=reader password=p dbname=postgres sslcert=/dev/null/none",
        publisher.host, publisher.ports[2]
    );
    for (name, options) in [("\"Feed 1\"", "slot_name = feed1"), ("idle", "enabled = false")] {
        let create = format!("create subscription {name} connection '{source}' publication feed with ({options})");
        subscriber.sql_in("app", &create);
    }
    publisher.sql("insert into feed values (1)");
    wait_for_sql(subscriber, "app", "select count(*) from feed", "1");
}

/// Points `--declared-dir` of `node` at its own directory.
fn declared_dir(node: &TestNode) -> [String; 2] {
    ["--declared-dir".to_owned(), node.folder.path().display().to_string()]
}

#[test]
#[ignore = "full"]
fn lost_cluster_returns_and_stays_on_hold_through_joins_restarts_and_failovers() {
    if let Some(why) = skip_reason() {
        return skip("lost_cluster_returns_and_stays_on_hold_through_joins_restarts_and_failovers", &why);
    }
    let _slot = acquire_test_slot();
    let mut publisher = TestNode::new(166);
    publisher.start(&LONG_LEASE);
    succeed(&publisher, &["postgres", "set", "wal_level=logical"]);
    publisher.stop();
    publisher.run();
    find_active(&[&publisher]);
    let original = start_cluster(167, &LONG_LEASE);
    let (target, outside) = (TestTarget::owned_by("postgres"), TestTarget::owned_by("postgres"));
    let archive = format!("touch {}/archived-%f", outside.path);
    let first = &original[0];
    succeed(first, &["postgres", "set", "work_mem=9MB", "max_connections=123", &format!("archive_command={archive}")]);
    succeed(first, &["postgres", "access", "add", ACCESS_RULE]);
    subscribe(first, &publisher);
    first.sql_in("app", "create table orders as select 1 as id");
    succeed(first, &["backup", "enable", &target.path]);
    succeed(first, &["backup", "now"]);
    let earlier = now();
    first.sql_in("app", "insert into orders values (2)");
    put(first, "kv/color", "green");
    succeed(first, &["backup", "now"]);
    let password = fs::read_to_string(first.data_dir().join("postgres/app.password")).unwrap();
    drop(original);
    outside.files("*").iter().for_each(|path| fs::remove_file(path).unwrap());
    publisher.sql("insert into feed values (2)");
    let untouched = target.listing();

    let mut drill = TestNode::new(174);
    drill.start(&["--from", &target.path, "--at", &earlier]);
    assert_eq!((drill.sql_in("app", "select max(id) from orders"), key(&drill, "color", "").0), ("1".to_owned(), 404));
    drop(drill);

    let mut nodes = [175, 176, 177].map(TestNode::new);
    let [one, two, three] = &mut nodes;
    let run = |what: &str| {
        format!("command = [\"/bin/sh\", \"-c\", \"touch {}/{what}\"]\nuser = \"postgres\"\n", outside.path)
    };
    let service = |runs: &str| {
        let command = run(&format!("{runs}; exec sleep 1000"));
        format!("[[service]]\nname = \"{runs}\"\nruns = \"{runs}\"\n{command}")
    };
    let hook = format!("[[hook]]\nname = \"hook\"\non = \"active\"\n{}", run("hook"));
    let declared = [service("everywhere"), service("active"), service("standby"), hook].concat();
    fs::write(one.folder.path().join("declared.toml"), &declared).unwrap();
    let [flag, dir] = declared_dir(one);
    one.start(&["--from", &target.path, &flag, &dir]);
    // Only a token that root has made vouches for the declarations.
    let token = one.json(&["token", "create", &flag, &dir]);
    assert_eq!(one.sql("select current_setting('work_mem'), current_setting('max_connections')"), "9MB|123");
    assert_eq!(one.sql("select count(*) from pg_hba_file_rules where address = '192.0.2.0'"), "1");
    for node in [two, three] {
        let [flag, dir] = declared_dir(node);
        node.join_with(one, token["join_token"].as_str().unwrap(), &[&flag, &dir]);
        let pulled = node.folder.path().join("declared.toml");
        wait_until(TIMEOUT, || require!(pulled.exists(), "{} has no declarations", node.name));
    }
    // `hasup root` starts while the daemon cannot tell it about the hold.
    nodes[2].stop();
    let _roots = nodes.each_ref().map(RootProcess::start);
    nodes[2].run();
    nodes[0].wait_for_status("a whole cluster", is_healthy_cluster);
    nodes[0].kill();
    let active = 1 + find_active(&nodes[1..]);
    nodes[0].run();
    let active = &nodes[active];
    active.wait_for_status("a whole cluster", is_healthy_cluster);
    assert_eq!(active.sql_in("app", "select count(*) from orders"), "2");
    assert_eq!(key(active, "color", "").1, "green");
    let segment = active.sql("select pg_walfile_name(pg_switch_wal())");
    wait_for_sql(active, "postgres", &format!("select last_archived_wal >= '{segment}' from pg_stat_archiver"), "t");
    assert_eq!(outside.files("*"), [] as [PathBuf; 0], "something ran during the hold");
    assert_eq!(active.sql_in("app", "select count(*) from feed"), "1");
    assert!(nodes.iter().all(|node| succeed(node, &["status"]).contains(HOLD_WARNING)));

    wait_for_check(active, "the password", |it| it.out.contains("does not accept the password"));
    fs::write(active.data_dir().join("postgres/app.password"), password).unwrap();
    let check = wait_for_check(&nodes[0], "a warning", |it| it.code == Some(1) && !it.out.contains("password"));
    assert!(check.out.contains(HOLD_WARNING) && !check.out.contains("service "), "{check:?}");

    succeed(&nodes[0], &["restore", HOLD_WARNING]);
    wait_for_sql(active, "app", "select count(*) from feed", "2");
    assert_eq!(active.sql("select subname from pg_subscription where subenabled"), "Feed 1");
    wait_for_sql(active, "postgres", "show archive_command", &archive);
    for name in ["everywhere", "active", "standby", "hook"] {
        wait_until(TIMEOUT, || require!(Path::new(&outside.path).join(name).exists(), "{name} has not run"));
    }
    assert_eq!(target.listing(), untouched);
}

#[test]
#[ignore = "full"]
fn declarations_and_files_return_with_the_recovery_key() {
    if let Some(why) = skip_reason() {
        return skip("declarations_and_files_return_with_the_recovery_key", &why);
    }
    let _slot = acquire_test_slot();
    let mut original = TestNode::new(178);
    original.start(&[&["--no-postgres"][..], &LONG_LEASE].concat());
    declare_uploads(&original);
    write_upload(&original, "invoice");
    let root = RootProcess::start(&original);
    let [uploads, seen] = ["uploads", "seen"].map(|name| original.folder.path().join(name));
    let has_started = || require!(seen.join("found").exists(), "the service has not started");
    wait_until(TIMEOUT, has_started);
    let (target, [flag, dir]) = (TestTarget::owned_by("hasup"), declared_dir(&original));
    succeed(&original, &["backup", "enable", &target.path, &flag, &dir]);
    succeed(&original, &["backup", "now"]);
    let recovery_key = succeed(&original, &["backup", "key", &flag, &dir]);
    fs::write(original.folder.path().join("root.key"), "6b".repeat(32)).unwrap();
    let wrong_key = succeed(&original, &["backup", "key", &flag, &dir]);
    original.kill();
    drop(root);
    fs::remove_dir_all(&uploads).unwrap();
    fs::read_dir(&seen).unwrap().for_each(|entry| fs::remove_file(entry.unwrap().path()).unwrap());

    let restored = &mut TestNode::new(179);
    let ([flag, dir], file) = (declared_dir(restored), restored.folder.path().join("recovery.key"));
    let start = ["start", "--from", &target.path, "--recovery-key-file", file.to_str().unwrap(), &flag, &dir];
    fs::write(&file, wrong_key).unwrap();
    restored.try_start(&start).assert_fails(3, &["wrong recovery key", "Nothing was changed"]);
    assert!(!restored.data_dir().exists());
    fs::write(&file, recovery_key).unwrap();
    assert!(restored.start(&start[1..])["restored"]["origin"]["files_at_ms"].is_u64());
    assert_eq!(fs::read_to_string(uploads.join("invoice")).unwrap(), "invoice");
    let _root = RootProcess::start(restored);
    restored.wait_for_status("mirroring", |status| status["files"][0]["files"] == 1);
    assert_eq!(fs::read_dir(&seen).unwrap().count(), 0, "a service or on_change ran during the hold");
    succeed(restored, &["restore", HOLD_WARNING]);
    wait_until(TIMEOUT, has_started);
}

/// Starts a node with a database, and backs it up. The last row and key are only in the archive and the newest backup.
fn back_up_one_node(number: u8, target: &TestTarget) {
    let mut original = TestNode::new(number);
    original.start(&LONG_LEASE);
    original.sql_in("app", "create table orders as select generate_series(1, 200000) as id");
    succeed(&original, &["backup", "enable", &target.path]);
    put(&original, "kv/color", "green");
    succeed(&original, &["backup", "now"]);
    original.sql_in("app", "insert into orders select generate_series(200001, 400000)");
    let segment = original.sql("select pg_walfile_name(pg_switch_wal())");
    wait_until(TIMEOUT, || {
        let catalog = fs::metadata(Path::new(&target.path).join("database.json")).unwrap().modified().unwrap();
        // pgBackRest writes a segment under a temporary name first.
        let files = target.files(&format!("*/{segment}-*"));
        let complete = files.iter().find(|path| path.extension().is_none_or(|extension| extension != "tmp"));
        let archived = complete.map(|path| path.metadata().unwrap());
        require!(archived.is_some_and(|it| it.modified().unwrap() < catalog), "{segment} is not archived")
    });
    original.stop();
}

#[test]
#[ignore = "full"]
fn restore_can_be_killed_in_every_step_and_never_serves_half_of_it() {
    if let Some(why) = skip_reason() {
        return skip("restore_can_be_killed_in_every_step_and_never_serves_half_of_it", &why);
    }
    let _slot = acquire_test_slot();
    let target = TestTarget::owned_by("postgres");
    back_up_one_node(186, &target);
    let mut node = TestNode::new(187);
    let from = ["start", "--from", &target.path];
    let exists = |name: &'static str| move |node: &TestNode| node.data_dir().join(name).exists();
    let logged = |text: &'static str| move |node: &TestNode| node.log().contains(text);
    let steps: [&dyn Fn(&TestNode) -> bool; 6] = [
        &logged("% of the backup restored"),
        &logged("% of the archive replayed"),
        &exists("restore-from/single-user.sql"),
        &exists("restore-from/complete.json"),
        &exists("identity.json"),
        &exists("postgres/cluster.conf"),
    ];
    for (number, is_reached) in steps.into_iter().enumerate() {
        let mut child = node.spawn(&from);
        while !is_reached(&node) {
            assert!(child.try_wait().unwrap().is_none(), "step {number}: {}", node.log());
            if let Ok(response) = HttpRequest::new(&format!("{}:8500", node.host), "GET /v1/kv/color?raw").send() {
                assert_ne!(response.status, 404, "an empty store was served");
            }
        }
        child.kill().unwrap();
        child.wait().unwrap();
        // The work directory is deleted just after the node is complete.
        let is_complete = exists("identity.json")(&node) && !exists("begin.json")(&node);
        if exists("restore-from")(&node) && !is_complete {
            node.try_start(&["start"]).assert_fails(3, &["`hasup start --from` did not finish"]);
        }
        if number == 0 {
            node.hasup(&["run"]).assert_fails(3, &["there is no hasup node"]);
        }
    }
    match node.data_dir().join("begin.json").exists() {
        true => drop(node.start(&from[1..])),
        false => node.run(),
    }
    find_active(&[&node]);
    assert_eq!(node.sql_in("app", "select count(*) from orders"), "400000");
    assert_eq!(key(&node, "color", "").1, "green");
    assert!(warnings(&node).contains(HOLD_WARNING) && !node.data_dir().join("restore-from").exists());
}

#[test]
#[ignore = "full"]
fn drill_replays_new_tablespaces_and_prepared_transactions_without_touching_the_original() {
    let name = "drill_replays_new_tablespaces_and_prepared_transactions_without_touching_the_original";
    if let Some(why) = skip_reason() {
        return skip(name, &why);
    }
    let _slot = acquire_test_slot();
    let [target, kept, dropped] = ["postgres"; 3].map(TestTarget::owned_by);
    let [mut original, mut drill] = [65, 66].map(TestNode::new);
    original.start(&LONG_LEASE);
    succeed(&original, &["backup", "enable", &target.path, "--wal-within", "2s"]);
    succeed(&original, &["postgres", "set", "max_prepared_transactions=10"]);
    original.stop();
    original.run();
    find_active(&[&original]);
    original.sql("create table plain (n int)");
    original.sql("begin; insert into plain values (1); prepare transaction 'pending'");
    original.sql(&format!("create tablespace dropped location '{}'", dropped.path));
    original.sql("drop tablespace dropped");
    original.sql(&format!("create tablespace kept location '{}'", kept.path));
    original.sql("create table rows (n int) tablespace kept; insert into rows values (1)");
    let at = now();
    original.sql("insert into rows select generate_series(2, 40)");
    crate::backup::wait_until_restorable(&original, crate::backup::now_ms());
    original.stop();

    let before = kept.listing();
    drill.start(&["--from", &target.path, "--at", &at]);
    assert_eq!(drill.sql("select count(*), (select gid from pg_prepared_xacts) from rows"), "1|pending");
    assert_eq!(kept.listing(), before);
    // The engine refuses a database with a stray link or directory in `pg_tblspc`.
    succeed(&drill, &["backup", "enable", &TestTarget::owned_by("postgres").path]);
}

#[test]
#[ignore = "full"]
fn damaged_or_unsuitable_backup_starts_no_cluster() {
    if let Some(why) = skip_reason() {
        return skip("damaged_or_unsuitable_backup_starts_no_cluster", &why);
    }
    let _slot = acquire_test_slot();
    let target = TestTarget::owned_by("postgres");
    back_up_one_node(188, &target);
    let mut node = TestNode::new(189);
    let start = |more: &[&str]| node.try_start(&[&["start", "--from", &target.path], more].concat());
    start(&["--at", "2999-01-01 00:00"]).assert_fails(2, &["future"]);
    start(&["--at", "1 hour ago"]).assert_fails(3, &["before the oldest backup"]);
    start(&["--no-postgres", "--user", "postgres"]).assert_fails(3, &["with PostgreSQL"]);
    start(&["--postgres-data-dir", &target.path]).assert_fails(3, &["is not empty"]);
    let path = Path::new(&target.path).join("database.json");
    let intact = fs::read(&path).unwrap();
    let catalog: Value = serde_json::from_slice(&intact).unwrap();
    let (mut other_major, mut huge) = (catalog.clone(), catalog);
    other_major["postgres_major"] = json!(99);
    huge["backups"].as_array_mut().unwrap().iter_mut().for_each(|it| it["database_bytes"] = json!(1u64 << 60));
    for (text, problem) in [(other_major, "postgresql-99"), (huge, "Make room")] {
        fs::write(&path, text.to_string()).unwrap();
        start(&[]).assert_fails(3, &[problem, "Nothing was changed"]);
    }
    fs::write(&path, intact).unwrap();
    assert!(!node.data_dir().exists());

    let segments = target.files("*/archive/*/????????????????????????-*");
    let (segment, aside) = (&segments[segments.len() - 2], Path::new(&target.path).join("aside"));
    fs::rename(segment, &aside).unwrap();
    start(&[]).assert_fails(1, &["is missing from the target", "--accept-damaged-wal", "no cluster was started"]);
    fs::rename(&aside, segment).unwrap();
    let bundle = target.files("*/backup/*/bundle/*").swap_remove(0);
    for (file, problem) in [(segment.clone(), "is damaged in the target"), (bundle, "damaged or incomplete")] {
        let intact = fs::read(&file).unwrap();
        fs::write(&file, vec![0x55; intact.len()]).unwrap();
        start(&[]).assert_fails(1, &[problem, "no cluster was started"]);
        fs::write(&file, intact).unwrap();
    }
    node.start(&["--from", &target.path]);
    assert_eq!(node.sql_in("app", "select count(*) from orders"), "400000");
}

/// A running node with two backups that matter, of which the newer one has lost its manifest.
struct DamagedHistory {
    node: TestNode,
    target: TestTarget,
    /// The label of the damaged backup, which has the rows 1 to 3 and the color green.
    damaged: String,
    /// The LSN between the rows 2 and 3. The restore point `two` is there too. The color is red.
    lsn: String,
    /// The archived segment with row 3, and the one before it.
    segments: [PathBuf; 2],
}

impl DamagedHistory {
    const ROWS: &str = "select string_agg(n::text, ',' order by n) from t";

    fn create(number: u8) -> Self {
        let (mut node, target) = (TestNode::new(number), TestTarget::owned_by("postgres"));
        node.start(&LONG_LEASE);
        node.sql_in("app", "create table t as select 1 as n");
        put(&node, "kv/color", "red");
        succeed(&node, &["backup", "enable", &target.path]);
        node.sql_in("app", "insert into t values (2)");
        node.sql("select pg_create_restore_point('two')");
        let lsn = node.sql("select pg_current_wal_insert_lsn()");
        node.sql("select pg_switch_wal()");
        let name =
            node.sql_in("app", "insert into t values (3) returning pg_walfile_name(pg_current_wal_insert_lsn())");
        put(&node, "kv/color", "green");
        succeed(&node, &["backup", "now"]);
        let all = target.files("*/archive/*/????????????????????????-*");
        let index = all.iter().position(|path| path.to_str().unwrap().contains(&name[..24])).unwrap();
        let backup = target.files("*/backup.manifest").iter().map(|it| it.parent().unwrap().to_owned()).max().unwrap();
        for name in ["backup.manifest", "backup.manifest.copy"] {
            fs::remove_file(backup.join(name)).unwrap();
        }
        let damaged = backup.file_name().unwrap().to_str().unwrap().to_owned();
        Self { node, target, damaged, lsn, segments: [all[index].clone(), all[index - 1].clone()] }
    }

    /// Replaces the segment with row 3 by one that only its checksum gives away.
    fn damage_wal(&self) {
        fs::write(&self.segments[0], fs::read(&self.segments[1]).unwrap()).unwrap();
    }
}

#[test]
#[ignore = "extended"]
fn lost_cluster_returns_from_an_older_backup_and_stops_at_damaged_wal_only_if_told_to() {
    if let Some(why) = skip_reason() {
        return skip("lost_cluster_returns_from_an_older_backup_and_stops_at_damaged_wal_only_if_told_to", &why);
    }
    let _slot = acquire_test_slot();
    let mut history = DamagedHistory::create(208);
    history.node.kill();
    history.damage_wal();
    let (mut node, from) = (TestNode::new(209), &history.target.path);
    node.try_start(&["start", "--from", from]).assert_fails(1, &["is damaged in the target", "--accept-damaged-wal"]);
    node.start(&["--from", from, "--accept-damaged-wal"]);
    assert!(["The older backup", "are lost"].iter().all(|text| node.log().contains(text)), "{}", node.log());
    assert_eq!(node.sql_in("app", DamagedHistory::ROWS), "1,2");
    assert_eq!(key(&node, "color", "").1, "red");
}

#[test]
#[ignore = "full"]
fn every_kind_of_restore_falls_back_and_stops_at_an_lsn_or_a_restore_point() {
    if let Some(why) = skip_reason() {
        return skip("every_kind_of_restore_falls_back_and_stops_at_an_lsn_or_a_restore_point", &why);
    }
    let _slot = acquire_test_slot();
    let history = DamagedHistory::create(210);
    let DamagedHistory { node, target, damaged, lsn, segments } = &history;
    let shell = |flags: &[&str]| {
        let mut command = node.command(&[&["restore", "--shell"], flags].concat());
        command.args(["--", "-Atc", DamagedHistory::ROWS]);
        finish(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    };
    // Otherwise the cluster repairs the target as soon as a restore has met the damage.
    let end = format_time(wait_for_restorable_time(node));
    succeed(node, &["backup", "disable"]);
    let latest = shell(&["--at", &end]);
    assert!(latest.out.trim() == "1,2,3" && latest.err.contains("The older backup"), "{latest:?}");
    shell(&["--at", &end, "--backup", damaged]).assert_fails(1, &["damaged or incomplete"]);
    shell(&["--at", &end, "--backup", "other"]).assert_fails(3, &["no database backup `other`", damaged]);
    shell(&["--restore-point", "absent"]).assert_fails(1, &["no restore point `absent`"]);
    let table = node.hasup(&["restore", "--restore-point", "two", "--database", "app", "--table", "t"]);
    assert!(table.out.contains("2 rows into the table public.t_20") && table.err.contains("older backup"), "{table:?}");

    let intact = fs::read(&segments[0]).unwrap();
    history.damage_wal();
    shell(&["--at", &end]).assert_fails(1, &["is damaged in the target"]);
    let before_damage = shell(&["--lsn", lsn]);
    assert_eq!(before_damage.out.trim(), "1,2", "{before_damage:?}");
    fs::write(&segments[0], intact).unwrap();

    let mut drill = TestNode::new(211);
    drill.start(&["--from", &target.path, "--lsn", lsn]);
    assert_eq!((drill.sql_in("app", DamagedHistory::ROWS), key(&drill, "color", "").1), ("1,2".into(), "red".into()));
    drop(drill);

    succeed(node, &["backup", "enable"]);
    succeed(node, &["restore", "--restore-point", "two", "--in-place", "--yes"]);
    wait_for_sql(node, "app", DamagedHistory::ROWS, "1,2");
}
