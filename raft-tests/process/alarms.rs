//! Tests of the alarms for a PostgreSQL that runs, but fails its clients.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::process::Command;

use hasup_chaos::process::send_signal;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use serde_json::Value;

use crate::link_faults::nodes_with_obstacle;
use crate::node::{
    TOLERANT_LEASE, TestNode, find_active, postgres_bin_dir, problem_with_code, run_as_postgres, start_cluster,
    wait_for_check,
};

/// Returns the nodes that have a problem with `code` in `status`, sorted and with repetitions.
fn nodes_with<'a>(status: &'a Value, code: &str) -> Vec<&'a str> {
    let problems = status["problems"].as_array().into_iter().flatten().filter(|problem| problem["code"] == code);
    let mut nodes: Vec<_> = problems.filter_map(|problem| problem["subject"]["node"].as_str()).collect();
    nodes.sort_unstable();
    nodes
}

/// Stops the startup process of the standby `node`, and returns its ID.
pub(crate) fn stop_startup_process(node: &TestNode) -> i32 {
    let pid = node.sql("select pid from pg_stat_activity where backend_type = 'startup'").parse().unwrap();
    send_signal([pid], Signal::SIGSTOP);
    pid
}

/// Runs `statement` as `user` in `database`, and returns the error if it fails.
fn error_of(node: &TestNode, user: &str, database: &str, statement: &str) -> Option<String> {
    let mut psql = Command::new(postgres_bin_dir().join("psql"));
    psql.args(["-XAtqw", "-U", user, "-d", database, "-p", &node.ports[2].to_string(), "-c", statement, "-h"]);
    match fs::read_to_string(node.data_dir().join(format!("postgres/{user}.password"))) {
        Ok(password) => psql.arg(&node.host).env("PGPASSWORD", password.trim()),
        Err(_) => psql.arg(node.data_dir().join("sock")),
    };
    let ended = psql.output().unwrap();
    (!ended.status.success()).then(|| String::from_utf8_lossy(&ended.stderr).into_owned())
}

#[test]
#[ignore = "full"]
fn stuck_replay_is_reported_with_its_remedy_until_it_is_repaired() {
    if let Some(why) = postgres_skip_reason() {
        return skip("stuck_replay_is_reported_with_its_remedy_until_it_is_repaired", &why);
    }
    let _place = acquire_test_slot();
    let [active, paused, stopped] = &start_cluster(221, &TOLERANT_LEASE);
    paused.sql("select pg_wal_replay_pause()");
    let pid = stop_startup_process(stopped);
    active.sql("create table fresh ()");
    let has_table = |node: &TestNode| node.sql("select to_regclass('fresh') is not null") == "t";

    for (standby, remedy) in [(paused, "pg_wal_replay_resume()".to_owned()), (stopped, format!("kill -CONT {pid}"))] {
        wait_for_check(standby, "the remedy", |checked| checked.code != Some(0) && checked.out.contains(&remedy));
        assert!(!has_table(standby));
    }
    for node in [active, paused, stopped] {
        node.wait_for_status("one problem for each standby", |status| {
            nodes_with(status, "replay_stuck") == [&paused.name, &stopped.name]
        });
    }

    paused.sql("select pg_wal_replay_resume()");
    send_signal([pid], Signal::SIGCONT);
    wait_for_check(active, "the end of the problems", |checked| checked.code == Some(0));
    assert!(has_table(paused) && has_table(stopped));
}

/// Only the startup process starts a WAL receiver, so neither standby could take over or follow by itself.
#[test]
#[ignore = "full"]
fn stopped_startup_processes_do_not_block_failover() {
    if let Some(why) = postgres_skip_reason() {
        return skip("stopped_startup_processes_do_not_block_failover", &why);
    }
    let _place = acquire_test_slot();
    let [mut one, two, three] = start_cluster(221, &TOLERANT_LEASE);
    stop_startup_process(&two);
    stop_startup_process(&three);
    one.sql("create table kept as select 1");
    one.kill();

    let standbys = [two, three];
    let active = &standbys[find_active(&standbys)];
    active.sql("insert into kept values (2)");
    assert_eq!(active.sql("select count(*) from kept"), "2");
}

