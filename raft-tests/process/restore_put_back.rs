//! Tests of what a restored table or database does to the live one, and of the SQL that `hasup restore` prints.

use std::io::Write;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use raft_tests::wait::wait_for_true;

use crate::backup::{BACKUP_TIMEOUT, enable_backups};
use crate::node::TestNode;
use crate::restore::{begin, finish, moment, restore, spawn, start_single_node};

const STAGING_OBJECTS: &str = "select (select count(*) from pg_namespace where nspname like 'hasup_restoring%')
    + (select count(*) from pg_roles where rolname like 'hasup_restoring%')";

fn start_with_setting(number: u8, setting: &str) -> TestNode {
    let mut node = start_single_node(number);
    node.json(&["postgres", "set", setting]);
    node.stop();
    node.run();
    wait_for_true("a primary", BACKUP_TIMEOUT, || {
        node.accepts_connections() && node.sql("select pg_is_in_recovery()") == "f"
    });
    node
}

/// Restores a table of the database `app` as `old_TABLE`, and returns the command's output.
fn restore_table(node: &TestNode, at: &str, table: &str) -> String {
    let output = restore(node, at, &["--database", "app", "--table", table, "--as", &format!("old_{table}")]);
    assert_eq!(output.code, Some(0), "{output:?}");
    output.out
}

