//! Tests of logical replication consumers, such as Debezium or subscribers, while the active role moves.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use raft_tests::program::{acquire_test_slot, newest_postgres_bin_dir, postgres_skip_reason, skip};
use raft_tests::require;
use raft_tests::wait::wait_until;

use crate::node::{
    TOLERANT_LEASE, TestNode, assert_reported_across_restart, find_active, is_healthy_cluster, poll_delay,
    postgres_bin_dir,
};

/// Timeout for a consumer to catch up. A consumer may wait ten seconds before it reconnects.
const CONSUMER_TIMEOUT: Duration = Duration::from_secs(90);

/// Starts a three-node cluster with `wal_level = logical`.
fn start_logical_cluster(number: u8, programs: &Path) -> [TestNode; 3] {
    let nodes = [0, 1, 2].map(|index| TestNode::new(number + index));
    for node in &nodes {
        fs::write(node.folder.path().join("node.toml"), format!("postgres.bin_dir = {programs:?}\n")).unwrap();
    }
    let [mut one, mut two, mut three] = nodes;
    let started = one.start(&TOLERANT_LEASE);
    let token = started["join_token"].as_str().unwrap();
    two.join(&one, token);
    three.join(&one, token);
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    one.hasup(&["postgres", "set", "wal_level=minimal"])
        .assert_fails(2, &["`replica`, or `logical`", "Nothing was changed"]);
    let set = one.hasup(&["postgres", "set", "wal_level=logical"]);
    assert!(set.out.contains("takes effect on") && set.out.contains("`hasup postgres restart`"), "{set:?}");
    assert_eq!(one.hasup(&["postgres", "restart"]).code, Some(0));
    one.wait_for_status("a whole cluster", is_healthy_cluster);
    let all = [one, two, three];
    for node in &all {
        assert_eq!(node.sql("show wal_level"), "logical", "{}", node.name);
    }
    all
}

/// A `pg_recvlogical` process that keeps reconnecting to the active node.
pub(crate) struct LogicalConsumer {
    database: &'static str,
    child: Child,
    file: PathBuf,
    _folder: tempfile::TempDir,
}

impl LogicalConsumer {
    fn command(nodes: &[TestNode], programs: &Path, database: &str) -> Command {
        let all = |of: &dyn Fn(&TestNode) -> String| nodes.iter().map(of).collect::<Vec<_>>().join(",");
        let place = format!(
            "host={} port={} user=consumer password=c dbname={database} sslmode=require target_session_attrs=read-write connect_timeout=3",
            all(&|node| node.host.clone()),
            all(&|node| node.ports[2].to_string())
        );
        let mut command = Command::new(programs.join("pg_recvlogical"));
        command.args(["--slot", "changes", "-d", &place]);
        command
    }

    /// Starts reading the slot `changes` of `database`, as the role `consumer`.
    pub(crate) fn start(nodes: &[TestNode], programs: &Path, database: &'static str) -> Self {
        // Killing a node kills every process that names its directory, so the consumer needs its own.
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("changes");
        let log = fs::File::create(file.with_extension("log")).unwrap();
        let mut command = Self::command(nodes, programs, database);
        command.args(["--start", "--status-interval=1", "--fsync-interval=1", "-f"]).arg(&file);
        Self { database, child: command.stdout(Stdio::null()).stderr(log).spawn().unwrap(), file, _folder: folder }
    }

    /// Returns the ids of the rows that the consumer has received.
    fn rows(&self) -> BTreeSet<u64> {
        let told = fs::read_to_string(&self.file).unwrap_or_default();
        told.lines().filter_map(|line| line.split_once("INSERT: id[bigint]:")?.1.trim().parse().ok()).collect()
    }

    /// Waits until the consumer has received every row of `node`, and asserts that it has received no others.
    #[track_caller]
    pub(crate) fn assert_caught_up_with(&self, node: &TestNode) {
        let rows = node.sql_in(self.database, "select coalesce(string_agg(id::text, ' '), '') from kept");
        let rows: BTreeSet<u64> = rows.split_whitespace().map(|row| row.parse().unwrap()).collect();
        wait_until(CONSUMER_TIMEOUT, || {
            let missing: Vec<_> = rows.difference(&self.rows()).copied().take(9).collect();
            let log = || fs::read_to_string(self.file.with_extension("log")).unwrap();
            require!(missing.is_empty(), "the consumer lacks {missing:?} of {} rows: {}", rows.len(), log())
        });
        let strange: Vec<_> = self.rows().difference(&rows).copied().collect();
        assert!(strange.is_empty(), "the consumer knows rows that the cluster has lost: {strange:?}");
    }
}

