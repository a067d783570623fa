//! The peer server, which accepts connections on the peer port and dispatches member and join requests.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hasup_base::codec;
use hasup_base::types::{NodeId, NodeName};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::server::Acceptor;
use tokio::io::{AsyncWrite, AsyncWriteExt, WriteHalf, split};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::admission::{HandshakeLimiter, JoinThrottle};
use super::frame::{Frame, NON_MEMBER_PAYLOAD_MAX, PAYLOAD_MAX, append_frame, read_frame};
use super::join::{JoinGrant, JoinRefusal, JoinRequest, PREVIEW_FRAME_ID, PreviewRequest, PreviewResponse, TokenProof};
use super::message::{PeerRefusal, PeerRequest, PeerResponse, PeerVerdict, PeerWelcome, RequestEnvelope};
use super::prepare_socket;
use super::site::{IDLE_TIMEOUT, PAIRING_FRAME_ID, SITE_FRAME_ID};
use crate::tls::{CertificateInfo, NodeIdentity, PeerProtocol, TlsContext};

/// Timeout for the TLS handshake of an incoming peer connection. A member needs milliseconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for receiving the join request of an unauthenticated client.
const JOIN_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for deciding on a join request, which includes consulting the members and the dial-back probes.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of join requests handled concurrently. All nodes and replicas of the largest cluster may join at once.
const JOINS_MAX: usize = 16;
/// Timeout for writing responses. A client that reads more slowly is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Upper bound on the time spent on one peer request, whatever timeout the request specifies.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of requests handled concurrently per connection. Further requests wait in the socket.
const REQUESTS_MAX: usize = 1024;
/// Maximum number of connections on the peer port. Each member needs only a few, so only a bug reaches it.
const CONNECTIONS_MAX: usize = 2048;

/// Maximum number of connections with a certificate from a retired CA, whose key any former member has.
const UNAUTHENTICATED_MAX: usize = 64;
/// The time after which such a connection is closed.
const UNAUTHENTICATED_LIFETIME: Duration = Duration::from_secs(30);

/// The service that handles the requests that arrive on the peer port.
pub trait PeerService: Send + Sync + 'static {
    /// Handles a member's request. The future is dropped when the request's timeout expires.
    fn handle(&self, from: NodeId, request: PeerRequest) -> BoxFuture<'_, PeerResponse>;

    /// Returns the id of the current member called `name`, if any. Must not block: it is called for each request.
    fn member(&self, name: &str) -> Option<NodeId>;

    /// Returns whether `node`, whose certificate has the name `name`, may send requests as a member. Must not block.
    fn is_member(&self, name: &str, node: NodeId) -> bool {
        self.member(name) == Some(node)
    }

    /// Returns whether `node`, whose certificate has the name `name`, was excluded by a recovery. Must not block.
    fn is_excluded(&self, _name: &str, _node: NodeId) -> bool {
        false
    }

    /// Returns the verdict for `node`, which is refused because it is not a member. Must not block.
    fn verdict(&self, node: NodeId) -> PeerVerdict;

    /// Grants or refuses a join request. Rate limits are applied before this call; the token is not yet verified.
    fn join(&self, request: JoinRequest, remote: SocketAddr) -> BoxFuture<'_, Result<JoinGrant, JoinRefusal>>;

    /// Returns what the node `name` would receive by joining. Rate limits and the token are as for a join.
    fn preview_join(&self, token: TokenProof, name: NodeName) -> BoxFuture<'_, PreviewResponse>;

    /// Responds to a new cluster's request to pair. Rate limits and the token are as for a join.
    fn pair(&self, request: Vec<u8>) -> BoxFuture<'_, Vec<u8>>;

    /// Responds to an encrypted request of the other site. Returns `None` if it is not from that site.
    fn respond_to_site(&self, sealed: Vec<u8>) -> BoxFuture<'_, Option<Vec<u8>>>;
}

/// The state shared by all connections of one peer server.
struct ServerState {
    tls: Arc<TlsContext>,
    /// The runtime that serves Raft connections; `main` serves all others.
    raft: Handle,
    main: Handle,
    service: Arc<dyn PeerService>,
    handshakes: Mutex<HandshakeLimiter>,
    throttle: Mutex<JoinThrottle>,
    joins: Semaphore,
    unauthenticated: Semaphore,
    /// Former members that have tried to connect, so that each is logged only once.
    logged_non_members: Mutex<BTreeSet<NodeId>>,
}

