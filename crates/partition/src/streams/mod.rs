//! The table of streams: which topics each stream claims, and which partitions and settings it has.
//!
//! The table is a part of the metadata. It is immutable, and each [`StreamChange`] produces a new version.
//!
//! A topic is written to the stream with the most specific claim, and `default` gets all other topics. Claims are
//! nested or disjoint, so that this stream is unique. Partition ids are unique in the cluster and never reused.
//!
//! A claim moves no records. Each partition that held the claimed topics before writes a *fence* to its log, and then
//! refuses these topics. The new partitions accept records only after all their fences are known. Readers finish the
//! older partitions up to the fences first, so the records of a topic keep their order. New partitions of an existing
//! stream are fenced in the same way, because keys move to them.

mod assignment;
mod change;
mod key_routing;
mod placement;
mod relocation;
mod settings;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use aklight_common::tree::PatternTree;
use aklight_common::{BrokerId, Offset, PartitionId, Pattern};
use aklight_protocol::api::StreamSettings;
use aklight_protocol::monitoring::log::LOGS_PREFIX;
use aklight_protocol::monitoring::topics::{
    ALERT_HISTORY, ALL_ACTIONS, ALL_ALERTS, ALL_EVENTS, ALL_INFOS, ALL_PINGS, ALL_SAMPLES,
    CONSUMER_STATUSES, EVENT_HISTORY, NOTIFICATION_LOGS,
};
use serde::{Deserialize, Serialize};

pub use assignment::Assignment;
pub use change::{
    ACCOUNT_PARTITIONS_MAX, NEW_PARTITIONS_MAX, PARTITIONS_MAX, StreamChange, StreamDefinition,
};
pub use key_routing::KeyRouting;
pub use placement::{
    Liveness, PlacementBroker, PlacementBrokers, PlacementPlanner, REPLICAS_DEFAULT, rack_peers,
};
pub use settings::{RetentionPolicy, SEGMENT_BYTES_MIN, StreamDefaults};

/// The stream of all topics that no other stream claims, and of all queues.
pub(crate) const DEFAULT_STREAM: &str = "default";

/// The stream of the audit log.
pub const AUDIT_STREAM: &str = "audit";

/// The stream of [`STATE_TOPICS`].
pub const STATE_STREAM: &str = "state";

/// The stream of [`HISTORY_TOPICS`].
pub const HISTORY_STREAM: &str = "history";

/// The stream of [`CONTAINER_TOPICS`]. A cluster can be configured to leave these in `default`.
pub const CONTAINERS_STREAM: &str = "containers";

/// The stream of the lines that containers and applications print. It is created together with `containers`. The name
/// `logs` is left to users.
pub const LOGS_STREAM: &str = "log-lines";

/// The names of the built-in streams, except for that of series.
const RESERVED_NAMES: [&str; 6] = [
    DEFAULT_STREAM,
    AUDIT_STREAM,
    STATE_STREAM,
    HISTORY_STREAM,
    CONTAINERS_STREAM,
    LOGS_STREAM,
];

/// The topics of hosts and their containers. All records of a host go to one partition, whatever their keys. So they
/// keep their order, and one measurement takes one sync.
pub const CONTAINER_TOPICS: [&str; 3] = [ALL_SAMPLES, ALL_INFOS, ALL_EVENTS];

/// The topics that are kept as long as the series, whose charts they explain.
pub const HISTORY_TOPICS: [&str; 2] = [ALERT_HISTORY, EVENT_HISTORY];

/// The id of the stream of [`SERIES_TOPICS`]. Its name does not identify it, because a user may have taken that name.
pub const SERIES_STREAM_ID: u64 = 1;

/// The topics of applications' metrics, and of the brokers' own. Their history is in blocks, so their records are kept
/// only for subscribers.
pub const SERIES_TOPICS: [&str; 2] = ["metrics/series/#", "$SYS/metrics/#"];

/// The topics whose newest record is kept beyond retention, until its writer clears it. A consumer's probes
/// (`consumers/ID/probe`) are left out, because they test the partitions of `default`.
pub const STATE_TOPICS: [&str; 6] = [
    ALL_ALERTS,
    ALL_ACTIONS,
    CONSUMER_STATUSES,
    "jobs/tables/#",
    ALL_PINGS,
    NOTIFICATION_LOGS,
];

