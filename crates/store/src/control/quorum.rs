//! Checks whether a cluster can continue without one of its brokers.
//!
//! To remove a broker, every Raft group needs two majorities of live brokers. The first is a majority of the current
//! voters, because they have to agree to the removal. The second is a majority of the voters after the removal. Only
//! brokers that already vote count toward this second majority, because other brokers may still lack entries that a
//! majority must have. A broker that was removed very recently is not counted even if it is still a voter, because it
//! will soon stop.
//!
//! The check requests a new status from all brokers. An earlier status could show a broker as alive although
//! it has just died.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use aklight_cluster::{BrokerStatus, GroupStatus, current_status, request_status};
use aklight_common::BrokerId;
use aklight_partition::streams::PlacementBrokers;
use aklight_raft::GroupId;
use tokio::time::{Instant, sleep};

use super::replica_changes::{format_ids, target_voters};
use crate::store::Store;

/// How long to wait for another broker's reply.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(3);

/// Before a broker is removed, a check makes sure that each Raft group keeps a majority. This is how long the check
/// waits for a group that has no leader or is changing its members. The time is enough for several elections.
const STABILIZE_TIMEOUT: Duration = Duration::from_secs(6);

/// The interval between rounds of status requests.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Checks that the cluster can continue after the broker `without` is removed. If it cannot, returns an error
/// with the reason.
pub(super) async fn check_quorum_without(store: &Store, without: BrokerId) -> Result<(), String> {
    let deadline = Instant::now() + STABILIZE_TIMEOUT;
    loop {
        let brokers = store.metadata.state().brokers();
        let joined: BTreeSet<_> = brokers
            .iter()
            .filter(|(_, info)| !info.incarnation.is_empty())
            .map(|(id, _)| *id)
            .collect();
        let statuses = fetch_statuses(store, &joined).await;
        let remaining: BTreeSet<_> = joined.iter().copied().filter(|id| *id != without).collect();
        let reachable: BTreeSet<_> = statuses.keys().copied().collect();
        let streams = store.partitions.streams();
        let own = statuses.get(&store.broker);
        let mut ids =
            std::iter::once(GroupId::Metadata).chain(streams.partitions().map(GroupId::Partition));
        let result = ids.try_for_each(|id| {
            let others = statuses
                .iter()
                .filter(|(id, _)| **id != store.broker)
                .map(|(_, status)| status);
            let group = current_status(id, own.into_iter().chain(others));
            let GroupId::Partition(partition) = id else {
                return check_group(id, &group, without, &remaining, &reachable);
            };
            let Some(assignment) = streams.assignment(partition) else {
                return check_group(id, &group, without, &remaining, &reachable);
            };
            if !assignment.holders.contains_key(&without.0) {
                return Ok(());
            }

            let is_remaining = |replica: &u64| remaining.contains(&BrokerId(*replica));
            if !assignment.replicas.iter().any(is_remaining) {
                let stream = streams
                    .for_partition(partition)
                    .map_or("", |stream| &stream.name);
                return Err(QuorumError::NoQuorum(format!(
                    "broker {without} has the only replica of {id}, whose records would be lost: run `aklight cluster decommission {without}` while that broker is up, or delete the stream {stream}"
                )));
            }

            // The successors of the broker are chosen after its removal, so the other voters must suffice.
            let voters = remaining
                .iter()
                .copied()
                .filter(|broker| group.voters.contains(&broker.0))
                .collect();
            check_group(id, &group, without, &voters, &reachable)
        });

        match result {
            Ok(()) => return Ok(()),
            Err(QuorumError::Unstable(_)) if Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await
            }
            Err(QuorumError::Unstable(reason) | QuorumError::NoQuorum(reason)) => {
                return Err(reason);
            }
        }
    }
}

/// Sends a status request to `broker`, and returns whether it replies.
pub(super) async fn is_reachable(store: &Store, broker: BrokerId) -> bool {
    fetch_status(store, broker).await.is_some()
}

async fn fetch_statuses(
    store: &Store,
    brokers: &BTreeSet<BrokerId>,
) -> BTreeMap<BrokerId, BrokerStatus> {
    let requests = brokers
        .iter()
        .map(|id| async move { Some((*id, fetch_status(store, *id).await?)) });
    futures_util::future::join_all(requests)
        .await
        .into_iter()
        .flatten()
        .collect()
}

async fn fetch_status(store: &Store, broker: BrokerId) -> Option<BrokerStatus> {
    if broker == store.broker {
        return Some(store.failure_detector.local_status());
    }
    request_status(&store.peers, broker, "", RPC_TIMEOUT)
        .await
        .ok()
}

/// Why a Raft group might not be able to continue after one of its brokers is removed.
#[derive(Debug, PartialEq, Eq)]
enum QuorumError {
    /// It is not known yet whether the Raft group can continue without the broker. For example, the group has no
    /// leader, or its voters are being changed.
    Unstable(String),
    /// Too few of the group's voters are alive.
    NoQuorum(String),
}

