//! Applies committed records to a partition's state: counts topics, remembers the sequence numbers of records, and lets
//! readers see the records.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aklight_common::Offset;
use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::record::Stored;
use aklight_log::BatchKind;
use aklight_queue::Table;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::desk::Desk;
use super::retained::{Retained, SavedRetained};
use super::sequences::{SavedPairs, SavedProducer, Sequences};
use super::topics::{SavedTopics, Topics};
use crate::replication::{Committed, Machine};
use crate::stamp::Stamp;

/// The state that is derived from a partition's committed records. The leader needs it to accept new records.
pub struct Learnt {
    /// The sequence numbers of stored records, which show whether a client repeats a record (PRODUCE_ONCE).
    pub sequences: Sequences,
    /// Creates the timestamps of the records.
    pub stamp: Arc<Stamp>,
    /// The partition's work queues, and the requests that wait for them.
    pub desk: Arc<Desk>,
    /// The position of each topic's retained record, which retention must not delete.
    pub retained: Retained,
    newest_us: AtomicU64,
}

impl Learnt {
    fn new(stamp: Arc<Stamp>) -> Self {
        let desk = Arc::new(Desk::new(stamp.clone()));
        let (sequences, retained) = Default::default();
        Self { sequences, stamp, desk, retained, newest_us: AtomicU64::new(0) }
    }

    /// Returns the time of the newest record, in microseconds since the Unix epoch, or 0 if there is no record.
    #[must_use]
    pub fn newest_us(&self) -> u64 {
        self.newest_us.load(Ordering::Acquire)
    }
}

/// The state that a partition derives from its committed records.
pub struct RecordMachine {
    pub(super) topics: Arc<Topics>,
    pub(super) learnt: Arc<Learnt>,
    high_watermark: watch::Sender<Offset>,
    commits: Arc<watch::Sender<u64>>,
}

/// The first part of a checkpoint, which is JSON. If the partition has had a queue, a zero byte and the state of the
/// queues follow.
#[derive(Default, Serialize, Deserialize)]
struct Checkpoint {
    topics: SavedTopics,
    /// The producers' sequence numbers, as AKLight's first version stored them. The field is now written as an empty
    /// list, only so that the first version can still read the checkpoint.
    producers: SavedPairs,
    /// The sequence numbers of stored records, by producer. Checkpoints that the first version of AKLight wrote do not
    /// have this field.
    sequences: Option<Vec<SavedProducer>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retained: Option<SavedRetained>,
}

impl RecordMachine {
    /// Creates the state machine of one partition. All partitions share `stamp`, the source of timestamps, and
    /// `commits`, which signals each change of a high watermark.
    pub fn new(stamp: Arc<Stamp>, commits: Arc<watch::Sender<u64>>) -> Self {
        let (high_watermark, _) = watch::channel(Offset(0));
        let (topics, learnt) = (Arc::default(), Arc::new(Learnt::new(stamp)));
        Self { topics, learnt, high_watermark, commits }
    }

    /// Returns a receiver that follows the high watermark: the offset after the last record that readers may see.
    pub fn high_watermark(&self) -> watch::Receiver<Offset> {
        self.high_watermark.subscribe()
    }

    fn count(&self, entry: &Committed<'_>) -> io::Result<()> {
        let mut damage = None;
        let mut newest_us = entry.body.first_time_us;
        let mut once = Vec::new();
        let (mut has_queues, mut has_extras) = (false, false);
        let records = read(entry, &mut damage, &mut has_queues);
        let records = records.map(|(offset, record)| {
            newest_us = newest_us.max(record.time_us);
            if let Some(of) = record.once {
                once.push((of.producer, of.sequence, offset));
            }
            has_extras |= !record.extras.is_none();
            (record.topic, offset, record.time_us)
        });
        self.topics.count(records);
        if !once.is_empty() {
            self.learnt.sequences.store(once.into_iter());
        }
        self.see(newest_us);
        if has_queues {
            self.learnt.desk.apply(entry.base_offset, entry.body);
        }
        if has_extras {
            self.note_retained(entry);
        }
        match damage {
            Some(error) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            None => Ok(()),
        }
    }

    #[cold]
    fn note_retained(&self, entry: &Committed<'_>) {
        let records = entry.body.records().map_while(Result::ok);
        for (offset, record) in (entry.base_offset.0..).map(Offset).zip(records) {
            self.learnt.retained.apply(offset, &record);
        }
    }

    fn save(&self, topics: SavedTopics, below: Offset) -> io::Result<Vec<u8>> {
        let sequences = Some(self.learnt.sequences.save(below));
        let retained = self.learnt.retained.save();
        let checkpoint = Checkpoint { topics, producers: SavedPairs::new(), sequences, retained };
        let (mut bytes, queues) =
            (serde_json::to_vec(&checkpoint)?, self.learnt.desk.table().save()?);
        if !queues.is_empty() {
            bytes.push(0);
            bytes.extend(queues);
        }
        Ok(bytes)
    }

    /// Notes the time of the newest record. Records that this broker accepts from now on get timestamps after
    /// `newest_us`, unless `newest_us` is far ahead of this broker's clock.
    fn see(&self, newest_us: u64) {
        self.learnt.newest_us.store(newest_us, Ordering::Release);
        self.learnt.stamp.see(newest_us);
    }
}

