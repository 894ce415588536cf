//! Implements openraft's log storage on the segmented log (crate `aklight-log`).
//!
//! openraft appends, truncates, purges and saves votes through this file. The log's writer executes all
//! four in the order in which they were requested, because Raft's safety depends on that order. An append returns at
//! once, unless a follower's disk is fast, and its entries can be read from memory; its callback runs after the fsync.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use aklight_common::{BrokerId, RaftIndex, Term};
use aklight_log::{Log, ReadError};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{BasicNode, OptionalSend};
use tokio::sync::oneshot;

use crate::codec;
use crate::state_machine::StateMachineAdapter;
use crate::term_validator::TermValidator;
use crate::transport::Peer;
use crate::types::{Entry, LogId, Membership, Payload, RaftTypes, Vote, log_id};

/// The maximum size in bytes of the entries that one read for replication returns. A follower gets the remaining
/// entries with the next messages. This is a quarter of gRPC's usual limit of 4 MiB a message.
const READ_BYTES_MAX: usize = 1 << 20;

/// The log of one Raft group, in the form that openraft needs.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Log,
    state: StateMachineAdapter,
    terms: Arc<TermValidator>,
    /// See [`crate::GroupConfig::is_only_replica`].
    is_only_replica: bool,
    me: BrokerId,
    /// Whether the last saved vote is for another broker.
    is_follower: bool,
}

impl LogStore {
    pub(crate) fn new(
        me: BrokerId,
        log: Log,
        state: StateMachineAdapter,
        terms: Arc<TermValidator>,
        is_only_replica: bool,
    ) -> Self {
        let vote = log
            .read_vote()
            .and_then(|bytes| codec::decode_vote(&bytes).ok());
        let is_follower = vote.is_some_and(|vote| vote.leader_id.voted_for != me.0);
        Self {
            log,
            state,
            terms,
            is_only_replica,
            me,
            is_follower,
        }
    }

    /// Whether no other broker has a replica. Checking the membership is not enough, because a broker that starts
    /// without a checkpoint reads entries before it has applied any membership.
    fn is_single_replica(&self) -> bool {
        self.state.has_no_known_peers() && self.is_only_replica
    }

    /// Finishes a snapshot installation that a crash interrupted, by purging the log up to the snapshot. openraft does
    /// this itself, except in one case: the log ends with uncommitted entries whose term is higher than that of the
    /// snapshot's last entry. Without this function, those entries would stay, and no entry could be appended after
    /// them.
    pub(crate) async fn finish_install(&mut self) -> io::Result<()> {
        match self.state.applied_past_log_end() {
            Some(applied) => self.purge(applied.log_id).await,
            None => Ok(()),
        }
    }

    /// Writes the first entry of a group if the log is empty. This entry holds the initial membership. Returns whether
    /// the entry was written.
    ///
    /// Every member writes an identical entry, as if it had received the entry from the others. The entry's
    /// term is lower than that of any election. So writing it is safe even if votes were already cast, and no
    /// particular broker has to be running to create the group.
    pub(crate) async fn bootstrap(&self, members: Vec<Peer>) -> io::Result<bool> {
        let bounds = self.log.bounds();
        if bounds.last.is_some() || bounds.purged.is_some() {
            return Ok(false);
        }

        let node = |peer: Peer| (peer.id.0, BasicNode { addr: peer.address });
        let nodes: BTreeMap<_, _> = members.into_iter().map(node).collect();
        let voters = vec![nodes.keys().copied().collect()];
        let membership = Membership::new(voters, nodes).map_err(io::Error::other)?;
        let first = Entry {
            log_id: log_id(0, 0),
            payload: Payload::Membership(membership),
        };
        let (done, finished) = completion();
        let batches = vec![codec::entry_to_batch(first)?];
        self.log.append(batches, done).map_err(io::Error::other)?;
        finished.await?;
        Ok(true)
    }

    fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        match self
            .log
            .read_indexes(RaftIndex(from), RaftIndex(to), bytes_max)
        {
            Ok(batches) => batches.into_iter().map(codec::batch_to_entry).collect(),
            Err(ReadError::Corrupt { resume_index, .. }) if self.is_single_replica() => {
                self.blank_entries(from, resume_index.0.min(to))
            }
            // A broker in a cluster does not skip corrupt entries, because the other brokers have replicas of them. It
            // returns the error, and repairs its log from those replicas at its next start.
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Returns blank entries for a corrupt part of the log, so that a broker without peers can skip that part. The
    /// state machine learns from the next readable entry which offsets are lost. A broker in a cluster fetches the real
    /// entries from its peers instead.
    fn blank_entries(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let term = self.term_before(from)?;
        Ok((from..to)
            .map(|index| Entry {
                log_id: log_id(term, index),
                payload: Payload::Blank,
            })
            .collect())
    }

    /// Returns the term of the entry before `index`. If the entry at `index` is unreadable, this is a lower bound for
    /// its term, because terms never decrease.
    fn term_before(&self, index: u64) -> io::Result<u64> {
        let bounds = self.log.bounds();
        match (index.checked_sub(1), bounds.purged) {
            (Some(before), Some((term, purged))) if before <= purged.0 => Ok(term.0),
            (Some(before), _) => {
                let entries = self.read(before, index, 1)?;
                Ok(entries
                    .first()
                    .map_or(0, |entry| entry.log_id.leader_id.term))
            }
            (None, _) => Ok(0),
        }
    }

    /// Returns the part of a range of entries that the log holds.
    fn clamp(&self, range: &impl RangeBounds<u64>) -> Range<u64> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(to) => *to,
            Bound::Unbounded => u64::MAX,
        };
        let bounds = self.log.bounds();
        let end = bounds.last.map_or(0, |(_, index)| index.0 + 1);
        from.max(bounds.first.0)..to.min(end)
    }
}

