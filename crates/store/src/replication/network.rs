//! Sends the messages of the library openraft to other brokers, through [`Peers`]. Each call is one message, and
//! the entries for a follower are sent over one stream.
//!
//! If a follower receives entries and does not respond within [`APPEND_TIMEOUT`], the stream counts as broken and
//! openraft opens another. A connection that fails silently is therefore replaced within the time that a few elections
//! take.
//!
//! A response gives the position up to which a follower's log matches the leader's, but does not identify its request.
//! openraft assigns responses to messages by this position. A message without entries has the same position as the
//! message before it. So openraft can take the response to the older message for the response to the newer one. But the
//! follower may have accepted another leader between the two messages. openraft would then believe that this broker
//! still leads, and a read could miss committed entries. To prevent this, a response is dropped if a later message has
//! the same position. Nothing is lost, because the response to the later message reports the position again
//! ([`filter_responses`]).

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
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
use parking_lot::Mutex;
use tokio::time::timeout;

use super::peers::Peers;
use super::terms::TermValidator;
use super::transport::{GroupId, PeerError, ResponseStream, RpcKind};
use super::types::{LogId, RaftTypes, Snapshot, Vote};
use super::wire;

/// How long a follower may take to acknowledge entries. The limit is far above the time that a healthy disk needs for a
/// sync, but does not exceed the duration of a few Raft elections.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a call waits for the response to one message. openraft's own limit is one heartbeat interval. That is too
/// short on a host under load, where a response may come later and still be useful.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The size of one piece of a snapshot in bytes.
const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// Creates the clients through which openraft reaches one group's replicas on other brokers.
pub(super) struct Network {
    pub(super) peers: Arc<Peers>,
    pub(super) group: GroupId,
    pub(super) terms: Arc<TermValidator>,
}

/// Sends openraft's messages to one other broker's replica of a Raft group.
pub(super) struct RaftClient {
    peers: Arc<Peers>,
    group: GroupId,
    target: BrokerId,
    terms: Arc<TermValidator>,
    /// The kind of this client's AppendEntries messages. It decides which connection carries them: entries and
    /// heartbeats use different ones.
    appends: RpcKind,
}

impl Network {
    fn client(&self, target: u64, appends: RpcKind) -> RaftClient {
        let (peers, group, terms) = (self.peers.clone(), self.group, self.terms.clone());
        RaftClient { peers, group, target: BrokerId(target), terms, appends }
    }
}

