//! Writes the files with which AKLight's own producers and consumers log in. `aklight serve` and the service `keys` of
//! docker-compose.yml use this module.
//!
//! ```text
//! DIR/producer/producer.key   the built-in key `producer`, for --key-file
//! DIR/producer/ca.pem         the cluster's certificate authorities, for --ca
//! DIR/producer/derived.crc    the checksum of the key that this module wrote last
//! DIR/consumer/…              the same for the key `consumer`
//! ```
//!
//! Each kind of client has its own directory, so that a container can be given one key without the other.
//!
//! This module can derive only the original value of a key from the cluster's secret. `aklight keys renew` makes that
//! value invalid, and a broker with `--client-keys-dir` or the administrator then writes the new value into the file.
//! So a key that this module has not derived is never replaced.
#![expect(
    clippy::disallowed_methods,
    reason = "writes key files with their owner and mode"
)]

use std::fs::{self, DirBuilder, Metadata, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use aklight_app::atomic_file;
use aklight_auth::{CONSUMER_KEY, ClusterSecrets, PRODUCER_KEY};
use anyhow::Context;

/// The mode of a new file, before the umask. The group may read the file, because a producer that opens a container
/// engine's socket runs as root without capabilities, in the group of the file's owner.
const FILE_MODE: u32 = 0o640;

/// The mode of a new directory. An existing directory, such as a volume, keeps its mode.
const DIR_MODE: u32 = 0o700;

/// A directory with the keys of clients.
#[derive(Debug, Clone)]
pub struct ClientKeyDir(pub PathBuf);

impl ClientKeyDir {
    /// Returns the file of a built-in key.
    pub fn key_file(&self, id: &str) -> PathBuf {
        self.0.join(id).join(format!("{id}.key"))
    }

    /// Returns the path of `ca.pem`, which holds the cluster's certificate authorities, in the directory of the key
    /// `id`.
    pub fn ca_file(&self, id: &str) -> PathBuf {
        self.0.join(id).join("ca.pem")
    }

    /// Updates the files of the producer's key, the consumer's key, and the keys whose ids are in `extra_ids`. Returns
    /// a message to the user for each key file that was kept because somebody else wrote it.
    pub fn write(
        &self,
        secrets: &ClusterSecrets,
        extra_ids: &[&str],
    ) -> anyhow::Result<Vec<String>> {
        let mut warnings = Vec::new();
        for id in [PRODUCER_KEY, CONSUMER_KEY].iter().chain(extra_ids) {
            let write_error = || format!("{} cannot be written", self.0.join(id).display());
            if !self.write_one(id, secrets).with_context(write_error)? {
                warnings.push(format!(
                    "{} is kept, because a broker or an administrator wrote it. If it is refused, write the \
                     output of `aklight keys show {id}` into it",
                    self.key_file(id).display()
                ));
            }
        }
        Ok(warnings)
    }

    /// Updates the files of one key. Returns false if the key file was kept because this module did not derive its key.
    fn write_one(&self, id: &str, secrets: &ClusterSecrets) -> io::Result<bool> {
        DirBuilder::new()
            .recursive(true)
            .mode(DIR_MODE)
            .create(self.0.join(id))?;

        // The certificates are always written again. Their signatures are random, so a comparison cannot show whether
        // the file is up to date.
        replace(&self.ca_file(id), &secrets.ca_certificates_pem())?;
        let checksum = |key: &str| format!("{:08x}\n", crc32c::crc32c(key.trim().as_bytes()));
        let file = self.key_file(id);
        let checksum_file = self.0.join(id).join("derived.crc");
        let old = read_or_empty(&file)?;
        let new = secrets.key(id, 0);

        // A key file that already holds `new` counts as written by this module, even if the stored checksum differs. A
        // crash between the two writes below leaves that state.
        let is_derived =
            ["", &new].contains(&old.trim()) || checksum(&old) == read_or_empty(&checksum_file)?;
        if is_derived {
            write_if_changed(&file, &format!("{new}\n"))?;
            write_if_changed(&checksum_file, &checksum(&new))?;
        }
        Ok(is_derived)
    }
}

/// Returns the text of a file, or an empty string if the file does not exist.
fn read_or_empty(path: &Path) -> io::Result<String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        result => result,
    }
}

fn write_if_changed(path: &Path, text: &str) -> io::Result<()> {
    if read_or_empty(path)? == text {
        Ok(())
    } else {
        replace(path, text)
    }
}

/// Replaces a secret file atomically and durably. The file keeps its owner and its mode, because root may replace it
/// for a service that runs as another user. If `path` is a symbolic link, its target is replaced.
pub fn replace(path: &Path, text: &str) -> io::Result<()> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let old = fs::metadata(&path).ok();
    let temp_path = path.with_added_extension(format!("{:x}.new", rand::random::<u64>()));
    atomic_file::replace(&path, &temp_path, |temp_path| {
        create(temp_path, text, old.as_ref())
    })?;
    atomic_file::sync_parent_dir(&path)
}

fn create(path: &Path, text: &str, template: Option<&Metadata>) -> io::Result<()> {
    let mode = if template.is_some() { 0o600 } else { FILE_MODE };
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    if let Some(old) = template {
        fchown(&file, Some(old.uid()), Some(old.gid()))?;
        file.set_permissions(Permissions::from_mode(old.mode() & 0o777))?;
    }
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
