//! Collects the metrics of this broker's replicas of the partitions, and of its quotas.
//!
//! The name of a partition's stream is in a series of its own. As a label of the other series, it would change their
//! identity.

use std::collections::BTreeMap;

use aklight_store::StoreHandle;

use super::snapshot::{Family, Labels, ScrapeSnapshot};

const END: Family = Family::new(
    "aklight_partition_end_offset",
    "The high watermark: the offset after the last replicated record.",
);
const UNSTABLE: Family = Family::new(
    "aklight_partition_unstable_records",
    "Records that readers do not get yet, because they follow an open transaction.",
);
const START: Family = Family::new("aklight_partition_start_offset", "The log start offset.");
const SIZE: Family = Family::new(
    "aklight_partition_size_bytes",
    "Size of the partition's log on disk.",
);
const INFO: Family = Family::new(
    "aklight_partition_info",
    "1 for the stream that the partition belongs to.",
);

const LAG: Family = Family::new(
    "aklight_replica_lag_entries",
    "Entries that a follower lacks, in the partitions that this broker leads.",
);
const UNDER_REPLICATED: Family = Family::new(
    "aklight_under_replicated_partitions",
    "Partitions of the cluster that have fewer replicas on live brokers than their replication factor.",
);
const REASSIGNING: Family = Family::new(
    "aklight_reassigning_partitions",
    "Partitions of the cluster whose replicas are being moved.",
);
const REMOTE: Family = Family::new(
    "aklight_partition_remote_bytes",
    "Size of the partition's records in the object store.",
);
const BYTES: Family = Family::new(
    "aklight_log_size_bytes",
    "Size of the logs of all partitions on disk.",
);

const QUOTA: Family = Family::new(
    "aklight_quota_exceeded",
    "1 if the account was refused for its quota of the resource in the last five minutes.",
);

/// Adds the metrics of all partitions. The caller checks the permissions.
pub(super) fn collect(store: &StoreHandle, snapshot: &mut ScrapeSnapshot) {
    let broker = store.cluster().own_id();
    let own_id = broker.get();
    let cluster = store.cluster().view();
    snapshot.add(
        UNDER_REPLICATED,
        &Labels::default(),
        Some(cluster.under_replicated().count() as f64),
    );
    snapshot.add(
        REASSIGNING,
        &Labels::default(),
        Some(cluster.reassigning().count() as f64),
    );

    let mut lags = BTreeMap::<_, u64>::new();
    for group in &cluster.groups {
        if group.leader != Some(own_id) {
            continue;
        }
        for replica in &group.replicas {
            if replica.broker != own_id {
                *lags.entry(replica.broker).or_default() += replica.lag;
            }
        }
    }

    for (account, resource) in store.exceeded_quotas() {
        snapshot.add(
            QUOTA,
            &Labels::new([("account", &*account), ("resource", resource.name())]),
            Some(1.0),
        );
    }

    for (follower, lag) in lags {
        snapshot.add(
            LAG,
            &Labels::new([("follower", follower.to_string())]),
            Some(lag as f64),
        );
    }

    let partitions = store.partitions().local();
    let bytes: u64 = partitions.iter().map(|partition| partition.bytes).sum();
    snapshot.add(BYTES, &Labels::default(), Some(bytes as f64));

    for partition in partitions {
        // A partition stays open for a moment after its stream was deleted.
        let Some(stream) = store.streams().name_of(partition.id) else {
            continue;
        };

        let id = ("partition", partition.id.to_string());
        let labels = Labels::new([id.clone()]);
        snapshot.add(END, &labels, Some(partition.high_watermark.0 as f64));
        let unstable = partition.high_watermark.0.saturating_sub(partition.end.0);
        snapshot.add(
            UNSTABLE,
            &labels,
            partition.has_transactions.then_some(unstable as f64),
        );
        snapshot.add(START, &labels, Some(partition.start.0 as f64));
        snapshot.add(SIZE, &labels, Some(partition.bytes as f64));
        snapshot.add(
            REMOTE,
            &labels,
            (partition.remote_bytes > 0).then_some(partition.remote_bytes as f64),
        );
        snapshot.add(INFO, &Labels::new([id, ("stream", stream)]), Some(1.0));
    }
}
