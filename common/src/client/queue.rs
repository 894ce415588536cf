//! The methods of [`Client`] with which a worker receives messages from a queue, and then finishes, returns or holds
//! them.
//!
//! A receipt is valid on every connection and at every broker, so a request that has failed can be repeated on a new
//! connection. If a client is dropped, its broker returns the messages that this client received and still holds.

use std::time::Duration;

use bytes::Bytes;

use super::ask::Client;
use super::error::ClientError;
use crate::queue::{QueueName, Receipt};
use crate::record::ExtrasBuf;
use crate::wire::{Command, ErrorCode, Reply};

/// A message of a queue that was handed to this worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnedTask {
    /// The receipt, which holds the id of the message and the number of this attempt.
    pub receipt: Receipt,
    /// The group of the message; empty if it has none.
    pub group: Bytes,
    /// The payload.
    pub payload: Bytes,
    /// The headers.
    pub extras: ExtrasBuf,
}

impl Client {
    /// Receives at most `max` messages, and waits up to `wait_ms` for the first one. Other workers cannot receive them
    /// for `hold_ms`, which defaults to the queue's visibility timeout. As a side effect, the broker includes headers
    /// in all later records on this connection.
    ///
    /// # Errors
    /// When the broker refuses the request or no reply arrives.
    pub async fn receive(
        &mut self,
        queue: &str,
        max: u32,
        wait_ms: u32,
        hold_ms: Option<u32>,
    ) -> Result<Vec<OwnedTask>, ClientError> {
        let command = Command::Receive { queue: checked(queue)?, max, wait_ms, hold_ms };
        if !self.config.shows_headers {
            self.order(&Command::Headers).await?;
            self.config.shows_headers = true;
        }
        let mut tasks = Vec::new();
        let patience = self.config.request_timeout;
        self.config.request_timeout += Duration::from_millis(wait_ms.into());
        let listed = self
            .listing(&command, &mut |reply| {
                let Reply::Task { receipt, group, payload, extras, .. } = reply else {
                    return false;
                };
                let (group, payload) = (group.into_owned().into(), payload.into_owned().into());
                tasks.push(OwnedTask { receipt, group, payload, extras });
                true
            })
            .await;
        self.config.request_timeout = patience;
        listed.map(|_| tasks)
    }

    /// Tells the broker that messages are processed, so that they leave the queue. One call takes at most
    /// [`RECEIVE_MAX`](crate::queue::RECEIVE_MAX) receipts.
    ///
    /// # Errors
    /// A refusal with [`ErrorCode::StaleReceipt`] if a message could not be finished; the others are finished. After a
    /// lost connection or a temporary error, the call can be repeated.
    pub async fn done(&mut self, queue: &str, receipts: &[Receipt]) -> Result<(), ClientError> {
        if receipts.is_empty() {
            return Ok(());
        }
        let mut joined = Vec::new();
        receipts.iter().for_each(|receipt| receipt.add_to(&mut joined));
        self.order(&Command::Done { queue: checked(queue)?, receipts: joined }).await
    }

    /// Returns a message to its queue after a failed attempt. The broker hands it out again after `delay_ms`.
    ///
    /// # Errors
    /// A refusal with [`ErrorCode::StaleReceipt`] if the message is gone or was handed out again. After a lost
    /// connection or a temporary error, the call can be repeated.
    pub async fn give_back(
        &mut self,
        queue: &str,
        receipt: Receipt,
        delay_ms: u32,
        reason: &str,
    ) -> Result<(), ClientError> {
        let (queue, reason) = (checked(queue)?, reason.as_bytes().into());
        self.order(&Command::Return { queue, receipt, delay_ms, reason }).await
    }

    /// Sets the visibility timeout of a received message to `hold_ms` from now.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::give_back`]. The receipt is also stale if the message was returned.
    pub async fn hold(
        &mut self,
        queue: &str,
        receipt: Receipt,
        hold_ms: u32,
    ) -> Result<(), ClientError> {
        self.order(&Command::Hold { queue: checked(queue)?, receipt, hold_ms }).await
    }

    /// Sends a command that is answered with OK.
    async fn order(&mut self, command: &Command<'_>) -> Result<(), ClientError> {
        self.question(command, |reply| matches!(reply, Reply::Ok)).await
    }
}

/// Checks a name before it is sent, because a pipe or a line break in it would change the command.
fn checked(queue: &str) -> Result<&str, ClientError> {
    Ok(QueueName::check(queue.as_bytes()).map_err(|error| ErrorCode::BadTopic.with(&error.0))?)
}
