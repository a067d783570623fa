//! Tests of real peer servers and clients on loopback: authentication, joins, and the errors that callers see.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hasup_base::codec;
use hasup_base::sys::clock::wall_now;
use hasup_base::types::{NodeId, NodeName};
use hasup_ha::record::{JoinToken, MemberKind};
use hasup_transport::tls::crypto_provider;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::client::{NotSentReason, PeerAddress, PeerClient, PeerError, UnknownOutcomeReason};
use super::frame::{PAYLOAD_MAX, append_frame, read_frame};
use super::join::{
    JoinError, JoinGrant, JoinRefusal, JoinRequest, JoinTokenText, ProbeKey, join, probe_joiner_addresses,
    serve_dial_back_probes,
};
use super::message::{PeerRefusal, PeerRequest, PeerResponse, RequestEnvelope};
use super::{PeerService, serve};
use crate::tls::config::{MemberProtocol, server_name};
use crate::tls::{
    CertificateAuthority, ClusterSecret, Fingerprint, NodeCertificateRequest, NodeCredentials, NodeIdentity,
    NodePrivateKeys, TlsContext, issue,
};

const CLUSTER: &str = "5c1d-test";
/// The timeout for every wait in these tests. Nothing takes this long.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn node_name(id: u64) -> NodeName {
    format!("n{id}").parse().unwrap()
}

fn issue_trust(ca: &CertificateAuthority, id: u64, keys: NodePrivateKeys) -> NodeCredentials {
    let identity = NodeIdentity { node: NodeId(id), name: node_name(id), cluster_id: CLUSTER.into() };
    let request =
        NodeCertificateRequest { identity, csr: keys.csr().unwrap(), hosts: vec!["127.0.0.1".into()], epoch: None };
    NodeCredentials {
        keys,
        certificate: issue::issue_node_certificate(ca, &request, wall_now()).unwrap(),
        ca_certificates: ca.certificates().to_vec(),
        cluster_secret: ClusterSecret::from_bytes([9; 32]),
    }
}

fn new_trust(ca: &CertificateAuthority, id: u64) -> NodeCredentials {
    issue_trust(ca, id, NodePrivateKeys::generate().unwrap())
}

fn tls_context(trust: &NodeCredentials) -> Arc<TlsContext> {
    Arc::new(TlsContext::new(trust).unwrap())
}

fn new_ca_for_test() -> CertificateAuthority {
    CertificateAuthority::create(CLUSTER, wall_now()).unwrap()
}

/// A mock peer service that responds by a few fixed rules and admits any node with one of its tokens.
struct TestService {
    me: NodeId,
    members: Mutex<BTreeMap<String, NodeId>>,
    tokens: Mutex<Vec<JoinToken>>,
    ca: CertificateAuthority,
    requests: Mutex<Vec<(NodeId, PeerRequest)>>,
}