impl Drop for LogicalConsumer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A thread that inserts one row after another on a node until it is stopped.
struct RowWriter(Arc<AtomicBool>, JoinHandle<u64>);

impl RowWriter {
    fn start(node: &TestNode, first: u64) -> Self {
        let (stops, socket, port) =
            (Arc::new(AtomicBool::new(false)), node.data_dir().join("sock"), node.ports[2].to_string());
        let seen = Arc::clone(&stops);
        let write = move || {
            let mut row = first;
            while !seen.load(Ordering::Relaxed) {
                let mut psql = Command::new("psql");
                psql.args(["-XAtq", "-U", "postgres", "-d", "postgres", "-p", &port, "-h"]).arg(&socket);
                // A failed insert only leaves a gap in the ids.
                let _ended = psql.args(["-c", &format!("insert into kept values ({row})")]).output().unwrap();
                row += 1;
            }
            row
        };
        Self(stops, std::thread::spawn(write))
    }

    /// Stops the writer, and returns the next unused row id.
    fn stop(self) -> u64 {
        self.0.store(true, Ordering::Relaxed);
        self.1.join().unwrap()
    }
}

/// Creates the test table and the logical slot, and starts the consumer.
fn set_up_consumer(nodes: &[TestNode], programs: &Path) -> LogicalConsumer {
    let node = &nodes[find_active(nodes)];
    node.sql("create table kept (id bigint)");
    node.sql("create role consumer login replication password 'c'");
    // Creating a slot waits for this transaction, and must not be interrupted meanwhile.
    node.sql("select pg_create_logical_replication_slot('template', 'test_decoding')");
    let mut open = psql(node).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    writeln!(open.stdin.as_ref().unwrap(), "begin; select txid_current();").unwrap();
    wait_until_sql_true(
        node,
        "select count(*) > 0 from pg_stat_activity where backend_xid is not null and state like 'idle%'",
    );
    let mut create = LogicalConsumer::command(nodes, programs, "postgres");
    let create = create.args(["--create-slot", "--plugin", "test_decoding"]).stderr(Stdio::piped()).spawn().unwrap();
    wait_until_sql_true(node, "select count(*) = 1 from pg_replication_slots where slot_name = 'changes'");
    if node.sql("select current_setting('server_version_num')::int >= 170000") == "t" {
        // Copying a slot waits for no transaction. Once hasup has changed the copy, it has also seen the other slot.
        node.sql("select pg_copy_logical_replication_slot('template', 'later')");
        wait_until_sql_true(node, "select failover from pg_replication_slots where slot_name = 'later'");
    }
    drop(open.stdin.take());
    open.wait().unwrap();
    let made = create.wait_with_output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let drop_others = "select count(pg_drop_replication_slot(slot_name)) from pg_replication_slots \
                       where slot_name in ('template', 'later')";
    node.sql(drop_others);
    LogicalConsumer::start(nodes, programs, "postgres")
}

fn psql(node: &TestNode) -> Command {
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "-U", "postgres", "-d", "postgres", "-p", &node.ports[2].to_string(), "-h"]);
    psql.arg(node.data_dir().join("sock"));
    psql
}

#[track_caller]
fn wait_until_sql_true(node: &TestNode, sql: &str) {
    wait_until(CONSUMER_TIMEOUT, || require!(node.sql(sql) == "t", "never true on {}: {sql}", node.name));
}

/// Switches over to `next` while a session on that node overrides `default_transaction_read_only` and commits as early
/// as it can.
fn switch_over_to_an_eager_writer(next: &TestNode, first: u64) {
    let mut session = psql(next).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let mut input = session.stdin.take().unwrap();
    let stops = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for row in (first..).take_while(|_| !stops.load(Ordering::Relaxed)) {
                let sql =
                    format!("begin read write; set local synchronous_commit = off; insert into kept values ({row})");
                writeln!(input, "{}\\; commit; rollback;", sql.replace(';', "\\;")).unwrap();
            }
        });
        let switched = next.hasup(&["switchover", &next.name]);
        stops.store(true, Ordering::Relaxed);
        assert_eq!(switched.code, Some(0), "{switched:?}");
    });
    drop(input);
    session.wait().unwrap();
}

