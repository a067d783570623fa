//! Tests of the relay between mock servers and clients, with the test acting as the daemon.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hasup_base::role::RoleSince;
use hasup_base::sys::clock::boot_now;
use hasup_transport::tls::crypto_provider;
use socket2::SockRef;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::process::run_main_loop;
use crate::{
    ReadLimit, RelayInstructions, RelayOptions, RelayPort, RelayReport, RelaySocketLocation, RelaySpawnConfig,
    RelayTiming, RelayTunnels, UpstreamServer, certificate_fingerprint, run, supervise_relay,
};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);
const FAST_TIMING: RelayTiming = RelayTiming {
    server_wait_timeout: Duration::from_secs(5),
    connect_timeout: Duration::from_millis(200),
    retry_delay: Duration::from_millis(10),
    port_check_interval: Duration::from_millis(20),
    required_free_checks: 5,
    probe_interval: Duration::from_millis(50),
    daemon_absence_timeout: Duration::from_secs(60),
};

/// A relay that runs in the test process, with a fake daemon's control connection.
struct TestRelay {
    folder: tempfile::TempDir,
    writes: SocketAddr,
    reads: SocketAddr,
    orders: RelayInstructions,
    daemon: FakeDaemon,
    work: JoinSet<std::io::Result<()>>,
}

struct FakeDaemon {
    lines: Lines<BufReader<OwnedReadHalf>>,
    write: OwnedWriteHalf,
}

impl FakeDaemon {
    async fn connect(folder: &Path) -> Self {
        let socket = relay_paths(folder).socket_path(std::process::id());
        let stream = poll_until(async || UnixStream::connect(&socket).await.ok()).await;
        let (read, write) = stream.into_split();
        Self { lines: BufReader::new(read).lines(), write }
    }

    /// Waits for a relay report that satisfies `is_meant`.
    async fn wait_for_report(&mut self, is_meant: impl Fn(&RelayReport) -> bool) -> RelayReport {
        let hearing = async {
            loop {
                let line = self.lines.next_line().await.unwrap().expect("the relay goes on");
                let report: RelayReport = serde_json::from_str(&line).unwrap();
                if is_meant(&report) {
                    return report;
                }
            }
        };
        timeout(TEST_TIMEOUT, hearing).await.expect("the relay reports it")
    }
}

fn relay_paths(folder: &Path) -> RelaySocketLocation {
    RelaySocketLocation { directory: folder.to_owned(), node: "n1".to_owned() }
}

async fn poll_until<T>(look: impl AsyncFn() -> Option<T>) -> T {
    let looking = async {
        loop {
            if let Some(found) = look().await {
                return found;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, looking).await.expect("it comes in time")
}

/// Returns an unused loopback address.
fn unused_address() -> SocketAddr {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

fn port(address: SocketAddr, is_for_reads: bool) -> RelayPort {
    RelayPort { address: address.to_string(), is_for_reads, yields: false }
}

fn server(address: SocketAddr, promoted: u64) -> UpstreamServer {
    UpstreamServer { addresses: vec![address], promoted: RoleSince(promoted), ..UpstreamServer::default() }
}

impl TestRelay {
    async fn start(version: &str, connections_max: Option<usize>, pace: RelayTiming) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (writes, reads) = (unused_address(), unused_address());
        let mut work = JoinSet::new();
        let setup = RelayOptions {
            paths: relay_paths(folder.path()),
            version: version.to_owned(),
            connections_max,
            timing: pace,
        };
        work.spawn(self::run_main_loop(setup));
        let daemon = FakeDaemon::connect(folder.path()).await;
        let orders =
            RelayInstructions { ports: vec![port(writes, false), port(reads, true)], ..RelayInstructions::default() };
        let mut relay = Self { folder, writes, reads, orders, daemon, work };
        relay.send_instructions(|_| ()).await;
        relay.daemon.wait_for_report(|report| report.open.len() == 2).await;
        relay
    }

    async fn send_instructions(&mut self, change: impl FnOnce(&mut RelayInstructions)) {
        change(&mut self.orders);
        let line = serde_json::to_string(&self.orders).unwrap() + "\n";
        self.daemon.write.write_all(line.as_bytes()).await.unwrap();
    }

    /// Tells the relay that `server` is the primary, promoted in generation `promoted`.
    async fn set_primary(&mut self, server: &EchoServer, promoted: u64) {
        let address = server.address;
        self.send_instructions(|orders| {
            orders.active = Some(self::server(address, promoted));
            orders.promoted = RoleSince(promoted);
        })
        .await;
    }
}

/// A mock server that sends its name and then echoes its input.
struct EchoServer {
    address: SocketAddr,
    serving: JoinSet<()>,
}

impl EchoServer {
    async fn start(name: &'static str) -> Self {
        Self::start_at(unused_address(), name).await
    }

    async fn start_at(address: SocketAddr, name: &'static str) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let mut open = JoinSet::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                open.spawn(async move {
                    stream.write_all(name.as_bytes()).await.ok();
                    let (mut read, mut write) = stream.split();
                    tokio::io::copy(&mut read, &mut write).await.ok();
                });
            }
        });
        Self { address, serving }
    }

    async fn stop(mut self) {
        self.serving.shutdown().await;
    }
}

