//! The async producer. It reconnects by itself, pipelines records, and neither loses nor duplicates any.
//!
//! A background task owns the socket. A mutex protects the state (the same pipeline that the blocking link uses). The
//! lock is held only briefly and never across an `await`. Callers add records and wait for their answers. When too many
//! records are unanswered, callers wait in a queue (`gate`) in the order in which they came.
//!
//! ```text
//!  callers ──gate──► pipeline ──task──► socket
//!     ▲                 │ answers
//!     └──── receipts ◄──┘
//! ```
//!
//! Dropping the [`Producer`] stops the task. Receipts that are still waiting then get an error, and it is not known
//! whether their records were stored.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

use super::config::{ClientConfig, Greeting};
use super::dial::dial;
use super::dialer::Dialer;
use super::pipeline::{Pipeline, Settled};
use super::stream::Stream;
use super::values::Stored;
use crate::clock::SharedClock;
use crate::record::Extras;
use crate::wire::{ErrorCode, WireError};

/// The buffer space that is reserved for each read from the socket, in bytes. Replies are short.
const CHUNK_BYTES: usize = 16 << 10;

type Answered = Result<Stored, WireError>;

struct Pending {
    pipeline: Pipeline,
    waiting: HashMap<u64, oneshot::Sender<Answered>>,
}

struct Shared {
    state: Mutex<Pending>,
    /// Wakes the background task after a record was added.
    work: Notify,
    /// Wakes the caller that is blocked because too many records are unanswered. The background task signals
    /// this when replies have arrived.
    room: Notify,
}

/// A producer that several tasks can share in an `Arc`.
pub struct Producer {
    shared: Arc<Shared>,
    /// Makes callers add their records one at a time, in the order in which they came. A caller keeps this
    /// lock even while it waits because too many records are unanswered.
    gate: tokio::sync::Mutex<()>,
    task: JoinHandle<()>,
}

impl std::fmt::Debug for Producer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Producer").field("unanswered", &self.unanswered()).finish_non_exhaustive()
    }
}

/// A handle with which the caller waits for the answer to one record.
#[derive(Debug)]
pub struct Receipt {
    sequence: u64,
    answer: oneshot::Receiver<Answered>,
}

impl Receipt {
    /// The record's sequence number.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Waits until a broker has answered the record, however often the connection breaks.
    ///
    /// # Errors
    /// The error with which a broker refused the record for good, or `unavailable` if the producer was dropped before
    /// an answer came.
    pub async fn answer(self) -> Result<Stored, WireError> {
        let gone = || {
            ErrorCode::Unavailable
                .with("the producer was closed before an answer came: the record may be stored")
        };
        self.answer.await.unwrap_or_else(|_| Err(gone()))
    }
}

impl Producer {
    /// Starts the background task. Call it within a tokio runtime. `next_sequence` is 1 for a new producer id.
    /// Otherwise it must be higher than every sequence number used with that id.
    #[must_use]
    pub fn open(config: ClientConfig, next_sequence: u64, clock: SharedClock) -> Self {
        let state = Pending {
            pipeline: Pipeline::new(config.clone(), next_sequence),
            waiting: HashMap::new(),
        };
        let shared =
            Arc::new(Shared { state: Mutex::new(state), work: Notify::new(), room: Notify::new() });
        let task = tokio::spawn(run(Arc::clone(&shared), config, clock));
        Self { shared, gate: tokio::sync::Mutex::new(()), task }
    }

    /// Sends a record and waits for its answer. If too many records are unanswered, it first waits until there are
    /// fewer.
    ///
    /// # Errors
    /// Fails in the same cases as [`Receipt::answer`].
    pub async fn send(&self, topic: &str, key: &[u8], payload: &[u8]) -> Result<Stored, WireError> {
        self.enqueue(topic, key, payload).await.answer().await
    }

    /// Adds a record, and waits only if too many records are unanswered. Use the receipt to wait for the answer.
    /// Records are sent in the order of these calls.
    pub async fn enqueue(&self, topic: &str, key: &[u8], payload: &[u8]) -> Receipt {
        self.enqueue_with(Extras::NONE, topic, key, payload).await
    }

    /// Like [`Self::enqueue`], for a record that has headers, or a null key or payload.
    pub async fn enqueue_with(
        &self,
        extras: Extras<'_>,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Receipt {
        let _turn = self.gate.lock().await;
        loop {
            if let Some(receipt) = self.try_enqueue(extras, topic, key, payload) {
                return receipt;
            }
            // `room` signals that another record may fit. The lock `gate` lets only one caller wait here at a time, so
            // callers cannot take each other's signals.
            self.shared.room.notified().await;
        }
    }

