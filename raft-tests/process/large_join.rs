//! Test that a node joins a cluster with a database of 10 GB, shows its progress, and resumes the copy after a crash.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use raft_tests::program::{acquire_test_slot, skip};
use raft_tests::require;
use raft_tests::wait::wait_until_every;
use serde_json::Value;

use crate::node::{TestNode, slow_ipv4_skip_reason};

const DATABASE_BYTES: u64 = 10_000_000_000;
/// The space for two databases and their WAL.
const NEEDED_BYTES: u64 = 28_000_000_000;
const COPY_TIMEOUT: Duration = Duration::from_secs(1200);

fn output_of(script: &str) -> String {
    String::from_utf8(Command::new("sh").args(["-c", script]).output().unwrap().stdout).unwrap()
}

/// Returns the inode and creation time of each complete 1 GiB segment of a table on `node`.
fn complete_segments(node: &TestNode) -> BTreeSet<String> {
    let script = format!("find {} -size 1073741824c -exec stat -c '%i %w' {{}} +", node.data_dir().display());
    output_of(&script).lines().map(str::to_owned).collect()
}

fn wait_during_copy(node: &TestNode, is_so: impl Fn(&Value) -> bool) {
    wait_until_every(Duration::from_millis(500), COPY_TIMEOUT, || {
        let status = serde_json::from_str(&node.hasup(&["status", "--json"]).out).unwrap_or_default();
        require!(is_so(&status), "{status}")
    });
}

#[test]
fn join_of_10_gb_shows_progress_and_resumes_after_a_crash() {
    let too_small = || {
        let free: u64 = output_of("df -B1 --output=avail /tmp | tail -1").trim().parse().unwrap();
        (free < NEEDED_BYTES).then(|| "it needs 28 GB in /tmp".to_owned())
    };
    if let Some(why) = slow_ipv4_skip_reason().or_else(too_small) {
        return skip("join_of_10_gb_shows_progress_and_resumes_after_a_crash", &why);
    }
    let _slot = acquire_test_slot();
    let [mut one, mut two, _] = TestNode::three_in_subnet(129);
    let started = one.start(&["--options", "check_ttl_multiplier=10,write_stall_limit=10m"]);
    // One short row for each page makes a large table with little WAL.
    one.sql("create table wide (n int, filler char(800)) with (fillfactor = 10, autovacuum_enabled = off)");
    let rows = DATABASE_BYTES.div_ceil(8192);
    one.sql(&format!("insert into wide select n, n::text from generate_series(1, {rows}) n"));
    one.sql("checkpoint");

    let mut joining = two.spawn(&["join", &one.peer_address(), "--token", started["join_token"].as_str().unwrap()]);
    wait_during_copy(&two, |status| {
        let progress = &status["progress"];
        progress["total_bytes"].as_u64() >= Some(DATABASE_BYTES)
            && progress["seconds_left"].is_u64()
            && progress["percent"].as_u64().is_some_and(|percent| (40..100).contains(&percent))
    });
    two.kill();
    joining.wait().unwrap();
    let copied = complete_segments(&two);
    assert!((2..9).contains(&copied.len()), "{copied:?}");

    two.run();
    wait_during_copy(&two, |status| status["me"] == two.name.as_str() && status["state"] == "standby");
    assert!(copied.is_subset(&complete_segments(&two)), "complete files were copied again: {}", two.log());
    assert_eq!(two.sql("select count(*), sum(n) from wide"), format!("{rows}|{}", rows * (rows + 1) / 2));
}
