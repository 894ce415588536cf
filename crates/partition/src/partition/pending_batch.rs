//! Records that wait to be appended to a partition, and their waiters.
//!
//! Each connection sends its records as a batch. The partition's actor merges small batches, because each batch has
//! fixed costs: a batch header, an entry of the Raft log, a message to another broker and a slot in the group commit.
//! These cost as much for one record as for a thousand.
//!
//! Each waiter is notified once, at its deadline at the latest. The caller's share of the memory budget is released
//! only when the outcome of its records is known, which may be after the deadline.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_common::record::{RawRecord, RecordBatch, RecordBatchBuilder};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::PRODUCE_TIMEOUT;
use super::append_result::{AppendResult, ProduceError};
use super::command::PartitionCommand;
use super::forward_session::ForwardSessionId;

/// The channel for the response to a caller.
type ResponseSender = oneshot::Sender<Result<AppendResult, ProduceError>>;

/// The channel on which a caller gets its response.
pub type ResponseReceiver = oneshot::Receiver<Result<AppendResult, ProduceError>>;

/// The first failure among batches that must be stored in their order. Those that are not proposed yet are then
/// refused.
#[derive(Debug, Clone, Default)]
pub struct FirstFailure(Arc<OnceLock<ProduceError>>);

impl FirstFailure {
    /// Why the later records are refused.
    pub const REASON: &str = "this record could overtake one that was refused: send the refused records again, in their order";

    /// Whether a failure was recorded.
    #[inline]
    pub fn has_failed(&self) -> bool {
        self.0.get().is_some()
    }

    /// Records a failure, unless there was one before.
    #[inline]
    pub fn set(&self, error: &ProduceError) {
        self.0.get_or_init(|| match error {
            ProduceError::DiskFull(_) => error.clone(),
            _ => ProduceError::NotStored(Self::REASON.to_owned()),
        });
    }
}

/// A caller that waits until its records in a [`PendingBatch`] are stored.
#[derive(Debug)]
pub(super) struct BatchWaiter {
    /// The index of this waiter's first record in the batch. `records` is the number of its records.
    pub(super) first: u32,
    pub(super) records: u32,
    /// The time by which the caller must get a response.
    pub(super) deadline: Instant,
    /// The stream over which another broker sent the records, if one did.
    pub(super) from: Option<ForwardSessionId>,
    reply: Option<ResponseSender>,
    order: Option<FirstFailure>,
    /// The records' share of a memory budget. It is `None` only for the records that the leader writes itself, because
    /// the leader writes one batch at a time.
    permit: Option<OwnedSemaphorePermit>,
}

/// Records that wait to be appended to one partition, in order, and their waiters.
#[derive(Debug)]
pub struct PendingBatch {
    pub(super) body: RecordBatch,
    /// The number of records that have a sequence number (PRODUCE_ONCE).
    pub(super) sequenced: u32,
    /// Whether the batch may contain messages for a work queue.
    pub(super) has_messages: bool,
    /// The oldest version of the table of streams by which one of the records was routed.
    pub(super) streams_version: u64,
    /// Whether `body` is a command for the partition's state machine. It is neither merged nor forwarded.
    pub(super) is_command: bool,
    /// Whether that command is a fence.
    pub(super) is_fence: bool,
    waiters: Vec<BatchWaiter>,
}

impl PendingBatch {
    /// Returns a batch with the records of one caller, and a channel for the response. The response arrives within
    /// about [`PRODUCE_TIMEOUT`], and says where the records are stored or why they are not. `sequenced` counts the
    /// records that have a sequence number (PRODUCE_ONCE). `permit` is the records' share of a memory budget, and is
    /// released when their outcome is known.
    #[must_use]
    pub fn new(
        body: RecordBatch,
        sequenced: u32,
        permit: OwnedSemaphorePermit,
    ) -> (Self, ResponseReceiver) {
        Self::with_single_waiter(body, sequenced, Some(permit))
    }

    /// Returns a batch with records that the leader itself created. They are stored only if this broker still leads in
    /// `session.term`.
    pub(super) fn from_leader(
        body: RecordBatch,
        session: ForwardSessionId,
    ) -> (Self, ResponseReceiver) {
        let (batch, receiver) = Self::with_single_waiter(body, 0, None);
        (batch.with_session(session), receiver)
    }

