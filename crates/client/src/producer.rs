//! The async producer. It reconnects by itself, pipelines records, and neither loses nor duplicates any.
//!
//! A background task owns the socket. A mutex protects the state (the same pipeline that the blocking link uses). The
//! lock is held only briefly and never across an `await`. Callers add records and wait for their results. When too many
//! records are unacknowledged, callers wait for `enqueue_lock` in FIFO order.
//!
//! ```text
//!  callers ──lock──► pipeline ──task──► socket
//!     ▲                 │ results
//!     └──── handles ◄───┘
//! ```
//!
//! Dropping the [`Producer`] stops the task. Delivery handles that are still waiting then get an error, and it is not
//! known whether their records were stored.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::{SharedClock, SystemClock};
use aklight_common::limits::CLIENT_ID_BYTES_MAX;
use aklight_common::record::RecordAttributes;
use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

use super::config::{ClientConfig, Handshake};
use super::connection::Client;
use super::dialer::Dialer;
use super::disconnect::DisconnectReason;
use super::error::ClientError;
use super::pipeline::ProducerPipeline;
use super::stream::{MaybeTlsStream, dial};
use super::types::RecordMetadata;

/// The buffer space that is reserved for each read from the socket, in bytes. Replies are short.
const CHUNK_BYTES: usize = 16 << 10;

type SendResult = Result<RecordMetadata, ClientError>;

struct ProducerState {
    pipeline: ProducerPipeline,
    waiters: HashMap<u64, oneshot::Sender<SendResult>>,
}

struct SharedProducerState {
    state: Mutex<ProducerState>,
    /// Wakes the background task after a record was added.
    record_added: Notify,
    /// Wakes the caller that is blocked because too many records are unacknowledged. The background task signals
    /// this when replies have arrived.
    capacity_freed: Notify,
}

/// Stores records exactly once and in order, however often the connection breaks. Tasks can share it in an `Arc`.
///
/// If a broker refuses a record after a timeout or a change of leader, the records that were in flight behind it can be
/// stored first. To rule that out, wait for each record before sending the next.
///
/// While no broker is available, its methods wait without a limit; wrap them in `tokio::time::timeout` to set one.
/// Dropping the producer abandons the records that have no result yet.
///
/// ```no_run
/// # async fn run(config: aklight_client::ClientConfig) -> Result<(), aklight_client::ClientError> {
/// let producer = aklight_client::Producer::connect(config).await?;
/// let stored = producer.send("orders/new", b"customer-7", b"2 espressos").await?;
/// println!("partition {}, offset {}", stored.partition, stored.offset);
/// # Ok(()) }
/// ```
pub struct Producer {
    shared: Arc<SharedProducerState>,
    /// Makes callers add their records one at a time, in FIFO order. A caller keeps this
    /// lock even while it waits because too many records are unacknowledged.
    enqueue_lock: tokio::sync::Mutex<()>,
    task: JoinHandle<()>,
}

impl std::fmt::Debug for Producer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Producer")
            .field("unacked", &self.unacked())
            .finish_non_exhaustive()
    }
}

/// A handle with which the caller waits for the result of one record.
#[derive(Debug)]
pub struct DeliveryHandle {
    sequence: u64,
    receiver: oneshot::Receiver<SendResult>,
}

impl DeliveryHandle {
    /// The record's sequence number.
    #[doc(hidden)]
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Waits until a broker has acknowledged or rejected the record, however often the connection breaks.
    ///
    /// # Errors
    /// [`ClientError::Rejected`] if a broker rejected the record permanently. [`ClientError::Closed`] if the producer
    /// was dropped before a reply arrived.
    pub async fn wait(self) -> Result<RecordMetadata, ClientError> {
        self.receiver.await.unwrap_or(Err(ClientError::Closed))
    }

    /// Like [`Self::wait`], for a producer of [`Producer::open_compressing`], which must outlive this call. Returns
    /// `None` if the record is stored.
    #[doc(hidden)]
    pub async fn rejection(self) -> Option<ClientError> {
        self.receiver.await.ok()?.err()
    }
}

