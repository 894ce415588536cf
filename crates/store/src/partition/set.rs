//! The partitions that are open on this broker, and the table of streams that they belong to.
//!
//! The set follows the table with a short delay (`node/streams.rs`). So a partition of the table may not be open yet,
//! and a partition of a deleted stream may still be open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use aklight_common::partitioner::Partitioner;
use aklight_common::queue::QueueName;
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern};
use aklight_protocol::api::RetentionSetting;
use tokio::sync::watch;

use super::Partition;
use super::retained::RetainedEntry;
use crate::error::StoreError;
use crate::replication::RaftGroup;
use crate::streams::{Stream, StreamDefaults, StreamTable};

/// The maximum size of all retained records, in bytes. On a small disk, retention sets a lower limit.
const RETAINED_BYTES_MAX: u64 = 1 << 30;

/// The open partitions at one moment, in the order of their ids.
pub type PartitionList = Arc<Vec<Arc<Partition>>>;

/// All partitions of the broker.
pub struct Partitions {
    /// The partitions of the stream `default`, which never change. A partition's id is its index.
    pub default: Vec<Arc<Partition>>,
    /// Assigns records to the partitions of the stream `default`.
    pub partitioner: Partitioner,
    /// Changes whenever a high watermark, the table of streams or the set of open partitions changes.
    pub commits: Arc<watch::Sender<u64>>,
    /// The Raft group that replicates the table of streams.
    pub metadata_group: RaftGroup,
    /// The defaults that this broker's flags give.
    pub configured_defaults: StreamDefaults,
    stored_retention: watch::Receiver<RetentionSetting>,
    /// How many more bytes the streams without limits may write, together, beyond the quotas of their partitions.
    pub shared_quota_bytes: Arc<AtomicI64>,
    open: watch::Sender<PartitionList>,
    streams: watch::Receiver<Arc<StreamTable>>,
    retained_bytes_max: AtomicU64,
}

/// Looks up a partition in a list that is ordered by id.
pub fn find_in(partitions: &[Arc<Partition>], id: PartitionId) -> Option<&Arc<Partition>> {
    let search = || partitions.get(partitions.binary_search_by_key(&id, |it| it.id).ok()?);
    partitions.get(id.0 as usize).filter(|partition| partition.id == id).or_else(search)
}

impl Partitions {
    /// Creates the set. `open` is ordered by id, and has at least the partitions of the stream `default`.
    pub fn new(
        open: Vec<Arc<Partition>>,
        streams: watch::Receiver<Arc<StreamTable>>,
        commits: Arc<watch::Sender<u64>>,
        metadata_group: RaftGroup,
        (configured_defaults, stored_retention): (
            StreamDefaults,
            watch::Receiver<RetentionSetting>,
        ),
        shared_quota_bytes: Arc<AtomicI64>,
    ) -> Self {
        let count = streams.borrow().default_stream().partition_count();
        Self {
            default: open[..count as usize].to_vec(),
            partitioner: Partitioner::new(count),
            commits,
            metadata_group,
            configured_defaults,
            stored_retention,
            shared_quota_bytes,
            open: watch::channel(Arc::new(open)).0,
            streams,
            retained_bytes_max: RETAINED_BYTES_MAX.into(),
        }
    }

    /// Returns the limits that replace the flags of this broker.
    pub fn stored_retention(&self) -> RetentionSetting {
        *self.stored_retention.borrow()
    }

    /// Returns the defaults of streams that are in force.
    pub fn stream_defaults(&self) -> StreamDefaults {
        let (mut defaults, stored) = (self.configured_defaults, self.stored_retention());
        let retention = &mut defaults.retention;
        retention.age_us = stored.log_ms.map(|ms| ms.saturating_mul(1000)).or(retention.age_us);
        retention.bytes = stored.log_bytes.or(retention.bytes);
        defaults
    }

    pub fn streams(&self) -> Arc<StreamTable> {
        self.streams.borrow().clone()
    }

    pub fn watch_streams(&self) -> watch::Receiver<Arc<StreamTable>> {
        self.streams.clone()
    }

    pub fn is_default(&self, id: PartitionId) -> bool {
        (id.0 as usize) < self.default.len()
    }

    pub fn all(&self) -> PartitionList {
        self.open.borrow().clone()
    }

    /// Returns the open partitions among `ids`.
    pub fn select(&self, ids: impl IntoIterator<Item = PartitionId>) -> Vec<Arc<Partition>> {
        let open = self.all();
        ids.into_iter().filter_map(|id| find_in(&open, id).cloned()).collect()
    }

    /// Returns the open partitions that may hold records for one of the patterns.
    pub fn covering(&self, patterns: &[Pattern]) -> Vec<Arc<Partition>> {
        self.select(self.streams().covering(patterns))
    }

    pub fn get(&self, id: PartitionId) -> Option<Arc<Partition>> {
        find_in(&self.open.borrow(), id).cloned()
    }

