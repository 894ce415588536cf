//! The client of one queue.

use std::time::Duration;

use aklight_common::queue::{QueueName, Receipt};
use aklight_common::record::RecordAttributesBuf;
use aklight_protocol::wire::{Command, Reply};
use bytes::Bytes;
use tokio::time::timeout;

use super::failover::FailoverConnection;
use super::{ClientConfig, ClientError};

/// [`QueueClient::change_visibility`] waits at least this long for a reply. The time is enough for the brokers to elect
/// a new leader.
const EXTEND_TIMEOUT_MIN: Duration = Duration::from_secs(2);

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

/// Sends messages to one queue, and receives and acknowledges them. Each message is delivered at least once.
///
/// Each method makes one attempt. After a retryable error, wait for [`Self::retry_delay`] and call it again: the client
/// then uses the next broker, and a receipt is valid at every broker. If the client is dropped, its in-flight messages
/// return to the queue.
///
/// ```no_run
/// # async fn run(config: aklight_client::ClientConfig) -> Result<(), aklight_client::ClientError> {
/// use std::time::Duration;
///
/// let mut queue = aklight_client::QueueClient::connect(config, "thumbnails").await?;
/// queue.send(b"", b"cat.png").await?;
/// for message in queue.receive(10, Duration::from_secs(20), None).await? {
///     println!("attempt {}: {:?}", message.receipt.attempt, message.payload);
///     queue.ack(&[message.receipt]).await?;
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct QueueClient {
    queue: QueueName,
    connection: FailoverConnection,
}

impl QueueClient {
    /// Connects to a broker. The queue need not exist: its first message creates it.
    ///
    /// # Errors
    /// [`ClientError::InvalidInput`] for an invalid name, and the errors of
    /// [`Client::connect`](crate::Client::connect).
    pub async fn connect(config: ClientConfig, queue: &str) -> Result<Self, ClientError> {
        let queue = queue
            .parse::<QueueName>()
            .map_err(|error| ClientError::InvalidInput(error.to_string()))?;
        let mut client = Self::new(config, queue);
        client.connection.begin().await?;
        client.connection.end(Ok(()))?;
        Ok(client)
    }

    /// Creates a client that connects with its first request.
    #[doc(hidden)]
    #[must_use]
    pub fn new(config: ClientConfig, queue: QueueName) -> Self {
        let config = ClientConfig {
            include_headers: true,
            ..config
        };
        Self {
            queue,
            connection: FailoverConnection::new(config),
        }
    }

    /// Sends a message, and returns its id. The messages of one `group` are delivered in order, each after the previous
    /// one has left the queue. Messages without a group are unordered.
    ///
    /// # Errors
    /// [`ClientError::Rejected`] if the broker rejects the message. After any other error it may be stored, so a second
    /// attempt may duplicate it. A [`Producer`](crate::Producer) that writes to `$queue/NAME` does not.
    pub async fn send(&mut self, group: &[u8], payload: &[u8]) -> Result<u64, ClientError> {
        let stored = self
            .connection
            .produce(&self.queue.topic(), group, payload)
            .await?;
        Ok(stored.offset.get())
    }

