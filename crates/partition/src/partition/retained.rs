//! The retained record of each topic: the newest one that has the header [`RETAIN_HEADER`]. An empty payload clears it.
//!
//! Retention keeps the records that this table names (`retention/required.rs`). A topic can have entries in several
//! partitions, for example after a stream has claimed it. The newest entry counts, so the table also remembers that a
//! topic was cleared, until the older entries are released.
//!
//! A snapshot holds the current table. A restored table ignores the records that it already covers.

use aklight_common::record::Record;
use aklight_common::tree::TopicTree;
use aklight_common::{Offset, Pattern};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::timestamp::CLOCK_SKEW_US_MAX;

/// The header that makes a record the retained one of its topic. Its value is empty, or the number of seconds for
/// which the record is kept.
pub const RETAIN_HEADER: &str = "aklight.retain";

/// The memory that an entry takes, which counts against the quota in addition to its record.
const ENTRY_BYTES: u64 = 256;

/// The newest record of a topic that has the header `RETAIN_HEADER`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedEntry {
    /// The offset of the record.
    pub offset: u64,
    /// The time of the record, in microseconds since the Unix epoch.
    pub(crate) time_us: u64,
    /// What the record counts against the quota, in bytes.
    pub bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_us: Option<u64>,
    /// Whether the record has cleared the topic.
    #[serde(skip)]
    pub(crate) is_cleared: bool,
}

impl RetainedEntry {
    /// Whether the topic has a retained record that has not expired.
    pub(crate) fn is_live(&self, now_us: u64) -> bool {
        !self.is_cleared && self.expires_us.is_none_or(|expires_us| now_us < expires_us)
    }

    /// Whether the record must be kept. One that has expired long ago may only show a wrong clock.
    pub fn is_required(&self, now_us: u64, is_clock_steady: bool) -> bool {
        let is_overdue =
            !self.is_cleared && !self.is_live(now_us.saturating_sub(CLOCK_SKEW_US_MAX));
        self.is_live(now_us) || (is_overdue && !is_clock_steady)
    }
}

/// The retained records of one partition.
#[derive(Debug, Default)]
pub struct RetainedRecords(RwLock<RetainedTable>);

#[derive(Debug, Default)]
struct RetainedTable {
    entries: TopicTree<RetainedEntry>,
    bytes: u64,
    /// The table already reflects all records before this offset. If one of them is applied again, it is ignored.
    next: u64,
}

impl RetainedTable {
    fn insert(&mut self, topic: &str, entry: RetainedEntry) {
        self.bytes += entry.bytes;
        if let Some(old) = self.entries.insert(topic, entry) {
            self.bytes -= old.bytes;
        }
    }
}

/// The retained records in the form in which a checkpoint saves them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RetainedCheckpoint {
    positions: Vec<(String, RetainedEntry)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    cleared: Vec<(String, RetainedEntry)>,
    next: u64,
}

/// Returns what a retained record counts against the quota, in bytes.
#[inline]
pub fn retained_bytes(record: &Record<'_>) -> u64 {
    if record.payload.is_empty() {
        0
    } else {
        u64::from(aklight_queue::size(record)) + ENTRY_BYTES
    }
}

impl RetainedRecords {
    /// Applies a committed record.
    pub(super) fn apply(&self, offset: Offset, record: &Record<'_>) {
        let Some(header) = record.attributes.header(RETAIN_HEADER) else {
            return;
        };
        let mut table = self.0.write();
        if offset.0 < table.next {
            return;
        }

        table.next = offset.0 + 1;
        let seconds = std::str::from_utf8(header)
            .ok()
            .and_then(|text| text.parse::<u64>().ok());
        let lifetime_us =
            seconds.map(|seconds| seconds.saturating_add(1).saturating_mul(1_000_000));
        let entry = RetainedEntry {
            offset: offset.0,
            time_us: record.time_us,
            bytes: retained_bytes(record),
            expires_us: lifetime_us.map(|lifetime_us| record.time_us.saturating_add(lifetime_us)),
            is_cleared: record.payload.is_empty(),
        };
        table.insert(record.topic, entry);
    }

