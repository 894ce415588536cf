//! Handles the messages that other brokers send to the local replica of a Raft group.
//!
//! The caller has already checked that the message is for this broker, this cluster and this group. A message is
//! refused if it does not decode or if its term is impossibly high (see `term_validator`).

use aklight_common::{BrokerId, RaftIndex, boxed};
use aklight_log::Log;
use bytes::{Bytes, BytesMut};
use futures_util::future::ready;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::storage::RaftStateMachine as _;

use crate::group::RaftGroup;
use crate::snapshot_files::fetch_snapshot_files;
use crate::transport::{MESSAGE_BYTES_MAX, PeerError, ResponseStream, RpcKind};
use crate::types::{EntryId, RaftTypes, Snapshot, Vote};
use crate::wire;

impl RaftGroup {
    /// Handles one message of another broker.
    ///
    /// # Errors
    /// When the message is invalid, or the group has stopped.
    pub async fn handle(&self, kind: RpcKind, body: Bytes) -> Result<Bytes, PeerError> {
        match kind {
            RpcKind::Command => return self.handle_command(body).await,
            RpcKind::Barrier => return self.handle_barrier().await,
            RpcKind::FetchFile => return self.handle_fetch_file(body).await,
            RpcKind::PreVote if self.refuses_pre_vote() => {
                return Err(PeerError::refused("the leader of this idle group is alive"));
            }
            RpcKind::TransferLeader => {
                self.activate();
            }
            _ => {}
        }

        let raft = self.raft().ok_or_else(single_replica_error)?;
        let local_vote = || raft.server_metrics().borrow_watched().vote;
        match kind {
            RpcKind::Append | RpcKind::Heartbeat => {
                let request = self.decode_append_request(body)?;
                let response = raft
                    .append_entries(request)
                    .await
                    .map_err(PeerError::refused)?;
                Ok(wire::encode_append_response(&response))
            }
            RpcKind::Vote => {
                let request = self.decode_vote_request(body, local_vote())?;
                let response = raft.vote(request).await.map_err(PeerError::refused)?;
                Ok(wire::encode_vote_response(&response))
            }
            RpcKind::PreVote => {
                let request = self.decode_vote_request(body, local_vote())?;
                let response = raft.pre_vote(request).await.map_err(PeerError::refused)?;
                Ok(wire::encode_vote_response(&response))
            }
            RpcKind::TransferLeader => {
                let request = wire::decode_transfer(body).map_err(PeerError::refused)?;
                self.check_leader(request.from_leader())?;
                let response = raft
                    .handle_transfer_leader(request)
                    .await
                    .map_err(PeerError::refused)?;
                response.map_err(PeerError::refused)?;
                Ok(Bytes::new())
            }
            other => Err(PeerError::Refused(format!(
                "a group does not handle {other:?}"
            ))),
        }
    }

    fn decode_append_request(
        &self,
        body: Bytes,
    ) -> Result<AppendEntriesRequest<RaftTypes>, PeerError> {
        let request = wire::decode_append(body).map_err(PeerError::refused)?;
        self.check_leader(&request.vote)?;
        Ok(request)
    }

    fn check_leader(&self, vote: &Vote) -> Result<(), PeerError> {
        if let Some(floor) = self.floor
            && vote.leader_id.term < floor.term
        {
            return Err(PeerError::refused(
                "the partition was reassigned in a later term",
            ));
        }
        self.terms.check(vote).map_err(PeerError::refused)
    }

    /// Waits until the rate limit of reassignments allows these entries.
    async fn throttle(&self, request: &AppendEntriesRequest<RaftTypes>, bytes: u64) {
        let committed = || request.leader_commit.map_or(0, |id| id.index);
        if let Some(until) = &self.throttled_until
            && let Some(first) = request.entries.first()
            && first.log_id.index < *until.get_or_init(committed)
        {
            self.peers.throttle_transfer(bytes).await;
        }
    }

    fn decode_vote_request(
        &self,
        body: Bytes,
        local: Vote,
    ) -> Result<VoteRequest<RaftTypes>, PeerError> {
        let request = wire::decode_vote_request(body, local).map_err(PeerError::refused)?;
        if request.last_log_id.map(EntryId::from_log_id) < self.floor {
            return Err(PeerError::refused(
                "the candidate lacks the last reassignment",
            ));
        }
        self.terms
            .check(&request.vote)
            .map_err(PeerError::refused)?;
        Ok(request)
    }

