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
//! cluster/end                     the metadata again, which shows the streams that were deleted in the meantime
//! ```
//!
//! The metadata comes first, so that no consumer's position lies past the end of a log. Each partition is a consistent
//! copy as of its own moment, and has every record that was acknowledged before the backup began.
//!
//! Transactions are as of the moment of the metadata: a restore leaves out the later markers, and aborts what they had
//! decided. That is impossible for records that have been moved to the base since. So all partitions with transactions are
//! pinned from the beginning, and the backup fails if one of them has been purged regardless.

mod restore;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use aklight_common::PartitionId;
use bytes::Bytes;
pub use restore::ClusterRestore;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::metadata::{FORMAT_VERSION, MetadataStateMachine};
use crate::partition::{base_version, localized_state, snapshot_files};
use crate::read::backup::{BackupEntry, BackupQuery, PartitionManifest};
use crate::replication::{
    ReplicatedStateMachine, SnapshotFile, end_of_snapshot, state_of_checkpoint,
};
use crate::streams::StreamTable;

/// The name of the first part of a cluster's backup.
pub const FIRST_PART: &str = "cluster/begin";
const METADATA_PART: &str = "cluster/metadata";
const LAST_PART: &str = "cluster/end";

/// How often the copy of a partition is begun, and the time between two attempts. Together they outlast an election, and
/// the time until the retention of a pinned replica runs again.
const ATTEMPTS_MAX: u32 = 40;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The time between two renewals of the pins, which last for 15 seconds.
const PIN_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Serialize, Deserialize)]
struct BackupHeader {
    format: u32,
    id: u128,
}

/// A request for a part of a backup.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupRequest {
    /// A partition and its part, or `None` for the metadata. `Pin` also applies to all partitions with higher ids.
    pub(crate) part: Option<(u32, BackupQuery)>,
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(io::Error::other)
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
    let Some(snapshot) = &manifest.snapshot else { return Ok(Vec::new()) };
    snapshot_files(&localized_state(state_of_checkpoint(&snapshot.0)?)?)
}

/// Copies a cluster. `fetch` sends a request to a broker, and `write` stores a part under its name. Returns the number of
/// partitions.
///
/// # Errors
/// When a partition cannot be read in several attempts, or `write` fails.
pub async fn copy_cluster(
    fetch: impl AsyncFn(&BackupRequest) -> io::Result<Bytes>,
    write: impl FnMut(&str, &[u8]) -> io::Result<()>,
) -> io::Result<u64> {
    let (metadata, current) = (fetch(&BackupRequest { part: None }).await?, AtomicU32::new(0));
    if transactions_version(&read_metadata(&metadata)?.0) == 0 {
        return copy_parts(metadata, &current, &fetch, write).await;
    }
    // An error is ignored, because the copy notices if a partition has been purged.
    let pin = async || {
        drop(
            fetch(&BackupRequest {
                part: Some((current.load(Ordering::Relaxed), BackupQuery::Pin)),
            })
            .await,
        )
    };
    pin().await;
    let metadata = fetch(&BackupRequest { part: None }).await?;
    let renewals = async {
        loop {
            tokio::time::sleep(PIN_INTERVAL).await;
            pin().await;
        }
    };
    tokio::select! {
        biased;
        copied = copy_parts(metadata, &current, &fetch, write) => copied,
        never = renewals => never,
    }
}