impl PeerService for TestService {
    fn pair(&self, _request: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async { Vec::new() })
    }

    fn respond_to_site(&self, _sealed: Vec<u8>) -> BoxFuture<'_, Option<Vec<u8>>> {
        Box::pin(async { None })
    }

    fn preview_join(
        &self,
        _: super::join::TokenProof,
        _: hasup_base::types::NodeName,
    ) -> BoxFuture<'_, super::join::PreviewResponse> {
        Box::pin(std::future::ready(Ok(None)))
    }

    fn verdict(&self, _node: NodeId) -> super::PeerVerdict {
        super::PeerVerdict { epoch: hasup_base::types::ClusterEpoch(1), has_stopped: false, is_asker_removed: true }
    }

    fn handle(&self, from: NodeId, request: PeerRequest) -> BoxFuture<'_, PeerResponse> {
        self.requests.lock().push((from, request.clone()));
        Box::pin(async move {
            match request {
                PeerRequest::Ping => PeerResponse::Pong {
                    node: self.me,
                    name: node_name(self.me.0),
                    version: "t".into(),
                    wall_ms: None,
                    unreached: Vec::new(),
                    links: super::LinkFindings::default(),
                },
                PeerRequest::Raft(bytes) => PeerResponse::Raft(bytes),
                // Never responds, like a stuck store.
                PeerRequest::Propose(_) => std::future::pending().await,
                PeerRequest::Admin(_) => PeerResponse::Admin(vec![0; PAYLOAD_MAX]),
                _ => PeerResponse::Refused(PeerRefusal::Unsupported),
            }
        })
    }

    fn member(&self, name: &str) -> Option<NodeId> {
        self.members.lock().get(name).copied()
    }

    fn join(&self, request: JoinRequest, _remote: SocketAddr) -> BoxFuture<'_, Result<JoinGrant, JoinRefusal>> {
        Box::pin(async move {
            request.token.verify(&*self.tokens.lock(), wall_now())?;
            if self.member(request.name.as_str()).is_some() {
                return Err(JoinRefusal::NameTaken { name: request.name.clone() });
            }
            let unreachable = probe_joiner_addresses(
                &request.peer_addresses,
                &super::join::Transport::BOTH,
                &request.probe_key,
                Duration::from_secs(1),
            )
            .await;
            if !unreachable.is_empty() {
                return Err(JoinRefusal::Unreachable { from: node_name(self.me.0), addresses: unreachable });
            }
            let identity = NodeIdentity { node: NodeId(4), name: request.name.clone(), cluster_id: CLUSTER.into() };
            let leaf = NodeCertificateRequest {
                identity,
                csr: request.csr.clone(),
                hosts: request.certificate_hosts(),
                epoch: None,
            };
            Ok(JoinGrant {
                node_id: NodeId(4),
                cluster_id: CLUSTER.into(),
                cluster_name: "test".into(),
                certificate: issue::issue_node_certificate(&self.ca, &leaf, wall_now()).unwrap(),
                ca_certificates: self.ca.certificates().to_vec(),
                cluster_secret: ClusterSecret::from_bytes([9; 32]),
                members: vec![1, 2, 3],
            })
        })
    }
}

/// A test cluster in which node 1 runs the peer server and nodes 1 and 2 are members. Dropping it stops its tasks.
struct TestCluster {
    ca_bundle: String,
    server_trust: NodeCredentials,
    server_tls: Arc<TlsContext>,
    service: Arc<TestService>,
    address: String,
    running: JoinSet<()>,
}

impl TestCluster {
    async fn start() -> Self {
        Self::with_raft_on(Handle::current()).await
    }

