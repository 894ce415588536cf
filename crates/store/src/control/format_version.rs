//! The format version identifies the data formats that the cluster may write. A format that older releases cannot read
//! is written only when every member can read it.
//!
//! Each broker reports the highest version that it can read
//! ([`BrokerStatus::format_version`](crate::cluster::BrokerStatus)). The version is raised as soon as all members support streams.
//! Until then, a feature that needs a higher version than the current one raises it when the feature is first used.

use std::collections::{BTreeMap, BTreeSet};

use aklight_auth::{DirectoryChange, PermissionGrant};
use aklight_common::BrokerId;

use crate::cluster::GroupStatus;
use crate::error::StoreError;
use crate::metadata::{
    FORMAT_ACCOUNTS, FORMAT_HOST_KEYS, FORMAT_SERIES, FORMAT_STREAMS, MetadataCommand,
};
use crate::read::barrier::READ_TIMEOUT;
use crate::store::Store;

/// Raises the cluster's format version so that its metadata may hold this change of accounts or sessions.
///
/// # Errors
/// Fails in the same cases as [`raise_format_version`].
pub async fn enable_accounts(store: &Store, change: &DirectoryChange) -> Result<(), StoreError> {
    let has_host = matches!(change, DirectoryChange::Put { account, .. } if account.grants.iter().any(PermissionGrant::is_host));
    raise_format_version(store, if has_host { FORMAT_HOST_KEYS } else { FORMAT_ACCOUNTS }).await
}

/// Raises the format version: allows the cluster to write formats that older releases cannot read.
///
/// # Errors
/// When a broker of the cluster cannot read that version, or has not reported which version it reads.
pub async fn raise_format_version(store: &Store, version: u32) -> Result<(), StoreError> {
    let state = store.metadata.state();
    if state.format_version() >= version {
        return Ok(());
    }
    // Wait for the newest metadata, because another broker may have just raised the format version.
    store.metadata.barrier(READ_TIMEOUT).await?;
    if state.format_version() >= version {
        return Ok(());
    }
    let groups = store.failure_detector.groups().into_iter();
    let mut others = required_readers(state.brokers().into_keys(), groups);
    others.remove(&store.broker);
    let reported = store.failure_detector.heartbeats().into_iter();
    let reported =
        reported.map(|(id, (heartbeat, _))| (id, heartbeat.status.format_version)).collect();
    // Otherwise the first clients of a new cluster would see the behavior of an older release for a moment.
    let is_supported =
        |version: &u32| first_unsupported(*version, others.iter().copied(), &reported).is_none();
    let version =
        [FORMAT_STREAMS, FORMAT_SERIES].into_iter().filter(is_supported).fold(version, u32::max);
    match first_unsupported(version, others.into_iter(), &reported) {
        None => {}
        Some((broker, Some(_))) => {
            return Err(StoreError::Refused(format!(
                "broker {broker} runs an older release, which does not support this request: upgrade it first, or remove it from the cluster"
            )));
        }
        Some((broker, None)) => {
            return Err(StoreError::Unavailable(format!(
                "broker {broker} has not reported the format that it supports since broker {} was started: start it, or remove it from the cluster",
                store.broker
            )));
        }
    }
    store.metadata.write(&MetadataCommand::RaiseFormatVersion { format_version: version }).await?;
    // Write the new format version to a checkpoint. If a broker is downgraded, the older release sees there that the
    // data is too new for it, and refuses to start.
    store.metadata.group().request_checkpoint();
    let text = format!("all brokers support format {version}: it is used from now on");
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

/// Returns the first of the given brokers that is not known to support `version`. Such a broker has reported either a
/// lower format version or none. The reported version, if any, is returned with the broker.
fn first_unsupported(
    version: u32,
    members: impl Iterator<Item = BrokerId>,
    reported: &BTreeMap<BrokerId, u32>,
) -> Option<(BrokerId, Option<u32>)> {
    let mut supported = members.map(|id| (id, reported.get(&id).copied()));
    supported.find(|(_, supported)| supported.is_none_or(|supported| supported < version))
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
    fn an_older_or_unreported_member_blocks_the_format_upgrade() {
        let reported = BTreeMap::from([(BrokerId(2), 1), (BrokerId(3), 0)]);
        let first = |members: &[u64]| {
            first_unsupported(1, members.iter().copied().map(BrokerId), &reported)
        };
        assert_eq!(first(&[]), None);
        assert_eq!(first(&[2]), None);
        assert_eq!(first(&[2, 3]), Some((BrokerId(3), Some(0))));
        assert_eq!(first(&[2, 4]), Some((BrokerId(4), None)));
    }
}
