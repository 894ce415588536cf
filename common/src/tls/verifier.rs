//! Decides whether a server's certificate is trusted, for every outgoing connection.
//!
//! A certificate is trusted if a trusted authority signed it, or if it is itself one of the trusted certificates. The
//! second rule is that of OpenSSL and Go. webpki alone refuses what `openssl req -x509` creates: a certificate with
//! `CA:TRUE`, whose only name may be the common name.
//!
//! An authority can also be named by the fingerprint of its key. The server must then send that authority's certificate.

use std::sync::Arc;

use ::aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::{Certificate, Version};

/// The length of a fingerprint in bytes. Finding a second key for it takes 2^128 attempts, as does breaking P-256.
const FINGERPRINT_BYTES: usize = 16;

/// Returns the fingerprint of a certificate's public key: the first 16 bytes of the SHA-256 hash of its
/// SubjectPublicKeyInfo, in base64url. Returns `None` if the certificate cannot be parsed.
#[must_use]
pub fn key_fingerprint(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    let hash = digest(&SHA256, &parsed.subject_public_key_info());
    Some(BASE64_URL_SAFE_NO_PAD.encode(&hash.as_ref()[..FINGERPRINT_BYTES]))
}

/// Verifies servers against a set of trusted certificates.
#[derive(Debug)]
pub struct CertificateVerifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    /// The results of [`key_fingerprint`] for the trusted authorities. If there are any, `roots` is empty.
    fingerprints: Vec<String>,
    provider: Arc<CryptoProvider>,
    skips_verification: bool,
}

impl CertificateVerifier {
    /// Trusts those of the certificates that can be parsed.
    #[must_use]
    pub fn new(trusted: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let provider = Arc::new(aws_lc_rs::default_provider());
        Self {
            trusted,
            roots,
            fingerprints: Vec::new(),
            provider,
            skips_verification: false,
        }
    }

    /// Trusts the authorities for whose certificates [`key_fingerprint`] returns one of `fingerprints`.
    #[must_use]
    pub fn from_fingerprints(fingerprints: Vec<String>) -> Self {
        Self {
            fingerprints,
            ..Self::new(Vec::new())
        }
    }

    /// Returns those of a server's certificates whose keys have a trusted fingerprint.
    fn pinned_roots(&self, certificates: &[CertificateDer<'_>]) -> RootCertStore {
        let pinned = certificates.iter().filter(|certificate| {
            key_fingerprint(certificate)
                .is_some_and(|fingerprint| self.fingerprints.contains(&fingerprint))
        });
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(pinned.cloned());
        roots
    }

    /// Trusts every certificate, for the setting `insecure_skip_verify`.
    #[must_use]
    pub fn insecure() -> Self {
        Self {
            skips_verification: true,
            ..Self::new(Vec::new())
        }
    }

    /// Returns the trusted authorities.
    #[must_use]
    pub fn roots(&self) -> &RootCertStore {
        &self.roots
    }

    /// Begins the configuration of a client that uses this verifier, with TLS 1.2 and 1.3.
    #[must_use]
    pub fn client_config(
        self: Arc<Self>,
    ) -> rustls::ConfigBuilder<rustls::ClientConfig, rustls::client::WantsClientCert> {
        rustls::ClientConfig::builder_with_provider(self.provider.clone())
            .with_safe_default_protocol_versions()
            .expect("aws-lc-rs supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(self)
    }
}

/// Checks the validity period and the name of a certificate that is itself trusted.
fn verify_trusted(
    der: &CertificateDer<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    let certificate = Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
    let certificate = certificate.tbs_certificate();
    let validity = certificate.validity();
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        return Err(CertificateError::Expired.into());
    }

    // The common name counts only if there are no alternative names (RFC 6125, section 6.4.4).
    let common_name = certificate.subject().common_name().ok().flatten();
    if matches!(certificate.get_extension::<SubjectAltName>(), Ok(None))
        && common_name
            .is_some_and(|common_name| common_name.value().eq_ignore_ascii_case(&name.to_str()))
    {
        return Ok(());
    }
    verify_server_name(&ParsedCertificate::try_from(der)?, name)
}

/// Returns the public key of a certificate of X.509 version 1, which webpki cannot parse. `openssl x509 -req` creates
/// such certificates. Only the signature schemes of TLS 1.3 can be verified with the key, but TLS 1.2 has them too.
fn version_1_key(der: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let certificate = Certificate::from_der(der).ok()?;
    let certificate = certificate.tbs_certificate();
    if certificate.version() != Version::V1 {
        return None;
    }
    certificate
        .subject_public_key_info()
        .to_der()
        .ok()
        .map(Into::into)
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trusted.iter().any(|trusted| trusted == end_entity) {
            verify_trusted(end_entity, name, now)?;
        } else if !self.skips_verification {
            let parsed = ParsedCertificate::try_from(end_entity)?;
            let roots = if self.fingerprints.is_empty() {
                &self.roots
            } else {
                &self.pinned_roots(intermediates)
            };
            let algorithms = self.provider.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                algorithms,
            )?;
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match version_1_key(certificate) {
            Some(key) => verify_tls13_signature_with_raw_key(message, &key, signature, algorithms),
            None => verify_tls12_signature(message, certificate, signature, algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match version_1_key(certificate) {
            Some(key) => verify_tls13_signature_with_raw_key(message, &key, signature, algorithms),
            None => verify_tls13_signature(message, certificate, signature, algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
