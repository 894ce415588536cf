//! Reports which brokers are alive, which Raft groups they lead, and which entries their copies of the logs have.
//!
//! Every broker requests the status of every other one twice a second. A broker that has not replied for [`DEAD_AFTER`]
//! is shown as dead. This result is used only for status pages and for the placement of leaders. Raft decides by itself
//! which brokers take part.
//!
//! The replies also contain the time of the other broker's clock. Timestamps follow the median of all clocks, so with
//! three or more brokers a single wrong clock has no effect on them (see `stamp.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::BrokerId;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::faults::{Fault, Faults};
use super::messages::from_json;
use crate::events::Events;
use crate::partition::Partitions;
use crate::replication::{Group, GroupId, Kind, Peers, Role};
use crate::sessions::{FORMAT_LEVEL, Sessions};
use crate::stamp::{AHEAD_US_MAX, Stamp};

/// Pause between two status requests to a broker.
const BEAT: Duration = Duration::from_millis(500);

/// How long to wait for the reply to a status request.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// How long a broker may be silent before it is shown as dead. The value is the longest time that an election takes,
/// plus the pause between two status requests.
pub const DEAD_AFTER: Duration = Duration::from_millis(2500);

/// The status of a broker, as it reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerStatus {
    /// The fault that was injected into the broker for testing, if any.
    #[serde(default)]
    pub fault: Option<Fault>,
    /// The version of the broker.
    #[serde(default)]
    pub version: String,
    /// The highest format level of stored data that the broker can read; 0 from releases that do not report it.
    #[serde(default)]
    pub level: u32,
    /// The time on the broker's machine, in microseconds since the Unix epoch. It is 0 if the broker's release
    /// is older than 0.1.0.
    #[serde(default)]
    pub clock_us: u64,
    /// Whether the broker that asked for this status was removed from the cluster.
    #[serde(default)]
    pub removed: bool,
    /// If the status request named a consumer: whether that consumer is connected to the answering broker.
    #[serde(default)]
    pub has_consumer: bool,
    /// The status of each Raft group of which the broker has a copy.
    #[serde(default)]
    pub groups: Vec<GroupStatus>,
}

/// The status of a broker's copy of a Raft group, as the broker reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// The id of the Raft group: 0 for the metadata, 1 for partition 0, and so on.
    pub group: u32,
    /// The current Raft term.
    #[serde(default)]
    pub term: u64,
    /// The leader, as far as the broker knows.
    #[serde(default)]
    pub leader: Option<u64>,
    /// Whether the broker itself leads the group.
    #[serde(default)]
    pub leads: bool,
    /// The index of the last entry in the broker's copy of the log.
    #[serde(default)]
    pub last: Option<u64>,
    /// The index of the last entry that the broker knows to be committed.
    #[serde(default)]
    pub committed: Option<u64>,
    /// The brokers that vote.
    #[serde(default)]
    pub voters: Vec<u64>,
    /// The brokers that receive all entries but do not vote.
    #[serde(default)]
    pub learners: Vec<u64>,
    /// Whether the set of voters is being changed.
    #[serde(default)]
    pub changing: bool,
    /// Whether the set of voters is committed, and not being changed.
    #[serde(default)]
    pub settled: bool,
    /// The index of the last entry that each broker's copy is known to have. Only leaders report this.
    #[serde(default)]
    pub copies: BTreeMap<u64, Option<u64>>,
    /// The offset of the first record that is kept.
    #[serde(default)]
    pub start: u64,
    /// The high watermark: the offset after the last record that readers may see.
    #[serde(default)]
    pub end: u64,
    /// The disk space that the broker's copy of the log takes, in bytes.
    #[serde(default)]
    pub bytes: u64,
    /// The reason why the broker's copy of the log accepts no more writes; `None` if it accepts them.
    #[serde(default)]
    pub failed: Option<String>,
}

/// The last status that was received from a broker.
#[derive(Debug, Clone)]
pub struct Seen {
    /// When the status was received.
    pub at: Instant,
    /// The start of the current period in which the broker has replied without interruption.
    pub since: Instant,
    /// The status.
    pub status: BrokerStatus,
    /// An estimate of when the other broker created `status`, by this machine's monotonic clock.
    monotonic_us: u64,
}

/// Collects the status of all brokers.
pub struct Pulse {
    peers: Arc<Peers>,
    partitions: Arc<Partitions>,
    sessions: Arc<Sessions>,
    faults: Arc<Faults>,
    events: Arc<Events>,
    stamp: Arc<Stamp>,
    seen: Mutex<BTreeMap<BrokerId, Seen>>,
}