/// Checks whether a Raft group can continue after the broker `without` is removed. `remaining` are the brokers that
/// remain in the cluster, and `reachable` are the brokers that replied to the status request.
fn check_group(
    id: GroupId,
    group: &GroupStatus,
    without: BrokerId,
    remaining: &BTreeSet<BrokerId>,
    reachable: &BTreeSet<BrokerId>,
) -> Result<(), QuorumError> {
    let voters: BTreeSet<_> = group.voters.iter().copied().map(BrokerId).collect();
    if voters.is_empty() || !group.is_leader || group.membership_changing {
        return Err(QuorumError::Unstable(format!(
            "{id} has no leader, or a membership change is in progress: try again when cluster status shows a leader"
        )));
    }

    let future_voters = target_voters(&voters, remaining, &PlacementBrokers::new());
    if future_voters.is_empty() {
        return Err(QuorumError::NoQuorum(format!(
            "broker {without} is the last broker of its cluster: no broker would be left"
        )));
    }

    let dead = &future_voters - reachable;
    if !is_majority(&(&future_voters - &dead), &future_voters) {
        return Err(QuorumError::NoQuorum(format!(
            "without broker {without}, no majority of the brokers would be alive (dead: {}): start the dead brokers again, or remove them first",
            format_ids(&dead)
        )));
    }

    let counted: BTreeSet<_> = remaining.iter().copied().chain([without]).collect();
    let missing = &voters - &(&counted & reachable);
    if !is_majority(&(&voters - &missing), &voters) {
        return Err(QuorumError::NoQuorum(format!(
            "{id} would have no majority: brokers {} vote in it, and of those {} do not respond or were just removed; start them again, or wait until cluster status shows their replacements",
            format_ids(&voters),
            format_ids(&missing)
        )));
    }

    let new = &future_voters - &voters;
    if !is_majority(&(&(&future_voters - &new) - &dead), &future_voters) {
        return Err(QuorumError::Unstable(format!(
            "broker {} has no vote in {id} yet: wait until it has caught up, and cluster status shows it as a voter",
            format_ids(&new)
        )));
    }
    Ok(())
}

fn is_majority(subset: &BTreeSet<BrokerId>, voters: &BTreeSet<BrokerId>) -> bool {
    subset.len() * 2 > voters.len()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<BrokerId> {
        ids.iter().copied().map(BrokerId).collect()
    }

    fn voters(voters: &[u64]) -> GroupStatus {
        GroupStatus {
            voters: voters.to_vec(),
            is_leader: true,
            ..GroupStatus::default()
        }
    }

    fn check(
        group: &GroupStatus,
        without: u64,
        remaining: &[u64],
        reachable: &[u64],
    ) -> Result<(), QuorumError> {
        check_group(
            GroupId::Metadata,
            group,
            BrokerId(without),
            &ids(remaining),
            &ids(reachable),
        )
    }

    #[track_caller]
    fn assert_no_quorum(result: Result<(), QuorumError>, text: &str) {
        let Err(QuorumError::NoQuorum(reason)) = &result else {
            panic!("{result:?}")
        };
        assert!(reason.contains(text), "{reason}");
    }

    #[test]
    fn a_majority_of_the_remaining_voters_must_be_alive() {
        let three = voters(&[1, 2, 3]);
        assert_eq!(check(&three, 3, &[1, 2], &[1, 2]), Ok(()));
        assert_eq!(
            check(&voters(&[1, 2]), 2, &[1], &[1, 2]),
            Ok(()),
            "it agrees to its removal"
        );
        assert_no_quorum(check(&three, 1, &[2, 3], &[1, 2]), "dead: 3");
        assert_no_quorum(check(&voters(&[1]), 1, &[], &[1]), "the last");
    }

    #[test]
    fn a_majority_of_the_current_voters_must_be_alive() {
        // Broker 1 was replaced very recently, and its replacement, broker 4, does not vote yet. So the voters are
        // still 1, 2 and 3. Broker 3 must not be removed as well, because broker 2 alone is not a majority of them.
        assert_no_quorum(
            check(&voters(&[1, 2, 3]), 3, &[2, 4], &[2, 4]),
            "of those 1, 3 do",
        );
    }

    #[test]
    fn a_broker_that_has_not_caught_up_replaces_no_voter() {
        // Broker 2 was added very recently, so broker 1 is still the only one that votes.
        let error = check(&voters(&[1]), 1, &[2], &[1, 2]).expect_err("2 has no vote yet");
        assert_matches!(&error, QuorumError::Unstable(reason) if reason.contains("broker 2 has no vote"));

        let two_new = check(&voters(&[1, 2, 3]), 2, &[1, 3, 4, 5], &[1, 2, 3, 4, 5]);
        assert_matches!(
            two_new,
            Err(QuorumError::Unstable(_)),
            "two of four: {two_new:?}"
        );
        assert_eq!(
            check(&voters(&[1, 2, 3]), 3, &[1, 2, 4], &[1, 2, 4]),
            Ok(())
        );
    }

    #[test]
    fn a_leaderless_or_reconfiguring_group_is_unstable() {
        let leaderless = GroupStatus {
            is_leader: false,
            ..voters(&[1, 2, 3])
        };
        let changing = GroupStatus {
            membership_changing: true,
            ..voters(&[1, 2, 3])
        };
        for unstable in [leaderless, changing, voters(&[])] {
            let result = check(&unstable, 3, &[1, 2], &[1, 2, 3]);
            assert_matches!(result, Err(QuorumError::Unstable(_)));
        }
    }
}