impl ServerState {
    /// Records a caller that is not a member. Returns true the first time.
    fn record_non_member(&self, caller: &NodeIdentity) -> bool {
        let mut logged = self.logged_non_members.lock();
        // The key of a retired CA can make up any number of ids.
        logged.len() < CONNECTIONS_MAX && logged.insert(caller.node)
    }
}

/// Serves the peer port until dropped, which closes all its connections. A panic in the service propagates to the
/// caller.
///
/// Raft requests, heartbeats and pings are handled on the runtime `raft`, and all others, including joins, on the current
/// runtime.
pub async fn serve(listener: TcpListener, tls: Arc<TlsContext>, service: Arc<dyn PeerService>, raft: Handle) {
    let shared = Arc::new(ServerState {
        tls,
        raft,
        main: Handle::current(),
        service,
        handshakes: Mutex::default(),
        throttle: Mutex::default(),
        joins: Semaphore::new(JOINS_MAX),
        unauthenticated: Semaphore::new(UNAUTHENTICATED_MAX),
        logged_non_members: Mutex::default(),
    });
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, remote)) if connections.len() < CONNECTIONS_MAX => {
                    connections.spawn(handle_connection(stream, remote, shared.clone()));
                }
                Ok((_, remote)) => tracing::warn!(%remote, "refused a connection on the peer port: {CONNECTIONS_MAX} are open already"),
                Err(error) => {
                    // Usually out of file descriptors. Some will be closed, and an immediate retry would only spin.
                    tracing::warn!(%error, "could not accept a connection on the peer port");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
            Some(ended) = connections.join_next() => propagate_panic(ended.err()),
        }
    }
}

/// Resumes the panic of a handler task. A panic is a bug with unknown effects, so it must reach the task that puts the
/// node into its safe state.
fn propagate_panic(error: Option<tokio::task::JoinError>) {
    if let Some(error) = error.filter(tokio::task::JoinError::is_panic) {
        std::panic::resume_unwind(error.into_panic());
    }
}

/// The identity of a client, as established by the TLS handshake.
enum Caller {
    Member { identity: NodeIdentity, chain: Vec<CertificateDer<'static>>, protocol: PeerProtocol },
    Unauthenticated,
}

async fn handle_connection(stream: TcpStream, remote: SocketAddr, shared: Arc<ServerState>) {
    let (number, given_up) = shared.handshakes.lock().admit(remote.ip());
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let result = tokio::select! {
        () = given_up.cancelled() => Err("evicted by newer handshakes".to_owned()),
        result = timeout_at(deadline, handshake(stream, &shared.tls)) => match result {
            Ok(result) => result,
            Err(_) => Err("too slow".to_owned()),
        },
    };
    // An unauthenticated client can still be evicted until it has sent its request.
    let is_stranger = matches!(&result, Ok((_, Caller::Unauthenticated)));
    if !is_stranger {
        shared.handshakes.lock().release(number);
    }
    match result {
        Ok((stream, Caller::Member { identity, chain, protocol })) => {
            let place = if protocol == PeerProtocol::Raft { &shared.raft } else { &shared.main }.clone();
            let member = MemberConnection { identity, chain, remote, shared };
            // Dropped with this task, which closes the connection.
            let mut serving = JoinSet::new();
            serving.spawn_on(member.serve(stream), &place);
            propagate_panic(serving.join_next().await.and_then(Result::err));
        }
        Ok((mut stream, Caller::Unauthenticated)) => {
            let asked = tokio::select! {
                () = given_up.cancelled() => None,
                asked = read_join_request(&mut stream, remote) => asked,
            };
            shared.handshakes.lock().release(number);
            match asked {
                Some(frame) if frame.id == PREVIEW_FRAME_ID => handle_preview(stream, remote, &shared, frame).await,
                Some(frame) if frame.id == PAIRING_FRAME_ID => handle_pairing(stream, remote, &shared, frame).await,
                Some(frame) if frame.id == SITE_FRAME_ID => serve_other_site(stream, &shared, frame).await,
                Some(frame) => handle_join(stream, remote, &shared, frame).await,
                None => {}
            }
        }
        // Debug level, because unauthenticated clients can cause these at will.
        Err(because) => tracing::debug!(%remote, because, "peer handshake failed"),
    }
}

async fn handshake(stream: TcpStream, tls: &TlsContext) -> Result<(TlsStream<TcpStream>, Caller), String> {
    let text = |error: std::io::Error| error.to_string();
    prepare_socket(&stream).map_err(text)?;
    let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await.map_err(text)?;
    let protocol = PeerProtocol::from_client_hello(&start.client_hello()).ok_or("no known ALPN protocol requested")?;
    let stream = start.into_stream(tls.peer_server_config(protocol)).await.map_err(text)?;
    if protocol == PeerProtocol::Join {
        return Ok((stream, Caller::Unauthenticated));
    }
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let chain: Vec<_> = chain.iter().map(|der| der.clone().into_owned()).collect();
    let leaf = chain.first().ok_or("no certificate")?;
    let identity = CertificateInfo::from_der(leaf).map_err(|error| error.to_string())?.identity;
    if identity.cluster_id != tls.identity().cluster_id {
        return Err("a certificate of another cluster".into());
    }
    Ok((stream, Caller::Member { identity, chain, protocol }))
}

/// The requests that the client of a connection may send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PeerAccess {
    Member,
    /// Only those by which a node that a recovery excluded learns of that, and rejoins.
    Excluded {
        is_authenticated: bool,
    },
    /// None. The client gets the verdict.
    None,
}

