//! Partitions: each one is a replicated log of records, with one actor that accepts records.
//!
//! ```text
//! PendingBatch ──mailbox──▶ actor ─┬─ leader ───Proposal──▶ RaftGroup ──commit──▶ state machine ──▶ high watermark
//!                                  └─ follower ──forward session──▶ forward_receiver ──▶ actor on the leader
//! ```
//!
//! The actor decides the order of a partition's records on this broker. If this broker leads the partition, it
//! deduplicates the records of PRODUCE_ONCE and proposes the rest to the Raft group. Otherwise it forwards the batches
//! to the leader, in order. On every broker, the state machine applies the committed records: it counts topics, tracks
//! producer sequences and retained records, updates the queues, and advances the high watermark, up to which readers
//! may read.
//!
//! Invariant: start ≤ high watermark ≤ the log's end.

mod actor;
mod append_result;
pub mod compression;
mod dedup;
mod follower;
mod forward_codec;
mod forward_receiver;
mod forward_session;
mod leader;
mod mailbox;
mod pending_batch;
pub mod queues;
pub mod retained;
pub mod scrub;
pub mod sequences;
mod state_machine;
pub mod topics;

use std::sync::Arc;
use std::time::Duration;

pub use actor::PartitionActor;
use aklight_common::partitioner::Partitioner;
use aklight_common::queue::QueueName;
use aklight_common::record::RecordBatch;
use aklight_common::{BrokerId, Offset, PartitionId, Term};
use aklight_log::Log;
pub use append_result::{AppendOutcome, AppendResult, ProduceError};
use bytes::Bytes;
use forward_receiver::ForwardReceiver;
use forward_session::ForwardSessions;
use futures_util::stream::BoxStream;
use mailbox::Mailbox;
pub use pending_batch::PendingBatch;
use pending_batch::ResponseReceiver;
use queues::PartitionQueues;
use retained::RetainedRecords;
use state_machine::AppliedState;
pub use state_machine::PartitionStateMachine;
use tokio::sync::{Mutex, Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use topics::TopicIndex;

use crate::error::StoreError;
use crate::replication::{GroupHealth, Peers, RaftGroup, ResponseStream, Role};
use crate::stats::WritePathCounts;

/// The maximum number of batches in a partition's mailbox, and also in its actor's queue. The broker's memory budget
/// counts only the bytes of the records, so this limit is needed to bound the overhead of many tiny batches.
const MAILBOX_BATCHES_MAX: usize = 1024;

/// How long records wait for a leader and a majority before the client gets an error. This is long enough
/// for a second election if the first has no winner.
pub const PRODUCE_TIMEOUT: Duration = Duration::from_secs(5);

/// A partition, as it is used by readers and by writers of records.
pub struct Partition {
    pub id: PartitionId,
    pub log: Log,
    pub topics: Arc<TopicIndex>,
    pub(crate) group: RaftGroup,
    pub(crate) peers: Arc<Peers>,
    /// Cancelled when the partition accepts no more records.
    pub(crate) stop: CancellationToken,
    /// The partition's work queues, and the requests that wait for them.
    pub(crate) queues: Arc<PartitionQueues>,
    /// Notified when messages must move to another queue.
    pub(crate) move_ready: Notify,
    /// Held while the leader saves unacknowledged messages from retention, by copying them to the end of the log.
    pub(crate) rewrite_lock: Mutex<()>,
    forward_sessions: Arc<ForwardSessions>,
    applied_state: Arc<AppliedState>,
    mailbox: Mailbox,
    forward_receiver: ForwardReceiver,
    high_watermark: watch::Receiver<Offset>,
}

impl Partition {
    /// Creates a partition, and the actor that decides the order of its records. No record is stored before the actor
    /// runs.
    pub fn new(
        id: PartitionId,
        group: RaftGroup,
        state_machine: &PartitionStateMachine,
        peers: Arc<Peers>,
        stop: CancellationToken,
    ) -> (Self, PartitionActor) {
        let (mailbox, mailbox_receiver) = Mailbox::new();
        let forward_sessions = Arc::new(ForwardSessions::default());
        let applied_state = state_machine.applied_state.clone();
        let actor = PartitionActor {
            group: group.id(),
            proposer: Arc::new(group.clone()),
            applied_state: applied_state.clone(),
            forward_sessions: forward_sessions.clone(),
            peers: peers.clone(),
            roles: group.roles(),
            mailbox: mailbox_receiver,
            stop: stop.clone(),
            state: actor::ActorState::default(),
        };
        let forward_receiver =
            ForwardReceiver::new(mailbox.clone(), group.roles(), forward_sessions.clone());
        let partition = Self {
            forward_receiver,
            high_watermark: state_machine.high_watermark(),
            queues: state_machine.applied_state.queues.clone(),
            move_ready: Notify::new(),
            rewrite_lock: Mutex::new(()),
            id,
            log: group.log().clone(),
            topics: state_machine.topics.clone(),
            group,
            peers,
            stop,
            forward_sessions,
            applied_state,
            mailbox,
        };
        (partition, actor)
    }

    /// Returns the log start offset.
    pub fn start(&self) -> Offset {
        self.log.bounds().start_offset.min(self.end())
    }

    /// Returns the high watermark.
    pub fn end(&self) -> Offset {
        *self.high_watermark.borrow()
    }

    /// Waits until the high watermark has reached an offset.
    pub async fn wait_for_offset(&self, end: Offset) {
        // The sender lives as long as the partition's group.
        let _ = self.high_watermark.clone().wait_for(|current| *current >= end).await;
    }

    /// Returns the current time in microseconds since the Unix epoch. It comes from the clock that is used for
    /// the timestamps of records.
    pub fn now_us(&self) -> u64 {
        self.applied_state.timestamps.now_us()
    }

    /// Returns the index of retained records.
    pub fn retained(&self) -> &RetainedRecords {
        &self.applied_state.retained
    }

    /// Returns the highest sequence number of a producer in the local replica, or 0 if it has stored no record. Returns
    /// `None` if the partition may have evicted the producer.
    pub fn highest_sequence(&self, producer: &str) -> Option<u64> {
        self.applied_state.sequences.read(|table| table.highest(producer))
    }

    pub fn group(&self) -> &RaftGroup {
        &self.group
    }

    /// Returns which broker leads the partition, and whether it can be written.
    pub fn status(&self) -> GroupHealth {
        self.group.status()
    }

    /// Serves a stream of records that another broker forwards to the leader.
    #[must_use]
    pub fn serve_forwarded(
        &self,
        from: BrokerId,
        bodies: BoxStream<'static, Bytes>,
    ) -> ResponseStream {
        self.forward_receiver.serve(from, bodies)
    }

    /// Accepts a batch. Stores it in the caller's thread if that is possible. Otherwise queues it for the actor, and
    /// waits while that queue is full.
    ///
    /// # Errors
    /// Returns the batch when the broker is shutting down.
    pub async fn submit(&self, batch: PendingBatch) -> Result<(), Box<PendingBatch>> {
        self.mailbox.send_or_append_inline(batch).await
    }

    /// Returns how often this partition took each write path of a single replica.
    pub(crate) fn write_paths(&self) -> WritePathCounts {
        // Only a single replica appends inline.
        let (log_inline, log_queued) = self.log.inline_hits_and_misses();
        WritePathCounts { mailbox_inline: self.mailbox.inline_batches(), log_inline, log_queued }
    }

    /// Stores records that this broker creates as the leader in `term`, such as state changes of queues. They are never
    /// forwarded to another leader, and they may use a part of the disk's reserve.
    ///
    /// # Errors
    /// When it is not certain that the records are stored.
    pub async fn append_as_leader(&self, body: RecordBatch, term: Term) -> Result<(), StoreError> {
        let session = self.forward_sessions.open(self.peers.me(), term);
        self.append(PendingBatch::from_leader(body, session)).await
    }

    /// Stores copies of retained records before retention deletes the originals. Any broker may call this. On the
    /// leader, the copies may use a part of the disk's reserve.
    ///
    /// # Errors
    /// When it is not certain that the records are stored.
    pub async fn append_retained_copies(&self, body: RecordBatch) -> Result<(), StoreError> {
        // Retention stores one batch at a time, so it needs no share of the broker's memory budget.
        match (self.group.role(), Arc::new(Semaphore::new(1)).try_acquire_owned()) {
            (Role::Leader(term), _) => self.append_as_leader(body, term).await,
            (_, Ok(permit)) => self.append(PendingBatch::new(body, 0, permit)).await,
            (_, Err(_)) => unreachable!("a new semaphore has its permit"),
        }
    }

    async fn append(
        &self,
        (batch, receiver): (PendingBatch, ResponseReceiver),
    ) -> Result<(), StoreError> {
        // At shutdown, the batch is returned. Dropping it ends the wait below.
        let _ = self.submit(batch).await;
        let stopping = |_| StoreError::Unknown("the broker is shutting down".to_owned());
        receiver.await.map_err(stopping)?.map(drop).map_err(StoreError::from)
    }
}

/// All partitions of the broker, and the partitioner that assigns records to them.
pub struct Partitions {
    partitions: Vec<Partition>,
    pub partitioner: Partitioner,
    /// Changes whenever a high watermark changes.
    pub commits: watch::Receiver<u64>,
}

impl Partitions {
    /// Creates the set from all partitions, in the order of their ids from 0 on.
    pub fn new(partitions: Vec<Partition>, commits: watch::Receiver<u64>) -> Self {
        let count = u32::try_from(partitions.len()).unwrap_or(u32::MAX);
        Self { partitions, partitioner: Partitioner::new(count), commits }
    }

    /// Returns the partitions in the order of their ids.
    pub fn iter(&self) -> std::slice::Iter<'_, Partition> {
        self.partitions.iter()
    }

    pub fn get(&self, id: PartitionId) -> Option<&Partition> {
        self.partitions.get(id.0 as usize)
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
    pub fn for_queue(&self, name: &str) -> Result<&Partition, StoreError> {
        self.find(QueueName::partition_of(name, self.partitioner.partitions()))
    }

    pub(crate) fn len(&self) -> usize {
        self.partitions.len()
    }

    /// Returns the high watermark of every partition.
    pub fn ends(&self) -> Vec<Offset> {
        self.partitions.iter().map(Partition::end).collect()
    }
}

#[cfg(test)]
mod tests;
