//! Collects the metrics of this broker's replicas of the partitions.
//!
//! The name of a partition's stream is in a series of its own. As a label of the other series, it would change their
//! identity.

use aklight_store::StoreHandle;

use super::snapshot::{Family, Labels, ScrapeSnapshot};

const END: Family = ("aklight_partition_end_offset", "The next offset that readers will see.");
const START: Family = ("aklight_partition_start_offset", "The log start offset.");
const SIZE: Family = ("aklight_partition_size_bytes", "Size of the partition's log on disk.");
const INFO: Family = ("aklight_partition_info", "1 for the stream that the partition belongs to.");

/// Adds the metrics of all partitions. The caller checks the permissions.
pub(super) fn collect(store: &StoreHandle, snapshot: &mut ScrapeSnapshot) {
    for partition in store.partitions() {
        // A partition stays open for a moment after its stream was deleted.
        let Some(stream) = store.stream_name(partition.id) else { continue };
        let id = ("partition", partition.id.to_string());
        let labels = Labels::new([id.clone()]);
        snapshot.add(END, &labels, Some(partition.end.0 as f64));
        snapshot.add(START, &labels, Some(partition.start.0 as f64));
        snapshot.add(SIZE, &labels, Some(partition.bytes as f64));
        snapshot.add(INFO, &Labels::new([id, ("stream", stream)]), Some(1.0));
    }
}
