//! Reads and writes the objects of tiered storage.
//!
//! ```text
//! CLUSTER/partition-N/FIRST-TERM-CRC.base    records, in the format of `file.rs`
//! CLUSTER/partition-N/DATE-BYTES-CRC.block   a block of the series store
//! ```
//!
//! An object never changes, so its chunks can be cached without invalidation.

use std::io::{self, IoSlice, Read};
use std::ops::Range;
use std::sync::Arc;

use aklight_common::PartitionId;
use aklight_log::DiskFile;
use bytes::Bytes;
use foldhash::fast::FixedState;
use quick_cache::Weighter;
use quick_cache::sync::{Cache, DefaultLifecycle};

/// The unit in which objects are read and cached, in bytes. A request to S3 takes about as long as transferring that much.
const CHUNK_BYTES: u64 = 1 << 20;

/// The size of the reads that verify an upload, in bytes.
const VERIFY_BYTES: u64 = 8 << 20;

/// The kind of the error if the object store fails a read.
pub(crate) const UNAVAILABLE: io::ErrorKind = io::ErrorKind::HostUnreachable;

/// An object store. Keys are paths whose parts are separated by `/`. All methods block, and fail after a timeout.
pub trait ObjectStorage: Send + Sync {
    /// Stores an object durably and atomically.
    ///
    /// # Errors
    /// When that is not certain.
    fn put(&self, key: &str, content: &mut dyn Read) -> io::Result<()>;

    /// Returns a range of bytes of an object.
    ///
    /// # Errors
    /// When the store fails, or has no such object.
    fn get(&self, key: &str, range: Range<u64>) -> io::Result<Bytes>;

    /// Deletes an object, if it exists.
    ///
    /// # Errors
    /// When the store fails.
    fn delete(&self, key: &str) -> io::Result<()>;

    /// Returns the names of the objects and the directories that are directly below `directory`.
    ///
    /// # Errors
    /// When the store fails.
    fn list(&self, directory: &str) -> io::Result<Vec<String>>;
}

type ChunkKey = (Arc<str>, u64);

#[derive(Clone)]
struct ChunkWeighter;

impl Weighter<ChunkKey, Bytes> for ChunkWeighter {
    fn weight(&self, (key, _): &ChunkKey, chunk: &Bytes) -> u64 {
        (key.len() + chunk.len()) as u64
    }
}

/// The object store of a broker, and its cache.
pub struct RemoteStorage {
    /// The object store.
    pub objects: Arc<dyn ObjectStorage>,
    cache: Cache<ChunkKey, Bytes, ChunkWeighter, FixedState>,
}

impl RemoteStorage {
    /// Wraps an object store, with a cache of `cache_bytes` for reads.
    pub fn new(objects: Arc<dyn ObjectStorage>, cache_bytes: u64) -> Arc<Self> {
        let chunks = (cache_bytes / CHUNK_BYTES) as usize;
        let hasher = FixedState::default();
        let cache = Cache::with(
            chunks,
            cache_bytes,
            ChunkWeighter,
            hasher,
            DefaultLifecycle::default(),
        );
        Arc::new(Self { objects, cache })
    }
}

/// The objects of one partition.
#[derive(Clone, Default)]
pub struct RemoteDir {
    /// `None` if the broker has no object store. Every operation then fails.
    storage: Option<Arc<RemoteStorage>>,
    path: String,
}

impl RemoteDir {
    /// Names the directory of a partition below that of its cluster.
    pub fn new(storage: Option<Arc<RemoteStorage>>, cluster: &str, id: PartitionId) -> Self {
        Self {
            storage,
            path: format!("{cluster}/partition-{id}"),
        }
    }

    /// Returns the partition that a directory below that of the cluster belongs to.
    pub fn partition_of(name: &str) -> Option<PartitionId> {
        name.strip_prefix("partition-")?
            .parse()
            .ok()
            .map(PartitionId)
    }

    fn storage(&self) -> io::Result<&RemoteStorage> {
        self.storage.as_deref().ok_or_else(|| {
            io::Error::other(
                "it is in an object store: start this broker with the cluster's --object-store",
            )
        })
    }

    fn key(&self, name: &str) -> String {
        format!("{}/{name}", self.path)
    }

    /// Reads a range of an object, bypassing the cache. No error has a kind that stands for a corrupt local file, because
    /// another replica could not repair an object.
    pub(crate) fn get(&self, name: &str, range: Range<u64>) -> io::Result<Bytes> {
        let key = self.key(name);
        let length = range.end - range.start;
        match self.storage()?.objects.get(&key, range) {
            Ok(bytes) if bytes.len() as u64 == length => Ok(bytes),
            Ok(_) => Err(io::Error::other(format!("the object {key} is truncated"))),
            Err(error) => Err(io::Error::new(UNAVAILABLE, error)),
        }
    }

    /// Reads a whole object, and checks that it has this CRC-32C.
    pub fn verify(&self, name: &str, bytes: u64, crc: u32) -> io::Result<()> {
        let mut actual = 0;
        for start in (0..bytes).step_by(VERIFY_BYTES as usize) {
            actual = crc32c::crc32c_append(
                actual,
                &self.get(name, start..bytes.min(start + VERIFY_BYTES))?,
            );
        }

        let corrupt = || {
            io::Error::other(format!(
                "the object {} has a wrong checksum",
                self.key(name)
            ))
        };
        if actual == crc {
            Ok(())
        } else {
            Err(corrupt())
        }
    }

    /// Stores an object, and reads it back to verify it.
    pub fn upload(
        &self,
        name: &str,
        content: &mut dyn Read,
        bytes: u64,
        crc: u32,
    ) -> io::Result<()> {
        self.storage()?.objects.put(&self.key(name), content)?;
        self.verify(name, bytes, crc)
    }

    /// Deletes the objects whose names satisfy `is_unused`.
    pub fn delete_where(&self, is_unused: impl Fn(&str) -> bool) -> io::Result<()> {
        let objects = &self.storage()?.objects;
        let names = objects.list(&self.path)?;
        names
            .iter()
            .filter(|name| is_unused(name))
            .try_for_each(|name| objects.delete(&self.key(name)))
    }

    /// Returns an object of this size as a read-only file. Makes no request.
    pub(crate) fn open(&self, name: &str, bytes: u64) -> Arc<dyn DiskFile> {
        Arc::new(RemoteFile {
            dir: self.clone(),
            name: name.to_owned(),
            key: self.key(name).into(),
            bytes,
        })
    }
}

struct RemoteFile {
    dir: RemoteDir,
    name: String,
    key: Arc<str>,
    bytes: u64,
}

impl DiskFile for RemoteFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.bytes)
    }

    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        if position >= self.bytes {
            return Ok(0);
        }
        let start = position - position % CHUNK_BYTES;
        let get = || {
            self.dir
                .get(&self.name, start..self.bytes.min(start + CHUNK_BYTES))
        };
        let chunk = self
            .dir
            .storage()?
            .cache
            .get_or_insert_with(&(self.key.clone(), start), get)?;
        (&chunk[(position - start) as usize..]).read(buffer)
    }

    /// Called after a checksum error, which may have been caused by the transfer.
    fn evict_cache(&self) {
        self.dir
            .storage
            .iter()
            .for_each(|storage| storage.cache.retain(|(key, _), _| *key != self.key));
    }

    fn write_at(&self, _: &[IoSlice<'_>], _: u64) -> io::Result<usize> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_size(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn preallocate(&self, _: u64, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}
