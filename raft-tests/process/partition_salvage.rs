//! Test of a network partition during which clients write to the same rows on both sides. `hasup salvage`
//! contains exactly the minority writes of the isolated node.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip};
use raft_tests::wait::wait_until;

use crate::network::TestNetwork;
use crate::node::{TOLERANT_LEASE, TestNode, find_active, is_healthy_cluster, poll_delay};

/// The time by which the partition outlasts the budget for minority writes.
const PARTITION_MARGIN: Duration = Duration::from_secs(15);
const REJOIN_TIMEOUT: Duration = Duration::from_secs(240);
const TABLES: [&str; 5] = ["client", "job", "note", "kinds", "done"];

/// The initial schema and data: tables with a foreign key, without a key, and with a key of many types after a dropped
/// column.
const SETUP_SQL: &str = "
    create table client (id int primary key, visits int, mail text);
    create table job (client int references client on delete cascade on update cascade, name text, primary key (client, name));
    create table note (a int, b text, at timestamptz);
    create table done (id bigint primary key, what text);
    create type mood as enum ('good', 'bad');
    create table kinds (gone text, n smallint, long text, u uuid, d date, t timestamp, m numeric, f float8, y bytea, b bool, e mood,
        c char(4), primary key (n, u, d, t, m, f, y, b, e, c));
    insert into client select n, 0, n || '@example.org' from generate_series(1, 3000) n;
    insert into job select n, 'it''s ü' || k from generate_series(1, 3000) n, generate_series(1, 2) k;
    insert into note select n, nullif(repeat('x', n % 200), ''), now() + n * interval '1.000001 s' from generate_series(1, 3000) n;
    insert into kinds select 'x', n, (select string_agg(md5(k::text), '') from generate_series(1, n % 3 * 100) k), md5(n::text)::uuid,
        date '1999-06-01' + n, timestamp '1999-12-20' + n * interval '1:00:00.25', (n - 1500) * 10.0 ^ (n % 400 - 200), 1.0 / n,
        int4send(n), n % 2 = 0, (enum_range(null::mood))[1 + n % 2], n::text from generate_series(1, 3000) n;
    alter table kinds drop column gone;";

fn psql(node: &TestNode, database: &str) -> Command {
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-U", "postgres", "-d", database, "-h"]);
    psql.arg(node.data_dir().join("sock")).args(["-p", &node.ports[2].to_string()]);
    psql
}

fn run_sql_file(node: &TestNode, database: &str, file: &Path) {
    let loaded = psql(node, database).arg("-f").arg(file).output().unwrap();
    assert!(loaded.status.success(), "{}", String::from_utf8_lossy(&loaded.stderr));
}

/// Returns the row count and a hash of the rows for each test table.
fn table_digests(node: &TestNode) -> [String; 5] {
    let of = |table| format!("select count(*), md5(string_agg(md5(t::text), '' order by md5(t::text))) from {table} t");
    TABLES.map(|table| node.sql_in("shop", &of(table)))
}

/// Returns the SQL of transaction `number`. If the SQL condition `meets` holds, the transaction also changes rows that
/// both sides of the partition share.
fn transaction_sql(number: u64, meets: &str) -> String {
    let drawn = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 20;
    let (row, other) = (1 + (drawn >> 8) % 3000, 1 + (drawn >> 24) % 3000);
    let work = match drawn % 200 {
        0..=1 => format!("delete from client where id = {row} and {meets}"),
        2..=3 => format!("update client set id = {number} where id = {row} and {meets}"),
        4..=7 => format!("insert into client select {row}, 0, 'new' where {meets} on conflict do nothing"),
        8..=10 => format!("delete from job where client = {row} and {meets}"),
        11..=12 => format!("delete from note where a = {row} and {meets}"),
        13..=16 => format!("update note set a = {other} where a = {row} and {meets}"),
        17..=20 => format!("delete from kinds where n = {row} and {meets}"),
        _ => format!("update client set visits = visits + 1 where id = {row} and {meets}"),
    };
    format!("insert into done values ({number}, repeat('x', 1000)) \\; {work};\n\\echo\n")
}

/// The outcomes of one client's transactions.
#[derive(Default)]
struct WriteOutcomes {
    /// The number and time of each acknowledged transaction.
    acknowledged: Vec<(u64, Instant)>,
    unanswered: BTreeSet<u64>,
}

/// Runs transactions on `node`, numbered after `first` and with `pause` between two, until `is_over` is set.
fn run_writer(node: &TestNode, first: u64, meets: &str, pause: Duration, is_over: &AtomicBool) -> WriteOutcomes {
    let (mut written, mut number) = (WriteOutcomes::default(), first);
    while !is_over.load(Ordering::Relaxed) {
        let mut command = psql(node, "shop");
        let mut client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let (mut asks, mut answers) = (client.stdin.take().unwrap(), BufReader::new(client.stdout.take().unwrap()));
        while !is_over.load(Ordering::Relaxed) {
            number += 1;
            let is_sent = asks.write_all(transaction_sql(number, meets).as_bytes()).is_ok();
            if !is_sent || answers.read_line(&mut String::new()).unwrap() == 0 {
                written.unanswered.insert(number);
                break;
            }
            written.acknowledged.push((number, Instant::now()));
            std::thread::park_timeout(pause);
        }
        drop(asks);
        client.wait().unwrap();
        poll_delay();
    }
    written
}

