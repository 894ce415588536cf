//! Reads the secret and the user's certificate at the start and whenever they change, and renews the broker's own
//! certificate.
//!
//! The files are polled, because orchestrators replace them through symbolic links, which notifications miss. A new
//! content counts only when two polls in a row have found it, so a file that is being written is not used. If a file
//! is broken or missing, the broker warns once and keeps using the previous content.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Gate, Secrets};
use aklight_common::clock::SharedClock;
use aklight_store::events::Events;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use tokio_util::sync::CancellationToken;

use super::acceptor::Acceptor;
use super::configs::{Configs, SharedConfigs};
use super::peers::PeerTls;

/// The pause between two polls. A change takes two polls, so it applies within a second.
const POLL_EVERY: Duration = Duration::from_millis(500);

/// The broker renews its certificate when the clock differs from the time of issue by more than this, in either
/// direction. The certificate itself is valid for years.
const RENEW_SECONDS: u64 = 30 * 24 * 3600;

/// Why a certificate cannot be used. The text names the flag or the file.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CertificateError(String);

/// The files and names from which a broker's certificates are made.
#[derive(Clone)]
pub(crate) struct Sources {
    /// The file of the secret. `None` if the broker has no secret.
    pub(crate) secret_file: Option<PathBuf>,
    /// The paths of the user's certificate (`--tls-cert`) and of its private key (`--tls-key`).
    pub(crate) own_files: Option<(PathBuf, PathBuf)>,
    /// The names in the certificate that the broker issues to itself.
    pub(crate) hosts: Vec<String>,
}

/// The contents of `--tls-cert` and `--tls-key`.
type OwnPem = (Vec<u8>, Vec<u8>);

/// Notices when the content of a file has changed and is stable.
struct Watched<T> {
    /// The last poll result that was acted on: a content that was used, or an error that was reported.
    handled: Result<T, String>,
    /// The result of the last poll.
    seen: Result<T, String>,
}

impl<T: Clone + PartialEq> Watched<T> {
    fn new(content: T) -> Self {
        Self { handled: Ok(content.clone()), seen: Ok(content) }
    }

    /// Returns the result of a poll if it is new and the poll before had the same result.
    fn settle(&mut self, polled: Result<T, String>) -> Option<Result<T, String>> {
        let is_stable = std::mem::replace(&mut self.seen, polled) == self.seen;
        (is_stable && self.seen != self.handled).then(|| {
            self.handled = self.seen.clone();
            self.seen.clone()
        })
    }
}

/// Keeps a broker's certificates up to date.
pub(crate) struct Keeper {
    sources: Sources,
    gate: Arc<Gate>,
    clock: SharedClock,
    configs: SharedConfigs,
    secrets: Watched<Option<Secrets>>,
    own_pem: Watched<Option<OwnPem>>,
    own: Option<Arc<CertifiedKey>>,
    /// When the broker's certificate was issued, in Unix seconds.
    issued: u64,
    withdrawn: CancellationToken,
}

impl Keeper {
    /// Creates a keeper and sets up the first certificates. The cluster's secrets are taken from `gate`.
    pub(crate) fn new(
        sources: Sources,
        gate: Arc<Gate>,
        clock: SharedClock,
    ) -> Result<Self, CertificateError> {
        let own_pem = sources.read_own().map_err(CertificateError)?;
        let mut keeper = Self {
            own: own_pem.as_ref().map(parse_own).transpose().map_err(CertificateError)?,
            own_pem: Watched::new(own_pem),
            secrets: Watched::new(sources.secret_file.as_ref().map(|_| (*gate.secrets()).clone())),
            configs: SharedConfigs::default(),
            issued: 0,
            withdrawn: CancellationToken::new(),
            sources,
            gate,
            clock,
        };
        if keeper.has_files() {
            keeper.issue().map_err(CertificateError)?;
        }
        Ok(keeper)
    }

    /// Returns the acceptor for the ports of clients.
    pub(crate) fn acceptor(&self, is_required: bool) -> Acceptor {
        Acceptor::new(self.configs.clone(), is_required)
    }

    /// Returns the handle that opens and accepts TLS connections between brokers, or `None` if the broker has no
    /// secret.
    pub(crate) fn peers(&self, allows_plain: bool) -> Option<PeerTls> {
        let tls = || PeerTls::new(self.configs.clone(), self.gate.clone(), allows_plain);
        self.sources.secret_file.is_some().then(tls)
    }

    /// Polls the files until this future is dropped.
    pub(crate) async fn keep(mut self, events: Arc<Events>) {
        while self.has_files() {
            tokio::time::sleep(POLL_EVERY).await;
            let sources = self.sources.clone();
            let poll = move || (sources.read_secrets(), sources.read_own());
            let Ok((secrets, own)) = tokio::task::spawn_blocking(poll).await else { return };
            let secrets = self.secrets.settle(secrets).map(|new| self.use_secrets(new?));
            let own = self.own_pem.settle(own).map(|new| self.use_own(new?.as_ref()));
            let renewed = (self.now().abs_diff(self.issued) > RENEW_SECONDS)
                .then(|| self.issue().map(|()| "the broker's certificate was renewed".to_owned()));
            for outcome in [secrets, own, renewed].into_iter().flatten() {
                match outcome {
                    Ok(text) => events.info("tls", text),
                    Err(why) => events.warn("tls", format!("{why}; the broker keeps what it had")),
                }
            }
        }
    }