/// A consumer keeps reading through four changes of the active node under write load, half of them crashes. It receives
/// every row that the cluster has, and no other.
#[test]
#[ignore = "extended"]
fn logical_consumer_keeps_reading_through_failovers_and_switchovers() {
    let name = "logical_consumer_keeps_reading_through_failovers_and_switchovers";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let programs = match newest_postgres_bin_dir() {
        Ok(programs) => programs,
        Err(why) => return skip(name, &why),
    };
    let _place = acquire_test_slot();
    let mut nodes = start_logical_cluster(214, &programs);
    let consumer = set_up_consumer(&nodes, &programs);
    let (rounds, mut row) = (4, 0);
    for round in 0..rounds {
        let now = find_active(&nodes);
        nodes[now].wait_for_status("a whole cluster", is_healthy_cluster);
        let copied =
            "select count(*) from pg_replication_slots where slot_name = 'changes' and synced and not temporary";
        let deadline = Instant::now() + CONSUMER_TIMEOUT;
        for standby in (0..3).filter(|index| *index != now).map(|index| &nodes[index]) {
            // A former active node is a standby before it is rewound.
            standby.wait_for_status("replication", |status| status["postgres"]["is_streaming"] == true);
            while standby.sql(copied) != "1" {
                // The slots are synchronized to standbys only while the consumer confirms changes.
                nodes[now].sql(&format!("insert into kept values ({row})"));
                row += 1;
                let slots = standby.sql("select string_agg(slots::text, ' ') from pg_replication_slots slots");
                assert!(
                    Instant::now() < deadline,
                    "{} has no copy of the slot in round {round}: {slots}",
                    standby.name
                );
                poll_delay();
            }
        }
        consumer.assert_caught_up_with(&nodes[now]);
        let writer = RowWriter::start(&nodes[now], row);
        while nodes[now].sql(&format!("select count(*) > 3 from kept where id >= {row}")) != "t" {
            poll_delay();
        }
        if round % 2 == 0 {
            nodes[now].kill();
        } else {
            nodes[now].json(&["switchover"]);
        }
        row = writer.stop();
        let next = find_active(&nodes);
        assert_ne!(next, now);
        nodes[next].sql(&format!("insert into kept values ({row})"));
        row += 1;
        if round % 2 == 0 {
            nodes[now].run();
        }
        consumer.assert_caught_up_with(&nodes[next]);
    }
}

/// PostgreSQL cannot copy a slot that is behind a standby's oldest transaction, until a consumer advances the slot.
#[test]
#[ignore = "full"]
fn slot_without_a_consumer_or_a_copy_is_reported_soon() {
    let programs = match postgres_skip_reason().map_or_else(newest_postgres_bin_dir, Err) {
        Ok(programs) => programs,
        Err(why) => return skip("slot_without_a_consumer_or_a_copy_is_reported_soon", &why),
    };
    let _place = acquire_test_slot();
    let mut nodes = start_logical_cluster(188, &programs);
    let active = find_active(&nodes);
    nodes.swap(0, active);
    let [active, _, standby] = &mut nodes;

    create_slots_without_copies(active, standby, &["idle"]);

    let warning = format!("{} has no copy of the logical replication slot idle", standby.name);
    let is_reported = || active.hasup(&["check"]).out.contains(&warning);
    let has_copy = || standby.sql("select count(*) from pg_replication_slots where synced and not temporary") == "1";
    wait_until(Duration::from_secs(45), || require!(is_reported(), "no warning; a copy exists: {}", has_copy()));
    assert!(!has_copy());

    wait_until(CONSUMER_TIMEOUT, || {
        active.sql("insert into later default values");
        active.sql("select count(*) from pg_logical_slot_get_changes('idle', null, null)");
        require!(has_copy() && !is_reported(), "the slot is still missing or reported")
    });
}