/// Copies all parts. Keeps the id of the partition that is being copied in `current`.
async fn copy_parts(
    metadata: Bytes,
    current: &AtomicU32,
    fetch: &impl AsyncFn(&BackupRequest) -> io::Result<Bytes>,
    mut write: impl FnMut(&str, &[u8]) -> io::Result<()>,
) -> io::Result<u64> {
    write(
        FIRST_PART,
        &serde_json::to_vec(&BackupHeader { format: FORMAT_VERSION, id: rand::random() })?,
    )?;
    write(METADATA_PART, &metadata)?;
    let ((metadata, streams), mut count) = (read_metadata(&metadata)?, 0);
    let version = transactions_version(&metadata);
    // Messages move between the queues in these partitions, so their moments must be as close as possible.
    let mut manifests = Vec::new();
    for id in streams.default_stream().partitions() {
        manifests
            .push(fetch(&BackupRequest { part: Some((id.0, BackupQuery::Manifest)) }).await.ok());
    }
    let mut manifests = manifests.into_iter();
    for id in streams.partitions() {
        current.store(id.0, Ordering::Relaxed);
        let mut manifest = manifests.next().flatten();
        for attempt in 1.. {
            let Err(error) =
                copy_partition((id, version), manifest.take(), fetch, &mut write).await?
            else {
                count += 1;
                break;
            };
            if let Ok(current) = fetch(&BackupRequest { part: None }).await
                && read_metadata(&current)?.1.is_deleted(id)
            {
                break;
            }
            if attempt == ATTEMPTS_MAX {
                return Err(error);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
    write(LAST_PART, &fetch(&BackupRequest { part: None }).await?).map(|()| count)
}

/// Copies one partition, whose transactions must be restorable as of a `version` of their table. The inner error is that of a
/// request, after which the copy can be begun again.
async fn copy_partition(
    (id, version): (PartitionId, u64),
    manifest: Option<Bytes>,
    fetch: &impl AsyncFn(&BackupRequest) -> io::Result<Bytes>,
    write: &mut impl FnMut(&str, &[u8]) -> io::Result<()>,
) -> io::Result<io::Result<()>> {
    let (mut write_error, mut is_purged) = (None, false);
    let mut write = |name: String, bytes: &[u8]| {
        write(&format!("cluster/{id}/{name}"), bytes)
            .map_err(|error| io::Error::from(write_error.insert(error).kind()))
    };
    let fetch = async |query| fetch(&BackupRequest { part: Some((id.0, query)) }).await;
    let copied = async {
        let encoded = match manifest {
            Some(encoded) => encoded,
            None => fetch(BackupQuery::Manifest).await?,
        };
        let manifest: PartitionManifest = decode(&encoded)?;
        if let Some(snapshot) = &manifest.snapshot {
            is_purged = base_version(state_of_checkpoint(&snapshot.0)?)? > version;
        }
        if is_purged {
            return Ok(());
        }
        write("manifest".to_owned(), &encoded)?;
        for SnapshotFile { name, bytes, crc } in files_of(&manifest)? {
            let (mut position, mut actual) = (0, 0);
            while position < bytes {
                let chunk = fetch(BackupQuery::File { name: name.clone(), position }).await?;
                write(format!("file/{name}/{position}"), &chunk)?;
                (position, actual) =
                    (position + chunk.len().max(1) as u64, crc32c::crc32c_append(actual, &chunk));
            }
            if actual != crc {
                return Err(io::Error::other(format!(
                    "the file {name} of partition {id} is corrupt"
                )));
            }
        }
        let purged = manifest.snapshot.map(|it| end_of_snapshot(&it.0)).transpose()?;
        let mut first = purged.map_or(0, |it| it.index.0 + 1);
        while let Some(last) = manifest.last_index.filter(|last| first <= *last) {
            let chunk = fetch(BackupQuery::Entries { first, last }).await?;
            let entries: Vec<BackupEntry> = decode(&chunk)?;
            let is_next = entries.first().is_some_and(|it| it.index == first);
            if !is_next {
                return Err(io::Error::other(format!(
                    "partition {id} no longer has entry {first}"
                )));
            }
            write(format!("entries/{first}"), &chunk)?;
            first += entries.len() as u64;
        }
        Ok(())
    };
    let copied = copied.await;
    if is_purged {
        return Err(io::Error::other(format!(
            "retention has cleaned partition {id} during the backup, which would therefore hold parts of transactions: run it again"
        )));
    }
    write_error.map_or(Ok(copied), Err)
}