/// A set of topics with its own partitions and settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Stream {
    /// A random number, which distinguishes the stream from an earlier one of the same name.
    pub id: u64,
    /// The name of the stream.
    pub name: String,
    /// The patterns of the topics that the stream claims.
    pub topics: Vec<Pattern>,
    /// The account whose quota the stream counts against; empty if an administrator created it.
    pub owner: String,
    /// The number of leading topic levels by which MQTT messages are partitioned.
    pub mqtt_partition_levels: u8,
    /// How keys choose their partitions.
    pub key_routing: KeyRouting,
    /// The settings that differ from the defaults.
    pub settings: StreamSettings,
    /// The partitions with which the stream was created, and those that were added later.
    pub ranges: Vec<PartitionRange>,
}

/// A partition that has an assignment.
#[derive(Debug, Clone, Copy)]
pub struct AssignedPartition<'a> {
    /// The id of the partition.
    pub id: PartitionId,
    /// The stream to which it belongs.
    pub stream: &'a Stream,
    /// Its replicas.
    pub assignment: &'a Assignment,
}

/// Partitions that were created together, and have consecutive ids.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionRange {
    pub(crate) first: u32,
    pub(crate) count: u32,
    /// The version of the table that created the partitions.
    pub version: u64,
    /// The id and address of the first voters. Each of them writes the same first entry to the new logs.
    pub members: Vec<(u64, String)>,
    /// The partitions that held these topics before, each with the offset of its fence once that is written.
    pub fences: BTreeMap<u32, Option<u64>>,
}

impl PartitionRange {
    pub(crate) fn ids(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (self.first..self.first + self.count).map(PartitionId)
    }

    /// Whether all fences are written, so that the partitions accept records.
    #[inline]
    pub fn is_fenced(&self) -> bool {
        self.fences.values().all(Option::is_some)
    }

    /// Whether a reader may begin these partitions. `position` returns its position in an older partition, or `None` if
    /// it does not read that partition.
    pub fn is_reached(&self, position: impl Fn(PartitionId) -> Option<Offset>) -> bool {
        self.fences.iter().all(|(id, fence)| {
            position(PartitionId(*id)).is_none_or(|next| fence.is_some_and(|fence| next.0 >= fence))
        })
    }
}

impl Stream {
    /// Returns the partitions in the order of their ids.
    #[inline]
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.ranges.iter().flat_map(PartitionRange::ids)
    }

    /// Returns the partitions that may hold records of one of its topics: its own, and those that it has fenced.
    pub fn related_partitions(&self) -> BTreeSet<PartitionId> {
        let fenced = self
            .ranges
            .iter()
            .flat_map(|range| range.fences.keys().copied().map(PartitionId));
        fenced.chain(self.partitions()).collect()
    }

    /// Returns the number of partitions.
    pub fn partition_count(&self) -> u32 {
        self.ranges.iter().map(|range| range.count).sum()
    }

    /// Returns the partition whose index is `hash` modulo the number of partitions. But when partitions are added, a
    /// hash either moves to a new partition or stays where it was, because no fence orders the older partitions among
    /// themselves.
    #[inline]
    pub fn partition_for(&self, hash: u64) -> PartitionId {
        self.partitions_for(hash).next().unwrap_or_default()
    }

    /// Returns the results that [`Self::partition_for`] has had since the stream was created, the current one first.
    pub fn partitions_for(&self, hash: u64) -> impl Iterator<Item = PartitionId> {
        let mut count = self.partition_count();
        self.ranges.iter().rev().filter_map(move |range| {
            let index = (hash % u64::from(count)) as u32;
            count -= range.count;
            Some(PartitionId(range.first + index.checked_sub(count)?))
        })
    }

    /// Returns the range that contains a partition, if it belongs to this stream.
    #[inline]
    pub fn range_of(&self, partition: PartitionId) -> Option<&PartitionRange> {
        self.ranges
            .iter()
            .find(|range| partition.0.wrapping_sub(range.first) < range.count)
    }

    /// Whether this is the stream `default`, which has all unclaimed topics.
    pub const fn is_default(&self) -> bool {
        self.id == 0
    }

    /// Whether this is the built-in stream of series.
    pub const fn is_series(&self) -> bool {
        self.id == SERIES_STREAM_ID
    }

    /// Whether this is the built-in stream of hosts and containers.
    pub fn is_containers(&self) -> bool {
        self.name == CONTAINERS_STREAM
    }

    /// Whether this is a built-in stream of samples. Such a stream grows with what is monitored, and the series stores
    /// have its history.
    pub fn holds_samples(&self) -> bool {
        self.is_series() || self.is_containers()
    }

    /// Whether this is the built-in stream of logs.
    pub fn is_logs(&self) -> bool {
        self.name == LOGS_STREAM
    }

    /// Whether the stream is for logs: the built-in one, or one that claims a part of its topics.
    pub fn holds_logs(&self) -> bool {
        self.topics
            .iter()
            .all(|claim| claim.as_str().starts_with(LOGS_PREFIX))
    }

    /// Whether the stream grows with what is monitored or sent. The other built-in ones are small, and a lack of disk
    /// space never shortens them.
    pub fn shares_disk(&self) -> bool {
        self.is_default() || self.holds_samples() || self.is_logs() || !self.is_built_in()
    }

    /// Whether the brokers create this stream by themselves.
    pub fn is_built_in(&self) -> bool {
        self.is_series() || RESERVED_NAMES.contains(&self.name.as_str())
    }

    /// Whether every broker has a replica, whatever their number. Each broker reads queues, alerts and the records
    /// before the fences of other streams from its own disk.
    pub fn is_on_all_brokers(&self) -> bool {
        self.is_default() || self.name == STATE_STREAM
    }

    /// Returns the only topic of the stream, if it claims only one.
    pub fn single_topic(&self) -> Option<&str> {
        match &self.topics[..] {
            [topic] => topic.as_literal(),
            _ => None,
        }
    }

    /// Whether the stream may hold records that match `pattern`.
    pub fn overlaps(&self, pattern: &Pattern) -> bool {
        self.is_default()
            || self
                .topics
                .iter()
                .any(|claim| claim.intersection(pattern).is_some())
    }
}

