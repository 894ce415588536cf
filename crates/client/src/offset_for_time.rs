//! Finds the offset of the first record since a given time, for clients of the line protocol.
//!
//! Records contain the time at which they were measured. Offsets are in the order of arrival, which is normally also
//! the order of measurement. So a binary search finds the first record that was measured at or after a given time. Each
//! step of the search is a FETCH of a few records, and a million records take about twenty steps. A step decides by the
//! majority of the records that it fetched. So the search is not misled by a single record that has a wrong time, or is
//! out of order. Some records after the returned offset may be older than the given time.
//!
//! Invariant, if no record is out of order: every matching record before `low` is older than the given time. Of the
//! matching records from `high` on, at most the first few are older. Each step makes the range between `low` and `high`
//! smaller.

use aklight_common::{Offset, Pattern};

use super::{Client, ClientError, Message, PartitionInfo};

/// The number of records that each step of the binary search fetches.
const PROBE_RECORDS: u64 = 31;

impl Client {
    /// Returns the offset of the first record in a partition that matches `pattern` and has a time of `from_ms` or
    /// later. If all matching records are older, returns an offset after them. `time_of` returns the time of a record.
    /// A record without a time is treated as recent enough.
    ///
    /// # Errors
    /// Fails in the same cases as [`Client::fetch`].
    #[doc(hidden)]
    pub async fn offset_for_time(
        &mut self,
        pattern: &Pattern,
        partition: &PartitionInfo,
        from_ms: u64,
        time_of: impl Fn(&Message) -> Option<u64>,
    ) -> Result<Offset, ClientError> {
        let is_older = |message: &Message| time_of(message).is_some_and(|ms| ms < from_ms);
        let mut search = BinarySearch {
            low: partition.start,
            high: partition.end,
        };
        while let Some(offset) = search.next() {
            let messages = self.probe(pattern, partition, offset).await?;
            let older = messages.iter().filter(|message| is_older(message)).count();
            let first = if 2 * older > messages.len() {
                messages.first()
            } else {
                None
            };
            search.narrow(offset, first.map(|first| first.offset));
        }

        // The binary search ended at `search.low`. The first few records there may still be older than `from_ms`, so
        // they are skipped.
        let messages = self.probe(pattern, partition, search.low).await?;
        let first = messages.iter().find(|message| !is_older(message));
        Ok(first.map_or(search.low, |first| first.offset))
    }

    /// Fetches a few matching records, starting at `offset`.
    async fn probe(
        &mut self,
        pattern: &Pattern,
        partition: &PartitionInfo,
        offset: Offset,
    ) -> Result<Vec<Message>, ClientError> {
        let (messages, _) = self
            .fetch_page(pattern, partition.id, offset, PROBE_RECORDS)
            .await?;
        Ok(messages)
    }
}

/// The range of offsets that is still to be searched.
struct BinarySearch {
    low: Offset,
    high: Offset,
}

impl BinarySearch {
    /// Returns the offset to fetch from in the next step of the binary search, or `None` when the search is over.
    fn next(&self) -> Option<Offset> {
        if self.low.0 >= self.high.0 {
            return None;
        }
        Some(Offset(self.low.0 + (self.high.0 - self.low.0) / 2))
    }

    /// Narrows the binary search after some records were fetched from the offset `probed`. If most of them are older
    /// than the target time, `older` is the offset of the first one, and the search continues after it. If `older` is
    /// `None`, the search continues before `probed`.
    fn narrow(&mut self, probed: Offset, older: Option<Offset>) {
        match older {
            Some(older) => self.low = older.next(),
            None => self.high = probed,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Searches a log in which the times never decrease and only some records match the pattern.
        #[test]
        fn the_first_record_that_is_not_older_is_found(
            steps in prop::collection::vec((0..3_u64, any::<bool>()), 0..200),
            start in 0..1000_u64,
            from in 0..300_u64,
        ) {
            let mut time = 0;
            let mut log = Vec::new();
            for (step, matches) in steps {
                time += step;
                log.push(matches.then_some(time));
            }
            let (first, end) = (Offset(start), Offset(start + log.len() as u64));
            let mut search = BinarySearch { low: first, high: end };
            let mut probes = 0;
            while let Some(probed) = search.next() {
                let records = (start..).zip(&log).skip_while(|(offset, _)| *offset < probed.0);
                let found = records.filter_map(|(offset, time)| Some((offset, (*time)?))).next();
                let older = found.filter(|(_, time)| *time < from).map(|(offset, _)| Offset(offset));
                search.narrow(probed, older);
                probes += 1;
            }
            let matching = || (start..).zip(&log).filter_map(|(offset, time)| Some((offset, (*time)?)));
            // A matching record is older than `from` if and only if its offset is below `search.low`.
            prop_assert!(matching().all(|(offset, time)| (offset < search.low.0) == (time < from)));
            prop_assert!(first <= search.low && search.low <= end);
            prop_assert!(probes <= 9, "{probes} probes for {} records", log.len());
        }
    }
}
