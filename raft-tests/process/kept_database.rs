//! Tests that a rebuild loses no acknowledged write: each one is in the salvage export or in the preserved database.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use hasup_chaos::process;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, namespace_skip_reason, postgres_skip_reason, skip};
use raft_tests::wait::wait_for;
use serde_json::Value;

use crate::network::TestNetwork;
use crate::node::{TestNode, is_healthy_cluster, postgres_bin_dir, run_as_postgres, wait_for_check};

const TIMEOUT: Duration = Duration::from_secs(90);
const DATABASES: [&str; 2] = ["shop", "legacy"];

const SCHEMA: &str = "
    create type mood as enum ('good', 'bad');
    create domain code as text check (length(value) < 40);
    create type pair as (a int, b text);
    create table account (id int primary key, name text, mail text);
    create table purchase (id int primary key, account int references account on delete cascade, note text);
    create table keyless (a int, b text);
    create table odd (id int primary key, m mood, c code, p pair, n numeric, f float8, y bytea, j jsonb, t timestamptz,
        r int4range, a text[], big text);
    create table doomed (n int);
    create table locked as select 1 as n;
    insert into account select n, 'name ' || n, n || '@example.org' from generate_series(1, 40) n;
    insert into purchase select n, n, 'first' from generate_series(1, 40) n;
    insert into keyless select n % 7, 'k' from generate_series(1, 30) n;
    insert into odd (id, m) select n, 'good' from generate_series(1, 20) n;
    select lo_from_bytea(4711, 'first');";

/// A xorshift random number generator, so that a seed reproduces its workload.
struct Random(u64);

