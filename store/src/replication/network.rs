//! Sends the messages of the library openraft to other brokers, through [`Peers`]. Each call is one message, and
//! the entries for a follower are sent over one stream.
//!
//! If a follower receives entries and does not answer within [`ANSWER_WAIT`], the stream counts as broken and openraft
//! opens another. A connection that fails silently is therefore replaced within the time that a few elections take.
//!
//! An answer gives the position up to which a follower's log matches the leader's, but does not say which message it
//! answers. openraft assigns answers to messages by this position. A message without entries has the same position as
//! the message before it. So openraft can mistake the answer to the older message for the answer to the newer one. But
//! the follower may have accepted another leader between the two messages. openraft would then believe that this broker
//! still leads, and a read could miss committed entries. To prevent this, an answer is dropped if a later message has
//! the same position. Nothing is lost, because the answer to the later message reports the position again
//! ([`watched`]).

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
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError,
    StreamAppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::peers::Peers;
use super::terms::Terms;
use super::transport::{Answers, GroupId, Kind, PeerError};
use super::types::{LogId, Snapshot, Types, Vote};
use super::wire;

/// How long a follower may take to acknowledge entries. The limit is far above the time that a healthy disk needs for a
/// sync, but does not exceed the duration of a few Raft elections.
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// How long a call waits for the answer to one message. openraft's own limit is one heartbeat interval. That
/// is too short on a machine under load, where an answer may come later and still be useful.
const CALL_WAIT: Duration = Duration::from_millis(500);

/// The size of one piece of a snapshot in bytes.
const SNAPSHOT_PIECE_BYTES: usize = 1 << 20;

/// Creates the clients through which openraft reaches one group's copies on other brokers.
pub(super) struct Network {
    pub(super) peers: Arc<Peers>,
    pub(super) group: GroupId,
    pub(super) terms: Arc<Terms>,
}

/// Sends openraft's messages to one other broker's copy of a Raft group.
pub(super) struct Client {
    peers: Arc<Peers>,
    group: GroupId,
    target: BrokerId,
    terms: Arc<Terms>,
    /// The kind of this client's AppendEntries messages. It decides which connection carries them: entries and
    /// heartbeats use different ones.
    appends: Kind,
}

impl Network {
    fn client(&self, target: u64, appends: Kind) -> Client {
        let (peers, group, terms) = (self.peers.clone(), self.group, self.terms.clone());
        Client { peers, group, target: BrokerId(target), terms, appends }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &openraft::BasicNode) -> Client {
        // The group may still need the vote of a broker that was removed from the cluster. The metadata no longer has
        // that broker's address, so the address is taken from the Raft group's own list of members (`node.addr`).
        let id = BrokerId(target);
        if !self.peers.knows(id) && !node.addr.is_empty() {
            self.peers.set_address(id, &node.addr);
        }
        self.client(target, Kind::Append)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &openraft::BasicNode) -> Client {
        self.client(target, Kind::Heartbeat)
    }
}

impl Client {
    async fn call(&self, kind: Kind, body: Bytes) -> Result<Bytes, RPCError<Types>> {
        self.peers.call(self.target, self.group, kind, body, CALL_WAIT).await.map_err(unreachable)
    }

    async fn ask_for_vote(
        &self,
        kind: Kind,
        rpc: &VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let answer = self.call(kind, wire::encode_vote_request(rpc)).await?;
        let answer = wire::decode_vote_answer(answer).map_err(unreachable)?;
        self.terms.check(&answer.vote).map_err(unreachable)?;
        Ok(answer)
    }
}

