//! The data folder of a broker, and the file that says which broker it belongs to.
//!
//! ```text
//! data/lock               locked while a broker runs here, because two brokers would damage each other's logs
//! data/broker.json        which broker of which cluster this folder belongs to
//! data/cluster.secret     the cluster's secret, unless it is kept elsewhere
//! data/metadata.log/      the metadata's log
//! data/partition_0.log/   the log of partition 0, and so on
//! ```
//!
//! `broker.json` also holds the folder's *incarnation*, a number drawn when the folder was first used. The cluster
//! stores it. A broker that comes back with a different incarnation has lost its disk, and with it votes and records
//! that other brokers rely on.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_auth::SECRET_FILE;
use aklight_common::{BrokerId, PartitionId};
use aklight_log::Disk;
use aklight_log::disk::DiskLock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The version of `broker.json`. Version 1 had no fields for clusters.
const VERSION: u32 = 2;

/// The file that holds the last disk error, until its alert is resolved.
const DISK_ERROR: &str = "disk_error";

/// The name of the file that says which broker a folder belongs to. Every broker's folder has one.
pub const IDENTITY: &str = "broker.json";

/// Returns whether a file or folder called `name` is expected in a broker's data folder. `lost+found` is
/// expected, because the file system creates it if the data folder is the root of a separate disk.
#[must_use]
pub fn is_ours(name: &str) -> bool {
    let begins = [IDENTITY, SECRET_FILE, "metadata.log", "partition_"]
        .iter()
        .any(|own| name.starts_with(own));
    begins || matches!(name, "lock" | "lost+found" | DISK_ERROR)
}

/// Returns whether the data folder `dir` belongs to a cluster of more than one broker. Returns false if the folder
/// cannot be read.
#[must_use]
pub fn has_others(disk: &dyn Disk, dir: &Path) -> bool {
    let bytes = read(disk, &dir.join(IDENTITY)).unwrap_or_default();
    serde_json::from_slice::<Identity>(&bytes).is_ok_and(|identity| !identity.others.is_empty())
}

/// Why a folder cannot be used as a broker's data folder.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses the folder.
    #[error("{} is in use by another broker{holder}: stop that one, or give this one a --data-dir of its own", dir.display())]
    InUse {
        /// The folder.
        dir: PathBuf,
        /// The text ` (process ID)` for the error message, or empty if the process is not known.
        holder: String,
    },
    /// The folder belongs to another broker of the cluster.
    #[error("{} belongs to broker {stored}, and this one is started with --node-id {given}: start it with --node-id {stored}, or give it a --data-dir of its own", dir.display())]
    OtherBroker {
        /// The folder.
        dir: PathBuf,
        /// The broker that the folder belongs to.
        stored: u64,
        /// The id of the broker that now tries to use the folder (`--node-id`).
        given: BrokerId,
    },
    /// A log that was in the folder is missing.
    #[error("{} is missing. It held votes and records that the other brokers rely on: restore exactly this folder (not an older copy), or replace this broker: aklight cluster replace {broker} NEW@HOST:PORT", dir.display())]
    Lost {
        /// The log's folder.
        dir: PathBuf,
        /// The id of this broker.
        broker: u64,
    },
    /// The broker was removed from its cluster, as its `broker.json` says.
    #[error(
        "broker {broker} was removed from cluster {cluster}, as {} says, and the number of a removed broker is not used again: add this broker under a new number (aklight cluster add NEW@HOST:7090), and start it with --node-id NEW and an empty --data-dir. If this broker was not removed (for example because the folder is an old copy of another cluster), delete \"is_removed\" from that file: the broker then asks the other brokers again", file.display()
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
    #[error("{} cannot be used as --data-dir: {what}: {cause}; it must be a folder that this user may write to, on a disk with free space", dir.display())]
    Io {
        /// The folder.
        dir: PathBuf,
        /// What failed.
        what: &'static str,
        /// The error from the system.
        cause: io::Error,
    },
    /// The file that says which broker the folder belongs to cannot be decoded.
    #[error("{} does not say which broker this folder belongs to ({cause}): write {{\"version\":1,\"broker\":N}} into it, where N is the --node-id that was used with this folder", file.display())]
    NoIdentity {
        /// The file.
        file: PathBuf,
        /// What is wrong with the file.
        cause: serde_json::Error,
    },
}

