//! End-to-end test of the reports about files that mirroring does not protect: an open SQLite database, and preserved
//! files whose directory is no longer declared.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

use raft_tests::program::{NEEDS_IPV4, postgres_skip_reason, skip, uses_ipv6};
use raft_tests::require;
use raft_tests::wait::wait_until;
use serde_json::json;

use crate::files::{declare_uploads, write_upload};
use crate::node::{TOLERANT_LEASE, TestNode, start_cluster, wait_for_check};
use crate::services::RootProcess;

/// Waits until `hasup salvage` on `asked` lists one file of `holder` under `path`, or none if that is `None`.
#[track_caller]
fn wait_until_listed(asked: &TestNode, holder: &TestNode, path: Option<&str>) {
    let entry =
        |path| json!({"id": "files-uploads", "node": holder.name, "path": holder.folder.path().join(path), "count": 1});
    let expected = json!(Vec::from_iter(path.map(entry)));
    wait_until(Duration::from_secs(30), || {
        let salvage = asked.json(&["salvage"]);
        require!(salvage["files"] == expected && salvage["missing"] == json!([]), "expected {expected}: {salvage}")
    });
}

fn remove_declarations(node: &TestNode, root: &RootProcess) {
    fs::write(node.folder.path().join("declared.toml"), "").unwrap();
    root.reload();
    node.wait_for_status("no mirrored directory", |status| status["files"][0].is_null());
}

fn start_mirroring(name: &str, number: u8) -> Option<([TestNode; 3], [RootProcess; 3])> {
    if let Some(why) = postgres_skip_reason().or_else(|| uses_ipv6().then(|| NEEDS_IPV4.to_owned())) {
        skip(name, &why);
        return None;
    }
    let nodes = start_cluster(number, &TOLERANT_LEASE);
    nodes.iter().for_each(declare_uploads);
    let roots = nodes.each_ref().map(RootProcess::start);
    Some((nodes, roots))
}

#[test]
#[ignore = "full"]
fn open_sqlite_database_is_a_problem_until_it_is_closed() {
    let Some((nodes, _roots)) = start_mirroring("open_sqlite_database_is_a_problem_until_it_is_closed", 187) else {
        return;
    };
    let [active, standby, _] = &nodes;
    let path = active.folder.path().join("uploads/app.db");
    write_upload(active, "app.db");
    let database = File::options().write(true).open(&path).unwrap();
    fs::write(&path, b"SQLite format 3\0").unwrap();

    let warning = format!("{} is an open SQLite database. After a failover it may be corrupt", path.display());
    let check = wait_for_check(standby, "the warning", |check| check.out.contains(&warning));
    assert_eq!(check.code, Some(1), "{check:?}");
    assert!(standby.hasup(&["files"]).out.contains(&warning));

    drop(database);
    wait_for_check(standby, "no warning", |check| !check.out.contains("SQLite"));
}

#[test]
fn preserved_files_stay_listed_without_their_declaration() {
    let Some((nodes, mut roots)) = start_mirroring("preserved_files_stay_listed_without_their_declaration", 197) else {
        return;
    };
    let [active, other, holder] = &nodes;
    write_upload(holder, "only here");
    wait_until_listed(active, holder, Some("uploads"));

    // The asking node and then the holder lose their declaration.
    remove_declarations(other, &roots[1]);
    wait_until_listed(other, holder, Some("uploads"));
    remove_declarations(holder, &roots[2]);
    let aside = Some("r-state/aside/uploads");
    nodes.iter().for_each(|asked| wait_until_listed(asked, holder, aside));

    roots[2].kill();
    let unknown = format!("preserved for salvage on {}: hasup-root does not run", holder.name);
    wait_until(Duration::from_secs(30), || {
        let listed = other.hasup(&["salvage"]).out;
        require!(listed.contains(&unknown), "{listed}")
    });
    roots[2] = RootProcess::start(holder);
    wait_until_listed(other, holder, aside);

    let sockets = holder.folder.path().join("r-root").display().to_string();
    let salvage = |action: &str| holder.hasup(&["salvage", action, "files-uploads", "--services-dir", &sockets]);
    let preserved = PathBuf::from(salvage("show").out.trim_end());
    assert_eq!(fs::read_to_string(&preserved).unwrap(), "only here");
    salvage("export").assert_fails(3, &["aside/uploads"]);
    assert_eq!(salvage("drop").code, Some(0));
    assert!(!preserved.exists());
    // The source still has the holder's last report, which counts the file.
    nodes.iter().for_each(|asked| wait_until_listed(asked, holder, None));
}
