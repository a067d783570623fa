//! Tests that damage real files of a database: what PostgreSQL meets, `hasup postgres verify`, and the source of a copy.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use raft_tests::wait::wait_for_true;
use serde_json::Value;

use crate::access_rules::probe;
use crate::node::{
    TOLERANT_LEASE, TestNode, poll_delay, postgres_bin_dir, problem_with_code, run_as_postgres, start_cluster,
    wait_for_check, wait_until_all_are_healthy,
};

pub(crate) const PAGE_BYTES: u64 = 8192;

/// Creates `tables` of some twenty pages, and has all `nodes` write them to disk. The first node is active.
pub(crate) fn create_tables(nodes: &[TestNode], tables: &[&str]) {
    for table in tables {
        nodes[0].sql(&format!("create table {table} as select generate_series(1, 5000) n"));
    }
    nodes[0].sql("vacuum freeze");
    nodes[0].sql("checkpoint");

    let position = nodes[0].sql("select pg_current_wal_flush_lsn()");
    for standby in &nodes[1..] {
        let has_replayed = format!("select pg_last_wal_replay_lsn() >= '{position}'");
        standby.wait_for_status("the replay of the tables", |_| standby.sql(&has_replayed) == "t");
        standby.sql("checkpoint");
    }
}

fn path_of(node: &TestNode, table: &str) -> PathBuf {
    node.data_dir().join("pgdata").join(node.sql(&format!("select pg_relation_filepath('{table}')")))
}

pub(crate) fn open(node: &TestNode, table: &str) -> File {
    File::options().write(true).open(path_of(node, table)).unwrap()
}

pub(crate) fn corrupt(node: &TestNode, table: &str) {
    open(node, table).write_all_at(&[0xA5; 8], 5 * PAGE_BYTES + 4000).unwrap();
}

/// Returns whether PostgreSQL finds an invalid page in `table`. The error is caught, so the server log does not name it.
fn is_unreadable(node: &TestNode, table: &str) -> bool {
    let function = format!(
        "create or replace function is_unreadable() returns bool language plpgsql as $$ begin perform count(*) from {table}; \
         return false; exception when data_corrupted then return true; end $$"
    );
    node.sql(&function);
    node.sql("select is_unreadable()") == "t"
}

/// Waits until `node` reports its own damage with `words`, and returns the message.
#[track_caller]
fn wait_for_damage(node: &TestNode, words: &str) -> String {
    let message = |status: &Value| {
        let is_own = |problem: &&Value| problem["code"] == "data_damaged" && problem["subject"]["node"] == status["me"];
        let problem = status["problems"].as_array()?.iter().find(is_own)?;
        let message = problem["message"].as_str().filter(|_| status["me"] == node.name.as_str())?;
        (message.contains(words) && problem["severity"] == "critical").then(|| message.to_owned())
    };
    message(&node.wait_for_status(words, |status| message(status).is_some())).unwrap()
}

/// Runs a check, and returns its exit code and a line for each node: its result, and its damaged tables.
fn verify(node: &TestNode, more: &[&str]) -> (Option<i32>, Vec<String>) {
    let output = node.hasup(&[&["postgres", "verify", "--json"], more].concat());
    let line = |node: &Value| {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let damage = node["damage"].as_array().unwrap().iter();
        let damage: String = damage.map(|file| format!(", {} {}", text(&file["kind"]), text(&file["table"]))).collect();
        let reason = if node["result"] == "unchecked" { format!(", {}", text(&node["message"])) } else { damage };
        format!("{}{reason}", text(&node["result"]))
    };
    let checks: Value = serde_json::from_str(&output.out).unwrap_or_else(|_| panic!("{output:?}"));
    (output.code, checks["nodes"].as_array().unwrap().iter().map(line).collect())
}

