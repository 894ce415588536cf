//! The retained record of each topic: the newest one that has the header [`RETAIN_HEADER`]. An empty payload clears it.
//!
//! Retention must not delete a retained record, so a copy is appended to the topic [`RETAINED_COPIES_TOPIC`] first. The
//! key of a copy holds the offset of the record that the copy replaces. A copy has no effect if the topic has a newer
//! retained record by then, so any broker may write one at any time.
//!
//! A snapshot holds the current table of retained records. A restored table ignores the records that it already covers.

use aklight_common::record::Record;
use aklight_common::tree::TopicTree;
use aklight_common::{Offset, Pattern};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

/// The header that makes a record the retained one of its topic. Its value is empty, or the number of seconds for
/// which the record is kept.
pub const RETAIN_HEADER: &str = "aklight.retain";

/// The topic that holds the copies of retained records. Only brokers write to it.
pub const RETAINED_COPIES_TOPIC: &str = "$retained";

/// Where a retained record is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct RetainedPosition {
    /// The offset of the record, or of its newest copy.
    #[serde(rename = "now")]
    current: u64,
    /// The offset at which the record was first stored.
    first: u64,
}

/// The position of each topic's retained record (its newest record with the header `RETAIN_HEADER`) in one partition.
#[derive(Debug, Default)]
pub struct RetainedRecords(RwLock<RetainedTable>);

#[derive(Debug, Default)]
struct RetainedTable {
    positions: TopicTree<RetainedPosition>,
    /// The table already reflects all records before this offset. If one of them is applied again, it is ignored.
    next: u64,
}

/// The retained records in the form in which a checkpoint saves them.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetainedCheckpoint {
    positions: Vec<(String, RetainedPosition)>,
    next: u64,
}

/// Returns the key for the copy of a record. `offset` is where the record, or its previous copy, is stored.
pub fn copy_key(offset: Offset, time_us: u64, topic: &str) -> String {
    format!("{offset}/{time_us}/{topic}")
}

fn parse_copy_key(key: &[u8]) -> Option<(u64, u64, &str)> {
    let mut parts = std::str::from_utf8(key).ok()?.splitn(3, '/');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?))
}

/// If `record` is a copy of a retained record, returns it with the original's topic and time. Returns any other record
/// unchanged.
pub fn original<'a>(record: &Record<'a>) -> Record<'a> {
    let copy_key = (record.topic == RETAINED_COPIES_TOPIC).then_some(record.key);
    match copy_key.and_then(parse_copy_key) {
        Some((_, time_us, topic)) => Record { time_us, topic, key: b"", ..*record },
        None => *record,
    }
}

impl RetainedRecords {
    /// Applies a committed record.
    pub(super) fn apply(&self, offset: Offset, record: &Record<'_>) {
        if record.attributes.header(RETAIN_HEADER).is_none() {
            return;
        }
        let mut table = self.0.write();
        if offset.0 < table.next {
            return;
        }
        table.next = offset.0 + 1;
        let (topic, first) = if record.topic == RETAINED_COPIES_TOPIC {
            let Some((replaced, _, topic)) = parse_copy_key(record.key) else { return };
            let current =
                table.positions.get(topic).filter(|position| position.current == replaced);
            let Some(current) = current else { return };
            (topic, current.first)
        } else {
            (record.topic, offset.0)
        };
        if record.payload.is_empty() {
            table.positions.remove(topic);
        } else {
            table.positions.insert(topic, RetainedPosition { current: offset.0, first });
        }
    }

    /// Calls `visit` for each retained record that matches a pattern and was first stored before `end`. `visit` gets
    /// the topic, the offset at which the record was first stored, and its current offset.
    pub fn matching(
        &self,
        pattern: &Pattern,
        end: Offset,
        mut visit: impl FnMut(&str, Offset, Offset),
    ) {
        self.0.read().positions.matching(pattern, &mut |topic, position| {
            if position.first < end.0 {
                visit(topic, Offset(position.first), Offset(position.current));
            }
        });
    }

    /// Returns the retained records that lie before an offset, with their topics, in the order of the log.
    pub fn before(&self, end: Offset) -> Vec<(Offset, String)> {
        let mut found = Vec::new();
        self.0.read().positions.for_each(&mut |topic, position| {
            found.extend(
                (position.current < end.0).then(|| (Offset(position.current), topic.to_owned())),
            );
        });
        found.sort_unstable();
        found
    }

    /// Returns the table for a checkpoint, or `None` if no record was ever retained.
    pub(super) fn save(&self) -> Option<RetainedCheckpoint> {
        let (table, mut positions) = (self.0.read(), Vec::new());
        table
            .positions
            .for_each(&mut |topic, position| positions.push((topic.to_owned(), *position)));
        (table.next > 0).then_some(RetainedCheckpoint { positions, next: table.next })
    }

    /// Replaces the table by that of a checkpoint.
    pub(super) fn restore(&self, saved: Option<RetainedCheckpoint>) {
        let mut table = RetainedTable::default();
        if let Some(RetainedCheckpoint { positions, next }) = saved {
            table.next = next;
            for (topic, position) in positions {
                table.positions.insert(&topic, position);
            }
        }
        *self.0.write() = table;
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::record::RecordAttributesBuf;

    use super::*;

    fn apply(table: &RetainedRecords, offset: u64, topic: &str, key: &str, payload: &str) {
        let mut attributes = RecordAttributesBuf::default();
        attributes.push(RETAIN_HEADER, b"");
        let record = Record::new(topic, key.as_bytes(), payload.as_bytes());
        table.apply(Offset(offset), &Record { attributes: attributes.get(), ..record });
    }

    fn offsets(table: &RetainedRecords) -> Vec<u64> {
        table.before(Offset(u64::MAX)).into_iter().map(|(offset, _)| offset.0).collect()
    }

    #[test]
    fn a_late_copy_replaces_no_newer_record_and_revives_no_cleared_one() {
        let table = RetainedRecords::default();
        apply(&table, 1, "a", "", "old");
        apply(&table, 2, RETAINED_COPIES_TOPIC, &copy_key(Offset(1), 0, "a"), "old");
        assert_eq!(offsets(&table), [2]);
        apply(&table, 3, "a", "", "new");
        apply(&table, 4, RETAINED_COPIES_TOPIC, &copy_key(Offset(2), 0, "a"), "old");
        assert_eq!(offsets(&table), [3]);
        apply(&table, 5, "a", "", "");
        apply(&table, 6, RETAINED_COPIES_TOPIC, &copy_key(Offset(3), 0, "a"), "new");
        assert!(offsets(&table).is_empty());
    }

    #[test]
    fn a_restored_table_ignores_the_records_that_it_covers() {
        let (table, restored) = (RetainedRecords::default(), RetainedRecords::default());
        apply(&table, 1, "a", "", "old");
        apply(&table, 3, "a", "", "new");
        restored.restore(table.save());
        apply(&restored, 1, "a", "", "old");
        assert_eq!(offsets(&restored), [3]);
    }
}