    /// Handles a stream of messages of another broker.
    pub fn handle_stream(
        &self,
        kind: RpcKind,
        bodies: BoxStream<'static, Bytes>,
    ) -> ResponseStream {
        match kind {
            RpcKind::Append => self.receive_entries(bodies),
            RpcKind::Snapshot => self.receive_snapshot(bodies),
            other => {
                let text = format!("a group does not accept streams of the kind {other:?}");
                stream::iter([Err(PeerError::Refused(text))]).boxed()
            }
        }
    }

    fn receive_entries(&self, bodies: BoxStream<'static, Bytes>) -> ResponseStream {
        let Some(raft) = self.raft() else {
            return stream::iter([Err(single_replica_error())]).boxed();
        };

        // If a message in `bodies` cannot be decoded, the stream ends. The leader then opens a new stream.
        let group = self.clone();
        let requests = bodies.scan((), move |(), body| {
            // Refuse the entries if the disk has no space for them, because a failed append would stop this follower
            // until a restart. A refusal only ends the stream. The leader tries again later, so the follower catches up
            // when there is space. Brokers keep some disk space free, and a follower may use half of that reserve.
            // Acknowledging a queue message writes an entry, and workers must be able to do that on full disks.
            let bytes = body.len() as u64;
            if let Err(full) = group.log.check_space(bytes)
                && !full.leaves_reserve(50, bytes)
            {
                tracing::warn!(%full, "entries from a leader are refused");
                return ready(None);
            }

            match group.decode_append_request(body) {
                Ok(request) => ready(Some((request, bytes))),
                Err(error) => {
                    tracing::warn!(%error, "a leader sent entries that are not valid");
                    ready(None)
                }
            }
        });

        let requests: BoxStream<'static, AppendEntriesRequest<RaftTypes>> =
            match self.throttled_until {
                None => requests.map(|(request, _)| request).boxed(),
                Some(_) => stream::unfold(
                    (requests.boxed(), self.clone()),
                    |(mut requests, group)| async {
                        let (request, bytes) = requests.next().await?;
                        group.throttle(&request, bytes).await;
                        Some((request, (requests, group)))
                    },
                )
                .boxed(),
            };
        raft.stream_append(requests)
            .map(|response| match response {
                Ok(response) => Ok(wire::encode_append_response(&response)),
                Err(fatal) => Err(PeerError::refused(fatal)),
            })
            .boxed()
    }

    /// Receives a snapshot: first its header, then its bytes in chunks. Each message gets a response. The last response
    /// contains this broker's Raft vote.
    fn receive_snapshot(&self, bodies: BoxStream<'static, Bytes>) -> ResponseStream {
        let group = self.clone();
        stream::unfold(Some((bodies, IncomingSnapshot::Empty)), move |state| {
            let group = group.clone();
            async move {
                let (mut bodies, incoming) = state?;
                let body = bodies.next().await?;
                match incoming.push(body) {
                    Ok(IncomingSnapshot::Complete(vote, snapshot)) => {
                        if let Err(error) = group.check_leader(&vote) {
                            return Some((Err(error), None));
                        }
                        Some((group.install_snapshot(vote, snapshot).await, None))
                    }
                    Ok(incoming) => Some((Ok(Bytes::new()), Some((bodies, incoming)))),
                    Err(error) => Some((Err(error), None)),
                }
            }
        })
        .boxed()
    }

    /// Fetches the files that a snapshot names from the leader, and installs it. Returns this broker's vote.
    async fn install_snapshot(&self, vote: Vote, snapshot: Snapshot) -> Result<Bytes, PeerError> {
        let raft = self.raft().ok_or_else(single_replica_error)?;
        let files = self
            .state
            .files_of(&snapshot.snapshot)
            .map_err(PeerError::refused)?;
        let guard = self.lock_files().await;
        let sender = BrokerId(vote.leader_id.voted_for);
        if let Err(error) =
            fetch_snapshot_files(&self.peers, sender, self.id, &self.log, &files).await
        {
            tracing::warn!(group = %self.id, %error, "the files of a snapshot are not complete yet");
            return Err(PeerError::refused(error));
        }

        // The installation continues if the leader cancels its request, so the lock must be held until it ends.
        let installed = tokio::spawn(async move {
            let _guard = guard;
            raft.install_full_snapshot(vote, snapshot).await
        });
        let response = installed
            .await
            .map_err(PeerError::refused)?
            .map_err(PeerError::refused)?;
        Ok(wire::encode_vote(&response.vote))
    }

