//! Transfers the files of a snapshot.
//!
//! A snapshot is a small message that can name immutable files in the log's directory. The receiver fetches the files
//! that it lacks, in chunks, before it installs the snapshot. A file is written under a temporary name, so a transfer
//! that was interrupted continues where it stopped, even after a restart. Each file is verified with the checksum that
//! the snapshot gives for it.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use aklight_common::{BrokerId, RaftIndex, boxed};
use aklight_log::disk::{read_exact_at, remove_if_exists, write_all_at};
use aklight_log::{Disk, Log};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::blocking::spawn_blocking_io;
use crate::group::RaftGroup;
use crate::peers::Peers;
use crate::transport::{GroupId, PeerError, RpcKind};

/// The end of the name of a file that holds records.
pub const BASE_FILE_SUFFIX: &str = ".base";

/// Appended to the name of a file that is not complete yet.
pub const PARTIAL_SUFFIX: &str = ".partial";

/// Appended to the name of a file that was found to be corrupt.
pub const QUARANTINE_SUFFIX: &str = ".corrupt";

const CHUNK_BYTES: u64 = 1 << 20;

/// How long to wait for a chunk. Before the first one, the sender verifies the whole file.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// A transfer counts as running for this long after its last request.
const TRANSFER_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// A file that a snapshot names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotFile {
    /// The name of the file in the group's directory.
    pub name: String,
    /// The size of the file.
    pub bytes: u64,
    /// The CRC-32C of the file.
    pub crc: u32,
}

#[derive(Serialize, Deserialize)]
struct FetchFileRequest {
    file: SnapshotFile,
    position: u64,
}

impl SnapshotFile {
    fn path(&self, dir: &Path, suffix: &str) -> PathBuf {
        dir.join(format!("{}{suffix}", self.name))
    }

    /// Whether the file at `path` has this size and checksum. Reads the whole file.
    fn matches(&self, disk: &dyn Disk, path: &Path) -> io::Result<bool> {
        let file = disk.open_read(path)?;
        if file.size()? != self.bytes {
            return Ok(false);
        }

        let mut crc = 0;
        let mut chunk = Vec::new();
        for position in (0..self.bytes).step_by(CHUNK_BYTES as usize) {
            chunk.resize(CHUNK_BYTES.min(self.bytes - position) as usize, 0);
            read_exact_at(&*file, &mut chunk, position)?;
            crc = crc32c::crc32c_append(crc, &chunk);
        }
        Ok(crc == self.crc)
    }

    /// Whether the file in `dir` has this size and checksum. Reads the whole file.
    ///
    /// # Errors
    /// When the file is missing, or the disk fails.
    pub fn verify(&self, disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
        self.matches(disk, &self.path(dir, ""))
    }
}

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

/// Fetches the files of a snapshot from the broker `from` into the directory of `log`, which may be closed.
///
/// # Errors
/// When the sender does not respond or has replaced a file, or the local disk fails or is full. A later call continues
/// the transfer.
#[boxed]
pub async fn fetch_snapshot_files(
    peers: &Peers,
    from: BrokerId,
    group: GroupId,
    log: &Log,
    files: &[SnapshotFile],
) -> io::Result<()> {
    if files.is_empty() {
        return Ok(());
    }

    let missing = {
        let files = files.to_vec();
        run_on_disk(log, move |disk, dir| prepare(disk, dir, files)).await?
    };
    for MissingFile { file, mut position } in missing.clone() {
        let path = file.path(log.dir(), PARTIAL_SUFFIX);
        while position < file.bytes {
            let bytes = CHUNK_BYTES.min(file.bytes - position);
            log.check_space(bytes).map_err(io::Error::other)?;
            peers.throttle_transfer(bytes).await;
            let request = serde_json::to_vec(&FetchFileRequest {
                file: file.clone(),
                position,
            })?;
            let chunk = peers
                .call(
                    from,
                    group,
                    RpcKind::FetchFile,
                    request.into(),
                    CHUNK_TIMEOUT,
                )
                .await
                .map_err(io::Error::other)?;

            let path = path.clone();
            run_on_disk(log, move |disk, _| {
                write_all_at(&*disk.open(&path)?, &mut [IoSlice::new(&chunk)], position)
            })
            .await?;
            position += bytes;
        }

        run_on_disk(log, move |disk, _| {
            if file.matches(disk, &path)? {
                return disk.open(&path)?.sync();
            }
            disk.remove(&path)?;
            Err(io::Error::other(format!(
                "the checksum of the fetched file {} is wrong",
                file.name
            )))
        })
        .await?;
    }

    run_on_disk(log, move |disk, dir| {
        for MissingFile { file, .. } in missing {
            disk.rename(&file.path(dir, PARTIAL_SUFFIX), &file.path(dir, ""))?;
        }
        disk.sync_dir(dir)
    })
    .await
}

/// A file that must be fetched.
#[derive(Clone)]
struct MissingFile {
    file: SnapshotFile,
    /// The position at which its transfer continues.
    position: u64,
}

/// Returns the files that must be fetched. Removes what earlier transfers have left of other files.
fn prepare(disk: &dyn Disk, dir: &Path, files: Vec<SnapshotFile>) -> io::Result<Vec<MissingFile>> {
    for name in disk.list(dir)? {
        let is_obsolete = name
            .strip_suffix(PARTIAL_SUFFIX)
            .is_some_and(|final_name| files.iter().all(|file| file.name != final_name));
        if is_obsolete {
            remove_if_exists(disk, &dir.join(name))?;
        }
    }

    let mut missing = Vec::new();
    for file in files {
        if file.verify(disk, dir).unwrap_or(false) {
            continue;
        }
        let path = file.path(dir, PARTIAL_SUFFIX);
        let position = disk.open(&path).or_else(|_| disk.create(&path))?.size()?;
        missing.push(MissingFile { file, position });
    }
    Ok(missing)
}

async fn run_on_disk<T: Send + 'static>(
    log: &Log,
    work: impl FnOnce(&dyn Disk, &Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let log = log.clone();
    spawn_blocking_io(move || work(&**log.disk(), log.dir())).await
}
