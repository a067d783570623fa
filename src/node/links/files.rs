//! The daemon's part in mirrored directories. It relays the messages between the nodes' mirror processes, which run as
//! root, and can neither read nor modify them. It also forwards API requests to the local mirror process.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hasup_api::declared::MirroredFilesInfo;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::ApiResponse;
use hasup_base::gate::Gate;
use hasup_base::sys::clock::boot_now;
use hasup_base::sys::coalesced_sleep::sleep_about;
use hasup_base::sys::socket_path;
use hasup_files::{
    DirectoryStatus, LocalMirrorRequest, LocalMirrorResponse, MuxConnection, MuxHandler, NOT_DECLARED, PreservedFiles,
    mirror_socket_path, start_mux,
};
use hasup_net::peer::{PeerRequest, PeerResponse};
use hasup_net::tls::config::MemberProtocol;
use hasup_services::{RootClient, RootStatus};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::cluster::notice::PeerNotice;
use crate::cluster::{Cluster, with_member_names};

/// The delay between attempts to connect to the local mirror process.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(256);
/// Timeout for a request that the daemon relays between two nodes' mirror processes. It exceeds the time for which a
/// request waits at the source for a change.
const RELAY_TIMEOUT: Duration = Duration::from_secs(25);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// Timeout for the full scan before a switchover. The mirror process responds after 15 s, and continues the scan.
const SCAN_TIMEOUT: Duration = Duration::from_secs(17);
/// Timeout for the mirror process to start responding after the first directory is declared.
const PROCESS_START_TIMEOUT: Duration = Duration::from_secs(3);

/// The connection to the local process that mirrors directories.
pub(crate) struct MirrorProcessLink {
    cluster: Arc<Cluster>,
    root: RootClient,
    socket: PathBuf,
    connection: Mutex<Option<MuxConnection>>,
}

