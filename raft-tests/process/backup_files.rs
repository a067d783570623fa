//! Tests of the backups of `declared.toml` and the mirrored directories. What hasup reports is compared with restores.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use raft_tests::program::{acquire_test_slot, skip};

use crate::files::{declare_uploads, write_upload};
use crate::node::{TestNode, find_active, read_tree, start_cluster, wait_for_check};
use crate::restore_cluster::{LONG_LEASE, TestTarget, skip_reason, succeed};
use crate::services::RootProcess;

fn path(node: &TestNode, name: &str) -> String {
    node.folder.path().join(name).display().to_string()
}

/// Returns the names, owners, modes, times, link counts and contents of everything in `directory`.
fn describe(directory: &str) -> String {
    let script = "find . -printf '%p %y %u:%g %m %T@ %n %l\n' | sort; find . -type f -exec md5sum {} + | sort";
    String::from_utf8(Command::new("sh").args(["-c", script]).current_dir(directory).output().unwrap().stdout).unwrap()
}

fn stored_files(target: &TestTarget, directory: &str) -> Vec<(PathBuf, Vec<u8>)> {
    read_tree(&Path::new(&target.path).join("files").join(directory))
}

/// Saves the output of `hasup backup key` on `node`, and returns the file's path.
fn save_recovery_key(node: &TestNode) -> String {
    let file = path(node, "recovery.key");
    fs::write(&file, succeed(node, &["backup", "key", "--declared-dir", &path(node, "")])).unwrap();
    file
}

#[test]
fn files_return_on_a_new_machine_only_with_the_recovery_key() {
    if let Some(why) = skip_reason() {
        return skip("files_return_on_a_new_machine_only_with_the_recovery_key", &why);
    }
    let _slot = acquire_test_slot();
    let mut original = TestNode::new(221);
    original.start(&[&["--no-postgres"][..], &LONG_LEASE].concat());
    declare_uploads(&original);
    let uploads = path(&original, "uploads");
    write_upload(&original, "private-name");
    fs::hard_link(format!("{uploads}/private-name"), format!("{uploads}/hard")).unwrap();
    symlink("private-name", format!("{uploads}/soft")).unwrap();
    std::os::unix::fs::lchown(format!("{uploads}/soft"), Some(fs::metadata(&uploads).unwrap().uid()), None).unwrap();
    let mut root = RootProcess::start(&original);
    original.wait_for_status("its directory", |status| status["files"][0]["role"] == "source");

    let target = TestTarget::owned_by("hasup");
    let enabled = original.hasup(&["backup", "enable", &target.path, "--declared-dir", &path(&original, "")]);
    let key_file = save_recovery_key(&original);
    assert!(enabled.code == Some(0) && enabled.err.contains(&fs::read_to_string(&key_file).unwrap()), "{enabled:?}");
    let chunks = stored_files(&target, "chunks");
    succeed(&original, &["backup", "now"]);
    assert_eq!(stored_files(&target, "chunks"), chunks);
    assert!(chunks.iter().all(|(_, bytes)| !String::from_utf8_lossy(bytes).contains("private-name")));
    assert_eq!(succeed(&original, &["backup", "list"]).matches(" files ").count(), 2);

    // A replaced root key yields backups that the stored key does not open.
    let old_key_file = path(&original, "old.key");
    fs::rename(&key_file, &old_key_file).unwrap();
    fs::write(path(&original, "root.key"), "6b".repeat(32)).unwrap();
    succeed(&original, &["backup", "now"]);
    assert!(succeed(&original, &["backup", "status"]).contains("sudo hasup backup key"));
    save_recovery_key(&original);
    assert!(!succeed(&original, &["backup", "status"]).contains("sudo hasup backup key"));

    let (expected, declared) = (describe(&uploads), fs::read(path(&original, "declared.toml")).unwrap());
    root.kill();
    original.kill();
    let mut restored = TestNode::new(222);
    let declared_dir = path(&restored, "");
    let flags = |key| ["--from", &target.path, "--recovery-key-file", key, "--declared-dir", &declared_dir];
    let attempt = |key| restored.try_start(&[&["start"][..], &flags(key)].concat());
    attempt(&old_key_file).assert_fails(3, &["wrong recovery key", "This key opens the backup"]);
    write_upload(&original, "newer");
    attempt(&key_file).assert_fails(3, &["is not empty: newer", "Nothing was changed"]);
    fs::remove_dir_all(&uploads).unwrap();

    // The smallest new chunk holds the contents, so the restore fails halfway.
    let new_chunks = stored_files(&target, "chunks").into_iter().filter(|chunk| !chunks.contains(chunk));
    let (damaged, intact) = new_chunks.filter(|(path, _)| path.is_file()).min_by_key(|(_, bytes)| bytes.len()).unwrap();
    fs::write(&damaged, "damaged").unwrap();
    attempt(&key_file).assert_fails(1, &["damaged or forged"]);
    assert!(!restored.folder.path().join("declared.toml").exists());
    fs::write(&damaged, intact).unwrap();

    let started = restored.start(&flags(&key_file));
    assert!(started["restored"]["origin"]["files_at_ms"].is_u64(), "{started}");
    assert_eq!(describe(&uploads), expected);
    assert_eq!(fs::read(path(&restored, "declared.toml")).unwrap(), declared);
    let _root = RootProcess::start(&restored);
    restored.wait_for_status("its directory", |status| status["files"][0]["role"] == "source");
    assert_eq!(describe(&uploads), expected);
}