    /// Returns a batch with a command, which is stored only if this broker leads the partition.
    pub(super) fn command(command: &PartitionCommand) -> (Self, ResponseReceiver) {
        let body = RecordBatch::opaque(command.encode());
        let (mut batch, receiver) = Self::with_single_waiter(body, 0, None);
        batch.is_command = true;
        batch.is_fence = matches!(command, PartitionCommand::Fence { .. });
        (batch, receiver)
    }

    fn with_single_waiter(
        body: RecordBatch,
        sequenced: u32,
        permit: Option<OwnedSemaphorePermit>,
    ) -> (Self, ResponseReceiver) {
        let (reply, receiver) = oneshot::channel();
        let waiter = BatchWaiter {
            first: 0,
            records: body.records,
            deadline: Instant::now() + PRODUCE_TIMEOUT,
            from: None,
            reply: Some(reply),
            order: None,
            permit,
        };

        let batch = Self {
            body,
            sequenced,
            has_messages: false,
            streams_version: u64::MAX,
            is_command: false,
            is_fence: false,
            waiters: vec![waiter],
        };
        (batch, receiver)
    }

    /// Sets the version of the table of streams by which the records were routed.
    #[must_use]
    pub fn with_streams_version(self, streams_version: u64) -> Self {
        Self {
            streams_version,
            ..self
        }
    }

    /// Sets whether any of the records is a message for a queue.
    #[must_use]
    pub fn with_messages(self, has_messages: bool) -> Self {
        Self {
            has_messages,
            ..self
        }
    }

    /// Makes the batch fail instead of overtaking an earlier one that has failed.
    #[must_use]
    pub fn with_order(mut self, order: Option<FirstFailure>) -> Self {
        self.waiters[0].order = order;
        self
    }

