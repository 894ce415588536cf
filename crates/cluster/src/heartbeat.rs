//! Reports which brokers are alive, which Raft groups they lead, and which entries their replicas of the logs have.
//!
//! Every broker requests the status of every other one twice a second. A broker that has not replied for
//! [`FAILURE_TIMEOUT`] is shown as dead. This result is used only for status pages and for the placement of leaders.
//! Raft decides by itself which brokers take part.
//!
//! Most replies leave out the groups that are quiescent, whose status does not change.
//!
//! The replies also contain the time of the other broker's clock. Timestamps follow the median of all clocks, so with
//! three or more brokers a single wrong clock has no effect on them (see `timestamp.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, boxed};
use aklight_partition::events::EventLog;
use aklight_partition::partition::{PartitionState, Partitions};
use aklight_partition::timestamp::{CLOCK_SKEW_US_MAX, ClockSample, TimestampGenerator};
use aklight_raft::{GroupId, PeerError, Peers, RaftGroup, Role, RpcKind};
use aklight_series::limits::{SeriesLimiter, SeriesReport};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::faults::{FaultInjector, InjectedFault};
use crate::messages::from_json;
use crate::metadata::{FORMAT_VERSION, MetadataStore};

/// The interval between status requests to a broker.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// The mean interval between requests for the status of all groups, including the quiescent ones. It varies by half of
/// this, so that the brokers do not all request thousands of groups at the same moment.
const FULL_STATUS_INTERVAL: Duration = Duration::from_secs(10);

/// How long to wait for the reply to a status request.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// How long without a heartbeat before a broker is shown as dead: the longest election plus one heartbeat interval.
pub(crate) const FAILURE_TIMEOUT: Duration = Duration::from_millis(2500);

/// The status of a broker, as it reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerStatus {
    /// The fault that was injected into the broker for testing, if any.
    pub fault: Option<InjectedFault>,
    /// The version of the broker.
    pub version: String,
    /// The highest format version of stored data that the broker can read.
    pub format_version: u32,
    /// The version of the broker's table of streams.
    pub streams_version: u64,
    /// The time on the broker's host, in microseconds since the Unix epoch.
    pub clock_us: u64,
    /// Whether the broker that requested this status was removed from the cluster.
    pub removed: bool,
    /// If the status request named a consumer: whether that consumer is connected to the responding broker.
    pub has_consumer: bool,
    /// The memory of the broker's active series.
    #[serde(default)]
    pub series: SeriesReport,
    /// The status of each Raft group of which the broker has a replica, in the order of their ids.
    pub groups: Vec<GroupStatus>,
}

impl BrokerStatus {
    /// Returns the status of the Raft group with this number, if the broker has reported it.
    pub fn group(&self, number: u32) -> Option<&GroupStatus> {
        let index = self
            .groups
            .binary_search_by_key(&number, |status| status.group)
            .ok()?;
        self.groups.get(index)
    }

    /// Replaces this status by a newer one, and keeps the groups that the newer one leaves out.
    fn merge(&mut self, mut newer: Self) {
        let mut groups = std::mem::take(&mut self.groups);
        for group in newer.groups.drain(..) {
            match groups.binary_search_by_key(&group.group, |known| known.group) {
                Ok(index) => groups[index] = group,
                Err(index) => groups.insert(index, group),
            }
        }
        *self = Self { groups, ..newer };
    }
}

/// The status of a broker's replica of a Raft group, as the broker reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// The id of the Raft group: 0 for the metadata, 1 for partition 0, and so on.
    pub group: u32,
    /// The current Raft term.
    pub term: u64,
    /// The leader, as far as the broker knows.
    pub leader: Option<u64>,
    /// Whether the broker itself leads the group.
    pub is_leader: bool,
    /// The index of the last entry in the broker's replica of the log.
    pub last: Option<u64>,
    /// The broker's commit index.
    pub committed: Option<u64>,
    /// The brokers that vote.
    pub voters: Vec<u64>,
    /// The non-voting members.
    pub learners: Vec<u64>,
    /// Whether the set of voters is being changed.
    pub membership_changing: bool,
    /// Whether the set of voters is committed, and not being changed.
    pub membership_committed: bool,
    /// The match index of each replica. Only leaders report this.
    pub replicas: BTreeMap<u64, Option<u64>>,
    /// The log start offset.
    pub start: u64,
    /// The last stable offset: the high watermark, unless a transaction is open.
    pub end: u64,
    /// The disk space that the broker's replica of the log takes, in bytes.
    pub bytes: u64,
    /// The reason why the broker's replica of the log accepts no more writes; `None` if it accepts them.
    pub failed: Option<String>,
    /// Whether the partition has a topic that does not begin with `$`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_client_topics: bool,
    /// The size of the partition's records in the object store, in bytes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub remote_bytes: u64,
}

const fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The last status that was received from a broker.
#[derive(Debug, Clone)]
pub struct LastHeartbeat {
    /// When the status was received.
    pub(crate) received_at: Instant,
    /// The start of the current period in which the broker has replied without interruption.
    pub(crate) alive_since: Instant,
    /// What the broker has reported.
    pub status: Arc<BrokerStatus>,
    /// When the status of all groups is to be requested again.
    full_status_due: Instant,
    /// An estimate of when the other broker created `status`, by this host's monotonic clock.
    monotonic_us: u64,
}

/// Exchanges heartbeats with the other brokers, and tracks which of them are alive.
pub struct FailureDetector {
    /// The other brokers.
    pub peers: Arc<Peers>,
    /// The partitions of this broker.
    pub partitions: Arc<Partitions>,
    /// The cluster's metadata.
    pub metadata: Arc<MetadataStore>,
    /// The fault that is injected into this broker, if any.
    pub faults: Arc<FaultInjector>,
    /// Receives the events for operators.
    pub events: Arc<EventLog>,
    /// The source of this broker's timestamps.
    pub timestamps: Arc<TimestampGenerator>,
    /// Limits the number of active series.
    pub series_limiter: Arc<SeriesLimiter>,
    /// The last heartbeat of each other broker.
    pub heartbeats: Mutex<BTreeMap<BrokerId, LastHeartbeat>>,
    /// When this broker first noticed each broker from which it has had no heartbeat.
    pub first_missed: Mutex<BTreeMap<BrokerId, Instant>>,
}

impl FailureDetector {
    /// Returns the status of this broker, with all its groups.
    pub fn local_status(&self) -> BrokerStatus {
        self.status_of(|_| true)
    }

