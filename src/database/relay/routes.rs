//! Routing in the relay: chooses the server for a new connection and decides when existing connections are reset.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hasup_base::role::RoleSince;
use hasup_base::sys::clock::boot_now;
use parking_lot::Mutex;
use rustix::net::{RecvFlags, recv};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::process::RelayTiming;
use crate::protocol::{RelayInstructions, UpstreamServer};
use crate::read_limit::ReadDeadlines;

/// The time for which a standby is tried last after it has failed to accept a connection.
const FAILURE_MEMORY: Duration = Duration::from_secs(10);

/// The code that follows the length in a PostgreSQL cancel request, in place of the protocol version.
pub(crate) const CANCEL_REQUEST_CODE: [u8; 4] = [4, 210, 22, 46];
/// Maximum size of a cancel request: 12 bytes of header and a secret key of up to 256 bytes.
const CANCEL_BYTES_MAX: usize = 12 + 256;
/// Interval at which the relay polls for the rest of a client's first message.
const FIRST_MESSAGE_POLL_INTERVAL: Duration = Duration::from_millis(5);
const FIRST_MESSAGE_POLLS_MAX: u32 = 100;
/// TCP keepalive idle time and probe interval for server connections. After [`KEEPALIVE_PROBES`] unanswered probes, the
/// server counts as gone.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_PROBES: u32 = 3;
/// Number of connection probes to a server whose node sends no heartbeats before its connections are reset.
const CONNECT_PROBES: u32 = 2;

/// Connects new clients to the right PostgreSQL server and tracks which connections must be reset. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct RelayRouter {
    orders: watch::Receiver<Arc<RelayInstructions>>,
    cuts: Arc<watch::Sender<ResetEvents>>,
    /// The number of choices among the standbys so far, by which they take turns.
    turns: Arc<AtomicUsize>,
    /// The time at which each address last failed to accept a connection.
    failed_at: Arc<Mutex<BTreeMap<SocketAddr, Instant>>>,
    /// The number of open connections per server.
    in_use: Arc<Mutex<BTreeMap<SocketAddr, usize>>>,
    /// The relay's own listen addresses, which must never be used as a server.
    own: Arc<Mutex<Vec<SocketAddr>>>,
    pub(crate) read_deadlines: Arc<ReadDeadlines>,
    pace: RelayTiming,
}

/// The events that reset connections: the newest promotion, and servers found unreachable.
#[derive(Debug, Default)]
struct ResetEvents {
    promoted: RoleSince,
    /// A counter of server losses. `lost` holds its value at each server's most recent loss.
    losses: u64,
    lost: BTreeMap<SocketAddr, u64>,
}

/// A connection to a PostgreSQL server, with the trigger that resets it.
#[derive(Debug)]
pub(crate) struct UpstreamConnection {
    pub(crate) server: TcpStream,
    pub(crate) reset: ResetTrigger,
}

/// Signals when a relayed connection must be reset.
#[derive(Debug)]
pub(crate) struct ResetTrigger {
    pub(crate) address: SocketAddr,
    cuts: watch::Receiver<ResetEvents>,
    in_use: Arc<Mutex<BTreeMap<SocketAddr, usize>>>,
    promoted: RoleSince,
    losses: u64,
}