/// Decodes and checks the answer to an AppendEntries message.
fn append_answer(terms: &Terms, answer: Bytes) -> Result<StreamAppendResult<Types>, PeerError> {
    let refused = |error: &dyn std::fmt::Display| PeerError::Refused(error.to_string());
    let answer = wire::decode_append_answer(answer).map_err(|error| refused(&error))?;
    if let Err(StreamAppendError::HigherVote(vote)) = &answer {
        terms.check(vote).map_err(|error| refused(&error))?;
    }
    Ok(answer)
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let body = wire::encode_append(rpc).map_err(unreachable)?;
        let answer = self.call(self.appends, body).await?;
        Ok(match append_answer(&self.terms, answer).map_err(unreachable)? {
            Ok(matching) => AppendEntriesResponse::PartialSuccess(matching),
            Err(StreamAppendError::Conflict(_)) => AppendEntriesResponse::Conflict,
            Err(StreamAppendError::HigherVote(vote)) => AppendEntriesResponse::HigherVote(vote),
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<StreamAppendResult<Types>, RPCError<Types>>>, RPCError<Types>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        if self.appends == Kind::Heartbeat {
            // A heartbeat is one small message with one answer. A stream would cost more than the message itself.
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let owed = Owed::default();
            let asking = owed.clone();
            let mut bodies = input
                // An error from `encode_append` is ignored, because entries from a working log can always be encoded.
                // If an error did occur, the stream would end here, and the failure would show as an unanswered
                // request.
                .scan((), move |(), request| {
                    let last = request.entries.last().map(|entry| entry.log_id);
                    asking.lock().push_back(last.or(request.prev_log_id));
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
            let answers = self
                .peers
                .stream(self.target, self.group, self.appends, bodies.boxed(), CALL_WAIT)
                .await
                .map_err(unreachable)?;
            Ok(watched(answers, owed, self.terms.clone()).boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_for_vote(Kind::Vote, &rpc).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_for_vote(Kind::PreVote, &rpc).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let failed = |error: &dyn std::fmt::Display| {
            StreamingError::Unreachable(Unreachable::from_string(error))
        };
        let data = snapshot.snapshot;
        let head = wire::encode_snapshot_head(&vote, &snapshot.meta, &data)
            .map_err(|error| failed(&error))?;
        let pieces = stream::iter(
            (0..data.len())
                .step_by(SNAPSHOT_PIECE_BYTES)
                .map(move |from| data.slice(from..data.len().min(from + SNAPSHOT_PIECE_BYTES))),
        );
        let bodies = stream::iter([head]).chain(pieces).boxed();
        let sending = async {
            let mut answers = self
                .peers
                .stream(self.target, self.group, Kind::Snapshot, bodies, CALL_WAIT)
                .await
                .map_err(|error| failed(&error))?;
            let mut last = Bytes::new();
            while let Some(answer) = answers.next().await {
                last = answer.map_err(|error| failed(&error))?;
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
        req: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.call(Kind::TransferLeader, wire::encode_transfer(&req)).await?;
        Ok(Ok(()))
    }
}

/// The unanswered messages of one stream, oldest first. For each message, the queue holds the id of the entry
/// that the follower's log will end with after that message.
type Owed = Arc<Mutex<VecDeque<Option<LogId>>>>;

/// Converts a follower's answers to the form that openraft expects. If an answer is due and the follower is silent for
/// [`ANSWER_WAIT`], the stream ends with an error. When several messages in a row end at the same log entry, their
/// answers look alike. Only the last of these answers is passed on. openraft could mistake an earlier one for the
/// answer to the last message.
fn watched(
    answers: Answers,
    owed: Owed,
    terms: Arc<Terms>,
) -> impl Stream<Item = Result<StreamAppendResult<Types>, RPCError<Types>>> {
    stream::unfold(Some(answers), move |state| {
        let (owed, terms) = (owed.clone(), terms.clone());
        async move {
            let mut answers = state?;
            loop {
                let is_owed = !owed.lock().is_empty();
                let answer = match timeout(ANSWER_WAIT, answers.next()).await {
                    Ok(None) => return None,
                    Ok(Some(answer)) => answer.and_then(|body| append_answer(&terms, body)),
                    Err(_) if is_owed => {
                        Err(PeerError::Unreachable("it does not answer".to_owned()))
                    }
                    Err(_) => continue,
                };
                let Ok(Ok(matching)) = &answer else {
                    return Some((answer.map_err(unreachable), None));
                };
                let mut owed = owed.lock();
                owed.pop_front();
                if owed.front().is_none_or(|later| later > matching) {
                    return Some((answer.map_err(unreachable), Some(answers)));
                }
            }
        }
    })
}

fn unreachable(error: impl std::fmt::Display) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::mpsc;

    use super::super::types::log_id;
    use super::*;

    /// Simulates a follower. A test sends the follower's answers into `answer` one by one, and reads from `told` what
    /// openraft would receive. `Told::of(&[5, 9])` means that the leader has sent two messages, which end with entries
    /// 5 and 9 of the same term.
    struct Told {
        answer: mpsc::UnboundedSender<Result<Bytes, PeerError>>,
        told: BoxStream<'static, Result<StreamAppendResult<Types>, RPCError<Types>>>,
    }

    impl Told {
        fn of(sent: &[u64]) -> Self {
            let owed: Owed = Arc::default();
            owed.lock().extend(sent.iter().map(|index| Some(log_id(3, *index))));
            let (answer, answers) = mpsc::unbounded_channel();
            let answers =
                stream::unfold(answers, async |mut answers| Some((answers.recv().await?, answers)));
            Self { answer, told: watched(answers.boxed(), owed, Arc::default()).boxed() }
        }

        fn after(&mut self, matching: u64) -> Option<u64> {
            let body = wire::encode_append_answer(&Ok(Some(log_id(3, matching))));
            self.answer.send(Ok(body)).expect("the stream is read");
            let told = self.told.next().now_or_never()?;
            let matching = told.expect("goes on").expect("no error").expect("no conflict");
            matching.map(|id| id.index)
        }
    }

    #[tokio::test]
    async fn an_answer_is_not_taken_for_a_later_message_without_entries() {
        // The leader sent entry 661 and then two messages without entries, so the follower answers 661 three times.
        // Only the third answer is passed to openraft, because only it proves that the follower still accepted this
        // leader at the time of the last message.
        let mut told = Told::of(&[660, 661, 661, 661, 662]);
        assert_eq!(told.after(660), Some(660));
        assert_eq!(told.after(661), None);
        assert_eq!(told.after(661), None);
        assert_eq!(told.after(661), Some(661));
        assert_eq!(told.after(662), Some(662));
    }
}