    /// Replaces [`PRODUCE_TIMEOUT`].
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.waiters[0].deadline = self.waiters[0].deadline + timeout - PRODUCE_TIMEOUT;
        self
    }

    /// Returns how long the leader has for the batch if it is forwarded at `now`.
    pub(super) fn forward_timeout(&self, now: Instant) -> Duration {
        self.waiters
            .iter()
            .map(|waiter| waiter.deadline.saturating_duration_since(now))
            .fold(PRODUCE_TIMEOUT, Duration::max)
    }

    /// Refuses the records that would overtake earlier ones. Returns the others.
    pub(super) fn retain_ordered(self) -> Option<Self> {
        self.retain(|_| true, |_| ProduceError::NotLeader)
    }

    /// Marks the records as forwarded by another broker over `session`.
    pub(super) fn with_session(mut self, session: ForwardSessionId) -> Self {
        for waiter in &mut self.waiters {
            waiter.from = Some(session);
        }
        self
    }

    /// Returns the size of the records in bytes, without compression.
    pub(super) fn len(&self) -> usize {
        self.body.bytes.len()
    }

    /// Returns the earliest deadline of the waiters that have no result yet.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waiters
            .iter()
            .filter(|waiter| waiter.reply.is_some())
            .map(|waiter| waiter.deadline)
            .min()
    }

    /// Whether every waiter has its result.
    pub(super) fn all_waiters_notified(&self) -> bool {
        self.waiters.iter().all(|waiter| waiter.reply.is_none())
    }

    /// Merges batches into one, in their order. Returns `None` if there are none.
    ///
    /// The timestamps of each batch are shifted to follow directly after those of the previous batch. Otherwise,
    /// batches from brokers whose clocks differ would leave gaps in time. A partition's timestamps never go back, so
    /// such gaps would add up and push the timestamps into the future.
    pub(super) fn merge(mut batches: Vec<Self>) -> Option<Self> {
        if batches.len() <= 1 {
            return batches.pop();
        }

        let has_messages = batches.iter().any(|batch| batch.has_messages);
        let streams_version = batches.iter().map(|batch| batch.streams_version).min()?;
        let compressed = aklight_compression::concatenate(batches.iter().map(|batch| &batch.body));
        let mut builder = MergeBuilder::default();
        let mut sequenced = 0;
        let mut waiters = Vec::with_capacity(batches.len());
        let mut next_us = batches.first().map_or(0, |first| first.body.first_time_us);
        for batch in batches {
            let first = builder.body.records();
            let RecordBatch {
                first_time_us,
                last_time_us,
                ..
            } = batch.body;
            for record in checked_records(&batch.body) {
                let time_us = next_us + (record.time_us - first_time_us);
                builder.push(RawRecord { time_us, ..record });
            }
            next_us += last_time_us - first_time_us + 1;
            sequenced += batch.sequenced;

            let shift = |waiter: BatchWaiter| BatchWaiter {
                first: first + waiter.first,
                ..waiter
            };
            waiters.extend(batch.waiters.into_iter().map(shift));
        }

        let mut body = builder.body.finish();
        // The compressed form has the original times.
        if !builder.has_raised_time {
            body.compressed = compressed;
        } else if compressed.is_some() {
            aklight_compression::compress(&mut body);
        }
        Some(Self {
            body,
            sequenced,
            has_messages,
            streams_version,
            is_command: false,
            is_fence: false,
            waiters,
        })
    }

    /// Filters a batch that may hold the records of several callers. Each caller for which `predicate` returns false
    /// gets an error, and that caller's records are removed, as are those that would overtake them. Returns `None` if
    /// no caller is left.
    pub(super) fn retain(
        mut self,
        predicate: impl Fn(&BatchWaiter) -> bool,
        error: impl Fn(&BatchWaiter) -> ProduceError,
    ) -> Option<Self> {
        let keeps_all = self
            .waiters
            .iter()
            .all(|waiter| predicate(waiter) && waiter.order_error().is_none());
        if keeps_all {
            return Some(self);
        }

        let mut retained = Vec::new();
        for mut waiter in std::mem::take(&mut self.waiters) {
            let error = if predicate(&waiter) {
                waiter.order_error()
            } else {
                Some(error(&waiter))
            };
            match error {
                Some(error) => waiter.notify(Err(error)),
                None => retained.push(waiter),
            }
        }
        if retained.is_empty() {
            return None;
        }

        let mut builder = MergeBuilder::default();
        let mut waiters = Vec::with_capacity(retained.len());
        for waiter in retained {
            let first = builder.body.records();
            let records = checked_records(&self.body)
                .skip(waiter.first as usize)
                .take(waiter.records as usize);
            for record in records {
                builder.push(record);
            }
            waiters.push(BatchWaiter { first, ..waiter });
        }

        Some(Self {
            body: aklight_compression::compress_like(builder.body.finish(), &self.body),
            sequenced: builder.sequenced,
            waiters,
            ..self
        })
    }

    /// Sends every waiter the offsets of its records.
    pub(super) fn complete(mut self, result: &AppendResult) {
        for waiter in &mut self.waiters {
            // The leader on another broker may have returned fewer results than the batch has records.
            let part = result.slice(waiter.first, waiter.records);
            let missing =
                || ProduceError::Unknown("the leader's response is incomplete".to_owned());
            waiter.notify(part.ok_or_else(missing));
        }
    }

    /// Fails every waiter with `error`: the records were not stored, or their outcome is unknown.
    pub(super) fn fail(mut self, error: &ProduceError) {
        for waiter in &mut self.waiters {
            waiter.notify(Err(error.clone()));
        }
    }

    /// Fails the waiters whose deadline has passed. Their records stay in the batch and may still be stored.
    pub(super) fn expire_waiters(&mut self, now: Instant, error: &ProduceError) {
        for waiter in &mut self.waiters {
            if waiter.deadline <= now {
                waiter.notify(Err(error.clone()));
            }
        }
    }
}

/// Returns the records of a body that this broker has encoded itself, or has checked on arrival.
pub(super) fn checked_records(body: &RecordBatch) -> impl Iterator<Item = RawRecord<'_, &[u8]>> {
    let mut records = body.raw_records();
    std::iter::from_fn(move || records.next(Some))
        .map(|record| record.expect("a body that was checked decodes"))
}

impl BatchWaiter {
    /// Whether the leader itself wrote the records, for example state changes of its queues.
    pub(super) const fn is_from_leader(&self) -> bool {
        self.permit.is_none()
    }

    /// Returns the error for these records, if earlier ones have failed. Another broker gets them back, because only it
    /// knows which of them come from the same producer.
    fn order_error(&self) -> Option<ProduceError> {
        let error = self.order.as_ref()?.0.get()?;
        if self.from.is_some() {
            Some(ProduceError::NotLeader)
        } else {
            Some(error.clone())
        }
    }

    fn notify(&mut self, result: Result<AppendResult, ProduceError>) {
        if let (Some(order), Err(error)) = (&self.order, &result) {
            order.set(error);
        }
        if let Some(reply) = self.reply.take() {
            // A connection that is closed needs no response. Its records are processed regardless.
            let _ = reply.send(result);
        }
    }
}

/// Merges records into one batch body. Raises timestamps where necessary, so that they strictly increase.
#[derive(Default)]
struct MergeBuilder {
    body: RecordBatchBuilder,
    sequenced: u32,
    last_us: Option<u64>,
    has_raised_time: bool,
}

