//! Tests showing that changes that inotify does not report reach the replicas, and that no switchover loses them. They
//! use memory mappings, mounts, and hard links outside the directory, and read the replicas' files directly.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nix::sched::{CloneFlags, unshare};

use super::super::control_protocol::{LocalMirrorRequest, LocalMirrorResponse};
use super::cluster::MirrorTestCluster;
use super::operations::write_unreported;

/// A child process that has a file mapped but holds no descriptor for it.
struct MappingProcess(Child);

impl MappingProcess {
    fn spawn(path: &Path) -> Self {
        // read(2) from standard input writes into the mapping.
        // In an emulator, Perl has another architecture than the test.
        const SCRIPT: &str = r#"use Config; ($mmap, $read) = $Config{archname} =~ /x86_64/ ? (9, 0) : (222, 63);
            ($path) = @ARGV; $| = 1; open F, "+<", $path or die;
            $at = syscall($mmap + 0, 0, 4096, 3, 1, fileno(F), 0); close F;
            print "\n" while syscall($read + 0, 0, $at, 3) == 3"#;
        let mut perl = Command::new("perl");
        perl.args(["-e", SCRIPT]).arg(path).stdin(Stdio::piped()).stdout(Stdio::piped());
        Self(perl.spawn().expect("the tests need perl"))
    }

    fn write(&mut self, text: &[u8; 3]) {
        self.0.stdin.as_mut().unwrap().write_all(text).unwrap();
        assert_eq!(BufReader::new(self.0.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap(), 1);
    }
}

impl Drop for MappingProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn file_starts_with(cluster: &MirrorTestCluster, node: &str, name: &str, start: &[u8]) -> bool {
    fs::read(cluster.dir(node).join(name)).is_ok_and(|content| content.starts_with(start))
}

/// Only the first write to a page changes the file's timestamps. SQLite writes its `-shm` file like this.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_through_memory_mapping_reach_replicas() {
    let mut cluster = MirrorTestCluster::new(3).await;
    let path = cluster.dir("n1").join("mapped");
    fs::write(&path, [0; 4096]).unwrap();
    let mut mapping = MappingProcess::spawn(&path);
    mapping.write(b"one");
    cluster.partition("n3");
    cluster.set_active_node("n1", 1);
    cluster.wait_until_in_sync("n1", "n2").await;
    mapping.write(b"two");
    // This replica requests contents that the file does not have any more.
    cluster.heal("n3");
    cluster.set_active_node("n1", 1);
    cluster.wait_until("the second write is copied", || file_starts_with(&cluster, "n2", "mapped", b"two")).await;
    cluster.wait_until_in_sync("n1", "n3").await;

    mapping.write(b"3rd");
    let LocalMirrorResponse::Safe(safe) = cluster.wait_for_replication("n1", "mapped").await else {
        panic!("it is not confirmed")
    };
    assert!(file_starts_with(&cluster, &safe.nodes[0], "mapped", b"3rd"));

    // Simulate a mapping that ends with a crash of the machine.
    cluster.wait_until_in_sync("n1", "n2").await;
    cluster.kill("n1").await;
    mapping.write(b"4th");
    drop(mapping);
    cluster.set_active_node("n2", 2);
    cluster.wait_until_source("n2").await;
    cluster.start("n1").await;
    cluster.set_active_node("n2", 2);
    cluster.wait_until_in_sync("n2", "n1").await;
    assert_eq!(cluster.status("n1").aside, 1);
}

