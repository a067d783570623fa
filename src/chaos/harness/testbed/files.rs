//! The mirrored test directory of a run: declared on every host along with the services, and checked at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};
use hasup_base::types::hex;
use hasup_chaos_schedule::Schedule;
use nix::unistd::User;
use ring::rand::SystemRandom;
use serde::Deserialize;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::Testbed;
use super::judge;
use crate::checkers::{FinalMirroredDirContents, ReplicaContents, Verdict, files_kept, lost_files};
use crate::clients::rows;
use crate::hosts::{HOST_ROOT_DIR, Host};
use crate::journal::Journal;
use crate::journal::uploads::FileFingerprint;
use crate::testbed::cluster_setup::HEALTHY_TIMEOUT;

/// The name under which the mirrored test directory is declared.
const DECLARED_NAME: &str = "chaos-files";
/// The delay before the replicas are checked. For this long, the last change may still be in transit and a node's
/// reported sync status out of date.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Timeout for the replicas to get in sync once the cluster is healthy and nothing changes any more.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// The JSON output of `hasup files status`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct FilesStatusOutput {
    files: Vec<ReplicaStatusEntry>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ReplicaStatusEntry {
    name: String,
    node: String,
    equal: Option<bool>,
}

/// Returns the path of the mirrored test directory inside each host.
pub(super) fn path_on_host() -> PathBuf {
    Path::new(HOST_ROOT_DIR).join("files")
}

/// Returns the local path of a host's mirrored test directory.
fn local_path(host: &Host) -> PathBuf {
    host.root().join(HOST_ROOT_DIR.trim_start_matches('/')).join("files")
}

/// Returns the `declared.toml` entry for the mirrored test directory.
pub(super) fn declaration() -> String {
    format!("\n[[files]]\nname = \"{DECLARED_NAME}\"\npath = \"{}\"\n", path_on_host().display())
}

/// Creates the mirrored test directory on a host, and those of the `declared` directories that are directly in the
/// host's own [`HOST_ROOT_DIR`]. All belong to `user`.
pub(super) fn create_directories(host: &Host, declared: &[PathBuf], user: &User) -> anyhow::Result<()> {
    let own = declared.iter().filter(|path| path.parent() == Some(Path::new(HOST_ROOT_DIR)));
    let own = own.filter_map(|path| Some(local_path(host).with_file_name(path.file_name()?)));
    own.chain([local_path(host)]).try_for_each(|folder| create_directory(&folder, user))
}

