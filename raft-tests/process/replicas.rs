//! Tests of replicas on real nodes. PostgreSQL's own views are the evidence. `raft-tests/sim/replicas.rs` has more faults.

use std::fs;
use std::process::Command;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant, SystemTime};

use hasup_chaos::process::send_signal;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, skip};
use raft_tests::require;
use raft_tests::wait::{wait_for_true, wait_until};
use serde_json::{Value, json};

use crate::access_rules::probe;
use crate::backup::{backup_skip_reason, enable_backups, format_time, now_ms, wait_until_restorable};
use crate::major_upgrade::Versions;
use crate::node::{
    CommandOutput, TOLERANT_LEASE, TestNode, find_active, form_cluster, postgres_bin_dir, problem_with_code,
    subnet_skip_reason, wait_for_check,
};

const TIMEOUT: Duration = Duration::from_secs(120);
const SYNC_STANDBYS: &str = "select count(*) from pg_stat_replication where sync_state = 'quorum'";
const HAS_REPLICA: &str = "select count(*) > 0 from pg_stat_replication where application_name like 'hasup_replica%'";

fn join_replica(replica: &mut TestNode, member: &TestNode, flags: &[&str]) {
    let token = member.json(&["token", "create"]);
    replica.join_with(member, token["join_token"].as_str().unwrap(), &[&["--replica"], flags].concat());
}

/// Forms a cluster that has the table `orders`, and joins a replica to it.
fn start_with_replica(subnet: u8) -> ([TestNode; 3], TestNode) {
    let nodes = form_cluster(TestNode::three_in_subnet(subnet), &TOLERANT_LEASE);
    nodes[0].sql("create table orders (id int)");
    let mut replica = TestNode::in_subnet(subnet, 4);
    join_replica(&mut replica, &nodes[0], &[]);
    (nodes, replica)
}

fn status_of<'a>(status: &'a Value, node: &TestNode) -> &'a Value {
    status["nodes"].as_array().unwrap().iter().find(|it| it["name"] == node.name.as_str()).unwrap_or(&Value::Null)
}

/// Waits until `node` responds to `query` with `expected`. Its PostgreSQL may be stopped or replaced meanwhile.
#[track_caller]
fn wait_for_result(node: &TestNode, query: &str, expected: &str) {
    let check = format!("select 1 / (({query})::text is not distinct from '{expected}')::int");
    wait_until(TIMEOUT, || require!(node.can_run(&check), "`{query}` is not {expected} on {}", node.name));
}

/// Commits the row `id` on `active`, and waits until `replica` shows it.
#[track_caller]
fn assert_replicates(active: &TestNode, replica: &TestNode, id: u32) {
    active.sql(&format!("insert into orders values ({id})"));
    wait_for_result(replica, "select max(id) from orders", &id.to_string());
}

/// Waits until `replica` reports a source that `is_expected`, which PostgreSQL there confirms. Returns its index.
#[track_caller]
fn wait_for_source(nodes: &[TestNode], replica: &TestNode, is_expected: impl Fn(usize) -> bool) -> usize {
    wait_until(TIMEOUT, || {
        let status = replica.json(&["status"]);
        let named = &status_of(&status, replica)["streams_from"];
        let source = nodes.iter().position(|node| *named == node.name.as_str()).filter(|it| is_expected(*it));
        source.filter(|it| nodes[*it].sql(HAS_REPLICA) == "t").ok_or(format!("the source is {named}"))
    })
}

/// Returns a value that changes with each base backup of `node`.
fn copied_at(node: &TestNode) -> SystemTime {
    fs::metadata(node.data_dir().join("pgdata/PG_VERSION")).unwrap().modified().unwrap()
}

/// Ends the WAL receiver of `node`, which `pg_terminate_backend` cannot.
fn end_wal_receiver(node: &TestNode) {
    let pids = node.sql("select pid from pg_stat_wal_receiver");
    send_signal(pids.lines().map(|pid| pid.parse().unwrap()), Signal::SIGTERM);
}

fn wait_until_ok(node: &TestNode) {
    wait_for_check(node, "no problem", |check| check.code == Some(0));
}

/// Returns the address of the server that a new connection to the read port of `node` reaches.
fn server_for_reads(node: &TestNode) -> String {
    let uri = node.json(&["dsn", "--local", "--read-only"])["uri"].as_str().unwrap().to_owned();
    let mut psql = Command::new(postgres_bin_dir().join("psql"));
    psql.args(["-XAtw", "-d", &uri, "-c", "select host(inet_server_addr())"]);
    String::from_utf8_lossy(&psql.output().unwrap().stdout).trim().to_owned()
}

