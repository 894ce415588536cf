//! Describes the partitions, as this broker sees them.

use std::sync::Arc;

use aklight_common::{BrokerId, Offset, PartitionId, Pattern, boxed};
use aklight_partition::partition::{PartitionProxy, PartitionState};
use aklight_partition::read::barrier;
use aklight_partition::read::scan::IsolationLevel;
use aklight_partition::streams::Stream;
use tokio::time::Instant;

use super::StoreHandle;

/// A partition, as this broker sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionView {
    /// The partition's id.
    pub id: PartitionId,
    /// The broker that leads the partition.
    pub leader: Option<BrokerId>,
    /// The log start offset.
    pub start: Offset,
    /// The last stable offset, at which the partition ends for readers of committed records.
    pub end: Offset,
    /// The high watermark. It lies beyond `end` while a transaction is open. Without a local replica, it equals `end`.
    pub high_watermark: Offset,
    /// The size of one replica of the partition, in bytes.
    pub bytes: u64,
    /// The size of the partition's records in the object store, in bytes.
    pub remote_bytes: u64,
    /// Whether this broker has a complete replica. Otherwise the other fields are those that another broker last
    /// reported.
    pub is_local: bool,
    /// Whether this broker's replica has had a transaction.
    pub has_transactions: bool,
}

/// A change of the brokers that have the replicas of a partition.
#[derive(Debug, Clone, Default)]
pub struct Reassignment {
    /// The brokers that have a replica or get one.
    pub replicas: Vec<BrokerId>,
    /// Those that get one.
    pub adding: Vec<BrokerId>,
    /// Those that lose theirs.
    pub removing: Vec<BrokerId>,
}

impl PartitionView {
    /// Returns the offset at which the partition ends for the readers with an isolation level.
    #[must_use]
    pub const fn end_for(&self, isolation: IsolationLevel) -> Offset {
        match isolation {
            IsolationLevel::ReadCommitted => self.end,
            IsolationLevel::ReadUncommitted => self.high_watermark,
        }
    }

    fn of(partition: &PartitionProxy) -> Self {
        let PartitionState {
            start,
            end,
            bytes,
            remote_bytes,
            leader,
            ..
        } = partition.state();
        let local = partition.local();
        Self {
            id: partition.id,
            leader: leader.map(BrokerId),
            start: Offset(start),
            end: Offset(end),
            high_watermark: local
                .as_ref()
                .map_or(Offset(end), |replica| replica.high_watermark()),
            bytes,
            remote_bytes,
            is_local: local.is_some(),
            has_transactions: local.is_some_and(|replica| replica.transactions().is_used()),
        }
    }
}

/// The operations of a [`StoreHandle`] on partitions.
#[derive(Clone, Copy)]
pub struct PartitionsHandle<'a> {
    handle: &'a StoreHandle,
}

impl StoreHandle {
    /// Returns the operations on partitions.
    #[must_use]
    pub const fn partitions(&self) -> PartitionsHandle<'_> {
        PartitionsHandle { handle: self }
    }
}

