//! Partitions: each one is a replicated log of records, with one actor that accepts records.
//!
//! ```text
//! Parcel ──mailbox──▶ actor ─┬─ leading ───Proposal──▶ Group ──commit──▶ RecordMachine ──▶ high watermark
//!                            └─ following ──stream──▶ `forwarded` on the leader ──▶ actor on the leader
//! ```
//!
//! A [`Parcel`] is a batch of records, together with the callers that wait for an answer. The `actor` decides the order
//! of a partition's records on this broker. If this broker leads the partition, `admission` checks the records of
//! PRODUCE_ONCE for repeats, and `leading` then proposes the records to the Raft group. Otherwise, `following` forwards
//! the batches to the leader, in order (`passing`, `streams`). On every broker, the module `machine` applies the
//! committed records. It counts topics, remembers the sequence numbers of records (`sequences`), and moves the high
//! watermark, up to which readers may read. It passes the records of queues on to the `desk`, and notes
//! which records are `retained`.
//!
//! Invariant: start ≤ high watermark ≤ the log's end.

mod actor;
mod admission;
pub mod compression;
pub mod desk;
mod following;
mod forwarded;
mod leading;
mod machine;
mod mailbox;
mod parcel;
mod passing;
mod placed;
pub mod retained;
pub mod scrub;
pub mod sequences;
mod streams;
pub mod topics;

use std::sync::Arc;
use std::time::Duration;

