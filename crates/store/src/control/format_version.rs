//! The format version identifies the data formats that the cluster may write. A format that older releases cannot read
//! is written only when every member can read it.
//!
//! Each broker reports the highest version that it can read
//! ([`BrokerStatus::format_version`](aklight_cluster::BrokerStatus)). The leader of the metadata raises the cluster's
//! version to the lowest of these.

use std::collections::{BTreeMap, BTreeSet};

use aklight_cluster::GroupStatus;
use aklight_cluster::metadata::{FORMAT_VERSION, MetadataCommand};
use aklight_common::BrokerId;
use aklight_partition::StoreError;
use aklight_partition::read::barrier::READ_TIMEOUT;

use crate::store::Store;

/// Raises the format version as far as all brokers support it.
///
/// # Errors
/// When the metadata cannot be read or written. The call can be repeated.
pub(super) async fn raise_format_version(store: &Store) -> Result<(), StoreError> {
    let state = store.metadata.state();
    if state.format_version() >= FORMAT_VERSION {
        return Ok(());
    }

    // A broker that has just been added must be counted.
    store.metadata.barrier(READ_TIMEOUT).await?;
    let groups = store.failure_detector.groups().into_iter();
    let readers = required_readers(state.brokers().into_keys(), groups);
    let mut reported = BTreeMap::from([(store.broker, FORMAT_VERSION)]);
    for (id, heartbeat) in store.failure_detector.last_heartbeats() {
        reported.insert(id, heartbeat.status.format_version);
    }

    let Some(format_version) = raised_version(state.format_version(), &readers, &reported) else {
        return Ok(());
    };

    store
        .metadata
        .write(&MetadataCommand::RaiseFormatVersion { format_version })
        .await?;
    let text = format!("all brokers support format {format_version}: it is used from now on");
    store.events.info("format_version", text);
    Ok(())
}

/// Returns the brokers that may have to read the next log entry, and so must understand its format. `members` holds the
/// members and the brokers that may join at any time. A removed broker is also included while it is still a voter or
/// learner of a Raft group, because the group may need that broker's vote to complete the removal.
fn required_readers(
    members: impl Iterator<Item = BrokerId>,
    groups: impl Iterator<Item = GroupStatus>,
) -> BTreeSet<BrokerId> {
    let with_replicas = groups.flat_map(|group| group.voters.into_iter().chain(group.learners));
    members.chain(with_replicas.map(BrokerId)).collect()
}

/// Returns the highest version that all `readers` have reported to support, if it is above the `current` one.
fn raised_version(
    current: u32,
    readers: &BTreeSet<BrokerId>,
    reported: &BTreeMap<BrokerId, u32>,
) -> Option<u32> {
    let supported = readers
        .iter()
        .map(|id| reported.get(id).copied().unwrap_or(current))
        .min()?;
    (supported > current).then_some(supported)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_broker_counts_while_it_has_a_replica() {
        let group = |voters: &[u64], learners: &[u64]| GroupStatus {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            ..GroupStatus::default()
        };
        let groups = [group(&[1, 2], &[]), group(&[1, 3], &[4])];
        let readers = required_readers([1, 5].map(BrokerId).into_iter(), groups.into_iter());
        assert_eq!(readers, (1..=5).map(BrokerId).collect());
    }

    #[test]
    fn the_version_is_raised_as_far_as_every_member_has_reported() {
        let reported = BTreeMap::from([(BrokerId(1), 14), (BrokerId(2), 13), (BrokerId(3), 12)]);
        let raised = |members: &[u64]| {
            raised_version(
                12,
                &members.iter().copied().map(BrokerId).collect(),
                &reported,
            )
        };

        assert_eq!(raised(&[1]), Some(14));
        assert_eq!(raised(&[1, 2]), Some(13));
        assert_eq!(raised(&[1, 2, 3]), None, "broker 3 is not upgraded");
        assert_eq!(
            raised(&[1, 4]),
            None,
            "broker 4 has not reported its version"
        );
    }
}
