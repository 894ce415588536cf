//! The TLS settings of every client, for the line protocol and for HTTP.
//!
//! A cluster's own CA issues certificates to that cluster's brokers only. So a client that trusts such a CA expects the
//! fixed name [`BROKER_NAME`], and host names and port mappings do not matter. With any other CA, the client
//! expects the broker's host name and verifies it, as a browser does.

use std::sync::Arc;

use aklight_common::tls::{AUTHORITY_NAME, BROKER_NAME, CertificateVerifier};
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};

use super::login_error::LoginError;

/// The TLS settings of a client: the certificate authorities that it trusts.
#[derive(Debug, Clone)]
pub(crate) struct TlsConfig {
    config: Arc<ClientConfig>,
    is_cluster_ca: bool,
}

impl TlsConfig {
    /// Trusts the certificates in a PEM text. The error is a message for the user.
    pub(super) fn from_pem(pem: &[u8]) -> Result<Self, LoginError> {
        let certificates = CertificateDer::pem_slice_iter(pem).map_while(Result::ok);
        Self::from_certificates(certificates, "it holds no certificate in the PEM format")
    }

    /// Trusts the authorities of the operating system. The error is a message for the user.
    pub(super) fn from_system() -> Result<Self, LoginError> {
        Self::from_certificates(
            rustls_native_certs::load_native_certs().certs,
            "this system has no certificate authorities: install ca-certificates, or name a file with --ca",
        )
    }

    /// Trusts those authorities of a cluster whose keys have these fingerprints.
    pub(super) fn from_fingerprints(fingerprints: Vec<String>) -> Self {
        Self::new(CertificateVerifier::from_fingerprints(fingerprints), true)
    }

    fn from_certificates(
        certificates: impl IntoIterator<Item = CertificateDer<'static>>,
        empty_error: &str,
    ) -> Result<Self, LoginError> {
        let verifier = CertificateVerifier::new(certificates.into_iter().collect());
        let roots = verifier.roots();
        if roots.is_empty() {
            return Err(LoginError(empty_error.to_owned()));
        }

        let is_cluster_ca = roots
            .roots
            .iter()
            .any(|root| memchr::memmem::find(&root.subject, AUTHORITY_NAME.as_bytes()).is_some());
        Ok(Self::new(verifier, is_cluster_ca))
    }

    fn new(verifier: CertificateVerifier, is_cluster_ca: bool) -> Self {
        let mut config = Arc::new(verifier).client_config().with_no_client_auth();
        // Each connection builds a new configuration, so a saved TLS session would never be resumed.
        config.resumption = Resumption::disabled();
        Self {
            config: Arc::new(config),
            is_cluster_ca,
        }
    }

    pub(super) fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.config)
    }

    /// Returns the host name that the broker's certificate must contain. `broker` has the form `host:port`.
    pub(super) fn expected_host<'a>(&self, broker: &'a str) -> &'a str {
        if self.is_cluster_ca {
            BROKER_NAME
        } else {
            broker.rsplit_once(':').map_or(broker, |(host, _)| host)
        }
    }

    /// Returns [`Self::expected_host`] in the form that rustls takes.
    pub(super) fn server_name(&self, broker: &str) -> Result<ServerName<'static>, LoginError> {
        let host = self.expected_host(broker).trim_matches(['[', ']']);
        ServerName::try_from(host.to_owned())
            .map_err(|_| LoginError(format!("no certificate can have the name {host}")))
    }
}
