//! How a client logs in: the key that it presents, and the certificate authorities that it trusts.
//!
//! A [`Login`] specifies where the key and the certificates are. The client reads the
//! files again for each connection and gets [`Credentials`]. So a key can be replaced, or can appear late, while a
//! program runs.
//!
//! Invariant: a key is sent only over TLS or to a loopback address, unless the user has given `--allow-plaintext-auth`.
//! Other modules get a key to send only from [`Credentials::key_for`]. A [`Login`] is serialized only to pass it to a
//! child process through a pipe.
#![expect(
    clippy::disallowed_methods,
    reason = "reads the files of keys and certificates"
)]

#[cfg(feature = "clap")]
pub(crate) mod args;

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use nix::fcntl::OFlag;
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};

use super::login_error::LoginError;
use super::socket::error_text;
use super::tls::TlsConfig;

/// The maximum length of a key in bytes. A broker reads at most 4 KiB from a client that has not logged in yet.
const KEY_BYTES_MAX: usize = 2048;

/// The maximum size of a CA bundle. Even the bundle of all public CAs is four times smaller.
const CERTIFICATES_BYTES_MAX: usize = 1 << 20;

/// A key (`id.secret`) or a token. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyOrToken(pub(crate) String);

impl fmt::Debug for KeyOrToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(…)")
    }
}

impl KeyOrToken {
    /// Returns the key if it is well-formed. `source` names its origin.
    fn validated(self, source: impl fmt::Display) -> Result<Self, LoginError> {
        let is_valid = self.0.len() <= KEY_BYTES_MAX
            && self.0.contains('.')
            && self
                .0
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte));
        if !is_valid {
            return Err(LoginError(format!(
                "{source} does not hold a key: a key has the form ID.SECRET"
            )));
        }
        Ok(self)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeySource {
    Given(KeyOrToken),
    File(PathBuf),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CaSource {
    Pem(String),
    File(PathBuf),
    /// The fingerprints of the keys of a cluster's own authorities.
    Fingerprints(Vec<String>),
    System,
}

/// Where a client finds its key and its certificate authorities. The default is no key and no TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    pub(crate) key: Option<KeySource>,
    pub(crate) ca_source: Option<CaSource>,
    pub(crate) allows_plaintext_auth: bool,
}

impl Login {
    /// Whether neither a key nor an authority is set.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.key.is_none() && self.ca_source.is_none()
    }

    /// Sets the key, unless one is set already.
    #[doc(hidden)]
    #[must_use]
    pub fn or_key(self, key: String) -> Self {
        Self {
            key: self.key.or(Some(KeySource::Given(KeyOrToken(key)))),
            ..self
        }
    }

    /// Turns TLS on with the certificates in `pem`, unless it is on already.
    #[doc(hidden)]
    #[must_use]
    pub fn or_ca_pem(self, pem: String) -> Self {
        Self {
            ca_source: self.ca_source.or(Some(CaSource::Pem(pem))),
            ..self
        }
    }

    /// Returns a login without a key that trusts the authorities of a join token.
    #[doc(hidden)]
    #[must_use]
    pub fn from_ca_fingerprints(fingerprints: Vec<String>) -> Self {
        Self {
            ca_source: Some(CaSource::Fingerprints(fingerprints)),
            ..Self::default()
        }
    }

    /// Returns the key as material for another key. It is empty if there is none, or it cannot be read.
    #[doc(hidden)]
    #[must_use]
    pub fn key_material(&self) -> Vec<u8> {
        let only_key = Self {
            ca_source: None,
            ..self.clone()
        };
        only_key
            .read()
            .ok()
            .and_then(|credentials| credentials.key)
            .map(|key| key.0.into_bytes())
            .unwrap_or_default()
    }

    /// Returns the account that the key or the token names, or `None` if there is none or it cannot be read.
    #[must_use]
    pub fn account(&self) -> Option<String> {
        let credentials = self.read().ok()?;
        if let Some(key_id) = credentials.key_id() {
            return Some(key_id.to_owned());
        }

        let token = credentials.key?;
        let claims = BASE64_URL_SAFE_NO_PAD
            .decode(token.0.split('.').nth(1)?)
            .ok()?;
        let claims: serde_json::Value = serde_json::from_slice(&claims).ok()?;
        claims["sub"].as_str().map(str::to_owned)
    }

    /// Reads the key and the certificates for one connection.
    ///
    /// # Errors
    /// When a file is missing or has the wrong content. A long-running caller, such as the producer, should try again
    /// later.
    pub(crate) fn read(&self) -> Result<Credentials, LoginError> {
        let key = match &self.key {
            None => None,
            Some(KeySource::Given(key)) => Some(key.clone().validated("--key (AKLIGHT_KEY)")?),
            Some(KeySource::File(path)) => {
                let text = read_file("--key-file", path, 2 * KEY_BYTES_MAX)?;
                let key = KeyOrToken(String::from_utf8_lossy(&text).trim().to_owned());
                Some(key.validated(path.display())?)
            }
        };

        let tls_config = match &self.ca_source {
            None => None,
            Some(CaSource::Pem(pem)) => Some(TlsConfig::from_pem(pem.as_bytes())?),
            Some(CaSource::File(path)) => {
                let pem = read_file("--ca", path, CERTIFICATES_BYTES_MAX)?;
                let config = TlsConfig::from_pem(&pem).map_err(|LoginError(reason)| {
                    LoginError(format!("--ca {}: {reason}", path.display()))
                })?;
                Some(config)
            }
            Some(CaSource::Fingerprints(fingerprints)) => {
                Some(TlsConfig::from_fingerprints(fingerprints.clone()))
            }
            Some(CaSource::System) => Some(TlsConfig::from_system()?),
        };

        Ok(Credentials {
            key,
            tls_config,
            allows_plaintext_auth: self.allows_plaintext_auth,
        })
    }
}

