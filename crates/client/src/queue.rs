//! The methods of [`Client`] with which a worker receives messages from a queue, and then acks them, nacks them, or
//! changes their visibility timeout.
//!
//! A receipt is valid on every connection and at every broker, so a request that has failed can be repeated on a new
//! connection. If a client is dropped, its broker requeues its in-flight messages.

use std::time::Duration;

use aklight_common::queue::{QueueName, Receipt};
use aklight_common::record::RecordAttributesBuf;
use aklight_protocol::wire::{Command, ErrorCode, Reply};
use bytes::Bytes;

use super::connection::Client;
use super::error::ClientError;

/// A message of a queue that was delivered to this worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueMessage {
    /// The receipt, which holds the id of the message and the number of this attempt.
    pub receipt: Receipt,
    /// The group of the message; empty if it has none.
    pub group: Bytes,
    /// The payload.
    pub payload: Bytes,
    /// The headers.
    pub attributes: RecordAttributesBuf,
}

impl Client {
    /// Receives at most `max` messages, and waits up to `wait_ms` for the first one. Other workers cannot receive them
    /// for `visibility_timeout_ms`, which defaults to the queue's visibility timeout. As a side effect, the broker
    /// includes headers in all later records on this connection.
    ///
    /// # Errors
    /// When the broker rejects the request or no reply arrives.
    pub async fn receive(
        &mut self,
        queue: &str,
        max: u32,
        wait_ms: u32,
        visibility_timeout_ms: Option<u32>,
    ) -> Result<Vec<QueueMessage>, ClientError> {
        let command = Command::Receive {
            queue: check_queue_name(queue)?,
            max,
            wait_ms,
            visibility_timeout_ms,
        };
        if !self.config.include_headers {
            self.request_ok(&Command::Headers).await?;
            self.config.include_headers = true;
        }
        let mut messages = Vec::new();
        let saved_timeout = self.config.request_timeout;
        self.config.request_timeout += Duration::from_millis(wait_ms.into());
        let result = self
            .request_list(&command, &mut |reply| {
                let Reply::Task { receipt, group, payload, attributes, .. } = reply else {
                    return false;
                };
                let (group, payload) = (group.into_owned().into(), payload.into_owned().into());
                messages.push(QueueMessage { receipt, group, payload, attributes });
                true
            })
            .await;
        self.config.request_timeout = saved_timeout;
        result.map(|_| messages)
    }

    /// Acknowledges messages, so that they leave the queue. One call takes at most
    /// [`RECEIVE_MAX`](aklight_common::queue::RECEIVE_MAX) receipts.
    ///
    /// # Errors
    /// A rejection with [`ErrorCode::StaleReceipt`] if a message could not be acknowledged; the others are. After a
    /// lost connection or a temporary error, the call can be repeated.
    pub async fn ack(&mut self, queue: &str, receipts: &[Receipt]) -> Result<(), ClientError> {
        if receipts.is_empty() {
            return Ok(());
        }
        let mut joined = Vec::new();
        receipts.iter().for_each(|receipt| receipt.add_to(&mut joined));
        self.request_ok(&Command::Done { queue: check_queue_name(queue)?, receipts: joined }).await
    }

    /// Returns a message to its queue after a failed attempt. The broker redelivers it after `delay_ms`.
    ///
    /// # Errors
    /// A rejection with [`ErrorCode::StaleReceipt`] if the message is gone or was redelivered. After a lost
    /// connection or a temporary error, the call can be repeated.
    pub async fn nack(
        &mut self,
        queue: &str,
        receipt: Receipt,
        delay_ms: u32,
        reason: &str,
    ) -> Result<(), ClientError> {
        let (queue, reason) = (check_queue_name(queue)?, reason.as_bytes().into());
        self.request_ok(&Command::Return { queue, receipt, delay_ms, reason }).await
    }

    /// Sets the visibility timeout of a received message to `visibility_timeout_ms` from now.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::nack`]. The receipt is also stale if the message was returned.
    pub async fn change_visibility(
        &mut self,
        queue: &str,
        receipt: Receipt,
        visibility_timeout_ms: u32,
    ) -> Result<(), ClientError> {
        self.request_ok(&Command::Hold {
            queue: check_queue_name(queue)?,
            receipt,
            visibility_timeout_ms,
        })
        .await
    }

    /// Sends a command whose reply is OK.
    async fn request_ok(&mut self, command: &Command<'_>) -> Result<(), ClientError> {
        self.request(command, |reply| matches!(reply, Reply::Ok)).await
    }
}

/// Checks a name before it is sent, because a pipe or a line break in it would change the command.
fn check_queue_name(queue: &str) -> Result<&str, ClientError> {
    Ok(QueueName::check(queue.as_bytes())
        .map_err(|error| ErrorCode::BadTopic.with_message(&error.0))?)
}
