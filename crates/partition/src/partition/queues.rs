//! The queues of one partition, and the requests that wait for them on this broker.
//!
//! The state of the queues is kept in a table, and each change of state is a record called a queue event. The
//! partition's state machine applies committed records to the table. The dispatcher (`queues/dispatcher.rs`) takes the
//! pending requests and writes events for them. The leader serves waiting workers from a batch that it is about to
//! propose (`PartitionQueues::assign_inline`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aklight_common::Offset;
use aklight_common::queue::{QueueName, QueueSettings, Receipt};
use aklight_common::record::{Record, RecordBatch, RecordBatchBuilder};
use aklight_queue::{
    ClockReading, EarlyAssigner, IdRange, MessageSlice, QueueEvent, QueueTable, QueueTopic,
};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::error::StoreError;
use crate::timestamp::TimestampGenerator;

/// Up to this batch size, new messages are stored and assigned to waiting workers in a single commit. This requires a
/// copy of the batch, to append the assignments (`AssignNew` events). A larger batch takes so long to write that saving
/// the second commit gains little.
const INLINE_ASSIGN_BYTES_MAX: usize = 1 << 20;

/// At most this many waiting workers are assigned messages in the commit that stores a new batch.
const INLINE_ASSIGNMENTS_MAX: usize = 1024;

/// The parameters of a worker's request for messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceiveRequest {
    /// The maximum number of messages.
    pub max: u32,
    /// How long to wait for the first message.
    pub wait_ms: u32,
    /// The visibility timeout. `None` uses the queue's setting.
    pub visibility_timeout_ms: Option<u32>,
    /// Whether the worker may get several messages of the same message group at once.
    pub whole_groups: bool,
}

/// A worker that waits for messages.
pub struct ReceiveWaiter {
    /// What the worker requests.
    pub request: ReceiveRequest,
    /// The worker's name. It is written to the log when messages are assigned to the worker.
    pub worker: String,
    /// If no message is available by this time, the worker gets an empty response.
    pub deadline: Instant,
    /// Receives the assigned messages.
    pub reply: oneshot::Sender<Result<MessageAssignment, StoreError>>,
}

/// The messages that were assigned to a worker by a committed `Assign` event.
#[derive(Default)]
pub struct MessageAssignment {
    /// Where the messages are in the log.
    pub slices: Vec<MessageSlice>,
    /// How long the worker has the messages to itself.
    pub visibility_timeout_ms: u32,
}

/// A request to write records about a queue.
pub struct QueueWrite {
    /// The queue that the request concerns.
    pub queue: QueueName,
    /// What is written.
    pub op: QueueOp,
    /// Receives the result.
    pub reply: oneshot::Sender<Result<QueueWriteResult, StoreError>>,
}

/// The content that a [`QueueWrite`] writes to the log.
pub enum QueueOp {
    /// Appends an event of the queue.
    Event(QueueEvent),
    /// Moves messages to another queue, such as dead letters back to their origin. One write moves a limited number.
    /// Only messages with an id below `below` are moved, and only if they are not in flight.
    Redrive {
        /// The destination, or `None` for the origin of each message.
        to: Option<QueueName>,
        /// The id after the last message that may be moved.
        below: u64,
    },
}

/// The result of a [`QueueWrite`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct QueueWriteResult {
    /// For each receipt in the written event, whether the requested change took effect. See [`QueueTable::confirms`].
    pub confirmed: Vec<bool>,
    /// The number of messages that were moved to another queue.
    pub messages: u64,
}

/// The requests that the dispatcher has not served yet, oldest first: writes and receives.
#[derive(Default)]
pub struct PendingRequests {
    /// The writes, in the order of their arrival.
    pub writes: VecDeque<QueueWrite>,
    /// The workers that wait for messages, by queue.
    pub waiters: BTreeMap<QueueName, VecDeque<ReceiveWaiter>>,
}

/// The queues of one partition. A caller that needs both locks must lock `table` before `requests`.
pub struct PartitionQueues {
    table: Mutex<QueueTable>,
    /// The requests that the dispatcher has not handled yet.
    pub requests: Mutex<PendingRequests>,
    /// Notified when the table has changed or a request has arrived.
    pub changed: Notify,
    /// The number of bytes that retention lets the partition keep.
    retention_bytes: AtomicU64,
    timestamps: Arc<TimestampGenerator>,
}

