//! Counts the samples for which another partition has another value at the same time.
//!
//! A series store notices the conflicts within its partition. But records without a key, or with different keys, spread
//! a series over several partitions, which may be on different brokers. A query returns only one of the values.
//!
//! So each replica regularly compares its new samples with those of the related partitions. Whichever sample was
//! committed later is compared after both were. If both are new, each side counts the conflict. Usually no topic is in
//! two partitions, and only the indexes are read. The stream `containers` is left out, because it has many topics, and
//! keeps all records of a host in one partition.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::budget::Budget;
use aklight_common::{PartitionId, boxed, labels};
use aklight_partition::StoreError;
use aklight_partition::blocking::{block_on, run_blocking, run_cancellable};
use aklight_partition::partition::query::query_all;
use aklight_partition::partition::{Partition, PartitionProxy};
use aklight_partition::stats::Irregularity;
use aklight_partition::streams::Stream;
use aklight_tsdb::{AppendedSeries, DAY_MS, HashedSample, Tsdb, TsdbError};
use tokio::time::sleep;

use crate::queries::{LabelTextsQuery, StoredSeriesQuery, TIMEOUT};
use crate::{FIELD, METADATA_FIELD, SeriesTasks, TOPIC};

/// The time between two comparisons. It is the default interval at which a broker stores its counters.
const INTERVAL: Duration = Duration::from_secs(15);

/// A comparison is tried for ten minutes. Later samples wait meanwhile, so a corrupt block must not hold them up for
/// good.
const ATTEMPTS_MAX: u32 = 40;

/// The memory for the topics that a partition has on one day, in bytes. It suffices for about two million.
const TOPICS_BYTES_MAX: usize = 256 << 20;

/// One query compares at most this many series and samples, which take a few megabytes.
const PAGE_SERIES_MAX: usize = 500;
const PAGE_SAMPLES_MAX: usize = 100_000;

/// Numbers of conflicts, by topic.
type ConflictCounts = BTreeMap<String, u64>;

/// Samples by the encoded labels of their series.
type Page = BTreeMap<String, Vec<HashedSample>>;

/// The samples in the local replicas of a stream that are not compared yet.
#[derive(Default)]
struct PendingSamples {
    series: BTreeMap<PartitionId, Vec<AppendedSeries>>,
    /// The days that are left, counted from the Unix epoch. Comparing one at a time limits the memory.
    days: BTreeSet<i64>,
    failed_attempts: u32,
}

/// Returns the part of a series' new times that is in a day.
fn times_in_day(series: &AppendedSeries, day: i64) -> Option<RangeInclusive<i64>> {
    let first_ms = (day * DAY_MS).max(*series.times.start());
    let last_ms = ((day + 1) * DAY_MS - 1).min(*series.times.end());
    (first_ms <= last_ms).then_some(first_ms..=last_ms)
}

fn span(ranges: impl Iterator<Item = RangeInclusive<i64>>) -> Option<RangeInclusive<i64>> {
    ranges.reduce(|all, next| *all.start().min(next.start())..=*all.end().max(next.end()))
}

/// Returns the series of these topics that may have new samples in a day, with their times in it.
fn select_series(
    appended: &[AppendedSeries],
    topics: &foldhash::HashSet<String>,
    day: i64,
) -> Vec<AppendedSeries> {
    let mut selected = Vec::new();
    for series in appended {
        // Each partition keeps the metadata of its own series.
        if topics.contains(series.labels.get(TOPIC))
            && series.labels.get(FIELD) != METADATA_FIELD
            && let Some(times) = times_in_day(series, day)
        {
            selected.push(AppendedSeries {
                labels: series.labels.clone(),
                times,
            });
        }
    }
    selected
}

/// Reads some of the remaining samples, and removes them from the list.
fn read_page(
    tsdb: &Tsdb,
    remaining: &mut Vec<AppendedSeries>,
    budget: &Budget,
) -> Result<Page, TsdbError> {
    let mut page = Page::new();
    let mut samples_left = PAGE_SAMPLES_MAX;
    while samples_left > 0
        && page.len() < PAGE_SERIES_MAX
        && let Some(AppendedSeries { labels, times }) = remaining.pop()
    {
        let samples = tsdb.first_hashed_samples(labels.encoded(), &times, samples_left, budget)?;
        let Some(last_ms) = samples.last().map(|sample| sample.ms) else {
            continue;
        };

        samples_left -= samples.len();
        page.insert(labels.encoded().to_owned(), samples);
        if samples_left == 0 && last_ms < *times.end() {
            remaining.push(AppendedSeries {
                labels,
                times: last_ms + 1..=*times.end(),
            });
        }
    }
    Ok(page)
}

/// Adds the samples of a page for which `other` has another value to `conflicts`. It blocks.
fn compare_page(
    page: &Page,
    other: &Arc<PartitionProxy>,
    conflicts: &mut ConflictCounts,
) -> Result<(), StoreError> {
    let mut query = StoredSeriesQuery::default();
    for (series, samples) in page {
        let times = samples.iter().map(|sample| sample.ms).collect();
        query.times_by_series.insert(series.clone(), times);
    }
    let result = block_on(other.query(&query))?;

    for ((series, own_samples), stored) in page.iter().zip(result.series) {
        let differs = |sample: &&HashedSample| {
            let position = own_samples.binary_search_by_key(&sample.ms, |own| own.ms);
            position.is_ok_and(|index| own_samples[index].value_hash != sample.value_hash)
        };
        let count = stored.samples.iter().filter(differs).count() as u64;
        if count > 0 {
            *conflicts
                .entry(labels::value(series, TOPIC).to_owned())
                .or_default() += count;
        }
    }
    Ok(())
}

