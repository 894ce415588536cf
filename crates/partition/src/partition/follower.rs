//! Forwards a partition's batches to its leader, and receives the responses.
//!
//! ```text
//! this broker      leader
//!      ── handshake ─▶
//!      ◀── accepted ──
//!      ── batch 1 ───▶
//!      ── batch 2 ───▶
//!      ◀── result 1 ──
//!      ◀── result 2 ──
//! ```
//!
//! Several batches may be in flight at a time. Responses arrive in the order in which the batches were sent. If the
//! other broker responds that it is not the leader, neither that batch nor any later one is stored. If the stream
//! breaks, it is not known whether the in-flight batches are stored.
//!
//! A `FollowerState` is one stream. It ends when the connection breaks, when the other broker does not respond in time
//! or responds that it does not lead, or when this broker learns that the other one no longer leads. In the last case
//! the old leader has [`DRAIN_TIMEOUT`] to respond to the batches that were sent. It does respond if it has just
//! transferred its leadership, but not if it has died. No batch is sent to another leader before the stream has ended.
//! This broker never resends a batch that may already be stored. The client decides whether to retry, which is safe
//! with PRODUCE_ONCE.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::BrokerId;
use aklight_raft::{GroupId, PeerError, Peers, ResponseStream, RpcKind};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::append_result::ProduceError;
use super::forward_codec::{ForwardRequest, ForwardResponse};
use super::leader::unknown_outcome;
use super::pending_batch::PendingBatch;

/// The maximum number of in-flight batches on a stream. This is enough to keep the connection busy while the leader
/// syncs, even with a latency of a few milliseconds.
const BATCHES_MAX: usize = 16;

/// The limit on bytes that were forwarded to the leader and are still in flight. At the limit, no further batch is
/// sent. This is enough to keep a gigabit link busy for 30 ms, and a leader responds sooner than that.
const BYTES_MAX: usize = 4 << 20;

/// How long a broker waits for a leader to accept the handshake. A broker in the same network responds within
/// milliseconds. If the leader does not respond in time, the handshake is retried.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long this broker waits for outstanding responses from a leader that has lost its role.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// How much longer than its timeout this broker waits for the response to a batch, before it replaces the stream with a new
/// one. A working leader responds within the timeout, even if only to report that the result is not known.
const RESPONSE_MARGIN: Duration = Duration::from_secs(5);

/// A batch that was sent to the leader and has no response yet.
struct InFlightBatch {
    batch: PendingBatch,
    response_deadline: Instant,
}

enum ConnectionState {
    Connecting(BoxFuture<'static, Result<ResponseStream, PeerError>>),
    Handshaking(ResponseStream),
    Open(ResponseStream),
    Ended,
}

/// A stream to the leader of a partition.
pub(super) struct FollowerState {
    leader: BrokerId,
    state: ConnectionState,
    bodies: mpsc::Sender<Bytes>,
    started_at: Instant,
    in_flight: VecDeque<InFlightBatch>,
    bytes: usize,
    /// The batches that this leader did not store. They may be sent again to another leader.
    rejected: Vec<PendingBatch>,
    /// The time at which this broker closes the stream, because the broker at the other end is no longer the leader.
    /// `None` while that broker still leads.
    drain_deadline: Option<Instant>,
}

impl FollowerState {
    pub(super) fn new(peers: &Arc<Peers>, group: GroupId, leader: BrokerId, now: Instant) -> Self {
        // The channel has capacity for the handshake and all in-flight batches, so sending never waits.
        let (bodies, mut queued) = mpsc::channel(BATCHES_MAX + 1);
        let handshake = bodies.try_send(ForwardRequest::Handshake.encode());
        debug_assert!(handshake.is_ok(), "an empty channel takes it");
        let peers = peers.clone();
        let connect = async move {
            let bodies = stream::poll_fn(move |cx| queued.poll_recv(cx)).boxed();
            peers
                .stream(leader, group, RpcKind::Produce, bodies, HANDSHAKE_TIMEOUT)
                .await
        };
        Self {
            leader,
            state: ConnectionState::Connecting(Box::pin(connect)),
            bodies,
            started_at: now,
            in_flight: VecDeque::new(),
            bytes: 0,
            rejected: Vec::new(),
            drain_deadline: None,
        }
    }

    pub(super) const fn leader(&self) -> BrokerId {
        self.leader
    }

    pub(super) fn has_capacity(&self) -> bool {
        matches!(self.state, ConnectionState::Open(_))
            && self.drain_deadline.is_none()
            && self.in_flight.len() < BATCHES_MAX
            && (self.bytes < BYTES_MAX || self.in_flight.is_empty())
    }

    /// Whether no batch is in flight.
    pub(super) fn is_drained(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Whether the callers of all forwarded batches have their responses, and no refused batch waits for the next
    /// leader.
    pub(super) fn all_waiters_notified(&self) -> bool {
        self.in_flight
            .iter()
            .all(|entry| entry.batch.all_waiters_notified())
            && self.rejected.is_empty()
    }

    /// Whether the stream to the leader has ended. If it has, no batch still waits for a response.
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.state, ConnectionState::Ended)
    }

