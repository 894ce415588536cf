//! Counts the records of some topics from a position to the end of a partition.
//!
//! The count is exact, or it fails. The topic index and the totals of segments and base files make most reading
//! needless. The result for a consumer that is far behind is cached, so that the next count reads only new records.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, PartitionId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::reader;
use crate::base::{BaseReadError, PartitionBase};
use crate::blocking::{block_on, run_blocking};
use crate::error::StoreError;
use crate::partition::lag_cache::{CachedCount, CountKey, LagCache, TopicSelection};
use crate::partition::query::{PartitionQuery, query_remote};
use crate::partition::{Partition, PartitionProxy};

/// The maximum number of cached counts. They take about 10 MB.
const CACHED_MAX: usize = 1 << 16;

/// How long a count stays cached without being used. It is longer than any usual scrape interval.
const CACHE_TTL: Duration = Duration::from_mins(10);

/// The number of bytes of a base file that are read at once.
const READ_BYTES: usize = 256 << 10;

/// Counts for one request. It blocks while it reads. Consumers with the same topics share its work.
pub struct LagCounter<'a> {
    cache: &'a mut LagCache,
    /// No read or search begins after this time.
    pub deadline: Instant,
    /// The last stable offset up to which a selection is counted, and the offset after its last record.
    ends: HashMap<(PartitionId, Arc<TopicSelection>), (Offset, Offset)>,
    counts: HashMap<CountKey, u64>,
}

impl<'a> LagCounter<'a> {
    /// Creates a counter that stops at `deadline`, and removes the expired counts from the cache.
    pub fn new(cache: &'a mut LagCache, deadline: Instant) -> Self {
        cache
            .0
            .retain(|_, cached| cached.used_at.elapsed() < CACHE_TTL);
        Self {
            cache,
            deadline,
            ends: HashMap::new(),
            counts: HashMap::new(),
        }
    }

    /// Fails if the deadline has passed.
    pub fn check_deadline(&self) -> Result<(), StoreError> {
        if Instant::now() < self.deadline {
            return Ok(());
        }
        Err(StoreError::Busy(
            "counting did not finish in time: try again".to_owned(),
        ))
    }

    /// Returns the number of selected records at or after `from` that a sequential reader gets. `has_all` is set if the
    /// selection matches every topic that the partition can have.
    ///
    /// # Errors
    /// `Busy` after the deadline. Any other error if records cannot be read.
    pub fn count(
        &mut self,
        proxy: &Arc<PartitionProxy>,
        selection: &Arc<TopicSelection>,
        from: Offset,
        has_all: bool,
    ) -> Result<u64, StoreError> {
        if let Some(local) = proxy.local() {
            return self.count_local(&local, selection, from, has_all);
        }

        // A consumer that has caught up with the last heartbeat needs no request, unless the partition has no leader.
        if from >= proxy.end() && proxy.state().leader.is_some() {
            return Ok(0);
        }

        self.check_deadline()?;
        let wait = self.deadline.saturating_duration_since(Instant::now());
        let query = CountQuery {
            selection: selection.clone(),
            from: from.0,
            has_all,
            wait,
        };
        block_on(query_remote(
            std::slice::from_ref(proxy),
            &query,
            Duration::ZERO,
        ))
        .swap_remove(0)
    }

    fn count_local(
        &mut self,
        partition: &Partition,
        selection: &Arc<TopicSelection>,
        from: Offset,
        has_all: bool,
    ) -> Result<u64, StoreError> {
        let from = from.max(partition.start());
        let end = partition.end();
        let aborted = partition.transactions().aborted();
        let base = partition.base();
        if from >= end || has_all && from >= base.end() {
            let aborted = aborted.map_or(0, |it| it.count(from.0..end.0));
            return Ok(end.0.saturating_sub(from.0) - aborted);
        }
        let (end, selection_end) = self.ends(partition, selection)?;
        if from >= end.min(selection_end) {
            return Ok(0);
        }

        let key = (partition.id, selection.clone(), from);
        let is_valid =
            |it: &&CachedCount| from >= base.end() || it.base.as_ptr() == Arc::as_ptr(&base);
        let cached = self
            .cache
            .0
            .get(&key)
            .filter(is_valid)
            .map(|it| (it.end, it.records));
        let (mut counted_end, mut records) = cached.unwrap_or((from, 0));
        if counted_end < end.min(selection_end) {
            records += self.count_once(partition, selection, counted_end..end)?;
            counted_end = end;
        }

        let has_space = self.cache.0.len() < CACHED_MAX || self.cache.0.contains_key(&key);
        if has_space && !reader::is_short_range(from, end) {
            let base = Arc::downgrade(&base);
            let used_at = Instant::now();
            self.cache.0.insert(
                key,
                CachedCount {
                    end: counted_end,
                    records,
                    base,
                    used_at,
                },
            );
        }
        Ok(records)
    }

