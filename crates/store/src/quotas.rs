//! Counts what each account has added to the log, for its quotas (`aklight_auth::SharedResource`).
//!
//! The log does not say which account wrote a record. So each broker counts what it accepted itself, in memory. After a
//! restart or at another broker, an account can again take two thirds of what is free, which still leaves a third.

use aklight_auth::{Principal, SharedResource};
use aklight_common::PartitionId;
use aklight_common::quota::QuotaUsage;
use aklight_common::record::Record;
use aklight_partition::StoreError;
use aklight_partition::partition::retained::retained_bytes;
use aklight_partition::partition::topics::TOPICS_MAX;
use aklight_partition::partition::{PRODUCE_TIMEOUT, Partition};
use aklight_partition::streams::StreamTable;
use aklight_queue::{CHECKPOINT_BYTES_MAX, DEDUP_BYTES, QUEUES_MAX, Queue};
use foldhash::HashMap;
use parking_lot::Mutex;

/// New topics are counted only in a partition that has this many, so that other writes need no lookup of their topic.
pub const COUNTED_TOPICS_MIN: usize = TOPICS_MAX / 16;

/// Recent writes are those of the current and the previous period of this length, in milliseconds. It is the lifetime
/// of a deduplication id.
const PERIOD_MS: u64 = aklight_common::queue::DEDUP_MS;

/// The minimum time between two recounts of an account's retained records, in milliseconds.
const RECOUNT_INTERVAL_MS: u64 = 1000;

/// Whether the bytes that accounts write to a partition count against their quotas, because they share it.
pub fn limits_bytes(streams: &StreamTable, partition: PartitionId) -> bool {
    streams
        .for_partition(partition)
        .is_some_and(|stream| stream.is_default() || stream.is_containers() || stream.is_logs())
}

/// The retained records that one account has written.
#[derive(Default)]
struct RetainedUsage {
    topics: HashMap<Box<str>, RetainedWrite>,
    bytes: u64,
    recounted_ms: u64,
}

/// The retained record of one topic.
struct RetainedWrite {
    bytes: u64,
    /// The monotonic time of the write in milliseconds.
    written_ms: u64,
}

impl RetainedUsage {
    fn set(&mut self, topic: &str, bytes: u64, now_ms: u64) {
        let replaced = if bytes == 0 {
            self.topics.remove(topic)
        } else {
            let write = RetainedWrite {
                bytes,
                written_ms: now_ms,
            };
            self.topics.insert(topic.into(), write)
        };
        self.bytes += bytes;
        self.bytes -= replaced.map_or(0, |write| write.bytes);
    }

    /// Stops counting what has expired, or what others have cleared. A recent write may not be stored yet, so it stays.
    fn recount(&mut self, now_ms: u64, stored_bytes: impl Fn(&str) -> u64) {
        if now_ms < self.recounted_ms + RECOUNT_INTERVAL_MS {
            return;
        }

        self.topics.retain(|topic, write| {
            if now_ms >= write.written_ms + PRODUCE_TIMEOUT.as_millis() as u64 {
                write.bytes = stored_bytes(topic).min(write.bytes);
            }
            write.bytes > 0
        });
        self.bytes = self.topics.values().map(|write| write.bytes).sum();
        self.recounted_ms = now_ms;
    }
}

/// What each account has written in the previous and the current period.
#[derive(Default)]
struct RecentAmounts {
    period: u64,
    amounts: HashMap<String, RecentAmount>,
}

#[derive(Default)]
struct RecentAmount {
    previous: u64,
    current: u64,
}

impl RecentAmount {
    fn total(&self) -> u64 {
        self.previous + self.current
    }
}

impl RecentAmounts {
    fn advance_and_get(&mut self, account: &str, now_ms: u64) -> &mut RecentAmount {
        let elapsed = (now_ms / PERIOD_MS).saturating_sub(self.period);
        if elapsed > 0 {
            self.period += elapsed;
            self.amounts.retain(|_, amount| {
                amount.previous = std::mem::take(&mut amount.current);
                elapsed == 1 && amount.previous > 0
            });
        }

        if !self.amounts.contains_key(account) {
            self.amounts
                .insert(account.to_owned(), RecentAmount::default());
        }
        self.amounts.get_mut(account).expect("it was inserted")
    }
}

#[derive(Default)]
struct PartitionUsage {
    /// The number of topics that each account has added.
    topics: HashMap<String, u64>,
    bytes: RecentAmounts,
    dedup_ids: RecentAmounts,
    /// The account that last created each queue, or sent to it.
    queue_senders: HashMap<String, String>,
}

/// The usage of the accounts that have a quota.
#[derive(Default)]
pub struct WriteQuotas {
    partitions: Mutex<HashMap<PartitionId, PartitionUsage>>,
    retained: Mutex<HashMap<String, RetainedUsage>>,
}

impl WriteQuotas {
    /// Counts a new topic. `pending` is the number of new topics in the account's batch.
    pub fn add_topic(
        &self,
        principal: &Principal,
        partition: &Partition,
        pending: usize,
    ) -> Result<(), StoreError> {
        let used = (partition.topics.total() + pending) as u64;
        let mut partitions = self.partitions.lock();
        let topics = &mut partitions.entry(partition.id).or_default().topics;
        let own = topics.entry(principal.name().to_owned()).or_default();
        // Retention deletes topics without regard to accounts, but none can hold more than all do.
        *own = used.min(*own);

        let usage = QuotaUsage {
            own: *own,
            used,
            limit: TOPICS_MAX as u64,
        };
        principal
            .check_quota(SharedResource::Topics, usage, 1)
            .map_err(StoreError::Refused)?;
        *own += 1;
        Ok(())
    }

