//! The offsets that one run reads. Every table of the run ends at the same offsets, however often the run is repeated.

use std::ops::Range;
use std::sync::Arc;

use aklight_common::Pattern;
use aklight_common::client::{PartitionInfo, Pool};
use anyhow::{Result, ensure};
use tokio::sync::OnceCell;

use super::piece::{Piece, Shape};
use crate::progress::Progress;

/// A range of offsets is not cut into pieces that are shorter than this. The SQL engine reads each piece as a file.
const PIECE_OFFSETS_MIN: u64 = 50_000;

/// A partition is cut into at most this many pieces per task. With several pieces per task, all tasks get work even if
/// a table's records lie in only a part of the partition.
const PIECES_PER_TASK: u64 = 8;

/// The range of offsets that one run of a job reads. Each list has one offset per partition.
#[derive(Debug, Clone, Default)]
pub struct Window {
    /// The first offsets that the job's previous run did not read. If the list is empty, all records count as new.
    pub from: Vec<u64>,
    /// The end offsets. If the list is empty, the run uses the ends of the log at the time of its first read.
    pub to: Vec<u64>,
}

/// A view of the log with fixed end offsets, so that all tables of one run read up to the same point.
#[derive(Debug)]
pub struct Snapshot {
    /// The connections to the brokers.
    pub pool: Pool,
    /// The progress of the run.
    pub progress: Arc<Progress>,
    window: Window,
    /// The partitions. They are requested only when a topic is read, so that a query over files needs no broker.
    partitions: OnceCell<Vec<PartitionInfo>>,
}

impl Snapshot {
    /// Creates a snapshot that is limited to the offsets in `window`.
    pub fn new(pool: Pool, window: Window, progress: Arc<Progress>) -> Self {
        Self { pool, progress, window, partitions: OnceCell::new() }
    }

    /// Returns the range of offsets to read in each partition. If `only_new` is set, a range begins where the previous
    /// run ended, and otherwise at the oldest stored record.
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

    /// Cuts ranges of offsets into pieces, and distributes them round-robin over at most `tasks` tasks. Returns one
    /// list of pieces per task, and always at least one list.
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