impl MirrorProcessLink {
    pub(crate) fn new(cluster: &Arc<Cluster>, root: &RootClient, services_dir: &Path) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            root: root.clone(),
            socket: mirror_socket_path(services_dir),
            connection: Mutex::default(),
        }
    }

    fn connection(&self) -> Result<MuxConnection, String> {
        let trunk = self.connection.lock().clone().filter(|trunk| !trunk.is_closed());
        trunk.ok_or_else(|| "no files are mirrored there, or hasup-root.service does not run".to_owned())
    }

    /// Forwards a request from another node's mirror process to the local one.
    ///
    /// # Errors
    /// Returns a clause that explains why there is no response.
    pub(crate) async fn forward_peer_request_to_mirror(
        &self,
        node: &str,
        question: Vec<u8>,
        root: Option<RootStatus>,
    ) -> Result<Vec<u8>, String> {
        if root.is_some_and(|root| root.supports_mirroring() && root.files.is_empty() && root.wrong.is_empty()) {
            return Err(NOT_DECLARED.to_owned());
        }
        self.connection()?.request(node, question, RELAY_TIMEOUT).await
    }

    /// Waits briefly for the connection to a mirror process that has only just started.
    async fn wait_until_connected(&self) {
        let began = Instant::now();
        while self.connection().is_err() && began.elapsed() < PROCESS_START_TIMEOUT {
            sleep(CONNECT_RETRY_DELAY / 4).await;
        }
    }

    /// Returns the status of each mirrored directory on each node. If `must_scan`, the source first scans its disk.
    ///
    /// # Errors
    /// Returns a clause that explains why the statuses are unknown.
    pub(crate) async fn query_local_process(&self, must_scan: bool) -> Result<Vec<DirectoryStatus>, String> {
        // A mirror process of 0.10.0 does not know the request to scan.
        if must_scan && let Ok(response) = self.send_request(&LocalMirrorRequest::Scan, SCAN_TIMEOUT).await {
            return self.parse_statuses(response);
        }
        self.query_mirrored_directory_statuses().await
    }

    /// Returns the statuses as [`Self::query_local_process`] on the active node does, or `None` if that is this node or
    /// it does not tell.
    pub(crate) async fn query_active_node(&self, must_scan: bool) -> Option<Vec<DirectoryStatus>> {
        let state = self.cluster.store.state();
        let active = state.members.get(&state.assignment.as_ref()?.value.node)?;
        if active.id == self.cluster.local_node.me || !active.supports(Gate::MirrorStatuses) {
            return None;
        }
        let request = PeerRequest::Notice(serde_json::to_vec(&PeerNotice::MirrorStatuses { must_scan }).ok()?);
        let within = if must_scan { RELAY_TIMEOUT } else { RESPONSE_TIMEOUT };
        match self.cluster.network.peers.call(active.id, MemberProtocol::Bulk, request, within).await {
            Ok(PeerResponse::Admin(json)) => serde_json::from_slice(&json).ok(),
            Ok(_) | Err(_) => None,
        }
    }

    async fn send_request(&self, wish: &LocalMirrorRequest, within: Duration) -> Result<LocalMirrorResponse, String> {
        let question = serde_json::to_vec(wish).map_err(|error| error.to_string())?;
        let answer = self.connection()?.request("", question, within).await?;
        serde_json::from_slice(&answer).map_err(|error| error.to_string())
    }

    /// Maintains the connection to the local mirror process, if there is one. Runs until the node stops.
    pub(crate) async fn maintain_mirror_connection(self: Arc<Self>) {
        loop {
            if let Ok(stream) = socket_path::connect(&self.socket).await {
                let (trunk, work) = start_mux(
                    stream,
                    Arc::new(MirrorRequestRelay { cluster: Arc::clone(&self.cluster) }),
                    self.cluster.tasks.clone(),
                );
                *self.connection.lock() = Some(trunk);
                // The mirror process relays through this connection once it has responded to this request.
                let carry = async {
                    let mut is_told = false;
                    while let Err(why) = self.send_request(&LocalMirrorRequest::Carry, RESPONSE_TIMEOUT).await {
                        if !std::mem::replace(&mut is_told, true) {
                            tracing::warn!(why, "mirrored files do not reach other nodes yet, retrying");
                        }
                        sleep_about(CONNECT_RETRY_DELAY).await;
                    }
                    std::future::pending().await
                };
                tokio::select! {
                    () = work => {}
                    () = carry => {}
                }
            }
            sleep_about(CONNECT_RETRY_DELAY).await;
        }
    }

    async fn wait_for_mirror_process(&self) {
        if self.root.status().is_some() {
            self.wait_until_connected().await;
        }
    }

    /// Returns the state of the mirrored directories on all nodes.
    pub(crate) async fn list_mirrored_directories(&self) -> Result<ApiResponse, ApiError> {
        if self.root.status().is_some_and(|status| status.files.is_empty()) {
            return Ok(ApiResponse::Files(MirroredFilesInfo::default()));
        }
        self.wait_for_mirror_process().await;
        let (files, left_out) = tokio::join!(
            self.query_mirrored_directory_statuses(),
            self.send_request(&LocalMirrorRequest::LeftOut, RESPONSE_TIMEOUT)
        );
        let files = files.map_err(|why| mirror_unavailable_error(&why))?;
        // A `hasup root` of an earlier release does not know this request.
        let mut left_out = if let Ok(LocalMirrorResponse::LeftOut(found)) = left_out { found } else { Vec::new() };
        left_out.retain(|one| !one.paths.is_empty());
        left_out
            .iter_mut()
            .filter(|one| one.node.is_empty())
            .for_each(|one| one.node = self.cluster.local_node.name.to_string());
        let is_alone = self.cluster.other_data_node_names(&self.cluster.store.state()).is_empty();
        Ok(ApiResponse::Files(MirroredFilesInfo { files, left_out, is_alone }))
    }

    /// Returns the status of each mirrored directory on each node.
    ///
    /// # Errors
    /// Returns a clause that explains why the statuses are unknown.
    pub(crate) async fn query_mirrored_directory_statuses(&self) -> Result<Vec<DirectoryStatus>, String> {
        self.parse_statuses(self.send_request(&LocalMirrorRequest::Status, RESPONSE_TIMEOUT).await?)
    }

    fn parse_statuses(&self, response: LocalMirrorResponse) -> Result<Vec<DirectoryStatus>, String> {
        let LocalMirrorResponse::Status(mut files) = response else {
            return Err("it sent an unexpected response".to_owned());
        };
        files
            .iter_mut()
            .filter(|one| one.node.is_empty())
            .for_each(|one| one.node = self.cluster.local_node.name.to_string());
        files.sort_by(|one, other| (&one.name, &one.node).cmp(&(&other.name, &other.node)));
        Ok(files)
    }

    /// Returns the number of files that this node has preserved from each directory, declared or not.
    ///
    /// # Errors
    /// Returns a clause that explains why the numbers are unknown.
    pub(crate) async fn query_preserved_files(&self) -> Result<Vec<PreservedFiles>, String> {
        self.wait_until_connected().await;
        match self.send_request(&LocalMirrorRequest::Preserved, RESPONSE_TIMEOUT).await? {
            LocalMirrorResponse::Preserved(files) => Ok(files),
            _ => Err("it sent an unexpected response".to_owned()),
        }
    }

    /// Waits until a majority of the nodes has the contents of `path` on disk.
    pub(crate) async fn wait_for_file_replication(
        &self,
        path: PathBuf,
        within: Duration,
    ) -> Result<ApiResponse, ApiError> {
        self.wait_for_mirror_process().await;
        let wish = LocalMirrorRequest::Wait {
            path: path.into(),
            within_ms: u64::try_from(within.as_millis()).unwrap_or(u64::MAX),
        };
        match self.send_request(&wish, within + RESPONSE_TIMEOUT).await {
            // Once the lease has expired, the next active node may have asked the replicas before they had the file.
            Ok(LocalMirrorResponse::Safe(safe)) if !self.cluster.role.published.borrow().is_active_at(boot_now()) => {
                let text = format!(
                    "{} is not known to be safe: this node is no longer the active one. Repeat the change there",
                    safe.path.display()
                );
                Err(ApiError::new(ErrorCode::Unavailable, text))
            }
            Ok(LocalMirrorResponse::Safe(safe)) => Ok(ApiResponse::Safe(safe)),
            Ok(LocalMirrorResponse::NotThere(why)) => Err(ApiError::new(ErrorCode::NotFound, why)),
            Ok(LocalMirrorResponse::NotSafe(why)) => {
                let text = format!("{why}. `hasup files` shows what is missing where");
                Err(ApiError::new(ErrorCode::Unavailable, text))
            }
            Ok(_) => Err(mirror_unavailable_error("it sent an unexpected response")),
            Err(why) => Err(mirror_unavailable_error(&why)),
        }
    }
}