    /// Counts a retained record. `used` and `limit` are those of all accounts, and `stored_bytes` returns the size of a
    /// topic's retained record.
    pub fn add_retained(
        &self,
        principal: &Principal,
        record: &Record<'_>,
        used: u64,
        limit: u64,
        now_ms: u64,
        stored_bytes: impl Fn(&str) -> u64,
    ) -> Result<(), StoreError> {
        let Some(account) = principal.quota_account() else {
            return Ok(());
        };
        let bytes = retained_bytes(record);
        let added = bytes.saturating_sub(stored_bytes(record.topic));
        let mut accounts = self.retained.lock();
        let own = accounts.entry(account.to_owned()).or_default();
        let usage = |own: &RetainedUsage| QuotaUsage {
            own: own.bytes,
            used,
            limit,
        };
        if added > usage(own).remaining() {
            own.recount(now_ms, stored_bytes);
        }

        principal
            .check_quota(SharedResource::RetainedBytes, usage(own), added)
            .map_err(StoreError::Refused)?;
        own.set(record.topic, bytes, now_ms);
        Ok(())
    }

    /// Counts a batch for a partition of the stream `default`.
    pub fn add_batch(&self, account: &str, partition: &Partition, bytes: usize, dedup_ids: u64) {
        let mut partitions = self.partitions.lock();
        let now_ms = partition.queues.now().monotonic_ms;
        let usage = partitions.entry(partition.id).or_default();
        usage.bytes.advance_and_get(account, now_ms).current += bytes as u64;
        if dedup_ids > 0 {
            usage.dedup_ids.advance_and_get(account, now_ms).current += dedup_ids;
        }
    }

    /// Refuses an account that writes so fast that retention would delete the records of others within minutes. An
    /// account that is alone in a partition of the stream `default` may write at any rate.
    pub fn check_stored_bytes(
        &self,
        principal: &Principal,
        partition: &Partition,
        bytes_max: u64,
    ) -> Result<(), StoreError> {
        let mut partitions = self.partitions.lock();
        let now_ms = partition.queues.now().monotonic_ms;
        let bytes = &mut partitions.entry(partition.id).or_default().bytes;
        let own = bytes.advance_and_get(principal.name(), now_ms).total();
        if bytes.amounts.len() == 1 {
            return Ok(());
        }

        let usage = QuotaUsage {
            own,
            used: own,
            limit: bytes_max,
        };
        principal
            .check_quota(SharedResource::StoredBytes, usage, 1)
            .map_err(StoreError::Busy)
    }

    /// Returns how many more bytes the account may send to a queue, which need not exist. `pending_bytes` were sent
    /// to it, but are not stored yet.
    ///
    /// # Errors
    /// `Busy` if the account has used one of its quotas for the queues of the partition.
    pub fn queue_bytes_left(
        &self,
        principal: &Principal,
        partition: &Partition,
        name: &str,
        pending_bytes: u64,
    ) -> Result<u64, StoreError> {
        let Some(account) = principal.quota_account() else {
            return Ok(u64::MAX);
        };
        let table = partition.queues.table();
        let now = partition.queues.now();
        let mut partitions = self.partitions.lock();
        let PartitionUsage {
            queue_senders,
            dedup_ids,
            ..
        } = partitions.entry(partition.id).or_default();
        if queue_senders.len() >= 2 * QUEUES_MAX {
            queue_senders.retain(|name, _| table.get(name).is_some());
        }

        if queue_senders
            .get(name)
            .is_none_or(|sender| sender != account)
        {
            queue_senders.insert(name.to_owned(), account.to_owned());
        }

        let is_own = |queue: &Queue| {
            queue_senders
                .get(queue.name().as_str())
                .is_some_and(|sender| sender == account)
        };
        let unused = |limit: u64| QuotaUsage {
            own: 0,
            used: 0,
            limit,
        };
        let mut queues = unused(QUEUES_MAX as u64);
        let mut bytes = unused(partition.queues.retention_bytes() / 2);
        let mut entries = unused(CHECKPOINT_BYTES_MAX as u64);
        for queue in table.iter() {
            let queue_bytes = queue.bytes();
            let checkpoint_bytes = queue.checkpoint_bytes() as u64;
            queues.used += 1;
            bytes.used += queue_bytes;
            entries.used += checkpoint_bytes;
            if is_own(queue) {
                queues.own += 1;
                bytes.own += queue_bytes;
                entries.own += checkpoint_bytes;
            }
        }

        bytes.used += pending_bytes;
        bytes.own += pending_bytes;
        let all_ids = table.dedup_count(now) as u64;
        let own_ids = all_ids.min(dedup_ids.advance_and_get(account, now.monotonic_ms).total());
        entries.used += all_ids * DEDUP_BYTES as u64;
        entries.own += own_ids * DEDUP_BYTES as u64;

        let check = |resource, usage, added| {
            principal
                .check_quota(resource, usage, added)
                .map_err(StoreError::Busy)
        };
        let new_queues = if table.get(name).is_some() { 0 } else { 1 };
        check(SharedResource::Queues, queues, new_queues)?;
        check(SharedResource::QueueEntries, entries, 1)?;
        check(SharedResource::QueueBytes, bytes, 1)?;
        Ok(bytes.remaining())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recount_frees_cleared_records_but_not_pending_ones() {
        let mut usage = RetainedUsage::default();
        for topic in ["kept", "cleared by another", "cleared"] {
            usage.set(topic, 100, 0);
        }
        usage.set("cleared", 0, 0);
        usage.set("pending", 7, 60_000);
        assert_eq!(usage.bytes, 207);
        usage.recount(60_001, |topic| if topic == "kept" { 100 } else { 0 });
        assert_eq!((usage.bytes, usage.topics.len()), (107, 2));
    }
}