/// The broker and the cluster that a folder belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    version: u32,
    /// The id of the broker that the folder belongs to.
    pub broker: u64,
    /// The random id that was created when the folder was first used.
    #[serde(default)]
    pub incarnation: String,
    /// The id of the cluster; empty until the cluster is formed or joined.
    #[serde(default)]
    pub cluster: String,
    /// The id and address of each broker that formed the cluster. Empty if this broker joined the cluster later, or
    /// started as a single broker.
    #[serde(default)]
    pub founders: Vec<(u64, String)>,
    /// The id and address of each other broker of the cluster, as last known. If the list is not empty, this
    /// broker shares its records with other brokers. It must then not run as a single broker, whatever `--peers`
    /// says.
    #[serde(default)]
    pub others: Vec<(u64, String)>,
    /// Whether the logs of all partitions have been created in this folder. If so, a missing log means that
    /// data was lost.
    #[serde(default)]
    pub is_complete: bool,
    /// Whether this broker has learned that it was removed from its cluster. The flag is stored because the
    /// broker may be unable to ask again at its next start: the brokers that reported the removal may no longer
    /// exist by then.
    #[serde(default)]
    pub is_removed: bool,
}

/// A broker's data folder, which is locked as long as this value exists.
pub struct DataDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    kept: Mutex<Kept>,
    _lock: Box<dyn DiskLock>,
}

/// The content of `broker.json`.
struct Kept {
    identity: Identity,
    /// Whether the data folder's random id (its incarnation) has been written to disk.
    is_claimed: bool,
}