/// An incoming connection whose client has a node certificate from a current or a retired CA of this cluster.
struct MemberConnection {
    identity: NodeIdentity,
    chain: Vec<CertificateDer<'static>>,
    remote: SocketAddr,
    shared: Arc<ServerState>,
}

impl MemberConnection {
    /// Returns the caller's rights now. `is_authenticated` is false if its certificate is from a retired CA.
    fn access(&self, is_authenticated: bool) -> PeerAccess {
        let (service, name, node) = (&self.shared.service, self.identity.name.as_str(), self.identity.node);
        if service.is_excluded(name, node) {
            PeerAccess::Excluded { is_authenticated }
        } else if is_authenticated && service.is_member(name, node) {
            PeerAccess::Member
        } else {
            PeerAccess::None
        }
    }

    async fn serve(self, stream: TlsStream<TcpStream>) {
        let ended = if self.shared.tls.accepts_chain_now(&self.chain) {
            self.serve_requests(stream, true).await
        } else if let Ok(_permit) = self.shared.unauthenticated.try_acquire() {
            timeout(UNAUTHENTICATED_LIFETIME, self.serve_requests(stream, false)).await.unwrap_or(Ok(()))
        } else {
            Err("too many connections with retired certificates".to_owned())
        };
        if let Err(because) = ended {
            tracing::debug!(remote = %self.remote, node = %self.identity.name, because, "peer connection ended");
        }
    }

    async fn serve_requests(&self, mut stream: TlsStream<TcpStream>, is_authenticated: bool) -> Result<(), String> {
        move_to_current_runtime(stream.get_mut().0).map_err(|error| error.to_string())?;
        let (mut reader, mut writer) = split(stream);
        let mut changes = self.shared.tls.changes();
        let is_authenticated = is_authenticated && self.shared.tls.accepts_chain_now(&self.chain);
        if self.access(is_authenticated) == PeerAccess::None {
            if self.shared.record_non_member(&self.identity) {
                tracing::warn!(remote = %self.remote, node = %self.identity.node, name = %self.identity.name,
                    "a node that is no member any more tries to connect: it was removed or replaced. To join again, run `hasup destroy --yes` there, then `hasup join`");
            }
            send_frame(&mut writer, 0, &codec::encode_for_non_member(&PeerWelcome::NotAMember)).await?;
            let verdict = self.shared.service.verdict(self.identity.node);
            let refused = send_frame(&mut writer, 0, &codec::encode_for_non_member(&verdict)).await;
            let _ = writer.shutdown().await;
            return refused;
        }
        self.shared.logged_non_members.lock().remove(&self.identity.node);
        let me = self.shared.tls.identity().node;
        let welcome = PeerWelcome::Member { node: me, version: env!("CARGO_PKG_VERSION").to_owned() };
        send_frame(&mut writer, 0, &codec::encode_for_non_member(&welcome)).await?;

        // Reading a frame is not cancel-safe, so it runs in its own future, which passes on complete frames.
        let (hand_over, mut frames) = mpsc::channel(1);
        let reading = async {
            loop {
                match read_frame(&mut reader, if is_authenticated { PAYLOAD_MAX } else { NON_MEMBER_PAYLOAD_MAX }).await
                {
                    Ok(Some(frame)) => {
                        if hand_over.send(frame).await.is_err() {
                            return "closed".to_owned();
                        }
                    }
                    Ok(None) => return "closed by the peer".to_owned(),
                    Err(error) => return error.to_string(),
                }
            }
        };
        tokio::pin!(reading);
        let mut handlers: JoinSet<(u64, PeerResponse)> = JoinSet::new();
        loop {
            tokio::select! {
                because = &mut reading => return Err(because),
                Some(frame) = frames.recv(), if handlers.len() < REQUESTS_MAX => {
                    let access = self.access(is_authenticated);
                    if access == PeerAccess::None {
                        return Err("the node is no member any more".into());
                    }
                    let id = frame.id;
                    let (work, place) = self.handler(&frame, access);
                    handlers.spawn_on(async move { (id, work.await) }, &place);
                }
                Some(done) = handlers.join_next() => {
                    let mut answers = Vec::new();
                    put_response(&mut answers, done);
                    // Send all other finished responses in the same write.
                    while let Some(done) = handlers.try_join_next() {
                        put_response(&mut answers, done);
                    }
                    write_with_timeout(&mut writer, &answers).await?;
                }
                Ok(()) = changes.changed() => {
                    if !self.shared.tls.accepts_chain_now(&self.chain) {
                        return Err("its certificate is not accepted any more".into());
                    }
                }
            }
        }
    }

