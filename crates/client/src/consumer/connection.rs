//! One connection of a subscription. It keeps the requests that were sent, and matches each reply with its request.
//!
//! The broker replies in the order of the requests and pushes records between the replies. So a line is
//! either a record or the reply to the oldest request. The broker replies to an ACK only if it rejects
//! the ACK. So the client sends a PING after each batch of ACKs. The reply to the PING shows that no
//! more rejections will come for that batch.
//!
//! On an idle connection, the client sends CLUSTER as a health check.
//! The reply names the leader of a partition only if the broker has contact with that leader. PING is
//! not enough for this check, because a broker replies to a PING even if it is partitioned from its peers or
//! was removed from the cluster. The client would then wait for records that can never arrive.

use std::collections::VecDeque;
use std::time::Duration;

use aklight_common::{Offset, PartitionId};
use aklight_protocol::wire::{Command, Line, LineDecoder, Reply, WireError};
use bytes::BytesMut;
use tokio::time::timeout;

use super::acks::AckBatch;
use crate::disconnect::DisconnectReason;
use crate::stream::MaybeTlsStream;
use crate::types::Message;

/// The buffer space that is reserved for each read from the socket, in bytes. The records of one read are delivered
/// before the next read.
const CHUNK_BYTES: usize = 64 << 10;

/// The token of every PING on these connections. The PINGs can share one token, because replies arrive in order.
const TOKEN: &[u8] = b"acks";

/// Whether a transfer reads from the socket, besides writing to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    Active,
    /// The caller has not taken the previous records yet.
    Paused,
}

/// A request that awaits its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PendingRequest {
    Auth,
    Headers,
    Register,
    Subscribe,
    /// The PING after a batch of ACKs.
    Barrier,
    /// A CLUSTER request, which checks whether the broker still has contact with its cluster.
    HealthCheck,
    Quit,
}

/// A decoded line from the broker.
#[derive(Debug)]
pub(super) enum ServerMessage {
    Registered(Vec<(PartitionId, Offset)>),
    RegistrationRejected(WireError),
    /// The broker has rejected the key, or the account lacks a permission. The connection must end, because a consumer
    /// that continued without one of its patterns would acknowledge records that it has not seen.
    Denied(WireError),
    Subscribed,
    Stalled(Option<String>),
    SubscriptionRejected(WireError),
    Message(Message),
    AckRejected(WireError),
    /// The reply to the PING after a batch of ACKs. The broker has durably stored every ACK of the batch
    /// that it did not reject.
    Barrier,
    /// The broker is alive and knows the leader of every partition.
    Alive,
    Bye,
}

/// A socket with its pending requests. This type has no `Debug`, because the buffer `out` may hold the login key.
pub(super) struct ConsumerConnection {
    stream: MaybeTlsStream,
    decoder: LineDecoder,
    out: BytesMut,
    pending: VecDeque<PendingRequest>,
    reply_timeout: Duration,
}

impl ConsumerConnection {
    pub(super) fn new(stream: MaybeTlsStream, reply_timeout: Duration) -> Self {
        let decoder = LineDecoder::new(crate::config::REPLY_BYTES_MAX);
        Self {
            stream,
            decoder,
            out: BytesMut::new(),
            pending: VecDeque::new(),
            reply_timeout,
        }
    }

    /// Sets the reply timeout, which is also the idle time before a health check.
    pub(super) fn set_reply_timeout(&mut self, reply_timeout: Duration) {
        self.reply_timeout = reply_timeout;
    }

    /// Sends the `AUTH` line, unless it is empty.
    pub(super) fn log_in(&mut self, auth: &[u8]) {
        if !auth.is_empty() {
            self.out.extend_from_slice(auth);
            self.pending.push_back(PendingRequest::Auth);
        }
    }

    /// Requests the headers of records.
    pub(super) fn request_headers(&mut self) {
        self.send(&Command::Headers, Some(PendingRequest::Headers));
    }

    pub(super) fn register(&mut self, id: &str, persistent: bool) {
        self.send(
            &Command::RegisterConsumer { id, persistent },
            Some(PendingRequest::Register),
        );
    }

    pub(super) fn subscribe(&mut self, pattern: &str) {
        self.send(
            &Command::Subscribe { pattern },
            Some(PendingRequest::Subscribe),
        );
    }

    /// Sends a batch of ACKs, followed by a PING.
    pub(super) fn acknowledge(&mut self, batch: &AckBatch) {
        for (partition, (topic, offset)) in batch {
            let command = Command::Ack {
                topic: topic.as_str(),
                offset: *offset,
                partition: *partition,
            };
            self.send(&command, None);
        }
        self.send(
            &Command::Ping { token: TOKEN },
            Some(PendingRequest::Barrier),
        );
    }

    pub(super) fn quit(&mut self) {
        self.send(&Command::Quit, Some(PendingRequest::Quit));
    }

    fn send(&mut self, command: &Command<'_>, request: Option<PendingRequest>) {
        let mut line = Vec::new();
        command.encode(&mut line);
        self.out.extend_from_slice(&line);
        self.pending.extend(request);
    }

