//! The query with which a backup reads a partition: its snapshot, the files of that, and the entries after it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::RaftIndex;
use aklight_log::disk::read_exact_at;
use aklight_log::{Batch, BatchHeader, BatchKind};
use aklight_raft::blocking::spawn_blocking_io;
use serde::{Deserialize, Serialize};

use super::barrier::READ_TIMEOUT;
use crate::error::StoreError;
use crate::partition::query::{ByteString, PartitionQuery};
use crate::partition::{Partition, is_remote_command, marker_version};

/// How long a read for a backup may take. A file may have to be read from the object store.
const FILE_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The size of a response, in bytes. One with entries may be larger by an entry.
const CHUNK_BYTES: usize = 4 << 20;

/// A part of a partition.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupQuery {
    /// A [`PartitionManifest`].
    Manifest,
    /// The next bytes of a file of the snapshot, in the form in which it is stored without an object store.
    File {
        /// The name of the file.
        name: String,
        /// The position in the file, in bytes.
        position: u64,
    },
    /// The next entries, as a list of [`BackupEntry`].
    Entries {
        /// The index of the first entry.
        first: u64,
        /// The index of the last entry.
        last: u64,
    },
    /// No part. It pins a partition that has had transactions before its copy begins, and renews the pin of any other.
    Pin,
    /// No part. It pauses the moves of messages to other queues.
    PauseMoves,
}

/// What a backup of a partition consists of.
#[derive(Serialize, Deserialize)]
pub struct PartitionManifest {
    /// The snapshot from which the log continues, if there is one.
    pub snapshot: Option<ByteString>,
    /// The last entry that belongs to the backup.
    pub last_index: Option<u64>,
}

#[derive(Serialize, Deserialize)]
enum EntryKind {
    Blank,
    Membership,
    Command,
    Records,
}

/// An entry of a Raft log.
#[derive(Serialize, Deserialize)]
pub struct BackupEntry {
    /// The index of the entry in the Raft log.
    pub index: u64,
    term: u64,
    kind: EntryKind,
    records: u32,
    times_us: [u64; 2],
    body: ByteString,
}

impl BackupEntry {
    /// Makes the entry a blank one if it is a marker with a version above `version`.
    pub fn without_marker_after(self, version: u64) -> Self {
        if matches!(self.kind, EntryKind::Command) && marker_version(&self.body.0) > Some(version) {
            return Self {
                kind: EntryKind::Blank,
                body: ByteString::default(),
                ..self
            };
        }
        self
    }
}

impl From<Batch> for BackupEntry {
    fn from(Batch { header, body, .. }: Batch) -> Self {
        let (kind, body) = match header.kind {
            BatchKind::Records => (EntryKind::Records, body),
            BatchKind::Membership => (EntryKind::Membership, body),
            BatchKind::Command if !is_remote_command(&body) => (EntryKind::Command, body),
            // The restored cluster has objects of its own.
            BatchKind::Command | BatchKind::Blank => (EntryKind::Blank, Default::default()),
        };
        let times_us = [header.first_time_us, header.last_time_us];
        Self {
            index: header.index.0,
            term: header.term.0,
            kind,
            records: header.records,
            times_us,
            body: ByteString(body),
        }
    }
}

impl From<BackupEntry> for Batch {
    fn from(entry: BackupEntry) -> Self {
        let BackupEntry {
            index,
            term,
            kind,
            records,
            times_us: [first_time_us, last_time_us],
            body,
        } = entry;
        let kind = match kind {
            EntryKind::Blank => BatchKind::Blank,
            EntryKind::Membership => BatchKind::Membership,
            EntryKind::Command => BatchKind::Command,
            EntryKind::Records => BatchKind::Records,
        };
        let header = BatchHeader {
            index: RaftIndex(index),
            term: aklight_common::Term(term),
            kind,
            base_offset: aklight_common::Offset(0),
            records,
            first_time_us,
            last_time_us,
            body_len: body.0.len() as u32,
        };
        Self::from_stored(header, body.0)
    }
}

