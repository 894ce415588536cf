//! The TLS settings of one server, with the names of Prometheus's `tls_config`.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use aklight_common::boxed;
use aklight_common::tls::CertificateVerifier;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The certificates of the operating system, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR` if either is set.
pub(crate) static SYSTEM_VERIFIER: LazyLock<Arc<CertificateVerifier>> = LazyLock::new(|| {
    Arc::new(CertificateVerifier::new(
        rustls_native_certs::load_native_certs().certs,
    ))
});

/// The default trusts the certificates of the system.
#[derive(Debug, Clone, Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsSettings {
    /// The certificates to trust instead of the system's, in PEM.
    pub ca_file: Option<PathBuf>,
    /// The client's certificate chain, in PEM.
    pub cert_file: Option<PathBuf>,
    /// The client's private key, in PEM.
    pub key_file: Option<PathBuf>,
    /// The name that the server's certificate must have. The caller must connect under this name.
    pub server_name: Option<String>,
    /// Whether any certificate is accepted.
    pub insecure_skip_verify: bool,
}

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The system has no trusted certificates.
    #[error(
        "there are no root certificates: install ca-certificates. If SSL_CERT_FILE or SSL_CERT_DIR is set, can it be read?"
    )]
    NoRoots,
    /// A file cannot be read, or does not hold what its setting names.
    #[error("{0} cannot be read as PEM: {1}")]
    File(PathBuf, pem::Error),
    /// The client's certificate or key is missing or unusable.
    #[error("cert_file and key_file must name a certificate and its private key")]
    Identity,
}

/// A failure of a TLS connection that a retry does not repair.
#[derive(Debug, Clone, Copy)]
pub enum TlsFailure<'a> {
    /// The server's certificate is not trusted.
    UntrustedCertificate(&'a CertificateError),
    /// The server has sent something that is not TLS, such as a greeting in clear text.
    InvalidMessage,
}

impl<'a> TlsFailure<'a> {
    /// Searches an error and its causes.
    #[must_use]
    pub fn find(error: &'a (dyn Error + 'static)) -> Option<Self> {
        let tls_error =
            crate::causes(error).find_map(|error| error.downcast_ref::<rustls::Error>())?;
        match tls_error {
            rustls::Error::InvalidCertificate(reason) => Some(Self::UntrustedCertificate(reason)),
            rustls::Error::InvalidMessage(_) => Some(Self::InvalidMessage),
            _ => None,
        }
    }

    /// Says in a user's words why a certificate is not trusted.
    #[must_use]
    pub fn describe_certificate(reason: &CertificateError) -> String {
        use CertificateError as Reason;
        let text = match reason {
            Reason::Expired | Reason::ExpiredContext { .. } => "has expired",
            Reason::NotValidYet | Reason::NotValidYetContext { .. } => "is not valid yet",
            Reason::NotValidForName | Reason::NotValidForNameContext { .. } => {
                "is for another name"
            }
            Reason::UnknownIssuer => {
                "has an unknown issuer, or the server does not send its whole chain"
            }
            Reason::Other(error)
                if error.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) =>
            {
                "is self-signed"
            }
            other => return format!("the certificate is not trusted: {other}"),
        };
        format!("the certificate {text}")
    }
}

/// Checks that the system has trusted certificates, so that their lack is reported at startup.
///
/// # Errors
/// [`TlsError::NoRoots`]
pub fn check_system_roots() -> Result<(), TlsError> {
    if SYSTEM_VERIFIER.roots().is_empty() {
        Err(TlsError::NoRoots)
    } else {
        Ok(())
    }
}

/// Performs the handshake on an open connection, and trusts the system's certificates. `host` is written as in a URL.
///
/// # Errors
/// When the connection fails, or the server is not trusted for `host`.
#[boxed]
pub async fn start_tls(stream: TcpStream, host: &str) -> io::Result<TlsStream<TcpStream>> {
    let config = SYSTEM_VERIFIER
        .clone()
        .client_config()
        .with_no_client_auth();
    start_tls_with(config, stream, host).await
}

/// Like [`start_tls`], but `config` decides which servers are trusted.
///
/// # Errors
/// Those of [`start_tls`].
#[boxed]
pub async fn start_tls_with(
    config: ClientConfig,
    stream: TcpStream,
    host: &str,
) -> io::Result<TlsStream<TcpStream>> {
    let name =
        ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
}

impl TlsSettings {
    pub(crate) fn client_config(&self) -> Result<ClientConfig, TlsError> {
        let verifier = match &self.ca_file {
            _ if self.insecure_skip_verify => Arc::new(CertificateVerifier::insecure()),
            Some(path) => Arc::new(CertificateVerifier::new(read_certificates(path)?)),
            None => SYSTEM_VERIFIER.clone(),
        };
        let builder = verifier.client_config();
        match (&self.cert_file, &self.key_file) {
            (None, None) => Ok(builder.with_no_client_auth()),
            (Some(chain), Some(path)) => {
                let key = PrivateKeyDer::from_pem_file(path)
                    .map_err(|error| TlsError::File(path.clone(), error))?;
                builder
                    .with_client_auth_cert(read_certificates(chain)?, key)
                    .map_err(|_| TlsError::Identity)
            }
            _ => Err(TlsError::Identity),
        }
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let file_error = |error| TlsError::File(path.to_owned(), error);
    let certificates = CertificateDer::pem_file_iter(path)
        .map_err(file_error)?
        .collect::<Result<Vec<_>, _>>()
        .map_err(file_error)?;
    if certificates.is_empty() {
        return Err(file_error(pem::Error::NoItemsFound));
    }
    Ok(certificates)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_failure_is_found_by_its_type_and_not_by_its_text() {
        let untrusted = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let same_text = io::Error::other(untrusted.to_string());
        assert!(TlsFailure::find(&same_text).is_none());

        let nested = io::Error::other(io::Error::other(untrusted));
        assert_matches!(
            TlsFailure::find(&nested),
            Some(TlsFailure::UntrustedCertificate(_))
        );

        let clear_text = io::Error::other(rustls::Error::InvalidMessage(
            rustls::InvalidMessage::InvalidContentType,
        ));
        assert_matches!(
            TlsFailure::find(&clear_text),
            Some(TlsFailure::InvalidMessage)
        );
    }
}
