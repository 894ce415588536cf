//! The async consumer: a subscription that survives any number of reconnections.
//!
//! A background task owns the socket and passes records to the caller through a short queue. When the caller is slow,
//! the queue fills up, the task stops reading, and TCP applies backpressure to the broker. Acknowledgements are still
//! sent meanwhile.
//!
//! Which records are delivered after a reconnection depends on the kind of consumer:
//!
//! - **persistent**: the broker knows which records were acknowledged and sends the others again. The subscription
//!   drops those that the caller already has (`progress`), so that a record is delivered once within one process. After
//!   a restart, a process gets all records that it had not acknowledged.
//! - **not persistent**: the client first fetches the records that were stored in the meantime, and only then delivers
//!   new ones. So `aklight tail` misses no line when a broker restarts. With several patterns, the fetched records
//!   arrive pattern by pattern.
//!
//! The modules: `acks` and `progress` are pure state. `task` connects and passes records on, `catch_up` fetches missed
//! records, and `connection` handles one socket.

mod acks;
mod catch_up;
mod connection;
mod progress;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, PartitionId, Pattern, Topic};
use aklight_protocol::wire::WireError;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::acks::AckTracker;
use self::task::ConsumerTask;
use super::config::ClientConfig;
use super::connection::Client;
use super::error::ClientError;
use super::types::Message;
use crate::disconnect::DisconnectReason;

/// The maximum number of events that wait for the caller. This is enough to keep the caller busy until the next packet
/// arrives. The limit is not higher, because each event may be as long as the longest line of the protocol (1 MiB by
/// default).
const EVENTS_MAX: usize = 256;

/// Whether the brokers store the offsets of a [`Consumer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsumerMode {
    /// See [`Consumer::persistent`].
    Persistent,
    /// See [`Consumer::ephemeral`].
    Ephemeral,
}

/// An event of a [`Consumer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsumerEvent {
    /// The consumer is registered. It will miss no record that is stored from now on.
    Connected {
        /// The broker's address, as it was configured.
        broker: String,
        /// The positions from the reply to REGISTER_CONSUMER. For each partition this is the next offset that the
        /// consumer has not acknowledged, or the end of the log if the consumer is not persistent. A partition that
        /// is not listed has the position 0.
        positions: Vec<(PartitionId, Offset)>,
    },
    /// A connection was lost, or an attempt to connect failed.
    Disconnected {
        /// The reason.
        reason: DisconnectReason,
        /// The time until the next attempt.
        retry_in: Duration,
    },
    /// A record.
    Message(Message),
    /// The broker permanently rejected the registration, a pattern or an acknowledgement. The other requests
    /// are not affected. If the registration was rejected, the client still tries it again on the next
    /// connection. After `unauthorized` or `forbidden`, the client logs the reason, connects again and repeats every
    /// request.
    Rejected(WireError),
    /// The broker cannot read a partition for this reason, or can read it again. No record is skipped.
    Stalled(Option<String>),
}

/// The state that a [`Consumer`] and its background task share.
#[derive(Debug, Default)]
struct SharedAcks {
    acks: Mutex<AckTracker>,
    /// Wakes the background task after an acknowledgement was queued.
    acked: Notify,
}

/// Follows the topics that match some patterns, and reconnects by itself. In a pattern, `+` matches one level of a
/// topic and `#` all levels below. Streams that are created later are read from their first record.
///
/// Dropping a consumer discards the acknowledgements that were not sent yet. [`Consumer::close`] sends them first.
///
/// ```no_run
/// # async fn run(config: aklight_client::ClientConfig) -> Result<(), aklight_client::ClientError> {
/// let mut consumer = aklight_client::Consumer::persistent(config, &["orders/#"]).await?;
/// loop {
///     let record = consumer.recv().await?;
///     println!("{}: {:?}", record.topic, record.payload);
///     consumer.ack(&record.topic, record.offset, record.partition);
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Consumer {
    shared: Arc<SharedAcks>,
    persistent: bool,
    close_timeout: Duration,
    events: mpsc::Receiver<ConsumerEvent>,
    closing: watch::Sender<bool>,
    task: JoinHandle<bool>,
}

impl Consumer {
    /// Connects a consumer whose offsets the brokers store under the client's id. The first time, it begins with
    /// the next record that is stored. After that, it continues with the first record that it has not acknowledged.
    ///
    /// # Errors
    /// [`ClientError::InvalidInput`] for an invalid pattern, [`ClientError::Rejected`] if the broker rejects the
    /// consumer, and the errors of [`Client::connect`]. A rejected pattern is reported by [`Self::recv`].
    pub async fn persistent(config: ClientConfig, patterns: &[&str]) -> Result<Self, ClientError> {
        Self::connect(config, ConsumerMode::Persistent, patterns).await
    }

