//! The records that were observed at each offset of one partition.
//!
//! Offsets are contiguous but may begin at any number, because of retention or because the cluster is older than the
//! test. They are therefore stored in pages of [`PAGE_LEN`] offsets, and only pages that are used are allocated.

use std::collections::BTreeMap;

use aklight_common::Offset;

use crate::RecordId;

/// The number of offsets in a page. It is large enough to keep the map of pages small, and small enough
/// that a nearly empty page wastes little memory.
const PAGE_LEN: u64 = 4096;

const EMPTY: RecordId = RecordId(u64::MAX);

/// The record that was observed at each offset of one partition.
#[derive(Debug, Default)]
pub(crate) struct RecordsByOffset {
    pages: BTreeMap<u64, Box<[RecordId]>>,
}

impl RecordsByOffset {
    pub fn get(&self, offset: Offset) -> Option<RecordId> {
        let page = self.pages.get(&(offset.0 / PAGE_LEN))?;
        let position = usize::try_from(offset.0 % PAGE_LEN).ok()?;
        page.get(position)
            .copied()
            .filter(|record| *record != EMPTY)
    }

    /// Stores the first record that was observed at an offset. Later calls for the same offset change nothing.
    pub fn insert(&mut self, offset: Offset, record: RecordId) {
        let page = self
            .pages
            .entry(offset.0 / PAGE_LEN)
            .or_insert_with(new_page);
        let position = usize::try_from(offset.0 % PAGE_LEN).ok();
        if let Some(slot) = position.and_then(|position| page.get_mut(position))
            && *slot == EMPTY
        {
            *slot = record;
        }
    }

    /// Returns all records that were observed, in the order of their offsets.
    pub fn iter(&self) -> impl Iterator<Item = (Offset, RecordId)> + '_ {
        self.pages.iter().flat_map(|(page_number, page)| {
            (page_number * PAGE_LEN..)
                .zip(page.iter().copied())
                .filter(|(_, record)| *record != EMPTY)
                .map(|(offset, record)| (Offset(offset), record))
        })
    }
}

fn new_page() -> Box<[RecordId]> {
    std::iter::repeat_n(EMPTY, usize::try_from(PAGE_LEN).unwrap_or(0)).collect()
}

/// A set of offsets, stored as one bit each.
#[derive(Debug, Default)]
pub(crate) struct OffsetSet {
    words: BTreeMap<u64, u64>,
}

impl OffsetSet {
    /// Adds an offset. Returns `false` if the set already contained it.
    pub fn insert(&mut self, offset: Offset) -> bool {
        let word = self.words.entry(offset.0 / 64).or_default();
        let bit = 1 << (offset.0 % 64);
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }

    pub fn contains(&self, offset: Offset) -> bool {
        self.words
            .get(&(offset.0 / 64))
            .is_some_and(|word| word & (1 << (offset.0 % 64)) != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_observation_wins_and_iteration_is_ordered() {
        let mut records = RecordsByOffset::default();
        for offset in [9_000_000_000, 0, PAGE_LEN - 1, PAGE_LEN] {
            records.insert(Offset(offset), RecordId(offset));
            records.insert(Offset(offset), RecordId(7));
        }

        let actual: Vec<_> = records
            .iter()
            .map(|(offset, record)| (offset.0, record.0))
            .collect();
        let expected = [0, PAGE_LEN - 1, PAGE_LEN, 9_000_000_000].map(|offset| (offset, offset));
        assert_eq!(actual, expected);
        assert_eq!(records.get(Offset(1)), None);
    }

    #[test]
    fn a_set_contains_its_offsets() {
        let mut offsets = OffsetSet::default();
        assert!(offsets.insert(Offset(64)) && !offsets.insert(Offset(64)));
        assert_eq!(
            [64, 0, 128].map(|offset| offsets.contains(Offset(offset))),
            [true, false, false]
        );
    }
}