/// Connects to `address` and asserts that the mock server `name` responds.
async fn connect_expecting(address: SocketAddr, name: &str) -> TcpStream {
    let mut client = TcpStream::connect(address).await.unwrap();
    assert_receives(&mut client, name).await;
    client
}

async fn assert_receives(client: &mut TcpStream, text: &str) {
    let mut heard = vec![0; text.len()];
    timeout(TEST_TIMEOUT, client.read_exact(&mut heard)).await.expect("an answer comes").unwrap();
    assert_eq!(String::from_utf8_lossy(&heard), text);
}

async fn assert_echoes(client: &mut TcpStream, text: &str) {
    client.write_all(text.as_bytes()).await.unwrap();
    assert_receives(client, text).await;
}

async fn read_until_closed(client: &mut TcpStream) -> Result<usize, ErrorKind> {
    timeout(TEST_TIMEOUT, client.read(&mut [0; 64])).await.expect("it ends").map_err(|error| error.kind())
}

#[tokio::test]
async fn failover_holds_new_clients_and_resets_connections_to_the_old_primary() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let (one, two) = (EchoServer::start("one").await, EchoServer::start("two").await);
    let mut early = TcpStream::connect(relay.writes).await.unwrap();
    relay.set_primary(&one, 2).await;
    assert_receives(&mut early, "one").await;
    assert_echoes(&mut early, "hello").await;

    relay.send_instructions(|orders| orders.active = None).await;
    assert_echoes(&mut early, "the role has not ended yet").await;
    let mut late = TcpStream::connect(relay.writes).await.unwrap();
    relay.set_primary(&two, 3).await;
    assert_eq!(read_until_closed(&mut early).await, Err(ErrorKind::ConnectionReset));
    assert_receives(&mut late, "two").await;
    // A later assignment with the same primary resets nothing.
    relay.set_primary(&two, 3).await;
    assert_echoes(&mut late, "still there").await;
}

#[tokio::test]
async fn refusing_server_is_retried() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let address = unused_address();
    relay.send_instructions(|orders| orders.active = Some(server(address, 2))).await;
    let mut client = TcpStream::connect(relay.writes).await.unwrap();
    sleep(FAST_TIMING.retry_delay * 3).await;
    let _server = EchoServer::start_at(address, "up").await;
    assert_receives(&mut client, "up").await;
}

