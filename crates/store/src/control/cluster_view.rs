//! The cluster as it is shown to users: its brokers, its Raft groups (one for each partition, one for the metadata),
//! and which entries each replica has.
//!
//! Any broker can create this view. It combines the metadata, the last status that each broker reported, and for each
//! Raft group the status from its leader. A broker that has lost its connection to the others shows an old state, and
//! shows the other brokers as dead.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_cluster::metadata::BrokerInfo;
use aklight_cluster::{BrokerStatus, GroupStatus, short_name};
use aklight_common::BrokerId;
use aklight_partition::streams::{Assignment, REPLICAS_DEFAULT, Stream, StreamTable};
use aklight_protocol::api::{BrokerState, BrokerView, ClusterView, RaftGroupView, ReplicaView};
use aklight_raft::GroupId;

use super::available_brokers;
use crate::store::Store;

/// The cluster as this broker sees it.
pub fn status(store: &Store) -> ClusterView {
    let own = Arc::new(store.failure_detector.local_status());
    let mut groups = store.failure_detector.groups_with(own.clone());
    let streams = store.partitions.streams();
    for group in &mut groups {
        // A dead leader is left out. Otherwise it would be shown as the leader for as long as the group has no majority
        // to elect a new one.
        group.leader = group
            .leader
            .filter(|leader| store.failure_detector.is_alive(BrokerId(*leader)));
    }

    let replicas = ReplicaHealth::new(store, own);
    let voters = groups
        .first()
        .map(|group| group.voters.clone())
        .unwrap_or_default();
    ClusterView {
        cluster: short_name(&store.peers.cluster()),
        reported_by: store.broker.0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        brokers: broker_views(store, &voters, &replicas.statuses),
        groups: groups
            .into_iter()
            .map(|status| group_view(status, &streams, &replicas))
            .collect(),
    }
}

fn broker_views(
    store: &Store,
    voters: &[u64],
    live_statuses: &BTreeMap<u64, Arc<BrokerStatus>>,
) -> Vec<BrokerView> {
    let mut brokers = store.metadata.state().brokers();
    if brokers.is_empty() {
        // The cluster was just created, and this broker has not announced its addresses yet.
        let incarnation = "unknown".to_owned();
        let own = BrokerInfo {
            incarnation,
            client: store.address.clone(),
            ..BrokerInfo::default()
        };
        brokers.insert(store.broker, own);
    }

    let view = brokers.into_iter().map(|(id, info)| {
        let status = live_statuses.get(&id.0);
        let state = if status.is_some() {
            BrokerState::Alive
        } else {
            BrokerState::Dead
        };
        let fault = status.and_then(|status| status.fault);
        let bytes = status.map(|status| status.groups.iter().map(|group| group.bytes).sum());
        let has_joined = !info.incarnation.is_empty();
        BrokerView {
            id: id.0,
            address: info.client,
            peer: info.peer,
            http: info.http,
            state: if has_joined {
                state
            } else {
                BrokerState::Expected
            },
            voter: voters.contains(&id.0),
            rack: info.rack,
            decommissioning: store.metadata.state().is_decommissioning(id),
            disk_bytes: bytes,
            fault: fault.map(|fault| fault.to_string()),
        }
    });
    view.collect()
}

/// What is needed to assess the replicas of a group.
#[derive(Default)]
struct ReplicaHealth {
    /// The last status of each live broker.
    statuses: BTreeMap<u64, Arc<BrokerStatus>>,
    members: Vec<u64>,
    available: usize,
}

impl ReplicaHealth {
    fn new(store: &Store, own: Arc<BrokerStatus>) -> Self {
        let alive = store.failure_detector.live_heartbeats().into_iter();
        let own = (store.broker.0, own);
        let statuses = alive
            .map(|(id, last)| (id.0, last.status))
            .chain([own])
            .collect();
        Self {
            statuses,
            members: store.metadata.state().members(),
            available: available_brokers(store),
        }
    }

