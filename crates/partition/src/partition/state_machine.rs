//! Applies committed records to a partition's state: counts topics, tracks producer sequences and transactions, and
//! advances the high watermark.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::record::{BatchDecodeError, RawRecord};
use aklight_common::{Offset, PartitionId, RaftIndex};
use aklight_log::{BatchKind, TopicCounts};
use aklight_queue::QueueTable;
use aklight_raft::{CommittedEntry, ReplicatedStateMachine, SnapshotFile};
use aklight_tsdb::Manifest;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::MOVE_PRODUCER_PREFIX;
use super::admission::AdmissionControl;
use super::command::PartitionCommand;
use super::pending_batch::PendingBatch;
use super::queues::PartitionQueues;
use super::remote_log::RemoteLog;
use super::retained::{RetainedCheckpoint, RetainedRecords};
use super::sequences::{ProducerCheckpoint, ProducerSequences, SequencedRecord};
use super::series::{
    PartitionSeries, SharedSeriesState, is_sample_topic, local_block_file, may_have_samples,
};
use super::topics::{CountedRecord, TopicIndex, TopicsCheckpoint};
use super::transactions::{PartitionTransactions, TransactionsCheckpoint};
use crate::base::{BaseBounds, BaseDir, BaseManifest, PartitionBase};
use crate::streams::StreamTable;
use crate::timestamp::TimestampGenerator;

/// What the state machine of a partition needs from the rest of the broker.
pub struct PartitionContext {
    /// The id of the partition.
    pub id: PartitionId,
    /// The source of this broker's timestamps.
    pub timestamps: Arc<TimestampGenerator>,
    /// Signals each change of a high watermark. All partitions share it.
    pub commits: Arc<watch::Sender<u64>>,
    /// The current table of streams.
    pub streams: watch::Receiver<Arc<StreamTable>>,
    /// The directory of the partition's base.
    pub dir: BaseDir,
    /// See [`super::Partitions::shared_quota_bytes`].
    pub shared_quota_bytes: Arc<AtomicI64>,
    /// What the series stores of this broker share.
    pub series: Arc<SharedSeriesState>,
}

/// How far the records of a partition can be read.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EndOffsets {
    /// The offset after the last record that a majority has stored.
    pub high_watermark: Offset,
    /// No record before this offset belongs to an open transaction.
    pub last_stable: Offset,
}

/// The state that is derived from a partition's committed records. The leader needs it to accept new records.
pub(crate) struct AppliedState {
    /// The sequence numbers of stored records, which detect duplicates (PRODUCE_ONCE).
    pub sequences: ProducerSequences,
    pub timestamps: Arc<TimestampGenerator>,
    /// The partition's work queues, and the requests that wait for them.
    pub queues: Arc<PartitionQueues>,
    /// The position of each topic's retained record, which retention must not delete.
    pub retained: RetainedRecords,
    pub transactions: PartitionTransactions,
    pub(super) admission: AdmissionControl,
    /// Rises whenever messages from other queues may have been applied.
    pub(super) received_moves: AtomicU64,
    latest_us: AtomicU64,
}