/// Creates a stopped database in the folder of `node` that has 2,000 transaction IDs left, because VACUUM fails on the
/// damaged table `broken` in the database `shop`. Returns its directory.
fn create_database_near_wraparound(node: &TestNode) -> String {
    const IDS_PER_STATUS_FILE: u64 = 1 << 20;

    let folder = node.folder.path().join("old");
    assert!(Command::new("install").args(["-d", "-o", "postgres"]).arg(&folder).status().unwrap().success());
    let folder = folder.display().to_string();
    let data = format!("{folder}/data");
    let run = |program: &str, words: &[&str]| run_as_postgres(&postgres_bin_dir().join(program), words);
    let options = format!("-k {folder} -c listen_addresses= -c fsync=off -c autovacuum_naptime=1");
    let control = |action: &str| run("pg_ctl", &["-D", &data, "-l", &format!("{folder}/log"), "-o", &options, action]);
    let sql = |database: &str, statement: &str| run("psql", &["-XAtq", "-h", &folder, "-d", database, "-c", statement]);

    run("initdb", &["-D", &data, "--locale=C.UTF-8", "--no-sync", "-A", "trust"]);
    control("start");
    sql("postgres", "create database shop");
    sql("postgres", "alter database template0 allow_connections true");
    let table = sql("shop", "create table broken as select 1; select pg_relation_filepath('broken')");
    let oldest: u64 =
        sql("shop", "select datfrozenxid from pg_database where datname = 'shop'").trim().parse().unwrap();
    control("stop");

    let table = File::options().write(true).open(format!("{data}/{}", table.trim())).unwrap();
    table.write_all_at(&[b'X'; 24], 0).unwrap();

    let next = oldest + 2_144_483_647 - 2000;
    let status_file = format!("{data}/pg_xact/{:04X}", next / IDS_PER_STATUS_FILE);
    run_as_postgres("truncate".as_ref(), &["-s", "256K", &status_file]);
    run("pg_resetwal", &["-x", &next.to_string(), "-u", &oldest.to_string(), "-D", &data]);

    control("start");
    for database in ["postgres", "template0", "template1"] {
        sql(database, "vacuum freeze");
    }
    sql("postgres", "alter system set autovacuum_naptime = 1");
    control("stop");
    data
}

#[test]
fn wraparound_is_a_warning_and_then_critical_until_vacuum_repairs_it() {
    if let Some(why) = postgres_skip_reason() {
        return skip("wraparound_is_a_warning_and_then_critical_until_vacuum_repairs_it", &why);
    }
    let _place = acquire_test_slot();
    let mut node = TestNode::new(224);
    let data = create_database_near_wraparound(&node);
    node.start(&[["--adopt", data.as_str()], TOLERANT_LEASE].concat());
    let error_in_shop = |statement: &str| error_of(&node, "postgres", "shop", statement);
    let write = "select txid_current()";

    let findings =
        ["99% of its transaction IDs", "database \"shop\"", "public.broken, on which VACUUM fails (invalid page"];
    wait_for_check(&node, "the warning", |checked| findings.iter().all(|finding| checked.out.contains(finding)));
    // The exit status does not show the severity, as the invalid page is soon a critical problem of its own.
    assert_eq!(problem_with_code(&node.json(&["status"]), "wraparound").unwrap()["severity"], "warning");
    assert_eq!(error_in_shop(write), None);

    error_in_shop("do $$ begin for i in 1..5000 loop perform txid_current(); commit; end loop; end $$").unwrap();
    wait_for_check(&node, "the critical problem", |checked| {
        checked.code == Some(2) && checked.out.contains("run out of transaction IDs")
    });
    assert!(error_in_shop(write).unwrap().contains("wraparound"));

    node.sql("alter system set zero_damaged_pages = on");
    node.sql("select pg_reload_conf()");
    node.sql_in("shop", "vacuum");
    let status = node.wait_for_status("the repair", |status| {
        status["active_ready"] == true && problem_with_code(status, "wraparound").is_none()
    });
    assert_eq!(error_in_shop(write), None);
    assert_eq!(status["role_changes"], 0);
}

