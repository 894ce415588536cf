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
//! producer sequences, transactions and retained records, updates the queues, and advances the high watermark. Readers
//! may read up to the last stable offset, which is the same unless a transaction is open.
//!
//! The actor belongs to the [`PartitionProxy`], which every broker has for every partition. A [`Partition`] is a local
//! replica. A broker without one reads from another broker ([`query`]).
//!
//! Invariant: start ≤ last stable offset ≤ high watermark ≤ the log's end.

mod actor;
mod admission;
mod append_result;
mod command;
pub mod compression;
mod dedup;
mod follower;
mod forward_codec;
mod forward_receiver;
mod forward_session;
pub mod lag_cache;
mod leader;
mod leader_tracker;
pub mod lost;
mod mailbox;
pub mod offset_ranges;
mod pending_batch;
mod proxy;
pub mod query;
pub mod queues;
pub mod remote_cache;
pub mod remote_log;
pub mod retained;
pub mod scrub;
pub mod sequence_lookup;
pub mod sequences;
pub mod series;
mod set;
mod state_machine;
pub mod topics;
pub mod transactions;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_common::record::RecordBatch;
use aklight_common::{BrokerId, Offset, PartitionId, Pattern, RaftIndex, Term, boxed};
use aklight_log::{Log, TopicCounts};
use aklight_raft::{GroupHealth, Peers, Proposal, RaftGroup, ResponseStream};
use bytes::Bytes;
use futures_util::stream::BoxStream;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::append_result::{AppendOutcome, AppendResult, ProduceError};
use self::command::PartitionCommand;
pub use self::forward_receiver::ForwardCheck;
use self::forward_receiver::ForwardReceiver;
use self::forward_session::ForwardSessions;
use self::mailbox::Mailbox;
use self::pending_batch::ResponseReceiver;
pub use self::pending_batch::{FirstFailure, PendingBatch};
pub use self::proxy::{PartitionProxy, PartitionState, ProxyContext};
use self::queues::PartitionQueues;
use self::remote_log::{RemoteLog, RemoteLogChange};
use self::retained::RetainedRecords;
pub(crate) use self::set::find_in;
pub use self::set::{Partitions, RetainedQuota, StartedReplica, newest_retained};
use self::state_machine::{AppliedState, EndOffsets};
pub use self::state_machine::{
    PartitionContext, PartitionStateMachine, base_manifest, base_version, localized_state,
    series_manifest, snapshot_files,
};
pub(crate) use self::state_machine::{is_remote_command, marker_version};
use self::topics::TopicIndex;
use self::transactions::{PartitionTransactions, TransactionMarker};
use crate::base::{BaseDir, PartitionBase};
use crate::error::StoreError;
use crate::stats::WritePathCounts;

/// The maximum number of batches in a partition's mailbox, and also in its actor's queue. The broker's memory budget
/// counts only the bytes of the records, so this limit is needed to bound the overhead of many tiny batches.
const MAILBOX_BATCHES_MAX: usize = 1024;

/// How long records wait for a leader and a majority before the client gets an error. This is long enough
/// for a second election if the first has no winner.
pub const PRODUCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Brokers use producer ids with this prefix when they move messages between queues. Clients may not use such ids.
pub const MOVE_PRODUCER_PREFIX: &str = "$queue.";

/// How long a backup keeps messages from moving between queues. It needs a few round trips between the brokers.
const MOVES_PAUSE: Duration = Duration::from_secs(1);

/// The longest time between two requests of a backup for which a partition stays pinned.
const PIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The local replica of a partition.
pub struct Partition {
    /// The id of the partition.
    pub id: PartitionId,
    /// The log of this replica.
    pub log: Log,
    /// The topics of the partition, with their statistics.
    pub topics: Arc<TopicIndex>,
    /// The Raft group that replicates the log.
    pub group: RaftGroup,
    /// The other brokers.
    pub peers: Arc<Peers>,
    /// Cancelled when the partition accepts no more records.
    pub stop: CancellationToken,
    /// The partition's work queues, and the requests that wait for them.
    pub queues: Arc<PartitionQueues>,
    /// Notified when messages must move to another queue.
    pub move_ready: Notify,
    /// Until when a backup needs the log and the files to stay as they are.
    pinned_until: parking_lot::Mutex<Option<Instant>>,
    moves_paused_until: parking_lot::Mutex<Option<Instant>>,
    /// The counts for other brokers. That for this broker's own clients is locked while they wait for other brokers.
    pub(crate) lag_cache: tokio::sync::Mutex<lag_cache::LagCache>,

    state_machine: Arc<PartitionStateMachine>,
    forward_sessions: Arc<ForwardSessions>,
    applied_state: Arc<AppliedState>,
    mailbox: Mailbox,
    forward_receiver: ForwardReceiver,
    ends: watch::Receiver<EndOffsets>,
}

