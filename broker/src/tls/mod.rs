//! TLS on a broker's ports.
//!
//! ```text
//! cluster.secret, --tls-cert, --tls-key ─▶ Keeper ─▶ Configs ─┬─▶ Acceptor   clients: the line protocol and HTTP
//!                                                             └─▶ PeerTls    other brokers, in both directions
//! ```
//!
//! - `configs` turns certificates into the settings of rustls.
//! - `keeper` reads the files at the start and whenever they change, and renews the broker's certificate.
//! - `acceptor` detects TLS by the first byte of a connection, and performs the handshake.
//! - `peers` does the same between brokers, where both sides present a certificate.
//!
//! A connection keeps the settings with which it began, so new certificates interrupt nothing. A broker without a
//! secret and without `--tls-cert` has no settings, and spends neither time nor memory on TLS.

mod acceptor;
mod configs;
mod keeper;
mod peers;

pub use acceptor::{Accepted, Acceptor};
pub use keeper::CertificateError;
pub use peers::PeerTls;

pub(crate) use keeper::{Keeper, Sources};
pub(crate) use peers::{DialError, Proven};