    async fn with_raft_on(raft: Handle) -> Self {
        let ca = new_ca_for_test();
        let ca_bundle = ca.export().to_string();
        let server_trust = new_trust(&ca, 1);
        let server_tls = tls_context(&server_trust);
        let service = Arc::new(TestService {
            me: NodeId(1),
            members: Mutex::new([(node_name(1).into(), NodeId(1)), (node_name(2).into(), NodeId(2))].into()),
            tokens: Mutex::default(),
            ca,
            requests: Mutex::default(),
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut running = JoinSet::new();
        running.spawn(serve(listener, server_tls.clone(), service.clone(), raft));
        Self { ca_bundle, server_trust, server_tls, service, address, running }
    }

    fn ca(&self) -> CertificateAuthority {
        CertificateAuthority::import(&self.ca_bundle).unwrap()
    }

    fn peer(&self) -> PeerAddress {
        PeerAddress { id: NodeId(1), name: node_name(1), addresses: vec![self.address.clone()] }
    }

    /// Returns a peer client that uses `tls` and has node 1 in its address book.
    fn client(&mut self, tls: Arc<TlsContext>) -> PeerClient {
        let (client, links) = PeerClient::new(tls);
        self.running.spawn(links.run(Handle::current()));
        client.set_peers([self.peer()]);
        client
    }

    /// Opens a raw TLS connection with the identity in `tls`, bypassing the peer client.
    async fn connect_raw(&self, tls: &TlsContext) -> TlsStream<TcpStream> {
        let connector = TlsConnector::from(tls.peer_client_config(MemberProtocol::Raft));
        let tcp = TcpStream::connect(&self.address).await.unwrap();
        connector.connect(server_name(&self.server_tls.identity()).unwrap(), tcp).await.unwrap()
    }

    fn token(&self) -> JoinTokenText {
        let (text, record) =
            JoinTokenText::generate(self.ca().fingerprint().unwrap(), wall_now() + Duration::from_secs(60)).unwrap();
        self.service.tokens.lock().push(record);
        text
    }
}

async fn echo(client: &PeerClient, text: &[u8]) -> Result<PeerResponse, PeerError> {
    client.call(NodeId(1), MemberProtocol::Raft, PeerRequest::Raft(text.to_vec()), TEST_TIMEOUT).await
}

fn echo_response(text: &[u8]) -> Result<PeerResponse, PeerError> {
    Ok(PeerResponse::Raft(text.to_vec()))
}

#[tokio::test]
async fn member_calls_are_attributed_to_the_callers_node_id() {
    let mut cluster = TestCluster::start().await;
    let client = cluster.client(tls_context(&new_trust(&cluster.ca(), 2)));
    let calls = (0..200_u32).map(|n| {
        let client = client.clone();
        async move { (n, echo(&client, &n.to_be_bytes()).await) }
    });
    for (n, answer) in futures_util::future::join_all(calls).await {
        assert_eq!(answer, echo_response(&n.to_be_bytes()));
    }
    let bulk = client.call(NodeId(1), MemberProtocol::Bulk, PeerRequest::Ping, TEST_TIMEOUT).await;
    assert!(matches!(bulk, Ok(PeerResponse::Pong { node: NodeId(1), .. })), "{bulk:?}");
    assert!(cluster.service.requests.lock().iter().all(|(from, _)| *from == NodeId(2)));
    let too_long = echo(&client, &vec![0; PAYLOAD_MAX]).await;
    assert!(matches!(too_long, Err(PeerError::NotSent { because: NotSentReason::TooLong(_), .. })));
    let answer = client.call(NodeId(1), MemberProtocol::Raft, PeerRequest::Admin(vec![]), TEST_TIMEOUT).await;
    assert!(matches!(answer, Ok(PeerResponse::Refused(PeerRefusal::AnswerTooLong { .. }))));
    assert_eq!(echo(&client, b"still in order").await, echo_response(b"still in order"));
}

#[tokio::test]
async fn client_rejects_a_peer_with_another_identity() {
    let mut cluster = TestCluster::start().await;
    let client = cluster.client(tls_context(&new_trust(&cluster.ca(), 2)));
    for (id, wrong) in [(3, "n3"), (7, "n1")] {
        client.set_peers([PeerAddress { id: NodeId(id), name: wrong.parse().unwrap(), ..cluster.peer() }]);
        let answer = client.call(NodeId(id), MemberProtocol::Raft, PeerRequest::Ping, TEST_TIMEOUT).await;
        assert!(matches!(answer, Err(PeerError::NotSent { because: NotSentReason::Unreachable(_), .. })), "{answer:?}");
    }
    let unknown = client.call(NodeId(1), MemberProtocol::Raft, PeerRequest::Ping, TEST_TIMEOUT).await;
    assert!(matches!(unknown, Err(PeerError::NotSent { because: NotSentReason::UnknownPeer, .. })), "{unknown:?}");
    assert!(cluster.service.requests.lock().is_empty());
}

#[tokio::test]
async fn dead_address_does_not_block_a_working_one() {
    let mut cluster = TestCluster::start().await;
    let client = cluster.client(tls_context(&new_trust(&cluster.ca(), 2)));
    // The first address refuses connections. The second accepts them and never responds.
    let refused = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = vec![refused.to_string(), silent.local_addr().unwrap().to_string(), cluster.address.clone()];
    client.set_peers([PeerAddress { addresses, ..cluster.peer() }]);
    assert_eq!(echo(&client, b"found").await, echo_response(b"found"));
}

#[tokio::test]
async fn clients_without_a_cluster_certificate_are_rejected() {
    let mut cluster = TestCluster::start().await;
    // A certificate from another CA, with the same cluster id and names. The client also trusts the real CA.
    let forged = new_ca_for_test().with_older_certificates(cluster.ca().certificates());
    let forged = new_trust(&forged, 2);
    let client = cluster.client(tls_context(&forged));
    let answer = echo(&client, b"x").await;
    assert!(matches!(answer, Err(PeerError::NotSent { because: NotSentReason::Unreachable(_), .. })), "{answer:?}");

    // No certificate at all, on the protocol that needs one.
    let mut roots = rustls::RootCertStore::empty();
    let pem = &cluster.server_trust.ca_certificates[0];
    roots.add(rustls::pki_types::pem::PemObject::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
    let provider = Arc::new(crypto_provider());
    let mut bare = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    for alpn in [&b"hasup-raft/1"[..], b"hasup-bulk/1", b"h2", b""] {
        bare.alpn_protocols = if alpn.is_empty() { vec![] } else { vec![alpn.to_vec()] };
        let tcp = TcpStream::connect(&cluster.address).await.unwrap();
        let server = server_name(&cluster.server_tls.identity()).unwrap();
        let connector = TlsConnector::from(Arc::new(bare.clone()));
        let ended = match connector.connect(server, tcp).await {
            // In TLS 1.3 the refusal arrives with the first read.
            Ok(mut stream) => stream.read_u8().await.is_err(),
            Err(_) => true,
        };
        assert!(ended, "{}", String::from_utf8_lossy(alpn));
    }
    assert!(cluster.service.requests.lock().is_empty());
}

#[tokio::test]
async fn removed_member_is_rejected_at_once_with_the_reason() {
    let mut cluster = TestCluster::start().await;
    let client = cluster.client(tls_context(&new_trust(&cluster.ca(), 2)));
    assert_eq!(echo(&client, b"in").await, echo_response(b"in"));
    cluster.service.members.lock().remove("n2");
    let asked = cluster.service.requests.lock().len();
    // The open connection is closed at the next request, and the following connection is rejected.
    let cut = echo(&client, b"cut").await;
    assert!(matches!(cut, Err(PeerError::Unknown { because: UnknownOutcomeReason::ConnectionLost, .. })), "{cut:?}");
    let told = echo(&client, b"out").await;
    assert!(matches!(told, Err(PeerError::NotSent { because: NotSentReason::NotAMember, .. })), "{told:?}");
    // A new member with the same name does not make the old certificate valid again.
    cluster.service.members.lock().insert("n2".into(), NodeId(5));
    let fresh = cluster.client(tls_context(&new_trust(&cluster.ca(), 2)));
    let still = echo(&fresh, b"out").await;
    assert!(matches!(still, Err(PeerError::NotSent { because: NotSentReason::NotAMember, .. })), "{still:?}");
    assert_eq!(cluster.service.requests.lock().len(), asked, "no request was executed");
}

#[tokio::test]
async fn certificates_change_without_restart() {
    let mut cluster = TestCluster::start().await;
    let client_trust = new_trust(&cluster.ca(), 2);
    let client_tls = tls_context(&client_trust);
    let client = cluster.client(client_tls.clone());
    assert_eq!(echo(&client, b"old").await, echo_response(b"old"));

    // Rotate the CA in three steps: all trust both CAs, all get new certificates, the old CA is dropped.
    let new_ca = new_ca_for_test();
    let both =
        CertificateAuthority::import(&new_ca.export()).unwrap().with_older_certificates(cluster.ca().certificates());
    let old_plus = NodeCredentials { ca_certificates: both.certificates().to_vec(), ..cluster.server_trust.clone() };
    cluster.server_tls.reload(&old_plus).unwrap();
    assert_eq!(echo(&client, b"server accepts both").await, echo_response(b"server accepts both"));
    client_tls.reload(&issue_trust(&both, 2, client_trust.keys.clone())).unwrap();
    assert_eq!(echo(&client, b"client renewed").await, echo_response(b"client renewed"));
    let renewed = issue_trust(&new_ca, 1, cluster.server_trust.keys.clone());
    cluster.server_tls.reload(&renewed).unwrap();
    assert_eq!(echo(&client, b"old dropped").await, echo_response(b"old dropped"));
    assert_eq!(cluster.server_tls.facts(), renewed.certificate_info().unwrap());

    // A node without a renewed certificate is rejected, even on an open connection.
    let stale_tls = tls_context(&NodeCredentials { ca_certificates: both.certificates().to_vec(), ..client_trust });
    let stale = cluster.client(stale_tls.clone());
    assert!(matches!(echo(&stale, b"x").await, Err(PeerError::NotSent { .. })));
    cluster.server_tls.reload(&old_plus).unwrap();
    let mut open = cluster.connect_raw(&stale_tls).await;
    read_frame(&mut open, 1000).await.unwrap().expect("a welcome");
    cluster.server_tls.reload(&renewed).unwrap();
    assert!(
        tokio::time::timeout(TEST_TIMEOUT, read_frame(&mut open, 1000))
            .await
            .unwrap()
            .is_ok_and(|frame| frame.is_none())
            || open.read_u8().await.is_err()
    );

    // An invalid renewal leaves the old certificate in use.
    let mismatched = NodeCredentials { keys: NodePrivateKeys::generate().unwrap(), ..renewed };
    assert!(cluster.server_tls.reload(&mismatched).is_err());
    assert_eq!(echo(&client, b"goes on").await, echo_response(b"goes on"));
}

#[tokio::test]
async fn timeout_affects_only_its_own_request() {
    let mut cluster = TestCluster::start().await;
    let client = cluster.client(tls_context(&new_trust(&cluster.ca(), 2)));
    assert_eq!(echo(&client, b"warm").await, echo_response(b"warm"));
    for round in 0..20_u8 {
        let stuck =
            client.call(NodeId(1), MemberProtocol::Raft, PeerRequest::Propose(vec![round]), Duration::from_millis(5));
        let text = [round; 8];
        let (stuck, echo) = tokio::join!(stuck, echo(&client, &text));
        assert!(matches!(stuck, Err(PeerError::Unknown { because: UnknownOutcomeReason::Deadline, .. })), "{stuck:?}");
        assert_eq!(echo, echo_response(&text));
    }
}

#[tokio::test]
async fn unsent_call_is_reported_as_not_sent() {
    let mut cluster = TestCluster::start().await;
    let client = cluster.client(tls_context(&new_trust(&cluster.ca(), 2)));
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = vec![silent.local_addr().unwrap().to_string()];
    client.set_peers([PeerAddress { addresses, ..cluster.peer() }]);
    let call = client.call(NodeId(1), MemberProtocol::Raft, PeerRequest::Ping, Duration::from_millis(20)).await;
    assert!(matches!(call, Err(PeerError::NotSent { because: NotSentReason::Deadline, .. })), "{call:?}");
    // With the address corrected, the same client connects, because each dial rereads the address book.
    drop(silent);
    client.set_peers([cluster.peer()]);
    let mut last = echo(&client, b"x").await;
    let begun = tokio::time::Instant::now();
    while last.is_err() && begun.elapsed() < TEST_TIMEOUT {
        tokio::task::yield_now().await;
        last = echo(&client, b"x").await;
    }
    assert_eq!(last, echo_response(b"x"));
    let (orphan, work) = PeerClient::new(cluster.server_tls.clone());
    drop(work);
    orphan.set_peers([cluster.peer()]);
    assert!(matches!(echo(&orphan, b"x").await, Err(PeerError::NotSent { because: NotSentReason::Closed, .. })));
}

#[tokio::test]
async fn unanswered_writes_leave_room_for_other_requests() {
    for (count, bytes) in [(2000, 1), (40, 512 << 10)] {
        let mut cluster = TestCluster::start().await;
        let client = cluster.client(tls_context(&new_trust(&cluster.ca(), 2)));
        let write = PeerRequest::Propose(vec![0; bytes]);
        let writes = (0..count).map(|_| client.call(NodeId(1), MemberProtocol::Raft, write.clone(), TEST_TIMEOUT * 10));
        let has_arrived = async {
            while cluster.service.requests.lock().is_empty() {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            // Every write has its place in the queue before the other request is made.
            biased;
            _ = tokio::task::unconstrained(futures_util::future::join_all(writes)) => panic!("the writes have ended"),
            response = async { has_arrived.await; echo(&client, b"vote").await } => {
                assert_eq!(response, echo_response(b"vote"), "{count} writes");
            }
        }
    }
}

/// A blocked main runtime delays neither Raft, nor heartbeats over TCP, nor pings.
#[test]
fn raft_calls_are_served_while_the_main_runtime_is_blocked() {
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (home, raft) = (runtime(), runtime());
    let mut cluster = home.block_on(TestCluster::with_raft_on(raft.handle().clone()));
    raft.block_on(async {
        let client = cluster.client(tls_context(&new_trust(&cluster.ca(), 2)));
        assert_eq!(echo(&client, b"before").await, echo_response(b"before"));
        let (hangs, goes_on) = (std::sync::mpsc::channel::<()>(), std::sync::mpsc::channel::<()>());
        home.spawn(async move {
            hangs.0.send(()).unwrap();
            goes_on.1.recv()
        });
        hangs.1.recv().unwrap();
        assert_eq!(echo(&client, b"meanwhile").await, echo_response(b"meanwhile"));
        let call = |request, limit| client.call(NodeId(1), MemberProtocol::Raft, request, limit);
        let urgent =
            [call(PeerRequest::Ping, TEST_TIMEOUT).await, call(PeerRequest::Pulse(Vec::new()), TEST_TIMEOUT).await];
        assert!(urgent.iter().all(Result::is_ok), "{urgent:?}");
        assert!(call(PeerRequest::ReadIndex, Duration::from_millis(100)).await.is_err(), "the rest does not hang");
        goes_on.0.send(()).unwrap();
        assert_eq!(echo(&client, b"after").await, echo_response(b"after"));
    });
}

#[tokio::test]
async fn client_reconnects_to_a_restarted_peer() {
    let mut cluster = TestCluster::start().await;
    let client = cluster.client(tls_context(&new_trust(&cluster.ca(), 2)));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    client.set_peers([PeerAddress { addresses: vec![address.to_string()], ..cluster.peer() }]);
    let mut server = JoinSet::new();
    server.spawn(serve(listener, cluster.server_tls.clone(), cluster.service.clone(), Handle::current()));
    assert_eq!(echo(&client, b"before").await, echo_response(b"before"));
    server.shutdown().await;
    let down = echo(&client, b"down").await;
    assert!(down.is_err(), "{down:?}");
    let listener = TcpListener::bind(address).await.unwrap();
    server.spawn(serve(listener, cluster.server_tls.clone(), cluster.service.clone(), Handle::current()));
    let begun = tokio::time::Instant::now();
    let mut last = echo(&client, b"up").await;
    while last.is_err() && begun.elapsed() < TEST_TIMEOUT {
        tokio::task::yield_now().await;
        last = echo(&client, b"up").await;
    }
    assert_eq!(last, echo_response(b"up"));
}

#[tokio::test]
async fn malformed_input_affects_only_its_own_connection() {
    let mut cluster = TestCluster::start().await;
    let tls = tls_context(&new_trust(&cluster.ca(), 2));
    let client = cluster.client(tls.clone());
    assert_eq!(echo(&client, b"before").await, echo_response(b"before"));

    // Before the handshake: plain text, broken TLS, a partial ClientHello, and many idle connections.
    let mut seed = 7_u64;
    let mut random = move || {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        seed.to_be_bytes()
    };
    let mut idle = Vec::new();
    for round in 0..100_usize {
        let mut stream = TcpStream::connect(&cluster.address).await.unwrap();
        let mut bytes: Vec<u8> = (0..round).flat_map(|_| random()).collect();
        match round % 4 {
            0 => bytes.splice(0..0, *b"GET / HTTP/1.1\r\n\r\n").for_each(drop),
            1 => bytes.splice(0..0, [0x16, 3, 1, 1, 0, 1, 0, 0, 0xfc, 3, 3]).for_each(drop),
            2 => bytes.splice(0..0, [0x16, 3, 1, 0xff, 0xff]).for_each(drop),
            _ => {}
        }
        let _ = stream.write_all(&bytes).await;
        idle.push(stream);
    }
    // After the handshake, as a member: invalid frames and invalid payloads.
    let mut framed = Vec::new();
    append_frame(&mut framed, 1, b"\x01\xff\xff\xff\xff\xff\xff\xff\xff\xff");
    let mut trailing = Vec::new();
    let mut envelope = codec::encode(&RequestEnvelope { within_ms: 1, request: PeerRequest::Ping });
    envelope.push(0);
    append_frame(&mut trailing, 1, &envelope);
    for bytes in [framed, trailing] {
        let mut stream = cluster.connect_raw(&tls).await;
        read_frame(&mut stream, 1000).await.unwrap().expect("a welcome");
        for _ in 0..2 {
            stream.write_all(&bytes).await.unwrap();
            let answer =
                read_frame(&mut stream, 1000).await.unwrap().expect("a response, and the connection stays open");
            let answer: PeerResponse = codec::decode(&answer.payload).unwrap();
            assert!(matches!(answer, PeerResponse::Refused(PeerRefusal::Unsupported)), "{answer:?}");
        }
    }
    for bytes in [&b"\xff\xff\xff\xff"[..], b"\0\0\0\0", b"\0\0\0\x07"] {
        let mut stream = cluster.connect_raw(&tls).await;
        read_frame(&mut stream, 1000).await.unwrap().expect("a welcome");
        stream.write_all(bytes).await.unwrap();
        let end = tokio::time::timeout(TEST_TIMEOUT, read_frame(&mut stream, 1000)).await.expect("the connection ends");
        assert!(!matches!(end, Ok(Some(_))), "{bytes:?}");
    }
    assert_eq!(echo(&client, b"after").await, echo_response(b"after"));
    let again = cluster.client(tls);
    assert_eq!(echo(&again, b"new connections too").await, echo_response(b"new connections too"));
}

/// Returns the join request, keys and open sockets of a joining node.
async fn joining_node(token: &JoinTokenText) -> (JoinRequest, NodePrivateKeys, TcpListener, UdpSocket) {
    let (tcp, udp) = loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            break (tcp, udp);
        }
    };
    let keys = NodePrivateKeys::generate().unwrap();
    let address = tcp.local_addr().unwrap().to_string();
    let request = JoinRequest {
        token: token.proof(),
        name: node_name(4),
        kind: MemberKind::Data,
        csr: keys.csr().unwrap(),
        pulse_key: keys.heartbeat_public_key(),
        peer_addresses: vec![address],
        api_address: "127.0.0.1:7401".into(),
        postgres_host: "127.0.0.1".into(),
        postgres_port: 5432,
        extra_names: vec!["db4.example.org".into()],
        version: "0.1.0".into(),
        postgres_major: Some(15),
        free_disk_bytes: 1 << 40,
        probe_key: ProbeKey::generate().unwrap(),
        options: BTreeMap::new(),
    };
    (request, keys, tcp, udp)
}

#[tokio::test]
async fn a_joiner_with_the_right_token_becomes_a_member() {
    let mut cluster = TestCluster::start().await;
    let token = cluster.token();
    let (request, keys, tcp, udp) = joining_node(&token).await;
    cluster.running.spawn(serve_dial_back_probes(tcp, udp, request.probe_key.clone()));
    let dead = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
    let grant = join(&[dead, cluster.address.clone()], &token, &request, TEST_TIMEOUT).await.unwrap();
    assert_eq!((grant.node_id, grant.members.as_slice()), (NodeId(4), &[1, 2, 3][..]));
    cluster.service.members.lock().insert("n4".into(), NodeId(4));
    let client = cluster.client(tls_context(&grant.trust(keys)));
    assert_eq!(echo(&client, b"in").await, echo_response(b"in"));
    let twice = join(&[cluster.address.clone()], &token, &request, TEST_TIMEOUT).await;
    assert!(matches!(twice, Err(JoinError::Refused(JoinRefusal::NameTaken { .. }))), "{twice:?}");
}

#[tokio::test]
async fn unreachable_or_unauthorized_join_is_refused_with_its_reason() {
    let cluster = TestCluster::start().await;
    let token = cluster.token();
    let targets = [cluster.address.clone()];
    let (request, ..) = joining_node(&token).await;
    // The joining node's sockets are already closed.
    let unreachable = join(&targets, &token, &request, TEST_TIMEOUT).await;
    assert!(matches!(unreachable, Err(JoinError::Refused(JoinRefusal::Unreachable { .. }))), "{unreachable:?}");

    let (wrong, _) = JoinTokenText::generate(token.fingerprint(), wall_now() + TEST_TIMEOUT).unwrap();
    let refused = join(&targets, &wrong, &JoinRequest { token: wrong.proof(), ..request.clone() }, TEST_TIMEOUT).await;
    assert!(matches!(refused, Err(JoinError::Refused(JoinRefusal::WrongToken))), "{refused:?}");

    let asked = cluster.service.tokens.lock().len();
    let (other, _) = JoinTokenText::generate(Fingerprint([1; 32]), wall_now() + TEST_TIMEOUT).unwrap();
    let other = join(&targets, &other, &request, TEST_TIMEOUT).await;
    assert!(matches!(other, Err(JoinError::WrongCa { .. })), "{other:?}");
    assert_eq!(cluster.service.tokens.lock().len(), asked);
}

#[tokio::test]
async fn join_attempts_are_rate_limited() {
    let cluster = TestCluster::start().await;
    let token = cluster.token();
    let (wrong, _) = JoinTokenText::generate(token.fingerprint(), wall_now() + TEST_TIMEOUT).unwrap();
    let (request, ..) = joining_node(&wrong).await;
    let mut codes = Vec::new();
    for _ in 0..12 {
        match join(std::slice::from_ref(&cluster.address), &wrong, &request, TEST_TIMEOUT).await {
            Err(JoinError::Refused(refusal)) => codes.push(refusal.code()),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(codes[..10], ["wrong_token"; 10]);
    assert!(codes.contains(&"too_many_attempts"), "{codes:?}");

    // A malformed request gets a refusal and does not crash the server.
    let connector = TlsConnector::from(crate::tls::config::join_client_config(token.fingerprint()).unwrap());
    let tcp = TcpStream::connect(&cluster.address).await.unwrap();
    let mut stream = connector.connect(ServerName::try_from("any").unwrap(), tcp).await.unwrap();
    let mut frame = Vec::new();
    append_frame(&mut frame, 1, b"garbage");
    stream.write_all(&frame).await.unwrap();
    let answer = read_frame(&mut stream, PAYLOAD_MAX).await.unwrap().unwrap();
    assert!(codec::decode::<Result<JoinGrant, JoinRefusal>>(&answer.payload).unwrap().is_err());
}
