//! The changes of the table of streams, and the conditions under which they are refused.
//!
//! A broker checks a change before it writes it to the metadata, to report the reason of a refusal. Every replica
//! checks it again when it is applied, because another change may have come first. Changes are idempotent.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_common::{PartitionId, Pattern};
use aklight_protocol::api::StreamSettings;
use aklight_protocol::jobs::ORDERED_TOPICS;
use aklight_protocol::monitoring::log::LOGS_PREFIX;
use aklight_raft::EntryId;
use serde::{Deserialize, Serialize};

use super::{
    Assignment, HISTORY_STREAM, PartitionRange, RESERVED_NAMES, StoredStreams, Stream, StreamTable,
};
use crate::error::StoreError;

/// The maximum number of partitions of a cluster. A replica keeps three files open.
pub const PARTITIONS_MAX: u32 = 10_000;

/// The maximum number of partitions that are created by one change.
pub const NEW_PARTITIONS_MAX: u32 = 1_000;

/// The maximum number of partitions in the streams of an account that is not an administrator.
pub const ACCOUNT_PARTITIONS_MAX: u32 = 256;

/// The maximum number of claims of a stream. A new claim is compared with all others.
const CLAIMS_MAX: usize = 32;

/// The maximum length of a stream's name, which is that of a Kafka topic.
const NAME_BYTES_MAX: usize = 249;

/// The number of partitions of deleted streams that are remembered.
const DELETED_PARTITIONS_MAX: u32 = 1_000;

/// A stream that is to be created.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StreamDefinition {
    /// The stream, without partitions.
    pub stream: Stream,
    /// The number of partitions.
    pub partitions: u32,
    /// See [`PartitionRange::members`].
    pub members: Vec<(u64, String)>,
    /// The replicas of each partition; empty if they are on every broker.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<Vec<u64>>,
}

/// A change of the table of streams. `stream` is the id of a stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamChange {
    /// Records how the keys of a write are divided among the partitions.
    RouteKeys {
        /// The id of the stream.
        stream: u64,
        /// How keys choose their partitions.
        routing: super::KeyRouting,
    },
    /// Creates a stream.
    Create(Box<StreamDefinition>),
    /// Replaces the settings, if they are still `old`.
    Alter {
        /// The id of the stream.
        stream: u64,
        /// The settings that the stream must have.
        old: Box<StreamSettings>,
        /// The settings that replace them.
        new: Box<StreamSettings>,
    },
    /// Raises the number of partitions to `total`.
    AddPartitions {
        /// The id of the stream.
        stream: u64,
        /// The number of partitions afterwards.
        total: u32,
        /// See [`StreamDefinition::members`].
        members: Vec<(u64, String)>,
        /// The replicas of each new partition; empty if they are on every broker.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        replicas: Vec<Vec<u64>>,
    },
    /// Sets the targets of partitions, unless their assignments have changed after the table's `version`.
    Reassign {
        /// The version of the table from which the targets were computed.
        version: u64,
        /// The brokers that are to have the replicas, by partition.
        targets: BTreeMap<u32, Vec<u64>>,
    },
    /// Reports that the members of a partition are the target of its assignment, if that still has this `version`.
    CompleteReassignment {
        /// The id of the partition.
        partition: u32,
        /// The version of the partition's assignment.
        version: u64,
        /// See [`Assignment::floor`](super::Assignment::floor).
        floor: EntryId,
    },
    /// Reports that a partition follows `version` of the table from `offset` on. It replaces a higher fence, which the
    /// partition has lost, for example by a power loss before a sync.
    Fence {
        /// The id of the partition.
        partition: u32,
        /// The version of the table of streams.
        version: u64,
        /// The first offset that follows that version.
        offset: u64,
    },
    /// Deletes the oldest records of a partition.
    DeleteRecords {
        /// The id of the partition.
        partition: u32,
        /// The first offset that is kept.
        before: u64,
    },
    /// Deletes a stream with its partitions.
    Delete {
        /// The id of the stream.
        stream: u64,
    },
}

impl StreamChange {
    /// Whether the replicas that the change names are possible in a cluster of these members.
    pub fn fits_members(&self, members: &[u64]) -> bool {
        let are_members = |replicas: &Vec<u64>| replicas.iter().all(|id| members.contains(id));
        match self {
            Self::Create(definition) => definition.replicas.iter().all(are_members),
            Self::AddPartitions { replicas, .. } => replicas.iter().all(are_members),
            Self::Reassign { targets, .. } => targets.values().all(are_members),
            _ => true,
        }
    }
}

