//! Keeps the brokers of a new cluster from serving clients until the cluster is stable: it has its built-in streams,
//! and every Raft group is led by its preferred broker. So the first clients meet no election and no new partition.

use std::sync::Arc;
use std::time::Duration;

use aklight_cluster::GroupStatus;
use aklight_common::BrokerId;
use aklight_partition::streams::{Assignment, SERIES_STREAM_ID, StreamTable};
use aklight_raft::GroupId;
use tokio::time::{sleep, timeout};

use super::reconciler::preferred_leader_of;
use super::streams::{enable_streams, wait_until_writable};
use crate::store::Store;

/// After this time a broker serves clients regardless, because another broker may have failed. A healthy cluster takes
/// about a second.
const STABLE_TIMEOUT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Waits until a new cluster is stable, or reports that this takes too long. The leader of the metadata creates the
/// built-in streams meanwhile.
pub async fn wait_until_stable(store: &Arc<Store>) {
    let stable = async {
        while !(has_all_brokers(store)
            && has_built_in_streams(store).await
            && has_preferred_leaders(store))
        {
            sleep(POLL_INTERVAL).await;
        }
    };

    if timeout(STABLE_TIMEOUT, stable).await.is_err() {
        let text =
            "the new cluster is not complete, and serves clients regardless: see `aklight cluster`";
        store.events.warn("form", text);
    }
}

/// Replicas that are placed before all brokers have responded would be moved again.
fn has_all_brokers(store: &Store) -> bool {
    let members = store.metadata.state().members();
    members
        .into_iter()
        .all(|id| store.failure_detector.is_alive(BrokerId(id)))
}

async fn has_built_in_streams(store: &Store) -> bool {
    if store.metadata.group().is_leader()
        && let Err(error) = enable_streams(store).await
    {
        tracing::debug!(%error, "the built-in streams cannot be created yet");
    }

    // This stream is created last.
    let streams = store.partitions.streams();
    if streams.by_id(SERIES_STREAM_ID).is_none() {
        return false;
    }

    for stream in streams.iter() {
        if wait_until_writable(store, stream.id).await.is_err() {
            return false;
        }
    }
    true
}

fn has_preferred_leaders(store: &Store) -> bool {
    let streams = store.partitions.streams();
    store
        .failure_detector
        .groups()
        .iter()
        .all(|status| is_group_stable(store, &streams, status))
}

/// Whether a group is led by its preferred broker, and is not being reassigned.
fn is_group_stable(store: &Store, streams: &StreamTable, status: &GroupStatus) -> bool {
    let id = GroupId::from_number(status.group);
    let assignment = match id {
        GroupId::Metadata => None,
        GroupId::Partition(partition) => streams.assignment(partition),
    };
    let voters = status.voters.iter().copied().map(BrokerId).collect();

    status.is_leader
        && status.leader.map(BrokerId) == preferred_leader_of(store, id, &voters, assignment)
        && !assignment.is_some_and(Assignment::is_reassigning)
}