    /// Receives at most `max` messages, and waits up to `wait` for the first one. Other workers cannot receive them for
    /// `visibility_timeout`, which defaults to that of the queue.
    ///
    /// Ack or nack earlier messages first: after a failover, this call may return them to the queue.
    ///
    /// # Errors
    /// [`ClientError::Rejected`] if the broker rejects the request, or a retryable error if no reply arrives.
    pub async fn receive(
        &mut self,
        max: u32,
        wait: Duration,
        visibility_timeout: Option<Duration>,
    ) -> Result<Vec<QueueMessage>, ClientError> {
        let wait_ms = to_ms(wait)?;
        let visibility_timeout_ms = visibility_timeout.map(to_ms).transpose()?;
        let command = Command::Receive {
            queue: self.queue.as_str(),
            max,
            wait_ms,
            visibility_timeout_ms,
        };
        self.connection.set_has_message(false);

        let client = self.connection.begin().await?;
        let mut messages = Vec::new();
        let saved_timeout = client.config.request_timeout;
        client.config.request_timeout += wait;
        let result = client
            .request_list(&command, &mut |reply| {
                let Reply::Task {
                    receipt,
                    group,
                    payload,
                    attributes,
                    ..
                } = reply
                else {
                    return false;
                };

                let group = group.into_owned().into();
                let payload = payload.into_owned().into();
                messages.push(QueueMessage {
                    receipt,
                    group,
                    payload,
                    attributes,
                });
                true
            })
            .await;
        client.config.request_timeout = saved_timeout;
        self.connection.end(result)?;
        self.connection.set_has_message(!messages.is_empty());
        Ok(messages)
    }

    /// Acknowledges messages, so that they leave the queue. One call takes at most
    /// [`RECEIVE_MAX`](aklight_common::queue::RECEIVE_MAX) receipts.
    ///
    /// # Errors
    /// A rejection with [`StaleReceipt`](crate::ErrorCode::StaleReceipt) if a message could not be acknowledged; the
    /// others are. After a retryable error, the call can be repeated.
    pub async fn ack(&mut self, receipts: &[Receipt]) -> Result<(), ClientError> {
        if receipts.is_empty() {
            return Ok(());
        }
        let mut ranges = Vec::new();
        for receipt in receipts {
            receipt.add_to(&mut ranges);
        }

        let command = Command::Done {
            queue: self.queue.as_str(),
            receipts: ranges,
        };
        let result = self.connection.begin().await?.request_ok(&command).await;
        self.connection.end(result)
    }

    /// Returns a message to its queue after a failed attempt. The broker redelivers it after `delay`.
    ///
    /// # Errors
    /// A rejection with [`StaleReceipt`](crate::ErrorCode::StaleReceipt) if the message was deleted or was redelivered.
    /// After a retryable error, the call can be repeated.
    pub async fn nack(
        &mut self,
        receipt: Receipt,
        delay: Duration,
        reason: &str,
    ) -> Result<(), ClientError> {
        let queue = self.queue.as_str();
        let reason = reason.as_bytes().into();
        let command = Command::Return {
            queue,
            receipt,
            delay_ms: to_ms(delay)?,
            reason,
        };
        let result = self.connection.begin().await?.request_ok(&command).await;
        self.connection.end(result)
    }

    /// Sets the visibility timeout of a received message to `visibility_timeout` from now. The call waits for a reply
    /// for a third of that time, but at least two seconds, so that there is time to try another broker.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::nack`]. The receipt is also stale if the message was returned.
    pub async fn change_visibility(
        &mut self,
        receipt: Receipt,
        visibility_timeout: Duration,
    ) -> Result<(), ClientError> {
        let visibility_timeout_ms = to_ms(visibility_timeout)?;
        let command = Command::Hold {
            queue: self.queue.as_str(),
            receipt,
            visibility_timeout_ms,
        };
        let client = self.connection.begin().await?;
        let broker = client.broker().to_owned();
        let waited = (visibility_timeout / 3).max(EXTEND_TIMEOUT_MIN);
        let result = timeout(waited, client.request_ok(&command)).await;
        self.connection
            .end(result.unwrap_or(Err(ClientError::TimedOut { broker, waited })))
    }

    /// Returns how long to wait before the next attempt. It is zero unless the last attempt has failed.
    #[must_use]
    pub fn retry_delay(&self) -> Duration {
        self.connection.retry_delay()
    }
}

fn to_ms(duration: Duration) -> Result<u32, ClientError> {
    let too_long =
        |_| ClientError::InvalidInput(format!("{duration:?} is too long a time for a queue"));
    duration.as_millis().try_into().map_err(too_long)
}