impl AppliedState {
    /// Fails the waiters whose records the partition does not accept in this state, and returns the rest of the batch.
    #[inline]
    pub(super) fn admit(&self, batch: PendingBatch) -> Option<PendingBatch> {
        self.admission
            .admit(batch, &self.sequences, &self.transactions, &self.retained)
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
    /// A checkpoint holds this lock too, so that it has the topic counts that belong to the base.
    pub(super) base: RwLock<Arc<PartitionBase>>,
    pub(super) dir: BaseDir,
    pub(super) remote_log: RwLock<Arc<RemoteLog>>,
    pub(super) series: PartitionSeries,
    ends: watch::Sender<EndOffsets>,
    commits: Arc<watch::Sender<u64>>,
}

/// The first part of a checkpoint, which is JSON. If the partition has had a queue, a zero byte and the state of the
/// queues follow.
#[derive(Default, Serialize, Deserialize)]
struct PartitionCheckpoint {
    topics: TopicsCheckpoint,
    /// The sequence numbers of stored records, by producer.
    sequences: Vec<ProducerCheckpoint>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retained: Option<RetainedCheckpoint>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    base: Option<BaseManifest>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fence_version: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    series: Option<Manifest>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    remote: Option<RemoteLog>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    transactions: Option<TransactionsCheckpoint>,
}

/// Splits the state of a partition into its two parts, and decodes the first.
fn decode_state(state: &[u8]) -> io::Result<(PartitionCheckpoint, &[u8])> {
    let mut parts = state.splitn(2, |byte| *byte == 0);
    let saved = match parts.next().unwrap_or_default() {
        [] => PartitionCheckpoint::default(),
        json => serde_json::from_slice(json)?,
    };
    Ok((saved, parts.next().unwrap_or_default()))
}

/// Returns the base that the state in a partition's checkpoint or snapshot names.
///
/// # Errors
/// When the bytes are not such a state.
pub fn base_manifest(state: &[u8]) -> io::Result<BaseManifest> {
    let (saved, _) = decode_state(state)?;
    Ok(saved.base.unwrap_or_default())
}

/// Returns the blocks that the state in a partition's checkpoint or snapshot names.
///
/// # Errors
/// When the bytes are not such a state.
pub fn series_manifest(state: &[u8]) -> io::Result<Manifest> {
    let (saved, _) = decode_state(state)?;
    Ok(saved.series.unwrap_or_default())
}

/// Returns all files that the state in a partition's checkpoint or snapshot names.
///
/// # Errors
/// When the bytes are not such a state.
pub fn snapshot_files(state: &[u8]) -> io::Result<Vec<SnapshotFile>> {
    let base = base_manifest(state)?;
    let series = series_manifest(state)?;
    let base_files = base.files.iter().map(|file| file.to_snapshot_file());
    let block_files = series.blocks.iter().filter_map(local_block_file);
    Ok(base_files.chain(block_files).collect())
}

/// Returns the highest version of a marker that has decided what the base in a snapshot holds.
///
/// # Errors
/// When the bytes are not the state in a checkpoint or snapshot.
pub fn base_version(state: &[u8]) -> io::Result<u64> {
    let (saved, _) = decode_state(state)?;
    Ok(saved
        .transactions
        .map_or(0, |transactions| transactions.base_version))
}

/// Returns the state of a snapshot for a new cluster: its objects are local files, and it has had no marker.
///
/// # Errors
/// When the bytes are not the state in a checkpoint or snapshot.
pub fn localized_state(state: &[u8]) -> io::Result<Vec<u8>> {
    let (mut saved, queue_state) = decode_state(state)?;
    if let Some(base) = &mut saved.base {
        for file in &mut base.files {
            *file = file.localized();
        }
    }
    if let Some(series) = &mut saved.series {
        for block in &mut series.blocks {
            block.is_remote = false;
        }
    }
    saved.remote = None;
    saved.transactions = None;
    encode_state(&saved, queue_state)
}

/// Whether a command in a partition's log concerns the object store.
pub(crate) fn is_remote_command(command: &[u8]) -> bool {
    matches!(
        serde_json::from_slice(command),
        Ok(PartitionCommand::Remote(_))
    )
}

/// Returns the version of a command in a partition's log, if it is a marker.
pub(crate) fn marker_version(command: &[u8]) -> Option<u64> {
    match serde_json::from_slice(command) {
        Ok(PartitionCommand::Marker(marker)) => Some(marker.version),
        _ => None,
    }
}

/// Returns the state of a partition that has nothing but a base.
pub(super) fn state_with_base(base: BaseManifest) -> io::Result<Vec<u8>> {
    let checkpoint = PartitionCheckpoint {
        base: Some(base),
        ..PartitionCheckpoint::default()
    };
    encode_state(&checkpoint, &[])
}

fn encode_state(checkpoint: &PartitionCheckpoint, queue_state: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = serde_json::to_vec(checkpoint)?;
    if !queue_state.is_empty() {
        bytes.push(0);
        bytes.extend(queue_state);
    }
    Ok(bytes)
}

impl PartitionStateMachine {
    /// Creates the state machine of a partition without records.
    pub fn new(context: PartitionContext) -> Self {
        let PartitionContext {
            id,
            timestamps,
            commits,
            streams,
            dir,
            shared_quota_bytes,
            series,
        } = context;

        let queues = Arc::new(PartitionQueues::new(timestamps.clone()));
        let admission = AdmissionControl::new(id, streams, shared_quota_bytes);
        let applied_state = Arc::new(AppliedState {
            sequences: ProducerSequences::default(),
            timestamps,
            queues,
            retained: RetainedRecords::default(),
            transactions: PartitionTransactions::default(),
            admission,
            received_moves: AtomicU64::new(0),
            latest_us: AtomicU64::new(0),
        });

        Self {
            topics: Arc::default(),
            applied_state,
            base: RwLock::default(),
            series: PartitionSeries::new(&dir, series),
            dir,
            remote_log: RwLock::default(),
            ends: watch::Sender::default(),
            commits,
        }
    }