#[test]
#[ignore = "full"]
fn minority_writes_during_a_partition_are_salvaged_row_by_row() {
    partition_and_salvage("minority_writes_during_a_partition_are_salvaged_row_by_row", false);
}

#[test]
#[ignore = "full"]
fn minority_writes_last_as_long_as_the_budget() {
    partition_and_salvage("minority_writes_last_as_long_as_the_budget", true);
}

/// With `is_timed`, partitions for a minute with the default lease and asserts durations, which needs an idle machine.
/// Otherwise the clients leave CPU time for other tests.
fn partition_and_salvage(name: &str, is_timed: bool) {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let network = TestNetwork::new(83);
    let mut nodes = [1, 2, 3].map(|number| {
        let mut node = TestNode::new(100 + u8::try_from(number).unwrap());
        network.attach(&mut node, number);
        node
    });
    let [one, two, last] = &mut nodes;
    let budget = Duration::from_secs(if is_timed { 45 } else { 12 });
    let pause = if is_timed { Duration::ZERO } else { Duration::from_millis(20) };
    let started = one.start(if is_timed { &[] } else { &TOLERANT_LEASE });
    let token = started["join_token"].as_str().unwrap();
    two.join(one, token);
    last.join(one, token);
    let [one, two, last] = &nodes;
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    one.json(&["options", "set", "minority=active", &format!("minority_budget={}s", budget.as_secs())]);
    one.sql("create database shop");
    one.sql_in("shop", SETUP_SQL);
    one.sql("create database as_of_the_cut template shop");
    one.wait_for_status("a whole cluster", is_healthy_cluster);

    network.disconnect(1);
    let (began, is_over) = (Instant::now(), AtomicBool::new(false));
    let (alone, next, others) = std::thread::scope(|scope| {
        // Until the node resigns the active role, this client changes no shared rows: a page image may not exist for
        // rows that were deleted then.
        let alone =
            scope.spawn(|| run_writer(one, 10_000, "current_setting('hasup.minority', true) = 'on'", pause, &is_over));
        let next = [two, last][find_active(&[two, last])];
        let others = scope.spawn(|| run_writer(next, 1_000_000_000, "true", pause, &is_over));
        while began.elapsed() < budget + PARTITION_MARGIN {
            poll_delay();
        }
        is_over.store(true, Ordering::Relaxed);
        (alone.join().unwrap(), next, others.join().unwrap())
    });
    let (from, to) = (alone.acknowledged[0].1 - began, alone.acknowledged.last().unwrap().1 - began);
    println!("{} minority transactions, from {from:.1?} to {to:.1?} after the partition", alone.acknowledged.len());
    if is_timed {
        assert!(to - from < budget + Duration::from_secs(1) && to - from > budget / 2, "{from:?} to {to:?}");
    }
    one.wait_for_status("the end of the budget", |status| {
        status["state"] != "active_minority" && one.accepts_connections()
    });
    let (on_its_side, with_a_majority) = (table_digests(one), table_digests(next));

    network.reconnect(1);
    let healed = Instant::now();
    let is_over = AtomicBool::new(false);
    let meanwhile = std::thread::scope(|scope| {
        let meanwhile = scope.spawn(|| run_writer(next, 2_000_000_000, "false", pause, &is_over));
        let is_back = || one.json(&["status"])["postgres"]["is_streaming"] == true;
        while !is_back() && healed.elapsed() < REJOIN_TIMEOUT {
            std::thread::park_timeout(Duration::from_millis(500));
        }
        is_over.store(true, Ordering::Relaxed);
        meanwhile.join().unwrap()
    });
    println!("a standby again {:.1?} after the partition healed", healed.elapsed());
    next.wait_for_status("a whole cluster", is_healthy_cluster);
    assert!(
        others.unanswered.is_empty() && meanwhile.unanswered.is_empty(),
        "transactions failed on the majority side"
    );
    next.sql_in("shop", "delete from done where id > 2000000000");
    assert_eq!(table_digests(next), with_a_majority);

    let found = wait_until(REJOIN_TIMEOUT, || {
        let listed = next.json(&["salvage"]);
        let found = listed["found"].as_array().unwrap().iter().find(|found| found["tables"][0].is_object());
        found.cloned().ok_or_else(|| format!("no rows were salvaged: {listed}\n{}", one.log()))
    });
    println!("{}", next.hasup(&["salvage"]).out);
    assert_eq!(found["besides"], serde_json::json!([]));
    let shown = one.json(&["salvage", "show", found["id"].as_str().unwrap()]);
    let rows = shown["rows"].as_array().unwrap().iter().filter(|row| row["table"] == "public.done");
    let kept: BTreeSet<u64> =
        rows.map(|row| row["key"].as_str().unwrap().split('\'').nth(1).unwrap().parse().unwrap()).collect();
    let acknowledged: BTreeSet<u64> = alone.acknowledged.iter().map(|(number, _)| *number).collect();
    assert_eq!(acknowledged.difference(&kept).count(), 0, "acknowledged rows are missing");
    assert!(kept.difference(&acknowledged).all(|number| alone.unanswered.contains(number)));

    next.sql("alter database shop rename to went_on; alter database as_of_the_cut rename to shop");
    let file = next.folder.path().join("rows.sql");
    fs::write(&file, shown["script"].as_str().unwrap()).unwrap();
    run_sql_file(next, "postgres", &file);
    assert_eq!(table_digests(next), on_its_side);
}