#[test]
fn check_finds_each_kind_of_damage_and_no_copy_inherits_it() {
    if let Some(why) = postgres_skip_reason() {
        return skip("check_finds_each_kind_of_damage_and_no_copy_inherits_it", &why);
    }
    let _place = acquire_test_slot();
    let nodes = start_cluster(181, &TOLERANT_LEASE);
    let [one, two, three] = &nodes;
    create_tables(&nodes, &["corrupt", "short", "zeroed", "missing", "short_on_active"]);
    assert_eq!(verify(one, &["n181", "--status"]), (Some(4), vec!["unchecked, no check has run yet".to_owned()]));

    corrupt(two, "corrupt");
    open(two, "short").set_len(10 * PAGE_BYTES).unwrap();
    open(two, "zeroed").write_all_at(&[0; PAGE_BYTES as usize], 3 * PAGE_BYTES).unwrap();
    fs::remove_file(path_of(two, "missing")).unwrap();
    let damaged = "damaged, invalid_page public.corrupt, lost_page public.short, lost_page public.zeroed, \
                   missing_file public.missing";
    assert_eq!(verify(three, &[]), (Some(1), ["ok", damaged, "ok"].map(str::to_owned).into()));
    wait_for_damage(two, "Run `hasup nodes rebuild n182`");
    one.wait_for_status("the damage on n182", |status| problem_with_code(status, "data_damaged").is_some());
    three.wait_for_status("reads only on the healthy standby", |_| {
        [probe(two, "/replica"), probe(two, "/read-only"), probe(three, "/replica")] == [503, 503, 200]
    });
    one.hasup(&["nodes", "rebuild", "n183", "--from", "n182"]).assert_fails(3, &["n182 has damaged data"]);

    // Nothing has noticed this damage when the rebuild is requested.
    open(one, "short_on_active").set_len(10 * PAGE_BYTES).unwrap();
    one.hasup(&["nodes", "rebuild", "n183"]).assert_fails(3, &["n183 has the last healthy copy", "Nothing was done"]);
    wait_for_damage(one, "Run `hasup switchover --to n183`, and then `hasup nodes rebuild n181`");

    let rebuilt = one.hasup(&["nodes", "rebuild", "n182"]);
    let reason = "n183 was chosen as the source, as the active node n181 has damaged data";
    assert!(rebuilt.code == Some(0) && rebuilt.err.contains(reason), "{rebuilt:?}");
    one.wait_for_status("the reason in the history", |_| one.json(&["history"]).to_string().contains(reason));
    assert!(two.log().contains("copying the database from=\"n183\""), "{}", two.log());
    for table in ["corrupt", "short", "zeroed", "missing", "short_on_active"] {
        assert_eq!(two.sql(&format!("select count(*) from {table}")), "5000", "{table}");
    }
    one.sql("drop table short_on_active");
    wait_until_all_are_healthy(&nodes);
    assert_eq!(verify(one, &["n182"]), (Some(0), vec!["ok".to_owned()]));
}