impl MergeBuilder {
    fn push(&mut self, record: RawRecord<'_, &[u8]>) {
        let after = self.last_us.map_or(0, |last| last.saturating_add(1));
        let time_us = record.time_us.max(after);
        self.has_raised_time |= time_us != record.time_us;
        self.last_us = Some(time_us);
        if record.sequence.is_some() {
            self.sequenced += 1;
        }
        self.body.push_raw(&RawRecord { time_us, ..record });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use aklight_common::Offset;
    use aklight_common::record::ProducerSequence;
    use tokio::sync::Semaphore;

    use super::*;

    fn batch(
        payloads: &[&str],
        time_us: u64,
        deadline: Instant,
    ) -> (PendingBatch, ResponseReceiver) {
        let mut builder = MergeBuilder::default();
        for payload in payloads {
            let sequence = payload.parse().ok().map(|sequence| ProducerSequence {
                producer: "p",
                sequence,
            });
            builder.push(RawRecord {
                attributes: Default::default(),
                time_us,
                topic: b"t",
                key: b"",
                payload: payload.as_bytes(),
                sequence,
            });
        }

        let permit = Arc::new(Semaphore::new(1))
            .try_acquire_owned()
            .expect("a permit");
        let (mut batch, receiver) =
            PendingBatch::new(builder.body.finish(), builder.sequenced, permit);
        batch.waiters[0].deadline = deadline;
        (batch, receiver)
    }

    fn payloads(batch: &PendingBatch) -> Vec<String> {
        checked_records(&batch.body)
            .map(|r| String::from_utf8_lossy(r.payload).into_owned())
            .collect()
    }

    #[test]
    fn merging_keeps_order_increases_timestamps_and_gives_each_waiter_its_offsets() {
        let now = Instant::now();
        let (first, mut first_receiver) = batch(&["a", "1"], 100, now);
        let (second, mut second_receiver) = batch(&["b", "2", "c"], 50, now);
        let merged = PendingBatch::merge(vec![first, second]).expect("joined");
        assert_eq!(
            (payloads(&merged).concat(), merged.sequenced),
            ("a1b2c".to_owned(), 2)
        );

        let times: Vec<_> = checked_records(&merged.body)
            .map(|record| record.time_us)
            .collect();
        assert_eq!(times, [100, 101, 102, 103, 104]);

        merged.complete(&AppendResult::Contiguous(Offset(10)));
        assert_eq!(
            first_receiver.try_recv(),
            Ok(Ok(AppendResult::Contiguous(Offset(10))))
        );
        assert_eq!(
            second_receiver.try_recv(),
            Ok(Ok(AppendResult::Contiguous(Offset(12))))
        );
    }

    #[test]
    fn the_records_of_rejected_waiters_are_removed() {
        let now = Instant::now();
        let late = now + Duration::from_secs(1);
        let (parts, mut receiver): (Vec<_>, Vec<_>) = [
            batch(&["a", "1"], 1, now),
            batch(&["2"], 1, late),
            batch(&["c"], 1, now),
        ]
        .into_iter()
        .unzip();
        let merged = PendingBatch::merge(parts).expect("joined");
        let remaining = merged.retain(|waiter| waiter.deadline > now, |_| ProduceError::NotLeader);
        let remaining = remaining.expect("one is left");
        assert_eq!(
            (payloads(&remaining).concat(), remaining.sequenced),
            ("2".to_owned(), 1)
        );
        assert_eq!(receiver[0].try_recv(), Ok(Err(ProduceError::NotLeader)));
        assert_eq!(receiver[2].try_recv(), Ok(Err(ProduceError::NotLeader)));

        remaining.complete(&AppendResult::Contiguous(Offset(4)));
        assert_eq!(
            receiver[1].try_recv(),
            Ok(Ok(AppendResult::Contiguous(Offset(4))))
        );
    }

    #[test]
    fn an_expired_waiter_is_notified_once() {
        let now = Instant::now();
        let (mut batch, mut receiver) = batch(&["a"], 1, now);
        batch.expire_waiters(now, &ProduceError::Unknown("late".to_owned()));
        assert!(batch.all_waiters_notified() && batch.deadline().is_none());
        batch.complete(&AppendResult::Contiguous(Offset(4)));
        assert_eq!(
            receiver.try_recv(),
            Ok(Err(ProduceError::Unknown("late".to_owned())))
        );
    }
}
