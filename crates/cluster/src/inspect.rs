//! Reads a data directory from outside its broker, for backups and checks. Nothing is written or locked, so the broker
//! may be running.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_common::clock::SharedClock;
use aklight_common::{BrokerId, PartitionId};
use aklight_log::{Disk, read_checkpoint};
use aklight_partition::base::{BaseDir, PartitionBase};
use aklight_partition::partition::series::block_file;
use aklight_partition::partition::{base_manifest, series_manifest};
use aklight_partition::streams::StreamTable;
use aklight_raft::{SnapshotFile, state_of_checkpoint};

use crate::data_dir::{
    BrokerIdentity, IDENTITY_FILE, METADATA_DIR, partition_dir_name, partition_of_dir,
    read_saved_streams,
};
use crate::disk::read;
use crate::metadata::read_streams;

/// Which logs a data directory must have. A log is identified by the name of its directory.
#[derive(Debug, PartialEq)]
pub struct LogInventory {
    /// The table in `streams.json`, which follows the metadata with a delay.
    saved: Option<Arc<StreamTable>>,
    /// The table at the end of the metadata's log, if that can be read.
    current: Option<Arc<StreamTable>>,
    /// The broker that owns the directory.
    broker: BrokerId,
}

impl LogInventory {
    /// Reads the inventory of the data directory `dir`. Two results differ if a stream has changed in between.
    #[must_use]
    pub fn read(disk: &dyn Disk, dir: &Path, clock: SharedClock) -> Self {
        let saved = read_saved_streams(disk, dir);
        // Corruption of the metadata is reported when its log is verified.
        let identity = read(disk, &dir.join(IDENTITY_FILE))
            .ok()
            .and_then(|bytes| serde_json::from_slice::<BrokerIdentity>(&bytes).ok());
        let broker = BrokerId(identity.map_or(0, |identity| identity.broker));
        Self {
            saved,
            current: read_streams(disk, &dir.join(METADATA_DIR), clock).ok(),
            broker,
        }
    }

    /// Whether the broker is known to have created a log. Otherwise the log may be missing or incomplete.
    #[must_use]
    pub fn is_created(&self, log: &str) -> bool {
        let default_end =
            |table: &Arc<StreamTable>| PartitionId(table.default_stream().partition_count());
        let saved_end = self.saved.as_ref().map(|table| table.next_partition());
        let end = saved_end.or_else(|| self.current.as_ref().map(default_end));
        let is_held = |id| {
            self.saved.as_ref().is_none_or(|table| {
                table.is_deleted(id) || table.held_since(id, self.broker).is_some()
            })
        };
        match (partition_of_dir(log), end) {
            (Some(id), Some(end)) => id < end && is_held(id),
            _ => true,
        }
    }

    /// Returns the logs that the broker has created, and still needs.
    #[must_use]
    pub fn required(&self) -> Vec<String> {
        let mut logs = vec![METADATA_DIR.to_owned()];
        if let Some(table) = self.saved.as_ref().or(self.current.as_ref()) {
            logs.extend(table.partitions().map(partition_dir_name));
        }
        logs.retain(|log| self.is_created(log) && !self.is_deleted(log));
        logs
    }

    /// Whether the stream of a log was deleted, or its partition has moved away. Some or all of the log's files may
    /// still exist.
    #[must_use]
    pub fn is_deleted(&self, log: &str) -> bool {
        let newest = self
            .saved
            .iter()
            .chain(&self.current)
            .max_by_key(|table| table.version());
        let (Some(id), Some(table)) = (partition_of_dir(log), newest) else {
            return false;
        };
        table.is_revoked(id, self.broker)
    }
}

/// The result of checking the `.base` files and the blocks of a partition.
#[derive(Debug, Default)]
pub struct FileReport {
    /// The number of records in the intact files.
    pub records: u64,
    /// The number of samples in the intact blocks.
    pub samples: u64,
    /// The size of the intact files, in bytes.
    pub bytes: u64,
    /// Each other file, with the rest of a sentence that says what is wrong with it.
    pub problems: Vec<(PathBuf, String)>,
}

/// Verifies the checksum of each `.base` file and each block that the checkpoint of the log in `dir` names. An
/// unreadable checkpoint names no file, and is reported by [`aklight_log::verify()`].
///
/// # Errors
/// When the checkpoint is intact, but is not that of a partition. Trying again does not help.
pub fn verify_files(disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<FileReport> {
    let mut report = FileReport::default();
    if dir
        .file_name()
        .and_then(|name| partition_of_dir(name.to_str()?))
        .is_none()
    {
        return Ok(report);
    }

    let read_manifests = || match read_checkpoint(&**disk, dir) {
        Ok(Some((_, checkpoint))) => {
            let state = state_of_checkpoint(&checkpoint)?;
            io::Result::Ok((base_manifest(state)?, series_manifest(state)?.blocks))
        }
        _ => Ok(Default::default()),
    };
    let (base, blocks) = read_manifests()?;
    let check = |file: &SnapshotFile| match file.verify(&**disk, dir) {
        Ok(true) => Ok(file.bytes),
        Ok(false) => Err("is corrupt".to_owned()),
        Err(error) => Err(format!("cannot be read ({error})")),
    };

    // A file is reported only if the checkpoint still names it, because compaction may have replaced it in the
    // meantime.
    for file in &PartitionBase::open(&BaseDir::local(disk.clone(), dir.to_owned()), base).files {
        let stored = file.stored;
        let named = file.stored.to_snapshot_file();
        match check(&named) {
            Ok(bytes) => {
                report.records += file.records();
                report.bytes += bytes;
            }
            Err(problem) if read_manifests()?.0.files.contains(&stored) => {
                let range = format!(
                    "from offset {} up to offset {} (exclusive)",
                    stored.first, stored.end
                );
                report.problems.push((
                    dir.join(named.name),
                    format!("{problem}: it holds records {range}"),
                ));
            }
            Err(_) => {}
        }
    }

    for block in blocks.iter().filter(|block| !block.is_remote) {
        match check(&block_file(block)) {
            Ok(bytes) => {
                report.samples += block.samples;
                report.bytes += bytes;
            }
            Err(problem) if read_manifests()?.1.contains(block) => {
                let text = format!(
                    "{problem}: it holds {} samples of {}",
                    block.samples,
                    block.date()
                );
                report.problems.push((dir.join(block.file_name()), text));
            }
            Err(_) => {}
        }
    }
    Ok(report)
}
