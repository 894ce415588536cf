//! A replicated log of which this broker has the only copy. It needs no votes, no other brokers, and no openraft (the
//! Raft library).
//!
//! ```text
//! propose ──▶ log ──synced──▶ machine ──▶ answer
//! ```
//!
//! This broker alone is the majority, so an entry that is synced is committed. Entries are applied in the order of the
//! log. If the log syncs an entry at once, the caller that proposed the entry applies it, and all steps run in the
//! caller's thread. If the log syncs the entry later, a task of the group applies it.
//!
//! This is a shortcut for speed. In its prototype, the median time until one record was acknowledged without a sync
//! fell from 154 to 84 µs. A test in `tests.rs` checks that the answers are the same as with openraft.
//!
//! The files are the same as those that openraft writes, so this mode and openraft can each open the files that the
//! other has written. Each start of the broker begins a new term. When a second copy is added, this mode ends and
//! openraft starts on the same log ([`Group::open_to_others`](super::Group)), so the two never write at the same time.
//! A group that loses its other copies stays with openraft until the broker is restarted.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use aklight_common::{BrokerId, Offset, Term};
use aklight_log::Log;
use openraft::EntryPayload;
use openraft::impls::leader_id_std::LeaderId;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use openraft::vote::RaftVote as _;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify, oneshot, watch};

use super::codec;
use super::log_store::LogStore;
use super::state_machine::StateMachine;
use super::types::{Applied, Entry, Membership, Payload, Proposal, ProposeError, Vote, log_id};

/// A replicated log of which this broker has the only copy.
pub(super) struct Alone {
    term: u64,
    log: Log,
    state: StateMachine,
    /// Locked while an entry is appended. Callers wait for the lock without blocking their threads, because an append
    /// may wait for the disk.
    order: AsyncMutex<Order>,
    /// The entries that are not applied yet, in the order of the log.
    waiting: Mutex<VecDeque<Waiting>>,
    /// Held while entries are applied, so that they are applied one after another.
    applying: Mutex<()>,
    /// The index of the first entry that is not synced to disk yet.
    synced: AtomicU64,
    /// Wakes the background task that applies synced entries. The task handles the entries that their proposers do not
    /// apply themselves.
    woken: Notify,
    /// Why no more entries can be written, or `None` if they can.
    failed: watch::Sender<Option<String>>,
}

/// The position at which the next entry is appended: its index in the Raft log, and the offset of its first record.
struct Order {
    index: u64,
    offset: Offset,
    /// Whether no more entries are accepted.
    is_closed: bool,
}

struct Waiting {
    entry: Entry,
    answer: oneshot::Sender<Applied>,
}

/// When this guard is dropped, it reports whether an entry was written. The log drops the guard after it has written
/// the entry, or earlier if the log fails or is closed.
struct Written {
    to: Arc<Alone>,
    index: u64,
    /// Whether the caller that proposed the entry will check for the result itself. If so, the task that
    /// applies entries need not be woken.
    is_here: Arc<AtomicBool>,
    told: Option<io::Result<()>>,
}

impl Written {
    fn tell(mut self, result: io::Result<()>) {
        self.told = Some(result);
    }
}

impl Drop for Written {
    fn drop(&mut self) {
        match &self.told {
            Some(Ok(())) => drop(self.to.synced.fetch_max(self.index + 1, Ordering::SeqCst)),
            Some(Err(error)) => self.to.fail(error),
            None => self.to.fail(&"the log has failed or was closed before"),
        }
        if !self.is_here.load(Ordering::SeqCst) {
            self.to.woken.notify_one();
        }
    }
}

impl Alone {
    /// Makes this broker the leader of a Raft group and applies all entries of the log. This requires that the
    /// checkpoint and all later entries name this broker as the only member. Returns `None` if they name another
    /// broker, or no member at all.
    pub(super) async fn start(
        me: BrokerId,
        log: &Log,
        state: &StateMachine,
        store: &mut LogStore,
    ) -> io::Result<Option<Arc<Self>>> {
        if !is_alone(me, state, store).await? {
            return Ok(None);
        }
        let last = log.bounds().last;
        let voted = store.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
        let term = voted.max(last.map_or(0, |(term, _)| term.0)) + 1;
        // The broker's vote for itself must be on disk before the first entry of the new term is written.
        store.save_vote(&Vote::from_leader_id(LeaderId { term, voted_for: me.0 }, true)).await?;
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
        let order = Order { index: end, offset: log.bounds().end_offset, is_closed: false };
        // If the last entries of the log are damaged, report their records as lost here. Normally the next readable
        // entry reveals such a loss, but no entry follows them.
        state.lose_up_to(order.offset);
        let this = Arc::new(Self {
            term,
            log: log.clone(),
            state: state.clone(),
            order: AsyncMutex::new(order),
            waiting: Mutex::default(),
            applying: Mutex::default(),
            synced: AtomicU64::new(end),
            woken: Notify::new(),
            failed: watch::channel(None).0,
        });
        tokio::spawn(this.clone().apply_later(this.failed.subscribe()));
        Ok(Some(this))
    }

    /// Returns the term in which this broker leads.
    pub(super) const fn term(&self) -> Term {
        Term(self.term)
    }

    /// Returns why no more entries can be written, or `None` if they can.
    pub(super) fn failure(&self) -> Option<String> {
        self.failed.borrow().clone()
    }