#[tokio::test]
async fn reads_are_spread_over_the_standbys_and_fall_back_to_active() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let (active, one, two) =
        (EchoServer::start("act").await, EchoServer::start("one").await, EchoServer::start("two").await);
    relay.set_primary(&active, 2).await;
    connect_expecting(relay.reads, "act").await;
    let read = async |address: SocketAddr| {
        let mut client = TcpStream::connect(address).await.unwrap();
        let mut name = [0; 3];
        client.read_exact(&mut name).await.unwrap();
        (name, client)
    };
    let reads = relay.reads;
    let read_from = async |wanted: &[u8; 3]| {
        let (name, client) = read(reads).await;
        (name == *wanted).then_some((name, client))
    };

    // The first standby is local, and has three connections when the second appears.
    let local = UpstreamServer { is_here: true, ..server(one.address, 0) };
    relay.send_instructions(|orders| orders.standbys = vec![local]).await;
    let mut open = Vec::new();
    for _ in 0..3 {
        open.push(poll_until(async || read_from(b"one").await).await);
    }
    relay.send_instructions(|orders| orders.standbys.push(server(two.address, 0))).await;
    open.push(poll_until(async || read_from(b"two").await).await);
    relay.daemon.wait_for_report(|report| report.connections == open.len()).await;
    for _ in 0..6 {
        open.push(read(reads).await);
    }
    assert_eq!([b"one", b"two"].map(|wanted| open.iter().filter(|(name, _)| name == wanted).count()), [6, 4]);

    // A standby that is down is skipped.
    two.stop().await;
    let mut reader = connect_expecting(relay.reads, "one").await;
    relay.send_instructions(|orders| orders.promoted = RoleSince(9)).await;
    sleep(Duration::from_millis(50)).await;
    assert_echoes(&mut reader, "a standby's connections outlive a change of the role").await;
}

#[tokio::test]
async fn server_that_failed_before_it_became_a_standby_gets_its_turn_at_once() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let former_primary = unused_address();
    let (successor, standby) = (EchoServer::start("new").await, EchoServer::start("two").await);

    // A client tries the primary while that stops for a switchover.
    relay.send_instructions(|orders| orders.active = Some(server(former_primary, 1))).await;
    let mut writer = TcpStream::connect(relay.writes).await.unwrap();
    sleep(10 * FAST_TIMING.retry_delay).await;
    relay.set_primary(&successor, 2).await;
    assert_receives(&mut writer, "new").await;

    let _restarted = EchoServer::start_at(former_primary, "one").await;
    let standbys = vec![server(former_primary, 0), server(standby.address, 0)];
    relay.send_instructions(|orders| orders.standbys = standbys).await;
    let read = async || {
        let mut name = [0; 3];
        TcpStream::connect(relay.reads).await.unwrap().read_exact(&mut name).await.unwrap();
        name
    };
    poll_until(async || (read().await != *b"new").then_some(())).await;

    assert_ne!(read().await, read().await);
}

#[tokio::test]
async fn reads_stay_in_the_zone_while_a_standby_there_accepts_them() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let (near, far) = (EchoServer::start("near").await, EchoServer::start("far").await);
    let standbys = vec![server(far.address, 0), UpstreamServer { is_near: true, ..server(near.address, 0) }];
    relay.send_instructions(|orders| orders.standbys = standbys).await;

    for _ in 0..4 {
        connect_expecting(relay.reads, "near").await;
    }
    near.stop().await;
    connect_expecting(relay.reads, "far").await;
}

