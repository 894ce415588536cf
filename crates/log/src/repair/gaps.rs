//! The gaps of a log: the ranges of missing entries, which can be requested from another broker.

use aklight_common::RaftIndex;

use crate::open_report::{Corruption, MissingTail};
use crate::recovery::RecoveredLog;

/// A range of entries that the log lacks. The field `missing_tail` is set if the range is at the end of the log.
pub(super) struct MissingEntries {
    /// All missing entries of this gap, as one corrupt range. Its `segment` and `position` say where the gap begins.
    pub corruption: Corruption,
    pub missing_tail: Option<MissingTail>,
    /// The corrupt ranges that make up the gap. Usually there is one. There are several if the corruption continues
    /// from one segment into the next, because recovery reports a range for each segment.
    pub ranges: Vec<Corruption>,
}

/// Returns the gaps in a log, in order. Corrupt entries that have been purged in the
/// meantime are left out.
pub(super) fn find_gaps(recovered: &RecoveredLog) -> Vec<MissingEntries> {
    let mut corruptions = recovered.report.corruptions.clone();
    if let Some(purged) = recovered.purged {
        corruptions.retain(|corruption| {
            corruption.resume_index > purged.index.next() || corruption.resume > purged.end_offset
        });
    }

    corruptions.sort_by_key(|corruption| {
        (
            corruption.from_index,
            corruption.from,
            corruption.resume_index,
        )
    });

    let mut gaps: Vec<MissingEntries> = Vec::new();
    for corruption in corruptions {
        match gaps.last_mut() {
            Some(gap) if gap.is_continued_by(&corruption) => gap.add(corruption),
            _ => gaps.push(MissingEntries {
                corruption: corruption.clone(),
                missing_tail: None,
                ranges: vec![corruption],
            }),
        }
    }

    if let Some(missing_tail) = recovered.report.missing_tail
        && let Some(end) = gaps
            .iter_mut()
            .rfind(|gap| gap.corruption.from_index == missing_tail.from_index)
    {
        end.missing_tail = Some(missing_tail);
    }
    gaps
}

/// Returns the index at which a log begins, even if the entry at that index is missing.
pub(super) fn first_index(recovered: &RecoveredLog) -> RaftIndex {
    recovered
        .purged
        .map_or(RaftIndex(0), |position| position.index.next())
}

impl MissingEntries {
    /// Whether the gap is only a range of corrupt bytes, with no entry lost.
    pub(super) fn has_no_missing_entries(&self) -> bool {
        let Corruption {
            from,
            resume,
            from_index,
            resume_index,
            bytes,
            ..
        } = self.corruption;
        self.missing_tail.is_none() && (from_index, from) == (resume_index, resume) && bytes > 0
    }

    /// Whether this gap and the corrupt range `next` are one loss that crosses a segment
    /// boundary. Recovery reports such a loss as two ranges. The first one contains offsets but no Raft indexes,
    /// because recovery cannot tell the index at the boundary.
    fn is_continued_by(&self, next: &Corruption) -> bool {
        let Corruption {
            from,
            resume,
            from_index,
            resume_index,
            ..
        } = self.corruption;
        from_index == resume_index
            && from < resume
            && (next.from_index, next.from) == (resume_index, resume)
    }

    fn add(&mut self, corruption: Corruption) {
        self.corruption.resume = corruption.resume;
        self.corruption.resume_index = corruption.resume_index;
        self.ranges.push(corruption);
    }
}
