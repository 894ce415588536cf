//! The format level is the version of the data formats that the cluster may write. A format that older
//! releases cannot read is written only when every member can read it.
//!
//! Each broker reports the highest level that it can read
//! ([`BrokerStatus::level`](crate::cluster::BrokerStatus)). A feature that needs a higher level raises the
//! level when the feature is first used. Until then, every broker can be downgraded to its previous release.

use std::collections::{BTreeMap, BTreeSet};

use aklight_auth::{DirectoryChange, Grant};
use aklight_common::BrokerId;

use super::view::group_ids;
use crate::cluster::GroupStatus;
use crate::error::StoreError;
use crate::read::barrier::READ_WAIT;
use crate::sessions::{
    LEVEL_ACCOUNTS, LEVEL_HEADERS, LEVEL_MACHINES, LEVEL_QUEUES, LEVEL_STATES, MetaCommand,
    SessionError,
};
use crate::store::Store;

/// Raises the cluster's format level (the version of its data formats) so that records may have headers, null keys and
/// null payloads.
///
/// # Errors
/// Fails in the same cases as [`raise`].
pub async fn allow_headers(store: &Store) -> Result<(), StoreError> {
    raise(store, LEVEL_HEADERS).await
}

/// Raises the cluster's format level so that its metadata may hold this change of accounts or sessions.
///
/// # Errors
/// Fails in the same cases as [`raise`].
pub async fn allow_accounts(store: &Store, change: &DirectoryChange) -> Result<(), StoreError> {
    let has_machine = matches!(change, DirectoryChange::Put { account, .. } if account.rights.iter().any(Grant::is_machine));
    raise(store, if has_machine { LEVEL_MACHINES } else { LEVEL_ACCOUNTS }).await
}

/// Raises the cluster's format level so that it may have queues.
///
/// # Errors
/// Fails in the same cases as [`raise`].
pub async fn allow_queues(store: &Store) -> Result<(), StoreError> {
    raise(store, LEVEL_QUEUES).await
}

/// Raises the cluster's format level so that it may have saved states, retained records, and producers that must not
/// skip sequence numbers.
///
/// # Errors
/// Fails in the same cases as [`raise`].
pub async fn allow_states(store: &Store) -> Result<(), StoreError> {
    raise(store, LEVEL_STATES).await
}

/// Raises the format level: allows the cluster to write formats that older releases cannot read.
///
/// # Errors
/// When a broker of the cluster cannot read that level, or has not reported which level it reads.
pub(super) async fn raise(store: &Store, level: u32) -> Result<(), StoreError> {
    let metadata = store.sessions.metadata();
    if metadata.level() >= level {
        return Ok(());
    }
    // Wait for the newest metadata, because another broker may have just raised the format level.
    store.sessions.group().barrier(READ_WAIT).await.map_err(SessionError::from)?;
    if metadata.level() >= level {
        return Ok(());
    }
    let groups = group_ids(store).map(|id| store.pulse.group(id));
    let mut others = readers(metadata.brokers().into_keys(), groups);
    others.remove(&store.broker);
    let said = store.pulse.seen().into_iter();
    let said = said.map(|(id, (seen, _))| (id, seen.status.level)).collect();
    match first_that_cannot_read(level, others.into_iter(), &said) {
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
    store.sessions.write(&MetaCommand::Raise { level }).await?;
    // Write the new format level to a checkpoint. If a broker is downgraded, the older release sees there that the data
    // is too new for it, and refuses to start.
    store.sessions.group().checkpoint_soon();
    store
        .events
        .info("level", format!("all brokers support format {level}: it is used from now on"));
    Ok(())
}

/// Returns the brokers that may have to read the next log entry, and so must understand its format. `known` holds the
/// members and the brokers that may join at any moment. A removed broker is also included while it is still a voter or
/// learner of a Raft group, because the group may need that broker's vote to complete the removal.
fn readers(
    known: impl Iterator<Item = BrokerId>,
    groups: impl Iterator<Item = GroupStatus>,
) -> BTreeSet<BrokerId> {
    let with_copies = groups.flat_map(|group| group.voters.into_iter().chain(group.learners));
    known.chain(with_copies.map(BrokerId)).collect()
}

/// Returns the first of the given brokers that is not known to support `level`. Such a broker has reported
/// either a lower format level or none. The reported level, if any, is returned with the broker.
fn first_that_cannot_read(
    level: u32,
    members: impl Iterator<Item = BrokerId>,
    said: &BTreeMap<BrokerId, u32>,
) -> Option<(BrokerId, Option<u32>)> {
    let mut reads = members.map(|id| (id, said.get(&id).copied()));
    reads.find(|(_, reads)| reads.is_none_or(|reads| reads < level))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_broker_counts_while_it_has_a_copy() {
        let group = |voters: &[u64], learners: &[u64]| GroupStatus {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            ..GroupStatus::default()
        };
        let groups = [group(&[1, 2], &[]), group(&[1, 3], &[4])];
        let readers = readers([1, 5].map(BrokerId).into_iter(), groups.into_iter());
        assert_eq!(readers, (1..=5).map(BrokerId).collect());
    }

    #[test]
    fn a_member_that_is_older_or_was_never_heard_holds_the_level_down() {
        let said = BTreeMap::from([(BrokerId(2), 1), (BrokerId(3), 0)]);
        let first = |members: &[u64]| {
            first_that_cannot_read(1, members.iter().copied().map(BrokerId), &said)
        };
        assert_eq!(first(&[]), None);
        assert_eq!(first(&[2]), None);
        assert_eq!(first(&[2, 3]), Some((BrokerId(3), Some(0))));
        assert_eq!(first(&[2, 4]), Some((BrokerId(4), None)));
    }
}