/// A worker and the messages chosen for it, while the `Assign` event that assigns them is not committed yet.
pub(crate) struct PendingAssignment {
    pub queue: QueueName,
    pub waiter: ReceiveWaiter,
    pub visibility_timeout_ms: u32,
    /// The messages. If they come from a batch that is not stored yet, the ids are positions within that batch.
    pub receipts: Vec<Receipt>,
}

impl PartitionQueues {
    pub(super) fn new(timestamps: Arc<TimestampGenerator>) -> Self {
        Self {
            table: Mutex::default(),
            requests: Mutex::default(),
            changed: Notify::new(),
            retention_bytes: AtomicU64::new(u64::MAX),
            timestamps,
        }
    }

    /// Returns the current time on the two clocks that queues use.
    #[inline]
    pub fn now(&self) -> ClockReading {
        ClockReading {
            log_ms: self.timestamps.now_ms(),
            monotonic_ms: self.timestamps.monotonic_ms(),
        }
    }

    /// Locks the table of queues. Unlike `advanced_table`, does not release messages whose delay or timeout has passed.
    #[inline]
    pub fn table(&self) -> MutexGuard<'_, QueueTable> {
        self.table.lock()
    }

    /// Locks the table of queues, and releases the messages whose delay or timeout has passed. Also returns the time.
    pub fn advanced_table(&self) -> (MutexGuard<'_, QueueTable>, ClockReading) {
        let mut table = self.table.lock();
        let now = self.now();
        table.advance(now);
        (table, now)
    }

    /// Sets how many bytes retention lets the partition keep.
    pub fn set_retention_bytes(&self, bytes: u64) {
        self.retention_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns how many bytes retention lets the partition keep.
    #[inline]
    pub fn retention_bytes(&self) -> u64 {
        self.retention_bytes.load(Ordering::Relaxed)
    }

    /// Returns how many more bytes a queue accepts after `pending_bytes`, which are not stored yet.
    ///
    /// # Errors
    /// When the queue is full.
    #[inline]
    pub fn remaining_bytes(&self, queue: &str, pending_bytes: u64) -> Result<u64, StoreError> {
        self.table()
            .remaining_capacity(queue, pending_bytes, self.retention_bytes(), self.now())
            .map_err(StoreError::Busy)
    }

    /// Applies the records of a committed batch. The table stays locked for the whole batch. Otherwise a new message
    /// could be offered to a worker although a later record of the batch assigns it to another.
    pub(super) fn apply(&self, base: Offset, body: &RecordBatch) {
        let mut table = self.table();
        let now = self.now();
        for (offset, record) in (base.0..).zip(body.records().map_while(Result::ok)) {
            table.apply(offset, &record, now);
        }
        drop(table);
        self.changed.notify_one();
    }

    /// Assigns the messages of a new batch to waiting workers. Returns the batch with one `AssignNew` event appended
    /// for each worker, or `None` if no worker gets a message. All earlier messages of queues must already be
    /// committed.
    pub(super) fn assign_inline(
        &self,
        body: &RecordBatch,
    ) -> Option<(RecordBatch, Vec<PendingAssignment>)> {
        if body.bytes.len() > INLINE_ASSIGN_BYTES_MAX || self.requests.lock().waiters.is_empty() {
            return None;
        }
        let assignments = self.select_assignments(body);
        if assignments.is_empty() {
            return None;
        }

        let mut extended = RecordBatchBuilder::new();
        extended.reserve(body.bytes.len());
        for record in body.records().map_while(Result::ok) {
            extended.push(&record);
        }

        for (time_us, pending) in (body.last_time_us + 1..).zip(&assignments) {
            let position = u64::from(extended.records());
            let before = pending
                .receipts
                .iter()
                .map(|receipt| IdRange(position - receipt.id, receipt.count))
                .collect();
            let event = QueueEvent::AssignNew {
                before,
                visibility_timeout_ms: pending.visibility_timeout_ms,
                worker: pending.waiter.worker.clone(),
            }
            .encode();
            let topic = QueueTopic::State.name_for(&pending.queue);
            extended.push(&Record {
                time_us,
                ..Record::new(&topic, b"", &event)
            });
        }
        Some((extended.finish(), assignments))
    }

    fn select_assignments(&self, body: &RecordBatch) -> Vec<PendingAssignment> {
        let mut names: Vec<_> = body
            .records()
            .map_while(Result::ok)
            .filter_map(|record| QueueTopic::parse(record.topic))
            .map(|(name, _)| name)
            .collect();
        names.sort_unstable();
        names.dedup();

        let (table, _) = self.advanced_table();
        let mut assignments = Vec::new();
        let mut requests = self.requests.lock();
        for name in names {
            let Some(waiters) = requests.waiters.get_mut(name) else {
                continue;
            };
            let Ok(queue) = name.parse() else { continue };

            let max = waiters
                .iter()
                .map(|waiter| u64::from(waiter.request.max))
                .sum();
            let mut assigner = EarlyAssigner::new(&table, &queue, body, max);
            while !assigner.is_empty()
                && assignments.len() < INLINE_ASSIGNMENTS_MAX
                && let Some(waiter) = waiters.pop_front()
            {
                if waiter.reply.is_closed() {
                    continue;
                }
                let first_attempt = |IdRange(id, count)| Receipt {
                    id,
                    count,
                    attempt: 1,
                };
                let picked = assigner.pick(waiter.request.max);
                let receipts = picked.into_iter().map(first_attempt).collect();
                let pending = PendingAssignment::new(&table, queue.clone(), waiter, receipts);
                assignments.push(pending);
            }
        }
        assignments
    }

    /// Sends a worker its messages, after their assignment (the `Assign` event) is committed. `base` is added to the
    /// assigned ids, which may be positions within a batch. A message is left out if the assignment had no effect on
    /// it, because an earlier event changed its state.
    pub(crate) fn complete_assignment(&self, pending: PendingAssignment, base: Offset) {
        let PendingAssignment {
            queue,
            waiter,
            visibility_timeout_ms,
            mut receipts,
        } = pending;
        for receipt in &mut receipts {
            receipt.id += base.0;
        }

        let slices = self
            .table()
            .get(queue.as_str())
            .map(|queue| queue.in_flight(&receipts));
        let assignment = MessageAssignment {
            slices: slices.unwrap_or_default(),
            visibility_timeout_ms,
        };
        if waiter.reply.send(Ok(assignment)).is_err() {
            self.nack(
                queue,
                receipts,
                0,
                "the worker left before it got the message",
            );
        }
    }

    /// Returns messages to their queue because they could not be delivered to their worker.
    pub fn nack(&self, queue: QueueName, messages: Vec<Receipt>, delay_ms: u32, reason: &str) {
        let event = QueueEvent::Nack {
            messages,
            delay_ms,
            reason: reason.to_owned(),
        };
        // The result is ignored. If the write fails, the messages become available after their visibility timeout.
        drop(self.submit(queue, QueueOp::Event(event)));
    }

    /// Queues a write for the dispatcher. Returns a channel for the result.
    pub fn submit(
        &self,
        queue: QueueName,
        op: QueueOp,
    ) -> oneshot::Receiver<Result<QueueWriteResult, StoreError>> {
        let (reply, result) = oneshot::channel();
        self.requests
            .lock()
            .writes
            .push_back(QueueWrite { queue, op, reply });
        self.changed.notify_one();
        result
    }
}

impl PendingAssignment {
    /// Assigns the messages in `receipts` to a worker, with the worker's visibility timeout or else the queue's.
    pub fn new(
        table: &QueueTable,
        queue: QueueName,
        waiter: ReceiveWaiter,
        receipts: Vec<Receipt>,
    ) -> Self {
        let queue_default = table
            .get(queue.as_str())
            .map(|queue| queue.settings().visibility_timeout_ms);
        let visibility_timeout_ms = waiter
            .request
            .visibility_timeout_ms
            .or(queue_default)
            .unwrap_or_else(|| QueueSettings::default().visibility_timeout_ms);
        Self {
            queue,
            waiter,
            visibility_timeout_ms,
            receipts,
        }
    }
}