    /// Returns this broker's status, with the partitions that `predicate` selects.
    pub(crate) fn status_of(&self, predicate: impl Fn(&RaftGroup) -> bool) -> BrokerStatus {
        let metadata = group_status(self.metadata.group(), self.peers.me());
        let partitions = self.partitions.all();
        let partitions = partitions
            .iter()
            .filter(|partition| predicate(partition.group()))
            .map(|partition| GroupStatus {
                start: partition.start().0,
                end: partition.end().0,
                bytes: partition.bytes() + partition.series().tsdb.stats().local_block_bytes,
                remote_bytes: partition.base().remote_bytes(),
                has_client_topics: partition.topics.has_client_topics(),
                ..group_status(partition.group(), self.peers.me())
            });
        BrokerStatus {
            fault: self.faults.current(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            format_version: FORMAT_VERSION,
            streams_version: self.partitions.streams().version(),
            clock_us: self.timestamps.local_clocks().wall_us,
            removed: false,
            has_consumer: false,
            series: self.series_limiter.report(),
            groups: std::iter::once(metadata).chain(partitions).collect(),
        }
    }

    /// Returns the last status of each other broker, alive or not.
    pub fn last_heartbeats(&self) -> BTreeMap<BrokerId, LastHeartbeat> {
        self.heartbeats.lock().clone()
    }

    /// Returns the last status of each other broker that is alive.
    pub fn live_heartbeats(&self) -> BTreeMap<BrokerId, LastHeartbeat> {
        let now = Instant::now();
        let mut heartbeats = self.last_heartbeats();
        heartbeats.retain(|_, last| now.duration_since(last.received_at) < FAILURE_TIMEOUT);
        heartbeats
    }

    /// Returns whether `broker` is alive. Always returns true for this broker itself.
    pub fn is_alive(&self, broker: BrokerId) -> bool {
        broker == self.peers.me() || self.alive_for(broker).is_some()
    }

    /// Returns for how long another broker has replied without interruption, or `None` if it does not reply.
    pub fn alive_for(&self, broker: BrokerId) -> Option<Duration> {
        let now = Instant::now();
        let heartbeats = self.heartbeats.lock();
        let last = heartbeats.get(&broker)?;
        (now.duration_since(last.received_at) < FAILURE_TIMEOUT)
            .then(|| now.duration_since(last.alive_since))
    }

    /// Returns for how long a broker has not replied. After this broker's start, the time counts from the first call.
    pub fn dead_for(&self, broker: BrokerId) -> Option<Duration> {
        let last = self
            .heartbeats
            .lock()
            .get(&broker)
            .map(|last| last.received_at);
        if self.is_alive(broker) {
            return None;
        }

        let since = match last {
            Some(received_at) => received_at,
            None => *self
                .first_missed
                .lock()
                .entry(broker)
                .or_insert_with(Instant::now),
        };
        Some(since.elapsed())
    }

    /// Returns the status of a Raft group as its leader reports it. If no leader is known, returns this
    /// broker's own view of the group.
    pub fn group(&self, id: GroupId) -> GroupStatus {
        let statuses = self.live_statuses(Arc::new(self.status_of(|group| group.id() == id)));
        current_status(id, statuses.iter().map(Arc::as_ref))
    }

    /// Like [`Self::group`], for the metadata and all partitions.
    pub fn groups(&self) -> Vec<GroupStatus> {
        self.groups_with(Arc::new(self.local_status()))
    }

    /// The same for a caller that already has this broker's status.
    pub fn groups_with(&self, local: Arc<BrokerStatus>) -> Vec<GroupStatus> {
        let statuses = self.live_statuses(local);
        let proxies = self.partitions.proxies();
        std::iter::once(GroupId::Metadata)
            .chain(proxies.iter().map(|proxy| GroupId::Partition(proxy.id)))
            .map(|id| current_status(id, statuses.iter().map(Arc::as_ref)))
            .collect()
    }

    /// Returns this broker's status, followed by those of the other live brokers.
    fn live_statuses(&self, local: Arc<BrokerStatus>) -> Vec<Arc<BrokerStatus>> {
        std::iter::once(local)
            .chain(self.live_heartbeats().into_values().map(|last| last.status))
            .collect()
    }

    /// Reports to the proxies which partitions a broker leads, and how far they are.
    fn update_proxies(&self, broker: BrokerId, status: &BrokerStatus) {
        let mut has_records = false;
        for group in status.groups.iter().filter(|group| group.is_leader) {
            if let GroupId::Partition(id) = GroupId::from_number(group.group)
                && let Some(proxy) = self.partitions.get(id)
            {
                let state = PartitionState {
                    start: group.start,
                    end: group.end,
                    bytes: group.bytes,
                    remote_bytes: group.remote_bytes,
                    leader: Some(broker.0),
                    has_client_topics: group.has_client_topics,
                };
                if proxy.observe_leader(group.term, state) {
                    has_records = true;
                }
            }
        }

        if has_records {
            self.partitions.notify_readers();
        }
    }

    /// Returns whether another broker reports that this broker was removed from the cluster. A removed broker may be
    /// the last to learn of its removal.
    pub fn is_reported_removed(&self) -> bool {
        self.heartbeats
            .lock()
            .values()
            .any(|last| last.status.removed)
    }

    /// Returns whether any live broker lists `broker` as a voter or learner of some Raft group.
    pub(crate) fn is_reported_member(&self, broker: BrokerId) -> bool {
        let is_member = |group: &GroupStatus| {
            group.voters.contains(&broker.0) || group.learners.contains(&broker.0)
        };
        self.live_heartbeats()
            .into_values()
            .any(|last| last.status.groups.iter().any(is_member))
    }

    /// Returns whether a broker might still be a voter in any Raft group. If a group has no known leader, every broker
    /// counts as a possible voter.
    pub(crate) fn may_be_voter(&self, broker: BrokerId) -> bool {
        self.groups().iter().any(|group| {
            !group.is_leader || !group.membership_committed || group.voters.contains(&broker.0)
        })
    }

    /// Requests the status of the other brokers at regular intervals.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        let mut was_skewed = false;
        loop {
            let others = self.peers.others();
            let requests = others.iter().map(|peer| self.send_heartbeat(peer.id));
            futures_util::future::join_all(requests).await;
            self.heartbeats
                .lock()
                .retain(|broker, _| others.iter().any(|peer| peer.id == *broker));
            was_skewed = self.compare_clocks(was_skewed);
            self.series_limiter.set_peers(self.series_reports());
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    fn series_reports(&self) -> BTreeMap<BrokerId, SeriesReport> {
        self.live_heartbeats()
            .into_iter()
            .map(|(broker, last)| (broker, last.status.series.clone()))
            .collect()
    }

    /// Compares this host's clock with those of the other brokers. Returns whether this host's clock is wrong. Emits a
    /// warning when the clock has just become wrong.
    fn compare_clocks(&self, was_skewed: bool) -> bool {
        let clocks: Vec<_> = self
            .live_heartbeats()
            .into_values()
            .map(|last| ClockSample {
                wall_us: last.status.clock_us,
                monotonic_us: last.monotonic_us,
            })
            .collect();
        let skew_us = self.timestamps.sync_with_peers(&clocks);
        let is_skewed = skew_us.unsigned_abs() > CLOCK_SKEW_US_MAX;
        if is_skewed && !was_skewed {
            let minutes = skew_us.unsigned_abs() / 60_000_000;
            let side = if skew_us > 0 { "ahead of" } else { "behind" };
            let text = format!(
                "the clock of this host is {minutes} minutes {side} the other brokers' clocks: correct it; until then, records get the time of the other brokers"
            );
            self.events.warn("clock", text);
        }
        is_skewed
    }

    async fn send_heartbeat(&self, broker: BrokerId) {
        let sent_us = self.timestamps.local_clocks().monotonic_us;
        let is_partial = self
            .heartbeats
            .lock()
            .get(&broker)
            .is_some_and(|last| Instant::now() < last.full_status_due);
        let kind = if is_partial {
            RpcKind::ActiveStatus
        } else {
            RpcKind::Status
        };
        let response = self
            .peers
            .call(broker, GroupId::Metadata, kind, Bytes::new(), RPC_TIMEOUT)
            .await;
        let response = response.and_then(|body| from_json::<BrokerStatus>(&body));
        let now = Instant::now();

        // The other broker read its clock between the request and the reply. The midpoint is the best estimate.
        let monotonic_us = sent_us.midpoint(self.timestamps.local_clocks().monotonic_us);
        match response {
            Ok(status) => {
                self.update_proxies(broker, &status);
                let mut heartbeats = self.heartbeats.lock();
                let previous = heartbeats.remove(&broker);
                let recent = previous
                    .as_ref()
                    .filter(|last| now.duration_since(last.received_at) < FAILURE_TIMEOUT);
                let alive_since = recent.map_or(now, |last| last.alive_since);
                let has_recovered = recent.is_none();
                let (status, full_status_due) = match previous {
                    Some(mut last) if is_partial => {
                        Arc::make_mut(&mut last.status).merge(status);
                        (last.status, last.full_status_due)
                    }
                    _ => {
                        let interval = FULL_STATUS_INTERVAL.mul_f64(rand::random_range(0.5..1.5));
                        (Arc::new(status), now + interval)
                    }
                };

                heartbeats.insert(
                    broker,
                    LastHeartbeat {
                        received_at: now,
                        alive_since,
                        status,
                        full_status_due,
                        monotonic_us,
                    },
                );
                drop(heartbeats);
                if has_recovered {
                    self.events
                        .info("alive", format!("broker {broker} is alive"));
                }
            }
            Err(error) => {
                tracing::debug!(%broker, %error, "a broker does not report its state");
                let was_alive = self.heartbeats.lock().get(&broker).is_some_and(|last| {
                    let elapsed = now.duration_since(last.received_at);
                    elapsed >= FAILURE_TIMEOUT
                        && elapsed < FAILURE_TIMEOUT + HEARTBEAT_INTERVAL + RPC_TIMEOUT
                });
                if was_alive {
                    self.events
                        .warn("dead", format!("broker {broker} is unreachable: {error}"));
                }
            }
        }
    }
}

/// Requests the status of another broker, and whether `consumer` is connected to it. `consumer` may be empty.
#[boxed]
pub async fn request_status(
    peers: &Peers,
    broker: BrokerId,
    consumer: &str,
    timeout: Duration,
) -> Result<BrokerStatus, PeerError> {
    let body = Bytes::copy_from_slice(consumer.as_bytes());
    let response = peers
        .call(broker, GroupId::Metadata, RpcKind::Status, body, timeout)
        .await?;
    from_json(&response)
}

/// Requests the version of another broker's table of streams.
#[boxed]
pub async fn request_streams_version(
    peers: &Peers,
    broker: BrokerId,
    timeout: Duration,
) -> Result<u64, PeerError> {
    let response = peers
        .call(
            broker,
            GroupId::Metadata,
            RpcKind::ActiveStatus,
            Bytes::new(),
            timeout,
        )
        .await?;
    Ok(from_json::<BrokerStatus>(&response)?.streams_version)
}

/// Picks the most current status of a Raft group from the statuses of brokers, of which the first is this broker's. If
/// it has no replica, that of another broker stands for its own view.
pub fn current_status<'a>(
    id: GroupId,
    statuses: impl Iterator<Item = &'a BrokerStatus>,
) -> GroupStatus {
    let mut reported = statuses.filter_map(|status| status.group(id.number()));
    let own = reported.next().cloned().unwrap_or(GroupStatus {
        group: id.number(),
        ..GroupStatus::default()
    });
    latest_leader_status(own, reported.filter(|status| status.is_leader).cloned())
}

/// Picks the most current status of a Raft group from this broker's view (`local`) and the other brokers' reports
/// (`reported`). A former leader that is partitioned from the others may still claim to lead, so the leader with the
/// newest term wins. Returns `local` if no leader reports a term at least as new as this broker's.
fn latest_leader_status(
    local: GroupStatus,
    reported: impl Iterator<Item = GroupStatus>,
) -> GroupStatus {
    let leader = reported
        .filter(|reported| reported.is_leader)
        .max_by_key(|reported| reported.term);
    match leader {
        Some(reported)
            if reported.term > local.term || (reported.term == local.term && !local.is_leader) =>
        {
            reported
        }
        _ => local,
    }
}

fn group_status(group: &RaftGroup, me: BrokerId) -> GroupStatus {
    let view = group.view();
    let numbers = |ids: &BTreeSet<BrokerId>| ids.iter().map(|id| id.0).collect();
    let replicas = view
        .replicas
        .iter()
        .map(|(id, last)| (id.0, last.map(|index| index.0)));
    GroupStatus {
        group: group.id().number(),
        term: view.term.0,
        leader: view.role.leader(me).map(|id| id.0),
        is_leader: matches!(view.role, Role::Leader(_)),
        last: view.last.map(|index| index.0),
        committed: view.committed.map(|index| index.0),
        voters: numbers(&view.members.voters),
        learners: numbers(&view.members.learners),
        membership_changing: view.members.changing,
        membership_committed: view.members.committed && !view.members.changing,
        replicas: replicas.collect(),
        failed: group.status().failed,
        ..GroupStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_with_the_highest_term_wins() {
        let status = |leader, leads, term| {
            let leader = Some(leader);
            GroupStatus {
                leader,
                is_leader: leads,
                term,
                ..GroupStatus::default()
            }
        };
        let leader_of = |local, reported: &[GroupStatus]| {
            latest_leader_status(local, reported.iter().cloned()).leader
        };
        let isolated = status(1, true, 3);
        let leads = status(2, true, 4);
        assert_eq!(
            leader_of(status(1, false, 3), &[isolated.clone(), leads.clone()]),
            Some(2)
        );
        assert_eq!(
            leader_of(isolated.clone(), std::slice::from_ref(&leads)),
            Some(2)
        );
        assert_eq!(leader_of(leads, std::slice::from_ref(&isolated)), Some(2));
        assert_eq!(
            leader_of(status(2, false, 4), &[isolated, status(9, false, 7)]),
            Some(2)
        );
    }
}
