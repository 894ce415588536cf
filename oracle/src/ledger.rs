//! The records that were seen at each offset of one partition.
//!
//! Offsets are dense but may begin at any number, because of retention or because the cluster is older than the test.
//! They are therefore stored in pages of [`CHUNK`] offsets, and only pages that are used are allocated.

use std::collections::BTreeMap;

use aklight_common::Offset;

use crate::RecordId;

/// The number of offsets in a page. It is large enough to keep the map of pages small, and small enough
/// that a nearly empty page wastes little memory.
const CHUNK: u64 = 4096;

const NOTHING: RecordId = RecordId(u64::MAX);

/// The record that was seen at each offset of one partition.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    chunks: BTreeMap<u64, Box<[RecordId]>>,
}

impl Ledger {
    /// Returns the record that was seen at an offset.
    pub fn get(&self, offset: Offset) -> Option<RecordId> {
        let page = self.chunks.get(&(offset.0 / CHUNK))?;
        let place = usize::try_from(offset.0 % CHUNK).ok()?;
        page.get(place).copied().filter(|record| *record != NOTHING)
    }

    /// Stores the first record that was seen at an offset. Later calls for the same offset change nothing.
    pub fn note(&mut self, offset: Offset, record: RecordId) {
        let page = self.chunks.entry(offset.0 / CHUNK).or_insert_with(new_page);
        let place = usize::try_from(offset.0 % CHUNK).ok();
        if let Some(slot) = place.and_then(|place| page.get_mut(place))
            && *slot == NOTHING
        {
            *slot = record;
        }
    }

    /// Returns all records that were seen, in the order of their offsets.
    pub fn iter(&self) -> impl Iterator<Item = (Offset, RecordId)> + '_ {
        self.chunks.iter().flat_map(|(chunk, page)| {
            (chunk * CHUNK..)
                .zip(page.iter().copied())
                .filter(|(_, record)| *record != NOTHING)
                .map(|(offset, record)| (Offset(offset), record))
        })
    }
}

fn new_page() -> Box<[RecordId]> {
    std::iter::repeat_n(NOTHING, usize::try_from(CHUNK).unwrap_or(0)).collect()
}

/// A set of offsets, stored as one bit each.
#[derive(Debug, Default)]
pub(crate) struct Offsets {
    words: BTreeMap<u64, u64>,
}

impl Offsets {
    /// Adds an offset. Returns `false` if the set already contained it.
    pub fn add(&mut self, offset: Offset) -> bool {
        let (word, bit) = (self.words.entry(offset.0 / 64).or_default(), 1 << (offset.0 % 64));
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }

    /// Whether the set contains an offset.
    pub fn has(&self, offset: Offset) -> bool {
        self.words.get(&(offset.0 / 64)).is_some_and(|word| word & (1 << (offset.0 % 64)) != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_sight_stays_and_all_come_in_order() {
        let mut ledger = Ledger::default();
        for offset in [9_000_000_000, 0, CHUNK - 1, CHUNK] {
            ledger.note(Offset(offset), RecordId(offset));
            ledger.note(Offset(offset), RecordId(7));
        }
        let all: Vec<_> = ledger.iter().map(|(offset, record)| (offset.0, record.0)).collect();
        let expect = [0, CHUNK - 1, CHUNK, 9_000_000_000].map(|offset| (offset, offset));
        assert_eq!(all, expect);
        assert_eq!(ledger.get(Offset(1)), None);
    }

    #[test]
    fn a_set_knows_its_offsets() {
        let mut offsets = Offsets::default();
        assert!(offsets.add(Offset(64)) && !offsets.add(Offset(64)));
        assert!(offsets.has(Offset(64)) && !offsets.has(Offset(0)) && !offsets.has(Offset(128)));
    }
}
