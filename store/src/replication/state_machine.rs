//! Applies the committed entries of a Raft group to its state machine, in order and once.
//!
//! For its [`Machine`], the group stores the last applied entry, the membership, and the offset of the next record.
//! These three and the machine's own state are written to disk together, as a checkpoint: after every
//! [`CHECKPOINT_BYTES`] of applied entries, before a purge, and at shutdown. After a start the machine receives the
//! checkpoint and then the entries that follow it in the log.
//!
//! ```text
//! purged ≤ checkpoint ≤ applied ≤ committed ≤ the log's end
//! ```
//!
//! openraft uses a snapshot for two purposes. First, openraft purges the log only up to the entry that the snapshot
//! names. So the snapshot names the last entry that retention may drop ([`StateMachine::allow_purge`]), or the last
//! applied entry if no purge was allowed. Second, the snapshot is sent to another broker that needs entries which are
//! already purged. That broker applies all entries after the named one, so the snapshot must hold the state directly
//! after the named entry, never a later state. Some machines can reconstruct such an earlier state
//! ([`Machine::snapshot`]). For the other machines, the snapshot holds the current state.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{Log, Point};
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::RuntimeFlavor;
use tokio::sync::watch;

use super::codec;
use super::machine::{Committed, Machine};
use super::types::{
    Applied, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, Types, log_id,
};

/// A checkpoint is written each time this many bytes of the log have been applied. After a crash, about this much has
/// to be applied again, which takes some hundredths of a second. A smaller value would cost too much: each checkpoint
/// needs three syncs, and one of them holds up all appends to the log.
const CHECKPOINT_BYTES: usize = 32 << 20;

/// The id of a log entry, and the offset of the next record after that entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct AppliedUpTo {
    pub(super) log_id: LogId,
    end: Offset,
}

/// How far the entries of a Raft group are applied. The data of the state machine is not included.
#[derive(Debug, Clone, Default)]
struct Progress {
    applied: Option<LogId>,
    /// The applied memberships, newest last. A snapshot contains the membership that was valid at the snapshot's last
    /// entry.
    memberships: Vec<StoredMembership>,
    next_offset: Offset,
    /// The last entry that the newest snapshot covers.
    snapshot: Option<AppliedUpTo>,
    purge_allowed: Option<AppliedUpTo>,
    bytes_since_checkpoint: usize,
    /// Whether the state machine failed to apply an entry. The entry may then be partly applied.
    is_torn: bool,
}

impl Progress {
    fn membership(&self) -> StoredMembership {
        self.memberships.last().cloned().unwrap_or_default()
    }

    fn membership_at(&self, log_id: &LogId) -> StoredMembership {
        let held = |stored: &&StoredMembership| stored.log_id().as_ref() <= Some(log_id);
        self.memberships.iter().rev().find(held).cloned().unwrap_or_default()
    }

    /// Removes the Raft memberships that are older than the one in force at `log_id`. No later snapshot needs them.
    fn forget_memberships_before(&mut self, log_id: &LogId) {
        let held = self.membership_at(log_id);
        self.memberships.retain(|stored| stored.log_id() >= held.log_id());
    }
}

#[derive(Serialize, Deserialize)]
struct CheckpointHead {
    applied: Option<(u64, u64)>,
    membership: Vec<u8>,
    /// The memberships (sets of brokers that have copies) that came before the current one, oldest first. Checkpoints
    /// of version 1 do not have this field.
    #[serde(default)]
    earlier: Vec<Vec<u8>>,
    next_offset: u64,
}

/// A Raft group's state machine, in the form that openraft needs. Clones share all data.
#[derive(Clone)]
pub(super) struct StateMachine {
    machine: Arc<dyn Machine>,
    log: Log,
    progress: Arc<Mutex<Progress>>,
    /// The number of brokers that have a copy of the log according to the newest membership, or 0 if no membership is
    /// known. The number is kept outside the field `progress`, so that reading it does not wait while that field is
    /// locked to encode a checkpoint.
    copies: Arc<AtomicUsize>,
    applied: Arc<watch::Sender<Option<LogId>>>,
    checkpointing: Arc<AtomicBool>,
    checkpoint_turn: Arc<Mutex<()>>,
}

