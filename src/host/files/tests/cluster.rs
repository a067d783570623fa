//! A test fixture of several nodes without hasup daemons. Each has a real directory and its own mirroring process. A
//! simulated network replaces the daemons and can partition a node.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use hasup_base::role::{RoleKind, RoleSince};
use hasup_base::sys::tasks::Tasks;
use hasup_base::types::NodeName;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use super::super::control_protocol::{
    DirectoryRole, DirectoryStatus, LocalMirrorRequest, LocalMirrorResponse, MirrorConfig, MirroredDirectory,
    NOT_DECLARED,
};
use super::super::entry::{EntryKind, MirrorEntry};
use super::super::mirror::display_path;
use super::super::mux::{MuxConnection, MuxHandler, start_mux};
use super::super::process::{MirrorProcess, MirrorProcessOptions};
use super::super::tree::StatFingerprint;
use super::feature_level::deliver_as_old_release;

/// Multiplies timeouts by `HASUP_FILES_PATIENCE`, for a long run at low priority.
pub(super) fn scaled_timeout(timeout: Duration) -> Duration {
    timeout * std::env::var("HASUP_FILES_PATIENCE").ok().and_then(|text| text.parse().ok()).unwrap_or(1)
}

pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The simulated network that replaces the daemons and delivers each request to its target node.
#[derive(Default)]
struct FakeNetwork {
    trunks: Mutex<BTreeMap<String, MuxConnection>>,
    /// The nodes that simulate an earlier release.
    older: Mutex<Vec<String>>,
    /// The nodes whose daemons claim that no directory is declared there.
    denied: Mutex<BTreeSet<String>>,
    /// The number of requests that a node still receives before it is partitioned.
    requests_left: Mutex<BTreeMap<String, u64>>,
}

struct FakeDaemon {
    from: String,
    wires: Arc<FakeNetwork>,
}

impl MuxHandler for FakeDaemon {
    async fn handle(&self, node: String, question: Vec<u8>) -> Result<Vec<u8>, String> {
        if let Some(left) = self.wires.requests_left.lock().get_mut(&node) {
            match left.checked_sub(1) {
                Some(fewer) => *left = fewer,
                None => _ = self.wires.trunks.lock().remove(&node),
            }
        }
        let (is_there, trunk) = {
            let wires = self.wires.trunks.lock();
            (wires.contains_key(&self.from), wires.get(&node).cloned())
        };
        if self.wires.denied.lock().contains(&node) {
            return Err(format!("{node}: {NOT_DECLARED}"));
        }
        let trunk = trunk.filter(|_| is_there).ok_or("no connection")?;
        let older = self.wires.older.lock().clone();
        let answer = if older.is_empty() {
            trunk.request(&self.from, question, TEST_TIMEOUT).await
        } else {
            deliver_as_old_release(&self.from, &node, &older, question, &trunk).await
        };
        let is_there = self.wires.trunks.lock().contains_key(&self.from);
        // Drop a response that was in flight when the node was partitioned.
        if is_there { answer } else { Err("the connection ended".to_owned()) }
    }
}

pub(super) struct MirrorTestCluster {
    pub(super) folder: TempDir,
    pub(super) names: Vec<String>,
    pub(super) processes: BTreeMap<String, (Arc<MirrorProcess>, Tasks)>,
    wires: Arc<FakeNetwork>,
    trunks: BTreeMap<String, MuxConnection>,
    pub(super) exclude: Vec<String>,
    pub(super) owned_by_root: bool,
    pub(super) bytes_per_second: Option<u64>,
    /// Whether the last role change was a switchover from a healthy node.
    pub(super) is_switchover: bool,
    /// The cluster id that the nodes are given.
    pub(super) cluster: String,
    /// For each node that has run `rejoin`, the name of the diverged history that it left.
    pub(super) parted: BTreeMap<String, String>,
    /// The number of the membership, if the cluster has no database.
    pub(super) membership: Option<u64>,
}