impl DataDir {
    /// Creates the folder if it does not exist, locks it, and checks that it belongs to this broker. A new folder
    /// gets `incarnation` as its random id. The id is written to disk with the first change to `broker.json`.
    ///
    /// # Errors
    /// When the folder cannot be used. The message says what to do.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        broker: BrokerId,
        incarnation: String,
    ) -> Result<Self, DataDirError> {
        let failed = |what| move |cause| DataDirError::Io { dir: dir.to_owned(), what, cause };
        disk.create_dir_all(dir).map_err(failed("it cannot be created"))?;
        let lock = lock(&*disk, dir)?;
        let path = dir.join(IDENTITY);
        let new = Identity {
            version: VERSION,
            broker: broker.0,
            incarnation: incarnation.clone(),
            cluster: String::new(),
            founders: Vec::new(),
            others: Vec::new(),
            is_complete: false,
            is_removed: false,
        };
        let (identity, is_new) = match read(&*disk, &path) {
            Ok(bytes) => {
                let mut stored: Identity = serde_json::from_slice(&bytes)
                    .map_err(|cause| DataDirError::NoIdentity { file: path.clone(), cause })?;
                if stored.broker != broker.0 {
                    let dir = dir.to_owned();
                    return Err(DataDirError::OtherBroker {
                        dir,
                        stored: stored.broker,
                        given: broker,
                    });
                }
                if stored.is_removed {
                    let cluster = stored.cluster;
                    return Err(DataDirError::Removed { file: path, broker, cluster });
                }
                // Version 1 of `broker.json` had no incarnation (a random id for the folder). A folder with such a file
                // is given an incarnation now.
                let is_new = stored.incarnation.is_empty();
                if is_new {
                    stored.incarnation = incarnation;
                }
                (stored, is_new)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => (new, true),
            Err(error) => return Err(failed("broker.json cannot be read")(error)),
        };
        let kept = Mutex::new(Kept { identity, is_claimed: !is_new });
        Ok(Self { disk, dir: dir.to_owned(), kept, _lock: lock })
    }

    /// Returns the broker and the cluster that this folder belongs to.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.kept.lock().identity.clone()
    }

    /// Writes the random id of a new folder (its incarnation) to disk. This must happen before another broker learns
    /// the id.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn claim(&self) -> Result<(), DataDirError> {
        self.note(|_| ())
    }

    /// Stores the cluster that this folder belongs to from now on. If the cluster was just formed, also stores
    /// the brokers that formed it.
    ///
    /// # Errors
    /// When `broker.json` cannot be written.
    pub fn set_cluster(
        &self,
        cluster: &str,
        founders: Vec<(u64, String)>,
    ) -> Result<(), DataDirError> {
        self.note(|identity| {
            cluster.clone_into(&mut identity.cluster);
            identity.founders = founders;
        })
    }

    /// Stores the other members of the cluster.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn set_others(&self, others: Vec<(u64, String)>) -> Result<(), DataDirError> {
        self.note(|identity| identity.others = others)
    }

    /// Records in `broker.json` that the logs of all partitions have been created in this folder.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn set_complete(&self) -> Result<(), DataDirError> {
        self.note(|identity| identity.is_complete = true)
    }

    /// Records in `broker.json` that this broker was removed from its cluster. If the write fails, this broker has to
    /// learn of its removal from the other brokers again at its next start.
    pub fn set_removed(&self) {
        if let Err(error) = self.note(|identity| identity.is_removed = true) {
            tracing::warn!(%error, "cannot record in the data folder that this broker was removed");
        }
    }

    /// Returns the saved disk error, if there is one.
    pub(crate) fn disk_error(&self) -> Option<String> {
        let bytes = read(&*self.disk, &self.dir.join(DISK_ERROR)).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Saves a disk error, or removes the saved one. The file is not synced, because the disk may still be failing, and
    /// the page cache outlives the process.
    pub(crate) fn set_disk_error(&self, error: Option<&str>) -> io::Result<()> {
        let path = self.dir.join(DISK_ERROR);
        let Some(error) = error else { return self.disk.remove(&path) };
        self.disk.create(&path)?.write_at(&[IoSlice::new(error.as_bytes())], 0).map(drop)
    }

    /// Applies `change` to the content of `broker.json`. Writes the file unless it has the new content already.
    fn note(&self, change: impl FnOnce(&mut Identity)) -> Result<(), DataDirError> {
        let mut kept = self.kept.lock();
        let mut identity = Identity { version: VERSION, ..kept.identity.clone() };
        change(&mut identity);
        if kept.is_claimed && identity == kept.identity {
            return Ok(());
        }
        let written = serde_json::to_vec(&identity)
            .map_err(io::Error::from)
            .and_then(|bytes| replace(&*self.disk, &self.dir, IDENTITY, &bytes));
        written.map_err(|cause| DataDirError::Io {
            dir: self.dir.clone(),
            what: "broker.json cannot be written",
            cause,
        })?;
        *kept = Kept { identity, is_claimed: true };
        Ok(())
    }

    /// Returns the folder of a partition's log.
    #[must_use]
    pub fn partition(&self, id: PartitionId) -> PathBuf {
        self.dir.join(format!("partition_{id}.log"))
    }

    /// Returns the number of partitions that have a log in this folder.
    #[must_use]
    pub fn partitions_found(&self) -> u32 {
        (0..)
            .map(PartitionId)
            .take_while(|id| self.holds(&self.partition(*id)))
            .fold(0, |found, _| found + 1)
    }

    /// Returns the folder of the metadata's log.
    #[must_use]
    pub fn metadata(&self) -> PathBuf {
        self.dir.join("metadata.log")
    }

    /// Checks that the folder of a log still exists. Other brokers rely on the log, so a lost log must not be
    /// silently replaced by an empty one. The check is skipped if the log may not have been created yet, or if
    /// this broker is alone in its cluster.
    ///
    /// # Errors
    /// When the folder existed before and is missing now.
    pub fn expect_unless_new(&self, dir: &Path, has_others: bool) -> Result<(), DataDirError> {
        let identity = self.identity();
        if has_others && identity.is_complete && !self.holds(dir) {
            return Err(DataDirError::Lost { dir: dir.to_owned(), broker: identity.broker });
        }
        Ok(())
    }

    /// Returns whether a folder inside this one contains files.
    #[must_use]
    pub fn holds(&self, dir: &Path) -> bool {
        self.disk.list(dir).is_ok_and(|names| !names.is_empty())
    }
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn DiskLock>, DataDirError> {
    let failed =
        |cause| DataDirError::Io { dir: dir.to_owned(), what: "it cannot be locked", cause };
    let path = dir.join("lock");
    match disk.lock(&path) {
        Ok(lock) => {
            // Write the process id into the lock file, so that users can see which process holds the lock. Locking
            // also works with an empty file.
            let process = format!("{}\n", std::process::id());
            let noted = disk.open(&path).and_then(|file| {
                file.set_size(0)?;
                file.write_at(&[IoSlice::new(process.as_bytes())], 0)
            });
            if let Err(error) = noted {
                tracing::debug!(%error, "cannot write the process id into the lock file");
            }
            Ok(lock)
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            let holder = read(disk, &path).map_or_else(
                |_| String::new(),
                |bytes| String::from_utf8_lossy(&bytes).trim().to_owned(),
            );
            let holder = if holder.is_empty() { holder } else { format!(" (process {holder})") };
            Err(DataDirError::InUse { dir: dir.to_owned(), holder })
        }
        Err(error) => Err(failed(error)),
    }
}

pub(crate) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path)?;
    let length = usize::try_from(file.size()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; length];
    let mut at = 0;
    while at < length {
        match file.read_at(&mut bytes[at..], at as u64)? {
            0 => break,
            read => at += read,
        }
    }
    bytes.truncate(at);
    Ok(bytes)
}

/// Replaces a small file, and returns when the new content is durable. After a crash, the file has either the old or
/// the new content.
pub(crate) fn replace(disk: &dyn Disk, dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let (path, beside) = (dir.join(name), dir.join(format!("{name}.new")));
    let file = disk.create(&beside)?;
    let mut at = 0;
    while at < bytes.len() {
        at += file.write_at(&[IoSlice::new(&bytes[at..])], at as u64)?;
    }
    file.sync()?;
    disk.rename(&beside, &path)?;
    disk.sync_dir(dir)
}