    /// Appends an entry after all entries that were proposed before it. Returns the channel for the answer. If
    /// the log wrote the entry immediately, the answer is already there. If the log has failed, no answer comes.
    pub(super) async fn propose(
        self: &Arc<Self>,
        proposal: Proposal,
    ) -> Result<oneshot::Receiver<Applied>, ProposeError> {
        let mut order = self.order.lock().await;
        if order.is_closed {
            return Err(ProposeError::NoLeader);
        }
        let (index, records) = (order.index, proposal.body.records);
        // The proposal carries the offset of its first record (`base_offset`), so that the offset need not be looked up
        // in the log when the entry is applied.
        let proposal = Proposal { base_offset: Some(order.offset), ..proposal };
        let entry = Entry { log_id: log_id(self.term, index), payload: Payload::Normal(proposal) };
        let stopped = |error: &dyn std::fmt::Display| ProposeError::Stopped(error.to_string());
        let batch = codec::batch_of(entry.clone()).map_err(|error| stopped(&error))?;
        let (answer, told) = oneshot::channel();
        self.waiting.lock().push_back(Waiting { entry, answer });
        let is_here = Arc::new(AtomicBool::new(true));
        let written = Written { to: self.clone(), index, is_here: is_here.clone(), told: None };
        let done = Box::new(move |result| written.tell(result));
        if self.log.append_here(vec![batch], done).is_err() {
            // The entry was not appended, and will not be.
            self.waiting.lock().pop_back();
            return Err(ProposeError::NoLeader);
        }
        order.index += 1;
        order.offset = Offset(order.offset.0 + u64::from(records));
        drop(order);
        // If the entry is already synced, apply it here. Otherwise a background task applies it later. Setting
        // `is_here` to false tells the callback `done` to wake that task when the sync ends.
        is_here.store(false, Ordering::SeqCst);
        if self.synced.load(Ordering::SeqCst) > index {
            self.apply();
        }
        Ok(told)
    }

    fn fail(&self, error: &dyn std::fmt::Display) {
        tracing::error!(%error, "a log accepts no more writes until the broker is restarted");
        self.failed.send_if_modified(|failed| failed.replace(error.to_string()).is_none());
    }

    /// Applies the entries that the log has synced to disk.
    fn apply(&self) {
        if self.apply_synced() {
            // Save how far the log is committed, as a hint for programs that read the folder without opening the log.
            // This call may wait for the disk, so no lock is held.
            self.log.save_committed(codec::encode_log_id(self.state.applied().as_ref()));
            self.state.checkpoint_when_due();
        }
    }

    /// Applies the waiting entries that are synced to disk. Returns true if at least one was applied and none failed.
    fn apply_synced(&self) -> bool {
        let _turn = self.applying.lock();
        let mut has_applied = false;
        // Once an entry has failed to apply, no later entry may be applied.
        while self.failed.borrow().is_none() {
            let synced = self.synced.load(Ordering::SeqCst);
            let is_due = |waiting: &mut Waiting| waiting.entry.log_id.index < synced;
            let Some(Waiting { entry, answer }) = self.waiting.lock().pop_front_if(is_due) else {
                break;
            };
            match self.state.apply_one(entry) {
                // A caller that has stopped waiting needs no answer.
                Ok(told) => drop(answer.send(told)),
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

    async fn apply_later(self: Arc<Self>, mut failed: watch::Receiver<Option<String>>) {
        loop {
            tokio::select! {
                () = self.woken.notified() => self.apply(),
                _ = failed.changed() => break,
            }
            if self.order.lock().await.is_closed && self.waiting.lock().is_empty() {
                return;
            }
        }
        // After a failure, the entries in `waiting` will never be applied. Dropping them wakes the callers that wait
        // for them.
        self.order.lock().await.is_closed = true;
        self.waiting.lock().clear();
    }

    /// Accepts no more entries, and waits until all accepted ones are applied.
    pub(super) async fn close(&self) -> io::Result<()> {
        let end = {
            let mut order = self.order.lock().await;
            order.is_closed = true;
            order.index
        };
        let (mut applied, mut failed) = (self.state.follow_applied(), self.failed.subscribe());
        tokio::select! {
            biased;
            _ = applied.wait_for(|id| id.map_or(0, |id| id.index + 1) >= end) => {}
            Ok(why) = failed.wait_for(Option::is_some) => {
                return Err(io::Error::other(why.clone().unwrap_or_default()));
            }
        }
        self.woken.notify_one();
        Ok(())
    }
}

fn first_unapplied(state: &StateMachine) -> u64 {
    state.applied().map_or(0, |id| id.index + 1)
}

/// Whether this broker is the group's only member, according to the checkpoint and to all later log entries.
/// A membership change counts even if it was unfinished when the broker stopped, because another broker may
/// already know of it.
async fn is_alone(me: BrokerId, state: &StateMachine, store: &mut LogStore) -> io::Result<bool> {
    let is_mine = |membership: &Membership| membership.nodes().map(|(id, _)| *id).eq([me.0]);
    let (_, stored) =
        openraft::storage::RaftStateMachine::applied_state(&mut state.clone()).await?;
    let mut is_known = stored.membership().nodes().next().is_some();
    if is_known && !is_mine(stored.membership()) {
        return Ok(false);
    }
    let mut next = first_unapplied(state);
    loop {
        let entries = store.limited_get_log_entries(next, u64::MAX).await?;
        let Some(last) = entries.last() else { return Ok(is_known) };
        next = last.log_id.index + 1;
        for entry in &entries {
            if let EntryPayload::Membership(membership) = &entry.payload {
                if !is_mine(membership) {
                    return Ok(false);
                }
                is_known = true;
            }
        }
    }
}