    /// Returns the future that handles the request in `frame`, and the runtime to run it on. An unknown request, which
    /// a later release may send, is refused without closing the connection, because that also carries Raft requests.
    fn handler(
        &self,
        frame: &Frame,
        access: PeerAccess,
    ) -> (impl Future<Output = PeerResponse> + Send + 'static, Handle) {
        let envelope = codec::decode::<RequestEnvelope>(&frame.payload);
        let (service, from) = (self.shared.service.clone(), self.identity.node);
        // Other requests may be slow, and must delay neither Raft nor the heartbeats and probes.
        let is_urgent = envelope.as_ref().is_ok_and(|envelope| {
            matches!(envelope.request, PeerRequest::Raft(_) | PeerRequest::Pulse(_) | PeerRequest::Ping)
        });
        let place = if is_urgent { Handle::current() } else { self.shared.main.clone() };
        let work = async move {
            let Ok(envelope) = envelope else { return PeerResponse::Refused(PeerRefusal::Unsupported) };
            if let PeerAccess::Excluded { is_authenticated } = access
                && !envelope.request.is_open_to_excluded_node(is_authenticated)
            {
                let because = "the cluster was recovered without the asking node".to_owned();
                return PeerResponse::Refused(PeerRefusal::Unable { because });
            }
            let within = Duration::from_millis(envelope.within_ms).min(MAX_REQUEST_TIMEOUT);
            timeout(within, service.handle(from, envelope.request)).await.unwrap_or(PeerResponse::Refused(
                // The requester has already timed out and treats the outcome as unknown.
                PeerRefusal::Unable { because: "timed out".into() },
            ))
        };
        (work, place)
    }
}

/// Registers `stream` with the current runtime's reactor, whichever runtime it was opened on.
fn move_to_current_runtime(stream: &mut TcpStream) -> io::Result<()> {
    let same = stream.as_fd().try_clone_to_owned()?;
    *stream = TcpStream::from_std(same.into())?;
    Ok(())
}

fn put_response(answers: &mut Vec<u8>, done: Result<(u64, PeerResponse), tokio::task::JoinError>) {
    match done {
        Ok((id, answer)) => {
            let mut payload = codec::encode(&answer);
            if payload.len() > PAYLOAD_MAX {
                let refusal = PeerRefusal::AnswerTooLong { bytes: payload.len() as u64 };
                payload = codec::encode(&PeerResponse::Refused(refusal));
            }
            append_frame(answers, id, &payload);
        }
        Err(error) => propagate_panic(Some(error)),
    }
}

async fn send_frame(writer: &mut WriteHalf<TlsStream<TcpStream>>, id: u64, payload: &[u8]) -> Result<(), String> {
    let mut frame = Vec::new();
    append_frame(&mut frame, id, payload);
    write_with_timeout(writer, &frame).await
}

async fn write_with_timeout<W: AsyncWrite + Unpin>(writer: &mut W, bytes: &[u8]) -> Result<(), String> {
    let all = async {
        writer.write_all(bytes).await?;
        writer.flush().await
    };
    match timeout(WRITE_TIMEOUT, all).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("it does not read its responses".into()),
    }
}

/// Reads the join request frame of an unauthenticated client. Returns `None` if no readable frame arrives in time.
async fn read_join_request(stream: &mut TlsStream<TcpStream>, remote: SocketAddr) -> Option<Frame> {
    match timeout(JOIN_READ_TIMEOUT, read_frame(stream, NON_MEMBER_PAYLOAD_MAX)).await {
        Ok(Ok(frame)) => frame,
        Ok(Err(error)) => {
            tracing::debug!(%remote, %error, "join: unreadable request");
            None
        }
        Err(_) => None,
    }
}