#[test]
#[ignore = "extended"]
fn replica_of_a_standby_survives_a_failover_and_the_loss_of_its_source_without_a_new_copy() {
    if let Some(why) = subnet_skip_reason() {
        return skip("replica_of_a_standby_survives_a_failover_and_the_loss_of_its_source_without_a_new_copy", &why);
    }
    let _slot = acquire_test_slot();
    let (mut nodes, mut replica) = start_with_replica(181);
    let first_copy = copied_at(&replica);
    let source = wait_for_source(&nodes, &replica, |source| source != 0);
    assert_replicates(&nodes[0], &replica, 1);
    assert_eq!(nodes[0].sql(SYNC_STANDBYS), "2");
    nodes[0].hasup(&["switchover", &replica.name]).assert_fails(3, &["is a replica"]);

    nodes[source].kill();
    assert_replicates(&nodes[0], &replica, 2);
    nodes[source].run();
    wait_for_result(&nodes[0], SYNC_STANDBYS, "2");

    nodes[0].kill();
    let active = 1 + find_active(&nodes[1..]);
    assert_replicates(&nodes[active], &replica, 3);
    wait_for_source(&nodes, &replica, |source| source == 3 - active);
    assert_eq!(copied_at(&replica), first_copy);

    // The cluster has no node to spare, and still does not need the replica.
    let generation = nodes[active].json(&["status"])["cluster"]["generation"].clone();
    replica.kill();
    let status = nodes[active].wait_for_status("the loss", |it| status_of(it, &replica)["is_reachable"] == false);
    nodes[active].sql("insert into orders values (4)");
    assert_eq!(
        [&status["cluster"]["generation"], &status_of(&status, &replica)["raft"]],
        [&generation, &json!("learner")]
    );
}

#[test]
#[ignore = "full"]
fn replica_becomes_a_data_node_and_back_and_can_be_recovered_last() {
    if let Some(why) = subnet_skip_reason() {
        return skip("replica_becomes_a_data_node_and_back_and_can_be_recovered_last", &why);
    }
    let _slot = acquire_test_slot();
    let ([mut one, mut two, mut three], mut four) = start_with_replica(182);
    let set = |node: &TestNode, change: &str| one.hasup(&["nodes", "set", &node.name, change, "--json"]);
    let copies = [&three, &four].map(copied_at);
    wait_until_ok(&one);
    wait_until_ok(&four);
    set(&one, "replica=true").assert_fails(3, &["is active"]);

    assert_eq!(set(&four, "replica=false").json()["changed"], true);
    assert_eq!(set(&four, "replica=false").json()["changed"], false);
    wait_for_result(&one, SYNC_STANDBYS, "3");
    assert_eq!(set(&three, "replica=true").json()["changed"], true);
    assert_eq!(set(&three, "replica=true").json()["changed"], false);
    assert_eq!(one.sql(SYNC_STANDBYS), "2");
    assert!(!one.json(&["dsn"])["uri"].as_str().unwrap().contains(&format!("{}:", three.host)));
    wait_until_ok(&one);

    // The settings of both nodes still name their former kind.
    for node in [&mut three, &mut four] {
        node.stop();
        node.run();
    }
    wait_for_result(&one, SYNC_STANDBYS, "2");
    wait_until_ok(&one);
    one.json(&["switchover", &four.name]);
    assert_replicates(&four, &three, 1);
    assert_eq!([&three, &four].map(copied_at), copies);
    wait_until_ok(&four);

    // Without `two`, only the active node would have a copy that counts.
    one.kill();
    four.wait_for_status("the loss", |status| status_of(status, &one)["is_reachable"] == false);
    four.hasup(&["nodes", "set", &two.name, "replica=true"]).assert_fails(3, &["only one node would hold"]);
    assert_replicates(&four, &three, 2);

    four.kill();
    three.wait_for_status("the lost quorum", |status| status["cluster"]["majority"] == false);
    three.hasup(&["recover", "--off", "n1,n4"]).assert_fails(3, &["is a replica, and the data node n2 responds"]);
    two.kill();
    three.wait_for_status("the loss", |status| status_of(status, &two)["is_reachable"] == false);
    let recovered = three.json(&["recover", "--off", "n1,n2,n4"]);
    assert!(recovered["may_be_lost"].as_str().unwrap().contains("No commit has waited for it"), "{recovered}");
    let status = three.wait_for_status("the recovered node", |status| status["state"] == "active");
    assert_eq!(status_of(&status, &three)["kind"], "data");
    assert_eq!(three.sql("insert into orders values (3); select count(*) from orders"), "3");
}