/// The directory is too large to be scanned at each step, so the full scan must find the earlier change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchover_loses_no_unreported_change() {
    let mut cluster = MirrorTestCluster::new(3).await;
    let dir = cluster.dir("n1");
    (0..1100).for_each(|number| fs::write(dir.join(number.to_string()), [0; 100]).unwrap());
    let mut mapping = MappingProcess::spawn(&dir.join("1"));
    mapping.write(b"one");
    cluster.set_active_node("n1", 1);
    cluster.wait_until_in_sync("n1", "n2").await;
    let compared_at = cluster.status("n1").compared_at_ms;
    write_unreported(&dir.join("0"), cluster.folder.path()).unwrap();
    cluster.request("n2", &LocalMirrorRequest::Scan).await;
    assert!(cluster.status("n1").compared_at_ms > compared_at);
    cluster.configure_node_with_handover("n1", "n1", 1, true);
    cluster.wait_until("the source may leave", || !cluster.has_unreplicated_changes("n1")).await;
    mapping.write(b"two");
    fs::write(dir.join("late"), "late").unwrap();
    cluster.is_switchover = true;
    cluster.set_active_node("n2", 2);
    cluster.wait_until_source("n2").await;
    assert_eq!(fs::read(cluster.dir("n2").join("0")).unwrap(), fs::read(dir.join("0")).unwrap());
    assert!(file_starts_with(&cluster, "n2", "1", b"two") && file_starts_with(&cluster, "n2", "late", b"late"));
    cluster.wait_until_in_sync("n2", "n1").await;
    assert_eq!(cluster.status("n1").aside, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_finds_unreported_change_within_seconds() {
    let cluster = MirrorTestCluster::new(2).await;
    fs::write(cluster.dir("n1").join("a"), "a").unwrap();
    cluster.set_active_node("n1", 1);
    cluster.wait_until_in_sync("n1", "n2").await;
    write_unreported(&cluster.dir("n1").join("a"), cluster.folder.path()).unwrap();
    cluster.wait_until_in_sync("n1", "n2").await;
}

#[test]
fn equal_is_accurate_after_mount_inside_directory() {
    let run = |program: &str, words: &[&Path]| Command::new(program).args(words).status().unwrap().success();
    // The runtime's threads inherit the namespace.
    if unshare(CloneFlags::CLONE_NEWNS).is_err() || !run("mount", &["--make-rprivate".as_ref(), "/".as_ref()]) {
        return eprintln!("SKIPPED: nothing can be mounted here");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let cluster = MirrorTestCluster::new(2).await;
        let (media, disk) = (cluster.dir("n1").join("media"), cluster.folder.path().join("disk"));
        [&media, &disk].into_iter().for_each(|folder| fs::create_dir(folder).unwrap());
        fs::write(cluster.dir("n1").join("other"), "x").unwrap();
        cluster.set_active_node("n1", 1);
        cluster.wait_until_in_sync("n1", "n2").await;
        let until_equal = async || {
            let deadline = tokio::time::Instant::now() + super::cluster::TEST_TIMEOUT;
            loop {
                let LocalMirrorResponse::Status(found) = cluster.request("n1", &LocalMirrorRequest::Status).await
                else {
                    panic!("no status")
                };
                if found[1].equal {
                    return;
                }
                assert!(tokio::time::Instant::now() < deadline, "{found:#?}");
            }
        };
        assert!(run("mount", &["--bind".as_ref(), &disk, &media]));
        for name in ["media/first", "media/second"] {
            fs::write(cluster.dir("n1").join(name), "x").unwrap();
            until_equal().await;
            assert!(file_starts_with(&cluster, "n2", name, b"x"), "{name}");
        }
        fs::remove_file(media.join("first")).unwrap();
        cluster.wait_until_in_sync("n1", "n2").await;
        assert!(run("umount", &["--lazy".as_ref(), &media]));
        fs::write(media.join("below"), "x").unwrap();
        until_equal().await;
        assert!(file_starts_with(&cluster, "n2", "media/below", b"x"));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_replica_reports_unknown() {
    let cluster = MirrorTestCluster::new(2).await;
    cluster.set_active_node("n1", 1);
    cluster.wait_until_in_sync("n1", "n2").await;
    cluster.partition("n2");
    fs::write(cluster.dir("n1").join("upload"), "x").unwrap();
    cluster.wait_until("the copy notices", || cluster.status("n2").unknown).await;
    let LocalMirrorResponse::Status(found) = cluster.request("n2", &LocalMirrorRequest::Status).await else {
        panic!("no status")
    };
    assert!(!found[0].equal && found[0].unknown && !file_starts_with(&cluster, "n2", "upload", b"x"), "{found:#?}");
    cluster.wait_until("the lag grows", || cluster.status("n2").lag_ms > 0).await;
    cluster.heal("n2");
    cluster.wait_until_in_sync("n1", "n2").await;
    assert!(!cluster.status("n2").unknown);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_deletion_is_reported_before_and_after_source_change() {
    let cluster = MirrorTestCluster::new(2).await;
    let folder = cluster.dir("n1").join("in");
    fs::create_dir(&folder).unwrap();
    (0..30).for_each(|number| fs::write(folder.join(number.to_string()), "x").unwrap());
    cluster.set_active_node("n1", 1);
    cluster.wait_until_in_sync("n1", "n2").await;
    fs::rename(&folder, cluster.folder.path().join("gone")).unwrap();
    let LocalMirrorResponse::Status(found) = cluster.request("n2", &LocalMirrorRequest::Scan).await else {
        panic!("no status")
    };
    assert_eq!(found[0].held, 30, "{found:#?}");
    cluster.set_active_node("n2", 2);
    cluster.wait_until("the files are back", || file_starts_with(&cluster, "n1", "in/7", b"x")).await;
    assert_eq!((cluster.status("n1").restored, cluster.status("n1").held), (30, 0));
}