impl StreamTable {
    /// Returns the table after a change.
    ///
    /// # Errors
    /// `Invalid` if the change can never be made, `NoStream` or `NoPartition` if its subject does not exist, and
    /// `Refused` if it conflicts with other streams or exceeds a quota.
    pub fn apply(&self, change: &StreamChange) -> Result<Self, StoreError> {
        let mut new = self.stored.clone();
        new.version += 1;
        match change {
            StreamChange::Create(definition) => self.create_stream(&mut new, definition)?,
            StreamChange::Alter {
                stream,
                old,
                new: settings,
            } => {
                let stream = find_mut(&mut new, *stream)?;
                stream.check_settings(settings)?;
                if stream.settings != **old {
                    let text = "another request has changed the stream at the same time: try again";
                    return Err(StoreError::Refused(text.to_owned()));
                }

                let switches_compaction = old.cleanup.compacts() != settings.cleanup.compacts();
                stream.settings = (**settings).clone();
                let id = stream.id;
                if switches_compaction && !new.assignments.is_empty() {
                    new.compaction_changes.insert(id, new.version);
                }
            }
            StreamChange::RouteKeys { stream, routing } => {
                let stream = find_mut(&mut new, *stream)?;
                let contradiction =
                    || StoreError::Refused("the stream has another partitioner".to_owned());
                stream.key_routing = stream
                    .key_routing
                    .combine(routing)
                    .ok_or_else(contradiction)?;
            }
            StreamChange::Reassign { version, targets } => {
                for (id, target) in targets {
                    if let Some(old) = new.assignments.get_mut(id)
                        && old.version <= *version
                    {
                        Arc::make_mut(old).reassign(target, new.version);
                    }
                }
            }
            StreamChange::CompleteReassignment {
                partition,
                version,
                floor,
            } => {
                if let Some(old) = new.assignments.get_mut(partition)
                    && old.version == *version
                {
                    Arc::make_mut(old).complete(*floor, new.version);
                }
            }
            StreamChange::AddPartitions {
                stream,
                total,
                members,
                replicas,
            } => {
                let old = self.by_id(*stream).ok_or_else(deleted_error)?;
                if !old.holds_samples() && !old.is_logs() {
                    refuse_built_in(old, "get more partitions")?;
                }
                let count = old.partition_count();
                if *total <= count {
                    return Err(StoreError::Invalid(format!(
                        "the stream {} has {count} partitions, and their number can only be raised",
                        old.name
                    )));
                }
                let range = self.allocate(&mut new, old, total - count, members, replicas)?;
                find_mut(&mut new, *stream)?.ranges.push(range);
            }
            StreamChange::Fence {
                partition,
                version,
                offset,
            } => {
                let is_waiting = |range: &PartitionRange| {
                    range.version <= *version
                        && range.fences.get(partition).is_some_and(|fence| {
                            fence.is_none_or(|fence_offset| fence_offset > *offset)
                        })
                };
                update_ranges(&mut new, is_waiting, |range| {
                    range.fences.insert(*partition, Some(*offset));
                });
            }
            StreamChange::DeleteRecords { partition, before } => {
                self.check_deletes_records(PartitionId(*partition))?;
                let deleted_before = new.deleted_before.entry(*partition).or_default();
                *deleted_before = (*deleted_before).max(*before);
            }
            StreamChange::Delete { stream } => {
                let stream = self.by_id(*stream).ok_or_else(deleted_error)?;
                refuse_built_in(stream, "be deleted")?;
                delete(&mut new, stream);
            }
        }
        Ok(Self::from(new))
    }

    /// Checks a definition, and adds its stream to `new`.
    fn create_stream(
        &self,
        new: &mut StoredStreams,
        definition: &StreamDefinition,
    ) -> Result<(), StoreError> {
        let StreamDefinition {
            stream,
            partitions,
            members,
            replicas,
        } = definition;
        self.check_name(&stream.name)?;
        self.check_claims(stream)?;
        stream.check_settings(&stream.settings)?;

        let range = self.allocate(new, stream, *partitions, members, replicas)?;
        new.streams.push(Arc::new(Stream {
            ranges: vec![range],
            ..stream.clone()
        }));
        Ok(())
    }

    /// Checks that the stream of a partition allows the deletion of records.
    fn check_deletes_records(&self, partition: PartitionId) -> Result<(), StoreError> {
        let stream = self.for_partition(partition).ok_or_else(deleted_error)?;
        // A container may have printed a secret. The history has the output of failed health checks.
        if !stream.is_logs() && stream.name != HISTORY_STREAM {
            refuse_built_in(stream, "have records deleted")?;
        }
        if !stream.settings.cleanup.deletes() {
            return Err(StoreError::Refused(format!(
                "the stream {} is only compacted: write tombstones, or set its cleanup policy to compact,delete",
                stream.name
            )));
        }
        Ok(())
    }

