//! The data directory of a broker, and the file that identifies its broker.
//!
//! ```text
//! data/lock               locked while a broker runs here, because two brokers would corrupt each other's logs
//! data/broker.json        the format version, and the broker and the cluster that own this directory
//! data/streams.json       the streams whose partitions have been created here
//! data/cluster.secret     the cluster's secret, unless it is kept elsewhere
//! data/metadata.log/      the metadata's log
//! data/partition_0.log/   the log of partition 0, and so on
//! ```
//!
//! `broker.json` also holds the directory's *incarnation*, a random id generated when the directory was first used. The
//! cluster stores it. A broker that comes back with a different incarnation has lost its disk, and with it votes and
//! records that other brokers rely on.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_auth::{SECRET_FILE, SETTINGS_SECRET_FILE};
use aklight_common::{BrokerId, PartitionId};
use aklight_log::disk::{DiskLock, replace_file};
use aklight_log::{Disk, read_checkpoint};
use aklight_partition::streams::StreamTable;
use aklight_raft::{Peer, state_of_checkpoint};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::disk::read;
use crate::metadata::{FORMAT_VERSION_MIN, FormatError, check_format_version, strip_format_line};

/// The file that holds the last disk error, until its alert is resolved.
const DISK_ERROR_FILE: &str = "disk_error";

/// The file that holds a copy of the table of streams (see `node/streams.rs`).
pub const STREAMS_FILE: &str = "streams.json";

/// The file that a backup locks while it determines the ends of the logs. The broker writes no marker of a transaction
/// meanwhile, because the backup could have it without the decision, and moves no message between queues. The file is
/// in the directory of the metadata's log, and exists from the first marker or move on.
pub const BACKUP_LOCK_FILE: &str = "backup.lock";

/// A file with the name of a partition's directory and this suffix says that an operator accepts the loss of its
/// records.
const LOST_SUFFIX: &str = ".lost";

/// The directory of the metadata's log.
pub const METADATA_DIR: &str = "metadata.log";

/// The name of the file that identifies the broker of a data directory. Every broker's directory has one.
pub const IDENTITY_FILE: &str = "broker.json";

/// Returns whether a file or directory called `name` is expected in a broker's data directory. `lost+found` is
/// expected, because the file system creates it if the data directory is the root of a separate disk.
#[must_use]
pub fn is_expected_entry(name: &str) -> bool {
    let has_known_prefix = [
        IDENTITY_FILE,
        STREAMS_FILE,
        SECRET_FILE,
        SETTINGS_SECRET_FILE,
        METADATA_DIR,
        "partition_",
    ]
    .iter()
    .any(|own| name.starts_with(own));
    has_known_prefix || matches!(name, "lock" | "lost+found" | DISK_ERROR_FILE)
}

/// Returns whether an entry called `name` shows that its directory holds a broker's data. Each log does, because the
/// other files may be lost.
#[must_use]
pub fn is_data_entry(name: &str) -> bool {
    name == IDENTITY_FILE || name == METADATA_DIR || partition_of_dir(name).is_some()
}

/// Returns whether the data directory `dir` belongs to a cluster of more than one broker. Returns false if the
/// directory cannot be read.
#[must_use]
pub fn has_peers(disk: &dyn Disk, dir: &Path) -> bool {
    let bytes = read(disk, &dir.join(IDENTITY_FILE)).unwrap_or_default();
    serde_json::from_slice::<BrokerIdentity>(&bytes)
        .is_ok_and(|identity| !identity.peers.is_empty())
}

/// Sets [`BrokerIdentity::is_restored`] in a directory in which no broker runs. A file that cannot be decoded is left
/// as it is, because no broker starts with it.
///
/// # Errors
/// When the file cannot be written.
pub fn set_restored(disk: &dyn Disk, dir: &Path, is_restored: bool) -> io::Result<()> {
    let bytes = read(disk, &dir.join(IDENTITY_FILE)).unwrap_or_default();
    let Ok(identity) = serde_json::from_slice(&bytes) else {
        return Ok(());
    };
    let bytes = serde_json::to_vec(&BrokerIdentity {
        is_restored,
        ..identity
    })?;
    replace_file(disk, dir, IDENTITY_FILE, &[&bytes])
}

