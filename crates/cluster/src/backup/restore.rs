//! Writes the data directory of one broker of a new cluster from a backup.
//!
//! The result depends only on the backup and the list of brokers. So each host restores by itself, and all agree on the
//! cluster's id and on the placement of the replicas.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_common::clock::SharedClock;
use aklight_common::{BrokerId, PartitionId};
use aklight_log::Disk;
use aklight_log::disk::{remove_if_exists, write_all_at};
use aklight_partition::base::BaseDir;
use aklight_partition::partition::localized_state;
use aklight_partition::partition::lost::create_lost_partition;
use aklight_partition::read::backup::{BackupEntry, PartitionManifest};
use aklight_partition::streams::StreamTable;
use aklight_raft::{LogRestorer, Peer, ReplicatedStateMachine, state_of_checkpoint};

use super::{
    BackupHeader, FIRST_PART, LAST_PART, METADATA_PART, decode, describe_partition, read_metadata,
    transactions_version,
};
use crate::data_dir::{DataDir, partition_dir_name};
use crate::metadata::{BrokerInfo, check_format_version};

/// Receives the parts of a backup in their order.
pub struct ClusterRestore {
    disk: Arc<dyn Disk>,
    clock: SharedClock,
    dir: PathBuf,
    broker: BrokerId,
    peers: Vec<Peer>,
    cluster: u128,
    /// The checkpoint of the metadata, and the streams of the new cluster.
    metadata: Option<(Vec<u8>, StreamTable)>,
    /// The version of the table of transactions in that checkpoint.
    transactions_version: u64,
    /// The partition that is being written.
    current: Option<(PartitionId, LogRestorer)>,
    /// The streams whose replication factor is higher than the number of brokers, and is reset to the default.
    pub reduced_streams: Vec<String>,
    /// The partitions that the backup does not have. Their records are recorded as lost.
    pub missing: Vec<String>,
    /// Whether the last part has been added.
    pub is_complete: bool,
}

fn invalid(part: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("{part} is not expected here: name a file that `aklight backup` wrote"),
    )
}

impl ClusterRestore {
    /// Prepares to restore into the empty directory `dir`. `peers` lists all brokers of the new cluster, `broker`
    /// included.
    #[must_use]
    pub fn new(
        disk: Arc<dyn Disk>,
        clock: SharedClock,
        dir: &Path,
        broker: BrokerId,
        mut peers: Vec<Peer>,
    ) -> Self {
        peers.sort_by_key(|peer| peer.id);
        Self {
            disk,
            clock,
            dir: dir.to_owned(),
            broker,
            peers,
            cluster: 0,
            metadata: None,
            transactions_version: 0,
            current: None,
            reduced_streams: Vec::new(),
            missing: Vec::new(),
            is_complete: false,
        }
    }

    /// Adds the next part.
    ///
    /// # Errors
    /// When the part is invalid, or the disk fails.
    pub fn add(&mut self, part: &str, bytes: &[u8]) -> io::Result<()> {
        match part {
            FIRST_PART => {
                let BackupHeader { format, id } = serde_json::from_slice(bytes)?;
                check_format_version(format).map_err(io::Error::other)?;

                // Brokers that were restored with different lists must not take each other for members.
                let peers: String = self
                    .peers
                    .iter()
                    .map(|peer| format!("{}@{},", peer.id, peer.address))
                    .collect();
                self.cluster = id ^ (u128::from(crc32c::crc32c(peers.as_bytes())) << 96);

                // A single broker has nobody to agree with, and two restores of one backup must not share their
                // objects.
                if self.peers.len() == 1 {
                    self.cluster = rand::random();
                }
                Ok(())
            }
            METADATA_PART => {
                let (metadata, streams) = read_metadata(bytes)?;
                let ids: Vec<_> = self.peers.iter().map(|peer| peer.id.0).collect();
                self.reduced_streams = streams
                    .iter()
                    .filter(|stream| stream.settings.replicas > Some(ids.len() as u32))
                    .map(|stream| stream.name.clone())
                    .collect();

                let streams = streams.relocated(&ids);
                self.transactions_version = transactions_version(&metadata);
                self.metadata = Some((bytes.to_vec(), streams));
                Ok(())
            }
            LAST_PART => {
                let (metadata, streams) = read_metadata(bytes)?;
                self.finish(&streams, transactions_version(&metadata))
            }
            _ => self.add_to_partition(part, bytes),
        }
    }

    fn partition_dir(&self, id: PartitionId) -> PathBuf {
        self.dir.join(partition_dir_name(id))
    }

    fn remove_partition(&self, id: PartitionId) -> io::Result<()> {
        let dir = self.partition_dir(id);
        let Ok(names) = self.disk.list(&dir) else {
            return Ok(());
        };
        for name in &names {
            remove_if_exists(&*self.disk, &dir.join(name))?;
        }
        self.disk.remove_dir(&dir)
    }

