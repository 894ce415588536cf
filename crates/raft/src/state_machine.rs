//! Applies the committed entries of a Raft group to its state machine, in order and once.
//!
//! For its [`ReplicatedStateMachine`], the group stores the last applied entry, the membership, and the offset of the
//! next record. These three and the state machine's own state are written to disk together, as a checkpoint: after
//! every [`CHECKPOINT_BYTES`] of applied entries, before a purge, and at shutdown. After a start the state machine
//! receives the checkpoint and then the entries that follow it in the log.
//!
//! ```text
//! purged ≤ checkpoint ≤ applied ≤ committed ≤ the log's end
//! ```
//!
//! openraft uses a snapshot for two purposes. First, openraft purges the log only up to the entry that the snapshot
//! names. So the snapshot names the last entry that retention may drop ([`StateMachineAdapter::allow_purge`]), or the
//! last applied entry if no purge was allowed. Second, the snapshot is sent to another broker that needs entries which
//! are already purged. That broker applies all entries after the named one, so the snapshot must hold the state
//! directly after the named entry, never a later state. Some state machines can reconstruct such an earlier state
//! ([`ReplicatedStateMachine::snapshot`]). For the others, the snapshot holds the current state.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use aklight_common::record::RecordBatch;
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{BatchKind, Log, LogPosition};
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::blocking::spawn_blocking_io;
use crate::codec;
use crate::snapshot_files::{BASE_FILE_SUFFIX, SnapshotFile};
use crate::types::{
    AppliedEntry, Entry, EntryId, LogId, Membership, RaftTypes, Snapshot, SnapshotMeta,
    StoredMembership, log_id,
};

/// A checkpoint is written each time this many bytes of the log have been applied. After a crash, about this much has
/// to be applied again, which takes some hundredths of a second. A smaller value would cost too much: each checkpoint
/// needs three syncs, and one of them blocks all appends to the log.
const CHECKPOINT_BYTES: usize = 32 << 20;

/// A large checkpoint waits until this many times its size has been applied, up to a limit in bytes. That of 1,000
/// hosts has 33 MB, and would otherwise cause ten times the writes of their compressed records.
const CHECKPOINT_SIZE_FACTOR: usize = 32;
const CHECKPOINT_BYTES_MAX: usize = 1 << 30;

/// A committed entry.
#[derive(Debug)]
pub struct CommittedEntry<'a> {
    /// The index of the entry in the Raft log.
    pub index: RaftIndex,
    /// What the entry holds.
    pub kind: BatchKind,
    /// The offset of the entry's first record. For an entry without records, the offset of the next record.
    pub base_offset: Offset,
    /// The entry's content: records for a partition, or a command for the metadata.
    pub body: &'a RecordBatch,
}

/// The state that a group replicates. It receives each committed entry, in order and once.
pub trait ReplicatedStateMachine: Send + Sync + 'static {
    /// Applies an entry. An error stops the Raft group, so return an error only if it is unsafe to continue.
    ///
    /// # Errors
    /// When the entry is invalid, which means that the log is corrupt.
    fn apply(&self, entry: &CommittedEntry<'_>) -> io::Result<()>;

    /// Reports that the records between the last applied record and this offset are corrupt and lost.
    fn skip_lost(&self, upto: Offset);

    /// Reports that the next entry is corrupt and lost. It may have been a command.
    fn skip_lost_entry(&self) {}

    /// Returns the encoded state, as of the last applied entry.
    ///
    /// # Errors
    /// When the state cannot be encoded.
    fn checkpoint(&self) -> io::Result<Vec<u8>>;

    /// Restores the state of a checkpoint that ends at `next_offset`. An empty checkpoint stands for the state before
    /// the first entry.
    ///
    /// # Errors
    /// When the bytes are not a checkpoint of this state machine.
    fn restore(&self, next_offset: Offset, checkpoint: &[u8]) -> io::Result<()>;

    /// Returns the state as it was before the record at offset `start` was applied, in the format that
    /// [`ReplicatedStateMachine::restore`] reads. Returns `None` if this state machine keeps no earlier states.
    fn snapshot(&self, start: Offset) -> Option<io::Result<Vec<u8>>> {
        let _ = start;
        None
    }

    /// Returns the files that the current state consists of, besides its checkpoint.
    fn files(&self) -> Vec<SnapshotFile> {
        Vec::new()
    }

    /// Reports that one of [`ReplicatedStateMachine::files`] is corrupt. Returns whether the state machine's owner
    /// repairs it without a restart.
    fn repairs_file(&self, file: &SnapshotFile) -> bool {
        let _ = file;
        false
    }

    /// Returns the files that must exist before [`ReplicatedStateMachine::restore`] gets this snapshot.
    ///
    /// # Errors
    /// When the bytes are not a snapshot of this state machine.
    fn files_of(&self, snapshot: &[u8]) -> io::Result<Vec<SnapshotFile>> {
        let _ = snapshot;
        Ok(Vec::new())
    }
}