#[test]
#[ignore = "full"]
fn replica_of_the_primary_delays_no_switchover_and_is_rewound_after_a_failover() {
    if let Some(why) = subnet_skip_reason() {
        return skip("replica_of_the_primary_delays_no_switchover_and_is_rewound_after_a_failover", &why);
    }
    let _slot = acquire_test_slot();
    let (mut nodes, replica) = start_with_replica(183);
    let first_copy = copied_at(&replica);
    nodes[0].json(&["postgres", "set", "hot_standby_feedback=on"]);
    for node in [&nodes[0], &replica] {
        nodes[0].json(&["nodes", "set", &node.name, "zone=a"]);
    }
    wait_for_source(&nodes, &replica, |source| source == 0);
    assert_eq!([&nodes[1], &replica].map(|node| node.sql("show hot_standby_feedback")), ["on", "off"]);
    wait_until_ok(&nodes[0]);

    // The primary's shutdown would wait 10 s for this receiver.
    let receiver: i32 = replica.sql("select pid from pg_stat_wal_receiver").parse().unwrap();
    send_signal([receiver], Signal::SIGSTOP);
    nodes[0].sql("create table filler as select repeat('x', 500) from generate_series(1, 40000)");
    let began = Instant::now();
    nodes[0].json(&["switchover", &nodes[1].name]);
    assert!(began.elapsed() < Duration::from_secs(9), "{:?}", began.elapsed());
    send_signal([receiver], Signal::SIGCONT);
    assert_replicates(&nodes[1], &replica, 1);
    wait_until_ok(&nodes[1]);
    nodes[1].json(&["switchover", &nodes[0].name]);
    wait_for_source(&nodes, &replica, |source| source == 0);
    wait_for_result(&nodes[0], SYNC_STANDBYS, "2");

    // Only the replica receives row 2, and no standby confirms it.
    let senders = nodes[0].sql("select pid from pg_stat_replication where sync_state = 'quorum'");
    send_signal(senders.lines().map(|pid| pid.parse().unwrap()), Signal::SIGSTOP);
    nodes[0].sql("set synchronous_commit = local; insert into orders values (2)");
    wait_for_result(&replica, "select max(id) from orders", "2");
    nodes[0].kill();

    let active = 1 + find_active(&nodes[1..]);
    assert_replicates(&nodes[active], &replica, 3);
    assert_eq!(replica.sql("select array_agg(id order by id) from orders"), "{1,3}");
    assert_eq!(copied_at(&replica), first_copy, "a rewind suffices");
}

#[test]
#[ignore = "full"]
fn replica_gets_reads_keeps_no_wal_back_and_is_reported_while_it_does_not_stream() {
    if let Some(why) = subnet_skip_reason() {
        return skip("replica_gets_reads_keeps_no_wal_back_and_is_reported_while_it_does_not_stream", &why);
    }
    let _slot = acquire_test_slot();
    let (nodes, mut replica) = start_with_replica(184);
    let source = wait_for_source(&nodes, &replica, |source| source != 0);
    wait_for_true("a read on the replica", TIMEOUT, || server_for_reads(&nodes[0]) == replica.host);
    let lists_replica = |words: &[&str]| nodes[0].json(words)["uri"].as_str().unwrap().contains(&replica.host);
    assert!(lists_replica(&["dsn", "--read-only"]) && !lists_replica(&["dsn"]));

    // The replica does not stream from the primary, whose slot for it must advance nevertheless.
    let end = nodes[0].sql("select pg_switch_wal()");
    nodes[0].sql("insert into orders values (1); checkpoint");
    let advanced = format!("select restart_lsn > '{end}' from pg_replication_slots where slot_name = 'hasup_n4'");
    wait_for_result(&nodes[0], &advanced, "true");

    // A source that is healthy for everybody else sends nothing.
    let sender = nodes[source].sql("select pid from pg_stat_replication").parse().unwrap();
    send_signal([sender], Signal::SIGSTOP);
    assert_replicates(&nodes[0], &replica, 2);
    send_signal([sender], Signal::SIGCONT);

    // Only this process starts a new WAL receiver.
    let startup = replica.sql("select pid from pg_stat_activity where backend_type = 'startup'").parse().unwrap();
    send_signal([startup], Signal::SIGSTOP);
    end_wal_receiver(&replica);
    let status =
        nodes[0].wait_for_status("the idle replica", |it| problem_with_code(it, "standby_not_streaming").is_some());
    assert_eq!(status_of(&status, &replica)["streams_from"], Value::Null);
    assert_eq!(replica.sql("select count(*) from pg_stat_wal_receiver where status = 'streaming'"), "0");
    wait_for_check(&nodes[0], "a warning only", |check| check.code == Some(1) && check.out.contains("n4"));
    send_signal([startup], Signal::SIGCONT);
    assert_replicates(&nodes[0], &replica, 3);
    wait_until_ok(&nodes[0]);

    replica.kill();
    let status = nodes[0].wait_for_status("the loss", |it| problem_with_code(it, "node_unreachable").is_some());
    assert_eq!(status["cluster"]["losses_survived"], 1);
    nodes[0].json(&["postgres", "restart", "--all"]);
    nodes[0].json(&["nodes", "remove", &replica.name]);
    wait_until_ok(&nodes[0]);
}