/// Reads at most `bytes_max` bytes of the file that `flag` names.
fn read_file(flag: &str, path: &Path, bytes_max: usize) -> Result<Vec<u8>, LoginError> {
    let mut bytes = Vec::new();
    match open(path).and_then(|file| file.take(bytes_max as u64).read_to_end(&mut bytes)) {
        Ok(_) => Ok(bytes),
        Err(error) => Err(LoginError(format!(
            "{flag} {} cannot be read: {}",
            path.display(),
            error_text(&error)
        ))),
    }
}

/// Root follows no symbolic link of another user. A broker that writes the key file of a privileged collector could
/// otherwise make it send a file of the host.
fn open(path: &Path) -> io::Result<File> {
    if !geteuid().is_root() || path.symlink_metadata()?.uid() == 0 {
        return File::open(path);
    }
    let file = File::options()
        .read(true)
        .custom_flags(OFlag::O_NOFOLLOW.bits())
        .open(path);
    if file.is_err() && path.is_symlink() {
        return Err(io::Error::other(
            "it is a symbolic link of another user: name its target",
        ));
    }
    file
}

/// The key and the TLS settings for one connection.
#[derive(Debug)]
pub(crate) struct Credentials {
    key: Option<KeyOrToken>,
    tls_config: Option<TlsConfig>,
    allows_plaintext_auth: bool,
}

impl Credentials {
    /// Returns the TLS settings. If there are any, the connection must use TLS.
    pub(super) const fn tls_config(&self) -> Option<&TlsConfig> {
        self.tls_config.as_ref()
    }

    /// Returns the key to send to the broker at the address `peer`, if there is a key.
    ///
    /// # Errors
    /// When the key would cross a network in clear text.
    pub(super) fn key_for(&self, peer: IpAddr) -> Result<Option<&str>, LoginError> {
        let Some(key) = &self.key else {
            return Ok(None);
        };
        self.check_transport("key", peer)?;
        Ok(Some(key.0.as_str()))
    }

    /// Checks that a secret may be sent to the address `peer`. `kind` names the secret in the error, as in `password`.
    ///
    /// # Errors
    /// When the secret would cross a network in clear text, and the user has not allowed that.
    pub(super) fn check_transport(&self, kind: &str, peer: IpAddr) -> Result<(), LoginError> {
        if self.tls_config.is_some()
            || peer.to_canonical().is_loopback()
            || self.allows_plaintext_auth
        {
            return Ok(());
        }
        Err(LoginError(format!(
            "the {kind} is not sent to {peer} in clear text: turn TLS on with --ca, or allow it with --allow-plaintext-auth"
        )))
    }

    /// Returns the id of the key, or `None` for a token. A token (JWT) begins with `eyJ`, the base64 of `{"`.
    pub(super) fn key_id(&self) -> Option<&str> {
        let key = self.key.as_ref().filter(|key| !key.0.starts_with("eyJ"))?;
        key.0.rsplit_once('.').map(|(id, _)| id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMOTE_IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    #[test]
    fn a_key_is_sent_in_clear_text_only_to_loopback() {
        let login = Login::default().or_key("a.b.c".to_owned());
        let credentials = login.read().expect("a key");
        for loopback in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(
                credentials.key_for(loopback.parse().expect(loopback)),
                Ok(Some("a.b.c"))
            );
        }

        let error = credentials
            .key_for(REMOTE_IP)
            .expect_err("another host")
            .to_string();
        assert!(
            error.contains("--ca") && error.contains("--allow-plaintext-auth"),
            "{error}"
        );

        let allowed = Login {
            allows_plaintext_auth: true,
            ..login
        }
        .read()
        .expect("a key");
        assert_eq!(
            (allowed.key_for(REMOTE_IP), allowed.key_id()),
            (Ok(Some("a.b.c")), Some("a.b"))
        );
        assert_eq!(
            Login::default().read().expect("nothing").key_for(REMOTE_IP),
            Ok(None)
        );
    }

    #[test]
    fn a_key_is_redacted_in_debug_output_and_errors() {
        let login = Login::default().or_key("a.canary".to_owned());
        assert!(!format!("{login:?} {:?}", login.read()).contains("canary"));
        for invalid in ["canary", "a.canary\nQUIT", "a.canary|x"] {
            let error = Login::default()
                .or_key(invalid.to_owned())
                .read()
                .expect_err(invalid);
            assert!(!error.to_string().contains("canary"), "{error}");
        }
    }
}