/// The stored form of a [`StreamTable`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct StoredStreams {
    version: u64,
    next_partition: u32,
    /// The streams in the order of their creation. The first one is `default`.
    streams: Vec<Arc<Stream>>,
    /// The most recently deleted streams, oldest first. See [`StreamTable::numbered_partitions`].
    deleted: VecDeque<Arc<Stream>>,
    /// The offset before which a user has deleted the records of a partition.
    deleted_before: BTreeMap<u32, u64>,
    /// The replicas of the partitions that are not on every broker.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    assignments: BTreeMap<u32, Arc<Assignment>>,
    /// For each stream whose compaction was switched on or off, the version that did so last. It is recorded only while
    /// there are assignments.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    compaction_changes: BTreeMap<u64, u64>,
}

/// A pattern that a stream claims.
struct Claim {
    pattern: Pattern,
    /// The index of the stream in `StoredStreams::streams`.
    stream_index: usize,
}

/// All streams of the cluster.
#[derive(Deserialize)]
#[serde(from = "StoredStreams")]
pub struct StreamTable {
    stored: StoredStreams,
    /// All claims, except that of `default`.
    claims: PatternTree<Claim>,
    /// The text of the claims before their first wildcard, sorted, without any that begins with another. Most topics
    /// begin with none of them, and so need no search of `claims`.
    claim_prefixes: Vec<String>,
    /// The index of each partition's stream.
    owners: BTreeMap<PartitionId, usize>,
}

impl From<StoredStreams> for StreamTable {
    fn from(stored: StoredStreams) -> Self {
        let mut claims = PatternTree::new();
        let mut claim_prefixes = Vec::new();
        let mut owners = BTreeMap::new();
        for (index, stream) in stored.streams.iter().enumerate() {
            owners.extend(stream.partitions().map(|id| (id, index)));
            if stream.is_default() {
                continue;
            }
            for claim in &stream.topics {
                claims.insert(
                    claim,
                    Claim {
                        pattern: claim.clone(),
                        stream_index: index,
                    },
                );
                let prefix = claim.as_str().split(['+', '#']).next().unwrap_or_default();
                // `a/#` matches `a` too.
                claim_prefixes.push(prefix.trim_end_matches('/').to_owned());
            }
        }

        claim_prefixes.sort_unstable();
        claim_prefixes.dedup_by(|later, earlier| later.starts_with(earlier.as_str()));
        Self {
            stored,
            claims,
            claim_prefixes,
            owners,
        }
    }
}

