//! TLS on a broker's ports.
//!
//! ```text
//! cluster.secret        ─▶ CertificateReloader ─▶ TlsConfigs ─┬─▶ MaybeTlsAcceptor  clients
//! --tls-cert, --tls-key                                       └─▶ PeerTls           other brokers
//! ```
//!
//! - `configs` builds the rustls configurations from certificates.
//! - `reload` reads the files at startup and whenever they change, and renews the broker's certificate.
//! - `acceptor` detects TLS by the first byte of a connection, and performs the handshake.
//! - `peers` does the same between brokers, where both sides present a certificate.
//!
//! A connection keeps the settings with which it began, so new certificates interrupt nothing. A broker without a
//! secret and without `--tls-cert` has no settings, and spends neither time nor memory on TLS.

mod acceptor;
mod configs;
mod peers;
mod reload;

pub use acceptor::{MaybeTlsAcceptor, MaybeTlsStream};
pub use peers::{DialError, PeerTls, PeerTlsStream};
pub use reload::{CertAndKeyFiles, CertificateError, CertificateReloader, CertificateSources};