/// Counts the samples of some series in a replica for which `other` has another value.
async fn compare_series(
    replica: Arc<Partition>,
    mut remaining: Vec<AppendedSeries>,
    other: Arc<PartitionProxy>,
) -> Result<ConflictCounts, StoreError> {
    run_cancellable(move |cancelled| {
        let mut conflicts = ConflictCounts::new();
        while !remaining.is_empty() && !cancelled.is_cancelled() {
            let budget = Budget::new(replica.clock(), TIMEOUT, usize::MAX);
            let page = read_page(&replica.series().tsdb, &mut remaining, &budget)?;
            compare_page(&page, &other, &mut conflicts)?;
        }
        Ok(conflicts)
    })
    .await?
}

impl SeriesTasks {
    /// Compares new samples until the future is dropped. A partition that is unavailable delays only the streams to
    /// which it is related.
    #[boxed]
    pub(crate) async fn count_conflicts(&self) {
        let mut pending_by_stream: BTreeMap<u64, PendingSamples> = BTreeMap::new();
        loop {
            sleep(INTERVAL).await;

            let streams = self.partitions.streams();
            let mut delayed = std::mem::take(&mut pending_by_stream);
            for stream in streams.iter().filter(|stream| !stream.is_containers()) {
                let mut pending = delayed
                    .remove(&stream.id)
                    .unwrap_or_else(|| self.take_new_samples(stream));
                let Err(error) = self.compare(stream, &mut pending).await else {
                    continue;
                };

                pending.failed_attempts += 1;
                if pending.failed_attempts < ATTEMPTS_MAX {
                    pending_by_stream.insert(stream.id, pending);
                } else {
                    let text = format!(
                        "some samples of the stream {} were not checked for conflicts: {error}",
                        stream.name
                    );
                    self.events.warn("series", text);
                }
            }
        }
    }

    /// Compares each day, and removes it from `pending` if that succeeds. Returns the first error.
    async fn compare(
        &self,
        stream: &Stream,
        pending: &mut PendingSamples,
    ) -> Result<(), StoreError> {
        // The newest come first, because old days may need the object store.
        while let Some(&day) = pending.days.last() {
            self.compare_day(stream, pending, day).await?;
            pending.days.remove(&day);
        }
        Ok(())
    }

    fn take_new_samples(&self, stream: &Stream) -> PendingSamples {
        let mut pending = PendingSamples::default();
        let has_other_partitions = stream.related_partitions().len() > 1;
        for replica in self.partitions.replicas(stream.partitions()) {
            let tsdb = &replica.series().tsdb;
            if tsdb.stats().active_series.count == 0 {
                continue;
            }

            run_blocking(|| {
                let appended = tsdb.take_appended();
                if has_other_partitions
                    && let Some(times) = span(appended.iter().map(|series| series.times.clone()))
                {
                    let days = times.start().div_euclid(DAY_MS)..=times.end().div_euclid(DAY_MS);
                    pending.days.extend(tsdb.days().range(days));
                    pending.series.insert(replica.id, appended);
                }
            });
        }
        pending
    }

    /// Counts the conflicts of one day. After an error, none is counted, so that the call can be repeated.
    async fn compare_day(
        &self,
        stream: &Stream,
        pending: &PendingSamples,
        day: i64,
    ) -> Result<(), StoreError> {
        let new_times = pending
            .series
            .values()
            .flatten()
            .filter_map(|series| times_in_day(series, day));
        let Some(times) = run_blocking(|| span(new_times)) else {
            return Ok(());
        };

        let query = LabelTextsQuery {
            name: Some(TOPIC.to_owned()),
            times,
            bytes_max: TOPICS_BYTES_MAX,
        };
        let related =
            query_all(self.partitions.select(stream.related_partitions()), &query).await?;

        let mut conflicts = Vec::new();
        for (own, own_topics) in &related {
            let Some(appended) = pending.series.get(&own.id) else {
                continue;
            };

            // If the replica has moved, its successor compares the samples.
            let Some(replica) = own.local() else { continue };
            for (other, other_topics) in &related {
                if other.id == own.id || run_blocking(|| own_topics.is_disjoint(other_topics)) {
                    continue;
                }
                let series = run_blocking(|| select_series(appended, other_topics, day));
                conflicts.extend(compare_series(replica.clone(), series, other.clone()).await?);
            }
        }

        for (topic, count) in conflicts {
            self.shared
                .irregular_samples
                .add(&topic, Irregularity::Conflict, count);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::labels::Labels;
    use aklight_log::MemoryDisk;
    use aklight_tsdb::BlockCache;

    use super::*;

    #[test]
    fn the_pages_have_each_new_sample_once() {
        let tsdb = Tsdb::new(
            MemoryDisk::new().shared(),
            "/".into(),
            Arc::new(BlockCache::new(0)),
        );
        let append = |name: &str, times: std::ops::Range<i64>| {
            let labels = Labels::new([(TOPIC, name)]);
            let mut appender = tsdb.appender();
            times.for_each(|ms| appender.append(labels.encoded(), ms, 1.0));
        };
        append("long", 0..10);
        tsdb.take_appended();

        let long_count = PAGE_SAMPLES_MAX + 7;
        append("long", 10..10 + long_count as i64);
        (0..=PAGE_SERIES_MAX).for_each(|number| append(&number.to_string(), 0..1));

        let mut remaining = tsdb.take_appended();
        let mut counts = Vec::new();
        while !remaining.is_empty() {
            let page = read_page(&tsdb, &mut remaining, &Budget::unlimited()).expect("readable");
            counts.push(page.values().map(Vec::len).sum::<usize>());
        }
        assert_eq!(counts, [PAGE_SERIES_MAX, PAGE_SAMPLES_MAX, 8]);
    }
}