impl Partition {
    fn new(
        proxy: &PartitionProxy,
        group: RaftGroup,
        state_machine: Arc<PartitionStateMachine>,
    ) -> Self {
        let mailbox = proxy.mailbox.clone();
        let forward_sessions = proxy.forward_sessions.clone();
        Self {
            forward_receiver: ForwardReceiver::new(
                mailbox.clone(),
                group.roles(),
                forward_sessions.clone(),
            ),
            ends: state_machine.watch_ends(),
            queues: state_machine.applied_state.queues.clone(),
            move_ready: Notify::new(),
            pinned_until: Default::default(),
            moves_paused_until: Default::default(),
            lag_cache: Default::default(),
            id: proxy.id,
            log: group.log().clone(),
            topics: state_machine.topics.clone(),
            group,
            peers: proxy.context.peers.clone(),
            stop: proxy.stop.child_token(),
            forward_sessions,
            applied_state: state_machine.applied_state.clone(),
            mailbox,
            state_machine,
        }
    }

    /// Returns what this replica reports about the partition.
    pub fn state(&self) -> PartitionState {
        PartitionState {
            start: self.start().0,
            end: self.end().0,
            bytes: self.bytes(),
            remote_bytes: self.base().remote_bytes(),
            leader: self
                .group
                .role()
                .leader(self.peers.me())
                .map(|broker| broker.0),
            has_client_topics: self.topics.has_client_topics(),
        }
    }

    /// Returns the sequence numbers of all producers in the local replica.
    pub(crate) fn sequences(&self) -> Vec<sequences::ProducerCheckpoint> {
        self.applied_state.sequences.save(Offset(u64::MAX))
    }

    /// Whether the replica is being deleted.
    pub(crate) fn is_detached(&self) -> bool {
        self.applied_state
            .admission
            .streams
            .borrow()
            .is_revoked(self.id, self.peers.me())
    }

    /// Returns the log start offset.
    pub fn start(&self) -> Offset {
        // The log is read first, because the base is extended before the log is purged.
        let log_start = self.log.bounds().start_offset;
        let base = self.base().bounds;
        let start = if log_start.0 > base.end {
            log_start
        } else {
            Offset(base.start)
        };
        let remote_start = Offset(self.state_machine.remote_log.read().start);
        start
            .max(self.deleted_before())
            .max(remote_start)
            .min(self.end())
    }

    /// Returns the offset before which a user has deleted the records.
    pub fn deleted_before(&self) -> Offset {
        self.applied_state
            .admission
            .streams
            .borrow()
            .deleted_before(self.id)
    }

    /// Whether a reader of `pattern` misses a record if it skips from `from` to the log start offset. The result is
    /// exact if the pattern is not written to this partition any more. Otherwise it is always true.
    pub(crate) fn may_have_lost(&self, pattern: &Pattern, from: Offset) -> bool {
        let streams = self.applied_state.admission.streams.borrow().clone();
        streams.may_have_lost(self.id, pattern, || self.topics.has_lost(pattern, from))
    }

    /// Returns the records before the start of the Raft log.
    pub fn base(&self) -> Arc<PartitionBase> {
        self.state_machine.base.read().clone()
    }

    /// Postpones retention and compaction for a while, unless the disk is short of space.
    pub(crate) fn pin(&self) {
        *self.pinned_until.lock() = Some(Instant::now() + PIN_TIMEOUT);
        self.group.mark_sending_files();
    }

    pub(crate) fn unpin(&self) {
        *self.pinned_until.lock() = None;
    }

    /// Whether the leader has deleted objects that this replica still uses. Its next round of retention drops them.
    pub(crate) fn names_deleted_objects(&self) -> bool {
        let remote = self.remote_log();
        let base = self.base();
        let blocks = self.series().tsdb.manifest().blocks;

        let names_deleted_segment = base
            .files
            .iter()
            .map(|file| file.stored)
            .filter(|file| file.object.is_some() && file.end <= remote.start)
            .any(|file| remote.segments.iter().all(|segment| segment.file != file));
        names_deleted_segment
            || blocks
                .iter()
                .any(|block| block.is_remote && Some(block.day()) <= remote.last_deleted_day)
    }

    /// Makes this broker move no message of the partition to another queue for a moment.
    pub(crate) fn pause_moves(&self) {
        *self.moves_paused_until.lock() = Some(Instant::now() + MOVES_PAUSE);
    }

    /// Whether a backup has paused the moves of messages to other queues.
    pub fn are_moves_paused(&self) -> bool {
        self.moves_paused_until
            .lock()
            .is_some_and(|until| Instant::now() < until)
    }