    /// Returns the batches that the leader did not store. Call it after the stream to that leader has ended. The
    /// batches may be sent to another leader.
    pub(super) fn into_rejected(self) -> Vec<PendingBatch> {
        self.rejected
    }

    /// Sets whether the broker at the other end of the stream still leads. If not, the stream ends: at once if no batch
    /// is in flight, and otherwise after `DRAIN_TIMEOUT`.
    pub(super) fn set_peer_is_leader(&mut self, is_leader: bool, now: Instant) {
        if is_leader {
            self.drain_deadline = None;
        } else if self.in_flight.is_empty() {
            self.end("");
        } else {
            self.drain_deadline.get_or_insert(now + DRAIN_TIMEOUT);
        }
    }

    /// Sends a batch to the leader.
    pub(super) fn send(&mut self, batch: PendingBatch, now: Instant) {
        let PendingBatch {
            sequenced,
            streams_version,
            ..
        } = batch;
        let timeout = batch.forward_timeout(now);
        let message = ForwardRequest::Batch {
            body: batch.body.clone(),
            sequenced,
            streams_version,
            timeout,
        };
        self.bytes += batch.len();
        if self.bodies.try_send(message.encode()).is_err() {
            // The channel `bodies` closes when the stream to the leader ends. So this batch was not sent.
            self.rejected.push(batch);
            return self.end("the stream to the leader broke");
        }

        self.in_flight.push_back(InFlightBatch {
            batch,
            response_deadline: now + timeout + RESPONSE_MARGIN,
        });
    }

    /// Waits for the leader's next response, and passes it to the callers. This method is cancel-safe.
    pub(super) async fn next(&mut self) {
        let response = match &mut self.state {
            ConnectionState::Connecting(connecting) => match connecting.await {
                Ok(responses) => return self.state = ConnectionState::Handshaking(responses),
                Err(error) => Some(Err(error)),
            },
            ConnectionState::Handshaking(responses) | ConnectionState::Open(responses) => {
                responses.next().await
            }
            ConnectionState::Ended => return std::future::pending().await,
        };
        let decoded = match response {
            Some(Ok(response)) => {
                ForwardResponse::decode(response).map_err(|error| error.to_string())
            }
            Some(Err(error)) => Err(format!("the leader, broker {}, {error}", self.leader)),
            None => Err("the stream to the leader broke".to_owned()),
        };
        match decoded {
            Ok(decoded) => self.handle_response(decoded),
            Err(reason) => self.end(&reason),
        }
    }

    fn handle_response(&mut self, decoded: ForwardResponse) {
        match (
            decoded,
            std::mem::replace(&mut self.state, ConnectionState::Ended),
        ) {
            (ForwardResponse::Accepted, ConnectionState::Handshaking(responses)) => {
                self.state = ConnectionState::Open(responses)
            }
            (ForwardResponse::Batch(result), ConnectionState::Open(responses)) => {
                let Some(InFlightBatch { batch, .. }) = self.in_flight.pop_front() else {
                    return;
                };
                self.bytes -= batch.len();
                match result {
                    Err(ProduceError::NotLeader) => {
                        self.rejected.push(batch);
                        let later = self.in_flight.drain(..).map(|entry| entry.batch);
                        self.rejected.extend(later);
                        return;
                    }
                    Err(error) => batch.fail(&error),
                    Ok(offsets) => batch.complete(&offsets),
                }
                self.state = ConnectionState::Open(responses);
            }
            // The other broker does not lead, or its response does not fit the state of the stream.
            _ => self.end("the leader's response is not valid"),
        }
    }

    /// Ends the stream. Whether the in-flight batches are stored is not known.
    fn end(&mut self, reason: &str) {
        self.state = ConnectionState::Ended;
        for entry in self.in_flight.drain(..) {
            entry.batch.fail(&unknown_outcome(reason));
        }
    }

    /// Returns the earliest of these times: a waiting caller's deadline, the deadline for the leader's response, and
    /// the time at which the stream is to be closed.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let in_flight = self
            .in_flight
            .iter()
            .filter_map(|entry| entry.batch.deadline());
        let response_deadline = self.in_flight.front().map(|entry| entry.response_deadline);
        let is_opening = !matches!(
            self.state,
            ConnectionState::Open(_) | ConnectionState::Ended
        );
        let handshake_deadline = is_opening.then_some(self.started_at + HANDSHAKE_TIMEOUT);
        let stream_deadlines = [response_deadline, handshake_deadline, self.drain_deadline];
        in_flight
            .chain(stream_deadlines.into_iter().flatten())
            .min()
    }

    /// Fails the waiters whose deadline has passed, and ends the stream if the leader does not respond in time.
    pub(super) fn expire_waiters(&mut self, now: Instant) {
        let error =
            unknown_outcome("the leader of the partition does not respond within the time limit");
        for entry in &mut self.in_flight {
            entry.batch.expire_waiters(now, &error);
        }

        let is_open = matches!(self.state, ConnectionState::Open(_));
        if !is_open && self.started_at + HANDSHAKE_TIMEOUT <= now
            || self
                .in_flight
                .front()
                .is_some_and(|entry| entry.response_deadline <= now)
            || self
                .drain_deadline
                .is_some_and(|drain_deadline| drain_deadline <= now)
        {
            self.end("the leader of the partition does not respond");
        }
    }
}