#[test]
#[ignore = "full"]
fn replica_follows_rotations_a_restart_an_in_place_restore_and_a_major_upgrade() {
    let name = "replica_follows_rotations_a_restart_an_in_place_restore_and_a_major_upgrade";
    let Some(versions) = Versions::up_to(19, name) else { return };
    if let Some(why) = backup_skip_reason() {
        return skip(name, &why);
    }
    let _slot = acquire_test_slot();
    let nodes = TestNode::three_in_subnet(185);
    let mut replica = TestNode::in_subnet(185, 4);
    nodes.iter().chain([&replica]).for_each(|node| versions.install_on(node));
    let nodes = form_cluster(nodes, &["--options", "check_ttl_multiplier=5"]);
    nodes[0].sql("create table orders (id int)");
    join_replica(&mut replica, &nodes[0], &[]);
    let active = || &nodes[find_active(&nodes)];

    active().json(&["postgres", "set", "max_connections=123", "shared_preload_libraries=pg_stat_statements"]);
    active().json(&["postgres", "restart"]);
    assert_eq!(replica.sql("show max_connections"), "123");
    active().json(&["secret", "rotate", "--yes"]);
    end_wal_receiver(&replica);
    assert_replicates(active(), &replica, 1);
    wait_until_ok(active());

    let _target = enable_backups(active(), &[]);
    assert_replicates(active(), &replica, 2);
    let before_mistake = now_ms();
    assert_replicates(active(), &replica, 9);
    wait_until_restorable(active(), before_mistake + 1000);
    active().json(&["restore", "--at", &format_time(before_mistake), "--in-place", "--yes"]);
    assert_replicates(active(), &replica, 3);
    wait_until_ok(active());

    // Debian's pgBackRest is too old for that version.
    active().json(&["backup", "disable"]);
    versions.upgrade(active(), &[]);
    assert_replicates(active(), &replica, 4);
    assert_eq!(replica.sql("select current_setting('server_version_num')::int / 10000"), "19");
    active().json(&["postgres", "upgrade", "--roll-back", "--yes"]);
    wait_for_result(&replica, "select current_setting('server_version_num')::int / 10000", &versions.from.to_string());
    assert_replicates(active(), &replica, 5);
}

#[test]
#[ignore = "full"]
fn five_replicas_join_at_once() {
    if let Some(why) = subnet_skip_reason() {
        return skip("five_replicas_join_at_once", &why);
    }
    let _slot = acquire_test_slot();
    let mut one = TestNode::in_subnet(176, 1);
    let started = one.start(&["--options", "check_ttl_multiplier=10"]);
    let token = started["join_token"].as_str().unwrap();
    one.sql("create table orders (id int)");

    let mut replicas: Vec<_> = (2..=6).map(|number| TestNode::in_subnet(176, number)).collect();
    scope(|threads| {
        for replica in &mut replicas {
            threads.spawn(|| replica.join_with(&one, token, &["--replica"]));
        }
    });
    replicas.iter().zip(1..).for_each(|(replica, id)| assert_replicates(&one, replica, id));
}

/// Joins `replica` with a delay of `seconds`, and waits until its PostgreSQL has that delay.
fn join_delayed(replica: &mut TestNode, member: &TestNode, seconds: u32) {
    join_replica(replica, member, &["--delay", &format!("{seconds}s")]);
    wait_for_delay(replica, seconds);
}

