//! A replicated log of which this broker has the only replica. It needs no votes, no other brokers, and no openraft.
//!
//! ```text
//! propose ──▶ log ──synced──▶ state machine ──▶ result
//! ```
//!
//! This broker by itself is the majority, so an entry that is synced is committed. Entries are applied in the order of
//! the log. If the log syncs an entry at once, the caller that proposed the entry applies it, and all steps run in the
//! caller's thread. If the log syncs the entry later, a task of the group applies it.
//!
//! This is a fast path. In its prototype, the median time until one record was acknowledged without a sync fell from
//! 154 to 84 µs. A test in `tests.rs` checks that the responses are the same as with openraft.
//!
//! The files are the same as those that openraft writes, so this mode and openraft can each open the files that the
//! other has written. Each start of the broker begins a new term. When a second replica is added, this mode ends and
//! openraft starts on the same log (`RaftGroup::ensure_raft`), so the two never write at the same time. A group that
//! loses its other replicas stays with openraft until the broker is restarted.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use aklight_common::{BrokerId, Offset, Term};
use aklight_log::Log;
use openraft::EntryPayload;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify, oneshot, watch};

use crate::codec;
use crate::log_store::LogStore;
use crate::state_machine::StateMachineAdapter;
use crate::types::{
    AppliedEntry, Entry, Membership, Payload, Proposal, ProposeError, Vote, log_id,
};

/// A replicated log of which this broker has the only replica.
pub(crate) struct SingleReplica {
    term: u64,
    log: Log,
    state: StateMachineAdapter,
    /// Locked while an entry is appended. Callers wait for the lock without blocking their threads, because an append
    /// may wait for the disk.
    position: AsyncMutex<AppendPosition>,
    /// The entries that are not applied yet, in the order of the log.
    pending: Mutex<VecDeque<PendingEntry>>,
    /// Held while entries are applied, so that they are applied one after another.
    applying: Mutex<()>,
    first_unsynced_index: AtomicU64,
    /// Wakes the background task that applies synced entries. The task handles the entries that their proposers do not
    /// apply themselves.
    wakeup: Notify,
    /// Why no more entries can be written, or `None` if they can.
    failure_reason: watch::Sender<Option<String>>,
}

/// The position at which the next entry is appended: its index in the Raft log, and the offset of its first record.
struct AppendPosition {
    index: u64,
    offset: Offset,
    /// Whether no more entries are accepted.
    is_closed: bool,
}

struct PendingEntry {
    entry: Entry,
    reply: oneshot::Sender<AppliedEntry>,
}

/// When this guard is dropped, it reports whether an entry was written. The log drops the guard after it has written
/// the entry, or earlier if the log fails or is closed.
struct AppendGuard {
    replica: Arc<SingleReplica>,
    index: u64,
    /// Whether the caller that proposed the entry will check for the result itself. If so, the task that
    /// applies entries need not be woken.
    is_inline: Arc<AtomicBool>,
    result: Option<io::Result<()>>,
}

impl AppendGuard {
    fn complete(mut self, result: io::Result<()>) {
        self.result = Some(result);
    }
}

impl Drop for AppendGuard {
    fn drop(&mut self) {
        match &self.result {
            Some(Ok(())) => {
                self.replica
                    .first_unsynced_index
                    .fetch_max(self.index + 1, Ordering::SeqCst);
            }
            Some(Err(error)) => self.replica.fail(error),
            None => self
                .replica
                .fail(&"the log failed or was closed before the entry was written"),
        }
        if !self.is_inline.load(Ordering::SeqCst) {
            self.replica.wakeup.notify_one();
        }
    }
}