impl RaftLogReader<RaftTypes> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let stored = self.clamp(&range);
        let mut from = stored.start;
        let mut entries = Vec::new();
        while from < stored.end {
            let read = self.read(from, stored.end, READ_BYTES_MAX)?;
            let Some(last) = read.last() else { break };
            from = last.log_id.index + 1;
            entries.extend(read);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let Some(bytes) = self.log.read_vote() else {
            return Ok(None);
        };
        let last = self.get_log_state().await?.last_log_id;
        let last_log_term = last.map_or(0, |id| id.leader_id.term);
        let stored = codec::decode_vote(&bytes)?;
        Ok(Some(self.terms.sanitize_stored(stored, last_log_term)))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let stored = self.clamp(&(start..end));
        if stored.is_empty() {
            return Ok(Vec::new());
        }
        self.read(stored.start, stored.end, READ_BYTES_MAX)
    }
}

impl RaftLogStorage<RaftTypes> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<RaftTypes>> {
        let bounds = self.log.bounds();
        let id = |(term, index): (Term, RaftIndex)| log_id(term.0, index.0);
        let purged = bounds.purged.map(id);
        let last = bounds.last.map(id).max(purged);
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.terms.observe(vote);
        self.is_follower = vote.leader_id.voted_for != self.me.0;
        let (done, finished) = completion();
        self.log.save_vote(codec::encode_vote(vote), done);
        finished.await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log
            .save_committed(codec::encode_log_id(committed.as_ref()));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let committed = match self.log.read_committed() {
            Some(bytes) => codec::decode_log_id(&bytes)?,
            None => None,
        };
        // The stored commit index is only a hint. It is written without a sync, so after a power loss it may be ahead
        // of the log.
        let last = self.get_log_state().await?.last_log_id;
        Ok(committed.min(last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<RaftTypes>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let batches = entries
            .into_iter()
            .map(codec::entry_to_batch)
            .collect::<io::Result<Vec<_>>>()?;
        let on_flushed: aklight_log::DoneCallback =
            Box::new(move |result| callback.io_completed(result));
        // A leader sends the entries only after this call, so it must not wait for its disk here.
        let appended = if self.is_follower {
            self.log.append_inline(batches, on_flushed)
        } else {
            self.log.append(batches, on_flushed)
        };
        appended.map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let (done, finished) = completion();
        self.log
            .truncate_after(last.map(|id| RaftIndex(id.index)), done);
        finished.await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let (done, finished) = completion();
        // The purge may go past the end of the log. The log then needs the offset of its next record (`end_offset`).
        // The installed snapshot provides that offset (`snapshot_end`). Without a snapshot, the log keeps its current
        // end offset.
        let bounds = self.log.bounds();
        let is_past_end = bounds.last.is_none_or(|(_, last)| last.0 < upto.index);
        let snapshot_end = self.state.end_of(upto);
        let end_offset = snapshot_end.or_else(|| is_past_end.then_some(bounds.end_offset));
        let term = Term(upto.leader_id.term);
        let upto = RaftIndex(upto.index);
        self.log.purge_to(term, upto, end_offset, done);
        finished.await
    }
}

/// Decodes the commit index from the bytes that a log has saved. This function is for programs that read a data
/// directory without opening the log.
#[must_use]
pub fn committed_index(stored: &[u8]) -> Option<RaftIndex> {
    codec::decode_log_id(stored)
        .ok()
        .flatten()
        .map(|id| RaftIndex(id.index))
}

/// Returns how many entries of a log are known to be committed. It is meant for a log whose Raft group is not running.
#[must_use]
pub fn committed_hint(log: &Log) -> u64 {
    let stored = log
        .read_committed()
        .and_then(|bytes| committed_index(&bytes));
    let end = log.bounds().last.map_or(0, |(_, index)| index.0 + 1);
    stored.map_or(0, |index| (index.0 + 1).min(end))
}

/// Returns a callback for the log's writer, and a future for the result that the writer passes to it.
fn completion() -> (
    aklight_log::DoneCallback,
    impl Future<Output = io::Result<()>>,
) {
    let (sender, receiver) = oneshot::channel::<io::Result<()>>();
    // Sending fails only if the waiting task was cancelled. Then no task needs the result.
    let on_flushed: aklight_log::DoneCallback = Box::new(move |result| drop(sender.send(result)));
    (on_flushed, async move {
        receiver
            .await
            .map_err(|_| io::Error::other("the log was closed"))?
    })
}
