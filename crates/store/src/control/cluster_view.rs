//! The cluster as it is shown to users: its brokers, its Raft groups (one for each partition, one for the metadata),
//! and which entries each replica has.
//!
//! Any broker can create this view. It combines the metadata, the last status that each broker reported, and for each
//! Raft group the status from its leader. A broker that has lost its connection to the others shows an old state, and
//! shows the other brokers as dead.

use std::sync::Arc;

use aklight_common::BrokerId;
use aklight_protocol::api::{BrokerState, BrokerView, ClusterView, RaftGroupView, ReplicaView};

use crate::cluster::{GroupStatus, short_name};
use crate::metadata::BrokerInfo;
use crate::replication::GroupId;
use crate::store::Store;
use crate::streams::StreamTable;

/// The cluster as this broker sees it.
pub fn status(store: &Store) -> ClusterView {
    let (mut groups, streams) = (store.failure_detector.groups(), store.partitions.streams());
    for group in &mut groups {
        // A dead leader is left out. Otherwise it would be shown as the leader for as long as the group has no majority
        // to elect a new one.
        group.leader =
            group.leader.filter(|leader| store.failure_detector.is_alive(BrokerId(*leader)));
    }
    let voters = groups.first().map(|group| group.voters.clone()).unwrap_or_default();
    ClusterView {
        cluster: short_name(&store.peers.cluster()),
        reported_by: store.broker.0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        brokers: broker_views(store, &voters),
        groups: groups.into_iter().map(|status| group_view(status, &streams)).collect(),
    }
}

fn broker_views(store: &Store, voters: &[u64]) -> Vec<BrokerView> {
    let heartbeats = store.failure_detector.heartbeats();
    let status_of = |id: BrokerId| {
        if id == store.broker {
            return (BrokerState::Alive, Some(Arc::new(store.failure_detector.local_status())));
        }
        match heartbeats.get(&id) {
            Some((heartbeat, true)) => (BrokerState::Alive, Some(heartbeat.status.clone())),
            _ => (BrokerState::Dead, None),
        }
    };
    let mut brokers = store.metadata.state().brokers();
    if brokers.is_empty() {
        // The cluster was just created, and this broker has not announced its addresses yet.
        let incarnation = "unknown".to_owned();
        let own =
            BrokerInfo { incarnation, client: store.address.clone(), ..BrokerInfo::default() };
        brokers.insert(store.broker, own);
    }
    let view = brokers.into_iter().map(|(id, info)| {
        let (state, status) = status_of(id);
        let fault = status.as_ref().and_then(|status| status.fault);
        let bytes = status.map(|status| status.groups.iter().map(|group| group.bytes).sum());
        let has_joined = !info.incarnation.is_empty();
        BrokerView {
            id: id.0,
            address: info.client,
            peer: info.peer,
            http: info.http,
            state: if has_joined { state } else { BrokerState::Expected },
            voter: voters.contains(&id.0),
            disk_bytes: bytes,
            fault: fault.map(|fault| fault.to_string()),
        }
    });
    view.collect()
}

fn group_view(status: GroupStatus, streams: &StreamTable) -> RaftGroupView {
    let stream = match GroupId::from_number(status.group) {
        GroupId::Metadata => None,
        GroupId::Partition(id) => streams.for_partition(id).map(|stream| stream.name.clone()),
    };
    let last = status.last.unwrap_or(0);
    let mut last_indexes = status.replicas;
    if let (true, Some(leader)) = (status.is_leader, status.leader) {
        last_indexes.insert(leader, status.last);
    }
    let replicas = last_indexes.into_iter().map(|(broker, last_index)| ReplicaView {
        broker,
        last: last_index,
        lag: last.saturating_sub(last_index.unwrap_or(0)),
    });
    RaftGroupView {
        group: GroupId::from_number(status.group).to_string(),
        stream,
        leader: status.leader,
        term: status.term,
        voters: status.voters,
        learners: status.learners,
        committed: status.committed,
        start: status.start,
        end: status.end,
        replicas: if status.is_leader { replicas.collect() } else { Vec::new() },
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
        let view = group_view(leader.clone(), &StreamTable::new(1));
        assert_eq!(view.stream.as_deref(), Some("default"));
        assert_eq!(view.group, "partition 0");
        let lag: Vec<_> = view.replicas.iter().map(|r| (r.broker, r.lag)).collect();
        assert_eq!(lag, [(2, 0), (3, 20), (4, 90)]);
        let json = serde_json::json!(view.replicas[1]);
        assert_eq!(json, serde_json::json!({ "broker": 3, "last": 70, "lag": 20, "behind": 20 }));
        let follower = GroupStatus { is_leader: false, ..leader };
        assert!(
            group_view(follower, &StreamTable::new(1)).replicas.is_empty(),
            "a follower does not know the other replicas"
        );
    }
}