impl StateMachine {
    /// Creates the state machine, with the state from the last checkpoint of `log`.
    pub(super) fn open(machine: Arc<dyn Machine>, log: Log) -> io::Result<Self> {
        let this = Self {
            machine,
            log,
            progress: Arc::default(),
            copies: Arc::default(),
            applied: Arc::new(watch::channel(None).0),
            checkpointing: Arc::default(),
            checkpoint_turn: Arc::default(),
        };
        let purged = this.log.bounds().purged;
        match this.log.read_checkpoint().map_err(io::Error::other)? {
            Some((_, bytes)) => this.restore(&bytes)?,
            None if purged.is_some() => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the checkpoint is missing or damaged, and the entries before it were purged",
                ));
            }
            None => this.machine.restore(Offset(0), &[])?,
        }
        // openraft expects a snapshot that covers all purged entries, even after a restart. So it is told that there is
        // a snapshot up to the entry `newest`.
        let newest = match this.is_ahead_of_log() {
            Some(applied) => Some(applied),
            None => purged.map(|(term, index)| AppliedUpTo {
                log_id: log_id(term.0, index.0),
                end: this.log.bounds().start_offset,
            }),
        };
        this.progress.lock().snapshot = newest;
        Ok(this)
    }

    /// Returns the last applied entry if it lies beyond the end of the log. This happens when a snapshot was installed
    /// and the broker crashed before the log was purged up to the snapshot.
    pub(super) fn is_ahead_of_log(&self) -> Option<AppliedUpTo> {
        let progress = self.progress.lock();
        let applied = progress.applied?;
        let last = self.log.bounds().last;
        last.is_none_or(|(_, last)| last.0 < applied.index)
            .then_some(AppliedUpTo { log_id: applied, end: progress.next_offset })
    }

    /// Writes a checkpoint of the current state. Blocks on the disk.
    pub(super) fn write_checkpoint(&self) -> io::Result<()> {
        // Only one checkpoint is written at a time, so that an older state cannot replace a newer one.
        let _turn = self.checkpoint_turn.lock();
        let (index, bytes) = {
            let mut progress = self.progress.lock();
            let Some(applied) = progress.applied else { return Ok(()) };
            progress.bytes_since_checkpoint = 0;
            (RaftIndex(applied.index), self.encode(&progress)?)
        };
        self.log.save_checkpoint(index, bytes)
    }

    /// Allows the next snapshot to cover the entries up to `upto`, so that they can be purged from the log afterwards.
    pub(super) fn allow_purge(&self, upto: LogId, end: Offset) {
        self.progress.lock().purge_allowed = Some(AppliedUpTo { log_id: upto, end });
    }

    pub(super) fn applied(&self) -> Option<LogId> {
        self.progress.lock().applied
    }

    /// Returns a receiver for the id of the last applied entry.
    pub(super) fn follow_applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.subscribe()
    }

    /// Whether this broker has the only known copy of the Raft group's log.
    pub(super) fn is_alone(&self) -> bool {
        self.copies.load(Ordering::Acquire) <= 1
    }

    /// Whether this broker is known to have the only copy of the group's log. This is false on a broker that has just
    /// joined, because it knows of no copies yet.
    pub(super) fn is_only_copy(&self) -> bool {
        self.copies.load(Ordering::Acquire) == 1
    }

    fn see_membership(&self, progress: &Progress) {
        let copies = progress.membership().membership().nodes().count();
        self.copies.store(copies, Ordering::Release);
    }

    /// Returns the offset after the last record of the entry `upto`, but only if `upto` is the last applied entry. That
    /// is the case directly after the installation of a snapshot that ends with `upto`.
    pub(super) fn end_of(&self, upto: LogId) -> Option<Offset> {
        let progress = self.progress.lock();
        (progress.applied == Some(upto)).then_some(progress.next_offset)
    }

    fn encode(&self, progress: &Progress) -> io::Result<Vec<u8>> {
        if progress.is_torn {
            return Err(io::Error::other("the state is not saved: an entry could not be applied"));
        }
        let mut memberships = progress
            .memberships
            .iter()
            .map(codec::encode_stored_membership)
            .collect::<io::Result<Vec<_>>>()?;
        let membership = match memberships.pop() {
            Some(newest) => newest,
            None => codec::encode_stored_membership(&StoredMembership::default())?,
        };
        let head = CheckpointHead {
            applied: progress.applied.as_ref().map(|id| (id.leader_id.term, id.index)),
            membership,
            earlier: memberships,
            next_offset: progress.next_offset.0,
        };
        join(&head, &self.machine.checkpoint()?)
    }

    /// Returns the snapshot that covers everything up to `place`. If the state machine cannot provide its state as of
    /// `place`, the snapshot covers all applied entries instead.
    fn snapshot_at(&self, progress: &Progress, place: AppliedUpTo) -> io::Result<Snapshot> {
        let (meta, bytes) = match (self.machine.snapshot(place.end), progress.applied) {
            (Some(state), _) => {
                let last_membership = progress.membership_at(&place.log_id);
                let head = CheckpointHead {
                    applied: Some((place.log_id.leader_id.term, place.log_id.index)),
                    membership: codec::encode_stored_membership(&last_membership)?,
                    earlier: Vec::new(),
                    next_offset: place.end.0,
                };
                (
                    SnapshotMeta { last_log_id: Some(place.log_id), last_membership },
                    join(&head, &state?)?,
                )
            }
            (None, applied) => {
                let last_membership = progress.membership();
                (SnapshotMeta { last_log_id: applied, last_membership }, self.encode(progress)?)
            }
        };
        Ok(Snapshot { meta, snapshot: bytes.into() })
    }

    fn restore(&self, bytes: &[u8]) -> io::Result<()> {
        let (head, state) = split(bytes)?;
        let next_offset = Offset(head.next_offset);
        let memberships = head
            .earlier
            .iter()
            .chain([&head.membership])
            .map(|bytes| codec::decode_stored_membership(bytes))
            .collect::<io::Result<_>>()?;
        // The lock is held for both changes. Otherwise a checkpoint that is written in between could combine the new
        // state of the state machine with the old position in the log.
        let mut progress = self.progress.lock();
        self.machine.restore(next_offset, state)?;
        progress.applied = head.applied.map(|(term, index)| log_id(term, index));
        progress.memberships = memberships;
        self.see_membership(&progress);
        progress.next_offset = next_offset;
        let applied = progress.applied;
        drop(progress);
        self.applied.send_replace(applied);
        Ok(())
    }

    pub(super) fn apply_one(&self, entry: Entry) -> io::Result<Applied> {
        let mut progress = self.progress.lock();
        let base_offset = self.base_offset(&entry, progress.next_offset)?;
        progress.next_offset = base_offset;
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                let stored = StoredMembership::new(Some(entry.log_id), membership);
                progress.memberships.push(stored);
                self.see_membership(&progress);
            }
            EntryPayload::Normal(proposal) => {
                let applied = self.machine.apply(&Committed {
                    index: RaftIndex(entry.log_id.index),
                    term: Term(entry.log_id.leader_id.term),
                    kind: proposal.kind,
                    base_offset,
                    body: &proposal.body,
                });
                applied.inspect_err(|_| progress.is_torn = true)?;
                progress.next_offset = Offset(base_offset.0 + u64::from(proposal.body.records));
                progress.bytes_since_checkpoint += proposal.body.bytes.len();
            }
        }
        progress.applied = Some(entry.log_id);
        drop(progress);
        self.applied.send_replace(Some(entry.log_id));
        Ok(Applied { base_offset })
    }

    /// Notes that the records between the last applied one and `end` are lost. Does nothing if there are none.
    pub(super) fn lose_up_to(&self, end: Offset) {
        let mut progress = self.progress.lock();
        if end > progress.next_offset {
            progress.next_offset = end;
            self.machine.lose(end);
        }
    }

    /// Returns the offset of an entry's first record. This is normally `expected`, the end offset of the previous
    /// entry. It is higher if damage has destroyed records between the two entries.
    fn base_offset(&self, entry: &Entry, expected: Offset) -> io::Result<Offset> {
        let known = match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.base_offset,
            _ => None,
        };
        match known.or_else(|| self.log.offset_of(RaftIndex(entry.log_id.index))) {
            Some(stored) if stored > expected => {
                self.machine.lose(stored);
                Ok(stored)
            }
            Some(stored) if stored < expected => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "entry {} begins at offset {stored}, and records up to {expected} were committed before it",
                    entry.log_id
                ),
            )),
            _ => Ok(expected),
        }
    }

    /// Writes a checkpoint in the background if one is due. Entries continue to be applied without waiting for it.
    pub(super) fn checkpoint_when_due(&self) {
        let due = self.progress.lock().bytes_since_checkpoint >= CHECKPOINT_BYTES;
        if !due || self.checkpointing.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = self.clone();
        tokio::spawn(async move {
            this.try_checkpoint().await;
            this.checkpointing.store(false, Ordering::Release);
        });
    }

    /// Tries to write a checkpoint. A failure does no harm, because the state can still be rebuilt from the log.
    pub(super) async fn try_checkpoint(&self) {
        let this = self.clone();
        let written = off_the_runtime(move || this.write_checkpoint()).await;
        if let Err(error) = written {
            tracing::warn!(%error, "cannot write a checkpoint: the next start reads more of the log");
        }
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let progress = self.progress.lock();
        Ok((progress.applied, progress.membership()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let applied = self.apply_one(entry)?;
            if let Some(responder) = responder {
                responder.send(applied);
            }
        }
        self.checkpoint_when_due();
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        self.log.hide_before(end_of_snapshot(&snapshot)?.end_offset);
        self.restore(&snapshot)?;
        {
            let mut progress = self.progress.lock();
            let told = (progress.applied, progress.membership());
            if told != (meta.last_log_id, meta.last_membership.clone()) {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "a snapshot does not hold the state at the entry that it names",
                ));
            }
            let end = progress.next_offset;
            progress.snapshot = progress.applied.map(|log_id| AppliedUpTo { log_id, end });
        }
        // The checkpoint must be durable before the log drops the entries that the snapshot covers.
        let this = self.clone();
        off_the_runtime(move || this.write_checkpoint()).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let progress = self.progress.lock();
        let Some(place) = progress.snapshot else { return Ok(None) };
        Ok(Some(self.snapshot_at(&progress, place)?))
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let mut progress = self.progress.lock();
        let now = progress.applied.map(|log_id| AppliedUpTo { log_id, end: progress.next_offset });
        let Some(place) = progress.purge_allowed.take().or(now) else {
            // No entry is applied yet, so the snapshot covers no entries. Such a snapshot does not allow openraft to
            // purge anything.
            let snapshot = self.encode(&progress)?.into();
            return Ok(Snapshot { meta: SnapshotMeta::default(), snapshot });
        };
        let snapshot = self.snapshot_at(&progress, place)?;
        // A snapshot that covers more entries may have been installed in the meantime. Keep that newer snapshot,
        // because the entries that it covers are purged from the log.
        let newest = progress.snapshot.map(|place| place.log_id);
        if let Some(log_id) = snapshot.meta.last_log_id.filter(|id| newest <= Some(*id)) {
            progress.forget_memberships_before(&log_id);
            progress.snapshot = Some(AppliedUpTo { log_id, end: place.end });
        }
        Ok(snapshot)
    }
}