#[tokio::test]
async fn reads_end_at_the_limit_without_further_instructions() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let (active, standby) = (EchoServer::start("act").await, EchoServer::start("one").await);
    relay.send_instructions(|orders| orders.standbys = vec![server(standby.address, 0)]).await;
    relay.set_primary(&active, 1).await;
    let mut writer = connect_expecting(relay.writes, "act").await;
    let mut reader = connect_expecting(relay.reads, "one").await;

    // The limit also applies to a connection from before it was set, and outlasts instructions without instants.
    let (start, max_lag) = (boot_now(), Duration::from_secs(1));
    let current_as_of = [(standby.address, start), (active.address, start + Duration::from_secs(60))].into();
    let limit = ReadLimit { max_lag, current_as_of, spares_active: false };
    relay.send_instructions(|orders| orders.read_limit = Some(limit.clone())).await;
    relay.send_instructions(|orders| orders.read_limit = Some(ReadLimit { max_lag, ..ReadLimit::default() })).await;
    assert_eq!(read_until_closed(&mut reader).await, Err(ErrorKind::ConnectionReset));
    assert!(boot_now().since(start) >= max_lag);
    assert_echoes(&mut writer, "the port for writes has no limit").await;

    // A client waits for a server whose data is known to be recent.
    let mut waiting = TcpStream::connect(relay.reads).await.unwrap();
    relay.send_instructions(|orders| orders.read_limit = Some(limit)).await;
    assert_receives(&mut waiting, "act").await;
}

#[tokio::test]
async fn half_close_keeps_other_direction_open_and_slow_readers_lose_nothing() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let server = EchoServer::start("x").await;
    relay.set_primary(&server, 2).await;
    let client = connect_expecting(relay.writes, "x").await;
    let (mut read, mut write) = client.into_split();
    let sent: Vec<u8> = (0..40_000_000_u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let expected = sent.clone();
    let mut sending = JoinSet::new();
    sending.spawn(async move {
        write.write_all(&sent).await.unwrap();
        // The response continues after this half-close.
        write.shutdown().await.unwrap();
        write
    });
    // Wait until all buffers along the path are full.
    sleep(Duration::from_millis(100)).await;
    let mut heard = Vec::new();
    timeout(TEST_TIMEOUT * 3, read.read_to_end(&mut heard)).await.unwrap().unwrap();
    assert!(heard == expected, "{} of {} bytes", heard.len(), expected.len());
}