    /// Whether the table shows the effect of a change.
    pub fn has_applied(&self, change: &StreamChange) -> bool {
        match change {
            StreamChange::Create(definition) => self.by_id(definition.stream.id).is_some(),
            StreamChange::Alter { stream, new, .. } => self
                .by_id(*stream)
                .is_some_and(|stream| stream.settings == **new),
            StreamChange::AddPartitions { stream, total, .. } => self
                .by_id(*stream)
                .is_some_and(|stream| stream.partition_count() == *total),
            StreamChange::RouteKeys { stream, routing } => {
                self.by_id(*stream).is_some_and(|stream| {
                    stream.key_routing.combine(routing).as_ref() == Some(&stream.key_routing)
                })
            }
            // These are never refused. Their authors repeat them as long as the table needs them.
            StreamChange::Fence { .. }
            | StreamChange::Reassign { .. }
            | StreamChange::CompleteReassignment { .. } => true,
            StreamChange::DeleteRecords { partition, before } => {
                self.deleted_before(PartitionId(*partition)).0 >= *before
            }
            StreamChange::Delete { stream } => self.by_id(*stream).is_none(),
        }
    }

    /// Returns a name that no stream has, for the stream of one topic.
    pub fn name_for_topic(&self, topic: &str) -> String {
        let replace = |char| {
            if char == '/' {
                '.'
            } else if is_name_char(char) {
                char
            } else {
                '_'
            }
        };

        // The rest of the maximum length is for the suffix.
        let name: String = topic
            .chars()
            .map(replace)
            .take(NAME_BYTES_MAX - 9)
            .collect();
        let is_free = |name: &String| {
            self.check_name(name).is_ok() && !RESERVED_NAMES.contains(&name.as_str())
        };
        let numbered = (2..).map(|number| format!("{name}-{number}"));
        std::iter::once(name.clone())
            .chain(numbered)
            .find(is_free)
            .unwrap_or_default()
    }

    fn check_name(&self, name: &str) -> Result<(), StoreError> {
        // A name is a segment of a URL's path, where `.` and `..` have another meaning.
        if !(1..=NAME_BYTES_MAX).contains(&name.len())
            || !name.chars().all(is_name_char)
            || matches!(name, "." | "..")
        {
            return Err(StoreError::Invalid(format!(
                "the name of a stream must have 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-'"
            )));
        }
        match self.get(name) {
            Some(_) => Err(StoreError::Refused(format!("the stream {name} exists"))),
            None => Ok(()),
        }
    }

    fn check_claims(&self, new: &Stream) -> Result<(), StoreError> {
        if !(1..=CLAIMS_MAX).contains(&new.topics.len()) {
            let text = format!("a stream must claim 1 to {CLAIMS_MAX} topics or patterns");
            return Err(StoreError::Invalid(text));
        }

        for (index, claim) in new.topics.iter().enumerate() {
            let is_reserved =
                claim.as_str().starts_with('$') && !claim.as_str().starts_with(LOGS_PREFIX);
            if is_reserved && !new.is_built_in() {
                let text = format!(
                    "{claim} cannot be claimed: topics that begin with $ are reserved, except for those below $logs/"
                );
                return Err(StoreError::Invalid(text));
            }

            let mut ordered = ORDERED_TOPICS
                .iter()
                .filter_map(|text| Pattern::new(text).ok());
            // `default` itself has the claim `#`, which is reported below.
            if *claim != Pattern::all()
                && let Some(topics) = ordered.find(|topics| topics.intersection(claim).is_some())
            {
                return Err(StoreError::Refused(format!(
                    "{claim} cannot be claimed, because SQL and jobs need {topics} in the stream default: claim other topics"
                )));
            }
            if let Some(own) = new.topics[..index]
                .iter()
                .find(|own| own.intersection(claim).is_some())
            {
                let text =
                    format!("{own} and {claim} overlap: the claims of a stream must be disjoint");
                return Err(StoreError::Invalid(text));
            }

            self.check_claim_conflicts(claim)?;
        }
        Ok(())
    }