    fn has_files(&self) -> bool {
        self.sources.secret_file.is_some() || self.sources.own_files.is_some()
    }

    fn now(&self) -> u64 {
        self.clock.wall_ms() / 1000
    }

    fn use_secrets(&mut self, secrets: Option<Secrets>) -> Result<String, String> {
        let secrets = secrets.ok_or("the file of the cluster's secret has disappeared")?;
        let ids: Vec<_> = secrets.ids().collect();
        let text = format!("the cluster's secret was read again, with the ids {}", ids.join(", "));
        let is_removed = self.gate.secrets().ids().any(|old| !ids.contains(&old));
        self.gate.set_secrets(secrets);
        // If a secret was removed, this guard closes the connections between brokers. It does so after `issue`, so that
        // the brokers reconnect with the new settings.
        let _closes = is_removed.then(|| std::mem::take(&mut self.withdrawn).drop_guard());
        self.issue().map(|()| text)
    }

    fn use_own(&mut self, pem: Option<&OwnPem>) -> Result<String, String> {
        self.own = pem.map(parse_own).transpose()?;
        self.issue().map(|()| "--tls-cert was read again".to_owned())
    }

    /// Issues a new certificate, and replaces the settings for new connections.
    fn issue(&mut self) -> Result<(), String> {
        self.issued = self.now();
        let secrets = self.sources.secret_file.as_ref().map(|_| self.gate.secrets());
        let (own, hosts) = (self.own.clone(), &self.sources.hosts);
        let configs =
            Configs::new(secrets.as_deref(), own, hosts, self.issued, self.withdrawn.clone());
        *self.configs.write() =
            configs.map_err(|error| format!("TLS cannot be set up: {error}"))?;
        Ok(())
    }
}

impl Sources {
    fn read_secrets(&self) -> Result<Option<Secrets>, String> {
        let Some(file) = &self.secret_file else { return Ok(None) };
        Secrets::read(file).map_err(|error| error.to_string())
    }

    fn read_own(&self) -> Result<Option<OwnPem>, String> {
        let Some((certificate, key)) = &self.own_files else { return Ok(None) };
        let read = |flag, file: &Path| {
            fs::read(file).map_err(|error| format!("{flag} {}: {error}", file.display()))
        };
        Ok(Some((read("--tls-cert", certificate)?, read("--tls-key", key)?)))
    }
}

/// Parses the user's certificate chain and private key. The errors of the PEM parser are not passed on, because they
/// may quote a line of the key.
fn parse_own((chain, key): &OwnPem) -> Result<Arc<CertifiedKey>, String> {
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>().ok();
    let chain = (chain.filter(|chain| !chain.is_empty()))
        .ok_or("--tls-cert must hold complete certificates in the PEM format")?;
    let key = (PrivateKeyDer::from_pem_slice(key).ok())
        .ok_or("--tls-key must hold a private key in the PEM format, without a passphrase")?;
    CertifiedKey::from_der(chain, key, &default_provider()).map(Arc::new).map_err(|error| {
        format!("--tls-key must be the key of the first certificate in --tls-cert: {error}")
    })
}

#[cfg(test)]
mod tests {
    use aklight_auth::GateConfig;
    use aklight_common::clock::ManualClock;

    use super::*;

    #[test]
    fn a_change_counts_once_and_only_when_it_is_stable() {
        let mut watched = Watched::new("old");
        let broken = || Err("broken".to_owned());
        let polls =
            [Ok("old"), Ok("ne"), Ok("new"), Ok("new"), Ok("new"), broken(), broken(), broken()];
        let settled: Vec<_> = polls.into_iter().filter_map(|poll| watched.settle(poll)).collect();
        assert_eq!(settled, [Ok("new"), broken()]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_certificate_is_renewed_and_connections_between_brokers_stay() {
        let (folder, clock) = (tempfile::tempdir().expect("a folder"), ManualClock::at(0));
        let file = folder.path().join("secret");
        let secrets = Some(Secrets::read_or_create(&file).expect("created"));
        let gate = Gate::new(GateConfig { secrets, ..GateConfig::OPEN }, clock.clone());
        let sources = Sources { secret_file: Some(file), own_files: None, hosts: Vec::new() };
        let keeper = Keeper::new(sources, gate, clock.clone()).expect("a certificate");
        let configs = keeper.configs.clone();
        let now = || configs.read().peers.clone().expect("there is a secret");
        let first = now();
        tokio::spawn(keeper.keep(Arc::new(Events::new(clock.clone()))));
        tokio::time::sleep(4 * POLL_EVERY).await;
        assert!(Arc::ptr_eq(&first.server, &now().server));
        clock.advance_us((RENEW_SECONDS + 1) * 1_000_000);
        tokio::time::sleep(4 * POLL_EVERY).await;
        assert!(!Arc::ptr_eq(&first.server, &now().server) && !first.withdrawn.is_cancelled());
    }
}