#[track_caller]
fn wait_for_delay(replica: &TestNode, seconds: u32) {
    let delay = "select setting from pg_settings where name = 'recovery_min_apply_delay'";
    wait_for_result(replica, delay, &(seconds * 1000).to_string());
}

/// Waits until `replica` has received all WAL that `active` has written so far.
#[track_caller]
fn wait_until_received(active: &TestNode, replica: &TestNode) {
    let end = active.sql("select pg_current_wal_flush_lsn()");
    wait_for_result(replica, &format!("select pg_last_wal_receive_lsn() >= '{end}'"), "true");
}

/// Returns a time after which `active` commits nothing of its own for seconds, as its write probe has just run.
fn time_after_write_probe(active: &TestNode) -> String {
    let next_xid = "txid_snapshot_xmax(txid_current_snapshot())";
    let before = active.sql(&format!("select {next_xid}"));
    wait_for_result(active, &format!("{next_xid} > {before}"), "true");
    format_time(now_ms())
}

fn restore_orders(node: &TestNode, replica: &TestNode, name: &str, more: &[&str]) -> CommandOutput {
    let flags = ["--from-replica", &replica.name, "--database", "postgres", "--table", "orders", "--as", name];
    node.hasup(&[&["restore", "--json"], &flags[..], more].concat())
}

#[test]
#[ignore = "extended"]
fn dropped_table_comes_back_from_a_delayed_replica() {
    let _slot = acquire_test_slot();
    let [mut one, mut replica] = [1, 2].map(TestNode::new);
    one.start(&[]);
    one.sql("create table orders (id int); insert into orders values (1)");
    join_delayed(&mut replica, &one, 3600);
    one.json(&["nodes", "set", &replica.name, "zone=attic"]);
    one.sql("insert into orders values (2)");
    let before_mistake = format_time(now_ms());
    sleep(Duration::from_millis(10));
    one.sql("drop table orders");
    wait_until_received(&one, &replica);
    assert_eq!(replica.sql("select count(*) from orders"), "1");
    assert!(!one.json(&["dsn", "--read-only"])["uri"].as_str().unwrap().contains(','), "one host only");
    let mut psql = replica.command(&["psql", "-U", "postgres"]);
    assert_eq!(psql.args(["--", "-Atc", "select count(*) from orders"]).output().unwrap().stdout, b"1\n");
    one.wait_for_status("the replica's zone", |status| status["cluster"]["zones"][0]["nodes"] == json!(["n2"]));

    restore_orders(&one, &replica, "back", &[]).assert_fails(3, &["is not held"]);
    one.hasup(&["nodes", "hold", &one.name]).assert_fails(3, &["is no delayed replica"]);
    assert_eq!(one.json(&["nodes", "hold", &replica.name])["changed"], true);
    assert_eq!(one.json(&["nodes", "hold", &replica.name])["changed"], false);
    wait_for_check(&one, "the hold", |check| check.out.contains("n2 is held with the data of"));
    restore_orders(&one, &replica, "back", &["--at", "1 day ago"]).assert_fails(3, &["already has the commits"]);
    let sender = [one.sql("select pid from pg_stat_replication").parse().unwrap()];
    send_signal(sender, Signal::SIGSTOP);
    let unreceived = format_time(now_ms());
    restore_orders(&one, &replica, "back", &["--at", &unreceived]).assert_fails(3, &["has not received a commit"]);
    send_signal(sender, Signal::SIGCONT);
    restore_orders(&one, &replica, "back", &["--at", &before_mistake]).json();
    assert_eq!(one.sql("select array_agg(id order by id) from back"), "{1,2}");
    assert_eq!(replica.sql("select count(*) from orders"), "1");

    // The replica itself then holds the lock of the `DROP TABLE`, unless the primary has committed in between.
    one.hasup(&["nodes", "advance", &replica.name, "--to", "1 day ago"]).assert_fails(3, &["cannot go back"]);
    one.json(&["nodes", "advance", &replica.name, "--to", &before_mistake]);
    assert_eq!(restore_orders(&one, &replica, "advanced", &[]).json()["rows"], 2);
}

