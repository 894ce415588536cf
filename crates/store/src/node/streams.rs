//! Opens and deletes the local replicas of partitions, as the table of streams changes.
//!
//! The data directory keeps a copy of the table, which is saved when all its partitions exist there. So a log that is
//! missing later is known to be lost, and is not silently created again.
//!
//! A partition that has moved away may come back. So a marker file shows that a directory is being deleted, and that
//! its remaining files must not be opened.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, PartitionId, boxed};
use aklight_log::Disk;
use aklight_log::disk::remove_dir_all;
use aklight_partition::partition::{Partition, Partitions, StartedReplica};
use aklight_partition::streams::StreamTable;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_raft::{BootstrapMode, Peer};
use futures_util::{StreamExt, stream};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{GROUPS_AT_ONCE, NodeContext, NodeError};

/// The backoff after a replica could not be opened or deleted.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long the deletion of a replica that has moved waits for the newest metadata.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// What a new partition of a stream without limits accepts on a full disk, until retention sets its quota.
const FIRST_QUOTA_BYTES: u64 = 64 << 10;

/// The file that marks a directory as partly deleted.
const DELETION_MARKER: &str = "deleted";

impl NodeContext {
    /// Follows the table of streams until `stop` is cancelled.
    #[boxed]
    pub(super) async fn follow_streams(
        self: Arc<Self>,
        partitions: Arc<Partitions>,
        stop: CancellationToken,
    ) {
        let mut changes = partitions.watch_streams();
        let mut last_error = None;
        while !stop.is_cancelled() {
            let streams = changes.borrow_and_update().clone();
            partitions.update_proxies(&streams);
            // Deletions come first, because the new replicas may need their disk space.
            let deleted = self
                .delete_replicas(&partitions, &streams)
                .await
                .map_err(|error| error.to_string());
            let opened = self
                .open_replicas(&partitions, &streams, &stop)
                .await
                .map_err(|error| error.to_string());
            for partition in partitions.all().iter() {
                if let Some(stream) = streams.for_partition(partition.id) {
                    partition.log.set_segment_bytes(
                        stream.policy(&partitions.stream_defaults()).segment_bytes,
                    );
                    partition.log.set_segment_codec(stream.segment_codec());
                }
            }

            let error = deleted.and(opened).err();
            if error != last_error
                && let Some(error) = &error
            {
                self.events.warn(
                    "streams",
                    format!("a replica cannot be created or deleted yet: {error}"),
                );
            }

            last_error = error;
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                _ = changes.changed() => {}
                () = sleep(RETRY_INTERVAL), if last_error.is_some() => {}
            }
        }
    }

    /// Returns how this broker begins its replica of a partition that is not in the stream `default`.
    pub(super) fn bootstrap_mode(&self, streams: &StreamTable, id: PartitionId) -> BootstrapMode {
        let members = streams
            .range_of(id)
            .into_iter()
            .flat_map(|range| &range.members);
        let mut members: Vec<_> = members
            .map(|(id, address)| Peer {
                id: BrokerId(*id),
                address: address.clone(),
            })
            .collect();
        let assignment = streams.assignment(id);
        if let Some(assignment) = assignment {
            // Until the first reassignment ends, the replicas are those with which the partition was created.
            let is_initial = assignment.floor.is_none()
                && streams.held_since(id, self.config.broker)
                    == streams.range_of(id).map(|range| range.version);
            members.retain(|member| is_initial && assignment.replicas.contains(&member.id.0));
        }

        if members.iter().all(|member| member.id != self.config.broker) {
            return BootstrapMode::Join;
        }

        // The first member becomes the leader.
        let preferred = assignment.and_then(|assignment| {
            members
                .iter()
                .position(|member| member.id.0 == assignment.replicas[0])
        });
        let rotation = preferred.unwrap_or(id.0 as usize % members.len());
        members.rotate_left(rotation);
        BootstrapMode::Members(members)
    }

    async fn open_replicas(
        &self,
        partitions: &Partitions,
        streams: &Arc<StreamTable>,
        stop: &CancellationToken,
    ) -> Result<(), NodeError> {
        let is_missing = |id: &PartitionId| {
            !streams.is_revoked(*id, self.config.broker) && partitions.replica(*id).is_none()
        };
        let missing: Vec<_> = streams.partitions().filter(is_missing).collect();
        let opening = missing
            .into_iter()
            .take_while(|_| !stop.is_cancelled())
            .map(|id| self.open_replica(partitions, streams, id));

        let results: Vec<Result<(), NodeError>> = stream::iter(opening)
            .buffer_unordered(GROUPS_AT_ONCE)
            .collect()
            .await;
        results.into_iter().collect::<Result<(), _>>()?;
        if stop.is_cancelled() || streams.version() == 0 {
            return Ok(());
        }

        let data_dir = self.data_dir.clone();
        let streams = streams.clone();
        spawn_blocking_io(move || data_dir.save_streams(&streams))
            .await
            .map_err(NodeError::Streams)
    }

    async fn open_replica(
        &self,
        partitions: &Partitions,
        streams: &StreamTable,
        id: PartitionId,
    ) -> Result<(), NodeError> {
        let disk = self.environment.disk.clone();
        let dir = self.data_dir.partition(id);
        let finishing =
            spawn_blocking_io(move || match disk.open_read(&dir.join(DELETION_MARKER)) {
                Ok(_) => delete_dir(&*disk, &dir),
                Err(_) => Ok(()),
            });
        finishing.await.map_err(NodeError::Streams)?;

        let bootstrap = self.bootstrap_mode(streams, id);
        let partition = self
            .start_partition(id, None, bootstrap, partitions.watch_streams())
            .await?;
        let Some(StartedReplica {
            id,
            group,
            state_machine,
        }) = partition
        else {
            return Ok(());
        };
        partitions.insert(id, group, state_machine, |partition| {
            if let Some(stream) = streams.for_partition(id) {
                let policy = stream.policy(&partitions.stream_defaults());
                partition.log.set_segment_bytes(policy.segment_bytes);
                partition.log.set_segment_codec(stream.segment_codec());
                partition.set_quota(if policy.is_unlimited() {
                    FIRST_QUOTA_BYTES
                } else {
                    u64::MAX
                });
            }
            partition.group().set_electable(true);
        });
        Ok(())
    }

    async fn delete_replicas(
        &self,
        partitions: &Partitions,
        streams: &Arc<StreamTable>,
    ) -> io::Result<()> {
        // A removed broker may still be a voter that no assignment lists. It stops when no group needs it.
        let is_member = !self.rpc_handler.is_removed();
        let is_revoked =
            |id| streams.is_deleted(id) || is_member && streams.is_revoked(id, self.config.broker);
        let deleted: Vec<_> = partitions
            .all()
            .iter()
            .filter(|partition| is_revoked(partition.id))
            .cloned()
            .collect();
        let closing = deleted
            .into_iter()
            .map(|partition| self.close_replica(partitions, partition));
        stream::iter(closing)
            .buffer_unordered(GROUPS_AT_ONCE)
            .count()
            .await;

        // The directories are listed, because a crash may have interrupted an earlier deletion.
        let data_dir = self.data_dir.clone();
        let disk = self.environment.disk.clone();
        let dir = data_dir.clone();
        let mut deleted = spawn_blocking_io(move || dir.partition_dirs()).await?;
        deleted.retain(|id| is_revoked(*id));

        // This table may be outdated. If the partition has come back since, its leader may already count on the
        // replica. The replica is closed by now, so it cannot have taken part in a reassignment that is newer than the
        // barrier.
        let mut confirmed = Ok(());
        if !deleted.iter().all(|id| streams.is_deleted(*id)) {
            confirmed = partitions
                .metadata_group
                .barrier(BARRIER_TIMEOUT)
                .await
                .map_err(io::Error::other);
            let current = partitions.streams();
            deleted.retain(|id| {
                streams.is_deleted(*id)
                    || confirmed.is_ok() && current.is_revoked(*id, self.config.broker)
            });
        }

        if deleted.is_empty() {
            return confirmed;
        }

        // After a power loss, this broker must still know of the deletion, or it would report the logs as lost. On a
        // full disk the logs of deleted streams are deleted regardless, to free space.
        if let Err(error) = partitions.metadata_group.checkpoint().await
            && (error.kind() != io::ErrorKind::StorageFull
                || !deleted.iter().all(|id| streams.is_deleted(*id)))
        {
            return Err(error);
        }

        let streams = streams.clone();
        spawn_blocking_io(move || {
            for id in deleted {
                let dir = data_dir.partition(id);
                if streams.is_deleted(id) {
                    remove_dir_all(&*disk, &dir)?;
                } else {
                    delete_dir(&*disk, &dir)?;
                }
            }
            Ok(())
        })
        .await
        .and(confirmed)
    }

    async fn close_replica(&self, partitions: &Partitions, partition: Arc<Partition>) {
        partitions.detach(&partition);
        self.rpc_handler.unregister(partition.group().id());
        // The result does not matter, because the directory is deleted.
        let _ = partition.group().clone().shutdown().await;
        partitions.remove(partition.id);
    }
}

/// Deletes the directory of a replica, so that after a crash it is complete, or empty, or has the marker.
fn delete_dir(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.create(&dir.join(DELETION_MARKER))?;
    disk.sync_dir(dir)?;
    for name in disk
        .list(dir)?
        .into_iter()
        .filter(|name| name != DELETION_MARKER)
    {
        disk.remove(&dir.join(name))?;
    }
    disk.sync_dir(dir)?;
    remove_dir_all(disk, dir)
}
