//! The names that brokers and clients must agree on for TLS, and the verification of servers.

#[cfg(feature = "tls")]
mod verifier;

#[cfg(feature = "tls")]
pub use verifier::{CertificateVerifier, key_fingerprint};

/// The name in every certificate that a cluster issues to its own brokers. A client that trusts the cluster's CA
/// expects this name, so it does not matter under which host name or port it reaches a broker. No public CA issues a
/// certificate below `.invalid` (RFC 6761).
pub const BROKER_NAME: &str = "broker.aklight.invalid";

/// The common name (CN) of a cluster's own CA begins with this text, by which clients recognize it.
pub const AUTHORITY_NAME: &str = "AKLight cluster authority";
