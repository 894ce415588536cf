//! The proxies of all partitions, the replicas that are open on this broker, and the table of streams that they belong
//! to.
//!
//! The set follows the table with a short delay (`node/streams.rs`). So a partition of the table may not be open yet,
//! and a partition of a deleted stream may still be open.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use aklight_common::partitioner::Partitioner;
use aklight_common::queue::QueueName;
use aklight_common::{Offset, PartitionId, PartitionOffsets, Pattern};
use aklight_protocol::api::{RetentionSetting, SeriesDeletion};
use aklight_raft::RaftGroup;
use parking_lot::RwLock;
use tokio::sync::watch;

use super::retained::RetainedEntry;
use super::{Partition, PartitionProxy, PartitionStateMachine, ProxyContext};
use crate::error::StoreError;
use crate::streams::{AssignedPartition, Stream, StreamDefaults, StreamTable};

/// The maximum size of all retained records, in bytes. On a small disk, retention sets a lower limit.
const RETAINED_BYTES_MAX: u64 = 1 << 30;

/// The open replicas at one moment, in the order of their ids.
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
    series_deletions: watch::Receiver<Arc<[SeriesDeletion]>>,
    /// How many more bytes the streams without limits may write, together, beyond the quotas of their partitions.
    pub shared_quota_bytes: Arc<AtomicI64>,
    context: Arc<ProxyContext>,
    open: watch::Sender<PartitionList>,
    proxies: RwLock<Arc<Vec<Arc<PartitionProxy>>>>,
    streams: watch::Receiver<Arc<StreamTable>>,
    retained_bytes_max: AtomicU64,
}

/// Looks up a partition in a list that is ordered by id.
pub(crate) fn find_in(
    partitions: &[Arc<PartitionProxy>],
    id: PartitionId,
) -> Option<&Arc<PartitionProxy>> {
    if let Some(partition) = partitions.get(id.0 as usize)
        && partition.id == id
    {
        return Some(partition);
    }
    let index = partitions
        .binary_search_by_key(&id, |partition| partition.id)
        .ok()?;
    partitions.get(index)
}

/// The quota for retained records.
#[derive(Debug, Clone, Copy)]
pub struct RetainedQuota {
    /// The size of the quota.
    pub bytes_max: u64,
    /// The part that is not used.
    pub bytes_left: u64,
}

/// A local replica whose Raft group runs, and which is not in the set yet.
pub struct StartedReplica {
    /// The id of the partition.
    pub id: PartitionId,
    /// The Raft group of the partition.
    pub group: RaftGroup,
    /// The state to which the group applies its entries.
    pub state_machine: Arc<PartitionStateMachine>,
}

impl Partitions {
    /// Creates the set. `replicas` has at least those of the stream `default`.
    pub fn new(
        replicas: Vec<StartedReplica>,
        context: ProxyContext,
        metadata_group: RaftGroup,
        configured_defaults: StreamDefaults,
        stored_retention: watch::Receiver<RetentionSetting>,
        series_deletions: watch::Receiver<Arc<[SeriesDeletion]>>,
        shared_quota_bytes: Arc<AtomicI64>,
    ) -> Self {
        let table = context.streams.borrow().clone();
        let count = table.default_stream().partition_count();
        let mut set = Self {
            default: Vec::new(),
            partitioner: Partitioner::new(count),
            commits: context.commits.clone(),
            metadata_group,
            configured_defaults,
            stored_retention,
            series_deletions,
            shared_quota_bytes,
            open: watch::Sender::default(),
            proxies: RwLock::default(),
            streams: context.streams.clone(),
            context: Arc::new(context),
            retained_bytes_max: RETAINED_BYTES_MAX.into(),
        };

        for replica in replicas {
            set.insert(replica.id, replica.group, replica.state_machine, |_| ());
        }
        set.update_proxies(&table);
        set.default = set.all()[..count as usize].to_vec();
        set
    }

    /// Returns the deletions of series that this broker knows.
    pub fn series_deletions(&self) -> Arc<[SeriesDeletion]> {
        self.series_deletions.borrow().clone()
    }

    /// Returns the limits that replace the flags of this broker.
    pub fn stored_retention(&self) -> RetentionSetting {
        *self.stored_retention.borrow()
    }

    /// Waits until this broker has every change of streams and stored settings that was committed before the call.
    /// Returns false if a majority has not confirmed that. No data may then be deleted because of a setting.
    pub async fn confirm_settings(&self) -> bool {
        self.metadata_group
            .barrier(self.read_timeout())
            .await
            .is_ok()
    }

    /// Returns the defaults of streams that are in force.
    pub fn stream_defaults(&self) -> StreamDefaults {
        let mut defaults = self.configured_defaults;
        let stored = self.stored_retention();
        let retention = &mut defaults.retention;
        if let Some(log_ms) = stored.log_ms {
            retention.age_us = Some(log_ms.saturating_mul(1000));
        }
        if let Some(log_bytes) = stored.log_bytes {
            retention.bytes = Some(log_bytes);
        }
        if let Some(series_ms) = stored.series_ms {
            defaults.series_retention_ms = series_ms;
        }
        defaults
    }