#[test]
#[ignore = "full"]
fn next_active_node_continues_the_backups_and_refuses_vanished_files() {
    if let Some(why) = skip_reason() {
        return skip("next_active_node_continues_the_backups_and_refuses_vanished_files", &why);
    }
    let _slot = acquire_test_slot();
    let mut nodes = start_cluster(223, &[&["--no-postgres"][..], &LONG_LEASE].concat());
    nodes.iter().for_each(declare_uploads);
    let mut roots = nodes.each_ref().map(RootProcess::start);
    ["one", "two", "three"].iter().for_each(|name| write_upload(&nodes[0], name));
    nodes[0].wait_for_status("its directory", |status| status["files"][0]["role"] == "source");
    succeed(&nodes[0], &["files", "wait", &path(&nodes[0], "uploads")]);
    let (former, target) = (TestTarget::owned_by("hasup"), TestTarget::owned_by("hasup"));
    succeed(&nodes[1], &["backup", "enable", &former.path]);
    succeed(&nodes[1], &["backup", "enable", &target.path]);
    wait_for_check(&nodes[2], "the unsaved key", |check| check.out.contains("hasup backup key"));
    let key_file = save_recovery_key(&nodes[0]);
    wait_for_check(&nodes[2], "the saved key", |check| !check.out.contains("hasup backup key"));

    roots[0].kill();
    nodes[0].kill();
    let heir = 1 + find_active(&nodes[1..]);
    let uploads = path(&nodes[heir], "uploads");
    nodes[heir].wait_for_status("its services", |status| status["services_ready"] == true);
    write_upload(&nodes[heir], "four");
    succeed(&nodes[heir], &["backup", "now"]);
    let (expected, backups) = (describe(&uploads), stored_files(&target, "backups"));

    fs::rename(&uploads, path(&nodes[heir], "unmounted")).unwrap();
    fs::create_dir(&uploads).unwrap();
    nodes[heir].wait_for_status("the held deletion", |status| status["files"][0]["held"].as_u64() > Some(0));
    nodes[heir].hasup(&["backup", "now"]).assert_fails(1, &["files accept uploads"]);
    assert_eq!(stored_files(&target, "backups"), backups);
    roots.iter_mut().for_each(RootProcess::kill);
    nodes[1..].iter_mut().for_each(TestNode::kill);

    let mut restored = TestNode::new(226);
    let declared_dir = path(&restored, "");
    restored.start(&["--from", &target.path, "--recovery-key-file", &key_file, "--declared-dir", &declared_dir]);
    assert_eq!(describe(&uploads), expected);
}
