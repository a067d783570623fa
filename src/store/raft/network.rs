//! The client side of Raft's RPCs: it encodes openraft's requests to other members and sends them over a transport.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use hasup_base::codec::{decode, encode};
use hasup_base::types::NodeId;
use openraft::errors::{ErrorSource, NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, RPCTypes, StorageError};
use serde::{Deserialize, Serialize};

use super::audit::{AuditRequest, AuditResponse};
use super::clock;
use super::log_reversion::LogReversionDetector;
use super::runtime::run_blocking;
use super::state_machine::SnapshotFile;
use super::types::{Snapshot, SnapshotMeta, TypeConfig, Vote};

/// The maximum size of an encoded Raft RPC, which must fit in one frame of the peer port.
pub const RPC_BYTES_MAX: usize = 1 << 20;
/// The size of the chunks in which a Raft snapshot is sent.
const SNAPSHOT_CHUNK_BYTES: usize = 512 << 10;
/// The minimum timeout for sending one snapshot chunk.
const SNAPSHOT_CHUNK_TIMEOUT: Duration = Duration::from_secs(3);
const SNAPSHOT_INSTALL_BYTES_PER_SECOND: u64 = 4 << 20;
/// The minimum timeout for an append with entries, in heartbeat intervals. It lets a follower sync a slow disk without
/// the batch being sent twice.
const APPEND_TIMEOUT_HEARTBEATS: u32 = 5;

/// The class of a Raft RPC. Each class has its own connection, so that it cannot delay the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RaftRpcClass {
    /// Raft heartbeats, votes and leadership transfers, which are small and useless if late.
    Urgent,
    /// Append requests that replicate Raft log entries.
    Entries,
    /// The chunks of Raft snapshots.
    Bulk,
    /// Comparisons of the replicated state. Releases before 0.11.0 must refuse them with
    /// [`RaftTransportError::Unsupported`].
    Audit,
}

/// One encoded Raft request, to be passed to [`Consensus::serve`](super::Consensus::serve) on the recipient.
#[derive(Debug, Clone)]
pub struct RaftRpc {
    /// The class of connection to send the request on.
    pub lane: RaftRpcClass,
    /// The encoded request, of at most [`RPC_BYTES_MAX`] bytes.
    pub bytes: Vec<u8>,
}

/// The error for a Raft RPC that got no response. It is unknown whether the request was executed, and Raft does not
/// need to know.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RaftTransportError {
    /// No connection could be made, so an immediate retry is pointless.
    #[error("{target} is unreachable: {why}", target = target.display_name())]
    Unreachable {
        target: NodeId,
        /// The reason that the connection failed.
        why: String,
    },
    /// The connection broke or the request timed out.
    #[error("{target} did not answer: {why}", target = target.display_name())]
    NoResponse {
        target: NodeId,
        /// The reason that no response arrived.
        why: String,
    },
    /// The member's release does not support this class of request.
    #[error("{target} runs an older hasup, which does not support this request", target = target.display_name())]
    Unsupported { target: NodeId },
}

/// Sends encoded Raft requests to other members. The peer module and tests implement it.
pub trait RaftTransport: Send + Sync + 'static {
    /// Sends a Raft request to `target` and returns its response, or an error after at most `deadline`. An error is
    /// never turned into a response.
    fn call(
        &self,
        target: NodeId,
        rpc: RaftRpc,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Vec<u8>, RaftTransportError>>;
}

/// A Raft request as it is encoded on the wire. Add new variants at the end.
#[derive(Serialize, Deserialize)]
pub(crate) enum RaftRequest {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<TypeConfig>),
    PreVote(VoteRequest<TypeConfig>),
    Transfer(TransferLeaderRequest<TypeConfig>),
    Snapshot(SnapshotChunk),
    Audit(AuditRequest),
}

/// One chunk of a Raft snapshot. A chunk at offset 0 restarts the transfer.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    pub(super) offset: u64,
    /// The length of the whole snapshot.
    pub(super) len: u64,
    pub(super) bytes: crate::tables::Bytes,
}