use aklight_common::partitioner::Partitioner;
use aklight_common::queue::QueueName;
use aklight_common::record::Body;
use aklight_common::{BrokerId, Offset, PartitionId, Term};
use aklight_log::Log;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use tokio::sync::{Mutex, Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::error::StoreError;
use crate::replication::{Answers, Group, GroupStatus, Peers, Role};
use desk::Desk;
use forwarded::Entrance;
use leading::GroupSequencer;
use machine::Learnt;
use mailbox::Mailbox;
use parcel::AnswerReceiver;
use retained::Retained;
use streams::Streams;
use topics::Topics;

pub use actor::Actor;
pub use machine::RecordMachine;
pub use parcel::Parcel;
pub use placed::{Outcome, Placed, ProduceError};

/// The maximum number of batches in a partition's mailbox, and also in its actor's queue. The broker's memory budget
/// counts only the bytes of the records, so this limit is needed to bound the overhead of many tiny batches.
const MAILBOX_BATCHES_MAX: usize = 1024;

/// How long records wait for a leader and a majority before the client gets an error. This is long enough
/// for a second election if the first has no winner.
pub const PRODUCE_WAIT: Duration = Duration::from_secs(5);

/// The parts from which a partition is built.
pub struct PartitionParts {
    /// The id of the partition.
    pub id: PartitionId,
    /// The partition's log.
    pub log: Log,
    /// The Raft group that replicates the partition.
    pub group: Group,
    /// The state machine of the Raft group.
    pub machine: Arc<RecordMachine>,
    /// Sends messages to the other brokers.
    pub peers: Arc<Peers>,
    /// Cancelled when the partition must not accept any more records.
    pub stop: CancellationToken,
}

/// A partition, as it is used by readers and by writers of records.
pub struct Partition {
    /// The id of the partition.
    pub id: PartitionId,
    /// The partition's log.
    pub log: Log,
    /// The partition's topics.
    pub topics: Arc<Topics>,
    pub(crate) group: Group,
    pub(crate) peers: Arc<Peers>,
    /// Cancelled when the partition accepts no more records.
    pub(crate) stop: CancellationToken,
    /// The partition's work queues, and the requests that wait for them.
    pub(crate) desk: Arc<Desk>,
    /// Notified when messages must move to another queue.
    pub(crate) moving: Notify,
    /// Held while the leader saves unfinished messages from retention, by copying them to the end of the log.
    pub(crate) carrying: Mutex<()>,
    streams: Arc<Streams>,
    learnt: Arc<Learnt>,
    mailbox: Mailbox,
    entrance: Entrance,
    high_watermark: watch::Receiver<Offset>,
}

impl Partition {
    /// Creates a partition, and the actor that decides the order of its records. No record is stored before the actor
    /// runs.
    #[must_use]
    pub fn new(parts: PartitionParts) -> (Self, Actor) {
        let PartitionParts { id, log, group, machine, peers, stop } = parts;
        let (mailbox, inbox) = Mailbox::new();
        let streams = Arc::new(Streams::default());
        let (topics, learnt) = (machine.topics.clone(), machine.learnt.clone());
        let actor = Actor {
            group: group.id(),
            sequencer: Arc::new(GroupSequencer { group: group.clone(), log: log.clone() }),
            learnt: machine.learnt.clone(),
            streams: streams.clone(),
            peers: peers.clone(),
            roles: group.roles(),
            inbox,
            stop: stop.clone(),
            state: actor::ActorState::default(),
        };
        let partition = Self {
            entrance: Entrance::new(mailbox.clone(), group.roles(), streams.clone()),
            high_watermark: machine.high_watermark(),
            desk: machine.learnt.desk.clone(),
            moving: Notify::new(),
            carrying: Mutex::new(()),
            id,
            log,
            topics,
            group,
            peers,
            stop,
            streams,
            learnt,
            mailbox,
        };
        (partition, actor)
    }

    /// Returns the first offset that is kept.
    pub fn start(&self) -> Offset {
        self.log.bounds().start_offset.min(self.end())
    }

    /// Returns the high watermark: the offset after the last record that readers may see.
    pub fn end(&self) -> Offset {
        *self.high_watermark.borrow()
    }

    /// Waits until the high watermark has reached an offset.
    pub async fn reach(&self, end: Offset) {
        // The sender lives as long as the partition's group.
        let _ = self.high_watermark.clone().wait_for(|now| *now >= end).await;
    }

    /// Returns the current time in microseconds since the Unix epoch. It comes from the clock that is used for
    /// the timestamps of records.
    pub fn now_us(&self) -> u64 {
        self.learnt.stamp.now_us()
    }

    /// Returns the table of each topic's retained record, which retention must not delete.
    pub fn retained(&self) -> &Retained {
        &self.learnt.retained
    }

    /// Returns the highest sequence number of a producer in this broker's copy, or 0 if it has stored no record.
    /// Returns `None` if the partition may have forgotten the producer.
    pub fn highest_sequence(&self, producer: &str) -> Option<u64> {
        self.learnt.sequences.read(|table| table.highest(producer))
    }

    /// Returns the Raft group that replicates the partition.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// Returns which broker leads the partition, and whether it can be written.
    pub fn status(&self) -> GroupStatus {
        self.group.status()
    }

    /// Answers a stream of records that another broker passes on to the leader.
    #[must_use]
    pub fn serve_forwarded(&self, from: BrokerId, bodies: BoxStream<'static, Bytes>) -> Answers {
        self.entrance.serve(from, bodies)
    }

    /// Accepts a batch. Stores it in the caller's thread if that is possible. Otherwise queues it for the partition's
    /// task, and waits while that queue is full.
    ///
    /// # Errors
    /// Gives the batch back when the broker is shutting down.
    pub async fn take(&self, batch: Parcel) -> Result<(), Box<Parcel>> {
        self.mailbox.take(batch).await
    }

    /// Stores records that this broker creates as the leader in `term`, such as state changes of queues. They are never
    /// passed to another leader, and they may use a part of the disk's reserve.
    ///
    /// # Errors
    /// When it is not certain that the records are stored.
    pub async fn store_own(&self, body: Body, term: Term) -> Result<(), StoreError> {
        self.store(Parcel::own(body, self.streams.begin(self.peers.me(), term))).await
    }

    /// Stores copies of retained records before retention deletes the originals. Any broker may call this. On the
    /// leader, the copies may use a part of the disk's reserve.
    ///
    /// # Errors
    /// When it is not certain that the records are stored.
    pub async fn store_copies(&self, body: Body) -> Result<(), StoreError> {
        // Retention stores one batch at a time, so it needs no share of the broker's memory budget.
        match (self.group.role(), Arc::new(Semaphore::new(1)).try_acquire_owned()) {
            (Role::Leads(term), _) => self.store_own(body, term).await,
            (_, Ok(permit)) => self.store(Parcel::new(body, 0, permit)).await,
            (_, Err(_)) => unreachable!("a new semaphore has its permit"),
        }
    }

    async fn store(&self, (parcel, told): (Parcel, AnswerReceiver)) -> Result<(), StoreError> {
        // At shutdown, `take` returns the parcel. Dropping the parcel ends the wait below.
        let _ = self.take(parcel).await;
        let stopping = |_| StoreError::Unknown("the broker is shutting down".to_owned());
        told.await.map_err(stopping)?.map(drop).map_err(StoreError::from)
    }
}

/// All partitions of the broker, and the partitioner that assigns records to them.
pub struct Partitions {
    all: Vec<Partition>,
    /// Assigns records to partitions.
    pub partitioner: Partitioner,
    /// Changes whenever a high watermark changes.
    pub commits: watch::Receiver<u64>,
}

impl Partitions {
    /// Creates the set from all partitions, in the order of their ids from 0 on.
    #[must_use]
    pub fn new(all: Vec<Partition>, commits: watch::Receiver<u64>) -> Self {
        let count = u32::try_from(all.len()).unwrap_or(u32::MAX);
        Self { all, partitioner: Partitioner::new(count), commits }
    }

    /// Returns the partitions in the order of their ids.
    pub fn iter(&self) -> std::slice::Iter<'_, Partition> {
        self.all.iter()
    }

    /// Returns the partition with this id, if it exists.
    #[must_use]
    pub fn get(&self, id: PartitionId) -> Option<&Partition> {
        self.all.get(id.0 as usize)
    }

    /// Returns the partition with this id.
    ///
    /// # Errors
    /// When there is no partition with this id.
    pub fn find(&self, id: PartitionId) -> Result<&Partition, StoreError> {
        self.get(id).ok_or_else(|| {
            let count = self.len();
            let text =
                format!("there is no partition {id}: this cluster has {count}, counted from 0");
            StoreError::NoPartition(text)
        })
    }

    /// Returns the partition that holds a queue.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::find`].
    pub fn of_queue(&self, name: &str) -> Result<&Partition, StoreError> {
        self.find(QueueName::partition_of(name, self.partitioner.partitions()))
    }

    /// Returns the number of partitions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether there are no partitions. A running broker always has at least one.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the high watermark of every partition: the offset after the last record that readers may see.
    #[must_use]
    pub fn ends(&self) -> Vec<Offset> {
        self.all.iter().map(Partition::end).collect()
    }
}

#[cfg(test)]
mod tests;