impl Producer {
    /// Checks that a broker accepts the login, and starts a producer.
    ///
    /// # Errors
    /// Fails in the same cases as [`Client::connect`].
    pub async fn connect(config: ClientConfig) -> Result<Self, ClientError> {
        Client::connect(config.clone()).await?.quit().await?;
        // Each producer needs a new id. With an old one, the broker would drop its records as duplicates.
        let name = &config.id[..config.id.floor_char_boundary(CLIENT_ID_BYTES_MAX / 2)];
        let id = format!("{name}.{:016x}", rand::random::<u64>());
        Ok(Self::open(
            ClientConfig { id, ..config },
            1,
            SystemClock::shared(),
        ))
    }

    /// Starts the background task. Call it within a tokio runtime. `next_sequence` is 1 for a new producer id.
    /// Otherwise it must be higher than every sequence number used with that id.
    #[doc(hidden)]
    #[must_use]
    pub fn open(config: ClientConfig, next_sequence: u64, clock: SharedClock) -> Self {
        let pipeline = ProducerPipeline::new(config.clone(), next_sequence);
        Self::start(pipeline, config, clock)
    }

    /// Like [`Self::open`] with a new id, for a producer that sends its waiting records as one compressed batch. It
    /// learns no offsets, so its results are those of [`DeliveryHandle::rejection`].
    #[doc(hidden)]
    #[must_use]
    pub fn open_compressing(config: ClientConfig, clock: SharedClock) -> Self {
        let mut pipeline = ProducerPipeline::new(config.clone(), 1);
        pipeline.enable_compression();
        Self::start(pipeline, config, clock)
    }

    fn start(pipeline: ProducerPipeline, config: ClientConfig, clock: SharedClock) -> Self {
        let state = ProducerState {
            pipeline,
            waiters: HashMap::new(),
        };
        let shared = Arc::new(SharedProducerState {
            state: Mutex::new(state),
            record_added: Notify::new(),
            capacity_freed: Notify::new(),
        });
        let task = tokio::spawn(run(Arc::clone(&shared), config, clock));
        Self {
            shared,
            enqueue_lock: tokio::sync::Mutex::new(()),
            task,
        }
    }

    /// Sends a record and waits for its result. If too many records are unacknowledged, it first waits until there are
    /// fewer.
    ///
    /// # Errors
    /// Fails in the same cases as [`DeliveryHandle::wait`].
    pub async fn send(
        &self,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Result<RecordMetadata, ClientError> {
        self.enqueue(topic, key, payload).await.wait().await
    }

    /// Adds a record, and waits only if too many records are unacknowledged. Use the handle to wait for the result.
    /// Records are sent in the order of these calls.
    pub async fn enqueue(&self, topic: &str, key: &[u8], payload: &[u8]) -> DeliveryHandle {
        self.enqueue_with_attributes(RecordAttributes::NONE, topic, key, payload)
            .await
    }

    /// Like [`Self::enqueue`], for a record that has headers, or a null key or payload.
    pub async fn enqueue_with_attributes(
        &self,
        attributes: RecordAttributes<'_>,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> DeliveryHandle {
        let _guard = self.enqueue_lock.lock().await;
        loop {
            if let Some(handle) = self.try_enqueue(attributes, topic, key, payload) {
                return handle;
            }
            // `capacity_freed` signals that another record may fit. The lock `enqueue_lock` lets only one caller wait
            // here at a time, so callers cannot take each other's signals.
            self.shared.capacity_freed.notified().await;
        }
    }

    fn try_enqueue(
        &self,
        attributes: RecordAttributes<'_>,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Option<DeliveryHandle> {
        let mut state = self.shared.state.lock();
        let sequence = state.pipeline.next_sequence();
        state
            .pipeline
            .add(sequence, topic, key, payload, attributes)
            .ok()?;

        let (sender, receiver) = oneshot::channel();
        state.waiters.insert(sequence, sender);
        // `pipeline.add` may have rejected the record at once, without sending it to a broker. `complete_waiters` then
        // passes that rejection to the caller's `DeliveryHandle`.
        state.complete_waiters();
        drop(state);
        self.shared.record_added.notify_one();
        Some(DeliveryHandle { sequence, receiver })
    }

    /// The sequence number that the next record will have.
    #[doc(hidden)]
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.shared.state.lock().pipeline.next_sequence()
    }