impl MirrorTestCluster {
    pub(super) async fn new(count: usize) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let names: Vec<String> = (1..=count).map(|number| format!("n{number}")).collect();
        let mut cluster = Self {
            folder,
            names: names.clone(),
            processes: BTreeMap::new(),
            wires: Arc::default(),
            trunks: BTreeMap::new(),
            exclude: vec!["*.tmp".to_owned()],
            owned_by_root: true,
            bytes_per_second: None,
            is_switchover: false,
            cluster: "one".to_owned(),
            parted: BTreeMap::new(),
            membership: None,
        };
        for name in &names {
            fs::create_dir_all(cluster.dir(name)).unwrap();
            cluster.start(name).await;
        }
        cluster
    }

    pub(super) fn dir(&self, name: &str) -> PathBuf {
        self.folder.path().join(name).join("tree")
    }

    pub(super) async fn start(&mut self, name: &str) {
        let home = self.folder.path().join(name);
        fs::write(home.join("root.key"), "17".repeat(32)).unwrap();
        let options = MirrorProcessOptions {
            socket: home.join("sock"),
            state_dir: home.join("state"),
            key: home.join("root.key"),
            user: None,
        };
        let (keeper, listener) = MirrorProcess::start(options).unwrap();
        let tasks = Tasks::new();
        let served = Arc::clone(&keeper);
        tasks.spawn("accept", async move {
            while let Ok((stream, _)) = listener.accept().await {
                served.serve(stream);
            }
        });
        let stream = UnixStream::connect(home.join("sock")).await.unwrap();
        let carrier = FakeDaemon { from: name.to_owned(), wires: Arc::clone(&self.wires) };
        let (trunk, work) = start_mux(stream, Arc::new(carrier), tasks.clone());
        tasks.spawn("carrier", work);
        self.wires.trunks.lock().insert(name.to_owned(), trunk.clone());
        self.trunks.insert(name.to_owned(), trunk);
        assert_eq!(self.request(name, &LocalMirrorRequest::Carry).await, LocalMirrorResponse::Carried);
        self.processes.insert(name.to_owned(), (keeper, tasks));
    }

    /// Stops a node's mirroring process abruptly.
    pub(super) async fn kill(&mut self, name: &str) {
        self.wires.trunks.lock().remove(name);
        let (keeper, tasks) = self.processes.remove(name).unwrap();
        keeper.shut_down().await;
        tasks.drain().await;
    }

    /// Makes these nodes send and receive the messages of an earlier release.
    pub(super) fn set_old_release_nodes(&self, names: &[&str]) {
        *self.wires.older.lock() = names.iter().map(|name| (*name).to_owned()).collect();
    }

    pub(super) fn upgrade_node(&self, name: &str) {
        self.wires.older.lock().retain(|older| older != name);
    }

    pub(super) fn partition(&self, name: &str) {
        self.wires.trunks.lock().remove(name);
    }

    /// Partitions a node for good once it has received `requests` more requests.
    pub(super) fn partition_after(&self, name: &str, requests: u64) {
        self.wires.requests_left.lock().insert(name.to_owned(), requests);
    }

    pub(super) fn is_partitioned(&self, name: &str) -> bool {
        !self.wires.trunks.lock().contains_key(name)
    }

    /// Sets whether a node's daemon claims that no directory is declared there.
    pub(super) fn set_daemon_denies_directory(&self, name: &str, is_so: bool) {
        let mut denied = self.wires.denied.lock();
        if is_so {
            denied.insert(name.to_owned())
        } else {
            denied.remove(name)
        };
    }

    pub(super) fn heal(&self, name: &str) {
        self.wires.trunks.lock().insert(name.to_owned(), self.trunks[name].clone());
    }

    /// Informs every reachable node that `source` is active.
    pub(super) fn set_active_node(&self, source: &str, generation: u64) {
        let names = self.processes.keys().filter(|name| self.wires.trunks.lock().contains_key(*name));
        names.for_each(|name| self.configure_node(name, source, generation));
    }

    pub(super) fn configure_node(&self, name: &str, source: &str, generation: u64) {
        self.configure_node_with_handover(name, source, generation, false);
    }

    /// Informs one node that `source` is active, and whether it is about to hand over its role.
    pub(super) fn configure_node_with_handover(&self, name: &str, source: &str, generation: u64, leaves: bool) {
        let standing = match (name == source, leaves) {
            (true, true) => RoleKind::HandingOver,
            (true, false) => RoleKind::Active,
            (false, _) => RoleKind::Standby,
        };
        self.configure_node_role(name, source, generation, standing);
    }

    pub(super) fn configure_node_role(&self, name: &str, source: &str, generation: u64, standing: RoleKind) {
        let directory = MirroredDirectory {
            name: "tree".to_owned(),
            path: self.dir(name),
            exclude: self.exclude.clone(),
            bytes_per_second: self.bytes_per_second,
            owned_by_root: self.owned_by_root,
        };
        let others: Vec<NodeName> =
            self.names.iter().filter(|other| *other != name).map(|other| other.parse().unwrap()).collect();
        let told = MirrorConfig {
            parted: self.parted.get(name).cloned().unwrap_or_default(),
            cluster: self.cluster.clone(),
            directories: vec![directory],
            standing,
            taken: RoleSince(generation),
            in_order: self.is_switchover,
            source: Some(source.parse().unwrap()),
            others,
            membership: self.membership,
        };
        self.processes[name].0.apply_config_line(&serde_json::to_string(&told).unwrap());
    }

    /// Returns a node's current status. The process reports a cached one while another thread holds the state lock.
    pub(super) fn status(&self, name: &str) -> DirectoryStatus {
        let process = &self.processes[name].0;
        match process.mirror("tree") {
            Ok((mirror, _)) => mirror.status(),
            Err(_) => process.statuses().pop().unwrap_or_default(),
        }
    }

    /// Returns whether the source has changes that too few replicas have, so that it cannot hand over its role yet.
    pub(super) fn has_unreplicated_changes(&self, name: &str) -> bool {
        self.processes[name].0.has_unreplicated_changes_now()
    }

    /// Returns a text dump of a node's index.
    pub(super) fn dump_index(&self, name: &str) -> String {
        let Ok((mirror, _)) = self.processes[name].0.mirror("tree") else { return String::new() };
        let state = mirror.state();
        let line = |(item, seen): (MirrorEntry, StatFingerprint)| {
            let MirrorEntry { version, kind, mode, modified, .. } = &item;
            let kind = match kind {
                EntryKind::File { size, link, .. } => format!("file of {size} bytes, link {link}"),
                other => format!("{other:?}"),
            };
            format!(
                "  {name} knows {:?}: {kind}, {version:?}, {mode:o}, {modified}, {seen:?}\n",
                display_path(&item.path)
            )
        };
        state.tree.all().map(line).collect()
    }

    pub(super) async fn wait_until(&self, what: &str, is_so: impl Fn() -> bool) {
        self.wait_up_to(TEST_TIMEOUT, what, is_so).await;
    }

    /// Waits until `is_so`. A failure also shows earlier statuses, as a scan may have repaired the cause since.
    pub(super) async fn wait_up_to(&self, timeout: Duration, what: &str, is_so: impl Fn() -> bool) {
        let timeout = scaled_timeout(timeout);
        let statuses = || self.processes.keys().map(|name| (name, self.status(name))).collect::<Vec<_>>();
        let (began_at, mut earlier) = (Instant::now(), None);
        loop {
            // Only a check that began after the deadline shows that it was missed.
            let waited = began_at.elapsed();
            if is_so() {
                return;
            }

            assert!(waited <= timeout, "{what}: {:#?}\nearlier: {earlier:?}", statuses());
            if waited > timeout * 3 / 4 {
                earlier.get_or_insert_with(statuses);
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(super) async fn wait_until_source(&self, name: &str) {
        self.wait_until("the source", || self.status(name).role == DirectoryRole::Source).await;
    }

    /// Waits until rsync finds no difference between `source` and `copy`, and the replica reports "equal".
    pub(super) async fn wait_until_in_sync(&self, source: &str, copy: &str) {
        let printed = Mutex::new(String::new());
        let is_same = || {
            let difference = rsync_diff(&self.dir(source), &self.dir(copy));
            if let Some(first) = difference.lines().next()
                && std::mem::replace(&mut *printed.lock(), first.to_owned()) != first
            {
                eprintln!("the first difference between {source} and {copy}: {first}");
            }
            difference.is_empty()
        };
        self.wait_until(&format!("{copy} is as {source}"), is_same).await;
        self.wait_until("it says so", || self.status(copy).equal).await;
    }

    pub(super) async fn request(&self, name: &str, wish: &LocalMirrorRequest) -> LocalMirrorResponse {
        let answer = self.trunks[name]
            .request("", serde_json::to_vec(wish).unwrap(), scaled_timeout(TEST_TIMEOUT))
            .await
            .unwrap();
        serde_json::from_slice(&answer).unwrap()
    }

    pub(super) async fn wait_for_replication(&self, name: &str, path: &str) -> LocalMirrorResponse {
        self.request(name, &LocalMirrorRequest::Wait { path: self.dir(name).join(path).into(), within_ms: 3000 }).await
    }
}

/// Returns the changes that rsync would make to `copy`.
pub(super) fn rsync_diff(source: &Path, copy: &Path) -> String {
    let from = format!("{}/", source.display());
    let words = ["-aHAXi", "--checksum", "--delete", "--dry-run", "--exclude=*.tmp"];
    let told = Command::new("rsync").args(words).arg(from).arg(copy).output().expect("the tests need rsync");
    String::from_utf8_lossy(&told.stdout).into_owned() + &String::from_utf8_lossy(&told.stderr)
}
