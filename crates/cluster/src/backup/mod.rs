//! Backs up a running cluster through any of its brokers, and restores the backup as a cluster of any size.
//!
//! A backup has what a new replica would receive, as a sequence of named parts:
//!
//! ```text
//! cluster/begin                   the format version, and a random id
//! cluster/metadata                a checkpoint of the metadata
//! cluster/ID/manifest             a partition's snapshot; if it occurs again, the partition's copy was begun again
//! cluster/ID/file/NAME/POSITION   a piece of a file of the snapshot
//! cluster/ID/entries/INDEX        entries after the snapshot
//! cluster/ID/missing              the time in Unix microseconds at which the partition could not be read
//! cluster/end                     the metadata again, which shows the streams that were deleted in the meantime
//! ```
//!
//! The metadata comes first, so that no consumer's position lies past the end of a log. Each partition is a consistent
//! copy as of its own moment, and has every record that was acknowledged before the backup began. The partitions of
//! the stream `default` share one moment, because messages move between their queues.
//!
//! Transactions are as of the moment of the metadata: a restore leaves out the later markers, and aborts what they had
//! decided. That is impossible for records that have been moved to the base since. So all partitions with transactions
//! are pinned from the beginning, and the backup fails if one of them has been purged regardless.

mod restore;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use aklight_common::PartitionId;
use aklight_partition::partition::{base_version, localized_state, snapshot_files};
use aklight_partition::read::backup::{BackupEntry, BackupQuery, PartitionManifest};
use aklight_partition::streams::StreamTable;
use aklight_raft::{ReplicatedStateMachine, SnapshotFile, end_of_snapshot, state_of_checkpoint};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::metadata::{FORMAT_VERSION, MetadataStateMachine};
pub use restore::ClusterRestore;

/// The name of the first part of a cluster's backup.
pub const FIRST_PART: &str = "cluster/begin";
const METADATA_PART: &str = "cluster/metadata";
const LAST_PART: &str = "cluster/end";

/// How often the copy of a partition is begun, and the time between two attempts. Together they outlast an election,
/// and the time until the retention of a pinned replica runs again.
const ATTEMPTS_MAX: u32 = 40;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often the whole backup waits for a partition whose brokers do not respond, because they may be restarting.
const OFFLINE_WAITS_MAX: u32 = 10;

/// The time between two renewals of the pins, which last for 15 seconds.
const PIN_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Serialize, Deserialize)]
struct BackupHeader {
    format: u32,
    id: u128,
}

/// A request for a part of a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "request")]
pub enum BackupRequest {
    /// A checkpoint of the metadata.
    Metadata,
    /// Postpones the retention of the partitions that are not copied yet.
    Pin {
        /// The lowest id of these partitions.
        first: u32,
    },
    /// The broker from which a partition is to be copied, unless the partition is offline.
    Replica {
        /// The id of the partition.
        partition: u32,
    },
    /// The last entry of each partition of the stream `default`.
    DefaultEnds,
    /// A part of one replica.
    Part {
        /// The id of the partition.
        partition: u32,
        /// The id of the broker.
        broker: u64,
        /// The part.
        query: BackupQuery,
    },
}

/// What a backup has copied.
#[derive(Debug, Default)]
pub struct CopyReport {
    /// The number of partitions that are in the backup.
    pub partitions: u64,
    /// For each partition that is not, its name and the reason.
    pub missing: Vec<String>,
}

/// Why an attempt to copy partitions has failed.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("most of the brokers with its replicas do not respond")]
    Offline,
    /// Another attempt may succeed.
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Fatal(io::Error),
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes)
        .map_err(|error| io::Error::other(format!("cannot decode a part of the backup: {error}")))
}

fn read_metadata(checkpoint: &[u8]) -> io::Result<(MetadataStateMachine, Arc<StreamTable>)> {
    let metadata = MetadataStateMachine::default();
    metadata.restore(Default::default(), state_of_checkpoint(checkpoint)?)?;
    let streams = metadata.watch_streams().borrow().clone();
    Ok((metadata, streams))
}

fn transactions_version(metadata: &MetadataStateMachine) -> u64 {
    metadata.transactions(|table| table.version())
}

