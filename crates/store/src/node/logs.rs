//! Opens the logs of a starting broker, and records in the broker's data directory that these logs exist.
//!
//! Opening a log needs only the disk, not the other brokers. So the broker opens logs in parallel before it knows the
//! number of partitions. It opens only the logs that it will certainly need: those that already have a directory. The
//! exception is a new broker without peers. It takes the number of partitions from its settings, and creates all their
//! logs at once.

use std::io;
use std::path::Path;
use std::sync::Arc;

use aklight_cluster::data_dir::DataDir;
use aklight_common::PartitionId;
use aklight_log::{Log, OpenError, OpenReport};
use aklight_partition::base::BaseDir;
use aklight_partition::partition::lost::create_lost_partition;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_raft::{GroupId, Peer};
use futures_util::future::{try_join, try_join_all};

use super::{NodeContext, NodeError};
use crate::config::PARTITIONS_DEFAULT;

/// The logs of a starting broker.
pub(super) struct OpenedLogs {
    pub(super) metadata: (Log, OpenReport),
    /// The partition logs that were opened before the broker knew how many partitions there are, in order from
    /// partition 0.
    pub(super) partitions: Vec<(Log, OpenReport)>,
}

impl OpenedLogs {
    /// Infers from the non-empty logs how many partitions this data directory has had. Empty logs do not count, because
    /// they can be left over from a first start that was interrupted before the cluster was created.
    pub(super) fn existing_partitions(&self) -> u32 {
        let has_data = |(log, report): &(Log, OpenReport)| {
            let bounds = log.bounds();
            let is_blank = bounds.last.is_none() && bounds.purged.is_none();
            !is_blank || !report.corruptions.is_empty() || report.missing_tail.is_some()
        };
        let last = self.partitions.iter().rposition(has_data);
        last.map_or(0, |last| u32::try_from(last + 1).unwrap_or(u32::MAX))
    }
}

impl NodeContext {
    /// Opens the metadata log and the logs of the stream `default` found on disk. A new broker without peers creates its partition
    /// logs here.
    pub(super) async fn open_logs(&self, has_peers: bool) -> Result<OpenedLogs, NodeError> {
        let dir = self.data_dir.metadata();
        let is_new = !has_peers && !self.data_dir.is_populated(&dir);
        let partitions = match self.data_dir.count_partition_dirs() {
            0 if is_new => self.config.partitions.unwrap_or(PARTITIONS_DEFAULT),
            found => self
                .saved_streams
                .as_ref()
                .map_or(found, |it| it.default_stream().partition_count().min(found)),
        };
        let partitions = (0..partitions).map(PartitionId).map(|id| async move {
            self.open(GroupId::Partition(id), &self.data_dir.partition(id))
                .await
        });
        let metadata = self.open(GroupId::Metadata, &dir);
        let (metadata, partitions) = try_join(metadata, try_join_all(partitions)).await?;
        Ok(OpenedLogs {
            metadata,
            partitions,
        })
    }

    /// Checks that the only copy of a partition exists, or replaces it if an operator has accepted its loss.
    pub(super) fn check_only_replica(&self, id: PartitionId) -> Result<(), NodeError> {
        let configured = self
            .config
            .peers
            .iter()
            .find(|peer| peer.id == self.config.broker);
        let me = Peer {
            id: self.config.broker,
            address: configured
                .map(|peer| peer.address.clone())
                .unwrap_or_default(),
        };
        let create = |path: &Path| {
            let dir = BaseDir::local(self.environment.disk.clone(), path.to_owned());
            create_lost_partition(
                dir,
                &[me],
                self.timestamps.now_us(),
                self.timestamps.clock(),
            )
        };

        if self.data_dir.check_only_replica(id, create)? {
            let text = format!(
                "all records of partition {id} are lost: readers get an error for them, and its objects in the object store are kept"
            );
            self.events.error("corruption", text);
        }
        Ok(())
    }

    pub(super) async fn open(
        &self,
        id: GroupId,
        dir: &Path,
    ) -> Result<(Log, OpenReport), NodeError> {
        let open_log = self.environment.open_log.clone();
        let path = dir.to_owned();
        let options = self.config.log.clone();
        let permit = self.open_permits.acquire().await;
        let opened = spawn_blocking_io(move || Ok(open_log(&path, options))).await;
        drop(permit);

        let io_error = |source| OpenError::Io {
            operation: "open",
            path: dir.to_owned(),
            source,
        };
        let (log, report) = opened
            .map_err(io_error)
            .flatten()
            .map_err(|cause| NodeError::Log {
                name: id.to_string(),
                cause,
            })?;
        self.report_recovery(id, &report);
        Ok((log, report))
    }

    /// Adds an event for each problem that was found when a log was opened, such as corruption or an unfinished write.
    fn report_recovery(&self, id: GroupId, report: &OpenReport) {
        for corruption in &report.corruptions {
            let lost = if corruption.from < corruption.resume {
                format!(
                    "offsets {} to {} (exclusive) are",
                    corruption.from, corruption.resume
                )
            } else {
                format!(
                    "an entry without records before offset {}, such as the outcome of a transaction, is",
                    corruption.resume
                )
            };
            let text = format!(
                "{id}: {} is corrupt at byte {} for {} bytes: {lost} lost on this broker; the corrupt bytes are kept in {}",
                corruption.segment.display(),
                corruption.position,
                corruption.bytes,
                corruption.file.display(),
            );
            self.events.error("corruption", text);
        }

        if let Some(torn) = &report.torn {
            let text = format!(
                "{id}: {} ended with {} bytes of an unfinished write at byte {}. They were removed; none of them was acknowledged",
                torn.segment.display(),
                torn.bytes,
                torn.position
            );
            self.events.info("torn_tail", text);
        }

        if report.hint_lost {
            let text = format!(
                "{id}: the commit hint file is missing or corrupt: if records were lost at the end of the log, that loss looks like an unfinished write and is not detected"
            );
            self.events.warn("corruption", text);
        }
    }
}

/// Records in `broker.json` that the logs of all partitions have been created. From then on, a missing log counts as
/// lost. A broker in a cluster waits for this write, because the other brokers rely on its logs. A single broker writes
/// in the background, and repeats the write at its next start if a crash prevented it.
pub(super) fn mark_complete(data_dir: &Arc<DataDir>, has_peers: bool) -> Result<(), NodeError> {
    if has_peers {
        return Ok(data_dir.mark_complete()?);
    }
    let dir = data_dir.clone();
    tokio::spawn(async move {
        let mark = move || dir.mark_complete().map_err(io::Error::other);
        if let Err(error) = spawn_blocking_io(mark).await {
            tracing::warn!(%error, "cannot record that the logs of all partitions exist");
        }
    });
    Ok(())
}
