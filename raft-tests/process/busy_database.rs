//! Tests that a switchover and a failover remove what would lengthen their write gap. They compare the order of events
//! in PostgreSQL's logs, and the write gap only with the limit that the status has promised.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use raft_tests::wait::wait_for_true;

use crate::node::{TOLERANT_LEASE, TestNode, find_active, start_cluster, wait_until_all_are_healthy};

const TIMEOUT: Duration = Duration::from_secs(60);
const TERMINATED: &str = "terminating connection due to administrator command";

/// A `psql` that runs a long statement. It is killed on drop.
struct Client(Child);

impl Client {
    fn start(node: &TestNode, statement: &str) -> Self {
        let mut psql = Command::new("psql");
        psql.args(["-X", "-U", "postgres", "-h"]).arg(node.data_dir().join("sock"));
        psql.args(["-p", &node.ports[2].to_string(), "-c", statement]).stdout(Stdio::null()).stderr(Stdio::null());
        Self(psql.spawn().unwrap())
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the timestamp of the last line with `text` in the server log of `node`.
fn logged_at(node: &TestNode, text: &str) -> Option<String> {
    let log = fs::read_to_string(node.data_dir().join("postgres/postgres.log")).unwrap();
    Some(log.lines().rfind(|line| line.contains(text))?.split(" @ ").next()?.to_owned())
}

/// Runs a report on each standby, and makes replay wait for it.
fn block_replay(primary: &TestNode, standbys: &[&TestNode]) -> Vec<Client> {
    let report = "select pg_sleep(600) from orders";
    let has_activity = |node: &TestNode, condition: &str| {
        node.sql(&format!("select count(*) from pg_stat_activity where {condition}")) == "1"
    };
    let start = |standby: &&TestNode| {
        wait_for_true("the table", TIMEOUT, || standby.sql("select count(to_regclass('orders'))") == "1");
        let client = Client::start(standby, report);
        wait_for_true("the report", TIMEOUT, || has_activity(standby, "wait_event = 'PgSleep'"));
        client
    };
    let clients = standbys.iter().map(start).collect();
    primary.sql("begin; lock table orders; update orders set id = id + 1; commit");
    let waits = "backend_type = 'startup' and wait_event_type = 'Lock'";
    wait_for_true("blocked replay", TIMEOUT, || standbys.iter().all(|standby| has_activity(standby, waits)));
    clients
}

#[test]
fn reports_that_block_replay_are_ended_early_and_count_for_the_failover_limit() {
    if let Some(why) = postgres_skip_reason() {
        return skip("reports_that_block_replay_are_ended_early_and_count_for_the_failover_limit", &why);
    }
    let _slot = acquire_test_slot();
    let mut nodes = start_cluster(54, &TOLERANT_LEASE);
    let [one, two, three] = &nodes;
    one.json(&["postgres", "set", "max_standby_streaming_delay=-1"]);
    one.sql("create table orders as select 1 as id");
    let limit = |status: &serde_json::Value| status["cluster"]["failover_limit_ms"].as_u64();
    let idle_limit = limit(&one.wait_for_status("a failover limit", |status| limit(status).is_some()));

    let _reports = block_replay(one, &[two, three]);
    one.sql("select count(pg_logical_emit_message(true, 'test', repeat('x', 1000000))) from generate_series(1, 12)");
    one.wait_for_status("a second for 10 MB of backlog", |status| limit(status) >= idle_limit.map(|idle| idle + 1000));
    one.json(&["switchover", "--to", &two.name]);
    let shutdown = logged_at(one, "received fast shutdown request").unwrap();
    for standby in [two, three] {
        let ended = logged_at(standby, TERMINATED).unwrap();
        assert!(ended < shutdown, "{}: the report ended at {ended}, the shutdown began at {shutdown}", standby.name);
    }

    wait_until_all_are_healthy(&nodes);
    let _reports = block_replay(two, &[one, three]);
    two.sql("create table lines as select generate_series(1, 700000) as id");
    let backlog = "select floor((pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn()) / 10e6)";
    let expected_limit = || {
        let seconds = [one, three].map(|standby| standby.sql(backlog).parse::<u64>().unwrap());
        idle_limit.map(|idle| idle + 1000 * seconds[0].max(seconds[1]))
    };
    let predicted = one.wait_for_status("the backlog that the standbys report", |status| {
        limit(status) == expected_limit() && limit(status) >= idle_limit.map(|idle| idle + 3000)
    });
    let lost_at = Instant::now();
    nodes[1].kill();
    let survivors = [&nodes[0], &nodes[2]];
    survivors[0].wait_for_status("a successor", |status| status["active"] != "n55" && status["active_ready"] == true);
    assert_eq!(
        survivors[find_active(&survivors)].sql("update orders set id = id returning id").lines().next(),
        Some("3")
    );
    let (gap, predicted) = (lost_at.elapsed(), Duration::from_millis(limit(&predicted).unwrap()));
    assert!(gap <= predicted, "writes resumed after {gap:?}, and the status had predicted {predicted:?}");
    for standby in survivors {
        assert!(standby.log().contains("blocked WAL replay, because the active role is moving"), "{}", standby.log());
        assert!(!standby.log().contains("the new active node needs this standby"), "{}", standby.log());
    }
}
