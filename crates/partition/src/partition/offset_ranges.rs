//! A set of offsets, which is stored as ranges.

use std::ops::Range;

use aklight_common::Offset;
use serde::{Deserialize, Serialize};

/// Ordered ranges of offsets. No two of them overlap or touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetRanges(Vec<Range<u64>>);

impl OffsetRanges {
    /// Returns the number of ranges.
    pub(crate) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds ranges, which may be in any order and may overlap.
    pub fn extend(&mut self, ranges: impl IntoIterator<Item = Range<u64>>) {
        self.0.extend(ranges);
        self.0.sort_by_key(|range| range.start);
        self.0.dedup_by(|next, previous| {
            let is_adjacent = next.start <= previous.end;
            if is_adjacent {
                previous.end = previous.end.max(next.end);
            }
            is_adjacent
        });
    }

    /// Removes the ranges that end at or before `offset`.
    pub(crate) fn remove_before(&mut self, offset: Offset) {
        self.0 = self.ranges_from(offset.0).to_vec();
    }

    fn ranges_from(&self, offset: u64) -> &[Range<u64>] {
        &self.0[self.0.partition_point(|range| range.end <= offset)..]
    }

    fn range_of(&self, offset: u64) -> Option<&Range<u64>> {
        self.ranges_from(offset)
            .first()
            .filter(|range| range.start <= offset)
    }

    /// Whether an offset is in one of the ranges.
    pub fn contains(&self, offset: Offset) -> bool {
        self.range_of(offset.0).is_some()
    }

    /// Returns the first offset at or after `offset` that is in the set.
    pub fn next(&self, offset: Offset) -> Option<Offset> {
        self.ranges_from(offset.0)
            .first()
            .map(|range| offset.max(Offset(range.start)))
    }

    /// Returns the first offset at or after `offset` that is not in the set.
    pub(crate) fn next_absent(&self, offset: Offset) -> Offset {
        self.range_of(offset.0)
            .map_or(offset, |range| Offset(range.end))
    }

    /// Returns the last offset before `end` that is not in the set.
    pub(crate) fn last_absent(&self, end: Offset) -> Option<Offset> {
        let last = end.0.checked_sub(1)?;
        self.range_of(last)
            .map_or(Some(last), |range| range.start.checked_sub(1))
            .map(Offset)
    }

    /// Returns how many of these offsets are in the set.
    pub fn count(&self, Range { start, end }: Range<u64>) -> u64 {
        let ranges = self
            .ranges_from(start)
            .iter()
            .take_while(|range| range.start < end);
        ranges
            .map(|range| range.end.min(end).saturating_sub(range.start.max(start)))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_behave_like_a_set_of_offsets(added in prop::collection::vec((0_u64..40, 1_u64..6), 0..8), at in 0_u64..50, end in 0_u64..50) {
            let mut ranges = OffsetRanges::default();
            added.iter().for_each(|(start, length)| ranges.extend(std::iter::once(*start..start + length)));
            let set: BTreeSet<_> = added.iter().flat_map(|(start, length)| *start..start + length).collect();
            let is_absent = |offset: &u64| !set.contains(offset);
            prop_assert_eq!(ranges.contains(Offset(at)), set.contains(&at));
            prop_assert_eq!(ranges.next(Offset(at)), set.range(at..).next().copied().map(Offset));
            prop_assert_eq!(Some(ranges.next_absent(Offset(at)).0), (at..).find(is_absent));
            prop_assert_eq!(ranges.last_absent(Offset(at)), (0..at).rfind(is_absent).map(Offset));
            prop_assert_eq!(ranges.count(at..end), (at..end).filter(|it| set.contains(it)).count() as u64);
        }
    }
}
