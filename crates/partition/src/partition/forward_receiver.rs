//! Accepts records that other brokers forward to this one: checks them, and puts them into the mailbox of the
//! partition's actor.
//!
//! The other broker opens a stream with a handshake, and the response states whether this broker leads the partition.
//! Batches follow, and get their responses in order. The stream ends with the first batch that is rejected because this
//! broker no longer leads. No later batch of the stream is stored, and the sender may rely on that (see
//! `forward_session.rs`).
//!
//! After any other failure, the later batches are rejected in the same way, so that they overtake no refused record.
//!
//! The memory for these records is limited here, separately from this broker's own memory budget for records. Otherwise
//! two brokers that forward records to each other could wait for each other's memory.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::BrokerId;
use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::record::RecordBatch;
use aklight_raft::{PeerError, ResponseStream, Role};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use tokio::sync::{Semaphore, watch};

use super::FirstFailure;
use super::append_result::ProduceError;
use super::forward_codec::{ForwardRequest, ForwardResponse};
use super::forward_session::{ForwardSessionId, ForwardSessions};
use super::mailbox::Mailbox;
use super::pending_batch::{PendingBatch, ResponseReceiver};

/// The maximum size in bytes of the forwarded records that wait for a response in one partition. This is several times
/// the amount that a forwarding broker sends before it waits for responses. When the maximum is reached, the receiving
/// broker stops reading, and TCP makes the senders wait.
const BYTES_MAX: u32 = 16 << 20;

/// The maximum number of in-flight batches in one stream from another broker. That broker stops sending and waits for
/// responses before it reaches this limit.
const BATCHES_MAX: usize = 64;

const NOT_LEADER: ForwardResponse = ForwardResponse::Batch(Err(ProduceError::NotLeader));

/// Applies the limits that a broker without a replica cannot check. Returns the reason if a batch is refused.
pub type ForwardCheck =
    Box<dyn Fn(&RecordBatch) -> BoxFuture<'_, Result<(), String>> + Send + Sync>;

/// Accepts other brokers' records for one partition. Clones share one memory limit.
#[derive(Clone)]
pub(super) struct ForwardReceiver {
    mailbox: Mailbox,
    roles: watch::Receiver<Role>,
    sessions: Arc<ForwardSessions>,
    memory: Arc<Semaphore>,
}

/// The response to one message of another broker, or the channel on which it will arrive.
enum PendingResponse {
    Ready(ForwardResponse),
    Waiting(ResponseReceiver),
    Refused(PeerError),
}

impl ForwardReceiver {
    pub(super) fn new(
        mailbox: Mailbox,
        roles: watch::Receiver<Role>,
        sessions: Arc<ForwardSessions>,
    ) -> Self {
        Self {
            mailbox,
            roles,
            sessions,
            memory: Arc::new(Semaphore::new(BYTES_MAX as usize)),
        }
    }

    /// Serves a stream on which another broker forwards records, and returns the responses.
    pub(super) fn serve(
        &self,
        from: BrokerId,
        bodies: BoxStream<'static, Bytes>,
        check: ForwardCheck,
    ) -> ResponseStream {
        let connection = ForwardConnection {
            receiver: self.clone(),
            from,
            check,
            session: None,
            order: FirstFailure::default(),
            is_closed: false,
        };
        let pending_responses = stream::unfold(
            (connection, bodies),
            |(mut connection, mut bodies)| async move {
                if connection.is_closed {
                    return None;
                }
                let pending = connection.handle_request(bodies.next().await?).await;
                connection.is_closed = match &pending {
                    PendingResponse::Ready(response) => *response == NOT_LEADER,
                    PendingResponse::Waiting(_) => false,
                    PendingResponse::Refused(_) => true,
                };
                Some((pending.resolve(), (connection, bodies)))
            },
        );

        // The stream of responses ends after the first error, or after the first batch that is refused because this
        // broker is not the partition's leader.
        let responses = pending_responses.buffered(BATCHES_MAX).boxed();
        let responses = stream::unfold(Some(responses), |responses| async {
            let mut responses = responses?;
            let response = responses.next().await?;
            let should_continue = response
                .as_ref()
                .is_ok_and(|response| *response != NOT_LEADER);
            Some((
                response.map(|response| response.encode()),
                should_continue.then_some(responses),
            ))
        });
        responses.boxed()
    }
}