/// Checks that this release reads the format of the data directory `dir`. Call this before anything in it is written or
/// locked. A directory whose format cannot be determined passes, because it is new, or reading it reports its
/// corruption.
///
/// # Errors
/// `Format` if the directory needs another release. Trying again does not help.
pub fn check_format(disk: &dyn Disk, dir: &Path) -> Result<(), DataDirError> {
    let identity = read(disk, &dir.join(IDENTITY_FILE)).unwrap_or_default();
    let checked = if let Ok(StoredFormat { format_version }) = serde_json::from_slice(&identity) {
        format_version
            .ok_or(FormatError::Older)
            .and_then(check_format_version)
    } else if let Ok(Some((_, checkpoint))) = read_checkpoint(disk, &dir.join(METADATA_DIR))
        && let Ok(state) = state_of_checkpoint(&checkpoint)
    {
        strip_format_line(state).map(drop)
    } else {
        Ok(())
    };

    checked.map_err(|cause| DataDirError::Format {
        dir: dir.to_owned(),
        cause,
    })
}

/// The part of `broker.json` that can be decoded in every format.
#[derive(Deserialize)]
struct StoredFormat {
    format_version: Option<u32>,
}

/// Why a directory cannot be used as a broker's data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The directory has a format that this release does not read.
    #[error("{} cannot be used: {cause}", dir.display())]
    Format {
        /// The directory.
        dir: PathBuf,
        /// Whether the format is older or newer.
        cause: FormatError,
    },
    /// Another process uses the directory.
    #[error("{} is in use by another broker{holder}: stop that one, or give this one a --data-dir of its own", dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// The text ` (process ID)` for the error message, or empty if the process is not known.
        holder: String,
    },
    /// The directory belongs to another broker of the cluster.
    #[error("{} belongs to broker {stored}, and this one is started with --node-id {given}: start it with --node-id {stored}, or give it a --data-dir of its own", dir.display())]
    BrokerIdMismatch {
        /// The directory.
        dir: PathBuf,
        /// The broker that the directory belongs to.
        stored: u64,
        /// The id of the broker that now tries to use the directory (`--node-id`).
        given: BrokerId,
    },
    /// A log that was in the directory is missing.
    #[error("{} is missing. It held votes and records that the other brokers rely on: restore exactly this directory (not an older copy), or replace this broker: aklight cluster replace {broker} NEW@HOST:PORT", dir.display())]
    LogMissing {
        /// The log's directory.
        dir: PathBuf,
        /// The id of this broker.
        broker: u64,
    },
    /// The only copy of a partition is missing.
    #[error("{0} is missing, and no other broker has its records: put the directory back, or restore a backup. To continue without these records and the history of their samples, create the empty file {0}{LOST_SUFFIX}", dir.display())]
    PartitionMissing {
        /// The partition's directory.
        dir: PathBuf,
    },
    /// The broker was removed from its cluster, according to its `broker.json`.
    #[error(
        "broker {broker} was removed from cluster {cluster}, according to {}, and the id of a removed broker is never reused: add this broker under a new id (aklight cluster add NEW@HOST:7090), and start it with --node-id NEW and an empty --data-dir. If this broker was not removed (for example because the directory is an old copy of another cluster), delete \"is_removed\" from that file: the broker then checks with the other brokers again", file.display()
    )]
    Removed {
        /// The file `broker.json` that records the removal.
        file: PathBuf,
        /// The broker.
        broker: BrokerId,
        /// The cluster.
        cluster: String,
    },
    /// The file system returned an error.
    #[error("{} cannot be used as --data-dir: {what}: {cause}; it must be a directory that this user may write to, on a disk with free space", dir.display())]
    Io {
        /// The directory.
        dir: PathBuf,
        /// What failed.
        what: &'static str,
        /// The error from the system.
        cause: io::Error,
    },
    /// The identity file cannot be decoded.
    #[error("{} does not identify the broker that owns this directory ({cause}): write {{\"format_version\":{FORMAT_VERSION_MIN},\"broker\":N}} into it, where N is the --node-id that was used with this directory", file.display())]
    InvalidIdentity {
        /// The file.
        file: PathBuf,
        /// What is wrong with the file.
        cause: serde_json::Error,
    },
}

