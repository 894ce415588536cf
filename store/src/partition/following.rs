//! Passes a partition's batches on to the broker that leads the partition, and receives the leader's answers.
//!
//! ```text
//! this broker      leader
//!      ── hello ─────▶
//!      ◀─── welcome ──
//!      ── batch 1 ───▶
//!      ── batch 2 ───▶
//!      ◀── result 1 ──
//!      ◀── result 2 ──
//! ```
//!
//! Several batches may be unanswered at a time. They are answered in the order in which they were sent. If the other
//! broker answers a batch by saying that it is not the leader, neither that batch nor any later one is stored. If the
//! stream breaks, it is not known whether the unanswered batches are stored.
//!
//! A `Following` is one stream. It ends when the connection breaks, when the other broker does not answer in time or
//! answers that it does not lead, or when this broker learns that the other one no longer leads. In the last case the
//! old leader has [`LEAVE_WAIT`] to answer the batches that were sent. The old leader does answer if it has just handed
//! over its role, but not if it has died. No batch is sent to another leader before the stream has ended. This broker
//! never resends a batch that may already be stored. The client decides whether to repeat the records, which is safe
//! with PRODUCE_ONCE.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::BrokerId;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::leading::in_doubt;
use super::parcel::Parcel;
use super::passing::{Message, Said};
use super::placed::ProduceError;
use crate::replication::{Answers, GroupId, Kind, PeerError, Peers};

/// The maximum number of unanswered batches on a stream. This is enough to keep the connection busy while
/// the leader syncs, even with a latency of a few milliseconds.
const BATCHES_MAX: usize = 16;

/// The limit on bytes that were forwarded to the leader and are not answered yet. At the limit, no further batch is
/// sent. This is enough to keep a gigabit link busy for 30 ms, and a leader answers sooner than that.
const BYTES_MAX: usize = 4 << 20;

/// How long a broker waits for a leader to say that it accepts batches. A broker in the same network answers within
/// milliseconds. If the leader does not answer in time, it is asked again.
const WELCOME_WAIT: Duration = Duration::from_secs(1);

/// How long this broker waits for outstanding answers from a leader that has lost its role.
const LEAVE_WAIT: Duration = Duration::from_millis(500);

/// How long this broker waits for the leader's answer to a batch before it replaces the stream with a new
/// one. A working leader answers within half of this time, even if only to say that the result is not known.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// A batch that was sent to the leader and is not answered yet.
struct Flight {
    parcel: Parcel,
    sent: Instant,
}

enum Stage {
    Connecting(BoxFuture<'static, Result<Answers, PeerError>>),
    Greeting(Answers),
    Open(Answers),
    Ended,
}

/// A stream to the leader of a partition.
pub(super) struct Following {
    leader: BrokerId,
    stage: Stage,
    bodies: mpsc::Sender<Bytes>,
    begun: Instant,
    flights: VecDeque<Flight>,
    bytes: usize,
    /// The batches that this leader did not store. They may be sent again to another leader.
    refused: Vec<Parcel>,
    /// The time at which this broker closes the stream, because the broker at the other end is no longer the leader.
    /// `None` while that broker still leads.
    leave_at: Option<Instant>,
}

impl Following {
    pub(super) fn new(peers: &Arc<Peers>, group: GroupId, leader: BrokerId, now: Instant) -> Self {
        // The channel has room for the first message (hello) and all unanswered batches, so sending never waits.
        let (bodies, mut queued) = mpsc::channel(BATCHES_MAX + 1);
        let hello = bodies.try_send(Message::Hello.encode());
        debug_assert!(hello.is_ok(), "an empty channel takes it");
        let peers = peers.clone();
        let connect = async move {
            let bodies = stream::poll_fn(move |cx| queued.poll_recv(cx)).boxed();
            peers.stream(leader, group, Kind::Produce, bodies, WELCOME_WAIT).await
        };
        Self {
            leader,
            stage: Stage::Connecting(Box::pin(connect)),
            bodies,
            begun: now,
            flights: VecDeque::new(),
            bytes: 0,
            refused: Vec::new(),
            leave_at: None,
        }
    }

    pub(super) const fn leader(&self) -> BrokerId {
        self.leader
    }

    pub(super) fn has_room(&self) -> bool {
        matches!(self.stage, Stage::Open(_))
            && self.leave_at.is_none()
            && self.flights.len() < BATCHES_MAX
            && (self.bytes < BYTES_MAX || self.flights.is_empty())
    }

    /// Whether the leader has answered every batch that was sent to it.
    pub(super) fn is_settled(&self) -> bool {
        self.flights.is_empty()
    }

    /// Whether the callers of all forwarded batches have their answers, and no refused batch waits for the next leader.
    pub(super) fn is_answered(&self) -> bool {
        self.flights.iter().all(|flight| flight.parcel.is_answered()) && self.refused.is_empty()
    }