/// The id of a log entry, and the offset of the next record after that entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AppliedPosition {
    pub(crate) log_id: LogId,
    end: Offset,
}

/// How far the entries of a Raft group are applied. The data of the state machine is not included.
#[derive(Debug, Clone, Default)]
struct ApplyProgress {
    applied: Option<LogId>,
    /// The applied memberships, newest last. A snapshot contains the membership that was valid at the snapshot's last
    /// entry.
    memberships: Vec<StoredMembership>,
    next_offset: Offset,
    /// The last entry that the newest snapshot covers.
    snapshot: Option<AppliedPosition>,
    purge_allowed: Option<AppliedPosition>,
    bytes_since_checkpoint: usize,
    /// The size of the last checkpoint that this process has written, in bytes.
    checkpoint_len: usize,
    /// Whether the state machine failed to apply an entry. The entry may then be partly applied.
    is_partly_applied: bool,
}

impl ApplyProgress {
    fn needs_checkpoint(&self) -> bool {
        let interval = self.checkpoint_len.saturating_mul(CHECKPOINT_SIZE_FACTOR);
        self.bytes_since_checkpoint >= interval.clamp(CHECKPOINT_BYTES, CHECKPOINT_BYTES_MAX)
    }

    fn membership(&self) -> StoredMembership {
        self.memberships.last().cloned().unwrap_or_default()
    }

    fn membership_at(&self, log_id: &LogId) -> StoredMembership {
        let effective = |stored: &&StoredMembership| stored.log_id().as_ref() <= Some(log_id);
        self.memberships
            .iter()
            .rev()
            .find(effective)
            .cloned()
            .unwrap_or_default()
    }

    /// Removes the Raft memberships that are older than the one in effect at `log_id`. No later snapshot needs them.
    fn prune_memberships_before(&mut self, log_id: &LogId) {
        let effective = self.membership_at(log_id);
        self.memberships
            .retain(|stored| stored.log_id() >= effective.log_id());
    }
}

#[derive(Serialize, Deserialize)]
struct CheckpointHeader {
    applied: Option<EntryId>,
    membership: Vec<u8>,
    /// The memberships that came before the current one, oldest first.
    earlier: Vec<Vec<u8>>,
    next_offset: u64,
}

/// A Raft group's state machine, in the form that openraft needs. Clones share all data.
#[derive(Clone)]
pub(crate) struct StateMachineAdapter {
    state_machine: Arc<dyn ReplicatedStateMachine>,
    log: Log,
    progress: Arc<Mutex<ApplyProgress>>,
    /// The number of brokers that have a replica of the log according to the newest membership, or 0 if no membership
    /// is known. The number is kept outside the field `progress`, so that reading it does not wait while that field is
    /// locked to encode a checkpoint.
    replica_count: Arc<AtomicUsize>,
    applied: Arc<watch::Sender<Option<LogId>>>,
    checkpointing: Arc<AtomicBool>,
    checkpoint_lock: Arc<Mutex<()>>,
}