#[test]
#[ignore = "full"]
fn failure_that_postgres_meets_is_reported_until_its_repair() {
    if let Some(why) = postgres_skip_reason() {
        return skip("failure_that_postgres_meets_is_reported_until_its_repair", &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = [TestNode::new(184)];
    nodes[0].start(&TOLERANT_LEASE);
    create_tables(&nodes, &["orders", "sound"]);
    let [node] = &mut nodes;

    // A client can write any line to the server log.
    let sound = node.sql("select pg_relation_filepath('sound')");
    node.sql(&format!("do $$ begin raise warning 'invalid page in block 5 of relation {sound}'; end $$"));
    corrupt(node, "orders");
    assert_eq!(node.stop(), Some(0));
    node.run();
    node.wait_for_status("the restart", |status| status["active_ready"] == true);
    assert!(problem_with_code(&node.json(&["status"]), "data_damaged").is_none());

    let log = node.data_dir().join("postgres/postgres.log");
    assert!(node.can_run("select count(*) from sound") && !node.can_run("select count(*) from orders"));
    let message = wait_for_damage(node, "is invalid (table public.orders of database postgres)");
    assert!(message.contains("`hasup restore`") && !message.contains("sound"), "{message}");

    // A crash resets PostgreSQL's statistics.
    node.wait_for_status("the saved finding", |_| {
        fs::read_to_string(node.data_dir().join("postgres/damage.json")).is_ok_and(|saved| saved.contains("orders"))
    });
    node.kill();
    fs::write(log, "").unwrap();
    node.run();
    node.wait_for_status("writes", |status| status["active_ready"] == true);
    assert_eq!(node.sql("select sum(checksum_failures) from pg_stat_database"), "0");
    wait_for_damage(node, "public.orders");

    node.sql("truncate orders");
    node.wait_for_status("the end of the problem", |status| problem_with_code(status, "data_damaged").is_none());

    // A failure that a client catches is only counted. The restart has left this table out of PostgreSQL's cache.
    corrupt(node, "sound");
    assert!(is_unreadable(node, "sound"));
    wait_for_damage(node, "public.sound");

    // Without checksums, the same page cannot be told from a valid one.
    assert_eq!(node.stop(), Some(0));
    let pgdata = node.data_dir().join("pgdata");
    run_as_postgres(&postgres_bin_dir().join("pg_checksums"), &["--disable", pgdata.to_str().unwrap()]);
    node.run();
    node.wait_for_status("the end of the problem", |status| {
        status["active_ready"] == true && problem_with_code(status, "data_damaged").is_none()
    });
    let (code, results) = verify(node, &[]);
    assert!(code == Some(4) && results[0].starts_with("unchecked, the database has no data checksums"), "{results:?}");
}

#[test]
#[ignore = "full"]
fn changing_tables_raise_no_alarm_and_a_named_source_is_copied() {
    if let Some(why) = postgres_skip_reason() {
        return skip("changing_tables_raise_no_alarm_and_a_named_source_is_copied", &why);
    }
    let _place = acquire_test_slot();
    let nodes = start_cluster(185, &TOLERANT_LEASE);
    let [one, two, three] = &nodes;
    create_tables(&nodes, &["shrinking", "rewritten"]);
    one.sql("create index on shrinking (n)");
    one.sql("create unlogged table unlogged as table rewritten");

    let workloads = [
        [
            "insert into shrinking select generate_series(1, 2000)",
            "checkpoint",
            "delete from shrinking",
            "vacuum shrinking",
        ],
        ["vacuum full rewritten", "create table brief as table rewritten", "truncate brief", "drop table brief"],
    ];
    let is_over = AtomicBool::new(false);
    let (rebuilt, checks) = std::thread::scope(|scope| {
        for statements in &workloads {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    statements.iter().for_each(|statement| drop(one.sql(statement)));
                    poll_delay();
                }
            });
        }
        let rebuilt = one.hasup(&["nodes", "rebuild", "n187", "--from", "n186"]);
        let checks = [(); 2].map(|()| one.hasup(&["postgres", "verify"]));
        is_over.store(true, Ordering::Relaxed);
        (rebuilt, checks)
    });

    assert_eq!(rebuilt.code, Some(0), "{rebuilt:?}");
    assert!(three.log().contains("copying the database from=\"n186\""), "{}", three.log());
    assert_eq!(checks[1].code, Some(0), "{checks:?}");
    for node in [one, two, three] {
        assert!(!node.log().contains("the database is damaged"), "{}", node.log());
    }
}

#[test]
#[ignore = "full"]
fn named_source_that_cannot_be_copied_is_given_up() {
    if let Some(why) = postgres_skip_reason() {
        return skip("named_source_that_cannot_be_copied_is_given_up", &why);
    }
    let _place = acquire_test_slot();
    let nodes = start_cluster(188, &TOLERANT_LEASE);
    let [one, two, three] = &nodes;
    create_tables(&nodes, &["orders"]);

    // This file is no obstacle, but it makes every base backup fail.
    let unreadable = two.data_dir().join("pgdata/base/1/99999");
    fs::write(&unreadable, "unreadable").unwrap();
    fs::set_permissions(&unreadable, fs::Permissions::from_mode(0o000)).unwrap();
    one.json(&["nodes", "rebuild", "n190", "--from", "n189", "--no-wait"]);
    one.wait_for_status("a copy of the active node", |_| {
        let log = three.log();
        let later = log.split_once("n189 was named as the source, but its copy");
        later.is_some_and(|(_, later)| later.contains("copying the database from=\"n188\""))
    });

    fs::remove_file(&unreadable).unwrap();
    wait_until_all_are_healthy(&nodes);
    one.wait_for_status("the replaced source in the history", |_| {
        one.json(&["history"]).to_string().contains("n189 was to be the source")
    });
}

