//! The thread that syncs the files of a log in the background.

use std::io;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::disk::DiskFile;

/// The channel from which the result of a sync is received.
pub(crate) type SyncResultReceiver = Receiver<io::Result<()>>;

/// A file to be synced, and the channel for the result.
struct SyncRequest {
    file: Arc<dyn DiskFile>,
    result_tx: Sender<io::Result<()>>,
}

/// The writer's handle of the thread that syncs files. The thread stops when the writer is dropped.
pub(crate) struct Syncer(Sender<SyncRequest>);

impl Syncer {
    pub(crate) fn spawn() -> io::Result<Self> {
        let (files, queue) = bounded::<SyncRequest>(1);
        let sync = move || {
            for SyncRequest { file, result_tx } in queue {
                // `send` fails only if the log's writer, which requested the sync, no longer waits for the result.
                let _ = result_tx.send(file.sync());
            }
        };
        std::thread::Builder::new().name("log syncer".to_owned()).spawn(sync)?;
        Ok(Self(files))
    }

    /// Starts a sync of a file in the background. The call never blocks, because the sync thread's queue is
    /// always empty here: the writer starts a sync only after the previous one has finished.
    pub(super) fn sync(&self, file: Arc<dyn DiskFile>) -> io::Result<SyncResultReceiver> {
        let (result_tx, result_rx) = bounded(1);
        self.0.send(SyncRequest { file, result_tx }).map_err(|_| syncer_stopped())?;
        Ok(result_rx)
    }
}

pub(super) fn syncer_stopped() -> io::Error {
    io::Error::other("the sync thread has stopped")
}