#[test]
#[ignore = "full"]
fn delayed_replica_is_not_promoted_by_an_advance_and_keeps_a_dropped_database() {
    let _slot = acquire_test_slot();
    let [mut one, mut replica] = [1, 2].map(TestNode::new);
    one.start(&[]);
    one.sql("create table orders (id int)");
    one.sql("create database shop");
    one.sql_in("shop", "create table items as select 1");
    join_delayed(&mut replica, &one, 3600);

    // A standby that starts from a checkpoint within this transaction accepts no connections until its end.
    let savepoints = "do $$ begin for n in 1..100 loop begin insert into orders values (n); \
                      exception when others then null; end; end loop; perform pg_sleep(8); end $$";
    let during = scope(|threads| {
        threads.spawn(|| one.sql(savepoints));
        wait_for_result(&one, "select count(*) from pg_stat_activity where wait_event = 'PgSleep'", "1");
        one.sql("checkpoint; create table marker (); checkpoint");
        format_time(now_ms())
    });
    // The search for the drop must skip segments.
    (0..5).for_each(|_| drop(one.sql("select txid_current(), pg_switch_wal()")));
    let before_drop = time_after_write_probe(&one);
    sleep(Duration::from_millis(10));
    one.sql("drop database shop");
    wait_until_received(&one, &replica);

    one.json(&["nodes", "hold", &replica.name]);
    one.json(&["restore", "--from-replica", &replica.name, "--at", &before_drop, "--database", "shop", "--as", "back"]);
    assert_eq!(one.sql_in("back", "select count(*) from items"), "1");

    one.hasup(&["nodes", "advance", &replica.name, "--to", &before_drop]).assert_fails(3, &["DROP DATABASE"]);
    assert_eq!(replica.sql_in("shop", "select count(*) from items"), "1");

    one.hasup(&["nodes", "advance", &replica.name, "--to", &during]).assert_fails(4, &["does not accept connections"]);
    one.json(&["nodes", "advance", &replica.name, "--to", "now"]);
    assert_eq!(replica.sql("select pg_is_in_recovery(), count(*) from orders"), "t|100");
    assert!(!replica.log().contains("promoted"), "{}", replica.log());

    // Any other replica would be rewound after this.
    replica.can_run("select pg_promote(false)");
    wait_for_check(&one, "the divergence", |check| check.out.contains("n2 can no longer follow the cluster"));
    one.sql("create table later ()");
    sleep(Duration::from_secs(5));
    wait_for_result(&replica, "select pg_is_in_recovery() and to_regclass('later') is null", "true");
    assert!(!one.hasup(&["history"]).out.contains("rewound"));
}

#[test]
#[ignore = "full"]
fn advance_into_unreceived_wal_keeps_a_dropped_database() {
    let _slot = acquire_test_slot();
    let [mut one, mut replica] = [1, 2].map(TestNode::new);
    one.start(&[]);
    one.sql("vacuum full pg_database");
    one.sql("create database shop");
    one.sql_in("shop", "create table items as select 1 as id");
    join_delayed(&mut replica, &one, 3600);
    // The replica waits to replay this commit, and so does not connect again.
    one.sql_in("shop", "insert into items values (2)");
    wait_until_received(&one, &replica);
    end_wal_receiver(&replica);
    wait_for_result(&replica, "select count(*) from pg_stat_wal_receiver", "0");

    (0..5).for_each(|_| drop(one.sql("select txid_current(), pg_switch_wal()")));
    one.sql_in("shop", "insert into items values (3)");
    let earlier = format_time(now_ms());
    sleep(Duration::from_millis(10));
    one.sql("create table marker ()");
    let before_drop = time_after_write_probe(&one);
    sleep(Duration::from_millis(10));
    let advance = |node: &TestNode, time: &str| node.hasup(&["nodes", "advance", "--json", "n2", "--to", time]);

    // The drop has marked the database invalid while it waits for its checkpoint.
    let checkpointer =
        [one.sql("select pid from pg_stat_activity where backend_type = 'checkpointer'").parse().unwrap()];
    send_signal(checkpointer, Signal::SIGSTOP);
    let during_drop = scope(|threads| {
        threads.spawn(|| one.sql("drop database shop"));
        wait_for_result(&one, "select count(*) from pg_stat_activity where wait_event = 'CheckpointStart'", "1");
        let during_drop = advance(&one, &before_drop);
        send_signal(checkpointer, Signal::SIGCONT);
        during_drop
    });
    during_drop.assert_fails(3, &["DROP DATABASE"]);
    advance(&one, &before_drop).assert_fails(3, &["DROP DATABASE"]);
    assert_eq!(replica.sql_in("shop", "select count(*) from items"), "1");

    one.stop();
    advance(&replica, &before_drop).assert_fails(3, &["the active node cannot show"]);
    // A hold cancels an advance that waits for its check, although the replica is held already.
    replica.json(&["nodes", "hold", "n2"]);
    scope(|threads| {
        let waiting = threads.spawn(|| advance(&replica, &earlier));
        sleep(Duration::from_secs(3));
        replica.json(&["nodes", "hold", "n2"]);
        one.run();
        waiting.join().unwrap().assert_fails(3, &["has replaced this one"]);
    });
    assert_eq!(replica.sql_in("shop", "select count(*) from items"), "1");
    wait_for_result(&one, "pg_is_in_recovery()", "false");
    advance(&one, &earlier).json();
    assert_eq!(replica.sql_in("shop", "select count(*) from items"), "3");
}