#[test]
#[ignore = "full"]
fn interrupted_copy_is_not_resumed_from_a_standby_that_has_lost_pages() {
    if let Some(why) = postgres_skip_reason() {
        return skip("interrupted_copy_is_not_resumed_from_a_standby_that_has_lost_pages", &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_cluster(204, &TOLERANT_LEASE);
    nodes[2].stop();
    fs::write(nodes[2].folder.path().join("node.toml"), "[postgres]\ncopy_rate = \"2MB\"\n").unwrap();
    nodes[2].run();
    wait_until_all_are_healthy(&nodes);
    create_tables(&nodes, &["orders"]);
    let [one, two, three] = &nodes;

    // This file makes the copy of the active node fail, so the standby is copied without being named.
    let unreadable = one.data_dir().join("pgdata/base/1/99999");
    fs::write(&unreadable, "unreadable").unwrap();
    fs::set_permissions(&unreadable, fs::Permissions::from_mode(0o000)).unwrap();
    let table = open(two, "orders");
    one.json(&["nodes", "rebuild", "n206", "--no-wait"]);
    // A brief session that only lists the files comes first.
    let interrupt = "select count(pg_terminate_backend(pid)) from pg_stat_activity \
                     where application_name = 'hasup_copy' and backend_start < now() - interval '0.3 s'";
    wait_for_true("a copy of the standby", Duration::from_secs(120), || two.sql(interrupt) != "0");

    // The next attempt starts a second later. Only a comparison of the files finds this damage.
    table.set_len(10 * PAGE_BYTES).unwrap();
    fs::remove_file(&unreadable).unwrap();

    one.wait_for_status("the end of the rebuild", |_| {
        one.hasup(&["history"]).out.contains("the database of n206 was copied")
    });
    assert_eq!(three.sql("select count(*) from orders"), "5000");
    wait_for_damage(two, "public.orders");
}

/// Waits until `node` lists bad data for exactly the members called `names`.
#[track_caller]
fn wait_for_bad_data(node: &TestNode, names: &[&str]) {
    let has_bad_data = |member: &&Value| {
        member["obstacles"].as_array().is_none_or(|obstacles| obstacles.iter().any(|it| it["kind"] == "bad_data"))
    };
    node.wait_for_status("the members with bad data", |status| {
        let members = status["nodes"].as_array();
        members.is_some_and(|all| all.iter().filter(has_bad_data).map(|member| &member["name"]).eq(names))
    });
}

#[test]
#[ignore = "full"]
fn healthy_node_leaves_only_after_the_other_copies_are_repaired() {
    if let Some(why) = postgres_skip_reason() {
        return skip("healthy_node_leaves_only_after_the_other_copies_are_repaired", &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_cluster(191, &TOLERANT_LEASE);
    create_tables(&nodes, &["orders"]);
    let [one, two, three] = &mut nodes;

    corrupt(two, "orders");
    corrupt(three, "orders");
    assert_eq!(verify(one, &[]).0, Some(1));
    wait_for_bad_data(one, &["n192", "n193"]);
    one.hasup(&["leave", "--yes"]).assert_fails(3, &["n192 has damaged data", "Nothing was done"]);
    one.hasup(&["destroy"]).assert_fails(3, &["this is the only copy", "Nothing was deleted"]);

    // The active node refuses before its switchover. A standby is refused by the other members.
    one.json(&["nodes", "rebuild", "n192"]);
    wait_for_bad_data(one, &["n193"]);
    wait_for_bad_data(three, &["n193"]);
    one.hasup(&["leave", "--yes"]).assert_fails(3, &["n193 has damaged data", "Nothing was done"]);
    two.hasup(&["leave", "--yes"]).assert_fails(3, &["n193 has damaged data", "n192 has not left"]);
    assert_eq!(one.json(&["status"])["active"], "n191");

    one.json(&["nodes", "rebuild", "n193"]);
    wait_for_bad_data(one, &[]);
    wait_for_bad_data(three, &[]);
    let left = two.hasup(&["leave", "--yes"]);
    assert!(left.code == Some(0) && left.out.contains("n192 has left the cluster"), "{left:?}");
    two.wait_for_exit();
    assert_eq!(three.sql("select count(*) from orders"), "5000");
}

#[test]
#[ignore = "full"]
fn lost_database_is_reported_and_replaces_no_healthy_copy() {
    if let Some(why) = postgres_skip_reason() {
        return skip("lost_database_is_reported_and_replaces_no_healthy_copy", &why);
    }
    let _place = acquire_test_slot();
    let nodes = start_cluster(194, &TOLERANT_LEASE);
    let [one, two, three] = &nodes;
    one.sql("create database lost");
    // The checkpoints leave no page that PostgreSQL would have to write to the removed directory.
    create_tables(&nodes, &["orders"]);
    let path = one.sql("select 'base/' || oid from pg_database where datname = 'lost'");
    let directory = |node: &TestNode| node.data_dir().join("pgdata").join(&path);

    // No client and no check of pages meets this damage.
    fs::remove_dir_all(directory(two)).unwrap();
    wait_for_damage(two, "is missing (database lost)");
    wait_for_bad_data(one, &["n195"]);
    one.hasup(&["switchover", "--to", "n195"]).assert_fails(3, &["has damaged data"]);

    // Nothing has noticed this damage when the rebuild is requested.
    fs::remove_dir_all(directory(one)).unwrap();
    one.hasup(&["nodes", "rebuild", "n196"]).assert_fails(3, &["n196 has the last healthy copy", "Nothing was done"]);
    one.json(&["nodes", "rebuild", "n195"]);
    assert_ne!(fs::read_to_string(directory(two).join("PG_VERSION")).unwrap(), "");
    wait_for_bad_data(one, &["n194"]);

    // No comparison can show what every node lacks.
    for standby in [two, three] {
        fs::remove_file(directory(standby).join("pg_filenode.map")).unwrap();
    }
    assert_eq!(verify(one, &["n196"]), (Some(1), vec!["damaged, missing_file ".to_owned()]));

    one.sql("drop database lost");
    wait_for_bad_data(one, &[]);
}

#[test]
#[ignore = "full"]
fn damaged_standby_keeps_its_good_copy_of_a_table_that_is_damaged_on_the_active_node() {
    if let Some(why) = postgres_skip_reason() {
        return skip("damaged_standby_keeps_its_good_copy_of_a_table_that_is_damaged_on_the_active_node", &why);
    }
    let _place = acquire_test_slot();
    let nodes = start_cluster(197, &TOLERANT_LEASE);
    let [one, two, three] = &nodes;
    create_tables(&nodes, &["items", "orders"]);

    corrupt(one, "items");
    corrupt(two, "orders");
    corrupt(three, "orders");
    assert_eq!(verify(one, &[]).0, Some(1));
    wait_for_bad_data(one, &["n197", "n198", "n199"]);

    let advice = ["may have the only good copy", "Nothing was done", "A base backup of n197 would fail"];
    one.hasup(&["nodes", "rebuild", "n198"]).assert_fails(3, &advice);
    assert_eq!(two.sql("select count(*) from items"), "5000");
    for node in &nodes {
        wait_for_damage(node, "may be intact on another node");
    }

    let rebuild = ["nodes", "rebuild", "n198", "--from", "n197", "--no-wait"];
    one.hasup(&rebuild).assert_fails(3, &["A base backup of n197 would fail", "public.items", "Nothing was done"]);
    assert_eq!(two.sql("select count(*) from items"), "5000");

    // A base backup does not notice a short file, so the operator can accept that damage.
    open(one, "orders").set_len(10 * PAGE_BYTES).unwrap();
    one.sql("drop table items");
    assert_eq!(verify(one, &["n197"]).0, Some(1));
    one.wait_for_status("the short file as the only damage", |_| {
        verify(one, &["n197", "--status"]).1 == ["damaged, lost_page public.orders"]
    });
    let accepted = one.hasup(&rebuild);
    assert!(accepted.code == Some(0) && accepted.out.contains("the copy inherits the damage"), "{accepted:?}");
}

#[test]
#[ignore = "full"]
fn rebuild_that_meets_an_invalid_page_keeps_the_former_data_and_waits_for_the_repair() {
    if let Some(why) = postgres_skip_reason() {
        return skip("rebuild_that_meets_an_invalid_page_keeps_the_former_data_and_waits_for_the_repair", &why);
    }
    let _place = acquire_test_slot();
    let nodes = start_cluster(201, &TOLERANT_LEASE);
    let [one, two, three] = &nodes;
    create_tables(&nodes, &["items", "orders"]);
    let former_file = path_of(three, "items");

    // Nothing has noticed this damage when the rebuild is requested, and no other node can be copied.
    corrupt(one, "items");
    corrupt(two, "items");
    one.json(&["nodes", "rebuild", "n203", "--from", "n201", "--no-wait"]);
    let advice = ["A base backup of n201 would fail", "public.items", "The former data of this node remain"];
    wait_for_check(one, "the advice", |checked| advice.iter().all(|words| checked.out.contains(words)));
    assert!(fs::metadata(former_file).unwrap().len() > 0);

    one.sql("drop table items");
    wait_until_all_are_healthy(&nodes);
    assert_eq!(three.sql("select count(*) from orders"), "5000");
}