/// The broker and the cluster that a directory belongs to. Most fields are optional, so that a user can replace a
/// corrupt file ([`DataDirError::InvalidIdentity`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerIdentity {
    /// The format version of the data in the directory.
    format_version: u32,
    /// The id of the broker that the directory belongs to.
    pub broker: u64,
    /// The random id that was created when the directory was first used.
    #[serde(default)]
    pub incarnation: String,
    /// The id of the cluster; empty until the cluster is formed or joined.
    #[serde(default)]
    pub cluster: String,
    /// The id and address of each broker that formed the cluster. Empty if this broker joined the cluster later, or
    /// started as a single broker.
    #[serde(default)]
    pub initial_members: Vec<Peer>,
    /// The id and address of each other broker of the cluster, as last known. If the list is not empty, this
    /// broker shares its records with other brokers. It must then not run as a single broker, whatever `--peers`
    /// says.
    #[serde(default)]
    pub peers: Vec<Peer>,
    /// Whether the logs of all partitions have been created in this directory. If so, a missing log means that data was
    /// lost.
    #[serde(default)]
    pub is_complete: bool,
    /// Whether this broker has learned that it was removed from its cluster. The flag is stored because the broker may
    /// be unable to check again at its next start: the brokers that reported the removal may no longer exist by then.
    #[serde(default)]
    pub is_removed: bool,
    /// Whether the directory was restored from a backup of another one. Both have the same objects in the object store,
    /// so this broker deletes none.
    #[serde(default)]
    pub is_restored: bool,
}

impl BrokerIdentity {
    /// Whether a broker has written this file, and has then neither formed nor joined a cluster.
    const fn has_never_joined(&self) -> bool {
        !self.incarnation.is_empty() && self.cluster.is_empty() && !self.is_complete
    }
}

/// A broker's data directory, which is locked as long as this value exists.
pub struct DataDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    state: Mutex<IdentityFileState>,
    _lock: Box<dyn DiskLock>,
}

/// The content of `broker.json`.
struct IdentityFileState {
    identity: BrokerIdentity,
    /// Whether the incarnation has been written to disk.
    is_persisted: bool,
}