    /// Returns the partition with this id.
    ///
    /// # Errors
    /// `NoPartition` if there is none, and `Unavailable` if this broker has not opened it yet.
    pub fn find(&self, id: PartitionId) -> Result<Arc<Partition>, StoreError> {
        self.get(id).ok_or_else(|| {
            let streams = self.streams();
            if streams.for_partition(id).is_some() {
                return StoreError::Unavailable(format!("partition {id} is being created: try again"));
            }
            StoreError::NoPartition(match streams.is_deleted(id) {
                true => format!("there is no partition {id}: its stream was deleted"),
                false => format!(
                    "there is no partition {id}: the stream default has {}, counted from 0, and `aklight stream list` shows the others",
                    self.default.len()
                ),
            })
        })
    }

    /// Waits until each of these partitions of the table is open or deleted.
    pub async fn wait_until_open(&self, ids: &[PartitionId]) {
        let mut commits = self.commits.subscribe();
        let is_missing =
            |id: &PartitionId| self.get(*id).is_none() && !self.streams().is_deleted(*id);
        // The sender is a field of `self`, so the wait cannot fail.
        while ids.iter().any(is_missing) && commits.changed().await.is_ok() {}
    }

    /// Waits until a partition is open and all its fences are known. Returns `None` if its stream was deleted.
    pub async fn wait_until_writable(&self, id: PartitionId) -> Option<Arc<Partition>> {
        let is_fenced =
            |streams: &Arc<StreamTable>| streams.range_of(id).is_none_or(|it| it.is_fenced());
        self.streams.clone().wait_for(is_fenced).await.ok()?;
        self.wait_until_open(&[id]).await;
        self.get(id)
    }

    pub fn insert(&self, partition: Arc<Partition>) {
        self.open.send_modify(|open| {
            let index = open.partition_point(|other| other.id < partition.id);
            Arc::make_mut(open).insert(index, partition);
        });
        self.notify_readers();
    }

    pub fn remove(&self, id: PartitionId) {
        self.open.send_modify(|open| Arc::make_mut(open).retain(|partition| partition.id != id));
    }

    pub fn notify_readers(&self) {
        self.commits.send_modify(|commits| *commits += 1);
    }

    /// Returns the partition that holds a queue.
    pub fn for_queue(&self, name: &str) -> &Arc<Partition> {
        &self.default[QueueName::partition_of(name, self.partitioner.partitions()).0 as usize]
    }

    /// Returns a position for each of `partitions`. A position of 0 is left out, except in the stream `default`.
    pub fn positions(
        &self,
        partitions: &[Arc<Partition>],
        offset: impl Fn(&Partition) -> Offset,
    ) -> PartitionOffsets {
        let positions = partitions.iter().map(|partition| (partition.id, offset(partition)));
        positions.filter(|(id, offset)| offset.0 > 0 || self.is_default(*id)).collect()
    }

    /// Returns the high watermarks of all partitions.
    pub fn ends(&self) -> PartitionOffsets {
        self.positions(&self.all(), Partition::end)
    }

    /// Returns the partitions that may hold records of a topic of `stream`: its own, and those that it has fenced.
    pub fn related(&self, stream: &Stream) -> Vec<Arc<Partition>> {
        let fenced =
            stream.ranges.iter().flat_map(|range| range.fences.keys().copied().map(PartitionId));
        let mut ids: Vec<_> = fenced.chain(stream.partitions()).collect();
        ids.sort_unstable();
        ids.dedup();
        self.select(ids)
    }

    /// Returns the open partitions that may hold records of one of these topics, in the order of their ids.
    pub fn for_topics(&self, topics: &[&str]) -> Vec<Arc<Partition>> {
        let (table, mut streams) = (self.streams(), BTreeMap::new());
        streams.extend(topics.iter().map(|topic| table.for_topic(topic)).map(|it| (it.id, it)));
        let mut partitions: Vec<_> = streams.values().flat_map(|it| self.related(it)).collect();
        partitions.sort_unstable_by_key(|it| it.id);
        partitions.dedup_by_key(|it| it.id);
        partitions
    }

    /// Sets the share of the disk that retained records may take, in bytes.
    pub fn set_retained_bytes_max(&self, bytes: u64) {
        self.retained_bytes_max.store(bytes.min(RETAINED_BYTES_MAX), Ordering::Relaxed);
    }

    /// Returns the quota for retained records and how much of it is left, in bytes.
    pub fn retained_quota(&self) -> (u64, u64) {
        let quota = self.retained_bytes_max.load(Ordering::Relaxed);
        let used: u64 = self.all().iter().map(|partition| partition.retained().bytes()).sum();
        (quota, quota.saturating_sub(used))
    }
}

/// Returns the newest of the entries that `partitions` have for a topic, and its partition.
pub fn newest_retained(
    partitions: &[Arc<Partition>],
    topic: &str,
) -> Option<(PartitionId, RetainedEntry)> {
    let entries = partitions.iter().filter_map(|it| Some((it.id, it.retained().get(topic)?)));
    entries.max_by_key(|(id, entry)| (entry.time_us, *id))
}