/// A Raft response as it is encoded on the wire. Add new variants at the end.
#[derive(Serialize, Deserialize)]
pub(crate) enum RaftResponse {
    Append(AppendEntriesResponse<TypeConfig>),
    Vote(VoteResponse<TypeConfig>),
    Transfer(TransferLeaderResponse<TypeConfig>),
    /// The snapshot chunk was accepted, and this many bytes have been received in total.
    SnapshotPiece(u64),
    /// The snapshot was installed, or its sender's vote is outdated.
    Snapshot(SnapshotResponse<TypeConfig>),
    /// The recipient refused the Raft request or failed to process it, for the given reason.
    Refused(String),
    Audit(AuditResponse),
}

/// openraft's network factory, which creates a Raft client for each member.
pub(super) struct RaftClientFactory {
    pub(super) me: NodeId,
    pub(super) heartbeat: Duration,
    pub(super) transport: Arc<dyn RaftTransport>,
    pub(super) reversion_detector: LogReversionDetector,
}

impl RaftNetworkFactory<TypeConfig> for RaftClientFactory {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> RaftClient {
        self.client(target, RaftRpcClass::Entries)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &EmptyNode) -> RaftClient {
        self.client(target, RaftRpcClass::Urgent)
    }

    async fn new_snapshot_client(&mut self, target: u64, _node: &EmptyNode) -> RaftClient {
        self.client(target, RaftRpcClass::Bulk)
    }
}

impl RaftClientFactory {
    fn client(&self, target: u64, lane: RaftRpcClass) -> RaftClient {
        let (me, target, heartbeat) = (self.me, NodeId(target), self.heartbeat);
        RaftClient {
            me,
            target,
            lane,
            heartbeat,
            transport: self.transport.clone(),
            reversion_detector: self.reversion_detector.clone(),
        }
    }
}

/// The maximum number of append requests in flight to one member.
const APPENDS_IN_FLIGHT_MAX: usize = 2;

/// The stream of responses to pipelined append requests, in request order.
type AppendResponses<'s> = BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// The Raft RPC client for one member.
pub(super) struct RaftClient {
    me: NodeId,
    target: NodeId,
    lane: RaftRpcClass,
    heartbeat: Duration,
    transport: Arc<dyn RaftTransport>,
    reversion_detector: LogReversionDetector,
}

impl RaftClient {
    async fn call(
        &self,
        action: RPCTypes,
        lane: RaftRpcClass,
        request: &RaftRequest,
        deadline: Duration,
    ) -> Result<RaftResponse, RPCError<TypeConfig>> {
        // The timeout of a snapshot chunk follows from its size.
        let deadline = if matches!(action, RPCTypes::InstallSnapshot) { deadline } else { clock::to_real(deadline) };
        let rpc = RaftRpc { lane, bytes: encode(request) };
        let late = || RPCError::Timeout(Timeout { action, id: self.me.0, target: self.target.0, timeout: deadline });
        match tokio::time::timeout(deadline, self.transport.call(self.target, rpc, deadline)).await {
            Err(_) => Err(late()),
            Ok(Err(error @ (RaftTransportError::Unreachable { .. } | RaftTransportError::Unsupported { .. }))) => {
                Err(Unreachable::new(&error).into())
            }
            Ok(Err(error @ RaftTransportError::NoResponse { .. })) => Err(NetworkError::new(&error).into()),
            Ok(Ok(bytes)) => match decode(&bytes) {
                Ok(RaftResponse::Refused(why)) => Err(Unreachable::from_string(why).into()),
                Ok(response) => Ok(response),
                Err(error) => Err(Unreachable::new(&error).into()),
            },
        }
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let deadline = match request.entries.is_empty() {
            true => option.soft_ttl(),
            false => option.soft_ttl().max(self.heartbeat * APPEND_TIMEOUT_HEARTBEATS),
        };
        let sent = self.reversion_detector.record_request(self.target, &request);
        match self.call(RPCTypes::AppendEntries, self.lane, &RaftRequest::Append(request), deadline).await? {
            RaftResponse::Append(response) => {
                self.reversion_detector.record_response(&sent, &response);
                Ok(response)
            }
            _ => Err(unexpected_response()),
        }
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        file: SnapshotFile,
        deadline: Duration,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut offset = 0;
        loop {
            let read = {
                let file = file.clone();
                move || file.read_at(offset, SNAPSHOT_CHUNK_BYTES)
            };
            let bytes = run_blocking(read).await.map_err(|error| {
                let told = <openraft::impls::BoxedErrorSource as ErrorSource>::from_error(&error);
                StorageError::<TypeConfig>::read_snapshot(Some(meta.signature()), told)
            })?;
            let sent = offset + bytes.len() as u64;
            let patience = snapshot_chunk_timeout(file.len(), sent == file.len()).min(deadline);
            let piece = SnapshotChunk { vote, meta: meta.clone(), offset, len: file.len(), bytes: bytes.into() };
            let request = RaftRequest::Snapshot(piece);
            match self.call(RPCTypes::InstallSnapshot, RaftRpcClass::Bulk, &request, patience).await? {
                RaftResponse::Snapshot(response) => return Ok(response),
                RaftResponse::SnapshotPiece(taken) if taken == sent && sent < file.len() => offset = sent,
                _ => return Err(unexpected_response().into()),
            }
        }
    }
}

