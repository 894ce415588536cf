//! Opens the logs of a starting broker, and records in the broker's data folder that these logs exist.
//!
//! Opening a log needs only the disk, not the other brokers. So the broker opens logs in parallel before it knows the
//! number of partitions. It opens only the logs that it will certainly need: those that already have a folder. The
//! exception is a new broker that is alone in its cluster. It takes the number of partitions from its settings, and
//! creates all their logs at once.

use std::io;
use std::path::Path;
use std::sync::Arc;

use aklight_common::PartitionId;
use aklight_log::{Log, OpenError, OpenReport};
use futures_util::future::{try_join, try_join_all};

use super::{Foundation, NodeError};
use crate::config::PARTITIONS_DEFAULT;
use crate::data_dir::DataDir;
use crate::replication::{GroupId, off_the_runtime};

/// The logs of a starting broker.
pub(super) struct Logs {
    pub(super) metadata: (Log, OpenReport),
    /// The partition logs that were opened before the broker knew how many partitions there are, in order from
    /// partition 0.
    pub(super) partitions: Vec<(Log, OpenReport)>,
}

impl Logs {
    /// Infers from the non-empty logs how many partitions this data folder has had. Empty logs do not count, because
    /// they can be left over from a first start that was interrupted before the cluster was created.
    pub(super) fn partitions_kept(&self) -> u32 {
        let holds = |(log, report): &(Log, OpenReport)| {
            let bounds = log.bounds();
            let is_blank = bounds.last.is_none() && bounds.purged.is_none();
            !is_blank || !report.damaged.is_empty() || report.lost_end.is_some()
        };
        let last = self.partitions.iter().rposition(holds);
        last.map_or(0, |last| u32::try_from(last + 1).unwrap_or(u32::MAX))
    }
}

impl Foundation<'_> {
    /// Opens the metadata log and the partition logs found on disk. A new broker without peers creates its partition
    /// logs here.
    pub(super) async fn open_logs(&self, has_others: bool) -> Result<Logs, NodeError> {
        let dir = self.data_dir.metadata();
        let is_new = !has_others && !self.data_dir.holds(&dir);
        let partitions = match self.data_dir.partitions_found() {
            0 if is_new => self.config.partitions.unwrap_or(PARTITIONS_DEFAULT),
            found => found,
        };
        let partitions = (0..partitions).map(PartitionId).map(|id| async move {
            self.open(&GroupId::Partition(id).to_string(), &self.data_dir.partition(id)).await
        });
        let metadata = async { self.open(&GroupId::Metadata.to_string(), &dir).await };
        let (metadata, partitions) = try_join(metadata, try_join_all(partitions)).await?;
        Ok(Logs { metadata, partitions })
    }

    pub(super) async fn open(
        &self,
        name: &str,
        dir: &Path,
    ) -> Result<(Log, OpenReport), NodeError> {
        let open_log = self.environment.open_log.clone();
        let (path, options) = (dir.to_owned(), self.config.log.clone());
        let opened = off_the_runtime(move || Ok(open_log(&path, options))).await;
        let died = |source| OpenError::Io { what: "open", path: dir.to_owned(), source };
        let (log, report) = opened
            .map_err(died)
            .flatten()
            .map_err(|cause| NodeError::Log { name: name.to_owned(), cause })?;
        self.tell(name, &report);
        Ok((log, report))
    }

    /// Adds an event for each problem that was found when a log was opened, such as damage or an unfinished write.
    fn tell(&self, name: &str, report: &OpenReport) {
        for damage in &report.damaged {
            self.events.error(
                "damage",
                format!(
                    "{name}: {} is damaged at byte {} for {} bytes: offsets {} to {} (the last not included) are lost on this broker; the damaged bytes are kept in {}",
                    damage.segment.display(),
                    damage.position,
                    damage.bytes,
                    damage.from,
                    damage.resume,
                    damage.file.display(),
                ),
            );
        }
        if let Some(torn) = &report.torn {
            let text = format!(
                "{name}: {} ended with {} bytes of an unfinished write at byte {}. They were removed; none of them was acknowledged",
                torn.segment.display(),
                torn.bytes,
                torn.position
            );
            self.events.info("torn_tail", text);
        }
        if report.hint_lost {
            let text = format!(
                "{name}: the file that says how far the log was acknowledged is missing or damaged: if records were lost at the end of the log, that loss looks like an unfinished write and is not detected"
            );
            self.events.warn("damage", text);
        }
    }
}

/// Records in `broker.json` that the logs of all partitions have been created. From then on, a missing log counts as
/// lost. A broker in a cluster waits for this write, because the other brokers rely on its logs. A single broker writes
/// in the background, and repeats the write at its next start if a crash prevented it.
pub(super) fn note_complete(data_dir: &Arc<DataDir>, has_others: bool) -> Result<(), NodeError> {
    if has_others {
        return Ok(data_dir.set_complete()?);
    }
    let noted = data_dir.clone();
    tokio::spawn(async move {
        let note = move || noted.set_complete().map_err(io::Error::other);
        if let Err(error) = off_the_runtime(note).await {
            tracing::warn!(%error, "cannot record that the logs of all partitions exist");
        }
    });
    Ok(())
}
