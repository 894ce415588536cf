//! The files that a replica's snapshot names: locking, verifying and quarantining them, and serving them to other
//! brokers.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use aklight_common::RaftIndex;
use aklight_log::disk::read_exact_at;
use bytes::Bytes;
use tokio::time::Instant;

use super::RaftGroup;
use crate::blocking::spawn_blocking_io;
use crate::snapshot_files::{
    BASE_FILE_SUFFIX, CHUNK_BYTES, FetchFileRequest, QUARANTINE_SUFFIX, SnapshotFile,
};
use crate::transport::PeerError;

/// A transfer counts as running for this long after its last request.
const TRANSFER_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The state of one replica's snapshot files.
#[derive(Default)]
pub(crate) struct SnapshotFileState {
    /// Held while files are added or removed: during compaction, and from the transfer to the installation.
    pub(crate) lock: Arc<tokio::sync::Mutex<()>>,
    last_sent_at: parking_lot::Mutex<Option<Instant>>,
    /// The entry up to which another broker needs a snapshot, plus one; 0 if none does.
    requested: AtomicU64,
    pub(crate) has_corruption: AtomicBool,
}

impl RaftGroup {
    /// Keeps a snapshot from being installed until the guard is dropped. Returns `None` if one is being received.
    pub fn try_lock_files(&self) -> Option<tokio::sync::OwnedMutexGuard<()>> {
        self.files.lock.clone().try_lock_owned().ok()
    }

    /// Like [`Self::try_lock_files`], but waits for the lock.
    pub async fn lock_files(&self) -> tokio::sync::OwnedMutexGuard<()> {
        self.files.lock.clone().lock_owned().await
    }

    /// Whether another broker is fetching files. Replacing them would make it start again.
    pub fn is_sending_files(&self) -> bool {
        self.files
            .last_sent_at
            .lock()
            .is_some_and(|at| at.elapsed() < TRANSFER_IDLE_TIMEOUT)
    }

    /// Records that another broker is fetching the files of a snapshot now.
    pub fn mark_sending_files(&self) {
        *self.files.last_sent_at.lock() = Some(Instant::now());
    }

    /// Records that another broker needs a snapshot that covers the entry `upto`, to replace a corrupt file.
    pub fn request_snapshot(&self, upto: RaftIndex) {
        self.files
            .requested
            .fetch_max(upto.0.saturating_add(1), Ordering::Relaxed);
    }

    /// Returns the entry that was passed to [`Self::request_snapshot`] since the last call, if any.
    pub fn take_snapshot_request(&self) -> Option<RaftIndex> {
        self.files
            .requested
            .swap(0, Ordering::Relaxed)
            .checked_sub(1)
            .map(RaftIndex)
    }

    /// Reports a corrupt file. If there are other replicas, a file of the base is renamed, so that the broker restarts
    /// and replaces its files with those of another replica.
    pub fn quarantine(&self, file: &SnapshotFile) {
        tracing::error!(group = %self.id, file = file.name, "a file is corrupt");
        if !self.state.repairs_file(file)
            && file.name.ends_with(BASE_FILE_SUFFIX)
            && self.is_replicated()
        {
            let dir = self.log.dir();
            // If the rename fails, the corruption is found again after the restart.
            let _ = self
                .log
                .disk()
                .rename(&file.path(dir, ""), &file.path(dir, QUARANTINE_SUFFIX));
            self.files.has_corruption.store(true, Ordering::Release);
        }
    }

    /// Reads a whole file, and quarantines it if it is corrupt or missing. Returns whether it is intact.
    ///
    /// # Errors
    /// When compaction has replaced the file, or the disk fails.
    pub fn verify_file(&self, file: &SnapshotFile) -> io::Result<bool> {
        let is_intact = match file.verify(&**self.log.disk(), self.log.dir()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if !self.state.files().contains(file) {
                    return Err(error);
                }
                false
            }
            verified => verified?,
        };
        if !is_intact {
            self.quarantine(file);
        }
        Ok(is_intact)
    }

    /// Returns a chunk of a file to another broker.
    pub(crate) async fn handle_fetch_file(&self, body: Bytes) -> Result<Bytes, PeerError> {
        let FetchFileRequest { file, position } =
            serde_json::from_slice(&body).map_err(PeerError::refused)?;
        if !self.state.files().contains(&file) {
            return Err(PeerError::refused(format!(
                "it no longer has the file {}",
                file.name
            )));
        }

        self.mark_sending_files();
        let group = self.clone();
        let read = spawn_blocking_io(move || {
            let disk = group.log.disk();
            let dir = group.log.dir();
            if position == 0 && !group.verify_file(&file)? {
                return Err(io::Error::other(format!(
                    "its file {} is corrupt",
                    file.name
                )));
            }
            let mut chunk = vec![0; CHUNK_BYTES.min(file.bytes.saturating_sub(position)) as usize];
            read_exact_at(&*disk.open_read(&file.path(dir, ""))?, &mut chunk, position)?;
            Ok(chunk.into())
        });
        read.await.map_err(PeerError::refused)
    }
}
