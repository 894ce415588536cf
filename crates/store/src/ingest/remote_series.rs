//! What the ingestion of samples needs from partitions of which this broker has no replica.
//!
//! A request is decoded twice in that case. The first pass collects its series, which are then looked up with one query
//! for each partition.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_common::series;
use aklight_common::{PartitionId, boxed};
use aklight_partition::StoreError;
use aklight_partition::partition::{PartitionProxy, Partitions};
use aklight_series::limits::RemoteUsage;
use aklight_series::queries::{StoredSeries, StoredSeriesQuery};
use foldhash::HashMap;
use futures_util::future::try_join_all;

/// The series of a request that are stored on other brokers.
#[derive(Default)]
pub struct RemoteSeries {
    queries: BTreeMap<PartitionId, (Arc<PartitionProxy>, StoredSeriesQuery)>,
    /// What the partitions have of each series at the times of the request, by its encoded labels.
    pub(super) stored: HashMap<String, StoredSeries>,
    pub(super) usage: HashMap<String, RemoteUsage>,
}

/// Returns the partitions on other brokers to which the records with this topic and key have gone at any time. Without
/// a key, that is all partitions of the topic.
fn remote_partitions(
    partitions: &Partitions,
    topic: &str,
    key: Option<&str>,
) -> Vec<Arc<PartitionProxy>> {
    let streams = partitions.streams();
    let mut proxies = partitions.select(streams.for_topic(topic).related_partitions());
    let has_key = |id, key: &str| {
        streams.for_partition(id).is_some_and(|stream| {
            let hash = stream.key_hash(key.as_bytes());
            stream.partitions_for(hash).any(|candidate| candidate == id)
        })
    };
    proxies.retain(|proxy| !proxy.is_local() && key.is_none_or(|key| has_key(proxy.id, key)));
    proxies
}

impl RemoteSeries {
    /// Adds a source, and returns its partitions.
    pub(super) fn add_source(&mut self, partitions: &Partitions, topic: &str) -> Vec<PartitionId> {
        let proxies = remote_partitions(partitions, topic, series::source(topic));
        for proxy in &proxies {
            let (_, query) = self
                .queries
                .entry(proxy.id)
                .or_insert_with(|| (proxy.clone(), StoredSeriesQuery::default()));
            query.topics.push(topic.to_owned());
        }
        proxies.iter().map(|proxy| proxy.id).collect()
    }

    pub(super) fn add_series(&mut self, partitions: &[PartitionId], key: &str, times: &[i64]) {
        for id in partitions {
            if let Some((_, query)) = self.queries.get_mut(id) {
                query
                    .times_by_series
                    .entry(key.to_owned())
                    .or_default()
                    .extend(times);
            }
        }
    }

    /// Looks up the series that were added.
    ///
    /// # Errors
    /// When a partition cannot be reached.
    #[boxed]
    pub async fn fetch(&mut self) -> Result<(), StoreError> {
        let mut queries = std::mem::take(&mut self.queries);
        // A request may have a series several times.
        for times in queries
            .values_mut()
            .flat_map(|(_, query)| query.times_by_series.values_mut())
        {
            times.sort_unstable();
            times.dedup();
        }

        let results =
            try_join_all(queries.values().map(|(proxy, query)| proxy.query(query))).await?;
        for ((_, query), result) in queries.into_values().zip(results) {
            for (key, remote_series) in query.times_by_series.into_keys().zip(result.series) {
                let stored = self.stored.entry(key).or_default();
                stored.is_active |= remote_series.is_active;
                stored.samples.extend(remote_series.samples);
                stored.samples.sort_by_key(|sample| sample.ms);
                stored.samples.dedup_by_key(|sample| sample.ms);
            }
            for (topic, active) in query.topics.into_iter().zip(result.active_by_topic) {
                let usage = self.usage.entry(topic).or_default();
                usage.source_active += active;
                usage.broker_bytes = usage.broker_bytes.max(result.broker_bytes);
            }
        }
        Ok(())
    }
}
