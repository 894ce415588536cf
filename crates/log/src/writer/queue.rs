//! The queue of a log's writer. It is limited, but takes memory only for the operations that it holds.
//!
//! A bounded channel would allocate all its slots at once, about 100 KB for each log. So the operations go through an
//! unbounded channel, and a second channel signals to a waiting sender that the writer has taken one.

use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded, unbounded};

use super::WriterOp;

/// The callers' end of the queue.
pub(crate) struct OpSender {
    ops: Sender<WriterOp>,
    taken: Receiver<()>,
    ops_max: usize,
    /// How many more operations are known to fit. Reading the queue's length for each one would slow a busy writer.
    space: AtomicUsize,
}

/// The writer's end of the queue. Dropping it drops the queued operations and releases a waiting sender.
pub(crate) struct OpReceiver {
    ops: Receiver<WriterOp>,
    taken: Sender<()>,
}

/// Creates a queue that is full when it holds `ops_max` operations.
pub(crate) fn op_queue(ops_max: usize) -> (OpSender, OpReceiver) {
    let (ops_tx, ops_rx) = unbounded();
    let (taken_tx, taken_rx) = bounded(1);
    let sender = OpSender {
        ops: ops_tx,
        taken: taken_rx,
        ops_max: ops_max.max(1),
        space: AtomicUsize::new(0),
    };
    let receiver = OpReceiver {
        ops: ops_rx,
        taken: taken_tx,
    };
    (sender, receiver)
}

impl OpSender {
    /// Waits until one more operation fits, or the writer has stopped. The caller holds a lock from here to `push`.
    pub(crate) fn reserve(&self) {
        let mut space = self.space.load(Ordering::Relaxed);
        while space == 0 {
            space = self.ops_max.saturating_sub(self.ops.len());
            if space == 0 && self.taken.recv().is_err() {
                return;
            }
        }
        self.space.store(space - 1, Ordering::Relaxed);
    }

    /// Queues an operation even if the queue is full. Returns the operation if the writer has stopped.
    pub(crate) fn push(&self, op: WriterOp) -> Result<(), WriterOp> {
        self.ops.send(op).map_err(|error| error.0)
    }
}

impl OpReceiver {
    pub(crate) fn try_recv(&self) -> Result<WriterOp, TryRecvError> {
        let op = self.ops.try_recv()?;
        // If a signal is already pending, that one wakes the sender.
        if self.taken.is_empty() {
            let _ = self.taken.try_send(());
        }
        Ok(op)
    }

    pub(crate) fn len(&self) -> usize {
        self.ops.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}