impl DataDir {
    /// Creates the directory if it does not exist, locks it, and checks that it belongs to this broker. A new directory
    /// gets `incarnation`, which is written to disk with the first change to `broker.json`.
    ///
    /// # Errors
    /// When the directory cannot be used. The message says what to do.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        broker: BrokerId,
        incarnation: String,
    ) -> Result<Self, DataDirError> {
        check_format(&*disk, dir)?;

        let failed = |what| {
            move |cause| DataDirError::Io {
                dir: dir.to_owned(),
                what,
                cause,
            }
        };
        disk.create_dir_all(dir)
            .map_err(failed("it cannot be created"))?;

        let lock = lock(&*disk, dir)?;
        let path = dir.join(IDENTITY_FILE);
        let new = BrokerIdentity {
            format_version: FORMAT_VERSION_MIN,
            broker: broker.0,
            incarnation: incarnation.clone(),
            cluster: String::new(),
            initial_members: Vec::new(),
            peers: Vec::new(),
            is_complete: false,
            is_removed: false,
            is_restored: false,
        };
        let stored: Option<BrokerIdentity> = match read(&*disk, &path) {
            Ok(bytes) => Some(serde_json::from_slice(&bytes).map_err(|cause| {
                DataDirError::InvalidIdentity {
                    file: path.clone(),
                    cause,
                }
            })?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(failed("broker.json cannot be read")(error)),
        };

        let has_partitions = || {
            let names = disk.list(dir).map_err(failed("it cannot be read"))?;
            Ok::<_, DataDirError>(names.iter().any(|name| partition_of_dir(name).is_some()))
        };
        let (identity, is_new) = match stored {
            None => (new, true),
            // A broker with an empty disk is refused by its cluster, and must then start here under another id.
            Some(stored)
                if stored.broker != broker.0 && stored.has_never_joined() && !has_partitions()? =>
            {
                (new, true)
            }
            Some(stored) if stored.broker != broker.0 => {
                return Err(DataDirError::BrokerIdMismatch {
                    dir: dir.to_owned(),
                    stored: stored.broker,
                    given: broker,
                });
            }
            Some(stored) if stored.is_removed => {
                return Err(DataDirError::Removed {
                    file: path,
                    broker,
                    cluster: stored.cluster,
                });
            }
            Some(mut stored) => {
                // A file that a user has written to replace a corrupt one has no incarnation.
                let is_new = stored.incarnation.is_empty();
                if is_new {
                    stored.incarnation = incarnation;
                }
                (stored, is_new)
            }
        };

        let state = Mutex::new(IdentityFileState {
            identity,
            is_persisted: !is_new,
        });
        Ok(Self {
            disk,
            dir: dir.to_owned(),
            state,
            _lock: lock,
        })
    }

    /// Returns the current content of the identity file.
    pub fn identity(&self) -> BrokerIdentity {
        self.state.lock().identity.clone()
    }

    /// Writes the incarnation of a new directory to disk. This must happen before another broker learns it.
    pub(crate) fn persist_identity(&self) -> Result<(), DataDirError> {
        self.update_identity(|_| ())
    }

    /// Stores the cluster that this directory belongs to from now on. If the cluster was just formed, also stores the
    /// brokers that formed it.
    pub(crate) fn set_cluster(
        &self,
        cluster: &str,
        initial_members: Vec<Peer>,
    ) -> Result<(), DataDirError> {
        self.update_identity(|identity| {
            cluster.clone_into(&mut identity.cluster);
            identity.initial_members = initial_members;
        })
    }

    /// Records that the directory may hold data of this format version. The recorded version never decreases.
    pub fn raise_format_version(&self, version: u32) -> Result<(), DataDirError> {
        self.update_identity(|identity| {
            identity.format_version = identity.format_version.max(version)
        })
    }

    /// Stores the other members of the cluster.
    pub fn set_peers(&self, peers: Vec<Peer>) -> Result<(), DataDirError> {
        self.update_identity(|identity| identity.peers = peers)
    }

    /// Records in `broker.json` that the logs of all partitions have been created in this directory.
    pub fn mark_complete(&self) -> Result<(), DataDirError> {
        self.update_identity(|identity| identity.is_complete = true)
    }

    /// Records in `broker.json` that this broker was removed from its cluster. If the write fails, this broker has to
    /// learn of its removal from the other brokers again at its next start.
    pub fn mark_removed(&self) {
        if let Err(error) = self.update_identity(|identity| identity.is_removed = true) {
            tracing::warn!(%error, "cannot record in the data directory that this broker was removed");
        }
    }

    /// Returns the disk error that an earlier run has saved, if there is one.
    pub fn disk_error(&self) -> Option<String> {
        let bytes = read(&*self.disk, &self.dir.join(DISK_ERROR_FILE)).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Saves a disk error, or removes the saved one. The file is not synced, because the disk may still be failing, and
    /// the page cache outlives the process.
    pub fn set_disk_error(&self, error: Option<&str>) -> io::Result<()> {
        let path = self.dir.join(DISK_ERROR_FILE);
        let Some(error) = error else {
            return self.disk.remove(&path);
        };
        self.disk
            .create(&path)?
            .write_at(&[IoSlice::new(error.as_bytes())], 0)
            .map(drop)
    }

    /// Applies `change` to the content of `broker.json`. Writes the file unless it has the new content already.
    fn update_identity(
        &self,
        change: impl FnOnce(&mut BrokerIdentity),
    ) -> Result<(), DataDirError> {
        let mut state = self.state.lock();
        let mut identity = state.identity.clone();
        change(&mut identity);
        if state.is_persisted && identity == state.identity {
            return Ok(());
        }

        let written = serde_json::to_vec(&identity)
            .map_err(io::Error::from)
            .and_then(|bytes| replace_file(&*self.disk, &self.dir, IDENTITY_FILE, &[&bytes]));
        written.map_err(|cause| DataDirError::Io {
            dir: self.dir.clone(),
            what: "broker.json cannot be written",
            cause,
        })?;
        *state = IdentityFileState {
            identity,
            is_persisted: true,
        };
        Ok(())
    }

    /// Returns the directory of a partition's log.
    pub fn partition(&self, id: PartitionId) -> PathBuf {
        self.dir.join(partition_dir_name(id))
    }

    /// Returns the partitions that have a directory.
    pub fn partition_dirs(&self) -> io::Result<Vec<PartitionId>> {
        Ok(self
            .disk
            .list(&self.dir)?
            .iter()
            .filter_map(|name| partition_of_dir(name))
            .collect())
    }

    /// Returns the table that [`Self::save_streams`] has saved, if there is one. The metadata has it too.
    pub fn saved_streams(&self) -> Option<Arc<StreamTable>> {
        read_saved_streams(&*self.disk, &self.dir)
    }

    /// Records that the logs of all partitions of these streams have been created in this directory.
    pub fn save_streams(&self, streams: &StreamTable) -> io::Result<()> {
        let bytes = serde_json::to_vec(streams)?;
        replace_file(&*self.disk, &self.dir, STREAMS_FILE, &[&bytes])
    }

    /// Returns the number of consecutive partitions from 0 on that have a log in this directory.
    pub fn count_partition_dirs(&self) -> u32 {
        let mut count = 0;
        while self.is_populated(&self.partition(PartitionId(count))) {
            count += 1;
        }
        count
    }

    /// Returns the directory of the metadata's log.
    pub fn metadata(&self) -> PathBuf {
        self.dir.join(METADATA_DIR)
    }

    /// Checks that the directory of a log still exists. Other brokers rely on the log, so a lost log must not be
    /// silently replaced by an empty one. The check is skipped if the log may not have been created yet, or if the
    /// cluster has a single broker.
    ///
    /// # Errors
    /// When the directory existed before and is missing now.
    pub fn check_log_exists(&self, dir: &Path, has_peers: bool) -> Result<(), DataDirError> {
        let identity = self.identity();
        if has_peers && identity.is_complete && !self.is_populated(dir) {
            return Err(DataDirError::LogMissing {
                dir: dir.to_owned(),
                broker: identity.broker,
            });
        }
        Ok(())
    }

    /// Checks that the only copy of a partition still exists. If an operator has accepted its loss, `create` writes a
    /// replacement to the directory that it is given. Returns whether that has happened.
    ///
    /// # Errors
    /// When the directory existed before and is missing now, or the disk fails.
    pub fn check_only_replica(
        &self,
        id: PartitionId,
        create: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<bool, DataDirError> {
        let dir = self.partition(id);
        if !self.identity().is_complete || self.is_populated(&dir) {
            return Ok(false);
        }
        let accepted = self.dir.join(format!("partition_{id}.log{LOST_SUFFIX}"));
        if self.disk.open_read(&accepted).is_err() {
            return Err(DataDirError::PartitionMissing { dir });
        }

        // A log that is written halfway would look like an empty partition.
        let partial = self.dir.join(format!("partition_{id}.new"));
        let replace = || {
            for name in self.disk.list(&partial).unwrap_or_default() {
                self.disk.remove(&partial.join(name))?;
            }
            create(&partial)?;
            self.disk.rename(&partial, &dir)?;
            self.disk.remove(&accepted)?;
            self.disk.sync_dir(&self.dir)
        };

        replace().map_err(|cause| DataDirError::Io {
            dir: self.dir.clone(),
            what: "a lost partition cannot be replaced",
            cause,
        })?;
        Ok(true)
    }

    /// Returns whether a directory inside this one contains files.
    pub fn is_populated(&self, dir: &Path) -> bool {
        self.disk.list(dir).is_ok_and(|names| !names.is_empty())
    }
}

pub(crate) fn partition_dir_name(id: PartitionId) -> String {
    format!("partition_{id}.log")
}

/// Returns the partition whose log has this directory name.
pub(crate) fn partition_of_dir(name: &str) -> Option<PartitionId> {
    name.strip_prefix("partition_")?
        .strip_suffix(".log")?
        .parse()
        .ok()
        .map(PartitionId)
}

pub(crate) fn read_saved_streams(disk: &dyn Disk, dir: &Path) -> Option<Arc<StreamTable>> {
    let bytes = read(disk, &dir.join(STREAMS_FILE)).ok()?;
    let warn = |error: &_| {
        tracing::warn!(%error, "{STREAMS_FILE} is corrupt, and the broker writes it again");
    };
    serde_json::from_slice(&bytes).inspect_err(warn).ok()
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn DiskLock>, DataDirError> {
    let failed = |cause| DataDirError::Io {
        dir: dir.to_owned(),
        what: "it cannot be locked",
        cause,
    };
    let path = dir.join("lock");
    match disk.lock(&path) {
        Ok(lock) => {
            // Write the process id into the lock file, so that users can see which process holds the lock. Locking
            // also works with an empty file.
            let process = format!("{}\n", std::process::id());
            let written = disk.open(&path).and_then(|file| {
                file.set_size(0)?;
                file.write_at(&[IoSlice::new(process.as_bytes())], 0)
            });
            if let Err(error) = written {
                tracing::debug!(%error, "cannot write the process id into the lock file");
            }
            Ok(lock)
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            let bytes = read(disk, &path).unwrap_or_default();
            let holder = String::from_utf8_lossy(&bytes).trim().to_owned();
            let holder = if holder.is_empty() {
                holder
            } else {
                format!(" (process {holder})")
            };
            Err(DataDirError::InUse {
                dir: dir.to_owned(),
                holder,
            })
        }
        Err(error) => Err(failed(error)),
    }
}