impl SingleReplica {
    /// Makes this broker the leader of a Raft group and applies all entries of the log. This requires that the
    /// checkpoint and all later entries name this broker as the only member. Returns `None` if they name another
    /// broker, or no member at all.
    pub(crate) async fn start(
        me: BrokerId,
        log: &Log,
        state: &StateMachineAdapter,
        store: &mut LogStore,
    ) -> io::Result<Option<Arc<Self>>> {
        if !is_sole_member(me, state, store).await? {
            return Ok(None);
        }

        let last = log.bounds().last;
        let voted_term = store
            .read_vote()
            .await?
            .map_or(0, |vote| vote.leader_id.term);
        let term = voted_term.max(last.map_or(0, |(term, _)| term.0)) + 1;

        // The broker's vote for itself must be on disk before the first entry of the new term is written.
        store.save_vote(&Vote::new_committed(term, me.0)).await?;

        let end = last.map_or(0, |(_, index)| index.0 + 1);
        let mut next = first_unapplied(state);
        while next < end {
            let entries = store.limited_get_log_entries(next, end).await?;
            let Some(last) = entries.last() else { break };
            next = last.log_id.index + 1;
            for entry in entries {
                state.apply_one(entry)?;
            }
        }

        let position = AppendPosition {
            index: end,
            offset: log.bounds().end_offset,
            is_closed: false,
        };
        // If the last entries of the log are corrupt, report their records as lost here. Normally the next readable
        // entry reveals such a loss, but no entry follows them.
        state.skip_lost(position.offset);

        let this = Arc::new(Self {
            term,
            log: log.clone(),
            state: state.clone(),
            position: AsyncMutex::new(position),
            pending: Mutex::default(),
            applying: Mutex::default(),
            first_unsynced_index: AtomicU64::new(end),
            wakeup: Notify::new(),
            failure_reason: watch::channel(None).0,
        });
        tokio::spawn(this.clone().run_apply_task(this.failure_reason.subscribe()));
        Ok(Some(this))
    }

    /// Returns the term in which this broker leads.
    pub(crate) const fn term(&self) -> Term {
        Term(self.term)
    }