    /// Returns a number that rises whenever this replica applies messages that have moved from another queue.
    pub fn received_moves(&self) -> u64 {
        self.applied_state.received_moves.load(Ordering::Acquire)
    }

    /// Whether a backup needs the log and the files to stay as they are.
    pub fn is_pinned(&self) -> bool {
        self.pinned_until
            .lock()
            .is_some_and(|until| Instant::now() < until)
    }

    /// Returns the list of the partition's objects in the object store.
    pub fn remote_log(&self) -> Arc<RemoteLog> {
        self.state_machine.remote_log.read().clone()
    }

    /// Commits a change of the remote log, if this broker still leads in `term`.
    ///
    /// # Errors
    /// When it is not certain that the change is committed.
    #[boxed]
    pub async fn change_remote_log(&self, change: RemoteLogChange, term: Term) -> io::Result<()> {
        let command = Proposal::command(PartitionCommand::Remote(change).encode(), 0);
        let committed = async {
            let proposed = self.group.propose(command, term).await?;
            self.group.committed(proposed).await
        };
        tokio::time::timeout(PRODUCE_TIMEOUT, committed)
            .await?
            .map_err(io::Error::other)?;
        Ok(())
    }

    /// Returns the series store of this replica.
    pub fn series(&self) -> &series::PartitionSeries {
        &self.state_machine.series
    }

    /// Returns the directory of the partition's base.
    pub fn base_dir(&self) -> &BaseDir {
        &self.state_machine.dir
    }

    /// Replaces the base, and subtracts the records that are gone from the topic counts. `purging` is the entry up to
    /// which the new base replaces the log, if it reaches further than the old one.
    pub fn replace_base(
        &self,
        base: PartitionBase,
        dropped: &TopicCounts,
        purging: Option<RaftIndex>,
    ) {
        self.state_machine
            .replace_base(base, dropped, self.start(), purging);
    }

    /// Returns the disk space that the local replica takes, in bytes.
    pub fn bytes(&self) -> u64 {
        self.log.bounds().bytes + self.base().bytes()
    }

    /// Sets how many more bytes the partition accepts in any case while this broker leads it.
    pub fn set_quota(&self, bytes: u64) {
        self.applied_state.admission.set_quota(bytes);
    }

    /// Sets how many bytes of tombstones the partition accepts when it refuses other records.
    pub fn set_tombstone_quota(&self, bytes: u64) {
        self.applied_state.admission.set_tombstone_quota(bytes);
    }

    /// Whether the partition would refuse records for lack of space if this broker led it.
    pub fn is_over_quota(&self) -> bool {
        self.applied_state.admission.is_over_quota()
    }

    /// Whether the indexes of the log cover all records from `from` on. Otherwise a search would silently skip records
    /// that are deleted or in the base. Check this after the search, because a purge may overtake it.
    #[inline]
    pub fn is_indexed(&self, from: Offset) -> bool {
        from >= self.start() && from >= self.base().end()
    }

    /// Returns the offset at which the partition ends for readers: the last stable offset.
    #[inline]
    pub fn end(&self) -> Offset {
        self.ends.borrow().last_stable
    }

    /// Returns the offset after the last replicated record. It lies beyond [`Self::end`] while a transaction is open.
    pub fn high_watermark(&self) -> Offset {
        self.ends.borrow().high_watermark
    }

    /// Waits until [`Self::end`] has reached an offset.
    pub async fn wait_for_offset(&self, end: Offset) {
        // The sender lives as long as the partition's group.
        let _ = self
            .ends
            .clone()
            .wait_for(|current| current.last_stable >= end)
            .await;
    }

    /// Waits until the high watermark has reached an offset.
    pub async fn wait_for_high_watermark(&self, end: Offset) {
        let _ = self
            .ends
            .clone()
            .wait_for(|current| current.high_watermark >= end)
            .await;
    }

    /// Returns the open and aborted transactions.
    pub fn transactions(&self) -> &PartitionTransactions {
        &self.applied_state.transactions
    }

    /// Whether the partition belongs to a stream of one topic. No other partition has transactions.
    pub(crate) fn has_single_topic(&self) -> bool {
        let streams = self.applied_state.admission.streams.borrow();
        streams
            .for_partition(self.id)
            .is_some_and(|stream| stream.single_topic().is_some())
    }

    /// Returns the current time in microseconds since the Unix epoch. It comes from the clock that is used for
    /// the timestamps of records.
    #[inline]
    pub fn now_us(&self) -> u64 {
        self.applied_state.timestamps.now_us()
    }

