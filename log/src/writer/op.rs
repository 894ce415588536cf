//! The operations that callers queue for the writer of a log.

use std::io;
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex, Term};
use crossbeam_channel::Sender;

use crate::compressed::write::Made;
use crate::segment::Segment;
use crate::state::Planned;

/// Called when an operation is done. Callbacks are called in the order of the operations, except that
/// the callback of a requested sync may be called later. Usually the writer thread calls them. If a
/// short append is written in the thread of its caller, that thread calls them. If a log has no writer
/// thread, the thread that runs the writer calls them. If the log has a writer thread, a callback must
/// not call the log, because the call could deadlock by waiting for the callback's own thread.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A callback, and the result that it is to be called with.
pub(crate) type Finished = (Done, io::Result<()>);

/// An operation for the writer.
pub(crate) enum Op {
    Append {
        writes: Vec<Planned>,
        done: Done,
    },
    Vote {
        vote: Vec<u8>,
        done: Done,
    },
    /// Removes every entry after `last`. `finished` is dropped once the log's state shows the truncation.
    Truncate {
        last: Option<RaftIndex>,
        done: Done,
        finished: Sender<()>,
    },
    /// Removes every entry up to `upto`. `finished` is dropped once the log's state shows the purge.
    Purge {
        upto: RaftIndex,
        term: Option<Term>,
        end_offset: Option<Offset>,
        done: Done,
        finished: Option<Sender<()>>,
    },
    /// Makes all earlier operations durable, whatever the options say.
    Sync {
        done: Done,
    },
    /// Replaces a sealed segment by its compressed copy, which is already written under a temporary name.
    PutCompressed {
        segment: Arc<Segment>,
        made: Made,
        done: Done,
    },
    /// Wakes the writer for work that is not in the queue, such as saving how far the caller has committed.
    Wake,
    Close,
}

impl Op {
    /// Answers an operation with the error that the log is closed.
    pub(crate) fn refuse(self) {
        match self {
            Self::Append { done, .. }
            | Self::Vote { done, .. }
            | Self::Truncate { done, .. }
            | Self::Purge { done, .. }
            | Self::Sync { done }
            | Self::PutCompressed { done, .. } => done(Err(io::Error::other("the log is closed"))),
            Self::Wake | Self::Close => {}
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Append { writes, .. } => {
                writes.iter().map(|write| write.batch.header.stored_len()).sum()
            }
            _ => 0,
        }
    }
}