/// A stream on which another broker forwards records to this broker.
struct ForwardConnection {
    receiver: ForwardReceiver,
    from: BrokerId,
    check: ForwardCheck,
    session: Option<ForwardSessionId>,
    order: FirstFailure,
    is_closed: bool,
}

impl ForwardConnection {
    async fn handle_request(&mut self, body: Bytes) -> PendingResponse {
        match (ForwardRequest::decode(body), self.session) {
            (Ok(ForwardRequest::Handshake), None) => self.handshake(),
            (
                Ok(ForwardRequest::Batch {
                    body,
                    sequenced,
                    streams_version,
                    timeout,
                }),
                Some(session),
            ) => {
                self.submit(body, sequenced, streams_version, timeout, session)
                    .await
            }
            (Ok(_), _) => PendingResponse::Refused(PeerError::refused(
                "a stream of records must begin with a single handshake",
            )),
            (Err(error), _) => PendingResponse::Refused(PeerError::Refused(error.to_string())),
        }
    }

    fn handshake(&mut self) -> PendingResponse {
        let role = *self.receiver.roles.borrow();
        let Role::Leader(term) = role else {
            return PendingResponse::Ready(NOT_LEADER);
        };
        self.session = Some(self.receiver.sessions.open(self.from, term));
        PendingResponse::Ready(ForwardResponse::Accepted)
    }

    async fn submit(
        &mut self,
        body: RecordBatch,
        sequenced: u32,
        streams_version: u64,
        timeout: Duration,
        session: ForwardSessionId,
    ) -> PendingResponse {
        if let Err(reason) = (self.check)(&body).await {
            let error = ProduceError::NotStored(reason);
            // The earlier batches may still wait, and are not affected.
            self.order = FirstFailure::default();
            self.order.set(&error);
            return PendingResponse::Ready(ForwardResponse::Batch(Err(error)));
        }

        let bytes = u32::try_from(body.bytes.len()).unwrap_or(BYTES_MAX);
        let memory = self.receiver.memory.clone();
        let Ok(permit) = memory.acquire_many_owned(bytes.min(BYTES_MAX)).await else {
            return PendingResponse::Ready(NOT_LEADER);
        };

        // Checks whether the batch has messages for a queue. Searching the raw bytes for the queues' topic prefix is
        // enough, because a batch holds topic names in full. A false match in a payload only costs time.
        let has_messages = memchr::memmem::find(&body.bytes, TOPIC_PREFIX.as_bytes()).is_some();
        let (batch, result) = PendingBatch::new(body, sequenced, permit);
        let batch = batch
            .with_messages(has_messages)
            .with_streams_version(streams_version)
            .with_timeout(timeout)
            .with_order(Some(self.order.clone()))
            .with_session(session);
        match self.receiver.mailbox.send(batch).await {
            Ok(()) => PendingResponse::Waiting(result),
            // Sending fails only if this broker is shutting down. Another broker will then lead the partition.
            Err(_) => PendingResponse::Ready(NOT_LEADER),
        }
    }
}

impl PendingResponse {
    async fn resolve(self) -> Result<ForwardResponse, PeerError> {
        match self {
            Self::Ready(response) => Ok(response),
            Self::Refused(error) => Err(error),
            Self::Waiting(result) => {
                Ok(ForwardResponse::Batch(result.await.unwrap_or_else(|_| {
                    Err(ProduceError::Unknown(
                        "the leader of the partition is stopping".to_owned(),
                    ))
                })))
            }
        }
    }
}
