//! The socket options of this client, the same for its blocking and its async forms.
//!
//! A dead peer is detected in three ways: by unacknowledged bytes (TCP_USER_TIMEOUT), by silence on an idle connection
//! (keepalive), and by the request timeout of the client, for a broker that is alive but does not reply.

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

/// How long a connection is idle before TCP sends a keepalive probe. The time is short enough that the
/// client usually notices a dead host before the user does.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);

/// The time between two TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// The number of failed keepalive probes after which the connection is closed. It allows for the
/// loss of one or two probes.
const KEEPALIVE_PROBES: u32 = 3;

/// Sets the options of a connected socket.
pub(crate) fn configure(socket: &SockRef<'_>, user_timeout: Duration) -> io::Result<()> {
    // Records are already batched before they are written to the socket. Nagle's algorithm would only delay the last of
    // them.
    socket.set_tcp_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(user_timeout))
}

/// Returns the text of a system error in lower case, without the suffix `(os error N)`.
pub(super) fn error_text(error: &dyn std::error::Error) -> String {
    let text = error.to_string();
    let cut = text.find(" (os error").unwrap_or(text.len());
    text[..cut].to_lowercase()
}

/// Returns the error for the end of the stream.
pub(super) fn eof_error() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the broker closed the connection")
}
