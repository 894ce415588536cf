//! Records when the certificates of servers expire, whether or not they are accepted.

use std::ops::RangeInclusive;
use std::sync::Arc;

use aklight_common::tls::CertificateVerifier;
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage};
use x509_cert::Certificate;
use x509_cert::der::Decode;

use crate::tls::SYSTEM_VERIFIER;

/// Verifies servers, and keeps the validity of the certificate that expires first.
///
/// A server may send certificates that its chain does not need, so only those of the verified chain count. The
/// server's own certificate always counts.
#[derive(Debug)]
pub struct ExpiryRecorder {
    verifier: Arc<CertificateVerifier>,
    earliest: Mutex<Option<RangeInclusive<u64>>>,
}

impl ExpiryRecorder {
    /// Creates a recorder that decides like `verifier`. The default trusts the certificates of the system.
    #[must_use]
    pub fn new(verifier: Option<CertificateVerifier>) -> Arc<Self> {
        Arc::new(Self {
            verifier: verifier.map_or_else(|| SYSTEM_VERIFIER.clone(), Arc::new),
            earliest: Mutex::new(None),
        })
    }

    /// Returns the configuration of a client that uses this recorder. It resumes no session, because the server would
    /// then send no certificate.
    #[must_use]
    pub fn client_config(self: &Arc<Self>) -> ClientConfig {
        let mut config = self.verifier.clone().client_config().with_no_client_auth();
        config.dangerous().set_certificate_verifier(self.clone());
        config.resumption = Resumption::disabled();
        config
    }

    /// Returns the validity, in Unix seconds, of the certificate that expires first among all handshakes so far.
    pub fn earliest(&self) -> Option<RangeInclusive<u64>> {
        self.earliest.lock().clone()
    }

    fn record(&self, der: &[u8]) {
        let Ok(certificate) = Certificate::from_der(der) else {
            return;
        };
        let validity = certificate.tbs_certificate().validity();
        let not_before = validity.not_before.to_unix_duration().as_secs();
        let not_after = validity.not_after.to_unix_duration().as_secs();

        let mut earliest = self.earliest.lock();
        if earliest
            .as_ref()
            .is_none_or(|other| not_after < *other.end())
        {
            *earliest = Some(not_before..=not_after);
        }
    }

    /// Records the intermediate certificates of the chain that is valid at `time`.
    fn record_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        time: UnixTime,
    ) -> Result<(), webpki::Error> {
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let certificate = EndEntityCert::try_from(end_entity)?;
        let path = certificate.verify_for_usage(
            provider.signature_verification_algorithms.all,
            &self.verifier.roots().roots,
            intermediates,
            time,
            KeyUsage::server_auth(),
            None,
            None,
        )?;
        for intermediate in path.intermediate_certificates() {
            self.record(&intermediate.der());
        }
        Ok(())
    }
}

impl ServerCertVerifier for ExpiryRecorder {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.record(end_entity);
        if !intermediates.is_empty()
            && let Err(webpki::Error::CertExpired { not_after, .. }) =
                self.record_chain(end_entity, intermediates, now)
        {
            // The expiry must not vanish once it has passed. Other errors are reported by the verifier.
            let _ = self.record_chain(end_entity, intermediates, not_after);
        }

        self.verifier
            .verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