impl ResetTrigger {
    /// Resolves once the server has lost the active role or become unreachable.
    pub(crate) async fn triggered(&mut self) {
        let (address, promoted, losses) = (self.address, self.promoted, self.losses);
        let is_cut = |cuts: &ResetEvents| {
            promoted != RoleSince(0) && promoted < cuts.promoted
                || cuts.lost.get(&address).is_some_and(|lost| *lost > losses)
        };
        if self.cuts.wait_for(is_cut).await.is_err() {
            // The relay is exiting.
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for ResetTrigger {
    fn drop(&mut self) {
        let mut in_use = self.in_use.lock();
        if let Some(count) = in_use.get_mut(&self.address) {
            *count -= 1;
        }
        in_use.retain(|_, count| *count > 0);
    }
}

impl RelayRouter {
    pub(crate) fn new(orders: watch::Receiver<Arc<RelayInstructions>>, pace: RelayTiming) -> Self {
        let cuts = Arc::new(watch::Sender::default());
        Self {
            orders,
            cuts,
            turns: Arc::default(),
            failed_at: Arc::default(),
            in_use: Arc::default(),
            own: Arc::default(),
            read_deadlines: Arc::default(),
            pace,
        }
    }

    /// Adds `address` to the relay's listen addresses if `is_open` is set, and otherwise removes it. The list serves to
    /// detect server connections that loop back to the relay.
    pub(crate) fn set_listen_address_registered(&self, address: SocketAddr, is_open: bool) {
        let mut own = self.own.lock();
        own.retain(|known| *known != address);
        own.extend(is_open.then_some(address));
    }

    /// Connects to the server for a new client, retrying during a failover or while the server refuses. Returns `None`
    /// if the wait times out or the client disconnects.
    pub(crate) async fn connect_with_retry(
        &self,
        client: &TcpStream,
        is_for_reads: bool,
    ) -> Option<UpstreamConnection> {
        let mut orders = self.orders.clone();
        let began_at = Instant::now();
        let mut limit = Duration::ZERO;
        let mut has_waited = false;
        loop {
            // The end of an extension must not drop the clients that have waited through it.
            limit = limit.max(self.pace.server_wait_timeout + orders.borrow().wait_extension);
            let deadline = began_at + limit;
            if Instant::now() >= deadline {
                break;
            }

            let servers = candidate_servers(&orders.borrow_and_update(), is_for_reads);
            if has_waited && has_client_disconnected(client).await {
                return None;
            }
            let other = |now: &Arc<RelayInstructions>| candidate_servers(now, is_for_reads) != servers;
            let trying = async {
                for server in self.order_by_turn(&servers) {
                    if let Some(way) = self.connect(server).await {
                        return Some(way);
                    }
                }
                // A server that is starting refuses connections briefly.
                sleep(if servers.is_empty() { self.pace.server_wait_timeout } else { self.pace.retry_delay }).await;
                None
            };
            tokio::select! {
                biased;
                way = trying => if way.is_some() { return way },
                changed = orders.wait_for(other) => if changed.is_err() { return None },
                () = tokio::time::sleep_until(deadline) => {}
            }
            has_waited = true;
        }
        tracing::info!("a client was disconnected: no server became available within {limit:?}");
        None
    }

    /// Returns `servers` in the order in which to try them: the standbys in this zone in turn, the other standbys in
    /// turn, and then the active node. Going by their open connections would send every client to a standby that accepts
    /// none.
    fn order_by_turn<'a>(&self, servers: &'a [UpstreamServer]) -> Vec<&'a UpstreamServer> {
        let (standbys, active): (Vec<_>, Vec<_>) = servers.iter().partition(|server| server.promoted == RoleSince(0));
        if standbys.is_empty() {
            return active;
        }

        let turn = self.turns.fetch_add(1, Ordering::Relaxed);
        let (near, far): (Vec<_>, Vec<_>) = standbys.into_iter().partition(|server| server.is_near);
        let mut ordered = Vec::new();
        for mut group in [near, far] {
            let first = turn.checked_rem(group.len()).unwrap_or(0);
            group.rotate_left(first);
            ordered.extend(group);
        }

        let mut failed_at = self.failed_at.lock();
        failed_at.retain(|_, at| at.elapsed() < FAILURE_MEMORY);
        ordered.sort_by_key(|server| server.addresses.iter().all(|address| failed_at.contains_key(address)));
        ordered.extend(active);
        ordered
    }

    async fn connect(&self, server: &UpstreamServer) -> Option<UpstreamConnection> {
        for address in &server.addresses {
            let cuts = self.cuts.subscribe();
            let losses = cuts.borrow().losses;
            let connected = timeout(self.pace.connect_timeout, TcpStream::connect(address)).await;
            let Ok(Ok(stream)) = connected else {
                self.failed_at.lock().insert(*address, Instant::now());
                continue;
            };
            // The server may have lost the active role while connecting.
            let is_over = server.promoted != RoleSince(0) && server.promoted < cuts.borrow().promoted;
            if is_over || self.is_self_connection(&stream) || configure_server_socket(&stream).is_err() {
                continue;
            }
            *self.in_use.lock().entry(*address).or_default() += 1;
            let in_use = Arc::clone(&self.in_use);
            let cut = ResetTrigger { cuts, in_use, address: *address, promoted: server.promoted, losses };
            return Some(UpstreamConnection { server: stream, reset: cut });
        }
        None
    }

    /// Forwards a cancel request to all servers in use except `told`. The relay cannot know which one runs the
    /// statement, and the others ignore the request.
    pub(crate) async fn broadcast_cancel_request(&self, request: Vec<u8>, told: SocketAddr) {
        let others: Vec<SocketAddr> = self.in_use.lock().keys().copied().filter(|address| *address != told).collect();
        let mut asked = JoinSet::new();
        for address in others {
            let (request, limit) = (request.clone(), self.pace.connect_timeout);
            asked.spawn(timeout(limit, async move {
                let mut server = TcpStream::connect(address).await?;
                server.write_all(&request).await?;
                // The server's only response is to close the connection.
                server.read(&mut [0]).await
            }));
        }
        while asked.join_next().await.is_some() {}
    }

    /// Returns whether `stream` leads back to this relay, which would then connect to itself until it runs out of file
    /// descriptors.
    fn is_self_connection(&self, stream: &TcpStream) -> bool {
        let (Ok(peer), Ok(local)) = (stream.peer_addr(), stream.local_addr()) else { return false };
        let is_here = peer.ip() == local.ip() || peer.ip().is_loopback();
        let leads_back =
            |own: &SocketAddr| *own == peer || own.ip().is_unspecified() && own.port() == peer.port() && is_here;
        let is_own = self.own.lock().iter().any(leads_back);
        if is_own {
            tracing::warn!(address = %peer, "this port was given as PostgreSQL's address; see postgres.advertise");
        }
        is_own
    }

    /// Forgets the failures of the `standbys` that the current instructions do not list. Such a server failed while it
    /// stopped or started, and the daemon has seen it running since.
    pub(crate) fn forget_failures_of_new_standbys(&self, standbys: &[UpstreamServer]) {
        let current = Arc::clone(&self.orders.borrow());
        let new = standbys.iter().filter(|standby| !current.standbys.contains(standby));

        let mut failed_at = self.failed_at.lock();
        for address in new.flat_map(|standby| &standby.addresses) {
            failed_at.remove(address);
        }
    }

    /// Resets the connections to servers that were promoted before `promoted`.
    pub(crate) fn reset_connections_to_older_primaries(&self, promoted: RoleSince) {
        self.cuts.send_if_modified(|cuts| {
            let is_new = cuts.promoted < promoted;
            cuts.promoted = promoted.max(cuts.promoted);
            is_new
        });
    }

    /// Probes the servers whose node sends no heartbeats, and resets the connections to those that are unreachable.
    /// Runs until the relay exits.
    pub(crate) async fn monitor_silent_servers(self) {
        let mut orders = self.orders.clone();
        loop {
            let Ok(silent) = orders.wait_for(|now| !now.silent.is_empty()).await.map(|now| now.silent.clone()) else {
                return;
            };
            for address in silent {
                let is_in_use = self.in_use.lock().contains_key(&address);
                if is_in_use && self.is_unreachable(address).await {
                    tracing::info!(%address, "the server cannot be reached any more: its connections are reset");
                    self.cuts.send_modify(|cuts| {
                        cuts.losses += 1;
                        cuts.lost.insert(address, cuts.losses);
                    });
                }
            }
            sleep(self.pace.probe_interval).await;
        }
    }

    async fn is_unreachable(&self, address: SocketAddr) -> bool {
        for _ in 0..CONNECT_PROBES {
            match timeout(self.pace.connect_timeout, TcpStream::connect(address)).await {
                // A refusal proves that the machine is up, and its kernel has already closed any dead connections.
                Ok(Ok(_)) => return false,
                Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return false,
                _ => {}
            }
        }
        true
    }
}

/// Returns the servers to try. For reads: the standbys and the active node, if their data is recent enough. For writes:
/// only the active node.
fn candidate_servers(orders: &RelayInstructions, is_for_reads: bool) -> Vec<UpstreamServer> {
    let mut servers: Vec<UpstreamServer> = orders.standbys.iter().filter(|_| is_for_reads).cloned().collect();
    servers.extend(orders.active.clone());
    if let Some(limit) = orders.read_limit.as_ref().filter(|_| is_for_reads) {
        let now = boot_now();
        servers.retain(|server| !limit.spares_active || server.promoted == RoleSince(0));
        servers.retain(|server| server.addresses.iter().any(|address| limit.admits(*address, now)));
    }
    servers
}

fn configure_server_socket(server: &TcpStream) -> io::Result<()> {
    server.set_nodelay(true)?;
    let probes = TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    SockRef::from(server).set_tcp_keepalive(&probes)
}

/// Returns the client's first message if it is a cancel request, without consuming it.
pub(crate) async fn peek_cancel_request(client: &TcpStream) -> Option<Vec<u8>> {
    let mut request = vec![0; CANCEL_BYTES_MAX];
    for _ in 0..FIRST_MESSAGE_POLLS_MAX {
        let read = client.peek(&mut request).await.ok()?;
        let length = request.first_chunk().map(|length| u32::from_be_bytes(*length) as usize);
        if read == 0
            || read >= 8 && request[4..8] != CANCEL_REQUEST_CODE
            || length.is_some_and(|length| length > CANCEL_BYTES_MAX)
        {
            return None;
        }
        if let Some(length) = length.filter(|length| (8..=read).contains(length)) {
            request.truncate(length);
            return Some(request);
        }
        // The message is still incomplete.
        sleep(FIRST_MESSAGE_POLL_INTERVAL).await;
    }
    None
}

/// Returns whether a waiting client has disconnected, so that no server needs to be contacted. A client that sent a
/// cancel request may close immediately and is still served.
async fn has_client_disconnected(client: &TcpStream) -> bool {
    let Ok(Ok(ready)) = timeout(Duration::ZERO, client.ready(Interest::READABLE)).await else { return false };
    let mut first = [0; 8];
    let first =
        recv(client, &mut first[..], RecvFlags::PEEK | RecvFlags::DONTWAIT).map(|(read, _)| first[..read].to_vec());
    ready.is_read_closed() && !first.is_ok_and(|first| first.get(4..) == Some(&CANCEL_REQUEST_CODE))
}
