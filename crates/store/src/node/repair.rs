//! Repairs corrupt logs and bases from other brokers, before their Raft groups start.

use std::path::Path;

use aklight_cluster::ReplicaRepair;
use aklight_common::RaftIndex;
use aklight_log::{Log, OpenReport};
use aklight_partition::base::{BaseDir, BaseFile};
use aklight_partition::partition::base_manifest;
use aklight_raft::blocking::spawn_blocking_io;
use aklight_raft::{GroupId, committed_hint, state_of_checkpoint};

use super::{NodeContext, NodeError};

impl NodeContext {
    /// Repairs any corruption in the metadata's log with entries fetched from other brokers, and returns the log. If
    /// there are no other brokers, corruption is an error unless a checkpoint covers the corrupt part.
    pub(super) async fn repair_metadata_log(
        &self,
        log: Log,
        report: OpenReport,
    ) -> Result<Log, NodeError> {
        if !self.peers.others().is_empty() {
            let dir = self.data_dir.metadata();
            return self.repair_log(GroupId::Metadata, &dir, log, report).await;
        }

        let checkpoint = log
            .read_checkpoint()
            .ok()
            .flatten()
            .map(|(index, _)| index.next());
        match report
            .corruptions
            .iter()
            .find(|d| Some(d.resume_index) > checkpoint)
        {
            Some(lost) => Err(NodeError::MetadataCorrupt(
                lost.segment.display().to_string(),
            )),
            None => Ok(log),
        }
    }

    /// Fetches any missing entries of a log from other brokers, and returns the repaired log.
    pub(super) async fn repair_log(
        &self,
        id: GroupId,
        dir: &Path,
        log: Log,
        report: OpenReport,
    ) -> Result<Log, NodeError> {
        if report.corruptions.is_empty() && report.missing_tail.is_none() {
            return Ok(log);
        }
        log.close();

        // Registering the inactive replica lets the other brokers read the intact, committed entries of this log. They
        // may need these entries to repair their own logs.
        let committed = committed_hint(&log);
        self.rpc_handler
            .register_inactive(id, log.clone(), committed);

        let repairer = ReplicaRepair {
            log: &log,
            peers: &self.peers,
            events: &self.events,
            committed: RaftIndex(committed),
        };
        let repair = repairer.repair(id, dir);
        self.unless_removed(async { Ok(repair.await?) }).await?;
        Ok(self.open(id, dir).await?.0)
    }

    /// Replaces the base of a partition by that of another broker if one of its files is corrupt or missing. Returns
    /// whether it has done so. The log is closed in that case, and may lack entries when it is opened again.
    pub(super) async fn repair_base(
        &self,
        id: GroupId,
        dir: &BaseDir,
        log: &Log,
    ) -> Result<bool, NodeError> {
        let checked = log.clone();
        let checked_dir = dir.clone();
        let permit = self.open_permits.acquire().await;
        let is_intact = spawn_blocking_io(move || {
            let Some((_, checkpoint)) = checked.read_checkpoint().map_err(std::io::Error::other)?
            else {
                return Ok(true);
            };
            let files = base_manifest(state_of_checkpoint(&checkpoint)?)?.files;
            files.into_iter().try_fold(true, |all, file| {
                Ok(all && BaseFile::is_intact(&checked_dir, file)?)
            })
        });

        // An unreadable checkpoint is reported when the group starts.
        if is_intact.await.unwrap_or(true) {
            return Ok(false);
        }

        drop(permit);
        log.close();
        let committed = RaftIndex(committed_hint(log));
        let repairer = ReplicaRepair {
            log,
            peers: &self.peers,
            events: &self.events,
            committed,
        };
        self.unless_removed(async { Ok(repairer.replace_base(id).await?) })
            .await?;
        Ok(true)
    }
}
