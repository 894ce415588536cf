//! Writes the records of a batch as MESSAGE lines, directly from the batch into the output of a connection.

use aklight_common::Offset;
use aklight_common::record::StoredRecords;
use aklight_common::wire::MessageLines;
use aklight_store::StoreError;
use aklight_store::reading::{Piece, TopicFilter};

/// The stored records that a FETCH wants, in order.
pub struct WantedRecords<'a> {
    wanted: &'a TopicFilter,
    records: StoredRecords<'a, Option<&'a [u8]>>,
    /// The offset of the next record.
    at: Offset,
}

/// How much of a batch was written to the output for a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Written {
    /// Writing stopped early, so the batch may have more records.
    Some,
    /// The end of the batch was reached.
    All,
}

impl<'a> WantedRecords<'a> {
    /// Returns the records of `piece` whose topics match `wanted`. `piece` is a batch or a part of a batch.
    #[must_use]
    pub fn of(piece: &'a Piece, wanted: &'a TopicFilter) -> Self {
        Self { wanted, records: piece.records(), at: piece.base_offset() }
    }

    /// Returns the offset after the last record that was read, whether or not its topic was wanted.
    #[must_use]
    pub const fn reached(&self) -> Offset {
        self.at
    }

    /// Writes records, starting at the offset `from`, until `room` records are written or `out` is `full` bytes long.
    /// Subtracts the number of written records from `room`.
    ///
    /// # Errors
    /// When the stored data cannot be decoded.
    pub fn put(
        &mut self,
        lines: &mut MessageLines,
        from: Offset,
        room: &mut u64,
        full: usize,
        out: &mut Vec<u8>,
    ) -> Result<Written, StoreError> {
        let wanted = self.wanted;
        while *room > 0 && out.len() < full {
            let name = |name| Some(wanted.has(name).then_some(name));
            let Some(record) = self.records.next(name) else { return Ok(Written::All) };
            let record = record?;
            let offset = self.at;
            self.at = offset.next();
            if let Some(topic) = record.topic
                && offset >= from
            {
                lines.put(out, topic, offset, (record.key, record.payload), record.extras);
                *room -= 1;
            }
        }
        Ok(Written::Some)
    }
}