    /// Returns the committed entries from index `from` up to `to` (exclusive), as many as fit into one message. Another
    /// broker uses them to repair its corrupt replica.
    ///
    /// # Errors
    /// When the log does not hold the entries.
    pub fn committed_entries(&self, from: u64, to: u64) -> Result<Bytes, PeerError> {
        let committed = self.applied().map_or(0, |applied| applied.0 + 1);
        committed_entries(&self.log, committed, from, to)
    }

    /// Serves another broker that repairs its replica and needs the entry `index`. If this broker has purged that
    /// entry, returns the snapshot that replaces it. Otherwise returns empty bytes.
    ///
    /// # Errors
    /// When this broker has not applied that entry yet. This broker may be unable to apply it until the requesting
    /// broker is repaired.
    #[boxed]
    pub async fn snapshot_for(&self, index: RaftIndex) -> Result<Bytes, PeerError> {
        if self.applied() < Some(index) {
            return Err(PeerError::refused(format!(
                "it has not applied entry {index} yet"
            )));
        }

        let snapshot = match self.log.bounds().purged {
            Some((_, purged)) if purged >= index => self.state.clone().get_current_snapshot().await,
            _ => Ok(None),
        };
        let snapshot = snapshot.map_err(PeerError::refused)?;
        Ok(snapshot
            .map(|snapshot| snapshot.snapshot)
            .unwrap_or_default())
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
        log.read_indexes(RaftIndex(from), RaftIndex(to), ENTRIES_BYTES_MAX)
            .map_err(PeerError::refused)?
    } else {
        Vec::new()
    };
    wire::encode_entries(&batches).map_err(PeerError::refused)
}

/// The maximum size in bytes of the entries in one response to a broker that repairs its replica.
const ENTRIES_BYTES_MAX: usize = 4 << 20;

enum IncomingSnapshot {
    Empty,
    Partial(Box<PartialSnapshot>),
    Complete(Vote, Snapshot),
}

/// The header of a snapshot, and the bytes that have arrived so far.
struct PartialSnapshot {
    header: wire::SnapshotHeader,
    bytes: BytesMut,
}

impl IncomingSnapshot {
    fn push(self, body: Bytes) -> Result<Self, PeerError> {
        let refuse = |text: &str| Err(PeerError::Refused(text.to_owned()));
        let received = match self {
            Self::Empty => {
                let header = wire::decode_snapshot_header(body).map_err(PeerError::refused)?;
                if header.bytes > MESSAGE_BYTES_MAX * 16 {
                    return refuse(&format!("a snapshot of {} bytes is too long", header.bytes));
                }
                Box::new(PartialSnapshot {
                    header,
                    bytes: BytesMut::new(),
                })
            }
            Self::Partial(mut received) => {
                if received.bytes.len() + body.len() > received.header.bytes {
                    return refuse("a snapshot is longer than its header states");
                }
                received.bytes.extend_from_slice(&body);
                received
            }
            Self::Complete(..) => return refuse("the snapshot is already complete"),
        };

        if received.bytes.len() < received.header.bytes {
            return Ok(Self::Partial(received));
        }
        let PartialSnapshot { header, bytes } = *received;
        if !header.matches(&bytes) {
            return refuse("a snapshot was corrupted in transit");
        }

        Ok(Self::Complete(
            header.vote,
            Snapshot {
                meta: header.meta,
                snapshot: bytes.freeze(),
            },
        ))
    }
}

/// Returns the error for a Raft message about a group whose only replica is on this broker. No other broker can have a
/// valid vote or entries for such a group.
fn single_replica_error() -> PeerError {
    PeerError::refused("this broker has the only replica of this group")
}
