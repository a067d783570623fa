//! No move of the active role loses mirrored files that a standby's full disk has rejected, in any kind of cluster.

use std::fs;
use std::time::Duration;

use raft_tests::http::HttpRequest;
use raft_tests::program::{NEEDS_IPV4, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::Value;

use crate::files::{SmallTmpfs, declare_uploads, write_upload};
use crate::link_faults::nodes_with_obstacle;
use crate::node::{TOLERANT_LEASE, TestNode, find_active, start_cluster};
use crate::services::RootProcess;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The size of each of the `PHOTOS`. A `SmallTmpfs` has space for two.
const PHOTO_BYTES: usize = 100_000;
const PHOTOS: [&str; 5] = ["photo1", "photo2", "photo3", "photo4", "photo5"];

pub(crate) fn write_photos(node: &TestNode) {
    for name in PHOTOS {
        write_upload(node, name);
        fs::write(node.folder.path().join("uploads").join(name), vec![7; PHOTO_BYTES]).unwrap();
    }
}

fn count_photos(node: &TestNode) -> usize {
    let is_whole = |name: &&str| {
        fs::read(node.folder.path().join("uploads").join(name)).is_ok_and(|photo| photo.len() == PHOTO_BYTES)
    };
    PHOTOS.into_iter().filter(is_whole).count()
}

/// Waits until the rows of `hasup files` on `node` satisfy `is_so`, and returns them.
fn wait_for_files(node: &TestNode, what: &str, is_so: impl Fn(&[Value]) -> bool) -> Vec<Value> {
    wait_until(TIMEOUT, || {
        let output = node.hasup(&["files", "--json"]);
        let listing: Value = serde_json::from_str(&output.out).unwrap_or_default();
        let rows = listing["files"].as_array().cloned().unwrap_or_default();
        require!(is_so(&rows), "{what}: {output:?}").map(|()| rows)
    })
}

fn wait_for_equal_replicas(node: &TestNode, count: usize) -> Vec<Value> {
    let is_equal_replica = |row: &&Value| row["role"] == "copy" && row["equal"] == true;
    wait_for_files(node, "equal replicas", |rows| rows.iter().filter(is_equal_replica).count() == count)
}

fn check_moves_with_a_full_standby(name: &str, number: u8, has_database: bool) {
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let kind: &[&str] = if has_database { &[] } else { &["--no-postgres"] };
    let mut nodes = start_cluster(number, &[kind, &TOLERANT_LEASE].concat());
    nodes.iter().for_each(declare_uploads);
    let Some(small_disk) = SmallTmpfs::mount(&nodes[1]) else { return skip(name, "mount is not allowed here") };
    let _roots = nodes.each_ref().map(RootProcess::start);
    let full = nodes[1].name.clone();
    nodes[0].json(&["nodes", "set", &full, "priority=200"]);
    wait_for_equal_replicas(&nodes[0], 2);

    // The standby has had no time to lag.
    write_photos(&nodes[0]);
    nodes[0].hasup(&["switchover", &full]).assert_fails(3, &["files uploads", "No space left", "--force"]);
    nodes[0].json(&["switchover"]);
    assert_eq!(find_active(&nodes), 2, "a switchover avoids the preferred standby");

    wait_for_equal_replicas(&nodes[2], 1);
    let names_only_full = |status: &Value| {
        let lacks_only_files = nodes_with_obstacle(status, "files_behind") == [full.as_str()]
            && nodes_with_obstacle(status, "services_blocked").is_empty();
        let is_standby = status["nodes"][0]["state"] == "standby" && status["nodes"][1]["state"] == "standby";
        lacks_only_files
            && is_standby
            && status["cluster"].to_string().contains(&format!("{full} is not ready to take over"))
    };
    nodes[2].wait_for_status("one standby that is not ready", names_only_full);
    nodes[2].stop();
    assert_eq!(find_active(&nodes[..2]), 0, "a shutdown avoids the preferred standby");
    nodes[2].run();
    wait_for_equal_replicas(&nodes[0], 1);

    nodes[0].json(&["switchover", "--force", &full]);
    if !has_database {
        let is_blocked = |row: &Value| row["trouble"].as_str().is_some_and(|it| it.contains("may exist only on"));
        wait_for_files(&nodes[1], "a blocked takeover", |rows| rows.iter().any(is_blocked));
        let sockets = nodes[1].folder.path().join("r-root").display().to_string();
        nodes[1].json(&["files", "proceed", "uploads", "--services-dir", &sockets]);
    }
    let follows = |row: &&Value| row["trouble"].as_str().is_some_and(|it| it.contains("the active node lacks files"));
    let rows = wait_for_files(&nodes[1], "two holders", |rows| rows.iter().filter(follows).count() == 2);
    assert!(rows.iter().all(|row| row["equal"] == false), "{rows:?}");
    // A fetch that fails takes up space for a moment, so the second photo may need another attempt.
    wait_until(TIMEOUT, || {
        let [first, small, third] = nodes.each_ref().map(count_photos);
        assert_eq!([first, third], [5, 5], "the holders keep all photos");
        require!(small == 2, "the full disk has {small} photos")
    });
    nodes[1].wait_for_status("no blame for files that the active node lacks", |status| {
        status["me"] == full.as_str() && nodes_with_obstacle(status, "files_behind").is_empty()
    });
    nodes[1].hasup(&["nodes", "remove", &nodes[0].name]).assert_fails(3, &["could not fetch 3 files of uploads"]);

    small_disk.resize("8m");
    let rows = wait_for_equal_replicas(&nodes[1], 2);
    assert_eq!(nodes.each_ref().map(count_photos), [5; 3]);
    assert!(rows.iter().all(|row| row["aside"] == 0), "{rows:?}");
}

#[test]
#[ignore = "full"]
fn no_move_loses_files_with_a_database() {
    check_moves_with_a_full_standby("no_move_loses_files_with_a_database", 184, true);
}

#[test]
#[ignore = "full"]
fn no_move_loses_files_without_a_database() {
    check_moves_with_a_full_standby("no_move_loses_files_without_a_database", 187, false);
}

/// A witness mirrors nothing, so it has to ask the active node.
#[test]
#[ignore = "full"]
fn witness_refuses_a_switchover_that_would_lose_or_restore_files() {
    let name = "witness_refuses_a_switchover_that_would_lose_or_restore_files";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    if uses_ipv6() {
        return skip(name, NEEDS_IPV4);
    }
    let [mut active, mut standby, mut witness] = [181, 182, 183].map(TestNode::new);
    let started = active.start(&[&["--no-postgres"][..], &TOLERANT_LEASE].concat());
    let token = started["join_token"].as_str().unwrap();
    standby.join(&active, token);
    witness.join_with(&active, token, &["--witness"]);
    [&active, &standby].into_iter().for_each(declare_uploads);
    let mut roots = [&active, &standby].map(RootProcess::start);
    write_photos(&active);
    wait_for_equal_replicas(&active, 1);
    wait_until(TIMEOUT, || {
        let metrics = HttpRequest::new(&witness.api_address(), "GET /metrics").send().unwrap().text();
        require!(metrics.contains("\"uploads\""), "the witness does not know the directory: {metrics}")
    });

    let uploads = active.folder.path().join("uploads");
    fs::rename(&uploads, active.folder.path().join("away")).unwrap();
    witness.hasup(&["switchover"]).assert_fails(3, &["would bring them back"]);

    fs::rename(active.folder.path().join("away"), &uploads).unwrap();
    roots[0].kill();
    write_upload(&active, "unsent");
    active.wait_for_status("the end of hasup root", |status| status.to_string().contains("hasup-root does not run"));
    active.hasup(&["switchover"]).assert_fails(3, &["may lack the latest files", "--force"]);
}