/// A switchover that would lose a slot is refused, and each way out that the refusal names works.
#[test]
#[ignore = "full"]
fn switchover_that_would_lose_a_logical_slot_is_refused() {
    let programs = match postgres_skip_reason().map_or_else(newest_postgres_bin_dir, Err) {
        Ok(programs) => programs,
        Err(why) => return skip("switchover_that_would_lose_a_logical_slot_is_refused", &why),
    };
    let _place = acquire_test_slot();
    let mut nodes = start_logical_cluster(252, &programs);
    let active = find_active(&nodes);
    nodes.swap(0, active);
    let [first, _, second] = &mut nodes;
    let slots_of = |node: &TestNode| {
        node.sql(
            "select string_agg(slot_name, ' ') from pg_replication_slots where plugin is not null and not temporary",
        )
    };

    create_slots_without_copies(first, second, &["read", "unneeded"]);
    let advice = ["no copy of read and unneeded", "catch up", "pg_drop_replication_slot('read')", "--force"];
    first.hasup(&["switchover", &second.name]).assert_fails(3, &advice);
    assert_eq!(first.sql("select pg_is_in_recovery()"), "f");

    // The switchover waits for a copy that is still being made.
    first.sql("select pg_drop_replication_slot('unneeded')");
    let mut switchover = first.command(&["switchover", &second.name]).spawn().unwrap();
    wait_until(CONSUMER_TIMEOUT, || {
        // This fails once the role moves.
        let consume = "select pg_current_xact_id(), count(*) from pg_logical_slot_get_changes('read', null, null)";
        psql(first).args(["-c", consume]).output().unwrap();
        require!(switchover.try_wait().unwrap().is_some(), "the switchover has not ended")
    });
    assert!(switchover.wait().unwrap().success());
    assert_eq!(slots_of(second), "read");

    second.sql("select pg_drop_replication_slot('read')");
    second.wait_for_status("a whole cluster", is_healthy_cluster);
    create_slots_without_copies(second, first, &["lost"]);
    second.wait_for_status("a warning about the missing copy", |status| {
        let warning = format!("{} has no copy of the logical replication slot lost", first.name);
        status["cluster"]["warnings"].to_string().contains(&warning)
    });
    second.json(&["switchover", &first.name, "--force"]);
    first.wait_for_status("a warning about the lost slot", |status| {
        status["cluster"]["warnings"].to_string().contains("slot lost of the former active node")
    });
}

#[test]
#[ignore = "full"]
fn switchover_is_refused_while_the_active_node_cannot_list_its_slots() {
    let programs = match postgres_skip_reason().map_or_else(newest_postgres_bin_dir, Err) {
        Ok(programs) => programs,
        Err(why) => return skip("switchover_is_refused_while_the_active_node_cannot_list_its_slots", &why),
    };
    let _place = acquire_test_slot();
    let nodes = start_logical_cluster(207, &programs);
    let active = find_active(&nodes);
    let (active, standby) = (&nodes[active], &nodes[(active + 1) % 3]);

    // The active node cannot list its slots without this file, but keeps serving.
    let file = active.data_dir().join("postgres/user-slots.json");
    let _had_file = std::fs::remove_file(&file);
    std::fs::create_dir(&file).unwrap();
    active.sql("select pg_create_logical_replication_slot('unlisted', 'test_decoding')");
    standby.hasup(&["switchover"]).assert_fails(3, &["did not list its logical replication slots", "--force"]);
    assert_eq!(active.sql("select pg_is_in_recovery()"), "f");

    standby.json(&["switchover", &standby.name, "--force"]);
    assert_eq!(standby.sql("select pg_is_in_recovery()"), "f");
}

/// Creates logical slots on `active` that `standby` cannot copy until they advance.
fn create_slots_without_copies(active: &TestNode, standby: &mut TestNode, names: &[&str]) {
    let slots = format!("pg_replication_slots where slot_name in ('{}')", names.join("', '"));
    let count_copies = format!("select count(*) from {slots} and not temporary");
    for _ in 0..3 {
        create_slots_while_stopped(active, standby, names);
        let has_replayed =
            format!("select pg_last_wal_replay_lsn() >= '{}'", active.sql("select pg_current_wal_lsn()"));
        wait_until(CONSUMER_TIMEOUT, || require!(standby.sql(&has_replayed) == "t", "the standby is behind"));
        if standby.sql(&count_copies) == "0" {
            return;
        }

        // PostgreSQL's slot sync worker was faster than the replay of the later changes.
        active.sql(&format!("select pg_drop_replication_slot(slot_name) from {slots}"));
        wait_until(CONSUMER_TIMEOUT, || require!(standby.sql(&count_copies) == "0", "a dropped slot has a copy"));
    }
    panic!("{} has copied the slots in each attempt", standby.name);
}