async fn handle_join(mut stream: TlsStream<TcpStream>, remote: SocketAddr, shared: &ServerState, frame: Frame) {
    let attempt = shared.throttle.lock().attempt(remote.ip(), Instant::now());
    let answer: Result<JoinGrant, JoinRefusal> = match (attempt, shared.joins.try_acquire()) {
        (Err(wait), _) => Err(JoinRefusal::TooManyAttempts { retry_after_s: wait.as_secs() + 1 }),
        (Ok(()), Err(_)) => Err(JoinRefusal::TooManyAttempts { retry_after_s: 5 }),
        (Ok(()), Ok(_permit)) => match codec::decode_from_non_member::<JoinRequest>(&frame.payload) {
            Ok((request, _)) => timeout(JOIN_TIMEOUT, shared.service.join(request, remote))
                .await
                .unwrap_or_else(|_| Err(JoinRefusal::NotNow { because: "the members did not agree in time".into() })),
            Err(error) => Err(JoinRefusal::BadRequest { because: error.to_string() }),
        },
    };
    match &answer {
        Ok(grant) => tracing::info!(%remote, node = %grant.node_id, "join granted"),
        // Debug level, because any client can cause these at any rate.
        Err(JoinRefusal::TooManyAttempts { .. }) => tracing::debug!(%remote, "join refused: too many attempts"),
        Err(refusal) => tracing::info!(%remote, refusal = refusal.code(), "join refused"),
    }
    let payload = zeroize::Zeroizing::new(codec::encode_for_non_member(&answer));
    let mut bytes = zeroize::Zeroizing::new(Vec::new());
    append_frame(&mut bytes, frame.id, &payload);
    if write_with_timeout(&mut stream, &bytes).await.is_ok() {
        let _ = timeout(WRITE_TIMEOUT, stream.shutdown()).await;
    }
}

async fn handle_preview(mut stream: TlsStream<TcpStream>, remote: SocketAddr, shared: &ServerState, frame: Frame) {
    let attempt = shared.throttle.lock().attempt(remote.ip(), Instant::now());
    let answer: PreviewResponse = match (attempt, codec::decode_from_non_member::<PreviewRequest>(&frame.payload)) {
        (Err(wait), _) => Err(JoinRefusal::TooManyAttempts { retry_after_s: wait.as_secs() + 1 }),
        (Ok(()), Ok(((token, name), _))) => shared.service.preview_join(token, name).await,
        (Ok(()), Err(error)) => Err(JoinRefusal::BadRequest { because: error.to_string() }),
    };
    let mut bytes = Vec::new();
    append_frame(&mut bytes, frame.id, &codec::encode_for_non_member(&answer));
    if write_with_timeout(&mut stream, &bytes).await.is_ok() {
        let _ = timeout(WRITE_TIMEOUT, stream.shutdown()).await;
    }
}

async fn handle_pairing(mut stream: TlsStream<TcpStream>, remote: SocketAddr, shared: &ServerState, frame: Frame) {
    if shared.throttle.lock().attempt(remote.ip(), Instant::now()).is_err() {
        return;
    }
    let Ok(_permit) = shared.joins.try_acquire() else { return };
    let Ok(response) = timeout(JOIN_TIMEOUT, shared.service.pair(frame.payload)).await else { return };

    let mut bytes = zeroize::Zeroizing::new(Vec::new());
    append_frame(&mut bytes, frame.id, &zeroize::Zeroizing::new(response));
    if write_with_timeout(&mut stream, &bytes).await.is_ok() {
        let _ = timeout(WRITE_TIMEOUT, stream.shutdown()).await;
    }
}

/// Serves the requests of the other site, one at a time. Any other client gets one empty response.
async fn serve_other_site(mut stream: TlsStream<TcpStream>, shared: &ServerState, mut frame: Frame) {
    loop {
        let Ok(response) = timeout(MAX_REQUEST_TIMEOUT, shared.service.respond_to_site(frame.payload)).await else {
            return;
        };
        let mut bytes = Vec::new();
        append_frame(
            &mut bytes,
            SITE_FRAME_ID,
            response.as_deref().filter(|it| it.len() <= PAYLOAD_MAX).unwrap_or_default(),
        );
        if write_with_timeout(&mut stream, &bytes).await.is_err() || response.is_none() {
            return;
        }

        let Ok(Ok(Some(next))) = timeout(IDLE_TIMEOUT, read_frame(&mut stream, NON_MEMBER_PAYLOAD_MAX)).await else {
            return;
        };
        frame = next;
    }
}
