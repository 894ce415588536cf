//! The queues of one partition, and the requests that wait for them on this broker.
//!
//! The state of the queues is kept in a table, and each change of state is a record called a fact. Three modules use
//! this file. `machine` applies committed records to the table. The dispatcher (`queues/dispatcher.rs`) takes the
//! waiting requests and writes facts for them. `leading` serves waiting workers from a batch that it is about to
//! propose ([`Desk::claim`]).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aklight_common::Offset;
use aklight_common::queue::{QueueName, Receipt, Settings};
use aklight_common::record::{Body, BodyBuilder, ExtrasBuf, Record};
use aklight_queue::{Arrivals, Fact, Ids, Moment, Piece, Table, Topic};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::error::StoreError;
use crate::stamp::Stamp;

/// Up to this batch size, new messages are stored and assigned to waiting workers in a single commit. This requires a
/// copy of the batch, to append the assignments (`take` facts). A larger batch takes so long to write that saving the
/// second commit gains little.
const CLAIMED_BYTES_MAX: usize = 1 << 20;

/// At most this many waiting workers are assigned messages in the commit that stores a new batch.
const CLAIMS_MAX: usize = 1024;

/// The parameters of a worker's request for messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The maximum number of messages.
    pub max: u32,
    /// How long to wait for the first message.
    pub wait_ms: u32,
    /// How long the messages stay hidden from other workers (the visibility timeout). `None` uses the queue's setting.
    pub hold_ms: Option<u32>,
    /// Whether the worker may get several messages of the same message group at once.
    pub whole_groups: bool,
}

/// A worker that waits for messages.
pub struct Waiter {
    pub wanted: Wanted,
    /// The worker's name. It is written to the log when messages are assigned to the worker.
    pub by: String,
    /// If no message is available by this time, the worker gets an empty answer.
    pub until: Instant,
    pub answer: oneshot::Sender<Result<Grant, StoreError>>,
}

/// The messages that were assigned to a worker by a committed `take` fact.
#[derive(Default)]
pub struct Grant {
    pub pieces: Vec<Piece>,
    pub hold_ms: u32,
}

/// A request to write records about a queue.
pub struct Job {
    pub queue: QueueName,
    pub work: Work,
    pub answer: oneshot::Sender<Result<Written, StoreError>>,
}

/// The content that a [`Job`] writes to the log.
pub enum Work {
    Fact(Fact),
    /// Moves messages to another queue, such as dead letters back to their origin. One job moves a limited number. Only
    /// messages with an id below `below` are moved, and only if no worker holds them.
    Redrive {
        to: Option<QueueName>,
        below: u64,
    },
    /// Copies messages to the end of the log, so that retention does not delete them. Each item is a key, a payload and
    /// headers.
    Carry(Vec<(Vec<u8>, Vec<u8>, ExtrasBuf)>),
}

/// The result of a [`Job`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Written {
    /// For each receipt in the written fact, whether the requested change took effect. See [`Table::confirms`].
    pub confirmed: Vec<bool>,
    /// The number of messages that were moved to another queue or copied to the end of the log.
    pub messages: u64,
}

/// The requests that the dispatcher has not served yet, oldest first: writes (`jobs`), and workers that want messages.
#[derive(Default)]
pub struct Requests {
    pub jobs: VecDeque<Job>,
    pub waiters: BTreeMap<QueueName, VecDeque<Waiter>>,
}

/// The queues of one partition. A caller that needs both locks must lock `table` before `requests`.
pub struct Desk {
    table: Mutex<Table>,
    pub requests: Mutex<Requests>,
    /// Notified when the table has changed or a request has arrived.
    pub changed: Notify,
    /// The number of bytes that retention lets the partition keep.
    kept_bytes: AtomicU64,
    stamp: Arc<Stamp>,
}

/// A worker and the messages chosen for it, while the `take` fact that assigns them is not committed yet.
pub struct Claim {
    pub queue: QueueName,
    pub waiter: Waiter,
    pub hold_ms: u32,
    /// The messages. If they come from a batch that is not stored yet, the ids are positions within that batch.
    pub receipts: Vec<Receipt>,
}

impl Desk {
    pub(super) fn new(stamp: Arc<Stamp>) -> Self {
        let (table, requests, changed) = Default::default();
        Self { table, requests, changed, kept_bytes: u64::MAX.into(), stamp }
    }

    /// Returns the present time.
    pub fn now(&self) -> Moment {
        Moment { log_ms: self.stamp.now_us() / 1000, steady_ms: self.stamp.steady_ms() }
    }

    /// Locks the table of queues. Unlike `table_now`, does not release messages whose delay or timeout has passed.
    pub fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    /// Locks the table of queues, and releases the messages whose delay or timeout has passed. Also returns the time.
    pub fn table_now(&self) -> (MutexGuard<'_, Table>, Moment) {
        let (mut table, now) = (self.table.lock(), self.now());
        table.advance(now);
        (table, now)
    }

