//! Assigns the replicas of partitions to brokers. The leader of the metadata compares the assignments with the plan of
//! `streams/placement.rs` and writes the differences, which the leaders of the partitions carry out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_cluster::metadata::MetadataCommand;
use aklight_common::BrokerId;
use aklight_partition::StoreError;
use aklight_partition::streams::{
    Liveness, NEW_PARTITIONS_MAX, PlacementBroker, PlacementBrokers, PlacementPlanner,
    SERIES_STREAM_ID, Stream, StreamChange, StreamDefinition,
};
use aklight_raft::GroupId;
use tokio::time::{sleep, timeout};

use super::quorum::check_quorum_without;
use crate::Store;

/// The longest and the shortest time between two plans. A change of the table of streams ends the wait.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);
const PLAN_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Returns the members of the cluster, as this broker sees them.
pub(super) fn placement_brokers(store: &Store) -> PlacementBrokers {
    let state = store.metadata.state();
    let heartbeats = store.failure_detector.last_heartbeats();
    let members = state
        .brokers()
        .into_iter()
        .filter(|(_, info)| !info.incarnation.is_empty());
    let mut brokers = PlacementBrokers::new();
    for (id, info) in members {
        let liveness = match store.failure_detector.dead_for(id) {
            None => Liveness::Alive,
            Some(time) if time < store.rebuild_delay => Liveness::Dead,
            Some(_) => Liveness::Lost,
        };
        let bytes = match heartbeats.get(&id) {
            Some(last) => last.status.groups.iter().map(|group| group.bytes).sum(),
            None => store
                .partitions
                .all()
                .iter()
                .map(|partition| partition.bytes())
                .sum(),
        };
        let broker = PlacementBroker {
            rack: info.rack,
            liveness,
            is_decommissioning: state.is_decommissioning(id),
            bytes,
        };
        brokers.insert(id.0, broker);
    }
    brokers
}

/// Returns the number of members that are not being decommissioned.
pub fn available_brokers(store: &Store) -> usize {
    let state = store.metadata.state();
    state
        .members()
        .into_iter()
        .filter(|id| !state.is_decommissioning(BrokerId(*id)))
        .count()
}

/// The brokers that get the new partitions of a stream.
pub struct PartitionPlacement {
    /// The id and address of each of the first voters, as a [`StreamChange`] stores them.
    pub members: Vec<(u64, String)>,
    /// The replicas of each partition.
    pub replicas: Vec<Vec<u64>>,
}

/// Chooses the brokers for `count` new partitions of a stream.
pub fn place_partitions(store: &Store, stream: &Stream, count: u32) -> PartitionPlacement {
    let state = store.metadata.state();
    let streams = store.partitions.streams();
    let brokers = placement_brokers(store);
    let mut voters: Vec<_> = store
        .metadata
        .group()
        .voters()
        .into_iter()
        .filter(|id| !store.is_removed(*id))
        .collect();

    let mut replicas = Vec::new();
    if !stream.is_on_all_brokers() && !brokers.is_empty() {
        let mut planner = PlacementPlanner::new(&streams, &brokers);
        // The table refuses a higher number.
        replicas.extend((0..count.min(NEW_PARTITIONS_MAX)).map(|_| planner.place(stream)));
        voters = brokers
            .keys()
            .filter(|id| replicas.iter().any(|placed| placed.contains(id)))
            .copied()
            .map(BrokerId)
            .collect();
    }

    let infos = state.brokers();
    let address = |id| {
        infos
            .get(&id)
            .map(|info| info.peer.clone())
            .unwrap_or_default()
    };
    PartitionPlacement {
        members: voters.into_iter().map(|id| (id.0, address(id))).collect(),
        replicas,
    }
}

/// Returns the change that creates a stream.
pub fn creation(store: &Store, stream: Stream, partitions: u32) -> StreamChange {
    let PartitionPlacement { members, replicas } = place_partitions(store, &stream, partitions);
    StreamChange::Create(Box::new(StreamDefinition {
        stream,
        partitions,
        members,
        replicas,
    }))
}

/// Keeps the assignments up to date while this broker leads the metadata.
pub async fn run_placement(store: Arc<Store>) {
    let mut changes = store.partitions.watch_streams();
    loop {
        if store.metadata.group().is_leader()
            && let Err(error) = update_assignments(&store).await
        {
            tracing::debug!(%error, "the replicas are not assigned yet");
        }
        sleep(PLAN_INTERVAL_MIN).await;
        let _ = timeout(PLAN_INTERVAL - PLAN_INTERVAL_MIN, changes.changed()).await;
    }
}

async fn update_assignments(store: &Store) -> Result<(), StoreError> {
    // A new cluster first gets its built-in streams, in their order.
    if store.partitions.streams().by_id(SERIES_STREAM_ID).is_some() {
        super::streams::scale_container_stream(store).await?;
    }

    let brokers = placement_brokers(store);
    let streams = store.partitions.streams();
    let groups = store
        .failure_detector
        .groups()
        .into_iter()
        .filter(|status| status.is_leader);
    let sizes: BTreeMap<_, _> = groups
        .filter_map(|status| match GroupId::from_number(status.group) {
            GroupId::Partition(id) => Some((id, status.bytes)),
            GroupId::Metadata => None,
        })
        .collect();
    let planner = PlacementPlanner::new(&streams, &brokers);
    let planned = planner.plan(&sizes);
    if !planned.is_empty() {
        let targets = planned
            .into_iter()
            .map(|(id, target)| (id.0, target))
            .collect();
        let change = StreamChange::Reassign {
            version: streams.version(),
            targets,
        };
        return Ok(store
            .metadata
            .write(&MetadataCommand::Stream(change))
            .await?);
    }

    for (id, _) in brokers
        .iter()
        .filter(|(_, broker)| broker.is_decommissioning)
    {
        let is_drained = streams
            .assignments()
            .all(|partition| !partition.assignment.holders.contains_key(id));
        if is_drained
            && check_quorum_without(store, BrokerId(*id)).await.is_ok()
            && store.metadata.state().is_decommissioning(BrokerId(*id))
        {
            store
                .metadata
                .write(&MetadataCommand::RemoveBroker { broker: *id })
                .await?;
            store.events.warn(
                "control",
                format!("broker {id} is decommissioned, and removed from the cluster"),
            );
        }
    }
    Ok(())
}
