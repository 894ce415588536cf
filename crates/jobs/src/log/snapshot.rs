//! The offsets that one run reads. Every table of the run ends at the same offsets, however often the run is retried.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use aklight_client::{ConnectionPool, HistoryRequest, PartitionInfo};
use aklight_common::{PartitionId, PartitionOffsets, Pattern, Topic};
use aklight_protocol::wire::HistoryScope;
use anyhow::{Result, ensure};
use tokio::sync::OnceCell;

use super::split::{LineFormat, LogSplit, SplitRange};
use crate::progress::RunProgress;

/// The minimum number of offsets in a split. The SQL engine reads each split as a file.
const SPLIT_OFFSETS_MIN: u64 = 50_000;

/// The shortest time that a split of the series store covers, in milliseconds. A broker decodes whole chunks, and one
/// may have the samples of an hour or more.
const SPLIT_MS_MIN: u64 = 3_600_000;

/// The maximum number of splits of a partition per task. With several splits per task, all tasks get work even if a
/// table's records lie in only a part of the partition.
const SPLITS_PER_TASK: u64 = 8;

/// The range of offsets that one run of a job reads. A partition that is newer than the positions has the offset 0.
#[derive(Debug, Clone, Default)]
pub struct OffsetWindow {
    /// The first offsets that the job's previous run did not read. If there are none, all records count as new.
    pub from: PartitionOffsets,
    /// The end offsets. If there are none, the run uses the ends of the log at the time of its first read.
    pub to: PartitionOffsets,
}

/// Which of the records before a run's end offsets are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordScope {
    /// All records that are still stored.
    All,
    /// Only the records that were added since the job's previous run.
    New,
}

/// The records of some topics in a range of offsets of one partition.
pub struct PartitionScan {
    pub pattern: Pattern,
    pub partition: PartitionId,
    pub offsets: Range<u64>,
}

/// A view of the log with fixed end offsets, so that all tables of one run read up to the same point.
#[derive(Debug)]
pub struct LogSnapshot {
    pub pool: ConnectionPool,
    pub progress: Arc<RunProgress>,
    window: OffsetWindow,
    /// The end offsets of a window that has none. They are requested only when a topic is read, so that a query over
    /// files needs no broker.
    ends: OnceCell<PartitionOffsets>,
}

impl LogSnapshot {
    pub fn new(pool: ConnectionPool, window: OffsetWindow, progress: Arc<RunProgress>) -> Self {
        Self {
            pool,
            progress,
            window,
            ends: OnceCell::new(),
        }
    }

    /// Returns the range of offsets to read in each partition that may hold records for `pattern`.
    pub async fn offsets(
        &self,
        pattern: &Pattern,
        scope: RecordScope,
    ) -> Result<Vec<(PartitionId, Range<u64>)>> {
        let ends = self.ends().await?;
        let partitions = self.pool.partitions_for(pattern).await?;
        let from = if scope == RecordScope::New && !self.window.from.is_empty() {
            Some(&self.window.from)
        } else {
            None
        };
        ranges(&partitions, from, ends)
    }

    async fn ends(&self) -> Result<&PartitionOffsets> {
        if self.window.to.is_empty() {
            self.ends.get_or_try_init(|| end_offsets(&self.pool)).await
        } else {
            Ok(&self.window.to)
        }
    }

    /// Returns the last row in a range of Unix milliseconds of each matching topic of the series store.
    pub async fn last_rows(
        &self,
        pattern: &Pattern,
        times: RangeInclusive<u64>,
    ) -> Result<Vec<(Topic, Vec<u8>)>> {
        let request = HistoryRequest::new(pattern.clone(), times, HistoryScope::Last);
        let rows = self.pool.history(&request).await?;
        Ok(rows
            .into_iter()
            .map(|row| (row.topic, row.payload))
            .collect())
    }

    /// Divides the stored samples in a range of Unix milliseconds into ranges for at least `tasks` splits.
    pub async fn time_ranges(
        &self,
        times: &RangeInclusive<u64>,
        tasks: usize,
    ) -> Result<Vec<SplitRange>> {
        let ends = self.ends().await?;
        let partitions = self
            .pool
            .partitions_for(&Pattern::new("metrics/#")?)
            .await?;
        let ends: PartitionOffsets = partitions
            .iter()
            .map(|partition| (partition.id, ends.get(partition.id)))
            .collect();

        let stored_days = self.pool.days().await?;
        let days: Vec<_> = stored_days
            .into_iter()
            .map(|day| *day.start().max(times.start())..*day.end().min(times.end()) + 1)
            .filter(|day| !day.is_empty())
            .collect();
        let parts_max = (tasks as u64 * SPLITS_PER_TASK).div_ceil(days.len().max(1) as u64);
        let parts = days
            .into_iter()
            .flat_map(|day| split_range(day, SPLIT_MS_MIN, parts_max));
        Ok(parts
            .map(|part| SplitRange::Times(part.start..=part.end - 1, ends.clone()))
            .collect())
    }