    /// Creates the state machine of partition 0 in a cluster without streams.
    #[cfg(test)]
    pub(super) fn in_memory(
        timestamps: Arc<TimestampGenerator>,
        commits: Arc<watch::Sender<u64>>,
    ) -> Self {
        let (_, streams) = watch::channel(Arc::new(StreamTable::new(1)));
        let dir = BaseDir::local(Arc::new(aklight_log::MemoryDisk::new()), "/".into());
        Self::new(PartitionContext {
            id: PartitionId(0),
            timestamps,
            commits,
            streams,
            dir,
            shared_quota_bytes: Arc::default(),
            series: SharedSeriesState::new(Default::default()),
        })
    }

    /// See [`super::Partition::replace_base`]. `start` is the log start offset before the change.
    pub(super) fn replace_base(
        &self,
        new: PartitionBase,
        dropped: &TopicCounts,
        start: Offset,
        purging: Option<RaftIndex>,
    ) {
        let mut base = self.base.write();
        self.topics.subtract(dropped, start, purging, &new);
        *base = Arc::new(new);
    }

    fn apply_command(&self, index: RaftIndex, command: &[u8]) -> io::Result<()> {
        let AppliedState {
            admission,
            retained,
            transactions,
            ..
        } = &*self.applied_state;
        match serde_json::from_slice(command)? {
            PartitionCommand::Fence { version } => {
                admission.fence_version.fetch_max(version, Ordering::AcqRel);
            }
            PartitionCommand::ReleaseRetained(records) => {
                for (topic, offset) in &records {
                    retained.release(topic, *offset);
                }
            }
            PartitionCommand::Remote(change) => {
                Arc::make_mut(&mut self.remote_log.write()).apply(index, change)
            }
            PartitionCommand::Marker(marker) => {
                transactions.apply(&marker);
                self.publish_ends(self.high_watermark());
            }
        }
        Ok(())
    }

    /// Returns a receiver that follows the high watermark and the last stable offset.
    pub(crate) fn watch_ends(&self) -> watch::Receiver<EndOffsets> {
        self.ends.subscribe()
    }

    fn high_watermark(&self) -> Offset {
        self.ends.borrow().high_watermark
    }

    /// Sets the high watermark, derives the last stable offset, and wakes the readers. Returns the former high
    /// watermark.
    fn publish_ends(&self, high_watermark: Offset) -> Offset {
        let unstable = self.applied_state.transactions.first_unstable();
        let last_stable = unstable.map_or(high_watermark, |(_, offset)| offset);
        let before = self.ends.send_replace(EndOffsets {
            high_watermark,
            last_stable,
        });
        self.commits.send_modify(|commits| *commits += 1);
        before.high_watermark
    }