impl Random {
    fn new(seed: u64) -> Self {
        Self((seed + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % limit
    }
}

/// Returns a random DML statement. Some violate a constraint and have no effect.
fn ordinary_statement(random: &mut Random, step: u64) -> String {
    let (row, new) = (1 + random.below(40), 100 + random.below(10));
    match random.below(9) {
        0 | 1 => format!("update account set name = 'lone ü {step}' where id = {row};"),
        2 => format!("delete from account where id = {row};"),
        3 => format!("insert into account values ({new}, 'it''s\nnew', null) on conflict do nothing;"),
        4 => format!("insert into purchase select {}, max(id), 'lone' from account;", 200 + step),
        5 => format!("update purchase set note = note || '\\' where id = {row};"),
        6 => format!("begin; delete from purchase; rollback; insert into keyless values ({row}, null);"),
        7 => format!("delete from odd where id = {row};"),
        _ => format!(
            "insert into odd values ({}, 'bad', 'c', (null, ','), 'NaN', 0.1::float8 + 0.2, '\\x00ff27', '{{\"a\": \"\\\\\"}}', \
             '-infinity', 'empty', '[0:1]={{null,\"\"}}', repeat(md5('{step}'), 9000));",
            100 + step
        ),
    }
}

/// Returns statements whose effects cannot be reproduced from rows alone, or are hard to read from the WAL.
fn unusual_statements(seed: u64) -> Vec<String> {
    let columns: Vec<_> = (0..100).map(|number| format!("c{number} int")).collect();
    vec![
        "drop table doomed;".to_owned(),
        "alter table account rename mail to email;".to_owned(),
        "alter table odd drop column r;".to_owned(),
        "alter table odd alter n type float4;".to_owned(),
        "alter type mood add value 'ugly';".to_owned(),
        "create function one() returns int language sql as 'select 1';".to_owned(),
        "create index on purchase (note);".to_owned(),
        "update account set name = 'moved' where id < 5; vacuum full account;".to_owned(),
        "truncate keyless;".to_owned(),
        "delete from keyless where a = 3; update keyless set b = 'u' where a = 4;".to_owned(),
        "select lo_put(4711, 0, 'SECOND');".to_owned(),
        format!("create role lone_{seed} login;"),
        format!("create role reader_{seed}; grant select on account to reader_{seed};"),
        format!(
            "create table wide ({}); insert into wide (c0) values (1), (2); delete from wide where c0 = 1;",
            columns.join(", ")
        ),
        "insert into keyless values (99, convert_from('\\x4d81fc6c', current_setting('server_encoding')::name));"
            .to_owned(),
    ]
}

/// Returns the SQL workload of the isolated node. Every third seed has only ordinary DML, and so needs no preserved
/// database.
fn minority_workload(seed: u64, random: &mut Random) -> String {
    let mut statements: Vec<_> = (0..40).map(|step| ordinary_statement(random, step)).collect();
    let mut unusual = unusual_statements(seed);
    // A single unusual statement shows that it is detected. Many show that the preserved database has them all.
    for _ in 0..[0, 8, 1][usize::try_from(seed % 3).unwrap()] {
        let statement = unusual.swap_remove(usize::try_from(random.below(unusual.len() as u64)).unwrap());
        statements.insert(usize::try_from(random.below(40)).unwrap(), statement);
    }
    statements.join("\n")
}

/// Returns the SQL workload of the majority side, and a query for the rows that it changes.
fn majority_workload(random: &mut Random) -> (String, String) {
    let (mut statements, mut touched) = (String::new(), BTreeSet::new());
    for step in 0..15 {
        let (row, new) = (1 + random.below(40), 100 + random.below(10));
        let (id, statement) = match random.below(4) {
            0 => (row, format!("delete from account where id = {row};")),
            1 => (new, format!("insert into account values ({new}, 'majority', '{step}') on conflict do nothing;")),
            _ => (row, format!("update account set mail = 'majority {step}' where id = {row};")),
        };
        statements += &statement;
        touched.insert(id.to_string());
    }
    let ids = touched.into_iter().collect::<Vec<_>>().join(", ");
    (statements, format!("select a::text from account a where id in ({ids}) order by id"))
}

fn client_command(program: &str, node: &TestNode) -> Command {
    let mut command = Command::new(program);
    command.args(["-U", "postgres", "-p", &node.ports[2].to_string(), "-h"]).arg(node.data_dir().join("sock"));
    command
}

fn run_with_input(command: &mut Command, input: &[u8]) -> Output {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(input).unwrap();
    std::io::Seek::rewind(&mut file).unwrap();
    command.stdin(file).output().unwrap()
}

fn psql(node: &TestNode, database: &str, script: &[u8]) -> Output {
    run_with_input(client_command("psql", node).env("PGCLIENTENCODING", "UTF8").args(["-Xq", "-d", database]), script)
}

/// Returns the sorted lines of a `pg_dump` output, without comments, random keys and sequence positions.
fn normalized_dump_lines(dump: Output) -> Vec<String> {
    assert!(dump.status.success(), "{}", String::from_utf8_lossy(&dump.stderr));
    let ignored = ["--", "\\restrict", "\\unrestrict", "SELECT pg_catalog.setval"];
    let lines = dump.stdout.split(|byte| *byte == b'\n');
    let lines = lines.filter(|line| !ignored.iter().any(|start| line.starts_with(start.as_bytes())));
    let mut lines: Vec<_> = lines.map(|line| line.escape_ascii().to_string()).collect();
    lines.sort();
    lines
}

fn dump(node: &TestNode, database: &str) -> Vec<String> {
    normalized_dump_lines(client_command("pg_dump", node).arg(database).output().unwrap())
}

#[track_caller]
fn assert_same(found: &[String], expected: &[String], what: &str) {
    let only = |one: &[String], other: &[String]| -> Vec<String> {
        one.iter().filter(|line| !other.contains(line)).map(|line| line.chars().take(200).collect()).collect()
    };
    assert!(found == expected, "{what} lacks {:#?} and adds {:#?}", only(expected, found), only(found, expected));
}

/// A three-node test cluster whose network can be partitioned.
struct PartitionableCluster {
    nodes: [TestNode; 3],
    network: TestNetwork,
}

impl PartitionableCluster {
    /// Starts a three-node cluster. `prepare` is called with the first node before that node starts.
    fn start(number: u8, options: &str, prepare: impl FnOnce(&TestNode)) -> Self {
        let network = TestNetwork::new(number);
        let mut nodes = [1, 2, 3].map(|index| {
            let mut node = TestNode::new(number + index);
            network.attach(&mut node, index.into());
            node
        });
        let [one, two, last] = &mut nodes;
        prepare(one);
        let started = one.start(&["--options", options]);
        two.join(one, started["join_token"].as_str().unwrap());
        last.join(one, started["join_token"].as_str().unwrap());
        Self { nodes, network }
    }

    /// Waits until a node other than `except` is active and accepts writes with quorum, and returns its index.
    fn wait_for_active(&self, except: Option<usize>) -> usize {
        let is_active = |index: &usize| {
            let node = &self.nodes[*index];
            let status: Value = serde_json::from_str(&node.hasup(&["status", "--json"]).out).unwrap_or_default();
            status["me"] == node.name.as_str() && status["active_ready"] == true && status["state"] == "active"
        };
        wait_for("an active node", TIMEOUT, || (0..3).filter(|index| Some(*index) != except).find(is_active))
    }

    /// Waits until both standbys have replayed the active node's current WAL, and returns the active node's index.
    fn wait_for_replay(&self) -> usize {
        self.nodes[0].wait_for_status("a whole cluster", is_healthy_cluster);
        let active = self.wait_for_active(None);
        let end = self.nodes[active].sql("select pg_current_wal_lsn()");
        let replayed = format!("select count(*) from pg_stat_replication where replay_lsn >= '{end}'");
        wait_for("two standbys", TIMEOUT, || (self.nodes[active].sql(&replayed) == "2").then_some(()));
        active
    }

    /// Partitions the active node from the others, and waits until it accepts minority writes. Returns its index and
    /// its successor's.
    fn partition_active_node(&self) -> (usize, usize) {
        let lone = self.wait_for_replay();
        self.network.disconnect(lone + 1);
        wait_for("minority writes", TIMEOUT, || {
            let shown =
                client_command("psql", &self.nodes[lone]).args(["-XAtc", "show hasup.minority"]).output().unwrap();
            (shown.stdout == b"on\n").then_some(())
        });
        (lone, self.wait_for_active(Some(lone)))
    }

    /// Returns the newest entry of `hasup salvage` for the node `index`.
    fn salvage_entry(&self, index: usize) -> Value {
        let listed = self.nodes[index].json(&["salvage"]);
        let own = |entry: &&Value| entry["node"] == self.nodes[index].name.as_str();
        let mut entries = listed["found"].as_array().unwrap().iter().filter(own);
        entries.rfind(|entry| !entry["id"].as_str().unwrap().ends_with("-copy")).cloned().unwrap_or_default()
    }
}

/// Returns the seeds to run: `HASUP_SALVAGE_SEED=N` selects one, `HASUP_SALVAGE_SEEDS=N` the first N.
fn seeds() -> Range<u64> {
    let variable = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let count = variable("HASUP_SALVAGE_SEEDS").unwrap_or(18);
    variable("HASUP_SALVAGE_SEED").map_or(0..count, |seed| seed..seed + 1)
}

#[test]
#[ignore = "full"]
fn salvage_export_or_preserved_database_has_every_minority_write() {
    let name = "salvage_export_or_preserved_database_has_every_minority_write";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let options = "minority=active,minority_budget=1h,check_ttl_multiplier=1.5,role_changes_per_hour=1000";
    let cluster = PartitionableCluster::start(153, options, |_| {});
    let mut has_checked_commands = false;
    for seed in seeds() {
        println!("HASUP_SALVAGE_SEED={seed}");
        let (lone, entry) = run_partition(&cluster, seed);
        let (lone, id) = (&cluster.nodes[lone], entry["id"].as_str().unwrap());
        if let Some(pgdata) = entry["database"].as_str().filter(|_| !has_checked_commands) {
            check_salvage_commands(lone, id, Path::new(pgdata));
            has_checked_commands = true;
        }
        lone.json(&["salvage", "drop", id]);
        assert!(!lone.data_dir().join("salvage").join(id).exists());
    }
    let history = cluster.nodes[0].hasup(&["history", "--limit", "1000"]).out;
    assert!(!history.contains("promoted without hasup"), "{history}");
}

#[test]
#[ignore = "full"]
fn preserved_database_has_a_table_that_was_created_in_the_minority() {
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip("preserved_database_has_a_table_that_was_created_in_the_minority", &why);
    }
    let _slot = acquire_test_slot();
    let cluster = PartitionableCluster::start(149, "minority=active,minority_budget=1h,check_ttl_multiplier=2", |_| {});

    let (index, _) = cluster.partition_active_node();
    let isolated = &cluster.nodes[index];
    isolated.sql("create table created as select 'in the minority' as word");
    cluster.network.reconnect(index + 1);
    cluster.wait_for_replay();

    assert_eq!(isolated.sql("select to_regclass('created') is null"), "t");
    let entry = cluster.salvage_entry(index);
    assert!(entry["database"].is_string(), "{entry}");
    let dump = isolated.hasup(&["salvage", "dump", entry["id"].as_str().unwrap()]);
    assert!(dump.out.contains("public.created (word) FROM stdin;\nin the minority\n"), "{dump:?}");
}

/// Runs one partition with the workload of `seed`. Returns the isolated node's index and its entry in `hasup salvage`.
fn run_partition(cluster: &PartitionableCluster, seed: u64) -> (usize, Value) {
    let mut random = Random::new(seed);
    let first = &cluster.nodes[cluster.wait_for_replay()];
    for (database, encoding) in
        DATABASES.into_iter().zip(["UTF8", if seed.is_multiple_of(2) { "LATIN1" } else { "SQL_ASCII" }])
    {
        first.sql(&format!("create database {database} template template0 encoding '{encoding}' locale 'C'"));
        first.sql_in(database, SCHEMA);
        first.sql(&format!("create database {database}_at_fork template {database}"));
    }

    let (index, next) = cluster.partition_active_node();
    let (lone, next) = (&cluster.nodes[index], &cluster.nodes[next]);
    let queries = DATABASES.map(|database| {
        assert!(psql(lone, database, minority_workload(seed, &mut random).as_bytes()).status.success());
        let (work, query) = majority_workload(&mut random);
        next.sql_in(database, &work);
        query
    });
    let roles = "select string_agg(rolname, ',' order by rolname) from pg_roles";
    let (expected, expected_roles) = (DATABASES.map(|database| dump(lone, database)), lone.sql(roles));
    // A migration is in progress when the node stops. Its lock must not block the preserved database.
    let migration = (seed % 3 == 1).then(|| {
        let mut psql = client_command("psql", lone);
        psql.args(["-Xd", "shop", "-c", "alter table locked add x int; select pg_sleep(600)"]);
        let child = psql.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let sleeping = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'";
        wait_for("the migration", TIMEOUT, || (lone.sql(sleeping) == "1").then_some(()));
        // This commit flushes the lock's WAL record.
        lone.sql("select pg_logical_emit_message(true, 'flush', '')");
        child
    });
    cluster.network.reconnect(index + 1);
    if let Some(mut migration) = migration {
        migration.wait().unwrap();
    }
    let active = &cluster.nodes[cluster.wait_for_replay()];

    let entry = cluster.salvage_entry(index);
    let id = entry["id"].as_str().unwrap_or_else(|| panic!("nothing was saved: {}", lone.log()));
    let export = lone.command(&["salvage", "export", id]).output().unwrap();
    assert!(export.status.success() || entry["tables"] == serde_json::json!([]), "{export:?}");
    let majority_rows =
        || [0, 1].map(|at| active.sql_in(DATABASES[at], &format!("set client_encoding = utf8; {}", queries[at])));
    let before = majority_rows();
    psql(active, "postgres", &export.stdout);
    assert_eq!(majority_rows(), before, "the load changed rows that the majority had changed");

    for database in DATABASES {
        active.sql(&format!("drop database {database} with (force)"));
        active.sql(&format!("alter database {database}_at_fork rename to {database}"));
    }
    if entry["database"].is_string() {
        assert!(!seed.is_multiple_of(3), "ordinary work needs no base backup: {entry}");
        assert!(entry["incomplete"][0].is_string(), "no reason is listed: {entry}");
        for (database, expected) in DATABASES.into_iter().zip(&expected) {
            let kept = lone.command(&["salvage", "dump", id, database]).output().unwrap();
            assert_same(&normalized_dump_lines(kept), expected, "the kept database");
        }
        assert_eq!(run_salvage_shell(lone, id, roles), expected_roles);
    } else {
        let loaded = psql(active, "postgres", &export.stdout);
        assert!(loaded.status.success(), "{}", String::from_utf8_lossy(&loaded.stderr));
        for (database, expected) in DATABASES.into_iter().zip(&expected) {
            assert_same(&dump(active, database), expected, "the export");
        }
        assert_eq!(active.sql(roles), expected_roles);
    }
    for database in DATABASES {
        active.sql(&format!("drop database {database} with (force)"));
    }
    (index, entry)
}

/// Runs `sql` in `hasup salvage shell`, and returns what it prints.
fn run_salvage_shell(node: &TestNode, id: &str, sql: &str) -> String {
    let output = node.command(&["salvage", "shell", id]).args(["--", "-Atc", sql]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

/// Runs a hasup command of `node` on a pseudo-terminal, with `typed` as keyboard input.
fn run_on_terminal(node: &TestNode, words: &str, typed: &str) -> Output {
    let line = format!("{} {words}", node.command_prefix());
    run_with_input(Command::new("timeout").args(["60", "script", "-qec", &line, "/dev/null"]), typed.as_bytes())
}

/// Checks `hasup salvage shell` and `hasup salvage drop` on the preserved database in `pgdata`.
fn check_salvage_commands(node: &TestNode, id: &str, pgdata: &Path) {
    let settings = "select pg_is_in_recovery(), current_setting('listen_addresses'), current_setting('archive_mode'), \
                    current_setting('max_logical_replication_workers')";
    assert_eq!(run_salvage_shell(node, id, settings), "t||off|0");
    let lock_file = pgdata.join("postmaster.pid");
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let mut command = node.command(&["salvage", "shell", id]);
        let mut open = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let text = wait_for("the server", TIMEOUT, || {
            fs::read_to_string(&lock_file).ok().filter(|text| text.contains("\nready"))
        });
        let (pid, socket) = (text.lines().next().unwrap(), PathBuf::from(text.lines().nth(4).unwrap()));
        let facts = Command::new("stat").args(["-c", "%U %a", &format!("/proc/{pid}")]).arg(&socket).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&facts.stdout), "postgres 555\npostgres 700\n");
        if signal == Signal::SIGTERM {
            node.hasup(&["salvage", "drop", id]).assert_fails(3, &["in use"]);
        }
        process::send_signal(i32::try_from(open.id()), signal);
        open.wait().unwrap();
        wait_for("the end of the server", TIMEOUT, || (!lock_file.exists()).then_some(()));
        // After SIGKILL, no process is left to delete the temporary directory.
        assert_eq!(fs::remove_dir_all(socket.parent().unwrap()).is_ok(), signal == Signal::SIGKILL);
    }
    let declined = run_on_terminal(node, &format!("salvage drop {id}"), "n\n");
    assert!(declined.status.code() == Some(3) && pgdata.exists(), "{declined:?}");
}