    /// Divides ranges of offsets into splits, and assigns them to tasks like [`Self::assign`].
    pub fn assign_splits(
        &self,
        format: LineFormat,
        scans: &[PartitionScan],
        tasks: usize,
    ) -> Vec<Vec<LogSplit>> {
        let parts_max = tasks as u64 * SPLITS_PER_TASK;
        let mut splits = Vec::new();
        for scan in scans {
            for offsets in split_range(scan.offsets.clone(), SPLIT_OFFSETS_MIN, parts_max) {
                splits.push(LogSplit {
                    format,
                    pattern: scan.pattern.clone(),
                    range: SplitRange::Offsets(scan.partition, offsets),
                    account: self.pool.restriction().map(str::to_owned),
                });
            }
        }
        self.assign(splits, tasks)
    }

    /// Assigns splits round-robin to at most `tasks` tasks. Returns one list of splits per task, and always at least
    /// one list.
    pub fn assign(&self, splits: Vec<LogSplit>, tasks: usize) -> Vec<Vec<LogSplit>> {
        self.progress.add_splits(splits.len());
        let mut assigned = vec![Vec::new(); tasks.min(splits.len()).max(1)];
        for (task, split) in (0..assigned.len()).cycle().zip(splits) {
            assigned[task].push(split);
        }
        assigned
    }
}

async fn end_offsets(pool: &ConnectionPool) -> Result<PartitionOffsets> {
    Ok(pool
        .partitions()
        .await?
        .into_iter()
        .map(|partition| (partition.id, partition.end))
        .collect())
}

/// Returns the offsets between `from`, or else the log start offset, and `to` in each partition that has any.
fn ranges(
    partitions: &[PartitionInfo],
    from: Option<&PartitionOffsets>,
    to: &PartitionOffsets,
) -> Result<Vec<(PartitionId, Range<u64>)>> {
    let mut ranges = Vec::new();
    for &PartitionInfo { id, start, end, .. } in partitions {
        let from = from.map_or(start, |from| from.get(id));
        let to = to.get(id).min(end);
        if from < to {
            ensure!(
                from >= start,
                "retention has deleted the offsets {from} to {start} of partition {id} before this job \
                 has read them: `aklight job retry` continues without them"
            );
            ranges.push((id, from.0..to.0));
        }
    }
    Ok(ranges)
}

/// Divides a range into at most `parts_max` ranges of nearly equal length, which is at least `length_min`.
fn split_range(
    offsets: Range<u64>,
    length_min: u64,
    parts_max: u64,
) -> impl Iterator<Item = Range<u64>> {
    let length = offsets.end.saturating_sub(offsets.start);
    let parts = (length / length_min).clamp(1, parts_max);
    let step = length.div_ceil(parts).max(1);
    offsets
        .clone()
        .step_by(step as usize)
        .map(move |start| start..(start + step).min(offsets.end))
}

#[cfg(test)]
mod tests {
    use aklight_common::Offset;

    use super::*;

    #[test]
    fn a_new_partition_is_read_from_offset_0_by_the_first_run_that_knows_it() {
        let positions =
            |json: &str| serde_json::from_str::<PartitionOffsets>(json).expect("positions");
        let partition = |id, start| PartitionInfo {
            id: PartitionId(id),
            leader: None,
            start: Offset(start),
            end: Offset(9),
        };

        // Partition 4 was deleted, 6 is newer than the previous run, and 8 is newer than this one.
        let from = positions(r#"{"0":5,"4":7}"#);
        let to = positions(r#"{"0":8,"4":9,"6":3}"#);
        let read = ranges(
            &[partition(0, 2), partition(6, 0), partition(8, 1)],
            Some(&from),
            &to,
        );
        assert_eq!(
            read.expect("ranges"),
            [(PartitionId(0), 5..8), (PartitionId(6), 0..3)]
        );

        let error = ranges(&[partition(6, 1)], Some(&from), &to).expect_err("a record is gone");
        assert!(
            error.to_string().contains("offsets 0 to 1 of partition 6"),
            "{error}"
        );
    }

    #[test]
    fn the_parts_of_a_range_cover_it_once() {
        for (start, end) in [(5, 5), (9, 3), (0, 1), (7, 150_000), (3, 10_000_020)] {
            let parts: Vec<_> = split_range(start..end, SPLIT_OFFSETS_MIN, 16).collect();
            assert!(parts.len() <= 16);
            let reached = parts.iter().fold(start, |next, part| {
                assert!(part.start == next && part.end > next, "{parts:?}");
                part.end
            });
            assert_eq!(reached, end.max(start));
        }
    }
}
