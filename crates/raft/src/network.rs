//! Sends openraft's RPCs to other brokers, through [`Peers`]. Each call is one message, and the entries for a follower
//! are sent over one stream.
//!
//! If a follower receives entries and does not respond within [`APPEND_TIMEOUT`], the stream counts as broken and
//! openraft opens another. A connection that fails silently is therefore replaced within the time that a few elections
//! take.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use aklight_common::BrokerId;
use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::time::timeout;

use crate::peers::Peers;
use crate::term_validator::TermValidator;
use crate::transport::{GroupId, PeerError, ResponseStream, RpcKind};
use crate::types::{RaftTypes, Snapshot, Vote};
use crate::wire;

/// How long a follower may take to acknowledge entries. The limit is far above the time that a healthy disk needs for a
/// sync, but does not exceed the duration of a few Raft elections.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// The size of one snapshot chunk in bytes.
const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// Creates the clients through which openraft reaches one group's replicas on other brokers.
pub(crate) struct RaftClientFactory {
    pub(crate) peers: Arc<Peers>,
    pub(crate) group: GroupId,
    pub(crate) terms: Arc<TermValidator>,
}

/// Sends openraft's messages to one other broker's replica of a Raft group.
pub(crate) struct RaftClient {
    peers: Arc<Peers>,
    group: GroupId,
    target: BrokerId,
    terms: Arc<TermValidator>,
    /// The kind of this client's AppendEntries messages. It decides which connection carries them: entries and
    /// heartbeats use different ones.
    append_kind: RpcKind,
}

impl RaftClientFactory {
    fn client(&self, target: u64, append_kind: RpcKind) -> RaftClient {
        RaftClient {
            peers: self.peers.clone(),
            group: self.group,
            target: BrokerId(target),
            terms: self.terms.clone(),
            append_kind,
        }
    }
}

impl RaftNetworkFactory<RaftTypes> for RaftClientFactory {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, node: &openraft::BasicNode) -> RaftClient {
        // The group may still need the vote of a broker that was removed from the cluster. The metadata no longer has
        // that broker's address, so the address is taken from the Raft group's own list of members (`node.addr`).
        let id = BrokerId(target);
        if !self.peers.contains(id) && !node.addr.is_empty() {
            self.peers.set_address(id, &node.addr);
        }
        self.client(target, RpcKind::Append)
    }

    async fn new_heartbeat_client(
        &mut self,
        target: u64,
        _node: &openraft::BasicNode,
    ) -> RaftClient {
        self.client(target, RpcKind::Heartbeat)
    }
}

impl RaftClient {
    async fn call(&self, kind: RpcKind, body: Bytes) -> Result<Bytes, RPCError<RaftTypes>> {
        let wait = self.peers.election_timeout().call_timeout();
        self.peers
            .call(self.target, self.group, kind, body, wait)
            .await
            .map_err(unreachable)
    }

    async fn request_vote(
        &self,
        kind: RpcKind,
        rpc: &VoteRequest<RaftTypes>,
    ) -> Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>> {
        let response = self.call(kind, wire::encode_vote_request(rpc)).await?;
        let response = wire::decode_vote_response(response).map_err(unreachable)?;
        self.terms.check(&response.vote).map_err(unreachable)?;
        Ok(response)
    }
}

/// Decodes and checks the response to an AppendEntries message.
fn decode_append_result(
    terms: &TermValidator,
    response: Bytes,
) -> Result<AppendResult<RaftTypes>, PeerError> {
    let response = wire::decode_append_response(response).map_err(PeerError::refused)?;
    if let Err(AppendError::HigherVote(vote)) = &response {
        terms.check(vote).map_err(PeerError::refused)?;
    }
    Ok(response)
}