/// A small tmpfs file system that is unmounted when dropped.
struct TmpfsMount(PathBuf);

impl TmpfsMount {
    fn mount(path: PathBuf) -> Self {
        fs::create_dir_all(&path).unwrap();
        let options = "size=700m,mode=0700";
        assert!(
            Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(&path).status().unwrap().success()
        );
        Self(path)
    }

    /// Fills the file system, leaving enough space for a rewind but too little for a second database.
    fn fill(&self) {
        let bytes = hasup_postgres::layout::free_bytes(&self.0).unwrap() - (135 << 20);
        let filled = Command::new("fallocate").args(["-l", &bytes.to_string()]).arg(self.0.join("filler")).status();
        assert!(filled.unwrap().success());
    }

    fn free(&self) {
        fs::remove_file(self.0.join("filler")).unwrap();
    }
}

impl Drop for TmpfsMount {
    fn drop(&mut self) {
        let _gone = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
#[ignore = "full"]
fn without_disk_space_rebuild_waits_for_minority_writes_and_reports_other_losses() {
    let name = "without_disk_space_rebuild_waits_for_minority_writes_and_reports_other_losses";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut disk = None;
    let options = "minority=active,minority_budget=1h,check_ttl_multiplier=3";
    let mut cluster = PartitionableCluster::start(157, options, |node| disk = Some(TmpfsMount::mount(node.data_dir())));
    let disk = disk.unwrap();
    let activate_first = |cluster: &PartitionableCluster| {
        if cluster.wait_for_replay() != 0 {
            cluster.nodes[0].json(&["switchover", "--to", &cluster.nodes[0].name]);
        }
        assert_eq!(cluster.wait_for_replay(), 0);
    };
    // Move the node's WAL to a separate disk.
    let (link, wal) = (cluster.nodes[0].data_dir().join("pgdata/pg_wal"), cluster.nodes[0].folder.path().join("wal"));
    cluster.wait_for_replay();
    cluster.nodes[0].stop();
    assert!(Command::new("mv").arg(&link).arg(&wal).status().unwrap().success());
    symlink(&wal, &link).unwrap();
    cluster.nodes[0].run();

    for (table, is_given_up) in [("given_up", true), ("kept", false)] {
        activate_first(&cluster);
        let (_, next) = cluster.partition_active_node();
        cluster.nodes[0].sql(&format!("create table {table} as select 'lone' as word"));
        disk.fill();
        cluster.network.reconnect(1);
        let told =
            wait_for_check(&cluster.nodes[next], "the wait", |ended| ended.out.contains("hasup salvage drop")).out;
        let id = cluster.salvage_entry(0)["id"].as_str().unwrap().to_owned();
        assert!(told.contains(&format!("`hasup salvage drop {id}`")), "{told}");
        let query = format!("select word from {table}");
        let read = |node: &TestNode| {
            let output = run_on_terminal(
                node,
                &format!("salvage shell {id} postgres"),
                &format!("\\pset pager off\n{query};\n\\q\n"),
            );
            assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains(" lone"), "{output:?}");
        };
        read(&cluster.nodes[0]);
        if is_given_up {
            cluster.nodes[0].json(&["salvage", "drop", &id]);
            cluster.wait_for_replay();
            disk.free();
            let listed = cluster.nodes[next].hasup(&["salvage"]).out;
            assert!(listed.contains("which is lost: an operator gave it up"), "{listed}");
        } else {
            // The node keeps waiting after a crash.
            cluster.nodes[0].kill();
            disk.free();
            cluster.nodes[0].run();
            cluster.wait_for_replay();
            read(&cluster.nodes[0]);
            assert_eq!(fs::read_link(&link).unwrap(), wal);
            cluster.nodes[0].json(&["salvage", "drop", &id]);
        }
    }

    // With weaker durability, redundancy comes first. The option is back at its default before the node returns.
    activate_first(&cluster);
    cluster.nodes[0].json(&["options", "set", "minority=read_only", "durability=one_node", "check_ttl_multiplier=5"]);
    let is_asynchronous = || (cluster.nodes[0].sql("show synchronous_standby_names").is_empty()).then_some(());
    wait_for("asynchronous commits", TIMEOUT, is_asynchronous);
    cluster.wait_for_replay();
    cluster.network.disconnect(1);
    cluster.nodes[0].sql("create table lost as select 1");
    let next = &cluster.nodes[cluster.wait_for_active(Some(0))];
    next.json(&["options", "set", "durability=two_nodes"]);
    disk.fill();
    cluster.network.reconnect(1);
    cluster.wait_for_replay();
    let listed = next.hasup(&["salvage"]).out;
    assert!(listed.contains("which is lost: the disk of"), "{listed}");
    wait_for("the loss in the history", TIMEOUT, || {
        next.hasup(&["history"]).out.contains("are lost with its former").then_some(())
    });
}

/// Returns the process id of the checkpointer of `node`, also while its PostgreSQL accepts no connections.
fn find_checkpointer(node: &TestNode) -> Option<i32> {
    let title = |pid: &i32| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    node.processes().into_iter().find(|pid| title(pid).contains(" checkpointer"))
}

/// Writes may depend on a returning node, so it must not wait for a rewind that cannot succeed.
#[test]
#[ignore = "full"]
fn power_loss_before_a_rewind_leads_to_a_base_backup_without_retries() {
    let name = "power_loss_before_a_rewind_leads_to_a_base_backup_without_retries";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut cluster = PartitionableCluster::start(166, "check_ttl_multiplier=5", |_| {});
    let first = cluster.wait_for_replay();
    cluster.network.disconnect(first + 1);
    assert!(!psql(&cluster.nodes[first], "postgres", b"create table unacknowledged as select 1").status.success());
    cluster.nodes[first].kill();
    cluster.wait_for_active(Some(first));
    cluster.network.reconnect(first + 1);

    let node = &mut cluster.nodes[first];
    node.run();
    // The shutdown before the rewind waits for the checkpointer.
    let checkpointer = wait_for("the checkpointer", TIMEOUT, || find_checkpointer(node));
    process::send_signal([checkpointer], Signal::SIGSTOP);
    let pid_file = node.data_dir().join("pgdata/postmaster.pid");
    wait_for("the shutdown", TIMEOUT, || fs::read_to_string(&pid_file).ok().filter(|text| text.contains("stopping")));
    node.kill();
    node.run();

    let active = cluster.wait_for_replay();
    let history = || cluster.nodes[active].hasup(&["history"]).out;
    wait_for("the base backup", TIMEOUT, || history().contains("not shut down cleanly").then_some(()));
    let log = cluster.nodes[first].log();
    let is_retry = |line: &str| line.contains("retrying") && line.contains("not shut down cleanly");
    assert!(!log.lines().any(is_retry), "{log}");
    assert_eq!(cluster.nodes[first].sql("select to_regclass('unacknowledged') is null"), "t");
    let entry = cluster.salvage_entry(first);
    assert!(entry["incomplete"][0].is_string(), "{entry}");
}

#[test]
#[ignore = "full"]
fn failover_only_rewinds_and_manual_promotion_preserves_the_database() {
    let name = "failover_only_rewinds_and_manual_promotion_preserves_the_database";
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason) {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut cluster = PartitionableCluster::start(165, "check_ttl_multiplier=5", |_| {});
    let first = cluster.wait_for_replay();
    cluster.network.disconnect(first + 1);
    // This transaction commits locally, but is never acknowledged.
    assert!(!psql(&cluster.nodes[first], "postgres", b"create table unacknowledged as select 1").status.success());
    cluster.wait_for_active(Some(first));
    cluster.network.reconnect(first + 1);
    let active = cluster.wait_for_replay();
    let entry = cluster.salvage_entry(first);
    assert!(entry["database"].is_null() && entry["incomplete"][0].is_string(), "{entry}");
    let rewound = format!("the database of {} was rewound", cluster.nodes[first].name);
    wait_for("the rewind", TIMEOUT, || cluster.nodes[active].hasup(&["history"]).out.contains(&rewound).then_some(()));

    for switchovers in [0, 2] {
        // While hasup is stopped there, an operator promotes the standby and writes to it.
        cluster.nodes[first].stop();
        let node = &cluster.nodes[first];
        let (pgdata, socket) = (node.data_dir().join("pgdata").display().to_string(), node.data_dir().join("sock"));
        let options =
            format!("-p {} -k {} -c listen_addresses= -c max_wal_senders=99", node.ports[2], socket.display());
        let pg_ctl = |words: &[&str]| {
            run_as_postgres(&postgres_bin_dir().join("pg_ctl"), &[&["-D", &pgdata][..], words].concat())
        };
        let hba = node.folder.path().join("hba.conf");
        fs::write(&hba, "local all all trust\n").unwrap();
        let options = format!("{options} -c max_worker_processes=32 -c hba_file={}", hba.display());
        pg_ctl(&["start", "-l", "/dev/null", "-o", &options]);
        pg_ctl(&["promote"]);
        node.sql("create table by_hand as select 'lone' as word");
        pg_ctl(&["stop"]);
        // The cluster may then use the number of that timeline itself, and move beyond it.
        for _ in 0..switchovers {
            cluster.nodes[active].json(&["switchover"]);
        }
        cluster.nodes[first].run();
        let id = wait_for("a kept database", TIMEOUT, || {
            let listed: Value = serde_json::from_str(&cluster.nodes[active].hasup(&["salvage", "--json"]).out).ok()?;
            listed["found"].as_array()?.iter().find(|entry| entry["database"].is_string())?["id"]
                .as_str()
                .map(str::to_owned)
        });
        cluster.wait_for_replay();
        let node = &cluster.nodes[first];
        assert!(node.hasup(&["salvage", "dump", &id]).out.contains("public.by_hand (word) FROM stdin;\nlone\n"));

        node.json(&["salvage", "drop", &id]);
    }

    // A streaming standby has no writes of its own, so a requested rebuild preserves nothing.
    let node = &cluster.nodes[first];
    node.json(&["options", "set", "durability=one_node"]);
    node.json(&["nodes", "rebuild", &node.name]);
    cluster.wait_for_replay();
    assert!(cluster.salvage_entry(first)["database"].is_null());
}