impl StateMachineAdapter {
    /// Creates the state machine, with the state from the last checkpoint of `log`.
    pub(crate) fn open(
        state_machine: Arc<dyn ReplicatedStateMachine>,
        log: Log,
    ) -> io::Result<Self> {
        let this = Self {
            state_machine,
            log,
            progress: Arc::default(),
            replica_count: Arc::default(),
            applied: Arc::new(watch::channel(None).0),
            checkpointing: Arc::default(),
            checkpoint_lock: Arc::default(),
        };
        let purged = this.log.bounds().purged;
        match this.log.read_checkpoint().map_err(io::Error::other)? {
            Some((_, bytes)) => this.restore(&bytes)?,
            None if purged.is_some() => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the checkpoint is missing or corrupt, and the entries before it were purged",
                ));
            }
            None => this.state_machine.restore(Offset(0), &[])?,
        }

        // openraft expects a snapshot that covers all purged entries, even after a restart. So a snapshot is reported
        // up to the entry `newest`.
        let end = this.log.bounds().start_offset;
        let purged = purged.map(|(term, index)| AppliedPosition {
            log_id: log_id(term.0, index.0),
            end,
        });
        let newest = this.applied_past_log_end().or(purged);
        this.progress.lock().snapshot = newest;
        Ok(this)
    }

    /// Returns the last applied entry if it lies beyond the end of the log. This happens when a snapshot was installed
    /// and the broker crashed before the log was purged up to the snapshot.
    pub(crate) fn applied_past_log_end(&self) -> Option<AppliedPosition> {
        let progress = self.progress.lock();
        let applied = progress.applied?;
        let last = self.log.bounds().last;
        last.is_none_or(|(_, last)| last.0 < applied.index)
            .then_some(AppliedPosition {
                log_id: applied,
                end: progress.next_offset,
            })
    }

    /// Writes a checkpoint of the current state. Blocks on the disk.
    pub(crate) fn write_checkpoint(&self) -> io::Result<()> {
        // Only one checkpoint is written at a time, so that an older state cannot replace a newer one.
        let _guard = self.checkpoint_lock.lock();
        let (index, bytes) = {
            let mut progress = self.progress.lock();
            let Some(applied) = progress.applied else {
                return Ok(());
            };
            progress.bytes_since_checkpoint = 0;
            let bytes = self.encode(&progress)?;
            progress.checkpoint_len = bytes.len();
            (RaftIndex(applied.index), bytes)
        };
        self.log.save_checkpoint(index, bytes)
    }

    /// Allows the next snapshot to cover the entries up to `upto`, so that they can be purged from the log afterwards.
    pub(crate) fn allow_purge(&self, upto: LogId, end: Offset) {
        self.progress.lock().purge_allowed = Some(AppliedPosition { log_id: upto, end });
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        self.progress.lock().applied
    }

    /// Returns the term and the index of the last applied entry. Does not wait while a checkpoint is encoded.
    pub(crate) fn applied_position(&self) -> Option<EntryId> {
        self.applied.borrow().map(EntryId::from_log_id)
    }

    pub(crate) fn files(&self) -> Vec<SnapshotFile> {
        self.state_machine.files()
    }

    pub(crate) fn repairs_file(&self, file: &SnapshotFile) -> bool {
        self.state_machine.repairs_file(file)
    }

    pub(crate) fn files_of(&self, snapshot: &[u8]) -> io::Result<Vec<SnapshotFile>> {
        self.state_machine.files_of(state_of_checkpoint(snapshot)?)
    }

    /// Returns a receiver for the id of the last applied entry.
    pub(crate) fn subscribe_applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.subscribe()
    }

    /// Whether this broker has the only known replica of the Raft group's log.
    pub(crate) fn has_no_known_peers(&self) -> bool {
        self.replica_count.load(Ordering::Acquire) <= 1
    }

    /// Whether this broker is known to have the only replica of the group's log. This is false on a broker that has
    /// just joined, because it knows of no replicas yet.
    pub(crate) fn is_single_replica(&self) -> bool {
        self.replica_count.load(Ordering::Acquire) == 1
    }

    fn update_replica_count(&self, progress: &ApplyProgress) {
        let replica_count = progress.membership().membership().nodes().count();
        self.replica_count.store(replica_count, Ordering::Release);
    }

    /// Returns the offset after the last record of the entry `upto`, but only if `upto` is the last applied entry. That
    /// is the case directly after the installation of a snapshot that ends with `upto`.
    pub(crate) fn end_of(&self, upto: LogId) -> Option<Offset> {
        let progress = self.progress.lock();
        (progress.applied == Some(upto)).then_some(progress.next_offset)
    }

    fn encode(&self, progress: &ApplyProgress) -> io::Result<Vec<u8>> {
        if progress.is_partly_applied {
            return Err(io::Error::other(
                "the state is not saved: an entry could not be applied",
            ));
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
        let header = CheckpointHeader {
            applied: progress.applied.map(EntryId::from_log_id),
            membership,
            earlier: memberships,
            next_offset: progress.next_offset.0,
        };
        encode_checkpoint(&header, &self.state_machine.checkpoint()?)
    }

    /// Returns the snapshot that precedes the log, if any entry is purged, and the last applied entry. The state in the
    /// snapshot may reach as far as that entry.
    pub(crate) fn backup_snapshot(&self) -> io::Result<(Option<Bytes>, Option<RaftIndex>)> {
        let progress = self.progress.lock();
        let bounds = self.log.bounds();
        let purged = bounds.purged.map(|(term, index)| AppliedPosition {
            log_id: log_id(term.0, index.0),
            end: bounds.start_offset,
        });
        let snapshot = match purged {
            Some(upto) => Some(self.snapshot_at(&progress, upto)?.snapshot),
            None => None,
        };
        Ok((snapshot, progress.applied.map(|id| RaftIndex(id.index))))
    }

    pub(crate) fn backup_checkpoint(&self) -> io::Result<Vec<u8>> {
        self.encode(&self.progress.lock())
    }

    /// Returns the snapshot that covers everything up to `upto`. If the state machine cannot provide its state as of
    /// `upto`, the snapshot covers all applied entries instead.
    fn snapshot_at(&self, progress: &ApplyProgress, upto: AppliedPosition) -> io::Result<Snapshot> {
        let Some(state) = self.state_machine.snapshot(upto.end) else {
            return Ok(Snapshot {
                meta: SnapshotMeta {
                    last_log_id: progress.applied,
                    last_membership: progress.membership(),
                },
                snapshot: self.encode(progress)?.into(),
            });
        };

        let last_membership = progress.membership_at(&upto.log_id);
        let header = CheckpointHeader {
            applied: Some(EntryId::from_log_id(upto.log_id)),
            membership: codec::encode_stored_membership(&last_membership)?,
            earlier: Vec::new(),
            next_offset: upto.end.0,
        };
        Ok(Snapshot {
            meta: SnapshotMeta {
                last_log_id: Some(upto.log_id),
                last_membership,
            },
            snapshot: encode_checkpoint(&header, &state?)?.into(),
        })
    }

    fn restore(&self, bytes: &[u8]) -> io::Result<()> {
        let (header, state) = decode_checkpoint(bytes)?;
        let next_offset = Offset(header.next_offset);
        let memberships = header
            .earlier
            .iter()
            .chain([&header.membership])
            .map(|bytes| codec::decode_stored_membership(bytes))
            .collect::<io::Result<_>>()?;

        // The lock is held for both changes. Otherwise a checkpoint that is written in between could combine the new
        // state of the state machine with the old position in the log.
        let mut progress = self.progress.lock();
        self.state_machine.restore(next_offset, state)?;
        progress.applied = header.applied.map(EntryId::to_log_id);
        progress.memberships = memberships;
        self.update_replica_count(&progress);
        progress.next_offset = next_offset;

        let applied = progress.applied;
        drop(progress);
        self.applied.send_replace(applied);
        Ok(())
    }

    pub(crate) fn apply_one(&self, entry: Entry) -> io::Result<AppliedEntry> {
        let mut progress = self.progress.lock();
        let base_offset = self.base_offset(&entry, progress.next_offset)?;
        progress.next_offset = base_offset;
        match entry.payload {
            EntryPayload::Blank => {
                // A single replica reads a corrupt entry as a blank one. Real ones are rare, one for each term.
                let index = RaftIndex(entry.log_id.index);
                if matches!(
                    self.log.read_indexes(index, index.next(), 1),
                    Err(aklight_log::ReadError::Corrupt { .. })
                ) {
                    self.state_machine.skip_lost_entry();
                }
            }
            EntryPayload::Membership(membership) => {
                let stored = StoredMembership::new(Some(entry.log_id), membership);
                progress.memberships.push(stored);
                self.update_replica_count(&progress);
            }
            EntryPayload::Normal(proposal) => {
                let applied = self.state_machine.apply(&CommittedEntry {
                    index: RaftIndex(entry.log_id.index),
                    kind: proposal.kind,
                    base_offset,
                    body: &proposal.body,
                });
                if let Err(error) = applied {
                    progress.is_partly_applied = true;
                    return Err(error);
                }
                progress.next_offset = Offset(base_offset.0 + u64::from(proposal.body.records));
                progress.bytes_since_checkpoint += proposal.body.bytes.len();
            }
        }

        progress.applied = Some(entry.log_id);
        drop(progress);
        self.applied.send_replace(Some(entry.log_id));
        Ok(AppliedEntry { base_offset })
    }

    /// Records that the records between the last applied one and `end` are lost. Does nothing if there are none.
    pub(crate) fn skip_lost(&self, end: Offset) {
        let mut progress = self.progress.lock();
        if end > progress.next_offset {
            progress.next_offset = end;
            self.state_machine.skip_lost(end);
        }
    }

    /// Returns the offset of an entry's first record. This is normally `expected`, the end offset of the previous
    /// entry. It is higher if corruption has destroyed records between the two entries.
    fn base_offset(&self, entry: &Entry, expected: Offset) -> io::Result<Offset> {
        let proposed = match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.base_offset,
            _ => None,
        };
        match proposed.or_else(|| self.log.offset_of(RaftIndex(entry.log_id.index))) {
            Some(stored) if stored > expected => {
                self.state_machine.skip_lost(stored);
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

    /// Writes a checkpoint in the background once enough bytes have been applied. Entries continue to be applied
    /// without waiting for it.
    pub(crate) fn maybe_checkpoint(&self) {
        let is_needed = self.progress.lock().needs_checkpoint();
        if !is_needed || self.checkpointing.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = self.clone();
        tokio::spawn(async move {
            this.try_checkpoint().await;
            this.checkpointing.store(false, Ordering::Release);
        });
    }

    /// Tries to write a checkpoint. A failure does no harm, because the state can still be rebuilt from the log.
    pub(crate) async fn try_checkpoint(&self) {
        let this = self.clone();
        let written = spawn_blocking_io(move || this.write_checkpoint()).await;
        if let Err(error) = written {
            tracing::warn!(%error, "cannot write a checkpoint: the next start reads more of the log");
        }
    }
}

impl RaftStateMachine<RaftTypes> for StateMachineAdapter {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let progress = self.progress.lock();
        Ok((progress.applied, progress.membership()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<RaftTypes>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let applied = self.apply_one(entry)?;
            if let Some(responder) = responder {
                responder.send(applied);
            }
        }
        self.maybe_checkpoint();
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        // If the snapshot has a base, readers get the records before its end from them. Hiding these offsets would show
        // them as deleted until the files are open.
        let has_base = self
            .files_of(&snapshot)?
            .iter()
            .any(|file| file.name.ends_with(BASE_FILE_SUFFIX));
        if !has_base {
            self.log.hide_before(end_of_snapshot(&snapshot)?.end_offset);
        }

        self.restore(&snapshot)?;
        {
            let mut progress = self.progress.lock();
            let restored = (progress.applied, progress.membership());
            if restored != (meta.last_log_id, meta.last_membership.clone()) {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "a snapshot does not hold the state at the entry that it names",
                ));
            }

            let end = progress.next_offset;
            progress.snapshot = progress
                .applied
                .map(|log_id| AppliedPosition { log_id, end });
        }

        // The checkpoint must be durable before the log drops the entries that the snapshot covers.
        let this = self.clone();
        spawn_blocking_io(move || this.write_checkpoint()).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let progress = self.progress.lock();
        let Some(upto) = progress.snapshot else {
            return Ok(None);
        };
        Ok(Some(self.snapshot_at(&progress, upto)?))
    }
}

