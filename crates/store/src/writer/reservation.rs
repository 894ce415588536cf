//! Checks a record against the limits of its partition and the quotas of its account, and counts it towards them.

use aklight_common::PartitionId;
use aklight_common::limits::RECORD_BYTES_MAX;
use aklight_common::record::Record;
use aklight_partition::StoreError;
use aklight_partition::partition::newest_retained;
use aklight_partition::partition::retained::{RETAIN_HEADER, retained_bytes};
use aklight_queue::size;

use super::{BatchWriter, OpenBatch};
use crate::quotas;

impl BatchWriter {
    pub(super) fn begin_batch(&mut self, index: usize) -> Result<(), StoreError> {
        let batch = &mut self.batches[index];
        let partitions = &self.store.partitions;
        let is_default = partitions.is_default(batch.partition);
        let partition = partitions.local(batch.partition);
        let principal = self
            .principal
            .as_ref()
            .filter(|it| it.quota_account().is_some());
        if let Some((principal, partition)) =
            principal.zip(partition.as_ref()).filter(|_| is_default)
        {
            self.store
                .write_quotas
                .check_stored_bytes(principal, partition)?;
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

        let has_many_topics = partition.is_some_and(|it| {
            it.topics.is_full()
                || principal.is_some() && it.topics.total() >= quotas::COUNTED_TOPICS_MIN
        });
        batch.new_topics = has_many_topics.then(Default::default);
        Ok(())
    }

    /// Refuses a new topic if the partition has reached its limit, or the account its quota.
    #[cold]
    pub(super) fn check_new_topic(&mut self, index: usize, topic: &str) -> Result<(), StoreError> {
        let OpenBatch {
            partition: id,
            new_topics: Some(new_topics),
            ..
        } = &mut self.batches[index]
        else {
            return Ok(());
        };
        let partition = self.store.partitions.local(*id);
        let Some(partition) =
            partition.filter(|it| !it.topics.contains(topic) && !new_topics.contains(topic))
        else {
            return Ok(());
        };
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

    /// Reserves the new series of a record, and refuses samples that the history cannot take. An alert is never refused.
    #[inline(never)]
    pub(super) fn check_series(
        &self,
        partition: PartitionId,
        record: &Record<'_>,
    ) -> Result<(), StoreError> {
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
    pub(super) fn check_size_and_headers(&mut self, record: &Record<'_>) -> Result<(), StoreError> {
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
            .get_or_insert_with(|| partitions.retained_quota().1);
        if let Some(principal) = self.principal.as_ref().filter(|_| self.has_account) {
            let limit = partitions.retained_quota().0;
            let now_ms = self.store.timestamps.monotonic_ms();
            let usage = (limit.saturating_sub(*left), limit);
            self.store
                .write_quotas
                .add_retained(principal, record, usage, now_ms, stored_bytes)?;
        }

        *left = left.checked_sub(added).ok_or_else(|| {
            StoreError::Refused(format!(
                "retained messages have used up their quota of {} MiB: clear some with an empty retained message, or publish without the retain flag",
                partitions.retained_quota().0 >> 20
            ))
        })?;
        Ok(())
    }
}