    /// Whether the stream to the leader has ended. If it has, no batch still waits for an answer.
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.stage, Stage::Ended)
    }

    /// Returns the batches that the leader did not store. Call it after the stream to that leader has ended. The
    /// batches may be sent to another leader.
    pub(super) fn into_refused(self) -> Vec<Parcel> {
        self.refused
    }

    /// Notes whether the broker at the other end of the stream still leads. If not, the stream ends: at once if every
    /// batch is answered, and otherwise after `LEAVE_WAIT`.
    pub(super) fn leads(&mut self, leads: bool, now: Instant) {
        if leads {
            self.leave_at = None;
        } else if self.flights.is_empty() {
            self.end("");
        } else {
            self.leave_at.get_or_insert(now + LEAVE_WAIT);
        }
    }

    /// Sends a batch to the leader.
    pub(super) fn send(&mut self, parcel: Parcel, now: Instant) {
        let message = Message::Batch { body: parcel.body.clone(), once: parcel.once };
        self.bytes += parcel.len();
        if self.bodies.try_send(message.encode()).is_err() {
            // The channel `bodies` closes when the stream to the leader ends. So this batch (`parcel`) was not sent.
            self.refused.push(parcel);
            return self.end("the stream to the leader broke");
        }
        self.flights.push_back(Flight { parcel, sent: now });
    }

    /// Waits for the leader's next answer, and passes it to the callers. No answer is lost if the future is dropped.
    pub(super) async fn next(&mut self) {
        let answer = match &mut self.stage {
            Stage::Connecting(connecting) => match connecting.await {
                Ok(answers) => return self.stage = Stage::Greeting(answers),
                Err(error) => Some(Err(error)),
            },
            Stage::Greeting(answers) | Stage::Open(answers) => answers.next().await,
            Stage::Ended => return std::future::pending().await,
        };
        let said = match answer {
            Some(Ok(answer)) => Said::decode(answer).map_err(|error| error.to_string()),
            Some(Err(error)) => Err(format!("the leader, broker {}, {error}", self.leader)),
            None => Err("the stream to the leader broke".to_owned()),
        };
        match said {
            Ok(said) => self.take(said),
            Err(why) => self.end(&why),
        }
    }

    fn take(&mut self, said: Said) {
        match (said, std::mem::replace(&mut self.stage, Stage::Ended)) {
            (Said::Welcome, Stage::Greeting(answers)) => self.stage = Stage::Open(answers),
            (Said::Batch(result), Stage::Open(answers)) => {
                let Some(Flight { parcel, .. }) = self.flights.pop_front() else { return };
                self.bytes -= parcel.len();
                match result {
                    Err(ProduceError::NotLeader) => {
                        self.refused.push(parcel);
                        let behind = self.flights.drain(..).map(|flight| flight.parcel);
                        self.refused.extend(behind);
                        return;
                    }
                    Err(error) => parcel.refuse(&error),
                    Ok(placed) => parcel.placed(&placed),
                }
                self.stage = Stage::Open(answers);
            }
            // The other broker does not lead, or its answer does not fit the state of the stream.
            _ => self.end("the leader's answer is not valid"),
        }
    }

    /// Ends the stream. Whether the unanswered batches are stored is not known.
    fn end(&mut self, why: &str) {
        self.stage = Stage::Ended;
        for flight in self.flights.drain(..) {
            flight.parcel.refuse(&in_doubt(why));
        }
    }

    /// Returns the earliest of these times: a waiting caller's deadline, the deadline for the leader's answer, and the
    /// time at which the stream is to be closed.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let flights = self.flights.iter().filter_map(|flight| flight.parcel.deadline());
        let silent = self.flights.front().map(|flight| flight.sent + SILENCE_MAX);
        let welcome = (!matches!(self.stage, Stage::Open(_) | Stage::Ended))
            .then_some(self.begun + WELCOME_WAIT);
        flights.chain(silent).chain(welcome).chain(self.leave_at).min()
    }

    /// Answers the callers whose time is up, and ends the stream if the leader does not answer in time.
    pub(super) fn tell_late(&mut self, now: Instant) {
        let doubt = in_doubt("the leader of the partition does not answer within the time limit");
        for flight in &mut self.flights {
            flight.parcel.tell_late(now, &doubt);
        }
        let is_open = matches!(self.stage, Stage::Open(_));
        if !is_open && self.begun + WELCOME_WAIT <= now
            || self.flights.front().is_some_and(|flight| flight.sent + SILENCE_MAX <= now)
            || self.leave_at.is_some_and(|leave_at| leave_at <= now)
        {
            self.end("the leader of the partition does not answer");
        }
    }
}