#[tokio::test]
async fn connection_reset_is_propagated_to_the_other_side() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    relay.send_instructions(|orders| orders.active = Some(server(address, 2))).await;
    let client = TcpStream::connect(relay.writes).await.unwrap();
    let (mut server, _) = listener.accept().await.unwrap();
    SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
    drop(client);
    assert_eq!(read_until_closed(&mut server).await, Err(ErrorKind::ConnectionReset));

    // A server's last message reaches the client even if the server closes with unread input.
    let mut client = TcpStream::connect(relay.writes).await.unwrap();
    let (mut server, _) = listener.accept().await.unwrap();
    client.write_all(b"never read").await.unwrap();
    server.readable().await.unwrap();
    server.write_all(b"shutting down").await.unwrap();
    drop(server);
    assert_receives(&mut client, "shutting down").await;
    assert!(matches!(read_until_closed(&mut client).await, Ok(0) | Err(ErrorKind::ConnectionReset)));
    // Both connections may have opened and closed between two reports, so reconnect to get a fresh report.
    poll_until(async || {
        let mut daemon = FakeDaemon::connect(relay.folder.path()).await;
        (daemon.wait_for_report(|_| true).await.connections == 0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn connection_over_the_limit_is_closed_and_reported() {
    let mut relay = TestRelay::start("1", Some(1), FAST_TIMING).await;
    let server = EchoServer::start("x").await;
    relay.set_primary(&server, 2).await;
    let mut first = connect_expecting(relay.writes, "x").await;
    let mut second = TcpStream::connect(relay.writes).await.unwrap();
    assert!(matches!(read_until_closed(&mut second).await, Ok(0) | Err(ErrorKind::ConnectionReset)));
    let report = relay.daemon.wait_for_report(|report| report.turned_away == 1).await;
    assert_eq!((report.connections, report.connections_max), (1, 1));
    assert_echoes(&mut first, "not disturbed").await;
    drop(first);
    relay.daemon.wait_for_report(|report| report.connections == 0).await;
    connect_expecting(relay.writes, "x").await;
}

#[tokio::test]
async fn connections_survive_daemon_restarts_and_close_after_absence_timeout() {
    let pace = RelayTiming { daemon_absence_timeout: Duration::from_secs(4), ..FAST_TIMING };
    let mut relay = TestRelay::start("1", None, pace).await;
    let server = EchoServer::start("x").await;
    relay.set_primary(&server, 2).await;
    let mut client = connect_expecting(relay.writes, "x").await;
    for _ in 0..3 {
        relay.daemon = FakeDaemon::connect(relay.folder.path()).await;
        let report = relay.daemon.wait_for_report(|_| true).await;
        assert_eq!((report.connections, report.open.len()), (1, 2), "a new daemon gets a report immediately");
        assert_echoes(&mut client, "hello").await;
    }
    // Unknown fields and lines, as from another release, are ignored.
    relay.daemon.write.write_all(b"{\"colour\": \"blue\", \"ends\": false}\nnonsense\n").await.unwrap();
    relay.daemon.wait_for_report(|report| report.open.is_empty()).await;
    assert_echoes(&mut client, "hello").await;
    let TestRelay { daemon, mut work, folder, .. } = relay;
    drop(daemon);
    assert_echoes(&mut client, "hello").await;
    assert!(matches!(timeout(TEST_TIMEOUT, work.join_next()).await, Ok(Some(Ok(Ok(()))))));
    assert!(read_until_closed(&mut client).await.is_ok_and(|read| read == 0) || client.write(b"x").await.is_ok());
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "its socket is gone");
}

#[tokio::test]
async fn port_used_by_another_program_is_bound_once_it_stays_free() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = other.local_addr().unwrap();
    relay.send_instructions(|orders| orders.ports.push(port(address, false))).await;
    let report = relay.daemon.wait_for_report(|report| !report.closed.is_empty()).await;
    assert_eq!(report.closed[&address.to_string()], "another program uses it");
    assert_eq!(report.open.len(), 2, "the others are open");
    // The other program restarts.
    drop(other);
    sleep(FAST_TIMING.port_check_interval).await;
    let other = std::net::TcpListener::bind(address).expect("it gets its port back");
    sleep(FAST_TIMING.port_check_interval * 2).await;
    drop(other);
    relay.daemon.wait_for_report(|report| report.closed.is_empty() && report.open.len() == 3).await;
}

#[tokio::test]
async fn only_connections_to_unreachable_servers_are_reset() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    // A listener with a full backlog ignores new connections, like a dead machine.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(0).unwrap();
    let gone = listener.local_addr().unwrap();
    let (there, silent) = (EchoServer::start("x").await, vec![gone]);
    relay.send_instructions(|orders| orders.standbys = vec![server(gone, 0)]).await;
    let mut lost = TcpStream::connect(relay.reads).await.unwrap();
    let (mut end, _) = listener.accept().await.unwrap();
    end.write_all(b"y").await.unwrap();
    assert_receives(&mut lost, "y").await;
    let mut filling = Vec::new();
    while let Ok(Ok(stream)) = timeout(Duration::from_millis(100), TcpStream::connect(gone)).await {
        filling.push(stream);
    }
    relay.send_instructions(|orders| orders.standbys = vec![server(there.address, 0)]).await;
    let mut kept = connect_expecting(relay.reads, "x").await;
    relay.send_instructions(|orders| orders.silent = [silent, vec![there.address]].concat()).await;
    assert_eq!(read_until_closed(&mut lost).await, Err(ErrorKind::ConnectionReset));
    assert_echoes(&mut kept, "its machine answers, if hasup there does not").await;
}

