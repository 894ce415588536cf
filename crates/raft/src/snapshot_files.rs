//! Transfers the files of a snapshot.
//!
//! A snapshot is a small message that can name immutable files in the log's directory. The receiver fetches the files
//! that it lacks, in chunks, before it installs the snapshot. A file is written under a temporary name, so a transfer
//! that was interrupted continues where it stopped, even after a restart. Each file is verified with the checksum that
//! the snapshot gives for it.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::time::Duration;

use aklight_common::{BrokerId, boxed};
use aklight_log::disk::{read_exact_at, remove_if_exists, write_all_at};
use aklight_log::{Disk, Log};
use serde::{Deserialize, Serialize};

use crate::blocking::spawn_blocking_io;
use crate::peers::Peers;
use crate::transport::{GroupId, RpcKind};

/// The end of the name of a file that holds records.
pub const BASE_FILE_SUFFIX: &str = ".base";

/// Appended to the name of a file that is not complete yet.
pub const PARTIAL_SUFFIX: &str = ".partial";

/// Appended to the name of a file that was found to be corrupt.
pub const QUARANTINE_SUFFIX: &str = ".corrupt";

pub(crate) const CHUNK_BYTES: u64 = 1 << 20;

/// How long to wait for a chunk. Before the first one, the sender verifies the whole file.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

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
pub(crate) struct FetchFileRequest {
    pub file: SnapshotFile,
    pub position: u64,
}

impl SnapshotFile {
    pub(crate) fn path(&self, dir: &Path, suffix: &str) -> PathBuf {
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