    /// Returns [`Self::now_us`] in milliseconds.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.now_us() / 1000
    }

    /// Whether [`Self::now_us`] has not jumped for an hour.
    pub fn has_steady_clock(&self) -> bool {
        self.applied_state.timestamps.is_steady()
    }

    /// Returns the milliseconds since the last jump of [`Self::now_us`], or since the start of the broker.
    pub(crate) fn clock_steady_ms(&self) -> u64 {
        self.applied_state.timestamps.check_for_jump() / 1000
    }

    /// Returns the host's clock.
    pub fn clock(&self) -> SharedClock {
        self.applied_state.timestamps.clock()
    }

    /// Returns the index of retained records.
    pub fn retained(&self) -> &RetainedRecords {
        &self.applied_state.retained
    }

    /// Returns the highest sequence number of a producer in the local replica, or 0 if it has stored no record. Returns
    /// `None` if the partition may have evicted the producer.
    pub fn highest_sequence(&self, producer: &str) -> Option<u64> {
        self.applied_state
            .sequences
            .read(|table| table.highest(producer))
    }

    /// Returns whether the local replica has a producer's record with this sequence number.
    #[inline]
    pub fn sequence_status(&self, producer: &str, sequence: u64) -> sequences::SequenceStatus {
        self.applied_state
            .sequences
            .read(|table| table.lookup(producer, sequence))
    }

    /// Returns the Raft group that replicates the log.
    pub fn group(&self) -> &RaftGroup {
        &self.group
    }

    /// Returns which broker leads the partition, and whether it can be written.
    pub fn status(&self) -> GroupHealth {
        self.group.status()
    }

    /// Serves a stream of records that another broker forwards to the leader.
    pub fn serve_forwarded(
        &self,
        from: BrokerId,
        bodies: BoxStream<'static, Bytes>,
        check: ForwardCheck,
    ) -> ResponseStream {
        self.forward_receiver.serve(from, bodies, check)
    }

    /// Returns how often this partition took each write path of a single replica.
    pub fn write_paths(&self) -> WritePathCounts {
        // Only a single replica appends inline.
        let appends = self.log.inline_append_counts();
        WritePathCounts {
            mailbox_inline: self.mailbox.inline_batches(),
            log_inline: appends.hits,
            log_queued: appends.misses,
        }
    }

    /// Stores records that this broker creates as the leader in `term`, such as state changes of queues. They are never
    /// forwarded to another leader, and they may use a part of the disk's reserve.
    ///
    /// # Errors
    /// When it is not certain that the records are stored.
    pub(crate) async fn append_as_leader(
        &self,
        body: RecordBatch,
        term: Term,
    ) -> Result<(), StoreError> {
        let session = self.forward_sessions.open(self.peers.me(), term);
        let (batch, receiver) = PendingBatch::from_leader(body, session);
        self.append(batch, receiver).await?;
        Ok(())
    }

    /// Writes a fence for this version of the table of streams, after all records that were accepted before. Returns
    /// the offset of the next record.
    ///
    /// # Errors
    /// When this broker does not lead the partition, or it is not certain that the fence is stored.
    #[boxed]
    pub async fn write_fence(&self, version: u64) -> Result<Offset, StoreError> {
        let (batch, receiver) = PendingBatch::command(&PartitionCommand::Fence { version });
        match self.append(batch, receiver).await? {
            AppendResult::Contiguous(offset) => Ok(offset),
            AppendResult::PerRecord(_) => {
                Err(StoreError::Internal("a fence has no records".to_owned()))
            }
        }
    }

    /// Writes a marker, after all records of its transactions that the partition will ever accept.
    ///
    /// # Errors
    /// When this broker does not lead the partition, or it is not certain that the marker is stored.
    pub(crate) async fn write_marker(&self, marker: TransactionMarker) -> Result<(), StoreError> {
        self.transactions().fence(&marker);
        let (batch, receiver) = PendingBatch::command(&PartitionCommand::Marker(marker));
        self.append(batch, receiver).await?;
        Ok(())
    }

    /// Removes retained records on all replicas. Each is given as its topic and the offset at which it was first
    /// stored.
    ///
    /// # Errors
    /// When it is not certain that the command is stored.
    pub(crate) async fn release_retained(
        &self,
        records: Vec<(String, u64)>,
    ) -> Result<(), StoreError> {
        let command = Proposal::command(PartitionCommand::ReleaseRetained(records).encode(), 0);
        let written = self.group.write(command, PRODUCE_TIMEOUT).await;
        written.map_err(|error| StoreError::Unavailable(error.to_string()))
    }

    async fn append(
        &self,
        batch: PendingBatch,
        receiver: ResponseReceiver,
    ) -> Result<AppendResult, StoreError> {
        // At shutdown, the batch is returned. Dropping it ends the wait below.
        let _ = self.mailbox.send_or_append_inline(batch).await;
        match receiver.await {
            Ok(result) => result.map_err(StoreError::from),
            Err(_) => Err(StoreError::Unknown(
                "the broker is shutting down".to_owned(),
            )),
        }
    }
}

#[cfg(test)]
mod tests;
