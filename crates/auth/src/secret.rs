//! The cluster's secret, from which all keys are derived.
//!
//! The file has one or two lines. Each line is a secret: 32 random bytes in base64, as `openssl rand -base64 32` prints
//! them. The first secret is used for everything new. The second only verifies existing credentials, so that a secret
//! can be rotated without downtime.
//!
//! HKDF-SHA256 (RFC 5869) derives a separate key for each purpose. The labels below are part of the format: if one
//! changed, all keys, tokens or certificates of existing clusters would become invalid.
#![expect(
    clippy::disallowed_methods,
    reason = "the file of the cluster's secret"
)]

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use aklight_app::atomic_file::sync_parent_dir;
use aws_lc_rs::{hkdf, hmac};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

/// The name of the secret file in a broker's data directory. `--cluster-secret-file` overrides it.
pub const SECRET_FILE: &str = "cluster.secret";

const SALT: &[u8] = b"aklight cluster secret 1";

/// The length of a key's secret in bytes. 30 bytes are 40 characters in base64, the length of an AWS secret access key.
const KEY_SECRET_BYTES: usize = 30;

/// The first this many characters of a key's secret are a valid secret too, for devices that cannot store a long
/// password. They hold 132 bits.
pub const SHORT_SECRET_CHARS: usize = 22;

/// The length of a secret's id in bytes. The id only has to distinguish two secrets.
const ID_BYTES: usize = 9;

/// Why a secret file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The file cannot be read or written.
    #[error("{}: {cause}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        cause: io::Error,
    },
    /// Every user of the host may read or change the file.
    #[error("{0}: other users of this host can read or change the secret: run chmod 600 {0}", path.display())]
    Exposed {
        /// The file.
        path: PathBuf,
    },
    /// The file does not hold one or two secrets.
    #[error(
        "{}: the file must have one or two lines, each with 32 bytes in base64: `aklight secret new` creates such a file",
        path.display()
    )]
    Malformed {
        /// The file.
        path: PathBuf,
    },
}

/// One secret of a cluster.
#[derive(Clone)]
pub(crate) struct ClusterSecret {
    bytes: [u8; 32],
    /// The public name of the secret. Tokens signed with this secret carry it in the JWT header field `kid`.
    pub(crate) id: String,
    hmac_key: hmac::Key,
}

impl ClusterSecret {
    fn new(bytes: [u8; 32]) -> Self {
        let id = URL_SAFE_NO_PAD.encode(&derive(&bytes, "id")[..ID_BYTES]);
        Self {
            id,
            hmac_key: hmac::Key::new(hmac::HMAC_SHA256, &derive(&bytes, "keys")),
            bytes,
        }
    }

    /// Returns 32 bytes for the purpose that `label` names. They reveal nothing about the bytes of another label.
    pub(crate) fn derive(&self, label: &str) -> [u8; 32] {
        derive(&self.bytes, label)
    }

    /// Derives the secret that a browser must present together with the token of the session `id`.
    pub(crate) fn session_secret(&self, id: &str) -> String {
        URL_SAFE_NO_PAD.encode(self.derive(&format!("session {id}")))
    }

    /// Derives the secret part of the client key `id` from this cluster secret.
    pub(crate) fn key_secret(&self, id: &str, generation: u64) -> String {
        // The generation has a fixed length, so two different pairs never give the same input.
        let tag = hmac::sign(
            &self.hmac_key,
            &[&generation.to_be_bytes(), id.as_bytes()].concat(),
        );
        URL_SAFE_NO_PAD.encode(&tag.as_ref()[..KEY_SECRET_BYTES])
    }
}

fn derive(secret: &[u8; 32], label: &str) -> [u8; 32] {
    let mut bytes = [0; 32];
    let info = [label.as_bytes()];
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, SALT).extract(secret);
    extracted
        .expand(&info, hkdf::HKDF_SHA256)
        .and_then(|key| key.fill(&mut bytes))
        .expect("the output has the length of one SHA-256 digest");
    bytes
}

/// The secrets of a cluster: the current one, and perhaps a second one that is also accepted.
#[derive(Clone)]
pub struct ClusterSecrets(Vec<ClusterSecret>);

impl ClusterSecrets {
    /// Returns a new random secret.
    #[must_use]
    pub fn random() -> Self {
        Self(vec![ClusterSecret::new(random_bytes())])
    }