    /// Whether a batch of ACKs awaits confirmation.
    pub(super) fn awaits_barrier(&self) -> bool {
        self.pending.contains(&PendingRequest::Barrier)
    }

    /// Whether QUIT was sent.
    pub(super) fn is_quitting(&self) -> bool {
        self.pending.contains(&PendingRequest::Quit)
    }

    /// Returns the next message, if one has arrived. An error ends the connection.
    pub(super) fn next_message(&mut self) -> Result<Option<ServerMessage>, DisconnectReason> {
        while let Some(line) = self.decoder.next_line() {
            let Line::Complete(line) = line else {
                return Err(DisconnectReason::other(
                    "the broker sent a line that is too long to be a record",
                ));
            };
            let reply = Reply::decode(&line).map_err(DisconnectReason::other)?;
            match (self.pending.front(), &reply) {
                (
                    Some(PendingRequest::HealthCheck),
                    Reply::Partition {
                        id, leader: None, ..
                    },
                ) => {
                    return Err(DisconnectReason::Other(format!(
                        "the broker knows no leader of partition {id}"
                    )));
                }
                (
                    Some(PendingRequest::HealthCheck),
                    Reply::Broker { .. } | Reply::Partition { .. },
                ) => {}
                (Some(PendingRequest::Auth | PendingRequest::Headers), Reply::Ok) => {
                    self.pending.pop_front();
                }
                _ => return self.classify_reply(reply).map(Some),
            }
        }
        Ok(None)
    }

    fn classify_reply(&mut self, reply: Reply<'_>) -> Result<ServerMessage, DisconnectReason> {
        let oldest = self.pending.front().copied();
        let message = match (oldest, reply) {
            (_, Reply::Stalled(reason)) => {
                let reason =
                    (!reason.is_empty()).then(|| String::from_utf8_lossy(reason).into_owned());
                return Ok(ServerMessage::Stalled(reason));
            }
            (_, reply @ Reply::Message { .. }) => {
                return Message::from_reply(reply)
                    .map(ServerMessage::Message)
                    .ok_or_else(|| {
                        DisconnectReason::other("the broker sent a record that cannot be read")
                    });
            }
            (_, Reply::Err(error)) if error.code.is_auth_error() => ServerMessage::Denied(error),
            // The oldest pending request is the PING that follows a batch of ACKs (`PendingRequest::Barrier`). This
            // error is the reply to one of those ACKs, so the PING stays in the queue.
            (Some(PendingRequest::Barrier), Reply::Err(error)) => {
                return Ok(ServerMessage::AckRejected(error));
            }
            (Some(PendingRequest::Register), Reply::OkPositions(positions)) => {
                ServerMessage::Registered(positions)
            }
            (Some(PendingRequest::Register), Reply::Err(error)) => {
                ServerMessage::RegistrationRejected(error)
            }
            (Some(PendingRequest::Subscribe), Reply::Ok) => ServerMessage::Subscribed,
            (Some(PendingRequest::Subscribe), Reply::Err(error)) => {
                ServerMessage::SubscriptionRejected(error)
            }
            (Some(PendingRequest::Barrier), Reply::Pong(token)) if token == TOKEN => {
                ServerMessage::Barrier
            }
            (Some(PendingRequest::HealthCheck), Reply::End { .. }) => ServerMessage::Alive,
            (Some(PendingRequest::HealthCheck), Reply::Err(error)) => {
                return Err(DisconnectReason::Other(format!(
                    "the broker cannot reach its cluster: {error}"
                )));
            }
            (Some(PendingRequest::Quit), Reply::Bye) => ServerMessage::Bye,
            (_, Reply::Err(error)) => {
                return Err(DisconnectReason::Ended(error));
            }
            (_, reply) => {
                return Err(DisconnectReason::Other(format!(
                    "the broker sent an unexpected line: {reply:?}"
                )));
            }
        };
        self.pending.pop_front();
        Ok(message)
    }

    /// Waits until bytes were written to the socket or, unless reading is paused, were read from it. Sends a health
    /// check if the connection is idle for too long. Returns an error if the broker does not reply in time. Cancel
    /// safe.
    pub(super) async fn transfer(&mut self, reading: Reading) -> Result<(), DisconnectReason> {
        let reads = reading == Reading::Active;
        let buffer = self.decoder.buffer();
        buffer.reserve(CHUNK_BYTES);
        let io = self.stream.transfer(reads.then_some(buffer), &mut self.out);
        match timeout(self.reply_timeout, io).await {
            Ok(transferred) => transferred.map_err(DisconnectReason::other),
            // Reading is paused (`!reads`) because the caller is slow to take records. So the timeout is not the
            // broker's fault.
            Err(_) if !reads => Ok(()),
            Err(_) if self.pending.is_empty() => {
                self.send(&Command::Cluster, Some(PendingRequest::HealthCheck));
                Ok(())
            }
            Err(_) => Err(DisconnectReason::Other(format!(
                "the broker did not respond within {:?}",
                self.reply_timeout
            ))),
        }
    }
}