    /// Whether this broker has tiered storage.
    pub const fn has_object_store(&self) -> bool {
        self.configured_defaults.local_bytes.is_some()
    }

    /// Returns the current table of streams.
    #[inline]
    pub fn streams(&self) -> Arc<StreamTable> {
        self.streams.borrow().clone()
    }

    /// Returns a receiver of the changes of the table of streams.
    pub fn watch_streams(&self) -> watch::Receiver<Arc<StreamTable>> {
        self.streams.clone()
    }

    /// Whether a partition belongs to the stream `default`.
    #[inline]
    pub fn is_default(&self, id: PartitionId) -> bool {
        (id.0 as usize) < self.default.len()
    }

    /// Returns the local replicas, including those that are not complete yet.
    pub fn all(&self) -> PartitionList {
        self.open.borrow().clone()
    }

    /// Returns the local replicas among `ids`, as in [`Self::all`].
    pub fn replicas(&self, ids: impl IntoIterator<Item = PartitionId>) -> Vec<Arc<Partition>> {
        ids.into_iter().filter_map(|id| self.replica(id)).collect()
    }

    /// Returns the local replica of a partition, as in [`Self::all`].
    pub fn replica(&self, id: PartitionId) -> Option<Arc<Partition>> {
        let open = self.open.borrow();
        let index = open
            .binary_search_by_key(&id, |partition| partition.id)
            .ok()?;
        Some(open[index].clone())
    }

    /// Returns the proxies of all partitions in the order of their ids.
    pub fn proxies(&self) -> Arc<Vec<Arc<PartitionProxy>>> {
        self.proxies.read().clone()
    }

    /// Returns the proxies of those of these partitions that are open.
    pub fn select(&self, ids: impl IntoIterator<Item = PartitionId>) -> Vec<Arc<PartitionProxy>> {
        let open = self.proxies();
        ids.into_iter()
            .filter_map(|id| find_in(&open, id).cloned())
            .collect()
    }

    /// Returns the open partitions that may hold records for one of the patterns.
    #[inline]
    pub fn covering(&self, patterns: &[Pattern]) -> Vec<Arc<PartitionProxy>> {
        self.select(self.streams().covering(patterns))
    }

    /// Returns the proxy of a partition, if the partition exists.
    #[inline]
    pub fn get(&self, id: PartitionId) -> Option<Arc<PartitionProxy>> {
        find_in(&self.proxies.read(), id).cloned()
    }

    /// Returns the local replica of a partition, if it is complete.
    #[inline]
    pub fn local(&self, id: PartitionId) -> Option<Arc<Partition>> {
        find_in(&self.proxies.read(), id)?.local()
    }

    /// Returns the partition with this id.
    ///
    /// # Errors
    /// `NoPartition` if there is none, and `Unavailable` if this broker has not opened it yet.
    pub fn find(&self, id: PartitionId) -> Result<Arc<PartitionProxy>, StoreError> {
        if let Some(proxy) = self.get(id) {
            return Ok(proxy);
        }

        let streams = self.streams();
        let error = if streams.for_partition(id).is_some() {
            StoreError::Unavailable(format!("partition {id} is being created: try again"))
        } else if streams.is_deleted(id) {
            StoreError::NoPartition(format!(
                "there is no partition {id}: its stream was deleted"
            ))
        } else {
            StoreError::NoPartition(format!(
                "there is no partition {id}: the stream default has {}, counted from 0, and `aklight stream list` \
                 shows the others",
                self.default.len()
            ))
        };
        Err(error)
    }

    /// See [`aklight_raft::ElectionTimeout::read_timeout`].
    #[inline]
    pub fn read_timeout(&self) -> Duration {
        self.context.peers.election_timeout().read_timeout()
    }

    /// Waits until each of these partitions of the table is open or deleted.
    pub(crate) async fn wait_until_open(&self, ids: &[PartitionId]) {
        let mut commits = self.commits.subscribe();
        let is_missing =
            |id: &PartitionId| self.get(*id).is_none() && !self.streams().is_deleted(*id);
        // The sender is a field of `self`, so the wait cannot fail.
        while ids.iter().any(is_missing) && commits.changed().await.is_ok() {}
    }

    /// Waits until a partition is open and all its fences are known. Returns `None` if its stream was deleted.
    pub async fn wait_until_writable(&self, id: PartitionId) -> Option<Arc<PartitionProxy>> {
        let is_fenced =
            |streams: &Arc<StreamTable>| streams.range_of(id).is_none_or(|range| range.is_fenced());
        self.streams.clone().wait_for(is_fenced).await.ok()?;
        self.wait_until_open(&[id]).await;
        self.get(id)
    }

    /// Returns the proxy of a partition. If there is none, `prepare` gets a new one before other threads can find it.
    fn ensure_proxy(&self, id: PartitionId, prepare: impl FnOnce(&PartitionProxy)) {
        match self.get(id) {
            Some(proxy) => prepare(&proxy),
            None => {
                let proxy = PartitionProxy::start(id, self.context.clone());
                prepare(&proxy);
                let mut proxies = self.proxies.write();
                let index = proxies.partition_point(|other| other.id < id);
                Arc::make_mut(&mut proxies).insert(index, proxy);
            }
        }
    }

