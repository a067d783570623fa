//! The daemon's client for `hasup root`. A lost connection does not prove that services have stopped, so no other node
//! may start them yet.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hasup_base::sys::coalesced_sleep::sleep_about;
use hasup_base::sys::socket_path;
use hasup_base::types::{BootTime, Generation};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use super::protocol::{RootMessage, RootRequest, RootStatus, encode_renewal, renewal_socket_path, request_socket_path};

/// Delay between attempts to connect to `hasup root`.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// The same until `hasup root` has been found once. It is the period at which an idle node wakes up anyway.
const FIRST_CONNECT_DELAY: Duration = Duration::from_millis(256);
/// Timeout for a response from `hasup root`, which normally responds immediately.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The idle time after which the daemon checks that `hasup root` still responds, and the time without a response after
/// which its last status is withdrawn.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// A line that is no valid request. Every release refuses it, and does nothing else.
const PROBE: &[u8] = b"{}\n";

type PendingRequest = (RootRequest, oneshot::Sender<Result<(), String>>);

/// The daemon's handle for sending requests to `hasup root` and reading its status. Cheap to clone.
#[derive(Debug, Clone)]
pub struct RootClient {
    orders: mpsc::Sender<PendingRequest>,
    status: watch::Receiver<Option<RootStatus>>,
    /// Whether the last status had no entries that depend on the role, or `None` if no status is known.
    had_none: watch::Receiver<Option<bool>>,
    path: PathBuf,
}

/// Sends lease deadline renewals to `hasup root`. Never blocks, so the heartbeat thread can use it.
#[derive(Debug)]
pub struct LeaseDeadlineSender {
    socket: Option<UnixDatagram>,
    path: PathBuf,
}

impl LeaseDeadlineSender {
    /// Creates a renewal sender for the `hasup root` process whose sockets are in `folder`. That process need not be
    /// running yet.
    pub fn new(folder: &Path) -> Self {
        let open = || -> io::Result<UnixDatagram> {
            let socket = UnixDatagram::unbound()?;
            socket.set_nonblocking(true)?;
            Ok(socket)
        };
        Self { socket: open().ok(), path: renewal_socket_path(folder) }
    }

    /// Sends `hasup root` a datagram that extends the lease deadline of `generation` to `until`. Errors are ignored.
    pub fn renew(&self, generation: Generation, until: BootTime) {
        if let Some(socket) = &self.socket {
            // If nothing listens, there are no services to keep alive.
            let _ = socket_path::shorten(&self.path)
                .and_then(|path| socket.send_to(&encode_renewal(generation, until), path.as_path()));
        }
    }
}

impl RootClient {
    /// Creates a client for the `hasup root` process whose sockets are in `folder`. The returned future maintains the
    /// connection and must be spawned.
    pub fn new(folder: &Path) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (orders, asked) = mpsc::channel(64);
        let (told, status) = watch::channel(None);
        let (note, had_none) = watch::channel(None);
        let path = request_socket_path(folder);
        let link = Self { orders, status, had_none, path: path.clone() };
        (link, maintain_connection(path, asked, StatusPublisher { status: told, had_none: note }))
    }

    /// Returns the latest status of `hasup root`, or `None` while it is not responding.
    pub fn status(&self) -> Option<RootStatus> {
        self.status.borrow().clone()
    }

    /// Returns whether `hasup root` has a socket. If not, it has not started or has exited cleanly.
    pub fn has_socket(&self) -> bool {
        // If this is unknown, services may be running.
        hasup_base::sys::optional::exists(&self.path).unwrap_or(true)
    }

    /// Returns the path of the socket on which `hasup root` sends a backup of its data.
    pub fn backup_socket(&self) -> PathBuf {
        hasup_files::backup::backup_socket_path(self.path.parent().unwrap_or(&self.path))
    }

    /// Returns a receiver for changes of the status of `hasup root`.
    pub fn watch(&self) -> watch::Receiver<Option<RootStatus>> {
        self.status.clone()
    }

    /// Sends a request to `hasup root` and waits for the response.
    ///
    /// # Errors
    /// Returns the reason why the request was not carried out.
    pub async fn request(&self, order: RootRequest) -> Result<(), String> {
        let (answer, answered) = oneshot::channel();
        let gone = || "hasup root does not answer on this machine".to_owned();
        self.orders.send((order, answer)).await.map_err(|_| gone())?;
        match timeout(RESPONSE_TIMEOUT, answered).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) | Err(_) => Err(gone()),
        }
    }

    /// Stops the services and addresses of the active role of `generation`, and returns once all are gone. Services are
    /// killed after `within`.
    ///
    /// # Errors
    /// Returns the reason why some may remain.
    pub async fn end_active_role(&self, generation: Generation, within: Duration) -> Result<(), String> {
        let is_none = match self.status.borrow().as_ref() {
            Some(status) => has_no_role_resources(status),
            // A clean exit of `hasup root` removes the socket.
            None => self.had_none.borrow().unwrap_or(false) || !self.has_socket(),
        };
        if is_none {
            return Ok(());
        }
        self.request(RootRequest::End { generation, within }).await?;
        let mut status = self.status.clone();
        let is_gone = status.wait_for(|status| status.as_ref().is_some_and(|status| !status.is_active_left));
        match timeout(within + RESPONSE_TIMEOUT, is_gone).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err("services of the active node are still being stopped".to_owned()),
        }
    }
}

