//! What the servers of all protocols share: TLS, connection limits, framing, the fan-out cache and the response budget.

pub mod accept;
pub mod account_semaphore;
pub mod client_listener;
pub mod connection_limit;
pub mod fanout_cache;
pub mod framed;
pub mod malloc_trim;
pub mod response_budget;
pub mod socket_writer;
pub mod tls;

use std::time::Duration;

/// The limits for clients.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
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