impl PartitionQuery for BackupQuery {
    const NAME: &'static str = "backup";

    type Output = ByteString;

    fn timeout(&self) -> Duration {
        FILE_READ_TIMEOUT
    }

    async fn run(&self, replica: &Arc<Partition>) -> Result<ByteString, StoreError> {
        let failed = |error: &dyn std::fmt::Display| {
            StoreError::Unavailable(format!("partition {}: {error}", replica.id))
        };
        if matches!(self, Self::PauseMoves) {
            replica.pause_moves();
            return Ok(ByteString::default());
        }
        if matches!(self, Self::Pin) && !replica.transactions().is_used() && !replica.is_pinned() {
            return Ok(ByteString::default());
        }
        if matches!(self, Self::Manifest) && replica.names_deleted_objects() {
            replica.unpin();
            return Err(failed(
                &"its retention has not caught up with the leader's yet",
            ));
        }

        replica.pin();
        let _files = match self {
            // Another replica may have made the manifest, and entries that are not applied may yet be replaced.
            Self::Entries { last, .. } if replica.group().applied() < Some(RaftIndex(*last)) => {
                replica
                    .group()
                    .barrier(READ_TIMEOUT)
                    .await
                    .map_err(|error| failed(&error))?;
                if replica.group().applied() < Some(RaftIndex(*last)) {
                    return Err(failed(&"this replica lags"));
                }
                None
            }
            Self::Manifest => {
                replica
                    .group()
                    .barrier(READ_TIMEOUT)
                    .await
                    .map_err(|error| failed(&error))?;
                Some(replica.group().lock_files().await)
            }
            _ => None,
        };
        let query = self.clone();
        let partition = replica.clone();
        let bytes = spawn_blocking_io(move || query.read(&partition)).await;
        Ok(ByteString(bytes.map_err(|error| failed(&error))?.into()))
    }
}

impl BackupQuery {
    fn read(&self, partition: &Partition) -> io::Result<Vec<u8>> {
        match self {
            Self::Manifest => {
                let (snapshot, last) = partition.group().backup_snapshot()?;
                let manifest = PartitionManifest {
                    snapshot: snapshot.map(ByteString),
                    last_index: last.map(|index| index.0),
                };
                postcard::to_vec(&manifest).map_err(io::Error::other)
            }
            Self::Pin | Self::PauseMoves => Ok(Vec::new()),
            Self::File { name, position } => read_file(partition, name, *position),
            Self::Entries { first, last } => {
                let end = RaftIndex(last.saturating_add(1));
                let entries: Vec<_> = partition
                    .log
                    .read_indexes(RaftIndex(*first), end, CHUNK_BYTES)
                    .map_err(io::Error::other)?
                    .into_iter()
                    .map(BackupEntry::from)
                    .collect();
                postcard::to_vec(&entries).map_err(io::Error::other)
            }
        }
    }
}

fn read_file(partition: &Partition, name: &str, position: u64) -> io::Result<Vec<u8>> {
    let base = partition.base();
    let blocks = partition.series().tsdb.manifest().blocks;
    let stored = base
        .files
        .iter()
        .map(|file| file.stored)
        .find(|stored| stored.localized().to_snapshot_file().name == name);
    let (bytes, object) = if let Some(stored) = stored {
        (stored.localized().bytes, stored.object_name())
    } else if let Some(block) = blocks.iter().find(|block| block.file_name() == name) {
        (block.bytes, block.is_remote.then(|| name.to_owned()))
    } else {
        return Err(io::Error::other(format!(
            "the file {name} has been replaced"
        )));
    };

    let dir = partition.base_dir();
    let range = position.min(bytes)..bytes.min(position.saturating_add(CHUNK_BYTES as u64));
    if let Some(object) = object {
        return dir.remote.get(&object, range).map(Vec::from);
    }

    let mut chunk = vec![0; (range.end - range.start) as usize];
    let file = dir.disk.open_read(&dir.path.join(name))?;
    read_exact_at(&*file, &mut chunk, position)?;
    Ok(chunk)
}