#[test]
#[ignore = "full"]
fn order_that_a_delayed_replica_does_not_follow_is_not_reported_as_followed() {
    let _slot = acquire_test_slot();
    let [mut one, mut replica] = [1, 2].map(TestNode::new);
    one.start(&[]);
    join_delayed(&mut replica, &one, 3600);
    let wait_for_hold = |is_held: bool| {
        sleep(Duration::from_secs(2));
        replica.wait_for_status("the hold", |status| status_of(status, &replica)["delay"]["is_held"] == is_held);
    };
    let hold = ["nodes", "hold", &replica.name];

    // The file with the delay cannot be replaced.
    let settings = replica.data_dir().join("postgres/dynamic.conf");
    let aside = settings.with_extension("aside");
    fs::rename(&settings, &aside).and_then(|()| fs::create_dir(&settings)).unwrap();
    one.hasup(&hold).assert_fails(4, &["may not follow this order"]);
    wait_for_hold(false);
    fs::remove_dir(&settings).and_then(|()| fs::rename(&aside, &settings)).unwrap();

    // An advance ends only at a later commit, which exists but cannot arrive.
    let sender = one.sql("select pid from pg_stat_replication").parse().unwrap();
    let postmaster = fs::read_to_string(one.data_dir().join("pgdata/postmaster.pid")).unwrap();
    let frozen = [sender, postmaster.lines().next().unwrap().parse().unwrap()];
    send_signal([sender], Signal::SIGSTOP);
    let unreceived = format_time(now_ms());
    sleep(Duration::from_millis(10));
    one.sql("create table later ()");
    send_signal(frozen, Signal::SIGSTOP);
    scope(|threads| {
        let advance = threads.spawn(|| one.hasup(&["nodes", "advance", &replica.name, "--to", &unreceived]));
        wait_for_result(&replica, "current_setting('recovery_target_time') <> ''", "true");
        one.json(&hold);
        advance.join().unwrap().assert_fails(3, &["has replaced this one"]);
    });
    send_signal(frozen, Signal::SIGCONT);
    wait_for_hold(true);

    replica.sql("alter system set recovery_min_apply_delay = 0");
    replica.sql("select pg_reload_conf()");
    wait_for_hold(false);
}

