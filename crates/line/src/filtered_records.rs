//! Writes the records of a batch as MESSAGE lines, directly from the batch into the output of a connection.

use aklight_common::Offset;
use aklight_common::record::RawRecords;
use aklight_protocol::wire::MessageLineEncoder;
use aklight_store::StoreError;
use aklight_store::reading::{ScanChunk, TopicFilter};

/// The stored records that match a FETCH, in order.
pub(crate) struct FilteredRecords<'a> {
    filter: &'a TopicFilter,
    records: RawRecords<'a, Option<&'a [u8]>>,
    /// The offset of the next record.
    next_offset: Offset,
}

/// How much of a batch was written to the output for a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteProgress {
    /// Writing stopped early, so the batch may have more records.
    Partial,
    /// The end of the batch was reached.
    Complete,
}

impl<'a> FilteredRecords<'a> {
    /// Returns the records of `chunk` whose topics match `filter`. `chunk` is a batch or a part of a batch.
    #[must_use]
    pub(crate) fn new(chunk: &'a ScanChunk, filter: &'a TopicFilter) -> Self {
        Self { filter, records: chunk.records(), next_offset: chunk.base_offset() }
    }

    /// Returns the offset after the last record that was read, whether or not its topic matched.
    #[must_use]
    pub(crate) const fn position(&self) -> Offset {
        self.next_offset
    }

    /// Writes records, starting at the offset `from`, until `remaining` records are written or `out` is `bytes_max`
    /// bytes long. Subtracts the number of written records from `remaining`.
    ///
    /// # Errors
    /// When the stored data cannot be decoded.
    pub(crate) fn write_lines(
        &mut self,
        lines: &mut MessageLineEncoder,
        from: Offset,
        remaining: &mut u64,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<WriteProgress, StoreError> {
        let filter = self.filter;
        while *remaining > 0 && out.len() < bytes_max {
            let name = |name| Some(filter.matches(name).then_some(name));
            let Some(record) = self.records.next(name) else { return Ok(WriteProgress::Complete) };
            let record = record?;
            let offset = self.next_offset;
            self.next_offset = offset.next();
            if let Some(topic) = record.topic
                && offset >= from
            {
                lines.put(out, topic, offset, (record.key, record.payload), record.attributes);
                *remaining -= 1;
            }
        }
        Ok(WriteProgress::Partial)
    }
}
