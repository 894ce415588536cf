//! Determines when records were received, for readers that search by time.
//!
//! A record gets its timestamp from the broker that receives it, and the leader of its partition may correct the
//! timestamp (see `stamp.rs`). If a clock was ahead and is then set back, the timestamp is in the future, and the
//! partition's next timestamps are lower. So a partition consists of stretches, within which timestamps never decrease.
//! Usually there is only one stretch. A search for a time searches each stretch. A timestamp in the future is replaced
//! by the latest time at which the record can have been received: when a later stretch began, or now.
//!
//! Not handled: a timestamp is recognized as wrong only while it is more than `AHEAD_US_MAX` in the future. From then
//! on, the record counts as received at that time.

use std::cell::OnceCell;

use aklight_common::Offset;
use aklight_log::Times;

use crate::partition::Partition;
use crate::stamp::AHEAD_US_MAX;

/// A part of a partition in which the records' timestamps never decrease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stretch {
    /// The offset of the stretch's first record.
    pub from: Offset,
    /// The offset after the stretch's last record.
    pub end: Offset,
    /// The latest time at which the records of the stretch can have been received: when a later stretch began, or now.
    over_us: u64,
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
            // A stretch is a part of the log in which timestamps never decrease. Its records were received before any
            // later stretch began.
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

    /// Returns when the record at an offset was received. `time_us` is its timestamp.
    #[must_use]
    pub fn came_in_us(&self, at: Offset, time_us: u64) -> u64 {
        if time_us <= self.now_us.saturating_add(AHEAD_US_MAX) {
            return time_us;
        }
        let of = self.stretches().iter().find(|stretch| at < stretch.end);
        of.map_or(self.now_us, |stretch| stretch.over_us)
    }
}