impl RaftNetworkFactory<RaftTypes> for Network {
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
        self.peers
            .call(self.target, self.group, kind, body, CALL_TIMEOUT)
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
    let refused = |error: &dyn std::fmt::Display| PeerError::Refused(error.to_string());
    let response = wire::decode_append_response(response).map_err(|error| refused(&error))?;
    if let Err(AppendError::HigherVote(vote)) = &response {
        terms.check(vote).map_err(|error| refused(&error))?;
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
        let response = self.call(self.appends, body).await?;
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
        if self.appends == RpcKind::Heartbeat {
            // A heartbeat is one small message with one response. A stream would cost more than the message itself.
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let in_flight = InFlightAppends::default();
            let sent = in_flight.clone();
            let mut bodies = input
                // An error from `encode_append` is ignored, because entries from a working log can always be encoded.
                // If an error did occur, the stream would end here, and the failure would show as an in-flight request.
                .scan((), move |(), request| {
                    let last = request.entries.last().map(|entry| entry.log_id);
                    sent.lock().push_back(last.or(request.prev_log_id));
                    ready(wire::encode_append(request).ok())
                })
                .boxed()
                .peekable();
            // Wait for the first message before connecting. openraft delays messages to an unreachable
            // follower, but does not delay connection attempts. So without this wait, it would try to
            // connect thousands of times a second.
            if Pin::new(&mut bodies).peek().await.is_none() {
                return Ok(stream::empty().boxed());
            }
            let responses = self
                .peers
                .stream(self.target, self.group, self.appends, bodies.boxed(), CALL_TIMEOUT)
                .await
                .map_err(unreachable)?;
            Ok(filter_responses(responses, in_flight, self.terms.clone()).boxed())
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
        let failed = |error: &dyn std::fmt::Display| {
            StreamingError::Unreachable(Unreachable::from_string(error))
        };
        let data = snapshot.snapshot;
        let header = wire::encode_snapshot_header(&vote, &snapshot.meta, &data)
            .map_err(|error| failed(&error))?;
        let chunks = stream::iter(
            (0..data.len())
                .step_by(SNAPSHOT_CHUNK_BYTES)
                .map(move |from| data.slice(from..data.len().min(from + SNAPSHOT_CHUNK_BYTES))),
        );
        let bodies = stream::iter([header]).chain(chunks).boxed();
        let sending = async {
            let mut responses = self
                .peers
                .stream(self.target, self.group, RpcKind::Snapshot, bodies, CALL_TIMEOUT)
                .await
                .map_err(|error| failed(&error))?;
            let mut last = Bytes::new();
            while let Some(response) = responses.next().await {
                last = response.map_err(|error| failed(&error))?;
            }
            let vote = wire::decode_vote(last).map_err(|error| failed(&error))?;
            self.terms.check(&vote).map(|()| vote).map_err(|error| failed(&error))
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
        self.call(RpcKind::TransferLeader, wire::encode_transfer(&req)).await?;
        Ok(Ok(()))
    }
}

/// The in-flight requests of one stream, oldest first. For each message, the queue holds the id of the entry that the
/// follower's log will end with after that message.
type InFlightAppends = Arc<Mutex<VecDeque<Option<LogId>>>>;

/// Converts a follower's responses to the form that openraft expects. If a response is due and the follower is silent
/// for [`APPEND_TIMEOUT`], the stream ends with an error. When several messages in a row end at the same log entry,
/// their responses look alike. Only the last of these responses is passed on. openraft could take an earlier one for
/// the response to the last message.
fn filter_responses(
    responses: ResponseStream,
    in_flight: InFlightAppends,
    terms: Arc<TermValidator>,
) -> impl Stream<Item = Result<AppendResult<RaftTypes>, RPCError<RaftTypes>>> {
    stream::unfold(Some(responses), move |state| {
        let (in_flight, terms) = (in_flight.clone(), terms.clone());
        async move {
            let mut responses = state?;
            loop {
                let is_pending = !in_flight.lock().is_empty();
                let response = match timeout(APPEND_TIMEOUT, responses.next()).await {
                    Ok(None) => return None,
                    Ok(Some(response)) => {
                        response.and_then(|body| decode_append_result(&terms, body))
                    }
                    Err(_) if is_pending => {
                        Err(PeerError::Unreachable("it does not respond".to_owned()))
                    }
                    Err(_) => continue,
                };
                let Ok(Ok(matching)) = &response else {
                    return Some((response.map_err(unreachable), None));
                };
                let mut in_flight = in_flight.lock();
                in_flight.pop_front();
                if in_flight.front().is_none_or(|later| later > matching) {
                    return Some((response.map_err(unreachable), Some(responses)));
                }
            }
        }
    })
}

fn unreachable(error: impl std::fmt::Display) -> RPCError<RaftTypes> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::mpsc;

    use super::super::types::log_id;
    use super::*;

    /// Simulates a follower. A test sends the follower's responses into `answer` one by one, and reads from `told` what
    /// openraft would receive. `FakeFollower::new(&[5, 9])` means that the leader has sent two messages, which end with
    /// entries 5 and 9 of the same term.
    struct FakeFollower {
        sender: mpsc::UnboundedSender<Result<Bytes, PeerError>>,
        results: BoxStream<'static, Result<AppendResult<RaftTypes>, RPCError<RaftTypes>>>,
    }

    impl FakeFollower {
        fn new(sent: &[u64]) -> Self {
            let in_flight: InFlightAppends = Arc::default();
            in_flight.lock().extend(sent.iter().map(|index| Some(log_id(3, *index))));
            let (sender, responses) = mpsc::unbounded_channel();
            let responses = stream::unfold(responses, async |mut responses| {
                Some((responses.recv().await?, responses))
            });
            Self {
                sender,
                results: filter_responses(responses.boxed(), in_flight, Arc::default()).boxed(),
            }
        }

        fn respond(&mut self, matching: u64) -> Option<u64> {
            let body = wire::encode_append_response(&Ok(Some(log_id(3, matching))));
            self.sender.send(Ok(body)).expect("the stream is read");
            let result = self.results.next().now_or_never()?;
            let matching = result.expect("goes on").expect("no error").expect("no conflict");
            matching.map(|id| id.index)
        }
    }

    #[tokio::test]
    async fn a_response_is_not_attributed_to_a_later_empty_request() {
        // The leader sent entry 661 and then two messages without entries, so the follower responds with 661 three
        // times. Only the third response is passed to openraft, because only it proves that the follower still accepted
        // this leader at the time of the last message.
        let mut follower = FakeFollower::new(&[660, 661, 661, 661, 662]);
        assert_eq!(follower.respond(660), Some(660));
        assert_eq!(follower.respond(661), None);
        assert_eq!(follower.respond(661), None);
        assert_eq!(follower.respond(661), Some(661));
        assert_eq!(follower.respond(662), Some(662));
    }
}