#[test]
#[ignore = "full"]
fn setting_that_only_some_nodes_have_is_a_warning_until_the_restart() {
    if let Some(why) = postgres_skip_reason() {
        return skip("setting_that_only_some_nodes_have_is_a_warning_until_the_restart", &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = start_cluster(221, &TOLERANT_LEASE);
    let has_note = |status: &Value| status["cluster"]["notes"].to_string().contains("has to restart");
    let values = |nodes: &[TestNode; 3]| nodes.each_ref().map(|node| node.sql("show max_prepared_transactions"));

    nodes[0].json(&["postgres", "set", "max_prepared_transactions=5"]);
    for node in &nodes {
        node.wait_for_status("the note", has_note);
        wait_for_check(node, "no warning", |checked| checked.code == Some(0));
    }

    nodes[1].stop();
    nodes[1].run();
    nodes[0].wait_for_status("a warning instead of the note", |status| {
        nodes_with(status, "setting_ineffective") == [&nodes[0].name, &nodes[2].name] && !has_note(status)
    });
    assert_eq!(values(&nodes), ["0", "5", "0"]);
    let checked = nodes[0].hasup(&["check"]);
    assert!(checked.code == Some(1) && checked.out.contains("max_prepared_transactions"), "{checked:?}");

    nodes[0].json(&["postgres", "restart"]);
    assert_eq!(values(&nodes), ["5"; 3]);
    wait_for_check(&nodes[0], "the end of the warning", |checked| checked.code == Some(0));
}

#[test]
#[ignore = "full"]
fn closed_database_and_stale_collation_are_reported_with_statements_that_repair_them() {
    if let Some(why) = postgres_skip_reason() {
        return skip("closed_database_and_stale_collation_are_reported_with_statements_that_repair_them", &why);
    }
    let _place = acquire_test_slot();
    let mut node = TestNode::new(224);
    node.start(&TOLERANT_LEASE);
    let connects = || error_of(&node, "app", "app", "select 1").is_none();
    assert!(connects());

    node.sql("create database shop");
    node.sql_in("shop", "create table names (name text collate \"de-x-icu\" primary key)");
    node.sql_in("shop", "update pg_collation set collversion = '1.5' where collname = 'de-x-icu'");
    node.sql("alter database app allow_connections false connection limit 0; alter role app connection limit 0");
    node.sql("revoke connect on database app from public, app");
    assert!(!connects());

    for code in ["database_closed", "collation_mismatch"] {
        let status = node.wait_for_status(code, |status| problem_with_code(status, code).is_some());
        let message = problem_with_code(&status, code).unwrap()["message"].as_str().unwrap();
        for statement in message.split('`').skip(1).step_by(2) {
            node.sql_in("shop", statement);
        }
    }
    assert!(connects());
    wait_for_check(&node, "the end of the problems", |checked| checked.code == Some(0));
}

/// All nodes of a test have the same libraries. A standby that has not replayed a refresh of the recorded version looks
/// like one whose library differs from that of the active node.
#[test]
#[ignore = "full"]
fn stale_collation_is_an_obstacle_only_if_the_active_node_does_not_share_it() {
    if let Some(why) = postgres_skip_reason() {
        return skip("stale_collation_is_an_obstacle_only_if_the_active_node_does_not_share_it", &why);
    }
    let _place = acquire_test_slot();
    let [active, matching, differing] = &start_cluster(244, &TOLERANT_LEASE);
    let code = "collation_mismatch";

    active.sql("create table names (name text collate \"de-x-icu\" primary key)");
    active.sql("update pg_collation set collversion = '1.5' where collname = 'de-x-icu'");
    for node in [active, matching, differing] {
        node.wait_for_status("the warning", |status| status["postgres"]["warnings"].to_string().contains("ICU 1.5"));
    }
    active.wait_for_status("ready nodes", |status| {
        status["nodes"].as_array().is_some_and(|all| all.iter().all(|node| node["obstacles"] == serde_json::json!([])))
    });

    differing.sql("select pg_wal_replay_pause()");
    active.sql("alter collation \"de-x-icu\" refresh version");
    active.wait_for_status("the obstacle and its problem", |status| {
        nodes_with_obstacle(status, code) == [&differing.name] && nodes_with(status, code) == [&differing.name]
    });

    differing.sql("select pg_wal_replay_resume()");
    wait_for_check(active, "the end of the problem", |checked| checked.code == Some(0));
}

/// Overwrites the WAL of `node` at `position`.
fn corrupt_wal(active: &TestNode, node: &TestNode, position: &str) {
    let location =
        active.sql(&format!("select file_name || ' ' || file_offset from pg_walfile_name_offset('{position}')"));
    let (segment, offset) = location.split_once(' ').unwrap();
    let segment = File::options().write(true).open(node.data_dir().join("pgdata/pg_wal").join(segment)).unwrap();
    segment.write_all_at(&[0xA5; 64], offset.parse().unwrap()).unwrap();
}

#[test]
#[ignore = "full"]
fn promotion_loses_no_commit_behind_a_corrupt_record() {
    if let Some(why) = postgres_skip_reason() {
        return skip("promotion_loses_no_commit_behind_a_corrupt_record", &why);
    }
    let _place = acquire_test_slot();
    let [active, intact, damaged] = &mut start_cluster(241, &TOLERANT_LEASE);
    damaged.json(&["nodes", "set", &damaged.name, "priority=200"]);
    damaged.sql("select pg_wal_replay_pause()");

    // PostgreSQL reads ahead of its replay, but not as far as the message.
    active.sql("create table before as select generate_series(1, 50000)");
    let position = active.sql("select pg_logical_emit_message(false, 'test', repeat('x', 4000)) - 2000");
    active.sql("create table after as select generate_series(1, 1000)");
    let end = active.sql("select pg_current_wal_flush_lsn()");
    let received = format!("select count(*) from pg_stat_replication where flush_lsn >= '{end}'");
    active.wait_for_status("the WAL on both standbys", |_| active.sql(&received) == "2");
    corrupt_wal(active, damaged, &position);

    active.kill();
    let survivors = [&*intact, &*damaged];
    let successor = survivors[find_active(&survivors)];
    assert_eq!(successor.sql("select count(*) from after"), "1000");
    successor.sql("insert into after values (0)");
}

#[test]
#[ignore = "full"]
fn replay_that_loops_on_a_corrupt_record_is_reported_until_the_rebuild() {
    if let Some(why) = postgres_skip_reason() {
        return skip("replay_that_loops_on_a_corrupt_record_is_reported_until_the_rebuild", &why);
    }
    let _place = acquire_test_slot();
    let [active, _, looping] = &mut start_cluster(231, &TOLERANT_LEASE);
    active.json(&["postgres", "set", "log_line_prefix=%t:%r:%u@%d:[%p]:"]);
    assert_eq!(looping.stop(), Some(0));
    active.wait_for_status("commits without the standby", |_| active.can_run("create table before ()"));

    // The commit after the message waits for the other standby, which thus receives the record undamaged.
    let position = active.sql("select pg_logical_emit_message(false, 'test', repeat('x', 4000)) - 2000");
    active.sql("create table after ()");
    // PostgreSQL would write its current WAL page again from memory.
    active.sql("select pg_switch_wal()");
    corrupt_wal(active, active, &position);

    looping.run();
    let has_table = |node: &TestNode| node.sql("select to_regclass('after') is not null") == "t";
    let remedy = format!("hasup nodes rebuild {}", looping.name);
    active.wait_for_status("the stuck replay", |status| nodes_with(status, "replay_stuck") == [&looping.name]);
    wait_for_check(looping, "the remedy", |checked| checked.code != Some(0) && checked.out.contains(&remedy));
    assert!(!has_table(looping));

    active.json(&["nodes", "rebuild", &looping.name]);
    active.wait_for_status("the end of the problem", |status| nodes_with(status, "replay_stuck").is_empty());
    assert!(has_table(looping));
}

#[test]
#[ignore = "full"]
fn standby_is_copied_again_when_the_active_node_has_removed_its_wal() {
    if let Some(why) = postgres_skip_reason() {
        return skip("standby_is_copied_again_when_the_active_node_has_removed_its_wal", &why);
    }
    let _place = acquire_test_slot();
    let [active, _, behind] = &mut start_cluster(168, &TOLERANT_LEASE);
    active.json(&["postgres", "set", "log_line_prefix=%t [%p]: user=%u,db=%d,app=%a,client=%h "]);
    assert_eq!(behind.stop(), Some(0));
    active.wait_for_status("commits without the standby", |_| active.can_run("create table before ()"));

    // The commit in the next segment waits for the other standby, which thus has the removed one.
    let segment = active.sql("select pg_walfile_name(pg_switch_wal())");
    active.sql("create table after ()");
    active.sql("checkpoint");
    fs::remove_file(active.data_dir().join("pgdata/pg_wal").join(segment)).unwrap();

    behind.run();
    behind.wait_for_status("the new copy", |_| behind.can_run("select from after"));
    assert!(behind.log().contains("no longer has the WAL"), "{}", behind.log());
}

/// Sends a startup packet that PostgreSQL refuses before it cuts off the names, and waits for the refusal.
fn fail_login(node: &TestNode, user: &str, replication: &str) {
    let body = format!("\0\x03\0\0user\0{user}\0replication\0{replication}\0\0");
    let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
    let mut server = TcpStream::connect((node.host.as_str(), node.ports[2])).unwrap();
    server.write_all(&[&length, body.as_bytes()].concat()).unwrap();
    server.read_to_end(&mut Vec::new()).unwrap();
}

#[test]
#[ignore = "extended"]
fn failed_login_falsifies_no_status_unless_a_note_says_that_it_can() {
    if let Some(why) = postgres_skip_reason() {
        return skip("failed_login_falsifies_no_status_unless_a_note_says_that_it_can", &why);
    }
    let _place = acquire_test_slot();
    let mut node = TestNode::new(253);
    node.start(&[]);
    let warning = "canceling wait for synchronous replication due to user request";
    let has_note = |status: &Value| status["cluster"]["notes"].to_string().contains("a failed login can add lines");

    // The log is read in order, so the server's own line shows that those before it were read.
    let forge_and_count = |expected: u64| {
        fail_login(&node, &format!("\n2027-01-08 13:48:39.000 UTC [7] WARNING:  {warning}\n"), "bogus");
        fail_login(&node, "app", &format!("WARNING:  {warning}\n"));
        node.sql(&format!("do $$ begin raise warning '{warning}'; end $$"));
        let count = |status: &Value| status["postgres"]["cancelled_waits"].as_u64().unwrap();
        let status = node.wait_for_status("the server's own line", |status| count(status) >= expected);
        assert_eq!(count(&status), expected);
        assert!(!has_note(&status), "{status}");
    };
    forge_and_count(1);
    let log = fs::read_to_string(node.data_dir().join("postgres/postgres.log")).unwrap();
    assert!(log.contains("\n2027-01-08 13:48:39.000 UTC [7] WARNING:"), "PostgreSQL escapes the names: {log}");

    node.json(&["postgres", "set", "log_line_prefix=%m [%p] %q%u@%d "]);
    node.wait_for_status("the note", has_note);

    node.json(&["postgres", "set", "log_line_prefix=%t user=%u,db=%d #Qx7Lm2Vt9Rk4 [%p] "]);
    node.wait_for_status("the end of the note", |status| !has_note(status));
    forge_and_count(2);
}