    fn ends(
        &mut self,
        partition: &Partition,
        selection: &Arc<TopicSelection>,
    ) -> Result<(Offset, Offset), StoreError> {
        let key = (partition.id, selection.clone());
        if let Some(ends) = self.ends.get(&key) {
            return Ok(*ends);
        }

        self.check_deadline()?;
        // The end is read first, so that the topic index has all records before it.
        let end = partition.end();
        let topics = selection
            .included
            .iter()
            .flat_map(|it| partition.topics.search(it))
            .flatten();
        let selection_end = topics.map(|(_, stats)| Offset(stats.last + 1)).max();
        Ok(*self
            .ends
            .entry(key)
            .or_insert((end, selection_end.unwrap_or_default())))
    }

    /// Counts a range that ends at the last stable offset of [`Self::ends`], unless this request has already done so.
    fn count_once(
        &mut self,
        partition: &Partition,
        selection: &Arc<TopicSelection>,
        range: Range<Offset>,
    ) -> Result<u64, StoreError> {
        let key = (partition.id, selection.clone(), range.start);
        if let Some(records) = self.counts.get(&key) {
            return Ok(*records);
        }

        let filter = |topic: &str| selection.matches(topic);
        loop {
            self.check_deadline()?;
            let aborted = partition.transactions().aborted();
            let base = partition.base();
            let id = partition.id;
            let in_base = count_in_base(&base, &range, &filter)
                .map_err(|error| reader::base_error(partition, &error))?;
            let from = range.start.max(base.end()).min(range.end);
            let in_log = partition
                .log
                .count_records(from, range.end, &filter)
                .map_err(|error| {
                    StoreError::Internal(format!("partition {id} cannot be read: {error}"))
                })?;

            // A partition with aborted records has one topic, so the filter selects all of them or no record at all.
            let in_log =
                in_log.saturating_sub(aborted.map_or(0, |it| it.count(from.0..range.end.0)));

            // Otherwise records have moved from the log to the base during the count.
            if partition.base().end() == base.end() {
                return Ok(*self.counts.entry(key).or_insert(in_base + in_log));
            }
        }
    }
}

/// See [`LagCounter::count`].
#[derive(Serialize, Deserialize)]
pub struct CountQuery {
    selection: Arc<TopicSelection>,
    from: u64,
    has_all: bool,
    wait: Duration,
}

impl PartitionQuery for CountQuery {
    const NAME: &'static str = "count";
    type Output = u64;

    fn timeout(&self) -> Duration {
        self.wait + super::barrier::SHORT_READ_TIMEOUT
    }

    async fn run(&self, replica: &Arc<Partition>) -> Result<u64, StoreError> {
        let deadline = Instant::now() + self.wait;
        let mut cache = replica.lag_cache.lock().await;
        run_blocking(|| {
            LagCounter::new(&mut cache, deadline).count_local(
                replica,
                &self.selection,
                Offset(self.from),
                self.has_all,
            )
        })
    }
}

fn count_in_base(
    base: &PartitionBase,
    range: &Range<Offset>,
    filter: &dyn Fn(&str) -> bool,
) -> Result<u64, BaseReadError> {
    let mut count = 0;
    for file in &base.files {
        let first = Offset(file.stored.first);
        let end = Offset(file.stored.end);
        let mut next = first.max(range.start);
        let to = end.min(range.end);
        // A file without topics could not be opened. Reading it reports the cause.
        if next < to && !file.topics().is_empty() {
            let matching = file.topics().iter().filter(|(topic, _)| filter(topic));
            let total: u64 = matching.map(|(_, summary)| summary.records).sum();
            if total == 0 || (next, to) == (first, end) {
                count += total;
                continue;
            }
        }

        while next < to {
            let batches = file.read(next, to, READ_BYTES)?;
            let records = batches.iter().flat_map(|batch| batch.records());
            count += records
                .filter(|it| it.as_ref().is_ok_and(|it| filter(it.topic)))
                .count() as u64;
            next = batches.last().map_or(to, |batch| batch.header.end_offset());
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use aklight_common::record::Record;
    use aklight_log::MemoryDisk;

    use super::*;
    use crate::base::{BaseDir, BaseFileWriter};

    #[test]
    fn only_the_records_that_compaction_has_left_are_counted() {
        let dir = BaseDir::local(Arc::new(MemoryDisk::new()), "/p".into());
        dir.disk.create_dir_all(&dir.path).expect("created");
        let topic = |offset: u64| if offset.is_multiple_of(2) { "a" } else { "b" };
        let write = |offsets: Range<u64>| {
            let mut writer = BaseFileWriter::new(dir.clone());
            for offset in offsets.step_by(3) {
                let record = Record::new(topic(offset), b"k", &[0; 100]);
                writer.push(Offset(offset), &record).expect("written");
            }
            writer.finish().expect("written").expect("has records")
        };
        let base = PartitionBase {
            files: vec![write(0..30_000), write(30_000..30_090)],
            ..PartitionBase::default()
        };

        for (from, to) in [
            (0, 40_000),
            (1, 40_000),
            (29_999, 30_007),
            (7, 8),
            (30_090, 40_000),
        ] {
            let expected = (from..to.min(30_090))
                .filter(|offset| offset % 6 == 0)
                .count();
            let count = count_in_base(&base, &(Offset(from)..Offset(to)), &|topic| topic == "a");
            assert_eq!(count.expect("read"), expected as u64, "{from}..{to}");
        }
    }
}