    /// Parses the text of a secret file. Returns `None` if it does not hold one or two secrets.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut secrets = Vec::new();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let bytes = STANDARD.decode(line).ok()?;
            secrets.push(ClusterSecret::new(bytes.try_into().ok()?));
        }
        (1..=2).contains(&secrets.len()).then_some(Self(secrets))
    }

    /// Returns the secrets as the content of a secret file: one line of base64 for each.
    #[must_use]
    pub fn text(&self) -> String {
        self.0
            .iter()
            .map(|secret| STANDARD.encode(secret.bytes) + "\n")
            .collect()
    }

    /// Reads a secret file. Returns `None` if the file does not exist. The file's group may be allowed to read it,
    /// because orchestrators share secrets with a container in that way.
    ///
    /// # Errors
    /// When the file cannot be read, is accessible to all users, or does not hold secrets.
    pub fn read(path: &Path) -> Result<Option<Self>, SecretError> {
        let io_error = |cause| SecretError::Io {
            path: path.to_owned(),
            cause,
        };
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(io_error)?,
        };
        if fs::metadata(path).map_err(io_error)?.permissions().mode() & 0o006 != 0 {
            return Err(SecretError::Exposed {
                path: path.to_owned(),
            });
        }

        let secrets = std::str::from_utf8(&bytes).ok().and_then(Self::parse);
        secrets.map(Some).ok_or_else(|| SecretError::Malformed {
            path: path.to_owned(),
        })
    }

    /// Reads a secret file, or creates it with a random secret and mode 0600. If several processes do this at the same
    /// time, all of them get the same secret.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::read`], and when the file cannot be written.
    pub fn read_or_create(path: &Path) -> Result<Self, SecretError> {
        if let Some(secrets) = Self::read(path)? {
            return Ok(secrets);
        }
        let io_error = |cause| SecretError::Io {
            path: path.to_owned(),
            cause,
        };
        create_atomically(path, &Self::random().text()).map_err(io_error)?;
        Self::read(path)?.ok_or_else(|| io_error(io::ErrorKind::NotFound.into()))
    }

    /// Returns the public ids of the secrets, the current one first.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|secret| secret.id.as_str())
    }

    /// Returns a key as `id.secret`. The keys that exist from the first start have the generation 0.
    #[must_use]
    pub fn key(&self, id: &str, generation: u64) -> String {
        format!("{id}.{}", self.current().key_secret(id, generation))
    }

    pub(crate) fn current(&self) -> &ClusterSecret {
        &self.0[0]
    }

    pub(crate) fn all(&self) -> &[ClusterSecret] {
        &self.0
    }
}

/// Creates a file with its whole content, unless it exists. A crash leaves either no file or a complete one.
fn create_atomically(path: &Path, text: &str) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    let temp_path =
        path.with_added_extension(format!("{:x}.new", u64::from_be_bytes(random_bytes())));
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temp_path)?;

    // Unlike a rename, a link fails if another process has created the file in the meantime.
    let linked = file
        .write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::hard_link(&temp_path, path));
    fs::remove_file(&temp_path)?;
    match linked {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => sync_parent_dir(path),
    }
}

/// Returns bytes from a cryptographically secure generator that the operating system seeds.
pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::fill(&mut bytes[..]);
    bytes
}

/// Returns an unguessable, unique id.
#[must_use]
pub fn random_id() -> String {
    URL_SAFE_NO_PAD.encode(random_bytes::<15>())
}

impl PartialEq for ClusterSecrets {
    fn eq(&self, other: &Self) -> bool {
        self.ids().eq(other.ids())
    }
}

/// Shows the ids only, so that a secret cannot reach a log by accident.
impl fmt::Debug for ClusterSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.ids()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    /// The expected values were computed with Python's `hmac` and `hashlib`.
    #[test]
    fn derived_keys_never_change() {
        let secrets = ClusterSecrets::parse(LINE).expect("a secret");
        assert_eq!(secrets.ids().collect::<Vec<_>>(), ["klSmIxSTKX2T"]);
        assert_eq!(
            secrets.key("producer", 0),
            "producer.cSV0CV0pMW0Dlb_niL8aLt6_agRUj8UeZGv5De0b"
        );
        assert_eq!(
            secrets.key("consumer", 0),
            "consumer.4nDVIf6T4dwKzkA7BZEpPYXiu5zZSRiV_H_rfu-b"
        );
        assert_eq!(
            secrets.key("producer", 1),
            "producer.Qg7gg1oIfvHSavyFpXsvV4qYlhYeDQI5eFwsLCjp"
        );
    }

    #[test]
    fn a_file_has_one_or_two_secrets() {
        for good in [format!("{LINE}\n"), format!(" {LINE}\r\n\n{LINE}")] {
            assert!(ClusterSecrets::parse(&good).is_some(), "{good}");
        }
        for bad in [
            "",
            "\n",
            "secret",
            "AAAA",
            &[LINE; 3].join("\n"),
            &format!("{LINE}\nx"),
        ] {
            assert!(ClusterSecrets::parse(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn concurrent_creators_get_the_same_secret() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("new").join(SECRET_FILE);
        let results: Vec<_> = std::thread::scope(|scope| {
            let threads = [(); 8].map(|()| scope.spawn(|| ClusterSecrets::read_or_create(&path)));
            threads
                .map(|thread| thread.join().expect("no panic").expect("created"))
                .into()
        });
        assert!(results.iter().all(|secrets| *secrets == results[0]));
        assert_eq!(
            fs::metadata(&path).expect("a file").permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(
            fs::read_dir(dir.path().join("new"))
                .expect("listed")
                .count(),
            1
        );
        assert!(!format!("{:?}", results[0]).contains(results[0].text().trim()));

        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("changed");
        let error = ClusterSecrets::read(&path)
            .expect_err("exposed")
            .to_string();
        assert!(error.contains("chmod 600"), "{error}");
    }
}
