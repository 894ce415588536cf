//! One connection of a subscription. It keeps the requests that were sent, and matches each reply with its request.
//!
//! The broker replies in the order of the requests and pushes records between the replies. So a line is
//! either a record or the reply to the oldest request. The broker replies to an ACK only if it refuses
//! the ACK. So the client sends a PING after each batch of ACKs. The reply to the PING shows that no
//! more refusals will come for that batch.
//!
//! When the connection has been silent for a long time, the client sends CLUSTER to check the broker.
//! The reply names the leader of a partition only if the broker has contact with that leader. PING is
//! not enough for this check, because a broker answers a PING even if it is cut off from its peers or
//! was removed from the cluster. The client would then wait for records that can never arrive.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::BytesMut;
use tokio::time::timeout;

use super::acks::Batch;
use crate::client::stream::Stream;
use crate::client::values::Message;
use crate::wire::{Command, ErrorCode, Line, LineCutter, Reply, WireError};
use crate::{Offset, PartitionId};

/// The buffer space that is reserved for each read from the socket, in bytes. The records of one read are delivered
/// before the next read.
const CHUNK_BYTES: usize = 64 << 10;

/// The token of every PING on these connections. The PINGs can share one token, because they are answered in order.
const TOKEN: &[u8] = b"acks";

/// A request that is not answered yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Auth,
    Headers,
    Register,
    Subscribe,
    /// The PING after a batch of ACKs.
    Barrier,
    /// A CLUSTER request, which checks whether the broker still has contact with its cluster.
    Life,
    Quit,
}

/// The meaning of a line from the broker.
#[derive(Debug)]
pub(super) enum Said {
    Registered(Vec<(PartitionId, Offset)>),
    RegistrationRefused(WireError),
    /// The broker has refused the key, or the account lacks a right. The connection must end, because a consumer that
    /// continued without one of its patterns would acknowledge records that it has not seen.
    Denied(WireError),
    Subscribed,
    SubscriptionRefused(WireError),
    Message(Message),
    AckRefused(WireError),
    /// The reply to the PING after a batch of ACKs. The broker has durably stored every ACK of the batch
    /// that it did not refuse.
    Barrier,
    /// The broker is alive and knows the leader of every partition.
    Alive,
    Bye,
}

/// A socket with its unanswered requests. This type has no `Debug`, because the buffer `out` may hold the login key.
pub(super) struct Connection {
    stream: Stream,
    cutter: LineCutter,
    out: BytesMut,
    questions: VecDeque<Request>,
    patience: Duration,
}

impl Connection {
    /// Creates a connection. `patience` is the timeout for a reply.
    pub(super) fn new(stream: Stream, reply_bytes_max: usize, patience: Duration) -> Self {
        let cutter = LineCutter::new(reply_bytes_max);
        Self { stream, cutter, out: BytesMut::new(), questions: VecDeque::new(), patience }
    }

    /// Sets the timeout that limits both the wait for a reply and the time for which the connection may be
    /// silent.
    pub(super) fn set_patience(&mut self, patience: Duration) {
        self.patience = patience;
    }

    /// Sends the `AUTH` line, unless it is empty.
    pub(super) fn log_in(&mut self, auth: &[u8]) {
        self.out.extend_from_slice(auth);
        self.questions.extend((!auth.is_empty()).then_some(Request::Auth));
    }

    /// Asks the broker to send the headers of records.
    pub(super) fn show_headers(&mut self) {
        self.ask(&Command::Headers, Some(Request::Headers));
    }

    pub(super) fn register(&mut self, id: &str, persistent: bool) {
        self.ask(&Command::RegisterConsumer { id, persistent }, Some(Request::Register));
    }

    pub(super) fn subscribe(&mut self, pattern: &str) {
        self.ask(&Command::Subscribe { pattern }, Some(Request::Subscribe));
    }

    /// Sends a batch of ACKs, followed by a PING.
    pub(super) fn acknowledge(&mut self, batch: &Batch) {
        for (partition, (topic, offset)) in batch {
            let (topic, offset, partition) = (topic.as_str(), *offset, *partition);
            self.ask(&Command::Ack { topic, offset, partition }, None);
        }
        self.ask(&Command::Ping { token: TOKEN }, Some(Request::Barrier));
    }

    pub(super) fn quit(&mut self) {
        self.ask(&Command::Quit, Some(Request::Quit));
    }

