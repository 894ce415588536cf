//! The offsets that one run reads. Every table of the run ends at the same offsets, however often the run is retried.

use std::ops::Range;
use std::sync::Arc;

use aklight_client::{ConnectionPool, PartitionInfo};
use aklight_common::Pattern;
use anyhow::{Result, ensure};
use tokio::sync::OnceCell;

use super::split::{LineFormat, LogSplit};
use crate::progress::RunProgress;

/// The minimum number of offsets in a split. The SQL engine reads each split as a file.
const SPLIT_OFFSETS_MIN: u64 = 50_000;

/// The maximum number of splits of a partition per task. With several splits per task, all tasks get work even if a
/// table's records lie in only a part of the partition.
const SPLITS_PER_TASK: u64 = 8;

/// The range of offsets that one run of a job reads. Each list has one offset per partition.
#[derive(Debug, Clone, Default)]
pub struct OffsetWindow {
    /// The first offsets that the job's previous run did not read. If the list is empty, all records count as new.
    pub from: Vec<u64>,
    /// The end offsets. If the list is empty, the run uses the ends of the log at the time of its first read.
    pub to: Vec<u64>,
}

/// A view of the log with fixed end offsets, so that all tables of one run read up to the same point.
#[derive(Debug)]
pub struct LogSnapshot {
    pub pool: ConnectionPool,
    pub progress: Arc<RunProgress>,
    window: OffsetWindow,
    /// The partitions. They are requested only when a topic is read, so that a query over files needs no broker.
    partitions: OnceCell<Vec<PartitionInfo>>,
}

impl LogSnapshot {
    pub fn new(pool: ConnectionPool, window: OffsetWindow, progress: Arc<RunProgress>) -> Self {
        Self { pool, progress, window, partitions: OnceCell::new() }
    }

    /// Returns the range of offsets to read in each partition. If `only_new` is set, a range begins where the previous
    /// run ended, and otherwise at the oldest stored record.
    pub async fn offsets(&self, only_new: bool) -> Result<Vec<Range<u64>>> {
        let partitions = self.partitions.get_or_try_init(|| self.pool.partitions()).await?;
        let range = |(index, &PartitionInfo { id, start, end, .. }): (usize, _)| {
            let from = self.window.from.get(index).filter(|_| only_new).map_or(start.0, |it| *it);
            ensure!(
                from >= start.0,
                "retention has deleted the offsets {from} to {start} of partition {id} before this job \
                 has read them: `aklight job retry` continues without them"
            );
            Ok(from..self.window.to.get(index).map_or(end.0, |to| end.0.min(*to)))
        };
        partitions.iter().enumerate().map(range).collect()
    }

    /// Divides ranges of offsets into splits, and assigns them round-robin to at most `tasks` tasks. Returns one list
    /// of splits per task, and always at least one list.
    pub fn assign_splits(
        &self,
        format: LineFormat,
        ranges: &[(Pattern, u32, Range<u64>)],
        tasks: usize,
    ) -> Vec<Vec<LogSplit>> {
        let mut splits = Vec::new();
        for &(ref pattern, partition, ref offsets) in ranges {
            for offsets in split_range(offsets.clone(), tasks as u64 * SPLITS_PER_TASK) {
                splits.push(LogSplit { format, pattern: pattern.clone(), partition, offsets });
            }
        }
        self.progress.add_splits(splits.len());
        let mut assigned = vec![Vec::new(); tasks.min(splits.len()).max(1)];
        for (task, split) in (0..assigned.len()).cycle().zip(splits) {
            assigned[task].push(split);
        }
        assigned
    }
}

/// Divides a range into at most `parts_max` ranges of nearly equal length.
fn split_range(offsets: Range<u64>, parts_max: u64) -> impl Iterator<Item = Range<u64>> {
    let length = offsets.end.saturating_sub(offsets.start);
    let step = length.div_ceil((length / SPLIT_OFFSETS_MIN).clamp(1, parts_max)).max(1);
    offsets.clone().step_by(step as usize).map(move |start| start..(start + step).min(offsets.end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_range_cover_it_once() {
        for (start, end) in [(5, 5), (9, 3), (0, 1), (7, 150_000), (3, 10_000_020)] {
            let parts: Vec<_> = split_range(start..end, 16).collect();
            assert!(parts.len() <= 16);
            let reached = parts.iter().fold(start, |next, part| {
                assert!(part.start == next && part.end > next, "{parts:?}");
                part.end
            });
            assert_eq!(reached, end.max(start));
        }
    }
}