    fn apply_records(&self, entry: &CommittedEntry<'_>) -> io::Result<()> {
        let mut corruption = None;
        let mut latest_us = entry.body.first_time_us;
        let mut sequenced = Vec::new();
        let mut branches = Vec::<(u64, Range<u64>)>::new();
        let mut kinds = TopicKinds::default();
        let mut has_headers = false;
        let mut has_sample_payload = false;

        let records = decode_records(entry, &mut corruption, &mut kinds);
        let records = records.map(|(offset, record)| {
            latest_us = latest_us.max(record.time_us);
            if let Some(sequence) = record.sequence {
                sequenced.push(SequencedRecord {
                    producer: sequence.producer,
                    sequence: sequence.sequence,
                    offset,
                });
                if let Some(branch) = record.attributes.branch() {
                    match branches.last_mut() {
                        Some((last, run)) if *last == branch && run.end == offset.0 => run.end += 1,
                        _ => branches.push((branch, offset.0..offset.0 + 1)),
                    }
                }
            }

            if !record.attributes.is_none() && record.attributes.headers().next().is_some() {
                has_headers = true;
            }
            has_sample_payload = has_sample_payload || may_have_samples(record.payload);
            CountedRecord {
                topic: record.topic,
                offset,
                time_us: record.time_us,
            }
        });
        // The records are decoded only once: this call consumes the iterator, which fills the variables above.
        self.topics.count(records);

        let has_moves = kinds.has_queues
            && sequenced
                .iter()
                .any(|record| record.producer.starts_with(MOVE_PRODUCER_PREFIX));
        if has_moves {
            self.applied_state
                .received_moves
                .fetch_add(1, Ordering::AcqRel);
        }

        if !sequenced.is_empty() {
            self.applied_state.sequences.store(sequenced.into_iter());
        }
        self.applied_state.transactions.add(
            entry.index,
            entry.base_offset,
            entry.body.stored_bytes().len() as u64,
            branches,
        );
        self.observe_timestamp(latest_us);

        if kinds.has_samples && has_sample_payload {
            let end = Offset(entry.base_offset.0 + u64::from(entry.body.records));
            self.series.observe(end, entry.body.bytes.len());
        }
        if kinds.has_queues {
            self.applied_state
                .queues
                .apply(entry.base_offset, entry.body);
        }
        if has_headers {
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

    fn save(
        &self,
        topics: TopicsCheckpoint,
        base: BaseManifest,
        transactions: Option<TransactionsCheckpoint>,
        below: Offset,
    ) -> io::Result<Vec<u8>> {
        let sequences = self.applied_state.sequences.save(below);
        let retained = self.applied_state.retained.save();
        let fence_version = self
            .applied_state
            .admission
            .fence_version
            .load(Ordering::Acquire);
        let series = self.series.tsdb.manifest();
        let remote = RemoteLog::clone(&self.remote_log.read());

        let checkpoint = PartitionCheckpoint {
            topics,
            sequences,
            retained,
            base: (base.bounds != BaseBounds::default()).then_some(base),
            fence_version: (fence_version > 0).then_some(fence_version),
            series: (series.next_offset > 0).then_some(series),
            remote: (remote != RemoteLog::default()).then_some(remote),
            transactions,
        };
        let queue_state = self.applied_state.queues.table().save()?;
        encode_state(&checkpoint, &queue_state)
    }

    /// Records the time of the newest record. Records that this broker accepts from now on get timestamps after
    /// `latest_us`, unless `latest_us` is far ahead of this broker's clock.
    fn observe_timestamp(&self, latest_us: u64) {
        self.applied_state
            .latest_us
            .store(latest_us, Ordering::Release);
        self.applied_state.timestamps.observe(latest_us);
    }
}

/// Which special topics an entry has.
#[derive(Default)]
struct TopicKinds {
    has_queues: bool,
    has_samples: bool,
}

/// Returns the records of an entry. Stops at the first corrupt record, and stores the error in `corruption`.
fn decode_records<'a>(
    entry: &CommittedEntry<'a>,
    corruption: &mut Option<BatchDecodeError>,
    kinds: &mut TopicKinds,
) -> impl Iterator<Item = (Offset, RawRecord<'a, &'a [u8]>)> {
    let mut records = entry.body.raw_records();
    let records = std::iter::from_fn(move || {
        records.next(|topic| {
            kinds.has_samples = kinds.has_samples || is_sample_topic(topic);
            if topic.first() == Some(&b'$') && topic.starts_with(TOPIC_PREFIX.as_bytes()) {
                kinds.has_queues = true;
            }
            Some(topic)
        })
    });
    let records = records.map_while(|record| match record {
        Ok(record) => Some(record),
        Err(error) => {
            *corruption = Some(error);
            None
        }
    });
    (entry.base_offset.0..).map(Offset).zip(records)
}

impl ReplicatedStateMachine for PartitionStateMachine {
    fn apply(&self, entry: &CommittedEntry<'_>) -> io::Result<()> {
        if entry.kind == BatchKind::Command {
            return self.apply_command(entry.index, &entry.body.bytes);
        }
        if entry.kind != BatchKind::Records {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "a partition's log contains an entry of the wrong kind: {:?}",
                    entry.kind
                ),
            ));
        }