    /// Removes the entry of a topic, if its record is at `offset`.
    pub fn release(&self, topic: &str, offset: u64) {
        let mut table = self.0.write();
        let is_at_offset = table
            .entries
            .get(topic)
            .is_some_and(|entry| entry.offset == offset);
        if is_at_offset && let Some(old) = table.entries.remove(topic) {
            table.bytes -= old.bytes;
        }
    }

    /// Returns the retained record of a topic, if it has one.
    pub fn get(&self, topic: &str) -> Option<RetainedEntry> {
        self.0.read().entries.get(topic).copied()
    }

    /// Returns what all entries count against the quota, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.read().bytes
    }

    /// Returns the entries whose topic matches a pattern.
    pub(crate) fn matching(&self, pattern: &Pattern) -> Vec<(String, RetainedEntry)> {
        let mut entries = Vec::new();
        self.0
            .read()
            .entries
            .matching(pattern, &mut |topic, entry| {
                entries.push((topic.to_owned(), *entry))
            });
        entries
    }

    /// Returns the entries whose record lies before an offset.
    pub fn before(&self, end: Offset) -> Vec<(String, RetainedEntry)> {
        let mut entries = Vec::new();
        self.0.read().entries.for_each(&mut |topic, entry| {
            if entry.offset < end.0 {
                entries.push((topic.to_owned(), *entry));
            }
        });
        entries
    }

    /// Returns the table for a checkpoint, or `None` if no record was ever retained.
    pub(super) fn save(&self) -> Option<RetainedCheckpoint> {
        let table = self.0.read();
        let mut saved = RetainedCheckpoint {
            next: table.next,
            ..RetainedCheckpoint::default()
        };
        table.entries.for_each(&mut |topic, entry| {
            let list = if entry.is_cleared {
                &mut saved.cleared
            } else {
                &mut saved.positions
            };
            list.push((topic.to_owned(), *entry));
        });
        (table.next > 0).then_some(saved)
    }

    /// Replaces the table by that of a checkpoint.
    pub(super) fn restore(&self, saved: Option<RetainedCheckpoint>) {
        let RetainedCheckpoint {
            positions,
            cleared,
            next,
        } = saved.unwrap_or_default();

        let mut table = RetainedTable {
            next,
            ..RetainedTable::default()
        };
        for (entries, is_cleared) in [(positions, false), (cleared, true)] {
            for (topic, entry) in entries {
                let entry = RetainedEntry {
                    is_cleared,
                    ..entry
                };
                table.insert(&topic, entry);
            }
        }
        *self.0.write() = table;
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::record::RecordAttributesBuf;

    use super::*;

    fn apply(table: &RetainedRecords, offset: u64, topic: &str, payload: &str) {
        let mut attributes = RecordAttributesBuf::default();
        attributes.push(RETAIN_HEADER, b"");
        let record = Record::new(topic, b"", payload.as_bytes());
        table.apply(
            Offset(offset),
            &Record {
                attributes: attributes.get(),
                ..record
            },
        );
    }

    fn offsets(table: &RetainedRecords) -> Vec<u64> {
        let entries = table
            .before(Offset(u64::MAX))
            .into_iter()
            .map(|(_, entry)| entry);
        entries
            .filter(|entry| entry.is_live(0))
            .map(|entry| entry.offset)
            .collect()
    }

    #[test]
    fn a_record_replaces_the_retained_one_and_an_empty_one_clears_it() {
        let table = RetainedRecords::default();
        apply(&table, 1, "a", "old");
        apply(&table, 3, "a", "new");
        assert_eq!(offsets(&table), [3]);
        apply(&table, 5, "a", "");
        assert!(offsets(&table).is_empty());
    }

    #[test]
    fn a_restored_table_ignores_the_records_that_it_covers() {
        let table = RetainedRecords::default();
        let restored = RetainedRecords::default();
        apply(&table, 1, "a", "old");
        apply(&table, 3, "a", "new");
        restored.restore(table.save());
        apply(&restored, 1, "a", "old");
        assert_eq!(offsets(&restored), [3]);
    }
}
