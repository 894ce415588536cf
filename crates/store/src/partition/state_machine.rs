//! Applies committed records to a partition's state: counts topics, tracks producer sequences, and advances the high
//! watermark.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aklight_common::Offset;
use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::record::RawRecord;
use aklight_log::BatchKind;
use aklight_queue::QueueTable;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::queues::PartitionQueues;
use super::retained::{RetainedCheckpoint, RetainedRecords};
use super::sequences::{ProducerCheckpoint, ProducerSequences, SequenceCheckpointV1};
use super::topics::{TopicIndex, TopicsCheckpoint};
use crate::replication::{CommittedEntry, ReplicatedStateMachine};
use crate::timestamp::TimestampGenerator;

/// The state that is derived from a partition's committed records. The leader needs it to accept new records.
pub struct AppliedState {
    /// The sequence numbers of stored records, which detect duplicates (PRODUCE_ONCE).
    pub sequences: ProducerSequences,
    pub timestamps: Arc<TimestampGenerator>,
    /// The partition's work queues, and the requests that wait for them.
    pub queues: Arc<PartitionQueues>,
    /// The position of each topic's retained record, which retention must not delete.
    pub retained: RetainedRecords,
    latest_us: AtomicU64,
}

impl AppliedState {
    fn new(timestamps: Arc<TimestampGenerator>) -> Self {
        let queues = Arc::new(PartitionQueues::new(timestamps.clone()));
        let (sequences, retained) = Default::default();
        Self { sequences, timestamps, queues, retained, latest_us: AtomicU64::new(0) }
    }

    /// Returns the time of the newest record, in microseconds since the Unix epoch, or 0 if there is no record.
    pub fn latest_us(&self) -> u64 {
        self.latest_us.load(Ordering::Acquire)
    }
}

/// The state that a partition derives from its committed records.
pub struct PartitionStateMachine {
    pub(super) topics: Arc<TopicIndex>,
    pub(super) applied_state: Arc<AppliedState>,
    high_watermark: watch::Sender<Offset>,
    commits: Arc<watch::Sender<u64>>,
}

/// The first part of a checkpoint, which is JSON. If the partition has had a queue, a zero byte and the state of the
/// queues follow.
#[derive(Default, Serialize, Deserialize)]
struct PartitionCheckpoint {
    topics: TopicsCheckpoint,
    /// The producers' sequence numbers, as AKLight's first version stored them. The field is now written as an empty
    /// list, only so that the first version can still read the checkpoint.
    producers: SequenceCheckpointV1,
    /// The sequence numbers of stored records, by producer. Checkpoints that the first version of AKLight wrote do not
    /// have this field.
    sequences: Option<Vec<ProducerCheckpoint>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retained: Option<RetainedCheckpoint>,
}

impl PartitionStateMachine {
    /// Creates the state machine of one partition. All partitions share `timestamps` and `commits`, which signals each
    /// change of a high watermark.
    pub fn new(timestamps: Arc<TimestampGenerator>, commits: Arc<watch::Sender<u64>>) -> Self {
        let (high_watermark, _) = watch::channel(Offset(0));
        let (topics, applied_state) = (Arc::default(), Arc::new(AppliedState::new(timestamps)));
        Self { topics, applied_state, high_watermark, commits }
    }

    /// Returns a receiver that follows the high watermark.
    pub fn high_watermark(&self) -> watch::Receiver<Offset> {
        self.high_watermark.subscribe()
    }

    fn apply_records(&self, entry: &CommittedEntry<'_>) -> io::Result<()> {
        let mut corruption = None;
        let mut latest_us = entry.body.first_time_us;
        let mut sequenced = Vec::new();
        let (mut has_queues, mut has_attributes) = (false, false);
        let records = decode_records(entry, &mut corruption, &mut has_queues);
        let records = records.map(|(offset, record)| {
            latest_us = latest_us.max(record.time_us);
            if let Some(sequence) = record.sequence {
                sequenced.push((sequence.producer, sequence.sequence, offset));
            }
            has_attributes |= !record.attributes.is_none();
            (record.topic, offset, record.time_us)
        });
        self.topics.count(records);
        if !sequenced.is_empty() {
            self.applied_state.sequences.store(sequenced.into_iter());
        }
        self.observe_timestamp(latest_us);
        if has_queues {
            self.applied_state.queues.apply(entry.base_offset, entry.body);
        }
        if has_attributes {
            self.apply_retained(entry);
        }
        match corruption {
            Some(error) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            None => Ok(()),
        }
    }