/// Runs work that may wait for the disk, without blocking the runtime's threads. A runtime with a single thread (a
/// simulation) has no other thread for the work and runs it directly.
pub(crate) async fn off_the_runtime<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match tokio::runtime::Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => work(),
        _ => tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?,
    }
}

fn join(head: &CheckpointHead, state: &[u8]) -> io::Result<Vec<u8>> {
    let head = serde_json::to_vec(head)?;
    let length = u32::try_from(head.len()).map_err(io::Error::other)?;
    Ok([&length.to_le_bytes()[..], &head, state].concat())
}

fn split(checkpoint: &[u8]) -> io::Result<(CheckpointHead, &[u8])> {
    let (length, rest) = checkpoint.split_first_chunk::<4>().ok_or_else(nonsense)?;
    let (head, state) =
        rest.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or_else(nonsense)?;
    Ok((serde_json::from_slice(head)?, state))
}

/// Returns the part of a checkpoint that [`Machine::checkpoint`] wrote.
pub(crate) fn state_of_checkpoint(checkpoint: &[u8]) -> io::Result<&[u8]> {
    Ok(split(checkpoint)?.1)
}

fn nonsense() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the checkpoint is damaged")
}

/// Returns the last entry that a snapshot covers.
///
/// # Errors
/// When the bytes are not a snapshot.
pub fn end_of_snapshot(snapshot: &[u8]) -> io::Result<Point> {
    let (head, _) = split(snapshot)?;
    let (term, index) = head.applied.ok_or_else(nonsense)?;
    Ok(Point { term: Term(term), index: RaftIndex(index), end_offset: Offset(head.next_offset) })
}