/// Relays the requests of the local mirror process to other nodes.
struct MirrorRequestRelay {
    cluster: Arc<Cluster>,
}

impl MuxHandler for MirrorRequestRelay {
    async fn handle(&self, node: String, question: Vec<u8>) -> Result<Vec<u8>, String> {
        let member = self
            .cluster
            .store
            .state()
            .member_named(&node)
            .map(|member| (member.id, member.supports(Gate::MirroredDirectories)));
        let (target, carries) = member.ok_or_else(|| format!("{node} is no member any more"))?;
        if target == self.cluster.local_node.me {
            // A `hasup root` before 0.11.0 treats a former primary as its own source until it learns of the next one.
            return Err(format!("{node} has given up the active role, and no other node has taken it yet"));
        }
        if !carries {
            return Err(NOT_DECLARED.to_owned());
        }
        if !self.cluster.local_node.has_database && self.cluster.current_heartbeat_report(target).is_none() {
            // A new active node starts its services as soon as it knows that the former one will not respond. With a
            // database, its takeover waits out a fixed time anyway.
            return Err(format!("{node} is unreachable"));
        }
        let request = PeerRequest::Files(question);
        match self.cluster.network.peers.call(target, MemberProtocol::Bulk, request, RELAY_TIMEOUT).await {
            Ok(PeerResponse::Files(answer)) => Ok(answer),
            Ok(other) => Err(other.error_message()),
            Err(error) => Err(with_member_names(&self.cluster.store.state(), || error.to_string())),
        }
    }
}

/// Returns the message that refuses a switchover if files were deleted from a mirrored directory and the deletion
/// awaits an operator's confirmation. The switchover would bring the files back.
pub(crate) fn held_deletion_message(files: &[DirectoryStatus]) -> Option<String> {
    let DirectoryStatus { name, node, held, .. } = files.iter().find(|one| one.held > 0)?;
    Some(format!(
        "{held} files of the mirrored directory {name} are gone on {node}, and the other nodes still have them. A \
         switchover would bring them back. Nothing was done. If they were deleted on purpose, run `sudo hasup files \
         accept {name}` on {node} first. To get them back, run `hasup switchover --force`"
    ))
}

fn mirror_unavailable_error(why: &str) -> ApiError {
    let text = format!(
        "The process that mirrors files on this machine does not answer: {why}. Nothing is known of the files. `systemctl status \
         hasup-root` shows more"
    );
    ApiError::new(ErrorCode::Unavailable, text)
}