    /// Checks a new claim against the claims of the existing streams.
    fn check_claim_conflicts(&self, claim: &Pattern) -> Result<(), StoreError> {
        for stream in self.iter() {
            let name = &stream.name;
            let is_exclusive = !stream.shares_disk();
            for other in &stream.topics {
                let reason = match (other.covers(claim), claim.covers(other)) {
                    (true, true) => format!("the stream {name} already claims {other}"),
                    (true, false) if is_exclusive => format!(
                        "{claim} belongs to the built-in stream {name}, which claims {other}"
                    ),
                    (false, false) if claim.intersection(other).is_some() => format!(
                        "{claim} overlaps {other} of the stream {name}: one claim must contain the other, or they must have no topic in common"
                    ),
                    _ => continue,
                };
                return Err(StoreError::Refused(reason));
            }
        }
        Ok(())
    }

    /// Whether a change would give the streams of `account` more than [`ACCOUNT_PARTITIONS_MAX`] partitions.
    pub fn exceeds_account_limit(&self, change: &StreamChange, account: &str) -> bool {
        let added = match change {
            StreamChange::Create(definition) if definition.stream.owner == account => {
                definition.partitions
            }
            StreamChange::AddPartitions {
                stream: id, total, ..
            } => self
                .iter()
                .find(|stream| stream.owner == account && stream.id == *id)
                .map_or(0, |stream| total.saturating_sub(stream.partition_count())),
            _ => 0,
        };
        self.partitions_of(account).saturating_add(added) > ACCOUNT_PARTITIONS_MAX
    }

    /// Returns the number of partitions in the streams that `account` owns.
    pub fn partitions_of(&self, account: &str) -> u32 {
        self.iter()
            .filter(|stream| stream.owner == account)
            .map(|stream| stream.partition_count())
            .sum()
    }

    /// Assigns ids to `count` new partitions of `stream`.
    fn allocate(
        &self,
        new: &mut StoredStreams,
        stream: &Stream,
        count: u32,
        members: &[(u64, String)],
        replicas: &[Vec<u64>],
    ) -> Result<PartitionRange, StoreError> {
        if !(1..=NEW_PARTITIONS_MAX).contains(&count) {
            let text = format!("1 to {NEW_PARTITIONS_MAX} partitions can be created at a time");
            return Err(StoreError::Invalid(text));
        }

        let owned = self.partitions_of(&stream.owner);
        let total = self.owners.len();
        if !stream.owner.is_empty() && owned + count > ACCOUNT_PARTITIONS_MAX {
            return Err(StoreError::Refused(format!(
                "the streams of {} have {owned} partitions, and the quota of an account is {ACCOUNT_PARTITIONS_MAX}: delete a stream, or ask an administrator to create this one",
                stream.owner
            )));
        }

        // The id of a Raft group is that of its partition plus one.
        let next = new.next_partition.saturating_add(count);
        if next == u32::MAX || total + count as usize > PARTITIONS_MAX as usize {
            return Err(StoreError::Refused(format!(
                "the cluster has {total} partitions, and its limit is {PARTITIONS_MAX}: delete a stream"
            )));
        }

        let held_topics = |other: &&Arc<Stream>| {
            let covers = |claim| other.topics.iter().any(|other| other.covers(claim));
            other.is_default() || stream.topics.iter().any(covers)
        };
        let sources = self
            .iter()
            .filter(held_topics)
            .flat_map(|other| other.partitions());
        let fences: BTreeMap<_, _> = sources.map(|id| (id.0, None)).collect();
        let first = std::mem::replace(&mut new.next_partition, next);
        for (id, replicas) in (first..next).zip(replicas) {
            let assignment = Assignment::new(replicas.clone(), new.version, new.version);
            new.assignments.insert(id, Arc::new(assignment));
        }

        Ok(PartitionRange {
            first,
            count,
            version: new.version,
            members: members.to_vec(),
            fences,
        })
    }
}

const fn is_name_char(char: char) -> bool {
    char.is_ascii_alphanumeric() || matches!(char, '.' | '_' | '-')
}

fn deleted_error() -> StoreError {
    StoreError::NoStream("the stream was deleted".to_owned())
}

fn refuse_built_in(stream: &Stream, action: &str) -> Result<(), StoreError> {
    if stream.is_built_in() {
        let text = format!(
            "the stream {} is built in, and cannot {action}",
            stream.name
        );
        return Err(StoreError::Refused(text));
    }
    Ok(())
}

fn find_mut(stored: &mut StoredStreams, id: u64) -> Result<&mut Stream, StoreError> {
    stored
        .streams
        .iter_mut()
        .find(|stream| stream.id == id)
        .map(Arc::make_mut)
        .ok_or_else(deleted_error)
}

/// Updates the selected ranges. Only their streams are copied.
fn update_ranges(
    stored: &mut StoredStreams,
    is_selected: impl Fn(&PartitionRange) -> bool,
    update: impl Fn(&mut PartitionRange),
) {
    for stream in &mut stored.streams {
        if !stream.ranges.iter().any(&is_selected) {
            continue;
        }
        for range in &mut Arc::make_mut(stream).ranges {
            if is_selected(range) {
                update(range);
            }
        }
    }
}

