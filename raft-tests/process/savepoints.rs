//! Test of a crash during a transaction with many savepoints. A PostgreSQL standby then accepts no connections until
//! newer WAL arrives, and every node starts as a standby.

use std::process::{Child, Command, Stdio};

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};

use crate::node::{TOLERANT_LEASE, TestNode, is_healthy_cluster};

/// Opens a transaction with 200 writing subtransactions and leaves it open. A checkpoint then records that in the WAL.
fn open_transaction_with_savepoints(node: &TestNode) -> Child {
    const BATCH: &str = "do $$ begin for i in 1..200 loop begin insert into kept values (-i); exception when others then null; end; \
                         end loop; end $$";
    let mut psql = Command::new("psql");
    psql.args(["-XAtq", "-U", "postgres", "-d", "postgres", "-h"]).arg(node.data_dir().join("sock"));
    psql.args(["-p", &node.ports[2].to_string()]);
    psql.args(["-c", "begin", "-c", BATCH, "-c", "select pg_advisory_lock(7)", "-c", "select pg_sleep(600)"]);
    let child = psql.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    node.wait_for_status("the batch", |_| node.sql("select count(*) from pg_locks where locktype = 'advisory'") == "1");
    node.sql("checkpoint");
    node.sql("insert into kept values (1)");
    child
}

#[test]
#[ignore = "full"]
fn cluster_accepts_writes_after_a_crash_with_many_open_savepoints() {
    let name = "cluster_accepts_writes_after_a_crash_with_many_open_savepoints";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let mut nodes = [141, 142, 143].map(TestNode::new);
    let started = nodes[0].start(&TOLERANT_LEASE);
    let token = started["join_token"].as_str().unwrap();
    nodes[0].sql("create table kept (row int)");

    // A single node crashes.
    let mut batch = open_transaction_with_savepoints(&nodes[0]);
    nodes[0].kill();
    batch.wait().unwrap();
    nodes[0].run();
    nodes[0].wait_for_status("a writer", |status| status["active_ready"] == true);
    nodes[0].sql("insert into kept values (2)");

    // Three nodes all lose power.
    let (first, others) = nodes.split_first_mut().unwrap();
    others.iter_mut().for_each(|node| drop(node.join(first, token)));
    first.wait_for_status("a whole cluster", is_healthy_cluster);
    let mut batch = open_transaction_with_savepoints(first);
    nodes.iter_mut().for_each(TestNode::kill);
    batch.wait().unwrap();
    nodes.iter_mut().for_each(TestNode::run);
    // Use each node's own status, because a peer's view may predate the crash.
    let is_active =
        |node: &&TestNode| node.hasup(&["status", "--json"]).out.contains("\"state\":\"active\",\"active\"");
    nodes[0].wait_for_status("a writer again", |_| nodes.iter().any(|node| is_active(&node)));
    let active = nodes.iter().find(is_active).unwrap();
    active.sql("insert into kept values (3)");
    assert_eq!(active.sql("select string_agg(row::text, ' ' order by row) from kept"), "1 1 2 3");
}
