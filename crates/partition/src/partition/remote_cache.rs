//! What a broker remembers of partitions that it has no replica of, for the code that cannot wait: recent batches for
//! subscriptions, and sequence numbers for routing.
//!
//! A lookup that misses starts a request in the background. Readers are notified when it has ended, and look again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use aklight_common::{Offset, PartitionId};
use aklight_log::Batch;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

use super::sequences::ProducerSequences;
use crate::error::LogGap;

/// The memory for cached batches, in bytes. It suffices for 128 subscribers that lag at different offsets.
const CACHE_BYTES: usize = 32 << 20;

/// The memory that a range takes besides its records.
const RANGE_OVERHEAD_BYTES: usize = 512;

/// The maximum number of requests for records that exist, and of those that wait for new records. Together they fit the
/// 1,024 streams of a connection. Further partitions learn of new records from the heartbeats.
const FETCHES_MAX: usize = 64;
const POLLS_MAX: usize = 512;

/// The pause after a failed request.
pub(crate) const FAILURE_BACKOFF: Duration = Duration::from_millis(200);

/// All records of a partition in a range of offsets.
pub(crate) struct CachedRange {
    pub offsets: Range<Offset>,
    pub batches: Result<Vec<Batch>, LogGap>,
}

impl CachedRange {
    fn bytes(&self) -> usize {
        let batch_bytes = match &self.batches {
            Ok(batches) => batches
                .iter()
                .map(|batch| batch.memory_bytes() + size_of::<Batch>())
                .sum::<usize>(),
            Err(_) => 0,
        };
        batch_bytes + RANGE_OVERHEAD_BYTES
    }
}

#[derive(Default)]
struct CachedRanges {
    by_end: BTreeMap<(PartitionId, Offset), Arc<CachedRange>>,
    /// The keys and sizes of the ranges, oldest first.
    order: VecDeque<((PartitionId, Offset), usize)>,
    bytes: usize,
    /// The first offset and the error of the last request that has failed, for each partition.
    errors: BTreeMap<PartitionId, (Offset, String)>,
    /// The first offset of each running request.
    requested: BTreeSet<(PartitionId, Offset)>,
}

/// The batches that all subscribers of a broker share.
pub struct RemoteCache {
    ranges: Mutex<CachedRanges>,
    pub(crate) fetches: Semaphore,
    pub(crate) polls: Arc<Semaphore>,
}

impl Default for RemoteCache {
    fn default() -> Self {
        Self {
            ranges: Mutex::default(),
            fetches: Semaphore::new(FETCHES_MAX),
            polls: Arc::new(Semaphore::new(POLLS_MAX)),
        }
    }
}

impl RemoteCache {
    pub(crate) fn get(&self, id: PartitionId, from: Offset) -> Option<Arc<CachedRange>> {
        let ranges = self.ranges.lock();
        let (_, range) = ranges
            .by_end
            .range((id, from.next())..=(id, Offset(u64::MAX)))
            .next()?;
        range.offsets.contains(&from).then(|| range.clone())
    }

    /// Registers a request. Returns false if the same one is running.
    pub(crate) fn begin_request(&self, id: PartitionId, from: Offset) -> bool {
        self.ranges.lock().requested.insert((id, from))
    }

    /// Records why the records from `from` on cannot be read.
    pub(crate) fn set_error(&self, id: PartitionId, from: Offset, error: String) {
        self.ranges.lock().errors.insert(id, (from, error));
    }

    /// Returns the reason if the partition's last request that has failed was for the records from `from` on.
    pub(crate) fn error(&self, id: PartitionId, from: Offset) -> Option<String> {
        let ranges = self.ranges.lock();
        let (failed, error) = ranges.errors.get(&id)?;
        (*failed == from).then(|| error.clone())
    }

    /// Ends a request, and caches its result if it has one.
    pub(crate) fn end_request(&self, id: PartitionId, from: Offset, range: Option<CachedRange>) {
        let ranges = &mut *self.ranges.lock();
        ranges.requested.remove(&(id, from));
        let Some(range) = range.filter(|range| !range.offsets.is_empty()) else {
            return;
        };

        let key = (id, range.offsets.end);
        let bytes = range.bytes();
        // The new range must be the first that ends after its start, or its reader would not find it.
        ranges
            .by_end
            .extract_if((id, from.next())..=key, |_, _| true)
            .for_each(drop);
        while ranges.bytes + bytes > CACHE_BYTES
            && let Some((oldest, bytes)) = ranges.order.pop_front()
        {
            ranges.by_end.remove(&oldest);
            ranges.bytes -= bytes;
        }

        ranges.by_end.insert(key, Arc::new(range));
        ranges.order.push_back((key, bytes));
        ranges.bytes += bytes;
    }
}

/// A copy of the sequence numbers of a partition.
pub(super) struct SequencesCopy {
    /// The copy covers the records before this offset.
    pub end: u64,
    /// The copy covers the records that were stored before the table of streams had this version.
    pub version: u64,
    pub sequences: ProducerSequences,
}

/// The sequence numbers of a partition of which this broker has no replica.
#[derive(Default)]
pub(super) struct RemoteSequences {
    pub copy: RwLock<Option<SequencesCopy>>,
    pub is_requested: AtomicBool,
}