/// Returns the files of a partition's backup: those of the base, and then the blocks.
fn files_of(manifest: &PartitionManifest) -> io::Result<Vec<SnapshotFile>> {
    let Some(snapshot) = &manifest.snapshot else {
        return Ok(Vec::new());
    };
    snapshot_files(&localized_state(state_of_checkpoint(&snapshot.0)?)?)
}

/// Copies a cluster. `fetch` sends a request to a broker, and `write` stores a part under its name. `now_us` is the
/// time in Unix microseconds.
///
/// # Errors
/// When the metadata or the stream `default` cannot be read, or `write` fails. Other partitions are reported as
/// missing.
pub async fn copy_cluster(
    fetch: impl AsyncFn(&BackupRequest) -> io::Result<Bytes>,
    mut write: impl FnMut(&str, &[u8]) -> io::Result<()>,
    now_us: u64,
) -> io::Result<CopyReport> {
    let current = AtomicU32::new(0);
    let pin = async || {
        fetch(&BackupRequest::Pin {
            first: current.load(Ordering::Relaxed),
        })
        .await
    };
    pin().await?;

    let renewals = async {
        loop {
            tokio::time::sleep(PIN_INTERVAL).await;
            // An error is ignored, because the copy notices if a partition has been purged.
            drop(pin().await);
        }
    };

    let checkpoint = fetch(&BackupRequest::Metadata).await?;
    let header = BackupHeader {
        format: FORMAT_VERSION,
        id: rand::random(),
    };
    write(FIRST_PART, &serde_json::to_vec(&header)?)?;
    write(METADATA_PART, &checkpoint)?;

    let (metadata, streams) = read_metadata(&checkpoint)?;
    let copy = ClusterCopy {
        fetch: &fetch,
        write,
        transactions_version: transactions_version(&metadata),
        offline_waits: 0,
    };
    tokio::select! {
        biased;
        copied = copy.run(&streams, &current, now_us) => copied,
        never = renewals => never,
    }
}

struct ClusterCopy<'a, F, W> {
    fetch: &'a F,
    write: W,
    /// The transactions must be restorable as of this version of their table.
    transactions_version: u64,
    offline_waits: u32,
}

/// A replica whose copy has begun.
struct ReplicaCopy {
    partition: u32,
    broker: u64,
    manifest: PartitionManifest,
}