#[tokio::test]
async fn disconnected_waiting_client_is_dropped_unless_it_sent_a_cancel_request() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let cancel = [0, 0, 0, 16, 4, 210, 22, 46, 0, 0, 0, 1, 0, 0, 0, 2];
    for said in [&b"startup of one that has gone"[..], &[], &cancel] {
        TcpStream::connect(relay.writes).await.unwrap().write_all(said).await.unwrap();
    }
    relay.daemon.wait_for_report(|report| report.connections == 3).await;
    let address = listener.local_addr().unwrap();
    relay.send_instructions(|orders| orders.active = Some(server(address, 2))).await;
    let (mut stream, _) = timeout(TEST_TIMEOUT, listener.accept()).await.unwrap().unwrap();
    let mut heard = Vec::new();
    stream.read_to_end(&mut heard).await.unwrap();
    assert_eq!(heard, cancel);
    drop(stream);
    relay.daemon.wait_for_report(|report| report.connections == 0).await;
    assert!(timeout(Duration::from_millis(50), listener.accept()).await.is_err(), "nobody else came");
}

#[tokio::test]
async fn client_waits_beyond_the_timeout_only_while_that_is_extended() {
    let timing = RelayTiming { server_wait_timeout: Duration::from_millis(300), ..FAST_TIMING };
    let mut relay = TestRelay::start("1", None, timing).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();

    relay.send_instructions(|orders| orders.wait_extension = TEST_TIMEOUT).await;
    let mut patient = TcpStream::connect(relay.writes).await.unwrap();
    assert!(timeout(3 * timing.server_wait_timeout, patient.read(&mut [0])).await.is_err(), "it still waits");

    relay.send_instructions(|orders| orders.wait_extension = Duration::ZERO).await;
    let mut later = TcpStream::connect(relay.writes).await.unwrap();
    assert_eq!(timeout(TEST_TIMEOUT / 2, later.read(&mut [0])).await.unwrap().unwrap(), 0);

    relay.send_instructions(|orders| orders.active = Some(server(address, 2))).await;
    timeout(TEST_TIMEOUT, listener.accept()).await.expect("the first client gets through").unwrap();
}

#[tokio::test]
async fn cancel_request_reaches_every_server_in_use() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let (first, second) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let [one, two] = [&first, &second].map(|listener| server(listener.local_addr().unwrap(), 0));
    relay.send_instructions(|orders| orders.standbys = vec![one]).await;
    let mut client = TcpStream::connect(relay.reads).await.unwrap();
    client.write_all(b"\0\0\0\x08\x04\xd2\x16\x2f").await.unwrap();
    let (mut running, _) = timeout(TEST_TIMEOUT, first.accept()).await.unwrap().unwrap();
    running.read_exact(&mut [0; 8]).await.unwrap();
    // From now on, new connections go to the second server.
    relay.send_instructions(|orders| orders.standbys = vec![two]).await;
    let cancel = [0, 0, 0, 16, 4, 210, 22, 46, 0, 0, 0, 1, 0, 0, 0, 2];
    let asked = async {
        let mut stream = TcpStream::connect(relay.reads).await.unwrap();
        // Send the request in two parts, as a slow network might.
        stream.write_all(&cancel[..5]).await.unwrap();
        sleep(Duration::from_millis(20)).await;
        stream.write_all(&cancel[5..]).await.unwrap();
        let _ended = stream.read(&mut [0]).await;
    };
    let heard = async |listener: &TcpListener| {
        let (mut stream, _) = timeout(TEST_TIMEOUT, listener.accept()).await.unwrap().unwrap();
        let mut heard = [0; 16];
        stream.read_exact(&mut heard).await.unwrap();
        heard
    };
    let ((), by_first, by_second) = tokio::join!(asked, heard(&first), heard(&second));
    assert_eq!((by_first, by_second), (cancel, cancel));
}

