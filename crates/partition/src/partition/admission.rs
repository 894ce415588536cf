//! Decides whether the leader of a partition accepts records: their topics must still belong to the partition,
//! their transactions must not have ended, and a stream that never deletes records must be within its quota.
//!
//! The broker that receives records routes them by its own version of the table of streams. If that version is older
//! than the partition's last fence, the leader checks the routing again (see `crate::streams`).

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use aklight_common::PartitionId;
use aklight_common::record::Record;
use tokio::sync::watch;

use super::append_result::ProduceError;
use super::pending_batch::{BatchWaiter, PendingBatch, checked_records};
use super::retained::{RETAIN_HEADER, RetainedRecords};
use super::sequences::{ProducerSequences, SequenceStatus};
use super::transactions::{PartitionTransactions, TransactionMarker};
use crate::streams::StreamTable;

/// The conditions under which a partition accepts records.
pub(crate) struct AdmissionControl {
    partition: PartitionId,
    pub(super) streams: watch::Receiver<Arc<StreamTable>>,
    /// The highest version of the table of streams that an applied fence names.
    pub(super) fence_version: AtomicU64,
    /// How many more bytes the partition accepts in any case. Retention renews it every second.
    quota_bytes: AtomicI64,
    /// How many more bytes of tombstones it accepts beyond that, because they are the way to shrink a compacted stream.
    tombstone_quota_bytes: AtomicI64,
    /// How many more bytes all partitions together accept beyond their own quotas.
    shared_quota_bytes: Arc<AtomicI64>,
}

impl AdmissionControl {
    pub(super) fn new(
        partition: PartitionId,
        streams: watch::Receiver<Arc<StreamTable>>,
        shared_quota_bytes: Arc<AtomicI64>,
    ) -> Self {
        Self {
            partition,
            streams,
            shared_quota_bytes,
            fence_version: 0.into(),
            quota_bytes: i64::MAX.into(),
            tombstone_quota_bytes: 0.into(),
        }
    }

    pub(super) fn set_quota(&self, bytes: u64) {
        self.quota_bytes
            .store(i64::try_from(bytes).unwrap_or(i64::MAX), Ordering::Relaxed);
    }

    pub(super) fn set_tombstone_quota(&self, bytes: u64) {
        self.tombstone_quota_bytes
            .store(i64::try_from(bytes).unwrap_or(i64::MAX), Ordering::Relaxed);
    }

    pub(super) fn is_over_quota(&self) -> bool {
        self.quota_bytes.load(Ordering::Relaxed) <= 0
            && self.shared_quota_bytes.load(Ordering::Relaxed) <= 0
    }

    /// Fails the waiters whose records are not accepted, and returns the rest of the batch.
    #[inline]
    pub(super) fn admit(
        &self,
        batch: PendingBatch,
        sequences: &ProducerSequences,
        transactions: &PartitionTransactions,
        retained: &RetainedRecords,
    ) -> Option<PendingBatch> {
        let is_stale = {
            let streams = self.streams.borrow();
            // A fence applies to the batches that are proposed after it, even before it is committed.
            if batch.is_fence {
                self.fence_version
                    .fetch_max(streams.version(), Ordering::AcqRel);
            }
            batch.streams_version < self.fence_version.load(Ordering::Acquire)
                || (batch.streams_version < streams.version() && streams.is_deleted(self.partition))
        };
        let batch = if is_stale {
            self.check_routing(batch, sequences)?
        } else {
            batch
        };

        // Every record of a transaction has a sequence number.
        let batch = if batch.sequenced > 0
            && let Some(marker) = transactions.newest_marker()
        {
            refuse_ended_transactions(batch, &marker)?
        } else {
            batch
        };

        // The batch counts without compression, because it is built again if it has a duplicate.
        let take = |quota: &AtomicI64| quota.fetch_sub(batch.len() as i64, Ordering::Relaxed) > 0;
        if take(&self.quota_bytes) || take(&self.shared_quota_bytes) || batch.is_command {
            return Some(batch);
        }
        self.refuse_over_quota(batch, transactions, retained)
    }

