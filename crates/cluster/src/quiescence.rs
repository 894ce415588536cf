//! Replaces the heartbeats of idle Raft groups by one request between each pair of brokers.
//!
//! Each broker announces the idle groups that it leads. The other brokers poll this list, which is sent only when it
//! has changed. If a poll fails, the followers of these groups campaign, at a pace that [`CampaignLimiter`] sets. See
//! `crates/raft/src/group/quiescence.rs`.
//!
//! The metadata and the partitions of the stream `default` are always active.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, boxed};
use aklight_partition::partition::Partitions;
use aklight_partition::stats::Stats;
use aklight_raft::{CampaignLimiter, EntryId, GroupId, PeerError, Peers, RpcKind};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::messages::{from_json, to_json};

/// The pause between two polls of a broker that announces no group, so that no failover depends on the poll. It is
/// shorter than the time for which a leader continues its heartbeats after an announcement.
const EMPTY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest time between two updates of the local replicas, each of which visits all of them.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The longest time between two updates. A changed announcement, or a wait for a permit, causes one earlier.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

/// The same while all replicas are quiescent. It is shorter than the time after which a follower campaigns, so a
/// replica that has become the leader resumes its heartbeats in time.
const QUIESCENT_UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// The idle groups that a broker leads.
#[derive(Default, Serialize, Deserialize)]
struct IdleGroups {
    /// A random number that changes with `groups`.
    generation: u64,
    /// The last entry of each group.
    groups: BTreeMap<u32, EntryId>,
}

/// Announces the idle groups that this broker leads, and follows the announcements of the other brokers.
pub struct QuiescenceMonitor {
    peers: Arc<Peers>,
    partitions: Arc<Partitions>,
    stats: Stats,
    own: Mutex<Arc<IdleGroups>>,
    /// The announcement of each broker whose last poll has succeeded.
    others: Mutex<BTreeMap<BrokerId, Arc<IdleGroups>>>,
    changed: Notify,
}

impl QuiescenceMonitor {
    /// Creates a monitor that knows no quiescent group yet.
    pub fn new(peers: Arc<Peers>, partitions: Arc<Partitions>, stats: Stats) -> Arc<Self> {
        Arc::new(Self {
            peers,
            partitions,
            stats,
            own: Mutex::default(),
            others: Mutex::default(),
            changed: Notify::new(),
        })
    }

    /// Handles a poll, whose body is the generation that the other broker knows. The response is null if that is
    /// current.
    pub(crate) fn handle_poll(&self, body: &[u8]) -> Result<Bytes, PeerError> {
        let seen_generation: Option<u64> = from_json(body)?;
        let own = self.own.lock().clone();
        let changed = (seen_generation != Some(own.generation)).then_some(own);
        to_json(&changed)
    }

    /// Monitors the groups and the other brokers until the task is dropped.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        let mut pollers = BTreeMap::new();
        let mut campaigns = CampaignLimiter::default();
        loop {
            let others: BTreeSet<_> = self.peers.others().iter().map(|peer| peer.id).collect();
            for broker in &others {
                let poller = || AbortOnDropHandle::new(tokio::spawn(self.clone().poll(*broker)));
                pollers.entry(*broker).or_insert_with(poller);
            }

            let is_quiescent = others.is_empty() || self.update_replicas(&mut campaigns);
            let interval = if is_quiescent {
                QUIESCENT_UPDATE_INTERVAL
            } else {
                UPDATE_INTERVAL
            };
            sleep(UPDATE_INTERVAL_MIN).await;
            if !campaigns.end_round() {
                let _ = timeout(interval - UPDATE_INTERVAL_MIN, self.changed.notified()).await;
            }
        }
    }

    /// Returns whether all replicas that can be quiescent are.
    fn update_replicas(&self, campaigns: &mut CampaignLimiter) -> bool {
        let now = Instant::now();
        let others = self.others.lock().clone();
        let reachable = others.keys().copied().collect();
        let partitions = self.partitions.all();
        let mut groups = BTreeMap::new();
        let mut quiescent = 0;
        let mut has_active = false;

        // The first replicas get the permits. With a fixed order, groups that cannot elect a leader could keep them
        // all.
        let (head, tail) = partitions.split_at(rand::random_range(0..=partitions.len()));
        for partition in tail.iter().chain(head) {
            if self.partitions.is_default(partition.id) {
                continue;
            }

            let group = partition.group();
            let number = group.id().number();
            let announced = |leader| others.get(&leader)?.groups.get(&number).copied();
            if let Some(position) = group.update_quiescence(now, announced, &reachable, campaigns) {
                groups.insert(number, position);
            }
            if group.is_quiescent() {
                quiescent += 1;
            } else {
                has_active = true;
            }
        }

        self.stats.quiescent_partitions.set(quiescent);
        let mut own = self.own.lock();
        if own.groups != groups {
            *own = Arc::new(IdleGroups {
                generation: rand::random(),
                groups,
            });
        }
        !has_active
    }

    #[boxed]
    async fn poll(self: Arc<Self>, broker: BrokerId) {
        // A poll replaces the heartbeats of an active group, so it has their interval and their timeout.
        let interval = self.peers.election_timeout().heartbeat_interval();
        let wait = self.peers.election_timeout().leader_timeout();

        loop {
            let seen_generation = self
                .others
                .lock()
                .get(&broker)
                .map(|announced| announced.generation);
            let response = async {
                let group = GroupId::Metadata;
                let kind = RpcKind::IdleGroups;
                let body = self
                    .peers
                    .call(broker, group, kind, to_json(&seen_generation)?, wait)
                    .await?;
                from_json(&body)
            };
            let has_changed = match response.await {
                Ok(None) => false,
                Ok(Some(announced)) => {
                    self.others.lock().insert(broker, Arc::new(announced));
                    true
                }
                Err(_) => self.others.lock().remove(&broker).is_some(),
            };
            if has_changed {
                self.changed.notify_one();
            }

            let is_empty = self
                .others
                .lock()
                .get(&broker)
                .is_some_and(|announced| announced.groups.is_empty());
            let pause = if is_empty {
                EMPTY_POLL_INTERVAL
            } else {
                interval
            };
            sleep(pause).await;
        }
    }
}