    /// Returns the number of records that no broker has acknowledged yet.
    #[must_use]
    pub fn unacked(&self) -> usize {
        self.shared.state.lock().pipeline.unacked()
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        // Aborting the task drops the channel senders in `waiters`. Each pending handle then gets an error
        // instead of waiting forever.
        self.task.abort();
    }
}

impl ProducerState {
    /// Passes results on to the callers that wait for them.
    fn complete_waiters(&mut self) {
        for sequence in self.pipeline.take_acknowledged() {
            self.waiters.remove(&sequence);
        }
        for (sequence, result) in self.pipeline.take_results() {
            if let Some(waiter) = self.waiters.remove(&sequence) {
                // `send` fails if the caller has dropped the receiving end, and so no longer needs the result.
                let _ = waiter.send(result.map_err(ClientError::Rejected));
            }
        }
    }
}

/// Connects, serves the connection until it breaks, waits, and starts again. Never returns.
async fn run(shared: Arc<SharedProducerState>, config: ClientConfig, clock: SharedClock) {
    let mut dialer = Dialer::new(config.brokers.clone(), config.backoff);
    loop {
        let broker = dialer.broker().map(str::to_owned);
        let reason = match broker {
            None => DisconnectReason::other("no broker was given"),
            Some(broker) => match dial(&config, &broker).await {
                Err(reason) => reason.into(),
                Ok((stream, handshake)) => {
                    let Err(reason) = serve(stream, handshake, &shared, &mut dialer, &clock).await;
                    reason
                }
            },
        };
        shared.state.lock().pipeline.on_disconnected();
        let wait_ms = dialer.on_failure(&reason);
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
    }
}

/// Serves one connection until it ends. Always returns an error, which is the reason.
async fn serve(
    mut stream: MaybeTlsStream,
    handshake: Handshake,
    shared: &SharedProducerState,
    dialer: &mut Dialer,
    clock: &SharedClock,
) -> Result<!, DisconnectReason> {
    shared
        .state
        .lock()
        .pipeline
        .on_connected(handshake, clock.monotonic_ms())?;

    let mut input = BytesMut::new();
    let mut out = BytesMut::new();
    let mut connect_reported = false;
    loop {
        let sleep_ms = {
            let now_ms = clock.monotonic_ms();
            let mut state = shared.state.lock();
            state.pipeline.check_timeout(now_ms)?;
            if out.is_empty() {
                state.pipeline.fill(now_ms);
                out = state.pipeline.out().split();
            }
            if state.pipeline.is_ready() && !connect_reported {
                connect_reported = true;
                dialer.on_connected();
            }
            if state.pipeline.has_made_progress() {
                dialer.on_progress();
            }

            // Wait for at least a millisecond. Otherwise a clock that lags behind the timer would cause a busy loop.
            state
                .pipeline
                .wake_ms()
                .map(|wake| wake.saturating_sub(now_ms).max(1))
        };

        let timer = async {
            match sleep_ms {
                Some(ms) => tokio::time::sleep(Duration::from_millis(ms)).await,
                None => std::future::pending().await,
            }
        };
        input.reserve(CHUNK_BYTES);

        tokio::select! {
            transferred = stream.transfer(Some(&mut input), &mut out) => {
                transferred.map_err(DisconnectReason::other)?;
                if input.is_empty() {
                    continue;
                }
                let mut state = shared.state.lock();
                let received = state.pipeline.on_input(&input, clock.monotonic_ms());
                input.clear();
                state.complete_waiters();
                drop(state);
                shared.capacity_freed.notify_one();
                received?;
            }
            () = shared.record_added.notified() => {}
            () = timer => {}
        }
    }
}