#[tokio::test]
async fn relay_does_not_loop_if_server_address_is_its_own_port() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let own = relay.writes;
    relay.send_instructions(|orders| orders.active = Some(server(own, 2))).await;
    let mut client = TcpStream::connect(own).await.unwrap();
    sleep(FAST_TIMING.retry_delay * 20).await;
    let server = EchoServer::start("x").await;
    relay.set_primary(&server, 3).await;
    assert_receives(&mut client, "x").await;
    let report = relay.daemon.wait_for_report(|report| report.connections == 1).await;
    assert_eq!(report.turned_away, 0);
}

/// Not a test: the relay process that the upgrade test spawns. Its last argument is the socket directory.
#[test]
#[ignore = "not a test: a process for another test"]
fn relay_of_the_next_release() {
    let Some(folder) = std::env::args().next_back().filter(|word| word.starts_with('/')) else { return };
    let setup = RelayOptions {
        paths: relay_paths(folder.as_ref()),
        version: "2".to_owned(),
        connections_max: None,
        timing: FAST_TIMING,
    };
    run(setup).unwrap();
}

#[tokio::test]
async fn relay_of_another_release_is_replaced_and_drains_its_connections() {
    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let (one, two) = (EchoServer::start("one").await, EchoServer::start("two").await);
    relay.set_primary(&one, 2).await;
    let (mut old, mut reader) =
        (connect_expecting(relay.writes, "one").await, connect_expecting(relay.reads, "one").await);
    relay.send_instructions(|orders| orders.standbys = vec![server(two.address, 0)]).await;
    let mut of_standby = connect_expecting(relay.reads, "two").await;

    let folder = relay.folder.path();
    let name = "tests::relay_of_the_next_release";
    let arguments = ["--ignored", "--exact", name, &folder.display().to_string()].map(str::to_owned);
    let program = RelaySpawnConfig {
        path: std::env::current_exe().unwrap(),
        arguments: arguments.to_vec(),
        log: folder.join("log"),
        paths: relay_paths(folder),
        version: "2".to_owned(),
    };
    let orders = watch::Sender::new(Arc::new(relay.orders.clone()));
    let (reports, mut report) = watch::channel(Ok(RelayReport::default()));
    let mut keeping = JoinSet::new();
    keeping.spawn(supervise_relay(program, orders.subscribe(), reports));
    let is_open = |report: &Result<RelayReport, String>| {
        report.as_ref().is_ok_and(|report| report.version == "2" && report.open.len() == 2)
    };
    timeout(TEST_TIMEOUT, report.wait_for(is_open)).await.expect("the new relay takes over the ports").unwrap();
    connect_expecting(relay.writes, "one").await;
    for client in [&mut old, &mut reader, &mut of_standby] {
        assert_echoes(client, "through the old one").await;
    }
    // The old relay still learns of role changes.
    let active = Some(server(two.address, 3));
    orders.send_replace(Arc::new(RelayInstructions { active, promoted: RoleSince(3), ..relay.orders.clone() }));
    for client in [&mut old, &mut reader] {
        assert_eq!(read_until_closed(client).await, Err(ErrorKind::ConnectionReset));
    }
    assert_echoes(&mut of_standby, "until the end").await;
    drop(of_standby);
    assert!(matches!(timeout(TEST_TIMEOUT, relay.work.join_next()).await, Ok(Some(Ok(Ok(()))))), "the old one ends");
    let mut new = connect_expecting(relay.writes, "two").await;
    orders
        .send_modify(|orders| *orders = Arc::new(RelayInstructions { ends: true, ..RelayInstructions::clone(orders) }));
    timeout(TEST_TIMEOUT, keeping.join_next()).await.expect("the new one ends");
    assert!(matches!(read_until_closed(&mut new).await, Ok(0) | Err(ErrorKind::ConnectionReset)));
    assert!(TcpStream::connect(relay.writes).await.is_err());
}

/// A mock PostgreSQL that accepts TLS, and reports the first eight bytes that each client sends through it.
struct TlsServer {
    address: SocketAddr,
    certificate: rcgen::Certificate,
    received: mpsc::UnboundedReceiver<[u8; 8]>,
    _serving: JoinSet<()>,
}