impl Pulse {
    /// Creates an instance that has not received the status of any other broker yet.
    #[must_use]
    pub fn new(
        peers: Arc<Peers>,
        partitions: Arc<Partitions>,
        sessions: Arc<Sessions>,
        faults: Arc<Faults>,
        events: Arc<Events>,
        stamp: Arc<Stamp>,
    ) -> Self {
        Self { peers, partitions, sessions, faults, events, stamp, seen: Mutex::default() }
    }

    /// Returns the status of this broker.
    #[must_use]
    pub fn own(&self) -> BrokerStatus {
        let metadata = group_status(self.sessions.group(), self.peers.me());
        let partitions = self.partitions.iter().map(|partition| GroupStatus {
            start: partition.start().0,
            end: partition.end().0,
            bytes: partition.log.bounds().bytes,
            ..group_status(partition.group(), self.peers.me())
        });
        BrokerStatus {
            fault: self.faults.now(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            level: FORMAT_LEVEL,
            clock_us: self.stamp.own_us().0,
            removed: false,
            has_consumer: false,
            groups: std::iter::once(metadata).chain(partitions).collect(),
        }
    }

    /// Returns the last status of each other broker, and whether the broker is alive.
    #[must_use]
    pub fn seen(&self) -> BTreeMap<BrokerId, (Seen, bool)> {
        let now = Instant::now();
        let alive = |seen: &Seen| now.duration_since(seen.at) < DEAD_AFTER;
        let seen = self.seen.lock();
        seen.iter().map(|(id, seen)| (*id, (seen.clone(), alive(seen)))).collect()
    }

    /// Returns whether `broker` is alive. Always returns true for this broker itself.
    #[must_use]
    pub fn is_alive(&self, broker: BrokerId) -> bool {
        broker == self.peers.me() || self.alive_for(broker).is_some()
    }

    /// Returns for how long another broker has replied without a break, or `None` if it does not reply.
    #[must_use]
    pub fn alive_for(&self, broker: BrokerId) -> Option<Duration> {
        let now = Instant::now();
        let seen = self.seen.lock();
        let seen = seen.get(&broker)?;
        (now.duration_since(seen.at) < DEAD_AFTER).then(|| now.duration_since(seen.since))
    }

    /// Returns the status of a Raft group as its leader reports it. If no leader is known, returns this
    /// broker's own view of the group.
    #[must_use]
    pub fn group(&self, id: GroupId) -> GroupStatus {
        let own = self.own().groups.into_iter().find(|group| group.group == id.number());
        let seen = self.seen().into_values().filter(|(_, alive)| *alive);
        let told = seen.flat_map(|(seen, _)| seen.status.groups);
        newest_leader(own.unwrap_or_default(), told.filter(|told| told.group == id.number()))
    }

    /// Returns whether another broker reports that this broker was removed from the cluster. A removed broker may be
    /// the last to learn of its removal.
    #[must_use]
    pub fn says_removed(&self) -> bool {
        self.seen.lock().values().any(|seen| seen.status.removed)
    }

    /// Returns whether any live broker lists `broker` as a voter or learner of some Raft group.
    #[must_use]
    pub fn hears_of(&self, broker: BrokerId) -> bool {
        let said = self.seen().into_values().filter(|(_, alive)| *alive);
        let mut groups = said.flat_map(|(seen, _)| seen.status.groups);
        groups.any(|group| group.voters.contains(&broker.0) || group.learners.contains(&broker.0))
    }

    /// Returns whether a broker might still be a voter in any Raft group. If a group has no known leader, every broker
    /// counts as a possible voter.
    #[must_use]
    pub fn counts_on(&self, broker: BrokerId) -> bool {
        let groups = self.own().groups.into_iter().map(|own| own.group);
        let mut told = groups.map(|group| self.group(GroupId::from_number(group)));
        told.any(|group| !group.leads || !group.settled || group.voters.contains(&broker.0))
    }

    /// Requests the status of the other brokers until this broker stops.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let beats = async {
            let mut was_wrong = false;
            loop {
                let others = self.peers.others();
                let asked = others.iter().map(|peer| self.ask(peer.id));
                futures_util::future::join_all(asked).await;
                self.forget_all_but(&others.iter().map(|peer| peer.id).collect::<Vec<_>>());
                was_wrong = self.compare_clocks(was_wrong);
                sleep(BEAT).await;
            }
        };
        stop.run_until_cancelled(beats).await;
    }

    /// Compares this machine's clock with those of the other brokers. Returns whether this machine's clock is wrong.
    /// Emits a warning when the clock has just become wrong.
    fn compare_clocks(&self, was_wrong: bool) -> bool {
        let alive =
            self.seen().into_values().filter(|(seen, alive)| *alive && seen.status.clock_us > 0);
        let clocks: Vec<_> =
            alive.map(|(seen, _)| (seen.status.clock_us, seen.monotonic_us)).collect();
        let ahead_us = self.stamp.compare(&clocks);
        let is_wrong = ahead_us.unsigned_abs() > AHEAD_US_MAX;
        if is_wrong && !was_wrong {
            let minutes = ahead_us.unsigned_abs() / 60_000_000;
            let side = if ahead_us > 0 { "ahead of" } else { "behind" };
            let text = format!(
                "the clock of this machine is {minutes} minutes {side} the other brokers' clocks: correct it; until then, records get the time of the other brokers"
            );
            self.events.warn("clock", text);
        }
        is_wrong
    }

    async fn ask(&self, broker: BrokerId) {
        let asked_us = self.stamp.own_us().1;
        let asked =
            self.peers.call(broker, GroupId::Metadata, Kind::Status, Bytes::new(), ANSWER_WAIT);
        let answer = asked.await.and_then(|body| from_json::<BrokerStatus>(&body));
        let now = Instant::now();
        // The other broker read its clock at some moment between the request and the reply. The midpoint is
        // the best estimate of that moment.
        let monotonic_us = asked_us.midpoint(self.stamp.own_us().1);
        match answer {
            Ok(status) => {
                let mut seen = self.seen.lock();
                let before = seen.get(&broker);
                let lasting = before.filter(|seen| now.duration_since(seen.at) < DEAD_AFTER);
                let since = lasting.map_or(now, |seen| seen.since);
                let is_back = lasting.is_none();
                seen.insert(broker, Seen { at: now, since, status, monotonic_us });
                drop(seen);
                if is_back {
                    self.events.info("alive", format!("broker {broker} is alive"));
                }
            }
            Err(error) => {
                tracing::debug!(%broker, %error, "a broker does not report its state");
                let was_alive = self.seen.lock().get(&broker).is_some_and(|seen| {
                    let silent = now.duration_since(seen.at);
                    silent >= DEAD_AFTER && silent < DEAD_AFTER + BEAT + ANSWER_WAIT
                });
                if was_alive {
                    self.events.warn("dead", format!("broker {broker} does not answer: {error}"));
                }
            }
        }
    }

    fn forget_all_but(&self, known: &[BrokerId]) {
        self.seen.lock().retain(|broker, _| known.contains(broker));
    }
}

