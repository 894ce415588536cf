//! Serves the parts of a backup of the cluster.

use std::sync::Arc;

use aklight_auth::Permission;
use aklight_cluster::backup::BackupRequest;
use aklight_common::{BrokerId, PartitionId, Pattern, boxed};
use aklight_partition::StoreError;
use aklight_partition::blocking::run_blocking;
use aklight_partition::partition::{PRODUCE_TIMEOUT, PartitionProxy};
use aklight_partition::read::backup::BackupQuery;
use aklight_partition::read::barrier::{READ_TIMEOUT, ReadScope};
use aklight_partition::read::queries::ReplicaStartQuery;
use bytes::Bytes;
use futures_util::future::join_all;
use serde::Serialize;
use tokio::time::Instant;

use super::ClusterHandle;

/// The topics in a backup. No wildcard matches a first level that begins with `$`.
const ALL_TOPICS: [&str; 4] = ["#", "$SYS/#", "$queue/#", "$jobs/#"];

fn encode(response: &impl Serialize) -> Result<Bytes, StoreError> {
    postcard::to_vec(response)
        .map(Bytes::from)
        .map_err(|error| StoreError::Internal(error.to_string()))
}

impl ClusterHandle<'_> {
    /// Returns a part of a backup, for [`aklight_cluster::backup::copy_cluster`].
    ///
    /// # Errors
    /// When the principal is not an administrator who may read all topics, or the part cannot be read now.
    #[boxed]
    pub async fn read_backup(&self, request: BackupRequest) -> Result<Bytes, StoreError> {
        let action = "back up the cluster";
        self.handle.principal.authorize(action, "admin #", |acl| {
            acl.has(Permission::Admin, &Pattern::all())
        })?;
        for topics in ALL_TOPICS.into_iter().flat_map(Pattern::new) {
            self.handle
                .principal
                .authorize(action, format_args!("read {topics}"), |acl| {
                    acl.has(Permission::Read, &topics)
                })?;
        }

        let partitions = &self.handle.store.partitions;
        match request {
            BackupRequest::Metadata => {
                self.handle.audit(action);
                self.handle.store.metadata.barrier(READ_TIMEOUT).await?;
                run_blocking(|| self.handle.store.metadata.group().backup_checkpoint())
                    .map(Bytes::from)
                    .map_err(|error| StoreError::Internal(error.to_string()))
            }
            BackupRequest::Pin { first } => {
                let streams = partitions.streams();
                let ids = streams
                    .iter()
                    .filter(|stream| stream.is_default() || stream.single_topic().is_some())
                    .flat_map(|stream| stream.partitions())
                    .filter(|id| id.0 >= first);
                self.notify_replicas(&partitions.select(ids), &BackupQuery::Pin)
                    .await;
                Ok(Bytes::new())
            }
            BackupRequest::Replica { partition } => {
                let proxy = partitions.find(PartitionId(partition))?;
                encode(&self.most_complete_replica(&proxy).await)
            }
            BackupRequest::DefaultEnds => encode(&self.consistent_ends().await?),
            BackupRequest::Part {
                partition,
                broker,
                query,
            } => {
                self.handle.audit(&format!("back up partition {partition}"));
                let proxy = partitions.find(PartitionId(partition))?;
                let part = proxy.query_broker(BrokerId(broker), &query).await?;
                Ok(part.0)
            }
        }
    }

    fn live_replicas(&self, proxy: &PartitionProxy) -> Vec<BrokerId> {
        let mut brokers = proxy.replica_brokers();
        brokers.retain(|broker| {
            *broker == self.handle.store.broker
                || self.handle.store.failure_detector.is_alive(*broker)
        });
        brokers
    }

    /// Whether most brokers with a replica of a partition send heartbeats.
    pub(super) fn has_live_majority(&self, proxy: &PartitionProxy) -> bool {
        2 * self.live_replicas(proxy).len() > proxy.replica_brokers().len()
    }

    /// Sends a query to every replica. Errors are ignored, because the backup checks its result.
    async fn notify_replicas(&self, proxies: &[Arc<PartitionProxy>], query: &BackupQuery) {
        let mut calls = Vec::new();
        for proxy in proxies {
            for broker in self.live_replicas(proxy) {
                calls.push(proxy.query_broker(broker, query));
            }
        }
        join_all(calls).await;
    }

    /// Returns the broker whose replica keeps most, or `None` unless a majority of the replicas responds.
    async fn most_complete_replica(&self, proxy: &PartitionProxy) -> Option<u64> {
        let mut starts = Vec::new();
        for broker in self.live_replicas(proxy) {
            if let Ok(start) = proxy.query_broker(broker, &ReplicaStartQuery).await {
                starts.push((broker, start));
            }
        }

        if 2 * starts.len() <= proxy.replica_brokers().len() {
            return None;
        }
        starts
            .into_iter()
            .min_by_key(|(broker, start)| (*start, *broker != self.handle.store.broker))
            .map(|(broker, _)| broker.0)
    }

    /// Returns a last entry for each partition of the stream `default`, such that each step of a message's move to
    /// another queue comes with the earlier steps.
    ///
    /// That holds if no moved message has arrived from before the first barrier until after the second. Each that has
    /// arrived before had begun to move before the first. Each that was removed from its old queue before the ends were
    /// read has arrived by the second.
    async fn consistent_ends(&self) -> Result<Vec<Option<u64>>, StoreError> {
        let replicas = &self.handle.store.partitions.default;
        let ids: Vec<_> = replicas.iter().map(|replica| replica.id).collect();
        let received_moves = || {
            replicas
                .iter()
                .map(|replica| replica.received_moves())
                .sum::<u64>()
        };

        let deadline = Instant::now() + PRODUCE_TIMEOUT;
        while Instant::now() < deadline {
            let before = received_moves();
            self.handle
                .strict_read_barrier(ReadScope::Partitions(&ids))
                .await?;
            let ends = replicas
                .iter()
                .map(|replica| replica.group().applied().map(|index| index.0))
                .collect();
            self.handle
                .strict_read_barrier(ReadScope::Partitions(&ids))
                .await?;
            if received_moves() == before {
                return Ok(ends);
            }

            let proxies = self.handle.store.partitions.select(ids.iter().copied());
            self.notify_replicas(&proxies, &BackupQuery::PauseMoves)
                .await;
        }

        Err(StoreError::Unavailable(
            "messages keep moving between queues: try again".to_owned(),
        ))
    }
}