    /// Sets how many bytes retention lets the partition keep.
    pub fn set_kept_bytes(&self, bytes: u64) {
        self.kept_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns how many more bytes a queue accepts.
    ///
    /// # Errors
    /// When the queue is full.
    pub fn room(&self, queue: &str) -> Result<u64, StoreError> {
        let kept_bytes = self.kept_bytes.load(Ordering::Relaxed);
        self.table().room(queue, kept_bytes, self.now()).map_err(StoreError::Busy)
    }

    /// Applies the records of a committed batch. The table stays locked for the whole batch. Otherwise a new message
    /// could be offered to a worker although a later record of the batch assigns it to another.
    pub(super) fn apply(&self, base: Offset, body: &Body) {
        let (mut table, now) = (self.table(), self.now());
        for (offset, record) in (base.0..).zip(body.records().map_while(Result::ok)) {
            table.apply(offset, &record, now);
        }
        drop(table);
        self.changed.notify_one();
    }

    /// Assigns the messages of a new batch to waiting workers. Returns the batch with one `take` fact appended for each
    /// worker, or `None` if no worker gets a message. All earlier messages of queues must already be committed.
    pub(super) fn claim(&self, body: &Body) -> Option<(Body, Vec<Claim>)> {
        if body.bytes.len() > CLAIMED_BYTES_MAX || self.requests.lock().waiters.is_empty() {
            return None;
        }
        let claims = self.choose(body);
        if claims.is_empty() {
            return None;
        }
        let mut longer = BodyBuilder::new();
        longer.reserve(body.bytes.len());
        body.records().map_while(Result::ok).for_each(|record| longer.push(&record));
        for (time_us, claim) in (body.last_time_us + 1..).zip(&claims) {
            let position = u64::from(longer.records());
            let before = claim.receipts.iter().map(|r| Ids(position - r.id, r.count)).collect();
            let by = claim.waiter.by.clone();
            let fact = Fact::TakeNew { before, hold_ms: claim.hold_ms, by }.encode();
            let topic = Topic::State.of(&claim.queue);
            longer.push(&Record { time_us, ..Record::new(&topic, b"", &fact) });
        }
        Some((longer.finish(), claims))
    }

    fn choose(&self, body: &Body) -> Vec<Claim> {
        let records = body.records().map_while(Result::ok);
        let mut names: Vec<_> = records.filter_map(|r| Some(Topic::read(r.topic)?.0)).collect();
        names.sort_unstable();
        names.dedup();
        let ((table, _), mut claims) = (self.table_now(), Vec::new());
        let mut requests = self.requests.lock();
        for name in names {
            let Some(waiters) = requests.waiters.get_mut(name) else { continue };
            let Ok(queue) = name.parse() else { continue };
            let max = waiters.iter().map(|waiter| u64::from(waiter.wanted.max)).sum();
            let mut arrivals = Arrivals::new(&table, &queue, body, max);
            while !arrivals.is_empty()
                && claims.len() < CLAIMS_MAX
                && let Some(waiter) = waiters.pop_front()
            {
                if !waiter.answer.is_closed() {
                    let picked = arrivals.pick(waiter.wanted.max).into_iter();
                    let receipts = picked.map(|Ids(id, count)| Receipt { id, count, attempt: 1 });
                    claims.push(Claim::new(&table, queue.clone(), waiter, receipts.collect()));
                }
            }
        }
        claims
    }

    /// Sends a worker its messages, after their assignment (the `take` fact) is committed. `base` is added to the
    /// claim's ids, which may be positions within a batch. A message is left out if the assignment had no effect on it,
    /// because an earlier fact changed its state.
    pub fn grant(&self, claim: Claim, base: Offset) {
        let Claim { queue, waiter, hold_ms, mut receipts } = claim;
        receipts.iter_mut().for_each(|receipt| receipt.id += base.0);
        let pieces = self.table().get(queue.as_str()).map(|queue| queue.held(&receipts));
        let grant = Grant { pieces: pieces.unwrap_or_default(), hold_ms };
        if waiter.answer.send(Ok(grant)).is_err() {
            self.give_back(queue, receipts, 0, "the worker left before it got the message");
        }
    }

    /// Puts messages back into their queue because they could not be delivered to their worker.
    pub fn give_back(&self, queue: QueueName, messages: Vec<Receipt>, delay_ms: u32, reason: &str) {
        let fact = Fact::Back { messages, delay_ms, reason: reason.to_owned() };
        // The result is ignored. If the write fails, the messages become available after their visibility timeout.
        drop(self.submit(queue, Work::Fact(fact)));
    }

    /// Queues a write for the dispatcher, the task that writes the queues' records. Returns a channel for the result.
    pub fn submit(
        &self,
        queue: QueueName,
        work: Work,
    ) -> oneshot::Receiver<Result<Written, StoreError>> {
        let (answer, result) = oneshot::channel();
        self.requests.lock().jobs.push_back(Job { queue, work, answer });
        self.changed.notify_one();
        result
    }
}

impl Claim {
    /// Assigns the messages in `receipts` to a worker, with the worker's visibility timeout or else the queue's.
    pub fn new(table: &Table, queue: QueueName, waiter: Waiter, receipts: Vec<Receipt>) -> Self {
        let of_queue = table.get(queue.as_str()).map(|queue| queue.settings().hold_ms);
        let hold_ms = waiter.wanted.hold_ms.or(of_queue);
        let hold_ms = hold_ms.unwrap_or_else(|| Settings::default().hold_ms);
        Self { queue, waiter, hold_ms, receipts }
    }
}