impl Serialize for StreamTable {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.stored.serialize(serializer)
    }
}

impl PartialEq for StreamTable {
    fn eq(&self, other: &Self) -> bool {
        self.stored == other.stored
    }
}

impl std::fmt::Debug for StreamTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.stored.fmt(f)
    }
}

impl StreamTable {
    /// Returns the table of a cluster that has only the stream `default`, with this many partitions. Its version is 0.
    pub fn new(partitions: u32) -> Self {
        let default = Stream {
            id: 0,
            name: DEFAULT_STREAM.to_owned(),
            topics: vec![Pattern::all()],
            owner: String::new(),
            mqtt_partition_levels: 0,
            key_routing: KeyRouting::default(),
            settings: StreamSettings::default(),
            ranges: vec![PartitionRange {
                first: 0,
                count: partitions,
                version: 0,
                members: Vec::new(),
                fences: BTreeMap::new(),
            }],
        };

        Self::from(StoredStreams {
            version: 0,
            next_partition: partitions,
            streams: vec![Arc::new(default)],
            deleted: VecDeque::new(),
            deleted_before: BTreeMap::new(),
            assignments: BTreeMap::new(),
            compaction_changes: BTreeMap::new(),
        })
    }

    /// Returns the number of changes so far.
    pub const fn version(&self) -> u64 {
        self.stored.version
    }

    /// Returns the id that the next new partition gets.
    pub const fn next_partition(&self) -> PartitionId {
        PartitionId(self.stored.next_partition)
    }

