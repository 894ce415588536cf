//! Checks a record against the limits of its partition and the quotas of its account, and counts it towards them.

use aklight_common::PartitionId;
use aklight_common::limits::RECORD_BYTES_MAX;
use aklight_common::record::Record;
use aklight_partition::StoreError;
use aklight_partition::partition::newest_retained;
use aklight_partition::partition::retained::{RETAIN_HEADER, retained_bytes};
use aklight_partition::partition::series::{is_sample_topic, may_have_samples};
use aklight_queue::size;

use super::{BatchWriter, OpenBatch};
use crate::quotas;

/// The place of a record that has passed all checks.
#[derive(Clone, Copy)]
pub(super) struct Reservation {
    /// The index of its partition's batch.
    pub(super) batch_index: usize,
    /// Whether the record may have samples for the series store.
    pub(super) has_samples: bool,
}

impl BatchWriter {
    /// Checks all limits that apply to a record. Quick tests skip the checks that it does not need.
    #[inline(always)]
    pub(super) fn reserve_capacity(
        &mut self,
        partition: PartitionId,
        record: &Record<'_>,
    ) -> Result<Reservation, StoreError> {
        if !record.attributes.is_none()
            || record.key.len() + record.payload.len() > RECORD_BYTES_MAX
        {
            self.check_size_and_headers(record)?;
        }

        let has_samples =
            may_have_samples(record.payload) && is_sample_topic(record.topic.as_bytes());
        let batch_index = self.batch_index(partition);
        if self.batches[batch_index].body.is_empty() {
            self.begin_batch(batch_index)?;
        }
        if self.batches[batch_index].new_topics.is_some() {
            self.check_new_topic(batch_index, record.topic)?;
        }

        // This check is the last, because it keeps a reservation.
        if has_samples {
            self.check_series(partition, record)?;
        }
        Ok(Reservation {
            batch_index,
            has_samples,
        })
    }

    /// Checks the account's rate of writes before the first record of a batch, and allocates the batch.
    fn begin_batch(&mut self, index: usize) -> Result<(), StoreError> {
        let batch = &mut self.batches[index];
        let partitions = &self.store.partitions;
        let is_default = partitions.is_default(batch.partition);
        let partition = partitions.local(batch.partition);
        let principal = self
            .principal
            .as_ref()
            .filter(|principal| principal.quota_account().is_some());
        if let Some(principal) = principal
            && let Some(partition) = &partition
            && quotas::limits_bytes(&self.router.streams, partition.id)
        {
            let bytes_max = if is_default {
                partition.queues.retention_bytes()
            } else {
                let stream = self.router.streams.for_partition(partition.id);
                let policy = stream.map(|stream| stream.policy(&partitions.stream_defaults()));
                policy
                    .and_then(|policy| policy.retention.bytes)
                    .unwrap_or(u64::MAX)
            };
            self.store
                .write_quotas
                .check_stored_bytes(principal, partition, bytes_max)?;
        }

        // A client that sent many records to a partition usually continues to do so. The size of the new batch is
        // therefore estimated from the size of the partition's previous batch.
        let share = if is_default {
            self.expected_bytes / partitions.default.len()
        } else {
            0
        };
        let size_hint = batch.size_hint.min(self.expected_bytes).max(share);
        batch.body.reserve(size_hint + size_hint / 8);

        let has_many_topics = partition.is_some_and(|partition| {
            partition.topics.is_full()
                || principal.is_some() && partition.topics.total() >= quotas::COUNTED_TOPICS_MIN
        });
        batch.new_topics = has_many_topics.then(Default::default);
        Ok(())
    }

    /// Refuses a new topic if the partition has reached its limit, or the account its quota.
    #[cold]
    fn check_new_topic(&mut self, index: usize, topic: &str) -> Result<(), StoreError> {
        let OpenBatch {
            partition: id,
            new_topics: Some(new_topics),
            ..
        } = &mut self.batches[index]
        else {
            return Ok(());
        };
        let Some(partition) = self.store.partitions.local(*id) else {
            return Ok(());
        };
        if partition.topics.contains(topic) || new_topics.contains(topic) {
            return Ok(());
        }

        if partition.topics.is_full() {
            return Err(StoreError::Refused(format!(
                "partition {id} has reached its limit of {} topics: use an existing topic until retention has deleted some",
                partition.topics.total()
            )));
        }

        if let Some(principal) = &self.principal {
            self.store
                .write_quotas
                .add_topic(principal, &partition, new_topics.len())?;
        }
        new_topics.insert(topic.to_owned());
        Ok(())
    }

    /// Reserves the new series of a record, and refuses samples that the history cannot take. An alert is never
    /// refused.
    #[inline(never)]
    fn check_series(&self, partition: PartitionId, record: &Record<'_>) -> Result<(), StoreError> {
        let Self {
            store,
            principal: Some(principal),
            is_series_checked: false,
            ..
        } = self
        else {
            return Ok(());
        };
        if record.topic.starts_with("alerts/") {
            return Ok(());
        }

        let record = Record {
            time_us: store.timestamps.now_us(),
            ..*record
        };
        store
            .series_limiter
            .admit_record(principal, &record, &store.partitions, partition)
    }

    /// Refuses a record that is too large for a batch, because storing it would stop the partition. Also checks the
    /// quota of a retained record.
    #[inline(never)]
    fn check_size_and_headers(&mut self, record: &Record<'_>) -> Result<(), StoreError> {
        if size(record) as usize > RECORD_BYTES_MAX {
            return Err(StoreError::Invalid(format!(
                "a record must have at most {RECORD_BYTES_MAX} bytes"
            )));
        }
        if record.attributes.header(RETAIN_HEADER).is_some() {
            self.check_retained_quota(record)
        } else {
            Ok(())
        }
    }

    /// Refuses a retained record that would exceed the quota. Clearing one, or replacing it by one that is not larger,
    /// always works. The local replicas decide, so the quota can be exceeded by the records that are being written.
    fn check_retained_quota(&mut self, record: &Record<'_>) -> Result<(), StoreError> {
        let partitions = &self.store.partitions;
        let stored_bytes = |topic: &str| {
            let related = partitions.related(self.router.streams.for_topic(topic));
            newest_retained(&related, topic).map_or(0, |(_, entry)| entry.bytes)
        };
        let added = retained_bytes(record).saturating_sub(stored_bytes(record.topic));
        let left = self
            .retained_bytes_left
            .get_or_insert_with(|| partitions.retained_quota().bytes_left);
        if self.has_account
            && let Some(principal) = &self.principal
        {
            let limit = partitions.retained_quota().bytes_max;
            let now_ms = self.store.timestamps.monotonic_ms();
            let used = limit.saturating_sub(*left);
            self.store.write_quotas.add_retained(
                principal,
                record,
                used,
                limit,
                now_ms,
                stored_bytes,
            )?;
        }

        *left = left.checked_sub(added).ok_or_else(|| {
            StoreError::Refused(format!(
                "retained messages have used up their quota of {} MiB: clear some with an empty retained message, or publish without the retain flag",
                partitions.retained_quota().bytes_max >> 20
            ))
        })?;
        Ok(())
    }
}
