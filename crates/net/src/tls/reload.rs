//! Reads the secret and the user's certificate at startup and whenever they change, and renews the broker's own
//! certificate.
//!
//! The files are polled, because orchestrators replace them through symbolic links, which inotify misses. New content
//! is used only when two consecutive polls have read it, so a file that is being written is not used. If a file is
//! broken or missing, the broker warns once and keeps using the previous content.
#![expect(clippy::disallowed_methods, reason = "reads the user's certificate")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Authenticator, ClusterSecrets};
use aklight_common::boxed;
use aklight_common::clock::SharedClock;
use aklight_store::events::EventLog;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use tokio_util::sync::CancellationToken;

use super::acceptor::MaybeTlsAcceptor;
use super::configs::{SharedConfigs, TlsConfigs};
use super::peers::PeerTls;

/// The interval between two polls. A change takes two polls, so it applies within a second.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The broker renews its certificate when the clock differs from the time of issue by more than this, in either
/// direction. The certificate itself is valid for years.
const RENEW_AFTER_SECONDS: u64 = 30 * 24 * 3600;

/// Why a certificate cannot be used. The text names the flag or the file.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CertificateError(String);

/// The files and names from which a broker's certificates are made.
#[derive(Clone)]
pub struct CertificateSources {
    /// The file of the secret. `None` if the broker has no secret.
    pub secret_file: Option<PathBuf>,
    /// The files of the user's certificate, if there is one.
    pub user_cert_files: Option<CertAndKeyFiles>,
    /// The names in the certificate that the broker issues to itself.
    pub hosts: Vec<String>,
}

/// The paths of the user's certificate and of its private key.
#[derive(Clone)]
pub struct CertAndKeyFiles {
    /// The value of `--tls-cert`.
    pub chain: PathBuf,
    /// The value of `--tls-key`.
    pub key: PathBuf,
}

/// The contents of `--tls-cert` and `--tls-key`.
#[derive(Clone, PartialEq)]
struct CertAndKeyPem {
    chain: Vec<u8>,
    key: Vec<u8>,
}

/// Notices when the content of a file has changed and is stable.
struct WatchedFile<T> {
    /// The last poll result that was acted on: a content that was used, or an error that was reported.
    handled: Result<T, String>,
    /// The result of the last poll.
    last_polled: Result<T, String>,
}

impl<T: Clone + PartialEq> WatchedFile<T> {
    fn new(content: T) -> Self {
        Self {
            handled: Ok(content.clone()),
            last_polled: Ok(content),
        }
    }

    /// Returns the result of a poll if it is new and the poll before had the same result.
    fn debounce(&mut self, polled: Result<T, String>) -> Option<Result<T, String>> {
        let is_stable = std::mem::replace(&mut self.last_polled, polled) == self.last_polled;
        if !is_stable || self.last_polled == self.handled {
            return None;
        }
        self.handled = self.last_polled.clone();
        Some(self.last_polled.clone())
    }
}

/// Keeps a broker's certificates up to date.
pub struct CertificateReloader {
    sources: CertificateSources,
    authenticator: Arc<Authenticator>,
    clock: SharedClock,
    configs: SharedConfigs,
    secrets: WatchedFile<Option<ClusterSecrets>>,
    user_pem: WatchedFile<Option<CertAndKeyPem>>,
    user_cert: Option<Arc<CertifiedKey>>,
    /// When the broker's certificate was issued, in Unix seconds.
    issued_at: u64,
    revoked: CancellationToken,
}

impl CertificateReloader {
    /// Creates a reloader and sets up the first certificates. The cluster's secrets are taken from `authenticator`.
    pub fn new(
        sources: CertificateSources,
        authenticator: Arc<Authenticator>,
        clock: SharedClock,
    ) -> Result<Self, CertificateError> {
        let user_pem = sources.read_user_cert().map_err(CertificateError)?;
        let user_cert = user_pem
            .as_ref()
            .map(parse_user_cert)
            .transpose()
            .map_err(CertificateError)?;
        let secrets = sources
            .secret_file
            .as_ref()
            .map(|_| (*authenticator.secrets()).clone());
        let mut reloader = Self {
            user_cert,
            user_pem: WatchedFile::new(user_pem),
            secrets: WatchedFile::new(secrets),
            configs: SharedConfigs::default(),
            issued_at: 0,
            revoked: CancellationToken::new(),
            sources,
            authenticator,
            clock,
        };
        if reloader.has_files() {
            reloader.issue().map_err(CertificateError)?;
        }
        Ok(reloader)
    }

