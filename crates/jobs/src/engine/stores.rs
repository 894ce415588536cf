//! The storage that a job can access: the log, S3, and those local files that the process's settings permit.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use anyhow::{Context, Result, bail, ensure};
use datafusion::common::exec_err;
use datafusion::execution::object_store::ObjectStoreRegistry;
use object_store::ObjectStore;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use parking_lot::Mutex;
use url::Url;

use super::confined_files::ConfinedFiles;
use super::paths::resolve_path;
use crate::log::LogStore;

/// The clients of the S3 buckets used so far. They are cached, so that their connections and credentials are reused.
static BUCKETS: LazyLock<Mutex<HashMap<String, Arc<dyn ObjectStore>>>> =
    LazyLock::new(Mutex::default);

/// Finds the object store of a URL.
#[derive(Debug)]
pub struct StoreRegistry {
    pub log: Arc<LogStore>,
    pub files: FileAccess,
}

impl ObjectStoreRegistry for StoreRegistry {
    fn register_store(&self, _: &Url, _: Arc<dyn ObjectStore>) -> Option<Arc<dyn ObjectStore>> {
        None
    }

    fn get_store(&self, url: &Url) -> datafusion::error::Result<Arc<dyn ObjectStore>> {
        match (url.scheme(), url.host_str()) {
            ("aklight", _) => Ok(self.log.clone()),
            ("file", _) => match &self.files {
                FileAccess::All(_) => Ok(Arc::new(LocalFileSystem::new())),
                FileAccess::Within(root) => Ok(Arc::new(ConfinedFiles::new(resolve_path(root)))),
                FileAccess::Denied => {
                    exec_err!("the jobs server uses no local files: start it with --files DIR")
                }
            },
            ("s3", Some(name)) => Ok(bucket_client(name)?),
            _ => {
                exec_err!("{url} is not a path, and does not begin with s3://BUCKET or aklight:///")
            }
        }
    }
}

/// Returns the client of a bucket. It is configured by the standard environment variables, such as AWS_ACCESS_KEY_ID
/// and AWS_ENDPOINT_URL.
fn bucket_client(name: &str) -> object_store::Result<Arc<dyn ObjectStore>> {
    let mut buckets = BUCKETS.lock();
    if let Some(cached) = buckets.get(name) {
        return Ok(cached.clone());
    }

    let builder = AmazonS3Builder::from_env().with_bucket_name(name);
    let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
    let is_plain = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
    let store = Arc::new(builder.with_allow_http(is_plain).build()?);
    buckets.insert(name.to_owned(), store.clone());
    Ok(store)
}

/// The local files that jobs may use.
#[derive(Debug, Clone)]
pub enum FileAccess {
    /// All files, because the process works for the user who started it. Holds the paths that the user has named.
    All(Arc<Mutex<Vec<PathBuf>>>),
    /// The files in one directory. The directory's path is canonical.
    Within(PathBuf),
    Denied,
}

impl FileAccess {
    /// Checks the location in the stored definition of a table. Another account may have written that definition, so a
    /// process that works for a user reads it only within `dir`, or within a path that the user has named.
    pub fn check_allowed(&self, dir: &Path, location: &str) -> Result<()> {
        let Self::All(allowed) = self else {
            return Ok(());
        };

        let path = resolve_path(&dir.join(location.strip_prefix("file://").unwrap_or(location)));
        let dir = resolve_path(dir);
        let is_within_dir = dir.parent().is_some() && path.starts_with(&dir);
        let is_allowed = is_within_dir
            || allowed
                .lock()
                .iter()
                .any(|allowed| path.starts_with(allowed));
        ensure!(
            is_allowed || location.starts_with("s3://"),
            "the table's definition in the log names {location}, which is outside {}. To allow that, set \
             AKLIGHT_FILES to a directory that contains it",
            dir.display()
        );
        Ok(())
    }

    /// Checks a location that a job names. Returns it as a URL or an absolute path. A relative path starts at `dir`.
    pub fn locate(&self, dir: &Path, location: &str) -> Result<String> {
        if location.starts_with("s3://") {
            return Ok(location.to_owned());
        }
        let path = location.strip_prefix("file://").unwrap_or(location);
        ensure!(
            !path.contains("://"),
            "{location} is not a path, and does not begin with s3://"
        );

        let path = resolve_path(&dir.join(path));
        match self {
            Self::Within(root) if !path.starts_with(root) => bail!(
                "{} is outside the directory of the jobs server (--files {}): use `aklight sql --local`, or s3://",
                path.display(),
                root.display()
            ),
            Self::Denied => bail!(
                "the jobs server uses no local files: start it with --files DIR, or use `aklight sql --local`"
            ),
            Self::All(allowed) => {
                let mut allowed = allowed.lock();
                if !allowed.contains(&path) {
                    allowed.push(path.clone());
                }
            }
            Self::Within(_) => {}
        }

        let path = path.to_str().context("a path must be UTF-8")?;
        // A trailing slash is kept, because it signals to DataFusion that the path is a directory.
        let slash = if location.ends_with('/') { "/" } else { "" };
        Ok(format!("{}{slash}", path.trim_end_matches('/')))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_escapes_the_directory() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path().canonicalize().expect("it exists");
        std::os::unix::fs::symlink("/etc", dir.join("link")).expect("a link");
        let files = FileAccess::Within(dir.clone());
        let inside = files.locate(&dir, "new/../out/").expect("inside");
        assert_eq!(inside, format!("{}/out/", dir.display()));

        for outside in [
            "..",
            "new/../../x",
            "/etc/passwd",
            "file:///etc",
            "link/passwd",
            "FILE:///etc",
        ] {
            assert!(files.locate(&dir, outside).is_err(), "{outside}");
        }
        assert!(FileAccess::Denied.locate(&dir, "x").is_err());
        assert!(FileAccess::Denied.locate(&dir, "s3://bucket/x").is_ok());
    }
}