    /// Accepts only the leader's own records, tombstones, and records that clear a retained record.
    #[cold]
    fn refuse_over_quota(
        &self,
        batch: PendingBatch,
        transactions: &PartitionTransactions,
        retained: &RetainedRecords,
    ) -> Option<PendingBatch> {
        let clears = |record: Record<'_>| {
            record.payload.is_empty()
                && record.attributes.header(RETAIN_HEADER).is_some()
                && retained
                    .get(record.topic)
                    .is_some_and(|entry| !entry.is_cleared)
        };
        let is_tombstone = |record: Record<'_>| {
            let bytes = aklight_queue::size(&record).into();
            record.attributes.has_null_payload()
                && self
                    .tombstone_quota_bytes
                    .fetch_sub(bytes, Ordering::Relaxed)
                    > 0
        };
        let is_accepted = |record| clears(record) || is_tombstone(record);
        let accepted: Vec<_> = batch
            .body
            .records()
            .map(|record| record.is_ok_and(is_accepted))
            .collect();

        let text = if transactions.first_unstable().is_some() {
            format!(
                "partition {} has used up its share of the disk, and its records cannot be deleted or uploaded from an \
                 open transaction on: `aklight transactions list` shows it",
                self.partition
            )
        } else {
            format!(
                "the stream of partition {} never deletes records to free space, and has used up its share of the \
                 disk: if it uses an object store, check that the uploads work; otherwise delete records or streams, \
                 set a retention, or give the brokers larger disks",
                self.partition
            )
        };
        batch.retain(
            |waiter| waiter.is_from_leader() || accepts_all(&accepted, waiter),
            |_| ProduceError::DiskFull(text.clone()),
        )
    }

    #[cold]
    fn check_routing(
        &self,
        batch: PendingBatch,
        sequences: &ProducerSequences,
    ) -> Option<PendingBatch> {
        let streams = self.streams.borrow().clone();
        let is_current = streams.version() >= self.fence_version.load(Ordering::Acquire);
        // With more partitions, a key belongs to another one.
        let stream = streams.for_partition(self.partition).filter(|stream| {
            is_current
                && stream
                    .ranges
                    .iter()
                    .all(|range| range.version <= batch.streams_version)
        });

        let is_routed_here = |record: Record<'_>| {
            stream.is_some_and(|stream| streams.for_topic(record.topic).id == stream.id)
        };
        // A repeated record only gets the offset of the original.
        let is_repeated = |record: Record<'_>| {
            record.sequence.is_some_and(|id| {
                let status = sequences.read(|table| table.lookup(id.producer, id.sequence));
                status != SequenceStatus::New
            })
        };
        let is_accepted = |record| is_routed_here(record) || is_repeated(record);
        let accepted: Vec<_> = batch
            .body
            .records()
            .map(|record| record.is_ok_and(is_accepted))
            .collect();

        let reason = "a stream was created, changed or deleted while the records were sent";
        batch.retain(
            |waiter| accepts_all(&accepted, waiter),
            |_| ProduceError::NotStored(reason.to_owned()),
        )
    }
}

/// Refuses the late records of transactions. They would otherwise stay undecided, or be committed with another
/// transaction.
fn refuse_ended_transactions(
    batch: PendingBatch,
    marker: &TransactionMarker,
) -> Option<PendingBatch> {
    let accepted: Vec<_> = checked_records(&batch.body)
        .map(|record| {
            record
                .attributes
                .branch()
                .is_none_or(|branch| !marker.has_ended(branch))
        })
        .collect();
    batch.retain(
        |waiter| accepts_all(&accepted, waiter),
        |_| ProduceError::NotStored("the transaction has ended".to_owned()),
    )
}

/// Whether `accepted`, which has an item for each record of a batch, is true for all records of a waiter.
fn accepts_all(accepted: &[bool], waiter: &BatchWaiter) -> bool {
    accepted
        .iter()
        .skip(waiter.first as usize)
        .take(waiter.records as usize)
        .all(|is_accepted| *is_accepted)
}