    /// Returns the acceptor for the ports of clients.
    pub fn acceptor(&self, is_required: bool) -> MaybeTlsAcceptor {
        MaybeTlsAcceptor {
            configs: self.configs.clone(),
            is_required,
            alpn_protocols: &[],
        }
    }

    /// Returns the handle that opens and accepts TLS connections between brokers, or `None` if the broker has no
    /// secret.
    pub fn peers(&self, allows_plain: bool) -> Option<PeerTls> {
        let configs = self.configs.clone();
        let authenticator = self.authenticator.clone();
        self.sources.secret_file.is_some().then(|| PeerTls {
            configs,
            authenticator,
            allows_plain,
        })
    }

    /// Polls the files until this future is dropped.
    #[boxed]
    pub async fn run(mut self, events: Arc<EventLog>) {
        while self.has_files() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let sources = self.sources.clone();
            let poll = move || (sources.read_secrets(), sources.read_user_cert());
            let Ok((secrets, user_cert)) = tokio::task::spawn_blocking(poll).await else {
                return;
            };

            let secrets = self
                .secrets
                .debounce(secrets)
                .map(|new| self.reload_secrets(new?));
            let user_cert = self
                .user_pem
                .debounce(user_cert)
                .map(|new| self.reload_user_cert(new?.as_ref()));
            let renewed = (self.now().abs_diff(self.issued_at) > RENEW_AFTER_SECONDS).then(|| {
                self.issue()?;
                Ok("the broker's certificate was renewed".to_owned())
            });

            for outcome in [secrets, user_cert, renewed].into_iter().flatten() {
                match outcome {
                    Ok(text) => events.info("tls", text),
                    Err(reason) => events.warn(
                        "tls",
                        format!("{reason}; the previous settings stay in use"),
                    ),
                }
            }
        }
    }

    fn has_files(&self) -> bool {
        self.sources.secret_file.is_some() || self.sources.user_cert_files.is_some()
    }

    fn now(&self) -> u64 {
        self.clock.wall_ms() / 1000
    }

    fn reload_secrets(&mut self, secrets: Option<ClusterSecrets>) -> Result<String, String> {
        let secrets = secrets.ok_or("the file of the cluster's secret has disappeared")?;
        let ids: Vec<_> = secrets.ids().collect();
        let text = format!(
            "the cluster's secret was read again, with the ids {}",
            ids.join(", ")
        );
        let is_removed = self
            .authenticator
            .secrets()
            .ids()
            .any(|old| !ids.contains(&old));
        self.authenticator.set_secrets(secrets);

        // If a secret was removed, this guard closes the connections between brokers. It does so after `issue`, so that
        // the brokers reconnect with the new settings.
        let _revoke_on_drop = is_removed.then(|| std::mem::take(&mut self.revoked).drop_guard());
        self.issue()?;
        Ok(text)
    }

    fn reload_user_cert(&mut self, pem: Option<&CertAndKeyPem>) -> Result<String, String> {
        self.user_cert = pem.map(parse_user_cert).transpose()?;
        self.issue()?;
        Ok("--tls-cert was read again".to_owned())
    }

    /// Issues a new certificate, and replaces the settings for new connections.
    fn issue(&mut self) -> Result<(), String> {
        self.issued_at = self.now();
        let secrets = self
            .sources
            .secret_file
            .as_ref()
            .map(|_| self.authenticator.secrets());
        let user_cert = self.user_cert.clone();
        let hosts = &self.sources.hosts;
        let now = self.issued_at;
        let revoked = self.revoked.clone();
        let configs = TlsConfigs::new(secrets.as_deref(), user_cert, hosts, now, revoked);
        *self.configs.write() =
            configs.map_err(|error| format!("TLS cannot be set up: {error}"))?;
        Ok(())
    }
}