    /// Returns why no more entries can be written, or `None` if they can.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure_reason.borrow().clone()
    }

    /// Appends an entry after all entries that were proposed before it. Returns the channel for the response. If the
    /// log wrote the entry immediately, the response is already there. If the log has failed, no response comes.
    pub(crate) async fn propose(
        self: &Arc<Self>,
        proposal: Proposal,
    ) -> Result<oneshot::Receiver<AppliedEntry>, ProposeError> {
        let mut position = self.position.lock().await;
        if position.is_closed {
            return Err(ProposeError::NoLeader);
        }

        let index = position.index;
        let records = proposal.body.records;
        // The proposal carries the offset of its first record (`base_offset`), so that the offset need not be looked up
        // in the log when the entry is applied.
        let proposal = Proposal {
            base_offset: Some(position.offset),
            ..proposal
        };
        let entry = Entry {
            log_id: log_id(self.term, index),
            payload: Payload::Normal(proposal),
        };
        let stopped = |error: io::Error| ProposeError::Stopped(error.to_string());
        let batch = codec::entry_to_batch(entry.clone()).map_err(stopped)?;
        let (reply, receiver) = oneshot::channel();
        self.pending.lock().push_back(PendingEntry { entry, reply });

        let is_inline = Arc::new(AtomicBool::new(true));
        let guard = AppendGuard {
            replica: self.clone(),
            index,
            is_inline: is_inline.clone(),
            result: None,
        };
        let on_flushed = Box::new(move |result| guard.complete(result));
        if self.log.append_inline(vec![batch], on_flushed).is_err() {
            // The entry was not appended, and will not be.
            self.pending.lock().pop_back();
            return Err(ProposeError::NoLeader);
        }

        position.index += 1;
        position.offset = Offset(position.offset.0 + u64::from(records));
        drop(position);

        // If the entry is already synced, apply it here. Otherwise a background task applies it later. Setting
        // `is_inline` to false makes the callback wake that task when the sync ends.
        is_inline.store(false, Ordering::SeqCst);
        if self.first_unsynced_index.load(Ordering::SeqCst) > index {
            self.apply();
        }
        Ok(receiver)
    }

    fn fail(&self, error: &dyn std::fmt::Display) {
        tracing::error!(%error, "a log accepts no more writes until the broker is restarted");
        self.failure_reason
            .send_if_modified(|reason| reason.replace(error.to_string()).is_none());
    }

    /// Applies the entries that the log has synced to disk.
    fn apply(&self) {
        if self.apply_synced() {
            // Save how far the log is committed, as a hint for programs that read the directory without opening the
            // log. This call may wait for the disk, so no lock is held.
            self.log
                .save_committed(codec::encode_log_id(self.state.applied().as_ref()));
            self.state.maybe_checkpoint();
        }
    }

    /// Applies the waiting entries that are synced to disk. Returns true if at least one was applied and none failed.
    fn apply_synced(&self) -> bool {
        let _guard = self.applying.lock();
        let mut has_applied = false;
        // Once an entry has failed to apply, no later entry may be applied.
        while self.failure_reason.borrow().is_none() {
            let first_unsynced_index = self.first_unsynced_index.load(Ordering::SeqCst);
            let is_synced =
                |pending: &mut PendingEntry| pending.entry.log_id.index < first_unsynced_index;
            let Some(PendingEntry { entry, reply }) = self.pending.lock().pop_front_if(is_synced)
            else {
                break;
            };
            match self.state.apply_one(entry) {
                // A caller that has stopped waiting needs no response.
                Ok(applied) => drop(reply.send(applied)),
                Err(error) => {
                    self.fail(&error);
                    // The entry may have been partly applied, so `false` is returned to keep the caller from writing
                    // the state to a checkpoint.
                    return false;
                }
            }
            has_applied = true;
        }
        has_applied
    }

    async fn run_apply_task(self: Arc<Self>, mut failure_reason: watch::Receiver<Option<String>>) {
        loop {
            tokio::select! {
                () = self.wakeup.notified() => self.apply(),
                _ = failure_reason.changed() => break,
            }
            if self.position.lock().await.is_closed && self.pending.lock().is_empty() {
                return;
            }
        }

        // After a failure, the entries in `pending` will never be applied. Dropping them wakes the callers that wait
        // for them.
        self.position.lock().await.is_closed = true;
        self.pending.lock().clear();
    }

    /// Accepts no more entries, and waits until all accepted ones are applied.
    pub(crate) async fn close(&self) -> io::Result<()> {
        let end = {
            let mut position = self.position.lock().await;
            position.is_closed = true;
            position.index
        };
        let mut applied = self.state.subscribe_applied();
        let mut failure_reason = self.failure_reason.subscribe();
        tokio::select! {
            biased;
            _ = applied.wait_for(|id| id.map_or(0, |id| id.index + 1) >= end) => {}
            Ok(reason) = failure_reason.wait_for(Option::is_some) => {
                return Err(io::Error::other(reason.clone().unwrap_or_default()));
            }
        }
        self.wakeup.notify_one();
        Ok(())
    }
}

fn first_unapplied(state: &StateMachineAdapter) -> u64 {
    state.applied().map_or(0, |id| id.index + 1)
}

/// Whether this broker is the group's only member, according to the checkpoint and to all later log entries.
/// A membership change counts even if it was unfinished when the broker stopped, because another broker may
/// already know of it.
async fn is_sole_member(
    me: BrokerId,
    state: &StateMachineAdapter,
    store: &mut LogStore,
) -> io::Result<bool> {
    let is_only_me = |membership: &Membership| membership.nodes().map(|(id, _)| *id).eq([me.0]);
    let (_, stored) =
        openraft::storage::RaftStateMachine::applied_state(&mut state.clone()).await?;
    let mut is_known = stored.membership().nodes().next().is_some();
    if is_known && !is_only_me(stored.membership()) {
        return Ok(false);
    }

    let mut next = first_unapplied(state);
    loop {
        let entries = store.limited_get_log_entries(next, u64::MAX).await?;
        let Some(last) = entries.last() else {
            return Ok(is_known);
        };
        next = last.log_id.index + 1;

        for entry in &entries {
            if let EntryPayload::Membership(membership) = &entry.payload {
                if !is_only_me(membership) {
                    return Ok(false);
                }
                is_known = true;
            }
        }
    }
}
