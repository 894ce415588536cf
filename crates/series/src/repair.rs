//! Replaces a corrupt block by another replica's blocks of that day, while the broker keeps running.
//!
//! Blocks of different replicas may overlap, because a sample is identified by its series and time. The other replica
//! first flushes as far as this one has, so that its blocks have every sample of the corrupt one. This replica then
//! flushes as far as the other, so that no block is ahead of the manifest's offset.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, Offset, boxed};
use aklight_partition::events::EventLog;
use aklight_partition::partition::Partition;
use aklight_partition::partition::series::local_block_file;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_raft::{PeerError, RpcKind, fetch_snapshot_files};
use aklight_tsdb::{BlockMeta, Manifest};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::follower::{flush_before, save};

/// How long the other broker may take for its flush.
const RPC_TIMEOUT: Duration = Duration::from_secs(60);

/// A user accepts the loss of a block by creating a file with this suffix after the block's name.
pub(crate) const LOST_SUFFIX: &str = ".lost";

#[derive(Serialize, Deserialize)]
struct FetchBlocksRequest {
    day: i64,
    /// The blocks must have the samples of all records before this offset.
    next_offset: u64,
}

/// Responds to another broker with a manifest that has only the blocks of one day.
///
/// # Errors
/// When this replica lags, is busy with its files, or cannot flush.
#[boxed]
pub async fn serve_blocks(partition: &Arc<Partition>, body: &[u8]) -> Result<Bytes, PeerError> {
    let FetchBlocksRequest { day, next_offset } =
        serde_json::from_slice(body).map_err(PeerError::refused)?;
    let tsdb = &partition.series().tsdb;
    if tsdb.manifest().next_offset < next_offset {
        // The task holds the lock until the flush has ended, even if the request is cancelled.
        let guard = partition
            .group()
            .try_lock_files()
            .ok_or_else(|| PeerError::refused("it is busy"))?;
        let partition = partition.clone();
        let flushing = tokio::spawn(async move {
            flush_before(&partition, Offset(next_offset)).await?;
            drop(guard);
            io::Result::Ok(())
        });
        flushing
            .await
            .map_err(PeerError::refused)?
            .map_err(PeerError::refused)?;
    }

    let mut manifest = tsdb.manifest();
    manifest.blocks.retain(|block| block.day() == day);
    serde_json::to_vec(&manifest)
        .map(Bytes::from)
        .map_err(PeerError::refused)
}

/// Repairs the blocks of a partition that are known to be corrupt. The caller holds the lock on its files.
pub(crate) async fn repair(partition: &Arc<Partition>, events: &EventLog) -> io::Result<()> {
    let tsdb = &partition.series().tsdb;
    let id = partition.id;
    let mut result = Ok(());
    'blocks: for block in tsdb.corrupt_blocks() {
        let name = block.file_name();
        let mut reason = "there is no other replica".to_owned();
        let marker = partition.log.dir().join(format!("{name}{LOST_SUFFIX}"));
        for peer in partition.peers.others() {
            match fetch_day(partition, peer.id, &block).await {
                Ok(blocks) => {
                    tsdb.replace(|stored| *stored == block, &blocks);
                    save(partition).await?;
                    events.info(
                        "repair",
                        format!(
                            "partition {id}: {name} is replaced by the blocks of broker {}",
                            peer.id
                        ),
                    );
                    continue 'blocks;
                }
                Err(error) => reason = format!("broker {}: {error}", peer.id),
            }
        }

        let disk = partition.log.disk().clone();
        let path = marker.clone();
        if spawn_blocking_io(move || disk.open_read(&path))
            .await
            .is_ok()
        {
            tsdb.replace(|stored| *stored == block, &[]);
            save(partition).await?;
            events.warn(
                "repair",
                format!(
                    "partition {id}: the samples of {} in {name} are given up",
                    block.date()
                ),
            );
        } else {
            result = Err(io::Error::other(format!(
                "{name} is missing or corrupt ({reason}): restore it from a backup and restart the broker, or give up its samples by creating the file {}",
                marker.display()
            )));
        }
    }
    result
}

async fn fetch_day(
    partition: &Arc<Partition>,
    peer: BrokerId,
    corrupt: &BlockMeta,
) -> io::Result<Vec<BlockMeta>> {
    let group = partition.group().id();
    let next_offset = partition.series().tsdb.manifest().next_offset;
    let request = serde_json::to_vec(&FetchBlocksRequest {
        day: corrupt.day(),
        next_offset,
    })?;
    let response = partition
        .peers
        .call(
            peer,
            group,
            RpcKind::FetchBlocks,
            request.into(),
            RPC_TIMEOUT,
        )
        .await;
    let Manifest {
        next_offset,
        blocks,
    } = serde_json::from_slice(&response.map_err(io::Error::other)?)?;

    // Its retention may have deleted the day, and late samples may have begun it again.
    if blocks.iter().map(|block| block.samples).sum::<u64>() < corrupt.samples {
        return Err(io::Error::other("it no longer has that day"));
    }
    if corrupt.is_remote && blocks.contains(corrupt) {
        return Err(io::Error::other("it uses the same object"));
    }

    flush_before(partition, Offset(next_offset)).await?;
    let files: Vec<_> = blocks.iter().filter_map(local_block_file).collect();
    fetch_snapshot_files(&partition.peers, peer, group, &partition.log, &files).await?;
    Ok(blocks)
}