fn create_slots_while_stopped(active: &TestNode, standby: &mut TestNode, names: &[&str]) {
    assert_eq!(standby.stop(), Some(0));
    for name in names {
        active.sql(&format!("select pg_create_logical_replication_slot('{name}', 'test_decoding', failover => true)"));
    }
    active.sql("create table if not exists later (); insert into later default values");
    active.sql("checkpoint");
    standby.run();
    // Until the daemon responds, `hasup status` shows another node's status.
    standby.wait_for_status("replication", |status| {
        status["me"] == standby.name.as_str() && status["postgres"]["is_streaming"] == true
    });
    active.wait_for_status("contact with the standby", |status| {
        status["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(|node| node["is_reachable"] == true))
    });
}

/// A consumer keeps reading through switchovers with any installed PostgreSQL version. If a failover loses the slot,
/// `hasup status` reports it. `wal_level` must stay `logical` while the slot exists.
#[test]
#[ignore = "full"]
fn logical_consumer_survives_switchover_on_any_postgresql_version() {
    let name = "logical_consumer_survives_switchover_on_any_postgresql_version";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let programs = postgres_bin_dir();
    let mut nodes = start_logical_cluster(217, &programs);
    let consumer = set_up_consumer(&nodes, &programs);
    let mut row = 0;
    for _ in 0..2 {
        let now = find_active(&nodes);
        nodes[now].wait_for_status("a whole cluster", is_healthy_cluster);
        nodes[now].sql(&format!("insert into kept values ({row})"));
        consumer.assert_caught_up_with(&nodes[now]);
        let writer = RowWriter::start(&nodes[now], row + 1);
        nodes[now].json(&["switchover"]);
        row = writer.stop() + 1;
        let next = find_active(&nodes);
        nodes[next].sql(&format!("insert into kept values ({row})"));
        row += 1;
        consumer.assert_caught_up_with(&nodes[next]);
    }
    let now = find_active(&nodes);
    nodes[now]
        .hasup(&["postgres", "set", "wal_level=replica"])
        .assert_fails(3, &["must stay `logical`", "changes", "Nothing was changed"]);
    if nodes[now].sql("select current_setting('server_version_num')::int >= 170000") == "t" {
        return;
    }
    // Either the consumer gets every row of a client that writes immediately, or its slot is dropped with a warning.
    nodes[now].wait_for_status("a whole cluster", is_healthy_cluster);
    let now = (now + 1) % 3;
    switch_over_to_an_eager_writer(&nodes[now], row);
    if nodes[now].sql("select count(*) from pg_replication_slots where slot_name = 'changes'") == "1" {
        consumer.assert_caught_up_with(&nodes[now]);
    } else {
        nodes[now].wait_for_status("a warning of the dropped slot", |status| {
            status["cluster"]["warnings"].to_string().contains("logical replication slot changes")
        });
        nodes[now].sql("select pg_create_logical_replication_slot('changes', 'test_decoding')");
    }
    nodes[now].wait_for_status("a whole cluster", is_healthy_cluster);
    // Once a standby has this slot, it has fetched the current list of slots.
    nodes[now].sql("select pg_create_physical_replication_slot('marker')");
    for node in &nodes {
        wait_until_sql_true(node, "select count(*) = 1 from pg_replication_slots where slot_name = 'marker'");
    }
    nodes[now].kill();
    let next = find_active(&nodes);
    let told = nodes[next].wait_for_status("a warning that the consumer must start over", |status| {
        status["cluster"]["warnings"].to_string().contains("logical replication slot changes")
    });
    assert!(told["cluster"]["warnings"].to_string().contains("must resynchronize"), "{told}");
    // No query shows the loss, and yet its warning outlasts the daemon and the active role.
    nodes[now].run();
    nodes[next].wait_for_status("a whole cluster", is_healthy_cluster);
    assert_reported_across_restart(&mut nodes, next, "logical replication slot changes", Duration::from_secs(8));
    nodes[next].wait_for_status("a whole cluster", is_healthy_cluster);
    nodes[find_active(&nodes)].json(&["switchover"]);
    let next = find_active(&nodes);
    assert_reported_across_restart(&mut nodes, next, "logical replication slot changes", Duration::from_secs(8));
    let next = find_active(&nodes);
    // The advice for an operator who does not need the slot any more.
    let dismissal = "select pg_create_physical_replication_slot('changes')";
    assert!(told["cluster"]["warnings"].to_string().contains(dismissal), "{told}");
    nodes[next].sql(dismissal);
    nodes[next].wait_for_status("nothing more to do", |status| {
        !status["cluster"]["warnings"].to_string().contains("logical replication slot changes")
    });
}