fn create_directory(folder: &Path, user: &User) -> anyhow::Result<()> {
    let make = || {
        fs::create_dir(folder)?;
        chown(folder, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
        // A power cut may follow soon.
        File::open(folder)?.sync_all()
    };
    make().with_context(|| format!("make {}", folder.display()))
}

/// Generates the secret key that `hasup root` shares among all machines of a cluster, in the format of its key file.
pub(super) fn generate_hasup_root_shared_key() -> anyhow::Result<String> {
    let key: [u8; 32] = ring::rand::generate(&SystemRandom::new())
        .map_err(|_| {
            anyhow::anyhow!("the kernel gives no random numbers, so no key could be made; nothing was started")
        })?
        .expose();
    Ok(hex::encode(&key) + "\n")
}

/// Returns the flags with which the clients find the mirrored test directory.
pub(super) fn mirrored_dir_flags(testbed: &Testbed) -> Vec<OsString> {
    let roots = testbed.network.hosts.iter().map(|host| format!("{}={}", host.name, host.root().display()));
    let roots = roots.collect::<Vec<_>>().join(",");
    vec!["--mirrored".into(), path_on_host().into(), "--roots".into(), roots.into()]
}

/// Waits until the replicas are in sync, reads the directory on every member's host, and runs the `files_kept`
/// checker. Also returns the number of confirmed files that were lost.
pub(super) async fn check_files_kept(
    testbed: &Testbed,
    journal: &Journal,
    schedule: &Schedule,
) -> anyhow::Result<(Verdict, usize)> {
    let active = judge::active_node(testbed).await?;
    sleep(SETTLE_TIME).await;
    let equal = wait_for_synced_replicas(testbed, &active).await?;
    let mut found = FinalMirroredDirContents { active: active.clone(), ..FinalMirroredDirContents::default() };
    // In a lossy run, a deleted row may reappear without its file.
    if testbed.has_database && !schedule.lossy {
        found.referenced_files = referenced_files(testbed, &active).await?;
    }
    let folder = |name: &str| testbed.network.host(name).map(local_path).with_context(|| format!("no host {name}"));
    let files = |name: &str| testbed.network.host(name).map(|host| host.root().with_file_name("ns/mnt"));
    let source = files(&active).with_context(|| format!("no host {active}"))?;
    let mut is_compared = true;
    for name in mirroring_members(testbed) {
        let own = folder(name)?;
        let mut tree = ReplicaContents {
            is_equal: equal.contains(name),
            files: fingerprint_files(&own)?,
            differences: Vec::new(),
        };
        if tree.is_equal && *name != active {
            let copy = files(name).with_context(|| format!("no host {name}"))?;
            let differences = compare_with_rsync((&source, &path_on_host()), (&copy, &path_on_host())).await?;
            is_compared &= differences.is_some();
            tree.differences = differences.unwrap_or_default();
        }
        found.trees.insert(name.clone(), tree);
    }
    let mut verdict = files_kept(journal, &found);
    if !is_compared {
        let told = "rsync is missing, so no other program compared the directories: apt-get install rsync";
        verdict.findings.push(told.to_owned());
    }
    Ok((verdict, lost_files(journal, &found)))
}

/// Returns the names of the members that mirror files. A node that has joined as a replica mirrors none.
fn mirroring_members(testbed: &Testbed) -> impl Iterator<Item = &String> {
    testbed.supervisors.iter().map(|member| &member.node.name).filter(|name| !testbed.replicas.contains(*name))
}

/// Waits until every member's replica is in sync with the active node or the timeout expires. Returns the nodes that
/// are in sync, including the active node.
async fn wait_for_synced_replicas(testbed: &Testbed, active: &str) -> anyhow::Result<BTreeSet<String>> {
    let node = &testbed.supervisor(active)?.node;
    let deadline = Instant::now() + SYNC_TIMEOUT;
    loop {
        let told = node.run_command(&["files", "status"], COMMAND_TIMEOUT).await;
        let told = told.and_then(|told| serde_json::from_value(told).context("parse the output of `hasup files`"));
        let is_over = Instant::now() > deadline;
        match told {
            Ok(FilesStatusOutput { files }) => {
                let equal = files
                    .into_iter()
                    .filter(|copy| copy.name == DECLARED_NAME && copy.equal == Some(true))
                    .map(|copy| copy.node);
                let equal: BTreeSet<String> = equal.chain([active.to_owned()]).collect();
                if is_over || mirroring_members(testbed).all(|name| equal.contains(name)) {
                    return Ok(equal);
                }
            }
            Err(error) if is_over => return Err(error),
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the files that rows of the uploads table refer to.
async fn referenced_files(testbed: &Testbed, active: &str) -> anyhow::Result<BTreeMap<String, FileFingerprint>> {
    let (way_in, _, targets) = judge::fetch_member_connection_info(testbed).await?;
    let target: Vec<_> = targets.into_iter().filter(|target| target.name == active).collect();
    let sql = "SELECT name || ' ' || bytes || ' ' || hash FROM hasup_uploads";
    let columns = rows::query_all_nodes_after_catch_up(&way_in.access, &target, active, sql, HEALTHY_TIMEOUT).await?;
    columns.into_values().flatten().map(|row| parse_upload_row(&row)).collect()
}

/// Parses a row of the uploads table into file name and fingerprint.
fn parse_upload_row(row: &str) -> anyhow::Result<(String, FileFingerprint)> {
    let words: Vec<&str> = row.split(' ').collect();
    let content = match words[..] {
        [_, bytes, hash] => FileFingerprint::parse(bytes, hash),
        _ => None,
    };
    Ok((words[0].to_owned(), content.with_context(|| format!("`{row}` names no file"))?))
}

/// Returns the fingerprint of every file in a directory without subdirectories.
fn fingerprint_files(folder: &Path) -> anyhow::Result<BTreeMap<String, FileFingerprint>> {
    let told = || format!("read {}", folder.display());
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(folder).with_context(told)? {
        let entry = entry.with_context(told)?;
        if entry.file_type().with_context(told)?.is_file() {
            let bytes = fs::read(entry.path()).with_context(|| format!("read {}", entry.path().display()))?;
            files.insert(entry.file_name().to_string_lossy().into_owned(), FileFingerprint::from_bytes(&bytes));
        }
    }
    Ok(files)
}

/// Returns the differences that rsync finds between a replica and its source, one per line, or `None` if rsync is
/// missing. It compares contents, names, owners, modes, times, links and attributes.
///
/// Each directory is given as its host's `/proc/…/ns/mnt` and the path inside the host, because rsync resolves paths
/// through `/proc` in its own namespace.
async fn compare_with_rsync(source: (&Path, &Path), copy: (&Path, &Path)) -> anyhow::Result<Option<Vec<String>>> {
    // The other end is started through a remote shell that ignores the host name.
    let shell = format!("sh -c 'shift; exec nsenter --mount={} -- \"$@\"' sh", copy.0.display());
    let mut command = Command::new("nsenter");
    command.arg(format!("--mount={}", source.0.display())).args(["--", "rsync", "-aHAX", "--checksum", "--delete"]);
    // The trailing slash compares the directory's contents, not the directory itself.
    command.args(["--dry-run", "-i", "-e", &shell]).arg(format!("{}/", source.1.display()));
    command.arg(format!("copy:{}/", copy.1.display()));
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await.context("run nsenter")?;
    let said = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        return Ok(Some(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()));
    }
    if said.contains("failed to execute rsync") {
        return Ok(None);
    }
    bail!("rsync could not compare {} with {}: {}", copy.1.display(), source.1.display(), said.trim());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declaration_is_valid_toml_and_root_key_is_random_hex() {
        let read: toml::Table = declaration().parse().unwrap();
        assert_eq!(read["files"][0]["path"].as_str(), Some("/run/disk/files"));
        let key = generate_hasup_root_shared_key().unwrap();
        assert!(key.trim_end().len() == 64 && key.trim_end().bytes().all(|byte| byte.is_ascii_hexdigit()), "{key}");
        assert_ne!(key, generate_hasup_root_shared_key().unwrap());
    }

    #[test]
    fn row_parses_to_file_name_and_fingerprint() {
        let content = FileFingerprint::from_bytes(b"abc");
        assert_eq!(parse_upload_row(&format!("u1.7 {content}")).unwrap(), ("u1.7".to_owned(), content));
        assert!(parse_upload_row("u1.7").is_err() && parse_upload_row("u1.7 3 x").is_err());
    }

    #[tokio::test]
    async fn directory_is_fingerprinted_and_compared_with_rsync_if_installed() {
        let folder = tempfile::tempdir().unwrap();
        let [one, other] = ["one", "other"].map(|name| folder.path().join(name));
        for place in [&one, &other] {
            fs::create_dir(place).unwrap();
        }
        fs::write(one.join("u1.7"), "abc").unwrap();
        assert_eq!(
            fingerprint_files(&one).unwrap(),
            BTreeMap::from([("u1.7".to_owned(), FileFingerprint::from_bytes(b"abc"))])
        );
        let files = Path::new("/proc/self/ns/mnt");
        match compare_with_rsync((files, &one), (files, &other)).await.unwrap() {
            None => eprintln!("SKIPPED: rsync is missing"),
            Some(found) => assert!(found.iter().any(|line| line.ends_with("u1.7")), "{found:?}"),
        }
    }
}
