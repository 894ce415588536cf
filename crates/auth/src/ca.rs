//! The cluster's certificate authority (CA), and the certificates that brokers issue to themselves.
//!
//! Each secret defines one CA. Its key is derived from the secret, and its name and validity are fixed. So all brokers
//! have the same CA without ever exchanging it. Two copies of its certificate differ only in their signatures, which
//! are random. The curve is P-256, because browsers do not accept Ed25519.
//!
//! A broker's certificate has a new key, which exists only in the broker's memory. An attacker who can read that memory
//! also gets the secret, so a short validity would add no protection. The validity is therefore long, which makes clock
//! skew harmless. To revoke a certificate, remove the secret of its CA.

use std::time::Duration;

use aklight_common::tls::{AUTHORITY_NAME, BROKER_NAME, key_fingerprint};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use crate::secret::{ClusterSecret, ClusterSecrets};

const YEAR_SECONDS: u64 = 365 * 24 * 3600;

/// How long a broker's certificate is valid after it was issued.
const VALIDITY_SECONDS: u64 = 10 * YEAR_SECONDS;

/// The range of plausible times. A time outside it comes from a wrong clock, and is clamped to the range. The range
/// begins with the year 2026, and ends long before the last year that a certificate can name.
const NOW_MIN: u64 = 1_767_225_600;
const NOW_MAX: u64 = 7000 * YEAR_SECONDS;

/// The DER bytes that come before and after the 32 bytes of a P-256 private key (RFC 5915, section 3).
const KEY_DER_PREFIX: [u8; 7] = [0x30, 0x31, 0x02, 0x01, 0x01, 0x04, 0x20];
const KEY_DER_SUFFIX: [u8; 12] = [
    0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07,
];

/// A broker's certificate with its private key.
pub struct IssuedCertificate {
    /// The certificate. It is valid for a server and for a client.
    pub certificate: CertificateDer<'static>,
    /// The certificate of its CA, for clients that know only the CA's fingerprint.
    pub authority: CertificateDer<'static>,
    /// The private key.
    pub key: PrivateKeyDer<'static>,
}

impl ClusterSecrets {
    /// Returns the certificate of each secret's CA in the PEM format, the current one first. They are public.
    #[must_use]
    pub fn ca_certificates_pem(&self) -> String {
        self.all()
            .iter()
            .map(|secret| certificate_authority(secret).pem())
            .collect()
    }

    /// Returns the fingerprint of the key of each secret's CA, the current one first. They are public.
    #[must_use]
    pub fn ca_fingerprints(&self) -> Vec<String> {
        self.all()
            .iter()
            .filter_map(|secret| key_fingerprint(certificate_authority(secret).der()))
            .collect()
    }

    /// Returns the CAs of all secrets, for verifying the certificate of a broker.
    #[must_use]
    pub fn root_store(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            self.all()
                .iter()
                .map(|secret| certificate_authority(secret).der().clone()),
        );
        roots
    }

    /// Issues a certificate with a new key under the current secret. It names [`BROKER_NAME`] and each of `hosts` that
    /// is a valid host name or IP address. `now` is in Unix seconds.
    #[must_use]
    pub fn issue_certificate(&self, hosts: &[String], now: u64) -> IssuedCertificate {
        let valid = hosts
            .iter()
            .filter(|host| ServerName::try_from(host.as_str()).is_ok());
        let mut names = vec![BROKER_NAME.to_owned()];
        names.extend(valid.cloned());
        let mut params = CertificateParams::new(names).expect("valid names are ASCII");
        params.distinguished_name = common_name("AKLight broker");
        params.not_before = date_time_ymd(1970, 1, 1);
        params.not_after =
            params.not_before + Duration::from_secs(now.clamp(NOW_MIN, NOW_MAX) + VALIDITY_SECONDS);
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("aws-lc-rs has P-256");
        let authority = certificate_authority(self.current());
        let signed = params.signed_by(&key, &authority);
        IssuedCertificate {
            certificate: signed.expect("the parameters are valid").into(),
            authority: authority.der().clone(),
            key: key.into(),
        }
    }
}