    /// Adds a local replica. `prepare` gets it before it accepts records. Only one task may change the set.
    pub fn insert(
        &self,
        id: PartitionId,
        group: RaftGroup,
        state_machine: Arc<PartitionStateMachine>,
        prepare: impl FnOnce(&Partition),
    ) {
        self.ensure_proxy(id, |proxy| {
            let replica = Arc::new(Partition::new(proxy, group, state_machine));
            prepare(&replica);
            let is_complete = self.streams().is_replica(id, self.context.peers.me());
            proxy.set_replica(Some(&replica), is_complete);
            self.open.send_modify(|open| {
                let index = open.partition_point(|other| other.id < id);
                Arc::make_mut(open).insert(index, replica);
            });
        });
        self.notify_readers();
    }

    /// Stops using a local replica for clients. It stays in [`Self::all`] until it is removed.
    pub fn detach(&self, replica: &Partition) {
        if let Some(proxy) = self.get(replica.id) {
            proxy.clear_replica();
        }
        replica.stop.cancel();
    }

    /// Removes the local replica of a partition from the set, without closing it.
    pub fn remove(&self, id: PartitionId) {
        self.open
            .send_modify(|open| Arc::make_mut(open).retain(|partition| partition.id != id));
    }

    /// Makes the proxies follow a table. That of a partition with a complete replica here is added with the replica.
    pub fn update_proxies(&self, streams: &StreamTable) {
        let me = self.context.peers.me();
        let deleted: Vec<_> = self
            .proxies()
            .iter()
            .filter(|proxy| streams.is_deleted(proxy.id))
            .cloned()
            .collect();
        if !deleted.is_empty() {
            Arc::make_mut(&mut self.proxies.write()).retain(|proxy| !streams.is_deleted(proxy.id));
            for proxy in deleted {
                proxy.stop.cancel();
                // Whoever still has the proxy must not keep the files of the replica open.
                proxy.clear_replica();
            }
        }

        for AssignedPartition { id, assignment, .. } in streams.assignments() {
            let replica = self.replica(id);
            let is_complete = assignment.replicas.contains(&me.0);
            if replica.is_some() || !is_complete {
                self.ensure_proxy(id, |proxy| {
                    if proxy.is_local() != is_complete {
                        proxy.set_replica(replica.as_ref(), is_complete);
                    }
                });
            }
        }
        self.notify_readers();
    }

    /// Wakes the readers that wait for new records.
    pub fn notify_readers(&self) {
        self.context.notify_readers();
    }

    /// Returns the partition that holds a queue.
    #[inline]
    pub fn for_queue(&self, name: &str) -> &Arc<Partition> {
        let id = QueueName::partition_of(name, self.partitioner.partitions());
        &self.default[id.0 as usize]
    }

    /// Collects positions. A position of 0 is left out, except in the stream `default`.
    pub fn positions(
        &self,
        positions: impl IntoIterator<Item = (PartitionId, Offset)>,
    ) -> PartitionOffsets {
        positions
            .into_iter()
            .filter(|(id, offset)| offset.0 > 0 || self.is_default(*id))
            .collect()
    }

    /// Returns the high watermarks of these partitions.
    #[inline]
    pub fn ends(&self, partitions: &[Arc<PartitionProxy>]) -> PartitionOffsets {
        self.positions(partitions.iter().map(|proxy| (proxy.id, proxy.end())))
    }

    /// Returns the complete local replicas among [`Stream::related_partitions`].
    #[inline]
    pub fn related(&self, stream: &Stream) -> Vec<Arc<Partition>> {
        stream
            .related_partitions()
            .into_iter()
            .filter_map(|id| self.local(id))
            .collect()
    }

    /// Sets the share of the disk that retained records may take, in bytes.
    pub fn set_retained_bytes_max(&self, bytes: u64) {
        self.retained_bytes_max
            .store(bytes.min(RETAINED_BYTES_MAX), Ordering::Relaxed);
    }

    /// Returns the quota for retained records and how much of it is left, in bytes.
    pub fn retained_quota(&self) -> RetainedQuota {
        let quota = self.retained_bytes_max.load(Ordering::Relaxed);
        let used: u64 = self
            .all()
            .iter()
            .map(|partition| partition.retained().bytes())
            .sum();
        RetainedQuota {
            bytes_max: quota,
            bytes_left: quota.saturating_sub(used),
        }
    }
}

/// Returns the newest of the entries that `partitions` have for a topic, and its partition.
#[inline]
pub fn newest_retained(
    partitions: &[Arc<Partition>],
    topic: &str,
) -> Option<(PartitionId, RetainedEntry)> {
    partitions
        .iter()
        .filter_map(|partition| Some((partition.id, partition.retained().get(topic)?)))
        .max_by_key(|(id, entry)| (entry.time_us, *id))
}
