//! The offsets that one run reads. Every table of the run ends at the same offsets, however often the run is repeated.

use std::ops::Range;
use std::sync::Arc;

use aklight_common::Pattern;
use aklight_common::client::{PartitionInfo, Pool};
use anyhow::{Result, ensure};
use tokio::sync::OnceCell;

use super::piece::{Piece, Shape};
use crate::progress::Progress;

/// The smallest number of offsets that is worth a piece of its own.
const PIECE_OFFSETS_MIN: u64 = 50_000;

/// The number of pieces of a partition for each task. A table may fill only a part of a partition, and its records
/// should still be spread over all tasks.
const PIECES_PER_TASK: u64 = 8;

/// The input of a run, as an offset for each partition.
#[derive(Debug, Clone, Default)]
pub struct Window {
    /// Where the new records begin. If it is empty, all records are new.
    pub from: Vec<u64>,
    /// The end offsets. If the list is empty, the run uses the ends of the log at the time of its first read.
    pub to: Vec<u64>,
}

/// The log as one run sees it.
#[derive(Debug)]
pub struct Snapshot {
    /// The connections.
    pub pool: Pool,
    /// The progress of the run.
    pub progress: Arc<Progress>,
    window: Window,
    /// The partitions. They are requested only when a topic is read, so that a query over files needs no broker.
    partitions: OnceCell<Vec<PartitionInfo>>,
}

impl Snapshot {
    /// Creates the snapshot of a window.
    pub fn new(pool: Pool, window: Window, progress: Arc<Progress>) -> Self {
        Self { pool, progress, window, partitions: OnceCell::new() }
    }

    /// Returns the offsets to read in each partition: all that are kept, or only the new ones.
    pub async fn offsets(&self, only_new: bool) -> Result<Vec<Range<u64>>> {
        let partitions = self.partitions.get_or_try_init(|| self.pool.partitions()).await?;
        let range = |(at, &PartitionInfo { id, start, end, .. }): (usize, _)| {
            let from = self.window.from.get(at).filter(|_| only_new).map_or(start.0, |it| *it);
            ensure!(
                from >= start.0,
                "retention has deleted the offsets {from} to {start} of partition {id} before this job \
                 has read them: `aklight job retry` continues without them"
            );
            Ok(from..self.window.to.get(at).map_or(end.0, |to| end.0.min(*to)))
        };
        partitions.iter().enumerate().map(range).collect()
    }

    /// Cuts ranges of offsets into pieces, and deals them out to at most `tasks` tasks. There is at least one task.
    pub fn deal(
        &self,
        shape: Shape,
        ranges: &[(Pattern, u32, Range<u64>)],
        tasks: usize,
    ) -> Vec<Vec<Piece>> {
        let pieces = ranges.iter().flat_map(|(pattern, partition, offsets)| {
            let piece =
                |offsets| Piece { shape, pattern: pattern.clone(), partition: *partition, offsets };
            cut(offsets.clone(), tasks as u64 * PIECES_PER_TASK).map(piece).collect::<Vec<_>>()
        });
        let pieces: Vec<_> = pieces.collect();
        self.progress.add_pieces(pieces.len());
        let mut dealt = vec![Vec::new(); tasks.min(pieces.len()).max(1)];
        for (task, piece) in (0..dealt.len()).cycle().zip(pieces) {
            dealt[task].push(piece);
        }
        dealt
    }
}

/// Cuts a range into at most `parts_max` ranges of nearly equal length.
fn cut(offsets: Range<u64>, parts_max: u64) -> impl Iterator<Item = Range<u64>> {
    let length = offsets.end.saturating_sub(offsets.start);
    let step = length.div_ceil((length / PIECE_OFFSETS_MIN).clamp(1, parts_max)).max(1);
    offsets.clone().step_by(step as usize).map(move |start| start..(start + step).min(offsets.end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_range_cover_it_once() {
        for (start, end) in [(5, 5), (9, 3), (0, 1), (7, 150_000), (3, 10_000_020)] {
            let parts: Vec<_> = cut(start..end, 16).collect();
            assert!(parts.len() <= 16);
            let reached = parts.iter().fold(start, |next, part| {
                assert!(part.start == next && part.end > next, "{parts:?}");
                part.end
            });
            assert_eq!(reached, end.max(start));
        }
    }
}