impl RaftNetworkV2<RaftTypes> for RaftClient {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<RaftTypes>,
        _option: RPCOption,
    ) -> Result<AppendResult<RaftTypes>, RPCError<RaftTypes>> {
        let body = wire::encode_append(rpc).map_err(unreachable)?;
        let response = self.call(self.append_kind, body).await?;
        decode_append_result(&self.terms, response).map_err(unreachable)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<AppendResult<RaftTypes>, RPCError<RaftTypes>>>,
            RPCError<RaftTypes>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<RaftTypes>> + OptionalSend + Unpin + 'static,
    {
        if self.append_kind == RpcKind::Heartbeat {
            // A heartbeat is one small message with one response. A stream would cost more than the message itself.
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let pending = PendingResponseCount::default();
            let mut bodies = encode_requests(input, pending.clone()).boxed().peekable();
            // Wait for the first message before connecting. openraft delays messages to an unreachable
            // follower, but does not delay connection attempts. So without this wait, it would try to
            // connect thousands of times a second.
            if Pin::new(&mut bodies).peek().await.is_none() {
                return Ok(stream::empty().boxed());
            }

            let responses = self
                .peers
                .stream(
                    self.target,
                    self.group,
                    self.append_kind,
                    bodies.boxed(),
                    self.peers.election_timeout().call_timeout(),
                )
                .await
                .map_err(unreachable)?;
            Ok(decode_responses(responses, pending, self.terms.clone()).boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftTypes>,
        _option: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>> {
        self.request_vote(RpcKind::Vote, &rpc).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<RaftTypes>,
        _option: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>> {
        self.request_vote(RpcKind::PreVote, &rpc).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<RaftTypes>, StreamingError<RaftTypes>> {
        let content = snapshot.snapshot;
        let header = wire::encode_snapshot_header(&vote, &snapshot.meta, &content)
            .map_err(streaming_error)?;
        let chunks = stream::iter(
            (0..content.len())
                .step_by(SNAPSHOT_CHUNK_BYTES)
                .map(move |from| {
                    content.slice(from..content.len().min(from + SNAPSHOT_CHUNK_BYTES))
                }),
        );
        let bodies = stream::iter([header]).chain(chunks).boxed();

        let sending = async {
            let mut responses = self
                .peers
                .stream(
                    self.target,
                    self.group,
                    RpcKind::Snapshot,
                    bodies,
                    self.peers.election_timeout().call_timeout(),
                )
                .await
                .map_err(streaming_error)?;

            let mut last = Bytes::new();
            while let Some(response) = responses.next().await {
                last = response.map_err(streaming_error)?;
            }
            let vote = wire::decode_vote(last).map_err(streaming_error)?;
            self.terms.check(&vote).map_err(streaming_error)?;
            Ok::<_, StreamingError<RaftTypes>>(vote)
        };

        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            vote = sending => Ok(SnapshotResponse::new(vote?)),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<RaftTypes>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<RaftTypes>, RPCError<RaftTypes>> {
        self.call(RpcKind::TransferLeader, wire::encode_transfer(&req))
            .await?;
        Ok(Ok(()))
    }
}

/// The number of outstanding responses on one stream.
type PendingResponseCount = Arc<AtomicUsize>;

/// Encodes the requests of a stream, and counts a pending response for each. After the last request, the end of the
/// response stream counts as pending too: openraft waits for it without a timeout, even if this broker no longer leads.
fn encode_requests(
    requests: impl Stream<Item = AppendEntriesRequest<RaftTypes>>,
    pending: PendingResponseCount,
) -> impl Stream<Item = Bytes> {
    let pending_at_end = pending.clone();
    requests
        // An error from `encode_append` is ignored, because entries from a working log can always be encoded. If an
        // error did occur, the stream would end here, and openraft would see a request without a response.
        .scan((), move |(), request| {
            pending.fetch_add(1, Ordering::Relaxed);
            ready(wire::encode_append(request).ok())
        })
        .chain(stream::poll_fn(move |_| {
            pending_at_end.fetch_add(1, Ordering::Relaxed);
            Poll::Ready(None)
        }))
}

/// Converts a follower's responses to the form that openraft expects. If a pending response does not arrive within
/// [`APPEND_TIMEOUT`], the stream ends with an error.
fn decode_responses(
    responses: ResponseStream,
    pending: PendingResponseCount,
    terms: Arc<TermValidator>,
) -> impl Stream<Item = Result<AppendResult<RaftTypes>, RPCError<RaftTypes>>> {
    stream::unfold(Some(responses), move |state| {
        let pending = pending.clone();
        let terms = terms.clone();
        async move {
            let mut responses = state?;
            let response = loop {
                let is_pending = pending.load(Ordering::Relaxed) > 0;
                match timeout(APPEND_TIMEOUT, responses.next()).await {
                    Ok(response) => break response?,
                    Err(_) if is_pending => {
                        break Err(PeerError::Unreachable(
                            "the follower did not respond in time".to_owned(),
                        ));
                    }
                    Err(_) => {}
                }
            };

            // A faulty follower may send more responses than it got requests.
            let _ = pending.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
                count.checked_sub(1)
            });
            let result = response.and_then(|body| decode_append_result(&terms, body));
            let rest = matches!(result, Ok(Ok(_))).then_some(responses);
            Some((result.map_err(unreachable), rest))
        }
    })
}

fn unreachable(error: impl std::fmt::Display) -> RPCError<RaftTypes> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

fn streaming_error(error: impl std::fmt::Display) -> StreamingError<RaftTypes> {
    StreamingError::Unreachable(Unreachable::from_string(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    /// Sends `sent` requests to a follower that responds to the first `responses` of them and then hangs. Returns
    /// whether each result that openraft gets is a success, or `None` if the results do not end.
    async fn results(sent: usize, is_closed: bool, responses: usize) -> Option<Vec<bool>> {
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(3, 1),
            prev_log_id: Some(log_id(3, 661)),
            entries: Vec::new(),
            leader_commit: None,
        };
        let pending = PendingResponseCount::default();
        let bodies = encode_requests(stream::repeat(request).take(sent), pending.clone());
        assert_eq!(
            bodies.take(sent + usize::from(is_closed)).count().await,
            sent
        );

        let response = Ok(wire::encode_append_response(&Ok(Some(log_id(3, 661)))));
        let responses = stream::repeat(response)
            .take(responses)
            .chain(stream::pending());
        let results = decode_responses(responses.boxed(), pending, Arc::default());
        timeout(
            APPEND_TIMEOUT * 10,
            results.map(|result| result.is_ok()).collect(),
        )
        .await
        .ok()
    }

    #[tokio::test(start_paused = true)]
    async fn the_stream_times_out_only_while_a_response_is_pending() {
        assert_eq!(
            results(2, false, 2).await,
            None,
            "an idle stream stays open"
        );
        assert_eq!(
            results(2, false, 1).await,
            Some(vec![true, false]),
            "a response is pending"
        );
        assert_eq!(
            results(2, true, 2).await,
            Some(vec![true, true, false]),
            "the end is pending"
        );
    }
}