    #[cold]
    fn apply_retained(&self, entry: &CommittedEntry<'_>) {
        let records = entry.body.records().map_while(Result::ok);
        for (offset, record) in (entry.base_offset.0..).map(Offset).zip(records) {
            self.applied_state.retained.apply(offset, &record);
        }
    }

    fn save(&self, topics: TopicsCheckpoint, below: Offset) -> io::Result<Vec<u8>> {
        let sequences = Some(self.applied_state.sequences.save(below));
        let retained = self.applied_state.retained.save();
        let checkpoint = PartitionCheckpoint {
            topics,
            producers: SequenceCheckpointV1::new(),
            sequences,
            retained,
        };
        let (mut bytes, queue_state) =
            (serde_json::to_vec(&checkpoint)?, self.applied_state.queues.table().save()?);
        if !queue_state.is_empty() {
            bytes.push(0);
            bytes.extend(queue_state);
        }
        Ok(bytes)
    }

    /// Records the time of the newest record. Records that this broker accepts from now on get timestamps after
    /// `latest_us`, unless `latest_us` is far ahead of this broker's clock.
    fn observe_timestamp(&self, latest_us: u64) {
        self.applied_state.latest_us.store(latest_us, Ordering::Release);
        self.applied_state.timestamps.observe(latest_us);
    }
}

/// Returns the records of an entry. Stops at the first corrupt record, and stores the error in `corruption`. Sets
/// `has_queues` if a record belongs to a queue.
fn decode_records<'a>(
    entry: &CommittedEntry<'a>,
    corruption: &mut Option<aklight_common::record::BatchDecodeError>,
    has_queues: &mut bool,
) -> impl Iterator<Item = (Offset, RawRecord<'a, &'a [u8]>)> {
    let mut records = entry.body.raw_records();
    let records = std::iter::from_fn(move || {
        records.next(|topic| {
            *has_queues |=
                topic.first() == Some(&b'$') && topic.starts_with(TOPIC_PREFIX.as_bytes());
            Some(topic)
        })
    });
    let records =
        records.map_while(|record| record.map_err(|error| *corruption = Some(error)).ok());
    (entry.base_offset.0..).map(Offset).zip(records)
}