    fn try_enqueue(
        &self,
        extras: Extras<'_>,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Option<Receipt> {
        let mut state = self.shared.state.lock();
        let sequence = state.pipeline.next_sequence();
        state.pipeline.add(sequence, topic, (key, payload), extras).ok()?;
        let (sender, answer) = oneshot::channel();
        state.waiting.insert(sequence, sender);
        // `pipeline.add` may have refused the record at once, without sending it to a broker. `hand_out` then passes
        // that refusal to the caller's `Receipt`.
        state.hand_out();
        drop(state);
        self.shared.work.notify_one();
        Some(Receipt { sequence, answer })
    }

    /// The sequence number that the next record will have.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.shared.state.lock().pipeline.next_sequence()
    }

    /// Returns the number of records that no broker has answered yet.
    #[must_use]
    pub fn unanswered(&self) -> usize {
        self.shared.state.lock().pipeline.unanswered()
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        // Aborting the task drops the channel senders in `waiting`. Each pending receipt then gets an error
        // instead of waiting forever.
        self.task.abort();
    }
}

impl Pending {
    /// Passes answers on to the callers that wait for them.
    fn hand_out(&mut self) {
        for answer in self.pipeline.take_answers() {
            let (sequence, answered) = match answer {
                Settled::Stored { sequence, offset, partition } => {
                    (sequence, Ok(Stored { offset, partition }))
                }
                Settled::Refused { sequence, error } => (sequence, Err(error)),
            };
            if let Some(waiting) = self.waiting.remove(&sequence) {
                // `send` fails if the caller has dropped the receiving end, and so no longer needs the answer.
                let _ = waiting.send(answered);
            }
        }
    }
}

/// Connects, serves the connection until it breaks, waits, and starts again. Never returns.
async fn run(shared: Arc<Shared>, config: ClientConfig, clock: SharedClock) {
    let mut dialer = Dialer::new(config.brokers.clone(), config.backoff);
    loop {
        let broker = dialer.broker().map(str::to_owned);
        let reason = match broker {
            None => "no broker was given".to_owned(),
            Some(broker) => match dial(&config, &broker).await {
                Err(reason) => reason.into(),
                Ok((stream, greeting)) => {
                    match serve(stream, greeting, &shared, &mut dialer, &clock).await {
                        Ok(never) => match never {},
                        Err(reason) => reason,
                    }
                }
            },
        };
        shared.state.lock().pipeline.disconnected();
        let wait_ms = dialer.failed(&reason);
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
    }
}

/// Serves one connection until it ends. Always returns an error, which is the reason.
async fn serve(
    mut stream: Stream,
    greeting: Greeting,
    shared: &Shared,
    dialer: &mut Dialer,
    clock: &SharedClock,
) -> Result<std::convert::Infallible, String> {
    shared.state.lock().pipeline.connected(greeting, clock.monotonic_ms())?;
    let mut input = BytesMut::new();
    let mut out = BytesMut::new();
    let mut announced = false;
    loop {
        let sleep_ms = {
            let now_ms = clock.monotonic_ms();
            let mut state = shared.state.lock();
            state.pipeline.check_time(now_ms)?;
            if out.is_empty() {
                state.pipeline.fill(now_ms);
                out = state.pipeline.out().split();
            }
            if state.pipeline.is_ready() && !announced {
                announced = true;
                dialer.connected();
            }
            if state.pipeline.is_proved() {
                dialer.proved();
            }
            // Wait for at least a millisecond. Otherwise a clock that lags behind the timer would cause a busy loop.
            state.pipeline.wake_ms().map(|wake| wake.saturating_sub(now_ms).max(1))
        };
        let alarm = async {
            match sleep_ms {
                Some(ms) => tokio::time::sleep(Duration::from_millis(ms)).await,
                None => std::future::pending().await,
            }
        };
        input.reserve(CHUNK_BYTES);
        tokio::select! {
            done = stream.step(Some(&mut input), &mut out) => {
                done.map_err(|error| error.to_string())?;
                if input.is_empty() {
                    continue;
                }
                let mut state = shared.state.lock();
                let received = state.pipeline.received(&input, clock.monotonic_ms());
                input.clear();
                state.hand_out();
                drop(state);
                shared.room.notify_one();
                received?;
            }
            () = shared.work.notified() => {}
            () = alarm => {}
        }
    }
}
