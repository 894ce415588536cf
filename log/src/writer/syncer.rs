//! The thread that syncs the files of a log in the background.

use std::io;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::disk::DiskFile;

/// The channel from which the result of a sync is received.
pub(crate) type Told = Receiver<io::Result<()>>;

/// A file to be synced, and the channel for the result.
struct Wanted {
    file: Arc<dyn DiskFile>,
    teller: Sender<io::Result<()>>,
}

/// The writer's handle of the thread that syncs files. The thread stops when the writer is dropped.
pub(crate) struct Syncer(Sender<Wanted>);

impl Syncer {
    pub(crate) fn spawn() -> io::Result<Self> {
        let (files, queue) = bounded::<Wanted>(1);
        let sync = move || {
            for Wanted { file, teller } in queue {
                // `send` fails only if the log's writer, which requested the sync, no longer waits for the result.
                let _ = teller.send(file.sync());
            }
        };
        std::thread::Builder::new().name("log syncer".to_owned()).spawn(sync)?;
        Ok(Self(files))
    }

    /// Starts a sync of a file in the background. The call never blocks, because the sync thread's queue is
    /// always empty here: the writer starts a sync only after the previous one has finished.
    pub(super) fn sync(&self, file: Arc<dyn DiskFile>) -> io::Result<Told> {
        let (teller, told) = bounded(1);
        self.0.send(Wanted { file, teller }).map_err(|_| gone())?;
        Ok(told)
    }
}

pub(super) fn gone() -> io::Error {
    io::Error::other("the thread that syncs has ended")
}
