//! What the servers of all protocols share. This crate is independent of their commands.
//!
//! - [`accept`] is the accept loop of every port. [`client_listener`] adds what the ports of the line protocol, Kafka
//!   and MQTT have in common.
//! - [`connection_limit`] bounds the number of connections, and chooses one to evict for a new one.
//! - [`tls`] detects TLS, performs handshakes, and reloads certificates.
//! - [`framed`] reads and writes the length-prefixed frames of Kafka and MQTT. [`socket_writer`] distinguishes a client
//!   that reads slowly from one that has stopped.
//! - [`fanout_cache`] encodes a record once for all of its subscribers.
//! - [`response_budget`] bounds the memory of unread responses. [`malloc`] limits the free memory that the allocator
//!   keeps.

pub mod accept;
pub mod client_listener;
pub mod connection_limit;
pub mod fanout_cache;
pub mod framed;
pub mod malloc;
pub mod response_budget;
pub mod socket_writer;
pub mod tls;

use std::time::Duration;

/// The limits for clients.
#[derive(Debug, Clone, Copy)]
pub struct ClientLimits {
    /// The maximum length of a line that a client sends, in bytes.
    pub line_bytes_max: usize,
    /// The maximum number of connections.
    pub connections_max: usize,
    /// How long a client may go without reading any of its pending output. After that, the client is disconnected.
    pub stall_timeout: Duration,
}

/// Returns the host of `host` or `host:port`, without the brackets of an IPv6 address.
pub fn host_of(address: &str) -> &str {
    let host = match address.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => address,
    };
    host.trim_matches(['[', ']'])
}

/// Whether the host of `host:port` is `localhost` or a loopback address.
#[must_use]
pub fn is_local(address: &str) -> bool {
    let host = host_of(address);
    let is_loopback = |ip: std::net::IpAddr| ip.to_canonical().is_loopback();
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(is_loopback)
}

/// Whether no attacker can register a host name in the public DNS: it is an IP address, has no dot, or is in a reserved
/// domain. Those are the domains of RFC 6761, RFC 6762 and RFC 8375, ICANN's `.internal`, and `.lan` and `.home`, which
/// routers use.
pub fn is_private_host(name: &str) -> bool {
    const PRIVATE_DOMAINS: [&str; 6] = [
        ".localhost",
        ".local",
        ".home.arpa",
        ".internal",
        ".lan",
        ".home",
    ];

    let lowercase = name.to_ascii_lowercase();
    !name.contains('.')
        || name.parse::<std::net::IpAddr>().is_ok()
        || PRIVATE_DOMAINS
            .iter()
            .any(|domain| lowercase.ends_with(domain))
}