/// Picks the most current status of a Raft group from this broker's view (`own`) and the other brokers' reports
/// (`told`). A former leader that was cut off may still claim to lead, so the leader with the newest term wins. Returns
/// `own` if no leader reports a term at least as new as this broker's.
pub(crate) fn newest_leader(
    own: GroupStatus,
    told: impl Iterator<Item = GroupStatus>,
) -> GroupStatus {
    let leader = told.filter(|told| told.leads).max_by_key(|told| told.term);
    match leader {
        Some(told) if told.term > own.term || (told.term == own.term && !own.leads) => told,
        _ => own,
    }
}

fn group_status(group: &Group, me: BrokerId) -> GroupStatus {
    let view = group.view();
    let numbers = |ids: &std::collections::BTreeSet<BrokerId>| ids.iter().map(|id| id.0).collect();
    GroupStatus {
        group: group.id().number(),
        term: view.term.0,
        leader: view.role.leader(me).map(|id| id.0),
        leads: matches!(view.role, Role::Leads(_)),
        last: view.last.map(|index| index.0),
        committed: view.committed.map(|index| index.0),
        voters: numbers(&view.members.voters),
        learners: numbers(&view.members.learners),
        changing: view.members.changing,
        settled: view.members.committed && !view.members.changing,
        copies: view.copies.iter().map(|(id, last)| (id.0, last.map(|index| index.0))).collect(),
        failed: group.status().failed,
        ..GroupStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_leader_is_believed() {
        let says = |leader, leads, term| {
            let leader = Some(leader);
            GroupStatus { leader, leads, term, ..GroupStatus::default() }
        };
        let shown = |own, told: &[GroupStatus]| newest_leader(own, told.iter().cloned()).leader;
        let (cut_off, leads) = (says(1, true, 3), says(2, true, 4));
        assert_eq!(shown(says(1, false, 3), &[cut_off.clone(), leads.clone()]), Some(2));
        assert_eq!(shown(cut_off.clone(), std::slice::from_ref(&leads)), Some(2));
        assert_eq!(shown(leads, std::slice::from_ref(&cut_off)), Some(2));
        assert_eq!(shown(says(2, false, 4), &[cut_off, says(9, false, 7)]), Some(2));
    }
}
