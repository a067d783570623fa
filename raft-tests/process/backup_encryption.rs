//! Tests of encrypted backups: what the target reveals, what `enable` refuses, and restores with the recovery key.

use std::fs;
use std::path::Path;
use std::process::Command;

use raft_tests::program::{acquire_test_slot, skip};
use serde_json::Value;

use crate::backup::{backup_skip_reason, postgres_dir};
use crate::consul::{get, put};
use crate::node::{TestNode, postgres_bin_dir, read_tree};
use crate::restore_cluster::{LONG_LEASE, skip_reason, succeed};

/// Runs the manual's commands for a restore without hasup in `work`, and returns what the database answers to `query`.
fn restore_as_in_the_manual(target: &Path, key_file: &Path, work: &Path, query: &str) -> String {
    let page = include_str!("../../src/manual/backup-encryption.md");
    let section = page.split_once("## Restore without hasup").unwrap().1;
    let blocks = section.split("```sh\n").skip(1).map(|block| block.split_once("```").unwrap().0);
    let script = format!(
        "{}echo '{query}' | runuser -u postgres -- {}/postgres --single -F -D $DATA -c hot_standby=off \
         -c archive_mode=off postgres",
        blocks.collect::<String>(),
        postgres_bin_dir().display()
    );
    let data = postgres_dir();
    let mut shell = Command::new("bash");
    shell.args(["-e", "-c", &script]).current_dir(work).env("TARGET", target).env("KEY_FILE", key_file);
    shell.env("DATA", data.path()).env("PGBACKREST_LOCK_PATH", work).env("PGBACKREST_LOG_LEVEL_FILE", "off");
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn marker(target: &str) -> Value {
    serde_json::from_slice(&fs::read(format!("{target}/hasup.json")).unwrap()).unwrap()
}

#[test]
fn encrypted_target_is_restored_with_the_recovery_key_alone() {
    if let Some(why) = backup_skip_reason().or_else(skip_reason) {
        return skip("encrypted_target_is_restored_with_the_recovery_key_alone", &why);
    }
    let _slot = acquire_test_slot();
    let mut original = TestNode::new(132);
    original.start(&LONG_LEASE);
    original.sql("create table rows as select 4711 as n");
    original.json(&["postgres", "set", "work_mem=9MB"]);
    put(&original, "kv/color", "green");
    let folder = original.folder.path().to_owned();
    let as_root = |words: &[&str]| original.hasup(&[words, &["--declared-dir", folder.to_str().unwrap()]].concat());
    let save_key = |name: &str, digits: &str| {
        fs::write(folder.join("root.key"), digits.repeat(32)).unwrap();
        let printed = as_root(&["backup", "key"]);
        fs::write(folder.join(name), printed.out).unwrap();
        printed.err
    };
    let dirs = [postgres_dir(), postgres_dir(), postgres_dir()];
    let [target, plain, work] = dirs.each_ref().map(|dir| dir.path().to_str().unwrap());

    succeed(&original, &["backup", "enable", plain, "--no-wait"]);
    save_key("right.key", "6b");
    as_root(&["backup", "enable", "--encrypt"]).assert_fails(3, &["only a new target", "Nothing was changed"]);
    let enabled = as_root(&["backup", "enable", target, "--encrypt"]);
    let right = folder.join("right.key");
    assert!(enabled.code == Some(0) && enabled.err.contains(&fs::read_to_string(&right).unwrap()), "{enabled:?}");
    assert_eq!([plain, target].map(|it| marker(it)["format"].clone()), [1, 2]);

    original.hasup(&["backup", "enable", plain]).assert_fails(3, &["are encrypted", "--no-encrypt"]);
    original.hasup(&["backup", "enable", target, "--no-encrypt"]).assert_fails(3, &["it is encrypted"]);
    assert!(save_key("wrong.key", "7c").contains("Keep both"));
    as_root(&["backup", "enable", "--encrypt"]).assert_fails(3, &["not with the one that ends in"]);
    succeed(&original, &["backup", "enable", target, "--keep", "3d"]);
    assert_eq!(original.json(&["backup", "status"])["encrypted_with"], marker(target)["encryption"]["recovery_key_id"]);
    original.kill();

    for (path, bytes) in read_tree(Path::new(target)).into_iter().filter(|(path, _)| path.is_file()) {
        let is_public = path.parent() == Some(Path::new(target)) || path.starts_with(format!("{target}/probe"));
        let is_encrypted = bytes.is_empty() || bytes.starts_with(b"Salted__") || bytes.starts_with(b"hasup keys 2\n");
        // pgBackRest's later releases write the files of a bundle without that heading.
        assert!(is_public || is_encrypted || path.to_string_lossy().contains("/bundle/"), "{path:?}");
        assert!(!String::from_utf8_lossy(&bytes).contains("work_mem"), "{path:?}");
    }
    let answer = restore_as_in_the_manual(Path::new(target), &right, Path::new(work), "select n from rows");
    assert!(answer.contains("4711"), "{answer}");
    let settings: Value = serde_json::from_slice(&fs::read(format!("{work}/settings.json")).unwrap()).unwrap();
    assert_eq!(settings["postgres"]["settings"]["work_mem"], "9MB");

    let mut restored = TestNode::new(133);
    let [right, wrong] = ["right.key", "wrong.key"].map(|name| folder.join(name).display().to_string());
    restored.try_start(&["start", "--from", target]).assert_fails(3, &["is encrypted", "--recovery-key-file"]);
    let refused = restored.try_start(&["start", "--from", target, "--recovery-key-file", &wrong]);
    refused.assert_fails(3, &["wrong recovery key", "Nothing was changed"]);
    fs::write(&wrong, [&wrong, &right].map(|file| fs::read_to_string(file).unwrap()).concat()).unwrap();
    restored.start(&["--from", target, "--recovery-key-file", &wrong, "--skip-files"]);
    assert_eq!(restored.sql("select n, current_setting('work_mem') from rows"), "4711|9MB");
    assert_eq!(get(&restored, "kv/color?raw").text(), "green");
    restored.hasup(&["backup", "enable", work]).assert_fails(3, &["are encrypted", "--no-encrypt"]);
}