impl ReplicatedStateMachine for PartitionStateMachine {
    fn apply(&self, entry: &CommittedEntry<'_>) -> io::Result<()> {
        if entry.kind != BatchKind::Records {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("a partition's log contains an entry of the wrong kind: {:?}", entry.kind),
            ));
        }
        self.apply_records(entry)?;
        let end = Offset(entry.base_offset.0 + u64::from(entry.body.records));
        let before = self.high_watermark.send_replace(end);
        assert!(before <= entry.base_offset, "the high watermark never goes back");
        self.commits.send_modify(|commits| *commits += 1);
        Ok(())
    }

    fn skip_lost(&self, upto: Offset) {
        self.high_watermark.send_modify(|end| *end = (*end).max(upto));
        self.commits.send_modify(|commits| *commits += 1);
    }

    fn checkpoint(&self) -> io::Result<Vec<u8>> {
        self.save(self.topics.save(), Offset(u64::MAX))
    }

    fn restore(&self, next_offset: Offset, checkpoint: &[u8]) -> io::Result<()> {
        let mut parts = checkpoint.splitn(2, |byte| *byte == 0);
        let (checkpoint, queue_state) =
            (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        let queues = &self.applied_state.queues;
        *queues.table() = QueueTable::restore(queue_state, queues.now())?;
        let saved = if checkpoint.is_empty() {
            PartitionCheckpoint::default()
        } else {
            serde_json::from_slice(checkpoint)?
        };
        self.topics.restore(saved.topics);
        self.applied_state.retained.restore(saved.retained);
        match saved.sequences {
            Some(sequences) => self.applied_state.sequences.restore(sequences),
            None => self.applied_state.sequences.restore_v1(&saved.producers),
        }
        self.observe_timestamp(self.topics.latest_us());
        self.high_watermark.send_replace(next_offset);
        self.commits.send_modify(|commits| *commits += 1);
        Ok(())
    }

    /// The snapshot holds no list of topics and their record counts. The broker that receives the snapshot builds this
    /// list itself while it applies the records from `start` on. The snapshot holds the current state of the queues,
    /// and the receiver's queues ignore the records that this state already covers.
    fn snapshot(&self, start: Offset) -> Option<io::Result<Vec<u8>>> {
        Some(self.save(TopicsCheckpoint::default(), start))
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::RaftIndex;
    use aklight_common::clock::ManualClock;
    use aklight_common::record::{ProducerSequence, Record, RecordBatchBuilder};

    use super::super::sequences::SequenceStatus;
    use super::*;

    fn new_state_machine() -> (PartitionStateMachine, Arc<TimestampGenerator>) {
        let timestamps = Arc::new(TimestampGenerator::new(ManualClock::at(500)));
        (PartitionStateMachine::new(timestamps.clone(), Arc::new(watch::channel(0).0)), timestamps)
    }

    fn apply(state_machine: &PartitionStateMachine, offset: u64, topic: &str, sequences: &[u64]) {
        let mut builder = RecordBatchBuilder::new();
        for sequence in sequences {
            let sequence = Some(ProducerSequence { producer: "p", sequence: *sequence });
            builder.push(&Record {
                time_us: 1_000 + offset,
                sequence,
                ..Record::new(topic, b"", b"x")
            });
        }
        let body = builder.finish();
        let entry = CommittedEntry {
            index: RaftIndex(offset),
            kind: BatchKind::Records,
            base_offset: Offset(offset),
            body: &body,
        };
        state_machine.apply(&entry).expect("a valid entry");
    }

    fn lookup(state_machine: &PartitionStateMachine, sequence: u64) -> SequenceStatus {
        state_machine.applied_state.sequences.read(|table| table.lookup("p", sequence))
    }

    #[test]
    fn new_timestamps_follow_those_of_committed_records() {
        let (state_machine, timestamps) = new_state_machine();
        apply(&state_machine, 0, "t", &[1]);
        assert_eq!(state_machine.applied_state.latest_us(), 1_000);
        assert_eq!(timestamps.next_us(500), 1_001);
    }

    #[test]
    fn a_snapshot_is_the_state_before_the_records_that_follow_it() {
        let (leader, _) = new_state_machine();
        apply(&leader, 0, "old", &[1, 2]);
        apply(&leader, 2, "kept", &[3, 4]);
        let snapshot = leader.snapshot(Offset(2)).expect("there is one").expect("it is written");
        let (follower, _) = new_state_machine();
        apply(&follower, 0, "of another history", &[7]);
        follower.restore(Offset(2), &snapshot).expect("it is read");
        assert_eq!(*follower.high_watermark().borrow(), Offset(2));
        assert!(follower.topics.matching(&"#".parse().expect("a pattern")).is_empty());
        assert_eq!(lookup(&follower, 2), SequenceStatus::Stored(Offset(1)));
        assert_eq!(lookup(&follower, 3), SequenceStatus::New);
        assert_eq!(lookup(&follower, 7), SequenceStatus::New);
        apply(&follower, 2, "kept", &[3, 4]);
        assert_eq!(
            follower.applied_state.sequences.save(Offset(9)),
            leader.applied_state.sequences.save(Offset(9))
        );
    }

    #[test]
    fn a_checkpoint_of_the_first_version_is_read() {
        let (state_machine, _) = new_state_machine();
        let checkpoint = br#"{"topics":{"subtracted_upto":null,"topics":[["t",{"records":2,"last":1,"last_time_us":77}]]},"producers":[["p",[[1,0],[2,1]]]]}"#;
        state_machine.restore(Offset(2), checkpoint).expect("it is read");
        assert_eq!(lookup(&state_machine, 2), SequenceStatus::Stored(Offset(1)));
        assert_eq!(state_machine.applied_state.latest_us(), 77);
    }
}
