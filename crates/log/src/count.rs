//! Counts the records of some topics in a range of offsets, and reads as little as possible to do so.
//!
//! An index has the totals of its segment, and knows which blocks hold a topic. So only the segments at the two ends of
//! the range are read, and only their blocks with a matching topic.

use std::ops::Range;

use aklight_common::Offset;

use crate::error::ReadError;
use crate::open_report::Corruption;
use crate::segment::Segment;
use crate::state::SharedLog;

/// The number of bytes that are read at once: a few blocks of the index. Longer reads would skip fewer blocks.
const READ_BYTES: usize = 64 << 10;

impl SharedLog {
    pub(crate) fn count_records(
        &self,
        from: Offset,
        to: Offset,
        filter: &dyn Fn(&str) -> bool,
    ) -> Result<u64, ReadError> {
        loop {
            let range = {
                let state = self.state.read();
                from.max(state.first_readable())..to.min(state.end_offset)
            };
            match self.count_in_log(&range, filter) {
                // The start of the log has moved during the count.
                Err(ReadError::Purged { first, .. }) if first > range.start => {}
                result => return result,
            }
        }
    }

    fn count_in_log(
        &self,
        range: &Range<Offset>,
        filter: &dyn Fn(&str) -> bool,
    ) -> Result<u64, ReadError> {
        let mut next = range.start;
        let mut count = 0;
        for segment in self.segments_from(next) {
            let indexed =
                next.max(segment.base_offset)..range.end.min(segment.summary().end_offset);
            if indexed.is_empty() {
                continue;
            }
            // Records that no index covers are not written yet, or are lost. A read finds them, or reports the loss.
            count += self.count_by_reading(&[next..indexed.start], filter)?;
            next = indexed.end;
            count += self.count_in_segment(&segment, indexed, filter)?;
        }
        Ok(count + self.count_by_reading(&[next..range.end], filter)?)
    }

    fn count_in_segment(
        &self,
        segment: &Segment,
        range: Range<Offset>,
        filter: &dyn Fn(&str) -> bool,
    ) -> Result<u64, ReadError> {
        let overlaps = |lost: &Corruption| lost.from.max(range.start) < lost.resume.min(range.end);
        if segment.corruptions.lock().iter().any(overlaps) {
            return self.count_by_reading(&[range], filter);
        }

        let total = self.with_index(segment, |index| index.count_records(&range, filter));
        if let Some(count) = total.flatten() {
            return Ok(count);
        }
        let ranges = self.with_index(segment, |index| index.ranges_with(&range, filter));
        self.count_by_reading(&ranges.unwrap_or_else(|| vec![range]), filter)
    }

    /// Counts the matching records in ascending ranges. No record between two ranges may match.
    fn count_by_reading(
        &self,
        ranges: &[Range<Offset>],
        filter: &dyn Fn(&str) -> bool,
    ) -> Result<u64, ReadError> {
        let Some(end) = ranges.last().map(|range| range.end) else {
            return Ok(0);
        };

        let mut next = Offset(0);
        let mut count = 0;
        for range in ranges {
            next = next.max(range.start);
            while next < range.end {
                // The read has no upper limit, because it would leave out a batch that extends past the limit.
                let batches = self.read_offsets(next, Offset::MAX, READ_BYTES)?;
                // Nothing is read if the log was truncated during the count.
                let Some(last) = batches.last() else {
                    return Ok(count);
                };

                for batch in &batches {
                    for (offset, record) in (batch.header.base_offset.0..).zip(batch.records()) {
                        let is_in_range = (next..end).contains(&Offset(offset));
                        if is_in_range && record.is_ok_and(|record| filter(record.topic)) {
                            count += 1;
                        }
                    }
                }
                next = last.header.end_offset();
            }
        }
        Ok(count)
    }
}