impl CertificateSources {
    fn read_secrets(&self) -> Result<Option<ClusterSecrets>, String> {
        let Some(file) = &self.secret_file else {
            return Ok(None);
        };
        ClusterSecrets::read(file).map_err(|error| error.to_string())
    }

    fn read_user_cert(&self) -> Result<Option<CertAndKeyPem>, String> {
        let Some(files) = &self.user_cert_files else {
            return Ok(None);
        };
        let read = |flag, file: &Path| {
            fs::read(file).map_err(|error| format!("{flag} {}: {error}", file.display()))
        };
        Ok(Some(CertAndKeyPem {
            chain: read("--tls-cert", &files.chain)?,
            key: read("--tls-key", &files.key)?,
        }))
    }
}

/// Parses the user's certificate chain and private key. The errors of the PEM parser are not passed on, because they
/// may quote a line of the key.
fn parse_user_cert(pem: &CertAndKeyPem) -> Result<Arc<CertifiedKey>, String> {
    let CertAndKeyPem { chain, key } = pem;
    let chain = CertificateDer::pem_slice_iter(chain)
        .collect::<Result<Vec<_>, _>>()
        .ok()
        .filter(|chain| !chain.is_empty())
        .ok_or("--tls-cert must hold complete certificates in the PEM format")?;
    let key = PrivateKeyDer::from_pem_slice(key)
        .ok()
        .ok_or("--tls-key must hold a private key in the PEM format, without a passphrase")?;
    CertifiedKey::from_der(chain, key, &default_provider())
        .map(Arc::new)
        .map_err(|error| {
            format!("--tls-key must be the key of the first certificate in --tls-cert: {error}")
        })
}

#[cfg(test)]
mod tests {
    use aklight_auth::AuthConfig;
    use aklight_common::clock::ManualClock;

    use super::*;

    #[test]
    fn a_change_is_reported_once_and_only_when_stable() {
        let mut watched = WatchedFile::new("old");
        let broken = || Err("broken".to_owned());
        let polls = [
            Ok("old"),
            Ok("ne"),
            Ok("new"),
            Ok("new"),
            Ok("new"),
            broken(),
            broken(),
            broken(),
        ];
        let reported: Vec<_> = polls
            .into_iter()
            .filter_map(|poll| watched.debounce(poll))
            .collect();
        assert_eq!(reported, [Ok("new"), broken()]);
    }

    #[tokio::test(start_paused = true)]
    async fn renewing_the_certificate_does_not_revoke_peer_connections() {
        let dir = tempfile::tempdir().expect("a directory");
        let clock = ManualClock::at(0);
        let file = dir.path().join("secret");
        let secrets = Some(ClusterSecrets::read_or_create(&file).expect("created"));
        let authenticator = Authenticator::new(
            AuthConfig {
                secrets,
                ..AuthConfig::DISABLED
            },
            clock.clone(),
        );

        let sources = CertificateSources {
            secret_file: Some(file),
            user_cert_files: None,
            hosts: Vec::new(),
        };
        let reloader =
            CertificateReloader::new(sources, authenticator, clock.clone()).expect("a certificate");
        let configs = reloader.configs.clone();
        let current = || configs.read().peers.clone().expect("there is a secret");
        let first = current();
        tokio::spawn(reloader.run(Arc::new(EventLog::new(clock.clone()))));
        tokio::time::sleep(4 * POLL_INTERVAL).await;
        assert!(Arc::ptr_eq(&first.server, &current().server));

        clock.advance_us((RENEW_AFTER_SECONDS + 1) * 1_000_000);
        tokio::time::sleep(4 * POLL_INTERVAL).await;
        assert!(!Arc::ptr_eq(&first.server, &current().server) && !first.revoked.is_cancelled());
    }
}