/// Pastes the SQL below `heading` into a `psql` that continues after errors, even in a transaction. Returns its messages.
fn paste(node: &TestNode, output: &str, heading: &str) -> String {
    let lines = output.lines().skip_while(|line| !line.starts_with(heading)).skip(1);
    let sql: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    assert!(!sql.is_empty(), "{output}");
    let mut psql = Command::new("psql");
    psql.args(["-Xq", "-v", "ON_ERROR_ROLLBACK=on", "-U", "postgres", "-d", "app", "-p", &node.ports[2].to_string()]);
    psql.arg("-h")
        .arg(node.data_dir().join("sock"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut psql = psql.spawn().unwrap();
    writeln!(psql.stdin.take().unwrap(), "set role app;\n{}", sql.join("\n")).unwrap();
    finish(psql).err
}

#[track_caller]
fn assert_put_back(node: &TestNode, output: &str, message: &str) {
    let messages = paste(node, output, "To put ");
    assert!(messages.contains(message), "{messages}\n{output}");
}

#[test]
#[ignore = "full"]
fn printed_sql_loses_and_doubles_no_row_and_subscribers_get_no_copy() {
    let Some(_slot) = begin("printed_sql_loses_and_doubles_no_row_and_subscribers_get_no_copy") else { return };
    let node = start_with_setting(65, "wal_level=logical");
    let sql = |statement: &str| node.sql_in("app", &format!("set role app; {statement}"));
    sql("create table customers (id int primary key); insert into customers values (1);
         create table orders (id int generated always as identity primary key, number serial, note text, \"$$%\" json,
             twice int generated always as (2 * id) stored, customer int references customers on delete cascade);
         insert into orders (note, customer) select 'old', 1 from generate_series(1, 100);
         create view recent as table orders; create view latest as table recent;
         create table items (\"order\" int references orders);
         create table log (id int primary key); create table log_1 (extra text, primary key (id)) inherits (log);
         insert into log values (0); insert into log_1 select n, 'x' from generate_series(1, 9) n;
         create table sales (n int, details json) partition by range (n); create index on sales (n);
         create table sales_1 partition of sales for values from (0) to (10);
         create table sales_2 partition of sales for values from (10) to (20);
         insert into sales values (1), (1), (1), (2), (11), (12)");
    let _target = enable_backups(&node, &[]);
    let at = moment();
    sql("drop view recent cascade; truncate orders, items restart identity; delete from customers;
         insert into orders (note) select 'new' from generate_series(1, 10);
         delete from log where id < 5; drop table sales_2;
         delete from sales where ctid = (select min(ctid) from sales)");
    node.sql_in("app", "create publication everything for all tables");
    node.sql_in("app", "select from pg_create_logical_replication_slot('subscriber', 'pgoutput')");
    let [orders, log, sales] = ["orders", "log", "sales"].map(|it| restore_table(&node, &at, it));
    // The copy of `sales` has a partition `old_sales_2`.
    let sales_2 = restore(&node, &at, &["--database", "app", "--table", "sales_2", "--as", "dropped_sales"]).out;

    let changes = "select count(*) from pg_logical_slot_get_binary_changes(
        'subscriber', null, null, 'proto_version', '1', 'publication_names', 'everything') where get_byte(data, 0) = 73";
    assert_eq!(node.sql_in("app", changes), "0", "inserts were published");
    node.sql_in("app", "select pg_drop_replication_slot('subscriber'); drop publication everything");
    assert_eq!(sql("select count(*) from pg_class where relpersistence = 'u'"), "0");
    assert_eq!(sql(STAGING_OBJECTS), "0");
    for words in ["publications: everything", "definitions):\n- view public.latest\n- view public.recent\n"] {
        assert!(orders.contains(words), "{orders}");
    }
    assert!(orders.contains("- foreign key items_order_fkey of public.items\n"), "{orders}");

    assert_put_back(&node, &orders, "violates foreign key");
    sql("insert into customers values (1);
         create function skip() returns trigger language plpgsql as
             'begin if new.id = 50 then return null; end if; return new; end';
         create trigger skip before insert on orders for each row execute function skip()");
    assert_put_back(&node, &orders, "changed or dropped rows");
    assert_eq!(sql("drop trigger skip on orders; select count(*) from orders"), "10");
    assert_put_back(&node, &orders, "WARNING:  10 rows were not put back");
    assert_put_back(&node, &orders, "NOTICE:  0 rows were put back");
    assert_eq!(sql("select count(*), sum(twice), (select count(*) from old_orders) from orders"), "100|10100|100");
    assert_eq!(sql("insert into orders (note) values ('next') returning id, number"), "101|101");
    assert_eq!(paste(&node, &orders, "Or, to replace"), "");
    assert_eq!(
        sql("select count(*), (select count(*) from orders_replaced) from orders where note = 'old'"),
        "100|101"
    );
    assert_eq!(sql("delete from customers; select count(*) from orders"), "0");

    sql("delete from log_1 where id = 9; insert into log values (9)");
    assert_put_back(&node, &log, "would be doubled");
    sql("delete from only log");
    assert_put_back(&node, &log, "NOTICE:  6 rows were put back");
    assert_eq!(sql("select count(*), (select count(extra) from log_1) from log"), "10|9");

    assert_put_back(&node, &sales, "no partition");
    assert_eq!(paste(&node, &sales_2, "To put "), "");
    sql("insert into sales values (3)");
    assert_put_back(&node, &sales, "set accept_new_rows to true");
    assert_put_back(&node, &sales.replace("boolean := false", "boolean := true"), "NOTICE:  1 rows were put back");
    assert_put_back(&node, &sales, "NOTICE:  0 rows were put back");
    assert_eq!(sql("select string_agg(n::text, ' ' order by n) from sales"), "1 1 1 2 3 11 12");
}

#[test]
#[ignore = "full"]
fn copy_stays_out_of_live_parents_sequences_and_published_schemas() {
    let Some(_slot) = begin("copy_stays_out_of_live_parents_sequences_and_published_schemas") else { return };
    let node = start_with_setting(68, "wal_level=logical");
    let sql = |statement: &str| node.sql_in("app", &format!("set role app; {statement}"));
    sql("create sequence numbers; create table parent (id serial, code text default 'A' || nextval('numbers'));
         create table child () inherits (parent); insert into child select from generate_series(1, 5);
         create table documents as select lo_from_bytea(0, 'text'); create unlogged table cache as select 1");
    let _target = enable_backups(&node, &[]);
    let at = moment();
    sql("truncate parent restart identity; alter sequence numbers restart");
    node.sql_in("app", "create publication of_schema for tables in schema public");
    node.sql_in("app", "select from pg_create_logical_replication_slot('subscriber', 'pgoutput')");

    let child = restore_table(&node, &at, "child");
    assert!(child.contains("publications: of_schema"), "{child}");
    let changes = "select count(*) from pg_logical_slot_get_binary_changes(
        'subscriber', null, null, 'proto_version', '1', 'publication_names', 'of_schema') where get_byte(data, 0) = 73";
    assert_eq!(node.sql_in("app", changes), "0", "inserts were published");
    assert_eq!(
        sql("select (select count(*) from parent), a.is_called, b.is_called from numbers a, parent_id_seq b"),
        "0|f|f"
    );
    assert_put_back(&node, &child, "NOTICE:  5 rows were put back");
    sql("insert into child default values");
    assert_eq!(sql("select count(distinct id), count(distinct code) from parent"), "6|6");

    sql("drop table child, old_child");
    assert_eq!(paste(&node, &restore_table(&node, &at, "child"), "To put "), "");
    assert_eq!(sql("select count(*) from parent"), "5");

    node.sql_in("app", "drop table child; create role other; create table child (); alter table child owner to other");
    let foreign = restore_table(&node, &at, "child");
    assert!(foreign.contains("now belongs to other") && !foreign.contains("INSERT"), "{foreign}");

    assert!(restore_table(&node, &at, "documents").contains("Large objects that the rows refer to are not restored"));
    let database = restore(&node, &at, &["--database", "app"]);
    assert!(database.out.contains("no rows of unlogged tables"), "{database:?}");
}

#[test]
#[ignore = "full"]
fn object_that_cannot_be_restored_is_named_and_can_be_skipped() {
    let Some(_slot) = begin("object_that_cannot_be_restored_is_named_and_can_be_skipped") else { return };
    let node = start_single_node(66);
    node.sql_in(
        "app",
        "create role gone; grant connect on database app to gone;
         create table orphan as select 1 as n; alter table orphan owner to gone;
         create foreign data wrapper nothing; create server remote foreign data wrapper nothing;
         create foreign table far (n int) server remote; alter foreign table far owner to app;
         set role app; create table t as select generate_series(1, 100) as n;
         create function inner_one(int) returns int immutable language sql as 'select $1';
         create function outer_one(int) returns int immutable language sql as 'select inner_one($1)';
         create index unqualified on t (outer_one(n)); create index plain on t (n);
         create table checked (n int check (outer_one(n) > 0)); insert into checked values (1), (2);
         create materialized view stale as select 1 / n from t; update t set n = 0 where n = 1",
    );
    let _target = enable_backups(&node, &[]);
    let at = moment();
    node.sql_in("app", "drop owned by gone; drop role gone");

    restore(&node, &at, &["--database", "app", "--table", "t"])
        .assert_fails(1, &["index unqualified", "--skip-failed"]);
    let table = restore(&node, &at, &["--database", "app", "--table", "t", "--skip-failed"]);
    assert!(table.out.contains("100 rows") && table.out.contains("Left out:\n- index unqualified: "), "{table:?}");

    let restored = restore(&node, &at, &["--database", "app", "--as", "back", "--skip-failed", "--json"]).json();
    let skipped = restored["skipped"].as_array().unwrap().iter();
    let mut skipped: Vec<_> = skipped.map(|line| line.as_str().unwrap().split_once(':').unwrap().0).collect();
    skipped.sort_unstable();
    let expected = [
        "acl DATABASE app",
        "index unqualified in schema public",
        "materialized view data stale in schema public",
        "table data checked in schema public, 2 of its rows",
        "table data orphan in schema public, 1 of its rows",
        "table orphan in schema public",
    ];
    assert_eq!((&skipped[..], restored["rows"].as_u64()), (&expected[..], Some(100)));
    assert_eq!(node.sql_in("back", "select count(*), 'plain'::regclass, 'far'::regclass from t"), "100|plain|far");
}

#[test]
#[ignore = "full"]
fn table_with_more_partitions_than_locks_appears_whole_or_not_at_all() {
    let Some(_slot) = begin("table_with_more_partitions_than_locks_appears_whole_or_not_at_all") else { return };
    // The lock table then has room for about 2,000 locks.
    let node = start_with_setting(67, "max_locks_per_transaction=10");
    let sql = |statement: &str| node.sql_in("app", statement);
    sql("create table mode as select 'pass' as mode;
         create function gate() returns bool language plpgsql as $$ begin
             perform pg_sleep(600) from public.mode where mode = 'stall'; return (select mode = 'pass' from public.mode);
         end $$;
         create table t (id int primary key, a text, b int) partition by list (id);
         create index on t (a); create index on t (b)");
    sql("do $$ begin for n in 1..400 loop
             execute format('create table t_%s partition of t for values in (%1$s)', n);
             insert into t values (n); commit;
         end loop; end $$");
    sql("alter table t_1 add check (gate()); create table ddl (tag text);
         create function note() returns event_trigger language plpgsql as $$ begin insert into public.ddl values (tg_tag); end $$;
         create event trigger note on ddl_command_end execute function note()");
    let _target = enable_backups(&node, &[]);
    let (at, relations) = (moment(), sql("select count(*) from pg_class"));
    let words = ["restore", "--at", &at, "--database", "app", "--table", "t", "--as", "back"];

    sql("update mode set mode = 'fail'");
    finish(spawn(&node, &words)).assert_fails(1, &["table data t_1"]);
    assert_eq!((sql(STAGING_OBJECTS), sql("select count(*) from pg_class")), ("0".to_owned(), relations.clone()));

    sql("update mode set mode = 'stall'");
    let child = spawn(&node, &words);
    wait_for_true("the load", 3 * BACKUP_TIMEOUT, || {
        sql("select count(*) from pg_stat_activity where wait_event = 'PgSleep'") == "1"
    });
    assert_ne!(sql(STAGING_OBJECTS), "0");
    kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    finish(child).assert_fails(3, &["cancelled"]);
    wait_for_true("the cleanup", 3 * BACKUP_TIMEOUT, || sql(STAGING_OBJECTS) == "0");
    assert_eq!(sql("select count(*) from pg_class"), relations);

    sql("update mode set mode = 'pass'");
    let output = finish(spawn(&node, &words));
    assert!(output.out.contains("400 rows") && output.out.contains("max_locks_per_transaction"), "{output:?}");
    assert_eq!(sql("select count(*) from pg_inherits where inhparent = 'back'::regclass"), "400");
    assert_eq!(sql("select evtenabled, (select count(*) from ddl) from pg_event_trigger"), "O|0");
    assert_eq!(sql(STAGING_OBJECTS), "0");
}