impl TlsServer {
    async fn start(issuer: &rcgen::Issuer<'_, rcgen::KeyPair>) -> Self {
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::default().signed_by(&key, issuer).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key.serialize_der().try_into().unwrap())
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, received) = mpsc::unbounded_channel();
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut message = [0; 8];
                stream.read_exact(&mut message).await.unwrap();
                stream.write_all(b"S").await.unwrap();
                if let Ok(mut stream) = acceptor.accept(stream).await {
                    stream.read_exact(&mut message).await.unwrap();
                    sender.send(message).unwrap();
                }
            }
        });
        Self { address, certificate, received, _serving: serving }
    }

    async fn next_message(&mut self) -> [u8; 8] {
        timeout(TEST_TIMEOUT, self.received.recv()).await.expect("a client gets through").unwrap()
    }
}

/// Returns a new CA, and its certificate in PEM format.
fn create_ca(name: &str) -> (rcgen::Issuer<'static, rcgen::KeyPair>, String) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut parameters = rcgen::CertificateParams::default();
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    parameters.distinguished_name.push(rcgen::DnType::CommonName, name);
    let pem = parameters.self_signed(&key).unwrap().pem();
    (rcgen::Issuer::new(parameters, key), pem)
}

#[tokio::test]
async fn tunnel_reaches_only_servers_with_an_announced_certificate_or_one_of_the_cluster() {
    let (cluster_ca, cluster_pem) = create_ca("cluster");
    let (company_ca, _) = create_ca("company");
    let mut with_own = TlsServer::start(&cluster_ca).await;
    let mut announced = TlsServer::start(&company_ca).await;
    let mut impostor = TlsServer::start(&company_ca).await;

    let mut relay = TestRelay::start("1", None, FAST_TIMING).await;
    let tunnels = RelayTunnels {
        directory: relay.folder.path().join("tunnel"),
        ports: vec![relay.writes],
        cluster_ca_file: relay.folder.path().join("ca.crt"),
        fingerprints: [certificate_fingerprint(announced.certificate.der())].into(),
    };
    std::fs::write(&tunnels.cluster_ca_file, cluster_pem).unwrap();
    let socket = tunnels.directory.join(format!(".s.PGSQL.{}", relay.writes.port()));
    let send = async |message: &[u8; 8]| {
        let mut client = poll_until(async || UnixStream::connect(&socket).await.ok()).await;
        client.write_all(message).await.unwrap();
        client
    };

    // The relay reports a new port only after it has applied the route in the same message.
    let route_to = async |relay: &mut TestRelay, address: SocketAddr, promoted: u64| {
        relay.orders.tunnels = Some(tunnels.clone());
        relay.orders.ports.push(port(unused_address(), false));
        relay.send_instructions(|orders| orders.active = Some(server(address, promoted))).await;
        let count = relay.orders.ports.len();
        relay.daemon.wait_for_report(|report| report.open.len() == count).await;
    };

    route_to(&mut relay, with_own.address, 1).await;
    let _client = send(b"password").await;
    assert_eq!(&with_own.next_message().await, b"password");

    route_to(&mut relay, announced.address, 2).await;
    let _client = send(b"password").await;
    assert_eq!(&announced.next_message().await, b"password");

    route_to(&mut relay, impostor.address, 3).await;
    let mut refused = send(b"password").await;
    assert_eq!(timeout(2 * TEST_TIMEOUT, refused.read(&mut [0])).await.unwrap().unwrap(), 0);
    assert!(impostor.received.is_empty());

    // A client waits for the announcement of a renewed certificate.
    let _client = send(b"renewed!").await;
    let renewed = certificate_fingerprint(impostor.certificate.der());
    relay.send_instructions(|orders| orders.tunnels.as_mut().unwrap().fingerprints = [renewed].into()).await;
    assert_eq!(&impostor.next_message().await, b"renewed!");
}