    fn ask(&mut self, command: &Command<'_>, question: Option<Request>) {
        let mut line = Vec::new();
        command.encode(&mut line);
        self.out.extend_from_slice(&line);
        self.questions.extend(question);
    }

    /// Whether a batch of ACKs is still unanswered.
    pub(super) fn awaits_barrier(&self) -> bool {
        self.questions.contains(&Request::Barrier)
    }

    /// Whether QUIT was sent.
    pub(super) fn is_leaving(&self) -> bool {
        self.questions.contains(&Request::Quit)
    }

    /// Returns the meaning of the next line, if one has arrived. An error ends the connection.
    pub(super) fn next_said(&mut self) -> Result<Option<Said>, String> {
        while let Some(line) = self.cutter.next_line() {
            let Line::Whole(line) = line else {
                return Err("the broker sent a line that is too long to be a record".to_owned());
            };
            let reply = Reply::decode(&line).map_err(|error| error.to_string())?;
            match (self.questions.front(), &reply) {
                (Some(Request::Life), Reply::Partition { id, leader: None, .. }) => {
                    return Err(format!("the broker knows no leader of partition {id}"));
                }
                (Some(Request::Life), Reply::Broker { .. } | Reply::Partition { .. }) => {}
                (Some(Request::Auth | Request::Headers), Reply::Ok) => {
                    self.questions.pop_front();
                }
                // An older broker does not know the HEADERS command. It then delivers records without their headers.
                (Some(Request::Headers), Reply::Err(error))
                    if error.code == ErrorCode::BadCommand =>
                {
                    self.questions.pop_front();
                }
                _ => return self.understand(reply).map(Some),
            }
        }
        Ok(None)
    }

    fn understand(&mut self, reply: Reply<'_>) -> Result<Said, String> {
        let oldest = self.questions.front().copied();
        let said = match (oldest, reply) {
            (_, reply @ Reply::Message { .. }) => {
                return Message::from_reply(reply)
                    .map(Said::Message)
                    .ok_or_else(|| "the broker sent a record that cannot be read".to_owned());
            }
            (_, Reply::Err(error)) if error.code.is_denial() => Said::Denied(error),
            // The oldest unanswered request is the PING that follows a batch of ACKs (`Request::Barrier`). This error
            // is the reply to one of those ACKs, so the PING stays in the queue.
            (Some(Request::Barrier), Reply::Err(error)) => return Ok(Said::AckRefused(error)),
            (Some(Request::Register), Reply::OkPositions(positions)) => Said::Registered(positions),
            (Some(Request::Register), Reply::Err(error)) => Said::RegistrationRefused(error),
            (Some(Request::Subscribe), Reply::Ok) => Said::Subscribed,
            (Some(Request::Subscribe), Reply::Err(error)) => Said::SubscriptionRefused(error),
            (Some(Request::Barrier), Reply::Pong(token)) if token == TOKEN => Said::Barrier,
            (Some(Request::Life), Reply::End { .. }) => Said::Alive,
            (Some(Request::Life), Reply::Err(error)) => {
                return Err(format!("the broker cannot reach its cluster: {error}"));
            }
            (Some(Request::Quit), Reply::Bye) => Said::Bye,
            (_, Reply::Err(error)) => {
                return Err(format!("the broker ended the connection: {error}"));
            }
            (_, reply) => return Err(format!("the broker sent an unexpected line: {reply:?}")),
        };
        self.questions.pop_front();
        Ok(said)
    }

    /// Waits until bytes were written to the socket or, if `reads` is set, were read from it. If the broker
    /// is silent for too long, sends a CLUSTER request to check the broker. Returns an error if the broker
    /// does not reply in time. It is safe to cancel the call.
    pub(super) async fn step(&mut self, reads: bool) -> Result<(), String> {
        let buffer = self.cutter.buffer();
        buffer.reserve(CHUNK_BYTES);
        let io = self.stream.step(reads.then_some(buffer), &mut self.out);
        match timeout(self.patience, io).await {
            Ok(done) => done.map_err(|error| error.to_string()),
            // Reading is paused (`!reads`) because the caller is slow to take records. So the timeout is not the
            // broker's fault.
            Err(_) if !reads => Ok(()),
            Err(_) if self.questions.is_empty() => {
                self.ask(&Command::Cluster, Some(Request::Life));
                Ok(())
            }
            Err(_) => Err(format!("the broker did not answer within {:?}", self.patience)),
        }
    }
}