/// Returns whether `status` rules out any role-dependent service or address, including an undeclared one that is still
/// stopping.
fn has_no_role_resources(status: &RootStatus) -> bool {
    status.services.is_empty() && status.addresses.is_empty() && !status.is_active_left
}

/// The channels on which the connection task publishes the status of `hasup root`.
struct StatusPublisher {
    status: watch::Sender<Option<RootStatus>>,
    had_none: watch::Sender<Option<bool>>,
}

impl StatusPublisher {
    fn publish(&self, status: RootStatus) {
        self.had_none.send_replace(Some(has_no_role_resources(&status)));
        self.status.send_replace(Some(status));
    }

    /// Clears the published status after an unreadable one has arrived.
    fn clear(&self) {
        self.had_none.send_replace(None);
        self.status.send_replace(None);
    }
}

/// Fails all requests immediately, until the last client is gone.
async fn refuse_requests(asked: &mut mpsc::Receiver<PendingRequest>) {
    while let Some((_, answer)) = asked.recv().await {
        drop(answer);
    }
}

async fn maintain_connection(path: PathBuf, mut asked: mpsc::Receiver<PendingRequest>, told: StatusPublisher) {
    let mut has_connected = false;
    loop {
        if let Ok(stream) = socket_path::connect(&path).await {
            has_connected = true;
            run_connection(stream, &mut asked, &told).await;
            told.status.send_replace(None);
        }

        // Many nodes never run `hasup root`, and should not wake up only to look for it.
        let pause =
            async { if has_connected { sleep(RECONNECT_DELAY).await } else { sleep_about(FIRST_CONNECT_DELAY).await } };
        tokio::select! {
            () = refuse_requests(&mut asked) => return,
            () = pause => {}
        }
    }
}

/// A line from `hasup root`, parsed as far as possible, since a later release may use a format that this one does not
/// know.
#[expect(clippy::large_enum_variant, reason = "one value at a time, which is never stored")]
enum ParsedLine {
    Complete(RootMessage),
    /// A status message whose contents cannot be parsed.
    Status,
    Taken,
    Refused(String),
    /// A message of an unknown kind.
    Unknown,
}

fn parse_line(line: &str) -> Option<ParsedLine> {
    if let Ok(message) = serde_json::from_str(line) {
        return Some(ParsedLine::Complete(message));
    }
    let parts: serde_json::Map<String, serde_json::Value> = serde_json::from_str(line).ok()?;
    let (kind, body) = parts.iter().next()?;
    Some(match kind.as_str() {
        "status" => ParsedLine::Status,
        "taken" => ParsedLine::Taken,
        "refused" => ParsedLine::Refused(body.to_string()),
        _ => ParsedLine::Unknown,
    })
}

async fn run_connection(stream: UnixStream, asked: &mut mpsc::Receiver<PendingRequest>, told: &StatusPublisher) {
    let (reader, mut writer) = stream.into_split();
    let mut lines = BufReader::new(reader).lines();
    let mut waiting: Option<oneshot::Sender<Result<(), String>>> = None;
    loop {
        tokio::select! {
            () = sleep(PROBE_INTERVAL) => {
                if waiting.is_some() {
                    tracing::warn!("hasup root does not respond");
                    told.status.send_replace(None);
                    // Once it responds again, a new connection gets its current status.
                    return tokio::select! {
                        _ = lines.next_line() => {}
                        () = refuse_requests(asked) => {}
                    };
                }
                if writer.write_all(PROBE).await.is_err() {
                    return;
                }
                waiting = Some(oneshot::channel().0);
            }
            line = lines.next_line() => {
                let Ok(Some(line)) = line else { return };
                let answer = match parse_line(&line) {
                    Some(ParsedLine::Complete(RootMessage::Status(status))) => {
                        told.publish(status);
                        continue;
                    }
                    Some(ParsedLine::Complete(RootMessage::Taken(status))) => {
                        told.publish(status);
                        Ok(())
                    }
                    Some(ParsedLine::Complete(RootMessage::Refused(why))) => Err(why),
                    Some(ParsedLine::Refused(why)) => Err(why),
                    // The previous status may be out of date.
                    Some(ParsedLine::Taken) => {
                        told.clear();
                        Ok(())
                    }
                    Some(ParsedLine::Status) => {
                        told.clear();
                        continue;
                    }
                    Some(ParsedLine::Unknown) => continue,
                    // Responses cannot be matched to requests after this, so reconnect.
                    None => {
                        tracing::warn!("hasup root sent an invalid message; reconnecting");
                        return;
                    }
                };
                if let Some(waiting) = waiting.take() {
                    // The caller may have timed out.
                    let _ = waiting.send(answer);
                }
            }
            Some((order, answer)) = asked.recv(), if waiting.is_none() => {
                let Ok(mut bytes) = serde_json::to_vec(&order) else { return };
                bytes.push(b'\n');
                if writer.write_all(&bytes).await.is_err() {
                    return;
                }
                waiting = Some(answer);
            }
        }
    }
}