fn certificate_authority(secret: &ClusterSecret) -> CertifiedIssuer<'static, KeyPair> {
    // About one derived number in 2^32 is too large to be a P-256 key. The next attempt then derives another number.
    let key = (0..u8::MAX).find_map(|attempt| {
        let der = [
            &KEY_DER_PREFIX[..],
            &secret.derive(&format!("authority {attempt}")),
            &KEY_DER_SUFFIX,
        ];
        let der = PrivateKeyDer::Sec1(der.concat().into());
        KeyPair::from_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256).ok()
    });

    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(&format!("{AUTHORITY_NAME} {}", secret.id));
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    CertifiedIssuer::self_signed(params, key.expect("nearly every number is a key"))
        .expect("the parameters are valid")
}

fn common_name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use aklight_common::tls::CertificateVerifier;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls::crypto::aws_lc_rs::default_provider;
    use rustls::pki_types::UnixTime;

    use super::*;

    const NOW: u64 = NOW_MIN + YEAR_SECONDS;

    fn accepts(secrets: &ClusterSecrets, issued: &IssuedCertificate, name: &str, now: u64) -> bool {
        let roots = Arc::new(secrets.root_store());
        let provider = Arc::new(default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider).build();
        let name = ServerName::try_from(name).expect("a name");
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
        let verifier = verifier.expect("there is an authority");
        verifier
            .verify_server_cert(&issued.certificate, &[], &name, &[], now)
            .is_ok()
    }

    #[test]
    fn a_certificate_is_accepted_by_brokers_with_its_secret() {
        let own = ClusterSecrets::random();
        let other = ClusterSecrets::random();
        let issued = own.issue_certificate(
            &["b1", "10.0.0.1", "no name", "bär"].map(str::to_owned),
            NOW,
        );
        let both = ClusterSecrets::parse(&(other.text() + &own.text())).expect("two secrets");
        for name in [BROKER_NAME, "b1", "10.0.0.1"] {
            assert!(accepts(&both, &issued, name, NOW), "{name}");
        }

        assert!(!accepts(&both, &issued, "b2", NOW));
        assert!(!accepts(&other, &issued, BROKER_NAME, NOW));
        assert_eq!(
            both.ca_certificates_pem()
                .matches("BEGIN CERTIFICATE")
                .count(),
            2
        );
    }

    #[test]
    fn a_fingerprint_accepts_only_certificates_of_its_authority() {
        let own = ClusterSecrets::random();
        let verifier = CertificateVerifier::from_fingerprints(own.ca_fingerprints());
        let name = ServerName::try_from(BROKER_NAME).expect("a name");
        let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW));
        let is_accepted = |server: &IssuedCertificate, chain: &[CertificateDer<'_>]| {
            verifier
                .verify_server_cert(&server.certificate, chain, &name, &[], now)
                .is_ok()
        };

        let genuine = own.issue_certificate(&[], NOW);
        let foreign = ClusterSecrets::random().issue_certificate(&[], NOW);
        let both = [genuine.authority.clone(), foreign.authority.clone()];
        assert!(is_accepted(&genuine, &both[..1]));
        assert!(!is_accepted(&genuine, &[]));
        assert!(!is_accepted(&foreign, &both[1..]));
        assert!(!is_accepted(&foreign, &both));
    }

    #[test]
    fn clock_skew_on_either_side_is_tolerated() {
        let secrets = ClusterSecrets::random();
        let is_accepted = |issued, checked| {
            accepts(
                &secrets,
                &secrets.issue_certificate(&[], issued),
                BROKER_NAME,
                checked,
            )
        };
        for (issued, checked) in [
            (0, NOW),
            (u64::MAX, NOW),
            (NOW, 0),
            (NOW, NOW + YEAR_SECONDS),
        ] {
            assert!(is_accepted(issued, checked));
        }
        assert!(!is_accepted(NOW, NOW + VALIDITY_SECONDS + 1));
    }
}
