//! Builds the rustls configurations from certificates: one for clients, and two for other brokers.
//!
//! No session is resumed. A resumed session would skip the check of the certificate, whose secret may have been
//! removed in the meantime.
//!
//! Brokers check each other's certificates at a fixed time. A broker whose clock is wrong by years therefore stays in
//! its cluster.

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::ClusterSecrets;
use aklight_common::tls::BROKER_NAME;
use parking_lot::RwLock;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::UnixTime;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, Error, ServerConfig};
use tokio_util::sync::CancellationToken;

/// The TLS settings for new connections. `CertificateReloader` replaces them when a certificate or a secret changes.
pub(super) type SharedConfigs = Arc<RwLock<TlsConfigs>>;

/// The TLS settings for all ports of the broker.
#[derive(Default)]
pub(super) struct TlsConfigs {
    /// The settings for connections from clients. `None` if the broker has no certificate.
    pub(super) clients: Option<Arc<ServerConfig>>,
    /// The settings for connections between brokers. `None` if the broker has no cluster secret.
    pub(super) peers: Option<PeerConfigs>,
}

/// The settings for connections between brokers.
#[derive(Clone)]
pub(super) struct PeerConfigs {
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
    /// Cancelled when a secret that these settings accept is removed.
    pub(super) revoked: CancellationToken,
}

impl TlsConfigs {
    /// Creates the TLS settings. If `secrets` is given, the cluster's certificate authority first issues a certificate
    /// for `hosts`. `user_cert` is the certificate that the user gave with `--tls-cert`.
    pub(super) fn new(
        secrets: Option<&ClusterSecrets>,
        user_cert: Option<Arc<CertifiedKey>>,
        hosts: &[String],
        now: u64,
        revoked: CancellationToken,
    ) -> Result<Self, Error> {
        let provider = Arc::new(default_provider());
        let mut cluster_cert = None;
        let mut peers = None;
        if let Some(secrets) = secrets {
            let issued = secrets.issue_certificate(hosts, now);
            let chain = vec![issued.certificate, issued.authority];
            let key = CertifiedKey::from_der(chain, issued.key, &provider)?;
            let key = cluster_cert.insert(Arc::new(key));
            peers = Some(PeerConfigs::new(secrets, key.clone(), &provider, revoked)?);
        }

        let clients = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(CertificateResolver {
                cluster_cert,
                user_cert,
            }));
        Ok(Self {
            clients: Some(without_resumption(clients)),
            peers,
        })
    }
}

impl PeerConfigs {
    fn new(
        secrets: &ClusterSecrets,
        key: Arc<CertifiedKey>,
        provider: &Arc<CryptoProvider>,
        revoked: CancellationToken,
    ) -> Result<Self, Error> {
        let roots = Arc::new(secrets.root_store());
        let key = Arc::new(SingleCertAndKey::from(key));
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        let server = ServerConfig::builder_with_details(provider.clone(), Arc::new(FixedTime))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(key.clone());
        let mut client = ClientConfig::builder_with_details(provider.clone(), Arc::new(FixedTime))
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_client_cert_resolver(key);
        client.resumption = Resumption::disabled();
        Ok(Self {
            server: without_resumption(server),
            client: Arc::new(client),
            revoked,
        })
    }
}

fn without_resumption(mut config: ServerConfig) -> Arc<ServerConfig> {
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Chooses which certificate a client is shown. The user's certificate (`user_cert`) is preferred, unless the client
/// requests the server name [`BROKER_NAME`]. Such a client trusts the cluster's CA, so it gets `cluster_cert`.
#[derive(Debug)]
struct CertificateResolver {
    cluster_cert: Option<Arc<CertifiedKey>>,
    user_cert: Option<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let Some(user_cert) = &self.user_cert
            && hello.server_name() != Some(BROKER_NAME)
        {
            return Some(user_cert.clone());
        }
        self.cluster_cert.clone()
    }
}

/// A clock for certificate checks that always shows 2 January 1970. Every certificate that a cluster issues is valid at
/// that time, because its validity begins a day earlier.
#[derive(Debug)]
struct FixedTime;

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(24 * 3600)))
    }
}
