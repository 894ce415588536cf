//! Accepts records that other brokers pass on to this one: checks them, and puts them into the mailbox of the
//! partition's actor.
//!
//! The other broker opens a stream with a greeting, and the answer says whether this broker leads the partition. Then
//! come batches, which are answered in their order. The stream ends with the first batch that is refused because this
//! broker no longer leads. No later batch of the stream is stored, and the sender may rely on that (see `streams`).
//!
//! The memory for these records is limited here, separately from this broker's own memory budget for records. Otherwise
//! two brokers that pass records on to each other could wait for each other's memory.

use std::sync::Arc;

use aklight_common::BrokerId;
use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::record::Body;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use tokio::sync::{Semaphore, oneshot, watch};

use super::Parcel;
use super::mailbox::Mailbox;
use super::passing::{Message, Said};
use super::placed::{Placed, ProduceError};
use super::streams::{StreamId, Streams};
use crate::replication::{Answers, PeerError, Role};

/// The maximum size in bytes of the forwarded records that wait for an answer in one partition. This is several times
/// the amount that a forwarding broker sends before it waits for answers. When the maximum is reached, the receiving
/// broker stops reading, and TCP makes the senders wait.
const BYTES_MAX: u32 = 16 << 20;

/// The maximum number of unanswered batches in one stream from another broker. That broker stops sending and waits for
/// answers before it reaches this limit.
const BATCHES_MAX: usize = 64;

/// Accepts other brokers' records for one partition. Clones share one memory limit.
#[derive(Clone)]
pub(super) struct Entrance {
    mailbox: Mailbox,
    roles: watch::Receiver<Role>,
    streams: Arc<Streams>,
    room: Arc<Semaphore>,
}

/// The answer to one message of another broker, or the channel on which it will arrive.
enum Ticket {
    Known(Said),
    Coming(oneshot::Receiver<Result<Placed, ProduceError>>),
    Refused(PeerError),
}

impl Entrance {
    pub(super) fn new(
        mailbox: Mailbox,
        roles: watch::Receiver<Role>,
        streams: Arc<Streams>,
    ) -> Self {
        Self { mailbox, roles, streams, room: Arc::new(Semaphore::new(BYTES_MAX as usize)) }
    }

    /// Serves a stream on which another broker forwards records, and returns the answers.
    pub(super) fn serve(&self, from: BrokerId, bodies: BoxStream<'static, Bytes>) -> Answers {
        let visit = Visit { entrance: self.clone(), from, stream: None, is_over: false };
        let tickets = stream::unfold((visit, bodies), |(mut visit, mut bodies)| async move {
            if visit.is_over {
                return None;
            }
            let ticket = visit.take(bodies.next().await?).await;
            visit.is_over = matches!(
                ticket,
                Ticket::Refused(_) | Ticket::Known(Said::Batch(Err(ProduceError::NotLeader)))
            );
            Some((ticket.answer(), (visit, bodies)))
        });
        // The stream of answers ends after the first error, or after the first batch that is refused because this
        // broker is not the partition's leader.
        let answers =
            stream::unfold(Some(tickets.buffered(BATCHES_MAX).boxed()), |tickets| async {
                let mut tickets = tickets?;
                let said = tickets.next().await?;
                let goes_on =
                    !matches!(said, Err(_) | Ok(Said::Batch(Err(ProduceError::NotLeader))));
                Some((said.map(|said| said.encode()), goes_on.then_some(tickets)))
            });
        answers.boxed()
    }
}

/// A stream on which another broker forwards records to this broker.
struct Visit {
    entrance: Entrance,
    from: BrokerId,
    stream: Option<StreamId>,
    is_over: bool,
}

impl Visit {
    async fn take(&mut self, body: Bytes) -> Ticket {
        match (Message::decode(body), self.stream) {
            (Ok(Message::Hello), None) => self.welcome(),
            (Ok(Message::Batch { body, once }), Some(stream)) => {
                self.let_in(body, once, stream).await
            }
            (Ok(_), _) => Ticket::Refused(PeerError::Refused(
                "a stream of records must begin with a single hello message".to_owned(),
            )),
            (Err(error), _) => Ticket::Refused(PeerError::Refused(error.to_string())),
        }
    }

    fn welcome(&mut self) -> Ticket {
        let role = *self.entrance.roles.borrow();
        let Role::Leads(term) = role else {
            return Ticket::Known(Said::Batch(Err(ProduceError::NotLeader)));
        };
        self.stream = Some(self.entrance.streams.begin(self.from, term));
        Ticket::Known(Said::Welcome)
    }

    async fn let_in(&self, body: Body, once: u32, stream: StreamId) -> Ticket {
        let bytes = u32::try_from(body.bytes.len()).unwrap_or(BYTES_MAX);
        let room = self.entrance.room.clone();
        let Ok(permit) = room.acquire_many_owned(bytes.min(BYTES_MAX)).await else {
            return Ticket::Known(Said::Batch(Err(ProduceError::NotLeader)));
        };
        // Checks whether the batch has messages for a queue. Searching the raw bytes for the queues' topic prefix is
        // enough, because a batch holds topic names in full. A false match in a payload only costs time.
        let has_messages = memchr::memmem::find(&body.bytes, TOPIC_PREFIX.as_bytes()).is_some();
        let (parcel, answer) = Parcel::new(body, once, permit);
        match self.entrance.mailbox.send(parcel.with_messages(has_messages).over(stream)).await {
            Ok(()) => Ticket::Coming(answer),
            // Sending fails only if this broker is shutting down. Another broker will then lead the partition.
            Err(_) => Ticket::Known(Said::Batch(Err(ProduceError::NotLeader))),
        }
    }
}

impl Ticket {
    async fn answer(self) -> Result<Said, PeerError> {
        match self {
            Self::Known(said) => Ok(said),
            Self::Refused(error) => Err(error),
            Self::Coming(answer) => Ok(Said::Batch(answer.await.unwrap_or_else(|_| {
                Err(ProduceError::Unknown("the leader of the partition is stopping".to_owned()))
            }))),
        }
    }
}