impl<F, W> ClusterCopy<'_, F, W>
where
    F: AsyncFn(&BackupRequest) -> io::Result<Bytes>,
    W: FnMut(&str, &[u8]) -> io::Result<()>,
{
    /// Copies all partitions. Keeps the id of the one that is being copied in `current`.
    async fn run(
        mut self,
        streams: &StreamTable,
        current: &AtomicU32,
        now_us: u64,
    ) -> io::Result<CopyReport> {
        let default: Vec<_> = streams.default_stream().partitions().collect();
        self.copy_with_retries(&default).await.map_err(|error| {
            io::Error::other(format!("the stream default cannot be copied: {error}"))
        })?;
        let mut report = CopyReport {
            partitions: default.len() as u64,
            missing: Vec::new(),
        };

        for id in streams.partitions().skip(default.len()) {
            current.store(id.0, Ordering::Relaxed);
            match self.copy_with_retries(&[id]).await {
                Ok(true) => report.partitions += 1,
                Ok(false) => {}
                Err(CopyError::Fatal(error)) => return Err(error),
                Err(error) => {
                    (self.write)(
                        &format!("cluster/{id}/missing"),
                        now_us.to_string().as_bytes(),
                    )?;
                    report
                        .missing
                        .push(format!("{}: {error}", describe_partition(streams, id)));
                }
            }
        }

        let checkpoint = (self.fetch)(&BackupRequest::Metadata).await?;
        (self.write)(LAST_PART, &checkpoint)?;
        Ok(report)
    }

    /// Returns false if the stream of the partitions was deleted in the meantime.
    async fn copy_with_retries(&mut self, ids: &[PartitionId]) -> Result<bool, CopyError> {
        let mut attempts = 0;
        loop {
            let error = match self.copy_together(ids).await {
                Ok(()) => return Ok(true),
                Err(error @ CopyError::Fatal(_)) => return Err(error),
                Err(error) => error,
            };
            let metadata = (self.fetch)(&BackupRequest::Metadata).await;
            if let Ok(metadata) = &metadata
                && read_metadata(metadata)?.1.is_deleted(ids[0])
            {
                return Ok(false);
            }

            attempts += 1;
            let is_offline = matches!(error, CopyError::Offline);
            if is_offline {
                self.offline_waits += 1;
            }
            if attempts == ATTEMPTS_MAX || is_offline && self.offline_waits > OFFLINE_WAITS_MAX {
                return Err(metadata.err().map_or(error, CopyError::Fatal));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Copies one partition, or all of the stream `default`.
    async fn copy_together(&mut self, ids: &[PartitionId]) -> Result<(), CopyError> {
        let mut replicas = Vec::new();
        for &PartitionId(partition) in ids {
            let broker: Option<u64> =
                decode(&(self.fetch)(&BackupRequest::Replica { partition }).await?)?;
            let broker = broker.ok_or(CopyError::Offline)?;
            let manifest = (self.fetch)(&BackupRequest::Part {
                partition,
                broker,
                query: BackupQuery::Manifest,
            })
            .await?;
            replicas.push(ReplicaCopy {
                partition,
                broker,
                manifest: decode(&manifest)?,
            });
        }

        if replicas.len() > 1 {
            let ends: Vec<Option<u64>> = decode(&(self.fetch)(&BackupRequest::DefaultEnds).await?)?;
            for (replica, end) in replicas.iter_mut().zip(ends) {
                replica.manifest.last_index = end;
            }
        }

        for replica in replicas {
            self.copy_replica(replica).await?;
        }
        Ok(())
    }

    async fn copy_replica(&mut self, replica: ReplicaCopy) -> Result<(), CopyError> {
        let ReplicaCopy {
            partition,
            broker,
            manifest,
        } = replica;
        if let Some(snapshot) = &manifest.snapshot
            && base_version(state_of_checkpoint(&snapshot.0)?)? > self.transactions_version
        {
            return Err(CopyError::Fatal(io::Error::other(format!(
                "retention has cleaned partition {partition} during the backup, which would therefore hold parts of transactions: run it again"
            ))));
        }

        let fetch = async |query| {
            (self.fetch)(&BackupRequest::Part {
                partition,
                broker,
                query,
            })
            .await
        };
        let mut write = |name: &str, bytes: &[u8]| {
            (self.write)(&format!("cluster/{partition}/{name}"), bytes).map_err(CopyError::Fatal)
        };
        write(
            "manifest",
            &postcard::to_vec(&manifest).map_err(io::Error::other)?,
        )?;

        for SnapshotFile { name, bytes, crc } in files_of(&manifest)? {
            let mut position = 0;
            let mut actual_crc = 0;
            while position < bytes {
                let chunk = fetch(BackupQuery::File {
                    name: name.clone(),
                    position,
                })
                .await?;
                write(&format!("file/{name}/{position}"), &chunk)?;
                position += chunk.len().max(1) as u64;
                actual_crc = crc32c::crc32c_append(actual_crc, &chunk);
            }

            if actual_crc != crc {
                return Err(io::Error::other(format!(
                    "the file {name} of partition {partition} is corrupt"
                ))
                .into());
            }
        }

        let mut first = match &manifest.snapshot {
            Some(snapshot) => end_of_snapshot(&snapshot.0)?.index.0 + 1,
            None => 0,
        };
        while let Some(last) = manifest.last_index.filter(|last| first <= *last) {
            let chunk = fetch(BackupQuery::Entries { first, last }).await?;
            let entries: Vec<BackupEntry> = decode(&chunk)?;
            if entries.first().is_none_or(|entry| entry.index != first) {
                return Err(io::Error::other(format!(
                    "partition {partition} no longer has entry {first}"
                ))
                .into());
            }
            write(&format!("entries/{first}"), &chunk)?;
            first += entries.len() as u64;
        }
        Ok(())
    }
}

fn describe_partition(streams: &StreamTable, id: PartitionId) -> String {
    let name = streams.for_partition(id).map_or("", |stream| &stream.name);
    format!("partition {id} of the stream {name}")
}