    /// Finishes the log of the partition that is being written, if there is one.
    fn finish_partition(&mut self) -> io::Result<()> {
        if let Some((_, log)) = self.current.take() {
            log.finish()?;
        }
        Ok(())
    }

    fn add_to_partition(&mut self, part: &str, bytes: &[u8]) -> io::Result<()> {
        let levels: Vec<_> = part.split('/').collect();
        let (["cluster", id, rest @ ..], Some((_, streams))) = (&levels[..], &self.metadata) else {
            return Err(invalid(part));
        };
        let id = PartitionId(id.parse().map_err(|_| invalid(part))?);
        let is_member = |peer: &&Peer| streams.is_replica(id, peer.id);
        let members: Vec<_> = self.peers.iter().filter(is_member).cloned().collect();
        if rest == ["missing"] {
            self.missing.push(describe_partition(streams, id));
        }
        if !streams.is_replica(id, self.broker) {
            return Ok(());
        }

        let current = self.current.as_ref().filter(|(current, _)| *current == id);
        match (rest, current) {
            (["missing"], _) => {
                self.finish_partition()?;
                self.remove_partition(id)?;

                let dir = BaseDir::local(self.disk.clone(), self.partition_dir(id));
                create_lost_partition(
                    dir,
                    &members,
                    serde_json::from_slice(bytes)?,
                    self.clock.clone(),
                )
            }
            (["manifest"], _) => {
                self.finish_partition()?;
                self.remove_partition(id)?;

                let log = LogRestorer::create(
                    self.disk.clone(),
                    &self.partition_dir(id),
                    &members,
                    self.clock.clone(),
                )?;
                if let Some(snapshot) = decode::<PartitionManifest>(bytes)?.snapshot {
                    let state = localized_state(state_of_checkpoint(&snapshot.0)?)?;
                    log.install(&snapshot.0, &state)?;
                }
                self.current = Some((id, log));
                Ok(())
            }
            (["file", name, position], Some(_))
                if name.ends_with(".base") || name.ends_with(".block") =>
            {
                let path = self.partition_dir(id).join(name);
                let position = position.parse().map_err(|_| invalid(part))?;
                let file = if position == 0 {
                    self.disk.create(&path)
                } else {
                    self.disk.open(&path)
                }?;
                write_all_at(&*file, &mut [IoSlice::new(bytes)], position)
            }
            (["entries", _], Some((_, log))) => {
                let entries = decode::<Vec<BackupEntry>>(bytes)?
                    .into_iter()
                    .map(|entry| entry.without_marker_after(self.transactions_version).into())
                    .collect();
                log.append(entries)
            }
            _ => Err(invalid(part)),
        }
    }

    /// Writes the metadata and the identity of the broker. `last` is the table of streams at the end of the backup, and
    /// `last_version` the version of the table of transactions then.
    fn finish(&mut self, last: &StreamTable, last_version: u64) -> io::Result<()> {
        self.finish_partition()?;
        let (checkpoint, streams) = self.metadata.take().ok_or_else(|| invalid(LAST_PART))?;
        for id in streams.partitions().filter(|id| last.is_deleted(*id)) {
            self.remove_partition(id)?;
        }

        let streams = Arc::new(streams.without_deleted(last));
        let incarnation =
            |broker: BrokerId| format!("{:032x}", self.cluster ^ u128::from(broker.0));
        let info = |peer: &Peer| {
            let info = BrokerInfo {
                incarnation: incarnation(peer.id),
                peer: peer.address.clone(),
                ..BrokerInfo::default()
            };
            (peer.id.0, info)
        };

        let (metadata, _) = read_metadata(&checkpoint)?;
        metadata.relocate(
            self.peers.iter().map(info).collect(),
            streams.clone(),
            last_version,
        );

        let dir = DataDir::open(
            self.disk.clone(),
            &self.dir,
            self.broker,
            incarnation(self.broker),
        )
        .map_err(io::Error::other)?;
        let log = LogRestorer::create(
            self.disk.clone(),
            &dir.metadata(),
            &self.peers,
            self.clock.clone(),
        )?;
        log.install(&checkpoint, &metadata.checkpoint()?)?;
        log.finish()?;
        dir.save_streams(&streams)?;

        let others = self
            .peers
            .iter()
            .filter(|peer| peer.id != self.broker)
            .cloned()
            .collect();
        dir.set_cluster(&format!("{:032x}", self.cluster), Vec::new())
            .map_err(io::Error::other)?;
        dir.set_peers(others).map_err(io::Error::other)?;
        dir.mark_complete().map_err(io::Error::other)?;
        self.is_complete = true;
        Ok(())
    }
}
