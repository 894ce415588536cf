//! The operations that callers queue for the writer of a log.

use std::io;
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex, Term};
use crossbeam_channel::Sender;

use crate::compressed::write::StagedSegment;
use crate::segment::Segment;
use crate::state::PendingWrite;

/// A callback that runs when an operation is done. Callbacks run in the order of the operations, except that the
/// callback of a requested sync may run later. A callback runs in the thread that does the writing. This is usually a
/// thread of the pool that all logs share, but it may be the caller's thread for a short append or while the log is
/// closed. For a driven log, it is the thread that runs the writer. Unless the log is driven, a callback must not block
/// or call any log. Such a call could wait for the very thread that runs the callback, and deadlock. It may drop
/// handles of logs, even the last one.
pub type DoneCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A callback, and the result that it is to be called with.
pub(crate) type PendingCallback = (DoneCallback, io::Result<()>);

/// An operation for the writer.
pub(crate) enum WriterOp {
    Append {
        writes: Vec<PendingWrite>,
        on_done: DoneCallback,
    },
    Vote {
        vote: Vec<u8>,
        on_done: DoneCallback,
    },
    /// Removes every entry after `last`. The writer drops `applied_tx` to signal that the truncation is visible in the
    /// log's state.
    Truncate {
        last: Option<RaftIndex>,
        on_done: DoneCallback,
        applied_tx: Sender<()>,
    },
    /// Removes every entry up to `upto`. The writer drops the sender `applied_tx` to signal that the purge is visible
    /// in the log's state.
    Purge {
        upto: RaftIndex,
        term: Option<Term>,
        end_offset: Option<Offset>,
        on_done: DoneCallback,
        applied_tx: Option<Sender<()>>,
    },
    /// Makes all earlier operations durable, regardless of the log's fsync option.
    Sync {
        on_done: DoneCallback,
    },
    /// Seals the open segment and creates the file of `next`, unless `next` is the open segment.
    Roll {
        next: Arc<Segment>,
        on_done: DoneCallback,
    },
    /// Replaces a sealed segment by its compressed copy, which is already written under a temporary name.
    SwapCompressed {
        segment: Arc<Segment>,
        staged: StagedSegment,
        on_done: DoneCallback,
    },
    /// Wakes the writer for work that is not in the queue, such as writing the position that was passed to
    /// `Log::save_committed`.
    Wake,
    Close,
}

impl WriterOp {
    /// Completes an operation with the error that the log is closed.
    pub(crate) fn fail_closed(self) {
        match self {
            Self::Append { on_done, .. }
            | Self::Vote { on_done, .. }
            | Self::Truncate { on_done, .. }
            | Self::Purge { on_done, .. }
            | Self::Sync { on_done }
            | Self::Roll { on_done, .. }
            | Self::SwapCompressed { on_done, .. } => {
                on_done(Err(io::Error::other("the log is closed")))
            }
            Self::Wake | Self::Close => {}
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Append { writes, .. } => writes
                .iter()
                .map(|write| write.batch.header.stored_len())
                .sum(),
            _ => 0,
        }
    }
}
