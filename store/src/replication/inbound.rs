//! Handles the messages that other brokers send to this broker's copy of a Raft group.
//!
//! The caller has already checked that the message is for this broker, this cluster and this group. A message is
//! refused if it does not decode or if its term is impossibly high (see the module `terms`).

use aklight_common::RaftIndex;
use aklight_log::Log;
use bytes::{Bytes, BytesMut};
use futures_util::future::ready;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::storage::RaftStateMachine as _;

use super::group::Group;
use super::transport::{Answers, Kind, MESSAGE_BYTES_MAX, PeerError};
use super::types::{Snapshot, Types, Vote};
use super::wire;

impl Group {
    /// Answers one message of another broker.
    ///
    /// # Errors
    /// When the message is invalid, or the group has stopped.
    pub async fn handle(&self, kind: Kind, body: Bytes) -> Result<Bytes, PeerError> {
        match kind {
            Kind::Command => return self.answer_command(body).await,
            Kind::Barrier => return self.answer_barrier().await,
            _ => {}
        }
        let raft = self.raft().ok_or_else(only_copy)?;
        match kind {
            Kind::Append | Kind::Heartbeat => {
                let request = self.append_request(body)?;
                let prev = request.prev_log_id;
                let last = request.entries.last().map(|entry| entry.log_id).or(prev);
                let answer = raft.append_entries(request).await.map_err(refused)?;
                Ok(wire::encode_append_answer(&answer.into_stream_result(prev, last)))
            }
            Kind::Vote => {
                let request = self.vote_request(body)?;
                let answer = raft.vote(request).await.map_err(refused)?;
                Ok(wire::encode_vote_answer(&answer))
            }
            Kind::PreVote => {
                let request = self.vote_request(body)?;
                let answer = raft.pre_vote(request).await.map_err(refused)?;
                Ok(wire::encode_vote_answer(&answer))
            }
            Kind::TransferLeader => {
                let request = wire::decode_transfer(body).map_err(refused)?;
                self.terms.check(request.from_leader()).map_err(refused)?;
                let answer = raft.handle_transfer_leader(request).await.map_err(refused)?;
                answer.map_err(refused)?;
                Ok(Bytes::new())
            }
            other => Err(PeerError::Refused(format!("a group does not answer {other:?}"))),
        }
    }

    fn append_request(&self, body: Bytes) -> Result<AppendEntriesRequest<Types>, PeerError> {
        let request = wire::decode_append(body).map_err(refused)?;
        self.terms.check(&request.vote).map_err(refused)?;
        Ok(request)
    }

    fn vote_request(&self, body: Bytes) -> Result<VoteRequest<Types>, PeerError> {
        let request = wire::decode_vote_request(body).map_err(refused)?;
        self.terms.check(&request.vote).map_err(refused)?;
        Ok(request)
    }

    /// Answers a stream of messages of another broker.
    #[must_use]
    pub fn handle_stream(&self, kind: Kind, bodies: BoxStream<'static, Bytes>) -> Answers {
        match kind {
            Kind::Append => self.take_entries(bodies),
            Kind::Snapshot => self.take_snapshot(bodies),
            other => {
                let text = format!("a group does not accept streams of the kind {other:?}");
                stream::iter([Err(PeerError::Refused(text))]).boxed()
            }
        }
    }

    fn take_entries(&self, bodies: BoxStream<'static, Bytes>) -> Answers {
        let Some(raft) = self.raft() else { return stream::iter([Err(only_copy())]).boxed() };
        // If a message in `bodies` cannot be decoded, the stream ends. The leader then opens a new stream.
        let group = self.clone();
        let requests = bodies.scan((), move |(), body| {
            // Refuse the entries if the disk has no room for them, because a failed append would stop this follower
            // until a restart. A refusal only ends the stream. The leader tries again later, so the follower catches up
            // when there is room. Brokers keep some disk space free, and a follower may use half of that reserve.
            // Finishing a message of a queue writes an entry, and workers must be able to do that on full disks.
            let bytes = body.len() as u64;
            if let Err(full) = group.log.check_room(bytes)
                && !full.leaves_of_reserve(50, bytes)
            {
                tracing::warn!(%full, "entries from a leader are refused");
                return ready(None);
            }
            let request = group.append_request(body);
            let warn =
                |error: &_| tracing::warn!(%error, "a leader sent entries that are not valid");
            ready(request.inspect_err(warn).ok())
        });
        let requests: BoxStream<'static, AppendEntriesRequest<Types>> = requests.boxed();
        raft.stream_append(requests)
            .map(|answer| match answer {
                Ok(answer) => Ok(wire::encode_append_answer(&answer)),
                Err(fatal) => Err(refused(fatal)),
            })
            .boxed()
    }