    /// A group on all brokers needs only as many live replicas as a stream has by default.
    fn is_under_replicated(&self, group: u32, placed: Option<(&Stream, &Assignment)>) -> bool {
        let (replicas, required) = match placed {
            Some((stream, assignment)) => (
                &assignment.replicas,
                stream.replication_factor(self.available),
            ),
            None => (&self.members, self.available.min(REPLICAS_DEFAULT)),
        };
        let is_working = |id: &&u64| {
            self.statuses.get(id).is_some_and(|broker| {
                broker
                    .group(group)
                    .is_none_or(|replica| replica.failed.is_none())
            })
        };
        replicas.iter().filter(is_working).count() < required
    }

    /// Returns how much of the leader's bytes the slowest new replica has. It is 100 only when the reassignment has
    /// ended.
    fn reassignment_percent(&self, leader: &GroupStatus, assignment: &Assignment) -> u8 {
        let bytes = |id| {
            self.statuses
                .get(&id)
                .and_then(|broker| broker.group(leader.group))
                .map_or(0, |replica| replica.bytes)
        };
        let slowest = assignment.adding().map(bytes).min().unwrap_or(leader.bytes);
        (slowest.saturating_mul(100) / leader.bytes.max(1)).min(99) as u8
    }
}

fn group_view(status: GroupStatus, streams: &StreamTable, health: &ReplicaHealth) -> RaftGroupView {
    let (stream, assignment) = match GroupId::from_number(status.group) {
        GroupId::Metadata => (None, None),
        GroupId::Partition(id) => (
            streams.for_partition(id).map(Arc::as_ref),
            streams.assignment(id),
        ),
    };
    let under_replicated = health.is_under_replicated(status.group, stream.zip(assignment));
    let reassignment = assignment.filter(|assignment| assignment.is_reassigning());
    let reassignment_percent =
        reassignment.map(|assignment| health.reassignment_percent(&status, assignment));

    // If no replica responds, the assignment shows which brokers are missing.
    let voters = match assignment {
        Some(assignment) if status.voters.is_empty() => assignment.replicas.clone(),
        _ => status.voters,
    };
    let last = status.last.unwrap_or(0);
    let mut last_indexes = status.replicas;
    if status.is_leader
        && let Some(leader) = status.leader
    {
        last_indexes.insert(leader, status.last);
    }

    let replicas = last_indexes
        .into_iter()
        .map(|(broker, last_index)| ReplicaView {
            broker,
            last: last_index,
            lag: last.saturating_sub(last_index.unwrap_or(0)),
        });
    RaftGroupView {
        group: GroupId::from_number(status.group).to_string(),
        stream: stream.map(|stream| stream.name.clone()),
        leader: status.leader,
        term: status.term,
        voters,
        under_replicated,
        target_replicas: reassignment
            .map(|assignment| assignment.target.clone())
            .unwrap_or_default(),
        reassignment_percent,
        learners: status.learners,
        committed: status.committed,
        start: status.start,
        end: status.end,
        replicas: if status.is_leader {
            replicas.collect()
        } else {
            Vec::new()
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_shown_as_the_leader_reports_them() {
        let leader = GroupStatus {
            group: 1,
            leader: Some(2),
            is_leader: true,
            last: Some(90),
            replicas: [(2, Some(80)), (3, Some(70)), (4, None)].into(),
            ..GroupStatus::default()
        };
        let view = group_view(
            leader.clone(),
            &StreamTable::new(1),
            &ReplicaHealth::default(),
        );
        assert_eq!(view.stream.as_deref(), Some("default"));
        assert_eq!(view.group, "partition 0");

        let lag: Vec<_> = view
            .replicas
            .iter()
            .map(|replica| (replica.broker, replica.lag))
            .collect();
        assert_eq!(lag, [(2, 0), (3, 20), (4, 90)]);
        let json = serde_json::json!(view.replicas[1]);
        assert_eq!(
            json,
            serde_json::json!({ "broker": 3, "last": 70, "lag": 20 })
        );

        let follower = GroupStatus {
            is_leader: false,
            ..leader
        };
        assert!(
            group_view(follower, &StreamTable::new(1), &ReplicaHealth::default())
                .replicas
                .is_empty(),
            "a follower does not know the other replicas"
        );
    }
}