/// Returns the records of an entry. Stops at the first damaged record, and stores the error in `damage`. Sets
/// `has_queues` if a record belongs to a queue.
fn read<'a>(
    entry: &Committed<'a>,
    damage: &mut Option<aklight_common::record::BodyError>,
    has_queues: &mut bool,
) -> impl Iterator<Item = (Offset, Stored<'a, &'a [u8]>)> {
    let mut records = entry.body.stored_records();
    let records = std::iter::from_fn(move || {
        records.next(|topic| {
            *has_queues |=
                topic.first() == Some(&b'$') && topic.starts_with(TOPIC_PREFIX.as_bytes());
            Some(topic)
        })
    });
    let records = records.map_while(|record| record.map_err(|error| *damage = Some(error)).ok());
    (entry.base_offset.0..).map(Offset).zip(records)
}

impl Machine for RecordMachine {
    fn apply(&self, entry: &Committed<'_>) -> io::Result<()> {
        if entry.kind != BatchKind::Records {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("a partition's log contains an entry of the wrong kind: {:?}", entry.kind),
            ));
        }
        self.count(entry)?;
        let end = Offset(entry.base_offset.0 + u64::from(entry.body.records));
        let before = self.high_watermark.send_replace(end);
        assert!(before <= entry.base_offset, "the high watermark never goes back");
        self.commits.send_modify(|commits| *commits += 1);
        Ok(())
    }

    fn lose(&self, upto: Offset) {
        self.high_watermark.send_modify(|end| *end = (*end).max(upto));
        self.commits.send_modify(|commits| *commits += 1);
    }

    fn checkpoint(&self) -> io::Result<Vec<u8>> {
        self.save(self.topics.save(), Offset(u64::MAX))
    }

    fn restore(&self, next_offset: Offset, checkpoint: &[u8]) -> io::Result<()> {
        let mut parts = checkpoint.splitn(2, |byte| *byte == 0);
        let (checkpoint, queues) =
            (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        let desk = &self.learnt.desk;
        *desk.table() = Table::restore(queues, desk.now())?;
        let saved = if checkpoint.is_empty() {
            Checkpoint::default()
        } else {
            serde_json::from_slice(checkpoint)?
        };
        self.topics.restore(saved.topics);
        self.learnt.retained.restore(saved.retained);
        match saved.sequences {
            Some(sequences) => self.learnt.sequences.restore(sequences),
            None => self.learnt.sequences.restore_pairs(&saved.producers),
        }
        self.see(self.topics.newest_us());
        self.high_watermark.send_replace(next_offset);
        self.commits.send_modify(|commits| *commits += 1);
        Ok(())
    }

    /// The snapshot holds no list of topics and their record counts. The broker that receives the snapshot builds this
    /// list itself while it applies the records from `start` on. The snapshot holds the current state of the queues,
    /// and the receiver's queues ignore the records that this state already covers.
    fn snapshot(&self, start: Offset) -> Option<io::Result<Vec<u8>>> {
        Some(self.save(SavedTopics::default(), start))
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::clock::ManualClock;
    use aklight_common::record::{BodyBuilder, Once, Record};
    use aklight_common::{RaftIndex, Term};

    use super::super::sequences::Known;
    use super::*;

    fn machine() -> (RecordMachine, Arc<Stamp>) {
        let stamp = Arc::new(Stamp::new(ManualClock::at(500)));
        (RecordMachine::new(stamp.clone(), Arc::new(watch::channel(0).0)), stamp)
    }

    fn apply(machine: &RecordMachine, at: u64, topic: &str, sequences: &[u64]) {
        let mut builder = BodyBuilder::new();
        for sequence in sequences {
            let once = Some(Once { producer: "p", sequence: *sequence });
            let record = Record { time_us: 1_000 + at, once, ..Record::new(topic, b"", b"x") };
            builder.push(&record);
        }
        let body = builder.finish();
        let entry = Committed {
            index: RaftIndex(at),
            term: Term(1),
            kind: BatchKind::Records,
            base_offset: Offset(at),
            body: &body,
        };
        machine.apply(&entry).expect("a valid entry");
    }

    fn look(machine: &RecordMachine, sequence: u64) -> Known {
        machine.learnt.sequences.read(|table| table.look("p", sequence))
    }

    #[test]
    fn what_is_committed_here_is_older_than_what_is_taken_in_here() {
        let (machine, stamp) = machine();
        apply(&machine, 0, "t", &[1]);
        assert_eq!((machine.learnt.newest_us(), stamp.next_us(500)), (1_000, 1_001));
    }

    #[test]
    fn a_snapshot_is_the_state_before_the_records_that_follow_it() {
        let (leader, _) = machine();
        apply(&leader, 0, "old", &[1, 2]);
        apply(&leader, 2, "kept", &[3, 4]);
        let snapshot = leader.snapshot(Offset(2)).expect("there is one").expect("it is written");
        let (copy, _) = machine();
        apply(&copy, 0, "of another history", &[7]);
        copy.restore(Offset(2), &snapshot).expect("it is read");
        assert_eq!(*copy.high_watermark().borrow(), Offset(2));
        assert!(copy.topics.matching(&"#".parse().expect("a pattern")).is_empty());
        assert_eq!(look(&copy, 2), Known::Stored(Offset(1)));
        assert_eq!(look(&copy, 3), Known::New);
        assert_eq!(look(&copy, 7), Known::New);
        apply(&copy, 2, "kept", &[3, 4]);
        assert_eq!(copy.learnt.sequences.save(Offset(9)), leader.learnt.sequences.save(Offset(9)));
    }

    #[test]
    fn a_checkpoint_of_the_first_version_is_read() {
        let (machine, _) = machine();
        let checkpoint = br#"{"topics":{"subtracted_upto":null,"topics":[["t",{"records":2,"last":1,"last_time_us":77}]]},"producers":[["p",[[1,0],[2,1]]]]}"#;
        machine.restore(Offset(2), checkpoint).expect("it is read");
        assert_eq!(look(&machine, 2), Known::Stored(Offset(1)));
        assert_eq!(machine.learnt.newest_us(), 77);
    }
}