fn delete(stored: &mut StoredStreams, stream: &Arc<Stream>) {
    let is_own = |id: &u32| stream.range_of(PartitionId(*id)).is_some();
    stored.streams.retain(|other| other.id != stream.id);
    stored.deleted_before.retain(|id, _| !is_own(id));
    stored.assignments.retain(|id, _| !is_own(id));
    stored.compaction_changes.remove(&stream.id);
    update_ranges(
        stored,
        |range| range.fences.keys().any(is_own),
        |range| range.fences.retain(|id, _| !is_own(id)),
    );
    stored.deleted.push_back(stream.clone());

    while stored
        .deleted
        .iter()
        .map(|stream| stream.partition_count())
        .sum::<u32>()
        > DELETED_PARTITIONS_MAX
    {
        stored.deleted.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(table: &StreamTable, name: &str, topics: &[&str]) -> Result<StreamTable, StoreError> {
        let stream = Stream {
            id: table.version() + 100,
            name: name.to_owned(),
            topics: topics
                .iter()
                .map(|topic| Pattern::new(topic).expect("valid"))
                .collect(),
            ranges: Vec::new(),
            ..(**table.default_stream()).clone()
        };
        let definition = StreamDefinition {
            stream,
            partitions: 1,
            members: Vec::new(),
            replicas: Vec::new(),
        };
        table.apply(&StreamChange::Create(Box::new(definition)))
    }

    fn nested() -> StreamTable {
        let table = create(&StreamTable::new(2), "debug", &["logs/+/debug"]).expect("disjoint");
        let table = create(&table, "logs", &["logs/#"]).expect("contains debug");
        create(&table, "web", &["logs/web/debug"]).expect("within both")
    }

    #[test]
    fn a_topic_goes_to_the_most_specific_claim() {
        let table = nested();
        let streams = [
            "logs/web/debug",
            "logs/db/debug",
            "logs/db",
            "logsx",
            "$queue/logs",
        ]
        .map(|topic| table.for_topic(topic).name.as_str());
        assert_eq!(streams, ["web", "debug", "logs", "default", "default"]);
    }

    #[test]
    fn a_key_moves_only_to_a_new_partition() {
        let mut table = create(&StreamTable::new(2), "logs", &["logs/#"]).expect("disjoint");
        for total in 2..=5 {
            let change = StreamChange::AddPartitions {
                stream: 100,
                total,
                members: Vec::new(),
                replicas: Vec::new(),
            };
            let grown = table.apply(&change).expect("applies");
            let route = |table: &StreamTable, hash| table.for_topic("logs/a").partition_for(hash);
            let moved = (0..60).filter(|hash| route(&grown, *hash) != route(&table, *hash));
            let targets: Vec<_> = moved.map(|hash| route(&grown, hash)).collect();
            assert_eq!(targets, vec![table.next_partition(); 60 / total as usize]);
            table = grown;
        }
    }

    #[test]
    fn claims_must_be_nested_or_disjoint() {
        for (topics, reason) in [
            (
                &["logs/db/+"][..],
                "overlaps logs/+/debug of the stream debug",
            ),
            (&["logs/#"], "the stream logs already claims"),
            (&["#"], "the stream default already claims"),
            (&["a/#", "a/b"], "must be disjoint"),
            (&["$queue/a"], "reserved"),
            (&["jobs/#"], "jobs need jobs/orders in the stream default"),
            (&["+/#"], "jobs need jobs/orders in the stream default"),
        ] {
            let error = create(&nested(), "new", topics)
                .expect_err("refused")
                .to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn a_stream_waits_for_the_fences_of_all_streams_that_contain_it() {
        let fences = |table: &StreamTable| {
            let range = table.range_of(PartitionId(4)).expect("exists");
            range.fences.clone().into_iter().collect::<Vec<_>>()
        };
        let fence = |partition, version| StreamChange::Fence {
            partition,
            version,
            offset: 7,
        };
        let changes = [
            fence(0, 3),
            fence(1, 2),
            StreamChange::Delete { stream: 100 },
        ];
        let table = changes.iter().fold(nested(), |table, change| {
            table.apply(change).expect("applies")
        });
        assert_eq!(fences(&table), [(0, Some(7)), (1, None), (3, None)]);

        let numbered = table.numbered_partitions(&Pattern::all());
        assert_eq!(
            numbered,
            [0, 1, 2, 3, 4].map(PartitionId),
            "a deletion renumbers nothing"
        );
    }
}