impl PartitionsHandle<'_> {
    /// Returns the partitions of which this broker has a complete replica.
    #[must_use]
    pub fn local(&self) -> Vec<PartitionView> {
        let proxies = self.handle.store.partitions.proxies();
        proxies
            .iter()
            .filter(|proxy| proxy.is_local())
            .map(|proxy| PartitionView::of(proxy))
            .collect()
    }

    /// Returns the brokers that have a complete replica of a partition, or `None` if every broker has one.
    #[must_use]
    pub fn replicas_of(&self, id: PartitionId) -> Option<Vec<BrokerId>> {
        let streams = self.handle.store.partitions.streams();
        let replicas = &streams.assignment(id)?.replicas;
        Some(replicas.iter().copied().map(BrokerId).collect())
    }

    /// Returns how the replicas of a partition are being moved, if they are.
    #[must_use]
    pub fn reassignment_of(&self, id: PartitionId) -> Option<Reassignment> {
        let streams = self.handle.store.partitions.streams();
        let assignment = streams
            .assignment(id)
            .filter(|assignment| assignment.is_reassigning())?;
        let target = assignment.target_brokers();
        let current = assignment.replicas.iter().copied().map(BrokerId);
        let adding: Vec<_> = assignment.adding().map(BrokerId).collect();
        Some(Reassignment {
            replicas: current.clone().chain(adding.iter().copied()).collect(),
            removing: current.filter(|broker| !target.contains(broker)).collect(),
            adding,
        })
    }

    /// Returns the offset of the first record that an open transaction has in a local replica.
    #[must_use]
    pub fn first_offset_of_branch(&self, id: PartitionId, branch: u64) -> Option<Offset> {
        self.handle
            .store
            .partitions
            .get(id)?
            .local()?
            .transactions()
            .first_offset_of_branch(branch)
    }

    /// Whether a partition is open, and has no complete replica on this broker.
    #[must_use]
    pub fn is_remote(&self, id: PartitionId) -> bool {
        self.handle
            .store
            .partitions
            .get(id)
            .is_some_and(|proxy| !proxy.is_local())
    }

    /// Whether this broker has a complete replica of every partition in `scope`, by its own metadata.
    #[must_use]
    pub fn is_local(&self, scope: barrier::ReadScope<'_>) -> bool {
        let partitions = &self.handle.store.partitions;
        scope
            .resolve(&partitions.streams())
            .into_iter()
            .all(|id| partitions.get(id).is_some_and(|proxy| proxy.is_local()))
    }

    /// Returns one partition, or `None` if it does not exist or this broker has not opened it yet.
    #[must_use]
    pub fn get(&self, id: PartitionId) -> Option<PartitionView> {
        self.handle
            .store
            .partitions
            .get(id)
            .map(|partition| PartitionView::of(&partition))
    }

    /// Whether responses name a partition without being asked for it. That is so for the stream `default`, and for a
    /// partition that has had records which the principal may be allowed to read.
    #[must_use]
    pub fn is_visible(&self, id: PartitionId) -> bool {
        let partitions = &self.handle.store.partitions;
        if partitions.is_default(id) {
            return true;
        }

        // Every broker writes its own metrics to the stream `series`. They alone do not make it visible.
        let has_records = |claim: &Pattern| {
            !claim.as_str().starts_with('$')
                && partitions
                    .get(id)
                    .is_some_and(|proxy| proxy.state().has_client_topics)
        };
        let is_readable = |stream: &Arc<Stream>| {
            stream.topics.iter().any(|claim| {
                self.handle.may_read_any(claim) && (!stream.is_series() || has_records(claim))
            })
        };
        partitions.get(id).is_some_and(|proxy| proxy.end().0 > 0)
            && partitions
                .streams()
                .for_partition(id)
                .is_some_and(is_readable)
    }

    /// Returns the visible partitions ([`Self::is_visible`]), after checking that each one's leader still responds. If
    /// a leader does not respond, its partition is returned without a leader, and with the end offset that this broker
    /// knows, which may be too low.
    #[boxed]
    pub async fn with_live_leaders(&self) -> Vec<PartitionView> {
        // This also finds the streams that another broker has just created, whose records a reader would skip.
        let wait = barrier::SHORT_READ_TIMEOUT;
        let has_all =
            barrier::catch_up(&self.handle.store.partitions, barrier::ReadScope::All, wait)
                .await
                .is_ok();
        let partitions = self.handle.store.partitions.proxies();
        let caught_up = if has_all {
            vec![true; partitions.len()]
        } else {
            // The elections have had their time, so this needs only one round trip.
            let confirmed = barrier::confirm(&partitions, Instant::now() + wait / 4).await;
            confirmed.iter().map(Result::is_ok).collect()
        };

        let mut views = Vec::new();
        for (partition, is_caught_up) in partitions.iter().zip(caught_up) {
            if !self.is_visible(partition.id) {
                continue;
            }
            let mut view = PartitionView::of(partition);
            if !is_caught_up {
                view.leader = None;
            }
            views.push(view);
        }
        views
    }
}
