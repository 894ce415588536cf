//! Gives the producers and the consumer of `aklight up` and `aklight serve` their keys, if the brokers require a login
//! or TLS.
//!
//! The keys are derived from the cluster's secret and written into `DIR/keys` ([`ClientKeyDir`]). Command lines contain
//! only the file names, because every user of the host can read command lines. The files are rewritten whenever the
//! secret changes, so the secret can be replaced while the processes run.

use std::path::{Path, PathBuf};

use aklight_auth::{ClusterSecrets, ROOT};
use anyhow::Context;

use super::path_arg;
use crate::client_keys::ClientKeyDir;

/// Derives the clients' key files from the cluster's secret, and keeps them up to date.
pub struct KeyProvisioner {
    secret_file: PathBuf,
    keys: ClientKeyDir,
    /// Whether the key `root` is written too, for the jobs server and its workers.
    pub has_jobs: bool,
    /// The secrets from which the keys were last derived.
    written: Option<ClusterSecrets>,
    /// The last failure, so that it is reported only once.
    last_error: Option<String>,
}

impl KeyProvisioner {
    /// Prepares to write the keys into the directory `keys` below `dir`. Nothing is read or written yet.
    pub fn new(secret_file: PathBuf, dir: &Path) -> Self {
        let keys = ClientKeyDir(dir.join("keys"));
        Self {
            secret_file,
            keys,
            has_jobs: false,
            written: None,
            last_error: None,
        }
    }

    /// Returns the flag with which a broker or a command finds the secret.
    pub fn secret_flag(&self) -> String {
        format!("--cluster-secret-file={}", path_arg(&self.secret_file))
    }

    /// Returns the flags with which a broker finds the secret, and the key files that it must keep valid.
    pub fn broker_flags(&self) -> [String; 2] {
        [
            self.secret_flag(),
            format!("--client-keys-dir={}", path_arg(&self.keys.0)),
        ]
    }

    /// Returns the flags with which a client logs in with a built-in key.
    pub fn client_flags(&self, id: &str) -> [String; 2] {
        let key = self.keys.key_file(id);
        let ca = self.keys.ca_file(id);
        [
            format!("--key-file={}", path_arg(&key)),
            format!("--ca={}", path_arg(&ca)),
        ]
    }

    /// Writes the keys if the secret has changed since the last call. Returns messages for the user.
    pub fn refresh(&mut self) -> Vec<String> {
        match self.write() {
            Ok(warnings) => {
                self.last_error = None;
                warnings
            }
            Err(error) => {
                let message =
                    format!("the keys of the producer and the consumer are not written: {error:#}");
                if self.last_error.as_ref() == Some(&message) {
                    return Vec::new();
                }
                self.last_error = Some(message.clone());
                vec![message]
            }
        }
    }

    fn write(&mut self) -> anyhow::Result<Vec<String>> {
        let missing = || format!("{} does not exist", self.secret_file.display());
        let secrets = ClusterSecrets::read(&self.secret_file)?.with_context(missing)?;
        if self.written.as_ref() == Some(&secrets) {
            return Ok(Vec::new());
        }

        let extra_ids: &[&str] = if self.has_jobs { &[ROOT] } else { &[] };
        let warnings = self.keys.write(&secrets, extra_ids)?;
        self.written = Some(secrets);
        Ok(warnings)
    }
}
