//! Opens a TCP connection to a broker's port for the line protocol.

use std::time::Duration;

use aklight_common::limits::LINE_BYTES_MAX;
use aklight_workloads::{Connection, ConnectionError, ConnectionInfo};
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The connect timeout. It is short, because on loopback and in a container's network a connection opens at once or not
/// at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The buffer space for each read from the socket.
const CHUNK_BYTES: usize = 64 << 10;

/// Connects to `broker` at `address`. `number` identifies the connection in the events that the oracle receives.
pub async fn open(
    address: &str,
    broker: u64,
    number: u32,
    response_timeout: Duration,
) -> Result<Connection, ConnectionError> {
    let Ok(connected) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await else {
        return Err(ConnectionError::TimedOut(CONNECT_TIMEOUT));
    };
    let stream = connected?;
    stream.set_nodelay(true)?;

    let info = ConnectionInfo {
        broker,
        // No connection survives a restart of its broker.
        incarnation: number,
        number,
        response_timeout,
        line_bytes_max: 2 * LINE_BYTES_MAX,
    };
    Ok(Connection::new(
        BufReader::with_capacity(CHUNK_BYTES, stream),
        info,
    ))
}