    /// Receives a snapshot: first its header, then its bytes in pieces. Each message gets an answer. The last answer
    /// contains this broker's Raft vote.
    fn take_snapshot(&self, bodies: BoxStream<'static, Bytes>) -> Answers {
        let group = self.clone();
        stream::unfold(Some((bodies, Incoming::Nothing)), move |state| {
            let group = group.clone();
            async move {
                let (mut bodies, incoming) = state?;
                let body = bodies.next().await?;
                let taken = match incoming.take(body) {
                    Ok(Incoming::Whole(vote, snapshot)) => {
                        if let Err(error) = group.terms.check(&vote) {
                            return Some((Err(refused(error)), None));
                        }
                        let Some(raft) = group.raft() else {
                            return Some((Err(only_copy()), None));
                        };
                        let installed = raft.install_full_snapshot(vote, snapshot).await;
                        let answer = installed.map(|answer| wire::encode_vote(&answer.vote));
                        return Some((answer.map_err(refused), None));
                    }
                    taken => taken,
                };
                Some(match taken {
                    Ok(incoming) => (Ok(Bytes::new()), Some((bodies, incoming))),
                    Err(error) => (Err(error), None),
                })
            }
        })
        .boxed()
    }

    /// Returns the committed entries from index `from` up to `to` (exclusive), as many as fit into one message.
    /// Another broker uses them to repair its damaged copy.
    ///
    /// # Errors
    /// When the log does not hold the entries.
    pub fn committed_entries(&self, from: u64, to: u64) -> Result<Bytes, PeerError> {
        let committed = self.applied().map_or(0, |applied| applied.0 + 1);
        committed_entries(&self.log, committed, from, to)
    }

    /// Serves another broker that repairs its copy and needs the entry `index`. If this broker has purged that entry,
    /// returns the snapshot that replaces it. Otherwise returns empty bytes.
    ///
    /// # Errors
    /// When this broker has not applied that entry yet. This broker may be unable to apply it until the asking broker
    /// is repaired.
    pub async fn snapshot_for(&self, index: RaftIndex) -> Result<Bytes, PeerError> {
        if self.applied() < Some(index) {
            return Err(refused(format!("it has not applied entry {index} yet")));
        }
        let snapshot = match self.log.bounds().purged {
            Some((_, purged)) if purged >= index => self.state.clone().get_current_snapshot().await,
            _ => Ok(None),
        };
        Ok(snapshot.map_err(refused)?.map(|snapshot| snapshot.snapshot).unwrap_or_default())
    }
}

/// Returns entries of a log, encoded for another broker. Only entries with an index below `committed` are included.
///
/// # Errors
/// When the log does not hold the entries.
pub fn committed_entries(
    log: &Log,
    committed: u64,
    from: u64,
    to: u64,
) -> Result<Bytes, PeerError> {
    let to = to.min(committed);
    let batches = if from < to {
        log.read_indexes(RaftIndex(from), RaftIndex(to), ENTRIES_BYTES_MAX).map_err(refused)?
    } else {
        Vec::new()
    };
    wire::encode_entries(&batches).map_err(refused)
}

/// The maximum size in bytes of the entries in one answer to a broker that repairs its copy.
const ENTRIES_BYTES_MAX: usize = 4 << 20;

enum Incoming {
    Nothing,
    Some(Box<(wire::SnapshotHead, BytesMut)>),
    Whole(Vote, Snapshot),
}

impl Incoming {
    fn take(self, body: Bytes) -> Result<Self, PeerError> {
        let refuse = |text: &str| Err(PeerError::Refused(text.to_owned()));
        let taken = match self {
            Self::Nothing => {
                let head = wire::decode_snapshot_head(body).map_err(refused)?;
                if head.bytes > MESSAGE_BYTES_MAX * 16 {
                    return refuse(&format!("a snapshot of {} bytes is too long", head.bytes));
                }
                Box::new((head, BytesMut::new()))
            }
            Self::Some(mut taken) => {
                if taken.1.len() + body.len() > taken.0.bytes {
                    return refuse("a snapshot is longer than its first message says");
                }
                taken.1.extend_from_slice(&body);
                taken
            }
            Self::Whole(..) => return refuse("the snapshot is already complete"),
        };
        if taken.1.len() < taken.0.bytes {
            return Ok(Self::Some(taken));
        }
        let (head, bytes) = *taken;
        if !head.announces(&bytes) {
            return refuse("a snapshot was damaged on the network");
        }
        Ok(Self::Whole(head.vote, Snapshot { meta: head.meta, snapshot: bytes.freeze() }))
    }
}

/// Returns the error for a Raft message about a group whose only copy is on this broker. No other broker can have a
/// valid vote or entries for such a group.
fn only_copy() -> PeerError {
    PeerError::Refused("this broker has the only copy of this group".to_owned())
}

fn refused(error: impl std::fmt::Display) -> PeerError {
    PeerError::Refused(error.to_string())
}