/// Returns the timeout for one chunk of a snapshot of `len` bytes. The last chunk is answered only after the whole
/// snapshot is installed.
///
/// Nothing else is sent to the member meanwhile, so the timeout must not be much longer than a power loss on that
/// member lasts.
fn snapshot_chunk_timeout(len: u64, is_last: bool) -> Duration {
    let installing =
        if is_last { Duration::from_secs(len / SNAPSHOT_INSTALL_BYTES_PER_SECOND) } else { Duration::ZERO };
    SNAPSHOT_CHUNK_TIMEOUT + installing
}

fn unexpected_response() -> RPCError<TypeConfig> {
    Unreachable::from_string("the response does not match the request").into()
}

impl RaftNetworkV2<TypeConfig> for RaftClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.append(request, option).await
    }

    /// Pipelines append requests. Otherwise each write would wait until all members have learned that the previous one
    /// is committed.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResponses<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let this = &*self;
        let answers = input.map(move |request| {
            let (prev, last) = (request.prev_log_id, request.entries.last().map(|entry| entry.log_id));
            let option = option.clone();
            async move { (prev, last.or(prev), this.append(request, option).await) }
        });
        // End the stream after an unsuccessful response. The requests that followed it are sent again.
        let told = answers.buffered(APPENDS_IN_FLIGHT_MAX).scan(true, |goes_on, (prev, last, answer)| {
            let is_next = std::mem::replace(goes_on, matches!(answer, Ok(AppendEntriesResponse::Success)));
            let told = answer.map(|answer| answer.into_stream_result(prev, last));
            std::future::ready(is_next.then_some(told))
        });
        let told: AppendResponses<'s> = Box::pin(told);
        Box::pin(std::future::ready(Ok(told)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(RPCTypes::Vote, RaftRpcClass::Urgent, &RaftRequest::Vote(request), option.soft_ttl()).await? {
            RaftResponse::Vote(response) => Ok(response),
            _ => Err(unexpected_response()),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(RPCTypes::Vote, RaftRpcClass::Urgent, &RaftRequest::PreVote(request), option.soft_ttl()).await?
        {
            RaftResponse::Vote(response) => Ok(response),
            _ => Err(unexpected_response()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sending = pin!(self.send_snapshot(vote, snapshot.meta, snapshot.snapshot, option.soft_ttl()));
        match select(pin!(cancel), sending).await {
            Either::Left((closed, _)) => Err(closed.into()),
            Either::Right((result, _)) => result,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self
            .call(RPCTypes::TransferLeader, RaftRpcClass::Urgent, &RaftRequest::Transfer(request), option.soft_ttl())
            .await?
        {
            RaftResponse::Transfer(response) => Ok(response),
            _ => Err(unexpected_response()),
        }
    }
}