#[test]
#[ignore = "full"]
fn delayed_replica_keeps_its_delay_and_its_hold_through_restarts_and_a_failover() {
    if let Some(why) = subnet_skip_reason() {
        return skip("delayed_replica_keeps_its_delay_and_its_hold_through_restarts_and_a_failover", &why);
    }
    let _slot = acquire_test_slot();
    let mut nodes = form_cluster(TestNode::three_in_subnet(186), &TOLERANT_LEASE);
    nodes[0].sql("create table orders (id int)");
    let mut replica = TestNode::in_subnet(186, 4);
    join_delayed(&mut replica, &nodes[0], 15);
    let first_copy = copied_at(&replica);
    let assert_delayed = |active: &TestNode, replica: &TestNode, id| {
        let began = Instant::now();
        assert_replicates(active, replica, id);
        assert!(began.elapsed() >= Duration::from_secs(15), "{:?}", began.elapsed());
    };
    let receiver = replica.sql("select pid from pg_stat_wal_receiver");
    for durability in ["durability=one_node", "durability=two_nodes"] {
        nodes[0].json(&["options", "set", durability]);
        sleep(Duration::from_secs(3));
    }
    assert_delayed(&nodes[0], &replica, 1);
    assert_eq!(replica.sql("select pid from pg_stat_wal_receiver"), receiver);
    wait_until_ok(&nodes[0]);
    wait_until_ok(&replica);
    assert!((0..10).all(|_| server_for_reads(&replica) != replica.host));
    assert_eq!(["/replica", "/read-only"].map(|path| probe(&replica, path)), [503, 503]);

    nodes[0].json(&["postgres", "set", "max_connections=123"]);
    nodes[0].json(&["postgres", "restart"]);
    nodes[find_active(&nodes)].json(&["secret", "rotate", "--yes"]);
    let former = find_active(&nodes);
    nodes[former].kill();
    let other = &nodes[(former + 1) % 3];
    other.wait_for_status("a failover", |it| it["active"].as_str().is_some_and(|it| it != nodes[former].name));
    nodes[former].run();
    let active = &nodes[find_active(&nodes)];
    assert_delayed(active, &replica, 2);
    wait_until_ok(active);
    replica.sql("checkpoint");

    active.sql("insert into orders values (3)");
    active.json(&["nodes", "hold", &replica.name]);
    wait_until_received(active, &replica);
    replica.kill();
    replica.run();
    sleep(Duration::from_secs(35));
    assert_eq!(replica.sql("select count(*) from orders where id = 3"), "0");
    let status = active.json(&["status"]);
    let codes: Vec<_> = status["problems"].as_array().unwrap().iter().map(|problem| &problem["code"]).collect();
    assert_eq!(codes, ["delayed_replica_stopped"], "{status}");

    active.json(&["nodes", "advance", &replica.name, "--to", "now"]);
    active.sql("insert into orders values (4)");
    replica.stop();
    replica.run();
    wait_for_result(&replica, "select max(id) from orders", "3");
    active.json(&["nodes", "resume", &replica.name]);
    assert_delayed(active, &replica, 5);
    wait_until_ok(active);
    // The replica's checks of itself become overdue after a minute.
    sleep(Duration::from_secs(45));
    wait_until_ok(&replica);
    assert_eq!(copied_at(&replica), first_copy);
}

#[test]
#[ignore = "full"]
fn delayed_replica_stays_behind_in_an_in_place_restore_and_a_major_upgrade_until_it_is_rebuilt() {
    let name = "delayed_replica_stays_behind_in_an_in_place_restore_and_a_major_upgrade_until_it_is_rebuilt";
    let Some(versions) = Versions::up_to(19, name) else { return };
    if let Some(why) = backup_skip_reason() {
        return skip(name, &why);
    }
    let _slot = acquire_test_slot();
    let nodes = TestNode::three_in_subnet(187);
    let mut replica = TestNode::in_subnet(187, 4);
    nodes.iter().chain([&replica]).for_each(|node| versions.install_on(node));
    let nodes = form_cluster(nodes, &["--options", "check_ttl_multiplier=5"]);
    let active = || &nodes[find_active(&nodes)];
    active().sql("create table orders (id int)");
    join_delayed(&mut replica, active(), 3600);
    let assert_left_behind = |replica: &mut TestNode, table: &str, rows: &str| {
        wait_for_check(active(), "the replica", |check| check.out.contains("n4 can no longer follow the cluster"));
        replica.stop();
        replica.run();
        wait_for_result(replica, "pg_is_in_recovery()", "true");
        active().json(&["nodes", "advance", &replica.name, "--to", "now"]);
        restore_orders(active(), replica, table, &[]).json();
        assert_eq!(active().sql(&format!("select array_agg(id order by id) from {table}")), rows);

        active().json(&["nodes", "rebuild", &replica.name]);
        wait_for_result(replica, &format!("select count(*) > 0 from {table}"), "true");
        wait_for_delay(replica, 3600);
    };

    let _target = enable_backups(active(), &[]);
    active().sql("insert into orders values (1)");
    let earlier = now_ms();
    sleep(Duration::from_millis(10));
    active().sql("insert into orders values (2)");
    wait_until_restorable(active(), earlier + 1000);
    wait_until_received(active(), &replica);
    active().json(&["restore", "--at", &format_time(earlier), "--in-place", "--yes"]);
    assert_left_behind(&mut replica, "before_restore", "{1,2}");
    wait_until_ok(active());

    active().json(&["backup", "disable"]);
    active().sql("insert into orders values (3)");
    wait_until_received(active(), &replica);
    active().json(&["postgres", "restart", "--all"]);
    active().json(&["nodes", "advance", &replica.name, "--to", "now"]);
    let upgraded = versions.upgrade(active(), &["--no-way-back"]);
    assert!(upgraded["warnings"].to_string().contains("The delayed replica n4 stays behind"), "{upgraded}");
    assert_left_behind(&mut replica, "before_upgrade", "{1,3}");
    assert_eq!(replica.sql("select current_setting('server_version_num')::int / 10000"), "19");
}
