//! The object store of tiered storage: S3, or a directory.
//!
//! Requests run on a runtime of their own, because their callers are blocking threads that wait for them.

use std::io::{self, Read};
use std::ops::Range;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use aklight_store::{ObjectStorage, run_blocking};
use bytes::Bytes;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt, RetryConfig};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The size of the parts of an upload, in bytes. S3 requires at least 5 MiB, and allows 10,000 parts.
const PART_BYTES: u64 = 8 << 20;

/// How long a request may take, with its retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// After a timeout, requests fail at once for this long, so that readers do not occupy all blocking threads.
const BACKOFF: Duration = Duration::from_secs(5);

/// The value of `--object-store`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObjectStoreUrl {
    /// A bucket, and the prefix of the keys in it.
    S3 {
        /// The name of the bucket.
        bucket: String,
        /// The beginning of all keys; may be empty.
        prefix: Path,
    },
    /// A directory that all brokers share.
    Directory(PathBuf),
}

impl FromStr for ObjectStoreUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            "write s3://BUCKET, s3://BUCKET/PREFIX, or the absolute path of a directory".to_owned()
        };
        let Some(location) = text.strip_prefix("s3://") else {
            let path = PathBuf::from(text.strip_prefix("file://").unwrap_or(text));
            return if path.is_absolute() {
                Ok(Self::Directory(path))
            } else {
                Err(invalid())
            };
        };
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        if bucket.is_empty() || location.contains(['@', ':', '?', '#']) {
            return Err(invalid());
        }

        Ok(Self::S3 {
            bucket: bucket.to_owned(),
            prefix: Path::parse(prefix).map_err(|error| error.to_string())?,
        })
    }
}

/// A blocking client of an object store.
pub struct ObjectStoreClient {
    store: Arc<dyn ObjectStore>,
    runtime: Handle,
    timed_out_at: Mutex<Option<Instant>>,
    /// Cancelled when the broker stops, which must not wait for a request.
    stopping: CancellationToken,
    _stop_runtime: DropGuard,
}

impl ObjectStoreClient {
    /// Creates the client without making a request. S3 is configured by the `AWS_*` environment variables.
    ///
    /// # Errors
    /// When the directory does not exist, or a variable is invalid.
    pub fn new(url: &ObjectStoreUrl, stopping: CancellationToken) -> io::Result<Self> {
        let store: Arc<dyn ObjectStore> = match url {
            ObjectStoreUrl::S3 { bucket, prefix } => {
                let retry = RetryConfig {
                    max_retries: 2,
                    ..RetryConfig::default()
                };
                let s3 = AmazonS3Builder::from_env()
                    .with_bucket_name(bucket)
                    .with_retry(retry)
                    .build()?;
                Arc::new(PrefixStore::new(s3, prefix.clone()))
            }
            // The directory is not created, because it may be the mount point of a file system that is missing.
            ObjectStoreUrl::Directory(path) if !path.is_dir() => {
                return Err(io::Error::other(format!(
                    "there is no directory {}: create or mount it",
                    path.display()
                )));
            }
            ObjectStoreUrl::Directory(path) => Arc::new(
                LocalFileSystem::new_with_prefix(path)?
                    .with_fsync(true)
                    .with_automatic_cleanup(true),
            ),
        };

        let runtime = Builder::new_current_thread().enable_all().build()?;
        let stop = CancellationToken::new();
        let handle = runtime.handle().clone();
        let stopped = stop.clone().cancelled_owned();
        std::thread::Builder::new()
            .name("object-store".to_owned())
            .spawn(move || runtime.block_on(stopped))?;
        Ok(Self {
            store,
            runtime: handle,
            timed_out_at: Mutex::default(),
            stopping,
            _stop_runtime: stop.drop_guard(),
        })
    }

    fn request<T: Send + 'static>(
        &self,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let timed_out =
            || io::Error::new(io::ErrorKind::TimedOut, "the object store does not respond");
        if self
            .timed_out_at
            .lock()
            .is_some_and(|at| at.elapsed() < BACKOFF)
        {
            return Err(timed_out());
        }

        let (sender, receiver) = std::sync::mpsc::channel();
        let stopping = self.stopping.clone();
        self.runtime.spawn(async move {
            if let Some(response) = stopping
                .run_until_cancelled(tokio::time::timeout(REQUEST_TIMEOUT, request))
                .await
            {
                drop(sender.send(response));
            }
        });

        let response = if Handle::try_current().is_ok() {
            run_blocking(|| receiver.recv())
        } else {
            receiver.recv()
        };
        let response = response.map_err(|_| io::Error::other("the broker is shutting down"))?;
        let Ok(response) = response else {
            *self.timed_out_at.lock() = Some(Instant::now());
            return Err(timed_out());
        };
        Ok(response?)
    }
}

fn read_part(content: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut part = Vec::new();
    content.take(PART_BYTES).read_to_end(&mut part)?;
    Ok(part)
}

impl ObjectStorage for ObjectStoreClient {
    fn put(&self, key: &str, content: &mut dyn Read) -> io::Result<()> {
        let store = self.store.clone();
        let path = Path::from(key);
        let mut part = read_part(content)?;
        if (part.len() as u64) < PART_BYTES {
            return self.request(async move { store.put(&path, part.into()).await.map(drop) });
        }

        let mut upload = self.request(async move { store.put_multipart(&path).await })?;
        let mut put_parts = || {
            while !part.is_empty() {
                let next = read_part(content)?;
                let current = std::mem::replace(&mut part, next);
                self.request(upload.put_part(current.into()))?;
            }
            io::Result::Ok(())
        };
        match put_parts() {
            Ok(()) => self.request(async move { upload.complete().await.map(drop) }),
            Err(error) => {
                self.request(async move { upload.abort().await })?;
                Err(error)
            }
        }
    }

    fn get(&self, key: &str, range: Range<u64>) -> io::Result<Bytes> {
        let store = self.store.clone();
        let path = Path::from(key);
        self.request(async move { store.get_range(&path, range).await })
    }

    fn delete(&self, key: &str) -> io::Result<()> {
        let store = self.store.clone();
        let path = Path::from(key);
        match self.request(async move { store.delete(&path).await }) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let store = self.store.clone();
        let path = Path::from(directory);
        let listed = self.request(async move { store.list_with_delimiter(Some(&path)).await })?;
        let paths = listed
            .common_prefixes
            .iter()
            .chain(listed.objects.iter().map(|object| &object.location));
        Ok(paths
            .filter_map(Path::filename)
            .map(str::to_owned)
            .collect())
    }
}