    /// Returns the streams in the order of their creation.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.stored.streams.iter()
    }

    /// Returns the stream `default`.
    pub fn default_stream(&self) -> &Arc<Stream> {
        &self.stored.streams[0]
    }

    /// Returns the stream with this name.
    pub fn get(&self, name: &str) -> Option<&Arc<Stream>> {
        self.iter().find(|stream| stream.name == name)
    }

    /// Returns the stream with this id.
    #[inline]
    pub fn by_id(&self, id: u64) -> Option<&Arc<Stream>> {
        self.iter().find(|stream| stream.id == id)
    }

    /// Returns the stream to which a topic is written.
    #[inline]
    pub fn for_topic(&self, topic: &str) -> &Arc<Stream> {
        let preceding = self
            .claim_prefixes
            .partition_point(|prefix| prefix.as_str() <= topic);
        match self.claim_prefixes[..preceding].last() {
            Some(prefix) if topic.starts_with(prefix.as_str()) => self.search(topic),
            _ => self.default_stream(),
        }
    }

    fn search(&self, topic: &str) -> &Arc<Stream> {
        let mut best: Option<&Claim> = None;
        self.claims.matches(topic, &mut 0, &mut |claim| {
            if best.is_none_or(|best| best.pattern.covers(&claim.pattern)) {
                best = Some(claim);
            }
            ControlFlow::Continue(())
        });
        &self.stored.streams[best.map_or(0, |best| best.stream_index)]
    }

    /// Returns the stream to which a partition belongs.
    #[inline]
    pub fn for_partition(&self, partition: PartitionId) -> Option<&Arc<Stream>> {
        self.owners
            .get(&partition)
            .map(|index| &self.stored.streams[*index])
    }

    /// Returns the range of partitions to which a partition belongs.
    #[inline]
    pub fn range_of(&self, partition: PartitionId) -> Option<&PartitionRange> {
        self.for_partition(partition)?.range_of(partition)
    }

    /// Returns all partitions in the order of their ids.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.owners.keys().copied()
    }

    /// Returns the replicas of a partition, or `None` if it is on every broker or does not exist.
    pub fn assignment(&self, partition: PartitionId) -> Option<&Assignment> {
        self.stored.assignments.get(&partition.0).map(Arc::as_ref)
    }

    /// Returns the partitions that have an assignment.
    pub fn assignments(&self) -> impl Iterator<Item = AssignedPartition<'_>> {
        self.stored
            .assignments
            .iter()
            .filter_map(|(id, assignment)| {
                let id = PartitionId(*id);
                let stream = self.for_partition(id)?;
                Some(AssignedPartition {
                    id,
                    stream,
                    assignment,
                })
            })
    }

    /// Returns the version from which on a broker has had files of a partition, or `None` if it should have none. The
    /// version is 0 for a partition that is on every broker.
    pub fn held_since(&self, partition: PartitionId, broker: BrokerId) -> Option<u64> {
        match self.assignment(partition) {
            Some(assignment) => assignment.holders.get(&broker.0).copied(),
            None => self.owners.contains_key(&partition).then_some(0),
        }
    }

    /// Whether a broker must delete its replica of a partition, because the partition was deleted or has moved.
    pub fn is_revoked(&self, partition: PartitionId, broker: BrokerId) -> bool {
        partition < self.next_partition() && self.held_since(partition, broker).is_none()
    }

    /// Whether a broker serves the reads of a partition from its own replica.
    pub fn is_replica(&self, partition: PartitionId, broker: BrokerId) -> bool {
        self.assignment(partition)
            .is_none_or(|assignment| assignment.replicas.contains(&broker.0))
    }

    /// Whether a reader of `pattern` misses a record if it skips deleted records of a partition. `has_lost` decides
    /// that if the pattern is not written to the partition any more.
    pub(crate) fn may_have_lost(
        &self,
        partition: PartitionId,
        pattern: &Pattern,
        has_lost: impl FnOnce() -> bool,
    ) -> bool {
        let Some(stream) = self.for_partition(partition) else {
            return false;
        };
        if !stream.overlaps(pattern) {
            return false;
        }

        let has_claimed = |other: &Arc<Stream>| {
            other.id != stream.id
                && other.ranges[0].fences.contains_key(&partition.0)
                && other.topics.iter().any(|claim| claim.covers(pattern))
        };
        !self.iter().any(has_claimed) || has_lost()
    }

    /// Returns the last version that has switched the compaction of a stream on or off, if one has.
    #[inline]
    pub fn compaction_change(&self, stream: &Stream) -> Option<u64> {
        self.stored.compaction_changes.get(&stream.id).copied()
    }

    /// Whether a partition belonged to a stream that was deleted.
    pub fn is_deleted(&self, partition: PartitionId) -> bool {
        partition < self.next_partition() && !self.owners.contains_key(&partition)
    }

    /// Returns the partitions that may hold records for one of the patterns, in the order of their ids.
    pub fn covering(&self, patterns: &[Pattern]) -> Vec<PartitionId> {
        let mut ids: Vec<_> = self.default_stream().partitions().collect();
        if let [pattern] = patterns
            && let Some(topic) = pattern.as_literal()
        {
            self.claims.matches(topic, &mut 0, &mut |claim| {
                ids.extend(self.stored.streams[claim.stream_index].partitions());
                ControlFlow::Continue(())
            });
        } else {
            for stream in self.iter().skip(1) {
                if patterns.iter().any(|pattern| stream.overlaps(pattern)) {
                    ids.extend(stream.partitions());
                }
            }
        }

        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Returns the partitions of a topic or pattern, for clients that number them from 0, as Kafka's do. A topic has
    /// those of its stream. A pattern has those of all streams that it overlaps, including recently deleted ones, so
    /// that the numbers of the others stay the same.
    pub fn numbered_partitions(&self, pattern: &Pattern) -> Vec<PartitionId> {
        if let Some(topic) = pattern.as_literal() {
            return self.for_topic(topic).partitions().collect();
        }
        let mut ids: Vec<_> = self
            .iter()
            .chain(&self.stored.deleted)
            .filter(|stream| stream.overlaps(pattern))
            .flat_map(|stream| stream.partitions())
            .collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the offset before which a user has deleted the records of a partition.
    pub fn deleted_before(&self, partition: PartitionId) -> Offset {
        let offset = self.stored.deleted_before.get(&partition.0);
        Offset(offset.copied().unwrap_or_default())
    }

    /// Returns the highest fence of each partition that has fences, or `None` if one of them is not written yet.
    pub fn last_fences(&self) -> BTreeMap<PartitionId, Option<Offset>> {
        let mut last = BTreeMap::new();
        let ranges = self.iter().flat_map(|stream| &stream.ranges);
        for (id, fence) in ranges.flat_map(|range| &range.fences) {
            let highest = last.entry(PartitionId(*id)).or_insert(Some(Offset(0)));
            *highest = match (*highest, *fence) {
                (Some(highest), Some(fence)) => Some(highest.max(Offset(fence))),
                _ => None,
            };
        }
        last
    }
}