    /// Connects a consumer that receives every record that is stored from now on, and stores no offsets.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::persistent`], and if the broker rejects a pattern.
    pub async fn ephemeral(config: ClientConfig, patterns: &[&str]) -> Result<Self, ClientError> {
        Self::connect(config, ConsumerMode::Ephemeral, patterns).await
    }

    async fn connect(
        config: ClientConfig,
        mode: ConsumerMode,
        patterns: &[&str],
    ) -> Result<Self, ClientError> {
        let patterns = patterns
            .iter()
            .map(|pattern| Pattern::new(pattern))
            .collect::<Result<Vec<_>, _>>()?;
        if patterns.is_empty() {
            let text = "a consumer needs at least one pattern";
            return Err(ClientError::InvalidInput(text.to_owned()));
        }

        // The background task would retry a wrong address or key forever.
        Client::connect(config.clone()).await?.quit().await?;

        let brokers = config.brokers.len();
        let mut failures = Vec::new();
        let mut is_starting = false;
        let mut consumer = Self::open(config, mode, patterns);
        while failures.len() < brokers {
            match consumer.next().await {
                Some(ConsumerEvent::Connected { .. }) => return Ok(consumer),
                Some(ConsumerEvent::Disconnected { reason, .. }) => {
                    is_starting |= reason.is_broker_starting();
                    failures.push(reason.to_string());
                }
                Some(ConsumerEvent::Rejected(error)) => return Err(error.into()),
                Some(ConsumerEvent::Message(_) | ConsumerEvent::Stalled(_)) => {
                    unreachable!("`Connected` precedes every record")
                }
                None => return Err(ClientError::Closed),
            }
        }

        Err(ClientError::NoBroker {
            tried: format!("any address ({})", failures.join("; ")),
            is_starting,
        })
    }

    /// Starts the background task, without waiting for a broker. Call it within a tokio runtime.
    #[doc(hidden)]
    #[must_use]
    pub fn open(config: ClientConfig, mode: ConsumerMode, patterns: Vec<Pattern>) -> Self {
        let persistent = mode == ConsumerMode::Persistent;
        let shared = Arc::new(SharedAcks::default());
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let (closing, closed) = watch::channel(false);
        let close_timeout = config.request_timeout;
        let task = ConsumerTask::new(config, persistent, patterns, shared.clone(), sender, closed);
        let task = tokio::spawn(task.run());
        Self {
            shared,
            persistent,
            close_timeout,
            events,
            closing,
            task,
        }
    }

    /// Returns the next record. It waits without a limit, also while no broker is available. Cancel safe.
    ///
    /// # Errors
    /// [`ClientError::Rejected`] in the cases of [`ConsumerEvent::Rejected`]; the consumer remains usable.
    pub async fn recv(&mut self) -> Result<Message, ClientError> {
        loop {
            match self.next().await.ok_or(ClientError::Closed)? {
                ConsumerEvent::Message(message) => return Ok(message),
                ConsumerEvent::Rejected(error) => return Err(error.into()),
                ConsumerEvent::Stalled(Some(reason)) => {
                    tracing::warn!(reason, "the broker cannot deliver some records")
                }
                ConsumerEvent::Connected { .. }
                | ConsumerEvent::Disconnected { .. }
                | ConsumerEvent::Stalled(None) => {}
            }
        }
    }

    /// Like [`Self::recv`], but also reports connection changes. Returns `None` only when the runtime is shutting down.
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<ConsumerEvent> {
        self.events.recv().await
    }

    /// Acknowledges every record of this partition up to and including `offset`. `topic` is the topic of the record at
    /// `offset`. The call is cheap: it only queues the acknowledgement, and a background task sends the highest
    /// acknowledgement of each partition. Does nothing for a consumer that is not persistent.
    pub fn ack(&self, topic: &Topic, offset: Offset, partition: PartitionId) {
        if self.persistent && self.shared.acks.lock().ack(topic, offset, partition) {
            self.shared.acked.notify_one();
        }
    }

    /// Returns, for each partition, the highest offset whose acknowledgement the broker has stored durably.
    /// No broker will send the records up to this offset again.
    #[must_use]
    pub fn acknowledged(&self) -> BTreeMap<PartitionId, Offset> {
        self.shared.acks.lock().durable().clone()
    }

    /// Sends the queued acknowledgements, waits until they are durable, and ends the session. Returns false if there is
    /// no connection or the broker does not reply in time. In that case, records whose acknowledgements were not stored
    /// will be delivered again.
    pub async fn close(mut self) -> bool {
        self.events.close();
        // An error means that the task has already ended.
        let _ = self.closing.send(true);
        matches!(
            timeout(self.close_timeout, &mut self.task).await,
            Ok(Ok(true))
        )
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.task.abort();
    }
}
