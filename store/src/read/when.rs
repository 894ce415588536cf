//! Determines when records were received, for readers that search by time.
//!
//! A record gets its timestamp from the broker that receives it, and the leader of its partition may correct the
//! timestamp (see `stamp.rs`). If a clock runs ahead and is then set back, the records written before the correction
//! have timestamps in the future, and later records have lower timestamps. So a partition consists of stretches, within
//! which timestamps never decrease. Usually there is only one stretch. A search by time looks at each stretch
//! separately. A timestamp in the future is replaced by the latest time at which the record can have been received:
//! when a later stretch began, or now.
//!
//! Not handled: a timestamp is recognized as wrong only while it is more than `AHEAD_US_MAX` in the future. Once the
//! clock has come closer than that, the wrong timestamp is taken as the time at which the record was received.

use std::cell::OnceCell;

use aklight_common::Offset;
use aklight_log::Times;

use crate::partition::Partition;
use crate::stamp::AHEAD_US_MAX;

/// A part of a partition in which the records' timestamps never decrease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stretch {
    /// The offset of the first record in this part of the partition.
    pub from: Offset,
    /// The offset after the last record of this part of the partition.
    pub end: Offset,
    /// An upper bound on the time at which the records of this part were received. They arrived before any later part
    /// of the partition began. So the bound is the earliest start time of the later parts, or the current time if that
    /// is earlier.
    pub over_us: u64,
}

/// The times at which the records of a partition were received.
pub struct When<'a> {
    partition: &'a Partition,
    now_us: u64,
    stretches: OnceCell<Vec<Stretch>>,
}

impl<'a> When<'a> {
    /// Prepares a search by time in a partition. The clock is read once, here.
    #[must_use]
    pub fn of(partition: &'a Partition) -> Self {
        Self { partition, now_us: partition.now_us(), stretches: OnceCell::new() }
    }

    /// Returns the parts of the partition in which timestamps never decrease, in order.
    pub fn stretches(&self) -> &[Stretch] {
        self.stretches.get_or_init(|| {
            // `over_us` is the latest time at which a part's records can have been received: the earliest start time of
            // all later parts. To compute it, the loop goes through the parts backwards.
            let (mut end, mut over_us) = (Offset(u64::MAX), self.now_us);
            let mut stretches: Vec<_> = (self.partition.log.times().into_iter().rev())
                .map(|Times { from, begin_us }| {
                    let stretch = Stretch { from, end, over_us };
                    (end, over_us) = (from, over_us.min(begin_us));
                    stretch
                })
                .collect();
            stretches.reverse();
            stretches
        })
    }

    /// Returns when the record at the offset `at` was received. This is its timestamp `time_us`, unless the timestamp
    /// is far in the future. In that case, returns the latest time at which the record can have been received.
    #[must_use]
    pub fn came_in_us(&self, at: Offset, time_us: u64) -> u64 {
        if time_us <= self.now_us.saturating_add(AHEAD_US_MAX) {
            return time_us;
        }
        let of = self.stretches().iter().find(|stretch| at < stretch.end);
        of.map_or(self.now_us, |stretch| stretch.over_us)
    }
}
