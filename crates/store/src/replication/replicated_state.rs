//! The interface of the state that a Raft group replicates: a partition's records, or the metadata.
//!
//! The module `state_machine` passes the committed entries to a [`ReplicatedStateMachine`], and stores its checkpoints.

use std::io;

use aklight_common::record::RecordBatch;
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::BatchKind;

/// A committed entry.
#[derive(Debug)]
pub struct CommittedEntry<'a> {
    /// The position of the entry in the Raft log.
    pub index: RaftIndex,
    /// The term in which the entry was proposed.
    pub term: Term,
    /// The type of the body.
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
}