impl RaftSnapshotBuilder<RaftTypes> for StateMachineAdapter {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let mut progress = self.progress.lock();
        let current = progress.applied.map(|log_id| AppliedPosition {
            log_id,
            end: progress.next_offset,
        });

        // `purge_allowed` stays set, because a request that timed out may build its snapshot after a later one.
        let Some(upto) = progress.purge_allowed.or(current) else {
            // No entry is applied yet, so the snapshot covers no entries. Such a snapshot does not allow openraft to
            // purge anything.
            let snapshot = self.encode(&progress)?.into();
            return Ok(Snapshot {
                meta: SnapshotMeta::default(),
                snapshot,
            });
        };

        let snapshot = self.snapshot_at(&progress, upto)?;
        // A snapshot that covers more entries may have been installed in the meantime. Keep that newer snapshot,
        // because the entries that it covers are purged from the log.
        let newest = progress.snapshot.map(|upto| upto.log_id);
        if let Some(log_id) = snapshot.meta.last_log_id
            && newest <= Some(log_id)
        {
            progress.prune_memberships_before(&log_id);
            progress.snapshot = Some(AppliedPosition {
                log_id,
                end: upto.end,
            });
        }
        Ok(snapshot)
    }
}

fn encode_checkpoint(header: &CheckpointHeader, state: &[u8]) -> io::Result<Vec<u8>> {
    let header = serde_json::to_vec(header)?;
    let length = u32::try_from(header.len()).map_err(io::Error::other)?;
    Ok([&length.to_le_bytes()[..], &header, state].concat())
}