        self.apply_records(entry)?;
        let end = Offset(entry.base_offset.0 + u64::from(entry.body.records));
        let before = self.publish_ends(end);
        assert!(
            before <= entry.base_offset,
            "the high watermark never goes back"
        );
        Ok(())
    }

    fn skip_lost(&self, upto: Offset) {
        self.publish_ends(self.high_watermark().max(upto));
    }

    fn skip_lost_entry(&self) {
        self.applied_state.transactions.skip_lost_entry();
    }

    fn checkpoint(&self) -> io::Result<Vec<u8>> {
        let (topics, base) = {
            let base = self.base.read();
            (self.topics.save(), base.manifest())
        };
        let transactions = self.applied_state.transactions.checkpoint();
        self.save(topics, base, transactions, Offset(u64::MAX))
    }

    fn restore(&self, next_offset: Offset, checkpoint: &[u8]) -> io::Result<()> {
        let (saved, queue_state) = decode_state(checkpoint)?;

        // The base comes first, so that no reader looks for its records in the old log.
        let base = Arc::new(PartitionBase::open(
            &self.dir,
            saved.base.unwrap_or_default(),
        ));
        *self.base.write() = base.clone();
        *self.remote_log.write() = Arc::new(saved.remote.unwrap_or_default());
        self.applied_state
            .admission
            .fence_version
            .store(saved.fence_version.unwrap_or_default(), Ordering::Release);
        self.applied_state
            .received_moves
            .fetch_add(1, Ordering::AcqRel);

        let queues = &self.applied_state.queues;
        *queues.table() = QueueTable::restore(queue_state, queues.now())?;
        self.topics.restore(saved.topics, &base);
        self.applied_state.retained.restore(saved.retained);
        self.applied_state.transactions.restore(saved.transactions);
        self.series.restore(saved.series.as_ref(), next_offset);
        self.applied_state.sequences.restore(saved.sequences);
        self.observe_timestamp(self.topics.latest_us());
        self.publish_ends(next_offset);
        Ok(())
    }

    /// The snapshot holds no list of topics and their record counts. The broker that receives the snapshot builds this
    /// list from the files of the base, and from the records that it applies from `start` on. The snapshot holds the
    /// current state of the queues and the current blocks, and the receiver ignores the records that these already
    /// cover.
    fn snapshot(&self, start: Offset) -> Option<io::Result<Vec<u8>>> {
        let base = self.base.read().manifest_at(start);
        let transactions = self.applied_state.transactions.snapshot();
        Some(self.save(TopicsCheckpoint::default(), base, transactions, start))
    }

    fn files(&self) -> Vec<SnapshotFile> {
        let base = self.base.read().clone();
        let series = self.series.tsdb.manifest();
        let base_files = base.files.iter().map(|file| file.stored.to_snapshot_file());
        let block_files = series.blocks.iter().filter_map(local_block_file);
        base_files.chain(block_files).collect()
    }

    fn repairs_file(&self, file: &SnapshotFile) -> bool {
        self.series.tsdb.mark_corrupt(&file.name)
    }

    fn files_of(&self, snapshot: &[u8]) -> io::Result<Vec<SnapshotFile>> {
        snapshot_files(snapshot)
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
        (
            PartitionStateMachine::in_memory(timestamps.clone(), Arc::new(watch::channel(0).0)),
            timestamps,
        )
    }

    fn apply(state_machine: &PartitionStateMachine, offset: u64, topic: &str, sequences: &[u64]) {
        let mut builder = RecordBatchBuilder::new();
        for sequence in sequences {
            let sequence = Some(ProducerSequence {
                producer: "p",
                sequence: *sequence,
            });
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
        state_machine
            .applied_state
            .sequences
            .read(|table| table.lookup("p", sequence))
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
        let snapshot = leader
            .snapshot(Offset(2))
            .expect("there is one")
            .expect("it is written");
        let (follower, _) = new_state_machine();
        apply(&follower, 0, "of another history", &[7]);
        follower.restore(Offset(2), &snapshot).expect("it is read");
        assert_eq!(follower.high_watermark(), Offset(2));
        assert!(
            follower
                .topics
                .matching(&"#".parse().expect("a pattern"))
                .is_empty()
        );
        assert_eq!(lookup(&follower, 2), SequenceStatus::Stored(Offset(1)));
        assert_eq!(lookup(&follower, 3), SequenceStatus::New);
        assert_eq!(lookup(&follower, 7), SequenceStatus::New);

        apply(&follower, 2, "kept", &[3, 4]);
        assert_eq!(
            follower.applied_state.sequences.save(Offset(9)),
            leader.applied_state.sequences.save(Offset(9))
        );
    }
}