fn decode_checkpoint(checkpoint: &[u8]) -> io::Result<(CheckpointHeader, &[u8])> {
    let (length, rest) = checkpoint
        .split_first_chunk::<4>()
        .ok_or_else(corrupt_checkpoint)?;
    let (header, state) = rest
        .split_at_checked(u32::from_le_bytes(*length) as usize)
        .ok_or_else(corrupt_checkpoint)?;
    Ok((serde_json::from_slice(header)?, state))
}

/// Returns the part of a checkpoint that [`ReplicatedStateMachine::checkpoint`] wrote.
pub fn state_of_checkpoint(checkpoint: &[u8]) -> io::Result<&[u8]> {
    let (_, state) = decode_checkpoint(checkpoint)?;
    Ok(state)
}

/// Returns a checkpoint without members and state, for a first entry that ends at an offset.
pub(crate) fn first_checkpoint(end: Offset) -> io::Result<Vec<u8>> {
    let header = CheckpointHeader {
        applied: Some(EntryId { term: 1, index: 1 }),
        membership: Vec::new(),
        earlier: Vec::new(),
        next_offset: end.0,
    };
    encode_checkpoint(&header, &[])
}

/// Returns a checkpoint at the same entry with other members and another state.
pub(crate) fn rewrite_checkpoint(
    checkpoint: &[u8],
    membership: Membership,
    state: &[u8],
) -> io::Result<Vec<u8>> {
    let (header, _) = decode_checkpoint(checkpoint)?;
    let stored = StoredMembership::new(header.applied.map(EntryId::to_log_id), membership);
    let header = CheckpointHeader {
        membership: codec::encode_stored_membership(&stored)?,
        earlier: Vec::new(),
        ..header
    };
    encode_checkpoint(&header, state)
}

fn corrupt_checkpoint() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the checkpoint is corrupt")
}

/// Returns the last entry that a snapshot covers.
///
/// # Errors
/// When the bytes are not a snapshot.
pub fn end_of_snapshot(snapshot: &[u8]) -> io::Result<LogPosition> {
    let (header, _) = decode_checkpoint(snapshot)?;
    let EntryId { term, index } = header.applied.ok_or_else(corrupt_checkpoint)?;
    Ok(LogPosition {
        term: Term(term),
        index: RaftIndex(index),
        end_offset: Offset(header.next_offset),
    })
}
